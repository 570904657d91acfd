# cython: language_level=3
"""The functions of the real disk. They retry interrupted system calls, and continue after short reads and writes."""
from libc.errno cimport EBADMSG, EINTR, EINVAL, EIO, ENOENT, ENOSYS, EOPNOTSUPP, EPERM, errno
from libc.stdint cimport int64_t, uint8_t, uint64_t
from posix.stat cimport fstat, struct_stat
from posix.types cimport mode_t, off_t

from paxos.native._syscalls cimport allocate, direct_flags, link_count, monotonic, sync_all, sync_data, uncache
from paxos.native.log._reserve cimport reserve_lend, reserve_refill, reserve_returned
from paxos.native.protocol._types cimport BLOCK_BYTES

cdef extern from "<fcntl.h>" nogil:
    int O_RDONLY, O_RDWR, O_CREAT, O_EXCL, O_CLOEXEC, O_NOFOLLOW
    int openat(int directory, const char *name, int flags, ...)

cdef extern from "<unistd.h>" nogil:
    ssize_t pread(int fd, void *out, size_t size, off_t offset)
    ssize_t pwrite(int fd, const void *data, size_t size, off_t offset)
    int close(int fd)
    int unlinkat(int directory, const char *name, int flags)

cdef extern from "<stdio.h>" nogil:
    int renameat(int old_directory, const char *old, int new_directory, const char *new)


cdef int _open(Disk *d, const char *name, int flags, int *fd) noexcept nogil:
    # The files are never symbolic links. Another user could use a link to make this node overwrite a file elsewhere.
    cdef int how = O_CLOEXEC | O_NOFOLLOW | (O_RDWR if flags & DISK_WRITE else O_RDONLY)
    cdef bint lent = False
    cdef int error
    if flags & DISK_CREATE:
        how |= O_CREAT
    if flags & DISK_NEW:
        how |= O_EXCL
    if flags & DISK_DIRECT:
        if not direct_flags():
            fd[0] = -1
            return EINVAL
        how |= direct_flags()
    while True:
        fd[0] = openat(d.directory, name, how, <mode_t>0o600)
        error = errno if fd[0] < 0 else 0
        if error == EINTR:
            continue
        if lent or not reserve_lend(error, 0):
            break
        lent = True
    if lent:
        reserve_refill()
    return error


cdef int _close(Disk *d, int fd) noexcept nogil:
    # The descriptor is closed even after EINTR, so close() must not be called again.
    cdef int error = errno if close(fd) != 0 else 0
    reserve_returned()
    return 0 if error == EINTR else error


cdef int _still_there(int fd) noexcept nogil:
    """Returns ENOENT if the file was deleted. Data written to a deleted file is lost when the process ends."""
    cdef int links = link_count(fd)
    return errno if links < 0 else ENOENT if links == 0 else 0


cdef int _write(Disk *d, int fd, const uint8_t *data, size_t size, uint64_t offset, bint direct) noexcept nogil:
    """Writes all bytes. If a direct write ends inside a block, the next write repeats this block from its start."""
    cdef size_t done = 0
    cdef ssize_t n
    while done < size:
        n = pwrite(fd, data + done, size - done, <off_t>(offset + done))
        if n < 0:
            if errno == EINTR:
                continue
            return errno
        if direct and n % BLOCK_BYTES != 0:
            n -= n % BLOCK_BYTES
            if n == 0:
                return EIO
        if n == 0:
            return EIO
        done += n
    return _still_there(fd)


cdef int _allocate(Disk *d, int fd, uint64_t size) noexcept nogil:
    while allocate(fd, size) != 0:
        if errno == ENOSYS or errno == EINVAL or errno == EPERM:    # "unsupported" in some sandboxes and file systems
            return EOPNOTSUPP
        if errno != EINTR:
            return errno
    return 0


cdef int _read(Disk *d, int fd, uint8_t *out, size_t size, uint64_t offset) noexcept nogil:
    cdef size_t done = 0
    cdef ssize_t n
    while done < size:
        n = pread(fd, out + done, size - done, <off_t>(offset + done))
        if n < 0:
            if errno == EINTR:
                continue
            return errno
        if n == 0:
            return EBADMSG          # the file is shorter than the caller expects
        done += n
    return 0


cdef int _size(Disk *d, int fd, uint64_t *out) noexcept nogil:
    cdef struct_stat st
    if fstat(fd, &st) != 0:
        return errno
    out[0] = <uint64_t>st.st_size
    return 0


cdef int _sync(Disk *d, int fd) noexcept nogil:
    while sync_data(fd) != 0:
        if errno != EINTR:
            return errno
    return 0


cdef int _sync_directory(Disk *d) noexcept nogil:
    while sync_all(d.directory) != 0:
        if errno != EINTR:
            return errno
    return 0


cdef int _rename(Disk *d, const char *old, const char *new) noexcept nogil:
    return errno if renameat(d.directory, old, d.directory, new) != 0 else 0


cdef int _unlink(Disk *d, const char *name) noexcept nogil:
    return errno if unlinkat(d.directory, name, 0) != 0 else 0


cdef void _uncache(Disk *d, int fd) noexcept nogil:
    uncache(fd)


cdef int64_t _now(Disk *d) noexcept nogil:
    return monotonic()


cdef void disk_real(Disk *d, int directory) noexcept nogil:
    d.context = NULL
    d.directory = directory
    d.open = _open
    d.close = _close
    d.write = _write
    d.allocate = _allocate
    d.read = _read
    d.size = _size
    d.sync = _sync
    d.sync_directory = _sync_directory
    d.rename = _rename
    d.unlink = _unlink
    d.uncache = _uncache
    d.now = _now
