"""Bare cores with a disk and a network in memory. Each public method of the cluster is one move of a schedule.

Nodes have the ids 1 to 9. A set of nodes is a text of digits, such as "134". Not thread-safe.
"""

FRAMES: dict[str, int]
"""The names by which moves refer to types of frames."""

class Node:
    """What the search sees of one node."""

    id: int
    slow: bool
    """Whether its records wait for the move ``sync``."""
    checkpoint: int
    """The instances below this one are in its newest checkpoint."""
    superseded: bool
    """Whether it runs on, although a newer incarnation of its node has started."""
    leads: bool
    stands: bool
    established: bool
    extending: bool
    """Whether it leads, and asks new voters for their promises."""
    taking_over: bool
    """Whether it leads, and its take-over is not chosen yet."""
    votes: bool
    asleep: bool
    leader: int
    ballot: tuple[int, int]
    promised: tuple[int, int]
    chosen: int
    open: int
    """The number of instances that it has proposed as leader, and does not know to be chosen."""
    takes_over_far: bool
    """Whether it leads, and its take-over lies more than alpha instances ahead."""
    gave_up_lease: bool
    """Whether it leads, and has asked another node to take over."""
    open_votes: list[tuple[int, bool, tuple[int, int]]]
    """The open instances for which it has accepted a value, whether that value is a change, and the ballot."""
    version: int
    changing: bool
    """Whether it knows a change of the voters that is not in force yet."""
    voters: str
    """The voters of its next instance."""
    newest_voters: str
    members: str
    has_leases: bool
    shares_leases: bool
    awaits_holders: bool
    """Whether it leads, and its next instance has the votes of a quorum, but not of all voters that may have a share."""
    paused: bool
    bound_until: int
    """When its newest grant of a lease ends, in ns of its own clock."""
    reading: bool
    requests: int
    """The number of requests that it could answer with the move ``propose_write_set``."""
    proposals: int
    """The number of its writes and requests since its start."""
    reads: int
    """The number of its reads since its start."""
    queues: bool
    """Whether it leads, and has a chunk that waits for an instance."""
    unsynced_records: int
    forwarded_to: tuple[int, int] | None
    """The ballot to which it has forwarded its oldest open chunk."""
    admitted_since_forward: bool
    """Whether a change has admitted it after it has forwarded that chunk."""
    def knows(self, other: Node) -> bool:
        """Whether its membership has this incarnation of another node."""

    def admitted_above(self, other: Node) -> bool:
        """Whether its membership has admitted another node by a change that this other node does not know."""

