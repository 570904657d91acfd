# cython: language_level=3
"""The system calls of native code that differ between Linux and macOS. See _syscalls.pxd, and syscalls.py for PORTABLE.

The C below gives one name to calls that both systems have in some form. The functions after it choose between a call that
only Linux has and its portable replacement.
"""
import os

from libc.errno cimport EAGAIN, EINTR, ENOENT, ENOSPC, EOPNOTSUPP, ETIMEDOUT, errno
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport fprintf, stderr
from libc.stdlib cimport abort
from libc.string cimport memset
from posix.fcntl cimport FD_CLOEXEC, F_SETFD, F_SETFL, F_UNLCK, F_WRLCK, O_NONBLOCK, fcntl, flock
from posix.stat cimport fstat, struct_stat
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec
from posix.unistd cimport _exit, close, getppid, pipe, read, usleep, write

from paxos.syscalls import PORTABLE

cdef extern from * nogil:
    """
    #include <fcntl.h>
    #include <netinet/in.h>
    #include <netinet/tcp.h>
    #include <poll.h>
    #include <pthread.h>
    #include <signal.h>
    #include <sys/mman.h>
    #include <sys/socket.h>
    #include <time.h>
    #include <unistd.h>

    _Static_assert(POLLIN == 1 && POLLOUT == 4 && (POLLERR | POLLHUP) == 24, "the events in _syscalls.pxd");

    #if defined(__linux__)
    #include <sys/epoll.h>
    #include <sys/eventfd.h>
    #include <sys/ioctl.h>
    #include <sys/prctl.h>
    #include <sys/syscall.h>

    #define PX_BOOTTIME CLOCK_BOOTTIME
    #define PX_KEEPIDLE TCP_KEEPIDLE
    #define PX_GIVE_UP TCP_USER_TIMEOUT
    #define PX_GIVE_UP_UNITS 1000
    #define px_sync_data fdatasync
    #define px_sync_all fsync
    #define px_uncache(fd) posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED)
    #define px_hide_from_forks(memory, size) madvise(memory, size, MADV_DONTFORK)
    #define px_no_sigpipe(fd) 0     /* each send has MSG_NOSIGNAL */
    #define px_cond_clock(attributes) pthread_condattr_setclock(attributes, CLOCK_MONOTONIC)
    #define px_cond_wait(cond, mutex, until, left) ((void)(left), pthread_cond_timedwait(cond, mutex, until))
    #define LINUX_ONLY(call) (call)

    #elif defined(__APPLE__)
    #include <mach/vm_inherit.h>

    #define PX_BOOTTIME CLOCK_MONOTONIC_RAW     /* this is mach_continuous_time(), which counts during sleep */
    #define PX_KEEPIDLE TCP_KEEPALIVE
    #define PX_GIVE_UP TCP_RXT_CONNDROPTIME
    #define PX_GIVE_UP_UNITS 1
    /* fsync() leaves the bytes in the cache of the drive. So it is no way out if a file system refuses F_FULLFSYNC. */
    #define px_sync_data(fd) fcntl(fd, F_FULLFSYNC)
    #define px_sync_all(fd) fcntl(fd, F_FULLFSYNC)
    #define px_uncache(fd) fcntl(fd, F_NOCACHE, 1)
    #define px_hide_from_forks(memory, size) minherit(memory, size, VM_INHERIT_NONE)
    #define px_no_sigpipe(fd) setsockopt(fd, SOL_SOCKET, SO_NOSIGPIPE, &(int){1}, sizeof(int))
    #define px_cond_clock(attributes) 0
    #define px_cond_wait(cond, mutex, until, left) ((void)(until), pthread_cond_timedwait_relative_np(cond, mutex, left))
    #ifndef F_OFD_SETLK
    #define F_OFD_SETLK 90                      /* the kernel has had it for longer than the headers */
    #define F_OFD_GETLK 92
    #endif
    /* The compiler never sees the argument. The two types only let the code around it compile. */
    #define LINUX_ONLY(call) (errno = ENOSYS, -1)
    struct epoll_event { uint32_t events; union { void *ptr; } data; };
    struct tcp_info { uint32_t tcpi_retransmits, tcpi_unacked, tcpi_last_data_sent, tcpi_last_ack_recv, tcpi_rtt; };

    #else
    #error "paxos runs on Linux and macOS. It knows no clock of this system that counts during sleep"
    #endif

    #define px_direct_flags() LINUX_ONLY(O_DIRECT | O_DSYNC)
    #define px_eventfd() LINUX_ONLY(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK))
    #define px_epoll_open() LINUX_ONLY(epoll_create1(EPOLL_CLOEXEC))
    #define px_epoll_add(epoll, fd, event) LINUX_ONLY(epoll_ctl(epoll, EPOLL_CTL_ADD, fd, event))
    #define px_epoll_change(epoll, fd, event) LINUX_ONLY(epoll_ctl(epoll, EPOLL_CTL_MOD, fd, event))
    #define px_epoll_remove(epoll, fd) LINUX_ONLY(epoll_ctl(epoll, EPOLL_CTL_DEL, fd, NULL))
    #define px_epoll_wait(epoll, events, most, timeout) LINUX_ONLY(epoll_wait(epoll, events, most, timeout))
    #define PX_EPOLLET ((unsigned)LINUX_ONLY(EPOLLET))
    #define px_socket(family) LINUX_ONLY(socket(family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0))
    #define px_accept(fd, address, size) LINUX_ONLY(accept4(fd, address, size, SOCK_NONBLOCK | SOCK_CLOEXEC))
    #define px_tcp_info(fd, info) LINUX_ONLY(getsockopt(fd, IPPROTO_TCP, TCP_INFO, info, &(socklen_t){sizeof *(info)}))
    #define px_fallocate(fd, mode, size) LINUX_ONLY(fallocate(fd, mode, 0, size))
    #define px_get_attributes(fd, out) LINUX_ONLY(ioctl(fd, _IOR('f', 1, long), out))      /* FS_IOC_GETFLAGS */
    #define px_set_attributes(fd, new) LINUX_ONLY(ioctl(fd, _IOW('f', 2, long), new))      /* FS_IOC_SETFLAGS */
    #define px_statx(fd, mask, out) LINUX_ONLY(syscall(SYS_statx, fd, "", AT_EMPTY_PATH, mask, out))
    #define px_huge_pages(memory, size) LINUX_ONLY(madvise(memory, size, MADV_HUGEPAGE))
    #define px_kill_with_parent() LINUX_ONLY(prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0))
    """
    int F_DUPFD_CLOEXEC, F_OFD_GETLK, F_OFD_SETLK, SOCK_STREAM, SOL_SOCKET, SO_KEEPALIVE
    int IPPROTO_TCP, TCP_KEEPCNT, TCP_KEEPINTVL, TCP_NODELAY, TCP_NOTSENT_LOWAT
    struct pollfd:
        int fd
        short events
        short revents
    int poll(pollfd *descriptors, unsigned int count, int timeout)
    int socket(int domain, int type, int protocol)
    int accept(int fd, void *address, void *size)
    int setsockopt(int fd, int level, int name, const void *value, unsigned int size)
    ctypedef struct pthread_t:
        pass
    ctypedef struct pthread_condattr_t:
        pass
    int pthread_create(pthread_t *thread, const void *attributes, void *(*run)(void *) noexcept nogil, void *argument)
    int pthread_condattr_init(pthread_condattr_t *attributes)
    int pthread_condattr_destroy(pthread_condattr_t *attributes)
    int pthread_cond_init(void *cond, const pthread_condattr_t *attributes)

    int PX_BOOTTIME, PX_KEEPIDLE, PX_GIVE_UP, PX_GIVE_UP_UNITS
    int px_sync_data(int fd)
    int px_sync_all(int fd)
    int px_uncache(int fd)
    int px_hide_from_forks(void *memory, size_t size)
    int px_no_sigpipe(int fd)
    int px_cond_clock(pthread_condattr_t *attributes)
    int px_cond_wait(void *cond, void *mutex, const timespec *until, const timespec *left)

    ctypedef union epoll_data_t:
        void *ptr
    struct epoll_event:
        unsigned int events
        epoll_data_t data
    struct tcp_info:
        uint8_t tcpi_retransmits
        uint32_t tcpi_unacked, tcpi_last_data_sent, tcpi_last_ack_recv, tcpi_rtt
    unsigned int PX_EPOLLET
    int px_direct_flags()
    int px_eventfd()
    int px_epoll_open()
    int px_epoll_add(int epoll, int fd, epoll_event *event)
    int px_epoll_change(int epoll, int fd, epoll_event *event)
    int px_epoll_remove(int epoll, int fd)
    int px_epoll_wait(int epoll, epoll_event *events, int most, int timeout)
    int px_socket(int family)
    int px_accept(int fd, void *address, void *size)
    int px_tcp_info(int fd, tcp_info *info)
    int px_fallocate(int fd, int mode, int64_t size)
    int px_get_attributes(int fd, int *out)
    int px_set_attributes(int fd, const int *attributes)
    long px_statx(int fd, unsigned int mask, void *out)
    int px_huge_pages(void *memory, size_t size)
    int px_kill_with_parent()

