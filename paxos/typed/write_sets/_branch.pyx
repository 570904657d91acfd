# cython: language_level=3, binding=False
"""The tentative state of a leader, and the write sets that lead to it from the applied state. See the stub _branch.pyi."""
cimport cython
from paxos.native.engine._call_head cimport CALLS, SYSTEM, CallHead, call_head_read
from paxos.native.engine._running cimport RunningCall
from paxos.typed.write_sets._admission cimport Admission
from paxos.typed.tables._journal cimport Journal

from paxos.group.system import records as r
from paxos.group.system.answers import AnswerCode
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.system.timers import NEVER_SECONDS, due_ns, has_timers
from paxos.machine.context import WriteSetContext
from paxos.native.engine._timeline import times_after
from paxos.typed.write_sets._write_set_applier import write_sets_of
from paxos.typed.write_sets.timers import Timers
from paxos.typed.outcomes import is_refusal, refusal_text
from paxos.typed.tentative import Tentative

# The tentative state shares its blocks anew when so many bytes of them exist twice. Freeing more at once would hold up calls.
DIVERGED_BYTES = 16 << 20
# A write set begins no further call after its calls have made this many bytes, and none at all after its timers have made that
# many. Both together leave space for the largest call; see typed/tentative.py. So no call fails for its neighbours.
FULL_BYTES = 4 << 20
FULL_OF_TIMERS_BYTES = 31 << 20
cdef object Answered = r.Answered, WriteSet = r.WriteSet


@cython.final
cdef class PendingWriteSet:
    """See the stub _branch.pyi."""


