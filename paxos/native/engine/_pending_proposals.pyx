# cython: language_level=3
"""Python's side of the queues. This module tracks pending chunks, and converts engine events into Python objects.

A *chunk* holds the values of one call, such as `propose`. It is pending until Python knows its outcome; then it is *settled*.
All functions need the GIL.

Each group numbers its chunks from 1 on. The number is in the head of the chunk, so it also identifies the chunk among
the chosen values.

A typed group runs its calls at the leader before they are logged (rule 87). It uses three special kinds of chunks:

- A *request* carries calls to the leader. The engine *gives* it to the leader's Python side instead of proposing it.
- A *write set* has the changes that these calls have made. The leader proposes it.
- A *receipt* follows the write set, and repeats the head of a request. So it settles the request at the node that has sent it.
"""
import logging

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy
from paxos.native.engine._admission cimport (
    admission_begin, admission_done, admission_refuses, admission_settled, admission_take,
)
from paxos.native.engine._queues cimport (
    EVENT_AHEAD, EVENT_BEHIND, EVENT_BOOTSTRAPPED, EVENT_CHAIN, EVENT_CHOSEN, EVENT_LEADER, EVENT_LEADERSHIP,
    EVENT_LEADER_BUSY, EVENT_LOG, EVENT_MEMBERSHIP, EVENT_OWN_REQUEST, EVENT_PEER_MESSAGE, EVENT_READ_INDEX,
    EVENT_REQUEST, EVENT_SETTLED, EVENT_STEP, Event, GroupQueue, PendingProposal, Queues, Status, Step, clock_now,
    queues_group, queues_pop, queues_put, queues_put_given, queues_status,
)
from paxos.native.engine._step_log cimport step_text
from paxos.native.protocol._types cimport (
    ChunkHead, RECEIPT_KIND, REQUEST_ID, Receipt, RequestHead, VALUE_BATCH, Value, WINDOW_CHUNKS, WRITE_SETS_ID,
    incarnation_tag_of, value_new, value_unref, xzalloc,
)
from paxos.native.log._values cimport chunk_head, chunk_values

from paxos.alarm import text_of_peer
from paxos.native.engine.engine_events import (
    AppliedAhead, ChainAnswer, ChainsDiffer, Chosen, ChunkFailed, ClusterBootstrapped, FellBehind, LogMessage, LeaderChanged,
    LeaderBusy, LeadershipChosen, MembershipChanged, PeerMessage, ReadAnswer, GivenRequest,
)
from paxos.errors import NodeClosed, Overloaded, ValueTooLarge

cdef enum:
    # A group may use the reserve only while it holds at most `max_pending_bytes` / RESERVE_DIVISOR.
    RESERVE_DIVISOR = 64
    SMALL_CHUNK_BYTES = 4096        # an admitted chunk of up to this size may always use the reserve
    REQUEST_HEADS_BYTES = 4096      # a request may exceed the limits by this much: it is never split, and has records around its values
    FEW_CHUNKS = 64                 # a request bypasses the engine only if at most so many chunks are pending,
    FEW_BYTES = 65536               # and the others have at most so many bytes
    WALL_FRESH_NS = 250_000_000     # for so long, requests that bypass the engine reuse its offset of the wall clocks

cdef int DEBUG = logging.DEBUG
# Names of the alarms in paxos.alarm, by AlarmKind.
cdef tuple ALARMS = (None, "disk-full", "log-lost", "value-too-large", "old-copy", "newer-members", "clock-wrong",
                     "no-live-member")


