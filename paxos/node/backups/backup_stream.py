"""Takes a backup of a running node: a new checkpoint of each group, one group after the other.

A group first does a linearizable read. So its checkpoint has all values that any node has acknowledged before.
"""

import threading
import time
from collections.abc import Callable, Generator, Iterator
from concurrent import futures
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import msgspec

from paxos.config import BEYOND_ALL_INSTANCES, CATCH_UP_SECONDS
from paxos.errors import (
    CheckpointFailed,
    CorruptCheckpoint,
    NodeClosed,
    NotAvailable,
    NotHere,
    PaxosError,
    UnknownGroup,
    error_repr,
    group_title,
    listed,
)
from paxos.group.backups.backup_format import BackupHead, GroupHead, framed, saved_group
from paxos.group.backups.part_stream import PartStream
from paxos.group.checkpoints.files import MANIFEST, file_name, read_manifest
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.snapshot import table_in
from paxos.group.group_runtime import GroupRuntime
from paxos.group.life_cycle.group_state import dropped
from paxos.group.system.group_table import GroupRow
from paxos.machine.characters import in_unicode_14
from paxos.node.backups.excerpt import excerpt_of
from paxos.node.cluster.groups import Groups

Wait = Callable[[list[Future[Any]]], None]

_PARTIAL: Final = (
    "Use a node that has all groups. Or make partial backups at several nodes (--partial, partial=True), and restore "
    "them together"
)


def _wait_for_one(waiting: list[Future[Any]]) -> None:
    futures.wait(waiting, return_when=futures.FIRST_COMPLETED)


def _refuse_thread(applying: threading.Thread | None) -> None:
    if threading.current_thread() is applying:
        raise RuntimeError("this thread applies values, so it would wait for itself: read the backup on another one")


class BackupStream(PartStream):
    """The bytes of a backup; see :meth:`paxos.Admin.open_backup`.

    A read waits for the thread ``applying``, so read on another thread. ``close`` may be called on any thread, never waits,
    and ends a read that is waiting. ``wait`` returns when one of its futures is done. Simulated nodes run inside ``wait``.
    """

    def __init__(
        self,
        groups: Groups,
        partial: bool,
        timeout: float = CATCH_UP_SECONDS,
        applying: threading.Thread | None = None,
        wait: Wait = _wait_for_one,
    ) -> None:
        super().__init__(lambda: _refuse_thread(applying))
        self._groups = groups
        self._taking = _Taking(groups, partial, timeout, self._stop, wait)
        self._parts = self._taking.parts()
        self._closing = threading.Lock()

    def excerpt(self, name: str, first: int | None, end: int | None, wall: int | None = None) -> BackupStream:
        """Makes this stream an excerpt of one group; see :mod:`paxos.node.backups.excerpt`. Call it before the first read."""
        self._parts = excerpt_of(self._groups, name, first, end, wall, self._stop)
        return self

    def latest(self, name: str) -> BackupStream:
        """Like :meth:`excerpt`, for a state with all acknowledged values. This needs a majority."""
        self._parts = self._taking.latest(name)
        return self

    def progress(self) -> tuple[int, int] | None:
        """Returns the current and the estimated final size of the awaited checkpoint, or None if none is making progress."""
        return None if (group := self._taking.awaited) is None else group.checkpoints.write_progress()

    def _fetch(self) -> bytes:
        return next(self._parts, b"")

    def close(self) -> None:
        """Ends the backup. The node may then remove the checkpoint that was being read."""
        with self._closing:
            if not self._stop.done():
                self._stop.set_result(None)
            if self._reading.acquire(blocking=False):  # otherwise the running read calls close() when it ends
                try:
                    self._parts.close()
                finally:
                    self._reading.release()
            super().close()


