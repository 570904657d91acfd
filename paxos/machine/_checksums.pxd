# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef enum:
    HISTORY_INSTANCES = 32

# The stub _checksums.pyi explains the class.
cdef class Tally:
    cdef public uint32_t total
    cdef public bint known
    cdef public bint used
    cdef public int64_t stop_at
    cdef readonly bint enabled
    cdef uint64_t noted             # the number of entries written to the ring buffer below
    cdef uint64_t instances[HISTORY_INSTANCES]
    cdef uint32_t totals[HISTORY_INSTANCES]  # the running total after each entry of `instances`

    cpdef int add(self, uint64_t instance, uint32_t machine, list results, uint64_t event=*) except -1

cdef uint64_t checksum_of_bytes(const void *data, size_t size) noexcept nogil
cdef uint64_t joined_checksum(uint64_t first, uint64_t second) noexcept nogil
