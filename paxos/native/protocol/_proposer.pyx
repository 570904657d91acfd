# cython: language_level=3
"""Proposer: the proposals of a leader (phase 2 of Paxos), and how a proposal reaches the leader.

**A leader** sends ACCEPT for a value to the voters of the instance, and then logs its own acceptance. The value is
chosen when a quorum has durably accepted it (rule 5). After its election a leader proposes in this order
(_propose_waiting):

1. The values that promises have reported. Instances between them that have no reported value get a no-op (rule 4).
2. The value that announces this node as the new leader.
3. New values. The leader packs as many waiting chunks into the next instance as a batch may hold.

**A chunk** holds the values of one call of propose or propose_many. It is queued, forwarded, refused and chosen as a
whole. A node keeps its own chunks in `pending` until their outcome is known:

    QUEUED ---- this node is the leader ----> PROPOSED ----+
     |  ^                                                  +--> chosen, or the outcome is unknown
     |  +------ the leader refuses it ------- FORWARDED ---+
     +--------- another node is the leader ----^

A QUEUED chunk was certainly not executed. A FORWARDED or PROPOSED chunk may be executed, because it has left this node or is in
its log (rule 18). A FORWARD names the ballot of the leader that it is meant for. That leader processes each chunk at most once
(rule 6). It also remembers the chunks that it has refused, so it ignores late copies of them.

The calls of typed classes travel in the same way, but the leader proposes a write set in their place: see _requests.

To *settle* a chunk is to report to the host that it was refused, or that its outcome is unknown. The timers and the flow control
use link measurements (_links.pxd): `slack` is three round trips, and a link is `thin` once data has queued in the network.
"""
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos.native.protocol._membership_changes cimport changes_due, changes_forget, changes_tick
from paxos.native.protocol._codec cimport out_effect, value_head
from paxos.native.protocol._leadership cimport leadership_begin, leadership_tell, leadership_tick, leadership_value
from paxos.native.protocol._lease_shares cimport is_shared
from paxos.native.protocol._links cimport LinkState, link_sending
from paxos.native.protocol._membership cimport (
    membership_covers, membership_index, membership_settled, membership_value, remote_leader,
)
from paxos.native.protocol._replica cimport (
    CHUNK_FORWARDED, CHUNK_FREE, CHUNK_PROPOSED, CHUNK_QUEUED, Chunk, Origin, Pending, ROLE_LEADER, Replica, Slot,
    accept_here, answer_time, disk_time, frame_begin, frame_end, invariant, link_to, moving, origins_free, others, pending_at,
    pending_take, set_leader, slack, slack_of_voters, slot_of, slot_take,
)
from paxos.native.protocol._batch_timestamps cimport STAMP_BYTES, stamp_write
from paxos.native.protocol._requests cimport (
    machine_of, requests_add, requests_admit_write_set, requests_answered, requests_give, requests_recall,
    requests_shift_deadline, requests_wait, requests_watch,
)
from paxos.native.protocol._types cimport (
    ALPHA, Accept, Accepted, Ballot, ChunkHead, EFFECT_SETTLED, Effect, FRAME_ACCEPT, FRAME_FORWARD,
    FRAME_FORWARD_REFUSED, FRAME_HEARTBEAT, Forward, ForwardRefused, Frame, Heartbeat, MEMBER_LEAVING, Membership,
    NO_ROW, REQUEST_ID, RING_INSTANCES, RequestHead, SETTLE_FULL, SETTLE_NOT_AVAILABLE, SETTLE_OVERLOADED,
    SETTLE_UNKNOWN, VALUE_BATCH, VALUE_NOOP, Value, WINDOW_CHUNKS, WRITE_SETS_ID, ballot_compare, bit,
    incarnation_tag_of, is_majority, is_quorum, is_quorum_of_all, value_new, value_ref, value_unref, voters_at, xalloc,
    xzalloc,
)

cdef enum:
    FORWARD_BYTES = 1048576         # one FORWARD contains at most this many bytes, or a single larger chunk
    EXPIRE_EVERY_NS = 10000000      # minimum ns between two checks of the deadlines of chunks
    SECOND = 1000000000
    MOST_DOUBLINGS = 3              # the retransmission interval of a frame doubles at most this many times
    FORWARD_WAIT_SECONDS = 30       # seconds until a chunk is forwarded again even if the leader is still sending data
    HEARTBEAT_FACTOR = 4            # the heartbeat interval of the other groups, as a multiple of that of the first group
    NOTICE_DELAY_NS = 1000000       # ns after which a HEARTBEAT sends a new watermark if no Accept has sent it. See also
                                    # Replica.notice_wait


# ---- the queue of a leader ----

cdef void _enqueue(Replica *r, Value *bytes) noexcept nogil:
    cdef Chunk *c = <Chunk *>xalloc(sizeof(Chunk))
    c.bytes = value_ref(bytes)
    c.next = NULL
    if machine_of(bytes) == REQUEST_ID:
        requests_add(r, c)
        return
    if r.queue_tail == NULL:
        r.queue_head = c
    else:
        r.queue_tail.next = c
    r.queue_tail = c
    r.queue_bytes += bytes.size


cdef Chunk *_dequeue(Replica *r) noexcept nogil:
    cdef Chunk *c = r.queue_head
    r.queue_head = c.next
    if r.queue_head == NULL:
        r.queue_tail = NULL
    r.queue_bytes -= c.bytes.size
    return c


cdef void _drop(Chunk *c) noexcept nogil:
    value_unref(c.bytes)
    free(c)


cdef inline bint _own(const Replica *r, const ChunkHead *head) noexcept nogil:
    """Whether this process has made the chunk."""
    return head.origin == r.options.node and head.restart_count == r.restart_count


cdef bint _stale(Replica *r, const ChunkHead *head) noexcept nogil:
    """Whether the caller was already told that this chunk was not executed. Such a chunk must not be proposed (rule 18)."""
    cdef Pending *p
    if not _own(r, head):
        return False
    p = pending_at(r, head.seq)
    return p == NULL or p.state != CHUNK_QUEUED


