"""A call that meets its time limit, or an error of the machine, ends and leaves no trace."""

import contextlib
import dataclasses
import io
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

import paxos
from paxos import Table, command, query
from paxos.machine import _call_limit
from paxos.machine._call_limit import CallClock
from paxos.machine.failed_calls import REPORTS, CallUndone, Decided, Unlimited
from paxos.machine.replicated import emit_into, expect_replay, limit_calls, report_writes_to, serve_with
from paxos.machine.tables._transaction import TRANSACTIONS, store_of
from paxos.recipes import Outbox
from paxos.testing import SimCluster
from tests.support.nodes import cluster, free_port, story


@dataclasses.dataclass
class Order:
    items: list[str]


def forever() -> None:
    while True: pass  # fmt: skip  # noqa: E701


def tree(depth: int) -> int:
    return depth and tree(depth - 1) + tree(depth - 1)


def stubborn() -> None:
    while True:
        try:
            forever()
        except BaseException:
            tree(0)


def caught() -> None:
    with contextlib.suppress(BaseException):
        forever()


def trying() -> None:
    for _ in itertools.count():
        try:  # noqa: SIM105
            int("x")
        except ValueError:
            pass


def endless(how: str) -> None:
    {
        "loop": forever, "stubborn": stubborn, "caught": caught, "trying": trying, "tree": lambda: tree(99),
        "generator": lambda: sum(n for n in itertools.count()), "map": lambda: sum(map(tree, itertools.repeat(0))),
    }[how]()  # fmt: skip


WAYS = "loop", "stubborn", "caught", "trying", "tree", "generator", "map"


class Plain(paxos.Replicated):
    time_limit = 0.1
    numbers: Table[int, int]

    @command(raises=(Exception, TimeoutError))
    def spin(self, how: str) -> None:
        self.numbers[0] = 1
        endless(how)

    @command
    def fill(self, count: int) -> None:
        for number in range(count):
            self.numbers[number] = number

    @query
    def search(self, how: str) -> None:
        endless(how)

    @query
    def count(self, end: int) -> int:
        return sum(1 for _ in range(end))


class Threaded(Plain):
    own_thread = True


class Shop(Outbox[Order]):
    emits = str
    orders: Table[int, Order]
    last: int = 0

    @command
    def order(self) -> None:
        self.last += 1
        self.orders[self.last] = Order([])
        self.note(str(self.paxos.uuid4()))
        self.add_effect(Order([]))

    @command
    def note(self, text: str) -> None:
        for order in self.orders.values():
            order.items.append(text)
        self.emit("notes", text)

    @command
    def recurse(self) -> None:
        self.order()
        del self.orders[self.last]
        self.recurse()


class Bench:
    """Stands for the node of a state machine."""

    def __init__(self, kind: Any, line_seconds: float = 1e-3, clock: CallClock | None = None) -> None:
        self.machine, self.seen = kind(), []
        self.report = REPORTS[id(self.machine)] = lambda *what: self.seen.append(what)
        emit_into(self.machine, self.report)
        report_writes_to(self.machine, self.report)
        clock = clock or CallClock()
        clock.line_seconds = line_seconds
        limit_calls(self.machine, clock)

    def run(self, *calls: Any) -> Any:
        return self.machine.apply_batch(0, [getattr(call, "data", call) for call in calls])

    def traces(self) -> object:
        return self.machine.digest(), self.seen


def calling(code: Any, *bases: type, raises: Any = (), **options: Any) -> tuple[Bench, Any]:
    class Calling(*bases, Plain):
        @command(raises=raises)
        def call(self) -> None:
            code(self)

    return Bench(Calling, **options), Calling.call()


@contextlib.contextmanager
def tracing(function: Any) -> Iterator[None]:
    before = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 needs this before settrace
    sys.settrace(function)
    try:
        yield
    finally:
        sys.settrace(before)


@pytest.mark.parametrize("how", WAYS)
def test_an_endless_call_ends_and_names_its_line(how: str) -> None:
    bench, call = Bench(Plain), Plain.spin(how)
    for _ in range(2):
        with pytest.raises(CallUndone, match=r"Plain\.spin has raised TimeoutError") as undone:
            bench.run(Plain.fill(2), call)
        assert (len(undone.value.outcomes), dict(bench.machine.numbers)) == (1, {0: 0, 1: 1})
        with pytest.raises(paxos.CommandFailed, match=r"test_time_limit.py, line \d+.* 0.1 s. Nothing was") as failed:
            call.method.result(undone.value.outcome)
        assert type(failed.value.__cause__) is TimeoutError
        with pytest.raises(TimeoutError, match=r"test_time_limit\.py, line"):
            bench.machine.read(Plain.search(how))
        assert sys.exception() is None


