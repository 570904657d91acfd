# cython: language_level=3
"""Limits the time that the engine's thread spends on unauthenticated connections. Only nodes with TLS have this limit."""
from libc.stdint cimport int64_t
from paxos.native.network._conn cimport Conn, Net

cdef int64_t gate_clock() noexcept nogil                        # returns the processor time of this thread in ns
# Sets `familiar` on a new connection. Returns whether the CPU budget for its address has time left for a handshake.
cdef bint gate_admits(const Net *net, Conn *conn) noexcept nogil
# Charges the processor time since `begun`, a reading of gate_clock, to the budget of the connection.
cdef void gate_charge(Net *net, const Conn *conn, int64_t begun) noexcept nogil
cdef void gate_pause(Net *net, int64_t until) noexcept nogil    # accepts no connections until this time
cdef void gate_tick(Net *net) noexcept nogil                    # resumes accepting once the pause has expired
