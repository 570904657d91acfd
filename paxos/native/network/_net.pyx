# cython: language_level=3
"""The sockets of the engine. This module accepts connections, reads and sends frames, and refuses bad input.

The module _dial_peers connects to other nodes. Incoming connections have these limits (rule 22):

- This node closes a connection at the first wrong byte. Refusals are counted by reason. For each reason, there is at
  most one log message in ten seconds.
- Before the handshake, a connection may use one page of memory, and the buffers of TLS. The handshake must
  finish within a few seconds.
- After the handshake, a connection has a larger buffer, and memory for one large frame in each lane.

The queue of frames for a peer is limited, too. If it is full, new frames are dropped and counted. The protocol
tolerates lost frames.
"""
from libc.errno cimport EAGAIN, ECONNABORTED, EINTR, EMFILE, ENFILE, ENOBUFS, ENOMEM, EPERM, EPROTO, ETIMEDOUT, errno
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memcpy, memmove, memset, strcmp, strerror
from paxos.native._syscalls cimport (
    BROKEN, READABLE, MOST_DESCRIPTORS, WRITABLE, Ready, boottime, poller_add, poller_change, poller_close, poller_open,
    poller_wait, tcp_accept,
)
from paxos.native.protocol._codec cimport FRAME_BAD_MAGIC, FRAME_OK, FRAME_SHORT, frame_check
from paxos.native.network._conn cimport (
    BACKOFF_HIGH_MS, BACKOFF_LOW_MS, CONN_ACCEPTED, CONN_CLOSED, CONN_CONNECTING, CONN_DIALLED, CONN_HANDSHAKE, CONN_LINGER,
    CONN_OPEN, HELLO_SECONDS, MAX_ACCEPTED_CONNECTIONS, NO_PEER_INDEX, PEER_ENDPOINTS, ENDPOINT_MEMBERS, REASON_LENGTH,
    REASON_MAGIC, REASON_NO_HELLO, REASON_PIECE, REASON_TLS, REASON_TOO_MANY, Address, Peer, complain, conn_free,
    conn_new, drop, note, note_as, note_connect_failure, options,
)
from paxos.native.engine._queues cimport Queues, queues_log
from paxos.native.engine._state cimport Host
from paxos.native.log._reserve cimport LOG_DESCRIPTORS, reserve_lend, reserve_refill
from paxos.native.network._dial_peers cimport connected, dial_due, dial_failed, dial_to
from paxos.native.network._gate cimport gate_admits, gate_charge, gate_clock, gate_pause, gate_tick
from paxos.native.network._connect_failure cimport FAILURE_NO_NODE, FAILURE_SILENT
from paxos.native.network._outqueue cimport out_deadline, out_drop, out_init, out_lane, out_push, out_receive
from paxos.native.network._pieces cimport TRANSFER_MORE, TRANSFER_WHOLE, Transfer, piece_lane, transfer_done, transfer_take
from paxos.native.network._resolver cimport lookup_drop
from paxos.native.network._sockets cimport SHUT_WR, address_capacity, address_pointer, close, shutdown
from paxos.native.network._stream cimport stream_flush, stream_read, stream_send, stream_take_renewed, stream_waits
from paxos.native.network._tls cimport context_free
from paxos.native.protocol._bootstrap cimport REFUSE_BEHIND
from paxos.native.protocol._links cimport LANE_CONTROL
from paxos.native.protocol._membership cimport membership_index
from paxos.native.protocol._types cimport (
    FRAME_PIECE, FRAME_PREVOTE, FRAME_PROMISE, MAX_MEMBERS, NO_ROW, WHOLE_FRAME_BYTES, Frame, Membership, Refuse, Value, bit,
    xrealloc,
)

cdef enum:
    SECOND = 1000000000
    MILLISECOND = 1000000
    LINGER_SECONDS = 1
    COMPLAIN_EVERY_SECONDS = 60
    SMALL_BUFFER_BYTES = 4096       # size of the read buffer before the handshake, and for answers to a HELLO
    BUFFER_BYTES = 262144           # size of the read buffer after the handshake
    OUT_RESERVE_BYTES = 4194304     # part of each peer's queue that is reserved for control frames, in bytes
    ROUND_ACCEPTS = 1024            # maximum connections that one round accepts from the listening socket
    ROUND_ADMITS = 16               # maximum connections kept per round; more would evict each other before they are read
    TYPE_OFFSET = 13                # offset of Frame.type; the head of a frame to send may not be aligned

