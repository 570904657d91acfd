"""An archive keeps its window, and deletes only what no restore can need (rule 76). All time is simulated."""

import pytest

import paxos
from archives import Archiving, notes_in, scene
from paxos.node.archive import checkpoint_uploads
from paxos.node.archive.archive_format import ClusterArchive, Date
from paxos.node.archive.pruning import prune
from paxos.offline.backups.archive_catalog import Catalog, list_archive
from paxos.offline.stopped_node import silent
from paxos.testing.simarchive import SimStore

pytestmark = pytest.mark.slow

WINDOW = 28


@scene(window=WINDOW, nodes=1)
async def test_the_window_stays_and_older_objects_go(sim: Archiving) -> None:
    await sim.nodes[0].create_group("idle", kind="notes")
    await sim.add(7, group="idle")
    await sim.caught_up()
    first, times = sim.names("values")[0], []
    foreign = {"notes.txt": b"", f"{first.rpartition('/')[0]}/README": b"", f"x{first}": b""}
    sim.objects |= foreign
    for item in range(25):
        await sim.add(item, pause=2)
        times.append(sim.time())
        await sim.sleep(2)
        if (oldest := item - WINDOW // 4) >= 0:
            assert notes_in(sim.archive, "", times[oldest]) == [*range(oldest + 1)]
    assert first not in sim.objects
    with pytest.raises(paxos.StorageError, match="no such early state"):
        notes_in(sim.archive, "", times[3])
    earlier = {*sim.names("values"), *sim.names("checkpoints"), *sim.names("expired")}
    await sim.sleep(3 * WINDOW)
    assert foreign.keys() <= sim.objects.keys()
    assert earlier & sim.objects.keys() <= foreign.keys()
    assert len(sim.names("checkpoints")) <= 2 * 5, "the renewals of idle groups expire, too"
    assert (notes_in(sim.archive), notes_in(sim.archive, "idle")) == ([*range(25)], [7])
    assert not sim.alarms


@scene(window=WINDOW, nodes=1)
async def test_an_expired_checkpoint_is_not_offered_while_it_waits_for_its_deletion(sim: Archiving) -> None:
    await sim.add(*range(10), pause=6)
    assert len(Catalog(sim.archive, None, silent).checkpoints[0]) < len(sim.names("checkpoints"))
    assert len(sim.listed().periods) == 1


@scene(window=WINDOW, nodes=1)
async def test_a_restore_in_progress_keeps_its_files(sim: Archiving) -> None:
    await sim.add(*range(10), pause=3)
    catalog = Catalog(sim.archive, None, silent)
    await sim.sleep(WINDOW - 1)
    assert sim.listed().periods[0].first > catalog.describe(0).periods[0].first
    catalog.verify()
    assert not catalog.corruption


@scene(window=WINDOW, nodes=1)
async def test_a_wrong_clock_deletes_nothing(sim: Archiving) -> None:
    for item in range(4):
        await sim.add(item, pause=6)
        sim.set_clock(1, (item + 1) * 86400)
        await sim.crash(1)
        await sim.start(1)
    assert sim.names("checkpoints")
    assert not sim.names("expired")
    await sim.until(lambda: sim.names("expired"), within=WINDOW)  # the time before the restarts counts


@scene(window=WINDOW, nodes=3)
async def test_a_node_that_has_not_reached_the_archive_ages_nothing(sim: Archiving) -> None:
    """Only node 1 runs for two windows. That time must not count for the objects that the others upload later."""
    await sim.add(1)
    await sim.caught_up()
    sim.cut_off(1)
    for node in (1, 2, 3):
        await sim.crash(node)
    await sim.start(1)
    await sim.sleep(2 * WINDOW)
    for node in (2, 3):
        await sim.start(node)
    await sim.add(2, pause=3)
    first, second, _ = [replica.runtime.archiver._uploaders for replica in sim.cluster.replicas]
    before, since = second.date().steady, sim.now
    sim.cut_off()
    await sim.until(lambda: first.archive is not None)
    await sim.sleep(2)
    assert second.date().steady - before < (sim.now - since + 1) * 1000


@pytest.mark.long
@scene(window=WINDOW, nodes=1)
async def test_nothing_expires_below_a_corrupt_checkpoint(sim: Archiving) -> None:
    await sim.add(1, pause=20)
    values = sim.names("values")
    for name in sim.names("checkpoints"):
        sim.corrupt(name)
    for _ in range(8):
        await sim.sleep(WINDOW / 2)
        assert notes_in(sim.archive) == [1]
    assert sim.causes() == {"archive-gap"}
    assert sim.objects.keys().isdisjoint(values)


@pytest.mark.long
@scene(window=WINDOW, nodes=1)
async def test_a_dropped_group_stays_for_a_window_after_its_drop(sim: Archiving) -> None:
    await sim.nodes[0].create_group("old", kind="notes")
    await sim.add(7, group="old", pause=3 * WINDOW)
    await sim.nodes[0].drop_group("old")
    await sim.sleep(WINDOW - 1)
    assert notes_in(sim.archive, "old") == [7]
    await sim.sleep(2 * WINDOW)
    with pytest.raises(paxos.UnknownGroup):
        notes_in(sim.archive, "old")
    assert all("/checkpoints/0-" in name for name in sim.names("checkpoints"))


@scene(window=WINDOW, nodes=1)
async def test_a_slow_audit_dates_nothing_back(sim: Archiving) -> None:
    """A group may be dropped during an audit. Neither its window nor the wait for a deletion may begin earlier."""
    await sim.nodes[0].create_group("old", kind="notes")
    await sim.add(7, group="old")
    await sim.caught_up()
    archive, old = ClusterArchive(sim.archive, *sim.archive.clusters()), sim.listed("old").id
    archive.store, drops = (store := SimStore(sim.objects)), []

    def clock() -> Date:
        return Date(*[1000 * store.requests.total()] * 2)  # each request takes a second

    def drop_now(id_: int) -> bool:
        drops.append(clock())
        return id_ == old

    prune(archive, clock, 1, drop_now)
    (notice,) = archive.notices([]).values()
    assert notice.dropped[old] >= drops[0] > Date()
    assert notice.date >= drops[0]


@scene(window=WINDOW, nodes=1)
async def test_a_checkpoint_whose_last_request_arrives_late_has_its_parts(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_uploads, "PART_BYTES", 100)
    await sim.add(1)
    await sim.until(lambda: sim.names("checkpoints"))
    late, parts = {name: sim.objects.pop(name) for name in sim.names("checkpoints")}, sim.names("parts")
    assert parts
    for days in 1, 2:  # the audits of another node
        now = Date(days * 86_400_000, int(sim.time().timestamp() + days * 86_400) * 1000)
        prune(ClusterArchive(sim.archive, *sim.archive.clusters()), lambda now=now: now, days, lambda id_: False)
    assert sim.names("parts") == parts
    await sim.until(lambda: sim.objects.keys().isdisjoint(parts), within=4 * WINDOW)
    sim.objects |= late
    assert not list_archive(sim.archive, verify=True)[0].corruption


@scene(window=WINDOW, nodes=1)
async def test_an_upload_that_has_lost_a_part_begins_again(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_uploads, "PART_BYTES", 100)
    sim.stores[1].fails = lambda method: len(sim.names("parts")) > 1
    await sim.add(1)
    await sim.until(lambda: "archive-failed" in sim.causes())
    del sim.objects[sim.names("parts")[0]]
    sim.cut_off()
    await sim.until(lambda: sim.names("checkpoints"))
    assert not list_archive(sim.archive, verify=True)[0].corruption


class NoSnapshots(paxos.StateMachine):
    def __init__(self) -> None:
        self.items: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> bytes:
        self.items.append(value)
        return b""

    def all(self) -> list[bytes]:
        return self.items


@pytest.mark.long
@scene(window=WINDOW, nodes=1, kinds={"plain": NoSnapshots})
async def test_a_group_without_snapshots_keeps_only_its_own_values(sim: Archiving) -> None:
    plain = await sim.node(1).create_group("plain", kind="plain")
    for item in range(6):
        await plain.propose(b"x")
        await sim.add(item, pause=0.5)
    assert len(sim.names("values")) <= 2 * 3
    early = {name.split("/")[2] for name in sim.names("values")}
    await sim.sleep(4 * WINDOW)
    archive = Catalog(sim.archive, None, silent).archive
    assert {id_ for name, index in archive.volumes([]) if name in early for id_ in index.spans} == {
        sim.listed("plain").id
    }
    (alarm,) = [each for each in sim.alarms if each.cause == "archive-unrenewed"]
    assert "'plain'" in alarm.text
    assert "has no snapshot()" in alarm.text
    assert notes_in(sim.archive) == [*range(6)]
    assert notes_in(sim.archive, "plain", factory=NoSnapshots) == [b"x"] * 6


@pytest.mark.long
@scene(factory=NoSnapshots, window=WINDOW, nodes=1)
async def test_a_folder_raises_no_alarm_that_cannot_end(sim: Archiving) -> None:
    sim.cluster.replicas[0].runtime.archiver._requests.is_folder = True
    await sim.node(1).propose(b"x")
    await sim.sleep(2 * WINDOW)
    assert not sim.causes()
