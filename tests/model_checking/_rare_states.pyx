# cython: language_level=3
"""Names the precondition of each safety rule of the core, and counts how often simulations reach it.

A rule that no run has needed is untested, however many runs have passed. So the long runs fail if a count is 0. FoundationDB
calls such counters "code probes", and Antithesis "sometimes assertions".

The conditions are stated here, outside the core. So a release contains none of them, and a mutant cannot hide its own state.
"""
from collections import Counter

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from paxos.native.protocol._leadership cimport leadership_lease
from paxos.native.protocol._membership cimport membership_covers, membership_has, membership_index, votes
from paxos.native.protocol._replica cimport Origin, ROLE_LEADER, ROLE_PREPARING, Replica, Slot, slot_of
from paxos.native.protocol._types cimport (
    Accept, Ballot, ChunkHead, EFFECT_INSTALLED, EFFECT_LOG, EFFECT_SEND, EFFECT_SETTLED, Effect, FRAME_ACCEPT, FRAME_ACCEPTED,
    FRAME_ASK_SHARE, FRAME_FORWARD, FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY, FRAME_LEARNED, FRAME_PREPARE, FRAME_PROMISE,
    FRAME_PROMISE_VALUE, FRAME_READ_INDEX, FRAME_SHARE, FRAME_TRANSFER, Forward, Frame, Heartbeat, LEASE_SHARED, Learned,
    MEMBER_LEARNER, NO_ROW, PromiseValue, RECORD_BASE, SETTLE_UNKNOWN, Share, VALUE_CHANGE, VALUE_LEADER, ValueHead,
    WINDOW_CHUNKS, ballot_compare, bit, lease_length,
)
from paxos.testing cimport _world

cdef enum State:
    LOW_PREPARE, LOW_ACCEPT, PREPARE_IN_SLEEP
    FRAME_WAITS, PROMISE_KNOWS_MORE, ACCEPT_OF_CHOSEN, REPORT, REPORTS_DIFFER, REPORT_AGAIN
    NOTICE_ABOVE_VOTE, OLD_VOTE, LEADER_FETCHES, CHUNK_AGAIN, CHUNK_AFTER_RETURN, CHUNK_AT_FORMER_LEADER
    ACCEPT_BEYOND_ALPHA, TABLE_AHEAD, ELECTION_IN_CHANGE, NEW_VOTER_PROMISES, NEW_VOTER_REPORTS, LEADER_FETCHES_CHANGE
    FAR_REPORT, LEADER_PASSES_VOTERS
    OTHER_INCARNATION, VOTE_TOO_EARLY, START_WITH_VOTES, BASE_WITH_VOTES, INSTALL_IN_CHANGE, OUTCOME_UNKNOWN, REFUSAL
    DEPOSED_ASKS, READ_IN_CHANGE, READ_BEFORE_TAKE_OVER, CHANGE_AMONG_REPORTS, QUESTION_IN_CHANGE
    DEPOSED_IN_ROUND, QUESTION_IN_ROUND
    PREPARE_IN_LEASE, START_IN_LEASE, TRANSFER_OF_LEASE, LEASE_IN_CHANGE
    ACCEPT_ABOVE_CHANGE, CHANGE_WAITS, TAKE_OVER_COUNTED, LEADER_OVERRULED, INSTALL_BELOW_TABLE, DEPOSED_WITH_REQUESTS
    HOLDER_AWAITED, TAKE_OVER_AWAITS, HOLDER_LEAVES_BALLOT, HOLDER_GETS_CHANGE, HOLDER_FETCHES, ASK_WITHOUT_LEASE, GIVE_BACK
    LATE_GIVE_BACK, SHARE_AHEAD, SHARE_OF_EARLIER_RUN, SHARE_BELOW_CHANGE, RIVAL_HAS_SHARED
    STATES

