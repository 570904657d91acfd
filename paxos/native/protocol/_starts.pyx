# cython: language_level=3
"""Which start of each member this node has heard last, and how far its log reached (rule 31). See _starts.pxd."""
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcpy, memmove, memset

from paxos.native.protocol._membership cimport membership_has, membership_index
from paxos.native.protocol._types cimport BLOCK, NOWHERE

cdef uint64_t HALF = 0x80000000      # half of the numbers that the field `position` of a header can have

if STARTS_MAX != MAX_STARTS + MAX_OWN_STARTS or STARTS_FRAME != sizeof(Frame) + STARTS_MAX * sizeof(Start):
    raise ImportError("paxos: the constants in _starts.pxd do not fit together")


cdef bint start_follows(const Start *known, const Start *next) noexcept nogil:
    if known.restart_count == next.restart_count:
        return known.number == next.number
    # The log of the newer start must contain everything that the older start had made durable.
    return next.restart_count > known.restart_count and next.began >= known.position


cdef Start *starts_find(Starts *s, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.rows[i].node == node:
            return &s.rows[i] if s.rows[i].inc_hi == inc_hi and s.rows[i].inc_lo == inc_lo else NULL
    return NULL


cdef uint32_t _row(Starts *s, const Membership *members, uint32_t node) noexcept nogil:
    """Returns the index of the row of a node. If the table is full, a node that is no member loses its row."""
    cdef uint32_t i, at = 0
    for i in range(s.count):
        if s.rows[i].node == node:
            return i
    if s.count < MAX_STARTS:
        at = s.count
        s.count += 1
    else:
        for i in range(s.count):
            if members != NULL and membership_index(members, s.rows[i].node) == NOWHERE:
                at = i
    memset(&s.rows[at], 0, sizeof(Start))
    memset(&s.met[at], 0, sizeof(Start))
    s.greeted[at] = 0
    s.rows[at].node = node
    return at


cdef void starts_learn(Starts *s, const Membership *members, const Start *next) noexcept nogil:
    cdef uint32_t at
    cdef Start *row
    cdef const Start *met
    # A removed incarnation keeps its row, and may be added again. If the row missed its newer starts, starts_newest
    # would refuse its frames for ever. It could then neither join nor learn of its removal.
    cdef bint known = starts_find(s, next.node, next.inc_hi, next.inc_lo) != NULL
    if not known and members != NULL and not membership_has(members, next.node, next.inc_hi, next.inc_lo):
        return
    at = _row(s, members, next.node)
    row = &s.rows[at]
    if row.inc_hi != next.inc_hi or row.inc_lo != next.inc_lo:
        row[0] = next[0]                # a new incarnation has taken the place of the old one
        met = &s.met[at]
        if (met.inc_hi == next.inc_hi and met.inc_lo == next.inc_lo and met.restart_count > next.restart_count
                and start_follows(next, met)):
            row[0] = met[0]             # others may know only an earlier start than the one that answers at its address
    elif not start_follows(row, next):
        return
    elif row.restart_count != next.restart_count:
        row[0] = next[0]
    elif next.position > row.position:
        row.position = next.position
    else:
        return
    s.unlogged = True


cdef void starts_met(Starts *s, const Membership *members, const Start *start) noexcept nogil:
    s.met[_row(s, members, start.node)] = start[0]
    starts_learn(s, members, start)


cdef const Start *starts_answered(const Starts *s, uint32_t node) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.rows[i].node == node and s.met[i].node != 0:
            return &s.met[i]
    return NULL


cdef void starts_own(Starts *s, const Start *start) noexcept nogil:
    cdef uint32_t i
    for i in range(s.own_count):
        if s.own[i].restart_count == start.restart_count:
            return                      # the log repeats earlier starts before it deletes a segment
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
        if s.rows[i].node == node:
            return s.met[i].node != 0 and s.met[i].number == s.greeted[i]
    return False


cdef bint starts_newest(const Starts *s, const Frame *frame) noexcept nogil:
    cdef uint32_t i
    for i in range(s.count):
        if s.rows[i].node == frame.sender:
            if s.rows[i].inc_hi == frame.inc_hi and s.rows[i].inc_lo == frame.inc_lo:
                return s.greeted[i] == s.rows[i].number
            # This incarnation is no member of the first group yet, as far as this node knows. But another group may
            # already count its votes, and a copy of it could send values that only copies have chosen.
            return (s.met[i].number == s.greeted[i] and s.met[i].inc_hi == frame.inc_hi
                    and s.met[i].inc_lo == frame.inc_lo)
    return True                         # nobody has answered at its address yet


cdef void starts_heard(Starts *s, const Membership *members, const Frame *frame) noexcept nogil:
    cdef uint32_t at = 0
    cdef uint64_t blocks, heard
    cdef Start *row
    while at < s.count and s.rows[at].node != frame.sender:
        at += 1
    if frame.position == 0 or at == s.count:
        return
    row = &s.rows[at]
    if (row.inc_hi != frame.inc_hi or row.inc_lo != frame.inc_lo) and s.met[at].node != 0:
        starts_learn(s, members, &s.met[at])        # its incarnation was no member yet when it answered
    if row.inc_hi != frame.inc_hi or row.inc_lo != frame.inc_lo or s.greeted[at] != row.number:
        return
    # The header has only the lowest 32 bits of the position in blocks. The log has not grown by 8 TiB since the last
    # frame. So the position is the one nearest to the last known position.
    blocks = row.position // BLOCK
    heard = blocks >> 32 << 32 | frame.position
    if heard + HALF < blocks:
        heard += 2 * HALF
    if blocks < heard < blocks + HALF:
        row.position = heard * BLOCK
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
            return own.began < claim.position       # the log ended here when the next start began
    return s.own[s.own_count - 1].restart_count < claim.restart_count


cdef size_t starts_write(const Starts *s, Start *out) noexcept nogil:
    memcpy(out, s.own, s.own_count * sizeof(Start))
    memcpy(out + s.own_count, s.rows, s.count * sizeof(Start))
    return (s.own_count + s.count) * sizeof(Start)
