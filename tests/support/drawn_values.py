"""Draws a module with classes and a state machine, and values of these classes."""

import array
import io
import ipaddress
import itertools
import os
import pathlib
import sys
import types
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import partial
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from marks import nightly
from paxos.typed.state import write_pieces
from paxos.typed.tables.applied_state import _FORMAT, _HEAD
from paxos.typed.tables.stored import StoredState, write_state

PARIS = ZoneInfo("Europe/Paris")
#: No two of them are the same, but many are equal.
LEAVES = [
    None, True, False, 0, 1, 127, 128, -1, 257, 2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 10**19, -(7**6000), 0.0, -0.0, 1.0,
    float("nan"), float("inf"), 1j, "", "a", "\x01\x01", "\u0101", "\ud800", "\U0001f600", "x" * 300, b"", b"a", b"\xc1",
    Decimal(1), Decimal("1.0"), Decimal("-0"), Decimal("1E+3"), Decimal("NaN"), Fraction(1), Fraction(-1, 3), range(0),
    range(1, 9, 2), uuid.UUID(int=5), uuid.UUID(int=5, is_safe=uuid.SafeUUID.safe), date(2026, 10, 25), timedelta(-1, 2, 3),
    datetime(2026, 10, 25), datetime(2026, 10, 25, tzinfo=UTC), datetime(2026, 10, 25, 2, 30, tzinfo=PARIS),
    datetime(2026, 10, 25, 2, 30, tzinfo=PARIS, fold=1), datetime.max.replace(tzinfo=timezone(timedelta(seconds=61), "Odd")),
    pydantic.TypeAdapter(datetime).validate_python("2026-10-25T00:00:00+02:00"), time(1), time(1, tzinfo=PARIS, fold=1),
    PARIS, timezone(timedelta(0), ""), pathlib.PurePosixPath("a/b"), pathlib.Path("a/b"), ipaddress.ip_address("::1"),
    ipaddress.ip_network("10.0.0.0/8"), int, list,
]  # fmt: skip

_TOP = """
import collections, dataclasses, enum, typing
from typing import Any, Literal
import attrs, msgspec, pydantic
import paxos
from same_values import reachable

RAN = []

def ran(value=None):
    RAN.append(1)
    return value

def factory():
    return ran([])

def change(target, value):
    if isinstance(target, list | collections.deque):
        target.append(value)
    elif isinstance(target, dict):
        target[len(target)] = value
    elif isinstance(target, set):
        target.add(len(target))
    elif isinstance(target, bytearray):
        target.append(7)
    elif hasattr(target, "a") and not isinstance(target, tuple) and type(target).__hash__ in (None, object.__hash__):
        type(target).a.__set__(target, value) if isinstance(target, msgspec.Struct) else object.__setattr__(target, "a", value)
"""
_MACHINE = """
class Box(paxos.Replicated):
    declared: paxos.Table[int, typing.Union[pydantic.SecretStr, {names}]]
    rows: paxos.Table[int, Any]

    def __init__(self):
        self.rows[0] = [[]]

    @property
    def items(self):
        return self.rows[0]

    def part(self, index):
        found = [each for each in reachable(self.items) if type(each) in (list, dict) or not isinstance(each, tuple | set)]
        return found[index % len(found)]

    @paxos.command
    def put(self, value: Any, type: typing.Union[None, {names}] = None) -> Any:
        self.items.extend([value, type])
        return value, type

    @paxos.command(raises=TypeError)  # a frozen object must not contain itself
    def link(self, target: int, source: int) -> None:
        change(self.part(target), self.part(source))

    @paxos.command(raises=TypeError)
    def take(self, index: int) -> Any:
        return self.items.pop(index % len(self.items)) if len(self.items) > 1 else None

    @paxos.command
    def look(self, one: int, other: int) -> Any:
        return self.part(one), self.part(other)
"""
_HINTS = ("Any", "float", "list[Any]", "dict[str, Any]", "int | str | None", "Literal['x', 1]", "tuple[Any, ...]")
_BASES = ("list", "dict", "tuple", "str", "int", "float", "bytes", "bytearray", "collections.deque", "set",
          "collections.OrderedDict", "collections.Counter", "collections.defaultdict")  # fmt: skip
