# cython: language_level=3
"""Runs the rounds of real nodes (paxos.native.engine._round) with simulated events.

A node does one round at a time. In a round, the node handles the frames that have arrived and the timers that are due.
If the round has logged records, the node then writes them to its simulated disk. Like a real node, it waits for a quick disk,
and goes on with its rounds during a background write. All disk calls of a write happen at the simulated end of the write.
The process may end before or during these calls (see process_end). Then the remaining calls do not happen.

The network may lose, delay, duplicate and reorder single frames. These faults are harsher than those of TCP. A world
with links models TCP instead (see _wires). Each connection begins with a HELLO, as in production.

    world_run -> happen (one event) -> step_round -> step_written (only if it logs) -> schedule_next_round

A *copy* is a second process with a member's id and a copy of its disk. So a node has an ``index`` in ``World.nodes``, a
``peer`` number (its id - 1), and a ``row`` in the membership. _world.pxd describes the structures and the events.
"""
cimport cython
from libc.errno cimport ENOSPC
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free, strtoull
from libc.string cimport memcpy, memset, strstr

from paxos.native.protocol._bootstrap cimport (
    HELLO_FRAME_BYTES, MEMBERS_FRAME_BYTES, REFUSE_NONE, REFUSE_NOT_FOR_ME, REFUSE_OLD_COPY, bootstrap_answered,
    bootstrap_hello,
)
from paxos.native.protocol._codec cimport FRAME_OK, crc32c, frame_check
from paxos.native.engine._queues cimport GroupQueue, Status, queues_group, queues_sleep, queues_wanted
from paxos.native.engine._busy cimport busy_wake
from paxos.native.engine._member_gossip cimport members_answer, members_seek, members_told
from paxos.native.engine._old_copies cimport copies_answer
from paxos.native.network._outqueue cimport OutQueue, out_drop, out_init, out_push, out_receive, out_reset
from paxos.native.network._pieces cimport TRANSFER_MORE, TRANSFER_WHOLE
from paxos.native.protocol._lease_shares cimport shares_lease
from paxos.native.protocol._membership cimport membership_index
from paxos.native.protocol._replica cimport ROLE_PRE_CANDIDATE, ROLE_LEADER, Replica
from paxos.native.protocol._sleep cimport sleep_end
from paxos.native.engine._round cimport (
    ROUND_NO_GROUP, ROUND_TAKEN, round_awaits_write, round_begin, round_deadline, round_end, round_frame, round_hello, round_peer,
    round_start, round_steps, round_write, round_writes,
)
from paxos.native.log._log_writer cimport Executor, Store, store_execute
from paxos.native.log._segment_pool cimport POOL_RETRY_NS, SegmentPool, pool_full, pool_make, pool_wanted
from paxos.native.engine._state cimport Host, HostedGroup, group_of
from paxos.native.protocol._types cimport (
    Ballot, EFFECT_CHOSEN, EFFECT_INSTALLED, EFFECT_LEADER, EFFECT_LEADERSHIP, EFFECT_LOG, Effect, FRAME_HELLO, FRAME_MAGIC,
    FRAME_PIECE, FRAME_PREPARE, FRAME_PREVOTE_REPLY, FRAME_PROMISE, FRAME_PROMISE_VALUE, Frame, Hello, Membership, NO_ROW,
    Prepare, PrevoteReply, RECORD_LEARN, RECORD_PROMISE, Value, WIRE_VERSION, ballot_compare, bit, xalloc, xzalloc,
)
from paxos.testing._array cimport array_reach
from paxos.testing._checker cimport (
    SafetyChecker, checker_chosen, checker_found, checker_free, checker_init, checker_installed, checker_leadership,
    checker_lease, checker_of, checker_persisted, checker_restored, checker_sent, checker_sent_under_lease,
)
from paxos.testing._random cimport random_between, random_chance, random_next
from paxos.testing._simdisk cimport simdisk_free, simdisk_init, simdisk_process_ended
from paxos.testing._wires cimport Wire, wire_breaks, wire_carry, wire_deadline, wire_free, wire_join, wire_next, wire_open

cdef enum:
    MICROSECOND = 1000
    MILLISECOND = 1000000
    SECOND = 1000000000


cdef void add_to_timeline(World *w, int64_t since, int kind, uint32_t node, uint32_t other,
                          uint64_t a, uint64_t b) noexcept nogil:
    cdef TimelineEntry *m
    if not w.recording:
        return
    w.timeline = <TimelineEntry *>array_reach(w.timeline, &w.timeline_count, w.timeline_count, sizeof(TimelineEntry))
    m = &w.timeline[w.timeline_count - 1]
    m.since = since
    m.at = w.now
    m.kind = kind
    m.node = node
    m.other = other
    m.a = a
    m.b = b


@cython.overflowcheck(False)     # the multiplication overflows on purpose
cdef inline void add_to_hash(World *w, uint64_t what) noexcept nogil:
    w.hash = (w.hash ^ what) * <uint64_t>0x9FB21C651E98DF25
    w.hash ^= w.hash >> 29


# ---- the heap of future events. Events with the same time happen in the order in which they were added ----

cdef inline bint earlier(const Event *a, const Event *b) noexcept nogil:
    return a.at < b.at or (a.at == b.at and a.order < b.order)


cdef void heap_push(World *w, int64_t at, int kind, uint32_t node, uint32_t other, uint32_t run_number, uint8_t *data,
                    size_t size) noexcept nogil:
    cdef size_t i, parent
    cdef Event e
    e.at = at if at > w.now else w.now
    e.order = w.order
    w.order += 1
    e.kind = kind
    e.node = node
    e.other = other
    e.run_number = run_number
    e.since = w.now
    e.data = data
    e.size = size
    i = w.heap_count
    w.heap = <Event *>array_reach(w.heap, &w.heap_count, i, sizeof(Event))
    while i > 0:
        parent = (i - 1) // 2
        if not earlier(&e, &w.heap[parent]):
            break
        w.heap[i] = w.heap[parent]
        i = parent
    w.heap[i] = e


