"""The campaign with an archive, and rare cases of it. All time is simulated."""

from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

import paxos
from archives import Archiving, Notes, notes_in, scene
from marks import long_cases, nightly
from paxos.group.system.records import Tombstone
from paxos.node.archive.archive_format import ArchiveIndex, ClusterArchive, Date, pack_name
from paxos.node.archive.archiver import Archiver
from paxos.node.archive.uploaders import Uploaders
from paxos.offline import restore
from paxos.offline.backups.archive_catalog import list_archive
from paxos.offline.backups.archive_reader import ArchiveSource, group_in_archive
from paxos.offline.backups.restore_group import GroupRestore
from paxos.testing.cluster import SECOND, Violation
from simulation.archives import Archives
from simulation.brought_back import call, newest_checkpoint
from simulation.callback import Callback
from simulation.runner import Outcome, Plan, run
from simulation.workload import Registers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("workload", "spares", "seeds"),
    [
        ("archives", 0, 2),
        *long_cases(("archives", 0, 25), ("archives", 2, 5), ("sql", 0, 4)),
        *nightly(("service", 0, 4), ("mixed", 0, 40)),
    ],
)
def test_restores_equal_the_history_under_all_faults(workload: str, spares: int, seeds: int) -> None:
    plan, total = Plan(seconds=3, rate=5, spares=spares, groups=2, workload=workload, archive=True), Outcome()
    for seed in reversed(range(seeds)):
        total.add(outcome := run(plan, seed))
        assert outcome.violation is None, f"seed {seed}"
    compared = "write sets" if workload == "service" else "instances"  # the log of a typed group holds rows
    assert total.operations[f"archive: {compared} compared"]
    assert total.operations["archive: failed requests"]
    assert run(plan, 0).hash == outcome.hash


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "groups", "spares"),
    [(8907, 1, 0), (9798, 2, 2), (8282, 1, 0)],
    ids=["killed at a gap", "removed uploader", "unreadable log"],
)
def test_seeds_that_have_failed(seed: int, groups: int, spares: int) -> None:
    assert run(Plan(seconds=3, rate=3, spares=spares, groups=groups, workload="archives"), seed).violation is None


@pytest.mark.long
def test_a_node_that_a_checkpoint_makes_a_voter_promises_nothing_without_room() -> None:
    """With this seed, node 2 stores a Prepare while it has no vote. Its log is full when the checkpoint arrives."""
    assert run(Plan(seconds=3, groups=None, workload="archives"), 7548).violation is None


@scene(tuning=paxos.Tuning(segment_bytes=1 << 16))
async def test_no_gap_arises_while_another_node_has_the_values(sim: Archiving) -> None:
    node = await sim.uploader()
    sim.cluster.replicas[node - 1].group.checkpoints.retention._archive_needs_from = None  # as if it had no room
    for item in range(1, 20):
        await sim.add(item, ballast=30_000)
        await sim.node(node).admin.checkpoint()
    await sim.caught_up()
    assert (len(sim.listed().periods), sim.causes()) == (1, set())


@scene()
async def test_a_group_that_is_dropped_right_after_it_was_brought_back_leaves_no_lag(sim: Archiving) -> None:
    backlog = sim.cluster.replicas[await sim.uploader() - 1].runtime.archiver.backlog
    await sim.nodes[0].create_group("back", kind="notes")
    await sim.add(1, group="back")
    await sim.nodes[0].drop_group("back")
    backlog.groups[1].row = replace(backlog.groups[1].row, restoring=True)  # as at the last look of the uploader
    await sim.caught_up()


@scene(nodes=1)
async def test_a_checkpoint_that_comes_before_all_values_has_its_schema(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Archiver, "_upload", Archiver._claim)  # as if the packs were slow
    old = await sim.nodes[0].create_group("old", kind="notes")
    await sim.add(1, group="old")
    await old.admin.checkpoint()
    with newest_checkpoint(sim, 1, "old") as source:
        await GroupRestore(partial(call, await sim.connect()), source, "back").run(Notes, timeout=5)
    await sim.until(lambda: sim.names("checkpoints"))
    assert notes_in(sim.archive, "back") == [1]


@scene(nodes=1, factory=Registers)
async def test_a_group_that_was_dropped_without_a_write_has_an_empty_state(sim: Archiving) -> None:
    await sim.nodes[0].create_group("empty", kind="notes")
    await sim.sleep(0.98)
    group = sim.cluster.replicas[0].side(1)
    # The first step of a drop. If the second one is late, the archive gets the tombstone.
    group.proposals.propose_unapplied(Callback(), Tombstone(1).encode(), group.engine.now() + 10**9)
    await sim.caught_up()
    with group_in_archive(sim.archive, "empty", sim.time()) as source:
        assert source.dropped


@pytest.mark.parametrize("seed", [1283, *long_cases(1486, 4732)])
def test_an_uploader_that_cannot_read_its_newest_segment_holds_up_nobody(seed: int) -> None:
    assert run(Plan(seconds=3, rate=3, workload="archives"), seed).violation is None


@pytest.mark.long
@pytest.mark.nightly
def test_a_late_uploader_closes_the_gap_of_another_one() -> None:
    assert run(Plan(seconds=6, rate=3, groups=None, workload="service", archive=True), 56).violation is None


