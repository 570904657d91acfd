# cython: language_level=3
"""Learner: finds out which values are chosen, in the order of their instances, and fetches missing values.

**The watermark** is the number `chosen`. If it is n, this node knows the chosen values of instances 0 to n - 1. The
watermark rises in these cases:

- This node is the leader, and a quorum has accepted its value (`slot.chosen`). So must each voter with a share of the lease.
- The leader gives notice that the next instance is chosen, and this node has accepted a value there. This node must
  have accepted the value under the ballot of the notice or a higher one (rule 5). ACCEPT and HEARTBEAT contain notices.
- Another node sends the chosen value (LEARNED).
- A checkpoint is installed. The checkpoint also contains the membership and all other state that the skipped values
  would have changed.

The chain checksum covers all values below the watermark (rule 19). It changes each time the watermark rises.

**Catching up.** Every frame contains the watermark of its sender. A node that receives a higher watermark than its own
asks for the missing values (LEARN). It sends one request at a time. If a member does not answer, the node asks other
members for a while. If a member has deleted the values, EFFECT_BEHIND tells the host, and the host fetches a
checkpoint.

A *chunk* is the values of one proposal; a batch consists of chunks (see _proposer). A *receipt* is the chunk that stands for a
request in a write set (see _requests). The timers use `slack`, which is three round trips to a member.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from paxos.native.protocol._codec cimport chain_next, out_effect, value_copy, value_head
from paxos.native.protocol._leadership cimport leadership_chosen, leadership_logged
from paxos.native.protocol._lease_shares cimport is_shared, shares_wait
from paxos.native.protocol._links cimport LANE_BULK, LANE_DATA
from paxos.native.protocol._membership cimport (
    membership_advance, membership_chosen, membership_index, membership_install, membership_read,
    membership_size, membership_write, votes,
)
from paxos.native.protocol._replica cimport (
    CHUNK_FREE, Pending, ROLE_LEADER, Replica, Slot, answer_time, arriving, draw, frame_begin, frame_end, invariant, others,
    pending_at, record_add, slack, slack_of_voters, slot_free, slot_of, slot_take,
)
from paxos.native.protocol._batch_timestamps cimport STAMP_BYTES, stamp_at
from paxos.native.protocol._types cimport (
    ALPHA, Ballot, ChunkHead, EFFECT_BEHIND, EFFECT_CHOSEN, EFFECT_DIVERGED, EFFECT_INSTALLED, EFFECT_READ, Effect,
    FRAME_LEARN, FRAME_LOG_TRUNCATED, Frame, INSTANCE_MAX, Learn, Learned, LogTruncated, Membership, NO_ROW,
    RECEIPT_KIND, RECORD_BASE, RECORD_LEARN, RECORD_WATERMARK, RING_INSTANCES, Receipt, RecordBase, RecordLearn,
    RecordWatermark, VALUE_BATCH, VALUE_CHANGE, VALUE_LEADER, Value, ValueHead, WRITE_SETS_ID, ballot_compare, bit,
    incarnation_tag_of, is_quorum, value_ref, value_unref,
)

cdef enum:
    NEAR_NS = 3000000               # up to this slack in ns, sending a Learn is quicker than waiting for the leader's next notice
    SHORT_VALUE_BYTES = 4096        # sending a Learn instead of waiting for the notice pays off only up to this value size
    LEARN_BYTES = 1048576           # largest number of bytes that one LEARN asks for


cdef void _settle_chunks(Replica *r, const Value *value) noexcept nogil:
    """Finds the chunks of this process in a chosen value, and marks them as chosen. The host also gets the value, and
    reports the results to the callers.

    The value may also contain chunks of other nodes, and callers on these nodes wait for the results. So a leader tells
    the other nodes at once that the value is chosen, and does not wait for the next Accept.
    """
    cdef size_t at = 0
    cdef uint32_t member_index
    cdef ChunkHead head
    cdef Pending *p
    while at < value.size:
        memcpy(&head, value.data + at, sizeof(ChunkHead))
        at += sizeof(ChunkHead) + head.size
        if (head.origin == r.options.node and head.restart_count == r.restart_count
                and head.incarnation_tag == incarnation_tag_of(r.inc_lo)):
            p = pending_at(r, head.seq)
            if p != NULL:
                value_unref(p.bytes)
                p.bytes = NULL
                p.state = CHUNK_FREE
                p.chosen = r.chosen + 1         # the instance plus 1, because 0 means "not chosen"
        elif r.role == ROLE_LEADER and head.origin != 0:        # no caller waits for a timestamp
            r.notice_due = r.now
            member_index = membership_index(&r.members, head.origin)
            r.awaiting |= bit(member_index) if member_index != NO_ROW else 0


cdef void learner_watermark(Replica *r) noexcept nogil:
    cdef RecordWatermark *record = <RecordWatermark *>record_add(r, RECORD_WATERMARK, 0, sizeof(RecordWatermark), NULL)
    record.chosen = r.chosen
    record.chain = r.chain


cdef uint64_t _submitted_count(const Value *value) noexcept nogil:
    """Returns the number of values that nodes have submitted. Use it only for metrics: a value can imitate a timestamp.

    Timestamps and write sets do not count. A receipt counts as the values of its request.
    """
    cdef uint64_t count = value.count - (value.size >= STAMP_BYTES and stamp_at(value, value.size - STAMP_BYTES))
    cdef uint64_t of_write_sets = 0
    cdef size_t at = 0
    cdef ChunkHead head
    cdef Receipt receipt
    while value.kind == VALUE_BATCH and at < value.size:
        memcpy(&head, value.data + at, sizeof(ChunkHead))
        if head.machine < WRITE_SETS_ID:
            break                   # a group with values of bytes has no write sets
        if head.machine == WRITE_SETS_ID:
            of_write_sets += head.count
            if sizeof(ChunkHead) + head.size == sizeof(Receipt):
                memcpy(&receipt, value.data + at, sizeof(Receipt))
                count += receipt.values if receipt.kind == RECEIPT_KIND else 0
        at += sizeof(ChunkHead) + head.size
    return count - min(count, of_write_sets)


cdef void _advance(Replica *r, Slot *s) noexcept nogil:
    """Raises the watermark by one. Slot `s` holds the chosen value of the next instance."""
    cdef Value *value = s.value
    cdef Effect *e = out_effect(&r.out, EFFECT_CHOSEN)
    r.chain = chain_next(r.chain, r.chosen, value)
    e.instance = r.chosen
    e.after = r.chain               # in this effect, `after` carries the chain checksum
    e.value = value_ref(value)
    if value.kind == VALUE_CHANGE:
        membership_chosen(r, r.chosen, value)
    elif value.kind == VALUE_LEADER:
        leadership_chosen(r, r.chosen, value)
    r.counters.chosen_values += _submitted_count(value)
    slot_free(s)
    r.chosen += 1
    membership_advance(r)


cdef void _choose(Replica *r, Slot *s) noexcept nogil:
    """Handles the chosen value of the next instance in normal operation, as opposed to recovery."""
    cdef uint64_t count
    if s.value.kind == VALUE_BATCH:
        _settle_chunks(r, s.value)
    if s.own:
        count = _submitted_count(s.value)
        r.counters.rounds += s.rounds * count
        r.counters.proposed_values += count
    _advance(r, s)
    if r.lease_logged != r.members.lease:
        # The log must contain the length of leases before this node grants a lease (rule 21).
        learner_watermark(r)
        leadership_logged(r)
    elif r.members.as_of == r.chosen:
        # The log must contain a watermark after each change of the membership: see _membership.
        learner_watermark(r)


cdef void learner_advance(Replica *r) noexcept nogil:
    cdef Slot *s = slot_of(r, r.chosen)
    cdef uint32_t durable_votes
    while s != NULL and s.chosen and not (is_shared(r) and r.now < shares_wait(r, s)):
        durable_votes = s.acks if s.record <= r.durable else s.acks & ~bit(r.self)
        invariant(r, "chosen-by-quorum", is_quorum(&r.members, r.chosen, durable_votes))
        _choose(r, s)
        s = slot_of(r, r.chosen)


cdef inline bint _is_buffered(const Slot *s, const Ballot *ballot) noexcept nogil:
    """Whether a slot holds the value proposed under `ballot`, buffered without a vote. See _buffer in _acceptor."""
    return s != NULL and s.value == NULL and s.report_value != NULL and ballot_compare(&s.report_ballot, ballot) == 0


cdef void learner_notice(Replica *r, const Ballot *ballot, uint64_t own_from, uint64_t chosen) noexcept nogil:
    cdef Slot *s
    while r.chosen < chosen and r.chosen >= own_from:
        s = slot_of(r, r.chosen)
        # On a full disk, do not log buffered values: the host checked the space only for the notice, and a checkpoint needs the
        # remaining space.
        if _is_buffered(s, ballot) and not r.disk_full:
            _fetched(r, s.report_value)
            continue
        if s == NULL or s.ballot.round == 0 or ballot_compare(&s.ballot, ballot) < 0:
            return
        _choose(r, s)


cdef void learner_observe(Replica *r, uint32_t index, const Frame *frame) noexcept nogil:
    """Stores the sender's watermark. Notifies the host if both nodes have the same watermark but different chain checksums."""
    cdef Effect *e
    r.known[index] = frame.chosen
    if frame.chosen > r.reported_chosen or (frame.chosen == r.reported_chosen and frame.chosen > r.chosen and not r.learning):
        r.reported_chosen = frame.chosen
        r.reported_by = index
    if frame.chosen == r.chosen and frame.chain != r.chain and not r.diverged:
        r.diverged = True
        e = out_effect(&r.out, EFFECT_DIVERGED)
        e.instance = r.chosen
        e.code = frame.sender


