"""Reads one log of a lost cluster. Finds the chosen and accepted values of each group, and whether the log is complete.

The log is read in the same way as when a node starts, with two differences:

- Reading begins at the first watermark in the log, and not at the newest BASE record.
- A corrupt log is read up to the corruption, because it may have values that no other log has.

A *survivor* is such a log. Its ``runs`` are ranges of chosen instances, and its ``slots`` are the accepted values above them.
Each watermark has a *chain checksum* of all values below it, which the values must match. ``quarantine/`` has the logs that a
node has set aside.
"""

import struct
from array import array
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from paxos.errors import CorruptLog, RecoveryRefused
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.unapplied import FILE
from paxos.group.system.group_table import group_of_file
from paxos.native.log._data_dir import segment_number
from paxos.native.log._python_files import Files
from paxos.native.log.quarantine_mark import NO_WRONG_INSTANCE, distrusted
from paxos.offline.log_records import Record, Value
from paxos.offline.stopped_node import Progress, StoppedNode, System, silent

#: A ballot: (round, node, incarnation). Comparing two such tuples gives the same result as comparing the two ballots in
#: the core.
Ballot = tuple[int, int, str]
QUARANTINE: Final = "quarantine"


@dataclass(frozen=True, slots=True)
class AcceptedValue:
    """A value that the node has accepted for an instance above its watermark. ``index`` is the number of the log record
    that contains the value."""

    ballot: Ballot
    index: int


