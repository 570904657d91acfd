# cython: language_level=3
"""Sleep: a group without work sends no messages and has no timeouts.

    leader                                                                    another member
    sleep_due: nothing is in flight,    |-- SLEEP ------------------------->| sleep_asked: this node knows the same
    and all members know everything     |                                   | instances, and nothing waits here
                                        |                                   |
    any frame ends the sleep            |<-------------- FORWARD, for example | its first proposal ends the sleep

The first group of a node never sleeps. While other groups sleep, the host watches whether the nodes of their leaders
are alive (see native/engine/_alive). It reports a lost node with replica_peer. So a sleeping leader that has failed is
replaced without its help.

Sleep only suspends timeouts. It does not change what a node has promised, accepted or learned. If a member misses the
SLEEP, or if it still has something to do, its timeouts keep running. Then its next frame ends the sleep of the others. Leases
expire in real time, so a group holds no lease after a long sleep.
"""
from libc.stdint cimport uint32_t

from paxos.native.protocol._election cimport election_deaf, election_reachable
from paxos.native.protocol._membership cimport membership_settled, votes
from paxos.native.protocol._replica cimport ROLE_FOLLOWER, ROLE_LEADER, frame_begin, frame_end, others
from paxos.native.protocol._requests cimport requests_wait
from paxos.native.protocol._types cimport (
    FRAME_ACCEPTED, FRAME_ASK_SHARE, FRAME_HEARTBEAT_REPLY, FRAME_SHARE, FRAME_SLEEP, MEMBER_LEARNER, ballot_compare, bit,
    is_quorum,
)


cdef bint _idle(const Replica *r) noexcept nogil:
    """Whether no proposal, read or missing value waits on this node."""
    return (r.pending_first == r.pending_end and r.read_token == 0 and not r.learning and r.reported_chosen <= r.chosen
            and r.granting == 0 and r.owed == 0 and r.late == 0)


cdef bint _done(const Replica *r) noexcept nogil:
    """Whether this leader has nothing to do, and all members that it can reach know all chosen values."""
    cdef uint32_t i, reachable = election_reachable(r) & ~r.down
    if requests_wait(r):
        return False
    if (not _idle(r) or not r.leader_settled or r.next_instance != r.chosen or r.noticed != r.chosen
            or r.queue_head != NULL or r.chosen < membership_settled(r) or r.wanted != NULL or r.joiner or r.extending
            or r.lease_wanted or r.hand_to or r.prefer or not is_quorum(&r.members, r.chosen, reachable)):
        return False
    for i in range(r.members.count):
        if r.members.members[i].node != 0 and r.members.members[i].role == MEMBER_LEARNER:
            return False            # a learner becomes a voter as soon as it has caught up
        if i != r.self and reachable & bit(i) and r.known[i] != r.chosen:
            return False
        if r.asked_reads[i].read.token != 0 and not r.asked_reads[i].answered:
            return False
    return True


cdef bint sleep_due(Replica *r) noexcept nogil:
    cdef Sleep *body
    if r.options.group == 0 or r.role != ROLE_LEADER:
        return False
    if not _done(r) or r.quiet_at != r.chosen:
        r.quiet_at = r.chosen
        r.quiet_since = r.now
    if r.now - r.quiet_since < r.options.election_min:
        return False
    body = <Sleep *>frame_begin(r, FRAME_SLEEP, others(r), r.promise_record, sizeof(Sleep))
    body.ballot = r.ballot
    frame_end(r, NULL)
    r.asleep = True
    r.slept_at = r.now
    return True


cdef void sleep_asked(Replica *r, uint32_t index, const Frame *frame, const Sleep *body) noexcept nogil:
    if (r.role == ROLE_FOLLOWER and r.leader == r.members.members[index].node and r.leader_settled
            and ballot_compare(&body.ballot, &r.leader_ballot) == 0 and ballot_compare(&r.promised, &body.ballot) <= 0
            and frame.chosen == r.chosen and frame.chain == r.chain and _idle(r)):
        r.asleep = True
        r.slept_at = r.now


cdef void sleep_end(Replica *r) noexcept nogil:
    if not r.asleep:
        return
    r.asleep = False
    # The others were silent because they slept. So the time asleep does not count toward the election timeout.
    election_deaf(r, r.now - r.slept_at)
    r.heartbeat_due = r.now
    r.quiet_since = r.now


cdef bint sleep_ends(const Replica *r, const Frame *frame) noexcept nogil:
    # Late replies to messages from before the sleep do not wake the group, unless the sender has a higher watermark.
    return frame.type not in (FRAME_HEARTBEAT_REPLY, FRAME_ACCEPTED, FRAME_ASK_SHARE, FRAME_SHARE) or frame.chosen > r.chosen


cdef bint sleep_disturbed(const Replica *r, uint32_t index, bint up) noexcept nogil:
    # A leader wakes to update a member that has reconnected, or to step down after losing its majority. Other members wake only
    # if they lose their leader.
    if r.role == ROLE_LEADER:
        return up or not is_quorum(&r.members, r.chosen, ~(r.down | bit(index)))
    return not up and r.members.members[index].node == r.leader


cdef bint sleep_asks(const Replica *r) noexcept nogil:
    return not votes(r) or (r.options.group != 0 and not (r.may_lead and r.options.priority))
