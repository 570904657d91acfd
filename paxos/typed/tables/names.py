"""Describes the stored schema of a state machine class as plain data, so that releases can be compared without their code.

:func:`names_of` makes the description, ``Names``. It lists each class that the state, the calls or the events can store, and each
*part* of it: an attribute, a table, a field, or a member of an enum. Types and defaults are texts.

    Names
      ROOT      StoredClass     the state machine itself:  "orders" -> StoredPart, "total" -> StoredPart
      "Order"   StoredClass     "price" -> StoredPart(sort "a field", type "int", default "0")

The keys are *stored names*: the names in the code, unless ``@paxos.stored_as`` keeps an earlier one. A *retired* name belongs
to a part that was removed with ``@paxos.retired``. The *sort* of a class or a part is what no release may change about it.

Each group, and the cluster in its recorded schemas, keeps the *union* of the descriptions of all releases so far
(:func:`union_of`). changes.py and narrowing.py compare a new class with that union. The descriptions are stored and checksummed,
so the order of the Structs' fields and the texts of sorts and traits are part of the format.
"""

import enum
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeVar

import msgspec

from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.annotations import ITEMS, AnnotationSite
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import EXTRA, describe, is_foreign, model_slots, private_defaults, type_name
from paxos.typed.codec.containers import FROZEN_DICTS
from paxos.typed.codec.hints import base_arguments, is_typed_dict
from paxos.typed.codec.stored_names import check_stored_names, members_of, retired_of, stored_name
from paxos.typed.codec.texts import exact
from paxos.typed.codec.type_texts import ANY, either, without_aliases
from paxos.typed.declarations import rules_of
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE
from paxos.typed.tables.declared import key_hint, key_type, row_hint
from paxos.typed.tables.row_codec import attributes_of, base_of
from paxos.typed.tables.row_shapes import RowShapes

#: Stands for the class of the state machine, so that it can be renamed at any time.
ROOT: Final = ""
#: Sorts of parts and of classes. Error messages show them as they are.
ATTRIBUTE, FIELD, TYPED_DICT, ENUM, FLAGS = "an attribute", "a field", "a TypedDict", "an enum", "an enum of flags"
PRIVATE_ATTRIBUTE: Final = "a private attribute"
#: The trait of a class whose objects can be keys by their content.
HASHED: Final = "hashed"
_SITE: Final = AnnotationSite("", True)


class StoredPart(msgspec.Struct, frozen=True, array_like=True):
    """An attribute, a table, a field or a member."""

    name: str
    """Its name in the code."""
    sort: str
    """The facts that no release may change, such as the type of the keys."""
    type: str = ANY
    allows: str = ANY
    """The type of what a command can store there. A validator or a default may allow more than the annotation."""
    default: str = ""
    """Identifies the constant default of a field, or the value of a member. Empty if there is none."""
    is_annotated: bool = True
    may_lack: bool = False
    """Whether a writer may have left it out. In a union, that holds if some class lacks the name."""


class StoredClass(msgspec.Struct, frozen=True, array_like=True):
    """A class, or the state machine itself. It does not say in which order the fields are, or which library made the class."""

    sort: str
    parts: dict[str, StoredPart]
    """By stored name."""
    retired: list[str] = []
    in_state: bool = True
    """Whether the annotations of the state name this class. Otherwise only calls and events have it, and no row may."""
    is_open: bool = False
    """Whether its objects may have any further attributes."""
    traits: list[str] = []
    """Other facts on which stored objects may rely, such as the bases. If a release loses one, the objects need a check."""


#: By the stored name of the class.
Names = dict[str, StoredClass]


def fields_in(names: Names) -> dict[tuple[str, str], StoredPart]:
    """Returns the attributes and fields whose first default a state records, by the stored names of class and part."""
    classes = {class_name: each for class_name, each in names.items() if each.in_state and each.sort != TYPED_DICT}
    return {
        (class_name, name): part
        for class_name, each in classes.items()
        for name, part in each.parts.items()
        if part.sort in (ATTRIBUTE, FIELD)
    }


def bound_by(union: Names, names: Names) -> Names:
    """Returns ``names``, in which a class is ``in_state`` if any release has named it there. A row may still have its objects."""
    return {
        name: msgspec.structs.replace(each, in_state=each.in_state or union.get(name, each).in_state)
        for name, each in names.items()
    }


def without_defaults(names: Names) -> Names:
    """Returns the names without the values of their defaults and of their enum members."""
    found = {}
    for class_name, each in names.items():
        parts = {}
        for name, part in each.parts.items():
            allows = part.allows.replace(f"Literal[{part.default}]", "")  # a default that its annotation does not allow
            parts[name] = msgspec.structs.replace(part, default="..." if part.default else "", allows=allows)
        found[class_name] = msgspec.structs.replace(each, parts=parts)
    return found


