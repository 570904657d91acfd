# cython: language_level=3
"""Lets Python code read and write the files of one directory, on a real or a simulated disk. Checkpoints use this
module.

A descriptor is closed only after all calls that use it have returned. Otherwise the system could give the number of the
descriptor to another file, and a running call would access the wrong file.
So each call is counted between `enter` and `leave`, and the last one closes the descriptor if `close` was called meanwhile.

All groups share one directory. A *part* is a view of the files whose names have one prefix; it passes each call to its `whole`.
"""
cimport cython
import os
import weakref

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.errno cimport EBADF, EBADMSG, EFBIG, EINVAL
from libc.stdint cimport INT64_MAX, uint8_t, uint64_t

from paxos.native.log._disk cimport DISK_CREATE, DISK_NEW, DISK_WRITE

from paxos.native.log._reserve import with_reserve
from paxos.native.log.freeing import freed_in_steps

LOG_ENDINGS = (".seg", ".tmp")


def _failed(int error, path):
    if error == EBADMSG:
        return OSError(error, "the file is shorter", path)
    return OSError(error, os.strerror(error), path)


def _listing(int directory):
    # Open the directory again instead of duplicating the descriptor. Duplicates share one read position, so two threads
    # that list the directory at the same time would each miss some names.
    own = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=directory)
    try:
        return os.listdir(own)
    finally:
        os.close(own)


cdef str _beginning(str name):
    """Returns the prefix of a file name, up to and including the first "-", or "" if there is none. See part()."""
    return name[:name.find("-") + 1]


def _checked_name(files, name):
    """Checks a file name and returns it as bytes."""
    raw = name.encode("ascii", "replace")
    if not 0 < len(raw) < NAME_BYTES or set(raw) & set(b"/\0?") or name in (".", "..") or name.endswith(LOG_ENDINGS):
        raise OSError(EINVAL, f"a file name has 1 to {NAME_BYTES - 1} ASCII characters, none of them / ? or NUL, and "
                      f"does not end in {' or '.join(LOG_ENDINGS)}", files.path + "/" + name)
    return raw


@cython.final
@cython.no_gc_clear                 # __dealloc__ still needs the disk to close the descriptors
cdef class Files:
    """The files of one directory. See _python_files.pyi."""

    def __cinit__(self):
        self.path = ""              # only files_on() sets `alive`, so an object that Python code creates is unusable

    def __dealloc__(self):
        if self.alive and self.disk.directory >= 0:
            self.disk.close(&self.disk, self.disk.directory)    # errors are ignored: closing a directory loses no data

    cdef str where(self, name):
        return self.path + "/" + name

    cdef int enter(self, name) except -1:
        if not self.alive:
            raise OSError(EBADF, "the directory has been closed", self.where(name))
        self.calls += 1
        return 0

    cdef int leave(self, int error, name) except -1:
        self.calls -= 1
        if not self.alive and self.calls == 0 and self.disk.directory >= 0:
            os.close(self.disk.directory)
            self.disk.directory = -1
        if error:
            raise _failed(error, self.where(name))
        return 0

    cdef OpenFile reach(self, name, int flags):
        """Opens or creates a file, as the DISK_* flags say."""
        if self.whole is not None:
            return self.whole.reach(self.prefix + name, flags)
        cdef bytes raw = _checked_name(self, name)
        cdef const char *c_name = raw
        cdef OpenFile file = OpenFile.__new__(OpenFile)
        cdef int fd = -1, error
        cdef uint64_t size = 0
        self.enter(name)
        with nogil:
            error = self.disk.open(&self.disk, c_name, flags, &fd)
            if error == 0:
                error = self.disk.size(&self.disk, fd, &size)
        if flags & DISK_CREATE:
            self.changed(None, name, error)
        file.files = self
        file.name = name
        file.fd = fd
        file.end = size
        file.alive = fd >= 0
        self.leave(error, name)
        if not self.alive:
            raise OSError(EBADF, "the directory has been closed", self.where(name))
        self.opened.add(file)
        return file

    cdef dict known(self, str prefix):
        """Returns the names that begin with ``prefix``, as keys.

        Thousands of groups have files in one directory. So the directory is listed once, and the listing is cached.
        """
        cdef dict parts
        cdef uint64_t changes
        while self.parts is None:
            changes = self.changes
            parts = {}
            for name in self.names():
                parts.setdefault(_beginning(name), {})[name] = None
            if changes == self.changes:     # else another thread has changed the directory, and the list may be wrong
                self.parts = parts
        return self.parts.get(prefix, {})

    cdef int changed(self, str gone, str made, int error) except -1:
        """Call this after each attempt to change the directory. An error invalidates the cached listing."""
        self.changes += 1
        if error:
            self.parts = None
        if self.parts is None:
            return 0
        if gone is not None:
            self.parts.get(_beginning(gone), {}).pop(gone, None)
        if made is not None:
            self.parts.setdefault(_beginning(made), {})[made] = None
        return 0

    def part(self, str prefix not None):
        if _beginning(prefix) != prefix:
            raise ValueError(f"the beginning {prefix!r} must end with its first '-'")
        cdef Files part = Files.__new__(Files)
        part.whole = self
        part.prefix = prefix
        part.path = self.path + "/" + prefix
        return part

    def relist(self):
        cdef Files whole = self if self.whole is None else self.whole
        whole.changes += 1
        whole.parts = None

    def names(self):
        if self.whole is not None:
            return [name[len(self.prefix):] for name in self.whole.known(self.prefix)]
        self.enter("")
        try:
            directory = self.disk.directory
            names = with_reserve(lambda: _listing(directory)) if self.listing is None else self.listing()
        finally:
            self.leave(0, "")
        return [name for name in names if not name.endswith(LOG_ENDINGS)]

    def create(self, str name not None):
        return self.reach(name, DISK_WRITE | DISK_CREATE | DISK_NEW)

    def open(self, str name not None, *, bint write=False):
        return self.reach(name, DISK_WRITE if write else 0)

    def rename(self, str old not None, str new not None):
        if self.whole is not None:
            return self.whole.rename(self.prefix + old, self.prefix + new)
        cdef bytes raw_old = _checked_name(self, old)
        cdef bytes raw_new = _checked_name(self, new)
        cdef const char *old_name = raw_old
        cdef const char *new_name = raw_new
        cdef int error
        self.enter(old)
        with nogil:
            error = self.disk.rename(&self.disk, old_name, new_name)
        self.changed(old, new, error)
        self.leave(error, old)

    def hurry(self):
        self.hurried = True

    def remove_in_steps(self, str name not None):
        if self.whole is not None:
            return self.whole.remove_in_steps(self.prefix + name)
        if self.disk.directory < 0:
            return self.remove(name)
        self.enter(name)
        try:
            with freed_in_steps(self.disk.directory, name, lambda: self.hurried):
                self.remove(name)
        finally:
            self.leave(0, name)

    def remove(self, str name not None):
        if self.whole is not None:
            return self.whole.remove(self.prefix + name)
        cdef bytes raw = _checked_name(self, name)
        cdef const char *c_name = raw
        cdef int error
        self.enter(name)
        with nogil:
            error = self.disk.unlink(&self.disk, c_name)
        self.changed(name, None, error)
        self.leave(error, name)

    def sync_directory(self):
        if self.whole is not None:
            return self.whole.sync_directory()
        cdef int error
        self.enter("")
        with nogil:
            error = self.disk.sync_directory(&self.disk)
        self.leave(error, "")

    def close(self):
        cdef OpenFile file
        if not self.alive:
            return
        for file in list(self.opened):
            if file.alive:
                file.alive = False
                if file.calls == 0:
                    file.release()      # errors are ignored here; to see them, call OpenFile.close() first
        self.alive = False
        self.calls += 1
        self.leave(0, "")


