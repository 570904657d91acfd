"""Helpers for the timers of both kinds of state machines. Each node runs those of bytes; only the leader runs typed ones."""

from collections.abc import Callable, Mapping
from datetime import date, datetime
from typing import Any, Final

from paxos.errors import shell_command
from paxos.group.system.records import TimerPauses
from paxos.machine.statemachine import StateMachine

NEVER_SECONDS: Final = 9e9  # later times do not fit into a timestamp
UNTIL_RESUMED: Final = NEVER_SECONDS, 0.0
#: A number from ``wake_at`` is a date from here on: September 2020. No group reaches a steady time of 50 years.
FIRST_DATE_SECONDS: Final = 1.6e9


def has_timers(cls: type[StateMachine]) -> bool:
    return cls.wake_at is not StateMachine.wake_at


def checked_wake_at(machine: StateMachine, at: object) -> float:
    """Returns the steady time in seconds for a result of ``wake_at``. Raises TypeError."""
    if at is not None and not isinstance(at, int | float):
        raise TypeError(
            f"{type(machine).__name__}.wake_at() must return a steady time in seconds, or None, but not {at!r:.80}"
        )
    return at if at is not None and at < NEVER_SECONDS else NEVER_SECONDS


def steady_wake_at(wake_at: Callable[[Any], Any], machine: StateMachine) -> float:
    """Calls a ``wake_at``, and returns its steady time. Each write set converts a date anew, so it follows the agreed time."""
    at = wake_at(machine)
    if isinstance(at, date):
        if not isinstance(at, datetime) or at.utcoffset() is None:
            raise TypeError(f"{type(machine).__name__}.wake_at() must return a datetime with a time zone, not {at!r}")
        return steady_time(machine, at.timestamp(), is_date=True)
    seconds = checked_wake_at(machine, at)
    # A recipe returns only steady times. So does the merged timer of typed/base_timers.py, even for a date in 60 years.
    is_date = seconds >= FIRST_DATE_SECONDS and not wake_at.__module__.startswith(("paxos.recipes.", "paxos.typed."))
    return steady_time(machine, seconds, is_date=is_date)


def steady_time(machine: StateMachine, seconds: float, *, is_date: bool) -> float:
    if seconds >= NEVER_SECONDS:
        return NEVER_SECONDS
    return machine.paxos.steady + (seconds - machine.paxos.now) if is_date else seconds


def due_ns(seconds: float) -> int | None:
    return int(max(seconds, 0) * 1e9) if seconds < NEVER_SECONDS else None


def maintenance_bases(machine: StateMachine) -> list[type[StateMachine]]:
    """Returns the bases whose timers run even in a paused group. These timers only free expired locks and the like (rule 43)."""
    return [each for each in type(machine).__mro__ if "_paxos_maintenance" in vars(each)]


def awaits_resume(pauses: Mapping[int, TimerPauses]) -> bool:
    """Whether a timer of a group pauses until an operator resumes it."""
    return any(UNTIL_RESUMED in each.values() for each in pauses.values())


def rows_set_aside(pauses: Mapping[int, TimerPauses]) -> list[str]:
    """Names the expiring rows that could not end, as in "Shop.holds[7]"; see typed/write_sets/timers.py."""
    return [name.split(" ", 2)[-1] for each in pauses.values() for name in each if " " in name]


def how_to_resume(group: str) -> str:
    return f"Deploy a correction, or remove the cause. Then run `{shell_command('paxos admin resume', group=group)}`"
