# cython: language_level=3
"""Leadership: which node took over last, the lease of the leader, and how a leader hands over to another node.

**Shared state (rule 27).** Each new leader proposes a value that announces the take-over. When such a value is
chosen, the version of the leadership rises by one. So all nodes agree on the version, and it is a part of the leader's
fencing token. The length of leases is also set by a chosen value. Checkpoints and the beginning of the log contain the
version and the length. They also contain the number `leader_as_of`: all take-overs at instances below it are already
counted. So no take-over is counted twice.

**Lease (rule 21).** While a leader holds a lease, it answers reads without sending messages. If the length of leases is
0, there are no leases.

- A node grants a lease with its answer to a heartbeat. While the lease lasts, the node promises no ballot of any other
  node.
- The node measures the lease from a time after its answer. The leader measures it from a time before its heartbeat, and
  subtracts 1/64 because clocks differ. So the lease ends first for the leader.
- The leader holds the lease while the grants of a quorum last. The quorum is counted as for a read: see _read_index.
- A node grants leases only after their length is durable in its log.
- After a restart, a node may still be bound by a lease that it granted earlier. So for the length of one lease, it
  promises ballots only to the leader that may hold that lease.

Leases have no influence on which values are chosen. The voters may share the lease: see _lease_shares.

**Handing over.** The leader stops proposing new values, and gives up the lease of its ballot for good. When all its
instances are chosen, it asks the other node to start an election at once (TRANSFER). The PREPARE of that node names the
ballot whose lease was given up. So nodes that granted this lease may promise the new ballot.
"""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from paxos.native.protocol._codec cimport out_effect
from paxos.native.protocol._membership cimport membership_led, votes
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica, frame_begin, frame_end, promise_here, slack, slack_of_voters
from paxos.native.protocol._types cimport (
    Ballot, EFFECT_LEADERSHIP, Effect, FRAME_TRANSFER, Frame, HeartbeatReply, Leadership, NO_ROW, Transfer, VALUE_LEADER, Value,
    ballot_compare, bit, is_quorum_of_all, lease_length, value_new,
)

cdef enum:
    # The wait before a hand-over to a higher-priority member is at most 1024 * election_max, by default ten minutes.
    PREFERRED_DOUBLINGS = 9
    MAX_LAG_INSTANCES = 1024        # a member can take over only if it lacks at most this many instances


# ---- replicated state ----

cdef Value *leadership_value(const Replica *r, bint takeover, uint64_t lease) noexcept nogil:
    cdef Leadership body
    cdef Value *value = value_new(VALUE_LEADER, 0, sizeof(Leadership))
    body.node = r.options.node
    body.takeover = takeover
    body.inc_hi = r.inc_hi
    body.inc_lo = r.inc_lo
    body.number = lease
    memcpy(value.data, &body, sizeof(Leadership))
    return value


cdef void leadership_chosen(Replica *r, uint64_t instance, const Value *value) noexcept nogil:
    """Handles a chosen VALUE_LEADER. The value either reports a take-over, which is counted only once (rule 27), or
    sets the length of leases."""
    cdef Leadership body
    cdef Effect *e
    if instance < r.members.leader_as_of:
        return
    memcpy(&body, value.data, sizeof(Leadership))
    r.members.leader_as_of = instance + 1
    if body.takeover:
        # A take-over does not change the lease duration, because the new leader may have proposed it without knowing the latest
        # duration. `paxos recover` uses `body.number` to raise the version above all versions of the old cluster. Without that
        # number, a node that joins the new cluster and learns all values from the log would count only the take-overs in that
        # log.
        r.members.leadership = max(r.members.leadership, body.number) + 1
        r.members.leader = body.node
    else:
        # The new lease duration may be shorter than the old one. A node that restarts then waits only for the new duration,
        # although it may have granted a longer lease. So the leader, which learns the new duration first, gives up all its
        # leases.
        memset(r.granted_until, 0, sizeof(r.granted_until))
        r.members.lease = body.number
    e = out_effect(&r.out, EFFECT_LEADERSHIP)
    e.code = r.members.leader
    e.instance = r.members.leadership
    e.end = r.members.lease


