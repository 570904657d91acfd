# cython: language_level=3
"""Acceptor: answers the requests of candidates and leaders (phases 1b and 2b in "Paxos Made Simple", section 2.2).

An acceptor remembers the highest ballot that it has promised. It also remembers the values that it has accepted for
instances above the chosen watermark. For each instance it keeps only the value with the highest ballot, in the slot of
the instance.

**PREPARE** asks the acceptor to promise a ballot for all instances from `first` on. After the promise, the acceptor
accepts nothing under lower ballots. It reports each value that it has accepted so far (PROMISE_VALUE), because such a
value may have been chosen.

**ACCEPT** asks the acceptor to vote for one value at one instance. With its vote the acceptor also promises the ballot.

An answer is sent only after the log record that it depends on is durable (rule 1). Each effect that sends an answer
names this record in its field `after`.
"""
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcmp

from paxos.native.protocol._codec cimport out_effect, value_head
from paxos.native.protocol._leadership cimport leadership_bound
from paxos.native.protocol._membership cimport votes
from paxos.native.protocol._replica cimport (
    ROLE_FOLLOWER, Replica, Slot, accept_here, frame_begin, frame_end, in_ring, invariant, promise_here, record_add, send_reject,
    slack, slot_of, slot_take,
)
from paxos.native.protocol._types cimport (
    Accept, Accepted, EFFECT_READ, Effect, FRAME_ACCEPTED, FRAME_PROMISE, FRAME_PROMISE_VALUE, Prepare, Promise,
    PromiseValue, RECORD_ACCEPT, RING_INSTANCES, RecordAccept, Value, ballot_compare, bit, value_ref, value_unref,
)

cdef enum:
    BUFFERED_BYTES = 67108864       # limit on the values that a group buffers without voting for them


cdef void acceptor_prepare(Replica *r, uint32_t index, const Prepare *p) noexcept nogil:
    cdef PromiseValue *report
    cdef Promise *promise
    cdef Slot *s
    cdef uint64_t i, first
    cdef uint32_t count = 0
    cdef int order = ballot_compare(&p.ballot, &r.promised)
    if not votes(r):
        # A node without a vote only stores the Prepare. After the node has become a voter and may vote, _finish answers
        # the stored Prepare (rule 10).
        r.owed = bit(index)
        r.owed_prepare = p[0]
        return
    r.owed = 0
    if order < 0:
        send_reject(r, index, &p.ballot)
        return
    if order > 0:
        invariant(r, "promise-keeps-lease", not leadership_bound(r, &p.ballot, NULL))
        promise_here(r, &p.ballot)
    # This node reports only values above its watermark. The candidate finds the watermark in the frame header, and
    # first learns the chosen values below the watermark (rule 3).
    first = p.first if p.first > r.chosen else r.chosen
    for i in range(first, r.chosen + r.slot_capacity):
        s = slot_of(r, i)
        if s == NULL or s.ballot.round == 0:
            continue
        report = <PromiseValue *>frame_begin(r, FRAME_PROMISE_VALUE, bit(index), r.logged, sizeof(PromiseValue))
        report.ballot = p.ballot
        report.accepted = s.ballot
        report.instance = i
        report.attempt = p.attempt
        value_head(&report.value, s.value)
        frame_end(r, s.value)
        count += 1
    promise = <Promise *>frame_begin(r, FRAME_PROMISE, bit(index), r.logged, sizeof(Promise))
    promise.ballot = p.ballot
    promise.attempt = p.attempt
    promise.count = count
    frame_end(r, NULL)


cdef void _buffer(Replica *r, uint32_t index, const Accept *a, Value *value) noexcept nogil:
    """Buffers a value for learner_notice without voting for it. A distant leader may choose more than alpha instances while a
    Learn is in flight. If their values were not buffered, each Learn would leave a new gap.

    The value is stored in `report_value`, which a follower does not otherwise use. Starting an election discards the value.
    """
    cdef Slot *s
    if r.role == ROLE_FOLLOWER and slack(r, index) != 0 and in_ring(r, a.instance) and value.size <= BUFFERED_BYTES // RING_INSTANCES:
        s = slot_take(r, a.instance)
        value_unref(s.report_value)
        s.report_ballot, s.report_value = a.ballot, value_ref(value)


cdef bint acceptor_accept(Replica *r, uint32_t index, const Accept *a, Value *value) noexcept nogil:
    cdef Slot *s
    cdef Effect *e
    cdef Accepted *body
    if ballot_compare(&a.ballot, &r.promised) < 0:
        send_reject(r, index, &a.ballot)
        return False
    if a.instance < min(r.chosen, r.leader_chosen) and ballot_compare(&a.ballot, &r.leader_ballot) == 0:
        return True                 # a heartbeat has overtaken this Accept, and has shown that the leader needs no answer
    if a.instance < r.chosen:
        # This node already knows the chosen value of this instance, so it sends the leader that value, not a vote (rule 3).
        e = out_effect(&r.out, EFFECT_READ)
        e.peers = bit(index)
        e.instance = a.instance
        e.end = a.instance + 1
        return True
    # If a change of the voters is in force from instance e on, this node votes at e and above only after it has learned
    # all instances below e (rule 23). At instance chosen + alpha and above, this node does not even know which nodes
    # vote. In both cases this node first learns the missing instances. Then _finish makes the leader send this Accept
    # again.
    if r.chosen < r.members.in_force <= a.instance or a.instance >= r.chosen + r.alpha:
        r.late = bit(index)
        r.late_at = a.instance
        _buffer(r, index, a, value)
        return True
    if not in_ring(r, a.instance) or not votes(r):
        # The instance is too far above the watermark to have a slot, or this node has no vote yet (rule 10).
        return True
    s = slot_take(r, a.instance)
    if ballot_compare(&s.ballot, &a.ballot) != 0:
        accept_here(r, s, &a.ballot, value)
    elif s.value.size != value.size or memcmp(s.value.data, value.data, value.size) != 0:
        # A correct leader proposes only one value per instance under one ballot. A second value gets no vote (rule 4).
        return True
    body = <Accepted *>frame_begin(r, FRAME_ACCEPTED, bit(index), s.record, sizeof(Accepted))
    body.ballot = a.ballot
    body.first = a.instance
    body.last = a.instance
    frame_end(r, NULL)
    return True


cdef void acceptor_log_again(Replica *r) noexcept nogil:
    cdef RecordAccept *record
    cdef const Slot *s
    cdef uint64_t i
    for i in range(r.chosen, r.chosen + r.slot_capacity):
        s = slot_of(r, i)
        if s == NULL or s.ballot.round == 0:
            continue
        record = <RecordAccept *>record_add(r, RECORD_ACCEPT, i, sizeof(RecordAccept), s.value)
        record.ballot = s.ballot
        record.chosen = r.chosen
        record.chain = r.chain
        value_head(&record.value, s.value)
