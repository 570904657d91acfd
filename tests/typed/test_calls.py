"""Arguments, results and exceptions arrive exactly, and no argument that is accepted breaks anything later."""

import asyncio
import datetime
import enum
import errno
import io
import itertools
import json
import types
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

import paxos
from nodes import DEADLINE, Cluster, run
from paxos.machine.calls import label_of
from paxos.testing import SimCluster


def applied(machine: paxos.Replicated, call: paxos.Command[Any]) -> Any:
    return call.method.result(machine.apply_batch(0, [call.data])[0])


def test_a_slow_query_gets_only_a_name_that_its_class_has() -> None:
    assert label_of(Point, b"count(x)") == "Point.count"
    assert {label_of(Point, b"secret(x)"), label_of(Point, "count(x)"), label_of(None, b"count(x)")} == {None}


# -- arguments


class Size(enum.Enum):
    SMALL = 1


class Point(NamedTuple):
    x: int
    y: int


class Options(TypedDict):
    fast: bool


@dataclass
class Line:
    count: int
    notes: list[Any] = field(default_factory=list)


class Seat(pydantic.BaseModel):
    row: Annotated[int, pydantic.AfterValidator(lambda row: row + 100)]
    pin: pydantic.SecretStr = pydantic.SecretStr("")
    hidden: int = pydantic.Field(0, exclude=True)


class Zone(datetime.tzinfo):
    """A zone of which other nodes know nothing."""


class Text(str):
    __slots__ = ()


class Box(paxos.Replicated):
    kept: paxos.Table[int, Any]
    named: paxos.Table[int, Line | Seat]

    @paxos.command
    def keep(self, value: Any) -> Any:
        self.kept[len(self.kept)] = value
        return value

    @paxos.command
    def typed(
        self,
        type: int = 0,
        price: float = 0.0,
        size: Size = Size.SMALL,
        mode: Literal["a", "b"] = "a",
        either: int | str = 0,
        point: Point | None = None,
        pair: tuple[int, str] = (0, ""),
        options: Options | None = None,
        lines: dict[str, list[Line]] = {},  # noqa: B006
        seat: Seat | None = None,
        few: Annotated[int, msgspec.Meta(le=3)] = 0,
        positive: Annotated[int, pydantic.Field(gt=0)] = 1,
    ) -> tuple[int, float, int]:
        lines[f"{len(lines)}"] = []
        return type, price, len(lines)

    @paxos.command
    def listed(self, names: set[str]) -> list[str]:
        self.keep(names)
        return list(names)

    @paxos.query
    def find(self, value: Any) -> bool:
        return value in self.kept.values()


def nested(levels: int, inner: object = 0, wrap: Callable[[Any], Any] = lambda value: [value]) -> Any:
    for _ in range(levels):
        inner = wrap(inner)
    return inner


def cycle() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"type": "3"}, "type must be int, but is the str '3'"),
        ({"type": 3.0}, "type must be int, but is the float 3.0"),
        ({"type": None}, "type must be int, but is None"),
        ({"price": "1"}, "price must be float"),
        ({"size": 1}, "size must be Size"),
        ({"mode": "c"}, r"mode must be Literal\['a', 'b'\]"),
        ({"either": b""}, r"either must be int \| str"),
        ({"point": (1, 2)}, "point must be Point"),
        ({"point": Point(1, "2")}, r"point.* must be .*, but is"),
        ({"pair": (1,)}, r"pair must be tuple\[int, str\]"),
        ({"options": {}}, "options..fast.. must be bool, but is missing"),
        ({"options": {"fast": 1}}, "options.* must be"),
        ({"lines": {1: []}}, "lines.* must be str"),
        ({"lines": {"a": [Line(1), Line("2")]}}, r"lines\['a'\]\[1\]\.count must be int"),
        ({"lines": {"a": [Line(1, [len])]}}, r"lines\['a'\]\[0\]\.notes\[0\] is a function"),
        ({"seat": {"row": 1}}, "seat must be"),
        ({"few": 4}, "few must be int with le=3"),
        ({"positive": 0}, "positive must be int with gt=0"),
    ],
)
def test_an_argument_that_does_not_fit_its_annotation_is_invalid(arguments: dict[str, Any], words: str) -> None:
    with pytest.raises(paxos.InvalidValue, match=rf"Box\.typed: the argument {words}.*Nothing was written"):
        Box.typed(**arguments)


