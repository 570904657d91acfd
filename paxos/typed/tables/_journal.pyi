from collections.abc import Callable, Iterator
from typing import Final, final

from typing_extensions import disjoint_base

from paxos.typed.tables._rows import Rows

#: The name of the section that has the assigned attributes, by their stored names.
ATTRIBUTES: Final[bytes]
#: While only ``__init__`` has assigned an attribute, that section also has its name after this prefix.
INIT_MARK: Final[str]

def split_changes(changes: bytes) -> Iterator[tuple[str, bytes, bytes]]:
    """Yields the kind, the key and the value of each change. Raises ValueError."""

@disjoint_base
class Sections:
    """All rows of a state. A *section* is a table, an index, or the attributes."""

    sections: dict[bytes, Rows]
    def __init__(self, sections: dict[bytes, Rows]) -> None: ...
    def checksum(self) -> int:
        """Returns a 64-bit checksum without reading a row. An empty section does not count (rule 84)."""

    def size(self) -> int:
        """Returns the bytes of all keys and rows, without reading them."""

    def apply_changes(self, changes: bytes, emit: Callable[[bytes, bytes], object]) -> None:
        """Changes the sections in place, and then gives each event to ``emit``. After a ValueError, a part may be applied.

        A subclass defines ``_lay_out(layout)`` and ``_show_attributes(stored_names)``. If its ``_dated`` has an index,
        ``_meets_zones(changes)`` comes first, and says whether ``_follow_zones()`` must come last.
        """

@final
class Journal:
    """Collects the changes that transactions make to ``sections``. ``stored_names`` has the key for each attribute.

    A change raises OverflowError if its call would exceed ``most_call_bytes``, or ``size`` would exceed ``most_bytes``.
    """

    def __init__(
        self, sections: dict[bytes, Rows], stored_names: dict[str, bytes], most_call_bytes: int, most_bytes: int
    ) -> None: ...
    @property
    def size(self) -> int:
        """An upper bound for the bytes of the changes and the outcomes since the last :meth:`take`."""

    @property
    def diverged(self) -> int:
        """About how many bytes the sections no longer share with the rows that they were copied from."""

    def set_limit(self, most_bytes: int) -> None:
        """Replaces ``most_bytes``. Call this between two calls."""

    def follow(self, sections: dict[bytes, Rows]) -> None:
        """Replaces the sections by those of a new layout. Call :meth:`start_from` next."""

    def assigned_attributes(self) -> dict[str, bytes]:
        """Returns the attributes after the last call, by their stored names."""

    def assign(self, name: str, data: bytes | None) -> int:
        """Notes the new bytes of an attribute, once for each call. None: it was deleted."""

    def start_from(self, sections: dict[bytes, Rows], layout: bytes | None) -> None:
        """Adds a new layout, if any, and the changes that lead from other ``sections`` of that layout to the own ones."""

    def checksum(self) -> int:
        """Like :meth:`Sections.checksum`. No transaction may be open."""

    def take(self) -> bytes:
        """Returns the changes, and forgets them. No transaction may be open."""
