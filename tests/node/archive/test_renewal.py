"""No restore within the window needs an object that is older than twice the window. All time is simulated."""

from pathlib import Path

import pytest

from archives import Archiving, notes_in, scene
from paxos.group.checks.checksum_vote import ChecksumVote
from paxos.node.archive.archive_format import Run, Saved
from paxos.node.archive.backlog import Coverage
from paxos.offline import restore
from paxos.offline.backups.archive_catalog import list_archive

pytestmark = pytest.mark.slow

WINDOW, DAY = 28, 86400


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "checks"), [(1, True), (3, True), (3, False)])
def test_a_bucket_may_delete_what_is_two_windows_old(
    nodes: int, checks: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    born: dict[str, float] = {}
    if not checks:
        monkeypatch.setattr(ChecksumVote, "enabled", False)

    async def body(sim: Archiving) -> None:
        for name in "idle", "unwritten", "dropped", "rare":
            await sim.node(1).create_group(name, kind="notes")
        await sim.node(nodes).create_group("far", kind="notes", voters=[nodes])
        for name in "", "idle", "dropped":
            await sim.add(7, group=name)
        past, rare = [], []
        for step in range(32):
            begun = sim.now
            if step % 5 == 0:
                await sim.add(step, group="rare")
                rare = [*rare, step]
            if step == 20:
                await sim.node(1).drop_group("dropped")
            await sim.sleep(0.1)
            states = {"": [7], "idle": [7], "unwritten": [], "far": [], "rare": rare}
            past.append((sim.time(), states | ({"dropped": [7]} if step < 20 else {})))
            await sim.sleep(WINDOW / 7 - 0.2)
            for name in list(sim.objects):
                if born.setdefault(name, begun) < sim.now - 2 * WINDOW:
                    del sim.objects[name]
            if step >= 14:
                moment, states = past[-7]
                assert {name: notes_in(sim.archive, name, moment) for name in states} == states
                assert not list_archive(sim.archive, verify=True)[0].corruption
        restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, before=moment)
        assert not sim.alarms

    with Archiving(window=WINDOW, nodes=nodes) as sim:
        sim.run(body(sim), limit=10_000)


@scene(nodes=1)
async def test_the_time_for_which_the_nodes_were_down_counts(sim: Archiving) -> None:
    await sim.add(1, pause=5)
    for days, checkpoints in (3, 0), (6, 1), (9, 1), (12, 2):
        await sim.crash(1)
        sim.set_clock(1, days * DAY)
        await sim.start(1)
        await sim.sleep(10)
        assert len(sim.names("checkpoints")) == checkpoints
    assert not sim.alarms


@scene(window=WINDOW, nodes=1)
async def test_a_node_that_cannot_prune_still_renews(sim: Archiving) -> None:
    sim.stores[1].fails = lambda method: method == "delete"
    await sim.until(lambda: sim.alarms, within=4 * WINDOW)
    count = len(sim.names("checkpoints"))
    await sim.until(lambda: len(sim.names("checkpoints")) > count + 1, within=2 * WINDOW)
    assert sim.causes() == {"archive-unpruned"}


@scene(window=WINDOW)
async def test_an_overdue_renewal_raises_the_alarm_in_time(sim: Archiving, monkeypatch: pytest.MonkeyPatch) -> None:
    """The renewal waits for its checks, like any checkpoint (rule 75)."""
    await sim.add(1)
    await sim.until(lambda: sim.names("checkpoints"))
    with monkeypatch.context() as patch:
        patch.setattr(ChecksumVote, "_broadcast", lambda self, message: None)
        await sim.sleep(WINDOW)
    assert len(sim.names("checkpoints")) == 1
    assert [(alarm.kind, alarm.cause) for alarm in sim.alarms] == [("archive-failed", "archive-unrenewed")] * 3
    alarms = [replica.group.alarms for replica in sim.cluster.replicas]
    assert not any(alarm.ended for each in alarms for alarm in each.raised)
    await sim.until(lambda: all(alarm.ended for each in alarms for alarm in each.raised))
    assert len(sim.names("checkpoints")) > 1


def test_a_large_database_gets_two_or_three_checkpoints_a_day() -> None:
    """It has 1 GB, and ten commits of 800 bytes in a second. The page about backups counts on this."""
    has = Coverage().with_checkpoint(Saved(1, 1, 0, 0, 0, 10**9, 0, 0, 0))
    has = has.with_values(Run(1, 1, 1 + 10 * DAY, 0, 0, 0, 0, b""), 8000 * DAY, DAY, 0)
    assert 2.5 <= has.cost / has.size <= 2.7
