# cython: language_level=3
from libc.stdint cimport uint8_t, uint64_t
from paxos.native.protocol._types cimport ChunkHead, Value

# Copies the head of the chunk at `p` to *head. Returns a pointer to the bytes after the head. Raises StorageError if
# the chunk is longer than the bytes up to `end`.
cdef const uint8_t *chunk_head(ChunkHead *head, const uint8_t *p, const uint8_t *end, uint64_t instance) except NULL
# Appends the entries of a chunk to `values`. `p` points to the first byte after the head of the chunk. Returns a
# pointer to the next chunk.
cdef const uint8_t *chunk_values(const ChunkHead *head, const uint8_t *p, uint64_t instance, list values) except NULL
# Returns a value as [(state machine, [bytes, ...]), ...]. Consecutive chunks for one state machine are joined.
cdef list value_runs(Value *value, uint64_t instance)
