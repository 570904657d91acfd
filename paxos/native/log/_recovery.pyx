# cython: language_level=3
"""Recovery of the log. Recovery checks the bytes of all segments, without I/O.

Theory of operation
===================

The writer makes one write at a time. A write begins with a RECORD_WRITE record. All records that were waiting to be
written follow, and then zeros up to the next block. RECORD_WRITE contains its own position. It also says up to what
position the log was durable when the write began.

A recycled file still contains old bytes. Recovery never uses them, for two reasons:

- Each crc starts from a seed that depends on the incarnation and the segment number. So old records in a recycled
  segment do not verify.
- Each record contains the crc of the previous record. So a record is valid only if it still follows the record after
  which it was written.

The last write of a segment has the flag LOG_END_FLAG. The writer changes from segment n to segment n+1 in this order:

    1. It writes the header of n+1 into a spare (a preallocated or recycled file) and makes it durable.
    2. It renames the spare to segment n+1 and syncs the directory.
    3. It ends n with a durable write that has the flag LOG_END_FLAG.
    4. It makes the first write in n+1.

So a write with LOG_END_FLAG in n proves that n+1 existed with a valid header. The field `durable` in the header of n+1
proves that n was durable up to the write with LOG_END_FLAG.

Before the writer recycles a segment, it makes a durable write. The field `oldest` of this write says that the log now
begins with the next segment.

Recovery reads the writes in order until it reaches a position P where no complete write begins. Then it searches all
blocks after P for valid RECORD_WRITE records, in this segment and in all later ones. The table below shows the result
for each case. The table uses these names:

    P   the first position where no complete write begins; S is the segment of P
    H   the position up to which the log was durable, as the valid RECORD_WRITE records and headers prove
    D   the field `durable` in the header of segment S+1

    row  what is found                                                      result
     1   no segment                                                         empty: a new log
     2   a header does not verify, and row 12 does not apply                corruption
     3   an unknown version or type in a header or record with a right crc  unsupported
     4   a gap in the segment numbers                                       corruption: a segment is missing
     5   the number of the first segment is above the highest `oldest`      corruption: the oldest segment is missing
     6   a header contradicts another header, the name or length of the
         file, or the crc of the previous record; or the segment
         number is too high for positions of 64 bits                        corruption
     7   the last segment ends with LOG_END_FLAG                            corruption: the newest segment is missing
     8   H > P                                                              corruption: acknowledged data is bad
     9   a record has the right crc and chain, but impossible contents      corruption
    10   H <= P, only zeros from P to the end of S, no segment S+1          good: the log ends at P
    11   H <= P, other bytes after P, no segment S+1                        torn: later bytes are erased
    12   H <= P, S+1 is the last segment and contains no valid write, and
         S+1 has a bad header or D = P: a crash interrupted the change
         from S to S+1                                                      torn: S+1 becomes a spare again
    13   as row 12, but D < P, or there are more segments after S+1         corruption

A special case of row 2: segment n ends with LOG_END_FLAG, but n+1 has a bad header and contains no write. A crash cannot
cause this, because n+1 gets its header before n ends. So the disk must have lost the header.

Recovery keeps or removes a write as a whole, because the node acknowledges all records of a write together.

The bytes between H and the end of the log were readable, but perhaps they are only in the page cache and not on the
disk. So recovery lists them in `rewrite`, and the node writes them again before it relies on them (rule 12).
"""
from cpython.buffer cimport Py_buffer, PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memset

from paxos.native.protocol._codec cimport crc32c
from paxos.native.log._log_format cimport (
    LOG_END_FLAG, RECORD_HEAD_BYTES, RecordRef, SEGMENT_MAX_BYTES, SEGMENT_MIN_BYTES, Segment, WRITE_HEAD_BYTES, log_aligned, log_blocks,
    log_crc_right, log_known, log_length, log_seed,
)
from paxos.native.protocol._types cimport (
    BLOCK_BYTES, RECORD_VERSION, Record, RECORD_IDENTITY, RECORD_WRITE, RecordIdentity, RecordWrite, SEGMENT_MAGIC,
    SEGMENT_VERSION, xrealloc, xzalloc,
)

from paxos.old_formats import OLDEST_SEGMENT_VERSION

cdef uint32_t oldest_version = OLDEST_SEGMENT_VERSION

