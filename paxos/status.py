"""The status of a node, and of its groups."""

from dataclasses import dataclass, field
from typing import Literal

__all__ = ["BackupInfo", "GroupInfo", "Leader", "NodeStatus"]

#: Where a client's read of a typed class has run: in the client, or else why at a node.
LocalReadOutcome = Literal[
    "local", "not_declared", "not_shared", "no_right", "other_build", "not_mapped", "node_behind", "needs_node"
]


def id_of(cluster_token: str) -> str:
    """Returns the cluster id, the first half of a cluster token. The token is no secret, because each client gets it.
    Only TLS protects frames against forgery (rule 40)."""
    return cluster_token[:16]


@dataclass(frozen=True, slots=True)
class Leader:
    """A leader, and the version of its leadership.

    ``version`` counts how often a leader has taken over since the cluster was bootstrapped. It is the same number on all
    nodes, and belongs to one leader of this group. But a version repeats after a second restore of one backup, and in a new
    group with the same name. For a fencing token that always rises, take that of :func:`paxos.recipes.run_on_leader`.
    """

    node_id: int
    version: int


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A group, as one node sees it. If the group does not run on this node, ``leader``, ``instance`` and ``size`` are
    None."""

    name: str
    kind: str
    """Empty for a restored copy of the main state machine."""
    id: int
    """The number of the group in the log, as for ``paxos inspect log --group``."""
    voters: tuple[int, ...]
    leader: Leader | None = None
    """The present leader, or None if this node knows none."""
    instance: int | None = None
    """The number of instances that this node has applied."""
    size: int | None = None
    """The size of the newest checkpoint on this node in bytes. 0: there is none."""
    joining: tuple[int, ...] = ()
    """The nodes that are becoming voters."""
    leaving: tuple[int, ...] = ()
    """The nodes that are leaving the group."""
    dropping: bool = False
    """Whether a drop of the group has begun. The drop ends when a majority of ``voters`` answers."""
    wanted: int = 0
    """The number of voters that the group wants. It has fewer ``voters`` while the cluster has too few nodes."""
    failed: bool = False
    """Whether the group has stopped applying values on this node after an error, or its kind has raised an error here."""
    hangs: bool = False
    """Whether a method of the state machine hangs on this node; see :attr:`NodeStatus.hangs`."""
    restoring: bool = False
    """Whether the group is being restored. It accepts no calls, so only the status of the cluster lists it."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The state of a node at one moment, and its counters since it was opened.

    The counters and some other fields are provisional: any release may change or remove them. The description of each such field
    says so. For monitoring, use the metrics.
    """

    node_id: int
    role: str
    """One of these:

    - ``follower``: the node follows a leader, or waits for one.
    - ``pre-candidate``: it asks the other nodes whether they would agree to an election.
    - ``preparing``: it asks for promises, to become the leader.
    - ``leader``: it is the leader, or is taking over.
    """
    leader_id: int
    """Id of the present leader. 0: this node knows no leader."""
    leadership: int
    """Version of the leadership. It counts how often a leader has taken over, as far as this node knows."""
    lease: float
    """The length of leases in seconds. 0: leases are off."""
    members_version: int
    """Number of membership changes since the cluster was bootstrapped."""
    member_role: str
    """The role of this node as a member: ``voter``, ``learner``, ``observer`` or ``leaving``. ``none``: this node is
    not a member."""
    bootstrapped: bool
    """Whether the cluster has been bootstrapped."""
    chosen: int
    """The chosen watermark: this node knows that all instances below it are chosen."""
    applied: int
    """The number of instances that the state machine has applied."""
    commits: int
    """Provisional. Number of values in chosen instances, including those that were in the log when the node was opened."""
    checksum: int
    """Provisional. The chain checksum over the applied instances. Two nodes with the same ``applied`` have the same checksum,
    unless their values differ. 0: nothing was applied, or the checksum is not known yet. If the state machine stores its own
    state, the checksum can be unknown for a moment after a restart."""
    log_writes: int
    """Provisional. Number of writes to the log. Each is made durable at once, with ``O_DSYNC`` or with a call of fdatasync."""
    log_bytes: int
    """Provisional. Number of bytes written to the log."""
    log_records: int
    """Provisional. Number of records written to the log."""
    log_seconds: float
    """Provisional. The total time of all writes to the log, in seconds."""
    log_mode: str
    """Provisional. How the log is written: with ``O_DIRECT|O_DSYNC``, or with fdatasync. For fdatasync, the text also gives the
    reason."""
    elections: int
    """Provisional. Number of times that this node has raised its ballot to become the leader."""
    rounds: int
    """Provisional. Sum of the message rounds that the values in ``proposed_values`` needed until they were chosen."""
    proposed_values: int
    """Provisional. Number of values that were chosen under the ballots of this node."""
    frames_sent: int
    """Provisional. Number of frames sent to other nodes."""
    frames_received: int
    """Provisional. Number of frames received from other nodes."""
    bytes_sent: int
    """Provisional. Number of bytes sent to other nodes."""
    bytes_received: int
    """Provisional. Number of bytes received from other nodes."""
    frames_refused: dict[str, int]
    """Provisional. The number of refused frames and connections, by reason."""
    groups: int
    """Provisional. Number of groups of the cluster besides the first one, as far as this node knows."""
    first_instance: int
    """Provisional. The first instance in the log. Older instances are in a checkpoint."""
    log_segments: int
    """Provisional. Number of segments that the log uses. Spare segments are not counted, although they take disk space."""
    disk_full: bool
    """Whether the disk has no space for another segment of the log. A node with a full disk is not the leader and accepts no
    proposals. It votes until its preallocated segments are full."""
    checkpoint: int
    """Number of instances that the newest checkpoint on this node holds. 0: there is no checkpoint."""
    checkpoint_error: str | None
    """The reason why the last checkpoint of this node could not be made, or None."""
    installed: int
    """Provisional. Number of checkpoints that this node has fetched from other nodes and installed."""
    compared: int
    """Provisional. Number of instances, from 0 on, that this node has compared with the other nodes. All nodes that answered have
    the same values."""
    scrubbed_bytes: int
    """Provisional. Number of bytes that the scrub has read from the log and the checkpoints, and found intact."""
    scrub_corruptions: int
    """Provisional. Number of times that the scrub has found corruption in the log or a checkpoint. The log messages say where."""
    votes: bool
    """Whether this node has a vote in this group. A node that has lost its log has no vote until it has joined again and caught
    up. ``Node.status()`` reports on the first group; for another group, call that group's ``status()``."""
    reads: int
    """Provisional. Number of reads that this node has answered."""
    read_rounds: int
    """Provisional. Number of message rounds that this node has sent as the leader to confirm reads. One round confirms all reads
    that are waiting on any node. A read at another voter needs no round if that voter and the leader are a majority."""
    pending: int
    """Provisional. Number of proposals of this node that are in flight. If ``propose_many`` puts several values into the same
    instance, they count as one proposal."""
    peers: dict[int, bool]
    """For the id of each other node: whether the connection to that node is up."""
    state_machine_error: str | None
    """The error that made this node stop applying values, or None."""
    alarms: dict[str, int]
    """Provisional. The number of alarms by kind; see :class:`paxos.Alarm`."""
    version: int = 1
    """The version of the rules that is in force in this group; see :class:`paxos.StateMachine`."""
    kind_versions: dict[str, int] = field(default_factory=dict)
    """The version that the cluster has agreed on for each kind of group. Each group of the kind switches to that version at its
    next instance. Only ``Node.status()`` fills in this field."""
    held_back_by: tuple[int, ...] = ()
    """The members that have not reported the highest version that another member knows. They keep ``upgrade`` from raising the
    version. ``Node.status()`` covers all kinds of groups."""
    format: int = 1
    """The format of the cluster. It says which records of the library the log may contain. ``upgrade()`` raises it."""
    time: float = 0.0
    """The agreed time of the last applied instance, in seconds since the epoch."""
    steady_time: float = 0.0
    """The steady time of the last applied instance, in seconds; see :class:`paxos.Context`."""
    keys: int = 0
    """Provisional. Number of keys of ``execute`` that the group keeps."""
    key_lifetime: float = 0.0
    """The time in seconds for which the group keeps a new key."""
    key_limit: int = 0
    """The group refuses new keys once it holds this many."""
    event_bytes: int = 0
    """Provisional. The bytes of events that the group keeps."""
    event_limit: int = 0
    """The most bytes of events that the group keeps; see :meth:`Admin.set_event_limit`."""
    quota: int = 0
    """The maximum size of the group's database in bytes, or 0 for no limit; see :meth:`Admin.set_quota`."""
    stored_bytes: int = 0
    """The size of the state on disk, as :meth:`StateMachine.stored_bytes` reports it."""
    growable_bytes: int = 0
    """Provisional. An estimate of the bytes by which the state can grow before a majority runs short of disk space,
    counting the log and all checkpoints. All groups share this space. 0 for a group without :meth:`StateMachine.stored_bytes`."""
    rewritable_bytes: int = 0
    """Provisional. Like ``growable_bytes``, but for the bytes that one transaction can rewrite."""
    subscribers: int = 0
    """Provisional. The number of subscriptions that wait for the group's next event at this node, including those of its
    clients. A closed subscription may be counted for a few more seconds."""
    epoch: int = 0
    """The epoch of the group at the last applied instance; see :attr:`paxos.Context.epoch`."""
    certificate_expires: float = 0.0
    """The earliest expiry of any certificate or CA of this node's ports, in seconds since the epoch. 0: the node has no
    certificate. Only ``Node.status()`` fills in this field."""
    archive_lag: float | None = None
    """The age in seconds of the oldest write that the archive could not restore, in any group of this node. It never exceeds the
    node's uptime. None: the node has no archive."""
    hangs: bool = False
    """Whether a method of a state machine with ``own_thread`` has run for more than ``stuck_limit``, and still runs."""
    paused: bool = False
    """Whether the timers, the outbox and the queues of the group wait for :meth:`Admin.resume`."""
    comparison_lag: float = 0.0
    """The age in seconds of the oldest state that the nodes have not compared yet, in any group of this node. It never exceeds
    the node's uptime."""
    lease_shared: bool = False
    """Whether the voters share the leader's lease; see :meth:`Admin.set_lease`."""
    local_reads: dict[str, int] = field(default_factory=dict)
    """Provisional. The reads of typed classes that the clients of this node have reported, in all groups: ``local`` if a client
    has run them itself, and otherwise by reason; see ``paxos help other-processes``. Only clients of ``paxos run`` report."""


