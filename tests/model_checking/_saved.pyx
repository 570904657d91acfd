# cython: language_level=3, overflowcheck=False
"""Saves a core as a row of small numbers, and loads it again.

The row does not include times, the random generator, counters, and the questions of the learner. get_core sets these
fields to fixed values, so cores with equal rows behave alike. The row also leaves out an Accept that came too early
(Replica.late). A real leader would send this Accept again, and the model checker can deliver it again at any time.

In a row, the numbers of records count from the last durable record.
"""
from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.protocol._membership cimport membership_rows, membership_self, membership_value
from paxos.native.protocol._replica cimport Asked, Chunk, Origin, Pending, Replica, Slot, origins_free, slot_free
from paxos.native.protocol._types cimport (
    Ballot, Change, Membership, Prepare, Value, value_ref, value_unref, xalloc, xrealloc, xzalloc,
)
from model_checking._book cimport Book, DEEPEST, NODES, ballot_number, ballot_of, table_number, table_read, value_number
from model_checking.saved_fields import check_fields

check_fields()


cdef void put64(Tape *t, uint64_t number) noexcept nogil:
    cdef int i
    for i in range(4):
        put(t, (number >> (16 * i)) & 0xFFFF)


cdef uint64_t get64(Tape *t) noexcept nogil:
    cdef uint64_t number = 0
    cdef int i
    for i in range(4):
        number |= <uint64_t>get(t) << (16 * i)
    return number


cdef inline uint64_t _pending_number(const Replica *r, uint64_t record) noexcept nogil:
    """Returns the number of a record, counted from the last durable one. 0 means that the record is durable."""
    return record - r.durable if record > r.durable else 0


cdef void _put_value(Tape *t, Book *b, const Value *value) noexcept nogil:
    put(t, value_number(b, value) + 1 if value != NULL else 0)


cdef Value *_get_value(Tape *t, Book *b) noexcept nogil:
    cdef uint32_t number = get(t)
    return value_ref(b.copies[number - 1]) if number else NULL


cdef void _put_members(Tape *t, Book *b, const Replica *r) noexcept nogil:
    """Saves the membership, the Prepare that waits for a membership change, and the change to be proposed next."""
    cdef Value *wanted
    put(t, table_number(b, &r.members))
    put(t, r.owed)
    if r.owed:
        put(t, ballot_number(b, &r.owed_prepare.ballot))
        put(t, r.owed_prepare.first)
        put(t, r.owed_prepare.attempt)
    put(t, r.change_at)
    put(t, r.extending)
    wanted = membership_value(r.wanted) if r.wanted != NULL else NULL
    _put_value(t, b, wanted)
    value_unref(wanted)


cdef void _get_members(Tape *t, Book *b, Replica *r) noexcept nogil:
    cdef Value *wanted
    table_read(b, get(t), &r.members)
    membership_self(r)
    r.owed = get(t)
    memset(&r.owed_prepare, 0, sizeof(Prepare))
    if r.owed:
        r.owed_prepare.ballot = ballot_of(b, get(t))
        r.owed_prepare.first = get(t)
        r.owed_prepare.attempt = get(t)
    r.change_at = get(t)
    r.extending = get(t) != 0
    wanted = _get_value(t, b)
    free(r.wanted)
    r.wanted = NULL
    if wanted != NULL:
        r.wanted = <Membership *>xalloc(sizeof(Membership))
        r.wanted[0] = r.members
        if membership_rows(r.wanted, wanted.data, wanted.size) != 0:
            b.full = True
        r.wanted.version = (<const Change *>wanted.data).version
    value_unref(wanted)


cdef void _put_round(Tape *t, uint64_t round) noexcept nogil:
    put(t, round - NOW_NS + 1 if round else 0)


cdef uint64_t _get_round(Tape *t) noexcept nogil:
    cdef uint64_t number = get(t)
    return number + NOW_NS - 1 if number else 0


