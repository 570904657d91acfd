# cython: language_level=3
"""The event loop of the engine on a real network, and the handshake between nodes. Both run without the GIL.

_engine calls native_ask while the node opens, and then runs native_run in the engine's thread. Each pass of that loop is a
*round*: it polls the sockets, reads frames, and runs the steps in engine/_round.

**The handshake (rule 29).** Each node dials every other node. After the handshake, frames flow only from the node that dialled.

    node 1, which has dialled                                            node 2, which has accepted
    say_hello                          |-- HELLO to node 2 ------------>| receive: round_hello checks the sender
    read_answer checks who answers     |<------------ HELLO to node 1 --| answer_hello
                                       |<------ MEMBERS, if they differ |
    greet tells the replicas           |-- all other frames ----------->|

A HELLO names the sender's cluster, its *incarnation* (the random id of its log), and the receiver's last known log position.
So a node can find out that its data directory is an *old copy*, which has lost promises (rule 31). Other answers to a HELLO:

- REFUSE, with a reason. An old copy first gets the HELLO. A removed or replaced node first gets HELLO and MEMBERS, as proof.
- `hello.to == 0` means "any member". It comes from a node that asks to join, or from `paxos init`: see asked_to_join. Such a
  connection stays open with `conn.node == 0`, and carries only the answers.

**Newer members (rule 30).** A node without a leader repeats its HELLO each second, and also sends it to the other nodes in
cluster=: see seek_members. It takes a membership only from their answers, never from a node that has dialled it.
"""
from libc.errno cimport EDQUOT, ENOSPC
from libc.signal cimport SIGALRM, SIG_DFL, signal
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport fflush, fprintf, snprintf, stderr
from libc.string cimport memcpy, memset, strdup, strerror, strlen, strncmp
from paxos.native._syscalls cimport TcpState, tcp_waits
from paxos.native.protocol._bootstrap cimport (
    Bootstrap, HELLO_FRAME_BYTES, MEMBERS_FRAME_BYTES, REFUSE_BEHIND, REFUSE_NONE, REFUSE_NOT_FOR_ME, REFUSE_NOT_MEMBER,
    REFUSE_NO_VERSION, REFUSE_OLD_COPY, REFUSE_OTHER_CLUSTER, REFUSE_OTHER_CONFIG, REFUSE_OTHER_INCARNATION,
    STATE_BOOTSTRAPPED, STATE_BOOTSTRAPPING, bootstrap_answered, bootstrap_hello, bootstrap_kin, bootstrap_version,
)
from paxos.native.protocol._codec cimport crc32c
from paxos.native.network._conn cimport (
    BACKOFF_LOW_MS, CONN_HANDSHAKE, CONN_OPEN, NO_PEER_INDEX, REASON_NOT_MEMBER, REASON_DIRECTION, REASON_GROUP, REASON_LENGTH,
    REASON_NOT_ADMITTED, REASON_NOT_FOR_ME, REASON_NO_HELLO, REASON_SENDER, Conn, Net, Peer, conn_held, drop,
    note_connect_failure,
)
from paxos.native.network._dial_peers cimport dial_proved
from paxos.native.network._gate cimport gate_charge, gate_clock
from paxos.native.engine._histogram cimport shared_get, shared_set
from paxos.native.engine._busy cimport busy_wake
from paxos.native.protocol._election cimport election_start
from paxos.native.protocol._replica cimport ROLE_PRE_CANDIDATE, Replica
from paxos.native.engine._queues cimport (
    Status, clock_now, queues_alive, queues_have_space, queues_log, queues_peer_message, queues_sleep,
)
from paxos.native.engine._chosen_cache cimport frame_head
from paxos.native.network._net cimport (
    net_address, net_connected, net_deadline, net_flush, net_frame, net_hello, net_members, net_more,
    net_opened, net_poll, net_read, net_refuse, net_refused, net_same, net_send, net_sweep, net_tick,
)
from paxos.native.protocol._membership cimport membership_alone
from paxos.native.network._connect_failure cimport FAILURE_NONE, FAILURE_OLD_COPY, NOBODY_ID
from paxos.native.network._outqueue cimport out_fill, out_open
from paxos.native.engine._init_request cimport INIT_ANSWER_BYTES, init_asked
from paxos.native.engine._member_gossip cimport members_answer, members_seek, members_told
from paxos.native.engine._old_copies cimport copies_answer
from paxos.native.engine._alive cimport long_write_pause
from paxos.native.engine._prefetch cimport prefetch
from paxos.native.engine._running cimport watch_calls
from paxos.native.engine._round cimport (
    ROUND_NOT_ADMITTED, ROUND_NO_GROUP, ROUND_TOO_LARGE, round_awaits_write, round_begin, round_deadline, round_end,
    round_frame, round_hello, round_peer, round_start, round_steps, round_write, round_writes,
)
from paxos.native.engine._state cimport Host, HostedGroup, arrays_ahead, group_ahead, group_of
from paxos.native.log._log_thread cimport log_thread_is_idle
from paxos.native.protocol._types cimport (
    FRAME_HELLO, FRAME_MEMBERS, FRAME_PEER_MESSAGE, FRAME_REFUSE, Frame, Hello, PeerMessage, Refuse, Value,
    WIRE_OLDEST, WIRE_VERSION, bit, value_new, value_unref,
)

