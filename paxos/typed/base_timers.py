"""Finds the timers of a typed class: its own, and those of its bases.

Python lets a method hide those of all later bases, so the second of two mixins would never wake. Here, a timer replaces only the
one that its ``super()`` reaches, and never that of a recipe. A leader runs each timer by itself; see write_sets/timers.py.
"""

import inspect
from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

from paxos.group.system.timers import NEVER_SECONDS, steady_wake_at
from paxos.machine.statemachine import StateMachine
from paxos.typed.methods import Declaration
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.expiring_rows import ExpiringRows, expiring_rows_of
from paxos.typed.tables.index import expiries_of
from paxos.typed.tables.recorded_backfills import backfills_of


class Timer(NamedTuple):
    base: type
    wake_at: Callable[[Any], Any]
    wake: Callable[[Any], object]


def is_recipe(base: type) -> bool:
    return base.__module__.startswith("paxos.recipes.")


def _written(base: type, name: str) -> Any:
    """Returns the method in the body of a class, or None."""
    found = vars(base).get(name)
    return None if isinstance(found, Declaration) else getattr(found, "_paxos_written", found)


def _with_timers(cls: type) -> list[type]:
    bases = [each for each in cls.__mro__ if each is not StateMachine]
    return [each for each in bases if _written(each, "wake_at") or _written(each, "wake")]


def timers_of(cls: type) -> list[Timer]:
    """Returns the timers of a class. Those of recipes come last."""
    bases, timers, replaced = [*sorted(_with_timers(cls), key=is_recipe), StateMachine], [], set[type]()
    for at, base in enumerate(bases[:-1]):
        if base not in replaced or is_recipe(base):
            found = (next(filter(None, (_written(each, name) for each in bases[at:]))) for name in ("wake_at", "wake"))
            timers.append(Timer(base, *found))
        is_whole = _written(base, "wake_at") and _written(base, "wake")  # else it completes the next, even a sibling
        replaced.update(_with_timers(base)[1:2] if is_whole else bases[at + 1 : at + 2])
    return timers


def merge_timers(cls: Any) -> None:
    """Lets ``wake_at`` and ``wake`` of a class serve all its timers, for unit tests and for ``super()`` in a subclass."""
    timers = timers_of(cls)
    has_pages = any([each.table for each in backfills_of(cls).values()]) or expiries_of(cls)
    if len(timers) < 2 and not has_pages and not hasattr(cls.wake, "_paxos_written"):
        return
    if isinstance(inspect.getattr_static(cls, "wake"), Declaration):
        raise TypeError(f"{cls.__name__}.wake: an Expiry or a backfill needs this method. Use another name")
    for each in timers:  # the node would check only the merged methods
        if each.wake is StateMachine.wake or any(map(inspect.iscoroutinefunction, each[1:])):
            raise TypeError(f"{each.base.__name__} needs both wake_at() and wake() for its timer, and no `async def`")

    def wake_at(self: StateMachine) -> float | None:
        times = [at for each in _without_node(self) for _, at in islice(each.after(b""), 1)]
        first = min([*times, *(steady_wake_at(each.wake_at, self) for each in timers)], default=NEVER_SECONDS)
        return first if first < NEVER_SECONDS else None

    def wake(self: StateMachine) -> None:
        for timer in timers:
            if steady_wake_at(timer.wake_at, self) <= self.paxos.steady:
                timer.wake(self)
        for each in _without_node(self):
            while (first := next(each.after(b""), None)) and first[1] <= self.paxos.steady:
                each.end(first[0])

    for method in wake_at, wake:
        vars(method)["_paxos_written"] = _written(cls, method.__name__)
        setattr(cls, method.__name__, method)


def _without_node(machine: StateMachine) -> list[ExpiringRows]:
    """At a node, each row has a transaction of its own. So no ``wake`` ends it."""
    return [] if TRANSACTIONS[id(machine)].has_node else [*expiring_rows_of(machine)]