cdef void _put_reads(Tape *t, const Replica *r) noexcept nogil:
    cdef const Asked *a
    cdef uint32_t i
    put(t, r.read_token)
    put(t, r.earlier_count)
    _put_round(t, r.round)
    for i in range(NODES):
        _put_round(t, r.answered[i])
    for i in range(NODES + r.earlier_count):
        a = <Asked *>&r.asked_reads[i] if i < NODES else &r.earlier_reads[i - NODES]
        put(t, a.read.token)
        put(t, a.read.restart_count)
        put(t, a.read.incarnation_tag)
        put(t, a.answered)
        put(t, a.member)
        put(t, a.index)
        _put_round(t, a.round)


cdef void _get_reads(Tape *t, Replica *r) noexcept nogil:
    cdef Asked *a
    cdef uint32_t i
    r.read_token = get(t)
    r.earlier_count = get(t)
    r.earlier_reads = <Asked *>xrealloc(r.earlier_reads, (r.earlier_count + 1) * sizeof(Asked))
    r.round = _get_round(t)
    for i in range(NODES):
        r.answered[i] = _get_round(t)
    for i in range(NODES + r.earlier_count):
        a = &r.asked_reads[i] if i < NODES else &r.earlier_reads[i - NODES]
        a.read.token = get(t)
        a.read.restart_count = get(t)
        a.read.incarnation_tag = get(t)
        a.answered = get(t) != 0
        a.member = get(t)
        a.index = get(t)
        a.round = _get_round(t)


cdef void _put_origins(Tape *t, const Replica *r) noexcept nogil:
    cdef const Origin *o = r.origins
    while o != NULL:
        put(t, o.node)
        put(t, o.inc_hi)
        put(t, o.inc_lo)
        put(t, o.restart_count)
        put(t, o.high)
        put(t, o.bits[0])
        o = o.next
    put(t, 0)


cdef void _get_origins(Tape *t, Replica *r) noexcept nogil:
    cdef Origin **end = &r.origins
    cdef Origin *o
    cdef uint32_t node = get(t)
    origins_free(r)
    while node != 0:
        o = end[0] = <Origin *>xzalloc(sizeof(Origin))
        o.node = node
        o.inc_hi = get(t)
        o.inc_lo = get(t)
        o.restart_count = get(t)
        o.high = get(t)
        o.bits[0] = get(t)
        end = &o.next
        node = get(t)


cdef void put_core(Tape *t, Book *b, const Replica *r) noexcept nogil:
    cdef uint32_t i
    cdef const Slot *s
    cdef const Pending *p
    cdef const Chunk *c
    _put_members(t, b, r)
    if b.reads:
        _put_reads(t, r)
    put(t, r.role)
    put(t, ballot_number(b, &r.promised))
    put(t, _pending_number(r, r.promise_record))
    put(t, r.chosen)
    put(t, r.chain & 0xFFFF)
    put(t, r.chain >> 16)
    put(t, r.leader)
    put(t, ballot_number(b, &r.leader_ballot))
    put(t, r.leader_settled)
    put(t, r.leader_settled_at)
    put(t, r.promises)
    put(t, r.attempt)
    put(t, r.prepare_from)
    put(t, r.highest_round)
    for i in range(NODES):
        put(t, r.promise_wanted[i])
        put(t, r.promise_got[i])
    _put_origins(t, r)
    put(t, ballot_number(b, &r.ballot))
    put(t, r.own_from)
    put(t, r.takeover_end)
    put(t, r.next_instance)
    put(t, r.noticed)
    put(t, r.settle_old)
    put(t, r.pending_first)
    put(t, r.pending_end)
    put(t, r.pending_scan)
    for i in range(r.pending_first, r.pending_end):
        p = &r.pending[i]
        put(t, p.state)
        if p.state != 0:
            put(t, ballot_number(b, &p.ballot))
            _put_value(t, b, p.bytes)
    c = r.queue_head
    while c != NULL:
        _put_value(t, b, c.bytes)
        c = c.next
    put(t, 0)
    for i in range(DEEPEST):
        s = &r.slots[i]
        if s.used:
            put(t, i + 1)
            put(t, s.chosen | s.own << 1)
            put(t, s.acks)
            put(t, s.reported)
            put(t, _pending_number(r, s.record))
            put(t, ballot_number(b, &s.ballot))
            _put_value(t, b, s.value)
            put(t, ballot_number(b, &s.report_ballot))
            _put_value(t, b, s.report_value)
    put(t, 0)
    if r.chosen >= DEEPEST or r.next_instance >= DEEPEST or r.pending_end >= DEEPEST:
        t.full = True


