# cython: language_level=3
"""Election: how a node becomes the leader (phase 1 of Paxos, for all instances at once).

    FOLLOWER --leader silent----> PRE_CANDIDATE --quorum agrees--> PREPARING --quorum promised--> LEADER
        ^                            |                          |                            |
        +----- finds a leader, or is asked to promise a higher ballot -----------------------+

If a node has not won by the end of its election timeout, it starts again as PRE_CANDIDATE.

**PRE_CANDIDATE.** The node asks the other voters whether they would agree to its ballot (PREVOTE). It does not raise its ballot
yet. A voter refuses if it still hears from a leader. So a node that was paused or cut off does not disturb the cluster. There is
one exception. If a node has pending proposals or reads, and reaches a quorum but not the leader, it starts an election after some
time, although the others refuse (rule 6).

**PREPARING.** The node raises its ballot, logs its own promise, and asks the other voters for their promises (PREPARE).
The log record must be durable before the node sends the first PREPARE, and before its own promise counts (rule 1).

**Counting promises.** A promise counts when all values that it reports have arrived. The sender of a promise may know
more chosen instances than the candidate. Then the candidate first learns these instances and sends a new PREPARE
(rule 3). The new PREPARE has a new attempt number, so that reports of different attempts are not mixed.

**After a change of the voters,** a leader asks the new voters to promise its present ballot (rule 8): see
election_extend.
"""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.string cimport memset

from paxos.native.protocol._codec cimport frame_round
from paxos.native.protocol._leadership cimport leadership_bound, leadership_fit
from paxos.native.protocol._links cimport DELAY_MAX_NS, LANE_DATA, link_crowded, link_sending
from paxos.native.protocol._membership cimport electors, membership_index, remote_leader, votes
from paxos.native.protocol._replica cimport (
    ROLE_FOLLOWER, ROLE_LEADER, ROLE_PREPARING, ROLE_PRE_CANDIDATE, Replica, Slot, arriving, contact_within, draw,
    frame_begin, frame_end, in_ring, link_to, moving, others, promise_here, set_leader, slack, slack_of_voters, slot_of,
    slot_take,
)
from paxos.native.protocol._types cimport (
    AskTransfer, Ballot, FRAME_ASK_TRANSFER, FRAME_PREPARE, FRAME_PREVOTE, FRAME_PREVOTE_REPLY, Frame, NO_ROW, Prepare,
    Prevote, PrevoteReply, Promise, PromiseValue, ROUND_LEAP, ROUND_MAX, Transfer, Value, ballot_compare, bit,
    is_majority, is_quorum, popcount, value_ref, value_unref,
)


cdef enum:
    FORCED_DOUBLINGS = 5            # limit of Replica.forced: a forced election waits at most 64 * election_max


cdef int64_t _leader_timeout(const Replica *r) noexcept nogil:
    """Returns how long the leader must be silent before this node agrees to an election.

    The leader may have different options from this node. If the leader sends heartbeats less often, this node waits longer.
    Otherwise this node would keep mistaking a healthy leader for a dead one.
    """
    return max(r.options.election_min, 3 * r.leader_every)


cdef inline uint32_t _leader_index(const Replica *r) noexcept nogil:
    return membership_index(&r.members, r.leader)


cdef bint _has_live_leader(const Replica *r) noexcept nogil:
    return r.leader != 0 and contact_within(r, _leader_index(r), r.leader_contact, _leader_timeout(r))


cdef bint _reporting(const Replica *r) noexcept nogil:
    """Whether the values reported with this node's promise are still in flight. A new candidate would need them resent."""
    cdef uint32_t candidate = membership_index(&r.members, r.promised.node)
    # The reports are queued after the log write of the promise.
    return (ballot_compare(&r.promised, &r.leader_ballot) > 0 and moving(r, candidate)
            and link_sending(link_to(r, candidate), r.promised_at + r.options.election_min))


cdef void _set_deadline(Replica *r) noexcept nogil:
    cdef int64_t distance = slack(r, _leader_index(r)) if r.leader != 0 else slack_of_voters(r)
    r.election_deadline = (r.now + _leader_timeout(r) + distance - r.options.election_min
                           + draw(r, r.options.election_min, r.options.election_max))


cdef int64_t election_disk_time(const Replica *r) noexcept nogil:
    # The candidate logs its promise, and then the others do. Each of them may first have to wait for a write in flight.
    cdef int64_t slowest = 0
    cdef uint32_t i
    for i in range(r.members.count):
        if electors(r) & ~r.down & bit(i) or i == r.self:
            slowest = max(slowest, link_to(r, i).log_write)
    return 4 * min(slowest, r.options.election_max)     # a disk that has hung reports a long time for a while