class BareCluster:
    """All nodes are members of the first group, and those outside ``voters`` observe.

    A ``named`` group has only its voters at first, and may sleep. ``far`` gives the links a round trip. With ``small_queue``, one
    chunk fills the queue of a leader. The ``slow_clocks`` are as slow as rule 21 allows, and all others as fast.
    """

    nodes: list[Node]
    """The present incarnation of each node. Moves and frames reach only these."""
    absent: list[Node]
    """The other incarnations that run, at most one for each node. Their clocks go on, and their leases count."""
    steps: int
    violation: str | None
    """The first broken rule. After it, no frame arrives."""
    chosen: int
    """The number of instances that any node knows to be chosen."""
    def __init__(
        self,
        *,
        nodes: int = 3,
        voters: str = "123",
        alpha: int = 2,
        window: int = 8,
        named: bool = False,
        far: bool = False,
        small_queue: bool = False,
        slow_clocks: str = "",
    ) -> None: ...
    def holds_lease(self, n: Node) -> bool: ...
    def holds_share(self, n: Node) -> bool: ...
    def is_bound(self, n: Node) -> bool:
        """Whether a lease that this node has granted may still last."""

    def is_deposed(self, n: Node) -> bool:
        """Whether higher promises leave a leader no quorum for its next instance."""

    def has_lost(self, n: Node, instance: int) -> bool:
        """Whether the node has voted for another value than the chosen one, and does not know it yet."""

    def recent_states(self) -> int:
        """A mask of the rare states that were reached since the last call."""

    def talk(
        self,
        nodes: str,
        *,
        frames: int = ...,
        instances: int = ...,
        lose: str = "",
        shield: bool = False,
        portion: int = ...,
        skip: int = 0,
        twice: bool = False,
        backwards: bool = False,
    ) -> None:
        """Delivers the frames among some nodes, the oldest first, until they are quiet. All other frames stay in flight.

        The talk ends early after so many ``frames``, or when the first node has learned so many ``instances``. The types in
        ``lose``, such as "accept,learn", are lost. So is the frame with the number ``skip``. With ``shield``, so is each frame
        that would depose a leader. With ``twice``, each frame arrives twice. A node that is asked for chosen values sends at
        most ``portion``. With ``backwards``, the newest frame always arrives first.
        """

    def drop(self) -> None:
        """Loses all frames in flight."""

    def repeat(self, node: int, frame: str, *, age: int = 0) -> None:
        """Delivers all frames of this type that were ever sent to the node. ``age=1`` takes only the newest, and so on."""

    def connect(self, node: int, peers: str, *, lost: bool = False) -> None:
        """Tells a node that its connections to some peers are new, or ``lost``. It then repeats what they may have missed."""

    def swap(self, node: int) -> None:
        """If two incarnations of the node run, the absent one becomes the present one."""

    def fetch(self, node: int, source: int, *, instances: int = ...) -> None:
        """The node gets chosen values from another one, as if it had asked."""

    def wait(self, ms: int) -> None:
        """Time passes. No timer fires."""

    def outwait(self, node: int) -> None:
        """Time passes, exactly until the lease ends that the node has granted."""

    def near_end(self, node: int) -> None:
        """Time passes, until the node's share of the lease has only a moment left."""

    def pause(self, node: int) -> None:
        """The node reads its clock, and uses this reading for all steps until ``resume``, like a thread that was paused."""

    def resume(self, node: int) -> None: ...
    def tick(self, node: int) -> None:
        """The timers of the node fire, if they are due."""

    def stand(self, node: int, *, above: int = 0) -> None:
        """The node stands for election. All others agree, because safety must not depend on their consent.

        Its ballot has the lowest round that is ``above`` this one and above its promise, whatever it has heard of.
        """

    def write(self, node: int, *, timeout_ms: int = ...) -> None: ...
    def request(self, node: int, *, timeout_ms: int = ...) -> None:
        """A call of a typed class, which needs the move ``propose_write_set`` at a leader."""

    def propose_write_set(self, node: int, *, skip: int = 0) -> None:
        """The node answers the requests that it has got, except the oldest ``skip``."""

    def read(self, node: int) -> None: ...
    def change(self, node: int, voters: str, *, observers: str = "", learners: str = "") -> None:
        """Asks a leader for these members, each other node with its newest incarnation. All others are removed."""

    def join(self, node: int, leader: int) -> None:
        """The newest incarnation of a node asks a leader for the place of the old one."""

    def tell(self, node: int, source: int) -> None:
        """The node gets the membership of another one."""

    def transfer(self, node: int, to: int) -> None: ...
    def resign(self, node: int) -> None: ...
    def lease(self, node: int, ms: int, *, shared: bool = False) -> None:
        """Asks a leader for another length of leases, which the voters may share."""

    def stall(self, node: int) -> None:
        """From now on, the records of the node wait for the move ``sync``."""

    def sync(self, node: int, *, records: int = 0) -> None:
        """Makes so many records durable. Without a number, the stall ends."""

    def seal(self, node: int) -> None:
        """The node logs its watermark."""

    def crash(self, node: int, *, keep: int = 0, boot_ms: int = 0) -> None:
        """The node restarts from its durable records, and ``keep`` more. Its log has lost all that a checkpoint replaces.

        Its machine needs ``boot_ms`` for a restart. Then its clock shows the same times as before the crash.
        """

    def wipe(self, node: int, *, runs_on: bool = False) -> None:
        """The node starts as a new incarnation, on an empty disk.

        With ``runs_on``, the incarnation before it runs on elsewhere if the log names it: see ``swap``. All older ones end.
        """

    def checkpoint(self, node: int, *, hold: int = 0) -> None:
        """The node makes a checkpoint, and gives up its log but for the last ``hold`` instances."""

    def install(self, node: int, source: int) -> None:
        """The node installs the newest checkpoint of another one."""