from paxos.errors import no_cluster_advice

# Log messages use the same texts as the status. The texts are copied, because the engine's thread may outlive Python.
cdef const char *KNOWS_CLUSTER = strdup(f"this node has no cluster yet. {no_cluster_advice(True)}".encode())
cdef const char *KNOWS_NONE = strdup(f"this node has no cluster yet. {no_cluster_advice(False)}".encode())

cdef extern from "<unistd.h>" nogil:
    void _exit(int status)
    int usleep(unsigned int microseconds)
    unsigned int alarm(unsigned int seconds)

cdef enum:
    MILLISECOND = 1000000
    SECOND = 1000000000
    ROUND_BYTES = 1048576           # maximum bytes that one round reads from one connection
    LOOK_EVERY_MS = 20              # ms between two checks of a connection with election frames in flight
    FAR_ANSWER_SECONDS = 3          # maximum extra seconds that a starting node waits if its peers may be far away
    EXIT_INVARIANT = 70             # exit status EX_SOFTWARE; see _broken()
    EXIT_LOG = 74                   # exit status EX_IOERR; see fatal()


# ---- the hooks of a Host ----

cdef void _limit_last_message() noexcept nogil:
    signal(SIGALRM, SIG_DFL)        # the alarm ends the process if the write to stderr blocks
    alarm(2)


cdef void fatal(Host *h, const char *what, int error) noexcept nogil:
    """Ends the process, because the log has failed or returned wrong data (rule 11).

    If the node continued, it could break a promise. Trying the sync again does not help: even if the second sync
    succeeds, it does not prove that the data is on the disk.
    """
    _limit_last_message()
    cdef const char *advice = "Check the disk"
    if error == ENOSPC or error == EDQUOT:      # the file system copies on write, as after a snapshot
        advice = "The volume is full: free some space outside the data directory"
    fprintf(stderr, "paxos: node %u: %s in %s: %s (errno %d). The log after position %llu is not trusted. This node has not "
            "acknowledged anything in that part. The process stops with status %d. %s, then start the node again.\n",
            h.options.node, what, h.store.where, strerror(error), error, <unsigned long long>h.store.writer.durable,
            <int>EXIT_LOG, advice)
    fflush(stderr)
    _exit(EXIT_LOG)


cdef void _broken(Host *h, const Replica *r) noexcept nogil:
    """Ends the process, because its memory is not trusted. The next start builds each replica from the log."""
    _limit_last_message()
    fprintf(stderr, "paxos: node %u: the invariant %s is broken (group %u, instance %llu). The cause is a bug in paxos, or "
            "corrupt memory. This node has sent and logged nothing of the wrong step. The process stops with status %d. "
            "Keep the data "
            "directory, start the node again, and report this message.\n",
            h.options.node, r.broken, r.options.group, <unsigned long long>r.chosen, <int>EXIT_INVARIANT)
    fflush(stderr)
    _exit(EXIT_INVARIANT)


cdef void _report(void *context, Status *s) noexcept nogil:
    cdef const Net *net = <const Net *>context
    s.frames_sent = net.frames_sent
    s.frames_received = net.frames_received
    s.bytes_sent = net.bytes_sent
    s.bytes_received = net.bytes_received
    s.frames_dropped = net.dropped
    memcpy(s.refused, net.refused, sizeof(s.refused))


cdef void _send(void *context, uint32_t peers, const uint8_t *head, size_t size, Value *value) noexcept nogil:
    """Sends a frame. A PEER_MESSAGE with `peers` 0 is broadcast to all joining nodes; each node picks out its own answer."""
    cdef Net *net = <Net *>context
    cdef Conn *conn
    cdef uint32_t i
    if peers != 0:
        net_send(context, peers, head, size, value)
    elif value != NULL and head[13] == FRAME_PEER_MESSAGE:      # the type; `head` may be unaligned
        i = net.accepted_count
        while i:
            i -= 1                  # iterate backwards: drop() moves the last connection into the freed slot
            conn = net.accepted[i]
            if conn.state == CONN_OPEN and conn.node == 0 and net_hello(net, conn, conn.version, head, size):
                net_hello(net, conn, conn.version, value.data, value.size)


cdef void native_init(Native *n) noexcept nogil:
    n.host.hooks.fatal = fatal
    n.host.hooks.broken = _broken
    n.host.link.context = &n.net
    n.host.link.send = _send
    n.host.link.flush = net_flush
    n.host.link.connected = net_connected
    n.host.link.report = _report
    n.host.link.members = net_members
    n.host.link.address = net_address