cdef enum:
    SECOND = 1000000000
    STATX_NLINK = 4
    UNSHARE_FLAG = 0x40                # FALLOC_FL_UNSHARE_RANGE
    NO_COW_FLAG = 0x800000             # FS_NOCOW_FL
    PARENT_CHECK_MICROSECONDS = 10000  # microseconds between two checks of the parent process

# Linux's struct statx, which older C libraries do not declare.
cdef struct Statx:
    uint32_t stx_mask
    uint32_t unused[3]
    uint32_t stx_nlink
    uint64_t rest[29]

cdef bint portable = PORTABLE


cdef int _own(int fd) noexcept nogil:
    """Makes a new descriptor non-blocking and close-on-exec. Closes it on failure."""
    if fd < 0 or (fcntl(fd, F_SETFD, FD_CLOEXEC) == 0 and fcntl(fd, F_SETFL, O_NONBLOCK) == 0):
        return fd
    return _discard(fd)


cdef int _discard(int fd) noexcept nogil:
    cdef int error = errno
    close(fd)
    return _fail(error)


cdef int _fail(int error) noexcept nogil:
    global errno
    errno = error  # no-cython-lint
    return -1


# ---- time ----

cdef inline int64_t _now(int clock) noexcept nogil:
    cdef timespec t
    if clock_gettime(clock, &t) != 0:
        # Leases and elections depend on the clock, so the process must not continue without it.
        fprintf(stderr, "paxos: clock_gettime failed (errno %d)\n", errno)
        abort()
    return <int64_t>t.tv_sec * SECOND + t.tv_nsec


