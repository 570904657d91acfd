"""Generic aliases, defaults of type parameters, sentinels, extra items, frozendict and lazy imports, and unknown annotations."""

import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import paxos
from paxos.offline.exports._columns import Columns
from paxos.offline.exports._json_reader import JsonReader
from paxos.offline.exports._json_writer import JsonWriter
from paxos.offline.exports.exact_json import parse_json
from paxos.offline.exports.header import MachineHeader
from paxos.offline.json_data import to_json
from paxos.testing import SimCluster
from paxos.typed.codec.class_codec import ClassCodec, TolerantCodec
from paxos.typed.codec.errors import Malformed, Unknown
from paxos.typed.releases.schema import declarations_of
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.stored import held_by
from two_releases import machine_text, module, moved, releases, run, upgraded

NEW = pytest.mark.python315
FUTURE = "from __future__ import annotations\n"
TYPES = """
from datetime import date
from typing_extensions import Sentinel, TypedDict
UNSET, OTHER, DAY = Sentinel("UNSET"), Sentinel("<other>"), date(2027, 1, 2)
@dataclass(frozen=True)
class Order:
    item: str
@dataclass
class Patch:
    due: date | UNSET = UNSET
@dataclass
class Box[T = Order]:
    content: T
@dataclass
class Crate[T: "Order"]:
    content: T
class Page[T](pydantic.BaseModel):
    first: T
class Dates(TypedDict, extra_items="date"):
    name: str
class MoreDates(Dates):
    born: date
class Closed(TypedDict, closed=True):
    name: str
type Many[T] = list[T]
type Swapped[K, V] = dict[V, K]
type Ints[T = int] = list[T]
type Pair[K, V = list[K]] = tuple[K, V]
type Same[T] = T
type Maybe[T] = Annotated[T, "a note"] | None
type Tree[T] = T | list[Tree[T]]
type Nest[T] = T | tuple[Nest[list[T]]]
type Row[K, *Ts] = tuple[K, *Ts]
type Pages[T] = list[Page[T]]
type Json = int | list[Json]
type ById[V] = paxos.Table[int, V]
"""
STORE = """
class M(paxos.Replicated):
    rows: ById[{0}]
    @paxos.command
    def put(self, row: {0}) -> {0}:
        self.rows[1] = row
        return row
    @paxos.query
    def get(self) -> {0}:
        return self.rows[1]
    from two_releases import run
"""
#: An annotation, a value that fits it, and one that does not.
CASES = [
    ("Order", "Order('tea')", "'tea'"),
    ("Many[int]", "[1]", "['tea']"),
    ("Many[Many[date]]", "[[DAY]]", "[[1]]"),
    ("tuple[Many[int], Many[str]]", "([1], ['a'])", "([1], [1])"),
    ("Swapped[int, str]", "{'a': 1}", "{1: 'a'}"),
    ("Ints", "[1]", "['a']"),
    ("Ints[str]", "['a']", "[1]"),
    ("Pair[int]", "(1, [2])", "(1, ['a'])"),
    ("Same[Order]", "Order('tea')", "1"),
    ("Maybe[date]", "DAY", "1"),
    ("Tree[int]", "[1, [[2]]]", "[1, [['a']]]"),
    ("Nest[int]", "([1],)", "'a'"),
    ("Row[int, str, date]", "(1, 'a', DAY)", "(1, 'a', 2)"),
    ("Pages[int]", "[Page[int](first=1)]", "[1]"),
    ("Json", "[1, [2]]", "[['a']]"),
    ("Box", "Box(Order('tea'))", "Order('tea')"),
    ("Box[int]", "Box(1)", "1"),
    ("Crate", "Crate(Order('tea'))", "Crate(1)"),
    ("LiteralString", "'a'", "1"),
    ("str | UNSET", "UNSET", "[5]"),
    ("str | UNSET | None", "'UNSET'", "OTHER"),
    ("list[OTHER | UNSET]", "[OTHER, UNSET]", "[None]"),
    ("set[int | Literal[UNSET]]", "{1, UNSET}", "{'a'}"),
    ("Patch", "Patch()", "Patch(1)"),
    ("Dates", "{'name': 'a', 'due': DAY}", "{'name': 'a', 'due': 1}"),
    ("MoreDates", "{'name': 'a', 'born': DAY, 'due': DAY}", "{'name': 'a', 'born': DAY, 1: DAY}"),
    ("Closed", "{'name': 'a'}", "{'name': 'a', 'due': DAY}"),
    pytest.param("frozendict[str, date]", "frozendict(b=DAY, a=DAY)", "{'a': DAY}", marks=NEW),
    pytest.param("frozendict[Order, list[int]]", "frozendict({Order('a'): [1]})", "frozendict(a=[1])", marks=NEW),
    pytest.param("frozenset[frozendict[int, int]]", "frozenset([frozendict({1: 2})])", "{1}", marks=NEW),
    pytest.param("dict[frozendict, frozendict]", "{frozendict(a=(1,)): frozendict()}", "{1: 2}", marks=NEW),
]