cdef uint64_t pend(Queues *d, GroupQueue *q, int64_t now, uint64_t values, uint64_t bytes) noexcept nogil:
    cdef PendingProposal *old = q.proposals
    cdef PendingProposal *p
    cdef uint64_t seq = q.next_seq, capacity = q.capacity, i
    if seq - q.oldest == capacity:  # the ring is full. Its capacity is a power of two, up to WINDOW_CHUNKS
        q.capacity = max(<uint64_t>4, 2 * capacity)
        q.proposals = <PendingProposal *>xzalloc(q.capacity * sizeof(PendingProposal))
        for i in range(q.oldest, seq):
            proposal(q, i)[0] = old[i & (capacity - 1)]
        free(old)
    q.next_seq += 1
    p = proposal(q, seq)
    p.seq = seq
    p.bytes = bytes
    p.values = values
    p.at = now
    if values == 0:
        return seq
    if q.pending_chunks == 0:
        admission_begin(&q.admission, now)
    admission_take(&q.admission, now, values, bytes)
    q.pending_chunks += 1
    q.pending_bytes += bytes
    d.pending_bytes += bytes
    return seq


cdef bint settle(Queues *d, GroupQueue *q, uint64_t seq) noexcept nogil:
    cdef PendingProposal *p
    if q == NULL or not q.oldest <= seq < q.next_seq or proposal(q, seq).seq != seq:
        return False
    p = proposal(q, seq)
    p.seq = 0
    q.pending_chunks -= p.values != 0
    q.pending_bytes -= p.bytes
    d.pending_bytes -= p.bytes
    admission_settled(&q.admission, p.values, p.bytes)
    while q.oldest < q.next_seq and proposal(q, q.oldest).seq != q.oldest:
        q.oldest += 1
    return True


cdef GroupQueue *proposals_queue(Queues *d, uint32_t group) except NULL:
    cdef GroupQueue *q = queues_group(d, group)
    if q == NULL:
        raise NodeClosed(f"group {group} has been dropped")
    return q


cdef bint _has_capacity(const Queues *d, const GroupQueue *q, uint64_t size, bint is_admitted) noexcept nogil:
    """Returns whether `size` more bytes fit within the limit on pending bytes.

    All groups share the limit, and one group can reach it alone. So there is a reserve for groups that have few bytes
    waiting. The reserve is an eighth of the limit.
    """
    if d.pending_bytes + size <= d.max_pending_bytes:
        return True
    if d.pending_bytes + size > d.max_pending_bytes + d.max_pending_bytes // 8:
        return False
    return q.pending_bytes + size <= d.max_pending_bytes // RESERVE_DIVISOR or (is_admitted and size <= SMALL_CHUNK_BYTES)


cdef inline bint _lacks_numbers(const GroupQueue *q) noexcept nogil:
    """Whether the next chunk number would be too far ahead of the oldest pending one; see WINDOW_CHUNKS."""
    return q.next_seq - q.oldest >= WINDOW_CHUNKS - 1


cdef int proposals_admit(Queues *d, uint32_t group, int64_t now) except -1:
    cdef const GroupQueue *q = proposals_queue(d, group)
    cdef int64_t wait
    if q.pending_chunks >= d.max_pending or _lacks_numbers(q):
        raise Overloaded(f"{q.pending_chunks} writes are waiting already: try again later, or write less at once")
    # After the pending bytes reached their limit, later proposals are refused here, before their values are copied.
    if d.crowded:
        d.crowded = d.pending_bytes + d.max_pending_bytes // 8 > d.max_pending_bytes
        if d.crowded and q.pending_bytes > d.max_pending_bytes // RESERVE_DIVISOR:
            raise Overloaded(f"writes of {d.pending_bytes} bytes are waiting already: try again later")
    if q.pending_chunks:
        wait = admission_refuses(&q.admission, now, now - proposal(q, q.oldest).at)
        if wait:
            raise Overloaded(f"a write made now would wait for about {wait / 1e9:.1f} s, which is longer than "
                             f"max_wait={q.admission.max_wait / 1e9:g} s: try again later, or write less", wait / 1e9)
    return 0


cdef inline void _write_head(const Queues *d, Value *chunk, uint32_t machine, uint64_t seq, uint32_t count, uint64_t size) noexcept:
    cdef ChunkHead *head = <ChunkHead *>chunk.data
    head.size = <uint32_t>size
    head.count = count
    head.origin = d.node
    head.restart_count = d.restart_count
    head.seq = seq
    head.machine = machine
    head.incarnation_tag = incarnation_tag_of(d.inc_lo)


