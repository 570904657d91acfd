# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t
from paxos.native.engine._state cimport Host, HostedGroup

# Records a node's wall clock reading, in ns since 1970. Returns True if there was no recent reading for that node.
cdef bint peer_clocks_note(Host *h, uint32_t node, int64_t wall) noexcept nogil
# Returns the latest time that the wall clocks of a majority of the voters of a group have reached at `now`. Returns 0 if
# this node knows too few of these clocks.
cdef int64_t peer_clocks_reached(const Host *h, const HostedGroup *g, int64_t now) noexcept nogil
# Publishes the wall clock that a majority of the cluster's voters have reached, if this node knows enough of their clocks.
# Its offset is in `peer_clocks[NO_ROW]`, the row of no member. Other threads read it with `shared_get`. 0: never known.
cdef void peer_clocks_publish(Host *h) noexcept nogil
# Raises an alarm if the wall clock of this node has begun to differ from those of a majority of the cluster's voters.
cdef void peer_clocks_check_own(Host *h) noexcept nogil