# ---- accepting ----

cdef bint expendable(const Conn *a, const Conn *b) noexcept nogil:
    """Returns whether connection `a` is less likely than `b` to belong to a member."""
    return a.opened <= b.opened if a.familiar == b.familiar else b.familiar


cdef void admit(Net *net, Conn *conn) noexcept nogil:
    cdef Conn *oldest = conn
    cdef uint32_t i
    cdef int error
    conn.undecided = True
    if net.accepted_count == MAX_ACCEPTED_CONNECTIONS:
        # Members must be able to connect even if unauthenticated peers use up all connections. So close the oldest connection
        # without a finished handshake.
        for i in range(net.accepted_count):
            if net.accepted[i].state != CONN_OPEN and expendable(net.accepted[i], oldest):
                oldest = net.accepted[i]
        note(net, REASON_TOO_MANY, oldest)
        drop(net, oldest)
        if oldest == conn:
            return
    net.accepted[net.accepted_count] = conn
    net.accepted_count += 1
    error = options(net, conn.fd)
    if error == 0 and poller_add(&net.poller, conn.fd, READABLE, conn) != 0:
        error = errno
    if error:
        complain(net, "an accepted connection cannot be used", error)
        drop(net, conn)


cdef void take_connection(Net *net) noexcept nogil:
    cdef Address address
    cdef Conn *conn
    cdef int64_t begun
    cdef int fd
    cdef int _
    cdef int error
    cdef int admitted = 0
    for _ in range(ROUND_ACCEPTS):
        fd = tcp_accept(net.listening, address_pointer(&address), address_capacity(&address))
        error = errno if fd < 0 else 0
        if reserve_lend(error, LOG_DESCRIPTORS):
            fd = tcp_accept(net.listening, address_pointer(&address), address_capacity(&address))
            error = errno if fd < 0 else 0
            reserve_refill()
        if fd < 0:
            if error == EAGAIN:
                return
            if error == EINTR or error == ECONNABORTED or error == EPROTO or error == EPERM:
                continue            # this connection is gone; try the next waiting connection
            if error == EMFILE or error == ENFILE or error == ENOBUFS or error == ENOMEM:
                if not net.logged_at[REASON_TOO_MANY] or net.now - net.logged_at[REASON_TOO_MANY] >= SECOND:
                    net.logged_at[REASON_TOO_MANY] = net.now
                    complain(net, "no connection can be accepted", error)
                net.refused[REASON_TOO_MANY] += 1
                gate_pause(net, net.now + 100 * <int64_t>MILLISECOND)
                return
            complain(net, "accepting a connection failed", error)
            return
        conn = conn_new(fd, CONN_ACCEPTED, CONN_HANDSHAKE, net.now, net.now + HELLO_SECONDS * <int64_t>SECOND, &address)
        if not gate_admits(net, conn):
            note_as(net, REASON_TOO_MANY, conn, "too many connections arrive that prove nothing. Let a firewall keep "
                    "unauthenticated peers from this port")
            drop(net, conn)
            continue
        begun = gate_clock()
        admit(net, conn)
        if net.tls != NULL:
            gate_charge(net, conn, begun)
        admitted += 1
        if admitted == ROUND_ADMITS:
            return


# ---- reading ----

cdef void reserve_input(Conn *conn, size_t need) noexcept nogil:
    """Reserves space for `need` bytes from conn.start on. The buffer never gets smaller than its usual size."""
    cdef size_t size
    if conn.start == conn.end:
        conn.start = 0
        conn.end = 0
    size = SMALL_BUFFER_BYTES if conn.state != CONN_OPEN or conn.kind == CONN_DIALLED else BUFFER_BYTES
    if size < need:
        size = need
    if conn.start and conn.capacity - conn.start < size:
        memmove(conn.buffer, conn.buffer + conn.start, conn.end - conn.start)
        conn.end -= conn.start
        conn.start = 0
    if conn.capacity < size:
        conn.buffer = <uint8_t *>xrealloc(conn.buffer, size)
        conn.capacity = size


cdef uint32_t limit(const Conn *conn) noexcept nogil:
    return WHOLE_FRAME_BYTES if conn.state == CONN_OPEN else SMALL_BUFFER_BYTES


