# cython: language_level=3
"""Connects this node to its peers. After a failure, the pause before the next attempt grows; `back_off` in _conn sets this pause.

The name of a peer is resolved again for each attempt, in another thread (see _resolver). If the lookup fails or is too slow, this
node uses the addresses from the last successful lookup. If a name has several addresses, the node tries one after the other.

An address may be wrong, and another process may answer there. So a peer has up to two endpoints, which are tried in turn. An
attempt succeeds only when the answering node proves in its HELLO that it is the expected peer (rule 29).
"""
from libc.errno cimport EINPROGRESS, errno
from libc.stdint cimport INT64_MAX, int64_t, uint32_t
from libc.stdio cimport snprintf
from libc.string cimport memcpy, memset, strcmp, strerror, strlen
from paxos.native._syscalls cimport READABLE, WRITABLE, poller_add, poller_change, tcp_open
from paxos.native.network._conn cimport (
    BACKOFF_LOW_MS, CONN_CONNECTING, CONN_DIALLED, CONN_HANDSHAKE, CONN_OPEN, HELLO_SECONDS, PEER_ENDPOINTS, ENDPOINT_CLUSTER,
    ENDPOINT_MEMBERS, Conn, Net, Peer, PeerEndpoint, back_off, conn_new, drop, note_connect_failure, options,
)
from paxos.native.engine._queues cimport queues_log
from paxos.native.log._reserve cimport LOG_DESCRIPTORS, reserve_lend, reserve_refill
from paxos.native.network._connect_failure cimport FAILURE_NONE, FAILURE_ONE_WAY
from paxos.native.network._resolver cimport lookup_answered, lookup_drop, lookup_start
from paxos.native.network._sockets cimport (
    SOL_SOCKET, SO_ERROR, Address, address_equal, address_family, address_pointer, address_set, address_size,
    address_split, address_text, connect, getsockopt, socklen_t,
)
from paxos.native.network._tls cimport tls_new
from paxos.native.protocol._types cimport bit

cdef enum:
    SECOND = 1000000000
    MILLISECOND = 1000000
    CONNECT_SECONDS = 2
    RESOLVE_SECONDS = 1             # timeout for resolving a name, in seconds
    COMPLAIN_AFTER_SECONDS = 2      # the first log message follows after this many seconds of failed attempts
    COMPLAIN_EVERY_SECONDS = 60     # number of seconds between the log messages after that


cdef void set_endpoint(Peer *p, uint32_t kind, const char *text) noexcept nogil:
    cdef PeerEndpoint *endpoint = &p.endpoints[kind]
    lookup_drop(endpoint.lookup)
    memset(endpoint, 0, sizeof(PeerEndpoint))
    if p.at == kind:
        p.asked = 0
    if text[0] == 0:
        return
    snprintf(endpoint.text, sizeof(endpoint.text), "%s", text)
    if address_split(endpoint.text, endpoint.host, &endpoint.port) != 0:
        endpoint.host[0] = 0
        snprintf(endpoint.why, sizeof(endpoint.why), "its address is not HOST:PORT")
    elif address_set(&endpoint.found[0], endpoint.host, endpoint.port) == 0:
        endpoint.found_count = 1
    else:
        endpoint.named = True
    if not p.known:
        p.known = True
        p.at = kind


cdef void dial_to(Net *net, uint32_t index, const char *in_members, const char *in_cluster) noexcept nogil:
    cdef Peer *p = &net.peers[index]
    p.backoff = BACKOFF_LOW_MS * MILLISECOND
    p.next_dial = net.now
    if p.node == 0 or p.node == net.node:
        return
    set_endpoint(p, ENDPOINT_MEMBERS, in_members)
    set_endpoint(p, ENDPOINT_CLUSTER, in_cluster)