cdef int64_t boottime() noexcept nogil:
    return _now(PX_BOOTTIME)


cdef int64_t monotonic() noexcept nogil:
    return _now(CLOCK_MONOTONIC)


cdef void cond_init(void *cond) noexcept nogil:
    cdef pthread_condattr_t attributes
    # With these arguments, the functions cannot fail.
    pthread_condattr_init(&attributes)
    px_cond_clock(&attributes)      # changes of the system time must not lengthen a wait
    pthread_cond_init(cond, &attributes)
    pthread_condattr_destroy(&attributes)


cdef bint cond_wait_until(void *cond, void *mutex, int64_t until) noexcept nogil:
    cdef int64_t ns = max(until - monotonic(), 1)
    cdef timespec end, left
    end.tv_sec, end.tv_nsec = until // SECOND, until % SECOND
    left.tv_sec, left.tv_nsec = ns // SECOND, ns % SECOND
    return px_cond_wait(cond, mutex, &end, &left) == ETIMEDOUT


# ---- waking another thread ----

cdef int _both_or_none(Wake *w) noexcept nogil:
    cdef int error = errno
    if w.readable >= 0 and w.writable >= 0:
        return 0
    wake_close(w)
    return _fail(error)


cdef int wake_open(Wake *w) noexcept nogil:
    cdef int ends[2]
    w.readable = w.writable = -1
    if not portable:
        w.readable = w.writable = px_eventfd()
    elif pipe(ends) == 0:
        w.readable, w.writable = _own(ends[0]), _own(ends[1])
    return _both_or_none(w)


cdef int wake_copy(Wake *w, const Wake *original) noexcept nogil:
    # The copy keeps the reading end of a pipe open, too. Otherwise a late signal would raise SIGPIPE.
    w.readable = fcntl(original.readable, F_DUPFD_CLOEXEC, 0)
    w.writable = fcntl(original.writable, F_DUPFD_CLOEXEC, 0) if portable else w.readable
    return _both_or_none(w)


cdef int wake_signal(const Wake *w) noexcept nogil:
    cdef uint64_t one = 1
    while w.writable >= 0 and write(w.writable, &one, 8) < 0:
        if errno != EINTR:
            return 0 if errno == EAGAIN else -1     # if the counter or the pipe is full, it is readable already
    return 0


