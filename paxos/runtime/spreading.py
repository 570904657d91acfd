"""Spreads the masterships of the groups over the nodes.

Each node hands over only groups that it leads itself, and never to a node with a lower priority. First the busy groups are
spread. Then the others even out the number of all groups.

The only message is the byte SPARE_ME: its sender has handed over all its groups, and wants none for a while.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from paxos.errors import ConfigError, NotAvailable, PaxosError
from paxos.runtime.completion import Completion, complete, complete_with, nanoseconds

if TYPE_CHECKING:
    from paxos.engine._node_base import NodeBase
    from paxos.runtime.group import Group
    from paxos.runtime.group_table import GroupTable

__all__ = ["Spreading"]

SPARE_ME: Final = 68
#: ns for which a node gets no groups after it has handed over all its own.
SPARED: Final = 60 * 10**9
#: ns until a node that has taken over none of the groups offered to it may get groups again.
GIVE_AGAIN: Final = 10 * 10**9
#: The largest number of groups that a node hands over at a time. It may have old information.
MOST: Final = 50
#: A group becomes busy with this many instances within PERIOD ns. It stays busy as long as it has a quarter of them.
BUSY: Final = 100
PERIOD: Final = 10 * 10**9


class Spreading:
    """Spreads the ``groups`` of one node. Use it on the applying thread, except for ``transfer_all``."""

    def __init__(self, engine: NodeBase, first: Group, table: GroupTable, groups: Mapping[int, Group]) -> None:
        self._engine = engine
        self._first = first
        self._table = table
        self._groups = groups
        self._level: list[int] | None = None  # the candidates when the masterships were last found well spread
        # By node, and whether the groups are busy: how many it led before it was to take over some, and when.
        self._given: dict[tuple[int, bool], tuple[int, int]] = {}
        self._spared: dict[int, int] = {}  # by node: until when it wants no groups
        self._busy: set[int] = set()
        self._applied: dict[int, int] = {}
        self._measure_at = 0
        first.receivers[SPARE_ME] = lambda node, data: self._spared.update({node: engine.now() + SPARED})

    def tick(self, stirred: bool) -> None:
        """Call this every second. ``stirred`` says whether a mastership may have changed."""
        now = self._engine.now()
        if now >= self._measure_at:
            self._measure_at = now + PERIOD
            stirred |= self._measure()
        peers = self._engine.status()["peers"]
        up = [node for node, connected in peers.items() if connected and now >= self._spared.get(node, 0)]
        if up != self._level or stirred:
            self._level = up
            if not (self._busy and self._give(up, busy=True)):
                self._give(up, busy=False)

    def _measure(self) -> bool:
        """Finds the busy groups. Returns whether they have changed."""
        before, self._applied = self._applied, {id_: group.applied for id_, group in self._groups.items()}
        was, self._busy = self._busy, set()
        for id_, applied in self._applied.items():
            if applied - before.get(id_, applied) >= (BUSY // 4 if id_ in was else BUSY):
                self._busy.add(id_)
        return self._busy != was

    def _give(self, up: list[int], busy: bool) -> bool:
        """Hands some groups over to the node that leads the fewest, if this node leads clearly more. Returns whether it did."""
        now, rows, me = self._engine.now(), self._table.rows, self._first.node_id
        counted = {id_: group for id_, group in self._groups.items() if id_ in rows and (id_ in self._busy or not busy)}
        led = Counter(master.node_id for group in counted.values() if (master := group.mastership.now) is not None)
        mine = [
            (group, rows[id_].voters) for id_, group in counted.items() if (id_ in self._busy) == busy and group.leads()
        ]
        # Some nodes take no groups, for example because of their priority. Others get the groups meanwhile.
        vain = {
            node
            for (node, kind), (had, at) in self._given.items()
            if kind == busy and led[node] <= had and now < at + GIVE_AGAIN
        }
        able = {node for _, voters in mine for node in voters if node in up} - vain
        to = min(able, key=lambda node: (led[node], node), default=me)
        surplus = (led[me] - led[to]) // 2
        gives = surplus > len(counted) // 20
        if gives or vain:
            self._level = None
        if gives:
            self._given[to, busy] = led[to], now
            for group in [group for group, voters in mine if to in voters][: min(surplus, MOST)]:
                group.give_to(to)
        return gives

    def transfer_all(self, completion: Completion, node_id: int, timeout: float) -> None:
        """Hands over all masterships of this node; see :meth:`paxos.Node.transfer_all`. May be called on any thread."""
        others = [voter for voter in self._first.changes.present().voters if voter != self._first.node_id]
        if node_id and node_id not in others:
            raise ConfigError(f"node_id={node_id}: the masterships can be handed over to the nodes {others}")
        for node in others:
            self._engine.send(node, bytes([SPARE_ME]))
        self._first.retry(_Leaving(self._first, self._groups, completion, node_id, timeout), 0)


class _Leaving:
    """A call of ``transfer_all``."""

    def __init__(
        self, first: Group, groups: Mapping[int, Group], completion: Completion, to: int, timeout: float
    ) -> None:
        self._first = first
        self._groups = groups
        self._completion = completion
        self._to = to
        self._until = first.now() + nanoseconds(timeout)
        self._next = 0  # groups that nobody takes must not keep the others from their turn

    def go(self) -> None:
        led = [group for group in (self._first, *self._groups.values()) if group.leads()]
        if not led or self._completion.done():
            complete(self._completion, None)
        elif self._first.now() >= self._until:
            name = repr(led[-1].name) if led[-1].name else "the first one"
            self.end(NotAvailable(f"no other voter has taken over {len(led)} groups in time, such as {name}"))
        else:
            for _ in led[:MOST]:
                self._next += 1
                group = led[self._next % len(led)]
                group.give_to(self._to if self._to in group.changes.members.voters else 0, any_priority=True)
            self._first.retry(self, 0.05)

    def end(self, error: PaxosError) -> None:
        complete_with(self._completion, error)
