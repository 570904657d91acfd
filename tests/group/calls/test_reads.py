"""Reads of one group with a fake engine: when questions are sent, which state answers a read, and why a read fails."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any, cast
from unittest.mock import Mock

import pytest

import paxos
from paxos.errors import PaxosError
from paxos.group.calls._reads import MAX_WAITING_READS, READS_AT_ONCE, SLICE_NS
from paxos.group.calls._run_queue import RunQueue
from paxos.group.calls.reads import Reads
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.group_runtime import GroupRuntime
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import Callers
from paxos.native.engine.engine_events import ReadAnswer
from paxos.testing import Link, SimCluster
from paxos.testing.cluster import MS
from paxos.testing.cluster import Cluster as SimulatedCluster
from scripted_engine import Script
from scripted_engine import group as scripted_group
from simulation.workload import Registers

SECOND = 10**9


class Engine:
    """Records the questions."""

    def __init__(self) -> None:
        self.time = 100 * SECOND
        self.asked: list[int] = []
        self.pokes = 0

    def now(self) -> int:
        return self.time

    def ask_read(self, token: int) -> None:
        self.asked.append(token)

    def poke(self) -> None:
        self.pokes += 1


class Call:
    """The completion of a caller: ``result`` or ``error``."""

    def __init__(self) -> None:
        self.result: Any = None
        self.error: BaseException | None = None
        self.ended = False
        self.then: Callable[[], None] | None = None

    def done(self) -> bool:
        return self.ended

    def set_result(self, result: Any, /) -> None:
        assert not self.ended
        self.result, self.ended = result, True
        if self.then is not None:
            self.then()

    def set_exception(self, error: BaseException, /) -> None:
        assert not self.ended
        self.error, self.ended = error, True


class Machine(paxos.StateMachine):
    """Answers with the query and the number of applied instances."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.batches: list[list[Any]] = []

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        self.batches.append(list(queries))
        for query in queries:
            if isinstance(query, BaseException):
                raise query
        if "few" in queries:
            return []
        return tuple((query, self.world.applied) for query in queries)


class World:
    """Reads, with everything that they use."""

    def __init__(self) -> None:
        self.engine = Engine()
        self.applied = 0
        self.refusal: PaxosError | None = None
        self.machines = {0: Machine(self), 1: Machine(self)}
        self.timers: list[tuple[int, Callable[[], object]]] = []
        machines = cast("dict[int, paxos.StateMachine]", self.machines)
        state = Mock(serves=False, refusal=lambda machine, do: self.refusal, explain=lambda error: error)
        self.reads = Reads(
            cast(GroupEngine, self.engine),
            state,
            machines,
            lambda: self.applied,
            cast("Any", self),
            itertools.count(1),
            Callers(),
            RunQueue(self.engine.now, self.later, self.engine.poke),
            Mock(),
        )
        self.reads.slice_ns = 3600 * SECOND  # a time slice follows the real clock here

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.timers.append((self.engine.time + int(seconds * SECOND), call))

    def read(
        self,
        *queries: Any,
        many: bool = False,
        consistency: str = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
        at_once: bool = False,
    ) -> Call:
        call = Call()
        self.reads.submit(
            call, queries, single=not many, machine=machine, consistency=consistency, max_staleness=max_staleness,
            timeout=timeout, at_once=at_once,
        )  # fmt: skip
        return call

    def readable(self, index: int, token: int | None = None) -> None:
        """The engine's answer to a question, by default to the newest one."""
        self.reads.readable(index, self.engine.asked[-1] if token is None else token)
        self.reads.answer()

    def sleep(self, seconds: float) -> None:
        """Advances the time, and calls the timers that are due."""
        end = self.engine.time + int(seconds * SECOND)
        fired = 0
        while due := [timer for timer in self.timers if timer[0] <= end]:
            fired += 1
            assert fired < 1000, "a timer sets itself again and again"
            timer = min(due, key=lambda timer: timer[0])
            self.timers.remove(timer)
            self.engine.time = max(self.engine.time, timer[0])
            timer[1]()
        self.engine.time = end


def test_reads_that_arrive_during_a_question_wait_for_the_next() -> None:
    world = World()
    first = world.read("a")
    assert world.engine.asked == [1]
    meanwhile = [world.read("b"), world.read("c")]
    assert world.engine.asked == [1], "only one question is sent at a time"
    world.readable(0)
    assert (first.result, world.engine.asked) == (("a", 0), [1, 2])
    assert not any(call.done() for call in meanwhile), "the first question was sent before they came"
    world.readable(0)
    assert [call.result for call in meanwhile] == [("b", 0), ("c", 0)]
    assert world.engine.asked == [1, 2], "no read waits, so no question is sent"
    world.read("d")
    assert world.engine.asked == [1, 2, 3]
    assert world.reads.answered == 3


