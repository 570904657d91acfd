"""Keeps an old caller from erasing a newer field (rule 85).

Such a caller reads an object without the field, and may send it back. The leader's class then gives the field its default.
An old leader has the opposite problem: it would keep a value that a new caller has reset.

A command often takes a form, and stores an object of another class. So a field counts by its name, in any class.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Hashable, Iterator, Set
from decimal import Decimal
from typing import Any, NamedTuple

from paxos.errors import VersionRefused
from paxos.typed.codec._shapes import ABSENT
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe
from paxos.typed.codec.errors import Malformed, Unstorable
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.codec.texts import parts_of
from paxos.typed.tables.row_codec import RowCodec, attributes_of

#: See ``LACKED.fields``.
Lacked = Set[str | tuple[type, str]]


class _Field(NamedTuple):
    """A field of one object in a row, or an item of a dict."""

    holder: object
    name: str
    value: Hashable
    """See :func:`_content`."""

    @property
    def title(self) -> str:
        return f"the key {self.name!r}" if type(self.holder) is dict else f"{type(self.holder).__name__}.{self.name}"


def refuse_reset(codec: RowCodec, lacked: Lacked, where: str, before: bytes, after: bytes) -> None:
    """Raises VersionRefused if a row loses a value of a ``lacked`` field, and gains an object with the default there.

    The places of the objects do not count, because the caller may have reordered them.
    """
    # A caller chooses the size of `lacked`, and this runs for each row. So nothing here walks through it.
    if kept := [f"{class_name}.{name}" for class_name, name in codec.unknown_in(before) if name in lacked]:
        raise VersionRefused(
            f"{where} has a value of {min(kept)}, and the caller has sent the default. The leader's class lacks "
            "that field. Deploy a release that has it"
        )
    at_caller = codec.fields_with_defaults & lacked
    if before == after or not at_caller:
        return
    try:
        old, new = _parts_in(codec.decode_row(before)), _parts_in(codec.decode_row(after))
        reset = [title for cls, name in at_caller for title in _reset_fields(codec, cls, name, old, new)]
    except (Malformed, Unstorable):
        raise VersionRefused(
            f"{where} has a value that neither the caller's class nor the leader's can hold. Use the release that wrote it"
        ) from None
    if reset:
        raise _refusal(where, min(reset))


def refuse_attribute_reset(
    codec: RowCodec, lacked: Lacked, owner: type, name: str, before: bytes, after: bytes
) -> None:
    """Like :func:`refuse_reset`, for an attribute of the state machine. It may itself have the name of a lacked field."""
    where = f"{owner.__name__}.{name}"
    refuse_reset(codec, lacked, where, before, after)
    for cls, field in codec.fields_with_defaults & lacked:
        is_changed = before != after and name in _matching_fields(owner, cls, field)
        defaults = {_default(codec, cls, field), _default(codec, owner, name)} if is_changed else set()
        if defaults and _content(codec, codec.decode_row(after)) in defaults:
            raise _refusal(owner.__name__, where)


def _refusal(where: str, field: str) -> VersionRefused:
    return VersionRefused(
        f"{where} would lose a value of {field}, because the caller's class lacks that field. Give the caller a release that "
        "has it"
    )


def _reset_fields(codec: RowCodec, cls: type, name: str, old: list[object], new: list[object]) -> Iterator[str]:
    """Yields the fields that a call has reset, if its object of ``cls`` has lacked ``name``."""
    before, after = _fields_like(codec, cls, name, old), _fields_like(codec, cls, name, new)
    lost = Counter((each.title, each.value) for each in before) - Counter((each.title, each.value) for each in after)
    if not lost:
        return

    def holders(fields: list[_Field], value: Hashable) -> Counter[bytes]:
        return Counter(codec.encode_row(each.holder) for each in fields if each.value == value)

    # The command may store the default of the form, or leave the field to the default of the stored class.
    places = {(cls, name), *((type(each.holder), each.name) for each in after)}
    defaults = {_default(codec, *each) for each in places}
    defaults |= {frozenset(each) for each in defaults if isinstance(each, tuple)}  # a list may be stored as a set
    for default in defaults:
        if holders(after, default) - holders(before, default):
            meant = _default(codec, cls, name) if default is ABSENT else default  # model_dump() may leave a default out
            yield from (title for title, value in lost if value not in (meant, ABSENT))


def _fields_like(codec: RowCodec, cls: type, name: str, parts: list[object]) -> list[_Field]:
    found = []
    for part in parts:
        if isinstance(part, dict):  # a TypedDict, or the result of model_dump()
            keys = [key for key in {name, stored_name(cls, name)} if dict.__contains__(part, key)]
            found += [_Field(part, key, _content(codec, dict.__getitem__(part, key))) for key in keys]
            if not keys and not dict.keys(part).isdisjoint(describe(cls).fields):
                found.append(_Field(part, name, ABSENT))
        fields = [each for each in _matching_fields(type(part), cls, name) if hasattr(part, each)]
        found += [_Field(part, each, _content(codec, getattr(part, each))) for each in fields]
    return found


@cached
def _matching_fields(holder: type, cls: type, name: str) -> list[str]:
    """Returns the fields of ``holder`` that share their stored name, or their name in the code, with a field of ``cls``."""
    return [
        each for each in attributes_of(holder) if each == name or stored_name(holder, each) == stored_name(cls, name)
    ]


def _default(codec: RowCodec, cls: type, name: str) -> Hashable:
    make = None if cls is dict else describe(cls).defaults.get(name)
    try:
        return ABSENT if make is None else _content(codec, make())
    except Unstorable:  # a marker, which no row can have
        return ABSENT


def _content(codec: RowCodec, value: Any) -> Hashable:
    """Identifies a value, whatever a validator has made of its type: 0 may become 0.0, and a tuple a list."""
    if type(value) in (list, tuple, set, frozenset, deque):
        items = [_item_content(codec, each) for each in value]
        return frozenset(items) if items and isinstance(value, set | frozenset) else tuple(items)
    return _item_content(codec, value)


def _item_content(codec: RowCodec, value: Any) -> Hashable:
    if isinstance(value, enum.Enum) and type(value.value) in (int, str):
        value = value.value
    if type(value) in (bool, int, float, Decimal):
        number = Decimal(repr(value) if type(value) is float else value)
        return number if number.is_finite() else str(number)
    return codec.encode_row(value)


def _parts_in(row: object) -> list[object]:
    """Returns the objects and containers in a row, at any depth."""
    found, waiting, seen = [], [row], {id(row)}
    for value in waiting:  # the list grows
        parts = [] if isinstance(value, enum.Enum) else [part for _, part in parts_of(value)]
        if parts:
            found.append(value)
        for part in parts:
            if id(part) not in seen:
                seen.add(id(part))
                waiting.append(part)
    return found
