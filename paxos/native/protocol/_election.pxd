# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport (
    AskTransfer, Ballot, Frame, Prevote, PrevoteReply, Promise, PromiseValue, Transfer, Value,
)

# Whether this node waits for promises: as a candidate, or as a leader that asks new voters.
cdef bint election_collects(const Replica *r) noexcept nogil
# Returns the ns that log writes may add to an election. Without them, candidates on slow disks would overtake each other for ever.
cdef int64_t election_disk_time(const Replica *r) noexcept nogil
cdef void election_start(Replica *r) noexcept nogil
cdef void election_tick(Replica *r) noexcept nogil
cdef void election_prevote(Replica *r, uint32_t index, const Frame *frame, const Prevote *body) noexcept nogil
cdef void election_prevote_reply(Replica *r, uint32_t index, const PrevoteReply *body) noexcept nogil
cdef void election_transferred(Replica *r, uint32_t index, const Transfer *body) noexcept nogil
cdef void election_promise_value(Replica *r, uint32_t index, const PromiseValue *body, Value *value) noexcept nogil
cdef void election_promise(Replica *r, uint32_t index, const Frame *frame, const Promise *body) noexcept nogil
# Called at the end of each step. Returns True if this node is a candidate and a quorum has promised its ballot. In that
# case the caller makes this node the leader. If the watermark has moved since the last Prepare, the candidate first
# asks for new promises.
cdef bint election_won(Replica *r) noexcept nogil
# Called by a leader at the end of each step. After a change of the voters, the leader asks the new voters to promise
# its ballot. Until a quorum of the new voters has promised, the leader proposes nothing at instances where the new
# voters decide (rule 8).
cdef void election_extend(Replica *r) noexcept nogil
cdef void election_leader_contact(Replica *r, const Ballot *ballot) noexcept nogil
cdef void election_leader_lost(Replica *r, uint32_t index) noexcept nogil
# Reports that this node was not listening for `time` ns. That time does not count towards the timeouts for other nodes.
cdef void election_deaf(Replica *r, int64_t time) noexcept nogil
# Returns the bits of this node and of all members that this node has heard from within the longest election timeout.
cdef uint32_t election_reachable(const Replica *r) noexcept nogil
# Whether the members returned by election_reachable are a quorum.
cdef bint election_has_quorum(const Replica *r) noexcept nogil
# Called by a leader that no longer hears from a quorum. Tells all members that this leader steps down.
cdef void election_give_up(Replica *r) noexcept nogil
# Whether a frame has a ballot so far above all known ballots that no real election can have produced it (rule 32).
cdef bint election_leaps(const Replica *r, const Frame *frame) noexcept nogil
cdef bint election_should_transfer(const Replica *r, uint32_t index, const AskTransfer *body) noexcept nogil
