# cython: language_level=3
"""The parts of OpenSSL 3 that _tls uses. Only that module is linked with the library."""
from libc.stdint cimport uint8_t, uint64_t

cdef extern from "<openssl/err.h>" nogil:
    unsigned long ERR_peek_error()
    const char *ERR_reason_error_string(unsigned long error)
    void ERR_clear_error()

cdef extern from "<openssl/bio.h>" nogil:
    ctypedef struct BIO
    ctypedef struct BIO_METHOD
    enum:
        BIO_TYPE_SOURCE_SINK, BIO_CTRL_FLUSH
    BIO_METHOD *BIO_meth_new(int type, const char *name)
    int BIO_meth_set_read(BIO_METHOD *method, int (*read)(BIO *, char *, int) noexcept nogil)
    int BIO_meth_set_write(BIO_METHOD *method, int (*write)(BIO *, const char *, int) noexcept nogil)
    int BIO_meth_set_ctrl(BIO_METHOD *method, long (*control)(BIO *, int, long, void *) noexcept nogil)
    BIO *BIO_new(const BIO_METHOD *method)
    BIO *BIO_new_mem_buf(const void *data, int size)
    int BIO_free(BIO *bio)
    void BIO_set_data(BIO *bio, void *data)
    void *BIO_get_data(BIO *bio)
    void BIO_set_retry_read(BIO *bio)
    void BIO_clear_retry_flags(BIO *bio)

cdef extern from "<openssl/x509v3.h>" nogil:
    ctypedef struct X509
    ctypedef struct X509_STORE
    ctypedef struct X509_STORE_CTX
    ctypedef struct Chain "STACK_OF(X509)"
    ctypedef struct EVP_PKEY
    ctypedef struct ASN1_STRING
    ctypedef struct ASN1_TIME
    ctypedef struct GENERAL_NAME
    ctypedef struct GENERAL_NAMES
    enum:
        NID_subject_alt_name, GEN_URI, X509_V_ERR_CERT_REJECTED, X509_V_ERR_CERT_HAS_EXPIRED, X509_V_ERR_CERT_NOT_YET_VALID
        X509_V_FLAG_NO_CHECK_TIME, X509_V_FLAG_PARTIAL_CHAIN, X509_PURPOSE_SSL_CLIENT, X509_PURPOSE_SSL_SERVER
    void X509_free(X509 *certificate)
    void EVP_PKEY_free(EVP_PKEY *key)
    int EVP_PKEY_eq(const EVP_PKEY *one, const EVP_PKEY *other)
    EVP_PKEY *X509_get0_pubkey(const X509 *certificate)
    int X509_verify(X509 *certificate, EVP_PKEY *key)
    int sk_X509_num(const Chain *chain)
    X509 *sk_X509_value(const Chain *chain, int index)
    void *X509_get_ext_d2i(const X509 *certificate, int extension, int *critical, int *index)
    const ASN1_TIME *X509_get0_notBefore(const X509 *certificate)
    const ASN1_TIME *X509_get0_notAfter(const X509 *certificate)
    unsigned long X509_subject_name_hash(X509 *certificate)
    const ASN1_STRING *X509_get0_pubkey_bitstr(const X509 *certificate)
    int ASN1_TIME_to_tm(const ASN1_TIME *time, void *out)
    int sk_GENERAL_NAME_num(const GENERAL_NAMES *names)
    GENERAL_NAME *sk_GENERAL_NAME_value(const GENERAL_NAMES *names, int index)
    void *GENERAL_NAME_get0_value(const GENERAL_NAME *name, int *type)
    void GENERAL_NAMES_free(GENERAL_NAMES *names)
    const uint8_t *ASN1_STRING_get0_data(const ASN1_STRING *text)
    int ASN1_STRING_length(const ASN1_STRING *text)
    int X509_STORE_add_cert(X509_STORE *store, X509 *certificate)
    int X509_STORE_set_flags(X509_STORE *store, unsigned long flags)
    X509_STORE_CTX *X509_STORE_CTX_new()
    void X509_STORE_CTX_free(X509_STORE_CTX *check)
    int X509_STORE_CTX_init(X509_STORE_CTX *check, X509_STORE *store, X509 *certificate, Chain *others)
    void X509_STORE_CTX_set_flags(X509_STORE_CTX *check, unsigned long flags)
    int X509_STORE_CTX_set_purpose(X509_STORE_CTX *check, int purpose)
    int X509_STORE_CTX_get_error(const X509_STORE_CTX *check)
    void X509_STORE_CTX_set_error(X509_STORE_CTX *check, int error)
    X509 *X509_STORE_CTX_get0_cert(const X509_STORE_CTX *check)
    X509 *X509_STORE_CTX_get_current_cert(const X509_STORE_CTX *check)
    Chain *X509_STORE_CTX_get0_chain(const X509_STORE_CTX *check)
    void *X509_STORE_CTX_get_ex_data(const X509_STORE_CTX *check, int index)
    int X509_verify_cert(X509_STORE_CTX *check)
    const char *X509_verify_cert_error_string(long error)

