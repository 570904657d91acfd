# cython: language_level=3
"""C types that all parts of the core share.

Frames and records are little-endian and have no padding. `_codec` checks their sizes when it is imported.
docs/internals/wire-format.md and docs/internals/log-format.md describe every field.
"""
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdio cimport fprintf, stderr
from libc.stdlib cimport abort, free, malloc, realloc
from libc.string cimport memset

cdef extern from *:
    """
    #if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
    #error "paxos: the wire and log formats are little-endian; this machine is not supported"
    #endif
    """
    int _atomic_add "__atomic_add_fetch"(int *at, int by, int order) noexcept nogil
    int _RELAXED "__ATOMIC_RELAXED"
    int _ACQUIRE_RELEASE "__ATOMIC_ACQ_REL"
    # Values of ChunkHead.machine; see _requests. The first value of a request is a RequestHead.
    const uint32_t REQUEST_ID "0xFFFFFFF0U"
    const uint32_t WRITE_SETS_ID "0xFFFFFFF1U"
    # A flag beside the length in Membership.lease: the voters share the lease. It needs cluster format 7.
    const uint64_t LEASE_SHARED "(1ULL << 62)"

cdef struct Ballot:                 # ballots are compared by round, then node, then incarnation
    uint64_t round                  # 0: no ballot
    uint64_t inc_hi
    uint64_t inc_lo
    uint32_t node
    uint32_t zero

cdef struct Value:                  # the value of an instance; the contents of a Value never change
    int refs                        # reference count; the value is freed when the count reaches 0
    uint32_t kind                   # see ValueKind
    uint32_t count                  # number of user values; 0 unless `kind` is VALUE_BATCH
    uint32_t size                   # number of bytes in `data`
    uint64_t known                  # 0, or 2**32 + the crc32c of `data`; see crc_with_value
    uint8_t data[0]

# ---- frames: each frame is a header of type Frame, followed by a body ----

cdef struct Frame:                  # 64 bytes
    uint32_t magic
    uint32_t length                 # size of the whole frame in bytes
    uint32_t crc                    # crc32c of all bytes from byte 12 on
    uint8_t version
    uint8_t type
    uint16_t flags
    uint32_t group
    uint32_t sender
    uint64_t cluster_token          # low 64 bits of the cluster token; 0 before the cluster is bootstrapped
    uint64_t inc_hi                 # the sender's incarnation
    uint64_t inc_lo
    uint64_t chosen                 # chosen watermark n: the sender knows that instances 0 to n - 1 are chosen
    uint32_t chain                  # the sender's chain checksum of the values of instances 0 to n - 1
    uint32_t position               # the sender's log is durable up to here, in blocks modulo 2**32; 0: not stated

cdef struct Start:                  # one run of a node; also in records of type RECORD_STARTS
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t number                 # random number of this run
    uint64_t began                  # position where the log ended when the node started
    uint64_t position               # the log is known to be durable up to this position
    uint32_t node
    uint32_t restart_count

cdef struct Hello:                  # all releases use this layout; later releases may only add fields at the end
    uint64_t token_hi
    uint64_t token_lo
    uint32_t to                     # id of the node that the sender wants to reach
    uint32_t restart_count          # restart count of the sender
    uint32_t state                  # BootstrapState of the sender
    uint32_t config                 # bootstrapped cluster: version of the membership; else: checksum of the configured ids
    uint32_t oldest                 # oldest frame version that the sender speaks
    uint32_t newest                 # newest frame version that the sender speaks
    Start own                       # the present run of the sender
    Start known                     # the newest run of the receiver that the sender knows; all zeros: none
    char address[256]               # the sender's HOST:PORT from its own cluster= option, padded with zeros

cdef struct Refuse:                 # followed by `size` bytes of text; later releases may add fields after the text
    uint32_t reason                 # see RefuseReason
    uint32_t size

