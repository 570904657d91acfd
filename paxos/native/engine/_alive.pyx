# cython: language_level=3
"""Shows the other nodes that this node is alive, and finds nodes that have failed without notice.

The first group (id 0, which all nodes have) notices such a failure by itself: its leader sends frequent heartbeats. Other leaders
send few heartbeats, and none while their idle group sleeps (native/protocol/_sleep). Instead, each node with several groups
sends ALIVE to all other nodes. If a node falls silent, the others treat this like a lost connection: each group that the silent
node led elects a new leader. A sleeping leader that no longer hears from a majority wakes, so that it steps down.

ALIVE only says that the process is running, not that it still leads a given group. If another node has taken over a
group, that node sends heartbeats, and these heartbeats wake the group. But the heartbeats may be lost. So a sleeping leader also
wakes from time to time while one of its members is silent, and when that member is back.

The heartbeats of the first group and their replies count as signs of life, too. A node that gets them needs no ALIVE.

ALIVE also carries the wall clock of its sender; see _peer_clocks. For this purpose, each node sends ALIVE to all others
every one or two seconds, even if it has only one group.

**Long log writes.** On a slow disk, the log write of a large value takes longer than an election timeout. During the
write, the engine's thread neither reads nor handles frames. The other nodes would elect another leader, and the new
leader would have to write the same value again.

So the log divides a long write into pieces, and calls long_write_pause after each piece. This function

- sends the queued frames, and tells the other nodes that this node is alive. These messages acknowledge nothing, and depend only
  on durable records (rule 2).
- extends the timeouts for the other nodes, because this node does not read their frames during the write.
"""
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from paxos._core cimport replica_peer, replica_show
from paxos.native.engine._busy cimport busy_wake
from paxos.native.engine._chosen_cache cimport frame_head
from paxos.native.engine._effects cimport execute_effects, group_member_index, node_member_indexes, note_sign_of_life
from paxos.native.engine._queues cimport clock_now
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.engine._peer_clocks cimport peer_clocks_check_own, peer_clocks_note, peer_clocks_publish
from paxos.native.protocol._bootstrap cimport bootstrap_admits
from paxos.native.protocol._codec cimport crc32c, out_free
from paxos.native.protocol._election cimport election_deaf
from paxos.native.protocol._links cimport DELAY_MAX_NS, link_crowded, link_slack
from paxos.native.protocol._membership cimport membership_index
from paxos.native.protocol._proposer cimport idle_heartbeat
from paxos.native.protocol._replica cimport ROLE_LEADER
from paxos.native.protocol._types cimport Alive, EFFECT_SEND, Effect, FRAME_ALIVE, HEARTBEAT_MAX_NS, NO_ROW, Outbox, bit, is_quorum

cdef int64_t WALL_EVERY_NS = 1000000000  # ns between two ALIVE frames to all members
cdef uint32_t DOUBT_PERIODS = 20        # periods between two checks of a sleeping leader that has a silent member
cdef uint32_t DOUBTS_AT_ONCE = 16       # with many groups, the checks are rarer: about this many in each period


cdef inline int64_t _period(const Host *h) noexcept nogil:
    return idle_heartbeat(&h.options) if h.group_count > 1 else WALL_EVERY_NS


cdef inline int64_t _broadcast_at(const Host *h) noexcept nogil:
    """Returns when to next broadcast ALIVE. With several groups this is rarer: signs of life bring most members the clock."""
    return h.alive_told + (2 * WALL_EVERY_NS if h.group_count > 1 else WALL_EVERY_NS)


cdef inline int64_t _send_at(const Host *h, uint32_t index) noexcept nogil:
    """Returns when a member needs the next sign of life. The extra quarter period lets a heartbeat go out first."""
    if index == h.bootstrap.self or not h.bootstrap.members.present & bit(index):
        return INT64_MAX
    return h.alive_sent[index] + h.alive_period + (h.alive_period >> 2)


cdef inline int64_t _lost_at(const Host *h, uint32_t index) noexcept nogil:
    """Returns when a silent member times out. A congested link gets extra time, as the sign of life may be queued behind data."""
    if h.alive[index] == 0:
        return INT64_MAX
    return h.alive[index] + (DELAY_MAX_NS if link_crowded(&h.links[index], h.now, h.options.election_min) else 0)


cdef inline bint _may_send(const Host *h) noexcept nogil:
    # The frame names the cluster, so the bootstrap record must be durable (rule 9).
    return (h.group_count > 1 or (h.wall_known and h.groups[0].begun)) and h.bootstrap.durable >= h.bootstrap.record


