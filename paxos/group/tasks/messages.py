"""All messages between the Python sides of nodes. docs/internals/wire-format.md describes them.

These are not the messages of Paxos. The native engine sends PREPARE, ACCEPT and the like itself. It carries the messages below as
opaque bytes, to the same group at another node, without any guarantee of delivery. ``Peers`` (peers.py) sends them, and calls
their handlers. Each section below names the module that uses its messages. To add a message, also list it in ``ALL``.

An *instance* is a position in the log (Raft: index). A *checkpoint* is a snapshot. The *chosen watermark* is the first instance
that is not known to be chosen (Raft: commit index). The *first group* exists in every cluster and lists all other groups,
the *named* ones. The *kind* of a named group selects its state machine.

A message is a MessagePack array: the name of its class, and then its fields. So the name of a class and the order of its
fields belong to the wire format. A later release may append fields that have a default; this release ignores them.

Every number and every length has a bound here. The decoder checks a length before it allocates memory.
"""

import functools
import operator
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from paxos.alarm import Limit

U32 = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]
U64 = Annotated[int, Meta(ge=0)]  # MessagePack has no larger numbers
#: A time in ns.
Time = Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Seconds = Annotated[float, Meta(ge=0, le=1e12)]
Text = Annotated[str, Meta(max_length=1 << 16)]
#: Raw bytes. The engine limits the size of the whole message to a little more than 1 MiB.
Data = Annotated[bytes, Meta(max_length=1 << 21)]


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message may be lost, and may arrive twice or late."""


class AnswerMessage(Message, frozen=True):
    """An answer for which ``Peers.ask`` waits. Its first field repeats the question."""

    question: Message


# -- checkpoints: group/checkpoints/transfer.py
# A lagging node pulls a checkpoint (Raft: InstallSnapshot). It asks for offers, then for the manifest, and then for the pieces.


class AskOffer(Message, frozen=True):
    """Asks for the newest checkpoint of a node."""

    number: U32  # numbers the sender's consecutive requests, from 1; 0: the receiver must not make a checkpoint
    needed: U64  # the lowest instance of a checkpoint that the sender can use


class Offer(AnswerMessage, frozen=True):
    question: AskOffer
    leader: bool  # whether the sender is the leader
    instance: U64  # 0: the sender has no checkpoint
    copied: U64 = 0  # the sender has files with the values from `instance` up to this instance; 0: it has none
    table: Data = b""  # with `copied`: the members, encoded as in the log
    proven: bool = False  # whether the sender has verified the checkpoint, and keeps it after a restart (rule 80)


class AskManifestPart(Message, frozen=True):
    instance: U64
    part: U32


class ManifestPart(AnswerMessage, frozen=True):
    question: AskManifestPart
    total: U32  # the length of the whole manifest; 0: the sender no longer has the checkpoint
    crc: U32
    data: Data


class AskPiece(Message, frozen=True):
    instance: U64
    entry: U32
    piece: U32


class Piece(AnswerMessage, frozen=True):
    question: AskPiece
    data: Data  # empty: the sender no longer has the checkpoint


class AskCopy(Message, frozen=True):
    """Asks for a part of the file with copied values that contains ``instance``; see group/checkpoints/unapplied_transfer.py."""

    instance: U64
    part: U32


class CopyPart(AnswerMessage, frozen=True):
    question: AskCopy
    first: U64  # the first instance of the file
    end: U64  # one past the file's last instance; 0: the sender has no such file
    size: U64  # the bytes of the file without its first block
    data: Data


# -- the comparison of nodes: group/checks/divergence.py


class AskChain(Message, frozen=True):
    """Asks for the chain checksum after an instance: a running checksum over the chosen values up to there."""

    number: U32  # the number of the comparison
    instance: U64


class Chain(Message, frozen=True):
    number: U32
    instance: U64
    chain: U32  # 0: the sender does not know the checksum
    chosen: U64  # the chosen watermark of the sender
    #: In the first group: `instance` or an earlier one, and the checksum of the table of groups after it. None: not known.
    table: tuple[U64, U32] | None = None


# -- the comparison of results and states: group/checks/checksum_vote.py

_Checksums = tuple[U64, U64, U32, U32 | None, U32 | None]


class ResultChecksums(Message, frozen=True):
    """The checksums of the sender for some ranges. The fields of each entry are those of ``records.Checksums``."""

    revision: U32  # the option results_revision of the leader
    checksums: Annotated[list[_Checksums], Meta(max_length=2)]


class AskResults(ResultChecksums, frozen=True):
    """Carries the checksums of the leader, and asks each member to send its own to all members."""

    end: U64  # nonzero if the group is idle: a node then takes the digests if it has applied exactly the instances below `end`
    scope: U32  # see `records.Scope`


class Objection(AskResults, frozen=True):
    """Carries the checksums that the sender had before its restart. Sent if its replay has computed different ones."""


#: The largest number of groups in each field of a message with the latest checksums.
MOST_CHECKSUMS: Final = 2048
#: The id, the next instance, the chain checksum, the beginning of the open range, and ``Results.totals``.
type GroupChecksums = tuple[U32, U64, U32 | None, U64, U32 | None, U32 | None, U32 | None]


class LatestChecksums(Message, frozen=True):
    """A node sends this once a second for its changed named groups; see node/checks/comparisons.py."""

    revision: U32
    groups: Annotated[list[GroupChecksums], Meta(max_length=MOST_CHECKSUMS)]
    #: The groups for which the sender has received checksums that differ from its own.
    differing: Annotated[list[U32], Meta(max_length=MOST_CHECKSUMS)]


# -- skipping a value: group/checks/skip_vote.py
# An operator may skip a chosen value that the state machines fail to apply.


class AskSkip(Message, frozen=True):
    """Asks whether a node failed to apply a value. With ``agree``, also asks the node never to apply the value."""

    agree: bool
    instance: U64
    index: U32
    checksum: U32


class SkipReply(AnswerMessage, frozen=True):
    question: AskSkip
    reply: U32  # a ``skip_vote.Reply``
    decided: U64 = 0  # the instance of the record that skips the value; 0: the sender knows none
    restarted: bool = False  # an earlier process of the sender may have applied the value
    witnesses: Annotated[tuple[U32, ...], Meta(max_length=1024)] = ()  # the members that have applied it (rule 33)


# -- members: members/


class RequestChange(Message, frozen=True):
    """Asks the leader to change the members."""

    number: U64
    left: U32  # milliseconds until the sender stops waiting
    kind: U32  # a ``ChangeKind``
    seen: bool  # whether the sender knows that the node to be removed was a member
    node: U32
    other: U32  # the node to replace, or 0
    address: Text
    given_up: Annotated[list[Text], Meta(max_length=1 << 12)] = []  # the groups for which a removal does not wait


class ChangeDone(Message, frozen=True):
    number: U64
    chosen: U64  # the chosen watermark of the leader
    table: Data  # the members, encoded as in the log


class ChangeDenied(Message, frozen=True):
    number: U64
    reason: Data  # UTF-8; show it only through ``text_of_peer``


class AskToJoin(Message, frozen=True):
    """The engine makes this message from the HELLO of a node with the option ``join``."""

    address: Text


class JoinAnswer(Message, frozen=True):
    node: U32
    address: Text
    reason: Data  # why the node was refused; empty: it is a member. UTF-8; show it only through ``text_of_peer``
    final: bool  # whether a retry would get the same answer
    cluster_token: Annotated[str, Meta(pattern=r"\A([0-9a-f]{32})?\Z")] = ""
    version: U32 = 0  # of the members
    addresses: Annotated[dict[U32, Text], Meta(max_length=31)] = {}


class AskAddresses(Message, frozen=True):
    """Asks for the addresses that the receiver has in ``cluster=``, or has got from a member."""


class Addresses(AnswerMessage, frozen=True):
    question: AskAddresses
    addresses: Annotated[dict[U32, Text], Meta(max_length=31)]  # of members only


class AskMembers(Message, frozen=True):
    """Asks for the members of a group."""


class MemberTable(Message, frozen=True):
    table: Data  # encoded as in the log


class AskPromotion(Message, frozen=True):
    """From a learner of a named group to its voters, through the first group (rule 83)."""

    group: U32
    caught_up: bool  # whether the sender has applied the log
    broken: bool  # whether its state machine has failed, or hangs


# -- versions and leaderships: node/


class Report(Message, frozen=True):
    """Describes the code of the sender."""

    asked: Time  # the time of the question, by the clock of the node that has asked
    format: U32  # the newest format that the sender knows
    applied: Annotated[int, Meta(ge=-1)]  # the last applied instance of the first group
    #: By kind: the lowest and the highest known version.
    spans: Annotated[dict[Text, tuple[U64, U64]], Meta(max_length=1 << 16)]
    #: A format that all nodes knew when they bootstrapped the cluster. 0: the sender knows of none.
    bootstrap_format: U32 = 0


class AskReport(Report, frozen=True):
    """Requests the receiver's report, and carries the sender's own."""


class AskUnused(Message, frozen=True):
    """Asks the leader of a typed group for the values that the majority's class lacks; see typed/releases/data_drops.py."""

    group: U32
    revision: U64  # of the classes of its kind
    counts: bool  # False: asks only for the progress of the drops
    asked: Time  # by the clock of the sender