cdef void dial_failed(Net *net, uint32_t index, const char *why) noexcept nogil:
    cdef char text[1280]
    cdef char address[80]
    cdef size_t length
    cdef Peer *p = &net.peers[index]
    cdef PeerEndpoint *endpoint = &p.endpoints[p.at]
    if p.accepted != NULL and p.dialled != NULL:
        note_connect_failure(net, p.dialled, p.node, FAILURE_ONE_WAY)
    elif p.dialled != NULL and net.connect_failures[index].cause == FAILURE_ONE_WAY:
        note_connect_failure(net, p.dialled, p.node, FAILURE_NONE)
    if not endpoint.failing:
        endpoint.failing = True
        endpoint.complained = net.now - (COMPLAIN_EVERY_SECONDS - COMPLAIN_AFTER_SECONDS) * <int64_t>SECOND
    if net.now - endpoint.complained < COMPLAIN_EVERY_SECONDS * <int64_t>SECOND:
        return
    endpoint.complained = net.now
    if endpoint.named and why != endpoint.why:
        address_text(&p.address, address, sizeof(address))
        snprintf(text, sizeof(text), "node %u at %s (%s) cannot be reached: %s%s%s; trying again", p.node, endpoint.text,
                 address, why, "; " if endpoint.why[0] else "", endpoint.why)
    else:
        snprintf(text, sizeof(text), "node %u at %s cannot be reached: %s; trying again", p.node, endpoint.text, why)
    if p.claimed[0] and strcmp(p.claimed, p.endpoints[ENDPOINT_MEMBERS].text) and strcmp(
            p.claimed, p.endpoints[ENDPOINT_CLUSTER].text):
        length = strlen(text)
        snprintf(text + length, sizeof(text) - length, ". A process with its data says that it is at %s. It may run on a "
                 "copy of the data directory; then stop it. Only if you have moved the node there: paxos member move %u %s",
                 p.claimed, p.node, p.claimed)
    queues_log(net.queues, 30, text)


cdef bint is_new(const Peer *p, uint32_t kind) noexcept nogil:
    """Returns whether an endpoint has an address, and no earlier endpoint has the same one."""
    cdef uint32_t i
    for i in range(kind):
        if strcmp(p.endpoints[i].text, p.endpoints[kind].text) == 0:
            return False
    return p.endpoints[kind].text[0] != 0


cdef void next_endpoint(Peer *p) noexcept nogil:
    """Advances to the peer's next endpoint, and clears the address that was dialled last."""
    cdef uint32_t _
    memset(&p.address, 0, sizeof(Address))
    for _ in range(PEER_ENDPOINTS):
        p.at = (p.at + 1) % PEER_ENDPOINTS
        if is_new(p, p.at):
            return


cdef void choose(Peer *p) noexcept nogil:
    """Chooses the address to dial: the last dialled address, or the next address if the last connection failed."""
    cdef const PeerEndpoint *endpoint = &p.endpoints[p.at]
    cdef uint32_t i
    for i in range(endpoint.found_count):
        if address_equal(&endpoint.found[i], &p.address):
            p.address = endpoint.found[(i + p.try_next) % endpoint.found_count]
            return
    p.address = endpoint.found[0]


cdef bint all_tried(const Peer *p) noexcept nogil:
    """Returns whether the last address of an endpoint has failed, so that the next endpoint is due."""
    cdef const PeerEndpoint *endpoint = &p.endpoints[p.at]
    return p.try_next and endpoint.found_count and address_equal(&endpoint.found[endpoint.found_count - 1], &p.address)


cdef void dial(Net *net, uint32_t index) noexcept nogil:
    cdef Peer *p = &net.peers[index]
    cdef Conn *conn
    cdef int error = 0
    cdef int fd
    choose(p)
    fd = tcp_open(address_family(&p.address))
    error = errno if fd < 0 else 0
    if reserve_lend(error, LOG_DESCRIPTORS):
        fd = tcp_open(address_family(&p.address))
        error = errno if fd < 0 else 0
        reserve_refill()
    if fd < 0:
        p.try_next = True
        p.next_dial = net.now + SECOND
        dial_failed(net, index, strerror(error))
        return
    conn = conn_new(fd, CONN_DIALLED, CONN_CONNECTING, net.now, net.now + CONNECT_SECONDS * <int64_t>SECOND, &p.address)
    conn.peer = index
    conn.node = p.node
    p.dialled = conn
    error = options(net, fd)
    if error == 0 and connect(fd, address_pointer(&p.address), address_size(&p.address)) != 0 and errno != EINPROGRESS:
        error = errno
    if error == 0 and poller_add(&net.poller, fd, READABLE | WRITABLE, conn) != 0:
        error = errno
    if error:
        dial_failed(net, index, strerror(error))
        drop(net, conn)