cdef struct BootstrapHead:          # followed by `count` rows of type Member, or by a membership if `count` is 0
    uint64_t token_hi
    uint64_t token_lo
    uint32_t alpha
    uint32_t count

cdef struct ValueHead:              # head of a value; the `size` bytes of the value follow
    uint32_t size
    uint32_t count
    uint32_t kind
    uint32_t zero

cdef struct ChunkHead:              # head of a chunk; a chunk holds the values of one call of propose or propose_many
    uint32_t size                   # size of the values that follow this head, in bytes
    uint32_t count                  # number of values
    uint32_t origin                 # id of the node on which propose was called
    uint32_t restart_count          # restart count of the node `origin`
    uint64_t seq                    # number of the chunk; after each restart, the node counts from 1 again
    uint32_t machine                # id of the state machine that gets the values
    uint32_t incarnation_tag        # lowest 32 bits of the incarnation of the node `origin`

cdef packed struct RequestHead:     # the first value of a request
    uint32_t into                   # the id that the other values are for
    int64_t deadline                # at a node: a time of its own clock; in a FORWARD: the ns that are left; 0: none

cdef packed struct Receipt:         # a whole chunk that follows a write set, and names a request that the write set answers
    ChunkHead head                  # that of the request, but with one value for WRITE_SETS_ID
    uint32_t length                 # of that value, which is the rest of this struct
    uint32_t kind                   # RECEIPT_KIND
    uint32_t values                 # number of values that the origin has submitted
    uint64_t round                  # of the ballot under which the leader gave the request to Python

cdef struct Stamp:                  # the last value of a batch; see _batch_timestamps.pxd and native/engine/_timeline
    uint32_t kind                   # STAMP_KIND
    uint32_t version                # version of the rules of the state machine; 0: unchanged
    int64_t time                    # ns since 1970 that the wall clocks of a majority of the voters have reached
    uint64_t clock                  # identifies the leader's process, and so its steady clock; 0: the timestamp has no times
    int64_t reading                 # reading of the leader's steady clock in ns when it made the batch
    uint64_t learned                # the leader knew that all instances below this one were chosen ...
    int64_t learned_at              # ... when its clock showed this reading

cdef struct Piece:                  # head of a piece of a large frame; the bytes of the piece follow
    uint32_t transfer               # number of the large frame in its lane; all its pieces contain the same number
    uint32_t lane                   # see Lane in _links.pxd
    uint32_t total                  # size of the large frame in bytes
    uint32_t offset                 # position of this piece in the large frame

cdef struct Probe:                  # body of PROBE and RECEIPT; see native/network/_flow_control. Times are in ns
    int64_t sent_at
    int64_t since                   # time of the last receipt before the probe
    int64_t oldest[2]               # per lane: time when its oldest frame was queued; 0: the lane is empty
    uint64_t position               # bytes that the lanes sent on this connection before the probe
    uint32_t in_flight              # number of those bytes that no receipt had acknowledged yet
    # The receiver of the probe fills in the other fields.
    uint32_t busy                   # 1: the receipt may be queued behind data
    int64_t arrived_at
    int64_t log_write               # duration of a log write

cdef struct Prevote:
    Ballot ballot
    uint32_t cut_off                # 1: the sender has pending requests, and can reach a quorum but not the leader
    uint32_t zero

cdef struct PrevoteReply:
    Ballot ballot
    Ballot promised
    uint32_t granted
    uint32_t zero

cdef struct Prepare:
    Ballot ballot
    Ballot released
    uint64_t first
    uint32_t attempt
    uint32_t zero

cdef struct PromiseValue:
    Ballot ballot
    Ballot accepted
    uint64_t instance
    uint32_t attempt
    uint32_t zero
    ValueHead value

cdef struct Promise:
    Ballot ballot
    uint64_t zero
    uint32_t attempt
    uint32_t count

cdef struct Reject:
    Ballot ballot
    Ballot promised

cdef struct Accept:
    Ballot ballot
    uint64_t instance
    uint64_t own_from
    ValueHead value

