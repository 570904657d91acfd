"""Checks the bytes of a log: which records it contains, where it ends, and whether it is corrupt."""

from collections.abc import Buffer, Iterable
from typing import final

type _Range = tuple[int, int, int]

@final
class RecoveredLog:
    """The result of :func:`recover`. The buffers of all segments stay in use as long as this object exists.

    - ``outcome``: ``"empty"``, ``"good"``, ``"torn"``, ``"corrupt"`` or ``"unsupported"``. ``row`` is the row of the
      table in _recovery.pyx that led to this outcome.
    - ``cut``: the (segment, offset) where the log ends. The next write goes there. None unless the outcome is good or
      torn.
    - ``where`` and ``why``: the (segment, offset) of the problem, and a description.
    - ``erase``: ranges to overwrite with zeros, durably, before the log continues. A range is (segment, offset,
      length).
    - ``rewrite``: ranges to write again unchanged, durably, before the log continues.
    - ``drop``: numbers of unused segments to remove before the log continues.
    - ``legible``: the number of records before the end of the log, or before the problem.
    """

    @property
    def outcome(self) -> str: ...
    @property
    def row(self) -> int: ...
    @property
    def legible(self) -> int: ...
    @property
    def cut(self) -> tuple[int, int] | None: ...
    @property
    def where(self) -> tuple[int, int] | None: ...
    @property
    def why(self) -> str: ...
    @property
    def erase(self) -> list[_Range]: ...
    @property
    def rewrite(self) -> list[_Range]: ...
    @property
    def drop(self) -> list[int]: ...
    @property
    def previous(self) -> int: ...
    @property
    def restart_count(self) -> int: ...
    @property
    def incarnation(self) -> tuple[int, int]: ...
    @property
    def node(self) -> int: ...
    @property
    def segment_size(self) -> int: ...
    @property
    def records(self) -> list[tuple[int, int, int, int, bytes]]: ...
    def record(self, index: int) -> tuple[int, int, int, int, bytes]: ...

def recover(segments: Iterable[tuple[int, Buffer]]) -> RecoveredLog:
    """Checks a log. ``segments`` contains (number, bytes) for each segment file, in any order.

    This function does no I/O. If the log is corrupt, the result says so, and no error is raised.
    """
