"""One group comes back under a new name, in a simulated cluster (rule 73)."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, Literal

import pytest

import paxos
from banks import Bank, FeeBank
from failing import knowing
from marks import long_cases
from paxos.errors import ChangeRefused, ConfigError, NotAvailable, PaxosError
from paxos.group.applying.fetcher import Fetcher
from paxos.group.life_cycle.group_state import GroupState
from paxos.native.engine.engine_events import LeaderChanged
from paxos.offline.backups.restore_group import GroupRestore, RestoredGroup
from paxos.offline.rehearsal import rehearse
from paxos.offline.replay import GroupSource
from paxos.testing import SimCluster
from simulation.brought_back import call, newest_checkpoint

pytestmark = pytest.mark.slow

STEPS = ["BEGINRESTORE", "SEEDMANIFEST", "SEEDPIECE", "ENDRESTORE"]


class Interest(Bank):
    """Doubles its total after one second."""

    due: float | None = None

    @paxos.command
    def plan(self) -> None:
        self.due = self.paxos.steady + 1

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.total, self.due = 2 * self.total, None


class World(SimCluster):
    def __init__(self, seed: int = 1, nodes: int = 3) -> None:
        super().__init__(Bank, kinds={"bank": Bank, "interest": Interest}, seed=seed, nodes=nodes)
        self.sources = ExitStack()
        self.arguments: dict[str, dict[str, Any]] = {}

    def close(self) -> None:
        self.sources.close()
        super().close()

    async def source(self, kind: str = "bank", voters: list[int] | None = None) -> GroupSource:
        """A group with a balance of 7. It goes on to 107."""
        old = await self.node(1).create_group("old", kind=kind, voters=voters) if kind else self.node(1)
        await old.execute(Bank.deposit(7))
        if kind == "interest":
            await old.execute(Interest.plan())
        await old.admin.checkpoint()
        source = self.sources.enter_context(newest_checkpoint(self, 1, "old" if kind else ""))
        await old.execute(Bank.deposit(100))
        return source

    async def restore(
        self, source: GroupSource, code: Any = Bank, kind: str | None = None, **before: Callable[[], Awaitable[object]]
    ) -> RestoredGroup:
        """Makes the group "new" at node 1. ``before`` has what happens before the first call of an RPC."""
        client = await self.connect(1)

        async def disturbed(rpc: str, seconds: float, /, **arguments: object) -> Any:
            self.arguments[rpc] = arguments
            if rpc in before:
                await before.pop(rpc)()
            return await call(client, rpc, seconds, **arguments)

        return await GroupRestore(disturbed, source, "new", kind).run(code, timeout=30)

    async def balances(self, name: str = "new") -> set[int]:
        return {await node.group(name).read(Bank.balance(), timeout=30) for node in self.nodes}

    @property
    def table(self) -> Any:
        return self.cluster.replicas[0].groups.table


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    with World(nodes=getattr(request, "param", 3)) as made:
        yield made


def test_the_group_has_a_new_epoch_and_its_timer_waits(world: World) -> None:
    async def main() -> None:
        made = await world.restore(await world.source("interest"), Interest)
        await world.sleep(5)
        assert (await world.balances(), await world.balances("old")) == ({7}, {214})
        new = world.node(2).group("new")
        assert (await new.status()).epoch == made.epoch > (await world.node(2).group("old").status()).epoch
        await new.admin.resume()
        await world.sleep(5)
        assert await world.balances() == {14}

    world.run(main())


def test_a_node_that_takes_over_while_it_installs_the_checkpoint_is_not_ahead(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event of the takeover waits for the restore. The engine hears of the checkpoint only in its next round."""
    take = Fetcher.install_initial

    def take_and_lead(fetcher: Fetcher, seed: Any) -> None:
        take(fetcher, seed)
        group = world.cluster.replicas[0].groups.running[world.table.find("new").id]
        assert group.applied > group.engine.chosen()
        real = LeaderChanged(group.id, group.leadership.leader_id, 1, group.leadership.settled)
        group.handle([LeaderChanged(group.id, 1, 1, True), real], lambda _: None)

    async def main() -> None:
        await world.restore(await world.source())
        assert await world.balances() == {7}

    monkeypatch.setattr(Fetcher, "install_initial", take_and_lead)
    world.run(main())


