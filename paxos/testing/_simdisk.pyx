# cython: language_level=3
"""A disk in memory for log and checkpoints. Written data can be read at once, but survives a loss of power only after a
sync.

- A direct write is durable when it returns. If the process ends during a direct write, the disk may keep only some of
  the written sectors.
- Any other write may be lost until its file is synced. The disk remembers the sectors that the write replaced. A loss
  of power restores some of these sectors at random.
- The creation, renaming or removal of a file may be lost until the directory is synced. A loss of power undoes a random
  number of these changes, beginning with the newest one.
- After a failed sync, the unsynced data stays in the page cache and never reaches the disk. See "Can Applications
  Recover from fsync Failures?" (USENIX ATC 2020).
"""
from libc.errno cimport EBADF, EBADMSG, EEXIST, EINVAL, EIO, EMFILE, ENOENT, ENOSPC, EOPNOTSUPP
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memcpy, memset, strcmp, strncpy

from paxos.native.log._disk cimport DISK_CREATE, DISK_DIRECT, DISK_NEW, Disk
from paxos.native.log._python_files cimport files_on
from paxos.native.protocol._types cimport xrealloc, xzalloc
from paxos.testing._array cimport array_reach
from paxos.testing._random cimport random_between, random_chance, random_next


cdef SimFile *find(SimDisk *d, const char *name) noexcept nogil:
    cdef size_t i
    for i in range(d.file_count):
        if d.files[i].linked and strcmp(d.files[i].name, name) == 0:
            return d.files[i]
    return NULL


cdef bint dies(SimDisk *d) noexcept nogil:
    """Counts a call that changes the disk. Returns whether the process has ended, during this call or earlier."""
    if d.dead:
        return True
    if d.dies_in < 0:
        return False
    if d.dies_in == 0:
        d.dead = True
        return True
    d.dies_in -= 1
    return False


cdef void changed(SimDisk *d, int kind, SimFile *file, SimFile *replaced, const char *old) noexcept nogil:
    cdef Change *c
    d.changes = <Change *>array_reach(d.changes, &d.change_count, d.change_count, sizeof(Change))
    c = &d.changes[d.change_count - 1]
    c.kind = kind
    c.file = file
    c.replaced = replaced
    if old != NULL:
        strncpy(c.old, old, NAME_BYTES - 1)


cdef inline int descriptor(const SimDisk *d, int i) noexcept nogil:
    """Returns the file descriptor for entry ``i`` of ``SimDisk.open``.

    Each process gets different descriptors. So a late call of an ended process cannot reach the files of the next
    process.
    """
    return <int>(d.ended_runs & 0xFFFFFF) * MAX_OPEN_FILES + i


cdef SimFile *opened(SimDisk *d, int fd) noexcept nogil:
    return d.open[fd % MAX_OPEN_FILES] if fd >= 0 and descriptor(d, fd % MAX_OPEN_FILES) == fd else NULL


cdef int _open(Disk *disk, const char *name, int flags, int *fd) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    cdef SimFile *f = find(d, name)
    cdef int i
    if flags & DISK_DIRECT and d.refuses_direct:
        return EINVAL
    if f != NULL and flags & DISK_NEW:
        return EEXIST
    if f == NULL:
        if not flags & DISK_CREATE:
            return ENOENT
        if dies(d):
            return EIO
        if d.full and d.free_bytes == 0:
            d.trouble |= TROUBLE_FULL
            return ENOSPC
        f = <SimFile *>xzalloc(sizeof(SimFile))
        strncpy(f.name, name, NAME_BYTES - 1)
        f.linked = True
        d.files = <SimFile **>array_reach(d.files, &d.file_count, d.file_count, sizeof(SimFile *))
        d.files[d.file_count - 1] = f
        changed(d, CHANGE_CREATE, f, NULL, NULL)
    for i in range(MAX_OPEN_FILES):
        if d.open[i] == NULL:
            d.open[i] = f
            d.direct[i] = flags & DISK_DIRECT
            fd[0] = descriptor(d, i)
            return 0
    return EMFILE


cdef int _close(Disk *disk, int fd) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    if opened(d, fd) == NULL:
        return EBADF
    d.open[fd % MAX_OPEN_FILES] = NULL
    return 0


