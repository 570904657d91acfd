"""The base class of the recipes' state machines. A user's class may derive from one recipe, or from several at once.

A recipe is a ready-made replicated class, such as a lock or a queue. A state machine has only one timer: ``wake_at`` returns
when it is due, and the node then calls ``wake``. So this module merges the timers of a class and of its recipes.
"""

import inspect
import math
import typing
from collections.abc import Iterator
from typing import Any, Final

from paxos import InvalidValue, Replicated, Table, query
from paxos.group.system.timers import NEVER_SECONDS, steady_wake_at
from paxos.machine.inspection import annotated_names
from paxos.typed._calls import ANSWERING
from paxos.typed.codec.hints import choices_of, is_typed_dict
from paxos.typed.methods import Declaration
from paxos.typed.tables.stored import copy_for

#: Private names that several bases of a class may define without a conflict.
_SHARED: Final = frozenset({"_abc_impl", "_became_ready", "_paxos_timers", "_paxos_unordered", "_paxos_urgent"})


class Recipe(Replicated):
    """Ensures that every recipe that a class inherits from keeps working, whichever methods the class overrides.

    So a subclass need not call ``wake_at`` or ``wake`` of its bases. A forgotten call would show only much later, when a lock
    does not expire.

    The names of plain attributes begin with ``_paxos_``, so that no method of a subclass assigns one by chance.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        _check_names(cls)
        super().__init_subclass__(**kwargs)
        # Recipe timers keep running while the class's timer pauses after an exception; see group/system/timers.py.
        cls._paxos_timers = tuple(_recipes(cls, "wake_at"))  # type: ignore[attr-defined]
        if len(cls.__bases__) > 1 or {"wake_at", "wake"} & vars(cls).keys():
            _share_timer(cls)

    def _hand_out(self, table: Table[Any, Any], item: object) -> Any:
        """Returns a stored item that its receiver may keep or change. A query has read a copy anyway."""
        return item if id(self) in ANSWERING else copy_for(table, item)

    def _item_bytes(self, value: object) -> float:
        """Returns the approximate size of a value in an event or in an answer, in bytes."""
        if type(value) is bytes or (type(value) is str and value.isascii()):
            return len(value)
        try:
            return len(type(self)._carry(value).data)
        except InvalidValue:  # a command of a subclass has made a value that is not valid as an argument
            return math.inf

    @query
    def _carry(self, value: Any) -> None:
        """Does nothing. :meth:`_item_bytes` encodes a call of this query to measure a value."""


def schedule[K](times: Table[K, float], order: Table[tuple[float, K], None], key: K, at: float | None) -> None:
    """Sets or removes the time of a key. ``order`` has the same content as ``times``, but the earliest time comes first."""
    if (before := times.get(key)) is not None:
        del order[before, key]
    if at is not None:
        times[key], order[at, key] = at, None
    elif before is not None:
        del times[key]


def named_classes(owner: type, recipe: type) -> Iterator[type]:
    """Yields the classes that ``owner`` passes as type arguments to ``recipe``, as in ``class Mails(Queue[Mail | Sms])``."""
    for each in owner.__mro__:
        for base in vars(each).get("__orig_bases__", ()):
            if isinstance(origin := typing.get_origin(base), type) and issubclass(origin, recipe):
                for hint in typing.get_args(base):
                    for choice in choices_of(hint):
                        cls = dict if is_typed_dict(choice) else typing.get_origin(choice) or choice
                        if isinstance(cls, type) and cls not in (Any, object):
                            yield cls


def _recipes(cls: type, method: str = "__module__") -> list[Any]:
    """Returns the recipes in the MRO of ``cls`` that define ``method``."""
    return [each for each in cls.__mro__ if Recipe in each.__bases__ and method in vars(each)]


def _own(cls: type, method: str) -> Any:
    """Returns the method that a class would have without its recipes, or None. It may follow the recipes in the MRO."""
    others = [each for each in cls.__mro__ if Recipe not in each.__bases__ and each not in Recipe.__mro__]
    return next((vars(each)[method] for each in others if method in vars(each)), None)


def _private_names(cls: type) -> set[str]:
    """Returns the private names that a class defines."""
    names = {*vars(cls), *annotated_names(cls)}
    return {name for name in names if name.startswith("_") and not name.startswith("__")} - _SHARED


def _check_names(cls: type) -> None:
    """Raises TypeError if a recipe and another base would share an attribute or a method by chance."""
    for recipe in _recipes(cls):
        for other in [each for each in cls.__mro__ if each not in recipe.__mro__]:
            if both := (_private_names(recipe) | _private_names(Recipe)) & _private_names(other):
                raise TypeError(
                    f"{other.__name__} has {min(both)}, which {recipe.__name__} needs for itself. Use another name"
                )
    for recipe in [each for each in cls.__mro__ if each.__module__.startswith("paxos.recipes.")]:
        for name in [name for name, each in vars(recipe).items() if isinstance(each, Declaration)]:
            found = inspect.getattr_static(cls, name)
            is_meant = any(hasattr(each, "__override__") for each in (found, getattr(found, "function", None)))
            is_attribute = any(name in annotated_names(each) for each in cls.__mro__)
            if is_attribute or not (found is None or found is vars(recipe)[name] or is_meant):
                raise TypeError(
                    f"{cls.__name__}.{name} would replace {recipe.__name__}.{name}, which that recipe calls. Use another name. "
                    "If you mean to replace it, mark your method with @override"
                )


def _share_timer(cls: Any) -> None:
    """Replaces ``wake_at`` and ``wake`` of a class by methods that serve its own timer and those of all its recipes."""
    timers = [(each.wake_at, each.wake) for each in _recipes(cls, "wake_at")]
    own_at, own_wake = _own(cls, "wake_at"), _own(cls, "wake")
    if timers and (own_at or own_wake):
        timers.insert(0, (own_at or cls.wake_at, own_wake or cls.wake))
    if len(timers) < 2:
        return

    def wake_at(self: Recipe) -> float | None:
        first = min([steady_wake_at(due, self) for due, _ in timers])
        return first if first < NEVER_SECONDS else None

    def wake(self: Recipe) -> None:
        for due, call in timers:
            if steady_wake_at(due, self) <= self.paxos.steady:
                call(self)

    vars(wake_at)["__wrapped__"] = timers[0][0]  # `paxos import` asks whether the class has a timer of its own
    cls.wake_at, cls.wake = wake_at, wake