def union_of(old: Names, new: Names) -> Names:
    """Returns the description that allows every value that ``old`` or ``new`` allows. Adding ``new`` again changes nothing.

    A part that both have keeps the sort and the default that it has in ``old``.
    """
    both = {name: _united_class(old[name], new[name]) for name in old.keys() & new.keys()}
    return dict(sorted((old | new | both).items()))


def _united_class(old: StoredClass, new: StoredClass) -> StoredClass:
    parts = {}
    for name, first in sorted((new.parts | old.parts).items()):
        last = new.parts.get(name, first)
        may_lack = first.may_lack or last.may_lack or name not in old.parts or name not in new.parts
        parts[name] = msgspec.structs.replace(
            first, type=either(first.type, last.type), allows=either(first.allows, last.allows), may_lack=may_lack
        )
    retired = sorted({*old.retired, *new.retired})
    traits = sorted({*old.traits, *new.traits})
    return StoredClass(old.sort, parts, retired, old.in_state or new.in_state, old.is_open or new.is_open, traits)


@cached
def shapes_of(owner: type) -> RowShapes:
    """Returns the shapes that the rows of a state machine must have."""
    return RowShapes(rules_of(owner).stored)


@cached
def names_of(owner: type) -> Names:
    """Returns the stored names of a state machine. Raises TypeError if a class has a wrong decorator."""
    rules = rules_of(owner)
    check_stored_names(owner, rules.hints)
    for cls in [each for each in rules.known.classes if not is_foreign(each)]:
        check_stored_names(cls, members_of(cls) if issubclass(cls, enum.Enum) else attributes_of(cls))
    named = [*rules.stored.in_state, *(cls for cls, site in rules.stored.abstract if site.in_state)]
    shapes = [*rules.attributes.values(), *(Shape(type_name(cls)) for cls in named)]
    in_state = {*rules.stored.in_state, *rules.stored.classes_in(shapes, any_is_all=False)}  # with the subclasses
    names = {ROOT: StoredClass("", _by_stored_name(owner, owner, _attributes(owner)), sorted(retired_of(owner)))}
    for cls in {**rules.stored.classes, **rules.stored.fields}:
        if is_foreign(cls) and cls not in FROZEN_DICTS:  # a node of Python 3.14 must learn that it lacks that class
            continue
        if issubclass(cls, enum.Enum):
            sort = FLAGS if issubclass(cls, enum.Flag) else ENUM
            parts = _members(cls)
        elif is_typed_dict(cls):
            sort = TYPED_DICT
            parts = _typed_dict_keys(owner, cls)
        else:
            sort = f"a class derived from {base_of(cls)}" if base_of(cls) else "a class"
            parts = _fields(owner, cls)
        names[type_name(cls)] = StoredClass(
            sort=sort,
            parts=_by_stored_name(owner, cls, parts),
            retired=sorted(retired_of(cls)),
            in_state=cls in in_state or sort == FLAGS,
            is_open=_is_open(cls),
            traits=sorted({*_traits(owner, cls)}),
        )
    return dict(sorted(names.items()))


def field_in_code(owner: type, class_name: str, name: str) -> tuple[type, str]:
    """Returns the class and the name in the code, for the stored names of a field or an attribute."""
    stored = rules_of(owner).stored
    classes = {type_name(cls): cls for cls in (*stored.classes, *stored.fields)} | {ROOT: owner}
    return classes[class_name], names_of(owner)[class_name].parts[name].name


def _by_stored_name(owner: type, cls: type, parts: Iterator[StoredPart]) -> dict[str, StoredPart]:
    """Returns the parts by their stored names. It expands the type aliases, because another release may lack them."""
    declared, allowed = rules_of(owner).stored.aliases, shapes_of(owner).aliases
    return {
        stored_name(cls, each.name): msgspec.structs.replace(
            each, type=without_aliases(each.type, declared), allows=without_aliases(each.allows, declared | allowed)
        )
        for each in sorted(parts, key=lambda each: each.name)
    }


def _attributes(owner: type) -> Iterator[StoredPart]:
    rules, description = rules_of(owner), describe(owner)
    for name, hint in rules.hints.items():
        if name in description.tables:
            sort = f"a table with the keys `{_key_text(key_type(key_hint(hint)))}`"
            row = row_hint(hint)
            yield StoredPart(name, sort, rules.stored.shape(row, _SITE).text, shapes_of(owner).shape(row).text)
        else:
            yield StoredPart(
                name,
                ATTRIBUTE,
                rules.attributes[name].text,
                shapes_of(owner).shape(hint).text,
                _default_text(owner, name),
            )
    if hints := [hint for base in owner.__mro__ for hint in base_arguments(base) if not isinstance(hint, TypeVar)]:
        yield StoredPart(ITEMS, ITEMS, " | ".join(rules.stored.shape(hint, _SITE).text for hint in hints))


