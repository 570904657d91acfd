from collections.abc import Callable
from typing import final

from paxos.machine.codec.containers import Container

def can_become(kind: type, new: type, container: Container | None) -> bool:
    """Whether Python lets the objects of a class take another class."""

@final
class Owned:
    """The objects that only a state machine and other owned objects refer to. Finding them changes nothing.

    The constructor empties the lists of the state machine's stored ``values`` and ``transients``. ``class_for`` gets the class
    of an object, and the names in its ``__dict__``. It returns the new class, or None to copy the object. Raises Unstorable.
    """

    rest: dict[int, object]
    """By id: the values found that are not owned, except for plain ones such as numbers. They refer to no owned object."""
    def __init__(
        self, values: list[object], transients: list[object], class_for: Callable[[type, tuple[str, ...]], type | None]
    ) -> None: ...
    def change(self, new: dict[int, object]) -> None:
        """Changes the classes, and replaces the rest with the values in ``new``. Adds the replaced tuples to ``new``."""
