"""A worker's line to the engine of its node, for one thread and one group (rule 95).

It asks for the ``need`` of linearizable reads, and waits for versions of the rows. native/engine/_sharing.pyx has the messages.
"""

import asyncio
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from paxos.typed.tables._tracker import BoardView

#: After so many seconds without an answer, reads go to the node, until the answer comes.
WAIT_SECONDS: Final = 1.0
#: In place of a ``need``: the node must run the read.
NO_INDEX: Final = -1
_MESSAGE: Final = struct.Struct("<qq")

type Waiter = Callable[[int], object]


class SeatLine:
    """Owns the descriptor of the ``board``, and the ``line``. With a ``loop``, use :meth:`ask` and :meth:`want` on its thread.

    Without one, use :meth:`confirm` and :meth:`wait_for`. A simulation passes the ``clock`` of the node.
    """

    def __init__(
        self, board: int, line: socket.socket, loop: asyncio.AbstractEventLoop | None,
        clock: Callable[[], int] | None = None,
    ) -> None:  # fmt: skip
        self.board, self.is_closed = BoardView(board, clock), False
        self._line, self._loop = line, loop
        self._now = time.monotonic if loop is None else loop.time
        self._ticket = 0  # the last one that was sent
        self._asked: deque[tuple[int, float, Waiter]] = deque()  # with the ticket and the deadline
        self._wanted: list[tuple[int, float, Waiter]] = []  # with the need and the deadline
        self._gathers = False  # whether the next ticket will be sent soon
        self._is_crowded = False  # whether the last answer was for several reads
        self._is_silent = self._lags = False  # whether an answer for a ticket, or for a need, is overdue
        self._timer: asyncio.TimerHandle | None = None
        line.setblocking(False)
        if loop is None:
            self._poll = select.poll()
            self._poll.register(line, select.POLLIN)
        else:
            loop.add_reader(line, self._receive)

    def ask(self, waiter: Waiter) -> bool:
        """Calls ``waiter`` later, with the need of a linearizable read that has begun, or with NO_INDEX. False: never."""
        if self.is_closed or self._is_silent:
            return False
        ticket = self._ticket + 1
        if self._loop is not None and (self._asked or self._is_crowded) and not self._gathers:
            self._gathers = True  # so the tasks that wake together share a ticket
            self._loop.call_soon(self._send_ticket)
        elif not self._gathers:
            self._send_ticket()
        self._asked.append((ticket, self._deadline(), waiter))
        return True

    def want(self, need: int, waiter: Waiter) -> bool:
        """Like :meth:`ask`, after a conflict. ``waiter`` gets the need with which the query must run again."""
        if need > self.board.chosen:  # an instance that a lease covers may never be chosen
            return self.ask(waiter)
        if self.is_closed or self._lags:
            return False
        if all(need < other for other, _, _ in self._wanted):
            self._send(0, need)
        self._wanted.append((need, self._deadline(), waiter))
        return True

    def confirm(self, seconds: float) -> int:
        """Returns the need of a linearizable read that has begun. Returns NO_INDEX after ``seconds`` at most."""
        return self._block(self.ask, seconds)

    def wait_for(self, need: int, seconds: float) -> int:
        """Like :meth:`confirm`, for :meth:`want`."""
        return self._block(lambda waiter: self.want(need, waiter), seconds)

    def close(self) -> None:
        """Sends the waiting reads to the node."""
        if not self.is_closed:
            self.is_closed = True
            if self._loop is not None:
                self._loop.remove_reader(self._line)
            self._line.close()
            self._give_up(float("inf"))

    def _block(self, begin: Callable[[Waiter], bool], seconds: float) -> int:
        needs: list[int] = []
        if (self._is_silent or self._lags) and not self.is_closed:
            self._receive()
        if not begin(needs.append):
            return NO_INDEX
        end = self._now() + min(seconds, WAIT_SECONDS)
        try:
            while not needs and (left := end - self._now()) > 0:
                if self._poll.poll(left * 1000):
                    self._receive()
            if not needs:
                self._give_up(end)
        finally:  # also after Ctrl-C, or if the caller has less time
            self._asked.clear()
            self._wanted.clear()
        return needs[0] if needs else NO_INDEX

    def _send_ticket(self) -> None:
        self._gathers, self._ticket = False, self._ticket + 1
        self._send(self._ticket, 0)

    def _send(self, ticket: int, need: int) -> None:
        try:
            self._line.send(_MESSAGE.pack(ticket, need), socket.MSG_NOSIGNAL)
        except OSError:  # the node has ended, or has read nothing for long. `_receive` then closes this seat
            if not self.is_closed:
                self._line.shutdown(socket.SHUT_RDWR)

    def _receive(self) -> None:
        try:
            data = self._line.recv(64 * _MESSAGE.size)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.close()
        ended: list[tuple[Waiter, int]] = []
        for ticket, instances in _MESSAGE.iter_unpack(data):
            if ticket:
                self._is_silent = False
                while self._asked and self._asked[0][0] <= ticket:
                    ended.append((self._asked.popleft()[2], instances))
            else:
                ended += [(waiter, need) for need, _, waiter in self._wanted if need <= instances]
                self._lags, self._wanted = False, [each for each in self._wanted if each[0] > instances]
                if self._wanted:
                    self._send(0, min(need for need, _, _ in self._wanted))
        self._is_crowded = len(ended) > 1
        for waiter, need in ended:
            waiter(need)

    def _deadline(self) -> float:
        if self._timer is None and self._loop is not None:
            self._timer = self._loop.call_later(WAIT_SECONDS, self._check_deadlines)
        return self._now() + WAIT_SECONDS

    def _check_deadlines(self) -> None:
        self._give_up(self._now())
        deadlines = [deadline for _, deadline, _ in (*self._asked, *self._wanted)]
        self._timer = self._loop.call_at(min(deadlines), self._check_deadlines) if self._loop and deadlines else None

    def _give_up(self, now: float) -> None:
        """Ends all reads of a kind if one of them is overdue."""
        ended: list[tuple[int, float, Waiter]] = []
        if self._asked and self._asked[0][1] <= now:
            ended, self._asked, self._is_silent = [*self._asked], deque(), True
        if self._wanted and self._wanted[0][1] <= now:
            ended, self._wanted, self._lags = ended + self._wanted, [], True
        for _, _, waiter in ended:
            waiter(NO_INDEX)
