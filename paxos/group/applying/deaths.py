"""Counts how often the process has died in a call, and keeps the node from running this call a third time (rule 17).

A restart by the operator allows one more attempt. Typed commands are not counted, because no log has them (rule 64).
The counts are only hints. Their loss costs more attempts, and they never count as a vote.

Each running call is noted in a memory-mapped file, which survives a crash. The calls that the next process finds there are
*suspects*. A suspect runs again, alone. If it returns, it is forgotten. If the process dies in it again, it is blocked.
A call is identified by ``(instance, phase, part, index)``: the phase tells values from timers, the part is usually the id of the
state machine, and the index is that of the value. For a typed timer, the low 32 bits of the part name the timer, and the others
the last ``Resume``. So a resume allows new attempts at all nodes, and not only at the leader that has paused the timer.
"""

import mmap
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from paxos.errors import group_title
from paxos.group.system.machines import Machines, ValueBlocked
from paxos.logger import logger
from paxos.native.engine._running import SIZE, UNLOGGED_INSTANCE, VALUE, CallSlots, RunningCall
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files

FILE: Final = "deaths"
SLOTS_FILE: Final = "running-calls"
_LOST: Final = "this node may not remember in which call it has died: %s"
_WHY: Final = "the process of this node has ended twice in %s, which may hang, crash or need too much memory"


class _Suspect(msgspec.Struct):
    """The last call of a group in which the process has died: its instance, phase, part and index."""

    call: tuple[int, int, int, int]
    twice: bool = False
    position: int | None = None
    """The index of the value if the skipped values count, too."""


def mapped_slots(directory: Path) -> mmap.mmap | bytearray:
    """Returns memory for the running calls that outlives the process."""
    try:
        (path := directory / SLOTS_FILE).touch(0o600)
        with path.open("r+b") as file:
            data = file.read(SIZE)
            file.seek(0)
            file.write(data.ljust(SIZE, b"\0"))  # on a full disk, a store into a hole would fail
            file.flush()
            return mmap.mmap(file.fileno(), SIZE)
    except OSError as error:
        logger.warning(_LOST, error)
        return bytearray(SIZE)


class Deaths:
    """The suspects of one node, by group. A suspect waits up to ``patience`` seconds for the end of another one."""

    def __init__(self, files: Files, patience: float = 0) -> None:
        self._files, self._writing = files, threading.Lock()
        self.turn = threading.Lock()  # held while a suspect runs
        self.patience = patience
        self.suspects: dict[int, _Suspect] = {}
        try:
            if FILE in files.names():
                with files.open(FILE) as file:
                    self.suspects = msgspec.json.decode(file.read(0, file.size), type=dict[int, _Suspect])
        except (OSError, ValueError) as error:
            logger.warning(_LOST, error)

    def save(self) -> None:
        """Stores the suspects. May be called on any thread."""
        try:
            with self._writing:
                quarantine_mark.replace(self._files, FILE, msgspec.json.encode(self.suspects))
        except OSError as error:
            logger.warning(_LOST, error)

    def count(self, memory: mmap.mmap | bytearray) -> None:
        """Counts the calls that the last process has left in ``memory``. The calls of this process then use it."""
        self.slots = CallSlots(memory)
        newest = None  # the suspect that has begun last, among those in which the process has died again
        calls = self.slots.calls()
        counted = [(group, call) for _, group, call in calls if call[:2] != (UNLOGGED_INSTANCE, VALUE)]
        for group, call in counted:
            if group in self.suspects and self.suspects[group].call == call:
                newest = self.suspects[group]  # an older suspect has run alone, and the process has survived that
            else:
                self.suspects[group] = _Suspect(call)
        if newest is not None:
            newest.twice = True
        for suspect in self.suspects.values():
            # The process has died in a typed command. This one may load a checkpoint that covers the resume of a timer.
            may_be_resumed = not counted and suspect.call[0] == UNLOGGED_INSTANCE
            if not calls or may_be_resumed:  # without calls, somebody has restarted the node
                suspect.twice = False
        memory[:] = bytes(SIZE)
        if self.suspects:
            if isinstance(memory, mmap.mmap):
                memory.flush()  # or a loss of power could make this death count again
            self.save()

    def watch(self, group: int, name: str, machines: Machines) -> None:
        """Call this for each new group."""
        running, limit = machines.running, machines.replication.time_limit
        running.attach(self.slots, group, group_title(name).encode(), limit > 0, limit)
        running.prove(machines.results.tail_end)
        if (suspect := self.suspects.get(group)) is not None:
            running.suspect, running.inquiry = suspect.call[0], _Inquiry(self, group, suspect, running)


class _Inquiry(msgspec.Struct):
    """Supervises the rerun of a suspect. ``RunningCall`` calls these methods while it applies the suspect's instance."""

    deaths: Deaths
    group: int
    suspect: _Suspect
    running: RunningCall
    is_met: bool = False
    """Whether the present work has come to the suspect. A leader makes many write sets in which no timer is due."""

    def run_alone(self, work: Callable[..., object], *arguments: object) -> object:
        """Suspects take turns, so that a second death does not count against a call that has only run beside the culprit."""
        is_logged, self.is_met = self.suspect.call[0] != UNLOGGED_INSTANCE, False
        has_turn = is_logged and self.deaths.turn.acquire(timeout=self.deaths.patience)  # a typed leader never waits
        try:
            result = work(*arguments)
        finally:
            if has_turn:
                self.deaths.turn.release()
        if is_logged or self.is_met:
            self._acquit()
        return result

    def _acquit(self) -> None:
        """Forgets the suspect, also on disk."""
        self.running.suspect, self.running.inquiry = -1, None
        if self.deaths.suspects.pop(self.group, None) is not None:
            self.deaths.save()

    def identify(self, machine: int, positions: list[int]) -> int | None:
        """Returns the position of the suspected value, if there is one. The ``machine`` gets its values at ``positions``."""
        _, _, part, index = self.suspect.call
        if part != machine or index < 0:
            return None
        if index >= len(positions) or self.suspect.position not in (None, positions[index]):
            self._acquit()  # the value was skipped, and another one may have its index now
        elif self.suspect.position is None:
            self.suspect.position = positions[index]
            self.deaths.save()
        return self.suspect.position

    def check(self, phase: int, part: int) -> None:
        """Raises ValueBlocked before a call that must not run."""
        _, its_phase, its_part, _ = self.suspect.call
        if (phase, part % 2**32) != (its_phase, its_part % 2**32):
            return
        self.is_met = True
        if self.suspect.twice and part == its_part:
            raise ValueBlocked(_WHY % ("this call" if phase == VALUE else "a timer"))
