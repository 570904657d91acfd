"""Whatever a function of the program raises, and however long it takes, the node goes on and each call ends in time."""

import asyncio
import concurrent.futures
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from handles import submit
from nodes import DEADLINE, Journal, book, cluster, merged
from paxos.group.calls.proposals import LATE_NS
from scripted_engine import Script, drain, group

pytestmark = pytest.mark.slow

SMALL: dict[str, Any] = {"tuning": paxos.Tuning(segment_bytes=5 << 18), "max_value": 1 << 20}


class Leaving(Journal):
    """Ends the thread of its caller, where the program asks for it."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if b"exit" in values:
            sys.exit(3)
        return super().apply_batch(instance, values)

    def read(self, query: object) -> object:
        if query == "exit":
            sys.exit(3)
        return query

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        sys.exit(3)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        """Nothing was written."""


def leave(*_: object) -> None:
    sys.exit(3)


def read(node: paxos.SyncNode) -> None:
    with pytest.raises(SystemExit):
        node.read("exit", timeout=DEADLINE)


def checkpoint(node: paxos.SyncNode) -> None:
    node.propose(b"x", timeout=DEADLINE)
    for _ in range(2):  # the first one must not count as still being made
        with pytest.raises(SystemExit):
            node.admin.checkpoint()


def test_a_node_that_has_applied_nothing_does_not_call_snapshot(tmp_path: Path) -> None:
    with (  # the other node never starts, so no election can put an instance into the log
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(2), state_machine=Leaving, mirror=False, **SMALL) as node,
        pytest.raises(paxos.StorageError, match="nothing has been applied"),
    ):
        node.admin.checkpoint()


@pytest.mark.parametrize(
    ("act", "alarms"),
    [
        (lambda node: node.on_leader_change(leave), {"callback-failed"}),
        (read, set()),
        (checkpoint, {"checkpoint-failed"}),
        (lambda node: submit(node, b"exit"), {"apply-failed"}),
    ],
    ids=["on_leader_change", "read", "snapshot", "apply"],
)
def test_sys_exit_in_a_callback_does_not_stop_the_node(
    tmp_path: Path, act: Callable[[paxos.SyncNode], object], alarms: set[str]
) -> None:
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Leaving, mirror=False, **SMALL
    ) as node:
        act(node)
        node.wait_ready(DEADLINE)
        if "apply-failed" in alarms:
            with pytest.raises((paxos.NotAvailable, paxos.StateMachineFailed)):
                node.propose(b"a", timeout=DEADLINE)
        else:
            node.propose(b"a", timeout=DEADLINE)
        end = time.monotonic() + DEADLINE
        while set(node.status().alarms) != alarms:
            assert time.monotonic() < end, node.status().alarms
            time.sleep(0.01)
        assert node._thread.is_alive()


def test_every_call_ends_in_time_while_apply_is_blocked(tmp_path: Path) -> None:
    going, blocked = threading.Event(), threading.Event()

    class Blocked(Leaving):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            if b"block" in values:
                blocked.set()
                going.wait(DEADLINE)
            return super().apply_batch(instance, values)

    address = "127.0.0.1:1"
    node = paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Blocked, **SMALL)
    try:
        node.wait_ready(DEADLINE)
        submit(node, b"block", timeout=DEADLINE)
        assert blocked.wait(DEADLINE)
        calls: dict[str, Callable[[], object]] = {
            "propose": lambda: node.propose(b"x", timeout=0.1),
            "execute": lambda: node.execute(b"x", timeout=0.1),
            "execute with a key": lambda: node.execute(b"x", key="k", timeout=0.1),
            "propose_many": lambda: node.propose_many([b"x"], timeout=0.1),
            "read": lambda: node.read(1, timeout=0.1),
            "stale read": lambda: node.read(1, consistency="stale", timeout=0.1),
            "read_many": lambda: node.read_many([1], timeout=0.1),
            "abandon": lambda: node.abandon("k", timeout=0.1),
            "wait_ready": lambda: node.wait_ready(0.1),
            "transfer": lambda: node.admin.resign(0.1),
            "set_lease": lambda: node.admin.set_lease(1, 0.1),
            "add": lambda: node.admin.add(2, address, timeout=0.1),
            "remove": lambda: node.admin.remove(2, timeout=0.1),
            "replace": lambda: node.admin.replace(1, 2, address, timeout=0.1),
            "promote": lambda: node.admin.promote(2, timeout=0.1),
            "move": lambda: node.admin.move(1, address, timeout=0.1),
        }

        def ends_in_time(name: str) -> None:
            begin = time.monotonic()
            with pytest.raises((paxos.OutcomeUnknown, paxos.NotAvailable)):
                calls[name]()
            assert time.monotonic() - begin < 4.5, f"{name} ignores its limit; the shortest default is 5 s"

        with ThreadPoolExecutor(len(calls)) as pool:
            list(pool.map(ends_in_time, calls))
    finally:
        going.set()
        node.close()


def test_close_does_not_wait_for_an_apply_that_hangs(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    going, blocked = threading.Event(), threading.Event()
    applied: list[bytes] = []

    class Hanging(Journal):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            applied.extend(values)
            if values:
                blocked.set()
                going.wait(DEADLINE)
            return values

    node = paxos.SyncNode.open(
        tmp_path / "1",
        node_id=1,
        cluster=book(1),
        state_machine=Hanging,
        **merged(SMALL, {"tuning": paxos.Tuning(batch_values=1)}),
    )
    node.wait_ready(DEADLINE)
    futures = [submit(node, b"%d" % i) for i in range(5)]
    assert blocked.wait(DEADLINE)
    at = node.status().applied
    begin = time.monotonic()
    node.close(timeout=0.1)
    assert time.monotonic() - begin < DEADLINE / 2
    assert f"apply() of instance {at} has not returned within 0.1 s" in caplog.text
    assert all(isinstance(future.exception(0), paxos.OutcomeUnknown) for future in futures)
    said = len(caplog.messages)
    going.set()
    node._thread.join(DEADLINE)
    assert not node._thread.is_alive()
    assert applied == [b"0"], "the thread applies nothing more"
    assert caplog.messages[said:] == []


def test_a_future_raises_the_timeout_error_of_its_caller(tmp_path: Path) -> None:
    node = paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(3), state_machine=Leaving, **SMALL)
    with node, pytest.raises(TimeoutError):
        submit(node, b"x", timeout=DEADLINE).result(0.01)


def test_a_proposal_ends_although_the_engine_reports_nothing() -> None:
    """As if the disk hung, and the thread of the engine with it."""

    class Silent(Script):
        at = 1

        def now(self) -> int:
            return self.at

    script = Silent()
    g = group(script)
    one: concurrent.futures.Future[Any] = concurrent.futures.Future()
    g.proposals.submit(one, b"v", 3.0, 0)
    script.at = 3 * 10**9
    drain(g)
    assert not one.done()
    script.at += 2 * LATE_NS
    drain(g)
    assert isinstance(one.exception(timeout=0), paxos.OutcomeUnknown)


def test_a_read_that_raises_stop_iteration_still_ends(tmp_path: Path) -> None:
    class Empty(Journal):
        def read(self, query: object) -> object:
            return next(iter(()))

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=Empty) as nodes:
            with pytest.raises(RuntimeError, match="StopIteration"):
                await asyncio.wait_for(nodes[1].read(1), DEADLINE)

    asyncio.run(story())