cdef void grow(SimFile *f, uint64_t size) noexcept nogil:
    if size <= f.size:
        return
    if size > f.capacity:
        f.capacity = max(size, f.capacity * 2)
        f.data = <uint8_t *>xrealloc(f.data, f.capacity)
    memset(f.data + f.size, 0, size - f.size)
    f.size = size


cdef void put(SimDisk *d, SimFile *f, const uint8_t *data, uint64_t size, uint64_t offset, bint torn) noexcept nogil:
    """Writes to a file. A torn write leaves out some sectors: all after a random position, all before it, or random
    ones.
    """
    cdef uint64_t at = 0, n, boundary
    cdef int64_t how
    cdef double surviving
    grow(f, offset + size)
    if not torn:
        if size:                    # an empty file has no buffer
            memcpy(f.data + offset, data, size)
        return
    d.torn += 1
    how = random_between(&d.random, 0, 2)
    boundary = <uint64_t>random_between(&d.random, 0, <int64_t>(size // SECTOR_BYTES)) * SECTOR_BYTES
    surviving = <double>random_between(&d.random, 0, 4) / 4
    while at < size:
        n = min(<uint64_t>SECTOR_BYTES, size - at)
        if (how == 0 and at < boundary) or (how == 1 and at >= boundary) or (how == 2 and random_chance(&d.random, surviving)):
            memcpy(f.data + offset + at, data + at, n)
        at += n


cdef void settle_older(SimFile *f, size_t count, uint64_t offset, uint64_t size) noexcept nogil:
    """Makes the present bytes of a range durable.

    A loss of power may still undo the first ``count`` unsynced writes. So this function also copies the present bytes
    into the data that such a loss of power would restore.
    """
    cdef size_t i
    cdef uint64_t begin, end
    f.synced_size = max(f.synced_size, offset + size)
    for i in range(count):
        begin = max(f.unsynced[i].offset, offset)
        end = min(f.unsynced[i].offset + f.unsynced[i].size, offset + size)
        if begin < end:
            memcpy(f.unsynced[i].old + (begin - f.unsynced[i].offset), f.data + begin, end - begin)


cdef int _write(Disk *disk, int fd, const uint8_t *data, size_t size, uint64_t offset, bint direct) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    cdef SimFile *f = opened(d, fd)
    cdef Unsynced *u
    cdef bint gone = d.dead
    cdef bint ends
    cdef uint64_t there
    if f == NULL:
        return EBADF
    ends = dies(d)
    if gone:
        return EIO
    if d.full and offset + size > f.size:
        if offset + size - f.size > d.free_bytes:
            d.trouble |= TROUBLE_FULL
            return ENOSPC
        d.free_bytes -= offset + size - f.size
    if not direct:
        # Remember the replaced bytes, so that a loss of power can restore them.
        f.unsynced = <Unsynced *>array_reach(f.unsynced, &f.unsynced_count, f.unsynced_count, sizeof(Unsynced))
        u = &f.unsynced[f.unsynced_count - 1]
        u.offset = offset
        u.size = size
        u.old_size = f.size
        u.old = <uint8_t *>xzalloc(size)
        there = min(<uint64_t>size, f.size - offset) if offset < f.size else 0
        if there:
            memcpy(u.old, f.data + offset, there)
    elif d.fails and not ends:
        d.fails = False
        d.trouble |= TROUBLE_SYNC
        put(d, f, data, size, offset, True)
        return EIO
    put(d, f, data, size, offset, ends)
    if ends:
        return EIO
    if direct:
        d.synced += 1
        settle_older(f, f.unsynced_count, offset, size)
        if d.persisted != NULL and not d.rewritten:
            d.persisted(d.context, f.name, offset, data, size)
    return 0


cdef int _read(Disk *disk, int fd, uint8_t *out, size_t size, uint64_t offset) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    cdef SimFile *f = opened(d, fd)
    if f == NULL:
        return EBADF
    if d.read_fails:
        d.read_fails = False
        d.trouble |= TROUBLE_READ
        return EIO
    if offset + size > f.size:
        return EBADMSG
    memcpy(out, f.data + offset, size)
    return 0


cdef int _size(Disk *disk, int fd, uint64_t *out) noexcept nogil:
    cdef SimFile *f = opened(<SimDisk *>disk.context, fd)
    if f == NULL:
        return EBADF
    out[0] = f.size
    return 0


cdef int _sync(Disk *disk, int fd) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    cdef SimFile *f = opened(d, fd)
    cdef Unsynced *u
    cdef size_t i, surviving = 0
    if f == NULL:
        return EBADF
    if dies(d):
        return EIO
    if d.fails:
        d.fails = False
        d.trouble |= TROUBLE_SYNC
        for i in range(f.unsynced_count):
            f.unsynced[i].lost = True
        return EIO
    for i in range(f.unsynced_count):
        u = &f.unsynced[i]
        if u.lost:
            f.unsynced[surviving] = u[0]
            surviving += 1
            continue
        d.synced += 1
        settle_older(f, surviving, u.offset, u.size)
        if d.persisted != NULL and not d.rewritten:
            d.persisted(d.context, f.name, u.offset, f.data + u.offset, u.size)
        free(u.old)
    f.unsynced_count = surviving
    return 0


cdef int _sync_directory(Disk *disk) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    if dies(d):
        return EIO
    if d.directory_fails:
        d.directory_fails = False
        d.trouble |= TROUBLE_SYNC
        return EIO
    d.change_count = 0
    sweep(d)
    return 0


cdef int _rename(Disk *disk, const char *old, const char *new) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    cdef SimFile *f = find(d, old)
    cdef SimFile *other = find(d, new)
    if f == NULL:
        return ENOENT
    if dies(d):
        return EIO
    if other == f:
        return 0
    if other != NULL:
        other.linked = False
    changed(d, CHANGE_RENAME, f, other, old)
    memset(f.name, 0, NAME_BYTES)
    strncpy(f.name, new, NAME_BYTES - 1)
    return 0


cdef int _unlink(Disk *disk, const char *name) noexcept nogil:
    cdef SimDisk *d = <SimDisk *>disk.context
    cdef SimFile *f = find(d, name)
    if f == NULL:
        return ENOENT
    if dies(d):
        return EIO
    f.linked = False
    d.free_bytes += f.size          # `free_bytes` matters only while the disk is full
    changed(d, CHANGE_UNLINK, f, NULL, NULL)
    return 0


cdef int _allocate(Disk *disk, int fd, uint64_t size) noexcept nogil:
    """Preallocates by writing unsynced zeros. So this fails on a full disk, and a loss of power can undo the allocation."""
    cdef const SimFile *f = opened(<SimDisk *>disk.context, fd)
    if f == NULL:
        return EBADF
    if (<SimDisk *>disk.context).refuses_direct:
        return EOPNOTSUPP           # simulates a file system without preallocation
    cdef uint8_t *zeros = <uint8_t *>xzalloc(size - f.size)
    cdef int error = _write(disk, fd, zeros, size - f.size, f.size, False)
    free(zeros)
    return error


cdef void _uncache(Disk *disk, int fd) noexcept nogil:
    pass


cdef int64_t _now(Disk *disk) noexcept nogil:
    return (<SimDisk *>disk.context).now[0]


# ---- start and end of processes ----

cdef void simdisk_init(SimDisk *d, uint64_t seed, const int64_t *now) noexcept nogil:
    memset(d, 0, sizeof(SimDisk))
    d.random = seed
    d.now = now
    d.dies_in = -1
    d.disk.context = d
    d.disk.open = _open
    d.disk.close = _close
    d.disk.write = _write
    d.disk.read = _read
    d.disk.size = _size
    d.disk.sync = _sync
    d.disk.sync_directory = _sync_directory
    d.disk.rename = _rename
    d.disk.unlink = _unlink
    d.disk.allocate = _allocate
    d.disk.uncache = _uncache
    d.disk.now = _now


cdef void free_file(SimFile *f) noexcept nogil:
    cdef size_t i
    for i in range(f.unsynced_count):
        free(f.unsynced[i].old)
    free(f.unsynced)
    free(f.data)
    free(f)


cdef void sweep(SimDisk *d) noexcept nogil:
    """Frees each file that is not open and has no name, if a loss of power cannot restore the name."""
    cdef size_t i, surviving = 0
    cdef int k
    cdef bint used
    for i in range(d.file_count):
        used = d.files[i].linked or d.change_count > 0
        for k in range(MAX_OPEN_FILES):
            used = used or d.open[k] == d.files[i]
        if used:
            d.files[surviving] = d.files[i]
            surviving += 1
        else:
            free_file(d.files[i])
    d.file_count = surviving


cdef void simdisk_free(SimDisk *d) noexcept nogil:
    cdef size_t i
    for i in range(d.file_count):
        free_file(d.files[i])
    free(d.files)
    free(d.changes)
    memset(d, 0, sizeof(SimDisk))


cdef void undo_change(Change *c) noexcept nogil:
    if c.kind == CHANGE_CREATE:
        c.file.linked = False
    elif c.kind == CHANGE_UNLINK:
        c.file.linked = True
    else:
        memcpy(c.file.name, c.old, NAME_BYTES)
        if c.replaced != NULL:
            c.replaced.linked = True


cdef void undo_write(SimDisk *d, SimFile *f, Unsynced *u, double lost) noexcept nogil:
    cdef uint64_t at = 0, n
    cdef uint64_t surviving = 0
    while at < u.size:
        n = min(<uint64_t>SECTOR_BYTES, u.size - at)
        if random_chance(&d.random, lost) or u.lost:
            memcpy(f.data + u.offset + at, u.old + at, n)
        else:
            surviving += n
        at += n
    if surviving < u.size:
        d.dropped += 1
    if surviving == 0 and u.offset + u.size == f.size and u.old_size < f.size:
        f.size = max(u.old_size, f.synced_size)


cdef void simdisk_process_ended(SimDisk *d, bint power) noexcept nogil:
    cdef size_t i, k
    cdef SimFile *f
    cdef uint64_t keep
    cdef double lost = <double>random_between(&d.random, 0, 4) / 4
    memset(d.open, 0, sizeof(d.open))
    d.ended_runs += 1
    d.dies_in = -1
    d.ended_with = d.trouble | (TROUBLE_CRASH if d.dead else 0)
    d.trouble = 0
    d.dead = False
    d.fails = False
    d.read_fails = False
    d.directory_fails = False
    if not power:
        return                      # the page cache survives the end of a process
    for i in range(d.file_count):
        f = d.files[i]
        k = f.unsynced_count
        while k > 0:
            k -= 1
            undo_write(d, f, &f.unsynced[k], lost)
            free(f.unsynced[k].old)
        f.unsynced_count = 0
    keep = <uint64_t>random_between(&d.random, 0, <int64_t>d.change_count)
    while d.change_count > keep:
        d.change_count -= 1
        undo_change(&d.changes[d.change_count])
    d.change_count = 0
    sweep(d)


cdef int simdisk_flip(SimDisk *d, uint64_t segment, uint64_t offset, int which) noexcept nogil:
    cdef char name[NAME_BYTES]
    cdef SimFile *f
    snprintf(name, NAME_BYTES, "%016llx.seg", <unsigned long long>segment)
    f = find(d, name)
    if f == NULL or offset >= f.size:
        return -1
    f.data[offset] ^= <uint8_t>(1 << which)
    return 0


cdef void simdisk_wipe(SimDisk *d) noexcept nogil:
    cdef size_t i
    for i in range(d.file_count):
        free_file(d.files[i])
    d.file_count = 0
    d.change_count = 0
    memset(d.open, 0, sizeof(d.open))
    d.rewritten = False


cdef void simdisk_put(SimDisk *d, const char *name, const uint8_t *data, uint64_t size) noexcept nogil:
    cdef SimFile *f = <SimFile *>xzalloc(sizeof(SimFile))
    strncpy(f.name, name, NAME_BYTES - 1)
    f.linked = True
    d.files = <SimFile **>array_reach(d.files, &d.file_count, d.file_count, sizeof(SimFile *))
    d.files[d.file_count - 1] = f
    put(d, f, data, size, 0, False)
    f.synced_size = f.size


cdef class SimDataDir(DataDir):
    """The data directory of a simulated node, on a :class:`SimDisk`. Only the simulator creates it."""

    def __init__(self, path):
        self.path = path
        self.log = path + "/log"
        self.threads = False
        self.lock = -1

    def open(self):
        """Prepares the disk for the log, and syncs the directory as a real node does when it starts."""
        self.disk = self.sim.disk
        if self.disk.sync_directory(&self.disk) != 0:
            raise OSError(EIO, "the process ended", self.path)

    def close(self):
        """Closes the checkpoint files. The directory has no other open files."""
        self.close_files()

    def quarantine(self, str why not None):
        """Renames all segments, so that the next start ignores them. Returns the path that messages show for them."""
        cdef bytes old, new
        cdef int error = 0
        number = 0
        while any(name.startswith(f"q{number:03d}-") for name in self.names()):
            number += 1
        prefix = f"q{number:03d}-"
        for segment in self.segments():
            old, new = f"{segment:016x}.seg".encode(), f"{prefix}{segment:016x}.old".encode()
            error = error or self.disk.rename(&self.disk, old, new)
        error = error or self.disk.sync_directory(&self.disk)
        if error:
            raise OSError(error, "the process ended", self.path)
        self.sim.rewritten = False
        return f"{self.path}/quarantine/{number:03d}"

    def lived(self):
        """Whether the directory contains a quarantined log, a checkpoint or a copy of the members."""
        return any(name.startswith("q") or ".manifest" in name or name == "members" for name in self.names())

    def aside(self):
        """The quarantined logs. No simulation reads them, because each simulated node has a copy of the members."""
        return []

    def files(self):
        """Gives access to the checkpoint files. These files are in the same directory as the log."""
        cdef Disk disk
        if self.checkpoints is None:
            disk = self.sim.disk
            disk.directory = -1
            self.checkpoints = files_on(&disk, self.path + "/checkpoints", self.names, self.owner)
        return self.checkpoints

    def free(self):
        """The number of bytes that still fit on the disk."""
        return self.sim.free_bytes if self.sim.full else 1 << 62

    def names(self):
        """The names of all files."""
        cdef size_t i
        return [self.sim.files[i].name.decode() for i in range(self.sim.file_count) if self.sim.files[i].linked]

    cdef SimFile *file(self, name) except NULL:
        cdef bytes raw = name.encode()
        cdef SimFile *f = find(self.sim, raw)
        if f == NULL:
            raise FileNotFoundError(ENOENT, "no such file", name)
        return f

    def size(self, name):
        """The size of a file in bytes."""
        return self.file(name).size

    def view(self, name):
        """A copy of the bytes of a file."""
        cdef SimFile *f = self.file(name)
        return (<const char *>f.data)[:f.size] if f.size else b""

    def settle(self, name):
        """Syncs a file."""
        cdef bytes raw = name.encode()
        cdef int fd = -1
        cdef int error = self.disk.open(&self.disk, raw, 0, &fd)
        if error == 0:
            error = self.disk.sync(&self.disk, fd)
            self.disk.close(&self.disk, fd)
        if error:
            raise OSError(error, "the process ended, or the sync failed", name)

    def remove(self, name):
        """Removes a file."""
        cdef bytes raw = name.encode()
        cdef int error = self.disk.unlink(&self.disk, raw)
        if error:
            raise OSError(error, "the process ended", name)

    def replace(self, name, data, *, bint corrupt=False):
        """Replaces the durable bytes of a file, or removes the file. See _simdisk.pyi."""
        cdef SimFile *f = self.file(name)
        cdef size_t i
        if not corrupt:
            self.sim.rewritten = True       # the checker would compare later writes with the old bytes
        if data is None:
            f.linked = False
            return
        for i in range(f.unsynced_count):
            free(f.unsynced[i].old)
        f.unsynced_count = 0
        f.size = 0
        grow(f, len(data))
        f.synced_size = f.size
        if f.size:
            memcpy(f.data, <const char *><bytes>data, f.size)

    def entropy(self, size_t size):
        """Returns random bytes derived from the seed."""
        return b"".join((random_next(&self.sim.random)).to_bytes(8, "little") for _ in range((size + 7) // 8))[:size]
