"""Compares the stored names of two releases, and finds the changes that the classes alone rule out (rule 85)."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from paxos.errors import listed
from paxos.typed.codec.classes import EXTRA, type_name
from paxos.typed.codec.type_texts import TypeOrder
from paxos.typed.declarations import rules_of
from paxos.typed.tables.names import (
    ATTRIBUTE,
    ENUM,
    FIELD,
    FLAGS,
    ITEMS,
    PRIVATE_ATTRIBUTE,
    ROOT,
    TYPED_DICT,
    Names,
    StoredClass,
    StoredPart,
    names_of,
    stored_by_value,
)


class Changes:
    """The changes from the ``old`` names to those of the class ``owner``."""

    def __init__(self, old: Names, owner: type) -> None:
        stored = rules_of(owner).stored
        self._old, self._new, self._types = old, names_of(owner), TypeOrder([*stored.classes, *stored.fields])
        self._titles = {type_name(cls): cls.__name__ for cls in (*stored.classes, *stored.fields)}
        self._titles[ROOT] = owner.__name__
        self._in_events = {*map(type_name, stored.classes_in(rules_of(owner).events.values()))}

    def _pairs(self) -> list[tuple[str, StoredClass, StoredClass]]:
        return [(self._titles[name], old, self._new[name]) for name, old in self._old.items() if name in self._new]

    def _with_fields(self) -> list[tuple[str, StoredClass, StoredClass]]:
        pairs = [(title, old, new) for title, old, new in self._pairs() if old.in_state and old.sort == new.sort]
        return [(title, old, new) for title, old, new in pairs if old.sort not in (ENUM, FLAGS)]

    def check_release(self) -> None:
        """Raises TypeError if the class lacks an old name, or the default for a new one, or retires a required field."""
        found: list[str] = []
        for title, old, new in self._with_fields():
            found += [*_missing(title, old, new)] or _without_default(title, old, new)
        for title, old, new in self._pairs():
            found += _retired_too_early(title, old, new)
        self._refuse(found or [*self._unreadable_events()])

    def withdrawn_default(self, class_name: str, name: str) -> str:
        """Explains that a field has another default in the old names, and offers an unused name."""
        old, new = self._old[class_name], self._new[class_name]
        title, in_code, taken = self._titles[class_name], new.parts[name].name, {*old.parts, *new.parts, *new.retired}
        unused = next(f"{name}_{number}" for number in itertools.count(2) if f"{name}_{number}" not in taken)
        first = old.parts[name].default
        default = "another default" if first.startswith("<") else f"the default {first}"  # it may be only a checksum
        return (
            f"a withdrawn release has given {title}.{in_code} {default}, and the existing data "
            f'would keep that value. Use another name: write @paxos.stored_as({in_code}="{unused}") and '
            f'@paxos.retired("{name}") above the class'
        )

    def _unreadable_events(self) -> Iterator[str]:
        for class_name in sorted(self._in_events & self._old.keys() & self._new.keys()):
            for name, part in self._new[class_name].parts.items():
                if name not in self._old[class_name].parts and not part.default:
                    yield f"{self._titles[class_name]}.{part.name} is new, so the kept events lack it. Give it a constant default"

    def check_defaults(self) -> None:
        """Raises TypeError if the class lacks the default for a new name."""
        self._refuse([reason for pair in self._with_fields() for reason in _without_default(*pair)])

    def check_types(self) -> None:
        """Raises TypeError if an old name has an incompatible type."""
        self._refuse([*self._other_types()])

    def _refuse(self, reasons: list[str]) -> None:
        if reasons:
            raise TypeError(".\n".join([*self.renames(), *reasons]))

    def renames(self) -> Iterator[str]:
        """Yields the advice for each class and each member that may have been renamed."""
        gone = {name: each.sort for name, each in self._old.items() if name not in self._new and each.in_state}
        for name, sort in gone.items():
            if added := [
                self._titles[each] for each in self._new if self._new[each].sort == sort and self._may_be(name, each)
            ]:
                yield f'If you have renamed {name} to {" or ".join(added)}, write @paxos.stored_as("{name}") above that class'
        for title, old, new in self._pairs():
            if old.sort == new.sort and old.sort in (ENUM, FLAGS) and (rename := _rename(old, new)):
                yield f"If you have renamed a member, write {rename} above {title}"

    def _may_be(self, gone: str, present: str) -> bool:
        """A union may already have the new name. The same fields then suggest a rename."""
        return present not in self._old or self._old[gone].parts.keys() == self._new[present].parts.keys()

    def _other_values(self) -> Iterator[str]:
        traits = {trait for each in self._old.values() if each.in_state for trait in each.traits}
        for class_name in sorted(self._old.keys() & self._new.keys()):
            for name, now in self._new[class_name].parts.items() if self._new[class_name].sort in (ENUM, FLAGS) else ():
                for other in self._old[class_name].parts:
                    if other != name and stored_by_value(class_name, other, now.default) in traits:
                        yield (
                            f"{self._titles[class_name]}.{now.name} has the value {now.default}, which a model with "
                            f"use_enum_values stores for {other}. Give it an unused value"
                        )

    def conflicts(self) -> Iterator[tuple[str, str]]:
        """Yields the class and the stored name of each part that has an incompatible type."""
        for class_name, old in self._old.items():
            for name, now in self._new[class_name].parts.items() if old.in_state and class_name in self._new else ():
                was = old.parts.get(name, now)
                if was.sort != now.sort or not self._types.overlaps(was.type, now.type):
                    yield class_name, name

    def _other_types(self) -> Iterator[str]:
        yield from self._other_values()
        for title, old, new in self._pairs():
            if old.sort != new.sort:
                yield f"{title} is stored as {old.sort}, and cannot become {new.sort}. Give the new class another name"
                continue
            bits = {each.sort: name for name, each in old.parts.items() if old.sort == FLAGS}
            for name, now in new.parts.items() if old.in_state else ():
                was, where = (
                    old.parts.get(name, now),
                    f"each item of {title}" if name == ITEMS else f"{title}.{now.name}",
                )
                if bits.get(now.sort, name) != name:
                    yield f"{where} is {now.sort}, which stands for {bits[now.sort]} in the stored data. Give it an unused value"
                elif was.sort != now.sort:
                    yield f"{where} is stored as {was.sort}, and cannot become {now.sort}. {_another_name(name)}"
                elif not self._types.overlaps(was.type, now.type):
                    yield f"{where} is stored as `{was.type}`, and cannot become `{now.type}`. {_another_name(name)}"


def _another_name(name: str) -> str:
    if name == ITEMS:
        return "Allow both types, as in `Old | New`, and replace the items with commands"
    return "Keep it, add another name for the new type, and fill that with a command"


def _gone(old: StoredClass, new: StoredClass) -> list[str]:
    return [name for name in old.parts if name not in (*new.parts, *new.retired, ITEMS)]


def _has_stored_name(part: StoredPart) -> bool:
    """Whether ``stored_as`` can rename a part. Pydantic keeps private attributes and extras as plain data."""
    return part.sort != PRIVATE_ATTRIBUTE and part.name != EXTRA


def _required(old: StoredClass, names: list[str]) -> list[str]:
    """Returns those of the names without which the old class can make no object."""
    fields = [name for name in names if name in old.parts and old.parts[name].sort == FIELD]
    return [] if old.sort == TYPED_DICT else [name for name in fields if not old.parts[name].default]


def _retired_too_early(title: str, old: StoredClass, new: StoredClass) -> Iterator[str]:
    if required := _required(old, new.retired):
        yield (
            f"{title} retires {listed(required)}, but the running release has no default there. Its callers and a rollback "
            f"could not read the new objects. First deploy a release with a constant default for {listed(required)}"
        )


def _rename(old: StoredClass, new: StoredClass) -> str:
    """Returns the decorator for the names that are gone, if the class has also added names. Pairs only what is unambiguous."""
    in_all = [name for name, each in old.parts.items() if not each.may_lack]  # a union may already have the new names
    added = [each for name, each in new.parts.items() if name not in (*in_all, ITEMS) and each.name == name]
    added = [each for each in added if _has_stored_name(each)]
    gone = {name: old.parts[name] for name in _gone(old, new) if _has_stored_name(old.parts[name])}

    def alike(one: StoredPart, others: list[StoredPart]) -> list[str]:
        return [each.name for each in others if (each.sort, each.type) == (one.sort, one.type)]

    pairs = []
    for name, part in gone.items():
        is_clear = len(alike(part, added)) == len(alike(part, [*gone.values()])) == 1
        pairs.append(f'{alike(part, added)[0] if is_clear else "NEW_NAME"}="{name}"')
    return f"@paxos.stored_as({', '.join(pairs)})" if added and gone and old.sort != TYPED_DICT else ""


def _missing(title: str, old: StoredClass, new: StoredClass) -> Iterator[str]:
    def retire(names: list[str]) -> str:
        return '@paxos.retired("' + '", "'.join(names) + '")'

    if EXTRA in _gone(old, new):
        yield f'{title} may have stored extra fields. Keep it a pydantic model with extra="allow"'
    if gone := [name for name in _gone(old, new) if name != EXTRA]:
        sentences = [f"{title} lacks the stored name{'s' if gone[1:] else ''} {listed(gone)}"]
        if rename := _rename(old, new):
            sentences.append(f"For a rename that keeps the meaning and the unit, write {rename} above the class")
        if any(old.parts[name].sort == PRIVATE_ATTRIBUTE for name in gone):
            sentences.append("A private attribute cannot be renamed, so keep its first name")
        if required := _required(old, gone):
            sentences.append(f"For a removal, first deploy a release with a constant default for {listed(required)}")
            sentences.append(f"In the release after it, write {retire(gone)} above the class")
        else:
            sentences.append(f"For a removal, write {retire(gone)} above the class")
        yield ". ".join([*sentences, "The values then stay stored"])
    if forgotten := [name for name in old.retired if name not in (*new.parts, *new.retired)]:
        yield f"{title} needs {retire(forgotten)} again, so that no later release gets these stored values by chance"


def _without_default(title: str, old: StoredClass, new: StoredClass) -> Iterator[str]:
    for name, part in new.parts.items():
        if name in old.parts or name in old.retired or part.default:
            continue
        if part.sort == ATTRIBUTE:
            yield (
                f"{title}.{part.name} is new, and __init__ runs only for a new group. Give it a constant default in the body of "
                f"the class: `{part.name}: {part.type} = ...`"
            )
        elif not part.is_annotated:
            yield f"{title}.{part.name} is new, and no constructor runs for a stored object. Annotate it, with a constant default"
