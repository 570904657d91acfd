# cython: language_level=3
"""Read index: confirms linearizable reads without a log write (rule 20).

The *index* of a read is a watermark. A node may answer the read after it has applied all instances below the index.

    node 3                                node 1, the leader                    node 2
      |-- READ_INDEX, token 17 ------------>| watermark 900: the index            |
      |                                     |-- HEARTBEAT, round 5 -------------->|
      |                                     |<-------- HEARTBEAT_REPLY, round 5 --|
      |<------ READ_INDEX_REPLY 17: 900 ----| a quorum has answered               |

**Why this is enough.** The leader sends the round of heartbeats after the read arrived. Suppose that another leader has
already chosen a value under a higher ballot. Then a quorum has promised that ballot and refuses the heartbeats, so the
read is not confirmed. The leader must also have chosen an instance under its own ballot. Then its watermark is above
everything that was acknowledged before the read arrived. Raft uses the same idea: Ongaro, "Consensus: Bridging Theory
and Practice", 2014, section 6.4.

**Without a round.** A voter's READ_INDEX names the ballot that the voter has promised. The voter sends it after its reads
have arrived. So if that ballot is not above the leader's, the request says as much as an answer to a heartbeat, however late it
arrives. If this voter and the leader are a quorum, the leader answers at once. The request confirms no other request, because
that one's reads may have arrived later. It grants no lease.

**Many reads.** One round of heartbeats confirms all reads that arrived before it, from all nodes. A node sends one
READ_INDEX for all its reads that wait at that time. If it gets no answer, it sends the READ_INDEX again. A node may have
several requests in flight; group/calls/reads.py limits their number. Each request keeps its own round and its own index. An
answer also holds for all lower tokens, because their reads arrived earlier. So only the newest request is ever repeated.

**While the voters change,** a round needs answers from a quorum of the old voters and from a quorum of the new voters.
The answer of a new voter counts only after the change is in force. From then on, the leader confirms reads only after two
conditions are met: the new voters have promised its ballot, and the values that they reported are chosen. The reason is that the
new voters may have elected another leader under a lower ballot. That leader may have chosen values that this leader does not
know.
"""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.protocol._codec cimport out_effect
from paxos.native.protocol._membership cimport membership_led, remote_leader, votes
from paxos.native.protocol._replica cimport Asked, ROLE_LEADER, Replica, frame_begin, frame_end, invariant, slack, slack_of_voters
from paxos.native.protocol._types cimport (
    EFFECT_READ_INDEX, Effect, FRAME_READ_INDEX, FRAME_READ_INDEX_REPLY, HeartbeatReply, NO_ROW, ReadIndex,
    ReadIndexReply, ballot_compare, bit, is_quorum_of_all, incarnation_tag_of, xrealloc,
)

cdef enum:
    EARLIER_REQUESTS = 16           # the leader keeps this many earlier requests for each member, on average


cdef void read_index_ask(Replica *r, uint64_t token) noexcept nogil:
    r.read_token = token
    r.read_due = r.now


cdef Asked *_renew(Replica *r, uint32_t index) noexcept nogil:
    """Returns the entry for a new request of a member. The previous request is kept if its round is in flight."""
    cdef Asked *asked = &r.asked_reads[index]
    if asked.read.token != 0 and asked.round != 0 and not asked.answered and r.earlier_count < EARLIER_REQUESTS * r.members.count:
        r.earlier_reads = <Asked *>xrealloc(r.earlier_reads, (r.earlier_count + 1) * sizeof(Asked))
        r.earlier_reads[r.earlier_count] = asked[0]
        r.earlier_count += 1
    asked.member = index
    asked.round = 0
    asked.answered = False
    return asked


cdef void _forget_earlier(Replica *r) noexcept nogil:
    free(r.earlier_reads)
    r.earlier_reads = NULL
    r.earlier_count = 0


