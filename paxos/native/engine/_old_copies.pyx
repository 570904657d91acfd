# cython: language_level=3
"""Finds data directories that are old copies (rule 31). The .pxd file describes the functions.

A node that runs on a restored snapshot of its directory has forgotten promises and votes, so it must not vote. A *run* is one
start of a node's process, and a `Start` describes it. An *incarnation* is the random id of a log, which all its copies share.

Each frame without a value names the position up to which the sender's log is durable (_effects.send). Each node keeps
the highest position of every other node, and the run that has named this position. The node adds these positions to its
next log write, and sends them to the other members. A HELLO contains what the sender knows about the receiver.

So a node learns from others how far its log once reached. If the log was shorter when the node started, the directory
is an old copy. While a node starts, it first waits for the HELLO of all other members (native_ask in native/network/_host). If
a HELLO proves that the directory is an old copy, the node sets its log aside at once. If the proof comes later, the node
stops voting, and sets its log aside at its next start.
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memcpy

from paxos.native.engine._chosen_cache cimport frame_head
from paxos.native.engine._effects cimport execute_effects
from paxos.native.log._log_writer cimport store_append
from paxos.native.protocol._bootstrap cimport REFUSE_NONE, REFUSE_OLD_COPY, STATE_BOOTSTRAPPED, bootstrap_try
from paxos.native.protocol._codec cimport crc32c
from paxos.native.protocol._membership cimport membership_alone, membership_index
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._starts cimport (
    STARTS_FRAME_BYTES, MAX_RUNS, Starts, start_follows, starts_copied, starts_find, starts_greeted, starts_learn,
    starts_met, starts_own, starts_proved, starts_write,
)
from paxos.native.protocol._types cimport FRAME_STARTS, Frame, Hello, NO_ROW, RECORD_STARTS, Start, bit

cdef enum:
    STARTS_EVERY_NS = 100000000     # minimum ns between two STARTS frames, and between two RECORD_STARTS


cdef void _check_claim(Host *h, uint32_t node, const Start *claim) noexcept nogil:
    """Checks a peer's claim of how far this node's log once reached, to detect that the data directory is an old copy."""
    cdef const Start *own
    if not starts_proved(&h.bootstrap.starts, node):
        return
    h.greeted_by |= bit(membership_index(&h.bootstrap.members, node))
    if h.old_copy_reason[0] or not starts_copied(&h.bootstrap.starts, claim):
        return
    own = &h.bootstrap.starts.own[h.bootstrap.starts.own_count - 1]
    snprintf(h.old_copy_reason, sizeof(h.old_copy_reason),
             "the data directory is an old copy: node %u knows that this node wrote its "
             "log up to position %llu in its start number %u, but the log ended at position %llu when start number %u "
             "began. A snapshot or a backup was restored, or another process runs on a copy of the directory",
             node, <unsigned long long>claim.position, claim.restart_count, <unsigned long long>own.began,
             own.restart_count)


cdef void _after_hello(Host *h, uint32_t node, const Start *claim) noexcept nogil:
    """Handles a HELLO. Together with an earlier HELLO, it may prove that this run of the sender answers at its address."""
    _check_claim(h, node, claim)
    if (h.bootstrap.members.present & ~bit(h.bootstrap.self) & ~h.link.connected(h.link.context)) == 0:
        bootstrap_try(&h.bootstrap)
    execute_effects(h, &h.bootstrap.out, NULL)


cdef bint _other_run_is_alive(Host *h, const Start *next) noexcept nogil:
    """Whether another run of the sender is alive. That run then keeps its connections."""
    cdef const Replica *r = h.groups[0].replica
    cdef const Starts *s = &h.bootstrap.starts
    cdef uint32_t member_index = membership_index(&h.bootstrap.members, next.node), at = 0
    while at < s.count and s.entries[at].node != next.node:
        at += 1
    if r == NULL or member_index == NO_ROW or at == s.count or s.entries[at].number == next.number:
        return False
    # The process that this node has dialled is the member. If it has died silently, the refusal makes this node dial again.
    if s.met[at].number != next.number and h.link.connected(h.link.context) & bit(member_index):
        return True
    # There is no rival if the known run has not sent the last HELLO, or has lost its connection.
    if s.greeted[at] == 0 or s.greeted[at] != s.entries[at].number or r.down & bit(member_index):
        return False
    if s.entries[at].inc_hi == next.inc_hi and s.entries[at].inc_lo == next.inc_lo:
        return r.last_contact[member_index] != 0 and h.now - r.last_contact[member_index] < h.options.election_max
    # The incarnations differ. If the sender answered at the member's address, it lost its log. Otherwise treat it as a copy.
    return s.met[at].number != next.number


cdef int copies_hello(Host *h, const Frame *frame) noexcept nogil:
    cdef Hello hello
    cdef const Start *known
    memcpy(&hello, frame + 1, sizeof(Hello))
    if hello.own.node != frame.sender or hello.own.inc_hi != frame.inc_hi or hello.own.inc_lo != frame.inc_lo:
        return REFUSE_NONE          # the HELLO does not identify the sender's run, so its log positions are ignored
    if h.bootstrap.state == STATE_BOOTSTRAPPED:
        # Check even a sender that knows no cluster yet: its log may be a copy from before the member joined.
        known = starts_find(&h.bootstrap.starts, frame.sender, frame.inc_hi, frame.inc_lo)
        if (known != NULL and not start_follows(known, &hello.own)) or _other_run_is_alive(h, &hello.own):
            return REFUSE_OLD_COPY
    starts_greeted(&h.bootstrap.starts, &h.bootstrap.members, &hello.own)
    _after_hello(h, frame.sender, &hello.known)
    return REFUSE_NONE


cdef void copies_answer(Host *h, const Frame *frame) noexcept nogil:
    cdef Hello hello
    memcpy(&hello, frame + 1, sizeof(Hello))
    if membership_index(&h.bootstrap.members, frame.sender) == NO_ROW:
        # Only cluster= names the sender. The sender may run on a copy itself, so the rest of its HELLO has no effect.
        if (hello.state == STATE_BOOTSTRAPPED and hello.config > h.bootstrap.members.version
                and membership_alone(h.groups[0].replica)):
            h.outgrown = frame.sender
        return
    if hello.own.node == frame.sender and hello.own.inc_hi == frame.inc_hi and hello.own.inc_lo == frame.inc_lo:
        starts_met(&h.bootstrap.starts, &h.bootstrap.members, &hello.own)
        h.bootstrap.starts.untold = True
        _after_hello(h, frame.sender, &hello.known)


cdef void copies_told(Host *h, const Frame *frame) noexcept nogil:
    cdef const Start *entries = <const Start *>(frame + 1)
    cdef Start entry
    cdef size_t i
    if not starts_proved(&h.bootstrap.starts, frame.sender):
        return
    for i in range((frame.length - sizeof(Frame)) // sizeof(Start)):
        memcpy(&entry, entries + i, sizeof(Start))
        if entry.node == h.options.node:
            _check_claim(h, frame.sender, &entry)
        elif entry.node != frame.sender:
            starts_learn(&h.bootstrap.starts, &h.bootstrap.members, &entry)


cdef void copies_tell(Host *h) noexcept nogil:
    cdef uint8_t out[STARTS_FRAME_BYTES]
    cdef Frame f
    cdef size_t size
    if not h.bootstrap.starts.untold or h.now < h.tell_due or h.stopped_voting or h.bootstrap.durable < h.bootstrap.record:
        return                      # the frame names the cluster, so the bootstrap record must be durable (rule 9)
    h.bootstrap.starts.untold = False
    h.tell_due = h.now + STARTS_EVERY_NS
    size = sizeof(Frame) + starts_write(&h.bootstrap.starts, <Start *>(out + sizeof(Frame)))
    frame_head(h, &f, FRAME_STARTS, size)
    memcpy(out, &f, sizeof(Frame))
    f.crc = crc32c(0, out + 12, size - 12)
    memcpy(out, &f, sizeof(Frame))
    h.link.send(h.link.context, h.bootstrap.members.present & ~bit(h.bootstrap.self), out, size, NULL)


cdef void copies_log(Host *h) noexcept nogil:
    cdef Start entries[MAX_RUNS]
    cdef uint64_t segment = h.store.writer.segment
    cdef int error = 0
    if not h.bootstrap.starts.unlogged or h.now < h.starts_due or h.backlog.count:
        return
    # If the log has no space now, `unlogged` stays set and a later call retries.
    if store_append(h.store, RECORD_STARTS, 0, 0, entries, starts_write(&h.bootstrap.starts, entries), NULL, 0, &error) != 0:
        h.bootstrap.starts.unlogged = False
        h.starts_due = h.now + STARTS_EVERY_NS
        h.starts_segment = segment


cdef int copies_restore(Host *h, const uint8_t *body, uint32_t size, uint64_t segment) noexcept nogil:
    cdef Start entry
    cdef uint32_t i
    if size == 0 or size > sizeof(Start) * MAX_RUNS or size % sizeof(Start) != 0:
        return -1
    for i in range(size // <uint32_t>sizeof(Start)):
        memcpy(&entry, body + i * sizeof(Start), sizeof(Start))
        if entry.node == h.options.node:
            starts_own(&h.bootstrap.starts, &entry)
        else:
            starts_learn(&h.bootstrap.starts, NULL, &entry)
    h.starts_segment = segment
    return 0
