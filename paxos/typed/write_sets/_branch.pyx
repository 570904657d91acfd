# cython: language_level=3, binding=False
"""The leader runs calls speculatively on a copy of the state, and packs their changes into write sets (rules 86 and 88).

A *write set* is one value in the log. It has the changed rows and the outcomes of some calls, and the other nodes only copy it.
The leader does not wait until one is chosen before it makes the next. So it runs the calls on a *branch*: a copy-on-write copy of
the applied state, which is ahead of it by the *pending* write sets.

    applied state <--base-- pending[0] <--base-- pending[1] <--base-- the open write set
                                                 id == _tip           collects the changes of calls

**Why this is safe.** Each write set names the id of its *base*, the write set on whose result it was computed. A node applies it
only directly on that base. Otherwise it is *void*, and changes nothing. No read sees the branch, and callers get their answers
only from applied write sets. So the leader may discard its branch at any time.

_write_set_loop.pyx takes each write set through these steps:

    begin     advances the time, does a requested page of a backfill, and runs the due timers
    run       runs one request; any number of times
    end       encodes the write set, and adds it to ``pending``
    confirm   after it was applied: compares the checksums, and removes it from ``pending``

A *schema step* is a request to change the schema; see releases/eligibility.py. It asks for one *page* of a backfill, such as the
index entries of some rows, or it replaces *layouts*, the stored schemas of the state machines. The objects of a branch were loaded
for the old layouts, so such a write set is the last one of its branch.

The *steady time* is the group's replicated monotonic clock. _branch.pyi describes the public attributes, and
group/system/records.py the records.
"""
cimport cython
from paxos.native.engine._call_head cimport CALLS, SYSTEM, CallHead, call_head_read
from paxos.native.engine._running cimport RunningCall
from paxos.typed.write_sets._admission cimport Admission
from paxos.typed.tables._journal cimport Journal

from paxos.group.system import records as r
from paxos.group.system.answers import AnswerCode
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.system.timers import NEVER_SECONDS, due_ns, has_timers
from paxos.machine.calls import BUILT_IN_MARK
from paxos.machine.context import WriteSetContext
from paxos.native.engine._timeline import times_after
from paxos.typed.write_sets._write_set_applier import write_sets_of
from paxos.typed.write_sets.timers import Timers
from paxos.typed.outcomes import is_refusal, refusal_text
from paxos.typed.tentative import Tentative

# A branch copies each block of rows that it changes, and the applied state later makes its own copy. The leader starts a new
# branch when so many bytes of one state machine exist twice. Freeing more at once would hold up calls.
DIVERGED_BYTES = 16 << 20
# A write set begins no further call after its calls have made this many bytes.
FULL_BYTES = 4 << 20
# A write set begins no call at all after its timers have made this many bytes. Both limits together leave space for the largest
# call; see typed/tentative.py. So no call fails because the others in its write set are large.
FULL_OF_TIMERS_BYTES = 31 << 20
cdef object Answered = r.Answered, WriteSet = r.WriteSet


@cython.final
cdef class PendingWriteSet:
    """What the leader remembers of a write set until it is applied.

    ``claims`` are the batch numbers and idempotency keys that it has used. ``Admission`` rejects their duplicates meanwhile.
    """


