cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.group.tasks._forks cimport ProcessBound
from paxos.typed.tables._arena cimport Arena, Piece
from paxos.typed.tables._tracker cimport Tracker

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
cdef struct TreeNode:
    Piece piece
    int level, count
    # No key before a child has a higher rank than this, and no key from the child on has a lower one. The first one is unused.
    uint64_t ranks[MOST_CHILDREN]
    Piece *children[MOST_CHILDREN]

cdef struct Path:                           # from the root to a block. It counts no references
    int levels
    int at[MOST_LEVELS]                     # by level: the index of the child
    TreeNode *nodes[MOST_LEVELS]
    size_t shift                            # turns a child's address into that in this process

# Says whether rows in an arena may be read. That of a node ends only with a fork.
@cython.final
cdef class Pin(ProcessBound):
    cdef bint is_foreign                    # another process owns the arena
    cdef uint64_t serial                    # differs each time that a version is pinned. 0: none is

# A reference to a tree, and a position in it.
cdef class Tree:
    cdef TreeNode *root                     # NULL without rows
    cdef Pin pin                            # None: no part of the tree is in an arena
    cdef uint64_t serial                    # of the pin that protects the root. 0: the root follows each pin
    cdef Path path

# The stub _rows.pyi explains the class.
@cython.final
cdef class Rows(Tree):
    cdef readonly Py_ssize_t count, size
    cdef Py_ssize_t unshared                # about how many bytes of the blocks this object has made by changes
    cdef public tuple zones
    cdef readonly uint64_t checksum
    cdef bytes last_key                     # the last key that was searched or returned, while its position is valid; or None
    cdef Py_ssize_t last_start              # the offset of last_key in the block of `path`
    cdef public Tracker tracker
    cdef public uint32_t section

    cdef bint find(self, bytes key, Entry *entry) except -1
    cdef int unshare_path(self) except -1
    cdef int add_root(self, Piece *child, int level) except -1
    cdef int make_space(self, int level) except -1
    cdef int add_block(self, const uint8_t *start, const uint8_t *end) except -1
    cdef void remove_block(self) noexcept
    cdef int split_block(self) except -1
    cdef tuple visit(self, const Entry *entry)
    cdef inline tuple following(self, bytes key, bint inclusive)
    cdef inline tuple preceding(self, bytes key)
    cdef bint move(self, Arena arena) except -1
    cpdef Rows copy(self)
    cpdef Py_ssize_t counted(self) except -1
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