def test_the_interruption_spares_cleanup_and_short_code() -> None:
    steps = []

    class OfHost:
        def __del__(self) -> None:
            for step in 1, -1:
                steps.append(step)

    def code(machine: Plain) -> None:
        steps.append(1)
        try:
            for _ in itertools.count():
                try:  # noqa: SIM105
                    OfHost()
                except ValueError:
                    pass
        finally:
            steps.append(-1)

    for lines in range(200, 230):
        bench, call = calling(code, line_seconds=1 / lines)
        with pytest.raises(CallUndone):
            bench.run(call)
        assert sum(steps) == 0


def test_a_debugger_keeps_its_events() -> None:
    bench, names = Bench(Plain), []
    with tracing(lambda frame, *_: names.append(frame.f_code.co_name)):
        with pytest.raises(CallUndone):
            bench.run(Plain.spin("loop"))
        tree(0)
    assert {"forever", "tree"} <= {*names}


def test_which_commands_have_a_limit() -> None:
    class Off(Plain):
        time_limit = None

    long, bench = Plain.fill(1000).data, Bench(Plain)
    Bench(Off).run(long)
    expect_replay(bench.machine, 5)
    bench.run(long)
    bench.machine.paxos.instance = 5
    for kind in Plain, Off:  # the second stands for a frozen copy
        serve_with(bench.machine, kind)
        with pytest.raises(CallUndone) as undone:
            bench.run(Unlimited(long), long)
        assert len(undone.value.outcomes) == 1


@pytest.mark.parametrize(("work", "late"), [(0, False), (60, True)])
def test_a_pause_does_not_count(monkeypatch: pytest.MonkeyPatch, work: int, late: bool) -> None:
    ticks = []
    monkeypatch.setattr(_call_limit, "monotonic", itertools.count(0, 60).__next__)
    monkeypatch.setattr(_call_limit, "process_time", itertools.count(0, work).__next__)
    monkeypatch.setattr(Plain, "time_limit", 3)
    clock = CallClock(lambda seconds, tick: ticks.append(tick))
    bench, call = calling(lambda machine: [ticks.pop()() for _ in range(10)], clock=clock)
    for _ in range(2):
        with pytest.raises(CallUndone) if late else contextlib.nullcontext():
            bench.run(call, call, call)
        ticks.pop()()
        ticks.pop()()
        assert not ticks  # an idle node has no timer


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # an error while a generator closes
@pytest.mark.parametrize("releases", [False, True])
@pytest.mark.parametrize("stride", [199, pytest.param(1, marks=[pytest.mark.proof, pytest.mark.nightly])])
def test_an_error_at_any_bytecode_leaves_no_trace(releases: bool, stride: int) -> None:
    call, left, undone = Shop.order().data, 0, 0

    def trace(frame: Any, event: str, _: object) -> Any:
        nonlocal left
        frame.f_trace_opcodes = True
        if event == "opcode" and bench.machine.last == 2 and (left := left - 1) == 0:
            raise MemoryError
        return trace

    for position, middle in ((at, each) for at in itertools.count(1, stride) for each in (Decided(call, b""), call)):
        bench, twin, left = Bench(Shop, 0), Bench(Shop, 0), position
        if releases:
            TRANSACTIONS[id(bench.machine)].least_room = -1
        twin.run(call, middle, call)
        try:
            with tracing(trace):
                bench.run(call, call)
        except CallUndone as stop:
            undone += 1
            bench.run(Decided(call, *stop.outcomes), middle, call)
            assert bench.traces() == twin.traces(), position
        except MemoryError:  # in the commit
            pass
        if left > 0:
            break
    assert undone > 1000 / stride


def test_a_recursion_leaves_no_trace_wherever_the_stack_ends() -> None:
    def below(depth: int) -> None:
        return below(depth - 1) if depth else bench.run(Shop.recurse())

    bench, twin = Bench(Shop, 0), Bench(Shop, 0)
    for depth in range(12):
        with pytest.raises(CallUndone, match="RecursionError"):
            below(sys.getrecursionlimit() - 200 + depth)
        assert bench.run(Shop.order()) == twin.run(Shop.order())
        assert bench.traces() == twin.traces()


def fail(kind: type[Exception] = OSError) -> None:
    raise kind


