"""The requests that the writes and reads of a client become. The test plays the node, in virtual time."""

import math
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from paxos.api.waiting import ThreadWaiter
from paxos.errors import Applied, InvalidValue, NotAvailable, OutcomeUnknown, PaxosError, ValueTooLarge
from paxos.group.tasks.completion import NotRun
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client import remote, writes
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.remote import RemoteGroup, RemoteNode
from paxos.remote.rpc._packing import packed_limits
from paxos.remote.rpc.replies import NAME, Raised
from scripted_nodes import RESTORED, Net, Sent, outcome

SECOND = 10**9
KEYS = pytest.mark.parametrize("keys", [False, True], ids=["no keys", "keys"])


class Echo(paxos.Replicated):
    @paxos.command
    def put(self, data: bytes) -> None: ...

    @paxos.query
    def get(self, data: bytes) -> None: ...


def limits(size: int = 10_000, values: int = 10, *, refused: bool = False) -> bytes:
    """The group's time is 1000 s, and keys live for 100 s."""
    return packed_limits(1000 * SECOND, 1100 * SECOND, size, values, values, refused)


def execute(group: RemoteGroup, *values: bytes, keys: bool = False, timeout: float = 20.0) -> list[Future[Any]]:
    calls: list[Future[Any]] = [Future() for _ in values]
    for done, value in zip(calls, values, strict=True):
        group.execute(done, value, b"key " + value if keys else None, timeout, None)
    return calls


def tell_limits(net: Net, *given: int) -> None:
    sent = net.request()
    assert sent.name == "LIMITS"
    sent.answer([limits(*given)])


