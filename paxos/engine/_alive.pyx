# cython: language_level=3
"""Shows the other nodes that this node is alive, and finds nodes that have failed without notice.

The first group notices such a failure by itself, because its master sends frequent heartbeats. The masters of the other
groups send few heartbeats, and none while their group sleeps (protocol/_sleep). Instead, each node with such groups
sends ALIVE to all other nodes. If a node falls silent, the others treat this like a lost connection: each group that it
has led elects a new master.

ALIVE only says that the process lives, and not that it still leads a certain group. If another node has taken over a
group, that node sends heartbeats, and these heartbeats end the sleep of the group.

**Long log writes.** On a slow disk, the log write of a large value takes longer than an election timeout. During the
write, the engine's thread neither reads nor handles frames. The other nodes would elect another master, and the new
master would have to write the same value again.

So the log divides a long write into pieces, and calls long_write_pause after each piece. This function

- sends the frames that wait, and tells the other nodes that this node is alive. These messages confirm nothing, and
  depend on no record that is not durable (rule 2).
- does not blame the other nodes for their silence, because this node does not listen to them during the write.
"""
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from paxos._core cimport replica_peer, replica_show
from paxos.engine._chosen_cache cimport frame_head
from paxos.engine._effects cimport execute_effects, group_place, node_places
from paxos.engine._queues cimport clock_now
from paxos.engine._state cimport Group, Host
from paxos.protocol._codec cimport crc32c, out_free
from paxos.protocol._election cimport election_deaf
from paxos.protocol._formation cimport formation_admits
from paxos.protocol._membership cimport membership_place
from paxos.protocol._types cimport Alive, EFFECT_SEND, Effect, FRAME_ALIVE, HEARTBEAT_MAX, NOWHERE, Outbox, bit


cdef void alive_heard(Host *h, const Frame *frame) noexcept nogil:
    cdef Alive body
    if formation_admits(&h.formation, frame):
        memcpy(&body, frame + 1, sizeof(Alive))
        # The sender may have other options than this node.
        h.alive[membership_place(&h.formation.members, frame.sender)] = h.now + max(
            h.options.election_min, 3 * <int64_t>min(body.every, <uint64_t>HEARTBEAT_MAX))


cdef void alive_tell(Host *h) noexcept nogil:
    cdef uint8_t out[72]
    cdef Frame f
    cdef Alive body
    if h.group_count < 2 or h.stopped_voting:
        return
    body.every = <uint64_t>h.options.heartbeat
    frame_head(h, &f, FRAME_ALIVE, sizeof(out))
    memcpy(out, &f, sizeof(Frame))
    memcpy(out + sizeof(Frame), &body, sizeof(Alive))
    f.crc = crc32c(0, out + 12, sizeof(out) - 12)
    memcpy(out, &f, sizeof(Frame))
    h.link.send(h.link.context, h.formation.members.present & ~bit(h.formation.self), out, sizeof(out), NULL)


cdef void _lost(Host *h, uint32_t index) noexcept nogil:
    cdef uint32_t i, place
    cdef Group *g
    for i in range(1, h.group_count):
        g = h.groups[i]
        place = group_place(g, index)
        if place != NOWHERE and g.replica.master == h.formation.members.members[index].node:
            replica_peer(g.replica, h.now, place, False)
            execute_effects(h, &g.replica.out, g)


cdef void alive_check(Host *h) noexcept nogil:
    cdef uint32_t i
    if h.now >= h.alive_due:
        h.alive_due = h.now + h.options.heartbeat
        alive_tell(h)
    for i in range(h.formation.members.count):
        if h.alive[i] != 0 and h.now >= h.alive[i]:
            h.alive[i] = 0
            _lost(h, i)


cdef void alive_deaf(Host *h, int64_t time) noexcept nogil:
    """Call this after this node has not listened to the other nodes for `time` ns."""
    cdef uint32_t i
    for i in range(h.formation.members.count):
        if h.alive[i] != 0:
            h.alive[i] += time


cdef int64_t alive_deadline(const Host *h) noexcept nogil:
    cdef int64_t when = h.alive_due if h.group_count > 1 else INT64_MAX
    cdef uint32_t i
    for i in range(h.formation.members.count):
        if h.alive[i] != 0:
            when = min(when, h.alive[i])
    return when


# ---- long log writes ----

cdef void _show(Host *h, Group *g) noexcept nogil:
    # The log may also write while the host carries out the effects of a step. So these effects must stay as they are.
    cdef Outbox out = g.replica.out
    cdef Effect *e
    cdef size_t i
    memset(&g.replica.out, 0, sizeof(Outbox))
    replica_show(g.replica)
    for i in range(g.replica.out.count):
        e = &g.replica.out.effects[i]
        if e.type == EFFECT_SEND and e.after <= g.replica.durable:
            h.link.send(h.link.context, node_places(g, e.peers), g.replica.out.arena + e.head, e.head_size, e.value)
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
        alive_tell(h)
    alive_deaf(h, deaf)
    for i in range(h.group_count):
        if h.groups[i].replica != NULL and not h.groups[i].replica.asleep:
            election_deaf(h.groups[i].replica, deaf)
            if show:
                _show(h, h.groups[i])
    h.link.flush(h.link.context, now)
