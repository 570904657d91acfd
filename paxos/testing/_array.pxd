# cython: language_level=3
"""Growable arrays for the simulator. The capacity is the length rounded up to a power of two, and at least 16."""
from libc.stdint cimport uint8_t
from libc.string cimport memset
from paxos.native.protocol._types cimport xrealloc

cdef inline void *array_reach(void *items, size_t *count, size_t index, size_t each) noexcept nogil:
    """Makes an array long enough for the item at ``index``, and returns the array. New items contain zeros.

    ``each`` is the size of an item.
    """
    while count[0] <= index:
        if count[0] == 0 or (count[0] >= 16 and count[0] & (count[0] - 1) == 0):
            items = xrealloc(items, max(<size_t>16, 2 * count[0]) * each)
        memset(<uint8_t *>items + count[0] * each, 0, each)
        count[0] += 1
    return items
