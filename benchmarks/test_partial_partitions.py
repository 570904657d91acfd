"""Partial partitions, while clients that reach every node write all the time. Measures how long it takes until a node
that reaches a majority acknowledges writes again, and how often the leader changes before it stays the same.

The first three partitions are those of OmniPaxos (EuroSys 2023, section 2). In the others, links carry messages one way
only. Each node is a real process in its own network namespace, with default options.
``tests/native/protocol/test_partial_partitions.py`` checks the same partitions in simulated time.

The checks here hold at any speed:

- Writes continue, and the leader stops changing, however late.
- The last leader reaches a majority.
- Each acknowledged write was done exactly once.
"""

import asyncio
import contextlib
import itertools
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness.redis_client import ReplyError, RespClient
from harness.report import Report
from netns import Network
from paxos import Options
from process_cluster import Cluster, Node

ELECTION_TIMEOUT = Options().election_timeout
SETTLING_TIME = 4 * ELECTION_TIMEOUT
EVERY = 0.02  # seconds between two writes at a node
ESTABLISHED_OR_CONNECTING = ("01", "02")  # in /proc/…/net/tcp
DEADLINE = 60.0  # seconds in which the cluster must recover, at any speed
Links = set[tuple[int, int]]  # (from, to) of each cut link
Cut = Callable[[int, list[int]], Links]


def _links_between(*nodes: int) -> Links:
    return set(itertools.permutations(nodes, 2))


def quorum_loss(leader: int, others: list[int]) -> Links:
    """All nodes reach one node, and no other."""
    return _links_between(leader, *others[1:])


def constrained(leader: int, others: list[int]) -> Links:
    """Like ``quorum_loss``, but no node reaches the leader."""
    return quorum_loss(leader, others) | {(leader, others[0]), (others[0], leader)}


def chained(leader: int, others: list[int]) -> Links:
    """The nodes form a row and reach only their neighbours. The leader is at one end."""
    row = [leader, *others]
    place = {node: i for i, node in enumerate(row)}
    return {(a, b) for a, b in _links_between(*row) if abs(place[a] - place[b]) > 1}


