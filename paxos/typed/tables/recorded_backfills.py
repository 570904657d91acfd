"""A *recorded backfill* is a method of the user that the leader calls for each row of a table (rule 101).

Its *record* is its name in the layout of a group. It is *complete* when it has a record and no cursor; see stored.py.
releases/backfiller.py has the work of the leader.
"""

import inspect
from collections.abc import Callable
from typing import Any, cast

from paxos.typed.codec.classes import describe
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.methods import in_transaction
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.upkeep import Upkeep, upkeep_of


class Backfill(Upkeep):
    def __init__(self, table: str, function: Callable[..., object]) -> None:
        self.table, self.function, self.__doc__ = table, function, function.__doc__

    def __get__(self, machine: object, owner: type | None = None) -> Any:
        return self if machine is None else in_transaction(self.function, is_query=False).__get__(machine)

    def schema_text(self, owner: type, name: str) -> str:
        if self.table not in describe(owner).tables:
            raise TypeError(f"{owner.__name__}.{name} is a backfill of {self.table!r}, but the class has no such table")
        return f"a backfill of {self.stored_table(owner)}"

    def stored_table(self, owner: type) -> str:
        return stored_name(owner, self.table)


class Filled(Upkeep):
    def schema_text(self, owner: type, name: str) -> str:
        return "a complete backfill"


def backfill[F: Callable[[Any, Any, Any], None]](table: str) -> Callable[[F], F]:
    """Makes a method ``(self, key, row)`` of a :class:`Replicated` a backfill. See ``paxos help change-your-code``.

    The leader of each group calls it for each row of ``table``, in pages between the commands. It changes the state as a command
    does. It may meet a row again, so it must be safe to repeat. The commands of its class must keep its field right, too.
    """
    if not isinstance(table, str):
        raise TypeError(f'a backfill needs the name of its table, as in @paxos.backfill("orders"), not {table!r:.80}')

    def declare(function: F) -> F:
        is_plain = inspect.isfunction(function) and not inspect.iscoroutinefunction(function)
        if not is_plain or len(inspect.signature(function).parameters) != 3:
            raise TypeError(f"a backfill of {table!r} must be a plain method (self, key, row), not {function!r:.80}")
        return cast("F", Backfill(table, function))

    return declare


def filled() -> Any:
    """Takes the place of a :func:`backfill` on which a release relies, as in ``fill_cents = paxos.filled()``.

    A group refuses the class until that backfill is complete there.
    """
    return Filled()


def backfills_of(owner: type) -> dict[str, Backfill]:
    return {name: each for name, each in upkeep_of(owner).items() if isinstance(each, Backfill)}


def filled_of(owner: type) -> list[str]:
    return [name for name, each in upkeep_of(owner).items() if isinstance(each, Filled)]


def progress(state: StoredState, name: str) -> str:
    """Says how far an incomplete backfill has come. The text has no stored data."""
    if (table := state.tables.get(state.records.get(name, ""))) is None:
        return f"the backfill {name} has not run, or a release without it has led since"
    return f"the backfill {name} has done {state.position(name)[0]:,} of {table.rows.count:,} rows"


def why_unfilled(state: StoredState, owner: type) -> str:
    """Names an incomplete backfill on which a class relies, or returns ""."""
    texts = [progress(state, name) for name in filled_of(owner) if not state.is_filled(name)]
    return f"{texts[0]}. A release that has its method must complete it first" if texts else ""
