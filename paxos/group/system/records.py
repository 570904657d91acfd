"""All records that the library writes into the values of a group, and the one function that decodes them.

Each value in the log is addressed to a state machine by its id. A *record* is a value of the library itself, as opposed to one of
the user. Most records have the reserved id ``SYSTEM_ID``, and :mod:`paxos.group.system.system_machine` applies them. Batches and
write sets have the ids ``CALLS_ID`` and ``WRITE_SETS_ID``. :class:`Skip` and :class:`Tombstone` have ``SKIPS_ID``, because a
failed node must read them without applying anything.

This file only defines the formats. The fields use these terms:

- A *key* is an idempotency key: a call with a key takes effect at most once.
- *Steady time* is a monotonic clock on which the nodes of a group agree through the leader's timestamps.
- In a *typed group*, only the leader runs the calls. It proposes their changes and outcomes as a *write set*. A *receipt* tells
  the node of a request that the write set contains its outcome.
- The *first group* runs on each node. Its state includes the *table of groups*, which lists the other groups and their nodes.
- The *kind* of a group names the code of its state machines. The *epoch* of a group rises when it is restored or recovered.

Each record begins with four bytes: 1, a number for its type, and two zeros. The rest has one of three encodings:

- A frequent record has a fixed layout of little-endian numbers. The bytes of a value follow the numbers.
- A write set or a schema step is a MessagePack array.
- A rare record is a JSON object. The field ``type`` names its class.

A new record or a new field needs a new format of the cluster; see :mod:`paxos.native.engine.formats`.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Annotated, Any, ClassVar, Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from paxos import old_formats
from paxos.errors import ConfigError, UnknownVersion
from paxos.machine.inspection import Span

#: The id of the system state machine. native/protocol/_batch_timestamps.pxd repeats this number.
SYSTEM_ID: Final = 0xFFFF_FFFC
#: The id for :class:`Skip` and :class:`Tombstone` records.
SKIPS_ID: Final = 0xFFFF_FFFE
#: The id for a batch with several values: a :class:`Calls` or :class:`KeyedCalls` record, and then the values as they are.
#: native/engine/_receiver.pyx repeats this number.
CALLS_ID: Final = 0xFFFF_FFFB
#: The id for all that the leader of a typed group proposes for calls: a :class:`WriteSet`, its parts, or :class:`GiveBack`.
#: The receipts of the requests follow their record. native/protocol/_types.pxd repeats this number.
WRITE_SETS_ID: Final = 0xFFFF_FFF1

#: The lowest and the highest limit for the bytes of events in a group. The lowest limit fits three of the largest events.
#: A subscription with an old cursor searches all kept events at once, and the highest limit bounds the resulting pause.
EVENT_LOG_BYTES: Final = 1 << 20, 256 << 20

#: The id of a member, and its incarnation as 32 hexadecimal digits.
Incarnation = tuple[int, str]

_Unsigned32 = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_Epoch = Annotated[int, msgspec.Meta(ge=0, lt=1 << 41)]


#: Names the state machines whose digests are compared: a checksum of their ids. A release may give one of them a ``digest()``,
#: so a node takes no digests for a scope that differs from its own.
Scope = _Unsigned32
#: The scope of a comparison of results alone.
NO_STATE: Final = 0


class Checksums(NamedTuple):
    """The checksums of the instances ``first`` to ``end - 1``; see :mod:`paxos.group.system.results`. None: not known."""

    first: int
    end: int
    scope: Scope
    results: _Unsigned32 | None
    state: _Unsigned32 | None

    @property
    def key(self) -> tuple[int, int, int]:
        """Only checksums with the same key can be compared."""
        return self.first, self.end, self.scope

    def unknown(self) -> Checksums:
        """Returns the same range without checksums."""
        return self._replace(results=None, state=None)


def _prefix(kind: int) -> bytes:
    return bytes([1, kind, 0, 0])


# -- frequent records


class _Fixed(msgspec.Struct, gc=False):
    """A record with a fixed layout. Its last field holds all bytes after the layout."""

    PREFIX: ClassVar[bytes]
    #: The prefix, and all fields except the last one.
    LAYOUT: ClassVar[struct.Struct]

    def encode(self) -> bytes:
        """Returns the bytes of the record."""
        fields = astuple(self)
        record: bytes = self.LAYOUT.pack(self.PREFIX, *fields[:-1]) + fields[-1]
        return record


class Stamp(_Fixed):
    """The leader adds a timestamp to the end of a batch; see native/protocol/_batch_timestamps.pxd (rule 37)."""

    PREFIX = _prefix(16)
    LAYOUT = struct.Struct("<4sIqQqQq")

    version: int = 0
    time: int = 0
    """The time that the wall clocks of a majority of the voters have reached, in ns since 1970."""
    clock: int = 0
    """Identifies the steady clock of the leader. 0: the timestamp carries no time values."""
    reading: int = 0
    """The reading of the leader's steady clock in ns when it created the batch."""
    learned: int = 0
    """When its clock showed ``learned_at``, the leader knew that all instances below this one were chosen."""
    learned_at: int = 0
    rest: bytes = b""
    """Always empty."""