cdef void election_start(Replica *r) noexcept nogil:
    """Sets an election deadline that is earlier than normal. It still leaves an existing leader one to three heartbeat
    intervals to send a message."""
    r.election_deadline = r.now + draw(r, r.options.heartbeat, r.options.heartbeat * 3)


cdef Ballot _own_ballot(const Replica *r, uint64_t round) noexcept nogil:
    cdef Ballot ballot
    memset(&ballot, 0, sizeof(Ballot))
    ballot.round = round
    ballot.node = r.options.node
    ballot.inc_hi = r.inc_hi
    ballot.inc_lo = r.inc_lo
    return ballot


cdef void _forget_leader(Replica *r) noexcept nogil:
    """Begins the search for another leader. On a follower, `leader_contact` is set to the start time of the search."""
    cdef Ballot none
    r.leader_every = 0
    if r.leader != 0:
        memset(&none, 0, sizeof(Ballot))
        set_leader(r, 0, &none, False)
    if r.role == ROLE_FOLLOWER:
        r.leader_contact = r.now


cdef bint _wants_leader(const Replica *r) noexcept nogil:
    """Whether proposals or reads on this node wait for a leader."""
    return r.pending_first < r.pending_end or r.read_token != 0


cdef void _ask(Replica *r) noexcept nogil:
    cdef Prevote *body
    # True if a quorum has answered the last Prevote but refused, and this node has pending requests. In that case the other nodes
    # follow a leader that this node cannot reach.
    cdef bint cut_off = r.role == ROLE_PRE_CANDIDATE and is_quorum(&r.members, r.chosen, r.promises) and _wants_leader(r)
    _forget_leader(r)
    r.role = ROLE_PRE_CANDIDATE
    r.granted = bit(r.self)
    r.promises = bit(r.self)    # in ROLE_PRE_CANDIDATE, `promises` contains the members that have answered
    r.highest_round = max(r.highest_round, r.promised.round)
    r.asked = _own_ballot(r, r.highest_round + 1)
    memset(&r.released_by, 0, sizeof(Ballot))
    _set_deadline(r)
    body = <Prevote *>frame_begin(r, FRAME_PREVOTE, electors(r), 0, sizeof(Prevote))
    body.ballot = r.asked
    body.cut_off = cut_off
    frame_end(r, NULL)


cdef void _send_prepare(Replica *r, uint32_t reporting) noexcept nogil:
    """Sends Prepare to the voters that have not promised yet. A repeated Prepare keeps its attempt number, so late
    answers to the first Prepare still count."""
    cdef Prepare *body = <Prepare *>frame_begin(
        r, FRAME_PREPARE, electors(r) & ~r.promises & ~reporting, r.promise_record, sizeof(Prepare))
    body.ballot = r.ballot
    body.released = r.released_by
    body.first = r.prepare_from
    body.attempt = r.attempt
    frame_end(r, NULL)
    r.prepare_due = r.now + r.options.resend + slack_of_voters(r)


cdef void _prepare_again(Replica *r) noexcept nogil:
    """Resends the Prepare, except to members whose reports are arriving. While reports arrive, the election deadline is extended,
    and this node refuses other candidates, which would have to request the same values again."""
    cdef uint32_t i, reporting = 0
    if r.reports_at == 0:
        r.reports_at = r.now
    for i in range(r.members.count):
        if electors(r) & ~r.promises & bit(i) and arriving(r, i, LANE_DATA, r.reports_at):
            reporting |= bit(i)
    _send_prepare(r, reporting)
    if reporting:
        r.report_until = r.prepare_due + r.options.resend
        r.election_deadline = max(r.election_deadline, r.report_until)
    else:
        r.reports_at = 0


cdef void _begin_attempt(Replica *r, uint64_t first) noexcept nogil:
    """Asks for promises for all instances from `first` on. A candidate discards the reports of earlier attempts. A leader that
    asks new voters keeps the reports, because they belong to the same ballot."""
    cdef Slot *s
    cdef uint64_t i
    r.attempt += 1
    r.prepare_from = first
    memset(r.promise_wanted, 0, sizeof(r.promise_wanted))
    memset(r.promise_got, 0, sizeof(r.promise_got))
    if r.role == ROLE_PREPARING:
        r.promises = 0
    for i in range(r.chosen, r.chosen + r.slot_capacity):
        s = slot_of(r, i)
        if s != NULL:
            s.reported = 0
            if r.role == ROLE_PREPARING:
                value_unref(s.report_value)
                s.report_value = NULL
                s.report_ballot.round = 0
    r.reports_at = 0
    _send_prepare(r, 0)