cdef void learner_serve(Replica *r, uint32_t index, const Learn *body) noexcept nogil:
    cdef Effect *e
    cdef LogTruncated *truncated
    if body.end <= body.first:
        return
    if body.first >= r.chosen:
        # This node does not know these instances yet. It will answer when it knows them.
        r.expecting |= bit(index)
        r.expected[index] = body[0]
        return
    r.expecting &= ~bit(index)
    if body.first < r.first_instance:
        truncated = <LogTruncated *>frame_begin(r, FRAME_LOG_TRUNCATED, bit(index), 0, sizeof(LogTruncated))
        truncated.asked = body.first
        truncated.first_instance = r.first_instance
        frame_end(r, NULL)
        return
    e = out_effect(&r.out, EFFECT_READ)
    e.peers = bit(index)
    e.instance = body.first
    e.end = body.end if body.end < r.chosen else r.chosen
    e.after = body.max_bytes        # in this effect, `after` carries the size limit


cdef void learner_serve_expected(Replica *r) noexcept nogil:
    cdef uint32_t i
    for i in range(r.members.count):
        if r.expecting & bit(i) and r.expected[i].first < r.chosen:
            learner_serve(r, i, &r.expected[i])


cdef void learner_log_truncated(Replica *r, uint32_t index, const LogTruncated *body) noexcept nogil:
    """Handles a member's reply that it has deleted the requested instances. If this node still needs them, it asks another
    member. If no member has the instances, this node notifies the host, which may fetch a checkpoint."""
    cdef Effect *e
    cdef uint32_t next
    r.first_instances[index] = body.first_instance
    if body.asked != r.chosen or body.first_instance <= r.chosen:
        return
    next = _source(r)
    if _eligible(r) & bit(next) and r.first_instances[next] <= r.chosen:
        r.learning = False          # learner_ask now asks this member
        return
    e = out_effect(&r.out, EFFECT_BEHIND)
    e.code = r.members.members[index].node
    e.instance = body.first_instance


