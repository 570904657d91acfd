"""Decides whether a transaction can undo every change of a state. If not, refuses a class that has tables (rule 77)."""

from __future__ import annotations

import collections.abc as abc
import contextlib
import enum
import inspect
import itertools
import re
import typing
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any, Final, Literal, get_args, get_origin

import typing_extensions

from paxos.machine.codec._shapes import Shape
from paxos.machine.codec.annotations import STANDS_FOR, Annotations, AnnotationSite
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import (
    MISPLACED_TABLE,
    TABLE,
    describe,
    is_table,
    is_transient,
    is_value,
    name_of_member,
    object_annotations,
    own_classes,
    type_name,
)
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.hints import alias_value, annotations_of, choices_of, is_alias
from paxos.machine.codec.ordered_set import FrozenOrderedSet
from paxos.machine.deploy.bytecode import uses_of_self
from paxos.machine.inspection import of_library
from paxos.machine.methods import Declaration
from paxos.machine.statemachine import StateMachine
from paxos.machine.tables._keys import CODES, DOTS, OR_NONE
from paxos.machine.tables.enum_keys import KeyEnum
from paxos.machine.tables.index import Index, IndexSpec, declared_indexes

_OWN_STORAGE: Final = "snapshot", "restore", "open_files", "last_applied"


def _bare(hint: Any) -> Any:
    """Returns an annotation without the qualifiers that say nothing about its class."""
    if get_origin(hint) in (Annotated, Final):
        return _bare(get_args(hint)[0])
    if is_alias(hint):
        return _bare(alias_value(hint))
    return _bare(hint.__supertype__) if isinstance(hint, typing.NewType) else hint


def text_of(hint: Any) -> str:
    """Returns an annotation as its author might write it."""
    return re.sub(r"[\w<>]+\.(?=[\w<])", "", hint.__name__ if isinstance(hint, type) else str(hint))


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
        return KeyEnum(type_name(hint), {name_of_member(each): each for each in hint})
    return CODES.get(STANDS_FOR.get(type_name(hint), hint)) if isinstance(hint, type) else None


def table_shape(annotations: Annotations, hint: Any, site: AnnotationSite) -> Shape:
    """Like :meth:`Annotations.shape`, but for an attribute that is a table."""
    return Shape(f"{TABLE}[{', '.join(annotations.shape(each, site).text for each in get_args(_bare(hint)))}]")


def check_tables(owner: type) -> None:
    """Raises TypeError if a class has tables but breaks the rules for them."""
    mistake, recipes = None, [base.__name__ for base in owner.__mro__ if base.__module__.startswith("paxos.recipes.")]
    # A forward reference may not resolve yet. The first use of the class checks again, and reports any that remain.
    with contextlib.suppress(TypeError):
        if tables := [name for name, hint in object_annotations(owner).items() if is_table(hint)]:
            title = "has tables" if recipes else f"has the table {tables[0]}"
            mistake = next(_mistakes_in(owner, f"{owner.__name__} {title}"), None)
        if mistake is not None and recipes:
            mistake += f". The recipe {recipes[0]} keeps its data in tables, so a subclass follows the rules for tables"
        mistake = next(_mistakes_of_indexes(owner), mistake)
    if mistake is not None:
        raise TypeError(mistake)


def can_undo(owner: type, stored: Collection[type]) -> bool:
    """Whether a class is transactional even without a table. Its state may have objects of the ``stored`` classes.

    All nodes and frozen copies must agree. So only code that the checksum of the class covers may decide.
    """
    if any(_mistakes_in(owner, "")):
        return False
    own = object_annotations(owner)
    hints = [hint for name, hint in own.items() if not is_transient(hint) and not _library_defines(owner, name)]
    return not any(_is_mutable(hint, [], stored) for hint in hints) and not _has_other_attributes(owner, own)


def _library_defines(owner: type, name: str) -> bool:
    return any(name in vars(base) for base in owner.__mro__ if of_library(base))


