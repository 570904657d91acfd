# cython: language_level=3
from libc.stdint cimport uint32_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Accept, Prepare, Value

cdef void acceptor_prepare(Replica *r, uint32_t index, const Prepare *p) noexcept nogil
# Returns False if this node has promised a higher ballot. Otherwise the sender is the leader, and the function returns
# True, even if this node did not vote for the value.
cdef bint acceptor_accept(Replica *r, uint32_t index, const Accept *a, Value *value) noexcept nogil
# Logs all accepted values above the watermark again, so that their older records can be deleted (rule 15).
cdef void acceptor_log_again(Replica *r) noexcept nogil
