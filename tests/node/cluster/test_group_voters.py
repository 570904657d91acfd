"""Groups keep the number of voters that they want, and no change of the members harms one group or waits for it."""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from failing import Sum
from paxos.config import NodeOptions
from paxos.group.system.part_table import PartTable
from paxos.group.system.records import JoinParts
from paxos.node.status.node_statistics import take_snapshot
from paxos.testing import SimCluster
from user_machines import Account

pytestmark = pytest.mark.slow


class Sim(SimCluster):
    """The ``first`` nodes bootstrap the cluster. The others are down until the test starts them."""

    def __init__(self, first: int, nodes: int, code: type[paxos.StateMachine]) -> None:
        self.first = first
        self.alarms: list[paxos.Alarm] = []
        super().__init__(code, kinds={"account": code}, nodes=nodes, seed=1, on_alarm=self.alarms.append)

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        direct, drifts, below = super()._below(nodes, options)
        return direct, drifts, below | {"first": self.first}

    async def until(self, condition: Callable[[], object], seconds: float = 30) -> None:
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(0.1)

    async def make(self, name: str, voters: list[int] | None) -> None:
        """Makes a group with the total 7."""
        group = await self.node(voters[0] if voters else 1).create_group(name, kind="account", voters=voters)
        await group.execute(Account.add(7))

    async def total(self, node: int, name: str) -> int:
        return await self.node(node).group(name).execute(Account.add(0))

    def voters(self, name: str) -> tuple[int, ...]:
        return next(info.voters for info in self.node(1).groups().result() if info.name == name)

    def missing(self) -> dict[int, int]:
        """Returns the figures for the metrics of node 1."""
        snapshot = take_snapshot(self.cluster.replicas[0].runtime)
        assert snapshot is not None
        return snapshot.missing_voters

    def warned(self) -> list[str | None]:
        return [alarm.group for alarm in self.alarms if alarm.kind == "few-voters" and alarm.node_id == 1]


