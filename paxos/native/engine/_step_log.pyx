# cython: language_level=3
"""The debug log of the protocol of a group.

After each step, the engine's thread compares the state of the replica with its state after the previous step, which
is in `g.told`. It also examines the frames that the step sends. Each change becomes an event that contains only numbers. Python
makes the text of the log message when it takes the event from the queue.

The replica does not know about this log. So this module derives the reason for a change from the replica's state.
"""
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memset
from paxos.native.engine._queues cimport Step, queues_step
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._membership cimport membership_index, votes
from paxos.native.protocol._replica cimport ROLE_PRE_CANDIDATE, ROLE_LEADER, ROLE_PREPARING, Replica
from paxos.native.protocol._types cimport (
    Ballot, EFFECT_LEADER, EFFECT_SEND, Effect, FRAME_ASK_TRANSFER, FRAME_PREPARE, FRAME_PREVOTE, FRAME_PREVOTE_REPLY,
    FRAME_PROMISE, FRAME_REJECT, FRAME_TRANSFER, Frame, Prepare, Prevote, PrevoteReply, Promise, Reject, ballot_compare,
    bit, is_quorum,
)

cdef enum What:
    BEGINS
    BALLOT
    MEMBERS_CHOSEN
    MEMBERS_IN_FORCE
    LEASE
    FOLLOWS
    TAKEN_OVER
    NO_LEADER
    ASKS
    AGREES
    DISAGREES
    PREPARES
    PROMISES
    REFUSES
    HANDS_OVER
    # changes of the role, with their reasons
    CANDIDATE_SILENCE               # `nodes` is the leader whose heartbeats no longer arrive
    CANDIDATE_CUT_OFF               # `nodes` is the leader; the connection to it was lost
    CANDIDATE_NO_LEADER
    CANDIDATE_NO_PROMISES
    PREPARING_AGREED
    PREPARING_HANDED_OVER
    PREPARING_FORCED
    LEADER_ELECTED
    FOLLOWER_NO_VOTE
    FOLLOWER_MAY_NOT_LEAD
    FOLLOWER_PROMISED
    FOLLOWER_HAS_LEADER
    FOLLOWER_NO_QUORUM
    FOLLOWER_NO_LEASE
    FOLLOWER_REFUSED

# One text for each kind of log message, in the order of the enum What. step_text fills in the fields.
cdef tuple TEXTS = (
    "this log begins; the promised ballot is %(ballot)s, and the voters are %(nodes)s",
    "raises its ballot from %(other)s to %(ballot)s",
    "a membership is chosen, in force from instance %(number)d on; its voters are %(nodes)s",
    "a membership is in force; its voters are %(nodes)s",
    "grants %(nodes)s a lease of %(number)d ms under ballot %(ballot)s, and renews it with each heartbeat",
    "follows %(nodes)s, the leader under ballot %(ballot)s",
    "%(nodes)s has taken over as leader under ballot %(ballot)s",
    "knows of no leader any more",
    "asks %(nodes)s to agree to ballot %(ballot)s",
    "agrees to ballot %(ballot)s of %(nodes)s",
    "does not agree to ballot %(ballot)s of %(nodes)s",
    "asks %(nodes)s to promise ballot %(ballot)s",
    "promises ballot %(ballot)s to %(nodes)s",
    "refuses ballot %(ballot)s of %(nodes)s: ballot %(other)s is promised",
    "hands the leadership over to %(nodes)s",
    "becomes a candidate: the leader, %(nodes)s, has become silent",
    "becomes a candidate: the connection to the leader, %(nodes)s, is lost",
    "becomes a candidate: no leader is known",
    "becomes a candidate again: too few nodes promised in time",
    "stands for election: %(nodes)s agreed",
    "stands for election: the leader has handed over",
    "stands for election: a majority answers, but it follows a leader that this node cannot reach",
    "becomes leader under ballot %(ballot)s: %(nodes)s promised",
    "becomes a follower: it has no vote",
    "becomes a follower: it must not lead (it is closing, its disk is full, its Python side is stuck, or its priority "
    "is 0)",
    "becomes a follower: it has promised the higher ballot %(ballot)s",
    "becomes a follower: it hears from %(nodes)s, the leader under ballot %(ballot)s",
    "becomes a follower: it does not hear from a majority",
    "becomes a follower: it has given up its lease, and no other node took over",
    "becomes a follower: another node refused its ballot, because it has promised a higher one",
)
if len(TEXTS) != FOLLOWER_REFUSED + 1:
    raise ImportError("paxos: numbers and texts of the step log differ")


