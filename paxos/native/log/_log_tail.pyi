"""Follows the log of a running node, and finds the chosen values of many groups in one pass."""

from collections.abc import Callable
from typing import final

from paxos.native.log._data_dir import DataDir

__test__: dict[str, str]

def values_of_run(data: bytes, instance: int, chain: int) -> list[tuple[int, int, bytes, int, int, int]]:
    """Decodes the values from ``instance`` on. ``chain`` is the chain checksum before them. Raises ValueError.

    Each has its kind, its count, its bytes, the chain checksum after it, and the time and the version of its timestamp.
    """

@final
class LogTail:
    """Reads the log in ``folder`` from ``segment`` on. Only one thread at a time may change an object.

    ``start_of(group)`` is called at the first record of each group. It returns the first wanted instance and the chain checksum
    before it, or None if the group is not wanted.
    """

    def __new__(
        cls,
        folder: DataDir,
        segment: int,
        node: int,
        incarnation: tuple[int, int],
        start_of: Callable[[int], tuple[int, int] | None],
    ) -> LogTail: ...
    def follows(self, group: int) -> bool | None:
        """Returns whether ``start_of`` has wanted a group. None: it was not asked yet."""
    def read(self, oldest: int, segment: int, offset: int, most: int) -> bool:
        """Reads on, until the runs have ``most`` bytes. Returns whether it has reached the end. Raises OSError.

        The first three arguments come from ``NodeEngine.log_span``. After an error, the next call tries the same place again.
        """
    @property
    def size(self) -> int:
        """The bytes of the runs that are not taken yet."""
    def confirm(self, group: int, chosen: int, chain: int) -> None:
        """Takes a chosen watermark that the log may not have yet, with its chain checksum."""
    def take(self) -> list[tuple[int, int, int, int, int, int, int, bytes]]:
        """Returns the runs since the last call; see :class:`paxos.node.archive.archive_format.Run`.

        One after a gap may be empty.
        """