cdef Event heap_pop(World *w) noexcept nogil:
    cdef Event top = w.heap[0]
    cdef Event last
    cdef size_t i = 0, child
    w.heap_count -= 1
    last = w.heap[w.heap_count]
    while True:
        child = 2 * i + 1
        if child >= w.heap_count:
            break
        if child + 1 < w.heap_count and earlier(&w.heap[child + 1], &w.heap[child]):
            child += 1
        if not earlier(&w.heap[child], &last):
            break
        w.heap[i] = w.heap[child]
        i = child
    w.heap[i] = last
    return top


# ---- clocks ----

cdef int64_t local_now(void *context) noexcept nogil:
    """Slow Python code runs at once, and the world catches up later. Until then, Python sees the time of its end."""
    cdef const SimNode *n = <const SimNode *>context
    return world_local(n) if n.in_engine else world_local_at(n, max(n.world.now, n.busy_until))


# ---- the rules about leases (rule 21), which need the clocks of all nodes ----

cdef const GroupQueue *_leased(const SimNode *n, uint32_t group) noexcept nogil:
    """Returns the group's queue if the node could answer a lease read now, else NULL. Like queues_leased, but without a lock."""
    cdef const GroupQueue *q = NULL if n.host == NULL else queues_group(&n.host.queues, group)
    return q if q != NULL and q.leased_until != 0 and world_local(n) < q.leased_until else NULL


cdef bint _check_lease(World *w, SafetyChecker *c) noexcept nogil:
    """Returns whether a node holds the lease of a group."""
    cdef const GroupQueue *q
    cdef const HostedGroup *g
    cdef uint64_t need
    cdef uint32_t i
    cdef bint one = False, has_share
    for i in range(w.node_count):
        g = group_of(w.nodes[i].host, c.group) if c.leases and w.nodes[i].host != NULL else NULL
        has_share = (g != NULL and g.replica != NULL and g.replica.role != ROLE_LEADER
                     and world_local(&w.nodes[i]) < shares_lease(g.replica, &need))
        if has_share:
            checker_lease(c, i, need, False)
        if (q := _leased(&w.nodes[i], c.group)) != NULL:
            checker_lease(c, i, q.leased_chosen, one and not has_share)
            one = one or not has_share
    return one


cdef void leases_check(World *w) noexcept nogil:
    """Checks that at most one node holds the lease of each group. It, and each voter with a share, must have all chosen values.

    A lease begins only in an event, so a check after each event is enough.
    """
    cdef uint32_t id
    cdef bint one = _check_lease(w, &w.checker)
    if w.checker.leases:            # a walk over thousands of groups costs far more than the event
        for id in range(1, w.checker.other_count):
            if w.checker.others[id] != NULL and w.checker.others[id].leases:
                one = _check_lease(w, w.checker.others[id]) or one
    if one:
        w.leased += 1


cdef void leases_sent(SimNode *n, const Frame *frame) noexcept nogil:
    """Checks a frame of a node that may hold the lease of the group."""
    cdef const GroupQueue *q = _leased(n, frame.group)
    if q != NULL and not (frame.type in (FRAME_PROMISE, FRAME_PROMISE_VALUE)       # a voter may repeat its promise to its leader
                          and ballot_compare(<const Ballot *>(frame + 1), &group_of(n.host, frame.group).replica.share_ballot) == 0):
        checker_sent_under_lease(checker_of(&n.world.checker, frame.group), n.index, q.leased_chosen, frame)


# ---- the network ----

cdef inline int64_t distance(const SimNode *n, uint32_t peer) noexcept nogil:
    """Returns the delay of the link to the node with the id `peer` + 1."""
    return 0 if n.wires == NULL else n.wires[peer].delay


cdef void dial_later(SimNode *n, uint32_t peer, int64_t wait) noexcept nogil:
    """Begins to connect after `wait`. The handshakes of TCP and of the nodes each take a round trip."""
    heap_push(n.world, n.world.now + wait + 4 * distance(n, peer), EVENT_DIAL, n.index, peer, n.run_number, NULL, 0)


cdef void notify_closed(SimNode *n, uint32_t index, int64_t wait, bint refused) noexcept nogil:
    """Lets another process notice that its connection to this node has ended."""
    cdef SimNode *other = &n.world.nodes[index]
    heap_push(n.world, n.world.now + wait + distance(n, other.id - 1), EVENT_DOWN, index, n.id - 1, other.run_number, NULL,
              refused)


cdef void travel(World *w, uint32_t source, uint32_t target, uint8_t *data, size_t size) noexcept nogil:
    """Schedules the arrival of a frame, which may be corrupted or late. The event owns `data`."""
    cdef Wire *wires = w.nodes[source].wires
    cdef int64_t delay
    if random_chance(&w.random, w.corrupt):
        data[random_next(&w.random) % size] ^= <uint8_t>(1 << random_next(&w.random) % 8)
        w.corrupted += 1
    delay = random_between(&w.random, w.delay_low, w.delay_high)
    if random_chance(&w.random, w.late):
        delay += random_between(&w.random, 0, w.late_ns)
        w.late_count += 1
    if wires != NULL:
        delay = wire_carry(&wires[w.nodes[target].id - 1], w.now, size, delay, w.loss, &w.random) - w.now
    heap_push(w, w.now + delay, EVENT_FRAME, target, source, 0, data, size)


