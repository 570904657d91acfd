# cython: language_level=3
"""Checks every step of a simulation.

- All nodes agree at all times on the value of each instance, and on the chain checksum after the instance (rules 5 and
  19).
- A node treats a value as chosen only after a majority has durably accepted the value under one ballot (rule 5). No
  frame contains a chosen watermark above the number of chosen instances.
- A client gets a result only after a majority durably holds the value.
- A node sends a Promise, Accepted, Reject, Prepare or Accept only after the log records that the frame depends on are
  durable (rules 1 and 2).
- A node proposes values under a ballot only after a majority has durably promised the ballot (rule 8).
- After a durable promise, a node promises or accepts no lower ballot (rule 1).
- A node that has lost its log starts as a new incarnation. The new incarnation votes only after it has become a member
  and knows all instances before its first vote (rule 10). For instances at which the new incarnation votes, promises of
  the lost incarnation do not count (rule 8).
- The beginning of each log and every installed checkpoint agree with the chosen values (rules 15 and 19).
- After a restart, a node still has all its durable promises and acceptances (rule 14). It does not use the ballots of
  its earlier process (rule 1).
- Each ballot is used by only one process of one node. Under one ballot, this process proposes at most one value for
  each instance (rules 1 and 4).
- A node proposes only for instances below its chosen watermark + alpha (rule 7). It votes only there, and only after it
  knows all values of the earlier voters (rule 23).
- The leader, the version of the leadership and the length of leases that a node reports are the chosen ones, even after
  the node has restarted or installed a checkpoint (rule 27). The log names a leader that gets new values chosen.
- Two nodes never hold a lease at the same time (rule 21). Each node measures its lease with its own clock. A node that
  holds a lease knows all values that any node knows to be chosen.
- While a node holds a lease, it makes no promise and does not hand over the leadership. Its own readers see a chosen
  instance before the node tells other nodes that the instance is chosen (rule 21).
- A node announces its incarnation, its cluster and the durable position of its log only after they are on its disk
  (rules 2, 10 and 31). A node whose log has a bootstrap record never calls itself empty (rule 9).
- A node that has dropped a group never takes part in it again (rule 35).
- There is only one cluster. A node treats it as bootstrapped only after all first members durably hold the bootstrap record
  (rule 9). A node announces only memberships that were chosen.

All rules about instances, ballots and votes hold for each group separately. A group's first members are those in the first
records of the group.

The checker learns from the simulated disks which data is durable. It does not rely on reports of the nodes. `SafetyChecker.why`
describes the first broken rule.

A node's ``Ledger`` is what the checker knows of its durable state, and ``index`` is its id - 1. An *incarnation* is the
identity of one log of a node. *Alpha* is the number of instances after which a membership change takes effect. Here, an
``Epoch`` is a range of instances with the same voters. _checker.pxd describes the structures and the entry points.
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memset

from paxos.native.protocol._bootstrap cimport STATE_BOOTSTRAPPED
from paxos.native.protocol._codec cimport crc32c
from paxos.native.log._log_format cimport LOG_END_FLAG, RECORD_HEAD_BYTES, log_aligned
from paxos.native.protocol._membership cimport membership_read
from paxos.native.engine._state cimport HostedGroup, group_of
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica, Slot, slot_of
from paxos.native.protocol._types cimport (
    ALPHA, Accept, Accepted, BLOCK_BYTES, Ballot, BootstrapHead, Change, Dropped, FRAME_ACCEPT, FRAME_ACCEPTED,
    FRAME_BOOTSTRAPPED, FRAME_HEARTBEAT, FRAME_HELLO, FRAME_MEMBERS, FRAME_PEER_MESSAGE, FRAME_PREPARE, FRAME_PREVOTE,
    FRAME_PROMISE, FRAME_PROMISE_VALUE, FRAME_REJECT, FRAME_SLEEP, FRAME_STARTS, FRAME_TRANSFER, FRAME_WELCOME, Frame,
    Heartbeat, Hello, Leadership, MEMBER_VOTER, Member, Membership, MembershipRow, Prepare, Promise, RECORD_ACCEPT,
    RECORD_BASE, RECORD_BOOTSTRAP, RECORD_BOOTSTRAPPED, RECORD_DROPPED, RECORD_IDENTITY, RECORD_LEARN, RECORD_PROMISE,
    RECORD_STARTS, RECORD_WATERMARK, RECORD_WRITE, Record, RecordAccept, RecordBase, RecordIdentity, RecordLearn,
    RecordPromise, RecordWrite, Reject, Sleep, Start, VALUE_CHANGE, VALUE_LEADER, Value, ballot_compare, bit, popcount,
    value_ref, value_unref, xalloc,
)
from paxos.testing._array cimport array_reach


cdef void checker_init(SafetyChecker *c, uint32_t nodes, uint32_t voters) noexcept nogil:
    memset(c, 0, sizeof(SafetyChecker))
    c.main = c
    c.nodes = nodes
    c.alpha = ALPHA
    _epoch(c, 0, voters)


cdef SafetyChecker *checker_of(SafetyChecker *main, uint32_t group) noexcept nogil:
    cdef SafetyChecker *c
    if group == 0:
        return main
    main.others = <SafetyChecker **>array_reach(main.others, &main.other_count, group, sizeof(SafetyChecker *))
    if main.others[group] == NULL:
        c = main.others[group] = <SafetyChecker *>xalloc(sizeof(SafetyChecker))
        checker_init(c, main.nodes, 0)
        c.main = main
        c.group = group
    return main.others[group]


cdef void _epoch(SafetyChecker *c, uint64_t first, uint32_t voters) noexcept nogil:
    c.epochs = <Epoch *>array_reach(c.epochs, &c.epoch_count, c.epoch_count, sizeof(Epoch))
    c.epochs[c.epoch_count - 1].first = first
    c.epochs[c.epoch_count - 1].voters = voters


cdef const Epoch *_epoch_of(const SafetyChecker *c, uint64_t instance) noexcept nogil:
    cdef size_t i = c.epoch_count
    while c.epochs[i - 1].first > instance:
        i -= 1
    return &c.epochs[i - 1]


cdef uint32_t checker_voters(const SafetyChecker *c, uint64_t instance) noexcept nogil:
    return _epoch_of(c, instance).voters


cdef inline bint majority(uint32_t voters, uint32_t mask) noexcept nogil:
    return 2 * popcount(voters & mask) > popcount(voters)


cdef void checker_free(SafetyChecker *c) noexcept nogil:
    cdef uint64_t i
    cdef Tally *t
    for i in range(c.other_count):
        if c.others[i] != NULL:
            checker_free(c.others[i])
            free(c.others[i])
    free(c.others)
    for i in range(c.chosen_count):
        value_unref(c.chosen[i].value)
    for i in range(c.tally_count):
        while (t := c.tallies[i]) != NULL:
            c.tallies[i] = t.next
            free(t)
    free(c.tallies)
    free(c.chosen)
    free(c.named)
    free(c.epochs)
    for i in range(c.nodes):
        free(c.ledgers[i].votes)
    memset(c, 0, sizeof(SafetyChecker))


cdef Vote *vote_at(Ledger *l, uint64_t instance) noexcept nogil:
    l.votes = <Vote *>array_reach(l.votes, &l.vote_count, instance, sizeof(Vote))
    return &l.votes[instance]


cdef uint32_t fingerprint(uint32_t kind, const uint8_t *data, size_t size) noexcept nogil:
    return crc32c(kind, data, size)


# ---- the nodes themselves: their incarnations and logs, and the one cluster that they bootstrap ----
# These rules do not depend on a group, so only the checker of the first group checks them.

cdef bint nodes_bootstrapped(const SafetyChecker *c) noexcept nogil:
    """Whether all first members durably hold the bootstrap record."""
    return c.first != 0 and c.first & ~c.recorded == 0


cdef void nodes_identified(SafetyChecker *c, uint32_t index, const RecordIdentity *identity) noexcept nogil:
    """Call this when a node's identity record, which holds its incarnation, becomes durable."""
    cdef Ledger *l = &c.ledgers[index]
    if l.own_hi == identity.inc_hi and l.own_lo == identity.inc_lo:
        l.restart_count = max(l.restart_count, identity.restart_count)
        return
    l.own_hi = identity.inc_hi
    l.own_lo = identity.inc_lo
    l.restart_count = identity.restart_count
    l.durable = l.token_hi = l.token_lo = 0
    if not nodes_bootstrapped(c):
        c.recorded &= ~bit(index)   # the others wait for this node, and may bootstrap another cluster with it