@pytest.mark.parametrize("method", ["keep", "find"])
@pytest.mark.parametrize(
    ("value", "words"),
    [
        (object(), "is of the class object"),
        ([0, lambda: 0], r"\[1\] is a function"),
        (iter([]), "is of the class list_iterator"),
        (Text("a"), "Text"),
        (Exception(), "Exception"),
        (paxos.Context(), "needs the class Context"),
        (datetime.datetime(2026, 1, 1, tzinfo=Zone()), "has a time zone of the class Zone"),  # type: ignore[abstract]
        (defaultdict(lambda: 0), "has a factory other than"),
        (cycle(), "contains itself"),
    ],
    ids=lambda each: each if type(each) is str else "",
)
def test_an_argument_that_cannot_arrive_exactly_is_invalid(method: str, value: object, words: str) -> None:
    with pytest.raises(paxos.InvalidValue, match=rf"Box\.{method}: the argument value.*{words}"):
        getattr(Box, method)(value)


def test_each_node_checks_the_arguments_again() -> None:
    class Lax(paxos.Replicated):
        @paxos.command
        def typed(self, few: Any) -> None: ...

    box = Box()
    for few in (4, "3"):
        with pytest.raises(paxos.InvalidValue, match="the argument few must be int"):
            paxos.Command.decode(type(box), Lax.typed(few).data)
        with pytest.raises(paxos.VersionRefused, match="the argument few must be int"):
            applied(box, Lax.typed(few))


@pytest.mark.parametrize(
    ("wrap", "levels"),
    [(lambda x: [x], 64), (lambda x: (x,), 64), (lambda x: {"a": x}, 64), (lambda x: Line(0, [x]), 32)],
    ids=["list", "tuple", "dict", "dataclass"],
)
def test_an_argument_has_at_most_64_levels(wrap: Callable[[Any], Any], levels: int) -> None:
    box = Box()
    assert applied(box, Box.keep(nested(levels, wrap=wrap))) == nested(levels, wrap=wrap)
    box.snapshot(io.BytesIO())
    for deeper in ([nested(levels, wrap=wrap)], nested(2000, wrap=wrap)):
        with pytest.raises(paxos.InvalidValue, match="more than 64 levels"):
            Box.keep(deeper)


def test_shared_parts_count_at_their_deepest_place() -> None:
    part = nested(24)
    first, second = applied(Box(), Box.keep([part, nested(39, part)]))
    assert nested(39, second, lambda value: value[0]) == first
    with pytest.raises(paxos.InvalidValue, match="more than 64 levels"):
        Box.keep([part, nested(40, part)])


def test_a_small_argument_cannot_stand_for_a_huge_one() -> None:
    with pytest.raises(paxos.InvalidValue, match="repeats its parts too often"):
        Box.keep(nested(60, wrap=lambda value: [value, value]))


type Tree = int | Sequence[Tree] | Collection[Tree]
type Circle = int | Circle
type Words = Sequence[Words] | Collection[Words] | str


def test_the_check_of_a_recursive_type_ends() -> None:
    """The only item of "a" is "a". A check that followed it would overflow the stack."""

    class Forest(paxos.Replicated):
        @paxos.command
        def plant(self, tree: Tree, words: Words, circle: Circle = 0) -> Words:
            return words

    assert applied(Forest(), Forest.plant(nested(63, [1]), ["a", "€"])) == ["a", "€"]
    for text in "a", "€":
        with pytest.raises(paxos.InvalidValue, match="the argument tree"):
            Forest.plant(text, [])
    with pytest.raises(paxos.InvalidValue, match="the argument circle"):
        Forest.plant(1, [], [])


def test_arguments_are_bound_as_python_binds_them() -> None:
    class Echo(paxos.Replicated):
        @paxos.command
        def echo(self, a: str, /, b: str, c: str = "", *, d: str = "") -> list[str]:
            return [a, b, c, d]

    for count, size in itertools.product(range(5), range(4)):
        for names in itertools.permutations("abcd", size):
            values, named = "1234"[:count], {name: name for name in names}
            try:
                wanted = (lambda a, /, b, c="", *, d="": [a, b, c, d])(*values, **named)
            except TypeError:
                with pytest.raises(TypeError, match=r"Echo\.echo"):
                    Echo.echo(*values, **named)
            else:
                assert applied(Echo(), Echo.echo(*values, **named)) == wanted


def test_an_argument_is_never_converted() -> None:
    assert repr(applied(Box(), Box.typed(type=True, price=2))) == "(True, 2, 1)"


def test_each_call_gets_its_own_copy_of_a_default() -> None:
    box = Box()
    assert [applied(box, Box.typed())[2] for _ in range(2)] == [1, 1]


def test_a_model_is_validated_only_where_it_is_made() -> None:
    seat = applied(Box(), Box.keep(Seat(row=1, pin=pydantic.SecretStr("1234"), hidden=5)))
    assert (seat.row, seat.pin.get_secret_value(), seat.hidden) == (101, "1234", 5)
    assert applied(Box(), Box.keep(Seat(row=1))).model_fields_set == {"row"}


