cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint64_t

cdef struct Entry:
    const uint8_t *start
    const uint8_t *key
    const uint8_t *row
    const uint8_t *end

cdef enum:
    MOST_CHILDREN = 32
    MOST_LEVELS = 12                        # a tree has so many only after 16 ** 11 splits of blocks

cdef enum Direction:
    BACKWARD = -1
    FORWARD = 1

# A node of the B+-tree. It has at least one child. At level 0, the children are blocks.
@cython.final
@cython.no_gc
cdef class TreeNode:
    cdef int level, count
    # No key before a child has a higher rank than this, and no key from the child on has a lower one. The first one is unused.
    cdef uint64_t ranks[MOST_CHILDREN]
    cdef PyObject *children[MOST_CHILDREN]

    cdef TreeNode part(self, int start, int end)
    cdef void move_tail(self, int start, int to) noexcept
    cdef void insert(self, int at, object child, uint64_t rank) noexcept
    cdef void replace(self, int at, object child) noexcept
    cdef void remove(self, int at) noexcept

cdef struct Path:                           # from the root to a block. It counts no references
    int levels
    int at[MOST_LEVELS]                     # by level: the index of the child
    PyObject *nodes[MOST_LEVELS]

# The stub _rows.pyi explains the class.
@cython.final
cdef class Rows:
    cdef TreeNode root                      # None without rows
    cdef readonly Py_ssize_t count, size
    cdef Py_ssize_t unshared                # about how many bytes of the blocks this object has made by changes
    cdef public tuple zones
    cdef readonly uint64_t checksum
    cdef bytes last_key                     # the last key that was searched or returned, while its position is valid; or None
    cdef Path path                          # to the block of last_key
    cdef Py_ssize_t last_start              # the offset of last_key in that block

    cdef inline bytes present_block(self)
    cdef bint find(self, bytes key, Entry *entry) except -1
    cdef int unshare_path(self) except -1
    cdef int add_root(self, object child, int level) except -1
    cdef int make_space(self, int level) except -1
    cdef int add_block(self, bytes block) except -1
    cdef void remove_block(self) noexcept
    cdef int split_block(self) except -1
    cdef tuple visit(self, const Entry *entry)
    cpdef become(self, Rows other)
    cpdef bytes get(self, bytes key)
    cpdef bytes swap(self, bytes key, bytes row)
    cpdef tuple after(self, bytes key, bint inclusive)
    cpdef tuple before(self, bytes key)


cdef inline Py_ssize_t read_length(const uint8_t **at, const uint8_t *end) noexcept:
    cdef Py_ssize_t length = 0
    cdef int shift = 0
    if at[0] < end and at[0][0] < 0x80:
        at[0] += 1
        return (at[0] - 1)[0]
    while at[0] < end and shift < 42:
        length |= <Py_ssize_t>(at[0][0] & 0x7F) << shift
        at[0] += 1
        if (at[0] - 1)[0] < 0x80:
            return length
        shift += 7
    return -1


cdef inline uint8_t *write_length(uint8_t *at, Py_ssize_t length) noexcept:
    while length >= 0x80:
        at[0] = <uint8_t>length | 0x80
        at, length = at + 1, length >> 7
    at[0] = <uint8_t>length
    return at + 1
