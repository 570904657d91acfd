"""Checks the log of ``explore_write_sets``. It runs each call of a valid write set again, on plain objects.

- Each outcome and each read fits the order of the log, and so does the number of events. No node fails at a write set.
- A call runs at most once. It never runs after a refusal, or after its key has got another outcome.
- From the moment at which a call is sent, the steady time runs no faster than the true time. So no lease ends early.
- A timer runs once, in the first write set after its time, unless it pauses.
"""

from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from enum import StrEnum, auto
from types import SimpleNamespace
from typing import Any

import paxos
from model_checking.explore_votes import require
from model_checking.write_set_nodes import FULL_BYTES, ROW_BYTES, Desk, Overdrawn, act, run_timer, shown, timer_due
from paxos.group.system import records as r
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.key_table import LIFETIME_NS
from paxos.group.tasks.completion import FOREVER_NS
from paxos.native.engine.engine_events import NOT_AVAILABLE_CODE, RequestEnd
from paxos.typed.tables.applied_state import read_changes

_result = Desk.call("").method.result
NOT_RUN = AnswerCode.NOT_RUN
#: A command adds at most so many bytes to a write set, apart from its outcome and the padding of its row.
COMMAND_BYTES = 200


class Rare(StrEnum):
    """The states that the rules of split batches are about. The search counts the runs that reach each."""

    BATCH_SPLIT = auto()
    KEYS_SPLIT = auto()
    PROPOSE_SPLIT = auto()
    BATCH_OVERDUE = auto()
    KEYS_OVERDUE = auto()
    PROPOSE_OVERDUE = auto()
    SPLIT_IN_VOID_WRITE_SET = auto()
    REST_RUNS = auto()
    SPLIT_REPEATED = auto()
    SPLIT_REPEATED_SHORTER = auto()
    SPLIT_REPEATED_LONGER = auto()
    SPLIT_REPEATED_AFTER_EVICTION = auto()
    SPLIT_REPEATED_AFTER_CHECKPOINT = auto()
    DUPLICATE_KEY_NOT_RUN = auto()
    KEY_ABANDONED_AFTER_NOT_RUN = auto()
    EARLIER_ATTEMPT_RUNS_AFTER_NOT_RUN = auto()
    CALL_AFTER_FULL_TIMER = auto()
    CALL_BESIDE_SLOW_TIMER = auto()


@dataclass(slots=True, eq=False)
class Command:
    """This may take effect at most once, in whichever batches it travels."""

    verb: str
    #: The true time of its first attempt, in ns.
    sent: int
    key: bytes = b""
    #: The attempts that the caller has sent, without those that were refused.
    attempts: int = 0


@dataclass(slots=True, eq=False)
class Call:
    """A caller sends this, perhaps several times. ``head`` is None for ``propose``, and for the question for the time."""

    commands: list[Command]
    head: Any
    #: The true time of its first attempt, in ns.
    sent: int
    #: Further attempts leave out so many of the first commands.
    left_out: int = 0
    is_open: bool = True
    is_schema_step: bool = False
    is_rest: bool = False