# ---- engine's thread ----

cdef void emit(Host *h, HostedGroup *g, int what, uint32_t nodes, const Ballot *ballot, const Ballot *other,
               uint64_t number) noexcept nogil:
    """Queues a message of the debug log. Bit i of `nodes` stands for the member in row i."""
    cdef Step s
    cdef uint32_t i
    memset(&s, 0, sizeof(Step))
    s.what = what
    s.at = h.now
    s.number = number
    if ballot != NULL:
        s.ballot = ballot[0]
    if other != NULL:
        s.other = other[0]
    for i in range(g.replica.members.count):
        if nodes & bit(i):
            s.nodes[s.count] = g.replica.members.members[i].node
            s.count += 1
    queues_step(&h.queues, g.id, &s)


cdef inline uint32_t member_bit(const Replica *r, uint32_t node) noexcept nogil:
    return bit(membership_index(&r.members, node)) & r.members.present


cdef bint sends(const Replica *r, uint32_t type) noexcept nogil:
    """Returns whether this step sends a frame of this type."""
    cdef size_t i
    for i in range(r.out.count):
        if r.out.effects[i].type == EFFECT_SEND and (<const Frame *>(r.out.arena + r.out.effects[i].head)).type == type:
            return True
    return False


cdef void emit_role(Host *h, HostedGroup *g) noexcept nogil:
    cdef const Replica *r = g.replica
    cdef uint32_t leader = member_bit(r, g.told.leader)
    if r.role == ROLE_PRE_CANDIDATE:
        if g.told.role == ROLE_PREPARING:
            emit(h, g, CANDIDATE_NO_PROMISES, 0, NULL, NULL, 0)
        elif leader == 0:
            emit(h, g, CANDIDATE_NO_LEADER, 0, NULL, NULL, 0)
        else:
            emit(h, g, CANDIDATE_CUT_OFF if r.down & leader else CANDIDATE_SILENCE, leader, NULL, NULL, 0)
    elif r.role == ROLE_PREPARING:
        if r.released_by.round != 0:    # the ballot of the leader that has sent a TRANSFER
            emit(h, g, PREPARING_HANDED_OVER, 0, NULL, NULL, 0)
        elif is_quorum(&r.members, r.chosen, r.granted):
            emit(h, g, PREPARING_AGREED, r.granted, NULL, NULL, 0)
        else:
            emit(h, g, PREPARING_FORCED, 0, NULL, NULL, 0)
    elif r.role == ROLE_LEADER:
        emit(h, g, LEADER_ELECTED, r.promises | bit(r.self), &r.ballot, NULL, 0)
    elif not votes(r):
        emit(h, g, FOLLOWER_NO_VOTE, 0, NULL, NULL, 0)
    elif not r.may_lead or r.options.priority == 0:
        emit(h, g, FOLLOWER_MAY_NOT_LEAD, 0, NULL, NULL, 0)
    elif r.leader != 0:
        emit(h, g, FOLLOWER_HAS_LEADER, member_bit(r, r.leader), &r.leader_ballot, NULL, 0)
    elif ballot_compare(&r.promised, &g.told.promised) != 0:
        emit(h, g, FOLLOWER_PROMISED, 0, &r.promised, NULL, 0)
    elif sends(r, FRAME_ASK_TRANSFER):  # a leader without a quorum sends this frame when it steps down
        emit(h, g, FOLLOWER_NO_QUORUM, 0, NULL, NULL, 0)
    elif g.told.role == ROLE_LEADER and r.released:
        emit(h, g, FOLLOWER_NO_LEASE, 0, NULL, NULL, 0)
    else:
        emit(h, g, FOLLOWER_REFUSED, 0, NULL, NULL, 0)


