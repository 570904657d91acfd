# cython: language_level=3
"""The thread that executes the background writes of a store. These functions need no GIL."""
from paxos.native._syscalls cimport Wake
from paxos.native.log._log_writer cimport Store
from paxos.native.log._segment_pool cimport pthread_cond_t, pthread_mutex_t

cdef struct LogThread:
    Store *store
    const Wake *wake                # signalled after each write
    pthread_mutex_t mutex           # guards the two flags. No thread holds it during a system call on the disk
    pthread_cond_t changed
    bint has_write                  # true from the start of a write until it has ended
    bint stopping

# Makes `t` the executor of the store. Some thread must then call log_thread_run.
cdef void log_thread_init(LogThread *t, Store *store, const Wake *wake) noexcept nogil
cdef void log_thread_run(LogThread *t) noexcept nogil       # returns after log_thread_stop
cdef bint log_thread_is_idle(LogThread *t) noexcept nogil   # whether the last write has ended
cdef void log_thread_stop(LogThread *t) noexcept nogil
cdef void log_thread_free(LogThread *t) noexcept nogil      # call this only after log_thread_run has returned