def checker_of(sim: Archiving) -> Archives:
    (checker := Archives(0)).begin(sim.faults, 0)
    return checker


@scene(nodes=1)
async def test_a_time_that_comes_again_behind_a_gap_needs_an_instance(
    sim: Archiving, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checker = checker_of(sim)
    await sim.add(1, pause=2)
    once = sim.time()
    await sim.add(2, pause=30)
    twice = sim.time()
    await sim.sleep(1)
    instance = await sim.add(3, pause=3)
    before = sim.names("values")
    sim.set_clock(1, -30)
    await sim.sleep(2)
    await sim.node(1).admin.reset_time()
    await sim.add(4, 5, pause=3)
    assert "name an instance" not in str(*sim.listed().periods)
    del sim.objects[sim.names("values")[len(before)]]

    assert "name an instance" in str(*sim.listed().periods)
    with pytest.raises(paxos.StorageError, match=r"has a gap.*name an instance"):
        notes_in(sim.archive, "", twice)
    with pytest.raises(paxos.StorageError, match=r"has a gap.*name an instance"):
        restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, before=twice)
    assert (notes_in(sim.archive, "", once), notes_in(sim.archive, "", instance)) == ([1], [1, 2])

    checker._restore(checker.copy(), sim.listed(), twice, None, False)
    monkeypatch.setattr(ArchiveSource, "has_gap", True)
    with pytest.raises(Violation, match="refuses a moment that it lists"):
        checker._restore(checker.copy(), sim.listed(), once, None, False)


@scene(nodes=1)
async def test_the_checker_tells_a_lag_from_a_gap(sim: Archiving) -> None:
    checker = checker_of(sim)
    await sim.add(1, pause=3)
    head = ArchiveIndex(reached={0: sim.listed().periods[0].last + 1})  # as from a node that does not hold the group
    ClusterArchive(sim.archive, *sim.archive.clusters()).put(pack_name(f"{0:012}-{0:016}", 1), head, [])
    lagging, before = checker.copy(), sim.names("values")
    with pytest.raises(Violation, match="a gap without an alarm"):  # the value has never arrived
        checker._check_copy(lagging, {}, {})
    await sim.add(2, 3, pause=3)
    checker._check_copy(lagging, {}, {})
    del sim.objects[sim.names("values")[len(before)]]
    with pytest.raises(Violation, match="a gap without an alarm"):
        checker._check_copy(checker.copy(), {}, {})


@pytest.mark.parametrize(
    ("steady", "wall", "bug", "is_refused"),
    [
        (4, 30, "", False),
        (4, 4, "", False),
        (4, 0, "one clock counts", True),
        (0, 30, "one clock counts", True),
        (4, 2, "one clock counts", True),
        (2, 7200, "the steady time leaps", True),
        (4, 2, "the wall time leaps", True),
    ],
)
@scene(nodes=1, window=10)
async def test_the_checker_allows_an_early_expiry_only_by_what_both_clocks_have_gained(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch, steady: int, wall: int, bug: str, is_refused: bool
) -> None:
    checker = checker_of(sim)
    checker._window = 10
    await sim.nodes[0].create_group("old", kind="notes")
    await sim.add(1, group="old", pause=3)
    await sim.nodes[0].drop_group("old")
    await sim.until(lambda: sim.names("expired"))
    sim.cluster.world.clock(0, jump=steady * SECOND)
    sim.faults.jumped += steady * SECOND
    sim.set_clock(1, wall)
    if bug == "one clock counts":
        monkeypatch.setattr(Date, "since", lambda a, b: max(a.steady - b.steady, a.wall - b.wall) / 1000)
    elif bug:
        date, (more_steady, more_wall) = Uploaders.date, (6000, 0) if "steady" in bug else (0, 6000)
        monkeypatch.setattr(
            Uploaders, "date", lambda self: Date(date(self).steady + more_steady, date(self).wall + more_wall)
        )
    await sim.until(lambda: "old" not in {each.name for each in list_archive(sim.archive)[0].groups}, within=8)
    with pytest.raises(Violation, match="expired too early") if is_refused else nullcontext():
        checker._check_window(checker.copy(), *sim.archive.clusters())


@scene(nodes=1, window=10)
async def test_the_checker_dates_a_floor_by_the_first_notice_that_names_it(sim: Archiving) -> None:
    """Both clocks expire a group early. A later notice has a right date, and keeps the floor."""
    checker = checker_of(sim)
    checker._window = 10
    for name in "old", "other":
        await sim.nodes[0].create_group(name, kind="notes")
        await sim.add(1, group=name, pause=3)
    await sim.nodes[0].drop_group("old")
    await sim.until(lambda: sim.names("expired"))
    sim.cluster.world.clock(0, jump=9 * SECOND)
    sim.faults.jumped += 9 * SECOND
    sim.set_clock(1, 30)
    await sim.until(lambda: "old" not in {each.name for each in list_archive(sim.archive)[0].groups}, within=8)
    before = sim.names("expired")
    sim.set_clock(1, 0)
    await sim.nodes[0].drop_group("other")
    await sim.until(lambda: sim.names("expired") != before)
    checker._check_window(checker.copy(), *sim.archive.clusters())
