# cython: language_level=3
"""The thread that executes the background writes of a store. It makes the system calls, and decides nothing.

Only two threads use a LogThread, and never both wait: this one waits for a write, and the engine waits for the end of one.
"""
from paxos.native._syscalls cimport cond_init, wake_signal
from paxos.native.log._log_writer cimport Executor, store_execute
from paxos.native.log._segment_pool cimport (
    pthread_cond_destroy, pthread_cond_signal, pthread_cond_wait, pthread_mutex_destroy, pthread_mutex_init, pthread_mutex_lock,
    pthread_mutex_unlock,
)


cdef void _set_flag(LogThread *t, bint *flag, bint value) noexcept nogil:
    pthread_mutex_lock(&t.mutex)
    flag[0] = value
    pthread_mutex_unlock(&t.mutex)
    pthread_cond_signal(&t.changed)


cdef void _start_write(void *context) noexcept nogil:
    cdef LogThread *t = <LogThread *>context
    _set_flag(t, &t.has_write, True)


cdef void _await_end(void *context) noexcept nogil:
    cdef LogThread *t = <LogThread *>context
    pthread_mutex_lock(&t.mutex)
    while t.has_write:
        pthread_cond_wait(&t.changed, &t.mutex)
    pthread_mutex_unlock(&t.mutex)


cdef bint _await_write(LogThread *t) noexcept nogil:
    """Returns False if the thread must stop."""
    pthread_mutex_lock(&t.mutex)
    while not t.has_write and not t.stopping:
        pthread_cond_wait(&t.changed, &t.mutex)
    cdef bint has_write = t.has_write
    pthread_mutex_unlock(&t.mutex)
    return has_write


cdef void log_thread_init(LogThread *t, Store *store, const Wake *wake) noexcept nogil:
    t.store, t.wake = store, wake
    t.has_write = t.stopping = False
    pthread_mutex_init(&t.mutex, NULL)      # cannot fail without attributes
    cond_init(&t.changed)
    store.executor = Executor(_start_write, _await_end, t)


cdef void log_thread_run(LogThread *t) noexcept nogil:
    while _await_write(t):
        store_execute(t.store)
        _set_flag(t, &t.has_write, False)
        wake_signal(t.wake)


cdef bint log_thread_is_idle(LogThread *t) noexcept nogil:
    pthread_mutex_lock(&t.mutex)
    cdef bint is_idle = not t.has_write
    pthread_mutex_unlock(&t.mutex)
    return is_idle


cdef void log_thread_stop(LogThread *t) noexcept nogil:
    _set_flag(t, &t.stopping, True)


cdef void log_thread_free(LogThread *t) noexcept nogil:
    pthread_cond_destroy(&t.changed)
    pthread_mutex_destroy(&t.mutex)
