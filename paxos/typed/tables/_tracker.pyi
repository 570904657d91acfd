from collections.abc import Callable, Iterable, Iterator
from types import GenericAlias
from typing import Self, final

def section_id(name: bytes) -> int:
    """Returns the number by which marks name a section of the state."""

@final
class Tracker:
    """Records the keys and ranges that a query reads. With too many, it records wider ranges. Use it on one thread."""

    records: bool
    reads_context: bool
    """Whether the query has read a fact of ``self.paxos``, such as the time. Each instance may change those."""
    needs_node: bool
    """Whether the query has read a time that only the node can give. Its result is then worthless."""
    times: tuple[int, int] | None
    """The steady and the agreed time in ns, once the query has read one of them."""

    def begin(self, records: bool) -> None:
        """Forgets the last query. Without ``records``, it notes no keys, and each later instance counts as a conflict."""
    def note_context(self, times: tuple[int, int] | None = None, needs_node: bool = False) -> None:
        """Notes a read of ``self.paxos``."""
    def note_key(self, section: int, key: bytes) -> int:
        """Notes a key, whether it has a row or not."""
    def note_range(self, section: int, low: bytes | None, high: bytes | None) -> int:
        """Notes the keys from ``low`` to ``high``, with both. None leaves an end open."""

@final
class Readers[T]:
    """Finds the readers whose keys or ranges a write set touches (rule 102). The other readers hardly add to its time."""

    def __class_getitem__(cls, item: object, /) -> GenericAlias: ...
    def add(self, reader: T, tracker: Tracker) -> None:
        """Replaces the keys and ranges of a reader by those that a tracker has recorded."""
    def remove(self, reader: T) -> None: ...
    def take(self, changes: Iterable[tuple[str, bytes, bytes]]) -> Iterator[T]:
        """Removes and yields the touched readers. ``changes`` is the result of ``split_changes``."""

@final
class BoardView:
    """The board of a shared group, as a worker sees it. It owns ``descriptor``. A simulation passes the node's ``clock``."""

    def __new__(cls, descriptor: int, clock: Callable[[], int] | None = None) -> Self: ...
    @property
    def chosen(self) -> int:
        """The watermark of the node."""
    def leased(self) -> int:
        """Returns the ``need`` of a read that has begun. -1: the node holds no lease, has ended, or has another clock."""
    def clocks(self) -> tuple[int, int] | None:
        """Returns the node's clock, and the wall clocks of a majority (0: unknown), in ns. None: only the node can tell."""
    def allows(self, tracker: Tracker, applied: int, need: int, is_leased: bool) -> bool:
        """Whether a query on a version with ``applied`` instances has the result that it would have with ``need`` of them.

        Call this after the query. ``is_leased``: ``need`` is from :meth:`leased`, and may cover instances that are still open.
        """