class _Taking:
    """Makes the checkpoints of one backup, and reads them. Gives up when ``stop`` is done."""

    def __init__(self, groups: Groups, partial: bool, timeout: float, stop: Future[None], wait: Wait) -> None:
        self._groups = groups
        self._partial = partial
        self._timeout = timeout
        self._stop = stop
        self._wait = wait
        self._pins = ExitStack()
        #: The group whose checkpoint is being made.
        self.awaited: GroupRuntime | None = None

    def parts(self) -> Generator[bytes]:
        """Yields the bytes of the backup. No part is empty."""
        with self._pins:
            yield from framed(self._bodies())

    def latest(self, name: str) -> Generator[bytes]:
        self._catch_up(self._groups.get(name) if name else self._groups.first, "export")
        yield from excerpt_of(self._groups, name, None, BEYOND_ALL_INSTANCES, None, self._stop)

    def _bodies(self) -> Iterator[bytes]:
        first, began = self._groups.first, time.time()
        if not self._partial:
            self._catch_up(first)
            self._check_all_here()
        manifest = self._checkpoint(first)
        # Use the table in the checkpoint, as a restore will. The table of the node may be newer by now.
        table = self._read(first, manifest.instance, partial(table_in, first.checkpoints.store, manifest))
        yield msgspec.json.encode(BackupHead(manifest.cluster_token.hex(), first.node_id, began, len(table.rows)))
        yield from self._saved(0, first, manifest)
        for _, row in sorted(table.rows.items()):
            if row.restoring:
                yield msgspec.json.encode(GroupHead(row.id, row.name, "unfinished"))
                continue
            try:
                if row.id in table.dropping:
                    raise dropped(row.name)
                group = self._groups.get(row.name, row.id)
                manifest = self._checkpoint(group)
            except PaxosError as error:
                yield msgspec.json.encode(self._left_out(row, error))
            else:
                yield from self._saved(row.id, group, manifest)

    def _check_all_here(self) -> None:
        """Raises PaxosError if this node lacks groups, so that the caller need not wait for a useless copy."""
        node, rows = self._groups.first.node_id, self._groups.table.rows.copy().values()
        staying = [row for row in rows if row.id not in self._groups.table.dropping and not row.restoring]
        if away := [row for row in staying if not row.is_on(node)]:
            named = listed([f"{row.name!r} is on the nodes {list(row.hosts)}" for row in away])
            raise PaxosError(f"node {node} lacks {len(away)} of {len(rows)} groups: {named}. {_PARTIAL}")

    def _left_out(self, row: GroupRow, error: PaxosError) -> GroupHead:
        """Returns the record for a group without a checkpoint. Raises an error if the group must not be omitted."""
        if isinstance(error, NodeClosed) or self._stop.done():
            raise error
        table = self._groups.table
        if isinstance(error, UnknownGroup) or row.id in table.dropping or table.was_dropped(row.id):
            return GroupHead(row.id, row.name, "dropped")
        if not self._partial:
            raise PaxosError(f"{error}. To leave this group out, use --partial or partial=True") from error
        if isinstance(error, NotHere):  # its own advice is for callers of the group
            hosts = table.rows.get(row.id, row).hosts
            return GroupHead(row.id, row.name, "missing", f"also back up one of the nodes {list(hosts)}")
        return GroupHead(row.id, row.name, "missing", "".join(filter(in_unicode_14, str(error)[:1000])))

    def _catch_up(self, group: GroupRuntime, purpose: str = "backup") -> None:
        try:
            self._ask(
                lambda future: group.reads.submit(
                    future, (), False, group.proposals.machine, "linearizable", None, self._timeout
                )
            )
        except NotAvailable as error:
            late = (
                f"a method of its state machine has not returned within {self._timeout:g} s"
                if group.applier.applying
                else f"no majority has confirmed within {self._timeout:g} s that this node has all values"
            )
            why = (
                group.state.refusal(None, f"make the {purpose}")
                or group.state.lost_majority
                or f"{late}. Try again, or try another node"
            )
            raise PaxosError(f"no {purpose} of {group_title(group.name)}: {why}") from error

    def _checkpoint(self, group: GroupRuntime) -> Manifest:
        """Returns a checkpoint with all acknowledged values. The node keeps it until the next call."""
        self._pins.close()
        self._catch_up(group)
        store, needed, instance = group.checkpoints.store, group.applied + 1, -1
        with store.pinned(range(needed, 1 << 64)):
            while instance < needed:  # a checkpoint that was already in progress may be too old
                self.awaited = group
                try:
                    instance = self._ask(partial(group.checkpoint, for_backup=True))
                except NodeClosed:
                    raise group.state.gone() from None  # perhaps only the group has ended
                except Exception as error:  # snapshot() may raise any exception
                    why = str(error) if isinstance(error, PaxosError) else error_repr(error)
                    raise PaxosError(f"a backup needs a checkpoint of {group_title(group.name)}: {why}") from error
                finally:
                    self.awaited = None
            self._pins.enter_context(store.pinned(range(instance, instance + 1)))
        return self._read(group, instance, partial(read_manifest, store.files, file_name(instance, MANIFEST)))

    def _saved(self, id_: int, group: GroupRuntime, manifest: Manifest) -> Iterator[bytes]:
        def read(entry: int, piece: int) -> bytes:
            return self._read(group, manifest.instance, partial(group.checkpoints.store.piece, manifest, entry, piece))

        return saved_group(id_, group.name, manifest, read)

    def _read[T](self, group: GroupRuntime, instance: int, read: Callable[[], T]) -> T:
        try:
            return read()
        except (CorruptCheckpoint, OSError, CheckpointFailed) as error:
            if self._groups.first.closed:
                raise self._groups.first.state.gone() from error
            if isinstance(error, CorruptCheckpoint):  # else later backups of an idle group would reuse this checkpoint
                group.tasks.background.soon(partial(group.checkpoints.on_corruption, instance, str(error)))
            why = group.state.gone() if group.closed else error
            raise PaxosError(
                f"node {group.node_id} cannot read its checkpoint of {group_title(group.name)}: {why}. Try again, or try "
                "another node"
            ) from error

    def _ask(self, begin: Callable[[Future[Any]], object]) -> Any:
        future: Future[Any] = Future()
        begin(future)
        self._wait([future, self._stop])
        if self._stop.done():
            future.cancel()
            raise PaxosError("the backup was given up")
        try:
            return future.result()
        finally:
            del future  # its error refers to this frame, which would be a cycle of references
