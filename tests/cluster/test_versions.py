"""New rules come in force at one instance, and only after all members know them (rule 38)."""

from __future__ import annotations

import asyncio
import contextlib
import operator
from pathlib import Path
from typing import Any

import pytest

import paxos
from banks import Bank, FeeBank, OnlyFeeBank
from nodes import DEADLINE, Cluster, run, until
from paxos.cli import main
from paxos.engine import formats
from paxos.machine.statemachine import make_machines
from paxos.recipes import Lock
from paxos.testing import SimCluster, simulate


async def roll(world: SimCluster) -> None:
    """Goes forth, back and forth again, with calls of upgrade() all the time. The simulator compares each result."""

    async def write() -> None:
        while True:
            with contextlib.suppress(paxos.PaxosError):
                call = Bank.deposit(10) if world.random.random() < 0.8 else FeeBank.collect()
                await world.propose(call.data, timeout=0.5)
            await world.sleep(0.03)

    async def upgrade() -> None:
        while True:
            with contextlib.suppress(paxos.PaxosError):
                await world.node(world.random.randint(1, 3)).admin.upgrade(timeout=0.5)
            await world.sleep(0.1)

    tasks = [asyncio.create_task(write()), asyncio.create_task(upgrade())]
    for node, code in ((1, FeeBank), (2, FeeBank), (1, Bank), (1, FeeBank), (3, FeeBank)):
        await world.sleep(world.random.uniform(0.2, 2))
        assert {(await each.status()).version for each in world.nodes} <= {1}
        await world.deploy(node, code)
    await world.sleep(max(world.seconds - world.now, 1))
    for task in tasks:
        task.cancel()
    await world.settle()
    await world.sleep(5)
    assert await world.node(1).admin.upgrade(timeout=30) == 2
    assert -await world.node(2).execute(Bank.deposit(1)) + await world.node(3).execute(Bank.deposit(10)) == 9


@simulate(Bank, seeds=6, tuning=paxos.Tuning(checkpoint_instances=40))
async def test_a_rolling_change_under_faults_keeps_all_nodes_equal(world: SimCluster) -> None:
    await roll(world)


@pytest.mark.proof
@pytest.mark.nightly
@simulate(Bank, seeds=range(100, 200), tuning=paxos.Tuning(checkpoint_instances=40))
async def test_a_hundred_rolling_changes(world: SimCluster) -> None:
    await roll(world)


@simulate(Bank, seeds=1, faults="none")
async def test_an_absent_node_and_one_that_went_back_hold_the_version_back(world: SimCluster) -> None:
    await world.node(1).execute(Bank.deposit(10))
    await world.deploy(1, FeeBank)
    await world.deploy(2, FeeBank)
    await world.crash(3)
    with pytest.raises(paxos.VersionRefused, match=r"nodes \[3\] hold"):
        await world.node(1).admin.upgrade()
    assert ((await world.node(2).status()).version, (await world.node(2).status()).held_back_by) == (1, (3,))
    await world.deploy(3, FeeBank)
    await world.deploy(2, Bank)
    await world.sleep(2)
    with pytest.raises(paxos.VersionRefused, match=r"FeeBank\.collect does not fit version 1 of the rules"):
        await world.node(1).propose(FeeBank.collect())
    for node, words in ((1, "the command needs version 2"), (2, "does not fit the code of Bank on this node")):
        with pytest.raises(paxos.VersionRefused, match=words):
            await world.node(node).execute(FeeBank.collect().data, key="early")
    await world.sleep(1)
    with pytest.raises(paxos.VersionRefused, match=r"nodes \[2\] hold"):
        await world.node(1).admin.upgrade()
    await world.deploy(2, FeeBank)
    await world.sleep(2)
    await world.crash(2)  # its row speaks for it
    assert await world.node(1).admin.upgrade() == 2
    assert await world.node(3).execute(Bank.deposit(10)) == 19
    assert await world.node(3).execute(FeeBank.collect(), key="early") == 1, "the refusal has not used up the key"
    assert await (await world.start(2)).read(Bank.balance()) == 19, "the replay uses the rules of each instance"


@simulate(Bank, seeds=1, faults="none", auto_upgrade=True)
async def test_the_option_upgrades_after_the_last_node(world: SimCluster) -> None:
    for node in (1, 2, 3):
        assert await world.node(node).execute(Bank.deposit(10)) == 10 * node
        await world.deploy(node, FeeBank)
        await world.sleep(3)
    assert [(await node.status()).version for node in world.nodes] == [2, 2, 2]


@simulate(OnlyFeeBank, seeds=5, faults="none")
async def test_a_new_cluster_begins_with_the_newest_rules(world: SimCluster) -> None:
    assert await world.node(1).execute(Bank.deposit(10)) == 9


async def deploy(c: Cluster, machine: Any, *nodes: int, **options: Any) -> None:
    for node in nodes:
        await c.stop(node)
        c.machine = machine
        await c.start(node, **options)
        await c.nodes[node].wait_ready(DEADLINE)


