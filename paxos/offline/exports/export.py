"""Writes the tables and attributes of a typed group at one instance, as JSON Lines or as a SQLite file.

A *typed* group runs a ``Replicated`` class. The export needs no code of the user, because the state records its own schema. So
it uses *stored names*: the names that tables and fields have in the data, which a rename in the code does not change.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any, BinaryIO, Final

import msgspec

from paxos.errors import ConfigError, PaxosError, StorageError, group_title, listed
from paxos.offline.exports._columns import Columns
from paxos.offline.exports._json_writer import JsonWriter
from paxos.offline.exports.growing_file import GrowingFile
from paxos.offline.exports.header import FORMAT, Header, MachineHeader, title
from paxos.offline.exports.spooled_state import SpooledState
from paxos.offline.moments import time_text
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import GroupSource, OfflineReplica
from paxos.typed.codec.errors import MissingResource
from paxos.typed.tables.attributes import is_absent
from paxos.typed.tables.names import ROOT

_PROGRESS_BYTES: Final = 1 << 16
_encode: Final = msgspec.json.encode


@contextmanager
def export_of(source: GroupSource, only: Collection[str] = ()) -> Iterator[Export]:
    """Yields the last state of a source. ``only`` selects tables and attributes. Raises PaxosError."""
    if not source.is_typed:
        raise ConfigError(
            f"{group_title(source.name)} has no paxos.Replicated, or has had no write yet. So it has no tables. Name another "
            "group with --group, or use `paxos sql export` for a database"
        )
    with ExitStack() as stack:
        factory = dict.fromkeys(source.classes[source.kind].machines, partial(SpooledState, stack))
        copy = stack.enter_context(replayed(source, factory, None, source.end, Rehearsal(source.name)))
        try:
            yield Export(source, copy, only)
        except sqlite3.Error as error:
            raise StorageError(
                f"SQLite cannot write the export: {error}. Check the free space, or use JSON Lines"
            ) from error


class Export:
    """A state that is ready to be written. :func:`export_of` makes it."""

    def __init__(self, source: GroupSource, copy: OfflineReplica, only: Collection[str]) -> None:
        self._progress = source.progress
        self._states = {id_: each for id_, each in copy.machines.items() if isinstance(each, SpooledState)}
        if not all(each.has_layout for each in self._states.values()):
            raise ConfigError(f"{group_title(source.name)} has no state before its first write. Use a later moment")
        self._writers = {id_: JsonWriter(each.present()) for id_, each in self._states.items()}
        known = {title(id_, name) for id_, each in self._writers.items() for name in each.types.fields[ROOT]}
        if unknown := {*only} - known:
            raise ConfigError(f"there is no table {min(unknown)!r}. The stored names are {listed(sorted(known))}")
        machines = {id_: self._describe(id_, only or known) for id_ in self._states}
        self.header = Header(FORMAT, source.name, copy.next, time_text(copy.state.agreed.times.wall), machines)

    def _describe(self, machine: int, wanted: Collection[str]) -> MachineHeader:
        state, types = self._states[machine].present(), self._writers[machine].types
        names = [name for name in types.fields[ROOT] if title(machine, name) in wanted]
        tables = {name: self._states[machine].count(name) for name in names if name in state.tables}
        attributes = [name for name in names if name in state.assigned or name in state.defaults]
        return MachineHeader(tables, attributes, types.keys, types.fields)

    @property
    def rows_with_copies(self) -> int:
        """The number of written rows in which a shared part has become copies."""
        return sum(each.rows_with_copies for each in self._writers.values())

    def _tables(self) -> list[tuple[int, str]]:
        return [(id_, table) for id_, each in self.header.machines.items() for table in each.tables]

    def _value(self, machine: int, name: str, stored: bytes, key: list[object]) -> Any:
        try:
            return self._writers[machine].value(name, stored)
        except (ValueError, MissingResource) as error:
            place = f"{title(machine, name)}{key or ''}"
            raise PaxosError(f"{place:.200} cannot be exported: {error}. --table selects the other tables") from error

    def _attributes(self) -> Iterator[tuple[str, Any, bool]]:
        for id_, machine in self.header.machines.items():
            state = self._states[id_].present()
            for name in machine.attributes:
                stored = state.assigned.get(name) or state.defaults[name]
                yield title(id_, name), self._value(id_, name, stored, []), not is_absent(name, state.assigned)

    def _rows(self, machine: int, table: str, file: GrowingFile) -> Iterator[tuple[Any, Any]]:
        count = self.header.machines[machine].tables[table]
        size = 0
        for done, (stored_key, stored) in enumerate(self._states[machine].rows(table), 1):
            size += len(stored_key) + len(stored)
            if size >= _PROGRESS_BYTES or done == count:
                size = 0
                file.sync_if_due()
                self._progress(f"writing {title(machine, table)}", done, count)
            key = self._writers[machine].key(table, stored_key)
            yield key, self._value(machine, table, stored, [key])

    def write_lines(self, file: BinaryIO) -> None:
        growing = GrowingFile(file)
        file.write(_encode(self.header) + b"\n")
        for name, value, assigned in self._attributes():
            file.write(_encode({"attribute": name, "value": value, "assigned": assigned}) + b"\n")
        for machine, table in self._tables():
            name = title(machine, table)
            for key, value in self._rows(machine, table, growing):
                file.write(_encode({"table": name, "key": key, "value": value}) + b"\n")
        file.write(_encode({"end": True}) + b"\n")

    def write_sqlite(self, file: BinaryIO) -> None:
        """Fills an empty file. The caller makes it durable, or removes it."""
        growing = GrowingFile(file)
        with closing(growing.as_database()) as database:
            _fill(database, "_paxos_export", {"header": "TEXT"}, [[_encode(self.header).decode()]])
            attributes = [(name, _encode(value).decode(), assigned) for name, value, assigned in self._attributes()]
            _fill(database, "_paxos_attributes", {"name": "TEXT", "value": "TEXT", "assigned": "INTEGER"}, attributes)
            for machine, table in self._tables():
                columns = Columns(self._writers[machine].types, table)
                rows = (columns.cells(key, value) for key, value in self._rows(machine, table, growing))
                _fill(database, title(machine, table), columns.sql_types(), rows)
            database.commit()


def quoted(name: str) -> str:
    """Returns a name as an identifier of SQL."""
    return '"' + name.replace('"', '""') + '"'


def _fill(database: sqlite3.Connection, table: str, types: Mapping[str, str], rows: Iterable[Sequence[object]]) -> None:
    columns = ", ".join(f"{quoted(name)} {sql_type}" for name, sql_type in types.items())
    database.execute(f"create table {quoted(table)} ({columns})")
    database.executemany(f"insert into {quoted(table)} values ({', '.join('?' * len(types))})", rows)
