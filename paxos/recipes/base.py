"""The base class of the recipes' state machines. A user's class may derive from one recipe, or from several at once."""

from __future__ import annotations

import inspect
import math
import typing
from collections.abc import Callable, Iterator
from typing import Any, Final, Self

from typing_extensions import override

from paxos import ConfigError, InvalidValue, Replicated, query
from paxos.machine.codec.hints import annotated_names, choices_of

#: Private names that several bases of a class may define without a conflict.
_SHARED: Final = frozenset({"_abc_impl", "_became_ready", "_paxos_timers", "_set_up", "_upgrade_items"})


class Recipe(Replicated):
    """Ensures that every recipe that a class inherits from keeps working, whichever methods the class overrides.

    So a subclass need not call ``__init__``, ``after_restore``, ``wake_at`` or ``wake`` of its bases. A forgotten call would
    show only much later: a lock would never expire, or a node would stop after a restart.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        machine = super().__new__(cls, *args, **kwargs)
        for recipe in _recipes(cls):
            recipe._set_up(machine)
        return machine

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        _check_names(cls)
        # Recipe timers keep running while the class's timer pauses after an exception; see group/system/timers.py.
        cls._paxos_timers = tuple(_recipes(cls, "wake_at"))  # type: ignore[attr-defined]
        if len(cls.__bases__) > 1 or {"wake_at", "wake"} & vars(cls).keys():
            _share_timer(cls)
        if len(cls.__bases__) > 1 or "after_restore" in vars(cls):
            _share_restore(cls)

    def _set_up(self) -> None:
        """Sets the attributes of one recipe in a new object."""

    def upgrade_items(self, convert: Callable[[Any], object]) -> None:
        """Replaces each stored value, job and effect with ``convert(item)``. Call it in a conversion.

        The items come filled in, like rows. But if a field does not convert by itself, ``convert`` gets the items as ``old`` has
        them, and must build new ones. Watches are not notified.
        """
        for recipe in _recipes(type(self), "_upgrade_items"):
            recipe._upgrade_items(self, convert)

    def _upgrade_items(self, convert: Callable[[Any], object]) -> None:
        """Converts the items of one recipe."""

    def _paxos_before_upgrade(self) -> None:
        """Builds the indexes, because a conversion may call commands."""
        for recipe in _recipes(type(self), "after_restore"):
            recipe.after_restore(self)

    def _item_bytes(self, value: object) -> float:
        """Returns the approximate size of a value in an event or in an answer, in bytes."""
        try:
            return len(type(self)._carry(value).data)
        except InvalidValue:  # a command of a subclass has made a value that is not valid as an argument
            return math.inf

    @query
    def _carry(self, value: Any) -> None:
        """Does nothing. :meth:`_item_bytes` encodes a call of this query to measure a value."""

    def _paxos_check(self) -> None:
        """Extends the base check: raises ConfigError if a subclass overwrites a private attribute of a recipe."""
        new = Recipe.__new__(type(self))
        for recipe in _recipes(type(self)):
            for name in inspect.get_annotations(recipe):
                if name.startswith("_") and type(getattr(self, name, None)) is not type(getattr(new, name)):
                    raise ConfigError(_in_use(type(self), name, recipe))
        super()._paxos_check()


def named_classes(owner: type, recipe: type) -> Iterator[type]:
    """Yields the classes that ``owner`` passes as type arguments to ``recipe``, as in ``class Mails(Queue[Mail | Sms])``."""
    for each in owner.__mro__:
        for base in vars(each).get("__orig_bases__", ()):
            if isinstance(origin := typing.get_origin(base), type) and issubclass(origin, recipe):
                for hint in typing.get_args(base):
                    for choice in choices_of(hint):
                        kind = dict if typing.is_typeddict(choice) else typing.get_origin(choice) or choice
                        if isinstance(kind, type) and kind not in (Any, object):
                            yield kind


def _recipes(kind: type, method: str = "_set_up") -> list[Any]:
    """Returns the recipes in the MRO of ``kind`` that define ``method``."""
    return [each for each in kind.__mro__ if Recipe in each.__bases__ and method in vars(each)]


def _own(kind: type, method: str) -> Any:
    """Returns the method that a class would have without its recipes, or None. It may follow the recipes in the MRO."""
    others = [each for each in kind.__mro__ if Recipe not in each.__bases__ and each not in Recipe.__mro__]
    return next((vars(each)[method] for each in others if method in vars(each)), None)


def _private_names(kind: type) -> set[str]:
    names = {*vars(kind), *annotated_names(kind)}
    return {name for name in names if name.startswith("_") and not name.startswith("__")} - _SHARED


def _check_names(kind: type) -> None:
    """Raises TypeError if a recipe and another base would share an attribute or a method by chance."""
    for recipe in _recipes(kind):
        for other in kind.__mro__:
            if other not in recipe.__mro__ and (
                both := (_private_names(recipe) | _private_names(Recipe)) & _private_names(other)
            ):
                if Recipe not in other.__bases__:
                    raise TypeError(_in_use(other, min(both), recipe))
                first, second = recipe.__name__, other.__name__
                raise TypeError(
                    f"{kind.__name__} cannot derive from both {first} and {second}, because each has {min(both)}. Give the "
                    f"group two state machines instead, as in `state_machine={{0: {first}, 1: {second}}}`"
                )


def _in_use(kind: type, name: str, recipe: type) -> str:
    return f"{kind.__name__} has {name}, which {recipe.__name__} needs for itself. Use another name"


def _share_timer(kind: Any) -> None:
    timers = [(each.wake_at, each.wake) for each in _recipes(kind, "wake_at")]
    own_at, own_wake = _own(kind, "wake_at"), _own(kind, "wake")
    if timers and (own_at or own_wake):
        timers.insert(0, (own_at or kind.wake_at, own_wake or kind.wake))
    if len(timers) < 2:
        return

    def wake_at(self: Recipe) -> float | None:
        return min((at for due, _ in timers if (at := due(self)) is not None), default=None)

    def wake(self: Recipe) -> None:
        for due, call in timers:
            if (at := due(self)) is not None and at <= self.paxos.steady:
                call(self)

    kind.wake_at, kind.wake = wake_at, wake


def _share_restore(kind: Any) -> None:
    steps = [each.after_restore for each in _recipes(kind, "after_restore")]
    steps += filter(None, [_own(kind, "after_restore")])
    if len(steps) < 2:
        return

    def after_restore(self: Recipe) -> None:
        for step in steps:
            step(self)

    kind.after_restore = override(after_restore)
