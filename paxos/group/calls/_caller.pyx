# cython: language_level=3
"""Numbers and orders the batches of ``execute``, and delivers their results. Nodes and clients both use this module.

The numbers let the group detect a retry; see group/system/caller_table.py. A `Ticket` is the number of one batch. It is closed
when the batch will not be sent again. The *watermark* of a caller is its lowest number that is not closed.

Threads share these objects. No Python code runs while a method changes their fields, so each change is atomic.
"""
cimport cython
from cpython.list cimport PyList_GET_ITEM
from libc.math cimport INFINITY, fabs
from libc.stdint cimport uint64_t
from paxos.native.engine._prefetch cimport prefetch
from paxos.native.engine._wakeups cimport TaskFuture, Wakeups, complete, complete_in_row

from paxos.alarm import ends_process
from paxos.group.system import caller_table as callers
from paxos.group.tasks.completion import complete_raised
from paxos.native.engine import _wakeups

cdef list cancellations = _wakeups.cancellations
cdef double IDLE_SECONDS = 10
# A group keeps an id for up to an hour. So pauses bring a dozen new ids at once, and then a dozen in an hour.
cdef double ID_KEPT_SECONDS = callers.MAX_EXPIRY_NS / 1e9, ID_EVERY_SECONDS = ID_KEPT_SECONDS / 12
cdef double PAUSE_SECONDS = 0.1
cdef uint64_t WINDOW_BATCHES = callers.WINDOW_BATCHES


@cython.final
cdef class Series:
    """The numbered batches that share one caller id."""


@cython.final
cdef class Ticket:
    """See the stub _caller.pyi."""


@cython.final
cdef class Numbers:
    """See the stub _caller.pyi."""

    def __cinit__(self):
        self.held, self.cancelled, self.next_id_at = {}, {}, -INFINITY

    cdef Ticket next_ticket(self, bytes new_id):
        """Returns the ticket for the next batch. Returns None if a new caller id is needed, but `new_id` is None."""
        cdef Ticket ticket = Ticket.__new__(Ticket)
        cdef Series series = self.series
        if new_id is not None:
            series = Series.__new__(Series)
            series.id, series.closed = new_id, set()
            self.series = series
        elif series is None or series.next - series.watermark >= WINDOW_BATCHES:
            return None
        ticket.series, ticket.number = series, series.next
        series.next += 1
        return ticket

    def open(self, new_id):
        return self.next_ticket(None) or self.next_ticket(<bytes?>new_id())

    def name(self, Ticket ticket not None):
        return ticket.series.id, ticket.number, ticket.series.watermark

    def retire(self):
        self.series = None

    def keep_id(self, Ticket ticket not None, double until):
        if ticket.series is not None:
            self.doubted, self.doubted_until = ticket.series, until

    cpdef part_from_copies(self, double wall, random_bytes):
        cdef double pause = fabs(wall - self.used_at)
        cdef uint64_t skipped
        self.used_at = wall
        if pause >= IDLE_SECONDS and not (may_skip(self.series) and 0 < self.next_id_at - wall <= ID_EVERY_SECONDS):
            self.series = None
            self.next_id_at = min(max(self.next_id_at, wall - ID_KEPT_SECONDS), wall) + ID_EVERY_SECONDS
        if self.doubted is not None and wall >= self.doubted_until:
            self.series = self.doubted = None
        elif self.series is not self.doubted and may_skip(self.doubted):
            self.series, pause = self.doubted, max(pause, PAUSE_SECONDS)
        cdef Series series = self.series
        if pause >= PAUSE_SECONDS and series is not None:
            # A later copy gets a higher number, which the watermark of an earlier one has not passed. 64 bits last for 34 years.
            skipped = (<uint64_t>(pause * 1000) << 24) + <uint64_t>int.from_bytes(random_bytes(3))
            if may_skip(series):
                series.next = series.watermark = series.next + skipped

    cpdef bint hold(self, Ticket ticket, list completions, str scope) except -1:
        (<Ticket?>ticket).completions, ticket.scope = completions, scope
        self.held[ticket] = None
        if has_cancelled(completions):
            self.mark(ticket)
            return True
        self.unmark(ticket)
        return False

    cpdef bint has_cancelled(self, str scope) except -1:
        cdef Ticket ticket
        count = cancellations[0]
        if count is not self.cancellations:
            for ticket in list(self.held):
                if ticket.turns is None and has_cancelled(ticket.completions):
                    self.mark(ticket)
            self.cancellations = count      # last, so that no other thread relies on a search that is half done
        return len(self.cancelled) > 0 and scope in self.cancelled

    def after_cancelled(self, str scope, turn):
        if (tickets := self.cancelled.get(scope)) is None:
            turn.set_result(None)
        else:
            (<Ticket>tickets[len(tickets) - 1]).turns.append(turn)

    cdef int mark(self, Ticket ticket) except -1:
        if ticket.turns is None and ticket in self.held:    # another thread may have closed it
            ticket.turns = []
            self.cancelled.setdefault(ticket.scope, []).append(ticket)
        return 0

    cdef int unmark(self, Ticket ticket) except -1:
        """The writes that have waited for this batch go on, or wait for the cancelled batch before it."""
        if ticket.turns is None:
            return 0
        cdef list turns = ticket.turns, tickets = self.cancelled[ticket.scope]
        cdef Py_ssize_t at = tickets.index(ticket)
        ticket.turns = None
        del tickets[at]
        if at:
            (<Ticket>tickets[at - 1]).turns.extend(turns)
            return 0
        if not tickets:
            del self.cancelled[ticket.scope]
        for turn in turns:
            turn.set_result(None)
        return 0

    cpdef close(self, Ticket ticket):
        cdef Series series = (<Ticket?>ticket).series
        self.held.pop(ticket, None)
        if series is None:
            pass
        elif ticket.number > series.watermark:
            series.closed.add(ticket.number)
        elif ticket.number == series.watermark:
            series.watermark += 1
            while series.closed and series.watermark in series.closed:
                series.closed.remove(series.watermark)
                series.watermark += 1
        self.unmark(ticket)


cdef inline bint may_skip(Series series) noexcept:
    return series is not None and series.next == series.watermark


cpdef bint has_cancelled(list completions) except -1:
    for completion in completions:
        if (<TaskFuture>completion).state if type(completion) is TaskFuture else completion.done():
            return True
    return False


cpdef deliver(list completions, list forms, list results, gather):
    cdef Wakeups wakeups = None
    cdef Py_ssize_t i
    for i in range(len(completions)):
        if i + 2 < len(completions):
            prefetch(PyList_GET_ITEM(completions, i + 2), 128)
        result, form = results[i], forms[i]
        if form is not None:
            try:
                result = form(result)
            except BaseException as error:
                if ends_process(error):
                    raise
                complete_raised(completions[i], error)
                wakeups = None      # start a new batch of wake-ups, so that later tasks wake after this one
                continue
        if len(completions) == 1:
            complete(completions[i], result)
        else:
            wakeups = complete_in_row(wakeups, completions[i], result, gather)
