"""Purges in simulated clusters: what they wait for, and what they must keep (rule 105)."""

import asyncio
from typing import Any

import pytest

import paxos
from disk_machines import Tidy
from erased import secret, secrets_among
from nodes import DEADLINE, book
from paxos.native.engine import formats
from paxos.node.purger import FILE, GROUPS_AT_ONCE
from paxos.testing import SimCluster
from simulation.purges import Cellar, Vault, secrets_at
from simulation.runner import Outcome, Plan, run

pytestmark = pytest.mark.slow


class Sink(Tidy):
    """Keeps no value, so only the log has them."""

    def apply(self, instance: int, value: bytes) -> object:
        return self.insert(len(value))


class Unrestorable(Cellar):
    """Has a bug that no restart meets, because its files are intact."""

    def restore(self, reader: paxos.SnapshotReader) -> None:
        raise NameError("a typo")


class WithSpare(SimCluster):
    """Only three nodes bootstrap this cluster."""

    def _below(self, nodes: int, options: Any) -> tuple[list[bool], list[int], dict[str, Any]]:
        direct, drifts, below = super()._below(nodes, options)
        return direct, drifts, below | {"first": 3}


def cluster(**options: Any) -> SimCluster:
    return SimCluster(Vault, kinds={"vault": Vault, "sink": Sink}, seed=1, **options)


def archive_fails(sim: SimCluster, *nodes: int) -> None:
    for replica in sim.cluster.replicas:
        replica.store.fails = lambda method, fails=replica.id in nodes: fails


def all_secrets(sim: SimCluster) -> set[str]:
    return set().union(*(secrets_at(sim, replica.id) for replica in sim.cluster.replicas))


def test_a_purge_waits_for_the_archive() -> None:
    async def main() -> None:
        node = sim.node(1)
        group = await node.create_group("gone", kind="vault")
        await sim.sleep(3)
        archive_fails(sim, 1, 2, 3)
        await sim.sleep(1)
        await node.execute(Vault.add(1))
        await sim.sleep(3)  # the nodes now wait for the archive, and read no more of their logs for it
        await group.execute(Vault.add(2))
        await node.drop_group("gone")
        with pytest.raises(paxos.OutcomeUnknown, match="node 3: the archive still lacks values"):
            await node.admin.purge(timeout=10)
        assert all_secrets(sim) == {"1", "2"}
        archive_fails(sim)
        assert await node.admin.purge() == ["simulated"]
        assert (all_secrets(sim), secrets_among(sim.cluster.archived.values())) == (set(), {"1", "2"})
        assert any("/checkpoints/" in name for name in sim.cluster.archived)

    with cluster(archive="/archive") as sim:
        sim.run(main())


@pytest.mark.parametrize("remote", [False, True])
def test_a_purge_that_has_begun_is_never_called_refused(remote: bool) -> None:
    async def main() -> None:
        await sim.node(1).execute(Vault.add(1))
        await sim.sleep(3)
        archive_fails(sim, 1, 2, 3)
        await sim.node(1).execute(Vault.add(2))
        purge = asyncio.create_task((await sim.connect(2) if remote else sim.node(2)).admin.purge())
        await sim.sleep(5)
        await sim.node(2).close()
        with pytest.raises(paxos.OutcomeUnknown):
            await purge
        archive_fails(sim)
        await sim.sleep(60)
        assert secrets_at(sim, 1) == set()

    with cluster(archive="/archive") as sim:
        sim.run(main())


def test_a_slow_node_has_no_old_marks_in_a_checkpoint_that_others_may_fetch() -> None:
    async def main() -> None:
        node = sim.node(1)
        await node.execute(b"1")
        archive_fails(sim, 1, 2, 3)
        await sim.sleep(1)
        await node.execute(b"2")
        with pytest.raises(paxos.OutcomeUnknown, match="the archive still lacks values"):
            await node.admin.purge(timeout=10)
        await node.execute(b"3")
        await node.admin.checkpoint()
        _, files, _ = sim.cluster.world.snapshot(0)
        assert secrets_among([max(each for each in files if each[0].endswith("-0.data"))[1]]) == {"3"}

    with SimCluster(Cellar, seed=1, archive="/archive") as sim:
        sim.run(main())


@pytest.mark.parametrize("machines", [1, 2])
def test_the_files_of_a_user_lose_their_marks_and_are_never_built_again(machines: int) -> None:
    async def main() -> None:
        for machine in range(machines):
            await sim.node(1).execute(b"1", machine=machine)
        await sim.node(1).admin.purge()
        assert all_secrets(sim) == set()
        assert [await node.read(b"", machine=machines - 1) for node in sim.nodes] == [[1]] * 3

    with SimCluster(dict.fromkeys(range(machines), Unrestorable), seed=1) as sim:
        sim.run(main())