cdef void _clear_core(Replica *r) noexcept nogil:
    """Resets the fields that a small scope can have changed to their values in a new core."""
    cdef uint32_t i
    cdef Chunk *c
    for i in range(DEEPEST):
        value_unref(r.slots[i].value)
        value_unref(r.slots[i].report_value)
        value_unref(r.pending[i].bytes)
    memset(r.slots, 0, DEEPEST * sizeof(Slot))
    memset(r.pending, 0, DEEPEST * sizeof(Pending))
    while r.queue_head != NULL:
        c = r.queue_head
        r.queue_head = c.next
        value_unref(c.bytes)
        free(c)
    r.queue_tail = NULL
    r.queue_bytes = 0
    # After the end of an event, no scope needs the values of these fields, except those that _get_reads loads.
    r.may_lead, r.was_member, r.throttled = True, False, False
    r.disk_full, r.full = False, 0
    r.first_instance, r.before_base = 0, False
    r.leader_every = 0              # no scope has nodes with different options
    r.accept_until, r.accept_from, r.shunned, r.shunned_until, r.expecting = 0, 0, 0, 0, 0
    r.gap_end, r.gap_at, r.answer_at, r.leader_chosen, r.reports_at, r.promised_at = 0, 0, 0, 0, 0, 0
    r.forward_at, r.forward_first, r.forward_end, r.forward_since, r.forward_copies = 0, 0, 0, 0, 0
    memset(r.expected, 0, sizeof(r.expected))
    r.granted, r.forced, r.forced_at, r.report_until, r.elected_at = 0, 0, 0, 0, NOW_NS
    r.joiner, r.joiner_hi, r.joiner_lo, r.joiner_until = 0, 0, 0, 0
    r.round, r.read_token, r.read_due = 0, 0, 0
    memset(r.answered, 0, sizeof(r.answered))
    memset(r.asked_reads, 0, sizeof(r.asked_reads))
    memset(r.granted_until, 0, sizeof(r.granted_until))
    memset(r.priority, 0, sizeof(r.priority))
    r.released, r.hand_to, r.handed, r.told, r.hand_until, r.leaving = False, 0, False, False, 0, False
    r.prefer, r.prefer_since, r.preferred, r.preferred_at, r.lease_wanted = 0, 0, 0, 0, 0
    r.grant_until, r.grant_lease, r.granting, r.lease_logged, r.lease_record = 0, 0, 0, 0, 0
    memset(&r.asked, 0, sizeof(Ballot))
    memset(&r.grant, 0, sizeof(Ballot))
    memset(&r.released_by, 0, sizeof(Ballot))