cdef void net_read(Net *net, Conn *conn) noexcept nogil:
    cdef size_t need = 0
    cdef size_t space, n
    if conn.state == CONN_CLOSED:
        return
    if conn.state == CONN_LINGER:
        conn.start = 0
        conn.end = 0
    elif conn.end > conn.start and frame_check(conn.buffer + conn.start, conn.end - conn.start, conn.version,
                                               limit(conn), &need) != FRAME_SHORT:
        need = 0
    reserve_input(conn, need)
    space = conn.capacity - conn.end
    if space == 0:
        return                      # the buffer contains a whole frame, which the caller must take first
    n = stream_read(net, conn, conn.buffer + conn.end, space)
    conn.end += n
    net.bytes_received += n


cdef const Frame *next_frame(Net *net, Conn *conn) noexcept nogil:
    """Returns the next frame in the buffer. It may be a piece of a large frame."""
    cdef size_t need = 0
    cdef size_t shift
    cdef size_t available = conn.end - conn.start
    cdef size_t size = available
    cdef uint32_t length
    cdef uint8_t *data
    cdef int code
    if conn.state == CONN_CLOSED or conn.state == CONN_LINGER or available == 0:
        return NULL
    data = conn.buffer + conn.start
    shift = conn.start & 7
    if shift:
        # Frames are read in place as structs, so they must be aligned. Shift the frame down over bytes already consumed.
        if available >= 8:
            memcpy(&length, data + 4, 4)
            size = min(<size_t>length, available)
        memmove(data - shift, data, size)
        data -= shift
        if size == available:
            conn.start -= shift
            conn.end -= shift
        else:
            available = size        # only the bytes of this frame were moved
    code = frame_check(data, available, conn.version, limit(conn), &need)
    if code == FRAME_SHORT and size == conn.end - conn.start:
        return NULL
    if code != FRAME_OK:
        if code == FRAME_BAD_MAGIC:
            note_connect_failure(net, conn, conn.node, FAILURE_NO_NODE)
        note(net, REASON_LENGTH if code == FRAME_SHORT else code - FRAME_BAD_MAGIC + REASON_MAGIC, conn)
        drop(net, conn)
        return NULL
    conn.start += need
    return <const Frame *>data


cdef const Frame *whole_frame(Net *net, Conn *conn) noexcept nogil:
    cdef const Frame *frame
    cdef int state
    cdef int error = 0
    cdef Transfer *transfer
    # Only members may send pieces and probes, and only on connections that this node accepted. The caller refuses others.
    cdef bint member = conn.state == CONN_OPEN and conn.kind == CONN_ACCEPTED and conn.peer != NO_PEER_INDEX
    transfer_done(&conn.transfers[0])
    transfer_done(&conn.transfers[1])
    while True:
        frame = next_frame(net, conn)
        if frame == NULL:
            if member and conn.start != conn.end:
                net.links[conn.peer].data_at = net.now      # a partial piece is progress too: the bandwidth may have dropped
            return NULL
        if member and frame.sender == conn.node and out_receive(&net.peers[conn.peer].out, net.now, frame):
            continue
        if frame.type != FRAME_PIECE or not member:
            net.frames_received += 1
            return frame
        transfer = &conn.transfers[piece_lane(frame)]
        state = transfer_take(transfer, frame, net.max_frame, &error)
        if state == TRANSFER_MORE:
            continue
        if state == TRANSFER_WHOLE:
            net.frames_received += 1
            return <const Frame *>transfer.data
        note(net, REASON_PIECE if error == FRAME_OK else error - FRAME_BAD_MAGIC + REASON_MAGIC, conn)
        drop(net, conn)
        return NULL


cdef const Frame *net_frame(Net *net, Conn *conn) noexcept nogil:
    cdef const Frame *frame = whole_frame(net, conn)
    if frame != NULL and conn.tls != NULL and conn.tls.node != 0 and frame.sender != conn.tls.node:
        note_as(net, REASON_TLS, conn, "it speaks as another node than its certificate names")
        drop(net, conn)
        return NULL
    return frame


cdef bint net_hello(Net *net, Conn *conn, uint8_t version, const uint8_t *hello, size_t size) noexcept nogil:
    conn.version = version
    return stream_send(net, conn, hello, size)