cdef extern from "<openssl/ssl.h>" nogil:
    """
    #if OPENSSL_VERSION_NUMBER < 0x30000000L
    #error "paxos needs OpenSSL 3.0 or later"
    #endif
    #ifndef SSL_OP_NO_RX_CERTIFICATE_COMPRESSION    /* before 3.2, certificates are never compressed */
    #define SSL_OP_NO_RX_CERTIFICATE_COMPRESSION 0
    #endif
    """
    ctypedef struct SSL
    ctypedef struct SSL_CTX
    ctypedef struct SSL_METHOD
    ctypedef struct SSL_SESSION
    ctypedef struct SSL_CIPHER
    ctypedef struct EVP_MD
    enum:
        OPENSSL_INIT_NO_ATEXIT, OPENSSL_INIT_NO_LOAD_CONFIG, OPENSSL_VERSION, TLS1_3_VERSION, SSL_VERIFY_PEER
        SSL_VERIFY_FAIL_IF_NO_PEER_CERT, SSL_SESS_CACHE_OFF, SSL_OP_NO_TICKET, SSL_MODE_NO_AUTO_CHAIN
        SSL_ERROR_WANT_READ, SSL_KEY_UPDATE_NOT_REQUESTED, SSL3_RT_HANDSHAKE, SSL3_MT_CERTIFICATE
    uint64_t SSL_OP_NO_RX_CERTIFICATE_COMPRESSION
    int OPENSSL_init_ssl(uint64_t options, const void *settings)
    const char *OpenSSL_version(int what)
    void OPENSSL_cleanse(void *data, size_t size)
    X509 *PEM_read_bio_X509(BIO *bio, void *into, void *ask, char *password)
    EVP_PKEY *PEM_read_bio_PrivateKey(BIO *bio, void *into, void *ask, char *password)
    const SSL_METHOD *TLS_method()
    SSL_CTX *SSL_CTX_new(const SSL_METHOD *method)
    void SSL_CTX_free(SSL_CTX *context)
    long SSL_CTX_set_min_proto_version(SSL_CTX *context, int version)
    int SSL_CTX_set_ciphersuites(SSL_CTX *context, const char *names)
    long SSL_CTX_set1_groups_list(SSL_CTX *context, const char *names)
    void SSL_CTX_set_security_level(SSL_CTX *context, int level)
    int SSL_CTX_set_num_tickets(SSL_CTX *context, size_t count)
    uint64_t SSL_CTX_set_options(SSL_CTX *context, uint64_t options)
    long SSL_CTX_set_mode(SSL_CTX *context, long mode)
    long SSL_CTX_set_session_cache_mode(SSL_CTX *context, long mode)
    int SSL_CTX_set_session_id_context(SSL_CTX *context, const uint8_t *name, unsigned int size)
    long SSL_CTX_set_max_cert_list(SSL_CTX *context, long size)
    long SSL_CTX_set_read_ahead(SSL_CTX *context, int yes)
    void SSL_CTX_set_default_read_buffer_len(SSL_CTX *context, size_t size)
    void SSL_CTX_set_msg_callback(
        SSL_CTX *context, void (*call)(int, int, int, const void *, size_t, SSL *, void *) noexcept nogil)
    void SSL_CTX_set_verify(SSL_CTX *context, int mode, void *callback)
    void SSL_CTX_set_cert_verify_callback(SSL_CTX *context, int (*call)(X509_STORE_CTX *, void *) noexcept nogil, void *)
    void SSL_CTX_set_psk_use_session_callback(
        SSL_CTX *context, int (*call)(SSL *, const EVP_MD *, const uint8_t **, size_t *, SSL_SESSION **) noexcept nogil)
    void SSL_CTX_set_psk_find_session_callback(
        SSL_CTX *context, int (*call)(SSL *, const uint8_t *, size_t, SSL_SESSION **) noexcept nogil)
    X509_STORE *SSL_CTX_get_cert_store(const SSL_CTX *context)
    int SSL_CTX_use_certificate(SSL_CTX *context, X509 *certificate)
    long SSL_CTX_add1_chain_cert(SSL_CTX *context, X509 *certificate)
    long SSL_CTX_get0_chain_certs(SSL_CTX *context, Chain **chain)
    X509 *SSL_CTX_get0_certificate(const SSL_CTX *context)
    int SSL_CTX_use_PrivateKey(SSL_CTX *context, EVP_PKEY *key)
    int SSL_CTX_check_private_key(const SSL_CTX *context)
    SSL *SSL_new(SSL_CTX *context)
    void SSL_free(SSL *ssl)
    void SSL_set_bio(SSL *ssl, BIO *reads, BIO *writes)
    int SSL_set_app_data(SSL *ssl, void *data)
    void *SSL_get_app_data(const SSL *ssl)
    int SSL_get_ex_data_X509_STORE_CTX_idx()
    void SSL_set_connect_state(SSL *ssl)
    void SSL_set_accept_state(SSL *ssl)
    int SSL_do_handshake(SSL *ssl)
    int SSL_session_reused(const SSL *ssl)
    X509 *SSL_get0_peer_certificate(const SSL *ssl)
    Chain *SSL_get_peer_cert_chain(const SSL *ssl)
    int SSL_read_ex(SSL *ssl, void *out, size_t capacity, size_t *size)
    int SSL_write(SSL *ssl, const void *data, int size)
    int SSL_key_update(SSL *ssl, int type)
    int SSL_get_error(const SSL *ssl, int result)
    const SSL_CIPHER *SSL_CIPHER_find(SSL *ssl, const uint8_t *number)
    SSL_SESSION *SSL_SESSION_new()
    void SSL_SESSION_free(SSL_SESSION *session)
    int SSL_SESSION_set1_master_key(SSL_SESSION *session, const uint8_t *key, size_t size)
    int SSL_SESSION_set_cipher(SSL_SESSION *session, const SSL_CIPHER *cipher)
    int SSL_SESSION_set_protocol_version(SSL_SESSION *session, int version)
    int SSL_SESSION_set1_id_context(SSL_SESSION *session, const uint8_t *name, unsigned int size)
