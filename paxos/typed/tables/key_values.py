"""Turns the fields of a row that was read without any class into the parts of a key (rule 79).

A row has only the name of a member, and no order of the items of a named tuple. But a StrEnum in a ``str`` field sorts by its
value. So a state records a *key value* for each such name. It is the code of a key type, followed by a key.

A *member* is one of an enum. Without its class, an object or a member is decoded as a *stand-in*, which has only the stored
names.
"""

import contextlib
import enum
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, Final

from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import name_of_member, tuple_fields, type_name
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE, decode_key, encode_key
from paxos.typed.tables.enum_keys import KeyEnum

_CLASSES: Final = {code: cls for cls, code in CODES.items()}
_NAMES: Final = [CODES[str], DOTS]  # the key type for the order of a named tuple


class OtherType(TypeError):
    """A value does not have the type that the class of an index has annotated."""


def key_values_of(classes: Iterable[type]) -> dict[str, bytes]:
    """Returns the key values of some classes, by the names of their stand-ins."""
    found = {}
    for cls in classes:
        name, codes = type_name(cls), [CODES[base] for base in cls.__mro__ if base in CODES]
        if items := tuple_fields(cls):
            found[name] = bytes([DOTS]) + encode_key(_NAMES, tuple(stored_name(cls, each) for each in items))
        elif codes and issubclass(cls, enum.Flag):
            found[name] = bytes(codes[:1])  # a row has the bits
        elif codes and issubclass(cls, enum.Enum):
            for member in cls:
                with contextlib.suppress(TypeError, ValueError):  # such as NaN, which no index can have
                    found[f"{name}.{name_of_member(member)}"] = bytes(codes[:1]) + encode_key(codes[0], member)
    return dict(sorted(found.items()))


def may_hold(key_type: Any, key_value: bytes) -> bool:
    """Whether a key value can matter for a key type."""
    if not isinstance(key_type, list):
        return bool(key_type == key_value[0])
    if key_type[-1] != OR_NONE and key_value[0] == DOTS:
        return True
    return any(may_hold(each, key_value) for each in key_type)


def key_part(key_type: Any, value: Any, key_values: Mapping[str, bytes]) -> object:
    """Returns a value without stand-ins. A member of the key type's enum becomes its name. Raises TypeError or ValueError."""
    if isinstance(key_type, int):
        return _scalar(key_type, value, key_values)
    if isinstance(key_type, KeyEnum):
        if not isinstance(value, enum.Enum) or _enum_of(value) != key_type.name:
            raise _other_type(value, key_type.name)
        return value.value.decode()
    if key_type[-1] == OR_NONE:
        return None if value is None else key_part(key_type[0], value, key_values)
    if (order := key_values.get(stands_for(value), b"")).startswith(bytes([DOTS])):
        value = tuple(vars(value).get(name) for name in decode_key(_NAMES, order[1:]))
    if not isinstance(value, tuple):
        raise _other_type(value, "tuple")
    parts = [key_type[0]] * len(value) if key_type[-1] == DOTS else key_type
    if len(parts) != len(value):
        raise OtherType(f"the tuple has the length {len(value)}")
    return tuple(key_part(part, item, key_values) for part, item in zip(parts, value, strict=True))


def _scalar(code: int, value: object, key_values: Mapping[str, bytes]) -> object:
    cls = _CLASSES[code]
    if isinstance(value, cls) or (isinstance(value, int) and cls in (float, Decimal)):
        return value
    if isinstance(value, enum.Enum) and (known := key_values.get(stands_for(value)) or key_values.get(_enum_of(value))):
        if known[0] != code:  # a `float` allows an IntEnum, so the class may be able to read this row
            raise TypeError(f"{stands_for(value)} is no {cls.__name__}")
        return decode_key(code, known[1:]) if stands_for(value) in key_values else int(value.value, 16)
    raise _other_type(value, cls.__name__)


def _enum_of(member: enum.Enum) -> str:
    return stands_for(member).removesuffix(f".{member.value.decode()}")


def _other_type(value: object, wanted: str) -> OtherType:
    return OtherType(f"{stands_for(value) or type(value).__name__} stands in the place of {wanted}")