# ---- received frames ----

cdef void refuse(Native *n, Conn *conn, int reason, const Frame *frame) noexcept nogil:
    """Answers the HELLO in `frame` with a REFUSE that explains `reason`, a RefuseReason. Ends the connection."""
    cdef Host *h = &n.host
    cdef const Hello *hello = <const Hello *>(frame + 1)
    cdef uint8_t out[640]
    cdef char text[512]
    cdef Frame f
    cdef Refuse body
    cdef size_t size
    memset(&body, 0, sizeof(body))
    body.reason = <uint32_t>reason
    if reason == REFUSE_NOT_FOR_ME and hello.to == 0:
        snprintf(text, sizeof(text), "node %u does not belong to a cluster yet", h.options.node)
    elif reason == REFUSE_NOT_MEMBER and hello.to == 0:
        snprintf(text, sizeof(text), "node %u lets no node join without TLS. Give all nodes secret= or tls=. If you trust "
                 "the whole network, give the members insecure=True", h.options.node)
    elif reason == REFUSE_NOT_FOR_ME:
        snprintf(text, sizeof(text), "this is node %u: compare the cluster= settings", h.options.node)
    elif reason == REFUSE_OTHER_CLUSTER:
        snprintf(text, sizeof(text), "node %u belongs to another cluster", h.options.node)
    elif reason == REFUSE_NOT_MEMBER:
        snprintf(text, sizeof(text), "node %u is not a member of this cluster", frame.sender)
    elif reason == REFUSE_BEHIND:
        snprintf(text, sizeof(text), "node %u has missed the change that added node %u", h.options.node, frame.sender)
        reason = REFUSE_NOT_MEMBER      # for the counters
    elif reason == REFUSE_OTHER_INCARNATION:
        snprintf(text, sizeof(text), "the cluster knows node %u in another incarnation: its data directory was "
                 "replaced, or two processes use this node id", frame.sender)
    elif reason == REFUSE_OLD_COPY:
        snprintf(text, sizeof(text), "node %u has seen a newer process of node %u, or one whose log reached further: "
                 "this data directory is an old copy, or another process uses a copy of it", h.options.node,
                 frame.sender)
    elif reason == REFUSE_OTHER_CONFIG:
        snprintf(text, sizeof(text), "node %u was given other members: compare the cluster= settings, and auto_init=",
                 h.options.node)
    elif reason == REFUSE_NO_VERSION:
        snprintf(text, sizeof(text), "node %u speaks versions %d to %d of the protocol, and node %u speaks versions %u "
                 "to %u: they have none in common. Run the same release on both nodes. To upgrade a cluster, use only "
                 "a release that shares a version with the present one",
                 h.options.node, <int>WIRE_OLDEST, <int>WIRE_VERSION, frame.sender, hello.oldest, hello.newest)
    else:
        snprintf(text, sizeof(text), "the handshake was refused (reason %d)", reason)
    body.size = <uint32_t>strlen(text)
    size = sizeof(Frame) + sizeof(Refuse) + body.size
    frame_head(h, &f, FRAME_REFUSE, size)
    f.cluster_token = f.inc_hi = f.inc_lo = 0   # hide these numbers: an attacker could forge frames with them (rule 32)
    memcpy(out, &f, sizeof(Frame))
    memcpy(out + sizeof(Frame), &body, sizeof(Refuse))
    memcpy(out + sizeof(Frame) + sizeof(Refuse), text, body.size)
    f.crc = crc32c(0, out + 12, size - 12)
    memcpy(out, &f, sizeof(Frame))
    if hello.to == <uint32_t>NOBODY_ID:         # a probe by `paxos doctor` is not a fault, so it is neither logged nor counted
        net_hello(&n.net, conn, conn.version, out, size)
        drop(&n.net, conn)
        return
    net_refuse(&n.net, conn, reason - REFUSE_NOT_FOR_ME + REASON_NOT_FOR_ME, out, size)


cdef int member_of(const Native *n, uint32_t node) noexcept nogil:
    """Returns the index of a node in `net.peers`, or -1."""
    cdef uint32_t i
    for i in range(n.net.member_count):
        if n.net.peers[i].node == node and node != 0:
            return <int>i
    return -1


cdef bint answer_hello(Native *n, Conn *conn, const Frame *frame) noexcept nogil:
    """Answers a valid HELLO. Returns False if the connection has ended.

    The first answer on a connection begins with the HELLO of this node. The two HELLOs determine which version both nodes use.
    """
    cdef uint8_t hello[HELLO_FRAME_BYTES]
    cdef uint8_t members[MEMBERS_FRAME_BYTES]
    cdef size_t size = members_answer(&n.host, frame, members)
    if conn.state == CONN_HANDSHAKE:
        bootstrap_hello(&n.host.bootstrap, frame.sender, hello)
        if not net_hello(&n.net, conn, bootstrap_version(<const Hello *>(frame + 1)), hello, HELLO_FRAME_BYTES):
            return False
    return size == 0 or net_hello(&n.net, conn, conn.version, members, size)


