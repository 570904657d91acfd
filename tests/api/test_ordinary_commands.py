"""A command is ordinary Python (rule 86), but it must not wait for a node."""

import asyncio
import secrets
import signal
import sys
import uuid
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

GROUPS: list[paxos.SyncGroup] = []


@dataclass
class Order:
    tags: set[str]
    id: uuid.UUID = field(default_factory=uuid.uuid4)
    at: datetime = field(default_factory=datetime.now)


class Shop(paxos.Replicated):
    orders: paxos.Table[str, list[Order]]

    @paxos.command
    def place(self, given: Order) -> str:
        self.orders[token := secrets.token_hex()] = [given, Order(given.tags | {"new"})]
        return token

    @paxos.command
    def call_out(self) -> None:
        GROUPS[0].execute(Shop.place(Order(set())))

    @paxos.query
    def everything(self) -> dict[str, list[Order]]:
        return dict(self.orders)


def test_all_nodes_have_the_values_of_one_run() -> None:
    async def main() -> None:
        given = Order({"a", "b"})
        (token,) = {await cluster.node(each).execute(Shop.place(given), key="k") for each in (1, 2, 3)}
        one, two, three = [await cluster.node(each).read(Shop.everything()) for each in (1, 2, 3)]
        assert one == two == three == {token: [given, one[token][1]]}
        with pytest.raises(paxos.KeyReused):  # the caller has run the factories, so this is another request
            await cluster.node(1).execute(Shop.place(Order({"a", "b"})), key="k")

    with SimCluster(Shop, faults="none") as cluster:
        cluster.run(main())


def test_a_command_that_calls_a_node_or_a_client_fails_at_once(tmp_path: Path) -> None:
    serve = f"unix:{tmp_path}/socket"
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Shop, serve=serve) as node,
        paxos.connect_sync(serve) as client,
    ):
        for group in node, client:
            GROUPS[:] = [group]
            with pytest.raises(paxos.CommandFailed, match="must not call a node or a client"):
                node.execute(Shop.call_out(), timeout=DEADLINE)
        GROUPS.clear()
        assert not node.read(Shop.everything())


class Trial(paxos.Replicated):
    begun: datetime

    def __init__(self) -> None:
        self.begun = datetime.now()

    @paxos.command
    def begin(self) -> datetime:
        return self.begun


def test_the_first_group_of_a_kind_does_not_get_the_time_of_the_nodes_start(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds={"trial": Trial}) as node:
        before = datetime.now()
        assert node.create_group("ada", kind="trial", timeout=DEADLINE).execute(Trial.begin()) >= before


class Leaving(paxos.Replicated):
    due: float | None = None

    @paxos.command
    def leave(self) -> None:
        self.due = 1.0
        _frame = sys._getframe()  # as in a helper for logging; that makes no signal handler
        sys.exit()

    @paxos.command
    def leave_later(self) -> float | None:
        before, self.due = self.due, 0.0
        return before

    @paxos.command
    def meet_signal(self) -> None:
        signal.raise_signal(signal.SIGUSR1)

    @paxos.query
    def leave_in_query(self) -> None:
        sys.exit(3)

    @paxos.query
    def meet_signal_in_query(self) -> None:
        signal.raise_signal(signal.SIGUSR1)

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.leave()


def test_sys_exit_fails_only_its_command_or_timer(tmp_path: Path) -> None:
    async def main() -> None:
        alarms: asyncio.Queue[paxos.Alarm] = asyncio.Queue()
        async with await paxos.Node.open(
            tmp_path, node_id=1, cluster=book(1), state_machine=Leaving, on_alarm=alarms.put_nowait
        ) as node:
            with pytest.raises(paxos.CommandFailed, match="SystemExit"):
                await node.execute(Leaving.leave())
            assert await node.execute(Leaving.leave_later()) is None
            while "Leaving.wake has raised SystemExit" not in str(await asyncio.wait_for(alarms.get(), DEADLINE)):
                pass
            assert await node.execute(Leaving.leave_later()) == 0.0

    asyncio.run(main())


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_sys_exit_fails_only_its_query(tmp_path: Path, consistency: Any) -> None:
    async def main() -> None:
        async with await paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Leaving) as node:
            with pytest.raises(RuntimeError, match=r"sys\.exit\(3\)"):
                await node.read(Leaving.leave_in_query(), consistency=consistency)
            assert await node.execute(Leaving.leave_later()) is None

    asyncio.run(main())


def forgetful_handler(number: int, frame: object) -> None:
    del number, frame
    sys.exit()


@pytest.mark.parametrize("handler", [forgetful_handler, partial(lambda *_: sys.exit())])
@pytest.mark.parametrize("is_query", [False, True])
def test_a_signal_handler_ends_the_process_during_a_call(tmp_path: Path, handler: Any, is_query: bool) -> None:
    async def main() -> None:
        async with await paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Leaving) as node:
            await (node.read(Leaving.meet_signal_in_query()) if is_query else node.execute(Leaving.meet_signal()))

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit):
            asyncio.run(main())
    finally:
        signal.signal(signal.SIGUSR1, before)