cdef Value *_new_chunk(Queues *d, uint32_t group, uint32_t machine, int64_t now, uint32_t count, uint64_t size,
                       bint is_admitted) except NULL:
    """Returns a pending chunk with space for `size` bytes after its head. The caller must fill it, and put it in the queue."""
    cdef GroupQueue *q = proposals_queue(d, group)
    if not _has_capacity(d, q, size, is_admitted):
        d.crowded = True
        raise Overloaded(f"writes of {d.pending_bytes} bytes are waiting already: try again later")
    cdef Value *chunk = value_new(VALUE_BATCH, count, <uint32_t>(sizeof(ChunkHead) + size))
    _write_head(d, chunk, machine, pend(d, q, now, count, size), count, size)
    return chunk


cdef inline uint8_t *_fill(uint8_t *p, object value) noexcept:
    cdef uint32_t length = <uint32_t>PyBytes_GET_SIZE(value)
    memcpy(p, &length, 4)
    memcpy(p + 4, PyBytes_AS_STRING(value), length)
    return p + 4 + length


cdef uint64_t _enqueue(Queues *d, uint32_t group, int64_t deadline, Value *chunk) noexcept:
    cdef uint64_t seq = (<ChunkHead *>chunk.data).seq       # the engine may free the chunk as soon as it is in the queue
    queues_put(d, group, deadline, chunk)
    return seq


cdef object proposals_submit_one(Queues *d, uint32_t group, uint32_t machine, bytes value, int64_t now, int64_t deadline):
    proposals_admit(d, group, now)
    cdef Value *chunk = _new_chunk(d, group, machine, now, 1, 4 + <uint64_t>len(value), False)
    _fill(chunk.data + sizeof(ChunkHead), value)
    return _enqueue(d, group, deadline, chunk)


cdef object proposals_submit(Queues *d, uint32_t group, uint32_t machine, object values, int64_t deadline, bint is_admitted):
    cdef uint64_t size = 0
    cdef uint64_t n, spare = REQUEST_HEADS_BYTES if machine == REQUEST_ID else 0
    cdef uint8_t *p
    cdef Value *chunk
    cdef int64_t now
    # This copy is needed because another thread may change the caller's list while this function reads it.
    cdef list items = list(values)
    now = clock_now(&d.clock)
    if not is_admitted or _lacks_numbers(proposals_queue(d, group)):
        proposals_admit(d, group, now)
    if not items:
        raise ValueError("a chunk holds at least one value")
    for i in range(len(items)):
        value = items[i]
        if not PyBytes_CheckExact(value):
            value = items[i] = memoryview(value).tobytes()
        n = <uint64_t>PyBytes_GET_SIZE(value)
        if n > d.max_value + spare:
            raise ValueTooLarge(f"a value of {n} bytes is above the limit of {d.max_value} bytes")
        size += 4 + n
    if size > d.max_chunk + spare:
        raise ValueTooLarge(f"values of {size} bytes together are above the limit of {d.max_chunk} bytes for one "
                            "submission: split them into several")
    chunk = _new_chunk(d, group, machine, now, <uint32_t>len(items), size, is_admitted)
    p = chunk.data + sizeof(ChunkHead)
    for value in items:
        p = _fill(p, value)
    if machine == REQUEST_ID:
        return _enqueue_request(d, group, deadline, chunk, now)
    return _enqueue(d, group, deadline, chunk)


cdef uint64_t _enqueue_request(Queues *d, uint32_t group, int64_t deadline, Value *chunk, int64_t now) noexcept:
    """Queues a request. If this node leads and little is pending, also gives the request straight to its Python side (rule 87).

    Such a request needs no flow control. The shortcut saves two thread switches.
    """
    cdef GroupQueue *q = queues_group(d, group)
    cdef uint64_t seq = (<ChunkHead *>chunk.data).seq
    cdef bint keeps_order = q.queued_request < q.oldest
    cdef bint is_little_pending = q.pending_chunks <= FEW_CHUNKS and q.pending_bytes - proposal(q, seq).bytes <= FEW_BYTES
    cdef bint is_fresh = q.given_round != 0 and now - q.given_at < WALL_FRESH_NS and now < deadline
    if not (keeps_order and is_little_pending and is_fresh and queues_put_given(d, group, deadline, chunk)):
        q.queued_request = seq
        queues_put(d, group, deadline, chunk)
    return seq


