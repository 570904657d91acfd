"""Where the time limit interrupts: each endless call ends, and each short clean-up runs."""

import asyncio
import contextlib
import decimal
import itertools
import random
import sys
import textwrap
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import paxos
from marks import long_cases
from paxos.typed import _call_limit
from paxos.typed._call_limit import CallClock
from paxos.typed.bookkeeping import limit_calls


def run(code: Callable[[], object], clock: CallClock) -> None:
    class Limited(paxos.Replicated):
        time_limit = 0.1

        @paxos.command
        def nothing(self) -> None: ...

        @paxos.query
        def call(self) -> None:
            code()

    limit_calls(machine := Limited(), clock)
    machine.read(Limited.call())


class World:
    """The clock of a real node, on which only ``sleep`` takes time, and the resources of the code that it limits."""

    def __init__(self) -> None:
        self.now, self.held = 0.0, 0
        self.timers: list[tuple[float, Any]] = []
        self.clock = CallClock(lambda seconds, tick: self.timers.append((self.now + seconds + 1e-6, tick)))

    def sleep(self, seconds: float = 0.01) -> int:
        self.now += seconds
        if self.now >= self.timers[0][0]:
            self.timers.pop()[1]()
        return 0

    def __enter__(self) -> None:
        self.held += 1

    def __exit__(self, *_: object) -> None:
        for _step in range(4):
            self.sleep()
        self.held -= 1

    def interrupt(self, code: Callable[[], object]) -> float:
        """Returns how long the code has run."""
        began = self.now
        with pytest.raises(TimeoutError):
            run(code, self.clock)
        assert (self.held, sys.exception()) == (0, None)
        return self.now - began


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    made = World()
    for name in "monotonic", "process_time":
        monkeypatch.setattr(_call_limit, name, lambda: made.now)
    return made


HELPERS = """
def slow(*_):
 for _ in range(steps): world.sleep(seconds)
 return 0
def passing(function): return lambda *args: function(*args)
def checking(function): return lambda *args: function(*args)
@passing
@checking
def release(depth=3):
 world.sleep()
 if depth: release(depth - 1)
 else: world.held -= 1
@contextlib.contextmanager
def managed():
 with world: yield
def numbers():
 while True: yield world.sleep()
ids = numbers()
def holding():
 with world:
  while True: yield slow()
"""
# Each version of Python compiles these forms in its own way. A `$` stands for the next form.
LOOPS = [
    "while True:\n $",
    "while steps:\n $",
    "while (\n steps\n and seconds\n):\n $",
    "while 0 < abs(\n steps\n) < 999 or seconds:\n $",
    "for _ in itertools.count():\n $",
    "while True:\n $\n if not steps: break",
    "while True:\n $\n if steps: pass",
    "while True:\n $\n if steps: continue",
    "while True:\n if steps:\n  $\n  continue\n slow()",
    "for _ in itertools.count():\n $\n if not steps: break",
    "while True:\n try:\n  $\n except BaseException:\n  pass",
    "while steps:\n try:\n  int('x')\n except ValueError:\n  $",
    "while True:\n try:\n  continue\n finally:\n  $",
    "@passing\n@checking\ndef tree(depth):\n $\n if depth:\n  tree(depth - 1)\n  tree(depth - 1)\ntree(40)",
    "def each(_):\n $\nany(map(each, itertools.count()))",
    "def each():\n while True:\n  $\n  yield\nany(each())",
]
GUARDS = [
    "with world:\n $",
    "with managed(), world:\n $",
    "with contextlib.ExitStack() as stack:\n stack.enter_context(world)\n stack.enter_context(world)\n $",
    "world.held += 1\ntry:\n $\nfinally:\n release()",
    "world.held += 4\ntry:\n $\nfinally:\n for _ in range(4):\n  next(ids)\n  world.held -= 1",
    "world.held += 4\ntry:\n $\nfinally:\n any(map(release, [0] * 4))",
    "with world:\n try:\n  int('x')\n except ValueError:\n  $",
]
WORK = [
    *["slow()"] * 6,
    "while True: slow()",
    "while not slow(): pass",
    "[n for n in itertools.count() if slow()]",
    f"for _ in itertools.count(): slow({'steps, ' * 99})",  # a long jump
    "[\n n\n for n in itertools.count()\n if slow()\n]",
    "{\n n: m\n for n in itertools.count()\n for m in [1]\n if slow() or 0 < n < 0\n if n is None\n}",
    "while not slow(\n steps\n): pass",
    "any(slow() for _ in itertools.count())",
    "any(map(max, holding(), holding()))",
]


