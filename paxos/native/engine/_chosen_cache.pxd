# cython: language_level=3
"""Delivers chosen values to Python, and to peers that missed them.

Python gets new values from memory, and older values from the log. Peers get all values from the log.
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._types cimport Frame, Value, ValueHead

# Fills in the header of a frame that this node sends. The caller sets the remaining fields: the crc, and the fields
# that only frames of a group have.
cdef void frame_head(Host *h, Frame *f, uint8_t type, size_t length) noexcept nogil

# Stores a newly chosen value in memory, and delivers it to Python if the queue has space.
cdef void cache_chosen(Host *h, HostedGroup *g, uint64_t instance, Value *value) noexcept nogil
# Continues the delivery to Python at `instance`. Call this after Python has restored a checkpoint of all earlier
# instances.
cdef void cache_jump(Host *h, HostedGroup *g, uint64_t instance) noexcept nogil
# Returns whether the next instance for Python must be read from the log.
cdef bint cache_behind(const HostedGroup *g) noexcept nogil
# Returns whether the value of an instance cannot be read from the log until a write has ended.
cdef bint cache_awaits_write(const Host *h, const HostedGroup *g, uint64_t instance) noexcept nogil
# Reads the next instances for Python from the log. One call reads only a limited number of instances.
cdef void cache_refill(Host *h, HostedGroup *g) noexcept nogil
# Sends one LEARNED frame to the member in row `index`, which has asked for values. Returns False if no frame was
# sent.
cdef bint cache_serve(Host *h, HostedGroup *g, uint32_t index) noexcept nogil
# Returns whether a record contains the value of this instance. If it does, fills in *head and points *data at the bytes
# of the value. The caller must have verified the crc of the record.
cdef bint value_in(const uint8_t *record, uint32_t size, uint32_t group, uint64_t instance, ValueHead *head,
                   const uint8_t **data) noexcept nogil
cdef void cache_free(HostedGroup *g) noexcept nogil