class Unused(AnswerMessage, frozen=True):
    question: AskUnused
    leads: bool = False  # whether the sender can answer
    done: bool = False
    counts: Annotated[list[tuple[tuple[U32, Text], U64]], Meta(max_length=1 << 16)] = []  # by state machine and name
    tables_left: U32 = 0
    error: Text = ""


class AskPurged(Message, frozen=True):
    """Asks whether the receiver has carried out this order to purge, or a later one; see node/purger.py."""

    number: U64


class Purged(AnswerMessage, frozen=True):
    question: AskPurged
    waits: Text  # why the sender has not purged yet; empty: it has
    steps: U64  # rises while the sender makes progress
    archive: Text  # the location of its archive; empty: it has none
    again: bool  # it may have offered old marks in a checkpoint, so all must purge a second time


class SpareMe(Message, frozen=True):
    """The sender has handed over all its groups, and wants no leaderships for a while."""


class LeadsElsewhere(Message, frozen=True):
    """Counts the named groups that the sender leads, and in which the receiver does not vote."""

    groups: U32
    busy: U32
    priority: U32  # of the sender


class Appointed(Message, frozen=True):
    """An operator hands a leadership over to the receiver."""

    group: U64
    version: U64  # of the new leadership


class Delays(Message, frozen=True):
    """Reports the sender's priority and latencies, which show how suitable it is as a leader."""

    priority: U32
    round_trips: Annotated[dict[U32, Seconds], Meta(max_length=1 << 8)]  # by connected node
    log_write: Seconds | None  # None: the sender has not written to its log in the last few seconds
    #: The sender declines to lead any group that has one of these sets of voters.
    declines: Annotated[list[Annotated[tuple[U32, ...], Meta(max_length=32)]], Meta(max_length=1 << 16)]


