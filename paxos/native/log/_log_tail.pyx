# cython: language_level=3
"""Follows the log of a running node, and finds the chosen values of many groups in one pass.

An accepted value counts as chosen only if it leads to the chain checksum of a chosen watermark. If values are missing before a
watermark, a new run begins there.
"""
import os

from libc.errno cimport EBADMSG, EIO, ENOENT
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._log_format cimport RecordRef, log_memory
from paxos.native.log._segment_reader cimport (
    BAD_DISK, SegmentReader, TAKEN, reader_close, reader_enter, reader_free, reader_init, reader_next, watermark_in,
)
from paxos.native.protocol._batch_timestamps cimport stamp_at, stamp_read
from paxos.native.protocol._codec cimport chain_next, value_check, value_copy
from paxos.native.protocol._types cimport (
    RECORD_BASE, RECORD_LEARN, RECORD_WATERMARK, VALUE_BATCH, ChunkHead, RecordBase, RecordWatermark, Stamp, Value,
    ValueHead, value_unref,
)

cdef enum:
    READ_AHEAD = 1048576            # bytes in one disk read. The thread holds the GIL while it verifies them
    MOST_SCANNED = 67108864         # bytes of the log in one call, because a closing node waits for the call


cdef class _Value:
    cdef Value *value

    def __dealloc__(self):
        value_unref(self.value)


cdef _Value _checked_value(const uint8_t *data, size_t size):
    """Copies the value whose head is at `data`. At most `size` bytes are there."""
    cdef ValueHead head
    cdef _Value copy = _Value.__new__(_Value)
    if size < sizeof(ValueHead):
        raise ValueError("the head of a value is incomplete")
    memcpy(&head, data, sizeof(ValueHead))
    if head.size > size - sizeof(ValueHead) or value_check(&head, data + sizeof(ValueHead), head.size) < 0:
        raise ValueError("a value is malformed")
    copy.value = value_copy(&head, data + sizeof(ValueHead))
    return copy


cdef Stamp _stamp_of(const Value *value) noexcept:
    """Returns the timestamp of a checked value. Without one, the time and the version are 0."""
    cdef Stamp stamp
    cdef ChunkHead head
    cdef size_t at = 0
    stamp.time = stamp.version = 0
    while value.kind == VALUE_BATCH and at < value.size:
        if stamp_at(value, at):
            stamp_read(value, &stamp)
        memcpy(&head, value.data + at, sizeof(ChunkHead))
        at += sizeof(ChunkHead) + head.size
    return stamp


def values_of_run(bytes data not None, uint64_t instance, uint32_t chain):
    cdef size_t at = 0, size = len(data)
    cdef _Value each
    cdef Stamp stamp
    cdef list found = []
    while at < size:
        each = _checked_value(<const uint8_t *><const char *>data + at, size - at)
        chain, stamp = chain_next(chain, instance, each.value), _stamp_of(each.value)
        at += sizeof(ValueHead)
        found.append((each.value.kind, each.value.count, data[at:at + each.value.size], chain, stamp.time, stamp.version))
        at += each.value.size
        instance += 1
    return found


cdef class _Cursor:
    """The place of one group, and its run so far."""
    cdef uint32_t group, first_chain, chain
    cdef uint64_t first, end
    cdef int64_t earliest, latest
    cdef list parts
    cdef dict accepted              # by instance, from `end` on. A later record never has a lower ballot

    cdef int begin(self, uint64_t first, uint32_t chain) except -1:
        self.first = self.end = first
        self.first_chain = self.chain = chain
        self.earliest = self.latest = 0
        self.parts = []
        return 0

    cdef tuple run(self):
        data = b"".join(self.parts)
        return self.group, self.first, self.end, self.first_chain, self.chain, self.earliest, self.latest, data

    cdef bint leads_to(self, uint64_t end, uint32_t wanted) except -1:
        cdef uint64_t instance
        cdef uint32_t chain = self.chain
        cdef _Value each
        for instance in range(self.end, end):
            each = self.accepted.get(instance)
            if each is None:
                return False
            chain = chain_next(chain, instance, each.value)
        return chain == wanted

    cdef Py_ssize_t choose(self, uint64_t end, uint32_t chain) except -1:
        """Adds the accepted values below `end` to the run. Returns their bytes."""
        cdef Py_ssize_t size = 0
        cdef ValueHead head
        cdef _Value each
        cdef int64_t time
        while self.end < end:
            each = self.accepted.pop(self.end)
            head = ValueHead(each.value.size, each.value.count, each.value.kind, 0)
            self.parts.append((<const char *>&head)[:sizeof(ValueHead)])
            self.parts.append((<const char *>each.value.data)[:head.size])
            time = _stamp_of(each.value).time
            if time:
                self.earliest, self.latest = min(self.earliest or time, time), time
            size += sizeof(ValueHead) + head.size
            self.end += 1
        self.chain = chain
        return size


