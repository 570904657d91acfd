# cython: language_level=3
"""Checks a segment of a running log for corruption: reads the segment from the disk and verifies every write.

If data does not verify here, the next start would report corruption, too. But the log may recycle the segment during the
check. So after an error, the caller must check whether the segment still belongs to the log.
"""
import os

from libc.errno cimport EBADMSG, EIO, ENOENT
from libc.stdint cimport uint32_t, uint64_t

from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._segment_reader cimport (
    BAD_HEADER, BAD_WRITE, SegmentReader, TAKEN, reader_close, reader_enter, reader_free, reader_init, reader_next,
)

from paxos.native.log._data_dir import corruption_text
from paxos.native.log._recovery import _REASONS
from paxos.errors import CorruptLog


cdef class SegmentScrub:
    """Checks one segment of the log in ``folder``. See _scrub.pyi."""
    cdef DataDir folder
    cdef SegmentReader log

    def __cinit__(self, DataDir folder not None, uint64_t number, uint32_t node, incarnation):
        reader_init(&self.log, &folder.disk, node, incarnation[0], incarnation[1])
        self.folder = folder
        self.log.number = number

    def __dealloc__(self):
        reader_free(&self.log)

    def close(self):
        reader_close(&self.log)

    @property
    def offset(self):
        return self.log.walk.offset

    @property
    def ended(self):
        return bool(self.log.walk.ended)

    def step(self, uint64_t end, size_t size):
        cdef uint64_t begin = self.log.walk.offset
        cdef int outcome = TAKEN
        self.log.filled = 0             # discard the buffer: the bytes beyond the previous call's `end` may have changed
        with nogil:
            if self.log.fd < 0:
                outcome = reader_enter(&self.log, self.log.number, False)
            while (outcome == TAKEN and not self.log.walk.ended and self.log.walk.offset < end
                    and self.log.walk.offset - begin < size):
                outcome = reader_next(&self.log)
        if outcome == TAKEN:
            return self.log.walk.offset - begin
        self.close()
        path = self.folder.where(f"{self.log.number:016x}.seg")
        if outcome == BAD_HEADER:
            raise CorruptLog(corruption_text(path, 0, "the segment's header does not verify, or is that of another segment"))
        if outcome == BAD_WRITE:
            raise CorruptLog(corruption_text(path, self.log.walk.offset, _REASONS[self.log.error]))
        if self.log.error in (EIO, EBADMSG, ENOENT):
            why = "the file is missing" if self.log.error == ENOENT else "the disk cannot read it"
            raise CorruptLog(corruption_text(path, self.log.walk.offset, why))
        raise OSError(self.log.error, os.strerror(self.log.error), path)
