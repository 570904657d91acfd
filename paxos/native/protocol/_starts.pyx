# cython: language_level=3
"""Which run of each member this node has seen last, and how far its log reached (rule 31). See _starts.pxd.

A *run* is one lifetime of a node's process, and a `Start` describes it. An *incarnation* is the random id of the node's log. The
table has three columns for each other node: `entries` is its newest known run, `met` is the run that answered when this node
dialled, and `greeted` is the random number of the run whose HELLO this node accepted. If `met` and `greeted` agree, the process
that sends frames is the one at the member's address, and not a copy that runs elsewhere.
"""
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcpy, memmove, memset

from paxos.native.protocol._membership cimport membership_has, membership_index
from paxos.native.protocol._types cimport BLOCK_BYTES, NO_ROW

cdef uint64_t HALF_OF_POSITIONS = 0x80000000  # half the range of the field `position` in a frame header

if MAX_RUNS != MAX_STARTS + MAX_OWN_STARTS or STARTS_FRAME_BYTES != sizeof(Frame) + MAX_RUNS * sizeof(Start):
    raise ImportError("paxos: the constants in _starts.pxd do not fit together")


cdef bint start_follows(const Start *known, const Start *next) noexcept nogil:
    if known.restart_count == next.restart_count:
        return known.number == next.number
    # The log of the newer run must contain everything that the older run had made durable.
    return next.restart_count > known.restart_count and next.began >= known.position


cdef Start *starts_find(Starts *s, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.entries[i].node == node:
            return &s.entries[i] if s.entries[i].inc_hi == inc_hi and s.entries[i].inc_lo == inc_lo else NULL
    return NULL


cdef uint32_t _row(Starts *s, const Membership *members, uint32_t node) noexcept nogil:
    """Returns the index of the entry of a node. If the table is full, a node that is not a member loses its entry."""
    cdef uint32_t i, at = 0
    for i in range(s.count):
        if s.entries[i].node == node:
            return i
    if s.count < MAX_STARTS:
        at = s.count
        s.count += 1
    else:
        for i in range(s.count):
            if members != NULL and membership_index(members, s.entries[i].node) == NO_ROW:
                at = i
    memset(&s.entries[at], 0, sizeof(Start))
    memset(&s.met[at], 0, sizeof(Start))
    s.greeted[at] = 0
    s.entries[at].node = node
    return at


cdef void starts_learn(Starts *s, const Membership *members, const Start *next) noexcept nogil:
    cdef uint32_t at
    cdef Start *entry
    cdef const Start *met
    # A removed incarnation keeps its entry, and may be added again. If the entry missed its newer runs, starts_newest
    # would refuse its frames for ever. It could then neither join nor learn of its removal.
    cdef bint known = starts_find(s, next.node, next.inc_hi, next.inc_lo) != NULL
    if not known and members != NULL and not membership_has(members, next.node, next.inc_hi, next.inc_lo):
        return
    at = _row(s, members, next.node)
    entry = &s.entries[at]
    if entry.inc_hi != next.inc_hi or entry.inc_lo != next.inc_lo:
        entry[0] = next[0]                # a new incarnation has taken the place of the old one
        met = &s.met[at]
        if (met.inc_hi == next.inc_hi and met.inc_lo == next.inc_lo and met.restart_count > next.restart_count
                and start_follows(next, met)):
            entry[0] = met[0]             # others may know only an earlier run than the one that answers at its address
    elif not start_follows(entry, next):
        return
    elif entry.restart_count != next.restart_count:
        entry[0] = next[0]
    elif next.position > entry.position:
        entry.position = next.position
    else:
        return
    s.unlogged = True


cdef void starts_met(Starts *s, const Membership *members, const Start *start) noexcept nogil:
    s.met[_row(s, members, start.node)] = start[0]
    starts_learn(s, members, start)


cdef const Start *starts_answered(const Starts *s, uint32_t node) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.entries[i].node == node and s.met[i].node != 0:
            return &s.met[i]
    return NULL


cdef void starts_own(Starts *s, const Start *start) noexcept nogil:
    cdef uint32_t i
    for i in range(s.own_count):
        if s.own[i].restart_count == start.restart_count:
            return                      # the log repeats earlier runs before it deletes a segment
    if s.own_count == MAX_OWN_STARTS:
        memmove(s.own, s.own + 1, (MAX_OWN_STARTS - 1) * sizeof(Start))
        s.own_count -= 1
    s.own[s.own_count] = start[0]
    s.own_count += 1


cdef void starts_greeted(Starts *s, const Membership *members, const Start *start) noexcept nogil:
    s.greeted[_row(s, members, start.node)] = start.number


cdef bint starts_proved(const Starts *s, uint32_t node) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.entries[i].node == node:
            return s.met[i].node != 0 and s.met[i].number == s.greeted[i]
    return False


cdef bint starts_newest(const Starts *s, const Frame *frame) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.entries[i].node == frame.sender:
            if s.entries[i].inc_hi == frame.inc_hi and s.entries[i].inc_lo == frame.inc_lo:
                return s.greeted[i] == s.entries[i].number
            # This incarnation is not a member of the first group yet, as far as this node knows. But another group may
            # already count its votes, and a copy of it could send values that only copies have chosen.
            return (s.met[i].number == s.greeted[i] and s.met[i].inc_hi == frame.inc_hi
                    and s.met[i].inc_lo == frame.inc_lo)
    return True                         # nobody has answered at its address yet


cdef void starts_observe(Starts *s, const Membership *members, const Frame *frame) noexcept nogil:
    cdef uint32_t at = 0
    cdef uint64_t blocks, reported
    cdef Start *entry
    while at < s.count and s.entries[at].node != frame.sender:
        at += 1
    if frame.position == 0 or at == s.count:
        return
    entry = &s.entries[at]
    if (entry.inc_hi != frame.inc_hi or entry.inc_lo != frame.inc_lo) and s.met[at].node != 0:
        starts_learn(s, members, &s.met[at])        # the sender's incarnation was not yet a member when it answered
    if entry.inc_hi != frame.inc_hi or entry.inc_lo != frame.inc_lo or s.greeted[at] != entry.number:
        return
    # The header has only the lowest 32 bits of the position in blocks. The log cannot have grown by 8 TiB since the last
    # frame. So choose the high bits that give the position nearest to the last known position.
    blocks = entry.position // BLOCK_BYTES
    reported = blocks >> 32 << 32 | frame.position
    if reported + HALF_OF_POSITIONS < blocks:
        reported += 2 * HALF_OF_POSITIONS
    if blocks < reported < blocks + HALF_OF_POSITIONS:
        entry.position = reported * BLOCK_BYTES
        s.unlogged = True
        s.untold = True


cdef bint starts_copied(const Starts *s, const Start *claim) noexcept nogil:
    cdef const Start *own
    cdef uint32_t i
    if s.own_count == 0 or claim.inc_hi != s.own[0].inc_hi or claim.inc_lo != s.own[0].inc_lo:
        return False
    for i in range(s.own_count):
        own = &s.own[i]
        if own.restart_count == claim.restart_count and own.number != claim.number:
            return True
        if own.restart_count > claim.restart_count:
            return own.began < claim.position       # the log ended here when the next run began
    return s.own[s.own_count - 1].restart_count < claim.restart_count


cdef size_t starts_write(const Starts *s, Start *out) noexcept nogil:
    memcpy(out, s.own, s.own_count * sizeof(Start))
    memcpy(out + s.own_count, s.entries, s.count * sizeof(Start))
    return (s.own_count + s.count) * sizeof(Start)
