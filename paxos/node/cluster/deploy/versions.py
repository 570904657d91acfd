"""The versions of the rules, and the format of the cluster, as one node sees them (rule 38).

A node reports its code with a chosen record, its *version entry*. Another record raises the versions, as far as the entries
allow: see :mod:`paxos.group.system.deploy.version_table`. A node may have gone back to an older release since its last
report. So the format is raised only after each member has freshly confirmed that it knows the new format.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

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
from paxos.group.group import GroupRuntime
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
from paxos.node.cluster.deploy.schema_guard import SchemaChecks
from paxos.node.cluster.deploy.trials import Trials
from paxos.node.cluster.heard_classes import HeardClasses
from paxos.node.cluster.kinds import Kinds
from paxos.node.cluster.timestamps import Timestamps

#: Seconds until an entry that was not chosen is proposed again, and between two attempts of the option auto_upgrade.
RETRY_SECONDS: Final = 0.5
#: Seconds between two checks while an upgrade waits.
POLL_SECONDS: Final = 0.05
#: An upgrade waits at most this many ns for members that have just started, or that apply slowly.
MAX_WAIT_NS: Final = 5 * 10**9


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
        #: Whether this node has formed or joined a cluster.
        self.formed = self._engine.recovered().formed
        #: Whether ``continue_start`` must be called after the next events.
        self.starting = True
        self._automatic = automatic
        self._ask_at = 0
        self._reports: dict[int, Report] = {}  # the newest answer of each node
        self._incarnation: str = self._engine.node.incarnation
        self._founds = not self.formed  # whether this process forms the cluster, and no value was chosen since
        self._goal: int | None = None  # after this many instances, the node has caught up
        self.schemas = SchemaChecks(first, running, tasks, kinds)
        self.classes = HeardClasses(first, running, tasks, kinds, on_loopback=on_loopback)
        self._seen: object = None
        self._admitted = 0
        self._reporting: Task | None = None
        self._running = running
        self.trials = Trials(first, running, tasks, self.schemas)
        self.timestamps = Timestamps(first, running, tasks, self, wall)
        first.peers.on(AskReport, self._receive)
        first.peers.on(Report, self._receive)
        first.members.watch(lambda members: self.tend())

    # -- any thread

    @property
    def _entry(self) -> Knows:
        return replace(
            self.schemas.entry(self._first.node_id, self._incarnation, self.known), classes=self.classes.checksums()
        )

    def members(self) -> list[Incarnation]:
        return [(member.node_id, member.incarnation) for member in self._first.members.present().members]

    def _all_kinds(self) -> set[str]:
        """Returns the kinds that this node knows, or that a member has reported."""
        return {*self.known, *(kind for entry in self._first.agreed.versions.entries.values() for kind in entry.spans)}

    def of_kinds(self) -> dict[str, int]:
        """Returns the agreed version of each kind, except that of the first group."""
        return {kind: self._first.agreed.versions.version_of(kind) for kind in sorted(self._all_kinds() - {FIRST})}

    def held_back(self, kinds: Iterable[str], reports: Mapping[int, Report] | None = None) -> list[int]:
        """Returns the members that lack newer code or rules that another member has, for one of these kinds.

        ``reports`` show the code of members whose new entries are not chosen yet. Only an upgrade passes ``reports``. Without
        them, code that a rollback has withdrawn is ignored.
        """
        found: set[int] = set()
        for kind in kinds:
            told = [report.spans[kind][1] for report in (reports or {}).values() if kind in report.spans]
            wanted = max([self.known.get(kind, UNVERSIONED)[1], *told])
            if self._first.agreed.versions.entries or wanted > 1:
                highs = {
                    node: high for node, (_, high) in self._first.agreed.versions.spans(kind, self.members()).items()
                }
                found |= {node for node, high in highs.items() if high < max(wanted, *highs.values())}
            if in_force := self._first.agreed.versions.rules_of(kind).code:
                offers = self._first.agreed.versions.offers(kind, self.members())
                told_codes = [each.codes.get(kind) for each in (reports or {}).values()]
                withdrawn = None if reports is not None else self.schemas.heard.withdrawn.get(kind)
                if {*offers.values(), *told_codes, self._entry.codes.get(kind)} - {in_force, withdrawn, "", None}:
                    found |= {node for node, code in offers.items() if code == in_force}
        return sorted(found)

    def in_use(self, kinds: Iterable[str]) -> list[str]:
        """Returns the kinds that have groups. For any other kind, the next group begins with the newest code."""
        table = self._first.applier.machines.system.table
        return [kind for kind in sorted(kinds) if kind == FIRST or (table is not None and table.has_groups(kind))]

    def lacks(self, kind: str) -> bool:
        """Returns whether this node lacks the code in force."""
        return kind in self.schemas.lacking

    def waits_for(self, kinds: Iterable[str]) -> Iterator[str]:
        """Yields a sentence for each of these kinds whose new code is not in force."""
        agreed, members = self._first.agreed, self.members()
        for kind in sorted(kinds):
            withdrawn = agreed.versions.schemas.withdrawn.get(kind)
            # Give no details: conflicts and errors may quote defaults or the state, and the status page has no login.
            if nodes := self.held_back([kind]):
                why = f"it needs the new code on {node_names(nodes)}"
            elif agreed.versions.conflicts(members, kind):
                why = "the nodes have different new code. Give all the same"
            elif nodes := [node for node, code in agreed.versions.offers(kind, members).items() if code == withdrawn]:
                why = f"it was rolled back. Start {node_names(nodes)} with the previous build, or with a corrected one"
            elif not agreed.versions.possible(members, kind):
                continue
            elif kind in self.trials.failed:
                why = "it does not fit the stored data. `paxos admin upgrade` shows the error"
            elif self.lacks(kind):
                why = "all members must run"
            else:
                why = "all members have it, and `paxos admin upgrade` puts it in force"
            yield f"the new version of {kind_title(kind)} is not in force: {why}"

    # -- the code of this node

    def lacking(self) -> list[str]:
        """Returns the kinds with groups for which this node lacks the code in force."""
        return self.in_use(self.schemas.lacking)

    def deployed(self) -> list[str]:
        """Returns the kinds with groups for which this node has newer code or rules than those in force.

        Newer rules of recipes do not count, because operators let a release of the library run for days before its upgrade.
        """
        rules = {kind: self._first.agreed.versions.rules_of(kind) for kind in self.known}
        return self.in_use(
            kind
            for kind, now in rules.items()
            if (now.number < self.known[kind][1] and not self._entry.codes.get(kind))
            or (now.code and self._entry.codes.get(kind) not in (now.code, "", None))
        )

    # -- startup

    def check_code(self) -> None:
        """Call this before the first group starts. Raises SchemaDiffers if the code does not fit the data directory."""
        self.classes.check_open()
        self.schemas.check_code(self._entry)

    def begin(self, first: GroupRuntime) -> None:
        """Call this after the first group has restored its state, before the engine starts."""
        self.classes.check_open()
        self.classes.tell(first)
        self.schemas.begin()
        self.timestamps.check_clocks(())
        self._update(first)
        if self._automatic:
            self._tasks.start(self._upgrade_when_possible())

    def continue_start(self) -> None:
        """Finds out whether the cluster is formed. Once caught up, binds the first schema and reports the version entry."""
        first = self._first
        if not self.formed and first.members.now.members and self._engine.node.formed():
            self.formed = True
            self._update(first)
        if self._goal is None and first.leadership.settled:
            heard_chosen, _, _ = self._engine.backlog()
            self._goal = max(self._engine.chosen(), heard_chosen)
        # A group that waits for disk space to open its files will still catch up. Until then its state is out of date.
        given_up = first.error is not None and not first.recovery.unopened
        if self.formed and self._goal is not None and (first.applied + 1 >= self._goal or given_up):
            self.starting = False
            self._update(first)
            if first.agreed.unbound:
                self._tasks.start(self.schemas.bind())

    def admit(self, group: GroupRuntime) -> None:
        """Call this before a named group starts. Raises SchemaDiffers if its state machines do not fit their kind."""
        if group.error is None:
            self.notice(self._first)
            self.schemas.admit(group)
            self.classes.admit(group)

    def add(self, group: GroupRuntime) -> None:
        """Call this after a named group has restored its state, before it starts."""
        self._update_group(group)

    def learn(self, kind: str, group: str) -> None:
        """Calls the factory of a kind again if it has raised an exception. The first ``group`` of a kind needs its schema."""
        if self._kinds.codes[kind] is not None:
            return
        try:
            self._kinds.learn(kind)
        except Exception as error:
            raise ConfigError(
                f"group {group!r} was not made, because the kind {kind!r} has raised {error!r} on this node. Correct the kind"
            ) from error
        self.known = self.known | self._kinds.versions
        self.tend()

    # -- changes of the agreed state

    def wanted(self, kind: str) -> int:
        """Returns the version that the timestamps for groups of a kind must name."""
        if (
            kind == FIRST
            and self._founds
            and self.formed
            and self.known[FIRST] != UNVERSIONED
            and not self._first.agreed.code.name
        ):
            # A new cluster has no old state, so it begins with the newest rules.
            status = self._engine.status()
            self._founds = (
                status.commits == status.first_instance == self._first.members.present().version == 0
                and (self._first.node_id, self._incarnation) in self.members()
            )
            if self._founds:
                return self.known[FIRST][1]
        return self._first.agreed.versions.version_of(kind)

    def notice(self, group: GroupRuntime) -> None:
        """Call this after a group has handled events. Its agreed state may have changed."""
        agreed = group.applier.machines.agreed  # avoids a slow property, because this runs for each read
        # Also update a group that waits for a timer, because this node may just have become its leader.
        if (agreed.news or agreed.due is not None) and not group.applier.applying:
            agreed.clear_news()
            self._update(group)

    def _update_group(self, group: GroupRuntime) -> None:
        self.timestamps.update(group)
        self.schemas.update(group)
        self.trials.own.update_alarm(group)

    def _update(self, group: GroupRuntime) -> None:
        agreed = self._first.agreed
        seen = (
            self.formed,
            self.starting,
            agreed.in_force,
            agreed.versions.kinds,
            agreed.versions.entries,
            agreed.versions.schemas,
            agreed.versions.classes,
            self._first.error,
        )
        if seen == self._seen:
            self._update_group(group)
            return
        self._seen = seen
        self.schemas.follow(self.formed)
        self.timestamps.update_all()  # first: a version entry promises that this node stamps its batches
        self._update_group(self._first)
        self._update_group(group)
        self.tend()

    def tend(self) -> None:
        """Call this every second, and after each change of the members or of the table of versions."""
        self.classes.follow(formed=self.formed, has_caught_up=not self.starting)
        self.admit_learner()
        self._report_if_due()

    def _report_if_due(self) -> None:
        if (self._reporting is None or self._reporting.done()) and self._must_report():
            self._reporting = self._tasks.start(self._report())

    @property
    def reported(self) -> bool:
        """Whether the first group has the version entry of this node, or needs none."""
        table, entry = self._first.agreed.versions, self._entry
        if not (table.entries or table.classes or entry.classes) and set(self.known.values()) == {UNVERSIONED}:
            return True
        # The proposer of a class may not have known of this member yet.
        if any(
            known.with_member(entry.node, entry.classes.get(kind)) != known for kind, known in table.classes.items()
        ):
            return False
        return table.entries.get(entry.node) == replace(entry, texts={})

    def _must_report(self) -> bool:
        first = self._first
        return not (self.starting or self.reported) and (first.error is None or first.state.follows_cluster)

    async def _report(self) -> None:
        """Proposes the version entry of this node, until it is chosen."""
        while self._must_report():
            again = self._first.peers.stretch(RETRY_SECONDS)
            with contextlib.suppress(PaxosError):  # the next round tries again
                self._first.proposals.submit_cluster_record(NOBODY, self._entry.encode(), again)
            await self._tasks.sleep(again)

    def admit_learner(self) -> None:
        """Lets a learner become a voter only if it knows the versions in force, and has their code. Call this every second.

        The engine admits one learner at a time. So the learners take turns, and a dead or slow learner holds up no other one.
        """
        agreed, admitted = self._first.agreed, 0
        if agreed.in_force > 1 or agreed.versions.kinds or agreed.versions.schemas.bound:
            learners = [(m.node_id, m.incarnation) for m in self._first.members.now.members if m.role == "learner"]
            unable = {
                node
                for kind in (FIRST, *agreed.versions.kinds)
                for node, (low, high) in agreed.versions.spans(kind, learners).items()
                if not low <= agreed.versions.rules_of(kind).number <= high
            }
            able = [
                learner[0]
                for learner in learners
                if learner[0] not in unable
                and agreed.versions.fits(learner, self.in_use(agreed.versions.schemas.bound))
            ]
            admitted = next((node for node in able if node > self._admitted), min(able, default=NO_NODE_ID))
        if admitted != self._admitted and self.formed:
            self._admitted = admitted
            self._engine.promote_only(admitted)

    # -- upgrades

    def upgrade(self, completion: Completion, timeout: float, kind: str | None) -> None:
        """Raises the format of the cluster, and then the versions of the rules. May be called on any thread.

        With ``kind``, raises only the version of this kind. ``completion`` gets this version, or that of the first group.
        """
        self._tasks.start(self._upgrade(self._tasks.now() + nanoseconds(timeout), kind, by_operator=True), completion)

    async def _upgrade_when_possible(self) -> None:
        agreed = self._first.agreed
        while True:
            await self._tasks.sleep(RETRY_SECONDS)
            if self.trials.has_just_failed():
                continue
            if self._first.leads() and (
                agreed.format < agreed.newest_format or agreed.versions.possible(self.members())
            ):
                try:
                    await self._upgrade(self._first.peers.deadline(MAX_WAIT_NS / 1e9, 6))
                except PaxosError as error:
                    logger.debug("the automatic upgrade will be tried again: %s", error)

    async def _upgrade(self, deadline: int, only: str | None = None, *, by_operator: bool = False) -> int:
        if only is not None and not (isinstance(only, str) and only in self._all_kinds()):
            raise ConfigError(f"kind={only!r}: this node knows only the kinds {sorted(self._all_kinds())}")
        try:
            await self.catch_up(deadline)
            schemas = self._first.agreed.versions.schemas
            overrules = {kind: schemas.newest(kind) for kind in schemas.withdrawn if by_operator}
            await self._raise_format(deadline)
            await self._raise_versions(deadline, only, overrules)
        except PaxosError as error:
            if self._tasks.closed:
                raise OutcomeUnknown(f"{error}. Call admin.upgrade() again at another node") from error
            raise
        return self._first.agreed.versions.version_of(FIRST if only is None else only)

    async def catch_up(self, deadline: int) -> None:
        """Waits until this node knows the newest members, version entries and format."""
        if not await self.poll(lambda: not self.starting, deadline):
            raise NotAvailable("this node has not caught up with a leader in time, so nothing was changed")
        await self.commit(EMPTY, deadline)

    async def builds(self, deadline: int) -> dict[int, dict[str, str]]:
        """Returns the live code of each member by kind. For a member that does not answer, uses its version entry."""
        begun = self._tasks.now()
        await self._await_reports(lambda report: report.asked >= begun, deadline)
        await self.poll(lambda: self.reported, self._step_deadline(deadline))
        known: dict[int, Knows | Report] = {**self._first.agreed.versions.entries, **self.reports(begun)}
        return {node: known[node].codes for node, _ in self.members() if node in known} | {
            self._entry.node: self._entry.codes
        }

    async def _raise_format(self, deadline: int) -> None:
        agreed = self._first.agreed
        if agreed.format < (newest := agreed.newest_format):
            await self._ask_for_format(newest, deadline)
            await self.commit(Raise([], newest).encode(), deadline)

    async def _ask_for_format(self, newest: int, deadline: int) -> None:
        begun = self._tasks.now()

        def missing() -> list[int]:
            able = {node for node, report in self._reports.items() if report.asked >= begun and report.format >= newest}
            return [node for node, _ in self.members() if node not in {self._first.node_id, *able}]

        if not await self.poll(lambda: not missing(), self._step_deadline(deadline), ask=True):
            raise VersionRefused(
                f"the nodes {missing()} are down, or run an older release of paxos. Nothing was upgraded. Start them with "
                "this release, or remove them. Then upgrade again"
            )

    async def _raise_versions(self, deadline: int, only: str | None, overrules: dict[str, int]) -> None:
        agreed, begun = self._first.agreed, self._tasks.now()

        def held_back() -> list[int]:
            return self.held_back(self._all_kinds() if only is None else [only], self.reports(begun))

        def changed() -> list[int]:
            """Returns the nodes whose version entries name code or rules that they no longer have. Those must not be bound."""
            now: dict[int, Knows | Report] = {**self.reports(begun), self._entry.node: self._entry}
            return sorted(
                node
                for node, entry in agreed.versions.entries.items()
                if node in now and (entry.codes, entry.spans) != (now[node].codes, now[node].spans)
            )

        def may_resolve() -> bool:
            """Returns whether the entries have a conflict, but a member is silent. The member may be starting with other code."""
            silent = len(self.reports(begun)) < len(self.members()) - 1
            return silent and bool(agreed.versions.conflicts(self.members(), only))

        await self._await_reports(lambda report: report.asked >= begun, deadline)
        await self.poll(
            lambda: self.reported and not (held_back() or changed() or may_resolve()), self._step_deadline(deadline)
        )
        # Entries and members may change while a record is in flight. So loop until no version is left to raise.
        while True:
            if changed():  # the report may be older than the entry
                await self.poll(lambda: not changed(), self._step_deadline(deadline), ask=True)
            nodes, kinds = held_back(), agreed.versions.kinds
            if not (raised := agreed.versions.possible(members := self.members(), only, overrules)):
                break
            if stale := changed():
                raise VersionRefused(f"the nodes {stale} have not reported their new code yet. Upgrade again")
            for kind, version in raised.items():
                left = deadline - self._tasks.now()
                seconds, _ = await self.trials.run_for_upgrade(kind, version.code)
                # Exclude the trial and the switch from the timeout: large states take longer.
                deadline = self._tasks.now() + left + nanoseconds(seconds)
            await self.commit(Raise(members, 0, only, overrules).encode(), deadline)
            for kind in [
                kind
                for kind, version in raised.items()
                if not version.code and agreed.versions.version_of(kind) >= version.number
            ]:
                where = f" for the kind {kind!r}" if kind else ""
                logger.warning("version %d of the rules is in force%s", agreed.versions.version_of(kind), where)
            table = self._first.applier.machines.system.table
            if agreed.versions.kinds != kinds or (table and FIRST in [row.kind for row in table.rows.copy().values()]):
                await self._wait_for_leaders(deadline)
        # Also ask about the kinds that have not risen now: a group may have refused an earlier switch.
        typed = [kind for kind in agreed.versions.schemas.bound if only in (None, kind)]
        if silent := await self.trials.await_groups(typed, deadline, strict=True):
            raise OutcomeUnknown(silent)
        if nodes:
            held = [kind for kind in sorted(self._all_kinds()) if only in (None, kind) and self.held_back([kind], {})]
            raise VersionRefused(
                f"the nodes {nodes} hold the newest version back for {listed([*map(kind_title, held)])}: they have the old "
                "code, or they have not run since the new code was installed. Start them with the new code, or remove them. Then "
                "upgrade again"
            )
        if conflicts := agreed.versions.conflicts(self.members(), only):
            raise VersionRefused(
                f"{'. And '.join(conflicts.values())}. This version is not in force, so you can still correct it. Give all "
                "nodes the same code. Then upgrade again"
            )

    async def try_upgrade(self, deadline: int, only: str | None) -> list[str]:
        """Runs the trials for an upgrade. Returns the lines for the operator."""
        wanted = self._all_kinds() if only is None else [only]
        await self.poll(lambda: self.reported and not self.held_back(wanted), self._step_deadline(deadline))
        kinds = self._first.agreed.versions.possible(self.members(), only, self.schemas.heard.versions())
        tried = [await self.trials.run_for_upgrade(kind, each.code) for kind, each in kinds.items()]
        return [line for _, lines in tried for line in lines]

    async def _wait_for_leaders(self, deadline: int) -> None:
        """Waits until the other nodes know the new versions. Each leader passes them to its groups."""
        applied = self._first.applied
        await self._await_reports(lambda report: report.applied >= applied, deadline)

    async def _await_reports(self, suffices: Callable[[Report], bool], deadline: int) -> None:
        """Asks the connected members until each has sent a report that ``suffices``. Gives up after a short time."""

        def all_heard() -> bool:
            heard = {node for node, report in self._reports.items() if suffices(report)}
            return all(node in heard for node, up in self._engine.node.peers().items() if up)

        await self.poll(all_heard, self._step_deadline(deadline), ask=True)

    async def commit(self, record: bytes, deadline: int) -> None:
        """Proposes a record until it is applied. The record is idempotent."""
        proposed = False
        async for _ in self._tasks.attempts(deadline, first=POLL_SECONDS, most=POLL_SECONDS):
            if (refusal := self._first.state.refusal()) is not None:
                raise (
                    in_doubt(refusal) if proposed else refusal
                )  # the record may be applied, and may have stopped the group
            try:
                await self._first.proposals.commit(record, deadline)
            except PaxosError as error:
                last, proposed = error, proposed or not isinstance(error, Refused)
            else:
                return
        raise OutcomeUnknown(f"the change of the version was not finished: {last}. You may repeat it")

    def _step_deadline(self, deadline: int) -> int:
        """Returns the time until which a step of an upgrade may wait for other members."""
        now = self._tasks.now()
        return now + min(MAX_WAIT_NS, (deadline - now) // 2)

    async def poll(self, condition: Callable[[], bool], deadline: int, *, ask: bool = False) -> bool:
        """Returns whether a condition holds by the deadline. With ``ask``, asks the members for reports meanwhile."""
        async for _ in self._tasks.attempts(deadline, first=POLL_SECONDS, most=POLL_SECONDS):
            if condition():
                return True
            if ask:
                self.ask()
        return False

    # -- messages

    def reports(self, since: int) -> dict[int, Report]:
        """Returns the other members' reports that were requested at ``since`` or later."""
        return {node: report for node, report in self._reports.items() if report.asked >= since}

    def ask(self) -> None:
        """Asks all members for a report, unless the replies to the last request may still be in flight."""
        if self._engine.now() < self._ask_at:
            return
        self._ask_at = self._first.peers.deadline(0, 1 / ROUND_TRIPS)
        for node in self._first.members.now.ids:
            if node != self._first.node_id:
                self._send(node, AskReport, self._engine.now())

    def _send(self, node: int, kind: type[Report], asked: int) -> None:
        first = self._first
        heard, lacking = self.schemas.heard, self.schemas.lacking
        working = {group.kind for group in self._running.values() if group.error is None} if heard.bound else set()
        serves = {each: heard.newest(each) for each in sorted(working - lacking)}
        format_, applied = first.agreed.newest_format, first.applier.table_applied
        first.peers.send(
            node, kind(asked, format_, applied, self.known, self._entry.codes, serves, self.schemas.stored_versions())
        )

    def _receive(self, node: int, report: Report) -> None:
        if isinstance(report, AskReport):
            self.notice(self._first)  # update the engine's timestamps before the reply reports the applied instances
            self._send(node, Report, report.asked)
        elif report.asked <= self._engine.now():
            self._reports[node] = report
