"""A class is refused at ``open``, with advice that works, or a checkpoint gives back exactly its state (rule 46)."""

from __future__ import annotations

import contextlib
import io
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from typing_extensions import override

import paxos
from nodes import DEADLINE, book
from paxos.machine.statemachine import make_machines
from paxos.testing import SimCluster, simulate

IMPORTS = """
import collections, dataclasses, datetime, decimal, enum, functools, itertools, logging, random, threading, typing, zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, ClassVar
from typing_extensions import override
import attrs, msgspec, paxos, pydantic
"""


def shop(body: str = "", init: str = "pass", step: str = "return 0", *, before: str = "") -> str:
    """Returns a module with the class Shop. ``before`` stands above the class, and ``step`` is the body of its command."""
    methods = f"def __init__(self): {init}\n" * (init != "") + f"@paxos.command\ndef step(self) -> Any: {step}"
    lines = [*body.splitlines(), *methods.splitlines()]
    return f"{before}\nclass Shop(paxos.Replicated):\n" + "".join(f"    {line}\n" for line in lines)


Load = Callable[[str], Any]


@pytest.fixture
def load() -> Iterator[Load]:
    """Runs a module, and returns its class Shop. Each call stands for another process: it shares no class with the last."""

    def run(source: str) -> Any:
        module = sys.modules["shops"] = types.ModuleType("shops")
        exec(compile(IMPORTS + source, "shops.py", "exec", dont_inherit=True), vars(module))
        return module.Shop

    yield run
    sys.modules.pop("shops", None)


def steps(machine: Any, count: int) -> list[str]:
    call = type(machine).step()
    return [repr(call.method.result(each)) for each in machine.apply_batch(0, [call.data] * count)]


def assert_survives(load: Load, source: str) -> None:
    live, file = make_machines(load(source))[0], io.BytesIO()
    first = steps(live, 2)
    live.snapshot(file)
    later = steps(live, 2)
    assert later != first, "the results must show the state"
    restored = make_machines(load(source))[0]
    restored.restore(io.BytesIO(file.getvalue()))
    assert steps(restored, 2) == later
    assert restored.digest() == live.digest()


# -- classes that work

COUNT = "self.n += 1; return self.n"
INNER = "self.x.n += 1; return self.x.n"
APPEND = "self.x.append(1); return self.x"
ORDER = "@dataclass\nclass Order: n: int = 0"