@dataclass(slots=True)
class ChosenRun:
    """A run of consecutive instances that the log knows to be chosen."""

    first: int
    chains: array[int]  # item i is the chain checksum of all instances below first + i
    records: array[int] = field(default_factory=lambda: array("Q"))
    sizes: array[int] = field(default_factory=lambda: array("I"))

    @property
    def end(self) -> int:
        """The first instance after this run."""
        return self.first + len(self.records)

    def chain_at(self, instance: int) -> int:
        """Returns the chain checksum of all instances below ``instance``, which must be from ``first`` to ``end``."""
        return self.chains[instance - self.first]

    def cut(self, end: int) -> None:
        """Removes the instance ``end`` and all later instances."""
        keep = max(0, end - self.first)
        del self.records[keep:]
        del self.sizes[keep:]
        del self.chains[keep + 1 :]


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint whose manifest is intact. ``path`` is the data directory that contains the checkpoint."""

    path: str
    files: Files
    manifest: Manifest


def value_of(log: StoppedNode, index: int) -> Value:
    """Returns the value in the record with the number ``index``, which must have a valid one."""
    value = Record(*log.read().record(index)).value
    assert value is not None
    return value


class _Contradiction(Exception):
    """A record contradicts the records before it."""


class _Walk:
    """Reads the records of one log in order."""

    def __init__(self, node: StoppedNode, from_zero: bool) -> None:
        self.node = node
        self.runs: list[ChosenRun] = []
        self.slots: dict[int, AcceptedValue] = {}
        if from_zero:
            self._begin_run(0, 0)

    def take(self, index: int, record: Record) -> None:
        """Handles the next record."""
        try:
            known, ballot = record.known, record.ballot
        except struct.error as error:
            raise _Contradiction from error
        if known is None:
            return
        if record.type == "base":
            self._take_base(*known)
            return
        self._take_watermark(*known)
        if record.type == "watermark":
            return
        if (value := record.value) is None:
            raise _Contradiction
        if ballot is not None:
            self._take_accepted(record.instance, AcceptedValue(ballot, index))
        elif record.instance == self.runs[-1].end:
            self._choose(index, value)
        else:
            raise _Contradiction

    def _begin_run(self, first: int, chain: int) -> None:
        """Begins a new run. The log does not have the instances between two runs: they were deleted, or a checkpoint
        replaced them."""
        self.runs.append(ChosenRun(first, array("I", [chain])))
        for instance in [instance for instance in self.slots if instance < first]:
            del self.slots[instance]

    def _choose(self, index: int, value: Value) -> None:
        run = self.runs[-1]
        self.slots.pop(run.end, None)
        run.chains.append(value.chained(run.chains[-1], run.end))
        run.records.append(index)
        run.sizes.append(len(value.data))

    def _take_watermark(self, chosen: int, chain: int) -> None:
        if not self.runs:
            self._begin_run(chosen, chain)
            return
        run = self.runs[-1]
        while run.end < chosen and (slot := self.slots.get(run.end)) is not None:
            self._choose(slot.index, value_of(self.node, slot.index))
        if run.end < chosen:
            self._begin_run(chosen, chain)
        elif run.end > chosen or run.chains[-1] != chain:
            raise _Contradiction

    def _take_base(self, first: int, chain: int) -> None:
        if not self.runs or first > self.runs[-1].end:
            self._begin_run(first, chain)
        elif first >= self.runs[-1].first and self.runs[-1].chain_at(first) != chain:
            raise _Contradiction

    def _take_accepted(self, instance: int, new: AcceptedValue) -> None:
        if instance < self.runs[-1].end:
            return
        old = self.slots.get(instance)
        if old is None or new.ballot >= old.ballot:  # the highest ballot wins, not the last record (rule 14)
            self.slots[instance] = new


@dataclass(slots=True)
class Survivor:
    """One log, and its data for one group. The log is the present log of a node, or an old log that was moved to
    ``quarantine/``."""

    path: str
    """Path of the data directory, or of the log in ``quarantine/``."""
    quarantined: bool
    log: StoppedNode
    group: int = 0
    state: str = "good"
    """One of these:

    - ``good``
    - ``torn``: the last write was not complete when the process ended, and is ignored
    - ``corrupt``
    - ``distrusted``: values from some instance on differ from those of the majority
    - ``empty``
    - ``not bootstrapped``
    """
    why: str = ""
    id: int = 0
    incarnation: str = ""
    system: System = field(default_factory=lambda: System(0, "", 0))
    runs: list[ChosenRun] = field(default_factory=list)
    slots: dict[int, AcceptedValue] = field(default_factory=dict)
    checkpoints: list[Checkpoint] = field(default_factory=list)
    """The checkpoints of the group in the same data directory. A log in ``quarantine/`` has none."""
    bad_checkpoints: list[str] = field(default_factory=list)
    others: dict[int, Survivor] = field(default_factory=dict)
    """The other groups in the same log, by id. Only the first group has them."""

    @property
    def whole(self) -> bool:
        """Whether the log is complete. A complete log has all values that the node has accepted."""
        return self.state in ("good", "torn") and not self.quarantined

    @property
    def has_values(self) -> bool:
        """Whether the log has any value that a new cluster could use."""
        return bool(self.slots) or any(run.end for run in self.runs) or any(o.has_values for o in self.others.values())

    @property
    def chosen(self) -> int:
        """The chosen watermark of the log: all instances below this one are known to be chosen."""
        return self.runs[-1].end if self.runs else 0

    def value(self, index: int) -> Value:
        """Returns the value in the record with the number ``index``."""
        return value_of(self.log, index)

    def changes(self) -> Iterator[tuple[int, dict[str, Any]]]:
        """Yields (instance, change) for each accepted change of the members that is not known to be chosen."""
        for instance, slot in sorted(self.slots.items()):
            if (value := self.value(slot.index)).kind == "change":
                with suppress(ValueError, struct.error):  # no node accepts an invalid change, so it is ignored
                    yield instance, value.change()

    def of(self, group: int) -> Survivor:
        """Returns this log's data for another group. Call ``read`` first.

        A complete log without records of the group proves that the node has accepted nothing in this group.
        """
        if group not in self.others:
            other = self.others[group] = Survivor(
                self.path, self.quarantined, self.log, group, self.state, self.why, self.id, self.incarnation
            )
            other.system = self.log.system(group=group)
        return self.others[group]

    def read(self, progress: Progress = silent) -> None:
        """Reads the whole log. Raises RecoveryRefused if another release wrote the log, or if the disk
        cannot read it."""
        try:
            found = self.log.read(progress)
        except CorruptLog as error:
            raise RecoveryRefused(
                f"{error}. Copy the readable part of this directory to another disk (ddrescue fills the rest with "
                "zeros), and name the copy: the data before the corruption can be used"
            ) from error
        if found.outcome == "unsupported":
            number, offset = found.where or (0, 0)
            raise RecoveryRefused(
                f"{self.log.folder.where(self.log.name_of(number))}, offset {offset}: {found.why}. Use the release that wrote it"
            )
        if found.outcome == "empty":
            self.state = "empty"
        else:
            self.id = found.node
            self.system = self.log.system(progress)
            self.incarnation = self.system.incarnation
            self.state, self.why = ("corrupt", found.why) if found.outcome == "corrupt" else (self.log.outcome, "")
            if found.outcome == "corrupt" and found.where is not None:
                self.why = f"{self.log.name_of(found.where[0])}, offset {found.where[1]}: {found.why}"
            self._walk(progress)
        groups = {*self.log.groups(), *(group_of_file(name) for name in self._names())} - {0}
        for other in map(self.of, sorted(groups)):
            if found.outcome != "empty":
                other._walk(progress)
            if self.whole and other.state == "corrupt":  # the records of all groups are in one log
                self.state, self.why = other.state, other.why
        for one in (*self.others.values(), self):
            if self.state == "corrupt":
                one.state, one.why = self.state, self.why
            one._read_checkpoint_folder()
        if self.state in ("good", "torn") and not self.system.bootstrapped:
            self.state = "not bootstrapped"

    def _names(self) -> list[str]:
        files = None if self.quarantined else self.log.checkpoint_files()
        return [] if files is None else files.names()

    def _walk(self, progress: Progress) -> None:
        # Only the first group can start at instance 0 implicitly. Every other group begins with a BASE record.
        walk = _Walk(self.log, self.group == 0 and self.log.numbers()[0] == 1)
        record = None
        try:
            for index, record in self.log.numbered(
                self.group, lambda _, done, of: progress("gathering values", done, of)
            ):
                walk.take(index, record)
        except _Contradiction:
            assert record is not None
            self._note_contradiction(record)
        self.runs, self.slots = walk.runs, walk.slots
        system = self.system
        if self.state in ("good", "torn") and system.contradiction is not None:
            self._note_contradiction(system.contradiction)
        elif self.state in ("good", "torn") and system.bootstrapped:
            end = (self.runs[-1].end, self.runs[-1].chains[-1]) if self.runs else (0, 0)
            if end != (system.chosen, system.chain):
                # This module and the core have read the same log. If their results differ, neither result is reliable.
                raise RecoveryRefused(
                    f"{self.path}: a start would find {system.chosen} instances chosen, chain checksum "
                    f"{system.chain:08x}; this tool finds {end[0]}, {end[1]:08x}. This is a bug of the tool: please "
                    "report it"
                )

    def _note_contradiction(self, record: Record) -> None:
        number, offset = self.log.locate(record.position)
        self.state = "corrupt"
        self.why = (
            f"{self.log.name_of(number)}, offset {offset}: the record here ({record.type}, instance {record.instance}) "
            "contradicts the records before it"
        )

    def _read_checkpoint_folder(self) -> None:
        """Finds the checkpoints. If the node's values are marked as wrong from some instance on, drops these values."""
        if self.quarantined or (files := self.log.checkpoint_files(self.group)) is None:
            return
        if kept := [name for name in files.names() if name.startswith(FILE)]:
            raise RecoveryRefused(
                f"{self.path}: the file checkpoints/{f'g{self.group}-' if self.group else ''}{kept[0]} has values that no "
                "checkpoint has, because a state machine has failed. They would be lost. Correct the state machine, start the "
                "node, call admin.checkpoint() of the group, and stop the node. If you do not need these values, move the "
                "file away"
            )
        store = CheckpointStore(files)
        self.checkpoints = [Checkpoint(self.path, files, manifest) for manifest in store.list()]
        self.bad_checkpoints = [f"{self.path}, checkpoint {instance}: {why}" for instance, why in store.corrupt]
        if (marked := distrusted(files)) is None or marked[0] >= NO_WRONG_INSTANCE:
            return  # without wrong values, everything in this log can be used
        first, why = marked
        self.state, self.why = "distrusted", f"from instance {first} on: {why}"
        self.slots = {}  # the node accepted these values after wrong ones, so they are unusable
        for run in self.runs:
            run.cut(first)
        self.runs = [run for run in self.runs if run.first <= first]
        self.checkpoints = [checkpoint for checkpoint in self.checkpoints if checkpoint.manifest.instance <= first]


def _logs(directory: Path, quarantined: bool) -> Iterator[tuple[str, str | None]]:
    """Yields the logs in a given directory, each as (data directory, path of the log in quarantine/ or None)."""
    inside = directory.parent.name == QUARANTINE and not (directory / "log").is_dir()
    if inside and any(segment_number(file.name) is not None for file in directory.iterdir()):
        yield str(directory.parent.parent), str(directory)
        return
    yield str(directory), None
    if quarantined and (directory / QUARANTINE).is_dir():
        for aside in sorted((directory / QUARANTINE).iterdir()):
            if aside.is_dir():
                yield str(directory), str(aside)


def survivors_of(directory: Path, stack: ExitStack, quarantined: bool) -> Iterator[Survivor]:
    """Yields the logs in a directory, without reading them. The logs stay locked until ``stack`` is closed.

    :raises ConfigError: this is not a data directory.
    :raises DirectoryInUse: a node uses the directory.
    """
    for path, aside in _logs(directory, quarantined):
        yield Survivor(aside or path, aside is not None, stack.enter_context(StoppedNode(path, aside)))
