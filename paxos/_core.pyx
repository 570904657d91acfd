# cython: language_level=3
"""The core of the protocol: it changes the replica of one group, step by step. Read this file first.

Each step handles one event: a frame, a timeout, a durable record or a proposal. A step adds its effects, such as frames
to send, to `replica.out`. The host executes these effects. The core never blocks, and it reads no clock, socket or
file. Therefore a simulation can run it, too. Four roles do most of the work:

    _election     elects the leader: a majority promises a ballot (phase 1)
    _proposer     proposes the values of a leader (phase 2), and forwards proposals to the leader
    _acceptor     answers candidates and leaders with promises and votes
    _learner      finds out which values are chosen, and fetches missing ones

The roles share one struct, `Replica`, and never call one another. `_finish` ends each step and passes the results of
one role to the others. `_membership` and `_leadership` keep state that is the same on all nodes. `_read_index` confirms
reads without a log write, and `_lease_shares` without a message. `_requests` brings the calls of typed classes to the Python code
of the leader.

Where the state changes, `invariant` states what safety rests on. No effect of a step that breaks an invariant is executed.

docs/explanation/protocol.md explains the protocol, docs/internals/rules.md the safety rules, and docs/glossary.md this project's
own terms. The standard terms are those of "Paxos Made Simple". An *instance*, such as 42 in the charts below, is a log index, and
gets one value. A *ballot* is the number under which a node leads (Raft: term). A node that *promises* a ballot refuses all lower
ones from then on. To *accept* a value is to vote for it. The *watermark*, `chosen`, is the first instance for which a node knows
no chosen value (Raft: commit index).

**How a value is chosen.** This costs one round trip, and one log write per node. The leader sends ACCEPT before its own
log write, because ACCEPT depends only on the ballot, which is already durable.

    leader                                                                    another voter
    proposer_pump packs proposals,      |-- ACCEPT 42 --------------------->|
    sends ACCEPT, then logs the value   |                                   | acceptor_accept logs the value
                                        |<------------------- ACCEPTED 42 --| the log record is durable
    proposer_accepted counts a quorum   |-- ACCEPT 43; chosen below 43 ---->| learner_notice: 42 is chosen

**How a node becomes the leader** after the old leader has failed. The new leader proposes reported values again,
because they may have been chosen.

    node 2                                                                    node 3
    election_tick: the leader is silent |-- PREVOTE ballot 8 -------------->|
                                        |<--------- PREVOTE_REPLY: agreed --| election_prevote: the leader is silent
    logs its own promise of ballot 8    |-- PREPARE ballot 8, from 42 on -->| acceptor_prepare logs a promise
                                        |<- PROMISE_VALUE 43: X, ballot 7 --| node 3 has accepted X at 43 before
                                        |<----- PROMISE: 1 value reported --|
    election_won: a quorum has promised |-- ACCEPT 42: no-op -------------->| no value was reported for 42
                                        |-- ACCEPT 43: X ------------------>| X may have been chosen
                                        |-- ACCEPT 44: node 2 leads ------->| after this, node 2 proposes new values

**How a node fetches missing values.** Every frame names the watermark of its sender, so node 3 notices what it misses.

    node 3 knows instances below 500                                          node 2
    learner_observe                     |<--- any frame; chosen below 900 --|
    learner_ask                         |-- LEARN from 500 on ------------->| learner_serve: reads the log
    learner_learned                     |<------------ LEARNED 500 to 780 --|
    learner_ask                         |-- LEARN from 781 on ------------->| and so on

**How a leader hands over.** The next leader starts its election without waiting for a timeout.

    node 1, the leader                                                        node 2
    leadership_hand stops new values    |                                   |
    all its open instances are chosen   |-- TRANSFER ballot 8 ------------->| election_transferred:
                                        |                                   | logs its own promise of ballot 9
    leadership_freed ends the lease     |<- PREPARE ballot 9; released: 8 --|
                                        |-- PROMISE ----------------------->|
                                        |<---------- ACCEPT: node 2 leads --|
    forwards its waiting proposals      |-- FORWARD ----------------------->|
"""
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.protocol._acceptor cimport acceptor_accept, acceptor_prepare
from paxos.native.protocol._membership_changes cimport changes_ask, changes_join
from paxos.native.protocol._codec cimport out_clear, out_free, value_check, value_copy, value_of_frame
from paxos.native.protocol._election cimport (
    election_collects, election_disk_time, election_extend, election_give_up, election_has_quorum, election_leader_contact,
    election_leader_lost, election_leaps, election_prevote, election_prevote_reply, election_promise,
    election_promise_value, election_should_transfer, election_start, election_tick, election_transferred, election_won,
)
from paxos.native.protocol._learner cimport (
    learner_advance, learner_ask, learner_base, learner_install, learner_log_truncated, learner_learned, learner_notice,
    learner_observe, learner_restore, learner_restore_base, learner_restore_value, learner_serve,
    learner_serve_expected, learner_tick, learner_watermark, learner_wonder,
)
from paxos.native.protocol._leadership cimport (
    leadership_answered, leadership_best, leadership_bound, leadership_fit, leadership_freed, leadership_grant,
    leadership_hand, leadership_now, leadership_leave, leadership_tell,
)
from paxos.native.protocol._lease_shares cimport (
    is_shared, shares_ask, shares_asked, shares_deadline, shares_due, shares_give, shares_give_back, shares_take,
)
from paxos.native.protocol._links cimport LinkState
from paxos.native.protocol._membership cimport (
    membership_advance, membership_covers, membership_first, membership_has, membership_install, membership_index,
    membership_self, remote_leader, votes,
)
from paxos.native.protocol._proposer cimport (
    proposer_accepted, proposer_deadline, proposer_durable, proposer_elected, proposer_forward_again,
    proposer_forward_refused, proposer_forwarded, proposer_heartbeat, proposer_installed, proposer_pump, proposer_resend,
    proposer_settle_old, proposer_step_down, proposer_submit, proposer_tick,
)
from paxos.native.protocol._read_index cimport (
    read_index_answer_now, read_index_answered, read_index_ask, read_index_asked, read_index_begin, read_index_deadline,
    read_index_due, read_index_elected, read_index_pump, read_index_reply, read_index_step_down,
)
from paxos.native.protocol._requests cimport requests_handle_ask_transfer, requests_offer
from paxos.native.protocol._sleep cimport sleep_asked, sleep_asks, sleep_disturbed, sleep_due, sleep_end, sleep_ends
from paxos.native.protocol._replica cimport (
    Chunk, FEW_SLOTS, Options, Pending, ROLE_FOLLOWER, ROLE_LEADER, ROLE_PREPARING, FIRST_SLOTS, Replica, Slot, frame_begin,
    frame_end, in_ring, origins_free, others, send_reject, set_leader, slack_of_voters, slot_free, slot_take,
)
from paxos.native.protocol._types cimport (
    ALPHA, Accept, Accepted, AskTransfer, Ballot, FRAME_ACCEPT, FRAME_ACCEPTED, FRAME_ASK_SHARE, FRAME_ASK_TRANSFER,
    FRAME_FORWARD, FRAME_FORWARD_REFUSED, FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY, FRAME_LEARN, FRAME_LEARNED, FRAME_LOG_TRUNCATED,
    FRAME_PREPARE, FRAME_PREVOTE, FRAME_PREVOTE_REPLY, FRAME_PROMISE, FRAME_PROMISE_VALUE, FRAME_READ_INDEX,
    FRAME_READ_INDEX_REPLY, FRAME_REJECT, FRAME_SHARE, FRAME_SLEEP, FRAME_TRANSFER, Frame, HEARTBEAT_MAX_NS, Heartbeat,
    HeartbeatReply, Learn, LogTruncated, Membership, NO_ROW, Prepare, Prevote, PrevoteReply, Promise, PromiseValue, RECORD_ACCEPT,
    RECORD_BASE, RECORD_LEARN, RECORD_PROMISE, RECORD_WATERMARK, ReadIndex, ReadIndexReply, RecordAccept, RecordLearn,
    RecordPromise, RecordWatermark, Reject, Share, Sleep, Transfer, Value, ballot_compare, bit, lease_is_valid, lease_length,
    value_unref, xzalloc,
)

