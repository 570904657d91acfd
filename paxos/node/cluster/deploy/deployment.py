"""Manages the deployment of new code on one node, from ``open`` until the old code is not needed any more (rule 38).

- With a frozen copy of the old code, the node runs it. A warning, and later an alarm, say why the new code is not in force.
- Without a copy, the node cannot serve. It gives up if another member still runs the old code, or if it is alone and its log
  needs that code. Otherwise the leader upgrades as soon as all members are ready.
- After an upgrade, each group gets a checkpoint. So no later start needs the old code.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import shlex
from typing import Final

from paxos.errors import PaxosError, SchemaDiffers, UnknownVersion, VersionRefused, error_repr, group_title, kind_title
from paxos.group.group import GroupRuntime
from paxos.group.system.deploy.schemas import BYTES, GUIDE, ROLL_BACK
from paxos.group.system.records import Raise
from paxos.group.tasks.completion import NOBODY
from paxos.group.tasks.runner import Task, Tasks
from paxos.logger import logger
from paxos.node.cluster.deploy.versions import MAX_WAIT_NS, RETRY_SECONDS, Versions
from paxos.node.cluster.groups import Groups

#: ``open`` waits this many ns for connections to the other members. A node that is alone waits longer, for its own upgrade.
CONNECTING_NS, ALONE_NS = 10**9, 60 * 10**9
#: Deployed code that is not in force after this many ns raises an alarm.
OVERDUE_NS: Final = 3600 * 10**9
#: The maximum number of post-upgrade checkpoints that begin per second.
CHECKPOINTS_PER_SECOND: Final = 20


class Deployment:
    """Tracks the deployment on this node. Use it on the applying thread. Any thread may read the attributes."""

    def __init__(self, groups: Groups, versions: Versions, tasks: Tasks) -> None:
        self._groups, self._first, self._versions, self._tasks = groups, groups.first, versions, tasks
        #: Whether ``open`` must wait, and the error that it must raise afterwards.
        self.opening = False
        self.refusal: PaxosError | None = None
        self._without_code: Task | None = None
        self._logged: list[str] = []
        self._overdue_at: float | None = None
        versions.ask_about_groups(self._is_ready, self.unsaved)

    def begin(self) -> None:
        """Call this after the first group has started."""
        if self._versions.schemas.lacking:
            self.opening = True
            self._without_code = self._tasks.start(self._get_code_in_force())

    def tend(self) -> None:
        """Call this every second."""
        if self._versions.schemas.unwritten:
            self._versions.schemas.write()
        if self.refusal is not None:
            # Repeat this at each call, because a group may be new, or may have resumed from a fetched checkpoint.
            for kind in self._versions.lacking():
                self._versions.schemas.stop(kind, self.refusal)
        elif self._versions.lacking() and (self._without_code is None or self._without_code.done()):
            self._without_code = self._tasks.start(self._get_code_in_force())
        if not self._versions.starting:
            self._tell_why_not_in_force()
            self._checkpoint_upgraded()
            for kind in self._versions.schemas.heard.stopped:
                self._versions.schemas.forget_stops(kind, self._is_ready(kind))

    # -- without the code in force

    def _of_kind(self, kind: str) -> list[GroupRuntime]:
        groups = [group for group in self._groups.running.values() if group.kind == kind and not group.state.tombstoned]
        return [group for group in groups if not group.id or self._takes_part(group)]

    def _takes_part(self, group: GroupRuntime) -> bool:
        """Whether this node is a member of a group. No leader talks to a node that has yet to join, or that has left."""
        return group.members.now.get(group.node_id) is not None and not self._groups.has_moved(group.id)

    def _is_ready(self, kind: str) -> bool:
        """Whether the groups of a kind have applied their logs. After the upgrade, the old code could no longer do that."""
        version = self._first.agreed.versions.version_of(kind)
        return not (self._versions.starting or self._groups.starting) and all(
            group.error is None
            and group.leadership.settled
            and group.applied + 1 >= max(group.engine.chosen(), group.engine.backlog()[0])
            and (group.agreed.goal == version or not group.agreed.typed.begun)
            for group in self._of_kind(kind)
        )

    async def _get_code_in_force(self) -> None:
        versions, begun, pause = self._versions, self._tasks.now(), 0.005
        try:
            while versions.starting or versions.lacking() or (self.opening and self._waits_for_switch()):
                versions.ask()
                await self._tasks.sleep(pause := min(1.3 * pause, RETRY_SECONDS))
                for kind in sorted(versions.schemas.lacking):
                    self._check_others(kind, begun)
                for kind in versions.lacking():
                    self._check_own_log(kind)
                    await self._upgrade_if_ready(kind, self._tasks.now() - MAX_WAIT_NS)
                self.opening = self.opening and not self._has_waited(begun)
        except (UnknownVersion, VersionRefused) as error:
            self.refusal = error
        finally:
            self.opening = False

    def _waits_for_switch(self) -> bool:
        return any(group.agreed.typed.waits and group.error is None for group in self._groups.running.values())

    def _others(self) -> set[int]:
        return {node for node, _ in self._versions.members()} - {self._first.node_id}

    def _has_waited(self, begun: int) -> bool:
        waited, others = self._tasks.now() - begun, self._others()
        if not others:
            return waited > ALONE_NS
        silent, up = others - self._versions.reports(begun).keys(), self._first.engine.node.peers()
        return not silent or waited > (MAX_WAIT_NS if any(map(up.get, silent)) else CONNECTING_NS)

    def _check_others(self, kind: str, since: int) -> None:
        """Raises SchemaDiffers if another member runs the code in force. That member's next value would stop this node."""
        schemas = self._versions.schemas
        version, code = schemas.heard.newest(kind), schemas.codes[kind] or BYTES
        for node, report in self._versions.reports(since).items():
            if report.serves.get(kind) == version:
                if schemas.heard.accepted_stops(kind):
                    raise SchemaDiffers(
                        f"the code of version {version} of {kind_title(kind)} has not stopped node {node}, so no other code may "
                        "take its place yet. If that node is only behind, let it reach the failed instance, and run `paxos "
                        "admin accept-code` there. Then start this node again. Otherwise start it with the old code"
                    )
                if earlier := schemas.heard.earlier(kind, code):
                    raise SchemaDiffers(
                        f"node {node} runs version {version} of {kind_title(kind)}, but this node has the code of the earlier "
                        f"version {earlier}. {ROLL_BACK}"
                    )
                raise SchemaDiffers(
                    f"node {node} runs version {version} of {kind_title(kind)}, but this node has other code, and no frozen copy "
                    f"of that version: {schemas.changes(kind)}. For a rolling deployment, add the copy with "
                    f"{code.freeze_command}. Or start the old code again, stop all nodes in order, and then start all with "
                    f"the new code; see {GUIDE}"
                )

    def _check_own_log(self, kind: str) -> None:
        """Raises SchemaDiffers if a group has failed, and no other node can have a checkpoint for it."""
        for group in () if self._others() else self._of_kind(kind):
            if isinstance(group.error, UnknownVersion) and not self._versions.schemas.heard.accepted_stops(kind):
                directory = shlex.quote(os.path.dirname(self._first.engine.files().path))
                raise SchemaDiffers(
                    f"{group.error}. The log has values after the last checkpoint, as it does after a kill, or after an "
                    f"exit without close(). If the new code may apply them again, run `paxos admin accept-code {directory}`, "
                    "which names the risk"
                )
            if group.error is not None:
                raise SchemaDiffers(f"the new code cannot come into force: {error_repr(group.error)}") from group.error

    async def _upgrade_if_ready(self, kind: str, since: int) -> None:
        first, versions, members = self._first, self._versions, self._versions.members()
        overrules = {kind: first.agreed.versions.version_of(kind)}  # overrule a rollback: no node could run its code
        new, reports = first.agreed.versions.possible(members, kind, overrules).get(kind), versions.reports(since)
        ready = {
            node
            for node, report in reports.items()
            if new is not None and report.codes.get(kind, new.code) == new.code and kind not in report.unready
        }
        if new is not None and first.leads() and versions.reported and ready >= self._others() and self._is_ready(kind):
            try:
                await versions.trials.run_for_upgrade(kind, new.code)
            except VersionRefused:
                if kind in versions.trials.failed:
                    raise
                return  # a group has not answered, so the next round tries again
            record, seconds = Raise(members, 0, kind, overrules, only_code=True), first.peers.stretch(RETRY_SECONDS)
            with contextlib.suppress(PaxosError):  # the next round tries again
                first.proposals.submit_cluster_record(NOBODY, record.encode(), seconds)

    # -- before and after the upgrade

    def tell_of_copies(self) -> None:
        """Warns that frozen copies are running. Call this once caught up: a one-node script may exit before :meth:`tend`."""
        for kind in () if self._others() else self._versions.deployed():
            if self._first.agreed.versions.rules_of(kind).code and not self._versions.lacks(kind):
                logger.warning("%s runs its earlier code until the upgrade; see %s", kind_title(kind), GUIDE)

    def _tell_why_not_in_force(self) -> None:
        reasons, alarms = list(self._versions.waits_for(self._versions.deployed())), self._first.alarms
        for reason in [reason for reason in reasons if reason not in self._logged]:
            logger.warning("%s", reason)
        self._logged = reasons
        if not reasons:
            self._overdue_at = None
            alarms.end("upgrade-overdue")
        elif self._overdue_at is None:
            self._overdue_at = self._tasks.now() + OVERDUE_NS
        elif self._tasks.now() >= self._overdue_at:
            self._overdue_at = float("inf")
            alarms.sound("upgrade-overdue", "for an hour, %s", ". And ".join(reasons), level=logging.WARNING)

    def unsaved(self) -> dict[str, str]:
        """For each kind that was rolled back: names the groups whose next start on this node needs the withdrawn code."""
        schemas, found = self._first.agreed.versions.schemas, {}
        for kind in schemas.withdrawn:
            behind = [
                each for each in self._of_kind(kind) if each.error or each.needs_code_before(schemas.newest(kind))
            ]
            if behind:
                found[kind] = group_title(behind[0].name) + f" and of {len(behind) - 1} more" * (len(behind) > 1)
                if any(each.error for each in behind):
                    found[kind] += " (a failed group first needs `paxos admin skip` or `paxos admin accept-code`)"
            elif self._versions.starting or self._groups.starting:
                found[kind] = "the groups that it is still starting"
            elif self._versions.schemas.unwritten:
                found[kind] = "its schemas, because a write has failed"
        return found

    def _checkpoint_upgraded(self) -> None:
        upgraded = self._versions.upgraded
        for id_ in list(itertools.islice(upgraded, CHECKPOINTS_PER_SECOND)):
            del upgraded[id_]
            group = self._groups.running.get(id_)
            if group is not None and group.error is None and group.checkpoints.newest <= group.agreed.typed.switched_at:
                upgraded[id_] = None  # the group stays queued until its checkpoint has succeeded
                if group.checkpoints.able and group.checkpoints.may_make():
                    group.checkpoints.make(lambda manifest, error: None)