def store(hint: str, *values: str, more: str = "") -> list[Any]:
    names = module(TYPES + more + STORE.format(hint))
    return [names["M"], *(eval(each, names) for each in values)]


@pytest.mark.parametrize(("hint", "good", "bad"), CASES)
def test_a_value_is_an_argument_a_row_and_a_result(hint: str, good: str, bad: str) -> None:
    async def story() -> None:
        assert await cluster.node(1).execute(cls.put(value), key="once") == value
        await cluster.node(1).admin.checkpoint()
        await cluster.crash(1)
        await cluster.start(1)
        found = await cluster.node(1).read(cls.get())
        assert (type(found), found) == (type(value), value)

    cls, value = store(hint, good)
    with SimCluster(cls, nodes=1, faults="none") as cluster:
        cluster.run(story())


@pytest.mark.parametrize(("hint", "good", "bad"), CASES)
def test_another_value_is_refused(hint: str, good: str, bad: str) -> None:
    cls, value = store(hint, bad)
    with pytest.raises(paxos.InvalidValue, match="the argument row"):
        cls.put(value)
    with pytest.raises(TypeError, match=r"M\.rows\[1\]"):
        run(cls(), f"self.rows[1] = {bad}")


def exported(machine: Any) -> Any:
    rows = store_of(machine.rows)
    return JsonWriter(held_by(machine)).value("rows", rows.rows.get(rows.encoded(1)))


@pytest.mark.parametrize(("hint", "good", "bad"), CASES)
def test_a_value_comes_back_from_an_export(hint: str, good: str, bad: str) -> None:
    cls, value = store(hint, good)
    (machine := cls()).put(value)
    types, data = JsonWriter(held_by(machine)).types, exported(machine)
    reader, columns = JsonReader(cls, MachineHeader({}, [], types.keys, types.fields)), Columns(types, "rows")
    _, from_cells = columns.read(dict(zip(columns.sql_types(), columns.cells(1, data), strict=True)))
    for each in parse_json(msgspec.json.encode(data).decode()), from_cells:
        found = reader.value("rows", each)
        assert (type(found), found) == (type(value), value)


@pytest.mark.parametrize(
    ("hint", "value", "data"),
    [
        ("Many[date]", "[DAY]", ["2027-01-02"]),
        ("Dates", "{'name': 'a', 'due': DAY}", {"name": "a", "due": "2027-01-02"}),
        pytest.param("frozendict[str, date]", "frozendict(a=DAY)", {"a": "2027-01-02"}, marks=NEW),
    ],
)
def test_plain_json_follows_the_annotation(hint: str, value: str, data: object) -> None:
    cls, row = store(hint, value)
    (machine := cls()).put(row)
    assert (exported(machine), JsonReader(cls).value("rows", data)) == (data, row)


