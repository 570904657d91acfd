# cython: language_level=3
"""Membership: which nodes are members, which of them vote at an instance, and how the voters change.

**The table** of members is the same on all nodes that know the same instances. Each member has one row in the table,
and keeps that row until it is removed. Everywhere in the core, the index of a member is the number of its row. A row
names a node id and an *incarnation*, which is the random id of that node's log.

**A change** is a value that is proposed and chosen like any other. It contains the whole new table. A change that is
chosen at instance c is in force from instance e = c + alpha on (rule 7). The alpha of a group never changes.

    ------------ c ------------------------- e --------------------->
      the old voters choose                  | the new voters choose

- The parts of a change that do not affect votes take effect at once. Examples are a new learner and a new address.
- Only one change of the voters is possible at a time. If another change is chosen before e is chosen, that other change
  has no effect (rule 24).
- A change contains the version of the table that it replaces. If the present table has another version, the change has
  no effect. So a change that is already included in a checkpoint is not applied twice.
- A leader proposes values at e and above only after a quorum of the new voters has promised its ballot (rule 8): see
  _election.

**Removing a voter.** The removed voter still votes at instances below e, and keeps its row until e is chosen. Any
node accepts a value at e or above only after it knows all instances below e. The log record of the acceptance contains
the node's watermark. So when e is chosen, a majority of the new voters durably holds everything that the old voters
have chosen (rule 23). Only then is the change complete.

**Adding a voter.** A new voter may be a new incarnation of a member that has lost its disk (rule 10). It votes only
after its own watermark has reached e. A candidate counts the new voter's promise only after the candidate has learned
the same instances. So the promise affects only instances from e on. The other nodes ignore the replaced incarnation as
soon as they know of the change. If instances below e still need votes, the votes must come from the other old voters.

**A table that is newer than the watermark.** A node may receive a newer table from another node, for example in a WELCOME. The
table does not tell which nodes voted at instances below `as_of`. So the node votes and starts elections only after its watermark
has reached `as_of`. A table from the node's own log does not cause such a wait, because the log has a watermark record after each
change.
"""
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset, strcmp, strlen

from paxos.native.protocol._codec cimport members_check, out_effect, rows_check
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica, Slot, invariant, slot_of
from paxos.native.protocol._types cimport (
    Change, EFFECT_LEADERSHIP, EFFECT_MEMBERSHIP, Effect, MEMBER_LEAVING, MEMBER_VOTER, Member,
    Membership, MembershipHead, MembershipRow, NO_ROW, VALUE_CHANGE, VERSION_MAX, Value, bit, is_majority, value_new, voters_at,
)


cdef bint votes(const Replica *r) noexcept nogil:
    return (not r.outsider and r.chosen >= r.members.since[r.self] and r.chosen >= r.members.as_of
            and (voters_at(&r.members, r.chosen) & bit(r.self)) != 0)


cdef uint32_t electors(const Replica *r) noexcept nogil:
    return (r.members.voters | voters_at(&r.members, r.chosen)) & ~bit(r.self)


cdef uint32_t remote_leader(const Replica *r) noexcept nogil:
    cdef uint32_t member_index = membership_index(&r.members, r.leader)
    if r.outsider or r.role == ROLE_LEADER or member_index == r.self or r.down & bit(member_index):
        return NO_ROW
    return member_index


cdef uint64_t membership_covers(const Replica *r) noexcept nogil:
    if r.chosen < r.members.in_force:
        return r.members.in_force
    if is_majority(r.members.voters, r.promises | bit(r.self)):
        return 0xFFFFFFFFFFFFFFFF
    return r.members.in_force


cdef bint membership_led(const Replica *r) noexcept nogil:
    # The reported values may include the next change. So they must be chosen also while a change is pending.
    return membership_covers(r) > r.chosen and r.chosen >= r.takeover_end


cdef bint membership_alone(const Replica *r) noexcept nogil:
    cdef const Slot *s
    cdef uint64_t i
    if not votes(r) or r.members.voters != bit(r.self):
        return False
    for i in range(r.chosen, r.chosen + r.slot_capacity):
        s = slot_of(<Replica *>r, i)
        if s != NULL and s.value != NULL and s.value.kind == VALUE_CHANGE:
            return False            # other nodes may already know that this change is chosen, although this log does not show it
    return True