cdef class LogTail:
    """See _log_tail.pyi."""
    cdef DataDir folder
    cdef SegmentReader log
    cdef uint64_t newest            # the segment that the node writes
    cdef tuple failed               # the segment and the offset of the last read that has failed
    cdef object start_of
    cdef dict cursors               # by group. None: the group is not wanted
    cdef dict moved                 # the cursors whose run is not taken yet, as an ordered set
    cdef list runs                  # the runs that a gap has ended
    cdef readonly Py_ssize_t size

    def __cinit__(self, DataDir folder not None, uint64_t segment, uint32_t node, incarnation, start_of):
        reader_init(&self.log, &folder.disk, node, incarnation[0], incarnation[1])
        self.log.capacity = READ_AHEAD
        self.log.buffer = log_memory(READ_AHEAD)
        self.log.number = segment
        self.folder, self.start_of = folder, start_of
        self.cursors, self.moved, self.runs = {}, {}, []

    def __dealloc__(self):
        reader_free(&self.log)

    def follows(self, group):
        return self.cursors[group] is not None if group in self.cursors else None

    def read(self, uint64_t oldest, uint64_t segment, uint64_t offset, Py_ssize_t most):
        cdef uint64_t scanned = 0, before
        cdef size_t i
        self.newest = segment
        if self.log.number < oldest:
            self._leave_for(oldest)
        try:
            while self.log.number < segment or (self.log.number == segment and self.log.walk.offset < offset):
                if self.size >= most or scanned >= MOST_SCANNED:
                    return False
                before = self.log.walk.offset
                if self.log.fd < 0:
                    self._open()
                elif self._succeeded(self._next()):
                    scanned += self.log.walk.offset - before
                    for i in range(self.log.walk.table.count):
                        self._record(&self.log.walk.table.refs[i])
                    if self.log.walk.ended:
                        self._leave_for(self.log.number + 1)
            return True
        finally:
            reader_close(&self.log)     # an open file would keep a deleted segment on the disk

    def confirm(self, group, uint64_t chosen, uint32_t chain):
        cdef _Cursor cursor = self.cursors.get(group)
        if cursor is not None and chosen > cursor.end and cursor.leads_to(chosen, chain):
            self._choose(cursor, chosen, chain)

    def take(self):
        cdef _Cursor cursor
        runs, moved = self.runs, self.moved
        self.runs, self.moved, self.size = [], {}, 0
        for cursor in moved:
            runs.append(cursor.run())
            cursor.begin(cursor.end, cursor.chain)
        return runs

    # -- the writes of the log

    cdef void _leave_for(self, uint64_t segment) noexcept:
        reader_close(&self.log)
        self.log.number = segment
        self.log.walk.offset = 0

    cdef int _open(self) except -1:
        """Opens the present segment, and goes to the place at which the last call has ended."""
        cdef int outcome
        walk = self.log.walk
        with nogil:
            outcome = reader_enter(&self.log, self.log.number, False)
        if walk.offset:
            self.log.walk = walk
        return self._succeeded(outcome)

    cdef int _next(self) noexcept:
        if self.log.walk.offset < self.log.begin + self.log.filled:
            return reader_next(&self.log)   # to release the GIL for each write would cost a change of threads each time
        with nogil:
            return reader_next(&self.log)

    cdef int _succeeded(self, int outcome) except -1:
        """Leaves out a segment that is deleted, or damaged in two attempts. The runs may then show a gap."""
        cdef int error = self.log.error if outcome == BAD_DISK else EBADMSG
        if outcome == TAKEN:
            return True
        lasts = error == ENOENT or (error in (EIO, EBADMSG) and self.failed == (self.log.number, self.log.walk.offset))
        if lasts and self.log.number < self.newest:         # the log may stay in its newest segment for ever
            self._leave_for(self.log.number + 1)
            return False
        self.failed = self.log.number, self.log.walk.offset
        raise OSError(error, os.strerror(error), self.folder.where(f"{self.log.number:016x}.seg"))

    # -- values

    cdef _Cursor _cursor_of(self, group):
        cdef _Cursor cursor = None
        if group in self.cursors:
            return self.cursors[group]
        start = self.start_of(group)
        if start is not None:
            cursor = _Cursor.__new__(_Cursor)
            cursor.group, cursor.accepted = group, {}
            cursor.begin(start[0], start[1])
        self.cursors[group] = cursor
        return cursor

    cdef int _record(self, const RecordRef *ref) except -1:
        cdef const RecordWatermark *known = watermark_in(ref)
        cdef const uint8_t *head
        cdef _Cursor cursor
        cdef _Value each
        if known == NULL and (ref.type != RECORD_BASE or ref.size < sizeof(RecordBase)):
            return 0
        cursor = self._cursor_of(ref.group)
        if cursor is None:
            return 0
        if known == NULL:
            return self._advance(cursor, ref.instance, (<const RecordBase *>ref.body).chain)
        self._advance(cursor, known.chosen, known.chain)
        if ref.type == RECORD_WATERMARK or ref.instance < cursor.end:
            return 0
        head = <const uint8_t *>(known + 1)
        each = _checked_value(head, <size_t>(ref.body + ref.size - head))
        cursor.accepted[ref.instance] = each
        if ref.type == RECORD_LEARN and ref.instance == cursor.end:
            self._choose(cursor, ref.instance + 1, chain_next(cursor.chain, ref.instance, each.value))
        return 0

    cdef int _advance(self, _Cursor cursor, uint64_t chosen, uint32_t chain) except -1:
        if chosen < cursor.end:
            return 0
        if cursor.leads_to(chosen, chain):
            return self._choose(cursor, chosen, chain) if chosen > cursor.end else 0
        if cursor.parts:
            self.runs.append(cursor.run())
        cursor.accepted = {instance: each for instance, each in cursor.accepted.items() if instance >= chosen}
        self.moved[cursor] = None
        return cursor.begin(chosen, chain)

    cdef int _choose(self, _Cursor cursor, uint64_t end, uint32_t chain) except -1:
        self.size += cursor.choose(end, chain)
        self.moved[cursor] = None
        return 0
