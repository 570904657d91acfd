"""A call that meets its time limit, or an error of the machine, ends and leaves no trace."""

import contextlib
import dataclasses
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

import paxos
from lone_leader import LoneLeader
from paxos import Table, command, query
from paxos.recipes import Outbox
from paxos.testing import SimCluster
from paxos.typed import _call_limit
from paxos.typed._call_limit import CallClock
from paxos.typed._calls import NotUndone
from paxos.typed.bookkeeping import limit_calls
from paxos.typed.tables._transaction import TRANSACTIONS, store_of
from tests.support.nodes import cluster, free_port, story

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class Order:
    items: list[str]
    number: int = 0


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


class Shop(Outbox[Order]):
    emits = str
    orders: Table[int, Order]
    by_number = paxos.Index[Order]("orders", "number")
    last: int = 0

    @command
    def order(self) -> None:
        self.last += 1
        self.orders[self.last] = Order([], self.last)
        self.note(str(self.last) * 300)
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


class Bench(LoneLeader):
    """Stands for the node of a state machine."""

    def __init__(self, cls: Any, line_seconds: float = 1e-3, clock: CallClock | None = None) -> None:
        super().__init__(cls())
        self.machine = self.root
        clock = clock or CallClock()
        clock.line_seconds = line_seconds
        limit_calls(self.machine, clock)

    def traces(self) -> object:
        return self.machine.digest(), self.events


def calling(code: Any, *bases: type, raises: Any = (), **options: Any) -> tuple[Bench, Any]:
    class Calling(*bases, Plain):
        @command(raises=raises)
        def call(self) -> None:
            code(self)

    return Bench(Calling, **options), Calling.call()


@contextlib.contextmanager
def tracing(function: Any) -> Iterator[None]:
    before = sys.gettrace()
    sys.settrace(function)
    try:
        yield
    finally:
        sys.settrace(before)


@pytest.mark.parametrize("how", WAYS)
def test_an_endless_call_ends_and_names_its_line(how: str) -> None:
    bench, call = Bench(Plain), Plain.spin(how)
    for _ in range(2):
        _, outcome = bench.run(Plain.fill(2), call)
        assert (bench.failures.pop(), bench.machine.numbers) == ("Plain.spin has raised TimeoutError", {0: 0, 1: 1})
        with pytest.raises(paxos.CommandFailed, match=r"test_time_limit.py, line \d+.* 0.1 s. Nothing was") as failed:
            call.method.result(outcome)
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
        with pytest.raises(paxos.CommandFailed, match="time_limit"):
            bench.execute(call)
        assert sum(steps) == 0


def test_a_debugger_keeps_its_events() -> None:
    bench, names = Bench(Plain), []
    with tracing(lambda frame, *_: names.append(frame.f_code.co_name)):
        with pytest.raises(paxos.CommandFailed, match="time_limit"):
            bench.execute(Plain.spin("loop"))
        tree(0)
    assert {"forever", "tree"} <= {*names}


def test_which_commands_have_a_limit() -> None:
    class Off(Plain):
        time_limit = None

    Bench(Off).execute(Plain.fill(1000))
    bench = Bench(Plain)
    for cls in Plain, Off:
        bench.lead(cls)
        with pytest.raises(paxos.CommandFailed, match="time_limit"):
            bench.execute(Plain.fill(1000))
    with pytest.raises(TimeoutError, match="time_limit"):
        bench.tentative.wake("", forever)
    with pytest.raises(TimeoutError, match="time_limit"):
        bench.tentative.ask(forever)


