/* A forged frame can name any address. The node under test must neither look it up nor dial it. */
#include <Python.h>
#include <netdb.h>
#include <netinet/in.h>

static inline int connect_to_loopback(int fd, const struct sockaddr *to, socklen_t size) {
    if (to->sa_family == AF_INET && ((const struct sockaddr_in *)to)->sin_addr.s_addr == htonl(INADDR_LOOPBACK))
        return connect(fd, to, size);
    errno = ENETUNREACH;
    return -1;
}

#define connect(...) connect_to_loopback(__VA_ARGS__)
#define getaddrinfo(host, ...) (strcmp(host, "127.0.0.1") ? EAI_NONAME : getaddrinfo(host, __VA_ARGS__))
