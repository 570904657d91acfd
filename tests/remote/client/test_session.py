"""A session gets calls, bytes and times from a script, and must give the right bytes, answers and failures."""

import math
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxos.errors import NotAvailable, OutcomeUnknown, UnknownGroup
from paxos.group.tasks.verdict import Verdict, verdict_of
from paxos.remote.client._session import PROBE_ID, Call, ClientSession
from paxos.remote.client.failures import Failure, Kind, Way
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc._packing import RequestHeader, header_text
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.replies import encode
from scripted_nodes import outcome


class Played(ClientSession):
    """A driver without a socket. Its node has the id 1."""

    def __init__(self, moves: int = 0) -> None:
        self.now, self.wire, self.failures = 0.0, hiredis.Reader(), list[tuple[Failure, Any]]()
        self.route = SimpleNamespace(seen=None, shown=None, requests=0, leader_id=1)
        super().__init__("node:1", lambda: self.now)
        self.begin(SimpleNamespace(write=self.wire.feed))
        self.accept(Identity("cluster", node_id=1), moves)

    def on_failure(self, call: Call, failure: Failure, reason: object) -> None:
        self.failures.append((failure, reason))

    def on_busy(self) -> None:
        """The script has the ticks."""

    on_end = on_busy

    def on_output(self) -> None:
        self.flush()

    def call(self, timeout: float = 9, kind: Kind = Kind.READ, at_leader: bool = False, **more: Any) -> Future[Any]:
        call = Call(done := Future(), more.pop("group", TargetGroup()), "X", timeout, (), kind, **more)
        call.aim(self.route, at_leader)
        self.send(call)
        return done

    def requests(self) -> list[list[bytes]]:
        return [*iter(self.wire.gets, False)]

    def receive(self, *replies: object) -> None:
        data = b"".join([each if isinstance(each, bytes) else encode(each) for each in replies])
        self.get_buffer(-1)[: len(data)] = data
        self.buffer_updated(len(data))

    def first_failure(self, script: dict[float, object], probes: bool = False) -> tuple[float, Failure] | None:
        """Ticks ten times a second for a minute. ``script`` has the reply that arrives at a time."""
        for tick in range(1, 601):
            self.now = tick / 10
            if self.now in script:
                self.receive(script[self.now])
            self.tick(probes)
            if self.failures:
                return self.now, self.failures[0][0]
        return None


SIGNS = dict.fromkeys(range(1, 61), 0)
ALIVE, CUT_OFF = [PROBE_ID, 1], [PROBE_ID, 0]


@pytest.mark.parametrize(
    ("options", "script", "late_at"),
    [
        ({}, {}, 2.5),
        ({}, SIGNS, 2.5),  # nothing extends the timeout of a caller
        ({"extension": 8}, {}, 2.5),
        ({"extension": 8}, {1: 0, 3: 0}, 5.5),
        ({"extension": 8}, SIGNS, 10.5),
        ({"extension": 8}, SIGNS | {4: 1}, 4),  # the node says that this attempt has stalled
        ({"extension": 8}, dict.fromkeys(SIGNS, ALIVE), 2.5),  # the answer to a probe shows no progress
        ({"hold": 3}, {}, 5.5),
        ({"hold": 3, "kind": Kind.POLL}, {4: b"*2\r\n:1\r\n$9\r\nhal"}, 9.5),
        ({"hold": math.inf}, {}, None),
    ],
)
def test_when_a_call_is_late(options: dict[str, Any], script: dict[float, object], late_at: float | None) -> None:
    (session := Played()).call(2, **options)
    assert session.first_failure(script) == (late_at and (late_at, Failure.LATE))


@pytest.mark.parametrize(
    ("script", "round_trip", "failure", "probes"),
    [
        ({}, 0, (2, Failure.SILENT), 1),
        ({}, 0.5, (2.5, Failure.SILENT), 1),
        ({1.5: ALIVE}, 0, (3.5, Failure.SILENT), 2),
        ({1.5: 0, 3: 0}, 0, (5, Failure.SILENT), 1),  # the answer to the probe may wait behind other bytes
        ({0.5: 0, 1.5: CUT_OFF}, 0, (1.5, Failure.NO_LEADER), 1),
        ({0.5: [1, b"ok"]}, 0, None, 0),
    ],
)
def test_when_a_node_is_silent(script: dict[float, object], round_trip: float, failure: object, probes: int) -> None:
    session = Played()
    session.round_trip = round_trip
    session.call(math.inf)
    assert session.first_failure(script, probes=True) == failure
    assert [words[3] for words in session.requests()] == [b"X"] + [b"PING"] * probes


