# cython: language_level=3
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Chunk, Replica
from paxos.native.protocol._types cimport AskTransfer, ChunkHead, Value

cdef inline uint32_t machine_of(const Value *chunk) noexcept nogil:
    return (<const ChunkHead *>chunk.data).machine

cdef inline bint requests_wait(const Replica *r) noexcept nogil:
    """Whether this leader has requests for which it has proposed no write set yet."""
    return r.requests.head != NULL or r.given.head != NULL

# Adds `ns` to the deadline of a chunk that nothing else refers to yet, if it is a request. So no two clocks are compared.
cdef void requests_shift_deadline(uint8_t *chunk, int64_t ns) noexcept nogil
cdef void requests_add(Replica *r, Chunk *c) noexcept nogil
# Gives waiting requests to Python, as far as the credit allows.
cdef void requests_give(Replica *r) noexcept nogil
# Call this right after the submission of a request that Python already has. Under another ballot, that copy has no effect.
cdef void requests_note_given(Replica *r, uint64_t round) noexcept nogil
# Whether this node leads, and has given out all requests of a write set under its present ballot.
cdef bint requests_admit_write_set(const Replica *r, const Value *write_set) noexcept nogil
# Forgets the requests that a write set answers, so that they are never refused.
cdef void requests_answered(Replica *r, const Value *write_set) noexcept nogil
# Called when the leader steps down. Removes and returns the oldest unanswered request, or NULL.
cdef Chunk *requests_recall(Replica *r) noexcept nogil

# Asks for a voter that can take over, if the requests have waited too long (rule 78).
cdef void requests_watch(Replica *r) noexcept nogil
# Handles an ASK_TRANSFER with `busy`: the question of a leader, or the offer of a voter.
cdef void requests_handle_ask_transfer(Replica *r, uint32_t index, const AskTransfer *body) noexcept nogil
# Tells the leader that this node could run the requests.
cdef void requests_offer(Replica *r) noexcept nogil