cdef void nodes_bootstrap(SafetyChecker *c, uint32_t index, const BootstrapHead *bootstrap,
                          const uint8_t *members) noexcept nogil:
    """Call this when a node's bootstrap record, which lists the cluster's first members, becomes durable."""
    cdef Ledger *l = &c.ledgers[index]
    cdef Member member
    cdef uint32_t i
    cdef bint begins = c.recorded == 0      # also true if all nodes have lost an earlier bootstrap record
    if begins:
        c.token_hi = bootstrap.token_hi
        c.token_lo = bootstrap.token_lo
        c.first = 0
    elif bootstrap.token_hi != c.token_hi or bootstrap.token_lo != c.token_lo:
        checker_found(c, "a second cluster was bootstrapped (rule 9)", index, 0)
    l.token_hi = bootstrap.token_hi
    l.token_lo = bootstrap.token_lo
    c.recorded |= bit(index)
    for i in range(bootstrap.count):
        memcpy(&member, members + i * sizeof(member), sizeof(member))
        c.first |= bit(member.node - 1)
        if begins:
            c.ledgers[member.node - 1].lost = False     # a log that was lost earlier contained no vote
        if begins or not c.ledgers[member.node - 1].named:
            c.ledgers[member.node - 1].named = True
            c.ledgers[member.node - 1].inc_hi = member.inc_hi
            c.ledgers[member.node - 1].inc_lo = member.inc_lo


