# cython: language_level=3
from paxos.group.calls._caller cimport Ticket

# The stub _attempts.pyi explains the public fields.

cdef class AttemptState:
    cdef readonly object link, group, retry
    cdef public object moves, expiry
    cdef public bint mixed
    cdef readonly bint _keyed, _is_rest
    cdef public bint _renewed           # whether the write has discarded its first expiry for a new one
    cdef readonly bint _cut_short       # whether the last attempt had to end with one of `_earlier`
    cdef public double _length          # the timeout of the next attempt, in seconds
    cdef readonly double _begun
    cdef public object _made            # the future of an attempt that has begun before the coroutine
    cdef list _earlier                  # the deadlines of calls that end before this write, or None
    cdef Ticket _ticket

    cpdef bint _is_current(self, reported, double now) except -1
    cpdef _set_expiry(self, reported, double now)
    cpdef call(self, reply, str name, tuple args, bint changes, double now)
    cpdef _note_limits(self, reply)
    cpdef bytes name(self)
    cpdef close(self)