def test_a_set_arrives_as_a_set() -> None:
    box, names = Box(), {f"name {number}" for number in range(20)}
    assert sorted(applied(box, Box.listed(names))) == sorted(names)
    assert type(box.kept[0]) is set
    box.snapshot(io.BytesIO())


def test_odd_values_stop_no_checkpoint_and_no_backup(tmp_path: Path) -> None:
    values = [float("nan"), 10**4000, -(2**63) - 1, "\ud800", {float("nan"): 1}, 1j, {(1, frozenset("ab"))}]

    async def story(c: Cluster) -> None:
        for value in values:
            await c.nodes[1].execute(Box.keep(value))
        await c.nodes[1].admin.checkpoint()
        await c.nodes[1].admin.backup(tmp_path / "backup")
        await c.stop()
        await c.start()
        assert await c.nodes[1].read(Box.find(10**4000), timeout=DEADLINE)
        assert (await c.nodes[1].status()).alarms == {}

    run(tmp_path, story, machine=Box, count=1)


# -- exceptions


class Keywords(Exception):
    def __init__(self, *, missing: int, line: Line) -> None:
        super().__init__(f"{missing} are missing")
        self.missing, self.line = missing, line


class Slotted(Exception):
    __slots__ = ("code", "unset")

    def __init__(self, code: int) -> None:
        super().__init__()
        self.code = code


@dataclass(frozen=True)
class Frozen(Exception):
    seat: str


class Picky(Exception):
    def __new__(cls, first: int, second: int) -> Picky:
        return super().__new__(cls, first + second)

    def __init__(self, first: int, second: int) -> None:
        super().__init__(first + second)


class Full(OSError):
    pass


class Seats:
    class Missing(Exception):
        pass


class Users:
    class Missing(Exception):
        pass


#: Two classes with one name, from two modules.
OurError, TheirError = (type("Error", (Exception,), {"__module__": module}) for module in ("ours", "theirs"))

ERRORS: dict[str, Callable[[], BaseException]] = {
    "plain": lambda: ValueError("a", 1, (2.5, None)),
    "KeyError": lambda: KeyError("a"),
    "keywords": lambda: Keywords(missing=3, line=Line(1)),
    "slots": lambda: Slotted(7),
    "frozen dataclass": lambda: Frozen("1A"),
    "own __new__": lambda: Picky(1, 2),
    "OSError": lambda: OSError(errno.ENOENT, "no such file", "a", None, "b"),
    "OSError with one argument": lambda: OSError("a"),
    "derived from OSError": lambda: Full(errno.ENOSPC, "full"),
    "TimeoutError": lambda: TimeoutError("late"),
    "UnicodeDecodeError": lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
    "JSONDecodeError": lambda: json.JSONDecodeError("bad", "{", 1),
    "first of two nested names": Seats.Missing,
    "second of two nested names": Users.Missing,
    "first of two modules": OurError,
    "second of two modules": TheirError,
    "group": lambda: ExceptionGroup("two", [Slotted(1), ExceptionGroup("inner", [KeyError("a")])]),
}


class Failing(paxos.Replicated):
    calls: int = 0

    @paxos.command(raises=Exception)
    def anything(self, name: str) -> None:
        self.calls += 1
        raise ERRORS[name]()

    @paxos.command(raises=tuple(type(make()) for make in ERRORS.values()))  # type: ignore[misc]
    def named(self, name: str) -> None:
        self.calls += 1
        raise ERRORS[name]()

    @paxos.command(raises=(StopIteration, ValueError))
    def odd(self, name: str) -> None:
        if name == "validation":
            Seat.model_validate({"row": "x"})
        raise StopIteration(1) if name == "stop" else ValueError(len, 2)


def content(error: BaseException) -> object:
    names = ("code", "unset", "errno", "strerror", "filename", "filename2", "reason", "start")
    found = {name: getattr(error, name) for name in names if hasattr(error, name)}
    members = [*map(content, getattr(error, "exceptions", ()))]
    return type(error), str(error), repr(error.args), vars(error), found, members


@pytest.mark.parametrize("name", ERRORS)
def test_a_declared_exception_reaches_the_caller_exactly(name: str) -> None:
    for call in (Failing.named(name), Failing.anything(name)):
        with pytest.raises(type(ERRORS[name]())) as caught:
            applied(Failing(), call)
        assert content(caught.value) == content(ERRORS[name]())


def test_a_part_of_an_exception_that_cannot_be_sent_arrives_as_text() -> None:
    with pytest.raises(ValueError, match="len") as caught:
        applied(Failing(), Failing.odd("function"))
    assert caught.value.args == (repr(len), 2)
    with pytest.raises(ValueError, match="1 validation error for Seat"):
        applied(Failing(), Failing.odd("validation"))


