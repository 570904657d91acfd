"""SimCluster and its event loop: real nodes in simulated time, and what a test can do with them."""

import asyncio
import re
import socket as socketlib
from collections import deque
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import paxos
from handles import leads
from model_checking._sim_access import log_bytes
from paxos.config import Options
from paxos.errors import ConfigError, CorruptLog, NodeClosed, NotAvailable, OutcomeUnknown, ValueTooLarge
from paxos.testing import Diverged, NotEnded, NotSimulated, SimCluster, simcluster
from paxos.testing.simbackground import hang_while
from paxos.testing.simcluster import schedule_for
from ports import free_ports
from user_machines import Counter

pytestmark = pytest.mark.slow

MakeSimCluster = Callable[..., SimCluster]


# -- the cluster


def test_the_simulation_runs_real_nodes(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)

    async def story() -> None:
        assert [type(node) for node in cluster.nodes] == [paxos.Node] * 3
        first = cluster.node(1)
        await first.wait_ready(timeout=1)
        assert await first.propose(b"5") == 5
        assert await cluster.node(2).propose_many([b"1"] * 10) == list(range(6, 16))
        status = await first.status()
        assert (status.node_id, status.bootstrapped, status.log_mode) == (1, True, status.log_mode)
        leader = cluster.leader()
        assert leader is not None
        assert leads(leader)
        with pytest.raises(ValueTooLarge):
            await first.propose(bytes(1 << 17))
        await cluster.settle()
        assert [cluster.machine(node).total for node in (1, 2, 3)] == [15] * 3
        assert [value for values in cluster.history for value in values] == [b"5"] + [b"1"] * 10
        assert cluster.values == 11

    cluster.run(story())


def error_in_a_cycle(number=1):
    error = Short(items := [number])
    items.append(error)
    return error


def list_in_a_cycle(number=1):
    items = []
    items += [items, number]
    return items


def own_equality_in_a_cycle(number=1):
    items = deque()
    items += [SimpleNamespace(items=items), number]
    return items


CYCLES = [error_in_a_cycle, list_in_a_cycle, own_equality_in_a_cycle]