cdef LinkState _unmeasured[32]      # default link states, used if the host does not measure its links


# ---- creating and freeing a replica ----

cdef Replica *replica_new(const Options *options, const Membership *members, uint64_t cluster_token, uint64_t inc_hi,
                          uint64_t inc_lo, uint32_t restart_count, uint64_t seed) noexcept nogil:
    cdef Replica *r = <Replica *>xzalloc(sizeof(Replica))
    r.options = options[0]
    r.links = _unmeasured
    r.members = members[0]
    if r.members.version == 0:
        membership_first(&r.members)
    r.cluster_token = cluster_token
    r.inc_hi = inc_hi
    r.inc_lo = inc_lo
    r.restart_count = restart_count
    membership_self(r)
    r.alpha = members.alpha if members.alpha else ALPHA
    r.may_lead = True
    r.random = seed if seed != 0 else 0x9E3779B97F4A7C15
    r.slot_capacity = r.pending_capacity = FIRST_SLOTS if options.group == 0 else FEW_SLOTS
    r.slots = <Slot *>xzalloc(r.slot_capacity * sizeof(Slot))
    r.pending = <Pending *>xzalloc(r.pending_capacity * sizeof(Pending))
    r.pending_first = 1
    r.pending_end = 1
    r.pending_scan = 1
    return r


