"""Spreads the leaderships of the groups over the nodes, and moves them away from a node with high latency or a slow disk.

Each node hands over only groups that it leads itself, and never to a node with a lower priority. First the busy groups are
spread. Then the other groups are moved to even out the totals. A node sees only the leaders of its own groups. So if groups have
different voters, the nodes tell each other how many other groups they lead.

A node gives away at most half of a difference. So it never falls below the taker, and the hand-overs come to an end.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Final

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
        # By group: the version of the leadership that an operator has given to this node, and the score at that time.
        self._appointed: dict[int, tuple[int, float]] = {}
        self._offers: dict[int, tuple[int, int]] = {}  # by group: hand-over attempts so far, and the time of the next
        self._balanced_for: object = None  # the candidates when the leaderships were last found well spread
        # By busy, then by node: how many such groups the node led when it was offered more, and the time of the offer.
        self._given: dict[bool, dict[int, tuple[int, int]]] = {False: {}, True: {}}
        self._told: dict[int, LeadsElsewhere] = {}  # by node
        self._received: dict[int, LeadsElsewhere] = {}
        self._busy: set[int] = set()
        self._applied: dict[int, int] = {}
        self._measure_at = 0
        first.peers.on(SpareMe, lambda node, message: first.busy_leaders.spare(node, engine.now()))
        first.peers.on(Appointed, self._note_appointment)
        first.peers.on(LeadsElsewhere, self._note_counts)

    def note_second(self, active: bool) -> None:
        """Call this every second. ``active`` says whether a leadership may have changed."""
        if active:
            self._balanced_for = None
        if self._scores.measure():
            sets = {row.voters for row in self._table.rows.values() if self._first.node_id in row.voters}
            self._scores.compare(sets | {self._voters(0)} if self._first.leads() else sets, self._willing())
        self._leave()

    def balance(self, _first: GroupRuntime) -> None:
        """Does one step of maintenance. Runs at most once a second."""
        now, active = self._engine.now(), False
        if now >= self._measure_at:
            self._measure_at = now + PERIOD_NS
            active = self._measure() or bool(self._told or self._received)
            self._told = {}  # a message may have been lost
        up, declining = self._willing(), self._scores.declining()
        if (up, declining) != self._balanced_for or active:
            self._balanced_for = up, declining
            rows, me = self._table.rows, self._first.node_id
            own = {id_: group for id_, group in self._groups.items() if id_ in rows and me in rows[id_].voters}
            if len({row.voters for row in rows.values()}) > 1:
                self._tell_counts({id_ for id_, group in own.items() if group.leads()}, up)
                up = [
                    node
                    for node in up
                    if node in self._received and self._received[node].priority >= self._scores.priority
                ]
            else:
                self._told, self._received = {}, {}
            if not (self._busy and self._give(own, up, busy=True)):
                self._give(own, up, busy=False)

    def _tell_counts(self, led: set[int], nodes: list[int]) -> None:
        """Tells each node how many of the groups ``led`` it does not see, if that has changed."""
        busy, before, self._told = led & self._busy, self._told, {}
        seen, seen_busy = (Counter(node for id_ in ids for node in self._voters(id_)) for ids in (led, busy))
        for node in nodes:
            self._told[node] = LeadsElsewhere(len(led) - seen[node], len(busy) - seen_busy[node], self._scores.priority)
            if self._told[node] != before.get(node):
                self._first.peers.send(node, self._told[node])

    def _note_counts(self, node: int, message: LeadsElsewhere) -> None:
        if message != self._received.get(node):
            self._received[node], self._balanced_for = message, None

    def _voters(self, id_: int) -> Voters:
        row = self._table.rows.get(id_)
        return row.voters if row else self._groups[id_].members.now.voters

    def _leave(self) -> None:
        """Hands over the groups for which other nodes have clearly better scores."""
        now, better = self._engine.now(), self._scores.better
        led = [id_ for id_ in self._groups if self._may_give(id_) and self._voters(id_) in better] if better else []
        self._offers = {id_: self._offers.get(id_, (0, now)) for id_ in led}
        for id_ in [id_ for id_ in led if now >= self._offers[id_][1]][:MOST_GROUPS]:
            group, voters, offers = self._groups[id_], self._voters(id_), self._offers[id_][0]
            score, to = better[voters][(id_ + offers) % len(better[voters])]
            if not offers:
                logger.info(
                    "offers the leadership of %s to node %d: this node needs %.0f ms to reach a majority and %.0f ms for a "
                    "log write, and that node needs %.0f ms in all", group_title(group.name),
                    to, *(1000 * seconds for seconds in (*self._scores.lost_with(voters), score)),
                )  # fmt: skip
            self._offers[id_] = offers + 1, now + (10**9 << min(offers, 9))  # back off: each attempt stalls writes
            self._scores.rest(voters)
            group.engine.transfer(to, False)

    def appoint(self, group: GroupRuntime, leader: Leader | None, to: int) -> None:
        """Tells node ``to`` that an operator has chosen it as the successor of ``leader``. May be called on any thread."""
        if leader and to:
            self._first.peers.send(to, Appointed(group.id, leader.version + 1))

    def _note_appointment(self, node: int, message: Appointed) -> None:
        if message.group in self._groups:
            self._appointed[message.group] = message.version, self._scores.present(self._voters(message.group))

    def _may_give(self, id_: int) -> bool:
        """Whether this node leads a group and may hand it over. A leader chosen by an operator stays until its score worsens."""
        group, (version, score) = self._groups[id_], self._appointed.get(id_, (0, 0.0))
        if version and group.leadership.now == Leader(group.node_id, version):
            voters = self._voters(id_)
            return voters in self._scores.better and beats(score, sum(self._scores.lost_with(voters)))
        return group.leads()

    def _measure(self) -> bool:
        """Finds the busy groups. Returns whether they have changed."""
        before, self._applied = self._applied, {id_: group.applied for id_, group in self._groups.items() if id_}
        was, self._busy = self._busy, set()
        for id_, applied in self._applied.items():
            if applied - before.get(id_, applied) >= (BUSY_INSTANCES // 4 if id_ in was else BUSY_INSTANCES):
                self._busy.add(id_)
        return self._busy != was

    def _give(self, own: Mapping[int, GroupRuntime], up: list[int], busy: bool) -> bool:
        """Hands some groups over to the voter that leads the fewest, if this node leads clearly more. Returns whether it did."""
        now, me = self._engine.now(), self._first.node_id
        counted = {id_: group for id_, group in own.items() if id_ in self._busy or not busy}
        led = Counter(leader.node_id for group in counted.values() if (leader := group.leadership.now) is not None)
        led.update({node: theirs.busy if busy else theirs.groups for node, theirs in self._received.items()})
        mine = {id_: self._voters(id_) for id_ in counted if (id_ in self._busy) == busy and self._may_give(id_)}
        takers = {(node, voters) for voters in set(mine.values()) for node in voters} - self._scores.declining()
        # Some nodes take no groups, for example because of their priority. Others get the groups meanwhile.
        vain = {node for node, (had, at) in self._given[busy].items() if led[node] <= had and now < at + GIVE_AGAIN_NS}
        nodes = sorted({node for node, _ in takers if node in up} - vain)
        fewest = [node for node in nodes if led[node] == min(led[each] for each in nodes)] or [me]
        to = fewest[me % len(fewest) if self._received else 0]  # many givers must not all choose the same taker
        surplus = (led[me] - led[to]) // 2
        # A small difference is not worth a change. With many nodes, it is measured by the groups of three of them.
        gives = surplus > min(len(counted), 3 * max(led.values(), default=0)) // 20
        if gives or vain:
            self._balanced_for = None
        if gives:
            self._given[busy][to] = led[to], now
            shared = [id_ for id_, voters in mine.items() if (to, voters) in takers]
            # The leaders of the taker's other groups give at the same time, so this node gives only its part.
            for id_ in shared[: min(math.ceil(surplus * len(shared) / len(mine)), MOST_GROUPS)]:
                own[id_].engine.transfer(to, False)
        return gives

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
