# cython: language_level=3
"""The log of a data directory: opening, locking, recovery, repair and closing.

    log/<16 hex>.seg      a segment
    log/spare-<n>.tmp     a spare: a file for a later segment, not part of the log yet

Related modules:

- _data_dir handles the files.
- _log_format defines their byte layout.
- _recovery checks their contents.
- _log_writer reads and writes a running log.
"""
import os
import threading

cimport cython
from libc.errno cimport EINVAL, ENOENT, ENOSPC
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos.native.log._disk cimport DISK_CREATE, DISK_DIRECT, DISK_WRITE, Disk
from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._log_format cimport (
    RECORD_HEAD_BYTES, SEGMENT_FOR_ANY_BYTES, SEGMENT_MAX_BYTES, SEGMENT_MIN_BYTES, RecordRef, Segment, log_blocks, log_counts,
    log_memory, log_writer_at, log_writer_free, log_writer_init,
)
from paxos.native.log._recovery cimport RecordTable, RecoveredLog
from paxos.native.log._segment_pool cimport (
    ZEROS_BYTES, NAME_BYTES, pool_no_space, pthread_mutex_lock, pthread_mutex_unlock, segment_name, pool_adopt,
    pool_free, pool_give, pool_init, pool_make, pool_prepare, pool_stop,
)
from paxos.native.log._log_writer cimport (
    CACHED_SEGMENTS, STORE_NO_SPACE_CODE, store_added, store_begin_segment, store_forget, store_open_segment, store_rotate,
    store_write,
)
from paxos.native.protocol._types cimport (
    BLOCK_BYTES, Record, RECORD_IDENTITY, RECORD_STARTS, RecordIdentity, SEGMENT_VERSION, Start, xzalloc,
)

from paxos.native.log._data_dir import corruption_text
from paxos.native.log._recovery import recover
from paxos.errors import CorruptLog, StorageError, WrongDirectory
from paxos.syscalls import DATA_SYNC, PORTABLE


cdef uint64_t _end(const RecordTable *found, uint64_t durable) noexcept nogil:
    """Returns the end of the log as reported to other nodes (rule 31). `durable` is the real end.

    If the node's latest runs have logged no promise and no value, the reported end stays where it was before those runs. So an
    old copy of the data directory does not appear to grow, however often it is started.
    """
    cdef const RecordRef *r
    cdef Start start
    cdef size_t i = found.count
    memset(&start, 0, sizeof(Start))
    while i > 0:
        i -= 1
        r = &found.refs[i]
        if log_counts(r.type):
            break
        if r.type == RECORD_STARTS and r.size >= sizeof(Start):
            memcpy(&start, r.body, sizeof(Start))       # the first Start after an identity record describes that run
        elif r.type == RECORD_IDENTITY and start.node != 0:     # 0: a crash has interrupted this start
            return start.began
    return durable


