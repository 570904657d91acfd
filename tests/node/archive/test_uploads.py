"""The nodes keep their archive current, whatever happens to them or to it (rules 74 and 75). All time is simulated."""

import asyncio
import json
from pathlib import Path
from typing import Any, override
from unittest.mock import Mock, patch

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from paxos.group.checkpoints.snapshot import Writing
from paxos.group.checks.checksum_vote import ChecksumVote
from paxos.group.system.records import NO_STATE
from paxos.group.system.results import Results
from paxos.node.archive import archiver, checkpoint_uploads
from paxos.node.archive.archive_format import Archive, Run, Span
from paxos.node.archive.archiver import Archiver
from paxos.node.archive.uploaders import Uploaders
from paxos.offline import restore
from paxos.offline.backups.archive_catalog import list_archive
from paxos.offline.backups.archive_reader import HistoryLimit, group_in_archive
from paxos.testing.simarchive import SimStore

pytestmark = pytest.mark.slow

SMALL_LOG = {"log_budget": 1 << 20, "tuning": paxos.Tuning(segment_bytes=1 << 16)}


@scene()
async def test_the_state_before_the_exact_time_of_an_instance_lacks_it(sim: Archiving) -> None:
    instances = [await sim.add(item) for item in range(3)]
    await sim.sleep(2)
    with group_in_archive(sim.archive, "", instances[1]) as source:
        limit = HistoryLimit(time=source.next_time)
    with patch.object(HistoryLimit, "of", return_value=limit):  # the simulated clock is finer than a datetime
        assert notes_in(sim.archive, "", sim.time()) == [0]


@scene()
async def test_each_moment_comes_back(sim: Archiving) -> None:
    moments = []
    for item in range(40):  # more packs than lie between two sums
        time = sim.time()
        await sim.sleep(0.1)
        moments.append((time, await sim.add(item, pause=0.95)))
    await sim.sleep(0.5)
    assert notes_in(sim.archive) == [*range(40)]
    assert len({name.rpartition("/")[0] for name in sim.names("values")}) == 1, "the packs share a volume"
    for item in (1, 2, 30, 33, 39):
        time, instance = moments[item]
        assert notes_in(sim.archive, "", time) == notes_in(sim.archive, "", instance) == [*range(item)]
    with pytest.raises(paxos.StorageError, match="does not reach instance 5000"):
        notes_in(sim.archive, "", 5000)
    with pytest.raises(paxos.StorageError, match=r"no such early state.*It can restore 20") as refused:
        notes_in(sim.archive, "", time.replace(year=2001))
    assert "--cluster-id" not in str(refused.value), "the archive has no older cluster"
    assert not sim.alarms


@pytest.mark.long
@scene()
async def test_busy_groups_share_requests_and_idle_ones_make_none(sim: Archiving) -> None:
    def requests() -> int:
        return sum(store.requests.total() for store in sim.stores.values())

    names = [f"g{n}" for n in range(8)]
    for name in names:
        await sim.nodes[0].create_group(name, kind="notes")
    await sim.sleep(2)  # each node looks at the identities twice
    await sim.caught_up()
    before, begun = requests(), sim.now
    await asyncio.gather(*[sim.add(*range(10), group=name, pause=0.5) for name in names])
    assert requests() - before <= sim.now - begun + 2
    await sim.sleep(10)
    before = requests()
    await sim.sleep(60)
    assert requests() == before
    assert notes_in(sim.archive, "g7") == [*range(10)]


@scene()
async def test_groups_on_some_nodes_and_dropped_ones_are_archived(sim: Archiving) -> None:
    other = await sim.uploader() % 3 + 1
    far = await sim.node(other).create_group("far", kind="notes", voters=[other])
    await far.execute(Notes.add(1))
    await sim.nodes[0].create_group("brief", kind="notes")
    await sim.add(2, group="brief", pause=0.05)
    alive = sim.time()
    await sim.sleep(0.05)
    await sim.nodes[0].drop_group("brief")
    await sim.nodes[0].create_group("brief", kind="notes")
    await sim.add(3, group="brief")
    await sim.caught_up()
    assert [notes_in(sim.archive, *each) for each in (["far"], ["brief", alive], ["brief"])] == [[1], [2], [3]]
    assert not sim.alarms


@pytest.mark.parametrize("fault", ["crash", "no access", "read-only", "partition"])
@scene()
async def test_another_node_takes_over(sim: Archiving, fault: str) -> None:
    node = await sim.uploader()
    others = [each for each in (1, 2, 3) if each != node]
    if fault == "crash":
        await sim.crash(node)
    elif fault == "partition":
        sim.partition([node], others)
    else:
        sim.stores[node].fails = lambda method: method == "put" or fault == "no access"
    await sim.node(others[0]).execute(Notes.add(1))
    await sim.sleep(8)
    assert notes_in(sim.archive) == [0, 1]


