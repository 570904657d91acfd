# cython: language_level=3
"""The byte layout of the log, without I/O. docs/internals/log-format.md describes every byte.

_recovery checks the bytes of an existing log. _log_writer and _segments read and write the files.
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos.native._syscalls cimport prefer_huge_pages
from paxos.native.protocol._codec cimport crc32c, crc_joined
from paxos.native.protocol._types cimport (
    BLOCK_BYTES, RECORD_VERSION, Record, RECORD_WRITE, RecordWrite, SEGMENT_MAGIC, SEGMENT_VERSION, xrealloc,
)

cdef extern from "<stdlib.h>" nogil:
    int posix_memalign(void **out, size_t alignment, size_t size)

cdef enum:
    HUGE_PAGE_BYTES = 2097152

if sizeof(Segment) != 72:
    raise ImportError(f"paxos: the segment header has {sizeof(Segment)} bytes on this platform, the format says 72")


cdef uint32_t log_seed(uint64_t inc_hi, uint64_t inc_lo, uint64_t segment) noexcept nogil:
    cdef uint64_t words[3]
    words[0] = inc_hi
    words[1] = inc_lo
    words[2] = segment
    return crc32c(0, words, sizeof(words))


cdef uint8_t *log_memory(size_t size) noexcept nogil:
    cdef void *memory = NULL
    cdef bint huge = size != 0 and size % HUGE_PAGE_BYTES == 0
    if posix_memalign(&memory, <size_t>HUGE_PAGE_BYTES if huge else <size_t>BLOCK_BYTES, size) != 0:
        xrealloc(NULL, <size_t>-1 >> 1)     # prints "out of memory" and ends the process
    if huge:
        # A direct write has a per-page cost, especially on a virtual disk, so ask for huge pages. The kernel may ignore the hint.
        prefer_huge_pages(memory, size)
    return <uint8_t *>memory


cdef void _reserve(LogWriter *w, size_t need) noexcept nogil:
    """Enlarges the buffer to at least `need` bytes."""
    cdef uint8_t *bigger
    if need <= w.capacity:
        return
    w.capacity = (max(2 * w.capacity, need) + HUGE_PAGE_BYTES - 1) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
    bigger = log_memory(w.capacity)
    memcpy(bigger, w.buffer, w.used)
    free(w.buffer)
    w.buffer = bigger


cdef void log_writer_init(LogWriter *w, uint64_t segment_size, uint64_t inc_hi, uint64_t inc_lo,
                          uint32_t restart_count) noexcept nogil:
    memset(w, 0, sizeof(LogWriter))
    w.segment_size = segment_size
    w.inc_hi = inc_hi
    w.inc_lo = inc_lo
    w.restart_count = restart_count
    w.oldest = 1
    log_writer_at(w, 1, segment_size, BLOCK_BYTES, 0, segment_size + BLOCK_BYTES)
    w.capacity = 2 * BLOCK_BYTES
    w.buffer = log_memory(w.capacity)


cdef void log_writer_free(LogWriter *w) noexcept nogil:
    free(w.buffer)
    memset(w, 0, sizeof(LogWriter))


cdef void log_writer_at(LogWriter *w, uint64_t segment, uint64_t length, uint64_t offset, uint32_t previous,
                        uint64_t durable) noexcept nogil:
    w.segment = segment
    w.length = length
    w.offset = offset
    w.seed = log_seed(w.inc_hi, w.inc_lo, segment)
    w.previous = previous
    w.durable = durable
    w.used = 0
    w.records = 0
    w.flags = 0


cdef bint log_fits(const LogWriter *w, size_t size) noexcept nogil:
    cdef size_t end = (w.used if w.used else WRITE_HEAD_BYTES) + RECORD_HEAD_BYTES + log_aligned(size)
    # The last block of a segment is reserved for the write that ends the segment (LOG_END_FLAG).
    return w.offset + log_blocks(end) + BLOCK_BYTES <= w.length


cdef void log_begin(LogWriter *w) noexcept nogil:
    if w.used == 0:
        memset(w.buffer, 0, WRITE_HEAD_BYTES)
        w.used = WRITE_HEAD_BYTES


cdef uint64_t log_append(LogWriter *w, uint8_t type, uint32_t group, uint64_t instance, const void *head,
                         size_t head_size, const void *rest, size_t rest_size) noexcept nogil:
    cdef size_t size = head_size + rest_size
    cdef size_t at, end
    cdef Record *r
    log_begin(w)
    at = w.used
    end = at + RECORD_HEAD_BYTES + log_aligned(size)
    _reserve(w, log_blocks(end))
    r = <Record *>(w.buffer + at)
    memset(r, 0, RECORD_HEAD_BYTES)
    r.size = <uint32_t>size
    r.version = RECORD_VERSION
    r.type = type
    r.group = group
    r.instance = instance
    if head_size:
        memcpy(w.buffer + at + RECORD_HEAD_BYTES, head, head_size)
    if rest_size:
        memcpy(w.buffer + at + RECORD_HEAD_BYTES + head_size, rest, rest_size)
    memset(w.buffer + at + RECORD_HEAD_BYTES + size, 0, end - at - RECORD_HEAD_BYTES - size)
    w.used = end
    w.records += 1
    return w.segment * w.segment_size + w.offset + at


cdef void log_body_crc(LogWriter *w, uint64_t position, uint32_t crc) noexcept nogil:
    # `previous` and `crc` are unused until the write is closed, so they can hold a flag and the crc of the body.
    cdef Record *r = <Record *>(w.buffer + (position - w.segment * w.segment_size - w.offset))
    r.previous = 1
    r.crc = crc


cdef size_t log_close_write(LogWriter *w) noexcept nogil:
    cdef size_t length, at = 0
    cdef bint known
    cdef uint32_t chain = w.previous
    cdef Record *r = <Record *>w.buffer
    cdef RecordWrite *write = <RecordWrite *>(w.buffer + RECORD_HEAD_BYTES)
    if w.used == 0:
        return 0
    length = log_blocks(w.used)
    memset(w.buffer + w.used, 0, length - w.used)
    r.size = sizeof(RecordWrite)
    r.version = RECORD_VERSION
    r.type = RECORD_WRITE
    r.flags = w.flags
    r.instance = w.segment * w.segment_size + w.offset
    write.durable = w.durable
    write.restart_count = w.restart_count
    write.length = <uint32_t>length
    write.records = w.records
    write.oldest = <uint32_t>w.oldest
    while at < w.used:
        r = <Record *>(w.buffer + at)
        known = r.previous != 0     # see log_body_crc
        r.previous = chain
        if known:
            r.crc = crc_joined(crc32c(w.seed, w.buffer + at + 4, RECORD_HEAD_BYTES - 4), r.crc, r.size)
        else:
            r.crc = crc32c(w.seed, w.buffer + at + 4, RECORD_HEAD_BYTES - 4 + <size_t>r.size)
        chain = r.crc
        at += RECORD_HEAD_BYTES + log_aligned(r.size)
    w.previous = chain
    return length


cdef void log_next_write(LogWriter *w) noexcept nogil:
    w.offset += log_blocks(w.used)
    w.used = 0
    w.records = 0
    w.flags = 0


cdef void log_written(LogWriter *w) noexcept nogil:
    w.durable = w.segment * w.segment_size + w.offset


cdef void log_segment_header(uint8_t *out, const LogWriter *w, uint64_t number, uint64_t length,
                             uint32_t node) noexcept nogil:
    cdef Segment *h = <Segment *>out
    memset(out, 0, BLOCK_BYTES)
    h.magic = SEGMENT_MAGIC
    h.version = SEGMENT_VERSION
    h.node = node
    h.number = number
    h.size = w.segment_size
    h.inc_hi = w.inc_hi
    h.inc_lo = w.inc_lo
    h.durable = w.durable
    h.oldest = w.oldest
    h.previous = w.previous
    h.blocks = <uint32_t>(length // BLOCK_BYTES) if length != w.segment_size else 0
    h.crc = crc32c(0, out + 8, BLOCK_BYTES - 8)


cdef bint log_crc_right(const uint8_t *data, size_t size, uint32_t seed, Record *r) noexcept nogil:
    if size < RECORD_HEAD_BYTES:
        return False
    memcpy(r, data, RECORD_HEAD_BYTES)
    if r.size > size - RECORD_HEAD_BYTES:
        return False
    return crc32c(seed, data + 4, RECORD_HEAD_BYTES - 4 + <size_t>r.size) == r.crc