_NAMES = {
    LOW_PREPARE: "rule 1: a Prepare is below the promise",
    LOW_ACCEPT: "rule 1: an Accept is below the promise",
    PREPARE_IN_SLEEP: "rule 1: a Prepare reaches a sleeping group",
    FRAME_WAITS: "rule 2: a frame waits for a record",
    PROMISE_KNOWS_MORE: "rule 3: a promise has a higher watermark than its candidate",
    ACCEPT_OF_CHOSEN: "rule 3: an Accept is for a chosen instance",
    REPORT: "rule 4: a candidate gets a report",
    REPORTS_DIFFER: "rule 4: a candidate knows votes of two ballots for one instance",
    REPORT_AGAIN: "rule 4: a report arrives twice",
    NOTICE_ABOVE_VOTE: "rule 5: a notice covers a vote of a lower ballot",
    OLD_VOTE: "rule 5: a leader gets a vote for its earlier ballot",
    LEADER_FETCHES: "rule 5: a leader fetches a value",
    CHUNK_AGAIN: "rule 6: a forwarded chunk arrives twice",
    CHUNK_AFTER_RETURN: "rule 6: a chunk arrives again after a change has admitted its node",
    CHUNK_AT_FORMER_LEADER: "rule 6: a forwarded chunk reaches a former leader",
    ACCEPT_BEYOND_ALPHA: "rule 7: an Accept is alpha instances above the watermark",
    TABLE_AHEAD: "rule 7: a node has a membership from above its watermark",
    ELECTION_IN_CHANGE: "rule 7: a candidate gets a promise while a change is pending",
    NEW_VOTER_PROMISES: "rule 8: a new voter promises the ballot of a leader",
    NEW_VOTER_REPORTS: "rule 8: a new voter reports a value to a leader",
    LEADER_FETCHES_CHANGE: "rule 8: a leader fetches a change",
    FAR_REPORT: "rule 8: a candidate gets a report for an instance whose voters it does not know",
    LEADER_PASSES_VOTERS: "rule 8: a leader fetches a change where it could not propose yet",
    OTHER_INCARNATION: "rule 10: a frame comes from an incarnation that is no member",
    VOTE_TOO_EARLY: "rule 10: a new voter is asked before it knows all earlier instances",
    START_WITH_VOTES: "rule 14: a node restarts with votes for open instances",
    BASE_WITH_VOTES: "rule 15: a node deletes log while it has votes for open instances",
    INSTALL_IN_CHANGE: "rule 15: a node installs a checkpoint with a pending change",
    OUTCOME_UNKNOWN: "rule 18: a proposal ends with an unknown outcome",
    REFUSAL: "rule 18: a proposal ends with a refusal",
    DEPOSED_ASKS: "rule 20: a deposed leader asks for a confirmation",
    READ_IN_CHANGE: "rule 20: a read waits while a change is pending",
    READ_BEFORE_TAKE_OVER: "rule 20: a read waits at a leader whose take-over is open",
    CHANGE_AMONG_REPORTS: "rule 20: the next change is pending before the reports of new voters are chosen",
    QUESTION_IN_CHANGE: "rule 20: a voter's question reaches its leader while a change is pending",
    DEPOSED_IN_ROUND: "rule 20: a leader that lacks a value asks for a confirmation, between two ballots of one round",
    QUESTION_IN_ROUND: "rule 20: a voter asks its leader for a read index, between two ballots of one round",
    PREPARE_IN_LEASE: "rule 21: a Prepare arrives while another node holds a lease",
    START_IN_LEASE: "rule 21: a node restarts in a group with leases",
    TRANSFER_OF_LEASE: "rule 21: a leader with a lease hands over",
    LEASE_IN_CHANGE: "rule 21: a leader gets a grant while a change is pending",
    ACCEPT_ABOVE_CHANGE: "rule 23: an Accept is above a pending change",
    CHANGE_WAITS: "rule 24: a change is due while another one is pending",
    TAKE_OVER_COUNTED: "rule 27: a log begins below a take-over that its first record has counted",
    LEADER_OVERRULED: "rule 27: a leader fetches a value of its rival",
    INSTALL_BELOW_TABLE: "rule 30: a node keeps a table from another node, because its checkpoint is older",
    DEPOSED_WITH_REQUESTS: "rule 87: a leader is deposed while it runs requests",
    HOLDER_AWAITED: "rule 96: a value has a quorum, and waits for a holder",
    TAKE_OVER_AWAITS: "rule 96: a take-over has a quorum, and waits for a voter",
    HOLDER_LEAVES_BALLOT: "rule 96: a holder is asked for a higher promise",
    HOLDER_GETS_CHANGE: "rule 96: a holder is asked to accept a change of the members or of the lease",
    HOLDER_FETCHES: "rule 96: a holder fetches a value",
    ASK_WITHOUT_LEASE: "rule 96: a leader without a lease is asked for a share",
    GIVE_BACK: "rule 96: a holder gives its share back",
    LATE_GIVE_BACK: "rule 96: a share is given back by a frame that a later request has overtaken",
    SHARE_AHEAD: "rule 96: a share has an index above the voter's watermark",
    SHARE_OF_EARLIER_RUN: "rule 96: a share arrives after a restart",
    SHARE_BELOW_CHANGE: "rule 96: a share arrives after a change that its leader did not know",
    RIVAL_HAS_SHARED: "rule 96: a new voter has asked a rival for a share, and is then asked for its promise",
}
NAMES = tuple(_NAMES[state] for state in range(STATES))
ONLY_IN_SEARCH = tuple(_NAMES[state] for state in (
    LEADER_PASSES_VOTERS, CHANGE_AMONG_REPORTS, DEPOSED_IN_ROUND, QUESTION_IN_ROUND, LATE_GIVE_BACK, SHARE_AHEAD,
    SHARE_OF_EARLIER_RUN, SHARE_BELOW_CHANGE, RIVAL_HAS_SHARED,
))