cdef void post(World *w, uint32_t source, uint32_t target, const uint8_t *head, size_t size,
               const Value *value) noexcept nogil:
    cdef size_t whole = size + (value.size if value != NULL else 0)
    cdef uint8_t *data
    cdef int copies = 1, _
    if (w.cut[source] & bit(target) or random_chance(&w.random, w.loss)
            or random_chance(&w.random, w.picky[(<const Frame *>head).type & 31])):
        w.lost += 1
        return
    if random_chance(&w.random, w.duplicate):
        copies = 2
        w.duplicated += 1
    for _ in range(copies):
        data = <uint8_t *>xalloc(whole)
        memcpy(data, head, size)
        if value != NULL:
            memcpy(data + size, value.data, value.size)
        travel(w, source, target, data, whole)


cdef inline uint32_t node_at(const SimNode *n, uint32_t row) noexcept nogil:
    """Returns the id - 1 of the node in a row of the membership, or this node's id - 1 if the row is vacant."""
    cdef uint32_t node = n.host.bootstrap.members.members[row].node
    return node - 1 if 0 < node <= n.world.node_count else n.id - 1


cdef inline uint32_t row_of(const SimNode *n, uint32_t peer) noexcept nogil:
    return membership_index(&n.host.bootstrap.members, peer + 1)


cdef bint world_leads(const SimNode *n, const SimNode *to) noexcept nogil:
    """Whether a node is connected to the process `to`, and not to another process with the same node id."""
    return n.connected & bit(to.id - 1) and n.targets[to.id - 1] == to.index


cdef OutQueue *queue_for(SimNode *n, uint32_t peer) noexcept nogil:
    """Returns the queue for the member with the id `peer` + 1."""
    cdef OutQueue *q = &n.wires[peer].out
    if q.link == NULL:
        out_init(q, n.id, &n.host.links[row_of(n, peer)], &n.host.log_write)
    return q


cdef void flush_wire(SimNode *n, uint32_t peer) noexcept nogil:
    cdef World *w = n.world
    cdef Frame *frame
    if not n.connected & bit(peer):
        return
    if wire_breaks(&n.wires[peer], w.now, w.cut[n.index] & bit(n.targets[peer]) != 0):
        heap_push(w, w.now, EVENT_DOWN, n.index, peer, n.run_number, NULL, 0)
    while (frame := wire_next(&n.wires[peer], w.now, world_local(n))) != NULL:
        travel(w, n.index, n.targets[peer], <uint8_t *>frame, frame.length)


cdef inline uint32_t wire_count(const SimNode *n) noexcept nogil:
    return 0 if n.wires == NULL else n.world.node_count


cdef void free_wires(SimNode *n) noexcept nogil:
    cdef uint32_t i
    for i in range(wire_count(n)):
        wire_free(&n.wires[i])


cdef void link_send(void *context, uint32_t peers, const uint8_t *head, size_t size, Value *value) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    cdef World *w = n.world
    cdef uint32_t i
    if not peers & link_connected(n):
        return
    if not n.copy:
        checker_sent(&w.checker, n.index, n.run_number, head, size, value)
        leases_sent(n, <const Frame *>head)
        if n.has_write and world_local(n) - n.host.writing_since >= n.host.options.election_min:
            checker_found(&w.checker, "a node whose disk hangs still sent a frame (rule 93)", n.index, 0)
        if (<const Frame *>head).type == FRAME_PREPARE and (<const Prepare *>(head + sizeof(Frame))).released.round == 0:
            w.unasked += 1
    for i in range(n.host.bootstrap.members.count):
        if not peers & bit(i) or not n.connected & bit(node_at(n, i)):
            continue
        if n.wires == NULL:
            post(w, n.index, n.targets[node_at(n, i)], head, size, value)
        else:
            out_push(queue_for(n, node_at(n, i)), n.host.now, head, size, value)


cdef void link_flush(void *context, int64_t now) noexcept nogil:
    cdef uint32_t i
    for i in range(wire_count(<SimNode *>context)):
        flush_wire(<SimNode *>context, i)


cdef uint32_t link_connected(void *context) noexcept nogil:
    cdef const SimNode *n = <const SimNode *>context
    cdef uint32_t i, mask = 0
    if n.host == NULL:
        return 0                    # the node is still starting up (in SimEngine.ask)
    for i in range(n.host.bootstrap.members.count):
        if n.connected & bit(node_at(n, i)):
            mask |= bit(i)
    return mask


cdef void link_report(void *context, Status *status) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    cdef uint32_t i
    status.bytes_received = n.received  # a world with links counts on its wires, and includes bytes in flight
    for i in range(n.world.node_count):
        if n.world.nodes[i].wires != NULL:
            status.bytes_received += n.world.nodes[i].wires[n.id - 1].carried


cdef void hang_up(SimNode *n, uint32_t index) noexcept nogil:
    """Closes the connection from another process to this node."""
    n.accepted &= ~bit(index)
    notify_closed(n, index, n.world.delay_low, False)


cdef void link_members(void *context, const Membership *m) noexcept nogil:
    """Updates the connections of a node after its membership has changed.

    The node disconnects from every node whose row in the membership has changed. It then connects again to the nodes
    that still have a row.
    """
    cdef SimNode *n = <SimNode *>context
    cdef World *w = n.world
    cdef uint32_t i, k, row
    for i in range(w.node_count):
        row = membership_index(m, i + 1)
        if i == n.id - 1 or row == n.rows[i]:
            continue
        n.rows[i] = row
        if n.host == NULL:
            continue                # the node is still reading its log, and connects to all nodes later
        if n.wires != NULL:
            flush_wire(n, i)        # the queue may contain the frame that tells the peer about its removal
            out_drop(&n.wires[i].out)
        n.connected &= ~bit(i)
        for k in range(w.process_count):
            if w.nodes[k].id == i + 1 and n.accepted & bit(k):
                hang_up(n, k)
        if row != NO_ROW:
            dial_later(n, i, random_between(&w.random, MICROSECOND, 5 * MILLISECOND))