cdef void check_starts(SafetyChecker *c, uint32_t index, const uint8_t *rows, size_t count) noexcept nogil:
    """Checks that the restart counts and log positions in a frame are durable. Otherwise a node could restart with a log that
    ends below a position known to others, and would discard that log."""
    cdef const Ledger *l
    cdef Start row
    cdef size_t i
    for i in range(count):
        memcpy(&row, rows + i * sizeof(Start), sizeof(Start))
        if row.node == 0 or row.node > c.nodes:
            continue
        l = &c.ledgers[row.node - 1]
        if row.inc_hi == l.own_hi and row.inc_lo == l.own_lo and (
                row.position > l.durable or row.began > l.durable or row.restart_count > l.restart_count):
            checker_found(c, "a start, or a position in a log, was told before it was durable (rule 31)", index, 0)


cdef void check_members(SafetyChecker *c, uint32_t index, const uint8_t *table, size_t size) noexcept nogil:
    cdef const Ledger *l
    cdef const Member *member
    cdef Membership m
    cdef uint32_t i
    memset(&m, 0, sizeof(m))
    if membership_read(&m, table, size) != 0 or m.version > c.changes:
        checker_found(c, "a node told others of members that were not chosen", index, 0)
        return
    for i in range(m.count if m.version == c.changes else 0):
        member = &m.members[i]
        if member.node == 0 or member.node > c.nodes or (member.inc_hi == 0 and member.inc_lo == 0):
            continue                # apply_membership_change() reports nodes that do not exist; a removed node has no incarnation
        l = &c.ledgers[member.node - 1]
        if member.inc_hi != l.inc_hi or member.inc_lo != l.inc_lo:
            checker_found(c, "a node told others of an incarnation that is not the chosen one (rule 10)", index, 0)