cdef bint proposer_crowded(const Replica *r) noexcept nogil:
    return r.role == ROLE_LEADER and r.full != 0 and not is_quorum_of_all(&r.members, r.chosen, ~r.full)


# ---- flow control ----

cdef int64_t proposer_distance(const Replica *r) noexcept nogil:
    # slack() is three round trips. The trip to the voters counts twice, because a proposal may first wait for a free instance.
    if r.options.group == 0 and r.pending_first == r.pending_end:
        return 0                    # no proposal is pending, and the engine recomputes this for the first group in each round
    return (slack(r, remote_leader(r)) + 2 * slack_of_voters(r)) // 3


cdef int64_t _window_left(const Replica *r, uint32_t index) noexcept nogil:
    """Returns how many more bytes should be queued for a member. One window of queued bytes keeps the link busy."""
    cdef const LinkState *link = link_to(r, index)
    return link.window - link.waiting[0] if link.window else INT64_MAX


cdef int64_t _portion(const Replica *r, uint32_t index) noexcept nogil:
    """Returns the best frame size for a member. A node acts only on whole frames, so a slow link needs small frames."""
    cdef const LinkState *link = link_to(r, index)
    return 2 * link.window // min(r.options.window, 8) if link.thin else INT64_MAX


cdef int64_t _of_quorum(const Replica *r, int64_t (*limit)(const Replica *, uint32_t) noexcept nogil) noexcept nogil:
    """Returns the highest value of `limit` that all members of some quorum reach. So the slowest nodes never set the pace."""
    cdef int64_t limits[32]
    cdef int64_t best = 0
    cdef uint32_t i, k, mask
    for i in range(r.members.count):
        limits[i] = INT64_MAX if i == r.self else 0 if r.down & bit(i) and link_to(r, i).window else limit(r, i)
    for i in range(r.members.count):
        if limits[i] <= best:
            continue
        mask = 0
        for k in range(r.members.count):
            if limits[k] >= limits[i]:
                mask |= bit(k)
        if is_quorum(&r.members, r.next_instance, mask):
            best = limits[i]
    return best


cdef uint32_t _left_behind(const Replica *r) noexcept nogil:
    """Returns the members that are too far behind to vote, and whose links are full. They fetch the values later."""
    cdef uint32_t i, mask = 0
    cdef int64_t spare
    cdef const LinkState *link
    for i in range(r.members.count):
        link = link_to(r, i)
        # A member that has almost caught up buffers values that arrive early. It can vote again only if it gets all of them.
        spare = link.window if r.known[i] + RING_INSTANCES > r.chosen else 0
        if r.known[i] + ALPHA + r.options.window < r.chosen and link.waiting[0] + link.waiting[1] > spare and link.thin:
            mask |= bit(i)
    return mask


cdef bint _still_forwarding(const Replica *r, uint32_t old) noexcept nogil:
    """Whether chunks from before the last election are still in flight to the old leader, which may yet refuse them."""
    return moving(r, old) and link_sending(link_to(r, old), r.promised_at + r.options.election_min)


# ---- proposing ----

cdef void _send_accept(Replica *r, Slot *s, uint32_t to) noexcept nogil:
    cdef Accept *body
    to &= ~_left_behind(r)
    if to == 0:
        return
    # An Accept depends only on the promise of this node's ballot. So it may be sent before this node's own acceptance
    # is durable (rule 1).
    body = <Accept *>frame_begin(r, FRAME_ACCEPT, to, r.promise_record, sizeof(Accept))
    body.ballot = r.ballot
    body.instance = s.instance
    body.own_from = r.own_from
    value_head(&body.value, s.value)
    frame_end(r, s.value)
    s.sent = r.now
    r.noticed = r.chosen
    r.notice_due = 0
    r.awaiting = 0


cdef inline uint32_t _acceptors(const Replica *r, uint64_t instance) noexcept nogil:
    return voters_at(&r.members, instance) & ~bit(r.self)


cdef inline bint _may_propose(const Slot *s, const Value *value) noexcept nogil:
    """Whether `value` is the value with the highest ballot in a slot, or the slot has no value (rule 4)."""
    if s.report_value != NULL and ballot_compare(&s.report_ballot, &s.ballot) > 0:
        return value == s.report_value
    return s.ballot.round == 0 or value == s.value


cdef void _propose(Replica *r, Value *value) noexcept nogil:
    """Proposes a value at the next instance. Takes ownership of the caller's reference to the value."""
    cdef Slot *s = slot_take(r, r.next_instance)
    invariant(r, "reported-value-comes-first", _may_propose(s, value))
    if s.instance >= r.members.in_force:        # below it, `promises` may lack the promise of a replaced incarnation
        invariant(r, "voters-have-promised", is_majority(r.members.voters, r.promises | bit(r.self)))
    # The effect with the Accept comes first, so the host sends the Accept before it writes the log.
    value_unref(s.value)
    s.value = value
    _send_accept(r, s, _acceptors(r, r.next_instance))
    accept_here(r, s, &r.ballot, value)
    s.own = True
    s.rounds = 1
    s.sent = r.now
    value_unref(s.report_value)
    s.report_value = NULL
    s.report_ballot.round = 0
    if _acceptors(r, r.next_instance) == others(r):
        r.accept_at = r.now
    r.next_instance += 1


cdef void _propose_reported(Replica *r) noexcept nogil:
    """Proposes the value that promises have reported for the next instance: the one with the highest ballot. If no
    value was reported, proposes a no-op (rule 4). This node's own acceptance counts as a report."""
    cdef Slot *s = slot_of(r, r.next_instance)
    cdef Value *value = NULL
    if s != NULL:
        if s.ballot.round != 0:
            value = s.value
        if s.report_value != NULL and (value == NULL or ballot_compare(&s.report_ballot, &s.ballot) > 0):
            value = s.report_value
    _propose(r, value_ref(value) if value != NULL else value_new(VALUE_NOOP, 0, 0))