def _has_other_attributes(owner: type, annotated: Collection[str]) -> bool:
    """Whether the commands, the constructor or a hook may change an attribute without an annotation."""
    members = [each for base in own_classes(owner) if not of_library(base) for each in vars(base).items()]
    reached = [name for name, _ in members if _library_defines(owner, name) or name == "__post_init__"]
    reached += [name for base in own_classes(owner) if not of_library(base) for name in _commands(base)]
    for member in (member for wanted in reached for name, member in members if name == wanted):  # `reached` grows
        methods = (member.fget, member.fset) if isinstance(member, property) else [*_layers(member)]
        for name, assigns in [use for each in methods if inspect.isfunction(each) for use in uses_of_self(each)]:
            is_property = isinstance(inspect.getattr_static(owner, name, None), property)
            if name == "__dict__" or (assigns and name not in annotated and not is_property):
                return True
            if name not in reached:
                reached.append(name)
    return False


def _layers(member: object) -> Iterator[object]:
    """Yields a method, and each function that its decorators wrap."""
    yield member
    if inspect.unwrap(member) is not member:  # type: ignore[arg-type]
        yield from _layers(member.__wrapped__)  # type: ignore[attr-defined]


def _commands(base: type) -> list[str]:
    return [name for name, each in vars(base).items() if isinstance(each, Declaration) and not each.is_query]


def _mistakes_in(owner: type, title: str) -> Iterator[str]:
    for base in owner.__mro__:
        if base.__module__.startswith("paxos.sql."):
            yield (
                f"{title}, but the changes of its base {base.__name__} could not be undone. Remove this base, and give the "
                f"group two state machines: `state_machine={{0: {owner.__name__}, 1: {base.__name__}}}`"
            )
    for base in [each for each in owner.__mro__ if not of_library(each)]:
        for name in [each for each in _OWN_STORAGE if each in vars(base)]:
            yield f"{title}, so the library stores its state. Remove {base.__name__}.{name}(), or use no table"
        if vars(base).get("__slots__"):
            yield f"{title}, so it must be an ordinary class: no pydantic model, and no class with slots"
    for name, hint in object_annotations(owner).items():
        if not hasattr(StateMachine, name):
            yield from _mistakes_of_attribute(owner, name, hint)


def _mistakes_of_attribute(owner: type, name: str, hint: Any) -> Iterator[str]:
    where = f"{owner.__name__}.{name}"
    if is_transient(hint):
        if not _is_callback(hint):
            yield (
                f"{where} is Transient, so a command that raises would leave it changed. Beside a table, only a callback may be "
                f"Transient. For an index, write `{name}: paxos.Table[KEY, ROW]`. A logger belongs into the module"
            )
    elif is_table(hint):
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
    elif _names_table(get_args(hint)):
        yield f"{where} {MISPLACED_TABLE}"
    elif _is_mutable(hint, []):
        yield (
            f"{where} is `{text_of(hint)}`, which can change in place. So a command that raises could not be undone. Beside a "
            f"table, {_instead(name, _bare(choices_of(hint)[0]))}"
        )


def _names_table(hints: tuple[Any, ...]) -> bool:
    return any(is_table(each) or _names_table(get_args(each)) for each in hints)


def _is_callback(hint: Any) -> bool:
    if len(choices := choices_of(hint := _bare(hint))) > 1:
        return all(each is type(None) or _is_callback(each) for each in choices)
    return isinstance(kind := get_origin(hint) or hint, type) and "__call__" in dir(kind)


