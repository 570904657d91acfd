"""Stores a sentinel, such as ``UNSET = sentinel("UNSET")``, as the only member of an enum with its name.

So schemas, rows, calls and exports need no rules for sentinels, and a release that lacks one treats it as an unknown member.
"""

import enum
import re
from typing import Any, Final

from paxos.typed.codec.caching import cached

#: The name of the member that stands for a sentinel.
SENTINEL_MEMBER: Final = "SENTINEL"
_SENTINEL: Final = "__paxos_sentinel__"


def is_sentinel_class(cls: type) -> bool:
    """Before Python 3.15, the class comes from typing_extensions."""
    return cls.__name__ == "sentinel" and cls.__module__ in ("builtins", "typing_extensions")


def is_sentinel(value: object) -> bool:
    return is_sentinel_class(type(value))


@cached
def _member_for(sentinel: Any) -> Any:
    # The texts of types give a meaning to the other characters of ASCII.
    name = re.sub(r"[^0-9A-Za-z\x80-\U0010ffff]", "_", sentinel.__name__)
    cls: Any = enum.Enum(name, {SENTINEL_MEMBER: 0}, module=sentinel.__module__)  # type: ignore[misc]
    setattr(cls, _SENTINEL, sentinel)
    return cls(0)


def as_member(value: Any) -> Any:
    """Returns the member that stands for a sentinel, and any other value unchanged."""
    return _member_for(value) if is_sentinel(value) else value


def from_member(member: object) -> Any:
    """Undoes :func:`as_member`."""
    return vars(type(member)).get(_SENTINEL, member)
