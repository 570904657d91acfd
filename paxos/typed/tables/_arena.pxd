cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport uint32_t, uint64_t
from paxos.group.tasks._forks cimport ProcessBound

cdef enum:
    HEAD_BYTES = 0x10000            # an arena leaves its first bytes to _versions.pyx. No system has larger pages
    BIN_COUNT = 96

cdef struct Piece:                  # the header of a block of rows, or of a node of their tree
    PyObject *arena                 # NULL: the piece is in the heap. Without references: the next piece of its Era
    uint64_t birth                  # only in an arena: the number of the first version that may have the piece
    uint32_t units, units_before    # only in an arena: the extents of this piece and of its lower neighbour
    uint32_t references
    uint32_t size                   # the bytes that follow the header

cdef struct Hole:                   # free space in an arena
    Piece piece
    Hole *following
    Hole **link                     # what points to this hole

@cython.final
cdef class SharedMemory(ProcessBound):
    cdef char *start
    cdef size_t size

# A version that workers may read.
@cython.final
cdef class Era:
    cdef uint64_t number, address
    cdef Piece *dead                # the pieces without references that no later version has

@cython.final
cdef class Arena:
    cdef object __weakref__
    cdef SharedMemory memory        # None: the arena takes its pieces from the heap
    cdef size_t start, capacity
    cdef readonly size_t size, used
    cdef Py_ssize_t step_bytes      # what the present step of a move may still copy
    cdef bint is_retired            # no byte that a worker reads changes any more
    cdef uint64_t published         # the number of the last version
    cdef list eras                  # from the oldest to the newest
    cdef Piece *end                 # an empty piece after all others
    cdef Hole *bins[BIN_COUNT]

    cdef Piece *copy_of(self, const Piece *original) except NULL
    cdef int begin_era(self, uint64_t address) except -1
    cdef int end_era(self, Py_ssize_t index) except -1

cdef void give_back(Piece *piece) noexcept

cdef inline bint is_in(Arena arena, const Piece *piece) noexcept:
    if arena.capacity:      # comparing addresses spares a cache miss for each child of a node
        return arena.start <= <size_t>piece < arena.start + arena.capacity
    return piece.arena == <PyObject *>arena