@pytest.mark.parametrize("error_type", [BaseException, KeyboardInterrupt, SystemExit, type("Quit", (SystemExit,), {})])
def test_an_exception_that_ends_a_process_cannot_be_declared(error_type: Any) -> None:
    """It would leave the event loop of the caller's node in the middle of an instance."""
    with pytest.raises(TypeError, match=f"raises={error_type.__name__}: .*derived from Exception"):
        paxos.command(raises=(ValueError, error_type))


def test_no_exception_stops_a_node_or_makes_a_call_hang(tmp_path: Path) -> None:
    serve = f"unix:{tmp_path}/s"

    async def story(c: Cluster) -> None:
        async with paxos.connect(serve, timeout=DEADLINE) as client, asyncio.timeout(DEADLINE):
            for call in (c.nodes[1].propose, c.nodes[1].execute, client.execute):
                for name, make in ERRORS.items():
                    with pytest.raises(type(make())) as caught:
                        await call(Failing.named(name))
                    assert content(caught.value) == content(make())
                with pytest.raises(RuntimeError, match="StopIteration"):
                    await call(Failing.odd("stop"))
        assert (await c.nodes[1].status()).alarms == {}

    run(tmp_path, story, machine=Failing, count=1, serve=serve)


# -- queries


class Votes(paxos.Replicated):
    votes: paxos.Table[int, defaultdict[str, int]]

    def __init__(self) -> None:
        self.votes[0] = defaultdict(int)

    @paxos.command
    def vote(self, name: str) -> int:
        self.votes[0][name] += 1
        return len(self.votes[0])

    @paxos.query
    def count(self, name: str) -> int:
        return self.votes[0][name]

    @paxos.query
    def cheat(self) -> int:
        return self.vote("me")


def test_a_query_does_not_change_the_state() -> None:
    async def story(world: SimCluster) -> None:
        with pytest.raises(TypeError, match=r"the query Votes\.cheat calls the command vote"):
            await world.node(1).read(Votes.cheat())
        assert await world.node(1).read(Votes.count("nobody")) == 0
        assert await world.node(1).execute(Votes.vote("tea")) == 1
        await world.settle()

    with SimCluster(Votes) as world:
        world.run(story(world))


# -- *args, **kwargs, views and iterators


class Tags(paxos.Replicated):
    tags: paxos.Table[int, dict[str, Any]]

    def __init__(self) -> None:
        self.tags[0] = {"b": 1, "a": 2}

    @paxos.command
    def echo(self, first: int, /, second: int = 2, *more: int, last: int = 0, **named: int) -> object:
        return first, second, more, last, named

    @paxos.command
    def view(self, name: str, **tags: Any) -> Any:
        self.tags[0] |= tags
        return types.MappingProxyType(self.tags[0]) if name == "proxy" else getattr(self.tags[0], name)()

    @paxos.query
    def names(self) -> Iterator[str]:
        yield from self.tags[0]

    @paxos.query
    def endless(self) -> Iterator[int]:
        return itertools.repeat(0)


def test_args_and_kwargs_arrive_as_in_a_plain_call() -> None:
    calls: list[tuple[tuple[int, ...], dict[str, int]]] = [
        ((1,), {}), ((1, 3, 4, 5), {}), ((1,), {"z": 1, "last": 2, "second": 3, "more": 4, "named": 5, "a b": 6}),
        ((1, 2, 3, 4, 5), {"first": 6}),
    ]  # fmt: skip
    for values, named in calls:
        assert repr(applied(Tags(), Tags.echo(*values, **named))) == repr(Tags().echo(*values, **named))
    with pytest.raises(paxos.InvalidValue, match=r"more\[0\] must be int"):
        Tags.echo(1, 2, "3")  # type: ignore[arg-type]


def test_a_key_in_kwargs_that_python_would_refuse_stops_no_node() -> None:
    with pytest.raises(paxos.InvalidValue, match="without name, self"):
        Tags.view("keys", **{"self": 1})
    forged = Tags.view("keys", nama=1).data.replace(b"nama", b"name")
    with pytest.raises(paxos.InvalidValue, match="without name, self"):
        paxos.Command.decode(Tags, forged)


@pytest.mark.parametrize("name", ["keys", "values", "items", "proxy"])
def test_a_view_arrives_as_a_view_of_a_copy_and_its_content_is_compared(name: str) -> None:
    machine = Tags()
    view = applied(machine, Tags.view(name))
    machine.tags.clear()
    assert repr(view) == repr(Tags().view(name))


def test_an_iterator_of_a_query_is_run_at_once_and_must_end() -> None:
    machine = Tags()
    names: Any = machine.read(Tags.names())
    machine.tags.clear()
    assert (next(names), list(names)) == ("b", ["a"])
    with pytest.raises(TypeError, match="its result yields more than 10,000,000 items"):
        machine.read(Tags.endless())