def test_extra_items_come_from_further_columns() -> None:
    cls, row = store("Dates", "{'name': 'a', 'due': DAY}")
    columns = Columns((reader := JsonReader(cls)).types, "rows")
    assert [*columns.fields] == ["name"]
    cells = {"id": "1", "name": "a", "due": "2027-01-02", "end": ""}
    assert reader.value("rows", columns.foreign(cells, ["id"], is_csv=True, is_sqlite=False)[1]) == row


def test_an_alias_may_name_the_keys_of_a_table_and_of_an_index() -> None:
    classes = "type Two[T] = tuple[T, T]\n@dataclass\nclass Line:\n    ends: Two[int]"
    body = "rows: paxos.Table[Two[str], Line]; by_ends = paxos.Index('rows', 'ends')"
    run(module(machine_text(classes, body))["M"](), "self.rows['a', 'b'] = Line((1, 2)); assert len(self.by_ends) == 1")


@pytest.mark.parametrize("head", ["M[T = Order](paxos.Replicated)", "M[T](Queue['Order'])"])
def test_a_state_machine_names_classes_in_its_head(head: str) -> None:
    text = machine_text(TYPES, "rows: paxos.Table[int, T]").replace("M(paxos.Replicated)", head)
    run(module(text)["M"](), "self.rows[1] = Order('tea')")


def test_an_unusable_default_is_not_refused() -> None:
    cls, value = store("Lazy[int]", "Lazy(1)", more="@dataclass\nclass Lazy[T = Callable[[], int]]:\n    content: T")
    assert cls().put(value) == value


# -- sentinels


def test_a_sentinel_is_an_attribute_and_a_default() -> None:
    body = "owner: str | UNSET = UNSET\n    @paxos.command\n    def give(self, to: str | UNSET = UNSET) -> None: self.owner = to"
    cls = module(machine_text(TYPES, body))["M"]
    (machine := cls()).give("ada")
    assert moved(machine, cls).owner == "ada"
    machine.give()
    run(moved(machine, cls), "assert self.owner is UNSET")


def test_the_tools_show_a_sentinel_by_its_name() -> None:
    _, value = store("str | UNSET", "UNSET")
    assert to_json([value]) == ["UNSET"]


def test_a_sentinel_needs_an_annotation() -> None:
    cls, value = store("Any", "[UNSET]")
    with pytest.raises(paxos.InvalidValue, match=r"row\[0\] needs the sentinel UNSET"):
        cls.put(value)


def test_a_class_of_the_user_may_have_the_name_sentinel() -> None:
    cls, value = store("sentinel", "sentinel(5)", more="@dataclass\nclass sentinel:\n    a: int")
    assert cls().put(value) == value


def test_a_sentinel_as_a_default_hides_no_class() -> None:
    cls, value = store("Item", "Item(DAY)", more="@dataclass\nclass Item:\n    date: date | UNSET = UNSET")
    assert cls().put(value) == value


# -- unknown annotations


@pytest.mark.parametrize("hint", ["any", "datetime", "5", "[int]", "(int, str)", "tuple[len]", "Optional", "Many[any]"])
@pytest.mark.parametrize(
    ("body", "place"),
    [
        ("a: {} = None", "M.a"),
        ("rows: paxos.Table[int, Item]", "Item.a"),
        ("@paxos.command\n    def put(self, a: {}) -> None: ...", "parameter a of M.put"),
        ("@paxos.query\n    def get(self) -> {}: ...", "result of M.get"),
    ],
)
def test_an_unknown_annotation_is_refused_at_the_start(hint: str, body: str, place: str) -> None:
    classes = f"type Many[T] = tuple[T]\n@dataclass\nclass Item:\n    a: {hint}"
    with pytest.raises((TypeError, paxos.ConfigError), match=rf"{place}.* typing\.Any"):
        module(machine_text(classes, body.format(hint)))["M"]()._paxos_check()


