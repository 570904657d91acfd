"""Runs the timers of a typed state machine at the leader, its recorded backfills, and its expiring rows (rules 101 and 103).

A *timer* is a pair of methods: ``wake_at`` says when ``wake`` must run. Each timer and each row has a transaction of its own.
One that has raised an exception pauses for a while. One that has ended the process twice pauses until ``Resume`` (rule 64).

A *pause* is a pair of its end and its length, in seconds of *steady time*, the group's replicated monotonic clock. Each write set
carries all pauses by name. A row that pauses is *set aside*, as "hold_ends ENTRY Shop.holds[7]". Its entry in the index changes
with its deadline, so a renewal ends the pause. If too many rows fail, one pause covers all entries up to the last of them.
An entry that is stored below it later still gets one turn at once.
"""

import zlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from paxos.alarm import is_from_signal
from paxos.group.system.machines import ValueBlocked
from paxos.group.system.records import TimerPauses
from paxos.group.system.timers import NEVER_SECONDS, UNTIL_RESUMED, steady_wake_at
from paxos.machine.context import Context
from paxos.native.engine._running import NEXT_WAKE, TIMER, RunningCall
from paxos.typed._calls import NotUndone
from paxos.typed.base_timers import Timer, is_recipe, timers_of
from paxos.typed.codec.classes import type_name
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.backfills import move_cursor
from paxos.typed.tables.expiring_rows import ExpiringRows, expiring_rows_of
from paxos.typed.tables.recorded_backfills import backfills_of
from paxos.typed.tentative import Tentative

#: The pause after a timer's first exception, in seconds of steady time. Each later pause doubles, up to the longest.
FIRST_PAUSE_SECONDS: Final = 1.0
LONGEST_PAUSE_SECONDS: Final = 300.0
LONGEST_BACKFILL_PAUSE_SECONDS: Final = 10.0  # a deployment waits for it, and somebody may have corrected the row
#: A pause counts from the beginning of its write set. After the time limit, it must outlast the run, or commands would starve.
TIME_LIMIT_FACTOR: Final = 3
#: A write set ends no further row after so many ns or bytes. The next page waits for as long as this one has taken.
PAGE_NS: Final = 5_000_000
PAGE_BYTES: Final = 128 << 10
#: Beyond so many pauses, further rows share one, whose name has this text.
MOST_PAUSED_ROWS: Final = 16
_UP_TO: Final = "all rows up to "
#: The pause of a backfill has this mark before its name.
_BACKFILL: Final = "@"
_NO_PAUSE: Final = 0.0, 0.0


