"""Rule 83: a learner of a named group becomes a voter only when it can serve the group."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock, patch

import pytest

import paxos
from failing import Failing, Fussy, Sum, knowing, no_machine
from paxos.group.applying.fetcher import Fetcher
from paxos.group.members.member_table import HEAD, NO_NODE_ID
from paxos.group.tasks.messages import AskPromotion
from paxos.node.cluster.learners import Learners
from virtual_time import VirtualTime

pytestmark = pytest.mark.slow


def play(story: Callable[[Failing], Awaitable[None]], code: Any, voters: list[int], nodes: int) -> None:
    async def whole() -> None:
        await (await sim.node(1).create_group("shop", kind="shop", voters=voters)).propose(b"100")
        await story(sim)

    with Failing(code, nodes=nodes, first=nodes, log_budget=1 << 26, tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(whole())


def test_the_old_voter_serves_until_the_new_one_has_the_state() -> None:
    """The new node gets the log at once, but lacks the old code to apply it."""
    fetch = Fetcher._fetch

    async def slowly(self: Fetcher, *arguments: Any, **named: Any) -> bool:
        await self._tasks.sleep(8)
        return await fetch(self, *arguments, **named)

    async def story(sim: Failing) -> None:
        for node in (1, 2):
            await sim.install(node, knowing(1, 2))
        await sim.node(1).admin.upgrade()
        await sim.sleep(2)
        for handle in (sim.at(1, "shop"), sim.node(1), sim.node(2)):
            await handle.admin.checkpoint()
        await sim.install(2, knowing(2))
        shop = (await sim.connect(1)).group("shop")
        with patch.object(Fetcher, "_fetch", slowly):
            move = asyncio.ensure_future(sim.node(1).admin.set_voters("shop", [2], timeout=30))
            while not move.done():
                assert await shop.execute(b"0") == 100
                await sim.sleep(0.5)
        await move
        assert await sim.at(2, "shop").read(None) == 100

    play(story, knowing(1), [1], 2)


def test_a_broken_node_replaces_only_a_voter_that_is_down() -> None:
    async def story(sim: Failing) -> None:
        await sim.install(4, no_machine, Sum)
        await sim.sleep(2)
        with pytest.raises(paxos.OutcomeUnknown, match="waiting for node 4"):
            await sim.node(1).admin.set_voters("shop", [1, 2, 4], timeout=8)
        await sim.crash(3)
        await sim.until(lambda: sim.cluster.rows()[1].voters == (1, 2, 4))

    play(story, Sum, [1, 2, 3], 4)


def test_a_broken_node_votes_in_a_group_on_all_nodes() -> None:
    async def story(sim: Failing) -> None:
        await sim.install(3, no_machine, Sum)
        await sim.sleep(2)
        await sim.node(1).admin.set_voters("shop", None)

    play(story, Sum, [1, 2], 3)


def test_a_group_that_has_stopped_can_move() -> None:
    async def story(sim: Failing) -> None:
        await sim.poison("shop", 1, 2)
        await sim.node(1).admin.set_voters("shop", [2, 3], timeout=30)

    play(story, Fussy, [1, 2], 3)


def scripted(node: int) -> tuple[VirtualTime, Mock, Mock, Learners]:
    """Returns the time, the first group, and a group with the voter 1 and the learners 2 and 3."""
    time, first = VirtualTime(), Mock()
    group = Mock(id=1, node_id=node, applied=-1, maintenance=time.tasks(), state=Mock(stopped=False, hangs=False))
    group.engine = Mock(now=group.maintenance.now, membership=lambda: bytes(HEAD.size), chosen=lambda: 100)
    group.members.now = Mock(voters=(1,), learners=(2, 3))
    (learners := Learners(Mock(), {0: first, 1: group})).admit(group)
    return time, first, group, learners


@pytest.mark.parametrize(("speed", "earliest", "latest"), [(20, 8, 11), (10, 18, 24)])
def test_a_learner_asks_when_it_has_caught_up_or_gains_no_more(speed: int, earliest: int, latest: int) -> None:
    """The learner begins 100 instances behind, and the group chooses 10 each second."""
    time, first, group, _ = scripted(2)
    group.engine.chosen = lambda: 100 + group.engine.now() // 10**8
    for tenth in range(10 * latest):
        group.applied = min(speed * tenth // 10, group.engine.chosen()) - 2
        time.advance(0.1)
        assert tenth >= 10 * earliest or not first.peers.tell.call_args.args[1].caught_up
    first.peers.tell.assert_called_with((1,), AskPromotion(1, True, False))
    group.members.now.learners = ()
    group.members.after_each_read.call_args.args[0]()
    first.reset_mock()
    time.advance(3)
    first.peers.tell.assert_not_called()


def test_learners_take_turns_and_a_permission_ends_with_the_promotion() -> None:
    time, _, group, learners = scripted(1)
    admitted = set()
    for _ in range(2):
        for node in (2, 3):
            learners._grant(node, AskPromotion(1, True, False))
        admitted.add(group.engine.promote_only.call_args.args[0])
        time.advance(1)
    assert admitted == {2, 3}
    learners._grant(2, AskPromotion(1, False, False))
    group.members.now.learners = (2,)
    group.members.after_each_read.call_args.args[0]()
    group.engine.promote_only.assert_called_with(NO_NODE_ID)


def test_a_request_for_an_absent_group_or_from_a_non_member_is_ignored() -> None:
    _, _, group, learners = scripted(1)
    learners._grant(2, AskPromotion(9, True, False))
    group.members.now.get.return_value = None
    learners._grant(2, AskPromotion(1, True, False))
    group.engine.promote_only.assert_called_once_with(NO_NODE_ID)
