"""The base class of the recipes' state machines. A user's class may derive from one recipe, or from several at once.

A recipe is a ready-made replicated class, such as a lock or a queue. Its timer runs beside that of the class; see
typed/base_timers.py.
"""

import inspect
import math
import typing
from collections.abc import Iterator
from typing import Any, Final

from paxos import InvalidValue, Replicated, Table, query
from paxos.machine.inspection import annotated_names
from paxos.typed._calls import ANSWERING
from paxos.typed.codec.hints import choices_of, is_typed_dict
from paxos.typed.methods import Declaration
from paxos.typed.tables.stored import copy_for

#: Private names that several bases of a class may define without a conflict.
_SHARED: Final = frozenset({"_abc_impl", "_became_ready", "_paxos_unordered", "_paxos_urgent"})


class Recipe(Replicated):
    """Ensures that every recipe that a class inherits from keeps working, whichever methods the class overrides.

    So a subclass need not call ``wake_at`` or ``wake`` of its bases. A forgotten call would show only much later, when a lock
    does not expire.

    The names of plain attributes begin with ``_paxos_``, so that no method of a subclass assigns one by chance.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        _check_names(cls)
        super().__init_subclass__(**kwargs)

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


def _recipes(cls: type) -> list[Any]:
    """Returns the recipes in the MRO of ``cls``."""
    return [each for each in cls.__mro__ if Recipe in each.__bases__]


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
