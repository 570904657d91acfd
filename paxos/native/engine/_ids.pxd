# cython: language_level=3
"""A map from the ids of groups to pointers. It cannot hold id 0: the first group always exists."""
from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset
from paxos.native.protocol._types cimport xzalloc

cdef struct Ids:                    # a hash table with linear probing
    uint32_t *ids                   # 0: this slot is free
    void **items
    size_t capacity                 # number of slots: a power of two, or 0 while the map was never used
    size_t count

cdef inline size_t _ids_bucket(const Ids *x, uint32_t id) noexcept nogil:
    return <size_t>(<uint64_t>id * <uint64_t>2654435769 >> 12) & (x.capacity - 1)


cdef inline size_t _ids_at(const Ids *x, uint32_t id) noexcept nogil:
    """Returns the slot of an id, or the free slot where the id belongs."""
    cdef size_t at = _ids_bucket(x, id)
    while x.ids[at] != 0 and x.ids[at] != id:
        at = (at + 1) & (x.capacity - 1)
    return at


cdef inline void *ids_get(const Ids *x, uint32_t id) noexcept nogil:
    """Returns the item of an id, or NULL."""
    return x.items[_ids_at(x, id)] if x.capacity != 0 and id != 0 else NULL


cdef inline void ids_put(Ids *x, uint32_t id, void *item) noexcept nogil:
    """Adds an id that is not in the map, or replaces its item."""
    cdef Ids old = x[0]
    cdef size_t i, at
    if 2 * (x.count + 1) > x.capacity:
        x.capacity = max(<size_t>16, 2 * old.capacity)
        x.ids = <uint32_t *>xzalloc(x.capacity * sizeof(uint32_t))
        x.items = <void **>xzalloc(x.capacity * sizeof(void *))
        for i in range(old.capacity):
            if old.ids[i] != 0:
                at = _ids_at(x, old.ids[i])
                x.ids[at] = old.ids[i]
                x.items[at] = old.items[i]
        free(old.ids)
        free(old.items)
    at = _ids_at(x, id)
    x.count += x.ids[at] == 0
    x.ids[at] = id
    x.items[at] = item


cdef inline void ids_remove(Ids *x, uint32_t id) noexcept nogil:
    """Removes an id by backward-shift deletion: later ids move into the hole, but never to before their home slot."""
    cdef size_t hole, at
    if ids_get(x, id) == NULL:
        return
    x.count -= 1
    hole = at = _ids_at(x, id)
    while True:
        at = (at + 1) & (x.capacity - 1)
        if x.ids[at] == 0:
            break
        if ((at + x.capacity - _ids_bucket(x, x.ids[at])) & (x.capacity - 1)) >= ((at + x.capacity - hole) & (x.capacity - 1)):
            x.ids[hole] = x.ids[at]
            x.items[hole] = x.items[at]
            hole = at
    x.ids[hole] = 0
    x.items[hole] = NULL


cdef inline void ids_free(Ids *x) noexcept nogil:
    free(x.ids)
    free(x.items)
    memset(x, 0, sizeof(Ids))