def leader_is_not_heard(leader: int, others: list[int]) -> Links:
    """A majority does not hear the leader, but the leader hears all nodes."""
    return {(leader, other) for other in others[: 1 + len(others) // 2]}


def leader_does_not_hear(leader: int, others: list[int]) -> Links:
    """The leader does not hear a majority, but all nodes hear the leader."""
    return {(other, leader) for other in others[: 1 + len(others) // 2]}


def one_link_out(leader: int, others: list[int]) -> Links:
    """One node does not hear the leader."""
    return {(leader, others[0])}


def one_link_in(leader: int, others: list[int]) -> Links:
    """The leader does not hear one node."""
    return {(others[0], leader)}


def connected(nodes: int, cut: Links) -> set[int]:
    """The nodes that reach a majority in both directions."""
    both = {a: {b for b in range(1, nodes + 1) if not cut & {(a, b), (b, a)}} for a in range(1, nodes + 1)}
    return {a for a, reached in both.items() if len(reached) > nodes // 2}  # a node reaches itself, too


class Clients:
    """Write at each node every 20 ms, even if earlier writes have not ended. Each write adds 1 to the same counter."""

    def __init__(self, nodes: Mapping[int, Node], key: str) -> None:
        self.key = key
        self.nodes = nodes
        self.acknowledged: list[tuple[float, float, int]] = []  # (sent, answered, node)
        self.outcomes: Counter[str] = Counter()
        self._idle: dict[int, list[RespClient]] = {node: [] for node in nodes}
        self._all: list[RespClient] = []
        self._in_flight: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        while True:
            for node in self.nodes:
                task = asyncio.create_task(self._write(node))
                self._in_flight.add(task)
                task.add_done_callback(self._in_flight.discard)
            await asyncio.sleep(EVERY)

    async def _write(self, node: int) -> None:
        sent = time.monotonic()
        try:
            client = await self.client(node)
        except OSError:
            self.outcomes["unreachable"] += 1
            return
        try:
            await client.call("INCR", self.key)
        except ReplyError as error:
            self.outcomes[error.code] += 1
        except (OSError, TimeoutError) as error:
            self.outcomes[type(error).__name__] += 1
            return
        else:
            self.outcomes["acknowledged"] += 1
            self.acknowledged.append((sent, time.monotonic(), node))
        self._idle[node].append(client)

    async def client(self, node: int) -> RespClient:
        if self._idle[node]:
            return self._idle[node].pop()
        client = await RespClient.connect(self.nodes[node].resp, self.nodes[node].host)
        self._all.append(client)
        if (password := self.nodes[node].password) is not None:
            await client.call("AUTH", password)
        return client

    async def info(self) -> dict[int, dict[str, str]]:
        found = {}
        for node in self.nodes:
            try:
                client = await self.client(node)
                found[node] = await client.info()
            except OSError:
                self.nodes[node].check_alive()
                raise
            self._idle[node].append(client)
        return found

    def first(self, behind: float, nodes: set[int]) -> dict[int, float]:
        """The time at which each of these nodes acknowledged its first write that was sent at ``behind`` or later."""
        found: dict[int, float] = {}
        for sent, answered, node in reversed(self.acknowledged):
            if answered < behind:
                break
            if sent >= behind and node in nodes:
                found[node] = answered
        return found

    async def check(self) -> None:
        """Waits for the writes in flight, and checks that each acknowledged write was done exactly once."""
        if self._in_flight:
            await asyncio.wait(self._in_flight)
        client = await self.client(min(self.nodes))
        count = int(await client.call("GET", self.key))
        client.close()
        done = self.outcomes["acknowledged"]
        # Writes that were refused or never sent were not done. For the others the outcome is unknown.
        unknown = self.outcomes.total() - done - self.outcomes["UNAVAILABLE"] - self.outcomes["unreachable"]
        assert done <= count <= done + unknown, f"counted {count} of {dict(self.outcomes)}"

    async def close(self) -> None:
        for task in self._in_flight:
            task.cancel()
        await asyncio.gather(*self._in_flight, return_exceptions=True)
        for client in self._all:
            client.close()
        await asyncio.sleep(0)  # the loop closes the connections in its next turn


@dataclass(frozen=True)
class Found:
    """The figures of one partition, in seconds since its first link was cut."""

    cutting: float  # until the last link was cut
    first: float  # until a node that reaches a majority acknowledged a write that was sent after the last cut
    all: float  # until each such node did
    settled: float  # until the last new ballot; 0 if there was none
    ballots: int
    leaders: int  # changes of the leader, as seen by the nodes that reach a majority


class Trial:
    """A cluster whose nodes run in network namespaces."""

    def __init__(self, network: Network, cluster: Cluster) -> None:
        self.network = network
        self.cluster = cluster
        self.turn = 0

    def flows(self) -> bool:
        """Whether no connection waits to send lost data again. TCP doubles its pauses, so that can take seconds."""
        for node in self.cluster:
            assert node.process is not None
            table = Path(f"/proc/{node.process.pid}/net/tcp").read_text().splitlines()[1:]
            for _, _, _, state, _, _, again, *_ in map(str.split, table):
                if state in ESTABLISHED_OR_CONNECTING and int(again, 16):
                    return False
        return True

    async def calm(self, clients: Clients, *, links: bool = True) -> int:
        """Returns the leader, when all nodes know it, have caught up, and (``links``) reach each other."""
        end = time.monotonic() + DEADLINE
        before = -1
        while True:
            infos = await clients.info()
            leaders = {info["paxos_leader_id"] for info in infos.values()}
            applied = [int(info["paxos_applied"]) for info in infos.values()]
            linked = not links or (self.flows() and all("down" not in info["paxos_peers"] for info in infos.values()))
            ballots = _ballots(infos)
            if len(leaders) == 1 and "0" not in leaders and max(applied) - min(applied) < 50 and linked:
                if ballots == before:
                    return int(leaders.pop())
                before = ballots
            assert time.monotonic() < end, f"not calm: {infos}"
            await asyncio.sleep(0.15)

    async def cut(self, cut: Cut, peace: float) -> Found:
        """Cuts the links, and watches until no new ballot has appeared for ``peace`` seconds. Then heals them."""
        self.turn += 1
        clients = Clients(self.cluster.nodes, f"count{self.turn}")
        load = asyncio.create_task(clients.run())
        try:
            leader = await self.calm(clients)
            others = [node for node in self.cluster.nodes if node != leader]
            others = others[self.turn % len(others) :] + others[: self.turn % len(others)]
            links = cut(leader, others)
            eligible = connected(len(self.cluster.nodes), links)
            assert eligible
            ballots = _ballots(await clients.info())
            begun = time.monotonic()
            await asyncio.to_thread(self.network.cut_all, links)
            cutting = time.monotonic() - begun
            found = await self._watch(clients, eligible, ballots, begun, cutting, peace, leader)
            await asyncio.to_thread(self.network.heal)
            load.cancel()
            await self.calm(clients, links=False)
            await clients.check()
            return found
        finally:
            load.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await load
            await clients.close()
            self.network.heal()

    async def _watch(
        self,
        clients: Clients,
        eligible: set[int],
        ballots: int,
        begun: float,
        cutting: float,
        peace: float,
        leader: int,
    ) -> Found:
        behind = begun + cutting
        raised, last, leaders, known = ballots, begun, 0, leader
        while True:
            infos = await clients.info()
            now = time.monotonic()
            if (raised_now := _ballots(infos)) != raised:
                raised, last = raised_now, now
            named = {infos[node]["paxos_leader_id"] for node in eligible}
            if len(named) == 1 and "0" not in named:
                (name,) = named
                leaders += known != int(name)
                known = int(name)
            served = clients.first(behind, eligible)
            # A leader may be handing over just now, before its successor has raised a ballot.
            leading = [node for node, info in infos.items() if info["paxos_role"] == "leader" and node in eligible]
            peaceful = now - max(last, behind) >= peace and len(leading) == 1
            if peaceful and clients.first(max(last, behind), eligible).keys() == eligible:
                break
            if now - begun > DEADLINE:
                assert served, f"no node that reaches a majority acknowledges a write: {clients.outcomes}"
                assert served.keys() == eligible, (
                    f"of nodes {eligible} only {set(served)} acknowledge writes: {clients.outcomes}"
                )
                assert now - last >= peace, f"the leader keeps changing: {raised - ballots} new ballots, {infos}"
                assert len(leading) == 1, f"{leading} of {eligible} are leaders"
                raise AssertionError(
                    f"the leader stays the same, but not all of {eligible} acknowledge writes: {infos}"
                )
            await asyncio.sleep(0.02)
        return Found(
            cutting, min(served.values()) - begun, max(served.values()) - begun, last - begun, raised - ballots, leaders
        )


def _ballots(infos: Mapping[int, Mapping[str, str]]) -> int:
    return sum(int(info["paxos_elections"]) for info in infos.values())


@pytest.fixture(scope="module")
def trial_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[int], Trial]]:
    """A cluster of so many nodes. It keeps running while the next tests need the same number."""
    stack = contextlib.ExitStack()
    running: dict[int, Trial] = {}

    def of(size: int) -> Trial:
        if size not in running:
            stack.close()
            running.clear()
            network = stack.enter_context(Network(size))
            base = tmp_path_factory.mktemp("partitions") / "cluster"
            cluster = Cluster(base, size=size, hosts=network.hosts, prefixes=network.prefixes)
            stack.callback(cluster.close)
            cluster.start()
            cluster.wait_ready()
            running[size] = Trial(network, cluster)
        return running[size]

    with stack:
        yield of


# The sizes are those of the paper: five nodes, but three in a row.
CASES = [
    (5, quorum_loss),
    (5, constrained),
    (3, chained),
    (3, leader_is_not_heard),
    (3, leader_does_not_hear),
    (3, one_link_out),
    (3, one_link_in),
]


@pytest.mark.long
@pytest.mark.namespaces
@pytest.mark.parametrize(("size", "cut"), CASES, ids=lambda of: str(getattr(of, "__name__", of)))
def test_cut_in_part(report: Report, trial_of: Callable[[int], Trial], tiny: bool, size: int, cut: Cut) -> None:
    """The reported times are those until all nodes that reach a majority acknowledge writes."""
    peace, times = (0.3, 1) if tiny else (3.0, 7)
    if tiny and cut in (constrained, leader_does_not_hear, one_link_out):
        # These take seconds each, and the other cases are of the same kinds.
        report.times("partial partitions", [0.0], {})
        return
    trial = trial_of(5 if tiny else size)  # a tiny run uses one cluster for all cases
    found = [asyncio.run(trial.cut(cut, peace)) for _ in range(times)]
    figures: dict[str, Any] = {"times": times, "settling time ms": SETTLING_TIME * 1000}
    for name, values in (
        ("writes continue", [one.first for one in found]),
        ("... at all nodes that reach a majority", [one.all for one in found]),
        ("last ballot", [one.settled for one in found]),
        ("cutting took", [one.cutting for one in found]),
    ):
        figures[f"{name}: p50 ms"] = round(statistics.median(values) * 1000)
        figures[f"{name}: worst ms"] = round(max(values) * 1000)
    figures["changes of the leader: p50"] = statistics.median(one.leaders for one in found)
    figures["changes of the leader: most"] = max(one.leaders for one in found)
    figures["ballots raised: most"] = max(one.ballots for one in found)
    figures["last ballot after the settling time: times"] = sum(one.settled > SETTLING_TIME for one in found)
    report.times("partial partitions", (one.all for one in found), figures)