def test_a_name_that_is_taken_meanwhile_keeps_its_data(world: World) -> None:
    async def take() -> None:
        await (await world.node(2).create_group("new", kind="bank")).execute(Bank.deposit(1))

    async def main() -> None:
        with pytest.raises(ChangeRefused, match="overwrites nothing"):
            await world.restore(await world.source(), BEGINRESTORE=take)
        assert await world.balances() == {1}

    world.run(main())


def test_no_call_reaches_an_unfinished_group(world: World) -> None:
    async def knock() -> None:
        await world.sleep(5)
        for node in (world.node(1), await world.connect(2)):
            assert [info.name for info in await node.groups()] == ["old"]
            with pytest.raises(NotAvailable, match="paxos admin drop new"):
                await node.group("new").execute(Bank.deposit(1), timeout=1)
            with pytest.raises(ChangeRefused, match="being restored"):
                await node.create_group("new", kind="bank")
            with pytest.raises(ChangeRefused, match="being restored"):
                await node.admin.set_voters("new", [1])

    async def main() -> None:
        await world.restore(await world.source(), SEEDMANIFEST=knock, ENDRESTORE=knock)
        assert await world.balances() == {7}

    world.run(main())


def test_a_group_takes_one_seed(world: World) -> None:
    async def again() -> None:
        for node in (1, 2):
            with pytest.raises(ChangeRefused):
                await call(await world.connect(node), "SEEDMANIFEST", 5, **world.arguments["SEEDMANIFEST"])

    async def main() -> None:
        await world.restore(await world.source(), SEEDPIECE=again)

    world.run(main())


def test_the_group_opens_only_after_a_majority_has_the_seed(world: World) -> None:
    async def main() -> None:
        with pytest.raises(NotAvailable, match="no majority"):
            await world.restore(await world.source(voters=[1, 2]), SEEDPIECE=lambda: world.crash(2))
        assert list(world.table.names) == ["old"]

    world.run(main())


@pytest.mark.parametrize("late", [2, 3])
def test_a_late_node_never_shows_the_empty_state(world: World, late: int) -> None:
    async def main() -> None:
        async def hinder() -> None:
            await world.sleep(2)
            for replica in world.cluster.replicas:
                replica.groups.running[2].engine.transfer(late)  # as the leader, this node would hold up the others
            await world.sleep(2)
            world.cluster.replicas[late - 1].groups.running[2].fetcher._may_fetch = lambda: False  # type: ignore[method-assign]

        await world.restore(await world.source(), SEEDPIECE=hinder)
        await world.sleep(2)
        with pytest.raises(NotAvailable):
            await world.node(late).group("new").read(Bank.balance(), consistency="stale")
        await world.crash(late)
        await world.start(late)
        assert await world.balances() == {7}

    world.run(main())


@pytest.mark.parametrize("cut_off", [False, *long_cases(True)])
def test_the_empty_group_may_have_a_lease_when_the_seed_arrives(world: World, cut_off: bool) -> None:
    async def lease() -> None:
        await world.sleep(0.2)
        engine = world.cluster.replicas[1].groups.running[2].engine
        engine.set_lease(5 * 10**9)
        await world.sleep(0.2)
        assert engine.status().lease_ns
        if cut_off:
            world.partition([1, 3], [2])

    async def main() -> None:
        await world.restore(await world.source(), SEEDPIECE=lease)
        world.heal()
        assert await world.balances() == {7}

    world.run(main())


def test_a_node_that_loses_its_disk_joins_after_the_seed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        GroupState, "await_initial_checkpoint", lambda *_: None
    )  # else the empty group has a leader only for a second

    async def lose_disk() -> None:
        await world.crash(3)
        world.cluster.wipe(world.cluster.replicas[2])
        await world.start(3)
        await world.sleep(10)
        assert world.cluster.replicas[0].groups.running[2].members.now.version == 1

    async def main() -> None:
        await world.restore(await world.source(), SEEDPIECE=lose_disk)
        await world.sleep(10)
        await world.crash(1)
        assert await world.node(3).group("new").execute(Bank.deposit(1), timeout=30) == 8

    world.run(main())


def test_a_removal_waits_for_the_restore(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        GroupState, "await_initial_checkpoint", lambda *_: None
    )  # else the empty group has a leader only for a second

    async def remove() -> None:
        with suppress(PaxosError):
            await world.node(1).admin.remove(3, timeout=10)
        assert world.table.find("new").voters == (1, 2, 3)

    async def main() -> None:
        await world.restore(await world.source(), SEEDPIECE=remove)
        await world.sleep(20)
        assert world.table.find("new").voters == (1, 2)

    world.run(main())


