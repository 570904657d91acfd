# cython: language_level=3
"""The byte layout of the log, without I/O. docs/internals/log-format.md describes every byte.

A segment is a file of at most `segment_size` bytes. Segments are usually much shorter, but the limit leaves space for the largest
value that any node may propose. A segment consists of a header block and a series of writes. Each write begins on a BLOCK_BYTES
boundary with a RECORD_WRITE record. The records of the write follow, and then zeros up to the next boundary.

A position is segment_number * segment_size + offset. The position of a new record is always higher than the positions of all
earlier records. If a file is shorter than `segment_size`, the positions beyond its end are unused.
"""
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from paxos.native.protocol._types cimport (
    RECORD_VERSION, BLOCK_BYTES, Record, RECORD_ACCEPT, RECORD_DROPPED, RECORD_LEARN, RECORD_PROMISE, RECORD_WRITE,
)

cdef struct Segment:                # segment header: the first 72 bytes of the file; the rest of the block is zero
    uint32_t magic
    uint32_t crc                    # crc32c of the header block from byte 8 on
    uint32_t version
    uint32_t node
    uint64_t number
    uint64_t size                   # `segment_size` of the log, which never changes
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t durable                # position of the write that ended the previous segment
    uint64_t oldest                 # number of the oldest segment in the log when this header was written
    uint32_t previous               # crc of the last record in the previous segment
    uint32_t blocks                 # length of this file in blocks; 0: the file has `size` bytes

cdef enum:
    RECORD_HEAD_BYTES = 32          # sizeof(Record)
    WRITE_HEAD_BYTES = 56           # bytes of the RECORD_WRITE record at the start of every write
    LOG_END_FLAG = 1                # flag of a RECORD_WRITE: the log continues in the next segment
    SEGMENT_MIN_BYTES = 65536
    SEGMENT_MAX_BYTES = 1073741824
    SEGMENT_FOR_ANY_BYTES = 134217728  # a segment of this size holds every value that any node may propose

cdef struct RecordRef:              # a record that recovery has found
    uint64_t position
    const uint8_t *body             # pointer into the bytes that were passed to recovery
    uint64_t instance
    uint32_t size
    uint32_t group
    uint8_t type

cdef struct LogWriter:
    uint64_t segment_size
    uint64_t segment                # number of the segment that is being written
    uint64_t length                 # length of the file of this segment, in bytes
    uint64_t offset                 # offset of the next write in this segment; a multiple of BLOCK_BYTES
    uint32_t seed                   # crc seed of this segment: crc32c of incarnation and segment number
    uint32_t previous               # crc of the last record in the log
    uint32_t restart_count
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t durable                # the log is durable up to this position
    uint8_t *buffer                 # the pending write; the address is a multiple of BLOCK_BYTES
    size_t used
    size_t capacity
    uint32_t records
    uint64_t oldest                 # number of the oldest segment in the log
    uint16_t flags                  # flags of the pending write: 0 or LOG_END_FLAG

# Returns memory whose address is a multiple of BLOCK_BYTES, as direct I/O requires. Aborts the process if no memory is left.
cdef uint8_t *log_memory(size_t size) noexcept nogil
cdef void log_writer_init(LogWriter *w, uint64_t segment_size, uint64_t inc_hi, uint64_t inc_lo,
                          uint32_t restart_count) noexcept nogil
cdef void log_writer_free(LogWriter *w) noexcept nogil
# Sets the segment and offset of the next write. The file of the segment has `length` bytes. `previous` is the crc of
# the last record before that write.
cdef void log_writer_at(LogWriter *w, uint64_t segment, uint64_t length, uint64_t offset, uint32_t previous,
                        uint64_t durable) noexcept nogil
# Returns whether a record with a body of `size` bytes still fits into the current segment. `size` must be at most the
# size of a segment.
cdef bint log_fits(const LogWriter *w, size_t size) noexcept nogil
# Begins a write if no write is pending. A write may stay empty: an empty write only proves that the previous write is durable, or
# ends the segment.
cdef void log_begin(LogWriter *w) noexcept nogil
# Appends a record to the pending write. Returns the position of the record. The body of the record is `head` followed
# by `rest`. The caller must call log_fits() first.
cdef uint64_t log_append(LogWriter *w, uint8_t type, uint32_t group, uint64_t instance, const void *head,
                         size_t head_size, const void *rest, size_t rest_size) noexcept nogil
# Supplies the crc32c of the body of a record in the pending write, so that log_close_write() need not read the body.
cdef void log_body_crc(LogWriter *w, uint64_t position, uint32_t crc) noexcept nogil
# Completes the pending write: fills in its RECORD_WRITE, computes the crcs and adds zeros. Returns the length of the
# write, or 0 if no write is pending. Call this only once for each write, because it changes w.previous.
cdef size_t log_close_write(LogWriter *w) noexcept nogil
# Call this when the closed write no longer needs the buffer. Later records belong to the next write.
cdef void log_next_write(LogWriter *w) noexcept nogil
# Call this when all writes before the pending one are durable. Only then may the pending write be closed.
cdef void log_written(LogWriter *w) noexcept nogil
# Puts the header block of segment `number` into out[0:BLOCK_BYTES]. The file of the segment has `length` bytes.
cdef void log_segment_header(uint8_t *out, const LogWriter *w, uint64_t number, uint64_t length,
                             uint32_t node) noexcept nogil
cdef uint32_t log_seed(uint64_t inc_hi, uint64_t inc_lo, uint64_t segment) noexcept nogil
# Returns whether data[0:size] begins with a record whose crc is right. The record may have any version and type. Copies
# the record's header to *r. `data` may be unaligned.
cdef bint log_crc_right(const uint8_t *data, size_t size, uint32_t seed, Record *r) noexcept nogil

cdef inline size_t log_aligned(size_t size) noexcept nogil:
    return (size + 7) & ~(<size_t>7)

cdef inline size_t log_blocks(size_t size) noexcept nogil:
    return (size + (BLOCK_BYTES - 1)) & ~(<size_t>(BLOCK_BYTES - 1))

cdef inline uint64_t log_length(const Segment *h) noexcept nogil:
    """Returns the length of a segment's file according to its header."""
    return <uint64_t>h.blocks * BLOCK_BYTES if h.blocks else h.size

cdef inline uint64_t log_least(size_t size) noexcept nogil:
    """Returns the length of the shortest file that can hold a record with a body of `size` bytes.

    Besides the record, the file needs space for its header and for the write that ends the segment.
    """
    return log_blocks(WRITE_HEAD_BYTES + RECORD_HEAD_BYTES + log_aligned(size)) + 2 * BLOCK_BYTES

cdef inline bint log_known(const Record *r) noexcept nogil:
    return r.version == RECORD_VERSION and RECORD_WRITE <= r.type <= RECORD_DROPPED

cdef inline bint log_counts(uint8_t type) noexcept nogil:
    """Whether a record of this type advances the log position that this node reports to other nodes (rule 31).

    A node logs a promise or a value only after hearing from another node. It can log all other types in isolation.
    """
    return type == RECORD_PROMISE or type == RECORD_ACCEPT or type == RECORD_LEARN
