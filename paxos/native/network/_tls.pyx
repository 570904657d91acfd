# cython: language_level=3
"""TLS 1.3 between nodes (RFC 8446), with OpenSSL, on the engine's thread.

Both sides prove that they belong to the cluster before any frame is sent (rule 40). There are two ways:

- A certificate of a trusted authority has the URI paxos://CLUSTER/node/ID among its alternative names. CLUSTER is the
  same as in the certificate of this node.
- A shared secret is an external pre-shared key (section 2.2). A key exchange is always added, for forward secrecy.

Sessions are never resumed, so each connection is checked against the present credentials.
"""
import hashlib

from libc.errno cimport EAGAIN, EINTR, EPROTO, errno
from libc.stdint cimport UINT32_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memset, strcmp, strdup, strstr
from libc.time cimport time_t, tm
from paxos.native.network cimport _openssl as o
from paxos.native.network._connect_failure cimport (
    FAILURE_EXPIRED, FAILURE_ITS_CERTIFICATE, FAILURE_LACKS_TLS, FAILURE_NO_NODE, FAILURE_NOT_YET_VALID,
    FAILURE_OWN_CERTIFICATE, FAILURE_OWN_EXPIRED, FAILURE_SECRET, TLS_ALERT_CODE, TLS_BEGINS_CODE,
)
from paxos.native.network._sockets cimport MSG_NOSIGNAL, iovec, recv, send
from paxos.native.protocol._bootstrap cimport REFUSE_NOT_FOR_ME
from paxos.native.protocol._types cimport FRAME_MAGIC, xrealloc, xzalloc

from paxos.errors import ConfigError
from paxos.native.network.connect_failures import explain

# Log messages use the same texts as the status. The texts are copied, because the engine's thread may outlive Python.
cdef const char *SENTENCES[FAILURE_OWN_EXPIRED + 1]
cdef int cause
for cause in (FAILURE_EXPIRED, FAILURE_NOT_YET_VALID, FAILURE_OWN_EXPIRED):
    SENTENCES[cause] = strdup(". ".join(explain("this node", cause)).encode())

cdef extern from "<time.h>" nogil:
    time_t timegm(tm *time)

cdef extern from "<string.h>" nogil:
    void *memmem(const void *data, size_t size, const void *wanted, size_t length)

cdef extern from * nogil:
    """
    #include <stdatomic.h>
    #include <unistd.h>
    #ifndef PAXOS_OWN_OPENSSL
    #define PAXOS_OWN_OPENSSL 0
    #endif
    /* A program may end while its node runs. An OpenSSL that is shared with Python then frees its memory in an exit
       handler. The handler below runs before that one, and keeps the threads of the engines out of OpenSSL. */
    static atomic_int px_inside, px_exiting, px_process;
    static void px_leave(void) { px_inside--; }
    static void px_enter(void) {
        px_inside++;
        if (px_exiting)
            for (px_leave();;)
                pause();
    }
    static void px_exit(void) {
        px_exiting = 1;
        while (px_inside && px_process == getpid())
            usleep(100);
    }
    static void px_guard_exit(void) {
        if (px_process != getpid()) {
            px_process = getpid();
            px_inside = 0;          /* a forked child has none of the threads that were counted */
            atexit(px_exit);
        }
    }
    """
    bint PAXOS_OWN_OPENSSL          # true if OpenSSL is linked into this module
    void enter "px_enter"()
    void leave "px_leave"()
    void guard_exit "px_guard_exit"()

cdef enum:
    RECORD_BYTES = 16384            # maximum bytes in one record
    BYTES_AT_ONCE = 65536           # approximate number of bytes sent or received per system call
    KEY_RECORDS = 4096              # a key is replaced after this many records, far below the limit in RFC 8446, section 5.5
    CHAIN_BYTES = 16384             # maximum size of the certificates that a node presents
    CHAIN_CERTIFICATES = 4          # maximum number of these certificates

cdef o.BIO_METHOD *SOCKET = NULL


def openssl_version():
    return o.OpenSSL_version(o.OPENSSL_VERSION).decode()


