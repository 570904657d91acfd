# cython: language_level=3
"""A reserve of descriptors for the nodes of this process. These functions need no GIL."""

cdef enum:
    RESERVED_DESCRIPTORS = 8        # number of descriptors in the reserve
    LOG_DESCRIPTORS = 4             # number of reserved descriptors that only the log and the checkpoints may use

# Call reserve_open when a node opens its data directory, and reserve_close when the node closes it.
cdef void reserve_open() noexcept nogil
cdef void reserve_close() noexcept nogil
# Call reserve_lend after a system call has failed with `error`. If reserve_lend returns True, retry the system call, and then
# call reserve_refill. Returns False if `error` does not mean "out of descriptors", or if the reserve has at most `least`
# descriptors.
cdef bint reserve_lend(int error, int least) noexcept nogil
cdef void reserve_refill() noexcept nogil
# Fills the reserve. Call this after closing a descriptor.
cdef void reserve_returned() noexcept nogil
cdef bint reserve_short(int error) noexcept nogil       # whether an errno means "out of descriptors"
