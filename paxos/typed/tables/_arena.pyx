# cython: language_level=3, overflowcheck=False
"""Allocates the blocks and tree nodes of a group in memory that other processes map (rule 99). See the stub _arena.pyi.

Pieces and holes follow each other without gaps, and neighbouring holes merge (Knuth's boundary tags). A *bin* lists the holes
of one size, or of one power of two above SMALL_COUNT units. The GIL protects all of this.

A version holds no references, or each write would have to count those of all children on its path. Instead, a piece that has lost
its last reference waits until all versions of its lifetime have ended (Ramalhete and Correia, "Hazard Eras", 2017).
"""
cimport cython
from cpython.exc cimport PyErr_SetFromErrno
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport Py_XDECREF, Py_XINCREF
from libc.stdint cimport UINT32_MAX
from libc.string cimport memcpy
from paxos.native._syscalls_maps cimport keep_from_forks, populate
from posix.mman cimport MAP_FAILED, MAP_SHARED, PROT_READ, PROT_WRITE, mmap, munmap

cdef extern from *:
    """
    #if defined(__SANITIZE_ADDRESS__)
    #include <sanitizer/asan_interface.h>
    #else
    #define ASAN_POISON_MEMORY_REGION(start, size) ((void)0)
    #define ASAN_UNPOISON_MEMORY_REGION(start, size) ((void)0)
    #endif
    """
    void poison "ASAN_POISON_MEMORY_REGION"(void *start, size_t size)
    void unpoison "ASAN_UNPOISON_MEMORY_REGION"(void *start, size_t size)
    int leading_zeros "__builtin_clz"(unsigned int number)

cdef enum:
    UNIT_BYTES = 64
    SMALL_COUNT = 64

cdef uint32_t IS_HOLE = UINT32_MAX      # as the size of a piece


@cython.final
cdef class SharedMemory(ProcessBound):
    def __init__(self, int fd, size_t size, bint writable):
        cdef void *start = mmap(NULL, size, PROT_READ | (PROT_WRITE if writable else 0), MAP_SHARED, fd, 0)
        if start != MAP_FAILED:
            self.start, self.size = <char *>start, size
        if start == MAP_FAILED or keep_from_forks(start, size) != 0:
            PyErr_SetFromErrno(OSError)

    def __dealloc__(self):
        if self.start != NULL and not self.is_forked():     # a child may have something else at this address
            munmap(self.start, self.size)


@cython.final
cdef class Era:
    """See the declaration in _arena.pxd."""


