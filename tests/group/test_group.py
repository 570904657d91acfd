"""The interplay of the core and the service, each risk with the smallest case that shows it."""

import asyncio
import collections
import concurrent.futures
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import paxos
from engines import HOUR_NS, Engines, MakeEngines
from handles import submit
from model_checking._large_frames import SendQueue
from nodes import DEADLINE, Journal, book
from paxos.alarm import Alarms, kind_of
from paxos.errors import ValueTooLarge
from paxos.group.group_runtime import GroupRuntime
from paxos.group.leader_calls import hand_over, set_lease
from paxos.group.system.records import KeyLimit, Skip
from paxos.group.system.skip_list import ValueId
from paxos.native.engine.engine_events import AppliedAhead, Chosen, ChunkFailed, LeaderChanged, LogMessage
from paxos.native.engine.engine_status import Recovered
from paxos.native.log._segments import LogStore
from paxos.native.network._engine import Engine
from paxos.testing import SimCluster
from scripted_engine import Script, chosen, drain, group

# ---- what a group does with the engine's events: the engine follows a script ----


def future() -> concurrent.futures.Future[Any]:
    return concurrent.futures.Future()


def test_a_hand_over_that_happens_during_the_call_is_not_missed() -> None:
    class Elected(Script):
        def membership(self) -> bytes:
            members = super().membership()
            if g.leadership.now == paxos.Leader(1, 1):  # another thread handles the events of the engine
                g.leadership.observe(2, True)
                g.leadership.chosen(paxos.Leader(2, 2), 0)
            return members

    g = group(Elected())
    g.leadership.observe(1, True)
    g.leadership.chosen(paxos.Leader(1, 1), 0)
    new = future()
    hand_over(g, 2, new)
    assert new.result(0) == paxos.Leader(2, 2)


@pytest.mark.parametrize(
    ("call", "leader", "error_type", "words"),
    [
        (lambda g, result: set_lease(g, 5, result), 2, paxos.OutcomeUnknown, "call this on node 2"),
        (lambda g, result: set_lease(g, 5, result), 1, paxos.OutcomeUnknown, "call this again"),
        (lambda g, result: hand_over(g, 2, result), 3, paxos.NotAvailable, "call this on node 3"),
        (lambda g, result: hand_over(g, 0, result), 1, paxos.NotAvailable, "call this again"),
    ],
    ids=["lease", "lease, same leader", "transfer", "resign, same leader"],
)
def test_a_call_at_the_leader_ends_when_another_leadership_begins(
    call: Callable[[GroupRuntime, Any], None], leader: int, error_type: type[paxos.PaxosError], words: str
) -> None:
    g = group(Script())
    g.leadership.observe(1, True)
    g.leadership.chosen(paxos.Leader(1, 1), 0)
    result = future()
    call(g, result)
    g.leadership.observe(0, False)
    assert not result.done()
    g.leadership.chosen(paxos.Leader(leader, 2), 0)
    g.leadership.observe(leader, True)
    with pytest.raises(error_type, match=words):
        result.result(0)


class HandledAtOnce:
    """The lock of a group. After each release, the applying thread handles all events before the caller goes on."""

    def __init__(self, group: GroupRuntime) -> None:
        self.group = group
        self.lock = threading.Lock()

    def __enter__(self) -> None:
        self.lock.acquire()

    def __exit__(self, *_: object) -> None:
        self.lock.release()
        if self.group.engine.events:  # type: ignore[attr-defined]
            drain(self.group)


@pytest.mark.parametrize(
    "call",
    [
        lambda g, result: g.proposals.submit(result, b"v", 1.0, 0),
        lambda g, result: g.proposals.submit_many(result, [b"v"], 1.0, 0),
        lambda g, result: g.proposals.submit_record(result, KeyLimit(1).encode(), 1.0),
        lambda g, result: g.proposals.propose_unapplied(result, Skip(*ValueId(5, 0, "00000000")).encode(), 1),
    ],
    ids=["value", "values", "record", "skip"],
)
def test_a_result_that_arrives_during_the_call_is_not_lost(call: Callable[[GroupRuntime, Any], None]) -> None:
    class Fast(Script):
        def submit(self, machine: int, values: Sequence[bytes], deadline_ns: int, is_admitted: bool = False) -> int:
            self.events = [[Chosen(0, 0, 7, [(machine, list(values))], [(1, 0, 0, len(values))])]]
            return super().submit(machine, values, deadline_ns, is_admitted)

    g = group(Fast())
    g.proposals.lock = HandledAtOnce(g)  # type: ignore[assignment]
    result = future()
    call(g, result)
    assert result.done()