cdef struct Accepted:
    Ballot ballot
    uint64_t first
    uint64_t last

cdef struct Heartbeat:
    Ballot ballot
    uint64_t own_from
    uint64_t settled
    uint64_t sent_at
    uint64_t every                  # time between two heartbeats of the sender, in ns

cdef struct HeartbeatReply:
    Ballot ballot
    uint64_t sent_at                # `sent_at` of the heartbeat; 0 if the node that replies has no vote
    uint64_t lease
    uint32_t priority
    uint32_t full                   # 1: the disk of the sender is full; else 0

cdef struct Transfer:
    Ballot ballot

cdef struct Sleep:
    Ballot ballot

cdef struct Alive:
    uint64_t every                  # time between two ALIVE frames of the sender, in ns
    int64_t wall                    # the wall clock of the sender, in ns since 1970; 0: it is not known
    uint64_t asks                   # 1: the receiver should answer at once with its own ALIVE

cdef struct AskTransfer:
    Ballot ballot
    uint32_t reachable              # bits of the members from which the sender has received frames recently
    uint32_t busy                   # 1: the leader asks who could run its requests, or a voter offers to; see _requests

cdef struct ReadId:                 # names one request for a read index
    uint64_t token
    uint32_t restart_count          # restart count of the node that asks
    uint32_t incarnation_tag        # incarnation tag of the node that asks

cdef struct ReadIndex:
    Ballot promised                 # highest ballot that the sender has promised; round 0: none, or the sender has no vote
    ReadId read

cdef struct ReadIndexReply:
    ReadId read
    uint64_t index

cdef struct Share:                  # body of ASK_SHARE and SHARE
    Ballot ballot                   # of the leader; round 0 in an ASK_SHARE: the sender gives its share back
    ReadId request                  # its token is the time of the request, by the clock of the voter

cdef struct Learn:
    uint64_t first
    uint64_t end
    uint32_t max_bytes
    uint32_t zero

cdef struct Learned:
    uint64_t first
    uint32_t count
    uint32_t zero

cdef struct Forward:
    Ballot ballot
    uint32_t restart_count
    uint32_t count

cdef struct ForwardRefused:
    Ballot ballot
    uint32_t restart_count
    uint32_t reason
    uint32_t count
    uint32_t incarnation_tag

cdef struct LogTruncated:           # answer to a Learn if the asked node has deleted the instances from its log
    uint64_t asked                  # the field `first` of the Learn
    uint64_t first_instance             # first instance that is still in the log of the asked node

cdef struct PeerMessage:            # followed by a message that the Python code of one node sends to another node
    uint64_t zero

cdef struct Join:
    uint64_t inc_hi
    uint64_t inc_lo

cdef struct Change:                 # head of a value that changes the membership; followed by `count` rows
    uint32_t version                # version of the membership that this change replaces
    uint32_t count                  # number of rows of type MembershipRow

cdef struct Leadership:             # the value that names a new leader, or changes the length of leases
    uint32_t node
    uint32_t takeover               # 1: `node` has taken over as leader. 0: the length of leases changes
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t number                 # takeover 0: the new Membership.lease. takeover 1: the version of the leadership
                                    # was at least this number before; 0 except in the value that `paxos recover` writes

cdef struct MembershipHead:         # head of a membership in records, frames and manifests; followed by `count` rows
    uint32_t version
    uint16_t count
    uint16_t alpha                  # as in Membership
    uint64_t leadership
    uint64_t leader_as_of
    uint64_t lease
    uint64_t in_force
    uint64_t as_of
    uint32_t leader
    uint32_t before

cdef struct MembershipRow:          # one member; its HOST:PORT follows (`address` bytes). A free row is all zeros
    uint32_t node
    uint32_t role
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t since
    uint32_t instead
    uint32_t address

# ---- log records: each record is a header of type Record, followed by a body ----

