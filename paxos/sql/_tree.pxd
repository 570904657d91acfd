# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef enum:
    PAGE_BYTES = 4096
    BASE_BYTES = 24
    FAN_ENTRIES = 256       # entries in an inner block
    # The error codes; 0 means success.
    STORE_CORRUPT = 1
    FAILED = 2              # errno has the reason

cdef struct TreeLink:
    uint64_t hash           # the same on all nodes
    uint64_t location       # the slot; for an inner block, the upper half hashes its children's locations. 0: there is nothing

cdef struct Root:
    TreeLink link
    int64_t size

cdef struct Block:
    uint64_t hashes[FAN_ENTRIES]
    uint64_t locations[FAN_ENTRIES]

cdef struct Cached:
    TreeLink link
    Block block

cdef struct Head:
    int64_t generation, serving, position
    char base[BASE_BYTES]
    Root root
    uint64_t hash


cdef class Trees:
    cdef object file, error
    cdef int descriptor
    cdef bint direct
    cdef uint64_t name
    cdef Cached *cache
    cdef int64_t wrong      # the first page in the subtree last found corrupt, or -1 if the head was corrupt
    cdef int64_t searched   # the microseconds that the last call of `pins` has taken

    cdef int check(self, int code) except -1
    cdef int through_file(self, bint writes, uint32_t slot, char *data, int size) noexcept with gil
    cdef int transfer(self, bint writes, uint32_t slot, void *data, int size) noexcept nogil
    cdef int verified(self, TreeLink link, int level, int64_t first, void *into) noexcept nogil
    cdef int block(self, TreeLink link, int level, int64_t first, Block **found) noexcept nogil
    cdef int find(self, Root root, int64_t number, int level, TreeLink *link) noexcept nogil
    cdef int page(self, Root root, int64_t number, char *into) noexcept nogil
    cdef int read_head(self, Head *head) noexcept nogil
    cdef int pin_head(self, Head *head) noexcept nogil
    cdef void unpin(self) noexcept nogil
    cdef any_lock(self, int64_t first, int64_t end)