@pytest.mark.parametrize("shape", [collections.deque, tuple, dict.fromkeys, lambda r: range(len(r))])
def test_a_state_machine_may_return_any_sequence_of_results(shape: Callable[[list[object]], Any]) -> None:
    class Machine(paxos.StateMachine):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Any:
            return shape([b"r%d" % i for i in range(len(values))])

    script = Script()
    g = group(script, Machine)
    one, many = future(), future()
    g.proposals.submit(one, b"v", 1.0, 0)
    g.proposals.submit_many(many, [b"v", b"w"], 1.0, 0)
    script.events = [[chosen(0, b"v", seq=1), chosen(1, b"v", b"w", seq=2)]]
    drain(g)
    assert one.done()
    assert len(many.result(timeout=0)) == 2
    assert g.error is None


def test_an_interrupt_in_apply_stops_applying_but_loses_no_event() -> None:
    class Machine(Journal):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            if instance == 1:
                raise KeyboardInterrupt
            return super().apply_batch(instance, values)

    script = Script()
    g = group(script, Machine)
    hit, behind = future(), future()
    g.proposals.submit(hit, b"v", 1.0, 0)
    script.events = [[chosen(0, b"u"), chosen(1, b"v", seq=1), chosen(2, b"w"), LeaderChanged(0, 3, 7, True)]]
    with pytest.raises(KeyboardInterrupt):
        drain(g)
    assert isinstance(hit.exception(timeout=0), paxos.StateMachineFailed)
    drain(g)
    assert g.leadership.leader_id == 3, "the event after the interrupt"
    assert g.applied == 0, "an instance that may be half applied is not counted, and no instance is applied after it"
    assert script.may_lead == [False]
    with pytest.raises(paxos.NotAvailable):
        g.proposals.submit(behind, b"v", 1.0, 0)


def test_a_value_that_validate_refuses_is_not_proposed() -> None:
    class Strict(Journal):
        def validate(self, value: bytes) -> None:
            int(value)

    script = Script()
    g = group(script, {0: Strict, 1: Journal})
    with pytest.raises(
        paxos.InvalidValue, match=r"Strict.validate has refused the value, b'five': ValueError"
    ) as raised:
        g.proposals.submit(future(), b"five", 1.0, 0)
    assert isinstance(raised.value.__cause__, ValueError)
    assert isinstance(raised.value, paxos.Refused)
    with pytest.raises(paxos.InvalidValue, match="value 2 of 3, b'six'"):
        g.proposals.submit_many(future(), [b"4", b"5", b"six"], 1.0, 0)
    assert script.submitted == 0
    g.proposals.submit(future(), b"5", 1.0, 0)
    g.proposals.submit(future(), b"five", 1.0, 1)
    assert script.submitted == 2


def test_a_missing_instance_stops_applying() -> None:
    script = Script()
    g = group(script)
    script.events = [[chosen(0, b"a"), chosen(2, b"c")]]
    drain(g)
    assert g.applied == 0
    assert "after instance 0" in str(g.error)


def test_a_node_without_memory_for_its_events_stops_applying() -> None:
    class Poor(Script):
        def drain(self, max_values: int) -> list[Any]:
            if self.events:
                return super().drain(max_values)
            raise MemoryError

    script = Poor()
    alarms = Alarms(1)
    g = group(script, alarms=alarms)
    waiting = future()
    g.proposals.submit(waiting, b"v", 1.0, 0)
    script.events = [[chosen(0, b"a")]]
    drain(g)
    drain(g)
    assert isinstance(waiting.exception(timeout=0), paxos.StateMachineFailed)
    script.events = [[chosen(2, b"c")]]
    drain(g)
    assert g.applied == 0, "instance 1 was lost, so no later instance is applied"
    assert alarms.counts == {"apply-failed": 1}
    assert script.may_lead == [False]


def test_a_failed_group_applies_no_value_on_the_fast_path() -> None:
    async def story(world: SimCluster) -> None:
        follower, _, leader = sorted(world.nodes, key=lambda node: node._runtime.first.leads())
        await follower.propose(b"before")
        failed = follower._runtime.first
        applied = failed.applied
        failed.applier.fail(MemoryError())  # outside of apply(), so the next instance follows without a gap
        await world.sleep(0.01)
        await leader.propose(b"after")
        await world.sleep(1)
        assert failed.applied == applied < failed.engine.chosen() - 1

    with SimCluster(Journal, faults="none", check_results=False) as world:  # that check has no fast path
        world.cluster.tolerate(MemoryError)
        world.run(story(world))


