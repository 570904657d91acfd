"""Checks at a node whether the rows of a group fit its schema, in pages and beside the calls (rule 89).

A row *fits* if the annotations of this node's release allow its values. eligibility.py starts the scans, and a new release may
lead only after one has passed.
"""

from collections.abc import Callable
from typing import Final

from paxos.group.tasks.runner import Task
from paxos.node.cluster.extension import GroupHost
from paxos.typed.tables.state_check import check_rows, check_zones
from paxos.typed.write_sets._write_set_applier import WriteSetApplier

#: The pause after a failed scan is so many times as long as the scan.
RECHECK_FACTOR: Final = 10
#: The seconds between two pages. The node applies write sets meanwhile.
PAGE_PAUSE_SECONDS: Final = 0.001
#: The same for a schema that already serves. Nobody waits for its scan, so the calls keep most of the time.
BACKGROUND_PAUSE_SECONDS: Final = 0.02
#: The search for time zones pauses after so many ns.
ZONES_PAGE_NS: Final = 5_000_000


class RowScan:
    """Use it on the applying thread only. ``serves()`` says whether the schema may lead. ``on_end`` follows each result."""

    __slots__ = (
        "_due_at",
        "_failed_on",
        "_host",
        "_on_end",
        "_serves",
        "_task",
        "_write_sets",
        "error",
        "fit",
        "has_zones",
    )

    def __init__(
        self, host: GroupHost, write_sets: WriteSetApplier, serves: Callable[[], bool], on_end: Callable[[], object]
    ) -> None:
        self._host, self._serves, self._on_end = host, serves, on_end
        self._write_sets = write_sets
        #: Whether a scan has passed.
        self.fit = False
        #: Whether this machine has the time zones of all rows. None: no scan has found out yet.
        self.has_zones: bool | None = None
        #: Why the last scan has failed, or "".
        self.error = ""
        self._task: Task | None = None
        self._failed_on: list[int] = []  # the checksums of the rows
        self._due_at = 0

    def repeat(self) -> None:
        """Forgets that a scan has passed."""
        self.fit = False

    def refuse(self, why: str) -> None:
        """Notes why the schema cannot make a first state. A scan of the state that another schema makes may still pass."""
        self.error = why

    def start_if_due(self) -> None:
        """After a failure, the next scan is due only when the rows have changed."""
        if self.fit or self._write_sets.reads_wait or (self._task is not None and not self._task.done()):
            return
        if self._host.tasks.now() >= self._due_at and self._failed_on != self._checksums():
            self._task = self._host.tasks.start(self._run())

    def _checksums(self) -> list[int]:
        return [state.checksum() for state in self._write_sets.view.states.values()]

    def _has_lost_state(self, restores: int) -> bool:
        return self._write_sets.reads_wait or self._host.is_suspended or self._host.restores != restores

    async def _run(self) -> None:
        await self._scan()
        self._on_end()

    async def _check_zones(self, restores: int) -> bool:
        """Returns False if the state was lost meanwhile. Readiness waits for this check, so it comes first."""
        tasks, view = self._host.tasks, self._write_sets.view
        pause_at = tasks.now() + ZONES_PAGE_NS
        try:
            for id_, state in view.states.items():
                for _ in check_zones(state.pinned(), type(view.machines[id_])):
                    if tasks.now() >= pause_at:
                        await tasks.sleep(PAGE_PAUSE_SECONDS)
                        pause_at = tasks.now() + ZONES_PAGE_NS
                        if self._has_lost_state(restores):
                            return False
        except TypeError:
            self.has_zones = False
            raise
        self.has_zones = True
        self._on_end()
        return True

    async def _scan(self) -> None:
        now, view = self._host.tasks.now, self._write_sets.view
        begun, restores = now(), self._host.restores
        try:
            if self._has_lost_state(restores):
                return
            checksums = self._checksums()
            if not self.has_zones and not await self._check_zones(restores):
                return
            for id_, state in view.states.items():
                for _ in check_rows(state, type(view.machines[id_])):
                    await self._host.tasks.sleep(BACKGROUND_PAUSE_SECONDS if self._serves() else PAGE_PAUSE_SECONDS)
                    if self._has_lost_state(restores):
                        return
        except TypeError as error:
            self.error, self._failed_on = str(error), checksums
            self._due_at = now() + RECHECK_FACTOR * (now() - begun)
        else:
            self.fit, self.error, self._failed_on = True, "", []