_REASONS = {
    NO_WRITE: "no valid write begins here",
    STALE_CHAIN: "the write here does not follow the previous record",
    RECORD_BAD: "a record of this write does not verify",
    RECORD_CHAIN: "a record of this write does not follow the previous record",
    PADDING: "the padding after a record is not zero",
    IMPOSSIBLE_WRITE: "a write verifies, but its position, length or restart count is impossible",
    IMPOSSIBLE_RECORD: "a record verifies, but its fields are impossible",
    OTHER_IDENTITY: "an identity record names another node or incarnation than its segment",
    UNKNOWN: "a record verifies, but this version of the library does not know its format version or type",
}


cdef bint _zeros(const uint8_t *data, size_t size) noexcept nogil:
    if size == 0:
        return True
    return data[0] == 0 and (size == 1 or memcmp(data, data + 1, size - 1) == 0)


cdef int recovery_write(const uint8_t *data, size_t bytes_left, uint64_t position, uint32_t seed, Record *r,
                        RecordWrite *write) noexcept nogil:
    """Checks only the RECORD_WRITE at `data`, and not the records after it.

    `data` has at least one block. `bytes_left` is the number of bytes up to the end of the segment.
    """
    if not log_crc_right(data, BLOCK_BYTES, seed, r):
        return NO_WRITE
    if r.version != RECORD_VERSION:
        return UNKNOWN
    # A value may contain a copy of log bytes, even of a RECORD_WRITE. Such a copy still contains its original position, so the
    # position check rejects it.
    if r.type != RECORD_WRITE or r.instance != position:
        return NO_WRITE
    if r.size != sizeof(RecordWrite) or r.group != 0 or r.zero != 0 or r.flags & ~LOG_END_FLAG:
        return IMPOSSIBLE_WRITE
    memcpy(write, data + RECORD_HEAD_BYTES, sizeof(RecordWrite))
    if (write.durable != position or write.length < BLOCK_BYTES or write.length % BLOCK_BYTES != 0 or write.length > bytes_left
            or (not r.flags & LOG_END_FLAG and bytes_left - write.length < BLOCK_BYTES)
            or write.records > (write.length - WRITE_HEAD_BYTES) / RECORD_HEAD_BYTES):
        return IMPOSSIBLE_WRITE
    return OK


cdef void _note(Walk *k, const RecordWrite *write) noexcept nogil:
    """Updates the highest values in `k` from a valid RECORD_WRITE. The record may be at any position in the log."""
    cdef uint64_t segment = write.durable / k.segment_size
    # The record stores only the low 32 bits of the oldest segment's number. The full number is at most `segment`.
    cdef uint64_t oldest = segment >> 32 << 32 | write.oldest
    if oldest > segment and segment >> 32:
        oldest -= <uint64_t>1 << 32
    if write.durable > k.durable:
        k.durable = write.durable
    if oldest > k.oldest:
        k.oldest = oldest
    if write.restart_count > k.restart_count:
        k.restart_count = write.restart_count


cdef void _add_record(RecordTable *t, uint64_t position, const Record *r, const uint8_t *body) noexcept nogil:
    cdef RecordRef *ref
    if t.count == t.capacity:
        t.capacity = t.capacity * 2 if t.capacity else 256
        t.refs = <RecordRef *>xrealloc(t.refs, t.capacity * sizeof(RecordRef))
    ref = &t.refs[t.count]
    ref.position = position
    ref.body = body
    ref.instance = r.instance
    ref.size = r.size
    ref.group = r.group
    ref.type = r.type
    t.count += 1