cdef void leadership_logged(Replica *r) noexcept nogil:
    r.lease_logged = r.members.lease
    r.lease_record = r.logged


# ---- the lease: the leader's side ----

cdef void leadership_begin(Replica *r) noexcept nogil:
    memset(r.granted_until, 0, sizeof(r.granted_until))
    r.full = 0
    r.released = False
    r.hand_to = 0
    r.handed = False
    r.told = False
    r.prefer = 0
    r.leaving = False
    r.lease_wanted = 0
    r.quorum_at = r.now
    # This leader was elected, so all older leases have ended or were given up, including leases that this node granted.
    r.grant_until = 0
    r.granting = 0


cdef void leadership_answered(Replica *r, uint32_t index, const Frame *frame,
                              const HeartbeatReply *body) noexcept nogil:
    cdef uint64_t lease = min(body.lease, <uint64_t>lease_length(&r.members))
    cdef int64_t until
    r.priority[index] = body.priority
    r.full = (r.full | bit(index)) if body.full else (r.full & ~bit(index))
    # Ignore the grant if the sender may not know the latest lease duration yet. If the sender then learned a shorter duration and
    # restarted, it would honor this lease only for the shorter time.
    if body.sent_at == 0 or body.sent_at > r.round or lease == 0 or frame.chosen < r.members.leader_as_of:
        return
    until = <int64_t>(body.sent_at + lease - (lease >> DRIFT_SHIFT))
    if until > r.granted_until[index]:
        r.granted_until[index] = until


cdef int64_t leadership_lease(const Replica *r) noexcept nogil:
    cdef uint32_t i, k, mask
    cdef int64_t until, best = 0
    if r.role != ROLE_LEADER or not r.leader_settled or r.released or r.members.lease == 0 or not membership_led(r):
        return 0
    if is_quorum_of_all(&r.members, r.chosen, bit(r.self)):
        return r.now + lease_length(&r.members)
    for i in range(r.members.count):
        until = r.granted_until[i]
        if until <= best:
            continue
        mask = bit(r.self)
        for k in range(r.members.count):
            # A member counts only if its vote is in force. Reads are confirmed by the same rule.
            if r.granted_until[k] >= until and r.members.since[k] <= r.chosen:
                mask |= bit(k)
        if is_quorum_of_all(&r.members, r.chosen, mask):
            best = until
    return best


# ---- the lease: the nodes that grant it ----

cdef uint64_t leadership_grant(Replica *r, const Ballot *ballot) noexcept nogil:
    if not votes(r) or r.members.lease == 0 or r.durable < r.lease_record:
        return 0
    # This node grants no second lease while another leader's lease lasts. After a change of the voters there may briefly be two
    # leaders: one elected by the old voters, and one elected by the new voters under a lower ballot.
    if leadership_bound(r, ballot, NULL):
        return 0
    # This node grants a lease only after its promise of this ballot is durable. So even after a crash, it follows no
    # older leader.
    if ballot_compare(&r.promised, ballot) < 0:
        promise_here(r, ballot)
    if r.durable < r.promise_record:
        return 0
    r.grant = ballot[0]
    r.grant_lease = <uint64_t>lease_length(&r.members)
    r.granting = r.now
    return r.grant_lease


cdef void leadership_now(Replica *r) noexcept nogil:
    # The clock was read before the step that granted the lease. The thread may have been paused after that. So the
    # lease is measured from the next time that the clock is read.
    if r.granting != 0 and r.now > r.granting:
        r.granting = 0
        r.grant_until = max(r.grant_until, r.now + <int64_t>r.grant_lease)


cdef bint leadership_bound(const Replica *r, const Ballot *ballot, const Ballot *released) noexcept nogil:
    if r.now >= r.grant_until and r.granting == 0:
        return False
    if r.grant.round == 0:
        return True                 # after a restart, this node does not know to which leader it granted the lease
    if ballot.node == r.grant.node and ballot.inc_hi == r.grant.inc_hi and ballot.inc_lo == r.grant.inc_lo:
        return False
    return released == NULL or ballot_compare(released, &r.grant) != 0


