# cython: language_level=3
"""The connections of the engine: their state, how they are closed, and log messages about refused connections."""
cimport cython
from libc.errno cimport errno
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport strerror
from paxos.native._syscalls cimport TcpLimits, poller_remove, tcp_limit
from paxos.native.engine._histogram cimport shared_set
from paxos.native.engine._queues cimport queues_log
from paxos.native.log._reserve cimport reserve_returned
from paxos.native.network._connect_failure cimport FAILURE_LACKS_TLS
from paxos.native.network._outqueue cimport out_reset
from paxos.native.network._pieces cimport transfer_free
from paxos.native.network._sockets cimport address_text, close
from paxos.native.network._tls cimport tls_free
from paxos.native.protocol._bootstrap cimport REFUSE_OTHER_CLUSTER
from paxos.native.protocol._types cimport WIRE_VERSION, bit, xrealloc, xzalloc

cdef enum:
    SECOND = 1000000000
    MILLISECOND = 1000000
    UNACKNOWLEDGED_SECONDS = 5      # a connection is closed if sent bytes are not acknowledged within this many seconds
    PROBE_EVERY_SECONDS = 1         # an idle connection is probed after this many seconds, and then at the same interval
    MOST_PROBES = 4                 # a connection is closed if this many probes are not answered
    UNSENT_BYTES = 131072           # maximum unsent bytes in the kernel's buffer of a socket
    NOTE_EVERY_SECONDS = 10         # minimum number of seconds between two log messages for the same reason

cdef const char **REASON_TEXT = [
    "it does not speak this protocol (bad magic), or it uses TLS and this node has neither tls= nor secret=",
    "it speaks another version of the protocol",
    "a frame's length is out of bounds",
    "a frame's checksum is wrong",
    "a frame is of an unknown type",
    "a frame's body is malformed",
    "it looks for another node at this address; compare the cluster= settings",
    "it belongs to another cluster",
    "its node id is not a member of this cluster",
    "its node id belongs to another incarnation (its data directory was wiped, or two processes use one id)",
    "it was given other members than this node; compare the cluster= settings",
    "it has no version of the protocol in common with this node; compare the releases",
    "it runs on an old copy of its data directory, or another process of this node is newer",
    "it did not begin with a valid HELLO in time",
    "the sender in a frame is not the node of the handshake",
    "a frame comes from another cluster or incarnation",
    "it sent a frame that must not be sent in this direction",
    "",                             # a frame for an unknown group closes no connection
    "too many connections are open",
    "a piece of a large frame does not fit the previous pieces",
    "it does not use TLS. If it is a node, give it tls= or secret=, too",
]


cdef void note(Net *net, int reason, const Conn *conn) noexcept nogil:
    note_as(net, reason, conn, REASON_TEXT[reason])


cdef void note_as(Net *net, int reason, const Conn *conn, const char *why) noexcept nogil:
    cdef char text[640]
    cdef char address[80]
    net.refused[reason] += 1
    if net.logged_at[reason] and net.now - net.logged_at[reason] < NOTE_EVERY_SECONDS * <int64_t>SECOND:
        net.unlogged[reason] += 1
        return
    address_text(&conn.address, address, sizeof(address))
    if net.unlogged[reason]:
        snprintf(text, sizeof(text), "closed the connection with %s: %s (and %llu more for this reason since the last "
                 "message)", address, why, <unsigned long long>net.unlogged[reason])
    else:
        snprintf(text, sizeof(text), "closed the connection with %s: %s", address, why)
    net.logged_at[reason] = net.now
    net.unlogged[reason] = 0
    queues_log(net.queues, 30, text)


cdef void note_connect_failure(Net *net, const Conn *conn, uint32_t node, uint32_t cause) noexcept nogil:
    cdef ConnectFailure *failure = &net.connect_failures[conn.peer if conn.kind == CONN_DIALLED else <uint32_t>VISITOR_INDEX]
    if conn.kind == CONN_DIALLED or (cause == REFUSE_OTHER_CLUSTER and conn.tls != NULL and conn.tls.ready):
        shared_set(&failure.node, node)
        shared_set(&failure.cause, cause)
        shared_set(&failure.at, net.now)


cdef void complain(Net *net, const char *what, int error) noexcept nogil:
    cdef char text[256]
    snprintf(text, sizeof(text), "%s: %s (errno %d)", what, strerror(error), error)
    queues_log(net.queues, 40, text)