cdef class Branch:
    """The tentative state of all typed state machines of a group. Without ``runs_calls``, it takes only schema steps."""

    def __init__(self, machines, since, now, *, bint runs_calls):
        system, agreed = machines.system, machines.agreed
        self._system = system
        self._running = machines.running        # notes the running call, so that the next process can detect a poison call
        self.runs_calls = runs_calls
        self._view = view = write_sets_of(system).view
        self._tip = system.write_set_base       # the id of the last write set, and so the base of the next one
        self._made_at = since                   # the reading of this node's clock that corresponds to the next two times
        self._steady, self._time = agreed.times.steady, agreed.times.time
        self._context = WriteSetContext(agreed.context)
        self._admission = Admission(system)
        self.pending = []
        self._has_old_pauses = bool(agreed.pauses)      # otherwise the class of this leader has caused all of them

        # Of the open write set:
        self._requests = []                     # an `Answered` for each request
        self._layouts = {}
        self._failures = {}                     # the first undeclared exception for each text, for alarms
        note_failure = self._failures.setdefault

        # For each state machine:
        self.states = {}
        self._journals = []                     # each has the changes of the open write set
        self._timers = {}
        for id_, root in view.machines.items():
            machine_class = type(root) if runs_calls else None
            self.states[id_] = state = Tentative(root, machine_class, self._context, note_failure, self.size(), view.checksum,
                                                 agreed.stores_frames)
            self._journals.append(<Journal?>state.journal)
            if machine_class is not None and has_timers(machine_class):
                self._timers[id_] = Timers(id_, state, self._context, self._running, agreed.pauses.get(id_, {}),
                                           agreed.resume_mark, note_failure, now)

    cpdef end_with(self, seen, layouts):
        """Makes the open write set the last one. It sets ``agreed.schemas_seen`` to ``seen``, and replaces these layouts."""
        self._seen = seen
        self._layouts = layouts
        self.is_over = True

    def retry_timers(self):
        for timers in self._timers.values():
            timers.retry()

    cdef bint is_broken(self) except -1:
        """Whether the applied state is no longer the one on which this branch builds. All its write sets are then void."""
        return self._system.write_set_base != ((<PendingWriteSet>self.pending[0]).base if self.pending else self._tip)

    cdef bint wastes_memory(self) except -1:
        """Whether so many blocks of rows exist twice that a new branch should replace this one; see DIVERGED_BYTES."""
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
        """Lowers the size limit of a state machine by the bytes that the others have in the open write set, and returns those.

        Call this before a state machine runs, because the limit holds for the whole write set.
        """
        if len(self.states) == 1:
            return 0
        others = self.size() - self.states[machine].journal.size
        self.states[machine].reserve_for_others(others)
        return others

    # -- one write set

    cdef begin(self, bytes id_, now, wall, bytes full_of_timers):
        """Opens the write set ``id_``: advances the time, does a requested page of a backfill, and runs the due timers.

        ``now`` is this node's clock in ns. Read it after all requests have arrived, so that no lease begins before its call.
        ``wall`` is the time that the clocks of a majority have reached, in ns since 1970, or 0.
        ``full_of_timers`` is the id of the last write set whose timers left no space for a call. The write set on top of that
        one does no page and runs no timer, so that calls do not starve.
        """
        self._steady, self._time = times_after(self._steady, self._time, now - self._made_at, wall)
        self._made_at = now
        self._context.begin(id_, self._time / 1e9, self._steady / 1e9)
        self.timers_bytes = 0
        if self._tip != full_of_timers and (self._wants_page or self._timers):
            if self._wants_page:
                self._do_backfill_page()
            if not self.is_over:        # the first write set of a group is over at once: it has only the result of __init__
                for machine, timers in self._timers.items():
                    self._share_limit(machine)
                    timers.run()
            self.timers_bytes = self.size()

    def _do_backfill_page(self):
        self._wants_page = False
        # The value does not change. But each node reviews its eligibility after a write set that has one.
        self._seen = self._system.agreed.schemas_seen
        for machine, state in self.states.items():
            self._share_limit(machine)
            state.do_backfill_page()

    cpdef run(self, into, list values, until):
        """Runs one request, and adds its outcomes to the open write set. Raises ValueError if the request is not valid.

        If ``into`` is the id of a state machine, ``values`` are plain calls for it, without deduplication. If it is SYSTEM or
        CALLS, the first value is one of these records:

            Calls         a batch that is deduplicated by its caller and its number
            KeyedCalls    a batch in which each call has an idempotency key
            AbandonKey    asks for the outcome of a key, and blocks the key if it has none
            Stamp         has no calls, and only causes a write set
            SchemaStep    see ``_take_schema_step``

        The calls of a batch are the further values. If there are none, the record itself ends with the only call.
        Only the first call may begin after the time ``until`` in ns. None: the deadline has passed, so no call runs.

        Each request gets one ``Answered(machine, record without the calls, outcomes)``. From the record and the outcomes, all
        nodes update their tables for deduplication.
        """
        cdef CallHead head
        cdef bytes first = values[0] if values else b""
        cdef bint has_record = into == SYSTEM or into == CALLS
        if has_record and call_head_read(first, &head):
            # The record is `Calls`. That is the usual case, so it is read in C.
            calls = values[1:] if len(values) > 1 else [first[sizeof(CallHead):]]
            rejection = self._admission.batch(first, self._steady)      # an AnswerCode such as REPEATED, or None
            outcomes = self._run(head.machine, calls, until) if rejection is None else [rejection] * len(calls)
            self._requests.append(Answered(head.machine, first[:sizeof(CallHead)], outcomes))
            return
        record = r.decode(first) if has_record else None
        if type(record) is r.KeyedCalls:
            answered = self._run_keyed(record, values, until)
        elif type(record) is r.AbandonKey:
            answered = Answered(0, first, [self._admission.abandon(record, self._steady)])
        elif type(record) is r.Stamp:
            answered = Answered(0, b"", [])     # no state machine, no record and no outcome
        elif type(record) is r.SchemaStep:
            answered = self._take_schema_step(record)
        else:
            answered = Answered(into, b"", self._run(into, values, until))
        self._requests.append(answered)

    def _take_schema_step(self, step):
        """Takes a request for a page of a backfill, or for new layouts. The answer is empty, even if the step is ignored.

        A change of the layouts is a compare-and-swap: ``step.basis`` is a checksum of the state from which it was computed.
        It is enough to compare it with the applied state, because a branch ends with its first change of the layouts.
        """
        if step.seen is None:
            self._wants_page = True  # the next write set does it, because a page must come before the calls
        elif step.basis == self._view.basis(self._system.agreed.schemas_seen):
            self.end_with(step.seen, step.layouts)
        return Answered(0, b"", [])

    def _run_keyed(self, record, list values, until):
        """Runs a batch of calls with idempotency keys, and returns its ``Answered``. A call may fail to run in three ways:

            rejected    by ``Admission``, for example as a duplicate. Its outcome is an AnswerCode
            refused     by the class of this leader, for example for an unknown method. Another release may accept it
            not run     because the write set is full, or the time is over

        In the last two cases, the key becomes free again, so that the caller can retry with it.
        """
        calls = values[1:] if len(values) > 1 else [record.rest[r.KeyedCalls.CALL_BYTES :]]
        head_bytes = r.KeyedCalls.LAYOUT.size + r.KeyedCalls.CALL_BYTES * len(calls)
        if len(values[0]) < head_bytes:
            raise ValueError(f"a request has {len(calls)} calls, but fewer keys")
        rejections = self._admission.keyed(record, self._steady, len(calls))    # by the index of the call, in rising order
        admitted = calls.copy()
        for at in reversed(rejections):
            del admitted[at]
        results = self._run(record.machine, admitted, until)
        outcomes = list(results)
        for at, rejection in rejections.items():
            outcomes.insert(at, rejection)
        cdef bint is_cut_short = len(results) > 0 and results[len(results) - 1] is AnswerCode.NOT_RUN
        if is_cut_short or any(map(is_refusal, results)):
            for at, outcome in enumerate(outcomes):
                if isinstance(outcome, bytes) and is_refusal(outcome):
                    outcomes[at] = r.Refusal(refusal_text(calls[at], outcome))
            self._admission.free_unused(record, outcomes)
        return Answered(record.machine, values[0][:head_bytes], outcomes)

    cdef list _run(self, machine, list calls, until):
        """Runs calls in order until the time is over or the write set is full. Each other call gets the outcome NOT_RUN."""
        if machine not in self.states:
            raise ValueError(f"a request has calls for state machine {machine}, which this group does not have")
        if len(calls) > MOST_VALUES:
            raise ValueError(f"a request has {len(calls)} calls, but the limit is {MOST_VALUES}")
        if until is None:
            return [AnswerCode.NOT_RUN] * len(calls)
        cdef Py_ssize_t full_bytes = self.timers_bytes + FULL_BYTES - self._share_limit(machine)
        state = self.states[machine]
        before = state.checksums() if state.backfills and any([each.startswith(BUILT_IN_MARK) for each in calls]) else None
        cdef list outcomes = state.run((<RunningCall?>self._running).track(machine, calls), until, full_bytes)
        if before is not None and (layout := state.layout_after_edit(before)):      # rule 101
            self.end_with(self._system.agreed.schemas_seen, {machine: layout})
        self.calls_run += len(outcomes)
        if not_run := len(calls) - len(outcomes):
            return [*outcomes, *[AnswerCode.NOT_RUN] * not_run]
        return outcomes

    cdef bytes end(self, now, dict work):
        """Closes the open write set, adds it to ``pending``, and returns its bytes.

        ``work`` has the number and the time of the calls of each node. The nodes use it for admission control.
        """
        cdef PendingWriteSet pending = PendingWriteSet.__new__(PendingWriteSet)
        cdef dict changes = {}

        # A write set carries the state of the timers, so that the next leader knows it without running any code. `due` is the
        # steady time of the next timer in ns, or None. `pauses` has the back-off of each timer that has failed.
        next_timer_seconds = NEVER_SECONDS
        pauses = {}
        for machine, timers in self._timers.items():
            if self.states[machine].backfills:
                self.states[machine].leave_deleted_rows()
            next_timer_seconds = min(next_timer_seconds, timers.due())
            if timers.pauses:
                pauses[machine] = dict(timers.pauses)
        due = due_ns(next_timer_seconds) if self._timers else None
        self.has_backlog = (self.timers_bytes > 0 or self.has_backlog) and due is not None and due <= self._steady
        if not self.runs_calls:
            # This branch cannot call wake_at(), so it repeats the applied values.
            due, pauses = self._system.agreed.due, self._system.agreed.pauses

        # Only the first write set of a group, and one with a schema step, has a value for `agreed.schemas_seen`.
        schemas_seen = self._seen
        if schemas_seen is not None:
            self._seen = None
            leaders_before = self._system.agreed.schemas_seen.leaders
            is_takeover = leaders_before != () and schemas_seen.leaders != leaders_before
            if pauses and is_takeover and self._has_old_pauses:
                due, pauses = 0, {}  # another class leads, which may have fixed the timers. So they are tried again at once
            for machine, layout in self._layouts.items():
                self.states[machine].lay_out(layout)

        pending.checksums = []
        for machine, state in self.states.items():
            if data := state.journal.take():
                changes[machine] = data
            pending.checksums.append(state.journal.checksum())
        pending.base = self._tip
        self._tip = self._context.write_set_id
        requests, self._requests = self._requests, []
        cdef bytes write_set = WriteSet(
            pending.base, self._tip, self._steady, self._time, due, requests, changes, pauses, schemas_seen, work
        ).encode()

        pending.id = self._tip
        pending.made_at = self._made_at
        pending.ended_at = now
        pending.size = len(write_set)
        pending.claims = self._admission.end_write_set()
        pending.failures = self._failures.copy()
        self._failures.clear()      # in place, because the states and the timers have its `setdefault`
        self.pending.append(pending)
        self.pending_bytes += pending.size
        return write_set

    cdef bint confirm(self) except -1:
        """Call this when the first pending write set was applied. Returns whether it has led to the expected rows."""
        cdef PendingWriteSet write_set = self.pending.pop(0)
        applied = self._view.states
        self.pending_bytes -= write_set.size
        self._admission.release(write_set.claims)
        return write_set.checksums == [applied[id_].checksum() for id_ in self.states]