#: A record that changes nothing. It gives the leader a batch to stamp.
EMPTY: Final = Stamp().encode()


class KeyedCalls(_Fixed):
    """A batch of calls with keys; see :mod:`paxos.group.system.key_table`. Times are steady times in ns.

    The first three fields are those of :class:`Calls`.
    """

    PREFIX = _prefix(18)
    LAYOUT = struct.Struct("<4sIIIQQI")
    #: The bytes in ``rest`` for each call.
    CALL_BYTES: ClassVar[int] = 32

    padding: int
    machine: int
    count: int
    lifetime_start: int
    """The time at which the lifetime of the keys begins."""
    expiry: int
    """After this time the record has no effect."""
    user: int
    """A checksum that identifies the user whose key quota is charged for new keys. 0: a node or an operator."""
    rest: bytes
    """For each call: the checksum of the key, and the fingerprint of the request. If ``count`` is 0, the value follows."""


class Calls(_Fixed):
    """A batch of calls without keys; see :mod:`paxos.group.system.caller_table`."""

    PREFIX = _prefix(19)
    LAYOUT = struct.Struct("<4sIII16sQQQ")

    padding: int
    machine: int
    count: int
    """The number of values that follow the record, under the id ``CALLS_ID``. 0: the record contains the only value."""
    caller: bytes
    number: int
    watermark: int
    """The caller will not retry batches below this number."""
    expiry: int
    """After this steady time in ns the record has no effect."""
    value: bytes


#: The records that begin a batch.
BATCHES: Final = Calls, KeyedCalls


class AbandonKey(_Fixed):
    """Asks for the outcome of a key. If there is none, no later value with this key is applied. See :class:`KeyedCalls`."""

    PREFIX = _prefix(24)
    LAYOUT = struct.Struct("<4sQQI16s")

    lifetime_start: int
    expiry: int
    user: int
    key: bytes
    rest: bytes = b""
    """Always empty."""


#: Like ``EMPTY``, for a caller that needs the present time. The leader of a typed group answers it with a write set.
ASK_TIME: Final = Stamp(learned=1).encode()
#: In a typed group, the records that begin like this are requests.
REQUESTS: Final = Calls.PREFIX, KeyedCalls.PREFIX, AbandonKey.PREFIX, ASK_TIME


class ValuePart(_Fixed):
    """A part of the large value ``number`` of a node; see :mod:`paxos.group.system.part_table`."""

    PREFIX = _prefix(5)
    LAYOUT = struct.Struct("<4sIQI")

    node: int
    number: int
    index: int
    data: bytes | memoryview


class JoinParts(_Fixed):
    """Joins the ``count`` parts of a large value, and gives the value to ``machine``."""

    PREFIX = _prefix(6)
    LAYOUT = struct.Struct("<4sIQII")

    node: int
    number: int
    count: int
    machine: int
    beginning: bytes | memoryview
    """The bytes of the value that come before the first part."""


# -- write sets

