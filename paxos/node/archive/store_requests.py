"""Makes the requests of a node to its archive, retries them, and raises the alarm if they fail.

The *archive* is the continuous backup in an object store. While requests fail or are slow, the node steps back in the queue of
uploaders, so that another node takes over. The *typed kinds* say which state machines log write sets in place of plain values.
"""

import hashlib
import itertools
import logging
from collections.abc import Callable
from typing import Any, Final

from paxos.errors import StorageError
from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.runner import Future, Tasks
from paxos.node.archive.archive_format import Archive, ClusterArchive, TypedKinds
from paxos.node.archive.stores import FolderStore
from paxos.node.archive.uploaders import Uploaders
from paxos.status import id_of

#: Like ``Background.run``.
Offload = Callable[[Callable[[], Any], Callable[[Any, BaseException | None], object]], object]

#: The pauses in seconds between the attempts of a request. The last pause repeats, and reaching it raises the alarm.
PAUSE_SECONDS: Final = 0.5, 1.0, 5.0
#: Another node takes over if a request needs more than ``TIMEOUT_SECONDS``, plus its time at ``SLOW_BYTES_PER_SECOND``.
TIMEOUT_SECONDS, SLOW_BYTES_PER_SECOND = 5.0, 256 << 10
#: A request counts as hung after this many seconds, plus its time at that rate. A lower limit would cause gaps on slow stores.
HANG_SECONDS: Final = 120.0


class StoreRequests:
    """The requests of one node. ``salt`` differs between copies of its data directory. Use it on the applying thread."""

    def __init__(
        self, archive: Archive, run: Offload, first: GroupRuntime, tasks: Tasks, uploaders: Uploaders, salt: bytes
    ) -> None:
        self._archive, self._run, self._tasks, self._uploaders = archive, run, tasks, uploaders
        self._engine, self._alarms = first.engine.node, first.alarms
        self._process = f"{self._engine.incarnation} {self._engine.restart_count} {salt.hex()}"
        self._first = first
        self._kinds: TypedKinds = {}  # the typed kinds that this process uploaded last
        self._numbers = itertools.count()
        self.window, self.is_folder = archive.window, isinstance(archive.store, FolderStore)
        #: The error of each request that has raised the alarm, and is still being retried.
        self.failing: dict[object, str] = {}
        #: The errors of the deletions since the last audit began.
        self.undeleted: list[str] = []
        self._hanging: set[object] = set()

    @property
    def stuck(self) -> bool:
        """Whether a request fails again and again, or hangs."""
        return bool(self.failing or self._hanging)

    def unique(self) -> int:
        """Returns a number that no other process uses, for naming an object."""
        return int.from_bytes(hashlib.sha256(f"{self._process} {next(self._numbers)}".encode()).digest()[:7])

    async def once[T](self, request: Callable[[ClusterArchive], T], size: int | None = None) -> T:
        """Makes one attempt. ``size`` is the number of bytes; None: no timeout. Raises StorageError."""
        archive = ClusterArchive(self._archive, id_of(self._engine.cluster_token()), self.undeleted)
        archive.window = max(self._uploaders.windows.values())
        ended: Future[T] = Future()
        self._run(lambda: request(archive), ended.settle)
        begun = self._tasks.now()
        try:
            while size is not None and not await ended.wait(
                self._tasks.now() + int((TIMEOUT_SECONDS + size / SLOW_BYTES_PER_SECOND) * 1e9)
            ):
                self._uploaders.step_back()
                if self._tasks.now() - begun > (HANG_SECONDS + size / SLOW_BYTES_PER_SECOND) * 1e9:
                    self._hanging.add(ended)
        finally:
            self._hanging.discard(ended)
        return await ended

    async def make[T](self, request: Callable[[ClusterArchive], T], size: int | None = None) -> T:
        """Retries :meth:`once` until it succeeds."""
        pauses = iter(PAUSE_SECONDS)
        try:
            while True:
                try:
                    return await self.once(request, size)
                except StorageError as error:
                    if (pause := next(pauses, PAUSE_SECONDS[-1])) == PAUSE_SECONDS[-1]:
                        self._note_failure(request, str(error))
                await self._tasks.sleep(pause)
        finally:
            if self.failing.pop(request, None) and not self.failing:
                self._alarms.end("archive-failed")

    async def put_typed_kinds(self) -> None:
        """Uploads the typed kinds if they have changed. No restore can use values or a checkpoint without them."""
        kinds = {kind: each.machines for kind, each in self._first.agreed.versions.classes.items()}
        if kinds.keys() - self._kinds.keys():
            date = self._uploaders.date()
            await self.make(lambda archive: archive.put_typed_kinds(kinds, date), 0)
            self._kinds = kinds

    def forget_typed_kinds(self) -> None:
        """Call this if the archive was replaced, or has lost the typed kinds."""
        self._kinds = {}

    def _note_failure(self, request: object, error: str) -> None:
        self._uploaders.step_back()
        if not self.failing:
            text = "this node cannot use its archive, and keeps trying. Writes go on. The error: %s"
            self._alarms.sound("archive-failed", text, error, level=logging.ERROR)
        self.failing[request] = error
