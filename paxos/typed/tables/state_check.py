"""Checks in pages that a class can hold all values of a group, before it leads there for the first time (rule 85).

Writes go on meanwhile. So each pass checks a *pinned* state, a copy-on-write snapshot, and the next pass checks only the rows
that have changed since. narrowing.py decides which rows need a check at all, by the *marks* in their bytes.
"""

import contextlib
import re
from collections.abc import Callable, Generator, Iterator
from typing import Final

from paxos.alarm import is_from_signal
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.tables._keys import decode_key
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.attributes import attribute_names, attribute_violation, defaults_of
from paxos.typed.tables.binding import row_shapes
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.declared import key_hint, key_type
from paxos.typed.tables.enum_keys import KeyEnum, keeps_keys, with_enums
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import NO_STATE, Stored, StoredState
from paxos.typed.tables.view import Recorded, view_of

_PAGE_BYTES: Final = 64 << 10
_ROW_OVERHEAD_BYTES: Final = 100
#: Writers may be faster than the check. A row that it misses still refuses each call that reads it.
_MOST_PASSES: Final = 4
#: Finds each encoded ``ZoneInfo``: that of a ``datetime``, that of a ``time``, and a bare one.
_ZONE: Final = re.compile(rb"\x8c(?:\x02.{13}\x07|\x04.{9}\x07|\x07.)[A-Za-z]", re.DOTALL)


def check_zones(state: StoredState, owner: type) -> Iterator[None]:
    """Yields often. Raises TypeError if this machine lacks the time zone of a row in a table of the class."""
    for name in row_shapes(owner):
        rows = state.tables[stored_name(owner, name)].rows
        if (yield from _has_marks(_ZONE.search, rows)):
            codec = BareCodec(Recorded.decode(state.recorded).forms)
            for _, data in rows.changes_since(Rows()):
                try:
                    with contextlib.suppress(Malformed):  # that does not depend on the machine
                        if data and _ZONE.search(data):
                            codec.decode_row(data)
                except MissingResource as error:
                    raise TypeError(f"this node cannot read a row of {owner.__name__}.{name}: {error}") from None
                yield


def check_rows(applied: AppliedState, owner: type) -> Iterator[None]:
    """Yields after each page; write sets may be applied then. Raises TypeError if a stored value does not fit the class."""
    earlier = NO_STATE
    for _ in range(_MOST_PASSES):
        state, checksum = applied.pinned(), applied.checksum()
        try:
            yield from StateCheck(owner, state).pages(earlier)
        except MissingResource as error:
            raise TypeError(f"this node cannot read a value of {owner.__name__}: {error}") from None
        except (MemoryError, SystemExit) as error:  # the reader turns the other errors of user code into Malformed
            if is_from_signal(error):
                raise
            raise TypeError(f"reading a value of {owner.__name__} has raised {type(error).__name__}") from error
        if applied.checksum() == checksum:
            return
        earlier = state


class StateCheck:
    """One pass over a pinned ``state`` for the class ``owner``."""

    def __init__(self, owner: type, state: StoredState) -> None:
        self._owner, self._state, self._view = owner, state, view_of(owner, state.recorded)

    def pages(self, earlier: StoredState) -> Iterator[None]:
        """Checks the attributes, and the rows that differ from an ``earlier`` state."""
        owner, state = self._owner, self._state
        values = defaults_of(owner, self._view.codec) | state.defaults | state.assigned
        for stored in attribute_names(owner):
            if why := attribute_violation(owner, self._view, stored, values.get(stored)):
                raise self._refusal(why)
        for name in row_shapes(owner):
            stored = stored_name(owner, name)
            if stored in state.tables:
                checked = earlier.tables[stored].rows if stored in earlier.tables else Rows()
                yield from self._table(name, state.tables[stored], checked)

    def _table(self, name: str, table: Stored, checked: Rows) -> Iterator[None]:
        check, own_keys = self._view.checks.get(name), key_type(key_hint(rules_of(self._owner).hints[name]))
        lacks_members = not keeps_keys(table.key_type, own_keys)
        if not lacks_members and (check is None or not (yield from _has_marks(check.may_violate, table.rows))):
            return
        count, example, size = 0, "", 0
        for key, data in table.rows.changes_since(checked):
            if size >= _PAGE_BYTES:
                size = 0
                yield
            size += _ROW_OVERHEAD_BYTES + len(data or b"")
            if data is None:
                continue
            why = "" if check is None else check.violation(data)
            if lacks_members and not _is_key(own_keys, key):
                why = " has a key with a member that this code lacks"
            if why:
                count += 1
                example = example or f"[{decode_key(with_enums(table.key_type, KeyEnum.with_texts), key)!r:.500}]{why}"
        if count:
            title = f"{self._owner.__name__}.{name}"
            raise self._refusal(
                f"{count:,} of {table.rows.count:,} rows of {title} would not fit. For example, {title}{example}"
            )

    def _refusal(self, why: str) -> TypeError:
        advice = Changes(self._view.names, self._owner).rename_advice()
        way_out = "Correct or delete the data with a command first, or let the class allow them"
        return TypeError(". ".join([why, *advice, way_out]))


def _has_marks(search: Callable[[bytes], object], rows: Rows) -> Generator[None, None, bool]:
    """Whether any row may need the check. A search of whole blocks is much faster than a loop over their rows."""
    for blocks in rows.shares():
        if search(b"".join(blocks)):
            return True
        yield
    return False


def _is_key(keys: object, data: bytes) -> bool:
    try:
        decode_key(keys, data)
    except Malformed:
        return False
    return True