def simulated(first: int, nodes: int, code: type[paxos.StateMachine] = Account) -> Callable[..., Callable[..., None]]:
    """Makes a test of a coroutine function. The first argument of that function is the cluster."""

    def decorate(story: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @functools.wraps(story)
        def test(**arguments: object) -> None:
            async def run() -> None:
                for spare in range(first + 1, nodes + 1):
                    await sim.crash(spare)
                await story(sim, **arguments)

            with Sim(first, nodes, code) as sim:
                sim.run(run())

        test.__signature__ = inspect.Signature(list(inspect.signature(story).parameters.values())[1:])  # type: ignore[attr-defined]
        return test

    return decorate


# ---- the wanted number ----


@pytest.mark.parametrize("voters", [[1, 2, 3], None])
@simulated(3, 4)
async def test_a_group_keeps_its_voters_through_a_replacement_with_a_late_node(sim: Sim, voters: Any) -> None:
    await sim.make("shop", voters)
    await sim.crash(3)
    await sim.node(1).admin.replace(3, 4, "node4:7101")
    await asyncio.sleep(7)
    assert sim.voters("shop") == (1, 2, 3)
    await sim.start(4)
    await sim.until(lambda: sim.node(1).members().result().ids == sim.voters("shop") == (1, 2, 4))
    assert sim.warned() == []


@simulated(4, 5)
async def test_the_successor_takes_the_groups_of_a_replaced_node(sim: Sim) -> None:
    await sim.make("shop", [1, 2, 3])
    await sim.node(1).admin.replace(3, 5, "node5:7101")
    await sim.start(5)
    await sim.until(lambda: 3 not in sim.node(1).members().result().ids)
    assert sim.voters("shop") == (1, 2, 5)


@simulated(3, 4)
async def test_a_group_warns_of_missing_voters_and_takes_the_next_node(sim: Sim) -> None:
    await sim.make("shop", [1, 2, 3])
    await sim.make("all", None)
    await sim.node(1).admin.remove(3, timeout=30)
    await sim.until(sim.warned)
    await asyncio.sleep(5)
    assert (sim.warned(), sim.missing()) == (["shop"], {1: 1})
    assert [(info.voters, info.wanted) for info in await sim.node(1).groups()] == [((1, 2), 3), ((1, 2), 2)]
    for node in (1, 2):  # the wanted number is in the checkpoint
        await sim.node(node).admin.checkpoint()
        await sim.crash(node)
        await sim.start(node)
    await sim.node(1).admin.add(4, "node4:7101")
    await sim.start(4)
    await sim.until(lambda: sim.voters("shop") == (1, 2, 4) and not sim.missing())


@simulated(4, 4)
async def test_a_group_warns_again_after_each_further_loss(sim: Sim) -> None:
    await sim.make("shop", [1, 2, 3, 4])
    for losses, node in enumerate((4, 3), 1):
        await sim.node(1).admin.remove(node, timeout=30)
        await asyncio.sleep(6)
        assert (sim.warned(), sim.missing()) == (["shop"] * losses, {1: losses})
    await sim.node(1).admin.set_voters("shop", [1, 2])  # the advice of the alarm
    await sim.until(lambda: not sim.missing())
    await sim.node(1).admin.remove(2, timeout=30)
    await sim.until(lambda: sim.warned() == ["shop"] * 3)


@simulated(5, 5)
async def test_a_group_does_not_wait_for_a_dead_new_host_if_another_node_runs(sim: Sim) -> None:
    await sim.make("shop", [1, 2, 3])
    removal = asyncio.create_task(sim.node(1).admin.remove(3, timeout=60))
    await sim.until(lambda: sim.node(1).groups().result()[0].joining)
    (dead,) = sim.node(1).groups().result()[0].joining
    await sim.crash(dead)
    await removal
    assert {*sim.voters("shop")} == {1, 2, 4, 5} - {dead}


# ---- an operator changes the voters ----


@simulated(4, 5)
async def test_an_operator_moves_grows_and_shrinks_a_group(sim: Sim) -> None:
    await sim.make("shop", None)
    await sim.node(1).admin.add(5, "node5:7101", observer=True)
    await sim.start(5)
    await sim.until(lambda: 5 in sim.cluster.replicas[0].sides[1].members.now.observers)
    for voters in ([1], [2, 3, 4], [1, 2], None):
        info = await sim.node(1).admin.set_voters("shop", voters)
        assert (list(info.voters), info.wanted) == (voters or [1, 2, 3, 4], len(voters or "1234"))
        assert [await sim.total(node, "shop") for node in info.voters] == [7] * info.wanted
        assert voters is None or sim.cluster.replicas[voters[0] - 1].sides[1].members.now.ids == info.voters
        await asyncio.sleep(3)  # the other nodes free the group
    assert sim.warned() == []
    for wrong in ([], [1, 1], [1, 5], [9], "12"):
        with pytest.raises(paxos.ConfigError):
            await sim.node(1).admin.set_voters("shop", wrong)  # type: ignore[arg-type]


@simulated(3, 3)
async def test_a_handle_finds_its_group_again_after_the_group_has_returned(sim: Sim) -> None:
    await sim.make("a", [1, 2, 3])
    node = sim.node(1)
    unused, handles = node.group("a"), [node.group("a") for _ in range(5)]
    for handle in handles:
        await handle.wait_ready()
    leaders = handles[0].leaders()
    await anext(leaders)
    await node.admin.set_voters("a", [2, 3])
    async for _ in leaders:  # ends when the node has freed the group
        pass
    with pytest.raises(paxos.NotAvailable, match=r"on the nodes \[2, 3\]"):
        await handles[0].propose(Account.add(100))
    await node.admin.set_voters("a", [1, 2, 3])
    assert await handles[0].propose(Account.add(1)) == 8
    assert await handles[1].execute(Account.add(1)) == 9
    assert await handles[2].read(Account.get()) == await unused.read(Account.get()) == 9
    assert (await handles[3].status()).votes
    await node.drop_group("a")
    await sim.make("a", None)
    with pytest.raises(paxos.UnknownGroup):
        await handles[4].propose(Account.add(1))


@simulated(3, 3, Sum)
async def test_reads_are_fresh_after_a_group_has_returned(sim: Sim) -> None:
    """Rule 20. The engine still has the last question from before the move, and sends it to the leader after the return.

    A typed class would ask a new question at its start, and that would replace the old one.
    """
    await (await sim.node(2).create_group("a", kind="account", voters=[2, 3])).execute(b"7")
    await sim.node(2).admin.set_voters("a", [1, 2, 3])
    group, replica = sim.node(1).group("a"), sim.cluster.replicas[0]
    (id_,) = sim.cluster.rows()
    for _ in range(3):
        await group.read(None)
    token = replica.side(id_).reads._token
    await sim.node(2).admin.set_voters("a", [2, 3])
    with pytest.raises(paxos.NotAvailable):
        await group.read(None, timeout=0.2)
    await sim.until(lambda: replica.side(id_) is None)
    await sim.node(2).admin.set_voters("a", [1, 2, 3])
    await sim.sleep(2)
    assert await sim.node(2).group("a").execute(b"1") == 8
    assert await sim.node(1).group("a").read(None) == 8
    assert replica.side(id_).reads._token > token  # only some schedules bring the old question to the leader


class Notebook(Account):
    @paxos.command
    def note(self, text: bytes) -> bytes:
        return text


@simulated(3, 3, Notebook)
async def test_large_values_get_new_numbers_after_a_group_has_returned(
    sim: Sim, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parts from before the move may still wait in the group. With the same number, they would count for a new value."""
    numbers, join = set(), PartTable.join

    def noting(table: PartTable, record: JoinParts) -> bytes | None:
        numbers.add((record.node, record.number))
        return join(table, record)

    monkeypatch.setattr(PartTable, "join", noting)
    await sim.make("a", [1, 2, 3])
    (id_,) = sim.cluster.rows()

    async def propose_in_parts() -> None:
        group = sim.cluster.replicas[0].side(id_)
        assert group is not None
        await sim.sleep(1)
        if (leader := group.engine.leader_id()) != 1:  # the parts are those of the leader's write set
            await sim.node(leader).group("a").admin.transfer(1)
        large = group.leader_work._sender.large
        large.above = large.part_size = 1000
        assert await sim.node(1).group("a").propose(Notebook.note(bytes(3000))) == bytes(3000)

    await propose_in_parts()
    await sim.node(2).admin.set_voters("a", [2, 3])
    await sim.until(lambda: sim.cluster.replicas[0].side(id_) is None)
    await sim.node(2).admin.set_voters("a", [1, 2, 3])
    await sim.sleep(2)
    await propose_in_parts()
    assert len(numbers) == 2


@simulated(3, 4)
async def test_only_a_node_that_had_a_log_says_that_it_is_lost(sim: Sim) -> None:
    def lost() -> list[int]:
        return [alarm.node_id for alarm in sim.alarms if alarm.kind == "log-lost"]

    await sim.node(1).admin.add(4, "node4:7101")
    await sim.start(4)
    await sim.until(lambda: sim.node(4).status().result().votes)
    assert lost() == []
    for node in (4, 2):
        await sim.crash(node)
        sim.cluster.world.wipe(node - 1)
        await sim.start(node)
        await sim.until(lambda: sim.node(node).status().result().votes)  # noqa: B023
    assert lost() == [4, 2]


@simulated(4, 4)
async def test_a_move_to_a_dead_node_says_what_it_waits_for_and_goes_on_later(sim: Sim) -> None:
    await sim.make("shop", [1, 2])
    await asyncio.sleep(1)
    await sim.crash(4)
    with pytest.raises(paxos.OutcomeUnknown, match=r"'shop'.*waiting for node 4, to which there is no connection"):
        await sim.node(1).admin.set_voters("shop", [1, 4], timeout=13)
    await sim.start(4)
    await sim.until(lambda: sim.voters("shop") == (1, 4))


@pytest.mark.parametrize("instead", ["other voters", "dropped"])
@simulated(3, 3)
async def test_a_move_that_was_overruled_reports_no_success(sim: Sim, instead: str) -> None:
    await sim.make("shop", [1, 2])
    await asyncio.sleep(1)
    await sim.crash(3)
    await asyncio.sleep(3)  # node 3 may have been the leader
    move = asyncio.create_task(sim.node(1).admin.set_voters("shop", [1, 3], timeout=30))
    await sim.until(lambda: sim.node(2).groups().result()[0].joining == (3,))
    await (sim.node(2).drop_group("shop") if instead == "dropped" else sim.node(2).admin.set_voters("shop", [1, 2]))
    with pytest.raises(paxos.ChangeRefused, match=instead):
        await move


@simulated(3, 4)
async def test_no_group_is_moved_to_a_node_that_waits_for_its_successor(sim: Sim) -> None:
    await sim.make("shop", [1, 2])
    await sim.node(1).admin.replace(3, 4, "node4:7101")
    with pytest.raises(paxos.ConfigError, match=r"not leaving; there are \[1, 2\]"):
        await sim.node(2).admin.set_voters("shop", [1, 3])


# ---- removals (rule 44) ----


@simulated(3, 3)
async def test_a_forced_removal_moves_the_groups_first(sim: Sim) -> None:
    await sim.make("all", None)
    await sim.make("on 3", [3])
    for node in (3, 2):
        await sim.node(1).admin.remove(node, force=True, timeout=30)
        await sim.crash(node)
    assert [await sim.total(1, name) for name in ("all", "on 3")] == [7, 7]


@simulated(3, 3)
async def test_a_forced_removal_takes_no_majority_and_does_not_block_the_right_one(sim: Sim) -> None:
    await sim.make("shop", None)
    await sim.crash(2)
    await asyncio.sleep(2)
    with pytest.raises(paxos.OutcomeUnknown, match="'shop': the other voters are not a majority without node 2"):
        await sim.node(1).admin.remove(3, force=True, timeout=4)
    assert await sim.total(1, "shop") == 7
    await sim.node(1).admin.remove(2, timeout=30)
    assert (await sim.node(1).members()).ids == sim.voters("shop") == (1, 3)


@pytest.mark.parametrize("force", [False, True])
@simulated(3, 3)
async def test_only_a_group_that_is_given_up_loses_its_last_copy(sim: Sim, force: bool) -> None:
    await sim.make("a", [3])
    await sim.make("b", [3])
    await sim.crash(3)
    with pytest.raises(paxos.OutcomeUnknown, match=r"keep it and its data directory \('a', 'b': no majority"):
        await sim.node(1).admin.remove(3, force=force, give_up=["a"], timeout=9)
    with pytest.raises(paxos.OutcomeUnknown, match=r"this call does not name 'a'\."):
        await sim.node(1).admin.remove(3, force=force, give_up=["b"], timeout=0.5)
    with pytest.raises(paxos.ConfigError, match="give a list"):
        await sim.node(1).admin.remove(3, give_up="ab")
    for node in (1, 2):  # one of them sends the request to the leader
        removal = asyncio.create_task(sim.node(node).admin.remove(3, force=force, give_up=["a", "b"]))
        if not sim.cluster.replicas[node - 1].groups.first.leads():
            break
        removal.cancel()
    assert (await removal).ids == (1, 2)
    await sim.until(lambda: sim.warned() == ["a", "b"], 70)


@pytest.mark.long
@simulated(3, 3)
async def test_a_group_that_has_lost_its_majority_with_a_disk_says_so(sim: Sim) -> None:
    def lost() -> list[tuple[int, str | None]]:
        return sorted((alarm.node_id, alarm.group) for alarm in sim.alarms if alarm.kind == "majority-lost")

    for name, voters in ("one", [3]), ("two", [2, 3]), ("three", [1, 2, 3]):
        await sim.make(name, voters)
    await sim.crash(3)
    await sim.sleep(12)
    assert lost() == [], "a node that is down may return with its disk"
    sim.cluster.world.wipe(2)
    await sim.start(3)
    await sim.sleep(20)
    assert lost() == [(2, "two"), (3, "one"), (3, "two")]
    with pytest.raises(paxos.NotAvailable, match=r"for good: of its voters \[2, 3\], the nodes \[3\]"):
        await sim.node(2).group("two").read(Account.get(), timeout=0.5)
    assert await sim.node(2).group("two").read(Account.get(), consistency="stale") == 7
    with pytest.raises(paxos.OutcomeUnknown):
        await sim.node(1).drop_group("two", timeout=0.5)
    with pytest.raises(paxos.ChangeRefused, match="being dropped"):
        await sim.node(1).admin.set_voters("two", [1], timeout=0.5)
    await sim.node(1).drop_group("two", force=True)
    await sim.make("two", [2, 3])


@simulated(3, 3)
async def test_the_log_names_the_group_whose_members_change(sim: Sim, caplog: pytest.LogCaptureFixture) -> None:
    await sim.make("a", None)
    with caplog.at_level("INFO", "paxos"):
        await sim.node(1).admin.set_voters("a", [1, 2])
    told = [text for text in caplog.messages if "node 3 is not a member" in text]
    assert told
    assert all("group 'a': " in text for text in told)


@simulated(3, 3)
async def test_a_removed_node_does_not_warn_of_missing_voters(sim: Sim) -> None:
    await sim.make("a", [1, 2, 3])
    await sim.node(1).admin.remove(3)
    await sim.sleep(6)
    assert {alarm.node_id for alarm in sim.alarms if alarm.kind == "few-voters"} == {1, 2}


# ---- one group holds up only itself ----


@simulated(5, 6)
async def test_a_group_without_a_majority_holds_up_only_itself(sim: Sim) -> None:
    for name, voters in (("stuck", [3, 4]), ("shop", [1, 2, 3]), ("all", None)):
        await sim.make(name, voters)
    await sim.crash(4)
    await sim.node(1).admin.replace(3, 6, "node6:7101")
    await sim.start(6)
    await sim.until(lambda: sim.node(1).members().result().voters == sim.voters("all") == (1, 2, 4, 5, 6))
    assert ((await sim.node(1).members()).leaving, sim.voters("shop")) == ((3,), (1, 2, 6))
    await sim.node(1).admin.replace(3, 6, "node6:7101")  # may be repeated
    waiting = asyncio.create_task(sim.node(1).admin.remove(3, timeout=15))
    await sim.make("new", None)
    await sim.node(1).admin.remove(5, timeout=12)
    with pytest.raises(paxos.OutcomeUnknown, match=r"node 3 still votes.*'stuck': no majority without node 4"):
        await waiting
    await sim.crash(3)
    await sim.start(3)
    await sim.start(4)  # the group needs the vote of node 3, and then moves on
    await sim.until(lambda: any(alarm.kind == "removed" and alarm.node_id == 3 for alarm in sim.alarms))
    assert (await sim.node(1).members()).ids == (1, 2, 4, 6)
    assert len(sim.voters("stuck")) == 2
    assert await sim.total(4, "stuck") == 7


@simulated(4, 4)
async def test_a_node_that_a_group_has_kept_from_leaving_can_stay(sim: Sim) -> None:
    await sim.make("stuck", [3, 4])
    await sim.crash(4)
    await sim.node(1).admin.remove(2, timeout=30)
    await sim.start(4)
    await sim.make("all", None)
    await sim.crash(3)
    with pytest.raises(paxos.OutcomeUnknown):
        await sim.node(1).admin.remove(3, timeout=9)
    assert (await sim.node(1).members()).leaving == (3,)
    with pytest.raises(paxos.ChangeRefused, match="use promote"):
        await sim.node(1).admin.add(3, "node3:7101")
    await sim.node(1).admin.promote(3)
    await sim.start(3)
    await sim.until(lambda: sim.node(1).members().result().voters == sim.voters("all") == (1, 3, 4))


@pytest.mark.parametrize("earlier_group", [False, True])
@simulated(3, 4)
async def test_groups_are_made_while_a_replacement_waits(sim: Sim, earlier_group: bool) -> None:
    if earlier_group:
        await sim.make("earlier", None)
    await sim.crash(3)
    await sim.node(1).admin.replace(3, 4, "node4:7101")
    await sim.make("all", None)
    await sim.make("shop", [1, 2, 3])
    await asyncio.sleep(3)
    await sim.start(4)
    await sim.until(lambda: sim.node(1).members().result().ids == sim.voters("all") == sim.voters("shop") == (1, 2, 4))


@simulated(3, 5)
async def test_a_dead_learner_does_not_keep_another_from_its_vote(sim: Sim) -> None:
    """With typed code, the engine promotes only one learner at a time. The first one has reported its code, and has died."""
    await sim.node(1).admin.add(4, "node4:7101", observer=True)
    await sim.start(4)
    await sim.until(lambda: 4 in sim.cluster.replicas[0].groups.first.agreed.versions.entries)
    await sim.crash(4)
    await asyncio.sleep(3)
    await sim.node(1).admin.promote(4)
    await sim.node(1).admin.add(5, "node5:7101")
    await sim.start(5)
    await sim.until(lambda: sim.node(1).members().result().voters == (1, 2, 3, 5))


@simulated(3, 4)
async def test_a_change_says_which_change_it_waits_for(sim: Sim) -> None:
    await sim.make("shop", None)
    await sim.node(1).admin.replace(3, 4, "node4:7101")
    with pytest.raises(paxos.OutcomeUnknown, match=r"node 3 leaves first; node 4 cannot get its vote.*start it"):
        await sim.node(1).admin.remove(2, timeout=2)


@pytest.mark.parametrize("down", [False, True])
def test_a_checkpoint_at_a_removed_node_ends(down: bool) -> None:
    """The node knows the members without itself, but never gets the instances up to them."""

    async def story() -> None:
        await sim.node(4).execute(Account.add(1))
        if down:
            await sim.crash(4)
        await sim.node(1).admin.remove(4)
        await sim.start(4)
        await sim.sleep(3)
        with pytest.raises(paxos.StorageError, match="not a member"):
            await asyncio.wait_for(sim.node(4).admin.checkpoint(), 10)

    with SimCluster(Account, nodes=4) as sim:
        sim.run(story())
