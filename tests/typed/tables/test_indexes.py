"""Declared indexes (rule 79), and pages. test_index_model.py has the random programs."""

import asyncio
import copy
import io
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster
from paxos.typed.releases.eligibility import RECHECK_SECONDS
from paxos.typed.tables._transaction import TRANSACTIONS, store_of
from paxos.typed.tables.stored import held_by, read_state, write_state
from paxos.typed.tables.view import view_of
from releases import roll
from two_releases import FROZEN, MUTABLE, modules, moved, releases

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclass
class Order:
    customer: str
    invoice: str | None = None
    placed: datetime | None = None
    size: tuple[float, ...] = ()


class Plain(paxos.Replicated):
    emits = int
    orders: paxos.Table[int, Order]

    @paxos.command
    def place(self, number: int, order: Order) -> None:
        self.orders[number] = order
        self.emit("placed", number)


class Shop(Plain):
    by_customer = paxos.Index[Order]("orders", "customer", "placed")
    by_invoice = paxos.Index[Order]("orders", "invoice", unique=True)
    by_both = paxos.Index[Order]("orders", "size", "invoice", unique=True)

    @paxos.query
    def items(self) -> Any:
        return self.by_invoice


def run(shop: Shop, code: Any) -> Any:
    return TRANSACTIONS[id(shop)].run(shop, code)


@pytest.fixture
def shop() -> Shop:
    shop = Shop()
    shop.orders.update({1: Order("bob", "A-1", NOON), 2: Order("ada", "B-2"), 3: Order("ada")})
    return shop


def test_the_keys_of_an_index(shop: Shop) -> None:
    assert [*shop.by_customer] == [("ada", None, 2), ("ada", None, 3), ("bob", NOON, 1)]
    assert [*reversed(shop.by_both)] == [((), "B-2"), ((), "A-1")]
    assert shop.by_customer["bob", NOON, 1] == shop.by_both[(), "A-1"] == shop.by_invoice["A-1"] == shop.orders[1]
    assert [*shop.by_invoice.keys(prefix="B")] == ["B-2"]
    assert shop.by_invoice.get("B") is None
    assert [each in shop.by_invoice.keys(after="A-1") for each in ("A-1", "B-2", None)] == [False, True, False]
    assert copy.deepcopy(shop).by_customer == shop.by_customer
    assert repr(shop.by_invoice).startswith("Index({'A-1': Order(")


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("shop.by_customer['ada']", r"\(customer, placed, the key in orders\).*Only prefix="),
        ("shop.by_customer.keys(after=('ada', None))", "no whole key"),
        ("shop.by_customer.keys(prefix='ada')", r"Write \('ada',\)"),
        ("shop.by_customer.keys(prefix=('ada', None, 2))", "only fields"),
        ("shop.by_customer.keys(start=('ada', datetime(2030, 1, 1)))", "time zone"),
        ("shop.by_invoice.keys(prefix=1)", "only a str or bytes"),
        ("shop.by_both.keys(start=((), 'A-1', 1))", "has the length 3"),
        ("shop.by_invoice[1]", "are `invoice`, but 1 is"),
        ("shop.by_invoice['A-1'] = None", "Change orders"),
        ("del shop.by_invoice['A-1']", "Change orders"),
        ("shop.by_invoice = {}", "Change orders"),
        ("shop.orders[3] = Order('cy', placed=datetime(2030, 1, 1))", "`placed` would have a time zone in only some"),
        ("shop.orders[3] = Order('cy', 'C', size=(float('nan'),))", r"by_both cannot sort Shop.orders\[3\].*NaN"),
        ("shop.orders[3] = Order('cy', 'A-1')", r"orders\[1\] and Shop.orders\[3\] would both have .*invoice='A-1'"),
    ],
)
def test_a_mistake_changes_nothing(shop: Shop, code: str, error: str) -> None:
    before = shop.digest(), [each.rows.zones for each in store_of(shop.orders).indexes]
    for call in (lambda shop, code: code(), run):
        with pytest.raises((TypeError, ValueError, paxos.DuplicateKey), match=error):
            call(shop, lambda: exec(code, globals(), {"shop": shop}))
        assert (shop.digest(), [each.rows.zones for each in store_of(shop.orders).indexes]) == before