@cython.final
@cython.no_gc_clear
cdef class OpenFile:
    """An open file. See _python_files.pyi."""

    def __dealloc__(self):
        if self.fd >= 0 and self.files is not None:
            self.release()

    cdef int enter(self) except -1:
        if not self.alive:
            raise OSError(EBADF, "the file has been closed",
                          None if self.files is None else self.files.where(self.name))
        self.calls += 1
        return 0

    cdef int leave(self, int error) except -1:
        self.calls -= 1
        if not self.alive and self.calls == 0:
            self.release()
        if error:
            raise _failed(error, self.files.where(self.name))
        return 0

    cdef int release(self) noexcept:
        """Closes the descriptor. Returns 0 or an errno."""
        cdef int fd = self.fd
        self.fd = -1
        self.alive = False
        return self.files.disk.close(&self.files.disk, fd) if fd >= 0 else 0

    def append(self, data not None):
        self.write(self.end, data)

    def write(self, uint64_t offset, data not None):
        cdef Py_buffer view
        cdef int error = 0
        cdef const uint8_t *start
        cdef size_t size
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        try:
            start = <const uint8_t *>view.buf
            size = <size_t>view.len
            if offset > INT64_MAX or size > INT64_MAX - offset:
                raise _failed(EFBIG, self.files.where(self.name) if self.files is not None else None)
            self.enter()
            if size:
                with nogil:
                    error = self.files.disk.write(&self.files.disk, self.fd, start, size, offset, False)
            self.leave(error)
        finally:
            PyBuffer_Release(&view)
        if size:
            self.end = max(self.end, offset + size)

    @property
    def size(self):
        cdef uint64_t size = 0
        cdef int error
        self.enter()
        with nogil:
            error = self.files.disk.size(&self.files.disk, self.fd, &size)
        self.leave(error)
        return size

    def read(self, uint64_t offset, uint64_t size):
        cdef uint64_t there = self.size
        cdef int error = 0
        cdef bytes out
        cdef uint8_t *start
        if offset > there or size > there - offset:
            # This is checked here, so that no memory is allocated for a wrong `size`.
            raise _failed(EBADMSG, self.files.where(self.name))
        out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>size)
        start = <uint8_t *>PyBytes_AS_STRING(out)
        self.enter()
        if size:
            with nogil:
                error = self.files.disk.read(&self.files.disk, self.fd, start, size, offset)
        self.leave(error)
        return out

    def sync(self):
        cdef int error
        self.enter()
        with nogil:
            error = self.files.disk.sync(&self.files.disk, self.fd)
        self.leave(error)

    def close(self):
        cdef int error
        if not self.alive:
            return
        self.alive = False
        if self.calls:
            return                  # another thread is using the file; its call of leave() will close the file
        error = self.release()
        if error:
            raise _failed(error, self.files.where(self.name))

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()


cdef Files files_on(const Disk *disk, str path, object listing, object manager):
    cdef Files files = Files.__new__(Files)
    files.disk = disk[0]
    files.path = path
    files.listing = listing
    files.manager = manager
    files.opened = weakref.WeakSet()
    files.alive = True
    return files
