"""Each decision about the attempts of one write (rule 39). The test plays the link, so nothing waits."""

from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.errors import InvalidValue, NotAvailable, NotHere, OutcomeUnknown, Overloaded, PaxosError, ValueTooLarge
from paxos.group.calls._caller import Numbers
from paxos.group.tasks.completion import BatchRefused
from paxos.group.tasks.retry import FIRST_PAUSE_SECONDS
from paxos.remote.client.link import Call, ReportedLimits, TargetGroup
from paxos.remote.client.write_attempts import Attempts
from paxos.remote.rpc.replies import LIMITS, Limits

DEADLINE_SECONDS = 100.0
CACHED_BYTES, FRESH_BYTES = 1000, 2000
RETRIES, RENEWS, ENDS = "retries", "asks for new limits", "ends"


def limits(size: int = FRESH_BYTES, *, refused: bool = False) -> bytes:
    return LIMITS.pack(1000 * 10**9, 2000 * 10**9, size, 10, 10, refused)


def caused(error: PaxosError, cause: Exception) -> PaxosError:
    error.__cause__ = cause
    return error


def run(call: Coroutine[Any, Any, Any]) -> Any:
    with pytest.raises(StopIteration) as end:
        call.send(None)
    return end.value.value


class PlayedLink:
    """Ends each call at once with the next of ``replies``, and lets ``latency`` seconds pass."""

    def __init__(self, *replies: object, latency: float = 0.0) -> None:
        self.replies, self.latency, self.now = list(replies), latency, 0.0
        self.loop = SimpleNamespace(time=lambda: self.now)
        self.cluster_identity = SimpleNamespace(moves=0)
        self.numbers = Numbers()
        self.connected = True
        self.calls: list[Call] = []
        self.pauses: list[float] = []

    def reaches(self, group: TargetGroup) -> bool:
        return self.connected

    def begin(self, call: Call) -> None:
        self.calls.append(call)
        self.now += self.latency
        call.end(self.replies.pop(0))

    async def pause(self, seconds: float) -> None:
        self.pauses.append(seconds)

    def write(self, *, cached: bool = True, keyed: bool = False, is_rest: bool = False) -> Attempts:
        link: Any = self
        reported = ReportedLimits(Limits.of(limits(CACHED_BYTES)), 0.0, 0) if cached else None
        return Attempts(link, TargetGroup(reported=reported), DEADLINE_SECONDS, keyed, is_rest=is_rest)


def send(write: Attempts, rpc: str = "BATCH") -> Any:
    return run(write.send(rpc, (b"v",), 1))


def after_failed_attempt(write: Attempts) -> str:
    """Makes an attempt that fails, and returns what the write does then."""
    link: Any = write.link
    pauses = len(link.pauses)
    try:
        assert send(write) is None
    except PaxosError:
        return ENDS
    assert len(link.pauses) - pauses == (write.expiry is not None), "only a retry pauses"
    return RENEWS if write.expiry is None else RETRIES


def is_marked_as_begun(call: Call) -> bool:
    return type(call.arguments[0]) is bytes and call.arguments[0].endswith(b" begun")


# -- the expiry


@pytest.mark.parametrize(
    ("cached", "connected", "size"),
    [(True, True, CACHED_BYTES), (False, True, FRESH_BYTES), (True, False, FRESH_BYTES)],
)
def test_only_usable_limits_save_a_request(cached: bool, connected: bool, size: int) -> None:
    link = PlayedLink([limits()])
    link.connected = connected
    write = link.write(cached=cached)
    assert run(write.choose_expiry()).size == size
    assert write.expiry is not None
    assert [(call.name, call.changes) for call in link.calls] == [("LIMITS", False)] * (size == FRESH_BYTES)


def test_the_request_for_limits_is_retried_after_a_pause() -> None:
    link = PlayedLink(NotHere("elsewhere"), [limits()])
    assert run(link.write(cached=False).choose_expiry()).size == FRESH_BYTES
    assert link.pauses == [FIRST_PAUSE_SECONDS]


def test_an_early_refusal_of_the_request_for_limits_ends_the_write() -> None:
    with pytest.raises(NotAvailable):
        run(PlayedLink(NotAvailable("no"), [limits()]).write(cached=False).choose_expiry())