cdef bint reaches(const World *w, const SimNode *n, uint32_t target) noexcept nogil:
    return w.nodes[target].host != NULL and not w.cut[n.index] & bit(target) and not w.cut[target] & bit(n.index)


cdef bint exchange_hellos(World *w, SimNode *n, uint32_t peer, uint32_t target, uint8_t *hello, uint8_t *members) noexcept nogil:
    """Sends a HELLO for the node with the id `peer` + 1 to a process. Returns whether that node answers with its own.

    The answer is known at once: `hello`, and `members`. The frame in `members` has the length 0 if there is none.
    """
    cdef SimNode *other = &w.nodes[target]
    if not reaches(w, n, target):
        return False
    send_hello(w, n, peer, target)
    bootstrap_hello(&n.host.bootstrap, peer + 1, hello)
    (<Frame *>members).length = <uint32_t>members_answer(other.host, <const Frame *>hello, members)
    world_hello(other, n.id, hello)
    if (<const Frame *>hello).sender != peer + 1 or bootstrap_answered(&n.host.bootstrap, <const Frame *>hello) != REFUSE_NONE:
        w.astray += 1               # another node answers at this address (rule 29)
        return False
    if (<const Frame *>members).length == 0:
        return row_of(other, n.id - 1) != NO_ROW        # an unknown node gets only a REFUSE
    if not other.copy:
        checker_sent(&w.checker, other.index, other.run_number, members, (<const Frame *>members).length, NULL)
    return True


cdef void dial(World *w, SimNode *n, uint32_t peer) noexcept nogil:
    """Connects to the node with the id `peer` + 1, or tries again later."""
    cdef uint8_t hello[HELLO_FRAME_BYTES]
    cdef uint8_t members[MEMBERS_FRAME_BYTES]
    cdef uint32_t row, target
    if n.host == NULL or n.connected & bit(peer):
        return
    row = row_of(n, peer)
    if row == NO_ROW:
        return
    target = n.book[1 if n.second & bit(peer) else 0][peer]
    n.second ^= bit(peer)
    if not exchange_hellos(w, n, peer, target, hello, members):
        dial_later(n, peer, random_between(&w.random, 10 * MILLISECOND, 300 * MILLISECOND))
        round_peer(n.host, row, False)          # the network reports a failed attempt like a lost connection
        return
    n.connected |= bit(peer)
    n.targets[peer] = target
    if n.wires != NULL:
        queue_for(n, peer)
        wire_open(&n.wires[peer], w.now + w.delay_low, n.host.now, w.order)
    copies_answer(n.host, <const Frame *>hello)
    round_peer(n.host, row, True)
    if (<const Frame *>members).length:
        members_told(n.host, <const Frame *>members)


cdef void seek_members(World *w, SimNode *n) noexcept nogil:
    """Asks the connected members and the other nodes in cluster= for newer members, like seek_members in production."""
    cdef uint8_t hello[HELLO_FRAME_BYTES]
    cdef uint8_t members[MEMBERS_FRAME_BYTES]
    cdef uint32_t peer, target
    for peer in range(w.node_count):
        if n.connected & bit(peer):
            target = n.targets[peer]
        elif n.configured & bit(peer) and row_of(n, peer) == NO_ROW:
            target = n.book[1][peer]
        else:
            continue
        if exchange_hellos(w, n, peer, target, hello, members) and (<const Frame *>members).length:
            members_told(n.host, <const Frame *>members)


cdef void world_hello(SimNode *n, uint32_t node, uint8_t *out) noexcept nogil:
    cdef Frame *frame = <Frame *>out
    cdef Hello *hello = <Hello *>(out + sizeof(Frame))
    bootstrap_hello(&n.host.bootstrap, node, out)
    if n.newer:
        hello.newest = WIRE_VERSION + 1
        if n.only_newer:
            hello.oldest = WIRE_VERSION + 1
        frame.crc = crc32c(0, out + 12, HELLO_FRAME_BYTES - 12)
    if not n.copy:
        checker_sent(&n.world.checker, n.index, n.run_number, out, HELLO_FRAME_BYTES, NULL)


cdef void send_hello(World *w, SimNode *n, uint32_t peer, uint32_t target) noexcept nogil:
    """Sends a HELLO for the node with the id `peer` + 1 to a process."""
    cdef uint8_t *hello = <uint8_t *>xalloc(HELLO_FRAME_BYTES)
    world_hello(n, peer + 1, hello)
    heap_push(w, w.now + w.delay_low, EVENT_FRAME, target, n.index, 0, hello, HELLO_FRAME_BYTES)


cdef void connection_broke(World *w, SimNode *n, uint32_t peer, bint refused) noexcept nogil:
    """Handles a broken connection, and connects again later, or much later if the other node has refused a frame."""
    cdef int64_t wait = random_between(&w.random, 10 * MILLISECOND, 100 * MILLISECOND)
    if n.host == NULL or not n.connected & bit(peer):
        return
    n.connected &= ~bit(peer)
    if n.wires != NULL:
        out_reset(&n.wires[peer].out)
        if w.nodes[n.targets[peer]].accepted & bit(n.index):
            heap_push(w, w.now + distance(n, peer), EVENT_CLOSED, n.targets[peer], n.id - 1, 0, NULL, 0)
    w.nodes[n.targets[peer]].accepted &= ~bit(n.index)
    if row_of(n, peer) != NO_ROW:
        round_peer(n.host, row_of(n, peer), False)
    dial_later(n, peer, wait * 10 if refused else wait)


cdef void accept_connection(SimNode *n, uint32_t index) noexcept nogil:
    """Accepts the connection of a process. It replaces the connection of another process with the same node id."""
    cdef World *w = n.world
    cdef uint32_t i
    for i in range(w.process_count):
        if i != index and w.nodes[i].id == w.nodes[index].id and n.accepted & bit(i):
            hang_up(n, i)
    if not world_leads(&w.nodes[index], n):
        return                      # the new connection has ended already
    n.accepted |= bit(index)
    if not n.connected & bit(w.nodes[index].id - 1):        # the peer is alive, so dial it without delay
        dial_later(n, w.nodes[index].id - 1, 0)


