# cython: language_level=3
"""Handles messages and requests about the members of the cluster. The .pxd file describes the functions.

An *incarnation* is the random id of a node's log, so a node that has lost its log returns as a new incarnation. A *copy* is a
process that runs on a copied or restored data directory (_old_copies). The members of the *first group* are the cluster's nodes.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t
from libc.stdio cimport snprintf
from libc.string cimport memcmp, memcpy

from paxos._core cimport replica_change, replica_members, replica_replace
from paxos.native.engine._effects cimport execute_effects
from paxos.native.engine._queues cimport ALARM_NEWER_MEMBERS, ALARM_NO_LIVE_MEMBER, queues_alarm
from paxos.native.protocol._bootstrap cimport bootstrap_kin, bootstrap_members, bootstrap_newer
from paxos.native.protocol._membership cimport membership_alone, membership_has, membership_index, membership_rows
from paxos.native.engine._state cimport group_of
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica
from paxos.native.protocol._starts cimport starts_answered, starts_newest
from paxos.native.protocol._types cimport Change, Hello, Member, Membership, NO_ROW, Start, bit

cdef enum:
    SECOND = 1000000000
    CLAIMED_SECONDS = 5             # the alarm follows after an unknown node has claimed newer members for so long
    ISOLATED_SECONDS = 30           # or after so long a search, if no member answers. They are more likely down than replaced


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


cdef bint _lacks_leader(const Host *h, const Replica *r) noexcept nogil:
    """Whether this node has known no leader for longer than an election takes. It may have missed a change of the members.

    Always False for a sole voter, which has chosen its members itself, and for a node that knows of its removal.
    """
    cdef int64_t max_wait = max(2 * h.options.election_max, 3 * r.leader_every)
    return (r.role != ROLE_LEADER and h.now - max(h.awake, r.leader_contact) >= max_wait and not membership_alone(r)
            and not (r.outsider and r.was_member))


cdef void _alarm_no_live_member(Host *h, const char *sign) noexcept nogil:
    """Raises the alarm once in each search for members.

    The text quotes no address from a HELLO. An operator would put it into cluster=, although it may be that of a copy.
    """
    cdef char text[1024]
    if h.seek_alarmed:
        return
    h.seek_alarmed = True
    snprintf(text, sizeof(text), "this node finds no leader, and knows no live member that leads it to one. %s. If the members "
             "have changed while this node was away, list the present ones in cluster=, and restart this node with its data "
             "directory. Otherwise start the members, or repair the network; see `paxos help members`", sign)
    queues_alarm(&h.queues, ALARM_NO_LIVE_MEMBER, 40, text)


cdef bint members_seek(Host *h) noexcept nogil:
    cdef const Replica *r = h.groups[0].replica
    if r == NULL or not _lacks_leader(h, r):
        h.seeks_since, h.claimed_since, h.seek_alarmed = 0, 0, False
        return False
    if not h.seeks_since:
        h.seeks_since = h.seek_due = h.now
    if h.now < h.seek_due:
        return False
    h.seek_due = h.now + SECOND
    if r.self != NO_ROW and h.now - h.seeks_since >= ISOLATED_SECONDS * <int64_t>SECOND and not h.link.connected(h.link.context):
        _alarm_no_live_member(h, "No member answers")
    return True


cdef void members_claimed(Host *h, uint32_t node) noexcept nogil:
    cdef char text[768]
    if h.seeks_since and not h.claimed_since:
        h.claimed_since = h.now         # a partition may just have ended, so a known member may answer soon
    elif h.seeks_since and h.now - h.claimed_since >= CLAIMED_SECONDS * <int64_t>SECOND:
        snprintf(text, sizeof(text), "An unknown node %u says that it has newer members, but it may belong to a cluster that "
                 "runs on copies of the data directories", node)
        _alarm_no_live_member(h, text)
    elif not h.outgrown and h.groups[0].replica != NULL and membership_alone(h.groups[0].replica):
        # A sole voter chooses each membership itself. So a newer one proves that a copy of its data directory runs somewhere
        # (rule 31). This node cannot know whether it or the sender is the copy.
        h.outgrown = node
        snprintf(text, sizeof(text), "node %u has newer members of this cluster, but this node was its only voter. So one "
                 "of the two runs on an old copy of a data directory, and each takes writes that the other one never gets. "
                 "Stop the node that runs on the copy. Keep both data directories", node)
        queues_alarm(&h.queues, ALARM_NEWER_MEMBERS, 50, text)


cdef size_t members_answer(const Host *h, const Frame *hello, uint8_t *out) noexcept nogil:
    cdef const Membership *members = &h.bootstrap.members
    cdef const Replica *r = h.groups[0].replica
    cdef uint32_t version = (<const Hello *>(hello + 1)).config
    if r == NULL or not bootstrap_kin(&h.bootstrap, hello) or version > members.version:
        return 0
    # A member that takes a table cannot vote until it has the values below that table. So this node must have them, too.
    if (membership_has(members, hello.sender, hello.inc_hi, hello.inc_lo)
            and (version == members.version or r.chosen < members.as_of)):
        return 0
    return bootstrap_members(&h.bootstrap, out)


cdef bint _may_be_member(const Host *h, uint32_t node) noexcept nogil:
    """False for a removed node. cluster= may still name it, and its machine may run a copy by now."""
    cdef const Value *former = h.former_members
    cdef uint32_t i
    if membership_index(&h.bootstrap.members, node) != NO_ROW:
        return True
    if former == NULL:
        return False
    for i in range(former.size // sizeof(node)):
        if memcmp(former.data + i * sizeof(node), &node, sizeof(node)) == 0:
            return False
    return True


cdef void members_told(Host *h, const Frame *frame) noexcept nogil:
    cdef Membership members
    cdef HostedGroup *g = h.groups[0]     # the sender's membership is that of the first group
    if g.replica == NULL or not _may_be_member(h, frame.sender):
        return
    if not bootstrap_newer(&h.bootstrap, frame, h.seeks_since != 0, &members):
        return
    if h.seeks_since:
        h.seeks_since, h.claimed_since = h.now, 0       # this node knows a live member, so no alarm is due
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