cdef void net_opened(Net *net, Conn *conn, uint32_t peer) noexcept nogil:
    cdef Peer *p = &net.peers[peer]
    if p.accepted != NULL and p.accepted != conn:
        drop(net, p.accepted)       # the peer has dialled again, so its older connection is dead
    p.accepted = conn
    p.source = conn.address
    if p.dialled != NULL and p.dialled.state == CONN_OPEN and not net_same(conn, p.dialled):
        drop(net, p.dialled)        # the connection leads to another process with the id of the peer
    conn.peer = peer
    conn.node = p.node
    conn.state = CONN_OPEN
    conn.deadline = INT64_MAX
    # The peer is alive, so this node dials it without waiting for the back-off.
    if p.known and p.dialled == NULL:
        p.backoff = BACKOFF_LOW_MS * MILLISECOND
        p.next_dial = net.now


cdef bint net_same(const Conn *a, const Conn *b) noexcept nogil:
    return a.inc_hi == b.inc_hi and a.inc_lo == b.inc_lo


cdef void net_refuse(Net *net, Conn *conn, int reason, const uint8_t *frame, size_t size) noexcept nogil:
    note(net, reason, conn)
    if frame == NULL or conn.state == CONN_CLOSED:
        drop(net, conn)
        return
    # The frame tells the peer the reason. Closing a socket with unread bytes would reset the connection, and the frame
    # could be lost. So this node first closes only its sending side, ignores incoming bytes for a moment, and then
    # closes the socket.
    if not stream_send(net, conn, frame, size) or shutdown(conn.fd, SHUT_WR) != 0:
        drop(net, conn)
        return
    if conn.peer != NO_PEER_INDEX and net.peers[conn.peer].accepted == conn:
        net.peers[conn.peer].accepted = NULL
        net.went_down |= bit(conn.peer)
    conn.state = CONN_LINGER
    conn.deadline = net.now + LINGER_SECONDS * <int64_t>SECOND


cdef void net_refused(Net *net, Conn *conn, const Refuse *refuse) noexcept nogil:
    """Logs a refusal when its reason is new, and then every minute. Sets the longest back-off for the peer."""
    cdef char text[1400]
    cdef Peer *p = &net.peers[conn.peer]
    note_connect_failure(net, conn, p.node, refuse.reason)
    p.backoff = BACKOFF_HIGH_MS * <int64_t>MILLISECOND
    if (p.refused_at == 0 or p.refused_reason != refuse.reason
            or net.now - p.refused_at >= COMPLAIN_EVERY_SECONDS * <int64_t>SECOND):
        p.refused_at = net.now
        p.refused_reason = refuse.reason
        snprintf(text, sizeof(text), "node %u refused this node: %.*s", p.node, <int>refuse.size,
                 <const char *>(refuse + 1))
        queues_log(net.queues, 20 if refuse.reason == REFUSE_BEHIND else 40, text)     # the peer usually catches up soon
    drop(net, conn)


# ---- the round ----

cdef int net_init(Net *net, Queues *queues, uint32_t node, uint32_t max_frame, uint64_t max_out, int listening,
                  uint64_t seed) noexcept nogil:
    memset(net, 0, sizeof(Net))
    net.listening = listening
    net.queues = queues
    net.node = node
    net.max_frame = max_frame
    net.max_out = max_out + OUT_RESERVE_BYTES
    net.random = seed
    # net_poll recognizes events of the listening socket by their owner.
    if poller_open(&net.poller, &queues.wake_engine) != 0 or poller_add(&net.poller, listening, READABLE, &net.listening) != 0:
        return errno
    return 0


cdef const char *_in_cluster(const Net *net, uint32_t node) noexcept nogil:
    """Returns the address of a node in cluster= of this node, or "" if there is none."""
    cdef uint32_t i
    for i in range(net.configured_count):
        if net.configured[i].node == node:      # an unused entry has node 0, which is never configured
            return net.configured[i].text
    return ""


cdef void _set_peer(Net *net, uint32_t index, uint32_t node, const char *in_members, bint is_member) noexcept nogil:
    """Puts a node into an entry of `peers`, unless it is there with this address. Node 0 frees the entry."""
    cdef Peer *p = &net.peers[index]
    cdef bint stays = p.node == node and is_member == (index < net.member_count)
    cdef Conn *accepted = p.accepted if stays else NULL     # a new address does not affect the connection from the node
    cdef uint32_t k
    if stays and strcmp(p.endpoints[ENDPOINT_MEMBERS].text, in_members) == 0:
        return
    if p.accepted != accepted:
        drop(net, p.accepted)
    stream_flush(net, p)            # the queue may contain the frame that tells the peer about its removal
    if p.dialled != NULL:
        drop(net, p.dialled)
    out_drop(&p.out)
    for k in range(PEER_ENDPOINTS):
        lookup_drop(p.endpoints[k].lookup)
    memset(p, 0, sizeof(Peer))
    out_init(&p.out, net.node, &net.links[index], net.log_write)
    net.came_up &= ~bit(index)
    p.node = node
    p.accepted = accepted
    dial_to(net, index, in_members, _in_cluster(net, node))
    if accepted != NULL:
        p.source = accepted.address


