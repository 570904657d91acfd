"""Chooses the nodes of a group: different zones first, then the fewest groups (rule 81).

A *zone* is a set of nodes that may fail together. The *hosts* of a group are its voters.

Only the results go into the log. So a later release may choose differently, and still replay old logs.
"""

import itertools
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

#: A plan compares this many groups that could leave a node, and moves the one that finds the emptiest node.
COMPARED_GROUPS: Final = 8
#: A small cluster moves this many groups at a time.
MOVES_AT_ONCE: Final = 4


class Movable(NamedTuple):
    """A group that a rebalancing may move."""

    name: str
    hosts: frozenset[int]
    eligible: frozenset[int]
    """The nodes that can hold the group."""


@dataclass(frozen=True, slots=True)
class GroupMove:
    """The voters of a group ``before`` and ``after`` a rebalancing. The other fields are those of its row at the plan."""

    name: str
    id: int
    placement: int
    before: tuple[int, ...]
    after: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RebalancePlan:
    """The moves that give each group ``replicas`` voters (0: all), the zone of each voter, and the groups that must stay."""

    replicas: int
    moves: list[GroupMove]
    zones: dict[int, str]
    pinned: list[str]

    async def carry_out(self, step: Callable[..., Awaitable[list[int]]]) -> None:
        """Calls ``step`` with a few moves at a time, until it has returned the ids of all. More nodes can take more at once."""
        waiting, at_once = iter(self.moves), max(MOVES_AT_ONCE, len(self.zones) // 2)
        moves: list[GroupMove] = []
        while moves := [*moves, *itertools.islice(waiting, at_once - len(moves))]:
            ended = await step(replicas=self.replicas, moves=moves)
            moves = [move for move in moves if move.id not in ended]


@dataclass(frozen=True, slots=True)
class Placement:
    """The facts about the nodes that decide where groups go. A node that ``zones`` lacks counts as a zone of its own."""

    zones: Mapping[int, str]
    never_lead: Collection[int]
    load: Counter[int]
    """The number of groups of each node, without the groups that are on all nodes."""

    def choose(
        self,
        name: str,
        count: int,
        nodes: Collection[int],
        *,
        keep: Collection[int] = (),
        prefer: Collection[int] = (),
        down: Collection[int] = (),
        may_be_down: int = 0,
    ) -> frozenset[int]:
        """Returns ``count`` of the ``nodes`` for a group, or all of them if they are fewer.

        The nodes in ``keep`` stay. Those in ``prefer`` win over emptier nodes, but not over a better zone. Up to
        ``may_be_down`` nodes that are ``down`` are taken for the sake of their zones; further ones come last.
        """
        chosen, seed = set(nodes).intersection(keep), zlib.crc32(name.encode())

        def rank(node: int) -> tuple[object, ...]:
            waits = node in down and len(chosen.intersection(down)) >= may_be_down
            # Several nodes may choose at once, and see the same loads. The name keeps them from all taking one node.
            lot = hash((seed, node))
            return waits, self._risk([*chosen, node], count), node in down, node not in prefer, self.load[node], lot

        free = sorted(set(nodes) - chosen)
        while free and len(chosen) < count:
            chosen.add(best := min(free, key=rank))
            free.remove(best)
        return frozenset(chosen)

    def _risk(self, hosts: Collection[int], count: int) -> tuple[bool, int, int]:
        """Ranks some or all of the ``count`` hosts of a group. Lower is safer.

        The group needs a node that may lead, then few pairs of nodes in one zone, and then a leader after each tolerated loss.
        """
        zones = [self.zones.get(node, node) for node in hosts]
        leaders = sum(node not in self.never_lead for node in hosts)
        return not leaders, sum(map(zones.count, zones)), max(tolerated_losses(count) + 1 - leaders, 0)

    def fullest_zone(self, hosts: Collection[int]) -> tuple[str, int]:
        """Returns the zone that has the most of these nodes, and their number."""
        return Counter(self.zones.get(node, f"node {node}") for node in sorted(hosts)).most_common(1)[0]

    def fatal_zone(self, hosts: Collection[int], nodes: Collection[int], count: int) -> str | None:
        """Returns a zone whose loss would stop a group on ``hosts``, if ``count`` of the ``nodes`` can be spread better."""
        zone, most = self.fullest_zone(hosts)
        if most <= tolerated_losses(len(hosts)) or len(nodes) < count:
            return None
        return zone if self.fullest_zone(self.choose("", count, nodes))[1] < most else None

    def rebalance(self, groups: Collection[Movable], count: int) -> dict[str, frozenset[int]]:
        """Returns ``count`` hosts for each group, with few new copies. Adds the groups to ``load``, which must lack them."""
        places = {}
        self.load.update(node for group in groups for node in group.hosts)
        for name, hosts, eligible in groups:
            self.load.subtract(hosts)
            best = self.choose(name, count, eligible, prefer=hosts)
            fits = len(hosts) == len(best) and hosts <= eligible and self._risk(hosts, count) <= self._risk(best, count)
            places[name] = hosts if fits else best
            self.load.update(places[name])
        while self._level(groups, places):
            pass  # a move may have opened the way for a node that had nothing to give
        return places

    def _level(self, groups: Collection[Movable], places: dict[str, frozenset[int]]) -> bool:
        """Moves one group after the other away from the fullest node. Returns whether it has changed ``places``."""
        groups_of: dict[int, list[Movable]] = {}
        copies = [(node, group) for group in groups for node in places[group.name]]
        # A copy that only this plan has put on a node is popped first, because it costs nothing to put it elsewhere.
        for node, group in sorted(copies, key=lambda copy: copy[0] not in copy[1].hosts):
            groups_of.setdefault(node, []).append(group)
        changed = False
        while groups_of:
            source = max(groups_of, key=lambda node: (self.load[node], node))
            offers: list[tuple[int, Movable]] = []
            while groups_of[source] and len(offers) < COMPARED_GROUPS:
                group = groups_of[source].pop()
                if target := self._emptier(group, places[group.name], source):
                    offers.append((target, group))
            if not offers:
                del groups_of[source]
                continue
            target, group = min(offers, key=lambda offer: self.load[offer[0]])
            groups_of[source] += [other for _, other in reversed(offers) if other is not group]
            places[group.name] = places[group.name] - {source} | {target}
            self.load.update({source: -1, target: 1})
            changed = True
        return changed

    def _emptier(self, group: Movable, hosts: frozenset[int], source: int) -> int:
        """Returns a node that has at least two groups fewer than ``source``, and is as safe in its place. 0: there is none."""
        stay, count = hosts - {source}, len(hosts)
        emptier = {node for node in group.eligible - hosts if self.load[node] + 2 <= self.load[source]}
        after = self.choose(group.name, count, stay | emptier, keep=stay)
        return min(after - stay) if emptier and self._risk(after, count) <= self._risk(hosts, count) else 0


def tolerated_losses(voters: int) -> int:
    """Returns how many of its voters a group can lose, and still have a majority."""
    return (voters - 1) // 2