class Fickle:
    """A future that its owner cancels right before it is settled."""

    def done(self) -> bool:
        return False

    def set_result(self, result: Any) -> None:
        raise concurrent.futures.InvalidStateError

    def set_exception(self, exception: BaseException) -> None:
        raise concurrent.futures.InvalidStateError


def test_a_cancelled_future_does_not_affect_others() -> None:
    script = Script()
    g = group(script)
    last = future()
    for completion in (Fickle(), Fickle(), last):
        g.proposals.submit(completion, b"v", 1.0, 0)
    g.proposals.submit_many(Fickle(), [b"v"], 1.0, 0)
    g.proposals.submit_many(Fickle(), [b"v"], 1.0, 0)
    script.events = [
        [
            ChunkFailed(0, 1, 3),
            chosen(0, b"v", seq=2),
            chosen(1, b"v", seq=4),
            ChunkFailed(0, 5, 1),
            chosen(2, b"v", seq=3),
        ]
    ]
    drain(g)
    assert last.result(timeout=0) == 2


def test_one_invalid_value_refuses_all_of_propose_many() -> None:
    script = Script()
    g = group(script)
    with pytest.raises(TypeError):
        g.proposals.submit_many(future(), [b"a", b"b", b"c", "text"], 1.0, 0)  # type: ignore[list-item]
    wide = memoryview(bytes(104)).cast("Q")  # 13 items, 104 bytes
    with pytest.raises(ValueTooLarge):
        g.proposals.submit_many(future(), [b"a", b"b", wide], 1.0, 0)  # type: ignore[list-item]
    assert script.submitted == 0


def test_propose_many_reports_each_outcome_if_the_node_closes() -> None:
    class Closing(Script):
        def submit(self, machine: int, values: Sequence[bytes], deadline_ns: int, is_admitted: bool = False) -> int:
            if self.submitted:
                raise paxos.NodeClosed("closed")
            return super().submit(machine, values, deadline_ns, is_admitted)

    script = Closing()
    g = group(script)
    many = future()
    g.proposals.submit_many(many, [b"a", b"b", b"c"], 1.0, 0)
    script.events = [[chosen(0, b"a", b"b", seq=1)]]
    drain(g)
    error = many.exception(timeout=0)
    assert isinstance(error, paxos.PartialOutcome)
    assert error.outcomes[:2] == [0, 1]
    assert isinstance(error.outcomes[2], paxos.NodeClosed)


def test_a_timeout_may_be_infinite() -> None:
    script = Script()
    g = group(script)
    g.proposals.submit(future(), b"v", float("inf"), 0)
    g.proposals.submit_many(future(), [b"v"], 1e300, 0)
    assert script.submitted == 2


# ---- the APIs ----


@pytest.mark.long
def test_the_status_is_never_older_than_the_events(make_engines: MakeEngines) -> None:
    """The engine of a new leader updates the status before it reports its leadership, and the instances before it. Otherwise
    the node would conclude that its state machine is ahead of the cluster, and stop it for good."""
    c = make_engines()
    c.start()
    leader = c.wait_leader()
    engine = c.running[leader]
    late: list[tuple[int, int]] = []
    seen = 0

    def propose() -> None:
        # A record that is logged in the round of a delivery makes that round deliver early.
        engine.group(0).submit(0, [b"v"], engine.now() + HOUR_NS)

    def watch() -> None:
        nonlocal seen
        while seen < 300:
            for event in engine.drain(1000):
                if isinstance(event, Chosen):
                    counted = engine.group(0).status().reported_chosen
                    if event.instance >= counted:
                        late.append((event.instance, counted))
                    seen += 1
                    for _ in event.settled:
                        propose()

    for _ in range(16):
        propose()
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    c.until(lambda: not watcher.is_alive(), silent=[leader])
    assert late == []


def test_a_cancelled_open_leaves_nothing_behind(tmp_path: Path) -> None:
    begun, go_on = threading.Event(), threading.Event()
    addresses = book(1)

    class Slow(Journal):
        def __init__(self) -> None:
            begun.set()
            assert go_on.wait(DEADLINE)
            super().__init__()

    async def main() -> None:
        opening = asyncio.ensure_future(
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=addresses, state_machine=Slow)
        )
        await asyncio.to_thread(begun.wait, DEADLINE)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
        go_on.set()

    asyncio.run(main())  # waits for the thread that opens
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=addresses, state_machine=Journal) as node:
        assert node.propose(b"v", timeout=DEADLINE) == 0


