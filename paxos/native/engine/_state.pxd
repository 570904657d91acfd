# cython: language_level=3
"""The C structs with the state of a node, and the interfaces that the node needs.

The interfaces are a clock, a disk, links to peers, and a way to end the process. The engine and the simulator each have
their own versions of these interfaces.

Only one thread at a time may use a Host. The exceptions are Host.timings and Host.queues; see _queues for its rules.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native._syscalls cimport Poller
from paxos.native.engine._histogram cimport Histogram
from paxos.native.engine._ids cimport Ids, ids_get
from paxos.native.engine._queues cimport Order, Queues, Status, Submission
from paxos.native.protocol._bootstrap cimport Bootstrap
from paxos.native.engine._prefetch cimport prefetch
from paxos.native.protocol._links cimport LinkState
from paxos.native.protocol._replica cimport Options, Replica
from paxos.native.log._log_writer cimport Highs, Index, Store
from paxos.native.protocol._types cimport (
    Ballot, Dropped, Effect, FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY, Frame, Membership, Outbox, Value,
)

cdef extern from * nogil:
    uint64_t _add_and_fetch "__sync_add_and_fetch"(uint64_t *address, uint64_t number)

cdef enum:
    TAIL_VALUES = 4096              # maximum number of chosen values in memory for Python; a power of two
    PEER_BACKLOG_BYTES = 4194304    # if more bytes than this wait in LANE_BULK for a peer, no more are added

cdef struct NetworkLink:            # sends frames to other members; frames may be lost. `index`: the row of a member
    void *context
    void (*send)(void *context, uint32_t peers, const uint8_t *head, size_t size, Value *value) noexcept nogil
    void (*flush)(void *context, int64_t now) noexcept nogil            # sends the frames given to send()
    uint32_t (*connected)(void *context) noexcept nogil                 # bit i: member i is connected
    void (*report)(void *context, Status *status) noexcept nogil        # fills in the network counters
    void (*members)(void *context, const Membership *m) noexcept nogil  # passes a new membership to the network
    # Passes the address of a member for which the network has none. NULL in the simulator, which has no addresses.
    void (*address)(void *context, uint32_t node, const char *text) noexcept nogil

cdef struct HeldSend:               # a frame that waits until a log record is durable
    uint64_t after                  # the frame is sent after the record with this number is durable
    uint32_t peers                  # bit i: send to member i
    size_t head                     # offset of the frame in HeldQueue.arena
    size_t size                     # bytes of the frame without its value
    Value *value

cdef struct HeldQueue:              # frames that wait for records to be durable
    HeldSend *items
    size_t count
    size_t capacity
    uint8_t *arena
    size_t used
    size_t size

cdef struct ReadJob:                # a peer's request for chosen values. A newer request replaces an older one
    bint begun                      # true after the first values were sent
    uint64_t next                   # next instance to send
    uint64_t end                    # end of the requested instances (exclusive)
    uint64_t left                   # number of bytes that may still be sent

cdef struct Told:                   # the replica's state as last reported in the debug log, see _step_log
    int role
    uint32_t leader
    uint32_t version                # version of the membership
    bint in_force                   # true after the debug log has reported that this membership is in force
    Ballot promised
    Ballot grant
    uint64_t lease

cdef struct HostedGroup:
    uint32_t id                     # 0: the first group, which every node has
    Replica *replica                # NULL until the cluster is bootstrapped
    Value *sharing                  # NULL unless workers read the rows of this group; see _sharing
    bint begun                      # true after the replica was started
    bint delivers                   # true while chosen values are delivered to Python
    bint has_marks                  # true if Python stores a state on disk, which must not get ahead of the log (rule 93)
    bint patient                    # true if a follower may collect more values before it wakes Python; see _queues
    bint may_lead                   # true if Python allows this replica to lead
    bint abstains                   # true if this replica neither votes nor learns, as if the log had no space
    bint leased                     # true if Python was told that this node holds the lease
    bint outside                    # true while this node must still ask to rejoin this group (rule 10)
    bint awaits_checkpoint          # true while new values must wait for a checkpoint if the log is at its budget
    bint status_changed             # true if Python must get the status of this group in the next round
    # see group_stamp
    bint served                     # true after Python has started this group
    bint unserved                   # true if this replica must not lead until Python has started the group
    bint timestamps_wait                # true while new batches wait, because Python does not know yet which version they need
    uint32_t version                # the version of the rules that is written into each timestamp; 0: none
    uint64_t learned                # as in Stamp. Only a batch advances it, so no steady time is lost in an election
    int64_t learned_at              # ... plus the time without a leader since then (rule 45)
    int64_t leader_changed_at
    bint knows_leader
    # see _busy
    bint busy
    uint32_t period                 # the newest period in which the group was busy; see Host.period
    size_t timer                    # index in Host.timers plus 1; 0: none
    int64_t due                     # time at which the timer fires, which may be earlier than necessary
    int64_t election_at                    # time at which the next election of this group may begin
    HostedGroup *next_unsealed      # the next group in the list Host.unsealed
    Index index                     # log positions and chain checksums of the instances
    HeldQueue held                  # frames that wait for log records of this group
    uint64_t appended               # number of records written to the log
    uint64_t closed                 # `appended` when the last log write began
    uint64_t reported               # number of records that were reported to the replica as durable
    bint unsealed                   # true if records were logged after the last seal
    uint64_t seq                    # last sequence number given to a chunk
    uint64_t trip_end               # the round trip that is being timed ends at this chosen watermark; 0: there is none
    int64_t trip_begun
    uint64_t cursor                 # the next instance that will be queued for Python
    uint64_t read_index             # the highest read index passed to Python; reads wait for the instances below it
    uint64_t own_token              # the last read token that the engine has drawn itself
    uint64_t python_token           # Python waits for the answer to this token; 0: to none
    Value **tail                    # the newest chosen values: instances tail_first, tail_first + 1, …; may be NULL
    uint64_t tail_first
    uint64_t tail_count
    uint64_t tail_bytes
    uint32_t reading                # bits of the members whose request in `reads` is not finished
    Highs highs
    uint64_t covered                # the newest checkpoint known to this process covers all instances below this one
    uint64_t base_segment           # the newest RECORD_BASE is in this or a newer segment; 0: there is no RECORD_BASE
    # For each row in this group's table of members: the row of the same node in the table of the first group, or
    # NO_ROW. The connections and `reads` use the rows of the first group.
    uint32_t member_indexes[32]
    Told told
    ReadJob reads[31]

cdef struct BacklogRecord:          # a record that waits until the log has space; see _log_backlog
    uint8_t type
    bint bootstrap                  # true if the record belongs to the bootstrap and not to a group
    uint32_t group
    uint64_t instance
    size_t size                     # bytes of the head
    uint8_t *head
    Value *value

cdef struct LogBacklog:
    BacklogRecord *items
    size_t first                    # index of the first item that still waits; earlier items are in the log
    size_t count
    size_t capacity

cdef struct LinkStatistics:         # the fields of a LinkState that Python may read; see EngineLink
    int64_t round_trip
    int64_t queued
    int64_t bulk_received
    int64_t bulk_arriving
    int64_t log_write

cdef struct Timings:                # for metrics and health checks. Any thread may read the fields with shared_get
    Histogram log_write
    Histogram round_trip
    int64_t round_at                # time when the last round ended. During a log write: the negated time of its start
    int64_t stuck_since             # Host.stuck_since at that time
    LinkStatistics links[32]

cdef struct PeerClock:                   # the wall clock of another node; see _peer_clocks
    uint32_t node                   # 0: the entry is empty
    int64_t offset                  # Host.now plus this number is the time of that clock
    int64_t reported_at             # time when the node last reported its clock

cdef struct Host

cdef struct HostHooks:              # functions that differ between the engine and the simulator
    # Ends the process after a read or write of the log has failed. Does not return.
    void (*fatal)(Host *h, const char *what, int error) noexcept nogil
    # Ends the process after a step has broken an invariant. In the simulator, it fails the test and returns.
    void (*broken)(Host *h, const Replica *r) noexcept nogil
    # Called with every effect before the effect is carried out. May be NULL.
    void (*watch)(void *context, Host *h, HostedGroup *g, const Effect *e) noexcept nogil
    void *context

cdef struct SharingHooks:           # see _sharing
    void (*order)(Host *h, const Order *o) noexcept nogil
    void (*listen)(Host *h, void *seat) noexcept nogil                      # the socket of a seat is readable
    void (*step)(HostedGroup *g, const Outbox *out) noexcept nogil          # before any effect of a step
    void (*lease)(HostedGroup *g, uint64_t need, int64_t until) noexcept nogil
    void (*pump)(Host *h, HostedGroup *g) noexcept nogil                    # in each round of a busy group
    void (*end)(Host *h, HostedGroup *g) noexcept nogil

cdef struct Host:
    Queues queues
    NetworkLink link
    HostHooks hooks
    const SharingHooks *sharing     # Python sets it before its first ORDER_SHARING
    Poller *poller                  # NULL in the simulator
    uint64_t read_tokens            # see next_read_token
    bint step_log                   # true while the debug log of the protocol is on
    Bootstrap bootstrap
    HeldQueue bootstrap_held
    uint64_t bootstrap_appended
    uint64_t bootstrap_closed
    uint64_t bootstrap_reported
    HostedGroup **groups            # groups[0] is the first group
    uint32_t group_count
    Ids ids                         # the other groups by id
    HostedGroup **busy              # the groups that may have something to do in this round: see _busy
    uint32_t busy_count
    HostedGroup **timers            # the groups that are not busy, as a heap with the earliest timer first
    uint32_t timer_count
    int64_t next_election_at               # earliest time for the next election that busy_delay_election delays
    uint32_t elections_begun                  # number of delayed elections that have begun in this round
    uint32_t period                 # number of the present period; a period lasts one heartbeat interval
    int64_t period_end
    uint32_t active                 # number of groups that were busy in this period
    uint32_t active_before          # number of groups that were busy in the period before
    uint32_t group_capacity         # capacity of `groups`, `busy` and `timers`
    HostedGroup *unsealed           # the groups with records after the last seal
    Dropped *dropped                # the ids of all dropped groups, in order
    size_t dropped_count
    size_t dropped_capacity
    bint dropped_unlogged           # true while the log may lack some of the ids in `dropped`
    uint64_t dropped_segment        # the dropped ids are logged in this segment or in newer ones; 0: there are none
    int64_t alive[32]               # per member of the first group: time until which it is presumed alive; 0: unknown
    int64_t alive_every[32]         # per member: Alive.every in its last ALIVE
    int64_t alive_sent[32]          # per member: time when this node last sent it a sign of life
    int64_t alive_told              # time when this node last sent ALIVE to all members
    int64_t alive_period            # Alive.every in the frames sent at `alive_told`
    int64_t doubted_at              # time when this node last looked for sleeping leaders with a silent member
    uint32_t alive_peers            # bits of the members that were connected in the last round
    PeerClock peer_clocks[32]                  # per member of the first group
    bint wall_known                 # true after Python has set the wall clock. Only then do batches get timestamps
    bint wall_wrong                 # true while the wall clock differs from those of a majority
    int64_t wall_offset             # `now` plus this number is the time of the wall clock of this node
    bint peer_clocks_wanted               # true if a batch has waited for wall clocks in this round
    int64_t peer_clocks_asked             # time when this node last asked for the wall clocks
    uint32_t oldest_log_user        # id of the group that must make a checkpoint before the log can get shorter
    bint log_pinned                 # true if `oldest_log_user` is valid
    bint moving                     # true while more groups must be logged again before the log can get shorter
    uint64_t searched_segment       # newest segment when this node last searched for groups that pin the log
    uint32_t outside                # number of groups that this node must ask to rejoin
    uint32_t asked                  # index of the group that this node last asked to rejoin
    int64_t ask_due                 # time at which to send the next rejoin requests
    Options options
    Membership configured           # the nodes in cluster=; after the start, the members in the log replace them
    Store *store
    uint32_t restart_count
    uint64_t seed
    int64_t now
    int64_t bootstrap_due
    int64_t seal_due                # time at which to seal the log, unless a write happens before; 0: nothing to seal
    int64_t writing_since           # time when the background write began; 0: there is none
    bint sealing                    # true if the pending write is a seal
    uint64_t bootstrap_segment      # the newest records of the bootstrap are in this segment or a newer one
    uint32_t awaits_checkpoint      # number of groups with `awaits_checkpoint`
    bint pruning                    # true if there may be segments that can be deleted
    uint64_t corrupt_segment        # number of the newest segment that is corrupt on the disk; 0: none
    bint too_large                  # true after another node has sent a value that is too large for a segment of this log
    bint stopped_voting             # true if the log of this node is wrong. The node then neither votes nor leads
    char old_copy_reason[512]       # why the data directory is known to be an old copy (rule 31); "": it is not known
    uint32_t outgrown               # a node that has a newer membership, while this node believes it is the only voter; 0: none
    uint32_t greeted_by             # bits of the members whose HELLO has arrived since the process began
    int64_t tell_due                # earliest time for the next STARTS frame
    int64_t starts_due              # earliest time for the next RECORD_STARTS
    uint64_t starts_segment         # the newest RECORD_STARTS is in this segment or a newer one; 0: there is none
    uint64_t hold                   # the log keeps this many instances below a checkpoint for other nodes
    uint64_t budget                 # bytes; a log above this size keeps no instances for other nodes
    Value *former_members           # the ids that have been members, as uint32_t. NULL: Python has not read them from the log yet
    int64_t seeks_since             # time since which this node has sought newer members in vain; 0: it seeks none
    int64_t seek_due                # time at which to ask for newer members again
    int64_t claimed_since           # time when an unknown node first claimed newer members during that search; 0: none has
    bint seek_alarmed               # true after the present search has raised its alarm
    int64_t awake                   # time when the node started, or continued after its last long pause
    int64_t paused_at               # time of the last pause in a long log write; see _alive
    int64_t shown_at                # time when this node last told the others, during a long write, that it is alive
    int64_t log_checked_at          # time when this node last checked that its log was not deleted
    int64_t stuck_limit             # Python counts as stuck after this many ns without a drain()
    int64_t stuck_since             # time when the engine noticed that Python is stuck; 0: Python is not stuck
    int64_t excused                 # like Queues.working, but 0 once a command has passed its time limit
    bint may_lead                   # false if no replica of this node may lead any more, because the node stops
    int64_t stop_at                 # latest time at which this node stops; 0: the node was not told to stop
    bint succeeded                  # true after another node has taken over as leader while this node stops
    bint disk_full                  # true while the disk has no space for another segment
    bint silent                     # true while the log has no space for records. Most frames are then ignored
    LogBacklog backlog
    uint32_t met_bootstrapped       # bit i: member i has told this empty node that the cluster is bootstrapped
    Submission *waiting             # chunks for the first group that were submitted before the cluster was bootstrapped
    size_t waiting_count
    size_t waiting_size
    uint8_t *scratch
    size_t scratch_size
    Timings timings
    int64_t log_write               # smoothed duration of a log write. Any thread may read it with shared_get
    LinkState links[32]             # per member of the first group; the NetworkLink keeps them up to date


cdef inline HostedGroup *group_of(const Host *h, uint32_t id) noexcept nogil:
    """Returns a group of this node, or NULL."""
    return h.groups[0] if id == 0 else <HostedGroup *>ids_get(&h.ids, id)


cdef inline uint64_t next_read_token(Host *h) noexcept nogil:
    """Python and the engine share this counter. So the answer to a token holds for all reads that have drawn a lower one."""
    return _add_and_fetch(&h.read_tokens, 1)


cdef inline bint shows_life(const Frame *frame) noexcept nogil:
    """Returns whether this frame is a sign of life, like ALIVE; see _alive."""
    return frame.group == 0 and frame.type in (FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY)


cdef inline void group_ahead(const HostedGroup *g) noexcept nogil:
    """Prefetches the fields that the next steps of a group will use. `g` may be NULL."""
    cdef const Replica *r = NULL if g == NULL else g.replica
    if r == NULL:
        return
    prefetch(g, <size_t>&g.member_indexes[3] - <size_t>g)
    prefetch(r, <size_t>&r.known[3] - <size_t>r)
    prefetch(&r.members, 192)
    prefetch(r.members.since, 1)
    prefetch(r.last_contact, 1)

cdef inline void arrays_ahead(const HostedGroup *g) noexcept nogil:
    """Prefetches the arrays that a group points to. Call this one step after group_ahead."""
    cdef const Replica *r = NULL if g == NULL else g.replica
    if r == NULL:
        return
    prefetch(r.out.effects, 192)
    prefetch(r.out.arena, 192)
    prefetch(g.held.items, 1)
    prefetch(g.held.arena, 128)
    prefetch(g.highs.highs, 128)
    if r.slots != NULL:
        prefetch(&r.slots[r.chosen & (r.slot_capacity - 1)], 256)
    if g.index.count:
        prefetch(&g.index.positions[g.index.count - 1], 1)
        prefetch(&g.index.chains[g.index.count - 1], 1)

cdef inline void busy_ahead(const Host *h, uint32_t i) noexcept nogil:
    """Call this in a loop over Host.busy before the step of group `i`."""
    if i + 4 < h.busy_count:
        prefetch(h.busy[i + 4], 1)
    if i + 2 < h.busy_count:
        group_ahead(h.busy[i + 2])


cdef inline bint may_stand(const Host *h, const HostedGroup *g) noexcept nogil:
    """Returns whether the replica of a group may lead."""
    cdef bint is_stuck = h.stuck_since != 0 and h.excused != <int64_t>g.id + 1      # a group's own call is excused (rule 78)
    return h.may_lead and g.may_lead and not g.unserved and not is_stuck and not h.disk_full and not h.stopped_voting
