"""Checksums of Python objects that are the same in each process."""

from typing_extensions import disjoint_base

__test__: dict[str, str]
#: The number of past totals that a tally remembers: one for each recent instance with results.
REMEMBERED_INSTANCES: int

def checksum_of(value: object) -> int:
    """Returns a checksum of 32 bits.

    It covers the content of these types: bytes, bytearray, str, int, bool, None, float, Decimal, tuple, list, dict, set and
    frozenset. It ignores the order of dicts and sets. For an exception, it covers the class name. All other objects
    have the same checksum.
    """

@disjoint_base
class Tally:
    """The checksum of the results in a range of instances. Unless it is ``enabled``, it computes nothing."""

    def __init__(self, enabled: bool) -> None: ...
    @property
    def enabled(self) -> bool: ...
    #: The checksum.
    total: int
    #: False if ``total`` lacks some results of the range.
    known: bool
    #: Whether the range has a value.
    used: bool
    #: This instance must not take the fast path, because a comparison follows it. -1: there is none.
    stop_at: int
    def add(self, instance: int, machine: int, results: list[object], event: int = 0) -> int:
        """Adds the results of one state machine for one instance, hashed as in :func:`checksum_of`.

        A container with more than 4096 items contributes only its length.
        For an event, the event's number is hashed in place of the instance.
        """

    def total_before(self, end: int) -> int | None:
        """Returns the total after the last results below the instance ``end``, or None if it is not remembered."""

    def forget_totals(self) -> None: ...