@dataclass(slots=True, eq=False)
class Attempt:
    call: Call
    commands: list[Command]
    number: int
    #: The time that it has left when it reaches a leader.
    left_ns: int = FOREVER_NS
    is_overdue: bool = False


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
    page_bytes: int = 0

    draws: tuple[int, ...] = ()
    time: int = 0
    #: The steady time must stay so many ns behind the true time. Otherwise a lease could end while its caller relies on it.
    lag: int = 0
    #: The end and the length of the pause of the timer, in seconds.
    pause: tuple[float, float] = (0, 0)
    lifetime: int = LIFETIME_NS
    #: Whether the last write set had a timer, but no request. Only then may the next one leave out the timer.
    was_full_of_timers: bool = False
    outcomes: dict[Command, bytes] = field(default_factory=dict)
    #: The outcomes of each batch with a number, with NOT_RUN for its rest.
    batches: dict[Call, list[object]] = field(default_factory=dict)
    evicted: frozenset[Call] = frozenset()
    #: The last command that has run with each key, and the steady time until which the key must be kept.
    keys: dict[bytes, tuple[Command, int]] = field(default_factory=dict)
    #: The commands that must never run, because their keys have got another outcome.
    barred: frozenset[Command] = frozenset()
    #: The number of the last attempt in which a command with a key was not run.
    passed_over: dict[Command, int] = field(default_factory=dict)
    #: All copies share this.
    reached: set[Rare] = field(default_factory=set)

    def copy(self) -> Truth:
        new = copy(self)
        new.paxos, new.rows, new.outcomes, new.keys = copy(self.paxos), {**self.rows}, {**self.outcomes}, {**self.keys}
        new.batches, new.passed_over = {**self.batches}, {**self.passed_over}
        return new

    def note(self, state: Rare, is_reached: object = True) -> None:
        if is_reached:
            self.reached.add(state)

    def has_run(self, call: Call) -> bool:
        return all(each in self.outcomes for each in call.commands)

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

    def take_write_set(
        self, write_set: r.WriteSet, attempts: list[Attempt], answers: list[object], now: int, sent: list[Call]
    ) -> None:
        """Checks a valid write set for ``attempts`` that is chosen at the true time ``now``. ``sent`` are all calls so far."""
        require(write_set.steady / 1e9 >= self.paxos.steady and write_set.time >= self.time, "the time has gone back")
        require(write_set.steady + self.lag <= now, "the steady time runs too fast, so a lease may end early")
        require(len(write_set.requests) == len(attempts), "a write set lacks the receipts of its requests")
        self.paxos.steady, self.time = write_set.steady / 1e9, write_set.time
        kinds = [change.kind for change in read_changes(write_set.changes.get(0, b""))]
        # A leader that is not eligible takes only schema steps. An outdated one changes nothing.
        has_schema_step = write_set.seen is not None or any(each.call.is_schema_step for each in attempts)
        may_lack_timer = self.was_full_of_timers or (has_schema_step and "call" not in kinds)
        if "timer" in kinds or not may_lack_timer:
            self._take_timer(kinds.count("timer"))
        self.note(Rare.CALL_AFTER_FULL_TIMER, self.was_full_of_timers and "call" in kinds)
        self.note(Rare.CALL_BESIDE_SLOW_TIMER, self.page_bytes and "timer" in kinds and "call" in kinds)
        self.was_full_of_timers = "timer" in kinds and not attempts
        most_bytes = 0
        for attempt, request, answer in zip(attempts, write_set.requests, answers, strict=True):
            is_repeated = attempt.call in self.batches
            if attempt.commands:
                require(len(request.outcomes) == len(attempt.commands), "a write set lacks the outcome of a call")
                for command, outcome in zip(attempt.commands, request.outcomes, strict=True):
                    if isinstance(outcome, bytes):
                        self._take_run(attempt, command, outcome, write_set.steady)
                        most_bytes += COMMAND_BYTES + ROW_BYTES.get(command.verb, 0) + len(outcome)
                self._take_prefix(attempt, [*request.outcomes], may_be_full=most_bytes >= FULL_BYTES)
            self._take_answer(attempt, answer, write_set.steady, sent)
            if is_repeated and NOT_RUN in results_of(attempt, answer):
                self._note_repeated_split(attempt)
        if (due := timer_due(self)) is not None and not self.paxos.paused:
            latest = max(due, self.pause[0])
            require(
                write_set.due is not None and write_set.due <= latest * 1e9, "a write set does not announce its timer"
            )

    def _take_timer(self, runs: int) -> None:
        steady, due = self.paxos.steady, timer_due(self)
        may_run = not self.paxos.paused and self.pause[0] <= steady
        is_due = may_run and due is not None and due <= steady
        require(runs == is_due, "a timer has not run once at its time")
        if is_due and self.is_jammed:
            length = min(2 * self.pause[1] or 1, 300)
            self.pause = steady + length, length
        elif is_due:
            run_timer(self)
            self.pause = 0, 0
        elif may_run:
            self.pause = 0, 0  # a call has ended the backlog of a timer that had failed

    def _take_run(self, attempt: Attempt, command: Command, outcome: bytes, steady: int) -> None:
        require(command not in self.outcomes, "a call has run twice")
        require(command not in self.barred, "a call has run after its key had got another outcome")
        require(command.attempts, "a refused call has run")
        require(not attempt.is_overdue, "a call has begun after its deadline")
        self.outcomes[command], self.lag = outcome, max(self.lag, command.sent - steady)
        if command.key:
            require(self._owner(command.key, steady) is None, "a key has run twice within its lifetime")
            self.keys[command.key] = command, steady + self.lifetime
        verb = command.verb
        require(self._explains(verb, outcome), f"the order of the log does not explain the outcome of {verb}")
        self.note(Rare.REST_RUNS, attempt.call.is_rest)
        self.note(Rare.EARLIER_ATTEMPT_RUNS_AFTER_NOT_RUN, attempt.number < self.passed_over.get(command, 0))

    def _take_prefix(self, attempt: Attempt, outcomes: list[object], *, may_be_full: bool) -> None:
        """Checks where the leader has cut a request."""
        call, ran = attempt.call, [at for at, each in enumerate(outcomes) if isinstance(each, bytes)]
        if isinstance(call.head, r.Calls) and (ran or NOT_RUN in outcomes):
            require(call not in self.batches, "a batch has got a second prefix")
            self.batches[call] = outcomes
        if NOT_RUN not in outcomes:
            return
        require(all(at < outcomes.index(NOT_RUN) for at in ran), "a call has overtaken another of its batch")
        require(attempt.is_overdue or (ran and may_be_full), "a batch is cut without need")
        if call.head is None:
            self.note(Rare.PROPOSE_SPLIT if ran else Rare.PROPOSE_OVERDUE)
        elif isinstance(call.head, r.Calls):
            self.note(Rare.BATCH_SPLIT if ran else Rare.BATCH_OVERDUE)
        else:
            rest = [each for each, outcome in zip(attempt.commands, outcomes, strict=True) if outcome == NOT_RUN]
            self.passed_over |= dict.fromkeys(rest, attempt.number)
            self.note(Rare.KEYS_SPLIT if ran else Rare.KEYS_OVERDUE)
            self.note(Rare.DUPLICATE_KEY_NOT_RUN, len({each.key for each in rest}) < len(rest))

    def _note_repeated_split(self, attempt: Attempt) -> None:
        first = self.batches[attempt.call]
        self.note(Rare.SPLIT_REPEATED)
        self.note(Rare.SPLIT_REPEATED_SHORTER, len(attempt.commands) < len(first))
        self.note(Rare.SPLIT_REPEATED_LONGER, len(attempt.commands) > len(first))
        self.note(Rare.SPLIT_REPEATED_AFTER_EVICTION, attempt.call in self.evicted)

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

    def _owner(self, key: bytes, steady: int) -> Command | None:
        command, until = self.keys.get(key, (None, -1))
        return command if steady <= until else None

    def _take_answer(self, attempt: Attempt, answer: object, steady: int, sent: list[Call]) -> None:
        call, results = attempt.call, results_of(attempt, answer)
        # A caller would take a plain number, or a code in an answer that is DONE, for the result of its command.
        require(int not in map(type, results), "a code looks like a result")
        if isinstance(answer, Answer) and answer.code is AnswerCode.DONE and answer.result:
            require(AnswerCode not in map(type, results), "a code looks like a result")
        if AnswerCode.EXPIRED in results:
            require(steady > call.head.expiry or not call.is_open, "a call has expired early")
        if isinstance(call.head, r.Calls):
            self._take_batch_results(attempt, results)
        elif isinstance(call.head, r.KeyedCalls):
            require(len(results) == len(attempt.commands), "an answer differs from the log")
            for command, result in zip(attempt.commands, results, strict=True):
                self._take_key_result(command, result, steady)
        elif isinstance(call.head, r.AbandonKey):
            key = call.head.key
            self._take_key_result(Command("", call.sent, key), results[0], steady)
            if results == [AnswerCode.ABANDONED]:
                earlier = {
                    each for other in sent for each in other.commands if each.key == key and each.sent < call.sent
                }
                self.barred |= earlier
                self.note(Rare.KEY_ABANDONED_AFTER_NOT_RUN, earlier & self.passed_over.keys())
        elif call.commands:
            missing = None if attempt.is_overdue else NOT_RUN
            expected = [self.outcomes.get(each, missing) for each in call.commands]
            require(results == expected, "an answer differs from the log")

    def _take_batch_results(self, attempt: Attempt, results: list[object]) -> None:
        call = attempt.call
        if AnswerCode.ACKNOWLEDGED in results:
            require(not call.is_open, "the outcome of an open call is forgotten")
        elif AnswerCode.FULL in results or None in results:
            require(call not in self.batches, "a full table hides an outcome")
        elif AnswerCode.EXPIRED not in results:
            expected = self.batches.get(call)
            if call in self.evicted and NOT_RUN in expected:
                expected = [NOT_RUN if each == NOT_RUN else AnswerCode.NOT_KEPT for each in expected]
            elif call in self.evicted:  # its owner awaits only the shortest attempt, and all of that has run
                expected = [AnswerCode.NOT_KEPT] * len(attempt.commands)
            require(results == expected, "an answer differs from the log")

    def _take_key_result(self, command: Command, result: object, steady: int) -> None:
        if result is NOT_RUN:
            require(self._owner(command.key, steady) is None, '"not run" hides the outcome of a key')
        elif result in (AnswerCode.FULL, None):
            require(command not in self.outcomes, "a full table hides an outcome")
        elif result is AnswerCode.ABANDONED:
            require(self._owner(command.key, steady) is None, "a key is abandoned, although its call has run")
            self.barred |= {command}
        elif result is not AnswerCode.EXPIRED:
            first, _ = self.keys.get(command.key, (command, 0))
            require(result == self.outcomes.get(first), "an answer differs from the log")
            self.barred |= {command}


def results_of(attempt: Attempt, answer: object) -> list[object]:
    """Returns a result or a code for each command, or one for a request without commands. None: the attempt is refused."""
    if isinstance(answer, Answer):
        if answer.result is not None:
            return answer.result
        answer = answer.code
    elif answer == RequestEnd(NOT_AVAILABLE_CODE):
        answer = None
    elif isinstance(answer, RequestEnd) and answer.code == 0:
        return answer.results
    return [answer] * max(len(attempt.commands), 1)


def is_refusal(result: object) -> bool:
    """Whether a result says that this attempt of its command will never take effect."""
    return result in (None, AnswerCode.EXPIRED, AnswerCode.FULL, NOT_RUN)
