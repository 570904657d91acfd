# cython: language_level=3
"""Finds the chosen values in a log that a node may be writing.

A reader takes no lock and changes nothing. It reads the writes in order and checks them in the same way as recovery.
It uses a write only if all records of the write are valid.

A `_Cursor` finds the chosen value of an instance in the same way as a node that restarts. There are two cases:

- A record contains the value and says that the value is chosen.
- A record says that the chosen watermark is above the instance. In that case the accepted value with the highest ballot
  is the chosen value. The values must lead to the chain checksum of the watermark.

The log may contain values that no record has marked as chosen yet. A watermark that the node supplies can confirm such values.
The *chain checksum* at an instance covers all earlier values of the group.

The log has a gap if values below a watermark are missing, or do not match its checksum. `LogTail` tails many groups for the
archive, and starts a new run of values after a gap. `LogReader` reads one group for a mirror or a tool, and raises at a gap.
"""
import os

from libc.errno cimport EBADMSG, EIO, ENOENT
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._disk cimport Disk, disk_real
from paxos.native.log._log_format cimport RecordRef, log_memory
from paxos.native.log._recovery cimport CONTRADICTION
from paxos.native.log._segment_reader cimport (
    BAD_DISK, BAD_HEADER, BAD_WRITE, SegmentReader, TAKEN, reader_close, reader_enter, reader_free, reader_init, reader_next,
    watermark_in,
)
from paxos.native.log._values cimport value_runs
from paxos.native.protocol._batch_timestamps cimport stamp_at, stamp_read
from paxos.native.protocol._codec cimport chain_next, value_check, value_copy
from paxos.native.protocol._types cimport (
    RECORD_ACCEPT, RECORD_BASE, RECORD_LEARN, RECORD_WATERMARK, RING_INSTANCES, VALUE_BATCH, Ballot, ChunkHead, RecordBase,
    RecordWatermark, Stamp, Value, ValueHead, ballot_compare, value_unref,
)

from paxos.native.log._data_dir import segment_number
from paxos.native.log._recovery import _REASONS
from paxos.errors import StorageError

cdef extern from "Python.h" nogil:
    ctypedef struct PyThreadState
    PyThreadState *PyEval_SaveThread()
    void PyEval_RestoreThread(PyThreadState *state)

cdef enum:
    READ_AHEAD_BYTES = 1048576      # bytes in one disk read. The thread holds the GIL while it verifies them
    MOST_SCANNED_BYTES = 67108864   # limit on the bytes scanned in one call, because a closing node waits for the call


cdef class _Value:
    cdef Value *value
    cdef Ballot ballot              # the ballot under which the node accepted the value

    def __dealloc__(self):
        value_unref(self.value)


cdef _Value _checked_value(const uint8_t *data, size_t size):
    """Copies the value whose head is at `data`. At most `size` bytes may be read."""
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
    """Returns the timestamp of a checked value. If the value has no timestamp, the time and the version are 0."""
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
    """Finds the chosen values of one group in its records."""
    cdef uint32_t group
    cdef readonly uint64_t chosen   # the next instance whose chosen value the cursor must find
    cdef readonly uint32_t chain    # chain checksum of all values below `chosen`
    # By instance, from `chosen` on: the value with the highest ballot so far. At most RING_INSTANCES.
    cdef dict accepted
    cdef list found                 # the most recent values below `chosen`, kept until a subclass consumes them

    def __cinit__(self):
        self.accepted, self.found = {}, []

    cdef int note_value(self, const RecordRef *ref) except -1:
        """Stores a record's value. Process the record's watermark first. Raises ValueError for an impossible record."""
        if ref.type == RECORD_WATERMARK or ref.instance < self.chosen:
            return 0
        cdef const uint8_t *head = <const uint8_t *>(watermark_in(ref) + 1)
        cdef _Value each = _checked_value(head, <size_t>(ref.body + ref.size - head))
        cdef _Value before = self.accepted.get(ref.instance)
        if head + sizeof(ValueHead) + each.value.size != ref.body + ref.size:
            raise ValueError("a record is longer than its value")
        if ref.type == RECORD_LEARN and ref.instance == self.chosen:
            self.accepted[ref.instance] = each
            return self.choose(ref.instance + 1, chain_next(self.chain, ref.instance, each.value))
        if ref.type != RECORD_ACCEPT or ref.instance - self.chosen >= RING_INSTANCES:
            raise ValueError("an instance is too far above the chosen watermark")
        each.ballot = (<const Ballot *>ref.body)[0]
        if each.ballot.round == 0:
            raise ValueError("a ballot has no round")
        if before is None or ballot_compare(&each.ballot, &before.ballot) >= 0:
            self.accepted[ref.instance] = each
        return 0

    cdef (uint64_t, uint32_t) reach(self, uint64_t end):
        """Returns the first instance without an accepted value, at most `end`, and the chain checksum before it."""
        cdef uint64_t instance
        cdef uint32_t chain = self.chain
        cdef _Value each
        for instance in range(self.chosen, end):
            each = self.accepted.get(instance)
            if each is None:
                return instance, chain
            chain = chain_next(chain, instance, each.value)
        return end, chain

    cdef int choose(self, uint64_t end, uint32_t chain) except -1:
        while self.chosen < end:
            self.found.append(self.accepted.pop(self.chosen))
            self.chosen += 1
        self.chain = chain
        return 0

    cdef bint confirm(self, uint64_t end, uint32_t wanted) except -1:
        """Marks the accepted values below `end` as chosen if their chain checksum is `wanted`. Returns False for a gap."""
        if end < self.chosen:
            return True
        reached, chain = self.reach(end)
        if reached < end or chain != wanted:
            return False
        self.choose(end, chain)
        return True