def nested(forms: list[str]) -> str:
    source = "@passing\n@checking\ndef main():\n $"
    for form in forms:
        line = next(each for each in source.splitlines() if "$" in each)
        source = source.replace(line, textwrap.indent(form, line.removesuffix("$")))
    return source


# From Python 3.13 on, a generator of the endless loop may be closed by the interruption, in place of GeneratorExit.
@pytest.mark.filterwarnings("ignore:Exception ignored.*generator object holding")
@pytest.mark.parametrize("seeds", [range(150), *long_cases(range(150, 1150))], ids=["150 programs", "1,000 programs"])
def test_each_cleanup_has_run_after_an_interruption(world: World, seeds: range) -> None:
    for seed in seeds:
        rng = random.Random(seed)
        source = nested([rng.choice(each) for each in (GUARDS, LOOPS, GUARDS, WORK)])
        names = {**globals(), "world": world, "steps": rng.choice([1, 3, 100]), "seconds": rng.uniform(0.01, 0.3)}
        exec(HELPERS + source, names)
        try:
            world.interrupt(names["main"])
        except AssertionError as error:
            raise AssertionError(f"seed {seed}:\n{source}") from error


ENDLESS = {
    "finally": "try:\n while True: slow()\nfinally:\n while True: slow()",
    "swallowed before a break": "while True:\n try: slow()\n except BaseException: pass\n if not steps: break",
    "swallowed before a branch": "while True:\n try: slow()\n except BaseException: pass\n if steps: pass",
    "swallowed by a recursion": (
        "def tree(depth):\n slow()\n"
        + " with contextlib.suppress(BaseException): depth and tree(depth - 1)\n" * 3
        + "tree(30)"
    ),
    "swallowed by a generator": "def each():\n while True:\n  try: yield slow()\n  except BaseException: pass\nany(each())",
    "swallowed in a loop of C": (
        "def each(_):\n with contextlib.suppress(BaseException):\n  while True: slow()\nany(map(each, itertools.count()))"
    ),
    "mutual recursion": "def a(n): slow() or n and b(n) or n and b(n)\ndef b(n): a(n - 1)\na(60)",
    "recursion of generators": "def a(n):\n if n:\n  yield from a(n - 1)\n  yield from a(n - 1)\n yield slow()\nany(a(60))",
    "yield from": "def each(): yield from iter(slow, 1)\nany(each())",
    "new generators": "def each(_): yield slow()\nany(itertools.chain.from_iterable(map(each, itertools.count())))",
    "two functions": "any(map(slow, map(lambda n: n, itertools.count())))",
}


@pytest.mark.parametrize("how", ENDLESS)
def test_an_endless_call_ends_soon(world: World, how: str) -> None:
    names = {**globals(), "world": world, "steps": 1, "seconds": 0.005}
    exec(HELPERS + nested([GUARDS[0], ENDLESS[how]]), names)
    assert world.interrupt(names["main"]) < 2


@pytest.mark.parametrize("loop", LOOPS, ids=range(len(LOOPS)))
def test_a_loop_that_does_nothing_leaves_its_block_in_order(world: World, loop: str) -> None:
    world.timers.append((float("inf"), None))
    world.clock = CallClock()
    world.clock.line_seconds = 1e-3
    for work in "pass", "while True: pass", "try:\n pass\nfinally:\n pass":
        names = {**globals(), "world": world, "steps": 1, "seconds": 1}
        exec(HELPERS + nested([GUARDS[0], loop, work]), names)
        world.interrupt(names["main"])


