# cython: language_level=3
from libc.stdint cimport uint8_t, uint32_t
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._types cimport Frame, Value

# Handles a JOIN frame. With this frame, a new incarnation of a member asks to replace the old incarnation. The
# new incarnation has already stored the bootstrap record durably.
cdef void members_join(Host *h, const Frame *frame) noexcept nogil
# Call this once in each round. A node without a leader *seeks* newer members, and `h.seeks_since` is set meanwhile. Returns
# whether to ask now. The caller then sends a HELLO to each member, and to each other node in cluster= (rule 30).
cdef bint members_seek(Host *h) noexcept nogil
# Notes that an unknown node has connected, and claims newer members. This may raise an alarm, and has no other effect.
cdef void members_claimed(Host *h, uint32_t node) noexcept nogil
# Writes the MEMBERS frame that answers a HELLO into `out`, and returns its size. Returns 0 if the sender needs none. The
# sender needs one if its membership is older, or if it was removed or replaced.
cdef size_t members_answer(const Host *h, const Frame *hello, uint8_t *out) noexcept nogil
# Handles a MEMBERS frame. It must have arrived on a connection that this node has dialled: any other sender may be a copy
# that runs elsewhere, and has chosen its members together with other copies (rule 30).
cdef void members_told(Host *h, const Frame *frame) noexcept nogil
# Returns whether another incarnation of the sending node is a member, and is still alive. The caller must then refuse
# the sender. Otherwise the living member would lose its membership and its connections.
cdef bint members_rival_alive(const Host *h, const Frame *frame) noexcept nogil
# Proposes the new table of members that Python has requested. If this node cannot propose the table, nothing changes,
# and Python gets no answer. Python watches the membership to learn the outcome.
cdef void members_change(Host *h, HostedGroup *g, const Value *value) noexcept nogil
