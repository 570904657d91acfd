"""The names under which classes, fields and members are stored, and the names that a class has retired (rule 85)."""

import enum
import re
from collections.abc import Callable, Collection, Mapping
from typing import Final

from paxos.typed.codec.classes import STORED_FIELDS, STORED_NAME, type_name
from paxos.typed.codec.hints import is_typed_dict

_RETIRED: Final = "__paxos_retired__"
#: A name has no control characters and no surrogates. ``str.isprintable`` would depend on the Unicode tables of the Python.
_NAME: Final = re.compile(r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]+")


def stored_as[C: type](name: str | None = None, /, **fields: str) -> Callable[[C], C]:
    """A class decorator for a rename: the code uses the new names, and the data keep the original ones.

    >>> from dataclasses import dataclass
    >>> @stored_as("Purchase", buyer="customer")
    ... @dataclass
    ... class Order:
    ...     buyer: str

    Rows, arguments, results and events have the stored names. So a rename touches no row, and callers of both releases work with
    nodes of both. Keep the decorator for as long as the names differ. A subclass inherits the names of the fields.

    :param name: the stored name of the class itself, without its module.
    :param fields: the stored name of each renamed field, enum member, attribute or table, as ``present_name="first_name"``.
    :raises TypeError: a name is no text, or the class is a ``TypedDict`` or an exception and has ``fields``. The first use of
        the class raises it if a field does not exist, or if two fields have one stored name.
    """
    names = [*fields.values()] if name is None else [name, *fields.values()]
    _check_texts(names, '@paxos.stored_as("FirstName") or @paxos.stored_as(present_name="first_name")')

    def mark(cls: C) -> C:
        if fields and (is_typed_dict(cls) or issubclass(cls, BaseException)):
            raise TypeError(
                f"{cls.__name__}.{min(fields)} cannot have a stored name, because the keys of a TypedDict and the attributes "
                "of an exception are plain data. Keep the first name, or add the new name beside it"
            )
        if name is not None:
            setattr(cls, STORED_NAME, name)
            type_name.cache_clear()  # type: ignore[attr-defined]
        setattr(cls, STORED_FIELDS, vars(cls).get(STORED_FIELDS, {}) | fields)
        return cls

    return mark


def retired[C: type](*names: str) -> Callable[[C], C]:
    """A class decorator for a removal: it names the fields, attributes or tables that the class no longer has.

    >>> from dataclasses import dataclass
    >>> @retired("note", "price")
    ... @dataclass
    ... class Order:
    ...     cents: int

    The values stay stored, and a rollback finds them again. Keep the decorator in all later releases, so that no new field gets
    these values by chance. A subclass inherits the names.

    :param names: the stored names. They differ from the last names in the code only after :func:`stored_as`.
    :raises TypeError: a name is no text. The first use of the class raises it if the class still has one of the names.
    """
    _check_texts(names, '@paxos.retired("name", "other_name")')

    def mark(cls: C) -> C:
        setattr(cls, _RETIRED, (*vars(cls).get(_RETIRED, ()), *names))
        return cls

    return mark


def _check_texts(names: Collection[object], usage: str) -> None:
    if not names or not all(type(each) is str and _NAME.fullmatch(each) for each in names):
        raise TypeError(f"the decorator takes names as texts, but has got {[*names]!r:.100}. Write {usage}")


def renames_of(cls: type) -> Mapping[str, str]:
    """Returns the stored name of each field or member that has another name in the code."""
    return {name: stored for base in cls.__mro__[::-1] for name, stored in vars(base).get(STORED_FIELDS, {}).items()}


def stored_name(cls: type, name: str) -> str:
    """Returns the stored name of a field, a member, an attribute or a table."""
    return renames_of(cls).get(name, name) if hasattr(cls, STORED_FIELDS) else name


def retired_of(cls: type) -> frozenset[str]:
    """Returns the stored names that a class and its bases have retired."""
    return frozenset(name for base in cls.__mro__ for name in vars(base).get(_RETIRED, ()))


def members_of(cls: type[enum.Enum]) -> list[str]:
    """Returns the names of the members of an enum in the code, without aliases."""
    return [name for name, each in cls.__members__.items() if each._name_ == name]


def check_stored_names(cls: type, names: Collection[str]) -> None:
    """Raises TypeError if the decorators of a class do not fit the ``names`` of its fields or members."""
    title, taken = cls.__name__, dict[str, str]()
    for name, stored in renames_of(cls).items():
        if name not in names:
            raise TypeError(
                f'{title} has @paxos.stored_as({name}="{stored}"), but no {name}. The name in the code stands on the left. If '
                f'you have removed it, write @paxos.retired("{stored}") instead'
            )
    for name in names:
        stored = stored_name(cls, name)
        if (other := taken.setdefault(stored, name)) != name:
            raise TypeError(
                f'{title}.{other} and {title}.{name} are both stored as "{stored}". Give the newer one another stored name '
                "with @paxos.stored_as"
            )
        if stored in retired_of(cls):
            raise TypeError(
                f'{title}.{name} is stored as "{stored}", which the class has retired. To get the old values back, remove '
                f'that name from @paxos.retired. To begin without them, write @paxos.stored_as({name}="{stored}_2")'
            )
