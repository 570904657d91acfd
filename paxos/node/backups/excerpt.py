"""Sends a running node's stored data for one group, for ``paxos inspect``.

The tool builds the state and decodes the commands. The node only reads files, on the thread of the stream. It makes no
checkpoint, because that would shorten the log. It needs neither its state machines nor a majority.

An excerpt is a series of records. Each is prefixed with its size in four bytes. A :class:`Head` comes first. The pieces of
checkpoints may follow, and then instances. An empty record is the end.
"""

import time
from collections.abc import Generator, Iterator
from concurrent import futures
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from paxos.errors import CorruptCheckpoint, NotAvailable, StorageError, group_title
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.chosen import ChosenLog, usable_checkpoints
from paxos.group.checkpoints.snapshot import position_of
from paxos.group.system.agreed import wall_of
from paxos.group.system.answers import Runs
from paxos.group.system.group_table import GroupRow
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.skip_list import SkipList, ValueId

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.group.group_runtime import GroupRuntime
    from paxos.node.cluster.groups import Groups

#: The thread shares the GIL with the node. So after WORK_SECONDS of processor time, it sleeps REST_FACTOR times as long.
WORK_SECONDS, REST_FACTOR = 0.001, 9


class Head(msgspec.Struct, frozen=True):
    """The first record. For the fields, see :class:`paxos.offline.replay.GroupSource`."""

    row: GroupRow | None
    schemas: dict[str, RecordedSchemas]
    skips: list[tuple[ValueId, int]]
    manifests: list[bytes]
    first: int
    end: int
    kinds: dict[str, str]
    held: set[str]
    earliest: tuple[int, int] | None


_encode: Final = msgspec.msgpack.encode


class _Pace:
    """Limits the share of the processor that the present thread takes. Raises an error after ``stop`` is done."""

    def __init__(self, stop: futures.Future[None]) -> None:
        self._stop, self._since = stop, time.thread_time()

    def __call__(self) -> None:
        if (used := time.thread_time() - self._since) >= WORK_SECONDS:
            if futures.wait([self._stop], used * REST_FACTOR).done:
                raise NotAvailable("the excerpt was given up")
            self._since = time.thread_time()


def earliest_state(store: CheckpointStore, checkpoints: list[Manifest], oldest: int) -> tuple[int, int] | None:
    """Returns the instance and the wall time of the earliest state that can be built, if the log begins at ``oldest``."""
    if oldest == 0:
        return 0, 0
    for each in reversed(checkpoints):
        if each.instance >= oldest:
            with suppress(CorruptCheckpoint):  # the caller may not need this checkpoint at all
                return each.instance, position_of(store, each)[1]
    return None


def excerpt_of(
    groups: Groups, name: str, first: int | None, end: int | None, wall: int | None, stop: futures.Future[None]
) -> Generator[bytes]:
    """Yields the bytes of an excerpt with the instances ``first`` to ``end - 1``, as far as the node has them.

    Without ``first``, the excerpt has a checkpoint and the later instances. If ``end`` is omitted too, it has all checkpoints
    from which the log can be replayed, and the instances from the earliest starting point. With ``wall`` (ns), the checkpoint
    predates that time, and the excerpt ends with the first instance at or after that time. Raises PaxosError.
    """
    try:
        with ExitStack() as pins:
            for record in _records(groups, name, first, end, wall, pins, _Pace(stop)):
                yield len(record).to_bytes(4, "little")
                yield record
    except OSError as error:
        raise StorageError(f"the node cannot read the files of {group_title(name)}: {error}") from error
    yield bytes(4)


def _records(
    groups: Groups, name: str, first: int | None, end: int | None, wall: int | None, pins: ExitStack, pace: _Pace
) -> Iterator[bytes]:
    group = groups.get(name) if name else groups.first
    engine, node, row = group.engine, group.engine.node, groups.table.rows.get(group.id)
    if name and row is None:
        raise group.state.gone()
    # List the directory with a separate store, because a listing would change the state of the node's store.
    store, skips = CheckpointStore(engine.files()), SkipList(engine.files())
    with group.checkpoints.store.pinned(range(1 << 64)):
        checkpoints = usable_checkpoints(store, skips, node.cluster_token(), row.start if row else 0)
        status, directory = engine.status(), str(Path(groups.first.engine.files().path).parent)
        log = ChosenLog(
            directory, node.node_id, node.incarnation, group.id, store.files, status.chosen, status.chain, pace
        )
        oldest = log.oldest(status.first_instance)
        earliest = earliest_state(store, checkpoints, oldest)
        # Choose the checkpoints to send. `checkpoints` has the newest first.
        if end is None:
            starts = checkpoints[:1] + [each for each in checkpoints[1:] if each.instance >= engine.first_instance()]
        elif first is not None and group.applier.machines.replication.log_needs_state:
            # Write sets can only be read with their state. Go back to a checkpoint, or else forward to the earliest state.
            latest = max(first, earliest[0] if earliest else 0)
            starts, first = [each for each in checkpoints if oldest <= each.instance <= latest][:1], None
        else:
            fit = [each for each in checkpoints if first is None and min(oldest, end) <= each.instance <= end]
            starts = list(islice((each for each in fit if wall is None or position_of(store, each)[1] < wall), 1))
        for start in starts:
            pins.enter_context(group.checkpoints.store.pinned(range(start.instance, start.instance + 1)))
    members = groups.first.members.present().ids
    classes = {kind: each.of_members(members) for kind, each in groups.first.agreed.versions.classes.items()}
    rows = [] if name else [each for each in list(groups.table.rows.values()) if not each.restoring]
    kinds = {each.name: each.kind for each in rows}
    held = {each.name for each in rows if each.id in groups.running and each.is_on(node.node_id)}
    manifests = [each.encode() for each in starts]
    yield _encode(Head(row, classes, skips.entries(), manifests, oldest, status.chosen, kinds, held, earliest))
    for start in starts:
        for index, piece in start.pieces():
            pace()
            yield store.piece(start, index, piece)
    pins.close()
    if end is None:
        first, end = 0 if oldest == 0 else None, status.chosen
    if first is None:
        first = starts[-1].instance if starts else 0
        if first < oldest:
            return  # the tool says what is missing
    if first >= end:
        return
    for instance, runs in _instances(group, log, first, checkpoints):
        pace()
        if instance < end:
            yield _encode((instance, runs))
        # A timestamp later than the current agreed time predates a time reset, so earlier times may follow.
        if instance + 1 >= end or (wall is not None and wall <= wall_of(runs) <= group.agreed.times.wall):
            return


def _instances(
    group: GroupRuntime, log: ChosenLog, first: int, checkpoints: list[Manifest]
) -> Iterator[tuple[int, Runs]]:
    """Yields instances, skipping those that the node deletes meanwhile. A slow reader must not block log truncation."""
    while True:
        oldest = log.oldest(group.engine.first_instance())
        try:
            for instance, runs in log.since(max(first, oldest), oldest, checkpoints):
                yield instance, runs
                first = instance + 1
            return
        except StorageError, FileNotFoundError:
            if log.oldest(group.engine.first_instance()) == oldest:
                raise
