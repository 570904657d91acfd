# cython: language_level=3
"""Functions that all roles use: for slots, frames, log records and random numbers. They only carry out what the roles
decide."""
cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.protocol._codec cimport crc32c, crc_with_value, out_effect, out_head, value_head
from paxos.native.protocol._links cimport DELAY_MAX_NS, link_crowded, link_sending
from paxos.native.protocol._types cimport (
    Ballot, WINDOW_CHUNKS, EFFECT_LOG, EFFECT_LEADER, EFFECT_SEND, Effect, FRAME_HEARTBEAT, FRAME_LEARN, FRAME_LEARNED,
    FRAME_LOG_TRUNCATED, FRAME_MAGIC, FRAME_PREPARE, FRAME_REJECT, Frame, RECORD_ACCEPT, RECORD_PROMISE, RING_INSTANCES,
    RecordAccept, RecordPromise, Reject, Value, WIRE_VERSION, ballot_compare, bit, value_ref, value_unref, xzalloc,
)


cdef Slot *slot_take(Replica *r, uint64_t instance) noexcept nogil:
    cdef Slot *old = r.slots
    cdef Slot *s
    cdef uint64_t i, old_capacity = r.slot_capacity
    invariant(r, "chosen-slot-never-changes", instance >= r.chosen)
    while instance - r.chosen >= r.slot_capacity and r.slot_capacity < RING_INSTANCES:
        r.slot_capacity *= 2
    if r.slot_capacity != old_capacity:
        r.slots = <Slot *>xzalloc(r.slot_capacity * sizeof(Slot))
        for i in range(old_capacity):
            if old[i].used:
                r.slots[old[i].instance & (r.slot_capacity - 1)] = old[i]
        free(old)
    s = &r.slots[instance & (r.slot_capacity - 1)]
    if not s.used or s.instance != instance:
        invariant(r, "open-slot-is-kept", not s.used or s.instance < r.chosen)
        slot_free(s)
        s.used = True
        s.instance = instance
    return s


cdef void slot_free(Slot *s) noexcept nogil:
    value_unref(s.value)
    value_unref(s.report_value)
    memset(s, 0, sizeof(Slot))


cdef void origins_free(Replica *r) noexcept nogil:
    cdef Origin *first
    while r.origins != NULL:
        first = r.origins
        r.origins = first.next
        free(first)


