"""A leader's work on the recorded backfills of a group (rule 101); see tables/recorded_backfills.py.

Before a leader runs any call, it gives the layout exactly the records that its schema *keeps*. So a release that does not know a
backfill deletes its record, and the next release that has the method begins again. A schema keeps the backfills that it declares
in either way, and those that it has *inherited*: schema.py explains that.
"""

import logging
import zlib
from collections.abc import Iterator, Mapping
from typing import Final

from paxos.alarm import is_from_signal
from paxos.group.system.machines import ValueBlocked
from paxos.group.system.timers import NEVER_SECONDS
from paxos.native.engine._running import TIMER
from paxos.node.cluster.extension import GroupHost
from paxos.typed._calls import NotUndone
from paxos.typed.releases.schema_view import SchemaView
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.backfills import move_cursor
from paxos.typed.tables.names import filled_in
from paxos.typed.tables.recorded_backfills import backfills_of, progress
from paxos.typed.tables.stored import StoredState
from paxos.typed.tentative import Tentative

#: A page begins no further row after so many rows or ns. To store the rows takes about as long again.
PAGE_ROWS: Final = 1000
PAGE_NS: Final = 4_000_000
#: A backfill that has raised an exception pauses for the first of these seconds. Each pause doubles, up to the second.
PAUSE_SECONDS: Final = 1.0, 300.0
#: A pause is also so many times as long as the failed page, or a method that reaches its time limit would starve the commands.
PAUSE_FACTOR: Final = 3


class Backfiller:
    """Use it on the applying thread only."""

    def __init__(self, host: GroupHost, view: SchemaView) -> None:
        self._host, self._view = host, view
        self._relied_on: dict[int, list[str]] = {}  # by the id of the state machine
        # The end in ns, and the length in seconds. No other process has them, because it may have a corrected method.
        self._pauses: dict[tuple[int, str], tuple[int, float]] = {}

    def set_description(self, description: str) -> None:
        """Takes the recorded description of this node's schema."""
        self._relied_on = filled_in(description)

    def layouts(self) -> dict[int, bytes]:
        """Returns a new layout for each state machine whose records are not those that this schema keeps."""
        found = {}
        for id_, applied in self._view.states.items():
            state, owner = applied.present(), type(self._view.machines[id_])
            records = {name: state.records[name] for name in self._relied_on.get(id_, ()) if state.is_filled(name)}
            records |= {name: each.stored_table(owner) for name, each in backfills_of(owner).items()}
            if records != state.records:
                found[id_] = state._replace(records=records).layout()
        return found

    def first_layouts(self, states: Mapping[int, Tentative]) -> dict[int, bytes]:
        """Returns the layouts with which a new group starts complete. A record without a table gets no cursor."""
        kept = {id_: [*self._relied_on.get(id_, ()), *backfills_of(type(each.machine))] for id_, each in states.items()}
        return {
            id_: states[id_].state._replace(records=dict.fromkeys(kept[id_], "")).layout() for id_ in kept if kept[id_]
        }

    def _unfinished(self) -> Iterator[tuple[int, str, StoredState]]:
        for id_, machine in self._view.machines.items():
            for name in backfills_of(type(machine)):
                if not (state := self._view.states[id_].present()).is_filled(name):
                    yield id_, name, state

    def progress(self) -> list[str]:
        failed = ", and has failed: see the alarm"
        return [
            progress(state, name) + failed * ((id_, name) in self._pauses) for id_, name, state in self._unfinished()
        ]

    def seconds_until_page(self) -> float | None:
        """Returns None if all backfills are complete."""
        return min((self._pause_left(id_, name) for id_, name, _ in self._unfinished()), default=None)

    def _pause_left(self, id_: int, name: str) -> float:
        return max(self._pauses.get((id_, name), (0, 0))[0] - self._host.tasks.now(), 0) / 1e9

    def do_page(self, id_: int, tentative: Tentative) -> None:
        """Does a page of the first backfill that is due, in one transaction."""
        owner, state, now = type(tentative.machine), tentative.state, self._host.tasks.now
        due = [name for name in backfills_of(owner) if not (state.is_filled(name) or self._pause_left(id_, name))]
        if not due:
            return
        name, begun, (done, start) = due[0], now(), state.position(due[0])
        method = backfills_of(owner)[name]
        store, keys = store_of(getattr(tentative.machine, method.table)), list[bytes]()

        def fill() -> None:
            found = store.rows.after(start, True)
            while found is not None and len(keys) < PAGE_ROWS and not (keys and now() - begun >= PAGE_NS):
                keys.append(encoded := found[0])
                key = store.decoded_key(store.key_type, encoded)
                if method.function(tentative.machine, key, store.fetch(*found)) is not None:
                    raise TypeError(f"a backfill returns nothing. Change the row, or assign self.{method.table}[key]")
                found = store.rows.after(encoded, False)

        try:
            self._host.running.begin_timer(TIMER, zlib.crc32(name.encode(), id_), owner.__name__)
            tentative.wake(name, fill)
        except BaseException as error:
            if is_from_signal(error) or isinstance(error, NotUndone):
                raise
            self._pause(id_, name, f", in the page up to {store.location(keys[-1])}" if keys else "", begun, error)
        else:
            self._pauses.pop((id_, name), None)
            following = store.rows.after(keys[-1], False) if keys else None
            move_cursor(state, name, done + len(keys), following and following[0]).write_to(tentative.journal, False)

    def _pause(self, id_: int, name: str, where: str, begun: int, error: BaseException) -> None:
        now, (first, longest) = self._host.tasks.now(), PAUSE_SECONDS
        seconds = min(2 * self._pauses.get((id_, name), (0, 0))[1] or first, longest)
        seconds = NEVER_SECONDS if isinstance(error, ValueBlocked) else max(seconds, PAUSE_FACTOR * (now - begun) / 1e9)
        self._pauses[id_, name] = now + int(seconds * 1e9), seconds
        self._host.alarms.sound(
            "command-failed", "the backfill %s has raised %s%s. It is not complete, and commands go on. Correct the row, or "
            "deploy a correction; see `paxos help change-your-code`", name, type(error).__name__, where,
            level=logging.ERROR, error=error,
        )  # fmt: skip
