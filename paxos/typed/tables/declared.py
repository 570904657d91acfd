"""Refuses a class if a transaction could not undo every change of its state (rule 77).

The state may have only tables and immutable attributes. This module checks the annotations for that, words the advice for each
mistake, and derives the key types of the tables and indexes. A *key type* says how keys are encoded; see _keys.pyx.
"""

import collections.abc as abc
import contextlib
import dataclasses
import enum
import inspect
import itertools
import logging
import random
import re
import struct
import typing
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from types import GenericAlias
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from paxos.machine.inspection import of_library
from paxos.machine.statemachine import StateMachine
from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.annotations import Annotations, AnnotationSite, class_of_values
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import (
    IMMUTABLE_BASES,
    MISPLACED_TABLE,
    TABLE,
    class_constants,
    describe,
    is_foreign,
    is_immutable,
    is_table,
    is_value,
    object_annotations,
    own_classes,
)
from paxos.typed.codec.containers import FROZEN_DICTS
from paxos.typed.codec.errors import IN_THE_BODY, Unstorable
from paxos.typed.codec.hints import alias_value, annotations_of, choices_of, is_alias, is_type, is_typed_dict
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE
from paxos.typed.tables.enum_keys import KeyEnum
from paxos.typed.tables.index import Index, IndexSpec, declared_indexes, expiries_of

_OWN_STORAGE: Final = "snapshot", "restore", "open_files", "last_applied"
#: Attributes that configure a state machine. They are not part of the state.
SETTINGS: Final = frozenset({"own_thread", "commands_of", "emits"})
#: Attributes that abc, namedtuple and pydantic put into classes.
_OF_LIBRARIES: Final = frozenset(
    {"_abc_impl", "_field_defaults", "model_config", "model_fields", "model_computed_fields"}
)
_MUTABLE: Final = abc.Mapping, abc.MutableSequence, abc.MutableSet, random.Random
#: The objects of these modules belong to one process.
_OF_THE_PROCESS: Final = "logging", "threading", "_thread", "socket", "sqlite3", "_io"
_NO_UNDO: Final = "can change in place, so a command that raises could not be undone"


def _bare(hint: Any) -> Any:
    """Returns an annotation without the qualifiers that say nothing about its class."""
    if get_origin(hint) in (Annotated, Final):
        return _bare(get_args(hint)[0])
    if is_alias(hint):
        return _bare(alias_value(hint))
    return _bare(hint.__supertype__) if isinstance(hint, typing.NewType) else hint


def text_of(hint: Any) -> str:
    """Returns an annotation as its author might write it."""
    text = hint.__name__ if isinstance(hint, type) else str(hint)
    return re.sub(r"[\w<>]+\.(?=[\w<])|~", "", text).replace("NoneType", "None")


def key_hint(table: Any) -> Any:
    """Returns the ``K`` of an annotation ``Table[K, V]``."""
    parts = get_args(_bare(table))
    return parts[0] if len(parts) == 2 else Any


def row_hint(table: Any) -> Any:
    """Returns the ``V`` of an annotation ``Table[K, V]``."""
    return get_args(_bare(table))[1]


def key_type(hint: Any) -> Any:
    """Returns the key type for an annotation, or None if a table cannot have such keys."""
    choices = _key_choices(hint)
    found = [_plain_key_type(each) for each in choices if each is not type(None)]
    if not found or None in found or any(each != found[0] for each in found):
        return None
    return [found[0], OR_NONE] if type(None) in choices else found[0]


def _key_choices(hint: Any) -> list[Any]:
    if get_origin(hint := _bare(hint)) is Literal:
        return [*map(type, get_args(hint))]
    choices = choices_of(hint)
    return [each for choice in choices for each in _key_choices(choice)] if len(choices) > 1 else [hint]


def _plain_key_type(hint: Any) -> Any:
    if get_origin(hint) is tuple:
        parts = [DOTS if each is ... else key_type(each) for each in get_args(hint)]
        return parts if parts and None not in parts else None
    if isinstance(hint, type) and issubclass(hint, enum.Enum) and not issubclass(hint, enum.Flag) and len(hint):
        return KeyEnum.of(hint)
    return CODES.get(class_of_values(hint)) if isinstance(hint, type) else None


def table_shape(annotations: Annotations, hint: Any, site: AnnotationSite) -> Shape:
    """Like :meth:`Annotations.shape`, but for an attribute that is a table."""
    return Shape(f"{TABLE}[{', '.join(annotations.shape(each, site).text for each in get_args(_bare(hint)))}]")


