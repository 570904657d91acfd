"""The interface of the recipes of a release, and their answers to many calls.

``record.py`` stores this for each release. A later build must give the same answers.
"""

import inspect
import lzma
import random
import zlib
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

import paxos
from paxos.recipes import Counter, Dict, Lock, Outbox, Queue
from paxos.recipes.base import Recipe
from paxos.typed.declarations import rules_of
from paxos.typed.releases.schema import Schema, declarations_of
from paxos.typed.tables.stored import held_by


class Effects(Outbox[str | bytes | int]):
    """A user's class. Change nothing here, because each release has recorded its calls."""

    @paxos.command
    def order(self, item: Any, delay: float) -> None:
        self.add_effect(item, delay=delay)


RECIPES: dict[str, Any] = {"counter": Counter, "dict": Dict, "lock": Lock, "queue": Queue, "outbox": Effects}


class Step(NamedTuple):
    """One instance. ``call`` is an encoded command or query, or the name of a hook."""

    steady: float
    epoch: int
    paused: bool
    call: bytes

    @property
    def name(self) -> str:
        return self.call.partition(b"(")[0].decode()


def own_classes(cls: type) -> list[type]:
    """Returns the library's recipe classes among a class and its bases."""
    return [each for each in cls.__mro__ if issubclass(each, Recipe) and each.__module__.startswith("paxos.")]


def methods_of(cls: type) -> Iterator[Any]:
    """Yields the functions with which the recipes of a class apply values and answer queries."""
    members = [getattr(each, "function", each) for own in own_classes(cls) for each in vars(own).values()]
    return (inspect.unwrap(each) for each in members if inspect.isfunction(each) and each.__name__ != "__annotate__")


def _constants(cls: type) -> set[str]:
    """Returns the values of the constants that the methods read. Calls would not hit each limit exactly."""
    values = [each.__globals__.get(name) for each in methods_of(cls) for name in each.__code__.co_names]
    return {repr(value) for value in values if isinstance(value, int | float | str | bytes)}


def interface(cls: Any) -> dict[str, Any]:
    """Returns what another release and a user's subclass depend on, apart from the answers."""
    names = {name for each in own_classes(cls) for name in (*vars(each), *inspect.get_annotations(each))}
    return {
        "description": Schema({0: cls}).description,
        "state": sorted(rules_of(cls).hints),
        "schema": declarations_of(cls),
        "constants": sorted(_constants(cls)),
        "names": sorted(name for name in names if not name.startswith(("_paxos_", "__"))),
    }


class Player:
    """Runs steps on a recipe without a node. Only the names in ``state`` count, because a release may add some."""

    def __init__(self, cls: Any, state: list[str]) -> None:
        self.machine, self._state = cls(), state
        self._rules = rules_of(cls)

    def play(self, step: Step) -> int:
        """Returns a checksum of the outcome, the events, the state and the timer."""
        machine, context, outcome = self.machine, self.machine.paxos, b""
        context.steady, context.now, context.epoch, context.paused = step.steady, step.steady + 1e9, *step[1:3]
        if step.call == b"wake":
            machine.wake()
        elif step.name in self._rules.queries.methods:
            outcome = machine.read(step.call)
        else:
            try:
                (outcome,) = machine.apply_batch(0, [step.call])
            except TypeError:  # an effect of an undeclared class; only a node turns this into an outcome
                outcome = b"failed"
        events = [(topic, self._rules.results.encode_result(event)) for topic, event in context.emitted]
        # A release may change the text of an error, but not its class.
        if outcome.startswith(b"\xc1e"):
            outcome = self._rules.results.decode_result(outcome, 2)[0][0][1].encode()
        elif outcome.startswith(b"\xc1r"):
            outcome = b"refused"
        tables = held_by(machine).tables
        state = [tables[name].rows.checksum if name in tables else getattr(machine, name, None) for name in self._state]
        seen = repr((outcome, events, state, machine.wake_at()))
        context.emitted.clear()
        return zlib.crc32(seen.encode())


#: Seconds between two steps. The sums are exact, so calls also arrive just at a deadline.
_PAUSES = [0.0] * 24 + [1 / 64, 1 / 16, 1 / 8, 1 / 4] * 3 + [0.5, 1.0, 2.0, 5.0]
_LARGEST = (1 << 63) - 1
#: Names and keys that must stay apart.
_TEXTS = "", "A", " a ", "K1", "k1/", "a\0", "\xe9", "e\u0301", "a" * 1000


