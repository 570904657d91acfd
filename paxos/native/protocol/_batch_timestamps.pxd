# cython: language_level=3
"""Timestamps: a leader adds the times and the version of the rules to each new batch (rule 37).

A timestamp is a chunk with no origin node, addressed to a state machine of the library. The timestamp is part of the value, so it
stays the same if the value is resent, or if another leader proposes the value again.
"""
from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy, memset
from paxos.native.protocol._types cimport ChunkHead, Stamp, Value

cdef enum:
    STAMP_KIND = 0x1001             # the first bytes of the record: format 1, kind 16
    STAMP_BYTES = 84                # bytes of the whole chunk


cdef inline void stamp_write(Value *batch, const Stamp *stamp) noexcept nogil:
    """Writes a timestamp into the last STAMP_BYTES of a batch."""
    cdef uint8_t *at = batch.data + batch.size - STAMP_BYTES
    cdef uint32_t length = sizeof(Stamp)
    cdef ChunkHead head
    memset(&head, 0, sizeof(ChunkHead))
    head.size = 4 + length
    head.count = 1
    head.machine = 0xFFFFFFFCU      # SYSTEM_ID in group/system/records.py
    memcpy(at, &head, sizeof(ChunkHead))
    memcpy(at + sizeof(ChunkHead), &length, 4)
    memcpy(at + sizeof(ChunkHead) + 4, stamp, sizeof(Stamp))


cdef inline bint stamp_at(const Value *batch, size_t at) noexcept nogil:
    """Returns whether the chunk that begins at byte `at` of a batch is its timestamp."""
    cdef ChunkHead head
    cdef uint32_t words[2]
    if at + STAMP_BYTES != batch.size:
        return False
    memcpy(&head, batch.data + at, sizeof(ChunkHead))
    memcpy(words, batch.data + at + sizeof(ChunkHead), 8)
    return (head.machine == 0xFFFFFFFCU and head.origin == 0 and head.count == 1 and head.size == 4 + sizeof(Stamp)
            and words[0] == sizeof(Stamp) and words[1] == STAMP_KIND)


cdef inline void stamp_read(const Value *batch, Stamp *stamp) noexcept nogil:
    """Reads the timestamp of a batch that has one."""
    memcpy(stamp, batch.data + batch.size - sizeof(Stamp), sizeof(Stamp))