cdef void _fetched(Replica *r, Value *value) noexcept nogil:
    """Handles the chosen value of the next instance, which another node has sent."""
    cdef RecordLearn *record = <RecordLearn *>record_add(r, RECORD_LEARN, r.chosen, sizeof(RecordLearn), value)
    cdef Slot *s = slot_take(r, r.chosen)
    record.chosen = r.chosen
    record.chain = r.chain
    value_head(&record.value, value)
    value_unref(s.value)
    s.value = value_ref(value)
    s.own = False
    _choose(r, s)
    # A leader that fetches a value does not know under which ballot the value was chosen. That ballot may be higher
    # than the leader's own, and the fetched value may differ from the value that the leader proposed. So the leader's
    # notices must not cover this instance (rule 5).
    if r.own_from < r.chosen:
        r.own_from = r.chosen


cdef void learner_learned(Replica *r, const Frame *frame) noexcept nogil:
    cdef const uint8_t *data = <const uint8_t *>frame + sizeof(Frame)
    cdef Learned body
    cdef ValueHead head
    cdef size_t at = sizeof(Learned)
    cdef uint32_t i
    cdef uint64_t before = r.chosen
    cdef Value *value
    memcpy(&body, data, sizeof(Learned))
    # A correct node sends only values below its own watermark.
    if body.first > frame.chosen or body.count > frame.chosen - body.first:
        r.counters.refused_frames += 1
        return
    for i in range(body.count):
        memcpy(&head, data + at, sizeof(ValueHead))
        at += sizeof(ValueHead)
        if body.first + i == r.chosen:
            value = value_copy(&head, data + at)
            _fetched(r, value)
            value_unref(value)
        at += head.size
    if r.chosen == before:
        # This frame brought no new values, so this node still waits for the answer to its last Learn.
        return
    learner_advance(r)
    r.learning = False


