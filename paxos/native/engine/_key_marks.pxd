# cython: language_level=3
from libc.stdint cimport int64_t
from paxos.native.engine._board cimport Board
from paxos.native.protocol._types cimport Value

# Publishes a mark for all that a value would change if it were chosen at this instance.
cdef void mark_value(Board *board, int64_t instance, const Value *value) noexcept nogil
