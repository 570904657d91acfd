"""Each decision of the retry loop (rules 18, 39 and 88). The test plays the attempts, so nothing waits."""

from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest

from paxos.errors import InvalidValue, NotAvailable, OutcomeUnknown, Overloaded, PartialOutcome, PaxosError
from paxos.group.calls._caller import Numbers, Ticket
from paxos.group.calls.deadlines import Deadlines
from paxos.group.calls.retry import RetriedWrite
from paxos.group.tasks.completion import BatchRefused, NotRun, complete
from paxos.group.tasks.retry import FIRST_PAUSE_SECONDS
from paxos.group.tasks.verdict import Verdict, judged, verdict_of

KEYS = pytest.mark.parametrize("has_keys", [False, True], ids=["no keys", "keys"])
DEADLINE_SECONDS = 100.0
ECHO = object()


def again() -> PaxosError:
    return judged(NotAvailable("the time of the attempt is over"), Verdict.AGAIN)


def outdated() -> PaxosError:
    return judged(NotAvailable("expired"), Verdict.RENEW)


def some(*outcomes: object) -> PaxosError:
    return PartialOutcome("some", list(outcomes))


@dataclass
class Attempt:
    values: bytes
    expiry: int
    number: int | None
    has_begun: bool


class Script:
    """A batch with one call for each letter, and the outcome of each attempt. An attempt takes a second."""

    def __init__(self, *replies: object, letters: bytes = b"a", has_keys: bool = False, most_calls: int = 9) -> None:
        self.replies, self.most_calls, self.now = list(replies), most_calls, 0.0
        self.values = [bytes([each]) for each in letters]
        self.keys = self.values if has_keys else None
        self.completions: list[Any] = [Future() for _ in letters]
        self.deadlines = [DEADLINE_SECONDS] * len(letters)
        self.numbers, self.expiries = Numbers(), count(1)
        self.attempts: list[Attempt] = []
        self.cancelled_in_flight: list[int] = []
        self.pauses: list[float] = []

    def set_result(self, results: list[object], /) -> None:
        self.set_results_at(range(len(results)), results)

    def set_results_at(self, indexes: Sequence[int], results: list[object], /) -> None:
        for at, result in zip(indexes, results, strict=True):
            complete(self.completions[at], result)

    def run(self) -> list[object]:
        """Returns the result of each call, or the class of its error."""
        Played(self).start()
        assert not self.replies
        _, number, watermark = self.numbers.name(self.numbers.open(lambda: bytes(16)))
        assert number == watermark, "a batch has kept its number"
        assert not self.numbers.has_cancelled("")
        waited_for = [each for each in self.completions if not each.cancelled()]
        return [each.result() if each.exception(0) is None else type(each.exception()) for each in waited_for]

    def sent(self, field: str) -> list[object]:
        return [getattr(each, field) for each in self.attempts]


class Played(RetriedWrite):
    def __init__(self, script: Script) -> None:
        self.script = script
        super().__init__(script, script.numbers, "", Deadlines(self.now, lambda *_: None), is_rest=False)

    def now(self) -> float:
        return self.script.now

    async def pause(self, seconds: float) -> None:
        self.script.pauses.append(seconds)

    async def choose_expiry(self) -> int:
        return next(self.script.expiries)

    def open_ticket(self) -> Ticket:
        return Ticket() if self.script.keys else self.script.numbers.open(lambda: bytes(16))

    async def attempt(self, values: list[bytes], keys: list[Any] | None) -> list[object]:
        script = self.script
        assert self.ticket is not None
        number = None if keys else script.numbers.name(self.ticket)[1]
        script.attempts.append(Attempt(b"".join(values), self.expiry, number, self.is_rest or self.retry.doubt))
        script.now += 1
        for at in script.cancelled_in_flight:
            script.completions[at].cancel()
        if isinstance(reply := script.replies.pop(0), Exception):
            raise reply
        return [*(reply if isinstance(reply, list) else values)]

    def verdict(self, error: BaseException) -> Verdict:
        return verdict_of(error)

    def advised_calls(self) -> int:
        return self.script.most_calls

    def owners(self) -> tuple[type, ...]:
        return ()

    def cuts(self) -> Sequence[Sequence[int]]:
        most = self.script.most_calls
        return [self.left[at : at + most] for at in range(0, len(self.left), most)] if len(self.left) > most else ()