cdef uint64_t _counts[64]
cdef uint64_t _recent = 0


def observe_simulations():
    _world.observer.start, _world.observer.frame, _world.observer.effect = rare_start, rare_frame, rare_effect


def counts():
    return Counter({name: _counts[state] for state, name in enumerate(NAMES)})


cdef uint64_t rare_recent() noexcept nogil:
    global _recent
    cdef uint64_t mask = _recent
    _recent = 0
    return mask


cdef inline void _count(State state, bint reached) noexcept nogil:
    global _recent
    if reached:
        _counts[<int>state] += 1
        _recent |= <uint64_t>1 << <int>state


# ---- facts about a replica ----

cdef inline const Slot *_slot(const Replica *r, uint64_t instance) noexcept nogil:
    return slot_of(<Replica *>r, instance)


cdef inline bint _changing(const Replica *r) noexcept nogil:
    return r.chosen < r.members.in_force


cdef bint _has_open_votes(const Replica *r) noexcept nogil:
    cdef uint64_t i
    for i in range(r.chosen, r.chosen + r.slot_capacity):
        if _slot(r, i) != NULL and _slot(r, i).ballot.round != 0:
            return True
    return False


cdef bint _read_waits(const Replica *r) noexcept nogil:
    cdef uint32_t i
    for i in range(r.members.count):
        if r.asked_reads[i].read.token != 0 and not r.asked_reads[i].answered:
            return True
    return r.read_token != 0


cdef bint _wants_change(const Replica *r) noexcept nogil:
    cdef uint32_t i
    for i in range(r.members.count):
        if r.members.members[i].role == MEMBER_LEARNER:
            return True
    return r.joiner != 0


# ---- frames ----

cdef void _report(const Replica *r, uint32_t index, const PromiseValue *body) noexcept nogil:
    cdef const Slot *s = _slot(r, body.instance)
    if body.attempt != r.attempt or body.instance < r.chosen:
        return
    _count(REPORT, r.role == ROLE_PREPARING)
    _count(FAR_REPORT, r.role == ROLE_PREPARING and body.instance >= r.chosen + r.alpha)
    _count(NEW_VOTER_REPORTS, r.role == ROLE_LEADER and r.extending)
    if s != NULL and r.role == ROLE_PREPARING:
        _count(REPORT_AGAIN, s.reported & bit(index))
        _count(REPORTS_DIFFER, (s.value != NULL and ballot_compare(&s.ballot, &body.accepted) != 0)
               or (s.report_value != NULL and ballot_compare(&s.report_ballot, &body.accepted) != 0))


cdef void _accept(const Replica *r, const Accept *body) noexcept nogil:
    _count(ACCEPT_OF_CHOSEN, body.instance < r.chosen)
    _count(ACCEPT_BEYOND_ALPHA, body.instance >= r.chosen + r.alpha)
    _count(ACCEPT_ABOVE_CHANGE, _changing(r) and body.instance >= r.members.in_force)