cdef Chunk *_first_waiting(Replica *r) noexcept nogil:
    """Returns the first chunk of the queue, or NULL. Drops stale chunks."""
    while r.queue_head != NULL and _stale(r, <const ChunkHead *>r.queue_head.bytes.data):
        if machine_of(r.queue_head.bytes) == WRITE_SETS_ID:
            requests_answered(r, r.queue_head.bytes)        # or they would hold their credit for good
        _drop(_dequeue(r))
    return r.queue_head


cdef void _propose_batch(Replica *r, uint64_t most) noexcept nogil:
    """Packs waiting chunks of up to `most` bytes into one value, and proposes this value."""
    cdef Chunk *c = _first_waiting(r)
    cdef Chunk *picked = NULL
    cdef Chunk **next = &picked
    cdef const ChunkHead *head
    cdef Pending *p
    cdef Value *value
    cdef uint64_t size = 0, count = 0, at = 0
    while c != NULL and (picked == NULL or (size + c.bytes.size <= most
                                            and count + c.bytes.count <= r.options.batch_values)):
        size += c.bytes.size
        count += c.bytes.count
        next[0] = _dequeue(r)
        next = &c.next
        c = _first_waiting(r)
    next[0] = NULL
    if picked == NULL:
        return
    if r.stamp.kind != 0:
        value = value_new(VALUE_BATCH, <uint32_t>count + 1, <uint32_t>size + STAMP_BYTES)
        stamp_write(value, &r.stamp)
    elif picked.next == NULL:
        value = value_ref(picked.bytes)         # a single chunk is already a valid batch, so it is not copied
    else:
        value = value_new(VALUE_BATCH, <uint32_t>count, <uint32_t>size)
    while picked != NULL:
        c = picked
        picked = c.next
        if value != c.bytes:
            memcpy(value.data + at, c.bytes.data, c.bytes.size)
            at += c.bytes.size
        head = <const ChunkHead *>c.bytes.data
        if _own(r, head):
            p = pending_at(r, head.seq)
            p.state = CHUNK_PROPOSED
            p.ballot = r.ballot
            if head.machine == WRITE_SETS_ID:
                requests_answered(r, c.bytes)
        _drop(c)
    _propose(r, value)


cdef void _propose_batches(Replica *r, uint64_t end) noexcept nogil:
    """Proposes as many chunks as the links have capacity for. The others stay queued, so they are certainly not executed."""
    if r.next_instance == r.chosen and r.queue_head.next == NULL:
        _propose_batch(r, 0)        # a single chunk with no instance in flight needs no flow control
        return
    cdef int64_t bytes_left = _of_quorum(r, _window_left)
    cdef uint64_t most = min(<int64_t>r.options.batch_bytes, _of_quorum(r, _portion))
    cdef uint64_t queued = r.queue_bytes
    # One instance is always allowed, so that other groups cannot starve this one.
    while (r.queue_head != NULL and r.next_instance < end
           and (<int64_t>(queued - r.queue_bytes) < bytes_left or r.next_instance == r.chosen)):
        _propose_batch(r, most)


cdef void proposer_elected(Replica *r) noexcept nogil:
    cdef uint64_t i
    cdef Slot *s
    cdef Pending *p
    cdef uint32_t own_promise = bit(r.self) if r.promise_record <= r.durable else 0
    invariant(r, "elected-by-quorum", is_quorum(&r.members, r.chosen, r.promises | own_promise))
    r.role = ROLE_LEADER
    r.elected_at = r.now
    r.own_from = r.chosen
    r.next_instance = r.chosen
    r.takeover_end = r.chosen
    r.change_at = 0
    r.joiner = 0
    r.extending = False
    leadership_begin(r)
    for i in range(r.chosen, r.chosen + r.slot_capacity):
        s = slot_of(r, i)
        if s != NULL:
            s.own = False
            s.chosen = False
            if s.ballot.round != 0 or s.report_value != NULL:
                r.takeover_end = i + 1
    origins_free(r)
    for i in range(r.members.count):
        r.last_contact[i] = r.now               # each member gets one election timeout to answer
    r.heartbeat_due = r.now
    set_leader(r, r.options.node, &r.ballot, False)
    for i in range(r.pending_first, r.pending_end):
        p = pending_at(r, i)
        if p != NULL and p.state == CHUNK_QUEUED:
            _enqueue(r, p.bytes)
    r.pending_scan = r.pending_end


cdef void _propose_change(Replica *r) noexcept nogil:
    cdef Membership next
    if changes_due(r, &next):
        _propose(r, membership_value(&next))
        r.change_at = r.next_instance


cdef void _propose_waiting(Replica *r) noexcept nogil:
    """Proposes all values that may be proposed now, in the order listed at the top of this file. The last proposal
    stays below chosen + alpha (rule 7)."""
    cdef uint64_t end = min(r.chosen + r.alpha, membership_covers(r))
    while r.next_instance <= r.takeover_end and r.next_instance < end:
        if r.next_instance < r.takeover_end:
            _propose_reported(r)
        else:
            _propose(r, leadership_value(r, True, 0))
    if r.next_instance <= r.takeover_end or r.hand_to != 0:
        return
    if r.next_instance == r.members.in_force and r.next_instance < end:
        # Tell the removed members that all instances below the change are chosen. This is the last message that they get.
        proposer_heartbeat(r, others(r) & ~r.members.voters, False)
    # A membership change is proposed before other new values. Otherwise the change could wait forever, because the
    # other values might always fill the window.
    end = min(end, r.chosen + r.options.window)
    if (r.wanted != NULL or r.joiner) and r.next_instance < end:
        _propose_change(r)
    if r.lease_wanted and r.leader_settled and r.next_instance < end:
        _propose(r, leadership_value(r, False, r.lease_wanted - 1))
        r.lease_wanted = 0
    if r.queue_head != NULL and not r.throttled and r.next_instance < end:
        _propose_batches(r, end)
    # Python gets requests only while their write set could be proposed. So under overload they wait here, where the limits are.
    if (r.requests.head != NULL and r.queue_head == NULL and r.next_instance < end and r.leader_settled
            and not (r.throttled or r.python_paused)):
        requests_give(r)
    # The newest change of the voters is complete only after a later instance is chosen. If there are no new values, the
    # leader proposes no-ops up to that instance (rule 7).
    while r.next_instance < membership_settled(r) and r.next_instance < end:
        _propose(r, value_new(VALUE_NOOP, 0, 0))