WORKS = {
    "a default in the class body": shop("n: int = 0", step=COUNT),
    "a default without annotation": shop("n = 0", step=COUNT),
    "no annotation": shop("", "self.x = []", APPEND),
    "an attribute that only a command sets": shop(step="self.n = getattr(self, 'n', 0) + 1; return self.n"),
    "an attribute that a command deletes": shop("n: int", "self.n = 0", "return vars(self).pop('n', None)"),
    "a private name": shop("__n: int", "self.__n = 0", COUNT.replace(".n", ".__n")),
    "a dataclass with slots": shop("n: int = 0", "", COUNT, before="@dataclass(slots=True)"),
    "slots": shop("__slots__ = ('n',)", "self.n = 0", COUNT),
    "a nested attribute without annotation": shop(
        "x: Order", "self.x = Order()", INNER, before="@dataclass\nclass Order: n = 0"
    ),
    "a plain class": shop("", "self.x = Order()", INNER, before="class Order:\n def __init__(self): self.n = 0"),
    "a __post_init__": shop(
        "x: Order", "self.x = Order()", INNER, before=ORDER + "; __post_init__ = lambda o: vars(o).update(n=0)"
    ),
    "a subclass": shop(
        "x: list[Order]", "self.x = []", "self.x.append(Rush()); return self.x", before=ORDER + "\nclass Rush(Order): ..."
    ),
    "attrs": shop("x: Order", "self.x = Order()", INNER, before="@attrs.define\nclass Order: n: int = 0"),
    "msgspec": shop("x: Order", "self.x = Order()", INNER, before="class Order(msgspec.Struct): n: int = 0"),
    "pydantic with an excluded field": shop(
        "x: Order", "self.x = Order()", INNER,
        before="class Order(pydantic.BaseModel): n: int = pydantic.Field(0, exclude=True)",
    ),
    "pydantic with a validator": shop(
        "x: list[Order]", "self.x = []", "self.x.append(Order(n=1)); return self.x",
        before="class Order(pydantic.BaseModel): n: typing.Annotated[int, pydantic.AfterValidator(lambda n: 2 * n)]",
    ),
    "pydantic with a secret": shop(
        "x: list[Order]", "self.x = []", "self.x.append(Order(pin='1')); return [o.pin.get_secret_value() for o in self.x]",
        before="class Order(pydantic.BaseModel): pin: pydantic.SecretStr",
    ),
    "an int in a float": shop("n: float = 0", step=COUNT),
    "a large int": shop("n: int = 0", step="self.n += 10**19; return self.n"),
    "NaN": shop("x: list[float]", "self.x = []", "self.x += [float('nan'), -0.0]; return self.x"),
    "a Decimal": shop("n: decimal.Decimal", "self.n = decimal.Decimal('1.50')", COUNT),
    "a time zone": shop(
        "at: datetime.datetime", "self.at = datetime.datetime(2026, 3, 27, tzinfo=zoneinfo.ZoneInfo('Europe/Rome'))",
        "self.at += datetime.timedelta(days=1); return self.at.timestamp()",
    ),
    "a Counter for a dict": shop(
        "x: dict[str, dict[str, int]]", "self.x = {}", "self.x.setdefault('a', Counter()).update(b=5); return self.x"
    ),
    "a defaultdict for a mapping": shop(
        "x: typing.MutableMapping[int, int]", "self.x = defaultdict(int)", "self.x[len(self.x)] += 1; return self.x"
    ),
    "a deque with a limit": shop("x: deque[int]", "self.x = deque(maxlen=3)", APPEND),
    "an OrderedDict": shop(
        "x: OrderedDict[int, int]", "self.x = OrderedDict.fromkeys(range(5), 0)",
        "self.x.move_to_end(next(iter(self.x))); return list(self.x)",
    ),
    "one list in two places": shop("", "self.x = []; self.y = [self.x]", "self.x.append(1); return self.y"),
    "a cycle": shop("x: list[Any]", "self.x = []", "self.x.append(self.x); return len(self.x[0])"),
    "a long chain": shop(
        "x: Any = None; n: int = 0",
        step="self.x = functools.reduce(lambda x, _: [x], range(3000), self.x); " + COUNT,
    ),
    "random numbers with a seed": shop("", "self.dice = random.Random(1)", "return self.dice.random()"),
    "a type variable": shop("x: list[T]", "self.x = []", APPEND, before="T = typing.TypeVar('T')"),
}  # fmt: skip


@pytest.mark.parametrize("name", WORKS)
def test_ordinary_python_survives_a_checkpoint(name: str, load: Load) -> None:
    assert_survives(load, WORKS[name])


# -- classes that are refused


class Refusal(NamedTuple):
    source: str
    words: str
    """A pattern for the error."""
    advice: dict[str, str]
    """What a reader of the error replaces in the source."""

    def corrected(self) -> str:
        source = self.source
        for old, new in self.advice.items():
            assert old in source
            source = source.replace(old, new)
        return source


def with_method(method: str, before: str = "") -> str:
    return shop(f"n: int = 0\n{method}", step=COUNT, before=before)


ADD = "self.x.add(len(self.x)); return list(self.x)"
CACHED = "@functools.cached_property\ndef twice(self): return 2 * self.n"
INDEXED = "@dataclass\nclass Order:\n n: int = 0\n index: paxos.Transient[int] = 0\n pass"

