cimport cython
from libc.stdint cimport uint8_t, uint64_t

cdef struct Entry:
    const uint8_t *start
    const uint8_t *key
    const uint8_t *row
    const uint8_t *end

# The stub _rows.pyi explains the class.
@cython.final
cdef class Rows:
    cdef list blocks
    cdef bytearray ranks                    # from the first search on: the rank of each block's first key, or 0 if unknown
    cdef readonly Py_ssize_t count
    cdef readonly uint64_t checksum
    cdef bytes last_key                     # the last key that was searched or returned since the last change
    cdef Py_ssize_t last_block, last_start  # the position of last_key

    cdef Py_ssize_t block_for(self, bytes key, uint64_t rank) except -1
    cdef bint find(self, bytes key, Entry *entry) except -1
    cdef int split(self, Py_ssize_t index) except -1
    cpdef bytes get(self, bytes key)
    cpdef bytes swap(self, bytes key, bytes row)
    cpdef tuple after(self, bytes key, bint inclusive)
    cpdef tuple before(self, bytes key)
