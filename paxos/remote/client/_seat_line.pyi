import asyncio
import socket
from collections.abc import Callable
from typing import Final

from typing_extensions import disjoint_base

from paxos.typed.tables._tracker import BoardView

#: Local reads let the event loop run after so many seconds.
HOLD_SECONDS: Final[float]
#: After so many seconds without an answer, reads go to the node, until the answer comes.
WAIT_SECONDS: Final[float]
#: In place of a ``need``: the read has none yet, or the node must run it.
NO_INDEX: Final[int]

@disjoint_base
class SeatLine:
    """Owns the descriptor of the ``board``, and the ``line``. A simulation passes the ``clock`` of the node."""

    board: BoardView
    is_closed: bool
    def __init__(
        self, board: int, line: socket.socket, loop: asyncio.AbstractEventLoop | None,
        clock: Callable[[], int] | None = None,
    ) -> None: ...  # fmt: skip
    def ask(self, waiter: Callable[[int], object], need: int = -1) -> bool:
        """Calls ``waiter`` later in the loop, with the need of a read that has begun, or with NO_INDEX. False: never.

        After a conflict, pass the read's ``need``. The call then waits for a version on which the query can run again.
        """
    def confirm(self, seconds: float, need: int = -1) -> int:
        """Like :meth:`ask`, without a loop. Returns the need, or NO_INDEX after ``seconds`` at most."""
    def close(self) -> None:
        """Sends the waiting reads to the node."""
    def send(self, ticket: int, need: int) -> None: ...