cdef const char *_reason() noexcept nogil:
    """Returns the reason for the last failure of OpenSSL on this thread, and clears the error queue."""
    cdef const char *reason = o.ERR_reason_error_string(o.ERR_peek_error())
    o.ERR_clear_error()
    if reason == NULL:
        return "unknown error"
    return reason


# ---- who the other side is ----

cdef uint32_t _parse_name(const char *uri, size_t size, char *cluster) noexcept nogil:
    """Returns the ID in paxos://CLUSTER/node/ID, or 0. Copies the text before the ID to `cluster`, which has 256 bytes."""
    cdef size_t at = 8, i
    cdef uint64_t node = 0
    while at < size and c' ' < uri[at] <= c'~' and uri[at] != c'/':
        at += 1
    if size > 255 or at == 8 or not at + 6 < size <= at + 16 or memcmp(uri + at, b"/node/", 6) != 0:
        return 0
    for i in range(at + 6, size):
        if not c'0' <= uri[i] <= c'9':
            return 0
        node = 10 * node + <uint64_t>(uri[i] - c'0')
    snprintf(cluster, 256, "%.*s", <int>(at + 6), uri)
    return <uint32_t>node if node < UINT32_MAX else 0


cdef uint32_t _named(const o.X509 *certificate, char *cluster) noexcept nogil:
    """Returns the node that a certificate names; see _parse_name. Returns 0 unless it names exactly one."""
    cdef o.GENERAL_NAMES *names = <o.GENERAL_NAMES *>o.X509_get_ext_d2i(certificate, o.NID_subject_alt_name, NULL, NULL)
    cdef const o.ASN1_STRING *name
    cdef uint32_t node = 0
    cdef int i, type = 0, count = 0
    for i in range(o.sk_GENERAL_NAME_num(names)):
        name = <const o.ASN1_STRING *>o.GENERAL_NAME_get0_value(o.sk_GENERAL_NAME_value(names, i), &type)
        if (type == o.GEN_URI and o.ASN1_STRING_length(name) >= 8
                and memcmp(o.ASN1_STRING_get0_data(name), b"paxos://", 8) == 0):
            count += 1
            node = _parse_name(<const char *>o.ASN1_STRING_get0_data(name), <size_t>o.ASN1_STRING_length(name), cluster)
    o.GENERAL_NAMES_free(names)
    return node if count == 1 else 0


cdef bint _cheap(const uint8_t *message, size_t size) noexcept nogil:
    """Returns whether a Certificate message (RFC 8446, 4.4.2) has only a few certificates, and only named curves."""
    cdef size_t at = 8, count = 0
    while at + 3 <= size:
        count += 1
        at += 3 + (<size_t>message[at] << 16 | <size_t>message[at + 1] << 8 | message[at + 2])
        if at + 2 <= size:
            at += 2 + (<size_t>message[at] << 8 | message[at + 1])
    # Explicit curve parameters include the field type, whose OID begins with 1.2.840.10045.1.
    return message[4] == 0 and count <= CHAIN_CERTIFICATES and memmem(message, size, b"\x2a\x86\x48\xce\x3d\x01", 6) == NULL


cdef void _screen(int sent, int version, int type, const void *data, size_t size, o.SSL *ssl, void *unused) noexcept nogil:
    """Checks each message before OpenSSL parses the message, and refuses certificates that may take long to decode.

    OpenSSL decodes all keys before it checks any signature. A key with a custom curve can take 0.2 s.
    """
    cdef uint8_t *message = <uint8_t *>data
    cdef Tls *t
    if sent or type != o.SSL3_RT_HANDSHAKE or size < 8 or message[0] != o.SSL3_MT_CERTIFICATE:
        return
    t = <Tls *>o.SSL_get_app_data(ssl)
    if not t.context.cluster[0]:
        snprintf(t.why, sizeof(t.why), "it uses certificates, but this node has only a secret; compare tls= and secret=")
    elif not _cheap(message, size):
        snprintf(t.why, sizeof(t.why), "it presents more than %d certificates, or a curve without a name", <int>CHAIN_CERTIFICATES)
        t.failure = FAILURE_ITS_CERTIFICATE
    else:
        return
    t.failed = True
    memset(message + 4, 0xFF, size - 4)     # this callback cannot return an error, so it makes the message malformed


