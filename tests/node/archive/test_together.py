"""The archive together with the other features, and with faults of its surroundings. All time is simulated."""

from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from failing import Sum
from paxos.errors import StorageError
from paxos.node.archive import checkpoint_uploads
from paxos.node.archive.archive_format import ClusterArchive, Date, Saved
from paxos.offline import restore
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.backups.restore_group import GroupRestore
from paxos.offline.moments import cut, time_text
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from simulation.brought_back import call

pytestmark = pytest.mark.slow


def objects_of(sim: Archiving) -> ClusterArchive:
    return ClusterArchive(sim.archive, *sim.archive.clusters())


@scene(nodes=1)
async def test_a_time_after_a_reset_of_the_time_has_all_earlier_writes(sim: Archiving, tmp_path: Path) -> None:
    await sim.add(1, pause=2)
    early = sim.time()
    await sim.sleep(1)
    await sim.add(2, pause=2)
    sim.set_clock(1, 86400)
    await sim.sleep(2)
    ahead = await sim.add(3, pause=2)
    sim.set_clock(1, 0)
    await sim.sleep(2)
    await sim.node(1).admin.reset_time()
    await sim.add(4, pause=2)
    late = sim.time()
    await sim.sleep(1)
    await sim.add(5, pause=3)
    with group_in_archive(sim.archive, "", ahead) as source:
        shown = datetime.fromisoformat(time_text(source.next_time))
    with StoppedNode(restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True).directories[1]) as node:
        for time, items in (early, [1]), (shown, [1, 2]), (late, [1, 2, 3, 4]):
            cut(stored := StoredGroup(node), time)
            with replayed(stored, Notes, 0, None, Rehearsal("")) as copy:
                assert notes_in(sim.archive, "", time) == copy.machines[0].all() == items


@pytest.mark.parametrize("restart", [False, True])
@scene(nodes=1)
async def test_a_group_that_is_dropped_during_an_outage_is_whole_or_refused(sim: Archiving, restart: bool) -> None:
    await sim.node(1).create_group("old", kind="notes")
    last = await sim.add(1, group="old", pause=3)
    sim.cut_off(1)
    await sim.add(2, 3, group="old", pause=2)
    await sim.node(1).drop_group("old")
    if restart:
        await sim.node(1).admin.checkpoint()
        await sim.crash(1)
        await sim.start(1)
    sim.cut_off()
    await sim.caught_up()
    if restart:
        with pytest.raises(paxos.StorageError, match="has a gap"):
            notes_in(sim.archive, "old")
        assert notes_in(sim.archive, "old", last + 1) == [1]
    else:
        assert notes_in(sim.archive, "old") == [1, 2, 3]


@pytest.mark.parametrize("restart", [False, True])
@scene()
async def test_a_group_whose_nodes_cannot_upload_is_not_restored_as_current(
    sim: Archiving, tmp_path: Path, restart: bool
) -> None:
    await sim.node(1).create_group("far", kind="notes", voters=[1])
    await sim.add(1, group="far", pause=3)
    sim.cut_off(1)
    if restart:
        await sim.crash(1)
        await sim.start(1)
    await sim.add(2, group="far", pause=8)
    await sim.add(3, pause=3)
    with pytest.raises(paxos.StorageError, match=r"has a gap.*far.*--accept-loss"):
        restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True)
    sim.cut_off()
    await sim.caught_up()
    assert notes_in(sim.archive, "far") == [1, 2]


@scene()
async def test_a_folder_knows_that_a_group_has_gone_on_elsewhere(sim: Archiving) -> None:
    await sim.crash(2)
    sim.stores[2].objects = {}
    await sim.start(2)
    await sim.node(1).create_group("far", kind="notes", voters=[1])
    await sim.add(1, group="far", pause=3)
    await sim.node(1).admin.set_voters("far", [2])
    await sim.node(2).group("far").execute(Notes.add(2))
    await sim.add(3, 4, 5, pause=3)
    with pytest.raises(paxos.StorageError, match="has a gap"):
        notes_in(sim.archive, "far")


@scene()
async def test_a_group_comes_back_on_its_last_nodes_and_is_archived(sim: Archiving) -> None:
    stays = await sim.uploader()
    old = await sim.node(stays).create_group("old", kind="notes")
    await sim.add(1, group="old", pause=2)
    await sim.node(stays).admin.set_voters("old", [stays])
    await old.execute(Notes.add(2))
    await sim.caught_up()
    with group_in_archive(sim.archive, "old") as source:
        assert (source.row.everywhere, [*source.row.hosts]) == (False, [stays])
        await GroupRestore(partial(call, await sim.connect(stays)), source, "new").run(Notes)
    await sim.caught_up()
    assert notes_in(sim.archive, "new") == [1, 2]
    assert not sim.alarms


@scene(window=14)
async def test_the_longest_window_of_the_nodes_counts(sim: Archiving) -> None:
    await sim.caught_up()
    await sim.crash(3)
    sim.cluster.node_options = replace(sim.cluster.node_options, archive="s3://bucket?days=30")
    await sim.start(3)
    instance = await sim.add(1, 2, pause=12)
    await sim.sleep(10)
    assert notes_in(sim.archive, "", instance) == [1]


@scene(nodes=1)
async def test_the_advice_for_a_corrupt_identity_works(sim: Archiving) -> None:
    await sim.add(1, pause=35)
    sim.corrupt(name := sim.names("identities")[0])
    await sim.add(2, pause=5)
    assert "delete this object" in str(sim.alarms)
    del sim.objects[name]
    await sim.caught_up()
    assert notes_in(sim.archive) == [1, 2]


