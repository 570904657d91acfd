# cython: language_level=3
"""The native targets share these functions. They read an input, repair frames, and report failures."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdio cimport fprintf, stderr
from libc.stdlib cimport abort
from libc.string cimport memcpy

from paxos.native.protocol._codec cimport FRAME_OK, crc32c, frame_check
from paxos.native.protocol._types cimport Frame, WIRE_VERSION, xalloc

cdef enum:
    MAX_FRAME = 2200000             # a little more than the memory that _pieces keeps between two frames

cdef struct Input:                  # the bytes that the target has not read yet
    const uint8_t *data
    size_t size

cdef inline size_t take_into(Input *i, void *out, size_t size) noexcept nogil:
    """Copies the next `size` bytes, or all that are left. Returns their number."""
    size = min(size, i.size)
    memcpy(out, i.data, size)
    i.data += size
    i.size -= size
    return size

cdef inline uint64_t take(Input *i, size_t size) noexcept nogil:
    """Reads a number of `size` bytes. Missing bytes are 0."""
    cdef uint64_t number = 0
    take_into(i, &number, size)
    return number

cdef inline uint8_t *take_block(Input *i, size_t size) noexcept nogil:
    """Copies the next bytes to memory of exactly `size` bytes, so that AddressSanitizer sees each read beyond them."""
    cdef uint8_t *block = <uint8_t *>xalloc(size)
    require(take_into(i, block, size) == size, b"the target stays within its input")
    return block

cdef inline void require(bint holds, const char *claim) noexcept nogil:
    if not holds:
        fprintf(stderr, b"ERROR: this does not hold: %s\n", claim)
        abort()

cdef inline void seal(Frame *frame, size_t size) noexcept nogil:
    """Repairs length and crc. The fuzzer would never guess a crc."""
    frame.length = <uint32_t>size
    frame.crc = crc32c(0, <uint8_t *>frame + 12, size - 12)

cdef inline bint valid(const Frame *frame) noexcept nogil:
    cdef size_t need
    return frame_check(<const uint8_t *>frame, frame.length, WIRE_VERSION, MAX_FRAME, &need) == FRAME_OK
