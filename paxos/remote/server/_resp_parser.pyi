"""Parses the bytes of a connection into commands."""

from typing import final

class ProtocolError(Exception):
    """The client breaks the protocol or exceeds a limit. The connection cannot continue."""

@final
class RequestReader:
    """Parses the commands of one connection while their bytes arrive. Not thread-safe.

    ``max_value``: size limit for the largest value in a command, in bytes.
    """

    def __init__(self, max_value: int) -> None: ...
    @property
    def held(self) -> int:
        """Number of bytes that were received, but not returned as commands yet."""

    @property
    def more(self) -> bool:
        """Whether the next call of ``commands`` finds a command or an error without new bytes."""

    def feed(self, data: bytes | memoryview) -> None:
        """Adds bytes that the client has sent."""

    def commands(self, most: int) -> list[list[bytes]]:
        """Returns the next complete commands, at most ``most``.

        :raises ProtocolError: the next bytes are invalid. The commands before them were returned by earlier calls.
        """
