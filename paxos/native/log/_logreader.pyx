# cython: language_level=3
"""Reads the chosen values from a log that a node may be writing.

The reader takes no lock and changes nothing. It reads the writes in order and checks them in the same way as recovery.
It uses a write only if all records of the write are valid.

The reader finds the chosen value of an instance in the same way as a node that restarts. There are two cases:

- A record contains the value and says that the value is chosen.
- A record says that the chosen watermark is above the instance. In that case the accepted value with the highest ballot
  is the chosen value.

The reader computes the chain checksum of the values from `first` on. It compares the result with every checksum that
the log contains for these instances. When it reaches `end`, it compares the result with `end_chain`, too.

The log may contain all values before `end`, but not yet a record that says that these values are chosen. In this case
the reader compares their checksum with `end_chain`. If the checksums are equal, these values are chosen, because
`end_chain` comes from the node.

A node accepts values for at most RING instances above its chosen watermark. So the reader begins with the newest
segment whose first watermark is at least RING instances below `first`. If the node deletes that segment in the
meantime, reading fails.
"""
import os

from libc.errno cimport ENOENT
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.protocol._codec cimport chain_next, value_check, value_copy
from paxos.native.log._values cimport value_runs
from paxos.native.log._disk cimport Disk, disk_real
from paxos.native.log._log_format cimport RecordRef
from paxos.native.log._recovery cimport CONTRADICTION
from paxos.native.log._segment_reader cimport (
    BAD_DISK, BAD_HEADER, BAD_WRITE, SegmentReader, TAKEN, reader_enter, reader_free, reader_init, reader_next,
    watermark_in,
)
from paxos.native.protocol._types cimport (
    Ballot, RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK, RING, RecordWatermark, Value, ValueHead, ballot_compare,
    value_unref, xzalloc,
)

from paxos.native.log._data_dir import segment_number
from paxos.native.log._recovery import _REASONS
from paxos.errors import StorageError

cdef extern from "Python.h" nogil:
    ctypedef struct PyThreadState
    PyThreadState *PyEval_SaveThread()
    void PyEval_RestoreThread(PyThreadState *state)

cdef struct Slot:                   # an instance, and its accepted value with the highest ballot so far
    uint64_t instance
    Ballot ballot
    Value *value


cdef void slot_drop(Slot *s) noexcept nogil:
    value_unref(s.value)
    memset(s, 0, sizeof(Slot))


cdef Disk real_disk
disk_real(&real_disk, -1)


cdef int read_without_gil(Disk *d, int fd, uint8_t *out, size_t size, uint64_t offset) noexcept nogil:
    """Call it with the GIL. To release the GIL for each write in the buffer would cost a change of threads each time."""
    cdef PyThreadState *state = PyEval_SaveThread()
    cdef int error = real_disk.read(d, fd, out, size, offset)
    PyEval_RestoreThread(state)
    return error