def test_calls_that_wait_are_refused_on_the_applying_thread(tmp_path: Path) -> None:
    said: list[str] = []
    attached, finished = threading.Event(), threading.Event()

    class Patient(Journal):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            assert attached.wait(DEADLINE)
            return super().apply_batch(instance, values)

    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Patient) as node:

        def callback(_: concurrent.futures.Future[Any]) -> None:
            calls: list[Callable[[], object]] = [
                lambda: node.propose(b"w"), lambda: node.propose_many([b"w"]), lambda: node.wait_ready(1.0), node.close,
            ]  # fmt: skip
            for call in calls:
                try:
                    call()
                except RuntimeError as error:
                    said.append(str(error))
            finished.set()

        submit(node, b"v", timeout=DEADLINE).add_done_callback(callback)
        attached.set()
        assert finished.wait(DEADLINE)
        assert node.propose(b"x", timeout=DEADLINE) == 1
    assert ["wait for its own thread" in text for text in said] == [True] * 4


# ---- nodes with different limits ----


def old_log(c: Engines, node: int) -> None:
    """Makes a log that has no room for values that are larger than its usual segments."""
    LogStore(c.directory / str(node), node, segment_size=256 << 10).close()


def test_an_old_log_with_small_segments_refuses_larger_limits(make_engines: MakeEngines) -> None:
    c = make_engines(1, max_value=64 << 10, batch_bytes=64 << 10)
    old_log(c, 1)
    c.start()
    c.propose(1, b"v")
    c.stop()
    with pytest.raises(paxos.ConfigError, match=r"segments of 262144 bytes.*max_value"):
        c.open(1, max_value=1 << 20, batch_bytes=1 << 20)
    c.start(1)
    c.until(lambda: c.values(1) == [b"v"])


def test_a_value_too_large_for_an_old_log_does_not_end_the_process(make_engines: MakeEngines) -> None:
    c = make_engines(max_value=1 << 20)
    old_log(c, 3)
    c.start(1, 2)
    c.start(3, max_value=64 << 10, batch_bytes=64 << 10)
    leader = c.wait_leader()
    if leader == 3:
        c.running[3].group(0).allow_leading(False)
        c.until(lambda: c.leader() in (1, 2))
    c.propose(1, os.urandom(1 << 20))
    c.until(lambda: c.running[3].group(0).status().frames_refused["length"] > 0)
    c.until(
        lambda: any(isinstance(event, LogMessage) and event.alarm for event in c.events[3])
    )  # the status may be newer than the events
    assert [len(v) for v in c.values(1)] == [1 << 20]
    assert c.values(3) == []
    assert [event.alarm for event in c.events[3] if isinstance(event, LogMessage) and event.alarm] == [
        "value-too-large"
    ]
    assert kind_of("value-too-large") == "bug", "no node makes such a log"


# ---- the queue to a peer ----


def test_a_queue_that_is_never_empty_does_not_grow() -> None:
    queue = SendQueue()
    queue.push(bytes(1000))
    for _ in range(20_000):
        queue.push(bytes(1000))
        queue.consume(1000)
    assert queue.waiting == 1000
    assert queue.memory < 1 << 20


frames = st.tuples(
    st.integers(64, 65_000), st.none() | st.integers(0, 65_000)
)  # larger ones: test_outqueue_and_pieces.py


@given(st.lists(frames | st.floats(0, 1), max_size=60))
def test_a_queue_returns_all_bytes_that_were_pushed(steps: list[tuple[int, int | None] | float]) -> None:
    queue = SendQueue()
    queue.consume(len(queue.front(8)))  # the first probe
    left = b""
    count = 0
    for step in steps:
        if isinstance(step, float):
            front = queue.front(8)
            assert left.startswith(front)
            assert bool(front) == bool(left)
            size = int(len(front) * step)
            queue.consume(size)
            left = left[size:]
        else:
            head, value = step
            count += 1
            head_bytes = bytes([100 + count]) * head  # no type of frame that waits in a lane
            value_bytes = None if value is None else bytes([255 - count % 251]) * value
            queue.push(head_bytes, value_bytes)
            left += head_bytes + (value_bytes or b"")
        assert queue.waiting == len(left)


# ---- directories ----


