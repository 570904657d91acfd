import socket
from typing import Final, Self, final

from paxos.native.engine._node_engine import GroupEngine

BOARD_BYTES: Final[int]

@final
class SharedGroup:
    """Lets the engine serve the workers that read the rows of a typed group themselves. It replaces an earlier one of the group.

    ``descriptor`` is a new file of ``BOARD_BYTES`` for the board. Seal it against writes only afterwards. Raises OSError.
    """

    def __new__(cls, engine: GroupEngine, descriptor: int) -> Self: ...
    def add_seat(self) -> socket.socket:
        """Returns the worker's end of a new seat. The engine forgets the seat when that end is closed."""
    def published(self, applied: int | None) -> None:
        """Call this after workers can see a version with so many instances. None: they can see no version."""
    def wake(self) -> None:
        """Makes the engine look at the seats. A real engine notices their messages by itself."""
    def allow_delay(self, allowed: bool) -> None:
        """Lets a follower delay the delivery of values by 20 ms instead of 2 ms, unless a call or a seat waits for them."""
    def close(self) -> None:
        """Ends all seats, and the lease on the board. So does the end of the group or of the engine."""
