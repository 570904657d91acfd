# cython: language_level=3
"""The two queues between the engine's thread and Python. One mutex protects both.

The comments in the struct Queues say which threads may use the fields below them:

- "mutex": any thread that holds the mutex
- "engine": only the engine's thread
- "GIL": any thread that holds the GIL

A thread that holds the mutex must not wait for the GIL, and must not run Python code.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native._syscalls cimport Wake
from paxos.native.engine._admission cimport Admission
from paxos.native.engine._ids cimport Ids, ids_get
from paxos.native.engine._stalls cimport Stalls
from paxos.native.protocol._types cimport Ballot, Value

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass

cdef enum EventType:                # the kinds of events for Python
    EVENT_CHOSEN = 0
    EVENT_SETTLED = 1
    EVENT_LEADER = 2
    EVENT_LOG = 3
    EVENT_BOOTSTRAPPED = 4
    EVENT_DIVERGED = 5
    EVENT_AHEAD = 6                 # the state machine claimed `instance` as applied before the cluster chose it
    EVENT_BEHIND = 7                # this node needs instances that node `a` has deleted; a = 0: this node deleted them
    EVENT_PEER_MESSAGE = 8          # value: bytes that the Python side of node `a` has sent
    EVENT_MEMBERSHIP = 9            # the membership has changed. a: the new version
    EVENT_CHAIN = 10                # a: the chain checksum after `instance`; 0: this node does not know it
    EVENT_LEADERSHIP = 12           # a leadership was chosen. a: leader; b: version; instance: length of leases in ns
    EVENT_READ_INDEX = 11           # the answer to ORDER_READ. a: token of the read; instance: the read index
    EVENT_STEP = 13                 # a message of the debug log. value: a Step; a: number of messages lost before this message
    # value: a request; instance: the watermark; a: the ballot's round; b: the offset of the wall clocks, or INT64_MIN
    EVENT_REQUEST = 14
    EVENT_LEADER_BUSY = 15          # the leader, node `a`, has asked for a takeover at the time `b`
    EVENT_OWN_REQUEST = 16          # like EVENT_REQUEST, but from queues_put_given

cdef enum AlarmKind:                # the alarm that an EVENT_LOG raises; 0: none
    ALARM_DISK_FULL = 1
    ALARM_LOG_LOST = 2
    ALARM_TOO_LARGE = 3
    ALARM_OLD_COPY = 4
    ALARM_NEWER_MEMBERS = 5
    ALARM_CLOCK_WRONG = 6
    ALARM_NO_LIVE_MEMBER = 7

cdef enum:
    REASON_COUNT = 21               # how many reasons there are for refusing a frame or a connection, see _net

cdef struct Event:
    int type
    uint32_t group
    uint64_t instance
    uint64_t a
    uint64_t b
    Value *value                    # owned by the event
    char *text                      # owned by the event, and freed with free()

cdef struct Step:                   # a message of the debug log, see _step_log
    int what
    int64_t at
    Ballot ballot
    Ballot other
    uint64_t number
    uint32_t count
    uint32_t nodes[31]

cdef struct Submission:
    uint32_t group
    int64_t deadline
    Value *chunk
    uint64_t given_round            # Python already has this request, for the ballot with this round; 0: it has not

cdef enum OrderType:
    ORDER_TRIM_LOG = 1              # a checkpoint of all instances below `instance` is durable here
    ORDER_INSTALL = 2               # a checkpoint of another node is installed. value: the membership in the checkpoint
    ORDER_PEER_MESSAGE = 3          # send `value` to the Python side of node `node`
    # chain=1: new values must wait for a checkpoint if the log is at its budget. node: its rank; 0: it should not lead.
    # instance: the new budget of the log; 0: unchanged
    ORDER_CHECKPOINT = 4
    ORDER_CORRUPT_SEGMENT = 5       # segment `instance` is corrupt: delete it as soon as a checkpoint covers it. 0: purge the log
    ORDER_CHAIN = 6                 # report the chain checksum after `instance`, with EVENT_CHAIN
    ORDER_STOP_VOTING = 7           # stop voting, and stop answering other nodes
    ORDER_READ = 8                  # get the read index for the read with token `instance`
    ORDER_TRANSFER = 9              # hand the leadership over to node `node`; 0: to the most suitable node
    ORDER_LEASE = 10                # propose `instance` ns as the new length of leases
    ORDER_CHANGE = 11               # propose a new table of members. value: the table
    ORDER_STEP_LOG = 12             # switch the debug log on (instance: 1) or off (0)
    ORDER_ALLOW_LEADING = 13        # the replica of this group may lead (node: 1), or must not lead (0)
    # Deliver this group's chosen values to Python from `instance` on. node=1: pause delivery until the next ORDER_DELIVER
    ORDER_DELIVER = 14
    ORDER_GROUP_MAKE = 15           # make the replica of a new group. value: its first membership
    ORDER_GROUP_DROP = 16           # drop the group
    ORDER_MEMBERS = 17              # another node has sent the membership of this group. value: the membership
    ORDER_TIMESTAMPS = 18           # the timestamps of new batches of this group.
                                    # node: HostedGroup.timestamps_wait; chain: HostedGroup.version
    ORDER_WALL = 19                 # instance: Host.wall_offset
    ORDER_PROMOTE_ONLY = 20         # node: Replica.admitted
    ORDER_ABSTAIN = 21              # take no more values of this group into the log, until the process ends
    ORDER_MARKS = 22                # sets HostedGroup.has_marks; node: HostedGroup.patient
    ORDER_OFFER = 23                # the answer to EVENT_LEADER_BUSY
    ORDER_ADDRESS = 24              # the member `node`, which had no address, has one now. value: HOST:PORT, ended by 0
    ORDER_FORMER_MEMBERS = 25       # value: Host.former_members
    ORDER_SHARING = 26              # for SharingHooks.order

cdef struct Order:
    int type
    uint32_t group
    uint32_t node
    uint32_t chain
    uint64_t instance
    Value *value                    # owned by the order; may be NULL

cdef struct PendingProposal:        # a submitted chunk whose outcome Python does not know yet
    uint64_t seq                    # the number that submit() returned; 0: Python knows the outcome
    uint64_t bytes
    uint64_t values                 # 0: a write set, which counts for no limit
    int64_t at                      # time when submit() was called

cdef struct GroupStatus:            # the state of one group on this node
    bint holds_requests             # true if this node is the leader, and requests wait until Python may get them
    bint others_full                # true if this node is the leader, and the disks of too many voters are full
    int role
    uint32_t leader
    uint64_t leader_round
    bint established
    int64_t distance                # ns for the round trips to the leader and to a majority, excluding queueing delay
    uint64_t chosen
    uint64_t reported_chosen        # the highest chosen watermark that any member has sent
    uint32_t chain
    uint64_t delivered              # the next instance that will be queued for Python
    uint64_t first_instance             # first instance in the log; the log no longer holds earlier instances
    bint outsider
    bint votes
    bint replaced                   # this node was a member, but was removed or replaced by another incarnation
    uint64_t chosen_values
    uint64_t rounds
    uint64_t proposed_values
    uint64_t elections
    uint64_t core_refused
    uint64_t read_rounds

cdef struct Status:                 # the state of the node; the engine updates it at the end of each round
    GroupStatus group               # the state of the first group
    bint bootstrapped
    bint disk_full
    bint log_pinned                 # true if the log can get shorter only after a checkpoint of `oldest_log_user`
    uint32_t oldest_log_user
    uint64_t segments               # number of log segments in use
    uint64_t log_size               # length of these segments together, in bytes
    uint64_t segment                # number of the segment that is being written
    uint64_t segment_used           # the segment that is being written is durable up to this offset
    uint64_t oldest                 # number of the oldest segment; increased before that segment is deleted
    uint64_t token_hi
    uint64_t token_lo
    uint64_t writes
    uint64_t log_bytes
    uint64_t log_records
    int64_t log_time
    uint64_t frames_sent
    uint64_t frames_received
    uint64_t bytes_sent
    uint64_t bytes_received
    uint64_t frames_dropped
    uint64_t refused[21]
    uint32_t members
    uint32_t nodes[31]
    uint32_t connected              # bit i: the connection to member i is up

cdef struct Clock:                  # a monotonic clock in ns that keeps running while the machine is suspended
    void *context
    int64_t (*now)(void *context) noexcept nogil

cdef struct GroupQueue:             # the per-group state that the engine and Python share
    # mutex
    GroupStatus status              # the first group has its status in Queues.status
    uint64_t leased_chosen          # the chosen watermark, valid while this node holds the lease
    int64_t leased_until            # time at which the lease ends; 0: this node does not hold the lease
    uint64_t *lease_file            # the mapped file from which other processes read the two fields above, or NULL
    uint8_t *members                # the present membership in its encoded form; NULL: not known yet
    size_t members_size
    # GIL
    PendingProposal *proposals      # the chunk with number n is proposals[n % capacity]
    uint64_t capacity               # a power of two, or 0
    uint64_t next_seq
    uint64_t oldest                 # all pending chunks have this number or a higher one
    uint64_t pending_chunks
    uint64_t pending_bytes
    Admission admission
    uint64_t given_round            # of the last request that the engine has given to Python: the round of its ballot,
    uint64_t given_wall             # the field `b` of its event,
    int64_t given_at                # and when Python took it
    uint64_t queued_request         # number of the last own request that goes through the engine; 0 after Python has got it

cdef struct Queues:
    pthread_mutex_t mutex
    Clock clock
    Wake wake_engine                # wakes the engine; -1 in a simulator
    Wake wake_python                # wakes Python; -1 in a simulator, which calls queues_wanted() instead
    uint32_t node
    uint32_t restart_count
    uint64_t inc_hi
    uint64_t inc_lo
    int64_t working                 # id of the group whose calls Python runs now, plus 1; 0: none. Use shared_get and shared_set
    Stalls stalls
    # mutex
    Event *ring                     # events for Python. ring_size is a power of two; head and tail only grow
    uint64_t ring_size
    uint64_t head
    uint64_t tail
    uint64_t bytes                  # size of the queued values, plus EVENT_OVERHEAD_BYTES for each value
    uint64_t leader_event           # 1 + position of the newest EVENT_LEADER in the ring; 0: there is none
    uint64_t oldest_segment         # see Status.oldest
    bint signalled                  # true while wake_python is readable
    bint sleeping                   # true while the engine sleeps; writing wake_engine wakes it
    bint blocked                    # true while the engine has more values for Python, but the queue is full
    bint stop
    int gathering                   # number of bursts that have begun, but not ended; see queues_gather
    int64_t gather_for              # longest wait of a submission for the end of its burst, in ns
    int64_t inbox_due               # during a burst: time at which the engine takes the inbox; 0: at once
    int64_t last_drain              # time of the last drain()
    int64_t signalled_at            # time at which `signalled` became true
    Submission *inbox
    size_t inbox_count
    uint64_t inbox_bytes
    size_t inbox_size
    Order *orders
    size_t order_count
    size_t order_size
    uint64_t order_bytes
    Status status
    GroupQueue first                # the queue of the first group
    # The queues of all other groups. A thread that changes this map holds the mutex and the GIL. So a thread that holds either
    # lock may read the map.
    Ids others
    # engine
    Submission *taken               # the submissions of this round. queues_take() swaps this array with `inbox`
    size_t taken_size
    Order *ordered                  # the orders of this round. queues_orders() swaps this array with `orders`
    size_t ordered_size
    Event *fresh                    # events of this round that are not in the ring yet
    size_t fresh_count
    size_t fresh_size
    uint64_t fresh_bytes
    int64_t seen_due                # `inbox_due` if queues_take() has left submissions in the inbox, else 0
    size_t unawaited                # number of fresh events that no call at this node waits for
    int64_t wake_every              # unawaited events wake Python at most once in this many ns
    size_t patient                  # number of unawaited events that may wait longer; see HostedGroup.patient
    int64_t wake_due                # time at which the engine must wake Python for unawaited events; 0: there are none
    uint64_t seen_bytes             # copy of `bytes` for use without the mutex; `bytes` itself may be lower by now
    bint seen_orders                # true if orders were waiting. The engine must then call queues_orders()
    bint seen_signalled             # copy of `signalled` for use without the mutex
    int64_t seen_drain              # `last_drain`, or `signalled_at` if that is later and Python has not reacted yet
    uint64_t logs_dropped           # number of log messages dropped because too many events were waiting
    uint64_t steps_lost             # number of debug log messages dropped since the last queued message
    # GIL
    uint64_t pending_bytes          # of all groups
    bint crowded                    # true after the pending bytes reached their limit, until 1/8 of the limit is free
    uint64_t max_pending
    uint64_t max_pending_bytes
    uint64_t max_value
    uint64_t max_chunk


cdef void clock_real(Clock *c) noexcept nogil
cdef inline int64_t clock_now(const Clock *c) noexcept nogil:
    return c.now(c.context)

cdef int queues_init(Queues *d, bint descriptors) noexcept nogil    # 0 or an errno
cdef void queues_free(Queues *d) noexcept nogil

cdef inline GroupQueue *queues_group(Queues *d, uint32_t group) noexcept nogil:
    """Returns the queue of a group, or NULL. The caller must hold the mutex or the GIL."""
    return &d.first if group == 0 else <GroupQueue *>ids_get(&d.others, group)

# Add and remove the queue of a group. The caller must hold the GIL. queues_add returns False if the group already has one.
cdef bint queues_add(Queues *d, uint32_t group) noexcept nogil
cdef void queues_remove(Queues *d, uint32_t group) noexcept nogil
cdef void queues_forget(Queues *d) noexcept nogil           # removes the queues of all groups but the first

# -- engine's thread
cdef Event *queues_event(Queues *d, int type, uint32_t group) noexcept nogil
# Queues a chosen value for Python. The queue takes an additional reference to the value.
cdef void queues_chosen(Queues *d, uint32_t group, uint64_t instance, uint32_t chain, Value *value) noexcept nogil
# Returns whether the queue to Python has space for more values.
cdef bint queues_have_space(const Queues *d) noexcept nogil
cdef void queues_log(Queues *d, int level, const char *text) noexcept nogil
cdef void queues_alarm(Queues *d, int kind, int level, const char *text) noexcept nogil
# Queues a message of the debug log. The message is dropped if too many events are waiting. The next message reports the loss.
cdef void queues_step(Queues *d, uint32_t group, const Step *s) noexcept nogil
# Gives the events of this round to Python, and wakes Python if necessary. `status` must not be older than the events.
cdef void queues_publish(Queues *d, const Status *status, bint blocked) noexcept nogil
# Makes Python call drain(), even if there is no event. The call shows that the Python side is alive.
cdef void queues_ping(Queues *d) noexcept nogil
# Tells Python that the segments older than `segment` will be deleted now.
cdef void queues_oldest(Queues *d, uint64_t segment) noexcept nogil
# Returns the number of chunks submitted since the last call, and points *taken at these chunks. The chunks are valid
# until the next call. *stop is true after queues_stop(). Also marks the engine as awake.
cdef size_t queues_take(Queues *d, Submission **taken, bint *stop) noexcept nogil
# Returns the number of orders since the last call, and points *taken at these orders, oldest first. The orders are valid until
# the next call. The caller takes ownership of the references to the values of the orders.
cdef size_t queues_orders(Queues *d, Order **taken) noexcept nogil
# Queues bytes from the Python side of another node. The queue takes an additional reference to the bytes.
cdef void queues_peer_message(Queues *d, uint32_t group, uint32_t node, Value *bytes) noexcept nogil
# Stores the state of a group other than the first one. Call this before queues_publish().
cdef void queues_tell(Queues *d, uint32_t group, const GroupStatus *status) noexcept nogil
# Tells Python the chosen watermark, and the time at which the lease of this node ends (0: no lease). Call this before
# another node can learn of the change.
cdef void queues_lease(Queues *d, uint32_t group, uint64_t chosen, int64_t until) noexcept nogil
# Stores the new membership for Python, in its encoded form. Call this before the event that reports the change. Takes ownership
# of `members`.
cdef void queues_members(Queues *d, uint32_t group, uint8_t *members, size_t size) noexcept nogil
# Returns True if no work is waiting. Then the engine may sleep, and Python wakes the engine when there is work.
cdef bint queues_sleep(Queues *d) noexcept nogil

# Reports that the Python side is alive, even though it is not draining events right now.
cdef void queues_alive(Queues *d) noexcept nogil
# Reports a turn of Python that takes no new events. queues_pop() reports the other turns.
cdef void queues_note_turn(Queues *d) noexcept nogil
# Returns whether Python should call drain(). wake_python is readable in the same cases.
cdef bint queues_wanted(const Queues *d) noexcept nogil

# -- Python's threads
# Queues a chunk for the engine. Takes over the caller's reference to the chunk.
cdef void queues_put(Queues *d, uint32_t group, int64_t deadline, Value *chunk) noexcept nogil
# Like queues_put, but also gives the request straight to Python. Does nothing and returns False if this node no longer leads, or
# if the engine holds back other requests.
cdef bint queues_put_given(Queues *d, uint32_t group, int64_t deadline, Value *chunk) noexcept nogil
# Takes events from the queue, until these events contain `most` values or the queue is empty. Returns the number of
# events. The caller frees the array and the texts in it, and releases the values.
cdef size_t queues_pop(Queues *d, int64_t now, size_t most, Event **events) noexcept nogil
cdef bint queues_disk_full(Queues *d, uint32_t group, bint *others) noexcept nogil
# Queues an order for the engine. Returns False if the order was dropped, because too many bytes are waiting. Takes over
# the caller's reference to the value.
cdef bint queues_order(Queues *d, uint32_t group, int type, uint32_t node, uint64_t instance, uint32_t chain,
                       Value *value) noexcept nogil
# Makes queues_lease also publish the lease in the file `descriptor`. Call this once per group. Returns 0 or an errno.
cdef int queues_share_lease(Queues *d, uint32_t group, int descriptor) noexcept nogil
# Returns the chosen watermark if this node holds the lease of the group now, else -1.
cdef int64_t queues_leased(Queues *d, uint32_t group) noexcept nogil
# Begins or ends a burst of submissions. The engine takes them together when the burst ends, or after `gather_for` ns.
cdef void queues_gather(Queues *d, bint begin) noexcept nogil
cdef void queues_poke(Queues *d) noexcept nogil             # makes Python call drain()
cdef void queues_stop(Queues *d) noexcept nogil             # tells the engine to stop
# Returns the state of the node and of one of its groups.
cdef void queues_status(Queues *d, uint32_t group, Status *status) noexcept nogil
# Copies the encoded membership of a group to `out`, which has space for MEMBERSHIP_MAX_BYTES. Returns its size, or 0 if
# it is not known yet.
cdef size_t queues_membership(Queues *d, uint32_t group, uint8_t *out) noexcept nogil
