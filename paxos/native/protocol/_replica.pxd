# cython: language_level=3
"""The state of one replica. A replica is one group on one node.

_core calls the roles (_acceptor, _proposer, _learner and _election), and the roles read and change this state. The
*index* of a member is the number of its row in the table of members. "Bits of members" are a mask in which
bit i stands for the member in row i.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.protocol._links cimport LinkState, link_slack
from paxos.native.protocol._types cimport Ballot, Learn, Membership, NO_ROW, Outbox, Prepare, RING_INSTANCES, ReadId, Stamp, Value

cdef enum Role:
    ROLE_FOLLOWER = 0
    ROLE_PRE_CANDIDATE = 1                 # asks the other voters whether they would agree to an election
    ROLE_PREPARING = 2              # candidate: has raised its ballot and asks the other voters for promises
    ROLE_LEADER = 3

cdef enum ChunkState:
    CHUNK_FREE = 0
    CHUNK_QUEUED = 1                # waits on this node; certainly not proposed so far
    CHUNK_FORWARDED = 2             # was sent to the leader of `Pending.ballot`
    CHUNK_PROPOSED = 3              # was proposed by this node, or given to its Python as a request, under `Pending.ballot`

cdef struct Options:                # all times are in ns
    uint32_t group
    uint32_t node
    uint32_t window                 # new values are proposed at most this many instances above the watermark
    uint32_t batch_bytes            # largest batch in bytes
    uint32_t batch_values           # largest number of values in a batch
    int64_t heartbeat               # time between two heartbeats
    int64_t election_min            # shortest election timeout
    int64_t election_max            # longest election timeout
    int64_t resend                  # least time after which an unanswered message is sent again
    uint64_t queue_bytes            # size limit for the queue of a leader
    uint32_t max_frame
    uint32_t priority               # the leader hands over to nodes with a higher priority; 0: this node never leads
    uint32_t follow_count           # number of ids in `follow`
    uint32_t follow[8]              # a node without a vote fetches values from these nodes first, if they answer

cdef struct Slot:                   # what this node knows about one instance above the chosen watermark
    uint64_t instance
    Ballot ballot                   # ballot under which `value` was accepted; round 0: no value was accepted
    Value *value
    uint64_t record                 # number of the log record with the accepted value (see Replica.logged)
    bint used                       # false: the slot is free
    bint chosen                     # true if this leader knows that a quorum has accepted `value`
    bint own                        # true if this node proposed `value` under its current ballot
    uint32_t acks                   # if `own`: bits of the members that have durably accepted `value`
    uint32_t rounds                 # if `own`: number of times that the Accept was sent
    int64_t sent                    # if `own`: time when the Accept was last sent
    uint32_t in_flight              # if `own`: bits of the members to which the Accept was in flight at the last check
    int64_t arrived                 # if `own`: when this node last saw that the Accept had reached a member in `in_flight`
    Ballot report_ballot            # ballot of `report_value`
    Value *report_value             # the value with the highest ballot among all values that promises have reported
    uint32_t reported               # bits of the members that have reported a value in the current attempt

cdef struct Chunk:                  # a chunk in the queue of a leader; any node may have sent the chunk
    Value *bytes                    # the ChunkHead and the values
    Chunk *next                     # next chunk in the queue

cdef struct ChunkList:
    Chunk *head
    Chunk *tail
    uint64_t bytes
    uint64_t values

cdef struct Pending:                # a chunk of this node; kept until the host has delivered its instance
    uint64_t seq
    int state                       # see ChunkState
    int64_t deadline                # time when this node stops waiting for the outcome
    Ballot ballot                   # ballot under which the chunk was last forwarded or proposed
    Value *bytes                    # the ChunkHead and the values
    uint64_t earliest               # no instance below this one can hold the chunk; valid while it is FORWARDED
    uint64_t chosen                 # instance that holds the chunk, plus 1; 0: the chunk is not known to be chosen

cdef struct Origin:                 # the chunks that one incarnation has forwarded under the ballot of this node (rule 6)
    Origin *next
    uint32_t node
    uint32_t restart_count
    uint64_t inc_hi
    uint64_t inc_lo
    uint64_t high                   # highest sequence number received
    uint64_t bits[1024]             # one bit for each of the last WINDOW_CHUNKS sequence numbers; 1: received

cdef struct Asked:                  # a request of a member for a read index, as stored by the leader
    ReadId read                     # token 0: no read
    bint answered                   # true after the answer was sent; if the member asks again, the answer is repeated
    uint32_t member                 # row of the member
    uint64_t round                  # number of the heartbeat round that confirms the read; 0: not sent yet, or not needed
    uint64_t index                  # chosen watermark of the leader when that round was sent, or when the request arrived

cdef struct Holder:                 # what a leader knows about a voter's share of its lease; see _lease_shares
    ReadId request                  # the newest request that the leader has taken
    int64_t arrived                 # time of the step that took it
    uint64_t end                    # the voter's watermark must reach this instance before it gets the share
    int64_t since                   # time when the leader last sent it a share; 0: it has none

cdef struct Counters:
    uint64_t chosen_values
    uint64_t rounds                 # sum over all proposed values: how often the Accept with the value was sent
    uint64_t proposed_values        # number of chosen values that this node has proposed as leader
    uint64_t elections
    uint64_t refused_frames
    uint64_t read_rounds            # number of heartbeat rounds that were sent for reads

cdef struct Replica:
    Options options
    uint64_t alpha                  # a membership change chosen at instance c is in force from c + alpha on
    const LinkState *links          # the links of the node; see link_to
    const uint32_t *link_indexes    # per member: its index in `links`; NULL: its row
    uint32_t self                   # row of this node; NO_ROW: it has no row
    uint32_t restart_count
    uint64_t cluster_token
    uint64_t inc_hi
    uint64_t inc_lo
    bint outsider                   # true while this incarnation is not a member
    bint was_member                 # true if this incarnation is or was a member
    uint32_t owed                   # bit of the member whose Prepare this node must still answer (rule 10)
    uint32_t late                   # bit of the leader whose Accept this node cannot vote on yet (rule 23); 0: none
    uint64_t late_at                # instance of the Accept that this node cannot vote on yet
    bint may_lead                   # false: this node must not lead (its Python code hangs or a state machine stopped)
    Outbox out                      # effects of the current step
    const char *broken              # name of the first invariant that did not hold, or NULL
    uint64_t random                 # state of the random number generator
    int64_t now                     # time of the current step
    uint64_t logged                 # number of the newest log record; records are numbered from 1 at each start
    uint64_t durable                # all records up to this number are durable
    # acceptor
    Ballot promised                 # highest ballot that this node has promised
    uint64_t promise_record         # number of the log record with the promise of the ballot `promised`
    # learner
    uint64_t chosen                 # chosen watermark n: this node knows the values of instances 0 to n - 1
    uint32_t chain                  # chain checksum of all values below the watermark
    uint64_t first_instance             # first instance that the log still holds
    bint before_base                # during recovery: true until the newest RECORD_BASE was read
    uint64_t reported_chosen        # highest watermark that this node has received from another member
    uint32_t reported_by            # row of the member that sent `reported_chosen`
    bint learning                   # true while this node waits for the answer to a Learn
    uint64_t learn_end              # first instance after those that the last Learn asks for
    int64_t learn_deadline          # if the Learn is not answered by this time, this node asks another member
    uint32_t learn_peer             # row of the member that got this node's last Learn
    int64_t accept_until            # deadline for the Accept with the next value, and for the notice that it is chosen
    uint32_t accept_from            # id of the node that sends this Accept
    uint64_t gap_end                # value of `reported_chosen` when this node noticed that instances were missing
    int64_t gap_at                  # time when `gap_end` was set
    int64_t answer_at               # time by which the member should have queued its answer to the last Learn
    uint64_t leader_chosen          # watermark in the last heartbeat of the present leader
    uint32_t shunned                # bits of the members that did not answer a recent Learn
    int64_t shunned_until           # time when this node may ask the members in `shunned` again
    uint32_t expecting              # bits of the members whose Learn this node cannot answer yet
    bint diverged                   # true after a member sent a different chain checksum for the same watermark
    Slot *slots                     # instance i has slot i % slot_capacity
    uint64_t slot_capacity          # number of slots: a power of two, at most RING_INSTANCES
    # election
    int role                        # see Role
    uint32_t leader                 # id of the leader; 0: not known
    Ballot leader_ballot
    bint leader_settled             # true if the leader is established: it has chosen an instance under its own ballot
    uint64_t leader_settled_at      # the leader's take-over is complete when the watermark reaches this instance
    int64_t leader_every            # time between two heartbeats of the leader, as announced by the leader; 0: not known
    int64_t election_deadline       # time when this node starts an election unless it hears from a leader before
    int64_t leader_contact          # time of the last contact with the leader, or when the search for a leader began
    Ballot asked                    # ballot in this node's last Prevote
    uint32_t granted                # bits of the members that agreed to the last Prevote
    uint32_t promises               # bits of the members whose promise for the current attempt is complete
    uint32_t forced                 # number of recent elections that this node started although a quorum refused
    int64_t forced_at               # time when this node last started an election although a quorum refused
    uint32_t attempt                # number of the newest request for promises (Prepare)
    uint64_t prepare_from           # first instance in the newest request for promises
    int64_t prepare_due             # time when Prepare is sent again
    int64_t reports_at              # time by which the members should have queued their reports; 0: not reached yet
    int64_t promised_at             # time when this node last answered a Prepare
    int64_t report_until            # until this time, this node waits for a large PROMISE_VALUE
    uint64_t highest_round          # highest round of all ballots that this node has seen
    # proposer
    Ballot ballot                   # this node's own ballot, as candidate or leader
    int64_t elected_at              # time when this node last won an election
    uint64_t own_from               # all instances from this one up to the watermark were chosen under `ballot`
    uint64_t takeover_end           # instance of the take-over value; instances below it may repeat older values
    uint64_t next_instance          # instance of the next proposal
    bint throttled                  # true while new values wait for a checkpoint, or for space on the disks of others
    Stamp stamp                     # the host sets this timestamp for new batches; `kind` 0: no timestamp
    bint disk_full                  # true while the disk of this node is full
    uint32_t full                   # if this node is the leader: bits of the members whose disks are full
    uint32_t joiner                 # row that a new incarnation asks for, plus 1; 0: none
    uint64_t joiner_hi              # high half of the incarnation that asks for this row
    uint64_t joiner_lo
    int64_t joiner_until            # time when the request of the new incarnation expires
    uint64_t change_at              # instance of the last membership change proposed under this ballot, plus 1
    uint32_t admitted               # id of the only learner that may become a voter (rule 38); 0: any learner
    bint extending                  # true while this leader asks new voters to promise its ballot (rule 8)
    Membership *wanted              # next membership to propose, or NULL
    uint64_t noticed                # newest watermark that this leader has sent to the other members
    int64_t notice_due              # time when a heartbeat must send the newest watermark; 0: it was already sent
    int64_t notice_wait             # ns by which the heartbeat may be delayed for members that are not waiting for a value
    uint32_t awaiting               # bits of the members that are waiting for the notice that a value is chosen
    uint32_t down                   # bits of the members that the host cannot reach
    int64_t heartbeat_due           # time of the next heartbeat
    int64_t accept_at               # time when this leader last sent an Accept to all other members
    Chunk *queue_head               # first chunk in the queue of this leader
    Chunk *queue_tail
    uint64_t queue_bytes
    Origin *origins                 # not by row, because a node may lose its row and get one again under the same ballot
    Pending *pending                # chunks of this node: the chunk with number n is pending[n % pending_capacity]
    uint64_t pending_capacity       # a power of two, at most WINDOW_CHUNKS
    uint64_t delivered              # the host has delivered all chosen instances below this one
    uint64_t pending_first          # sequence number of the oldest chunk without an outcome
    uint64_t pending_end            # sequence number of the next new chunk
    uint64_t pending_scan           # the chunks from this sequence number on must still be forwarded or queued
    int64_t expire_due              # time of the next check for expired chunks; 0: no chunk waits
    int64_t forward_due             # time when unanswered chunks are forwarded again; 0: not planned
    int64_t forward_at              # time when `forward_due` was set
    uint64_t forward_first          # oldest forwarded chunk at the time `forward_at`
    uint64_t forward_end            # first chunk that was not yet forwarded at the time `forward_at`
    int64_t forward_since           # time when `forward_first` became the oldest chunk, or was last resent
    uint32_t forward_copies         # number of times that `forward_first` was resent
    bint settle_old                 # true if proposer_settle_old has not yet run for the present leader
    int64_t settle_due              # time when this node stops waiting for refusals from an old leader; 0: not waiting
    # requests: see _requests
    ChunkList requests              # requests that wait in this leader
    ChunkList given                 # requests that Python has got, and whose receipts are not proposed yet
    uint64_t last_write_set         # sequence number of the newest write set of this node
    bint python_paused              # the host sets this while Python takes no events of this group
    bint python_works               # the host sets this while Python runs calls of this group
    bint host_is_busy               # true while the program around this node keeps blocking Python; see engine/_stalls.pxd
    bint wants_transfer             # true while this leader hands over to a voter that offers to run the requests
    int64_t ask_transfer_at         # time when this leader asks for such a voter; 0: no request waits for Python
    int64_t spared_until            # this node was a busy leader. Until then it reports the lowest priority, and makes no offer
    # reads
    uint64_t round                  # number of the newest heartbeat round that needs answers: a unique time in ns
    uint64_t read_token             # token of the newest read that waits on this node; 0: none
    Asked *earlier_reads            # requests in flight whose members have since sent a newer request; or NULL
    uint32_t earlier_count
    int64_t read_due                # time when this node asks the leader for the read index, or asks again
    # leadership: used while this node is the leader
    bint released                   # true after this leader has given up the lease of its ballot for good
    uint32_t hand_to                # row of the member that should take over, plus 1; 0: none
    bint handed                     # true after a Transfer was sent to the member in `hand_to`
    bint told                       # true after a Transfer was sent to any member under this ballot
    int64_t hand_until              # time when this leader stops waiting for the member in `hand_to` to take over
    bint leaving                    # true after this leader has tried to hand over because it will lose its vote
    uint32_t prefer                 # row of a member that has a higher priority and can take over, plus 1; 0: none
    int64_t prefer_since            # time when the member in `prefer` became able to take over
    uint32_t preferred              # number of recent hand-overs to members with a higher priority
    int64_t preferred_at            # time of the last hand-over to a member with a higher priority
    uint64_t lease_wanted           # new Membership.lease to propose, plus 1; 0: none
    uint32_t asking                 # bits of the voters whose requests for a share are not answered yet
    int64_t quorum_at               # time of the last step in which a quorum of voters had newly promised this ballot
    int64_t inherited_at            # a later time than `quorum_at`: all shares of earlier ballots began before it
    # leadership: used while another node is the leader
    Ballot grant                    # ballot of the leader that holds a lease from this node
    int64_t grant_until             # time when the lease under `grant` ends
    uint64_t grant_lease            # length of the lease under `grant`
    int64_t granting                # time of the step that granted the lease; 0 as soon as `grant_until` is set
    Ballot released_by              # ballot of the leader that gave up its lease to let this node lead; round 0: none
    uint64_t lease_logged           # length of leases that this node last wrote to its log
    uint64_t lease_record           # the log record with `lease_logged`; leases are granted only after it is durable
    int64_t share_asked             # time in this node's newest ASK_SHARE
    uint64_t share_record           # the newest log record at that time; the next request waits until it is durable
    int64_t share_from              # time in the request for this node's share. Answers to earlier requests are ignored
    uint64_t share_index            # watermark of the leader when it sent the share; 0: this node has no share
    Ballot share_ballot             # ballot of that leader
    # sleep
    bint asleep                     # true while the group is idle and all timeouts are suspended: see _sleep
    int64_t slept_at                # time when the sleep began
    int64_t quiet_since             # time since which this leader has had nothing to do
    uint64_t quiet_at               # chosen watermark at the time `quiet_since`
    Counters counters
    # Rarely used fields and per-member arrays. They come last, so that the fields above share few cache lines.
    Prepare owed_prepare            # the Prepare that this node must still answer
    uint64_t known[32]              # per member: the watermark in its last frame
    uint64_t first_instances[32]               # per member: the first instance in its log, as reported by its last LOG_TRUNCATED
    Learn expected[32]              # per member: the Learn that this node will answer when it knows the instances
    uint32_t promise_wanted[32]     # per member: number of values that its promise reports, plus 1; 0: no promise yet
    uint32_t promise_got[32]        # per member: number of reported values that have arrived
    int64_t last_contact[32]        # per member: time of its last frame
    uint64_t answered[32]           # per member: newest round that the member has answered as a voter under `ballot`
    Asked asked_reads[32]           # per member, including this node: its newest request for a read index
    int64_t granted_until[32]       # per member: end of the lease that the member has granted to this leader
    Holder holders[32]              # per member: its share of this leader's lease
    uint32_t priority[32]           # per member: priority in its last answer; 0: the member cannot take over
    Membership members              # last, because the addresses make it large: the other fields then share few pages


cdef inline void invariant(Replica *r, const char *name, bint holds) noexcept nogil:
    """States a fact that safety rests on. If it does not hold, the host ends the process before any effect of this step.

    Only a bug or corrupt memory may break an invariant. Refuse a wrong frame or record before it gets here, or one peer could end
    all nodes. docs/explanation/protocol.md lists the invariants.
    """
    if not holds and r.broken == NULL:
        r.broken = name

cdef inline Slot *slot_of(Replica *r, uint64_t instance) noexcept nogil:
    """Returns the slot of an instance, or NULL if the instance has no slot."""
    cdef Slot *s = &r.slots[instance & (r.slot_capacity - 1)]
    return s if s.used and s.instance == instance else NULL

cdef inline Pending *pending_at(Replica *r, uint64_t seq) noexcept nogil:
    """Returns a chunk of this node, or NULL if the chunk already has an outcome."""
    cdef Pending *p = &r.pending[seq & (r.pending_capacity - 1)]
    return p if p.state != CHUNK_FREE and p.seq == seq else NULL

cdef inline bint in_ring(const Replica *r, uint64_t instance) noexcept nogil:
    return instance >= r.chosen and instance - r.chosen < RING_INSTANCES

cdef inline int64_t disk_time(uint64_t size) noexcept nogil:
    """Returns the extra time in ns that a message of `size` bytes may need on a disk. The assumed speed is 20
    MB/s. For messages below 64 KiB, the result is 0."""
    return <int64_t>(size >> 16) * 3276800

cdef inline const LinkState *link_to(const Replica *r, uint32_t index) noexcept nogil:
    return &r.links[index if r.link_indexes == NULL or index == NO_ROW else r.link_indexes[index]]

cdef inline int64_t slack(const Replica *r, uint32_t index) noexcept nogil:
    """Returns the ns that the network latency to a member adds to a timeout."""
    return link_slack(link_to(r, index))

cdef enum:
    FIRST_SLOTS = 16                # initial number of slots and of pending chunks of the first group
    FEW_SLOTS = 4                   # the same for all other groups: most of them never need more

# Returns the slot of an instance. If the instance has no slot yet, it gets an empty one. Then pointers to other slots
# may become invalid.
cdef Slot *slot_take(Replica *r, uint64_t instance) noexcept nogil
cdef void slot_free(Slot *s) noexcept nogil
cdef void origins_free(Replica *r) noexcept nogil
# Returns the entry for the next chunk of this node.
cdef Pending *pending_take(Replica *r, uint64_t seq) noexcept nogil
cdef int64_t draw(Replica *r, int64_t low, int64_t high) noexcept nogil
# Returns the bits of all members except this node.
cdef uint32_t others(const Replica *r) noexcept nogil
# Returns the ns that a member may need for an answer, with its log writes and the queues in both directions.
cdef int64_t answer_time(const Replica *r, uint32_t index) noexcept nogil
# Returns the largest slack of the voters that this node can reach. Any of them may be needed for a quorum.
cdef int64_t slack_of_voters(const Replica *r) noexcept nogil
# Whether a member with this `last_contact` is considered alive. Network latency extends `timeout`. Congestion that
# delays the member's frames also extends it, up to a limit.
cdef bint contact_within(const Replica *r, uint32_t index, int64_t last_contact, int64_t timeout) noexcept nogil
# Whether data has moved on the link to a member within the longest election timeout.
cdef bint moving(const Replica *r, uint32_t index) noexcept nogil
# Whether frames that a member had put into a lane by the time `queued_by` may still be on their way to this node.
cdef bint arriving(const Replica *r, uint32_t index, int lane, int64_t queued_by) noexcept nogil
# frame_begin adds a frame to the effects and returns its body, which is all zeros. `after` is the number of the log
# record that the frame depends on (rule 2), or 0. The caller fills in the body and calls frame_end. frame_end adds the
# value, if there is one, and writes length and crc.
cdef void *frame_begin(Replica *r, uint8_t type, uint32_t peers, uint64_t after, size_t body) noexcept nogil
cdef void frame_end(Replica *r, Value *value) noexcept nogil
# Adds a log record to the effects and returns its body for the caller to fill in. Afterwards r.logged is the number of
# the record.
cdef void *record_add(Replica *r, uint8_t type, uint64_t instance, size_t body, Value *value) noexcept nogil
cdef void send_reject(Replica *r, uint32_t index, const Ballot *ballot) noexcept nogil
cdef void set_leader(Replica *r, uint32_t node, const Ballot *ballot, bint settled) noexcept nogil
cdef void promise_here(Replica *r, const Ballot *ballot) noexcept nogil
cdef void accept_here(Replica *r, Slot *s, const Ballot *ballot, Value *value) noexcept nogil