@cython.final
@cython.no_gc
cdef class Arena:
    def __init__(self, SharedMemory memory=None):
        self.eras = []
        if memory is not None:
            self.memory, self.start, self.capacity = memory, <size_t>memory.start, min(memory.size, <size_t>UINT32_MAX * UNIT_BYTES)
            if populate(memory.start + HEAD_BYTES, UNIT_BYTES) != 0:
                PyErr_SetFromErrno(OSError)
            self.end = <Piece *>(memory.start + HEAD_BYTES)

    def __dealloc__(self):
        unpoison(<char *>self.start + HEAD_BYTES, self.size)

    cdef Piece *copy_of(self, const Piece *original) except NULL:
        """Returns a piece with the same contents, and one reference."""
        cdef size_t size = sizeof(Piece) + original.size
        cdef Piece *piece = <Piece *>PyMem_Malloc(size) if self.memory is None else _take(self, (size - 1) // UNIT_BYTES + 1)
        if piece == NULL:
            raise MemoryError("the shared memory of the group is full")
        unpoison(piece, size)
        memcpy(piece + 1, original + 1, original.size)
        piece.arena, piece.references, piece.size, piece.birth = <PyObject *>self, 1, original.size, self.published + 1
        if self.used == 0:      # together, the pieces have one reference
            Py_XINCREF(piece.arena)
        self.used += size
        self.step_bytes -= size
        return piece

    cdef int begin_era(self, uint64_t address) except -1:
        """Keeps all pieces that have a reference now, until the era ends."""
        cdef Era era = Era()
        era.number, era.address = self.published + 1, address
        self.eras.append(era)
        self.published = era.number
        return 0

    cdef int end_era(self, Py_ssize_t index) except -1:
        cdef Piece *piece = (<Era>self.eras[index]).dead
        cdef Piece *following
        del self.eras[index]
        while piece != NULL:
            following = <Piece *>piece.arena
            _bury(self, piece, index)
            piece = following
        return 0


cdef void give_back(Piece *piece) noexcept:
    cdef Arena arena = <Arena>piece.arena
    _bury(arena, piece, len(arena.eras))


cdef inline void _bury(Arena arena, Piece *piece, Py_ssize_t eras) noexcept:
    """Frees a piece, unless one of the first `eras` has it."""
    cdef Era last = <Era>arena.eras[eras - 1] if eras else None
    if last is not None and piece.birth <= last.number:
        piece.arena, last.dead = <PyObject *>last.dead, piece
        return
    arena.used -= sizeof(Piece) + piece.size
    if arena.memory is None:
        PyMem_Free(piece)
    elif not arena.is_retired:
        poison(piece + 1, piece.size)
        _merge(arena, piece)
    if arena.used == 0:
        Py_XDECREF(<PyObject *>arena)


cdef inline int _bin(uint32_t units) noexcept:
    return units if units < SMALL_COUNT else SMALL_COUNT + leading_zeros(SMALL_COUNT) - leading_zeros(units)


cdef inline Piece *_beyond(Piece *piece, Py_ssize_t units) noexcept:
    return <Piece *>(<char *>piece + units * UNIT_BYTES)


cdef void _unlist(Hole *hole) noexcept:
    hole.link[0] = hole.following
    if hole.following != NULL:
        hole.following.link = hole.link


cdef void _merge(Arena arena, Piece *piece) noexcept:
    """Makes one hole of a piece and of the holes beside it."""
    cdef Piece *higher = _beyond(piece, piece.units)
    cdef Piece *lower = _beyond(piece, -<Py_ssize_t>piece.units_before)
    if higher.size == IS_HOLE:
        _unlist(<Hole *>higher)
        piece.units += higher.units
    if lower != piece and lower.size == IS_HOLE:
        _unlist(<Hole *>lower)
        lower.units += piece.units
        piece = lower
    cdef Hole *hole = <Hole *>piece
    unpoison(hole, sizeof(Hole))
    piece.size, _beyond(piece, piece.units).units_before = IS_HOLE, piece.units
    hole.link = &arena.bins[_bin(piece.units)]
    hole.following = hole.link[0]
    hole.link[0] = hole
    if hole.following != NULL:
        hole.following.link = &hole.following


cdef Piece *_take(Arena arena, uint32_t units) noexcept:
    """Returns space from one of the smallest holes that are large enough, or else from the end. NULL: there is none."""
    cdef Piece *piece = NULL
    cdef Piece *rest
    cdef int at
    for at in range(_bin(units), BIN_COUNT):
        if arena.bins[at] != NULL and arena.bins[at].piece.units >= units:
            piece = &arena.bins[at].piece
            _unlist(<Hole *>piece)
            break
    if piece == NULL and (piece := _grow(arena, units)) == NULL:
        return NULL
    piece.size = 0
    if piece.units > units:
        rest = _beyond(piece, units)
        unpoison(rest, sizeof(Piece))
        rest.units, rest.units_before, piece.units = piece.units - units, units, units
        _merge(arena, rest)
    return piece


cdef Piece *_grow(Arena arena, size_t units) noexcept:
    cdef Piece *piece = arena.end
    cdef size_t size = ((units * UNIT_BYTES - 1) // HEAD_BYTES + 1) * HEAD_BYTES      # whole pages
    if HEAD_BYTES + arena.size + size >= arena.capacity or populate(piece, size + UNIT_BYTES) != 0:
        return NULL
    arena.size += size
    arena.end = _beyond(piece, size // UNIT_BYTES)
    piece.units = arena.end.units_before = size // UNIT_BYTES
    return piece
