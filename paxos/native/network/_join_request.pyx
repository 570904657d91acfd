# cython: language_level=3
"""The request with which a node asks to join, before it has an engine. The stub _join_request.pyi describes the function."""
import socket
import time

from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy, memset
from paxos.native.network._connect_failure cimport FAILURE_LACKS_TLS, TLS_ALERT_CODE, NOBODY_ID
from paxos.native.network._sockets cimport iovec
from paxos.native.network._tls cimport Tls, TlsContext, context_free, context_new, tls_flush, tls_free, tls_new, tls_read, tls_write
from paxos.native.protocol._bootstrap cimport STATE_BOOTSTRAPPED, STATE_LOST
from paxos.native.protocol._codec cimport FRAME_OK, FRAME_SHORT, crc32c, frame_check
from paxos.native.protocol._types cimport (
    FRAME_HELLO, FRAME_MAGIC, FRAME_PEER_MESSAGE, FRAME_REFUSE, WHOLE_FRAME_BYTES, Frame, Hello, PeerMessage, Refuse, WIRE_OLDEST,
    WIRE_VERSION,
)

from paxos.errors import ConfigError


cdef bytes _hello(uint32_t node, bytes address, bytes cluster_token, bint trial):
    cdef Frame frame
    cdef Hello hello
    memset(&frame, 0, sizeof(frame))
    memset(&hello, 0, sizeof(hello))
    hello.to = <uint32_t>NOBODY_ID if trial else 0
    hello.oldest = WIRE_OLDEST
    hello.newest = WIRE_VERSION
    hello.state = STATE_BOOTSTRAPPED if cluster_token else STATE_LOST
    hello.token_hi = int.from_bytes(cluster_token[:8], "big")
    hello.token_lo = int.from_bytes(cluster_token[8:], "big")
    memcpy(hello.address, <const char *>address, min(<size_t>len(address), sizeof(hello.address) - 1))
    frame.magic = FRAME_MAGIC
    frame.length = sizeof(Frame) + sizeof(Hello)
    frame.version = WIRE_VERSION
    frame.type = FRAME_HELLO
    frame.sender = node
    frame.crc = crc32c(crc32c(0, <uint8_t *>&frame + 12, sizeof(Frame) - 12), &hello, sizeof(Hello))
    return (<char *>&frame)[:sizeof(Frame)] + (<char *>&hello)[:sizeof(Hello)]


cdef bytes _decrypt(Tls *t, object sock, bytes hello):
    """Continues the TLS handshake, and sends the HELLO once the handshake completes. Returns the decrypted bytes."""
    cdef uint8_t out[4096]
    cdef iovec whole = iovec(<void *><const char *>hello, len(hello))
    cdef bint was_ready = t.ready
    if t.dialled:
        t.dialled = 0               # this is the first call. Any node of the cluster may answer
    elif not t.more:
        sock.recv(1, socket.MSG_PEEK)       # waits for bytes
    cdef ssize_t n = tls_read(t, out, sizeof(out), sizeof(out))
    if n < 0 and t.why[0]:
        raise ConfigError(t.why.decode("utf-8", "replace"))
    if t.failure == FAILURE_LACKS_TLS:
        raise EOFError("it uses no TLS, but this node does")
    if n < 0:
        raise EOFError
    if t.ready and not was_ready and (tls_write(t, &whole, 1) != whole.iov_len or tls_flush(t) != 0):
        t.more = True               # the next read reveals why the other side has closed the connection
    return (<char *>out)[:n]


def ask(sock, credentials, uint32_t node, str address not None, bytes cluster_token not None, double seconds, take,
        bint trial=False):
    cdef bytes hello = _hello(node, address.encode("ascii"), cluster_token, trial), data = b""
    cdef TlsContext *context = NULL if credentials is None else context_new(credentials, node)
    cdef Tls *t = NULL if context == NULL else tls_new(context, sock.fileno(), 1)
    cdef Frame frame
    cdef Refuse refuse
    cdef size_t need = 0
    deadline = time.monotonic() + seconds
    try:
        if t == NULL:
            sock.sendall(hello)
        while True:
            code = frame_check(<const uint8_t *><const char *>data, len(data), WIRE_VERSION, WHOLE_FRAME_BYTES, &need)
            if code == FRAME_SHORT:
                left = deadline - time.monotonic()
                if left <= 0:
                    raise TimeoutError("timed out")
                sock.settimeout(left)       # this also keeps the descriptor from blocking inside OpenSSL
                more = sock.recv(4096) if t == NULL else _decrypt(t, sock, hello)
                if t == NULL and not more:
                    raise EOFError
                data += more
                if t == NULL and data[0] == TLS_ALERT_CODE:
                    raise EOFError("it demands TLS, but this node has none")
                continue
            memcpy(&frame, <const char *>data, sizeof(Frame))
            if code != FRAME_OK or frame.type not in (FRAME_REFUSE, FRAME_PEER_MESSAGE):
                raise OSError("it does not answer like a node; name the port for other nodes, not one for clients")
            body, data = data[sizeof(Frame):need], data[need:]
            if frame.type == FRAME_REFUSE:
                memcpy(&refuse, <const char *>body, sizeof(Refuse))
                answer = take(refuse.reason, body[sizeof(Refuse):][:refuse.size])
            else:
                answer = take(0, body[sizeof(PeerMessage):])
            if answer is not None:
                return answer
    finally:
        tls_free(t)
        context_free(context)