WRITE_SET_ID_BYTES: Final = 16
#: The beginning of a receipt. Only the engine reads the rest, and the head of its chunk (rule 87).
RECEIPT: Final = _prefix(27)
#: The end and the length of each pause in seconds of steady time, by the name of the timer.
TimerPauses = dict[str, tuple[float, float]]
#: By the node that has sent them: the number of calls that have run, and their ns.
Work = dict[int, tuple[_Unsigned32, Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]]]

_WriteSetId = Annotated[bytes, msgspec.Meta(min_length=WRITE_SET_ID_BYTES, max_length=WRITE_SET_ID_BYTES)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class SchemasSeen(msgspec.Struct, frozen=True, array_like=True):
    """The facts that a typed group keeps about the schemas of its kind (rule 89)."""

    leaders: tuple[str, ...] = ()
    """The checksum of the running schema, and that of the leader's schema if it is older. Empty until the first state."""
    epoch: _Epoch = 0
    revision: int = 0
    """The highest revision of the kind from which a schema step was computed in this ``epoch``."""
    unchecked: tuple[str, ...] = ()
    """The schemas that the group has recorded as a deployment, and that have not passed the check of its rows since."""


class SchemaStep(msgspec.Struct, array_like=True):
    """A request for a step of a schema change: a page of a backfill, or other layouts. It needs no class."""

    PREFIX: ClassVar[bytes] = _prefix(28)

    basis: bytes = b""
    """A checksum of the layouts and facts that the request replaces. If the leader has others, it changes nothing."""
    layouts: dict[int, bytes] = {}
    """By the id of the state machine."""
    seen: SchemasSeen | None = None
    """None: the request asks for a page."""

    def encode(self) -> bytes:
        """Returns the bytes of the record."""
        return self.PREFIX + msgspec.msgpack.encode(self)


class Refusal(msgspec.Struct, array_like=True, gc=False):
    """The leader's class has refused a call with a key. The key stays free, because another class may take the call."""

    why: str


class Answered(msgspec.Struct, array_like=True, gc=False):
    """One request in a write set."""

    machine: int
    record: bytes
    """Its :class:`Calls`, :class:`KeyedCalls` or :class:`AbandonKey`, without any call. Empty for ``propose``."""
    outcomes: Sequence[bytes | int | Refusal]
    """For each call: its outcome, or the ``AnswerCode`` that says why it has not run."""


class WriteSet(msgspec.Struct, array_like=True, gc=False):
    """The changes and outcomes on the state ``base``; see :mod:`paxos.typed.write_sets._write_set_applier`. Times are in ns."""

    PREFIX: ClassVar[bytes] = _prefix(25)

    base: _WriteSetId
    id: _WriteSetId
    steady: _Time
    time: _Time
    due: _Time | None
    """The steady time of the next timer."""
    requests: list[Answered]
    changes: dict[int, bytes]
    """By the id of the state machine."""
    pauses: dict[int, TimerPauses] = {}
    seen: SchemasSeen | None = None
    """Set in the first write set of a group, and in each write set with a schema step."""
    work: Work = {}
    """For admission control, and for the time that long calls have taken. No state depends on it."""

    def encode(self) -> bytes:
        """Returns the bytes of the record."""
        return self.PREFIX + msgspec.msgpack.encode(self)


class GiveBack(_Fixed):
    """Ends requests without a write set. The leader has not run the first ``not_run`` of them."""

    PREFIX = _prefix(26)
    LAYOUT = struct.Struct("<4sI")

    not_run: int
    rest: bytes = b""
    """Always empty."""


# -- rare records

#: The beginning of each rare record.
RARE: Final = _prefix(17)


class _Tagged(msgspec.Struct, tag=True, frozen=True, forbid_unknown_fields=True):
    """A record in JSON. The name of its class is part of the format."""

    def encode(self) -> bytes:
        """Returns the bytes of the record. Raises ConfigError if a field has a wrong type or is out of range."""
        try:
            text = msgspec.json.encode(self)
            _decode_json(text)  # all nodes would stop at a chosen record that they cannot decode
        except (TypeError, ValueError, msgspec.MsgspecError) as error:
            raise ConfigError(f"{self!r:.200} is not valid: {error}") from error
        return RARE + text


class Knows(_Tagged, frozen=True):
    """The version entry of a member: the versions that its code knows, by kind (rule 38)."""

    node: int
    incarnation: str
    spans: dict[str, Span]
    schemas: dict[str, str] = {}
    """The checksum of its schema, by typed kind. The checksum is empty if the kind's factory has raised an exception."""


class AddSchema(_Tagged, frozen=True):
    """Records the schema of ``node``; see :mod:`paxos.group.system.recorded_schemas`."""

    kind: str
    revision: int
    """The node has validated its schema against this revision of the recorded ones. At any other, the record has no effect."""
    instance: int
    """The first schema of the first group counts only in this instance. The node has seen that no earlier one has a value."""
    node: int
    members: list[int]
    """The kind forgets the schemas of other nodes, which have left the cluster."""
    machines: tuple[int, ...]
    checksum: str
    description: str
    union: str


class Drop(msgspec.Struct, frozen=True):
    """An operator's order to delete the values of a stored name."""

    id: bytes
    machine: int
    name: str
    last_group: int
    """The order binds only the groups up to this id."""
    kept: tuple[str, ...] = ()
    """The checksums of the members' schemas that lack the name. A group forgets all others."""


class DropNames(_Tagged, frozen=True):
    """Adds drops to a kind, if its recorded schemas still have this ``revision``."""

    kind: str
    revision: int
    drops: tuple[Drop, ...]
    forgotten: list[str]
    """The checksums of the schemas that have one of the names."""
    union: str


class Raise(_Tagged, frozen=True):
    """Puts in force the newest versions that all ``members`` know. Raises the format of the cluster to ``format``."""

    members: list[Incarnation]
    format: int = 0
    kind: str | None = None
    """The only kind of groups whose version rises. None: all kinds."""


class Lifetime(_Tagged, frozen=True):
    """Sets the lifetime of new keys."""

    ns: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class KeyLimit(_Tagged, frozen=True):
    """Sets the number of keys at which a group refuses new ones."""

    keys: Annotated[int, msgspec.Meta(ge=1, le=1 << 30)]


class EventLimit(_Tagged, frozen=True):
    """Sets how many bytes of events a group retains."""

    size: Annotated[int, msgspec.Meta(ge=EVENT_LOG_BYTES[0], le=EVENT_LOG_BYTES[1])]


class Quota(_Tagged, frozen=True):
    """Sets ``Context.quota``."""

    size: Annotated[int, msgspec.Meta(ge=0)]


class NewEpoch(_Tagged, frozen=True, omit_defaults=True):
    """Raises the epoch of a group that was restored or recovered, at least to this number (rule 43)."""

    least: _Epoch
    parent: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """In the first group: the token of the old cluster (rule 47). Empty in a copy, which has no ancestors."""
    paused: bool = False
    """Whether the group is paused from now on. A group that is paused already stays so."""
    cluster: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """In the first group: the token of the new cluster."""


class Resume(_Tagged, frozen=True):
    """Ends the pause of a group."""


class ResetTime(_Tagged, frozen=True):
    """Sets the agreed time back to the wall clocks, after the instance of this record."""


class Purge(_Tagged, frozen=True):
    """Orders all nodes to delete their history (rule 105), unless the first group has an order with a higher number."""

    number: Annotated[int, msgspec.Meta(ge=1)]
    """An instance of the first group that was not chosen when the operator's call began."""
    last_group: _Unsigned32
    """The groups with higher ids are newer than the order, and keep their events and results."""


class Forget(_Tagged, frozen=True):
    """Drops the events, the results and the parts of large values of a group, once for the :class:`Purge` with this number."""

    number: Annotated[int, msgspec.Meta(ge=1)]


class Check(_Tagged, frozen=True):
    """Closes a range of instances just before its own instance, and carries checksums that a majority agreed on (rule 19)."""

    BEGINNING: ClassVar[bytes] = RARE + b'{"type":"Check",'

    first: int
    """The first instance of the range. If the open range begins elsewhere, the record has no effect."""
    revision: _Unsigned32
    """The option results_revision of the nodes that have computed the checksums."""
    scope: Scope
    """Each copy of the state takes these digests before the instance of this record."""
    checksums: list[Checksums]
    """The checksums of the previous range, of this range, or of both."""


class CheckAgain(_Tagged, frozen=True):
    """Makes the nodes compare their states soon, even if no value was applied since the last check (rule 75)."""


class Skip(_Tagged, frozen=True):
    """Decides that all nodes skip a value (rule 33). The fields are those of its ``ValueId``."""

    instance: Annotated[int, msgspec.Meta(ge=0)]
    index: _Unsigned32
    checksum: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{8}\Z")]


class Tombstone(_Tagged, frozen=True):
    """Ends the log of a group that is being dropped (rule 41). No node applies this instance, or a later one."""

    group: int
    """The id of the group. A group that ``paxos recover`` has kept has a new id, so an old tombstone does not end its log."""


class TableRecord(_Tagged, frozen=True):
    """A record for the table of groups; see :mod:`paxos.group.system.group_table`. Only the first group has such records."""


class CreateGroup(TableRecord, frozen=True):
    """Makes a group. The fields are those of :class:`paxos.group.system.group_table.GroupRow`."""

    name: str
    kind: str
    members: list[Incarnation]
    everywhere: bool
    seen: int | None = None
    """The last instance that the caller has applied. None: the caller knows all changes of the members."""
    wanted: _Unsigned32 = 0
    """0: as many voters as there are ``members``."""
    epoch: _Epoch = 0
    """The lowest epoch that the group may get."""
    first_epoch: _Epoch | None = None
    """The epoch at instance 0 of a group that keeps its old log. None: the log is new."""
    creator: int = 0
    """The node that has proposed the record. 0: a tool re-creates the group, and ignores the owner's quota."""
    owner: str = ""
    pinned: bool = False
    since: _Unsigned32 | None = None
    """The record makes no group once one with a higher id has been dropped (rule 92). None: the record is never repeated."""


class RestoreGroup(CreateGroup, frozen=True):
    """Makes a group whose state begins with a checkpoint; see :mod:`paxos.node.cluster.group_restorer`. The name must be free."""

    start: Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)] = 0
    restoring: bool = True
    """False: a tool re-creates a restored group in a new cluster."""


