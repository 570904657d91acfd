"""A node keeps the earlier rows of a table only for scans that advance, and only so many bytes of them."""

import pytest

import paxos
from paxos.testing import SimCluster
from paxos.typed.tables import pins
from tests.api.test_scans import COUNT, SIZE, Blog, begun, others, rest, simulate

pytestmark = pytest.mark.slow


def test_a_pin_lasts_while_its_scan_advances(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(cluster: SimCluster) -> None:
        advancing, waiting = await begun(cluster.node(1)), await begun(cluster.node(1))
        await cluster.execute(Blog.fill("b"))
        for key in range(1, COUNT):
            await cluster.sleep(5)
            row = await anext(advancing)
            assert (row.key, row.value.text[0]) == (key, "a")
        with pytest.raises(paxos.NotAvailable):
            await rest(waiting)

    monkeypatch.setattr(pins, "IDLE_SECONDS", 20)
    simulate(story)


def test_a_slow_loop_keeps_its_moment_however_many_rows_an_answer_has(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(cluster: SimCluster) -> None:
        scan, rows = await begun(cluster.node(1), "by_level"), []
        await cluster.execute(Blog.fill("b"))
        for _ in range(4):
            await cluster.sleep(15)
            row = await anext(scan)
            rows.append((row.key, row.value.text[0]))
        assert rows + await rest(scan) == others("a", "by_level")

    monkeypatch.setattr(pins, "IDLE_SECONDS", 20)
    monkeypatch.setattr("paxos.api.tables.IDLE_SECONDS", 20)
    simulate(story)


def test_only_rows_that_the_table_no_longer_has_count_and_each_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(cluster: SimCluster) -> None:
        node = cluster.node(1)
        tables, old = node.tables(Blog), [await begun(node) for _ in range(3)]
        await node.execute(Blog.fill("b"))
        await cluster.sleep(11)
        assert await rest(old[0]) == others("a")
        newer = [await begun(node) for _ in range(2)]
        await tables.change((await tables.get("posts", 5)).to_delete())
        await cluster.sleep(11)
        assert await rest(old[1]) == others("a")
        await node.execute(Blog.fill("c"))
        await cluster.sleep(11)
        assert [await rest(each) for each in newer] == [others("b")] * 2
        with pytest.raises(paxos.NotAvailable):
            await rest(old[2])

    monkeypatch.setattr(pins, "MOST_PINNED_BYTES", 2 * SIZE)
    simulate(story)
