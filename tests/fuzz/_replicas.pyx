# cython: language_level=3
"""The targets `replica` and `records`.

`replica` runs three replicas. Each byte of the input names a node and an Event. `records` restores the first replica
from log records in the input, and then runs it with the two others.

No record is ever lost here, so a frame need not wait for its record. The simulator tests the loss of records.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from fuzz._harness cimport Input, MAX_FRAME, require, seal, take, take_block
from fuzz._wire cimport NODES, Parcel, Wire, effect_bytes, first_members, wire_clear, wire_disturb, wire_next, wire_send
from paxos._core cimport (
    replica_allow_leading, replica_base, replica_change, replica_deadline, replica_durable,
    replica_free, replica_install, replica_lease, replica_members, replica_new, replica_peer, replica_pump,
    replica_read, replica_receive, replica_replace, replica_restore, replica_restore_base, replica_seal, replica_show,
    replica_start, replica_submit, replica_tick, replica_transfer,
)
from paxos.native.protocol._bootstrap cimport Bootstrap, bootstrap_init, bootstrap_restore
from paxos.native.protocol._codec cimport chain_next, out_clear, value_head
from paxos.native.protocol._leadership cimport leadership_lease
from paxos.native.protocol._membership cimport membership_alone, membership_derive, membership_read
from paxos.native.protocol._replica cimport Options, Replica, Slot, slot_of
from paxos.native.protocol._types cimport (
    Ballot, BootstrapHead, ChunkHead, EFFECT_CHOSEN, EFFECT_DIVERGED, EFFECT_READ, EFFECT_SEND, Effect, FRAME_LEARNED,
    FRAME_MAGIC, FRAME_MEMBERS, FRAME_PEER_MESSAGE, FRAME_PREVOTE, Frame, Learned, Membership, RECORD_ACCEPT,
    RECORD_BASE, RECORD_BOOTSTRAP, RECORD_BOOTSTRAPPED, RECORD_LEARN, RECORD_WATERMARK, RecordWatermark, VALUE_BATCH,
    Value, ValueHead, WIRE_VERSION, bit, incarnation_tag_of, value_new, value_ref, value_unref, xzalloc,
)

cdef enum Event:
    DELIVER, DISTURB, ROUNDS, DURABLE, TICK, SUBMIT, READ, PEER, TRANSFER, LEASE, RESIGN, CHANGE, REPLACE, BASE, INSTALL
    SHOW, FULL, EVENTS

cdef enum:
    MS = 1000000
    HISTORY = 256                   # the values of later instances are neither compared nor served
    WORK = 800                      # an input ends after about this many steps, which suffice for a change of the voters

cdef Wire wire
cdef int64_t now
cdef size_t work
cdef Replica *nodes[NODES]
cdef Value *history[HISTORY]
cdef Membership first, members
cdef Bootstrap bootstrap
first_members(&first)


cdef Replica *_new(uint32_t node, uint32_t variant, const Membership *m) noexcept nogil:
    cdef Options o
    memset(&o, 0, sizeof(o))
    o.node, o.max_frame, o.batch_bytes, o.batch_values = node, MAX_FRAME, 256, 4
    o.heartbeat, o.resend, o.election_min, o.election_max = 50 * MS, 100 * MS, 300 * MS, 600 * MS
    o.group = variant & 1           # only groups after the first one sleep
    o.window = 1 if variant & 2 else 64
    o.queue_bytes = 128 if variant & 4 else 65536
    o.priority = node - 1 if variant & 8 else 1
    return replica_new(&o, m, 1, 7 * node, 11 * node, 1, node)


cdef Frame *_learned(const Replica *r, uint64_t instance) noexcept nogil:
    """Makes the answer to a LEARN, as the engine does."""
    cdef const Value *value = history[instance]
    cdef size_t heads = sizeof(Frame) + sizeof(Learned) + sizeof(ValueHead)
    cdef Frame *frame = <Frame *>xzalloc(heads + value.size)
    cdef Learned *body = <Learned *>(frame + 1)
    frame.magic, frame.version, frame.type, frame.sender = FRAME_MAGIC, WIRE_VERSION, FRAME_LEARNED, r.options.node
    frame.inc_hi, frame.inc_lo, frame.chosen, frame.chain = r.inc_hi, r.inc_lo, r.chosen, r.chain
    body.first, body.count = instance, 1
    value_head(<ValueHead *>(body + 1), value)
    memcpy(<uint8_t *>frame + heads, value.data, value.size)
    seal(frame, heads + value.size)
    return frame


cdef void _effects(Replica *r) noexcept nogil:
    global work
    cdef uint32_t size
    cdef size_t k
    cdef Effect *e
    work += 1
    require(r.broken == NULL, r.broken)         # also after a forgery
    for k in range(r.out.count):
        e = &r.out.effects[k]
        if e.type == EFFECT_SEND:
            wire_send(&wire, &r.members, e.peers, <Frame *>effect_bytes(&r.out, e, &size))
        elif e.type == EFFECT_READ and e.instance < HISTORY and history[e.instance] != NULL:
            wire_send(&wire, &r.members, e.peers, _learned(r, e.instance))
        elif e.type == EFFECT_CHOSEN and e.instance < HISTORY:
            if history[e.instance] == NULL:
                history[e.instance] = value_ref(e.value)
            require(chain_next(0, 0, e.value) == chain_next(0, 0, history[e.instance]) or wire.forged,
                    b"all nodes choose the same value")
        require(e.type != EFFECT_DIVERGED or wire.forged, b"all nodes have the same chain checksum")
    out_clear(&r.out)


cdef void _deliver() noexcept nogil:
    cdef Parcel p = wire_next(&wire)
    cdef size_t heads = sizeof(Frame) + sizeof(BootstrapHead)
    if p.frame == NULL:
        return
    if p.frame.type == FRAME_MEMBERS:
        membership_read(&members, <uint8_t *>p.frame + heads, p.frame.length - heads)
        replica_members(nodes[p.to], now, &members)
    elif p.frame.type >= FRAME_PREVOTE and p.frame.type != FRAME_PEER_MESSAGE:
        replica_receive(nodes[p.to], now, p.frame)
    free(p.frame)
    _effects(nodes[p.to])


cdef void _durable(Replica *r) noexcept nogil:
    replica_durable(r, now, r.logged)
    _effects(r)
    replica_pump(r, now)
    _effects(r)


cdef void _rounds(uint32_t count) noexcept nogil:
    """Lets the cluster work without faults."""
    cdef size_t k, _
    while count and work < WORK:
        count -= 1
        for _ in range(wire.count):
            _deliver()
        for k in range(NODES):
            _durable(nodes[k])
        if wire.count == 0:
            return


cdef void _tick(Replica *r, int64_t passed) noexcept nogil:
    global now
    now += passed
    if replica_deadline(r) <= now:
        replica_tick(r, now)
        _effects(r)


cdef void _submit(Replica *r, uint32_t size) noexcept nogil:
    cdef Value *chunk = value_new(VALUE_BATCH, 1, sizeof(ChunkHead) + 4 + size)
    memset(chunk.data, 0, chunk.size)
    (<ChunkHead *>chunk.data)[0] = ChunkHead(4 + size, 1, r.options.node, 1, r.pending_end, 0, incarnation_tag_of(r.inc_lo))
    memcpy(chunk.data + sizeof(ChunkHead), &size, 4)
    replica_submit(r, now, r.pending_end, chunk, now + 1000 * MS)


cdef void _step(Input *i, uint32_t index, uint32_t event) noexcept nogil:
    global members
    cdef Replica *r = nodes[index]
    cdef uint32_t byte = 0 if event == DISTURB else take(i, 1)
    cdef uint32_t other = byte % NODES
    if event == DELIVER and wire.count:
        _deliver()
    elif event == DISTURB:
        wire_disturb(&wire, i, index)
    elif event == ROUNDS:
        _rounds(byte)
    elif event == DURABLE:
        _durable(r)
    elif event == TICK:
        _tick(r, <int64_t>byte * 5 * MS)
    elif event == SUBMIT:
        _submit(r, byte)
    elif event == READ:
        replica_read(r, now, 1 + work)
    elif event == PEER and other != r.self and r.members.present & bit(other):
        replica_peer(r, now, other, byte & 128)
    elif event == TRANSFER:
        replica_transfer(r, now, byte % 5)
    elif event == LEASE:
        replica_lease(r, now, <uint64_t>byte * 10 * MS)
    elif event == RESIGN:
        replica_allow_leading(r, now, byte & 1)
    elif event == CHANGE and r.members.present & bit(other):
        members = r.members
        members.members[other].role = byte // NODES % 4
        membership_derive(&members)
        replica_change(r, now, &members)
    elif event == REPLACE and other != index:
        replica_replace(r, now, other + 1, 1, byte)
    elif event == BASE:
        replica_base(r, now, r.chosen, r.chain)
    elif event == INSTALL:
        replica_install(r, now, nodes[other].chosen, nodes[other].chain, &nodes[other].members)
    elif event == SHOW:
        replica_show(r)
        leadership_lease(r)
        membership_alone(r)
    elif event == FULL:
        r.disk_full = byte & 2 != 0
    _effects(r)


cdef void _run(Input *i, Replica *r, uint32_t variant) noexcept nogil:
    """Runs `r` and two new replicas until the input ends, and frees them."""
    global now, work
    cdef uint32_t k, byte
    now, work = 1, 0
    for k in range(NODES):
        nodes[k] = _new(k + 1, variant, &first) if k else r
        replica_start(nodes[k], now)
        _effects(nodes[k])
    while i.size and work < WORK:
        byte = take(i, 1)
        _step(i, byte % NODES, byte // NODES % EVENTS)
    for k in range(NODES):
        replica_seal(nodes[k])
        replica_free(nodes[k])
    for k in range(HISTORY):
        value_unref(history[k])
        history[k] = NULL
    wire_clear(&wire)


cdef int replica(const uint8_t *data, size_t size) noexcept nogil:
    cdef Input i = Input(data, size)
    cdef uint32_t variant = take(&i, 1)
    first.alpha = variant >> 5      # with a small alpha, one input has time for several changes of the voters
    _run(&i, _new(1, variant, &first), variant)
    return 0


cdef void _seal_chain(Replica *r, uint8_t type, uint8_t *body, uint32_t size) noexcept nogil:
    """Repairs the chain checksum in a record, unless the field has an odd number."""
    cdef size_t at = sizeof(Ballot) if type == RECORD_ACCEPT else 0
    cdef RecordWatermark *mark = <RecordWatermark *>(body + at)
    cdef Slot *s = slot_of(r, r.chosen)
    if type in (RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK) and size >= at + sizeof(mark[0]) and mark.chain % 2 == 0:
        mark.chain = r.chain
        while s != NULL and s.value != NULL and s.instance < mark.chosen:
            mark.chain = chain_next(mark.chain, s.instance, s.value)
            s = slot_of(r, s.instance + 1)


cdef int records(const uint8_t *data, size_t length) noexcept nogil:
    """Each record in the input has a type, an instance, a size and a body. After type 0 come events."""
    cdef Input i = Input(data, length)
    cdef Replica *r = NULL
    cdef uint8_t type = take(&i, 1)
    cdef uint8_t *body
    cdef uint64_t instance
    cdef uint32_t size
    cdef int result = 0
    bootstrap_init(&bootstrap, 1, 7, 11, 1, &first, 0, 0, False)
    bootstrap.first = first
    while type != 0 and result == 0:
        instance = take(&i, 8)
        size = take(&i, 2)
        size = min(size, i.size)
        body = take_block(&i, size)
        if type == RECORD_BOOTSTRAP or type == RECORD_BOOTSTRAPPED:
            result = bootstrap_restore(&bootstrap, type, body, size)
        elif r == NULL and type == RECORD_BASE:
            r = _new(1, 0, &bootstrap.first)
            result = replica_restore_base(r, instance, body, size)
        else:
            r = r if r != NULL else _new(1, 0, &bootstrap.first)
            _seal_chain(r, type, body, size)
            result = replica_restore(r, type, instance, body, size)
            out_clear(&r.out)
        if r != NULL:
            require(r.broken == NULL, r.broken)
        free(body)
        type = take(&i, 1)
    if result == 0 and r != NULL:
        wire.forged = True
        i.size = min(i.size, 8)     # a few events show whether the replica can run; more would only cost time
        _run(&i, r, 0)
    else:
        replica_free(r)
    return 0


TARGETS = {"replica": <uintptr_t>replica, "records": <uintptr_t>records}
