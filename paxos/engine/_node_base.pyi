"""The common base class of the engine and a simulated node, and the types of its events."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NoReturn, NotRequired, TypeAlias, TypedDict

from typing_extensions import disjoint_base

from paxos.engine._receiver import Callers, Receiver
from paxos.log._files import Files
from paxos.log._scrub import SegmentScrub
from paxos.log.quarantine_mark import NONE_WRONG as NONE_WRONG

__test__: dict[str, str]

# (0, group, instance, chain checksum after the instance, runs, settled): a chosen instance.
# `runs` has one tuple (machine, values) for each series of adjacent chunks of one state machine. `runs` may be empty.
# `settled` has one tuple (number, run, start, count) for each chunk that this process submitted. `number` is the number
# that submit() has returned for the chunk. The values of the chunk are runs[run][1][start : start + count].
_Chosen: TypeAlias = tuple[Literal[0], int, int, int, list[tuple[int, list[bytes]]], list[tuple[int, int, int, int]]]
# (1, group, number, code): the chunk with this number has ended without results. Code 1 (not available) or 2
# (overloaded): the chunk was certainly not executed. Code 3: the outcome is unknown.
_Settled: TypeAlias = tuple[Literal[1], int, int, int]
# (2, group, master id, ballot round, established): this node has a new master. Id 0: no master is known. `established`
# is True after the master has taken over.
_Master: TypeAlias = tuple[Literal[2], int, int, int, bool]
# (3, level, text, kind): a log line. `level` is a level of the logging module. `kind` is the alarm to raise, or None.
_Log: TypeAlias = tuple[Literal[3], int, str, Literal["disk-full", "log-lost", "old-copy"] | None]
_Formed: TypeAlias = tuple[Literal[4]]
# (5, group, instance, node id): at this instance, the chain checksums of the named node and of this node differ.
_Diverged: TypeAlias = tuple[Literal[5], int, int, int]
# (6, group, instance): the state machine claims that it applied this instance before the process started. This is
# wrong, because the instance contains a chunk that this process submitted.
_Ahead: TypeAlias = tuple[Literal[6], int, int]
# (7, group, first_kept, node id): this node needs instances below `first_kept`, but the named node has deleted them.
# Node id 0: this node itself has deleted them.
_Behind: TypeAlias = tuple[Literal[7], int, int, int]
# (8, group, node id, bytes): the named node has sent these bytes with send().
_Carry: TypeAlias = tuple[Literal[8], int, int, bytes]
# (9, group, version): the membership has changed. One change may cause several of these events.
_Membership: TypeAlias = tuple[Literal[9], int, int]
# (10, group, instance, checksum): the answer to ask_chain(). Checksum 0: this node does not know the checksum.
_Chain: TypeAlias = tuple[Literal[10], int, int, int]
# (11, group, index, token): the answer to ask_read(). The read may be answered after all instances below `index` are
# applied.
_Readable: TypeAlias = tuple[Literal[11], int, int, int]
# (12, group, node, version, lease in ns): a mastership was chosen. `node` is the id of the master. `version` is the
# version of the mastership.
_Mastership: TypeAlias = tuple[Literal[12], int, int, int, int]
_Event: TypeAlias = (
    _Chosen
    | _Settled
    | _Master
    | _Log
    | _Formed
    | _Diverged
    | _Ahead
    | _Behind
    | _Carry
    | _Membership
    | _Chain
    | _Readable
    | _Mastership
)

class _Status(TypedDict):
    """The state of a node and of one of its groups at one moment.

    All counters start at 0 when the node starts, except ``commits``: the number of values chosen since instance 0.
    ``holder`` is the group that keeps the log from getting shorter. It should make the next checkpoint. Without other
    groups it is always None.
    """

    node_id: int
    group: int
    restart_count: int
    incarnation: str
    signature: str
    formed: bool
    role: str
    master_id: int
    master_round: int
    established: bool
    chosen: int
    heard_chosen: int
    chain: int
    delivered: int
    first_kept: int
    log_segments: int
    log_size: int
    disk_full: bool
    holder: int | None
    segment_bytes: int
    outsider: bool
    votes: bool
    replaced: bool
    membership_version: int
    mastership: tuple[int, int]
    lease_ns: int
    commits: int
    log_mode: str
    log_writes: int
    log_bytes: int
    log_records: int
    log_ns: int
    frames_sent: int
    frames_received: int
    bytes_sent: int
    bytes_received: int
    frames_dropped: int
    certificate_expires: NotRequired[int]
    frames_refused: dict[str, int]
    core_refused: int
    read_rounds: int
    rounds: int
    proposed_values: int
    elections: int
    quarantined: str | None
    damage: str | None
    pending_chunks: int
    pending_bytes: int
    peers: dict[int, bool]

@disjoint_base
class NodeBase:
    """The common base class of the engine and a simulated node.

    Times are in ns of the node's own clock (CLOCK_BOOTTIME). Sizes are in bytes. Most methods only queue an order for
    the engine. drain() later returns the results as events.

    A node has many groups. Its own object also stands for the first group, which has id 0. group() returns the objects
    of the other groups. Their methods concern this group: for example submit(), base(), resign() and status(). The
    methods for the log, files and events concern the whole node, with each of these objects.
    """

    def make_group(self, id: int, membership: bytes) -> None:
        """Makes this node's replica of a new group. Does nothing if the node has the group, or had it before.

        ``membership`` contains the first members of the group in the encoded form: version 1, and only voters with
        known incarnations. It must be the same on all nodes. After this call, group() returns the group. Raises
        ConfigError if the id or the membership is not valid, and NotAvailable before the cluster is formed.
        """
    def drop_group(self, id: int) -> None:
        """Drops this node's replica of a group. The node never makes a group with this id again.

        The caller must end the proposals that are under way. No event reports their outcome.
        """
    def group(self, id: int) -> NodeBase:
        """Returns the object of a group. Raises ConfigError if this node does not have the group."""
    def group_ids(self) -> list[int]:
        """Returns the ids of the groups that this node has, except the first group.

        Directly after the start, these are the groups in the log.
        """
    def start(self, applied: int) -> int:
        """Starts the delivery of the chosen values after instance ``applied`` (-1: of all values).

        The first group starts with the engine. Returns the chain checksum after this instance, or 0 if it is not known.
        A node with other groups takes part in their decisions also before this call.
        """
    def pause(self) -> None:
        """Ends the delivery of the chosen values of this group, until ``resume`` or ``start`` is called."""
    def resume(self, applied: int) -> None:
        """Continues the delivery after ``pause``, with the instance after ``applied``."""

    def submit(self, machine: int, values: Sequence[bytes | bytearray | memoryview], deadline_ns: int) -> int:
        """Submits values for the state machine ``machine`` as one chunk, and returns the number of the chunk.

        A chunk is chosen as a whole, or not at all. drain() reports the outcome once, at the latest when
        ``deadline_ns`` has passed: in the field ``settled`` of a Chosen event, or as a Settled event. Raises
        Overloaded, ValueTooLarge, DiskFull or NodeClosed. After such an error, the values are certainly not executed.
        """
    def submit_one(self, callers: Callers, completion: Any, value: bytes, timeout: float, machine: int) -> bool:
        """Does the same as Proposals.submit, but faster. Returns False if the value needs more checks. Raises Overloaded."""
    def now(self) -> int:
        """Returns the present time of the node's clock in ns. Deadlines use the same clock."""
    def admit(self) -> None:
        """Raises Overloaded if every proposal would be refused now. May be called on any thread."""
    def gather(self, begin: bool) -> None:
        """Begins or ends a burst of proposals. The engine takes them together at its end, but at least once in a ms.

        Bursts may overlap. Then the last end counts.
        """
    def drain(self, max_values: int) -> list[_Event]:
        """Returns the next events in order, until they contain about ``max_values`` values. Never blocks.

        fileno() stays readable while more events are left. Each call also shows the engine that the Python side is
        alive. If events wait for ``stuck_limit_ns`` without a call, the node gives up the mastership.
        """
    def drain_groups(
        self,
        max_values: int,
        parts: dict[int, list[_Event]],
        receivers: Mapping[int, Receiver],
        applied: dict[int, None],
    ) -> None:
        """Like ``drain``, for the events of all groups.

        If the group of a chosen value is in ``receivers`` and its fast path is open, applies the value. Appends all other
        events to ``parts``, which has a list for each group. Events of the whole node belong to the first group. If the list
        of a group is there already, all its events go into this list. Adds the groups that have applied values to
        ``applied``.

        If this method raises an error other than MemoryError, ``parts`` has all events that are left.
        """
    def alive(self) -> None:
        """Shows the engine that the Python side is alive. Call this between the steps of long work."""
    def found(self) -> tuple[bool, str, int, int]:
        """Returns (formed, signature, first instance kept, chosen watermark) from the log. Call it before start()."""
    @property
    def alone(self) -> bool:
        """Whether the group has only one member."""
    def log_used(self) -> int:
        """Returns the total size of the log segments that were in use when the engine's latest round ended."""
    def files(self) -> Files:
        """Returns the checkpoint files in this node's data directory."""
    def base(self, instance: int) -> None:
        """Reports that a checkpoint of all instances below ``instance`` is durable here.

        The engine may then delete these instances from the log.
        """
    def log_span(self) -> tuple[int, int, int]:
        """Returns (oldest segment, newest segment, durable offset).

        All segments before the oldest one are deleted, or will be deleted soon. The newest segment is still being
        written: only its bytes before the offset are durable. Before the engine's first round, the newest segment is 0.
        """
    def scrub(self, segment: int) -> SegmentScrub:
        """Returns an object that searches a segment of the log for damage. It reads the segment piece by piece."""
    def drop(self, segment: int) -> None:
        """Reports that a segment is damaged on the disk.

        The engine deletes this segment and all older ones as soon as a checkpoint covers their content.
        """
    def ask_chain(self, instance: int) -> None:
        """Asks for the chain checksum after an instance. An event reports the checksum (0: not known here)."""
    def ask_read(self, token: int) -> None:
        """Asks the master for the read index of a read. ``token`` is the number of the read, and must not be 0.

        An event brings the answer, but the answer may never come. A new request replaces an earlier one that has no
        answer yet.
        """
    def lease(self) -> int:
        """Returns the chosen watermark if this node holds the lease now, else -1. May be called on any thread."""
    def transfer(self, node: int, any_priority: bool = True) -> None:
        """Asks the engine to hand the mastership over to ``node``, or to the most suitable node if ``node`` is 0.
        Events report the result."""
    def set_lease(self, lease_ns: int) -> None:
        """Asks the cluster to change the length of leases; 0 switches leases off. An event reports the chosen
        length."""
    def part(self) -> None:
        """Until this node restarts, it takes no part in the decisions of the cluster.

        The node gives up the mastership. Then it neither votes nor answers other nodes.
        """
    def distrust(self, first: int, why: str) -> None:
        """Writes a durable mark, which says that the log is wrong from instance ``first`` on.

        Because of this mark, the next start of the node sets aside the log and all checkpoints that contain this
        instance. May be called on any thread.
        """
    def log_room(self) -> int:
        """Returns how large the log could become: its present size, and the free room on its volume."""
    def stamps(self, timed: bool, version: int, wait: bool) -> None:
        """Says what this node adds to each new batch while it leads this group (rule 37).

        ``timed``: the time. ``version``: this version of the rules; 0: none. ``wait``: it proposes no new batches.
        """
    def set_epoch(self, epoch: int) -> None:
        """Sets the time for the stamps of all groups to ``now() + epoch``, in ns."""
    def promote_only(self, node: int) -> None:
        """While this node leads, no other learner than ``node`` becomes a voter. 0: each learner may."""
    def making(self, wait: bool, troubled: bool, budget: int = 0) -> None:
        """Reports on the checkpoints of this node.

        ``wait``: if the log has reached its budget, a master proposes no new values. ``troubled``: this node cannot
        make checkpoints now, so it leads this group only if no other node can take over. ``budget``: the present budget
        of the log; 0: unchanged. ``wait`` and ``budget`` concern all groups.
        """
    def install(self, instance: int, chain: int, membership: bytes) -> None:
        """Reports that a checkpoint from another node is durable here, and that the state machines have restored it.

        The checkpoint covers all instances below ``instance``. ``chain`` is the chain checksum of these instances.
        ``membership`` is the membership in the checkpoint. Raises StorageError if the membership is malformed.
        """
    def membership(self) -> bytes:
        """Returns the present membership in its encoded form, for the manifest of a checkpoint."""
    def change(self, table: bytes) -> None:
        """Asks for a new table of members. ``table`` is encoded as in a value that changes the membership.

        The table also names the version of the membership that it replaces. Nothing happens if the present membership
        has another version, or if this node is not the master. Otherwise an event reports that the membership has
        changed.
        """
    def learn_members(self, membership: bytes) -> None:
        """Passes on the membership that another node knows. An event reports if it is newer than that of this node.

        Raises ConfigError if the membership is malformed.
        """
    def send(self, node: int, data: bytes) -> bool:
        """Sends bytes to the Python side of another node. The bytes may be lost on the way.

        Returns False if ``data`` was dropped, because too many bytes are waiting to be sent.
        """
    poked: set[int]
    """The groups that have called ``poke`` since they were last removed here."""
    def poke(self) -> None:
        """Makes fileno() readable, so that drain() is called soon. May be called on any thread."""
    def resign(self, may_lead: bool) -> None:
        """Sets whether this node may lead this group.

        After a call with False, the node gives up the mastership, and does not stand for election. After a call with
        True, the node may lead again.
        """
    def status(self) -> _Status:
        """Returns the state that the node had when the engine's latest round ended.

        There are two exceptions: ``pending_chunks`` and ``pending_bytes`` show the present numbers.
        """
    def __reduce__(self) -> NoReturn:
        """Raises TypeError: an engine is made of threads and sockets, so it cannot be copied."""
