"""The tentative state of a leader, and the commits that lead to it from the applied state (rules 86 and 88)."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from paxos.group.system import records as r
from paxos.group.system.answers import AnswerCode
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.system.machines import Machines
from paxos.group.system.timers import NEVER_SECONDS, due_ns, has_timers
from paxos.machine.context import CommitContext
from paxos.native.engine._timeline import times_after
from paxos.typed.commits._admission import Admission, Claims
from paxos.typed.commits.commit_applier import commits_of
from paxos.typed.commits.timers import Timers
from paxos.typed.outcomes import is_refusal, refusal_text
from paxos.typed.tentative import Tentative

#: The tentative state shares its blocks anew when so many bytes of them exist twice. Freeing more at once would hold up calls.
DIVERGED_BYTES: Final = 16 << 20
#: A commit begins no further call after its calls have made this many bytes, and none at all after its timers have made that
#: many. Both together leave room for the largest call; see :mod:`paxos.typed.tentative`. So no call fails for its neighbours.
FULL_BYTES: Final = 4 << 20
FULL_OF_TIMERS_BYTES: Final = 31 << 20
_DIVERGED: Final = attrgetter("diverged")


class PendingCommit(msgspec.Struct):
    """The leader keeps these facts about a commit until it is applied."""

    base: bytes
    id: bytes
    made_at: int
    """The reading of the leader's clock from which the times of the commit come, in ns."""
    ended_at: int
    size: int
    checksums: list[int]
    claims: Claims
    failures: dict[str, BaseException]
    """The first undeclared exception for each text such as "Bank.pay has raised KeyError"."""