cdef struct Record:                 # 32 bytes
    uint32_t crc                    # crc32c of all bytes from byte 4 on, seeded with incarnation and segment number
    uint32_t previous               # crc of the previous record, which may be in an earlier segment
    uint32_t size                   # size of the body in bytes
    uint8_t version
    uint8_t type
    uint16_t flags
    uint32_t group
    uint32_t zero
    uint64_t instance

cdef struct RecordPromise:
    Ballot ballot

cdef struct RecordAccept:
    Ballot ballot
    uint64_t chosen
    uint32_t chain
    uint32_t zero
    ValueHead value

cdef struct RecordLearn:
    uint64_t chosen
    uint32_t chain
    uint32_t zero
    ValueHead value

cdef struct RecordWatermark:
    uint64_t chosen
    uint32_t chain
    uint32_t zero

cdef struct RecordWrite:
    uint64_t durable
    uint32_t restart_count
    uint32_t length
    uint32_t records
    uint32_t oldest

cdef struct RecordIdentity:
    uint64_t inc_hi
    uint64_t inc_lo
    uint32_t node
    uint32_t restart_count

cdef struct Dropped:                # the ids of dropped groups from `first` to `last`; a RECORD_DROPPED has one or more
    uint32_t first
    uint32_t last

cdef struct RecordBase:             # followed by a membership
    Ballot promised
    uint32_t chain
    uint32_t was_member             # 1 if the incarnation that wrote this log is or was a member, else 0

# ---- memory: these functions abort the process if no memory is left ----

cdef inline void *_given(void *memory, size_t size) noexcept nogil:
    if memory == NULL:
        fprintf(stderr, b"paxos: out of memory (%zu bytes)\n", size)
        abort()
    return memory

cdef inline void *xalloc(size_t size) noexcept nogil:
    return _given(malloc(size if size else 1), size)

cdef inline void *xzalloc(size_t size) noexcept nogil:
    return memset(xalloc(size), 0, size)

cdef inline void *xrealloc(void *old, size_t size) noexcept nogil:
    return _given(realloc(old, size if size else 1), size)

cdef inline Value *value_new(uint32_t kind, uint32_t count, uint32_t size) noexcept nogil:
    cdef Value *value = <Value *>xalloc(sizeof(Value) + size)
    value.refs = 1
    value.kind = kind
    value.count = count
    value.size = size
    value.known = 0
    return value

cdef inline Value *value_ref(Value *value) noexcept nogil:
    if value != NULL:
        _atomic_add(&value.refs, 1, _RELAXED)
    return value

cdef inline void value_unref(Value *value) noexcept nogil:
    if value != NULL and _atomic_add(&value.refs, -1, _ACQUIRE_RELEASE) == 0:
        free(value)

cdef inline int ballot_compare(const Ballot *a, const Ballot *b) noexcept nogil:
    """Returns -1 if ``a`` is lower than ``b``, 0 if they are equal, and 1 if ``a`` is higher."""
    if a.round != b.round:
        return -1 if a.round < b.round else 1
    if a.node != b.node:
        return -1 if a.node < b.node else 1
    if a.inc_hi != b.inc_hi:
        return -1 if a.inc_hi < b.inc_hi else 1
    if a.inc_lo != b.inc_lo:
        return -1 if a.inc_lo < b.inc_lo else 1
    return 0

