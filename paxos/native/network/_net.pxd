# cython: language_level=3
"""The connections of the engine, and the frames on them. Only the engine's thread uses these functions.

Each node dials every other node. So there are two connections between two nodes. A node sends frames only on the
connection that it has dialled, and receives frames only on the connection that it has accepted. There is one exception:
a node answers a HELLO on the same connection, with a HELLO, a REFUSE, or both. A MEMBERS frame travels only as a part of
such an answer, so its receiver has dialled its sender (rule 30). The dialling node sends other frames only after it has received
the answering HELLO (rule 29).

Only net_poll blocks. All other functions return at once.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.network._conn cimport Conn, Net
from paxos.native.engine._queues cimport Queues
from paxos.native.protocol._types cimport Frame, Membership, Refuse, Value

cdef int net_init(Net *net, Queues *queues, uint32_t node, uint32_t max_frame, uint64_t max_out, int listening,
                  uint64_t seed) noexcept nogil
cdef void net_free(Net *net) noexcept nogil                     # does nothing if net_init was not called
# Closes the descriptors that a forked child process has inherited.
cdef void net_abandon(const Net *net) noexcept nogil
# Waits for events. Handles new, open, closed and writable connections, and consumes the engine's wake-up signals. Sets `more` on
# the connections with bytes to read. Returns whether anything has happened.
cdef bint net_poll(Net *net, int timeout_ms) noexcept nogil
cdef void net_read(Net *net, Conn *conn) noexcept nogil
# Returns the next complete and verified frame of a connection, or NULL. The frame is valid until the next call of
# net_frame or net_read.
cdef const Frame *net_frame(Net *net, Conn *conn) noexcept nogil
# Sends `hello`, the HELLO of this node, as the first frame on a connection. Afterwards the connection accepts only frames
# of protocol version `version`. Returns False if the connection has ended.
cdef bint net_hello(Net *net, Conn *conn, uint8_t version, const uint8_t *hello, size_t size) noexcept nogil
# Returns whether two connections lead to the same incarnation of a node.
cdef bint net_same(const Conn *a, const Conn *b) noexcept nogil
# Handles a refusal on a dialled connection, and closes the connection.
cdef void net_refused(Net *net, Conn *conn, const Refuse *refuse) noexcept nogil
# Call this after a valid HELLO from a member.
cdef void net_opened(Net *net, Conn *conn, uint32_t peer) noexcept nogil
# Refuses a connection, and closes it. `reason` is one of REASON_…. If `frame` is not NULL, sends `frame` first.
cdef void net_refuse(Net *net, Conn *conn, int reason, const uint8_t *frame, size_t size) noexcept nogil
cdef void net_tick(Net *net) noexcept nogil                     # dials peers, and closes connections that took too long
cdef int64_t net_deadline(const Net *net) noexcept nogil
cdef void net_sweep(Net *net) noexcept nogil                    # frees closed connections, at the end of a round
cdef bint net_more(const Net *net) noexcept nogil

# ---- functions of a NetworkLink (see native/engine/_state.pxd); `context` is the Net ----

# Sets the members and their addresses. Closes the connections with nodes that are not members any more.
cdef void net_members(void *context, const Membership *m) noexcept nogil
cdef void net_address(void *context, uint32_t node, const char *text) noexcept nogil
cdef void net_send(void *context, uint32_t peers, const uint8_t *head, size_t size, Value *value) noexcept nogil
cdef void net_flush(void *context, int64_t now) noexcept nogil
cdef uint32_t net_connected(void *context) noexcept nogil
