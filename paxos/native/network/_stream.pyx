# cython: language_level=3
"""The bytes of a connection, with or without TLS. All frames pass through this module (rule 40).

A connection is `undecided` until its first byte shows whether the other side speaks TLS. A TLS connection is *unproved* until the
TLS handshake is complete and the other side is known as a member. Until then, its reads are limited in size and number.
"""
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport SIZE_MAX, int64_t, uint8_t, uint32_t
from libc.string cimport memset
from paxos.native._syscalls cimport READABLE, WRITABLE, poller_change
from paxos.native.network._conn cimport (
    CONN_DIALLED, CONN_HANDSHAKE, NO_PEER_INDEX, REASON_MAGIC, REASON_NO_HELLO, REASON_TLS, Conn, Net, Peer, complain, drop, note,
    note_as, note_connect_failure,
)
from paxos.native.network._dial_peers cimport dial_failed
from paxos.native.network._connect_failure cimport FAILURE_LACKS_TLS, FAILURE_WANTS_TLS, TLS_ALERT_CODE, TLS_BEGINS_CODE
from paxos.native.network._outqueue cimport out_consume, out_fill, out_iovecs, out_ready
from paxos.native.network._sockets cimport MSG_NOSIGNAL, MSG_PEEK, iovec, msghdr, recv, send, sendmsg
from paxos.native.network._tls cimport Tls, TlsContext, context_free, tls_flush, tls_new, tls_read, tls_trusted, tls_write
from paxos.native.protocol._types cimport FRAME_MAGIC, bit

cdef extern from * nogil:
    int SEQUENTIAL "__ATOMIC_SEQ_CST"
    TlsContext *exchange "__atomic_exchange_n"(TlsContext **address, TlsContext *new, int order)

cdef enum:
    FLUSH_BYTES = 16777216          # maximum bytes that one call of stream_flush sends
    MOST_IOVECS = 128
    UNPROVED_READS = 48             # a handshake that needs more reads is treated as an attempt to keep this node busy
    UNPROVED_BYTES = 1024           # maximum bytes per read on an unauthenticated connection


cdef bint _unproved(const Conn *conn) noexcept nogil:
    return conn.peer == NO_PEER_INDEX or not conn.tls.ready


cdef size_t _read_cleartext(Net *net, Conn *conn, uint8_t *out, size_t capacity, int flags) noexcept nogil:
    cdef ssize_t n = recv(conn.fd, out, capacity, flags)
    conn.more = n == <ssize_t>capacity or (n < 0 and errno == EINTR)
    if n > 0:
        return <size_t>n
    if n == 0 or (errno != EINTR and errno != EAGAIN):
        drop(net, conn)             # the peer has closed or reset the connection; this is not logged
    return 0


cdef size_t _read_tls(Net *net, Conn *conn, uint8_t *out, size_t capacity) noexcept nogil:
    cdef Tls *t = conn.tls
    cdef bint was_ready = t.ready
    cdef ssize_t n = tls_read(t, out, capacity, <size_t>UNPROVED_BYTES if _unproved(conn) else SIZE_MAX)
    conn.more = t.more
    if n >= 0:
        if t.ready and not was_ready and conn.kind == CONN_DIALLED:
            net.to_greet |= bit(conn.peer)
        return <size_t>n
    if t.why[0]:
        note_as(net, REASON_TLS, conn, t.why)
    if conn.kind == CONN_DIALLED and conn.state == CONN_HANDSHAKE:
        if t.why[0]:
            dial_failed(net, conn.peer, t.why)
        elif t.has_received:
            dial_failed(net, conn.peer, "it closes the connection after the TLS handshake has begun; its log says why")
        elif t.failure != FAILURE_LACKS_TLS:
            dial_failed(net, conn.peer, "the connection ends without an answer, as in a flood, or at a proxy whose node is down")
        elif not net.insecure:
            dial_failed(net, conn.peer, "it does not answer with TLS. Give it tls= or secret=, too. While a running "
                        "cluster changes to TLS, the nodes with TLS need insecure=True")
        if t.failure and not (net.insecure and t.failure == FAILURE_LACKS_TLS):
            note_connect_failure(net, conn, conn.node, t.failure)
    drop(net, conn)
    return 0


cdef void _turn_away(Net *net, Conn *conn, uint8_t *out, size_t capacity) noexcept nogil:
    """Ends a connection on which only one side uses TLS. `out` holds its first byte.

    A peer gets a few fixed bytes in the protocol that this node speaks. A silent close would look like a stopped node.
    """
    cdef uint32_t magic = FRAME_MAGIC
    if net.tls == NULL:
        send(conn.fd, &magic, sizeof(magic), MSG_NOSIGNAL)
    elif out[0] == <uint8_t>magic:
        send(conn.fd, <const char *>b"\x15\x03\x03\x00\x02\x02\x0a", 7, MSG_NOSIGNAL)      # the alert unexpected_message
    recv(conn.fd, out, capacity, 0)  # closing with unread bytes would reset the connection, and the answer could be lost
    note(net, REASON_MAGIC if net.tls == NULL else REASON_TLS, conn)
    drop(net, conn)