def values_in(sent: Sent) -> list[bytes]:
    if sent.name == "BATCH":
        return sent.args[4:]
    values = sent.args[(len(sent.args) + 3) // 2 :]
    assert sent.args[3 : -len(values)] == [b"key " + value for value in values]
    return values


def echo(sent: Sent) -> None:
    sent.answer([limits(), *values_in(sent)])


@pytest.fixture
def group(net: Net) -> RemoteGroup:
    net.connect()
    return net.group()


def test_each_difference_keeps_calls_apart(net: Net) -> None:
    link, usual = net.connect(), {"group": TargetGroup("g"), "form": None, "owner": Echo, "timeout": 1.0, "machine": ""}
    others = [{"group": TargetGroup(*each)} for each in (("h", 0), ("g", 1), ("g", 2))]
    others += [{"owner": paxos.Replicated}, {"machine": 0}]
    for begin, own, more in (
        (writes.execute, {"value": b"v", "key": None}, [{"key": b"k"}, {"owner": None}]),
        (
            writes.read,
            {"query": b"v", "consistency": "stale", "staleness": ""},
            [{"consistency": "lease"}, {"staleness": 1.0}],
        ),
    ):
        for difference in [{}, *others, *more] * 2:
            begin(link, Future(), **usual | own | difference)
        for sent in net.requests() if begin is writes.execute else ():
            sent.answer([limits()])
        assert [sent.args.count(b"v") for sent in net.requests()] == [2] * 8


@pytest.mark.parametrize(
    ("keys", "size", "count", "lengths"),
    [
        (False, 25, 5, [5]),
        (False, 24, 5, [4, 1]),
        (False, 25, 2, [2, 2, 1]),
        (True, 360, 9, [5]),
        (True, 359, 9, [4, 1]),
        (True, 360, 3, [3, 2]),
        (True, 71, 9, [1] * 5),
    ],
)
def test_each_part_of_a_divided_batch_meets_a_broken_connection(
    net: Net, group: RemoteGroup, keys: bool, size: int, count: int, lengths: list[int]
) -> None:
    values = [b"%d" % number for number in range(5)]
    cancelled, *calls = execute(group, b"x", *values, keys=keys)
    cancelled.cancel()
    tell_limits(net, size, count)
    first = net.requests()
    assert [len(values_in(sent)) for sent in first] == lengths
    assert len({sent.args[3] for sent in first}) == len(lengths)
    first[0].socket.abort()
    again = net.requests(0.01)
    assert sorted(sent.args for sent in again) == sorted(sent.args for sent in first)
    for sent in again[::-1]:
        echo(sent)
    assert [*map(outcome, calls)] == values


@pytest.mark.parametrize(("size", "requests"), [(280, 1), (279, 2)])
def test_keys_take_room_in_a_batch(net: Net, group: RemoteGroup, size: int, requests: int) -> None:
    execute(group, b"a" * 100, b"b" * 100, keys=True)
    tell_limits(net, size, 2)
    assert len(net.requests()) == requests


@KEYS
@pytest.mark.parametrize("fault", [NotAvailable, OutcomeUnknown])
def test_a_patient_call_outlives_a_hasty_one_in_the_same_fault(
    net: Net, group: RemoteGroup, keys: bool, fault: type
) -> None:
    (hasty,) = execute(group, b"a", keys=keys, timeout=1)
    net.advance()
    (patient,) = execute(group, b"b", keys=keys, timeout=12)
    for sent in net.requests():
        sent.answer([limits()])
    short, long = net.requests(1.001)
    assert (short.timeout, long.timeout) == (1, 2)
    short.answer(fault("late"))
    long.answer(fault("late") if fault is OutcomeUnknown else judged(fault("late"), Verdict.AGAIN))
    begun = fault is OutcomeUnknown
    for pause, timeout, takes in ((0.005, 4, 1.9), (0.01, 4, 2.1), (0.02, 6.964, 0)):
        sent = net.request(pause)
        assert (sent.timeout, sent.args[0], sent.header.begun) == (timeout, long.args[0], begun)
        begun = True
        net.advance(takes)
        sent.answer(OutcomeUnknown("late")) if takes else echo(sent)
    assert (outcome(hasty), outcome(patient)) == (fault, b"b")


@pytest.mark.parametrize(
    ("call", "age", "timeout", "expiry"),
    [
        ("execute", 200, 5, 1215),
        ("execute", 0, -5, 1010),
        ("execute", 0, math.inf, 4600),
        ("many", 200, 5, 1215),
        ("keyed", 49, 5, 1064),
        ("keyed", 49, 500, 1100),
        ("keyed", 51, 5, None),
        ("abandon", 0, 500, 1100),
    ],
)
def test_the_expiry_counts_on_from_the_last_reply(
    net: Net, group: RemoteGroup, call: str, age: int, timeout: float, expiry: int | None
) -> None:
    execute(group, b"first")
    tell_limits(net)
    echo(net.request())
    net.advance(age)
    for cancelled in (True, False):
        done: Future[Any] = Future()
        assert not cancelled or done.cancel()
        if call == "many":
            group.execute_many(done, [b"a"], timeout, None)
        elif call == "abandon":
            group.abandon(done, b"k", timeout)
        else:
            group.execute(done, b"a", b"k" if call == "keyed" else None, timeout, None)
    sent = net.request()
    assert sent.args[:1] == ([] if expiry is None else [b"%d" % (expiry * SECOND)])
    assert sent.timeout == min(max(timeout, 0), 2)


@KEYS
@pytest.mark.parametrize("refusal", [ValueTooLarge, NotAvailable])
def test_a_refused_batch_asks_for_new_limits_once(net: Net, group: RemoteGroup, keys: bool, refusal: type) -> None:
    calls = execute(group, b"a", b"b", keys=keys)
    tell_limits(net)
    net.request().answer(judged(refusal("old limits"), Verdict.RENEW))
    tell_limits(net, 1000, 1)
    one, other = net.requests()
    one.answer(judged(refusal("again"), Verdict.RENEW))
    echo(other)
    assert ([*map(outcome, calls)], net.requests(1)) == ([refusal, b"b"], [])


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        ([NotAvailable("at once")], NotAvailable),
        ([PaxosError("a bug")], NotAvailable),
        ([[b"no limits"]], OutcomeUnknown),
        ([[limits()], paxos.Overloaded("at once")], paxos.Overloaded),
        ([[limits()], PaxosError("a bug")], OutcomeUnknown),
        ([[limits()], OutcomeUnknown("late"), ValueTooLarge("a smaller limit")], OutcomeUnknown),
        ([[limits()], [limits()]], OutcomeUnknown),
        ([[limits()], [limits(), b"one", b"too many"]], OutcomeUnknown),
        ([[limits()], [limits(refused=True), InvalidValue("bad")]], InvalidValue),
    ],
)
@pytest.mark.parametrize("many", [False, True])
def test_a_write_that_cannot_succeed_ends_and_frees_its_number(
    net: Net, group: RemoteGroup, answers: list[object], error: type, many: bool
) -> None:
    done: Future[Any] = Future()
    group.execute_many(done, [b"a"], 20, None) if many else group.execute(done, b"a", None, 20, None)
    for answer in answers:
        net.requests(0.01)[0].answer(answer)
    assert (outcome(done), net.requests(1)) == (error, [])
    execute(net.group(TargetGroup("other")), b"next")
    tell_limits(net)
    _, number, watermark = NAME.unpack(net.request().args[3])
    assert watermark == number