cdef void dial_back(SimNode *n, uint32_t peer) noexcept nogil:
    """Sends a HELLO to a peer's address soon, so that the peer learns what this node knows about the peer's log (rule 31)."""
    if n.connected & bit(peer):
        send_hello(n.world, n, peer, n.targets[peer])
    else:
        dial_later(n, peer, 0)


cdef const Replica *_receiver(const SimNode *n, const Frame *frame) noexcept nogil:
    """Returns the replica that a frame is for. Returns NULL if the node is a copy, or takes no part in the group now."""
    cdef const HostedGroup *g = group_of(n.host, frame.group)
    return NULL if g == NULL or g.abstains or n.copy or n.host.stopped_voting or n.host.silent else g.replica


cdef void arrived(SimNode *n, const Event *e) noexcept nogil:
    """Handles a frame as if it came out of a socket."""
    cdef World *w = n.world
    cdef const Replica *r
    cdef const Frame *frame = <const Frame *>e.data
    cdef size_t need = 0
    cdef Hello hello
    cdef int reason, state = TRANSFER_WHOLE
    cdef uint32_t peer = w.nodes[e.other].id - 1
    cdef bint good = frame_check(e.data, e.size, WIRE_VERSION, n.host.options.max_frame, &need) == FRAME_OK
    if n.wires == NULL:
        n.received += e.size
    if good and frame.type == FRAME_HELLO:
        reason = round_hello(n.host, frame)
        good = reason == REFUSE_NONE
        memcpy(&hello, frame + 1, sizeof(Hello))
        if good and (hello.to != n.id or hello.oldest > WIRE_VERSION):
            checker_found(&w.checker, "a node took a HELLO for another node or another version (rule 29)", n.id - 1, 0)
        if good:
            accept_connection(n, e.other)
        elif reason == REFUSE_OLD_COPY:
            dial_back(n, peer)
        elif reason == REFUSE_NOT_FOR_ME:
            w.refused += 1          # the sender has a wrong address; its other connection to this node stays
            return
    elif good:
        if not n.accepted & bit(e.other) or (n.wires != NULL and e.order < w.nodes[e.other].wires[n.id - 1].first):
            w.lost += 1             # the connection has ended, or its HELLO has not arrived yet
            return
        if n.wires != NULL and row_of(n, peer) != NO_ROW:
            if out_receive(queue_for(n, peer), n.host.now, frame):
                return
            if frame.type == FRAME_PIECE:
                state = wire_join(&w.nodes[e.other].wires[n.id - 1], &frame, n.host.options.max_frame)
        if state == TRANSFER_MORE:
            return
        if state == TRANSFER_WHOLE and observer.frame != NULL and (r := _receiver(n, frame)) != NULL:
            observer.frame(r, n.host.now, frame)
        good = state == TRANSFER_WHOLE and round_frame(n.host, frame) in (ROUND_TAKEN, ROUND_NO_GROUP)
    if not good:
        # The frame was refused, so the connection ends.
        w.refused += 1
        n.accepted &= ~bit(e.other)
        notify_closed(n, e.other, random_between(&w.random, w.delay_low, w.delay_high), True)
        return
    add_to_timeline(w, e.since, EVENT_FRAME, n.index, e.other, frame.type, frame.length)


# ---- the hooks of a Host ----

cdef void fatal(Host *h, const char *what, int error) noexcept nogil:
    cdef SimNode *n = <SimNode *>h.hooks.context
    if error == ENOSPC and not n.copy:
        # A simulated disk returns ENOSPC only if a file grows. Only spare segments grow, and a node must keep running
        # if it cannot create one.
        checker_found(&n.world.checker, "a full disk ended a node", n.index, 0)
    n.failure = what
    process_end(&n.exit)


cdef void broken(Host *h, const Replica *r) noexcept nogil:
    cdef SimNode *n = <SimNode *>h.hooks.context
    cdef char what[96]
    if invariants_ignored:
        return
    snprintf(what, sizeof(what), "the invariant %s is broken", r.broken)
    n.world.checker.off = False     # not even a forged frame may break an invariant
    checker_found(checker_of(&n.world.checker, r.options.group), what, n.index, r.chosen)


cdef void watch(void *context, Host *h, HostedGroup *g, const Effect *e) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    cdef SafetyChecker *c = checker_of(&n.world.checker, g.id if g != NULL else 0)
    if n.copy:
        return
    if observer.effect != NULL and g != NULL:
        observer.effect(g.replica, e)
    if e.type == EFFECT_CHOSEN:
        checker_chosen(c, n.index, g.replica, e.instance, <uint32_t>e.after, e.value)
        if c.group == 0:            # the timeline shows only the first group
            add_to_timeline(n.world, n.world.now, TIMELINE_CHOSEN, n.index, 0, e.instance, e.value.count)
    elif e.type == EFFECT_INSTALLED:
        checker_installed(c, n.index, e.instance, <uint32_t>e.after)
    elif e.type == EFFECT_LOG and n.was_silent and h.backlog.count and RECORD_PROMISE <= e.code <= RECORD_LEARN:
        checker_found(c, "a node whose log has no space still logged", n.index, e.instance)
    elif e.type == EFFECT_LEADERSHIP:
        checker_leadership(c, n.index, e.code, e.instance, e.end)
    elif e.type == EFFECT_LEADER and c.group == 0:
        add_to_timeline(n.world, n.world.now, TIMELINE_LEADER, n.index, 0, e.code, e.instance)