def test_a_cleanup_may_use_the_function_whose_recursion_was_interrupted(world: World) -> None:
    def tree(depth: int) -> int:
        return tree(depth - 1) + tree(depth - 1) if depth else world.sleep()

    @contextlib.contextmanager
    def held() -> Iterator[None]:
        world.held += 1
        try:
            yield
        finally:
            world.held -= 1 + tree(4)

    world.interrupt(lambda: held()(tree)(60))


def test_a_recursion_spares_a_cleanup_in_its_own_line(world: World) -> None:
    def tree(depth: int) -> int:
        with world: return depth and tree(depth - 1) + tree(depth - 1)  # fmt: skip  # noqa: E701

    world.interrupt(lambda: tree(30))


def test_a_loop_of_c_spares_the_finalizers_that_it_calls(world: World) -> None:
    class OfHost:
        def __init__(self, _: int) -> None:
            world.held += 1 + world.sleep()

        def __del__(self) -> None:
            world.held -= 1

    world.interrupt(lambda: all(map(lambda n: OfHost(n), itertools.count())))


def test_a_loop_of_c_spares_the_callback_of_finalize(world: World) -> None:
    def release() -> None:
        world.held -= 1

    def make(number: int) -> set[int]:
        world.held += 1
        weakref.finalize(made := {number}, release)
        world.sleep()
        return made

    world.interrupt(lambda: all(map(make, itertools.count())))


@pytest.mark.parametrize("swallows", [False, True])
def test_the_error_of_a_query_keeps_no_generator_open(world: World, swallows: bool) -> None:
    def terms() -> Iterator[int]:
        with world:
            yield from itertools.count()

    def add_up() -> None:
        numbers = terms()
        for _ in numbers:
            world.sleep()

    def twice() -> None:
        with contextlib.suppress(BaseException):
            add_up()
        add_up()

    with pytest.raises(TimeoutError) as kept:
        run(twice if swallows else add_up, world.clock)
    assert world.held == 0, kept


@pytest.mark.parametrize("wraps", [False, True])
def test_an_ordinary_error_keeps_no_generator_open(wraps: bool) -> None:
    """Otherwise the next command would round its payment, on this node alone."""

    def terms() -> Iterator[int]:
        with decimal.localcontext(prec=3):
            yield from itertools.count()

    def divide() -> None:
        try:
            sum(1 / term for term in terms())
        except ZeroDivisionError as error:
            kept.append(error)
            if wraps:
                raise ArithmeticError from None
            raise

    class Dividing(paxos.Replicated):
        @paxos.command(raises=ArithmeticError)
        def change(self) -> None:
            divide()

        @paxos.query
        def look(self) -> None:
            divide()

    kept: list[Exception] = []
    with decimal.localcontext(prec=20):
        Dividing().apply_batch(0, [Dividing.change().data])
        assert decimal.getcontext().prec == 20
        with pytest.raises(ArithmeticError):
            Dividing().read(Dividing.look())
        assert (decimal.getcontext().prec, len(kept)) == (20, 2)


def test_the_error_of_a_query_closes_no_task_of_the_host(world: World) -> None:
    async def task() -> None:
        try:
            raise shared
        except KeyError:
            await asyncio.sleep(0)

    shared = KeyError()
    with contextlib.closing(task()) as waiting:
        waiting.send(None)
        try:
            raise shared
        except KeyError:
            with pytest.raises(ZeroDivisionError):
                run(lambda: 1 / 0, world.clock)
        assert waiting.cr_suspended


def test_a_late_call_without_a_long_loop_succeeds(world: World) -> None:
    names: dict[str, Any] = {"world": world}
    exec("def main():\n" + " with world: world.sleep(1)\n" * 20, names)
    run(names["main"], world.clock)