def test_a_checkpoint_remembers_the_zones_and_builds_no_index(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.snapshot(stream := io.BytesIO())
    other = Shop()
    with monkeypatch.context() as patch:
        view_of.cache_clear()  # a known codec has the layouts in its cache
        patch.setattr(view_of(Shop, held_by(shop).recorded).codec, "layout_to_read", None)
        other.restore(io.BytesIO(stream.getvalue()))
    with pytest.raises(TypeError, match="time zone"):
        other.place(4, Order("cy", placed=datetime(2030, 1, 1)))
    other.place(1, Order("cy", placed=datetime(2030, 1, 1)))  # replaces the only row with a zone


def test_a_corrupt_index_is_noticed(shop: Shop) -> None:
    pieces: list[bytes] = []
    write_state(held_by(shop), lambda stream: pieces.extend([b"".join(stream), b""]))
    pieces[4:] = [each.replace(b"B-2", b"B-3") for each in pieces[4:]]  # after the head and the table
    with pytest.raises(ValueError, match="checksum"):
        read_state(iter(pieces).__next__)
    before, entries = shop.digest(), store_of(shop.orders).indexes[-1].rows
    entries.swap(entries.before(None)[0], None)
    assert shop.digest() != before
    with pytest.raises(SystemError, match="lacks the entry"):
        del shop.orders[2]


def test_new_rules_for_a_time_zone_leave_no_entry_behind(shop: Shop) -> None:
    store = store_of(shop.orders)
    store.rows.swap(store.encoded(1), store.codec.encode_row(Order("bob", "A-1", NOON + timedelta(hours=1))))
    del shop.orders[1]
    assert [*shop.by_customer] == [("ada", None, 2), ("ada", None, 3)]


def test_a_long_command_releases_its_rows_and_is_undone(shop: Shop) -> None:
    def fill() -> None:
        for number in range(4, 3000):
            shop.orders[number] = Order("cy", str(number), size=(number,))
        for order in shop.by_customer.values(prefix=("cy",)):
            order.customer = "dan"
        assert len(shop.by_customer.keys(prefix=("dan",))) == 2996
        store = store_of(shop.orders)
        assert store.codec.decode_row(store.rows.get(store.encoded(4))).customer == "dan"
        shop.orders[5].invoice = "A-1"

    before = shop.digest()
    with pytest.raises(paxos.DuplicateKey):
        run(shop, fill)
    assert shop.digest() == before


def test_another_thread_finds_no_row_under_a_wrong_key(shop: Shop) -> None:
    def hand_over() -> object:
        shop.orders[1].customer = "ada"
        assert len(shop.by_customer.keys(prefix=("ada",))) == 3
        with ThreadPoolExecutor() as pool:
            return pool.submit(lambda: [each.customer for each in shop.by_customer.values(prefix=("ada",))]).result()

    assert run(shop, hand_over) == ["ada", "ada"]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("hint", "keys"),
    [("str", ["", "a", "a\0", "ab"]), ("tuple[int, ...]", [(), (1,), (1, 0), (2,)]), ("bytes", [b"\xff", b"\xff\xff"])],
)
def test_after_continues_in_either_direction(hint: str, keys: list[Any], reverse: bool) -> None:
    (machine := releases(f"class M(paxos.Replicated):\n    rows: paxos.Table[{hint}, None]")[0]()).rows.update(
        dict.fromkeys(keys)
    )
    keys = sorted(keys, reverse=reverse)
    for at, key in enumerate([None, *keys]):
        assert [*machine.rows.keys(after=key, reverse=reverse)] == keys[at:]


SOURCE = """
{style}
    {fields}

class M(paxos.Replicated):
    orders: paxos.Table[int, {row}]
    {index}

    @paxos.command
    def add(self, number: int, name: Any) -> None:
        self.orders[number] = Order(name=name)
{more}
"""
UNIQUE = "by_name = paxos.Index('orders', 'name', unique=True)"


def source(**parts: str) -> str:
    return SOURCE.format(
        **{"style": MUTABLE[0], "fields": "name: str", "row": "Order", "index": UNIQUE, "more": ""} | parts
    )


def filled(cls: Any, names: Any) -> Any:
    machine = cls()
    for number, name in enumerate(names):
        machine.add(number, name)
    return machine


@pytest.mark.parametrize(
    ("parts", "error"),
    [
        ({"index": "a = paxos.Index('order', 'name')"}, "M.a needs the table 'order', but the class has orders"),
        ({"index": "a = paxos.Index('orders', 'nam')"}, "M.a needs the field 'nam'.*: name"),
        ({"index": "a = paxos.Index('orders')"}, "names of a table and of fields"),
        ({"index": "a = paxos.Index('orders', lambda row: 1)"}, "names of a table and of fields"),
        ({"index": "a: paxos.Index[Order]"}, "unannotated"),
        ({"index": "a: Any = paxos.Index('orders', 'name')"}, "unannotated"),
        ({"fields": "name: list[str]"}, r"a key cannot be `list\[str\]`"),
        (
            {"style": "class Order(pydantic.BaseModel, use_enum_values=True):", "fields": "name: http.HTTPMethod"},
            "Remove use_",
        ),
        *[({"row": each}, ": none") for each in ("int", "Any", "Order | None", "dict[str, str]", "Decimal")],
    ],
)
def test_a_wrong_declaration_is_refused_at_once(parts: dict[str, str], error: str) -> None:
    with pytest.raises(TypeError, match=error):
        releases(source(**parts))