cdef void persisted(void *context, const char *name, uint64_t offset, const uint8_t *data, size_t size) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    if strstr(name, ".seg") != NULL and offset != 0:
        n.last_write = (<uint64_t>strtoull(name, NULL, 16) << 32) | offset
        if not n.copy:
            checker_persisted(&n.world.checker, n.index, n.last_write, data, size)


cdef void world_host(SimNode *n, Host *h) noexcept nogil:
    h.queues.clock.context = n
    h.queues.clock.now = local_now
    h.link.context = n
    h.link.send = link_send
    h.link.flush = link_flush
    h.link.connected = link_connected
    h.link.report = link_report
    h.link.members = link_members
    h.hooks.context = n
    h.hooks.fatal = fatal
    h.hooks.broken = broken
    h.hooks.watch = watch
    n.disk.persisted = persisted
    n.disk.context = n


# ---- rounds ----

cdef void world_clear(SimNode *n) noexcept nogil:
    """Frees the events that wait for the next round."""
    cdef size_t i
    for i in range(n.inbox.count):
        free(n.inbox.items[i].data)
    n.inbox.count = 0


cdef void add_to_inbox(SimNode *n, const Event *e) noexcept nogil:
    n.inbox.items = <Event *>array_reach(n.inbox.items, &n.inbox.count, n.inbox.count, sizeof(Event))
    n.inbox.items[n.inbox.count - 1] = e[0]


cdef void schedule_python(SimNode *n) noexcept nogil:
    cdef World *w = n.world
    cdef int64_t free_at = max(w.now, n.busy_until)
    if (queues_wanted(&n.host.queues) or n.python_waits) and not n.python_due and not n.python_paused:
        n.python_due = True
        heap_push(w, free_at + random_between(&w.random, 20 * MICROSECOND, 100 * MICROSECOND), EVENT_PYTHON, n.index, 0,
                  n.run_number, NULL, 0)


cdef inline SegmentPool *spares(SimNode *n) noexcept nogil:
    return &n.host.store.spares


cdef void schedule_spares(SimNode *n, bint failed) noexcept nogil:
    cdef World *w = n.world
    cdef int64_t wait
    if n.spare_due or not pool_wanted(spares(n)):
        return
    n.spare_due = True
    wait = <int64_t>POOL_RETRY_NS if failed else random_between(&w.random, MILLISECOND, 20 * MILLISECOND)
    heap_push(w, w.now + wait, EVENT_SPARE, n.index, 0, n.run_number, NULL, 0)


cdef int make_spare_segment(SimNode *n) noexcept nogil:
    """Does the work of the thread that makes spare segments. Returns a RunEnd."""
    cdef World *w = n.world
    cdef bint made
    n.spare_due = False
    if n.paused or n.disk_hangs_until > w.now:
        n.spare_due = True
        heap_push(w, max(w.now + 20 * MILLISECOND, n.disk_hangs_until), EVENT_SPARE, n.index, 0, n.run_number, NULL, 0)
        return RUN_UNTIL
    made = pool_make(spares(n), False)
    if n.disk.dead:
        return RUN_ENDED            # the process ended in a call to its disk
    if made or not n.disk.full or not pool_wanted(spares(n)):
        n.short_since = 0
    elif n.short_since == 0:
        n.short_since = world_local(n)
    schedule_spares(n, pool_full(spares(n)) != 0)
    return RUN_UNTIL


cdef void check_full_disk(SimNode *n) noexcept nogil:
    """Checks that a leader resigns within one second after its disk ran out of space for another segment.

    The clock of the leader measures this second.
    """
    cdef const Replica *r = n.host.groups[0].replica
    if n.copy or not n.disk.full or not pool_wanted(spares(n)):
        n.short_since = 0
    elif n.short_since and world_local(n) - n.short_since > SECOND and r != NULL and r.role == ROLE_LEADER:
        checker_found(&n.world.checker, "a node with a full disk remains leader", n.index, 0)


cdef void schedule_next_round(SimNode *n) noexcept nogil:
    """Schedules the next round."""
    cdef World *w = n.world
    cdef int64_t due = round_deadline(n.host), wait
    cdef uint32_t i
    for i in range(wire_count(n)):
        if n.connected & bit(i):
            due = min(due, wire_deadline(&n.wires[i], w.now, n.host.now))
    schedule_python(n)
    schedule_spares(n, False)
    if n.host.silent and not n.was_silent:
        w.silenced += 1
    wait = due - n.host.now
    if n.inbox.count or (wait > 0 and not queues_sleep(&n.host.queues)):
        wait = 0                    # frames, or calls from Python, have arrived during the write
    if wait <= 0:
        if not n.round_due:
            n.round_due = True
            wait = MICROSECOND
            if random_chance(&w.random, w.sleepy):
                wait += random_between(&w.random, 0, w.sleepy_ns)
            heap_push(w, w.now + wait, EVENT_ROUND, n.index, 0, n.run_number, NULL, 0)
        return
    # Wait longer if the clock of the node is slow. Otherwise the node would wake up too early again and again.
    wait += wait // 1000 * -n.clock_ppm // 1000 + MICROSECOND
    if n.timer_at <= w.now or w.now + wait < n.timer_at:
        n.timer_at = w.now + wait
        heap_push(w, n.timer_at, EVENT_TIMER, n.index, 0, n.run_number, NULL, 0)


cdef void show_slow_work(SimNode *n) noexcept nogil:
    """Lets the engine see Python as still at work, although the code has run. What that code has proposed must wait."""
    if n.busy_until == 0:
        return
    n.host.excused = n.host.queues.working = n.busy_group if n.world.now < n.busy_until else 0
    if n.world.now < n.held_until:
        n.host.queues.inbox_due = world_local_at(n, n.held_until)
    else:
        n.held_until = 0


cdef void schedule_written(SimNode *n) noexcept nogil:
    cdef World *w = n.world
    cdef int64_t time = random_between(&n.disk.random, n.disk_low, n.disk_high)
    n.write_since = w.now
    heap_push(w, max(w.now, n.disk_hangs_until) + time, EVENT_WRITTEN, n.index, 0, n.run_number, NULL, 0)