STYLES = ("dataclass", "attrs", "struct", "pydantic", "named tuple", "typed dict", "enum", "flag", "plain", "container")
_numbers = itertools.count()


def rounds(short: int, long: int) -> Any:
    """Gives a test its number of ``examples``: few in ``make test-all``, and more in ``make nightly``.

    PAXOS_CODEC_ROUNDS multiplies the latter.
    """
    short = max(1, short // 3) if os.environ.get("PAXOS_DEBUG") else short
    long *= int(os.environ.get("PAXOS_CODEC_ROUNDS", "1"))
    return pytest.mark.parametrize("examples", [short, *nightly(long)])


def module_of(source: str) -> Any:
    """Runs source code as a new module."""
    name = f"drawn_{next(_numbers)}"
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, "<drawn>", "exec", dont_inherit=True), vars(module))
    return module


def snapshot_of(machine: Any) -> bytes:
    machine.snapshot(written := io.BytesIO())
    return written.getvalue()


def snapshot_with(state: StoredState) -> bytes:
    """Returns the snapshot of a forged state, with right checksums."""
    (written := io.BytesIO()).write(_HEAD.pack(_FORMAT))
    write_state(state, partial(write_pieces, written))
    return written.getvalue()


def restored(cls: Any, snapshot: bytes, version: int | None = None) -> Any:
    machine = cls()
    machine._paxos_check()
    if version is not None:
        machine.paxos.version = version
    machine.restore(io.BytesIO(snapshot))
    return machine


def _class_source(dice: Random, name: str, style: str, fields: dict[str, str]) -> str:
    """Each class has the field ``a``, which takes any value. User code that runs where an object is made calls ``ran``."""

    def some(*choices: str) -> list[str]:
        return [each for each in choices if dice.randrange(2)]

    lines = [f"{field}: {hint}" for field, hint in fields.items()]
    if style == "dataclass":
        head = f"@dataclasses.dataclass({', '.join(some('slots=True', 'frozen=True', 'eq=False'))})\nclass {name}:"
        lines += some("made: Any = dataclasses.field(default_factory=factory, compare=False)", "plain: int = 5",
                      "unset: int = dataclasses.field(init=False, compare=False, repr=False)")  # fmt: skip
        lines += ["late: Any = dataclasses.field(init=False, default=None)",
                  "def __post_init__(self): object.__setattr__(self, 'late', ran(1.5))"]  # fmt: skip
    elif style == "attrs":
        options = some("slots=False", dice.choice(["frozen=True", "frozen=True, cache_hash=True", "eq=False"]))
        head = f"@attrs.define({', '.join(options)})\nclass {name}:"
        lines += some("made: Any = attrs.field(factory=factory, eq=False)", "def __attrs_post_init__(self): ran()",
                      "_hidden: int = attrs.field(default=1, converter=lambda n: ran(n + 1))")  # fmt: skip
    elif style == "struct":
        options = some("frozen=True", "array_like=True", "omit_defaults=True", "rename='upper'")
        head = f"class {name}({', '.join(['msgspec.Struct', *options])}):"
        lines += some("def __post_init__(self): ran()", "plain: int = 5")
        lines += [] if "frozen=True" in options else some("made: Any = msgspec.field(default_factory=factory)")
    elif style == "pydantic":
        options = some("frozen=True", "extra='allow'", "validate_assignment=True")
        head = f"class {name}({', '.join(['pydantic.BaseModel', *options])}):"
        lines += some("_private: Any = pydantic.PrivateAttr(default_factory=factory)",
                      "excluded: int = pydantic.Field(default_factory=lambda: ran(3), exclude=True)",
                      "secret: pydantic.SecretStr = pydantic.Field(default='key', validate_default=True, alias='Secret')",
                      "url: pydantic.HttpUrl = pydantic.Field(default='http://a.b/c', validate_default=True)",
                      "@pydantic.field_validator('a')\n    @classmethod\n    def wrap(cls, a): return ran((a,))",
                      "def model_post_init(self, context): ran()")  # fmt: skip
    elif style in ("named tuple", "typed dict"):
        head = f"class {name}(typing.{'NamedTuple' if style == 'named tuple' else 'TypedDict'}):"
    elif style == "enum":
        base = dice.choice(["enum.Enum", "enum.IntEnum", "enum.StrEnum"])
        head, lines = f"class {name}({base}):", ["ONE = enum.auto()", "TWO = enum.auto()", "ALIAS = ONE"]
    elif style == "flag":
        head, lines = f"class {name}(enum.{dice.choice(['Flag', 'IntFlag'])}):", ["R = 1", "W = 2", "X = 4"]
    elif style == "plain":
        head = f"class {name}:"
        lines = [*some(f"__slots__ = {(*fields, 'unset', *some('__dict__'))}"), *some(*lines)]
        lines += [
            "def __init__(self, **fields):",
            "    for each in ran(fields).items(): object.__setattr__(self, *each)",
        ]
        lines += some("def __setattr__(self, *_): ran()", "def __new__(cls, **_): return ran(object.__new__(cls))")
    else:
        head = f"class {name}({dice.choice(_BASES)}):"
        lines = ["def __init__(self, *content):", "    ran()", "    if not isinstance(self, tuple | str | int | float | bytes):",
                 "        super().__init__(*content)"]  # fmt: skip
    return "\n    ".join([head, *lines]) + "\n"