@pytest.mark.parametrize("applied", [0, 1, 2])
def test_any_attempt_of_a_shrinking_batch_may_be_the_applied_one(net: Net, group: RemoteGroup, applied: int) -> None:
    calls, attempts, bad = execute(group, b"a", b"b", b"c", b"d"), [], InvalidValue("bad")
    tell_limits(net)
    net.request().answer(OutcomeUnknown("late"))
    for errors in ([bad, None, None, None], [None, bad, None], None):
        attempts += net.requests(0.01)
        attempts[-1].answer([limits(refused=bool(errors)), *(errors or values_in(attempts[applied]))])
    assert [*map(outcome, calls)] == [OutcomeUnknown, b"b", OutcomeUnknown, b"d"]


def test_only_keys_without_a_final_outcome_are_sent_again(net: Net, group: RemoteGroup) -> None:
    *calls, cancelled = execute(group, b"a", b"b", b"c", b"d", b"e", keys=True)
    tell_limits(net)
    late, refused = OutcomeUnknown("late"), NotAvailable("expired")
    net.request().answer([limits(), b"a", refused, late, late, late])
    cancelled.cancel()
    sent = net.request(0.005)
    assert values_in(sent) == [b"c", b"d", b"e"], "later writes need the outcome of the cancelled call"
    sent.answer([limits(), InvalidValue("bad"), b"d", b"e"])
    assert [*map(outcome, calls)] == [b"a", NotAvailable, OutcomeUnknown, b"d"]
    (done,) = execute(group, b"f", keys=True)
    net.request().answer([limits(), refused])
    tell_limits(net)
    echo(net.request())
    assert (outcome(done), net.requests(1)) == (b"f", [])


def test_the_later_batches_of_execute_many_do_not_follow_a_move(net: Net, group: RemoteGroup) -> None:
    group.execute_many(done := Future(), [b"a", b"b", b"c", b"d", b"e"], 20, None)
    tell_limits(net, 1000, 2)
    net.request().answer([limits(), b"a", Applied("too large")])
    net.nodes["a"] = RESTORED
    net.request().socket.abort()
    assert net.requests(0.1) == []
    assert [*map(type, done.exception(0).outcomes)] == [bytes, Applied, OutcomeUnknown, OutcomeUnknown, NotAvailable]
    execute(group, b"new")
    tell_limits(net)


@pytest.mark.parametrize(
    ("answer", "alone"),
    [
        (ValueTooLarge("large"), True),
        (TypeError("odd"), True),
        (NotAvailable("no"), False),
        ([1], False),
        (bytes(256), False),
    ],
    ids=["too large", "one query", "all queries", "too few", "no list"],
)
def test_queries_are_asked_alone_only_if_one_of_them_may_be_the_cause(net: Net, answer: object, alone: bool) -> None:
    link, target, calls = net.connect(), TargetGroup(), [Future() for _ in range(257)]
    for number, done in enumerate(calls):
        writes.read(link, done, target, b"%d" % number, None, Echo, "stale", "", 1.0, "")
    full, rest = net.requests(0.4)
    for done in calls[2:256]:
        done.cancel()
    full.answer(answer)
    again = net.requests()
    assert [(sent.timeout, sent.args[5:]) for sent in again] == [(0.6, [b"0"]), (0.6, [b"1"])] * alone
    rest.socket.abort()
    for sent in net.requests():
        sent.answer(sent.args[5:])
    assert [*map(outcome, calls[:2]), outcome(calls[256])] == [*([b"0", b"1"] if alone else [NotAvailable] * 2), b"256"]


