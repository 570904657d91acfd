"""Says which class plain JSON stands for in each place of a state. A value of any other class needs a tag.

A state records the annotations of its fields as texts, such as ``list[Order] | None``. This module parses them into *hints*.
For example, with the hint ``datetime.date``, a JSON string is a date. A *tag* is the entry ``$type`` in a JSON object.
"""

import functools
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from paxos.offline.exports.header import MachineHeader
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.classes import type_name
from paxos.typed.codec.type_texts import ANY, classes_in
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE
from paxos.typed.tables.names import ENUM, FLAGS, TYPED_DICT, Names
from paxos.typed.tables.row_codec import Form

TYPE, VALUE, MAXLEN, FIELDS_GIVEN = "$type", "$value", "$maxlen", "$fields_set"
#: The class that most values of an abstract annotation have.
_USUAL: Final = {
    **{f"collections.{each}": "list" for each in ("Iterable", "Collection", "Sequence", "MutableSequence")},
    **{f"collections.{each}": "dict" for each in ("Mapping", "MutableMapping")},
    **{f"collections.{each}": "set" for each in ("Set", "MutableSet")},
    "pathlib.Path": "pathlib.PosixPath",
    "pathlib.PurePath": "pathlib.PurePosixPath",
}
_KEY_CLASSES: Final = {code: type_name(cls) for cls, code in CODES.items()} | {DOTS: "..."}


class Hint(NamedTuple):
    """The one class that an annotation names besides None, or else Any."""

    name: str
    arguments: tuple[str, ...] = ()
    fields: Mapping[str, str] = {}
    """The types of the fields, or those of the keys of a TypedDict."""
    allows_none: bool = True
    bases: frozenset[str] = frozenset([ANY])
    """All classes that the annotation names besides None. A subclass of a built-in class counts as that class."""

    def argument(self, index: int) -> str:
        return self.arguments[index] if index < len(self.arguments) else ANY

    def item(self, index: int) -> str:
        return self.argument(index if self.name == "tuple" and "..." not in self.arguments else 0)

    def entry(self, key: object) -> str:
        other = self.fields.get(ITEMS) or self.argument(1)
        return self.fields.get(key, other) if type(key) is str else other


NO_HINT: Final = Hint(ANY)


class StoredTypes:
    """The annotations of a state machine as texts. Those in the ``header`` of an export win, as they shaped its rows."""

    def __init__(
        self, names: Names, forms: Mapping[str, Form], key_types: Mapping[str, Any], header: MachineHeader | None = None
    ) -> None:
        self._names = names
        self._bases = {name: form.base for name, form in forms.items() if form.base}
        #: The type of the keys of each table.
        self.keys = {name: _key_text(each) for name, each in key_types.items()}
        #: The type of each field, by its class. The class "" has the attributes, and the rows of the tables.
        self.fields = {
            name: {field: part.type for field, part in each.parts.items()}
            for name, each in names.items()
            if each.sort not in (ENUM, FLAGS)
        }
        if header is not None:
            self.keys |= header.keys
            self.fields |= {name: self.fields.get(name, {}) | fields for name, fields in header.types.items()}
        self.hint = functools.cache(self._hint)

    def choices(self, text: str) -> list[Hint]:
        """Returns a hint for each class in a union."""
        found = []
        for name, arguments in classes_in(text):
            generic = f"{name}[{', '.join(arguments)}]"  # pydantic makes a class with such a name
            stored = generic if generic in self.fields else name
            if stored in self._names and self._names[stored].sort == TYPED_DICT:
                found.append(Hint("dict", (), self.fields[stored]))
            elif (
                stored in self.fields and stored != "frozendict"
            ):  # a schema lists that container like a class of the user
                found.append(Hint(stored, (), self.fields[stored]))
            else:
                found.append(Hint(_USUAL.get(name, name), tuple(arguments)))
        return found

    def _hint(self, text: str) -> Hint:
        choices = self.choices(text)
        allows_none = any(each.name in ("None", ANY) for each in choices)
        first, *others = [each for each in choices if each.name != "None"] or [NO_HINT]
        bases = frozenset(self._bases.get(each.name, each.name) for each in (first, *others))
        if {each.name for each in (first, *others)} == {"int", "float"}:
            first = Hint("float")
        elif any(each.name != first.name for each in others):
            first = NO_HINT
        elif any(each != first for each in others):
            first = Hint(first.name)
        return first._replace(allows_none=allows_none, bases=bases)


def _key_text(key_type: Any) -> str:
    if not isinstance(key_type, list):
        return _KEY_CLASSES[key_type] if isinstance(key_type, int) else str(key_type.name)
    if key_type[-1] == OR_NONE:
        return f"{_key_text(key_type[0])} | None"
    return f"tuple[{', '.join(map(_key_text, key_type))}]"