@cython.no_gc_clear                 # close() still needs the folder and the thread if the collector finds the store
cdef class LogStore:
    """The log of a data directory. The constructor opens, locks and recovers it. :meth:`close` releases the lock.

    ``directory``     a path, or a :class:`~paxos.native.log._data_dir.DataDir`
    ``node_id``       the node that the log belongs to
    ``segment_size``  no segment is longer: a multiple of 4096 from 64 KiB to 1 GiB. An existing log keeps this size.
    ``longest``       segments grow up to this length, and are longer only if a record needs it; by default segment_size
    ``least``         segments begin with about this length, and grow with the log; by default all have the length ``longest``
    ``direct``        whether to try O_DIRECT and O_DSYNC

    When the constructor returns, all recovered records are durable. The identity record of this run is durable, too.
    The constructor raises:

    - :class:`~paxos.errors.CorruptLog` if the log is corrupt
    - :class:`~paxos.errors.DirectoryInUse` if a process holds the lock
    - :class:`~paxos.errors.WrongDirectory` if the log belongs to another node
    - :class:`~paxos.errors.StorageError` for all other problems, with an ``OSError`` as its cause if a system call
      failed

    Only one thread at a time may use an object. The C functions of this module need no GIL.
    """

    def __cinit__(self, directory, uint32_t node_id, *, uint64_t segment_size=SEGMENT_FOR_ANY_BYTES,
                  uint64_t longest=SEGMENT_MAX_BYTES, uint64_t least=SEGMENT_MAX_BYTES, bint direct=True):
        self._folder = directory if isinstance(directory, DataDir) else DataDir(directory)
        self.directory = self._folder.path
        self._where = os.fsencode(self.directory)
        try:
            self._open(node_id, segment_size, longest, least, direct)
        except OSError as error:
            self.close()
            raise StorageError(
                f"the data directory {self.directory} cannot be used: {error.filename or self.directory}: "
                f"{error.strerror}. Check that this user can make it and write to it, and that the disk has space"
            ) from error
        except BaseException:
            self.close()
            raise

    cdef _open(self, uint32_t node_id, uint64_t segment_size, uint64_t longest, uint64_t least, bint direct):
        cdef RecoveredLog found
        self._folder.open()
        numbers = self._folder.segments()
        # Leave files with other names alone: no node made them, and the user may have named the wrong directory.
        spares = sorted(name for name in self._folder.names()
                        if name.startswith(("spare-", "making-")) and name.endswith(".tmp"))
        found = recover(zip(numbers, self._folder.views([f"{n:016x}.seg" for n in numbers])))
        if found.outcome in ("corrupt", "unsupported"):
            number, offset = found.where
            if found.outcome == "unsupported":
                raise StorageError(f"{self._path(number)}, offset {offset}: {found.why}. Use the release that wrote it")
            if found.node not in (0, node_id):
                # This error must not be CorruptLog. After CorruptLog a node replaces the log, but the log of another
                # node must not be replaced.
                raise WrongDirectory(f"{self.directory} belongs to node {found.node}, not to node {node_id}, and is "
                                     "also corrupt: name this node's own data directory. "
                                     f"{corruption_text(self._path(number), offset, found.why)}")
            raise CorruptLog(corruption_text(self._path(number), offset, found.why))
        if found.outcome != "empty":
            if found.node != node_id:
                raise WrongDirectory(f"{self.directory} belongs to node {found.node}, not to node {node_id}: name this "
                                     "node's own data directory")
            segment_size = found.segment_size
        self._recovered = found
        self._allocate(node_id, segment_size, min(segment_size, <uint64_t>log_blocks(longest)), least, found)
        self._probe(direct)
        self._adopt_spares(spares)
        if found.outcome == "empty":
            self._check(store_begin_segment(self.store), "making the first segment")
        else:
            self._repair(found)
        self._identify(found)
        self.records = found.walk.table.refs
        self.record_count = found.walk.table.count
        if self._folder.threads:
            self._thread = threading.Thread(target=self._run_preparer, name="paxos-log-preparer", daemon=True)
            self._thread.start()

    def _path(self, number):
        return self._folder.where(f"{number:016x}.seg")

    cdef _check(self, int error, str what):
        """Raises StorageError for an errno of a storage call, with an OSError as its cause."""
        if error == 0:
            return
        if error == STORE_NO_SPACE_CODE:
            what = f"{what} (it needs another segment of {self.store.spares.least} bytes: free some space for it)"
            error = ENOSPC
        cause = OSError(error, os.strerror(error))
        raise StorageError(f"{self._folder.log}: {what} failed: {cause.strerror} (errno {error})") from cause

    cdef _allocate(self, uint32_t node_id, uint64_t segment_size, uint64_t longest, uint64_t least, RecoveredLog found):
        """Sets up the store in memory. A new log gets a new incarnation, and each start gets the next restart count."""
        cdef bytes fresh
        if not SEGMENT_MIN_BYTES <= segment_size <= SEGMENT_MAX_BYTES or segment_size % BLOCK_BYTES != 0:
            raise StorageError(f"segment_size must be a multiple of {BLOCK_BYTES} from {SEGMENT_MIN_BYTES} to {SEGMENT_MAX_BYTES}, "
                               f"not {segment_size}")
        if found.outcome == "empty":
            fresh = self._folder.entropy(16)
            self.incarnation_hi = int.from_bytes(fresh[:8], "little")
            self.incarnation_lo = int.from_bytes(fresh[8:], "little")
        else:
            self.incarnation_hi, self.incarnation_lo = found.incarnation
        if found.restart_count == 0xFFFFFFFF:
            raise StorageError(f"{self.directory}: the restart count is used up; replace the node")
        self.restart_count = found.restart_count + 1
        self.store = <Store *>xzalloc(sizeof(Store))
        self.store.disk = &self._folder.disk
        self.store.current = -1
        self.store.where = self._where
        self.store.node = node_id
        self.store.block = log_memory(BLOCK_BYTES)
        log_writer_init(&self.store.writer, segment_size, self.incarnation_hi, self.incarnation_lo, self.restart_count)
        pool_init(&self.store.spares, self.store.disk, longest,
                  min(longest, max(<uint64_t>SEGMENT_MIN_BYTES, <uint64_t>log_blocks(least))))

    cdef _probe(self, bint direct):
        """Writes a test file to find out whether the file system supports aligned direct writes."""
        cdef Disk *d = self.store.disk
        cdef int fd = -1, error, other
        if not direct:
            self.mode = f"pwrite + {DATA_SYNC} (O_DIRECT was not asked for)"
            return
        memset(self.store.block, 0, BLOCK_BYTES)
        error = d.open(d, b"probe.tmp", DISK_WRITE | DISK_CREATE | DISK_DIRECT, &fd)
        if error == 0:
            error = d.write(d, fd, self.store.block, BLOCK_BYTES, 0, True)
            other = d.close(d, fd)
            error = error if error else other
        other = d.unlink(d, b"probe.tmp")
        if other != ENOENT:
            self._check(other, "removing probe.tmp")
        if pool_no_space(error):
            self.mode = f"pwrite + {DATA_SYNC} (the disk was full when the log was opened: O_DIRECT could not be tried)"
        elif error == EINVAL:
            why = "the portable calls have no O_DIRECT" if PORTABLE else "this file system refuses O_DIRECT"
            self.mode = f"pwrite + {DATA_SYNC} ({why})"
        else:
            self._check(error, "a test write")
            self.store.direct = True
            self.mode = "O_DIRECT|O_DSYNC"

    cdef _adopt_spares(self, names):
        """Adds complete spares to the pool and removes unfinished ones. The contents of a spare do not matter."""
        cdef uint64_t length
        for name in names:
            digits = name[len("spare-"):-len(".tmp")] if name.startswith("spare-") else ""
            length = self._folder.size(name)
            whole = (digits.isascii() and digits.isdigit() and len(digits) < 19 and length % BLOCK_BYTES == 0
                     and SEGMENT_MIN_BYTES <= length <= self.store.writer.segment_size)
            if whole:
                self._folder.settle(name)
                pool_adopt(&self.store.spares, int(digits), length)
            else:
                self._folder.remove(name)

    cdef _overwrite(self, uint64_t segment, uint64_t offset, uint64_t length, const uint8_t *data):
        """Durably overwrites a part of a segment with `data`, or with zeros if `data` is NULL."""
        cdef Store *s = self.store
        cdef char name[NAME_BYTES]
        cdef uint64_t done = 0
        cdef size_t size = <size_t>min(<uint64_t>ZEROS_BYTES, length)
        cdef uint8_t *chunk = log_memory(size)
        cdef int fd = -1, error, other
        memset(chunk, 0, size)
        segment_name(name, segment)
        error = store_open_segment(s, name, &fd)
        while error == 0 and done < length:
            size = <size_t>min(<uint64_t>ZEROS_BYTES, length - done)
            if data != NULL:
                memcpy(chunk, data + done, size)
            error = store_write(s, fd, chunk, size, offset + done)
            done += size
        free(chunk)
        if fd >= 0:
            other = s.disk.close(s.disk, fd)
            error = error if error else other
        self._check(error, "repairing the end of the log")

    cdef _repair(self, RecoveredLog found):
        """Repairs the log according to the result of recovery, in three steps.

        1. It overwrites the bytes after the end of the log with zeros, so that they can never come back (rule 14).
        2. It removes segments that were created but never used.
        3. It repeats the last write, unless that write is known to be durable (rule 12). The write may exist only in the
           page cache.
        """
        cdef Store *s = self.store
        cdef char name[NAME_BYTES]
        cdef uint64_t segment, offset, length
        # Step 1 must come before step 2. If a crash interrupts step 1, the new zeros may complete a torn write. If this
        # write has the flag LOG_END_FLAG, the next start needs the segment that step 2 removes.
        for segment, offset, length in found.erase:
            self._overwrite(segment, offset, length, NULL)
        for segment in found.drop:
            length = found.length_of(segment)
            if length > s.writer.segment_size:      # if the log wrote to this file, the next start would refuse it
                segment_name(name, segment)
                self._check(s.disk.unlink(s.disk, name) or s.disk.sync_directory(s.disk), "removing an unused segment")
            else:
                self._check(pool_give(&s.spares, segment, length), "giving back an unused segment")
        for segment, offset, length in found.rewrite:
            self._overwrite(segment, offset, length, found.bytes_of(segment) + offset)
        segment, offset = found.cut
        segment_name(name, segment)
        self._check(store_open_segment(s, name, &s.current), "opening the last segment")
        s.writer.oldest = found.numbers[0]
        log_writer_at(&s.writer, segment, found.length_of(segment), offset, found.previous,
                      segment * s.writer.segment_size + offset)
        for number in range(s.writer.oldest, segment + 1):
            store_added(s, number, found.length_of(number))

    cdef _identify(self, RecoveredLog found):
        """Durably logs who runs now: the node, its incarnation (the random id of this log) and its restart count."""
        cdef RecordIdentity identity
        cdef int error = 0
        memset(&identity, 0, sizeof(identity))
        identity.inc_hi = self.incarnation_hi
        identity.inc_lo = self.incarnation_lo
        identity.node = self.store.node
        identity.restart_count = self.restart_count
        # RECORD_STARTS shares a write with the identity record, so no peer learns of a run that this log lacks (rule 31).
        self.start.inc_hi = self.incarnation_hi
        self.start.inc_lo = self.incarnation_lo
        self.start.number = int.from_bytes(self._folder.entropy(8), "little")
        self.start.began = self.start.position = self.store.told = _end(&found.walk.table, self.store.writer.durable)
        self.start.node = self.store.node
        self.start.restart_count = self.restart_count
        if found.outcome != "empty" and (<const Segment *>found.bytes_of(found.cut[0])).version != SEGMENT_VERSION:
            # An older release would misread what this one writes. It refuses a log that has a segment of a newer version.
            self._check(store_rotate(self.store, 0), "beginning a segment of the present format")
        if (store_append(self.store, RECORD_IDENTITY, 0, 0, &identity, sizeof(identity), NULL, 0, &error) != 0
                and store_append(self.store, RECORD_STARTS, 0, 0, &self.start, sizeof(Start), NULL, 0, &error) != 0):
            error = store_flush(self.store)
        self._check(error, "writing the identity record")

    def _run_preparer(self):
        with nogil:
            pool_prepare(&self.store.spares)

    def files(self):
        """Returns an object that reads and writes the files of the checkpoints."""
        return self._folder.files()

    def free(self):
        """Returns the number of bytes that still fit on the volume."""
        return self._folder.free()

    def purged(self):
        """Returns the segment up to which a purge has deleted the log, or 0. May be called on any thread."""
        cdef Store *s = self._opened()
        pthread_mutex_lock(&s.spares.mutex)
        segment = s.spares.purged
        pthread_mutex_unlock(&s.spares.mutex)
        return segment

    def make_spare(self):
        """Makes a spare if the pool has too few. Returns whether it made one.

        Simulations call this method, because they have no preparer thread.
        """
        return bool(pool_make(&self._opened().spares, False))

    def release_replay(self):
        """Unmaps the segments that recovery has read. Afterwards ``replay`` is empty. May be called again."""
        self.records = NULL
        self.record_count = 0
        self._recovered = None

    cdef _close_files(self):
        cdef Store *s = self.store
        cdef int i
        for i in range(CACHED_SEGMENTS):
            store_forget(s, s.cache[i].segment)
        if s.current >= 0:
            s.disk.close(s.disk, s.current)       # errors are ignored: all writes were synced

    def close(self):
        """Stops the preparer thread, closes all files and releases the lock. May be called again.

        Records that were appended but not flushed are lost. No other thread may use the store during this call.
        """
        cdef Store *s = self.store
        self.release_replay()
        if s != NULL:
            pool_stop(&s.spares)
            if self._thread is not None:
                self._thread.join()
            self._close_files()
            pool_free(&s.spares)
            log_writer_free(&s.writer)
            free(s.background.data)
            free(s.block)
            free(s.lengths)
            free(s)
            self.store = NULL
        self._folder.close()

    def abandon(self):
        """Closes the descriptors that a forked child process has inherited. Changes no file.

        The log belongs to the parent process. Without this call, the child would keep the lock after the parent exits.
        """
        self.release_replay()
        if self.store != NULL:
            self._close_files()
            self.store = NULL       # the memory is not freed, because a thread of the parent may have been using it
        self._folder.close()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()

    cdef Store *_opened(self) except NULL:
        if self.store == NULL:
            raise StorageError("the log is closed")
        return self.store

    # -- for tests and tools; the engine calls the C functions

    @property
    def replay(self):
        """The records that recovery found, in log order: [(position, type, group, instance, body)].

        It is empty after release_replay().
        """
        return [] if self._recovered is None else self._recovered.records

    @property
    def outcome(self):
        """The result of recovery: "empty", "good" or "torn". None after release_replay()."""
        return None if self._recovered is None else self._recovered.outcome

    @property
    def position(self):
        """The (segment, offset) where the next write begins."""
        cdef Store *s = self._opened()
        return s.writer.segment, s.writer.offset

    @property
    def pending(self):
        """True if some appended records are not durable yet."""
        return store_pending(self._opened())

    def append(self, uint8_t type, uint32_t group, uint64_t instance, const uint8_t[::1] body not None):
        """Appends a record to the pending write and returns its position."""
        cdef Store *s = self._opened()
        cdef size_t size = body.shape[0]
        cdef const uint8_t *data = &body[0] if size else NULL
        cdef int error = 0
        cdef uint64_t position
        with nogil:
            position = store_append(s, type, group, instance, data, size, NULL, 0, &error)
        self._check(error, "appending to the log")
        return position

    def flush(self):
        """Makes all appended records durable."""
        cdef Store *s = self._opened()
        cdef int error
        with nogil:
            error = store_flush(s)
        self._check(error, "writing to the log")

    def read(self, uint64_t position):
        """Returns the record at a position as (type, group, instance, body).

        Raises StorageError if there is no valid record.
        """
        cdef Store *s = self._opened()
        cdef uint32_t size = 0
        cdef int error = 0
        cdef uint8_t *data
        cdef Record r
        with nogil:
            data = store_read(s, position, &size, &error)
        if data == NULL:
            self._check(error, f"reading the record at segment {position // s.writer.segment_size}, offset "
                        f"{position % s.writer.segment_size}")
        try:
            memcpy(&r, data, RECORD_HEAD_BYTES)
            return r.type, r.group, r.instance, <bytes>(<char *>data)[RECORD_HEAD_BYTES:size]
        finally:
            free(data)

    def recycle(self, uint64_t segment):
        """Removes the oldest segment from the log. Its file becomes a spare or is deleted."""
        cdef Store *s = self._opened()
        cdef int error
        with nogil:
            error = store_recycle(s, segment)
        self._check(error, f"recycling segment {segment}")

    def counters(self):
        """Returns statistics of the log since it was opened. Some of them need an explanation:

        ``time_ns``      the time spent in durable writes
        ``spares_late``  how often no spare was ready when one was needed
        ``full_errno``   ENOSPC or EDQUOT if the last attempt to make a spare found the disk full, else 0
        """
        cdef Store *s = self._opened()
        pthread_mutex_lock(&s.spares.mutex)
        spares, full = s.spares.ready, s.spares.full
        pthread_mutex_unlock(&s.spares.mutex)
        return {
            "writes": s.writes, "bytes": s.bytes, "records": s.records, "time_ns": s.time,
            "segments": s.writer.segment - s.writer.oldest + 1, "spares": spares, "spares_late": s.made_here,
            "full_errno": full, "failed_errno": s.failed,
        }
