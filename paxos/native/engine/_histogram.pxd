# cython: language_level=3
"""A histogram of durations. Only one thread at a time adds to it. Any thread may read it meanwhile, without a lock."""
from libc.stdint cimport int64_t

cdef extern from * nogil:
    """
    #define paxos_shared_get(address) __atomic_load_n(address, __ATOMIC_RELAXED)
    #define paxos_shared_set(address, value) __atomic_store_n(address, value, __ATOMIC_RELAXED)
    static const long long paxos_bounds[] __attribute__((unused)) = {
        10000, 25000, 50000, 100000, 250000, 500000, 1000000, 2500000, 5000000, 10000000, 25000000, 50000000,
        100000000, 250000000, 500000000, 1000000000, 2500000000, 5000000000, 10000000000};
    """
    # Relaxed atomic load and store, for a number that is shared between threads.
    int64_t shared_get "paxos_shared_get"(const int64_t *address)
    void shared_set "paxos_shared_set"(int64_t *address, int64_t value)
    const long long *BOUNDS "paxos_bounds"      # the longest duration in each bucket, in ns

cdef enum:
    BUCKET_COUNT = 20               # the last bucket has no bound

cdef struct Histogram:
    int64_t counts[20]
    # The sum of all durations has two parts: with thousands of waiting proposals, 64 bits of ns overflow within days.
    int64_t micros
    int64_t nanos                   # the remainder below 1,000 ns; only the writing thread uses it


cdef inline void histogram_add(Histogram *h, int64_t ns) noexcept nogil:
    cdef int i = 0
    while i < BUCKET_COUNT - 1 and ns > BOUNDS[i]:
        i += 1
    shared_set(&h.counts[i], h.counts[i] + 1)
    ns += h.nanos
    h.nanos = ns % 1000
    shared_set(&h.micros, h.micros + ns // 1000)
