"""Finds out whether this node is badly suited to lead. The balancer acts on the result.

The score of a node is its round trip to the nearest majority of a set of voters, plus the time of its log write. Each node scores
only itself, and tells the others for which voter sets it declines to lead. So no node gets a group that it would hand back.

Lower scores are better. Every few seconds, the node compares itself with the other voters. After ``LOST_ROUNDS`` lost comparisons
in a row, ``better`` names the nodes to hand over to. A *rest* follows: for that time, the node declines to lead these groups.
"""

import math
from collections import deque
from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.messages import AskDelays, Delays

type Voters = tuple[int, ...]

#: A score beats another one if it is lower by this factor, and by this many seconds.
BETTER_FACTOR, MARGIN_SECONDS = 2, 0.01
#: Seconds between two comparisons, and the number of comparisons in a row that a node must lose before it hands over.
ROUND_SECONDS, LOST_ROUNDS = 5, 4
#: ns for which a node declines to lead after it has handed over. It may have been slow only because it was the leader.
REST_NS: Final = 600 * 10**9
#: A rise in round-trip time is ignored while more than this many bytes are queued: any other leader would fill its links, too.
FULL_QUEUE_BYTES: Final = 8192


def beats(score: float, other: float) -> bool:
    return other > max(BETTER_FACTOR * score, score + MARGIN_SECONDS)


def _distance(delays: Delays, voters: Voters) -> float:
    """Returns the round trip from a voter to its nearest majority. It is infinite if too few links are measured."""
    return sorted([0.0, *(delays.round_trips.get(node, math.inf) for node in voters)])[len(voters) // 2]


class LeaderScores:
    """Compares this node with the other nodes of its ``priority``. Use it on the applying thread."""

    def __init__(self, first: GroupRuntime, priority: int) -> None:
        self._engine = first.engine.node
        self._node_id = first.node_id
        self._peers = first.peers
        self.priority = priority
        self._compare_at = 0
        self._trips: dict[int, float] = {}  # by connected node, in seconds
        self._written = 0, 0.0  # the number and the seconds of all log writes
        self._writes: deque[float] = deque(maxlen=ROUND_SECONDS)  # the mean of each second; infinite without writes
        self._received: dict[int, tuple[int, Delays]] = {}  # by node: the time of arrival, and its newest message
        self._losses: dict[Voters, list[Delays]] = {}  # this node's delays in the last lost comparisons
        self._rests: dict[Voters, tuple[int, int]] = {}  # the end and the length of the last rest
        #: By voter set whose groups this node should hand over: the scores and ids of the better nodes, best first.
        self.better: dict[Voters, list[tuple[float, int]]] = {}
        first.peers.on(AskDelays, self._receive)
        first.peers.on(Delays, self._receive)

    def measure(self) -> bool:
        """Call this every second. Returns whether it is time for ``compare``."""
        buckets, seconds = self._engine.histograms()[0]  # of log writes; the last bucket has their total count
        count = buckets[-1][1] - self._written[0]
        self._writes.append(max(seconds - self._written[1], 0.0) / count if count else math.inf)
        self._written = buckets[-1][1], seconds
        self._measure_links()
        return self._engine.now() >= self._compare_at

    def _measure_links(self) -> None:
        before, self._trips = self._trips, {}
        for node, link in self._engine.links().items():
            if link.connected and (trip := link.round_trip / 1e9):
                self._trips[node] = min(trip, before.get(node, trip)) if link.queued > FULL_QUEUE_BYTES else trip

    def compare(self, pools: Collection[Voters], willing: Collection[int]) -> None:
        """Compares this node with the ``willing`` nodes among each set of voters in ``pools``, and asks for their next delays."""
        now, own = self._engine.now(), self._own()
        self._compare_at = now + ROUND_SECONDS * 10**9
        self._received = {
            node: entry for node, entry in self._received.items() if now - entry[0] < 3 * ROUND_SECONDS * 10**9
        }
        # A score below MARGIN_SECONDS cannot be beaten, so nodes in a LAN exchange no messages.
        doubtful = [
            voters for voters in pools if MARGIN_SECONDS < _distance(own, voters) + (own.log_write or 0) < math.inf
        ]
        lost = {voters: better for voters in doubtful if (better := self._better(own, voters, willing))}
        self._losses = {voters: [*self._losses.get(voters, ()), own][-LOST_ROUNDS:] for voters in lost}
        self.better = {voters: better for voters, better in lost.items() if len(self._losses[voters]) == LOST_ROUNDS}
        question = self._own(AskDelays)
        for node in sorted(set().union(*doubtful, *question.declines).intersection(own.round_trips)):
            at, last = self._received.get(node, (0, None))
            if not isinstance(last, AskDelays) or now - at >= ROUND_SECONDS * 10**9:  # one exchange informs both nodes
                self._peers.send(node, question)

    def _better(self, own: Delays, voters: Voters, willing: Collection[int]) -> list[tuple[float, int]]:
        # A leader's probes queue behind its values and wait for log writes. So use the peer's measurement if it is lower.
        theirs = {node: other.round_trips.get(self._node_id, math.inf) for node, (_, other) in self._received.items()}
        own = replace(
            own, round_trips={node: min(trip, theirs.get(node, trip)) for node, trip in own.round_trips.items()}
        )
        found = []
        for node, (_, other) in self._received.items():
            if node in voters and node in willing and other.priority == own.priority and voters not in other.declines:
                mine, its = _distance(own, voters), _distance(other, voters)
                if own.log_write is not None and other.log_write is not None:  # an idle disk may be fast or slow
                    mine, its = mine + own.log_write, its + other.log_write
                if beats(its, mine):
                    found.append((its, node))
        return sorted(found)

    def present(self, voters: Voters) -> float:
        """Returns the current score of this node in seconds. Includes the time of a log write even if the disk is idle."""
        self._measure_links()  # this node may just have started
        return _distance(self._own(), voters) + self._engine.log_write() / 1e9

    def lost_with(self, voters: Voters) -> tuple[float, float]:
        """Returns this node's round trip and log write time, from the best of the comparisons that it has recently lost."""
        return min([(_distance(own, voters), own.log_write or 0.0) for own in self._losses[voters]], key=sum)

    def declining(self) -> set[tuple[int, Voters]]:
        """Returns pairs (node, voters): that node does not want to lead the groups with these voters."""
        return {(node, voters) for node, (_, delays) in self._received.items() for voters in delays.declines}

    def rest(self, voters: Voters) -> None:
        """Declines to lead for a while. Call this at a hand-over to a better node. A rest soon after another is twice as long."""
        now = self._engine.now()
        end, length = self._rests.get(voters, (now, 0))
        if now >= end:
            length = 2 * length if now < end + length else REST_NS
            self._rests[voters] = now + length, length

    def _own(self, message_type: type[Delays] = Delays) -> Delays:
        now = self._engine.now()
        # Use only the best second, because a burst or a busy processor does not make a disk slow.
        write = min(self._writes, default=math.inf)
        declines = {*self._losses, *(voters for voters, (end, _) in self._rests.items() if now < end)}
        return message_type(self.priority, self._trips, write if write < math.inf else None, sorted(declines))

    def _receive(self, node: int, delays: Delays) -> None:
        self._received[node] = self._engine.now(), delays
        if isinstance(delays, AskDelays):
            self._peers.send(node, self._own())