def test_new_handles_look_for_the_next_group_within_their_own_time(net: Net) -> None:
    net.connect()
    execute(net.group(TargetGroup("g")), b"first")
    net.request().answer([limits()], 1)
    echo(net.request())
    handles = [TargetGroup("g") for _ in range(4)]
    calls = [execute(net.group(each), b"a", timeout=time)[0] for each, time in zip(handles, (1, 8, 8, 9), strict=True)]
    calls.pop(1).cancel()
    net.request().answer(paxos.Overloaded("so each timeout gets its own request"))
    hasty, patient, last = net.requests(1)
    for sent in (hasty, patient):
        sent.answer(paxos.UnknownGroup("dropped"))
    net.request().answer([limits()], 2)
    echo(net.request())
    last.answer(paxos.UnknownGroup("dropped"))  # the client keeps what it has learned meanwhile
    echo(net.request())
    assert [*map(outcome, calls)] == [NotAvailable, b"a", b"a"]
    assert [each.id for each in handles] == [0, 0, 2, 2]
    for each in (TargetGroup("g", 2), TargetGroup("g", 1), handles[3]):
        execute(net.group(each), b"a")
    assert [(sent.group, sent.name) for sent in net.requests()] == [(b"g 2", "BATCH"), (b"g 1", "LIMITS")]
    execute(net.group(handles[3]), b"a")
    assert net.request().name == "BATCH"


@pytest.mark.parametrize("meanwhile", [False, True])
def test_the_exception_of_a_query_counts_only_for_the_group_of_its_handle(net: Net, meanwhile: bool) -> None:
    writes.read(net.connect(), done := Future(), handle := TargetGroup("g"), b"q", None, Echo, "stale", "", 0.1, "")
    sent = net.request()
    net.advance(0.2)
    handle.id = int(meanwhile)
    sent.answer(Raised.of(KeyError()), 2)
    assert (outcome(done), handle.id) == (("waits", 1) if meanwhile else (KeyError, 2))
    assert [(each.group, each.timeout) for each in net.requests()] == [(b"g 1", 0)] * meanwhile


CALLS = {
    "execute": lambda group, done, value: group.execute(done, value, None, 1, None),
    "execute_many": lambda group, done, value: group.execute_many(done, iter([b"", value]), 1, None),
    "propose": lambda group, done, value: group.propose(done, value, 1, None),
    "propose_many": lambda group, done, value: group.propose_many(done, iter([value]), 1, None),
    "read": lambda group, done, query: group.read(done, [query], True, "stale", 2, 1, None, False),
    "read_many": lambda group, done, query: group.read(done, iter([query]), False, "stale", 2, 1, None, False),
    "read with cursor": lambda group, done, query: group.read(done, [query], True, "stale", 2, 1, None, True),
}


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("call", CALLS)
def test_each_call_checks_its_size_and_knows_whether_it_may_be_repeated(
    net: Net, group: RemoteGroup, monkeypatch: pytest.MonkeyPatch, call: str, typed: bool
) -> None:
    right, wrong = (Echo.get, Echo.put) if "read" in call else (Echo.put, Echo.get)
    make = right if typed else bytes
    monkeypatch.setattr(remote, "MAX_VALUE_BYTES", len(right(b"a").data) if typed else 1)
    with pytest.raises(ValueTooLarge):
        CALLS[call](group, Future(), make(b"ab"))
    if typed:
        with pytest.raises(TypeError, match=r"is a (command|query)"):
            CALLS[call](group, Future(), wrong(b""))
    CALLS[call](group, done := Future(), make(b"a"))
    if "execute" in call:
        tell_limits(net)
    sent = net.request()
    assert (b"Echo" in sent.args, b"2.0" in sent.args) == (typed, "read" in call)
    sent.socket.abort()
    assert (len(net.requests(0.01)), outcome(done)) == ((0, OutcomeUnknown) if "propose" in call else (1, "waits"))