cdef int _check_peer(o.X509_STORE_CTX *check, void *unused) noexcept nogil:
    """OpenSSL calls this function with the certificate of the other side. Returning 0 aborts the handshake."""
    cdef Tls *t = <Tls *>o.SSL_get_app_data(
        <o.SSL *>o.X509_STORE_CTX_get_ex_data(check, o.SSL_get_ex_data_X509_STORE_CTX_idx()))
    cdef char cluster[256]
    cdef uint32_t node
    cdef int error
    if o.X509_verify_cert(check) != 1:
        error = o.X509_STORE_CTX_get_error(check)
        if error in (o.X509_V_ERR_CERT_HAS_EXPIRED, o.X509_V_ERR_CERT_NOT_YET_VALID):
            t.failure = FAILURE_EXPIRED if error == o.X509_V_ERR_CERT_HAS_EXPIRED else FAILURE_NOT_YET_VALID
            return 0
        snprintf(t.why, sizeof(t.why), "its certificate is not trusted (%s); compare ca.crt of both nodes",
                 o.X509_verify_cert_error_string(error))
        t.failure = FAILURE_ITS_CERTIFICATE
        return 0
    node = _named(o.X509_STORE_CTX_get0_cert(check), cluster)
    if node == 0 or strcmp(cluster, t.context.cluster) != 0:
        snprintf(t.why, sizeof(t.why), "its certificate names no node of this cluster, as in %sID", t.context.cluster)
        t.failure = FAILURE_ITS_CERTIFICATE
    elif t.dialled and node != t.dialled:
        snprintf(t.why, sizeof(t.why), "the certificate of node %u answers there; compare the cluster= settings", node)
        t.failure = REFUSE_NOT_FOR_ME
    else:
        t.node = node
        return 1
    o.X509_STORE_CTX_set_error(check, o.X509_V_ERR_CERT_REJECTED)
    return 0


cdef const Secret *_secret_named(const TlsContext *c, const uint8_t *name, size_t size) noexcept nogil:
    cdef uint32_t i
    for i in range(c.secret_count):
        if size == sizeof(c.secrets[i].name) and memcmp(name, c.secrets[i].name, size) == 0:
            return &c.secrets[i]
    return NULL


cdef int _find_secret(o.SSL *ssl, const uint8_t *name, size_t size, o.SSL_SESSION **out) noexcept nogil:
    """Gives OpenSSL the secret with this name, if there is one. Without a secret, OpenSSL uses certificates."""
    cdef Tls *t = <Tls *>o.SSL_get_app_data(ssl)
    cdef o.SSL_SESSION *session
    out[0] = NULL
    t.secret = _secret_named(t.context, name, size)
    if t.secret == NULL:
        return 1
    session = o.SSL_SESSION_new()
    if (session == NULL or not o.SSL_SESSION_set1_master_key(session, t.secret.key, sizeof(t.secret.key))
            or not o.SSL_SESSION_set_cipher(session, o.SSL_CIPHER_find(ssl, b"\x13\x01"))       # TLS_AES_128_GCM_SHA256
            or not o.SSL_SESSION_set1_id_context(session, b"paxos", 5)
            or not o.SSL_SESSION_set_protocol_version(session, o.TLS1_3_VERSION)):
        o.SSL_SESSION_free(session)
        return 0
    out[0] = session
    return 1


cdef int _offer_secret(o.SSL *ssl, const o.EVP_MD *hash, const uint8_t **name, size_t *size,
                       o.SSL_SESSION **out) noexcept nogil:
    cdef Secret *first = &(<Tls *>o.SSL_get_app_data(ssl)).context.secrets[0]
    name[0] = first.name
    size[0] = sizeof(first.name)
    return _find_secret(ssl, name[0], size[0], out)


