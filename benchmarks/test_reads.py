"""Linearizable reads through the service beside writes, single reads in a node's process, and reads under a lease.

Windows of both kinds take turns, so that other work on the machine affects both. ``test_cluster.py`` has the reads
of the default set.
"""

import asyncio
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import hiredis
import pytest

import paxos
from harness.nodes import STEP_SECONDS, TRIES, Nodes
from harness.redis_client import ReplyError
from harness.report import Report
from harness.service import Service
from nodes import cluster, leader_of
from paxos import Options

CONNECTIONS = 50
SIZE = 100
# Three times the frames per second of three idle nodes: heartbeats to two followers every 50 ms, and their answers.
BACKGROUND = 3 * 2 * 2 / Options().tuning.heartbeat
LEASE = 5.0  # seconds; a shorter pause of the whole machine does not end the lease

pytestmark = pytest.mark.long


class Client(asyncio.Protocol):
    """A connection that sends the same command again and again, one at a time."""

    def __init__(self, command: bytes) -> None:
        self.command = command
        self.replies = 0
        self.errors: list[object] = []
        self.reader = hiredis.Reader(replyError=ReplyError)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        transport.write(self.command)

    def data_received(self, data: bytes) -> None:
        self.reader.feed(data)
        while (reply := self.reader.gets()) is not False:
            if isinstance(reply, ReplyError):
                self.errors.append(reply)
            self.replies += 1
            self.transport.write(self.command)


async def service_window(service: Service, at: int, command: bytes, seconds: float, warmup: float) -> dict[str, float]:
    """Runs CONNECTIONS clients at a node. Returns replies per second, and the growth of the counters of all nodes."""
    loop, port = asyncio.get_running_loop(), service.ports[at]
    clients = [
        (await loop.create_connection(lambda: Client(command), "127.0.0.1", port))[1] for _ in range(CONNECTIONS)
    ]
    await asyncio.sleep(warmup)
    before = await service.info()
    began, earlier = time.perf_counter(), sum(client.replies for client in clients)
    await asyncio.sleep(seconds)
    async with asyncio.timeout(STEP_SECONDS):
        while not (replies := sum(client.replies for client in clients) - earlier):
            await asyncio.sleep(0.01)
    spent = time.perf_counter() - began
    after = await service.info()
    for client in clients:
        client.transport.abort()
        assert not client.errors, client.errors[0]

    def grown(name: str) -> int:
        return sum(int(after[number][name]) - int(before[number][name]) for number in before)

    names = ("paxos_log_writes", "paxos_commits", "paxos_reads", "paxos_read_rounds", "paxos_elections")
    return {"replies_per_s": replies / spent, **{name.removeprefix("paxos_"): grown(name) for name in names}}


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_get_beside_set(report: Report, service: Service, tiny: bool, where: str) -> None:
    """50 connections, each with one command in flight. The reported time is that of one GET."""
    seconds, warmup, turns = (0.1, 0.3, 1) if tiny else (2.0, 0.5, 5)
    at = asyncio.run(service.leader() if where == "leader" else service.follower())
    commands = {
        "set": hiredis.pack_command(("SET", "k", b"v" * SIZE)),
        "get": hiredis.pack_command(("GET", "k")),
    }
    windows: dict[str, list[dict[str, float]]] = {"set": [], "get": []}
    for _ in range(turns):
        for kind, command in commands.items():
            for left in reversed(range(TRIES)):
                found = asyncio.run(service_window(service, at, command, seconds, warmup))
                # The record with the checksums of the SETs comes some seconds after them. Writes of GETs would come again.
                disturbed = kind == "get" and (found["log_writes"] or found["commits"])
                if not found["elections"] and not (disturbed and left):
                    windows[kind].append(found)
                    break
            else:
                pytest.fail(f"each of {TRIES} windows had an election: {found}")
    for found in windows["get"]:
        assert found["log_writes"] == 0, f"reads cost log writes: {found}"
        assert found["commits"] == 0
        # How many reads share a round depends on the scheduling of the processes. A tiny run proves nothing there.
        share = 1.0 if tiny else 0.2
        assert found["read_rounds"] <= share * found["reads"], f"reads do not share their rounds: {found}"
    rates = {kind: statistics.median(found["replies_per_s"] for found in windows[kind]) for kind in windows}
    figures = dict(
        set_per_s=rates["set"],
        get_per_s=rates["get"],
        get_over_set=rates["get"] / rates["set"],
        log_writes_of_gets=sum(found["log_writes"] for found in windows["get"]),
        read_rounds_per_get=sum(found["read_rounds"] for found in windows["get"])
        / sum(found["reads"] for found in windows["get"]),
        turns=turns,
    )
    times = (1 / found["replies_per_s"] for found in windows["get"])
    report.times(f"service, {CONNECTIONS} connections", times, figures)


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_one_reader(report: Report, start_nodes: Callable[..., Nodes], tiny: bool, where: str) -> None:
    """One call at a time: ``await node.read(…)`` at a node, beside ``await node.propose(…)`` at the leader."""
    seconds, warmup, turns = (0.05, 0.0, 1) if tiny else (1.0, 0.5, 5)
    nodes = start_nodes()
    proposals, reads = [], []
    for _ in range(turns):
        proposals.append(nodes.steady_window(clients=1, seconds=seconds, warmup=warmup))
        at = nodes.leader() if where == "leader" else nodes.follower()
        reads.append(nodes.steady_window("read(bytes)", at=at, clients=1, seconds=seconds, warmup=warmup))
    for found in reads:
        assert found["syncs_per_value"] == 0, f"reads cost log writes: {found}"
        if where == "follower":
            found["rtts_per_value"] += 1  # the question to the leader, which no counter has
        assert found["rtts_per_value"] < 1.5, "more than one round trip per read"
        # A round goes to two followers and back. A read at a follower only goes to the leader and back.
        most = 1.5 * (4 if where == "leader" else 2) + BACKGROUND * found["all_seconds"] / found["all_values"]
        assert found["messages_per_value"] < most, f"too many messages: {found}"
    beside = {f"propose_{name}": statistics.median(one[name] for one in proposals) for name in ("p50_ms", "p99_ms")}
    report.windows("three nodes, 1 outstanding", reads, **beside)


