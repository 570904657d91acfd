# cython: language_level=3
"""Stamps: a master adds the time and the version of the rules to each new batch (rule 37).

A stamp is a chunk of no node, for a state machine of the library. It is a part of the value. So it stays the same if the
value is sent again, or if another master proposes it again.
"""
from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy, memset
from paxos.protocol._types cimport ChunkHead, Stamp, Value

cdef enum:
    STAMP_KIND = 0x1001             # the first bytes of the record: format 1, kind 16
    STAMP_SIZE = 52                 # bytes of the whole chunk


cdef inline void stamp_write(Value *batch, const Stamp *stamp) noexcept nogil:
    """Writes a stamp into the last STAMP_SIZE bytes of a batch."""
    cdef uint8_t *at = batch.data + batch.size - STAMP_SIZE
    cdef uint32_t length = sizeof(Stamp)
    cdef ChunkHead head
    memset(&head, 0, sizeof(ChunkHead))
    head.size = 4 + length
    head.count = 1
    head.machine = 0xFFFFFFFCU      # SYSTEM in system/records.py
    memcpy(at, &head, sizeof(ChunkHead))
    memcpy(at + sizeof(ChunkHead), &length, 4)
    memcpy(at + sizeof(ChunkHead) + 4, stamp, sizeof(Stamp))