cdef object proposals_submit_write_set(Queues *d, uint32_t group, bytes record, bytes receipts, int64_t deadline):
    cdef GroupQueue *q = proposals_queue(d, group)
    cdef size_t size = 4 + <size_t>len(record), count = <size_t>len(receipts) // sizeof(Receipt), i
    cdef Receipt receipt
    if count * sizeof(Receipt) != <size_t>len(receipts):
        raise ValueError("a receipt must be the field `receipt` of a GivenRequest")
    for i in range(count):          # a malformed chunk would make the log unreadable
        memcpy(&receipt, <const char *>receipts + i * sizeof(Receipt), sizeof(Receipt))
        if receipt.head.count != 1 or not receipt.head.size == <size_t>receipt.length + 4 == sizeof(Receipt) - sizeof(ChunkHead):
            raise ValueError("a receipt must be the field `receipt` of a GivenRequest")
    if _lacks_numbers(q):
        raise Overloaded(f"{q.next_seq - q.oldest} writes have followed one that is still waiting: try again later")
    cdef Value *unit = value_new(VALUE_BATCH, <uint32_t>count + 1, <uint32_t>(sizeof(ChunkHead) + size + count * sizeof(Receipt)))
    _write_head(d, unit, WRITE_SETS_ID, pend(d, q, clock_now(&d.clock), 0, 0), 1, size)
    memcpy(_fill(unit.data + sizeof(ChunkHead), record), <const char *>receipts, count * sizeof(Receipt))
    return _enqueue(d, group, deadline, unit)


# ---- events from the engine ----

cdef bint own_chunk(const Queues *d, const ChunkHead *head) noexcept nogil:
    return (head.origin == d.node and head.restart_count == d.restart_count
            and head.incarnation_tag == incarnation_tag_of(d.inc_lo))


cdef object decode(Queues *d, const Event *e):
    """Converts a chosen instance into a Chosen event."""
    cdef list runs = []
    cdef object settled = ()
    cdef list values = None
    cdef const uint8_t *p
    cdef const uint8_t *end
    cdef ChunkHead head
    cdef uint32_t machine = 0
    cdef Py_ssize_t start
    cdef GroupQueue *q
    cdef PendingProposal *pending
    if e.value == NULL or e.value.kind != VALUE_BATCH:
        return Chosen(e.group, e.instance, e.a, runs, settled)
    p = e.value.data
    end = p + e.value.size
    while p < end:
        p = chunk_head(&head, p, end, e.instance)
        if values is None or machine != head.machine:
            machine = head.machine
            values = []
            runs.append((machine, values))
        start = len(values)
        p = chunk_values(&head, p, e.instance, values)
        if own_chunk(d, &head):
            # Look up the queue only now: another thread may have dropped the group while chunk_values created Python objects.
            q = queues_group(d, e.group)
            if settle(d, q, head.seq):
                pending = proposal(q, head.seq)
                admission_done(&q.admission, d.last_drain, pending.values, pending.bytes)
                if not settled:
                    settled = []    # allocated lazily: at a follower, most instances settle nothing
                settled.append((head.seq, len(runs) - 1, start, head.count))
    return Chosen(e.group, e.instance, e.a, runs, settled)