cdef void net_members(void *context, const Membership *m) noexcept nogil:
    cdef Net *net = <Net *>context
    cdef uint32_t i, node, count = m.count
    if net.queues == NULL:
        return                      # the log is being replayed, and the network is not set up yet
    for i in range(m.count):
        _set_peer(net, i, m.members[i].node, m.address[i], True)
    for i in range(net.configured_count if net.dials_non_members else 0):
        node = net.configured[i].node
        if count < MAX_MEMBERS and node != net.node and membership_index(m, node) == NO_ROW:
            _set_peer(net, count, node, "", False)
            count += 1
    for i in range(count, net.peer_count):
        _set_peer(net, i, 0, "", False)
    net.peer_count, net.member_count = count, m.count


cdef void net_address(void *context, uint32_t node, const char *text) noexcept nogil:
    cdef Net *net = <Net *>context
    cdef uint32_t i
    if net.configured_count < MAX_MEMBERS:
        net.configured[net.configured_count].node = node
        snprintf(net.configured[net.configured_count].text, sizeof(net.configured[0].text), "%s", text)
        net.configured_count += 1
    for i in range(net.member_count):
        if net.peers[i].node == node and not net.peers[i].known:
            dial_to(net, i, "", text)


cdef void net_free(Net *net) noexcept nogil:
    cdef uint32_t i, k
    if net.queues == NULL:
        return
    while net.accepted_count:
        drop(net, net.accepted[0])
    for i in range(net.peer_count):
        if net.peers[i].dialled != NULL:
            drop(net, net.peers[i].dialled)
        out_drop(&net.peers[i].out)
        for k in range(PEER_ENDPOINTS):
            lookup_drop(net.peers[i].endpoints[k].lookup)
    net_sweep(net)
    free(net.dead)
    context_free(net.tls)
    context_free(net.renewed)
    if close(net.listening) != 0:
        complain(net, "closing the listening socket failed", errno)
    if poller_close(&net.poller) != 0:
        complain(net, "closing the poller failed", errno)
    memset(net, 0, sizeof(Net))


cdef void net_abandon(const Net *net) noexcept nogil:
    # The fork may have interrupted the engine's thread at any point. So this function only reads `net`. It ignores
    # errors of close().
    cdef uint32_t i
    if net.queues == NULL:
        return
    for i in range(net.accepted_count):
        close(net.accepted[i].fd)
    for i in range(net.peer_count):
        if net.peers[i].dialled != NULL:
            close(net.peers[i].dialled.fd)
    close(net.listening)
    poller_close(&net.poller)


cdef bint net_poll(Net *net, int timeout_ms) noexcept nogil:
    cdef Ready events[MOST_DESCRIPTORS]
    cdef int n
    cdef int i
    cdef Conn *conn
    cdef Host *host = <Host *>net.queues    # they are its first field
    n = poller_wait(&net.poller, events, timeout_ms)
    if n < 0:
        if errno != EINTR:
            complain(net, "waiting for the sockets failed", errno)
        n = 0
    net.now = boottime()
    for i in range(n):
        if events[i].owner == &net.listening:
            take_connection(net)
            continue
        if events[i].owner == NULL:     # another thread has woken the engine
            continue
        if <size_t>events[i].owner & 1:     # a seat of a worker; see engine/_sharing
            host.sharing.listen(host, <char *>events[i].owner - 1)
            continue
        conn = <Conn *>events[i].owner
        if conn.state == CONN_CLOSED:
            continue
        if conn.kind == CONN_ACCEPTED:
            conn.more = True
            continue
        if conn.state == CONN_CONNECTING:
            if events[i].events & (WRITABLE | BROKEN):
                connected(net, conn)
            continue
        if events[i].events & (READABLE | BROKEN):
            conn.more = True
        if events[i].events & WRITABLE and conn.state == CONN_OPEN:
            conn.blocked = False
            if poller_change(&net.poller, conn.fd, READABLE, conn) != 0:
                complain(net, "watching a socket failed", errno)
                drop(net, conn)
    return n > 0


