# cython: language_level=3
"""Deletes old segments of the log after a checkpoint, one at a time, the oldest first.

A segment is deleted if all these conditions hold:

- A durable RECORD_BASE contains the number of the first instance in the log. This record repeats the data that the
  replica would lose with the segment: promise, chain checksum and membership. The bootstrap record was written again after the
  RECORD_BASE (rule 15).
- All values in the segment belong to instances before the first instance in the log. The value of a later instance may
  be accepted but not yet chosen, so its segment stays.
- The log is now writing a newer segment.
- The log itself has durably recorded that it now begins after this segment (store_recycle).

While the log is within its budget and the disk is not full, the log keeps some instances below the checkpoint for nodes
that have fallen behind: the `hold` newest instances, and the instances that a peer is reading at the moment.

A corrupt segment is not kept for other nodes. It is deleted as soon as a checkpoint covers its content. Afterwards, the
log is intact again. If the corrupt segment is still being written, the log first continues in a new segment.
A purge deletes all segments so far in the same way.

**Many groups.** The oldest segment may hold the newest records of a group that has had no work since. If a checkpoint
covers all instances of this group, prune_idle_groups *moves* the group: it writes these records again. Otherwise the group
*pins* the segment until it has made a checkpoint.

The log of a leader may reach its budget while a checkpoint is being made. If the disk has little space beyond the budget,
the leader then proposes no new values until the checkpoint is complete.
"""
from libc.stdint cimport uint32_t, uint64_t

from paxos._core cimport replica_base, replica_base_again, replica_install
from paxos.native.engine._queues cimport EVENT_SETTLED, Event, queues_event
from paxos.native.engine._effects cimport execute_effects
from paxos.native.protocol._bootstrap cimport bootstrap_rewrite
from paxos.native.engine._chosen_cache cimport cache_jump
from paxos.native.protocol._acceptor cimport acceptor_log_again
from paxos.native.protocol._replica cimport Pending, Replica
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.log._log_writer cimport highs_at, highs_below, index_chain, index_get, index_trim, store_newest
from paxos.native.protocol._types cimport WINDOW_CHUNKS, Membership, SETTLE_UNKNOWN, bit, is_majority

cdef enum:
    GROUPS_PER_ROUND = 64           # maximum number of groups whose records one round rewrites


cdef bint prune_full(const Host *h) noexcept nogil:
    return h.store.size + h.store.writer.length > h.budget


cdef bint _over_budget(const Host *h) noexcept nogil:
    return h.store.size > h.budget


cdef bint _has_corrupt_segment(const Host *h) noexcept nogil:
    return h.corrupt_segment >= h.store.writer.oldest


cdef bint prune_rotates(const Host *h) noexcept nogil:
    return h.corrupt_segment >= h.store.writer.segment and not h.disk_full


cdef void _rewritten(Host *h, HostedGroup *g, uint64_t segment) noexcept nogil:
    """Call this after a RECORD_BASE was appended to the log. The record is in `segment` or in a newer segment."""
    g.base_segment = segment
    index_trim(&g.index, g.replica.first_instance)
    h.pruning = True
    if g.id == 0:
        _rewrite_node(h, segment)


cdef void _rewrite_node(Host *h, uint64_t segment) noexcept nogil:
    """Rewrites the node-wide records that a restart needs. The RECORD_BASE of each group is not included."""
    h.bootstrap_segment = segment
    bootstrap_rewrite(&h.bootstrap)
    execute_effects(h, &h.bootstrap.out, NULL)
    h.bootstrap.starts.unlogged = True
    h.starts_due = 0
    h.dropped_unlogged = h.dropped_count > 0


