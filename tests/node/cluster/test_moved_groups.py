"""Rule 80: a move gives back its room. The simulator itself checks each deletion and each return."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from disk_machines import Table, ThreadTable
from failing import Failing, Fussy, Sum, fill
from marks import long_cases, nightly
from nodes import DEADLINE, Cluster, run, until
from paxos.cli import main
from paxos.group.applying.fetcher import Fetcher
from paxos.group.checkpoints.retention import Retention
from paxos.node.cluster.moved_groups import MovedGroups
from paxos.offline import Recovery
from paxos.offline.stopped_node import StoppedNode
from paxos.offline.verify import verify
from paxos.testing import Link

pytestmark = pytest.mark.slow


class Moving(Failing):
    """The group "shop" has the id 1."""

    async def begin(self, *voters: int) -> None:
        group = await self.node(1).create_group("shop", kind="shop", voters=voters or None)
        await group.propose(b"100")
        await group.admin.checkpoint()

    async def move(self, *voters: int) -> None:
        try:
            await self.node(2).admin.set_voters("shop", voters, timeout=30)
        except paxos.OutcomeUnknown:  # the leader of the first group may have crashed
            await self.node(2).admin.set_voters("shop", voters, timeout=30)

    def files(self, node: int) -> list[str]:
        return [name[3:] for name, _ in self.cluster.world.snapshot(node - 1)[1] if name.startswith("g1-")]

    def side(self, node: int) -> Any:
        return self.cluster.replicas[node - 1].side(1)

    def is_free(self, node: int) -> bool:
        folder = self.cluster.replicas[node - 1].folder.path / "group-1"
        return not (self.side(node) or folder.exists()) and all(name.startswith("freed-") for name in self.files(node))

    async def freed(self, *nodes: int) -> None:
        await self.until(lambda: all(map(self.is_free, nodes)))


def play(story: Callable[[Moving], Awaitable[None]], code: Any = Sum, nodes: int = 4, **options: Any) -> None:
    async def whole() -> None:
        await story(sim)

    with Moving(code, nodes=nodes, **{"first": nodes} | options) as sim:
        sim.run(whole())


def test_a_start_loads_nothing_of_a_freed_group_and_keeps_its_promise() -> None:
    async def story(sim: Moving) -> None:
        async def promise() -> object:
            await sim.crash(1, power=True)
            assert verify(sim.cluster.world.folder(0)).good
            with StoppedNode(sim.cluster.world.folder(0)) as node:
                return node.system(group=1).promised

        await sim.begin(1, 2, 3)
        await sim.move(2, 3, 4)
        await sim.freed(1)
        assert (before := await promise())
        del sim.cluster.replicas[0].machines[1]
        await sim.start(1)  # the first group has no checkpoint, so it creates the group again
        await fill(sim, "", 2.5)
        assert 1 not in sim.cluster.replicas[0].machines
        assert await promise() == before
        assert not sim.alarms

    play(story, tuning=paxos.Tuning(log_hold=1000))


def test_a_late_replay_does_not_start_a_freed_group() -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        created = sim.cluster.rows()[1]
        await sim.move(2, 3)
        await sim.freed(1)
        await sim.sleep(3)
        sim.cluster.replicas[0].groups._start(created)
        assert sim.is_free(1)

    play(story, nodes=3)


@pytest.mark.parametrize("lack", ["old", "unread"])
def test_the_state_stays_until_a_majority_has_verified_checkpoints(lack: str) -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        await sim.at(2, "shop").admin.checkpoint()
        slow = sim.side(2).checkpoints
        slow.supported = False
        await sim.move(2, 3)
        if lack == "unread":
            slow.supported = True
            await sim.crash(1)
            await sim.at(2, "shop").propose(b"1")
            await sim.at(2, "shop").admin.checkpoint()
            await sim.start(1)
        with patch.object(
            Retention, "newest_is_verified", property(lambda self: lack == "old" or self is not slow.retention)
        ):
            await sim.sleep(10)
            assert not sim.is_free(1)
        slow.supported = True
        await sim.freed(1)

    play(story, nodes=3)


def test_a_group_returns_before_it_was_freed() -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2)
        sim.side(2).checkpoints.supported = False
        await sim.move(2)
        await sim.until(lambda: sim.cluster.replicas[0].groups._moves.asking)
        (asking,) = sim.cluster.replicas[0].groups._moves.asking.values()
        await sim.move(1)
        assert asking.done()
        assert await sim.total(1, "shop") == 100

    play(story, nodes=2)


def test_a_member_with_an_old_table_of_groups_deletes_nothing() -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        follower = sim.cluster.replicas[sim.side(1).leads()]
        for _ in range(20):
            assert not follower.groups._moves.may_free(follower.sides[1])
            await sim.sleep(1)

    play(story, nodes=3)


@pytest.mark.parametrize("history", ["runs", "restarts", *long_cases("missed the move")])
def test_a_returning_node_votes_only_with_a_checkpoint(history: str) -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        if history == "missed the move":
            await sim.crash(1)
        await sim.move(2)
        if history == "missed the move":
            await sim.start(1)
        await sim.freed(1, 3)
        await sim.at(2, "shop").propose(b"1")
        if history != "runs":
            await sim.restart(1)
        with patch.object(Fetcher, "_may_fetch", lambda self: False):
            back = asyncio.create_task(sim.move(1, 2))
            await sim.sleep(10)
            assert sim.side(2).members.now.voters == (2,)
            assert await sim.at(2, "shop").propose(b"1") == 102
        await back
        await sim.move(1)
        await sim.freed(2, 3)
        await sim.crash(1, power=True)
        await sim.start(1)
        assert await sim.total(1, "shop") == 102

    play(story, nodes=3, log_budget=1 << 26, tuning=paxos.Tuning(log_hold=1000))


def test_a_replica_that_abstains_has_no_timers() -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        await sim.at(1, "shop").propose(b"1")
        engine = next(side.engine for side in map(sim.side, (1, 2)) if not side.leads())
        leader = engine.status().leader_id
        engine.abstain(True)
        await sim.sleep(5)
        assert leader
        assert engine.status().leader_id == leader, "only a timer tells it that the leader is silent"
        engine.abstain(False)

    play(story, nodes=3)


def test_a_group_moves_onward_while_its_old_node_is_down() -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        await sim.crash(1)
        await sim.move(2, 3)
        await sim.move(4)
        await sim.freed(2, 3)
        await sim.start(1)
        await sim.freed(1)
        await sim.move(3)
        assert await sim.total(3, "shop") == 100

    play(story)


@pytest.mark.parametrize("nodes", [4, *long_cases(7)])
def test_a_group_of_all_nodes_leaves_voters_and_an_observer(nodes: int) -> None:
    async def story(sim: Moving) -> None:
        await sim.node(1).admin.add(nodes, f"node{nodes}:7101", observer=True)
        await sim.begin()
        assert await sim.total(nodes, "shop") == 100
        await sim.move(1, 2, 3)
        await sim.freed(*range(4, nodes + 1))
        await sim.node(1).admin.set_voters("shop", None, timeout=60)
        assert await sim.total(nodes, "shop") == 100

    play(story, nodes=nodes, first=nodes - 1)


@pytest.mark.long
def test_the_file_of_skipped_values_stays() -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        await sim.at(1, "shop").admin.skip(*await sim.poison("shop", 1, 2, 3))
        await sim.restart(1, 2, 3)
        assert await sim.total(1, "shop") == 100
        await sim.move(2, 3)
        await sim.until(lambda: sorted(name[:4] for name in sim.files(1)) == ["free", "skip"])

    play(story, Fussy, nodes=3)


@pytest.mark.parametrize("returning", [False, True])
@pytest.mark.parametrize("step", [*long_cases(1, 3), *nightly(0, 2, *range(4, 20))])
def test_a_loss_of_power_at_each_step(step: int, returning: bool) -> None:
    async def story(sim: Moving) -> None:
        await sim.begin(1, 2, 3)
        await sim.move(2, 3)
        await sim.until(lambda: not sim.side(1))
        if returning:  # during the deletion
            back = asyncio.create_task(sim.move(1, 2, 3))
            await sim.until(lambda: sim.is_free(1) or sim.side(1))
        sim.faults.held.add(1)
        sim.cluster.crash(sim.cluster.replicas[0], power=True, within=step)
        await sim.sleep(4)
        await sim.crash(1, power=True)
        assert verify(sim.cluster.world.folder(0)).good
        await sim.start(1)
        await (back if returning else sim.freed(1))
        await sim.move(1)
        await sim.freed(2, 3)
        assert await sim.total(1, "shop") == [b"100"]

    play(story, Table, nodes=3, seed=step)


@pytest.mark.parametrize("seed", [*long_cases(1), *nightly(0, *range(2, 24))])
def test_moves_there_and_back_under_faults(seed: int) -> None:
    async def story(sim: Moving) -> None:
        async def somewhere(call: Callable[[paxos.Node], Awaitable[object]]) -> bool:
            await sim.sleep(sim.random.random())
            with contextlib.suppress(paxos.PaxosError):
                await call(sim.node(sim.random.randint(1, 5)))
                return True
            return False

        while not await somewhere(lambda node: node.create_group("shop", kind="shop")):
            pass
        written = 0
        while sim.now < 90:
            voters = sim.random.sample(range(1, 6), sim.random.randint(1, 3))
            await somewhere(lambda node, voters=voters: node.admin.set_voters("shop", voters, timeout=6))
            for _ in range(sim.random.randrange(12)):
                written += await somewhere(lambda node: node.group("shop").propose(b"1", timeout=1))
        await sim.settle()
        await sim.move(1, 2)
        await sim.freed(3, 4, 5)
        total = await sim.total(1, "shop")
        assert (total if seed % 3 == 0 else len(total)) >= written

    code, tuning = (Sum, Table, ThreadTable)[seed % 3], paxos.Tuning(log_hold=seed % 2 * 1000)
    play(story, code, nodes=5, seed=seed, faults="crash,partition,loss", seconds=90, tuning=tuning)


@pytest.mark.parametrize("count", [*long_cases(120), *nightly(2000)])
def test_many_groups_leave_at_once(count: int) -> None:
    async def story(sim: Moving) -> None:
        names, old = [f"shop{number}" for number in range(count)], sim.cluster.replicas[0]
        await asyncio.gather(*(sim.node(2).create_group(name, kind="shop", timeout=100) for name in names))
        await asyncio.gather(*(sim.node(2).admin.set_voters(name, [2, 3], timeout=200) for name in names))
        await sim.until(lambda: not old.sides)
        await sim.sleep(5)
        await sim.crash(1)
        old.machines.clear()
        await sim.start(1)
        await sim.sleep(10)
        sent = sim.cluster.carried()[1, 2]
        await sim.sleep(2)
        assert 0 < sim.cluster.carried()[1, 2] - sent < 8000
        assert list(old.machines) == [0]

    play(story, nodes=3, log_budget=1 << 26, links=Link())


@scene()
async def test_the_state_stays_until_the_archive_has_its_values(sim: Archiving) -> None:
    await sim.node(1).create_group("far", kind="notes", voters=[1])
    await sim.add(1, group="far", pause=3)
    sim.cut_off(1, 2, 3)
    instance = await sim.add(2, 3, group="far")
    await sim.node(1).admin.set_voters("far", [2])
    await sim.node(2).group("far").execute(Notes.add(4))
    await sim.sleep(8)
    assert sim.cluster.replicas[0].sides
    sim.cut_off()
    await sim.until(lambda: not sim.cluster.replicas[0].sides)
    assert notes_in(sim.archive, "far", instance) == [1, 2]


@pytest.mark.long
def test_the_offline_tools_know_a_freed_group(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def story(c: Cluster) -> None:
        group, old = await c.nodes[1].create_group("shop", kind="sum", timeout=DEADLINE), tmp_path / "1"
        await group.execute(b"3", timeout=DEADLINE)
        await group.admin.checkpoint()
        await c.nodes[1].admin.set_voters("shop", [2, 3], timeout=DEADLINE)
        await until(lambda: not any(old.glob("checkpoints/g1-0*")), "the checkpoints are deleted")
        segment = max(old.glob("log/*.seg"))
        while segment.exists():
            await c.write(500)
        await c.stop()
        assert main(["inspect", "verify", str(old)]) == 0
        assert main(["inspect", "history", "--path", str(old), "--group", "shop"]) != 0
        assert "does not hold" in capsys.readouterr().err
        with Recovery([old]) as alone:
            assert "moved to the nodes [2, 3]" in alone.report.lost_groups[0].why
        with Recovery([old, tmp_path / "2"], copies=True) as both:
            assert [each.group for each in both.report.groups] == ["shop"]

    run(tmp_path, story, kinds={"sum": Sum})


def test_a_freed_group_abstains_also_after_the_loss_of_the_log() -> None:
    engine, group = Mock(group_ids=list), Mock(id=1)
    engine.group(0).files.return_value = Mock(
        names=lambda: ["g1-freed-2"], part=lambda _: Mock(names=lambda: ["freed-2"])
    )
    group.maintenance.start = lambda work: work.close()
    MovedGroups(engine, Mock(), Mock(), bool).admit(group)
    group.engine.abstain.assert_called_once_with(True)
