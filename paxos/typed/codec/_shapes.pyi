from collections.abc import Callable, Iterable
from typing import Any, Final, final

#: The value of a schema violation that is a missing field or key.
ABSENT: Final[object]

@final
class SchemaViolation:
    """The part of a value that does not fit its annotation."""

    def __init__(self, value: object, expected: str | None) -> None: ...
    @property
    def value(self) -> object: ...
    @property
    def expected(self) -> str | None:
        """None: the path ends with an attribute that the object ``value`` must not have."""

    @property
    def path(self) -> list[Any]:
        """The steps to the part: the name of an attribute, or a list with one index or key."""

@final
class Shape:
    """The values that an annotation allows. ``text`` is the annotation in a form that is the same on every Python.

    A new shape allows all values. One call of a method below narrows it in place, so a shape can contain itself.
    """

    def __init__(self, text: str) -> None: ...
    @property
    def text(self) -> str: ...
    def instance(self, classes: tuple[type, ...], fields: dict[type, Shape]) -> Shape:
        """Objects of these classes. ``fields`` describes the attributes with :meth:`keys`, by the class of the object."""

    def union(self, choices: tuple[Shape, ...]) -> Shape: ...
    def literal(self, values: tuple[object, ...]) -> Shape: ...
    def items(self, classes: tuple[type, ...], item: Shape) -> Shape: ...
    def positions(self, classes: tuple[type, ...], items: tuple[Shape, ...]) -> Shape:
        """Tuples of a fixed length."""

    def mapping(self, classes: tuple[type, ...], key: Shape, item: Shape) -> Shape: ...
    def keys(
        self, items: dict[str, Shape], required: tuple[str, ...], further: tuple[str, ...], rest: Shape | None = None
    ) -> Shape:
        """A TypedDict, or the attributes of an object. Other names need a value of the shape ``rest``, or else must begin with
        one of the texts in ``further``."""

    def limited(self, inner: Shape, allows: Callable[[Any], bool]) -> Shape: ...
    def violation(self, value: object) -> SchemaViolation | None: ...
    def guide(self, cls: type) -> tuple[Shape | None, Shape | None, dict[str | int, Shape]] | None:
        """Returns None if no value of this class fits. Otherwise returns the shapes of its parts, as far as they are certain.

        These are the shape of the keys (or else the items), that of the items, and the shapes by name or position.
        """

def first_violation(shapes: tuple[Shape, ...], values: Iterable[object], size: int) -> SchemaViolation | None:
    """Checks each value against its shape. The path of a schema violation begins with the index of the value.

    ``size`` is the bytes of a new call, which limit the time of the check. It is -1 at the leader.
    """

def row_violation(shape: Shape, row: object) -> SchemaViolation | None:
    """Like :meth:`Shape.violation`, but the value may contain itself."""