def test_every_new_directory_is_made_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: set[str] = set()
    fsync = os.fsync

    def noted(fd: int) -> None:
        synced.add(os.readlink(f"/proc/self/fd/{fd}"))
        fsync(fd)

    monkeypatch.setattr(os, "fsync", noted)
    path = tmp_path / "a" / "b" / "c"
    LogStore(path, 1, segment_size=1 << 20).close()
    assert {str(p) for p in (tmp_path, tmp_path / "a", tmp_path / "a" / "b", path, path / "log")} <= synced
    synced.clear()
    LogStore(path, 1, segment_size=1 << 20).close()
    assert {str(path), str(path / "log")} <= synced, "a crash may have come between mkdir and sync"


def test_an_engine_that_gets_no_thread_can_be_stopped(
    make_engines: MakeEngines, monkeypatch: pytest.MonkeyPatch
) -> None:
    c = make_engines(1)
    engine: Engine = c.open(1)

    def refuse(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="new thread"):
            engine.start(-1)
    c.stop(1)
    c.start(1)
    c.propose(1, b"v")


# ---- fork ----

FORKED = """
import os, sys, threading, time
import paxos
from paxos.alarm import kind_of

class Machine(paxos.StateMachine):
    def __init__(self):
        self.values = []
    def apply(self, instance, value):
        self.values.append(value)
        return len(self.values)

def open_node():
    return paxos.SyncNode.open(sys.argv[1], node_id=1, cluster={1: sys.argv[2]}, state_machine=Machine)

node = open_node()
assert node.propose(b"parent", timeout=30) == 1
parent = os.getpid()
if os.fork():
    # The parent ends without closing the node. The child stays.
    os._exit(0 if node.propose(b"parent again", timeout=30) == 2 else 1)
end = time.monotonic() + 50
while os.getppid() == parent:       # until the parent is gone, with all that it held
    assert time.monotonic() < end, "the parent does not end"
    threading.Event().wait(0.01)
try:
    node.propose(b"child")
except paxos.NodeClosed as error:
    print("refused:", error)
try:
    node.status()
except paxos.NodeClosed as error:
    print("refused:", error)
node.close()
with open_node() as mine:           # the parent has released directory and port
    print("applied", mine.propose(b"child", timeout=30))
"""


def test_a_forked_child_neither_uses_nor_blocks_its_parents_node(tmp_path: Path) -> None:
    run = [sys.executable, "-W", "ignore", "-c", FORKED, str(tmp_path / "1"), book(1)[1]]
    done = subprocess.run(run, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert [line.split()[0] for line in lines] == ["refused:", "refused:", "applied"], done.stderr
    assert lines[2] == "applied 3"


def test_only_a_leader_elected_later_proves_a_state_machine_ahead() -> None:
    """A durable state machine has applied instance 133, and its node restarts. The node first hears an older leader that knows
    only 133 instances. That is no reason to stop the state machine."""

    class Durable(Journal):
        def last_applied(self) -> int:
            return 133

    script = Script()
    script.heard = 133
    g = group(script, Durable)
    script.events = [[LeaderChanged(0, 2, 5, True)], [LeaderChanged(0, 1, 6, True)]]
    drain(g)
    assert g.error is None
    drain(g)
    assert isinstance(g.error, paxos.ConfigError), "its own leadership began after the process did"
    g = group(script, Durable)
    script.events = [[AppliedAhead(0, 90)]]
    drain(g)
    assert isinstance(g.error, paxos.ConfigError), (
        "a proposal of this process was chosen where the state machine says that it has applied another value"
    )
    assert "133" in str(g.error)


def test_an_unknown_chain_checksum_stays_unknown_until_the_next_instance() -> None:
    """A durable state machine may be ahead of the chosen instances in its log. A checkpoint made then, with 0 as its
    chain checksum, would not fit any log."""

    class Durable(Journal):
        def last_applied(self) -> int:
            return 4

    class Bootstrapped(Script):
        def recovered(self) -> Recovered:
            return Recovered(bootstrapped=True, cluster_token="", first_instance=0, chosen=3)

    def started(known: int) -> tuple[GroupRuntime, Bootstrapped]:
        script = Bootstrapped()
        script.start = lambda applied: known  # type: ignore[attr-defined]
        g = group(script, Durable)
        g.applier.applied = 4
        g.start(lambda group: None)
        return g, script

    g, _ = started(99)
    assert (g.applier.applied, g.applier.chain) == (4, 99)
    g, script = started(0)
    assert (g.applier.applied, g.applier.chain) == (4, None)
    script.events = [[chosen(5, b"v")]]
    drain(g)
    assert (g.applier.applied, g.applier.chain) == (5, 35)
