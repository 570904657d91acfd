# cython: language_level=3
"""Limits the time that the engine's thread spends on unauthenticated connections. Only nodes with TLS have this limit."""
from libc.stdint cimport int64_t
from paxos.native.network._conn cimport Conn, Net

cdef int64_t gate_clock() noexcept nogil                        # returns the processor time of this thread in ns
# Sets `familiar` of a new connection. Returns whether there is time for its handshake.
cdef bint gate_admits(const Net *net, Conn *conn) noexcept nogil
# Counts the work for a connection since `begun`, a time of gate_clock.
cdef void gate_charge(Net *net, const Conn *conn, int64_t begun) noexcept nogil
cdef void gate_pause(Net *net, int64_t until) noexcept nogil    # accepts no connections until this time
cdef void gate_tick(Net *net) noexcept nogil                    # ends a pause whose time is over
