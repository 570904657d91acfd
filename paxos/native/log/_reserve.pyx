# cython: language_level=3
"""A reserve of descriptors for the nodes of this process.

The system limits the number of open files of a process. The program that a node runs in may reach this limit, for
example because it has many clients. The node still needs descriptors at that time: for the next segment of its log, for
checkpoints, and for connections from other nodes.

So the nodes keep some unused descriptors open. If a system call finds no free descriptor, the node closes the whole reserve,
retries the call, and refills the reserve. Closing a single descriptor would not be enough, because another thread could take it
first.
"""
import os

from libc.errno cimport EMFILE, ENFILE

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    int pthread_mutex_init(pthread_mutex_t *mutex, const void *attributes)
    int pthread_mutex_lock(pthread_mutex_t *mutex)
    int pthread_mutex_unlock(pthread_mutex_t *mutex)

cdef extern from "<fcntl.h>" nogil:
    int O_RDONLY, O_CLOEXEC
    int open(const char *path, int flags, ...)

cdef extern from "<unistd.h>" nogil:
    int close(int fd)

# The mutex guards the variables below it. A thread holds it from reserve_lend() to reserve_refill().
cdef pthread_mutex_t mutex
cdef int[RESERVED_DESCRIPTORS] kept
cdef int count = 0
cdef int nodes = 0                  # number of open data directories
cdef int borrowers = 0              # number of threads that are retrying their call in with_reserve()

pthread_mutex_init(&mutex, NULL)


def _after_fork():
    """Resets the mutex: another thread of the parent may have held it, and that thread does not exist in the child."""
    pthread_mutex_init(&mutex, NULL)


os.register_at_fork(after_in_child=_after_fork)


cdef void _fill() noexcept nogil:
    global count
    cdef int fd
    while nodes and not borrowers and count < RESERVED_DESCRIPTORS:
        fd = open("/dev/null", O_RDONLY | O_CLOEXEC)
        if fd < 0:
            return                  # the reserve stays smaller until a descriptor is free
        kept[count] = fd
        count += 1


cdef void _empty() noexcept nogil:
    global count
    while count:
        count -= 1
        close(kept[count])          # errors are ignored: /dev/null has no data to lose


cdef void reserve_open() noexcept nogil:
    global nodes
    pthread_mutex_lock(&mutex)
    nodes += 1
    _fill()
    pthread_mutex_unlock(&mutex)


cdef void reserve_close() noexcept nogil:
    global nodes
    pthread_mutex_lock(&mutex)
    nodes -= 1
    if nodes == 0:
        _empty()
    pthread_mutex_unlock(&mutex)


cdef bint reserve_short(int error) noexcept nogil:
    return error == EMFILE or error == ENFILE


cdef bint reserve_lend(int error, int least) noexcept nogil:
    if not reserve_short(error):
        return False
    pthread_mutex_lock(&mutex)
    if count <= least:
        pthread_mutex_unlock(&mutex)
        return False
    _empty()
    return True


cdef void reserve_refill() noexcept nogil:
    _fill()
    pthread_mutex_unlock(&mutex)


cdef void reserve_returned() noexcept nogil:
    pthread_mutex_lock(&mutex)
    _fill()
    pthread_mutex_unlock(&mutex)


def with_reserve(call):
    """Calls a function that opens files or starts a process. See _reserve.pyi."""
    global borrowers
    try:
        return call()
    except OSError as error:
        if not reserve_short(error.errno or 0):
            raise
    # The mutex is not held during the call, because the call needs the GIL.
    with nogil:
        pthread_mutex_lock(&mutex)
        borrowers += 1
        _empty()
        pthread_mutex_unlock(&mutex)
    try:
        return call()
    finally:
        with nogil:
            pthread_mutex_lock(&mutex)
            borrowers -= 1
            _fill()
            pthread_mutex_unlock(&mutex)
