# cython: language_level=3
"""Creates and drops groups while the node runs. All groups share the log and the connections of the node."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._types cimport Value

# Adds a group that has no replica yet.
cdef HostedGroup *groups_add(Host *h, uint32_t id) noexcept nogil
cdef void groups_free(Host *h) noexcept nogil
# Makes the replica of a new group. `members` is the first membership of the group, in its encoded form. Does nothing if
# the group exists, or if it was dropped.
cdef void groups_make(Host *h, uint32_t id, const Value *members) noexcept nogil
cdef void groups_drop(Host *h, uint32_t id) noexcept nogil
cdef bint groups_dropped(const Host *h, uint32_t id) noexcept nogil     # whether a group was dropped here
# Adds the ids of dropped groups to the pending log write, if the log lacks them.
cdef void groups_log(Host *h) noexcept nogil
# Recovery: restores a RECORD_DROPPED. Returns 0, or -1 if it is malformed.
cdef int groups_restore(Host *h, const uint8_t *body, uint32_t size, uint64_t segment) noexcept nogil
# Asks to rejoin the groups that know only an earlier incarnation of this node (rule 10).
cdef void groups_ask(Host *h) noexcept nogil
# Gives a replica the timestamp for new batches (rule 37). Returns False if these batches must wait.
cdef bint group_stamp(Host *h, HostedGroup *g) noexcept nogil
# Tells one replica, or all of them, whether they may lead now: see may_stand.
cdef void group_stand(Host *h, HostedGroup *g) noexcept nogil
cdef void groups_stand(Host *h) noexcept nogil
# Stops this node from voting and leading from now on, because its log is wrong or stale (rules 28 and 31).
cdef void groups_stop_voting(Host *h) noexcept nogil
