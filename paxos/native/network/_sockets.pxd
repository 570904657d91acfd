# cython: language_level=3
"""System calls and address functions for the connections of the engine."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t

cdef extern from *:
    """
    #include <arpa/inet.h>
    #include <netdb.h>
    #include <netinet/in.h>
    #include <stdint.h>
    #include <stdio.h>
    #include <string.h>
    #include <sys/socket.h>

    typedef struct { struct sockaddr_storage data; socklen_t size; } px_address;

    /* Returns 0, or -1 if text is not a numeric IPv4 or IPv6 address. */
    static inline int px_address_set(px_address *a, const char *text, unsigned port) {
        struct sockaddr_in *in = (struct sockaddr_in *)&a->data;
        struct sockaddr_in6 *in6 = (struct sockaddr_in6 *)&a->data;
        memset(a, 0, sizeof *a);
        if (inet_pton(AF_INET, text, &in->sin_addr) == 1) {
            in->sin_family = AF_INET; in->sin_port = htons((uint16_t)port); a->size = sizeof *in;
            return 0;
        }
        if (inet_pton(AF_INET6, text, &in6->sin6_addr) == 1) {
            in6->sin6_family = AF_INET6; in6->sin6_port = htons((uint16_t)port); a->size = sizeof *in6;
            return 0;
        }
        return -1;
    }
    static inline int px_address_equal(const px_address *a, const px_address *b) {
        return a->size == b->size && memcmp(&a->data, &b->data, a->size) == 0;
    }
    /* Writes the IP address as four numbers; IPv4 has the form ::ffff:a.b.c.d. Returns 0 if there is no address. */
    static inline int px_address_words(const px_address *a, uint32_t *words) {
        uint32_t raw[4] = {0, 0, htonl(0xFFFF), 0};
        if (a->data.ss_family == AF_INET)
            memcpy(raw + 3, &((const struct sockaddr_in *)&a->data)->sin_addr, 4);
        else
            memcpy(raw, &((const struct sockaddr_in6 *)&a->data)->sin6_addr, 16);
        for (int i = 0; i < 4; i++)
            words[i] = ntohl(raw[i]);
        return a->size != 0;
    }
    /* Splits HOST:PORT or [IPV6]:PORT. host needs space for all of text. Returns 0, or -1 if text has another form. */
    static inline int px_address_split(const char *text, char *host, unsigned *port) {
        const char *colon = strrchr(text, ':');
        const char *end = colon;
        const char *p;
        if (!colon || !colon[1])
            return -1;
        *port = 0;
        for (p = colon + 1; *p; p++) {
            if (*p < '0' || *p > '9' || (*port = *port * 10 + (unsigned)(*p - '0')) > 65535)
                return -1;
        }
        if (text[0] == '[' && end - text > 2 && end[-1] == ']') {
            text++;
            end--;
        } else if (memchr(text, ':', (size_t)(end - text))) {
            return -1;
        }
        if (*port == 0 || end == text)
            return -1;
        memcpy(host, text, (size_t)(end - text));
        host[end - text] = 0;
        return 0;
    }
    static inline void px_address_text(const px_address *a, char *out, size_t size) {
        char host[64] = "?", port[8] = "?";
        if (getnameinfo((const struct sockaddr *)&a->data, a->size, host, sizeof host, port, sizeof port,
                        NI_NUMERICHOST | NI_NUMERICSERV) != 0)
            snprintf(host, sizeof host, "?");
        snprintf(out, size, a->data.ss_family == AF_INET6 ? "[%s]:%s" : "%s:%s", host, port);
    }
    """
    ctypedef struct Address "px_address":
        pass
    int address_set "px_address_set"(Address *a, const char *text, unsigned int port) noexcept nogil
    bint address_equal "px_address_equal"(const Address *a, const Address *b) noexcept nogil
    bint address_words "px_address_words"(const Address *a, uint32_t *words) noexcept nogil
    int address_split "px_address_split"(const char *text, char *host, unsigned int *port) noexcept nogil
    void address_text "px_address_text"(const Address *a, char *out, size_t size) noexcept nogil

cdef extern from "<sys/uio.h>" nogil:
    struct iovec:
        void *iov_base
        size_t iov_len

cdef extern from "<sys/socket.h>" nogil:
    ctypedef unsigned int socklen_t
    struct sockaddr:
        pass
    struct msghdr:
        iovec *msg_iov
        size_t msg_iovlen
    int connect(int fd, const sockaddr *address, socklen_t size)
    int getsockopt(int fd, int level, int name, void *value, socklen_t *size)
    ssize_t recv(int fd, void *data, size_t size, int flags)
    ssize_t send(int fd, const void *data, size_t size, int flags)
    ssize_t sendmsg(int fd, const msghdr *message, int flags)
    int shutdown(int fd, int how)
    int SOCK_STREAM
    int SOL_SOCKET
    int SO_ERROR
    int MSG_NOSIGNAL, MSG_PEEK
    int SHUT_WR

cdef extern from "<unistd.h>" nogil:
    ssize_t read(int fd, void *data, size_t size)
    int close(int fd)

cdef extern from *:
    """
    #define px_address_family(a) ((a)->data.ss_family)
    #define px_address_pointer(a) ((struct sockaddr *)&(a)->data)
    #define px_address_size(a) ((a)->size)
    static inline socklen_t *px_address_capacity(px_address *a) { a->size = sizeof a->data; return &a->size; }
    """
    int address_family "px_address_family"(const Address *a) nogil
    sockaddr *address_pointer "px_address_pointer"(const Address *a) nogil
    socklen_t address_size "px_address_size"(const Address *a) nogil
    socklen_t *address_capacity "px_address_capacity"(Address *a) nogil
