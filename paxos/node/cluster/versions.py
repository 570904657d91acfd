"""Rolling upgrades: decides when the cluster switches to new behaviour, like the cluster version of etcd (rule 38).

Replicas diverge if they apply the same value with different code. So new code keeps its old behaviour until a record in the log
raises a version. There are two sorts of versions:

- The *version of the rules* belongs to a *kind*, a named type of state machine. The program declares the *span* of versions
  (lowest, highest) that its code can apply. ``FIRST`` is the kind of the first group, whose log has all records below.
- The *format* is the version of the library's own records.

    a node starts and catches up --> it proposes Knows, its *version entry*, which has the spans of its code
    upgrade() or auto_upgrade -----> AskReport to all members --> Raise the format --> Raise the versions

Raise lifts a version only as far as the entries of all members allow: see :mod:`paxos.group.system.version_table`. A node may
have gone back to an older release since its last entry. So the format is raised only after each member has confirmed it in a
fresh *report*, which is a message outside the log. A learner gets its vote only if its entry covers the versions in force.

If all nodes that bootstrapped a cluster knew a format, no node needs a way back to an older one. So a call that needs this
format raises it, and so does a typed class. Each of these first members remembers the format in the name of an empty file.

Each other group learns of a new version through the timestamps in its own log: see :mod:`paxos.node.cluster.timestamps`. Typed
kinds have recorded schemas in place of versions: see :mod:`paxos.node.cluster.known_schemas`. ``Versions`` owns both parts.
"""

import contextlib
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from paxos.errors import (
    ConfigError,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    Refused,
    VersionRefused,
    kind_title,
    listed,
)
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.leadership import SHARED_LEASE_FORMAT
from paxos.group.members.member_table import NO_NODE_ID, node_names
from paxos.group.system.agreed import FIRST
from paxos.group.system.records import EMPTY, Incarnation, Knows, Raise
from paxos.group.tasks.completion import NOBODY, Completion, nanoseconds
from paxos.group.tasks.messages import AskReport, Report
from paxos.group.tasks.peers import ROUND_TRIPS
from paxos.group.tasks.retry import in_doubt
from paxos.group.tasks.runner import Task, Tasks
from paxos.logger import logger
from paxos.machine.inspection import UNVERSIONED
from paxos.node.cluster.commits import catch_up
from paxos.node.cluster.kinds import Kinds
from paxos.node.cluster.known_schemas import KnownSchemas
from paxos.node.cluster.timestamps import Timestamps

#: Seconds until an entry that was not chosen is proposed again, and between two attempts of the option auto_upgrade.
RETRY_SECONDS: Final = 0.5
#: Seconds between two checks while an upgrade waits.
POLL_SECONDS: Final = 0.05
#: An upgrade waits at most this many ns for members that have just started, or that apply slowly.
MAX_WAIT_NS: Final = 5 * 10**9
#: Newer rules that are not in force after this many ns raise an alarm.
OVERDUE_NS: Final = 3600 * 10**9
#: For ``promote_only``: any learner may become a voter. With ``NO_NODE_ID``, none may.
ANY_LEARNER_ID: Final = 0
#: The beginning of the name of a file in ``checkpoints/``. The rest is the format that all first members knew.
BOOTSTRAP_FORMAT_FILE: Final = "founded-"
#: The outcomes of failed commands have frames from this format on. An older node would pass them to any user (rule 65).
FRAMES_FORMAT: Final = 7


