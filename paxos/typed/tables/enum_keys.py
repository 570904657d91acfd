"""Enums within the keys of a table. A key holds the name of its member, so values and order may change in a release."""

import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from paxos.typed.codec.classes import name_of_member, type_name
from paxos.typed.codec.texts import brief
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE


@dataclass(slots=True)
class KeyEnum:
    """The key type of the enum ``name``. In a key type from a checkpoint, each member is None."""

    name: str
    by_name: dict[str, Any] = field(compare=False, repr=False)
    ranks: dict[str, int] = field(compare=False, default_factory=dict)
    """The place of each name, if Python sorts the members otherwise than by their names."""

    @staticmethod
    def of(cls: type[enum.Enum]) -> KeyEnum:
        by_name: dict[str, Any] = {name_of_member(each): each for each in cls}
        names = sorted(by_name)
        try:
            ranked = sorted(names, key=by_name.__getitem__)
        except TypeError:  # a plain enum has no order
            ranked = names
        return KeyEnum(type_name(cls), by_name, {} if ranked == names else {name: at for at, name in enumerate(ranked)})

    def name_of(self, key: object) -> str:
        if isinstance(key, enum.Enum) and self.by_name.get(name := name_of_member(key)) is key:
            return name
        raise TypeError(f"{brief(key)} is not a member of {self.name}")

    def with_texts(self) -> KeyEnum:
        """Returns a key type that reads each member as a text, so that it needs no class."""
        return KeyEnum(self.name, {name: f"{self.name}.{name}" for name in self.by_name})


def with_enums(key_type: Any, change: Callable[[KeyEnum], object]) -> Any:
    """Returns a key type in which ``change`` has replaced each enum."""
    if isinstance(key_type, list):
        return [with_enums(each, change) for each in key_type]
    return change(key_type) if isinstance(key_type, KeyEnum) else key_type


def with_members(stored: Any, own: Any) -> Any:
    """Returns a stored key type that also has the members of an equal one."""
    if stored != own or isinstance(stored, int):
        return stored
    if isinstance(stored, KeyEnum):
        return KeyEnum(stored.name, stored.by_name | own.by_name)
    return [*map(with_members, stored, own, strict=False)]


def keeps_keys(old: Any, new: Any) -> bool:
    """Whether each key of one key type has the same bytes in another. A member may have gone, or have become an alias."""
    if old == new and isinstance(old, KeyEnum):
        return all(name in new.by_name for name in old.by_name)
    return old == new and (isinstance(old, int) or all(map(keeps_keys, old, new, strict=False)))


def written_key_type(key_type: Any) -> Any:
    """Returns a key type as a layout has it."""
    return with_enums(key_type, lambda each: {"enum": each.name, "members": sorted(each.by_name)})


def read_key_type(written: object) -> Any:
    """Reverses :func:`written_key_type`. Compiled code trusts a key type, and uses its numbers as indexes."""
    match written:
        case [inner, int(mark)] if mark in (DOTS, OR_NONE):
            return [read_key_type(inner), mark]
        case [*parts] if parts:
            return [*map(read_key_type, parts)]
        case {"enum": str(name), "members": [*names]} if all(type(each) is str for each in names):
            return KeyEnum(name, dict.fromkeys(names))
    if type(written) is not int or written not in CODES.values():
        raise ValueError("a table has an unknown type of keys")
    return written