class Timers:
    """The timers of one tentative state. ``failed`` gets a text such as "Bank.wake has raised KeyError", and the exception."""

    def __init__(
        self,
        id_: int,
        state: Tentative,
        context: Context,
        running: RunningCall,
        pauses: TimerPauses,
        resume_mark: int,
        failed: Callable[[str, BaseException], object],
        now: Callable[[], int],
    ) -> None:
        self._state, self._context, self._failed = state, context, failed
        self._id, self._running, self._now = id_, running, now
        self._resume_mark = resume_mark % 2**31 << 32
        # TIMER after a wake() in this write set, because its changes may turn wake_at() into a poison call.
        self._phase = NEXT_WAKE
        timers = enumerate(timers_of(type(state.machine)))
        self._timers = {each.base.__name__ if is_recipe(each.base) else str(at or ""): each for at, each in timers}
        self._expiring = [*expiring_rows_of(state.machine)]
        self._next_page = 0.0
        self.pauses = dict(pauses)

    def retry(self) -> None:
        """Ends the pauses after exceptions. If a timer fails again, its pause still doubles."""
        for name, pause in self.pauses.items():
            if pause != UNTIL_RESUMED:
                self.pauses[name] = 0.0, pause[1]

    def _may_run(self, timer: Timer) -> bool:
        return not self._context.paused or "_paxos_maintenance" in vars(timer.base)

    def run(self) -> None:
        """Runs the timers whose time has come. Call this at the beginning of each write set."""
        self._phase = NEXT_WAKE
        for name, timer in self._timers.items():
            if self._may_run(timer) and self._run(name, timer):
                self.pauses.pop(name, None)
        backfills = [name for name in self._backfills() if self._backfill_due(name) <= self._context.steady]
        if self._expiring and not self._context.paused and self._next_page <= self._context.steady:
            self._end_page()
        if backfills:
            self._fill_page(backfills[0])

    def due(self) -> float:
        """Returns the steady time of the next timer. Call this at the end of each write set."""
        first = NEVER_SECONDS
        if self.pauses:
            self.pauses = {new: pause for name, pause in self.pauses.items() if (new := self._kept(name)) is not None}
        for name, timer in self._timers.items():
            if self._may_run(timer):
                first = min(first, self._due(name, timer))
        for rows in () if self._context.paused else self._expiring:
            first = min(first, max(self._next_page, self._rows_due(rows)))
        for name in self._backfills():
            first = min(first, self._backfill_due(name))
        return first

    def _is_paused(self, name: str) -> bool:
        return name in self.pauses and self._context.steady < self.pauses[name][0]

    def _begin(self, name: str, owner: type) -> None:
        """Notes the timer for the next process. Raises ValueBlocked if two processes have died in it."""
        self._running.begin_timer(self._phase, self._resume_mark | zlib.crc32(name.encode(), self._id), owner.__name__)

    def _due(self, name: str, timer: Timer) -> float:
        if not self._is_paused(name):  # else each write set could wait for the time limit of an endless wake_at()
            try:
                self._begin(name, timer.base)
                return self._state.ask(partial(steady_wake_at, timer.wake_at, self._state.machine))
            except BaseException as error:
                self._pause(name, f"{timer.base.__name__}.wake_at", error)
        return self.pauses[name][0]

    def _run(self, name: str, timer: Timer) -> bool:
        """Runs one timer if it is due. Returns False if it pauses."""
        if self._due(name, timer) <= self._context.steady:
            self._phase = TIMER
            try:
                self._begin(name, timer.base)
                self._state.wake("wake", partial(timer.wake, self._state.machine))
            except BaseException as error:
                self._pause(name, f"{timer.base.__name__}.wake", error)
        return not self._is_paused(name)

    def _pause(self, name: str, what: str, error: BaseException, row: str = "") -> None:
        if is_from_signal(error) or isinstance(error, NotUndone):
            raise error
        if isinstance(error, ValueBlocked):
            self._failed(f"{what} pauses{row}", error)
            self.pauses[name] = UNTIL_RESUMED
            self._next_page = self._context.steady + FIRST_PAUSE_SECONDS  # or a poison row could kill this pause, too
            return
        self._failed(f"{what} has raised {type_name(type(error))}{row}", error)
        longest = LONGEST_BACKFILL_PAUSE_SECONDS if name.startswith(_BACKFILL) else LONGEST_PAUSE_SECONDS
        length = min(2 * self.pauses.get(name, _NO_PAUSE)[1] or FIRST_PAUSE_SECONDS, longest)
        if isinstance(error, TimeoutError):
            length = max(length, TIME_LIMIT_FACTOR * (self._state.machine.time_limit or 0))
        self.pauses[name] = self._context.steady + length, length

    # -- recorded backfills. They have no effect outside the state, so they also run in a paused group

    def _backfills(self) -> list[str]:
        return self._state.state.unfinished() if self._state.methods else []

    def _backfill_due(self, name: str) -> float:
        return max(self._next_page, self.pauses.get(_BACKFILL + name, _NO_PAUSE)[0])

    def _fill_page(self, name: str) -> None:
        machine, state, begun, keys = self._state.machine, self._state.state, self._now(), list[bytes]()
        backfill, start, self._phase = backfills_of(type(machine))[name], state.position(name)[1], TIMER
        try:
            self._begin(_BACKFILL + name, type(machine))
            until = begun + PAGE_NS / 2  # to store the rows takes about as long as to read and change them
            self._state.wake(name, lambda: backfill.fill(machine, start, keys, lambda: self._now() < until))
        except BaseException as error:
            row = f" in the page up to {store_of(getattr(machine, backfill.table)).location(keys[-1])}" if keys else ""
            self._pause(_BACKFILL + name, f"the backfill {name}", error, row)
        else:
            self.pauses.pop(_BACKFILL + name, None)
            move_cursor(state, name, keys).write_to(self._state.journal, False)
        self._next_page = max(self._next_page, self._context.steady + 2e-9 * (self._now() - begun))

    # -- expiring rows

    def _end_page(self) -> None:
        begun, size = self._now(), self._state.journal.size
        self._expiring.append(self._expiring.pop(0))  # they take turns
        for rows, entry, name in self._due_rows():
            self._phase = TIMER
            try:
                self._begin(name, type(self._state.machine))
                self._state.wake(rows.spec.name, partial(rows.end, entry))
            except BaseException as error:
                self._set_aside(rows, name, error)
            self._next_page = max(self._next_page, self._context.steady + 2e-9 * (taken := self._now() - begun))
            is_full = taken >= PAGE_NS or self._state.journal.size - size >= PAGE_BYTES
            if is_full or self.pauses.get(name) == UNTIL_RESUMED:
                return

    def _due_rows(self) -> Iterator[tuple[ExpiringRows, bytes, str]]:
        """Yields the entry of each row that may end now, and the name that its pause would have."""
        for rows in self._expiring:
            for entry, at in rows.after(_entry_in(shared := self._shared_pause(rows))):
                if at > self._context.steady:
                    break
                if not self._is_paused(name := _name_of(rows, entry)):
                    yield rows, entry, name
            if shared and not self._is_paused(shared):  # only now, so that the rows behind it do not wait for its retry
                self.pauses.pop(shared, None)

    def _rows_due(self, rows: ExpiringRows) -> float:
        shared = self._shared_pause(rows)
        first = self.pauses[shared][0] if shared else NEVER_SECONDS
        for entry, at in rows.after(_entry_in(shared)):
            if not self.pauses or (name := _name_of(rows, entry)) not in self.pauses:
                return min(first, at)
            first = min(first, max(at, self.pauses[name][0]))
        return first

    def _set_aside(self, rows: ExpiringRows, name: str, error: BaseException) -> None:
        is_new, entry = name not in self.pauses, _entry_in(name)
        self._pause(name, rows.spec.title, error, f" for the expiring row {name.split(' ', 2)[-1]}")
        rows.note_failure(entry)
        if is_new and len(self.pauses) > MOST_PAUSED_ROWS and self.pauses[name] != UNTIL_RESUMED:
            del self.pauses[name]
            pause = self._context.steady + LONGEST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS
            if entry > _entry_in(shared := self._shared_pause(rows)):
                self.pauses[_name_of(rows, entry, _UP_TO)] = self.pauses.pop(shared) if shared else pause

    def _shared_pause(self, rows: ExpiringRows) -> str | None:
        own = filter(partial(_belongs, rows=rows), self.pauses)
        return next((name for name in own if name.split(" ", 2)[2].startswith(_UP_TO)), None)

    def _kept(self, name: str) -> str | None:
        """Returns the name of a pause, or None if its subject is gone. No name keeps the key of a deleted row (rule 105)."""
        for rows in filter(partial(_belongs, name), self._expiring):
            if rows.key_at(entry := _entry_in(name)):
                return name
            if name == self._shared_pause(rows) and (found := rows.entries.before(entry)) and rows.covers(found[0]):
                return _name_of(rows, found[0], _UP_TO)
        is_there = name[1:] in self._backfills() if name.startswith(_BACKFILL) else name in self._timers
        return name if is_there else None


def _name_of(rows: ExpiringRows, entry: bytes, up_to: str = "") -> str:
    return f"{rows.spec.name} {entry.hex()} {up_to}{rows.store.location(rows.key_at(entry))}"


def _entry_in(name: str | None) -> bytes:
    return bytes.fromhex(name.split(" ")[1]) if name else b""


def _belongs(name: str, rows: ExpiringRows) -> bool:
    return name.startswith(f"{rows.spec.name} ") and rows.covers(_entry_in(name))
