"""Refuses a write by which a caller with an older release would erase a field that it does not know (rule 85).

    the stored row                 Order(id=1, note="fragile")
    an old caller reads it         Order(id=1)                     its class has no `note`
    and sends it back              Order(id=1, note="")            the leader's class fills in the default
    the command stores that        refused: the note would be lost

The leader collects the *lacked* fields while it decodes the arguments of a call: those that the caller's class does not have.
old_callers.py adds those that a dict or an omitted parameter may stand for. If there are any, _transaction.pyx passes each row
and each attribute that the call changes to this module, before it commits.

The library cannot trace a value through the user's command. So it compares the row before and after, and refuses the call if
the row loses a value of a lacked field and also gains an object that may have the default there. A command often copies its
argument into an object of another class, so a field counts by its name, in any class. In doubt, the call is refused.

An old leader has the opposite problem. A new caller resets a field that the leader's class lacks, and the leader would keep the
stored value (hidden_values.py). That call is refused, too.
"""

import enum
from collections import Counter
from collections.abc import Iterator, Set
from decimal import Decimal
from typing import Any, Final, NamedTuple

from paxos.errors import VersionRefused
from paxos.typed.codec._shapes import ABSENT
from paxos.typed.codec.caching import cached
from paxos.typed.codec.call_codec import HAS_OMITTED, LACKED
from paxos.typed.codec.classes import FIELDS_SET, describe
from paxos.typed.codec.containers import DICTS
from paxos.typed.codec.errors import Malformed, Unstorable
from paxos.typed.codec.hints import is_typed_dict
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.codec.texts import parts_of
from paxos.typed.tables.row_codec import RowCodec, attributes_of


class Omitted(NamedTuple):
    """A field that the caller lacks, with its name in the code, and the value that the command gets in its place."""

    cls: type
    name: str
    filled: object


#: The fields that only one side of a call knows; see ``LACKED.fields``. A class with a name in the code is a field that the
#: caller lacks. A stored name alone is a field that the leader lacks, and for which the caller has sent its default.
Lacked = Set[str | tuple[type, str]]
#: A comparison encodes a row at most so many times. Objects that refer to each other would otherwise take quadratic time.
_MOST_ROW_COPIES: Final = 32
#: A row leaves out its defaults, which may be longer than the row.
_SPARE_BYTES: Final = 1 << 20
_PLAIN_CONTAINERS: Final = (list, tuple, set, frozenset, *DICTS)
_NUMBERS: Final = bool, int, float, Decimal


class _Field(NamedTuple):
    """A field of one object in a row, or an item of a dict."""

    holder: object
    name: str
    value: object

    @property
    def title(self) -> str:
        return f"the key {self.name!r}" if type(self.holder) is dict else f"{type(self.holder).__name__}.{self.name}"


def refuse_reset(codec: RowCodec, lacked: Lacked, where: str, before: bytes, after: bytes) -> None:
    """Raises VersionRefused if a row loses a value of a ``lacked`` field, and gains an object with the default there.

    The places of the objects do not count, because the caller may have reordered them.
    """
    if kept := [f"{class_name}.{name}" for class_name, name in codec.unknown_in(before) if name in lacked]:
        raise VersionRefused(
            f"{where} has a value of {min(kept)}, and the caller has sent the default. The leader's class lacks "
            "that field. Deploy a release that has it"
        )
    if before == after or not (omitted := _lacked_by_caller(codec, lacked)):
        return
    try:
        old, new = parts_in(_decoded(codec, before)), parts_in(_decoded(codec, after))
        comparison = _Comparison(codec, where, len(before) + len(after))
        reset = [title for each in omitted for title in comparison.reset_fields(each, old, new)]
    except Malformed, Unstorable:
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
    for each in _lacked_by_caller(codec, lacked):
        if before != after and name in _matching_fields(owner, each.cls, each.name):
            old, new = _decoded(codec, before), _decoded(codec, after)
            is_reset = _may_come_from(new, each.filled) or _may_come_from(new, default_of(owner, name))
            if is_reset and _identity(codec, old) not in (_identity(codec, new), _default_identity(codec, each.filled)):
                raise _refusal(owner.__name__, where)


def _lacked_by_caller(codec: RowCodec, lacked: Lacked) -> list[Omitted]:
    """A caller chooses the size of ``lacked``, and this runs for each row. So nothing here walks through it."""
    in_objects = [Omitted(cls, name, default_of(cls, name)) for cls, name in codec.fields_with_defaults & lacked]
    return in_objects + LACKED.omitted if HAS_OMITTED in lacked else in_objects


def _refusal(where: str, field: str) -> VersionRefused:
    return VersionRefused(
        f"{where} would lose a value of {field}, because the caller's class lacks that field. Give the caller a release that "
        "has it"
    )


