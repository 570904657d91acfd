# cython: language_level=3, binding=False
"""A worker's line to the engine of its node, for one thread and one group (rule 95). See the stub _seat_line.pyi.

It asks for the ``need`` of linearizable reads, and waits for versions of the rows. native/engine/_sharing.pyx has the messages.
"""
from cpython.time cimport monotonic
from libc.errno cimport EAGAIN, errno
from libc.math cimport INFINITY
from libc.stdint cimport int64_t

import select
import socket
from collections import deque

from paxos.typed.tables._tracker import BoardView

cdef extern from "<sys/socket.h>":
    int MSG_DONTWAIT, MSG_NOSIGNAL
    Py_ssize_t send_bytes "send"(int fd, const void *data, size_t size, int flags)
    Py_ssize_t recv(int fd, void *data, size_t size, int flags)

HOLD_SECONDS, WAIT_SECONDS, NO_INDEX = 0.001, 1.0, -1


cdef class SeatLine:
    cdef readonly object board
    cdef readonly bint is_closed
    cdef object line, loop, timer, poll
    cdef int fd
    cdef int64_t ticket             # the last one that was sent
    cdef list asked, wanted         # the waiters, each with its ticket or its need, and its deadline
    cdef object backlog             # the waiters that have their need, and wait for a later turn of the loop
    cdef bint gathers               # whether the next ticket will be sent soon
    cdef bint is_crowded            # whether the last answer was for several reads
    cdef bint is_silent, lags       # whether an answer for a ticket, or for a need, is overdue
    cdef bint is_simulated

    def __init__(self, int board, line, loop, clock=None):
        self.board, self.line, self.fd, self.loop = BoardView(board, clock), line, line.fileno(), loop
        self.asked, self.wanted, self.backlog, self.is_simulated = [], [], deque(), clock is not None
        if loop is None:
            self.poll = select.poll()
            self.poll.register(line, select.POLLIN)
        else:
            loop.add_reader(line, self._receive)

    cdef double now(self) except? -1:
        return self.loop.time() if self.is_simulated else monotonic()

    cpdef bint ask(self, waiter, int64_t need=-1) except -1:
        cdef bint awaits_version = need >= 0 and need <= self.board.chosen      # an open instance may never be chosen
        if self.is_closed or (self.lags if awaits_version else self.is_silent):
            return False
        if awaits_version:
            if all([need < other for other, _, _ in self.wanted]):
                self.send(0, need)
            self.wanted.append((need, self.deadline(), waiter))
            return True
        self.asked.append((self.ticket + 1, self.deadline(), waiter))
        if self.loop is not None and (len(self.asked) > 1 or self.is_crowded) and not self.gathers:
            self.gathers = True     # so the tasks that wake together share a ticket
            self.loop.call_soon(self._send_ticket)
        elif not self.gathers:
            self._send_ticket()
        return True

    def confirm(self, double seconds, int64_t need=-1):
        cdef list needs = []
        cdef double left, end
        if self.is_silent or self.lags:
            self._receive()
        try:
            if not self.ask(needs.append, need):
                return NO_INDEX
            end = self.now() + min(seconds, <double>WAIT_SECONDS)
            while not needs and (left := end - self.now()) > 0:
                if self.poll.poll(left * 1000):
                    self._receive()
            if not needs:
                self.give_up(end)
            return needs[0] if needs else NO_INDEX
        finally:    # also after Ctrl-C, or if the caller has less time
            del self.asked[:], self.wanted[:]

    def close(self):
        if not self.is_closed:
            self.is_closed, self.fd = True, -1
            if self.loop is not None:
                self.loop.remove_reader(self.line)
            self.line.close()
            self.give_up(INFINITY)

    cpdef _send_ticket(self):
        self.gathers, self.ticket = False, self.ticket + 1
        self.send(self.ticket, 0)

    cpdef send(self, int64_t ticket, int64_t need):
        cdef int64_t[2] message = [ticket, need]
        if not self.is_closed and send_bytes(self.fd, message, sizeof(message), MSG_DONTWAIT | MSG_NOSIGNAL) < 0:
            self.line.shutdown(socket.SHUT_RDWR)    # the node has ended, or has read nothing for long. `_receive` closes the seat

    cpdef _receive(self):
        cdef int64_t[64][2] messages
        cdef Py_ssize_t at, size = recv(self.fd, messages, sizeof(messages), MSG_DONTWAIT)
        cdef list ended = []
        if size <= 0:
            return None if size < 0 and errno == EAGAIN else self.close()
        for at in range(size // sizeof(messages[0])):
            ticket, instances = messages[at][0], messages[at][1]
            if ticket:
                self.is_silent, count = False, len(ended)
                for asked, _, waiter in self.asked:
                    if <int64_t>asked > ticket:
                        break
                    ended.append((waiter, instances))
                del self.asked[:len(ended) - count]
            else:
                ended += [(waiter, need) for need, _, waiter in self.wanted if need <= instances]
                self.lags, self.wanted = False, [each for each in self.wanted if each[0] > instances]
                if self.wanted:
                    self.send(0, min([each[0] for each in self.wanted]))
        self.is_crowded = len(ended) > 1
        self.resume(ended)

    cdef resume(self, list ended):
        self.backlog.extend(ended)
        if self.loop is None or len(self.backlog) == len(ended):    # otherwise `_drain` is running, or is scheduled
            self._drain()

    cpdef _drain(self):
        """Runs waiters until the loop needs its turn."""
        cdef double until = self.now() + <double>HOLD_SECONDS
        try:
            while self.backlog and (self.loop is None or self.now() < until):
                waiter, need = self.backlog.popleft()
                waiter(need)
        finally:
            if self.backlog and self.loop is not None:
                self.loop.call_soon(self._drain)

    cdef double deadline(self) except? -1:
        if self.timer is None and self.loop is not None:
            self.timer = self.loop.call_later(WAIT_SECONDS, self._check_deadlines)
        return self.now() + <double>WAIT_SECONDS

    def _check_deadlines(self):
        self.give_up(self.now())
        deadlines = [deadline for _, deadline, _ in self.asked[:1] + self.wanted[:1]]
        self.timer = self.loop.call_later(min(deadlines) - self.now(), self._check_deadlines) if deadlines else None

    cdef give_up(self, double now):
        """Ends all reads of a kind if one of them is overdue."""
        cdef list ended = []
        if self.asked and self.asked[0][1] <= now:
            ended, self.asked, self.is_silent = self.asked, [], True
        if self.wanted and self.wanted[0][1] <= now:
            ended, self.wanted, self.lags = ended + self.wanted, [], True
        self.resume([(waiter, NO_INDEX) for _, _, waiter in ended])