# ---- the table ----

cdef uint32_t membership_index(const Membership *m, uint32_t node) noexcept nogil:
    cdef uint32_t i
    for i in range(m.count):
        if m.members[i].node == node and node != 0:
            return i
    return NO_ROW


cdef bint membership_has(const Membership *m, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef uint32_t member_index = membership_index(m, node)
    return member_index != NO_ROW and m.members[member_index].inc_hi == inc_hi and m.members[member_index].inc_lo == inc_lo


cdef void membership_derive(Membership *m) noexcept nogil:
    cdef uint32_t i
    m.present = 0
    m.voters = 0
    for i in range(m.count):
        if m.members[i].node != 0:
            m.present |= bit(i)
            if m.members[i].role == MEMBER_VOTER:
                m.voters |= bit(i)


cdef void membership_first(Membership *m) noexcept nogil:
    membership_derive(m)
    m.before = m.voters
    m.in_force = 0
    m.as_of = 0


cdef inline bint _same(const Member *a, const Member *b) noexcept nogil:
    return a.node == b.node and a.inc_hi == b.inc_hi and a.inc_lo == b.inc_lo


cdef bint membership_follows(const Membership *m, const Membership *old) noexcept nogil:
    """`m` may replace `old` if all of these conditions hold:

    - Each old voter keeps its row and its node id. Its incarnation and its role may change.
    - Only old voters have the role LEAVING, and their incarnation has not changed.
    - The incarnation of each voter is known. Otherwise a node might have to vote for the change that makes its own
      incarnation known, and it cannot vote before this change.
    - At least one member votes.
    """
    cdef uint32_t i
    if m.count < old.count:
        return False
    for i in range(m.count):
        if m.voters & bit(i) and m.members[i].inc_hi == 0 and m.members[i].inc_lo == 0:
            return False
        if i < old.count and old.voters & bit(i):
            if m.members[i].node != old.members[i].node:
                return False
            if m.members[i].role == MEMBER_LEAVING and not _same(&m.members[i], &old.members[i]):
                return False
        elif m.members[i].role == MEMBER_LEAVING:
            return False
    return m.voters != 0


cdef void _vacate(Membership *m, uint32_t index) noexcept nogil:
    memset(&m.members[index], 0, sizeof(Member))
    m.since[index] = 0
    m.instead[index] = 0
    memset(m.address[index], 0, sizeof(m.address[index]))


cdef void membership_remove(Membership *m, uint32_t index) noexcept nogil:
    if m.members[index].role == MEMBER_VOTER:
        m.members[index].role = MEMBER_LEAVING
        m.instead[index] = 0
    else:
        _vacate(m, index)
    membership_derive(m)


# ---- changes ----

cdef void _changed(Replica *r, uint32_t index) noexcept nogil:
    cdef Effect *e = out_effect(&r.out, EFFECT_MEMBERSHIP)
    e.code = index
    e.instance = r.members.since[index]


cdef void _replaced(Replica *r, uint32_t index) noexcept nogil:
    """Forgets everything about the earlier member in a row. The votes and answers of the earlier member must not
    count for the new one."""
    cdef uint32_t others = ~bit(index)
    r.last_contact[index] = 0
    r.known[index] = 0
    r.first_instances[index] = 0
    r.promises &= others
    r.granted &= others
    r.down &= others
    r.owed &= others
    r.late &= others
    r.shunned &= others
    r.expecting &= others
    r.answered[index] = 0
    r.granted_until[index] = 0
    r.priority[index] = 0
    r.asked_reads[index].read.token = 0
    r.promise_wanted[index] = 0
    r.promise_got[index] = 0
    if r.joiner == index + 1:
        r.joiner = 0
    if r.prefer == index + 1:
        r.prefer = 0
    if r.hand_to == index + 1:
        r.hand_until = r.now        # the earlier member will not take over


cdef void _take(Replica *r, const Membership *next) noexcept nogil:
    """Makes `next` the present table, and tells the host which rows have changed."""
    cdef uint32_t moved = 0, changed = 0
    cdef uint32_t i
    invariant(r, "membership-never-falls", next.version >= r.members.version)
    for i in range(max(r.members.count, next.count)):
        if not _same(&r.members.members[i], &next.members[i]):
            moved |= bit(i)
        elif r.members.members[i].role != next.members[i].role or strcmp(r.members.address[i], next.address[i]) != 0:
            changed |= bit(i)
    r.members.count = next.count
    r.members.version = next.version
    r.members.before = next.before
    r.members.in_force = next.in_force
    r.members.as_of = next.as_of
    memcpy(r.members.members, next.members, sizeof(next.members))
    memcpy(r.members.since, next.since, sizeof(next.since))
    memcpy(r.members.instead, next.instead, sizeof(next.instead))
    memcpy(r.members.address, next.address, sizeof(next.address))
    membership_derive(&r.members)
    membership_self(r)
    for i in range(r.members.count):
        if moved & bit(i):
            _replaced(r, i)
        if (moved | changed) & bit(i):
            _changed(r, i)
    if not moved | changed:
        _changed(r, NO_ROW)         # the host must be told about the new version


cdef void membership_self(Replica *r) noexcept nogil:
    cdef const Member *m
    r.self = membership_index(&r.members, r.options.node)
    m = &r.members.members[r.self]
    r.outsider = r.self == NO_ROW or m.inc_hi != r.inc_hi or m.inc_lo != r.inc_lo
    r.was_member = r.was_member or not r.outsider


cdef void membership_chosen(Replica *r, uint64_t instance, const Value *value) noexcept nogil:
    cdef Change change
    cdef Membership next
    cdef bint has_new_voter = False
    cdef uint32_t i
    memcpy(&change, value.data, sizeof(Change))
    # The change has no effect if it was made for another version of the table than the present one, or if it was chosen
    # before the last change was complete (rule 24).
    if change.version != r.members.version or instance < membership_settled(r):
        return
    if change.version > VERSION_MAX:
        return                      # the version must not wrap around (rule 32)
    next = r.members
    if membership_rows(&next, value.data, value.size) != 0 or not membership_follows(&next, &r.members):
        return
    next.version += 1
    next.as_of = instance + 1
    for i in range(next.count):
        if next.members[i].node == 0:
            next.since[i] = 0
        elif not next.voters & bit(i):
            # A member that leaves or gives up its vote still votes at instances before the change is in force.
            next.since[i] = r.members.since[i] if _same(&next.members[i], &r.members.members[i]) else instance + r.alpha
        elif r.members.voters & bit(i) and _same(&next.members[i], &r.members.members[i]):
            next.since[i] = r.members.since[i]
        else:
            next.since[i] = instance + r.alpha
            has_new_voter = True
    if has_new_voter or next.voters != r.members.voters:
        next.before = r.members.voters
        next.in_force = instance + r.alpha
    _take(r, &next)


cdef void membership_advance(Replica *r) noexcept nogil:
    cdef Membership next
    cdef uint32_t i
    # Once instance `in_force` is chosen, a majority of the new voters holds all earlier values. Only then do the removed members
    # lose their rows (rule 23).
    if r.chosen < membership_settled(r) or r.members.before == r.members.voters:
        return
    next = r.members
    next.before = next.voters
    next.as_of = next.in_force + 1
    for i in range(next.count):
        if next.members[i].role == MEMBER_LEAVING:
            _vacate(&next, i)
    membership_derive(&next)
    _take(r, &next)


cdef bint membership_left(const Membership *old, const Membership *m, uint32_t node) noexcept nogil:
    cdef uint32_t member_index = membership_index(old, node)
    return (m.version == old.version and member_index != NO_ROW and old.members[member_index].role == MEMBER_LEAVING
            and membership_index(m, node) == NO_ROW)


cdef void membership_install(Replica *r, const Membership *m) noexcept nogil:
    cdef Effect *e
    # The leadership and the table of members have separate versions. Each is replaced only if its version in `m` is newer.
    if m.leader_as_of > r.members.leader_as_of:
        r.members.leadership = m.leadership
        r.members.leader_as_of = m.leader_as_of
        r.members.lease = m.lease
        r.members.leader = m.leader
        e = out_effect(&r.out, EFFECT_LEADERSHIP)
        e.code = m.leader
        e.instance = m.leadership
        e.end = m.lease
    if m.version > r.members.version or membership_left(&r.members, m, r.options.node):
        _take(r, m)


cdef uint64_t membership_settled(const Replica *r) noexcept nogil:
    return r.members.in_force + 1 if r.members.in_force else 0


# ---- as bytes ----

cdef size_t _rows_size(const Membership *m) noexcept nogil:
    cdef size_t size = 0
    cdef uint32_t i
    for i in range(m.count):
        size += sizeof(MembershipRow) + strlen(m.address[i])
    return size


cdef void _write_rows(const Membership *m, uint8_t *at) noexcept nogil:
    cdef MembershipRow row
    cdef uint32_t i
    for i in range(m.count):
        memset(&row, 0, sizeof(row))
        row.node = m.members[i].node
        row.role = m.members[i].role
        row.inc_hi = m.members[i].inc_hi
        row.inc_lo = m.members[i].inc_lo
        row.since = m.since[i]
        row.instead = m.instead[i]
        row.address = <uint32_t>strlen(m.address[i])
        memcpy(at, &row, sizeof(row))
        memcpy(at + sizeof(row), m.address[i], row.address)
        at += sizeof(row) + row.address


cdef void _read_rows(Membership *m, const uint8_t *at, uint32_t count) noexcept nogil:
    """Reads the rows into *m. rows_check or members_check must have accepted them."""
    cdef MembershipRow row
    cdef uint32_t i
    m.count = count
    memset(m.members, 0, sizeof(m.members))
    memset(m.since, 0, sizeof(m.since))
    memset(m.instead, 0, sizeof(m.instead))
    memset(m.address, 0, sizeof(m.address))
    for i in range(count):
        memcpy(&row, at, sizeof(row))
        m.members[i].node = row.node
        m.members[i].role = row.role
        m.members[i].inc_hi = row.inc_hi
        m.members[i].inc_lo = row.inc_lo
        m.since[i] = row.since
        m.instead[i] = row.instead
        memcpy(m.address[i], at + sizeof(row), row.address)
        at += sizeof(row) + row.address
    membership_derive(m)


cdef Value *membership_value(const Membership *m) noexcept nogil:
    cdef Change change
    cdef Value *value = value_new(VALUE_CHANGE, 0, <uint32_t>(sizeof(Change) + _rows_size(m)))
    change.version = m.version
    change.count = m.count
    memcpy(value.data, &change, sizeof(change))
    _write_rows(m, value.data + sizeof(change))
    return value


cdef int membership_rows(Membership *m, const uint8_t *data, size_t size) noexcept nogil:
    cdef Change change
    if size < sizeof(Change):
        return -1
    memcpy(&change, data, sizeof(Change))
    if rows_check(data + sizeof(Change), size - sizeof(Change), change.count) != 0:
        return -1
    _read_rows(m, data + sizeof(Change), change.count)
    return 0


cdef size_t membership_size(const Membership *m) noexcept nogil:
    return sizeof(MembershipHead) + _rows_size(m)


cdef void membership_write(const Membership *m, uint8_t *out) noexcept nogil:
    cdef MembershipHead head
    memset(&head, 0, sizeof(head))
    head.version = m.version
    head.count = <uint16_t>m.count
    head.alpha = <uint16_t>m.alpha
    head.leadership = m.leadership
    head.leader_as_of = m.leader_as_of
    head.lease = m.lease
    head.in_force = m.in_force
    head.as_of = m.as_of
    head.leader = m.leader
    head.before = m.before
    memcpy(out, &head, sizeof(head))
    _write_rows(m, out + sizeof(head))


cdef int membership_read(Membership *m, const uint8_t *data, size_t size) noexcept nogil:
    cdef MembershipHead head
    if members_check(data, size) != 0:
        return -1
    memcpy(&head, data, sizeof(head))
    _read_rows(m, data + sizeof(head), head.count)
    m.version = head.version
    m.alpha = head.alpha
    m.leadership = head.leadership
    m.leader_as_of = head.leader_as_of
    m.lease = head.lease
    m.in_force = head.in_force
    m.as_of = head.as_of
    m.leader = head.leader
    m.before = head.before
    return 0
