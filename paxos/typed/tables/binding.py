"""Gives a new state machine its tables, and lets its methods run in transactions."""

import inspect
import weakref
from functools import partial

from paxos.machine.statemachine import StateMachine
from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.methods import in_transaction
from paxos.typed.tables._transaction import TRANSACTIONS, RowStore, TableTransaction
from paxos.typed.tables.attributes import defaults_of
from paxos.typed.tables.class_indexes import attach_tables, with_class
from paxos.typed.tables.declared import indexes_of, key_hint, key_type, row_hint, text_of, why_refused
from paxos.typed.tables.names import shapes_of
from paxos.typed.tables.recorded_backfills import backfilled_tables
from paxos.typed.tables.stored import NO_STATE
from paxos.typed.tables.table import Table
from paxos.typed.tables.view import view_of


@cached
def row_shapes(owner: type) -> dict[str, Shape]:
    """Returns the shape of the rows of each table."""
    hints = rules_of(owner).hints
    return {name: shapes_of(owner).shape(row_hint(hints[name])) for name in sorted(describe(owner).tables)}


def bind(machine: object) -> None:
    """Gives a state machine its transaction and its empty tables, once. Raises TypeError if its class has a mistake."""
    if (
        id(machine) in TRANSACTIONS or getattr(owner := type(machine), "commands_of", None) is None
    ):  # None: a mixin alone
        return
    rules, view = rules_of(owner), view_of(owner, b"")
    defaults_of(owner, view.codec)  # refuses a bad default now, and not at the first state
    backfilled_tables(owner)  # refuses a wrong table
    transaction = TableTransaction(view.codec, frozenset(rules.hints), partial(why_refused, owner))
    for name, shape in row_shapes(owner).items():
        keys, title = key_hint(rules.hints[name]), f"{owner.__name__}.{name}"
        indexes = [each for each in indexes_of(owner) if each.table == name]
        store = RowStore(transaction, title, stored_name(owner, name), key_type(keys), text_of(keys), shape, indexes)
        vars(machine)[name] = transaction.tables[name] = Table(store)
    TRANSACTIONS[id(machine)] = transaction
    weakref.finalize(machine, _forget, id(machine)).atexit = False
    attach_tables(machine, with_class(NO_STATE._replace(recorded=view.recorded), owner, ""), writes=True)
    for name in "__init__", "wake", "wake_at":
        _wrap(next(base for base in owner.__mro__ if name in vars(base)), name)


def _forget(id_: int) -> None:
    TRANSACTIONS.pop(id_).close()


@cached
def _wrap(base: type, name: str) -> None:
    """Wraps an undecorated method in a transaction and a context of its own. So a unit test runs it as a node does."""
    if inspect.isfunction(method := vars(base)[name]) and base is not StateMachine:
        setattr(base, name, in_transaction(method, is_query=name == "wake_at"))
