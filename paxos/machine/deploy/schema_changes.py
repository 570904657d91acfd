"""Compares a stored schema with new code: which parts of the state convert by name, and which need a hand-written conversion."""

from __future__ import annotations

import ast
import collections
import contextlib
import copy
import enum
import inspect
import re
from collections import abc
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, get_args

from typing_extensions import is_typeddict

from paxos.machine.codec._shapes import Shape
from paxos.machine.codec.annotations import AnnotationSite
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import (
    FIELDS_SET,
    TABLE,
    describe,
    is_foreign,
    is_immutable,
    type_name,
    written_defaults,
)
from paxos.machine.codec.containers import CONTAINERS
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.hints import parsed
from paxos.machine.codec.ordered_set import FrozenOrderedSet, OrderedSet
from paxos.machine.codec.texts import exact
from paxos.machine.deploy.bytecode import is_deterministic, set_by_constructor
from paxos.machine.deploy.steps import RECIPES, Names, full_name
from paxos.machine.state import StateSpec

T = TypeVar("T")

ANY: Final = "Any"
MODEL: Final = "a pydantic model"
_NOTE: Final = "note"
_QUOTED: Final = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|<[^<>]*>""")
_LIMITS: Final = re.compile(r" with \w+=[^ ,\]]+(, \w+=[^ ,\]]+)*")
_MAPPING: Final = re.compile(r"^[\w.]*([dD]ict|Mapping|Table)\[(?!Any,)")
_STANDARD: Final[dict[str, type]] = {
    type_name(kind): kind
    for kind in (
        *CONTAINERS, bool, collections.Counter, OrderedSet, FrozenOrderedSet, abc.Iterable, abc.Collection, abc.Sequence,
        abc.MutableSequence, abc.Mapping, abc.MutableMapping, abc.Set, abc.MutableSet,
    )
}  # fmt: skip


# -- notes: the facts that a conversion needs once the old code is gone


def notes(state: StateSpec) -> Iterator[tuple[str, str]]:
    """Yields the entries of a schema that only a conversion reads. They never cause code to be refused."""
    owner = state.rules.owner
    if items := _items(state):
        yield f"{_NOTE}/items", items
    yield from _class_notes(state.stored.classes)
    for kind in (owner, *state.stored.in_state):
        for name, make in () if issubclass(kind, enum.Enum) else describe(kind).defaults.items():
            if literal(exact(make())) is ...:
                with contextlib.suppress(Unstorable):  # an unstorable default is code, and never a part of the state
                    data = state.codec.encode_arguments(b"", (make(),), None)
                    yield f"{_NOTE}/default {'' if kind is owner else type_name(kind)}.{name}", data.hex()


def _items(state: StateSpec) -> str:
    return " | ".join(each.text for each in item_shapes(state))


def item_shapes(state: StateSpec) -> list[Shape]:
    """Returns the type arguments of the base classes, such as ``Mail`` in ``Queue[Mail]``."""
    bases = [each for base in state.rules.owner.__mro__ for each in vars(base).get("__orig_bases__", ())]
    hints = [hint for base in bases for hint in get_args(base) if not isinstance(hint, TypeVar)]
    return [state.stored.copy().shape(hint, AnnotationSite("", True)) for hint in hints]


def _class_notes(classes: Iterable[type]) -> Iterator[tuple[str, str]]:
    for kind in classes:
        if issubclass(kind, enum.Enum) or (name := type_name(kind)) in _STANDARD:
            continue
        description = describe(kind)
        if description.container is not None:
            yield f"{_NOTE}/base {name}", type_name(description.container.kind)
        elif description.frozen and kind.__hash__ is not object.__hash__:
            yield f"{_NOTE}/equality {name}", "by value"
        if names := _unannotated(kind):
            yield f"{_NOTE}/attributes {name}", ", ".join(names)


def _unannotated(kind: type) -> list[str]:
    description = describe(kind)
    names = [*set_by_constructor(kind), *(getattr(kind, "_fields", ()) if issubclass(kind, tuple) else ())]
    apart = {*description.fields, *description.skipped, *getattr(kind, "__private_attributes__", ())}
    return [name for name in names if name not in apart]


def undeclared(classes: list[type]) -> Iterator[tuple[str, str]]:
    """Yields schema entries for classes that occur in a state but not in its schema."""
    yield from _class_notes(classes)
    for kind in classes:
        key = f"class {type_name(kind)}"
        if issubclass(kind, enum.Enum):
            yield key, "an enum of flags" if issubclass(kind, enum.Flag) else "an enum"
            yield from ((f"{key}/member {name}", exact(each.value)) for name, each in kind.__members__.items())
        else:
            yield key, describe(kind).style
            yield from ((f"{key}/field {name}", ANY) for name in describe(kind).fields)


# -- the texts of a schema


def literal(text: str) -> Any:
    """Parses a text from :func:`exact` back into its value. Returns ``...`` if the text is not a literal."""
    try:
        return ast.literal_eval(parsed(text, mode="eval"))
    except (SyntaxError, ValueError):
        return ...


def _masked(text: str) -> str:
    return _QUOTED.sub(lambda found: "?" * len(found[0]), text)


def _split(text: str, separator: str) -> list[str]:
    """Splits a text, but not within brackets or quotes."""
    masked = _masked(text)
    cuts = [each.span() for each in re.finditer(re.escape(separator), masked)]
    edges = [
        0,
        *(at for cut in cuts if masked.count("[", 0, cut[0]) == masked.count("]", 0, cut[0]) for at in cut),
        None,
    ]
    return [text[start:end] for start, end in zip(edges[::2], edges[1::2], strict=True)]


def _choices(text: str, aliases: Mapping[str, str]) -> Iterator[tuple[str, list[str]]]:
    """Yields the name and type arguments of each member of a union. Ignores value constraints, which apply only to calls."""
    for limits in [*_LIMITS.finditer(_masked(text))][::-1]:
        text = text[: limits.start()] + text[limits.end() :]
    for choice in _split(text, " | "):
        name, _, rest = choice.partition("[")
        arguments = _split(rest[:-1], ", ") if rest else []
        if name in aliases and not arguments:
            yield from _choices(aliases[name], {each: aliases[each] for each in aliases if each != name})
        elif name == "Literal":
            yield from ((name, [each]) for each in arguments)
        else:
            yield name, arguments


class OldClass:
    """One class, as a schema describes it."""

    def __init__(self) -> None:
        self.style, self.bases = "", list[str]()
        self.container: type | None = None
        self.by_value = False
        #: The texts of the types, of the defaults, and of the values of an enum.
        self.fields, self.defaults, self.members = dict[str, str](), dict[str, str](), dict[str, str]()
        #: The defaults that cannot be parsed back from their text, as encoded bytes.
        self.encoded: dict[str, bytes] = {}
        #: Only for the state machine: the checksums of the values that ``__init__`` sets.
        self.initial: dict[str, str] = {}
        #: The fields whose values the conversion leaves out.
        self.dropped: set[str] = set()
        #: The new name of each renamed field.
        self.renamed: dict[str, str] = {}
        #: By their new names: the fields that the conversion may change, and those that it must set.
        self.named, self.unset = set[str](), set[str]()

    def moved(self, values: Mapping[str, T]) -> dict[str, T]:
        """Returns the values under their new names, without the dropped ones."""
        return {self.renamed.get(name, name): each for name, each in values.items() if name not in self.dropped}

    def add(self, name: str, text: str) -> None:
        self.fields[name], *default = _split(ANY if text == "not annotated" else text, " = ")
        if default:
            self.defaults[name] = default[0]


@cached
def defaults_of(kind: Any) -> dict[str, Callable[[], object]]:
    """Returns a default factory for each field whose default is the same on all nodes."""
    if issubclass(kind, tuple):
        written: Any = [(name, value, None, ...) for name, value in getattr(kind, "_field_defaults", {}).items()]
    else:
        written = [*written_defaults(kind, describe(kind).fields)]
        for name, each in getattr(kind, "__private_attributes__", {}).items():
            written.append((name, each.default, each.default_factory, type(each)().default))
    found: dict[str, Callable[[], object]] = {}
    for name, default, factory, nothing in written:
        if default is not nothing:
            found[name] = partial((lambda same: same) if is_immutable(default) else copy.deepcopy, default)
        elif callable(factory) and is_deterministic(factory):
            with contextlib.suppress(TypeError):  # attrs and pydantic have factories that need the other fields
                factory()
                found[name] = factory
    return found


class Obstacle(NamedTuple):
    """A field of the class ``kind`` that needs a conversion, or a name in the conversion."""

    kind: str
    field: str
    why: str
    is_filled: bool = False
    """Whether the name is enough, because the library converts the values."""


class Changes:
    """The differences between the state of a stored schema and that of new code. Raises TypeError if a rename is impossible.

    For ``drop``, see :class:`Steps`. ``names`` are those of the conversion, if one runs. With ``by_rows``, a narrower type within
    a table is no obstacle, because each row is checked.
    """

    def __init__(
        self,
        schema: Mapping[str, str],
        after: StateSpec,
        drop: Container[str] = (),
        names: Names | None = None,
        *,
        by_rows: bool = False,
    ) -> None:
        self._after, self._names = after, names
        #: The classes by name. The old state machine has the empty name.
        self.old: dict[str, OldClass] = collections.defaultdict(OldClass)
        self.new = _STANDARD | {type_name(kind): kind for kind in (*after.stored.classes, *after.stored.fields)}
        self._aliases: dict[str, str] = {}
        for key in sorted(schema):
            self._read(key, schema[key])
        self.old_tables = {name for name, text in self.old[""].fields.items() if text.startswith(f"{TABLE}[")}
        #: The type of each attribute of the new state machine.
        self.attributes = {name: each.text for name, each in after.rules.attributes.items()}
        if names is not None:
            self._take(names)
        #: The attributes and fields that the new code lacks, and that the conversion does not name.
        self.gone = {full_name(name, field): (name, field) for name, field in self._gone()}
        for name, field in [self.gone[each] for each in self.gone if each in drop]:
            self.old[name].dropped.add(field)
        #: The classes whose objects a conversion must build again, each with a reason.
        self._rebuilt = {name: why for name in [*self.old] if name and (why := self._why_rebuilt(name))}
        #: The classes and the enums that have lost their name or a member, each with a reason.
        self._shrunk = {name: why for name in [*self.old] if name and (why := self._why_shrunk(name))}
        #: The classes and the attributes whose values may or may not fit their new types.
        self.unsure: set[str] = set()

        items, attributes = schema.get(f"{_NOTE}/items", ANY), self.old[""].moved(self.old[""].fields)
        tables = {name for name in describe(after.rules.owner).tables if attributes.get(name, "").startswith(TABLE)}
        others = [items, schema.get(f"{_NOTE}/shown", ANY), *(attributes[each] for each in attributes.keys() - tables)]
        outside = self.classes_in(" | ".join(others))
        inside = self.classes_in(" | ".join(attributes[each] for each in tables))
        self._checked = tables | (inside - outside) if by_rows else set()
        #: The classes whose objects do not convert, each with a reason.
        self.changed = self._shrunk | self._rebuilt
        found = [each for name in [*self.old] if self.has_fields(name) for each in self._obstacles(name)]
        #: The obstacles in the attributes, and in the classes that the state is known to hold.
        self.obstacles = [each for each in found if not each.kind or each.kind in inside | outside]
        #: Why the items of a recipe do not convert, or "" if they do.
        self.items = self._why_unset("each item", items, _items(after) or ANY) or self._reason(items, self._shrunk)
        if self.items and names is None:  # after a conversion, each item is checked
            self.obstacles.append(Obstacle("", RECIPES, self.items))

    def _read(self, key: str, text: str) -> None:
        whole, _, part = key.partition("/")
        (noun, _, name), (sort, _, inner) = whole.partition(" "), part.partition(" ")
        match noun, sort:
            case "attribute", "":
                self.old[""].add(name, text)
            case "alias", "":
                self._aliases[name] = text
            case "class" | "subclass", "":
                self.old[name].style, *self.old[name].bases = text.split(", derived from ")
            case "class" | "subclass", "field":
                self.old[name].add(inner, text)
            case "class" | "subclass", "member":
                self.old[name].members[inner] = text
            case "note", "base":
                self.old[inner].container = _STANDARD[text]
            case "note", "equality":
                self.old[inner].by_value = True
            case "note", "attributes":
                self.old[inner].fields.update(dict.fromkeys(text.split(", "), ANY))
            case "note", "initial":
                self.old[""].initial[inner] = text
            case "note", "default":
                name, _, field = inner.rpartition(".")
                self.old[name].encoded[field] = bytes.fromhex(text)

    def has_fields(self, name: str) -> bool:
        """Whether the objects of an old class can be read field by field. Those of a TypedDict do not show their class."""
        kind = self.new.get(name, dict)
        is_whole = is_foreign(kind) or is_typeddict(kind) or issubclass(kind, enum.Enum)
        return not name or not (is_whole or self._why_rebuilt(name))

    def new_fields(self, name: str) -> dict[str, str]:
        """Like :meth:`fields`, but by the name of the class."""
        return self.fields(self.new[name]) if name in self.new else {} if name else self.attributes

    def _take(self, names: Names) -> None:
        """Notes the names of a conversion in their classes, and in the subclasses."""

        def places(full: str) -> list[tuple[OldClass, str]]:
            kind, _, field = full.rpartition(".")
            return [(old, field) for name, old in self.old.items() if kind == name or kind in old.bases]

        for full, new in names.renames.items():
            kind, _, field = full.rpartition(".")
            if full in self.old:
                raise TypeError(
                    f"renames= cannot rename the class {full}. Remove it there, and build each object again"
                )
            if kind not in self.old or field not in self.old[kind].fields:
                raise TypeError(f"renames= has {full}, but the stored state has no such field or attribute")
            if not self.has_fields(kind):
                raise TypeError(f"renames= cannot move {full}. Remove it there, and build each {kind} again")
            if new not in self.new_fields(kind):
                raise TypeError(f"renames= moves {full} to {full_name(kind, new)}, but the code does not declare that")
            for old, _ in places(full):
                old.renamed[field] = new
        for old, field in [each for full in names.drops for each in places(full)]:
            old.dropped.add(field)
        for old, field in [each for full in names.changes for each in places(full)]:
            old.named.add(field if field in old.renamed.values() else old.renamed.get(field, field))
        for old, field in [each for full in names.restores for each in places(full)]:
            old.named.add(field)
            old.unset.add(field)
        for name, old in self.old.items():
            old.unset &= self.new_fields(name).keys()
            if names.is_reverse:  # the conversion has made these fields from others, and the reverse undoes that
                old.dropped |= old.named - self.new_fields(name).keys()
            if old.dropped & old.renamed.keys() or len({*old.renamed.values()}) < len(old.renamed):
                raise TypeError(f"renames= would lose a value of {name or 'the state'}: use each name only once")

    def _gone(self) -> Iterator[tuple[str, str]]:
        for name in filter(self.has_fields, [*self.old]):
            old = self.old[name]
            known = {*self.new_fields(name)}.difference(old.renamed.values()).union(old.renamed, old.dropped)
            yield from ((name, each) for each in old.fields if each not in known and not each.startswith("__pydantic_"))

    def fields(self, kind: type) -> dict[str, str]:
        """Returns the type of each field of a new class."""
        found = {name: shape.text for name, shape in self._after.stored.fields.get(kind, {}).items()}
        return (
            found
            if is_typeddict(kind) or issubclass(kind, enum.Enum)
            else found | dict.fromkeys(_unannotated(kind), ANY)
        )

    def why_not(self, where: str, old: str, new: str | None) -> str:
        """Returns why the values of an old type do not fit a new type, or "" if they fit."""
        if new is None:
            return f"{where} is gone"
        return "" if self._fits(old, new, ()) else f"{where} was `{old}`, and is `{new}` now"

    def _reason(self, text: str, reasons: Mapping[str, str]) -> str:
        """Returns the reason for the first class that a type names directly."""
        found = self.classes_in(text, deep=False) & reasons.keys() if reasons else ()
        return reasons[min(found)] if found else ""

    def _why_unset(self, where: str, old: str, new: str) -> str:
        """Returns why the library cannot fill in a field, or "" if it can."""
        if old.startswith(TABLE) != new.startswith(TABLE):
            (was, is_mapping), (now, stays_mapping) = (_MAPPING.subn("dict[", each) for each in (old, new))
            if not (is_mapping and stays_mapping and self._fits(was, now, ())):
                return f"{where} was `{old}`, and is `{new}` now"
            return self._reason(old, self._rebuilt)
        return self.why_not(where, old, new) or self._reason(old, self._rebuilt)

    def _obstacles(self, name: str) -> list[Obstacle]:
        """Compares the fields of a class, and notes which of them the conversion must set."""
        old, new, title = self.old[name], self.new_fields(name), name or self._after.rules.owner.__name__
        gone = [field for kind, field in self.gone.values() if kind == name and field not in old.dropped]
        kept = old.moved({field: text for field, text in old.fields.items() if field not in gone})
        misfits, others = {field: f"{title}.{field} is gone" for field in gone}, list[Obstacle]()
        for field in [each for each in kept if each in new]:
            where, was, now = f"{title}.{field}", kept[field], new[field]
            why = self._why_unset(where, was, now)
            if why or (was != now and (ANY in was or was.count("[") < now.count("["))):
                self.unsure.add(name or field)
            if field in old.named:
                old.unset |= {field} if why else set()
            elif (name or field) in self._checked:
                continue
            elif why:
                misfits[field] = why
            elif was.startswith(TABLE) != now.startswith(TABLE):
                why = f"{where} was `{was}`, and is `{now}` now. A table has the order of its keys"
                others.append(Obstacle(name, field, why, is_filled=True))
            elif why := self._reason(was, self._shrunk):
                others.append(Obstacle(name, field, why))
        for field in [each for each in new if name and each not in kept and not _has_default(self.new[name], each)]:
            if self._names is None:
                misfits[field] = f"{name}.{field} is new, and has no default that is surely the same on all nodes"
            else:
                old.unset.add(field)
        if new.keys() - kept.keys() and getattr(self.new.get(name), "model_config", {}).get("extra") == "allow":
            self.unsure.add(name)  # a row may have a new field as an extra
        if name and misfits:
            self.changed[name] = next(iter(misfits.values()))
        return [Obstacle(name, *each) for each in misfits.items()] + others

    def _why_shrunk(self, name: str) -> str:
        if (kind := self.new.get(name)) is None:
            return f"the class {name} is gone"
        members = getattr(kind, "__members__", ())
        return next((f"{name}.{each} is gone" for each in self.old[name].members if each not in members), "")

    def _why_rebuilt(self, name: str) -> str:
        old, kind = self.old[name], self.new.get(name)
        if kind is None or is_foreign(kind):
            return ""
        is_enum, is_dict = issubclass(kind, enum.Enum), is_typeddict(kind)
        container = None if is_enum or is_dict else describe(kind).container
        sorts = {
            "an enum": is_enum,
            "an enum of flags": issubclass(kind, enum.Flag),
            "a TypedDict": is_dict,
            MODEL: hasattr(kind, FIELDS_SET),
        }
        if old.container is not (container and container.kind) or any(
            old.style.startswith(each) != sorts[each] for each in sorts
        ):
            return f"{name} was {old.style}, and is another sort of class now"
        if not is_dict:
            return ""
        fields = self.fields(kind)
        for field, text in old.fields.items():
            if why := self.why_not(f"{name}.{field}", text, fields.get(field)):
                return why
        for field in [each for each in fields if each not in old.fields]:
            if not fields[field].startswith("NotRequired["):
                return f"{name}.{field} is new"
        return ""

    def classes_in(self, text: str, *, deep: bool = True) -> set[str]:
        """Returns the classes that a value of an old type may contain. Only with ``deep``, also those in their fields."""
        texts, found = [text], set[str]()
        for each in texts:
            masked = _masked(each)
            for name in [name for name in (*self.old, *self._aliases) if name and name in masked and name not in found]:
                if re.search(rf"(?<![\w.]){re.escape(name)}(?![\w.])", masked):
                    found.add(name)
                    if name in self._aliases:
                        texts.append(self._aliases[name])
                    elif deep or not self.has_fields(name):
                        texts += self.old[name].moved(self.old[name].fields).values()
                    texts += [derived for derived, old in self.old.items() if name in old.bases]
        return found - self._aliases.keys()

    def is_named(self, name: str) -> bool:
        """Whether ``changes=`` has a name. That may be the field of a class that the old code lacks."""
        return self._names is not None and name in self._names.changes

    def is_complete(self, text: str) -> bool:
        """Whether each value of an old type converts without the help of a conversion."""
        return not any(each in self.changed or self.old[each].unset for each in self.classes_in(text))

    def _fits(self, old: str, new: str, assumed: tuple[tuple[str, str], ...]) -> bool:
        if (old, new) in assumed:  # an alias may contain itself
            return True
        choices = [*_choices(new, self._after.stored.aliases)]
        fits = partial(self._fits, assumed=(*assumed, (old, new)))
        if new.startswith("NotRequired[") and not old.startswith("NotRequired["):
            return fits(old, choices[0][1][0])
        return all(
            any(self._is_within(*each, *other, fits) for other in choices) for each in _choices(old, self._aliases)
        )

    def _is_within(
        self, old: str, parts: list[str], new: str, wanted: list[str], fits: Callable[[str, str], bool]
    ) -> bool:
        if ANY in (old, new) or (old, new) == ("int", "float"):  # a new annotation may be more specific than Any
            return True
        if old == "Literal":
            value = literal(parts[0])
            kind = parts[0].rpartition(".")[0] if value is ... else "None" if value is None else type(value).__name__
            return parts == wanted if new == old else kind == new
        if old != new:
            base = self.new.get(new)
            if old not in self.new or base is None or is_typeddict(base) or not issubclass(self.new[old], base):
                return False
        if wanted[-1:] == ["..."] or (old == "tuple" != new and wanted):
            return all(fits(each, wanted[0]) for each in parts if each != "...")
        return not parts or not wanted or (len(parts) == len(wanted) and all(map(fits, parts, wanted)))


def _has_default(kind: type, name: str) -> bool:
    if name in defaults_of(kind):
        return True
    return name not in describe(kind).fields and not hasattr(inspect.getattr_static(kind, name, property), "__get__")


def check_release(stored: Mapping[str, str], after: StateSpec) -> None:
    """Raises TypeError if the schemas show that a class cannot follow the one with the schema ``stored``."""
    if obstacles := Changes(stored, after, by_rows=True).obstacles:
        raise TypeError("; ".join(each.why for each in obstacles))