cdef void _raise(Replica *r) noexcept nogil:
    """Starts an election. The new ballot is higher than all ballots that this node has seen."""
    r.highest_round = max(r.highest_round, r.promised.round) + 1
    r.ballot = _own_ballot(r, r.highest_round)
    promise_here(r, &r.ballot)
    r.role = ROLE_PREPARING
    r.promised_at = r.now
    r.report_until = 0
    r.counters.elections += 1
    _set_deadline(r)
    r.election_deadline += election_disk_time(r)
    _begin_attempt(r, r.chosen)


cdef bint _bound(const Replica *r) noexcept nogil:
    """Whether another leader may still hold a lease from this node. If so, this node must not start an election (rule 21)."""
    cdef Ballot own = _own_ballot(r, 0)
    return leadership_bound(r, &own, &r.released_by)


cdef bint _used_up(const Replica *r) noexcept nogil:
    """Whether the ballot rounds are exhausted. Other nodes would refuse the next round as out of range (rule 32)."""
    return max(r.highest_round, r.promised.round) >= ROUND_MAX


cdef bint election_leaps(const Replica *r, const Frame *frame) noexcept nogil:
    cdef uint64_t known = max(r.highest_round, r.promised.round)
    return known != 0 and frame_round(frame) > known + ROUND_LEAP     # a new node may join a cluster with high rounds


cdef bint _held_up(const Replica *r) noexcept nogil:
    """Whether the heartbeats of the leader are late only because they wait behind its data."""
    return _has_live_leader(r) and link_crowded(link_to(r, _leader_index(r)), r.now, r.options.election_min)