cdef bint gets_proof(const Native *n, const Frame *frame, int reason) noexcept nogil:
    """Whether a refused node gets an answer before the REFUSE, because it trusts no refusal alone (rules 30 and 31).

    An old copy needs the HELLO, and a removed or replaced node needs the membership. A node of another cluster gets nothing.
    """
    cdef uint8_t members[MEMBERS_FRAME_BYTES]
    if reason == REFUSE_NOT_MEMBER or reason == REFUSE_OTHER_INCARNATION:
        return members_answer(&n.host, frame, members) != 0
    return reason == REFUSE_OLD_COPY


cdef void repeat_hello(Native *n, uint32_t index) noexcept nogil:
    """Sends a HELLO on the open connection to a peer, if there is one."""
    cdef Peer *p = &n.net.peers[index]
    cdef uint8_t hello[HELLO_FRAME_BYTES]
    bootstrap_hello(&n.host.bootstrap, p.node, hello)
    if index < n.net.member_count:
        net_send(&n.net, bit(index), hello, HELLO_FRAME_BYTES, NULL)
    elif p.dialled != NULL and p.dialled.state == CONN_OPEN:        # a non-member has no queue
        net_hello(&n.net, p.dialled, p.dialled.version, hello, HELLO_FRAME_BYTES)


cdef void dial_back(Native *n, uint32_t index) noexcept nogil:
    """Makes sure that the process at a peer's address soon learns what this node knows about the peer's log (rule 31)."""
    cdef Peer *p = &n.net.peers[index]
    if p.dialled == NULL:
        p.backoff = BACKOFF_LOW_MS * <int64_t>MILLISECOND
        p.next_dial = n.net.now
        return
    # If the peer's process has died silently, this frame makes its machine close the connection. This node then redials.
    repeat_hello(n, index)


cdef void note_old_copy(Net *net, Conn *conn, uint32_t index, uint32_t cause) noexcept nogil:
    """Sets or clears FAILURE_OLD_COPY, unless the sender is only a second process that runs alongside the real member."""
    cdef Peer *p = &net.peers[index]
    if p.accepted == NULL and p.dialled != NULL and p.dialled.state == CONN_OPEN and net_same(p.dialled, conn):
        note_connect_failure(net, p.dialled, p.node, cause)


cdef void asked_to_init(Native *n, Conn *conn, const Hello *hello) noexcept nogil:
    """Answers a request from `paxos init`. The sender has passed the same TLS checks as a member."""
    cdef uint8_t out[INIT_ANSWER_BYTES + 128]
    cdef Frame f
    cdef size_t size = sizeof(Frame) + sizeof(PeerMessage)
    memset(out, 0, size)
    size += init_asked(&n.host, hello.address, <char *>out + size)
    frame_head(&n.host, &f, FRAME_PEER_MESSAGE, size)
    f.cluster_token = f.inc_hi = f.inc_lo = 0
    memcpy(out, &f, sizeof(Frame))
    f.crc = crc32c(0, out + 12, size - 12)
    memcpy(out, &f, sizeof(Frame))
    conn.state = CONN_OPEN
    net_hello(&n.net, conn, WIRE_VERSION, out, size)


cdef void asked_to_join(Native *n, Conn *conn, const Frame *frame) noexcept nogil:
    """Handles a HELLO addressed to any member. Python gets it as the message AskToJoin, and answers on this connection.

    The connection is not bound to a node id. So the sender can send nothing else, and cannot disturb a member with the same id.
    """
    cdef const Hello *hello = <const Hello *>(frame + 1)
    cdef Value *message
    cdef size_t size = strlen(hello.address)
    if strncmp(hello.address, "init/", 5) == 0 and bootstrap_version(hello) != 0:
        asked_to_init(n, conn, hello)
    elif conn.tls == NULL and not n.net.insecure:
        refuse(n, conn, REFUSE_NOT_MEMBER, frame)
    elif bootstrap_version(hello) == 0:
        refuse(n, conn, REFUSE_NO_VERSION, frame)
    elif n.host.bootstrap.state != STATE_BOOTSTRAPPED:
        refuse(n, conn, REFUSE_NOT_FOR_ME, frame)
    elif hello.state == STATE_BOOTSTRAPPED and not bootstrap_kin(&n.host.bootstrap, frame):
        refuse(n, conn, REFUSE_OTHER_CLUSTER, frame)
    elif queues_have_space(&n.host.queues):
        conn.state = CONN_OPEN
        message = value_new(0, 0, <uint32_t>(13 + size))
        memcpy(message.data, b"\222\251AskToJoin\331", 12)     # MessagePack: the name, and a text of up to 255 bytes
        message.data[12] = <uint8_t>size
        memcpy(message.data + 13, hello.address, size)
        queues_peer_message(&n.host.queues, 0, frame.sender, message)
        value_unref(message)


