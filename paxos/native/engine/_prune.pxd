# cython: language_level=3
"""Decides at which instance the log begins, and which segments can be deleted."""
from libc.stdint cimport uint32_t, uint64_t
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._types cimport Membership

# Call this after a checkpoint of all instances below `instance` is durable. The log then begins at `instance`, or
# earlier if other nodes may still need older instances.
cdef void prune_base(Host *h, HostedGroup *g, uint64_t instance) noexcept nogil
# Call this after a checkpoint from another node is durable here, and the state machines have restored it.
cdef void prune_install(Host *h, HostedGroup *g, uint64_t instance, uint32_t chain, const Membership *members) noexcept nogil
# Returns whether the log would exceed its budget with one more segment.
cdef bint prune_full(const Host *h) noexcept nogil
# Returns whether the segment that is being written is corrupt. The log must then continue in a new segment.
cdef bint prune_rotates(const Host *h) noexcept nogil
# Stops idle groups from pinning the oldest segment. If new records can replace all records of that segment, logs the new
# records. Otherwise sets Host.oldest_log_user to a group that must make a checkpoint first.
cdef void prune_idle_groups(Host *h) noexcept nogil
# Returns the number of the oldest segment if this segment can be deleted, else 0.
cdef uint64_t prune_next(Host *h) noexcept nogil
