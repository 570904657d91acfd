"""Stores the promises of a node, and the decisions in its log, about calls that it could not finish (rule 78).

The rulings are in files beside the checkpoints. Each file covers a range of instances, so a new ruling costs the same however
many there are.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgspec

from paxos.errors import StorageError
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files
from paxos.native.protocol._codec import checksum

PREFIX: Final = "rulings-"
INSTANCES_PER_FILE = 256


class ValueId(NamedTuple):
    """Identifies a value in the log."""

    instance: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nothing needs
    """The index of the value in its instance, which may hold thousands of values."""
    checksum: str
    """The checksum of the value, as 8 hexadecimal digits."""


class Ruling(msgspec.Struct, frozen=True, omit_defaults=True):
    """Tells a node how to treat a call. If the call is neither held nor has failed, it runs without a time limit."""

    held: str = ""
    """Why this node stops before the call. Empty: it does not stop."""
    counts: bool = False
    """Whether the call has failed here at its first attempt. Only such a failure counts towards a decision."""
    succeeded: bool = False
    """Whether this node has learned that the call has succeeded elsewhere."""
    announced_at: int = 0
    failed_at: int = 0
    retried_at: int = 0
    """The instances of the records ``Failing``, ``Failed`` and the last ``TryAgain``. 0: no such record is known."""
    outcome: bytes = b""
    """The caller gets this outcome if the call fails."""
    witnesses: tuple[int, ...] = ()
    """The nodes that have said that they have applied the value. They may have acknowledged it (rule 33)."""


_NONE: Final = Ruling()
_decode: Final = msgspec.msgpack.Decoder(list[tuple[ValueId, Ruling]]).decode


def damaged(files: Files, name: str, why: str) -> StorageError:
    """Returns the error for a damaged file of rulings or of skipped values."""
    return StorageError(
        f"{files.path}/{name} is damaged ({why}). Without it, this node may apply values that it has "
        "agreed to skip (rule 33). Repair the disk, or let a node with a new id take the place of this one: "
        "`paxos member replace`. Keep this directory until the new node votes"
    )


class Rulings:
    """The rulings of one group at one node. Without ``files``, they are only in memory."""

    __slots__ = ("_files", "_ranges", "last")

    def __init__(self, files: Files | None) -> None:
        self._files = files
        self._ranges: dict[int, dict[ValueId, Ruling]] = {}
        #: No later instance has a ruling.
        self.last = -1
        for name in () if files is None else files.names():
            if files is not None and re.fullmatch(rf"{PREFIX}\d+", name):
                self._read(files, name)

    def _read(self, files: Files, name: str) -> None:
        try:
            with files.open(name) as file:
                data = file.read(0, file.size)
        except FileNotFoundError:
            return  # this is a mirror or a tool, and the node has just pruned the file
        if len(data) <= 4 or checksum(data[4:]) != int.from_bytes(data[:4], "little"):
            raise damaged(files, name, "wrong checksum")
        for value, ruling in _decode(data[4:]):
            self.note(value, ruling)

    def __getitem__(self, value: ValueId) -> Ruling:
        return self._ranges.get(value.instance // INSTANCES_PER_FILE, {}).get(value, _NONE)

    def of(self, instance: int) -> list[ValueId]:
        """Returns the values of an instance that have a ruling."""
        return [
            value for value in [*self._ranges.get(instance // INSTANCES_PER_FILE, ())] if value.instance == instance
        ]

    def items(self) -> list[tuple[ValueId, Ruling]]:
        return [pair for each in self._ranges.values() for pair in each.items()]

    def note(self, value: ValueId, ruling: Ruling) -> None:
        """Sets a ruling in memory only."""
        self._ranges.setdefault(value.instance // INSTANCES_PER_FILE, {})[value] = ruling
        self.last = max(self.last, value.instance)

    def store(self, value: ValueId, ruling: Ruling) -> None:
        """Sets a ruling durably. Raises OSError, and then changes nothing in memory."""
        if self._files is not None:
            number = value.instance // INSTANCES_PER_FILE
            data = msgspec.msgpack.encode([*{**self._ranges.get(number, {}), value: ruling}.items()])
            quarantine_mark.replace(self._files, f"{PREFIX}{number}", checksum(data).to_bytes(4, "little") + data)
        self.note(value, ruling)

    def prune(self, first: int) -> None:
        """Forgets rulings below the instance ``first``, where the earliest replay begins. Raises OSError."""
        for number in [each for each in self._ranges if each < first // INSTANCES_PER_FILE]:
            del self._ranges[number]
            if self._files is not None:
                self._files.remove(f"{PREFIX}{number}")