class Drawn:
    """A module with some classes, and with the state machine ``Box``."""

    def __init__(self, dice: Random, styles: Sequence[str] = ()) -> None:
        self.classes: dict[str, tuple[str, dict[str, str]]] = {}
        self.source = _TOP
        for style in styles or [dice.choice(STYLES) for _ in range(dice.randint(1, 5))]:
            # pydantic knows neither plain classes, nor the TypedDict of Python 3.11.
            inner = [f"{name} | None" for name, (was, _) in self.classes.items() if style != "pydantic" or was == style]
            fields = {"a": "Any"} | {
                name: dice.choice([*_HINTS, *inner]) for name in ("type", "c")[: dice.randrange(3)]
            }
            name = f"C{len(self.classes)}"
            self.source += _class_source(dice, name, style, fields)
            self.classes[name] = style, fields
        self.source += _MACHINE.format(names=", ".join(self.classes))
        self.module = module_of(self.source)


class Values:
    """Draws values that share parts."""

    def __init__(self, drawn: Drawn, dice: Random, leaves: Sequence[object] = ()) -> None:
        self.drawn, self.dice, self.leaves = drawn, dice, [*LEAVES, *leaves]
        self.made: list[Any] = []

    def factories(self) -> Sequence[Any]:
        """The partial is a new one, because a test may put values into its keywords."""
        return None, list, Counter, partial(defaultdict, int)

    def value(self, levels: int = 3) -> Any:
        luck = self.dice.random()
        if levels <= 0 or luck < 0.2:
            return self.dice.choice(self.leaves)
        if self.made and luck < 0.4:
            return self.dice.choice(self.made)
        self.made.append(value := self.around(partial(self.value, levels - 1)))
        return value

    def key(self, levels: int = 2) -> Any:
        while True:
            if levels and self.dice.random() < 0.4:
                key = self.around(partial(self.key, levels - 1))
            else:
                key = self.dice.choice(self.leaves)
            try:
                hash(key)
            except TypeError:
                continue
            return key

    def around(self, inner: Callable[[], Any]) -> Any:
        """Returns a container or an object. ``inner`` makes its parts."""
        dice = self.dice

        def items() -> list[Any]:
            return [inner() for _ in range(dice.randrange(4))]

        def pairs() -> dict[Any, Any]:
            return {self.key(): item for item in items()}

        def moved() -> OrderedDict[Any, Any]:
            mapping = OrderedDict(pairs())
            for key in list(mapping)[:1]:
                mapping.move_to_end(key)
            return mapping

        def keys() -> list[Any]:
            return [self.key() for _ in range(dice.randrange(4))]

        if dice.random() < 0.4:
            return self.object(dice.choice(list(self.drawn.classes)), inner)
        makers: list[Callable[[], Any]] = [
            items, items, pairs, moved, lambda: tuple(items()), lambda: tuple(items()), lambda: Counter(keys()),
            lambda: deque(items(), dice.choice([None, 0, 3])), lambda: set(keys()),
            lambda: frozenset(keys()), lambda: types.SimpleNamespace(a=inner()),
            lambda: defaultdict(dice.choice(self.factories()), pairs()),
            lambda: dice.choice([bytearray(b"ab"), bytearray(), array.array("d", [1.5]), pydantic.SecretStr("key")]),
        ]  # fmt: skip
        return dice.choice(makers)()

    def object(self, name: str, inner: Callable[[], Any]) -> Any:
        dice, cls = self.dice, getattr(self.drawn.module, name)
        style, fields = self.drawn.classes[name]
        if style in ("enum", "flag"):
            return dice.choice(list(cls)) if style == "enum" else cls(dice.randrange(8))
        if style == "container":
            return self._container(cls, inner)
        named = {field: self._fitting(hint, inner) for field, hint in fields.items()}
        if style == "pydantic" and cls.model_config.get("extra"):
            named["more"] = inner()
        made = cls(**named)
        if style in ("dataclass", "plain") and hasattr(made, "__dict__") and dice.randrange(2):
            vars(made)["unannotated"] = inner()
        return made

    def _container(self, cls: Any, inner: Callable[[], Any]) -> Any:
        if issubclass(cls, dict):
            made = cls()
            made[self.key()] = inner()
        elif issubclass(cls, list | tuple | deque):
            made = cls([inner()])
        else:
            made = cls(b"12" if issubclass(cls, bytes | bytearray) else self.dice.choice(["7", "200"]))
        if self.dice.randrange(2):
            made.label = inner()
        return made

    def _fitting(self, hint: str, inner: Callable[[], Any]) -> Any:
        if hint == "Any":
            return inner()
        if hint.startswith(("list", "tuple", "dict")):
            return {"l": [each := inner()], "t": (each,), "d": {"key": each}}[hint[0]]
        if hint.startswith("C"):
            return self.object(hint.split()[0], inner) if self.dice.randrange(2) else None
        return self.dice.choice({"f": [1, 1.5, float("nan")], "i": [10**30, "1", None], "L": ["x", 1]}[hint[0]])

    def tangled(self) -> list[Any]:
        """Returns a value with cycles. It often has more than 100 levels, which differ in their classes."""
        values = [self.value() for _ in range(4)]
        for _ in range(self.dice.choice([0, 0, 97, 130, 260])):
            below, first = values[-1], iter(values[-1:])
            above = self.around(lambda first=first: next(first, None))
            values[-1] = (
                self.dice.choice([[above, below], (above, below)]) if self.dice.random() < 0.3 else [above, *first]
            )
            self.made.append(above)
        for _ in range(self.dice.randrange(4) if self.made else 0):
            self.drawn.module.change(self.dice.choice(self.made), self.dice.choice([values, *self.made]))
        self.made.clear()  # the writer looks at the number of references
        return values


class Arguments(Values):
    """Draws values that a call can carry exactly: trees without classes and huge numbers."""

    def factories(self) -> Sequence[Any]:
        return None, list, Counter

    def __init__(self, drawn: Drawn, dice: Random, leaves: Sequence[object] = ()) -> None:
        super().__init__(drawn, dice, leaves)
        self.leaves = [each for each in self.leaves if not callable(each) and not _is_huge(each)]

    def value(self, levels: int = 3) -> Any:
        self.made.clear()
        return super().value(levels)


def _is_huge(value: object) -> bool:
    if isinstance(value, Decimal):
        return abs(value.adjusted()) >= 4300
    return isinstance(value, int | Fraction) and max(abs(value.numerator), value.denominator) >= 10**4300