def check_state(owner: type) -> None:
    """Raises TypeError if a class has another state than tables and immutable attributes, or a mistake in them."""
    mistake = None
    # A forward reference may not resolve yet. The first use of the class checks again, and reports any that remain.
    with contextlib.suppress(TypeError):
        mistake = next(_mistakes_in(owner), None)
    if mistake is not None:
        raise TypeError(mistake)


def _mistakes_in(owner: type) -> Iterator[str]:
    for base in [each for each in owner.__mro__ if not of_library(each)]:
        for name in [each for each in _OWN_STORAGE if each in vars(base)]:
            yield (
                f"{base.__name__} defines {name}(), but the library stores the state of a paxos.Replicated. Remove or rename "
                "it. To store a state yourself, derive the class from paxos.StateMachine; see `paxos help bytes`"
            )
        if vars(base).get("__slots__"):
            yield f"{owner.__name__} must be an ordinary class: no pydantic model, and no class with slots"
    yield from _mistakes_of_indexes(owner)
    hints = object_annotations(owner)
    for name in [each for each in hints if each not in SETTINGS]:
        yield from _mistakes_of_attribute(owner, name, hints[name])
    for base, name in class_attributes(owner):
        cls = type(value := vars(base)[name])
        is_field = cls.__module__.partition(".")[0] in ("dataclasses", "attr")  # its decorator has not run yet
        if not (is_field or is_constant(value)):
            yield (
                f"{base.__name__}.{name} is a {cls.__name__}, which {_NO_UNDO}. {_instead(owner, name, cls)}. If no command "
                f"changes it, write `{name}: ClassVar = ...`"
            )


def class_attributes(cls: type) -> Iterator[tuple[type, str]]:
    """Yields the data in the bodies of a class and its bases, except for class constants and settings."""
    if issubclass(cls, enum.Enum) or is_foreign(cls):
        return
    excluded = class_constants(cls) | _OF_LIBRARIES | (SETTINGS if issubclass(cls, StateMachine) else frozenset())
    for base in own_classes(cls):
        for name, value in vars(base).items():
            is_code = callable(value) or hasattr(type(value), "__get__")
            if not is_code and name not in excluded and not (name.startswith("__") and name.endswith("__")):
                yield base, name


def is_constant(value: object) -> bool:
    """Whether a value may stand in the body of a class, where all objects share it."""
    return is_type(value) or is_immutable(value)


def _mistakes_of_attribute(owner: type, name: str, hint: Any) -> Iterator[str]:
    where = f"{owner.__name__}.{name}"
    if is_table(hint):
        if key_type(key_hint(hint)) is None:
            yield (
                f"{where} cannot have the keys `{text_of(key_hint(hint))}`. Write `paxos.Table[KEY, ROW]`, where KEY is one of "
                f"{', '.join(each.__name__ for each in CODES)}, an enum with members, `KEY | None`, or a tuple such as "
                "tuple[str, int]. For a Flag, use int, and give its `.value`"
            )
        if _names_table(get_args(_bare(hint))):
            yield f"a row of {where} {MISPLACED_TABLE}"
        if isinstance(getattr(owner, name, None), Mapping):
            yield f"{where} is a table, which begins empty. Remove its value, and add any first rows in __init__"
        if (field := _dataclass_field(owner, name)) and field.init:
            yield f"{where} is a table, which __init__ cannot take. Write `{name}: paxos.{text_of(hint)} = field(init=False)`"
    elif _names_table(get_args(hint)):
        yield f"{where} {MISPLACED_TABLE}"
    elif _is_mutable(_with_default(hint, getattr(owner, name, None)), []):
        yield f"{where} is `{text_of(hint)}`, which {_NO_UNDO}. {_instead(owner, name, hint)}"


def _dataclass_field(owner: type, name: str) -> dataclasses.Field[Any] | None:
    found = vars(owner).get(name)  # until the decorator has run
    return found if isinstance(found, dataclasses.Field) else getattr(owner, "__dataclass_fields__", {}).get(name)


def _names_table(hints: tuple[Any, ...]) -> bool:
    return any(is_table(each) or _names_table(get_args(each)) for each in hints)


