# cython: language_level=3
"""The record ``Calls`` of group/system/records.py, for compiled code."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

cdef extern from *:
    const uint32_t SYSTEM "0xFFFFFFFCU"
    const uint32_t CALLS "0xFFFFFFFBU"

cdef enum:
    CALLS_KIND = 0x1301             # the first bytes of the record: format 1, kind 19

cdef struct CallHead:
    uint32_t kind
    uint32_t padding
    uint32_t machine
    uint32_t count
    uint8_t caller[16]
    uint64_t number
    uint64_t watermark
    uint64_t expiry


cdef inline bint call_head_read(bytes data, CallHead *head) except -1:
    """Returns whether `data` begins with a record `Calls`. If so, reads it."""
    if <size_t>len(data) < sizeof(CallHead):
        return False
    memcpy(head, <const char *>data, sizeof(CallHead))
    return head.kind == CALLS_KIND
