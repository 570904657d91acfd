# cython: language_level=3
"""Carries out the orders from Python on the engine's thread. An *order* is any request other than a proposal.

All orders share one struct, so its fields `node`, `instance` and `chain` are general arguments: they often hold a flag or another
number. The comments of OrderType in _queues.pxd say what they mean for each order, and _node_engine.pyx fills them in.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from paxos._core cimport replica_lease, replica_members, replica_offer, replica_read, replica_transfer
from paxos.native.engine._busy cimport busy_wake
from paxos.native.engine._chosen_cache cimport cache_free, frame_head
from paxos.native.engine._effects cimport begin_delivery, execute_effects
from paxos.native.engine._groups cimport group_stand, groups_drop, groups_stop_voting, groups_make
from paxos.native.engine._member_gossip cimport members_change
from paxos.native.engine._prune cimport prune_base, prune_install
from paxos.native.engine._queues cimport (
    EVENT_CHAIN, Event, ORDER_ADDRESS, ORDER_ALLOW_LEADING, ORDER_CHAIN, ORDER_CHANGE, ORDER_CHECKPOINT,
    ORDER_CORRUPT_SEGMENT, ORDER_DELIVER, ORDER_FORMER_MEMBERS, ORDER_GROUP_DROP, ORDER_GROUP_MAKE, ORDER_INSTALL,
    ORDER_LEASE, ORDER_MARKS, ORDER_MEMBERS, ORDER_PEER_MESSAGE, ORDER_PROMOTE_ONLY, ORDER_READ, ORDER_TIMESTAMPS,
    ORDER_STEP_LOG, ORDER_STOP_VOTING, ORDER_TRANSFER, ORDER_ABSTAIN, ORDER_OFFER, ORDER_WALL, ORDER_TRIM_LOG, Order,
    ORDER_SHARING, queues_event, queues_orders,
)
from paxos.native.engine._stalls cimport stalls_host_is_free
from paxos.native.engine._state cimport PEER_BACKLOG_BYTES, HostedGroup, group_of, next_read_token
from paxos.native.engine._step_log cimport step_log_switch
from paxos.native.log._log_writer cimport index_chain
from paxos.native.log._segment_pool cimport pool_purge
from paxos.native.protocol._bootstrap cimport STATE_BOOTSTRAPPED
from paxos.native.protocol._codec cimport chain_next, crc32c
from paxos.native.protocol._leadership cimport leadership_best
from paxos.native.protocol._links cimport LANE_BULK
from paxos.native.protocol._membership cimport membership_index, membership_read
from paxos.native.protocol._replica cimport Replica, Slot, slot_of
from paxos.native.protocol._types cimport (
    FRAME_PEER_MESSAGE, NO_ROW, PIECE_MIN_BYTES, Frame, Membership, Value, bit, value_ref, value_unref,
)

cdef enum:
    PRIORITY_BITS = 10              # the option is at most 1000. The higher bits have the rank
    HIGHEST_RANK = 0x200000


cdef uint32_t ranked(uint32_t priority, uint32_t rank) noexcept nogil:
    """Returns the priority that a node reports in a group. The rank counts first (rule 89).

    `priority` comes from the node's option; 0: never lead. Python sets `rank` for each group; 0: lead only if no other node can.
    """
    if priority == 0:
        return 0
    if rank == 0:
        return 1                    # not 0: all nodes may have the same trouble, and one must still lead
    return ((min(rank, <uint32_t>HIGHEST_RANK) - 1) << PRIORITY_BITS) + priority


cdef bint would_keep_leading(const Replica *r, uint32_t node) noexcept nogil:
    """Whether `node` would stay the leader after a transfer. A node with a lower priority would hand the leadership back.

    Node 0 stands for the most suitable node, which must have a higher priority than this one.
    """
    cdef uint32_t index = membership_index(&r.members, node) if node else leadership_best(r)
    if index == NO_ROW:
        return False
    return r.priority[index] >= r.options.priority if node else r.priority[index] > r.options.priority


cdef void send_peer_message(Host *h, uint32_t group, uint32_t node, Value *bytes) noexcept nogil:
    cdef uint8_t out[72]
    cdef Frame f
    cdef uint32_t i
    frame_head(h, &f, FRAME_PEER_MESSAGE, sizeof(out) + bytes.size)
    f.group = group
    memset(out, 0, sizeof(out))
    memcpy(out, &f, sizeof(Frame))
    f.crc = crc32c(crc32c(0, out + 12, sizeof(out) - 12), bytes.data, bytes.size)
    memcpy(out, &f, sizeof(Frame))
    if node == 0:                   # for the nodes that ask to join, which are not members yet
        h.link.send(h.link.context, 0, out, sizeof(out), bytes)
        return
    for i in range(h.bootstrap.members.count):
        if h.bootstrap.members.members[i].node == node and (
                f.length <= PIECE_MIN_BYTES or h.links[i].waiting[<int>LANE_BULK] <= PEER_BACKLOG_BYTES):
            h.link.send(h.link.context, bit(i), out, sizeof(out), bytes)


cdef uint32_t _accepted_chain(Replica *r, uint64_t instance) noexcept nogil:
    """Returns the chain checksum after an unchosen instance, assuming the accepted values get chosen. 0: a value is missing."""
    cdef uint64_t at = r.chosen
    cdef uint32_t chain = r.chain
    cdef Slot *s
    while at <= instance:
        s = slot_of(r, at)
        if s == NULL or s.value == NULL:
            return 0
        chain = chain_next(chain, at, s.value)
        at += 1
    return chain


cdef void tell_chain(Host *h, const HostedGroup *g, uint64_t instance) noexcept nogil:
    """Queues an EVENT_CHAIN. Its fields `a` and `b` become `chain` and `logged` of a ChainAnswer."""
    cdef Event *event = queues_event(&h.queues, EVENT_CHAIN, g.id)
    event.instance = instance
    if g.replica != NULL and instance < g.replica.chosen:
        event.a = event.b = index_chain(&g.index, instance)
    elif g.replica != NULL:
        event.b = _accepted_chain(<Replica *>g.replica, instance)


cdef bint _for_node(Host *h, const Order *o) noexcept nogil:
    """Carries out an order that concerns the whole node. Returns False if the order concerns a group."""
    if o.type == ORDER_PEER_MESSAGE:
        if h.bootstrap.state == STATE_BOOTSTRAPPED:
            send_peer_message(h, o.group, o.node, o.value)
    elif o.type == ORDER_ADDRESS:
        h.link.address(h.link.context, o.node, <const char *>o.value.data)
    elif o.type == ORDER_FORMER_MEMBERS:
        value_unref(h.former_members)
        h.former_members = value_ref(<Value *>o.value)
    elif o.type == ORDER_CORRUPT_SEGMENT:
        if not o.instance:          # a purge treats all segments so far as corrupt
            pool_purge(&h.store.spares, h.store.writer.segment)
        h.corrupt_segment = max(h.corrupt_segment, o.instance, h.store.spares.purging)
        h.pruning = h.pruning or h.group_count > 1
    elif o.type == ORDER_WALL:
        h.wall_known, h.wall_offset = True, <int64_t>o.instance
    elif o.type == ORDER_STOP_VOTING:
        groups_stop_voting(h)
    elif o.type == ORDER_STEP_LOG:
        step_log_switch(h, o.instance != 0)
    elif o.type == ORDER_GROUP_MAKE:
        groups_make(h, o.group, o.value)
    elif o.type == ORDER_GROUP_DROP:
        groups_drop(h, o.group)
    elif o.type == ORDER_SHARING:
        h.sharing.order(h, o)
    else:
        return False
    return True


cdef void _for_group(Host *h, HostedGroup *g, const Order *o) noexcept nogil:
    """Carries out an order that concerns a group.

    Before the cluster is bootstrapped, the first group has no replica. Then most orders have no effect. Python sees this in
    the status, or its call ends with a timeout.
    """
    cdef Membership members
    if o.type == ORDER_ALLOW_LEADING:
        g.may_lead = o.node != 0
        group_stand(h, g)
    elif o.type == ORDER_ABSTAIN:
        g.abstains = o.node != 0
    elif o.type == ORDER_MARKS:
        g.has_marks, g.patient = True, o.node != 0
    elif o.type == ORDER_TIMESTAMPS:
        g.timestamps_wait = o.node != 0
        g.version = o.chain
    elif o.type == ORDER_CHAIN:
        tell_chain(h, g, o.instance)
    elif o.type == ORDER_CHECKPOINT:
        # o.chain: whether new values wait at the budget; o.instance: the new budget, or 0; o.node: the rank
        h.awaits_checkpoint = h.awaits_checkpoint + (o.chain != 0) - g.awaits_checkpoint
        g.awaits_checkpoint = o.chain != 0
        if o.instance:
            h.budget = o.instance
        if g.replica != NULL:
            g.replica.options.priority = ranked(h.options.priority, o.node)
    elif g.replica == NULL:
        return
    elif o.type == ORDER_DELIVER and o.node:    # pause the delivery
        g.delivers = False          # Python gets the values from the log later, so none may stay in memory
        cache_free(g)
    elif o.type == ORDER_DELIVER:
        begin_delivery(h, g, o.instance)
        g.served, g.unserved = True, False
        group_stand(h, g)
    elif o.type == ORDER_TRIM_LOG:
        prune_base(h, g, o.instance)
    elif o.type == ORDER_READ:
        g.python_token = o.instance
        if o.instance < g.own_token:    # a question for workers has overtaken this order, and the leader ignores lower tokens
            g.python_token = g.own_token = next_read_token(h)
        replica_read(g.replica, h.now, g.python_token)
    elif o.type == ORDER_TRANSFER:
        # If the handover cannot begin, nothing changes, and the call in Python ends with a timeout.
        if o.chain or would_keep_leading(g.replica, o.node):    # o.chain: transfer regardless of priorities
            replica_transfer(g.replica, h.now, o.node)
    elif o.type == ORDER_OFFER:
        if stalls_host_is_free(&h.queues.stalls, h.now):
            replica_offer(g.replica, h.now)
            execute_effects(h, &g.replica.out, g)
    elif o.type == ORDER_PROMOTE_ONLY:
        g.replica.admitted = o.node
    elif o.type == ORDER_LEASE:
        replica_lease(g.replica, h.now, o.instance)
    elif o.type == ORDER_CHANGE:
        # If the change is not possible, the membership stays the same. Python watches the membership.
        members_change(h, g, o.value)
    elif o.type == ORDER_MEMBERS:
        members = g.replica.members
        if membership_read(&members, o.value.data, o.value.size) == 0:      # GroupEngine.learn_members() checked the bytes
            members.leader_as_of = 0    # this node learns the leadership from the log
            replica_members(g.replica, h.now, &members)
            execute_effects(h, &g.replica.out, g)
    elif o.type == ORDER_INSTALL:
        members = g.replica.members
        if membership_read(&members, o.value.data, o.value.size) == 0:      # GroupEngine.install() checked the bytes
            prune_install(h, g, o.instance, o.chain, &members)
    busy_wake(h, g)
    g.status_changed = True


cdef void handle_orders(Host *h) noexcept nogil:
    cdef Order *orders = NULL
    cdef HostedGroup *g
    cdef size_t n
    for n in range(queues_orders(&h.queues, &orders)):
        if not _for_node(h, &orders[n]):
            g = group_of(h, orders[n].group)
            if g != NULL:           # otherwise Python has dropped the group
                _for_group(h, g, &orders[n])
        value_unref(orders[n].value)
