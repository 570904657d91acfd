"""``group.tables``: rows are read and changed without the methods of their class."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, override

import pytest

import paxos
from drawn_values import module_of
from paxos.recipes import Counter
from paxos.testing import SimCluster
from paxos.typed.table_calls import PAGE_BYTES, add_table_calls


@dataclass
class User:
    email: str
    town: str = "Rome"
    scores: list[float] = field(default_factory=list)


@dataclass
class Author(User):
    books: int = 0


class Blog(Counter):
    users: paxos.Table[int, User]
    by_email = paxos.Index[User]("users", "email", unique=True)
    by_town = paxos.Index[User]("users", "town")
    notes: paxos.Table[int | None, bytes | None]
    deadlines: paxos.Table[float, None]
    last_id: int = 0
    title: str

    def __init__(self) -> None:
        super().__init__()
        self.title = "new"

    @paxos.command
    def join(self, email: str) -> int:
        self.last_id += 1
        self.users[self.last_id] = User(email)
        return self.last_id

    @override
    def validate(self, value: bytes) -> None:
        paxos.Command.decode(Blog, value)  # raises for a built-in command

    def wake_at(self) -> float | None:
        return next(iter(self.deadlines), None)

    def wake(self) -> None:
        self.deadlines.clear()


Story = Callable[[Any, Any], Awaitable[None]]


def at_node_and_client(story: Story) -> Callable[..., None]:
    """Runs a story with a group and its tables, which have the users a, b and c."""

    @pytest.mark.parametrize("where", ["node", "client"])
    def test(where: str) -> None:
        async def main() -> None:
            group = cluster.node(2) if where == "node" else await cluster.connect()
            await group.execute_many([Blog.join(each) for each in "abc"])
            await story(group, group.tables(Blog))

        with SimCluster(Blog, seed=1, max_value=2 * PAGE_BYTES) as cluster:
            cluster.run(main())

    return test


def keys(rows: list[paxos.Row]) -> list[Any]:
    return [row.key for row in rows]


@at_node_and_client
async def test_rows_are_read_by_key_and_by_range(group: Any, tables: Any) -> None:
    row = await tables.get("by_email", "b")
    assert (row.table, row.key, row.value, row.index_key) == ("users", 2, User("b"), "b")
    assert row == await tables.get("users", 2) == await tables.get("by_town", ("Rome", 2))
    assert await tables.get("users", 9) is await tables.get("by_email", "z") is None
    assert (await tables.get("last_id")).value == await tables.count("users") == await tables.count("by_town") == 3
    assert keys(await tables.page("users", start=2, stop=3)) == keys(await tables.page("by_email", prefix="b")) == [2]
    assert keys(await tables.page("by_email", after="a")) == [2, 3]
    for name in "users", "by_email", "by_town":
        first = await tables.page(name, reverse=True, limit=2)
        assert first[1] == row
        assert keys(await tables.page(name, reverse=True, after=first[-1])) == [1]
        assert [each.key async for each in tables.scan(name)] == [1, 2, 3]
    with pytest.raises(paxos.InvalidValue, match=r"no table, index or attribute 'user'\. It has .*users"):
        await tables.get("user", 1)
    with pytest.raises(TypeError, match=r"the keys of Blog\.users are `int`"):
        await tables.get("users", "1")
    with pytest.raises(TypeError, match="Read it with get"):
        await tables.page("last_id")
    with pytest.raises(paxos.ConfigError, match="use scan"):
        await tables.page("users", limit=1001)
    with pytest.raises(paxos.InvalidValue, match="read from by_email"):
        await tables.page("by_email", after=await tables.get("users", 1))


@at_node_and_client
async def test_a_page_goes_on_after_a_large_row_with_the_key_none(group: Any, tables: Any) -> None:
    await tables.change(tables.to_insert("notes", None, bytes(PAGE_BYTES)), tables.to_insert("notes", 0, None))
    assert keys(rows := await tables.page("notes")) == [None, 0]
    assert keys(await tables.page("notes", after=rows[0])) == [0]
    assert keys(await tables.page("notes", after=rows[0], reverse=True)) == []
    assert (await tables.get("notes", 0)).value is None
    assert [row.key async for row in tables.scan("notes")] == [None, 0]
    assert [row.key async for row in tables.scan("notes", reverse=True)] == [0, None]


@at_node_and_client
async def test_changes_are_one_transaction_and_a_key_repeats_none(group: Any, tables: Any) -> None:
    a, b, c = await tables.page("users")
    b.value.email = "a"
    changes = [a.to_update(email="b"), b.to_put(b.value), c.to_delete(), (await tables.get("last_id")).to_put(7)]
    for _ in range(2):
        await tables.change(*changes, tables.to_insert("users", 7, Author("d", scores=[math.nan])), key="k")
    assert keys(await tables.page("by_email")) == [2, 1, 7]
    await tables.change((await tables.get("users", 7)).to_update(books=2), (await tables.get("title")).to_put("old"))
    assert (await tables.get("users", 7)).value.books == 2
    assert await group.execute(Blog.join("e")) == 8


@at_node_and_client
async def test_a_change_overwrites_no_newer_write(group: Any, tables: Any) -> None:
    (a, b, c), last_id = await tables.page("users"), await tables.get("last_id")
    await tables.change(a.to_update(town="Oslo"), b.to_delete())
    await group.execute(Blog.join("d"))
    before = await tables.page("users")
    for stale, text in [
        (a.to_delete(), r"users\[1\] has another value"),
        (b.to_update(town="Bern"), r"users\[2\] was deleted"),
        (tables.to_insert("users", 4, User("e")), r"users\[4\] exists already"),
        (last_id.to_put(0), "last_id has another value"),
    ]:
        with pytest.raises(paxos.RowChanged, match=text):
            await tables.change(c.to_delete(), stale)
    assert await tables.page("users") == before


@at_node_and_client
async def test_a_bad_change_changes_nothing(group: Any, tables: Any) -> None:
    a, _, c = before = await tables.page("users")
    last_id = await tables.get("last_id")
    for bad, text in [
        (a.to_update(scores=[1.0, "x"]), r"users\[1\]\.scores\[1\] is .* must be float"),
        (a.to_put({"email": "z"}), "must be User"),
        (a.to_put(None), "must be User"),
        (a.to_put(object()), "object"),
        (a.to_update(email="b"), "by_email is unique"),
        (c.to_delete(), "two changes"),
        (last_id.to_put("1"), "last_id is .* must be int"),
        (last_id.to_delete(), "cannot be deleted"),
        (tables.to_insert("users", "9", User("z")), "the keys of"),
        (tables.to_insert("deadlines", math.nan, None), "the keys of"),
        (tables.to_insert("by_email", "z", User("z")), "is an index"),
        (tables.to_insert("_totals", "visits", 1), "belongs to the recipe Counter"),
    ]:
        with pytest.raises(paxos.InvalidValue, match=text):
            await tables.change(c.to_delete(), bad)
    assert await tables.page("users") == before


@at_node_and_client
async def test_a_timer_sees_a_change(group: Any, tables: Any) -> None:
    await tables.change(tables.to_insert("deadlines", 0.0, None))
    for _ in range(1000):
        if not await tables.count("deadlines"):
            return
    pytest.fail("the timer has not run")


@at_node_and_client
async def test_a_page_of_an_import_overwrites_only_if_told(group: Any, tables: Any) -> None:
    rows = [(1, User("a")), (4, User("d")), (2, User("b", "Oslo"))]
    refused = await tables._load("users", rows, overwrite=False, dry=False)
    assert refused.problem == (2, "Blog.users[2] exists with another value")
    for dry in True, False:
        assert await tables._load("users", rows, overwrite=True, dry=dry) == (1, 1, 1, None)
    assert await tables._load("users", rows, overwrite=False, dry=False) == (0, 0, 3, None)
    refused = await tables._load("users", [(5, User("a"))], overwrite=True, dry=True)
    assert refused.problem == (0, "Blog.by_email is unique, and Blog.users[1] has 'a'")
    assert await tables._load("title", [(None, "old")], overwrite=False, dry=False) == (1, 0, 0, None)
    assert (await tables._load("title", [(None, "older")], overwrite=False, dry=False)).problem


@at_node_and_client
async def test_plain_bytes_are_no_built_in_call(group: Any, tables: Any) -> None:
    change = add_table_calls(Blog)["change"]([("users", 9, None, False, User("z"))]).data
    query = add_table_calls(Blog)["count"]("users", "").data
    call: Any
    for call in [
        lambda: paxos.Command.decode(Blog, change),
        lambda: group.execute(change),
        lambda: group.execute(change, key="k"),
        lambda: group.execute(b"no call", key="k"),
        lambda: group.execute_many([change]),
        lambda: group.propose(change),
        lambda: group.propose_many([change]),
        lambda: group.read(query),
        lambda: group.read_many([query]),
        lambda: group.execute_many([Blog.join("y"), change]),
        lambda: group.read_many([Blog._carry(1), query]),
    ]:
        with pytest.raises(paxos.InvalidValue, match="name of a method"):
            await call()
    assert await tables.count("users") == 3


@at_node_and_client
async def test_only_one_of_two_changes_in_a_write_set_wins(group: Any, tables: Any) -> None:
    row, last_id = await tables.get("users", 1), await tables.get("last_id")
    for rivals in [row.to_update(town="Oslo"), row.to_delete()], [last_id.to_put(8), last_id.to_put(9)]:
        outcomes = await asyncio.gather(*map(tables.change, rivals), return_exceptions=True)
        assert {*map(type, outcomes)} == {type(None), paxos.RowChanged}


def test_each_state_machine_of_a_placed_group_has_its_own_tables() -> None:
    async def main() -> None:
        group = await (await cluster.connect(1, 2, 3)).create_group("blogs", kind="two", voters=[3])
        first, second = group.tables(Blog, machine=0), group.tables(Blog, machine=1)
        await second.change(second.to_insert("users", 1, User("a")))
        assert (await first.count("users"), await second.count("users")) == (0, 1)

    with SimCluster(Counter, kinds={"two": {0: Blog, 1: Blog}}, seed=1) as cluster:
        cluster.run(main())


SOURCE = """
import attrs, msgspec, pydantic, paxos
from dataclasses import dataclass
from typing import *

