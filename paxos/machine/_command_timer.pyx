# cython: language_level=3
"""Times the commands of an instance. The clock is read once per run of consecutive calls of the same command, not per call."""
cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport int64_t

cdef extern from *:
    "static _Thread_local PyObject *paxos_command_timer;"
    PyObject *used "paxos_command_timer"

cdef enum:
    MOST_NAMES = 256                # bounds the metric's cardinality: each name is a time series


@cython.final
cdef class Cost:
    pass


@cython.final
cdef class CommandTimer:
    def __cinit__(self):
        self.costs = {}

    def totals(self):
        cdef Cost cost
        return {name: (cost.calls, cost.time / 1e9, cost.failures) for name, cost in self.costs.copy().items()}

    cdef Cost cost_of(self, name):
        return self.costs.get(name) or self.costs.setdefault(name if len(self.costs) < MOST_NAMES else "other", Cost())

    cdef int64_t record(self, name, int64_t calls, int64_t begun) except? -1:
        cdef int64_t now = self.now(self.context)
        if name is not self.last_name:
            self.last_name, self.last_cost = name, self.cost_of(name)
        self.last_cost.calls += calls
        self.last_cost.time += now - begun
        if now - begun > self.longest:
            self.name, self.calls, self.longest, self.row = name, calls, now - begun, self.present_row
        self.present_row = None
        return now


cdef void command_timer_use(CommandTimer command_timer) noexcept:
    global used
    used = NULL if command_timer is None else <PyObject *>command_timer


cdef CommandTimer command_timer_used():
    return None if used == NULL else <CommandTimer>used
