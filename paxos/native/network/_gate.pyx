# cython: language_level=3
"""Limits the time that the engine's thread spends on unauthenticated connections (rule 40).

A TLS handshake costs as much as hundreds of values, and anybody can ask for one. So unauthenticated connections have a budget of
processor time. Unauthenticated peers must not use up the budget that a member needs after its restart. So there are two budgets:
one for the IP addresses of members, and one for all other addresses.

While a budget is exhausted, the node accepts new connections from that budget's addresses and closes them at once. This work is
not charged to any budget. If the connections were left waiting, they would fill the listen backlog, and the kernel would drop the
connection attempts of members, too.

An IP address does not authenticate anyone. It only decides which budget is charged.
"""
from libc.errno cimport errno
from libc.stdint cimport int64_t, uint32_t
from libc.string cimport memcmp
from posix.time cimport CLOCK_THREAD_CPUTIME_ID, clock_gettime, timespec
from paxos.native._syscalls cimport READABLE, poller_change
from paxos.native.network._conn cimport PEER_ENDPOINTS, Conn, Net, Peer, complain
from paxos.native.network._sockets cimport Address, address_words

cdef enum:
    BUDGET_DIVISOR = 100            # each budget is 1/BUDGET_DIVISOR of the thread's time
    SAVED_NS = 50000000             # an unused budget grows up to this many ns: enough for the handshakes of all members
    WAKING_NS = 20000               # ns for the work that is not measured: accepting, the rest of the round, and closing
    DEBT_NS = 2000000000            # maximum ns for which an exhausted budget blocks new connections


cdef bint _same_host(const Address *address, const uint32_t *words) noexcept nogil:
    cdef uint32_t own[4]
    return address_words(address, own) and memcmp(own, words, sizeof(own)) == 0


cdef bint _of_a_member(const Net *net, const uint32_t *words) noexcept nogil:
    cdef const Peer *p
    cdef uint32_t i, endpoint, k
    for i in range(net.peer_count):
        p = &net.peers[i]
        if _same_host(&p.source, words):
            return True
        for endpoint in range(PEER_ENDPOINTS):
            for k in range(p.endpoints[endpoint].found_count):
                if _same_host(&p.endpoints[endpoint].found[k], words):
                    return True
    return False


cdef void _listen_for(Net *net, unsigned int events) noexcept nogil:
    if poller_change(&net.poller, net.listening, events, &net.listening) != 0:
        complain(net, "watching the listening socket failed", errno)


cdef void gate_pause(Net *net, int64_t until) noexcept nogil:
    if not net.accept_again:
        _listen_for(net, 0)         # otherwise the poller would report the waiting connections again and again
    net.accept_again = max(net.accept_again, until)


cdef int64_t gate_clock() noexcept nogil:
    cdef timespec t
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t)      # cannot fail: the clock exists and the pointer is valid
    return <int64_t>t.tv_sec * 1000000000 + t.tv_nsec


cdef bint gate_admits(const Net *net, Conn *conn) noexcept nogil:
    cdef uint32_t words[4]
    conn.familiar = address_words(&conn.address, words) and _of_a_member(net, words)
    return net.paid_at[conn.familiar] <= net.now


cdef void gate_charge(Net *net, const Conn *conn, int64_t begun) noexcept nogil:
    cdef int64_t paid = max(net.paid_at[conn.familiar], net.now - <int64_t>SAVED_NS * BUDGET_DIVISOR)
    net.paid_at[conn.familiar] = min(paid + (gate_clock() - begun + WAKING_NS) * BUDGET_DIVISOR, net.now + DEBT_NS)


cdef void gate_tick(Net *net) noexcept nogil:
    if net.accept_again and net.now >= net.accept_again:
        net.accept_again = 0
        _listen_for(net, READABLE)
