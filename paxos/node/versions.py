"""The versions of the rules, and the format of the cluster, as one node sees them (rule 38).

A node reports the versions that its code knows with a chosen record, its *row*. Another record raises the versions, as far as
the rows allow: see :mod:`paxos.system.agreed`. A node may have gone back to an older release since its last report. So
the format is raised only after each member has just said that it knows the new format.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from paxos.errors import PaxosError
from paxos.machine.inspection import UNVERSIONED, Span, fingerprint
from paxos.node.stamps import Stamps
from paxos.node.upgrading import Upgrading
from paxos.system.agreed import FIRST
from paxos.system.records import Incarnation, Knows
from paxos.tasks.completion import NOBODY
from paxos.tasks.messages import AskReport, Report

if TYPE_CHECKING:
    from paxos.engine._node_base import NodeBase
    from paxos.group.group import Group
    from paxos.tasks.background import Background

__all__ = ["Versions"]

logger = logging.getLogger("paxos")

#: Seconds until a row that was not chosen is proposed again, and between two attempts of the option auto_upgrade.
AGAIN: Final = 0.5
#: No node has this id.
NO_NODE: Final = 0xFFFF_FFFF
_PYTHON: Final = f"{sys.hexversion:x}-{sys.flags.optimize}"


class Versions:
    """The versions of all ``groups()`` of a node. Use it on the applying thread, except where a method says otherwise.

    ``known`` has the versions that the code of this node knows, by kind. ``wall()`` reads the wall clock in ns.
    """

    def __init__(
        self,
        engine: NodeBase,
        first: Group,
        background: Background,
        groups: Callable[[], Iterable[Group]],
        known: Mapping[str, Span],
        wall: Callable[[], int],
    ) -> None:
        self._engine = engine
        self.first = first
        self.known = {FIRST: first.agreed.known, **known}
        self.formed = False
        #: Whether ``turn`` must be called after the next events.
        self.starting = True
        #: The option auto_upgrade.
        self.automatic = False
        #: Whether nodes compare their code.
        self.compares = False
        #: The newest answer of each node.
        self.reports: dict[int, Report] = {}
        self._incarnation: str = engine.status()["incarnation"]
        self._founds = False  # whether this process has formed the cluster, and no value was chosen since
        self._goal: int | None = None  # after this many instances, the node has caught up
        self._code: dict[str, tuple[Span, str]] = {}
        self._differing: set[tuple[int, str, str]] = set()
        self._seen: object = None
        self._admitted = 0
        self._reporting = False
        self._upgrading: Upgrading | None = None
        self.stamps = Stamps(engine, self, background, groups, wall)
        first.versions = self
        first.peers.on(AskReport, self._receive)
        first.peers.on(Report, self._receive)
        first.changes.watch(lambda members: self._admit())

    # -- any thread

    def members(self) -> list[Incarnation]:
        return [(member.node_id, member.incarnation) for member in self.first.changes.present().members]

    def held_back(self, kinds: Iterable[str]) -> list[int]:
        """Returns the members that do not know the highest version that another member knows, for one of these kinds."""
        found: set[int] = set()
        for kind in kinds:
            own = self.known.get(kind, UNVERSIONED)[1]
            if self.first.agreed.rows or own > 1:
                highs = {node: high for node, (_, high) in self.first.agreed.spans(kind, self.members()).items()}
                found |= {node for node, high in highs.items() if high < max(own, *highs.values())}
        return sorted(found)

    # -- the start

    def begin(self, formed: bool) -> None:
        """Call this with what the log says, before the engine starts."""
        self._founds = not formed
        self._note_code(self.first)
        self.formed = formed
        self.look(self.first)
        if self.automatic:
            self.first.later(AGAIN, self._upgrade_by_itself)

    def turn(self) -> None:
        """Finds out whether the cluster is formed. After this node has caught up, reports its row and compares its code."""
        first = self.first
        if not self.formed and first.changes.members.members and self._engine.status()["formed"]:
            self.formed = True
            self.look(first)
        if self._goal is None and first.settled:
            status = self._engine.status()
            self._goal = max(status["chosen"], status["heard_chosen"])
        if self.formed and self._goal is not None and (first.applied + 1 >= self._goal or first.error is not None):
            self.starting = False
            self.look(first)
            if self.compares:
                self._compare(5)

    def _compare(self, attempts: int) -> None:
        """Asks until all members have answered. Some connections may not be open yet."""
        if attempts and set(self.first.changes.members.ids) - {self.first.node_id, *self.reports}:
            self.ask()
            self.first.later(AGAIN, lambda: self._compare(attempts - 1))

    def add(self, group: Group) -> None:
        """Call this for each started group besides the first one."""
        group.versions = self
        if group.error is None and group.kind not in self._code:
            self._note_code(group)
            if self.compares and not self.starting:
                self.ask()
        self.stamps.look(group)

    def _note_code(self, group: Group) -> None:
        classes = sorted(group.agreed.classes.items()) if self.compares else ()
        self._code[group.kind] = group.agreed.known, "".join([fingerprint(kind) for _, kind in classes])

    # -- changes of the agreed state

    def wanted(self, kind: str) -> int:
        """Returns the version that the stamps for groups of a kind must name."""
        if kind == FIRST and self._founds and self.formed and self.known[FIRST] != UNVERSIONED:
            # A new cluster has no old state, so it begins with the newest rules.
            status = self._engine.status()
            self._founds = (
                status["commits"] == status["first_kept"] == self.first.changes.present().version == 0
                and (self.first.node_id, self._incarnation) in self.members()
            )
            if self._founds:
                return self.known[FIRST][1]
        return self.first.agreed.version_of(kind)

    def look(self, group: Group) -> None:
        """Call this after the agreed state of a group has changed."""
        agreed = self.first.agreed
        seen = self.formed, self.starting, agreed.in_force, agreed.kinds, agreed.rows
        if seen == self._seen:
            self.stamps.look(group)
            return
        self._seen = seen
        self.stamps.look_at_all()  # first: a row promises that this node stamps its batches
        self._admit()
        self._report()

    @property
    def reported(self) -> bool:
        """Whether the first group has the row of this node, or needs none."""
        rows = self.first.agreed.rows
        if not rows and set(self.known.values()) == {UNVERSIONED}:
            return True
        return rows.get(self.first.node_id) == Knows(self.first.node_id, self._incarnation, self.known)

    def _report(self) -> None:
        """Proposes the row of this node, until it is chosen."""
        if self._reporting or self.starting or self.reported or self.first.error is not None:
            return

        def again() -> None:
            self._reporting = False
            self._report()

        self._reporting = True
        self.first.later(AGAIN, again)
        row = Knows(self.first.node_id, self._incarnation, self.known)
        with contextlib.suppress(PaxosError):
            self.first.submit_record(NOBODY, row.encode(), AGAIN)

    def _admit(self) -> None:
        """Lets a learner become a voter only if it knows the versions in force."""
        agreed, admitted = self.first.agreed, 0
        if agreed.in_force > 1 or agreed.kinds:
            learners = [(m.node_id, m.incarnation) for m in self.first.changes.members.members if m.role == "learner"]
            unable = {
                node
                for kind in (FIRST, *agreed.kinds)
                for node, (low, high) in agreed.spans(kind, learners).items()
                if not low <= agreed.version_of(kind) <= high
            }
            admitted = next((node for node, _ in learners if node not in unable), NO_NODE)
        if admitted != self._admitted and self.formed:
            self._admitted = admitted
            self._engine.promote_only(admitted)

    def _upgrade_by_itself(self) -> None:
        self.first.later(AGAIN, self._upgrade_by_itself)
        idle = self.first.leads() and self._upgrading not in self.first.retrying
        agreed = self.first.agreed
        if idle and (agreed.format < agreed.newest_format or agreed.possible(self.members())):
            self._upgrading = Upgrading(self, NOBODY, 5)

    # -- messages

    def ask(self) -> None:
        """Asks all members for a report."""
        for node in self.first.changes.members.ids:
            if node != self.first.node_id:
                self._send(node, AskReport, self._engine.now())

    def _send(self, node: int, kind: type[Report], asked: int) -> None:
        self.first.peers.send(
            node, kind(asked, self.first.agreed.newest_format, self.first.applied, _PYTHON, self._code)
        )

    def _receive(self, node: int, report: Report) -> None:
        if isinstance(report, AskReport):
            self._send(node, Report, report.asked)
        elif report.asked <= self._engine.now():
            self.reports[node] = report
        for kind, (span, code) in report.code.items() if report.python == _PYTHON else ():
            own_span, own = self._code.get(kind, (span, code))
            if span == own_span and code != own and (node, kind, code) not in self._differing:
                self._differing.add((node, kind, code))
                self.first.alarms.sound(
                    "code-differs",
                    "node %d runs other code for %s than this node, but names the same `versions`. If a value has another "
                    "effect there, the states of the nodes will differ for good. In this case, go back to the old code, and "
                    "give the new rules a new version: see docs/how-to/change-your-code.md",
                    node, f"the kind {kind!r}" if kind else "the state machine", level=logging.WARNING,
                )  # fmt: skip
