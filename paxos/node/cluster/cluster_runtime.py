"""The control plane of a node: creates, moves and drops groups, and drives the parts that manage the cluster.

A cluster runs many Paxos groups. The *first group* runs on every node, and holds the facts that all nodes agree on: the members
of the cluster, the versions, and the *table of groups*, which lists all other (*named*) groups. The cluster uses the first group
as any program would: it proposes records, and acts on the state after they are applied.

``NodeRuntime`` calls ``notice`` after each batch of events of the first group, and ``tend_members`` once a second. Both pass the
work on to the parts in this folder. The module itself has two jobs:

- It reports the *kinds* (named types of state machines) and the zone of this node to the table. The table refuses a group whose
  voters do not all know its kind.
- It runs the program's calls ``create_group``, ``set_voters`` and ``drop_group``. A call builds its record from this node's
  state, which may be stale. The table checks the record when it applies it. ``create_group`` retries after a temporary refusal.
  It and ``drop_group`` also outlive a change of the leader (rule 92).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from paxos.config import voter_ids
from paxos.errors import (
    ChangeRefused,
    ConfigError,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    UnknownGroup,
    no_cluster_advice,
)
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.group_members import staying_voters
from paxos.group.members.known_members import keep_copy
from paxos.group.members.membership_changes import MembershipChanges, admit_nodes
from paxos.group.members.own_membership import OwnMembership
from paxos.group.members.wait_reasons import group_waits_for
from paxos.group.system.group_names import checked_name, format_for, needs_upgrade
from paxos.group.system.group_table import GroupAnswer, GroupRow, Site
from paxos.group.system.records import CreateGroup, KnownKinds, RestoreGroup, SetVoters
from paxos.group.tasks.completion import Completion, nanoseconds
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Task, Tasks
from paxos.group.tasks.subscriptions import Subscriptions
from paxos.machine.context import epoch_at
from paxos.node.cluster.commits import catch_up, commit
from paxos.node.cluster.drops import Drops
from paxos.node.cluster.group_restorer import STRIDE_INSTANCES, GroupRestorer
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.kinds import Kinds
from paxos.node.cluster.locator import Locator
from paxos.node.cluster.lost_majorities import LostMajorities
from paxos.node.cluster.member_steps import MemberSteps
from paxos.node.cluster.missing_voters import MissingVoters
from paxos.node.cluster.placer import ASK_AGAIN_NS, Placer, check_survivors
from paxos.node.cluster.readiness import Readiness
from paxos.node.cluster.versions import Versions
from paxos.status import GroupInfo

#: Seconds between two attempts to report the kinds of this node.
REPORT_AGAIN_SECONDS: Final = 0.25
#: A refused request for a group is retried only while this many ns, or half its timeout, are left. A later attempt would
#: run into the deadline, and its error would hide the reason of the refusal.
LAST_ATTEMPT_NS: Final = 500_000_000
#: The last timestamp of the first group confirms the wall clock of this node if they differ by at most this many ns.
CLOCKS_AGREE_NS: Final = 250_000_000


class ClusterRuntime:
    """The cluster, as one node sees it. Use it on the applying thread only, except where a method says otherwise.

    ``tasks`` are those of the node. ``kinds`` are the kinds of groups that this node knows. ``addresses``
    are those in ``cluster=``. ``wall`` returns the wall clock in ns.
    """

    def __init__(
        self,
        groups: Groups,
        versions: Versions,
        tasks: Tasks,
        kinds: Kinds,
        site: Site,
        addresses: Mapping[int, str],
        wall: Callable[[], int],
        stride: int = STRIDE_INSTANCES,
    ) -> None:
        self._groups = groups
        #: A number that changes with the groups, and the callbacks for each change.
        self.groups_hash = 0
        self._published_revision = self._published_running = -1
        self.group_changes: Subscriptions[int] = Subscriptions("groups", groups.first.alarms)
        self._first = first = groups.first
        self._table = groups.table
        self.versions = versions
        self._tasks = tasks
        self.kinds = tuple(sorted(kinds.versions))
        self.locator = Locator(groups, tasks, addresses)
        self.placer = Placer(groups, versions, self.locator, tasks, site, kinds.needs_all_nodes)
        self._wall = wall
        self.steps = MemberSteps(first, groups.table, groups.running, groups.infos)
        self.missing_voters = MissingVoters(first, groups.table)
        self._lost_majorities = LostMajorities(first, groups.table, groups.running)
        self.own_membership = own_membership = OwnMembership(
            first.engine, first.alarms, first.members, first.leadership, first.state.set_outside
        )
        self.changes = MembershipChanges(
            first.engine, first.peers, first.tasks, tasks, first.leadership, first.members, own_membership, self.steps,
            addresses, lambda: first.error is not None,
        )  # fmt: skip
        #: The addresses in ``cluster=``, by node.
        self.addresses = addresses
        admit_nodes(first.engine, first.peers, tasks, self.changes, addresses)
        self.readiness = Readiness(groups, versions, tasks)
        self._drops = Drops(groups, tasks)
        self.restorer = GroupRestorer(groups, versions, tasks, self._kinds_to_report, self._create, stride)
        self._reporting: Task | None = None
        # The table may list dropped groups until this node has applied all instances below this one.
        self._stale_table_below = 0
        self._former_members: set[int] = set()  # as the engine knows them

    def start(self) -> None:
        """Starts the first group, and with it the engine."""
        first = self._first
        self.versions.classes.check_open()
        dropped, chosen = first.engine.node.dropped_up_to(), first.engine.recovered().chosen
        first.tasks.start(keep_copy(first.engine, first.members, first.tasks))
        first.start(self.versions.begin)
        if self._table.outdated(dropped):
            self._stale_table_below = chosen

    def is_opening(self) -> bool:
        """Whether ``open`` must still wait. Raises the error for which it must fail. May be called on any thread."""
        return self.versions.classes.is_opening() or self._has_old_groups() or self.readiness.is_opening()

    def _has_old_groups(self) -> bool:
        """Whether the table may still name groups from before ``paxos recover``.

        The records that replace these groups are in this node's own log. So waiting for them does not depend on other nodes.
        """
        if not self._stale_table_below or not self._first.state.serves or self._first.state.needs_checkpoint:
            return False
        return self._first.applied + 1 < self._stale_table_below or self._groups.starting

    def notice(self, first: GroupRuntime) -> None:
        """Call this after the first group has handled events."""
        self.versions.notice(first)
        groups = self._groups
        groups.follow_table()
        # This runs for each read of the first group, so the check must be cheap.
        if groups.table.revision != self._published_revision or len(groups.running) != self._published_running:
            self._publish_group_changes()
        self._drops.follow_table()
        if self.versions.starting:
            self.versions.continue_start()
        if (self._reporting is None or self._reporting.done()) and self._must_report_kinds():
            self._reporting = first.tasks.start(self._report_kinds())

    def _publish_group_changes(self) -> None:
        # The first two numbers identify the set of groups at any node. The others change when a group moves or starts here.
        table = self._groups.table
        self._published_revision = table.revision
        self._published_running = len(self._groups.running)
        self.groups_hash = hash((table.newest, len(table.rows), self._published_revision, self._published_running))
        self.group_changes.tell(self.groups_hash)

    def tend_members(self, active: Mapping[int, None]) -> None:
        """Makes the members of the named groups match those of the cluster. Call this every second.

        The groups ``active`` have had events since the last call.
        """
        self.steps.refresh_stale_members()
        self._report_former_members()
        self._groups.free_moved()
        self._drops.follow_table()  # a group may have started since the last events of the first group
        self.versions.tend()
        self.restorer.tend()
        # The table is out of date while the node starts, and after it has left the cluster.
        if not self.versions.starting and self._first.state.outside is None:
            self.missing_voters.check()
            self._lost_majorities.check()
        if self._table.rows or self._table.leaving or self._first.members.now.leaving:
            for node in self.steps.reconcile(active):
                self.changes.remove_as_leader(node)

    def _report_former_members(self) -> None:
        """Tells the engine which ids are or were members, once this node has replayed as much of its log as it can (rule 30)."""
        first = self._first
        is_replaying = first.applier.table_applied + 1 < first.recovery.chosen_at_start
        if is_replaying and first.state.serves and not first.state.needs_checkpoint:
            return
        if new := {*self._table.removed, *first.members.now.ids} - self._former_members:
            self._former_members |= new
            first.engine.node.set_former_members(self._former_members)

    # -- the kinds of this node

    @property
    def _kinds_to_report(self) -> tuple[str, ...]:
        return ("", *self.kinds)  # only a restore makes a named group of the first group's kind

    def _must_report_kinds(self) -> bool:
        """Whether the table needs the kinds of this node. Only named groups need them, so an unused ``kinds=`` is free."""
        if not self.steps.groups_in_use():
            return False
        table, own = self._table, self._first.node_id
        if table.kinds.get(own) == self._kinds_to_report and table.sites.get(own) == self.placer.site:
            return False
        # Report the versions first, because the first group of a kind begins with the highest version that its nodes know.
        return self._first.leadership.settled and self.versions.reported

    async def _report_kinds(self) -> None:
        while self._must_report_kinds():
            self.steps.propose_once(KnownKinds(self._first.node_id, self._kinds_to_report, *self.placer.site).encode())
            await self._tasks.sleep(REPORT_AGAIN_SECONDS)

    # -- calls of the program: any thread

    def create_group(
        self,
        completion: Completion,
        name: str,
        kind: str,
        voters: Iterable[int] | None,
        timeout: float,
        owner: str = "",
        since: int | None = None,
    ) -> None:
        """Makes a group. ``completion`` gets its row after this node has applied the record.

        Waits until the cluster is bootstrapped, and until all nodes know the kind. The attempt of a client names ``since``,
        because it may come late (rule 92). If it may revive a dropped group, ``completion`` gets a newer ``since`` instead.
        """
        checked_name("group", name)
        if kind not in self.kinds:
            raise ConfigError(
                f"group {name!r}: this node does not know the kind {kind!r}, only {list(self.kinds)}; add it to kinds="
            )
        wanted, deadline = voter_ids(voters), self._tasks.now() + nanoseconds(timeout)
        self.steps.expect_groups()
        self._tasks.start(self._create(name, kind, wanted, deadline, owner, given_since=since), completion)

    def drop_group(self, completion: Completion, name: str, timeout: float, force: bool = False, id_: int = 0) -> None:
        """Drops a group on all nodes; see :mod:`paxos.node.cluster.drops`. ``id_`` 0: the group that has the name now."""
        checked_name("group", name)
        deadline = self._tasks.now() + nanoseconds(timeout)
        self._tasks.start(self._drop(name, id_, force, deadline), completion)

    async def find_group(self, name: str, deadline: int) -> GroupRow:
        """Returns the group that has a name now. Raises UnknownGroup. Use it on the applying thread."""
        checked_name("group", name)
        await catch_up(self._first, self._tasks, deadline)
        if (row := self._table.find(name)) is None:
            raise UnknownGroup(f"there is no group {name!r}")
        return row

    def set_voters(self, completion: Completion, name: str, voters: Iterable[int] | None, timeout: float) -> None:
        """Changes the voters of a group. None: all cluster voters. ``completion`` gets the group once the change is complete."""
        checked_name("group", name)
        deadline = self._tasks.now() + nanoseconds(timeout)
        wanted = voter_ids(voters)
        self._tasks.start(self._set_voters(name, wanted, deadline), completion)

    async def _set_voters(self, name: str, voters: list[int] | None, deadline: int) -> GroupInfo:
        first = self._first
        with _about_group(name):
            row = await self.find_group(name, deadline)
            if row.id in self._table.dropping:
                raise ChangeRefused(f"group {name!r}: it is being dropped")
            staying = staying_voters(first.members.present(), dict.fromkeys(self._table.leaving.copy(), 0))
            if voters is not None and (not voters or len(staying.intersection(voters)) != len(voters)):
                raise ConfigError(
                    f"group {name!r}: voters={voters!r} must name different voters of the cluster that are not leaving; "
                    f"there are {sorted(staying)}"
                )
            if voters is not None and set(voters) < set(row.voters):
                answers = await self.locator.ask(row.voters, row.id, min(deadline, self._tasks.now() + ASK_AGAIN_NS))
                check_survivors(name, row.voters, voters, answers)
            answer: GroupAnswer = await first.proposals.commit(SetVoters(row.id, voters).encode(), deadline)
            if answer.group is None:
                raise ChangeRefused(f"group {name!r}: {answer.refusal}")
            asked = answer.group
            (info,) = self._groups.describe([asked])
            async for _ in self._tasks.attempts(deadline, first=0.02):
                if (now := self._table.rows.get(row.id)) is None:
                    raise ChangeRefused(f"group {name!r}: it has been dropped")
                if (now.everywhere, now.hosts) != (asked.everywhere, asked.hosts):
                    raise ChangeRefused(f"group {name!r}: it was given other voters meanwhile. Look at the groups")
                (info,) = self._groups.describe([now])
                if not info.joining and not info.leaving:
                    return info
            reached = {first.node_id, *(node for node, up in first.engine.node.peers().items() if up)}
            raise OutcomeUnknown(
                f"it still has the voters {list(info.voters)}, and the change goes on: {group_waits_for(info, reached)}"
            )

    async def _create(
        self,
        name: str,
        kind: str,
        voters: list[int] | None,
        deadline: int,
        owner: str,
        start: int = 0,
        least_epoch: int = 0,
        given_since: int | None = None,
    ) -> GroupRow | int | None:
        """Chooses the voters of a new group and proposes it. Tries again until the deadline while the cluster is not ready.

        A restore from a backup passes ``start``. The group then waits for its initial checkpoint, which has that instance.
        """
        first, table = self._first, self._table
        make = partial(RestoreGroup, start=start) if start else CreateGroup
        repeat_until = deadline - min(LAST_ATTEMPT_NS, (deadline - self._tasks.now()) // 2)
        pinned = voters is not None or self.placer.needs_all_nodes(kind)
        retry, since = Retry(deadline / 1e9), given_since or 0
        with _about_group(name), ExitStack() as reservation:
            last_error: PaxosError
            async for _ in self._tasks.attempts(deadline, first=0.02):
                if not first.members.present().voters:
                    last_error = self._not_bootstrapped()
                    continue
                if not await self.versions.reach_format(format_for(name, kind), deadline):
                    # A group that exists is only returned. Even its record must not be proposed, because a drop may come first.
                    row = table.find(name)
                    if start or row is None or row.kind != kind or row.restoring or row.id in table.dropping:
                        raise needs_upgrade(name, kind)
                    return row
                if table.may_revive(name, since):
                    since = table.newest
                    if given_since is not None:
                        return since  # only the client knows whether its call has ended
                seen = first.applier.table_applied  # lets the table refuse voters that were chosen from a stale state
                leader_unreported = table.newest == 0 and first.leadership.leader_id not in table.kinds
                asked = self._first_voters(name, voters)
                leaving = self._leaving(asked, kind)
                members = [member for member in asked if member[0] not in leaving]
                replicas = 0 if pinned else table.replicas  # 0: the group gets all of `members`
                if replicas:
                    reservation.close()  # releases the hosts of the previous attempt
                    hosts = reservation.enter_context(self.placer.reserve(name, kind, dict(members), here=bool(start)))
                    members = [member for member in members if member[0] in hosts]
                removed = {*first.members.present().leaving, *(n for n, new in table.leaving.items() if not new)}
                if not members or removed.intersection(voters or ()):
                    last_error = ChangeRefused(f"group {name!r}: the nodes {leaving} are leaving the cluster")
                elif leader_unreported:
                    # Until the leader has reported its kinds, it may begin a membership change that ignores groups.
                    last_error = NotAvailable("no leader has answered in time")
                elif replicas and table.find(name) is None and (silent := self.placer.unreported()):
                    last_error = NotAvailable(f"the nodes {silent} have not reported their zones in time")
                elif (hindrance := self._check_first_of_kind(name, kind)) is not None:
                    last_error = hindrance
                else:
                    epoch = epoch_at(await self._confirmed_wall(deadline))
                    everywhere = voters is None and not replicas
                    wanted = replicas or len(asked)
                    record = make(
                        name,
                        kind,
                        members,
                        everywhere,
                        seen,
                        wanted,
                        max(epoch, least_epoch),
                        creator=first.node_id,
                        owner=owner,
                        pinned=pinned,
                        since=None if start else since,
                    )
                    answer: GroupAnswer = await commit(first, self._tasks, record.encode(), retry, repeatable=not start)
                    if not answer.refusal:
                        return answer.group
                    last_error = ChangeRefused(f"group {name!r}: {answer.refusal}")
                    if not answer.missing or self._tasks.now() > repeat_until:
                        break
            raise retry.for_caller(last_error)

    def _check_first_of_kind(self, name: str, kind: str) -> PaxosError | None:
        """Returns why a kind cannot get its first group yet, or None. A kind with groups but no class takes bytes (rule 84)."""
        if self._table.has_groups(kind) or self._table.find(name) is not None:
            return None
        self.versions.ensure_class(kind, name)
        if (refusal := self.versions.classes.refusals.get(kind)) is not None:
            raise ChangeRefused(f"group {name!r}: {refusal}")
        if not self.versions.reported or self.versions.classes.is_new(kind):
            return NotAvailable("this node has not reported its code in time")
        return None

    async def _confirmed_wall(self, deadline: int) -> int:
        """Returns the present time in ns, as the wall clocks of a majority confirm it.

        An epoch never decreases. If a clock far ahead set the epoch, later restores would not get distinct epochs (rule 43).
        """
        own = self._wall()
        if abs(own - self._first.agreed.times.wall) <= CLOCKS_AGREE_NS:
            return own
        await catch_up(self._first, self._tasks, deadline)
        return self._first.agreed.times.wall

    async def _drop(self, name: str, id_: int, force: bool, deadline: int) -> None:
        with _about_group(name):
            id_ = id_ or (await self.find_group(name, deadline)).id
            await self._drops.drop(name, id_, force, deadline)

    def _not_bootstrapped(self) -> NotAvailable:
        down = [node for node, connected in self._first.engine.node.peers().items() if not connected]
        who = f". There is no connection to the nodes {down}" if down else ""
        advice = no_cluster_advice(self._first.engine.node.knows_cluster())
        return NotAvailable(f"this node has not bootstrapped or joined a cluster in time. {advice}{who}")

    def _first_voters(self, name: str, voters: list[int] | None) -> list[tuple[int, str]]:
        """Returns the first members of a new group. Raises ConfigError if they cannot be members."""
        members = self._first.members.present()
        wanted = members.voters if voters is None else voters
        found = [(node, member.incarnation) for node in wanted if (member := members.get(node)) and member.incarnation]
        if not wanted or len(set(wanted)) != len(wanted) or len(found) != len(wanted):
            raise ConfigError(
                f"group {name!r}: voters={list(wanted)!r} must name different members of the cluster that have joined; "
                f"there are {list(members.voters)}"
            )
        return found

    def _leaving(self, members: Iterable[tuple[int, str]], kind: str) -> list[int]:
        """Returns the members that a new group must exclude because they are leaving the cluster.

        A node that waits for its successor is a normal voter, unless it died before it could report the kind.
        """
        present, leaving = self._first.members.present(), self._table.leaving.copy()
        gone = {*present.leaving, *(member.replaces for member in present.members)}
        gone |= {
            node for node, instead in leaving.items() if not instead or kind not in self._table.kinds.get(node, ())
        }
        return [node for node, _ in members if node in gone]


@contextmanager
def _about_group(name: str) -> Iterator[None]:
    """Adds the name of the group, and the advice to repeat the call, to errors that allow a retry."""
    try:
        yield
    except (NotAvailable, OutcomeUnknown) as error:
        error.args = (f"group {name!r}: {error}. You may repeat this call",)
        raise
