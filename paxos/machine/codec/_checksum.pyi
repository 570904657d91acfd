from collections import defaultdict
from typing import Any, Final, final

from typing_extensions import disjoint_base

@disjoint_base
class Checksum:
    """A checksum of values that is the same in all processes, on all Pythons, and before and after a restore.

    The checksum covers types, values and order. It ignores the order of a built-in set, the bits of a NaN, which objects
    are shared, and attributes that are not stored. All values that cannot be stored hash alike.

    The work is bounded by ``steps``. A step takes some tens of nanoseconds. Values that come after the last step are
    ignored, but the length of each container that was reached is hashed.
    """

    def __init__(self, steps: int) -> None: ...
    def add(self, value: object) -> None: ...
    @property
    def value(self) -> int:
        """The checksum, in 64 bits."""

    @property
    def left(self) -> int:
        """The steps that are left. If it is above 0, the checksum covers all values, down to 128 levels."""

def whole_checksum(value: object) -> int:
    """Returns a :class:`Checksum` without a limit of steps or depth. It ignores the order of attributes, as a schema does.

    The value must have no cycle. Each commit checks this for the attributes of a state machine.
    """

class TooLarge(Exception):
    """A :class:`ChecksumWalk` has too few steps left."""

NO_DEFAULT: Final[object]
"""The default of a defaultdict to which a lookup adds nothing."""
UNKNOWN_DEFAULT: Final[object]
"""The default of a defaultdict whose factory might change the state."""

@final
class ChecksumWalk:
    """Computes checksums of parts of a state. They cover the same things as a :class:`Checksum`.

    A Checksum leaves out what comes after its last step. A walk covers a value at any depth, or raises TooLarge. So its steps
    have no effect on a checksum, and may differ between nodes. It visits each object once. A step takes about 50 ns.

    ``root`` is the state machine. Its class is ignored, because the class may be renamed at any time.

    Unless the walk is ``exact``, it also ignores the order of attributes, the order and the length of a
    defaultdict, and its entries that have the default value. A query may have added such entries on one node.
    """

    left: int
    """The steps that are left."""

    def __init__(self, root: object, steps: int, *, exact: bool) -> None: ...
    def spend(self, steps: int) -> int:
        """Deducts steps for work that the caller does. Raises TooLarge."""

    def enter(self, value: object) -> bool:
        """Until :meth:`leave`, references to this value are hashed without its content. Returns False if already entered."""

    def leave(self) -> None: ...
    def whole(self, value: object) -> int:
        """Returns the checksum of a value, in 64 bits. After TooLarge, the walk is of no more use."""

    def cost(self, value: object, most: int) -> int | None:
        """Returns the steps that :meth:`whole` takes, or None if they exceed ``most`` or :attr:`left`."""

    def joined(self, first: int, second: int) -> int:
        """Returns the checksum of two checksums."""

    def default(self, mapping: defaultdict[Any, Any]) -> object:
        """Returns what a lookup would add to a defaultdict, :data:`NO_DEFAULT`, or :data:`UNKNOWN_DEFAULT`."""

    def entries_from(self, mapping: dict[Any, Any], position: int, skipped: int, count: int) -> list[Any]:
        """Skips ``skipped`` entries, and returns up to ``count`` entries as a flat list: key, value, key, value.

        The scan begins at ``position`` in the dict's internal table. Only the position 0 means the same on all nodes.
        """

def base_of(value: object) -> Any:
    """Returns the built-in class that has the items of a value, or ``object`` if it has only attributes, or else None."""

def attribute_tables(value: object) -> tuple[dict[str, object], dict[str, object], frozenset[str]]:
    """Returns the stored slots, the ``__dict__``, and the unstored names in that dict. The value must have a :func:`base_of`."""
