# cython: language_level=3
"""The gate of a listening socket (rule 40), without an engine. The test sets the clock. All times are in ns."""
from libc.stdint cimport int64_t
from libc.string cimport memset

from paxos._kernel cimport READABLE, Wake, poller_add, poller_close, poller_open, wake_close, wake_open
from paxos.network._conn cimport Conn, Net
from paxos.network._gate cimport gate_charge, gate_clock, gate_tick
from paxos.network._sockets cimport address_set


cdef class BareGate:
    """``listening`` is a socket. ``members`` are IP addresses."""
    cdef Net net
    cdef Wake wake

    def __cinit__(self, int listening, members):
        self.net.listening, self.net.poller.epoll = listening, -1
        if (wake_open(&self.wake) or poller_open(&self.net.poller, &self.wake)
                or poller_add(&self.net.poller, listening, READABLE, &self.net.listening)):
            raise OSError("the socket cannot be watched")
        self.net.now = self.net.limited_at = 1      # no log message is due, so the gate needs no queues
        self.net.filter_refused = True              # the same for the message about the filter
        for host in members:
            if address_set(&self.net.peers[self.net.peer_count].source, host.encode(), 1) != 0:
                raise ValueError(f"{host!r} is no IP address")
            self.net.peer_count += 1

    def __dealloc__(self):
        poller_close(&self.net.poller)
        wake_close(&self.wake)

    def charge(self, int64_t work, bint familiar):
        """A connection has taken this much processor time."""
        cdef Conn conn
        memset(&conn, 0, sizeof(conn))
        conn.familiar = familiar
        gate_charge(&self.net, &conn, gate_clock() - work)

    def wait(self, int64_t time):
        self.net.now += time
        gate_tick(&self.net)

    def limits(self):
        """Whether the gate keeps any connections out."""
        return self.net.accept_again != 0 or self.net.filter_until != 0