def far_world() -> World:
    """The first answer has taken 80 ms."""
    world = World()
    world.read("first")
    world.sleep(0.08)
    world.readable(0)
    return world


def test_far_from_the_leader_several_questions_are_in_flight() -> None:
    world = far_world()
    calls = [world.read("a"), world.read("b"), world.read("c")]
    world.sleep(0.009)
    assert world.engine.asked == [1, 2]
    world.sleep(0.02)
    calls.append(world.read("d"))
    assert world.engine.asked == [1, 2, 3, 4]
    world.readable(0, token=3)  # the answer to question 2 was lost
    assert [call.done() for call in calls] == [True, True, True, False]


def test_questions_without_answers_do_not_pile_up() -> None:
    world = far_world()
    for _ in range(100):
        world.read("a")
        world.sleep(0.007)
    assert len(world.engine.asked) == 1 + 16
    world.readable(0)
    world.readable(0)
    assert world.reads.waiting == 0


def test_a_read_waits_until_its_index_is_applied() -> None:
    world = World()
    first = world.read("a")
    world.readable(3)
    second = world.read("b")
    world.readable(2)
    assert not first.done()
    world.applied = 2
    world.reads.answer()
    assert not first.done()
    assert not second.done(), "reads are answered in the order of their questions"
    world.applied = 3
    world.reads.answer()
    assert (first.result, second.result) == (("a", 3), ("b", 3))


def test_an_answer_to_an_older_question_is_ignored() -> None:
    world = World()
    first = world.read("a")
    second = world.read("b")
    world.readable(0)
    assert first.done()
    world.readable(0, token=1)
    assert not second.done()
    world.readable(0, token=2)
    assert second.done()
    world.readable(0, token=2)
    assert world.engine.asked == [1, 2]


def test_queries_to_one_state_machine_are_answered_together() -> None:
    world = World()
    many = world.read("a", "b", many=True)
    none = world.read(many=True)
    other = world.read("c", machine=1)
    world.readable(0)
    world.readable(0)
    assert many.result == [("a", 0), ("b", 0)]
    assert isinstance(many.result, list), "whatever type read_batch returned"
    assert none.result == []
    assert other.result == ("c", 0)
    assert [machine.batches for machine in world.machines.values()] == [[["a", "b"], []], [["c"]]]
    assert world.reads.answered == 3


def test_the_default_read_batch_answers_queries_one_by_one() -> None:
    class Plain(paxos.StateMachine):
        def read(self, query: Any) -> object:
            return query * 2

    assert Plain().read_batch([1, "a"]) == [2, "aa"]
    with pytest.raises(NotImplementedError, match=r"StateMachine has no read\(\)"):
        paxos.StateMachine().read(1)


# ---- time ----


def test_each_read_ends_at_its_own_deadline() -> None:
    world = World()
    calls = [world.read("a", timeout=5), world.read("b", timeout=1), world.read("c", timeout=3)]
    world.readable(7)  # a waits for instance 6, the others for the second question
    world.sleep(0.999)
    assert not any(call.done() for call in calls)
    for seconds, ended in ((0.002, [False, True, False]), (2, [False, True, True]), (2, [True, True, True])):
        world.sleep(seconds)
        assert [call.done() for call in calls] == ended
    assert all(isinstance(call.error, paxos.NotAvailable) for call in calls)
    assert "nothing was read" in str(calls[0].error)
    world.applied = 7
    world.reads.answer()
    assert world.timers == [], "no read waits, and no timer runs"


def test_only_late_stale_reads_end_while_apply_runs() -> None:
    world = World()
    calls = [world.read("a", consistency="stale", timeout=seconds) for seconds in (1, 3, 2)]
    world.sleep(2)
    world.reads.end_late(world.engine.time)
    assert [call.done() for call in calls] == [True, False, True]
    assert isinstance(calls[0].error, paxos.NotAvailable)
    assert world.reads._waiting == 1
    world.reads.answer()
    assert calls[1].result == ("a", 0)


