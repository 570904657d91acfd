"""Moves tables to the code of another version. A table whose bytes do not fit that code is passed as a dict of its rows."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from paxos.machine.deploy.schema_changes import Changes
from paxos.machine.tables._transaction import TRANSACTIONS, store_of
from paxos.machine.tables.stored import Stored, tables_in
from paxos.machine.tables.table import Table


def stays(name: str, stored: Stored, machine: object, changes: Changes) -> bool:
    """Whether the new ``machine`` can use an old table unchanged, because converting the rows would give the same bytes."""
    table = tables_in(machine).get(name)
    converts = name not in changes.left and changes.changed.keys().isdisjoint(stored.forms)
    return table is not None and converts and stored.fits(store_of(table))


def take_rows(machine: object) -> None:
    """Where a conversion replaced a table with a mapping, restores the table with the mapping's rows. Needs a transaction."""
    own, tables = vars(machine), tables_in(machine)
    assigned: dict[str, dict[Any, Any]] = {}
    for name in [each for each in tables if own.get(each) is not tables[each]]:
        if not isinstance(rows := own.get(name), Mapping):
            raise TypeError(f"self.{name} is a table, so a conversion must give it a dict, not a {type(rows).__name__}")
        assigned[name] = dict(rows.items())
    for name, rows in assigned.items():
        table = own[name] = tables[name]
        table.clear()
        table.update(rows)
        if len(table) != len(rows):
            raise TypeError(
                f"two keys for self.{name} are the same moment, so one row would be lost. Give them other keys"
            )


@contextlib.contextmanager
def reversing(machine: object) -> Iterator[None]:
    """Lets reverse conversions change rows in place. Each table used becomes a dict, as its rows may now have older classes."""
    if (transaction := TRANSACTIONS.get(id(machine))) is None:
        yield
        return
    transaction.begin(machine, defers=False)
    try:
        yield
        result = vars(machine).copy()
        for name, value in result.items():
            if isinstance(value, Table) and (store_of(value).is_used() or value is not transaction.tables.get(name)):
                result[name] = dict(value.items())
    finally:
        transaction.undo(machine)
    object.__setattr__(machine, "__dict__", result)
