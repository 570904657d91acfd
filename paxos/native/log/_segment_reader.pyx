# cython: language_level=3
"""Reads the segments of a log that a node may be writing. The reader takes no lock and changes nothing.

The reader reads from the disk, and not from the page cache, if the file system supports this.
"""
from libc.errno cimport EINVAL
from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.log._disk cimport DISK_DIRECT, Disk
from paxos.native.log._log_format cimport Segment, log_length, log_memory
from paxos.native.log._recovery cimport MORE, recovery_header, recovery_step
from paxos.native.log._segment_pool cimport NAME_BYTES, segment_name
from paxos.native.protocol._types cimport BLOCK_BYTES

cdef enum:
    READ_AHEAD_BYTES = 2097152      # bytes in one disk read, unless a write is larger


cdef void reader_init(SegmentReader *s, Disk *disk, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    memset(s, 0, sizeof(SegmentReader))
    s.disk = disk
    s.walk.node = node
    s.walk.inc_hi = inc_hi
    s.walk.inc_lo = inc_lo
    s.fd = -1


cdef void reader_close(SegmentReader *s) noexcept nogil:
    if s.fd >= 0:
        s.disk.close(s.disk, s.fd)                      # errors are ignored: the file was only read
        s.fd = -1


cdef void reader_free(SegmentReader *s) noexcept nogil:
    reader_close(s)
    free(s.buffer)
    free(s.walk.table.refs)
    s.buffer = NULL
    s.walk.table.refs = NULL


cdef int _read(SegmentReader *s, size_t size) noexcept nogil:
    """Reads at least `size` bytes from walk.offset on into the buffer."""
    if s.walk.offset >= s.begin and s.walk.offset + size <= s.begin + s.filled:
        return 0
    if size > s.capacity:
        free(s.buffer)
        s.capacity = max(size, <size_t>READ_AHEAD_BYTES)
        s.buffer = log_memory(s.capacity)
    s.begin = s.walk.offset
    s.filled = <size_t>min(<uint64_t>s.capacity, s.walk.length - s.begin)
    s.error = s.disk.read(s.disk, s.fd, s.buffer, s.filled, s.begin)
    if s.error:
        s.filled = 0
    return s.error


cdef int reader_enter(SegmentReader *s, uint64_t number, bint following) noexcept nogil:
    cdef char name[NAME_BYTES]
    cdef Segment h
    reader_close(s)
    s.number = number
    s.filled = 0
    s.walk.offset = 0
    s.walk.ended = False
    s.walk.length = BLOCK_BYTES                         # the header contains the real length
    if not following:
        s.walk.restart_count = 0                        # the previously open segment may have been newer
    segment_name(name, number)
    s.error = s.disk.open(s.disk, name, DISK_DIRECT, &s.fd)
    if s.error == EINVAL:
        s.error = s.disk.open(s.disk, name, 0, &s.fd)
        if s.error == 0:
            s.disk.uncache(s.disk, s.fd)
    if s.error:
        s.fd = -1
        return BAD_DISK
    if _read(s, BLOCK_BYTES):
        return BAD_DISK
    if (recovery_header(s.buffer, BLOCK_BYTES, &h) != 0 or h.number != number or h.node != s.walk.node
            or h.inc_hi != s.walk.inc_hi or h.inc_lo != s.walk.inc_lo
            or (following and (h.previous != s.walk.chain or h.durable != s.walk.last))):
        return BAD_HEADER
    s.walk.segment_size = h.size
    s.walk.length = log_length(&h)
    s.walk.chain = h.previous
    s.walk.offset = BLOCK_BYTES
    return TAKEN


cdef int reader_next(SegmentReader *s) noexcept nogil:
    cdef size_t size = BLOCK_BYTES
    s.walk.table.count = 0
    while True:
        if _read(s, size):
            return BAD_DISK
        s.error = recovery_step(&s.walk, s.buffer + (s.walk.offset - s.begin),
                                <size_t>(s.begin + s.filled - s.walk.offset), s.number, &size)
        if s.error != MORE:
            return BAD_WRITE if s.error else TAKEN