@pytest.mark.parametrize(
    "make", [lambda: ValueError("bad"), lambda: [Opaque(1), Short(1)], lambda: float("nan"), *CYCLES]
)
def test_results_that_equal_only_themselves_are_no_divergence(sim_cluster: MakeSimCluster, make: Callable) -> None:
    class Machine(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> object:
            return make()

    cluster = sim_cluster(Machine)
    assert type(cluster.run(cluster.propose(b"x"))) is type(make())
    cluster.run(cluster.settle())


class Short(Exception):
    __slots__ = ("missing",)

    def __init__(self, missing: object) -> None:
        super().__init__()
        self.missing = missing


class Opaque:
    def __init__(self, number: int) -> None:
        self.number = number


@pytest.mark.parametrize(
    "make",
    [
        ValueError,
        Short,
        Opaque,
        lambda number: Short(lambda: number),
        lambda _: object(),
        lambda number: [0] * number,
        lambda number: list if number else [],
        *CYCLES,
    ],
)
def test_results_with_different_contents_are_a_divergence(make: Callable) -> None:
    class Machine(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> object:
            return make(next(numbers))

    async def main() -> None:
        await cluster.propose(b"x")
        await cluster.settle()

    numbers = iter(range(100))
    with pytest.raises(Diverged, match="results"), SimCluster(Machine, seed=1) as cluster:
        cluster.run(main())


def test_a_crashed_node_can_be_started_again(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)

    async def story() -> None:
        first = cluster.node(1)
        machine = cluster.machine(1)
        assert await first.propose(b"1") == 1
        in_flight, reading = first.propose(b"1"), first.read(None)
        await cluster.crash(1, power=True)
        with pytest.raises(OutcomeUnknown):
            await in_flight
        with pytest.raises(NodeClosed):
            await reading
        with pytest.raises(NodeClosed):
            await first.propose(b"1")
        for ask in (cluster.node, cluster.machine):
            with pytest.raises(NotAvailable, match="node 1 is down"):
                ask(1)
        assert len(cluster.nodes) == 2
        await cluster.sleep(20)
        assert len(cluster.nodes) == 2, "the node stays down"
        total = await cluster.node(2).propose(b"1", timeout=30)
        again = await cluster.start(1)
        assert again is cluster.node(1) is not first
        assert await cluster.start(1) is again
        await again.wait_ready(timeout=30)
        with pytest.raises(NotAvailable):
            await cluster.propose(b"1", timeout=0)
        assert await again.propose(b"1") == total + 1
        assert cluster.machine(1) is not machine, "a state machine in memory is made again, and the log is replayed"
        await cluster.crash(3)
        await cluster.settle()
        assert len(cluster.nodes) == 3, "settle() starts nodes that are down"

    cluster.run(story())


def test_a_partition_lasts_until_it_is_healed(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter, nodes=5, seed=4)

    async def story() -> None:
        await cluster.propose(b"1")
        cluster.partition([1, 2], [3, 4, 5])
        with pytest.raises(paxos.PaxosError):
            await cluster.node(1).propose(b"10", timeout=3)
        assert await cluster.node(4).propose(b"1", timeout=30) in (2, 12)
        assert cluster.cluster.world.cuts() == 12
        cluster.heal()
        cluster.partition([1], [2, 3], both=False)
        assert cluster.cluster.world.cuts() == 2
        await cluster.settle()
        assert cluster.cluster.world.cuts() == 0

    cluster.run(story())


def test_closing_a_node_takes_simulated_time(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)

    async def story() -> None:
        node = cluster.node(2)
        cluster.cluster.world.disk(1, low=50_000_000, high=60_000_000)
        in_flight = node.propose(b"1")
        await cluster.sleep(0.01)
        before = cluster.now
        async with node:
            pass
        assert 0 < cluster.now - before < 1
        with pytest.raises(OutcomeUnknown):
            await in_flight
        with pytest.raises(NodeClosed):
            await node.wait_ready()
        await node.close()
        await cluster.sleep(5)
        assert len(cluster.nodes) == 2, "a node that the test closes stays closed"
        waiting = asyncio.ensure_future((await cluster.start(2)).wait_ready())
        cluster.cluster.world.pause(1, 100_000_000)
        await cluster.node(2).close()
        await asyncio.gather(waiting, return_exceptions=True)

    cluster.run(story())


def test_a_simulated_group_may_have_several_state_machines(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster({1: Counter, 7: Counter})

    async def story() -> None:
        assert await cluster.propose(b"1", machine=1) == 1
        assert await cluster.node(2).propose(b"5", machine=7) == 5
        await cluster.settle()
        assert (cluster.machine(3, 1).total, cluster.machine(3, 7).total) == (1, 5)

    cluster.run(story())


def test_a_node_recovers_from_a_corrupt_disk(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter, seed=2)

    async def story() -> None:
        for _ in range(30):
            await cluster.propose(b"1")
        assert cluster.cluster.world.flip(2) is not None
        await cluster.crash(3)
        await cluster.start(3)
        assert cluster.cluster.replicas[2].status().corruption is not None
        assert await cluster.settle() == [1, 2, 3]
        assert cluster.machine(3).total == 30

    cluster.run(story())


def test_a_single_node_with_a_corrupt_disk_refuses_to_start(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter, seed=2, nodes=1)

    async def story() -> None:
        for _ in range(30):
            await cluster.propose(b"1")
        assert cluster.cluster.world.flip(0) is not None
        await cluster.crash(1)
        with pytest.raises(CorruptLog, match="no other node has the data"):
            await cluster.start(1)

    cluster.run(story())


def test_a_node_with_an_emptied_disk_gets_all_values_again(sim_cluster: MakeSimCluster) -> None:
    whole = [fault for seed in range(50) for fault in schedule_for(seed, 3, 10, ["wipe"])]
    wiped = 0
    for number, fault in enumerate(whole[:8]):
        cluster = sim_cluster(Counter, seed=number, schedule=[replace(fault, at=100_000_000)])

        async def story(cluster: SimCluster) -> list[int]:
            for _ in range(10):
                await cluster.propose(b"1")
            await cluster.sleep(5)
            return await cluster.settle()

        settled = cluster.run(story(cluster))
        assert len(settled) == 3
        assert {cluster.machine(node).total for node in settled} == {10}
        wiped += cluster.faults.hits["wipe"]
    assert wiped == 8


class Read:
    """Options that note which of them are read."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.names: set[str] = set()

    def __getattr__(self, name: str) -> object:
        if name == "tuning":
            return self
        self.names.add(name)
        return getattr(self.options if hasattr(self.options, name) else self.options.tuning, name)


def test_every_option_of_a_node_is_honoured_or_refused(
    monkeypatch: pytest.MonkeyPatch, sim_cluster: MakeSimCluster
) -> None:
    refused = {"require_mount": "/data", "serve": "unix:/tmp/socket", "tls": "a", "secret": "b", "insecure": True}
    refused |= {
        "metrics": "127.0.0.1:9464",
        "stop_delay": 1.0,
        "share": {"shop": 0},
        "join": "127.0.0.1:1",
        "auto_init": False,
    }
    refused |= {"access": paxos.Access(tls="a")}
    for name, value in refused.items():
        with pytest.raises(ConfigError, match=f"option {name}[=.].* omit this option"):
            sim_cluster(Counter, **{name: value})
    read: list[Read] = []
    make = simcluster._options
    monkeypatch.setattr(simcluster, "_options", lambda *given: read.append(Read(make(*given))) or read[-1])
    sim_cluster(Counter)
    options = {field.name for field in (*fields(Options), *fields(paxos.Tuning))}
    assert read[-1].names - {"join"} == options - {*refused, "tuning"}


def test_tuning_changes_only_what_it_names(sim_cluster: MakeSimCluster) -> None:
    """Also a value that is the default of a real node counts."""
    usual = sim_cluster(Counter).cluster.node_options.tuning
    tuned = sim_cluster(Counter, tuning=paxos.Tuning(log_hold=10_000)).cluster.node_options.tuning
    assert tuned == replace(usual, log_hold=10_000) != usual


def test_options_for_checkpoints_and_corruption_have_an_effect(sim_cluster: MakeSimCluster) -> None:
    class Saved(Counter):
        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            writer.write(b"%d" % self.total)

        def restore(self, reader: paxos.SnapshotReader) -> None:
            self.total = int(reader.read())

    cluster = sim_cluster(Saved, tuning=paxos.Tuning(checkpoint_instances=5), self_repair=False)

    async def story() -> None:
        while (await cluster.node(1).status()).checkpoint < 20:
            await cluster.propose(b"1")
        world = cluster.cluster.world
        while world.flip(0) is None:
            await cluster.propose(b"1")
        await cluster.crash(1)
        with pytest.raises(CorruptLog, match="with the option self_repair=True"):
            await cluster.start(1)

    cluster.run(story())


def test_a_closed_cluster_frees_its_disks_and_keeps_its_hash() -> None:
    """The disks need much memory, and the next seed makes new ones."""
    with SimCluster(Counter, seed=5) as cluster:
        cluster.run(cluster.propose(b"1"))
        world, before = cluster.cluster.world, cluster.hash
        assert all(log_bytes(world, index) for index in range(3))
    assert not any(log_bytes(world, index) for index in range(3))
    assert cluster.hash == before != 0


# -- the loop


@pytest.mark.long
def test_sleeps_and_timeouts_take_simulated_time(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter, limit=100_000)

    async def story() -> None:
        before = cluster.now
        await asyncio.sleep(600)
        assert cluster.now - before == pytest.approx(600, abs=0.001)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.Event().wait(), 5)
        assert cluster.now - before == pytest.approx(605, abs=0.001)
        while cluster.now - before < 606:  # time passes even for code that only polls
            for _ in range(1000):
                await asyncio.sleep(0)
            await cluster.sleep(0.1)
        assert await asyncio.to_thread(lambda: 7) == 7
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 // 0)

    cluster.run(story())


def test_polling_without_a_pause_still_lets_time_pass(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)

    async def story() -> None:
        answer = cluster.node(1).propose(b"1")
        while not answer.done():
            await asyncio.sleep(0)
        assert answer.result() == 1

    cluster.run(story())


def test_a_hanging_test_is_ended_and_its_place_reported(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)
    cleaned = []

    async def hangs() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(True)

    with pytest.raises(
        NotEnded, match=rf"not ended within 30 simulated seconds; it waits in .*hangs, {re.escape(__file__)}"
    ):
        cluster.run(hangs(), limit=30)

    async def spins() -> None:
        while True:
            await asyncio.sleep(0)

    with pytest.raises(NotEnded, match="spins"):
        cluster.run(spins(), limit=0.01)
    cluster.close()
    assert cleaned == [True]
    with pytest.raises(RuntimeError, match="has been closed"):
        cluster.run(hangs())


def test_real_nodes_and_sockets_are_refused(sim_cluster: MakeSimCluster, tmp_path: Path) -> None:
    cluster = sim_cluster(Counter)
    (port,) = free_ports(1)

    async def real_node() -> None:
        await paxos.Node.open(tmp_path / "1", node_id=1, cluster={1: f"127.0.0.1:{port}"}, state_machine=Counter)

    async def socket() -> None:
        await asyncio.open_connection("127.0.0.1", 1)

    with pytest.raises(NotSimulated, match=r"cluster\.node\(1\)"):
        cluster.run(real_node())
    with socketlib.socket() as there:
        there.setsockopt(socketlib.SOL_SOCKET, socketlib.SO_REUSEADDR, 1)
        there.bind(("127.0.0.1", port))
        there.listen()  # the refused node has released its port
    with pytest.raises((NotSimulated, OSError)):
        cluster.run(socket())


def test_errors_in_background_tasks_fail_the_run(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)

    async def story(what: Callable[[], object]) -> None:
        async def background() -> None:
            what()

        task = asyncio.create_task(background())
        await asyncio.sleep(1)
        del task
        await asyncio.sleep(1)

    def wrong() -> None:
        raise AssertionError("no code waits for this task")

    def refused() -> None:
        raise NotAvailable("a usual outcome of a proposal")

    cluster.run(story(refused))
    with pytest.raises(AssertionError, match="no code waits for this task"):
        cluster.run(story(wrong))


def test_a_method_on_its_own_thread_hangs_until_it_is_released() -> None:
    held = {"apply"}

    class Hanging(paxos.StateMachine):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> bytes:
            hang_while(lambda: bool(held))
            return value

    async def body(sim: SimCluster) -> None:
        call = asyncio.ensure_future(sim.node(1).propose(b"a", timeout=10))
        await asyncio.sleep(2)
        assert not call.done()
        held.clear()
        assert await call == b"a"

    with SimCluster(Hanging) as sim:
        sim.run(body(sim))