cdef void _free_chunks(Chunk *c) noexcept nogil:
    cdef Chunk *next
    while c != NULL:
        next = c.next
        value_unref(c.bytes)
        free(c)
        c = next


cdef void replica_free(Replica *r) noexcept nogil:
    cdef uint64_t i
    if r == NULL:
        return
    for i in range(r.slot_capacity):
        slot_free(&r.slots[i])
    for i in range(r.pending_capacity):
        value_unref(r.pending[i].bytes)
    _free_chunks(r.queue_head)
    _free_chunks(r.requests.head)
    _free_chunks(r.given.head)
    origins_free(r)
    free(r.wanted)
    free(r.earlier_reads)
    out_free(&r.out)
    free(r.slots)
    free(r.pending)
    free(r)


cdef void _now(Replica *r, int64_t now) noexcept nogil:
    r.now = now
    leadership_now(r)


cdef void _wake(Replica *r, int64_t now) noexcept nogil:
    _now(r, now)
    sleep_end(r)


# ---- work that involves several roles ----

cdef void _await_election(Replica *r) noexcept nogil:
    """Gives another node the time to win."""
    r.election_deadline = r.now + r.options.election_max + slack_of_voters(r) + election_disk_time(r)


cdef void _step_down(Replica *r) noexcept nogil:
    cdef Ballot none
    cdef bint was_leader = r.role == ROLE_LEADER
    r.role = ROLE_FOLLOWER
    r.hand_to = 0
    if was_leader:
        _await_election(r)
        proposer_step_down(r)
        read_index_step_down(r)
        memset(&none, 0, sizeof(Ballot))
        set_leader(r, 0, &none, False)


cdef void _follow(Replica *r, const Ballot *ballot, bint settled) noexcept nogil:
    """Follows the leader of `ballot`, after a message from that leader. This node must not have promised a higher
    ballot."""
    cdef bint changed = ballot_compare(&r.leader_ballot, ballot) != 0 or r.leader != ballot.node
    if r.role != ROLE_FOLLOWER:
        _step_down(r)
    if changed:
        r.pending_scan = r.pending_first    # the new leader may accept chunks that an older leader refused
        r.read_due = r.now
        r.settle_old = True
        r.leader_chosen = 0
    set_leader(r, ballot.node, ballot, settled or (r.leader_settled and not changed))
    election_leader_contact(r, ballot)


cdef void _receive_prepare(Replica *r, uint32_t index, const Prepare *body) noexcept nogil:
    if leadership_bound(r, &body.ballot, &body.released):
        return                      # a lease forbids the promise; the candidate will ask again
    leadership_freed(r, &body.released)
    if ballot_compare(&body.ballot, &r.promised) > 0:
        _step_down(r)
        _await_election(r)
    r.promised_at = r.now
    acceptor_prepare(r, index, body)


cdef void _prepare_owed(Replica *r) noexcept nogil:
    """Answers a Prepare that arrived before this new voter was allowed to promise (rule 10). The sender of the Prepare
    still waits for the answer."""
    cdef Prepare body = r.owed_prepare
    cdef uint32_t i
    for i in range(r.members.count):
        if r.owed & bit(i):
            r.owed = 0
            # Skip the promise if the disk is full: the host has not checked for log space (rule 25). The sender will retry.
            if not r.disk_full:
                _receive_prepare(r, i, &body)


cdef void _answer_heartbeat(Replica *r, uint32_t to, const Ballot *ballot, uint64_t sent_at) noexcept nogil:
    cdef uint64_t lease = leadership_grant(r, ballot) if sent_at != 0 else 0
    cdef HeartbeatReply *reply = <HeartbeatReply *>frame_begin(r, FRAME_HEARTBEAT_REPLY, to, 0, sizeof(HeartbeatReply))
    reply.ballot = ballot[0]
    # A node without a vote must not confirm reads, because its earlier incarnation may have promised a higher ballot
    # (rules 10 and 20).
    reply.sent_at = sent_at if votes(r) else 0
    reply.lease = lease
    # While another leader may hold a lease from this node, this node cannot take over. So it reports priority 0.
    reply.priority = r.options.priority if r.may_lead and not leadership_bound(r, ballot, ballot) else 0
    if r.now < r.spared_until:
        reply.priority = min(reply.priority, 1)     # or the leadership would come back at once (rule 78)
    reply.full = r.disk_full
    frame_end(r, NULL)