def test_an_attempt_with_an_extension_learns_that_its_node_has_no_leader() -> None:
    (session := Played()).call(2, Kind.FIRST_ATTEMPT, extension=8)
    assert session.first_failure({1.1: CUT_OFF}, probes=True) == (1.1, Failure.NO_LEADER)


def test_a_call_stays_at_a_node_without_a_leader_for_its_last_second() -> None:
    (session := Played()).call(2)
    assert session.first_failure({1.1: CUT_OFF}, probes=True) == (2.5, Failure.LATE)


@pytest.mark.parametrize(
    ("kind", "leader", "failure"),
    [
        (Kind.ATTEMPT, 1, (4.5, Failure.LATE)),
        (Kind.QUERY, 1, (2, Failure.SILENT)),
        (Kind.ATTEMPT, 2, (0.1, Failure.BROKEN)),
    ],
)
def test_when_a_call_leaves_the_leader(kind: Kind, leader: int, failure: object) -> None:
    (session := Played()).call(4, kind, at_leader=True)
    session.route.leader_id = leader
    assert session.first_failure({}) == failure


@given(st.permutations(range(1, 5)), st.integers(1, 40))
def test_replies_come_in_any_order_and_in_any_pieces(numbers: list[int], piece: int) -> None:
    session = Played()
    calls = [session.call() for _ in numbers]
    data = b"".join([encode([number, b"%d" % number, 0, 0, number]) + encode(0) for number in numbers])
    for at in range(0, len(data), piece):
        session.receive(data[at : at + piece])
    assert ([*map(outcome, calls)], session.route.seen, session.tick(True)) == (
        [b"1", b"2", b"3", b"4"],
        (0, 0, 4),
        False,
    )


@pytest.mark.parametrize("verdict", list(Verdict)[1:])
def test_an_error_gets_the_verdict_of_its_header(verdict: Verdict) -> None:
    (session := Played()).call()
    session.receive([1, NotAvailable("no"), int(verdict)])
    assert verdict_of(session.failures[0][1]) is verdict


@pytest.mark.parametrize(
    ("way", "group_id", "moves", "after"),
    [
        (Way.STALE, 7, 0, (7, 50)),
        (Way.STALE, 0, 0, (7, 50)),
        (Way.SEEN, 7, 0, (7, 60)),
        (Way.OWN, 7, 0, None),
        (Way.STALE, 8, 0, None),
        (Way.STALE, 0, 1, None),
    ],
)
def test_a_position_holds_only_in_its_cluster_and_its_group(way: Way, group_id: int, moves: int, after: object) -> None:
    first, later = Played(), Played(moves)
    for number, (at_leader, instances) in enumerate([(True, 50), (False, 60), (True, 40)], 1):
        first.call(at_leader=at_leader, group=TargetGroup("g"))
        first.receive([number, b"ok", 0, 7, instances])
    later.route = first.route
    later.call(way=way, group=TargetGroup("g", group_id))
    assert RequestHeader(later.requests()[0][4]).after == after


def test_no_call_and_no_handle_of_an_earlier_cluster_is_sent() -> None:
    session = Played(moves=1)
    calls = [session.call(moves=0), session.call(kind=Kind.ATTEMPT, moves=0), session.call(group=TargetGroup("g", 7))]
    assert ([*map(outcome, calls)], session.requests()) == ([NotAvailable, OutcomeUnknown, UnknownGroup], [])
    assert {verdict_of(each.exception()) for each in calls} == {Verdict.FINAL}


def test_only_the_first_send_counts_as_a_request_for_the_leader() -> None:
    session = Played()
    (call := Call(Future(), TargetGroup(), "X", 1, (), Kind.QUERY, way=Way.LEADER)).aim(session.route, False)
    for _ in range(2):
        session.send(call)
        session.take(call)
    assert session.route.requests == 1


@given(st.integers(0, 1 << 32), st.none() | st.tuples(st.integers(0), st.integers(0)), st.booleans(), st.booleans())
def test_a_node_reads_each_field_of_a_header_and_skips_unknown_ones(
    group: int, after: Any, mixed: bool, begun: bool
) -> None:
    read = RequestHeader(header_text(2, 28, group, after, mixed, begun) + b" c=later  Z")
    assert (read.timeout, read.extension) == ((0, 30) if mixed else (2, 28))
    assert (read.group_id, read.after, read.mixed, read.begun) == (group, after, mixed, begun)


@pytest.mark.parametrize("text", [b"", b"soon", b"1 x", b"1 gseven", b"1 a7", b"1 a7:"])
def test_a_bad_header_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match=r"convert|invalid|unpack"):
        RequestHeader(text)