cdef void emit_frame(Host *h, HostedGroup *g, const Effect *e) noexcept nogil:
    cdef const Frame *frame = <const Frame *>(g.replica.out.arena + e.head)
    cdef const void *body = frame + 1
    if e.peers == 0:
        return                      # the frame has no receiver
    if frame.type == FRAME_PREVOTE and g.replica.role == ROLE_PRE_CANDIDATE:
        emit(h, g, ASKS, e.peers, &(<const Prevote *>body).ballot, NULL, 0)
    elif frame.type == FRAME_PREVOTE_REPLY:
        emit(h, g, AGREES if (<const PrevoteReply *>body).granted else DISAGREES, e.peers,
             &(<const PrevoteReply *>body).ballot, NULL, 0)
    elif frame.type == FRAME_PREPARE:
        emit(h, g, PREPARES, e.peers, &(<const Prepare *>body).ballot, NULL, 0)
    elif frame.type == FRAME_PROMISE:
        emit(h, g, PROMISES, e.peers, &(<const Promise *>body).ballot, NULL, 0)
    elif frame.type == FRAME_REJECT:
        emit(h, g, REFUSES, e.peers, &(<const Reject *>body).ballot, &(<const Reject *>body).promised, 0)
    elif frame.type == FRAME_TRANSFER:
        emit(h, g, HANDS_OVER, e.peers, NULL, NULL, 0)


cdef void emit_leader(Host *h, HostedGroup *g, const Effect *e) noexcept nogil:
    """Logs an EFFECT_LEADER. Its `code` is the id of the leader or 0, and its `end` says whether the leader has taken over."""
    cdef const Replica *r = g.replica
    if e.code == 0:
        if g.told.role == r.role:   # otherwise the message about the new role covers the loss of the leader
            emit(h, g, NO_LEADER, 0, NULL, NULL, 0)
    elif e.end:
        emit(h, g, TAKEN_OVER, member_bit(r, e.code), &r.leader_ballot, NULL, 0)
    elif e.code != r.options.node:
        emit(h, g, FOLLOWS, member_bit(r, e.code), &r.leader_ballot, NULL, 0)


cdef void step_log(Host *h, HostedGroup *g) noexcept nogil:
    cdef const Replica *r = g.replica
    cdef size_t i
    if ballot_compare(&r.promised, &g.told.promised) != 0:
        emit(h, g, BALLOT, 0, &r.promised, &g.told.promised, 0)
    if r.role != g.told.role:
        emit_role(h, g)
    for i in range(r.out.count):
        if r.out.effects[i].type == EFFECT_SEND:
            emit_frame(h, g, &r.out.effects[i])
        elif r.out.effects[i].type == EFFECT_LEADER:
            emit_leader(h, g, &r.out.effects[i])
    if r.grant_lease != 0 and r.grant.round != 0 and (
            ballot_compare(&r.grant, &g.told.grant) != 0 or r.grant_lease != g.told.lease):
        emit(h, g, LEASE, member_bit(r, r.grant.node), &r.grant, NULL, r.grant_lease // 1000000)
    if r.members.version != g.told.version:
        emit(h, g, MEMBERS_CHOSEN, r.members.voters, NULL, NULL, r.members.in_force)
        g.told.in_force = False
    if not g.told.in_force and r.chosen >= r.members.in_force:
        emit(h, g, MEMBERS_IN_FORCE, r.members.voters, NULL, NULL, 0)
        g.told.in_force = True
    save_state(g)


cdef void save_state(HostedGroup *g) noexcept nogil:
    """Stores the present state of the replica, so that its state after the next step can be compared with it."""
    g.told.role = g.replica.role
    g.told.leader = g.replica.leader
    g.told.promised = g.replica.promised
    g.told.grant = g.replica.grant
    g.told.lease = g.replica.grant_lease
    g.told.version = g.replica.members.version


cdef void step_log_switch(Host *h, bint on) noexcept nogil:
    cdef uint32_t i
    cdef HostedGroup *g
    h.step_log = on
    for i in range(h.group_count):
        g = h.groups[i]
        if on and g.replica != NULL:
            save_state(g)
            g.told.in_force = g.replica.chosen >= g.replica.members.in_force
            emit(h, g, BEGINS, g.replica.members.voters, &g.replica.promised, NULL, 0)


# ---- Python's threads ----

cdef str ballot_text(const Ballot *ballot):
    return f"{ballot.round}.{ballot.node}" if ballot.round else "none"


cdef str step_text(const Step *s, uint64_t lost):
    cdef uint32_t i
    nodes = ", ".join([str(s.nodes[i]) for i in range(s.count)]) or "none"
    text = TEXTS[s.what] % {
        "nodes": f"node{'s' if s.count > 1 else ''} {nodes}", "number": s.number,
        "ballot": ballot_text(&s.ballot), "other": ballot_text(&s.other),
    }
    before = f"({lost} lines of this log were lost here) " if lost else ""
    return f"{before}at {s.at / 1e9:.6f}: {text}"
