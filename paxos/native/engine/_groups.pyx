# cython: language_level=3
"""Makes and drops groups. The .pxd file describes the functions.

**A new group** begins with a RECORD_BASE. It says that nothing was promised or accepted. All other records of the group
come later in the log. So a restart that finds a vote also finds the group, without the table of groups in Python.

A new replica can safely start without promises. There are two cases. Either this incarnation of the node never
had a replica of the group. Or the node has lost its log. Then the node is a new incarnation, which the group does not
know yet. The node votes only after the group has accepted the new incarnation as a member (rule 10).

**A dropped group** leaves its id in the log for good (rule 35).

The *first group* (id 0) exists on every node, and its members are the members of the cluster. An *incarnation* is the random id
of a node's log. To *stand* means to stand for election.
"""
cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memmove, memset

from paxos._core cimport replica_base_again, replica_free, replica_allow_leading
from paxos.native.engine._busy cimport busy_add, busy_remove, busy_unsealed
from paxos.native.engine._chosen_cache cimport cache_free, frame_head
from paxos.native.engine._effects cimport begin, execute_effects, held_free, make_replica, node_member_indexes, send
from paxos.native.engine._ids cimport ids_free
from paxos.native.engine._queues cimport clock_now
from paxos.native.engine._state cimport group_of, may_stand
from paxos.native.engine._peer_clocks cimport peer_clocks_reached
from paxos.native.log._log_writer cimport highs_free, index_free, store_append
from paxos.native.protocol._membership cimport membership_read
from paxos.native.protocol._replica cimport Replica, slack_of_voters
from paxos.native.protocol._batch_timestamps cimport STAMP_KIND
from paxos.native.protocol._types cimport (
    Dropped, FRAME_JOIN, Frame, GROUP_ID_MAX, Join, Membership, RECORD_DROPPED, bit, popcount, xrealloc, xzalloc,
)

cdef enum:
    MAX_RANGES = 1024               # maximum number of ranges in one RECORD_DROPPED
    ASK_EVERY_NS = 100000000        # ns between two calls of groups_ask that send something
    MOST_JOINS = 8                  # maximum number of JOINs per call of groups_ask
    URGENT_JOINS = 6                # at most this many JOINs go to endangered groups ahead of their turn


cdef HostedGroup *groups_add(Host *h, uint32_t id) noexcept nogil:
    cdef HostedGroup *g = <HostedGroup *>xzalloc(sizeof(HostedGroup))
    g.id = id
    g.may_lead = True
    g.served = id == 0
    busy_add(h, g)
    return g


cdef void _free(Host *h, HostedGroup *g) noexcept nogil:
    if g.sharing != NULL:
        h.sharing.end(h, g)
    cache_free(g)
    held_free(&g.held)
    index_free(&g.index)
    highs_free(&g.highs)
    replica_free(g.replica)
    free(g)


cdef void groups_free(Host *h) noexcept nogil:
    cdef uint32_t i
    for i in range(h.group_count):
        _free(h, h.groups[i])
    free(h.groups)
    free(h.busy)
    free(h.timers)
    h.groups = h.busy = h.timers = NULL
    h.group_count = h.busy_count = h.timer_count = h.group_capacity = h.outside = h.awaits_checkpoint = 0
    h.unsealed = NULL
    ids_free(&h.ids)
    free(h.dropped)
    h.dropped = NULL
    h.dropped_count = h.dropped_capacity = 0
    h.dropped_segment = 0
    h.dropped_unlogged = False


cdef void groups_make(Host *h, uint32_t id, const Value *members) noexcept nogil:
    cdef Membership m
    cdef HostedGroup *g
    cdef uint64_t segment = h.store.writer.segment
    memset(&m, 0, sizeof(Membership))
    # NodeEngine.make_group() has checked the bytes, and that the cluster is bootstrapped.
    if (group_of(h, id) != NULL or groups_dropped(h, id)
            or membership_read(&m, members.data, members.size) != 0):
        return
    g = groups_add(h, id)
    make_replica(h, g, &m)
    replica_base_again(g.replica, h.now)
    execute_effects(h, &g.replica.out, g)
    g.base_segment = segment
    begin(h, g)
    # All nodes make the group at the same moment. If two of them stood for election, the first winner would soon lose the
    # leadership, and the outcome of its first values would be unknown. So the nodes stand one after the other,
    # in a different order for each group.
    g.replica.election_deadline += (<uint64_t>g.replica.self + id) % m.count * (h.options.election_min + slack_of_voters(g.replica))