cdef void receive(Native *n, Conn *conn, const Frame *frame) noexcept nogil:
    """Handles a frame on an accepted connection: first the handshake (see the top of this file), then all other frames."""
    cdef Host *h = &n.host
    cdef Net *net = &n.net
    cdef int reason, taken
    cdef int index
    if conn.state == CONN_OPEN and conn.node == 0:      # the sender has asked to join, and may send nothing more
        net_refuse(net, conn, REASON_NOT_MEMBER, NULL, 0)
        return
    if frame.type == FRAME_HELLO:
        if conn.state == CONN_HANDSHAKE and (<const Hello *>(frame + 1)).to == 0:
            asked_to_join(n, conn, frame)
            return
        conn.inc_hi = frame.inc_hi
        conn.inc_lo = frame.inc_lo
        reason = round_hello(h, frame)
        index = member_of(n, frame.sender)
        if reason == REFUSE_NONE and (index < 0 or <uint32_t>index == h.bootstrap.self):
            reason = REFUSE_NOT_MEMBER
        if reason != REFUSE_NONE:
            note_connect_failure(net, conn, frame.sender, <uint32_t>reason)
            if gets_proof(n, frame, reason) and not answer_hello(n, conn, frame):
                return
            refuse(n, conn, reason, frame)
            if reason == REFUSE_OLD_COPY and index >= 0:
                note_old_copy(net, conn, <uint32_t>index, FAILURE_OLD_COPY)
                dial_back(n, <uint32_t>index)
        elif conn.state == CONN_OPEN and conn.node != frame.sender:
            net_refuse(net, conn, REASON_SENDER, NULL, 0)
        elif answer_hello(n, conn, frame) and conn.state == CONN_HANDSHAKE:
            note_old_copy(net, conn, <uint32_t>index, FAILURE_NONE)
            net_opened(net, conn, <uint32_t>index)
            snprintf(net.peers[index].claimed, sizeof(net.peers[0].claimed), "%s", (<const Hello *>(frame + 1)).address)
        return
    # The frame is not a HELLO.
    if conn.state == CONN_HANDSHAKE:
        net_refuse(net, conn, REASON_NO_HELLO, NULL, 0)
        return
    if frame.sender != conn.node:
        net_refuse(net, conn, REASON_SENDER, NULL, 0)
        return
    if frame.type == FRAME_REFUSE:
        net_refuse(net, conn, REASON_DIRECTION, NULL, 0)
        return
    taken = round_frame(h, frame)
    if taken == ROUND_NOT_ADMITTED:
        net_refuse(net, conn, REASON_NOT_ADMITTED, NULL, 0)
    elif taken == ROUND_NO_GROUP:
        net.refused[REASON_GROUP] += 1          # this is normal while a group is made or dropped
    elif taken == ROUND_TOO_LARGE:
        net_refuse(net, conn, REASON_LENGTH, NULL, 0)


cdef void frames_ahead(const Host *h, const Conn *conn) noexcept nogil:
    """Prefetches the groups of the next three frames in the buffer. These frames are not checked yet."""
    cdef size_t at = conn.start
    cdef Frame next
    cdef int distance
    for distance in range(3):
        if at + sizeof(Frame) > conn.end:
            return
        memcpy(&next, conn.buffer + at, sizeof(Frame))
        at += next.length
        if distance == 0:
            arrays_ahead(group_of(h, next.group))
        elif distance == 1:
            group_ahead(group_of(h, next.group))
        else:
            prefetch(group_of(h, next.group), 1)


cdef void read_frames(Native *n, Conn *conn) noexcept nogil:
    cdef uint64_t begun = n.net.bytes_received
    cdef const Frame *frame
    while conn.more and n.net.bytes_received - begun < ROUND_BYTES:
        net_read(&n.net, conn)
        while True:
            frame = net_frame(&n.net, conn)
            if frame == NULL:
                break
            if n.host.group_count > 1:
                frames_ahead(&n.host, conn)
            receive(n, conn, frame)


cdef void read_connection(Native *n, Conn *conn) noexcept nogil:
    """Reads an accepted connection. With TLS, _gate limits the processor time for senders that are not known members yet."""
    cdef bint unproved = conn.more and conn.peer == NO_PEER_INDEX and n.net.tls != NULL
    cdef int64_t begun = gate_clock() if unproved else 0
    read_frames(n, conn)
    if unproved and conn.peer == NO_PEER_INDEX:
        gate_charge(&n.net, conn, begun)


