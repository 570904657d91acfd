# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t
from paxos.native.engine._state cimport Host, HostedGroup

# Records a node's wall clock reading, in ns since 1970. Returns True if there was no recent reading for that node.
cdef bint peer_clocks_note(Host *h, uint32_t node, int64_t wall) noexcept nogil
# Returns the latest time that the wall clocks of a majority of the voters of a group have reached at `now`. Returns 0 if
# this node knows too few of these clocks.
cdef int64_t peer_clocks_reached(const Host *h, const HostedGroup *g, int64_t now) noexcept nogil
# Raises an alarm if the wall clock of this node has begun to differ from those of a majority of the cluster's voters.
cdef void peer_clocks_check_own(Host *h) noexcept nogil