cdef bint tls_trusted(const Tls *t, const TlsContext *c) noexcept nogil:
    cdef o.X509_STORE_CTX *check
    cdef bint trusted = False
    if not t.ready:
        return False                # this session would finish its handshake with the old context
    if t.node == 0:
        return _secret_named(c, t.secret.name, sizeof(t.secret.name)) != NULL
    enter()
    check = o.X509_STORE_CTX_new()
    if check != NULL and o.X509_STORE_CTX_init(
            check, o.SSL_CTX_get_cert_store(<o.SSL_CTX *>c.ssl), o.SSL_get0_peer_certificate(<o.SSL *>t.ssl),
            o.SSL_get_peer_cert_chain(<o.SSL *>t.ssl)):
        o.X509_STORE_CTX_set_flags(check, o.X509_V_FLAG_NO_CHECK_TIME)      # a session may outlive its certificate
        trusted = o.X509_verify_cert(check) == 1 and strcmp(c.cluster, t.context.cluster) == 0
    o.X509_STORE_CTX_free(check)
    o.ERR_clear_error()
    leave()
    return trusted


# ---- contexts ----

cdef o.BIO *_reader(bytes data) except NULL:
    cdef o.BIO *bio = o.BIO_new_mem_buf(<const char *>data, <int>len(data))
    if bio == NULL:
        raise MemoryError
    return bio


cdef int64_t _seconds(const o.ASN1_TIME *time) noexcept:
    cdef tm parts
    return timegm(&parts) if o.ASN1_TIME_to_tm(time, &parts) else 0


cdef tuple _facts(o.X509 *certificate):
    """Returns a certificate's holder, expiry and start time. A renewal with the same name and key has the same holder."""
    cdef const o.ASN1_STRING *key = o.X509_get0_pubkey_bitstr(certificate)
    cdef bytes bits = o.ASN1_STRING_get0_data(key)[:o.ASN1_STRING_length(key)]
    holder = f"{o.X509_subject_name_hash(certificate)} ".encode() + bits
    return holder, (_seconds(o.X509_get0_notAfter(certificate)), _seconds(o.X509_get0_notBefore(certificate)))


cdef dict _load_certificates(o.SSL_CTX *ssl, object file, bint authorities):
    """Loads the certificates from a file into `ssl`, unless `ssl` is NULL. Returns the same result as holders()."""
    cdef o.BIO *bio = _reader(file.data)
    cdef o.X509 *certificate = NULL
    cdef bint taken
    found = {}
    try:
        for i in range(max(file.data.count(b"-----BEGIN CERTIFICATE"), 1)):
            o.X509_free(certificate)
            certificate = o.PEM_read_bio_X509(bio, NULL, NULL, b"")
            if certificate == NULL or ssl == NULL:
                taken = certificate != NULL
            elif authorities:
                taken = o.X509_STORE_add_cert(o.SSL_CTX_get_cert_store(ssl), certificate) == 1
            elif i == 0:
                taken = o.SSL_CTX_use_certificate(ssl, certificate) == 1
            else:
                taken = o.SSL_CTX_add1_chain_cert(ssl, certificate) == 1
            if not taken:
                raise ConfigError(f"{file.path}: certificate {i + 1} cannot be used ({_reason().decode()}). The file must "
                                  "hold certificates in PEM format, as `paxos certs` makes them")
            holder, times = _facts(certificate)
            found[holder] = max(times, found.get(holder, times))
    finally:
        o.X509_free(certificate)
        o.BIO_free(bio)
    return found


cdef int _load_key(o.SSL_CTX *ssl, object file, object certificate) except -1:
    cdef o.BIO *bio = _reader(file.data)
    cdef o.EVP_PKEY *key = o.PEM_read_bio_PrivateKey(bio, NULL, NULL, b"")      # a NULL password would make OpenSSL prompt
    o.BIO_free(bio)
    if key == NULL and b"ENCRYPTED" in file.data:
        raise ConfigError(f"{file.path} has a passphrase. Make a copy without a password: openssl pkey -in {file.path} "
                          "-out NEW")
    if key == NULL:
        raise ConfigError(f"{file.path} must hold a private key in PEM format, without a password")
    fits = o.SSL_CTX_use_PrivateKey(ssl, key) == 1 and o.SSL_CTX_check_private_key(ssl) == 1
    o.EVP_PKEY_free(key)
    if not fits:
        raise ConfigError(f"{file.path} is not the key of {certificate.path}: copy both files from the same source")
    return 0