@cython.overflowcheck(False)        # the id of the clock is a hash
cdef bint group_stamp(Host *h, HostedGroup *g) noexcept nogil:
    cdef Replica *r = g.replica
    if r.queue_head == NULL and r.requests.head == NULL:
        return True
    if h.wall_known:
        r.stamp.kind = STAMP_KIND
        r.stamp.version = g.version
        # Each group gives this clock a different id, because the id seeds the random numbers of the group's state machines.
        r.stamp.clock = r.inc_lo + (<uint64_t>h.options.node << 32) + r.restart_count + g.id * 0x9E3779B97F4A7C15ULL
        r.stamp.clock += r.ballot.round * 0xD1B54A32D192ED03ULL     # so a leader that returns measures from `learned_at`, too
        r.stamp.clock |= <uint64_t>1 << 63
        r.stamp.reading = clock_now(&h.queues.clock)    # h.now may be older than the proposals in the queue
        r.stamp.learned = g.learned
        r.stamp.learned_at = g.learned_at
        r.stamp.time = peer_clocks_reached(h, g, r.stamp.reading)
        if r.stamp.time == 0:
            h.peer_clocks_wanted = True
            return False
    # Hold batches until Python starts the group, because only Python knows the group's version. Python may never start it, for
    # example after the first group's state machine has failed. So after a timeout, let another node lead.
    if not g.served and h.now - r.elected_at > h.options.election_max + slack_of_voters(r):
        g.unserved = True
        group_stand(h, g)
    return g.served and not g.timestamps_wait


# ---- dropped groups ----

cdef size_t _first_range_above(const Host *h, uint32_t id) noexcept nogil:
    """Returns the index of the first range with an id above `id`."""
    cdef size_t low = 0, high = h.dropped_count, middle
    while low < high:
        middle = (low + high) // 2
        if h.dropped[middle].first > id:
            high = middle
        else:
            low = middle + 1
    return low


cdef bint groups_dropped(const Host *h, uint32_t id) noexcept nogil:
    cdef size_t at = _first_range_above(h, id)
    return at > 0 and id <= h.dropped[at - 1].last


cdef void _add_dropped_range(Host *h, uint32_t first, uint32_t last) noexcept nogil:
    """Marks the ids from `first` to `last` as dropped. Overlapping or adjacent ranges are merged."""
    cdef size_t at = _first_range_above(h, first), end
    if at > 0 and h.dropped[at - 1].last + 1 >= first:
        at -= 1
    end = at
    while end < h.dropped_count and h.dropped[end].first <= last + 1:
        first = min(first, h.dropped[end].first)
        last = max(last, h.dropped[end].last)
        end += 1
    if h.dropped_count == h.dropped_capacity:
        h.dropped_capacity = max(<size_t>16, 2 * h.dropped_capacity)
        h.dropped = <Dropped *>xrealloc(h.dropped, h.dropped_capacity * sizeof(Dropped))
    memmove(h.dropped + at + 1, h.dropped + end, (h.dropped_count - end) * sizeof(Dropped))
    h.dropped_count = h.dropped_count + 1 - (end - at)
    h.dropped[at].first = first
    h.dropped[at].last = last


cdef bint _log_dropped_ranges(Host *h, const Dropped *ranges, size_t count) noexcept nogil:
    """Adds ranges to the pending log write. Returns False if the log has no space, or if older records wait for space."""
    cdef int error = 0
    if h.backlog.count or store_append(
            h.store, RECORD_DROPPED, 0, 0, ranges, count * sizeof(Dropped), NULL, 0, &error) == 0:
        return False
    if h.groups[0].replica != NULL:
        busy_unsealed(h, h.groups[0])       # a later write must prove that these ids are durable (rule 13)
    return True


cdef void groups_drop(Host *h, uint32_t id) noexcept nogil:
    cdef HostedGroup *g = group_of(h, id)
    cdef Dropped id_range
    if id == 0 or groups_dropped(h, id):
        return
    if h.dropped_segment == 0:
        h.dropped_segment = h.store.writer.segment
    _add_dropped_range(h, id, id)
    id_range.first = id_range.last = id
    if not _log_dropped_ranges(h, &id_range, 1):
        h.dropped_unlogged = True
    if h.oldest_log_user == id:
        h.log_pinned = False
    h.pruning = True                    # this group may have been the only one that still needed old segments
    if g != NULL:
        h.outside -= g.outside
        h.awaits_checkpoint -= g.awaits_checkpoint
        busy_remove(h, g)
        _free(h, g)