@pytest.mark.parametrize(
    "hint", ["Self | None", "Final", "TypeAlias", "object", "tuple[*Ts]", "Call[[int], int]", "Call[..., int]"]
)
def test_these_annotations_are_understood(hint: str) -> None:
    classes = f"class Call[**P, R]: ...\n@dataclass\nclass Item[*Ts]:\n    a: {hint} = None"
    cls, value = store("Item", "Item()", more=classes)
    assert cls().put(value) == value


def test_an_unknown_annotation_of_an_exception_is_not_refused() -> None:
    classes = "class Why: ...\nclass Oops(Exception):\n    code: ClassVar[int] = 1\n    why: Why"
    names = module(machine_text(classes, "@paxos.command(raises=Oops)\n    def fail(self) -> None: ..."))
    assert paxos.typed.declarations.rules_of(names["M"]).results.by_name["Why"] is names["Why"]


# -- other releases


def rows_of(change: str) -> list[Any]:
    return releases(machine_text(TYPES, f"rows: paxos.Table[int, {change}]"))


@pytest.mark.parametrize(
    ("change", "value"),
    [
        ("«list[Any]→Many[int]»", "['tea']"),
        ("«Any | str→str | UNSET»", "[5]"),
        ("«dict[Any, Any] | None→Swapped[int, str] | None»", "{1: 2}"),
        ("«Any→LiteralString»", "5"),
    ],
)
def test_a_row_stays_readable_if_its_annotation_was_recorded_with_any(change: str, value: str) -> None:
    old, new = rows_of(change)
    run(machine := old(), f"self.rows[1] = {value}")
    run(machine := upgraded(machine, new), f"assert self.rows[1] == {value}")
    with pytest.raises(TypeError, match="must be"):
        run(machine, f"self.rows[2] = {value}")
    run(moved(machine, old), f"assert self.rows[1] == {value}")


def test_a_field_and_a_table_stay_readable_if_they_were_recorded_with_any() -> None:
    classes = TYPES + "@dataclass\nclass Item:\n    tags: «list[Any]→Many[int]»"
    old, new = releases(machine_text(classes, "items: ById[Item]; rows: «paxos.Table[int, Any]→ById[int]»"))
    run(machine := old(), "self.items[1] = Item(['a']); self.rows[1] = 'b'")
    run(upgraded(machine, new), "assert (self.items[1].tags, self.rows[1]) == (['a'], 'b')")


@pytest.mark.parametrize(
    ("change", "value"),
    [
        ("«Many[int]→Many[str]»", "[1]"),
        ("Many[«int | str→int»]", "['a']"),
        ("«str | UNSET→str»", "UNSET"),
        ("«str | UNSET→Any»", "[UNSET][0]"),
        pytest.param("«frozendict | Any→Any»", "[frozendict(a=1)]", marks=NEW),
    ],
)
def test_a_release_that_could_not_read_a_row_is_refused(change: str, value: str) -> None:
    old, new = rows_of(change)
    run(machine := old(), f"self.rows[1] = {value}")
    with pytest.raises(TypeError, match=r"cannot become|would not fit"):
        upgraded(machine, new)


@pytest.mark.parametrize(
    "changed",
    [
        "«, extra_items=int→»):\n a: str",
        ", extra_items=«int→str»):\n a: str",
        ", extra_items=int):\n a: str\n «→b: NotRequired[str]»",
    ],
)
def test_a_release_must_allow_the_stored_extra_items(changed: str) -> None:
    old, new = releases(machine_text(f"{TYPES}class Item(TypedDict{changed}", "rows: ById[Item]"))
    run(machine := old(), "self.rows[1] = {'a': '', 'b': 1}")
    with pytest.raises(TypeError, match=r"cannot become|would not fit"):
        upgraded(machine, new)


# -- frozendict


@NEW
@pytest.mark.parametrize("hint", ["frozendict[str, int]", "Mapping[str, int]"])
def test_a_frozendict_is_an_attribute_and_a_constant(hint: str) -> None:
    cls = module(machine_text("", f"FIRST = frozendict(b=1); rates: {hint} = frozendict()"))["M"]
    run(machine := cls(), "self.rates |= self.FIRST | {'a': 2}")
    assert repr(moved(machine, cls).rates) == "frozendict({'b': 1, 'a': 2})"
    with pytest.raises(TypeError, match="rates"):
        run(machine, "self.rates = frozendict(a=[])")