class EndRestore(TableRecord, frozen=True):
    """Opens a group that is being restored, or drops it. The record has no effect on any other group."""

    group: int
    keep: bool


class BeginDrop(TableRecord, frozen=True):
    """Marks a group as being dropped; see :mod:`paxos.node.cluster.drops`."""

    name: str
    group: int = 0
    """The id of the group. 0: any group with this name."""


class DropGroup(TableRecord, frozen=True):
    """Removes a group from the table, so that its name is free."""

    name: str
    group: int = 0
    """The id of the group. 0: any group with this name."""


class KnownKinds(TableRecord, frozen=True):
    """Says which kinds a node knows, in alphabetical order, and what else decides whether it gets a group."""

    node: int
    kinds: tuple[str, ...]
    zone: str = ""
    """Empty: not known."""
    never_leads: bool = False


class SetReplicas(TableRecord, frozen=True):
    """Sets the number of voters for new groups. 0: all voters of the cluster."""

    replicas: _Unsigned32


class NodeLeaving(TableRecord, frozen=True):
    """Says that a node is to leave the cluster."""

    node: int
    instead: int | None
    """The node that takes its place. 0: no node does. None: ``node`` has left, or it stays."""


class NodeRemoved(TableRecord, frozen=True):
    """Precedes the membership change that removes or replaces a node. Afterwards, only an operator can add this node id."""

    node: int


