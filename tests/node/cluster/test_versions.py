"""New rules come in force at one instance, and only after all members know them (rule 38)."""

import asyncio
import contextlib
import logging
import operator
from pathlib import Path
from typing import Any, override

import pytest

import paxos
from banks import Bank, FeeBank
from marks import first_seeds
from nodes import DEADLINE, Cluster, run, until
from paxos.cli import main
from paxos.machine.statemachine import make_machines
from paxos.native.engine import formats
from paxos.testing import SimCluster, simulate
from support.alarm_causes import causes
from support.failing import Sum

pytestmark = pytest.mark.slow


class FeeSum(Sum):
    """A state machine of bytes numbers its versions itself. In version 2, each value costs 1."""

    versions: tuple[int, ...] = (1, 2)

    def apply(self, instance: int, value: bytes) -> int:
        self.total -= self.paxos.version - 1
        return super().apply(instance, value)


class OnlyFeeSum(FeeSum):
    versions = (2,)


async def roll(world: SimCluster) -> None:
    """Goes forth, back and forth again, with calls of upgrade() all the time. The simulator compares each result."""
    old, new = Sum, FeeSum

    async def write() -> None:
        while True:
            with contextlib.suppress(paxos.PaxosError):
                await world.propose(b"10", timeout=0.5)
            await world.sleep(0.03)

    async def upgrade() -> None:
        while True:
            with contextlib.suppress(paxos.PaxosError):
                await world.node(world.random.randint(1, 3)).admin.upgrade(timeout=0.5)
            await world.sleep(0.1)

    tasks = [asyncio.create_task(write()), asyncio.create_task(upgrade())]
    for node, code in ((1, new), (2, new), (1, old), (1, new), (3, new)):
        await world.sleep(world.random.uniform(0.2, 2))
        assert {(await each.status()).version for each in world.nodes} <= {1}
        await world.deploy(node, code)
    await world.sleep(max(world.seconds - world.now, 1))
    for task in tasks:
        task.cancel()
    await world.settle()
    await world.sleep(5)
    assert await world.node(1).admin.upgrade(timeout=30) == 2
    assert -await world.node(2).execute(b"1") + await world.node(3).execute(b"10") == 9


@first_seeds(1)
@simulate(Sum, seeds=2, tuning=paxos.Tuning(checkpoint_instances=40))
async def test_a_rolling_change_of_numbered_rules_keeps_all_nodes_equal(world: SimCluster) -> None:
    await roll(world)


@pytest.mark.long
@pytest.mark.nightly
@simulate(Sum, seeds=range(100, 200), tuning=paxos.Tuning(checkpoint_instances=40))
async def test_a_hundred_rolling_changes(world: SimCluster) -> None:
    await roll(world)


@simulate(Sum, seeds=1, faults="none")
async def test_an_absent_node_and_one_that_went_back_hold_the_version_back(world: SimCluster) -> None:
    await world.node(1).execute(b"10")
    await world.deploy(1, FeeSum)
    await world.deploy(2, FeeSum)
    await world.crash(3)
    with pytest.raises(paxos.VersionRefused, match=r"nodes \[3\] hold"):
        await world.node(1).admin.upgrade()
    assert ((await world.node(2).status()).version, (await world.node(2).status()).held_back_by) == (1, (3,))
    await world.deploy(3, FeeSum)
    await world.deploy(2, Sum)
    await world.sleep(2)
    with pytest.raises(paxos.VersionRefused, match=r"nodes \[2\] hold"):
        await world.node(1).admin.upgrade()
    await world.deploy(2, FeeSum)
    await world.sleep(2)
    await world.crash(2)  # its row speaks for it
    assert await world.node(1).admin.upgrade() == 2
    assert await world.node(3).execute(b"10") == 19
    assert await (await world.start(2)).read(None) == 19, "the replay uses the rules of each instance"


@simulate(Sum, seeds=1, faults="none")
async def test_a_node_that_has_not_caught_up_upgrades_nothing(world: SimCluster) -> None:
    await world.node(1).execute(b"10")
    await world.crash(3)
    world.partition([1, 2], [3])
    node = await world.start(3)
    with pytest.raises(paxos.NotAvailable, match="has not caught up with a leader in time, so nothing was changed"):
        await node.admin.upgrade(timeout=1)


@simulate(Sum, seeds=1, faults="none", auto_upgrade=True)
async def test_the_option_upgrades_after_the_last_node(world: SimCluster) -> None:
    for node in (1, 2, 3):
        assert await world.node(node).execute(b"10") == 10 * node
        await world.deploy(node, FeeSum)
        await world.sleep(3)
    assert [(await node.status()).version for node in world.nodes] == [2, 2, 2]