@NEW
@pytest.mark.parametrize("body", ["a: frozendict[str, list[int]] = frozendict()", "A = frozendict(a=[])"])
def test_a_frozendict_with_mutable_values_is_no_attribute(body: str) -> None:
    with pytest.raises(TypeError, match="can change in place"):
        module(machine_text("", body))["M"]()._paxos_check()


@NEW
@pytest.mark.parametrize("default", ["frozendict()", "field(default_factory=frozendict)"])
def test_a_default_names_frozendict(default: str) -> None:
    cls = store("Item", more=f"@dataclass\nclass Item:\n    tags: Mapping[str, int] = {default}")[0]
    run(machine := cls(), "self.rows[1] = Item(); self.rows[2] = Item(frozendict(a=1))")
    run(moved(machine, cls), "assert [type(each.tags) for each in self.rows.values()] == [frozendict] * 2")


@NEW
def test_a_call_takes_an_unnamed_frozendict_but_a_row_does_not() -> None:
    """A node of Python 3.14 may run the same class, and could not read that row."""
    cls, value = store("Mapping[str, int]", "frozendict(a=1)")
    assert type(cls.put(value).arguments["row"]) is type(value)
    with pytest.raises(TypeError, match="Name frozendict in the annotation"):
        cls().put(value)


@NEW
def test_a_class_of_the_user_may_have_the_name_frozendict() -> None:
    cls, value = store("frozendict", "frozendict(a=1)", more="class frozendict(dict): ...")
    assert type(cls.put(value).arguments["row"]) is type(value)


@NEW
def test_a_frozendict_and_a_sentinel_have_the_bytes_of_a_dict_and_of_a_member() -> None:
    older = "class frozendict(dict):\n    __slots__ = ()\nclass Old(enum.Enum):\n    SENTINEL = 0\nOld.__qualname__ = 'UNSET'\n"
    found = []
    for more, hint, value in ("", "UNSET", "UNSET"), (older, "Old", "Old.SENTINEL"):
        cls, row = store(f"frozendict[str, {hint} | list]", f"frozendict(a={value}, b=[1])", more=more)
        (machine := cls()).put(row)
        rows = store_of(machine.rows)
        found.append((cls.put(row).data, rows.rows.get(rows.encoded(1))))
    assert found[0] == found[1]


@NEW
def test_a_reader_without_frozendict_refuses_it() -> None:
    _, value = store("int", "frozendict(a=[1])")
    data, lacking = ClassCodec([type(value)], {}).encode_result(value), ClassCodec([], {})
    for reader in lacking, TolerantCodec(lacking, ()):
        with pytest.raises(Unknown, match=r"no class 'frozendict'.* 3\.15"):
            reader.decode_result(data)


@NEW
def test_the_values_of_a_frozendict_may_be_shared_cyclic_and_deep() -> None:
    cls = store("frozendict[str, list]")[0]
    deep = "functools.reduce(lambda inner, _: [inner], range(150), [])"
    run(machine := cls(), f"a = []; a.append(frozendict(a=a)); self.rows[1] = frozendict(a=a, b=a, c={deep})")
    run(
        moved(machine, cls),
        f"row = self.rows[1]; assert row['a'] is row['b'] is row['a'][0]['a'] and row['c'] == {deep}",
    )


@NEW
def test_a_change_within_a_frozendict_is_stored() -> None:
    cls = store("frozendict[str, list[int]]")[0]
    run(machine := cls(), "self.rows[1] = frozendict(a=[])")
    run(machine, "self.rows[1]['a'].append(1)")
    assert moved(machine, cls).rows[1] == {"a": [1]}