cdef int wake_clear(const Wake *w) noexcept nogil:
    cdef uint64_t signals[64]
    cdef ssize_t n
    while w.readable >= 0:
        n = read(w.readable, signals, sizeof(signals))
        if n < 0 and errno != EINTR:
            return 0 if errno == EAGAIN else -1
        if 0 <= n < <ssize_t>sizeof(signals):
            break
    return 0


cdef void wake_close(Wake *w) noexcept nogil:
    # A failed close loses no data.
    if w.readable >= 0:
        close(w.readable)
    if w.writable >= 0 and w.writable != w.readable:
        close(w.writable)
    w.readable = w.writable = -1


# ---- waiting for sockets ----

cdef epoll_event *_event(epoll_event *e, unsigned int events, void *owner) noexcept nogil:
    memset(e, 0, sizeof(epoll_event))
    e.events = events
    e.data.ptr = owner
    return e


cdef int _index_of(const Poller *p, int fd) noexcept nogil:
    cdef int i
    for i in range(p.count):
        if p.fds[i] == fd:
            return i
    return _fail(ENOENT)


cdef int poller_open(Poller *p, const Wake *wake) noexcept nogil:
    p.epoll, p.wake, p.count = -1, wake[0], 0
    if portable:
        return poller_add(p, wake.readable, READABLE, NULL)
    p.epoll = px_epoll_open()
    # Edge-triggered: each write produces an event, so the eventfd never needs to be read.
    return -1 if p.epoll < 0 else poller_add(p, wake.readable, READABLE | PX_EPOLLET, NULL)


cdef int poller_add(Poller *p, int fd, unsigned int events, void *owner) noexcept nogil:
    cdef epoll_event e
    if not portable:
        return px_epoll_add(p.epoll, fd, _event(&e, events, owner))
    if p.count == MOST_DESCRIPTORS:
        return _fail(ENOSPC)
    p.fds[p.count], p.wanted[p.count] = fd, Ready(owner, events)
    p.count += 1
    return 0


cdef int poller_change(Poller *p, int fd, unsigned int events, void *owner) noexcept nogil:
    cdef epoll_event e
    if not portable:
        return px_epoll_change(p.epoll, fd, _event(&e, events, owner))
    cdef int i = _index_of(p, fd)
    if i < 0:
        return -1
    p.wanted[i] = Ready(owner, events)
    return 0


cdef void poller_remove(Poller *p, int fd) noexcept nogil:
    if not portable:
        px_epoll_remove(p.epoll, fd)
        return
    cdef int i = _index_of(p, fd)
    if i >= 0:
        p.count -= 1
        p.fds[i], p.wanted[i] = p.fds[p.count], p.wanted[p.count]


cdef int _poll(Poller *p, Ready *ready, int timeout_ms) noexcept nogil:
    cdef pollfd fds[MOST_DESCRIPTORS]
    cdef int i, n = 0
    for i in range(p.count):
        fds[i].fd, fds[i].events, fds[i].revents = p.fds[i], <short>p.wanted[i].events, 0
    if poll(fds, <unsigned int>p.count, timeout_ms) < 0:
        return -1
    for i in range(p.count):
        if fds[i].revents:
            if p.wanted[i].owner == NULL and wake_clear(&p.wake) != 0:
                return -1
            ready[n] = Ready(p.wanted[i].owner, <unsigned int>fds[i].revents)
            n += 1
    return n


cdef int poller_wait(Poller *p, Ready *ready, int timeout_ms) noexcept nogil:
    cdef epoll_event events[MOST_DESCRIPTORS]
    cdef int i, n
    if portable:
        return _poll(p, ready, timeout_ms)
    n = px_epoll_wait(p.epoll, events, MOST_DESCRIPTORS, timeout_ms)
    for i in range(n):
        ready[i] = Ready(events[i].data.ptr, events[i].events)
    return n


cdef int poller_close(const Poller *p) noexcept nogil:
    return close(p.epoll) if p.epoll >= 0 else 0


# ---- TCP ----

cdef int _own_socket(int fd) noexcept nogil:
    return _discard(fd) if fd >= 0 and px_no_sigpipe(fd) != 0 else _own(fd)


cdef int tcp_open(int family) noexcept nogil:
    return _own_socket(socket(family, SOCK_STREAM, 0)) if portable else px_socket(family)


cdef int tcp_accept(int listening, void *address, void *size) noexcept nogil:
    return _own_socket(accept(listening, address, size)) if portable else px_accept(listening, address, size)


cdef int _set(int fd, int level, int name, int value) noexcept nogil:
    return setsockopt(fd, level, name, &value, sizeof(value))


