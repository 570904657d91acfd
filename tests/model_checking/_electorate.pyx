# cython: language_level=3, overflowcheck=False
"""Checks the states of scopes with membership changes.

This module reads the disks and the chosen values. It does not use the memberships that the cores keep in memory. The voters
of an instance follow from the changes that were chosen at lower instances. So the check goes through the instances in
ascending order. An acceptance counts if the incarnation that made it is one of the voters.
"""
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcpy, memset

from paxos.native.protocol._types cimport (
    Ballot, Change, MEMBER_VOTER, MembershipRow, VALUE_CHANGE, Value, ballot_compare, bit, is_majority,
)
from model_checking._book cimport Book, DEEPEST, NODES, ballot_of
from model_checking._local cimport About, Host, LIFE, Scope, WRONG_AHEAD, WRONG_LEFT, WRONG_UNPROMISED

cdef struct Electorate:
    uint32_t voters
    uint32_t lives                  # bit i: node i votes as its second incarnation
    uint32_t version                # the number of changes that took effect
    uint64_t in_force               # the first instance at which `voters` vote, or 0
    uint32_t before                 # the voters below that instance
    uint32_t lives_before
    uint32_t changes                # the number of changes of the voters


cdef void _changed(Electorate *e, const Scope *scope, uint64_t instance, const Value *value) noexcept nogil:
    """Applies a chosen change of the membership.

    The change has no effect if it is based on an older membership, or if the previous change is not complete. A change
    is complete after the first instance of its new voters has been chosen.
    """
    cdef Change change
    cdef MembershipRow row
    cdef uint32_t _, voters = 0, lives = 0
    cdef size_t at = sizeof(Change)
    memcpy(&change, value.data, sizeof(Change))
    if change.version != e.version or (e.in_force and instance <= e.in_force):
        return
    e.version += 1
    for _ in range(change.count):
        memcpy(&row, value.data + at, sizeof(row))
        at += sizeof(row) + row.address
        if row.node != 0 and row.role == MEMBER_VOTER:
            voters |= bit(row.node - 1)
            if row.inc_hi > LIFE:
                lives |= bit(row.node - 1)
    if voters != e.voters or lives != e.lives:
        e.before, e.lives_before = e.voters, e.lives
        e.voters, e.lives = voters, lives
        e.in_force = instance + scope.alpha
        e.changes += 1


cdef bint electorate_confirms(const Host *h, uint32_t member) noexcept nogil:
    """Whether the quorums of rule 20 have answered the round that a leader has sent for the question of a member.

    Without a round, only the question itself counts as an answer.
    """
    cdef Electorate e
    cdef uint64_t index = h.core.asked_reads[member].index
    cdef uint64_t round = h.core.asked_reads[member].round
    cdef uint32_t i, answers = bit(h.index)
    memset(&e, 0, sizeof(Electorate))
    e.voters = h.scope.voters
    for i in range(min(index, h.known_count)):
        if h.book.copies[h.known[i]].kind == VALUE_CHANGE:
            _changed(&e, h.scope, i, h.book.copies[h.known[i]])
    for i in range(NODES):
        if (h.core.answered[i] >= round) if round != 0 else (i == member):
            answers |= bit(i)
    if index >= e.in_force:
        return is_majority(e.voters, answers)
    answers &= e.before & ~(e.lives ^ e.lives_before)       # new voters do not count yet
    return is_majority(e.before, answers) and is_majority(e.voters, answers)


cdef Verdict electorate_check(Book *b, const Scope *scope, const About **nodes) noexcept nogil:
    cdef Verdict verdict
    cdef Electorate e
    cdef uint32_t at, i, n, life, voters, lives, accepted, promised, level, chosen
    cdef uint64_t here, any_votes = 0
    cdef uint64_t known = scope.alpha   # the voters of all instances below this one are known
    cdef Ballot ballot, other
    memset(&verdict, 0, sizeof(Verdict))
    memset(&e, 0, sizeof(Electorate))
    e.voters = scope.voters
    for n in range(NODES):
        any_votes |= nodes[n].votes[0] | nodes[n].votes[1]
    for at in range(DEEPEST):
        if not any_votes:
            break
        here = any_votes & b.at[at]
        any_votes &= ~here
        if here and at >= known:
            verdict.wrong = WRONG_AHEAD
            return verdict
        voters = e.voters if at >= e.in_force else e.before
        lives = e.lives if at >= e.in_force else e.lives_before
        chosen = 0
        i = 0
        while here:
            if here & 1:
                accepted, promised, level = 0, 0, 0
                ballot = ballot_of(b, b.votes[i].ballot)
                for n in range(NODES):
                    life = lives >> n & 1
                    if nodes[n].votes[life] >> i & 1:
                        accepted |= bit(n)
                    # An acceptance implies a promise. So this check finds an error as soon as the proposer itself has
                    # accepted its value.
                    other = ballot_of(b, nodes[n].promised_by[life])
                    if ballot_compare(&other, &ballot) >= 0:
                        promised |= bit(n)
                    # If a node has lost its disk since its vote, assume that it knew all chosen instances.
                    if nodes[n].life > life or (nodes[n].life == life and nodes[n].chosen[1] >= e.in_force):
                        level |= bit(n)
                if not is_majority(voters, promised):
                    verdict.wrong = WRONG_UNPROMISED
                if is_majority(voters, accepted):
                    verdict.facts |= <uint64_t>1 << b.votes[i].fact
                    chosen = b.votes[i].value + 1
                    if e.in_force and at >= e.in_force:
                        verdict.moved = e.changes
                        if not is_majority(voters, level):
                            verdict.wrong = WRONG_LEFT
            here >>= 1
            i += 1
        if chosen and known == at + scope.alpha:
            known += 1
            if b.copies[chosen - 1].kind == VALUE_CHANGE:
                _changed(&e, scope, at, b.copies[chosen - 1])
    return verdict
