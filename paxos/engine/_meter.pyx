# cython: language_level=3
"""Counts and times the work of the Python side of a node, for its metrics. The GIL protects all fields."""
from libc.stdint cimport int64_t, uint64_t
from paxos.engine._histogram cimport BOUNDS, BUCKETS, Histogram, histogram_add, shared_get
from paxos.engine._queues cimport boottime


cdef tuple histogram_read(const Histogram *h):
    cdef list buckets = []
    cdef int64_t count = 0
    cdef int i
    for i in range(BUCKETS):
        count += shared_get(&h.counts[i])
        buckets.append((BOUNDS[i] / 1e9 if i < BUCKETS - 1 else float("inf"), count))
    return buckets, shared_get(&h.micros) / 1e6


cdef class Meter:
    """See the stub _meter.pyi."""

    def __cinit__(self):
        self.errors = {}

    cdef void applied(self, int64_t begun, Py_ssize_t values) noexcept:
        self.now = boottime()
        self.values += <uint64_t>values
        histogram_add(&self.apply, self.now - begun)

    def histograms(self):
        return histogram_read(&self.apply), histogram_read(&self.whole)