cdef void _finish(Replica *r) noexcept nogil:
    """Ends each step: passes the results of one role to the roles that depend on them."""
    learner_advance(r)
    # A node that was replaced or removed stops being leader or candidate.
    if r.role != ROLE_FOLLOWER and not votes(r):
        if r.role == ROLE_LEADER:
            proposer_heartbeat(r, others(r), False)     # tells the others what is chosen
        _step_down(r)
        r.election_deadline = r.now + r.options.heartbeat
    if r.owed and votes(r):
        _prepare_owed(r)
    # The leader sent an Accept before this node was allowed to vote on it (rule 23). Now that this node may vote, send a
    # heartbeat reply, which makes the leader resend the Accept.
    if r.late and r.chosen >= r.members.in_force and r.late_at < r.chosen + r.alpha:
        _answer_heartbeat(r, r.late, &r.leader_ballot, 0)
        r.late = 0
    if r.role == ROLE_LEADER:
        election_extend(r)
        leadership_leave(r)
        if r.next_instance < r.chosen:
            r.next_instance = r.chosen      # this leader has fetched reported values, and need not propose them again
        # A leader is established when its take-over is chosen. It has not fetched that instance: see _receive_learned.
        if r.chosen > r.takeover_end and not r.leader_settled:
            set_leader(r, r.options.node, &r.ballot, True)
            r.leader_settled_at = r.takeover_end + 1
            proposer_heartbeat(r, others(r), True)
    if r.expecting:
        learner_serve_expected(r)
    learner_ask(r)
    if r.role == ROLE_PREPARING and election_won(r):
        proposer_elected(r)
        read_index_elected(r)
        r.settle_old = True
    if r.settle_old and r.leader_settled and r.chosen >= r.leader_settled_at:
        r.settle_old = False
        proposer_settle_old(r, True)


# ---- steps ----

cdef void replica_start(Replica *r, int64_t now) noexcept nogil:
    _now(r, now)
    r.highest_round = r.promised.round
    r.lease_logged = r.members.lease
    # This node may have granted a lease before it stopped. So the node assumes that a full lease begins now (rule 21).
    # If the log shows which ballot may hold this lease, replica_restore has stored that ballot in r.grant.
    r.grant_lease = <uint64_t>lease_length(&r.members)
    r.grant_until = now + lease_length(&r.members) if r.members.lease else 0
    election_start(r)


cdef bint _from_owner(const Frame *frame) noexcept nogil:
    """Whether the ballot at the beginning of the body belongs to the sender. A correct node sends PREPARE, ACCEPT and
    HEARTBEAT only under its own ballot."""
    cdef const Ballot *ballot = <const Ballot *>(frame + 1)
    return ballot.node == frame.sender and ballot.inc_hi == frame.inc_hi and ballot.inc_lo == frame.inc_lo


cdef void _receive_accept(Replica *r, uint32_t index, const Frame *frame, const uint8_t *data) noexcept nogil:
    cdef const Accept *body = <const Accept *>data
    cdef Value *value
    cdef uint64_t knew
    value = value_of_frame(frame, &body.value)
    if acceptor_accept(r, index, body, value):
        _follow(r, &body.ballot, False)
        knew = r.chosen
        learner_notice(r, &body.ballot, body.own_from, frame.chosen)
        if r.late and r.chosen != knew:
            r.late = 0
            acceptor_accept(r, index, body, value)      # more instances are known to be chosen, so try to vote again
    value_unref(value)


cdef void _receive_heartbeat(Replica *r, uint32_t index, const Frame *frame, const Heartbeat *body) noexcept nogil:
    if ballot_compare(&body.ballot, &r.promised) < 0:
        send_reject(r, index, &body.ballot)
        return
    r.leader_every = <int64_t>min(body.every, <uint64_t>HEARTBEAT_MAX_NS)
    _follow(r, &body.ballot, body.settled != 0)
    r.leader_chosen = frame.chosen
    if body.settled != 0:
        r.leader_settled_at = body.settled
    learner_notice(r, &body.ballot, body.own_from, frame.chosen)
    if body.sent_at != 0:
        _answer_heartbeat(r, bit(index), &body.ballot, body.sent_at)
        if is_shared(r):
            shares_ask(r, index)