# ---- constants of the protocol and its formats: changing one between releases can corrupt data ----
cdef enum:
    # Frames and log records have separate versions. So a new frame version leaves existing data directories readable.
    WIRE_VERSION = 13                # newest frame version that this release speaks
    WIRE_OLDEST = 13                 # oldest frame version that this release speaks
    RECORD_VERSION = 1
    SEGMENT_VERSION = 12             # version of a log segment; it also covers the library's records in values
    FRAME_MAGIC = 0x31465850        # "PXF1"
    SEGMENT_MAGIC = 0x31535850      # "PXS1"
    RECEIPT_KIND = 0x1B01           # the first bytes of the value of a Receipt: format 1, kind 27
    BLOCK_BYTES = 4096              # every write to the log starts and ends at a multiple of this many bytes
    ALPHA = 64                      # a change of the voters is in force after this many instances (rule 7)
    RING_INSTANCES = 1024           # a node stores values for at most this many instances above its watermark
    MAX_MEMBERS = 31
    NO_ROW = 31                     # index of the last row, which always stays free; means "the node has no row"
    ADDRESS_MAX_BYTES = 255         # longest HOST:PORT in bytes
    # No cluster ever reaches these numbers. If a counter is higher, somebody has forged it, or memory was corrupted
    # (rule 32). A counter must never wrap around to 0.
    ROUND_MAX = 281474976710656     # 2**48: highest round of a ballot
    ROUND_LEAP = 4294967296         # 2**32: no node can miss this many elections
    INSTANCE_MAX = 72057594037927936    # 2**56: highest instance
    VERSION_MAX = 2147483648        # 2**31: highest version of the membership
    GROUP_ID_MAX = 2147483647       # 2**31 - 1: highest id of a group
    LEASE_MAX_NS = 60000000000      # longest lease in ns; an election may have to wait this long
    HEARTBEAT_MAX_NS = 60000000000  # longest time between two heartbeats in ns
    WHOLE_FRAME_BYTES = 131072      # largest frame in bytes that is sent whole; larger frames are sent in pieces
    PIECE_MIN_BYTES = 4096          # a frame of up to this many bytes is sent whole even on a slow link
    WINDOW_CHUNKS = 65536           # largest number of chunks without an outcome on one node; see also Origin.bits

cdef enum ValueKind:
    VALUE_NOOP = 0                  # no content
    VALUE_BATCH = 1                 # one or more chunks
    VALUE_CHANGE = 2                # a new membership: see Change
    VALUE_LEADER = 3                # a new leader, or a new length of leases: see Leadership

cdef enum Role:                     # role of a member
    MEMBER_VOTER = 0
    MEMBER_LEARNER = 1              # has no vote yet; becomes a voter when it has caught up
    MEMBER_OBSERVER = 2             # learns chosen values, but never votes
    MEMBER_LEAVING = 3              # a removed voter, which still votes until its removal is in force

cdef enum FrameType:
    FRAME_HELLO = 1                 # introduces the sender. Frames of types 1 to 13 concern a whole node, not one group
    FRAME_REFUSE = 2                # refuses a HELLO and says why
    FRAME_BOOTSTRAP = 3             # asks a member to log the bootstrap record of the new cluster
    FRAME_BOOTSTRAP_OK = 4          # the sender has logged the bootstrap record durably
    FRAME_BOOTSTRAPPED = 5          # all members have logged the bootstrap record durably
    FRAME_PIECE = 6                 # a piece of a larger frame: see native/network/_pieces
    FRAME_JOIN = 7                  # asks to become a member, because the sender's incarnation is new to the cluster
    FRAME_WELCOME = 8               # answers a JOIN with the cluster token and the members
    FRAME_MEMBERS = 9               # sent after a HELLO: the sender's membership, in case the receiver's is older
    FRAME_STARTS = 10               # tells other members which runs the sender knows: see _starts
    FRAME_ALIVE = 11                # shows that the sender is alive, for all its groups: see native/engine/_alive
    FRAME_PROBE = 12                # measures the link: see native/network/_flow_control
    FRAME_RECEIPT = 13              # answers a PROBE
    FRAME_PREVOTE = 16              # frames of types from 16 on concern one group: see _core
    FRAME_PREVOTE_REPLY = 17
    FRAME_PREPARE = 18
    FRAME_PROMISE_VALUE = 19
    FRAME_PROMISE = 20
    FRAME_REJECT = 21
    FRAME_ACCEPT = 22
    FRAME_ACCEPTED = 23
    FRAME_HEARTBEAT = 24
    FRAME_HEARTBEAT_REPLY = 25
    FRAME_LEARN = 26
    FRAME_LEARNED = 27
    FRAME_FORWARD = 28
    FRAME_FORWARD_REFUSED = 29
    FRAME_LOG_TRUNCATED = 30        # answers a LEARN if the asked node has deleted the instances
    FRAME_PEER_MESSAGE = 31         # a message from the Python code of one node to another; the core never gets it
    FRAME_READ_INDEX = 32           # asks the leader for a read index: see _read_index
    FRAME_READ_INDEX_REPLY = 33
    FRAME_TRANSFER = 34             # the leader asks the receiver to take over
    FRAME_ASK_TRANSFER = 35         # asks the leader to hand over; if sent by the leader: the leader steps down
    FRAME_SLEEP = 36                # the leader sends no more heartbeats until there is work: see _sleep
    FRAME_ASK_SHARE = 37            # a voter asks for a share of the leader's lease: see _lease_shares
    FRAME_SHARE = 38

