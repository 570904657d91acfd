# cython: language_level=3
"""Looks up the addresses of a host name. Each lookup has a thread of its own, because it can take very long.

The engine's thread starts a lookup, and checks later whether there is an answer.
"""
from libc.stdint cimport uint32_t
from paxos.native._syscalls cimport Wake
from paxos.native.network._sockets cimport Address

cdef enum:
    MAX_ADDRESSES = 8               # maximum number of addresses that are kept from one answer

cdef struct Lookup:
    int refs                        # the engine and the thread hold a reference each
    int answered                    # 1 after the thread has filled in the answer
    Wake wake                       # a copy of the engine's wake-up handle; the lookup thread closes it
    char host[256]
    unsigned int port
    uint32_t count                  # number of addresses in the answer; 0: `why` contains the reason
    Address found[8]
    char why[128]

cdef Lookup *lookup_start(const char *host, unsigned int port, const Wake *wake) noexcept nogil
cdef bint lookup_answered(Lookup *l) noexcept nogil
# Call this when you no longer need a lookup, even if there is no answer yet. `l` may be NULL.
cdef void lookup_drop(Lookup *l) noexcept nogil

cdef void (*look_up)(Lookup *l) noexcept nogil      # fills in the answer; tests replace this function
