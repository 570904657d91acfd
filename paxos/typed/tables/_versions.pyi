import socket
from collections.abc import Mapping
from typing import Final, final

from paxos.typed.tables._arena import Arena, SharedMemory
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.stored import StoredState

PAGE_BYTES: Final[int]

def move_rows(states: Mapping[int, AppliedState], arena: Arena, most_bytes: int) -> bool:
    """Copies about so many bytes of the rows that are elsewhere. Returns whether all are in the arena. Raises MemoryError."""

@final
class RowVersions:
    """The node's side. It keeps the newest version of the states, and those that the pages of the seats pin."""

    def __init__(self, arena: Arena, states: Mapping[int, AppliedState]) -> None: ...
    def add(self, page: SharedMemory) -> None: ...
    def remove(self, page: SharedMemory) -> None: ...
    def publish(self, applied: int, facts: bytes) -> None:
        """Makes the present rows the newest version. They must be in the arena. Raises MemoryError."""
    def withdraw(self) -> None: ...
    def beat(self) -> None:
        """Call this each second, or workers take the node for frozen. It also frees the versions whose pins have ended."""
    def retire(self) -> None:
        """Ends all seats. The bytes of the arena never change again, so each pinned version stays valid."""

@final
class RowSeat:
    """A worker's side, for one thread at a time. It owns the socket, but not the two descriptors. Raises NotAvailable, OSError.

    The attributes describe the pinned version. The rows follow each pin, and raise RuntimeError between two pins. Their copies
    end with the pin. A new ``layout_changes`` brings new ``states`` and ``sections``, and ends the old rows.
    """

    applied: int
    facts: bytes
    layout_changes: int
    states: dict[int, StoredState]
    """By the id of the state machine. Their ``assigned`` is empty: the attributes are a section."""
    sections: dict[int, dict[bytes, Rows]]
    def __init__(self, sock: socket.socket, arena: int, page: int) -> None: ...
    @property
    def is_over(self) -> bool:
        """Whether no pin will succeed again. ``fileno`` then gets readable, and only ``close`` frees the node's memory."""
    def fileno(self) -> int: ...
    def pin(self) -> bool:
        """Pins the newest version. False: there is none now, the node is silent, or this seat has a pin already."""
    def unpin(self) -> None: ...
    def close(self) -> None:
        """Ends the seat, but not before its pin. Any thread may call this, also in a forked child."""
