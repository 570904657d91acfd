"""Compares types by the texts that a schema has for them. The code of the older type may be gone.

A text looks like an annotation: ``dict[str, int] | None``. A *choice* is one member of a union. A release *widens* a type if it
still allows all old values.
"""

import collections
import re
from collections import abc
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from paxos.typed.codec.classes import type_name
from paxos.typed.codec.containers import CONTAINERS
from paxos.typed.codec.leaves import LEAVES

ANY: Final = "Any"
_QUOTED: Final = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|<[^<>]*>""")
_LIMITS: Final = re.compile(r" with \w+=[^ ,\]]+(, \w+=[^ ,\]]+)*")
_STANDARD: Final = (
    *CONTAINERS, bool, collections.Counter, abc.Iterable, abc.Collection, abc.Sequence,
    abc.MutableSequence, abc.Mapping, abc.MutableMapping, abc.Set, abc.MutableSet,
    *(leaf.cls for leaf in LEAVES if isinstance(leaf.cls, type)),
)  # fmt: skip

#: One member of a union: its name, and its type arguments.
_Choice = tuple[str, list[str]]
#: How the texts of the literals of each class begin.
_LITERALS: Final = {
    "NoneType": "None$", "bool": "(True|False)$", "str": "['\"]", "bytes": "b['\"]", "int": r"-?\d+$",
    "float": r"-?(\d|inf$|nan$)", "list": r"\[", "tuple": r"\(", "dict": "{",
}  # fmt: skip


def _masked(text: str) -> str:
    return _QUOTED.sub(lambda found: "?" * len(found[0]), text)


def _split(text: str, separator: str) -> list[str]:
    """Splits a text, but not within brackets or quotes."""
    parts, start, depth = [], 0, 0
    for cut in re.finditer(rf"[][]|{re.escape(separator)}", _masked(text)):
        depth += (cut[0] == "[") - (cut[0] == "]")
        if cut[0] == separator and not depth:
            parts.append(text[start : cut.start()])
            start = cut.end()
    return [*parts, text[start:]]


def _choices(text: str) -> Iterator[_Choice]:
    """Yields the members of a union. Ignores limits such as ge=0, which apply only to calls."""
    for limits in [*_LIMITS.finditer(_masked(text))][::-1]:
        text = text[: limits.start()] + text[limits.end() :]
    for choice in _split(text, " | "):
        name, _, rest = choice.partition("[")
        arguments = _split(rest[:-1], ", ") if rest else []
        if name == "Literal":
            yield from (("None", []) if each == "None" else (name, [each]) for each in arguments)
        else:
            yield name, arguments


def without_aliases(text: str, aliases: Mapping[str, str]) -> str:
    """Replaces each alias by its type. Within itself, an alias becomes Any."""
    texts = []
    for name, arguments in _choices(text):
        if name in aliases:
            texts.append(without_aliases(aliases[name], {**aliases, name: ANY}))
            continue
        inner = arguments if name == "Literal" else [without_aliases(each, aliases) for each in arguments]
        texts.append(f"{name}[{', '.join(inner)}]" if inner else name)
    return " | ".join(texts)


def either(first: str, second: str) -> str:
    """Returns the union of two types."""
    known = _split(first, " | ")
    return " | ".join(known + [each for each in _split(second, " | ") if each not in known])


def without_type(union: str, part: str) -> str:
    """Returns a union without the choices of ``part``, if it has all of them."""
    known, unwanted = _split(union, " | "), _split(part, " | ")
    return " | ".join(each for each in known if each not in unwanted) if {*unwanted} <= {*known} else union


def _class_of(choice: _Choice) -> _Choice:
    """Replaces a literal by its class."""
    name, arguments = choice
    if name != "Literal":
        return choice
    if arguments[0].startswith("<"):
        return arguments[0][1:].partition(" ")[0], []
    for cls, pattern in _LITERALS.items():
        if re.match(pattern, arguments[0]):
            return cls, []
    return arguments[0].rpartition(".")[0], []  # a member of an enum


def classes_in(text: str) -> list[_Choice]:
    """Returns the name and the type arguments of each class in a union. A literal counts as its class."""
    return [*map(_class_of, _choices(text))]


class TypeOrder:
    """Compares an old type with a new one. The new code has these ``classes``."""

    def __init__(self, classes: Iterable[type]) -> None:
        self._classes = {type_name(base): base for cls in (*_STANDARD, *classes) for base in cls.__mro__[::-1]}

    def widens(self, old: str, new: str) -> bool:
        """Whether each value of the old type surely has the new type."""
        now = [*_choices(new)]
        return all(each in now or any(self._is_within(each, other) for other in now) for each in _choices(old))

    def overlaps(self, old: str, new: str) -> bool:
        """Whether both types have values in common. None and empty containers do not count, since they say nothing."""
        was, now = classes_in(old), classes_in(new)
        pairs = ((each, other) for each in was for other in now if each[0] != "None" or "None" in (old, new))
        return any(self._meets(each, other) or self._meets(other, each) for each, other in pairs)

    def _is_within(self, old: _Choice, new: _Choice) -> bool:
        if new[0] == "Literal":
            return old == new
        return self._matches(_class_of(old), new, self.widens)

    def _meets(self, narrow: _Choice, wide: _Choice) -> bool:
        return self._matches(narrow, wide, self.overlaps)

    def _matches(self, narrow: _Choice, wide: _Choice, compare: Callable[[str, str], bool]) -> bool:
        (name, parts), (base, wanted) = narrow, wide
        if base == ANY or (name, base) == ("int", "float"):
            return True
        if name != base and not self._is_subclass(name, base):
            return False
        if not wanted:
            return True
        if not parts:
            return all(compare(ANY, each) for each in wanted)
        if wanted[-1] == "..." or name == "tuple" != base:
            return all(compare(each, wanted[0]) for each in parts if each != "...")
        return len(parts) == len(wanted) and "..." not in parts and all(map(compare, parts, wanted, strict=False))

    def _is_subclass(self, name: str, base: str) -> bool:
        try:
            return issubclass(self._classes[name], self._classes[base])
        except KeyError, TypeError:  # a TypedDict or a protocol refuses the question
            return False
