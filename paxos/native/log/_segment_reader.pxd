# cython: language_level=3
"""Reads the segments of a log that a node may be writing. Verifies the writes in the same way as recovery."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.log._disk cimport Disk
from paxos.native.log._log_format cimport RecordRef
from paxos.native.log._recovery cimport Walk
from paxos.native.protocol._types cimport RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK, Ballot, RecordWatermark

cdef enum Outcome:
    TAKEN = 0
    BAD_DISK = 1                    # a disk function failed; `error` is the errno
    BAD_HEADER = 2                  # the header does not verify, or the segment belongs to another log
    BAD_WRITE = 3                   # there is no complete write at walk.offset; `error` is a Reason

cdef struct SegmentReader:
    Disk *disk
    Walk walk                       # position of the next write, and the records of the last one
    uint64_t number                 # number of the segment
    int fd                          # -1: no segment is open
    int error
    # the buffer contains `filled` bytes of the segment, from offset `begin` on
    uint8_t *buffer
    size_t capacity
    uint64_t begin
    size_t filled

cdef void reader_init(SegmentReader *s, Disk *disk, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil
cdef void reader_close(SegmentReader *s) noexcept nogil        # closes the segment
cdef void reader_free(SegmentReader *s) noexcept nogil
# Opens a segment and goes to its first write. With `following`, the segment must continue the present one, which has
# ended. Returns an Outcome.
cdef int reader_enter(SegmentReader *s, uint64_t number, bint following) noexcept nogil
# Verifies the next write and puts its records into walk.table. They are valid until the next call. Returns an Outcome.
cdef int reader_next(SegmentReader *s) noexcept nogil


cdef inline const RecordWatermark *watermark_in(const RecordRef *ref) noexcept nogil:
    """Returns the watermark in a record, or NULL if the record has none. A value may follow the watermark."""
    cdef size_t at = sizeof(Ballot) if ref.type == RECORD_ACCEPT else 0
    if ref.type not in (RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK) or ref.size < at + sizeof(RecordWatermark):
        return NULL
    return <const RecordWatermark *>(ref.body + at)
