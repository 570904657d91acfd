"""Brings the class of this node into one group, and decides whether it may lead there (rule 89).

    in the kind's table -> in the group's layout -> its indexes are complete -> the rows fit it
                                                    it answers queries          it is eligible: it may run commands

The running class and older ones are eligible at once. Their rows are checked in the background, and only raise an alarm.

The engine gets the number of an eligible class as the *rank* of this node, which counts before its priority. At the leader, this
module also asks for the work that has no caller.
"""

from __future__ import annotations

import logging
from typing import Final

from paxos.errors import PaxosError, SchemaDiffers
from paxos.group.system.kind_classes import NO_CLASSES, KindClasses
from paxos.group.system.records import ASK_TIME, ClassesSeen, Drop, SchemaStep
from paxos.group.tasks.runner import Task
from paxos.node.cluster.extension import GroupHost
from paxos.status import Leader
from paxos.typed.releases.row_scan import RowScan
from paxos.typed.releases.verdict import Candidate, Verdict
from paxos.typed.tables.dropping import due_drops, layout_after, tables_to_sweep
from paxos.typed.write_sets._write_set_applier import WriteSetApplier

#: The seconds until the next look at a group that catches up, or whose request has failed. They double, up to the longest.
RETRY_SECONDS, LONGEST_RETRY_SECONDS = 0.01, 0.5
#: The time limit of one request, in seconds.
REQUEST_SECONDS: Final = 2.0
#: A node looks this often whether commands have corrected the rows that refuse its class.
RECHECK_SECONDS: Final = 1.0
#: An eligible node is ready when its class leads, or after so many seconds. Its priority may be 0, for example.
HAND_OVER_SECONDS: Final = 4.0
#: A new group waits at most so many seconds for a leader with the class that is being deployed.
FIRST_STATE_SECONDS: Final = 1.5


