# cython: language_level=3
"""Numbers the batches of ``execute``, and delivers their results. Nodes and clients both use this module.

The numbers let the group detect a retry; see group/system/caller_table.py. A `Ticket` is the number of one batch. It is closed
when the batch will not be sent again. The *watermark* of a caller is its lowest number that is not closed.
"""
cimport cython
from cpython.list cimport PyList_GET_ITEM
from libc.stdint cimport uint64_t
from paxos.native.engine._prefetch cimport prefetch
from paxos.native.engine._wakeups cimport Wakeups, complete, complete_in_row

from paxos.alarm import ends_process
from paxos.group.system import caller_table as callers
from paxos.group.tasks.completion import complete_raised

cdef uint64_t WINDOW_BATCHES = callers.WINDOW_BATCHES


@cython.final
cdef class Series:
    """The numbered batches that share one caller id."""


@cython.final
@cython.no_gc
cdef class Ticket:
    """See the stub _caller.pyi."""


@cython.final
cdef class Numbers:
    """See the stub _caller.pyi."""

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

    cpdef close(self, Ticket ticket):
        cdef Series series = (<Ticket?>ticket).series
        if ticket.number > series.watermark:
            series.closed.add(ticket.number)
        elif ticket.number == series.watermark:
            series.watermark += 1
            while series.closed and series.watermark in series.closed:
                series.closed.remove(series.watermark)
                series.watermark += 1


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