cdef void prune_base(Host *h, HostedGroup *g, uint64_t instance) noexcept nogil:
    cdef uint64_t first = instance, segment = h.store.writer.segment
    cdef uint64_t newest
    cdef uint32_t i
    if g.replica == NULL:
        return
    g.covered = max(g.covered, min(instance, g.replica.chosen))
    h.pruning = h.pruning or h.log_pinned  # this group may no longer pin the oldest segment
    if not _over_budget(h) and not _has_corrupt_segment(h) and not h.disk_full:
        first = first - h.hold if first > h.hold else 0
        # The instances kept for other nodes may fill at most a quarter of the log budget. If they filled more, the next
        # checkpoint would be due at once.
        newest = store_newest(h.store, h.budget // 4)
        if newest > h.store.writer.oldest:
            first = max(first, min(instance, highs_at(&g.highs, newest - 1)))
        for i in range(h.bootstrap.members.count):
            if g.reading & bit(i) and g.reads[i].next < first:
                first = g.reads[i].next
    first = min(first, g.cursor)    # Python still has to get the instances from g.cursor on
    # If the beginning stays the same, a new RECORD_BASE is needed only to get rid of a corrupt segment.
    if first == g.replica.first_instance and _has_corrupt_segment(h) and g.base_segment <= h.corrupt_segment < segment:
        if not replica_base_again(g.replica, h.now):
            return                  # the checkpoint does not cover all chosen instances; wait for a later checkpoint
    elif first <= g.replica.first_instance or first > g.replica.chosen or index_get(&g.index, first - 1) == 0:
        return
    else:
        replica_base(g.replica, h.now, first, index_chain(&g.index, first - 1))
    execute_effects(h, &g.replica.out, g)
    _rewritten(h, g, segment)


cdef void _settle_skipped_chunks(Host *h, HostedGroup *g, uint64_t first, uint64_t end) noexcept nogil:
    """Reports an unknown outcome for chunks of this process that were chosen in the instances `first` to `end` - 1.

    Python gets these instances as part of a checkpoint, so Python never sees the results of the chunks.
    """
    cdef uint64_t seq
    cdef const Pending *p
    cdef Event *event
    for seq in range(g.seq + 1 - min(g.seq, <uint64_t>WINDOW_CHUNKS), g.seq + 1):
        p = &g.replica.pending[seq & (g.replica.pending_capacity - 1)]
        if p.seq == seq and first < p.chosen <= end:    # p.chosen is the instance plus 1
            event = queues_event(&h.queues, EVENT_SETTLED, g.id)
            event.instance = seq
            event.a = SETTLE_UNKNOWN


cdef void prune_install(Host *h, HostedGroup *g, uint64_t instance, uint32_t chain, const Membership *members) noexcept nogil:
    cdef uint64_t segment = h.store.writer.segment
    if g.cursor < instance:
        _settle_skipped_chunks(h, g, g.cursor, instance)
        cache_jump(h, g, instance)
    if instance <= g.replica.chosen:
        return
    replica_install(g.replica, h.now, instance, chain, members)
    execute_effects(h, &g.replica.out, g)
    _rewritten(h, g, segment)


cdef bint _pins(HostedGroup *g, uint64_t segment) noexcept nogil:
    """Returns whether the log needs a segment, or an older one, because of this group."""
    return g.base_segment <= segment or not highs_below(&g.highs, segment, g.replica.first_instance)


cdef bint _can_move(const HostedGroup *g) noexcept nogil:
    """Returns whether a checkpoint covers everything that the group has chosen."""
    cdef const Replica *r = g.replica
    if r.chosen != max(g.covered, r.first_instance):
        return False
    if g.delivers and r.first_instance <= g.cursor < r.chosen:
        return False                # Python still has to get these instances from the log
    return g.id != 0 or r.chosen != 0       # without a checkpoint, the first group needs its log from the beginning


cdef bint _has_vote_to_purge(const Host *h, const HostedGroup *g) noexcept nogil:
    """Returns whether a move would copy an accepted value from before a purge. Its instance must be chosen first (rule 105)."""
    cdef uint64_t segment
    for segment in range(h.store.writer.oldest, h.store.spares.purging + 1):
        if highs_at(&g.highs, segment) > g.replica.chosen and not g.abstains:
            return True
    return False


cdef void _move(Host *h, HostedGroup *g) noexcept nogil:
    """Rewrites all records that a group still needs at the end of the log, so that it no longer pins old segments."""
    cdef uint64_t segment = h.store.writer.segment
    if g.replica.first_instance < g.replica.chosen:
        replica_base(g.replica, h.now, g.replica.chosen, g.replica.chain)
    else:
        replica_base_again(g.replica, h.now)
    acceptor_log_again(g.replica)
    execute_effects(h, &g.replica.out, g)
    _rewritten(h, g, segment)
    highs_below(&g.highs, segment, 0)           # forget the older copies of the accepted values


cdef void prune_idle_groups(Host *h) noexcept nogil:
    cdef uint64_t oldest = h.store.writer.oldest, segment = h.store.writer.segment
    cdef uint32_t i, moved = 0
    h.moving = False
    if h.group_count < 2 or h.backlog.count or not (h.store.size > h.budget // 4 or h.disk_full or _has_corrupt_segment(h)):
        return
    if h.searched_segment != segment:
        h.searched_segment = segment
        h.pruning = True
    if not h.pruning or oldest == segment:
        return
    # Until a majority has greeted this node, its log may be an old copy, so it must not append records unprompted (rule 31).
    # The exception is a log that has grown anyway, because named groups can choose values without a majority of the cluster.
    if (not is_majority(h.bootstrap.members.voters, h.greeted_by | bit(h.bootstrap.self))
            and h.store.bytes < h.budget // 4):
        return
    h.log_pinned = False
    for i in range(h.group_count):
        if _pins(h.groups[i], oldest) and (not _can_move(h.groups[i]) or _has_vote_to_purge(h, h.groups[i])):
            h.oldest_log_user = h.groups[i].id
            h.log_pinned = True
            return
    for i in range(h.group_count):
        if not _pins(h.groups[i], oldest):
            continue
        if moved == GROUPS_PER_ROUND:
            h.moving = True         # the next round moves more groups
            return
        moved += 1
        _move(h, h.groups[i])
    if oldest >= h.bootstrap_segment or oldest >= h.starts_segment or (h.dropped_count and oldest >= h.dropped_segment):
        _rewrite_node(h, segment)


cdef uint64_t prune_next(Host *h) noexcept nogil:
    cdef uint64_t oldest = h.store.writer.oldest
    cdef uint32_t i
    # While records wait in the backlog, a RECORD_BASE may be among them. So no segment can be deleted yet.
    # The newest copies of the bootstrap record, of RECORD_STARTS and of the dropped ids must be in later segments.
    cdef bint free = (h.pruning and h.backlog.count == 0 and oldest < h.store.writer.segment
                      and oldest < h.bootstrap_segment and oldest < h.starts_segment and not h.dropped_unlogged
                      and (h.dropped_count == 0 or oldest < h.dropped_segment))
    for i in range(h.group_count):
        if not free:
            break
        free = (oldest < h.groups[i].base_segment
                and highs_below(&h.groups[i].highs, oldest, h.groups[i].replica.first_instance))
    if not free:
        if h.backlog.count == 0 and not h.moving:
            h.pruning = False       # no segment can be deleted until the next RECORD_BASE is written
        return 0
    return oldest