cdef inline bint _may_confirm(const Replica *r) noexcept nogil:
    """Whether this node leads, and its watermark covers all that earlier leaders have chosen."""
    return r.role == ROLE_LEADER and r.leader_settled and membership_led(r)


cdef bint _confirms_itself(const Replica *r, uint32_t index, const ReadIndex *body) noexcept nogil:
    """Whether a request shows that a quorum had promised no higher ballot after its reads arrived. The quorum is its sender
    and this leader, which would have stepped down before such a promise."""
    if body.promised.round == 0 or ballot_compare(&body.promised, &r.ballot) > 0:
        return False
    return r.members.since[index] <= r.chosen and is_quorum_of_all(&r.members, r.chosen, bit(r.self) | bit(index))


cdef bint read_index_asked(Replica *r, uint32_t index, const ReadIndex *body) noexcept nogil:
    cdef Asked *asked = &r.asked_reads[index]
    if r.role != ROLE_LEADER:
        return False
    # A node may use the same tokens again after a restart. So the restart count and the incarnation tag are compared,
    # too.
    if (body.read.restart_count == asked.read.restart_count and body.read.incarnation_tag == asked.read.incarnation_tag
            and body.read.token <= asked.read.token):
        if body.read.token == asked.read.token and asked.answered:
            _tell_member(r, asked)  # the first answer was probably lost
        return False                # a duplicate or stale request
    _renew(r, index).read = body.read
    return _may_confirm(r) and _confirms_itself(r, index, body)


cdef void read_index_answer_now(Replica *r, uint32_t index) noexcept nogil:
    cdef Asked *asked = &r.asked_reads[index]
    asked.index = r.chosen
    asked.answered = True
    r.quiet_since = r.now           # the request never waits, so sleep_due would take this group for idle
    _tell_member(r, asked)


cdef void read_index_elected(Replica *r) noexcept nogil:
    """Discards the answers to heartbeats of earlier ballots. These answers do not count for the new ballot."""
    memset(r.answered, 0, sizeof(r.answered))


cdef void read_index_step_down(Replica *r) noexcept nogil:
    memset(r.asked_reads, 0, sizeof(r.asked_reads))
    _forget_earlier(r)
    r.read_due = r.now


cdef bint _answered(const Replica *r, uint64_t round, uint64_t index) noexcept nogil:
    """Whether a quorum has answered this heartbeat round. Only members whose votes are in force at `index` count."""
    cdef uint32_t i, mask = bit(r.self)
    for i in range(r.members.count):
        if r.answered[i] >= round and r.members.since[i] <= index:
            mask |= bit(i)
    return is_quorum_of_all(&r.members, index, mask)


cdef inline bint _passed(const Replica *r, const Asked *asked) noexcept nogil:
    """Whether a change of the voters came into force after the round was sent. In that case this node no longer knows
    which members had to answer."""
    return asked.round != 0 and asked.index < r.members.in_force <= r.chosen


cdef bint _wants_round(const Replica *r, const Asked *asked) noexcept nogil:
    """Whether the leader must send a round of heartbeats for this read. A round is needed if the leader has sent no
    round for this read yet, or if a change of the voters came into force after that round. Lost answers need no extra
    round, because the next regular heartbeat brings new answers."""
    if asked.read.token == 0 or asked.answered:
        return False
    if asked.round == 0:
        return True
    return <uint64_t>r.now >= asked.round + <uint64_t>r.options.resend and _answered(r, asked.round, r.chosen)


cdef bint read_index_due(const Replica *r) noexcept nogil:
    cdef uint32_t i
    if not _may_confirm(r):
        return False
    if r.read_token != 0 and r.read_token != r.asked_reads[r.self].read.token:
        return True
    for i in range(r.members.count):
        if _wants_round(r, &r.asked_reads[i]):
            return True
    return False