cdef object decode_request(Queues *d, const Event *e):
    """Converts a request into a GivenRequest event. Returns None if the engine has taken the request back (rule 87)."""
    cdef list values = []
    cdef ChunkHead head
    cdef Receipt receipt
    cdef Status status
    queues_status(d, e.group, &status)
    if status.group.leader != d.node or status.group.leader_round != e.a:
        return None
    cdef GroupQueue *q = queues_group(d, e.group)
    if q != NULL and e.type == EVENT_REQUEST:
        q.given_round, q.given_wall, q.given_at = e.a, e.b, d.last_drain
    cdef const uint8_t *p = chunk_head(&head, e.value.data, e.value.data + e.value.size, e.instance)
    if q != NULL and own_chunk(d, &head) and head.seq == q.queued_request:
        q.queued_request = 0
    chunk_values(&head, p, e.instance, values)
    cdef const RequestHead *request = <const RequestHead *>(p + 4)
    del values[0]                   # the RequestHead
    # Turn the head of the request into the head of its receipt. The origin and the chunk number stay.
    head.size, head.count, head.machine = <uint32_t>(sizeof(Receipt) - sizeof(ChunkHead)), 1, WRITE_SETS_ID
    receipt.head = head
    receipt.length = head.size - 4
    receipt.kind = RECEIPT_KIND
    receipt.values = <uint32_t>len(values)
    receipt.round = e.a
    wall_offset = None if <int64_t>e.b == INT64_MIN else <int64_t>e.b
    return GivenRequest(e.group, request.into, values, PyBytes_FromStringAndSize(<const char *>&receipt, sizeof(Receipt)),
                        e.instance, wall_offset, request.deadline if request.deadline != 0 else INT64_MAX, head.origin,
                        d.last_drain)


cdef object to_python(Queues *d, const Event *e):
    if e.type == EVENT_CHOSEN:
        return decode(d, e)
    if e.type == EVENT_REQUEST or e.type == EVENT_OWN_REQUEST:
        return decode_request(d, e)
    if e.type == EVENT_SETTLED:
        # Python gets one outcome for each chunk. The result None means: Python already knows that the chunk was chosen.
        return ChunkFailed(e.group, e.instance, e.a) if settle(d, queues_group(d, e.group), e.instance) else None
    if e.type == EVENT_LEADER:
        return LeaderChanged(e.group, e.a, e.instance, e.b != 0)
    if e.type == EVENT_LOG:
        return LogMessage(<int>e.a, text_of_peer(<bytes>e.text), ALARMS[<int>e.b])
    if e.type == EVENT_BOOTSTRAPPED:
        return ClusterBootstrapped()
    if e.type == EVENT_AHEAD:
        return AppliedAhead(e.group, e.instance)
    if e.type == EVENT_BEHIND:
        return FellBehind(e.group, e.instance, e.a)
    if e.type == EVENT_PEER_MESSAGE:
        return PeerMessage(e.group, e.a, PyBytes_FromStringAndSize(<const char *>e.value.data, e.value.size))
    if e.type == EVENT_MEMBERSHIP:
        return MembershipChanged(e.group, e.a)
    if e.type == EVENT_CHAIN:
        return ChainAnswer(e.group, e.instance, e.a, e.b)
    if e.type == EVENT_LEADERSHIP:
        return LeadershipChosen(e.group, e.a, e.b, e.instance)
    if e.type == EVENT_READ_INDEX:
        return ReadAnswer(e.group, e.instance, e.a)
    if e.type == EVENT_LEADER_BUSY:
        return LeaderBusy(e.group, e.a, <int64_t>e.b)
    if e.type == EVENT_STEP:
        return LogMessage(DEBUG, step_text(<const Step *>e.value.data, e.a), None)
    return ChainsDiffer(e.group, e.instance, e.a)


cdef list proposals_drain(Queues *d, Py_ssize_t max_values):
    cdef list result = []
    cdef Event *events
    cdef size_t count, i
    if max_values < 1:
        raise ValueError("max_values must be at least 1")
    count = queues_pop(d, clock_now(&d.clock), <size_t>max_values, &events)
    try:
        for i in range(count):
            item = to_python(d, &events[i])
            if item is not None:
                result.append(item)
    finally:
        for i in range(count):
            value_unref(events[i].value)
            free(events[i].text)
        free(events)
    return result
