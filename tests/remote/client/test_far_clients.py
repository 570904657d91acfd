"""A client waits while bytes move, and still leaves a node that hangs. All times are simulated."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import paxos
from paxos.testing import Link, SimCluster

pytestmark = pytest.mark.slow

THIN = Link(round_trip=0.6, rate=125_000)
SIZE = 800_000  # these bytes need 6.4 seconds


@dataclass
class News:
    data: bytes


class Blobs(paxos.Replicated):
    emits = News

    @paxos.command
    def put(self, value: bytes, back: int = 0) -> bytes:
        return bytes(back)

    @paxos.command
    def tell(self, size: int) -> None:
        self.emit("news", News(bytes(size)))


@pytest.fixture
def sim() -> Iterator[SimCluster]:
    with SimCluster(Blobs, kinds={"blobs": Blobs}, links=Link(), max_value=1 << 20) as made:
        made.run(made.execute(Blobs.put(b"")))
        yield made


async def leader_and_follower(sim: SimCluster) -> tuple[int, int]:
    leader = await sim.node(1).leader()
    return leader.node_id, leader.node_id % 3 + 1


@pytest.mark.parametrize(("up", "down", "calls"), [(SIZE, 0, 1), (0, SIZE, 1), (SIZE // 40, SIZE // 40, 40)])
def test_values_and_results_cross_the_link_of_a_client_once(sim: SimCluster, up: int, down: int, calls: int) -> None:
    async def story() -> None:
        client = await sim.connect(link=THIN)
        sim.connections.watch_requests((sent := bytearray()).extend)
        command = Blobs.put(bytes(up), down)
        results = await asyncio.gather(*[client.execute(command, timeout=30 + each) for each in range(calls)])
        assert results == [bytes(down)] * calls
        assert (sent.count(b"BATCH"), sim.connections.hits["connections"]) == (calls, 1)

    sim.run(story())


@pytest.mark.parametrize(("name", "key"), [("", None), ("g", "key")])
def test_a_value_that_needs_long_between_the_nodes_is_sent_once(sim: SimCluster, name: str, key: str | None) -> None:
    async def story() -> None:
        client = await sim.connect((await leader_and_follower(sim))[1])
        group = await client.create_group(name, kind="blobs") if name else client
        await group.execute(Blobs.put(b""))
        await sim.sleep(15)  # the balancer moves the leadership of a new group
        sim.cluster.set_links(Link(round_trip=0.04, rate=THIN.rate))
        sim.connections.watch_requests((sent := bytearray()).extend)
        begun = sim.now
        await group.execute(Blobs.put(bytes(SIZE)), key=key)
        assert sim.now > begun + 6
        assert len(sent) < 1.01 * SIZE

    sim.run(story())


def test_a_subscription_waits_for_events_that_are_on_their_way(sim: SimCluster) -> None:
    async def story() -> None:
        client = await sim.connect(link=THIN)
        async with client.events("news") as events:
            await sim.node(1).execute_many([Blobs.tell(SIZE // 20)] * 20)
            for _ in range(20):
                assert await events.get(20) is not None
        assert sim.connections.hits["connections"] == 1

    sim.run(story())


def test_a_client_gives_the_next_connection_more_time(sim: SimCluster) -> None:
    async def story() -> None:
        # A tunnel needs so long for its first answer at 600 ms.
        client = await sim.connect(link=Link(round_trip=1.2))
        await client.execute(Blobs.put(b""))

    sim.run(story())


def test_the_time_limit_of_the_caller_holds_while_bytes_move(sim: SimCluster) -> None:
    async def story() -> None:
        client = await sim.connect(link=THIN)
        begun = sim.now
        with pytest.raises(paxos.OutcomeUnknown, match="still on its way"):
            await client.execute(Blobs.put(bytes(SIZE)), timeout=4)
        assert sim.now - begun == pytest.approx(4.5 + THIN.round_trip, abs=0.1)

    sim.run(story())


@pytest.mark.parametrize("fault", ["process", "disk", "cut off", "unheard"])
def test_a_client_leaves_a_node_without_progress_although_it_answers_other_calls(sim: SimCluster, fault: str) -> None:
    async def ask(client: paxos.Client) -> None:
        while True:
            with contextlib.suppress(paxos.NotAvailable):
                await client.leader()
            await sim.sleep(0.1)

    async def story() -> None:
        leader, node = await leader_and_follower(sim)
        client = await sim.connect(node, leader)
        await client.execute(Blobs.put(b""))
        if fault == "process":
            sim.cluster.world.pause(node - 1, 20 * 10**9)
        elif fault == "disk":
            sim.cluster.world.disk(node - 1, hang=20 * 10**9)
        else:
            sim.partition([node], [leader, 6 - leader - node], both=fault == "cut off")
        asking, begun = asyncio.create_task(ask(client)), sim.now
        await client.execute(Blobs.put(b""))
        asking.cancel()
        # A node that still hears its leader notices the fault only when its connection ends.
        assert 2 < sim.now - begun < (8 if fault == "unheard" else 2.6)

    sim.run(story())
