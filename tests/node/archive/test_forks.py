"""Disks go back to a snapshot, and the archive keeps the history that they have forgotten (rule 74). All time is simulated."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from paxos.group.checks.divergence import Divergence
from paxos.group.tasks.runner import Future
from paxos.node.status.overview import take_overview
from paxos.offline import restore

pytestmark = pytest.mark.slow

SMALL_LOG = {"log_budget": 1 << 20, "tuning": paxos.Tuning(segment_bytes=1 << 16)}


async def restart(sim: Archiving, objects: dict[str, bytes] | None = None) -> None:
    """Restarts all nodes at once. With ``objects``, the archive has exactly these afterwards."""
    for node in sim.stores:
        await sim.crash(node)
    if objects is not None:
        sim.objects.clear()
        sim.objects |= objects
    await sim.sleep(1.234)
    sim.alarms.clear()
    for node in sim.stores:
        await sim.start(node)


async def until_snapshot(sim: Archiving, group: str) -> None:
    if group:
        await sim.nodes[0].create_group(group, kind="notes")
    await sim.add(1, group=group)
    await sim.caught_up()


async def beyond_snapshot(sim: Archiving, group: str, items: int) -> None:
    await until_snapshot(sim, group)
    await sim.add(*range(100, 100 + items), group=group)
    await sim.caught_up()


@contextmanager
def set_back(undone: int, group: str = "", **options: object) -> Iterator[Archiving]:
    """Yields a cluster that has forgotten so many archived items, and cannot reach its archive yet.

    The same seed gives the same cluster twice.
    """
    with Archiving(**options) as first:
        first.run(beyond_snapshot(first, group, undone))
    with Archiving(**options) as sim:
        sim.run(until_snapshot(sim, group))
        sim.cut_off(*sim.stores)
        sim.run(restart(sim, first.objects))
        yield sim


async def is_healthy(sim: Archiving) -> bool:
    take_overview(runtime := sim.cluster.replicas[0].runtime, 0)
    await sim.sleep(0.5)
    return take_overview(runtime, 0).health == "healthy"


@pytest.mark.parametrize(("nodes", "group"), [(1, ""), (3, ""), (3, "acme")])
@pytest.mark.parametrize(("undone", "new"), [(20, 0), (20, 3), (3, 20)], ids=["idle", "behind", "ahead"])
def test_an_archive_takes_nothing_of_another_history(
    tmp_path: Path, nodes: int, group: str, undone: int, new: int
) -> None:
    async def main() -> None:
        for item in range(new):
            await sim.add(item, group=group)
        sim.cut_off()
        await sim.sleep(15)
        assert {alarm.node_id for alarm in sim.alarms if alarm.cause == "archive-forked"} == {*sim.stores}
        await sim.add(*range(new, 30), group=group, pause=0.3)
        assert (await sim.node(1).status()).archive_lag > 5

        with pytest.raises(paxos.StorageError, match=r"older disks.*accept-loss"):
            restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=False)
        made = restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=False, accept_loss=True)
        assert group in made.cut_short
        (period,) = sim.listed(group).periods
        assert notes_in(sim.archive, group, period.last) == [1, *range(100, 100 + undone)]

        await restart(sim, {})  # a new location
        await sim.sleep(10)
        await sim.caught_up()
        assert (notes_in(sim.archive, group), sim.alarms) == ([1, *range(30)], [])

    with set_back(undone, group, nodes=nodes) as sim:
        sim.run(main(), limit=1000)


def test_the_alarm_lasts_and_comes_again_after_the_log_has_lost_the_fork() -> None:
    async def main() -> None:
        sim.cut_off()
        await sim.sleep(700)
        assert not await is_healthy(sim)
        await sim.add(*range(200), ballast=16_000, pause=0.05)
        await sim.node(1).admin.checkpoint()
        await sim.sleep(5)
        end = sim.listed().periods[-1].last
        assert sim.cluster.replicas[0].runtime.groups.first.engine.first_instance() > end
        await restart(sim)
        await sim.sleep(15)
        assert "archive-forked" in sim.causes()
        assert [period.last for period in sim.listed().periods] == [end]

    with set_back(5, nodes=1, **SMALL_LOG) as sim:
        sim.run(main(), limit=2000)


def test_a_group_without_a_majority_is_compared_before_its_first_upload() -> None:
    async def main() -> None:
        sim.partition([1], [2], [3])
        sim.cut_off()
        await sim.sleep(15)
        assert "archive-forked" not in sim.causes()
        sim.heal()
        await sim.settle()
        await sim.add(*range(30), pause=0)
        await sim.sleep(15)
        assert "archive-forked" in sim.causes()
        (period,) = sim.listed().periods
        assert notes_in(sim.archive, "", period.last) == [1, *range(100, 108)]

    with set_back(8) as sim:
        sim.run(main(), limit=1000)


def test_a_group_is_not_uploaded_while_its_comparison_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Divergence, "chain_after", lambda self, instance: Future())
    with set_back(3, nodes=1) as sim:
        sim.run(sim.add(*range(20)))
        before = sim.names("values")
        sim.cut_off()
        sim.run(sim.sleep(30))
        assert sim.names("values") == before


def test_a_copy_of_the_disks_does_not_stop_the_original() -> None:
    with set_back(5, nodes=1) as copy:
        copy.cut_off()
        copy.run(copy.sleep(15))
        assert "archive-forked" in copy.causes()

    async def main() -> None:
        await beyond_snapshot(sim, "", 5)
        await restart(sim, copy.objects)
        await sim.add(7)
        await sim.caught_up()
        assert (notes_in(sim.archive), sim.alarms) == ([1, *range(100, 105), 7], [])

    with Archiving(nodes=1) as sim:
        sim.run(main(), limit=1000)


@pytest.mark.parametrize("wiped", [False, True], ids=["lagging", "empty"])
@scene()
async def test_a_node_that_is_behind_its_cluster_goes_on_archiving(sim: Archiving, wiped: bool) -> None:
    await sim.add(1)
    await sim.crash(3)
    if wiped:
        sim.cluster.wipe(sim.cluster.replicas[2])
    await sim.sleep(5)
    await sim.add(2, 3, 4)
    await sim.caught_up()
    sim.partition([1, 2], [3])
    await sim.start(3)
    await sim.sleep(20)
    sim.heal()
    await sim.settle()
    sim.cut_off(1, 2)
    await sim.execute(Notes.add(5))
    await sim.sleep(30)
    assert notes_in(sim.archive) == [1, 2, 3, 4, 5]
    assert "archive-forked" not in sim.causes()
