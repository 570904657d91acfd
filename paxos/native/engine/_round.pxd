# cython: language_level=3
"""The functions that make up one round of a node. _round.pyx describes their order."""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.engine._state cimport Host
from paxos.native.protocol._types cimport Frame

cdef enum RoundFrame:               # the result of round_frame()
    ROUND_TAKEN = 0                 # the frame was handled or ignored
    ROUND_NOT_ADMITTED = 1          # the sender belongs to another cluster, or is not a member
    ROUND_NO_GROUP = 2              # the frame was ignored: this node does not know its group yet, or not any more
    ROUND_TOO_LARGE = 3             # a value in the frame is too large for the segments of this log

# -- Before the first round, recovery reads the records of the log three times:
# 1. host_restore_first, oldest record first: restores the bootstrap.
# 2. host_restore_first with `newest`, newest record first: restores the newest RECORD_BASE of each group.
# 3. host_restore, oldest record first: restores everything else. Then host_restored ends the recovery.
# host_restore_first and host_restore return 0, or -1 if the record contradicts earlier records.
cdef int host_restore_first(Host *h, uint8_t type, uint32_t group, uint64_t instance, const uint8_t *body,
                            uint32_t size, uint64_t position, bint newest) noexcept nogil
cdef int host_restore(Host *h, uint8_t type, uint32_t group, uint64_t instance, const uint8_t *body, uint32_t size,
                      uint64_t position) noexcept nogil
cdef void host_restored(Host *h) noexcept nogil
cdef void round_start(Host *h, int64_t now) noexcept nogil
cdef void host_free(Host *h) noexcept nogil                     # frees everything except the queues

# -- a round
cdef void round_begin(Host *h, int64_t now) noexcept nogil
cdef bint round_awaits_write(const Host *h) noexcept nogil      # whether round_write must be called in place of this round
cdef int round_hello(Host *h, const Frame *frame) noexcept nogil        # handles a HELLO; returns a RefuseReason
cdef int round_frame(Host *h, const Frame *frame) noexcept nogil        # handles any other verified frame
cdef void round_peer(Host *h, uint32_t index, bint up) noexcept nogil   # handles a new or lost connection to a member
cdef bint round_steps(Host *h) noexcept nogil                   # returns True if the node stops now
cdef bint round_writes(Host *h) noexcept nogil                  # returns whether round_write must be called next
cdef void round_write(Host *h) noexcept nogil                   # completes a log write, and waits for the disk
cdef void round_end(Host *h) noexcept nogil
cdef int64_t round_deadline(Host *h) noexcept nogil             # time when the next round is due (may be in the past)
