# cython: language_level=3
"""Writes records to the log. While the disk is full, keeps them in memory."""
from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Effect, Frame

cdef extern from *:
    """
    #define PX_NOT_LOGGED UINT64_MAX
    """
    # The index of instances stores this number instead of a log position while a value waits in the backlog. No real
    # log position is as high as this number.
    const unsigned long long NOT_LOGGED "PX_NOT_LOGGED"

# Writes the record of an effect to the log. If the log has no space, adds the record to the backlog. g is NULL for a
# record of the bootstrap.
cdef void log_record(Host *h, uint32_t group, const Effect *e, const uint8_t *head, HostedGroup *g) noexcept nogil
# Returns whether the log has space for records of `size` bytes. The space that a checkpoint needs to free old segments
# is treated as occupied.
cdef bint log_takes(Host *h, size_t size) noexcept nogil
# Returns whether the log has space for the values that a leader would propose next.
cdef bint log_takes_queue(Host *h, const Replica *r) noexcept nogil
# Writes the records of the backlog to the log while there is space.
cdef void log_backlog(Host *h) noexcept nogil
# Raises an alarm the first time that this node receives a value too large for a log segment.
cdef void log_too_small(Host *h, uint32_t sender) noexcept nogil
cdef void backlog_free(Host *h) noexcept nogil
# Returns whether every value in a frame fits into a segment of this log. The sender may have larger segments. A record that fits
# into no segment would terminate this process.
cdef bint fits_log(const Host *h, const Frame *frame) noexcept nogil
