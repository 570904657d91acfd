"""Keeps the checksums of the last instances across a restart, if the log does not have them yet (rule 19).

The log gets the checksums some seconds after the values, or never if the group fails. If all nodes stop before then and restart
with different code, they may all agree on changed results. So each node stores its own checksums, and its next replay must match
them.

- A closing node writes them durably, with a digest of each state.
- A running node writes the checksums of its failed groups to a second file. It does so in the
  background, and without a sync. This file outlasts ``kill -9``. A loss of power may corrupt it, but not the first file.

A *tail* is the :class:`Check` with the checksums of the last instances of one group. A *digest* is a checksum of a whole state.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from paxos.errors import Diverged
from paxos.group.life_cycle.group_state import StateChange
from paxos.group.system.records import NO_STATE, Check
from paxos.group.tasks.background import Background, Serial
from paxos.logger import logger
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files
from paxos.native.protocol._codec import checksum

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.group.group_runtime import GroupRuntime

FILE: Final = "shutdown_checksums"
RECENT: Final = "shutdown_checksums.recent"
#: After this many ns, a closing node takes no more digests of states. The results of all groups are still covered.
DIGESTS_NS: Final = 250_000_000

#: The incarnation of the node, and the checksums by group. Another incarnation may have had different values.
_Content = tuple[str, dict[int, Check]]


def stored_checksums(files: Files, incarnation: str) -> dict[int, Check]:
    """Returns the newest checksums in the two files, by group."""
    found: dict[int, Check] = {}
    for name in sorted({FILE, RECENT}.intersection(files.names())):
        try:
            with files.open(name) as file:
                data = file.read(0, file.size)
            if checksum(data[4:]).to_bytes(4, "little") != data[:4]:
                raise ValueError("its checksum is wrong")
            writer, tails = msgspec.json.decode(data[4:], type=_Content)
        except (OSError, ValueError) as error:
            text = "the last results before the restart are not checked, because %s/%s cannot be read: %s"
            logger.warning(text, files.path, name, error)
            continue
        if writer == incarnation:
            found |= {id_: tail for id_, tail in tails.items() if _end(tail) > _end(found.get(id_))}
    return found


def _end(tail: Check | None) -> int:
    return 0 if tail is None else tail.checksums[-1].end


class ShutdownChecksums:
    """The two files of a node, in ``files``. Use it on the applying thread only, except where a method says otherwise."""

    def __init__(self, files: Files, incarnation: str, background: Background) -> None:
        self._files = files
        self._incarnation = incarnation
        self._writes = Serial(background)
        self._stored = stored_checksums(files, incarnation)  # the checksums from earlier processes
        self._next = dict(self._stored)  # the checksums for the next process
        self._unwritten = False  # whether RECENT lacks a change of `_next`
        self._written = False  # whether this process has written RECENT
        self._warned = False

    def of(self, group: int) -> Check | None:
        """Returns the checksums that an earlier process has computed for a group."""
        return self._stored.get(group)

    def _encoded(self, size: int = 0) -> bytes:
        text = msgspec.json.encode((self._incarnation, self._next.copy())).ljust(size - 4)
        return checksum(text).to_bytes(4, "little") + text

    def _set(self, group: int, tail: Check | None) -> None:
        if tail is None:
            self._next.pop(group, None)
        else:
            self._next[group] = tail

    # -- a running node

    def watch(self, group: GroupRuntime) -> None:
        """Call this for each new group."""
        machines = group.applier.machines
        if machines.results.revision is not None and not machines.stored():
            group.state.watch(partial(self._on_state_change, group))

    def _on_state_change(self, group: GroupRuntime, change: StateChange) -> None:
        if change is StateChange.DIVERGE or isinstance(group.state.error, Diverged):
            tail = self.of(group.id)  # discard this run's checksums: they would keep the correct code from starting
        elif change is StateChange.FAIL and not (group.state.differs or group.applier.unverified()):
            tail = max(self._next.get(group.id), group.applier.machines.results.before_failure, key=_end)
        else:
            return
        if tail is not self._next.get(group.id):
            self._set(group.id, tail)
            self._unwritten = True
            self._write_recent()

    def _write_recent(self) -> None:
        def work() -> None:
            if self._unwritten:  # many groups may fail at once
                self._unwritten, self._written = False, True
                with suppress(FileExistsError):
                    self._files.create(RECENT).close()
                # Write in place, because some file systems flush a file to disk when it is renamed over another one.
                with self._files.open(RECENT, write=True) as file:
                    file.write(0, self._encoded(file.size))

        def done(_: None, error: BaseException | None) -> None:
            if error is not None and not self._warned:
                logger.warning(
                    "after a crash, the last results are not checked, because they cannot be stored: %s", error
                )
            self._warned = error is not None

        with suppress(RuntimeError):  # no work can start at interpreter exit; closing still stores the checksums
            self._writes.run(work, done)

    # -- a closing node

    def take_final_checksums(
        self, running: Mapping[int, GroupRuntime], dropped: Callable[[int], bool], now: Callable[[], int]
    ) -> None:
        """Takes the checksums of the groups. Call this after the last instance."""
        self._next = {id_: tail for id_, tail in self._next.items() if not dropped(id_)}
        until = now() + DIGESTS_NS
        for id_, group in running.items():
            applier, end = group.applier, group.applied + 1
            results = applier.machines.results
            if applier.applying or applier.stopped or group.applier.unverified() or _end(self._next.get(id_)) > end:
                continue  # the next replay is checked against the old checksums
            self._next.pop(id_, None)
            if results.unrecorded and results.revision is not None:
                # Take no digest of a state machine with its own thread: its methods may hang.
                scope = results.scope() if not applier.own_thread and now() + results.cost < until else NO_STATE
                self._next[id_] = applier.machines.own_check(end, scope)

    def write(self) -> None:
        """Makes the final checksums durable. May be called on any thread, after the background has closed."""
        if self._next == self._stored and not self._written:
            return
        try:
            if self._next:
                quarantine_mark.replace(self._files, FILE, self._encoded())
            for name in sorted(({RECENT} if self._next else {FILE, RECENT}).intersection(self._files.names())):
                self._files.remove(name)
                self._files.sync_directory()
        except OSError as error:
            logger.warning("the next start cannot check the last results, because they cannot be stored: %s", error)
        self._stored, self._written = dict(self._next), False
