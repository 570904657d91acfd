"""Checks that a new release of a state machine class is compatible with the data that older releases have stored (rule 85).

This is the compatibility check of a schema registry, as for Avro or Protobuf. It compares two descriptions of classes, which
names.py makes, and reads no rows. Most of the code builds error messages that tell the programmer what to change.

A *part* is an attribute or a table of the state machine, a field of a class, or a member of an enum. The data identify each
class and each part by its *stored name*. That is its name in the code, unless ``@paxos.stored_as`` keeps an earlier one.
``@paxos.retired`` declares that a part was removed on purpose; its values stay stored. A *sort* is what no release may change
about a class or a part, such as "an enum", "a table with the keys `int`" or "the flag 4".

    check            the old names are             it refuses
    check_types      the union of all earlier      a stored name with another sort, or with a type that has no value in common
                     releases                      with the old one; an enum member that reuses a stored value
    check_release    those of the release that     a part that is gone but not retired; a required field that is retired; a new
                     most members run              part without a default, if the old data cannot do without one
    check_defaults   the union                     only the missing defaults of the state

releases/schema.py runs these checks when a class first appears in a cluster. view.py runs ``check_types`` again before a class
opens a stored state.

**What this does not show.** A type may become narrower, as from ``int | str`` to ``int``, and only the rows can tell whether
that is safe. narrowing.py checks such values when they are read.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from paxos.errors import listed
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.classes import EXTRA, type_name
from paxos.typed.codec.type_texts import TypeOrder
from paxos.typed.declarations import rules_of
from paxos.typed.tables.names import (
    ATTRIBUTE,
    ENUM,
    FIELD,
    FLAGS,
    PRIVATE_ATTRIBUTE,
    ROOT,
    TYPED_DICT,
    Names,
    StoredClass,
    StoredPart,
    names_of,
    stored_by_value,
)


class _ClassPair(NamedTuple):
    """The old and the new description of one class."""

    title: str
    """The name of the class in the new code, for messages."""
    old: StoredClass
    new: StoredClass


class Changes:
    """The changes from the ``old`` names to those of ``owner``, which is the state machine class of the new release."""

    def __init__(self, old: Names, owner: type) -> None:
        rules = rules_of(owner)
        classes = [*rules.stored.classes, *rules.stored.fields]
        self._old = old
        self._new = names_of(owner)
        self._types = TypeOrder(classes)
        #: The name of each class in the new code, by its stored name.
        self._titles = {type_name(cls): cls.__name__ for cls in classes}
        self._titles[ROOT] = owner.__name__
        #: The stored names of the classes that can occur in an event.
        self._event_classes = {type_name(cls) for cls in rules.stored.classes_in(rules.events.values())}

    # -- the checks

    def check_types(self) -> None:
        """Raises TypeError if the new class would give a stored value another type or another meaning."""
        self._raise_if_any([*self._reused_enum_values(), *self._incompatible_types()])

    def check_release(self) -> None:
        """Raises TypeError if the class lacks an old name, or the default for a new one, or retires a required field."""
        errors: list[str] = []
        for pair in self._state_classes_with_fields():
            if missing := list(_missing_names(pair)):
                errors += missing  # a new name may be a rename of a missing one, and then it needs no default
            else:
                errors += _missing_defaults(pair)
        for pair in self._common_classes():
            errors += _retired_too_early(pair)
        if not errors:
            errors += self._missing_event_defaults()
        self._raise_if_any(errors)

    def check_defaults(self) -> None:
        """Raises TypeError if the class lacks the default for a new name of the state."""
        self._raise_if_any([error for pair in self._state_classes_with_fields() for error in _missing_defaults(pair)])

    def _raise_if_any(self, errors: list[str]) -> None:
        if errors:
            raise TypeError(".\n".join([*self.rename_advice(), *errors]))

    def _common_classes(self) -> list[_ClassPair]:
        """Returns the classes that both the old and the new names have."""
        return [
            _ClassPair(self._titles[name], old, self._new[name]) for name, old in self._old.items() if name in self._new
        ]

    def _state_classes_with_fields(self) -> list[_ClassPair]:
        """Returns the common classes that the old state may contain, without enums and without classes of another sort."""
        return [
            pair
            for pair in self._common_classes()
            if pair.old.in_state and pair.old.sort == pair.new.sort and not _is_enum(pair.old)
        ]

    def _missing_event_defaults(self) -> Iterator[str]:
        """Yields an error for each new field of an event without a default. Subscribers may still read older events."""
        for class_name in sorted(self._event_classes & self._old.keys() & self._new.keys()):
            for name, part in self._new[class_name].parts.items():
                if name not in self._old[class_name].parts and not part.default:
                    yield f"{self._titles[class_name]}.{part.name} is new, so the kept events lack it. Give it a constant default"

    # -- types

    def incompatible_parts(self) -> Iterator[tuple[str, str]]:
        """Yields the stored names of class and part, for each part of the state with another sort or an incompatible type."""
        for class_name, old in self._old.items():
            if not old.in_state or class_name not in self._new:
                continue
            for name, new_part in self._new[class_name].parts.items():
                old_part = old.parts.get(name, new_part)
                if old_part.sort != new_part.sort or not self._types.overlaps(old_part.type, new_part.type):
                    yield class_name, name

    def _incompatible_types(self) -> Iterator[str]:
        for pair in self._common_classes():
            title, old, new = pair
            if old.sort != new.sort:
                yield f"{title} is stored as {old.sort}, and cannot become {new.sort}. Give the new class another name"
            elif old.in_state:
                yield from self._incompatible_types_of_parts(pair)

    def _incompatible_types_of_parts(self, pair: _ClassPair) -> Iterator[str]:
        title, old, new = pair
        # Flags are stored as bits, and the sort of a flag names its bit. So a bit must not pass to another member.
        old_flag_names = {part.sort: name for name, part in old.parts.items()} if old.sort == FLAGS else {}
        for name, new_part in new.parts.items():
            old_part = old.parts.get(name, new_part)  # a new part is compared with itself
            where = f"each item of {title}" if name == ITEMS else f"{title}.{new_part.name}"
            old_flag = old_flag_names.get(new_part.sort)
            advice = _type_change_advice(name)
            if old_flag is not None and old_flag != name:
                yield f"{where} is {new_part.sort}, which stands for {old_flag} in the stored data. Give it an unused value"
            elif old_part.sort != new_part.sort:
                yield f"{where} is stored as {old_part.sort}, and cannot become {new_part.sort}. {advice}"
            elif not self._types.overlaps(old_part.type, new_part.type):
                yield f"{where} is stored as `{old_part.type}`, and cannot become `{new_part.type}`. {advice}"

    def _reused_enum_values(self) -> Iterator[str]:
        """Yields an error for each enum member that takes over a value which the rows may hold for another member.

        A member is normally stored by its name. But a pydantic model with ``use_enum_values`` stores its value. The traits of
        such a model list these values.
        """
        old_traits = {trait for each in self._old.values() if each.in_state for trait in each.traits}
        for class_name in sorted(self._old.keys() & self._new.keys()):
            if not _is_enum(self._new[class_name]):
                continue
            for name, member in self._new[class_name].parts.items():
                value = member.default
                for old_name in self._old[class_name].parts:
                    if old_name != name and stored_by_value(class_name, old_name, value) in old_traits:
                        yield (
                            f"{self._titles[class_name]}.{member.name} has the value {value}, which a model with "
                            f"use_enum_values stores for {old_name}. Give it an unused value"
                        )

    # -- advice

    def rename_advice(self) -> Iterator[str]:
        """Yields a hint for each class, and for the members of each enum, that may have been renamed without ``stored_as``."""
        for name, old in self._old.items():
            if name in self._new or not old.in_state:
                continue
            if candidates := [self._titles[each] for each in self._new if self._may_be_renamed(name, each)]:
                new_names = " or ".join(candidates)
                yield f'If you have renamed {name} to {new_names}, write @paxos.stored_as("{name}") above that class'
        for title, old, new in self._common_classes():
            if old.sort != new.sort or not _is_enum(old):
                continue
            if decorator := _stored_as_decorator(old, new):
                yield f"If you have renamed a member, write {decorator} above {title}"

    def _may_be_renamed(self, old_name: str, new_name: str) -> bool:
        """Whether the class ``old_name``, which is gone, may now be the class ``new_name``."""
        old, new = self._old[old_name], self._new[new_name]
        if old.sort != new.sort:
            return False
        # A union of releases may have both names already. Then only equal fields suggest a rename.
        return new_name not in self._old or old.parts.keys() == new.parts.keys()

    def explain_withdrawn_default(self, class_name: str, name: str, dropped: Collection[str]) -> str:
        """Explains a field to which a *withdrawn* release, which was taken back or refused, has given another default.

        Rows that lack a field show the first default that was ever recorded for it. So the error offers an unused stored name.
        """
        first, in_code = self._old[class_name].parts[name].default, self._new[class_name].parts[name].name
        # A text that begins with "<" may be only a checksum of the default.
        default = "another default" if first.startswith("<") else f"the default {first}"
        return (
            f"a withdrawn release has given {self._titles[class_name]}.{in_code} {default}, and the "
            f"existing data would keep that value. Use another name: write {self.new_stored_name(class_name, name, dropped)} and "
            f'@paxos.retired("{name}") above the class'
        )

    def new_stored_name(self, class_name: str, name: str, dropped: Collection[str]) -> str:
        """Returns the decorator that gives a part a stored name which no release has had."""
        new = self._new[class_name]
        taken = {*self._old.get(class_name, new).parts, *new.parts, *new.retired}
        taken |= {each.rpartition(".")[2] for each in dropped}
        unused = next(f"{name}_{number}" for number in itertools.count(2) if f"{name}_{number}" not in taken)
        return f'@paxos.stored_as({new.parts[name].name}="{unused}")'


# -- the errors of one class


def _missing_names(pair: _ClassPair) -> Iterator[str]:
    """Yields the errors for the old names, used or retired, that the new class neither has nor retires."""
    title, old, new = pair
    removed = _removed_names(old, new)
    if EXTRA in removed:
        yield f'{title} may have stored extra fields. Keep it a pydantic model with extra="allow"'
    if names := [name for name in removed if name != EXTRA]:
        yield _explain_removed_names(pair, names)
    if unretired := [name for name in old.retired if name not in new.parts and name not in new.retired]:
        yield f"{title} needs {_retired_decorator(unretired)} again, so that no later release gets these stored values by chance"


def _explain_removed_names(pair: _ClassPair, names: list[str]) -> str:
    """The descriptions cannot tell a rename from a removal, so the error says what to do in each case."""
    title, old, new = pair
    sentences = [f"{title} lacks the stored name{'s' if len(names) > 1 else ''} {listed(names)}"]
    if decorator := _stored_as_decorator(old, new):
        sentences.append(f"For a rename that keeps the meaning and the unit, write {decorator} above the class")
    if any(old.parts[name].sort == PRIVATE_ATTRIBUTE for name in names):
        sentences.append("A private attribute cannot be renamed, so keep its first name")
    if required := _required_fields(old, names):
        sentences.append(f"For a removal, first deploy a release with a constant default for {listed(required)}")
        sentences.append(f"In the release after it, write {_retired_decorator(names)} above the class")
    else:
        sentences.append(f"For a removal, write {_retired_decorator(names)} above the class")
    return ". ".join([*sentences, "The values then stay stored"])


def _missing_defaults(pair: _ClassPair) -> Iterator[str]:
    """Yields an error for each new attribute, and each new field without an annotation, that has no default.

    A new annotated field without a default passes here. The check of the rows finds the objects that lack it.
    """
    title, old, new = pair
    for name, part in new.parts.items():
        is_new = name not in old.parts and name not in old.retired
        if not is_new or part.default:
            continue
        if part.sort == ATTRIBUTE:
            yield (
                f"{title}.{part.name} is new, and __init__ runs only for a new group. Give it a constant default in the body of "
                f"the class: `{part.name}: {part.type} = ...`"
            )
        elif not part.is_annotated:
            yield f"{title}.{part.name} is new, and no constructor runs for a stored object. Annotate it, with a constant default"


def _retired_too_early(pair: _ClassPair) -> Iterator[str]:
    """Yields an error if the new class retires fields without which the old class cannot read an object."""
    title, old, new = pair
    if required := _required_fields(old, new.retired):
        harm = "Its callers and a rollback could not read the new objects"
        if old.parts[required[0]].sort == ATTRIBUTE:
            harm = "After a rollback, a new group would lack the value"
        yield (
            f"{title} retires {listed(required)}, but the running release has no default there. {harm}. "
            f"First deploy a release with a constant default for {listed(required)}"
        )


def _is_enum(cls: StoredClass) -> bool:
    return cls.sort in (ENUM, FLAGS)


def _removed_names(old: StoredClass, new: StoredClass) -> list[str]:
    """Returns the stored names of the old parts that the new class neither has nor retires."""
    return [name for name in old.parts if name not in (*new.parts, *new.retired, ITEMS)]


def _required_fields(old: StoredClass, names: list[str]) -> list[str]:
    """Returns those of the ``names`` that are fields or attributes without a default in the old class. A TypedDict has none."""
    if old.sort == TYPED_DICT:
        return []
    fields = [name for name in names if name in old.parts and old.parts[name].sort in (FIELD, ATTRIBUTE)]
    return [name for name in fields if not old.parts[name].default]


# -- the code that the errors suggest


def _type_change_advice(name: str) -> str:
    if name == ITEMS:
        return "Allow both types, as in `Old | New`, and replace the items with commands"
    return "Keep it, add another name for the new type, and fill that with a backfill"


def _retired_decorator(names: list[str]) -> str:
    return '@paxos.retired("' + '", "'.join(names) + '")'


def _stored_as_decorator(old: StoredClass, new: StoredClass) -> str:
    """Returns the decorator that would declare the removed parts as renamed, or "" if no rename is possible.

    It pairs a removed part with an added one only if no other removed or added part has their sort and type. Otherwise it
    writes NEW_NAME, for the programmer to fill in.
    """
    removed = {name: old.parts[name] for name in _removed_names(old, new) if _can_be_renamed(old.parts[name])}
    added = _added_parts(old, new)
    if not removed or not added or old.sort == TYPED_DICT:
        return ""
    arguments = []
    for name, part in removed.items():
        candidates = _names_of_similar(part, added)
        is_unambiguous = len(candidates) == 1 and len(_names_of_similar(part, removed.values())) == 1
        new_name = candidates[0] if is_unambiguous else "NEW_NAME"
        arguments.append(f'{new_name}="{name}"')
    return f"@paxos.stored_as({', '.join(arguments)})"


def _added_parts(old: StoredClass, new: StoredClass) -> list[StoredPart]:
    """Returns the parts of the new class that may be old parts under a new name."""
    added = []
    for name, part in new.parts.items():
        # A union of releases may have the new name already. But then some release has lacked it.
        was_always_there = name in old.parts and not old.parts[name].may_lack
        has_stored_as = part.name != name
        if name != ITEMS and not was_always_there and not has_stored_as and _can_be_renamed(part):
            added.append(part)
    return added


def _names_of_similar(part: StoredPart, others: Iterable[StoredPart]) -> list[str]:
    """Returns the names in the code of those ``others`` that have the sort and the type of ``part``."""
    return [each.name for each in others if each.sort == part.sort and each.type == part.type]


def _can_be_renamed(part: StoredPart) -> bool:
    """Whether ``stored_as`` can rename a part. Pydantic keeps private attributes and extras as plain data."""
    return part.sort != PRIVATE_ATTRIBUTE and part.name != EXTRA
