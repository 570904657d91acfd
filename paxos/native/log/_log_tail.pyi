"""Finds the chosen values in a log that a node may be writing."""

import os
from collections.abc import Callable
from typing import Self, final

from paxos.native.log._data_dir import DataDir

__test__: dict[str, str]

def values_of_run(data: bytes, instance: int, chain: int) -> list[tuple[int, int, bytes, int, int, int]]:
    """Decodes the values from ``instance`` on. ``chain`` is the chain checksum before them. Raises ValueError.

    Each has its kind, its count, its bytes, the chain checksum after it, and the time and the version of its timestamp.
    """

@final
class LogTail:
    """Reads many groups from the log in ``folder``, from ``segment`` on. Only one thread at a time may change an object.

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

        The first three arguments come from ``NodeEngine.log_span``. After an error, the next call tries the same position again.
        """
    @property
    def size(self) -> int:
        """The bytes of the runs that are not taken yet."""
    def confirm(self, group: int, chosen: int, chain: int) -> None:
        """Takes a chosen watermark that the log may not have yet, with its chain checksum."""
    def take(self) -> list[tuple[int, int, int, int, int, int, int, bytes]]:
        """Returns the runs since the last call; see :class:`paxos.node.archive.archive_format.Run`.

        A run that follows a gap may be empty.
        """

@final
class LogReader:
    """Reads the values of instances ``first`` to ``end - 1`` from the log of a running node.

    Only one thread at a time may use an object.

    :param directory: the data directory of the node.
    :param node: the node id.
    :param incarnation: the incarnation of the log: 32 hexadecimal digits, as in ``NodeEngine.incarnation``.
    :param first: the first instance to read.
    :param chain: the chain checksum of all values before ``first``. It is 0 if ``first`` is 0. None: the reader takes
        the next chain checksum in the log on trust.
    :param end: one past the last instance to read.
    :param end_chain: the chain checksum of all values before ``end``, as reported by the node.
    :param group: the id of the group.
    :param pace: is called after each read from the disk. It may wait, or raise an exception.
    :raises StorageError: the log cannot be read, belongs to another node, no longer contains ``first``, or is corrupt.
    """

    def __new__(
        cls,
        directory: str | os.PathLike[str],
        node: int,
        incarnation: str,
        *,
        first: int,
        chain: int | None,
        end: int,
        end_chain: int,
        group: int = 0,
        pace: Callable[[], object] | None = None,
    ) -> Self: ...
    @property
    def directory(self) -> str: ...
    @property
    def chosen(self) -> int:
        """The next instance that read() will return."""
    @property
    def chain(self) -> int:
        """The chain checksum of all values before ``chosen``."""
    @property
    def chained(self) -> bool:
        """Whether ``chain`` is known."""
    @property
    def done(self) -> bool:
        """True after read() has returned all values before ``end``, and their chain checksum was right."""
    @property
    def location(self) -> tuple[int, int]:
        """The (segment, offset) of the next write to read."""
    def read(self) -> list[tuple[int, list[tuple[int, list[bytes]]]]]:
        """Returns the next instances in order, without gaps. Each item is (instance, [(state machine, values), …]).

        The list is empty if the log contains no new values yet. In that case call this method again later, unless
        ``done`` is true. Raises StorageError for the same reasons as the constructor.
        """
    def close(self) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *exception: object) -> None: ...
