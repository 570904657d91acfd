"""The fingerprint of a request. It is compared between calls with the same key, so it must match for equal requests (rule 39).

The fingerprint is computed from the bytes of a call, not from its objects. So it is the same on nodes that run different code.

The *key* is the idempotency key of a call. codec/_canonical.pyx builds the canonical form that is hashed, and asks this module
for the *labels*: the encoded names of parameters and fields. They come from the *head* of a call, such as
``pay(account,amount)``, and from the *layout* of an object, which names its class and its fields.
"""

from collections import Counter, OrderedDict
from functools import lru_cache
from typing import Final

import msgspec

from paxos.typed.codec.call_codec import MAX_NAME_CHARS
from paxos.typed.codec.class_codec import read_layout
from paxos.typed.codec.classes import FIELDS_SET, type_name
from paxos.typed.codec.containers import CONTAINERS
from paxos.typed.codec.errors import Malformed

_CACHED_ENTRIES: Final = 256  # entries in each cache (call heads, layouts)
_LONGEST_CACHED_BYTES: Final = 1 << 14  # a longer head or layout is not cached
_label: Final = msgspec.msgpack.encode

_Names = tuple[bytes | None, ...]


class Labels:
    """Provides the encoded names from which the canonical form of a call is built."""

    def __init__(self) -> None:
        self._known_head = lru_cache(_CACHED_ENTRIES)(self._head)
        self._known_layout = lru_cache(_CACHED_ENTRIES)(self._layout)

    def head_of(self, head: bytes) -> tuple[bytes, _Names]:
        return (self._known_head if len(head) <= _LONGEST_CACHED_BYTES else self._head)(head)

    def layout_of(self, text: bytes) -> tuple[bytes, int | None, _Names]:
        return (self._known_layout if len(text) <= _LONGEST_CACHED_BYTES else self._layout)(text)

    @staticmethod
    def _head(head: bytes) -> tuple[bytes, _Names]:
        name, _, names = head.decode("latin-1").removesuffix(")").partition("(")
        return _label(name), tuple(_label(each) for each in names.split(",") if each)

    def _layout(self, text: bytes) -> tuple[bytes, int | None, _Names]:
        try:
            name, fields, names, base = read_layout(text)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise Malformed(f"a layout is not valid: {error}") from error
        if any(len(each) > MAX_NAME_CHARS for each in (name, *fields, *(names or ()))):  # refused calls come here, too
            raise Malformed("a name is too long")
        # Ignore pydantic's set of given fields: a retry may pass a field that the first call left at its default.
        labels = tuple(None if each == FIELDS_SET else _label(each) for each in (fields if names is None else names))
        equal = type_name(set) if name == type_name(frozenset) else name
        return _label(equal), _items_sorted_together(name, base), labels


def _items_sorted_together(name: str, base: str) -> int | None:
    """Returns how many items of a container are sorted as one: 0 if their order counts. None: the class is no container."""
    for cls, container in CONTAINERS.items():
        if base == container.base or (not base and name == type_name(cls)):
            return 0 if cls is OrderedDict else container.keys
    return CONTAINERS[dict].keys if name == type_name(Counter) else None