def _is_mutable(hint: Any, seen: list[Any]) -> bool:
    """Whether an annotation names a mutable class. If it only allows one, as ``Any`` does, each commit checks the value."""
    if hint in seen or get_origin(hint) in (Literal, type):
        return False
    seen.append(hint)
    hint = _bare(hint)
    cls, parts = get_origin(hint) or hint, [*get_args(hint)]
    if isinstance(cls, type) and len(choices_of(hint)) == 1 and not issubclass(cls, enum.Enum):
        is_container = issubclass(cls, _MUTABLE) and not issubclass(cls, FROZEN_DICTS)
        if is_container or cls is abc.Callable or _is_open_value(cls):  # type: ignore[comparison-overlap]
            return True
        (known := Annotations()).shape(cls, AnnotationSite(cls.__name__, False))
        if cls in known.classes and not known.abstract:
            fields, defaults = describe(cls).fields, describe(cls).defaults
            parts += [_with_default(fields[name], defaults[name]() if name in defaults else None) for name in fields]
            if not is_value(cls):
                return True
    return any(_is_mutable(each, seen) for each in parts)


def _with_default(hint: Any, default: object) -> Any:
    """A ``Mapping`` that begins as a frozendict is meant to remain one."""
    is_frozen = type(default) in FROZEN_DICTS and (get_origin(hint) or hint) is abc.Mapping
    return GenericAlias(type(default), get_args(hint)) if is_frozen else hint


def _is_open_value(cls: type) -> bool:
    """Whether a class looks immutable, as a subclass of str does, but its objects take attributes."""
    return issubclass(cls, IMMUTABLE_BASES) and bool(cls.__dictoffset__)


# -- advice


def _instead(owner: type, name: str, hint: Any) -> str:
    """Says what to write in place of a mutable attribute."""
    hint = next(_bare(each) for each in choices_of(_bare(hint)) if each is not type(None))
    cls = found if isinstance(found := get_origin(hint) or hint, type) else object
    parts = [*map(text_of, get_args(hint))]

    def table(key: str, row: str) -> str:
        field = " = field(init=False)" if dataclasses.is_dataclass(owner) or _dataclass_field(owner, name) else ""
        return f"Write `{name}: paxos.Table[{key}, {row}]{field}` in the class body, and assign nothing: a table begins empty"

    if cls is random.Random:
        return "Remove it, and use self.paxos.random"
    if cls in (re.Pattern, struct.Struct):
        return "Make it a constant of the module or of the class"
    if cls is bytearray:
        return f"Write `{name}: bytes = b''` in the class body"
    if _is_open_value(cls):
        return f"Write `__slots__ = ()` in the body of {cls.__name__}"
    if issubclass(cls, abc.Mapping) and is_foreign(cls):
        return table(*[*(parts or ["KEY", "ROW"]), "int"][:2])  # a Counter names only its keys
    if issubclass(cls, abc.Set):
        return table(parts[0] if parts else "KEY", "None")
    if issubclass(cls, abc.Sequence) and is_foreign(cls):
        return f"{table('int', parts[0] if parts else 'ROW')}. For a few items, use a tuple of frozen objects or plain values"
    if "__call__" in dir(cls) or cls.__module__ in _OF_THE_PROCESS:
        return "Keep a logger, a lock or a connection in the module. In place of a callback, emit an event"
    return f"Use a frozen class with immutable fields, or store it as a row. {table('str', text_of(hint))}"


def why_refused(owner: type, name: str, value: object) -> str:
    """Returns the message for an attribute that has no annotation in the class body, or whose value can change in place."""
    where, hint = f"{owner.__name__}.{name}", type(value)
    if name in object_annotations(owner) and name not in SETTINGS:
        return f"It {_NO_UNDO}. {_instead(owner, name, hint)}"
    if any(name in vars(base) for base in owner.__mro__ if of_library(base)):
        return f"{where} is assigned on the object, but the library reads it from the class. Use another name"
    if (
        inspect.isroutine(value)
        or isinstance(value, logging.Logger | re.Pattern | struct.Struct)
        or not is_immutable(value)
        or _is_mutable(hint, [])
    ):
        advice = _instead(owner, name, hint)
    else:
        default = f" = {getattr(owner, name)!r:.80}" if name in dir(owner) else " = None" if value is None else ""
        advice = f"Write `{name}: {'TYPE | None' if hint is type(None) else text_of(hint)}{default}` there"
    return f"{where} has no annotation {IN_THE_BODY}. {advice}"


# -- indexes


@cached
def indexes_of(owner: type) -> list[IndexSpec]:
    """Returns the indexes of a class that has passed :func:`check_state`."""
    return [
        index._replace(key_type=[key_type(_fields(owner, index)[name]) for name in index.fields])
        for index in declared_indexes(owner)
    ]


