# cython: language_level=3
"""Handles messages and requests about the members of the cluster. The .pxd file describes the functions.

An *incarnation* is the random id of a node's log, so a node that has lost its log returns as a new incarnation. A *copy* is a
process that runs on a copied or restored data directory (_old_copies). The members of the *first group* are the cluster's nodes.
"""
from libc.stdint cimport int64_t, uint32_t
from libc.stdio cimport snprintf
from libc.string cimport memcpy

from paxos._core cimport replica_change, replica_members, replica_replace
from paxos.native.engine._effects cimport execute_effects
from paxos.native.engine._queues cimport ALARM_NEWER_MEMBERS, queues_alarm
from paxos.native.protocol._bootstrap cimport bootstrap_newer
from paxos.native.protocol._membership cimport membership_alone, membership_has, membership_index, membership_rows
from paxos.native.engine._state cimport group_of
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica
from paxos.native.protocol._starts cimport starts_answered, starts_newest
from paxos.native.protocol._types cimport Change, Member, Membership, NO_ROW, Start, bit

cdef enum:
    LEADERLESS_SECONDS = 10         # minimum seconds without a leader before this node trusts an unknown node


cdef void members_join(Host *h, const Frame *frame) noexcept nogil:
    cdef HostedGroup *g = group_of(h, frame.group)
    cdef const Replica *first = h.groups[0].replica
    # The first group decides which incarnation of a node belongs to the cluster. Check this here, because a copy of the node may
    # send JOIN to the other groups, too.
    if frame.group != 0 and (first == NULL or not membership_has(&first.members, frame.sender, frame.inc_hi,
                                                                 frame.inc_lo)):
        return
    # A copy of an earlier incarnation, running elsewhere, must not replace the current incarnation.
    if g != NULL and g.replica != NULL and starts_newest(&h.bootstrap.starts, frame):
        replica_replace(g.replica, h.now, frame.sender, frame.inc_hi, frame.inc_lo)
        execute_effects(h, &g.replica.out, g)


cdef bint _is_alone(const Host *h, const Replica *r) noexcept nogil:
    """Whether this node has known no leader for some time. The members that it knows may all have been removed.

    Always False for a sole voter: it chose its members itself, so it accepts no membership from another node.
    """
    cdef int64_t since = max(h.awake, max(h.met_at, r.leader_contact))
    cdef int64_t max_wait = max(LEADERLESS_SECONDS * <int64_t>1000000000, max(2 * h.options.election_max, 3 * r.leader_every))
    return r.role != ROLE_LEADER and not membership_alone(r) and h.now - since >= max_wait


cdef void members_met(Host *h) noexcept nogil:
    """Records the first contact with a member after a long isolation. That member may soon report a leader.

    A reconnection after a short break is ignored, because a removed node accepts each connection and closes it at once.
    """
    if h.now - h.contact_at >= LEADERLESS_SECONDS * <int64_t>1000000000:
        h.met_at = h.now
    h.contact_at = h.now


cdef void _alarm_if_outgrown(Host *h, const Frame *frame) noexcept nogil:
    """Raises an alarm if this node believes that it is the only voter, but another node has a newer membership.

    A sole voter chooses each membership itself. So a newer one proves that a copy of its data directory runs somewhere (rule 31).
    This node cannot know whether it or the sender is the copy.
    """
    cdef char text[768]
    cdef Membership members
    if (h.outgrown or not membership_alone(h.groups[0].replica)
            or not bootstrap_newer(&h.bootstrap, frame, &members)):
        return
    h.outgrown = frame.sender
    snprintf(text, sizeof(text), "node %u has newer members of this cluster, but this node was its only voter. So one "
             "of the two runs on an old copy of a data directory, and each takes writes that the other one never gets. "
             "Stop the node that runs on the copy. Keep both data directories", frame.sender)
    queues_alarm(&h.queues, ALARM_NEWER_MEMBERS, 50, text)


cdef void members_told(Host *h, const Frame *frame, bint answers) noexcept nogil:
    """Handles a newer membership from another node.

    Without this message, a node could not learn the present members if all members that it knows were removed while the
    node was stopped. But the sender may also be a copy that runs elsewhere, and may have chosen other members together with
    other copies (rule 31). So this node believes an unknown sender only while this node finds no leader. This node
    believes a member only if that member answers at its address.

    `answers` is true if the frame has arrived on a connection that this node has dialled.
    """
    cdef Membership members
    cdef HostedGroup *g = h.groups[0]     # the sender's membership is that of the first group
    cdef bint known = membership_index(&h.bootstrap.members, frame.sender) != NO_ROW
    if g.replica == NULL or not (answers or (starts_newest(&h.bootstrap.starts, frame) if known
                                             else _is_alone(h, g.replica))):
        if g.replica != NULL and not known:
            _alarm_if_outgrown(h, frame)
        return
    if bootstrap_newer(&h.bootstrap, frame, &members):
        replica_members(g.replica, h.now, &members)
        execute_effects(h, &g.replica.out, g)


cdef bint members_rival_alive(const Host *h, const Frame *frame) noexcept nogil:
    """Whether the membership lists another incarnation of the sender, which was heard from within the election timeout."""
    cdef const Replica *r = h.groups[0].replica
    cdef const Member *m
    cdef uint32_t member_index
    if r == NULL:
        return False
    member_index = membership_index(&r.members, frame.sender)
    m = &r.members.members[member_index]
    return (member_index != NO_ROW and (m.inc_hi != frame.inc_hi or m.inc_lo != frame.inc_lo)
            and r.last_contact[member_index] != 0 and h.now - r.last_contact[member_index] < h.options.election_max)


cdef bint _keeps_majority(const Host *h, const Membership *next) noexcept nogil:
    """Whether a majority of the new voters still have their logs, as far as this node knows.

    A node that has lost its log answers with a new incarnation. It can vote again only after the group admits that incarnation.
    Until then, the group may need the vote of a node that leaves.
    """
    cdef const Start *met
    cdef const Member *m
    cdef uint32_t i, voters = 0, lost = 0
    for i in range(next.count):
        m = &next.members[i]
        if not next.voters & bit(i):
            continue
        voters += 1
        met = starts_answered(&h.bootstrap.starts, m.node)
        lost += met != NULL and (m.inc_hi != 0 or m.inc_lo != 0) and (met.inc_hi != m.inc_hi or met.inc_lo != m.inc_lo)
    return lost == 0 or 2 * (voters - lost) > voters


cdef void members_change(Host *h, HostedGroup *g, const Value *value) noexcept nogil:
    cdef Membership next
    cdef Change head
    if g.replica == NULL:
        return
    next = g.replica.members
    memcpy(&head, value.data, sizeof(Change))           # GroupEngine.change_members() has checked the bytes
    if (membership_rows(&next, value.data, value.size) == 0 and head.version == next.version
            and _keeps_majority(h, &next)):
        replica_change(g.replica, h.now, &next)