cdef Pending *pending_take(Replica *r, uint64_t seq) noexcept nogil:
    cdef Pending *old
    cdef Pending *p = &r.pending[seq & (r.pending_capacity - 1)]
    cdef uint64_t i
    while (p.state != CHUNK_FREE or p.chosen > r.delivered) and r.pending_capacity < WINDOW_CHUNKS:
        old = r.pending
        r.pending_capacity *= 2
        r.pending = <Pending *>xzalloc(r.pending_capacity * sizeof(Pending))
        for i in range(r.pending_capacity // 2):
            if old[i].seq != 0:
                r.pending[old[i].seq & (r.pending_capacity - 1)] = old[i]
        free(old)
        p = &r.pending[seq & (r.pending_capacity - 1)]
    return p


@cython.overflowcheck(False)     # the multiplication must be allowed to overflow
cdef int64_t draw(Replica *r, int64_t low, int64_t high) noexcept nogil:
    """Returns a random number from `low` to `high` - 1 (xorshift64*). The host sets the seed, so a simulation can be
    repeated."""
    r.random ^= r.random >> 12
    r.random ^= r.random << 25
    r.random ^= r.random >> 27
    if high <= low:
        return low
    return low + <int64_t>((r.random * <uint64_t>0x2545F4914F6CDD1D >> 16) % <uint64_t>(high - low))


cdef uint32_t others(const Replica *r) noexcept nogil:
    return r.members.present & ~bit(r.self)


cdef int64_t answer_time(const Replica *r, uint32_t index) noexcept nogil:
    return r.options.resend + 2 * (slack(r, index) + link_to(r, index).log_write)


cdef int64_t slack_of_voters(const Replica *r) noexcept nogil:
    cdef uint32_t i, voters = (r.members.voters | r.members.before) & others(r) & ~r.down
    cdef int64_t most = 0
    for i in range(r.members.count):
        if voters & bit(i):
            most = max(most, slack(r, i))
    return most


cdef bint _delayed(const Replica *r, uint32_t index) noexcept nogil:
    """Whether congestion delays the frames from a member, or the heartbeats to that member."""
    cdef const LinkState *link = link_to(r, index)
    return link_crowded(link, r.now, r.options.election_min) or (
        r.role == ROLE_LEADER and link_sending(link, r.now - r.options.election_min // 2) and moving(r, index))


cdef bint contact_within(const Replica *r, uint32_t index, int64_t last_contact, int64_t timeout) noexcept nogil:
    cdef int64_t overdue = r.now - last_contact - timeout - slack(r, index)
    return overdue < 0 or (overdue < DELAY_MAX_NS and not r.down & bit(index) and _delayed(r, index))


cdef bint moving(const Replica *r, uint32_t index) noexcept nogil:
    return not r.down & bit(index) and r.now - link_to(r, index).data_at < r.options.election_max + 2 * slack(r, index)


cdef bint arriving(const Replica *r, uint32_t index, int lane, int64_t queued_by) noexcept nogil:
    cdef const LinkState *link = link_to(r, index)
    return link.backlog[lane] and queued_by >= link.arrived_until[lane] and moving(r, index)


cdef void *frame_begin(Replica *r, uint8_t type, uint32_t peers, uint64_t after, size_t body) noexcept nogil:
    cdef Effect *e = out_effect(&r.out, EFFECT_SEND)
    cdef Frame *frame = <Frame *>out_head(&r.out, e, sizeof(Frame) + body)
    if FRAME_PREPARE <= type <= FRAME_HEARTBEAT:        # the frames of phases 1 and 2
        invariant(r, "frame-waits-for-promise", after >= r.promise_record)
    # A node that is not a member may only ask for chosen values and send chosen values. Members ignore all other frames
    # from such a node.
    if not r.outsider or type == FRAME_LEARN or type == FRAME_LEARNED or type == FRAME_LOG_TRUNCATED:
        e.peers = peers
    e.after = after
    frame.magic = FRAME_MAGIC
    frame.version = WIRE_VERSION
    frame.type = type
    frame.group = r.options.group
    frame.sender = r.options.node
    frame.cluster_token = r.cluster_token
    frame.inc_hi = r.inc_hi
    frame.inc_lo = r.inc_lo
    frame.chosen = r.chosen
    frame.chain = r.chain
    return <uint8_t *>frame + sizeof(Frame)


cdef void frame_end(Replica *r, Value *value) noexcept nogil:
    cdef Effect *e = &r.out.effects[r.out.count - 1]
    cdef Frame *frame = <Frame *>(r.out.arena + e.head)
    frame.length = e.head_size + (value.size if value != NULL else 0)
    frame.crc = crc32c(0, <uint8_t *>frame + 12, e.head_size - 12)
    if value != NULL:
        e.value = value_ref(value)
        frame.crc = crc_with_value(frame.crc, value)


cdef void *record_add(Replica *r, uint8_t type, uint64_t instance, size_t body, Value *value) noexcept nogil:
    cdef Effect *e = out_effect(&r.out, EFFECT_LOG)
    r.logged += 1
    e.code = type
    e.instance = instance
    e.after = r.logged
    e.value = value_ref(value)
    return out_head(&r.out, e, body)


cdef void send_reject(Replica *r, uint32_t index, const Ballot *ballot) noexcept nogil:
    """Refuses a ballot that is too low. The frame contains the ballot that this node has promised. So the frame is sent
    only after the promise is durable (rule 2)."""
    cdef Reject *body = <Reject *>frame_begin(r, FRAME_REJECT, bit(index), r.promise_record, sizeof(Reject))
    body.ballot = ballot[0]
    body.promised = r.promised
    frame_end(r, NULL)


cdef void set_leader(Replica *r, uint32_t node, const Ballot *ballot, bint settled) noexcept nogil:
    """Stores which node this replica regards as the leader. Tells the host if the leader has changed."""
    cdef Effect *e
    if r.leader == node and ballot_compare(&r.leader_ballot, ballot) == 0 and r.leader_settled == settled:
        return
    r.leader = node
    r.leader_ballot = ballot[0]
    r.leader_settled = settled
    e = out_effect(&r.out, EFFECT_LEADER)
    e.code = node
    e.instance = ballot.round
    e.end = settled


cdef inline void _check_voter(Replica *r) noexcept nogil:
    invariant(r, "new-voter-learns-first", not r.outsider and r.chosen >= r.members.since[r.self])


cdef void promise_here(Replica *r, const Ballot *ballot) noexcept nogil:
    """Promises a higher ballot and logs the promise. Frames that mention this promise are sent only after the log
    record is durable (rule 1)."""
    cdef RecordPromise *record = <RecordPromise *>record_add(r, RECORD_PROMISE, 0, sizeof(RecordPromise), NULL)
    _check_voter(r)
    invariant(r, "promise-never-falls", ballot_compare(ballot, &r.promised) > 0)
    record.ballot = ballot[0]
    r.promised = ballot[0]
    r.promise_record = r.logged


cdef void accept_here(Replica *r, Slot *s, const Ballot *ballot, Value *value) noexcept nogil:
    """Accepts a value and logs the acceptance. The ballot must not be lower than the promised ballot.

    The log record of the acceptance also counts as a promise of the ballot. So the promise needs no record of its own
    (rule 1). The record also contains the watermark (rule 23).
    """
    cdef RecordAccept *record
    cdef int order = ballot_compare(ballot, &r.promised)
    _check_voter(r)
    invariant(r, "vote-keeps-promise", order >= 0)
    invariant(r, "one-vote-per-ballot", ballot_compare(ballot, &s.ballot) > 0)
    invariant(r, "voters-are-known", s.instance - r.chosen < r.alpha and not r.chosen < r.members.in_force <= s.instance)
    value_ref(value)
    value_unref(s.value)
    s.value = value
    s.ballot = ballot[0]
    s.own = False
    s.acks = 0
    record = <RecordAccept *>record_add(r, RECORD_ACCEPT, s.instance, sizeof(RecordAccept), value)
    record.ballot = ballot[0]
    record.chosen = r.chosen
    record.chain = r.chain
    value_head(&record.value, value)
    s.record = r.logged
    if order > 0:
        r.promised = ballot[0]
        r.promise_record = r.logged
