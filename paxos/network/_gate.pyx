# cython: language_level=3
"""Limits the time that the engine's thread spends on connections that have proved nothing (rule 40).

A TLS handshake costs as much as hundreds of values, and anybody can ask for one. So such connections have a budget of
processor time. Strangers must not use up the budget that a member needs after its restart. So there are two budgets:

- One is for the IP addresses of members. If this budget is used up, new connections wait in the queue of the listening
  socket.
- One is for all other addresses. If this budget is used up, a filter in the kernel drops packets from these addresses
  to the listening socket. So strangers cannot fill the queue of that socket, either. The portable calls have no
  such filter, and some kernels allow it only with CAP_NET_ADMIN. Without it, all new connections wait in the queue.

An address proves nothing. It only decides which budget pays.
"""
from libc.errno cimport errno
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t
from libc.stdio cimport snprintf
from libc.string cimport memcmp, memcpy, strerror
from posix.time cimport CLOCK_THREAD_CPUTIME_ID, clock_gettime, timespec
from paxos._kernel cimport READABLE, FilterStep, poller_change, tcp_filter
from paxos.engine._queues cimport queues_log
from paxos.network._conn cimport PEER_PLACES, Conn, Net, Peer, complain
from paxos.network._sockets cimport Address, address_words

cdef enum:                          # the codes of classic BPF
    BPF_LD = 0
    BPF_JMP = 5
    BPF_RET = 6
    BPF_W = 0
    BPF_B = 0x10
    BPF_ABS = 0x20
    BPF_JEQ = 0x10
    BPF_JGE = 0x30
    SKF_NET_OFF = -0x100000         # the offset of the IP header

cdef enum:
    SHARE = 100                     # each budget is this part of the time of the thread
    SAVED = 50000000                # an unused budget grows up to this many ns: enough for the handshakes of all members
    WAKING = 20000                  # ns for the work that is not measured: the rest of the round, and closing
    FILTER_FOR = 100000000          # minimum ns for which the filter stays
    DEBT = 2000000000               # maximum ns for which past work keeps new connections out
    HOSTS = 64                      # maximum number of addresses that count as those of members

cdef struct Hosts:                  # IP addresses, as address_words returns them
    uint32_t count
    uint32_t words[HOSTS][4]

cdef struct Program:
    unsigned short count
    FilterStep steps[11 * HOSTS + 1]


cdef bint _has(const Hosts *hosts, const uint32_t *words) noexcept nogil:
    cdef uint32_t i
    for i in range(hosts.count):
        if memcmp(hosts.words[i], words, 16) == 0:
            return True
    return False


cdef void _add(Hosts *hosts, const Address *address) noexcept nogil:
    cdef uint32_t words[4]
    if address_words(address, words) and hosts.count < HOSTS and not _has(hosts, words):
        memcpy(hosts.words[hosts.count], words, 16)
        hosts.count += 1


cdef void _find_members(const Net *net, Hosts *hosts) noexcept nogil:
    cdef const Peer *p
    cdef uint32_t i, place, k
    hosts.count = 0
    for i in range(net.peer_count):
        _add(hosts, &net.peers[i].source)
    for i in range(net.peer_count):
        p = &net.peers[i]
        for place in range(PEER_PLACES):
            for k in range(p.places[place].found_count):
                _add(hosts, &p.places[place].found[k])


cdef void _emit(Program *program, int code, uint32_t number, int skip_if=0, int skip_else=0) noexcept nogil:
    program.steps[program.count] = FilterStep(<uint16_t>code, <uint8_t>skip_if, <uint8_t>skip_else, number)
    program.count += 1


cdef bint _only_members(Net *net) noexcept nogil:
    """Attaches a filter (classic BPF) that lets only packets from members through. Returns False if this fails."""
    cdef Program program
    cdef char text[320]
    cdef Hosts hosts
    cdef const uint32_t *words
    cdef uint32_t i
    cdef int k
    program.count = 0
    _find_members(net, &hosts)
    for i in range(hosts.count):
        words = hosts.words[i]
        _emit(&program, BPF_LD | BPF_B | BPF_ABS, <uint32_t>SKF_NET_OFF)        # an IP header begins with its version
        if words[0] == 0 and words[1] == 0 and words[2] == 0xFFFF:
            _emit(&program, BPF_JMP | BPF_JGE, 0x60, 3, 0)
            _emit(&program, BPF_LD | BPF_W | BPF_ABS, <uint32_t>(SKF_NET_OFF + 12))
            _emit(&program, BPF_JMP | BPF_JEQ, words[3], 0, 1)
        else:
            _emit(&program, BPF_JMP | BPF_JGE, 0x60, 0, 9)
            for k in range(4):
                _emit(&program, BPF_LD | BPF_W | BPF_ABS, <uint32_t>(SKF_NET_OFF + 8 + 4 * k))
                _emit(&program, BPF_JMP | BPF_JEQ, words[k], 0, 7 - 2 * k)
        _emit(&program, BPF_RET, <uint32_t>-1)
    _emit(&program, BPF_RET, 0)
    if tcp_filter(net.listening, program.steps, program.count) == 0:
        return True
    if not net.filter_refused:
        net.filter_refused = True
        snprintf(text, sizeof(text), "the system refuses a packet filter (%s), so a member that connects must wait among the "
                 "strangers. Let a firewall keep them from the port of this node; see docs/how-to/security.md", strerror(errno))
        queues_log(net.queues, 30, text)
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
    cdef Hosts hosts
    cdef uint32_t words[4]
    _find_members(net, &hosts)
    conn.familiar = address_words(&conn.address, words) and _has(&hosts, words)
    return conn.familiar or net.paid_at[False] <= net.now


cdef void gate_charge(Net *net, const Conn *conn, int64_t begun) noexcept nogil:
    cdef int64_t paid = max(net.paid_at[conn.familiar], net.now - <int64_t>SAVED * SHARE)
    paid = min(paid + (gate_clock() - begun + WAKING) * SHARE, net.now + DEBT)
    net.paid_at[conn.familiar] = paid
    if paid <= net.now:
        return
    if net.limited_at == 0 or net.now - net.limited_at >= 60 * <int64_t>1000000000:
        net.limited_at = net.now
        queues_log(net.queues, 30, "too many connections arrive that prove nothing, so this node takes new ones more slowly")
    if not conn.familiar and (net.filter_until or _only_members(net)):
        net.filter_until = paid + FILTER_FOR
    else:
        gate_pause(net, paid)


cdef void gate_tick(Net *net) noexcept nogil:
    if net.accept_again and net.now >= net.accept_again:
        net.accept_again = 0
        _listen_for(net, READABLE)
    if net.filter_until and net.now >= net.filter_until:
        net.filter_until = 0
        if tcp_filter(net.listening, NULL, 0) != 0:
            complain(net, "removing the filter of the listening socket failed", errno)