def test_1000_readers(report: Report, start_nodes: Callable[..., Nodes], tiny: bool) -> None:
    """Many calls at the leader, which share the rounds."""
    seconds, warmup, turns = (0.05, 0.0, 1) if tiny else (2.0, 0.5, 3)
    nodes = start_nodes()
    windows = [nodes.steady_window("read(bytes)", clients=1000, seconds=seconds, warmup=warmup) for _ in range(turns)]
    for window in windows:
        assert window["syncs_per_value"] == 0
        assert window["rtts_per_value"] < 0.2
    report.windows("three nodes, 1,000 outstanding", windows)


class Table(paxos.StateMachine):
    """Keeps one value for each key. The key is the first byte of the value."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, instance: int, value: bytes) -> object:
        self.values[value[:1]] = value
        return None

    def read(self, query: bytes) -> object:
        return self.values.get(query)


async def _leased_reads(leader: paxos.Node, nodes: list[paxos.Node], batch: int, seconds: float) -> dict[str, float]:
    """One client that reads again and again. Returns reads per second, and the growth of the counters of all nodes."""
    queries = [b"k"] * batch
    before = [await node.status() for node in nodes]
    calls = 0
    began = now = time.perf_counter()
    while now - began < seconds:
        for _ in range(max(1, 1000 // batch)):
            if batch == 1:
                await leader.read(b"k", consistency="lease")
            else:
                await leader.read_many(queries, consistency="lease")
            calls += 1
        await asyncio.sleep(0)  # such a read never waits, so other tasks need a turn
        now = time.perf_counter()
    after = [await node.status() for node in nodes]

    def grown(name: str) -> int:
        return sum(getattr(late, name) - getattr(early, name) for early, late in zip(before, after, strict=True))

    names = ("log_writes", "commits", "reads", "read_rounds", "frames_sent", "elections")
    return {
        "reads_per_s": calls * batch / (now - began),
        "seconds": now - began,
        "asked": calls * batch,
        **{name: grown(name) for name in names},
    }


@pytest.mark.parametrize("batch", [1, 100], ids=["read", "read_many_100"])
def test_leased(report: Report, tmp_path: Path, tiny: bool, batch: int) -> None:
    """Reads under a lease at the leader, whose state machine looks up a key. The idle other nodes share the process."""
    seconds, turns = (0.1, 1) if tiny else (2.0, 5)
    windows: list[dict[str, float]] = []

    async def main() -> None:
        async with cluster(tmp_path, machine=Table, check_results=False) as nodes:  # their record would be a log write
            leader = await leader_of(nodes)
            await leader.propose(b"k" * SIZE)
            await leader.admin.set_lease(LEASE)

            async def held() -> bool:
                before = (await leader.status()).read_rounds
                assert await leader.read(b"k", consistency="lease") == b"k" * SIZE
                return (await leader.status()).read_rounds == before

            def written() -> int:
                return sum(node.status().result().log_writes for node in nodes.values())

            async with asyncio.timeout(STEP_SECONDS):
                while not await held():
                    await asyncio.sleep(0.01)
                # The followers still write the new watermark to their logs after the last value.
                before = -1
                while before != (before := written()):
                    await asyncio.sleep(0.2)
            for _ in range(turns):
                windows.append(await _leased_reads(leader, list(nodes.values()), batch, seconds))

    asyncio.run(main())
    for found in windows:
        assert found["reads"] == found["asked"], f"the state machine did not answer all reads: {found}"
        assert found["log_writes"] == found["commits"] == 0, f"reads cost log writes: {found}"
        assert found["read_rounds"] == 0, f"reads under a lease needed rounds: {found}"
        assert found["frames_sent"] <= BACKGROUND * found["seconds"] + 50, f"reads cost messages: {found}"
    rates = [found["reads_per_s"] for found in windows]
    figures = dict(
        reads_per_s=statistics.median(rates),
        reads_per_s_worst=min(rates),
        ns_per_read=1e9 / statistics.median(rates),
        frames_per_s=statistics.median(found["frames_sent"] / found["seconds"] for found in windows),
        log_writes=sum(found["log_writes"] for found in windows),
        read_rounds=sum(found["read_rounds"] for found in windows),
        turns=turns,
    )
    report.times("leases", (1 / rate for rate in rates), figures)