cdef void leadership_freed(Replica *r, const Ballot *released) noexcept nogil:
    """Ends the lease that this node granted under the ballot `released`, because its leader has given up the lease."""
    if released.round != 0 and ballot_compare(released, &r.grant) == 0:
        r.grant_until = 0
        r.granting = 0


# ---- handing over ----

cdef bint leadership_fit(const Replica *r, uint32_t index) noexcept nogil:
    """Whether a member can take over at once."""
    return (index != r.self and r.members.voters & bit(index) and r.priority[index] != 0 and not r.down & bit(index)
            and r.last_contact[index] != 0 and r.now - r.last_contact[index] < r.options.election_min + slack(r, index)
            and r.members.since[index] <= r.chosen
            and r.known[index] + MAX_LAG_INSTANCES >= r.chosen and r.known[index] >= r.first_instance)


cdef uint32_t leadership_best(const Replica *r) noexcept nogil:
    """Returns the member with the highest priority among the members that can take over. If several members have this
    priority, returns the member that knows the most instances. Returns NO_ROW if no member can take over."""
    cdef uint32_t i
    cdef uint32_t best = NO_ROW
    for i in range(r.members.count):
        if leadership_fit(r, i) and (best == NO_ROW or r.priority[i] > r.priority[best]
                                     or (r.priority[i] == r.priority[best] and r.known[i] > r.known[best])):
            best = i
    return best


cdef inline int64_t _hand_deadline(const Replica *r) noexcept nogil:
    return r.now + r.options.election_min + 2 * slack_of_voters(r)      # the instances in flight must be chosen first


cdef void leadership_hand(Replica *r, uint32_t index) noexcept nogil:
    r.hand_to = index + 1
    r.handed = False
    r.hand_until = _hand_deadline(r)
    r.released = True


cdef void leadership_tell(Replica *r) noexcept nogil:
    # This message names the ballot of this leader, so it waits until the promise of that ballot is durable.
    cdef Transfer *body = <Transfer *>frame_begin(
        r, FRAME_TRANSFER, bit(r.hand_to - 1), r.promise_record, sizeof(Transfer))
    body.ballot = r.ballot
    frame_end(r, NULL)
    r.handed = True
    r.told = True


cdef void leadership_leave(Replica *r) noexcept nogil:
    """Hands over if this leader is about to lose its vote. Tries only once, because a hand-over blocks new values."""
    if not r.leaving and r.leader_settled and r.hand_to == 0 and not r.members.voters & bit(r.self):
        r.leaving = True
        if leadership_best(r) != NO_ROW:
            leadership_hand(r, leadership_best(r))


cdef void leadership_tick(Replica *r) noexcept nogil:
    """Called with every heartbeat. Hands over to a member with a higher priority if that member has been able to take
    over for some time."""
    cdef uint32_t best
    if r.hand_to != 0:
        r.hand_until = min(r.hand_until, _hand_deadline(r))     # measured round trips are inflated just after a pause
    if r.hand_to != 0 or not r.leader_settled:
        return
    best = leadership_best(r)
    # Under load, members of equal priority take turns at knowing the most. The wait must not begin anew at each turn.
    if r.prefer != 0 and leadership_fit(r, r.prefer - 1) and r.priority[r.prefer - 1] == r.priority[best]:
        best = r.prefer - 1
    if best == NO_ROW or r.priority[best] <= r.options.priority:
        r.prefer = 0
    elif r.prefer != best + 1:
        r.prefer = best + 1
        r.prefer_since = r.now
    elif r.now - r.prefer_since >= (r.options.election_max * 2) << r.preferred:
        # The wait doubles after each hand-over, because the preferred node may fail to take over or soon hand over again. This
        # happens if only a few members hear from the preferred node.
        if r.now - r.preferred_at >= r.options.election_max << (PREFERRED_DOUBLINGS + 4):
            r.preferred = 0
        r.preferred = min(r.preferred + 1, <uint32_t>PREFERRED_DOUBLINGS)
        r.preferred_at = r.now
        r.prefer = 0
        leadership_hand(r, best)