@pytest.mark.parametrize(("late_seconds", "is_sent"), [(0.2, True), (0.3, False)])
def test_a_write_whose_limits_arrive_long_after_its_deadline_is_refused(late_seconds: float, is_sent: bool) -> None:
    """Seed 460667841: each of the two requests had its own grace, and the write began 0.8 s after its timeout."""
    link = PlayedLink([limits()], [limits(), b"result"], latency=DEADLINE_SECONDS + late_seconds)
    write = link.write(cached=False)
    if is_sent:
        assert send(write) == [b"result"]
    else:
        with pytest.raises(NotAvailable, match="was not executed"):
            send(write)
    assert [call.name for call in link.calls] == ["LIMITS"] + ["BATCH"] * is_sent
    assert write.group.reported is not None, "the next write needs no request for the limits"


def test_a_retry_keeps_its_name_and_its_expiry() -> None:
    link = PlayedLink(OutcomeUnknown("lost"), [limits(), b"result"])
    write = link.write()
    name = write.name()
    assert send(write) is None
    link.now = DEADLINE_SECONDS + 1  # a new expiry would differ now
    assert (send(write), write.name()) == ([b"result"], name)
    first, second = link.calls
    assert (first.name, first.changes, first.arguments) == ("BATCH", True, (write.expiry, b"v"))
    assert second.arguments == (f"{first.arguments[0]!s} begun".encode(), b"v")


# -- one attempt


@pytest.mark.parametrize(
    ("is_rest", "doubt", "rpc", "marked"),
    [
        (False, False, "BATCH", False),
        (True, False, "BATCH", True),
        (False, True, "KEYED", True),
        (False, True, "ABANDON", False),
    ],
)
def test_a_write_that_is_half_done_says_so(is_rest: bool, doubt: bool, rpc: str, marked: bool) -> None:
    link = PlayedLink([limits(), b"result"])
    write = link.write(is_rest=is_rest)
    write.retry.doubt = doubt
    send(write, rpc)
    assert is_marked_as_begun(link.calls[0]) == marked


@pytest.mark.parametrize(("doubt", "error"), [(False, Overloaded), (True, OutcomeUnknown)])
def test_only_a_rest_is_not_sent_at_its_deadline(doubt: bool, error: type[PaxosError]) -> None:
    link = PlayedLink([limits(), b"result"])
    link.now = DEADLINE_SECONDS
    rest = link.write(is_rest=True)
    rest.retry.doubt = doubt
    with pytest.raises(error):
        send(rest)
    assert send(link.write()) == [b"result"]


@pytest.mark.parametrize(
    ("count", "refused", "error"),
    [
        (2, False, None),
        (3, False, None),
        (1, False, OutcomeUnknown),
        (4, False, OutcomeUnknown),
        (2, True, BatchRefused),
        (3, True, OutcomeUnknown),
    ],
)
def test_results_may_fit_an_earlier_attempt_but_a_refusal_may_not(count: int, refused: bool, error: Any) -> None:
    outcomes = [PaxosError(index) if refused else b"%d" % index for index in range(count)]
    attempt = PlayedLink([limits(refused=refused), *outcomes]).write().send("BATCH", (b"a", b"b"), 2, {3})
    if error is None:
        assert run(attempt) == outcomes
    else:
        with pytest.raises(error) as raised:
            run(attempt)
        assert error is OutcomeUnknown or list(raised.value.args) == outcomes


@pytest.mark.parametrize("fails", [False, True])
def test_an_adopted_attempt_takes_the_place_of_one_request(fails: bool) -> None:
    link = PlayedLink([limits(), b"second"])
    write = link.write()
    if fails:
        write.adopt_attempt(None, OutcomeUnknown("lost"))
    else:
        write.adopt_attempt([limits(), b"first"], None)
    assert (send(write), write.retry.doubt, link.calls) == (None if fails else [b"first"], fails, [])
    assert send(write) == [b"second"]


# -- after a failed attempt


@pytest.mark.parametrize(
    ("error", "latency", "expected"),
    [
        (NotAvailable("early"), 0.99, RENEWS),
        (NotAvailable("after half of the timeout"), 1, RETRIES),
        (Overloaded("early"), 0.99, ENDS),
        (Overloaded("after half of the timeout"), 1, RETRIES),
        (ValueTooLarge("early"), 0, RENEWS),
        (ValueTooLarge("late"), 1, RENEWS),
        (ValueTooLarge("at the deadline"), DEADLINE_SECONDS, ENDS),
        (InvalidValue("permanent"), 1, ENDS),
        (NotHere("elsewhere"), 0, RETRIES),
        (OutcomeUnknown("lost"), 0, RETRIES),
        (caused(NotAvailable("not sent"), ConnectionError()), 0, RETRIES),
        (caused(OutcomeUnknown("a known cause"), NotAvailable()), 0, RETRIES),
        (PaxosError("unexpected"), 0, ENDS),
    ],
    ids=repr,
)
def test_the_error_and_its_time_decide_what_follows(error: PaxosError, latency: float, expected: str) -> None:
    assert after_failed_attempt(PlayedLink(error, latency=latency).write()) == expected


