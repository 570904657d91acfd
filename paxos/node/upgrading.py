"""A call of ``upgrade``: raises the format of the cluster, and then the versions of the rules (rule 38)."""

from __future__ import annotations

import logging
from collections.abc import Generator
from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError, VersionRefused
from paxos.system.records import EMPTY, Raise
from paxos.tasks.completion import Completion, complete, complete_with, nanoseconds

if TYPE_CHECKING:
    from paxos.node.versions import Versions

__all__ = ["Upgrading"]

logger = logging.getLogger("paxos")

#: Seconds between two steps.
PAUSE: Final = 0.05
#: The call waits at most this many ns for members that have just started, or that apply slowly.
PATIENCE: Final = 5 * 10**9


class Upgrading:
    """Begins the call, on any thread. ``completion`` gets the version of the first group, or an error."""

    def __init__(self, versions: Versions, completion: Completion, timeout: float) -> None:
        self._versions = versions
        self._first = first = versions.first
        self._completion = completion
        self._until = first.now() + nanoseconds(timeout)
        self._steps = self._run()
        first.retry(self, 0)

    def go(self) -> None:
        """Does the next step."""
        try:
            next(self._steps)
        except StopIteration:
            complete(self._completion, self._first.agreed.in_force)
        except PaxosError as error:
            complete_with(self._completion, error)
        else:
            self._first.retry(self, PAUSE)

    def end(self, error: PaxosError) -> None:
        """Ends the call, because the node was closed."""
        complete_with(self._completion, OutcomeUnknown(f"{error}. Call upgrade() again at another node"))

    def _patience(self) -> int:
        """Returns the time until which a step may wait for other members."""
        now = self._first.now()
        return now + min(PATIENCE, (self._until - now) // 2)

    def _run(self) -> Generator[None]:
        versions, first = self._versions, self._first
        while versions.starting:
            if first.now() >= self._until:
                raise NotAvailable("this node has not caught up with a master in time, so nothing was upgraded")
            yield
        yield from self._choose(EMPTY)  # afterwards this node knows the newest members, rows and format
        if first.agreed.format < (newest := first.agreed.newest_format):
            yield from self._ask_for_format(newest)
            yield from self._choose(Raise([], newest).encode())

        def held_back() -> list[int]:
            return versions.held_back(
                {*versions.known, *(kind for row in first.agreed.rows.values() for kind in row.spans)}
            )

        until = self._patience()
        while (held_back() or not versions.reported) and first.now() < until:
            yield
        kinds = first.agreed.kinds
        if raised := first.agreed.possible(members := versions.members()):
            yield from self._choose(Raise(members).encode())
            for kind in raised:
                where = f" for the kind {kind!r}" if kind else ""
                logger.warning("version %d of the rules is in force%s", first.agreed.version_of(kind), where)
        if first.agreed.kinds != kinds:
            yield from self._wait_for_masters()
        if nodes := held_back():
            raise VersionRefused(
                f"the nodes {nodes} hold the newest version back: their code does not know it, or they have not run since it "
                "was installed. Start them with the new code, or remove them. Then upgrade again"
            )

    def _ask_for_format(self, newest: int) -> Generator[None]:
        versions, begun, until = self._versions, self._first.now(), self._patience()
        while True:
            able = {
                node for node, report in versions.reports.items() if report.asked >= begun and report.format >= newest
            }
            missing = [node for node, _ in versions.members() if node not in {self._first.node_id, *able}]
            if not missing:
                return
            if self._first.now() >= until:
                raise VersionRefused(
                    f"the nodes {missing} are down, or run an older release of paxos. Nothing was upgraded. Start them with "
                    "this release, or remove them. Then upgrade again"
                )
            versions.ask()
            yield

    def _choose(self, record: bytes) -> Generator[None]:
        """Proposes a record until it is applied. It does no harm if the record is applied twice."""
        while True:
            outcome: Future[object] = Future()
            self._first.submit_record(outcome, record, max(self._until - self._first.now(), 0) / 1e9)
            yield
            while not outcome.done():
                yield
            if (error := outcome.exception()) is None:
                return
            if self._first.now() >= self._until:
                raise OutcomeUnknown(f"the upgrade was not finished: {error}. You may repeat it")

    def _wait_for_masters(self) -> Generator[None]:
        """Waits until the other nodes know the new versions. Their stamps bring them to the groups that they lead."""
        applied, until = self._first.applied, self._patience()
        while self._first.now() < until:
            informed = {node for node, report in self._versions.reports.items() if report.applied >= applied}
            if all(node in informed for node, up in self._first.status().peers.items() if up):
                return
            self._versions.ask()
            yield
