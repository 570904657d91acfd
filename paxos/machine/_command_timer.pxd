# cython: language_level=3
cimport cython
from libc.stdint cimport int64_t

ctypedef int64_t (*Now)(void *context) noexcept nogil

@cython.final
cdef class Cost:
    cdef int64_t calls, time, failures

@cython.final
cdef class CommandTimer:
    cdef Now now                    # the clock of the node, in ns
    cdef void *context
    cdef dict costs                 # a Cost for each name of a command, or of a query
    cdef object last_name           # the command of the newest run, and its cost
    cdef Cost last_cost
    cdef object name                # the command of the longest run; None: there was no run
    cdef int64_t calls, longest     # the number of calls in this run, and its time
    cdef tuple row, present_row     # (size, table) of a very large row in the longest run, and in the current run; or None

    cdef Cost cost_of(self, name)
    # Records a run of consecutive calls of one command that started at `begun`. Returns the current time.
    cdef int64_t record(self, name, int64_t calls, int64_t begun) except? -1

# Makes `command_timer` time the commands on this thread. Keep a reference to the timer until you call this again with None.
cdef void command_timer_use(CommandTimer command_timer) noexcept
cdef CommandTimer command_timer_used()