cdef void read_answer(Native *n, Conn *conn, bint only_hello) noexcept nogil:
    """Reads from a dialled connection: the answer to the HELLO, a refusal, or the end of the connection.

    With `only_hello`, any frames after the answer are left for a later call.
    """
    cdef Net *net = &n.net
    cdef const Frame *frame
    cdef const Conn *accepted
    cdef int reason
    while conn.state == CONN_HANDSHAKE or (conn.state == CONN_OPEN and not only_hello):
        # Handle all frames in the buffer before the next read. If the next read finds the end of the connection, the
        # buffer is lost, and it may contain a REFUSE frame.
        frame = net_frame(net, conn)
        if frame == NULL:
            if not conn.more:
                return
            net_read(net, conn)
        elif frame.type == FRAME_REFUSE:
            net_refused(net, conn, <const Refuse *>(frame + 1))
        elif frame.sender != conn.node:
            # This may be the HELLO of this node itself. It comes back if the kernel has connected the socket to itself.
            # This can happen while a peer on the same machine is down. The socket then occupies the peer's port.
            net_refuse(net, conn, REASON_DIRECTION, NULL, 0)
        elif frame.type == FRAME_HELLO and conn.state == CONN_HANDSHAKE:
            conn.inc_hi = frame.inc_hi
            conn.inc_lo = frame.inc_lo
            accepted = net.peers[conn.peer].accepted
            reason = bootstrap_answered(&n.host.bootstrap, frame)
            if reason == REFUSE_NONE and accepted != NULL and not net_same(accepted, conn):
                reason = REFUSE_OTHER_INCARNATION       # the peer has connected to us, but a different process answered
            if reason == REFUSE_NONE:
                dial_proved(net, conn)
                copies_answer(&n.host, frame)
            else:
                note_connect_failure(net, conn, conn.node, <uint32_t>reason)
                net_refuse(net, conn, reason - REFUSE_NOT_FOR_ME + REASON_NOT_FOR_ME, NULL, 0)
        elif frame.type == FRAME_MEMBERS and conn.state == CONN_OPEN:
            members_told(&n.host, frame)
        else:
            net_refuse(net, conn, REASON_DIRECTION, NULL, 0)
    if conn.state == CONN_OPEN:
        conn.more = conn.more or only_hello


cdef void say_hello(Native *n) noexcept nogil:
    """Sends HELLO on the connections that this node has just dialled."""
    cdef uint8_t hello[HELLO_FRAME_BYTES]
    cdef uint32_t i, new = n.net.to_greet
    n.net.to_greet = 0
    for i in range(n.net.peer_count):
        if new & bit(i):
            bootstrap_hello(&n.host.bootstrap, n.net.peers[i].node, hello)
            net_hello(&n.net, n.net.peers[i].dialled, WIRE_VERSION, hello, HELLO_FRAME_BYTES)


cdef void greet(Native *n) noexcept nogil:
    """Sends HELLO on new connections. Tells the replicas which connections to members were opened and closed."""
    cdef uint32_t i, up, down
    say_hello(n)
    up = n.net.came_up
    down = n.net.went_down
    if not up and not down:
        return
    n.net.came_up = 0
    n.net.went_down = 0
    for i in range(n.net.member_count):
        if up & bit(i):
            n.net.peers[i].greeted = True
            out_open(&n.net.peers[i].out, n.net.now)
            out_fill(&n.net.peers[i].out, n.net.now)        # the first probe
        if down & bit(i):
            round_peer(&n.host, i, False)
        if up & bit(i):
            round_peer(&n.host, i, True)


cdef void dial_non_members(Native *n, bint wanted) noexcept nogil:
    """Begins or ends the connections to the nodes that are in cluster=, but not in the membership."""
    if n.net.dials_non_members != wanted:
        n.net.dials_non_members = wanted
        net_members(&n.net, &n.host.bootstrap.members)


cdef void seek_members(Native *n) noexcept nogil:
    """Asks for newer members while this node has no leader. All members that it knows may have been replaced (rule 30)."""
    cdef bint is_due = members_seek(&n.host)
    cdef uint32_t i
    dial_non_members(n, n.host.seeks_since != 0)
    for i in range(n.net.peer_count if is_due else 0):
        repeat_hello(n, i)


cdef bint is_unacknowledged(Net *net, Conn *conn) noexcept nogil:
    """Returns whether the machine of the peer has acknowledged neither sent bytes nor their retransmission.

    The kernel of the peer acknowledges bytes, however slow its process is. So a busy or paused peer keeps its connection.
    Sets the time of the next check, unless all bytes are acknowledged.
    """
    cdef TcpState tcp
    conn.deadline = INT64_MAX
    if not tcp_waits(conn.fd, &tcp):
        return False                # if the kernel gives no information, the usual timeout of the connection applies
    conn.deadline = net.now + LOOK_EVERY_MS * <int64_t>MILLISECOND
    # A new connection gets a grace period, so a bad network causes at most one redial per second.
    return (conn_held(net, conn) and tcp.repeated and tcp.since_acknowledged > tcp.since_sent
            and tcp.since_sent >= LOOK_EVERY_MS + 2 * tcp.round_trip)


