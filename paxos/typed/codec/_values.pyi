from collections.abc import Callable
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.containers import Container

MOST_BYTES: Final[int]
"""The encoder raises TooLarge as soon as a call, a result or a row is larger."""

FIELD_TAG: Final[bytes]
"""In a row, the first byte of the tag of a field."""

NO_VALUE: Final[bytes]
"""In a row, these bytes stand for a field that the object has lacked."""

@final
class Layout:
    """A class, and the names of the attributes that one of its objects has. ``text`` names both in the bytes.

    - ``setters`` has an entry for each name: the descriptor of a slot, None for an ordinary attribute, or True for an entry of
      ``__dict__`` that a descriptor hides. The reader passes over a field with False. A str describes a field that the class
      lacks, and that must be at its default. In a row, an int is the index of an item in a named tuple.
    - ``defaults`` has the encoded default for each name, or None.
    - ``resets`` names the attributes that a new object gets as None.
    - ``adapt(target, values)`` sets the attributes, if the writer had other fields than this class.
    - ``positions`` has the new index of each item, if the writer had other fields in a named tuple. -1 leaves an item out.
    """

    def __init__(
        self,
        cls: type,
        container: Container | None,
        text: bytes,
        names: tuple[str, ...],
        setters: tuple[object, ...],
        defaults: tuple[bytes | None, ...] | None,
        resets: tuple[str, ...],
        adapt: Callable[..., None] | None = None,
        positions: tuple[int, ...] | None = None,
    ) -> None: ...
    def renaming(self, renames: dict[str, Any]) -> Layout:
        """Sets the names that change in pydantic's set of fields. None leaves a name out."""

    def for_row(self, tags: tuple[bytes | None, ...], fillers: tuple[object, ...]) -> Layout:
        """Makes this a layout for rows. A field with a default is omitted if equal to it, and otherwise gets a 3-byte tag.

        For a writer, ``positions`` has the index of each name among the attributes of the object, followed by the ``fillers``.

        For a reader, ``positions`` has the indexes of the names to set, in that order. For each name, ``fillers`` has the
        encoded value for an object that lacks it, or None. ``adapt(target)`` completes the object.
        """

def hashable(keys: list[Any]) -> list[Any]:
    """Returns the decoded ``keys``. Raises Malformed if hashing one of them would not end."""

def set_attribute(target: object, name: str, setter: object, value: object) -> None:
    """Sets an attribute without calling code of the class. For ``setter``, see :class:`Layout`."""

def crowd_together(hashes: list[int], in_set: bool) -> bool:
    """Whether a dict or a set would search long for free slots. Chosen numbers can cause that even if all their hashes differ."""

@disjoint_base
class Codec:
    """Writes and reads values. Any thread may use it. Writing raises Unstorable; reading raises Malformed or MissingResource.

    A subclass says which classes exist: see :class:`paxos.typed.codec.class_codec.ClassCodec`.
    """

    hiding: tuple[bytes, ...]
    #: The deepest nesting of an argument in a new call.
    call_levels: int

    def encode_arguments(
        self, head: bytes, values: tuple[object, ...], defaults: tuple[bytes | None, ...] | None
    ) -> bytes:
        """Returns ``head`` and the values. ``defaults`` are those of the parameters."""

    def decode_arguments(self, data: bytes, start: int, wanted: tuple[str | None, ...]) -> list[Any]:
        """Returns a value for each None in ``wanted``. A str describes an unknown parameter, which must be at its default."""

    def encode_call(self, head: bytes, values: tuple[object, ...], defaults: tuple[bytes | None, ...] | None) -> bytes:
        """Like :meth:`encode_arguments`, with the limits of a new call. Only for a ``CallCodec``."""

    def decode_call(
        self, data: bytes, start: int, wanted: tuple[str | None, ...], names: tuple[str, ...], shapes: tuple[Shape, ...]
    ) -> list[Any]:
        """The reverse of :meth:`encode_call`. It builds no container or object whose class the shapes rule out."""

    def encode_result(self, value: object) -> bytes: ...
    def decode_result(self, data: bytes, start: int = 0) -> Any: ...
    def encode_row(self, row: object) -> bytes: ...
    def decode_row(self, data: bytes, objects: list[Any] | None = None, wanted: frozenset[str] | None = None) -> Any:
        """Appends each object, member and class in the row to ``objects``, except those in hidden fields.

        A repeated part adds None, because it may come from a hidden field. The row may lack all fields but the ``wanted`` ones.
        """

    def check_default(self, data: bytes) -> None:
        """Raises Malformed if a reader would refuse these bytes as the default of a field in a row."""
