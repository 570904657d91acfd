"""Enums within the keys of a table. A key holds the name of its member, so values and order may change in a release."""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from paxos.machine.codec.class_codec import ClassCodec
from paxos.machine.codec.classes import name_of_member, type_name
from paxos.machine.codec.errors import Unknown
from paxos.machine.codec.texts import brief


@dataclass(slots=True)
class KeyEnum:
    """The key type of the enum ``name``. In a key type from a checkpoint, each member is None."""

    name: str
    by_name: dict[str, Any] = field(compare=False)
    #: Whether it learns the members of any enum with this name. A conversion mixes those of two releases.
    is_open: bool = field(default=False, compare=False)

    def name_of(self, key: object) -> str:
        if isinstance(key, enum.Enum) and type(name := name_of_member(key)) is str:
            if self.is_open and type_name(type(key)) == self.name:
                self.by_name.setdefault(name, key)
                return name
            if self.by_name.get(name) is key:
                return name
        raise TypeError(f"{brief(key)} is not a member of {self.name}")

    def read_by(self, classes: ClassCodec) -> KeyEnum:
        """Returns an open key type, with the members that these names have for a reader."""
        found = {}
        for name in self.by_name:
            with contextlib.suppress(Unknown):  # this matters only if a key has the name, and then decoding fails
                found[name] = classes.member_named(self.name.encode(), name.encode())
        return KeyEnum(self.name, found, is_open=True)


def with_enums(key_type: Any, change: Callable[[KeyEnum], object]) -> Any:
    """Returns a key type in which ``change`` has replaced each enum."""
    if isinstance(key_type, list):
        return [with_enums(each, change) for each in key_type]
    return change(key_type) if isinstance(key_type, KeyEnum) else key_type


def keeps_keys(old: Any, new: Any) -> bool:
    """Whether each key of one key type has the same bytes in another. A member may have gone, or have become an alias."""
    if old == new and isinstance(old, KeyEnum):
        return all(name in new.by_name and name_of_member(new.by_name[name]) == name for name in old.by_name)
    return old == new and (isinstance(old, int) or all(map(keeps_keys, old, new)))
