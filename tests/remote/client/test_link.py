"""Which node a client asks, when it gives up, and what it says then. The test plays the nodes, in virtual time."""

import asyncio
import math
import ssl
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import paxos
from paxos.errors import AccessDenied, Applied, NodeClosed, NotAvailable, OutcomeUnknown, PaxosError
from paxos.group.tasks.subscriptions import ENDED
from paxos.remote.client._session import Call
from paxos.remote.client.backups import FetchedBackup
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.client.link_thread import LinkThread
from paxos.remote.client.remote import RemoteNode
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.replies import Raised
from scripted_nodes import DOWN, FIRST, RESTORED, Net, outcome


def begin(link: ClientLink, timeout: Any = 9.0, kind: Kind = Kind.READ, **more: Any) -> Future[Any]:
    link.begin(
        Call(done := Future(), more.pop("group", TargetGroup()), "X", timeout, more.pop("args", ()), kind, **more)
    )
    return done


# -- connecting


def test_the_pauses_between_rounds_grow_and_each_call_has_its_own_limit(net: Net) -> None:
    link = net.connect("abc")
    net.nodes = {"a": DOWN, "b": OSError("no route"), "c": ssl.SSLError(1, "bad")}
    net.nodes["c"].reason = "BAD"
    short, long = begin(link, 0.99), begin(link, 2)
    net.advance(0.98)
    assert not short.done()
    net.advance(0.03)
    assert "(a:1: Connection refused; b:1: no route; c:1: TLS has failed" in str(short.exception(0))
    net.nodes["c"] = FIRST
    sent = net.request(0.11)
    assert net.dialled == [(node, at) for at in (0, 20, 60, 140, 300, 620, 1120) for node in "abc"]
    assert (sent.timeout, sent.socket.keep_alive) == (0.88, (10, 5, 3))
    sent.answer(b"ok")
    net.advance(0.05)
    assert (outcome(long), net.idle(), link.dialer.all_reasons()[-17:]) == (b"ok", True, "no connection yet")


def test_each_step_of_authentication_gets_a_second_at_each_connection(net: Net) -> None:
    link = net.connect("ab", user="ada", password="secret")
    begin(link)
    silent = net.request()
    for node in "ba":
        ping = net.request(1 if node == "b" else 0)
        assert (ping.name, ping.args, ping.socket.node, net.requests(0.9)) == ("PING", [], node, [])
        ping.answer(None)
        auth = net.request()
        assert auth.args == [b"ada", b"secret"]
        net.advance(0.9)
        auth.answer(None)
        assert ("a:1: no answer" in link.dialer.all_reasons(), silent.socket.open) == (node == "b", False)
        net.request().socket.abort()
    net.request().socket.abort()
    assert net.request().name == "PING"
    assert len(link.router.waiting()) == 1  # a greeting goes to no other node


@pytest.mark.parametrize(("round_trip", "left_at"), [(0, 1000), (0.6, 2800)])
def test_the_time_for_tls_follows_the_distance(
    net: Net, monkeypatch: pytest.MonkeyPatch, round_trip: float, left_at: int
) -> None:
    monkeypatch.setattr("paxos.remote.rpc.user_credentials.UserCredentials.context", Mock())
    begin(net.connect("ab"))
    net.nodes["a"], net.handshake = None, round_trip
    assert [sent.socket.node for sent in net.requests(5)] == ["b"]
    assert (net.dialled, net.link.sockets()) == ([("a", 0), ("b", left_at)], net.sockets[1:])


def test_a_client_gives_up_early_only_while_all_nodes_deny_it(net: Net) -> None:
    done, denied = begin(net.connect("ab")), AccessDenied("wrong")
    for net.nodes in ({"a": denied, "b": NotAvailable("later")}, {"a": DOWN, "b": denied}):
        net.advance(1)
        assert not done.done()
    net.nodes["a"] = denied
    net.advance(1)
    assert (outcome(done), net.idle()) == (AccessDenied, True)


def test_a_refused_greeting_costs_no_time_on_a_clock_that_begins_at_zero(net: Net) -> None:
    net._now = 0.0
    begin(net.connect("ab"))
    net.nodes["a"] = NotAvailable("it starts")
    assert net.request().name == "X"