cdef void _forward(const Replica *r, uint32_t index, const Frame *frame) noexcept nogil:
    cdef const Origin *o = r.origins
    cdef ChunkHead head
    cdef bint again
    memcpy(&head, <const uint8_t *>(frame + 1) + sizeof(Forward), sizeof(ChunkHead))
    while o != NULL and (o.node != frame.sender or o.inc_lo != frame.inc_lo):
        o = o.next
    again = (o != NULL and o.restart_count == head.restart_count and head.seq <= o.high
             and o.bits[head.seq % WINDOW_CHUNKS // 64] >> head.seq % 64 & 1)
    _count(CHUNK_AGAIN, again)
    _count(CHUNK_AFTER_RETURN, again and frame.chosen + r.alpha <= r.members.since[index])
    _count(CHUNK_AT_FORMER_LEADER, r.role != ROLE_LEADER)


cdef void _fetched_by_leader(const Replica *r, const Frame *frame) noexcept nogil:
    cdef const Learned *body = <const Learned *>(frame + 1)
    cdef const uint8_t *at = <const uint8_t *>(body + 1)
    cdef ValueHead head
    cdef uint64_t instance
    if not body.first <= r.chosen < body.first + body.count:
        return
    _count(LEADER_FETCHES, True)
    _count(LEADER_OVERRULED, body.first + body.count > r.takeover_end)
    for instance in range(body.first, body.first + body.count):
        memcpy(&head, at, sizeof(ValueHead))
        if instance >= r.chosen and head.kind == VALUE_CHANGE:
            _count(LEADER_FETCHES_CHANGE, True)
            _count(LEADER_PASSES_VOTERS, instance >= min(r.chosen + r.alpha, membership_covers(r)))
        at += sizeof(ValueHead) + head.size


cdef void _under_other_ballot(const Replica *r, int64_t now, const Frame *frame, const Ballot *ballot) noexcept nogil:
    """Looks at a PREPARE, an ACCEPT or a HEARTBEAT."""
    cdef const Slot *next = _slot(r, r.chosen)
    if ballot_compare(ballot, &r.promised) < 0:
        _count(LOW_PREPARE, frame.type == FRAME_PREPARE)
        _count(LOW_ACCEPT, frame.type == FRAME_ACCEPT)
        _count(DEPOSED_ASKS, frame.type == FRAME_HEARTBEAT and (<const Heartbeat *>ballot).sent_at != 0)
        _count(DEPOSED_IN_ROUND, frame.type == FRAME_HEARTBEAT and (<const Heartbeat *>ballot).sent_at != 0
               and ballot.round == r.promised.round and frame.chosen < r.chosen)
        return
    _count(DEPOSED_WITH_REQUESTS, r.given.head != NULL)
    if frame.type == FRAME_PREPARE:
        _count(PREPARE_IN_SLEEP, r.asleep)
        _count(PREPARE_IN_LEASE, now < r.grant_until and ballot.node != r.grant.node)
    else:
        _count(NOTICE_ABOVE_VOTE, frame.chosen > r.chosen and next != NULL and next.value != NULL
               and ballot_compare(&next.ballot, ballot) < 0)
    if frame.type != FRAME_HEARTBEAT:
        _count(VOTE_TOO_EARLY, not r.outsider and r.members.voters & bit(r.self) and not votes(r))
    if frame.type == FRAME_ACCEPT:
        _accept(r, <const Accept *>ballot)


cdef void _under_own_ballot(const Replica *r, uint32_t index, const Frame *frame) noexcept nogil:
    """Looks at an answer to a candidate or a leader, or at a FORWARD."""
    if frame.type == FRAME_PROMISE_VALUE:
        _report(r, index, <const PromiseValue *>(frame + 1))
    elif frame.type == FRAME_PROMISE:
        _count(PROMISE_KNOWS_MORE, r.role == ROLE_PREPARING and frame.chosen > r.chosen)
        _count(ELECTION_IN_CHANGE, r.role == ROLE_PREPARING and _changing(r))
        _count(NEW_VOTER_PROMISES, r.role == ROLE_LEADER and r.extending)
    elif frame.type == FRAME_HEARTBEAT_REPLY:
        _count(LEASE_IN_CHANGE, r.role == ROLE_LEADER and r.members.lease != 0 and _changing(r))
    elif frame.type == FRAME_FORWARD:
        _forward(r, index, frame)


cdef void _at_holder(const Replica *r, const Frame *frame) noexcept nogil:
    cdef const Accept *accept = <const Accept *>(frame + 1)
    if frame.type in (FRAME_PREPARE, FRAME_ACCEPT):
        _count(HOLDER_LEAVES_BALLOT, ballot_compare(&accept.ballot, &r.promised) > 0)
    if frame.type == FRAME_ACCEPT and ballot_compare(&accept.ballot, &r.promised) == 0:
        _count(HOLDER_GETS_CHANGE, accept.instance >= r.chosen and accept.value.kind in (VALUE_CHANGE, VALUE_LEADER))
    _count(HOLDER_FETCHES, frame.type == FRAME_LEARNED and frame.chosen > r.chosen)


cdef void _with_shares(const Replica *r, int64_t now, uint32_t index, const Frame *frame) noexcept nogil:
    cdef const Share *body = <const Share *>(frame + 1)
    cdef const Slot *next = _slot(r, r.chosen)
    if r.share_index != 0 and now < r.share_from + lease_length(&r.members) and ballot_compare(&r.share_ballot, &r.promised) == 0:
        _at_holder(r, frame)
    if next != NULL and next.chosen:
        _count(TAKE_OVER_AWAITS if r.chosen <= r.takeover_end else HOLDER_AWAITED, True)
    if frame.type == FRAME_PREPARE:
        _count(RIVAL_HAS_SHARED, r.share_asked != 0 and frame.chosen < r.members.leader_as_of and frame.chosen >= r.members.in_force > 0
               and body.ballot.node != r.members.leader and ballot_compare(&body.ballot, &r.promised) > 0)
    elif frame.type == FRAME_ASK_SHARE and r.role == ROLE_LEADER and body.ballot.round != 0:
        _count(ASK_WITHOUT_LEASE, now >= leadership_lease(r))
    elif frame.type == FRAME_ASK_SHARE and r.role == ROLE_LEADER and now < r.holders[index].since + lease_length(&r.members):
        _count(GIVE_BACK if body.request.token > r.holders[index].request.token else LATE_GIVE_BACK, True)
    elif frame.type == FRAME_SHARE:
        _count(SHARE_AHEAD, frame.chosen > r.chosen)
        _count(SHARE_OF_EARLIER_RUN, body.request.restart_count != r.restart_count)
        _count(SHARE_BELOW_CHANGE, frame.chosen < max(r.members.as_of, r.members.leader_as_of))


cdef void rare_frame(const Replica *r, int64_t now, const Frame *frame) noexcept nogil:
    cdef uint32_t index = membership_index(&r.members, frame.sender)
    cdef const Ballot *ballot = <const Ballot *>(frame + 1)     # most bodies begin with one
    if index == NO_ROW or index == r.self:
        return
    _count(TABLE_AHEAD, r.chosen < r.members.as_of)
    if r.members.lease & LEASE_SHARED:
        _with_shares(r, now, index, frame)
    if r.role == ROLE_LEADER:
        _count(READ_IN_CHANGE, _changing(r) and _read_waits(r))
        _count(READ_BEFORE_TAKE_OVER, r.chosen <= r.takeover_end and _read_waits(r))
        _count(CHANGE_AMONG_REPORTS, r.leader_settled and r.chosen < r.takeover_end and _changing(r))
        _count(CHANGE_WAITS, _changing(r) and _wants_change(r))
        if frame.type == FRAME_LEARNED:
            _fetched_by_leader(r, frame)
    if not membership_has(&r.members, frame.sender, frame.inc_hi, frame.inc_lo):
        _count(OTHER_INCARNATION, FRAME_PREPARE <= frame.type <= FRAME_HEARTBEAT_REPLY)
    elif frame.type in (FRAME_PREPARE, FRAME_ACCEPT, FRAME_HEARTBEAT):
        _under_other_ballot(r, now, frame, ballot)
    elif frame.type == FRAME_ACCEPTED:
        _count(OLD_VOTE, r.role == ROLE_LEADER and ballot_compare(ballot, &r.ballot) < 0)
    elif frame.type == FRAME_READ_INDEX:
        _count(QUESTION_IN_CHANGE, r.role == ROLE_LEADER and ballot.round != 0 and _changing(r))
        _count(QUESTION_IN_ROUND, r.role == ROLE_LEADER and r.leader_settled and ballot.round == r.ballot.round
               and ballot.node > r.ballot.node)
    elif frame.type == FRAME_TRANSFER:
        _count(TRANSFER_OF_LEASE, now < r.grant_until)
    elif (frame.type in (FRAME_PROMISE_VALUE, FRAME_PROMISE, FRAME_HEARTBEAT_REPLY, FRAME_FORWARD)
          and ballot_compare(ballot, &r.ballot) == 0):
        _under_own_ballot(r, index, frame)


# ---- effects and restarts ----

cdef void rare_effect(const Replica *r, const Effect *e) noexcept nogil:
    if e.type == EFFECT_SEND:
        _count(FRAME_WAITS, e.after > r.durable)
    elif e.type == EFFECT_SETTLED:
        _count(OUTCOME_UNKNOWN if e.code == SETTLE_UNKNOWN else REFUSAL, True)
    elif e.type == EFFECT_INSTALLED:
        _count(INSTALL_IN_CHANGE, _changing(r))
        _count(INSTALL_BELOW_TABLE, r.members.as_of > e.instance)
    elif e.type == EFFECT_LOG and e.code == RECORD_BASE:
        _count(BASE_WITH_VOTES, _has_open_votes(r))
        _count(TAKE_OVER_COUNTED, e.instance < r.members.leader_as_of)


cdef void rare_start(const Replica *r) noexcept nogil:
    _count(START_WITH_VOTES, _has_open_votes(r))
    _count(START_IN_LEASE, r.members.lease != 0)
