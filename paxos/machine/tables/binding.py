"""Gives a new state machine its tables, and lets its methods run in transactions."""

from __future__ import annotations

import inspect
import weakref
from typing import Any

from paxos.codec.caching import cached
from paxos.codec.classes import describe, is_table, object_annotations
from paxos.codec.row_codec import RowCodec
from paxos.machine.declarations import rules_of
from paxos.machine.inspection import of_library
from paxos.machine.methods import in_transaction
from paxos.machine.tables._transaction import TRANSACTIONS, BaseTable, Transaction
from paxos.machine.tables.declared import key_hint, key_type, of_recipes, text_of
from paxos.machine.tables.table import Table


@cached
def _has_tables(owner: type) -> bool:
    try:
        return any(map(is_table, object_annotations(owner).values()))
    except TypeError:  # a class without a table needs its annotations only when a node opens
        if any("Table[" in str(vars(base).get("__annotations__")) for base in owner.__mro__):
            raise
        return False


def give_tables(machine: object) -> None:
    """Sets the empty tables of a new object, if its class has any. Raises TypeError if the class has a mistake."""
    if not _has_tables(owner := type(machine)):
        return
    rules, description = rules_of(owner), describe(owner)
    transaction = Transaction(RowCodec(rules.rows), description.transient | of_recipes(owner))
    for name in sorted(description.tables):
        table, keys = Table.__new__(Table), key_hint(rules.hints[name])
        title = f"{owner.__name__}.{name}"
        BaseTable.__init__(table, transaction, title, key_type(keys), text_of(keys), RowCodec(rules.rows))
        vars(machine)[name] = transaction.tables[name] = table
    TRANSACTIONS[id(machine)] = transaction
    weakref.finalize(machine, _forget, id(machine)).atexit = False
    _wrap_wake(next(base for base in owner.__mro__ if "wake" in vars(base)))


def _forget(id_: int) -> None:
    TRANSACTIONS.pop(id_).close()


@cached
def _wrap_wake(base: Any) -> None:
    """A unit test calls ``wake`` itself, and no decorator marks this method."""
    if inspect.isfunction(wake := vars(base)["wake"]) and not of_library(base):
        base.wake = in_transaction(wake, is_query=False)
