"""The delay of an event, and what subscribers cost. Three nodes and a client of a follower run in four processes."""

import contextlib
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import events, probes
from harness.events import TOPICS, Seats
from harness.nodes import NODES, STEP_SECONDS, Member, Nodes
from harness.report import Report

EACH_SEAT = [f"seats/{seat}/" for seat in range(TOPICS)]


class Cluster(NamedTuple):
    leader: Member
    follower: Member
    client: Member


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder: Path = tmp_path_factory.mktemp("events")
    serve = {number: {"serve": f"unix:{folder}/{number}.sock"} for number in range(1, NODES + 1)}
    with Nodes(folder, Seats, each=serve) as nodes:
        follower = nodes.members[nodes.follower()]
        with contextlib.closing(follower.client(serve[follower.node_id]["serve"])) as client:
            yield Cluster(nodes.members[nodes.leader()], follower, client)


def test_from_a_write_to_its_event(report: Report, cluster: Cluster, tiny: bool) -> None:
    """The reported time is that from the return of a write at the leader to its event at the client of a follower."""
    count = 3 if tiny else 200
    cluster.client.call(events.subscribe, prefixes=["seats/"], timed=True)
    returned = cluster.leader.call(events.write_slowly, count=count, pause=0.01)
    arrived = cluster.client.call(events.unsubscribe, events=count, timeout=STEP_SECONDS)["times"]
    delays = sorted(max(after - before, 1e-6) for before, after in zip(returned, arrived, strict=True))
    report.times("events", delays, {"p50_ms": 1e3 * delays[count // 2], "p99_ms": 1e3 * delays[count * 99 // 100]})


@pytest.mark.long
def test_idle_subscribers(report: Report, cluster: Cluster, tiny: bool) -> None:
    """1,000 subscribers wait at a follower, or at its client. The reported time is the processor time of both in a second."""

    def used(place: Member | None) -> float:
        if place is not None:
            place.call(events.subscribe, prefixes=EACH_SEAT)
        time.sleep(0 if tiny else 3)  # the checksums of earlier writes get their record
        before = [member.call(probes.usage) for member in cluster[1:]]
        time.sleep(0.02 if tiny else 6)
        pairs = list(zip(before, [member.call(probes.usage) for member in cluster[1:]], strict=True))
        if place is not None:
            place.call(events.unsubscribe, events=0, timeout=STEP_SECONDS)
        assert tiny or pairs[0][0]["log_writes"] == pairs[0][1]["log_writes"]
        return sum((b["cpu"] - a["cpu"]) / (b["at"] - a["at"]) for a, b in pairs)

    places = {"none": None, "at the node": cluster.follower, "at the client": cluster.client}
    rounds = [[used(place) for place in places.values()] for _ in range(1 if tiny else 3)]
    medians = map(statistics.median, zip(*rounds, strict=True))
    figures = {f"{name}: % of a core": 100 * median for name, median in zip(places, medians, strict=True)}
    report.times("events", [found[-1] for found in rounds], figures)


@pytest.mark.parametrize("place", ["follower", "client"])
@pytest.mark.long
def test_subscribers_of_one_topic(report: Report, cluster: Cluster, place: str, tiny: bool) -> None:
    """Each of 1,000 subscribers gets each event. The reported time is that of one event at one subscriber."""
    member: Member = getattr(cluster, place)
    count = 3 if tiny else 1000
    member.call(events.subscribe, prefixes=["seats/"] * TOPICS)
    began = time.monotonic()
    cluster.leader.call(events.write_slowly, count=count, pause=0)
    counts = member.call(events.unsubscribe, events=count * TOPICS, timeout=STEP_SECONDS)["counts"]
    seconds = (time.monotonic() - began) / (count * TOPICS)
    assert counts == [count] * TOPICS
    report.times("events", [seconds], {"deliveries_per_s": 1 / seconds})


@pytest.mark.long
@pytest.mark.parametrize("clients", [1, 100])
def test_writes_beside_subscribers(report: Report, cluster: Cluster, clients: int, tiny: bool) -> None:
    """1,000 subscribers have different topics. Either each write has an event for one of them, or none has."""

    def rate(place: Member | None, prefixes: list[str], emits: bool = True) -> float:
        if place is not None:
            place.call(events.subscribe, prefixes=prefixes)
        written = cluster.leader.call(events.write, clients=clients, seconds=0.02 if tiny else 2.0, emits=emits)
        if place is not None:
            expected = written["count"] if prefixes is EACH_SEAT else 0
            assert sum(place.call(events.unsubscribe, events=expected, timeout=STEP_SECONDS)["counts"]) == expected
        time.sleep(0 if tiny else 1.5)  # the node notices that the subscribers are gone
        return written["per_s"]

    loads = {
        "no subscribers": (None, []),
        "no events": (None, [], False),
        "other topics, at the leader": (cluster.leader, [f"rooms/{room}/" for room in range(TOPICS)]),
        "at the leader": (cluster.leader, EACH_SEAT),
        "at a follower": (cluster.follower, EACH_SEAT),
        "at a client": (cluster.client, EACH_SEAT),
    }
    rounds = [[rate(*load) for load in loads.values()] for _ in range(1 if tiny else 5)]
    medians = [*map(statistics.median, zip(*rounds, strict=True))]
    figures = {f"{name}: ratio": median / medians[0] for name, median in zip(loads, medians, strict=True)}
    report.times("events", [1 / found[-1] for found in rounds], {"writes_per_s": medians[0], **figures})