def test_many_values_count_with_their_lengths() -> None:
    assert remote._checked_size([b""] * 90_000)
    assert remote._checked_size([range(remote.MAX_VALUE_BYTES - 32), b"", b""])
    for values in ([b""] * 90_001, [range(remote.MAX_VALUE_BYTES - 31), b"", b""]):
        with pytest.raises(ValueTooLarge):
            remote._checked_size(values)


def test_bad_options_are_refused_before_anything_is_sent(net: Net) -> None:
    node = RemoteNode(net.connect())
    for call in (
        lambda: node.rpcs.status(Future(), math.nan),
        lambda: node.open_backup(False, math.nan),
        lambda: node.read(Future(), [b""], True, "fresh", None, 1, None, False),
    ):
        with pytest.raises(paxos.ConfigError):
            call()
    for timeout in (None, 3.0):
        group = paxos.Group(node, ThreadWaiter(Mock(), in_process=False))
        group.wait_ready(timeout).send(None)  # runs until the call waits
    assert [sent.timeout for sent in net.requests()] == [math.inf, 3]


def test_silence_ends_a_long_attempt_of_execute_but_not_the_first(net: Net) -> None:
    net.connect("ab")
    (first,) = execute(net.group(), b"a", keys=True)
    tell_limits(net)
    net.silent = "ab"
    (sent,) = net.requests(2.4)
    sent.answer([limits(), b"too large for a retry"])
    assert outcome(first) == b"too large for a retry"
    net.silent = ""
    execute(net.group(), b"b", keys=True)
    if (sent := net.request()).name == "LIMITS":
        sent.answer([limits()])
        sent = net.request()
    net.advance(1.5)
    sent.answer(OutcomeUnknown("late"))
    net.silent = "ab"
    second, third = net.requests(2.3)
    assert (second.timeout, third.socket.node != second.socket.node) == (4, True)


@pytest.mark.parametrize(("late_seconds", "is_sent"), [(0.2, True), (0.3, False)])
def test_a_write_whose_limits_arrive_long_after_its_deadline_is_refused(
    net: Net, group: RemoteGroup, late_seconds: float, is_sent: bool
) -> None:
    """Otherwise each of the two requests has its own grace."""
    (done,) = execute(group, b"a", timeout=1)
    (asked,) = net.requests(1 + late_seconds)
    asked.answer([limits()])
    assert (len(net.requests()), outcome(done)) == ((1, "waits") if is_sent else (0, NotAvailable))
    execute(group, b"b")
    assert net.request().name == "BATCH", "the next write needs no request for the limits"


@KEYS
@pytest.mark.parametrize("in_doubt", [False, True])
def test_an_attempt_is_withdrawn_once_when_all_its_callers_have_cancelled_unless_it_is_in_doubt(
    net: Net, group: RemoteGroup, keys: bool, in_doubt: bool
) -> None:
    for is_first in True, False:  # the second batch needs no request for the limits
        calls = execute(group, b"a", b"b", keys=keys)
        if is_first:
            tell_limits(net)
        if in_doubt:
            net.request().answer(OutcomeUnknown("late"))
        (sent,) = net.requests(0.01)
        for call in calls:
            assert not net.withdrawn
            call.cancel()
            net.advance(0.2)
        assert net.withdrawn == [sent.number] * (not in_doubt)
        sent.answer(paxos.Refused("cancelled"))
        net.withdrawn.clear()
        assert not net.requests(1)


def test_only_a_slow_attempt_doubles_the_timeout(net: Net, group: RemoteGroup) -> None:
    execute(group, b"a", timeout=100)
    tell_limits(net)
    sent, timeouts = net.request(), []
    for seconds, pause in (0.5, 0.005), (1.01, 0.01), (1.5, 0.02):
        net.advance(seconds)
        sent.answer(OutcomeUnknown("lost"))
        timeouts.append((sent := net.request(pause)).timeout)
    assert timeouts == [2, 4, 4]


@pytest.mark.parametrize(("count", "refused"), [(1, False), (4, False), (3, True)])
def test_results_must_fit_an_attempt_and_a_refusal_the_last_one(
    net: Net, group: RemoteGroup, count: int, refused: bool
) -> None:
    calls = execute(group, b"a", b"b", b"c")
    tell_limits(net)
    net.request().answer(OutcomeUnknown("late"))
    net.request(0.005).answer([limits(refused=True), InvalidValue("bad"), None, None])
    net.request().answer([limits(refused=refused), *[InvalidValue("bad") if refused else b"x"] * count])
    assert ([*map(outcome, calls)], net.requests(1)) == ([OutcomeUnknown] * 3, [])


