"""Counts how often the process has died in a call, and keeps the node from running this call a third time (rule 17).

The counts are only hints. Their loss costs more attempts, and they never count as a vote.
"""

from __future__ import annotations

import math
import mmap
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from paxos.errors import group_title
from paxos.group.life_cycle.failures import DiedTwice
from paxos.group.system.machines import Begun, Machines
from paxos.group.system.skip_list import ValueId
from paxos.logger import logger
from paxos.native.engine._running import SIZE, SWITCH, VALUE, CallSlots
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files
from paxos.native.protocol._codec import checksum

FILE: Final = "deaths"
_LOST: Final = "this node may not remember in which call it has died: %s"
_WHY: Final = "the process of this node has ended twice in %s, which may hang, crash or need too much memory"


class _Suspect(msgspec.Struct):
    """The last call of a group in which the process has died: its instance, phase, part and index."""

    call: tuple[int, int, int, int]
    twice: bool = False
    value: ValueId | None = None


def mapped_slots(directory: Path) -> mmap.mmap | bytearray:
    """Returns memory for the running calls that outlives the process."""
    try:
        (path := directory / "running-calls").touch(0o600)
        with path.open("r+b") as file:
            data = file.read(SIZE)
            file.seek(0)
            file.write(data.ljust(SIZE, b"\0"))  # on a full disk, a store into a hole would kill the process
            file.flush()
            return mmap.mmap(file.fileno(), SIZE)
    except OSError as error:
        logger.warning(_LOST, error)
        return bytearray(SIZE)


class Deaths:
    """The suspects of one node, by group. A suspect waits up to ``patience`` seconds for the end of another one."""

    def __init__(self, files: Files, patience: float = 0) -> None:
        self._files, self._writing = files, threading.Lock()
        self.turn, self.patience = threading.Lock(), patience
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
        self.slots, newest = CallSlots(memory), None
        for _, group, call in (calls := self.slots.calls()):
            if group in self.suspects and self.suspects[group].call == call:
                newest = self.suspects[group]  # an older suspect has run alone, and the process has survived that
            else:
                self.suspects[group] = _Suspect(call)
        if newest is not None:
            newest.twice = True
        memory[:] = bytes(SIZE)
        if calls:
            if isinstance(memory, mmap.mmap):
                memory.flush()  # or a loss of power could make this death count again
            self.save()

    def watch(self, group: int, name: str, machines: Machines) -> None:
        """Call this for each new group. Holds the value in which the process has died twice."""
        running, typed = machines.running, machines.agreed.typed.machines.values()
        limit = max([getattr(each, "time_limit", None) or math.inf for each in typed], default=0)
        running.attach(self.slots, group, group_title(name).encode(), bool(typed), limit)
        running.prove(machines.results.tail_end)
        if (suspect := self.suspects.get(group)) is None:
            return
        running.suspect, running.inquiry = suspect.call[0], _Inquiry(self, group, suspect)
        if suspect.twice and suspect.value is not None:
            machines.skips.hold(suspect.value, _WHY % "this call")
            suspect.twice = False  # after a retry, one more death holds the value again
            self.save()

    def pardon(self) -> bool:
        """Lets the calls without a value run once more. Returns whether there are any."""
        barred = [each for each in self.suspects.values() if each.twice and each.value is None]
        for suspect in barred:
            suspect.twice = False
        if barred:
            self.save()
        return bool(barred)


class _Inquiry(msgspec.Struct):
    """Accompanies the instance of a suspect when it runs again."""

    deaths: Deaths
    group: int
    suspect: _Suspect

    def run_alone(self, work: Callable[..., object], *arguments: object) -> object:
        """Suspects take turns, so that a second death does not count against a call that has only run beside the culprit."""
        has_turn = self.deaths.turn.acquire(timeout=self.deaths.patience)
        try:
            result = work(*arguments)
        finally:
            if has_turn:
                self.deaths.turn.release()
        self._acquit()
        return result

    def _acquit(self) -> None:
        if self.deaths.suspects.pop(self.group, None) is not None:
            self.deaths.save()

    def identify(self, begun: Begun, machine: int, indexes: list[int]) -> None:
        """Stores the id of the value, so that the next process can hold it. The ``machine`` gets its values at ``indexes``."""
        instance, _, part, index = self.suspect.call
        if part == machine and 0 <= index < len(indexes):
            index = begun.step.position(machine, indexes[index])
            data = [each for _, run in begun.runs for each in run][index]
            value = ValueId(instance, index, f"{checksum(data):08x}")
            if self.suspect.value is None:
                self.suspect.value = value
                self.deaths.save()
            elif self.suspect.value != value:  # it was skipped, and another value has its index now
                self._acquit()

    def check(self, phase: int, part: int) -> None:
        """Raises DiedTwice before a call that must not run, and has no value that could be held."""
        if self.suspect.twice and self.suspect.call[1:3] == (phase, part):
            raise DiedTwice(
                _WHY
                % {VALUE: "apply_batch", SWITCH: "a switch to other code"}.get(phase, "a timer")
                + ". Stop the node, run `paxos admin accept-code`, and start it with corrected code. With the same code, it "
                "then tries once more; see docs/how-to/repair.md"
            )