cdef void start_write(void *context) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    n.has_write = True
    schedule_written(n)


cdef void execute_write(void *context) noexcept nogil:
    """A full segment makes the store ask before the simulated end of the write. Like the rotation, that takes no time."""
    cdef SimNode *n = <SimNode *>context
    n.has_write = False
    store_execute(n.host.store)


cdef void step_round(void *context) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    cdef World *w = n.world
    cdef size_t i
    n.was_silent = n.host.silent
    show_slow_work(n)
    round_begin(n.host, world_local(n))
    if round_awaits_write(n.host):
        n.writing = True
        return
    w.overlapped += n.has_write
    for i in range(n.inbox.count):
        if n.inbox.items[i].kind == EVENT_FRAME:
            arrived(n, &n.inbox.items[i])
        elif n.inbox.items[i].kind == EVENT_DIAL:
            dial(w, n, n.inbox.items[i].other)
        elif n.inbox.items[i].kind == EVENT_DOWN:
            connection_broke(w, n, n.inbox.items[i].other, n.inbox.items[i].size != 0)
        elif row_of(n, n.inbox.items[i].other) != NO_ROW:
            round_peer(n.host, row_of(n, n.inbox.items[i].other), False)
    world_clear(n)
    if members_seek(n.host):
        seek_members(w, n)
    if round_steps(n.host):
        n.stopped = True
        return
    check_full_disk(n)
    if round_writes(n.host):
        n.writing = True
        schedule_written(n)
        schedule_python(n)
        return
    round_end(n.host)
    schedule_next_round(n)


cdef void step_written(void *context) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    cdef const Store *s = n.host.store
    if not n.writing:
        round_begin(n.host, world_local(n))
    n.writing = False
    n.was_silent = n.host.silent
    if n.host.writing_since:
        add_to_timeline(n.world, n.write_since, EVENT_WRITTEN, n.index, 0, s.background.length, s.background.records)
    else:
        add_to_timeline(n.world, n.write_since, EVENT_WRITTEN, n.index, 0, s.writer.used, s.writer.records)
    round_write(n.host)
    round_end(n.host)
    schedule_next_round(n)


cdef void step_start(void *context) noexcept nogil:
    cdef SimNode *n = <SimNode *>context
    cdef uint32_t i
    n.host.store.executor = Executor(start_write, execute_write, n)
    round_start(n.host, world_local(n))
    if n.copy:
        return
    checker_restored(&n.world.checker, n.index, n.host)
    for i in range(n.host.group_count if observer.start != NULL else 0):
        if n.host.groups[i].replica != NULL:
            observer.start(n.host.groups[i].replica)


# Runs one step of a node's engine. Returns RUN_ENDED if the process has ended or stopped in it.
cdef int run_step(SimNode *n, void (*step)(void *) noexcept nogil) noexcept nogil:
    n.in_engine = True
    cdef bint has_ended = process_live(&n.exit, step, n) or n.stopped
    n.in_engine = False
    return RUN_ENDED if has_ended else RUN_UNTIL


cdef int world_start(SimNode *n) noexcept nogil:
    cdef World *w = n.world
    cdef uint32_t i
    cdef int end
    n.run_number += 1
    n.stopped = False
    n.failure = NULL
    end = run_step(n, step_start)
    if end != RUN_UNTIL:
        return end
    for i in range(w.node_count):
        if i != n.id - 1:
            dial_later(n, i, random_between(&w.random, MICROSECOND, 5 * MILLISECOND))
    world_wake(n)
    return RUN_UNTIL


cdef void world_wake(SimNode *n) noexcept nogil:
    cdef World *w = n.world
    if n.host == NULL:
        return
    schedule_python(n)
    if not n.round_due and not n.writing:
        n.round_due = True
        heap_push(w, w.now + MICROSECOND, EVENT_ROUND, n.index, 0, n.run_number, NULL, 0)


cdef void world_woken(World *w) noexcept nogil:
    cdef uint32_t i
    cdef SimNode *n
    for i in range(w.process_count):
        n = &w.nodes[i]
        if n.host == NULL or n.paused:
            continue
        if n.host.queues.sleeping:
            schedule_python(n)
        else:
            world_wake(n)


# Forces an election: makes the node's election timer due, and forges a granted pre-vote from each other member.
cdef int world_stand(SimNode *n, uint32_t group) noexcept nogil:
    cdef World *w = n.world
    cdef HostedGroup *g = group_of(n.host, group) if n.host != NULL else NULL
    cdef Replica *r
    cdef Frame *frame
    cdef PrevoteReply *reply
    cdef Event e
    cdef uint32_t i, row
    if n.writing or n.paused or g == NULL or g.replica == NULL:
        return RUN_UNTIL
    r = g.replica
    if r.role == ROLE_LEADER:
        return RUN_UNTIL
    busy_wake(n.host, g)
    sleep_end(r)
    r.election_deadline = world_local(n)
    if run_step(n, step_round) != RUN_UNTIL:
        return RUN_ENDED
    if r.role != ROLE_PRE_CANDIDATE or n.writing:
        return RUN_UNTIL
    for i in range(r.members.count):
        row = i if group == 0 else g.member_indexes[i]
        if i == r.self or row == NO_ROW or node_at(n, row) == n.id - 1:
            continue
        memset(&e, 0, sizeof(e))
        e.kind = EVENT_FRAME
        e.order = w.order
        e.node = n.index
        e.other = node_at(n, row)
        e.size = sizeof(Frame) + sizeof(PrevoteReply)
        e.data = <uint8_t *>xzalloc(e.size)
        frame = <Frame *>e.data
        frame.magic = FRAME_MAGIC
        frame.length = <uint32_t>e.size
        frame.version = WIRE_VERSION
        frame.type = FRAME_PREVOTE_REPLY
        frame.sender = r.members.members[i].node
        frame.group = group
        frame.cluster_token = r.cluster_token
        frame.inc_hi = r.members.members[i].inc_hi
        frame.inc_lo = r.members.members[i].inc_lo
        reply = <PrevoteReply *>(e.data + sizeof(Frame))
        reply.ballot = r.asked
        reply.granted = 1
        frame.crc = crc32c(0, e.data + 12, e.size - 12)
        add_to_inbox(n, &e)
    return run_step(n, step_round)