cdef void nodes_introduced(SafetyChecker *c, uint32_t index, const Frame *f, const uint8_t *body) noexcept nogil:
    """Checks what a frame says about its sender and its cluster."""
    cdef const Ledger *l = &c.ledgers[index]
    cdef uint64_t token_lo = f.cluster_token
    cdef bint calls_bootstrapped = f.type >= FRAME_PREVOTE or f.type == FRAME_BOOTSTRAPPED
    cdef Hello hello
    if f.inc_hi != l.own_hi or f.inc_lo != l.own_lo:
        checker_found(c, "an incarnation was used before it was durable (rule 10)", index, 0)
    if f.position > l.durable // BLOCK_BYTES:
        checker_found(c, "a position in a log was told before it was durable (rule 31)", index, 0)
    if f.type == FRAME_HELLO:
        memcpy(&hello, body, sizeof(hello))
        token_lo = hello.token_lo
        calls_bootstrapped = hello.state == STATE_BOOTSTRAPPED
        check_starts(c, index, <const uint8_t *>&hello.own, 1)
        check_starts(c, index, <const uint8_t *>&hello.known, 1)
    elif f.type == FRAME_STARTS:
        check_starts(c, index, body, (f.length - sizeof(Frame)) // sizeof(Start))
    elif f.type == FRAME_WELCOME or f.type == FRAME_MEMBERS:
        calls_bootstrapped = True
        check_members(c, index, body + sizeof(BootstrapHead), f.length - sizeof(Frame) - sizeof(BootstrapHead))
    if token_lo != l.token_lo:
        checker_found(c, "a node with a bootstrap record called itself empty (rule 9)" if token_lo == 0
                    else "a cluster was named before its bootstrap record was durable (rule 9)", index, 0)
    if calls_bootstrapped and not nodes_bootstrapped(c):
        checker_found(c, "a cluster was called bootstrapped before all members held its record (rule 9)", index, 0)


# ---- records that become durable ----

cdef void tally(SafetyChecker *c, uint32_t index, uint64_t instance, const Ballot *ballot, uint32_t crc) noexcept nogil:
    c.tallies = <Tally **>array_reach(c.tallies, &c.tally_count, instance, sizeof(Tally *))
    cdef Tally *t = c.tallies[instance]
    while t != NULL and (t.crc != crc or ballot_compare(&t.ballot, ballot) != 0):
        t = t.next
    if t == NULL:
        t = <Tally *>xalloc(sizeof(Tally))
        t.ballot = ballot[0]
        t.crc, t.nodes, t.next = crc, 0, c.tallies[instance]
        c.tallies[instance] = t
    t.nodes |= bit(index)


cdef void read_first_members(SafetyChecker *c, uint32_t index, const uint8_t *table, size_t size) noexcept nogil:
    """Reads a group's first members from a node's first log record for that group."""
    cdef Membership m
    cdef Ledger *l
    cdef const Ledger *own
    cdef uint32_t i, node, voters = 0
    cdef bint begins = c.changes == 0
    memset(&m, 0, sizeof(m))
    if membership_read(&m, table, size) != 0 or (begins and m.version != 1):
        checker_found(c, "a group began without its first members (rule 7)", index, 0)
        return
    for i in range(m.count if m.version == 1 else 0):
        node = m.members[i].node - 1
        if node >= c.nodes:
            checker_found(c, "a group was made with a member that does not exist", index, 0)
            return
        voters |= bit(node)
        if begins:
            l = &c.ledgers[node]
            own = &c.main.ledgers[node]
            l.named = True
            l.inc_hi = l.gone_hi = m.members[i].inc_hi
            l.inc_lo = l.gone_lo = m.members[i].inc_lo
            # The node may have lost its log after the group was proposed. Then its new incarnation has no vote yet.
            l.lost = own.own_hi != l.inc_hi or own.own_lo != l.inc_lo
    if begins:
        c.changes = 1
        c.epochs[0].voters = voters
        c.alpha = m.alpha if m.alpha else ALPHA
    elif m.alpha != c.alpha % ALPHA:
        checker_found(c, "the alpha of a group has changed (rule 7)", index, 0)
    elif m.version == 1 and voters != c.epochs[0].voters:
        checker_found(c, "two nodes made a group with different members (rule 7)", index, 0)


cdef void record_dropped_groups(SafetyChecker *main, uint32_t index, const uint8_t *rows, size_t count) noexcept nogil:
    cdef Dropped row
    cdef uint32_t id
    cdef size_t i
    for i in range(count):
        memcpy(&row, rows + i * sizeof(row), sizeof(row))
        for id in range(row.first, row.last + 1):
            checker_of(main, id).ledgers[index].dropped = True


cdef void checker_record(SafetyChecker *c, uint32_t index, bint again, const Record *r,
                         const uint8_t *body) noexcept nogil:
    cdef Ledger *l = &c.ledgers[index]
    cdef RecordPromise promise
    cdef RecordAccept accept
    cdef RecordLearn learn
    cdef RecordBase base
    cdef RecordIdentity identity
    cdef BootstrapHead bootstrap
    cdef Vote *v
    cdef uint32_t crc
    if l.dropped and not again:
        checker_found(c, "a node logged something in a group that it had dropped (rule 35)", index, r.instance)
    if r.type == RECORD_IDENTITY:
        memcpy(&identity, body, sizeof(identity))
        nodes_identified(c, index, &identity)
    elif r.type == RECORD_BASE:
        memcpy(&base, body, sizeof(base))
        if c.group:
            read_first_members(c, index, body + sizeof(base), r.size - sizeof(base))
        if ballot_compare(&base.promised, &l.promised) < 0 and not again:
            checker_found(c, "the log would begin with a promise below an earlier one", index, r.instance)
        elif ballot_compare(&base.promised, &l.promised) > 0:
            l.promised = base.promised
        if r.instance > c.chosen_count or (r.instance > 0 and base.chain != c.chosen[r.instance - 1].chain):
            checker_found(c, "the log would begin after values that differ from the chosen ones", index, r.instance)
    elif r.type == RECORD_BOOTSTRAP:
        memcpy(&bootstrap, body, sizeof(bootstrap))
        nodes_bootstrap(c, index, &bootstrap, body + sizeof(bootstrap))
    elif r.type == RECORD_BOOTSTRAPPED and not nodes_bootstrapped(c):
        checker_found(c, "a cluster was called bootstrapped before all members held its record (rule 9)", index, 0)
    elif r.type == RECORD_PROMISE:
        memcpy(&promise, body, sizeof(promise))
        if ballot_compare(&promise.ballot, &l.promised) > 0:
            l.promised = promise.ballot
        elif ballot_compare(&promise.ballot, &l.promised) < 0 and not again:
            checker_found(c, "a ballot was promised below an earlier promise", index, 0)
    elif r.type == RECORD_ACCEPT:
        memcpy(&accept, body, sizeof(accept))
        crc = fingerprint(accept.value.kind, body + sizeof(accept), accept.value.size)
        v = vote_at(l, r.instance)
        if v.there and v.crc == crc and ballot_compare(&accept.ballot, &v.ballot) == 0:
            again = True            # the node has logged its vote again, to delete the segment with the first copy
        if ballot_compare(&accept.ballot, &l.promised) > 0:
            l.promised = accept.ballot
        elif ballot_compare(&accept.ballot, &l.promised) < 0 and not again:
            checker_found(c, "a value was accepted below the promise", index, r.instance)
        if ballot_compare(&accept.ballot, &v.ballot) >= 0:
            v.ballot = accept.ballot
            v.crc, v.there = crc, True
        tally(c, index, r.instance, &accept.ballot, crc)
    elif r.type == RECORD_LEARN:
        memcpy(&learn, body, sizeof(learn))
        v = vote_at(l, r.instance)
        v.crc = fingerprint(learn.value.kind, body + sizeof(learn), learn.value.size)
        v.there = True


cdef void checker_persisted(SafetyChecker *main, uint32_t index, uint64_t position, const uint8_t *data,
                            size_t size) noexcept nogil:
    cdef Ledger *l = &main.ledgers[index]
    cdef bint again = position < l.end
    cdef Record r
    cdef RecordWrite write
    cdef size_t at = 0
    cdef uint64_t end, segment = position >> 32
    cdef uint32_t _
    if size < RECORD_HEAD_BYTES + sizeof(RecordWrite):
        return
    memcpy(&r, data, RECORD_HEAD_BYTES)
    if r.type != RECORD_WRITE or r.size != sizeof(RecordWrite):
        return                      # these bytes are a segment header or zeros, not a write
    memcpy(&write, data + RECORD_HEAD_BYTES, sizeof(write))
    # `instance` is the position of the write. After the last write of a segment, the log continues in the next one.
    end = r.instance + write.length
    if r.flags & LOG_END_FLAG:
        end = (r.instance - <uint32_t>position) // segment * (segment + 1) + BLOCK_BYTES
    at = RECORD_HEAD_BYTES + log_aligned(r.size)
    l.end = max(l.end, position + write.length)
    l.sealed = True
    for _ in range(write.records):
        if at + RECORD_HEAD_BYTES > size:
            return
        memcpy(&r, data + at, RECORD_HEAD_BYTES)
        if at + RECORD_HEAD_BYTES + r.size > size:
            return
        l.sealed = l.sealed and (r.type == RECORD_WATERMARK or r.type == RECORD_STARTS)
        if r.type == RECORD_DROPPED:
            record_dropped_groups(main, index, data + at + RECORD_HEAD_BYTES, r.size // sizeof(Dropped))
        else:
            checker_record(checker_of(main, r.group), index, again, &r, data + at + RECORD_HEAD_BYTES)
        at += RECORD_HEAD_BYTES + log_aligned(r.size)
    l.durable = max(l.durable, end)


cdef void checker_restored(SafetyChecker *main, uint32_t index, const Host *h) noexcept nogil:
    cdef const HostedGroup *g
    cdef uint32_t id
    checker_replica(main, index, h.groups[0].replica)
    for id in range(1, main.other_count):
        if main.others[id] != NULL:
            g = group_of(h, id)
            checker_replica(main.others[id], index, NULL if g == NULL else g.replica)


cdef void checker_replica(SafetyChecker *c, uint32_t index, const Replica *r) noexcept nogil:
    cdef Ledger *l = &c.ledgers[index]
    cdef Slot *s
    cdef uint64_t i
    if l.dropped:
        if r != NULL:
            checker_found(c, "a restart brought a dropped group back (rule 35)", index, 0)
        return
    if r == NULL:
        if l.promised.round != 0:
            checker_found(c, "a restart lost the group" if c.group else "a restart lost the bootstrap record",
                          index, 0)
        return
    if ballot_compare(&r.promised, &l.promised) < 0:
        checker_found(c, "a restart lost a durable promise", index, 0)
    if r.chosen > c.chosen_count or (r.chosen > 0 and r.chain != c.chosen[r.chosen - 1].chain):
        checker_found(c, "a restart brought back values that differ from the chosen ones", index, r.chosen)
    elif r.chosen > 0:
        # The first record of the log may contain a leadership that is newer than the instances below r.chosen.
        l.at = max(r.chosen, r.members.leader_as_of) - 1
        l.ahead = False
        checker_leadership(c, index, r.members.leader, r.members.leadership, r.members.lease)
    for i in range(r.chosen, l.vote_count):
        if l.votes[i].ballot.round == 0:
            continue
        s = slot_of(<Replica *>r, i)
        if s == NULL or ballot_compare(&s.ballot, &l.votes[i].ballot) < 0:
            checker_found(c, "a restart lost a durable acceptance", index, i)
            return
        if (ballot_compare(&s.ballot, &l.votes[i].ballot) == 0
                and fingerprint(s.value.kind, s.value.data, s.value.size) != l.votes[i].crc):
            checker_found(c, "a restart brought back another value than the accepted one", index, i)


# ---- frames that a node sends ----

cdef void check_own_ballot(SafetyChecker *c, uint32_t index, uint32_t run_number, const Ballot *ballot,
                           uint64_t instance) noexcept nogil:
    cdef Ledger *l = &c.ledgers[index]
    cdef int order = ballot_compare(ballot, &l.prepared)
    if ballot_compare(&l.promised, ballot) < 0:
        checker_found(c, "a ballot was sent before it was durable", index, instance)
    if order > 0:
        l.prepared = ballot[0]
        c.ballots += 1
        l.prepared_run = run_number
    elif l.prepared_run != run_number:
        checker_found(c, "a ballot was used again after a restart" if order == 0
                    else "a ballot of an earlier process was used", index, instance)


cdef void accept_sent(SafetyChecker *c, uint32_t index, const Accept *a, Value *value,
                      const uint8_t *rest) noexcept nogil:
    cdef Named *n
    cdef uint32_t crc
    if value != NULL:
        rest = value.data
    crc = fingerprint(a.value.kind, rest, a.value.size)
    c.named = <Named *>array_reach(c.named, &c.named_count, a.instance, sizeof(Named))
    n = &c.named[a.instance]
    if ballot_compare(&a.ballot, &n.ballot) == 0:
        if n.crc != crc:
            checker_found(c, "two values were proposed for one instance under one ballot", index, a.instance)
    elif ballot_compare(&a.ballot, &n.ballot) > 0:
        n.ballot = a.ballot
        n.crc = crc


cdef uint32_t promisers(const SafetyChecker *c, const Ballot *ballot, uint64_t instance) noexcept nogil:
    """Returns a mask of the nodes that have durably promised ``ballot`` or a higher ballot.

    The promise of a lost incarnation counts only for instances below the first instance at which the new incarnation
    votes.
    """
    cdef uint32_t i, mask = 0
    for i in range(c.nodes):
        if ballot_compare(&c.ledgers[i].promised, ballot) >= 0:
            mask |= bit(i)
        elif (ballot_compare(&c.ledgers[i].promised_before, ballot) >= 0
                and (not c.ledgers[i].since or instance < c.ledgers[i].since)):
            mask |= bit(i)
    return mask


cdef void checker_sent(SafetyChecker *main, uint32_t index, uint32_t run_number, const uint8_t *frame, size_t head,
                       Value *value) noexcept nogil:
    cdef const Frame *f = <const Frame *>frame
    cdef SafetyChecker *c = checker_of(main, f.group)
    cdef const uint8_t *body = frame + sizeof(Frame)
    cdef Ledger *l = &c.ledgers[index]
    cdef const Accepted *accepted
    cdef uint64_t i
    nodes_introduced(main, index, f, body)
    if l.dropped and f.type >= FRAME_PREVOTE and f.type != FRAME_PEER_MESSAGE:
        checker_found(c, "a node took part in a group that it had dropped (rule 35)", index, f.chosen)
    if f.chosen > c.chosen_count:
        checker_found(c, "a frame names a chosen watermark above all chosen instances", index, f.chosen)
    if (l.lost and FRAME_PREPARE <= f.type <= FRAME_HEARTBEAT
            and (f.inc_hi != l.inc_hi or f.inc_lo != l.inc_lo or f.chosen < l.since)):
        checker_found(c, "a node that had lost its log voted too early (rule 10)", index, f.chosen)
    # A leader that was removed from the membership sends one last heartbeat to report its watermark. This heartbeat
    # asks for no answer (sent_at is 0), so the leader needs no vote to send it.
    if (FRAME_PREPARE <= f.type <= FRAME_HEARTBEAT and f.type != FRAME_REJECT and f.chosen <= c.chosen_count
            and (f.type != FRAME_HEARTBEAT or (<const Heartbeat *>body).sent_at != 0)
            and not checker_voters(c, f.chosen) & bit(index)):
        checker_found(c, "a node voted at an instance where it has no vote (rules 7 and 10)", index, f.chosen)
    if f.type == FRAME_PROMISE:
        if ballot_compare(&l.promised, &(<const Promise *>body).ballot) < 0:
            checker_found(c, "a promise was sent before it was durable", index, 0)
    elif f.type == FRAME_REJECT:
        if ballot_compare(&l.promised, &(<const Reject *>body).promised) < 0:
            checker_found(c, "a refusal named a promise that was not durable", index, 0)
    elif f.type == FRAME_ACCEPTED:
        accepted = <const Accepted *>body
        for i in range(accepted.first, accepted.last + 1):
            if i >= l.vote_count or ballot_compare(&l.votes[i].ballot, &accepted.ballot) < 0:
                checker_found(c, "an acceptance was sent before it was durable", index, i)
                return
            if i >= f.chosen + c.alpha or f.chosen < _epoch_of(c, i).first:
                checker_found(c, "a node voted before it knew all values of the earlier voters (rule 23)", index, i)
    elif f.type == FRAME_SLEEP:
        check_own_ballot(c, index, run_number, &(<const Sleep *>body).ballot, f.chosen)
    elif f.type == FRAME_PREPARE:
        check_own_ballot(c, index, run_number, &(<const Prepare *>body).ballot, (<const Prepare *>body).first)
    elif f.type == FRAME_ACCEPT:
        check_own_ballot(c, index, run_number, &(<const Accept *>body).ballot, (<const Accept *>body).instance)
        if not majority(checker_voters(c, (<const Accept *>body).instance),
                        promisers(c, &(<const Accept *>body).ballot, (<const Accept *>body).instance)):
            checker_found(c, "a ballot was used without a durable majority of promises", index,
                        (<const Accept *>body).instance)
        accept_sent(c, index, <const Accept *>body, value, body + sizeof(Accept))
        if (<const Accept *>body).instance >= f.chosen + c.alpha:
            checker_found(c, "an instance was proposed beyond alpha", index, (<const Accept *>body).instance)


# ---- chosen values ----

cdef uint32_t nodes_with_value(const SafetyChecker *c, uint64_t instance) noexcept nogil:
    """Returns a mask of the nodes that durably hold the chosen value of an instance."""
    cdef Value *value = c.chosen[instance].value
    cdef uint32_t crc = fingerprint(value.kind, value.data, value.size)
    cdef uint32_t i, mask = 0
    for i in range(c.nodes):
        if (instance < c.ledgers[i].vote_count and c.ledgers[i].votes[instance].there
                and c.ledgers[i].votes[instance].crc == crc):
            mask |= bit(i)
    return mask


cdef bint by_quorum(const SafetyChecker *c, uint64_t instance) noexcept nogil:
    """Whether a majority has durably accepted the chosen value of an instance under one ballot."""
    cdef Value *value = c.chosen[instance].value
    cdef uint32_t crc = fingerprint(value.kind, value.data, value.size)
    cdef const Tally *t = c.tallies[instance] if instance < c.tally_count else NULL
    while t != NULL and (t.crc != crc or not majority(checker_voters(c, instance), t.nodes)):
        t = t.next
    return t != NULL


cdef void apply_membership_change(SafetyChecker *c, uint64_t instance, const Value *value) noexcept nogil:
    """Updates the voters after a membership change was chosen. The ids of simulated nodes are 1, 2, …"""
    cdef Change change
    cdef MembershipRow row
    cdef Ledger *l
    cdef size_t at = sizeof(change)
    cdef const Epoch *now = &c.epochs[c.epoch_count - 1]
    cdef uint32_t voters = 0, _
    cdef bint others = False
    memcpy(&change, value.data, sizeof(change))
    if change.version != c.changes or (now.first and instance <= now.first):
        return
    c.changes += 1
    for _ in range(change.count):
        memcpy(&row, value.data + at, sizeof(row))
        at += sizeof(row) + row.address
        if row.node == 0:
            continue
        if row.node > c.nodes:
            checker_found(c, "a change of the membership names a node that does not exist", 0, instance)
            return
        l = &c.ledgers[row.node - 1]
        if row.role == MEMBER_VOTER:
            voters |= bit(row.node - 1)
            others = others or (l.named and (l.inc_hi != row.inc_hi or l.inc_lo != row.inc_lo))
            # After a node has lost its log, its new incarnation may join as a learner first. Then the membership
            # already contains the new incarnation when the node becomes a voter. A late change may also name a lost one.
            if l.named and (l.inc_hi != row.inc_hi or l.inc_lo != row.inc_lo) or (
                    l.lost and l.since == 0 and (l.gone_hi != row.inc_hi or l.gone_lo != row.inc_lo)
                    and c.main.ledgers[row.node - 1].own_lo == row.inc_lo):
                l.since = instance + c.alpha
        l.named = True
        # A node that was removed has no incarnation in its row. It may still vote until it learns of the removal.
        if row.inc_hi != 0 or row.inc_lo != 0:
            l.inc_hi = row.inc_hi
            l.inc_lo = row.inc_lo
    if others or voters != now.voters:
        _epoch(c, instance + c.alpha, voters)


cdef void compute_leadership(SafetyChecker *c, uint64_t instance, const Value *value) noexcept nogil:
    """Computes the leadership that is in force after an instance."""
    cdef Reign *r = &c.chosen[instance].reign
    cdef Leadership body
    if instance > 0:
        r[0] = c.chosen[instance - 1].reign
    if value.kind != VALUE_LEADER:
        return
    memcpy(&body, value.data, sizeof(body))
    if body.takeover:
        r.version = max(r.version, body.number) + 1
        r.leader = body.node
    else:
        r.lease = body.number
        c.leases = c.leases or body.number != 0
        if c.leases and c.group != 0:
            c.main.leases = True


cdef void checker_leadership(SafetyChecker *c, uint32_t index, uint32_t leader, uint64_t version,
                             uint64_t lease) noexcept nogil:
    cdef uint64_t at = c.ledgers[index].at
    cdef const Reign *r
    if at >= c.chosen_count:
        return                      # an earlier check has already reported this instance
    r = &c.chosen[at].reign
    while (c.ledgers[index].ahead and at + 1 < c.chosen_count
            and (r.version != version or r.leader != leader or r.lease != lease)):
        at += 1
        r = &c.chosen[at].reign
    if r.version != version or r.leader != leader:
        checker_found(c, "the version of the leadership, or its leader, is not the chosen one", index, at)
    elif r.lease != lease:
        checker_found(c, "the length of leases is not the chosen one", index, at)


cdef void checker_chosen(SafetyChecker *c, uint32_t index, const Replica *r, uint64_t instance, uint32_t chain,
                         Value *value) noexcept nogil:
    cdef Value *known
    c.ledgers[index].at = instance
    c.ledgers[index].ahead = False
    if instance < c.chosen_count and c.chosen[instance].value != NULL:      # an initial checkpoint leaves a gap
        known = c.chosen[instance].value
        if (known.size != value.size or known.kind != value.kind or known.count != value.count
                or memcmp(known.data, value.data, value.size) != 0):
            checker_found(c, "two nodes treat different values as chosen", index, instance)
        elif c.chosen[instance].chain != chain:
            checker_found(c, "two nodes have different chain checksums after one instance", index, instance)
        return
    if instance > c.chosen_count:
        checker_found(c, "an instance was treated as chosen before an earlier one", index, instance)
        return
    c.chosen = <Chosen *>array_reach(c.chosen, &c.chosen_count, instance, sizeof(Chosen))
    c.chosen[instance].value = value_ref(value)
    c.chosen[instance].chain = chain
    compute_leadership(c, instance, value)
    if value.kind == VALUE_CHANGE:
        apply_membership_change(c, instance, value)
    if not by_quorum(c, instance):
        checker_found(c, "a value without a durable majority under one ballot was treated as chosen", index, instance)
    if r.role == ROLE_LEADER and instance > r.takeover_end and c.chosen[instance].reign.leader != index + 1:
        checker_found(c, "a leader has got a new value chosen, but the log names another leader (rule 27)",
                      index, instance)


# ---- leases (rule 21) ----

cdef bint _chosen_from(const SafetyChecker *c, uint64_t first) noexcept nogil:
    """Returns whether a value is chosen at `first` or later. The gap below an initial checkpoint has no values (rule 73)."""
    return first < c.chosen_count and (c.chosen[first].value != NULL or c.chosen[c.chosen_count - 1].value != NULL)


cdef void checker_lease(SafetyChecker *c, uint32_t index, uint64_t visible, bint second) noexcept nogil:
    if second:
        checker_found(c, "two nodes hold a lease at the same time (rule 21)", index, 0)
    elif _chosen_from(c, visible):
        checker_found(c, "a node holds a lease, but does not know all chosen values (rule 21)", index, visible)


cdef void checker_sent_under_lease(SafetyChecker *c, uint32_t index, uint64_t visible,
                                   const Frame *frame) noexcept nogil:
    if frame.type == FRAME_PROMISE or frame.type == FRAME_PROMISE_VALUE or frame.type == FRAME_TRANSFER:
        checker_found(c, "a node made a promise or handed over before it gave up its lease (rule 21)",
                      index, frame.chosen)
    elif frame.chosen > visible:
        checker_found(c, "a node told others of an instance before its own readers could see it (rule 21)",
                      index, frame.chosen)


# ---- lost logs and checkpoints ----

cdef void checker_lost(SafetyChecker *main, uint32_t index, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef uint32_t id
    record_lost_log(main, index, inc_hi, inc_lo)
    for id in range(1, main.other_count):
        if main.others[id] != NULL:
            record_lost_log(main.others[id], index, inc_hi, inc_lo)


cdef void record_lost_log(SafetyChecker *c, uint32_t index, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef Ledger *l = &c.ledgers[index]
    cdef uint64_t i
    l.dropped = False               # the new incarnation knows nothing of the drop, but it has no vote either
    l.lost = True
    l.gone_hi = inc_hi
    l.gone_lo = inc_lo
    if ballot_compare(&l.promised, &l.promised_before) > 0:
        l.promised_before = l.promised
    memset(&l.promised, 0, sizeof(Ballot))
    memset(&l.prepared, 0, sizeof(Ballot))
    l.end = 0
    l.since = 0
    # The acceptances of the lost incarnation still count, because values may have been chosen with them. But the new
    # incarnation does not have to remember them.
    for i in range(l.vote_count):
        memset(&l.votes[i].ballot, 0, sizeof(Ballot))


cdef void checker_installed(SafetyChecker *c, uint32_t index, uint64_t instance, uint32_t chain) noexcept nogil:
    if c.group and instance > c.chosen_count and chain == 0x5EED5EED:
        # The first node installs an initial checkpoint (rule 73). The numbers match node/cluster/group_restorer.py.
        c.chosen = <Chosen *>array_reach(c.chosen, &c.chosen_count, instance - 1, sizeof(Chosen))
        c.chosen[instance - 1].chain = chain
        c.chosen[instance - 1].reign.version = instance
    if instance > c.chosen_count or chain != c.chosen[instance - 1].chain:
        checker_found(c, "an installed checkpoint differs from the chosen values", index, instance)
    c.ledgers[index].at = instance - 1
    c.ledgers[index].ahead = True


cdef void checker_acknowledged(SafetyChecker *c, uint64_t instance) noexcept nogil:
    if instance >= c.chosen_count:
        checker_found(c, "a proposal was acknowledged at an instance that no node knows to be chosen", 0, instance)
    elif not majority(checker_voters(c, instance), nodes_with_value(c, instance)):
        checker_found(c, "a proposal was acknowledged before a majority held it durably", 0, instance)
