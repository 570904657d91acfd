"""Manages the deployment of new code on one node, from ``open`` until that code is in force (rule 38).

- With a frozen copy of the old code, the node runs it. A warning, and later an alarm, say why the new code is not in force.
- Without a copy, the node cannot serve. It gives up if another member still runs the old code. Otherwise the leader upgrades
  as soon as all members have the new code.
"""

from __future__ import annotations

import contextlib
import logging
from typing import Final

from paxos.errors import PaxosError, SchemaDiffers, UnknownVersion, VersionRefused, error_repr, kind_title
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

    # -- without the code in force

    async def _get_code_in_force(self) -> None:
        versions, begun, pause = self._versions, self._tasks.now(), 0.005
        try:
            while versions.starting or versions.lacking() or (self.opening and self._waits_for_switch()):
                versions.ask()
                await self._tasks.sleep(pause := min(1.3 * pause, RETRY_SECONDS))
                for kind in sorted(versions.schemas.lacking):
                    self._check_others(kind, begun)
                for kind in versions.lacking():
                    self._check_first_group()
                    await self._upgrade_if_ready(kind, self._tasks.now() - MAX_WAIT_NS)
                self.opening = self.opening and not self._has_waited(begun)
        except (UnknownVersion, VersionRefused) as error:
            self.refusal = error
        finally:
            self.opening = False

    def _waits_for_switch(self) -> bool:
        return any(group.agreed.typed.switch_is_due and group.error is None for group in self._groups.running.values())

    def _others(self) -> set[int]:
        return {node for node, _ in self._versions.members()} - {self._first.node_id}

    def _has_waited(self, begun: int) -> bool:
        waited, others = self._tasks.now() - begun, self._others()
        if not others:
            return waited > ALONE_NS
        silent, up = others - self._versions.reports(begun).keys(), self._first.engine.node.peers()
        return not silent or waited > (MAX_WAIT_NS if any(map(up.get, silent)) else CONNECTING_NS)

    def _check_others(self, kind: str, since: int) -> None:
        """Raises SchemaDiffers if another member runs the code in force. This node could never serve beside it."""
        schemas = self._versions.schemas
        version, code = schemas.heard.newest(kind), schemas.codes[kind] or BYTES
        for node, report in self._versions.reports(since).items():
            if report.serves.get(kind) == version:
                if earlier := schemas.heard.earlier(kind, code):
                    raise SchemaDiffers(
                        f"node {node} runs version {version} of {kind_title(kind)}, but this node has the code of the earlier "
                        f"version {earlier}. {ROLL_BACK}"
                    )
                raise SchemaDiffers(
                    f"node {node} runs version {version} of {kind_title(kind)}, but this node has other code, and no frozen copy "
                    f"of that version: {schemas.changes(kind)}. For a rolling deployment, add the copy with "
                    "Or stop all nodes, and then start all with "
                    f"the new code; see {GUIDE}"
                )

    def _check_first_group(self) -> None:
        """Raises SchemaDiffers if the first group has failed, and no other node can have a checkpoint for it."""
        if (error := self._first.error) is not None and not self._others():
            raise SchemaDiffers(f"the new code cannot come into force: {error_repr(error)}") from error

    async def _upgrade_if_ready(self, kind: str, since: int) -> None:
        first, versions, members = self._first, self._versions, self._versions.members()
        overrules = {kind: first.agreed.versions.version_of(kind)}  # overrule a rollback: no node could run its code
        new, reports = first.agreed.versions.possible(members, kind, overrules).get(kind), versions.reports(since)
        ready = {
            node for node, report in reports.items() if new is not None and report.codes.get(kind, new.code) == new.code
        }
        has_started = versions.reported and not (versions.starting or self._groups.starting)
        if new is not None and first.leads() and has_started and ready >= self._others():
            try:
                await versions.trials.run_for_upgrade(kind, new.code)
            except VersionRefused:
                if kind in versions.trials.failed:
                    raise
                return  # a group has not answered, so the next round tries again
            record, seconds = Raise(members, 0, kind, overrules, only_code=True), first.peers.stretch(RETRY_SECONDS)
            with contextlib.suppress(PaxosError):  # the next round tries again
                first.proposals.submit_cluster_record(NOBODY, record.encode(), seconds)

    # -- before the upgrade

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