cdef void read_index_begin(Replica *r) noexcept nogil:
    cdef Asked *asked
    cdef uint32_t i
    invariant(r, "read-follows-take-over", r.leader_settled and membership_led(r))
    if r.read_token != 0 and r.read_token != r.asked_reads[r.self].read.token:
        _renew(r, r.self).read.token = r.read_token
    for i in range(r.members.count):
        asked = &r.asked_reads[i]
        if _wants_round(r, asked):
            asked.round = r.round
            asked.index = r.chosen


cdef void _tell(Replica *r, uint64_t token, uint64_t index) noexcept nogil:
    cdef Effect *e = out_effect(&r.out, EFFECT_READ_INDEX)
    e.instance = index
    e.after = token
    if token == r.read_token:
        r.read_token = 0


cdef void _tell_member(Replica *r, const Asked *asked) noexcept nogil:
    cdef ReadIndexReply *body = <ReadIndexReply *>frame_begin(
        r, FRAME_READ_INDEX_REPLY, bit(asked.member), 0, sizeof(ReadIndexReply))
    body.read = asked.read
    body.index = asked.index
    frame_end(r, NULL)


cdef inline void _confirm(Replica *r, Asked *asked) noexcept nogil:
    """Answers a request if a quorum has answered its round."""
    if (asked.read.token == 0 or asked.answered or asked.round == 0 or _passed(r, asked)
            or not _answered(r, asked.round, asked.index)):
        return
    asked.answered = True
    if asked.member == r.self:
        _tell(r, asked.read.token, asked.index)
    else:
        _tell_member(r, asked)


cdef void _answer(Replica *r) noexcept nogil:
    cdef Asked *asked
    cdef uint32_t i, remaining = 0
    for i in range(r.earlier_count):
        asked = &r.earlier_reads[i]
        if r.asked_reads[asked.member].read.token == 0 or r.asked_reads[asked.member].answered or _passed(r, asked):
            continue                # the member is gone, or the answer to its newest request also covers this request
        _confirm(r, asked)
        if not asked.answered:
            r.earlier_reads[remaining] = asked[0]
            remaining += 1
    if r.earlier_count != 0 and remaining == 0:
        _forget_earlier(r)
    r.earlier_count = remaining
    for i in range(r.members.count):
        _confirm(r, &r.asked_reads[i])


cdef void read_index_answered(Replica *r, uint32_t index, const HeartbeatReply *body) noexcept nogil:
    if body.sent_at > r.answered[index] and body.sent_at <= r.round:
        r.answered[index] = body.sent_at
        _answer(r)


cdef void read_index_reply(Replica *r, const ReadIndexReply *body) noexcept nogil:
    if (0 < body.read.token <= r.read_token and body.read.restart_count == r.restart_count
            and body.read.incarnation_tag == incarnation_tag_of(r.inc_lo)):
        _tell(r, body.read.token, body.index)


cdef void read_index_pump(Replica *r) noexcept nogil:
    cdef ReadIndex *body
    cdef uint32_t leader = remote_leader(r)
    if r.role == ROLE_LEADER:
        if is_quorum_of_all(&r.members, r.chosen, bit(r.self)):
            _answer(r)              # this node alone is a quorum
        return
    if r.read_token != 0 and r.now >= r.read_due and leader != NO_ROW:
        body = <ReadIndex *>frame_begin(r, FRAME_READ_INDEX, bit(leader), 0, sizeof(ReadIndex))
        # The frame only says that this node has promised nothing higher. So it need not wait until the promise is durable.
        if votes(r):
            body.promised = r.promised
        body.read.token = r.read_token
        body.read.restart_count = r.restart_count
        body.read.incarnation_tag = incarnation_tag_of(r.inc_lo)
        frame_end(r, NULL)
        r.read_due = r.now + r.options.resend + slack(r, leader) + slack_of_voters(r)


cdef int64_t read_index_deadline(const Replica *r) noexcept nogil:
    if r.read_token != 0 and remote_leader(r) != NO_ROW:
        return r.read_due
    return 0x7FFFFFFFFFFFFFFF