@dataclass(frozen=True, slots=True)
class UnusedData:
    """The values under a stored name that no member's class has; see :meth:`paxos.Admin.unused_data`."""

    name: str
    """``coupons`` for an attribute or a table, and ``Order.note`` for a field. A kind comes first, as in ``shop:coupons``."""
    values: int
    """For a table, the number of its rows. A field or an attribute at its first default has no stored value."""
    groups: int
    """The number of groups that have such values."""
    ticket: bytes = field(repr=False)  # long, and not meant for people
    """Says what was counted. :meth:`paxos.Admin.drop_data` deletes nothing else."""


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """Describes a backup that was verified; see :meth:`paxos.Admin.backup`."""

    cluster_id: str
    """The id of the cluster, as ``paxos status`` shows it."""
    node_id: int
    """The node that has made the backup."""
    time: float
    """When the backup began, by the clock of this node, in seconds since the epoch."""
    bytes: int
    """The size of the backup."""
    instances: dict[str, int]
    """The number of instances in the backup, by group name. The name of the first group is empty."""
    missing: dict[str, str]
    """The groups that a partial backup lacks, by name, each with the reason."""


@dataclass(frozen=True, slots=True)
class FailedValue:
    """The value at which a node has stopped, for ``paxos admin skip``."""

    value: tuple[int, int, str]
    what: str
    """The method and the kind of its error."""
    chosen: int
    """The number of instances that the node knows as chosen."""
    skipped: bool
    """Whether the value is skipped, and the node waits for its restart."""
    succeeded: bool
    """Whether a node or a recorded checksum shows that the value was applied."""
    unsure: list[int]
    """The members that may have applied it: they are silent, have not reached it, or have restarted since it was chosen."""