cdef void _receive_heartbeat_reply(Replica *r, uint32_t index, const Frame *frame,
                                   const HeartbeatReply *body) noexcept nogil:
    if r.role == ROLE_LEADER and ballot_compare(&body.ballot, &r.ballot) == 0:
        leadership_answered(r, index, frame, body)
        read_index_answered(r, index, body)


cdef void _receive_read_index(Replica *r, uint32_t index, const Frame *frame, const ReadIndex *body) noexcept nogil:
    if read_index_asked(r, index, body):
        # The watermark goes before the answer. Otherwise the member would wait for the next notice, or fetch values that it has.
        if frame.chosen < r.chosen:
            proposer_heartbeat(r, bit(index), False)
        read_index_answer_now(r, index)


cdef void _receive_learned(Replica *r, const Frame *frame) noexcept nogil:
    """Takes fetched values. A leader may fetch what its predecessors have chosen, but two kinds of values end its leadership."""
    cdef uint64_t end = min(r.chosen + r.alpha, membership_covers(r))
    learner_learned(r, frame)
    # A change of the voters, at an instance where this leader could not propose yet. The voters of that instance may never have
    # promised its ballot, and election_extend asks only the newest voters (rule 8).
    cdef bint skipped_voters = r.members.in_force >= end + r.alpha
    # Any value from the instance of its take-over on. Only a rival can have chosen that, so the log may never name this leader
    # (rule 27). _fetched has raised own_from above the instance.
    cdef bint overruled = r.own_from > r.takeover_end
    if r.role == ROLE_LEADER and (skipped_voters or overruled):
        _step_down(r)


cdef void _receive_reject(Replica *r, const Reject *body) noexcept nogil:
    r.highest_round = max(r.highest_round, body.promised.round)
    if r.role >= ROLE_PREPARING and ballot_compare(&body.ballot, &r.ballot) == 0:
        _step_down(r)


cdef void replica_receive(Replica *r, int64_t now, const Frame *frame) noexcept nogil:
    cdef const uint8_t *data = <const uint8_t *>frame + sizeof(Frame)
    cdef uint32_t index = membership_index(&r.members, frame.sender)
    cdef Value *value
    cdef bint caught_up
    _now(r, now)
    if index == NO_ROW or index == r.self or election_leaps(r, frame):
        r.counters.refused_frames += 1
        return
    if r.asleep and sleep_ends(r, frame):
        sleep_end(r)
    if (frame.inc_hi == r.members.members[index].inc_hi and frame.inc_lo == r.members.members[index].inc_lo
            and (frame.inc_hi != 0 or frame.inc_lo != 0)):
        r.last_contact[index] = now
        r.down &= ~bit(index)
    elif frame.type != FRAME_LEARN and frame.type != FRAME_LEARNED and frame.type != FRAME_LOG_TRUNCATED:
        # The sender's incarnation is not in this node's table of members. So this node does not count its votes
        # (rule 10). This node still notes the sender's watermark, because chosen values may be learned from any node.
        # The sender may also be a new member that this node has not learned about yet.
        r.counters.refused_frames += 1
        learner_observe(r, index, frame)
        _finish(r)
        return
    if frame.type in (FRAME_PREPARE, FRAME_ACCEPT, FRAME_HEARTBEAT, FRAME_SLEEP) and not _from_owner(frame):
        r.counters.refused_frames += 1
        return
    if frame.type == FRAME_ACCEPT:
        _receive_accept(r, index, frame, data)
    elif frame.type == FRAME_ACCEPTED:
        proposer_accepted(r, index, <const Accepted *>data)
    elif frame.type == FRAME_HEARTBEAT:
        _receive_heartbeat(r, index, frame, <const Heartbeat *>data)
    elif frame.type == FRAME_HEARTBEAT_REPLY:
        _receive_heartbeat_reply(r, index, frame, <const HeartbeatReply *>data)
    elif frame.type == FRAME_READ_INDEX:
        _receive_read_index(r, index, frame, <const ReadIndex *>data)
    elif frame.type == FRAME_READ_INDEX_REPLY:
        read_index_reply(r, <const ReadIndexReply *>data)
    elif frame.type == FRAME_FORWARD:
        proposer_forwarded(r, index, frame)
    elif frame.type == FRAME_FORWARD_REFUSED:
        proposer_forward_refused(r, frame)
    elif frame.type == FRAME_LEARN:
        learner_serve(r, index, <const Learn *>data)
    elif frame.type == FRAME_LEARNED:
        _receive_learned(r, frame)
    elif frame.type == FRAME_LOG_TRUNCATED:
        learner_log_truncated(r, index, <const LogTruncated *>data)
    elif frame.type == FRAME_PREVOTE:
        election_prevote(r, index, frame, <const Prevote *>data)
        if r.role == ROLE_LEADER:
            proposer_heartbeat(r, bit(index), False)        # the sender does not hear from this leader
    elif frame.type == FRAME_PREVOTE_REPLY:
        election_prevote_reply(r, index, <const PrevoteReply *>data)
    elif frame.type == FRAME_PREPARE:
        _receive_prepare(r, index, <const Prepare *>data)
    elif frame.type == FRAME_PROMISE_VALUE:
        value = value_copy(&(<const PromiseValue *>data).value, data + sizeof(PromiseValue))
        election_promise_value(r, index, <const PromiseValue *>data, value)
        value_unref(value)
    elif frame.type == FRAME_PROMISE:
        election_promise(r, index, frame, <const Promise *>data)
    elif frame.type == FRAME_ASK_TRANSFER and (<const AskTransfer *>data).busy:
        requests_handle_ask_transfer(r, index, <const AskTransfer *>data)
    elif frame.type == FRAME_ASK_TRANSFER:
        if election_should_transfer(r, index, <const AskTransfer *>data):
            leadership_hand(r, index)
        elif (r.members.members[index].node == r.leader
              and ballot_compare(&(<const AskTransfer *>data).ballot, &r.leader_ballot) == 0):
            election_leader_lost(r, index)          # the leader says that it steps down
    elif frame.type == FRAME_TRANSFER:
        election_transferred(r, index, <const Transfer *>data)
    elif frame.type == FRAME_SLEEP:
        sleep_asked(r, index, frame, <const Sleep *>data)
    elif frame.type == FRAME_ASK_SHARE:
        shares_asked(r, index, <const Share *>data)
    elif frame.type == FRAME_SHARE:
        shares_take(r, frame, <const Share *>data)
    elif frame.type == FRAME_REJECT:
        _receive_reject(r, <const Reject *>data)
    # True if this frame shows that the sender has caught up, and can now vote on Accepts that it left unanswered
    # (rule 23).
    caught_up = (r.known[index] < r.members.in_force <= frame.chosen
                 or (frame.type == FRAME_HEARTBEAT_REPLY and (<const HeartbeatReply *>data).sent_at == 0
                     and r.known[index] + r.alpha < r.next_instance <= frame.chosen + r.alpha))
    learner_observe(r, index, frame)
    _finish(r)
    if caught_up and r.role == ROLE_LEADER:
        proposer_resend(r, bit(index), True)