@scene()
async def test_nodes_with_separate_folders_each_keep_a_whole_archive(sim: Archiving) -> None:
    for store in sim.stores.values():
        store.objects = {}
    await sim.add(1, pause=5)
    sim.cut_off(3)
    await sim.add(2, 3, pause=5)
    sim.cut_off()
    await sim.caught_up()
    for store in sim.stores.values():
        assert notes_in(Archive(SimStore(store.objects), 0)) == [1, 2, 3]


@scene(**SMALL_LOG)
async def test_the_log_waits_for_an_archive_that_is_away(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archiver, "BEHIND_SECONDS", 10)
    await sim.uploader()
    sim.cut_off(1, 2, 3)
    await sim.add(*range(1, 30), ballast=16_000, pause=0.5)
    for node in sim.nodes:
        await node.admin.checkpoint()
        assert 13 < (await node.status()).archive_lag < 18
    await sim.add(30, 31, pause=1)
    sim.cut_off()
    await sim.caught_up()
    assert sim.causes() == {"archive-failed", "archive-behind"}
    assert not [alarm for alarm in sim.alarms if "name a new location" in str(alarm)], "the archive was only away"
    assert [period.first for period in sim.listed().periods] == [0]
    assert notes_in(sim.archive) == [*range(32)]
    await sim.sleep(6)
    for replica in sim.cluster.replicas:
        assert replica.group.engine.first_instance() > 30
        assert all(alarm.ended for alarm in replica.group.alarms.raised)


@pytest.mark.parametrize("hangs", [False, True])
@scene(**SMALL_LOG)
async def test_nobody_waits_for_a_failing_uploader_whose_log_has_lost_the_values(sim: Archiving, hangs: bool) -> None:
    await sim.uploader()
    sim.cut_off(1, 2)
    for replica in sim.cluster.replicas[:2] if hangs else ():
        replica.runtime.archiver._requests._run = lambda request, done: None
    await sim.crash(3)
    await sim.sleep(4)
    await sim.add(*range(1, 90), ballast=30_000, pause=0.2)
    await sim.start(3)  # it catches up by a checkpoint, so it lacks the values, too
    await sim.add(90)
    await sim.until(lambda: len(sim.listed().periods) == 2, within=200 if hangs else 60)
    assert notes_in(sim.archive) == [*range(91)]


@scene(seed=1, **SMALL_LOG)  # with some seeds, the log loses the values before the uploader has read them
async def test_a_slow_uploader_keeps_the_values_that_its_log_has_lost(sim: Archiving) -> None:
    def slow_down(requests: Any) -> None:
        run, later = requests._run, requests._tasks.background.later
        requests._run = lambda request, done: later(30, lambda: run(request, done))

    await sim.uploader()
    await sim.crash(3)
    await sim.sleep(4)
    await sim.add(*range(1, 10), ballast=30_000, pause=0.2)
    await sim.caught_up()
    for replica in sim.cluster.replicas[:2]:
        slow_down(replica.runtime.archiver._requests)
    await sim.add(*range(10, 28), ballast=30_000, pause=0.001)
    await sim.sleep(2)
    await sim.add(*range(28, 40), ballast=30_000, pause=0.2)
    await sim.start(3)
    await sim.add(40)
    await sim.caught_up(within=2000)
    assert len(sim.listed().periods) == 1
    assert notes_in(sim.archive) == [*range(41)]


@scene(**SMALL_LOG)
async def test_a_long_outage_leaves_a_gap_that_no_restore_crosses(sim: Archiving, tmp_path: Path) -> None:
    await sim.uploader()
    sim.cut_off(1, 2, 3)
    for item in range(1, 120):
        instance = await sim.add(item, ballast=30_000, pause=0.2)
        assert all(each.handle.log_used() < 1.5 * (1 << 20) for each in sim.cluster.replicas)
        if item == 50:
            lost = instance, sim.time()
    sim.cut_off()
    await sim.caught_up()
    assert "archive-gap" in sim.causes()
    assert len(sim.listed().periods) == 2
    assert notes_in(sim.archive) == [*range(120)]
    for moment in lost:
        with pytest.raises(paxos.StorageError, match="has a gap from instance"):
            notes_in(sim.archive, "", moment)
    for name in sim.names("checkpoints"):  # as if all machines had been lost before this upload
        del sim.objects[name]
    assert not sim.listed().current
    with pytest.raises(paxos.StorageError, match=r"has a gap.*--accept-loss"):
        restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True)
    assert not any(tmp_path.iterdir())
    assert list(restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, accept_loss=True).cut_short) == [""]


