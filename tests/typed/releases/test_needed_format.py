"""A class with a backfill waits for the format of its cluster (rule 38)."""

from typing import Any

import pytest

import paxos
from paxos.native.engine import formats
from paxos.testing import SimCluster


class Old(paxos.Replicated):
    rows: paxos.Table[int, int]

    @paxos.command
    def put(self, key: int) -> int:
        self.rows[key] = key
        return len(self.rows)


class New(Old):
    @paxos.backfill("rows")
    def tidy(self, key: int, row: int) -> None: ...


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_new_cluster_takes_the_class_at_once(nodes: int) -> None:
    async def main() -> None:
        assert await cluster.node(1).execute(New.put(1)) == 1
        assert await (await cluster.node(1).create_group("shop", kind="shop")).execute(New.put(1)) == 1

    with SimCluster(New, kinds={"shop": New}, nodes=nodes, seed=1) as cluster:
        cluster.run(main())


@pytest.mark.parametrize("nodes", [1, 3])
def test_an_older_cluster_takes_the_class_after_its_upgrade(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        await cluster.node(1).execute(Old.put(1))
        monkeypatch.undo()
        for other in range(2, nodes + 1):
            await (await cluster.deploy(other)).wait_ready(30)
        with pytest.raises(paxos.SchemaDiffers, match=r"New\.tidy needs format 8.*paxos admin upgrade"):
            await (await cluster.deploy(1, New)).wait_ready(30)
        node = await cluster.deploy(1, Old) if nodes == 1 else cluster.node(1)  # a lone node has not opened
        await cluster.sleep(5)
        assert (await node.status()).format == 7
        await node.admin.upgrade()
        node = await cluster.deploy(1, New) if nodes == 1 else node
        await node.wait_ready(30)
        assert await node.execute(New.put(2)) == 2

    alarms: list[Any] = []
    monkeypatch.setattr(formats, "NEWEST_FORMAT", 7)
    with SimCluster(Old, nodes=nodes, seed=1, on_alarm=alarms.append) as cluster:
        cluster.run(main())
    assert {alarm.kind for alarm in alarms} == {"wrong-code"}