class AskDelays(Delays, frozen=True):
    """Asks for the delays of the receiver, and contains those of the sender."""


# -- the way of a client to a group: node/cluster/locator.py


class AskHosting(Message, frozen=True):
    group: U32


class Hosting(AnswerMessage, frozen=True):
    question: AskHosting
    address: Text  # for clients; empty: the sender has none
    rank: U32  # how well the sender can serve the group; 0: not at all


# -- the overview of the cluster: node/status/survey.py

#: The largest number of alarms, and of groups, in the facts of one node.
MOST_FACTS: Final = 100


class AlarmFact(msgspec.Struct, frozen=True, array_like=True):
    cause: Text
    group: Text | None
    text: Text
    age: Seconds
    active: bool


class LinkFact(msgspec.Struct, frozen=True):
    to: U32
    round_trip: Seconds | None  # excludes queueing delay; None: not measured yet
    queued: U64  # bytes that wait, or are in flight


class AskFacts(Message, frozen=True):
    asked: Time  # by the clock of the sender


class Facts(Message, frozen=True):
    """The facts that only the sender knows about itself."""

    asked: Time  # as in the question
    wall: Time  # the wall clock of the sender
    release: Text
    lag: U64  # the largest backlog of chosen but unapplied instances among the sender's groups
    leads: U32  # the number of named groups that the sender leads
    disk_free: U64  # bytes
    disk_full: bool  # whether its log has no space for another segment
    log_write: Seconds | None  # the mean time of its last log writes; None: it has not written for a minute
    certificate_expires: U64  # seconds since the epoch; 0: it has no certificate
    unreached: Annotated[list[U32], Meta(max_length=1 << 8)]  # the members to which it has no connection
    alarms: Annotated[list[AlarmFact], Meta(max_length=MOST_FACTS)]
    #: By the id of a group: what is wrong with it on the sender. The worst groups come first.
    troubles: Annotated[dict[U64, Text], Meta(max_length=MOST_FACTS)]
    troubled: U32  # the number of groups with a problem, including those that do not fit into `troubles`
    #: The sender's slowest commands and latest slow calls. Each entry has the longest phase ("" if unknown) and a description.
    slow: Annotated[list[tuple[Text, Text]], Meta(max_length=MOST_FACTS)]
    links: Annotated[list[LinkFact], Meta(max_length=1 << 8)]  # to the connected members
    #: By node; see paxos.native.network.connect_failures.
    connect_failures: Annotated[dict[U32, U32], Meta(max_length=1 << 8)]
    paused: Annotated[list[U64], Meta(max_length=MOST_FACTS)] = []  # the ids of paused groups, truncated to MOST_FACTS
    archive_lag: Seconds | None = None  # see `NodeStatus.archive_lag`
    archive_id: U64 | None = None  # see `Uploaders.archive`
    comparison_lag: Seconds = 0  # see `NodeStatus.comparison_lag`
    limits: Annotated[list[Limit], Meta(max_length=MOST_FACTS)] = []  # each limit, for the group closest to reaching it
    zone: Text = ""  # the table of groups knows the zones only if there are named groups
    build: Text | None = None  # None: unknown
    kinds_hash: Text = ""  # of the names of its kinds; only nodes with the same kinds should have the same build
    #: The progress of the recorded backfills in the groups that the sender leads, truncated to MOST_FACTS.
    backfills: Annotated[list[Text], Meta(max_length=MOST_FACTS)] = []


