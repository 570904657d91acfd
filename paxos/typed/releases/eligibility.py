"""Decides whether this node's release of the code may lead a group, and drives the schema change that lets it (rule 89).

In a typed group, only the leader runs commands, and the others copy its changes. During a rolling upgrade, the nodes run
different releases. Each release has a *schema*, which a checksum identifies; see schema.py. Each node has one
:class:`Eligibility` for each typed group, which takes its schema through these stages:

    recorded     The *recorded schemas* of the group's kind have the schema, and give it a number. A newer schema has a higher
        |        number. They are in the *first group*, which holds the cluster's metadata.
        v
    laid out     The group's *layout* has the schema, with its tables and indexes. This node computes the new layout, and sends
        |        it to the leader as a *schema step*.
        v
    indexed      The leader has backfilled the new indexes, and the recorded backfills on which the schema relies are complete.
        |        From now on, this node answers queries.
        v
    eligible     A scan at this node has found that the schema allows all stored rows: the rows *fit*. From now on, this node
                 may run commands.

Some schemas need not wait for the scan, so that no row blocks a restart, a failover, a rollback or a repair; see verdict.py. The
number of an eligible schema is the node's *rank* in elections. The rank counts before the priority, so the newest one leads.

A new group has no layout. Its first write set makes the *first state*: the layout of the first leader's schema, and what its
``__init__`` has stored. Until then ``agreed.has_begun`` is False, and a recorded schema needs no further stage.

**The loop.** Each event that may matter schedules a *review*. As in a Kubernetes controller, a review compares the applied state
with the wanted one, and sends at most one request; see ``_send_next_request``. So a failed request needs only another review.

**Why this is safe.** Several nodes may compute schema steps at once. Each step carries a checksum of the state from which it was
computed, and the leader ignores it if that state has changed: a compare-and-swap. The first group may also lag at this node. So
``agreed.schemas_seen`` keeps the highest revision of the recorded schemas that a step has used. A node with an older revision
neither adds a schema to the layout nor removes one.

write_set_maker.py owns this object. It reads ``may_run`` before each write set.
"""

import logging
from typing import Final

from paxos.errors import PaxosError, SchemaDiffers
from paxos.group.system.recorded_schemas import NO_SCHEMAS, RecordedSchemas
from paxos.group.system.records import ASK_TIME, Drop, SchemasSeen, SchemaStep
from paxos.group.tasks.runner import Task
from paxos.node.cluster.extension import GroupHost
from paxos.status import Leader
from paxos.typed.bookkeeping import bookkeeping_of
from paxos.typed.releases.row_scan import PAGE_PAUSE_SECONDS, RowScan
from paxos.typed.releases.verdict import Candidate, SchemaVerdict
from paxos.typed.tables.dropping import due_drops, layout_after, tables_to_sweep
from paxos.typed.tables.old_callers import old_caller
from paxos.typed.tables.recorded_backfills import kept_records
from paxos.typed.tentative import Tentative
from paxos.typed.write_sets._write_set_applier import WriteSetApplier

#: The seconds until the next review of a group that catches up, or whose request has failed. They double, up to the longest.
RETRY_SECONDS, LONGEST_RETRY_SECONDS = 0.01, 0.5
#: The time limit of one request, in seconds.
REQUEST_SECONDS: Final = 2.0
#: A node checks this often whether commands have corrected the rows that refuse its schema.
RECHECK_SECONDS: Final = 1.0
#: An eligible node is ready when its schema leads, or after so many seconds. Its priority may be 0, for example.
HAND_OVER_SECONDS: Final = 4.0
#: A new group waits at most so many seconds for a leader with the schema that is being deployed.
FIRST_STATE_SECONDS: Final = 1.5

#: A request that has no calls. It only causes the leader to make a write set.
_EMPTY_REQUEST: Final = ASK_TIME