def test_an_abandoned_question_does_not_delay_the_next_one() -> None:
    world = World()
    first = world.read("a", timeout=1)
    second = world.read("b", timeout=9)
    world.sleep(1)
    assert isinstance(first.error, paxos.NotAvailable)
    assert world.engine.asked == [1, 2]
    world.readable(0, token=1)
    assert not second.done(), "b came after question 1 was sent"
    world.readable(0, token=2)
    assert second.result == ("b", 0)


def test_an_answer_to_an_abandoned_question_confirms_no_later_read() -> None:
    world = World()
    world.read("a", timeout=1)
    world.sleep(1)
    world.readable(0)
    late = world.read("b")
    assert world.engine.asked == [1, 2]
    world.readable(0, token=1)
    assert not late.done()


def test_timers_do_not_pile_up() -> None:
    """Short reads beside long ones set the timer to an earlier time, again and again."""
    world = World()
    for turn in range(200):
        world.read("long", timeout=5)
        world.read("short", timeout=0.05)
        world.sleep(0.06)
        assert len(world.timers) <= turn + 2
    world.sleep(5)
    assert world.timers == []
    for _ in range(200):
        world.read("long", timeout=5)
        world.sleep(0.03)
    assert len(world.timers) == 1


def test_a_timer_that_fires_early_is_set_again() -> None:
    world = World()
    call = world.read("a", timeout=1)
    (_, early) = world.timers.pop()
    world.engine.time += SECOND - 1
    early()
    assert not call.done()
    world.sleep(0.001)
    assert call.done()


def test_a_read_may_have_an_infinite_timeout() -> None:
    world = World()
    call = world.read("a", timeout=float("inf"))
    world.sleep(3600)
    assert not call.done()
    world.readable(0)
    assert call.result == ("a", 0)


# ---- bootstrap ----


def test_questions_from_before_the_bootstrap_are_asked_again() -> None:
    world = World()
    world.reads.again()
    assert world.engine.asked == [], "no read waits"
    call = world.read("a")
    world.reads.again()
    assert world.engine.asked == [1, 1]
    world.readable(0)
    world.reads.again()
    assert (call.result, world.engine.asked) == (("a", 0), [1, 1])


# ---- stale ----


def test_a_stale_read_sends_no_question() -> None:
    world = World()
    call = world.read("a", consistency="stale")
    assert not call.done(), "the call may come from another thread than the one that applies"
    assert (world.engine.asked, world.engine.pokes) == ([], 1)
    world.reads.answer()
    assert call.result == ("a", 0)
    at_once = world.read("b", consistency="stale", at_once=True)
    assert (at_once.result, world.engine.pokes) == (("b", 0), 1)


def test_a_stale_read_does_not_overtake_a_waiting_one() -> None:
    world = World()
    order: list[str] = []
    first = world.read("a", consistency="stale")
    second = world.read("b", consistency="stale", at_once=True)
    first.then, second.then = lambda: order.append("a"), lambda: order.append("b")
    world.reads.answer()
    assert order == ["a", "b"]


def test_staleness_is_counted_from_when_the_question_was_sent() -> None:
    world = World()

    def fresh(limit: float) -> bool:
        """Whether the state is known to be this fresh, so that no question is sent."""
        before = len(world.engine.asked)
        call = world.read("x", consistency="stale", max_staleness=limit, at_once=True)
        asked = len(world.engine.asked) > before
        assert call.done() is not asked
        if asked:
            world.engine.asked.pop()
            world.reads._asked.clear()
            world.reads._waiting -= 1
        return not asked

    assert not fresh(1000), "nothing is known yet"
    world.read("a")
    world.sleep(2)
    world.readable(5)
    assert not fresh(1000), "the confirmed instances are not applied yet"
    world.sleep(1)
    world.applied = 5
    world.reads.answer()
    assert not fresh(2.9), "the question was sent 3 s ago, and values chosen since then may be missing here"
    assert fresh(3)
    world.sleep(1)
    assert not fresh(3)
    assert fresh(4)
    assert not fresh(0)


def test_a_stale_read_that_must_ask_is_linearizable() -> None:
    world = World()
    call = world.read("a", consistency="stale", max_staleness=0.5)
    assert world.engine.asked == [1]
    world.readable(1)
    assert not call.done()
    world.applied = 1
    world.reads.answer()
    assert call.result == ("a", 1)


# ---- what goes wrong ----


