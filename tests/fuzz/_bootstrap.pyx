# cython: language_level=3
"""The target `bootstrap`: three empty nodes create a cluster. Each byte of the input names a node and an Event."""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport free

from fuzz._harness cimport Input, require, take
from fuzz._wire cimport (
    NODES, Parcel, Wire, effect_bytes, first_members, wire_clear, wire_disturb, wire_next, wire_put, wire_send,
)
from paxos.native.protocol._bootstrap cimport (
    Bootstrap, MEMBERS_FRAME_BYTES, REFUSE_NONE, bootstrap_admits, bootstrap_answered, bootstrap_durable,
    bootstrap_hello, bootstrap_init, bootstrap_members, bootstrap_newer, bootstrap_receive, bootstrap_start,
    bootstrap_tick, bootstrap_try,
)
from paxos.native.protocol._codec cimport out_clear, out_free
from paxos.native.protocol._starts cimport (
    starts_copied, starts_greeted, starts_learn, starts_met, starts_newest, starts_observe, starts_own, starts_write,
)
from paxos.native.protocol._types cimport (
    EFFECT_SEND, Effect, FRAME_HELLO, FRAME_MEMBERS, FRAME_PREVOTE, FRAME_STARTS, Frame, Hello, Membership, Start, xalloc,
)

cdef enum Event:
    DELIVER, DISTURB, GREET, DURABLE, TICK, WIPE, EVENTS

cdef Wire wire
cdef int64_t now
cdef Membership configured, newer
cdef uint8_t *scratch = <uint8_t *>xalloc(MEMBERS_FRAME_BYTES)
cdef Bootstrap *nodes[NODES]
first_members(&configured)
for _index in range(NODES):
    nodes[_index] = <Bootstrap *>xalloc(sizeof(Bootstrap))


cdef void _effects(Bootstrap *f) noexcept nogil:
    cdef uint32_t size
    cdef size_t k
    cdef Effect *e
    for k in range(f.out.count):
        e = &f.out.effects[k]
        if e.type == EFFECT_SEND:
            wire_send(&wire, &f.members, e.peers, <Frame *>effect_bytes(&f.out, e, &size))
    out_clear(&f.out)


cdef void _start(Bootstrap *f, uint32_t node, uint64_t disk) noexcept nogil:
    cdef Start own = Start(7 * node, 11 * node + disk, 1 + disk, 0, 0, node, 1)
    bootstrap_init(f, node, own.inc_hi, own.inc_lo, 1, &configured, disk, 1, disk % 2)
    starts_own(&f.starts, &own)
    bootstrap_start(f, now)


cdef void _receive(Bootstrap *f, const Frame *frame) noexcept nogil:
    """Passes a frame to the functions that the engine calls for it."""
    cdef const Hello *hello = <const Hello *>(frame + 1)
    cdef size_t k
    if frame.type == FRAME_HELLO:
        if bootstrap_receive(f, now, frame) == REFUSE_NONE:
            starts_greeted(&f.starts, &f.members, &hello.own)
            starts_copied(&f.starts, &hello.known)
        if bootstrap_answered(f, frame) == REFUSE_NONE:
            starts_met(&f.starts, &f.members, &hello.own)
        bootstrap_try(f)
    elif frame.type == FRAME_MEMBERS:
        bootstrap_newer(f, frame, now % 2, &newer)
    elif frame.type == FRAME_STARTS:
        for k in range((frame.length - sizeof(Frame)) // sizeof(Start)):
            starts_learn(&f.starts, &f.members, <const Start *>(frame + 1) + k)
        starts_write(&f.starts, <Start *>scratch)
    elif frame.type < FRAME_PREVOTE:
        bootstrap_receive(f, now, frame)
    elif bootstrap_admits(f, frame) and starts_newest(&f.starts, frame):
        starts_observe(&f.starts, &f.members, frame)
    _effects(f)


cdef void _step(Input *i, Bootstrap *f, uint32_t event) noexcept nogil:
    global now
    cdef uint32_t k, _
    cdef Parcel p
    if event == DELIVER:
        for _ in range(wire.count):
            p = wire_next(&wire)
            if p.frame != NULL:
                _receive(nodes[p.to], p.frame)
            free(p.frame)
    elif event == DISTURB:
        wire_disturb(&wire, i, f.node - 1)
    elif event == GREET:
        k = take(i, 1) % NODES
        bootstrap_hello(f, k + 1, scratch)
        wire_put(&wire, k, <Frame *>scratch)
        if bootstrap_members(f, scratch):
            wire_put(&wire, k, <Frame *>scratch)
    elif event == DURABLE:
        bootstrap_durable(f, now, f.logged)
    elif event == TICK:
        now += 100_000_000
        bootstrap_tick(f, now)
    elif event == WIPE:
        out_free(&f.out)
        _start(f, f.node, take(i, 1))
    _effects(f)
    require(f.members.members[f.self].node == f.node, b"a node knows its own place")


cdef int bootstrap(const uint8_t *data, size_t size) noexcept nogil:
    global now
    cdef Input i = Input(data, size)
    cdef uint32_t k, byte, steps = 0
    now = 1
    for k in range(NODES):
        _start(nodes[k], k + 1, 0)
    while i.size and steps < 48:
        steps += 1
        byte = take(&i, 1)
        _step(&i, nodes[byte % NODES], byte // NODES % EVENTS)
    for k in range(NODES):
        out_free(&nodes[k].out)
    wire_clear(&wire)
    return 0


TARGETS = {"bootstrap": <uintptr_t>bootstrap}