cdef inline uint32_t _eligible(const Replica *r) noexcept nogil:
    """Returns the bits of the members that may answer a Learn."""
    return others(r) & ~r.down & ~r.shunned


cdef uint32_t _source(const Replica *r) noexcept nogil:
    """Returns the member to ask for missing values. A node without a vote prefers the members in its option `follow`. If this
    node lacks many instances, it asks the leader only if no other member can send the values."""
    cdef uint32_t i, k, best = NO_ROW
    cdef uint32_t eligible = _eligible(r)
    for i in range(r.options.follow_count if not votes(r) else 0):
        k = membership_index(&r.members, r.options.follow[i])
        if eligible & bit(k) and r.first_instances[k] <= r.chosen:
            return k
    for i in range(r.members.count):
        if (i != r.reported_by and eligible & bit(i) and r.first_instances[i] <= r.chosen
                and (best == NO_ROW or r.known[i] > r.known[best])):
            best = i
    if best == NO_ROW:
        return r.reported_by
    if not eligible & bit(r.reported_by) or r.first_instances[r.reported_by] > r.chosen:
        return best
    if (r.reported_chosen > r.chosen + RING_INSTANCES and r.members.members[r.reported_by].node == r.leader
            and r.known[best] > r.chosen + RING_INSTANCES):
        return best
    return r.reported_by


cdef void _send_learn(Replica *r, uint32_t index, uint64_t end) noexcept nogil:
    cdef Learn *body
    r.learn_peer = index
    body = <Learn *>frame_begin(r, FRAME_LEARN, bit(index), 0, sizeof(Learn))
    body.first = r.chosen
    body.end = end
    body.max_bytes = LEARN_BYTES
    frame_end(r, NULL)


cdef void learner_wonder(Replica *r) noexcept nogil:
    """Asks the next member for any chosen values. A node that cannot start an election does this while it has no leader."""
    if not r.learning and others(r):
        _send_learn(r, _after(r, r.learn_peer), 0xFFFFFFFFFFFFFFFF)