cdef void replica_submit(Replica *r, int64_t now, uint64_t seq, Value *chunk, int64_t deadline) noexcept nogil:
    _wake(r, now)
    proposer_submit(r, seq, chunk, deadline)


cdef void _give_shares(Replica *r) noexcept nogil:
    cdef uint32_t i, due = shares_due(r)
    for i in range(r.members.count):
        if due & bit(i):
            if r.known[i] < r.chosen:
                proposer_heartbeat(r, bit(i), False)    # as for a read index, the watermark goes first
            shares_give(r, i)


cdef void replica_pump(Replica *r, int64_t now) noexcept nogil:
    _now(r, now)
    proposer_pump(r)
    if r.asking:
        _give_shares(r)
    # One round of heartbeats confirms all reads that have arrived since the last round.
    if read_index_due(r):
        proposer_heartbeat(r, others(r), True)
        if others(r):
            r.counters.read_rounds += 1
        r.noticed = r.chosen        # the heartbeat has also sent the watermark to the others
        r.notice_due = 0
        read_index_begin(r)
    read_index_pump(r)


cdef void replica_read(Replica *r, int64_t now, uint64_t token) noexcept nogil:
    _wake(r, now)
    read_index_ask(r, token)


cdef void replica_durable(Replica *r, int64_t now, uint64_t logged) noexcept nogil:
    _now(r, now)
    if logged > r.durable:
        r.durable = logged
    proposer_durable(r)
    _finish(r)


