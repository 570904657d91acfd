"""Reads the log of a stopped node: its segments, its records, and the state that the next start would find."""

import os
import struct
from array import array
from collections.abc import Buffer, Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, Self

from paxos.errors import ConfigError
from paxos.group.checkpoints.files import freed_at
from paxos.group.system.group_table import files_of_group
from paxos.group.system.records import Check
from paxos.native.engine._replay import Replay
from paxos.native.log._data_dir import DataDir, StoppedDataDir
from paxos.native.log._python_files import Files
from paxos.native.log._recovery import RecoveredLog, recover
from paxos.native.protocol._codec import checksum
from paxos.node.checks.shutdown_checksums import stored_checksums
from paxos.offline.log_records import Record, bootstrap_fields, cluster_token_in, incarnation_text, membership_fields

#: Function that shows progress. Its arguments are the name of the present step, how much of this step is done, and the
#: total (for example in bytes or in records).
Progress = Callable[[str, int, int], object]

BLOCK_BYTES: Final = 4096
LOG_END_FLAG: Final = 1
_MAGIC: Final = 0x31535850
_HEADER: Final = struct.Struct("<IIIIQQQQQQII")
_WRITE: Final = struct.Struct("<IIIBBHIIQQIIII")


def silent(what: str, done: int, of: int) -> None:
    """Reports no progress."""


@dataclass(frozen=True, slots=True)
class StoredWrite:
    """One write to the log. It contains one or more records, which became durable together."""

    offset: int
    restart_count: int
    length: int
    records: int
    oldest: int
    ends: bool
    """Whether this is the last write in its segment, and the log continues in the next segment."""


@dataclass(frozen=True, slots=True)
class Segment:
    """A segment of the log. ``used``, ``writes`` and ``records`` cover only the intact part."""

    number: int
    name: str
    size: int
    header: dict[str, Any] | None
    """The fields of the segment's header, or None if the header is corrupt."""
    used: int
    """Offset at which the last intact write ends."""
    writes: int
    records: int


@dataclass(slots=True)
class System:
    """The state that the node would have after its next start. This state is computed from the records of the log."""

    node: int
    incarnation: str
    restart_count: int
    bootstrapped: bool = False
    cluster_token: str | None = None
    alpha: int | None = None
    first_members: list[dict[str, Any]] = field(default_factory=list)
    """The members that the cluster had when it was bootstrapped or, if this node joined later, when this node joined."""
    members: list[dict[str, Any]] = field(default_factory=list)
    """The present members, each with these fields:

    - ``node``, ``member_index``, ``role``, ``incarnation``
    - ``since``: the first instance at which the votes of this member count
    - ``instead``: id of the node that this member replaces, or 0
    - ``address``: the address of the member; empty if the nodes use the address in their configuration
    """
    membership_version: int = 0
    in_force: int = 0
    """The first instance at which the voters in ``members`` vote."""
    before: list[int] = field(default_factory=list)
    """The nodes that vote in the instances below ``in_force``."""
    as_of: int = 0
    """``members`` is correct from this instance on. All earlier instances were chosen, but this node may lack some of
    them."""
    leader: int = 0
    """Id of the last node that has taken over as the leader, or 0. A take-over counts only after the value that
    announces it was chosen."""
    leadership: int = 0
    """The leadership version."""
    lease_ns: int = 0
    outsider: bool = False
    """True if this incarnation of the node is not a member."""
    promised: tuple[int, int, str] | None = None
    """The promised ballot: (round, node, incarnation)."""
    chosen: int = 0
    chain: int = 0
    first_instance: int = 0
    accepted: int = 0
    """Number of instances above the watermark for which this node has accepted a value."""
    contradiction: Record | None = None
    """The first record that contradicts the records before it."""


@dataclass(frozen=True, slots=True)
class LocatedRecord:
    """A record that contains the value of an instance, and the position of this record in the log."""

    record: Record
    segment: int
    offset: int