cdef bint _awaits_notice(Replica *r, uint32_t leader) noexcept nogil:
    """Whether this node has already accepted the next value, and should wait for the leader's notice instead of fetching it. The
    answer to a read may reveal a new watermark just before the notice arrives."""
    cdef const Slot *s = slot_of(r, r.chosen)
    cdef int64_t distance = slack(r, leader)
    return (distance != 0 and s != NULL and ballot_compare(&s.ballot, &r.leader_ballot) == 0 and r.leader_chosen <= r.chosen
            and (distance > NEAR_NS or s.value.size > SHORT_VALUE_BYTES) and r.now - r.gap_at < answer_time(r, leader))


cdef bint _awaits_accept(Replica *r) noexcept nogil:
    """Whether to delay fetching, because a new watermark may have overtaken the Accept that carries the chosen value. After the
    Accept arrives, this node also waits for the leader's next notice."""
    cdef uint32_t leader = membership_index(&r.members, r.leader)
    # The previous gap is closed, so record the end of the new gap, and when this node noticed it.
    if r.chosen >= r.gap_end:
        r.gap_end, r.gap_at = r.reported_chosen, r.now
    # Data that the leader had queued by then is still arriving, and may contain the Accept. So extend the wait.
    if r.leader != 0 and votes(r) and arriving(r, leader, LANE_DATA, r.gap_at):
        r.accept_from = r.leader
        r.accept_until = r.now + r.options.resend + 2 * r.leader_every + slack(r, leader)
    return (r.now < r.accept_until and r.leader == r.accept_from) or (r.leader != 0 and _awaits_notice(r, leader))


cdef uint64_t _end_of_gap(Replica *r) noexcept nogil:
    """Returns where fetching can stop: at a long run of buffered values. Skipping a short run is not worth a round trip."""
    cdef uint64_t i, run = 0
    for i in range(r.chosen + ALPHA, min(r.reported_chosen, r.chosen + r.slot_capacity)):
        run = run + 1 if r.leader != 0 and _is_buffered(slot_of(r, i), &r.leader_ballot) else 0
        if run == ALPHA:
            return i + 1 - run
    return r.reported_chosen


