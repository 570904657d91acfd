# cython: language_level=3
"""Carries out the effects of each step in order, before the next step begins.

An effect is an action that a step of the protocol requests, such as sending a frame or writing a log record.

A frame that depends on log records is held until these records are durable (rule 2). Records are written through
_log_backlog, which keeps them in memory while the disk is full.

A member is addressed by its *row*, its index in the table of members of a group. The connections use the rows of the first group
(id 0, which all nodes have), so the rows of other groups are translated. A *chunk* holds the values that one call has proposed.
"""
cimport cython
from libc.stdint cimport INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memmove, memset
from paxos.native.protocol._codec cimport crc32c, out_clear
from paxos._core cimport (
    replica_allow_leading, replica_new, replica_peer, replica_restore, replica_start, replica_submit,
)
from paxos.native.engine._busy cimport busy_wake
from paxos.native.engine._queues cimport (
    EVENT_BEHIND, EVENT_BOOTSTRAPPED, EVENT_DIVERGED, EVENT_LEADER, EVENT_LEADERSHIP, EVENT_LEADER_BUSY,
    EVENT_MEMBERSHIP, EVENT_READ_INDEX, EVENT_REQUEST, EVENT_SETTLED, Event, Submission, clock_now, queues_event,
    queues_lease, queues_log, queues_members,
)
from paxos.native.engine._chosen_cache cimport cache_chosen, cache_jump
from paxos.native.protocol._lease_shares cimport shares_lease
from paxos.native.protocol._membership cimport membership_index, membership_size, membership_write
from paxos.native.engine._state cimport HeldSend, ReadJob, group_of, may_stand, shows_life
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica
from paxos.native.protocol._requests cimport requests_note_given
from paxos.native.log._log_writer cimport highs_note, index_set, index_set_chain
from paxos.native.protocol._types cimport (
    BLOCK_BYTES, ChunkHead, EFFECT_BEHIND, EFFECT_BOOTSTRAPPED, EFFECT_CHOSEN, EFFECT_DIVERGED, EFFECT_LEADER,
    EFFECT_LEADERSHIP, EFFECT_LEADER_BUSY, EFFECT_LOG, EFFECT_MEMBERSHIP, EFFECT_READ, EFFECT_READ_INDEX,
    EFFECT_REQUEST, EFFECT_SEND, EFFECT_SETTLED, Effect, Frame, NO_ROW, Outbox, RECORD_ACCEPT, RECORD_BASE,
    RECORD_LEARN, SETTLE_NOT_AVAILABLE, VALUE_BATCH, Value, bit, value_ref, value_unref, xalloc, xrealloc,
)
from paxos.native.engine._log_backlog cimport log_record
from paxos.native.engine._step_log cimport step_log


# ---- sending ----

cdef void note_sign_of_life(Host *h, uint32_t peers) noexcept nogil:
    cdef uint32_t i
    for i in range(h.bootstrap.members.count):
        if peers & bit(i):
            h.alive_sent[i] = h.now