cdef int _check_own(TlsContext *c, object credentials, int purpose, dict trusted) except -1:
    """Checks the certificate of this node as the other side will, and notes when it expires."""
    cdef o.SSL_CTX *ssl = <o.SSL_CTX *>c.ssl
    cdef o.X509_STORE_CTX *check = o.X509_STORE_CTX_new()
    cdef o.Chain *chain = NULL
    cdef int i
    try:
        o.SSL_CTX_get0_chain_certs(ssl, &chain)
        if (check == NULL
                or not o.X509_STORE_CTX_init(check, o.SSL_CTX_get_cert_store(ssl), o.SSL_CTX_get0_certificate(ssl), chain)
                or not o.X509_STORE_CTX_set_purpose(check, purpose)):
            raise MemoryError
        if o.X509_verify_cert(check) != 1:
            why = o.X509_verify_cert_error_string(o.X509_STORE_CTX_get_error(check)).decode()
            if not c.cluster[0]:
                raise ConfigError(f"clients would refuse {credentials.certificate.path}: {why}. Check the clock, or get a "
                                  "certificate for servers that is valid now")
            refused = o.X509_STORE_CTX_get_current_cert(check)
            if refused != NULL and _facts(refused)[0] in trusted:
                raise ConfigError(f"other nodes would refuse the authority in {credentials.authorities.path}: {why}. Check "
                                  "the clock, or replace the authority; see `paxos help security`")
            raise ConfigError(f"other nodes would refuse {credentials.certificate.path}: {why}. Check the clock, or get a valid "
                              f"certificate for servers and clients, from an authority in {credentials.authorities.path}")
        chain = o.X509_STORE_CTX_get0_chain(check)
        for i in range(o.sk_X509_num(chain)):
            holder, times = _facts(o.sk_X509_value(chain, i))
            if i > 0:               # a renewed authority may be listed with the old one, and takes over when the old one expires
                times = trusted.get(holder, times)
            if i == 0 or times[0] < c.expires:
                c.expires, c.issued = times
    finally:
        o.X509_STORE_CTX_free(check)
    return 0


cdef int _use_certificates(TlsContext *c, object credentials, uint32_t node) except -1:
    cdef o.SSL_CTX *ssl = <o.SSL_CTX *>c.ssl
    o.X509_STORE_set_flags(o.SSL_CTX_get_cert_store(ssl), o.X509_V_FLAG_PARTIAL_CHAIN)      # an authority need not be a root
    # This node cannot know which authorities the clients trust. So a client port's certificate is checked against its own chain.
    trusted = _load_certificates(ssl, credentials.authorities if node else credentials.certificate, True)
    _load_certificates(ssl, credentials.certificate, False)
    _load_key(ssl, credentials.key, credentials.certificate)
    if node == 0:
        return _check_own(c, credentials, o.X509_PURPOSE_SSL_SERVER, trusted)
    if credentials.certificate.data.count(b"-----BEGIN CERTIFICATE") > CHAIN_CERTIFICATES:
        raise ConfigError(f"{credentials.certificate.path} has more than {<int>CHAIN_CERTIFICATES} certificates: move those of "
                          "authorities to ca.crt")
    named = _named(o.SSL_CTX_get0_certificate(ssl), c.cluster)
    if named == 0:
        raise ConfigError(f"{credentials.certificate.path} names no node. It needs exactly one alternative name of the "
                          f"form URI:paxos://CLUSTER/node/{node}, as `paxos certs` makes it")
    if named != node:
        raise ConfigError(f"{credentials.certificate.path} is the certificate of node {named}, but this is node {node}: "
                          "give each node its own certificate")
    _check_own(c, credentials, o.X509_PURPOSE_SSL_SERVER, trusted)
    _check_own(c, credentials, o.X509_PURPOSE_SSL_CLIENT, trusted)
    return 0