cdef class _Run(_Cursor):
    """The cursor of `LogTail` for one group, with the run of consecutive values collected so far."""
    cdef uint64_t first
    cdef uint32_t first_chain
    cdef int64_t earliest, latest
    cdef list parts

    cdef int begin(self, uint64_t first, uint32_t chain) except -1:
        self.first = self.chosen = first
        self.first_chain = self.chain = chain
        self.earliest = self.latest = 0
        self.parts = []
        return 0

    cdef tuple run(self):
        data = b"".join(self.parts)
        return self.group, self.first, self.chosen, self.first_chain, self.chain, self.earliest, self.latest, data

    cdef Py_ssize_t encode(self) except -1:
        """Moves the values in `found` to the run. Returns their encoded size in bytes."""
        cdef Py_ssize_t size = 0
        cdef ValueHead head
        cdef _Value each
        cdef int64_t time
        for each in self.found:
            head = ValueHead(each.value.size, each.value.count, each.value.kind, 0)
            self.parts.append((<const char *>&head)[:sizeof(ValueHead)])
            self.parts.append((<const char *>each.value.data)[:head.size])
            time = _stamp_of(each.value).time
            if time:
                self.earliest, self.latest = min(self.earliest or time, time), time
            size += sizeof(ValueHead) + head.size
        self.found.clear()
        return size


cdef class LogTail:
    """See _log_tail.pyi."""
    cdef DataDir folder
    cdef SegmentReader log
    cdef uint64_t newest            # the segment that the node writes
    cdef tuple failed               # the segment and the offset of the last read that has failed
    cdef object start_of
    cdef dict cursors               # by group. None: the group is not wanted
    cdef dict moved                 # the cursors with a run that take() has not returned yet, as an ordered set
    cdef list runs                  # the runs that a gap has ended
    cdef readonly Py_ssize_t size

    def __cinit__(self, DataDir folder not None, uint64_t segment, uint32_t node, incarnation, start_of):
        reader_init(&self.log, &folder.disk, node, incarnation[0], incarnation[1])
        self.log.capacity = READ_AHEAD_BYTES
        self.log.buffer = log_memory(READ_AHEAD_BYTES)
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
                if self.size >= most or scanned >= MOST_SCANNED_BYTES:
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
        cdef _Run cursor = self.cursors.get(group)
        if cursor is not None and cursor.confirm(chosen, chain):
            self._collect(cursor)

    def take(self):
        cdef _Run cursor
        runs, moved = self.runs, self.moved
        self.runs, self.moved, self.size = [], {}, 0
        for cursor in moved:
            runs.append(cursor.run())
            cursor.begin(cursor.chosen, cursor.chain)
        return runs

    # -- the writes of the log

    cdef void _leave_for(self, uint64_t segment) noexcept:
        reader_close(&self.log)
        self.log.number = segment
        self.log.walk.offset = 0

    cdef int _open(self) except -1:
        """Opens the current segment, and resumes at the position where the previous read() stopped."""
        cdef int outcome
        walk = self.log.walk
        with nogil:
            outcome = reader_enter(&self.log, self.log.number, False)
        if walk.offset:
            self.log.walk = walk
        return self._succeeded(outcome)

    cdef int _next(self) noexcept:
        if self.log.walk.offset < self.log.begin + self.log.filled:
            return reader_next(&self.log)   # releasing the GIL would cost a thread switch for each write
        with nogil:
            return reader_next(&self.log)

    cdef int _succeeded(self, int outcome) except -1:
        """Returns True on success. Skips a segment that is deleted or was found corrupt twice, which may leave a gap in the
        runs."""
        cdef int error = self.log.error if outcome == BAD_DISK else EBADMSG
        if outcome == TAKEN:
            return True
        # The error is permanent if the file is gone, or if the previous failure was at the same place.
        lasts = error == ENOENT or (error in (EIO, EBADMSG) and self.failed == (self.log.number, self.log.walk.offset))
        if lasts and self.log.number < self.newest:         # never skip the newest segment: it may stay in use forever
            self._leave_for(self.log.number + 1)
            return False
        self.failed = self.log.number, self.log.walk.offset
        raise OSError(error, os.strerror(error), self.folder.where(f"{self.log.number:016x}.seg"))

    # -- values

    cdef _Run _cursor_of(self, group):
        cdef _Run cursor = None
        if group in self.cursors:
            return self.cursors[group]
        start = self.start_of(group)
        if start is not None:
            cursor = _Run.__new__(_Run)
            cursor.group = group
            cursor.begin(start[0], start[1])
        self.cursors[group] = cursor
        return cursor

    cdef int _record(self, const RecordRef *ref) except -1:
        cdef const RecordWatermark *known = watermark_in(ref)
        cdef _Run cursor
        if known == NULL and (ref.type != RECORD_BASE or ref.size < sizeof(RecordBase)):
            return 0
        cursor = self._cursor_of(ref.group)
        if cursor is None:
            return 0
        if known == NULL:
            return self._advance(cursor, ref.instance, (<const RecordBase *>ref.body).chain)
        self._advance(cursor, known.chosen, known.chain)
        cursor.note_value(ref)
        return self._collect(cursor)

    cdef int _advance(self, _Run cursor, uint64_t chosen, uint32_t chain) except -1:
        """Advances a cursor to a watermark. At a gap, ends the cursor's run, and begins a new run at the watermark."""
        if cursor.confirm(chosen, chain):
            return self._collect(cursor)
        if cursor.parts:
            self.runs.append(cursor.run())
        cursor.accepted = {instance: each for instance, each in cursor.accepted.items() if instance >= chosen}
        self.moved[cursor] = None
        return cursor.begin(chosen, chain)

    cdef int _collect(self, _Run cursor) except -1:
        if cursor.found:
            self.size += cursor.encode()
            self.moved[cursor] = None
        return 0