cdef void _count(Replica *r, Slot *s, uint32_t index) noexcept nogil:
    s.acks |= bit(index)
    if not s.chosen and is_quorum(&r.members, s.instance, s.acks):
        s.chosen = True


cdef void proposer_accepted(Replica *r, uint32_t index, const Accepted *body) noexcept nogil:
    cdef uint64_t i
    cdef Slot *s
    if r.role != ROLE_LEADER or ballot_compare(&body.ballot, &r.ballot) != 0:
        return
    i = body.first if body.first > r.chosen else r.chosen
    while i <= body.last and i < r.next_instance:
        s = slot_of(r, i)
        if s != NULL and s.own:
            _count(r, s, index)
        i += 1


cdef void proposer_durable(Replica *r) noexcept nogil:
    cdef uint64_t i
    cdef Slot *s
    if r.role != ROLE_LEADER:
        return
    for i in range(r.chosen, r.next_instance):
        s = slot_of(r, i)
        if s != NULL and s.own and s.record <= r.durable:
            _count(r, s, r.self)


cdef inline int64_t _pause(const Replica *r, uint32_t index, const Value *value, uint32_t doublings) noexcept nogil:
    """Returns the delay before an Accept is retransmitted. The part that covers network latency does not double, because the
    earlier retransmissions may all have gone to a nearby member."""
    cdef int64_t distance = 2 * slack(r, index)
    return distance + ((answer_time(r, index) - distance + disk_time(value.size)) << doublings)


cdef uint32_t _overdue(Replica *r, Slot *s, uint32_t missing) noexcept nogil:
    """Returns the members in `missing` to which the Accept should be retransmitted now. A member may ignore a frame, for example
    while its disk is full. The delay doubles with each retransmission."""
    cdef uint32_t i, in_flight = 0
    cdef uint32_t doublings = min(s.rounds - 1, <uint32_t>MOST_DOUBLINGS)
    for i in range(r.members.count):
        if missing & bit(i) and link_sending(link_to(r, i), s.sent):
            in_flight |= bit(i)
    if s.in_flight & ~in_flight:
        s.arrived = r.now
    s.in_flight = in_flight
    # A disconnected member gets the Accept again when it reconnects.
    missing &= ~in_flight & ~(r.down if in_flight else 0)
    # Wait until all members in `missing` are overdue. They share one timer, so early resends to the nearest would starve the
    # others.
    for i in range(r.members.count):
        if missing & bit(i) and r.now - max(s.sent, s.arrived) < _pause(r, i, s.value, doublings):
            return 0
    return missing


cdef void proposer_resend(Replica *r, uint32_t to, bint lost) noexcept nogil:
    cdef uint64_t i
    cdef uint32_t missing
    cdef Slot *s
    for i in range(r.chosen, r.next_instance):
        s = slot_of(r, i)
        if s == NULL or not s.own or (s.chosen and not is_shared(r)):       # with shares, a quorum is not enough
            continue
        missing = to & _acceptors(r, i) & ~s.acks
        if not lost:
            missing = _overdue(r, s, missing)
        if missing != 0:
            _send_accept(r, s, missing)
            s.rounds += 1


