# cython: language_level=3
"""Connects this node to its peers. Only the engine's thread uses these functions. No function blocks."""
from libc.stdint cimport uint32_t
from paxos.native.network._conn cimport Conn, Net

# Sets a peer's two addresses: one from the membership, and one from this node's cluster=. An unknown address is "". The caller
# must first clear the peer's entry in Net.peers.
cdef void dial_to(Net *net, uint32_t index, const char *in_members, const char *in_cluster) noexcept nogil
# Call this when it is time to dial a peer, and regularly while the peer's name is being resolved.
cdef void dial_due(Net *net, uint32_t index) noexcept nogil
# Logs a failed attempt to connect, after two seconds of failures and then once a minute. So nothing is logged if all
# nodes of a cluster start within two seconds, and a peer that stays down does not fill the log.
cdef void dial_failed(Net *net, uint32_t index, const char *why) noexcept nogil
# Call this at the first event on a dialled connection. It finds out whether the connection is open or has failed.
cdef void connected(Net *net, Conn *conn) noexcept nogil
# Call this after the peer has answered the HELLO on a dialled connection. From then on, other frames may be sent.
cdef void dial_proved(Net *net, Conn *conn) noexcept nogil
