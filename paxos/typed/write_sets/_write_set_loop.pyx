# cython: language_level=3, binding=False
"""The steps of a leader for each write set (rule 86).

:mod:`paxos.typed.write_sets.write_set_maker` has the chart, and all rare steps.

The loop takes requests from ``inbox``, runs them on the *branch*, the leader's speculative copy of the state, and proposes the
changes as write sets. The *receipt* of a request goes into the log with the write set, and leads the answer to its caller.
To *give back* a request is to end it without a write set.
"""
cimport cython
from libc.stdint cimport int64_t
from paxos.group.calls._run_queue cimport RunQueue, QueuedWork
from paxos.typed.write_sets._branch cimport Branch, PendingWriteSet

import itertools
from collections import deque

from paxos.group.system.records import WRITE_SET_ID_BYTES
from paxos.typed.write_sets._branch import FULL_BYTES, FULL_OF_TIMERS_BYTES

# A write set takes no further request after this many ns or bytes. The disks then work while the leader runs the next one.
cdef int64_t WRITE_SET_NS = 2_000_000
WRITE_SET_BYTES = 128 << 10
# While so many requests wait, a write set may take this many ns instead. Its fixed cost would lower the goodput by a tenth.
cdef Py_ssize_t BACKLOG_REQUESTS = 16
cdef int64_t BACKLOG_WRITE_SET_NS = 10_000_000
# A write set begins no further call after this many ns. The owner of the batch sends its rest again (rule 88).
SLICE_NS = 50_000_000
# The leader runs no calls while its pending write sets have more bytes. Short calls may change many rows.
cdef Py_ssize_t PENDING_BYTES = 16 << 20
# A follower asks for a write set if it has missed more than this many ns since the last one. A usual failover takes less.
cdef int64_t _MISSED_NS = 2_000_000_000
MISSED_NS = _MISSED_NS