{style}
    total: int
    {field}

class Shop(paxos.Replicated):
    orders: paxos.Table[int, Order]
    {body}
    @paxos.command
    def nothing(self) -> None: ...
"""
FROZEN = "@dataclass(frozen=True, slots=True)\nclass Order:"


@pytest.mark.parametrize(
    "style",
    [
        FROZEN,
        "@attrs.frozen\nclass Order:",
        "class Order(msgspec.Struct, frozen=True):",
        "class Order(pydantic.BaseModel, frozen=True):",
        "class Order(NamedTuple):",
        "class Order(TypedDict):",
    ],
)
def test_each_style_of_row_is_updated_and_checked(style: str) -> None:
    code = module_of(SOURCE.format(style=style, field="note: str", body=""))

    async def main(tables: Any) -> None:
        await tables.change(tables.to_insert("orders", 1, code.Order(total=1, note="kept")))
        row = await tables.get("orders", 1)
        for name, text in ("total", "must be int"), ("totl", "totl"):
            with pytest.raises(paxos.InvalidValue, match=text):
                await tables.change(row.to_update(**{name: "2"}))
        await tables.change(row.to_update(total=2))
        assert (await tables.get("orders", 1)).value == code.Order(total=2, note="kept") != row.value

    with SimCluster(code.Shop, seed=1) as cluster:
        cluster.run(main(cluster.node(1).tables(code.Shop)))


@pytest.mark.parametrize("value", [None, 1, "a", (1,), [1], {1}, 1j])
def test_a_value_without_fields_is_not_updated(value: object) -> None:
    with pytest.raises(paxos.InvalidValue, match="to_put"):
        paxos.Row("things", 1, value, b"").to_update(value=2)


def test_an_older_release_erases_no_field() -> None:
    body = "best: Order | None = None"
    old = module_of(SOURCE.format(style=FROZEN, field="", body=body))
    new = module_of(SOURCE.format(style=FROZEN, field="net: int = 0", body=f"{body}; more: paxos.Table[int, int]"))

    async def both(tables: Any) -> list[Any]:
        return [await tables.get("orders", 1), await tables.get("best")]

    async def deploy(code: Any) -> Any:
        for node in 1, 2, 3:
            await (await cluster.deploy(node, code.Shop)).wait_ready()
        return cluster.node(1).tables(code.Shop)

    async def main() -> None:
        tables: Any = cluster.node(1).tables(new.Shop)
        with pytest.raises(paxos.VersionRefused, match="has no more"):
            await tables.change(tables.to_insert("more", 1, 1))
        tables, order = await deploy(new), new.Order(1, 4)
        await tables.change(tables.to_insert("orders", 1, order), (await tables.get("best")).to_put(order))
        tables = cluster.node(1).tables(old.Shop)
        changes = [row.to_update(total=2) for row in await both(tables)]
        for change in changes:
            with pytest.raises(paxos.VersionRefused, match=r"would lose a value of Order\.net"):
                await tables.change(change)
        await (await deploy(old)).change(*changes)  # the checksums hold in each release
        assert [row.value for row in await both(await deploy(new))] == [new.Order(2, 4)] * 2

    with SimCluster(old.Shop, seed=1) as cluster:
        cluster.run(main())


def test_the_check_of_an_import_meets_an_index_that_the_leader_lacks() -> None:
    index = "by_total = paxos.Index[Order]('orders', 'total', unique=True)"
    old, new = (module_of(SOURCE.format(style=FROZEN, field="", body=body)) for body in ("", index))

    async def main() -> None:
        tables: Any = cluster.node(1).tables(old.Shop)
        await tables.change(tables.to_insert("orders", 1, old.Order(7)))
        await (await cluster.deploy(3, new.Shop)).wait_ready()
        await cluster.crash(3)
        with pytest.raises(paxos.DuplicateKey):
            await tables._load("orders", [(2, old.Order(7))], overwrite=False, dry=True)
        assert (await tables._load("orders", [(2, old.Order(8))], overwrite=False, dry=True)).new == 1
        await tables.change(tables.to_insert("orders", 3, old.Order(8)))  # the check has left no entry

    with SimCluster(old.Shop, seed=1) as cluster:
        cluster.run(main())