@pytest.mark.parametrize(
    ("code", "raises", "error"),
    [
        (lambda machine: fail(), Exception, CallUndone),
        (lambda machine: fail(), OSError, None),
        (lambda machine: fail(ImportError), (), ImportError),
        (lambda machine: (machine._became_ready(), forever()), (), CallUndone),
        (lambda machine: (machine.delete_job("a", 1), fail()), (), CallUndone),
        (lambda machine: (machine.wake(), fail()), (), CallUndone),
        (lambda machine: TRANSACTIONS[id(machine)].defer(fail), OSError, OSError),
        (lambda machine: (store_of(machine.numbers).rows.swap(b"a", b"b"), fail()), OSError, SystemError),
    ],
)
def test_only_a_call_without_a_trace_counts_as_undone(code: Any, raises: Any, error: Any) -> None:
    bench, call = calling(code, Outbox, raises=raises)
    with pytest.raises(error) if error else contextlib.nullcontext():
        bench.run(call)
    with pytest.raises(CallUndone):
        bench.run(Plain.spin("loop"))


def test_a_restore_forgets_the_writes_of_half_an_instance() -> None:
    bench = Bench(Plain)
    bench.machine.snapshot(stored := io.BytesIO())
    with pytest.raises(CallUndone):
        bench.run(Plain.fill(1), Plain.spin("loop"))
    bench.machine.restore(io.BytesIO(stored.getvalue()))
    bench.run(Plain.fill(0))
    assert not bench.seen


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), True, "10"])
def test_a_wrong_limit_is_refused(seconds: Any) -> None:
    class Wrong(Plain):
        time_limit = seconds

    with pytest.raises(paxos.ConfigError, match=r"Wrong\.time_limit is"):
        Wrong()._paxos_check()


def test_the_limit_is_not_state() -> None:
    class Quiz(Plain):
        time_limit: float = 30

    class Slow(paxos.Replicated):
        time_limit: ClassVar = 30

        @command
        def nothing(self) -> None: ...

    Slow()._paxos_check()
    with pytest.raises(paxos.ConfigError, match="ClassVar"):
        Quiz()._paxos_check()


def test_a_simulated_node_has_its_own_speed() -> None:
    async def main() -> None:
        await simulated.node(1).execute(Plain.fill(1))
        simulated.cluster.replicas[1].call_clock.line_seconds = 0.01
        assert await simulated.node(1).read(Plain.count(1000)) == 1000
        for node, call in (2, Plain.count(1000)), (1, Plain.search("loop")):
            with pytest.raises(TimeoutError, match="time_limit"):
                await simulated.node(node).read(call)

    with SimCluster(Plain, seed=1) as simulated:
        simulated.run(main())


@pytest.mark.proof
@pytest.mark.parametrize("kind", [Plain, Threaded])
@story
async def test_a_real_node_interrupts_queries(tmp_path: Path, kind: type[Plain]) -> None:
    address = f"127.0.0.1:{free_port()}"
    async with cluster(tmp_path, 1, machine=kind, serve=address) as nodes, paxos.connect(address) as client:
        for caller, how in (nodes[1], "loop"), (client, "stubborn"):
            await caller.execute(kind.fill(1))
            with pytest.raises(TimeoutError, match=r"test_time_limit\.py, line"):
                await caller.read(kind.search(how), timeout=60)


def test_the_interruption_of_a_recursion_spares_the_cleanup_of_its_helpers() -> None:
    held: list[int] = []

    def release() -> None:
        held.pop()

    def log() -> None:
        held.append(1)
        release()

    def ways(depth: int) -> int:
        log()
        return depth and ways(depth - 1) + ways(depth - 1)

    for step in range(10, 30):
        bench, call = calling(lambda _: ways(99), line_seconds=step * 1e-4)
        with pytest.raises(CallUndone):
            bench.run(call)
        assert not held


def test_each_attempt_may_recurse_equally_deep() -> None:
    def descend(depth: int) -> None:
        reached[-1] = depth
        descend(depth + 1)

    (bench, call), reached = calling(lambda _: descend(0), line_seconds=0), []

    def run(each: Any, below: int) -> None:
        return run(each, below - 1) if below else bench.run(each)

    for each, below in (call, 0), (Unlimited(call.data), 200), (call, 400), (call, 0):
        reached.append(0)
        with pytest.raises(CallUndone):
            run(each, below)
    assert max(reached) - min(reached) <= 3  # the simulator's tracing takes a few levels
