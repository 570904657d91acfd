"""A move never stops its group: a voter serves until it is removed, and its last calls get their outcome (rule 83)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import paxos
from failing import Failing, Sum, no_machine
from marks import long_cases
from paxos.testing import Link

LONGEST_WAIT_SECONDS = 2
PAUSE_SECONDS = 0.02


def play(story: Callable[[Failing], Awaitable[None]], voters: list[int] | None, nodes: int = 6, **options: Any) -> None:
    async def whole() -> None:
        await (await sim.node(1).create_group("shop", kind="shop", voters=voters)).execute(b"0")
        await story(sim)

    with Failing(Sum, nodes=nodes, first=nodes, log_budget=1 << 26, **options) as sim:
        sim.run(whole())


async def repeat(call: Callable[[], Awaitable[Any]], move: asyncio.Future[Any]) -> list[Any]:
    """Returns the results of calls that follow each other until the end of a move."""
    results = []
    while not move.done():
        results.append(await asyncio.wait_for(call(), LONGEST_WAIT_SECONDS))
        await asyncio.sleep(PAUSE_SECONDS)
    return results


@pytest.mark.parametrize(
    ("old", "new"),
    [([1], [2]), *long_cases(([1, 2, 3], [4, 5, 6]), ([1, 2, 3, 4, 5], [3, 4, 5]))],
)
def test_each_call_gets_its_outcome_soon(old: list[int], new: list[int]) -> None:
    async def story(sim: Failing) -> None:
        async def embedded(node: int) -> None:
            with suppress(paxos.NotAvailable):
                while not move.done():
                    totals.append(await asyncio.wait_for(sim.at(node, "shop").execute(b"1"), LONGEST_WAIT_SECONDS))
                    await asyncio.sleep(PAUSE_SECONDS)

        async def client(node: int) -> None:
            shop = (await sim.connect(node)).group("shop")
            calls = partial(shop.execute, b"1"), partial(shop.propose, b"1"), partial(shop.read, b"")
            executed, proposed, _ = await asyncio.gather(*(repeat(call, move) for call in calls))
            totals.extend(executed + proposed)

        totals: list[int] = []
        move = asyncio.ensure_future(sim.node(1).admin.set_voters("shop", new, timeout=60))
        await asyncio.gather(move, *map(embedded, old), *map(client, old))
        assert sorted(totals) == [*range(1, await sim.total(new[0], "shop") + 1)]

    play(story, old, max(new), links=Link(round_trip=0.02), seed=1)


def test_a_far_voter_says_at_once_that_it_will_hear_no_result() -> None:
    async def story(sim: Failing) -> None:
        if sim.cluster.replicas[0].side(1).leads():
            await sim.at(1, "shop").admin.transfer(2)
        shop = (await sim.connect(1)).group("shop")
        move = asyncio.ensure_future(sim.node(1).admin.set_voters("shop", [2, 3]))
        executing = asyncio.ensure_future(repeat(partial(shop.execute, b"1"), move))
        with pytest.raises(paxos.OutcomeUnknown):
            await repeat(partial(sim.at(1, "shop").propose, b"0"), move)
        assert await executing == [*range(1, await sim.total(2, "shop") + 1)]

    play(story, [1, 2, 3], 3, links=dict.fromkeys([(1, 2), (1, 3)], Link(round_trip=0.2)), seed=1)


@pytest.mark.parametrize("fault", ["broken", *long_cases("down")])
def test_the_old_voters_serve_while_the_new_nodes_fail(fault: str) -> None:
    async def story(sim: Failing) -> None:
        for node in 4, 5:
            await (sim.install(node, no_machine, Sum) if fault == "broken" else sim.crash(node))
        await sim.sleep(2)
        with pytest.raises(paxos.OutcomeUnknown, match="waiting for"):
            await sim.node(1).admin.set_voters("shop", [4, 5], timeout=8)
        assert await sim.at(1, "shop").execute(b"1") == 1
        assert await (await sim.connect(3)).group("shop").execute(b"1") == 2

    play(story, [1, 2], 5)


def test_the_old_voters_serve_while_the_one_that_stays_is_down() -> None:
    async def story(sim: Failing) -> None:
        await sim.crash(3)
        await sim.sleep(2)
        with pytest.raises(paxos.OutcomeUnknown):
            await sim.node(1).admin.set_voters("shop", [3], timeout=4)
        assert await (await sim.connect(1)).group("shop").execute(b"1") == 1

    play(story, [1, 2, 3], 3)


def test_a_rebalancing_leaves_no_group_to_broken_voters() -> None:
    """A broken node gets its vote in a group on all nodes. So no promotion holds up the removal of the other voters."""

    async def story(sim: Failing) -> None:
        await sim.node(1).create_group("other", kind="shop")
        await sim.install(2, no_machine, Sum)
        await sim.sleep(2)
        await sim.node(1).admin.set_replicas(1)
        with pytest.raises(paxos.ChangeRefused, match="does not work on node 2"):
            await sim.node(1).admin.rebalance()
        await sim.install(2, Sum)
        await sim.sleep(2)
        await sim.node(1).admin.rebalance()
        assert {row.voters for row in sim.cluster.rows().values()} == {(1,), (2,)}

    play(story, None, 2)
