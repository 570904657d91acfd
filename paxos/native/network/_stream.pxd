# cython: language_level=3
"""The bytes of a connection, with or without TLS. These functions close a connection that has failed."""
from libc.stdint cimport uint8_t
from paxos.native.network._conn cimport Conn, Net, Peer
from paxos.native.network._tls cimport TlsContext

# Reads up to `capacity` bytes, and returns their number. Sets conn.more.
cdef size_t stream_read(Net *net, Conn *conn, uint8_t *out, size_t capacity) noexcept nogil
# Sends one of the first frames of a connection. Returns False if the connection has ended.
cdef bint stream_send(Net *net, Conn *conn, const uint8_t *frame, size_t size) noexcept nogil
cdef bint stream_waits(const Peer *p) noexcept nogil            # returns whether stream_flush could send something
cdef void stream_flush(Net *net, Peer *p) noexcept nogil        # sends from the queue of a peer
# Hands a new context over to the engine's thread. Any thread may call this function.
cdef void stream_renew(Net *net, TlsContext *context) noexcept nogil
# Switches to the context from stream_renew, if any. Closes the connections with nodes that the new context does not trust.
cdef void stream_take_renewed(Net *net) noexcept nogil