cdef int recovery_records(Walk *k, const uint8_t *data, uint64_t position, uint32_t seed, const RecordWrite *write,
                          uint32_t chain) noexcept nogil:
    """Checks the records of the write at `data` and adds them to the table. `chain` is the crc of the preceding record."""
    cdef size_t at = WRITE_HEAD_BYTES, end
    cdef uint32_t _
    cdef Record r
    cdef RecordIdentity identity
    for _ in range(write.records):
        if at > write.length or not log_crc_right(data + at, write.length - at, seed, &r):
            return RECORD_BAD
        if r.previous != chain:
            return RECORD_CHAIN
        if not log_known(&r):
            return UNKNOWN
        if r.type == RECORD_WRITE or r.flags != 0 or r.zero != 0:
            return IMPOSSIBLE_RECORD
        if r.type == RECORD_IDENTITY:
            if r.size != sizeof(RecordIdentity):
                return IMPOSSIBLE_RECORD
            memcpy(&identity, data + at + RECORD_HEAD_BYTES, sizeof(RecordIdentity))
            if (identity.inc_hi != k.inc_hi or identity.inc_lo != k.inc_lo or identity.node != k.node
                    or identity.restart_count != write.restart_count):
                return OTHER_IDENTITY
        chain = r.crc
        end = at + RECORD_HEAD_BYTES + r.size
        _add_record(&k.table, position + at, &r, data + at + RECORD_HEAD_BYTES)
        at = at + RECORD_HEAD_BYTES + log_aligned(r.size)
        if at > write.length:
            return IMPOSSIBLE_RECORD        # lengths are multiples of 8, so only a bug in the writer leads here
        if not _zeros(data + end, at - end):
            return PADDING
    if not _zeros(data + at, write.length - at):
        return PADDING
    if log_blocks(at) != write.length:
        return IMPOSSIBLE_WRITE
    k.chain = chain
    return OK


cdef int recovery_step(Walk *k, const uint8_t *data, size_t there, uint64_t number, size_t *length) noexcept nogil:
    cdef uint32_t seed = log_seed(k.inc_hi, k.inc_lo, number)
    cdef uint64_t position = number * k.segment_size + k.offset
    cdef size_t count_before = k.table.count
    cdef Record r
    cdef RecordWrite write
    cdef int reason = recovery_write(data, k.length - k.offset, position, seed, &r, &write)
    if reason != OK and reason != IMPOSSIBLE_WRITE:
        return reason
    if r.previous != k.chain:
        return STALE_CHAIN
    if reason != OK or write.restart_count < k.restart_count:
        return IMPOSSIBLE_WRITE
    length[0] = write.length
    if write.length > there:
        return MORE
    reason = recovery_records(k, data, position, seed, &write, r.crc)
    if reason != OK:
        k.table.count = count_before
        return reason
    _note(k, &write)
    k.last = position
    k.offset += write.length
    k.ended = r.flags & LOG_END_FLAG
    return OK


cdef uint64_t _scan(Walk *k, const uint8_t *data, uint64_t number, uint64_t offset, uint64_t size) noexcept nogil:
    """Searches for valid RECORD_WRITE records from `offset` on. Returns the position of the last one, or 0."""
    cdef uint32_t seed = log_seed(k.inc_hi, k.inc_lo, number)
    cdef uint64_t position, last = 0
    cdef Record r
    cdef RecordWrite write
    while offset + BLOCK_BYTES <= size:
        position = number * k.segment_size + offset
        if recovery_write(data + offset, size - offset, position, seed, &r, &write) == OK:
            _note(k, &write)
            last = position
        offset += BLOCK_BYTES
    return last


cdef int recovery_header(const uint8_t *data, size_t size, Segment *h) noexcept nogil:
    if size < BLOCK_BYTES:
        return -1
    memcpy(h, data, sizeof(Segment))
    if h.magic != SEGMENT_MAGIC or crc32c(0, data + 8, BLOCK_BYTES - 8) != h.crc:
        return -1
    if not oldest_version <= h.version <= SEGMENT_VERSION:
        return 1
    if (h.size < SEGMENT_MIN_BYTES or h.size > SEGMENT_MAX_BYTES or h.size % BLOCK_BYTES != 0 or log_length(h) < SEGMENT_MIN_BYTES
            or log_length(h) > h.size):
        return -1
    return 0


