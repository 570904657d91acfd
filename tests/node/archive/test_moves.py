"""The archive of groups that move between nodes (rule 74). All time is simulated."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from marks import long_cases
from paxos.node.archive.uploaders import DECLINED_NS
from paxos.node.status.overview import take_overview
from paxos.offline import restore

pytestmark = pytest.mark.slow


async def separate(sim: Archiving, *nodes: int, archive: bool = True) -> None:
    """Gives each node its own folder under the same URL, or no archive."""
    usual = sim.cluster.node_options
    for node in nodes:
        await sim.crash(node)
        sim.stores[node].objects = {}
        sim.cluster.node_options = usual if archive else replace(usual, archive=None)
        await sim.start(node)
    sim.cluster.node_options = usual
    await sim.sleep(3)


async def problems(sim: Archiving) -> list[str]:
    take_overview(runtime := sim.cluster.replicas[0].runtime, 0)
    await sim.sleep(0.5)
    return [each.text for each in take_overview(runtime, 0).problems]


@pytest.mark.parametrize("how", ["no archive", *long_cases("own folder", "down meanwhile")])
@scene()
async def test_no_restore_gives_the_state_from_before_a_move(sim: Archiving, tmp_path: Path, how: str) -> None:
    await separate(sim, 2, 3, archive=how != "no archive")
    await sim.node(1).create_group("far", kind="notes", voters=[1, 2, 3])
    last = await sim.add(1, group="far", pause=3)
    assert not await problems(sim)
    early = sim.time()
    await sim.sleep(1)
    await sim.add(0, group="far", pause=2)
    if how == "down meanwhile":
        await sim.crash(1)
        await sim.sleep(5)
    await sim.node(2).admin.set_voters("far", [2, 3], timeout=60)
    await sim.sleep(5)
    await sim.node(2).group("far").execute(Notes.add(2))
    await sim.sleep(3)
    late = sim.time()
    if how == "down meanwhile":
        await sim.start(1)
    await sim.sleep(5)
    for moment in None, late:
        with pytest.raises(paxos.StorageError, match=r"'far'.*moved to the nodes \[2, 3\]"):
            notes_in(sim.archive, "far", moment)
        with pytest.raises(paxos.StorageError, match=r"'far'.*moved to the nodes \[2, 3\].*--accept-loss"):
            restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, before=moment)
    assert not sim.listed("far").current
    assert await problems(sim) == ["the archive of node 1 gets no writes of group 'far'"]
    assert notes_in(sim.archive, "far", last + 1) == [1]
    assert not restore(sim.archive, to=tmp_path / "early", nodes=[1], copy=True, before=early).cut_short
    assert [*restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, accept_loss=True).cut_short] == ["far"]


@pytest.mark.parametrize(
    ("old", "new", "outage"), [(2, 1, False), *long_cases((2, 1, True), (1, 3, True), (3, 2, True))]
)
@scene()
async def test_a_shared_archive_has_no_gap_after_moves(
    sim: Archiving, tmp_path: Path, old: int, new: int, outage: bool
) -> None:
    await sim.node(old).create_group("far", kind="notes", voters=[old])
    for item in 0, 2:  # there and back
        group = sim.node(old).group("far")
        await group.execute(Notes.add(item))
        await sim.caught_up()
        await group.admin.checkpoint()  # so the new node begins with a checkpoint
        sim.cut_off(*[1, 2, 3] * outage)
        await sim.add(0, pause=2)
        await group.execute(Notes.add(item + 1))
        await group.admin.checkpoint()
        await sim.node(old).admin.set_voters("far", [new], timeout=60)
        await sim.sleep(10)
        sim.cut_off()
        await sim.caught_up()
        await sim.until(lambda old=old: len(sim.cluster.replicas[old - 1].runtime.groups.running) == 1)
        assert [period.first for period in sim.listed("far").periods] == [0]
        assert notes_in(sim.archive, "far") == [*range(item + 2)]
        old, new = new, old
    assert sim.causes() <= {"archive-failed"}
    assert not await problems(sim)
    restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True)


@scene(tuning=paxos.Tuning(segment_bytes=1 << 16))
async def test_a_moved_group_goes_on_after_two_gaps_without_a_checkpoint_between(sim: Archiving) -> None:
    """Its node leaves it to the others, which may have the missing values. They must decline it."""
    await sim.node(2).create_group("far", kind="notes", voters=[2])
    await sim.node(2).admin.set_voters("far", [1], timeout=60)
    await sim.add(0, group="far")
    await sim.caught_up()
    replica = sim.cluster.replicas[0]
    (group,), archiver = replica.sides.values(), replica.runtime.archiver

    async def lose_values() -> None:
        with patch.object(archiver, "_groups_to_upload", list):
            group.checkpoints.retention._archive_needs_from = None  # as if the disk had no free space
            while group.engine.first_instance() <= archiver.backlog.of(group.id).end:
                await sim.add(1, group="far", ballast=30_000)
                await sim.node(1).group("far").admin.checkpoint()
                await sim.node(1).admin.checkpoint()
            archiver._tail = None

    with patch.object(archiver._checkpoints, "consider"):
        await lose_values()
        await sim.until(lambda: not archiver.backlog.of(group.id).restorable)
        await sim.sleep(DECLINED_NS / 1e9 + 5)
        await lose_values()
    await sim.add(2, group="far")
    await sim.caught_up()
    assert notes_in(sim.archive, "far")[-1] == 2
