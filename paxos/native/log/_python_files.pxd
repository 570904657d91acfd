# cython: language_level=3
"""Access to the files of one directory from Python. This module uses the functions of a Disk."""
from libc.stdint cimport uint64_t
from paxos.native.log._disk cimport Disk

cdef enum:
    NAME_BYTES = 48                 # maximum size of a file name, with the final NUL; a limit of the simulated disk

cdef class Files:
    cdef Disk disk
    cdef readonly str path
    cdef object listing             # function that returns the file names; None: disk.directory is listed
    cdef object manager             # the object that disk.context points to; this reference keeps it alive
    cdef object opened              # weak references to the open OpenFile objects
    cdef bint alive
    cdef public bint hurried
    cdef int calls                  # number of disk calls that have not returned yet
    cdef Files whole                # in a result of part(): the whole directory, to which calls are delegated; else None
    cdef str prefix
    cdef dict parts                 # cache of the file names, grouped by prefix (see part()); None: not listed yet
    cdef uint64_t changes           # number of files that were created, renamed or removed
    cdef object __weakref__
    cdef str where(self, name)
    cdef dict known(self, str prefix)
    cdef int changed(self, str gone, str made, int error) except -1
    cdef int enter(self, name) except -1
    cdef int leave(self, int error, name) except -1     # raises OSError if `error` is not 0
    cdef OpenFile reach(self, name, int flags)

cdef class OpenFile:
    cdef Files files
    cdef readonly str name
    cdef int fd
    cdef bint alive
    cdef int calls
    cdef uint64_t end               # offset where append() writes
    cdef object __weakref__
    cdef int enter(self) except -1
    cdef int leave(self, int error) except -1
    cdef int release(self) noexcept

# Makes a Files object for a disk. The Files object takes ownership of the descriptor disk.directory, and closes it at the end. A
# simulated disk has no such descriptor (-1). For a simulated disk, the function `listing` returns the file names.
cdef Files files_on(const Disk *disk, str path, object listing, object manager)