cdef size_t stream_read(Net *net, Conn *conn, uint8_t *out, size_t capacity) noexcept nogil:
    if conn.undecided:
        if not _read_cleartext(net, conn, out, 1, MSG_PEEK):
            return 0
        conn.undecided = False
        if conn.kind == CONN_DIALLED:
            if out[0] == TLS_ALERT_CODE:
                dial_failed(net, conn.peer, "it demands TLS. Give this node tls= or secret=, too")
                note_connect_failure(net, conn, conn.node, FAILURE_WANTS_TLS)
                drop(net, conn)
                return 0
        elif out[0] == TLS_BEGINS_CODE and net.tls != NULL:
            conn.tls = tls_new(net.tls, conn.fd, 0)
        elif out[0] == TLS_BEGINS_CODE or (net.tls != NULL and not net.insecure):
            _turn_away(net, conn, out, capacity)
            return 0
    if conn.tls == NULL:
        return _read_cleartext(net, conn, out, capacity, 0)
    if conn.more and _unproved(conn):
        conn.reads += 1
        if conn.reads > UNPROVED_READS:
            note(net, REASON_NO_HELLO, conn)
            drop(net, conn)
            return 0
    return _read_tls(net, conn, out, capacity)


cdef bint stream_send(Net *net, Conn *conn, const uint8_t *frame, size_t size) noexcept nogil:
    cdef iovec whole = iovec(<void *>frame, size)
    cdef bint sent
    # The send buffer is still nearly empty, so the kernel accepts the whole frame, unless the connection is gone.
    if conn.tls != NULL:
        sent = tls_write(conn.tls, &whole, 1) == size and tls_flush(conn.tls) == 0
    else:
        sent = send(conn.fd, frame, size, MSG_NOSIGNAL) == <ssize_t>size
    if sent:
        net.frames_sent += 1
        net.bytes_sent += size
    else:
        drop(net, conn)
    return sent


cdef bint stream_waits(const Peer *p) noexcept nogil:
    cdef const Conn *conn = p.dialled
    return conn != NULL and not conn.blocked and (out_ready(&p.out) or (conn.tls != NULL and conn.tls.size != 0))


cdef void stream_flush(Net *net, Peer *p) noexcept nogil:
    cdef iovec parts[MOST_IOVECS]
    cdef msghdr message
    cdef Conn *conn = p.dialled
    cdef ssize_t n
    cdef int error
    cdef int64_t left = FLUSH_BYTES
    out_fill(&p.out, net.now)
    while left > 0 and stream_waits(p):
        if conn.tls == NULL:
            memset(&message, 0, sizeof(message))
            message.msg_iov = parts
            message.msg_iovlen = out_iovecs(&p.out, parts, MOST_IOVECS)
            n = sendmsg(conn.fd, &message, MSG_NOSIGNAL)
            error = errno if n < 0 else 0
        else:
            # A heartbeat cannot overtake bytes that are encrypted already. So those bytes must be sent first.
            n = 0 if conn.tls.size else <ssize_t>tls_write(conn.tls, parts, <size_t>out_iovecs(&p.out, parts, MOST_IOVECS))
            error = tls_flush(conn.tls)
        if n > 0:
            net.bytes_sent += n
            left -= n
            out_consume(&p.out, n)
            out_fill(&p.out, net.now)
        if error == EAGAIN:
            conn.blocked = True
            if poller_change(&net.poller, conn.fd, READABLE | WRITABLE, conn) != 0:
                complain(net, "watching a socket failed", errno)
                drop(net, conn)
        elif error and error != EINTR:
            drop(net, conn)


cdef void stream_renew(Net *net, TlsContext *context) noexcept nogil:
    context_free(exchange(&net.renewed, context, SEQUENTIAL))


cdef void _check_again(Net *net, Conn *conn) noexcept nogil:
    if conn != NULL and conn.tls != NULL and not tls_trusted(conn.tls, net.tls):
        drop(net, conn)


cdef void stream_take_renewed(Net *net) noexcept nogil:
    cdef TlsContext *renewed = exchange(&net.renewed, NULL, SEQUENTIAL)
    cdef uint32_t i = net.accepted_count
    if renewed == NULL:
        return
    context_free(net.tls)
    net.tls = renewed
    while i:
        i -= 1                      # iterate backwards: drop() moves the last connection into the freed slot
        _check_again(net, net.accepted[i])
    for i in range(net.peer_count):
        _check_again(net, net.peers[i].dialled)