@scene(window=70)
async def test_a_checkpoint_waits_for_the_checks(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(ChecksumVote, "_broadcast", lambda self, message: None)
        await sim.add(1, 2, pause=15)
        assert any([(await node.status()).checkpoint for node in sim.nodes])
        assert not sim.names("checkpoints")
    await sim.until(lambda: sim.names("checkpoints"))


@pytest.mark.parametrize("folder", ["", "values"])
@scene(window=1000)
async def test_an_idle_cluster_replaces_what_its_archive_has_lost(sim: Archiving, folder: str) -> None:
    await sim.add(1, pause=10)
    for name in sim.names(folder) if folder else list(sim.objects):
        del sim.objects[name]
    await sim.sleep(50)
    assert sim.causes() == {"archive-gap"}
    assert notes_in(sim.archive) == [1]


@scene(nodes=1)
async def test_a_closing_node_uploads_its_last_write(sim: Archiving) -> None:
    await sim.add(1)
    await sim.node(1).close()
    assert notes_in(sim.archive) == [1]


@scene(window=70)
async def test_no_corruption_goes_unnoticed(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_uploads, "PART_BYTES", 300)
    await sim.add(1, 2, pause=9)
    await sim.add(3, pause=1.5)
    assert sim.names("parts")
    assert not list_archive(sim.archive, verify=True)[0].corruption
    intact = dict(sim.objects)
    for name, data in intact.items():
        other = next(each for each in reversed(intact.values()) if each != data)
        for wrong in (8, 20, -1, data[:-1], b"", other):
            sim.corrupt(name, wrong) if isinstance(wrong, int) else sim.objects.update({name: wrong})
            assert name in "".join(list_archive(sim.archive, verify=True)[0].corruption)
            try:
                found = notes_in(sim.archive)
            except paxos.StorageError as error:
                found = str(error)
            assert found == [1, 2, 3] or (name in found and "/checkpoints/" not in name)
            sim.objects[name] = data


class Digested(paxos.StateMachine):
    """Has a list that may change outside the log, unlike a table."""

    def __init__(self) -> None:
        self.items: list[Any] = []

    def apply(self, instance: int, value: bytes) -> int:
        self.items.append(int(value))
        return instance

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(json.dumps(self.items).encode())

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.items = json.loads(reader.read(1 << 16))

    def digest(self) -> int:
        return sum(self.items)

    def all(self) -> list[Any]:
        return self.items


@scene(factory=Digested, window=70)
async def test_an_idle_state_is_checked_again_before_its_checkpoint(sim: Archiving) -> None:
    sim.cluster.may_raise += (paxos.PaxosError,)
    node = await sim.uploader(b"0")
    await sim.sleep(3)
    sim.machine(node).items[0] = 99  # as a query might
    await sim.until(lambda: sim.names("checkpoints"))
    assert notes_in(sim.archive, factory=Digested) == [0]
    await sim.sleep(60)
    assert len(sim.names("checkpoints")) == 1


@pytest.mark.parametrize("busy", [False, True])
@scene(factory=Digested, window=70)
async def test_a_state_whose_digest_fails_only_on_its_node_is_not_uploaded(
    sim: Archiving, busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.node.archive.checkpoint_uploads.CONFIRM_NS", 30 * 10**9)
    sim.cluster.compare = lambda *anything: None
    sim.machine(await sim.uploader(b"0")).items[0] = None
    while not sim.names("checkpoints"):
        await (sim.add(b"1", pause=0.5) if busy else sim.sleep(1))
    assert notes_in(sim.archive, factory=Digested)[0] == 0


@scene(factory=Digested, window=70)
async def test_a_digest_that_no_node_could_take_is_repeated(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    sim.cluster.may_raise += (paxos.PaxosError,)
    node, take, failures = await sim.uploader(b"0"), Results._take_digests, [None] * 3
    await sim.sleep(3)
    sim.machine(node).items[0] = 99
    monkeypatch.setattr(
        Results, "_take_digests", lambda self, scope: failures.pop() if scope and failures else take(self, scope)
    )
    await sim.until(lambda: sim.names("checkpoints"))
    assert (notes_in(sim.archive, factory=Digested), failures) == ([0], [])


class Indigestible(Digested):
    @override
    def digest(self) -> int:
        raise TypeError


@scene(factory=Indigestible, window=70)
async def test_a_state_whose_digests_always_fail_is_uploaded(sim: Archiving) -> None:
    """Otherwise a bug in digest() would leave the archive without checkpoints."""
    sim.cluster.compare = lambda *anything: None
    assert await _write_until_a_checkpoint(sim, b"1")


@scene(window=70, nodes=1)
async def test_a_failed_checkpoint_is_repeated_for_the_archive(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    """The group is idle, so no other checkpoint becomes due that would end the failure."""
    await sim.add(7)
    with monkeypatch.context() as patched:
        patched.setattr(Writing, "put", Mock(side_effect=MemoryError))
        with pytest.raises((MemoryError, paxos.PaxosError)):
            await sim.node(1).admin.checkpoint()
    await sim.until(lambda: sim.names("checkpoints"), within=150)
    assert notes_in(sim.archive) == [7]


@scene(window=70)
async def test_a_checkpoint_that_always_fails_adds_nothing_to_the_log(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Writing, "put", take := Mock(side_effect=MemoryError))
    sim.cluster.tolerate(MemoryError)
    await sim.add(7)
    await sim.until(lambda: take.call_count >= 3, within=150)
    before = (await sim.node(1).status()).chosen
    await sim.until(lambda: take.call_count >= 6, within=150)
    assert (await sim.node(1).status()).chosen == before


def test_runs_without_a_time_leave_the_times_of_their_span() -> None:
    span = Span(0, 1, 0, 0, 0, 1, b"")
    for first, times in enumerate([(5, 6), (7, 8), (0, 0)], 1):
        span.extend(Span(first, first + 1, first, *times, 1, bytes([1 << first])))
    assert span == Span(0, 4, 3, 5, 8, 4, bytes([0b1110]))


def test_a_restore_does_not_choose_between_two_histories() -> None:
    """Copied data directories have the cluster token of the original."""
    forks = []
    for items in ([1], [2, 3, 4]):
        with Archiving(nodes=1) as sim:
            for replica in sim.cluster.replicas:
                replica.set_wall_clock(items[0] * 10**9)  # the volumes get other names
            sim.run(sim.add(*items, pause=3))
            forks.append(sim.objects)
    with pytest.raises(paxos.StorageError, match="two histories"):
        notes_in(Archive(SimStore(forks[0] | forks[1]), 0))


@scene(nodes=1, **SMALL_LOG)
async def test_the_loss_of_the_first_values_of_a_group_raises_the_alarm(sim: Archiving) -> None:
    await sim.caught_up()
    sim.cut_off(1)
    await sim.add(0, pause=3)  # its upload fails again and again, so the node reads no further log
    await sim.node(1).create_group("new", kind="notes")
    await sim.add(*range(80), group="new", ballast=30_000, pause=0.2)
    sim.cut_off()
    await sim.caught_up()
    assert sim.listed("new").periods[0].first > 0
    assert any(alarm.cause == "archive-gap" and "'new'" in alarm.text for alarm in sim.alarms)


@pytest.mark.parametrize("raced", [True, False])
@scene(nodes=1, **SMALL_LOG)
async def test_a_gap_between_two_first_uploads_raises_the_alarm(sim: Archiving, raced: bool) -> None:
    """Two nodes may both find the archive empty. If only one uploads, the archive begins late and has no gap."""
    await sim.uploader()
    sim.cut_off(1)
    await sim.add(*range(1, 80), ballast=30_000, pause=0.2)
    await sim.crash(1)
    early = {name: sim.objects.pop(name) for name in sim.names("values")}

    def fails(method: str) -> bool:
        if raced and sim.names("values"):  # as if a node with an older log had uploaded at the same time
            sim.objects.update(early)
        return False

    sim.stores[1].fails = fails
    await sim.start(1)
    await sim.add(80)
    await sim.caught_up()
    assert len(sim.listed().periods) == 1 + raced
    assert ("archive-gap" in sim.causes()) == raced


@pytest.mark.parametrize("leaves_gap", [True, False])
@scene(nodes=1)
async def test_late_values_raise_the_alarm_if_they_end_before_the_archive_begins(
    sim: Archiving, leaves_gap: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node has read the oldest values from its log. Before it uploads them, it hears that another node has begun later."""
    runs: list[Run] = []
    put_pack, upload_packs = Archiver._put_pack, Archiver._upload_packs

    async def note_runs(self: Archiver, new: list[Run], *, expires: bool) -> None:
        runs.extend(new)
        await put_pack(self, new, expires=expires)

    with monkeypatch.context() as patch:
        patch.setattr(Archiver, "_put_pack", note_runs)
        await sim.add(1, 2, 3, 4, pause=3)
    *older, newest = runs
    late = older[:-1] if leaves_gap else older
    assert len(late) > 1

    async def upload_late_values(self: Archiver) -> None:
        monkeypatch.setattr(Archiver, "_upload_packs", upload_packs)
        for name in sim.names("values"):
            del sim.objects[name]
        self._volumes.clear()
        self.backlog.reset()
        await put_pack(self, [newest], expires=True)  # as if another node had done that
        while late:
            await put_pack(self, [late.pop(0)], expires=True)

    monkeypatch.setattr(Archiver, "_groups_with_gaps", lambda self, runs: [])  # the other node's log begins late
    monkeypatch.setattr(Archiver, "_upload_packs", upload_late_values)
    await sim.until(lambda: not late)
    await sim.caught_up()
    assert len(sim.listed().periods) == 1 + leaves_gap
    assert ("archive-gap" in sim.causes()) == leaves_gap


@pytest.mark.parametrize("takes_over", [True, False])
@scene(nodes=1, **SMALL_LOG)
async def test_a_gap_raises_the_alarm_although_its_uploader_dies(
    sim: Archiving, takes_over: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next process finds the gap at its start, or when it takes over the uploads."""
    await sim.uploader()
    sim.cut_off(1)
    await sim.add(*range(1, 80), ballast=30_000, pause=0.2)
    await sim.crash(1)
    early = {name: sim.objects.pop(name) for name in sim.names("values")}
    sim.stores[1].fails = lambda method: method != "put" and bool(sim.names("values"))
    with monkeypatch.context() as patch:
        patch.setattr(Uploaders, "uploaded", told := Mock())
        await sim.start(1)
        await sim.until(lambda: sim.names("values"))
        await sim.sleep(1)
        await sim.crash(1)
    if takes_over:
        late = {name: sim.objects.pop(name) for name in sim.names("values")}
        monkeypatch.setattr(Uploaders, "step_back", lambda self: sim.objects.update(late))  # after its first look
    sim.objects.update(early)
    assert "archive-gap" not in sim.causes()
    sim.cut_off()
    await sim.start(1)
    await sim.until(lambda: len(sim.listed().periods) == 2)
    assert "archive-gap" in sim.causes()
    assert not told.called, "a node that hears of the upload would not look for the gap"
    sim.alarms.clear()
    await sim.caught_up()
    await sim.crash(1)
    await sim.start(1)
    await sim.caught_up()
    assert not sim.alarms, "a checkpoint follows the gap now"


async def _write_until_a_checkpoint(sim: Archiving, item: int | bytes = 1) -> bool:
    """Returns False if the archive gets none within a minute."""
    for _ in range(120):
        await sim.add(item, pause=0.5)
        if sim.names("checkpoints"):
            return True
    return False


@scene(window=70)
async def test_a_checkpoint_waits_for_the_first_digest(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that has loaded a checkpoint knows of no earlier digest either."""
    with monkeypatch.context() as patch:
        patch.setattr(ChecksumVote, "_next_scope", lambda self: NO_STATE)
        assert not await _write_until_a_checkpoint(sim)
    assert await _write_until_a_checkpoint(sim)


@scene(window=70)
async def test_a_checkpoint_gets_its_digest_early(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    """A digest takes a second, so a busy group would take its next one after 100 seconds."""
    await sim.add(0, pause=5)
    monkeypatch.setattr(Results, "cost", property(lambda self: 10**9, lambda self, value: None))
    assert await _write_until_a_checkpoint(sim)
    assert not any(node._calls.group.applier.machines.results.digest_wanted for node in sim.nodes)


@scene(window=70)
async def test_a_state_that_has_no_more_digests_is_uploaded(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new version of a class of bytes may have no digest()."""
    await sim.add(0, pause=5)
    monkeypatch.setattr(Results, "scope", lambda self: NO_STATE)
    assert await _write_until_a_checkpoint(sim)


@scene(window=70)
async def test_a_group_whose_max_value_has_no_room_for_checks_is_uploaded(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.group.checks.checksum_vote.OVERHEAD_BYTES", 1 << 30)
    assert await _write_until_a_checkpoint(sim)


@scene(window=70)
async def test_a_checkpoint_asks_again_after_a_last_check_without_a_digest(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader makes such a check if only system records follow the last value, as when groups are created."""
    with monkeypatch.context() as patch:
        patch.setattr(ChecksumVote, "_next_scope", lambda self: NO_STATE)
        await sim.add(0, pause=30)
        assert not sim.names("checkpoints")
    await sim.until(lambda: sim.names("checkpoints"), within=15)