def _is_mutable(hint: Any, seen: list[Any], stored: Collection[type] | None = None) -> bool:
    """Whether an annotation names a mutable class. Given the ``stored`` classes, whether it allows one, as ``Any`` does."""
    # A frozenset is never valid in a state, but another check reports that.
    if hint in seen or get_origin(hint) in (Literal, type, frozenset):
        return False
    seen.append(hint)
    hint = _bare(hint)
    kind, parts = get_origin(hint) or hint, [*get_args(hint)]
    is_open = kind in (Any, object, Final) or isinstance(kind, typing.TypeVar) or inspect.isabstract(kind)
    if stored is not None and (is_open or (kind in (tuple, FrozenOrderedSet) and not parts)):
        return True
    if isinstance(kind, type) and len(choices_of(hint)) == 1 and not issubclass(kind, enum.Enum):
        if issubclass(kind, abc.Mapping | abc.MutableSequence | abc.MutableSet):
            return True
        (known := Annotations()).shape(kind, AnnotationSite(kind.__name__, False))
        if kind in known.classes and not known.abstract:
            parts += describe(kind).fields.values()
            if not is_value(kind):
                return True
            parts += [each for each in stored or () if kind in each.__mro__[1:]]
        has_dict = (
            getattr(kind, "__private_attributes__", ()) or getattr(kind, "model_config", {}).get("extra") == "allow"
        )
        if stored is not None and (known.abstract or has_dict):
            return True
    return any(_is_mutable(each, seen, stored) for each in parts)


def _instead(name: str, hint: Any) -> str:
    kind, parts = get_origin(hint), [*map(text_of, get_args(hint))]
    if isinstance(kind, type) and issubclass(kind, abc.Mapping):
        return f"write `{name}: paxos.Table[{', '.join([*parts, 'int'][:2])}]`"  # a Counter names only its keys
    if isinstance(kind, type) and issubclass(kind, abc.Set):
        return f"write `{name}: paxos.Table[{parts[0]}, None]`"
    if isinstance(kind, type) and issubclass(kind, abc.Sequence):
        return f"write `{name}: paxos.Table[int, {parts[0]}]`, or use a tuple of immutable values"
    return (
        f"use a frozen class with immutable fields, or store it as a row: `{name}: paxos.Table[str, {text_of(hint)}]`"
    )


# -- indexes


@cached
def indexes_of(owner: type) -> list[IndexSpec]:
    """Returns the indexes of a class that has passed :func:`check_tables`."""
    return [
        index._replace(key_type=[key_type(_fields(owner, index)[name]) for name in index.fields])
        for index in declared_indexes(owner)
    ]


def check_indexed_fields(owner: type, stored: Collection[type]) -> None:
    """Raises TypeError if a class of rows, or a subclass, computes a field of an index. Its bytes would not give its entry."""
    for index in indexes_of(owner):
        rows = {get_origin(_bare(each)) or _bare(each) for each in _row_choices(owner, index)}
        for kind, name in itertools.product([each for each in stored if rows.intersection(each.__mro__)], index.fields):
            getter = getattr(found := inspect.getattr_static(kind, name, None), "__get__", None)
            if name not in _fields_of(kind) or isinstance(found, property) or inspect.ismethod(getter):
                raise TypeError(
                    f"{index.title} cannot sort by {kind.__name__}.{name}, which is not stored. Make it a plain field"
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
    kind = get_origin(_bare(hint)) or _bare(hint)
    if typing_extensions.is_typeddict(kind):
        return annotations_of(kind, kind)
    with contextlib.suppress(Unstorable):
        if isinstance(kind, type) and not issubclass(kind, enum.Enum):
            return describe(kind).fields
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
            elif key_type(fields[name]) is None:
                yield f"{index.title} cannot sort by {name}: a key cannot be `{text_of(fields[name])}`. See help(paxos.Table)"
            elif _stores_enum_values(_row_choices(owner, index), fields[name]):
                yield f"{index.title} cannot sort by {name}, which holds no member of its enum. Remove use_enum_values"


def _stores_enum_values(rows: tuple[Any, ...], field: Any) -> bool:
    has_enum = any(isinstance(each, enum.EnumType) for each in _key_choices(field))
    return has_enum and any(getattr(each, "model_config", {}).get("use_enum_values") for each in rows)