cdef void send(Host *h, uint32_t peers, uint8_t *head, size_t size, Value *value) noexcept nogil:
    """Sends a frame. If it has no value, its header also names the position up to which the log is durable (rule 31).

    The records that the frame depends on are durable now, so this position is after these records.
    """
    cdef uint32_t position = <uint32_t>(h.store.told // BLOCK_BYTES), crc
    if h.stopped_voting:
        return
    if value == NULL:
        memcpy(head + sizeof(Frame) - 4, &position, 4)     # the last field of the header
        crc = crc32c(0, head + 12, size - 12)
        memcpy(head + 8, &crc, 4)
    h.link.send(h.link.context, peers, head, size, value)


# ---- frames that wait for records ----

cdef void hold_frame(HeldQueue *q, uint32_t peers, const Effect *e, const uint8_t *head) noexcept nogil:
    cdef HeldSend *s
    if q.count == q.capacity:
        q.capacity = q.capacity * 2 if q.capacity else 64
        q.items = <HeldSend *>xrealloc(q.items, q.capacity * sizeof(HeldSend))
    if q.used + e.head_size > q.size:
        q.size = (q.used + e.head_size) * 2
        q.arena = <uint8_t *>xrealloc(q.arena, q.size)
    s = &q.items[q.count]
    q.count += 1
    s.after = e.after
    s.peers = peers
    s.head = q.used
    s.size = e.head_size
    s.value = value_ref(e.value)
    memcpy(q.arena + q.used, head, e.head_size)
    q.used += e.head_size


cdef void held_release(Host *h, HeldQueue *q, uint64_t durable) noexcept nogil:
    cdef size_t i
    cdef size_t remaining = 0
    cdef HeldSend *s
    q.used = 0
    for i in range(q.count):
        s = &q.items[i]
        if s.after > durable:
            # Under load, some frames always wait for the next write. So they move to the front, or the arena would grow for ever.
            memmove(q.arena + q.used, q.arena + s.head, s.size)
            s.head = q.used
            q.used += s.size
            q.items[remaining] = s[0]
            remaining += 1
            continue
        send(h, s.peers, q.arena + s.head, s.size, s.value)
        value_unref(s.value)
    q.count = remaining


cdef void held_free(HeldQueue *q) noexcept nogil:
    cdef size_t i
    for i in range(q.count):
        value_unref(q.items[i].value)
    free(q.items)
    free(q.arena)
    memset(q, 0, sizeof(HeldQueue))


# ---- effects ----

cdef void queue_leader_event(Host *h, uint32_t group, uint32_t leader, uint64_t round, bint settled) noexcept nogil:
    cdef Event *event = queues_event(&h.queues, EVENT_LEADER, group)
    event.a = leader
    event.instance = round
    event.b = settled


cdef inline void _note_learned(Host *h, HostedGroup *g, uint64_t end) noexcept nogil:
    """Records that this node knows all instances below `end` to be chosen, and since when. Timestamps need this (_timeline)."""
    g.learned = end
    g.learned_at = clock_now(&h.queues.clock)       # h.now may predate the frame that reported the chosen value


cdef inline void _note_leader(Host *h, HostedGroup *g, uint32_t leader) noexcept nogil:
    """Leaves the time without a leader out of the steady time, because nobody could renew a lease in it (rule 45)."""
    cdef int64_t now = clock_now(&h.queues.clock)
    if not g.knows_leader:
        g.learned_at += now - max(g.leader_changed_at, g.learned_at)
    g.knows_leader, g.leader_changed_at = leader != 0, now


cdef void execute_effects(Host *h, Outbox *out, HostedGroup *g) noexcept nogil:
    cdef size_t i
    cdef Effect *e
    cdef Event *event
    cdef ReadJob *job
    cdef uint32_t k, peers
    cdef uint32_t group = g.id if g != NULL else 0
    cdef uint64_t durable = g.replica.durable if g != NULL else h.bootstrap_reported
    cdef HeldQueue *held = &g.held if g != NULL else &h.bootstrap_held
    if h.step_log and g != NULL:
        step_log(h, g)
    if g != NULL:
        if g.replica.broken != NULL:
            h.hooks.broken(h, g.replica)
        busy_wake(h, g)
    if out.count == 0:
        return
    if g != NULL and g.sharing != NULL:
        h.sharing.step(g, out)      # workers must see the marks before the lease covers them, or a frame leaves (rule 95)
    if g != NULL and (g.replica.members.lease or g.leased):
        # Python must have the new lease and watermark before any frame of this step is sent. Other nodes may act on
        # such a frame at once, for example on a promise. With the old lease, a read at this node could then be stale.
        tell_lease(h, g)
    for i in range(out.count):
        e = &out.effects[i]
        if h.hooks.watch != NULL:
            h.hooks.watch(h.hooks.context, h, g, e)
        if e.type == EFFECT_SEND:
            peers = node_member_indexes(g, e.peers)
            if e.after <= durable:
                send(h, peers, out.arena + e.head, e.head_size, e.value)
                if shows_life(<const Frame *>(out.arena + e.head)):
                    note_sign_of_life(h, peers)
            else:
                hold_frame(held, peers, e, out.arena + e.head)
            continue
        if e.type == EFFECT_LOG:
            log_record(h, group, e, out.arena + e.head, g)
            if e.code != RECORD_BASE:
                continue
        if g != NULL:
            g.status_changed = True  # Python must see the new status before it sees this effect's event
        if e.type == EFFECT_CHOSEN:
            index_set_chain(&g.index, e.instance, <uint32_t>e.after)
            cache_chosen(h, g, e.instance, e.value)
            if e.value != NULL and e.value.kind == VALUE_BATCH:
                _note_learned(h, g, e.instance + 1)
        elif e.type == EFFECT_REQUEST:
            event = queues_event(&h.queues, EVENT_REQUEST, group)
            event.value = value_ref(e.value)
            event.instance = e.instance
            event.a = e.end
            event.b = <uint64_t>(g.replica.stamp.time - g.replica.stamp.reading if h.wall_known else INT64_MIN)
        elif e.type == EFFECT_LEADER_BUSY:
            event = queues_event(&h.queues, EVENT_LEADER_BUSY, group)
            event.a = e.code
            event.b = <uint64_t>h.now
        elif e.type == EFFECT_READ:
            peers = node_member_indexes(g, e.peers)
            for k in range(h.bootstrap.members.count):
                if peers & bit(k):
                    job = &g.reads[k]
                    g.reading |= bit(k)
                    job.begun = False
                    job.next = e.instance
                    job.end = e.end
                    job.left = e.after
        elif e.type == EFFECT_SETTLED:
            event = queues_event(&h.queues, EVENT_SETTLED, group)
            event.instance = e.instance
            event.a = e.code
        elif e.type == EFFECT_LEADER:
            queue_leader_event(h, group, e.code, e.instance, e.end != 0)
            if g != NULL:
                _note_leader(h, g, e.code)
        elif e.type == EFFECT_DIVERGED:
            event = queues_event(&h.queues, EVENT_DIVERGED, group)
            event.instance = e.instance
            event.a = e.code
        elif e.type == EFFECT_MEMBERSHIP:
            members_changed(h, g)
            event = queues_event(&h.queues, EVENT_MEMBERSHIP, group)
            event.a = g.replica.members.version
        elif e.type == EFFECT_BEHIND:
            event = queues_event(&h.queues, EVENT_BEHIND, group)
            event.instance = e.instance
            event.a = e.code
        elif e.type == EFFECT_LEADERSHIP:
            members_changed(h, g)
            event = queues_event(&h.queues, EVENT_LEADERSHIP, group)
            event.a = e.code
            event.b = e.instance
            event.instance = e.end
        elif e.type == EFFECT_READ_INDEX and (g.python_token or not g.own_token):
            if e.after >= g.python_token:
                g.python_token = 0
            event = queues_event(&h.queues, EVENT_READ_INDEX, group)
            g.read_index = max(g.read_index, e.instance)
            event.instance = e.instance
            event.a = e.after
        elif e.type == EFFECT_BOOTSTRAPPED:
            h.link.members(h.link.context, &h.bootstrap.members)
            queues_event(&h.queues, EVENT_BOOTSTRAPPED, 0)
            start_first_group(h)
    out_clear(out)


cdef void tell_lease(Host *h, HostedGroup *g) noexcept nogil:
    cdef uint64_t need
    cdef int64_t until = shares_lease(g.replica, &need)
    g.leased = until != 0
    # Without marks, a reader cannot tell what an open instance changes. It asks for a read index meanwhile (rule 96).
    cdef int64_t own_until = until if need == g.replica.chosen else 0
    # A patient follower does not wake Python for an instance. So a read may need it only when drain() can get it (round_end).
    if g.patient and g.sharing != NULL and g.replica.role != ROLE_LEADER and (h.queues.fresh_count or g.cursor < need):
        own_until = 0
    queues_lease(&h.queues, g.id, g.replica.chosen, own_until)
    if g.sharing != NULL:
        h.sharing.lease(g, need, until)


# ---- members ----

cdef uint32_t node_member_indexes(const HostedGroup *g, uint32_t members) noexcept nogil:
    cdef uint32_t i, mask = 0
    if g == NULL or g.id == 0:
        return members
    for i in range(g.replica.members.count):
        if members & bit(i) and g.member_indexes[i] != NO_ROW:
            mask |= bit(g.member_indexes[i])
    return mask


cdef uint32_t group_member_index(const HostedGroup *g, uint32_t index) noexcept nogil:
    cdef uint32_t i
    if g.id == 0:
        return index
    for i in range(g.replica.members.count):
        if g.member_indexes[i] == index:
            return i
    return NO_ROW


cdef void _find_member_indexes(Host *h, HostedGroup *g) noexcept nogil:
    cdef uint32_t i
    for i in range(g.replica.members.count):
        g.member_indexes[i] = membership_index(&h.bootstrap.members, g.replica.members.members[i].node)


cdef void _without_leader(Host *h, HostedGroup *g) noexcept nogil:
    """Wakes a sleeping group whose leader is no longer a member of the first group. No message would wake the group."""
    cdef uint32_t member_index = membership_index(&g.replica.members, g.replica.leader)
    if member_index != NO_ROW and member_index != g.replica.self and g.member_indexes[member_index] == NO_ROW:
        replica_peer(g.replica, h.now, member_index, False)
        execute_effects(h, &g.replica.out, g)


cdef void members_changed(Host *h, HostedGroup *g) noexcept nogil:
    """Copies the membership of the replica to Python.

    The membership of the first group is also copied to the bootstrap and the network. Afterwards, all parts of this
    node find the same member in the same row of the table.
    """
    cdef const Replica *r = g.replica
    cdef size_t size = membership_size(&r.members)
    cdef uint8_t *members = <uint8_t *>xalloc(size)
    cdef uint32_t i
    cdef bint outside, moved
    membership_write(&r.members, members)
    queues_members(&h.queues, g.id, members, size)
    if g.id == 0:
        moved = memcmp(h.bootstrap.members.members, r.members.members, sizeof(r.members.members)) != 0
        h.bootstrap.members = r.members
        h.bootstrap.self = r.self
        h.bootstrap.was_member = r.was_member
        h.link.members(h.link.context, &h.bootstrap.members)
        if moved:
            memset(h.alive, 0, sizeof(h.alive))
        for i in range(1, h.group_count if moved else 1):
            busy_wake(h, h.groups[i])           # a sleeping group refers to its leader by row, and the rows have changed
            _find_member_indexes(h, h.groups[i])
            _without_leader(h, h.groups[i])
        return
    _find_member_indexes(h, g)
    # The group lists this node's id, but has never admitted this incarnation. groups_ask then asks to rejoin.
    outside = r.outsider and not r.was_member and r.self != NO_ROW
    h.outside = h.outside + outside - g.outside
    g.outside = outside


@cython.overflowcheck(False)     # the multiplication is meant to wrap around
cdef uint64_t next_seed(uint64_t seed) noexcept nogil:
    return seed * <uint64_t>6364136223846793005 + <uint64_t>1442695040888963407


cdef void make_replica(Host *h, HostedGroup *g, const Membership *members) noexcept nogil:
    h.options.group = g.id
    h.seed = next_seed(h.seed)
    g.replica = replica_new(&h.options, members, h.bootstrap.token_lo, h.bootstrap.inc_hi, h.bootstrap.inc_lo,
                            h.restart_count, h.seed if h.seed else 1)
    g.replica.disk_full = h.disk_full
    g.replica.links = h.links
    if g.id != 0:
        g.replica.link_indexes = g.member_indexes


cdef int restore_record(HostedGroup *g, uint8_t type, uint64_t instance, const uint8_t *body, uint32_t size,
                        uint64_t position, uint64_t segment) noexcept nogil:
    cdef size_t i
    if replica_restore(g.replica, type, instance, body, size) != 0:
        return -1
    if (type == RECORD_ACCEPT or type == RECORD_LEARN) and instance >= g.replica.first_instance:
        index_set(&g.index, instance, position)
        highs_note(&g.highs, segment, instance)
    for i in range(g.replica.out.count):
        if g.replica.out.effects[i].type == EFFECT_CHOSEN:
            index_set_chain(&g.index, g.replica.out.effects[i].instance, <uint32_t>g.replica.out.effects[i].after)
    out_clear(&g.replica.out)
    return 0


cdef void begin(Host *h, HostedGroup *g) noexcept nogil:
    """Starts a replica. Tells the replica which members are connected, and whether it may lead."""
    cdef uint32_t i, member_index
    cdef uint32_t up = h.link.connected(h.link.context)
    if g.begun:
        return
    g.begun = g.status_changed = True
    _note_learned(h, g, g.replica.chosen)
    members_changed(h, g)
    if g.delivers:
        begin_delivery(h, g, g.cursor)
    replica_start(g.replica, h.now)
    execute_effects(h, &g.replica.out, g)
    if not may_stand(h, g):
        replica_allow_leading(g.replica, h.now, False)
        execute_effects(h, &g.replica.out, g)
    for i in range(h.bootstrap.members.count):
        member_index = group_member_index(g, i)
        if up & bit(i) and member_index != NO_ROW:
            replica_peer(g.replica, h.now, member_index, True)
            execute_effects(h, &g.replica.out, g)


cdef void begin_delivery(Host *h, HostedGroup *g, uint64_t instance) noexcept nogil:
    cdef const Replica *r = g.replica
    cdef Event *event
    g.delivers = True
    cache_jump(h, g, instance)
    if r.members.leader_as_of:
        # Tell Python which node is the leader according to the log. If this node still leads, no later event says so.
        event = queues_event(&h.queues, EVENT_LEADERSHIP, g.id)
        event.a = r.members.leader
        event.b = r.members.leadership
        event.instance = r.members.lease
    if r.leader != 0:
        queue_leader_event(h, g.id, r.leader, r.leader_ballot.round, r.leader_settled)
    if g.cursor < r.first_instance:
        queues_event(&h.queues, EVENT_BEHIND, g.id).instance = r.first_instance


cdef void start_first_group(Host *h) noexcept nogil:
    """Starts the first group, the only group so far, right after the cluster is bootstrapped. Submits the waiting chunks."""
    cdef size_t n
    if h.groups[0].replica == NULL:
        make_replica(h, h.groups[0], &h.bootstrap.first)
        if not h.groups[0].replica.outsider:
            queues_log(&h.queues, 20 if h.bootstrap.fresh_lo else 30, "this node has bootstrapped a NEW, EMPTY cluster")
    begin(h, h.groups[0])
    for n in range(h.waiting_count):
        submit(h, &h.waiting[n])
    h.waiting_count = 0


cdef void submit(Host *h, const Submission *s) noexcept nogil:
    cdef HostedGroup *g = group_of(h, s.group)
    cdef const ChunkHead *head = <const ChunkHead *>s.chunk.data
    cdef Event *event
    if g == NULL:                   # the group was dropped
        event = queues_event(&h.queues, EVENT_SETTLED, s.group)
        event.instance = head.seq
        event.a = SETTLE_NOT_AVAILABLE
        value_unref(s.chunk)
        return
    if g.replica == NULL:
        if h.waiting_count == h.waiting_size:
            h.waiting_size = h.waiting_size * 2 if h.waiting_size else 64
            h.waiting = <Submission *>xrealloc(h.waiting, h.waiting_size * sizeof(Submission))
        h.waiting[h.waiting_count] = s[0]
        h.waiting_count += 1
        return
    g.seq = head.seq
    g.replica.delivered = g.cursor
    replica_submit(g.replica, h.now, g.seq, s.chunk, s.deadline)
    if s.given_round != 0:
        requests_note_given(g.replica, s.given_round)
    execute_effects(h, &g.replica.out, g)


cdef void expire(Host *h) noexcept nogil:
    """Fails the waiting chunks whose deadline has passed.

    These chunks were certainly not executed, because no chunk is proposed before the cluster is bootstrapped.
    """
    cdef size_t i
    cdef size_t remaining = 0
    cdef Event *event
    for i in range(h.waiting_count):
        if h.waiting[i].deadline > h.now:
            h.waiting[remaining] = h.waiting[i]
            remaining += 1
            continue
        event = queues_event(&h.queues, EVENT_SETTLED, 0)
        event.instance = (<const ChunkHead *>h.waiting[i].chunk.data).seq
        event.a = SETTLE_NOT_AVAILABLE
        value_unref(h.waiting[i].chunk)
    h.waiting_count = remaining