@simulate(Sum, seeds=1, faults="none")
async def test_a_member_without_a_row_knows_only_version_1(world: SimCluster) -> None:
    await world.node(1).execute(b"10")
    await world.crash(3)
    for node in (1, 2):
        await world.deploy(node, FeeSum)
    with pytest.raises(paxos.VersionRefused, match=r"nodes \[3\] hold"):
        await world.node(1).admin.upgrade(timeout=30)


@simulate(OnlyFeeSum, seeds=5, faults="none")
async def test_a_new_cluster_begins_with_the_newest_rules(world: SimCluster) -> None:
    assert await world.node(1).execute(b"10") == 9


def test_rules_that_are_not_in_force_are_logged_and_later_raise_an_alarm(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        await world.node(1).execute(b"7")
        logging.getLogger("paxos").setLevel(logging.WARNING)  # until the simulation ends
        node = await world.deploy(1, FeeSum)
        await world.sleep(4)
        assert "is not in force: it needs the new code on nodes 2, 3" in caplog.text
        assert causes(node) == {}
        for other in (2, 3):
            await world.deploy(other, FeeSum)
        await world.sleep(5)
        assert "all members have it, and `paxos admin upgrade`" in caplog.text
        assert causes(node) == {"upgrade-overdue": 1}
        await node.admin.upgrade()
        await world.sleep(2)
        assert all(alarm.ended for alarm in node._runtime.first.alarms.raised)

    monkeypatch.setattr("paxos.node.cluster.versions.OVERDUE_NS", 5 * 10**9)
    with SimCluster(Sum) as world:
        world.run(story())


@simulate(Sum, seeds=1, faults="none", kinds={"sum": FeeSum})
async def test_a_checkpoint_has_the_versions_of_the_kinds(world: SimCluster) -> None:
    await world.node(3).create_group("a", kind="sum")
    await world.node(3).execute(b"1")
    await world.node(3).admin.checkpoint()
    await world.crash(3)
    node = await world.start(3)
    await world.sleep(1)
    assert (await node.status()).kind_versions == {"sum": 2}


async def deploy(c: Cluster, machine: Any, *nodes: int, **options: Any) -> None:
    for node in nodes:
        await c.stop(node)
        c.machine = machine
        await c.start(node, **options)
        await c.nodes[node].wait_ready(DEADLINE)


def test_code_that_does_not_know_the_version_applies_nothing(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(b"10")
        await deploy(c, FeeSum, 1, 2, 3)
        assert await c.nodes[1].admin.upgrade(timeout=DEADLINE) == 2
        assert await c.nodes[1].execute(b"10") == 19
        for code, words in ((Sum, "the cluster uses version 2"), (OnlyFeeSum, "needs version 1")):
            await deploy(c, code, 3)
            await until(lambda: causes(c.nodes[3]) == {"unknown-version": 1}, "the node says why it stops")
            with pytest.raises(paxos.NotAvailable, match=words):
                await c.nodes[3].read(None)
        await deploy(c, FeeSum, 3)
        assert await c.nodes[3].read(None, timeout=DEADLINE) == 19
        await c.nodes[3].admin.checkpoint()
        await deploy(c, OnlyFeeSum, 3)
        assert await c.nodes[3].execute(b"10") == 28
        with pytest.raises(paxos.UnknownVersion, match="checkpoint was made under version 2"):
            await deploy(c, Sum, 3)

    run(tmp_path, story, machine=Sum)


def test_a_new_member_with_old_code_gets_no_vote(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(b"10")
        for node, c.machine in ((4, Sum), (5, FeeSum)):
            await c.nodes[1].admin.add(node, c.address(node), timeout=DEADLINE)
            await c.start(node)
            await until(lambda: "unknown-version" in causes(c.nodes[4]), "node 4 has caught up, and stops")
        await until(lambda: 5 in c.nodes[1].members().result().voters, "the later node votes")
        assert 4 not in (await c.nodes[1].members()).voters
        await deploy(c, FeeSum, 4)
        await until(lambda: 4 in c.nodes[1].members().result().voters, "with new code, the node votes")

    run(tmp_path, story, machine=FeeSum)


def test_all_groups_of_a_kind_get_its_version(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        new = {"bank": FeeSum, "later": OnlyFeeSum}
        await c.nodes[1].create_group("idle", kind="bank", timeout=DEADLINE)
        await deploy(c, Bank, 1, 2, kinds=new)
        group = await c.nodes[1].create_group("meanwhile", kind="bank", timeout=DEADLINE)
        assert await group.execute(b"10") == 10
        await until(lambda: c.nodes[1].status().result().held_back_by == (3,), "the status names the old node")
        await deploy(c, Bank, 3, kinds=new)
        first = await c.nodes[1].create_group("first of its kind", kind="later", timeout=DEADLINE)
        assert await first.execute(b"10") == 9
        await c.nodes[1].admin.upgrade(timeout=DEADLINE)
        await until(lambda: group.status().result().version == 2, "the group follows its kind")
        assert await group.execute(b"10") == 19
        after = await c.nodes[2].create_group("afterwards", kind="bank", timeout=DEADLINE)
        assert await after.execute(b"10") == 9
        await until(lambda: c.nodes[1].group("idle").status().result().version == 2, "a group without values follows")
        assert [(await node.status()).alarms for node in c.nodes.values()] == [{}] * 3

    run(tmp_path, story, machine=Bank, kinds={"bank": Sum})


def test_the_format_rises_only_when_all_members_know_it(monkeypatch: pytest.MonkeyPatch) -> None:
    old = formats.OLDEST_FORMAT

    async def install(world: SimCluster, newest: int, *nodes: int) -> None:
        """Restarts nodes with a build that knows the formats up to ``newest``."""
        monkeypatch.setattr(formats, "NEWEST_FORMAT", newest)
        for node in nodes:
            await world.deploy(node, Bank)

    async def story(world: SimCluster) -> None:
        await world.sleep(1)
        await install(world, old + 1, 1, 2, 3)
        await world.settle()
        versions = world.node(1)._runtime.cluster.versions
        versions._ask()
        await world.sleep(1)
        assert [versions._reports[node].format for node in (2, 3)] == [old + 1] * 2
        await install(world, old, 3)  # its earlier answer must not count
        with pytest.raises(paxos.VersionRefused, match=r"nodes \[3\] are down, or run an older release"):
            await world.node(1).admin.upgrade()
        assert await world.node(3).execute(Bank.deposit(10)) == 10
        assert [(await node.status()).format for node in world.nodes] == [old] * 3
        await install(world, old + 1, 3)
        await world.node(1).admin.upgrade()
        await world.settle()
        assert [(await node.status()).format for node in world.nodes] == [old + 1] * 3
        await world.node(2).admin.checkpoint()
        await install(world, old + 1, 2)
        await world.settle()
        assert (await world.node(2).status()).format == old + 1

    monkeypatch.setattr(formats, "NEWEST_FORMAT", old)  # a new cluster of this build would raise its format by itself
    with SimCluster(Bank) as world:
        world.run(story(world))


def _reads_the_context(self: Any) -> None:
    operator.attrgetter("paxos")(self)


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"paxos": 2}, "the node sets `paxos`"),
        ({"__annotations__": {"paxos": int}}, "the node sets `paxos`"),
        ({"__init__": lambda self: setattr(self, "paxos", 2)}, "the node sets `paxos`"),
        ({"__init__": _reads_the_context}, "__init__ reads self.paxos"),
        ({"__init__": lambda self: self.paxos.version and None}, "__init__ reads self.paxos"),
        ({"wake_at": override(lambda self: None)}, r"no wake\(\)"),
    ],
)
def test_mistakes_with_versions_are_named(body: dict[str, object], words: str) -> None:
    with pytest.raises(paxos.ConfigError, match=words):
        make_machines(type("Wrong", (FeeBank,), body))