def test_old_marks_that_a_purged_node_has_fetched_are_purged_again() -> None:
    class Slow(Vault):
        async def _paxos_clear(self, tasks: Any, propose: Any) -> None:
            while holds:
                await tasks.sleep(0.1)

    async def main() -> None:
        await sim.node(1).create_group("slow", kind="slow", voters=[2, 3])
        await sim.node(1).execute(b"1", machine=0)
        purge = asyncio.create_task(sim.node(2).admin.purge())
        await sim.sleep(5)
        assert secrets_at(sim, 1) == set()
        await sim.crash(1)
        for _ in range(3):
            await sim.node(2).execute(b"2", machine=0)
        for node in 2, 3:
            await sim.node(node).admin.checkpoint()
        await sim.start(1)
        await sim.settle()
        assert "1" in secrets_at(sim, 1)
        holds.clear()
        await purge
        assert "1" not in all_secrets(sim)

    holds, tuning = [True], paxos.Tuning(log_hold=0)
    with SimCluster({0: Cellar, 1: Cellar}, kinds={"slow": Slow}, seed=1, tuning=tuning) as sim:
        sim.run(main())


def test_a_node_that_restarts_right_after_the_record_still_deletes_its_marks() -> None:
    async def main() -> None:
        await sim.node(1).execute(b"1")
        archive_fails(sim, 1)
        with pytest.raises(paxos.OutcomeUnknown, match="the archive still lacks values"):
            await sim.node(1).admin.purge(timeout=3)
        await sim.node(1).admin.checkpoint()
        await sim.crash(1)
        archive_fails(sim)
        await sim.start(1)
        await sim.sleep(20)
        assert all_secrets(sim) == set()

    with SimCluster(Cellar, nodes=1, seed=1, archive="/archive") as sim:
        sim.run(main())


@pytest.mark.parametrize("delay", [0, 0.1, 1])
def test_a_purge_beside_a_replacement_reaches_the_new_member(delay: float) -> None:
    async def main() -> None:
        await sim.crash(4)
        groups = sim.node(1), await sim.node(1).create_group("sink", kind="sink")
        await groups[0].execute(Vault.add(1))
        await groups[1].execute(secret("value").encode())
        await sim.crash(3)
        purge = asyncio.create_task(sim.node(2).admin.purge())
        await sim.sleep(delay)
        await sim.node(1).admin.replace(3, 4, "node4:1", timeout=30)
        await sim.start(4)
        await purge
        assert [secrets_at(sim, node) for node in (1, 2, 4)] == [set()] * 3
        assert (await sim.node(4).read(Vault.numbers()), await groups[1].read(b"")) == ([1], [len(secret("value"))])

    with WithSpare(Vault, kinds={"sink": Sink}, nodes=4, seed=1) as sim:
        sim.run(main())


def test_the_timeout_limits_each_step_and_not_the_whole_purge() -> None:
    class Slow(Vault):
        async def _paxos_clear(self, tasks: Any, propose: Any) -> None:
            await tasks.sleep(2)

    async def main() -> None:
        for number in range(3 * GROUPS_AT_ONCE):
            await sim.node(1).create_group(f"g{number}", kind="slow")
        begun = sim.now
        await sim.node(1).admin.purge(timeout=4)
        assert 6 < sim.now - begun < 12  # three rounds of groups, and no second purge

    with SimCluster(Vault, kinds={"slow": Slow}, nodes=1, seed=1) as sim:
        sim.run(main())


def test_a_snapshot_that_fails_without_a_text_holds_the_purge_up() -> None:
    class Mute(Cellar):
        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            if errors:
                raise errors[0]
            super().snapshot(writer)

    async def main() -> None:
        await sim.node(1).execute(b"1")
        with pytest.raises(paxos.OutcomeUnknown, match="LookupError"):
            await sim.node(1).admin.purge(timeout=8)
        errors.clear()
        await sim.node(1).admin.purge()
        assert (all_secrets(sim), await sim.node(1).read(b"")) == (set(), [1])

    errors = [LookupError()]
    with SimCluster(Mute, nodes=1, seed=1) as sim:
        sim.run(main())


def test_a_retry_does_not_run_again_and_a_live_subscriber_misses_nothing() -> None:
    async def main() -> None:
        node = sim.node(1)
        async with sim.node(2).events() as events:
            await node.execute(Vault.add(0), key="first")
            purge, count = asyncio.create_task(sim.node(3).admin.purge()), 1
            while not purge.done():
                await node.execute(Vault.add(count))
                await sim.sleep(0.01)
                count += 1
            await purge
            assert [(await events.get(1)).value for _ in range(count)] == [*map(secret, range(count))]
        with pytest.raises(paxos.ResultNotKept):
            await node.execute(Vault.add(0), key="first")
        assert await node.read(Vault.numbers()) == [*range(count)]

    with cluster() as sim:
        sim.run(main())