class StoppedNode:
    """Reads the data directory of a stopped node.

    Use this class in a ``with`` block. Inside the block the directory is locked, so no node can start on it. Not
    thread-safe. ``log`` is the path of a log in ``quarantine/``, to read that log instead of the present one.

    :raises ConfigError: this is not a data directory.
    :raises StorageError: a node uses the directory, or the disk cannot read a segment.
    """

    def __init__(self, directory: str | os.PathLike[str] | DataDir, log: str | None = None) -> None:
        self._own = not isinstance(directory, DataDir)
        self.folder = directory if isinstance(directory, DataDir) else StoppedDataDir(os.fspath(directory), log)
        self.path = self.folder.path
        self._views: dict[int, Buffer] = {}
        self._found: RecoveredLog | None = None
        self._numbers: dict[int, array[int]] | None = None  # for each group: the numbers of its records
        self._dropped: list[tuple[int, int]] = []
        self._bootstrap_records: dict[str, Record] = {}  # the newest BOOTSTRAP and BOOTSTRAPPED records
        self._systems: dict[int, System] = {}

    def __enter__(self) -> Self:
        if self._own:
            try:
                self.folder.open()
            except NotADirectoryError:
                raise ConfigError(
                    f"{self.path} is not a data directory of a node: there is no log/ in it. Name the directory that "
                    "the node was given (the setting path, or the path of Node.open)"
                ) from None
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Unlocks the directory. A second call does nothing."""
        self._views.clear()
        self._found = self._numbers = None
        self._systems.clear()
        self._bootstrap_records.clear()
        self._dropped.clear()
        if self._own:
            self.folder.close()

    # -- bytes

    def name_of(self, number: int) -> str:
        """The file name of a segment."""
        return f"{number:016x}.seg"

    def numbers(self) -> list[int]:
        """The numbers of the segments in the log."""
        return self.folder.segments()

    def bytes_of(self, number: int) -> memoryview:
        """The bytes of a segment. Call ``read()`` first."""
        return memoryview(self._views[number])

    def checkpoint_files(self, group: int = 0) -> Files | None:
        """The files of a group in ``checkpoints/``. None if the data directory lacks this folder."""
        try:
            return files_of_group(self.folder.files(), group)
        except FileNotFoundError:
            return None

    @cached_property
    def shutdown_checksums(self) -> dict[int, Check]:
        """The checksums that the node has stored for its last instances, by group. The directory must have ``checkpoints/``."""
        return stored_checksums(self.folder.files(), self.system().incarnation)

    def read(self, progress: Progress = silent) -> RecoveredLog:
        """Reads the whole log, and recovers it in memory as the node does when it starts. Returns the result."""
        if self._found is None:
            numbers = self.numbers()
            sizes = [self.folder.size(self.name_of(number)) for number in numbers]
            done, total = 0, sum(sizes)
            for number, size in zip(numbers, sizes, strict=True):
                progress("reading the log", done, total)
                self._views[number] = self.folder.view(self.name_of(number))
                done += size
            progress("reading the log", done, total)
            self._found = recover(list(self._views.items()))
        return self._found

    @property
    def outcome(self) -> str:
        """The outcome of ``read()``, but ``good`` if only the old bytes of a recycled file follow the end of the log.

        Recovery classifies all bytes after the end as torn, because it must erase them in any case (rule 14).
        """
        found = self.read()
        if found.outcome != "torn" or found.drop or found.cut is None:
            return found.outcome
        number, cut = found.cut
        _, offset, length = found.erase[-1]
        # The old bytes end with the last write of an earlier segment, which takes one block.
        earlier = self._written_for(number, offset + length - BLOCK_BYTES)
        recycled = earlier is not None and earlier < number
        return "good" if recycled and self._written_for(number, cut) != number else "torn"

    def _written_for(self, number: int, offset: int) -> int | None:
        """Returns the segment number in the header of the write that begins at ``offset``. None: no write begins there."""
        position, durable = _WRITE.unpack_from(self.bytes_of(number), offset)[8:10]
        segment, own = self.locate(position)
        return segment if position == durable and own == offset else None

    @property
    def end(self) -> tuple[int, int] | None:
        """(segment, offset) at which the intact part of the log ends; None if the log has no segment."""
        found = self.read()
        return found.where if found.cut is None else found.cut

    # -- segments

    def _header(self, number: int) -> dict[str, Any] | None:
        data = self.bytes_of(number)
        if len(data) < BLOCK_BYTES:
            return None
        magic, crc, version, node, own, size, high, low, durable, oldest, previous, _ = _HEADER.unpack_from(data)
        if magic != _MAGIC or checksum(data[8:BLOCK_BYTES]) != crc:
            return None
        return {
            "crc": f"{crc:08x}", "version": version, "node": node, "number": own, "size": size,
            "incarnation": incarnation_text(high, low), "durable": durable, "oldest": oldest,
            "previous": f"{previous:08x}",
        }  # fmt: skip

    def writes(self, number: int) -> Iterator[StoredWrite]:
        """The intact writes of a segment, in order."""
        end = self.end
        if end is None or number > end[0]:
            return
        data = self.bytes_of(number)
        limit = end[1] if number == end[0] else len(data)
        offset = BLOCK_BYTES
        while offset + _WRITE.size <= limit:
            flags = data[offset + 14]
            restart_count, length, records, oldest = _WRITE.unpack_from(data, offset)[-4:]
            if length < BLOCK_BYTES:
                return
            yield StoredWrite(offset, restart_count, length, records, oldest, bool(flags & LOG_END_FLAG))
            offset += length
            if flags & LOG_END_FLAG:
                return

    def segments(self) -> list[Segment]:
        """Describes each segment of the log."""
        self.read()
        result = []
        for number in self.numbers():
            header = self._header(number)
            used, writes, records = BLOCK_BYTES, 0, 0
            if header is None:
                used = 0
            else:
                for write in self.writes(number):
                    used = write.offset + write.length
                    writes += 1
                    records += write.records
            result.append(
                Segment(number, self.name_of(number), len(self.bytes_of(number)), header, used, writes, records)
            )
        return result

    # -- records

    def locate(self, position: int) -> tuple[int, int]:
        """Converts the position of a record to (segment, offset)."""
        return divmod(position, self.read().segment_size)

    def records(self) -> Iterator[Record]:
        """The records in log order, up to the end of the log or the first corruption."""
        found = self.read()
        for index in range(found.legible):
            yield Record(*found.record(index))

    def groups(self) -> list[int]:
        """The ids of all groups with records in this log, except the first group and dropped groups."""
        return sorted(set(self._of_groups()) - {0})

    def _of_groups(self) -> dict[int, array[int]]:
        if self._numbers is None:
            numbers: dict[int, array[int]] = {0: array("Q")}
            for number, record in enumerate(self.records()):
                numbers.setdefault(record.group, array("Q")).append(number)
                if record.type == "dropped":
                    self._dropped += record.dropped()
                elif record.type in ("bootstrap", "bootstrapped"):
                    self._bootstrap_records[record.type] = record
            self._numbers = {group: found for group, found in numbers.items() if not self._is_dropped(group)}
        return self._numbers

    def _is_dropped(self, group: int) -> bool:
        return any(first <= group <= last for first, last in self._dropped)

    def has_dropped(self, group: int) -> bool:
        """Returns whether the log says that a group was dropped."""
        self._of_groups()
        return self._is_dropped(group)

    def has_freed(self, group: int) -> bool:
        """Returns whether the node has given up the state of a group that has moved away (rule 80)."""
        return (files := self.checkpoint_files(group)) is not None and freed_at(files) is not None

    def numbered(self, group: int, progress: Progress = silent) -> Iterator[tuple[int, Record]]:
        """The records of a group in log order, each with its number. The first group also gets the node-wide records."""
        found, numbers = self.read(), self._of_groups().get(group, array("Q"))
        for done, number in enumerate(numbers):
            if done % 4096 == 0:
                progress("reading the records", done, len(numbers))
            yield number, Record(*found.record(number))

    def values(self, instance: int, group: int = 0) -> list[LocatedRecord]:
        """Returns all records with a value of this instance. The first of these records has the value that the node
        would use after its next start."""
        hits = []
        for record in self.records():
            if record.instance == instance and record.group == group and record.type in ("accept", "learn"):
                hits.append(LocatedRecord(record, *self.locate(record.position)))
        # A learned value is chosen, so it comes first. Accepted values follow, with the highest ballot first. If two
        # ballots are equal, the later record comes first.
        hits.reverse()
        hits.sort(key=lambda hit: (hit.record.type == "learn", hit.record.ballot or (0, 0, "")), reverse=True)
        return hits

    # -- computing the node's state from the records

    def system(self, progress: Progress = silent, group: int = 0) -> System:
        """Returns the state that the next start would find for a group. If the log is corrupt, uses only the records
        before the corrupt part."""
        if group not in self._systems:
            self._systems[group] = self._replay(group, progress)
        return self._systems[group]

    def _replay(self, group: int, progress: Progress) -> System:
        found = self.read()
        system = System(found.node, incarnation_text(*found.incarnation), found.restart_count)
        base: Record | None = None
        for _, record in self.numbered(group):
            if record.type == "base":
                base = record
        bootstrap, bootstrapped = self._bootstrap_records.get("bootstrap"), self._bootstrap_records.get("bootstrapped")
        if bootstrap is None or (group != 0 and base is None):
            return system
        try:
            replay = Replay(found.node, found.incarnation, found.restart_count, bootstrap.body, group)
        except ValueError:
            system.contradiction = bootstrap
            return system
        fields = bootstrap_fields(bootstrap.body)
        system.cluster_token, system.alpha = cluster_token_in(bootstrap.body), fields["alpha"]
        system.first_members = fields["members"]
        if bootstrapped is None or bootstrapped.body:
            system.contradiction = bootstrapped
            return system
        system.bootstrapped = True
        if base is not None and not replay.restore_base(base.instance, base.body):
            system.contradiction = base
            return system
        for _, record in self.numbered(group, lambda _, done, of: progress("replaying the records", done, of)):
            if record.type in ("identity", "bootstrap", "bootstrapped", "starts", "dropped"):
                continue
            if not replay.restore(record.number, record.instance, record.body):
                system.contradiction = record
                break
        progress("replaying the records", found.legible, found.legible)
        self._take(system, replay)
        return system

    @staticmethod
    def _take(system: System, replay: Replay) -> None:
        state, membership = replay.state(), membership_fields(replay.membership())
        system.members, system.membership_version = membership["members"], membership["version"]
        system.in_force, system.before, system.as_of = membership["in_force"], membership["before"], membership["as_of"]
        system.alpha = membership["alpha"]
        system.leader, system.leadership = membership["leader"], membership["leadership"]
        system.lease_ns, system.outsider = membership["lease_ns"], state["outsider"]
        round_, node, high, low = state["promised"]
        system.promised = (round_, node, incarnation_text(high, low)) if round_ else None
        system.chosen, system.chain, system.first_instance = state["chosen"], state["chain"], state["first_instance"]
        system.accepted = state["accepted"]