class Versions:
    """The versions of all ``running`` groups of a node. Use it on the applying thread, except where a method says otherwise.

    ``kinds`` is the code of this node. ``wall()`` reads the wall clock in ns. ``automatic`` is the option auto_upgrade.
    """

    def __init__(
        self,
        first: GroupRuntime,
        running: Mapping[int, GroupRuntime],
        tasks: Tasks,
        kinds: Kinds,
        wall: Callable[[], int],
        *,
        automatic: bool,
        on_loopback: bool,
    ) -> None:
        self._engine = first.engine
        self._first = first
        self._tasks = tasks
        self._kinds = kinds
        #: The versions that the code of this node knows, by kind.
        self.known = {FIRST: first.agreed.known, **kinds.versions}
        #: Whether this node belongs to a cluster.
        self.bootstrapped = self._engine.recovered().bootstrapped
        #: Whether ``continue_start`` must be called after the next events.
        self.starting = True
        self._automatic = automatic
        self._ask_at = 0
        self._reports: dict[int, Report] = {}  # the newest answer of each node
        self._incarnation: str = self._engine.node.incarnation
        # Whether this process bootstraps the cluster, and no value was chosen since.
        self._is_new_cluster = not self.bootstrapped
        self._format_poll: Task | None = None
        self._adopting: Task | None = None
        found = (re.fullmatch(BOOTSTRAP_FORMAT_FILE + "([0-9]{1,9})", name) for name in self._engine.files().names())
        self._bootstrap_format = max((int(match[1]) for match in found if match), default=0)
        self._catch_up_target: int | None = None  # after this many instances, the node has caught up
        self.classes = KnownSchemas(first, running, tasks, kinds, self._adopt_format, on_loopback=on_loopback)
        self._last_state: object = None  # if this changes, all groups need an update
        self._promotable = ANY_LEARNER_ID  # the last argument of `promote_only`
        self._reporting: Task | None = None
        self._logged_reasons: list[str] = []  # why newer rules are not in force
        self._overdue_at: int | None = None  # when newer rules that are not in force raise the alarm
        self._overdue_alarm_raised = False
        self.timestamps = Timestamps(first, running, tasks, self, wall)
        first.peers.on(AskReport, self._receive)
        first.peers.on(Report, self._receive)
        first.members.watch(lambda members: self._react_to_version_table())

    # -- any thread

    @property
    def _entry(self) -> Knows:
        return Knows(self._first.node_id, self._incarnation, self.known, self.classes.checksums())

    def members(self) -> list[Incarnation]:
        return [(member.node_id, member.incarnation) for member in self._first.members.present().members]

    def _all_kinds(self) -> set[str]:
        """Returns the kinds that this node knows, or that a member has reported."""
        return {*self.known, *(kind for entry in self._first.agreed.versions.entries.values() for kind in entry.spans)}

    def of_kinds(self) -> dict[str, int]:
        """Returns the agreed version of each kind, except that of the first group."""
        return {kind: self._first.agreed.versions.version_of(kind) for kind in sorted(self._all_kinds() - {FIRST})}

    def held_back(self, kinds: Iterable[str], reports: Mapping[int, Report] | None = None) -> list[int]:
        """Returns the members that lack newer rules that another member has, for one of these kinds.

        ``reports`` show the code of members whose new entries are not chosen yet.
        """
        found: set[int] = set()
        for kind in kinds:
            reported_highs = [report.spans[kind][1] for report in (reports or {}).values() if kind in report.spans]
            wanted = max([self.known.get(kind, UNVERSIONED)[1], *reported_highs])
            if self._first.agreed.versions.entries or wanted > 1:
                highs = {
                    node: high for node, (_, high) in self._first.agreed.versions.spans(kind, self.members()).items()
                }
                found |= {node for node, high in highs.items() if high < max(wanted, *highs.values())}
        return sorted(found)

    def in_use(self, kinds: Iterable[str]) -> list[str]:
        """Returns the kinds that have groups. For any other kind, the next group begins with the newest code."""
        table = self._first.applier.machines.system.table
        return [kind for kind in sorted(kinds) if kind == FIRST or (table is not None and table.has_groups(kind))]

    def waits_for(self, kinds: Iterable[str]) -> Iterator[str]:
        """Yields a sentence for each of these kinds whose new version is not in force."""
        for kind in sorted(kinds):
            if nodes := self.held_back([kind]):
                why = f"it needs the new code on {node_names(nodes)}"
            elif self._first.agreed.versions.possible(self.members(), kind):
                why = "all members have it, and `paxos admin upgrade` puts it in force"
            else:
                continue
            yield f"the new version of {kind_title(kind)} is not in force: {why}"

    # -- startup

    def begin(self, first: GroupRuntime) -> None:
        """Call this after the first group has restored its state, before the engine starts."""
        self.classes.check_open()
        self.classes.update_group(first)
        self.timestamps.check_clocks(())
        self._update(first)
        if self._automatic:
            self._tasks.start(self._upgrade_when_possible())

    def continue_start(self) -> None:
        """Finds out whether the cluster is bootstrapped. Once caught up, records new classes and reports the version entry."""
        first = self._first
        if not self.bootstrapped and first.members.now.members and self._engine.node.bootstrapped():
            self.bootstrapped = True
            self._update(first)
            if self._is_first_member():
                self._format_poll = self._tasks.start(self._note_bootstrap_format())
        if self._catch_up_target is None and first.leadership.settled:
            reported_chosen, _, _ = self._engine.backlog()
            self._catch_up_target = max(self._engine.chosen(), reported_chosen)
        # A group that waits for disk space to open its files will still catch up. Until then its state is out of date.
        given_up = first.error is not None and not first.recovery.unopened
        if (
            self.bootstrapped
            and self._catch_up_target is not None
            and (first.applied + 1 >= self._catch_up_target or given_up)
        ):
            self.starting = False
            self._update(first)

    def _is_first_member(self) -> bool:
        """Whether this node is among the first members of the cluster, and these have not changed."""
        return self._first.members.present().version == 0 and (self._first.node_id, self._incarnation) in self.members()

    async def _note_bootstrap_format(self) -> None:
        """Asks the other first members for their formats. If that fails, the cluster needs ``upgrade()`` like an old one."""
        others = {node for node, _ in self.members()} - {self._first.node_id}
        deadline = self._tasks.now() + MAX_WAIT_NS
        if not await self._poll(lambda: others <= self._reports.keys(), deadline, ask=True, first=POLL_SECONDS / 32):
            return
        known = min([self._first.agreed.newest_format, *(self._reports[node].format for node in others)])
        if known > self._first.agreed.format:
            self._bootstrap_format, files = known, self._engine.files()

            def write() -> None:
                files.create(f"{BOOTSTRAP_FORMAT_FILE}{known}").close()
                files.sync_directory()

            if (error := await self._tasks.submit(write).error()) is not None:
                logger.info("this node cannot note that the cluster began with format %d: %s", known, error)

    def admit(self, group: GroupRuntime) -> None:
        """Call this before a named group starts. Raises SchemaDiffers if its state machines do not fit their kind."""
        if group.error is None:
            self.notice(self._first)
            self.classes.admit(group)

    def start_timestamps(self, group: GroupRuntime) -> None:
        """Call this after a named group has restored its state, before it starts."""
        self.timestamps.update(group)

    def ensure_class(self, kind: str, group: str) -> None:
        """Calls the factory of a kind again if it has raised an exception. The first ``group`` of a kind needs its class."""
        if kind in self._kinds.classes:
            return
        try:
            self._kinds.learn(kind)
        except Exception as error:
            raise ConfigError(
                f"group {group!r} was not made, because the kind {kind!r} has raised {error!r} on this node. Correct the kind"
            ) from error
        self._react_to_version_table()

    # -- changes of the agreed state

    def wanted(self, kind: str) -> int:
        """Returns the version that the timestamps for groups of a kind must name."""
        if kind == FIRST and self._is_new_cluster and self.bootstrapped and self.known[FIRST] != UNVERSIONED:
            # A new cluster has no old state, so it begins with the newest rules.
            status = self._engine.status()
            log_is_empty = status.commits == 0 and status.first_instance == 0
            self._is_new_cluster = log_is_empty and self._is_first_member()
            if self._is_new_cluster:
                return self.known[FIRST][1]
        return self._first.agreed.versions.version_of(kind)

    def notice(self, group: GroupRuntime) -> None:
        """Call this after a group has handled events. Its agreed state may have changed."""
        agreed = group.applier.machines.agreed  # avoids a slow property, because this runs for each read
        # Also update a group that waits for a timer, because this node may just have become its leader.
        if (agreed.changed or agreed.due is not None) and not group.applier.applying:
            agreed.clear_changed()
            self._update(group)

    def _update(self, group: GroupRuntime) -> None:
        agreed = self._first.agreed
        state = (
            self.bootstrapped,
            self.starting,
            agreed.format,
            agreed.in_force,
            agreed.versions.kinds,
            agreed.versions.entries,
            agreed.versions.classes,
            self._first.error,
        )
        if state == self._last_state:
            self.timestamps.update(group)
            return
        self._last_state = state
        self.timestamps.update_all()  # first: a version entry promises that this node stamps its batches
        self._react_to_version_table()

    def tend(self) -> None:
        """Call this every second."""
        self._react_to_version_table()
        if not self.starting:
            self._warn_of_pending_upgrades()
        is_due = self._first.agreed.format < self._typed_format() and (self.classes.by_kind or self.classes.refusals)
        if is_due and self._first.leads() and (self._adopting is None or self._adopting.done()):
            self._adopting = self._tasks.start(self._adopt_format(self._tasks.now() + MAX_WAIT_NS))

    def _typed_format(self) -> int:
        """Returns the format that a cluster with a typed class takes by itself, or 0. That closes no way back."""
        agreed = self._first.agreed
        if agreed.unbound and self.classes.refusals:  # the first class waits for a format, so nothing is stored yet
            return agreed.newest_format
        return min(self._bootstrap_format, agreed.newest_format) if self._bootstrap_format >= FRAMES_FORMAT else 0

    async def _adopt_format(self, deadline: int) -> None:
        """Gives a new cluster the format that all first members know. If one of them is down, ``tend`` tries again."""
        with contextlib.suppress(PaxosError):
            await self._poll(self._knows_bootstrap_format, deadline, first=POLL_SECONDS / 32)
            await self._raise_format(self._typed_format(), deadline)

    def _knows_bootstrap_format(self) -> bool:
        return self._bootstrap_format > 0 or self._format_poll is None or self._format_poll.done()

    def _warn_of_pending_upgrades(self) -> None:
        table, alarms = self._first.agreed.versions, self._first.alarms
        newer = self.in_use(kind for kind, (_, high) in self.known.items() if high > table.version_of(kind))
        reasons = list(self.waits_for(newer))
        for reason in [reason for reason in reasons if reason not in self._logged_reasons]:
            logger.warning("%s", reason)
        self._logged_reasons = reasons
        if not reasons:
            self._overdue_at = None
            self._overdue_alarm_raised = False
            alarms.end("upgrade-overdue")
        elif self._overdue_at is None:
            self._overdue_at = self._tasks.now() + OVERDUE_NS
        elif self._tasks.now() >= self._overdue_at and not self._overdue_alarm_raised:
            self._overdue_alarm_raised = True
            alarms.sound("upgrade-overdue", "for an hour, %s", ". And ".join(reasons), level=logging.WARNING)

    def _react_to_version_table(self) -> None:
        self.classes.update(bootstrapped=self.bootstrapped, has_caught_up=not self.starting)
        self._choose_promotable_learner()
        if (self._reporting is None or self._reporting.done()) and self._must_report():
            self._reporting = self._tasks.start(self._report())

    @property
    def reported(self) -> bool:
        """Whether the first group has the version entry of this node, or needs none."""
        table, entry = self._first.agreed.versions, self._entry
        nothing_recorded = not (table.entries or table.classes or entry.schemas)
        # Only the entries tell a restore who the first members are, and so whether they could go on without the archive.
        names_members = self._first.checkpoints.retention.is_archived and not self._engine.alone
        if nothing_recorded and not names_members and set(self.known.values()) == {UNVERSIONED}:
            return True
        return table.has_entry(entry)

    def _must_report(self) -> bool:
        first = self._first
        if self.starting or self.classes.may_fail_to_open:
            return False
        if first.agreed.unbound:  # an entry would take the instance that the first class needs
            return False
        return not self.reported and (first.error is None or first.state.follows_cluster)

    async def _report(self) -> None:
        """Proposes the version entry of this node, until it is chosen."""
        while self._must_report():
            again = self._first.peers.stretch(RETRY_SECONDS)
            with contextlib.suppress(PaxosError):  # the next round tries again
                self._first.proposals.submit_cluster_record(NOBODY, self._entry.encode(), again)
            await self._tasks.sleep(again)

    def _choose_promotable_learner(self) -> None:
        """Lets a learner become a voter only if it knows the versions in force, and its classes are recorded.

        The engine admits one learner at a time. So the learners take turns, and a dead or slow learner holds up no other one.
        """
        agreed = self._first.agreed
        admitted = ANY_LEARNER_ID
        if agreed.in_force > 1 or agreed.versions.kinds or agreed.versions.classes:
            learners = [(m.node_id, m.incarnation) for m in self._first.members.now.members if m.role == "learner"]
            unable = {
                node
                for kind in (FIRST, *agreed.versions.kinds)
                for node, (low, high) in agreed.versions.spans(kind, learners).items()
                if not low <= agreed.versions.version_of(kind) <= high
            }
            eligible = [
                learner[0]
                for learner in learners
                if learner[0] not in unable
                and agreed.versions.has_schemas(learner, self.in_use(agreed.versions.classes))
            ]
            admitted = next((node for node in eligible if node > self._promotable), min(eligible, default=NO_NODE_ID))
        if admitted != self._promotable and self.bootstrapped:
            self._promotable = admitted
            self._engine.promote_only(admitted)

    # -- upgrades

    def upgrade(self, completion: Completion, timeout: float, kind: str | None) -> None:
        """Raises the format of the cluster, and then the versions of the rules. May be called on any thread.

        With ``kind``, raises only the version of this kind. ``completion`` gets this version, or that of the first group.
        """
        self._tasks.start(self._upgrade(self._tasks.now() + nanoseconds(timeout), kind), completion)

    async def _upgrade_when_possible(self) -> None:
        agreed = self._first.agreed
        while True:
            await self._tasks.sleep(RETRY_SECONDS)
            if self._first.leads() and (
                agreed.format < agreed.newest_format or agreed.versions.possible(self.members())
            ):
                try:
                    await self._upgrade(self._first.peers.deadline(MAX_WAIT_NS / 1e9, 6))
                except PaxosError as error:
                    logger.debug("the automatic upgrade will be tried again: %s", error)

    async def _upgrade(self, deadline: int, only: str | None = None) -> int:
        if only is not None and not (isinstance(only, str) and only in self._all_kinds()):
            raise ConfigError(f"kind={only!r}: this node knows only the kinds {sorted(self._all_kinds())}")
        try:
            await self._catch_up(deadline)
            try:
                await self._raise_format(self._first.agreed.newest_format, deadline)
            except VersionRefused as refusal:
                # New rules need no new format, so a member that is down must not hold them back for this reason.
                if not await self._raise_versions(deadline, only):
                    raise
                logger.warning("%s", refusal)
            else:
                await self._raise_versions(deadline, only)
        except PaxosError as error:
            if self._tasks.closed:
                raise OutcomeUnknown(f"{error}. Call admin.upgrade() again at another node") from error
            raise
        return self._first.agreed.versions.version_of(FIRST if only is None else only)

    async def _catch_up(self, deadline: int) -> None:
        """Waits until this node knows the newest members, version entries and format."""
        if not await self._poll(lambda: not self.starting, deadline):
            raise NotAvailable("this node has not caught up with a leader in time, so nothing was changed")
        await self._commit(EMPTY, deadline)

    async def reach_format(self, needed: int, deadline: int) -> bool:
        """Returns whether the cluster has a format. Raises the format first, if that closes no way back to an older release."""
        agreed = self._first.agreed
        if agreed.format >= needed:
            return True
        await catch_up(self._first, self._tasks, deadline)
        await self._poll(self._knows_bootstrap_format, deadline)
        if agreed.format < needed:
            begun = self._tasks.now()
            await self._await_reports(lambda report: report.asked >= begun, deadline)
            if max([self._bootstrap_format, *(each.bootstrap_format for each in self._reports.values())]) >= needed:
                with contextlib.suppress(VersionRefused):  # a member is down, or runs an older release
                    await self._raise_format(needed, deadline)
                    logger.warning("a new feature is in use, and has raised the format of the cluster to %d", needed)
        return agreed.format >= needed

    async def allow_shared_leases(self, deadline: int) -> None:
        """Raises VersionRefused unless the cluster has the format for shared leases, or can get it by itself."""
        if not await self.reach_format(SHARED_LEASE_FORMAT, deadline):
            raise VersionRefused(
                f"shared leases need format {SHARED_LEASE_FORMAT}, but the cluster has format {self._first.agreed.format}. "
                "Run `paxos admin upgrade` while all nodes run this release, and then set the lease again"
            )

    async def _raise_format(self, newest: int, deadline: int) -> None:
        if self._first.agreed.format < newest:
            await self._ask_for_format(newest, deadline)
            await self._commit(Raise([], newest).encode(), deadline)

    async def _ask_for_format(self, newest: int, deadline: int) -> None:
        begun = self._tasks.now()

        def missing() -> list[int]:
            eligible = {
                node for node, report in self._reports.items() if report.asked >= begun and report.format >= newest
            }
            return [node for node, _ in self.members() if node not in {self._first.node_id, *eligible}]

        if not await self._poll(
            lambda: not missing(), self._step_deadline(deadline), ask=True, first=POLL_SECONDS / 32
        ):
            raise VersionRefused(
                f"the nodes {missing()} are down, or run an older release of paxos. The format was not raised. Start them "
                "with this release, or remove them. Then upgrade again"
            )

    async def _raise_versions(self, deadline: int, only: str | None) -> bool:
        """Returns whether a version had to be raised."""
        agreed, begun, has_raised = self._first.agreed, self._tasks.now(), False

        def held_back() -> list[int]:
            return self.held_back(self._all_kinds() if only is None else [only], self.reports(begun))

        def stale_entries() -> list[int]:
            """Returns the nodes whose version entries name versions that they no longer have."""
            now: dict[int, Knows | Report] = {**self.reports(begun), self._entry.node: self._entry}
            return sorted(
                node
                for node, entry in agreed.versions.entries.items()
                if node in now and entry.spans != now[node].spans
            )

        await self._await_reports(lambda report: report.asked >= begun, deadline)
        await self._poll(lambda: self.reported and not (held_back() or stale_entries()), self._step_deadline(deadline))
        # Entries and members may change while a record is in flight. So loop until no version is left to raise.
        while True:
            if stale_entries():  # the report may be older than the entry
                await self._poll(lambda: not stale_entries(), self._step_deadline(deadline), ask=True)
            nodes = held_back()
            versions_before = agreed.versions.kinds
            members = self.members()
            raised = agreed.versions.possible(members, only)
            if not raised:
                break
            if stale := stale_entries():
                raise VersionRefused(f"the nodes {stale} have not reported their new code yet. Upgrade again")
            await self._commit(Raise(members, 0, only).encode(), deadline)
            has_raised = True
            for kind in [kind for kind, version in raised.items() if agreed.versions.version_of(kind) >= version]:
                where = f" for the kind {kind!r}" if kind else ""
                logger.warning("version %d of the rules is in force%s", agreed.versions.version_of(kind), where)
            table = self._first.applier.machines.system.table
            # A restored copy of the first group is a named group with the kind FIRST.
            has_copy_of_first = table is not None and FIRST in [row.kind for row in table.rows.copy().values()]
            if agreed.versions.kinds != versions_before or has_copy_of_first:
                await self._wait_for_leaders(deadline)
        if nodes:
            held = [kind for kind in sorted(self._all_kinds()) if only in (None, kind) and self.held_back([kind])]
            raise VersionRefused(
                f"the nodes {nodes} hold the newest version back for {listed([*map(kind_title, held)])}: they have the old "
                "code, or they have not run since the new code was installed. Start them with the new code, or remove them. Then "
                "upgrade again"
            )
        return has_raised

    async def _wait_for_leaders(self, deadline: int) -> None:
        """Waits until the other nodes know the new versions. Each leader passes them to its groups."""
        applied = self._first.applied
        await self._await_reports(lambda report: report.applied >= applied, deadline)

    async def _await_reports(self, suffices: Callable[[Report], bool], deadline: int) -> None:
        """Asks the connected members until each has sent a report that ``suffices``. Gives up after a short time."""

        def all_reported() -> bool:
            reported = {node for node, report in self._reports.items() if suffices(report)}
            return all(node in reported for node, up in self._engine.node.peers().items() if up)

        await self._poll(all_reported, self._step_deadline(deadline), ask=True)

    async def _commit(self, record: bytes, deadline: int) -> None:
        """Proposes a record until it is applied. The record is idempotent."""
        proposed = False
        async for _ in self._tasks.attempts(deadline, first=POLL_SECONDS, most=POLL_SECONDS):
            if (refusal := self._first.state.refusal()) is not None:
                # A proposed record may be applied, and may have stopped the group.
                raise in_doubt(refusal) if proposed else refusal
            try:
                await self._first.proposals.commit(record, deadline)
            except PaxosError as error:
                last = error
                proposed = proposed or not isinstance(error, Refused)
            else:
                return
        raise OutcomeUnknown(f"the change of the version was not finished: {last}. You may repeat it")

    def _step_deadline(self, deadline: int) -> int:
        """Returns the time until which a step of an upgrade may wait for other members."""
        now = self._tasks.now()
        return now + min(MAX_WAIT_NS, (deadline - now) // 2)

    async def _poll(
        self, condition: Callable[[], bool], deadline: int, *, ask: bool = False, first: float = POLL_SECONDS
    ) -> bool:
        """Returns whether a condition holds by the deadline. With ``ask``, asks the members for reports meanwhile."""
        async for _ in self._tasks.attempts(deadline, first=first, most=POLL_SECONDS):
            if condition():
                return True
            if ask:
                self._ask()
        return False

    # -- messages

    def reports(self, since: int) -> dict[int, Report]:
        """Returns the other members' reports that were requested at ``since`` or later."""
        return {node: report for node, report in self._reports.items() if report.asked >= since}

    def _ask(self) -> None:
        """Asks all members for a report, unless the replies to the last request may still be in flight."""
        if self._engine.now() < self._ask_at:
            return
        self._ask_at = self._first.peers.deadline(0, 1 / ROUND_TRIPS)
        for node in self._first.members.now.ids:
            if node != self._first.node_id:
                self._send(node, AskReport, self._engine.now())

    def _send(self, node: int, message_type: type[Report], asked: int) -> None:
        first = self._first
        newest, applied = first.agreed.newest_format, first.applier.table_applied
        first.peers.send(node, message_type(asked, newest, applied, self.known, self._bootstrap_format))

    def _receive(self, node: int, report: Report) -> None:
        if isinstance(report, AskReport):
            self.notice(self._first)  # update the engine's timestamps before the reply reports the applied instances
            self._send(node, Report, report.asked)
        elif report.asked <= self._engine.now():
            self._reports[node] = report