cdef void get_core(Tape *t, Book *b, Replica *r) noexcept nogil:
    cdef uint32_t i, flags
    cdef Slot *s
    cdef Pending *p
    cdef Chunk *c
    cdef Value *value
    _clear_core(r)
    r.now, r.random = NOW_NS, 1
    r.durable = 0
    r.reported_chosen, r.reported_by, r.learning, r.learn_deadline, r.learn_peer, r.diverged = 0, 0, False, 0, 0, False
    r.learn_end = 0
    r.election_deadline, r.leader_contact, r.prepare_due, r.heartbeat_due = FAR_NS, NOW_NS, FAR_NS, FAR_NS
    r.accept_at, r.notice_wait, r.awaiting, r.notice_due = 0, 0, 0, 0
    r.expire_due, r.forward_due, r.settle_due, r.down = FAR_NS, FAR_NS, FAR_NS, 0
    r.late, r.late_at = 0, 0
    _get_members(t, b, r)
    if b.reads:
        _get_reads(t, r)
    r.role = <int>get(t)
    r.promised = ballot_of(b, get(t))
    r.promise_record = get(t)
    r.chosen = get(t)
    r.chain = get(t)
    r.chain |= get(t) << 16
    r.leader = get(t)
    r.leader_ballot = ballot_of(b, get(t))
    r.leader_settled = get(t) != 0
    r.leader_settled_at = get(t)
    r.promises = get(t)
    r.attempt = get(t)
    r.prepare_from = get(t)
    r.highest_round = get(t)
    for i in range(NODES):
        # Treat all nodes as caught up, so that the core sends nothing again. All sent messages can still be delivered.
        r.last_contact[i], r.known[i], r.first_instances[i] = 0, DEEPEST, 0
        r.promise_wanted[i] = get(t)
        r.promise_got[i] = get(t)
    _get_origins(t, r)
    r.ballot = ballot_of(b, get(t))
    r.own_from = get(t)
    r.takeover_end = get(t)
    r.next_instance = get(t)
    r.noticed = get(t)
    r.settle_old = get(t) != 0
    r.pending_first = get(t)
    r.pending_end = get(t)
    r.pending_scan = get(t)
    for i in range(r.pending_first, r.pending_end):
        p = &r.pending[i]
        p.state = <int>get(t)
        if p.state != 0:
            p.seq, p.deadline = i, FAR_NS
            p.ballot = ballot_of(b, get(t))
            p.bytes = _get_value(t, b)
    value = _get_value(t, b)
    while value != NULL:
        c = <Chunk *>xalloc(sizeof(Chunk))
        c.bytes, c.next = value, NULL
        if r.queue_tail == NULL:
            r.queue_head = c
        else:
            r.queue_tail.next = c
        r.queue_tail = c
        r.queue_bytes += value.size
        value = _get_value(t, b)
    i = get(t)
    while i:
        s = &r.slots[i - 1]
        s.used, s.instance, s.rounds, s.sent = True, i - 1, 1, NOW_NS
        flags = get(t)
        s.chosen, s.own = flags & 1, flags >> 1
        s.acks = get(t)
        s.reported = get(t)
        s.record = get(t)
        s.ballot = ballot_of(b, get(t))
        s.value = _get_value(t, b)
        s.report_ballot = ballot_of(b, get(t))
        s.report_value = _get_value(t, b)
        i = get(t)


cdef void forget_roles(Replica *r) noexcept nogil:
    """Clears the fields that are needed only by candidates, leaders, and nodes with proposals of their own."""
    cdef uint32_t i
    cdef Slot *s
    r.leader, r.leader_settled, r.leader_settled_at = 0, False, 0
    memset(&r.leader_ballot, 0, sizeof(Ballot))
    memset(&r.ballot, 0, sizeof(Ballot))
    r.promises, r.attempt, r.prepare_from, r.highest_round = 0, 0, 0, 0
    r.own_from, r.takeover_end, r.next_instance, r.noticed = 0, 0, 0, 0
    r.settle_old, r.pending_first, r.pending_end, r.pending_scan = False, 1, 1, 1
    r.change_at, r.round = 0, 0
    for i in range(NODES):
        r.promise_wanted[i], r.promise_got[i], r.answered[i] = 0, 0, 0
    for i in range(DEEPEST):
        s = &r.slots[i]
        value_unref(s.report_value)
        s.report_value = NULL
        memset(&s.report_ballot, 0, sizeof(Ballot))
        s.reported, s.acks, s.own = 0, 0, False
        if s.ballot.round == 0:
            slot_free(s)