@pytest.mark.parametrize("error", [again(), OutcomeUnknown("lost")], ids=repr)
def test_a_retry_keeps_its_name_and_its_expiry_and_the_pauses_double(error: PaxosError) -> None:
    script = Script(error, error, ECHO)
    assert script.run() == [b"a"]
    assert (script.sent("number"), script.sent("expiry")) == ([0] * 3, [1] * 3)
    assert script.sent("has_begun") == [False, *[isinstance(error, OutcomeUnknown)] * 2]
    assert script.pauses == [FIRST_PAUSE_SECONDS, 2 * FIRST_PAUSE_SECONDS]


@pytest.mark.parametrize("in_doubt", [False, True])
@pytest.mark.parametrize("error", [NotAvailable("everywhere"), Overloaded("full"), InvalidValue("bad")], ids=repr)
def test_a_final_refusal_counts_only_without_doubt(error: PaxosError, in_doubt: bool) -> None:
    script = Script(*[OutcomeUnknown("lost")] * in_doubt, error)
    assert script.run() == [OutcomeUnknown if in_doubt else type(error)]


def test_the_deadline_ends_the_attempts_but_allows_the_first() -> None:
    script = Script(again())
    script.now = DEADLINE_SECONDS
    assert script.run() == [NotAvailable]


@KEYS
def test_a_write_gets_a_new_expiry_and_a_new_name_only_once(has_keys: bool) -> None:
    script = Script(outdated(), some(outdated()) if has_keys else outdated(), has_keys=has_keys)
    assert script.run() == [NotAvailable]
    assert (script.sent("expiry"), script.sent("number"), script.pauses) == (
        [1, 2],
        [None] * 2 if has_keys else [0, 1],
        [],
    )


def test_a_write_in_doubt_or_without_time_gets_no_new_expiry() -> None:
    assert Script(OutcomeUnknown("lost"), outdated()).run() == [OutcomeUnknown]
    late = Script(outdated())
    late.now = DEADLINE_SECONDS - 1
    assert late.run() == [NotAvailable]


def test_the_parts_of_a_long_batch_share_its_expiry_but_not_its_name() -> None:
    script = Script(ECHO, outdated(), ECHO, letters=b"abc", most_calls=2)
    assert script.run() == [b"a", b"b", b"c"]
    assert script.attempts == [Attempt(b"ab", 1, 0, False), Attempt(b"c", 1, 1, False), Attempt(b"c", 2, 2, False)]


def test_a_mixed_batch_is_divided_at_a_refusal_unless_it_is_in_doubt() -> None:
    refused, in_doubt = (
        Script(again(), ECHO, ECHO, letters=b"abc"),
        Script(OutcomeUnknown(), again(), ECHO, letters=b"abc"),
    )
    for script in refused, in_doubt:
        script.deadlines[1] = 50
        assert script.run() == [b"a", b"b", b"c"]
    assert refused.attempts == [Attempt(b"abc", 1, 0, False), Attempt(b"b", 2, 1, False), Attempt(b"ac", 3, 2, False)]
    assert (in_doubt.sent("values"), in_doubt.sent("number")) == ([b"abc"] * 3, [0] * 3)


