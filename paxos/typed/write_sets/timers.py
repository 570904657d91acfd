"""Runs the timers of a typed state machine at the leader.

A timer that has raised an exception pauses for a while. One that has ended the process twice pauses until ``Resume`` (rule 64).

A *timer* is a pair of methods: ``wake_at`` says when ``wake`` must run. A *pause* is its back-off after a failure: a pair of the
end and the length, in seconds of *steady time*, the group's replicated monotonic clock. A *recipe* is a base class of the
library, such as that for locks. If the timer of the whole class pauses, those of its recipes still run, so that leases expire.
"""

import zlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from paxos.alarm import is_from_signal
from paxos.group.system.machines import ValueBlocked
from paxos.group.system.records import TimerPauses
from paxos.group.system.timers import NEVER_SECONDS, UNTIL_RESUMED, maintenance_bases, steady_wake_at
from paxos.machine.context import Context
from paxos.native.engine._running import NEXT_WAKE, TIMER, RunningCall
from paxos.typed._calls import NotUndone
from paxos.typed.codec.classes import type_name
from paxos.typed.tentative import Tentative

#: The pause after a timer's first exception, in seconds of steady time. Each later pause doubles, up to the longest.
FIRST_PAUSE_SECONDS: Final = 1.0
LONGEST_PAUSE_SECONDS: Final = 300.0
#: A pause counts from the beginning of its write set. After the time limit, it must outlast the run, or commands would starve.
TIME_LIMIT_FACTOR: Final = 3
#: The name of the timer of the whole class. While it pauses, each recipe among the bases runs its own, under its own name.
WHOLE: Final = ""
_NO_PAUSE: Final = 0.0, 0.0


class Timers:
    """The timers of one tentative state. ``failed`` gets a text such as "Bank.wake has raised KeyError", and the exception."""

    __slots__ = ("_context", "_failed", "_id", "_phase", "_running", "_state", "pauses")

    def __init__(
        self,
        id_: int,
        state: Tentative,
        context: Context,
        running: RunningCall,
        pauses: TimerPauses,
        failed: Callable[[str, BaseException], object],
    ) -> None:
        self._state, self._context, self._failed = state, context, failed
        self._id, self._running = id_, running
        # TIMER after a wake() in this write set, because its changes may turn wake_at() into a poison call.
        self._phase = NEXT_WAKE
        self.pauses = dict(pauses)

    def retry(self) -> None:
        """Ends the pauses after exceptions. If a timer fails again, its pause still doubles."""
        for name, pause in self.pauses.items():
            if pause != UNTIL_RESUMED:
                self.pauses[name] = 0.0, pause[1]

    def _fallback_bases(self) -> list[Any]:
        """Returns the bases whose timers run in place of the whole one."""
        machine = self._state.machine
        if self._context.paused:
            return maintenance_bases(machine)
        return [*getattr(machine, "_paxos_timers", ())] if WHOLE in self.pauses else []

    def run(self) -> None:
        """Runs the timers whose time has come. Call this at the beginning of each write set."""
        self._phase = NEXT_WAKE
        if not self._context.paused and self._run(WHOLE, type(self._state.machine)):
            self.pauses.clear()
        for base in self._fallback_bases():
            if self._run(base.__name__, base):
                self.pauses.pop(base.__name__, None)

    def due(self) -> float:
        """Returns the steady time of the next timer. Call this at the end of each write set."""
        first = NEVER_SECONDS if self._context.paused else self._due(WHOLE, type(self._state.machine))
        for base in self._fallback_bases():
            first = min(first, self._due(base.__name__, base))
        return first

    def _is_paused(self, name: str) -> bool:
        return name in self.pauses and self._context.steady < self.pauses[name][0]

    def _begin(self, name: str, owner: type) -> None:
        """Notes the timer for the next process. Raises ValueBlocked if two processes have died in it."""
        self._running.begin_timer(self._phase, zlib.crc32(name.encode(), self._id), owner.__name__)

    def _due(self, name: str, owner: Any) -> float:
        if not self._is_paused(name):  # else each write set could wait for the time limit of an endless wake_at()
            try:
                self._begin(name, owner)
                return self._state.ask(partial(steady_wake_at, owner.wake_at, self._state.machine))
            except BaseException as error:
                self._pause(name, "wake_at", error)
        return self.pauses[name][0]

    def _run(self, name: str, owner: Any) -> bool:
        """Runs one timer if it is due. Returns False if it pauses."""
        if self._due(name, owner) <= self._context.steady:
            self._phase = TIMER
            try:
                self._begin(name, owner)
                self._state.wake("wake", partial(owner.wake, self._state.machine))
            except BaseException as error:
                self._pause(name, "wake", error)
        return not self._is_paused(name)

    def _pause(self, name: str, method: str, error: BaseException) -> None:
        if is_from_signal(error) or isinstance(error, NotUndone):
            raise error
        if isinstance(error, ValueBlocked):
            self._failed(f"the timer of {name or type(self._state.machine).__name__} pauses", error)
            self.pauses[name] = UNTIL_RESUMED
            return
        self._failed(f"{type(self._state.machine).__name__}.{method} has raised {type_name(type(error))}", error)
        length = min(2 * self.pauses.get(name, _NO_PAUSE)[1] or FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        if isinstance(error, TimeoutError):
            length = max(length, TIME_LIMIT_FACTOR * (self._state.machine.time_limit or 0))
        self.pauses[name] = self._context.steady + length, length
