"""A class is refused early, with advice that works, or a checkpoint gives back exactly its state (rule 46)."""

import io
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.machine.statemachine import make_machines

IMPORTS = """
import collections, dataclasses, datetime, decimal, enum, functools, itertools, logging, random, threading, typing, zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, ClassVar
from typing import override
import attrs, msgspec, paxos, pydantic
"""


def shop(body: str = "", init: str = "pass", step: str = "return 0", *, before: str = "") -> str:
    """Returns a module with the class Shop. ``before`` stands above the class, and ``step`` is the body of its command."""
    methods = f"def __init__(self): {init}\n" * (init != "") + f"@paxos.command\ndef step(self) -> Any: {step}"
    lines = [*body.splitlines(), *methods.splitlines()]
    return f"{before}\nclass Shop(paxos.Replicated):\n" + "".join(f"    {line}\n" for line in lines)


def row(hint: str, value: str, step: str, *, before: str = "") -> str:
    """Like :func:`shop`, but ``self.x`` stands for a row."""
    return shop(
        f"x: paxos.Table[int, {hint}]", f"self.x[0] = {value}", step.replace("self.x", "self.x[0]"), before=before
    )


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
    "an attribute that only a command sets": shop("n: int", step="self.n = getattr(self, 'n', 0) + 1; return self.n"),
    "an attribute that a command deletes": shop("n: int", "self.n = 0", "return vars(self).pop('n', None)"),
    "a private name": shop("__n: int", "self.__n = 0", COUNT.replace(".n", ".__n")),
    "a plain class": row("Order", "Order()", INNER, before="class Order:\n n: int\n def __init__(self): self.n = 0"),
    "a __post_init__": row(
        "Order", "Order()", INNER, before=ORDER + "; __post_init__ = lambda o: vars(o).update(n=0)"
    ),
    "a subclass": row(
        "list[Order]", "[]", "self.x.append(Rush()); return self.x", before=ORDER + "\nclass Rush(Order): ..."
    ),
    "attrs": row("Order", "Order()", INNER, before="@attrs.define\nclass Order: n: int = 0"),
    "msgspec": row("Order", "Order()", INNER, before="class Order(msgspec.Struct): n: int = 0"),
    "pydantic with an excluded field": row(
        "Order", "Order()", INNER,
        before="class Order(pydantic.BaseModel): n: int = pydantic.Field(0, exclude=True)",
    ),
    "pydantic with a validator": row(
        "list[Order]", "[]", "self.x.append(Order(n=1)); return self.x",
        before="class Order(pydantic.BaseModel): n: typing.Annotated[int, pydantic.AfterValidator(lambda n: 2 * n)]",
    ),
    "pydantic with a secret": row(
        "list[Order]", "[]", "self.x.append(Order(pin='1')); return [o.pin.get_secret_value() for o in self.x]",
        before="class Order(pydantic.BaseModel): pin: pydantic.SecretStr",
    ),
    "an int in a float": shop("n: float = 0", step=COUNT),
    "a large int": shop("n: int = 0", step="self.n += 10**19; return self.n"),
    "NaN": row("list[float]", "[]", "self.x += [float('nan'), -0.0]; return self.x"),
    "a Decimal": shop("n: decimal.Decimal", "self.n = decimal.Decimal('1.50')", COUNT),
    "a time zone": shop(
        "at: datetime.datetime", "self.at = datetime.datetime(2026, 3, 27, tzinfo=zoneinfo.ZoneInfo('Europe/Rome'))",
        "self.at += datetime.timedelta(days=1); return self.at.timestamp()",
    ),
    "a Counter for a dict": row(
        "dict[str, dict[str, int]]", "{}", "self.x.setdefault('a', Counter()).update(b=5); return self.x"
    ),
    "a defaultdict for a mapping": row(
        "typing.MutableMapping[int, int]", "defaultdict(int)", "self.x[len(self.x)] += 1; return self.x"
    ),
    "a deque with a limit": row("deque[int]", "deque(maxlen=3)", APPEND),
    "an OrderedDict": row(
        "OrderedDict[int, int]", "OrderedDict.fromkeys(range(5), 0)",
        "self.x.move_to_end(next(iter(self.x))); return list(self.x)",
    ),
    "one list in two places": row("Any", "[same := [], [same]]", "self.x[0].append(1); return self.x[1]"),
    "a cycle": row("list[Any]", "[]", "self.x.append(self.x); return len(self.x[0])"),
    "a long chain": row(
        "Any", "[0]", "self.x = [self.x[0] + 1, functools.reduce(lambda x, _: [x], range(3000), self.x)]; return self.x[0]"
    ),
    "random numbers with a seed": row("random.Random", "random.Random(1)", "return self.x.random()"),
    "a type variable": row("list[T]", "[]", APPEND, before="T = typing.TypeVar('T')"),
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