cdef void learner_ask(Replica *r) noexcept nogil:
    if r.shunned and r.now >= r.shunned_until:
        r.shunned = 0
    if r.chosen >= r.learn_end:
        r.learning = False          # the leader's notices have made the answer to the last Learn unnecessary
    if r.learning:
        # Recompute the deadline: after a pause or a partition, the measured round trip is briefly far too long.
        r.learn_deadline = min(r.learn_deadline, r.now + answer_time(r, r.learn_peer) + r.options.resend // 4)
    if r.learning or r.reported_chosen <= r.chosen or _awaits_accept(r):
        return
    r.learning = True
    r.learn_end = _end_of_gap(r)
    _send_learn(r, _source(r), r.learn_end)
    r.learn_deadline = r.answer_at = r.now + answer_time(r, r.learn_peer) + draw(r, 0, r.options.resend // 4)


cdef uint32_t _after(const Replica *r, uint32_t index) noexcept nogil:
    """Returns the next member after `index`. Prefers members that have answered recently. Returns `index` if there is
    no other member."""
    cdef uint32_t i, k
    cdef uint32_t among = others(r) & ~r.shunned if others(r) & ~r.shunned else others(r)
    for i in range(1, r.members.count + 1):
        k = (index + i) % r.members.count
        if among & bit(k):
            return k
    return index


cdef void learner_tick(Replica *r) noexcept nogil:
    if not r.learning or r.now < r.learn_deadline:
        return
    if arriving(r, r.learn_peer, LANE_BULK, r.answer_at):
        r.learn_deadline = r.now + r.options.resend
        return
    # The member has not answered, so this node asks the next one.
    r.learning = False
    r.shunned |= bit(r.learn_peer)
    r.shunned_until = r.now + (r.options.election_max + slack_of_voters(r)) * 4
    if r.reported_chosen > r.chosen:
        r.reported_by = _after(r, r.learn_peer)
        learner_ask(r)


cdef int learner_restore(Replica *r, uint64_t chosen, uint32_t chain) noexcept nogil:
    cdef Slot *s
    if r.before_base and chosen < r.first_instance:
        return 0                    # this record is older than the newest RECORD_BASE
    if chosen < r.chosen:
        return -1
    while r.chosen < chosen:
        s = slot_of(r, r.chosen)
        if s == NULL or s.value == NULL:
            return -1
        _advance(r, s)
    return 0 if r.chain == chain else -1


cdef int learner_restore_value(Replica *r, uint64_t instance, Value *value) noexcept nogil:
    cdef Slot *s
    if r.before_base and instance < r.first_instance:
        return 0
    if instance != r.chosen:
        return -1
    s = slot_take(r, instance)
    value_unref(s.value)
    s.value = value_ref(value)
    _advance(r, s)
    return 0


# ---- where the log begins ----

cdef void learner_install(Replica *r, uint64_t instance, uint32_t chain, const Membership *members) noexcept nogil:
    """Discards the slots of all instances that the checkpoint covers. Keeps accepted values from `instance` on (rule 15)."""
    cdef Effect *e
    cdef Slot *s
    cdef uint64_t i
    invariant(r, "watermark-never-falls", instance >= r.chosen)
    for i in range(r.chosen, min(instance, r.chosen + r.slot_capacity)):
        s = slot_of(r, i)
        if s != NULL:
            slot_free(s)
    r.chosen = instance
    r.chain = chain
    e = out_effect(&r.out, EFFECT_INSTALLED)
    e.instance = instance
    e.after = chain
    membership_install(r, members)
    membership_advance(r)
    r.learning = False


cdef void learner_base(Replica *r, uint64_t first, uint32_t chain) noexcept nogil:
    """Logs a RECORD_BASE. This record repeats everything that this node still needs from the log below `first`, so that
    this part of the log can be deleted (rule 15)."""
    cdef RecordBase *record = <RecordBase *>record_add(
        r, RECORD_BASE, first, sizeof(RecordBase) + membership_size(&r.members), NULL)
    invariant(r, "log-keeps-open-instances", first <= r.chosen)
    record.promised = r.promised
    record.chain = chain
    record.was_member = r.was_member
    membership_write(&r.members, <uint8_t *>record + sizeof(RecordBase))
    r.first_instance = first
    leadership_logged(r)


cdef bint _same_nodes(const Membership *a, const Membership *b) noexcept nogil:
    cdef uint32_t i
    for i in range(a.count):
        if a.members[i].node != b.members[i].node:
            return False
    return a.count == b.count


cdef int learner_restore_base(Replica *r, uint64_t first, const uint8_t *body, uint32_t size) noexcept nogil:
    cdef RecordBase base
    cdef Membership members
    if size < sizeof(RecordBase) or first > INSTANCE_MAX:       # the watermark must not wrap around (rule 32)
        return -1
    memcpy(&base, body, sizeof(RecordBase))
    members = r.members
    if base.was_member > 1 or membership_read(&members, body + sizeof(RecordBase), size - sizeof(RecordBase)) != 0:
        return -1
    if members.version == 0 and not _same_nodes(&members, &r.members):
        # Until the first change, the members must be the first members. Otherwise the record belongs to another cluster.
        return -1
    if members.alpha:               # the replica of a group is made before this record is read
        r.alpha = r.members.alpha = members.alpha
    membership_install(r, &members)
    r.was_member = r.was_member or base.was_member
    r.promised = base.promised
    r.chosen = first
    r.chain = base.chain
    r.first_instance = first
    r.before_base = True
    membership_advance(r)
    return 0
