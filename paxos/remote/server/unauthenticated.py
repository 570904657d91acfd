"""Limits for unauthenticated clients. These include the clients that have not finished their TLS handshake.

The port of the option ``metrics`` has no authentication, so these limits apply to all its clients.
"""

import asyncio
import resource
from collections.abc import Callable
from typing import Final

#: The limits for each client. The bytes suffice for a handshake with a chain of certificates, and one full TLS record.
MOST_SECONDS: Final = 10.0
MOST_BYTES: Final = 32 * 1024
MOST_COMMANDS: Final = 32
#: Largest number of unauthenticated clients at the same time.
MOST_CLIENTS: Final = 1000


def takes_too_many_files(crowd: dict[UnauthenticatedClient, None]) -> bool:
    """Whether the clients of the port ``metrics`` have used up their share of the descriptors; see
    :mod:`paxos.remote.server.budgets`."""
    return 0 < resource.getrlimit(resource.RLIMIT_NOFILE)[0] <= 16 * len(crowd)


class UnauthenticatedClient:
    """The remaining allowance of a client. ``drop`` disconnects it with a reason, and must call :meth:`leave`.

    ``crowd`` has all unauthenticated clients of the server, oldest first. If there are too many, or if the server is ``full``,
    the oldest is disconnected. So silent connections cannot lock out a client that has a password.
    """

    def __init__(self, crowd: dict[UnauthenticatedClient, None], full: bool, drop: Callable[[str], None]) -> None:
        if crowd and (full or len(crowd) >= MOST_CLIENTS):
            next(iter(crowd))._drop("too many clients have not authenticated, and this one has waited longest")
        crowd[self] = None
        self._crowd = crowd
        self._drop: Callable[[str], None] = drop
        self._timer = asyncio.get_running_loop().call_later(
            MOST_SECONDS, drop, f"a client must authenticate within {MOST_SECONDS:g} s"
        )
        self.bytes_left = MOST_BYTES
        self.commands_left = MOST_COMMANDS

    def count_bytes(self, count: int) -> None:
        """Counts bytes that the client has sent."""
        self.bytes_left -= count

    def count_commands(self, count: int) -> None:
        """Counts commands that the client has sent. Disconnects the client if it has no bytes or commands left."""
        self.commands_left -= count
        if not (self.bytes_left and self.commands_left):
            self._drop(f"a client must authenticate within its first {MOST_COMMANDS} commands and {MOST_BYTES} bytes")

    def leave(self) -> None:
        """Lifts the limits, because the client has authenticated or disconnected."""
        self._timer.cancel()
        del self._crowd[self]