AT_OPEN = {
    "a table in the class body": Refusal(
        with_method("PRICES = {'tea': 2}"), r"Shop\.PRICES is a dict.*`PRICES: ClassVar = ", {"PRICES": "PRICES: ClassVar"}
    ),
    "a list in the body of a nested class": Refusal(
        row("Order", "Order()", "self.x.lines.append(1); return self.x.lines", before="class Order: lines = []"),
        r"Order\.lines is a list in the class body.*Set `self.lines",
        {" lines = []": "\n lines: list[int]\n def __init__(self): self.lines = []"},
    ),
    "a lambda as a factory": Refusal(
        row("Any", "defaultdict(lambda: defaultdict(int))", "self.x[len(self.x)][0] += 1; return len(self.x)"),
        r"Shop\.x.* is a function.*partial\(defaultdict, int\)",
        {"lambda: defaultdict(int)": "functools.partial(defaultdict, int)"},
    ),
    "two classes with one name": Refusal(
        with_method("x: paxos.Table[int, A | B]", "A = type('Order', (), {})\nB = type('Order', (), {})"),
        "two classes have the name Order.*rename one", {"B = type('Order'": "B = type('Offer'"},
    ),
    "a cached_property": Refusal(
        with_method(CACHED), r"Shop\.twice is a cached_property.*Use a property", {"functools.cached_property": "property"}
    ),
    "a nested cached_property": Refusal(
        with_method("x: paxos.Table[int, Order]", "@dataclass\nclass Order:\n n: int\n " + CACHED.replace("\n", "\n ")),
        r"Order\.twice is a cached_property.*make Order frozen", {"@dataclass": "@dataclass(frozen=True)"},
    ),
    "a cache": Refusal(
        with_method("@functools.cache\ndef twice(self): return 2 * self.n"),
        r"Shop\.twice has a cache.*Remove the decorator", {"@functools.cache": ""},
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
    with pytest.raises(TypeError if "PRICES" in case.source else paxos.ConfigError, match=case.words):
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=load(case.source)).close()
    assert_survives(load, case.corrected())


def library(monkeypatch: pytest.MonkeyPatch, definition: str) -> None:
    """Makes a package that presents the class Task of a private module as its own, as APScheduler 4 does."""
    private, package = types.ModuleType("library._tasks"), types.ModuleType("library")
    for module in private, package:
        monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(f"from __future__ import annotations\n{IMPORTS}\nfrom datetime import timedelta\n{definition}", vars(private))
    vars(package)["Task"] = private.Task
    private.Task.__module__ = "library"


TASK = "class Task:\n    wait: timedelta = timedelta()\n    n: int = 0\n"
WITH_TASK = row("Task", "Task()", INNER, before="from library import Task\n#")


@pytest.mark.parametrize(
    "definition",
    [f"@dataclass\n{TASK}", f"@attrs.define\n{TASK}", f"{TASK}    def marshal(self): ...",
     f"{TASK}    @classmethod\n    def unmarshal(cls): ..."],
    ids=["dataclass", "attrs", "method", "classmethod"],
)  # fmt: skip
def test_a_package_may_rewrite_the_module_of_a_class(
    load: Load, monkeypatch: pytest.MonkeyPatch, definition: str
) -> None:
    library(monkeypatch, definition)
    assert_survives(load, WITH_TASK)


def test_a_class_that_hides_its_module_is_refused_and_the_advice_works(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    library(monkeypatch, TASK)
    # A function from elsewhere tells nothing: its module may give the name another meaning.
    patched = WITH_TASK.replace("#", "timedelta = int\ndef extra(self): ...\nTask.extra = extra\n#")
    with pytest.raises(
        paxos.ConfigError, match=r"top of the module library,.* set Task\.__module__ to the name of that module"
    ):
        assert_survives(load, patched)
    assert_survives(load, patched.replace("#", "Task.__module__ = 'library._tasks'"))


def test_a_missing_name_is_asked_for_in_the_module_that_defines_the_class(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    library(monkeypatch, f"@dataclass\n{TASK}    late: Late = 0\n")
    with pytest.raises(paxos.ConfigError, match=r"top of the module library\._tasks") as refused:
        assert_survives(load, WITH_TASK)
    assert "__module__" not in str(refused.value)


def test_the_rewritten_module_adds_names_but_replaces_none(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    library(monkeypatch, f"@dataclass\n{TASK}    late: Late = 0\n")
    vars(sys.modules["library"]).update(Late=int, timedelta=str)
    assert_survives(load, WITH_TASK)


def test_a_command_may_have_a_rewritten_module(load: Load) -> None:
    source = row("Order", "Order()", INNER, before=ORDER).replace("-> Any", "-> 'Any'")
    assert_survives(load, source.replace("@paxos.command", "@paxos.command\n    @moved").replace(
        "class Shop", "def moved(f): f.__module__ = 'json'; return f\nclass Shop"
    ))  # fmt: skip


PUT = "self.x[len(self.x)] = None; return len(self.x)"
#: A class, when it is refused, and the step with the advised line. The reader fills in the words in capitals.
WITH_A_LINE = [
    *[
        (shop(body), "definition", PUT)
        for body in [
            "x = {}", "x = []", "x = set()", "x: Any = deque()", "x: dict[int, None]", "x: dict[int, None] = {}", "x: dict",
            "x: typing.List", "x: None | list[None]", "x: set[int]", "x: defaultdict[int, None]", "x: typing.Mapping[int, None]",
        ]
    ],
    (shop("x: Counter[int]"), "definition", PUT.replace("None", "1")),
    (shop("x: Order", before=ORDER), "definition", "self.x.setdefault('', Order()).n += 1; return self.x['']"),
    (shop("x: tuple[Order, ...]", before=ORDER), "definition", PUT.replace("None", "Order()")),
    (shop("x: bytearray"), "definition", "self.x += b'a'; return self.x"),
    (shop("x: dict[int, None] = field(default_factory=dict)", "", before="@dataclass"), "definition", PUT),
    (shop("x: paxos.Table[int, None]", "", before="@dataclass"), "construction", PUT),
    (shop("x: 'list[Later | None]'") + "class Later: ...", "construction", PUT),
    (shop("", "self.x = {}"), "construction", PUT),
    (shop("x: Any", "self.x = []"), "construction", PUT),
    (shop("def __post_init__(self): self.x = []", "", before="@dataclass"), "construction", PUT),
    (shop("n = 0", step=COUNT), "command", COUNT),
    (shop(step="setattr(self, 'x', {})"), "command", PUT),
]  # fmt: skip


def first_refusal(load: Load, source: str) -> tuple[str, str]:
    """Returns when a class is refused, and the message."""
    when = "definition"
    try:
        cls, when = load(source), "construction"
        machine, when = cls(), "open"
        machine._paxos_check()
        when = "command"
        machine.step()
    except (TypeError, paxos.ConfigError) as error:
        return when, str(error)
    return "never", ""


@pytest.mark.parametrize(("source", "when", "step"), WITH_A_LINE, ids=range(len(WITH_A_LINE)))
def test_an_attribute_is_refused_early_and_the_advised_line_works(
    source: str, when: str, step: str, load: Load
) -> None:
    found, message = first_refusal(load, source)
    assert found == when
    line = message.partition("Write `")[2].partition("`")[0].replace("KEY", "int").replace("ROW", "None")
    assert_survives(load, shop(line, "", step, before="class Later: ...\n" + source.partition("\nclass Shop")[0]))


@pytest.mark.parametrize(
    ("source", "when", "words"),
    [
        (shop("", "self.n = 0"), "construction", "Write `n: int` there"),
        (shop("", "self.n = None"), "construction", "Write `n: TYPE | None = None` there"),
        (shop(step="self.n = 1"), "command", "Shop.n has no annotation"),
        (shop("tell: typing.Callable[[], None] | None = None"), "definition", "emit an event"),
        (shop("", "self.tell = print"), "construction", "emit an event"),
        (shop("", "self.lock = threading.Lock()"), "construction", "in the module"),
        (shop("", "self.log = logging.getLogger()"), "construction", "in the module"),
        (shop("", "self.dice = random.Random(1)"), "construction", "use self.paxos.random"),
        (shop("__slots__ = ('n',)"), "definition", "no class with slots"),
        (shop("n: int = 0", "", before="@dataclass(slots=True)"), "definition", "no class with slots"),
        (shop().replace("Replicated", "Replicated, pydantic.BaseModel"), "definition", "no pydantic model"),
        (shop("x: Name", before="class Name(str): ..."), "definition", "`__slots__ = ()` in the body of Name"),
        (shop("x: Name", "self.x = Name()", before="class Name(str): __slots__ = ()"), "never", ""),
    ],
)
def test_a_refusal_names_the_way_out(source: str, when: str, words: str, load: Load) -> None:
    found, message = first_refusal(load, source)
    assert found == when
    assert words in message


#: Neither the annotations nor a new object show these mistakes.
LATER = {
    "an attribute of a row without an annotation": Refusal(
        row("Order", "Order()", "self.x.m = 0; " + INNER, before="class Order: n: int = 0"),
        r"Shop\.x\[0\]\.m is not a field of Order.*annotate it", {"n: int = 0": "n: int = 0; m: int = 0"},
    ),
    "a class that nothing declares": Refusal(
        row("list[Any]", "[]", "self.x.append(Order()); return len(self.x)", before=ORDER),
        r"Shop\.x\[0\]\[0\] needs the class Order.*Name Order in the annotation", {"list[Any]": "list[Order]"},
    ),
    "a function": Refusal(
        row("Order", "Order()", "self.x.key = lambda: 0; " + INNER, before="class Order: n: int = 0; key: Any = 0"),
        r"Shop\.x\[0\]\.key is a function", {"lambda: 0": "0"},
    ),
    "an attribute of the class": Refusal(
        shop("n: int = 0", step="Shop.n += 1; return Shop.n"),
        r"Shop\.n was assigned on the class.*Keep it in an attribute of the Shop object", {"Shop.n": "self.n"},
    ),
    "a key that has changed": Refusal(
        row("dict[Order, int]", "{}", "self.x[key := Order()] = 0; key.n = len(self.x); return len(self.x)",
             before=ORDER.replace("dataclass", "dataclass(unsafe_hash=True)")),
        r"Shop\.x\[0\] has a key of the class Order that was changed.*keys that cannot change",
        {"key := Order()] = 0; key.n = len(self.x[0])": "Order(len(self.x[0]))] = 0"},
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", LATER)
def test_a_command_or_a_checkpoint_fails_with_the_path_to_the_value_and_the_advice_works(name: str, load: Load) -> None:
    case = LATER[name]
    with pytest.raises(TypeError, match=case.words):
        assert_survives(load, case.source)
    assert_survives(load, case.corrected())


def test_a_checkpoint_of_other_types_is_not_restored(load: Load) -> None:
    """The cluster refuses such code earlier, by its schema. This is the second guard."""
    source, file = row("Order", "Order()", INNER, before=ORDER), io.BytesIO()
    make_machines(load(source))[0].snapshot(file)
    other = make_machines(load(source.replace("n: int", "n: str")))[0]
    with pytest.raises(ValueError, match=r"Order\.n is stored as `int`, and cannot become `str`"):
        other.restore(io.BytesIO(file.getvalue()))


# -- in a cluster


def test_a_node_restarts_from_a_checkpoint_with_shared_objects(load: Load, tmp_path: Path) -> None:
    for expected in ([[1]], [[1, 1]]):
        machine = load(WORKS["one list in two places"])
        with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=machine) as node:
            assert node.execute(machine.step(), timeout=DEADLINE) == expected
            node.admin.checkpoint()
