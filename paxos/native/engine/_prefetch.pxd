# cython: language_level=3
# The state of thousands of groups does not fit into the caches of a processor. So loops over groups prefetch the memory of
# the next groups while they work on the present one.

cdef extern from * nogil:
    """
    /* Without the empty statement, GCC removes all calls of a function that does nothing but prefetch. */
    static inline void paxos_prefetch(const void *address, size_t size) {
        for (size_t at = 0; at < size; at += 64)
            __builtin_prefetch((const void *)((size_t)address + at));
        __asm__ volatile("");
    }
    """
    # Begins to load `size` bytes. The address need not be valid.
    void prefetch "paxos_prefetch"(const void *address, size_t size)