class Eligibility:
    """The schema of this node in one group. Use it on the applying thread only. Any thread may read the public attributes."""

    __slots__ = (
        "__weakref__",
        "_catch_up_target",
        "_cluster_refusal",
        "_eligible_at",
        "_first_state_deadline",
        "_has_logged_history",
        "_host",
        "_leading_schema",
        "_needs_review",
        "_rank",
        "_recorded",
        "_retry_seconds",
        "_review_at",
        "_row_scan",
        "_row_warning",
        "_task",
        "_timers_refreshed_in",
        "_view",
        "_write_sets",
        "may_run",
        "refusal",
        "unready",
    )  # fmt: skip

    def __init__(self, host: GroupHost, write_sets: WriteSetApplier) -> None:
        self._host = host
        self._write_sets = write_sets
        self._view = write_sets.view  # the schema of this node, and the applied state of each state machine
        #: Whether this node may run commands now, if it leads.
        self.may_run = False
        #: Why this node is not ready in the group, or "". The text has no stored data.
        self.unready = "this node is catching up"
        #: Why the group or the cluster refuses the schema, or "".
        self.refusal = ""

        # The inputs of the decision.
        self._recorded = NO_SCHEMAS
        self._cluster_refusal = ""
        self._row_scan = RowScan(host, write_sets, lambda: self.may_run, self._schedule_review)
        self._leading_schema = ""  # the checksum of the schema that has last taken over
        self._first_state_deadline: int | None = None  # when a new group stops waiting for the deployed schema, in ns

        # The loop.
        self._task: Task | None = None
        self._needs_review = False
        self._review_at: int | None = None  # when the earliest timer for a review fires, in ns
        self._retry_seconds = RETRY_SECONDS
        self._catch_up_target: int | None = None  # the number of instances that were chosen when the group started here
        self._timers_refreshed_in: Leader | None = (
            None  # the last term of this node in which it has refreshed the timers
        )

        # The values that this object has last reported.
        self._rank = 1  # the rank with which each group starts
        self._eligible_at = 0  # when the schema was first reported as eligible, in ns. 0: never
        self._row_warning = ""
        self._has_logged_history = False
        host.watch(self._schedule_review)
        for state in self._view.states.values():
            state.on_unreadable(self._schedule_review)

    def set_schemas(self, recorded: RecordedSchemas, refusal: SchemaDiffers | None) -> None:
        """Takes the recorded schemas of the group's kind, and the reason why they refuse the schema of this node, if any."""
        self._recorded = recorded
        for id_, machine in self._view.machines.items():
            for each in recorded.schemas.values():
                bookkeeping_of(machine).old_callers.update(old_caller(type(machine), id_, each.description))
        if (own := recorded.schemas.get(self._view.checksum)) is not None:
            self._write_sets.take_description(own.description)
        self._cluster_refusal = "" if refusal is None else str(refusal)
        self._schedule_review()

    def refuse_first_state(self, error: TypeError) -> None:
        """Gives up leading a new group, because the schema of this node could not make its first state."""
        self._row_scan.refuse(str(error))
        self.update()

    def update(self) -> None:
        """Recomputes ``may_run`` at once, and schedules a review.

        Call this right after a schema step or a restore, because no command must run on a layout that lacks its schema.
        """
        self._rescan_after_takeover()
        self.may_run = self._is_eligible()
        self._schedule_review()

    def next_schemas_seen(self, *, as_leader: bool = False) -> SchemasSeen:
        """Returns the value to which a schema step of this node sets ``agreed.schemas_seen``.

        It has the highest known revision of the recorded schemas. With ``as_leader``, it also says that this node leads.
        """
        agreed = self._host.agreed
        leaders = self._leaders_after_takeover() if as_leader else agreed.schemas_seen.leaders
        unchecked = self._candidate().unchecked_after(has_passed=as_leader or self._row_scan.fit)
        return SchemasSeen(leaders, agreed.epoch, max(self._recorded.revision, self._group_revision()), unchecked)

    # -- the records of backfills (rule 101)

    def layouts_with_kept_records(self) -> dict[int, bytes]:
        """Returns a new layout for each state machine whose records are not those that this schema keeps."""
        layouts = {}
        for id_, machine in self._view.machines.items():
            state = self._view.states[id_].present()
            if (records := kept_records(state, type(machine), self._view.roles.get(id_, {}))) != state.records:
                layouts[id_] = state._replace(records=records).layout()
        return layouts

    def first_layouts(self, states: dict[int, Tentative]) -> dict[int, bytes]:
        """Returns the layouts with which a new group starts complete. A record without a table gets no cursor."""
        kept = {id_: dict.fromkeys(roles, "") for id_, roles in self._view.roles.items()}
        return {id_: states[id_].state._replace(records=records).layout() for id_, records in kept.items()}

    # -- the recorded schemas

    def _schema_number(self) -> int:
        """Returns the number of this node's schema, or 0 if the cluster lacks or refuses it."""
        return 0 if self._cluster_refusal else self._recorded.number(self._view.checksum)

    def _is_recorded(self) -> bool:
        return self._schema_number() > 0

    def _group_revision(self) -> int:
        """Returns their highest revision that a schema step of this group has used in the present epoch.

        A restored or recovered group has a new epoch. Its earlier revision may be one of another cluster, so it counts as 0.
        """
        agreed = self._host.agreed
        return agreed.schemas_seen.revision if agreed.schemas_seen.epoch == agreed.epoch else 0

    def _first_group_lags(self) -> bool:
        """Whether the first group lags behind this one here. This node may then mistake a rollback for a deployment."""
        return self._recorded.revision < self._group_revision()

    def _may_change_schemas(self) -> bool:
        """Whether the recorded schemas are recent enough here to add schemas to the layout, or to remove them.

        A node with an old view of the members would undo what a node with a newer view has done.
        """
        lists_own_schema = self._recorded.members.get(self._host.node_id) == self._view.checksum
        return lists_own_schema and self._is_recorded() and not self._first_group_lags()

    # -- whether the schema is eligible

    def _is_eligible(self) -> bool:
        if not self._is_recorded():
            return False
        if not self._host.agreed.has_begun:
            return not self._row_scan.error and not self._awaits_deployed_schema()
        if self._may_reuse_dropped_name():
            return False
        if not self._answers_queries() or self._view.why_unreadable() or self._view.unchecked_entries():
            return False
        return self._row_scan.fit or not self._candidate().needs_fitting_rows()

    def _answers_queries(self) -> bool:
        """Whether the layout has the schema, its indexes are complete, and no restore is running."""
        return not self._write_sets.reads_wait

    def _candidate(self) -> Candidate:
        return Candidate(self._view.checksum, self._recorded, self._host.agreed.schemas_seen)

    def _leaders_after_takeover(self) -> tuple[str, ...]:
        return self._candidate().leaders_after_takeover(self._host.voters)

    def _rescan_after_takeover(self) -> None:
        """Discards a passed scan when another schema has taken over, because the previous leader may have written rows since.

        The takeover of a newer schema is ignored. Otherwise each deployment of a wider type would raise alarms at the old nodes.
        """
        leaders = self._host.agreed.schemas_seen.leaders
        if leaders and leaders[-1] != self._leading_schema:
            self._leading_schema = leaders[-1]
            if 0 < self._recorded.shared_number(self._leading_schema) <= self._schema_number():
                self._row_scan.repeat()

    def _awaits_deployed_schema(self) -> bool:
        """Whether this node leaves the first state to a connected voter with the schema that is being deployed.

        That schema might not accept the rows that this one would store. The first call that returns True starts the deadline.
        """
        host, recorded = self._host, self._recorded
        deployed = recorded.number(recorded.last_deployed())
        deployed_at = [node for node, checksum in recorded.members.items() if recorded.number(checksum) == deployed]
        has_connected_voter = any(node in host.voters and host.is_connected(node) for node in deployed_at)
        if deployed == self._schema_number() or not has_connected_voter:
            return False
        if self._first_state_deadline is None:
            wait_seconds = host.stretch(FIRST_STATE_SECONDS, exchanges=4)
            self._first_state_deadline = host.tasks.now() + int(wait_seconds * 1e9)
        return host.tasks.now() < self._first_state_deadline

    # -- drops: an operator's orders to delete the values of an attribute, a table or a field (rule 90)

    def _due_drops(self) -> dict[int, list[Drop]]:
        """Returns the drops that the cluster has recorded and this group has not begun, by the id of the state machine."""
        found: dict[int, list[Drop]] = {}
        if self._recorded.drops:
            for id_, state in self._view.states.items():
                if drops := due_drops(state.present(), self._recorded.drops, id_, self._host.id):
                    found[id_] = drops
        return found

    def _may_reuse_dropped_name(self) -> bool:
        """Whether a due drop does not list this schema among those that lack its name.

        Such a schema would read the old values under that name, and the drop would then delete the new ones.
        """
        return any(self._view.checksum not in drop.kept for drops in self._due_drops().values() for drop in drops)

    def _is_dropping(self) -> bool:
        """Whether a drop is due, or still sweeps a table. No schema is recorded meanwhile, because it may reuse the name."""
        return bool(self._due_drops()) or any(tables_to_sweep(each.present()) for each in self._view.states.values())

    # -- the loop

    def _schedule_review(self, _change: object = None) -> None:
        self._needs_review = True
        if not self._host.state.closed and (self._task is None or self._task.done()):
            self._task = self._host.tasks.start(self._review())

    def _review_after(self, seconds: float) -> None:
        """Sets a timer for a review, unless one fires by then anyway. A timer that an earlier one has replaced does nothing."""
        at = self._host.tasks.now() + int(seconds * 1e9)

        def on_timer() -> None:
            if self._review_at == at:
                self._review_at = None
                self._schedule_review()

        if self._review_at is None or at < self._review_at:
            self._review_at = at
            self._host.tasks.background.later(seconds, on_timer)

    def _retry_with_backoff(self) -> None:
        self._review_after(self._retry_seconds)
        self._retry_seconds = min(2 * self._retry_seconds, LONGEST_RETRY_SECONDS)

    async def _review(self) -> None:
        host = self._host
        while self._needs_review and not host.state.stopped:
            self._needs_review = False
            if host.state.needs_checkpoint:
                return  # the end of that state schedules a review
            if host.is_suspended:
                self._retry_with_backoff()
                return
            if self._answers_queries() and (unchecked := self._view.unchecked_entries()):
                unchecked[0].check_page()
                self._review_after(PAGE_PAUSE_SECONDS)
            self._rescan_after_takeover()
            self.may_run = self._is_eligible()
            if self._has_caught_up():
                self._report_status()
                if self._is_recorded() and not self._due_drops():
                    self._row_scan.start_if_due()
                await self._send_next_request()

    def _has_caught_up(self) -> bool:
        """Whether this node has applied what was chosen when it started. If not, another review will follow.

        The states that a replay passes say nothing about the present rows and schemas.
        """
        if self._host.leader is None:
            return False  # the next leader schedules a review
        chosen = self._host.known_chosen()
        self._catch_up_target = chosen if self._catch_up_target is None else min(self._catch_up_target, chosen)
        if not self._host.has_applied(self._catch_up_target):
            self._retry_with_backoff()
            return False
        return True

    # -- requests to the leader, which may be this node

    async def _send_next_request(self) -> None:
        """Sends the first of these requests that is needed, and waits for it.

        1. Make the first state (leader).
        2. Record that the schema of this node leads (leader).
        3. Begin the due drops.
        4. Add the schema of this node to the layouts.
        5. Record that the schema of this node has passed the check of the rows.
        6. Remove the schemas that no member has (leader).
        7. Refresh the timers, or else do a page of a backfill (leader).
        """
        host = self._host
        if not host.agreed.has_begun:
            await self._begin_group()
        elif self._must_record_takeover():
            await self._request_schema_step({}, self.next_schemas_seen(as_leader=True))
        elif due := self._due_drops():
            layouts = {id_: layout_after(self._view.states[id_].present(), drops) for id_, drops in due.items()}
            await self._request_schema_step(layouts, host.agreed.schemas_seen)
        elif self._may_add_schema() and not self._is_dropping():
            self._log_history_warnings()
            await self._request_schema_step(self._view.extended, self.next_schemas_seen())
        elif self._row_scan.fit and self._candidate().is_unchecked():
            await self._request_schema_step({}, self.next_schemas_seen())
        elif host.leads():
            if layouts := self._layouts_without_unused_schemas():
                await self._request_schema_step(layouts, self.next_schemas_seen())
            else:
                await self._refresh_timers_or_backfill()

    async def _begin_group(self) -> None:
        """Gets a new group its first state. Reads wait for it, so it must not depend on the first command."""
        host = self._host
        yields_to_deployed_schema = self._first_state_deadline is not None and not self.may_run and not self.refusal
        if host.leads() and self.may_run:
            await self._request(_EMPTY_REQUEST)  # the first write set always has the first state
        elif yields_to_deployed_schema:
            if host.leads():
                host.transfer_leadership()
            self._retry_with_backoff()

    async def _refresh_timers_or_backfill(self) -> None:
        leader = self._host.leader
        if self.may_run and self._host.agreed.has_timers and self._timers_refreshed_in != leader:
            # Each write set says when the next timer is due. The previous leader may have computed that with another
            # wake_at(), because the checksum of a schema does not cover the bodies of its methods.
            if await self._request(_EMPTY_REQUEST):
                self._timers_refreshed_in = leader
        elif any([state.has_backfills for state in self._view.states.values()]):
            await self._request(SchemaStep().encode())  # an empty step asks for one page
        elif self.may_run and self.layouts_with_kept_records():
            await self._request(_EMPTY_REQUEST)  # these layouts precede the next write set of this leader

    def _must_record_takeover(self) -> bool:
        """Whether this node leads and is eligible, but ``agreed.schemas_seen`` still names other leading schemas."""
        if not (self.may_run and self._host.leads()):
            return False
        return self._leaders_after_takeover() != self._host.agreed.schemas_seen.leaders

    def _layout_lacks_schema(self) -> bool:
        """Whether the schema fits the recorded types, but is not recorded yet. ``view.extended`` then has the new layouts."""
        return bool(self._view.extended)

    def _may_add_schema(self) -> bool:
        may_add = self._layout_lacks_schema() and self._may_change_schemas() and not self._default_error()
        return may_add and not self._view.why_unfilled()  # a node whose first group lags would not know of the backfill

    def _layouts_without_unused_schemas(self) -> dict[int, bytes]:
        """Returns a new layout for each state machine that has a schema which no member runs. Its indexes go with it."""
        used = set(self._recorded.members.values())
        layouts = {}
        for id_, state in self._view.states.items():
            unused = state.classes.keys() - used
            if unused and self._may_change_schemas():
                layouts[id_] = state.present().with_schemas(used).layout()
        return layouts

    async def _request_schema_step(self, layouts: dict[int, bytes], schemas_seen: SchemasSeen) -> None:
        """Asks the leader to replace these layouts and ``agreed.schemas_seen``, unless its state differs from this node's."""
        expected_checksum = self._view.basis(self._host.agreed.schemas_seen)
        await self._request(SchemaStep(expected_checksum, layouts, schemas_seen).encode())

    async def _request(self, record: bytes) -> bool:
        """Returns whether a write set has answered the request. Another review follows in either case."""
        try:
            await self._host.request_write_set(record, self._host.stretch(REQUEST_SECONDS, exchanges=2))
        except PaxosError:
            self._retry_with_backoff()
            return False
        self._needs_review = True
        self._retry_seconds = RETRY_SECONDS
        return True

    # -- reports to the engine, callers and operators

    def _report_status(self) -> None:
        host = self._host
        is_eligible = self._is_eligible()
        if is_eligible and not self._eligible_at:
            self._eligible_at = host.tasks.now()
        self._set_rank(self._schema_number() if is_eligible else 0)  # a node with rank 0 does not want to lead
        verdict = self._verdict()
        self._set_refusal(verdict.refusal)
        self._set_row_warning(self._view.why_unreadable() or verdict.warning)
        self.unready = self._why_unready()
        why_calls_wait = self.refusal if self.refusal else self.unready
        host.set_waiting(None if is_eligible else why_calls_wait)

    def _set_rank(self, rank: int) -> None:
        if rank != self._rank:
            self._rank = rank
            self._host.set_rank(rank)

    def _verdict(self) -> SchemaVerdict:
        """Returns why the schema is refused, or why it may lead only with a warning. Both are empty if nothing is known."""
        if not self._is_recorded():
            return SchemaVerdict(refusal=self._cluster_refusal)
        if self._due_drops() or self._first_group_lags():
            # An alarm might be false, because the layout or the recorded schemas are about to change.
            return SchemaVerdict()
        if self._host.agreed.has_begun and not self._answers_queries():
            return self._candidate().verdict(layout_error=self._view.refusal() or self._default_error(), row_error="")
        return self._candidate().verdict(layout_error="", row_error=self._row_scan.error)

    def _default_error(self) -> str:
        if not self._layout_lacks_schema():
            return ""
        states = {id_: state.present() for id_, state in self._view.states.items()}
        return self._candidate().refused_default(states, {id_: type(each) for id_, each in self._view.machines.items()})

    def _set_row_warning(self, text: str) -> None:
        if text:
            self._review_after(RECHECK_SECONDS)
        if text and not self._row_warning:
            self._host.alarms.sound("rows-do-not-fit", "%s", text, level=logging.ERROR)
        elif self._row_warning and not text:
            self._host.alarms.end("rows-do-not-fit")
        self._row_warning = text

    def _set_refusal(self, why: str) -> None:
        """Sets ``refusal``. The alarm is only for a refusal by the data of this group, and not for one by the cluster."""
        alarms = self._host.alarms
        if why and not self._cluster_refusal:
            release = "newer" if self._candidate().is_rollback() else "previous"
            why = (
                f"{why}. Only nodes with the {release} release run commands in this group. If none is left, start "
                f"the {release} release again"
            )
            self._review_after(RECHECK_SECONDS)
            if not self.refusal:
                alarms.sound("schema-refused", "%s", why, level=logging.ERROR)
        elif self.refusal:
            alarms.end("schema-refused")
        self.refusal = why

    def _log_history_warnings(self) -> None:
        """Logs, once, the signs that the group has had other releases than the schema expects, such as a skipped one."""
        if not self._has_logged_history:
            self._has_logged_history = True
            states = {id_: state.present() for id_, state in self._view.states.items()}
            description = self._recorded.schemas[self._view.checksum].description
            for text in self._candidate().history_warnings(states, description):
                self._host.alarms.log(logging.WARNING, "%s", text)

    def _why_unready(self) -> str:
        """Returns the next value of ``unready``: the first stage that the schema has not reached, or ""."""
        if self.refusal:
            return "the schema of this node is refused: see the alarm in its log"
        own = self._view.checksum
        lists_other_schema = self._recorded.members.get(self._host.node_id, own) != own
        if not self._is_recorded() or lists_other_schema:
            return "the first group has not recorded the schema of this node yet"
        if not self._host.agreed.has_begun:
            return "the group has no first state yet"
        if not self._is_eligible() and self._is_dropping():
            return "the group deletes dropped values"
        if self._layout_lacks_schema():
            return "the group has not recorded the schema of this node yet"
        if not self._answers_queries():
            return self._view.unfinished_index()
        if self._view.why_unreadable() or self._row_scan.has_zones is False:
            return "this node cannot read a stored value: see the alarm in its log"
        if not self._is_eligible() and self._first_group_lags():
            return "this node is catching up"
        if not self._is_eligible() or self._row_scan.has_zones is None:
            return "this node checks whether the rows fit its schema"
        if not self.unready:
            return ""  # the two reasons below delay readiness, but do not take it back
        if self._must_record_takeover():  # the next deployment needs that record
            return "the group has not recorded the schema of its leader yet"
        return "a node with an older schema still leads" if self._awaits_hand_over() else ""

    def _awaits_hand_over(self) -> bool:
        """Whether an older schema still leads, and the wait for it has not run out. If so, a review follows at its end.

        A caller of a ready node expects that the new commands work, and only the leader runs them.
        """
        host, recorded = self._host, self._recorded
        leader_number = recorded.number(recorded.members.get(host.heartbeats_from, ""))
        leader_is_older = 0 < leader_number < self._schema_number()
        if host.leads() or not leader_is_older:
            return False
        seconds_left = host.stretch(HAND_OVER_SECONDS) - (host.tasks.now() - self._eligible_at) / 1e9
        if seconds_left > 0:
            self._review_after(max(seconds_left, RETRY_SECONDS))
        return seconds_left > 0