cdef class RecoveredLog:
    """The result of :func:`recover`. See _recovery.pyi."""

    def __dealloc__(self):
        cdef Py_buffer *views = <Py_buffer *>self.views
        cdef size_t i
        for i in range(self.view_count):
            PyBuffer_Release(&views[i])
        free(self.views)
        free(self.numbers)
        free(self.walk.table.refs)

    @property
    def previous(self):
        """The crc of the last record. The next record must contain it."""
        return self.walk.chain

    @property
    def restart_count(self):
        """The highest restart count in the log. The next start of the node uses this number plus one."""
        return self.walk.restart_count

    @property
    def incarnation(self):
        """The incarnation as two 64-bit numbers: (high, low)."""
        return self.walk.inc_hi, self.walk.inc_lo

    @property
    def node(self):
        """The id of the node that the log belongs to."""
        return self.walk.node

    @property
    def segment_size(self):
        """The size of a segment in bytes, from its header."""
        return self.walk.segment_size

    @property
    def records(self):
        """All records in log order: [(position, type, group, instance, body)].

        RECORD_WRITE records are left out. The list is empty unless the outcome is good or torn.
        """
        return [self.record(i) for i in range(self.walk.table.count)]

    def record(self, size_t index):
        """Returns a record as (position, type, group, instance, body). Raises IndexError unless ``index < legible``.

        Tools use this method to show the records before the corruption.
        """
        cdef RecordRef *ref
        if index >= self.legible:
            raise IndexError(f"record {index} of {self.legible}")
        ref = &self.walk.table.refs[index]
        return ref.position, ref.type, ref.group, ref.instance, <bytes>(<const char *>ref.body)[:ref.size]

    cdef const uint8_t *bytes_of(self, uint64_t number):
        """Returns the bytes of a segment."""
        return <const uint8_t *>(<Py_buffer *>self.views)[number - self.numbers[0]].buf

    cdef uint64_t length_of(self, uint64_t number):
        """Returns the length of a segment's file."""
        return (<Py_buffer *>self.views)[number - self.numbers[0]].len

    cdef _take(self, segments):
        cdef Py_buffer *views = <Py_buffer *>xzalloc(len(segments) * sizeof(Py_buffer))
        self.views = views
        self.numbers = <uint64_t *>xzalloc(len(segments) * sizeof(uint64_t))
        for number in sorted(segments):
            self.numbers[self.view_count] = number
            PyObject_GetBuffer(segments[number], &views[self.view_count], PyBUF_SIMPLE)
            self.view_count += 1

    cdef _bad(self, int row, uint64_t number, uint64_t offset, str why):
        self.outcome = "unsupported" if row == 3 else "corrupt"
        self.row = row
        self.where = (number, offset)
        self.why = why
        self.legible = self.walk.table.count
        self.walk.table.count = 0       # the log is incomplete, so `records` must be empty

    cdef _classify(self):
        """Finds the row of the table above: checks the headers, reads the writes up to P, then searches the blocks after P."""
        cdef Py_buffer *views = <Py_buffer *>self.views
        cdef Walk *k = &self.walk
        cdef size_t i, length = 0, n = self.view_count, at = 0
        cdef Segment h, first
        cdef RecordWrite write
        cdef int state, reason = OK
        cdef bint known = False, bad_last = False
        cdef uint64_t position, last, valid = 0
        cdef const uint8_t *data
        memset(&first, 0, sizeof(first))
        self.erase, self.rewrite, self.drop, self.why = [], [], [], ""
        if n == 0:
            self.outcome, self.row = "empty", 1
            return
        for i in range(n):
            state = recovery_header(<const uint8_t *>views[i].buf, views[i].len, &h)
            if state > 0:                   # an unknown version. Below 0: not a valid header
                return self._bad(3, self.numbers[i], 0, f"the segment has format version {h.version}, but this "
                                 f"version of the library knows only the versions {oldest_version} to {SEGMENT_VERSION}")
            if state < 0:
                if i + 1 < n or i == 0:
                    return self._bad(2, self.numbers[i], 0, "the segment's header does not verify")
                bad_last = True             # row 2 or row 12 applies, depending on the previous segment
                continue
            if not known:
                known, first = True, h
                k.segment_size, k.inc_hi, k.inc_lo, k.node = h.size, h.inc_hi, h.inc_lo, h.node
            if (h.size != first.size or h.inc_hi != first.inc_hi or h.inc_lo != first.inc_lo or h.node != first.node):
                return self._bad(6, self.numbers[i], 0, "the segment belongs to another log than the first segment")
            if h.number != self.numbers[i]:
                return self._bad(6, self.numbers[i], 0, f"the segment's header says that it is number {h.number}")
            if h.number >= UINT64_MAX // h.size:
                return self._bad(6, self.numbers[i], 0, "the segment's number is too high for positions of 64 bits")
            if <uint64_t>views[i].len != log_length(&h):
                return self._bad(6, self.numbers[i], 0, f"the segment has {views[i].len} bytes, but its header says "
                                 f"{log_length(&h)}")
            k.durable = max(k.durable, h.durable)
            k.oldest = max(k.oldest, h.oldest)
        for i in range(1, n):
            if self.numbers[i] != self.numbers[i - 1] + 1:
                return self._bad(4, self.numbers[i - 1] + 1, 0, "this segment is missing, but a later segment exists")

        # Read the writes up to P, the first position where no complete write begins.
        k.chain = first.previous
        at = 0
        while True:
            k.offset = BLOCK_BYTES
            k.ended = False
            k.length = views[at].len
            data = <const uint8_t *>views[at].buf
            with nogil:
                while reason == OK and not k.ended:
                    reason = recovery_step(k, data + k.offset, k.length - k.offset, self.numbers[at], &length)
            if reason != OK:
                break
            if at + 1 == n:
                return self._bad(7, self.numbers[at] + 1, 0, "this segment is missing, but the previous segment says "
                                 "that the log continues here")
            if at + 2 == n and bad_last:
                return self._bad(2, self.numbers[n - 1], 0, "the segment's header does not verify")
            at += 1
            recovery_header(<const uint8_t *>views[at].buf, views[at].len, &h)
            if h.previous != k.chain or h.durable != k.last:
                return self._bad(6, self.numbers[at], 0, "the segment does not continue the previous segment")
        position = self.numbers[at] * k.segment_size + k.offset
        if reason == UNKNOWN:
            return self._bad(3, self.numbers[at], k.offset, _REASONS[UNKNOWN])
        if reason >= CONTRADICTION:
            return self._bad(9, self.numbers[at], k.offset, _REASONS[reason])

        # Search the blocks after the last complete write for valid RECORD_WRITE records (rule 13).
        for i in range(at, n):
            data = <const uint8_t *>views[i].buf
            with nogil:
                last = _scan(k, data, self.numbers[i], k.offset if i == at else BLOCK_BYTES,
                             min(<uint64_t>views[i].len, k.segment_size))
            if i > at:
                valid = max(valid, last)    # not 0: a segment after S has a valid write
        if k.durable > position:
            return self._bad(8, self.numbers[at], k.offset, f"{_REASONS[reason]}, but the log was durable up to "
                             f"segment {k.durable // k.segment_size}, offset {k.durable % k.segment_size}")
        if self.numbers[0] > k.oldest:
            return self._bad(5, self.numbers[0] - 1, 0,
                             f"this segment is missing: the log begins in segment {k.oldest}")
        if at + 1 < n:
            recovery_header(<const uint8_t *>views[at + 1].buf, views[at + 1].len, &h)
            if at + 2 < n or valid or (not bad_last and h.durable != position):
                return self._bad(13, self.numbers[at], k.offset, f"{_REASONS[reason]}, but a later segment is in use")
            self.drop.append(self.numbers[at + 1])

        self.legible = k.table.count
        self.cut = (self.numbers[at], k.offset)
        data = <const uint8_t *>views[at].buf
        self._list_erase(data, self.numbers[at], k.offset)
        self.outcome = "torn" if self.erase or self.drop else "good"
        self.row = 12 if self.drop else 11 if self.erase else 10
        if k.last and k.last == k.durable:
            # Each write proves that all earlier writes are durable. So only the last complete write might not be durable. This
            # write may be at the end of the previous segment.
            i = at if k.last / k.segment_size == self.numbers[at] else at - 1
            last = k.last % k.segment_size
            memcpy(&write, <const uint8_t *>views[i].buf + last + RECORD_HEAD_BYTES, sizeof(write))
            self.rewrite.append((self.numbers[i], last, write.length))

    cdef _list_erase(self, const uint8_t *data, uint64_t number, uint64_t offset):
        """Adds the runs of blocks that are not zero, from `offset` to the end of the segment, to `erase`."""
        cdef uint64_t begin = 0, size = self.walk.length
        while offset < size:
            if _zeros(data + offset, BLOCK_BYTES):
                if begin:
                    self.erase.append((number, begin, offset - begin))
                begin = 0
            elif begin == 0:
                begin = offset
            offset += BLOCK_BYTES
        if begin:
            self.erase.append((number, begin, size - begin))


def recover(segments):
    """Checks a log. See _recovery.pyi."""
    cdef RecoveredLog found = RecoveredLog.__new__(RecoveredLog)
    found._take(dict(segments))
    found._classify()
    return found