cdef class Branch:
    """See the stub _branch.pyi."""

    def __init__(self, machines, since, *, bint runs_calls):
        system, agreed = machines.system, machines.agreed
        self._system, self._running, self.runs_calls = system, machines.running, runs_calls
        self._view = view = write_sets_of(system).view
        self._tip, self._made_at = system.write_set_base, since
        self._steady, self._time = agreed.times.steady, agreed.times.time
        self._context = WriteSetContext(agreed.context)
        self._admission = Admission(system)
        self._failures, self._requests, self.pending, self._layouts = {}, [], [], {}
        self.states, self._journals, self._timers = {}, [], {}
        failed = self._failures.setdefault
        for id_, root in view.machines.items():
            machine_class = type(root) if runs_calls else None
            self.states[id_] = state = Tentative(root, machine_class, self._context, failed, self.size(), view.checksum)
            self._journals.append(<Journal?>state.journal)
            if machine_class is not None and has_timers(machine_class):
                self._timers[id_] = Timers(id_, state, self._context, self._running, agreed.pauses.get(id_, {}), failed)

    cpdef end_with(self, seen, layouts):
        self._seen, self._layouts, self.is_over = seen, layouts, True

    def retry_timers(self):
        for timers in self._timers.values():
            timers.retry()

    cdef bint is_broken(self) except -1:
        """Whether something else was applied, so that all write sets of this branch are void."""
        return self._system.write_set_base != ((<PendingWriteSet>self.pending[0]).base if self.pending else self._tip)

    cdef bint wastes_memory(self) except -1:
        """Whether so many blocks differ from those of the applied state that a new branch should share them again."""
        for journal in self._journals:
            if journal.diverged > DIVERGED_BYTES:
                return True
        return False

    cdef Py_ssize_t size(self) except -1:
        """Returns about the bytes of the open write set."""
        cdef Py_ssize_t size = 0
        for journal in self._journals:
            size += (<Journal>journal).size
        return size

    cdef Py_ssize_t _share_limit(self, machine) except -1:
        """Call this before a state machine runs. Returns the bytes of the others, which count for the same limit."""
        if len(self.states) == 1:
            return 0
        others = self.size() - self.states[machine].journal.size
        self.states[machine].reserve_for_others(others)
        return others

    # -- one write set

    cdef begin(self, bytes id_, now, wall, bytes full_of_timers):
        """Lets the time pass, and runs the timers. ``now`` must be read after all requests of the write set have arrived.

        ``wall`` is the time that the clocks of a majority have reached, in ns since 1970, or 0.
        If the base is the write set ``full_of_timers``, the calls have their turn, and no timer runs.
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

    def _do_page(self):
        self._wants_page, self._seen = False, self._system.agreed.classes_seen
        for machine, state in self.states.items():
            self._share_limit(machine)
            state.do_backfill_page()

    cpdef run(self, into, list values, until):
        cdef CallHead head
        cdef bytes first = values[0] if values else b""
        cdef bint has_record = into == SYSTEM or into == CALLS
        if has_record and call_head_read(first, &head):
            calls = values[1:] or [first[sizeof(CallHead):]]
            refusal = self._admission.batch(first, self._steady)
            outcomes = self._run(head.machine, calls, until) if refusal is None else [refusal] * len(calls)
            self._requests.append(Answered(head.machine, first[:sizeof(CallHead)], outcomes))
            return
        record = r.decode(first) if has_record else None
        if type(record) is r.KeyedCalls:
            answered = self._run_keyed(record, values, until)
        elif type(record) is r.AbandonKey:
            answered = Answered(0, first, [self._admission.abandon(record, self._steady)])
        elif type(record) is r.Stamp:
            answered = Answered(0, b"", [])
        elif type(record) is r.SchemaStep:
            answered = self._take_schema_step(record)
        else:
            answered = Answered(into, b"", self._run(into, values, until))
        self._requests.append(answered)

    def _take_schema_step(self, step):
        # The applied layouts are those of this branch, because it ends with a change of them.
        if step.seen is None:
            self._wants_page = True  # for the next write set, because a page must come before the calls
        elif step.basis == self._view.basis(self._system.agreed.classes_seen):
            self.end_with(step.seen, step.layouts)
        return Answered(0, b"", [])

    def _run_keyed(self, record, list values, until):
        calls = values[1:] or [record.rest[r.KeyedCalls.CALL_BYTES :]]
        head_bytes = r.KeyedCalls.LAYOUT.size + r.KeyedCalls.CALL_BYTES * len(calls)
        if len(values[0]) < head_bytes:
            raise ValueError(f"a request has {len(calls)} calls, but fewer keys")
        refusals = self._admission.keyed(record, self._steady, len(calls))
        admitted = calls.copy()
        for at in reversed(refusals):
            del admitted[at]
        results = self._run(record.machine, admitted, until)
        outcomes = list(results)
        for at, refusal in refusals.items():
            outcomes.insert(at, refusal)
        if (results and results[len(results) - 1] is AnswerCode.NOT_RUN) or any(map(is_refusal, results)):
            for at, outcome in enumerate(outcomes):
                if isinstance(outcome, bytes) and is_refusal(outcome):
                    outcomes[at] = r.Refusal(refusal_text(calls[at], outcome))
            self._admission.free_unused(record, outcomes)
        return Answered(record.machine, values[0][:head_bytes], outcomes)

    cdef list _run(self, machine, list calls, until):
        if machine not in self.states:
            raise ValueError(f"a request has calls for state machine {machine}, which this group does not have")
        if len(calls) > MOST_VALUES:
            raise ValueError(f"a request has {len(calls)} calls, but the limit is {MOST_VALUES}")
        if until is None:
            return [AnswerCode.NOT_RUN] * len(calls)
        cdef Py_ssize_t full_bytes = self.timers_bytes + FULL_BYTES - self._share_limit(machine)
        cdef list outcomes = self.states[machine].run((<RunningCall?>self._running).track(machine, calls), until, full_bytes)
        self.calls_run += len(outcomes)
        if not_run := len(calls) - len(outcomes):
            return [*outcomes, *[AnswerCode.NOT_RUN] * not_run]
        return outcomes

    cdef bytes end(self, now, dict work):
        """Returns the bytes of the write set, and adds it to ``pending``."""
        cdef PendingWriteSet own = PendingWriteSet.__new__(PendingWriteSet)
        cdef dict changes = {}
        first, pauses, own.checksums = NEVER_SECONDS, {}, []
        for machine, timers in self._timers.items():
            first = min(first, timers.due())
            if timers.pauses:
                pauses[machine] = dict(timers.pauses)
        due, seen = due_ns(first) if self._timers else None, self._seen
        if not self.runs_calls:
            due, pauses = self._system.agreed.due, self._system.agreed.pauses
        if seen is not None:
            self._seen = None
            if pauses and seen.leaders != self._system.agreed.classes_seen.leaders != ():
                due, pauses = 0, {}  # a new class may have fixed a timer
            for machine, layout in self._layouts.items():
                self.states[machine].lay_out(layout)
        for machine, state in self.states.items():
            if data := state.journal.take():
                changes[machine] = data
            own.checksums.append(state.journal.checksum())
        own.base, self._tip = self._tip, self._context.write_set_id
        requests, self._requests = self._requests, []
        cdef bytes write_set = WriteSet(
            own.base, self._tip, self._steady, self._time, due, requests, changes, pauses, seen, work
        ).encode()
        own.id, own.made_at, own.ended_at, own.size = self._tip, self._made_at, now, len(write_set)
        own.claims, own.failures = self._admission.end_write_set(), self._failures.copy()
        self._failures.clear()
        self.pending.append(own)
        self.pending_bytes += own.size
        return write_set

    cdef bint confirm(self) except -1:
        """Call this when the first pending write set was applied. Returns whether it has led to the expected rows."""
        cdef PendingWriteSet write_set = self.pending.pop(0)
        applied = self._view.states
        self.pending_bytes -= write_set.size
        self._admission.release(write_set.claims)
        return write_set.checksums == [applied[id_].checksum() for id_ in self.states]
