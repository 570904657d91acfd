"""A *recorded backfill* is a method of the user that the leader calls for each row of a table (rule 101).

Its *record* is its name in the layout of a group. It is *complete* when it has a record and no cursor; see stored.py. Before its
first call, a leader gives the layout exactly the records that its schema *keeps*. Its timers then do the pages.
"""

import inspect
from collections.abc import Callable, Iterable
from typing import Any, Final, cast

from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.methods import in_transaction
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.stored import StoredState

#: An older node could not keep a state with records.
BACKFILLS_FORMAT: Final = 8
#: A page ends after so many rows, or when its time is over.
PAGE_ROWS: Final = 1000


class Backfill:
    """A declaration. That of :func:`filled` has no table and no function."""

    def __init__(self, table: str = "", function: Any = None) -> None:
        self.table, self.function = table, function

    def __get__(self, machine: object, owner: type | None = None) -> Any:
        return (
            in_transaction(self.function, is_query=False).__get__(machine)
            if self.table and machine is not None
            else self
        )

    def fill(self, machine: object, start: bytes, keys: list[bytes], has_time: Callable[[], bool]) -> None:
        """Does the page that begins at ``start``, in the open transaction. Adds the key of each row to ``keys``."""
        store = store_of(getattr(machine, self.table))
        found = store.rows.after(start, True)
        while found is not None and len(keys) < PAGE_ROWS and (not keys or has_time()):
            keys.append(key := found[0])
            if self.function(machine, store.decoded_key(store.key_type, key), store.fetch(*found)) is not None:
                raise TypeError(f"a backfill returns nothing. Change the row, or assign self.{self.table}[key]")
            found = store.rows.after(key, False)


def backfill[F: Callable[[Any, Any, Any], None]](table: str) -> Callable[[F], F]:
    """Makes a method ``(self, key, row)`` of a :class:`Replicated` a backfill. See ``paxos help change-your-code``.

    The leader of each group calls it for each row of ``table``, in pages between the commands. It changes the state as a command
    does. It may meet a row again, so it must be safe to repeat. The commands of its class must keep its field right, too.
    """
    if not (isinstance(table, str) and table):
        raise TypeError(f'a backfill needs the name of its table, as in @paxos.backfill("orders"), not {table!r:.80}')

    def declare(function: F) -> F:
        is_plain = inspect.isfunction(function) and not inspect.iscoroutinefunction(function)
        if not is_plain or len(inspect.signature(function).parameters) != 3:
            raise TypeError(f"a backfill of {table!r} must be a plain method (self, key, row), not {function!r:.80}")
        return cast("F", Backfill(table, function))

    return declare


def filled() -> Any:
    """Replaces a :func:`backfill`, as in ``fill_cents = paxos.filled()``. A group refuses the class until that is complete."""
    return Backfill()


@cached
def backfills_of(owner: type) -> dict[str, Backfill]:
    """Returns the declarations of a class and its bases. A subclass removes one by setting it to None. Raises TypeError."""
    names = sorted({name for base in owner.__mro__ for name, each in vars(base).items() if isinstance(each, Backfill)})
    found = {name: each for name in names if (each := inspect.getattr_static(owner, name)) is not None}
    for name in [name for name in found if not isinstance(found[name], Backfill)]:
        raise TypeError(
            f"{owner.__name__}.{name} hides a backfill. Write @paxos.backfill above it, or use another name"
        )
    return found


@cached
def backfilled_tables(owner: type) -> dict[str, str]:
    """Returns the stored name of the table of each backfill that a class has as a method. Raises TypeError."""
    tables = {name: each.table for name, each in backfills_of(owner).items() if each.table}
    for name in [name for name in tables if tables[name] not in describe(owner).tables]:
        raise TypeError(f"{owner.__name__}.{name} is a backfill of {tables[name]!r}, but the class has no such table")
    return {name: stored_name(owner, table) for name, table in tables.items()}


def filled_of(owner: type) -> list[str]:
    return [name for name, each in backfills_of(owner).items() if not each.table]


def kept_records(state: StoredState, owner: type, relied_on: Iterable[str]) -> dict[str, str]:
    """Returns the records that a leader keeps: those of its methods, and the complete ones on which its schema relies."""
    return {name: state.records[name] for name in relied_on if state.is_filled(name)} | backfilled_tables(owner)


def why_unfilled(state: StoredState, owner: type) -> str:
    """Names an incomplete backfill that a class declares as filled, or returns ""."""
    texts = [state.progress(name) for name in filled_of(owner) if not state.is_filled(name)]
    return f"{texts[0]}. A release that has its method must complete it first" if texts else ""
