# cython: language_level=3
"""A data directory on a real file system. It contains:

    LOCK                  the pid of the process that uses the directory; locked with flock while the log is open
    log/                  the segments of the log, and spare files for later segments
    quarantine/<number>/  a corrupt log that the node has replaced, with the reason in why.txt
    checkpoints/          finished and unfinished checkpoints
"""
import fcntl
import os
import errno
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

cimport cython
from cpython.buffer cimport PyBuffer_FillInfo
from cpython.exc cimport PyErr_SetFromErrno
from posix.mman cimport MAP_FAILED, MAP_SHARED, PROT_READ, mmap, munmap
from paxos.native.log._disk cimport Disk, disk_real
from paxos.native.log._python_files cimport files_on
from paxos.native.log._reserve cimport reserve_close, reserve_open
from paxos.native.log._segment_pool cimport ZEROS_BYTES
from paxos.native.protocol._types cimport BLOCK_BYTES, SEGMENT_VERSION

from paxos.errors import CorruptLog, DirectoryInUse, StorageError
from paxos.native._syscalls import own_blocks, stop_copy_on_write
from paxos.syscalls import sync_all, sync_data
from paxos.native.log.disk_formats import refuse_unknown_formats

cdef enum:
    READER_THREADS = 4                  # number of threads that read segments when the log is opened


@cython.final
@cython.internal
cdef class MappedFile:
    """A memory-mapped file. Python's mmap would keep a descriptor open, and a log may have thousands of segments."""

    cdef void *data
    cdef size_t size

    def __cinit__(self, int fd, size_t size):
        cdef void *data = mmap(NULL, size, PROT_READ, MAP_SHARED, fd, 0)
        if data == MAP_FAILED:
            PyErr_SetFromErrno(OSError)
        self.data, self.size = data, size

    def __getbuffer__(self, Py_buffer *view, int flags):
        PyBuffer_FillInfo(view, self, self.data, <Py_ssize_t>self.size, True, flags)

    def __dealloc__(self):
        if self.data != NULL:
            with nogil:
                munmap(self.data, self.size)


def segment_number(name):
    """Returns the segment number in a file name, or None if the name is not that of a segment.

    Only the name decides whether a file is a segment. Its contents do not matter.
    """
    stem, _, ending = name.rpartition(".")
    return int(stem, 16) if ending == "seg" and len(stem) == 16 and set(stem) <= set("0123456789abcdef") else None


def corruption_text(path, offset, why):
    """Returns the error message for durable data that is corrupt or missing."""
    return (f"{path}, offset {offset}: {why}. Data that this node had made durable is corrupt or missing. So the node "
            "may have lost promises, and must not vote with this log")


