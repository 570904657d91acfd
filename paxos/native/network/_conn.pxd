# cython: language_level=3
"""The connections of the engine: their state, how they are closed, and log messages about refused connections.

Only the engine's thread uses these functions.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native._syscalls cimport Poller
from paxos.native.engine._queues cimport Queues
from paxos.native.network._connect_failure cimport ConnectFailure
from paxos.native.network._outqueue cimport OutQueue
from paxos.native.network._pieces cimport Transfer
from paxos.native.network._resolver cimport Lookup
from paxos.native.network._sockets cimport Address
from paxos.native.network._tls cimport Tls, TlsContext
from paxos.native.protocol._links cimport LinkState

cdef enum:                          # why a frame or a connection was refused; also used as an index into Net.refused
    REASON_MAGIC = 0                # reasons 0 to 5 are equal to a FrameError minus FRAME_BAD_MAGIC
    REASON_VERSION = 1
    REASON_LENGTH = 2
    REASON_CRC = 3
    REASON_TYPE = 4
    REASON_BODY = 5
    REASON_NOT_FOR_ME = 6           # reasons 6 to 12 are equal to a RefuseReason minus REFUSE_NOT_FOR_ME, plus 6
    REASON_OTHER_CLUSTER = 7
    REASON_NOT_MEMBER = 8
    REASON_OTHER_INCARNATION = 9
    REASON_OTHER_CONFIG = 10
    REASON_NO_VERSION = 11          # no version of the protocol is known to both nodes
    REASON_OLD_COPY = 12
    REASON_NO_HELLO = 13            # the first frame was not a HELLO, or no HELLO came in time
    REASON_SENDER = 14              # a frame names a different sender than the handshake on this connection
    REASON_NOT_ADMITTED = 15        # after a valid handshake, a frame came from another cluster or incarnation
    REASON_DIRECTION = 16           # a frame of this type must not be sent in this direction; see _net.pxd
    REASON_GROUP = 17               # a frame is for a group that does not exist here; the connection stays open
    REASON_TOO_MANY = 18            # MAX_ACCEPTED_CONNECTIONS connections are open, or a budget of _gate is used up
    REASON_PIECE = 19               # a piece of a large frame does not fit the previous pieces
    REASON_TLS = 20                 # the other side has not proved by TLS that it is the node that it claims to be

cdef enum ConnKind:
    CONN_DIALLED = 1
    CONN_ACCEPTED = 2

cdef enum ConnState:
    CONN_CONNECTING = 0             # this node has dialled the peer, but the connection is not open yet
    CONN_HANDSHAKE = 1              # accepted: no HELLO has arrived yet. Dialled: the peer has not answered the HELLO yet
    CONN_OPEN = 2                   # the other node has proved in its HELLO which node it is (rule 29)
    CONN_LINGER = 3                 # this node has sent REFUSE; it ignores further bytes and soon closes the connection
    CONN_CLOSED = 4                 # the socket is closed; the memory is freed at the end of the round

cdef struct Conn:
    int fd
    int kind
    int state
    uint32_t peer                   # index of the peer in Net.peers; NO_PEER_INDEX if the other node is not a known member
    uint32_t node
    uint64_t inc_hi                 # incarnation of the other node, as its HELLO says
    uint64_t inc_lo
    uint8_t version                 # version of the protocol in received frames; the handshake sets this field
    bint blocked                    # true while the send buffer of the socket is full; WRITABLE reports free space
    bint more                       # true if there may be bytes to read
    int64_t opened
    int64_t deadline
    uint8_t *buffer
    size_t start
    size_t end
    size_t capacity
    Transfer transfers[2]           # per lane: the large frame that is arriving in pieces
    Address address
    Tls *tls                        # NULL: the connection is plain, or `undecided`
    bint undecided                  # true until the first byte shows whether the other side speaks TLS
    bint familiar                   # true if the connection comes from the IP address of a member; see _gate
    uint32_t reads                  # number of reads before the other side has proved that it is a member

cdef enum:                          # where an address of a peer comes from; an index into Peer.endpoints
    ENDPOINT_MEMBERS = 0            # from the membership
    ENDPOINT_CLUSTER = 1            # from cluster= of this node, or from a member that this node has dialled
    PEER_ENDPOINTS = 2

cdef struct PeerEndpoint:           # an address at which the peer may be found
    char text[256]                  # HOST:PORT; "": there is no such address
    char host[256]                  # the host in `text`; "" if `text` is not HOST:PORT
    unsigned int port
    bint named                      # true if `host` is a name, which is resolved again for each attempt to connect
    Lookup *lookup                  # the lookup of `host` that has no answer yet, or NULL
    Address found[8]                # IP addresses from the last successful lookup
    uint32_t found_count
    char why[160]                   # why `host` does not resolve; "": the last lookup succeeded
    bint failing                    # true if the last attempt to connect failed
    int64_t complained              # time of the last log message about failed attempts

cdef struct Peer:
    uint32_t node
    bint known                      # true if the peer is another node and has an address
    PeerEndpoint endpoints[2]
    uint32_t at                     # index of the endpoint that this node dials now
    int64_t asked                   # time when this node stops waiting for the lookup; 0: the node is not waiting
    Address address                 # the IP address that this node dialled last
    Address source                  # the IP address from which the peer has connected last
    bint cleartext                      # true if the next attempt must not use TLS; see Net.insecure
    bint try_next                       # true if the last connection failed or lasted under 1 s; then try the next address
    Conn *dialled                   # the connection that this node has dialled, or NULL
    Conn *accepted                  # the connection that the peer has dialled, or NULL
    bint greeted                    # true after greet() has handled the new connection; only then queue other frames
    int64_t next_dial               # time of the next attempt to connect
    int64_t backoff                 # longest pause after the next failed attempt, in ns
    int64_t refused_at              # time of the last log message about a refusal by this peer; 0: never
    uint32_t refused_reason
    char claimed[256]               # the address in the peer's HELLO. It is only shown: a copy names its own (rule 29)
    int64_t astray                  # time of the last log message about a wrong address in the membership; 0: never
    OutQueue out

cdef struct Configured:
    uint32_t node
    char text[256]

cdef struct Net:
    Poller poller
    int listening
    uint32_t node
    uint32_t max_frame
    uint64_t max_out                # maximum size of the queue of frames for one peer, in bytes
    uint64_t random
    int64_t now
    Queues *queues
    LinkState *links                # Host.links
    const int64_t *log_write        # Host.log_write
    int64_t waits_since             # time when this node began to wait for the bootstrap; 0: it has not begun yet
    int64_t told_missing            # time of the last log message about nodes that are missing for the bootstrap
    uint32_t peer_count
    uint32_t member_count           # number of rows in the membership. The peers behind them only get HELLOs
    bint dials_non_members          # true while the other nodes of `configured` are peers, too (rules 30 and 31)
    Peer peers[31]                  # one entry for each member, in the order of the membership; then the non-members
    # By the index of the peer, and then VISITOR_INDEX.
    ConnectFailure connect_failures[32]
    uint32_t configured_count       # number of nodes in the configuration of this node
    Configured configured[31]
    Conn *accepted[64]
    uint32_t accepted_count
    int64_t accept_again            # time when this node accepts connections again; 0: the node accepts connections
    int64_t paid_at[2]              # indexed by Conn.familiar: time from which the CPU budget admits connections again; see _gate
    TlsContext *tls                 # NULL: this node uses no TLS
    TlsContext *renewed             # the next context, or NULL. Other threads set it, with stream_renew
    bint insecure                   # true if this node has TLS, but also talks to nodes without TLS
    Conn **dead
    size_t dead_count
    size_t dead_size
    uint32_t to_greet               # bit mask of the peers with a new dialled connection that needs a HELLO
    uint32_t came_up                # bit mask of the peers that have answered the HELLO on a dialled connection
    uint32_t went_down              # bit mask of the peers that have lost a connection
    uint64_t frames_sent            # number of sent frames; a frame that is sent in pieces counts once
    uint64_t frames_received
    uint64_t bytes_sent
    uint64_t bytes_received
    uint64_t dropped                # number of frames that were dropped because a queue was full
    uint64_t refused[21]            # number of refusals, by reason
    int64_t logged_at[21]           # time of the last log message about a refusal, by reason
    uint64_t unlogged[21]           # number of refusals since the last log message, by reason

cdef enum:
    NO_PEER_INDEX = 0xFFFFFFFF
    VISITOR_INDEX = 31              # a member of another cluster that has dialled this node, and has authenticated with TLS
    MAX_ACCEPTED_CONNECTIONS = 64
    HELLO_SECONDS = 5               # maximum number of seconds until a HELLO arrives on a new connection
    BACKOFF_LOW_MS = 10             # ms between the first failed attempt to connect and the next attempt
    BACKOFF_HIGH_MS = 1000          # longest pause between two attempts to connect, in ms

# Counts a refusal. Logs it unless a refusal for the same reason was logged in the last ten seconds.
cdef void note(Net *net, int reason, const Conn *conn) noexcept nogil
# Like note, but logs `why` instead of the usual text for this reason.
cdef void note_as(Net *net, int reason, const Conn *conn, const char *why) noexcept nogil
# Records why a handshake failed, for the status. Ignores connections that an unauthenticated peer could have made (rule 40).
cdef void note_connect_failure(Net *net, const Conn *conn, uint32_t node, uint32_t cause) noexcept nogil
# Logs an error of a system call.
cdef void complain(Net *net, const char *what, int error) noexcept nogil
cdef Conn *conn_new(int fd, int kind, int state, int64_t now, int64_t deadline, const Address *address) noexcept nogil
cdef void conn_free(Conn *conn) noexcept nogil                  # frees the memory; call drop() first
# Closes a connection. net_sweep frees its memory at the end of the round, because an event may still point to it.
cdef void drop(Net *net, Conn *conn) noexcept nogil
# Returns whether a dialled connection has been open for at least one second. If so, the peer has accepted this node.
cdef bint conn_held(const Net *net, const Conn *conn) noexcept nogil
# Sets the time of the next attempt to connect to a peer, and doubles the pause for the attempt after that.
cdef void back_off(Net *net, Peer *p) noexcept nogil
# Sets the options of a socket. Returns 0 or an errno.
cdef int options(Net *net, int fd) noexcept nogil