@pytest.mark.parametrize("step", ["SEEDPIECE", *long_cases("BEGINRESTORE", "SEEDMANIFEST", "ENDRESTORE")])
def test_an_interrupt_drops_the_group(world: World, step: str) -> None:
    async def interrupt() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()  # the call is still sent

    async def main() -> None:
        source = await world.source()
        await asyncio.wait([asyncio.create_task(world.restore(source, Bank, None, **{step: interrupt}))])
        await world.sleep(3)
        assert list(world.table.names) == ["old"]
        await world.restore(source)
        assert await world.balances() == {7}

    world.run(main())


async def roll_in(world: World, code: Any) -> None:
    for node in range(1, len(world.nodes) + 1):
        await (await world.deploy(node, kinds={"bank": code, "interest": Interest})).wait_ready(30)


def test_an_old_state_gets_the_class_of_the_nodes(world: World) -> None:
    async def main() -> None:
        source = await world.source()
        await world.restore(source, None)  # the tool needs no code for an unchanged class
        for name in "new", "old":
            await world.node(1).drop_group(name)
        await roll_in(world, FeeBank)
        for code in None, Bank:
            with pytest.raises(ConfigError, match="Give the class that the nodes run"):
                await world.restore(source, code)
        assert (await world.restore(source, FeeBank)).warning is None
        assert await world.node(3).group("new").execute(Bank.deposit(3)) == 9

    world.run(main())


@pytest.mark.parametrize("when", ["BEGINRESTORE", *long_cases("SEEDPIECE", "ENDRESTORE")])
def test_a_class_may_appear_during_the_restore(world: World, when: str) -> None:
    async def deploy() -> None:
        await world.deploy(3, kinds={"bank": FeeBank, "interest": Interest})
        await world.sleep(3)  # that node may have led

    async def main() -> None:
        await world.restore(await world.source(), None, None, **{when: deploy})
        await world.sleep(10)
        assert await world.node(2).group("new").execute(Bank.deposit(3)) == 9

    world.run(main())


class Narrow(Bank):
    total: Literal[0, 107]


class Defaulted(Bank):
    total: int = 0


class Notes(paxos.Replicated):
    notes: int = 0

    @paxos.command
    def note(self) -> None: ...


@paxos.retired("total")
class Moved(Notes): ...


def test_a_violation_is_said_before_anything_changes(world: World) -> None:
    async def main() -> None:
        source = await world.source()
        await roll_in(world, Narrow)
        with pytest.raises(ConfigError, match=r"Narrow\.total is the int 7.*Add a kind"):
            await world.restore(source, Narrow)
        for node in (1, 2, 3):
            await world.deploy(node, kinds={"bank": Narrow, "then": Bank, "notes": Notes, "bytes": knowing(1)})
        for kind in "notes", "bytes":
            with pytest.raises(ConfigError, match="has other state machines"):
                await world.restore(source, Notes, kind)
        assert "BEGINRESTORE" not in world.arguments
        await world.restore(source, None, "then")
        assert await world.balances() == {7}

    world.run(main())


def test_retired_data_do_not_look_empty_without_a_warning(world: World) -> None:
    async def main() -> None:
        source = await world.source()
        await roll_in(world, Defaulted)
        await roll_in(world, Moved)
        assert "does not show total, and no command has filled notes" in (await world.restore(source, Moved)).warning

    world.run(main())


def test_a_state_of_bytes_gets_the_version_in_force(world: World) -> None:
    async def main() -> None:
        await roll_in_bytes(knowing(1))
        old = await world.node(1).create_group("old", kind="sum")
        await old.execute(b"7")
        await old.admin.checkpoint()
        source = world.sources.enter_context(newest_checkpoint(world, 1, "old"))
        await roll_in_bytes(code := knowing(1, 2))
        with pytest.raises(ChangeRefused, match="other code meanwhile"):
            await world.restore(source, code, BEGINRESTORE=world.node(2).admin.upgrade)
        await world.restore(source, code)
        assert (await world.node(1).group("new").status()).version == 2

    async def roll_in_bytes(code: Any) -> None:
        for node in (1, 2, 3):
            await world.deploy(node, kinds={"sum": code})

    world.run(main())