def test_a_foreign_cluster_is_logged_once_each_time(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    link = net.connect()
    for times in range(3):
        begin(link)
        net.advance(1)
        assert len(caplog.messages) == times
        net.nodes["a"] = FIRST
        (sent,) = net.requests(1)
        sent.answer(None)
        net.nodes["a"] = Identity("foreign")
        sent.socket.abort()
        net.advance()


def test_a_late_greeting_does_not_undo_the_name_of_the_cluster(net: Net) -> None:
    begin(net.connect())
    net.nodes["a"] = None
    hello = net.request()
    hello.socket.reply([0, msgspec.json.encode(FIRST)])
    hello.answer(msgspec.json.encode(Identity("")))
    assert (net.request().name, net.link.cluster_identity.cluster_token) == ("X", "first")


@pytest.mark.parametrize(("step_timeout", "step", "after_silence"), [(0, 1, 2), (3, 3, 3)])
def test_a_link_with_patience_waits_longer_but_tries_each_address_once(
    net: Net, step_timeout: int, step: int, after_silence: int
) -> None:
    link = net.connect("abc", step_timeout)
    net.nodes, net.handshake = {"a": FIRST, "b": None, "c": DOWN}, 60
    done = begin(net.inside(link.separate_link))
    net.advance()
    net.handshake = 0
    net.requests(step + after_silence + 0.01)
    assert net.dialled == [("a", 0), ("b", 1000 * step), ("c", 1000 * (step + after_silence))]
    assert outcome(done) == (NotAvailable if step_timeout else "waits")
    done = begin(link, 0.99)
    for seconds, expected in ((step_timeout + 1.48, "waits"), (0.03, NotAvailable)):
        net.advance(seconds)
        assert outcome(done) == expected


def test_a_connection_that_opens_after_the_end_of_its_link_is_closed(net: Net) -> None:
    (link := net.connect()).end()
    assert net.run_until_complete(link.dialer.reach("a:1")) is None
    assert [socket.open for socket in net.sockets] == [False]


def test_a_link_that_reaches_no_node_is_closed(net: Net) -> None:
    link, net.handshake = net.connect(), 60
    with pytest.raises(NotAvailable):
        net.run_until_complete(link.reached(0.1))
    assert (link.closed, asyncio.all_tasks(net)) == (True, set())


# -- calls


@pytest.mark.parametrize(
    ("nodes", "fault", "changes", "asked", "error"),
    [
        ("abc", NotAvailable, True, "abc", NotAvailable),
        ("a", NotAvailable, True, "a", NotAvailable),
        ("a", NodeClosed, True, "aaaaa", NodeClosed),
        ("abc", None, True, "a", OutcomeUnknown),
        ("abc", PaxosError, False, "a", NotAvailable),
        ("abc", PaxosError, True, "a", OutcomeUnknown),
        ("abc", Applied, False, "a", TypeError),
        ("abc", Applied, True, "a", Applied),
    ],
)
def test_the_nodes_that_get_a_call_after_a_fault(
    net: Net, nodes: str, fault: type | None, changes: bool, asked: str, error: type
) -> None:
    done = begin(net.connect(nodes), 4.9, kind=Kind.ONCE if changes else Kind.READ)
    for number, node in enumerate(asked):
        sent = net.request()
        assert (sent.socket.node, sent.timeout) == (node, round(4.9 - number, 1))
        net.advance(1)
        sent.answer(fault("the reason")) if fault else sent.socket.abort(OSError("the reason"))
    assert (net.requests(), outcome(done), "the reason" in str(done.exception())) == ([], error, True)
    assert sent.socket.open == (fault is not None and asked == "a")


def test_a_read_is_repeated_until_its_timeout_with_pauses_after_a_round(net: Net) -> None:
    done = begin(net.connect("ab"), 1.1)
    for node, pause in ("a", 0), ("b", 0), ("a", 0), ("b", 0.25), ("a", 0.25), ("b", 0.25), ("a", 0.25):
        (sent := net.request(pause)).socket.abort(OSError("the reason"))
        assert sent.socket.node == node
        net.advance()
    assert (sent.timeout, outcome(done), "the reason" in str(done.exception())) == (0.1, NotAvailable, True)


@pytest.mark.parametrize("fault", [None, NodeClosed])
def test_a_call_whose_timeout_is_for_each_step_gets_all_of_it_at_the_next_node(net: Net, fault: type | None) -> None:
    begin(net.connect("ab"), 2, hold=math.inf)
    (sent,) = net.requests(60)
    sent.answer(fault("closed")) if fault else sent.socket.abort()
    assert net.request().timeout == 2


# -- silent nodes


def query(link: ClientLink, timeout: float = 9.0) -> Future[Any]:
    link.begin(Call(done := Future(), TargetGroup(), "READ", timeout, (), Kind.QUERY))
    return done


def test_a_node_that_gives_signs_of_life_keeps_its_calls_and_an_idle_one_is_not_asked(net: Net) -> None:
    done = begin(link := net.connect("ab"))
    (sent,) = net.requests(4.5)
    sent.answer(b"ok")
    net.advance(10)
    begin(link)
    net.request()
    net.advance(0.9)
    assert (outcome(done), len(net.sockets), [round(at) for at in sent.socket.probes]) == (b"ok", 1, [1, 2, 3, 4])


def test_silence_moves_only_the_calls_that_are_safe_to_repeat(net: Net) -> None:
    link, net.silent = net.connect("ab"), "a"
    read, repeated = begin(link), begin(link, kind=Kind.REPEATABLE)
    once, stays = begin(link, kind=Kind.ONCE), begin(link, kind=Kind.PINNED)
    *_, sent_once, _ = net.requests(1.99)
    assert not any(each.done() for each in (read, repeated, once, stays))
    (moved,) = net.requests(0.15)
    moved.answer(b"moved")
    assert (moved.socket.node, len(sent_once.socket.probes), sent_once.socket.limit) == ("b", 1, 25)
    assert [*map(outcome, (read, repeated, once, stays))] == [b"moved", OutcomeUnknown, "waits", "waits"]
    sent_once.answer(b"late")
    assert (outcome(once), net.requests(8), outcome(stays)) == (b"late", [], NotAvailable)
    assert not sent_once.socket.open


def test_a_call_tries_each_node_that_is_cut_off_in_turn_and_polls_and_attempts_stay(net: Net) -> None:
    link, net.cut_off = net.connect("abc"), "abc"
    begin(link, kind=Kind.POLL), begin(link, kind=Kind.ATTEMPT), begin(link, args=("moves",))
    assert [sent.socket.node for sent in net.requests(3.9) if sent.args] == [*"abca"]
    assert [len(socket._wire.calls) for socket in net.sockets] == [2, 0, 0, 1]


def test_proposals_that_wait_for_the_window_go_to_the_next_node(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.remote.client._session.WRITE_WINDOW_BYTES", 1)
    link, net.silent = net.connect("ab"), "a"
    calls = [begin(link, kind=Kind.ONCE, args=(bytes(5000),)) for _ in range(2)]
    stays, moved = net.requests(3)
    for sent in stays, moved:
        sent.answer(sent.socket.node.encode())
    assert ([*map(outcome, calls)], round(moved.timeout)) == ([b"a", b"b"], 7)


def test_a_far_node_gets_a_round_trip_more(net: Net) -> None:
    link, net.silent, net.handshake = net.connect("ab"), "a", 0.3
    begin(link)
    net.advance(0.31)
    link.router.home.own.round_trip = 0.5
    assert len(net.requests(2.4)) == len(net.sockets) == 1
    assert net.requests(0.6)[0].socket.node == "b"


@pytest.mark.parametrize("first", ["a", "b"])
@pytest.mark.parametrize("answer", [b"slow", Raised.of(KeyError("slow"))], ids=["result", "exception"])
def test_a_slow_query_reaches_two_nodes_and_the_first_answer_counts(net: Net, first: str, answer: object) -> None:
    done, net.silent = query(net.connect("abc")), "abc"
    sent = {each.socket.node: each for each in net.requests(8)}
    assert [*sent] == ["a", "b"]
    sent.pop(first).answer(answer)
    sent.popitem()[1].answer(b"later")
    assert outcome(done) == (answer if answer == b"slow" else KeyError)


@pytest.mark.parametrize("fault", [None, NotAvailable, NodeClosed])
def test_a_fault_of_the_silent_node_leaves_the_query_at_the_next_one(net: Net, fault: type | None) -> None:
    done, net.silent = query(net.connect("abc")), "a"
    left, moved = net.requests(3)
    left.answer(fault("gone")) if fault else left.socket.abort()
    assert (net.requests(1), outcome(done)) == ([], "waits")
    moved.answer(b"ok")
    assert outcome(done) == b"ok"


def test_a_query_without_time_left_waits_for_the_answer_of_its_node(net: Net) -> None:
    done, net.silent = query(net.connect("ab"), 2), "a"
    (sent,) = net.requests(2.4)
    sent.answer(b"slow")
    assert outcome(done) == b"slow"


def test_calls_with_other_limits_outlive_the_one_that_leaves_a_silent_node(net: Net) -> None:
    link = net.connect("abc")
    calls = [begin(link, 0.99), begin(link, 1.99, kind=Kind.ONCE), begin(link, 0.99, hold=2), begin(link, 3)]
    first, _, held, long = net.requests()
    assert first.socket.writes == 3  # the greeting, the first call, and the others
    for seconds, ended in ((1.48, 0), (0.03, 1), (0.97, 1), (0.03, 2), (0.9, 2)):
        net.advance(seconds)
        assert sum(each.done() for each in calls) == ended
    begin(link)
    assert net.request().socket.node == "b"
    for sent in (first, held, long):
        assert sent.socket.open
        sent.answer(b"late")
    assert [*map(outcome, calls)] == [NotAvailable, OutcomeUnknown, b"late", b"late"]
    assert link.sockets() == net.sockets[1:]
    assert bool(link.router.own(""))


@pytest.mark.parametrize("end", ["silence", "refusal", "break"])
def test_calls_that_follow_another_stay_on_its_connection_and_speak_for_each_other(net: Net, end: str) -> None:
    link = net.connect("ab")
    link.begin(first := Call(Future(), TargetGroup(), "X", 1, (), Kind.POLL))
    net.request().answer(b"")
    quiet, plain = begin(link, 0.99, kind=Kind.POLL, on=first.session, hold=1), begin(link, 2.5)
    sent, other = net.requests(2)
    for follows, answer in ((first, b""), (first, paxos.Overloaded("no sign of life")), (None, b"")):
        begin(link, kind=Kind.POLL, on=follows and follows.session)
        net.request().answer(answer)
        net.advance(0.1)
    if end == "silence":
        net.advance(0.8)
        assert plain.done()
        net.advance(1.38)
    else:
        other.answer(None)
    assert not quiet.done()
    if end != "silence":
        sent.socket.abort() if end == "break" else sent.answer(NotAvailable("no leader"))
    assert (net.requests(0.03), outcome(quiet)) == ([], NotAvailable)
    assert outcome(begin(link, kind=Kind.POLL, on=first.session)) == NotAvailable


@pytest.mark.parametrize(
    "reply", [[2], [2, b"", 9], [2, b"", 0, b""], b"ab", PaxosError("odd"), AccessDenied("the user is gone")], ids=repr
)
def test_nothing_counts_after_a_reply_that_belongs_to_no_call(net: Net, reply: object) -> None:
    done = begin(net.connect(), kind=Kind.ONCE)
    (sent := net.request()).socket.reply(reply, [sent.number, b"ok"])
    net.advance()
    assert f"call: {reply if type(reply) is AccessDenied else 'this is not a node'}" in str(done.exception(0))


def test_a_refused_write_is_not_repeated_on_a_connection_that_has_just_ended(net: Net) -> None:
    link = net.connect("abc")
    begin(link)
    done = begin(link, kind=Kind.ONCE)
    read, write = net.requests(2)
    read.answer(NotAvailable("no leader"))
    net.request().socket.reply(paxos.Overloaded("too many clients"))
    write.answer(NotAvailable("no leader"))
    for sent in net.requests(0.1):
        sent.answer(b"ok")
    assert outcome(done) == b"ok"


def test_a_call_that_cannot_be_sent_fails_alone(net: Net) -> None:
    link = net.connect()
    with pytest.raises(TypeError, match="timeout='1'"):
        begin(link, "1")
    calls = [begin(link, args=(None,)), Future(), Future()]
    link.post(Mock(side_effect=TypeError), calls[1])
    link.collector.collect("bad", calls[2], Mock(side_effect=TypeError))
    link.collector.collect("good", Future(), lambda: begin(link))
    net.request()
    assert [*map(outcome, calls)] == [TypeError] * 3


def test_a_handle_keeps_the_first_group_that_has_answered_it(net: Net) -> None:
    link, group, later = net.connect(), TargetGroup("g"), TargetGroup("g")
    for id_, word in ((0, b"g"), (7, b"g"), (8, b"g 7"), (7, b"g 7")):
        begin(link, group=group)
        sent = net.request()
        assert sent.group == word
        sent.answer(None, id_)
    net.nodes["a"] = RESTORED
    sent.socket.abort()
    net.advance()
    calls = [
        begin(link, group=group),
        begin(link, moves=0),
        begin(link, moves=0, kind=Kind.ONCE),
        begin(link, group=later),
    ]
    net.request().answer(None, 9)
    assert [*map(outcome, calls)] == [paxos.UnknownGroup, NotAvailable, OutcomeUnknown, None]
    for each, expected in ((group, (7, 0)), (TargetGroup("g"), (9, 1))):
        later.pass_on([each])
        assert (each.id, each.moves) == expected


# -- the end


def test_close_ends_all_that_a_link_has_begun(net: Net) -> None:
    link, woken = net.connect("ab"), Mock()
    net.nodes["a"] = DOWN
    calls = [begin(link), begin(link, kind=Kind.ONCE)]
    net.advance()
    net.inside(link.separate_link).end()
    calls.append(begin(net.inside(link.separate_link)))
    net.advance()
    assert ([node for node, _ in net.dialled], link.sockets(), len(link._separate_links)) == ([*"abb"], net.sockets, 1)
    net.nodes["b"] = None
    calls.append(begin(net.inside(link.separate_link)))
    link.later(0, woken)
    link.later(60, woken)
    net.advance()
    calls.append(begin(link))  # it waits for the next write

    async def closed() -> None:
        before = net.time()
        await link.close()
        assert (link.sockets(), len(asyncio.all_tasks()), net.time()) == ([], 1, before)

    link.collector.collect("kind", Future(), woken)
    link.end()
    assert (woken.call_count, bool(link.router.own("")), any(each.open for each in net.sockets)) == (3, False, False)
    net.run_until_complete(closed())
    assert [*map(outcome, calls)] == [NotAvailable, OutcomeUnknown, NotAvailable, NodeClosed, NotAvailable]
    net.advance(0.05)
    assert (outcome(begin(link)), net.idle()) == (NodeClosed, True)
    with pytest.raises(NodeClosed):
        net.inside(link.separate_link)


def test_a_link_is_idle_when_only_watches_and_cancelled_calls_are_left(net: Net) -> None:
    link, idle = net.connect(), Mock()
    net.group().on_leader_change(print)
    link.collector.collect("kind", Future(), lambda: begin(link))
    link.when_idle(idle)
    _, sent = net.requests(1)
    begin(link).cancel()
    assert not idle.called
    sent.answer(None)
    net.advance(0.06)
    assert idle.call_count == 1


def test_threads_wake_the_loop_once_and_again_after_an_interruption(monkeypatch: pytest.MonkeyPatch) -> None:
    link = Mock(closed=False)
    monkeypatch.setattr("paxos.remote.client.link_thread.LoopThread", lambda _: Mock(run=lambda _: link))
    thread, wake = LinkThread(None), link.loop.call_soon_threadsafe
    wake.side_effect = [KeyboardInterrupt, RuntimeError, None, None, RuntimeError, KeyboardInterrupt]
    for error in (KeyboardInterrupt, RuntimeError):
        with pytest.raises(error):
            begin(thread)
    for link.closed in (False, True):
        calls = [begin(thread), begin(thread)]
        wake.call_args.args[0]()
        assert link.begin.call_count == 4
    thread.close()
    assert [*map(outcome, calls), outcome(begin(thread))] == [NodeClosed] * 3
    with pytest.raises(KeyboardInterrupt):
        begin(thread)


def test_an_interrupted_connect_leaves_no_task() -> None:
    async def connecting() -> None:
        tasks.append(asyncio.create_task(asyncio.Event().wait()))
        raise InterruptedError

    tasks: list[asyncio.Task[Any]] = []
    with pytest.raises(InterruptedError):
        LinkThread(connecting())
    assert tasks[0].cancelled()


# -- watches


def leader(version: int) -> bytes:
    return msgspec.json.encode(paxos.Leader(1, version))


def test_a_callback_hears_each_change_once_through_faults_and_a_restore(
    net: Net, caplog: pytest.LogCaptureFixture
) -> None:
    net.connect()
    stop, pause = net.group().on_leader_change(told := Mock(side_effect=ValueError)), 0.0
    for answer in (
        NotAvailable("no"),
        leader(0),
        leader(5),
        leader(5),
        *[paxos.Overloaded("no")] * 2,
        leader(4),
        leader(5),
    ):
        sent = net.request(pause)
        assert sent.timeout == 1
        sent.answer(answer)
        pause = 0.25 * (isinstance(answer, Exception) and b"null" in sent.args[0])  # a failure without news
        assert isinstance(answer, Exception) or net.sent[0].args == [b'{"known":[%b]}' % answer]
    net.nodes["a"] = RESTORED
    net.request().socket.abort()
    net.request().answer(leader(2))
    stop()
    net.request().answer(leader(3))
    assert [call.args[0] and call.args[0].version for call in told.mock_calls] == [0, 5, None, 5, None, 2]
    assert (net.requests(9), caplog.text.count("The client continues")) == ([], 6)
    caplog.clear()
    for answer in (paxos.UnknownGroup("dropped"), AccessDenied("no right")):
        net.group().on_leader_change(told)
        net.request().answer(leader(2))
        net.request().answer(answer)
    assert (net.requests(9), [each[-8:] for each in caplog.messages]) == ([], ["no right"])


@pytest.mark.parametrize(
    ("answer", "at_first", "later"),
    [
        (b"3", 3, 3),
        (b"7", 7, "waits"),
        (NotAvailable("not here"), NotAvailable, "waits"),
        (NodeClosed("it stops"), "waits", "waits"),
        (paxos.Overloaded("full"), "waits", "waits"),
        (paxos.UnknownGroup("dropped"), paxos.UnknownGroup, ENDED),
        (AccessDenied("no right"), AccessDenied, AccessDenied),
    ],
    ids=["new", "same", "refused", "closed", "full", "dropped", "denied"],
)
def test_an_iteration_bears_more_after_its_first_value(
    net: Net, answer: object, at_first: object, later: object
) -> None:
    node = RemoteNode(net.connect())
    for known, expected in ((object(), at_first), (7, later)):
        node.group_changes()(done := Future(), known)
        net.requests(2)[0].answer(answer)
        assert (len(net.requests(0.3)), outcome(done)) == (expected == "waits", expected)
    net.link.end()
    node.group_changes()(after := Future(), 7)
    net.advance()
    assert (outcome(done), outcome(after)) == (ENDED if later == "waits" else later, ENDED)


# -- backups


@pytest.mark.parametrize("end", [b"", NotAvailable("refused"), "break", "closed before"], ids=str)
@pytest.mark.parametrize("partial", [False, True])
def test_only_the_first_call_of_a_backup_goes_to_another_node(net: Net, end: object, partial: bool) -> None:
    def post(*arguments: Any) -> None:
        net.inside(link.post, *arguments)
        while sent := net.requests():
            asked.append(b" ".join([sent[0].socket.node.encode(), *sent[0].args[1:]]))
            sent[0].socket.abort() if (answer := answers.pop(0)) == "break" else sent[0].answer(answer)

    link, asked, answers = net.connect("ab"), [], [NotAvailable("refused"), b"abc", b"defg", end]
    FetchedBackup(unused := Mock(), Mock(), ("BEGIN", "PARTIAL")[: 1 + partial], 5.0).close()
    backup = FetchedBackup(post, check := Mock(), ("BEGIN", "PARTIAL")[: 1 + partial], 5.0)
    assert [backup.readable(), *map(backup.read, (2, 3, 2)), check.call_count] == [True, b"ab", b"cde", b"fg", 3]
    if end == "closed before":
        net.sockets[-1].abort()
        net.advance()
    if end == b"":
        assert backup.read(9) == backup.read(9) == b""
        backup.close()
    for text in ("incomplete", "was closed")[end == b"" :]:
        with pytest.raises(PaxosError, match=text):
            backup.read(9)
    first = b" BEGIN" + b" PARTIAL" * partial
    assert asked == [b"a" + first, b"b" + first] + [b"b NEXT"] * (1 if end == "closed before" else 2)
    assert (backup.closed, link.sockets(), unused.called) == (True, [], False)


@pytest.mark.parametrize("progress", [False, True])
@pytest.mark.parametrize("end", [[], [NotAvailable("as it is")]], ids=["silence", "error"])
def test_an_excerpt_tells_its_progress_and_ends_without_any(net: Net, progress: bool, end: list[object]) -> None:
    def post(*arguments: Any) -> None:
        net.inside(link.post, *arguments)
        for sent in net.requests() if answers else ():
            sent.answer(answers.pop(0))

    link, answers, told = net.connect(), [[1, 2], [2, 2], b"abc", *end], Mock()
    excerpt = FetchedBackup(post, Mock(), ("EXCERPT",), 5.0, 0, told if progress else None)
    assert (excerpt.read(3), [call.args for call in told.mock_calls]) == (b"abc", [(1, 2), (2, 2)] * progress)
    with pytest.raises(PaxosError, match="^as it is" if end else "no progress"):
        excerpt.read(1)


def test_only_a_partial_backup_says_so() -> None:
    node = RemoteNode(Mock())
    assert [node.open_backup(partial, 1)._args for partial in (False, True)] == [("BEGIN",), ("BEGIN", "PARTIAL")]