def row_classes(owner: type, index: IndexSpec, stored: Collection[type]) -> list[type]:
    """Returns the classes of the rows of an index, with their subclasses among the ``stored`` ones."""
    rows = [get_origin(_bare(each)) or _bare(each) for each in _row_choices(owner, index)]
    return [*rows, *(each for each in stored if any(base in rows for base in each.__mro__[1:]))]


def check_indexed_fields(owner: type, stored: Collection[type]) -> None:
    """Raises TypeError if a class of rows, or a subclass, computes a field of an index. Its bytes would not give its entry."""
    for index in indexes_of(owner):
        classes = [each for each in row_classes(owner, index, stored) if each in stored]
        for cls, name in itertools.product(classes, index.fields):
            getter = getattr(found := inspect.getattr_static(cls, name, None), "__get__", None)
            if name not in _fields_of(cls) or isinstance(found, property) or inspect.ismethod(getter):
                raise TypeError(
                    f"{index.title} cannot sort by {cls.__name__}.{name}, which is not stored. Make it a plain field"
                )


def _row_choices(owner: type, index: IndexSpec) -> tuple[Any, ...]:
    return choices_of(_bare(row_hint(object_annotations(owner)[index.table])))


def _fields(owner: type, index: IndexSpec) -> dict[str, Any]:
    """Returns the annotations of the stored fields that all classes of the rows have in common."""
    first, *others = map(_fields_of, _row_choices(owner, index))
    return {
        name: hint
        for name, hint in first.items()
        if all(key_type(each.get(name, Any)) == key_type(hint) for each in others)
    }


def _fields_of(hint: Any) -> Mapping[str, Any]:
    cls = get_origin(_bare(hint)) or _bare(hint)
    if is_typed_dict(cls):
        return annotations_of(cls, cls)
    with contextlib.suppress(Unstorable):
        if isinstance(cls, type) and not issubclass(cls, enum.Enum):
            return describe(cls).fields
    return {}


def _mistakes_of_indexes(owner: type) -> Iterator[str]:
    hints, indexes = object_annotations(owner), {each.name: each for each in declared_indexes(owner)}
    for name, hint in hints.items():
        if name in indexes or (get_origin(hint) or hint) is Index:
            yield f'{owner.__name__}.{name} is an index. Write `{name} = paxos.Index[ROW]("TABLE", "FIELD")`, unannotated'
    tables = [name for name, hint in hints.items() if is_table(hint) and key_hint(hint) is not Any]
    for index in indexes.values():
        if index.table not in tables:
            yield f"{index.title} needs the table {index.table!r}, but the class has {', '.join(tables) or 'none'}"
            continue
        fields = _fields(owner, index)
        for name in index.fields:
            if name not in fields:
                yield (
                    f"{index.title} needs the field {name!r}, but the rows of {index.table} have only these in common: "
                    f"{', '.join(fields) or 'none'}. To sort by another value, store it in an annotated field of the row"
                )
            elif index.expires:
                yield from _mistakes_of_expiry(owner, index, fields[name])
            elif key_type(fields[name]) is None:
                yield f"{index.title} cannot sort by {name}: a key cannot be `{text_of(fields[name])}`. See help(paxos.Table)"
            elif _stores_enum_values(_row_choices(owner, index), fields[name]):
                yield f"{index.title} cannot sort by {name}, which holds no member of its enum. Remove use_enum_values"


def _mistakes_of_expiry(owner: type, index: IndexSpec, hint: Any) -> Iterator[str]:
    if key_type(hint) not in [key_type(each) for cls in (float, int, datetime) for each in (cls, cls | None)]:
        yield f"{index.title} needs a float, an int or a datetime, but {index.fields[0]} is `{text_of(hint)}`"
    if sum((each.table, each.fields) == (index.table, index.fields) for each in expiries_of(owner)) > 1:
        yield f"{index.title} and another Expiry have the same field, but a row ends only once. Keep one of them"
    if (then := index.then) is not None and not _can_end_row(inspect.getattr_static(owner, then, None)):
        yield f"{index.title} calls {then!r}, so {owner.__name__} needs a plain method or a command `def {then}(self, key, row)`"


def _can_end_row(method: Any) -> bool:
    try:
        inspect.signature(function := inspect.unwrap(method)).bind("self", "key", "row")
    except TypeError:
        return False
    is_lazy = inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function)
    return not (is_lazy or isinstance(method, staticmethod) or getattr(method, "is_query", False))


def _stores_enum_values(rows: tuple[Any, ...], field: Any) -> bool:
    has_enum = any(isinstance(each, enum.EnumType) for each in _key_choices(field))
    return has_enum and any(getattr(each, "model_config", {}).get("use_enum_values") for each in rows)