cdef void replica_tick(Replica *r, int64_t now) noexcept nogil:
    _now(r, now)
    if r.role == ROLE_LEADER and now >= r.heartbeat_due and not election_has_quorum(r):
        election_give_up(r)
        _step_down(r)
        election_start(r)
    if r.role == ROLE_LEADER and r.hand_to != 0 and now >= r.hand_until:
        # No node has taken over in time. If this leader has sent a Transfer, the receiver may still take over later. In
        # this case, the leader must never hold a lease under its present ballot again.
        r.hand_to = 0
        r.released = r.told
    if r.role == ROLE_LEADER and r.released and r.hand_to == 0 and r.members.lease != 0:
        _step_down(r)               # without a new election, this leader could never hold a lease again
        r.election_deadline = now
    if r.role == ROLE_FOLLOWER and now >= r.election_deadline and sleep_asks(r):
        # This node cannot start an election, so it polls the members for chosen values.
        learner_wonder(r)
    if r.role == ROLE_LEADER and now >= r.heartbeat_due and sleep_due(r):
        return
    election_tick(r)
    proposer_tick(r)
    learner_tick(r)
    _finish(r)


cdef int64_t replica_deadline(Replica *r) noexcept nogil:
    cdef int64_t due = proposer_deadline(r)
    if r.asleep:
        return INT64_MAX
    if r.role != ROLE_LEADER:
        due = min(due, r.election_deadline)
    elif is_shared(r):
        due = min(due, shares_deadline(r))
    if election_collects(r):
        due = min(due, r.prepare_due)
    if r.learning:
        due = min(due, r.learn_deadline)
    if r.granting != 0:
        due = min(due, r.granting + 1)
    return min(due, read_index_deadline(r))


cdef void replica_peer(Replica *r, int64_t now, uint32_t index, bint up) noexcept nogil:
    _now(r, now)
    if sleep_disturbed(r, index, up):
        sleep_end(r)
    if not up:
        r.down |= bit(index)
        if r.settle_due != 0:
            proposer_settle_old(r, True)        # do not wait for refusals from the lost member
        election_leader_lost(r, index)
        _finish(r)
        return
    r.down &= ~bit(index)
    if r.role == ROLE_LEADER:
        proposer_resend(r, bit(index), True)
        proposer_heartbeat(r, bit(index), True)
    elif r.leader == r.members.members[index].node:
        proposer_forward_again(r)
        r.read_due = now
    _finish(r)


cdef void replica_show(Replica *r) noexcept nogil:
    if r.role == ROLE_LEADER:
        proposer_heartbeat(r, others(r), False)
    elif r.role == ROLE_FOLLOWER and remote_leader(r) != NO_ROW:
        _answer_heartbeat(r, bit(remote_leader(r)), &r.leader_ballot, 0)


cdef void replica_allow_leading(Replica *r, int64_t now, bint may_lead) noexcept nogil:
    _wake(r, now)
    r.may_lead = may_lead
    if not may_lead and is_shared(r):
        shares_give_back(r)         # the node stops or is stuck, and writes would wait for it
    if not may_lead and r.role != ROLE_FOLLOWER:
        if r.role == ROLE_LEADER and r.leader_settled and leadership_best(r) != NO_ROW:
            # This node must stop leading at once. So it hands over without waiting until its open instances are chosen.
            leadership_hand(r, leadership_best(r))
            leadership_tell(r)
        _step_down(r)
    _finish(r)


cdef bint replica_transfer(Replica *r, int64_t now, uint32_t node) noexcept nogil:
    cdef uint32_t index
    cdef int64_t until
    _wake(r, now)
    index = leadership_best(r) if node == 0 else membership_index(&r.members, node)
    if r.role != ROLE_LEADER or not r.leader_settled or index == NO_ROW:
        return False
    if r.hand_to != 0 and (node == 0 or r.hand_to == index + 1):
        return True
    if not leadership_fit(r, index):
        return False
    until = r.hand_until if r.hand_to != 0 else 0
    leadership_hand(r, index)
    if until != 0:
        r.hand_until = until        # keep the old time limit, because new values wait during a hand-over
    return True


cdef void replica_offer(Replica *r, int64_t now) noexcept nogil:
    _now(r, now)
    requests_offer(r)


cdef bint replica_lease(Replica *r, int64_t now, uint64_t lease) noexcept nogil:
    _wake(r, now)
    if r.role != ROLE_LEADER or not r.leader_settled or not lease_is_valid(lease):
        return False
    r.lease_wanted = lease + 1
    return True


cdef void replica_seal(Replica *r) noexcept nogil:
    learner_watermark(r)


