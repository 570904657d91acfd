"""The fingerprint of a request. A key compares it, so equal requests must have the same one (rule 39).

It comes from the bytes of a call, and not from its objects. So it is the same at nodes that run different code.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Final

import msgspec

from paxos.codec._canonical import canonical
from paxos.codec.caching import cached
from paxos.codec.classes import FIELDS_SET, describe, plain_name
from paxos.codec.errors import Malformed, Unknown
from paxos.codec.ordered_set import FrozenOrderedSet, OrderedSet
from paxos.codec.table import Table, read_layout
from paxos.machine.rules import rules_of

__all__ = ["fingerprint"]

_CACHED: Final = 256  # heads, and layouts
_LONGEST_CACHED: Final = 1 << 14  # bytes of one of them
_label: Final = msgspec.msgpack.encode

_Labels = tuple[bytes | None, ...]


class _Forms:
    """Makes the canonical forms of the calls of one class. ``tables`` know the classes of all its versions."""

    def __init__(self, tables: Sequence[Table]) -> None:
        self._tables = tables
        self._known_head = lru_cache(_CACHED)(self._head)
        self._known_layout = lru_cache(_CACHED)(self._layout)

    def of(self, call: bytes) -> bytes:
        """Raises Malformed."""
        start = call.find(b")") + 1
        name, labels = (self._known_head if start <= _LONGEST_CACHED else self._head)(call[:start])
        return canonical(call, start, name, labels, self._layout_of)

    def _layout_of(self, text: bytes) -> tuple[bytes, int | None, _Labels]:
        return (self._known_layout if len(text) <= _LONGEST_CACHED else self._layout)(text)

    @staticmethod
    def _head(head: bytes) -> tuple[bytes, _Labels]:
        name, _, names = head.decode("latin-1").removesuffix(")").partition("(")
        return _label(name), tuple(_label(each) for each in names.split(",") if each)

    def _layout(self, text: bytes) -> tuple[bytes, int | None, _Labels]:
        try:
            name, fields, names = read_layout(text)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise Malformed(f"a layout is not valid: {error}") from error
        # pydantic notes which fields the caller has named. A retry may name a field that the first call left at its default.
        labels = tuple(None if each == FIELDS_SET else _label(each) for each in (fields if names is None else names))
        equal = plain_name(OrderedSet) if name == plain_name(FrozenOrderedSet) else name
        return _label(equal), self._together(name), labels

    def _together(self, name: str) -> int | None:
        for table in self._tables:
            with contextlib.suppress(Unknown):  # an older version may have the class
                kind = table.class_named(name.encode())
                if (container := describe(kind).container) is None:
                    return None
                return 0 if issubclass(kind, OrderedDict) else container.keys
        return None  # this node applies no such call, but the key may have an outcome. Few classes are containers


@cached
def _forms_of(owner: type) -> _Forms:
    return _Forms([rules.commands.table for rules in rules_of(owner).chain])


def fingerprint(machine: int, owner: type | None, value: bytes) -> bytes:
    """Returns 16 bytes for a value of a state machine. ``owner`` is the class of its commands, or None if it takes bytes."""
    head = b"b%d " % machine
    if owner is not None:
        try:
            head, value = b"c%d " % machine, _forms_of(owner).of(value)
        except Malformed:
            head = b"m%d " % machine  # this node applies no such call
    digest = sha256(head)
    digest.update(value)
    return digest.digest()[:16]
