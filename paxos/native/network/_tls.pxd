# cython: language_level=3
"""TLS 1.3 on the sockets of the engine. No function blocks. A context and its sessions belong to one thread at a time."""
from libc.stdint cimport int64_t, uint8_t, uint32_t
from paxos.native.network._sockets cimport iovec

cdef struct Secret:
    uint8_t name[16]                # identifies the key that a node uses; sent unencrypted
    uint8_t key[32]

cdef struct TlsContext:             # how this node authenticates itself, and whom it trusts
    void *ssl                       # the SSL_CTX
    uint32_t references
    char cluster[256]               # "paxos://CLUSTER/node/", as in the certificate of this node; "": it has none
    int64_t issued                  # when the certificate that expires first became valid, in seconds since the epoch
    int64_t expires                 # earliest expiry time among the certificates of this node and its authorities
    uint32_t secret_count
    Secret secrets[4]               # this node dials with the first secret, and accepts all secrets

cdef struct Tls:                    # the session of one connection
    void *ssl                       # the SSL
    TlsContext *context
    int fd
    bint ready                      # true after the other side has proved that it belongs to the cluster
    uint32_t dialled                # id of the node that this node has dialled; 0: it has accepted the connection
    uint32_t node                   # id in the certificate of the other side; 0: that side has used `secret`
    const Secret *secret
    size_t may_receive              # maximum bytes for the next system call; 0 once tls_read has made its single call
    bint more                       # true if another tls_read may return more
    bint has_received               # true after the first bytes have arrived, unless they show that the peer uses no TLS
    bint closed                     # true after end of file or an error on the socket
    bint failed                     # true if the session cannot be used any more
    char why[320]                   # why the session failed; "": the socket was simply closed
    uint32_t failure                # the same reason, as a cause from _connect_failure.pxd
    uint32_t records                # number of records that were sent with the present key
    uint8_t *out                    # encrypted bytes; out[sent:size] still wait for the socket
    size_t sent
    size_t size
    size_t capacity

# Makes a context from a paxos.native.network.credentials.Credentials. Raises ConfigError.
cdef TlsContext *context_new(object credentials, uint32_t node) except NULL
cdef void context_free(TlsContext *c) noexcept nogil            # `c` may be NULL; its sessions stay usable
cdef Tls *tls_new(TlsContext *c, int fd, uint32_t dialled) noexcept nogil
cdef void tls_free(Tls *t) noexcept nogil                       # `t` may be NULL
# Continues the handshake, or decrypts data. Returns the number of decrypted bytes, which may be 0, or -1 after the session has
# ended. Reads at most `most` bytes from the socket.
cdef ssize_t tls_read(Tls *t, uint8_t *out, size_t capacity, size_t most) noexcept nogil
# Encrypts a prefix of `parts`, and returns its length in bytes. tls_flush sends the encrypted bytes.
cdef size_t tls_write(Tls *t, const iovec *parts, size_t count) noexcept nogil
# Sends all encrypted bytes. Returns 0, EAGAIN if some are left, or another errno.
cdef int tls_flush(Tls *t) noexcept nogil
# Returns whether a newer context trusts the other side of a session, too.
cdef bint tls_trusted(const Tls *t, const TlsContext *c) noexcept nogil
