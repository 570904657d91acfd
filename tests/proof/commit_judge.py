"""Judges the log of ``explore_commits``. It runs each call of a valid commit again, on plain objects."""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import paxos
from paxos.group.system import records as r
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.key_table import LIFETIME_NS
from paxos.native.engine.engine_events import NOT_AVAILABLE_CODE, RequestEnd
from paxos.typed.tables.applied_state import read_changes
from proof.commit_nodes import Desk, Overdrawn, act, shown
from proof.explore_votes import require

_result = Desk.call("").method.result


@dataclass(slots=True, eq=False)
class Call:
    """A caller sends this, perhaps several times. ``head`` is None for ``propose``, and for the question for the time."""

    verbs: list[str]
    head: Any
    #: The true time of its first attempt, in ns.
    sent: int
    key: bytes = b""
    #: The attempts that the caller has sent, without those that were refused.
    attempts: int = 0
    is_open: bool = True
    is_chore: bool = False


@dataclass
class Truth:
    """The state that a prefix of the log must give, and the promises that it has made."""

    # The fields of `Desk`.
    paxos: Any = field(default_factory=lambda: SimpleNamespace(epoch=0, quota=0, paused=False, steady=0.0))
    rows: dict[int, Any] = field(default_factory=dict)
    money: int = 0
    last: int = 1
    lease_end: float | None = None
    is_jammed: bool = False

    draws: tuple[int, ...] = ()
    time: int = 0
    #: The steady time must stay so many ns behind the true time. Otherwise a lease could end while its caller relies on it.
    lag: int = 0
    #: The end and the length of the pause of the timer, in seconds.
    pause: tuple[float, float] = (0, 0)
    lifetime: int = LIFETIME_NS
    outcomes: dict[Call, list[bytes]] = field(default_factory=dict)
    #: The last call that has run with each key, and the steady time until which the key must be kept.
    keys: dict[bytes, tuple[Call, int]] = field(default_factory=dict)
    #: The calls that must never run, because their keys have got another outcome.
    barred: frozenset[Call] = frozenset()

    def copy(self) -> Truth:
        new = copy(self)
        new.paxos, new.rows, new.outcomes, new.keys = copy(self.paxos), {**self.rows}, {**self.outcomes}, {**self.keys}
        return new

    def emit(self, topic: str, draw: int) -> None:
        require(draw not in self.draws, "two calls have got the same random number")
        self.draws += (draw,)

    def show(self) -> str:
        return shown(self, sorted(self.rows.values(), key=lambda row: row.at))

    def take_record(self, record: object) -> None:
        match record:
            case r.NewEpoch():
                self.paxos.epoch = max(self.paxos.epoch + 1, record.least)
                self.paxos.paused |= record.paused
            case r.Resume():
                self.paxos.paused, self.pause = False, (0, 0)
            case r.Quota():
                self.paxos.quota = record.size
            case r.Lifetime():
                self.lifetime = record.ns
            case r.ResetTime():
                self.time = 0

    def take_commit(
        self, commit: r.Commit, calls: list[Call], answers: list[object], now: int, sent: list[Call]
    ) -> None:
        """Judges a valid commit for ``calls`` that is chosen at the true time ``now``. ``sent`` are all calls so far."""
        require(commit.steady / 1e9 >= self.paxos.steady and commit.time >= self.time, "the time has gone back")
        require(commit.steady + self.lag <= now, "the steady time runs too fast, so a lease may end early")
        require(len(commit.requests) == len(calls), "a commit lacks the receipts of its requests")
        self.paxos.steady, self.time = commit.steady / 1e9, commit.time
        kinds = [change.kind for change in read_changes(commit.changes.get(0, b""))]
        has_chore = commit.seen is not None or any(call.is_chore for call in calls)  # an outdated one changes nothing
        if not has_chore or "timer" in kinds or "call" in kinds:  # a leader that is not able does only chores
            self._take_timer(kinds.count("timer"))
        for call, request, answer in zip(calls, commit.requests, answers, strict=True):
            if ran := [each for each in request.outcomes if isinstance(each, bytes)]:
                self._take_run(call, ran, commit.steady)
            self._take_answer(call, answer, commit.steady, sent)
        if self.lease_end is not None and not self.paxos.paused:
            latest = max(self.lease_end, self.pause[0])
            require(commit.due is not None and commit.due <= latest * 1e9, "a commit does not announce its timer")

    def _take_timer(self, runs: int) -> None:
        steady = self.paxos.steady
        may_run = not self.paxos.paused and self.pause[0] <= steady
        is_due = may_run and self.lease_end is not None and self.lease_end <= steady
        require(runs == is_due, "a timer has not run once at its time")
        if is_due and self.is_jammed:
            length = min(2 * self.pause[1] or 1, 300)
            self.pause = steady + length, length
        elif is_due:
            self.lease_end, self.pause = None, (0, 0)

    def _take_run(self, call: Call, outcomes: list[bytes], steady: int) -> None:
        require(call not in self.outcomes, "a call has run twice")
        require(call not in self.barred, "a call has run after its key had got another outcome")
        require(call.attempts, "a refused call has run")
        require(len(outcomes) == len(call.verbs), "a batch was split")
        self.outcomes[call], self.lag = outcomes, max(self.lag, call.sent - steady)
        if call.key:
            require(self._owner(call.key, steady) is None, "a key has run twice within its lifetime")
            self.keys[call.key] = call, steady + self.lifetime
        for verb, outcome in zip(call.verbs, outcomes, strict=True):
            require(self._explains(verb, outcome), f"the order of the log does not explain the outcome of {verb}")

    def _explains(self, verb: str, outcome: bytes) -> bool:
        try:
            draw, seen = _result(outcome)
        except Overdrawn:
            return self.money == 0
        except paxos.CommandFailed as error:
            return type(error.__cause__) is {"gamble": OSError, "huge": OverflowError}.get(verb)
        with suppress(Overdrawn):
            return verb != "huge" and act(self, verb, draw) == seen
        return False

    def _owner(self, key: bytes, steady: int) -> Call | None:
        call, until = self.keys.get(key, (None, -1))
        return call if steady <= until else None

    def _take_answer(self, call: Call, answer: Any, steady: int, sent: list[Call]) -> None:
        if call.head is None:
            results = answer.results if isinstance(answer, RequestEnd) else [answer]
            require(not call.verbs or results == self.outcomes[call], "an answer differs from the log")
        elif code_of(answer) is AnswerCode.EXPIRED:
            require(steady > call.head.expiry or not call.is_open, "a call has expired early")
        elif is_refusal(answer):
            require(call not in self.outcomes, "a full table hides an outcome")
        elif code_of(answer) is AnswerCode.ACKNOWLEDGED:
            require(not call.is_open, "the outcome of an open call is forgotten")
        elif code_of(answer) is AnswerCode.ABANDONED:
            require(self._owner(call.key, steady) is None, "a key is abandoned, although its call has run")
            earlier = (
                [call] if call.verbs else [each for each in sent if each.key == call.key and each.sent < call.sent]
            )
            self.barred |= {*earlier}
        else:
            first = self.keys[call.key][0] if call.key in self.keys else call
            require(first in self.outcomes and answer.result == self.outcomes[first], "an answer differs from the log")
            self.barred |= {call}


def code_of(answer: object) -> AnswerCode | None:
    """Returns the code of a batch, or that of its only key."""
    if not isinstance(answer, Answer):
        return None
    return answer.result[0] if answer.code is AnswerCode.NOT_KEPT else answer.code


def is_refusal(answer: object) -> bool:
    """Whether an answer says that its attempt will never take effect."""
    return answer == RequestEnd(NOT_AVAILABLE_CODE) or code_of(answer) in (AnswerCode.EXPIRED, AnswerCode.FULL)