cdef int _begin() except -1:
    global SOCKET
    # The OpenSSL bundled in a wheel must not load the system's configuration file, which belongs to a different OpenSSL.
    if not o.OPENSSL_init_ssl(o.OPENSSL_INIT_NO_ATEXIT | o.OPENSSL_INIT_NO_LOAD_CONFIG if PAXOS_OWN_OPENSSL else 0, NULL):
        raise ConfigError(f"{openssl_version()} cannot start: {_reason().decode()}")
    guard_exit()
    if SOCKET == NULL:
        SOCKET = o.BIO_meth_new(o.BIO_TYPE_SOURCE_SINK, "paxos")
        if SOCKET == NULL:
            raise MemoryError
        o.BIO_meth_set_read(SOCKET, _receive)
        o.BIO_meth_set_write(SOCKET, _collect)
        o.BIO_meth_set_ctrl(SOCKET, _control)
    return 0


cdef int _configure(o.SSL_CTX *ssl) except -1:
    # Both ciphers use SHA-256, which shared secrets require. Other key exchanges would let an attacker cause much more work.
    if (ssl == NULL or not o.SSL_CTX_set_min_proto_version(ssl, o.TLS1_3_VERSION)
            or not o.SSL_CTX_set_ciphersuites(ssl, "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256")
            or not o.SSL_CTX_set1_groups_list(ssl, "X25519:P-256")
            or not o.SSL_CTX_set_session_id_context(ssl, b"paxos", 5)):
        raise ConfigError(f"{openssl_version()} does not offer TLS 1.3 as nodes need it: {_reason().decode()}")
    o.SSL_CTX_set_security_level(ssl, 2)
    o.SSL_CTX_set_num_tickets(ssl, 0)
    o.SSL_CTX_set_options(ssl, o.SSL_OP_NO_TICKET | o.SSL_OP_NO_RX_CERTIFICATE_COMPRESSION)
    o.SSL_CTX_set_msg_callback(ssl, _screen)
    o.SSL_CTX_set_session_cache_mode(ssl, o.SSL_SESS_CACHE_OFF)
    o.SSL_CTX_set_mode(ssl, o.SSL_MODE_NO_AUTO_CHAIN)
    o.SSL_CTX_set_max_cert_list(ssl, CHAIN_BYTES)
    o.SSL_CTX_set_read_ahead(ssl, True)
    o.SSL_CTX_set_default_read_buffer_len(ssl, BYTES_AT_ONCE)
    o.SSL_CTX_set_verify(ssl, o.SSL_VERIFY_PEER | o.SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL)
    o.SSL_CTX_set_cert_verify_callback(ssl, _check_peer, NULL)
    o.SSL_CTX_set_psk_use_session_callback(ssl, _offer_secret)
    o.SSL_CTX_set_psk_find_session_callback(ssl, _find_secret)
    return 0


cdef TlsContext *context_new(object credentials, uint32_t node) except NULL:
    _begin()
    cdef TlsContext *c = <TlsContext *>xzalloc(sizeof(TlsContext))
    cdef bytes secret
    c.references = 1
    try:
        c.ssl = o.SSL_CTX_new(o.TLS_method())
        _configure(<o.SSL_CTX *>c.ssl)
        for key in credentials.secrets:
            secret = hashlib.sha256(b"name of a paxos secret" + key).digest()[:16] + key
            if len(secret) != sizeof(Secret) or c.secret_count * sizeof(Secret) == sizeof(c.secrets):
                raise ValueError("a context takes at most four secrets of 32 bytes")
            memcpy(&c.secrets[c.secret_count], <const char *>secret, sizeof(Secret))
            c.secret_count += 1
        if credentials.certificate is not None:
            _use_certificates(c, credentials, node)
    except BaseException:
        context_free(c)
        raise
    finally:
        o.ERR_clear_error()         # Python may use the same OpenSSL on this thread
    return c


cdef void context_free(TlsContext *c) noexcept nogil:
    if c == NULL:
        return
    c.references -= 1
    if c.references == 0:
        enter()
        o.SSL_CTX_free(<o.SSL_CTX *>c.ssl)
        o.OPENSSL_cleanse(c, sizeof(TlsContext))
        leave()
        free(c)


