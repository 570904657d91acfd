"""The agreed state of a group: the time, the version of the rules, and keys (rules 37 to 39).

This is a hidden state machine with the reserved id ``AGREED``. Its state depends only on the records in the log, so it is the
same on all nodes, in mirrors, and in each replay. That of the first group also has a row for each member, with the versions
that its code knows, and the version for each kind of groups.

These records belong to format 2; see :mod:`paxos.engine.formats`. The first of them raises the format of the cluster. An older
release stops applying there. Records are little-endian:

    format u8 = 1, kind u8, zero u16, and then
    STAMP   version u32, time i64     the master adds it to a batch: see protocol/_stamps.pxd. 0: no change
    CHANGE  a JSON object             a row, a raise of the versions, or the lifetime of keys
    KEYED                             see :mod:`paxos.system.keys`

Records of sessions may have this id, too, if an older release would misunderstand them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from paxos.engine import formats
from paxos.errors import UnknownVersion
from paxos.machine.inspection import UNVERSIONED, Span, known_versions, span_text, uses_time
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine, read_exactly
from paxos.system.keys import KEYED, KEYED_HEAD, KeyTable
from paxos.system.sessions import AGREED, Answer, Given, Step, Verdict

__all__ = ["EMPTY", "FIRST", "Agreed", "Incarnation", "Knows", "Lifetime", "Raise", "pack_change"]

STAMP, CHANGE = 16, 17
_STAMP: Final = struct.Struct("<BBHIq")
#: A record that changes nothing. It gives the master a batch to stamp.
EMPTY: Final = _STAMP.pack(1, STAMP, 0, 0, 0)
#: The kind of the first group.
FIRST: Final = ""
_DONE: Final = Answer(Verdict.DONE)
_NEVER: Final = 9e9  # seconds since the epoch; later times do not fit into a stamp
_HEAD: Final = struct.Struct("<II")  # version of the snapshot, size of the JSON text that follows
_LONGEST: Final = 1 << 24  # bytes of this text

#: The id of a member, and its incarnation as 32 hexadecimal digits.
Incarnation = tuple[int, str]


class Knows(msgspec.Struct, tag="knows", frozen=True):
    """The row of a member: the versions that its code knows, by kind."""

    node: int
    incarnation: str
    spans: dict[str, Span]


class Raise(msgspec.Struct, tag="raise", frozen=True):
    """Raises each version to the highest one that all these members know. Raises the format of the cluster to ``format``."""

    members: list[Incarnation]
    format: int = 0


class Lifetime(msgspec.Struct, tag="lifetime", frozen=True):
    """Sets the lifetime of new keys."""

    ns: int


_change: Final = msgspec.json.Decoder(Knows | Raise | Lifetime).decode
_state: Final = msgspec.json.Decoder(tuple[int, int, int, bool, dict[int, Knows], dict[str, int]]).decode


def pack_change(change: Knows | Raise | Lifetime) -> bytes:
    return bytes([1, CHANGE, 0, 0]) + msgspec.json.encode(change)


def _wake_at(machine: StateMachine) -> float:
    at = machine.wake_at()
    if not isinstance(at, int | float | None):
        raise TypeError(
            f"{type(machine).__name__}.wake_at() must return seconds since the epoch, or None, but not {at!r:.80}"
        )
    return _NEVER if at is None else at


class Agreed(StateMachine):
    """The agreed state of one group. It sets ``version`` and ``now`` of ``machines``, and wakes them.

    ``last`` has the last instance that each state machine has stored itself. Other threads may read the attributes.
    """

    def __init__(self, machines: Mapping[int, StateMachine], last: Mapping[int, int]) -> None:
        # The simulator wraps state machines, to check what they do.
        bare = {id_: getattr(machine, "__wrapped__", machine) for id_, machine in machines.items()}
        self.classes: dict[int, type] = {id_: type(machine) for id_, machine in bare.items()}
        #: The versions that the code of this process knows.
        self.known = known_versions(self.classes)
        self._versioned = [bare[id_] for id_, kind in self.classes.items() if known_versions(kind) != UNVERSIONED]
        #: The state machines that use the time.
        self.timed = {id_: bare[id_] for id_, kind in self.classes.items() if uses_time(kind)}
        self._last = last
        self._instance = -1
        #: Whether the state has changed since the group last reset this.
        self.news = False
        #: The earliest time in ns at which a state machine wants to be woken, or None.
        self.due: int | None = None
        #: The newest format that this build knows.
        self.newest_format = formats.NEWEST
        #: The format of the cluster. It rises only in the first group.
        self.format = formats.OLDEST
        self.in_force = self._next = 1
        #: The time of the last applied instance, in ns since the epoch.
        self.time = 0
        #: Whether the group has ever had a value with a key.
        self.keyed = False
        self.keys = KeyTable()
        self.rows: dict[int, Knows] = {}
        self.kinds: dict[str, int] = {}
        self._show()

    def _show(self) -> None:
        for machine in self._versioned:
            machine.version = self.in_force
        for machine in self.timed.values():
            machine.now = self.time / 1e9
        #: Whether instances without records for this object need neither ``begin`` nor ``end``.
        self.plain = not self.timed and self.known[0] <= self.in_force

    def _unknown(self, what: str) -> UnknownVersion:
        names = " and ".join(kind.__name__ for kind in self.classes.values())
        return UnknownVersion(
            f"{what} version {self.in_force} of the rules, but the code of {names} on this node knows "
            f"{span_text(self.known)}. Start this node with code that knows version {self.in_force}"
        )

    # -- an instance: begin, take for each record, check, the values, end

    def begin(self, instance: int, runs: Sequence[tuple[int, list[bytes]]]) -> None:
        """Takes the stamp of an instance, which holds for all its values. Wakes the state machines whose time has come."""
        self._instance = instance
        if not any([id_ == AGREED for id_, _ in runs]):
            return
        self.news = True
        if runs[-1][0] != AGREED or runs[-1][1][-1][:4] != EMPTY[:4]:
            return
        _, _, _, version, time = _STAMP.unpack(runs[-1][1][-1])
        self.time = max(self.time, time)
        self._next = max(self.in_force, version)
        self._put_in_force()
        self.keys.forget(self.time)
        for id_, machine in self.timed.items():
            if time and self._applies(id_) and _wake_at(machine) <= machine.now:
                self.check_values([id_])
                machine.wake()

    def _put_in_force(self) -> None:
        self.in_force = self._next
        if self.in_force > self.known[1]:
            raise self._unknown(f"since instance {self._instance}, the cluster uses")
        self._show()

    def _applies(self, machine: int) -> bool:
        return self._instance > self._last.get(machine, -1)

    def take(self, record: bytes, step: Step) -> Answer | Given:
        """Takes a record. Raises an error if it is unknown, because other nodes may know it."""
        if record[1] == STAMP:
            return _DONE
        if record[1] == KEYED and len(record) >= KEYED_HEAD:
            self.keyed = True
            return self.keys.take(record, self.time, self.in_force, step, self._applies)
        if record[1] != CHANGE:
            raise UnknownVersion(f"instance {self._instance} has a record of a newer release of paxos: install it here")
        change = _change(record[4:])
        if isinstance(change, Knows):
            self.rows = {**self.rows, change.node: change}
        elif isinstance(change, Raise):
            self._raise_format(change.format)
            raised = self.possible(change.members)
            self._next = max(self._next, raised.pop(FIRST, 1))
            self.kinds = self.kinds | raised
        else:
            self.keys.lifetime = change.ns
        return _DONE

    def _raise_format(self, number: int) -> None:
        if number > self.newest_format:
            raise UnknownVersion(
                f"the cluster has format {number}, but this release of paxos knows only the formats up to "
                f"{self.newest_format}. Start this node with the release that the other nodes run"
            )
        self.format = max(self.format, number)

    def check_values(self, machines: Iterable[int]) -> None:
        """Raises UnknownVersion if one of these state machines would get values under rules that it no longer knows."""
        if self.in_force < self.known[0] and any(id_ in self.classes and self._applies(id_) for id_ in machines):
            raise self._unknown(f"instance {self._instance} needs")

    def end(self) -> None:
        """Call this after the state machines have applied an instance, or were restored."""
        if self._next != self.in_force:
            self._put_in_force()
        if self.timed:
            times = [at for at in map(_wake_at, self.timed.values()) if at < _NEVER]
            self.due = int(max(min(times), 0) * 1e9) if times else None
            self.news = True

    # -- the rows of the first group

    def version_of(self, kind: str) -> int:
        """Returns the version that all groups of a kind must get."""
        return self.in_force if kind == FIRST else self.kinds.get(kind, 1)

    def spans(self, kind: str, members: Iterable[Incarnation]) -> dict[int, Span]:
        """Returns the versions of a kind that each member knows. Leaves out members that do not have this kind."""
        found = {}
        for node, incarnation in members:
            row = self.rows.get(node)
            if row is None or row.incarnation != incarnation:
                found[node] = UNVERSIONED
            elif kind in row.spans:
                found[node] = row.spans[kind]
        return found

    def possible(self, members: Sequence[Incarnation]) -> dict[str, int]:
        """Returns the kinds whose version can rise, with the highest version that all these members know."""
        kinds = sorted({kind for row in self.rows.values() for kind in row.spans})
        common = {kind: min((high for _, high in self.spans(kind, members).values()), default=1) for kind in kinds}
        return {kind: version for kind, version in common.items() if version > self.version_of(kind)}

    def first_of_kind(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int]) -> None:
        """A kind without groups has no old state. So it begins with the highest version that its nodes know."""
        members = {node: row.incarnation if (row := self.rows.get(node)) else "" for node in others} | dict(voters)
        if (version := self.possible(list(members.items())).get(kind)) is not None:
            self.kinds = self.kinds | {kind: version}
            self.news = True

    # -- checkpoints

    def check_restored(self, machines: Iterable[int]) -> None:
        """Raises UnknownVersion if these state machines cannot be restored from the same checkpoint as this object."""
        old = self.in_force < self.known[0] and any(id_ in self.classes for id_ in machines)
        if old or self.in_force > self.known[1]:
            raise self._unknown("the checkpoint was made under")

    def snapshot(self, writer: SnapshotWriter) -> None:
        text = msgspec.json.encode((self.format, self.in_force, self.time, self.keyed, self.rows, self.kinds))
        writer.write(_HEAD.pack(1, len(text)) + text)
        self.keys.snapshot(writer.write)

    def restore(self, reader: SnapshotReader) -> None:
        def take(size: int) -> bytes:
            return read_exactly(reader, size, "the versions and keys")

        version, size = _HEAD.unpack(take(_HEAD.size))
        if version != 1 or size > _LONGEST:
            raise ValueError(
                f"the versions in the checkpoint have format {version} and {size} bytes; this release knows 1"
            )
        number, self.in_force, self.time, self.keyed, self.rows, self.kinds = _state(take(size))
        self._raise_format(number)
        self.keys = KeyTable.restored(take)
        self._next, self.news = self.in_force, True
        self._show()