cdef void _send(Host *h, uint32_t peers, bint asks) noexcept nogil:
    cdef uint8_t out[88]
    cdef Frame f
    cdef Alive body
    note_sign_of_life(h, peers)
    if not _may_send(h) or h.stopped_voting:
        return
    body.every = <uint64_t>_period(h)
    body.wall = clock_now(&h.queues.clock) + h.wall_offset if h.wall_known else 0
    body.asks = asks
    frame_head(h, &f, FRAME_ALIVE, sizeof(out))
    memcpy(out, &f, sizeof(Frame))
    memcpy(out + sizeof(Frame), &body, sizeof(Alive))
    f.crc = crc32c(0, out + 12, sizeof(out) - 12)
    memcpy(out, &f, sizeof(Frame))
    h.link.send(h.link.context, peers & ~bit(h.bootstrap.self), out, sizeof(out), NULL)


cdef void _wake_leader(Host *h, HostedGroup *g, uint32_t member_index) noexcept nogil:
    """Makes a sleeping leader talk to a member, as after a new connection. One of the two may have missed an election."""
    if member_index != NO_ROW and g.replica.asleep and g.replica.role == ROLE_LEADER:
        replica_peer(g.replica, h.now, member_index, True)
        execute_effects(h, &g.replica.out, g)


