"""Replica placement: chooses the nodes for a new group, plans a rebalancing, and does the steps of that plan.

:mod:`paxos.group.members.placement` has the algorithm: different zones first, then the nodes with the fewest groups (rule 81).
This module supplies its input, and writes the result to the *table of groups*, the catalog in the log of the first group.
:mod:`paxos.node.cluster.member_steps` then moves the replicas. An operator's rebalancing goes like this:

    plan()  --> a list of moves; nothing has changed yet
    step(a few moves) --> one record SetVoters for each --> returns when a move has ended --> the caller asks for the next step

The caller of a rebalancing keeps the plan, and asks for each step. So no further group moves after the caller has gone, and any
node can do the next step. An old plan does no harm: each move names the ``placement`` counter that the plan has seen in the
group's row, and the table refuses the move if the counter has changed. A *pinned* group, such as one whose voters an operator
has named, is not moved.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from paxos.errors import ChangeRefused, ConfigError, OutcomeUnknown, UnknownGroup
from paxos.group.members.member_table import node_names
from paxos.group.members.placement import GroupMove, Movable, RebalancePlan, tolerated_losses
from paxos.group.members.wait_reasons import group_waits_for
from paxos.group.system.group_table import GroupAnswer, GroupRow, Site
from paxos.group.system.records import SetReplicas, SetVoters
from paxos.group.tasks.messages import Hosting
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Tasks
from paxos.node.cluster.commits import catch_up, commit
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.locator import FAILED, Locator
from paxos.node.cluster.versions import Versions

#: A rebalancing waits this long for a connection to a node that has just been added.
CONNECTING_NS: Final = 15 * 10**9
#: A question to the other nodes is repeated after this time.
ASK_AGAIN_NS: Final = 10**9


class Placer:
    """Places groups from one node. The coroutines run as its ``tasks``. Deadlines are in ns, and 0 replicas mean all nodes.

    ``site`` describes this node. ``needs_all_nodes`` says whether the groups of a kind belong on all nodes.
    """

    def __init__(
        self,
        groups: Groups,
        versions: Versions,
        locator: Locator,
        tasks: Tasks,
        site: Site,
        needs_all_nodes: Callable[[str], bool],
    ) -> None:
        self._groups = groups
        self._first = groups.first
        self._table = groups.table
        self._versions = versions
        self._locator = locator
        self._tasks = tasks
        self.site = site
        self.needs_all_nodes = needs_all_nodes
        self._reserved: Counter[int] = Counter()  # by node: the groups that this node is about to create there

    @contextmanager
    def reserve(self, name: str, kind: str, nodes: Collection[int], here: bool) -> Iterator[frozenset[int]]:
        """Yields the ``nodes`` for a new group, and counts the group there meanwhile. With ``here``, this node is one of them."""
        placement, count = self._table.placement(), self._table.replicas
        placement.load.update(self._reserved)
        eligible = set(nodes).intersection(self._table.nodes_with(kind))
        hosts = placement.choose(
            name,
            count,
            eligible if len(eligible) >= count else nodes,  # the table then names the nodes that lack the kind
            keep=[self._first.node_id] if here else [],
            down=self._down(),
            may_be_down=tolerated_losses(count),  # a zone may be down for a minute, but the group stays for years
        )
        self._reserved.update(hosts)
        try:
            yield hosts
        finally:
            self._reserved.subtract(hosts)

    def unreported(self) -> list[int]:
        """Returns the connected voters whose zones the table does not know yet."""
        return sorted(set(self._first.members.present().voters).difference(self._table.sites, self._down()))

    def _down(self) -> list[int]:
        up = self._first.engine.node.peers()
        return [node for node in self._first.members.present().ids if node != self._first.node_id and not up.get(node)]

    async def _commit(self, record: bytes, deadline: int) -> Any:
        return await commit(self._first, self._tasks, record, Retry(deadline / 1e9), repeatable=False)

    async def set_replicas(self, replicas: int, deadline: int) -> None:
        """Records the number of voters for new groups."""
        await catch_up(self._first, self._tasks, deadline)
        self._check_replicas(replicas)
        await self._commit(SetReplicas(replicas).encode(), deadline)

    def _check_replicas(self, replicas: int) -> None:
        members = self._first.members.present()
        most = len(members.voters + members.learners)
        if not 0 <= replicas <= most:
            raise ConfigError(f"replicas={replicas}: the cluster has {most} voters. Give at most {most}, or add nodes")

    def _check_cluster(self, starting: Collection[int] = ()) -> None:
        """Raises ChangeRefused if a move could now cost a group its majority, or bring it to a node with other code."""
        if down := [node for node in self._down() if node not in starting]:
            raise ChangeRefused(
                f"a rebalancing needs all members, but node {self._first.node_id} does not reach {node_names(down)}. "
                "`paxos status` says what to do. Then rebalance again"
            )
        for reason in self._versions.classes.mixed():
            raise ChangeRefused(f"{reason}. Finish it, and then rebalance again")
        for reason in self._versions.waits_for(self._versions.in_use(["", *self._versions.of_kinds()])):
            raise ChangeRefused(f"a deployment is open: {reason}. Finish it, and then rebalance again")

    async def _settled_voters(self, deadline: int) -> frozenset[int]:
        """Returns the voters of the cluster, as soon as no node joins or leaves."""
        await catch_up(self._first, self._tasks, deadline)
        connected_by = self._tasks.now() + CONNECTING_NS
        async for _ in self._tasks.attempts(deadline, first=0.02):
            members = self._first.members.present()
            self._check_cluster(members.learners if self._tasks.now() < connected_by else ())
            unreported = self.unreported() if self._table.rows else []
            changing = {*members.learners, *members.leaving, *self._table.leaving, *unreported}
            if not changing:
                return frozenset(members.voters)
        raise ChangeRefused(
            f"the cluster is still adding or removing {node_names(changing)}. `paxos status` says what that waits for"
        )

    def _check_unpin(self, name: str) -> None:
        if (row := self._table.find(name)) is None:
            raise UnknownGroup(f"there is no group {name!r}")
        if self.needs_all_nodes(row.kind):
            raise ConfigError(
                f"group {name!r} has the kind {row.kind!r}, whose programs expect it at their own node. So only "
                "`paxos member voters` moves it"
            )

    async def _ask_all(self, nodes: Collection[int], group: int, deadline: int) -> dict[int, Hosting]:
        """Returns what each of the nodes says about a group, and about its own address."""
        answers: dict[int, Hosting] = {}
        async for _ in self._tasks.attempts(deadline, first=0.02):
            answers |= await self._locator.ask(nodes, group, min(deadline, self._tasks.now() + ASK_AGAIN_NS))
            if not (silent := set(nodes).difference(answers)):
                return {node: answers[node] for node in nodes}
            self._check_cluster()
        raise ChangeRefused(
            f"no answer has come from {node_names(silent)}. `paxos status` says what to do. Then rebalance again"
        )

    async def _check_addresses(self, zones: Mapping[int, str], deadline: int) -> None:
        """Raises ChangeRefused unless clients can follow a group to each voter. ``zones`` has the voters."""
        serves = {node: answer.address for node, answer in (await self._ask_all(zones, 0, deadline)).items()}
        if hidden := self._locator.out_of_reach(serves, set(zones.values())):
            raise ChangeRefused(
                f"callers on other machines cannot follow a group to {node_names(hidden)}: node {hidden[0]} has "
                f"serve={serves[hidden[0]] or None!r}. Give each voter serve= at a TCP address that other machines reach, "
                "and call the groups through paxos.connect() at these addresses. Then rebalance again"
            )

    async def plan(self, replicas: int | None, unpin: Sequence[str], deadline: int) -> RebalancePlan:
        """Returns a plan for ``replicas``, or for the recorded number if that is None. Changes nothing."""
        voters = await self._settled_voters(deadline)
        table = self._table
        self._check_replicas(replicas or 0)
        count = table.replicas if replicas is None else replicas
        for name in unpin:
            self._check_unpin(name)
        rows: list[GroupRow] = []
        fixed: list[GroupRow] = []
        for row in table.rows.copy().values():
            stays = (row.pinned and row.name not in unpin) or row.restoring or row.id in table.dropping
            if stays:
                fixed.append(row)
            else:
                rows.append(row)
        eligible = {kind: voters.intersection(table.nodes_with(kind)) for kind in {row.kind for row in rows}}
        for kind, nodes in sorted(eligible.items()):
            needed = min(count, len(voters)) if count else len(voters)
            if len(nodes) < needed:
                raise ChangeRefused(f"the kind {kind!r} is not in kinds= of {node_names(voters - nodes)}: add it there")
        placement = replace(table.placement(), load=Counter(node for row in fixed for node in row.selected))
        movable = [Movable(row.name, frozenset(row.selected or row.voters), eligible[row.kind]) for row in rows]
        places = await self._tasks.submit(partial(placement.rebalance, movable, count)) if count else {}
        moves = []
        # Moves that an interrupted rebalancing has begun come first, so that they count among the few at a time.
        for row in sorted(rows, key=lambda row: row.everywhere or row.hosts == row.voters):
            move = GroupMove(row.name, row.id, row.placement, row.voters, tuple(sorted(places.get(row.name, voters))))
            if move.before != move.after or not _has_begun(move, row, count):
                moves.append(move)
        zones = {node: placement.zones.get(node, "") for node in sorted(voters)}
        if any(set(move.before).difference(move.after) for move in moves):
            await self._check_addresses(zones, deadline)
        return RebalancePlan(count, moves, zones, [row.name for row in fixed if row.pinned])

    async def step(self, replicas: int, moves: Sequence[GroupMove], deadline: int) -> list[int]:
        """Begins these moves, unless they have begun. Waits until at least one has ended, and returns the ids of those."""
        voters = await self._settled_voters(deadline)
        if replicas != self._table.replicas or not all(voters.issuperset(move.after) for move in moves):
            raise ChangeRefused("the members or the replicas have changed since the plan was made. Rebalance again")
        for move in moves:
            row = self._row(move)
            if row is not None and not _has_begun(move, row, replicas):
                only_removes_voters = set(move.after) < set(move.before)
                if only_removes_voters:
                    answers = await self._ask_all(move.before, move.id, deadline)
                    check_survivors(move.name, move.before, move.after, answers)
                record = SetVoters(move.id, [*move.after] if replicas else None, replicas, move.placement)
                answer: GroupAnswer = await self._commit(record.encode(), deadline)
                if answer.refusal and self._row(move) is not None:
                    raise ChangeRefused(f"group {move.name!r}: {answer.refusal}. Rebalance again")
        async for _ in self._tasks.attempts(deadline, first=0.02, most=0.1):
            infos = self._groups.describe(filter(None, map(self._row, moves)))
            moving = {info.id for info in infos if info.joining or info.leaving}
            ended = [move.id for move in moves if move.id not in moving]
            if ended or not moves:
                return ended
            self._check_cluster()
        raise OutcomeUnknown(
            f"no group has finished its move in time. The moves that have begun go on. Group {infos[0].name!r}: "
            f"{group_waits_for(infos[0], voters)}. `paxos status` says what to do. Then rebalance again"
        )

    def _row(self, move: GroupMove) -> GroupRow | None:
        """Returns the row of a group, unless the group was dropped, or is being dropped."""
        return None if move.id in self._table.dropping else self._table.rows.get(move.id)


def check_survivors(
    name: str, voters: Collection[int], staying: Collection[int], answers: Mapping[int, Hosting]
) -> None:
    """Raises ChangeRefused if a group might lose its last working voter.

    A new voter must show that it can apply the log (rule 83). A change that only removes voters has no such check.
    """
    broken = {node for node, answer in answers.items() if answer.rank == FAILED}
    working = {node for node, answer in answers.items() if answer.rank > FAILED}
    leaving = set(voters).difference(staying)
    only_broken_stay = working.isdisjoint(staying) and not broken.isdisjoint(staying)
    may_lose_working_voter = not broken.issuperset(leaving)
    if only_broken_stay and may_lose_working_voter:
        raise ChangeRefused(
            f"group {name!r} would stop, because it does not work on {node_names(staying)}. "
            "`paxos status` says what to do. Then try again"
        )


def _has_begun(move: GroupMove, row: GroupRow, replicas: int) -> bool:
    """Whether the table of groups already has the target of this move."""
    if row.pinned:
        return False
    if replicas == 0:
        return row.everywhere
    return row.selected == move.after and row.wanted == replicas
