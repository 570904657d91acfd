"""Only its limit or its range ends a page, and all rows of a page or a scan come from one moment."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster
from paxos.typed.table_calls import PAGE_BYTES
from paxos.typed.tables import pins
from two_releases import module

pytestmark = pytest.mark.slow

COUNT, SIZE = 12, PAGE_BYTES // 3
SOURCE = f"""
class Level(enum.IntEnum): URGENT = 1; NORMAL = 2; LOW = 3
@dataclass
class Post:
    level: Level
    text: str
    #field
class Blog(paxos.Replicated):
    posts: paxos.Table[int, Post]
    by_level = paxos.Index[Post]("posts", "level")
    @paxos.command
    def fill(self, letter: str, first: int = 0) -> None:
        self.posts.clear()
        self.posts.update((at, Post(Level(at % 3 + 1), letter * {SIZE})) for at in range(first, first + {COUNT}))
"""
KEYS = {"posts": [*range(COUNT)], "by_level": sorted(range(COUNT), key=lambda at: at % 3)}


def release(old: str = "", new: str = "") -> Any:
    return module(SOURCE.replace(old, new))["Blog"]


Blog = release()


def simulate(story: Callable[[SimCluster], Awaitable[None]], code: Any = Blog) -> None:
    async def main() -> None:
        await cluster.execute(code.fill("a"))
        await cluster.settle()
        await story(cluster)

    with SimCluster(code, seed=1, max_value=4 << 20, log_budget=1 << 28) as cluster:
        cluster.run(main())


async def begun(group: Any, name: str = "posts", code: Any = Blog) -> AsyncIterator[paxos.Row]:
    """Returns a scan that has yielded its first row."""
    scan: AsyncIterator[paxos.Row] = group.tables(code).scan(name)
    await anext(scan)
    return scan


async def rest(scan: AsyncIterator[paxos.Row]) -> list[tuple[int, str]]:
    return [(row.key, row.value.text[0]) async for row in scan]


def others(letter: str, name: str = "posts") -> list[tuple[int, str]]:
    return [(key, letter) for key in KEYS[name][1:]]


async def at_follower(cluster: SimCluster) -> tuple[Any, int, int]:
    """Returns a client, its own node, and the leader."""
    leader = (await cluster.node(1).leader()).node_id
    nodes = sorted((1, 2, 3), key=leader.__eq__)
    return await cluster.connect(*nodes), nodes[0], leader


@pytest.mark.parametrize("name", KEYS)
def test_only_its_limit_or_its_range_ends_a_page(name: str) -> None:
    async def story(cluster: SimCluster) -> None:
        for group in cluster.node(2), await cluster.connect():
            tables = group.tables(Blog)
            for limit in 1, 3, 4, 11, 12, 13:
                assert [row.key for row in await tables.page(name, limit=limit)] == KEYS[name][:limit]
            first = await tables.page(name, limit=7, reverse=True)
            rows = first + await tables.page(name, after=first[-1], reverse=True)
            assert rows == [await tables.get("posts", key) for key in KEYS[name][::-1]]

    simulate(story)


@pytest.mark.parametrize("name", KEYS)
@pytest.mark.parametrize(
    "edit",
    [
        ("", ""),
        ("#field", "likes: int = 7"),
        ("    level: Level\n    text: str", "    text: str\n    level: Level"),
        ("URGENT = 1; NORMAL = 2; LOW = 3", "URGENT = 3; NORMAL = 2; LOW = 1"),
        ('"posts", "level"', '"posts", "text", "level"'),
        ("    posts: paxos", "    count: int = 0\n    posts: paxos"),
    ],
    ids=["same", "field", "reordered", "renumbered", "other index", "attribute"],
)
def test_a_scan_of_any_release_shows_the_moment_of_its_beginning(name: str, edit: tuple[str, str]) -> None:
    async def story(cluster: SimCluster) -> None:
        for group in cluster.node(2), await cluster.connect():
            scan = await begun(group, name, caller)
            await cluster.execute(Blog.fill("b", 5))
            await cluster.settle()
            rows = [row async for row in scan]
            assert [(row.key, row.value.text[0]) for row in rows] == others("a", name)
            for row in rows:
                assert row.value.level.name == ["URGENT", "NORMAL", "LOW"][row.key % 3]
                assert row.index_key == (None if name == "posts" else (row.value.level, row.key))
            await cluster.execute(Blog.fill("a"))
            await group.tables(caller).change(rows[0].to_delete())
            await cluster.execute(Blog.fill("a"))

    caller = release(*edit)
    simulate(story)


def test_a_scan_survives_the_leader_while_its_table_changes() -> None:
    async def story(cluster: SimCluster) -> None:
        client, _, leader = await at_follower(cluster)
        for _ in range(300):  # a busy client sends its linearizable reads to the leader
            await client.tables(Blog).count("posts")
        scan = await begun(client)
        await cluster.execute(Blog.fill("b"))
        await cluster.settle()
        await cluster.crash(leader)
        assert await rest(scan) == others("a")

    simulate(story)


@pytest.mark.parametrize("changes", [False, True])
def test_a_scan_survives_its_node_only_if_its_table_is_unchanged(changes: bool) -> None:
    async def story(cluster: SimCluster) -> None:
        client, own, _ = await at_follower(cluster)
        scan = await begun(client)
        await cluster.execute(Blog.fill("b" if changes else "a"))
        await cluster.settle()
        await cluster.crash(own)
        if changes:
            with pytest.raises(paxos.NotAvailable, match="posts has changed"):
                await rest(scan)
        else:
            assert await rest(scan) == others("a")

    simulate(story)


def test_a_scan_does_not_go_on_at_a_node_with_another_order() -> None:
    async def story(cluster: SimCluster) -> None:
        scan = await begun(await cluster.connect(1), "by_level")
        await cluster.deploy(1, release("URGENT = 1; NORMAL = 2; LOW = 3", "URGENT = 2; NORMAL = 1; LOW = 3"))
        await cluster.node(1).wait_ready()
        with pytest.raises(paxos.NotAvailable, match="by_level has changed"):
            await rest(scan)

    simulate(story)


def test_too_many_scans_end_the_one_that_has_waited_longest(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(cluster: SimCluster) -> None:
        node = cluster.node(1)
        advancing, waiting = await begun(node), await begun(node)
        for _ in range(3):  # ended scans and pages take no place
            await node.tables(Blog).page("posts", limit=7)
            await rest(await begun(node))
            await anext(advancing)
        newer = [await begun(node), await begun(node)]
        await node.execute(Blog.fill("b"))
        assert [await rest(each) for each in (advancing, *newer)] == [others("a")[3:], others("a"), others("a")]
        with pytest.raises(paxos.NotAvailable):
            await rest(waiting)

    monkeypatch.setattr(pins, "MOST_PINS", 3)
    simulate(story)


def test_a_scan_does_not_begin_at_a_node_that_lags(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(cluster: SimCluster) -> None:
        async def find_and_lose_the_node(*arguments: Any, **options: Any) -> Any:
            monkeypatch.undo()
            page = await find(*arguments, **options)
            await cluster.crash(1)
            return page

        cluster.partition([1, 2], [3])
        await cluster.sleep(10)
        client, find = await cluster.connect(1, 3), paxos.Tables._find
        await cluster.node(1).execute(Blog.fill("b"), timeout=30)
        monkeypatch.setattr(paxos.Tables, "_find", find_and_lose_the_node)
        with pytest.raises(paxos.NotAvailable):
            await begun(client)

    simulate(story)
