# cython: language_level=3, binding=False
"""The replies of one connection on their way to its socket, and the bytes of its calls. See the stub _outbox.pyi."""
cimport cython

cdef enum:
    UNCHARGED_BYTES = 16384
    BYTES_PER_CALL = 1024
    BYTES_PER_ARGUMENT = 64

FEW_BYTES, CALL_OVERHEAD_BYTES = UNCHARGED_BYTES, BYTES_PER_CALL


cpdef Py_ssize_t size_of_call(list args) except -1:
    cdef Py_ssize_t size = 0
    for arg in args:
        size += len(arg) + BYTES_PER_ARGUMENT
    return size


@cython.final
cdef class ReplyOutbox:
    """See the stub _outbox.pyi."""

    cdef object loop, todo, transport, writer, account, after_flush
    cdef bint is_on_one_thread
    cdef cython.pymutex lock            # for the remaining fields
    cdef list replies
    cdef bint flushes_soon
    cdef readonly Py_ssize_t asked, held, buffered

    def __init__(self, loop, bint is_on_one_thread, todo, transport, writer, account, after_flush):
        self.loop, self.is_on_one_thread, self.todo, self.replies = loop, is_on_one_thread, todo, []
        self.transport, self.writer, self.account, self.after_flush = transport, writer, account, after_flush

    def charge(self, list args not None):
        cdef Py_ssize_t cost = size_of_call(args) + BYTES_PER_CALL
        with self.lock:
            self.asked += cost
        return cost

    def close(self, Py_ssize_t budget):
        self.after_flush = None
        with self.lock:
            self.held += budget

    def answer(self, bytes data not None, Py_ssize_t cost):
        cdef bint at_once, was_due
        if len(data) > BYTES_PER_CALL and self.held + len(data) > UNCHARGED_BYTES:
            self.account.add_reply(len(data))       # throttles the reads of other connections, too
        with self.lock:
            self.asked -= cost
            self.held += len(data)
            self.replies.append(data)
            # A flush counts all calls that wait. One for each reply to a pipeline would take quadratic time.
            at_once, was_due = self.is_on_one_thread and not self.asked and not self.todo, self.flushes_soon
            self.flushes_soon = was_due or not at_once
        if at_once:
            self.flush()
        elif not was_due:
            (self.loop.call_soon if self.is_on_one_thread else self.loop.call_soon_threadsafe)(self.flush)

    cpdef flush(self):
        cdef list replies = []
        with self.lock:
            self.flushes_soon = False
            replies, self.replies = self.replies, replies
        after_flush = self.after_flush
        if after_flush is None:
            return self.account.report_left_behind(self.asked)
        if self.transport.is_closing():
            return
        cdef bytes data = b"".join(replies)
        replies = None                  # frees large replies before the transport copies them
        if data:
            self.writer.write(data)
        cdef Py_ssize_t buffered = self.transport.get_write_buffer_size()
        with self.lock:
            self.held += buffered - self.buffered - len(data)
            self.buffered = buffered
        after_flush()