class SpaceLeft(Message, frozen=True):
    """By how many bytes the sender's stored states can grow, and change at once; see node/status/disk_capacity.py."""

    grow: U64
    change: U64


# -- the archive: node/archive/uploaders.py

#: The largest number of groups in each field of ``ArchiveUpdate``.
MOST_ARCHIVED_GROUPS: Final = 8192
_Groups = Annotated[frozenset[U32], Meta(max_length=MOST_ARCHIVED_GROUPS)]


class ArchiveUpdate(Message, frozen=True):
    """Each node with an archive sends this once a second."""

    archive: U64  # the id of the sender's archive; 0: the sender has not reached the archive yet
    rank: U32  # the sender's position in the queue of the uploaders
    steady: Annotated[int, Meta(ge=0, lt=1 << 48)]  # the steady time of the archive, in ms
    #: By group: what the archive has. The fields are those of ``backlog.Coverage``.
    coverage: Annotated[dict[U32, tuple[U64, U64, U32, U64, U64, U64, U64, U64]], Meta(max_length=MOST_ARCHIVED_GROUPS)]
    #: By group: a chosen watermark whose upload is overdue.
    overdue: Annotated[dict[U32, U64], Meta(max_length=MOST_ARCHIVED_GROUPS)]
    declined: _Groups  # the sender uploads these groups only if no other node can
    unable: _Groups  # the sender has diverged in these groups, or lacks their values
    window: Annotated[float, Meta(ge=0)]  # the seconds of history that the sender wants to keep


#: The messages that ``decode`` accepts.
ALL: Final = (
    AskOffer, Offer, AskManifestPart, ManifestPart, AskPiece, Piece, AskChain, Chain, ResultChecksums, AskSkip, SkipReply,
    RequestChange, ChangeDone, ChangeDenied, AskMembers, MemberTable, AskReport, Report, SpareMe, AskCopy, CopyPart,
    AskResults, Objection, AskToJoin, JoinAnswer, AskFacts, Facts, Appointed, AskDelays, Delays,
    SpaceLeft, ArchiveUpdate, LatestChecksums, AskHosting, Hosting, LeadsElsewhere, AskPromotion, AskUnused, Unused,
    AskAddresses, Addresses, AskPurged, Purged,
)  # fmt: skip
#: The messages that need no state machine. A group handles them even while a method of its state machines hangs.
WITHOUT_STATE: Final = (
    AskOffer, Offer, AskManifestPart, ManifestPart, AskPiece, Piece, AskCopy, CopyPart, AskMembers, MemberTable, AskFacts, Facts,
    ArchiveUpdate, LatestChecksums, AskHosting, Hosting, AskPromotion, AskAddresses, Addresses,
)  # fmt: skip
_DECODER: Final = msgspec.msgpack.Decoder(functools.reduce(operator.or_, ALL))


def encode(message: Message) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(data: bytes) -> Message:
    """Raises ValueError if the message is malformed, or of an unknown type."""
    try:
        message: Message = _DECODER.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:  # an ignored field may be nested to any depth
        raise ValueError(str(error)) from None
    return message
