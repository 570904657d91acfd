# cython: language_level=3
"""The wall clocks of all nodes, as this node knows them (rule 37). The timestamps of all groups take their time from here.

Python tells the engine the wall clock of this node. ALIVE frames bring the other clocks, so no timestamp waits for the Python
code of another node. Each wall clock is kept as its offset from the monotonic clock of this node. A frame that is late
makes a wall clock seem earlier, but never later.

A timestamp gets the latest time that the clocks of a majority of the voters have reached. So a minority cannot push it ahead.
"""
from libc.stdint cimport int64_t, uint32_t
from libc.stdio cimport snprintf

from paxos.native.engine._histogram cimport shared_set
from paxos.native.engine._queues cimport ALARM_CLOCK_WRONG, clock_now, queues_alarm
from paxos.native.engine._state cimport Host, HostedGroup, PeerClock
from paxos.native.protocol._membership cimport membership_index
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport NO_ROW, bit, popcount

cdef int64_t SECOND = 1000000000
cdef int64_t FRESH_NS = 60 * SECOND     # the wall clock of another node stays valid for this long after its last frame
cdef int64_t FAR_NS = 5 * SECOND        # a larger difference to the majority raises the alarm
cdef int64_t LATEST_NS = <int64_t>1 << 62  # later times could overflow


cdef bint peer_clocks_note(Host *h, uint32_t node, int64_t wall) noexcept nogil:
    cdef PeerClock *known = &h.peer_clocks[membership_index(&h.bootstrap.members, node)]
    cdef int64_t now = clock_now(&h.queues.clock)      # h.now may be older than the frame
    cdef bint new = known.node != node or now - known.reported_at >= FRESH_NS
    if not 0 < wall < LATEST_NS:
        return False
    known.node = node
    known.offset = wall - now
    known.reported_at = now
    peer_clocks_publish(h)
    return new


cdef uint32_t _offsets(const Host *h, const HostedGroup *g, uint32_t voters, int64_t *out) noexcept nogil:
    """Writes the offsets of the known wall clocks of these voters to `out`, the latest first. Returns their number."""
    cdef uint32_t i, at, member_index, node, count = 0
    cdef int64_t offset
    for i in range(g.replica.members.count):
        if not voters & bit(i):
            continue
        node = g.replica.members.members[i].node
        member_index = i if g.id == 0 else g.member_indexes[i]
        if node == h.options.node:
            offset = h.wall_offset
        elif (member_index != NO_ROW and h.peer_clocks[member_index].node == node
              and h.now - h.peer_clocks[member_index].reported_at < FRESH_NS):
            offset = h.peer_clocks[member_index].offset
        else:
            continue
        at = count
        while at and out[at - 1] < offset:
            out[at] = out[at - 1]
            at -= 1
        out[at] = offset
        count += 1
    return count


cdef int64_t peer_clocks_reached(const Host *h, const HostedGroup *g, int64_t now) noexcept nogil:
    cdef const Replica *r = g.replica
    cdef int64_t offsets[32]
    cdef uint32_t voters = r.members.before if r.next_instance < r.members.in_force else r.members.voters
    cdef uint32_t majority = popcount(voters) // 2 + 1
    return max(now + offsets[majority - 1], 1) if _offsets(h, g, voters, offsets) >= majority else 0


cdef void peer_clocks_publish(Host *h) noexcept nogil:
    cdef int64_t reached = peer_clocks_reached(h, h.groups[0], h.now) if h.wall_known and h.groups[0].begun else 0
    if reached:
        shared_set(&h.peer_clocks[<int>NO_ROW].offset, reached - h.now)


cdef void peer_clocks_check_own(Host *h) noexcept nogil:
    cdef const HostedGroup *first = h.groups[0]
    cdef int64_t offsets[32]
    cdef char text[256]
    cdef uint32_t i, far = 0, majority = popcount(first.replica.members.voters) // 2 + 1
    cdef uint32_t count = _offsets(h, first, first.replica.members.voters, offsets)
    cdef int64_t difference = 0
    if count < majority:
        return
    for i in range(count):
        if not -FAR_NS <= h.wall_offset - offsets[i] <= FAR_NS:
            difference = h.wall_offset - offsets[i]
            far += 1
    if far >= majority and not h.wall_wrong:
        snprintf(text, sizeof(text), "the wall clock of this node differs from those of a majority of the voters, by "
                 "%+lld s. The agreed time does not follow a single clock. Correct the clock of this machine, for example "
                 "with NTP", <long long>(difference // SECOND))
        queues_alarm(&h.queues, ALARM_CLOCK_WRONG, 40, text)
    h.wall_wrong = far >= majority
