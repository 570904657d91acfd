"""Each cell of the table of failures. The test plays the nodes a, b and c, and a call of each kind meets each failure at one."""

from concurrent.futures import Future
from typing import Any

import msgspec
import pytest

import paxos
from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError
from paxos.group.tasks.verdict import Verdict, judged, verdict_of
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Failure, Kind, Way
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.cluster_identity import Identity
from scripted_nodes import Net, Sent, outcome

# What the caller sees.   next: another node gets the call.   both: also, but the first one may still answer.   waits: it stays.
#   error: it ends with the node's error.   lost: it ends with OutcomeUnknown, or NotAvailable.   gone: it never ends.
# After ">", the next call goes to another node.
EXPECTED = """
              ELSEWHERE NOT_AT_LEADER OTHER_RELEASE TIME_OVER FINAL BROKEN SILENT NO_LEADER LATE   UNSENT
QUERY         next>     next>         next>         error>    error next>  both>  both>     lost>  -
COPY          next>     next>         next>         error>    error next>  waits> next>     lost>  -
LEFT          gone      gone          gone          gone      gone  gone>  waits  waits     gone   -
READ          next>     next>         error         error>    error next>  next>  next>     lost>  -
POLL          next>     next>         error         error>    error next>  next>  waits     lost>  -
WATCH         next>     next>         next>         error>    error next>  next>  waits     lost>  -
PINNED        error     error>        error         error     error lost>  waits  waits     lost>  -
MIXED_BATCH   error     error>        error         error     error lost>  waits> waits     lost>  next>
FIRST_ATTEMPT next>     next>         error         error>    error lost>  waits> waits     lost>  next>
ATTEMPT       next>     next>         error         error>    error lost>  lost>  waits     lost>  next>
REPEATABLE    next>     next>         error         error>    error lost>  lost>  lost>     lost>  next>
ONCE          next>     next>         error         error>    error lost>  waits> waits     lost>  next>
"""
HEAD, *ROWS = [line.split() for line in EXPECTED.strip().splitlines()]
CELLS = {(Kind[kind], Failure[name]): cell for kind, *cells in ROWS for name, cell in zip(HEAD, cells, strict=True)}
CHANGES = Kind.MIXED_BATCH, Kind.FIRST_ATTEMPT, Kind.ATTEMPT, Kind.REPEATABLE, Kind.ONCE


def begin(
    net: Net, name: str, kind: Kind = Kind.READ, timeout: float = 9, size: int = 0, way: Way = Way.OWN
) -> Future[Any]:
    net.link.begin(Call(done := Future(), TargetGroup(), name, timeout, (bytes(size),), kind, way=way))
    return done


def named(net: Net, name: str, after: float = 0) -> list[Sent]:
    return [sent for sent in net.requests(after) if sent.name == name]


def lead_at_c(net: Net) -> None:
    for _ in range(16):
        begin(net, "busy", way=Way.LEADER)
        for sent in net.requests():
            sent.answer(msgspec.json.encode(paxos.Leader(3, 1)))
    assert [sent.name for sent in net.requests()] in ([], ["NEXTLEADER"])


def test_each_cell_has_an_expectation() -> None:
    assert CELLS.keys() == {(kind, failure) for kind in Kind for failure in Failure}


@pytest.mark.parametrize(
    ("kind", "failure"), [cell for cell in CELLS if CELLS[cell] != "-"], ids=lambda each: each.name
)
def test_a_call_meets_a_failure(net: Net, kind: Kind, failure: Failure, monkeypatch: pytest.MonkeyPatch) -> None:
    net.connect("abc")
    net.nodes = {node: Identity("first", 1, node_id=id_) for id_, node in enumerate("abc", 1)}
    node, way = ("c", Way.LEADER) if failure is Failure.NOT_AT_LEADER else ("a", Way.OWN)
    error = {
        Failure.ELSEWHERE: paxos.DiskFull("full"),
        Failure.NOT_AT_LEADER: paxos.Overloaded("busy"),
        Failure.OTHER_RELEASE: paxos.VersionRefused("old"),
        Failure.TIME_OVER: judged(NotAvailable("no majority"), Verdict.AGAIN),
        Failure.FINAL: paxos.InvalidValue("bad"),
    }.get(failure)
    if way is Way.LEADER:
        lead_at_c(net)
    if failure is Failure.UNSENT:
        monkeypatch.setattr("paxos.remote.client._session.WRITE_WINDOW_BYTES", 1)
        begin(net, "fills the window", Kind.ONCE, size=5000)
    net.silent = "a" * (failure in (Failure.SILENT, Failure.UNSENT))
    net.cut_off = "a" * (failure is Failure.NO_LEADER)
    done = begin(net, "X", kind, 0.2 if failure is Failure.LATE else 9, 5000, way)
    first = named(net, "X")
    assert [sent.socket.node for sent in first] == [node] * (failure is not Failure.UNSENT)
    if error is not None:
        first[0].answer(error)
    elif failure is Failure.BROKEN:
        first[0].socket.abort()
    again = named(net, "X", 2.2 if net.silent else 1.2 if net.cut_off else 0.8 if failure is Failure.LATE else 0)
    assert node not in [sent.socket.node for sent in again]

    if done.done():
        lost = OutcomeUnknown if kind in CHANGES else NotAvailable
        seen = "error" if error is not None else "lost"
        assert (outcome(done), again) == (type(error) if error is not None else lost, [])
        repeats = Verdict.UNKNOWN if kind in CHANGES else Verdict.AGAIN
        assert verdict_of(done.exception()) is (repeats if error is None else verdict_of(error))
    else:
        if first and first[0].socket.open:
            first[0].answer(b"first")
        seen = ("both" if again else "waits") if done.done() else "next" if again else "gone"
        for sent in again:
            sent.answer(b"second")
        assert outcome(done) == {"next": b"second", "gone": "waits"}.get(seen, b"first")
    begin(net, "later", way=way)
    (later,) = named(net, "later")
    assert seen + ">" * (later.socket.node != node) == CELLS[kind, failure]


@pytest.mark.parametrize(("kind", "lost"), [(Kind.READ, NotAvailable), (Kind.ATTEMPT, OutcomeUnknown)])
def test_an_unexpected_error_is_final_and_may_have_come_at_any_step(net: Net, kind: Kind, lost: type) -> None:
    net.connect("ab")
    done = begin(net, "X", kind)
    net.request().answer(PaxosError("the node has raised KeyError()"))
    assert (outcome(done), verdict_of(done.exception()), net.requests()) == (lost, Verdict.FINAL, [])


@pytest.mark.parametrize(
    ("refusal", "after", "verdict"),
    [
        (NotAvailable("early"), 0, Verdict.ELSEWHERE),
        (NotAvailable("the node has waited for the group until the timeout"), 2, Verdict.AGAIN),
        (paxos.errors.NotHere("it is moving"), 0, Verdict.AGAIN),
        (judged(NotAvailable("expired"), Verdict.RENEW), 0, Verdict.RENEW),
        (judged(paxos.Overloaded("late"), Verdict.AGAIN), 0, Verdict.AGAIN),
        (paxos.Overloaded("hopeless"), 2, Verdict.FINAL),
    ],
    ids=str,
)
def test_the_verdict_of_the_last_refusal(net: Net, refusal: PaxosError, after: float, verdict: Verdict) -> None:
    net.connect()
    done = begin(net, "X", Kind.FIRST_ATTEMPT, 2)
    net.requests(after)[0].answer(refusal)
    assert (outcome(done), verdict_of(done.exception())) == (type(refusal), verdict)