def _arguments(draw: random.Random, machine: Any, spread: int) -> dict[str, Callable[[], object]]:
    """Returns how to draw each parameter, by its name. ``spread`` is the number of different keys, claims and tickets."""

    def one_of(*values: object) -> Callable[[], object]:
        return lambda: draw.choice(values)

    def near(newest: str) -> Callable[[], object]:
        return lambda: getattr(machine, newest) - draw.choice([0, 0, 1, 2, draw.randrange(spread)])

    def key() -> str:
        return f"k{draw.randrange(spread)}" if draw.random() < 0.9 else draw.choice(_TEXTS)

    def ticket() -> str:
        holders = [*machine._job_holders]
        return draw.choice(holders) if holders and draw.random() < 0.4 else f"{draw.randrange(spread * 4):032}"

    large = [bytes(size) for size in (16 << 10, (16 << 10) + 1, 300_000)]
    value = one_of(*[None, 1, "one", "één", [1, {"a": 2.5}]] * 30, *large, Decimal("sNaN"))
    flag = one_of(False, True)
    return {
        "name": one_of(*"aab" * 20, *_TEXTS), "amount": one_of(1, -1, 0, 7, _LARGEST, -_LARGEST, 1 << 255, 1 << 256),
        "key": key, "after": one_of(None, "k1"), "prefix": one_of("", "k1"), "value": value, "expected": value, "item": value,
        "newest": lambda: draw.choice([None, machine._paxos_newest - 1]), "ttl": one_of(None, None, 0.25, 2.0, 900.0),
        "claim": lambda: b"%d" % draw.randrange(spread * 2), "lease": one_of(0.5, 4.0, 32.0), "token": near("_paxos_token"),
        "wait": one_of(False, True, True), "number": one_of(0, 1, 2), "for_good": one_of(*[False] * 9, True),
        "ticket": ticket, "visibility": one_of(0.25, 8.0), "attempts": one_of(None, 1, 1, 2), "unsure": flag, "spare": flag,
        "delay": one_of(0, 0, 0, 0.25, 4.0), "error": one_of("", "failed"), "job": near("_paxos_newest_job"),
        "process": one_of("", "process 7 on a"), "limit": one_of(1, 1000), "items": flag,
    }  # fmt: skip


def _scenes(cls: Any) -> Iterator[tuple[float, Any]]:
    """Yields what chance would hardly reach, as calls with the seconds before them."""
    if issubclass(cls, Counter):
        yield from ((0, cls.add("zero", amount)) for amount in (3, -3, _LARGEST, 1))
    if issubclass(cls, Dict):
        yield from [(0, cls.set("nan", 1)), (0, cls.compare_and_set("nan", Decimal("sNaN"), 2))]
        yield from ((0, cls.set(f"page {number}", number, 1.0)) for number in range(110))
        yield from [(0, cls.page("page")), (1, "wake"), (0, cls.touch("page 99", 1.0))]
    if issubclass(cls, Lock):  # a holder dies with more waiters than one `wake` asks
        yield from ((0, cls.acquire("crowd", b"w%d" % number, 8.0, True)) for number in range(70))
        yield from ((seconds, "wake") for seconds in (8, 0, 2, 0, 0))
        yield from ((0, cls.acquire("quick", claim, 64.0, True)) for claim in (b"a", b"b", b"c", b"d"))
        yield from [(8, cls.release("quick", b"a")), (1 / 16, cls.release("quick", b"b"))]
    if issubclass(cls, Queue):
        for id_, ticket in enumerate(["x" * 32, "y" * 32, "z" * 32], 1):
            yield from [
                (0, cls.put("dead", bytes(300_000 * id_ + 100_000))),
                (0, cls.take_job("dead", ticket, 1.0, 1, False)),
            ]
            yield 0, cls.nack_job(ticket, 0, "failed")
        yield from [(0, cls.dead_jobs("dead", 3, False)), (0, cls.retry_job("dead", 2))]
        yield from ((0, cls.delete_job("dead", id_)) for id_ in (1, 2, 3))
        yield from ((0, cls.take_job("idle", f"w{number:031}", 1.0, 1, True)) for number in range(140))
        yield from [(0, cls.put("idle", 1)), *[(1 / 4, "wake")] * 5, *[(1 / 128, "wake")] * 3]  # no worker answers


def drawn(cls: Any) -> Iterator[tuple[Step, int]]:
    """Yields steps with their checksums. Each phase prefers a few methods, so that queues and wait lists grow and shrink."""
    draw, player, rules = random.Random(1), Player(cls, interface(cls)["state"]), rules_of(cls)
    methods = [each for each in (rules.commands.methods | rules.queries.methods).values() if each.name != "_carry"]
    steady, epoch, paused = 0.0, 0, False

    def play(call: Any) -> tuple[Step, int]:
        step = Step(steady, epoch, paused, call.encode() if isinstance(call, str) else call.data)
        return step, player.play(step)

    for seconds, call in _scenes(cls):
        steady += seconds
        yield play(call)
    for phase in range(3 * len(methods)):
        arguments = _arguments(draw, player.machine, spread := draw.choice([2, 2, 5, 100]))
        weights = [draw.choice([1, 1, 1, 20]) for _ in methods]
        steady, epoch = steady + draw.choice([0, 0, 0, 599, 600, 3600]), epoch + (phase % 7 == 6)
        pauses, paused = draw.choice([_PAUSES, _PAUSES, [0.0]]), phase % 9 == 8
        for _ in range(60 + spread):
            steady += draw.choice(pauses)
            (method,) = draw.choices(methods, weights)
            given = {name: arguments[name]() for name in method.signature.parameters}
            if method.name == "_paxos_later_page":  # it takes no None
                given = {"prefix": given["prefix"], "after": given["after"] or "", "newest": given["newest"] or 0}
            call = getattr(cls, method.name)(**given)
            is_due = (due := player.machine.wake_at()) is not None and due <= steady and not paused
            yield play("wake" if is_due and draw.random() < 0.5 else call)


class Recording(NamedTuple):
    """One recipe of one release."""

    name: str
    interface: dict[str, Any]
    steps: list[tuple[Step, int]]


def save(folder: Path) -> None:
    recordings = [Recording(name, interface(cls), [*drawn(cls)]) for name, cls in RECIPES.items()]
    (folder / "recipes.xz").write_bytes(lzma.compress(msgspec.msgpack.encode(recordings)))


@cache
def load(folder: Path) -> list[Recording]:
    return msgspec.msgpack.decode(lzma.decompress((folder / "recipes.xz").read_bytes()), type=list[Recording])
