# cython: language_level=3
"""Membership changes: which change a leader proposes, and when.

There are three reasons for a change:

- The host asks for a change (changes_ask).
- A new incarnation asks to replace a member that has lost its log (changes_join, rule 10).
- A learner has caught up and becomes a voter (changes_tick).

The leader proposes the next change only after the previous one is complete (rule 24). Otherwise, in a cluster of three,
one member might have lost its vote already while two others do not vote yet.
"""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdlib cimport free

from paxos.native.protocol._leadership cimport leadership_best, leadership_hand
from paxos.native.protocol._membership cimport membership_follows, membership_index, membership_remove, membership_settled
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica, slack
from paxos.native.protocol._sleep cimport sleep_end
from paxos.native.protocol._types cimport MEMBER_LEARNER, MEMBER_VOTER, Member, Membership, NO_ROW, xalloc

cdef enum:
    MAX_LAG_INSTANCES = 512         # a learner becomes a voter only if it lags by at most this many instances


cdef bint _free(const Replica *r) noexcept nogil:
    """Whether this leader may propose a change: it must be established, and the last change must be complete (rule 24)."""
    return r.leader_settled and r.change_at <= r.chosen and r.chosen >= membership_settled(r)


cdef bint changes_ask(Replica *r, const Membership *next) noexcept nogil:
    if (r.role != ROLE_LEADER or not _free(r) or next.version != r.members.version
            or not membership_follows(next, &r.members)):
        return False
    if r.wanted == NULL:
        r.wanted = <Membership *>xalloc(sizeof(Membership))
    r.wanted[0] = next[0]
    return True


cdef void changes_join(Replica *r, uint32_t index, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef int64_t last_contact = r.last_contact[index]
    sleep_end(r)
    # Undo the shift by sleep_end: the group's sleep does not explain the old incarnation's silence.
    r.last_contact[index] = last_contact
    if r.role == ROLE_LEADER:
        r.joiner = index + 1
        r.joiner_hi = inc_hi
        r.joiner_lo = inc_lo
        r.joiner_until = r.now + (r.options.election_max + slack(r, index)) * 4


cdef bint _joins(Replica *r, Membership *next) noexcept nogil:
    """Prepares a membership in which the new incarnation replaces the old one. Returns False if the old incarnation was heard
    from recently. In that case two processes use the same node id, and the old incarnation stays the member."""
    cdef uint32_t index = r.joiner - 1
    cdef Member *m = &r.members.members[index]
    if (r.now >= r.joiner_until or index == r.self or (m.inc_hi == r.joiner_hi and m.inc_lo == r.joiner_lo)
            or r.now - r.last_contact[index] < r.options.election_max + slack(r, index)):
        r.joiner = 0
        return False
    if not _free(r):
        return False
    next[0] = r.members
    next.members[index].inc_hi = r.joiner_hi
    next.members[index].inc_lo = r.joiner_lo
    r.joiner = 0
    return True


cdef void changes_tick(Replica *r) noexcept nogil:
    """A learner that has caught up becomes a voter. If it replaces another node, the same change removes that node."""
    cdef Membership next
    cdef uint32_t i, k
    if not _free(r) or r.wanted != NULL or r.hand_to != 0:
        return
    for i in range(r.members.count):
        # The election has set `last_contact` for all members, so only later times prove that a member answers. A learner that
        # still needs a checkpoint has not caught up.
        if (r.members.members[i].node == 0 or r.members.members[i].role != MEMBER_LEARNER or r.last_contact[i] <= r.elected_at
                or r.now - r.last_contact[i] >= r.options.election_min or r.known[i] + MAX_LAG_INSTANCES < r.chosen
                or r.known[i] < r.first_instance):
            continue
        if r.admitted != 0 and r.admitted != r.members.members[i].node:
            continue
        k = membership_index(&r.members, r.members.instead[i])
        if k == r.self and leadership_best(r) != NO_ROW:
            leadership_hand(r, leadership_best(r))    # the next leader will propose this change
            return
        next = r.members
        next.members[i].role = MEMBER_VOTER
        next.instead[i] = 0
        if k != NO_ROW:
            membership_remove(&next, k)
        changes_ask(r, &next)
        return


cdef bint changes_due(Replica *r, Membership *next) noexcept nogil:
    cdef bint due
    if r.wanted != NULL:
        due = _free(r) and r.wanted.version == r.members.version
        next[0] = r.wanted[0]
        changes_forget(r)
        return due
    return r.joiner != 0 and _joins(r, next)


cdef void changes_forget(Replica *r) noexcept nogil:
    free(r.wanted)
    r.wanted = NULL