def test_only_a_slow_attempt_doubles_the_timeout() -> None:
    link = PlayedLink(*[NotHere("elsewhere")] * 4)
    write = link.write()
    for latency in 0.5, 1, 1.5, 0:
        link.latency = latency
        send(write)
    assert [call.timeout for call in link.calls] == [2, 2, 4, 4]


def test_a_refusal_at_the_deadline_of_one_call_is_not_early() -> None:
    link = PlayedLink(OutcomeUnknown("lost"), NotAvailable("no leader in time"))
    write = link.write()
    write.span([0.1, DEADLINE_SECONDS])
    assert [after_failed_attempt(write) for _ in range(2)] == [RETRIES, RETRIES]
    assert link.calls[1].timeout == 0.1


def test_a_mixed_batch_ends_at_a_refusal_unless_it_is_in_doubt() -> None:
    link = PlayedLink(NotHere("elsewhere"), OutcomeUnknown("lost"), NotHere("elsewhere"))
    refused, in_doubt = link.write(), link.write()
    for write in refused, in_doubt:
        write.span([50, DEADLINE_SECONDS])
    assert (after_failed_attempt(refused), refused.mixed) == (ENDS, True)
    assert [after_failed_attempt(in_doubt) for _ in range(2)] == [RETRIES, RETRIES]


@pytest.mark.parametrize("error", [NotHere("elsewhere"), ValueTooLarge("large")], ids=repr)
def test_a_write_ends_when_its_client_has_changed_the_cluster(error: PaxosError) -> None:
    link = PlayedLink(error)
    write = link.write()
    run(write.choose_expiry())
    link.cluster_identity.moves = 1
    assert after_failed_attempt(write) == ENDS


def test_a_write_gets_new_limits_and_a_new_name_only_once() -> None:
    link = PlayedLink(ValueTooLarge("large"), [limits()], ValueTooLarge("large"))
    write = link.write()
    name = write.name()
    assert after_failed_attempt(write) == RENEWS
    assert write.name() != name
    assert after_failed_attempt(write) == ENDS
    assert [call.name for call in link.calls] == ["BATCH", "LIMITS", "BATCH"]


def test_a_write_in_doubt_gets_no_new_limits() -> None:
    write = PlayedLink(OutcomeUnknown("lost"), ValueTooLarge("large")).write()
    assert send(write) is None
    with pytest.raises(OutcomeUnknown):
        send(write)


# -- writes that take over calls


@pytest.mark.parametrize("is_rest", [False, True])
@pytest.mark.parametrize(("renewed", "expected"), [(False, RENEWS), (True, ENDS)])
def test_a_part_goes_on_where_its_write_is(is_rest: bool, renewed: bool, expected: str) -> None:
    link = PlayedLink(*([ValueTooLarge("large"), [limits()]] if renewed else []), ValueTooLarge("large"))
    write = link.write(is_rest=is_rest)
    if renewed:
        send(write)
    run(write.choose_expiry())
    part = write.for_part()
    assert (part.expiry, part.moves, part.retry.until) == (write.expiry, 0, DEADLINE_SECONDS)
    assert after_failed_attempt(part) == expected
    assert is_marked_as_begun(link.calls[-1]) == is_rest


@pytest.mark.parametrize("doubt", [False, True])
@pytest.mark.parametrize("keyed", [False, True])
def test_only_a_rest_with_keys_keeps_its_doubt_and_must_keep_its_expiry(keyed: bool, doubt: bool) -> None:
    link = PlayedLink(ValueTooLarge("large"))
    write = link.write(keyed=keyed)
    run(write.choose_expiry())
    write.retry.doubt = doubt
    rest = write.for_rest()
    assert (rest.expiry, rest.moves, rest.retry.doubt) == (write.expiry, 0, keyed and doubt)
    assert after_failed_attempt(rest) == (ENDS if keyed else RENEWS)
    assert is_marked_as_begun(link.calls[0])


def test_a_write_begins_afresh_in_another_group() -> None:
    write, other = PlayedLink().write(), TargetGroup("other")
    run(write.choose_expiry())
    fresh = write.for_group(other)
    assert (fresh.group, fresh.expiry, fresh.moves, fresh.retry.until) == (other, None, None, DEADLINE_SECONDS)
