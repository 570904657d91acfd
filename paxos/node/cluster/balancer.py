"""Leader balancing: spreads the leaderships of the groups over the nodes, and moves them away from a slow node.

There is no coordinator. Each node hands over only groups that it leads itself. Only performance depends on this module,
because the engine keeps each leadership transfer safe. There are three reasons for a transfer:

- ``tick``, every second: another voter has a clearly better *score*, which is its round trip to a majority plus the time of its
  log write. See :mod:`paxos.node.cluster.leader_scores`.
- ``balance``, at most once a second: this node leads clearly more groups than another one. First the *busy* groups are spread,
  which are those with many writes. Then the other groups are moved to even out the totals.
- ``transfer_all``: this node is to hand over everything, for example before maintenance. Only this transfer may go to a node
  with a lower priority.

A node sees only the leaders of its own groups. So if groups have different voters, the nodes tell each other how many other
groups they lead. A node gives away at most half of a difference. So it never falls below the recipient, and the transfers
come to an end. A leader that an operator has *appointed* stays, unless its score has become much worse.
"""

import math
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from paxos.errors import ConfigError, NotAvailable, group_title
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupTable
from paxos.group.tasks.completion import Completion, nanoseconds
from paxos.group.tasks.messages import Appointed, LeadsElsewhere, SpareMe
from paxos.group.tasks.runner import Tasks
from paxos.logger import logger
from paxos.node.cluster.leader_scores import LeaderScores, Voters, beats
from paxos.status import Leader

#: The back-off in ns before groups are offered again to a node that took none of the last offer.
GIVE_AGAIN_NS: Final = 10 * 10**9
#: The largest number of groups that a node hands over at a time, because its view of the leaders may be out of date.
MOST_GROUPS: Final = 50
#: ``transfer_all`` offers a group to one node this many times, before it tries the next node.
MOST_ATTEMPTS: Final = 10
#: A group becomes busy with this many instances within PERIOD_NS. It stays busy as long as it keeps a quarter of that rate.
BUSY_INSTANCES: Final = 100
PERIOD_NS: Final = 10 * 10**9


class _Appointment(NamedTuple):
    """A leadership that an operator has given to this node."""

    version: int  # of the leadership; 0: there is no appointment
    score: float  # of this node, at that time


class _TransferAttempts(NamedTuple):
    """The attempts to hand one group over to a node with a better score."""

    made: int
    next_at: int


class _BalancingOffer(NamedTuple):
    """The last time that this node has offered groups to another node, to even out the counts."""

    led_before: int  # how many groups the other node led then
    at: int


_NO_APPOINTMENT: Final = _Appointment(0, 0.0)