def check_credentials(credentials, uint32_t node):
    cdef TlsContext *c = context_new(credentials, node)
    try:
        return c.expires, c.issued
    finally:
        context_free(c)


def holders(file):
    _begin()
    try:
        return _load_certificates(NULL, file, True)
    finally:
        o.ERR_clear_error()


def vouches_for(authority, other):
    both = authority.data + b"\n" + other.data
    cdef o.BIO *bio = _reader(both)
    cdef o.X509 *upper = o.PEM_read_bio_X509(bio, NULL, NULL, b"")
    cdef o.X509 *lower = o.PEM_read_bio_X509(bio, NULL, NULL, b"")
    try:
        if upper == NULL or lower == NULL:
            raise ConfigError(f"{authority.path} and {other.path} must hold only blocks with BEGIN CERTIFICATE")
        key = o.X509_get0_pubkey(upper)
        return o.EVP_PKEY_eq(key, o.X509_get0_pubkey(lower)) == 1 or o.X509_verify(lower, key) == 1
    finally:
        o.BIO_free(bio)
        o.X509_free(upper)
        o.X509_free(lower)
        o.ERR_clear_error()


# ---- socket I/O for OpenSSL. The I/O of OpenSSL itself makes a system call for each record, and may raise SIGPIPE ----

cdef int _receive(o.BIO *bio, char *out, int capacity) noexcept nogil:
    cdef Tls *t = <Tls *>o.BIO_get_data(bio)
    cdef ssize_t n
    o.BIO_clear_retry_flags(bio)
    if t.may_receive:
        capacity = <int>min(<size_t>capacity, t.may_receive)
        t.may_receive = 0
        n = recv(t.fd, out, <size_t>capacity, 0)
        if n > 0 and not t.has_received and out[0] != TLS_BEGINS_CODE and out[0] != TLS_ALERT_CODE:
            t.failure = FAILURE_LACKS_TLS if <uint8_t>out[0] == <uint8_t>FRAME_MAGIC else FAILURE_NO_NODE
        if t.failure == FAILURE_LACKS_TLS:
            n = 0                   # see _turn_away in _stream
        if n > 0:
            t.has_received = True
            t.more = n == capacity
            return <int>n
        t.closed = n == 0 or (errno != EAGAIN and errno != EINTR)
    if not t.closed:
        o.BIO_set_retry_read(bio)
    return -1


cdef int _collect(o.BIO *bio, const char *data, int size) noexcept nogil:
    cdef Tls *t = <Tls *>o.BIO_get_data(bio)
    if t.size + <size_t>size > t.capacity:
        t.capacity = max(2 * t.capacity, t.size + <size_t>size)
        t.out = <uint8_t *>xrealloc(t.out, t.capacity)
    memcpy(t.out + t.size, data, <size_t>size)
    t.size += <size_t>size
    return size


cdef long _control(o.BIO *bio, int command, long number, void *pointer) noexcept nogil:
    return command == o.BIO_CTRL_FLUSH


cdef int tls_flush(Tls *t) noexcept nogil:
    cdef ssize_t n
    while t.sent < t.size:
        n = send(t.fd, t.out + t.sent, t.size - t.sent, MSG_NOSIGNAL)
        if n >= 0:
            t.sent += <size_t>n
        elif errno != EINTR:
            return errno
    t.sent = t.size = 0
    return EPROTO if t.failed else 0


# ---- sessions ----

cdef void _fail(Tls *t) noexcept nogil:
    cdef const char *reason = _reason()
    t.failed = True
    if not t.failure and not t.closed:
        t.failure = FAILURE_OWN_CERTIFICATE if t.context.cluster[0] else FAILURE_SECRET
        if strstr(reason, "alert certificate expired") != NULL:
            t.failure = FAILURE_OWN_EXPIRED
    if FAILURE_EXPIRED <= t.failure <= FAILURE_OWN_EXPIRED:
        snprintf(t.why, sizeof(t.why), "%s", SENTENCES[t.failure])
    if not t.why[0] and not t.closed:
        snprintf(t.why, sizeof(t.why), "TLS has failed (%s); compare tls= and secret= of both nodes, and read both logs",
                 reason)