def test_a_node_that_returns_purges_nothing_newer() -> None:
    async def main() -> None:
        await sim.node(1).execute(Vault.add(1))
        await (await sim.node(1).create_group("old", kind="vault")).execute(Vault.add(2))
        await sim.crash(3)
        with pytest.raises(paxos.OutcomeUnknown, match=r"the nodes \[3\] have not purged"):
            await sim.node(1).admin.purge(timeout=5)
        groups = sim.node(1), await sim.node(1).create_group("new", kind="vault")
        for group in groups:
            await group.execute(Vault.add(3), key="later")
        await sim.start(3)
        await sim.sleep(1)
        await sim.node(1).admin.transfer_all(3)
        await sim.node(2).admin.transfer_all(3)
        await sim.crash(3, power=True)
        await sim.start(3)
        await sim.sleep(30)
        assert secrets_at(sim, 3) == {"3"}
        assert [await group.execute(Vault.add(3), key="later") for group in groups] == [secret(3)] * 2

    with cluster() as sim:
        sim.run(main())


def test_a_vote_stays_until_its_instance_is_chosen_and_then_goes() -> None:
    async def main() -> None:
        group = await sim.node(1).create_group("sink", kind="sink")
        await group.execute(b"first")
        old = (await group.leader()).node_id
        sim.partition([old], [node for node in (1, 2, 3) if node != old])
        lost = []
        for _ in range(30):
            lost.append(asyncio.create_task(sim.node(old).group("sink").propose(secret("vote").encode(), timeout=1)))
            await sim.sleep(0.005)
        await asyncio.gather(*lost, return_exceptions=True)
        await sim.sleep(3)
        sim.heal()
        await sim.settle()
        assert secrets_at(sim, old) == {"vote"}
        await sim.node(1).admin.purge()
        assert (all_secrets(sim), await group.read(b"")) == (set(), [5])

    with cluster(tuning=paxos.Tuning(window=64)) as sim:
        sim.run(main())


def test_a_quarantine_stays_while_it_may_be_the_last_copy() -> None:
    async def main() -> None:
        await sim.node(1).create_group("pair", kind="vault", voters=[2, 3])
        await sim.sleep(3)
        await sim.node(1).admin.purge()
        await sim.crash(2)
        await sim.crash(3)
        sim.cluster.world.folder(2).files().remove(FILE)  # as if node 3 had crashed before its last step
        (quarantine := sim.cluster.replicas[2].folder.path / "quarantine/001").mkdir(parents=True)
        await sim.start(3)
        await sim.sleep(60)
        assert quarantine.exists()
        await sim.start(2)
        await sim.sleep(60)
        assert not quarantine.exists()

    with cluster() as sim:
        sim.run(main())


def test_old_data_that_move_to_a_purged_node_are_purged_again() -> None:
    async def main() -> None:
        group = await sim.node(1).create_group("moves", kind="vault", voters=[1])
        await group.execute(Vault.add(1))
        await sim.sleep(3)
        archive_fails(sim, 1)
        purge = asyncio.create_task(sim.node(2).admin.purge())
        await sim.sleep(30)
        await sim.node(2).admin.set_voters("moves", [1, 2])
        assert (purge.done(), secrets_at(sim, 2)) == (False, {"1"})
        archive_fails(sim)
        await purge
        assert all_secrets(sim) == set()

    with cluster(archive="/archive") as sim:
        sim.run(main())


def test_an_older_cluster_refuses_until_its_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        await sim.node(1).execute(Vault.add(1))
        monkeypatch.undo()
        for node in 1, 2, 3:
            await (await sim.deploy(node)).wait_ready(30)
        with pytest.raises(paxos.VersionRefused, match="paxos admin upgrade"):
            await sim.node(1).admin.purge()
        await sim.node(1).admin.upgrade()
        await sim.node(1).admin.purge()
        assert all_secrets(sim) == set()

    monkeypatch.setattr(formats, "NEWEST_FORMAT", 7)
    with cluster() as sim:
        sim.run(main())


def play(seed: int, spares: int = 0) -> Outcome:
    outcome = run(Plan(seconds=6, spares=spares, groups=None, archive=None, workload="purges"), seed)
    command = f"make simulate ARGS='--seeds {seed} --minutes 0.1 --spares {spares} --links none --workload purges'"
    assert outcome.violation is None, f"{command}: {outcome.violation}"
    return outcome


def test_a_seed_gives_the_same_run_twice() -> None:
    first, second = play(2), play(2)
    assert (first.hash, first.operations) == (second.hash, second.operations)


@pytest.mark.long
def test_purges_keep_their_promises_under_all_faults() -> None:
    total = Outcome()
    for seed in range(12):
        total.add(play(seed, spares=2 * (seed % 4 == 0)))
    assert total.operations.keys() >= {"purges", "purges left to the cluster", "results dropped by a purge"}


@pytest.mark.parametrize("name", ["unapplied-0000000000000000.new", "unapplied-0000000000000000"])
def test_a_purge_deletes_a_copy_of_values_that_a_crash_has_left(name, tmp_path):
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Vault, mirror=False) as node:
        node.execute(Vault.add(1), timeout=DEADLINE)
        (left := tmp_path / "checkpoints" / name).write_text(secret(1))
        node.admin.purge(timeout=DEADLINE)
    assert not left.exists()
