# cython: language_level=3
"""Shares of the leader's lease: each voter can read without a message (rule 96).

    a voter                                                                   the leader
    shares_ask notes the time t         |-- ASK_SHARE t ------------------->| it still holds its lease, at a later time
    it is a holder until t + lease      |<------ SHARE t; chosen below 42 --| it counts one lease from now
    shares_lease: `need` is 43          |<----------------------- ACCEPT 42 |
                                        |-- ACCEPTED 42 ------------------->| shares_wait: only now 42 may be chosen

**Why this is enough.** The leader held its lease after t. So its watermark, the *index* of the share, covered all chosen values,
and each later leader was elected after t. Until the share ends, this leader takes no value for chosen that the holder has not
accepted. A later leader cannot know who has a share, so for one lease it waits for all voters. A share ends with the promise of a
higher ballot, so one vote of each is enough, for the take-over.

All leaders must agree on the voters and on the length. So a holder stops before it accepts a change of either, and after the
change it needs a share with a higher index.

The clock is read before a step, and the thread may have been paused since. So `r.now` may be earlier than the sending of the
frame that the step handles. A time that must come after a frame is taken from a later reading.
"""
from libc.stdint cimport INT64_MAX, int64_t, uint32_t, uint64_t

from paxos.native.protocol._leadership cimport DRIFT_SHIFT, leadership_lease
from paxos.native.protocol._membership cimport membership_settled, remote_leader, votes
from paxos.native.protocol._replica cimport Holder, ROLE_LEADER, Replica, Slot, frame_begin, frame_end, slot_of
from paxos.native.protocol._types cimport (
    FRAME_ASK_SHARE, FRAME_SHARE, Frame, NO_ROW, ReadId, Share, VALUE_CHANGE, VALUE_LEADER, ballot_compare, bit,
    incarnation_tag_of, lease_length, voters_at,
)


cdef int64_t shares_lease(const Replica *r, uint64_t *need) noexcept nogil:
    cdef int64_t lease = lease_length(&r.members)
    cdef const Slot *s
    need[0] = r.chosen
    if r.role == ROLE_LEADER or not is_shared(r):
        return leadership_lease(r)
    if ballot_compare(&r.share_ballot, &r.promised) != 0 or r.share_index < max(r.members.as_of, r.members.leader_as_of):
        return 0
    if r.chosen < r.share_index:
        return 0                    # the leader has not waited for this node at those instances
    if not votes(r):
        return 0                    # it has lost its vote since it asked, and no leader waits for it
    # Instances are chosen in order, so the values behind a gap do not count.
    while (s := slot_of(<Replica *>r, need[0])) != NULL and ballot_compare(&s.ballot, &r.share_ballot) == 0:
        if s.value.kind in (VALUE_CHANGE, VALUE_LEADER):
            return 0
        need[0] += 1
    return r.share_from + lease - (lease >> DRIFT_SHIFT)


# ---- a voter ----

cdef Share *_begin_request(Replica *r, uint32_t leader) noexcept nogil:
    cdef Share *body = <Share *>frame_begin(r, FRAME_ASK_SHARE, bit(leader), 0, sizeof(Share))
    r.share_asked = max(r.now, r.share_asked + 1)
    body.request = ReadId(<uint64_t>r.share_asked, r.restart_count, incarnation_tag_of(r.inc_lo))
    return body


cdef void shares_ask(Replica *r, uint32_t leader) noexcept nogil:
    # Writes wait for a holder. So a node asks for no share while its disk hangs, or while it could not answer reads anyway.
    if votes(r) and r.may_lead and r.durable >= r.share_record and r.now - r.share_asked >= r.options.heartbeat // 2:
        r.share_record = r.logged
        _begin_request(r, leader).ballot = r.leader_ballot
        frame_end(r, NULL)


cdef void shares_give_back(Replica *r) noexcept nogil:
    if r.share_asked != 0 and remote_leader(r) != NO_ROW:
        _begin_request(r, remote_leader(r))
        frame_end(r, NULL)
        r.share_from, r.share_index = r.share_asked, 0


cdef void shares_take(Replica *r, const Frame *frame, const Share *body) noexcept nogil:
    if (<uint64_t>r.share_from < body.request.token <= <uint64_t>r.share_asked and body.request.restart_count == r.restart_count
            and body.request.incarnation_tag == incarnation_tag_of(r.inc_lo)):
        r.share_from, r.share_index, r.share_ballot = <int64_t>body.request.token, frame.chosen, body.ballot


# ---- the leader ----

cdef inline bint _is_later(const ReadId *request, const ReadId *other) noexcept nogil:
    if request.incarnation_tag != other.incarnation_tag:
        return True
    return request.token > other.token if request.restart_count == other.restart_count else request.restart_count > other.restart_count


cdef void shares_asked(Replica *r, uint32_t index, const Share *body) noexcept nogil:
    cdef Holder *holder = &r.holders[index]
    if r.role != ROLE_LEADER or not is_shared(r) or not _is_later(&body.request, &holder.request):
        return                      # a late frame must not give back a newer share
    if body.ballot.round == 0:
        holder.request, holder.since = body.request, 0
        r.asking &= ~bit(index)
    elif not r.asking & bit(index) or r.known[index] >= holder.end:     # else a distant voter would never reach `end`
        holder.request, holder.arrived, holder.end = body.request, r.now, r.next_instance
        r.asking |= bit(index)


cdef uint32_t shares_due(Replica *r) noexcept nogil:
    cdef uint32_t i, due = 0
    for i in range(r.members.count):
        if r.now - r.holders[i].arrived > lease_length(&r.members) // 2:
            r.asking &= ~bit(i)     # it may have stalled the writes since, and would stall them again
        elif r.now > r.holders[i].arrived and r.known[i] >= r.holders[i].end:       # a voter that lags gets no share
            due |= bit(i)
    due &= r.asking
    if due and is_shared(r) and r.now < leadership_lease(r) and r.chosen > r.takeover_end and r.chosen >= membership_settled(r):
        return due
    return 0


cdef void shares_give(Replica *r, uint32_t index) noexcept nogil:
    cdef Share *body = <Share *>frame_begin(r, FRAME_SHARE, bit(index), 0, sizeof(Share))
    body.ballot, body.request = r.ballot, r.holders[index].request
    frame_end(r, NULL)
    r.holders[index].since = r.now
    r.asking &= ~bit(index)


cdef int64_t shares_wait(Replica *r, const Slot *s) noexcept nogil:
    cdef uint32_t i, missing = voters_at(&r.members, s.instance) & ~s.acks & ~bit(r.self)
    cdef int64_t since = 0
    if not votes(r):
        return INT64_MAX            # a newer table has arrived, which does not name the voters of `s`. This leader steps down
    if r.inherited_at <= r.quorum_at:
        r.inherited_at = r.now
    for i in range(r.members.count):
        if not missing & bit(i) or r.members.since[i] > s.instance:
            continue
        since = max(since, r.holders[i].since)
        # Only the last leader in the log can have given shares for this instance. It has none itself, so its death costs no
        # second lease.
        if s.instance <= r.takeover_end and r.members.members[i].node != r.members.leader:
            since = max(since, r.inherited_at)
    return since + lease_length(&r.members) if since else 0


cdef int64_t shares_deadline(Replica *r) noexcept nogil:
    cdef const Slot *s = slot_of(r, r.chosen)
    cdef uint32_t i
    for i in range(r.members.count):
        if r.asking & bit(i) and r.holders[i].arrived == r.now:
            return r.now + 1
    return shares_wait(r, s) if s != NULL and s.chosen else INT64_MAX