class _Comparison:
    """Compares two versions of a row, which together have ``size`` bytes."""

    def __init__(self, codec: RowCodec, where: str, size: int) -> None:
        self._codec, self._where, self._size = codec, where, size
        self._bytes_left = 0

    def reset_fields(self, field: Omitted, old: list[object], new: list[object]) -> Iterator[str]:
        """Yields the titles of the fields that a call has reset, whose caller lacks ``field``.

        ``old`` and ``new`` have the objects in the row before and after the call.
        """
        before, after = _fields_like(field.cls, field.name, old), _fields_like(field.cls, field.name, new)
        harmless = {ABSENT, _default_identity(self._codec, field.filled)}
        self._bytes_left = _MOST_ROW_COPIES * self._size + _SPARE_BYTES
        removed = self._count_values(before) - self._count_values(after)
        lost = [(title, value) for title, value in removed if value not in harmless]
        if not lost:
            return
        # Each object after the call uses up one equal object from before it. An object that finds none is new or changed.
        unmatched = Counter(self._identity(each.holder) for each in before)
        gained = set()
        for each in after:
            holder = self._identity(each.holder)
            unmatched[holder] -= 1
            is_new = unmatched[holder] < 0
            # The command may store the default of the argument, or leave the field to the default of the stored class.
            defaults = field.filled, default_of(type(each.holder), each.name)
            may_be_default = any(_may_come_from(each.value, default) for default in defaults)
            if is_new and (may_be_default or _has_validator(type(each.holder), each.name)):
                gained.add(self._identity(each.value))
        yield from (title for title, value in lost if any(each != value for each in gained))

    def _count_values(self, fields: list[_Field]) -> Counter[tuple[str, object]]:
        return Counter((each.title, self._identity(each.value)) for each in fields)

    def _identity(self, value: object) -> object:
        """Like :func:`_identity`, but raises VersionRefused when the comparison has encoded too many bytes."""
        found = _identity(self._codec, value)
        if isinstance(found, bytes):
            self._bytes_left -= len(found)
        if self._bytes_left < 0:
            raise VersionRefused(
                f"{self._where} has too many linked objects to show that an old caller erases no field. Give the caller the "
                "release of the nodes"
            )
        return found


def _decoded(codec: RowCodec, data: bytes) -> object:
    """Decodes a row for a comparison.

    It clears each pydantic model's set of explicitly given fields. A round trip through model_dump() changes that set, although
    the values stay the same.
    """
    objects: list[object] = []
    row = codec.decode_row(data, objects)
    for each in objects:
        if hasattr(type(each), FIELDS_SET):
            object.__setattr__(each, FIELDS_SET, set())
    return row


@cached
def _has_validator(cls: Any, name: str) -> bool:
    """Whether a pydantic model may turn even a plain default into another value."""
    if not hasattr(cls, FIELDS_SET) or name not in cls.model_fields:
        return False
    decorators = cls.__pydantic_decorators__
    validated = {field for each in decorators.field_validators.values() for field in each.info.fields}
    return bool(cls.model_fields[name].metadata or decorators.model_validators or validated & {name, "*"})


def _identity(codec: RowCodec, value: Any) -> object:
    """Returns a key that is equal for equal values."""
    if value is ABSENT or (type(value) in _NUMBERS and Decimal(value).is_finite()):
        return value
    return codec.encode_row(value)


def _default_identity(codec: RowCodec, default: object) -> object:
    try:
        return _identity(codec, _decoded(codec, codec.encode_row(default)))
    except Unstorable:  # a marker, which no row can have
        return ABSENT


def _may_come_from(value: Any, default: Any) -> bool:
    """Whether a value may stem from this default. A validator may have converted it, so the answer is True in doubt."""
    if default is None or default is ABSENT:
        return value is default
    if type(default) in _PLAIN_CONTAINERS and not default:
        return not (type(value) in _PLAIN_CONTAINERS and value)
    if type(value) is type(default) and (type(value) in (bool, int, float, str, bytes) or isinstance(value, enum.Enum)):
        return bool(value == default) or repr(value) == repr(default) == "nan"
    return True


def _fields_like(cls: type, name: str, parts: list[object]) -> list[_Field]:
    """Returns each field or dict item in ``parts`` that has the name of the field ``name`` of ``cls``."""
    found, siblings = [], cls.__annotations__ if is_typed_dict(cls) else describe(cls).fields
    for part in parts:
        if isinstance(part, dict):  # a TypedDict, or the result of model_dump(), which may leave a default out
            keys = [key for key in {name, stored_name(cls, name)} if dict.__contains__(part, key)]
            found += [_Field(part, key, dict.__getitem__(part, key)) for key in keys]
            if not keys and not dict.keys(part).isdisjoint(siblings):
                found.append(_Field(part, name, ABSENT))
        found += [_Field(part, each, getattr(part, each, ABSENT)) for each in _matching_fields(type(part), cls, name)]
    return found


@cached
def _matching_fields(holder: type, cls: type, name: str) -> list[str]:
    """Returns the fields of ``holder`` that share their stored name, or their name in the code, with a field of ``cls``."""
    return [
        each for each in attributes_of(holder) if each == name or stored_name(holder, each) == stored_name(cls, name)
    ]


def default_of(cls: type, name: str) -> object:
    """Returns the default of a field, or ABSENT."""
    make = None if cls is dict or is_typed_dict(cls) else describe(cls).defaults.get(name)
    return ABSENT if make is None else make()


def parts_in(row: object) -> list[object]:
    """Returns the objects and containers in a row, at any depth."""
    found = []
    waiting = [row]
    seen = {id(row)}
    for value in waiting:  # the list grows
        parts = [] if isinstance(value, enum.Enum) else [part for _, part in parts_of(value)]
        if parts or isinstance(value, DICTS):
            found.append(value)
        for part in parts:
            if id(part) not in seen:
                seen.add(id(part))
                waiting.append(part)
    return found