cdef void _wake_doubtful_leaders(Host *h) noexcept nogil:
    """Wakes a few sleeping leaders that have a silent member. The other nodes may have elected that member as leader."""
    cdef uint32_t stride = max(DOUBT_PERIODS, h.group_count // DOUBTS_AT_ONCE)
    cdef uint32_t k = <uint32_t>(h.now // _period(h) % stride) + 1
    cdef uint32_t i, reachable
    cdef bint silent
    cdef HostedGroup *g
    while k < h.group_count:
        g = h.groups[k]
        k += stride
        if g.replica == NULL:
            continue
        reachable, silent = NO_ROW, False
        for i in range(g.replica.members.count):
            if i != g.replica.self and g.member_indexes[i] != NO_ROW:
                if h.alive[g.member_indexes[i]] == 0:
                    silent = True
                else:
                    reachable = i
        if silent:
            _wake_leader(h, g, reachable)


cdef void alive_receive(Host *h, const Frame *frame) noexcept nogil:
    cdef Alive body
    cdef uint32_t i, member_index
    if not bootstrap_admits(&h.bootstrap, frame):
        return
    member_index = membership_index(&h.bootstrap.members, frame.sender)
    if h.alive[member_index] == 0:
        for i in range(1, h.group_count):
            if h.groups[i].replica != NULL:
                _wake_leader(h, h.groups[i], group_member_index(h.groups[i], member_index))
    if frame.type == FRAME_ALIVE:
        memcpy(&body, frame + 1, sizeof(Alive))
        # The sender may have other options than this node.
        h.alive_every[member_index] = <int64_t>min(body.every, <uint64_t>HEARTBEAT_MAX_NS)
    h.alive[member_index] = (h.now + max(h.options.election_min, 3 * h.alive_every[member_index])
                             + link_slack(&h.links[member_index]))
    if frame.type != FRAME_ALIVE:
        return
    if body.asks:
        _send(h, bit(member_index), False)
    if peer_clocks_note(h, frame.sender, body.wall):
        for i in range(h.group_count):      # queued batches may be waiting for this peer's wall clock
            if h.groups[i].replica != NULL and h.groups[i].replica.queue_head != NULL:
                busy_wake(h, h.groups[i])


cdef void _check_majority(Host *h, HostedGroup *g) noexcept nogil:
    """Reports silent members as down to a leader that has no quorum without them. A sleeping leader would not notice.

    A leader that is still awake gets the report, too. Otherwise it might fall asleep before its own timeout expires.
    """
    cdef uint32_t i, silent = 0
    for i in range(g.replica.members.count):
        if i != g.replica.self and g.member_indexes[i] != NO_ROW and h.alive[g.member_indexes[i]] == 0:
            silent |= bit(i)
    if not is_quorum(&g.replica.members, g.replica.chosen, ~(silent | g.replica.down)):
        for i in range(g.replica.members.count):
            if silent & bit(i):
                replica_peer(g.replica, h.now, i, False)
                execute_effects(h, &g.replica.out, g)


cdef void _lost(Host *h, uint32_t index) noexcept nogil:
    """Handles a member that has fallen silent: its followers lose their leader, and local leaders check their quorum."""
    cdef uint32_t i, member_index
    cdef HostedGroup *g
    for i in range(1, h.group_count):
        g = h.groups[i]
        member_index = group_member_index(g, index)
        if member_index != NO_ROW and g.replica.leader == h.bootstrap.members.members[index].node:
            replica_peer(g.replica, h.now, member_index, False)
            execute_effects(h, &g.replica.out, g)
        elif member_index != NO_ROW and g.replica.role == ROLE_LEADER:
            _check_majority(h, g)


cdef void alive_check(Host *h) noexcept nogil:
    cdef uint32_t i
    cdef uint32_t up = h.link.connected(h.link.context) if h.wall_known and _may_send(h) else 0
    if up & ~h.alive_peers:
        _send(h, up & ~h.alive_peers, True)     # a new leader should know all wall clocks before its first batch
    h.alive_peers = up
    if h.peer_clocks_wanted and h.now - h.peer_clocks_asked >= h.options.heartbeat:
        h.peer_clocks_asked = h.now
        _send(h, h.bootstrap.members.present, True)
    h.peer_clocks_wanted = False
    if h.now >= _broadcast_at(h) or (h.wall_known and h.peer_clocks[<int>NO_ROW].offset == 0):
        peer_clocks_publish(h)      # a lone voter gets no frames
    if h.now >= _broadcast_at(h) or h.alive_period != _period(h):
        h.alive_told = h.now
        h.alive_period = _period(h)
        _send(h, h.bootstrap.members.present, False)
        if h.wall_known and h.groups[0].begun:
            peer_clocks_check_own(h)
    if h.now >= h.doubted_at + h.alive_period:
        h.doubted_at = h.now
        _wake_doubtful_leaders(h)
    for i in range(h.bootstrap.members.count):
        if h.now >= _send_at(h, i):
            _send(h, bit(i), False)
        if h.now >= _lost_at(h, i):
            h.alive[i] = 0
            _lost(h, i)


cdef void alive_deaf(Host *h, int64_t time) noexcept nogil:
    """Extends the liveness deadlines of all peers by `time` ns, during which this node was not reading frames."""
    cdef uint32_t i
    for i in range(h.bootstrap.members.count):
        if h.alive[i] != 0:
            h.alive[i] += time


cdef int64_t alive_deadline(const Host *h) noexcept nogil:
    cdef int64_t when = min(_broadcast_at(h), h.doubted_at + _period(h)) if _may_send(h) else INT64_MAX
    cdef uint32_t i
    for i in range(h.bootstrap.members.count):
        when = min(when, _lost_at(h, i), _send_at(h, i) if _may_send(h) else INT64_MAX)
    return when


# ---- long log writes ----

cdef void _send_signs_of_life(Host *h, HostedGroup *g) noexcept nogil:
    # The log may also write while the host carries out the effects of a step. So save the outbox, and restore it below.
    cdef Outbox out = g.replica.out
    cdef Effect *e
    cdef size_t i
    memset(&g.replica.out, 0, sizeof(Outbox))
    replica_show(g.replica)
    if g.replica.broken != NULL:
        h.hooks.broken(h, g.replica)
    for i in range(g.replica.out.count):
        e = &g.replica.out.effects[i]
        if e.type == EFFECT_SEND and e.after <= g.replica.durable:
            h.link.send(h.link.context, node_member_indexes(g, e.peers), g.replica.out.arena + e.head, e.head_size, e.value)
    out_free(&g.replica.out)
    g.replica.out = out


cdef void long_write_pause(void *host) noexcept nogil:
    cdef Host *h = <Host *>host
    cdef int64_t now = clock_now(&h.queues.clock)
    cdef int64_t deaf = now - max(h.now, h.paused_at)
    cdef bint show = now - h.shown_at >= h.options.heartbeat
    cdef uint32_t i
    h.paused_at = now
    if show:
        h.shown_at = now
        if h.group_count > 1:
            _send(h, h.bootstrap.members.present, False)
    alive_deaf(h, deaf)
    for i in range(h.group_count):
        if h.groups[i].replica != NULL and not h.groups[i].replica.asleep:
            election_deaf(h.groups[i].replica, deaf)
            if show:
                _send_signs_of_life(h, h.groups[i])
    h.link.flush(h.link.context, now)