cdef bint _waking(const Replica *r) noexcept nogil:
    """Whether the leader may still be asleep, because the frame that should wake it is queued behind data."""
    return (r.options.group != 0 and r.leader != 0 and r.now - r.leader_contact < DELAY_MAX_NS and moving(r, _leader_index(r))
            and link_sending(link_to(r, _leader_index(r)), r.now - r.options.election_min // 2))


cdef void election_tick(Replica *r) noexcept nogil:
    if r.role == ROLE_LEADER or r.now < r.election_deadline:
        if election_collects(r) and r.now >= r.prepare_due:
            _prepare_again(r)
    elif r.role == ROLE_FOLLOWER and (_reporting(r) or _held_up(r) or _waking(r)):
        _set_deadline(r)
    elif not r.may_lead or r.options.priority == 0 or not votes(r) or _used_up(r):
        r.role = ROLE_FOLLOWER
        if not r.may_lead and r.leader != 0:
            _forget_leader(r)       # the host may allow this node to lead if no other node does (rule 17)
        _set_deadline(r)
    elif r.role == ROLE_FOLLOWER and _bound(r):
        r.election_deadline = r.grant_until     # an election would break the lease that this node has granted
    else:
        _ask(r)
        if is_quorum(&r.members, r.chosen, r.granted):
            _raise(r)


cdef void _probe(Replica *r) noexcept nogil:
    """Sends a Prevote to all members, only to see which of them answer. They will refuse, because they hear from a leader."""
    cdef Prevote *body = <Prevote *>frame_begin(r, FRAME_PREVOTE, others(r), 0, sizeof(Prevote))
    body.ballot = _own_ballot(r, r.promised.round)
    frame_end(r, NULL)


cdef void election_prevote(Replica *r, uint32_t index, const Frame *frame, const Prevote *body) noexcept nogil:
    cdef PrevoteReply *reply
    # A Prevote from the leader itself shows that it has stepped down. A candidate that is receiving reports refuses rivals.
    cdef bint has_live_leader = r.role == ROLE_LEADER or (
        r.members.members[index].node != r.leader and _has_live_leader(r)) or (
        r.role == ROLE_PREPARING and r.now < r.report_until)
    cdef AskTransfer *ask
    if not votes(r) and frame.chosen >= r.chosen:
        # A node without a vote answers only to tell the sender about newer chosen instances.
        return
    has_live_leader = has_live_leader or leadership_bound(r, &body.ballot, NULL)
    reply = <PrevoteReply *>frame_begin(r, FRAME_PREVOTE_REPLY, bit(index), 0, sizeof(PrevoteReply))
    reply.ballot = body.ballot
    reply.promised = r.promised
    # This node refuses if the sender needs a checkpoint. As leader, the sender could not propose values before it has
    # fetched the checkpoint.
    reply.granted = votes(r) and not has_live_leader and frame.chosen >= r.first_instance
    frame_end(r, NULL)
    if body.cut_off and votes(r) and r.role == ROLE_FOLLOWER and remote_leader(r) != NO_ROW:
        # Normally a follower gets messages only from the leader. The answers to this probe show which other members
        # this node can reach. This node uses the answers when the next Prevote with `cut_off` arrives.
        _probe(r)
        # This node hears from both the leader and the sender, but the sender does not hear from the leader. So this node tells
        # the leader how many members it hears from. If that number exceeds the leader's own, the leader hands over to this node.
        # Then the leadership moves only once, and the sender need not keep starting elections.
        ask = <AskTransfer *>frame_begin(r, FRAME_ASK_TRANSFER, bit(remote_leader(r)), 0, sizeof(AskTransfer))
        ask.ballot = r.leader_ballot
        ask.reachable = election_reachable(r)
        frame_end(r, NULL)


cdef void election_prevote_reply(Replica *r, uint32_t index, const PrevoteReply *body) noexcept nogil:
    r.highest_round = max(r.highest_round, body.promised.round)
    if r.role != ROLE_PRE_CANDIDATE or ballot_compare(&body.ballot, &r.asked) != 0:
        return
    r.promises |= bit(index)
    if body.granted:
        r.granted |= bit(index)
    # This node starts an election in two cases. In the first case, a quorum agrees. In the second case, a quorum answers but
    # refuses, because it follows a leader that this node cannot reach. Then this node starts an election only if it has pending
    # proposals or reads, and only after a delay that doubles each time (rule 6).
    if is_quorum(&r.members, r.chosen, r.granted) or (
            is_quorum(&r.members, r.chosen, r.promises) and _wants_leader(r)
            and r.now - r.leader_contact >= (r.options.election_max + slack_of_voters(r)) << (r.forced + 1)):
        if not _bound(r):
            if not is_quorum(&r.members, r.chosen, r.granted):
                r.forced = min(r.forced + 1, <uint32_t>FORCED_DOUBLINGS)
                r.forced_at = r.now
            _raise(r)


cdef void election_transferred(Replica *r, uint32_t index, const Transfer *body) noexcept nogil:
    """Handles a TRANSFER, in which the leader asks this node to take over. This node starts an election without a Prevote.

    The leader can release only its own lease. After a change of the voters, there may be another leader with a lower
    ballot. If that leader holds a lease from this node, this node starts no election.
    """
    if (r.role != ROLE_FOLLOWER or not r.may_lead or r.options.priority == 0 or not votes(r) or _used_up(r)
            or r.members.members[index].node != r.leader or ballot_compare(&body.ballot, &r.leader_ballot) != 0):
        return
    r.released_by = body.ballot
    if _bound(r):
        return
    _forget_leader(r)
    _raise(r)


cdef bint election_collects(const Replica *r) noexcept nogil:
    return r.role == ROLE_PREPARING or (r.role == ROLE_LEADER and r.extending)


cdef void election_promise_value(Replica *r, uint32_t index, const PromiseValue *body, Value *value) noexcept nogil:
    cdef Slot *s
    if not election_collects(r) or ballot_compare(&body.ballot, &r.ballot) != 0 or body.attempt != r.attempt:
        return
    if body.accepted.round == 0 or body.instance < r.prepare_from or not in_ring(r, body.instance):
        return
    s = slot_take(r, body.instance)
    if s.reported & bit(index):
        return                  # this report is a duplicate
    s.reported |= bit(index)
    r.promise_got[index] += 1
    if ballot_compare(&body.accepted, &s.report_ballot) > 0:
        value_ref(value)
        value_unref(s.report_value)
        s.report_value = value
        s.report_ballot = body.accepted


cdef void election_promise(Replica *r, uint32_t index, const Frame *frame, const Promise *body) noexcept nogil:
    if not election_collects(r) or ballot_compare(&body.ballot, &r.ballot) != 0 or body.attempt != r.attempt:
        return
    if frame.chosen > r.chosen:
        # This node must first learn the instances below frame.chosen (rule 3). Then election_won asks for new promises.
        return
    r.promise_wanted[index] = body.count + 1


cdef void _close_promises(Replica *r) noexcept nogil:
    cdef uint32_t i
    for i in range(r.members.count):
        if r.promise_wanted[i] != 0 and r.promise_got[i] == r.promise_wanted[i] - 1:
            r.promises |= bit(i)


cdef bint election_won(Replica *r) noexcept nogil:
    cdef uint32_t mask
    if r.role != ROLE_PREPARING:
        return False
    if r.chosen != r.prepare_from:
        _begin_attempt(r, r.chosen)
    _close_promises(r)
    mask = r.promises
    if r.durable >= r.promise_record:
        mask |= bit(r.self)     # this node's own promise counts only when its record is durable (rule 1)
    return is_quorum(&r.members, r.chosen, mask)


# ---- new voters promise the ballot of a leader (rule 8) ----

cdef void election_extend(Replica *r) noexcept nogil:
    """Asks new voters to promise this leader's ballot, until a quorum of them has promised."""
    cdef uint64_t first = max(r.members.in_force, r.chosen)
    cdef uint64_t last = 0, i
    cdef Slot *s
    if is_majority(r.members.voters, r.promises | bit(r.self)):
        r.extending = False
        return
    if not r.extending or r.prepare_from != first:
        r.extending = True
        _begin_attempt(r, first)
    _close_promises(r)
    if not is_majority(r.members.voters, r.promises | bit(r.self)):
        return
    r.extending = False
    r.quorum_at = r.now             # until now, these voters may have had another leader, which gave them shares (rule 96)
    # The leader must propose all reported values again before it proposes new ones (rule 4). This holds for reports
    # from the election and from the new voters.
    for i in range(first, r.chosen + r.slot_capacity):
        s = slot_of(r, i)
        if s != NULL and not s.own and (s.report_value != NULL or s.ballot.round != 0):
            last = i + 1
    r.takeover_end = max(r.takeover_end, last)


cdef void election_leader_contact(Replica *r, const Ballot *ballot) noexcept nogil:
    r.leader_contact = r.now
    if r.forced and r.now - r.forced_at >= r.options.election_max << (FORCED_DOUBLINGS + 2):
        r.forced = 0
    r.highest_round = max(r.highest_round, ballot.round)
    _set_deadline(r)


cdef void election_leader_lost(Replica *r, uint32_t index) noexcept nogil:
    """Called when the connection to a member is lost, or when the leader says that it steps down. If the member is the
    leader, this node starts an election soon and does not wait for the election timeout."""
    if r.role == ROLE_FOLLOWER and r.leader != 0 and r.members.members[index].node == r.leader:
        r.leader_every = 0
        r.leader_contact = min(r.leader_contact, r.now - r.options.election_min - slack(r, index))
        r.election_deadline = r.now + draw(r, r.options.heartbeat // 5, r.options.heartbeat)


cdef void election_deaf(Replica *r, int64_t time) noexcept nogil:
    """Shifts the election deadline and the times of last contact forward, because this node was not listening for `time` ns."""
    cdef uint32_t i
    r.election_deadline += time
    r.leader_contact += time
    for i in range(r.members.count):
        if r.last_contact[i] != 0:
            r.last_contact[i] += time


cdef uint32_t election_reachable(const Replica *r) noexcept nogil:
    cdef uint32_t i, mask = bit(r.self)
    for i in range(r.members.count):
        if i != r.self and r.last_contact[i] != 0 and contact_within(r, i, r.last_contact[i], r.options.election_max):
            mask |= bit(i)
    return mask


cdef bint election_has_quorum(const Replica *r) noexcept nogil:
    return is_quorum(&r.members, r.chosen, election_reachable(r))


cdef void election_give_up(Replica *r) noexcept nogil:
    """Tells all members that this leader steps down. Then they can elect another leader without waiting for a timeout.
    For example, if four of five nodes can reach only the fifth node, the fifth node can lead at once."""
    cdef AskTransfer *body = <AskTransfer *>frame_begin(r, FRAME_ASK_TRANSFER, others(r), 0, sizeof(AskTransfer))
    body.ballot = r.ballot
    frame_end(r, NULL)


cdef bint election_should_transfer(const Replica *r, uint32_t index, const AskTransfer *body) noexcept nogil:
    """Whether this leader should hand over to the member at `index`, which has sent an ASK_TRANSFER. The leader hands over if
    the member reaches more voters than the leader does. If both reach the same number of voters, the node with the higher
    index leads. So the leadership does not move back and forth."""
    cdef int his, mine
    if (r.role != ROLE_LEADER or not r.leader_settled or r.hand_to != 0 or ballot_compare(&body.ballot, &r.ballot) != 0
            or not leadership_fit(r, index)):
        return False
    his = popcount(body.reachable & r.members.voters)
    mine = popcount(election_reachable(r) & r.members.voters)
    return his > mine or (his == mine and index > r.self)