@pytest.mark.parametrize(("work", "late"), [(0, False), (60, True)])
def test_a_pause_does_not_count(monkeypatch: pytest.MonkeyPatch, work: int, late: bool) -> None:
    ticks = []
    monkeypatch.setattr(_call_limit, "monotonic", itertools.count(0, 60).__next__)
    monkeypatch.setattr(_call_limit, "process_time", itertools.count(0, work).__next__)
    monkeypatch.setattr(Plain, "time_limit", 3)
    clock = CallClock(lambda seconds, tick: ticks.append(tick))
    bench, call = calling(lambda machine: [ticks.pop()() for _ in range(10)], clock=clock)
    for _ in range(2):
        bench.run(call, call, call)
        assert bool(bench.failures) == late
        ticks.pop()()
        ticks.pop()()
        assert not ticks  # an idle node has no timer


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # an error while a generator closes
@pytest.mark.parametrize("releases", [False, True])
@pytest.mark.parametrize("stride", [199, pytest.param(1, marks=[pytest.mark.long, pytest.mark.nightly])])
def test_an_error_at_any_bytecode_leaves_no_trace(releases: bool, stride: int) -> None:
    call, left, undone = Shop.order().data, 0, 0

    def trace(frame: Any, event: str, _: object) -> Any:
        nonlocal left
        frame.f_trace_opcodes = True
        if event == "opcode" and bench.tentative.machine.last == 2 and (left := left - 1) == 0:
            raise MemoryError
        return trace

    (twin := Bench(Shop, 0)).run(call, call)
    for position in itertools.count(1, stride):
        bench, left = Bench(Shop, 0), position
        if releases:
            TRANSACTIONS[id(bench.tentative.machine)].least_allowance = -1
        with tracing(trace):
            bench.tentative.run([call, call])
            is_past_the_end, left = left > 0, 0
        undone += len(bench.failures)
        bench.run(*[call] * len(bench.failures))
        assert bench.traces() == twin.traces(), position
        if is_past_the_end:
            break
    assert undone > 500 / stride  # the newest Python needs 600 to 800 bytecodes for the call


def test_a_recursion_leaves_no_trace_wherever_the_stack_ends() -> None:
    def below(depth: int) -> None:
        return below(depth - 1) if depth else bench.execute(Shop.recurse())

    bench, twin = Bench(Shop, 0), Bench(Shop, 0)
    for depth in range(12):
        with pytest.raises(paxos.CommandFailed, match="RecursionError"):
            below(sys.getrecursionlimit() - 200 + depth)
        assert bench.run(Shop.order()) == twin.run(Shop.order())
        assert bench.traces() == twin.traces()


def fail(error_type: type[Exception] = OSError) -> None:
    raise error_type


@pytest.mark.parametrize(
    ("code", "raises", "error"),
    [
        (lambda machine: fail(), Exception, OSError),
        (lambda machine: fail(), OSError, OSError),
        (lambda machine: fail(ImportError), (), paxos.CommandFailed),
        (lambda machine: (machine._became_ready(), forever()), (), paxos.CommandFailed),
        (lambda machine: (machine.delete_job("a", 1), fail()), (), paxos.CommandFailed),
        (lambda machine: (machine.wake(), fail()), (), paxos.CommandFailed),
        (lambda machine: TRANSACTIONS[id(machine)].defer(fail), OSError, NotUndone),
        (lambda machine: (store_of(machine.numbers).rows.swap(b"a", b"b"), fail()), OSError, NotUndone),
    ],
)
def test_only_a_call_without_a_trace_counts_as_undone(code: Any, raises: Any, error: Any) -> None:
    bench, call = calling(code, Outbox, raises=raises)
    with pytest.raises(error):
        bench.execute(call)
    assert bench.traces() == Bench(type(bench.root)).traces()


def test_an_own_thread_is_refused() -> None:
    class Threaded(Plain):
        own_thread = True

    with pytest.raises(paxos.ConfigError, match="Threaded sets own_thread"):
        Threaded()._paxos_check()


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


@pytest.mark.long
@story
async def test_a_real_node_interrupts_queries(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    async with cluster(tmp_path, 1, machine=Plain, serve=address) as nodes, paxos.connect(address) as client:
        for caller, how in (nodes[1], "loop"), (client, "stubborn"):
            await caller.execute(Plain.fill(1))
            with pytest.raises(TimeoutError, match=r"test_time_limit\.py, line"):
                await caller.read(Plain.search(how), timeout=60)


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
        with pytest.raises(paxos.CommandFailed, match="time_limit"):
            bench.execute(call)
        assert not held