cdef class LogReader:
    """See _logreader.pyi."""
    cdef Disk disk
    cdef SegmentReader log
    cdef readonly str directory
    cdef uint32_t group
    cdef uint64_t first
    cdef uint64_t end
    cdef uint32_t end_chain
    cdef Slot *slots                # array of RING slots; NULL after close()
    cdef readonly uint64_t chosen   # the next instance whose chosen value the reader must find
    cdef readonly uint32_t chain    # chain checksum of all values below `chosen`
    cdef readonly bint chained      # whether `chain` is known
    cdef object pace
    cdef list found                 # the instances that read() will return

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
        self.slots = <Slot *>xzalloc(RING * sizeof(Slot))
        self.found = []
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
        cdef uint64_t i
        reader_free(&self.log)
        if self.disk.directory >= 0:
            self.disk.close(&self.disk, self.disk.directory)    # errors are ignored: the files were only read
            self.disk.directory = -1
        for i in range(RING if self.slots != NULL else 0):
            slot_drop(&self.slots[i])
        free(self.slots)
        self.slots = NULL

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()

    @property
    def done(self):
        return self.chosen == self.end

    @property
    def place(self):
        return self.log.number, self.log.walk.offset

    def read(self):
        if self.slots == NULL:
            raise ValueError("the LogReader is closed")
        while self.chosen < self.end and not self.found and self._step():
            pass
        if self.chosen < self.end and not self.found:
            self.log.filled = 0         # the node may change these bytes before the next call
            self._confirm()
            if not self.found and not os.path.exists(self._path()):
                raise self._deleted()
        found, self.found = self.found, []
        return found

    # -- the writes of the log

    cdef int _find(self, numbers) except -1:
        """Goes to the newest segment from which reading can begin."""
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
                # All earlier segments contain only instances below this watermark + RING.
                if known != NULL and known.chosen + RING <= self.first:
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
            return 0                    # the node has not finished this write, or the write is damaged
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
        """Takes the watermark and the value from a record."""
        cdef const RecordWatermark *known = watermark_in(ref)
        cdef const Ballot *ballot = <const Ballot *>ref.body if ref.type == RECORD_ACCEPT else NULL
        cdef const ValueHead *head = <const ValueHead *>(known + 1)
        cdef const uint8_t *data = <const uint8_t *>(head + 1)
        cdef Slot *s = &self.slots[ref.instance & (RING - 1)]
        if ref.group != self.group or ref.type not in (RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK):
            return 0
        if known == NULL:
            raise self._contradiction(ref)
        while self.chosen < known.chosen and self.chosen < self.end:
            self._choose()
        if self.chosen == known.chosen:
            self._compare(known.chain)
        if ref.type == RECORD_WATERMARK or ref.instance < self.chosen or self.chosen == self.end:
            return 0
        if (data > ref.body + ref.size or head.size != <size_t>(ref.body + ref.size - data)
                or value_check(head, data, head.size) < 0
                or (ballot == NULL and ref.instance != self.chosen)
                or (ballot != NULL and (ref.instance - self.chosen >= RING or ballot.round == 0))):
            raise self._contradiction(ref)
        if s.value == NULL or s.instance != ref.instance or ballot == NULL or ballot_compare(ballot, &s.ballot) >= 0:
            slot_drop(s)
            s.instance = ref.instance
            if ballot != NULL:
                s.ballot = ballot[0]
            s.value = value_copy(head, data)
        return 0 if ballot != NULL else self._choose()

    cdef Slot *_slot(self, uint64_t instance) noexcept:
        cdef Slot *s = &self.slots[instance & (RING - 1)]
        return s if s.value != NULL and s.instance == instance else NULL

    cdef int _choose(self) except -1:
        """Treats the stored value of the next instance as chosen, and adds the instance to `found`."""
        cdef Slot *s = self._slot(self.chosen)
        if s == NULL:
            raise self._wrong(self.log.walk.offset, f"the value of instance {self.chosen} is not in the log any more. "
                              f"A checkpoint that holds it is needed. Reading began at instance {self.first}")
        self.chain = chain_next(self.chain, self.chosen, s.value)
        self.found.append((self.chosen, value_runs(s.value, self.chosen)))
        self.chosen += 1
        slot_drop(s)
        if self.chosen == self.end:
            self._compare(self.end_chain)
        return 0

    cdef int _compare(self, uint32_t chain) except -1:
        if not self.chained:
            self.chain, self.chained = chain, True
        if chain == self.chain:
            return 0
        raise self._wrong(self.log.walk.offset, f"the chain checksum at instance {self.chosen} is {self.chain:08x} for "
                          "the values in the log, but the node or a record names another checksum. Do not use these "
                          "values. Compare the checksums of the nodes at this instance")

    cdef int _confirm(self) except -1:
        """At the end of the log, treats the stored values up to `end` as chosen if their checksum is `end_chain`."""
        cdef uint64_t i
        cdef uint32_t chain = self.chain
        cdef Slot *s
        for i in range(self.chosen, self.end):
            s = self._slot(i)
            if s == NULL:
                return 0
            chain = chain_next(chain, i, s.value)
        while self.chained and chain == self.end_chain and self.chosen < self.end:
            self._choose()
        return 0
