"""Runs the timers of a typed state machine at the leader. A timer that has raised an exception pauses (rule 89)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from paxos.alarm import ends_process
from paxos.group.system.records import TimerPauses
from paxos.group.system.timers import NEVER_SECONDS, checked_wake_at, upkeep_bases
from paxos.machine._calls import NotUndone
from paxos.machine.codec.classes import type_name
from paxos.machine.context import Context
from paxos.machine.tentative import Tentative

#: The pause after a timer's first exception, in seconds of steady time. Each later pause doubles, up to the longest.
FIRST_PAUSE_SECONDS: Final = 1.0
LONGEST_PAUSE_SECONDS: Final = 300.0
#: The name of the timer of the whole class. While it pauses, each recipe among the bases runs its own, under its own name.
WHOLE: Final = ""
_NO_PAUSE: Final = 0.0, 0.0


class Timers:
    """The timers of one tentative state. ``failed`` gets a text such as "Bank.wake has raised KeyError", and the exception."""

    __slots__ = ("_context", "_failed", "_state", "pauses")

    def __init__(
        self, state: Tentative, context: Context, pauses: TimerPauses, failed: Callable[[str, BaseException], object]
    ) -> None:
        self._state, self._context, self._failed = state, context, failed
        self.pauses = dict(pauses)

    def _parts(self) -> list[Any]:
        """Returns the bases whose timers run in place of the whole one."""
        machine = self._state.machine
        if self._context.paused:
            return upkeep_bases(machine)
        return [*getattr(machine, "_paxos_timers", ())] if WHOLE in self.pauses else []

    def run(self) -> None:
        """Runs the timers whose time has come. Call this at the beginning of each commit."""
        if not self._context.paused and self._run(WHOLE, type(self._state.machine)):
            self.pauses.clear()
        for base in self._parts():
            if self._run(base.__name__, base):
                self.pauses.pop(base.__name__, None)

    def due(self) -> float:
        """Returns the steady time of the next timer. Call this at the end of each commit."""
        first = NEVER_SECONDS if self._context.paused else self._due(WHOLE, type(self._state.machine))
        for base in self._parts():
            first = min(first, self._due(base.__name__, base))
        return first

    def _is_paused(self, name: str) -> bool:
        return name in self.pauses and self._context.steady < self.pauses[name][0]

    def _due(self, name: str, owner: Any) -> float:
        if not self._is_paused(name):  # else each commit could wait for the time limit of an endless wake_at()
            machine = self._state.machine
            try:
                return checked_wake_at(machine, self._state.ask(partial(owner.wake_at, machine)))
            except BaseException as error:
                self._pause(name, "wake_at", error)
        return self.pauses[name][0]

    def _run(self, name: str, owner: Any) -> bool:
        """Runs one timer if it is due. Returns False if it pauses."""
        if self._due(name, owner) <= self._context.steady:
            try:
                self._state.wake("wake", partial(owner.wake, self._state.machine))
            except BaseException as error:
                self._pause(name, "wake", error)
        return not self._is_paused(name)

    def _pause(self, name: str, method: str, error: BaseException) -> None:
        if ends_process(error) or isinstance(error, NotUndone):
            raise error
        self._failed(f"{type(self._state.machine).__name__}.{method} has raised {type_name(type(error))}", error)
        length = min(2 * self.pauses.get(name, _NO_PAUSE)[1] or FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        self.pauses[name] = self._context.steady + length, length