def test_an_error_in_read_reaches_only_its_own_caller() -> None:
    world = World()
    world.read("first")
    calls = [world.read(query) for query in ("a", ZeroDivisionError("of the query"), "few", "b")]
    world.readable(0)
    world.readable(0)
    assert isinstance(calls[1].error, ZeroDivisionError)
    assert isinstance(calls[2].error, TypeError)
    assert "Machine.read_batch returned 0 answers to 1 queries" in str(calls[2].error)
    assert [calls[0].result, calls[3].result] == [("a", 0), ("b", 0)]


def test_ctrl_c_in_read_does_not_affect_other_reads() -> None:
    world = World()
    now = [world.read(query, consistency="stale") for query in (KeyboardInterrupt(), "a")]
    world.read("first")
    asked = [world.read(query) for query in (KeyboardInterrupt(), "b")]
    world.reads.readable(0, 1)
    world.reads.readable(0, 2)
    pokes = world.engine.pokes
    for interrupted in (now[0], asked[0]):
        with pytest.raises(KeyboardInterrupt):
            world.reads.answer()
        assert isinstance(interrupted.error, KeyboardInterrupt)
    assert world.engine.pokes == pokes + 2, "otherwise the reads after it would not be answered"
    world.reads.answer()
    assert (now[1].result, asked[1].result) == (("a", 0), ("b", 0))


def test_cancelled_reads_are_not_executed() -> None:
    world = World()
    calls = [world.read("a"), world.read("b"), world.read("c", consistency="stale")]
    for call in calls:
        call.ended = True
    world.readable(0)
    world.readable(0)
    world.sleep(10)
    assert world.machines[0].batches == []
    assert world.reads.answered == 0


def test_too_many_waiting_reads_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MAX_WAITING_READS >= 10_000
    monkeypatch.setattr("paxos.group.calls._reads.MAX_WAITING_READS", 3)
    world = World()
    calls = [world.read("a"), world.read("b", timeout=1), world.read("c", consistency="stale")]
    for consistency in ("linearizable", "stale"):
        with pytest.raises(paxos.Overloaded, match="3 reads are waiting"):
            world.read("d", consistency=consistency)
    world.reads.answer()  # c is answered
    calls.append(world.read("e", consistency="stale"))
    with pytest.raises(paxos.Overloaded):
        world.read("d")
    world.sleep(1)  # b expires
    calls.append(world.read("f"))
    world.readable(0)  # a is answered, and e with it
    calls += [world.read("g"), world.read("h")]
    with pytest.raises(paxos.Overloaded):
        world.read("d")
    world.reads.end()
    world.refusal = paxos.NotAvailable("has failed")
    assert sum(call.result is not None for call in calls) == 3


@pytest.mark.parametrize("error", [paxos.NodeClosed("closed"), paxos.NotAvailable("the state machine has failed")])
def test_closing_ends_waiting_reads_and_refuses_new_ones(error: PaxosError) -> None:
    world = World()
    calls = [world.read("a")]
    calls.append(world.read("b"))
    world.readable(9)
    calls.append(world.read("c"))
    calls.append(world.read("d", consistency="stale"))
    world.refusal = error
    world.reads.end()
    assert [call.error for call in calls] == [error] * 4
    for consistency in ("linearizable", "stale"):
        with pytest.raises(type(error)):
            world.read("e", consistency=consistency)
    world.applied = 9
    world.reads.answer()
    world.sleep(10)
    assert world.machines[0].batches == []


def test_a_read_that_arrives_while_the_node_closes_is_refused() -> None:
    """This happens on another thread, after the check whether the node is closed, and before the read joins the waiting
    ones."""
    world = World()
    now = world.engine.now

    def ends_meanwhile() -> int:
        world.refusal = paxos.NodeClosed("closed")
        world.reads.end()
        return now()

    world.engine.now = ends_meanwhile  # type: ignore[method-assign]
    with pytest.raises(paxos.NodeClosed):
        world.read("a")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"consistency": "eventual"}, "consistency='eventual': use one of 'linearizable', 'lease', 'stale'"),
        ({"max_staleness": 1.0}, "for consistency='stale' only"),
        ({"consistency": "stale", "max_staleness": -1.0}, "max_staleness=-1.0 is a time"),
        ({"consistency": "stale", "max_staleness": float("nan")}, "max_staleness=nan is a time"),
    ],
)
def test_invalid_read_options_are_refused(options: dict[str, Any], words: str) -> None:
    world = World()
    with pytest.raises(paxos.ConfigError, match=words):
        world.read("a", **options)
    assert world.engine.asked == []


# ---- reads in their group ----