def _key_text(keys: Any) -> str:
    """Returns a text that is equal for two key types only if their keys have the same bytes."""
    if isinstance(keys, list):
        return f"{_key_text(keys[0])} | None" if keys[-1] == OR_NONE else f"tuple[{', '.join(map(_key_text, keys))}]"
    names = {code: cls.__name__ for cls, code in CODES.items()} | {DOTS: "..."}
    return names[keys] if isinstance(keys, int) else str(keys.name)


def _default_text(cls: type, name: str) -> str:
    defaults = {**describe(cls).defaults, **private_defaults(cls)}
    return exact(defaults[name]()) if name in defaults else ""


def _fields(owner: type, cls: type) -> Iterator[StoredPart]:
    description, shapes = describe(cls), shapes_of(owner)
    for name in [each for each in attributes_of(cls) if each not in model_slots(cls)]:
        if name not in description.fields:
            yield StoredPart(name, FIELD, default=_default_text(cls, name), is_annotated=False)
            continue
        allows = shapes.fields[cls][name].text
        default = _default_text(cls, name)
        # A default may violate its own annotation, as in `note: str = None`. A row can still hold it.
        if default and shapes.shape(description.fields[name]).violation(description.defaults[name]()) is not None:
            allows += f" | Literal[{default}]"
        yield StoredPart(name, FIELD, rules_of(owner).stored.fields[cls][name].text, allows, default)
    for name in getattr(cls, "__private_attributes__", ()):
        yield StoredPart(name, PRIVATE_ATTRIBUTE, default=_default_text(cls, name), is_annotated=False)
    if _allows_extras(cls):
        yield StoredPart(EXTRA, FIELD, default="{}")


def _typed_dict_keys(owner: type, cls: type) -> Iterator[StoredPart]:
    keys = rules_of(owner).stored.fields[cls]
    check_stored_names(cls, keys)
    for name, shape in keys.items():
        optional = re.fullmatch(r"NotRequired\[(.*)\]", shape.text)
        text = optional[1] if optional else shape.text
        yield StoredPart(name, FIELD, text, text, "absent" if optional else "", may_lack=bool(optional))


def _members(cls: type[enum.Enum]) -> Iterator[StoredPart]:
    for name in members_of(cls):
        value = cls[name]._value_
        # Flags are stored as their bits. A name for several bits, such as ALL, means nothing in a row.
        if not issubclass(cls, enum.Flag):
            yield StoredPart(name, "a member", default=exact(value))
        elif value.bit_count() == 1:
            yield StoredPart(name, f"the flag {value}", default=exact(value))


def _pydantic_config(cls: type) -> Mapping[str, Any]:
    config = getattr(cls, "model_config", getattr(cls, "__pydantic_config__", None))
    return config if isinstance(config, dict) else {}


def _allows_extras(cls: type) -> bool:
    return _pydantic_config(cls).get("extra") == "allow"


def stored_by_value(enum_name: str, member: str, value: str) -> str:
    """Returns the trait of a model that stores this value in the place of its member."""
    return f"{enum_name}.{member} is {value}"


def _is_open(cls: type) -> bool:
    """Returns :attr:`StoredClass.is_open`."""
    has_attributes = not (is_foreign(cls) or issubclass(cls, enum.Enum) or is_typed_dict(cls))
    return has_attributes and (describe(cls).style.startswith("a class") or _allows_extras(cls))


def _traits(owner: type, cls: type) -> Iterator[str]:
    """Yields :attr:`StoredClass.traits`."""
    classes = rules_of(owner).stored.classes
    yield from (type_name(base) for base in cls.__mro__[1:] if base in classes or base in (str, int, tuple))
    if not issubclass(cls, enum.Enum | dict):
        if describe(cls).frozen:
            yield "frozen"  # an attribute may hold it
        if cls.__hash__ is not None:
            yield "hashed by identity" if cls.__hash__ is object.__hash__ else HASHED
    if ITEMS in (keys := rules_of(owner).stored.fields.get(cls, {})):  # a new key may have been an extra item
        yield f"extra items beside {', '.join(sorted(keys.keys() - {ITEMS}))}"
    if not _pydantic_config(cls).get("use_enum_values"):
        return
    for each in classes:
        if issubclass(each, enum.Enum):
            for member in each:
                yield stored_by_value(type_name(each), stored_name(each, member.name), exact(member._value_))


def encode_names(names: Mapping[int, Names]) -> str:
    """Returns the description of a class or of a union. ``names`` are by the id of the state machine."""
    return msgspec.json.encode(names).decode()


def decode_names(description: str) -> dict[int, Names]:
    """Undoes :func:`encode_names`."""
    return msgspec.json.decode(description.partition("\n")[0], type=dict[int, Names])