cdef void replace_forgotten(Native *n) noexcept nogil:
    """Closes connections on which election frames get no answer, for example because a firewall has dropped their state.

    The kernel would need seconds to time out these connections. net_send schedules the check by setting the connection's deadline
    when it sends an election frame. So the cost does not depend on the number of groups that hold elections.
    """
    cdef bint closed = False
    cdef uint32_t i
    cdef Conn *conn
    cdef HostedGroup *g
    for i in range(n.net.peer_count):
        conn = n.net.peers[i].dialled
        if conn != NULL and n.net.now >= conn.deadline and conn.state == CONN_OPEN and is_unacknowledged(&n.net, conn):
            drop(&n.net, conn)
            closed = True
    if not closed:
        return
    greet(n)
    for i in range(n.host.group_count):
        g = n.host.groups[i]
        if g.replica != NULL and g.replica.role == ROLE_PRE_CANDIDATE:
            election_start(g.replica)       # the PREVOTE was lost; retry after a delay that allows for the reconnect
            busy_wake(&n.host, g)


cdef void report_missing_cluster(Native *n) noexcept nogil:
    """Sets `knows_cluster` on a node without a cluster. Logs what the node waits for, after two seconds and then every minute.

    `f.empty` and `f.met_bootstrapped` are the members that have said that they have no cluster, or that they have one. `f.lost`
    means that this node has lost its log. `f.fresh_lo` is 0 unless this node may create a cluster (auto_init).
    """
    cdef const Bootstrap *f = &n.host.bootstrap
    cdef Net *net = &n.net
    cdef uint32_t missing = (f.members.present & ~bit(f.self)
                             & ~(f.bootstrap_ok if f.state == STATE_BOOTSTRAPPING else f.empty))
    cdef char text[1024]
    cdef size_t size
    cdef uint32_t i
    # A node that does not call itself empty, or that a peer knows with other data, must wait for an existing cluster.
    cdef bint expects_cluster = not f.empty & bit(f.self)
    if f.state == STATE_BOOTSTRAPPED:
        return
    for i in range(f.members.count):
        expects_cluster |= net.connect_failures[i].cause in (REFUSE_OTHER_INCARNATION, REFUSE_OLD_COPY)
    shared_set(&n.knows_cluster, f.state != STATE_BOOTSTRAPPING and (expects_cluster or f.met_bootstrapped != 0))
    if f.met_bootstrapped:
        return                          # this node has found the cluster, and asks to join it
    if net.waits_since == 0:
        net.waits_since = net.now
    if (net.now - net.waits_since < 2 * <int64_t>SECOND
            or (net.told_missing and net.now - net.told_missing < 60 * <int64_t>SECOND)):
        return
    net.told_missing = net.now
    if f.state != STATE_BOOTSTRAPPING and (f.lost or expects_cluster):
        queues_log(&n.host.queues, 30, KNOWS_CLUSTER)
        if not f.lost:
            return
    elif f.state != STATE_BOOTSTRAPPING and not f.fresh_lo:
        queues_log(&n.host.queues, 30, KNOWS_NONE)
    if not missing:
        return
    size = <size_t>snprintf(text, sizeof(text), "%s. It waits for node",
                            <const char *>"this node has lost its log, and needs a node that has the data" if f.lost else
                            <const char *>"the cluster is not bootstrapped yet. At the first start, all nodes must run once")
    for i in range(f.members.count):
        if missing & bit(i):
            size += <size_t>snprintf(text + size, sizeof(text) - size, " %u,", f.members.members[i].node)
    snprintf(text + size - 1, sizeof(text) - size + 1, ". Start the missing nodes, with the same cluster= on all nodes")
    queues_log(&n.host.queues, 30, text)


# ---- before the node takes part ----

cdef bint _greeted_by_all(const Host *h) noexcept nogil:
    """Whether each other member has both answered this node's HELLO and sent its own, from the same process."""
    return (h.bootstrap.members.present & ~bit(h.bootstrap.self) & ~h.greeted_by) == 0


cdef bint _all_far(const Native *n) noexcept nogil:
    """Whether all peers may be far away: none has answered, so no round trip is known, but at least one dial is pending."""
    cdef uint32_t i
    for i in range(0 if n.net.came_up or n.host.greeted_by else n.net.peer_count):
        if n.net.peers[i].dialled != NULL and not n.net.peers[i].try_next:
            return True
    return False