class SetHosts(TableRecord, frozen=True):
    """Names the nodes that hold a group from now on, in ascending order."""

    group: int
    hosts: list[int]
    placement: int = 0
    """The ``placement`` of the row from which the hosts were derived. If it is outdated, the record has no effect."""


class SetVoters(TableRecord, frozen=True):
    """Sets the voters of a group, and thus also their number, at an operator's request."""

    group: int
    voters: list[int] | None
    """None: all voters of the cluster."""
    wanted: _Unsigned32 = 0
    """0: as many as there are ``voters``."""
    placement: int | None = None
    """None: the record pins the group. Otherwise a rebalancing has chosen the voters, and this is as in :class:`SetHosts`."""


class NodeJoining(TableRecord, frozen=True):
    """Allows a group to add a learner to this ``version`` of its members."""

    group: int
    version: int
    node: int


class ReportVoters(TableRecord, frozen=True):
    """The leader of a group reports this ``version`` of the group's members. The lists are in ascending order."""

    group: int
    version: int
    voters: list[int]
    learners: list[int] = []


# -- decoding

_Rare = (
    Knows | Raise | Lifetime | ResetTime | Skip | Tombstone | BeginDrop | NewEpoch | RestoreGroup | EndRestore
    | CreateGroup | DropGroup | KnownKinds | NodeLeaving | SetHosts | SetVoters | NodeJoining | ReportVoters | Check
    | KeyLimit | EventLimit | Quota | NodeRemoved | Resume | CheckAgain
    | SetReplicas | AddSchema | DropNames | Purge | Forget
)  # fmt: skip
Record = Stamp | KeyedCalls | Calls | ValuePart | JoinParts | AbandonKey | WriteSet | SchemaStep | GiveBack | _Rare

