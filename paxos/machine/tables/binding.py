"""Gives a new state machine its tables, and lets its methods run in transactions."""

from __future__ import annotations

import inspect
import weakref

from paxos.machine.codec._shapes import Shape
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import describe, is_table, object_annotations
from paxos.machine.codec.row_codec import RowCodec
from paxos.machine.declarations import rules_of
from paxos.machine.methods import in_transaction
from paxos.machine.statemachine import StateMachine
from paxos.machine.tables._transaction import TRANSACTIONS, RowStore, TableTransaction
from paxos.machine.tables.declared import can_undo, indexes_of, key_hint, key_type, row_hint, text_of
from paxos.machine.tables.row_shapes import RowShapes
from paxos.machine.tables.table import Table


@cached
def _has_tables(owner: type) -> bool:
    try:
        return any(map(is_table, object_annotations(owner).values()))
    except TypeError:  # without a table, the annotations need not resolve until a node opens
        if any("Table[" in str(vars(base).get("__annotations__")) for base in owner.__mro__):
            raise
        return False


@cached
def _row_shapes(owner: type) -> dict[str, Shape]:
    shapes = RowShapes((rules := rules_of(owner)).stored)
    return {name: shapes.shape(row_hint(rules.hints[name])) for name in sorted(describe(owner).tables)}


@cached
def is_transactional(owner: type) -> bool:
    """Whether a command of a class is undone if it raises. Raises TypeError if the class has a mistake."""
    if getattr(owner, "commands_of", None) is None:  # a mixin with commands, in a unit test
        return False
    # The first call rules out most classes without rules_of, which needs all their annotations to resolve.
    return _has_tables(owner) or (can_undo(owner, ()) and can_undo(owner, rules_of(owner).stored.classes))


def bind(machine: object) -> bool:
    """Gives an object of a transactional class its transaction and its empty tables, once. Returns whether it has them."""
    try:
        if (is_bound := id(machine) in TRANSACTIONS) or not is_transactional(owner := type(machine)):
            return is_bound
    except TypeError:
        return _has_tables(type(machine))  # False, or it raises: without a table, the node reports the mistake
    rules, description = rules_of(owner), describe(owner)
    transaction = TableTransaction(RowCodec(rules.rows), description.transient | {"__orig_class__"})
    for name, shape in _row_shapes(owner).items():
        keys, codec = key_hint(rules.hints[name]), RowCodec(rules.rows)
        indexes = [each for each in indexes_of(owner) if each.table == name]
        store = RowStore(transaction, f"{owner.__name__}.{name}", key_type(keys), text_of(keys), codec, shape, indexes)
        store.build_indexes()
        vars(machine)[name] = transaction.tables[name] = Table(store)
    TRANSACTIONS[id(machine)] = transaction
    weakref.finalize(machine, _forget, id(machine)).atexit = False
    for name in ("__init__", "wake") if description.tables else ("wake",):
        _wrap(next(base for base in owner.__mro__ if name in vars(base)), name)
    return True


def _forget(id_: int) -> None:
    TRANSACTIONS.pop(id_).close()


@cached
def _wrap(base: type, name: str) -> None:
    """Wraps an undecorated method in a transaction, so it can change rows in place, even in a unit test."""
    if inspect.isfunction(method := vars(base)[name]) and base is not StateMachine:
        setattr(base, name, in_transaction(method, is_query=False))