@pytest.mark.usefixtures("replay_after_close")
def test_code_that_does_not_know_the_version_applies_nothing(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(Bank.deposit(10))
        await deploy(c, FeeBank, 1, 2, 3)
        assert await c.nodes[1].admin.upgrade(timeout=DEADLINE) == 2
        assert await c.nodes[1].execute(Bank.deposit(10)) == 19
        for code, words in ((Bank, "the cluster uses version 2"), (OnlyFeeBank, "needs version 1")):
            await deploy(c, code, 3)
            await until(
                lambda: c.nodes[3].status().result().alarms == {"unknown-version": 1}, "the node says why it stops"
            )
            with pytest.raises(paxos.NotAvailable, match=words):
                await c.nodes[3].read(Bank.balance())
        await deploy(c, FeeBank, 3)
        assert await c.nodes[3].read(Bank.balance(), timeout=DEADLINE) == 19
        await c.nodes[3].admin.checkpoint()
        await deploy(c, OnlyFeeBank, 3)
        assert await c.nodes[3].execute(FeeBank.collect()) == 1
        with pytest.raises(paxos.UnknownVersion, match="checkpoint was made under version 2"):
            await deploy(c, Bank, 3)

    run(tmp_path, story, machine=Bank)


def test_a_new_member_with_old_code_gets_no_vote(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(Bank.deposit(10))
        for node, c.machine in ((4, Bank), (5, FeeBank)):
            await c.nodes[1].admin.add(node, c.address(node), timeout=DEADLINE)
            await c.start(node)
            await until(
                lambda: "unknown-version" in c.nodes[4].status().result().alarms, "node 4 has caught up, and stops"
            )
        await until(lambda: 5 in c.nodes[1].members().result().voters, "the later node votes")
        assert 4 not in (await c.nodes[1].members()).voters
        await deploy(c, FeeBank, 4)
        await until(lambda: 4 in c.nodes[1].members().result().voters, "with new code, the node votes")

    run(tmp_path, story, machine=FeeBank)


def test_all_groups_of_a_kind_get_its_version(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        new = {"bank": FeeBank, "later": OnlyFeeBank}
        await c.nodes[1].create_group("idle", kind="bank", timeout=DEADLINE)
        await deploy(c, Bank, 1, 2, kinds=new)
        group = await c.nodes[1].create_group("meanwhile", kind="bank", timeout=DEADLINE)
        assert await group.execute(Bank.deposit(10)) == 10
        await until(lambda: c.nodes[1].status().result().held_back_by == (3,), "the status names the old node")
        await deploy(c, Bank, 3, kinds=new)
        first = await c.nodes[1].create_group("first of its kind", kind="later", timeout=DEADLINE)
        assert await first.execute(Bank.deposit(10)) == 9
        await c.nodes[1].admin.upgrade(timeout=DEADLINE)
        await until(lambda: group.status().result().version == 2, "the group follows its kind")
        assert await group.execute(Bank.deposit(10)) == 19
        after = await c.nodes[2].create_group("afterwards", kind="bank", timeout=DEADLINE)
        assert await after.execute(Bank.deposit(10)) == 9
        await until(lambda: c.nodes[1].group("idle").status().result().version == 2, "a group without values follows")
        assert [(await node.status()).alarms for node in c.nodes.values()] == [{}] * 3

    run(tmp_path, story, machine=Bank, kinds={"bank": Bank})


def test_the_format_rises_only_when_all_members_know_it(monkeypatch: pytest.MonkeyPatch) -> None:
    old = formats.NEWEST

    async def install(world: SimCluster, newest: int, *nodes: int) -> None:
        """Restarts nodes with a build that knows the formats up to ``newest``."""
        monkeypatch.setattr(formats, "NEWEST", newest)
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

    with SimCluster(Bank) as world:
        world.run(story(world))


def _reads_the_context(self: Any) -> None:
    self.context = operator.attrgetter("paxos")(self)


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"versions": 2}, "list all versions"),
        ({"versions": (1, 3)}, "list all versions"),
        ({"versions": (1,)}, r"needs a higher version than Bank: write `versions = \(1, 2\)`"),
        ({"paxos": 2}, "the node sets `paxos`"),
        ({"__annotations__": {"paxos": int}}, "the node sets `paxos`"),
        ({"__init__": lambda self: setattr(self, "paxos", 2)}, "the node sets `paxos`"),
        ({"__init__": _reads_the_context}, "__init__ reads self.paxos"),
        ({"__init__": lambda self: self.paxos.version and None}, "__init__ reads self.paxos"),
        ({"wake_at": lambda self: None}, r"no wake\(\)"),
    ],
)
def test_mistakes_with_versions_are_named(body: dict[str, object], words: str) -> None:
    with pytest.raises(paxos.ConfigError, match=words):
        make_machines(type("Wrong", (FeeBank,), body))


def test_the_state_machines_of_a_group_name_the_same_versions() -> None:
    make_machines({0: FeeBank, 1: Lock})
    with pytest.raises(paxos.ConfigError, match="give FeeBank and Bank the same `versions`"):
        make_machines({0: FeeBank, 1: Bank})


def test_a_function_names_the_versions_of_its_kind(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        with pytest.raises(paxos.ConfigError, match=r"was not made.*function\.versions = "):
            await c.nodes[1].create_group("a", kind="bank", timeout=DEADLINE)

    run(tmp_path, story, count=1, kinds={"bank": lambda: OnlyFeeBank()})


def test_a_class_without_versions_may_use_the_names_for_itself() -> None:
    class Document(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> int:
            self.version = getattr(self, "version", 0) + 1
            return self.version

    assert make_machines(Document)[0].apply(0, b"") == 1


def test_version_is_no_spelling_of_versions() -> None:
    with pytest.raises(paxos.ConfigError, match="List all versions instead"):
        type("Wrong", (Bank,), {"version": 2})()._paxos_check()


def test_the_command_line_upgrades(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def story(c: Cluster) -> None:
        await deploy(c, FeeBank, 1, serve=f"unix:{tmp_path}/s")
        assert await asyncio.to_thread(main, ["admin", "upgrade", "--at", f"unix:{tmp_path}/s"]) == 0
        assert capsys.readouterr().out.splitlines() == [
            "the first group: version 2 of the rules (before: 1)",
            f"the cluster: format {formats.NEWEST}, as before",
        ]

    run(tmp_path, story, machine=Bank, count=1)
