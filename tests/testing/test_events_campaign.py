"""The workload ``events`` and its checkers. ``mutation/mutants_campaign.py`` has the bugs that they must find."""

import asyncio
import contextlib

import pytest

from failing import BUDGET_BYTES, LARGE, Failing
from paxos.errors import DiskFull
from paxos.recipes import Counter, Lock, Queue
from paxos.testing import SimCluster
from paxos.testing.cluster import Violation
from simulation.events import SCENES, scenes_of
from simulation.runner import Outcome, Plan, run
from simulation.scene import PROMPT_SECONDS
from simulation.subscribers import Item, Reading, check_reading

FEATURES = (
    "events at clients", "events at nodes", "events lost", "events refused", "read, then subscribed",
    "subscribed, then written", "resumed after a stored cursor", "waits for events cancelled", "locks taken",
    "holders paused", "ended with LockBusy", "ended with LockLost", "jobs done", "jobs taken again", "dead letters",
    "effects carried out", "effects tried again", "changes of the kind present", "changes of the kind expired",
    "nodes cut off for long", "clients killed", "fail-overs", "events of bytes",
)  # fmt: skip


def play(seed: int, spares: int = 0) -> Outcome:
    outcome = run(Plan(seconds=3, rate=20, spares=spares, groups=None, workload="events"), seed)
    command = f"make simulate ARGS='--seeds {seed} --minutes 0.05 --rate 20 --spares {spares} --workload events'"
    assert outcome.violation is None, f"{command}: {outcome.violation}"
    return outcome


@pytest.mark.parametrize("scene", SCENES, ids=lambda scene: scene.__name__)
def test_one_seed_of_each_feature(scene: type) -> None:
    play(next(seed for seed in range(100) if scenes_of(seed) == [scene]))


@pytest.mark.long
@pytest.mark.parametrize(("spares", "first", "seeds"), [(0, 100, 100), (2, 300, 10)])
def test_subscriptions_and_recipes_keep_their_promises_under_all_faults(spares: int, first: int, seeds: int) -> None:
    total = Outcome()
    for seed in range(first, first + seeds):
        total.add(play(seed, spares))
    if not spares:
        assert [name for name in FEATURES if not total.operations[name]] == []


@pytest.mark.long
def test_a_seed_with_all_features_gives_the_same_run_twice() -> None:
    seed = next(seed for seed in range(200) if scenes_of(seed) == list(SCENES))
    first, second = play(seed), play(seed)
    assert (first.hash, first.operations) == (second.hash, second.operations)


ITEMS = [Item("a", 1), Item("b", 2), Item("a", 3), Item("a", 4), Item("a", 5)]


@pytest.mark.parametrize(
    ("first", "places", "right"),
    [
        (0, [0, 2, 3, 4], True),
        (1, [2], True),
        (0, [2], False),
        (1, [0, 2], False),
        (0, [0, 0], False),
        (0, [0, 1], False),
        (0, [0, 2, 4], False),
        (None, [0, 2], True),
        (None, [2, 3], True),
        (None, [2, 0], False),
        (None, [4], False),
    ],
)
def test_the_checker_of_a_reading(first: int | None, places: list[int], right: bool) -> None:
    with contextlib.nullcontext() if right else pytest.raises(Violation, match="in place of"):
        check_reading(Reading("a subscriber", "a", first, owed=[3, 4, 5], places=places), ITEMS)


@pytest.mark.parametrize("free_bytes", [0, 1 << 40])
def test_writes_wait_for_a_checkpoint_only_on_a_disk_without_room(free_bytes: int) -> None:
    """So the workload gives the disks room before it demands prompt answers."""

    async def story() -> None:
        sim.cluster.free_bytes = free_bytes
        sim.cluster.replicas[0].maker.slow_down(2 * 10**9)
        longest = 0.0
        for _ in range(BUDGET_BYTES // len(LARGE) + 5):
            begun = sim.now
            await sim.node(1).propose(LARGE)
            longest = max(longest, sim.now - begun)
            await sim.sleep(0.02)
        assert (longest < PROMPT_SECONDS) == bool(free_bytes)

    with Failing(nodes=1, first=1) as sim:
        sim.run(story())


def test_a_full_disk_only_delays_the_end_of_a_block() -> None:
    async def story(cluster: SimCluster) -> None:
        node = cluster.node(1)
        queue = Queue.on(node, "a", visibility=1000)
        await queue.put(1)
        with pytest.raises(DiskFull):  # noqa: PT012
            async with Lock.on(node, "a", lease=1000), queue.job():
                cluster.cluster.world.disk(0, full=True, free_bytes=0)
                for _ in range(10_000):
                    await node.execute(Counter.add("x" * 900, 1))
        cluster.cluster.world.disk(0, full=False)
        async with asyncio.timeout(60), Lock.on(cluster.node(2), "a"), Queue.on(cluster.node(2), "a").job():
            pass

    with SimCluster({0: Lock, 1: Queue, 2: Counter}) as cluster:
        cluster.run(story(cluster))
