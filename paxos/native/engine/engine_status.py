"""The state of a group and of its node, as the engine reports it to Python."""

from msgspec import Struct


class Recovered(Struct, frozen=True):
    """The state of a group in the log, at the moment when the node was opened."""

    bootstrapped: bool
    cluster_token: str
    #: The first instance in the log.
    first_instance: int
    #: The chosen watermark.
    chosen: int


class EngineLink(Struct, frozen=True, kw_only=True):
    """A node's measurements of its link to another node."""

    connected: bool
    #: In ns, without the time in queues. 0: not measured yet.
    round_trip: int
    #: The bytes of data that are queued for the peer or in flight.
    queued: int
    #: The bytes of long messages and fetched values from the peer so far. Includes partly received messages.
    bulk_received: int
    #: True if the peer last reported that it has more bulk data queued for this node.
    bulk_arriving: bool
    #: The duration of a log write on the peer, in ns.
    log_write: int


class EngineStatus(Struct, frozen=True, kw_only=True):
    """The state of a group and its node at one moment. See :class:`paxos.NodeStatus` for the fields that both classes share.

    All counters start at 0 when the node starts, except ``commits``: the number of values chosen since instance 0.
    """

    # -- the group
    group: int
    role: str
    leader_id: int
    leader_round: int
    #: True after the leader has taken over.
    established: bool
    chosen: int
    #: The highest chosen watermark that any member has reported.
    reported_chosen: int
    chain: int
    #: The next instance that the engine queues for Python.
    delivered: int
    first_instance: int
    #: True while this incarnation of the node is not a member.
    outsider: bool
    votes: bool
    #: True if this node was a member, but was removed or replaced by another incarnation.
    replaced: bool
    membership_version: int
    #: The id of the leader according to the log, and the version of the leadership.
    leadership: tuple[int, int]
    lease_ns: int
    commits: int
    #: The number of frames that the replica has refused.
    core_refused: int
    read_rounds: int
    rounds: int
    proposed_values: int
    elections: int
    pending_chunks: int
    pending_bytes: int

    # -- the node
    node_id: int
    restart_count: int
    incarnation: str
    cluster_token: str
    bootstrapped: bool
    peers: dict[int, bool]
    frames_sent: int
    frames_received: int
    bytes_sent: int
    bytes_received: int
    frames_dropped: int
    frames_refused: dict[str, int]

    # -- the log of the node
    log_segments: int
    #: The size of the segments in use, in bytes.
    log_size: int
    disk_full: bool
    log_mode: str
    log_writes: int
    log_bytes: int
    log_records: int
    log_ns: int
    #: The path to which this run of the node has moved a corrupt log, and the reason. None: the log was not moved.
    quarantined: str | None
    corruption: str | None