class Balancer:
    """Spreads the ``groups`` of one node. Use it on the applying thread, except for ``appoint`` and ``transfer_all``."""

    def __init__(
        self,
        first: GroupRuntime,
        table: GroupTable,
        groups: Mapping[int, GroupRuntime],
        tasks: Tasks,
        scores: LeaderScores,
    ) -> None:
        self._engine = engine = first.engine
        self._tasks = tasks
        self._first = first
        self._table = table
        self._groups = groups
        self._scores = scores
        self._appointed: dict[int, _Appointment] = {}  # by group
        self._attempts: dict[int, _TransferAttempts] = {}  # by group
        # The possible recipients when the leaderships were last found well spread. None: `balance` must check again.
        self._balanced_for: object = None
        # By whether the offer was for busy groups, then by node.
        self._last_offers: dict[bool, dict[int, _BalancingOffer]] = {False: {}, True: {}}
        self._sent_counts: dict[int, LeadsElsewhere] = {}  # by node
        self._received_counts: dict[int, LeadsElsewhere] = {}  # by node
        self._busy: set[int] = set()  # the ids of the busy groups
        self._applied: dict[int, int] = {}  # by group: the last applied instance at the last measurement
        self._measure_at = 0
        first.peers.on(SpareMe, lambda node, message: first.busy_leaders.spare(node, engine.now()))
        first.peers.on(Appointed, self._on_appointment)
        first.peers.on(LeadsElsewhere, self._on_counts)

    def tick(self, active: bool) -> None:
        """Call this every second. ``active`` says whether a leadership may have changed."""
        if active:
            self._balanced_for = None
        if self._scores.measure():
            voter_sets = {row.voters for row in self._table.rows.values() if self._first.node_id in row.voters}
            if self._first.leads():
                voter_sets = voter_sets | {self._voters(0)}
            self._scores.compare(voter_sets, self._willing())
        self._transfer_to_better_nodes()

    def balance(self, _first: GroupRuntime) -> None:
        """Does one step of maintenance. Runs at most once a second."""
        now = self._engine.now()
        must_check = False
        if now >= self._measure_at:
            self._measure_at = now + PERIOD_NS
            busy_groups_changed = self._find_busy_groups()
            must_check = busy_groups_changed or bool(self._sent_counts or self._received_counts)
            self._sent_counts = {}  # send the counts again, because a message may have been lost
        recipients = self._willing()
        declining = self._scores.declining()
        if (recipients, declining) == self._balanced_for and not must_check:
            return
        self._balanced_for = recipients, declining
        rows, me = self._table.rows, self._first.node_id
        own = {id_: group for id_, group in self._groups.items() if id_ in rows and me in rows[id_].voters}
        voters_differ = len({row.voters for row in rows.values()}) > 1
        if voters_differ:
            self._send_counts({id_ for id_, group in own.items() if group.leads()}, recipients)
            counts = self._received_counts
            recipients = [
                node for node in recipients if node in counts and counts[node].priority >= self._scores.priority
            ]
        else:
            self._sent_counts = {}
            self._received_counts = {}
        if self._busy and self._transfer_surplus(own, recipients, busy=True):
            return
        self._transfer_surplus(own, recipients, busy=False)

    def _send_counts(self, led: set[int], nodes: list[int]) -> None:
        """Tells each node how many of the groups ``led`` it does not see, if that has changed."""
        busy = led & self._busy
        seen = Counter(node for id_ in led for node in self._voters(id_))
        seen_busy = Counter(node for id_ in busy for node in self._voters(id_))
        sent_before = self._sent_counts
        self._sent_counts = {}
        for node in nodes:
            counts = LeadsElsewhere(len(led) - seen[node], len(busy) - seen_busy[node], self._scores.priority)
            self._sent_counts[node] = counts
            if counts != sent_before.get(node):
                self._first.peers.send(node, counts)

    def _on_counts(self, node: int, message: LeadsElsewhere) -> None:
        if message != self._received_counts.get(node):
            self._received_counts[node] = message
            self._balanced_for = None

    def _voters(self, id_: int) -> Voters:
        row = self._table.rows.get(id_)
        return row.voters if row else self._groups[id_].members.now.voters

    def _transfer_to_better_nodes(self) -> None:
        """Hands over the groups for which other nodes have clearly better scores."""
        now, better = self._engine.now(), self._scores.better
        led = [id_ for id_ in self._groups if self._may_transfer(id_) and self._voters(id_) in better] if better else []
        self._attempts = {id_: self._attempts.get(id_, _TransferAttempts(0, now)) for id_ in led}
        due = [id_ for id_ in led if now >= self._attempts[id_].next_at]
        for id_ in due[:MOST_GROUPS]:
            group, voters = self._groups[id_], self._voters(id_)
            attempts = self._attempts[id_].made
            # Different groups, and repeated attempts, go to different nodes.
            score, to = better[voters][(id_ + attempts) % len(better[voters])]
            if not attempts:
                logger.info(
                    "offers the leadership of %s to node %d: this node needs %.0f ms to reach a majority and %.0f ms for a "
                    "log write, and that node needs %.0f ms in all", group_title(group.name),
                    to, *(1000 * seconds for seconds in (*self._scores.lost_with(voters), score)),
                )  # fmt: skip
            back_off_ns = 10**9 << min(attempts, 9)  # each attempt stalls writes
            self._attempts[id_] = _TransferAttempts(attempts + 1, now + back_off_ns)
            self._scores.rest(voters)
            group.engine.transfer(to, False)

    def appoint(self, group: GroupRuntime, leader: Leader | None, to: int) -> None:
        """Tells node ``to`` that an operator has chosen it as the successor of ``leader``. May be called on any thread."""
        if leader and to:
            self._first.peers.send(to, Appointed(group.id, leader.version + 1))

    def _on_appointment(self, node: int, message: Appointed) -> None:
        if message.group in self._groups:
            score = self._scores.present(self._voters(message.group))
            self._appointed[message.group] = _Appointment(message.version, score)

    def _may_transfer(self, id_: int) -> bool:
        """Whether this node leads a group and may hand it over. A leader chosen by an operator stays until its score worsens."""
        group = self._groups[id_]
        version, score = self._appointed.get(id_, _NO_APPOINTMENT)
        if version and group.leadership.now == Leader(group.node_id, version):
            voters = self._voters(id_)
            return voters in self._scores.better and beats(score, sum(self._scores.lost_with(voters)))
        return group.leads()

    def _find_busy_groups(self) -> bool:
        """Finds the busy groups. Returns whether they have changed."""
        applied_before, busy_before = self._applied, self._busy
        self._applied = {id_: group.applied for id_, group in self._groups.items() if id_}
        self._busy = set()
        for id_, applied in self._applied.items():
            threshold = BUSY_INSTANCES // 4 if id_ in busy_before else BUSY_INSTANCES
            if applied - applied_before.get(id_, applied) >= threshold:
                self._busy.add(id_)
        return self._busy != busy_before

    def _transfer_surplus(self, own: Mapping[int, GroupRuntime], willing: list[int], busy: bool) -> bool:
        """Hands some groups over to the voter that leads the fewest, if this node leads clearly more. Returns whether it did.

        With ``busy``, counts and moves only busy groups. Otherwise counts all groups, and moves only those that are not busy.
        """
        now, me = self._engine.now(), self._first.node_id
        counted = {id_: group for id_, group in own.items() if id_ in self._busy or not busy}
        led = Counter(leader.node_id for group in counted.values() if (leader := group.leadership.now) is not None)
        led.update({node: theirs.busy if busy else theirs.groups for node, theirs in self._received_counts.items()})
        movable = {id_: self._voters(id_) for id_ in counted if (id_ in self._busy) == busy and self._may_transfer(id_)}
        # Each pair is a node, and a set of voters whose groups that node would lead.
        recipients = {(node, voters) for voters in set(movable.values()) for node in voters} - self._scores.declining()
        # Some nodes take no groups, for example because of their priority. Others get the groups meanwhile.
        took_nothing = {
            node
            for node, offer in self._last_offers[busy].items()
            if led[node] <= offer.led_before and now < offer.at + GIVE_AGAIN_NS
        }
        if took_nothing:
            self._balanced_for = None  # check again, because their back-off will end
        candidates = sorted({node for node, _ in recipients if node in willing} - took_nothing)
        if not candidates:
            return False
        fewest = min(led[node] for node in candidates)
        emptiest = [node for node in candidates if led[node] == fewest]
        to = emptiest[
            me % len(emptiest) if self._received_counts else 0
        ]  # many givers must not all choose the same recipient
        surplus = (led[me] - led[to]) // 2
        # A small difference is not worth a change. With many nodes, it is measured by the groups of three of them.
        tolerated = min(len(counted), 3 * max(led.values(), default=0)) // 20
        if surplus <= tolerated:
            return False
        self._balanced_for = None
        self._last_offers[busy][to] = _BalancingOffer(led[to], now)
        shared = [id_ for id_, voters in movable.items() if (to, voters) in recipients]
        # The leaders of the recipient's other groups give at the same time, so this node gives only its part.
        own_part = math.ceil(surplus * len(shared) / len(movable))
        for id_ in shared[: min(own_part, MOST_GROUPS)]:
            own[id_].engine.transfer(to, False)
        return True

    def _willing(self) -> list[int]:
        """Returns the connected nodes that may get groups."""
        now, peers, spared = self._engine.now(), self._engine.node.peers(), self._first.busy_leaders.spared
        return [node for node, connected in peers.items() if connected and now >= spared.get(node, 0)]

    def transfer_all(self, completion: Completion, node_id: int, timeout: float) -> None:
        """Hands over all leaderships of this node; see :meth:`paxos.Admin.transfer_all`. May be called on any thread."""
        deadline = self._tasks.now() + nanoseconds(timeout)
        if self._first.closed:
            raise self._first.state.gone()
        others = [voter for voter in self._first.members.present().voters if voter != self._first.node_id]
        if type(node_id) is bool or not isinstance(node_id, int) or node_id not in (0, *others):
            raise ConfigError(f"node_id={node_id!r}: the leaderships can be handed over to the nodes {others}")
        for node in others:
            self._first.peers.send(node, SpareMe())
        if self._first.leads():
            self.appoint(self._first, self._first.leadership.now, node_id)
        self._tasks.start(self._transfer_all(node_id, deadline), completion)

    async def _transfer_all(self, to: int, deadline: int) -> None:
        attempts: Counter[GroupRuntime] = Counter()
        while led := [group for group in self._groups.values() if group.leads()]:
            if self._tasks.now() >= deadline:
                name = repr(led[-1].name) if led[-1].name else "the first one"
                raise NotAvailable(f"no other voter has taken over {len(led)} groups in time, such as {name}")
            wanted = [to] if to else self._willing()
            # Fewest attempts first, so that groups that no node takes over do not starve the others.
            for group in sorted(led, key=attempts.__getitem__)[:MOST_GROUPS]:
                nodes = [node for node in wanted if node in group.members.now.voters] or [0]
                group.engine.transfer(nodes[attempts[group] // MOST_ATTEMPTS % len(nodes)], True)
                attempts[group] += 1
            await self._tasks.sleep(self._first.peers.stretch(0.05, 2 / MOST_ATTEMPTS))