def test_a_checked_type_of_pydantic_is_a_key() -> None:
    cls, _ = releases(source(style="class Order(pydantic.BaseModel):", fields="name: pydantic.AwareDatetime | None"))
    assert [*filled(cls, [NOON, None]).by_name] == [NOON]


def test_no_key_follows_the_largest_one() -> None:
    names = modules(source(fields="name: uuid.UUID"))[0]
    last = names["uuid"].UUID("f" * 32)
    assert not filled(names["M"], [last]).by_name.keys(after=last)


@pytest.mark.parametrize("style", [*MUTABLE, *FROZEN, "class Order(TypedDict):"])
def test_a_release_builds_an_index_and_a_rollback_drops_it(style: str) -> None:
    old, new = releases(source(style=style, index=f"«→{UNIQUE}»"))
    machine = moved(filled(old, "ba"), new)
    assert ([*machine.by_name], machine.digest()) == (["a", "b"], filled(new, "ba").digest())
    assert moved(machine, old).digest() == filled(old, "ba").digest()
    with pytest.raises(TypeError, match=r"2 of 3 rows .*orders\[0\] and orders\[2\]"):
        moved(filled(old, "aba"), new)


def test_an_enum_in_an_index_may_get_members_and_names() -> None:
    for mark, members, names in ("", "C = 0; B = 1; A = 2", "BA"), ("@paxos.stored_as(C='A')", "C = 1; B = 2", "CB"):
        style = f"«→{mark}»\nclass Name(enum.IntEnum): «A = 1; B = 2→{members}»\n{MUTABLE[0]}"
        old, new = modules(source(style=style, fields="name: Name"))
        machine = moved(filled(old["M"], old["Name"]), new["M"])
        assert [machine.by_name[each].name.name for each in machine.by_name] == [*names]


def test_an_index_follows_the_values_of_members_in_an_int_field() -> None:
    style = f"class Rank(enum.IntEnum): LOW = 1; HIGH = «2→3»\n{MUTABLE[0]}"
    old, new = modules(source(style=style, fields="name: int; rank: Rank | None = None"))
    assert [*moved(filled(old["M"], old["Rank"]), new["M"]).by_name] == [1, 3]


@pytest.mark.parametrize("body", ["name = property(len)", "name = functools.partialmethod(len)"])
def test_a_subclass_must_store_the_field(body: str) -> None:
    cls, _ = releases(source(fields=f"name: str\nclass Gift(Order):\n    {body}"))
    with pytest.raises(TypeError, match=r"Gift\.name, which is not stored"):
        cls()


def test_subclasses_of_index_and_dict_keep_rows_unique() -> None:
    style = "class Unique(paxos.Index): pass\nclass Order(TypedDict):"
    machine = filled(releases(source(style=style, index=UNIQUE.replace("paxos.Index", "Unique")))[0], "a")
    with pytest.raises(paxos.DuplicateKey):
        machine.orders[1] = OrderedDict(name="a")


def test_an_index_has_one_name() -> None:
    with pytest.raises(TypeError, match="is the index by_invoice"):
        Shop.by_invoice.__set_name__(Shop, "other")


def test_duplicates_refuse_a_class_and_then_their_calls() -> None:
    async def story() -> None:
        for number in 1, 2:
            await cluster.execute(Plain.place(number, Order("ada", "A")))
        node = await cluster.deploy(1, Shop)
        with pytest.raises(paxos.SchemaDiffers, match="is unique"):
            await node.wait_ready(timeout=20)
        await node.execute(Shop.place(2, Order("ada", "B")))
        await asyncio.sleep(2 * RECHECK_SECONDS)
        await node.wait_ready(timeout=20)
        await roll(cluster, Shop, nodes=[2, 3])
        for at, caller in enumerate([cluster, node, await cluster.connect()]):
            calls = Shop.place(3, Order("cy", "A", size=(1,))), Shop.place(4 + at, Order("cy", str(at)))
            error, result = await asyncio.gather(*map(caller.execute, calls), return_exceptions=True)
            assert (type(error), error.index, error.key, result) == (paxos.DuplicateKey, "by_invoice", "A", None)
        assert [*await node.read(Shop.items())] == ["0", "1", "2", "A", "B"]
        assert (await node.status()).alarms == {"wrong-code": 1}

    with SimCluster(Plain) as cluster:
        cluster.run(story())
