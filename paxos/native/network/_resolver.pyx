# cython: language_level=3
"""Looks up the addresses of a host name in a thread of its own. See _resolver.pxd."""
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memcpy, memset, strerror
from paxos.native._syscalls cimport Wake, wake_close, wake_copy, wake_signal
from paxos.native.network._sockets cimport SOCK_STREAM, address_capacity, address_pointer, sockaddr, socklen_t
from paxos.native.protocol._types cimport xzalloc

cdef extern from "<netdb.h>" nogil:
    struct addrinfo:
        int ai_socktype
        socklen_t ai_addrlen
        sockaddr *ai_addr
        addrinfo *ai_next
    int getaddrinfo(const char *host, const char *service, const addrinfo *hints, addrinfo **found)
    void freeaddrinfo(addrinfo *found)
    const char *gai_strerror(int error)

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_t:
        pass
    int pthread_create(pthread_t *thread, const void *attributes, void *(*run)(void *) noexcept nogil, void *argument)
    int pthread_detach(pthread_t thread)

cdef extern from * nogil:
    int atomic_add "__atomic_add_fetch"(int *at, int by, int order)
    int ACQUIRE_RELEASE "__ATOMIC_ACQ_REL"


cdef void ask_system(Lookup *l) noexcept nogil:
    cdef addrinfo hints
    cdef addrinfo *found = NULL
    cdef addrinfo *each
    cdef char port[16]
    cdef int error
    memset(&hints, 0, sizeof(hints))
    hints.ai_socktype = SOCK_STREAM
    snprintf(port, sizeof(port), "%u", l.port)
    error = getaddrinfo(l.host, port, &hints, &found)
    if error != 0:
        snprintf(l.why, sizeof(l.why), "%s", gai_strerror(error))
        return
    each = found
    while each != NULL and l.count < MAX_ADDRESSES:
        memcpy(address_pointer(&l.found[l.count]), each.ai_addr, each.ai_addrlen)
        address_capacity(&l.found[l.count])[0] = each.ai_addrlen
        l.count += 1
        each = each.ai_next
    freeaddrinfo(found)


look_up = ask_system


cdef void *run(void *argument) noexcept nogil:
    cdef Lookup *l = <Lookup *>argument
    look_up(l)
    atomic_add(&l.answered, 1, ACQUIRE_RELEASE)
    # If the signal fails, the engine finds the answer when its wait times out.
    wake_signal(&l.wake)
    wake_close(&l.wake)
    lookup_drop(l)
    return NULL


cdef Lookup *lookup_start(const char *host, unsigned int port, const Wake *wake) noexcept nogil:
    cdef Lookup *l = <Lookup *>xzalloc(sizeof(Lookup))
    cdef pthread_t thread
    cdef int error
    snprintf(l.host, sizeof(l.host), "%s", host)
    l.port = port
    wake_copy(&l.wake, wake)        # if the copy fails, wake_signal() does nothing
    l.refs = 2
    error = pthread_create(&thread, NULL, run, l)
    if error == 0:
        pthread_detach(thread)
        return l
    snprintf(l.why, sizeof(l.why), "no thread can be started: %s", strerror(error))
    wake_close(&l.wake)
    l.refs = 1
    l.answered = 1
    return l


cdef bint lookup_answered(Lookup *l) noexcept nogil:
    return atomic_add(&l.answered, 0, ACQUIRE_RELEASE)


cdef void lookup_drop(Lookup *l) noexcept nogil:
    if l != NULL and atomic_add(&l.refs, -1, ACQUIRE_RELEASE) == 0:
        free(l)
