# cython: language_level=3
"""Checks the bytes of a log: which records it contains, where it ends, and whether it is corrupt. See recover()."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.log._log_format cimport RecordRef, Segment

cdef enum Reason:                   # the reason why the bytes at a position are not a complete write
    OK = 0
    NO_WRITE = 1
    STALE_CHAIN = 2
    RECORD_BAD = 3
    RECORD_CHAIN = 4
    PADDING = 5
    MORE = 6                        # only the beginning of the write was given
    # reasons from 16 on: crc and chain are right, but the contents are impossible
    CONTRADICTION = 16
    IMPOSSIBLE_WRITE = 16
    IMPOSSIBLE_RECORD = 17
    OTHER_IDENTITY = 18
    # a later version of the library has written this record
    UNKNOWN = 32

cdef struct RecordTable:
    RecordRef *refs
    size_t count
    size_t capacity

cdef struct Walk:                   # progress of recovery through the writes of a log
    uint64_t segment_size
    uint64_t length                 # length of the current segment's file, in bytes
    uint64_t inc_hi
    uint64_t inc_lo
    uint32_t node
    uint32_t chain                  # crc of the last record that verified
    uint32_t restart_count          # highest restart count in any valid RECORD_WRITE
    uint64_t durable                # highest `durable` in any valid RECORD_WRITE or header
    uint64_t oldest                 # highest `oldest` in any valid RECORD_WRITE or header
    uint64_t last                   # position of the last complete write
    uint64_t offset                 # offset of the next write in the current segment
    bint ended                      # true after a write with LOG_END_FLAG, which ends the current segment
    RecordTable table

# _segment_reader uses these functions, too.
# Checks the header block of a segment. Returns 0 if it is valid, -1 if it does not verify, and 1 if it verifies but has
# an unknown version.
cdef int recovery_header(const uint8_t *data, size_t size, Segment *h) noexcept nogil
# Checks the write at k.offset in segment `number`. Adds its records to k.table, and advances k.offset. `data` points to the bytes
# at k.offset, and `there` is their length, at least one block. Returns OK, or the Reason why no complete write begins here. After
# MORE, call this function again with *length bytes.
cdef int recovery_step(Walk *k, const uint8_t *data, size_t there, uint64_t number, size_t *length) noexcept nogil

cdef class RecoveredLog:
    """The result of recover()."""
    cdef Walk walk
    cdef void *views                # array of view_count Py_buffers, one for each segment
    cdef size_t view_count
    cdef uint64_t *numbers
    cdef readonly str outcome
    cdef readonly int row
    cdef readonly size_t legible    # number of records before the end of the log, or before the corruption
    cdef readonly object cut
    cdef readonly object where
    cdef readonly str why
    cdef readonly list erase
    cdef readonly list rewrite
    cdef readonly list drop

    cdef const uint8_t *bytes_of(self, uint64_t number)
    cdef uint64_t length_of(self, uint64_t number)
    cdef _take(self, segments)
    cdef _classify(self)
    cdef _bad(self, int row, uint64_t number, uint64_t offset, str why)
    cdef _list_erase(self, const uint8_t *data, uint64_t number, uint64_t offset)