cdef int tcp_limit(int fd, const TcpLimits *limits) noexcept nogil:
    return (_set(fd, IPPROTO_TCP, TCP_NODELAY, 1)
            or _set(fd, IPPROTO_TCP, PX_GIVE_UP, limits.unacknowledged * PX_GIVE_UP_UNITS)
            or _set(fd, SOL_SOCKET, SO_KEEPALIVE, 1)
            or _set(fd, IPPROTO_TCP, PX_KEEPIDLE, limits.probe_every)
            or _set(fd, IPPROTO_TCP, TCP_KEEPINTVL, limits.probe_every)
            or _set(fd, IPPROTO_TCP, TCP_KEEPCNT, limits.probes)
            or _set(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, limits.unsent))


cdef bint tcp_waits(int fd, TcpState *state) noexcept nogil:
    cdef tcp_info tcp
    if portable or px_tcp_info(fd, &tcp) != 0 or tcp.tcpi_unacked == 0:
        return False
    state[0] = TcpState(tcp.tcpi_retransmits != 0, tcp.tcpi_last_data_sent, tcp.tcpi_last_ack_recv, tcp.tcpi_rtt // 1000)
    return True


# ---- files and memory ----

cdef int direct_flags() noexcept nogil:
    return 0 if portable else px_direct_flags()


cdef int sync_data(int fd) noexcept nogil:
    return px_sync_data(fd)


cdef int sync_all(int fd) noexcept nogil:
    return px_sync_all(fd)


cdef int allocate(int fd, uint64_t size) noexcept nogil:
    return _fail(EOPNOTSUPP) if portable else px_fallocate(fd, 0, <int64_t>size)


def own_blocks(int fd, int64_t size):
    with nogil:
        if not portable and px_fallocate(fd, UNSHARE_FLAG, size) != 0:     # XFS then also fills the holes
            allocate(fd, size)


def stop_copy_on_write(int directory):
    cdef int attributes = 0
    if not portable and px_get_attributes(directory, &attributes) == 0 and not attributes & NO_COW_FLAG:
        attributes |= NO_COW_FLAG
        px_set_attributes(directory, &attributes)


cdef int link_count(int fd) noexcept nogil:
    cdef struct_stat st
    cdef Statx links
    # Prefer statx, because fstat also reads the file's timestamps. Since Linux 6.13, that forces the next write to update them,
    # which can cost a second disk write. Old kernels and some sandboxes have no statx, so fall back to fstat.
    if not portable and px_statx(fd, STATX_NLINK, &links) == 0 and links.stx_mask & STATX_NLINK:
        return <int>links.stx_nlink
    return <int>st.st_nlink if fstat(fd, &st) == 0 else -1


cdef void uncache(int fd) noexcept nogil:
    px_uncache(fd)


cdef int lock_range(int fd, short kind, int64_t first, int64_t count) noexcept nogil:
    cdef flock lock
    memset(&lock, 0, sizeof(lock))
    lock.l_type, lock.l_start, lock.l_len = kind, first, count
    return fcntl(fd, F_OFD_SETLK, &lock)


def find_lock(int fd, int64_t first, int64_t count):
    cdef flock lock
    memset(&lock, 0, sizeof(lock))
    lock.l_type, lock.l_start, lock.l_len = F_WRLCK, first, count
    if fcntl(fd, F_OFD_GETLK, &lock) != 0:
        raise OSError(errno, os.strerror(errno))
    return None if lock.l_type == F_UNLCK else (lock.l_start, lock.l_len)


cdef void prefer_huge_pages(void *memory, size_t size) noexcept nogil:
    if not portable:
        px_huge_pages(memory, size)


cdef void hide_from_forks(void *memory, size_t size) noexcept nogil:
    px_hide_from_forks(memory, size)


# ---- processes ----

cdef void *_follow(void *parent) noexcept nogil:
    while getppid() == <ssize_t>parent:
        usleep(PARENT_CHECK_MICROSECONDS)
    _exit(1)
    return NULL


def end_with_parent(ssize_t parent):
    cdef pthread_t thread
    cdef int error
    if portable:                    # use a native thread: a state machine may hold the GIL for a long time
        error = pthread_create(&thread, NULL, _follow, <void *>parent)
    else:
        error = errno if px_kill_with_parent() != 0 else 0
    if error:
        raise OSError(error, f"this process could outlive its parent: {os.strerror(error)}")
    if getppid() != parent:
        _exit(1)