cdef bint resolved(Net *net, Peer *p) noexcept nogil:
    """Resolves the name of a peer. Returns whether to dial the peer now."""
    cdef PeerEndpoint *endpoint = &p.endpoints[p.at]
    if endpoint.lookup == NULL:
        endpoint.lookup = lookup_start(endpoint.host, endpoint.port, &net.queues.wake_engine)
    if lookup_answered(endpoint.lookup):        # use the answer even if it came late
        if endpoint.lookup.count:
            memcpy(endpoint.found, endpoint.lookup.found, sizeof(endpoint.found))
            endpoint.found_count = endpoint.lookup.count
            endpoint.why[0] = 0
        else:
            snprintf(endpoint.why, sizeof(endpoint.why), "the name does not resolve (%s)", endpoint.lookup.why)
        lookup_drop(endpoint.lookup)
        endpoint.lookup = NULL
    elif p.asked == 0:
        p.asked = net.now + RESOLVE_SECONDS * <int64_t>SECOND
        return False
    elif net.now < p.asked:
        return False
    else:
        snprintf(endpoint.why, sizeof(endpoint.why), "the name does not resolve (no answer within %d s)", <int>RESOLVE_SECONDS)
    p.asked = 0
    return True


cdef void dial_due(Net *net, uint32_t index) noexcept nogil:
    cdef Peer *p = &net.peers[index]
    if p.asked == 0 and all_tried(p):
        next_endpoint(p)
    if p.endpoints[p.at].named and not resolved(net, p):
        return
    if p.endpoints[p.at].found_count:
        dial(net, index)
        return
    dial_failed(net, index, p.endpoints[p.at].why)
    next_endpoint(p)
    back_off(net, p)


cdef void connected(Net *net, Conn *conn) noexcept nogil:
    cdef int error = 0
    cdef socklen_t size = sizeof(error)
    if getsockopt(conn.fd, SOL_SOCKET, SO_ERROR, &error, &size) != 0:
        error = errno
    if error == 0 and poller_change(&net.poller, conn.fd, READABLE, conn) != 0:
        error = errno
    if error:
        dial_failed(net, conn.peer, strerror(error))
        drop(net, conn)
        return
    conn.state = CONN_HANDSHAKE
    conn.deadline = net.now + HELLO_SECONDS * <int64_t>SECOND
    if net.tls != NULL and not net.peers[conn.peer].cleartext:
        conn.tls = tls_new(net.tls, conn.fd, conn.node)
        conn.more = True            # the first read begins the handshake, and the HELLO follows after it
    else:
        conn.undecided = True
        net.to_greet |= bit(conn.peer)


cdef void dial_proved(Net *net, Conn *conn) noexcept nogil:
    cdef char text[768]
    cdef Peer *p = &net.peers[conn.peer]
    cdef const PeerEndpoint *named = &p.endpoints[ENDPOINT_MEMBERS]
    cdef uint32_t i
    conn.state = CONN_OPEN
    conn.opened = net.now
    conn.deadline = INT64_MAX
    net.came_up |= bit(conn.peer)
    note_connect_failure(net, conn, p.node, FAILURE_NONE)
    for i in range(PEER_ENDPOINTS):
        p.endpoints[i].failing = False
    if p.at == ENDPOINT_MEMBERS or named.text[0] == 0 or (
            p.astray and net.now - p.astray < COMPLAIN_EVERY_SECONDS * <int64_t>SECOND):
        return
    p.astray = net.now
    snprintf(text, sizeof(text), "node %u does not answer at %s, its address in the membership. This node has found it "
             "at %s. If this stays so, correct the address: paxos member move %u HOST:PORT",
             p.node, named.text, p.endpoints[p.at].text, p.node)
    queues_log(net.queues, 30, text)