def sync_directory(path):
    """Makes the names in a directory durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_all(fd)
    finally:
        os.close(fd)


def make_directories(path):
    """Creates a directory and its missing parents, and makes the new directories durable against a loss of power."""
    missing = []
    while not os.path.isdir(path):
        missing.append(path)
        path = os.path.dirname(path)
    for path in reversed(missing):
        os.makedirs(path, 0o700, exist_ok=True)     # another node on this machine may be creating the same directory
        sync_directory(os.path.dirname(path))


def _flock(fd, how, directory):
    try:
        fcntl.flock(fd, how | fcntl.LOCK_NB)
    except BlockingIOError:
        pid = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
        raise DirectoryInUse(f"{directory} is in use by the process with pid {pid}: stop that process, or name another "
                             "data directory") from None


def _lock(directory):
    path = os.path.join(directory, "LOCK")
    try:
        # O_NOFOLLOW: another user could use a symbolic link to make this node overwrite a file elsewhere.
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
        raise StorageError(f"{path} is a symbolic link. A node only locks a file of its own: find out who made the "
                           "link, and remove it") from error
    try:
        _flock(fd, fcntl.LOCK_EX, directory)
        with suppress(OSError):     # the pid is only for a message, and a full disk may have no space for it
            os.ftruncate(fd, os.pwrite(fd, f"{os.getpid()}\n".encode(), 0))
    except BaseException:
        os.close(fd)
        raise
    return fd


cdef class DataDir:
    """The data directory ``path``. Call ``open()`` first. ``close()`` releases the lock.

    File names are relative to ``log/``.

    All methods raise ``OSError`` if a system call fails. ``open()`` also raises :class:`~paxos.errors.DirectoryInUse`.
    ``view()`` raises :class:`~paxos.errors.CorruptLog` if the disk cannot read a file. Only one thread at a time may
    use a DataDir.
    """

    def __init__(self, path):
        self.path = os.path.abspath(os.fspath(path))
        self.log = os.path.join(self.path, "log")
        self.threads = True
        self.lock = -1
        self.disk.directory = -1

    def open(self):
        """Creates missing directories durably and takes the lock. Raises StorageError for an unknown format."""
        refuse_unknown_formats(self.path, self.log, SEGMENT_VERSION)
        make_directories(self.path)
        self.lock = _lock(self.path)
        self.reserving = True
        reserve_open()
        self._open_log()
        # A copy of the directory may have holes, or share its blocks. The spares and the newest segment are overwritten first.
        for name in sorted(self.names(), reverse=True):
            if name.startswith("spare-") or segment_number(name) is not None:
                with suppress(OSError), open(self.where(name), "r+b", buffering=0) as file:     # recovery reports the error
                    before = os.fstat(file.fileno())
                    own_blocks(file.fileno(), before.st_size)
                    os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))        # no byte has changed

    def _open_log(self):
        make_directories(self.log)
        # A node that crashed may have created a directory or renamed a segment without syncing the change. Recovery
        # relies on the names in the directory. So the names must be durable before recovery begins.
        sync_directory(self.path)
        sync_directory(self.log)
        disk_real(&self.disk, os.open(self.log, os.O_RDONLY | os.O_DIRECTORY))
        stop_copy_on_write(self.disk.directory)     # the log must need no space to overwrite its files

    def quarantine(self, str why not None):
        """Moves the log into ``quarantine/`` and creates an empty ``log/``. The changes are durable.

        The file ``why.txt`` in the moved directory contains ``why``. No data is deleted. Returns the new path of the
        old log, for messages.
        """
        top = os.path.join(self.path, "quarantine")
        make_directories(top)
        number = 1 + max((int(name) for name in os.listdir(top) if name.isdecimal()), default=0)
        target = os.path.join(top, f"{number:03d}")
        with open(os.path.join(self.log, "why.txt"), "w", encoding="utf-8") as note:
            note.write(why + "\n")
            note.flush()
            sync_all(note.fileno())
        sync_directory(self.log)
        os.rename(self.log, target)
        sync_directory(top)
        os.close(self.disk.directory)
        self.disk.directory = -1
        self._open_log()
        return target

    def lived(self):
        """Returns whether the directory contains checkpoints, a copy of the members, or a log in quarantine.

        If so, this node has run before (rule 9).
        """
        checkpoints = os.path.join(self.path, "checkpoints")
        return bool(self.aside()) or os.path.isdir(checkpoints) and any(
            ".manifest" in name or name == "members" for name in os.listdir(checkpoints))

    def aside(self):
        """Returns the logs in quarantine, each as an object that can read its segments."""
        top = os.path.join(self.path, "quarantine")
        if not os.path.isdir(top):
            return []
        return [StoppedDataDir(self.path, os.path.join(top, name)) for name in sorted(os.listdir(top))]

    def files(self):
        """Returns an object for the files in ``checkpoints/``. Creates the directory durably if it is missing.

        This method works without ``open()`` and without the lock. So a child process can write a checkpoint while its
        parent holds the lock. The child process uses its own DataDir.
        """
        if self.checkpoints is None:
            path = os.path.join(self.path, "checkpoints")
            make_directories(path)
            # A node that crashed may have left file names that are not durable yet, see open().
            sync_directory(self.path)
            sync_directory(path)
            self.open_files(path)
        return self.checkpoints

    cdef int open_files(self, str path) except -1:
        cdef Disk disk
        disk_real(&disk, os.open(path, os.O_RDONLY | os.O_DIRECTORY))
        self.checkpoints = files_on(&disk, path, None, None)
        return 0

    cdef int close_files(self) except -1:
        files, self.checkpoints = self.checkpoints, None
        if files is not None:
            files.close()
        return 0

    def close(self):
        """Closes all files and releases the lock. May be called again.

        This method does not delete the file LOCK. Otherwise two processes could hold a lock at the same time: one
        process on the deleted file and one on a new file.
        """
        self.close_files()
        if self.disk.directory >= 0:
            os.close(self.disk.directory)
            self.disk.directory = -1
        if self.lock >= 0:
            os.close(self.lock)
            self.lock = -1
        if self.reserving:
            self.reserving = False
            reserve_close()

    def where(self, name):
        """Returns the path of a file, for messages."""
        return os.path.join(self.log, name)

    def free(self):
        """Returns the number of bytes that this process can still write to the volume."""
        volume = os.statvfs(self.log)
        return volume.f_bavail * volume.f_frsize

    def names(self):
        """Returns the names of all files in ``log/``."""
        return os.listdir(self.log)

    def segments(self):
        """Returns the numbers of all segments in ascending order."""
        return sorted(number for number in map(segment_number, self.names()) if number is not None)

    def size(self, name):
        """Returns the size of a file in bytes."""
        return os.path.getsize(self.where(name))

    def views(self, names):
        """Returns the contents of several files. Several threads read them in parallel.

        The log is written with direct I/O, so its files are not in the page cache. A single thread would not use the
        full speed of the disk.
        """
        if not self.threads:
            return [self.view(name) for name in names]
        with ThreadPoolExecutor(READER_THREADS, thread_name_prefix="paxos-log-reader") as readers:
            return list(readers.map(self.view, names))

    def view(self, name):
        """Returns the contents of a file as a memory mapping.

        This method reads the whole file before it maps the file. So a bad sector raises an error here. Without this
        step, a bad sector could end the process with a signal later.
        """
        path = self.where(name)
        fd = os.open(path, os.O_RDONLY)
        try:
            size = os.fstat(fd).st_size
            offset = 0
            chunk = bytearray(min(size, ZEROS_BYTES))
            try:
                while offset < size:
                    n = os.preadv(fd, [chunk], offset)
                    if n == 0:
                        break
                    offset += n
            except OSError as error:
                raise CorruptLog(corruption_text(path, offset // BLOCK_BYTES * BLOCK_BYTES,
                                        f"the disk cannot read it ({error.strerror})")) from error
            return MappedFile(fd, size) if size else b""
        finally:
            os.close(fd)

    def settle(self, name):
        """Makes the contents of a file durable."""
        fd = os.open(self.where(name), os.O_RDWR)
        try:
            sync_data(fd)
        finally:
            os.close(fd)

    def remove(self, name):
        """Removes a file."""
        os.unlink(self.where(name))

    def entropy(self, size_t size):
        """Returns random bytes."""
        return os.urandom(size)


@cython.final
cdef class StoppedDataDir(DataDir):
    """The data directory of a stopped node. While this object is open, no node can use the directory. Use only the
    methods that read.

    ``log`` is the path of the directory with the segments. Pass ``log`` only to read a log in quarantine. The default
    is ``log/`` in the data directory.
    """

    def __init__(self, path, log=None):
        DataDir.__init__(self, path)
        if log is not None:
            self.log = os.path.abspath(os.fspath(log))

    def open(self):
        """Takes a shared lock if the file LOCK exists. Creates nothing.

        Raises :class:`~paxos.errors.DirectoryInUse` if a node holds the lock, and NotADirectoryError if there is no
        log. Raises StorageError if the directory has a format that this build does not know.
        """
        if not os.path.isdir(self.log):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), self.log)
        refuse_unknown_formats(self.path, self.log, SEGMENT_VERSION)
        try:
            self.lock = os.open(os.path.join(self.path, "LOCK"), os.O_RDONLY)
        except FileNotFoundError:
            return                      # a directory without LOCK is only a copy, and no node uses it
        try:
            _flock(self.lock, fcntl.LOCK_SH, self.path)
        except BaseException:
            self.close()
            raise

    def files(self):
        """Returns an object for the files in ``checkpoints/``. Raises FileNotFoundError if that directory is missing."""
        if self.checkpoints is None:
            self.open_files(os.path.join(self.path, "checkpoints"))
        return self.checkpoints
