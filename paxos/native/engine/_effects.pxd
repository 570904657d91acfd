# cython: language_level=3
"""Carries out the effects that the replicas and the bootstrap return. Also creates and starts replicas.

An effect is an action that a step of the protocol requests, such as sending a frame or writing a log record.
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.engine._queues cimport Submission
from paxos.native.engine._state cimport HeldQueue, Host, HostedGroup
from paxos.native.protocol._types cimport Membership, Outbox, Value

# Carries out the effects in `out`. g is the group whose step returned them, or NULL for a step of the bootstrap.
cdef void execute_effects(Host *h, Outbox *out, HostedGroup *g) noexcept nogil
# Sends a frame to members of the first group, and completes its header. After groups_stop_voting, sends nothing.
cdef void send(Host *h, uint32_t peers, uint8_t *head, size_t size, Value *value) noexcept nogil
# Sends the frames that have waited for log records with numbers up to `durable`.
cdef void held_release(Host *h, HeldQueue *q, uint64_t durable) noexcept nogil
cdef void held_free(HeldQueue *q) noexcept nogil

# Copies the membership of a replica to all other parts of this node.
cdef void members_changed(Host *h, HostedGroup *g) noexcept nogil
# Converts a bit mask of a group's members to the rows of the first group, which the network uses.
cdef uint32_t node_member_indexes(const HostedGroup *g, uint32_t members) noexcept nogil
# Returns a node's row in a group, or NO_ROW. `index` is the node's row in the first group.
cdef uint32_t group_member_index(const HostedGroup *g, uint32_t index) noexcept nogil
cdef void tell_lease(Host *h, HostedGroup *g) noexcept nogil    # tells Python whether this node holds the lease
cdef void make_replica(Host *h, HostedGroup *g, const Membership *members) noexcept nogil
cdef void begin(Host *h, HostedGroup *g) noexcept nogil         # starts a replica; a second call does nothing
# Begins the delivery of chosen values to Python, from `instance` on. First sends Python the state of the group.
cdef void begin_delivery(Host *h, HostedGroup *g, uint64_t instance) noexcept nogil
# Restores a record of the log in the replica of group g. If the record contains a value, stores the position of the
# record in the index of instances. Returns 0, or -1 if the record contradicts earlier records.
cdef int restore_record(HostedGroup *g, uint8_t type, uint64_t instance, const uint8_t *body, uint32_t size,
                        uint64_t position, uint64_t segment) noexcept nogil
# Gives a submitted chunk to the replica of its group. Before the cluster is bootstrapped, the chunk waits in the host.
cdef void submit(Host *h, const Submission *s) noexcept nogil
# Fails the chunks that timed out while waiting for the bootstrap.
cdef void expire(Host *h) noexcept nogil
# Records that these members are being sent a sign of life now; see _alive.
cdef void note_sign_of_life(Host *h, uint32_t peers) noexcept nogil