cdef void net_send(void *context, uint32_t peers, const uint8_t *head, size_t size, Value *value) noexcept nogil:
    cdef Net *net = <Net *>context
    cdef uint32_t i
    cdef Peer *p
    cdef size_t whole = size + (value.size if value != NULL else 0)
    cdef uint64_t space = net.max_out - (0 if out_lane(head[TYPE_OFFSET], whole) == LANE_CONTROL else <uint64_t>OUT_RESERVE_BYTES)
    cdef bint elects = FRAME_PREVOTE <= head[TYPE_OFFSET] <= FRAME_PROMISE
    for i in range(net.peer_count):
        if not peers & bit(i):
            continue
        p = &net.peers[i]
        if p.dialled == NULL or not p.greeted:
            continue                # there is no connection. The frame is lost, which the protocol tolerates
        if elects and p.dialled.deadline == INT64_MAX:
            p.dialled.deadline = net.now + MILLISECOND      # see replace_forgotten in _host
        if p.out.bytes + net.links[i].waiting[0] + net.links[i].waiting[1] + whole > space:
            net.dropped += 1
            continue
        out_push(&p.out, net.now, head, size, value)
        net.frames_sent += 1


cdef void net_flush(void *context, int64_t now) noexcept nogil:
    cdef Net *net = <Net *>context
    cdef bint later = now != net.now
    cdef uint32_t i
    net.now = now
    for i in range(net.peer_count):
        if later and net.peers[i].dialled != NULL:
            net.peers[i].dialled.blocked = False    # the send buffer may have drained since the last net_poll(), so retry
        stream_flush(net, &net.peers[i])


cdef void net_tick(Net *net) noexcept nogil:
    cdef uint32_t i
    cdef Peer *p
    cdef Conn *conn
    gate_tick(net)
    stream_take_renewed(net)
    for i in range(net.peer_count):
        p = &net.peers[i]
        if p.known and p.dialled == NULL and (p.asked or net.now >= p.next_dial):
            dial_due(net, i)
        elif p.dialled != NULL and net.now >= p.dialled.deadline and p.dialled.state != CONN_OPEN:
            if p.dialled.state == CONN_CONNECTING:
                dial_failed(net, i, strerror(ETIMEDOUT))
            else:
                dial_failed(net, i, "it accepts connections, but does not answer the HELLO")
                note_connect_failure(net, p.dialled, p.node, FAILURE_SILENT)
            drop(net, p.dialled)
    i = 0
    while i < net.accepted_count:
        conn = net.accepted[i]
        if net.now < conn.deadline:
            i += 1
            continue
        if conn.state == CONN_HANDSHAKE:
            note(net, REASON_NO_HELLO, conn)
        drop(net, conn)             # drop() has moved another connection to index i, so i stays the same


cdef int64_t net_deadline(const Net *net) noexcept nogil:
    cdef int64_t when = net.accept_again if net.accept_again else INT64_MAX
    cdef uint32_t i
    for i in range(net.peer_count):
        if not net.peers[i].known:
            continue
        if net.peers[i].dialled == NULL:
            when = min(when, net.peers[i].asked if net.peers[i].asked else net.peers[i].next_dial)
        else:
            when = min(when, net.peers[i].dialled.deadline)
            if not net.peers[i].dialled.blocked:
                when = min(when, out_deadline(&net.peers[i].out))
    for i in range(net.accepted_count):
        when = min(when, net.accepted[i].deadline)
    return when


cdef void net_sweep(Net *net) noexcept nogil:
    cdef size_t i
    for i in range(net.dead_count):
        conn_free(net.dead[i])
    net.dead_count = 0


cdef uint32_t net_connected(void *context) noexcept nogil:
    cdef const Net *net = <const Net *>context
    cdef uint32_t mask = 0
    cdef uint32_t i
    for i in range(net.member_count):
        if net.peers[i].dialled != NULL and net.peers[i].dialled.state == CONN_OPEN:
            mask |= bit(i)
    return mask


cdef bint net_more(const Net *net) noexcept nogil:
    """Returns whether there may be bytes that this round left unread or unsent because of its limits."""
    cdef uint32_t i
    for i in range(net.accepted_count):
        if net.accepted[i].more:
            return True
    for i in range(net.peer_count):
        if stream_waits(&net.peers[i]):
            return True
    return False
