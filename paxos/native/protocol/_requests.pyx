# cython: language_level=3
"""Requests: chunks of calls that the leader does not propose, but gives to its Python code (rule 87).

    any node                  the leader's engine                          the leader's Python
    submit_request -FORWARD-> Replica.requests --> Replica.given --------> runs the calls
                                                                               |
    finds its receipt <------ proposes the write set with its receipts <-- submit_write_set

A *chunk* is the values of one proposal (see _proposer). A *write set* holds the changes and outcomes of calls that Python ran.
A *receipt* is a small chunk with the head of its request. So the origin takes it for its own chunk when it is chosen.
The *credit* limits `given`, the requests that Python has and has not answered, to about one batch.

Calls take effect only through the write set that has their receipt. A leader that steps down refuses the requests whose receipts
it has not proposed, even if Python has run them. That is safe, because it proposes a receipt only under its request's ballot.

**A busy leader (rule 78).** If Python makes no write set for a second while requests wait, the leader asks the voters for a
takeover. It asks sooner if its program keeps blocking Python.
Only the Python code of a voter answers, which shows that its thread is free. The leader hands over to the first one.
"""
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from paxos.native.protocol._codec cimport out_effect
from paxos.native.protocol._leadership cimport leadership_fit, leadership_hand
from paxos.native.protocol._membership cimport remote_leader
from paxos.native.protocol._replica cimport (
    CHUNK_PROPOSED, CHUNK_QUEUED, ChunkList, Pending, ROLE_LEADER, frame_begin, frame_end, others, pending_at,
)
from paxos.native.protocol._types cimport (
    EFFECT_LEADER_BUSY, EFFECT_REQUEST, Effect, FRAME_ASK_TRANSFER, NO_ROW, REQUEST_ID, Receipt, RequestHead,
    ballot_compare, bit, value_ref, value_unref,
)

cdef int64_t BUSY_AFTER_NS = 1_000_000_000      # a leader asks for a takeover if requests have waited this long for a write set
cdef int64_t BUSY_AGAIN_NS = 50_000_000         # or this long, if its program keeps blocking Python
cdef int64_t ASK_EVERY_NS = 250_000_000
cdef int64_t SPARED_NS = 60_000_000_000         # a busy leader that has handed over does not want the group back for this long

cdef enum:
    FEW_VALUES = 256                # small requests may overtake while Python has fewer values than this
    SMALL_REQUEST_BYTES = 256       # or batch_bytes / FEW_VALUES, if that is more. So small ones never use up the credit


cdef void _append(ChunkList *chunks, Chunk *c) noexcept nogil:
    c.next = NULL
    if chunks.tail == NULL:
        chunks.head = c
    else:
        chunks.tail.next = c
    chunks.tail = c
    chunks.bytes += c.bytes.size
    chunks.values += c.bytes.count


cdef Chunk *_remove(ChunkList *chunks, Chunk *before) noexcept nogil:
    """Removes the chunk after `before`, or the first chunk if that is NULL."""
    cdef Chunk **link = &chunks.head if before == NULL else &before.next
    cdef Chunk *c = link[0]
    link[0] = c.next
    if chunks.tail == c:
        chunks.tail = before
    chunks.bytes -= c.bytes.size
    chunks.values -= c.bytes.count
    return c


cdef void _drop(Chunk *c) noexcept nogil:
    value_unref(c.bytes)
    free(c)


cdef inline const ChunkHead *_head(const Chunk *c) noexcept nogil:
    return <const ChunkHead *>c.bytes.data


# ---- requests and their receipts ----

