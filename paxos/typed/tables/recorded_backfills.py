"""A *recorded backfill* is a method of the user that the leader calls for each row of a table (rule 101).

Its *record* is its name in the layout of a group. It is *complete* when it has a record and no cursor; see stored.py. Before its
first call, a leader gives the layout exactly the records that its schema *keeps*. Its timers then do the pages.
"""

import inspect
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple, NoReturn, cast

import msgspec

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
_RUNS_LATER: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
#: *Marks* take the place of a record's table. After either, the method runs again. BROKEN also refuses ``filled()``.
DOUBTED, BROKEN = "?", "!"


class Role(NamedTuple):
    """The role of a recorded schema in a backfill, and the stored names that came with the method."""

    name: Literal["method", "filled", "moved on", "?", "!"]
    fields: list[str]

    def of_heir(self, before: set[str], names: set[str]) -> Role | None:
        """Returns the role of the next schema, which lacks the declaration and has ``names``. None: it deletes the record."""
        if self.name in ("method", BROKEN) or (self.fields and names.isdisjoint(self.fields)):
            return None if self.name in ("method", "filled") else Role("!", self.fields)
        # No checksum shows whether its commands keep the field right. But without an old field, a new run would do harm.
        has_moved_on = self.name == "moved on" or (
            self.name == "filled" and self.fields and before - names - {*self.fields}
        )
        return Role("moved on" if has_moved_on else "?", self.fields)


class Backfill:
    """A declaration. That of :func:`filled` has no table and no function."""

    def __init__(self, table: str = "", function: Any = None) -> None:
        self.table, self.function = table, function
        #: The attributes of ``self`` that the method names. One that is no table, such as a method or "", stands for all.
        self.uses = [""]
        with suppress(OSError, TypeError, ValueError):  # no source, or no function
            self_ = next(iter(inspect.signature(function).parameters))
            _, *found = re.findall(rf"\b(?:{self_}|super)\b(?:\.(\w+))?", inspect.getsource(function))
            self.uses = [table, *found]

    def __call__(self, *_: object) -> NoReturn:
        raise TypeError("a backfill is no decorator or function. In place of its method, write NAME = paxos.filled()")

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
        is_plain = inspect.isfunction(function) and not inspect.unwrap(function).__code__.co_flags & _RUNS_LATER
        if not is_plain or len(inspect.signature(function).parameters) != 3:
            wanted = "a plain method (self, key, row), without async or yield"
            raise TypeError(f"a backfill of {table!r} must be {wanted}, not {function!r:.80}")
        return cast("F", Backfill(table, function))

    return declare


def filled() -> Any:
    """Replaces a :func:`backfill`, as in ``fill_cents = paxos.filled()``. A group refuses the class until that is complete."""
    return Backfill()


def _declares(value: Any, depth: int = 4) -> bool:
    """Whether a value is meant as a declaration. It may lack its brackets, or be inside decorators."""
    inner = [getattr(value, "__wrapped__", None)] if callable(value) and depth else []
    with suppress(ValueError):  # an empty cell
        inner += [cell.cell_contents for cell in value.__closure__ or ()] if inner and inspect.isfunction(value) else []
    return type(value) is Backfill or value is filled or any(_declares(each, depth - 1) for each in inner)


@cached
def backfills_of(owner: type) -> dict[str, Backfill]:
    """Returns the declarations of a class and its bases. A subclass removes one by setting it to None. Raises TypeError."""
    names = sorted({name for base in owner.__mro__ for name, each in vars(base).items() if _declares(each)})
    found = {name: each for name in names if (each := inspect.getattr_static(owner, name)) is not None}
    for name in [name for name in found if not isinstance(found[name], Backfill)]:
        way_out = "Write @paxos.backfill above all its decorators, or paxos.filled() with brackets, or use another name"
        raise TypeError(f"{owner.__name__}.{name} hides a backfill. {way_out}")
    return found


@cached
def backfilled_tables(owner: type) -> dict[str, str]:
    """Returns the stored name of the table of each backfill that a class has as a method. Raises TypeError."""
    tables = {name: each.table for name, each in backfills_of(owner).items() if each.table}
    for name in [name for name in tables if tables[name] not in describe(owner).tables]:
        raise TypeError(f"{owner.__name__}.{name} is a backfill of {tables[name]!r}, but the class has no such table")
    return {name: stored_name(owner, table) for name, table in tables.items()}


def roles_in(description: str) -> dict[int, dict[str, Role]]:
    """Returns the roles of a recorded schema, by state machine and backfill. They are the second line of its description."""
    return msgspec.json.decode(description.partition("\n")[2] or "{}", type=dict[int, dict[str, Role]])


def marked(record: str, role: str) -> str:
    return role if role in (DOUBTED, BROKEN) and record != BROKEN else record


def kept_records(state: StoredState, owner: type, roles: Mapping[str, Role]) -> dict[str, str]:
    """Returns the records that a leader keeps: those of its methods, and the complete ones on which its schema relies."""
    kept = {name: marked(state.records[name], each.name) for name, each in roles.items() if state.is_filled(name)}
    return kept | backfilled_tables(owner)


def why_unfilled(state: StoredState, roles: Mapping[str, Role]) -> str:
    """Names an incomplete backfill on which a schema relies, or returns ""."""
    for name, (role, _) in roles.items():
        if role != "method" and (not state.is_filled(name) or (role, state.records[name]) == ("filled", BROKEN)):
            return f"{state.progress(name)}. A release that has its method must complete it first"
    return ""