cdef class WriteSetLoop(QueuedWork):
    """See the stub _write_set_loop.pyi."""

    cdef readonly object inbox, eligibility, _engine, _applier
    cdef public object _sender, _restores
    cdef public Branch _branch
    cdef readonly dict _work
    cdef public int64_t slice_ns, _since
    cdef readonly RunQueue _run_queue
    cdef readonly tuple _urgent
    cdef object _now, _ids, _state
    cdef int64_t _timers_ns             # how long the timers of the last write set have run
    cdef public int64_t _timers_until   # a timer with a backlog has the thread until this time, to be even with the calls
    cdef bint _has_run_request          # in the last write set
    cdef public bint _runs_leases       # outside the turn of the group, so no timer runs
    cdef bytes _full_of_timers          # the id of the last write set in which they left no space for a call

    def __init__(self, engine, applier, sender, eligibility, run_queue, urgent, first_id):
        self._run_queue, self._urgent = run_queue, urgent
        self._engine, self._applier, self._sender, self.eligibility = engine, applier, sender, eligibility
        self._now, self._ids, self._state = engine.now, itertools.count(first_id), applier.state
        self._since, self._restores = engine.now(), applier.restores
        self.inbox, self._work, self.slice_ns = deque(), {}, SLICE_NS

    cpdef bint _has_state(self) except -1:
        return not (self._applier.applying or self._applier.suspended or self._state.stopped or self._state.needs_checkpoint)

    def drop_branch(self):
        self._branch = None

    def renew_branch(self):
        if self._branch is not None and self._branch.pending:
            self._branch.is_over = True
        else:
            self._branch = None

    # -- making write sets

    def ask_for_turn(self):
        if self.inbox:
            self._run_queue.add(self, bool(self._urgent))
        elif self._restores != self._applier.restores:
            self._note_restore()

    def run(self, until):
        applier, inbox = self._applier, self.inbox
        if self._restores != applier.restores:
            self._note_restore()
        while inbox and not self._state.closed:
            if self._state.stopped:
                self._give_back()
                self._branch = None
            elif not WriteSetLoop._has_state(self) or self._sender.is_busy or self._is_ahead(inbox[0]):
                break
            elif not (self.eligibility.may_run or self._put_schema_step_first()):
                if self._awaits_takeover():
                    break
                self._give_back()
            elif not applier.timed_calls(self._make_write_set, self.eligibility.may_run):
                break
            elif inbox and self._now() >= until:
                self._sort_backlog()
                return True
        return False

    @cython.final
    cdef bint _is_ahead(self, request) except -1:
        """Returns whether a request must see instances that this node has not applied yet."""
        return <int64_t>request.after > <int64_t>self._applier.applied + 1

    def _make_write_set(self, bint runs_calls):
        """Makes one write set. Returns False if it must wait for the pending ones."""
        cdef Branch branch
        cdef list receipts = []
        self._engine.set_working(True)
        try:
            branch = self._branch_for(runs_calls)
            if branch is None:
                return False
            self._fill(branch, receipts)
            ended = self._sender.proposals.meter.call_begins(self._now())   # the wait for the log begins now
            self._sender.send(branch.end(ended, self._work), receipts, self.drop_branch)
        except BaseException as error:      # not an error of a call, which is its outcome
            self._note_failure(error, receipts)
        finally:
            self._engine.set_working(False)
        return True

    @cython.final
    cdef Branch _branch_for(self, bint runs_calls):
        cdef Branch branch = self._branch
        if branch is not None and not branch.is_broken():
            if self._timers_ns >= WRITE_SET_NS and branch.pending:
                return None     # or the callers of that write set would wait for the next page of the timer, too
            if branch.runs_calls == runs_calls and not (branch.is_over or branch.wastes_memory()):
                return branch if branch.pending_bytes <= PENDING_BYTES else None
            if branch.pending:
                return None
        branch = self._branch = None        # so its blocks are free before the next branch needs memory
        self._branch = self._new_branch(runs_calls)
        return self._branch

    @cython.final
    cdef _fill(self, Branch branch, list receipts):
        """Runs timers, and then requests, for equal times on average. Adds the receipt of each request that it takes."""
        cdef int64_t now = self._now(), begun, before, deadline, slice_end, most_ns
        cdef Py_ssize_t calls_before, most_bytes
        cdef RunQueue queue = self._run_queue
        inbox = self.inbox
        offset = inbox[len(inbox) - 1].wall_offset
        cdef bytes id_ = next(self._ids).to_bytes(WRITE_SET_ID_BYTES, "big")
        cdef bytes without_timers = branch._tip if self._runs_leases else self._full_of_timers
        branch.begin(id_, now, 0 if offset is None else now + offset, without_timers)
        begun = self._now()
        self._timers_ns, self._work = begun - now, {}
        if branch.timers_bytes >= FULL_OF_TIMERS_BYTES:
            self._full_of_timers = id_
            return
        if self._has_run_request and queue.waiting and not self._runs_leases:
            # The request of a timer has needed about two turns of other groups to come back.
            self._timers_until = max(self._timers_until, begun + 2 * min(queue.overrun_ns, self.slice_ns))
        self._has_run_request = False
        if branch.has_backlog and self._timers_ns and begun + self._timers_ns <= self._timers_until:
            return
        slice_end = begun + max(self._timers_ns, self.slice_ns)
        now = begun
        while not branch.is_over:
            request = inbox.popleft()
            receipts.append(request.receipt)
            before, calls_before, deadline = now, branch.calls_run, request.deadline
            # A single group skips nothing. The windows of the nodes keep its queue short, and refuse calls earlier.
            if queue.waiting and <int64_t>request.arrived_at < queue.busy_at and self._is_too_late(request, now):
                deadline = now
            branch.run(request.into, request.values, <object>min(deadline, slice_end) if now < deadline else None)
            now = self._now()
            self._timers_until, self._has_run_request = now + (now - begun), True
            if now >= slice_end:
                self._note_split(request, branch.calls_run - calls_before)
            origin = request.origin
            calls, ns = self._work.get(origin, (0, 0))
            self._work[origin] = calls + (branch.calls_run - calls_before), ns + (now - before)
            if not inbox or self._is_ahead(inbox[0]) or not branch.runs_calls:
                break
            if self._timers_ns >= WRITE_SET_NS:
                most_ns, most_bytes = self._timers_ns, FULL_BYTES
            else:
                most_ns, most_bytes = WRITE_SET_NS if len(inbox) < BACKLOG_REQUESTS else BACKLOG_WRITE_SET_NS, WRITE_SET_BYTES
            if now - begun >= most_ns or branch.size() - branch.timers_bytes >= most_bytes:
                break

    # -- applied write sets

    def _note_applied(self, instance, write_set, bint is_valid):
        cdef Branch branch = self._branch
        cdef int64_t before
        if (work := (<dict>write_set.work).get(self._sender.node_id)) is not None:
            self._sender.proposals.note_work(*work)
        if write_set.seen is not None:
            self.eligibility.update()
            self._engine.poke()     # else the node would not notice, after the fast path
        if not is_valid:
            # Only an own write set counts. After a break, the void write sets of the branch before are still to come.
            if branch is not None and any([each.id == write_set.id for each in branch.pending]):
                self._branch = None
        elif branch is not None and branch.pending and (<PendingWriteSet>branch.pending[0]).id == write_set.id:
            self._confirm(branch, instance)
        else:
            before = self._since
            self._since = self._now()
            if self._since - before > _MISSED_NS:       # this node may have been held up, or the calls were long
                self._since = max(before, self._since - sum([ns for _, ns in write_set.work.values()]))
                self.check_time(defers_reads=True)

    @cython.final
    cdef _confirm(self, Branch branch, instance):
        cdef PendingWriteSet own = branch.pending[0]
        self._since = own.made_at
        self._sender.proposals.note_run(own.made_at, own.ended_at)
        if not branch.confirm():
            self._branch = None
            self._report_differing_rows(instance)
        for what, error in own.failures.items():
            self.report(what, error, instance)