# ---- events ----

cdef int happen(World *w, Event *e, uint64_t *which) noexcept nogil:
    """Handles one event. Frees the data of the event, or passes the data to the node."""
    cdef SimNode *n = &w.nodes[e.node]
    if e.kind == EVENT_CALL:
        which[0] = e.size
        return RUN_CALL
    which[0] = e.node
    if n.host == NULL or (e.run_number and e.run_number != n.run_number):
        free(e.data)                # the event was for a process that has ended
        return RUN_UNTIL
    if e.kind in (EVENT_FRAME, EVENT_DIAL, EVENT_DOWN, EVENT_CLOSED):
        add_to_inbox(n, e)
        return RUN_UNTIL if n.writing or n.paused else run_step(n, step_round)
    if e.kind == EVENT_TIMER:
        if e.at == n.timer_at:
            n.timer_at = 0
            if not n.writing and not n.paused:
                return run_step(n, step_round)
    elif e.kind == EVENT_ROUND:
        n.round_due = False
        if not n.writing and not n.paused:
            return run_step(n, step_round)
    elif e.kind == EVENT_WRITTEN:
        if n.paused:
            n.write_came = True
        else:
            return run_step(n, step_written)
    elif e.kind == EVENT_PYTHON:
        n.python_due = False
        if not python_blocked(n):
            n.python_waits = False
            return RUN_PYTHON
        if w.now < n.busy_until:
            schedule_python(n)
    elif e.kind == EVENT_SPARE:
        return make_spare_segment(n)
    elif e.kind == EVENT_RESUME:
        n.paused = False
        if n.write_came:
            n.write_came = False
            return run_step(n, step_written)
        world_wake(n)
    return RUN_UNTIL


cdef int world_run(World *w, int64_t until, uint64_t *which) noexcept nogil:
    cdef Event e
    cdef int end
    while True:
        if w.checker.failed:
            return RUN_FAILED
        if w.heap_count == 0 or w.heap[0].at > until:
            w.now = until
            return RUN_UNTIL
        e = heap_pop(w)
        w.now = e.at
        w.events += 1
        add_to_hash(w, <uint64_t>e.at)
        add_to_hash(w, (<uint64_t>e.kind << 32) | (e.node << 16) | e.other)
        if e.kind == EVENT_FRAME and e.size >= sizeof(Frame):
            add_to_hash(w, (<const Frame *>e.data).crc)
        end = happen(w, &e, which)
        leases_check(w)
        if end != RUN_UNTIL:
            return end


# ---- creation and end of a world ----

cdef void world_init(World *w, uint32_t nodes, uint64_t seed, uint32_t first) noexcept nogil:
    cdef uint32_t i
    cdef SimNode *n
    memset(w, 0, sizeof(World))
    w.random = seed
    w.hash = seed
    w.node_count = nodes
    w.now = 1000000000000
    w.delay_low = 50_000            # ns
    w.delay_high = 300_000
    w.first = first
    checker_init(&w.checker, nodes, bit(first) - 1)
    w.process_count = 2 * nodes if 2 * nodes <= 31 else nodes
    for i in range(w.process_count):
        n = &w.nodes[i]
        n.world = w
        n.index = i
        n.copy = i >= nodes
        n.id = i - nodes + 1 if n.copy else i + 1
        world_addresses(n)
        memset(n.rows, 0xFF, sizeof(n.rows))
        n.clock_base = 1000000000 * <int64_t>(i + 1) * 1000
        n.clock_since = w.now
        n.disk_low = 100_000
        n.disk_high = 400_000
        simdisk_init(&n.disk, seed + i if n.copy else random_next(&w.random), &w.now)


cdef void world_addresses(SimNode *n) noexcept nogil:
    cdef uint32_t i
    for i in range(n.world.node_count):
        n.book[0][i] = n.book[1][i] = i


cdef void world_free(World *w) noexcept nogil:
    cdef uint32_t i
    cdef size_t k
    for k in range(w.heap_count):
        free(w.heap[k].data)
    free(w.heap)
    free(w.timeline)
    for i in range(w.process_count):
        world_clear(&w.nodes[i])
        free(w.nodes[i].inbox.items)
        free_wires(&w.nodes[i])
        free(w.nodes[i].wires)
        simdisk_free(&w.nodes[i].disk)
    checker_free(&w.checker)
    memset(w, 0, sizeof(World))


cdef void world_ended(SimNode *n, bint power) noexcept nogil:
    cdef World *w = n.world
    cdef uint32_t i
    world_clear(n)
    free_wires(n)
    n.host = NULL
    n.writing = n.paused = n.python_paused = n.python_due = n.round_due = n.write_came = n.spare_due = n.was_silent = False
    n.python_waits = n.has_write = False
    n.busy_until = n.held_until = 0
    n.short_since = 0
    n.timer_at = 0
    n.connected = 0
    n.accepted = 0
    memset(n.rows, 0xFF, sizeof(n.rows))
    simdisk_process_ended(&n.disk, power)
    for i in range(w.process_count):
        if i == n.index:
            continue
        w.nodes[i].accepted &= ~bit(n.index)
        if world_leads(&w.nodes[i], n):
            notify_closed(n, i, random_between(&w.random, 1000, 5_000_000), False)