cdef void groups_log(Host *h) noexcept nogil:
    cdef uint64_t segment = h.store.writer.segment
    cdef size_t at = 0
    if not h.dropped_unlogged:
        return
    while at < h.dropped_count:
        if not _log_dropped_ranges(h, h.dropped + at, min(h.dropped_count - at, <size_t>MAX_RANGES)):
            return                  # no space: a later call retries with all ranges
        at += MAX_RANGES
    h.dropped_unlogged = False
    h.dropped_segment = segment


cdef int groups_restore(Host *h, const uint8_t *body, uint32_t size, uint64_t segment) noexcept nogil:
    cdef Dropped id_range
    cdef uint32_t i
    if size == 0 or size % sizeof(Dropped) != 0:
        return -1
    for i in range(size // <uint32_t>sizeof(Dropped)):
        memcpy(&id_range, body + i * sizeof(Dropped), sizeof(Dropped))
        if not 0 < id_range.first <= id_range.last <= GROUP_ID_MAX:
            return -1
        _add_dropped_range(h, id_range.first, id_range.last)
    h.dropped_segment = segment
    return 0


# ---- all groups of a node ----

cdef void _join(Host *h, const HostedGroup *g) noexcept nogil:
    cdef uint8_t out[80]
    cdef Frame f
    cdef Join join
    frame_head(h, &f, FRAME_JOIN, sizeof(out))
    f.group = g.id
    join.inc_hi = f.inc_hi
    join.inc_lo = f.inc_lo
    memcpy(out, &f, sizeof(Frame))
    memcpy(out + sizeof(Frame), &join, sizeof(Join))
    send(h, node_member_indexes(g, g.replica.members.present & ~bit(g.replica.self)), out, sizeof(out), NULL)


cdef bint _endangered(const HostedGroup *g, uint32_t connected) noexcept nogil:
    """Whether a group has a majority without this node, but would lose the majority if one more node failed."""
    cdef uint32_t voters = g.replica.members.voters
    return popcount(node_member_indexes(g, voters & ~bit(g.replica.self)) & connected) == popcount(voters) // 2 + 1


cdef void groups_ask(Host *h) noexcept nogil:
    """Sends a JOIN for some groups: first for endangered groups, and then for the next groups in Host.groups.

    A group without a majority cannot answer. So such a group must not use up the JOINs of the other groups.
    """
    cdef uint32_t i, _, connected, sent = 0
    cdef const HostedGroup *g
    if h.outside == 0 or h.now < h.ask_due:
        return
    h.ask_due = h.now + ASK_EVERY_NS
    connected = h.link.connected(h.link.context)
    for i in range(h.group_count):
        g = h.groups[(<uint64_t>h.now // ASK_EVERY_NS * 7919 + i) % h.group_count]  # the search begins elsewhere each time
        if sent < URGENT_JOINS and g.outside and _endangered(g, connected):
            sent += 1
            _join(h, g)
    for _ in range(h.group_count):
        if sent == MOST_JOINS:
            return
        h.asked = (h.asked + 1) % h.group_count
        if h.groups[h.asked].outside:
            sent += 1
            _join(h, h.groups[h.asked])


cdef inline bint _lost_membership(const Host *h) noexcept nogil:
    """Whether the first group has removed or replaced the incarnation of this node.

    No other node can then tell whether this node runs on an old copy of its data (rules 10 and 31), so they ignore its votes.
    But the only voter of a group needs no other node, so it must stop by itself.
    """
    cdef const Replica *first = h.groups[0].replica
    return first != NULL and first.outsider and first.was_member


cdef void group_stand(Host *h, HostedGroup *g) noexcept nogil:
    cdef bint may_lead = may_stand(h, g) and not (g.id != 0 and _lost_membership(h))
    if g.replica != NULL:
        g.replica.disk_full = h.disk_full
        if g.replica.may_lead != may_lead:
            replica_allow_leading(g.replica, h.now, may_lead)
            execute_effects(h, &g.replica.out, g)


cdef void groups_stand(Host *h) noexcept nogil:
    cdef uint32_t i
    for i in range(h.group_count):
        group_stand(h, h.groups[i])


cdef void groups_stop_voting(Host *h) noexcept nogil:
    h.may_lead = False
    groups_stand(h)
    h.link.flush(h.link.context, h.now)
    h.stopped_voting = True
