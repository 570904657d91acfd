"""An index without its class: its definition by stored names, and its content (rule 79).

*Stored names* are those in the data, which survive a rename in the code. The content is the entries, and *notes* on the rows that
the backfill has met. A *fault* is a row that the index cannot take, such as a duplicate. ``entries.zones`` has two counts for
each field: its datetimes without a time zone, and those with one. Python cannot order a mix of both.
"""

import functools
import re
from typing import Any, Final, NamedTuple

import msgspec

from paxos.typed.codec.type_texts import ANY
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE, decode_key
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.enum_keys import read_key_type, with_enums
from paxos.typed.tables.names import ROOT, Names
from paxos.typed.tables.row_codec import Form
from paxos.typed.tables.view import Recorded

#: The key of the note that a row has lacked a field. A later filler gives such a row a value, so the index begins again.
LACKING: Final = b""
#: The note of a *fault* has this byte and the key of the row. Its value begins with one of the next two bytes.
FAULT: Final = b"!"
#: The head of the row's entry follows.
DUPLICATE: Final = b"d"
#: The reason follows. The row has no entry.
UNSORTABLE: Final = b"u"


class IndexDefinition(msgspec.Struct, frozen=True, array_like=True):
    """Determines the entries for given rows. Its bytes identify an index, so it has no name from the code."""

    table: str
    fields: tuple[str, ...]
    renamed: dict[str, tuple[str, ...]]
    """The fields in each class of rows that has other stored names for them."""
    unique: bool
    key_type: list[Any]
    is_loose: bool
    """Whether the class can read a field of another type. Such a row is then a fault. Otherwise it only has no entry."""
    key_values: dict[str, bytes]
    """Those that differ from :attr:`StoredState.key_values`."""

    def with_texts(self) -> Any:
        """Returns the key type with ``str`` in the place of each enum. The name of a member has the same bytes."""
        return with_enums(self.key_type, lambda _: CODES[str])


@functools.lru_cache(maxsize=1024)
def read_definition(data: bytes) -> IndexDefinition:
    """Raises ValueError, DecodeError or RecursionError."""
    found = msgspec.msgpack.decode(data, type=IndexDefinition)
    key_type = read_key_type(found.key_type)
    counts = {len(each) for each in (found.fields, *found.renamed.values())}
    if counts != {len(key_type)} or key_type[-1] in (DOTS, OR_NONE):
        raise ValueError("an index needs one type for each of its fields")
    return msgspec.structs.replace(found, key_type=key_type)


class IndexState(NamedTuple):
    """The state of the indexes of a class. They are being filled if they are neither complete nor refused."""

    is_complete: bool
    is_refused: bool = False
    text: str = ""
    """The progress, or the reason for the refusal."""


class StoredIndex(NamedTuple):
    """The entries of an index, and notes on the rows that keep it from being complete."""

    definition: IndexDefinition
    entries: Rows
    notes: Rows

    @staticmethod
    def empty(definition: IndexDefinition) -> StoredIndex:
        entries = Rows()
        entries.zones = (0, 0) * len(definition.fields)
        return StoredIndex(definition, entries, Rows())

    def copy(self) -> StoredIndex:
        return StoredIndex(self.definition, self.entries.copy(), self.notes.copy())

    def is_outdated(self, before: bytes, after: bytes) -> bool:
        """Whether a change of the recorded schema may give other entries to the same rows."""
        if before == after:
            return False
        old, new, definition = Recorded.decode(before), Recorded.decode(after), self.definition
        for class_name in _classes_of_rows(old.names, definition.table):
            was, now = old.forms.get(class_name, Form()), new.forms.get(class_name, Form())
            for field in definition.renamed.get(class_name, definition.fields):
                if field in was.fields and field not in now.fields:  # an operator has dropped it
                    return True
                gets_default = (was.fields | was.fillers).get(field) != (now.fields | now.fillers).get(field)
                if gets_default and self.notes.get(LACKING) is not None:
                    return True
        return False

    def is_sound(self) -> bool:
        """Whether no row that the index has seen is in its way."""
        return self.notes.after(FAULT, True) is None and not self._with_mixed_zones()

    def _with_mixed_zones(self) -> list[str]:
        zones = self.entries.zones
        return [name for at, name in enumerate(self.definition.fields) if zones[2 * at] and zones[2 * at + 1]]

    def why_unsound(self, key_type: Any, row_count: int) -> str:
        """Describes the first fault. The arguments are those of the table."""
        table, as_texts = self.definition.table, with_enums(key_type, lambda _: CODES[str])

        def location(key: bytes) -> str:
            return f"{table}[{decode_key(as_texts, key)!r:.100}]"

        if (first := self.notes.after(FAULT, True)) is None:
            return f"`{self._with_mixed_zones()[0]}` has a time zone in only some rows of {table}"
        key, note = first[0].removeprefix(FAULT), first[1]
        count = self.notes.count if self.notes.get(LACKING) is None else self.notes.count - 1
        text = f"{count:,} of {row_count:,} rows of {table} are in its way"
        head = note.removeprefix(DUPLICATE)
        if note.startswith(DUPLICATE) and (twin := self.entries.after(head + key, False)) is not None:
            values = zip(self.definition.fields, decode_key(self.definition.with_texts(), head), strict=True)
            shown = " and ".join(f"{name}={value!r:.100}" for name, value in values)
            return f"{text}. It is unique, but {location(key)} and {location(twin[0][len(head) :])} both have {shown}"
        return f"{text}. It cannot sort {location(key)}: {note.removeprefix(UNSORTABLE).decode()}"


def _classes_of_rows(names: Names, table: str) -> list[str]:
    """Returns at least the classes that any release has allowed as rows of a table."""
    part = names[ROOT].parts.get(table)
    mentioned = {ANY} if part is None else {*re.findall(r"[\w.]+", part.allows)}
    return [class_name for class_name, each in names.items() if mentioned & {ANY, class_name, *each.traits}]
