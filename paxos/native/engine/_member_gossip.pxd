# cython: language_level=3
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._types cimport Frame, Value

# Handles a JOIN frame. With this frame, a new incarnation of a member asks to replace the old incarnation. The
# new incarnation has already stored the bootstrap record durably.
cdef void members_join(Host *h, const Frame *frame) noexcept nogil
# Notes that this node has reached a member.
cdef void members_met(Host *h) noexcept nogil
# Handles a MEMBERS frame, in which another node sends its membership.
cdef void members_told(Host *h, const Frame *frame, bint answers) noexcept nogil
# Returns whether another incarnation of the sending node is a member, and is still alive. The caller must then refuse
# the sender. Otherwise the living member would lose its membership and its connections.
cdef bint members_rival_alive(const Host *h, const Frame *frame) noexcept nogil
# Proposes the new table of members that Python has requested. If this node cannot propose the table, nothing changes,
# and Python gets no answer. Python watches the membership to learn the outcome.
cdef void members_change(Host *h, HostedGroup *g, const Value *value) noexcept nogil
