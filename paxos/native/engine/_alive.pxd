# cython: language_level=3
"""Nodes with several groups tell each other that they are alive, with one message for all groups."""
from libc.stdint cimport int64_t
from paxos.native.engine._state cimport Host
from paxos.native.protocol._types cimport Frame

# Handles a sign of life: see shows_life.
cdef void alive_receive(Host *h, const Frame *frame) noexcept nogil
# Call this in every round. Tells the other nodes that this node is alive, and finds silent nodes.
cdef void alive_check(Host *h) noexcept nogil
cdef int64_t alive_deadline(const Host *h) noexcept nogil
# The log calls this function between the pieces of a long write. `host` points to the Host.
cdef void long_write_pause(void *host) noexcept nogil
