# cython: language_level=3
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Ballot, Frame, LogTruncated, Learn, Membership, Value

# Handles a notice of the leader: instances own_from to chosen - 1 were chosen under this ballot.
cdef void learner_notice(Replica *r, const Ballot *ballot, uint64_t own_from, uint64_t chosen) noexcept nogil
# Raises the watermark up to the first instance that is not marked as chosen.
cdef void learner_advance(Replica *r) noexcept nogil
# Logs the watermark.
cdef void learner_watermark(Replica *r) noexcept nogil
cdef void learner_observe(Replica *r, uint32_t index, const Frame *frame) noexcept nogil
cdef void learner_serve(Replica *r, uint32_t index, const Learn *body) noexcept nogil
# Answers earlier Learn requests for instances that this node did not know at that time.
cdef void learner_serve_expected(Replica *r) noexcept nogil
cdef void learner_log_truncated(Replica *r, uint32_t index, const LogTruncated *body) noexcept nogil
cdef void learner_learned(Replica *r, const Frame *frame) noexcept nogil
# Sends a Learn if this node lacks chosen instances, unless it is still waiting for the answer to an earlier Learn.
cdef void learner_ask(Replica *r) noexcept nogil
# Called on a node without a vote that has been without a leader for a long time. Such a node cannot start an election. So it
# asks one member after another for chosen values.
cdef void learner_wonder(Replica *r) noexcept nogil
cdef void learner_tick(Replica *r) noexcept nogil
# Recovery: handles the watermark and the chain checksum in a log record. Returns 0, or -1 if the values in the log do
# not lead to this watermark and this checksum.
cdef int learner_restore(Replica *r, uint64_t chosen, uint32_t chain) noexcept nogil
cdef int learner_restore_value(Replica *r, uint64_t instance, Value *value) noexcept nogil
# Called after a checkpoint was installed. The checkpoint covers all instances below `instance`, which is above the
# watermark.
cdef void learner_install(Replica *r, uint64_t instance, uint32_t chain, const Membership *members) noexcept nogil
# Makes the log begin at instance `first`. `chain` is the chain checksum of all instances below `first`.
cdef void learner_base(Replica *r, uint64_t first, uint32_t chain) noexcept nogil
# Recovery: handles the newest RECORD_BASE, before all other records. Returns 0, or -1 if the record is invalid.
cdef int learner_restore_base(Replica *r, uint64_t first, const uint8_t *body, uint32_t size) noexcept nogil