@pytest.mark.parametrize("applied", [b"abcd", b"acd", b"ad"])
def test_the_count_of_results_names_the_attempt(applied: bytes) -> None:
    """An overdue call and a refused one leave the batch."""
    refusal = BatchRefused(None, InvalidValue("bad"), None)
    results = [bytes([each]) for each in applied]
    script = Script(OutcomeUnknown(), OutcomeUnknown(), refusal, results, letters=b"abcd")
    script.deadlines[1] = 0.5
    assert script.run() == [b"a", OutcomeUnknown, OutcomeUnknown, b"d"]
    assert (script.sent("values"), script.sent("number")) == ([b"abcd", b"acd", b"acd", b"ad"], [0] * 4)


@KEYS
@pytest.mark.parametrize("in_doubt", [False, True])
def test_only_a_rest_with_keys_keeps_its_doubt_and_must_keep_its_expiry(has_keys: bool, in_doubt: bool) -> None:
    replies = [*[OutcomeUnknown()] * in_doubt, some(b"a", NotRun()), outdated(), *[ECHO] * (not has_keys)]
    script = Script(*replies, letters=b"ab", has_keys=has_keys)
    assert script.run() == [b"a", (OutcomeUnknown if in_doubt else NotAvailable) if has_keys else b"b"]
    assert script.attempts[1 + in_doubt] == Attempt(b"b", 1, None if has_keys else 1, True)


@KEYS
@pytest.mark.parametrize("in_doubt", [False, True])
def test_a_rest_is_not_sent_at_its_deadline(has_keys: bool, in_doubt: bool) -> None:
    script = Script(*[OutcomeUnknown()] * in_doubt, some(b"a", NotRun()), letters=b"ab", has_keys=has_keys)
    script.now = DEADLINE_SECONDS - 1 - in_doubt
    assert script.run() == [b"a", OutcomeUnknown if has_keys and in_doubt else Overloaded]


def test_only_the_keys_with_an_unknown_outcome_are_repeated() -> None:
    first = some(b"a", OutcomeUnknown(), Overloaded("full"), OutcomeUnknown())
    script = Script(first, some(b"b", Overloaded("full")), letters=b"abcd", has_keys=True)
    assert script.run() == [b"a", b"b", Overloaded, OutcomeUnknown]
    assert (script.sent("values"), script.sent("expiry")) == ([b"abcd", b"bd"], [1, 1])


@KEYS
@pytest.mark.parametrize(
    ("error", "repeated"), [(again(), b"b"), (OutcomeUnknown(), b"ab")], ids=["refused", "in doubt"]
)
def test_a_cancelled_call_is_repeated_only_in_doubt(error: PaxosError, repeated: bytes, has_keys: bool) -> None:
    """Later writes need its outcome (rule 97)."""
    script = Script(error, ECHO, letters=b"ab", has_keys=has_keys)
    script.cancelled_in_flight = [0]
    assert (script.run(), script.sent("values")) == ([b"b"], [b"ab", repeated])


def test_a_cancelled_key_in_doubt_stays_in_the_batch_for_which_later_writes_wait() -> None:
    script = Script(OutcomeUnknown(), some(b"a", NotRun(), NotRun()), ECHO, ECHO, letters=b"abc", has_keys=True)
    script.cancelled_in_flight = [1]
    assert (script.run(), script.sent("values")) == ([b"a", b"c"], [b"abc", b"abc", b"c", b"b"])


def test_only_the_unordered_calls_of_a_batch_pass_a_cancelled_write(monkeypatch: pytest.MonkeyPatch) -> None:
    class Renewing:
        _paxos_unordered = (b"b",)

    monkeypatch.setattr(Played, "owners", lambda _: [Renewing])
    script, cancelled = Script(ECHO, ECHO, letters=b"abc"), Future[Any]()
    cancelled.cancel()
    script.numbers.hold(ticket := Ticket(), [cancelled], "")
    Played(script).start()
    assert script.sent("values") == [b"b"]
    script.numbers.close(ticket)
    assert (script.sent("values"), [each.result(0) for each in script.completions]) == ([b"b", b"ac"], script.values)