cdef void native_ask(Native *n) noexcept nogil:
    """Runs only handshakes, until all peers have reported what they know of this node's log, or the time is up (rule 31).

    Bad news ends the wait early: `old_copy_reason` is set if the log is an old copy, and `outgrown` if this node takes itself for
    the only voter although a peer has a newer membership. The caller acts on both.
    """
    cdef Host *h = &n.host
    cdef Net *net = &n.net
    cdef Conn *conn
    cdef const Frame *frame
    cdef int64_t asked = clock_now(&h.queues.clock)
    # With TLS, a HELLO needs up to twice as many round trips.
    cdef int64_t until = asked + h.options.election_min * (1 if net.tls == NULL else 2)
    cdef int64_t latest = until + FAR_ANSWER_SECONDS * <int64_t>SECOND
    cdef int64_t begun
    cdef uint32_t i, non_members = 0
    if h.restart_count == 1:
        return                          # a new log: no copy of it has made promises
    # The directory may be a copy from a time when this node was the only voter. Then its table of members names no node with
    # newer data, and this node would accept writes alone.
    dial_non_members(n, h.bootstrap.state == STATE_BOOTSTRAPPED and membership_alone(h.groups[0].replica))
    for i in range(net.member_count, net.peer_count):
        non_members |= bit(i)
    while not h.old_copy_reason[0] and not h.outgrown and (non_members & ~net.came_up or not _greeted_by_all(h)):
        net_poll(net, 0)
        h.now = net.now
        if _all_far(n):
            # An answer is not enough: the peer must also connect back to this node, which takes about as long as the answer.
            until = min(max(until, asked + 3 * (h.now - asked)), latest)
        if h.now >= until:
            break
        say_hello(n)
        for i in range(net.peer_count):
            # Frames after the answer are left for later, and the bit in `came_up` stays set. So greet() completes the greeting
            # once the main loop runs.
            if net.peers[i].dialled != NULL and net.peers[i].dialled.state == CONN_HANDSHAKE:
                read_answer(n, net.peers[i].dialled, True)
        i = net.accepted_count
        while i:
            i -= 1
            if i >= net.accepted_count or net.accepted[i].state != CONN_HANDSHAKE:
                continue                # frames after the HELLO are left for the main loop
            conn = net.accepted[i]
            if not conn.more:
                continue
            begun = gate_clock()
            net_read(net, conn)
            if net.tls != NULL:
                gate_charge(net, conn, begun)
            frame = net_frame(net, conn)
            if frame != NULL:
                receive(n, conn, frame)
                conn.more = conn.state == CONN_OPEN
        net_tick(net)
        net_flush(net, h.now)
        net_sweep(net)
        usleep(200)
    dial_non_members(n, False)


# ---- the loop ----

cdef int wait_time(Native *n) noexcept nogil:
    """Returns the number of milliseconds until the next deadline, rounded up. Returns 0 if there is work now."""
    cdef int64_t when = round_deadline(&n.host)
    if net_more(&n.net):
        return 0
    when = min(when, net_deadline(&n.net))
    if when <= n.host.now:
        return 0
    if not queues_sleep(&n.host.queues):
        return 0
    return <int>((when - n.host.now + MILLISECOND - 1) // MILLISECOND)


cdef void watch_commands(Native *n) noexcept nogil:
    """Exempts the group whose calls Python is running from the hand-over that follows when Python seems stuck (rule 78).

    Any other leader would need as long for these calls. The exemption ends when a call passes its time limit. `working` and
    `excused` hold the id of the group plus 1, or 0 for none.
    """
    cdef int64_t working = shared_get(&n.host.queues.working)
    if n.calls == NULL:
        return
    if working and n.calls.has_progress:
        queues_alive(&n.host.queues)
    n.calls.has_progress = False
    n.host.excused = 0 if n.calls.is_late else working


cdef void native_run(Native *n) noexcept nogil:
    cdef int timeout = 0
    cdef uint32_t i
    n.host.store.between = long_write_pause
    n.host.store.context = &n.host
    n.host.store.spares.between = long_write_pause
    n.host.store.spares.context = &n.host
    n.host.poller = &n.net.poller
    round_start(&n.host, clock_now(&n.host.queues.clock))
    while True:
        net_poll(&n.net, timeout)
        round_begin(&n.host, n.net.now)
        if round_awaits_write(&n.host):
            round_write(&n.host)
            timeout = 0
            continue                # the frames that have arrived meanwhile must be handled before any timer
        if n.host.writing_since and log_thread_is_idle(&n.log_thread):
            round_write(&n.host)
        for i in range(n.net.peer_count):
            if n.net.peers[i].dialled != NULL and n.net.peers[i].dialled.more:
                read_answer(n, n.net.peers[i].dialled, False)
        greet(n)
        i = n.net.accepted_count
        while i:
            i -= 1
            if i < n.net.accepted_count:        # drop() shrinks the array by moving the last connection into the freed slot
                read_connection(n, n.net.accepted[i])
        replace_forgotten(n)
        seek_members(n)
        net_tick(&n.net)
        greet(n)
        report_missing_cluster(n)
        if round_steps(&n.host):
            n.host.poller = NULL    # it is closed before the seats are
            return
        if round_writes(&n.host):
            round_write(&n.host)
        round_end(&n.host)
        watch_calls(n.calls, n.host.options.node, n.host.now, n.host.stuck_since != 0)
        watch_commands(n)
        net_sweep(&n.net)
        timeout = wait_time(n)
