"""The calls from Python to the engine: NodeEngine for the whole node, and GroupEngine for one group.

Times are in ns of the node's own clock (CLOCK_BOOTTIME). Sizes are in bytes. Most methods only queue an order for the
engine. ``drain`` later returns the results as events.

The methods in the sections "the state of the node" and "the state of the group" return the state at the end of the engine's
latest round. Unless their description says otherwise, these methods raise the errors of ``ensure_process``, and NodeClosed
for a dropped group.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NoReturn, final

from typing_extensions import disjoint_base

from paxos.native.engine._meter import Meter, _Histogram
from paxos.native.engine._receiver import Callers, Receiver
from paxos.native.engine.engine_events import EngineEvent
from paxos.native.engine.engine_status import EngineLink, EngineStatus, Recovered
from paxos.native.log._log_tail import LogTail
from paxos.native.log._python_files import Files
from paxos.native.log._scrub import SegmentScrub
from paxos.native.log.quarantine_mark import NO_WRONG_INSTANCE as NO_WRONG_INSTANCE

__test__: dict[str, str]

@disjoint_base
class NodeEngine:
    """The calls that concern the whole node. The real engine and the simulated engine derive from this class."""

    def now(self) -> int:
        """Returns the present time of the node's clock in ns. Deadlines use the same clock."""
    def ensure_process(self) -> None:
        """Raises NodeClosed in a forked child process, and after the process of a simulated node has ended."""
    def __reduce__(self) -> NoReturn:
        """Raises TypeError: an engine is made of threads and sockets, so it cannot be copied."""

    # -- groups
    def group(self, id: int) -> GroupEngine:
        """Returns the engine of a group. The first group has id 0. Raises ConfigError if this node does not have the group."""
    def group_ids(self) -> list[int]:
        """Returns the ids of the groups that this node has, except the first group.

        Directly after the start, these are the groups in the log.
        """
    def make_group(self, id: int, membership: bytes) -> None:
        """Makes this node's replica of a new group. Does nothing if the node has the group, or had it before.

        ``membership`` contains the first members of the group in the encoded form: version 1, and only voters with
        known incarnations. It must be the same on all nodes. After this call, group() returns the group. Raises
        ConfigError if the id or the membership is not valid, and NotAvailable before the cluster is bootstrapped.
        """
    def drop_group(self, id: int) -> None:
        """Drops this node's replica of a group. The node never makes a group with this id again.

        The caller must end the proposals that are in flight. No event reports their outcome.
        """
    def dropped_up_to(self) -> int:
        """Returns the id up to which the log says that all groups were dropped, or 0. Call it only before the start."""

    # -- events
    def drain(self, max_values: int) -> list[EngineEvent]:
        """Returns the next events in order, until they contain about ``max_values`` values. Never blocks.

        fileno() stays readable while more events are left. Each call also shows the engine that the Python side is
        alive. If events wait for ``stuck_limit_ns`` without a call, the node gives up the leadership.
        """
    def drain_groups(
        self,
        max_values: int,
        parts: dict[int, list[EngineEvent]],
        receivers: Mapping[int, Receiver],
        applied: dict[int, None],
        until: int,
    ) -> None:
        """Like ``drain``, for the events of all groups.

        If the group of a chosen value is in ``receivers`` and its fast path is open, applies the value. Appends all other
        events to ``parts``, which has a list for each group. Events of the whole node belong to the first group. If ``parts``
        already has a list for a group, all events of the group go there. Adds the groups that have applied values to ``applied``.
        Once an instance ends at the time ``until`` or later, the remaining instances go to ``parts``, too.

        If this method raises an error other than MemoryError, ``parts`` has all events that are left.
        """
    def gather(self, begin: bool) -> None:
        """Begins or ends a burst of proposals and messages. The engine takes them together at its end, or after 1 ms.

        Bursts may overlap. The engine then waits for the last burst to end.
        """
    def note_turn(self) -> None:
        """Call this in place of drain() if older events come first. Otherwise the thread would seem blocked (rule 78)."""
    def report_alive(self) -> None:
        """Shows the engine that the Python side is alive. Call this between the steps of long work."""
    @property
    def poked(self) -> set[int]:
        """The ids of the groups that have called ``poke``. The caller removes the ids that it has handled."""

    # -- orders for all groups
    def stop_voting(self) -> None:
        """Takes this node out of the decisions of all groups, until the node restarts (rule 28).

        The node gives up the leadership. Then the node neither votes nor answers other nodes.
        """
    def set_former_members(self, nodes: Iterable[int]) -> None:
        """Names the ids that have been members. Until the first call, the node takes a table only from a member (rule 30)."""
    def set_wall_clock(self, offset: int) -> None:
        """Says that the wall clock shows ``now() + offset``, in ns. From the first call on, each new batch gets a timestamp."""
    def next_read_token(self) -> int:
        """Returns a new token for :meth:`GroupEngine.ask_read`. The engine draws from the same numbers for workers."""
    def majority_wall_offset(self) -> int:
        """``now()`` plus this many ns is the time that the wall clocks of a majority have reached. 0: not known yet."""

    # -- the log
    @property
    def segment_bytes(self) -> int:
        """The largest possible size of a segment."""
    def log_used(self) -> int:
        """Returns the total size of the log segments that were in use when the engine's latest round ended."""
    def log_written(self) -> int:
        """Returns the number of bytes that this process has written to the log."""
    def log_capacity(self) -> int:
        """Returns how large the log could become: its present size, and the free space on its volume."""
    def log_span(self) -> tuple[int, int, int]:
        """Returns (oldest segment, newest segment, durable offset).

        All segments before the oldest one are deleted, or will be deleted soon. The newest segment is still being
        written: only its bytes before the offset are durable. Before the engine's first round, the newest segment is 0.
        """
    def scrub(self, segment: int) -> SegmentScrub:
        """Returns an object that searches a segment of the log for corruption. It reads the segment piece by piece."""
    def tail(self, start_of: Callable[[int], tuple[int, int] | None]) -> LogTail:
        """Returns an object that finds the chosen values in the log, from its oldest segment on."""
    def report_corrupt_segment(self, segment: int) -> None:
        """Reports that a segment is corrupt on the disk.

        The engine deletes this segment and all older ones as soon as a checkpoint covers their content. 0 stands for
        a purge: the engine does so with all segments up to the present one, and reuses none of their files.
        """
    def purged_segment(self) -> int:
        """Returns the segment up to which a purge of this process has durably deleted the log, or 0."""
    def oldest_log_user(self) -> int | None:
        """Returns the id of the group that keeps the log from getting shorter. That group should make the next checkpoint.

        Returns None if there is no such group, or if the node has only the first group.
        """

    # -- the state of the node
    @property
    def node_id(self) -> int:
        """The id of this node."""
    @property
    def incarnation(self) -> str:
        """The incarnation of the log, as 32 hexadecimal digits."""
    @property
    def restart_count(self) -> int:
        """The number of starts with this log, including the present start."""
    def knows_cluster(self) -> bool:
        """Returns whether a node that belongs to no cluster yet knows that its cluster exists."""
    def bootstrapped(self) -> bool:
        """Returns whether the cluster is bootstrapped."""
    def cluster_token(self) -> str:
        """Returns the cluster token, as 32 hexadecimal digits."""
    def peers(self) -> dict[int, bool]:
        """Returns for each other member of the cluster whether the connection to that member is up."""
    def links(self) -> dict[int, EngineLink]:
        """Returns the link to each other member of the cluster."""
    def log_write(self) -> int:
        """Returns how many ns a log write of this node takes, smoothed over the last few."""
    def new_meter(self) -> Meter:
        """Returns a meter that uses the clock of this engine, and knows its log writes."""
    def histograms(self) -> tuple[_Histogram, _Histogram]:
        """Returns the times of log writes, and the times from an ACCEPT until its instance is chosen. Never raises."""
    def stuck(self) -> tuple[bool, bool]:
        """Returns two flags, for the native and the applying thread: whether the thread has stalled for ``stuck_limit``.

        An idle native thread may sleep for a second. So the limit for that thread is at least two seconds. Never raises.
        """

