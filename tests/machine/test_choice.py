"""A command or query finds its state machine by its class, in the same way at a node and at a client."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import book
from paxos.kv import KvStateMachine
from paxos.sql import Database
from paxos.testing import SimCluster


class Tally(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @paxos.query
    def sum(self) -> int:
        return self.total


class Special(Tally):
    pass


class Twin(paxos.Replicated):
    @paxos.command
    def touch(self) -> None: ...


class Unregistered(paxos.Replicated):
    @paxos.command
    def add(self, amount: int) -> None: ...


class Echo(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value


MACHINES = {1: Special, 2: Tally, 3: Twin, 4: Twin}
WRITES: dict[str, Callable[..., Awaitable[Any]]] = {
    "execute": lambda group, value, **options: group.execute(value, **options),
    "key": lambda group, value, **options: group.execute(value, key=repr((value, options)), **options),
    "propose": lambda group, value, **options: group.propose(value, **options),
    "execute_many": lambda group, value, **options: group.execute_many([value], **options),
    "propose_many": lambda group, value, **options: group.propose_many([value], **options),
}


def run(main: Callable[[SimCluster, paxos.Group], Awaitable[None]], machines: Any, client: bool) -> None:
    async def in_both_groups(sim: SimCluster) -> None:
        await sim.node(1).create_group("shop", kind="shop")
        first = await sim.connect(1) if client else sim.node(1)
        await main(sim, first)
        await main(sim, first.group("shop"))

    with SimCluster(machines, kinds={"shop": machines}, nodes=1) as sim:
        sim.run(in_both_groups(sim))


@pytest.mark.parametrize("client", [False, True], ids=["node", "client"])
@pytest.mark.parametrize("name", WRITES)
def test_a_call_goes_to_the_state_machine_of_its_class_and_nothing_is_guessed(name: str, client: bool) -> None:
    write = WRITES[name]

    async def main(sim: SimCluster, group: paxos.Group) -> None:
        await write(group, Tally.add(1))
        await write(group, Special.add(10))
        await write(group, Tally.add(100), machine=1)
        await write(group, Twin.touch(), machine=4)
        with pytest.raises(paxos.ConfigError, match=r"bytes need machine=. It has 1: Special, 2: Tally"):
            await write(group, b"x")
        with pytest.raises(paxos.ConfigError, match=r"\[3, 4\] of this group all take calls of Twin"):
            await write(group, Twin.touch())
        with pytest.raises(TypeError, match="no state machine of this group takes calls of Unregistered"):
            await write(group, Unregistered.add(1))
        with pytest.raises(TypeError, match="takes calls of Tally and Twin"):
            await group.execute_many([Tally.add(1), Twin.touch()])
        assert await group.read(Tally.sum()) == 1
        assert await group.read_many([Special.sum()]) == [110]
        assert await group.read_many([]) == []

    async def with_bytes(sim: SimCluster, group: paxos.Group) -> None:
        assert await write(group, b"x", machine=1) in (b"x", [b"x"])
        with pytest.raises(paxos.ConfigError, match=r"bytes need machine=. It has 0: bytes, 1: bytes"):
            await write(group, b"x")

    run(main, MACHINES, client)
    run(with_bytes, {0: Echo, 1: Echo}, client)


@pytest.mark.parametrize("client", [False, True], ids=["node", "client"])
@pytest.mark.parametrize("machines", [{7: Special}, {0: Twin, 7: Special}], ids=["alone", "second"])
def test_a_call_of_a_base_class_finds_its_subclass_under_any_id(machines: Any, client: bool) -> None:
    async def main(sim: SimCluster, group: paxos.Group) -> None:
        assert await group.execute(Tally.add(1)) == await group.read(Special.sum()) == 1

    run(main, machines, client)


@pytest.mark.parametrize("other", [Echo, Database, KvStateMachine])
def test_a_typed_class_shares_no_group_with_a_class_of_bytes(other: Any, tmp_path: Path) -> None:
    mixed, why = {0: Tally, 1: other}, f"Tally is a typed class, and {other.__name__} takes bytes.*kinds="
    for options in {"state_machine": mixed}, {"kinds": {"shop": mixed}}:
        with pytest.raises(paxos.ConfigError, match=why):
            paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), **options)
        with (
            pytest.raises(paxos.ConfigError, match=why),
            SimCluster(options.get("state_machine"), kinds=options.get("kinds")),
        ):
            pass