@KEYS
def test_a_call_that_is_due_before_its_mixed_batch_is_sent_is_refused(net: Net, group: RemoteGroup, keys: bool) -> None:
    calls = [execute(group, b"%d" % time, keys=keys, timeout=time)[0] for time in (5, 1, 9)]
    (asked,) = net.requests(1.05)
    assert [*map(outcome, calls)] == ["waits", NotAvailable, "waits"]
    asked.answer([limits()])
    sent = net.request()
    assert values_in(sent) == [b"5", b"9"]
    assert int(sent.args[0]) == pytest.approx(1019 * SECOND)
    echo(sent)
    net.advance(0.1)
    assert [*map(outcome, calls)] == [b"5", NotAvailable, b"9"]
    assert net.idle()


@KEYS
def test_a_mixed_batch_in_doubt_stays_whole(net: Net, group: RemoteGroup, keys: bool) -> None:
    calls = [execute(group, b"%d" % time, keys=keys, timeout=time)[0] for time in (1, 9)]
    tell_limits(net)
    (first := net.request()).socket.abort()
    (second,) = net.requests(1.1)
    assert (second.args, second.header.begun) == (first.args, True)
    second.answer(paxos.Overloaded("full"))
    (third,) = net.requests(0.1)
    assert values_in(third) == [b"9"], "nobody waits for the other call (rule 64)"
    assert keys or third.args[:-1] == second.args[:-2]
    echo(third)
    assert [*map(outcome, calls)] == [OutcomeUnknown, b"9"]


def test_a_retry_without_an_overdue_call_takes_the_results_of_the_whole_batch(net: Net, group: RemoteGroup) -> None:
    calls = [execute(group, b"%d" % time, keys=False, timeout=time)[0] for time in (1, 9)]
    tell_limits(net)
    net.request().socket.abort()
    (second,) = net.requests(1.1)
    assert second.timeout <= 1
    second.answer(NotAvailable("no leader"))
    (third,) = net.requests(0.1)
    third.answer([limits(), b"first", b"second"])
    assert [*map(outcome, calls)] == [OutcomeUnknown, b"second"]


def test_keys_of_a_mixed_batch_go_on_beside_a_bad_value(net: Net, group: RemoteGroup) -> None:
    calls = [execute(group, b"%d" % time, keys=True, timeout=time)[0] for time in (1, 9)]
    tell_limits(net)
    net.request().answer([limits(), InvalidValue("bad"), NotRun()])
    echo(net.request())
    assert [*map(outcome, calls)] == [InvalidValue, b"9"]


def test_the_error_of_one_query_does_not_end_a_neighbour_with_a_shorter_timeout(net: Net) -> None:
    link, calls = net.connect(), {time: Future[Any]() for time in (1, 9)}
    for time, done in calls.items():
        writes.read(link, done, TargetGroup(), b"%d" % time, None, Echo, "lease", "", time, "")
    net.request().answer(ValueTooLarge("an answer is too large"))
    short, long = net.requests(0.01)
    short.answer([b"small"])
    long.answer(ValueTooLarge("an answer is too large"))
    assert [*map(outcome, calls.values())] == [b"small", ValueTooLarge]


@pytest.mark.parametrize("times", [(1, 9), (9, 1)])
def test_queries_with_different_timeouts_share_a_request(net: Net, times: tuple[int, int]) -> None:
    link, calls = net.connect(), {time: Future[Any]() for time in times}
    for time, done in calls.items():
        writes.read(link, done, TargetGroup(), b"q", None, Echo, "lease", "", time, "")
    (sent,) = net.requests(0.99)
    assert (sent.timeout, outcome(calls[1])) == (1, "waits")  # after that time, the client tries another node
    net.advance(0.01)
    sent.answer(NotAvailable("no majority"))
    (sent,) = net.requests(0.01)
    assert (round(sent.timeout), outcome(calls[1])) == (8, NotAvailable)
    sent.answer([9])
    assert outcome(calls[9]) == 9