class Told(Script):
    """An engine that returns the events that a test gives it, and takes questions for the read index."""

    def ask_read(self, token: int) -> None:
        """The test gives the answer."""


class Seen(paxos.StateMachine):
    def __init__(self, last: int = -1) -> None:
        self.last = last

    def last_applied(self) -> int:
        return self.last

    def apply_batch(self, instance: int, values: Any) -> Any:
        return [None] * len(values)

    def read(self, query: Any) -> object:
        return query


def group_of(engine: Told, last: int = -1) -> tuple[GroupRuntime, Call]:
    """A group with a read that waits there."""
    group = scripted_group(engine, lambda: Seen(last))
    group.applier.applied = last  # as after the replay of the log
    call = Call()
    group.reads.submit(call, ("a",), single=True, machine=0, consistency="linearizable", max_staleness=None, timeout=5)
    return group, call


def test_a_restored_checkpoint_answers_reads_that_wait_for_its_instances() -> None:
    engine = Told()
    group, call = group_of(engine)
    group.tasks.background.soon(lambda: group.applier.restored(Manifest(42, 7, bytes(16), b"", ())))
    engine.events = [[ReadAnswer(0, 42, 1)]]
    engine.drain_while_readable()
    assert call.result == "a", "no other event may come for a long time"
    # The instances of the checkpoint do not show that the state machine is ahead.
    second = Call()
    group.reads.submit(
        second, ("b",), single=True, machine=0, consistency="linearizable", max_staleness=None, timeout=5
    )
    engine.events = [[ReadAnswer(0, 30, 2)]]
    engine.drain_while_readable()
    assert (group.error, second.result) == (None, "b")


@pytest.mark.parametrize(("index", "ahead"), [(7, True), (8, False)])
def test_a_confirmed_read_reveals_a_state_machine_that_is_ahead(index: int, ahead: bool) -> None:
    engine = Told()
    group, call = group_of(engine, last=7)
    engine.events = [[ReadAnswer(0, index, 1)]]
    engine.drain_while_readable()
    assert (group.error is not None) is ahead
    assert isinstance(call.error, paxos.NotAvailable) is ahead
    assert call.result == (None if ahead else "a")


@pytest.mark.parametrize("at_the_leader", [True, False])
def test_a_read_needs_one_round_trip_even_on_slow_links(at_the_leader: bool) -> None:
    """The round trip takes longer than the time after which a question is repeated. The repetition must not void the
    answers."""
    with contextlib.closing(SimulatedCluster(lambda node, before: Registers(), seed=1)) as cluster:
        assert cluster.run_until(
            lambda: all(r.group is not None and r.group.leadership.settled for r in cluster.replicas), 20
        )
        cluster.world.network(delay=(60 * MS, 60 * MS))
        cluster.run(1.0)
        leader = cluster.leader()
        assert leader is not None
        replica = leader if at_the_leader else next(r for r in cluster.replicas if r is not leader)
        call = Call()
        begun = cluster.now
        replica.read(call, b"key")
        assert cluster.run_until(call.done, 5)
        assert call.error is None
        assert cluster.now - begun < 2 * 60 * MS + 40 * MS


class Tally(paxos.Replicated):
    count: int = 0

    @paxos.command
    def add(self) -> int:
        self.count += 1
        return self.count

    @paxos.query
    def get(self) -> int:
        return self.count


@pytest.mark.parametrize("writes", [False, True], ids=["idle", "writes"])
@pytest.mark.parametrize("name", [None, "named"])
@pytest.mark.parametrize(("round_trip", "longest"), [(0.04, 0.045), (0.002, 0.003)], ids=["far", "near"])
def test_a_read_at_a_follower_takes_one_round_trip(
    round_trip: float, longest: float, name: str | None, writes: bool
) -> None:
    """An idle named group sleeps before each read. Among writes, a read must not wait for the next notice."""

    async def main() -> None:
        if name is not None:
            await sim.node(1).create_group(name, kind="tally")
        groups = {i: sim.node(i) if name is None else sim.node(i).group(name) for i in (1, 2, 3)}
        acknowledged = await groups[1].execute(Tally.add())
        await sim.sleep(3)
        leader = (await groups[1].status()).leader_id
        assert leader is not None

        async def write() -> None:
            nonlocal acknowledged
            while writes:
                acknowledged = await groups[leader].execute(Tally.add())
                await sim.sleep(sim.random.random() * round_trip)

        writer = asyncio.create_task(write())
        rounds = (await groups[leader].status()).read_rounds
        for _ in range(40 if writes else 4):
            await sim.sleep(sim.random.random() * round_trip if writes else 2)
            begun, before = sim.now, acknowledged
            assert await groups[leader % 3 + 1].read(Tally.get()) >= before
            assert sim.now - begun <= longest
        assert (await groups[leader].status()).read_rounds == rounds
        writer.cancel()

    with SimCluster(Tally, kinds={"tally": Tally}, seed=1, links=Link(round_trip=round_trip)) as sim:
        sim.run(main())


