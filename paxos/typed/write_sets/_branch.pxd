# cython: language_level=3
cimport cython
from paxos.typed.write_sets._admission cimport Admission, Claims

# The stub _branch.pyi explains the public fields.

@cython.final
cdef class PendingWriteSet:
    cdef bytes base
    cdef readonly bytes id
    cdef readonly object made_at, ended_at
    cdef Py_ssize_t size
    cdef list checksums             # of the state machines after the write set
    cdef Claims claims
    cdef readonly dict failures


cdef class Branch:
    cdef readonly dict states
    cdef readonly list pending
    cdef readonly Py_ssize_t pending_bytes, calls_run, timers_bytes
    cdef readonly bint is_over, runs_calls
    cdef readonly bint has_backlog      # whether a write set had a page of a timer, and timers have been due since
    cdef object _system, _running, _view, _context
    cdef list _journals
    cdef dict _timers
    cdef Admission _admission
    cdef bytes _tip                 # the id of the last write set
    cdef object _made_at, _steady, _time
    cdef bint _wants_page, _has_old_pauses

    # Of the open write set:
    cdef dict _failures
    cdef list _requests
    cdef object _layouts, _seen

    cpdef end_with(self, seen, layouts)
    cdef bint is_broken(self) except -1
    cdef bint wastes_memory(self) except -1
    cdef Py_ssize_t size(self) except -1
    cdef Py_ssize_t _share_limit(self, machine) except -1
    cdef begin(self, bytes id_, now, wall, bytes full_of_timers)
    cpdef run(self, into, list values, until)
    cdef list _run(self, machine, list calls, until)
    cdef bytes end(self, now, dict work)
    cdef bint confirm(self) except -1
