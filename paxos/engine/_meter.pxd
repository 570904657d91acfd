# cython: language_level=3
from libc.stdint cimport int64_t, uint64_t
from paxos.engine._histogram cimport Histogram

cdef class Meter:
    cdef Histogram apply
    cdef Histogram whole
    cdef int64_t now                # time when the callers of the newest instance got their results
    cdef readonly uint64_t values
    cdef readonly uint64_t answered
    cdef readonly dict errors

    # Counts an instance with this number of values. The state machines began to apply it at the time `begun`.
    cdef void applied(self, int64_t begun, Py_ssize_t values) noexcept

# Returns a copy of a histogram for Python; see _meter.pyi.
cdef tuple histogram_read(const Histogram *h)