cdef int64_t idle_heartbeat(const Options *options) noexcept nogil:
    return max(options.heartbeat, min(2 * options.heartbeat, options.election_min // 3))


cdef inline bint _rests(const Replica *r) noexcept nogil:
    """Whether this is the first group, and idle enough for fewer heartbeats. False with leases, which could expire."""
    return (r.options.group == 0 and r.now - r.accept_at >= SECOND and r.leader_settled and r.next_instance == r.chosen
            and not (r.members.lease or r.hand_to or r.prefer or r.joiner) and r.options.election_min >= 3 * r.options.heartbeat)


cdef inline int64_t _every(const Replica *r) noexcept nogil:
    """Returns the time between two heartbeats. The host does failure detection for all groups except the first, so those groups
    need fewer heartbeats. The interval stays below `election_min`, or members would seem silent."""
    if r.options.group == 0:
        return idle_heartbeat(&r.options) if _rests(r) else r.options.heartbeat
    return min(r.options.heartbeat * HEARTBEAT_FACTOR, r.options.election_min * 2 // 3)


cdef bint _can_skip_heartbeat(const Replica *r) noexcept nogil:
    """Returns whether the Accepts since the last heartbeat, and their answers, make the next heartbeat unnecessary.

    This saves most heartbeats of a group that always has new values. The first group, and groups with leases, always need their
    heartbeats. All other groups need one per second, because some facts, such as priorities, travel only in the replies.
    """
    cdef uint32_t i
    if (r.options.group == 0 or r.members.lease or not r.leader_settled or r.now - r.accept_at >= _every(r)
            or r.now - <int64_t>r.round >= SECOND or r.hand_to or r.prefer or r.joiner or r.wanted != NULL):
        return False
    for i in range(r.members.count):
        if not others(r) & ~r.down & bit(i):
            continue
        # A member that has not caught up cannot vote yet (rule 23). Accepts alone do not make it follow this leader.
        if (r.now - r.last_contact[i] >= _every(r) or r.known[i] < r.members.in_force
                or r.known[i] + r.alpha < r.next_instance):
            return False
    return True


cdef void proposer_heartbeat(Replica *r, uint32_t to, bint wants_reply) noexcept nogil:
    cdef Heartbeat *body
    if wants_reply:
        r.round = max(<uint64_t>r.now, r.round + 1)
    if to == 0:
        return
    body = <Heartbeat *>frame_begin(r, FRAME_HEARTBEAT, to, r.promise_record, sizeof(Heartbeat))
    body.ballot = r.ballot
    body.own_from = r.own_from
    body.settled = r.takeover_end + 1 if r.leader_settled else 0
    body.every = <uint64_t>_every(r)
    if wants_reply:
        body.sent_at = r.round
    frame_end(r, NULL)


cdef void _refuse(Replica *r, uint32_t index, uint32_t restart_count, uint32_t incarnation_tag, uint32_t reason,
                  const uint64_t *seqs, uint32_t count) noexcept nogil:
    """Tells a member that `count` of its chunks were certainly not proposed."""
    cdef ForwardRefused *body = <ForwardRefused *>frame_begin(
        r, FRAME_FORWARD_REFUSED, bit(index), 0, sizeof(ForwardRefused) + count * <size_t>8)
    body.ballot = r.ballot
    body.restart_count = restart_count
    body.incarnation_tag = incarnation_tag
    body.reason = reason
    body.count = count
    memcpy(<uint8_t *>body + sizeof(ForwardRefused), seqs, count * <size_t>8)
    frame_end(r, NULL)


cdef void _give_back(Replica *r, Chunk *c) noexcept nogil:
    """Drops a chunk that this leader has certainly not proposed. Its origin gives it to the next leader, unless it is a
    write set."""
    cdef const ChunkHead *head = <const ChunkHead *>c.bytes.data
    cdef uint32_t index = membership_index(&r.members, head.origin)
    if index != r.self and index != NO_ROW:
        _refuse(r, index, head.restart_count, head.incarnation_tag, SETTLE_NOT_AVAILABLE, &head.seq, 1)
    elif head.machine == WRITE_SETS_ID and not _stale(r, head):
        _settle(r, pending_at(r, head.seq), SETTLE_NOT_AVAILABLE)
    _drop(c)


cdef void proposer_step_down(Replica *r) noexcept nogil:
    """Empties the leader's queues. Chunks of this node stay QUEUED, and chunks of other nodes are refused."""
    cdef uint64_t i
    cdef Slot *s
    for i in range(r.chosen, r.chosen + r.slot_capacity):
        s = slot_of(r, i)
        if s != NULL:
            s.own = False
            s.chosen = False
            s.acks = 0
    while r.queue_head != NULL:
        _give_back(r, _dequeue(r))
    while requests_wait(r):
        _give_back(r, requests_recall(r))
    r.ask_transfer_at = 0
    r.wants_transfer = False
    r.pending_scan = r.pending_first
    r.extending = False
    changes_forget(r)


# ---- chunks of this node ----

cdef void proposer_submit(Replica *r, uint64_t seq, Value *chunk, int64_t deadline) noexcept nogil:
    cdef Pending *p = pending_take(r, seq)
    p.seq = seq
    p.state = CHUNK_QUEUED
    p.deadline = deadline
    memset(&p.ballot, 0, sizeof(Ballot))
    p.bytes = chunk
    p.chosen = 0
    r.pending_end = seq + 1
    if machine_of(chunk) == WRITE_SETS_ID:
        if not requests_admit_write_set(r, chunk):
            _settle(r, p, SETTLE_NOT_AVAILABLE)
            return
        r.last_write_set = seq
    if r.role == ROLE_LEADER:
        _enqueue(r, chunk)
        if r.pending_scan == seq:
            r.pending_scan = seq + 1
    deadline = max(deadline, r.now + EXPIRE_EVERY_NS)
    if r.expire_due == 0 or deadline < r.expire_due:
        r.expire_due = deadline


cdef void _settle(Replica *r, Pending *p, uint32_t code) noexcept nogil:
    """Ends a chunk that is not known to be chosen. `code` is one of SETTLE_..., and tells the caller why."""
    cdef Effect *e = out_effect(&r.out, EFFECT_SETTLED)
    e.instance = p.seq
    e.code = code
    value_unref(p.bytes)
    p.bytes = NULL
    p.state = CHUNK_FREE


cdef inline Pending *_to_forward(Replica *r, uint64_t seq, int state) noexcept nogil:
    """Returns a chunk if it is in state `state` and may be sent to the present leader, else NULL."""
    cdef Pending *p = pending_at(r, seq)
    if p == NULL or p.state != state:
        return NULL
    # A FORWARDED chunk is sent again only to the leader that got it before. If a QUEUED chunk has the ballot of this
    # leader, the leader has refused it. The leader would ignore a second copy.
    return p if (ballot_compare(&p.ballot, &r.leader_ballot) == 0) == (state == CHUNK_FORWARDED) else NULL


cdef uint64_t _forward(Replica *r, uint64_t first, uint64_t end, int state, int64_t bytes_left) noexcept nogil:
    """Forwards the chunks `first` to `end` - 1 that are in state `state`, until `bytes_left` is used up. Returns the sequence
    number of the next chunk."""
    cdef uint64_t i = first, seq, size
    cdef uint64_t most = min(<int64_t>FORWARD_BYTES, _portion(r, remote_leader(r)))
    cdef uint32_t count, to = bit(remote_leader(r))
    cdef Pending *p
    cdef Forward *body
    cdef uint8_t *at
    while True:
        first = i
        size = 0
        count = 0
        while i < end and bytes_left > 0:
            p = _to_forward(r, i, state)
            if p != NULL:
                if count != 0 and size + p.bytes.size > most:
                    break
                size += p.bytes.size
                count += 1
            i += 1
        if count == 0:
            return i
        bytes_left -= <int64_t>size
        body = <Forward *>frame_begin(r, FRAME_FORWARD, to, 0, sizeof(Forward) + size)
        body.ballot = r.leader_ballot
        body.restart_count = r.restart_count
        body.count = count
        at = <uint8_t *>body + sizeof(Forward)
        for seq in range(first, i):
            p = _to_forward(r, seq, state)
            if p != NULL:
                memcpy(at, p.bytes.data, p.bytes.size)
                requests_shift_deadline(at, -r.now)
                at += p.bytes.size
                if state == CHUNK_QUEUED:
                    p.earliest = r.reported_chosen
                p.state = CHUNK_FORWARDED
                p.ballot = r.leader_ballot
        frame_end(r, NULL)


cdef uint64_t _oldest_forwarded(Replica *r) noexcept nogil:
    cdef uint64_t seq = r.pending_first
    while seq < r.pending_end and _to_forward(r, seq, CHUNK_FORWARDED) == NULL:
        seq += 1
    return seq


cdef void _plan_forward(Replica *r) noexcept nogil:
    """Sets the retransmission timer for the oldest forwarded chunk. The delay doubles with each retransmission."""
    cdef uint64_t oldest = _oldest_forwarded(r)
    cdef int64_t pause = r.options.resend * 3 + answer_time(r, remote_leader(r)) + slack_of_voters(r)
    r.forward_due = 0
    if oldest == r.pending_end:
        return
    if oldest != r.forward_first:
        r.forward_first, r.forward_since, r.forward_copies = oldest, r.now, 0
    r.forward_at, r.forward_end = r.now, r.pending_scan
    r.forward_due = r.now + ((pause + disk_time(pending_at(r, oldest).bytes.size)) << r.forward_copies)


cdef bint _came_back(Replica *r, uint64_t seq) noexcept nogil:
    """Whether the leader has proposed a chunk of this node for the next instance."""
    cdef const Slot *s = slot_of(r, r.chosen)
    cdef ChunkHead head
    cdef size_t at = 0
    if s == NULL or ballot_compare(&s.ballot, &r.leader_ballot) != 0 or s.value.kind != VALUE_BATCH:
        return False
    while at < s.value.size:
        memcpy(&head, s.value.data + at, sizeof(ChunkHead))
        if _own(r, &head) and head.seq == seq:
            return True
        at += sizeof(ChunkHead) + head.size
    return False


cdef bint _forward_lost(Replica *r) noexcept nogil:
    """Whether the leader may have ignored the oldest forwarded chunk. A chunk is acknowledged only by being chosen."""
    cdef const LinkState *link = link_to(r, remote_leader(r))
    cdef uint64_t oldest = _oldest_forwarded(r)
    cdef const Pending *next = &r.pending[(oldest + 1) & (r.pending_capacity - 1)]
    if next.seq == oldest + 1 and next.chosen != 0:
        return True                 # a leader proposes in arrival order and the next chunk is chosen, so this one was lost
    if oldest != r.forward_first or link_sending(link, r.forward_since):
        return False
    if link.round_trip != 0 and _came_back(r, oldest):
        return False                # the leader has the chunk, and is waiting for voters with slower links
    # The chunk may be among the data that the leader is sending.
    return link.backlog_at < r.forward_at or r.now - r.forward_since >= FORWARD_WAIT_SECONDS * <int64_t>SECOND << r.forward_copies


cdef void _check_forwarded(Replica *r) noexcept nogil:
    if _forward_lost(r):
        _forward(r, r.pending_first, r.forward_end, CHUNK_FORWARDED, INT64_MAX)
        r.forward_since = r.now
        r.forward_copies = min(r.forward_copies + 1, <uint32_t>MOST_DOUBLINGS)
    _plan_forward(r)


cdef void proposer_forward_again(Replica *r) noexcept nogil:
    if remote_leader(r) != NO_ROW:
        _forward(r, r.pending_first, r.pending_end, CHUNK_FORWARDED, INT64_MAX)
        r.forward_first = 0
        _plan_forward(r)


cdef void _notice(Replica *r) noexcept nogil:
    """Announces a new watermark, unless an Accept carries it first. Members that wait for a result are notified at once."""
    if r.noticed < r.chosen and r.notice_due == 0:
        r.notice_due = r.now + NOTICE_DELAY_NS + r.notice_wait
    if r.notice_due == 0 or r.now < r.notice_due:
        return
    if r.awaiting and r.notice_wait:
        proposer_heartbeat(r, r.awaiting, False)
        r.notice_due = r.now + NOTICE_DELAY_NS + r.notice_wait
    else:
        proposer_heartbeat(r, others(r), False)
        r.noticed = r.chosen
        r.notice_due = 0
    r.awaiting = 0


cdef bint _brief_successor(Replica *r) noexcept nogil:
    """Sends the final watermark to the next leader. Returns False while that frame would overtake an Accept. The next leader
    needs both the Accepts and the watermark, or it would have to fetch the values during its election."""
    cdef const LinkState *link = link_to(r, r.hand_to - 1)
    if link.waiting[0] != 0 and link_sending(link, r.accept_at):
        return False
    if link.round_trip != 0:
        proposer_heartbeat(r, bit(r.hand_to - 1), False)
    return True


cdef inline bint _moved_away(const Replica *r) noexcept nogil:
    """Whether a named group has chosen the removal of this node."""
    if r.options.group == 0:
        return False
    return r.was_member if r.self == NO_ROW else r.members.members[r.self].role == MEMBER_LEAVING


cdef void _settle_left_behind(Replica *r) noexcept nogil:
    """Ends the chunks whose outcome a removed node would never learn, so that their callers can go to another node (rule 83)."""
    cdef bint learns_more = r.self != NO_ROW and r.chosen < r.members.in_force
    cdef uint64_t i
    cdef Pending *p
    for i in range(r.pending_first, r.pending_end):
        p = pending_at(r, i)
        if p != NULL and p.state == CHUNK_QUEUED:
            _settle(r, p, SETTLE_NOT_AVAILABLE)
        elif p != NULL and not learns_more:
            _settle(r, p, SETTLE_UNKNOWN)


cdef void proposer_pump(Replica *r) noexcept nogil:
    cdef int64_t bytes_left
    while r.pending_first < r.pending_end and pending_at(r, r.pending_first) == NULL:
        r.pending_first += 1
    if r.pending_scan < r.pending_first:
        r.pending_scan = r.pending_first
    if r.role == ROLE_LEADER:
        _propose_waiting(r)
        if requests_wait(r) or r.ask_transfer_at != 0:
            requests_watch(r)
        if r.hand_to != 0 and not r.handed and r.chosen == r.next_instance and _brief_successor(r):
            leadership_tell(r)
        _notice(r)
    elif _moved_away(r):
        _settle_left_behind(r)
    elif remote_leader(r) != NO_ROW and r.pending_scan < r.pending_end:
        # Chunks are forwarded only while this node is connected to the leader, and the link has capacity. Until then they
        # are certainly not executed.
        bytes_left = _window_left(r, remote_leader(r))
        if r.pending_scan == r.pending_first:
            bytes_left = max(bytes_left, 1)  # other groups must not starve this one
        if r.pending_scan <= r.forward_first:
            r.forward_since = r.now     # another leader has refused the oldest chunk, so its timer restarts
        r.pending_scan = _forward(r, r.pending_scan, r.pending_end, CHUNK_QUEUED, bytes_left)
        if r.forward_due == 0:
            _plan_forward(r)


cdef void _expire(Replica *r) noexcept nogil:
    cdef uint64_t i
    cdef Pending *p
    r.expire_due = 0
    for i in range(r.pending_first, r.pending_end):
        p = pending_at(r, i)
        if p == NULL:
            continue
        if r.now >= p.deadline:
            _settle(r, p, SETTLE_NOT_AVAILABLE if p.state == CHUNK_QUEUED else SETTLE_UNKNOWN)
        elif r.expire_due == 0 or p.deadline < r.expire_due:
            r.expire_due = p.deadline
    if r.expire_due != 0:
        r.expire_due = max(r.expire_due, r.now + EXPIRE_EVERY_NS)


cdef void proposer_settle_old(Replica *r, bint wait) noexcept nogil:
    """Reports an outcome for chunks that were forwarded or proposed under an older ballot. Called after the take-over
    of the present leader is complete.

    The new leader has again proposed all values that it found during its election. A chunk that still has no outcome
    was not among these values. It will probably never be chosen, but an acceptor that did not take part in the election
    may still hold it. So the outcome of the chunk is unknown. Its caller is told now and need not wait for the
    deadline.

    During a hand-over, the old leader completes the chunks that it has proposed, and refuses all others. If `wait` is
    true and the old leader is connected, this node waits one election timeout for these refusals.
    """
    cdef uint64_t i
    cdef uint32_t old
    cdef Pending *p
    r.settle_due = 0
    for i in range(r.pending_first, r.pending_end):
        p = pending_at(r, i)
        if p == NULL or p.state == CHUNK_QUEUED or ballot_compare(&p.ballot, &r.leader_ballot) >= 0:
            continue
        old = membership_index(&r.members, p.ballot.node)
        if p.state == CHUNK_FORWARDED and old != NO_ROW and not r.down & bit(old) and (wait or _still_forwarding(r, old)):
            r.settle_due = r.now + r.options.election_min + slack_of_voters(r)
        else:
            _settle(r, p, SETTLE_UNKNOWN)


cdef void proposer_installed(Replica *r) noexcept nogil:
    """Reports an unknown outcome for the forwarded chunks that a newly installed checkpoint may cover.

    This node never sees the instances of the checkpoint, and the leader ignores further copies of a chunk (rule 6). So the
    callers would wait until their deadlines. Chunks that this node proposed as leader end in proposer_settle_old.
    """
    cdef uint64_t i
    cdef Pending *p
    for i in range(r.pending_first, r.pending_end):
        p = pending_at(r, i)
        if p != NULL and p.state == CHUNK_FORWARDED and p.earliest < r.chosen:
            _settle(r, p, SETTLE_UNKNOWN)


cdef void proposer_tick(Replica *r) noexcept nogil:
    if r.expire_due != 0 and r.now >= r.expire_due:
        _expire(r)
    if r.settle_due != 0 and r.now >= r.settle_due:
        proposer_settle_old(r, False)
    if r.forward_due != 0 and r.now >= r.forward_due:
        r.forward_due = 0
        if remote_leader(r) != NO_ROW:
            _check_forwarded(r)
    if r.role == ROLE_LEADER and r.now >= r.heartbeat_due:
        proposer_resend(r, others(r), False)
        if _can_skip_heartbeat(r):
            r.heartbeat_due = r.accept_at + _every(r)
        else:
            # In an idle group, every other heartbeat gets replies. So no member is silent for `election_min`.
            proposer_heartbeat(r, others(r), not _rests(r) or r.now - <int64_t>r.round > _every(r) * 5 // 4)
            r.noticed = r.chosen
            r.notice_due = 0
            r.heartbeat_due = r.now + _every(r)
        leadership_tick(r)
        changes_tick(r)


cdef int64_t proposer_deadline(Replica *r) noexcept nogil:
    cdef int64_t due = 0x7FFFFFFFFFFFFFFF
    if r.expire_due != 0:
        due = r.expire_due
    if r.forward_due != 0 and r.forward_due < due:
        due = r.forward_due
    if r.settle_due != 0 and r.settle_due < due:
        due = r.settle_due
    if r.role == ROLE_LEADER:
        if r.heartbeat_due < due:
            due = r.heartbeat_due
        if r.notice_due != 0 and r.notice_due < due:
            due = r.notice_due
        if r.hand_to != 0 and r.hand_until < due:
            due = r.hand_until
        if r.ask_transfer_at != 0 and r.ask_transfer_at < due:
            due = r.ask_transfer_at
    return due


# ---- chunks of other nodes ----

cdef Origin *_origin(Replica *r, const Frame *frame) noexcept nogil:
    """Returns what this node has received from the sender of a FORWARD under its present ballot.

    A node may leave the group and return while its chunk is still open. So only the next ballot ends this record (rule 6).
    """
    cdef Origin *o = r.origins
    while o != NULL and not (o.node == frame.sender and o.inc_hi == frame.inc_hi and o.inc_lo == frame.inc_lo):
        o = o.next
    if o == NULL:
        o = <Origin *>xzalloc(sizeof(Origin))
        o.node, o.inc_hi, o.inc_lo = frame.sender, frame.inc_hi, frame.inc_lo
        o.next = r.origins
        r.origins = o
    return o


cdef bint _take(Origin *o, uint64_t seq) noexcept nogil:
    """Marks a chunk as received by this leader (rule 6). Returns False if the leader has received the chunk before, or
    if the chunk is so old that the leader cannot tell."""
    cdef uint64_t i, gap
    if seq > o.high:
        gap = seq - o.high
        if gap >= WINDOW_CHUNKS:
            memset(o.bits, 0, sizeof(o.bits))
        else:
            for i in range(o.high + 1, seq + 1):
                o.bits[(i % WINDOW_CHUNKS) // 64] &= ~(<uint64_t>1 << (i % 64))
        o.high = seq
    elif o.high - seq >= WINDOW_CHUNKS:
        return False
    i = <uint64_t>1 << (seq % 64)
    if o.bits[(seq % WINDOW_CHUNKS) // 64] & i:
        return False
    o.bits[(seq % WINDOW_CHUNKS) // 64] |= i
    return True


cdef inline bint _may_be_forwarded(const ChunkHead *head, const uint8_t *values) noexcept nogil:
    """False for a write set, which only the leader makes, and for a request that lacks its head or its values."""
    cdef uint32_t length
    if head.machine != REQUEST_ID:
        return head.machine != WRITE_SETS_ID
    memcpy(&length, values, 4)
    return length == sizeof(RequestHead) and head.count >= 2


cdef void proposer_forwarded(Replica *r, uint32_t index, const Frame *frame) noexcept nogil:
    cdef const uint8_t *data = <const uint8_t *>frame + sizeof(Frame)
    cdef Forward body
    cdef ChunkHead head
    cdef size_t at = sizeof(Forward), end = frame.length - sizeof(Frame)
    cdef Origin *o
    cdef uint64_t *refused
    cdef uint64_t queued
    cdef uint32_t count = 0, reason = SETTLE_NOT_AVAILABLE
    cdef Value *bytes
    if r.role == ROLE_LEADER:
        reason = SETTLE_FULL if proposer_crowded(r) else SETTLE_OVERLOADED
    memcpy(&body, data, sizeof(Forward))
    # Ignore a frame for another ballot: this node cannot tell whether it already queued the chunks under that ballot.
    if ballot_compare(&body.ballot, &r.ballot) != 0 or r.ballot.round == 0:
        return
    o = _origin(r, frame)
    if body.restart_count < o.restart_count:
        return
    if body.restart_count > o.restart_count:
        o.restart_count = body.restart_count
        o.high = 0
        memset(o.bits, 0, sizeof(o.bits))
    refused = <uint64_t *>xalloc(body.count * <size_t>8)
    while at < end:
        memcpy(&head, data + at, sizeof(ChunkHead))
        if (head.origin != frame.sender or head.restart_count != body.restart_count
                or head.incarnation_tag != incarnation_tag_of(frame.inc_lo)):
            r.counters.refused_frames += 1
            break
        if not _may_be_forwarded(&head, data + at + sizeof(ChunkHead)):
            r.counters.refused_frames += 1
            break
        if _take(o, head.seq):
            queued = r.queue_bytes + r.requests.bytes
            # An empty queue admits a chunk of any size, because the sender may have higher limits than this leader.
            if (r.role == ROLE_LEADER and reason != SETTLE_FULL
                    and (queued == 0 or queued + head.size <= r.options.queue_bytes)):
                bytes = value_new(VALUE_BATCH, head.count, <uint32_t>sizeof(ChunkHead) + head.size)
                memcpy(bytes.data, data + at, sizeof(ChunkHead) + head.size)
                requests_shift_deadline(bytes.data, r.now)
                _enqueue(r, bytes)
                value_unref(bytes)
            else:
                refused[count] = head.seq
                count += 1
        at += sizeof(ChunkHead) + head.size
    if count != 0:
        _refuse(r, index, body.restart_count, incarnation_tag_of(frame.inc_lo), reason, refused, count)
    free(refused)


cdef void proposer_forward_refused(Replica *r, const Frame *frame) noexcept nogil:
    cdef const uint8_t *data = <const uint8_t *>frame + sizeof(Frame)
    cdef ForwardRefused body
    cdef uint64_t seq
    cdef uint32_t i
    cdef Pending *p
    memcpy(&body, data, sizeof(ForwardRefused))
    if body.restart_count != r.restart_count or body.incarnation_tag != incarnation_tag_of(r.inc_lo):
        return
    for i in range(body.count):
        memcpy(&seq, data + sizeof(ForwardRefused) + i * <size_t>8, 8)
        p = pending_at(r, seq)
        if p == NULL or p.state != CHUNK_FORWARDED or ballot_compare(&p.ballot, &body.ballot) != 0:
            continue
        if body.reason != SETTLE_NOT_AVAILABLE:
            _settle(r, p, body.reason)
        else:
            # The chunk was certainly not proposed, so the next leader may get it.
            p.state = CHUNK_QUEUED
            if seq < r.pending_scan:
                r.pending_scan = seq
            if r.role == ROLE_LEADER:
                _enqueue(r, p.bytes)
