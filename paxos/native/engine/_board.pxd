# cython: language_level=3
"""The *board* of a shared group: the memory that its engine writes, and that the workers of its machine only read (rule 95).

A *mark* says that an instance may change a key of a *section*, which is a table, an index or the attributes. Hashes may collide,
and long keys are cut. Both only add conflicts, because a cut keeps the order of keys.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t
from libc.string cimport memcpy, memset

cdef extern from * nogil:
    """
    #define paxos_load(address) __atomic_load_n(address, __ATOMIC_SEQ_CST)
    #define paxos_store(address, value) __atomic_store_n(address, value, __ATOMIC_SEQ_CST)
    #define paxos_fence() __atomic_thread_fence(__ATOMIC_ACQ_REL)
    static inline uint32_t paxos_mix(uint32_t hash, uint8_t byte) { return (hash ^ byte) * 16777619u; }
    """
    int64_t load "paxos_load"(const int64_t *address)
    void store "paxos_store"(int64_t *address, int64_t value)
    void fence "paxos_fence"()
    uint32_t _mix "paxos_mix"(uint32_t hash, uint8_t byte)

cdef enum:
    RING_MARKS = 1024
    PREFIX_BYTES = 40

cdef enum Wildcard:
    ALL = 0                         # as a section: the whole state. As the hash of a key: the whole section

cdef struct Mark:
    int64_t instance
    int64_t top                     # this mark and all earlier ones have lower instances
    uint32_t section
    uint32_t key
    uint8_t prefix[PREFIX_BYTES]

cdef struct Board:
    int64_t known_from              # each value that this node has logged for this or a later instance has its marks
    int64_t chosen                  # the watermark
    int64_t head                    # the number of marks so far
    int64_t lease_turn              # odd while the next two fields change
    int64_t lease_need
    int64_t lease_until
    int64_t wall_offset             # see NodeEngine.majority_wall_offset
    int64_t wall_at                 # when the engine has last stored it
    char clock[128]                 # see syscalls.clock_name
    Mark marks[RING_MARKS]


cdef inline uint32_t hash_of(const uint8_t *data, size_t size) noexcept nogil:
    """FNV-1a, but never ALL."""
    cdef uint32_t value = 2166136261U
    cdef size_t i
    for i in range(size):
        value = _mix(value, data[i])
    return value or 1


cdef inline void cut_key(uint8_t *prefix, const uint8_t *key, size_t size) noexcept nogil:
    memset(prefix, 0, PREFIX_BYTES)
    memcpy(prefix, key, min(size, <size_t>PREFIX_BYTES))
