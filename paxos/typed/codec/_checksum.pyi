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
