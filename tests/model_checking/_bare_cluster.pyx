# cython: language_level=3
"""Bare cores with a disk and a network in memory. Nothing happens by itself: each public method is one move of a schedule.

The safety checker checks each durable record, each frame, each chosen value, each lease and each restart. This module
adds what callers see, because it stands in for them: the outcomes of their proposals, and the indexes of their reads.
It also checks what later steps rely on: the votes and voters in the memory of a node, its notices, and the grants and
shares of a lease. So a fault shows at once, and the search need not find the way to its consequences.

A move that is not possible does nothing. So any part of a schedule can be played, and a failure can shrink.
_bare_cluster.pyi describes the moves.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos._core cimport (
    replica_allow_leading, replica_base, replica_base_again, replica_change, replica_durable, replica_free, replica_install,
    replica_lease, replica_members, replica_new, replica_peer, replica_pump, replica_read, replica_receive, replica_replace,
    replica_restore, replica_restore_base, replica_seal, replica_start, replica_submit, replica_tick, replica_transfer,
)
from paxos.native.protocol._codec cimport crc32c, out_clear, value_head
from paxos.native.protocol._leadership cimport leadership_lease
from paxos.native.protocol._lease_shares cimport is_shared, shares_lease
from paxos.native.protocol._links cimport LinkState
from paxos.native.protocol._membership cimport (
    membership_derive, membership_first, membership_has, membership_index, membership_remove, votes,
)
from paxos.native.protocol._replica cimport (
    Asked, CHUNK_FORWARDED, Options, Pending, ROLE_LEADER, ROLE_PREPARING, ROLE_PRE_CANDIDATE, Replica, Slot, frame_begin, frame_end,
    pending_at, slot_of,
)
from paxos.native.protocol._sleep cimport sleep_end
from paxos.native.protocol._types cimport (
    ALPHA, Accept, Ballot, BootstrapHead, ChunkHead, EFFECT_CHOSEN, EFFECT_DIVERGED, EFFECT_INSTALLED, EFFECT_LEADERSHIP,
    EFFECT_LOG, EFFECT_READ, EFFECT_READ_INDEX, EFFECT_REQUEST, EFFECT_SEND, EFFECT_SETTLED, Effect, FRAME_ACCEPT, FRAME_ACCEPTED,
    FRAME_ASK_SHARE, FRAME_FORWARD, FRAME_FORWARD_REFUSED, FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY, FRAME_LEARN, FRAME_LEARNED,
    FRAME_PREPARE, FRAME_PREVOTE_REPLY, FRAME_PROMISE, FRAME_PROMISE_VALUE, FRAME_READ_INDEX, FRAME_READ_INDEX_REPLY,
    FRAME_REJECT, FRAME_SHARE, FRAME_TRANSFER, Frame, Heartbeat, LEASE_SHARED, Learned, MEMBER_LEARNER, MEMBER_OBSERVER,
    MEMBER_VOTER, Member, Membership, NO_ROW, PrevoteReply, RECEIPT_KIND, RECORD_ACCEPT, RECORD_BASE, RECORD_BOOTSTRAP,
    RECORD_IDENTITY, RECORD_LEARN, REQUEST_ID, ReadIndex, Receipt, Record, RecordIdentity, SETTLE_UNKNOWN, VALUE_BATCH,
    VALUE_CHANGE, Value, ValueHead, WRITE_SETS_ID, ballot_compare, bit, incarnation_tag_of, is_quorum, value_new, voters_at,
)
from paxos.testing cimport _world
from paxos.testing._array cimport array_reach
from paxos.testing._checker cimport (
    Ledger, SafetyChecker, Tally, Vote, checker_chosen, checker_found, checker_free, checker_init, checker_installed,
    checker_leadership, checker_lease, checker_lost, checker_of, checker_record, checker_replica, checker_sent,
    checker_sent_under_lease, checker_voters,
)
from model_checking._rare_states cimport rare_effect, rare_frame, rare_recent, rare_start

cdef enum:
    MOST_NODES = 9                  # a move names each node by one digit
    CLUSTER_TOKEN = 1
    MS = 1000000
    DRIFT_DIVISOR = 150             # a clock is fast or slow by this part, which is just within the bound of rule 21
    MOST_FRAMES = 400               # a talk ends after this many frames, even if the nodes are not quiet

FRAMES = {
    "prepare": FRAME_PREPARE, "report": FRAME_PROMISE_VALUE, "promise": FRAME_PROMISE, "reject": FRAME_REJECT,
    "accept": FRAME_ACCEPT, "accepted": FRAME_ACCEPTED, "heartbeat": FRAME_HEARTBEAT, "reply": FRAME_HEARTBEAT_REPLY,
    "learn": FRAME_LEARN, "learned": FRAME_LEARNED, "forward": FRAME_FORWARD, "refusal": FRAME_FORWARD_REFUSED,
    "question": FRAME_READ_INDEX, "index": FRAME_READ_INDEX_REPLY, "transfer": FRAME_TRANSFER,
    "ask_share": FRAME_ASK_SHARE, "share": FRAME_SHARE,
}


cdef uint32_t _mask(str ids, size_t nodes) except? 0:
    """Returns a mask with bit id - 1 for each digit."""
    cdef uint32_t mask = 0
    cdef Py_UCS4 digit
    for digit in ids:
        if not ord("1") <= <size_t>digit <= ord("0") + nodes:
            raise ValueError(f"there is no node {digit}")
        mask |= bit(<uint32_t>digit - ord("1"))
    return mask


cdef uint64_t _types(str names) except? 0:
    """Returns a mask with the types of the frames in a list such as "accept,learn"."""
    cdef uint64_t mask = 0
    for name in names.split(",") if names else ():
        mask |= <uint64_t>1 << <int>FRAMES[name]
    return mask


cdef str _ids(const Membership *m, uint32_t rows):
    return "".join(sorted([str(m.members[i].node) for i in range(m.count) if rows & bit(i) and m.members[i].node]))


cdef inline tuple _chunk_name(const ChunkHead *head):
    return head.origin, head.incarnation_tag, head.restart_count, head.seq


cdef inline uint32_t _fingerprint(const Value *value) noexcept:
    """The checksum by which the checker knows the value of a vote."""
    return crc32c(value.kind, value.data, value.size)


cdef class Letter:
    """One frame from one node to another."""
    cdef Node sender
    cdef uint32_t receiver          # an id, because the frame reaches the incarnation that is present when it arrives
    cdef bytes data
    cdef uint64_t after             # the record of the sender that it waits for

    cdef inline const Frame *frame(self):
        return <const Frame *><const char *>self.data


cdef class Written:
    """One record of a log."""
    cdef Record head
    cdef bytes body


cdef class Node:
    cdef readonly uint32_t id
    cdef readonly bint slow
    cdef Replica *core
    cdef uint32_t losses            # of its disk
    cdef uint32_t starts            # on its present disk
    cdef int drift                  # -1: its clock is slow; 1: it is fast
    cdef int64_t set_back           # its clock, by all its restarts
    cdef list disk                  # the durable records
    cdef list unsynced
    cdef list held                  # the letters that wait for records
    cdef list floors                # for each read since the start: the instances that were chosen when it arrived
    cdef list receipts              # of the requests that the node has got, and has not answered
    cdef int64_t lease_until        # as leader
    cdef int64_t share_until        # as another voter
    cdef uint64_t need              # of its share
    cdef int64_t paused_at          # the reading of its clock that its steps use; 0: the present one
    cdef readonly uint64_t checkpoint
    cdef Membership checkpoint_members
    cdef readonly bint superseded   # a newer incarnation of the node has started
    cdef Ledger ledger              # if `superseded`: what the checker knows of its disk

    def __dealloc__(self):
        replica_free(self.core)
        free(self.ledger.votes)

    cdef inline uint64_t incarnation(self):
        return self.id + 100 * self.losses

    @property
    def leads(self):
        return self.core.role == ROLE_LEADER

    @property
    def stands(self):
        return self.core.role == ROLE_PREPARING

    @property
    def established(self):
        return self.core.role == ROLE_LEADER and self.core.leader_settled

    @property
    def extending(self):
        return self.core.extending

    @property
    def votes(self):
        return votes(self.core)

    @property
    def asleep(self):
        return self.core.asleep

    @property
    def leader(self):
        return self.core.leader

    @property
    def ballot(self):
        return self.core.ballot.round, self.core.ballot.node

    @property
    def promised(self):
        return self.core.promised.round, self.core.promised.node

    @property
    def chosen(self):
        return self.core.chosen

    @property
    def open(self):
        return self.core.next_instance - self.core.chosen if self.core.role == ROLE_LEADER else 0

    @property
    def taking_over(self):
        return self.core.role == ROLE_LEADER and self.core.chosen <= self.core.takeover_end

    @property
    def takes_over_far(self):
        return self.core.role == ROLE_LEADER and self.core.takeover_end > self.core.chosen + self.core.alpha

    @property
    def open_votes(self):
        cdef const Slot *s
        cdef uint64_t i
        cdef list kinds = []
        for i in range(self.core.chosen, self.core.chosen + self.core.alpha):
            s = slot_of(self.core, i)
            if s != NULL and s.value != NULL:
                kinds.append((i, s.value.kind == VALUE_CHANGE, (s.ballot.round, s.ballot.node)))
        return kinds

    @property
    def version(self):
        return self.core.members.version

    @property
    def changing(self):
        return self.core.chosen < self.core.members.in_force

    @property
    def voters(self):
        return _ids(&self.core.members, voters_at(&self.core.members, self.core.chosen))

    @property
    def newest_voters(self):
        return _ids(&self.core.members, self.core.members.voters)

    @property
    def members(self):
        return _ids(&self.core.members, self.core.members.present)

    @property
    def has_leases(self):
        return self.core.members.lease != 0

    @property
    def shares_leases(self):
        return is_shared(self.core)

    @property
    def awaits_holders(self):
        cdef const Slot *s = slot_of(self.core, self.core.chosen)
        return s != NULL and s.chosen

    @property
    def paused(self):
        return self.paused_at != 0

    @property
    def bound_until(self):
        return self.core.grant_until if self.core.granting == 0 else self.core.granting + <int64_t>self.core.grant_lease

    @property
    def reading(self):
        return self.core.read_token != 0

    @property
    def requests(self):
        return len(self.receipts)

    @property
    def proposals(self):
        return self.core.pending_end - 1

    @property
    def reads(self):
        return len(self.floors)

    @property
    def queues(self):
        return self.core.queue_head != NULL

    @property
    def unsynced_records(self):
        return len(self.unsynced)

    @property
    def forwarded_to(self):
        cdef uint64_t seq
        cdef const Pending *p
        for seq in range(self.core.pending_first, self.core.pending_end):
            p = pending_at(self.core, seq)
            if p != NULL and p.state == CHUNK_FORWARDED:
                return p.ballot.round, p.ballot.node
        return None

    @property
    def admitted_since_forward(self):
        cdef uint64_t seq
        cdef const Pending *p
        for seq in range(self.core.pending_first, self.core.pending_end):
            p = pending_at(self.core, seq)
            if p != NULL and p.state == CHUNK_FORWARDED:
                return p.earliest + self.core.alpha <= self.core.members.since[self.core.self]
        return False

    @property
    def gave_up_lease(self):
        return self.core.role == ROLE_LEADER and self.core.told

    def admitted_above(self, Node other):
        cdef uint32_t row = membership_index(&self.core.members, other.id)
        return row != NO_ROW and other.core.chosen + self.core.alpha <= self.core.members.since[row]

    def knows(self, Node other):
        return membership_has(&self.core.members, other.id, other.incarnation(), other.incarnation())


cdef class BareCluster:
    cdef readonly list nodes
    cdef readonly list absent
    cdef list running               # the present and the absent incarnations
    cdef readonly uint64_t steps
    cdef SafetyChecker main
    cdef SafetyChecker *checker     # that of the group
    cdef Options options
    cdef Membership first
    cdef LinkState links[32]
    cdef int64_t now
    cdef list wire                  # the letters in flight, the oldest first
    cdef list sent                  # all letters that have left their nodes
    cdef set chosen_chunks
    cdef set refused_chunks
    cdef uint64_t portion           # a node answers a LEARN with at most this many values

    def __cinit__(self, *, uint32_t nodes=3, str voters="123", uint32_t alpha=2, uint32_t window=8, bint named=False,
                  bint far=False, bint small_queue=False, str slow_clocks=""):
        cdef Node n
        cdef uint32_t i
        if not (voters and nodes <= MOST_NODES and 0 < alpha < ALPHA and 0 < window <= ALPHA):
            raise ValueError(f"a cluster has a voter, at most {MOST_NODES} nodes, and a window and an alpha from 1 to {ALPHA - 1}")
        cdef uint32_t first_voters = _mask(voters, nodes), slow = _mask(slow_clocks, nodes)
        checker_init(&self.main, nodes, first_voters)
        self.main.alpha = alpha
        self.checker = checker_of(&self.main, named)
        self.options.group, self.options.window, self.options.priority = named, window, 1
        self.options.batch_bytes, self.options.batch_values, self.options.queue_bytes = 1 << 20, 4, 1 if small_queue else 1 << 20
        self.options.heartbeat, self.options.resend = 50 * MS, 100 * MS
        self.options.election_min, self.options.election_max = 300 * MS, 600 * MS
        for i in range(32):
            self.links[i].round_trip = 2 * MS if far else 0
        self.now, self.portion = 1000 * MS, MOST_FRAMES
        self.wire, self.sent, self.chosen_chunks, self.refused_chunks = [], [], set(), set()
        self.nodes, self.absent = [Node() for _ in range(nodes)], []
        self.running = self.nodes.copy()
        for i, n in enumerate(self.nodes):
            n.id, n.disk = i + 1, []
            n.drift = 0 if not slow_clocks else -1 if slow & bit(i) else 1
            # As in production, a named group begins with its voters alone.
            if first_voters & bit(i) or not named:
                role = MEMBER_VOTER if first_voters & bit(i) else MEMBER_OBSERVER
                self.first.members[self.first.count] = Member(n.id, role, n.incarnation(), n.incarnation())
                self.first.count += 1
        self.first.alpha, self.first.version = alpha, named
        membership_first(&self.first)
        for n in self.nodes:
            self._identify(n, True)
        for n in self.nodes:
            self._start(n)
        rare_recent()

    def __dealloc__(self):
        checker_free(&self.main)

    # ---- what the search sees

    @property
    def violation(self):
        return self.main.why.decode() if self.main.failed else None

    @property
    def chosen(self):
        return self.checker.chosen_count

    def holds_lease(self, Node n):
        return self._clock(n) < n.lease_until

    cpdef bint holds_share(self, Node n):
        return self._clock(n) < n.share_until

    cpdef bint is_bound(self, Node n):
        return self._clock(n) < n.core.grant_until or n.core.granting != 0

    def is_deposed(self, Node n):
        cdef const Membership *m = &n.core.members
        cdef uint32_t row, willing = 0
        for row in range(m.count):
            if m.members[row].node and ballot_compare(&self._node(m.members[row].node).core.promised, &n.core.ballot) <= 0:
                willing |= bit(row)
        return not is_quorum(m, n.core.chosen, willing)

    def has_lost(self, Node n, uint64_t instance):
        cdef const Slot *s = slot_of(n.core, instance)
        if s == NULL or s.value == NULL or instance >= self.checker.chosen_count:
            return False
        return _fingerprint(s.value) != _fingerprint(self.checker.chosen[instance].value)

    def recent_states(self):
        return rare_recent()

    # ---- the host

    cdef inline Node _node(self, uint32_t id):
        if not 0 < id <= len(self.nodes):
            raise ValueError(f"there is no node {id}")
        return <Node>self.nodes[id - 1]

    cdef Node _absent(self, uint32_t id):
        """Returns the other incarnation of a node, or None if only one runs."""
        cdef Node n
        for n in self.absent:
            if n.id == id:
                return n
        return None

    cdef Node _newest(self, uint32_t id):
        cdef Node n = self._node(id)
        return self._absent(id) if n.superseded else n

    cdef _exchange(self, Node n):
        """The checker knows only the newest disk of each node. Call this before and after it checks a superseded incarnation."""
        cdef Ledger *l = &self.checker.ledgers[n.id - 1]
        cdef Ledger *own = &self.main.ledgers[n.id - 1]
        cdef Ledger *old = &n.ledger
        if not n.superseded:
            return
        l.promised, old.promised = old.promised, l.promised
        l.prepared, old.prepared = old.prepared, l.prepared
        l.prepared_run, old.prepared_run = old.prepared_run, l.prepared_run
        l.at, old.at = old.at, l.at
        l.ahead, old.ahead = old.ahead, l.ahead
        l.votes, old.votes = old.votes, l.votes
        l.vote_count, old.vote_count = old.vote_count, l.vote_count
        own.own_hi, old.own_hi = old.own_hi, own.own_hi
        own.own_lo, old.own_lo = old.own_lo, own.own_lo

    cdef inline int64_t _clock(self, Node n):
        return self.now + n.drift * (self.now // DRIFT_DIVISOR) - n.set_back

    cdef inline int64_t _reading(self, Node n):
        return n.paused_at or self._clock(n)

    cdef _identify(self, Node n, bint bootstraps):
        """Shows the checker the records with which an engine begins a log: the incarnation, and the bootstrap."""
        cdef RecordIdentity identity = RecordIdentity(n.incarnation(), n.incarnation(), n.id, 0)
        cdef BootstrapHead fixed = BootstrapHead(0, CLUSTER_TOKEN, self.first.alpha,
                                                 self.first.count if bootstraps else 0)
        cdef bytes bootstrap = ((<char *>&fixed)[:sizeof(BootstrapHead)]
                                + (<char *>self.first.members)[:fixed.count * sizeof(Member)])
        cdef Record head
        memset(&head, 0, sizeof(Record))
        head.type = RECORD_IDENTITY
        checker_record(&self.main, n.id - 1, False, &head, <const uint8_t *>&identity)
        head.type = RECORD_BOOTSTRAP
        checker_record(&self.main, n.id - 1, False, &head, <const uint8_t *><const char *>bootstrap)

    cdef _start(self, Node n):
        cdef Written w
        cdef Written base = _prune(n.disk)
        cdef int result = 0
        replica_free(n.core)
        n.starts += 1
        n.slow, n.lease_until, n.unsynced, n.held, n.floors, n.receipts = False, 0, [], [], [], []
        n.share_until = n.paused_at = 0
        self.options.node = n.id
        n.core = replica_new(&self.options, &self.first, CLUSTER_TOKEN, n.incarnation(), n.incarnation(), n.starts, n.id)
        n.core.links = self.links
        if base is not None:
            result = replica_restore_base(n.core, base.head.instance, <const uint8_t *><const char *>base.body, base.head.size)
        for w in n.disk:
            if result == 0:
                result = replica_restore(n.core, w.head.type, w.head.instance, <const uint8_t *><const char *>w.body, w.head.size)
        out_clear(&n.core.out)
        if result != 0:
            checker_found(self.checker, "a node cannot restore its own log (rule 14)", n.id - 1, n.core.chosen)
        self._exchange(n)
        checker_replica(self.checker, n.id - 1, n.core)
        self._exchange(n)
        rare_start(n.core)
        if base is None and self.options.group != 0:
            replica_base_again(n.core, self._reading(n))
        replica_start(n.core, self._reading(n))
        self._finish(n)

    cdef _finish(self, Node n):
        """Ends a step as a round of the engine does: it executes the effects, pumps, and writes the log."""
        cdef Node each
        while not self.main.failed:
            self._execute(n)
            replica_pump(n.core, self._reading(n))
            self._execute(n)
            if n.slow or not n.unsynced:
                break
            self._sync(n, len(n.unsynced))
        self._check_votes(n)
        self._check_voters(n)
        for each in self.running:
            if self._clock(each) < each.lease_until:
                self._check_grants(each)

    cdef _sync(self, Node n, uint32_t count):
        cdef uint64_t durable = n.core.durable + count
        cdef Letter letter
        cdef list held = n.held
        self._persist(n, count)
        n.held = []
        for letter in held:
            if letter.after <= durable:
                self._send(letter)
            else:
                n.held.append(letter)
        replica_durable(n.core, self._reading(n), durable)

    cdef _persist(self, Node n, uint32_t count):
        cdef Written w
        cdef Ledger *l = &self.checker.ledgers[n.id - 1]
        self._exchange(n)
        for w in n.unsynced[:count]:
            checker_record(self.checker, n.id - 1, False, &w.head, <const uint8_t *><const char *>w.body)
            n.disk.append(w)
        self._exchange(n)
        del n.unsynced[:count]
        # The promises of a superseded incarnation count until its successor votes (rule 8).
        if n.superseded and ballot_compare(&n.ledger.promised, &l.promised_before) > 0:
            l.promised_before = n.ledger.promised

    cdef _send(self, Letter letter):
        cdef Node n = letter.sender
        cdef Ledger *l = &self.checker.ledgers[n.id - 1]
        cdef const Frame *frame = letter.frame()
        cdef bint lost = l.lost
        l.lost = lost and not n.superseded      # a superseded incarnation still has its log, so it need not wait with its votes
        self._exchange(n)
        checker_sent(&self.main, n.id - 1, n.starts + 1000 * n.losses, <const uint8_t *>frame, len(letter.data), NULL)
        self._exchange(n)
        l.lost = lost
        if self._clock(n) < n.lease_until:
            checker_sent_under_lease(self.checker, n.id - 1, n.core.chosen, frame)
        if frame.type == FRAME_ACCEPT:
            self._check_notice(n, <const Ballot *>(frame + 1), (<const Accept *>(frame + 1)).own_from, frame.chosen)
        elif frame.type == FRAME_HEARTBEAT:
            self._check_notice(n, <const Ballot *>(frame + 1), (<const Heartbeat *>(frame + 1)).own_from, frame.chosen)
        self.wire.append(letter)
        self.sent.append(letter)

    cdef _execute(self, Node n):
        cdef Replica *r = n.core
        cdef size_t i = 0
        cdef bint leased = False
        cdef Node each
        self.steps += 1
        if r.broken != NULL and not _world.invariants_ignored:
            checker_found(self.checker, b"the invariant %s is broken" % <bytes>r.broken, n.id - 1, r.chosen)
        n.lease_until = leadership_lease(r)
        n.share_until = shares_lease(r, &n.need) if r.role != ROLE_LEADER else 0
        while i < r.out.count and not self.main.failed:     # the answer to a LEARN adds an effect
            rare_effect(r, &r.out.effects[i])
            self._effect(n, r.out.effects[i])
            i += 1
        out_clear(&r.out)
        for each in self.running:
            if self._clock(each) < each.lease_until:
                checker_lease(self.checker, each.id - 1, each.core.chosen, leased)
                leased = True
            if self.holds_share(each):
                self._check_share(each)

    cdef _check_share(self, Node holder):
        """A holder's readers must see each chosen value: below its watermark, or in a slot below its `need`."""
        cdef uint64_t i
        if holder.need < self.checker.chosen_count:
            checker_found(self.checker, "a voter has a share of the lease, but lacks a chosen value (rule 96)",
                          holder.id - 1, holder.need)
        for i in range(holder.core.chosen, holder.need):
            if self.has_lost(holder, i):
                checker_found(self.checker, "a voter has a share of the lease, but another value than the chosen one (rule 96)",
                              holder.id - 1, i)

    cdef _check_grants(self, Node holder):
        """While a node holds a lease, the voters that are free must be too few to elect another leader."""
        cdef const Membership *m = &holder.core.members
        cdef uint32_t row, free_rows = 0
        cdef Node n
        for n in self.running:
            row = membership_index(m, n.id)
            if n is not holder and row != NO_ROW and m.members[row].inc_lo == n.incarnation() and not self.is_bound(n):
                free_rows |= bit(row)
        if is_quorum(m, holder.core.chosen, free_rows):
            checker_found(self.checker, "a node holds a lease, but a majority is free to elect another leader (rule 21)",
                          holder.id - 1, holder.core.chosen)

    cdef _check_notice(self, Node n, const Ballot *ballot, uint64_t first, uint64_t end):
        """A notice says that the votes under its ballot are for the chosen values, at the instances from `first` to `end` - 1."""
        cdef const Tally *t
        cdef uint64_t i
        for i in range(first, min(end, self.checker.chosen_count, self.checker.tally_count)):
            t = self.checker.tallies[i]
            while t != NULL:
                if ballot_compare(&t.ballot, ballot) == 0 and t.crc != _fingerprint(self.checker.chosen[i].value):
                    checker_found(self.checker, "a notice covers a vote for a value that was not chosen (rule 5)", n.id - 1, i)
                t = t.next

    cdef _check_votes(self, Node n):
        """A node must hold its durable promise, and each durable vote above its watermark. The next Prepare may ask for them."""
        cdef const Ledger *l = &n.ledger if n.superseded else &self.checker.ledgers[n.id - 1]
        cdef const Slot *s
        cdef uint64_t i
        cdef int order
        if ballot_compare(&n.core.promised, &l.promised) < 0:
            checker_found(self.checker, "a node has forgotten a durable promise (rule 1)", n.id - 1, n.core.chosen)
        for i in range(n.core.chosen, l.vote_count):
            if l.votes[i].ballot.round == 0:
                continue
            s = slot_of(n.core, i)
            order = -1 if s == NULL or s.value == NULL else ballot_compare(&s.ballot, &l.votes[i].ballot)
            if order < 0 or (order == 0 and _fingerprint(s.value) != l.votes[i].crc):
                checker_found(self.checker, "a node has forgotten a durable vote (rules 4 and 15)", n.id - 1, i)

    cdef _check_voters(self, Node n):
        """A node must know the voters of its next alpha instances, unless its table is from above its watermark."""
        cdef const Membership *m = &n.core.members
        cdef uint32_t row, voters
        cdef uint64_t i
        if n.core.chosen < m.as_of or self.checker.changes < self.first.version:    # a named group begins with its first record
            return
        if m.version > self.checker.changes:
            checker_found(self.checker, "a node has a membership that was not chosen (rule 7)", n.id - 1, n.core.chosen)
        for i in range(n.core.chosen, n.core.chosen + self.checker.alpha):
            voters = 0
            for row in range(m.count):
                if voters_at(m, i) & bit(row) and m.members[row].node != 0:
                    voters |= bit(m.members[row].node - 1)
            if voters != checker_voters(self.checker, i):
                checker_found(self.checker, "a node has other voters than the chosen ones (rule 7)", n.id - 1, i)

    cdef _effect(self, Node n, Effect e):
        cdef Replica *r = n.core
        cdef uint32_t index = n.id - 1
        if e.type == EFFECT_SEND:
            self._address(n, &e)
        elif e.type == EFFECT_LOG:
            n.unsynced.append(_written(r, &e))
        elif e.type == EFFECT_CHOSEN:
            if e.instance == self.checker.chosen_count and e.value.kind == VALUE_BATCH:
                self._note_chunks(index, e.instance, e.value)
            self._check_successes(n, e.instance)
            self._exchange(n)
            checker_chosen(self.checker, index, r, e.instance, <uint32_t>e.after, e.value)
            self._exchange(n)
        elif e.type == EFFECT_READ:
            self._serve(n, e.peers, e.instance, min(e.end, e.instance + self.portion))
        elif e.type == EFFECT_SETTLED and e.code != SETTLE_UNKNOWN:
            name = n.id, incarnation_tag_of(r.inc_lo), r.restart_count, e.instance
            self.refused_chunks.add(name)
            if name in self.chosen_chunks:
                checker_found(self.checker, "a proposal was refused after it was chosen (rule 18)", index, r.chosen)
        elif e.type == EFFECT_READ_INDEX:
            if not 0 < e.after <= len(n.floors) or e.instance < n.floors[e.after - 1]:
                checker_found(self.checker, "a read misses a value that was chosen before it arrived (rule 20)",
                              index, e.instance)
        elif e.type == EFFECT_REQUEST:
            n.receipts.append(_receipt(e.value, e.end))
        elif e.type == EFFECT_INSTALLED:
            self._exchange(n)
            checker_installed(self.checker, index, e.instance, <uint32_t>e.after)
            self._exchange(n)
        elif e.type == EFFECT_LEADERSHIP:
            self._exchange(n)
            checker_leadership(self.checker, index, e.code, e.instance, e.end)
            self._exchange(n)
        elif e.type == EFFECT_DIVERGED:
            checker_found(self.checker, "a node finds that its values differ from those of another (rule 19)",
                          index, e.instance)

    cdef _address(self, Node n, const Effect *e):
        cdef bytes data = _bytes(n.core, e)
        cdef Letter letter
        cdef uint32_t row
        for row in range(n.core.members.count):
            if e.peers & bit(row) and n.core.members.members[row].node != 0:
                letter = Letter.__new__(Letter)
                letter.sender, letter.receiver = n, n.core.members.members[row].node
                letter.data, letter.after = data, e.after
                if e.after <= n.core.durable:
                    self._send(letter)
                else:
                    n.held.append(letter)

    cdef _serve(self, Node n, uint32_t peers, uint64_t first, uint64_t end):
        """Adds the effect that sends chosen values. The checker has verified that the node has the same ones."""
        cdef size_t size = sizeof(Learned)
        cdef uint64_t i
        cdef const Value *value
        cdef ValueHead head
        # After a violation, the checker may lack values that the node takes for chosen.
        if self.main.failed or not n.core.first_instance <= first < end <= n.core.chosen:
            return
        for i in range(first, end):
            size += sizeof(ValueHead) + self.checker.chosen[i].value.size
        cdef uint8_t *at = <uint8_t *>frame_begin(n.core, FRAME_LEARNED, peers, 0, size)
        (<Learned *>at)[0] = Learned(first, <uint32_t>(end - first), 0)
        at += sizeof(Learned)
        for i in range(first, end):
            value = self.checker.chosen[i].value
            value_head(&head, value)
            memcpy(at, &head, sizeof(ValueHead))
            memcpy(at + sizeof(ValueHead), value.data, value.size)
            at += sizeof(ValueHead) + value.size
        frame_end(n.core, NULL)

    cdef _note_chunks(self, uint32_t index, uint64_t instance, const Value *value):
        cdef size_t at = 0
        cdef ChunkHead head
        while at < value.size:
            memcpy(&head, value.data + at, sizeof(ChunkHead))
            at += sizeof(ChunkHead) + head.size
            name = _chunk_name(&head)
            if name in self.chosen_chunks:
                checker_found(self.checker, "a proposal was chosen twice (rule 6)", index, instance)
            elif name in self.refused_chunks:
                checker_found(self.checker, "a proposal was chosen after it was refused (rule 18)", index, instance)
            self.chosen_chunks.add(name)

    cdef _check_successes(self, Node n, uint64_t instance):
        """The callers of the chunks that a node has found in this instance get a result. So these chunks must be chosen."""
        cdef const Replica *r = n.core
        cdef uint64_t i
        for i in range(r.pending_capacity):
            if r.pending[i].chosen == instance + 1:
                if (n.id, incarnation_tag_of(r.inc_lo), r.restart_count, r.pending[i].seq) not in self.chosen_chunks:
                    checker_found(self.checker, "a proposal was taken for chosen, but is not (rule 6)", n.id - 1, instance)

    cdef _receive(self, Node n, const Frame *frame):
        if not self.main.failed:
            rare_frame(n.core, self._reading(n), frame)
            if frame.type == FRAME_READ_INDEX:
                self._receive_question(n, frame)
            else:
                replica_receive(n.core, self._reading(n), frame)
            self._finish(n)

    cdef _receive_question(self, Node n, const Frame *frame):
        """A question from a voter that has promised a higher ballot must wait for a round."""
        cdef const ReadIndex *body = <const ReadIndex *>(frame + 1)
        cdef const Asked *asked = &n.core.asked_reads[membership_index(&n.core.members, frame.sender)]
        cdef uint64_t before = asked.read.token
        replica_receive(n.core, self._reading(n), frame)
        if before != asked.read.token == body.read.token and asked.answered and ballot_compare(&body.promised, &n.core.ballot) > 0:
            checker_found(self.checker, "a voter that has left a leader confirms its own read there (rule 20)", n.id - 1, asked.index)

    cdef _submit(self, Node n, uint32_t machine, uint32_t count, bytes values, bytes receipts, int64_t timeout):
        cdef Replica *r = n.core
        cdef ChunkHead head = ChunkHead(<uint32_t>len(values), count, n.id, r.restart_count, r.pending_end, machine,
                                        incarnation_tag_of(r.inc_lo))
        cdef bytes data = (<char *>&head)[:sizeof(ChunkHead)] + values + receipts
        cdef Value *chunk = value_new(VALUE_BATCH, count + <uint32_t>(len(receipts) // sizeof(Receipt)), <uint32_t>len(data))
        memcpy(chunk.data, <const char *>data, len(data))
        replica_submit(r, self._reading(n), r.pending_end, chunk, self._clock(n) + timeout)
        self._finish(n)

    # ---- moves of the network

    def talk(self, str nodes, *, uint32_t frames=MOST_FRAMES, uint32_t instances=MOST_FRAMES, str lose="", bint shield=False,
             uint32_t portion=MOST_FRAMES, int skip=0, bint twice=False, bint backwards=False):
        cdef uint32_t among = _mask(nodes, len(self.nodes))
        cdef uint64_t lost = _types(lose)
        cdef Node first = self._node(int(nodes[0]))
        cdef uint64_t goal = first.core.chosen + instances
        cdef Letter letter
        cdef Node receiver
        self.portion = portion
        while frames != 0 and first.core.chosen < goal and not self.main.failed:
            letter = self._take_letter(among, backwards)
            if letter is None:
                break
            receiver = self._node(letter.receiver)
            skip -= 1
            if skip == 0 or lost >> letter.frame().type & 1 or (shield and _deposes(receiver.core, letter.frame())):
                continue
            frames -= 1
            for _ in range(1 + twice):
                self._receive(receiver, letter.frame())
        self.portion = MOST_FRAMES

    cdef Letter _take_letter(self, uint32_t among, bint newest):
        """Takes the oldest or the newest letter between two of these nodes from the wire. Returns None if there is none."""
        cdef Py_ssize_t i, at, count = len(self.wire)
        cdef Letter letter
        for i in range(count):
            at = count - 1 - i if newest else i
            letter = self.wire[at]
            if among & bit(letter.sender.id - 1) and among & bit(letter.receiver - 1):
                del self.wire[at]
                return letter
        return None

    def drop(self):
        self.wire.clear()

    def repeat(self, uint32_t node, str frame, *, uint32_t age=0):
        cdef Node n = self._node(node)
        cdef uint8_t type = FRAMES[frame]
        cdef Letter letter
        cdef list letters = [letter for letter in self.sent if letter.receiver == node and letter.frame().type == type]
        if letters and age != 0:
            letters = [letters[len(letters) - 1 - (age - 1) % len(letters)]]
        for letter in letters:
            self._receive(n, letter.frame())

    def connect(self, uint32_t node, str peers, *, bint lost=False):
        cdef Node n = self._node(node)
        cdef uint32_t row
        for peer in peers:
            row = membership_index(&n.core.members, self._node(int(peer)).id)
            if row != NO_ROW and row != n.core.self:
                replica_peer(n.core, self._reading(n), row, not lost)
                self._finish(n)

    def swap(self, uint32_t node):
        cdef Node present = self._node(node), other = self._absent(node)
        if other is not None:
            self.absent[self.absent.index(other)] = present
            self.nodes[node - 1] = other

    def fetch(self, uint32_t node, uint32_t source, *, uint32_t instances=MOST_FRAMES):
        cdef Node n = self._node(node), other = self._node(source)
        self._serve(other, 0, n.core.chosen, min(other.core.chosen, n.core.chosen + instances))
        if other.core.out.count != 0:
            data = _bytes(other.core, &other.core.out.effects[0])
            out_clear(&other.core.out)
            self._receive(n, <const Frame *><const char *>data)

    # ---- moves of time

    def wait(self, uint32_t ms):
        self._pass(<int64_t>ms * MS)

    def outwait(self, uint32_t node):
        cdef Node n = self._node(node)
        self._pass(0)
        while self._clock(n) < n.core.grant_until:
            self.now += (n.core.grant_until - self._clock(n)) // 2 + 1

    def near_end(self, uint32_t node):
        cdef Node n = self._node(node)
        self._pass(0)
        while n.share_until - self._clock(n) > MS // 10:
            self.now += (n.share_until - self._clock(n)) // 2

    def pause(self, uint32_t node):
        cdef Node n = self._node(node)
        n.paused_at = self._reading(n)

    def resume(self, uint32_t node):
        cdef Node n = self._node(node)
        n.paused_at = 0
        self._finish(n)

    cdef _pass(self, int64_t time):
        cdef Node n
        self.now += 1000
        for n in self.running:
            if n.core.granting != 0 or n.core.asking != 0:
                self._finish(n)     # a real node reads its clock again at once, and its grant counts from then on
        self.now += time

    def tick(self, uint32_t node):
        cdef Node n = self._node(node)
        if not n.core.asleep:
            replica_tick(n.core, self._reading(n))
            self._finish(n)

    def stand(self, uint32_t node, *, uint64_t above=0):
        cdef Node n = self._node(node)
        cdef Replica *r = n.core
        cdef uint64_t text[32]
        cdef Frame *frame = <Frame *>text
        cdef PrevoteReply *reply = <PrevoteReply *>(frame + 1)
        cdef Member m
        if r.role == ROLE_LEADER:
            return
        r.now = self._reading(n)
        sleep_end(r)
        r.election_deadline = r.now
        r.highest_round = above
        self.tick(node)
        memset(text, 0, sizeof(text))
        frame.type, reply.ballot, reply.granted = FRAME_PREVOTE_REPLY, r.asked, True
        for m in r.members.members[:r.members.count]:
            if r.role == ROLE_PRE_CANDIDATE:
                frame.sender, frame.inc_hi, frame.inc_lo = m.node, m.inc_hi, m.inc_lo
                self._receive(n, frame)

    # ---- moves of callers

    def write(self, uint32_t node, *, uint32_t timeout_ms=1_000_000):
        self._submit(self._node(node), 0, 1, bytes(4), b"", <int64_t>timeout_ms * MS)

    def request(self, uint32_t node, *, uint32_t timeout_ms=1_000_000):
        self._submit(self._node(node), REQUEST_ID, 2, b"\14" + bytes(19), b"", <int64_t>timeout_ms * MS)

    def propose_write_set(self, uint32_t node, *, uint32_t skip=0):
        cdef Node n = self._node(node)
        cdef bytes receipts = b"".join(n.receipts[skip:])
        del n.receipts[skip:]
        if receipts:
            self._submit(n, WRITE_SETS_ID, 1, bytes(4), receipts, <int64_t>1_000_000 * MS)

    def read(self, uint32_t node):
        cdef Node n = self._node(node)
        n.floors.append(self.checker.chosen_count)
        replica_read(n.core, self._reading(n), len(n.floors))
        self._finish(n)

    # ---- moves of operators

    def change(self, uint32_t node, str voters, *, str observers="", str learners=""):
        cdef Node n = self._node(node), each
        cdef Membership next = n.core.members
        cdef uint64_t incarnation
        cdef uint32_t row, role, members = _mask(voters + observers + learners, len(self.nodes))
        for each in self.nodes:
            row = membership_index(&next, each.id)
            if not members & bit(each.id - 1):
                if row != NO_ROW:
                    membership_remove(&next, row)
                continue
            if row == NO_ROW:
                row = _free_row(&n.core.members, &next)
                next.count = max(next.count, row + 1)
            role = MEMBER_VOTER if str(each.id) in voters else MEMBER_LEARNER if str(each.id) in learners else MEMBER_OBSERVER
            incarnation = n.incarnation() if each is n else self._newest(each.id).incarnation()
            next.members[row] = Member(each.id, role, incarnation, incarnation)
        membership_derive(&next)
        replica_change(n.core, self._reading(n), &next)
        self._finish(n)

    def join(self, uint32_t node, uint32_t leader):
        cdef Node n = self._node(leader)
        cdef uint64_t incarnation = self._newest(node).incarnation()
        replica_replace(n.core, self._reading(n), node, incarnation, incarnation)
        self._finish(n)

    def tell(self, uint32_t node, uint32_t source):
        cdef Node n = self._node(node)
        cdef Membership m = self._node(source).core.members
        m.leader_as_of = 0          # as in the engine, a node learns the leadership from the log
        replica_members(n.core, self._reading(n), &m)
        self._finish(n)

    def transfer(self, uint32_t node, uint32_t to):
        cdef Node n = self._node(node)
        replica_transfer(n.core, self._reading(n), self._node(to).id)
        self._finish(n)

    def resign(self, uint32_t node):
        cdef Node n = self._node(node)
        replica_allow_leading(n.core, self._reading(n), False)
        self._finish(n)
        replica_allow_leading(n.core, self._reading(n), True)
        self._finish(n)

    def lease(self, uint32_t node, uint32_t ms, *, bint shared=False):
        cdef Node n = self._node(node)
        replica_lease(n.core, self._reading(n), <uint64_t>ms * MS | (LEASE_SHARED if shared else 0))
        self._finish(n)

    # ---- moves of disks

    def stall(self, uint32_t node):
        self._node(node).slow = True

    def sync(self, uint32_t node, *, uint32_t records=0):
        cdef Node n = self._node(node)
        if records == 0:
            n.slow = False
        elif n.unsynced:
            self._sync(n, min(records, len(n.unsynced)))
        self._finish(n)

    def seal(self, uint32_t node):
        cdef Node n = self._node(node)
        replica_seal(n.core)
        self._finish(n)

    def crash(self, uint32_t node, *, uint32_t keep=0, uint32_t boot_ms=0):
        cdef Node n = self._node(node)
        if boot_ms:
            self._pass(<int64_t>boot_ms * MS)
            n.set_back += <int64_t>boot_ms * MS
        self._persist(n, min(keep, len(n.unsynced)))
        self._start(n)

    def wipe(self, uint32_t node, *, bint runs_on=False):
        cdef Node old = self._newest(node), n = Node(), each
        self.absent[:] = [each for each in self.absent if each.id != node]
        # Only a member may run on. If a later change admitted it, the checker would take it for the newest incarnation.
        if runs_on and self.checker.ledgers[node - 1].inc_lo == old.incarnation():
            self._supersede(old)
        checker_lost(&self.main, node - 1, old.incarnation(), old.incarnation())
        n.id, n.drift, n.losses, n.disk = node, old.drift, old.losses + 1, []
        self.nodes[node - 1] = n
        self.running = self.nodes + self.absent
        self._identify(n, False)
        self._start(n)

    cdef _supersede(self, Node n):
        """Lets an incarnation run on, with a copy of what the checker knows of its disk."""
        cdef const Ledger *l = &self.checker.ledgers[n.id - 1]
        n.ledger = l[0]
        n.ledger.own_hi = n.ledger.own_lo = n.incarnation()
        n.ledger.votes, n.ledger.vote_count = NULL, 0
        for i in range(l.vote_count):
            n.ledger.votes = <Vote *>array_reach(n.ledger.votes, &n.ledger.vote_count, i, sizeof(Vote))
            n.ledger.votes[i] = l.votes[i]
        n.superseded = True
        self.absent.append(n)

    def checkpoint(self, uint32_t node, *, uint32_t hold=0):
        cdef Node n = self._node(node)
        cdef Replica *r = n.core
        if self.main.failed or r.chosen < r.members.as_of or r.chosen <= hold:
            return
        n.checkpoint, n.checkpoint_members = r.chosen, r.members
        replica_base(r, self._reading(n), r.chosen - hold, self.checker.chosen[r.chosen - hold - 1].chain)
        self._finish(n)

    def install(self, uint32_t node, uint32_t source):
        cdef Node n = self._node(node), other = self._node(source)
        if other.checkpoint != 0:
            replica_install(n.core, self._reading(n), other.checkpoint, self.checker.chosen[other.checkpoint - 1].chain,
                            &other.checkpoint_members)
            self._finish(n)


cdef bytes _bytes(const Replica *r, const Effect *e):
    """Returns the frame or the record of an effect."""
    cdef bytes head = (<const char *>r.out.arena + e.head)[:e.head_size]
    return head if e.value == NULL else head + (<const char *>e.value.data)[:e.value.size]


cdef Written _written(const Replica *r, const Effect *e):
    cdef Written w = Written.__new__(Written)
    w.body = _bytes(r, e)
    w.head.type, w.head.instance, w.head.size = <uint8_t>e.code, e.instance, <uint32_t>len(w.body)
    return w


cdef Written _prune(list disk):
    """Deletes the oldest records of a log, as far as its newest RECORD_BASE allows (rule 15). Returns that record, or None."""
    cdef Written base = None, w
    cdef Py_ssize_t first = 0
    for w in disk:
        if w.head.type == RECORD_BASE:
            base = w
    while base is not None:
        w = disk[first]
        if w is base or (w.head.type in (RECORD_ACCEPT, RECORD_LEARN) and w.head.instance >= base.head.instance):
            break
        first += 1
    del disk[:first]
    return base


cdef bytes _receipt(const Value *request, uint64_t round):
    cdef Receipt receipt
    memcpy(&receipt.head, request.data, sizeof(ChunkHead))
    receipt.head.size, receipt.head.count, receipt.head.machine = sizeof(Receipt) - sizeof(ChunkHead), 1, WRITE_SETS_ID
    receipt.length, receipt.kind, receipt.values, receipt.round = receipt.head.size - 4, RECEIPT_KIND, 1, round
    return (<char *>&receipt)[:sizeof(Receipt)]


cdef uint32_t _free_row(const Membership *old, const Membership *next) noexcept:
    """Returns the first row that is free in both tables."""
    cdef uint32_t row = 0
    while old.members[row].node != 0 or next.members[row].node != 0:
        row += 1
    return row


cdef bint _deposes(const Replica *r, const Frame *frame) noexcept:
    """Whether a frame would make a leader step down."""
    if r.role != ROLE_LEADER:
        return False
    return frame.type == FRAME_REJECT or (frame.type in (FRAME_PREPARE, FRAME_ACCEPT, FRAME_HEARTBEAT)
                                          and ballot_compare(<const Ballot *>(frame + 1), &r.ballot) > 0)
