"""A refused read moves a client to another node. Its scan finds the node with the earlier rows again."""

import pytest

from paxos.testing import SimCluster
from tests.api.test_scans import COUNT, Blog, at_follower, release, simulate
from tests.support.releases import roll

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("unreadable", [(), (4, COUNT - 1)], ids=["another read", "its own rows"])
@pytest.mark.parametrize("loses_a_node", [False, True])
def test_an_unreadable_row_ends_no_scan_of_a_table_that_changes(
    unreadable: tuple[int, ...], loses_a_node: bool
) -> None:
    async def story(cluster: SimCluster) -> None:
        await roll(cluster, wide := release("LOW = 3", "LOW = 3; SPAM = 4"))
        tables = cluster.node(1).tables(wide)
        post = (await tables.get("posts", 0)).value
        post.level = type(post.level).SPAM
        await tables.change(*[(await tables.get("posts", key)).to_put(post) for key in unreadable])
        await tables.change(tables.to_insert("posts", -1, post))
        await roll(cluster, Blog)
        client, own, leader = await at_follower(cluster)
        tables = client.tables(Blog)
        scan = tables.scan("posts", start=0)
        await anext(scan)
        await tables.change((await tables.get("posts", 7)).to_delete())
        await cluster.settle()
        if loses_a_node:
            await cluster.crash(6 - own - leader)
        if not unreadable:
            assert (await tables.get("posts", -1)).unreadable
        rows = [(row.key, bool(row.unreadable)) async for row in scan]
        assert rows == [(key, key in unreadable) for key in range(1, COUNT)]

    simulate(story)