@cython.overflowcheck(False)     # the sums are meant to wrap around
cdef uint64_t draw(Net *net) noexcept nogil:
    # This is splitmix64. It only randomizes the pauses between attempts to connect, so its quality is not critical.
    cdef uint64_t z
    net.random += <uint64_t>0x9E3779B97F4A7C15
    z = net.random
    z = (z ^ (z >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
    z = (z ^ (z >> 27)) * <uint64_t>0x94D049BB133111EB
    return z ^ (z >> 31)


# ---- connections ----

cdef Conn *conn_new(int fd, int kind, int state, int64_t now, int64_t deadline, const Address *address) noexcept nogil:
    cdef Conn *c = <Conn *>xzalloc(sizeof(Conn))
    c.fd = fd
    c.kind = kind
    c.state = state
    c.peer = NO_PEER_INDEX
    c.version = WIRE_VERSION
    c.opened = now
    c.deadline = deadline
    c.address = address[0]
    return c


cdef void conn_free(Conn *conn) noexcept nogil:
    transfer_free(&conn.transfers[0])
    transfer_free(&conn.transfers[1])
    tls_free(conn.tls)
    free(conn.buffer)
    free(conn)


cdef void back_off(Net *net, Peer *p) noexcept nogil:
    cdef int64_t wait = p.backoff // 2 + <int64_t>(draw(net) % <uint64_t>(p.backoff // 2 + 1))
    p.next_dial = net.now + wait
    p.backoff = min(p.backoff * 2, <int64_t>BACKOFF_HIGH_MS * MILLISECOND)


cdef bint conn_held(const Net *net, const Conn *conn) noexcept nogil:
    return conn.state == CONN_OPEN and net.now - conn.opened >= SECOND


cdef void drop(Net *net, Conn *conn) noexcept nogil:
    cdef Peer *p
    cdef uint32_t i
    if conn.state == CONN_CLOSED:
        return
    # close() alone does not remove the socket from epoll while a child process has a copy of the descriptor, as each child does
    # between fork and exec. epoll would then report events for this connection after its memory was freed.
    poller_remove(&net.poller, conn.fd)
    # An error of close() changes nothing: all data on the connection may be lost anyway.
    if close(conn.fd) != 0:
        complain(net, "closing a socket failed", errno)
    reserve_returned()
    if conn.kind == CONN_DIALLED:
        p = &net.peers[conn.peer]
        p.dialled = NULL
        p.greeted = False
        out_reset(&p.out)
        # A connection counts as a success only if it was open for some time. Otherwise this node would dial too often
        # when a peer accepts each connection and closes it at once.
        p.try_next = not conn_held(net, conn)
        if not p.try_next:
            p.backoff = BACKOFF_LOW_MS * MILLISECOND
        # Retry this address without TLS only if the peer said that it has no TLS. A flooded peer may also close silently.
        p.cleartext = net.insecure and conn.tls != NULL and conn.tls.failure == FAILURE_LACKS_TLS
        if p.cleartext:
            p.try_next = False
            p.next_dial = net.now
        else:
            back_off(net, p)
        net.to_greet &= ~bit(conn.peer)
        net.came_up &= ~bit(conn.peer)
        net.went_down |= bit(conn.peer)
    else:
        for i in range(net.accepted_count):
            if net.accepted[i] == conn:
                net.accepted_count -= 1
                net.accepted[i] = net.accepted[net.accepted_count]
                break
        if conn.peer != NO_PEER_INDEX and net.peers[conn.peer].accepted == conn:
            net.peers[conn.peer].accepted = NULL
            net.went_down |= bit(conn.peer)
    conn.state = CONN_CLOSED
    conn.fd = -1
    conn.more = False
    if net.dead_count == net.dead_size:
        net.dead_size = net.dead_size * 2 if net.dead_size else 16
        net.dead = <Conn **>xrealloc(net.dead, net.dead_size * sizeof(Conn *))
    net.dead[net.dead_count] = conn
    net.dead_count += 1


cdef int options(Net *net, int fd) noexcept nogil:
    cdef TcpLimits limits = TcpLimits(UNACKNOWLEDGED_SECONDS, PROBE_EVERY_SECONDS, MOST_PROBES, UNSENT_BYTES)
    # A peer that lost its power acknowledges nothing. Without UNACKNOWLEDGED_SECONDS, the connection would hang for 15 minutes.
    # A heartbeat must wait for all data in the kernel's buffer. Without UNSENT_BYTES, the buffer would hold megabytes.
    # Two followers send each other nothing until the leader fails. Without keepalive probes, a firewall would drop their idle
    # connection, and the next election would stall until they noticed the dead connection.
    return errno if tcp_limit(fd, &limits) != 0 else 0