cdef void requests_shift_deadline(uint8_t *chunk, int64_t ns) noexcept nogil:
    cdef ChunkHead head
    memcpy(&head, chunk, sizeof(ChunkHead))
    if head.machine != REQUEST_ID:
        return
    cdef RequestHead *request = <RequestHead *>(chunk + sizeof(ChunkHead) + 4)
    if request.deadline > 0:
        request.deadline = max(min(request.deadline, INT64_MAX // 2) + ns, 1)      # a forged time must not overflow


cdef void requests_add(Replica *r, Chunk *c) noexcept nogil:
    _append(&r.requests, c)


cdef void _give(Replica *r, Chunk *c) noexcept nogil:
    cdef Pending *p
    if _head(c).origin == r.options.node:
        p = pending_at(r, _head(c).seq)
        if p == NULL:
            _drop(c)                # its caller was told that it was not executed (rule 18)
            return
        p.state = CHUNK_PROPOSED
        p.ballot = r.ballot
    _append(&r.given, c)
    cdef Effect *e = out_effect(&r.out, EFFECT_REQUEST)
    e.instance = r.chosen
    e.end = r.ballot.round
    e.value = value_ref(c.bytes)


cdef void requests_give(Replica *r) noexcept nogil:
    while r.requests.head != NULL and r.given.bytes < r.options.batch_bytes and r.given.values < r.options.batch_values:
        _give(r, _remove(&r.requests, NULL))
    # A few large calls may have used up the credit. Python must still see the renewal of a lease that waits behind more (rule 91).
    cdef Chunk *before = NULL
    cdef Chunk *c = r.requests.head
    while c != NULL and r.given.values < FEW_VALUES and r.given.values < r.options.batch_values:
        if c.bytes.size <= SMALL_REQUEST_BYTES or c.bytes.size <= r.options.batch_bytes // FEW_VALUES:
            _give(r, _remove(&r.requests, before))
        else:
            before = c
        c = r.requests.head if before == NULL else before.next


cdef void requests_note_given(Replica *r, uint64_t round) noexcept nogil:
    cdef Chunk *before = NULL
    cdef Chunk *c = r.requests.head
    if r.role != ROLE_LEADER or r.ballot.round != round:
        return
    while c.next != NULL:
        before = c
        c = c.next
    cdef Pending *p = pending_at(r, _head(c).seq)
    p.state = CHUNK_PROPOSED
    p.ballot = r.ballot
    _append(&r.given, _remove(&r.requests, before))


cdef inline size_t _first_receipt(const Value *write_set) noexcept nogil:
    return sizeof(ChunkHead) + (<const ChunkHead *>write_set.data).size


cdef bint requests_admit_write_set(const Replica *r, const Value *write_set) noexcept nogil:
    cdef size_t at = _first_receipt(write_set)
    cdef Receipt receipt
    while at + sizeof(Receipt) <= write_set.size:
        memcpy(&receipt, write_set.data + at, sizeof(Receipt))
        if receipt.round != r.ballot.round:
            return False
        at += sizeof(Receipt)
    return r.role == ROLE_LEADER


cdef void _forget(Replica *r, ChunkHead head) noexcept nogil:
    cdef Chunk *before = NULL
    cdef Chunk *c = r.given.head        # Python answers in order, so this is usually the one
    while c != NULL:
        if (_head(c).seq == head.seq and _head(c).origin == head.origin and _head(c).restart_count == head.restart_count
                and _head(c).incarnation_tag == head.incarnation_tag):
            _drop(_remove(&r.given, before))
            return
        before = c
        c = c.next


cdef void requests_answered(Replica *r, const Value *write_set) noexcept nogil:
    cdef size_t at = _first_receipt(write_set)
    cdef Receipt receipt
    while at + sizeof(Receipt) <= write_set.size:
        memcpy(&receipt, write_set.data + at, sizeof(Receipt))
        _forget(r, receipt.head)
        at += sizeof(Receipt)


cdef Chunk *requests_recall(Replica *r) noexcept nogil:
    cdef Chunk *c
    if r.given.head == NULL:
        return NULL if r.requests.head == NULL else _remove(&r.requests, NULL)
    c = _remove(&r.given, NULL)
    if _head(c).origin == r.options.node and pending_at(r, _head(c).seq) != NULL:
        pending_at(r, _head(c).seq).state = CHUNK_QUEUED
    return c


# ---- a busy leader ----

cdef void _send_ask_transfer(Replica *r, uint32_t to) noexcept nogil:
    cdef AskTransfer *body = <AskTransfer *>frame_begin(r, FRAME_ASK_TRANSFER, to, 0, sizeof(AskTransfer))
    body.ballot = r.leader_ballot
    body.busy = True
    frame_end(r, NULL)


cdef void requests_watch(Replica *r) noexcept nogil:
    cdef bint waits_for_python = r.given.head != NULL or (r.requests.head != NULL and r.python_paused)
    # While a write set is on its way, Python may have to wait for it. Another leader would be no faster.
    if not waits_for_python or pending_at(r, r.last_write_set) != NULL:
        r.ask_transfer_at = 0
        r.wants_transfer = False
    elif r.ask_transfer_at == 0 or r.python_works:
        r.ask_transfer_at = r.now + (BUSY_AGAIN_NS if r.host_is_busy else BUSY_AFTER_NS)
        r.wants_transfer = False
    elif r.now >= r.ask_transfer_at:
        r.ask_transfer_at = r.now + ASK_EVERY_NS
        r.wants_transfer = True
        _send_ask_transfer(r, others(r) & r.members.voters)


cdef void requests_handle_ask_transfer(Replica *r, uint32_t index, const AskTransfer *body) noexcept nogil:
    if ballot_compare(&body.ballot, &r.leader_ballot) != 0:
        return
    if r.role != ROLE_LEADER:
        if index == remote_leader(r) and r.may_lead:
            out_effect(&r.out, EFFECT_LEADER_BUSY).code = r.leader
    elif r.wants_transfer and r.leader_settled and r.hand_to == 0 and leadership_fit(r, index):
        r.spared_until = r.now + SPARED_NS
        leadership_hand(r, index)


cdef void requests_offer(Replica *r) noexcept nogil:
    # The load may move with the leadership. The group would then go round for ever.
    if remote_leader(r) != NO_ROW and r.now >= r.spared_until:
        _send_ask_transfer(r, bit(remote_leader(r)))