AT_OPEN = {
    "a list in the class body": Refusal(
        shop("x = []", step=APPEND),
        r"Shop\.x is a list in the class body.*Set `self.x = \.\.\.` in __init__", {"(self): pass": "(self): self.x = []"},
    ),
    "an annotated list in the class body": Refusal(
        shop("x: list[int] = []", step=APPEND),
        r"Shop\.x is a list in the class body", {"(self): pass": "(self): self.x = []"},
    ),
    "a table in the class body": Refusal(
        with_method("PRICES = {'tea': 2}"), r"Shop\.PRICES is a dict.*annotate it as ClassVar", {"PRICES": "PRICES: ClassVar"}
    ),
    "a list in the body of a nested class": Refusal(
        shop("x: Order", "self.x = Order()", "self.x.lines.append(1); return self.x.lines", before="class Order: lines = []"),
        r"Order\.lines is a list in the class body.*Set `self.lines", {" lines = []": "\n def __init__(self): self.lines = []"},
    ),
    "a set": Refusal(
        shop("x: set[int]", "self.x = set()", ADD),
        r"Shop\.x has a built-in set.*Use paxos\.OrderedSet", {"set": "paxos.OrderedSet"},
    ),
    "a set without annotation": Refusal(
        shop("", "self.x = set()", ADD), r"Shop\.x is a built-in set.*Use paxos\.OrderedSet", {"set": "paxos.OrderedSet"}
    ),
    "a nested frozenset": Refusal(
        with_method("x: dict[str, Order]", "@dataclass\nclass Order: tags: frozenset[str]"),
        r"Order\.tags \(in Shop\.x\) has a built-in frozenset.*Use paxos\.FrozenOrderedSet",
        {"frozenset": "paxos.FrozenOrderedSet"},
    ),
    "a class derived from set": Refusal(
        shop("", "self.x = Tags()", ADD, before="class Tags(set): ..."),
        r"Derive it from paxos\.OrderedSet|Shop\.x is a built-in set", {"(set)": "(paxos.OrderedSet)"},
    ),
    "a lambda as a factory": Refusal(
        shop("", "self.x = defaultdict(lambda: defaultdict(int))", "self.x[len(self.x)][0] += 1; return len(self.x)"),
        r"Shop\.x.* is a function.*partial\(defaultdict, int\)",
        {"lambda: defaultdict(int)": "functools.partial(defaultdict, int)"},
    ),
    "a callback": Refusal(
        shop("n: int = 0; tell: typing.Callable[[], None]", "self.tell = print", COUNT),
        r"Shop\.tell is a Callable.*paxos\.Transient",
        {"typing.Callable[[], None]": "paxos.Transient[typing.Callable[[], None]]"},
    ),
    "a lock": Refusal(
        shop("n: int = 0", "self.lock = threading.Lock()", COUNT),
        r"Shop\.lock is of the class lock.*paxos\.Transient", {"n: int": "lock: paxos.Transient[Any]; n: int"},
    ),
    "a logger": Refusal(
        shop("n: int = 0", "self.log = logging.getLogger()", COUNT),
        r"Shop\.log is a RootLogger.*paxos\.Transient", {"n: int": "log: paxos.Transient[logging.Logger]; n: int"},
    ),
    "an iterator": Refusal(
        shop("", "self.n = itertools.count()", "return next(self.n)"),
        r"Shop\.n is of the class count.*Use plain data", {"itertools.count()": "0", "return next(self.n)": COUNT},
    ),
    "a class that nothing declares": Refusal(
        shop("pass", "self.x = []", "self.x.append(Order()); return self.x", before=ORDER),
        r"Shop\.x has no annotation.*of the class Order.*such as list\[Order\], in the body of its class",
        {"pass": "x: list[Order]"},
    ),
    "two classes with one name": Refusal(
        with_method("x: A | B", "A = type('Order', (), {})\nB = type('Order', (), {})"),
        "two classes have the name Order.*rename one", {"B = type('Order'": "B = type('Offer'"},
    ),
    "a cached_property": Refusal(
        with_method(CACHED), r"Shop\.twice is a cached_property.*Use a property", {"functools.cached_property": "property"}
    ),
    "a nested cached_property": Refusal(
        with_method("x: Order", "@dataclass\nclass Order:\n n: int\n " + CACHED.replace("\n", "\n ")),
        r"Order\.twice is a cached_property.*make Order frozen", {"@dataclass": "@dataclass(frozen=True)"},
    ),
    "a cache": Refusal(
        with_method("@functools.cache\ndef twice(self): return 2 * self.n"),
        r"Shop\.twice has a cache.*Remove the decorator", {"@functools.cache": ""},
    ),
    "an index without a hook": Refusal(
        shop("x: list[int]; index: paxos.Transient[list[int]]\npass", "self.x = []; self.index = []",
             "self.x.append(1); self.index.append(1); return self.index"),
        r"Shop\.index is Transient.*after_restore\(self\)",
        {"pass": "@override\n    def after_restore(self): self.index = self.x[:]"},
    ),
    "a nested index without a hook": Refusal(
        shop("x: Order", "self.x = Order()", "self.x.n += 1; self.x.index += 1; return self.x.index", before=INDEXED),
        r"Order\.index is Transient.*after_restore\(self\)", {"pass": "def after_restore(self): self.index = self.n"},
    ),
    "a transient private attribute of pydantic": Refusal(
        with_method("x: Order", "class Order(pydantic.BaseModel):\n _size: paxos.Transient[int] = 0"),
        "a private attribute of a pydantic model cannot be Transient. Use a property",
        {"_size: paxos.Transient[int] = 0": "size = property(lambda self: 0)"},
    ),
    "a built-in base": Refusal(
        shop("n: int = 0", step=COUNT).replace("Replicated", "Replicated, dict"),
        "Shop must not be derived from a built-in class", {", dict": ""},
    ),
    "no command": Refusal(
        with_method("").replace("@paxos.command", "#"), r"Shop has no commands.*@paxos\.command", {"#": "@paxos.command"}
    ),
    "a parameter without annotation": Refusal(
        with_method("@paxos.command\ndef add(self, by) -> None: ..."),
        "Shop.add: annotate the parameter 'by', for example by: int", {"by": "by: int"},
    ),
    "a result without annotation": Refusal(
        with_method("@paxos.query\ndef get(self): ..."), r"Shop\.get: annotate the result", {"get(self)": "get(self) -> None"}
    ),
    "Unpack": Refusal(
        with_method("@paxos.command\ndef add(self, *by: typing.Unpack[tuple[int]]) -> None: ..."),
        r"Shop\.add: \*by: .* is not possible here: name each parameter", {"*by: typing.Unpack[tuple[int]]": "by: int"},
    ),
    "async def": Refusal(
        with_method("@paxos.command\nasync def add(self) -> None: ..."), r"Shop\.add must be a plain method", {"async ": ""}
    ),
    "a generator": Refusal(
        with_method("@paxos.command\ndef all(self) -> Any: yield 1"), r"Shop\.all must be a plain method",
        {"yield 1": "return [1]"}
    ),
    "a property": Refusal(
        with_method("@paxos.query\n@property\ndef get(self) -> int: ..."),
        r"Shop\.get must be a plain method, not a property", {"@property": ""},
    ),
    "a default that cannot be stored": Refusal(
        with_method("@paxos.command\ndef add(self, to: Any = threading.Lock()) -> None: ..."),
        r"Shop\.add: the default of to is of the class lock.*Use plain data", {"threading.Lock()": "[]"},
    ),
    "an unknown name": Refusal(
        with_method("@paxos.command\ndef add(self, to: 'Order') -> None: ...", "#"),
        r"an annotation of Shop\.add cannot be read: name 'Order' is not defined. Define or import it", {"#": ORDER},
    ),
    "a decorator above the command": Refusal(
        with_method("@logged\n@paxos.command\ndef add(self) -> None: ...",
                    "def logged(f): return functools.wraps(f)(lambda self: f(self))"),
        r"Shop\.add: write @paxos\.command or @paxos\.query above all other",
        {"@logged\n    @paxos.command": "@paxos.command\n    @logged"},
    ),
    "an override without its decorator": Refusal(
        with_method("") + "class Shop(Shop):\n #\n def step(self): return super().step()",
        r"Shop\.step overrides a command, but is none. Write @paxos\.command above it, and annotate it",
        {"#\n def step(self)": "@paxos.command\n def step(self) -> int"},
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", AT_OPEN)
def test_a_mistake_is_refused_at_open_and_the_advice_works(name: str, load: Load, tmp_path: Path) -> None:
    case = AT_OPEN[name]
    with pytest.raises(paxos.ConfigError, match=case.words):
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=load(case.source)).close()
    assert_survives(load, case.corrected())


#: Neither the annotations nor a new object show these mistakes.
AT_CHECKPOINT = {
    "a set": Refusal(
        shop("x: dict[int, Any]", "self.x = {}", "self.x[len(self.x)] = set(); return len(self.x)"),
        r"Shop\.x\[0\] is a built-in set.*paxos\.OrderedSet", {"set()": "paxos.OrderedSet()"},
    ),
    "a class that nothing declares": Refusal(
        shop("x: list[Any]", "self.x = []", "self.x.append(Order()); return len(self.x)", before=ORDER),
        r"Shop\.x\[0\] needs the class Order.*Name Order in the annotation", {"list[Any]": "list[Order]"},
    ),
    "a function": Refusal(
        shop("x: Order", "self.x = Order()", "self.x.key = lambda: 0; " + INNER, before=ORDER),
        r"Shop\.x\.key is a function", {"lambda: 0": "0"},
    ),
    "an attribute of the class": Refusal(
        shop("n = 0", step="Shop.n += 1; return Shop.n"),
        r"Shop\.n was assigned on the class.*Keep it in an attribute of the Shop object", {"Shop.n": "self.n"},
    ),
    "a key that has changed": Refusal(
        shop("x: dict[Order, int]", "self.x = {}", "self.x[key := Order()] = 0; key.n = len(self.x); return len(self.x)",
             before=ORDER.replace("dataclass", "dataclass(unsafe_hash=True)")),
        r"Shop\.x has a key of the class Order that was changed.*keys that cannot change",
        {"key := Order()] = 0; key.n = len(self.x)": "Order(len(self.x))] = 0"},
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", AT_CHECKPOINT)
def test_a_checkpoint_fails_with_the_path_to_the_value_and_the_advice_works(name: str, load: Load) -> None:
    case = AT_CHECKPOINT[name]
    with pytest.raises(TypeError, match=case.words):
        assert_survives(load, case.source)
    assert_survives(load, case.corrected())


def test_a_checkpoint_of_other_fields_is_not_restored(load: Load) -> None:
    """The cluster refuses such code earlier, by its schema. This is the second guard."""
    source, file = shop("x: Order", "self.x = Order()", INNER, before=ORDER), io.BytesIO()
    make_machines(load(source))[0].snapshot(file)
    other = make_machines(load(source.replace("n: int", "count: int")))[0]
    with pytest.raises(ValueError, match=r"the field Order\.n was added, removed or changed"):
        other.restore(io.BytesIO(file.getvalue()))


# -- in a cluster


class Users(paxos.Replicated):
    names: list[str]
    index: paxos.Transient[dict[str, int]]
    callback: paxos.Transient[Callable[[], object]]

    def __init__(self) -> None:
        self.names, self.index, self.callback = [], {}, lambda: None

    @override
    def after_restore(self) -> None:
        self.index = {name: place for place, name in enumerate(self.names)}

    @paxos.command
    def add(self, name: str) -> int:
        self.callback()
        if name not in self.index:
            self.index[name] = len(self.names)
            self.names.append(name)
        return self.index[name]


class ThreadUsers(Users):
    own_thread = True


@pytest.mark.parametrize("machine", [Users, ThreadUsers])
def test_an_index_is_rebuilt_after_a_restart_and_after_a_fetched_checkpoint(machine: type[Users]) -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).execute(Users.add("ada"))
        await world.settle()
        await world.node(2).admin.checkpoint()
        await world.deploy(2)
        assert await world.node(2).execute(Users.add("ada")) == 0
        behind = world.machine(3)
        callback = behind.callback
        world.partition([1, 2], [3])
        for number in range(60):
            await world.node(1).execute(Users.add(f"{number}" * 10_000), timeout=30)
        await world.sleep(10)  # the others trim their logs
        world.heal()
        await world.settle()
        assert world.cluster.replicas[2].restored, "node 3 has fetched a checkpoint"
        assert (len(behind.index), behind.callback) == (61, callback)
        assert await world.node(3).execute(Users.add("7" * 10_000)) == 8

    with SimCluster(machine, tuning=paxos.Tuning(checkpoint_instances=10, log_hold=0)) as world:
        world.run(story(world))


@simulate(Users, seeds=2, tuning=paxos.Tuning(checkpoint_instances=10))
async def test_an_index_stays_right_under_faults(world: SimCluster) -> None:
    while world.now < world.seconds:
        with contextlib.suppress(paxos.OutcomeUnknown, paxos.Refused):
            await world.propose(Users.add(f"{world.random.randrange(30)}").data, timeout=1)
        await world.sleep(0.1)


@pytest.mark.usefixtures("replay_after_close")
def test_a_node_restarts_from_a_checkpoint_with_shared_objects(load: Load, tmp_path: Path) -> None:
    for expected in ([[1]], [[1, 1]]):
        machine = load(WORKS["one list in two places"])
        with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=machine) as node:
            assert node.execute(machine.step(), timeout=DEADLINE) == expected
            node.admin.checkpoint()