@pytest.mark.parametrize("deploy_first", [False, *long_cases(True)])
def test_a_copy_of_the_first_group_follows_its_code(world: World, deploy_first: bool) -> None:
    async def main() -> None:
        source = await world.source("")
        if not deploy_first:
            await world.restore(source)
        for node in (1, 2, 3):
            await (await world.deploy(node, FeeBank)).wait_ready(30)
        if deploy_first:
            await world.restore(source, FeeBank)
        assert await world.node(3).group("new").execute(Bank.deposit(3)) == 9
        await world.crash(3)
        world.cluster.wipe(world.cluster.replicas[2])
        await world.start(3)
        await world.sleep(10)
        assert await world.balances() == {9}
        await world.node(1).drop_group("new")
        assert await world.node(3).read(Bank.balance()) == 107

    world.run(main())


def test_another_kind_needs_the_code_of_the_first_group(world: World) -> None:
    async def main() -> None:
        source = await world.source("")
        with pytest.raises(paxos.ConfigError, match="the nodes run another schema"):
            await world.restore(source, Bank, "interest")
        await world.restore(source, Bank, "bank")
        assert await world.balances() == {7}

    world.run(main())


@pytest.mark.parametrize("seeds", [range(2), *long_cases(range(2, 60))])
def test_crashes_at_any_step(seeds: range) -> None:
    for seed in seeds:
        with World(seed, [3, 3, 1, 5][seed % 4]) as world:
            world.run(_with_a_crash(world), limit=600)


async def _with_a_crash(world: World) -> None:
    dice, source, count = world.random, await world.source(), len(world.nodes)
    reached = asyncio.Event()

    async def reach() -> None:
        reached.set()
        await world.sleep(dice.choice([0, 0, 0.3, 2]))

    async def crash() -> None:
        await reached.wait()
        await world.sleep(dice.expovariate(dice.choice([1, 30, 1000])))
        await world.crash(node := dice.randint(1, count), power=dice.random() < 0.5)
        if count > 1 and dice.random() < 0.4:
            world.cluster.wipe(world.cluster.replicas[node - 1])
        await world.sleep(dice.choice([0, 0.5, 15]))
        await world.start(node)

    crashing = asyncio.create_task(crash())
    try:
        await world.restore(source, Bank, None, **{dice.choice(STEPS): reach})
    except PaxosError as error:
        await crashing
        await world.settle()
        if "paxos admin drop new" in str(getattr(error, "__notes__", "")):
            with suppress(paxos.UnknownGroup):
                await world.node(1).drop_group("new", timeout=30)
        await world.restore(source)
    await crashing
    await world.settle()
    assert await world.node(count).group("new").execute(Bank.deposit(1), timeout=30) == 8, world.seed
    assert await world.balances() == {8}, world.seed


class Reused(Notes):
    total: str = ""


class Revived(Notes):
    total: int = 0


#: Only a lone node takes a dropped name again.
lone = pytest.mark.parametrize("world", [1], indirect=True)


@lone
def test_a_restore_warns_of_a_name_that_was_dropped_since_and_is_in_use_again(world: World) -> None:
    async def warns(source: GroupSource, code: type) -> bool:
        restored = await world.restore(source, code)
        await world.node(1).drop_group("new")
        return "total was dropped after this state" in (restored.warning or "")

    async def main() -> None:
        source = await world.source()
        await roll_in(world, Defaulted)
        assert not await warns(source, Defaulted)
        await roll_in(world, Moved)
        await world.node(1).admin.drop_data(await world.node(1).admin.unused_data())
        assert not await warns(source, Moved)
        await roll_in(world, Revived)
        assert await warns(source, Revived)
        for name in "old", "newer":  # one has done the drop, and the other never had the old values
            group = await world.node(1).create_group(name, kind="bank")
            await group.execute(Revived.note())
            await group.admin.checkpoint()
            with newest_checkpoint(world, 1, name) as later:
                assert not await warns(later, Revived)

    world.run(main())


@lone
def test_a_rehearsal_counts_a_drop_that_the_group_still_owes_but_a_restore_does_not(world: World) -> None:
    async def main() -> None:
        source, admin = await world.source(), lambda: world.node(1).admin
        await roll_in(world, Defaulted)
        await roll_in(world, Moved)
        await admin().drop_data(await admin().unused_data())
        source.classes = world.cluster.replicas[0].groups.first.agreed.versions.classes
        assert rehearse(source, Reused).problem is None
        await roll_in(world, Reused)
        with pytest.raises(ConfigError, match="cannot become `str`"):
            await world.restore(source, Reused)

    world.run(main())