class Eligibility:
    """The class of this node in one group. Use it on the applying thread only. Any thread may read the attributes."""

    __slots__ = (
        "_begin_by",
        "_caught_up_at",
        "_classes",
        "_eligible_at",
        "_has_warned",
        "_host",
        "_kind_refusal",
        "_last_leader",
        "_look_at",
        "_needs_review",
        "_pause",
        "_planned_by",
        "_rank",
        "_row_warning",
        "_rows",
        "_task",
        "_view",
        "_write_sets",
        "may_run",
        "refusal",
        "unready",
    )  # fmt: skip

    def __init__(self, host: GroupHost, write_sets: WriteSetApplier) -> None:
        self._host, self._write_sets = host, write_sets
        self._view = self._write_sets.view
        self._classes, self._kind_refusal = NO_CLASSES, ""
        #: Whether this node may run commands now, if it leads.
        self.may_run = False
        #: Why this node is not ready in the group, or "". The text has no stored data.
        self.unready = "this node is catching up"
        #: Why the group or its kind refuses the class, or "".
        self.refusal = ""
        self._task: Task | None = None
        self._needs_review = False
        self._look_at: int | None = None  # the time of the timer that calls `review`, in ns
        self._caught_up_at: int | None = None  # the number of instances that were chosen when the group started here
        self._rows = RowScan(host, write_sets, lambda: self.may_run, self.review)
        self._last_leader = ""  # the checksum of the class that has last taken over
        self._row_warning, self._has_warned = "", False
        self._begin_by: int | None = None  # when a new group stops waiting for the deployed class, in ns
        self._eligible_at = 0
        self._rank, self._pause = 1, RETRY_SECONDS
        self._planned_by: Leader | None = None  # the last leadership of this node that has asked its timers
        host.watch(self.review)

    def set_classes(self, classes: KindClasses, refusal: SchemaDiffers | None) -> None:
        """Takes what the first group says about the kind."""
        self._classes, self._kind_refusal = classes, str(refusal or "")
        self.review()

    def refuse_first_state(self, error: TypeError) -> None:
        self._rows.refuse(str(error))
        self.update()

    def review(self, _change: object = None) -> None:
        """Looks at the group in a later step."""
        self._needs_review = True
        if not self._host.state.closed and (self._task is None or self._task.done()):
            self._task = self._host.tasks.start(self._work())

    def update(self) -> None:
        """Call this right after a schema step or a restore, because no command must run on a layout that lacks its class."""
        self._follow_takeover()
        self.may_run = self._is_eligible()
        self.review()

    def seen(self, *, as_leader: bool = False) -> ClassesSeen:
        """Returns what the group will have seen after a schema step of this node."""
        agreed = self._host.agreed
        leaders = self._leaders_after_takeover() if as_leader else agreed.classes_seen.leaders
        return ClassesSeen(leaders, agreed.epoch, max(self._classes.revision, self._seen_revision()))

    def _seen_revision(self) -> int:
        """A restored or recovered group has a new epoch. Its earlier revision may be one of another cluster."""
        agreed = self._host.agreed
        return agreed.classes_seen.revision if agreed.classes_seen.epoch == agreed.epoch else 0

    # -- whether the class is eligible

    def _number(self) -> int:
        return 0 if self._kind_refusal else self._classes.number(self._view.checksum)

    def _candidate(self) -> Candidate:
        return Candidate(self._view.checksum, self._classes, self._host.agreed.classes_seen)

    def _leaders_after_takeover(self) -> tuple[str, ...]:
        return self._candidate().leaders_after_takeover(self._host.voters)

    def _follow_takeover(self) -> None:
        """Forgets that the rows fit when a class takes over, because its predecessor may have written others since.

        A newer class does not count. Otherwise each deployment of a wider type would raise alarms at the old nodes.
        """
        leaders = self._host.agreed.classes_seen.leaders
        if leaders and leaders[-1] != self._last_leader:
            self._last_leader = leaders[-1]
            if 0 < self._classes.shared_number(self._last_leader) <= self._number():
                self._rows.repeat()

    def _awaits_deployed_class(self) -> bool:
        """Whether another voter should make the first state. The class that is being deployed may not hold this one's."""
        host, classes = self._host, self._classes
        deployed = classes.number(classes.last_deployed())
        nodes = [node for node, checksum in classes.members.items() if classes.number(checksum) == deployed]
        can_lead = any(each in host.voters and host.is_connected(each) for each in nodes)
        if deployed == self._number() or not can_lead:
            return False
        if self._begin_by is None:
            self._begin_by = host.tasks.now() + int(host.stretch(FIRST_STATE_SECONDS, 4) * 1e9)
        return host.tasks.now() < self._begin_by

    def _is_eligible(self) -> bool:
        if not self._number():
            return False
        if not self._host.agreed.has_begun:
            return not self._rows.error and not self._awaits_deployed_class()
        if any(self._view.checksum not in each.kept for drops in self._due_drops().values() for each in drops):
            return False  # a late group still has the old values, and its drop would delete the new ones (rule 90)
        return not self._write_sets.reads_wait and (self._rows.fit or not self._candidate().needs_fitting_rows())

    def _due_drops(self) -> dict[int, list[Drop]]:
        drops, states = self._classes.drops, self._view.states.items() if self._classes.drops else ()
        return {id_: due for id_, state in states if (due := due_drops(state.present(), drops, id_, self._host.id))}

    def _is_dropping(self) -> bool:
        """Whether a new class must wait, because it may have a dropped name."""
        return bool(self._due_drops()) or any(tables_to_sweep(each.present()) for each in self._view.states.values())

    # -- the steps

    async def _work(self) -> None:
        host = self._host
        while self._needs_review and not host.state.stopped:
            self._needs_review = False
            if host.state.needs_checkpoint:
                return  # the end of that state starts a review
            if host.is_suspended:
                self._retry()
                return
            self._follow_takeover()
            self.may_run = self._is_eligible()
            if self._has_caught_up():
                self._tell_others()
                if self._number() and not self._due_drops():
                    self._rows.start_if_due()
                await self._step()

    def _retry(self) -> None:
        self._look_again(self._pause)
        self._pause = min(2 * self._pause, LONGEST_RETRY_SECONDS)

    def _look_again(self, seconds: float) -> None:
        at = self._host.tasks.now() + int(seconds * 1e9)

        def look() -> None:
            if self._look_at == at:
                self._look_at = None
                self.review()

        if self._look_at is None or at < self._look_at:
            self._look_at = at
            self._host.tasks.background.later(seconds, look)

    def _has_caught_up(self) -> bool:
        """The states that a replay passes say nothing about the present rows and classes."""
        if self._host.leader is None:
            return False  # the next leader starts a review
        chosen = self._host.known_chosen()
        self._caught_up_at = chosen if self._caught_up_at is None else min(self._caught_up_at, chosen)
        if not self._host.has_applied(self._caught_up_at):
            self._retry()
            return False
        return True

    async def _step(self) -> None:
        host = self._host
        if not host.agreed.has_begun:
            if host.leads() and self.may_run:
                await self._request(ASK_TIME)  # reads wait for the first state
            elif self._begin_by is not None and not (self.may_run or self.refusal):
                if host.leads():
                    host.transfer_leadership()
                self._retry()
        elif self._must_note_takeover():
            await self._request_schema_step({}, self.seen(as_leader=True))
        elif due := self._due_drops():
            layouts = {id_: layout_after(self._view.states[id_].present(), drops) for id_, drops in due.items()}
            await self._request_schema_step(layouts, host.agreed.classes_seen)
        elif self._view.extended and self._knows_members() and not self._is_dropping():
            self._warn_of_history()
            await self._request_schema_step(self._view.extended, self.seen())
        elif host.leads() and (layouts := self._without_unused_classes()):
            await self._request_schema_step(layouts, self.seen())
        elif host.leads():
            await self._step_as_leader()

    async def _step_as_leader(self) -> None:
        leader = self._host.leader
        if self.may_run and self._host.agreed.has_timers and self._planned_by != leader:
            # The last leader may have had another wake_at(), even with the same class.
            if await self._request(ASK_TIME):
                self._planned_by = leader
        elif any([state.has_backfills for state in self._view.states.values()]):
            await self._request(SchemaStep().encode())

    def _must_note_takeover(self) -> bool:
        if not (self.may_run and self._host.leads()):
            return False
        return self._leaders_after_takeover() != self._host.agreed.classes_seen.leaders

    def _warn_of_history(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            states = {id_: state.present() for id_, state in self._view.states.items()}
            description = self._classes.classes[self._view.checksum].description
            for text in self._candidate().history_warnings(states, description):
                self._host.alarms.log(logging.WARNING, "%s", text)

    def _knows_members(self) -> bool:
        """A node with an old view of the members would undo what a node with a newer view has done."""
        classes = self._classes
        is_listed = classes.members.get(self._host.node_id) == self._view.checksum
        return is_listed and self._number() > 0 and not self._has_old_classes()

    def _without_unused_classes(self) -> dict[int, bytes]:
        """Returns the layouts without the classes, and so the indexes, that no member has."""
        used, layouts = set(self._classes.members.values()), {}
        for id_, state in self._view.states.items():
            if state.classes.keys() - used and self._knows_members():
                layouts[id_] = state.present().with_classes(used).layout()
        return layouts

    async def _request_schema_step(self, layouts: dict[int, bytes], seen: ClassesSeen) -> None:
        await self._request(SchemaStep(self._view.basis(self._host.agreed.classes_seen), layouts, seen).encode())

    async def _request(self, record: bytes) -> bool:
        """Returns whether a write set has answered. In any case, the next step begins with a new look at the state."""
        try:
            await self._host.request_write_set(record, self._host.stretch(REQUEST_SECONDS, 2))
        except PaxosError:
            self._retry()
            return False
        self._needs_review, self._pause = True, RETRY_SECONDS
        return True

    # -- what the engine, callers and operators learn

    def _tell_others(self) -> None:
        host, is_eligible = self._host, self._is_eligible()
        if is_eligible and not self._eligible_at:
            self._eligible_at = host.tasks.now()
        self._set_rank(self._number() if is_eligible else 0)
        verdict = self._verdict()
        self._set_refusal(verdict.refusal)
        self._set_row_warning(verdict.warning)
        self.unready = self._why_unready()
        host.set_waiting(None if is_eligible else self.refusal or self.unready)

    def _set_rank(self, rank: int) -> None:
        if rank != self._rank:
            self._rank = rank
            self._host.set_rank(rank)

    def _verdict(self) -> Verdict:
        if not self._number():
            return Verdict(self._kind_refusal)
        if self._due_drops() or self._has_old_classes():
            return Verdict()
        if self._host.agreed.has_begun and self._write_sets.reads_wait:
            return self._candidate().verdict(self._view.refusal(), "")
        return self._candidate().verdict("", self._rows.error)

    def _has_old_classes(self) -> bool:
        """Whether the first group lags behind this one here. This node may then mistake a rollback for a deployment."""
        return self._classes.revision < self._seen_revision()

    def _set_row_warning(self, text: str) -> None:
        if text:
            self._look_again(RECHECK_SECONDS)
        if text and not self._row_warning:
            self._host.alarms.sound("rows-do-not-fit", "%s", text, level=logging.ERROR)
        elif self._row_warning and not text:
            self._host.alarms.end("rows-do-not-fit")
        self._row_warning = text

    def _set_refusal(self, why: str) -> None:
        alarms = self._host.alarms
        if why and not self._kind_refusal:
            release = "newer" if self._candidate().is_rollback() else "previous"
            why = (
                f"{why}. Only nodes with the {release} release run commands in this group. If none is left, start "
                f"the {release} release again"
            )
            self._look_again(RECHECK_SECONDS)
            if not self.refusal:
                alarms.sound("class-refused", "%s", why, level=logging.ERROR)
        elif self.refusal:
            alarms.end("class-refused")
        self.refusal = why

    def _why_unready(self) -> str:
        if self.refusal:
            return "the class of this node is refused: see the alarm in its log"
        own = self._view.checksum
        if not self._number() or self._classes.members.get(self._host.node_id, own) != own:
            return "the first group has not recorded the class of this node yet"
        if not self._host.agreed.has_begun:
            return "the group has no first state yet"
        if not self._is_eligible() and self._is_dropping():
            return "the group deletes dropped values"
        if self._view.extended:
            return "the group has not recorded the class of this node yet"
        if self._write_sets.reads_wait:
            return self._view.unfinished_index()
        if not self._is_eligible() and self._has_old_classes():
            return "this node is catching up"
        if not self._is_eligible():
            return "this node checks whether the rows fit its class"
        if self.unready and self._must_note_takeover():  # the next deployment needs that note
            return "the group has not recorded the class of its leader yet"
        return "a node with an older class still leads" if self._awaits_hand_over() else ""

    def _awaits_hand_over(self) -> bool:
        """A caller of a ready node expects that the new commands work."""
        host, classes = self._host, self._classes
        leading = classes.number(classes.members.get(host.heartbeats_from, ""))
        if not self.unready or host.leads() or not 0 < leading < self._number():
            return False
        left = host.stretch(HAND_OVER_SECONDS) - (host.tasks.now() - self._eligible_at) / 1e9
        if left > 0:
            self._look_again(max(left, RETRY_SECONDS))
        return left > 0