cdef enum RecordType:
    RECORD_WRITE = 1                # first record of each write; names the position up to which the log is durable
    RECORD_IDENTITY = 2             # node id, incarnation and restart count; logged at each start
    RECORD_BOOTSTRAP = 3            # cluster token, alpha and members
    RECORD_BOOTSTRAPPED = 4         # all members have logged the bootstrap record durably
    RECORD_PROMISE = 5              # a promised ballot
    RECORD_ACCEPT = 6               # an accepted value
    RECORD_LEARN = 7                # a chosen value that was fetched from another node
    RECORD_WATERMARK = 8            # the chosen watermark
    RECORD_BASE = 9                 # says that the log begins at `instance`; repeats older data that is still needed
    RECORD_STARTS = 10              # the newest runs of this node, and those that it knows of other nodes
    RECORD_DROPPED = 11             # groups that were dropped, so they are never made again (rule 35)

cdef enum Settle:                   # outcome of a chunk that is not known to be chosen
    SETTLE_NOT_AVAILABLE = 1        # certainly not executed: no leader has taken the chunk
    SETTLE_OVERLOADED = 2           # certainly not executed: the queue of the leader was full
    SETTLE_FULL = 4                 # certainly not executed: the disks of too many voters were full
    SETTLE_UNKNOWN = 3              # the chunk may have been executed, or may still be executed later

# ---- the effects of a step ----
cdef enum EffectType:
    EFFECT_SEND = 1                 # send a frame (head and value) to `peers` after log record `after` is durable
    EFFECT_LOG = 2                  # log a record of type `code` for `instance`; the record's body is head and value
    EFFECT_CHOSEN = 3               # `value` is the chosen value of `instance`; the chain checksum is now `after`
    EFFECT_READ = 4                 # send the values of `instance` to `end` - 1 to `peers`, at most `after` bytes
    EFFECT_SETTLED = 5              # the chunk with sequence number `instance` has the outcome `code` (Settle)
    # In EFFECT_LEADER, `code` is 0 if no leader is known. `end` is 1 if the leader is established: see leader_settled.
    EFFECT_LEADER = 6               # node `code` is now the leader; the round of its ballot is `instance`
    EFFECT_DIVERGED = 7             # this node and node `code` have different chain checksums at `instance`
    EFFECT_BOOTSTRAPPED = 8         # the cluster is bootstrapped; only _bootstrap adds this effect
    EFFECT_MEMBERSHIP = 9           # row `code` of the membership has changed; NO_ROW: only the version has changed
    EFFECT_BEHIND = 10              # node `code` has deleted values below `instance` that this node needs
    EFFECT_INSTALLED = 11           # a checkpoint set the watermark to `instance` and the chain checksum to `after`
    EFFECT_LEADERSHIP = 13          # node `code` took over with leadership version `instance`; leases last `end` ns
    EFFECT_READ_INDEX = 12          # the read with token `after` has the read index `instance`
    EFFECT_REQUEST = 14             # give the request `value` to Python; `instance`: the watermark; `end`: the ballot's round
    EFFECT_LEADER_BUSY = 15         # the leader, node `code`, asks whether Python could run its requests here

