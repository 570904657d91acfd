"""Requests for membership changes at one node with a scripted engine: their cost, and their outcome."""

import concurrent.futures
import struct
from typing import Any

import pytest

import paxos
from nodes import table
from paxos.group.checkpoints.manifest import ZSTD, Manifest, ManifestEntry
from paxos.group.members import membership_changes as change_requests
from paxos.group.members.leadership import lease_not_chosen
from paxos.group.members.member_table import ChangeKind, MembershipChange
from paxos.group.members.membership_changes import MAX_CHANGES
from paxos.group.tasks.messages import ChangeDenied, ChangeDone, RequestChange, encode
from paxos.native.engine.engine_events import MembershipChanged, PeerMessage
from scripted_engine import MEMBERS, OutsiderEngine, drain, group

pytestmark = pytest.mark.slow

Future = concurrent.futures.Future
ADD = MembershipChange(ChangeKind.ADD, 9, address="h:9")


def request(g: Any, change: MembershipChange = ADD) -> Future[paxos.Members]:
    future: Future[paxos.Members] = Future()
    g.engine.runtime.cluster.changes.request(future, change, 10.0)
    return future


def deliver_an_event(g: Any, engine: OutsiderEngine) -> None:
    engine.events = [[MembershipChanged(0, 1)]]
    drain(g)


def carried(number: int, change: MembershipChange = ADD) -> PeerMessage:
    """A request of node 2, as it arrives."""
    message = RequestChange(number, 30_000, change.kind, False, change.node_id, change.other, change.address)
    return PeerMessage(0, 2, encode(message))


# ---- the cost of requests ----


def test_requests_that_arrive_together_are_validated_once(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = OutsiderEngine(table(*MEMBERS), False)
    engine.change_members = lambda change: None  # type: ignore[attr-defined]
    g = group(engine)
    deliver_an_event(g, engine)
    g.leadership.chosen(paxos.Leader(1, 1), 0)
    g.leadership.observe(1, True)
    validated: list[MembershipChange] = []
    monkeypatch.setattr(
        change_requests, "validate_change", lambda table, change, situation: validated.append(change) or table
    )
    engine.events = [[carried(number) for number in range(MAX_CHANGES + 10)]]
    drain(g)
    assert len(validated) == MAX_CHANGES, "each request once, and no more than are kept"
    engine.events = [[carried(5)]]
    drain(g)
    assert len(validated) == 2 * MAX_CHANGES, "a repeated request is kept"


@pytest.mark.long
def test_requests_above_the_limit_are_refused() -> None:
    engine = OutsiderEngine(table(*MEMBERS), False)
    g = group(engine)
    waiting = [request(g) for _ in range(MAX_CHANGES // 2)]
    deliver_an_event(g, engine)
    waiting += [request(g) for _ in range(MAX_CHANGES // 2)]
    with pytest.raises(paxos.Overloaded, match="1024 changes of the members"):
        request(g)
    waiting[0].cancel()
    deliver_an_event(g, engine)
    request(g)
    g.tasks.close(g.state.gone)


# ---- texts of other nodes ----


def answered(g: Any, engine: OutsiderEngine, cls: type[ChangeDone | ChangeDenied], *fields: Any) -> None:
    """Lets the leader, node 2, answer the first request of node 1."""
    g.leadership.chosen(paxos.Leader(2, 1), 0)
    engine.events = [[PeerMessage(0, 2, encode(cls((engine.restart_count << 32) + 1, *fields)))]]
    drain(g)


def test_no_text_of_another_node_has_control_characters(caplog: pytest.LogCaptureFixture) -> None:
    """They could forge lines of the log. test_resolver.py tests the refusal of a connection."""
    evil = "h\x1b[2J\nCRITICAL:1"
    engine = OutsiderEngine(table(*MEMBERS), False)
    engine.send = lambda node, data: True  # type: ignore[attr-defined]
    g = group(engine)
    future = request(g)
    deliver_an_event(g, engine)
    row = struct.pack("<IIQQQII", 9, 0, 9, 9, 0, 0, len(evil)) + evil.encode()
    answered(g, engine, ChangeDone, 0, table()[:4] + struct.pack("<I", 1) + table()[8:] + row)
    engine.events = [[carried(7, MembershipChange(ChangeKind.ADD, 9, address=evil))]]
    drain(g)
    assert len(caplog.messages) == 2
    assert not future.done()
    answered(g, engine, ChangeDenied, evil.encode())
    entry = ManifestEntry(1, evil, 1, 1 << 40, ZSTD, 0, (0,))
    said = [*caplog.messages, str(future.exception(0)), str(Manifest(1, 1, bytes(16), b"", (entry,)).inflated())]
    assert all(text.isprintable() for text in said), said


# ---- requests with an unknown outcome ----


def test_a_request_at_a_removed_node_has_an_unknown_outcome() -> None:
    engine = OutsiderEngine(table(*MEMBERS), False)
    g = group(engine)
    deliver_an_event(g, engine)
    future = request(g)
    deliver_an_event(g, engine)
    assert not future.done()
    engine.is_replaced, engine.members = True, table(*MEMBERS[1:])
    g.members.mark_changed()
    deliver_an_event(g, engine)
    with pytest.raises(
        paxos.OutcomeUnknown, match="removed from the cluster: ask another node for the outcome of adding node 9"
    ):
        future.result(0)
    with pytest.raises(paxos.NotAvailable, match="ask at another node"):  # certainly not begun
        request(g)


def test_closing_a_node_leaves_waiting_requests_with_unknown_outcome() -> None:
    g = group(OutsiderEngine(table(*MEMBERS), False))
    future = request(g)
    drain(g)
    lease: Future[None] = Future()
    g.leadership.wait(lease, paxos.Leader(1, 1), lambda leadership: False, lambda now: paxos.NotAvailable())
    g.tasks.close(g.state.gone)
    g.engine.runtime.tasks.close(g.state.gone)
    g.leadership.end()
    for each in (future, lease):
        with pytest.raises(paxos.OutcomeUnknown, match="may still happen"):
            each.result(0)
    with pytest.raises(paxos.NodeClosed):
        request(g)
    assert isinstance(lease_not_chosen(1.0), paxos.OutcomeUnknown)
