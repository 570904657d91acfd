# cython: language_level=3
"""The system calls of native code that differ between Linux and macOS. syscalls.py is the Python counterpart.

A function with the result `int` returns -1 and sets errno if it fails, unless a comment says otherwise.
"""
from libc.stdint cimport int64_t, uint32_t, uint64_t

# ---- time ----

# Returns ns since an arbitrary origin. This clock never jumps, and keeps running during system suspend (leases need that).
cdef int64_t boottime() noexcept nogil
# Returns ns since an arbitrary origin, for short waits and for counters.
cdef int64_t monotonic() noexcept nogil
# Makes a pthread_cond_t for cond_wait_until.
cdef void cond_init(void *cond) noexcept nogil
# Waits for a signal, or until monotonic() reaches `until`. Returns whether the wait timed out.
cdef bint cond_wait_until(void *cond, void *mutex, int64_t until) noexcept nogil

# ---- waking another thread ----

cdef struct Wake:                   # an eventfd, or the ends of a pipe. -1: signal and clear do nothing
    int readable
    int writable

cdef int wake_open(Wake *w) noexcept nogil
cdef int wake_copy(Wake *w, const Wake *original) noexcept nogil
cdef int wake_signal(const Wake *w) noexcept nogil          # makes w.readable readable
cdef int wake_clear(const Wake *w) noexcept nogil           # consumes all pending signals
cdef void wake_close(Wake *w) noexcept nogil

# ---- waiting for sockets ----

cdef enum:
    READABLE = 1
    WRITABLE = 4
    BROKEN = 24                     # an error or a hang-up; always reported, even if not requested
    MOST_DESCRIPTORS = 128          # maximum number of descriptors in a Poller

cdef struct Ready:
    void *owner
    unsigned int events

cdef struct Poller:
    int epoll                       # -1 with the portable calls, which use the fields below
    Wake wake
    int count
    int fds[MOST_DESCRIPTORS]
    Ready wanted[MOST_DESCRIPTORS]

# Each signal of `wake` ends a wait once, with an event whose owner is NULL. Call poller_close even if this call fails.
cdef int poller_open(Poller *p, const Wake *wake) noexcept nogil
cdef int poller_add(Poller *p, int fd, unsigned int events, void *owner) noexcept nogil
cdef int poller_change(Poller *p, int fd, unsigned int events, void *owner) noexcept nogil
cdef void poller_remove(Poller *p, int fd) noexcept nogil   # does nothing if `fd` was not added
# Returns the number of events. `ready` needs space for MOST_DESCRIPTORS of them.
cdef int poller_wait(Poller *p, Ready *ready, int timeout_ms) noexcept nogil
cdef int poller_close(const Poller *p) noexcept nogil

# ---- TCP ----

cdef struct TcpLimits:
    int unacknowledged              # the connection ends if sent bytes are not acknowledged within this many seconds
    int probe_every                 # seconds of idleness before the first keepalive probe, and between probes
    int probes                      # the connection ends if this many probes are not answered
    int unsent                      # maximum unsent bytes in the kernel's buffer

cdef struct TcpState:
    bint repeated                   # true if the oldest bytes were retransmitted after a timeout
    uint32_t since_sent             # ms since the last bytes were sent
    uint32_t since_acknowledged     # ms since the last acknowledgement
    uint32_t round_trip             # ms

# These two return a non-blocking, close-on-exec socket.
cdef int tcp_open(int family) noexcept nogil
cdef int tcp_accept(int listening, void *address, void *size) noexcept nogil
cdef int tcp_limit(int fd, const TcpLimits *limits) noexcept nogil
# Returns whether any sent bytes are unacknowledged, and if so fills `state`. The portable version always returns False.
cdef bint tcp_waits(int fd, TcpState *state) noexcept nogil

# ---- files and memory ----

# Returns the flags of open() for writes that bypass the page cache and are durable at once, or 0 if there are none.
cdef int direct_flags() noexcept nogil
cdef int sync_data(int fd) noexcept nogil                   # makes the bytes and the length of a file durable
cdef int sync_all(int fd) noexcept nogil                    # full fsync; also makes the entries of a directory durable
# Preallocates disk space without writing to it. The portable version fails with EOPNOTSUPP.
cdef int allocate(int fd, uint64_t size) noexcept nogil
cdef int link_count(int fd) noexcept nogil
cdef void uncache(int fd) noexcept nogil                    # a hint: the page cache need not keep this file
# Sets an fcntl lock without blocking. The lock belongs to the descriptor, not to the process.
cdef int lock_range(int fd, short kind, int64_t first, int64_t count) noexcept nogil
cdef void prefer_huge_pages(void *memory, size_t size) noexcept nogil
cdef void hide_from_forks(void *memory, size_t size) noexcept nogil
