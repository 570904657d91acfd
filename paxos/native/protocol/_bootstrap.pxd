# cython: language_level=3
"""Bootstrap: how empty nodes create a cluster, and which nodes may connect (rule 9).

The host calls one of the functions below for each event. Each call adds its effects to `bootstrap.out`. The possible
effects are EFFECT_SEND, EFFECT_LOG and EFFECT_BOOTSTRAPPED. The first members of a cluster are sorted by node id.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.protocol._starts cimport Starts
from paxos.native.protocol._types cimport Frame, Hello, Membership, Outbox

cdef enum BootstrapState:
    STATE_EMPTY = 0                 # the node belongs to no cluster yet
    STATE_BOOTSTRAPPING = 1         # the bootstrap record is logged on this node, but perhaps not on all members
    STATE_BOOTSTRAPPED = 2          # the node belongs to a cluster
    STATE_LOST = 3                  # only in a HELLO: the sender has lost its log, and bootstraps no new cluster

cdef enum RefuseReason:             # why a node refuses a HELLO; its REFUSE frame names the reason
    REFUSE_NONE = 0
    REFUSE_NOT_FOR_ME = 1           # the HELLO was meant for another node id
    REFUSE_OTHER_CLUSTER = 2        # the sender belongs to another cluster
    REFUSE_NOT_MEMBER = 3           # the sender's node id is not a member
    REFUSE_OTHER_INCARNATION = 4    # the sender has a member's id but another incarnation: wiped disk or two processes
    REFUSE_OTHER_CONFIG = 5         # both nodes are empty, and their cluster= lists differ
    REFUSE_NO_VERSION = 6           # the nodes have no frame version in common
    REFUSE_OLD_COPY = 7             # the sender runs on an old copy of its data directory, or a newer process has its id
    REFUSE_BEHIND = 8               # the sender is unknown, and claims a newer membership than that of the receiver

cdef enum:
    HELLO_FRAME_BYTES = 456         # size of a HELLO of this release in bytes, including the frame header
    MEMBERS_FRAME_BYTES = 9289      # largest size of a MEMBERS frame in bytes: header, BootstrapHead and membership

cdef struct Bootstrap:
    uint32_t node
    uint32_t self                   # row of this node
    uint32_t restart_count
    char address[256]               # HOST:PORT of this node in its own cluster=; "" if other nodes cannot use it
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t token_hi
    uint64_t token_lo
    uint64_t fresh_hi               # random number from the host; the new cluster token if this node bootstraps a cluster
    uint64_t fresh_lo
    int state
    Membership members              # the configured members; after the bootstrap, the members of the cluster
    Membership first                # the members in the bootstrap record
    bint lost                       # true if this node has lost its log; such a node bootstraps no new cluster
    bint was_member                 # true if this incarnation is or was a member, and so need not ask to join
    uint32_t config_crc             # checksum of the configured node ids
    uint32_t empty                  # bits of the members that have said that they are empty
    uint32_t bootstrap_ok           # bits of the members that hold the bootstrap record durably
    uint32_t met_bootstrapped       # bits of the members that have told this empty node about their cluster
    uint64_t logged                 # number of the newest log record
    uint64_t record                 # number of the bootstrap record
    uint64_t durable                # all records up to this number are durable
    int64_t next_send               # time when unanswered frames are sent again
    Starts starts                   # the runs of this node and of the other members (rule 31)
    Outbox out

cdef void bootstrap_init(Bootstrap *f, uint32_t node, uint64_t inc_hi, uint64_t inc_lo, uint32_t restart_count,
                         const Membership *configured, uint64_t fresh_hi, uint64_t fresh_lo, bint lost) noexcept nogil
# Recovery: restores a record from the log. Returns 0, or -1 if the record cannot belong to this node.
cdef int bootstrap_restore(Bootstrap *f, uint8_t type, const uint8_t *body, uint32_t size) noexcept nogil
cdef void bootstrap_start(Bootstrap *f, int64_t now) noexcept nogil
# Bootstraps the cluster if all members are empty. The host calls this when another node has proved its address (rule 9).
cdef void bootstrap_try(Bootstrap *f) noexcept nogil
# Writes a MEMBERS frame into `out` and returns its size. Returns 0 if this node need not send a MEMBERS frame.
cdef size_t bootstrap_members(const Bootstrap *f, uint8_t *out) noexcept nogil
# Whether this node must take the membership in a MEMBERS frame (rule 30). That is the case if it proves that this node is no
# member any more, or if it is newer while this node `seeks` newer members. Copies the membership in the frame to *m.
cdef bint bootstrap_newer(const Bootstrap *f, const Frame *frame, bint seeks, Membership *m) noexcept nogil
# Writes a HELLO frame for node `node` into `out`. The frame has HELLO_FRAME_BYTES.
cdef void bootstrap_hello(Bootstrap *f, uint32_t node, uint8_t *out) noexcept nogil
# Checks the HELLO with which a dialled node has answered. Returns a RefuseReason; REFUSE_NONE means that the node is the
# right one, and that other frames may be sent to it (rule 29).
cdef int bootstrap_answered(const Bootstrap *f, const Frame *frame) noexcept nogil
# Whether the sender of a HELLO belongs to the cluster of this node, or has belonged to it.
cdef bint bootstrap_kin(const Bootstrap *f, const Frame *frame) noexcept nogil
# Returns the frame version to use after a HELLO: the highest version that both nodes speak. Returns 0 if the nodes have
# no version in common.
cdef uint8_t bootstrap_version(const Hello *hello) noexcept nogil
# Handles a frame that concerns the whole node (types 1 to 9). For a HELLO, the result is a RefuseReason. REFUSE_NONE
# means that the connection is accepted.
cdef int bootstrap_receive(Bootstrap *f, int64_t now, const Frame *frame) noexcept nogil
# Whether a frame for a group (a type from 16 on) comes from a node of this cluster. The replica checks the sender's
# incarnation later.
cdef bint bootstrap_admits(const Bootstrap *f, const Frame *frame) noexcept nogil
cdef void bootstrap_durable(Bootstrap *f, int64_t now, uint64_t logged) noexcept nogil
# Logs the bootstrap record again, so that the segment with the older copy can be deleted (rule 15).
cdef void bootstrap_rewrite(Bootstrap *f) noexcept nogil
# Whether this incarnation must still ask to join its cluster.
cdef bint bootstrap_outside(const Bootstrap *f) noexcept nogil
# The host calls this every 100 ms until the cluster is bootstrapped, and while this node asks to join.
cdef void bootstrap_tick(Bootstrap *f, int64_t now) noexcept nogil
