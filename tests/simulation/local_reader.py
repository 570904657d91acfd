"""Local reads at simulated nodes (rule 95). The engine's side, the board, the seat and the tracker are those of production.

Only the shared rows are replaced: a version is a copy of the applied state, and the test decides when a node publishes one.
"""

import asyncio
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, cast

from paxos.group.group_runtime import GroupRuntime
from paxos.machine.context import Context
from paxos.native.engine._sharing import BOARD_BYTES, SharedGroup
from paxos.remote.client._seat_line import NO_INDEX, SeatLine
from paxos.typed.bookkeeping import applied_state, bookkeeping_of, object_beside
from paxos.typed.tables._tracker import Tracker
from paxos.typed.tables.loading import show
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.tracking import VersionFacts, track
from paxos.typed.write_sets.write_set_maker import WriteSetMaker

__all__ = ["Answer", "LocalReader", "Sharer", "Version", "answer_of", "version_of"]

#: A reader looks at its socket after so many seconds, and then less and less often.
FIRST_LOOK_SECONDS: Final = 0.0002


@dataclass(frozen=True, slots=True)
class Version:
    applied: int
    state: StoredState
    facts: bytes
    root: Any


class Answer(NamedTuple):
    result: object
    """Or the class of the exception."""
    applied: int
    """Of the version that has given it."""
    need: int
    runs: int
    is_leased: bool


def version_of(side: GroupRuntime) -> Version | None:
    """Returns the applied state of a group with one state machine. None: the node would not answer a read now."""
    applier = side.applier
    if not side.state.serves or applier.suspended or applier.applying or applier.readable() < 0 or applier.unverified():
        return None
    root = side.agreed.machines[0]
    assert isinstance(side.leader_work, WriteSetMaker)
    return Version(applier.readable(), applied_state(root).pinned(), side.leader_work.query_facts(), root)


def answer_of(version: Version, query: object, context: Context, tracker: Tracker | None = None) -> object:
    """Runs a query on a version, with a new object of the class."""
    machine, state = object_beside(version.root, type(version.root), context), version.state.copy()
    show(machine, state)
    if tracker is not None:
        track(machine, state.sections(), tracker)
    try:
        return bookkeeping_of(machine).answerer.answer(machine, [query])[0]
    except (LookupError, TypeError) as error:
        return type(error)


class Sharer:
    """Shares a group at one node. Call :meth:`close` at the end."""

    def __init__(self, side: GroupRuntime) -> None:
        self.side, self.file = side, tempfile.TemporaryFile()  # noqa: SIM115
        self.file.truncate(BOARD_BYTES)
        self.shared = SharedGroup(side.engine, self.file.fileno())
        self.shared.allow_delay(True)
        self.version: Version | None = None
        self._readers: list[LocalReader] = []

    def publish(self) -> None:
        self.version = version_of(self.side)
        self.shared.published(None if self.version is None else self.version.applied)

    def reader(self) -> LocalReader:
        self._readers.append(LocalReader(self))
        return self._readers[-1]

    def close(self) -> None:
        self.version = None
        for reader in self._readers:
            reader.seat.close()
        self.shared.close()
        self.file.close()


class _Line(SeatLine):
    """A simulated engine polls nothing, so each message wakes it."""

    wake: Callable[[], object]

    def send(self, ticket: int, need: int) -> None:
        self.wake()
        super().send(ticket, need)


class _PollingLoop:
    """A simulated loop takes no sockets. So a read that waits calls ``poll``."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.poll: Callable[[], object] = int

    def add_reader(self, _: object, callback: Callable[[], object]) -> None:
        self.poll = callback

    def remove_reader(self, _: object) -> None:
        self.poll = int

    def __getattr__(self, name: str) -> object:
        return getattr(self._loop, name)


class LocalReader:
    """One thread of a worker, with any number of tasks."""

    def __init__(self, sharer: Sharer) -> None:
        self._sharer = sharer
        self._loop = cast(Any, _PollingLoop())
        self.seat = _Line(os.dup(sharer.file.fileno()), sharer.shared.add_seat(), self._loop, sharer.side.engine.now)
        self.seat.wake = sharer.shared.wake
        self.tracker = Tracker()
        self._facts = VersionFacts(self.tracker, self.seat.board)

    def poll(self) -> None:
        self._loop.poll()

    async def wait(self, begin: Callable[[Callable[[int], object]], bool]) -> int:
        """Waits for ``seat.ask``."""
        needs: list[int] = []
        self.poll()
        if not begin(needs.append):
            return NO_INDEX
        pause = FIRST_LOOK_SECONDS
        while not needs:
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, 0.2)
            self.poll()
        return needs[0]

    def attempt(self, query: object, need: int, *, is_leased: bool = False) -> tuple[bool, object]:
        """Runs a query once. Returns whether its result is good, and that result."""
        version = self._sharer.version
        assert version is not None
        self._facts.data = version.facts
        self.tracker.begin(version.applied < need)
        result = answer_of(version, query, self._facts.context, self.tracker)
        return self.seat.board.allows(self.tracker, version.applied, need, is_leased), result

    async def read(self, query: object, *, by_lease: bool = False) -> Answer | None:
        """Makes a linearizable read. None: the node would have to run it."""
        need, runs = self.seat.board.leased() if by_lease else NO_INDEX, 0
        if not (is_leased := need != NO_INDEX):
            need = await self.wait(self.seat.ask)
        while need != NO_INDEX and (version := self._sharer.version) is not None:
            runs += 1
            is_good, result = self.attempt(query, need, is_leased=is_leased)
            if self.tracker.needs_node:
                return None
            if is_good:
                return Answer(result, version.applied, need, runs, is_leased)
            need, is_leased = await self.wait(partial(self.seat.ask, need=need)), False
        return None
