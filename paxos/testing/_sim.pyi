"""The simulated world and its nodes. All times are in ns. ``index`` is the id of a node minus 1.

All calls must come from one thread. ``close()`` frees the world.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import final

from paxos.native.engine._node_engine import NodeEngine
from paxos.testing._simdisk import SimDataDir

__test__: dict[str, str]
FRAME_NAMES: dict[int, str]
TROUBLES: tuple[tuple[str, int], ...]

class Violation(AssertionError):
    """A node has broken a rule that must always hold."""

@final
class World:
    """Simulated time, network and disks. All events depend only on ``seed`` and on the calls to this object."""

    on_python: Callable[[int], None] | None
    on_ended: Callable[[int], None] | None
    configured: list[int]
    """The list of node ids that each starting node gets. The node's own id is always added."""
    def __new__(cls, nodes: int, seed: int, first: int | None = None) -> World:
        """The nodes 1 to ``first`` bootstrap the cluster. If ``first`` is None, all nodes bootstrap the cluster."""
    def close(self) -> None:
        """Ends all processes, and frees their memory and their disks."""
    @property
    def now(self) -> int:
        """The simulated time. It begins at 1,000 s."""
    def call_at(self, at: int, call: Callable[[], None]) -> None:
        """Calls ``call`` at the simulated time ``at``."""
    def run(self, until: int, stop: Callable[[], bool] | None = None) -> bool:
        """Runs the simulation up to the time ``until``, or until ``stop`` returns true.

        ``stop`` is called after each event that runs Python code. Returns whether ``stop`` ended the run. Raises
        :class:`Violation` as soon as the checker finds a broken rule.
        """
    def crash(self, index: int, *, power: bool = False, within: int = -1) -> None:
        """Ends the process of a node.

        If ``within`` is negative, the process ends at once. Otherwise, the process can still change its disk ``within``
        times, and ends during the next change. With ``power``, the node also loses power, so unsynced data may be lost
        completely or in part. Without ``power``, the page cache survives.
        """
    def votes(self, index: int) -> bool:
        """Whether a node runs and may vote now: it is a voter, and knows all instances before its first vote."""
    def incarnation(self, index: int) -> tuple[int, int]:
        """The incarnation that the node had at its last start: (high half, low half)."""
    def end(self, index: int) -> tuple[str | None, tuple[str, ...]]:
        """How the last process of a node has ended.

        Returns the reason for which the process has ended itself (None: it did not), and the kinds of faults that its
        disk calls have met.
        """
    def run_number(self, index: int) -> int: ...
    def pause(self, index: int, duration: int) -> None:
        """Stops the whole process for ``duration`` ns, like SIGSTOP."""
    def pause_python(self, index: int, paused: bool) -> None:
        """Stops or continues only the Python side of a node, as if a thread held the GIL."""
    def take_time(self, index: int, duration: int) -> None:
        """Lets the Python code that a node runs now take ``duration`` ns.

        That code sees the later time at once. The engine and the other nodes keep running. The Python side gets no
        further turn, and its proposals do not leave, until they have reached that time.
        """
    def must_wait(self, index: int) -> bool:
        """Whether the Python side of a node is paused or busy. If so, ``on_python`` is called when it can go on."""
    def stand(self, index: int, group: int = 0) -> None:
        """Makes a node stand for election in one group now.

        The simulator sends the node a forged agreement of all other nodes, because safety must not depend on their real
        agreement.
        """
    def clock(self, index: int, *, ppm: int | None = None, jump: int = 0) -> None:
        """Changes the clock of a node.

        ``ppm`` says by how many millionths the clock runs too fast. ``jump`` is the time by which the clock jumps
        ahead, as it does when a computer wakes up from suspend.
        """
    def disk(
        self,
        index: int,
        *,
        low: int | None = None,
        high: int | None = None,
        hang: int | None = None,
        fails: bool | None = None,
        full: bool | None = None,
        free_bytes: int = 0,
        direct: bool | None = None,
        read_fails: bool | None = None,
        directory_fails: bool | None = None,
    ) -> None:
        """Sets properties and faults of a node's disk.

        ``low``, ``high``: the shortest and the longest duration of a log write.
        ``hang``: for this long from now on, no log write ends.
        ``fails``, ``read_fails``, ``directory_fails``: the next sync of a file, the next read, or the next sync of the
        directory fails.
        ``full``: the disk has space for only ``free_bytes`` more.
        ``direct``: whether the disk supports O_DIRECT. A node tests this only when it opens its log.
        """  # fmt: skip
    def flip(self, index: int, within: int = 0) -> tuple[int, int] | None:
        """Flips one random bit in the durable part of a running node's log.

        The newest write stays intact, because a restarted node removes a corrupt newest write without noticing a
        loss. ``within`` is the number of the segment; 0 selects a random segment. Returns (segment, offset), or None if
        no bit can be flipped yet.
        """
    def spare(self, index: int) -> None:
        """Makes the node create a spare log segment if it needs one."""
    def network(
        self,
        *,
        delay: tuple[int, int] | None = None,
        loss: float | None = None,
        duplicate: float | None = None,
        corrupt: float | None = None,
        late: tuple[float, int] | None = None,
    ) -> None:
        """Sets the (shortest, longest) delay of frames, and the shares of lost, duplicated and corrupted frames.

        ``late`` is (share, time). This share of frames takes up to ``time`` longer, so later frames can overtake them.
        """  # fmt: skip
    def link(self, source: int, target: int, delay: int, rate: int, loss: float) -> None:
        """Sets one direction of a link. A world with links needs all of them before its first node starts."""
    def carried(self, source: int, target: int) -> int:
        """The bytes that one direction of a link has taken so far. 0 in a world without links."""
    def picky(self, shares: Mapping[int, float]) -> None:
        """Sets the share of lost frames for each type of frame.

        The keys of ``shares`` are numbers from FRAME_NAMES. Types that are missing in ``shares`` lose no frames.
        """
    def sleepy(self, share: float, longest: int) -> None:
        """Delays a ``share`` of all rounds by up to ``longest``, so that a node handles more frames in one round."""
    def reset(self, source: int, target: int) -> None:
        """Breaks the connection from ``source`` to ``target``. ``source`` then connects again."""
    def disable_checker(self) -> None:
        """Makes the checker ignore broken rules from now on, for scenarios that break the rules on purpose."""
    def wipe(self, index: int) -> None:
        """Gives an empty disk to a node that does not run."""
    def snapshot(self, index: int) -> tuple[int, list[tuple[str, bytes]], tuple[int, ...]]:
        """Copies the disk of a running node.

        Returns (position up to which its log is durable, files, what the checker knows about the log).
        """
    def restore(self, index: int, snapshot: tuple[int, list[tuple[str, bytes]], tuple[int, ...]]) -> None:
        """Replaces the disk of a node that does not run by a snapshot."""
    def known_position(self, index: int, members: Collection[int]) -> int:
        """The highest log position of a node that some members know. Only members that the node could reach now count."""
    def folder(self, index: int) -> SimDataDir:
        """The data directory of a node that does not run."""
    def addresses(self, index: int, wrong: Mapping[int, int] | None = None, *, members: bool = True) -> None:
        """Gives a node the right addresses of all members, except for ``wrong``.

        ``wrong`` has the index of another machine by node id. These are the addresses in ``cluster=``. The membership
        still has the right ones, and the node tries both. With ``members=False``, the node has only the wrong ones.
        """
    def release(self, index: int, *, newer: bool, only: bool) -> None:
        """Sets the release of a node. A ``newer`` one also speaks the next version of the protocol, or ``only`` that."""
    def cut(self, source: int, target: int) -> None:
        """Drops all frames from ``source`` to ``target`` from now on."""
    def heal(self) -> None: ...
    def cuts(self) -> int: ...
    def acknowledged(self, instance: int, group: int = 0) -> None:
        """Tells the checker that a client has got the result of a value in this instance.

        The checker checks that a majority durably holds the value of the instance.
        """
    @property
    def chosen(self) -> int:
        """The number of instances that at least one node knows to be chosen."""
    @property
    def ballots(self) -> int:
        """The number of ballots with which nodes have stood for election."""
    @property
    def hash(self) -> int:
        """A hash of all events in their order. Two equal runs have the same hash."""
    def counts(self) -> dict[str, int]: ...
    def record(self) -> None:
        """Starts recording the timeline."""
    def timeline(self) -> Sequence[tuple[int, int, int, int, int, int, int]]:
        """The recorded entries: (begin, end, kind, node, other node, a, b). _world.pxd explains them."""

@final
class SimEngine(NodeEngine):
    """The process of a simulated node. It has the same methods as the engine of a real node.

    The constructor recovers the log. It raises the same errors as the engine. It also raises OSError or StorageError if
    the simulated process ends during recovery.
    """

    def __init__(
        self,
        world: World,
        index: int,
        *,
        batch_bytes: int = ...,
        max_value: int = ...,
        segment_size: int = ...,
        log_budget: int = ...,
        quarantine: bool = ...,
        auto_init: bool = ...,
        **options: int,
    ) -> None: ...
    def start(self, applied: int) -> int: ...
    def stop(self) -> None:
        """Asks the node to stop properly. The node stops in its next round."""
    def leave(self) -> None: ...
    def free_at(self) -> int:
        """The time of the world at which the Python side ends its slow work, or the present time."""