cdef struct Effect:
    int type
    uint32_t code
    uint32_t peers                  # bit i stands for the member with index i
    uint32_t head_size              # size of the head in bytes
    size_t head                     # position of the head in the arena of the outbox
    uint64_t after
    uint64_t instance
    uint64_t end
    Value *value                    # a counted reference, or NULL

cdef struct Outbox:
    Effect *effects
    size_t count
    size_t capacity
    uint8_t *arena
    size_t used
    size_t size

cdef struct Member:
    uint32_t node                   # node id; 0: the row is free
    uint32_t role
    uint64_t inc_hi                 # high half of the incarnation; both halves are 0 while the incarnation is unknown
    uint64_t inc_lo

cdef struct Membership:             # the table of members; a member always stays in the same row
    uint32_t count                  # number of rows, including free ones
    uint32_t version                # number of changes that have taken effect
    uint32_t present                # bits of the rows that are in use
    uint32_t voters                 # bits of the voters at instances from `in_force` on
    uint32_t before                 # bits of the voters at instances below `in_force`
    uint64_t in_force               # first instance that is decided by `voters` and no longer by `before`
    uint64_t as_of                  # the table is correct for this instance and all later instances
    uint64_t leadership             # version of the leadership: the number of take-overs
    uint64_t leader_as_of               # all instances below this one are included in `leadership`, `lease` and `leader`
    uint64_t lease                  # length of leases in ns, perhaps with LEASE_SHARED; 0: there are no leases
    uint32_t leader                 # id of the node that took over last
    uint32_t alpha                  # the alpha of the group, which never changes; 0: ALPHA
    Member members[32]
    uint64_t since[32]              # for each row: first instance where the member's vote counts
    uint32_t instead[32]            # for each row: id of the node that the learner will replace as voter; 0: none
    char address[32][256]           # for each row: HOST:PORT, ended by 0; empty: use the address from the configuration

cdef inline uint32_t incarnation_tag_of(uint64_t inc_lo) noexcept nogil:
    """Returns the lowest 32 bits of an incarnation. Chunks contain this tag and the restart count of their node.
    Together, the two numbers identify the process that made a chunk."""
    return <uint32_t>inc_lo

cdef inline int64_t lease_length(const Membership *m) noexcept nogil:
    return <int64_t>(m.lease & ~LEASE_SHARED)

cdef inline bint lease_is_valid(uint64_t lease) noexcept nogil:
    return lease & ~LEASE_SHARED <= LEASE_MAX_NS and lease != LEASE_SHARED

cdef inline uint32_t bit(uint32_t index) noexcept nogil:
    return (<uint32_t>1) << index

cdef inline int popcount(uint32_t mask) noexcept nogil:
    cdef int n = 0
    while mask:
        mask &= mask - 1
        n += 1
    return n

cdef inline bint is_majority(uint32_t voters, uint32_t mask) noexcept nogil:
    return popcount(mask & voters) * 2 > popcount(voters)

cdef inline uint32_t voters_at(const Membership *m, uint64_t instance) noexcept nogil:
    return m.voters if instance >= m.in_force else m.before

cdef inline bint is_quorum(const Membership *m, uint64_t instance, uint32_t mask) noexcept nogil:
    """Whether the members in `mask` include a majority of the voters at `instance`."""
    return is_majority(voters_at(m, instance), mask)

cdef inline bint is_quorum_of_all(const Membership *m, uint64_t instance, uint32_t mask) noexcept nogil:
    """Whether `mask` contains a majority of the voters at `instance` and also a majority of the newest voters. The
    votes of the newest voters may not count yet (rules 20 and 21)."""
    return is_quorum(m, instance, mask) and is_majority(m.voters, mask)
