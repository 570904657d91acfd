"""The values that the cluster has skipped, because no node could apply them (rules 33 and 34).

A chosen record decides that a value is skipped. The record is a value for the reserved id ``SKIPS``. Each node also
keeps the skipped values in the file ``skipped`` beside its checkpoints. So the node knows the skipped values before it
applies the log again. A node that has lost this file learns the values again from the log.

The file has a line for each value: instance, index, checksum, the instance of the record,
and whether the state of this node contains the value. Before the record is chosen, its instance is ``UNDECIDED``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from paxos.errors import ConfigError, StorageError, UnknownVersion, how_to_name
from paxos.group.system.answers import Runs
from paxos.group.system.callers import LEFT_OUT
from paxos.group.system.records import (
    BATCHES,
    CALLS,
    SKIPS,
    SYSTEM,
    Calls,
    JoinParts,
    KeyedCalls,
    Skip,
    Tombstone,
    decode,
)
from paxos.logger import logger
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files

UNDECIDED: Final = (1 << 64) - 1
FILE: Final = "skipped"
ASIDE: Final = "contains-skipped-"


class ValueId(NamedTuple):
    """Identifies a value in the log."""

    instance: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nothing needs
    """The index of the value in its instance, which may hold thousands of values."""
    checksum: str
    """The checksum of the value, as 8 hexadecimal digits."""


def advice(value: ValueId | None, group: str) -> tuple[str, str]:
    """Returns two parts of an alarm: which value could not be applied, and how to skip it.

    ``value`` is None if it is not known. ``group`` is the name of its group.
    """
    if value is None:
        return "", ""
    option, owner = how_to_name(group)
    return (
        f": it could not apply the value at index {value.index} (checksum {value.checksum})",
        f". If no node can apply this value, you can skip it: paxos admin skip {' '.join(map(str, value))}{option} "
        f"--at ADDRESS, or {owner}.admin.skip{tuple(value)!r} in your own service",
    )


def skipped_by(data: bytes) -> ValueId | None:
    """Returns the value that a record for ``SKIPS`` names, or None for a tombstone.

    Raises UnknownVersion if this build does not know the record.
    """
    if isinstance(record := decode(data), Tombstone):
        return None
    if not isinstance(record, Skip):
        raise UnknownVersion("a record about a skipped value has an unknown format: install the release that wrote it")
    return ValueId(record.instance, record.index, record.checksum)


def _without_value(data: bytes) -> bytes:
    """Returns the replacement for a system record whose value is skipped.

    The replacement applies nothing. It also keeps further attempts with the same key or batch from being applied.
    """
    record = decode(data)
    if isinstance(record, JoinParts) and record.machine == SYSTEM:
        record = decode(bytes(record.beginning))  # the key or caller of a large value is at its beginning
    if isinstance(record, Calls):
        return replace(record, skipped=1, value=b"").encode()
    if isinstance(record, KeyedCalls):
        return replace(record, skipped=1, rest=record.rest[: record.EACH]).encode()
    return b""


def _without_calls(run: list[bytes], indexes: set[int]) -> list[bytes]:
    """Returns a run for the id ``CALLS`` with ``LEFT_OUT`` at these indexes. The other values of a batch are applied."""
    left = [LEFT_OUT if index in indexes else value for index, value in enumerate(run)]
    at = 0
    while at < len(run) and isinstance(record := decode(run[at]), BATCHES):
        left[at] = replace(record, skipped=1).encode()
        at += 1 + record.count
    return left


def value_id(instance: object, index: object, checksum: object) -> ValueId:
    """Returns the id with these parts. Raises ConfigError if they are not valid."""
    for name, number, bits in (("instance", instance, 64), ("index", index, 32)):
        if isinstance(number, bool) or not isinstance(number, int) or not 0 <= number < 1 << bits:
            raise ConfigError(f"{name}={number!r} must be a number from 0 on, as in the alarm apply-failed")
    if not isinstance(checksum, str) or re.fullmatch("[0-9a-fA-F]{8}", checksum) is None:
        raise ConfigError(f"checksum={checksum!r} must have 8 hexadecimal digits, as in the alarm apply-failed")
    return ValueId(cast(int, instance), cast(int, index), checksum.lower())


class SkipList:
    """The skipped values that one node knows. Without ``files``, the list is only in memory."""

    def __init__(self, files: Files | None = None) -> None:
        self._files = files
        #: For each instance with skipped values: the values, and the instance of the record that has decided to skip each.
        self.instances: dict[int, dict[ValueId, int]] = {}
        #: The skipped values whose effects are in the state of this node.
        self._applied: frozenset[ValueId] = frozenset()
        if files is None or FILE not in files.names():
            return
        with files.open(FILE) as file:
            lines = file.read(0, file.size).decode("utf-8", "replace").splitlines()
        for line in lines:
            if (found := re.fullmatch(r"(\d+) (\d+) ([0-9a-f]{8}) (\d+) ([01])", line)) is None:
                raise StorageError(
                    f"{files.path}/{FILE} is damaged ({line[:80]!r}). Without it, this node may apply values that it has "
                    "agreed to skip (rule 33). Repair the disk, or let a node with a new id take the place of this one: "
                    "`paxos member replace`. Keep this directory until the new node votes"
                )
            value = ValueId(int(found[1]), int(found[2]), found[3])
            self.instances.setdefault(value.instance, {})[value] = int(found[4])
            if found[5] == "1":
                self._applied |= {value}

    def decided(self, value: ValueId) -> int | None:
        """Returns the instance of the record that has decided to skip this value.

        UNDECIDED: this node has agreed, but knows no record. None: the value is not in the list.
        """
        return self.instances.get(value.instance, {}).get(value)

    def undecided(self, instance: int) -> ValueId | None:
        """Returns a value of this instance that this node has agreed to skip, but that is not decided yet."""
        return next((value for value, at in self.instances.get(instance, {}).items() if at == UNDECIDED), None)

    def add(self, value: ValueId, decided: int = UNDECIDED, *, applied: bool = False) -> None:
        """Adds a value, or the record that has decided to skip it. The entry is durable when this method returns.

        ``applied`` says that this node has already applied the value.
        """
        skips = {instance: dict(values) for instance, values in self.instances.items()}
        skips.setdefault(value.instance, {})[value] = decided
        self._write(skips, self._applied | {value} if applied else self._applied - {value})

    def _write(self, skips: dict[int, dict[ValueId, int]], applied: frozenset[ValueId]) -> None:
        if self._files is not None:
            lines = [
                f"{' '.join(map(str, value))} {at} {int(value in applied)}\n"
                for each in skips.values()
                for value, at in each.items()
            ]
            quarantine_mark.replace(self._files, FILE, "".join(lines).encode())
        self.instances, self._applied = skips, applied

    def decide(self, value: ValueId, instance: int, applied: bool) -> None:
        """Notes that the record in ``instance`` has decided to skip a value. ``applied``: see :meth:`add`.

        If the disk is full, the entry is only in memory. The next start then learns the entry from the log again.
        """
        try:
            self.add(value, instance, applied=applied)
        except OSError as error:
            logger.error("a skipped value could not be stored, so the next start has to learn it again: %s", error)
            self.instances.setdefault(value.instance, {})[value] = instance

    def contains_skipped(self, instance: int) -> bool:
        """Whether a checkpoint of this instance may contain the effects of a skipped value (rule 34).

        This is possible if the checkpoint contains the value, but not the record that has decided to skip it.
        """
        return any([i < instance <= at for i, values in self.instances.items() for at in values.values()])

    def voids(self, instance: int) -> bool:
        """Whether executions may disagree on this instance's results, because only some of them applied a skipped value."""
        return any([i <= instance <= at for i, values in self.instances.items() for at in values.values()])

    def first_without_skipped(self, instance: int) -> int | None:
        """Returns the first instance from ``instance`` on for which ``contains_skipped`` is false.

        Returns None if that depends on a value that is not decided yet.
        """
        while ends := [at for i, values in self.instances.items() for at in values.values() if i < instance <= at]:
            if UNDECIDED in ends:
                return None
            instance = max(ends) + 1
        return instance

    def stored_in(self, last: int) -> str | None:
        """Describes a skipped value that this node applied at or before instance ``last``. Returns None if there is none."""
        for value in self._applied:
            if last >= value.instance:
                return f"it has the effects of a value that the cluster has skipped (instance {value.instance})"
        return None

    def begin(self, last: Mapping[int, int]) -> None:
        """Makes sure that the node starts from a state without the effects of skipped values (rule 34).

        Renames the checkpoints that may contain such effects, so that no node uses these checkpoints. ``last`` is the last
        instance that each state machine has applied. Raises StorageError if a state machine has stored such effects itself.
        """
        for value in self._applied:
            if wrong := [id_ for id_, instance in last.items() if instance >= value.instance]:
                raise StorageError(
                    f"state machine {wrong[0]} has stored the effects of a value that the cluster has skipped (instance "
                    f"{value.instance}, index {value.index}). Delete what the state machine has stored, but not the "
                    "data directory of the node. Then start the node again: it builds the state anew"
                )
        if self._applied:
            self._write(self.instances, frozenset())
        if self._files is not None and self.instances:
            quarantine_mark.hide_checkpoints(self._files, ASIDE, self.contains_skipped)

    def leave_out(self, instance: int, runs: Runs) -> Runs:
        """Returns the values of an instance without the skipped ones. The other values keep their indexes."""
        indexes = {value.index for value in self.instances.get(instance, {})}
        left: list[tuple[int, list[bytes]]] = []
        at = 0
        for id_, values in runs:
            if id_ == CALLS:
                left.append((id_, _without_calls(values, {index - at for index in indexes})))
                at += len(values)
                continue
            left.append((id_, []))
            for index, value in enumerate(values, at):
                if index not in indexes:
                    left[-1][1].append(value)
                elif id_ == SYSTEM:
                    left[-1][1].append(_without_value(value))
                else:
                    left += [(SKIPS, [b""]), (id_, [])]
            at += len(values)
        return left