cdef Tls *tls_new(TlsContext *c, int fd, uint32_t dialled) noexcept nogil:
    cdef Tls *t = <Tls *>xzalloc(sizeof(Tls))
    enter()
    cdef o.SSL *ssl = o.SSL_new(<o.SSL_CTX *>c.ssl)
    cdef o.BIO *bio = o.BIO_new(SOCKET)
    c.references += 1
    t.ssl = ssl
    t.context = c
    t.fd = fd
    t.dialled = dialled
    if ssl == NULL or bio == NULL or not o.SSL_set_app_data(ssl, t):
        o.BIO_free(bio)
        _fail(t)
    else:
        o.BIO_set_data(bio, t)
        o.SSL_set_bio(ssl, bio, bio)
        if dialled:
            o.SSL_set_connect_state(ssl)
        else:
            o.SSL_set_accept_state(ssl)
    leave()
    return t


cdef void tls_free(Tls *t) noexcept nogil:
    if t == NULL:
        return
    enter()
    o.SSL_free(<o.SSL *>t.ssl)
    leave()
    context_free(t.context)
    free(t.out)
    free(t)


cdef void _shake_hands(Tls *t) noexcept nogil:
    cdef o.SSL *ssl = <o.SSL *>t.ssl
    o.ERR_clear_error()
    cdef int result = o.SSL_do_handshake(ssl)
    if result == 1 and (t.secret != NULL if o.SSL_session_reused(ssl) else t.node != 0):
        t.ready = True
    elif o.SSL_get_error(ssl, result) != o.SSL_ERROR_WANT_READ:
        _fail(t)
    # These are the first bytes on the connection. The kernel takes all of them, unless the connection is gone.
    if tls_flush(t) != 0:
        t.failed = True


cdef ssize_t tls_read(Tls *t, uint8_t *out, size_t capacity, size_t most) noexcept nogil:
    cdef size_t done = 0, size = 0
    t.may_receive = most
    t.more = False
    enter()
    if not t.ready and not t.failed:
        _shake_hands(t)
    while t.ready and not t.failed and done < capacity:
        if o.SSL_read_ex(<o.SSL *>t.ssl, out + done, capacity - done, &size):
            done += size
        elif o.SSL_get_error(<o.SSL *>t.ssl, 0) == o.SSL_ERROR_WANT_READ:
            break
        else:
            _fail(t)
    leave()
    t.more = t.more or done == capacity or t.failed  # the poller does not report data that is buffered inside OpenSSL
    return -1 if t.failed and done == 0 else <ssize_t>done


cdef void _seal(Tls *t, const uint8_t *data, size_t size) noexcept nogil:
    """Encrypts one record."""
    if t.failed or not t.ready:
        t.failed = True
        return
    t.records = (t.records + 1) % KEY_RECORDS
    if ((t.records == 0 and not o.SSL_key_update(<o.SSL *>t.ssl, o.SSL_KEY_UPDATE_NOT_REQUESTED))
            or o.SSL_write(<o.SSL *>t.ssl, data, <int>size) != <int>size):
        _fail(t)


cdef size_t tls_write(Tls *t, const iovec *parts, size_t count) noexcept nogil:
    cdef uint8_t record[RECORD_BYTES]  # small frames share a record
    cdef const uint8_t *data
    cdef size_t done = 0, filled = 0, i, left, size
    enter()
    for i in range(count):
        data = <const uint8_t *>parts[i].iov_base
        left = parts[i].iov_len
        while left and done < BYTES_AT_ONCE:
            size = min(left, RECORD_BYTES - filled)
            if size == RECORD_BYTES:
                _seal(t, data, RECORD_BYTES)
            else:
                memcpy(record + filled, data, size)
                filled = (filled + size) % RECORD_BYTES
                if filled == 0:
                    _seal(t, record, RECORD_BYTES)
            data += size
            left -= size
            done += size
    if filled:
        _seal(t, record, filled)
    leave()
    return done