# ---- many reads ----


def test_a_burst_is_answered_in_parts_and_each_part_wakes_its_tasks_in_order() -> None:
    async def story() -> None:
        world, loop = World(), asyncio.get_running_loop()
        world.read("first")
        woken: list[int] = []

        async def read(number: int) -> None:
            query = KeyError(number) if number == 3 else number
            world.reads.submit(future := loop.create_future(), (query,), True, 0, "linearizable", None, 5.0)
            with contextlib.suppress(KeyError):
                assert await future == (number, 0)
            woken.append(number)

        tasks = [asyncio.create_task(read(number)) for number in range(READS_AT_ONCE + 10)]
        await asyncio.sleep(0)
        world.readable(0)
        world.readable(0)
        assert (world.reads.answered, world.engine.pokes) == (1 + READS_AT_ONCE, 1)
        world.reads.answer()
        await asyncio.gather(*tasks)
        assert woken == list(range(len(tasks))), "also the task of a failed read keeps its place"

    asyncio.run(story(), debug=False)


# ---- time slices; see also test_read_slices.py ----


def sliced_world(slice_ns: int = 0) -> World:
    """With 0 ns, each slice has one query. A query is the time that it takes."""

    class Slow(paxos.StateMachine):
        def read(self, query: float) -> int:
            time.sleep(query)
            return world.applied

    world = World()
    world.machines[0] = cast(Machine, Slow())
    world.reads.slice_ns = slice_ns
    return world


def test_reads_that_are_answered_at_once_share_a_slice() -> None:
    world = sliced_world(SECOND // 10)
    calls = [world.read(0.025, consistency="stale", at_once=True) for _ in range(5)]
    assert (calls[0].done(), calls[-1].done()) == (True, False)


def test_a_slow_query_after_quick_ones_ends_the_slice() -> None:
    world = sliced_world(SLICE_NS)
    call = world.read(0, 0, 0, SLICE_NS / SECOND, 0, many=True, consistency="stale", at_once=True)
    assert (call.done(), world.reads.waiting, world.engine.pokes) == (False, 1, 1)
    while world.reads.ready():
        world.reads.answer()
    assert (call.result, world.reads.waiting, world.reads.answered) == ([0] * 5, 0, 5)


def test_stale_and_linearizable_reads_run_in_the_order_of_their_arrival() -> None:
    world, calls = sliced_world(), []
    for consistency in "stale", "linearizable", "stale", "linearizable":
        calls.append(world.read(0, consistency=consistency))
        world.sleep(0.001)
    for count in range(1, 5):
        world.readable(0)
        assert [call.done() for call in calls] == [at < count for at in range(4)]


def test_a_stale_read_that_waits_in_the_run_queue_ends_at_its_deadline() -> None:
    world = sliced_world()
    world.read(0.001, consistency="stale", at_once=True)
    call = world.read(0, consistency="stale", timeout=1)
    world.reads.answer_in_turn()
    assert not call.done()
    world.sleep(1.01)
    assert isinstance(call.error, paxos.NotAvailable)


def test_stale_reads_that_wait_for_a_slice_end_at_their_deadlines() -> None:
    world = sliced_world()
    calls = [world.read(0, consistency="stale", timeout=seconds) for seconds in (1, 9, 1)]
    world.reads.answer()
    world.sleep(1.01)
    assert not calls[1].done()
    assert isinstance(calls[2].error, paxos.NotAvailable)


@pytest.mark.parametrize(("seconds", "applied", "words"), [(5, 3, "within its timeout"), (0, 2, "its state again")])
def test_a_paused_read_ends_at_its_deadline_or_with_an_older_state(seconds: int, applied: int, words: str) -> None:
    world = sliced_world()
    call, world.applied = world.read(0, 0, many=True), 3
    world.readable(3)
    world.engine.time += seconds * SECOND  # no timer has run yet
    world.applied = applied
    world.reads.answer()
    assert words in str(call.error)
    assert world.reads.waiting == 0