cdef void replica_replace(Replica *r, int64_t now, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    cdef uint32_t index = membership_index(&r.members, node)
    _now(r, now)
    if index != NO_ROW:
        changes_join(r, index, inc_hi, inc_lo)
    _finish(r)


cdef bint replica_change(Replica *r, int64_t now, const Membership *next) noexcept nogil:
    _wake(r, now)
    return changes_ask(r, next)


cdef void replica_members(Replica *r, int64_t now, const Membership *m) noexcept nogil:
    cdef uint32_t version = r.members.version
    _now(r, now)
    if votes(r) and election_has_quorum(r) and membership_has(m, r.options.node, r.inc_hi, r.inc_lo):
        # This node will learn the change from the log. If it installed the newer membership now, it could not vote for
        # a while.
        return
    membership_install(r, m)
    membership_advance(r)
    if r.members.version != version and votes(r):
        _step_down(r)               # the table contradicts this log, so the promises and votes so far may be those of other voters
    _finish(r)


cdef void replica_install(Replica *r, int64_t now, uint64_t instance, uint32_t chain,
                          const Membership *members) noexcept nogil:
    _now(r, now)
    if instance <= r.chosen:
        return
    if r.role == ROLE_LEADER:
        _step_down(r)               # other nodes have chosen values without this leader
    learner_install(r, instance, chain, members)
    learner_base(r, instance, chain)
    proposer_installed(r)
    _finish(r)


cdef void replica_base(Replica *r, int64_t now, uint64_t first, uint32_t chain) noexcept nogil:
    _now(r, now)
    if r.first_instance < first <= r.chosen:
        learner_base(r, first, chain)


cdef bint replica_base_again(Replica *r, int64_t now) noexcept nogil:
    _now(r, now)
    if (r.first_instance == 0 and r.options.group == 0) or r.first_instance != r.chosen:
        return False
    learner_base(r, r.chosen, r.chain)
    return True


# ---- recovery ----

cdef int replica_restore_base(Replica *r, uint64_t first, const uint8_t *body, uint32_t size) noexcept nogil:
    cdef int result = learner_restore_base(r, first, body, size)
    out_clear(&r.out)
    return result


cdef int replica_restore(Replica *r, uint8_t type, uint64_t instance, const uint8_t *body,
                         uint32_t size) noexcept nogil:
    cdef const RecordAccept *accept = <const RecordAccept *>body
    cdef const RecordLearn *learn = <const RecordLearn *>body
    cdef const RecordPromise *promise = <const RecordPromise *>body
    cdef const RecordWatermark *watermark = <const RecordWatermark *>body
    cdef Value *value
    cdef Slot *s
    cdef int result = 0
    if type == RECORD_BASE:
        if not r.before_base and instance != r.first_instance:
            return -1               # replica_restore_base did not get the newest RECORD_BASE
        if instance == r.first_instance:
            r.before_base = False   # a repeated RECORD_BASE changes nothing: see replica_base_again
        return 0
    if type == RECORD_PROMISE:
        if size != sizeof(RecordPromise):
            return -1
        if ballot_compare(&promise.ballot, &r.promised) >= 0:
            r.promised = promise.ballot
            # Only the leader of this ballot can hold a lease from this node: see leadership_bound.
            r.grant = promise.ballot
    elif type == RECORD_WATERMARK:
        if size != sizeof(RecordWatermark):
            return -1
        return learner_restore(r, watermark.chosen, watermark.chain)
    elif type == RECORD_ACCEPT:
        if size < sizeof(RecordAccept) or accept.value.size != size - sizeof(RecordAccept) or accept.ballot.round == 0:
            return -1
        if value_check(&accept.value, body + sizeof(RecordAccept), accept.value.size) < 0:
            return -1
        if learner_restore(r, accept.chosen, accept.chain) < 0:
            return -1
        if ballot_compare(&accept.ballot, &r.promised) > 0:
            r.promised = accept.ballot
            # A node may accept a value while another leader holds a lease from it. So this record does not show which
            # leader holds the lease.
            memset(&r.grant, 0, sizeof(Ballot))
        if r.before_base and instance < r.first_instance:
            return 0
        if not in_ring(r, instance):
            return -1
        s = slot_take(r, instance)
        if ballot_compare(&accept.ballot, &s.ballot) >= 0:  # keep the value with the highest ballot (rule 14)
            value_unref(s.value)
            s.value = value_copy(&accept.value, body + sizeof(RecordAccept))
            s.ballot = accept.ballot
    elif type == RECORD_LEARN:
        if size < sizeof(RecordLearn) or learn.value.size != size - sizeof(RecordLearn):
            return -1
        if value_check(&learn.value, body + sizeof(RecordLearn), learn.value.size) < 0:
            return -1
        if learner_restore(r, learn.chosen, learn.chain) < 0:
            return -1
        value = value_copy(&learn.value, body + sizeof(RecordLearn))
        result = learner_restore_value(r, instance, value)
        value_unref(value)
    else:
        return -1
    return result
