"""Reads the chosen values from a log that another process writes."""

import os
from collections.abc import Callable
from typing import Self, final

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
    :raises StorageError: the log cannot be read, belongs to another node, no longer contains ``first``, or is damaged.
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
    def place(self) -> tuple[int, int]:
        """The (segment, offset) of the next write to read."""
    def read(self) -> list[tuple[int, list[tuple[int, list[bytes]]]]]:
        """Returns the next instances in order, without gaps. Each item is (instance, [(state machine, values), …]).

        The list is empty if the log contains no new values yet. In that case call this method again later, unless
        ``done`` is true. Raises StorageError for the same reasons as the constructor.
        """
    def close(self) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *exception: object) -> None: ...