@NEW
def test_a_frozendict_in_a_call_has_the_limits_of_a_dict() -> None:
    cls, rivals, good = store(
        "frozendict[int, int]",
        "frozendict.fromkeys(range(0, 99 * (2**61 - 1), 2**61 - 1), 0)",
        "frozendict({1: 3, 2: 3})",
    )
    with pytest.raises(paxos.InvalidValue, match="hashes collide"):
        cls.put(rivals)
    codec = ClassCodec([type(good)], {})
    for wrong in b"\x04\x01\x03\x01\x03", b"\x03\x01\x03\x02":
        with pytest.raises(Malformed):
            codec.decode_result(codec.encode_result(good).replace(b"\x04\x01\x03\x02\x03", wrong))


@NEW
def test_the_order_of_a_frozendict_does_not_count_for_a_key() -> None:
    async def story() -> None:
        for each in first, second:
            assert [*await cluster.node(1).execute(cls.put(each), key="once")] == ["a", "b"]

    cls, first, second = store("frozendict", "frozendict(a=1, b=2)", "frozendict(b=2, a=1)")
    with SimCluster(cls, nodes=1, faults="none") as cluster:
        cluster.run(story())


# -- lazy imports

SHOP = """
import dataclasses, paxos
{}
@dataclasses.dataclass
class Item:
    {}
class M(paxos.recipes.Counter):
    rows: paxos.Table[int, Item]
"""


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Imports modules from their sources, and returns the first one."""

    def load(**sources: str) -> Any:
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(source)
            monkeypatch.setitem(sys.modules, name, None)  # so that the end of the test removes it
            del sys.modules[name]
        monkeypatch.syspath_prepend(tmp_path)
        return __import__(next(iter(sources)))

    return load


@NEW
@pytest.mark.parametrize("first", ["", FUTURE])
@pytest.mark.parametrize(
    ("statement", "field"),
    [("import uuid", "uuid: uuid.UUID | None = None"), ("from datetime import date", "date: date = None")],
)
def test_a_lazy_import_gives_the_same_schema(load: Any, first: str, statement: str, field: str) -> None:
    eager = load(eager_shop=first + SHOP.format(statement, field))
    lazy = load(lazy_shop=first + SHOP.format(f"lazy {statement}", field))
    assert declarations_of(lazy.M) == declarations_of(eager.M)


@NEW
def test_lazy_imports_may_form_a_cycle(load: Any) -> None:
    shop = SHOP.format("lazy from prices import Price", "price: Price")
    prices = load(prices="import lazy_shop\nclass Price: ...", lazy_shop=shop)
    assert "class Price" in declarations_of(prices.lazy_shop.M)


@NEW
def test_a_lazy_import_that_fails_is_refused_at_the_start(load: Any) -> None:
    shop = load(lazy_shop=SHOP.format("lazy from absent_prices import Price", "price: Price"))
    with pytest.raises(TypeError, match=r"annotation of Item cannot be read.*absent_prices"):
        declarations_of(shop.M)


# -- the schema is the same on each Python


def test_a_package_may_have_the_name_of_a_newer_standard_one(load: Any) -> None:
    assert "class Item" in declarations_of(load(profiling=SHOP.format("", "a: int")).M)


@pytest.mark.parametrize("first", ["", FUTURE])
def test_an_annotation_for_type_checkers_is_no_part_of_the_state(load: Any, first: str) -> None:
    more = "    later: paxos.Table[int, Later]\n    if TYPE_CHECKING:\n        validate: Absent\nclass Later: ..."
    shop = load(shop=first + SHOP.format("from typing import TYPE_CHECKING", "a: int") + more)
    shop.M()._paxos_check()
    assert "attribute validate" not in declarations_of(shop.M)


def test_a_stored_name_does_not_depend_on_the_unicode_tables() -> None:
    paxos.retired("\U0001faea", "\U000e0fff")  # of Unicode 17, and unassigned
    with pytest.raises(TypeError, match="takes names"):
        paxos.retired("a\nb")