_decode_json: Final = msgspec.json.Decoder(_Rare).decode
#: By prefix: the class, the function that reads the fields after the prefix, and the size of the layout.
_FIXED: Final[dict[bytes, tuple[Callable[..., Record], Callable[[bytes], tuple[Any, ...]], int]]] = {
    cls.PREFIX: (cls, struct.Struct(cls.LAYOUT.format.replace("4s", "4x", 1)).unpack_from, cls.LAYOUT.size)
    for cls in (Stamp, KeyedCalls, Calls, ValuePart, JoinParts, AbandonKey, GiveBack)
}
_VIEW_BYTES: Final = 4096  # a copy of fewer bytes is cheaper than a view
_PACKED: Final[dict[bytes, Callable[[bytes | memoryview], Record]]] = {
    WriteSet.PREFIX: msgspec.msgpack.Decoder(WriteSet).decode,
    SchemaStep.PREFIX: msgspec.msgpack.Decoder(SchemaStep).decode,
}


def decode(data: bytes) -> Record | None:
    """Returns the record in ``data``, or None if no build writes such bytes.

    Raises UnknownVersion if a newer build may have written the record. Other nodes may apply such a record, so this node
    must not ignore it.
    """
    prefix = data[:4]
    if (fixed := _FIXED.get(prefix)) is not None:
        cls, unpack, size = fixed
        if len(data) < size:
            return None
        # A part is copied only once, into the whole value.
        rest = memoryview(data)[size:] if cls is ValuePart else data[size:]
        return cls(*unpack(data), rest)
    if prefix in _PACKED:
        try:
            return _PACKED[prefix](data[4:] if len(data) < _VIEW_BYTES else memoryview(data)[4:])
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return None
    if prefix == RARE:
        try:
            return _decode_rare(data[4:])
        except msgspec.ValidationError as error:
            raise _unknown(f"{data[4:84]!r}: {error}") from error
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return None
    if len(prefix) == 4 and prefix == _prefix(prefix[1]) and prefix != RECEIPT:
        raise _unknown(f"kind {prefix[1]}")
    return None


def _decode_rare(text: bytes) -> Record:
    record: Record
    try:
        record = _decode_json(text)
    except msgspec.ValidationError as error:
        try:
            record = _decode_json(old_formats.rare_record(text))
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise error from None  # all releases must agree on which records are unknown, and which are malformed
    return record


def _unknown(what: str) -> UnknownVersion:
    return UnknownVersion(
        f"the log has a record that this release of paxos does not know ({what}). Use the release that wrote the record"
    )


def sized(text: bytes) -> bytes:
    """Returns a part of a snapshot with its length before it."""
    return struct.pack("<I", len(text)) + text


def take_sized(take: Callable[[int], bytes], limit: int, what: str) -> bytes:
    """Reads a part written by :func:`sized`. Raises ValueError if the part is longer than ``limit`` bytes."""
    (size,) = struct.unpack("<I", take(4))
    if size > limit:
        raise ValueError(f"the {what} in the checkpoint have {size} bytes; the limit is {limit}")
    return take(size)