@scene(nodes=1, window=14)
async def test_nothing_is_deleted_below_a_checkpoint_that_is_lost_after_the_notice(sim: Archiving) -> None:
    instance = await sim.add(1, 2)
    await sim.until(lambda: sim.names("expired"))
    await sim.sleep(10)
    for name in sim.names("checkpoints"):
        del sim.objects[name]
    await sim.sleep(6)
    assert notes_in(sim.archive, "", instance) == [1]


@scene(nodes=1)
async def test_a_forged_name_stops_no_node_and_shows_as_a_lag(sim: Archiving) -> None:
    await sim.add(1, pause=2)
    await sim.crash(1)
    sim.objects[f"{objects_of(sim).id}/checkpoints/{Saved(0, 1000, 0, 1, 0, 0, (1 << 64) - 1, 0, 0).name}"] = b""
    await sim.start(1)
    await sim.add(2, pause=5)
    assert sim.cluster.replicas[0].runtime.survey.archive_lag() > 4


@scene(nodes=1, window=280)
async def test_lost_kinds_are_replaced(sim: Archiving) -> None:
    await sim.add(1, pause=3)
    (name,) = sim.names("kinds")
    del sim.objects[name]
    await sim.sleep(15)
    assert sim.names("kinds")


@scene()
async def test_nodes_that_have_raced_for_the_identity_agree_without_an_alarm(sim: Archiving) -> None:
    await sim.add(1, pause=31)
    (cluster_token,) = objects_of(sim).identities().values()
    objects_of(sim).put(f"identities/{1:024x}{0:012x}", (cluster_token, 1))  # a slow upload arrives
    await sim.add(*range(2, 10), pause=2)
    assert [each.runtime.archiver.archive_id() for each in sim.cluster.replicas] == [1, 1, 1]
    await sim.uploader()
    assert (notes_in(sim.archive), sim.alarms) == ([*range(1, 10), 0], [])


@scene(nodes=1)
async def test_a_conflict_of_identities_raises_an_alarm_and_no_restore_guesses(sim: Archiving) -> None:
    await sim.add(1, pause=35)
    objects_of(sim).put(f"identities/{1:024x}{0:012x}", ("another cluster token", 1))
    await sim.add(2, pause=5)
    assert "several clusters" in str(sim.alarms)
    with pytest.raises(paxos.StorageError, match="several clusters"):
        notes_in(sim.archive)


@pytest.mark.parametrize("rule", [False, True])
@scene(nodes=1, window=14)
async def test_an_idle_cluster_renews_its_identity_and_all_kinds(sim: Archiving, rule: bool) -> None:
    await sim.add(1, pause=2)
    archive, born = objects_of(sim), {}
    archive.put_typed_kinds({"other": (0,)}, Date(wall=1 << 47))  # by a wrong clock
    before = archive.identities(), archive.typed_kinds([])
    for second in range(70):
        for name in sim.names("identities") + sim.names("kinds"):
            if rule and second - born.setdefault(name, second) > 20:
                del sim.objects[name]
        assert (archive.identities(), archive.typed_kinds([])) == before
        await sim.sleep(1)
    assert rule or len(sim.names("identities")) == 2
    assert sim.causes() <= {"archive-unrenewed"}  # the checks of a checkpoint take much of so short a window


@scene(nodes=1)
async def test_a_process_renews_old_kinds_before_its_first_audit(sim: Archiving) -> None:
    await sim.add(1, pause=2)
    await sim.crash(1)
    objects_of(sim).put_typed_kinds({"old": (0,)}, Date())
    await sim.start(1)
    await sim.caught_up()
    (old,) = [name for name in sim.names("kinds") if name.endswith("0" * 12)]
    del sim.objects[old]
    assert "old" in objects_of(sim).typed_kinds([])


@scene(nodes=1, window=9)
async def test_locked_objects_stop_no_audit(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    def delete(names: list[str]) -> None:
        if any("/parts/" not in name for name in names):
            raise StorageError("it is locked")
        unlocked(names)

    monkeypatch.setattr(checkpoint_uploads, "PART_BYTES", 100)
    unlocked, sim.stores[1].delete = sim.stores[1].delete, delete
    await sim.add(1, 2, 3, pause=13)
    assert sim.causes() - {"archive-unrenewed"} == {"archive-unpruned"}  # the window is too short for a renewal
    assert "it is locked. If the bucket" in str(sim.alarms)
    notices, oldest = sim.names("expired"), objects_of(sim).checkpoints()[0]
    await sim.add(4, pause=16)
    assert sim.names("expired") != notices
    objects_of(sim).checkpoint(oldest).verify()
    sim.stores[1].delete = unlocked
    await sim.sleep(3)
    sim.alarms.clear()
    await sim.sleep(3)
    assert oldest not in objects_of(sim).checkpoints()
    assert (notes_in(sim.archive), sim.alarms) == ([1, 2, 3, 4], [])


class SelfStoring(paxos.StateMachine):
    def last_applied(self) -> int:
        return -1

    def apply_batch(self, instance: int, values: list[bytes]) -> list[bytes]:
        return values


MIXED = {0: Sum, 1: SelfStoring}


@scene(factory=MIXED, nodes=1)
async def test_a_group_with_a_storage_of_its_own_is_restored(sim: Archiving, tmp_path: Path) -> None:
    await sim.node(1).execute(b"1", machine=0)
    chosen = (await sim.node(1).status()).chosen
    await sim.sleep(3)
    made = restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=False)
    with StoppedNode(made.directories[1]) as node:
        assert StoredGroup(node).end >= chosen