@final
class GroupEngine:
    """The calls that concern one group. ``NodeEngine.group`` makes these objects, also for the first group."""

    def __init__(self, *args: object, **kwargs: object) -> None:
        """Raises TypeError. Only ``NodeEngine.group`` makes such objects."""
    @property
    def node(self) -> NodeEngine:
        """The engine of the node that has this group."""
    @property
    def id(self) -> int:
        """The id of this group."""
    def now(self) -> int:
        """Returns the present time of the node's clock in ns. Deadlines use the same clock."""
    def poke(self) -> None:
        """Adds this group to ``node.poked``, and makes Python call ``drain`` soon. May be called on any thread."""
    def __reduce__(self) -> NoReturn:
        """Raises TypeError: an engine is made of threads and sockets, so it cannot be copied."""

    # -- proposals and their delivery
    def submit(
        self,
        machine: int,
        values: Sequence[bytes | bytearray | memoryview],
        deadline_ns: int,
        is_admitted: bool = False,
    ) -> int:
        """Submits values for the state machine ``machine`` as one chunk, and returns the number of the chunk.

        A chunk is chosen as a whole, or not at all. drain() reports the outcome once, at the latest when
        ``deadline_ns`` has passed: in the field ``settled`` of a Chosen event, or as a ChunkFailed event. Raises
        Overloaded, ValueTooLarge, DiskFull or NodeClosed. After such an error, the values are certainly not executed.

        With ``is_admitted``, only the limit of memory raises Overloaded.
        """
    def submit_one(self, callers: Callers, completion: Any, value: bytes, timeout: float, machine: int) -> bool:
        """The fast path of ``submit`` for one value. Returns False if the caller must use ``submit``. Raises Overloaded."""
    def submit_request(
        self, into: int, values: Sequence[bytes | bytearray | memoryview], deadline_ns: int, is_admitted: bool = False
    ) -> int:
        """Like ``submit``, but the leader does not propose the chunk. Its Python code gets a GivenRequest event (rule 87).

        In ``Chosen.settled``, the chunk has one value: its receipt.
        """
    def submit_write_set(self, record: bytes, receipts: Sequence[bytes], deadline_ns: int) -> int:
        """Proposes ``record``, followed by the receipts, as values for WRITE_SETS_ID in one instance.

        Returns the record's number. The outcome is "not available" unless this node leads, under the ballot of each receipt.
        No option limits write sets. Raises ValueError above 64 MiB, and Overloaded only if 65,535 chunks have followed one
        that still waits.
        """
    def set_working(self, works: bool) -> None:
        """Says that the applying thread begins or ends making a write set of this group. That causes no hand-over (rule 78)."""
    def offer_takeover(self) -> None:
        """Answers a LeaderBusy event: this node could run the calls now. The engine of a busy host makes no offer."""
    def distance(self) -> int:
        """Returns the ns that a proposal spends in transit on idle links."""
    def admit(self) -> None:
        """Raises Overloaded if every proposal would be refused now. May be called on any thread."""
    def start(self, applied: int) -> int:
        """Starts this group, and the delivery of its chosen values after instance ``applied`` (-1: of all values).

        The first group also starts the engine. Other groups take part in decisions even before this call. Returns the
        chain checksum after instance ``applied``, or 0 if the checksum is not known.
        """
    def deliver_after(self, applied: int) -> None:
        """Delivers the chosen values after instance ``applied``, also those that were delivered before."""
    def pause_delivery(self) -> None:
        """Ends the delivery of the chosen values of this group, until ``deliver_after`` is called."""
    def deliver_to_disk(self, patient: bool) -> None:
        """Says that the group has a state with marks. It then gets a value only after this node's log has it (rule 93).

        ``patient`` lets a follower delay the delivery of values by 20 ms instead of 2 ms, if no call is waiting for them.
        """

    def set_timestamps(self, version: int, wait: bool) -> None:
        """Sets the version in the timestamps of new batches while this node leads this group (rule 38).

        ``version``: the version of the rules; 0: none. ``wait``: this node proposes no new batches.
        """

    # -- reads and the leadership
    def ask_read(self, token: int) -> None:
        """Asks the leader for the read index of a read. ``token`` is the number of the read, and must not be 0.

        A ReadAnswer event brings the answer, but the answer may never come. A new request replaces an earlier one that has no
        answer yet.
        """
    def lease(self) -> int:
        """Returns the chosen watermark if this node holds the lease now, else -1. May be called on any thread."""
    def share_lease(self, descriptor: int) -> None:
        """From now on, the first 24 bytes of this file show the lease. Call it once. The caller closes the descriptor."""
    def transfer(self, node: int, any_priority: bool = True) -> None:
        """Asks the engine to hand the leadership over to ``node``, or to the most suitable node if ``node`` is 0.

        Events report the result. Without ``any_priority``, a node with a lower priority does not get the leadership,
        and the most suitable node needs a higher one.
        """
    def set_lease(self, lease_ns: int) -> None:
        """Asks the cluster to change the length of leases; 0 switches leases off. An event reports the chosen
        length."""
    def abstain(self, abstains: bool) -> None:
        """Sets whether this process neither votes nor learns in this group. The node must not lead the group."""

    def allow_leading(self, may_lead: bool) -> None:
        """Sets whether this node may lead this group.

        After a call with False, the node gives up the leadership, and does not stand for election. After a call with
        True, the node may lead again.
        """

    # -- checkpoints and the log
    def recovered(self) -> Recovered:
        """Returns what the log says about this group. For the first group, call this only before the start of the engine."""
    def files(self) -> Files:
        """Returns the checkpoint files of this group in the node's data directory."""
    def trim_log_below(self, instance: int) -> None:
        """Reports that a checkpoint of all instances below ``instance`` is durable here.

        The engine may then delete these instances from the log.
        """
    def report_checkpoint(self, wait: bool, rank: int, budget: int = 0) -> None:
        """Reports on the checkpoints of this node.

        ``wait``: if the log has reached its budget, a leader proposes no new values. A higher ``rank`` counts before the
        priority. With 0, this node leads this group only if no other node can take over. ``budget``: the present budget
        of the log; 0: unchanged. ``wait`` and ``budget`` concern all groups.
        """
    def install(self, instance: int, chain: int, membership: bytes) -> None:
        """Reports that a checkpoint from another node is durable here, and that the state machines have restored it.

        The checkpoint covers all instances below ``instance``. ``chain`` is the chain checksum of these instances.
        ``membership`` is the membership in the checkpoint. Raises StorageError if the membership is malformed.
        """
    def ask_chain(self, instance: int) -> None:
        """Asks for the chain checksum after an instance. A ChainAnswer event reports the checksum."""
    def distrust(self, first: int, why: str) -> None:
        """Writes a durable marker file, which says that the log is wrong from instance ``first`` on (rule 28).

        Because of this marker, the next start of the node sets aside the log and all checkpoints that contain this
        instance. May be called on any thread.
        """

    # -- members
    def membership(self) -> bytes:
        """Returns the present membership in its encoded form, for the manifest of a checkpoint."""
    @property
    def alone(self) -> bool:
        """Whether this node is the only member of the group."""
    def change_members(self, table: bytes) -> None:
        """Asks for a new table of members. ``table`` is encoded as in a value that changes the membership.

        The table also names the version of the membership that it replaces. Nothing happens if the present membership
        has another version, or if this node is not the leader. Otherwise an event reports that the membership has
        changed.
        """
    def learn_members(self, membership: bytes) -> None:
        """Passes on the membership that another node knows. An event follows if it is newer than this node's membership.

        Raises ConfigError if the membership is malformed.
        """
    def promote_only(self, node: int) -> None:
        """While this node leads, only the learner ``node`` may become a voter. 0: any learner may."""
    def send(self, node: int, data: bytes) -> bool:
        """Sends bytes to the Python side of another node. The bytes may be lost on the way.

        Returns False if ``data`` was dropped, because too many bytes are waiting to be sent.
        """

    # -- the state of the group
    def chosen(self) -> int:
        """Returns the chosen watermark."""
    def first_instance(self) -> int:
        """Returns the first instance of this group in the log."""
    def leader_id(self) -> int:
        """Returns the id of the leader that this node follows, or 0."""
    def replaced(self) -> bool:
        """Returns whether this node was a member, but was removed or replaced by another incarnation."""
    def backlog(self) -> tuple[int, int, int]:
        """Returns the highest chosen watermark that any member has reported, and the number and bytes of pending proposals.

        Never raises: all are 0 if the group was dropped. This method is cheap enough to call it for each of many thousand groups.
        """
    def submitted(self) -> int:
        """Returns the number of proposals that this process has given to the group. Never raises."""
    def status(self) -> EngineStatus:
        """Returns the whole state of this group and its node. The methods for single facts are much cheaper.

        ``pending_chunks`` and ``pending_bytes`` show the present numbers.
        """