class Branch:
    """Runs the class of this node on a copy of the applied state. Raises TypeError if its first state is too large.

    ``since`` is a reading of this node's clock in ns, from when it made or applied the last commit. Without ``runs_calls``, the
    branch does only chores. A commit needs one call of ``begin``, any number of ``run``, and one of ``end``.
    """

    __slots__ = (
        "_admission",
        "_context",
        "_failures",
        "_layouts",
        "_made_at",
        "_requests",
        "_running",
        "_seen",
        "_steady",
        "_system",
        "_time",
        "_timers",
        "_tip",
        "_view",
        "_wants_page",
        "calls_run",
        "is_over",
        "pending",
        "pending_bytes",
        "runs_calls",
        "states",
        "timers_bytes",
    )  # fmt: skip

    def __init__(self, machines: Machines, since: int, *, runs_calls: bool) -> None:
        system, agreed = machines.system, machines.agreed
        self._system, self._running, self.runs_calls = system, machines.running, runs_calls
        self._view = view = commits_of(system).view
        self._tip, self._made_at = system.commit_base, since
        self._steady, self._time = agreed.times.steady, agreed.times.time
        self._context = CommitContext(agreed.context)
        self._admission = Admission(system)
        self._failures: dict[str, BaseException] = {}
        self._requests: list[r.Answered] = []
        #: The commits that are made, but not applied yet.
        self.pending: deque[PendingCommit] = deque()
        self.pending_bytes = 0
        #: Whether the open commit is the last one. It then takes no further request.
        self.is_over = False
        #: The number of calls that this branch has run.
        self.calls_run = 0
        #: The bytes that the open commit had before its first call.
        self.timers_bytes = 0
        self._wants_page = False
        self._layouts: Mapping[int, bytes] = {}
        self._seen: r.ClassesSeen | None = None
        failed = self._failures.setdefault
        self.states: dict[int, Tentative] = {}
        self._timers: dict[int, Timers] = {}
        for id_, root in view.machines.items():
            kind = type(root) if runs_calls else None
            self.states[id_] = state = Tentative(root, kind, self._context, failed, self.size(), view.checksum)
            if kind is not None and has_timers(kind):
                self._timers[id_] = Timers(id_, state, self._context, self._running, agreed.pauses.get(id_, {}), failed)

    def end_with(self, seen: r.ClassesSeen, layouts: Mapping[int, bytes]) -> None:
        """Puts these into the open commit. The classes must then be loaded anew, so it is the last one."""
        self._seen, self._layouts, self.is_over = seen, layouts, True

    def retry_timers(self) -> None:
        for timers in self._timers.values():
            timers.retry()

    def is_broken(self) -> bool:
        """Whether something else was applied, so that all commits of this branch are void."""
        return self._system.commit_base != (self.pending[0].base if self.pending else self._tip)

    def wastes_memory(self) -> bool:
        """Whether so many blocks differ from those of the applied state that a new branch should share them again."""
        most: int = max(map(_DIVERGED, self.states.values()))
        return most > DIVERGED_BYTES

    def size(self) -> int:
        """Returns about the bytes of the open commit."""
        return sum([state.size for state in self.states.values()])

    def _share_limit(self, machine: int) -> int:
        """Call this before a state machine runs. Returns the bytes of the others, which count for the same limit."""
        if len(self.states) == 1:
            return 0
        others = self.size() - self.states[machine].size
        self.states[machine].leave_room(others)
        return others

    # -- one commit

    def begin(self, id_: bytes, now: int, wall: int, full_of_timers: bytes | None) -> None:
        """Lets the time pass, and runs the timers. ``now`` must be read after all requests of the commit have arrived.

        ``wall`` is the time that the clocks of a majority have reached, in ns since 1970, or 0.
        If the base is the commit ``full_of_timers``, the calls have their turn, and no timer runs.
        """
        self._steady, self._time = times_after(self._steady, self._time, now - self._made_at, wall)
        self._made_at = now
        self._context.begin(id_, self._time / 1e9, self._steady / 1e9)
        self.timers_bytes = 0
        if self._tip != full_of_timers and (self._wants_page or self._timers):
            if self._wants_page:
                self._do_page()
            for machine, timers in () if self.is_over else self._timers.items():
                self._share_limit(machine)
                timers.run()
            self.timers_bytes = self.size()

    def _do_page(self) -> None:
        self._wants_page, self._seen = False, self._system.agreed.classes_seen
        for machine, state in self.states.items():
            self._share_limit(machine)
            state.do_chores()

    def run(self, into: int, values: list[bytes], until: int | None) -> None:
        """Runs a prefix of a request, as far as its callers and keys allow. Raises ValueError if it is not valid.

        Only its first call may begin after the time ``until`` in ns. None: its deadline has passed, so no call runs.
        """
        record = r.decode(values[0]) if into in (r.SYSTEM_ID, r.CALLS_ID) else None
        if type(record) is r.Calls:
            calls = values[1:] or [record.value]
            refusal = self._admission.batch(record, self._steady)
            outcomes = self._run(record.machine, calls, until) if refusal is None else [refusal] * len(calls)
            answered = r.Answered(record.machine, values[0][: r.Calls.LAYOUT.size], outcomes)
        elif type(record) is r.KeyedCalls:
            answered = self._run_keyed(record, values, until)
        elif type(record) is r.AbandonKey:
            answered = r.Answered(0, values[0], [self._admission.abandon(record, self._steady)])
        elif type(record) is r.Stamp:
            answered = r.Answered(0, b"", [])
        elif type(record) is r.Chore:
            answered = self._take_chore(record)
        else:
            answered = r.Answered(into, b"", self._run(into, values, until))
        self._requests.append(answered)

    def _take_chore(self, chore: r.Chore) -> r.Answered:
        # The applied layouts are those of this branch, because it ends with a change of them.
        if chore.seen is None:
            self._wants_page = True  # for the next commit, because a page must come before the calls
        elif chore.basis == self._view.basis(self._system.agreed.classes_seen):
            self.end_with(chore.seen, chore.layouts)
        return r.Answered(0, b"", [])

    def _run_keyed(self, record: r.KeyedCalls, values: list[bytes], until: int | None) -> r.Answered:
        calls = values[1:] or [record.rest[r.KeyedCalls.CALL_BYTES :]]
        head_bytes = r.KeyedCalls.LAYOUT.size + r.KeyedCalls.CALL_BYTES * len(calls)
        if len(values[0]) < head_bytes:
            raise ValueError(f"a request has {len(calls)} calls, but fewer keys")
        refusals = self._admission.keyed(record, self._steady, len(calls))
        admitted = calls.copy()
        for at in reversed(refusals):
            del admitted[at]
        results = self._run(record.machine, admitted, until)
        outcomes: list[bytes | int | r.Refusal] = list(results)
        for at, refusal in refusals.items():
            outcomes.insert(at, refusal)
        if (results and results[-1] is AnswerCode.NOT_RUN) or any(map(is_refusal, results)):
            for at, outcome in enumerate(outcomes):
                if isinstance(outcome, bytes) and is_refusal(outcome):
                    outcomes[at] = r.Refusal(refusal_text(calls[at], outcome))
            self._admission.free_unused(record, outcomes)
        return r.Answered(record.machine, values[0][:head_bytes], outcomes)

    def _run(self, machine: int, calls: list[bytes], until: int | None) -> Sequence[bytes | int]:
        if machine not in self.states:
            raise ValueError(f"a request has calls for state machine {machine}, which this group does not have")
        if len(calls) > MOST_VALUES:
            raise ValueError(f"a request has {len(calls)} calls, but the limit is {MOST_VALUES}")
        if until is None:
            return [AnswerCode.NOT_RUN] * len(calls)
        full_bytes = self.timers_bytes + FULL_BYTES - self._share_limit(machine)
        outcomes = self.states[machine].run(self._running.track(machine, calls), until, full_bytes)
        self.calls_run += len(outcomes)
        if not_run := len(calls) - len(outcomes):
            return [*outcomes, *[AnswerCode.NOT_RUN] * not_run]
        return outcomes

    def end(self, now: int, work: r.Work) -> bytes:
        """Returns the bytes of the commit, and adds it to ``pending``."""
        first, pauses, changes, checksums = NEVER_SECONDS, {}, {}, []
        for machine, timers in self._timers.items():
            first = min(first, timers.due())
            if timers.pauses:
                pauses[machine] = dict(timers.pauses)
        due, seen = due_ns(first), self._seen
        if not self.runs_calls:
            due, pauses = self._system.agreed.due, self._system.agreed.pauses
        if seen is not None:
            self._seen = None
            if pauses and seen.leaders != self._system.agreed.classes_seen.leaders != ():
                due, pauses = 0, {}  # a new class may have mended a timer
            for machine, layout in self._layouts.items():
                self.states[machine].lay_out(layout)
        for machine, state in self.states.items():
            if data := state.take():
                changes[machine] = data
            checksums.append(state.checksum())
        base, self._tip = self._tip, self._context.commit_id
        requests, self._requests = self._requests, []
        commit = r.Commit(
            base, self._tip, self._steady, self._time, due, requests, changes, pauses, seen, work
        ).encode()
        claims, failures = self._admission.end_commit(), self._failures.copy()
        self._failures.clear()
        self.pending.append(
            PendingCommit(base, self._tip, self._made_at, now, len(commit), checksums, claims, failures)
        )
        self.pending_bytes += len(commit)
        return commit

    def confirm(self) -> bool:
        """Call this when the first pending commit was applied. Returns whether it has led to the expected rows."""
        commit, applied = self.pending.popleft(), self._view.states
        self.pending_bytes -= commit.size
        self._admission.release(commit.claims)
        return commit.checksums == [applied[id_].checksum() for id_ in self.states]
