"""Calls ``wake_at`` and ``wake`` of the state machines of a group. A timer that has raised an exception pauses (rule 64)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from paxos.machine.context import Context
from paxos.machine.failed_calls import fails_call, goes_on
from paxos.machine.replicated import serving, wake
from paxos.machine.statemachine import StateMachine

NEVER_SECONDS: Final = 9e9  # later times do not fit into a timestamp
#: The pause after a timer's first exception, in seconds of steady time. Each later pause doubles, up to
#: ``LONGEST_PAUSE_SECONDS``.
FIRST_PAUSE_SECONDS: Final = 1.0
LONGEST_PAUSE_SECONDS: Final = 300.0

#: The end and the length of each pause, by state machine and timer. The timer "" is that of the whole state machine. While that
#: timer pauses, each recipe among the base classes runs its own timer, under the recipe's name.
Pauses = dict[int, dict[str, tuple[float, float]]]
_NO_PAUSE: Final = 0.0, 0.0


def _wake_at(machine: StateMachine, recipe: Any) -> float:
    at = machine.wake_at() if recipe is None else recipe.wake_at(machine)
    if at is not None and not isinstance(at, int | float):
        raise TypeError(
            f"{type(machine).__name__}.wake_at() must return a steady time in seconds, or None, but not {at!r:.80}"
        )
    return NEVER_SECONDS if at is None else at


def _recipes(machine: StateMachine) -> tuple[type, ...]:
    return getattr(serving(machine), "_paxos_timers", ())


def _upkeep(machine: StateMachine) -> list[type]:
    """Returns the bases whose timers run even in a paused group. These timers only free expired locks and the like (rule 43)."""
    return [each for each in type(serving(machine)).__mro__ if "_paxos_upkeep" in vars(each)]


class Timers:
    """The timers of one group. ``check(ids)`` raises an error if these state machines must not change now."""

    __slots__ = ("_check", "_context", "pauses")

    def __init__(self, context: Context, check: Callable[[list[int]], object], pauses: Pauses) -> None:
        self._context = context
        self._check = check
        self.pauses = pauses

    def due(self, id_: int, root: StateMachine) -> float:
        """Returns the steady time at which a state machine needs :meth:`run`. Changes nothing."""
        timers: dict[str, type | None]
        if self._context.paused:
            timers = {each.__name__: each for each in _upkeep(root)}
        elif id_ in self.pauses:
            timers = {"": None} | {each.__name__: each for each in _recipes(root)}
        else:
            return self._planned(root, None)
        pauses = self.pauses.get(id_, {})
        times = [max(self._planned(root, each), pauses.get(name, _NO_PAUSE)[0]) for name, each in timers.items()]
        return min(times, default=NEVER_SECONDS)

    @staticmethod
    def _planned(root: StateMachine, recipe: type | None) -> float:
        machine = serving(root)
        try:
            return _wake_at(machine, recipe)
        except Exception:
            if not goes_on(root):
                raise
            # Due now, so that `run` records the exception: only `run` is called at the same points on all nodes.
            return 0

    def run(self, id_: int, root: StateMachine) -> None:
        """Wakes a state machine if its time has come. Call this with each timestamp."""
        if self._context.paused:
            for base in _upkeep(root):
                self._run(id_, root, base.__name__, base)
            return
        if self._run(id_, root, "", None):
            self.pauses.pop(id_, None)
            return
        for recipe in _recipes(root):
            if self._run(id_, root, recipe.__name__, recipe):
                self.pauses[id_].pop(recipe.__name__, None)

    def _run(self, id_: int, root: StateMachine, name: str, recipe: Any) -> bool:
        """Runs one timer. Returns False if the timer is paused after an exception."""
        if id_ in self.pauses and self._context.steady < self.pauses[id_].get(name, _NO_PAUSE)[0]:
            return False
        machine = serving(root)
        try:
            due = _wake_at(machine, recipe) <= self._context.steady
        except Exception as error:
            self._pause(id_, root, name, "wake_at", error)
            return False
        if due:
            self._check([id_])
            try:
                wake(root, recipe and partial(recipe.wake, machine))
            except Exception as error:
                self._pause(id_, root, name, "wake", error)
                return False
        return True

    def _pause(self, id_: int, root: StateMachine, name: str, method: str, error: Exception) -> None:
        self._check([id_])
        if not fails_call(root, method, None, error):
            raise error
        pauses = self.pauses.setdefault(id_, {})
        length = min(2 * pauses.get(name, _NO_PAUSE)[1] or FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        pauses[name] = self._context.steady + length, length