cdef Disk real_disk
disk_real(&real_disk, -1)


cdef int read_without_gil(Disk *d, int fd, uint8_t *out, size_t size, uint64_t offset) noexcept nogil:
    """Call with the GIL held. Only the disk read releases it, which avoids a thread switch for each buffered log write."""
    cdef PyThreadState *state = PyEval_SaveThread()
    cdef int error = real_disk.read(d, fd, out, size, offset)
    PyEval_RestoreThread(state)
    return error


cdef class LogReader(_Cursor):
    """See _log_tail.pyi. The reader verifies its values against every chain checksum in the log, and against `end_chain`."""
    cdef Disk disk
    cdef SegmentReader log
    cdef readonly str directory
    cdef uint64_t first
    cdef uint64_t end
    cdef uint32_t end_chain
    cdef readonly bint chained      # whether `chain` is known
    cdef object pace

    def __cinit__(self, directory, uint32_t node, str incarnation not None, *, uint64_t first, chain,
                  uint64_t end, uint32_t end_chain, uint32_t group=0, pace=None):
        self.disk.directory = -1
        reader_init(&self.log, &self.disk, node, int(incarnation[:16], 16), int(incarnation[16:], 16))
        if end < first:
            raise ValueError(f"the end {end} lies below the first instance {first}")
        self.directory = os.path.join(os.path.abspath(os.fspath(directory)), "log")
        self.group = group
        self.first = self.chosen = first
        self.chain = chain or 0
        self.chained = chain is not None
        self.pace = pace
        self.end = end
        self.end_chain = end_chain
        try:
            disk_real(&self.disk, os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY))
            self.disk.read = read_without_gil
            numbers = sorted(number for number in map(segment_number, os.listdir(self.directory)) if number is not None)
        except OSError as error:
            raise StorageError(f"the log in {self.directory} cannot be read: {error.strerror}") from error
        if not numbers:
            raise StorageError(f"there is no log in {self.directory}")
        if first == end:
            self._compare(end_chain)
        else:
            self._find(numbers)

    def __dealloc__(self):
        self.close()

    def close(self):
        reader_free(&self.log)
        if self.disk.directory >= 0:
            self.disk.close(&self.disk, self.disk.directory)    # errors are ignored: the files were only read
            self.disk.directory = -1
        self.accepted = None

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()

    @property
    def done(self):
        return self.chosen == self.end

    @property
    def location(self):
        return self.log.number, self.log.walk.offset

    def read(self):
        if self.accepted is None:
            raise ValueError("the LogReader is closed")
        while self.chosen < self.end and not self.found and self._step():
            pass
        if self.chosen < self.end and not self.found:
            self.log.filled = 0         # the node may change these bytes before the next call
            if self.chained:
                self.confirm(self.end, self.end_chain)
            if not self.found and not os.path.exists(self._path()):
                raise self._deleted()
        found, self.found = self.found, []
        instances = enumerate(found, self.chosen - len(found))
        return [(instance, value_runs((<_Value>each).value, instance)) for instance, each in instances]

    # -- the writes of the log

    cdef int _find(self, numbers) except -1:
        """Opens the newest segment from which reading can begin. If the node deletes that segment meanwhile, reading fails."""
        cdef const RecordWatermark *known
        cdef size_t i
        for number in reversed(numbers):
            known = NULL
            if self.pace is not None:
                self.pace()
            self._enter(number, False)
            if reader_next(&self.log) == TAKEN:
                for i in range(self.log.walk.table.count):
                    if self.log.walk.table.refs[i].group == self.group:
                        known = watermark_in(&self.log.walk.table.refs[i])
                    if known != NULL:
                        break
                # A node accepts values for at most RING_INSTANCES above its watermark. So earlier segments end below `first`.
                if known != NULL and known.chosen + RING_INSTANCES <= self.first:
                    break
        return self._enter(number, False)       # goes back to the first write

    cdef int _enter(self, uint64_t number, bint following) except -1:
        cdef int outcome = reader_enter(&self.log, number, following)
        return 0 if outcome == TAKEN else self._fail(outcome)

    cdef int _step(self) except -1:
        """Processes the next write. Returns 0 if the log has no further complete write yet."""
        cdef size_t i
        cdef int outcome
        cdef uint64_t begin = self.log.begin
        if self.log.walk.ended:
            self._enter(self.log.number + 1, True)
        outcome = reader_next(&self.log)
        if outcome == BAD_WRITE and self.log.error < CONTRADICTION:
            return 0                    # the node has not finished this write, or the write is corrupt
        if outcome != TAKEN:
            self._fail(outcome)
        for i in range(self.log.walk.table.count):
            if self.chosen < self.end:
                self._record(&self.log.walk.table.refs[i])
        if self.pace is not None and self.log.begin != begin:
            self.pace()
        return 1

    cdef int _fail(self, int outcome) except -1:
        if outcome == BAD_WRITE:
            raise self._wrong(self.log.walk.offset, _REASONS[self.log.error])
        if outcome == BAD_HEADER:
            raise self._wrong(0, "the segment does not belong to this node's log, or does not continue the previous "
                              "segment")
        if self.log.error == ENOENT:
            raise self._deleted()
        cause = OSError(self.log.error, os.strerror(self.log.error))
        raise self._wrong(self.log.walk.offset, f"reading failed: {cause.strerror} (errno {self.log.error})") from cause

    def _path(self):
        return os.path.join(self.directory, f"{self.log.number:016x}.seg")

    def _wrong(self, offset, why):
        return StorageError(f"{self._path()}, offset {offset}: {why}")

    def _deleted(self):
        return StorageError(f"{self._path()} was deleted by the node while it was read: begin again with a newer "
                            "checkpoint")

    # -- values

    cdef object _contradiction(self, const RecordRef *ref):
        return self._wrong(ref.position % self.log.walk.segment_size, "a record contradicts an earlier record")

    cdef int _record(self, const RecordRef *ref) except -1:
        """Processes the watermark and the value of a record."""
        cdef const RecordWatermark *known = watermark_in(ref)
        if ref.group != self.group or ref.type not in (RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK):
            return 0
        if known == NULL:
            raise self._contradiction(ref)
        if known.chosen > self.chosen:
            self._advance(min(known.chosen, self.end))
        if self.chosen == known.chosen:
            self._compare(known.chain)
        if self.chosen < self.end:
            try:
                self.note_value(ref)
            except ValueError as error:
                raise self._contradiction(ref) from error
        return self._compare(self.end_chain) if self.chosen == self.end else 0

    cdef int _advance(self, uint64_t end) except -1:
        reached, chain = self.reach(end)
        if reached < end:
            raise self._wrong(self.log.walk.offset, f"the value of instance {reached} is not in the log any more. "
                              f"A checkpoint that holds it is needed. Reading began at instance {self.first}")
        return self.choose(end, chain)

    cdef int _compare(self, uint32_t chain) except -1:
        """Raises StorageError unless `chain` is the checksum at `chosen`. Adopts `chain` if the checksum was not known."""
        if not self.chained:
            self.chain, self.chained = chain, True
        if chain == self.chain:
            return 0
        raise self._wrong(self.log.walk.offset, f"the chain checksum at instance {self.chosen} is {self.chain:08x} for "
                          "the values in the log, but the node or a record names another checksum. Do not use these "
                          "values. Compare the checksums of the nodes at this instance")