@pytest.mark.parametrize("versions", [2, (1, 3)])
def test_numbered_versions_are_listed_without_gaps(versions: object) -> None:
    with pytest.raises(paxos.ConfigError, match="list all versions"):
        make_machines(type("Wrong", (Sum,), {"versions": versions}))


def test_a_typed_class_has_no_numbered_versions() -> None:
    with pytest.raises(TypeError, match="needs no `versions`"):
        type("Wrong", (Bank,), {"versions": (1, 2)})


def test_the_state_machines_of_a_group_name_the_same_versions() -> None:
    make_machines({0: FeeSum, 1: FeeSum})
    with pytest.raises(paxos.ConfigError, match="give FeeSum and Sum the same `versions`"):
        make_machines({0: FeeSum, 1: Sum})


def test_a_function_names_the_versions_of_its_kind(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        with pytest.raises(paxos.ConfigError, match=r"was not made.*function\.versions = "):
            await c.nodes[1].create_group("a", kind="bank", timeout=DEADLINE)

    run(tmp_path, story, count=1, kinds={"bank": lambda: OnlyFeeSum()})


def test_a_class_without_versions_may_use_the_names_for_itself() -> None:
    class Document(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> int:
            self.version = getattr(self, "version", 0) + 1
            return self.version

    assert make_machines(Document)[0].apply(0, b"") == 1


def test_the_command_line_upgrades(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(b"10")
        await deploy(c, FeeSum, 1, serve=f"unix:{tmp_path}/s")
        assert await asyncio.to_thread(main, ["admin", "upgrade", "--at", f"unix:{tmp_path}/s"]) == 0
        assert capsys.readouterr().out.splitlines() == [
            "the main state machine: version 2 of the rules (before: 1)",
            f"the cluster: format {formats.NEWEST_FORMAT} (before: {formats.OLDEST_FORMAT})",
        ]

    run(tmp_path, story, machine=Sum, count=1)
