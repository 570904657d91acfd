"""Writes state machines to a checkpoint, and restores them from one.

The node uses this module, and so does the *mirror*, a child process that makes checkpoints. ``snapshot()`` may *pin* its state
instead of writing it: it then returns a function, which writes that frozen state later, while new values are applied.
"""

import io
import os
from collections import deque
from collections.abc import Buffer, Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from msgspec import Struct

from paxos.errors import ConfigError
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest, StreamWriter
from paxos.group.checkpoints.progress import CopyMonitor
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import SYSTEM_ID
from paxos.group.system.system_machine import SystemMachine, position_in
from paxos.logger import logger
from paxos.machine.statemachine import StateMachine, has_snapshot, restore_whole

#: The name of the system state machine's file with the table of groups. ``recover`` and ``restore`` read and replace only this
#: file. So they never need the rest of the system state, which may be large.
TABLE_FILE: Final = "groups"


class Cut(Struct, frozen=True):
    """Identifies the state that a checkpoint must contain. The fields are stored in the manifest."""

    instance: int
    """The checkpoint holds the state after the instances 0 to ``instance - 1``."""
    chain: int
    """The chain checksum over the instances 0 to ``instance - 1``."""
    cluster_token: bytes
    """The cluster token, 16 bytes."""
    membership: bytes
    """The membership, as the core encodes it."""


def has_checkpoints(machines: Mapping[int, StateMachine]) -> bool:
    """Returns whether a checkpoint of all these state machines is possible.

    Raises ConfigError if a state machine has only one of ``snapshot`` and ``restore``.
    """
    return all([has_snapshot(machine) for machine in machines.values()])


def _table_of(machine: StateMachine) -> bytes | None:
    """Returns the table of groups, if this state machine has it."""
    if not isinstance(machine, SystemMachine) or machine.table is None:
        return None
    machine.table.snapshot(table := io.BytesIO())
    return table.getvalue()


class HeldSnapshot:
    """The snapshot of one state machine, in memory. Taking it never waits for the disk. Rows are only pinned."""

    def __init__(self, machine: StateMachine) -> None:
        self._beginning = io.BytesIO()
        self._target: io.BytesIO | StreamWriter = self._beginning
        self._write_pinned = machine.snapshot(self)
        #: The table of groups, or None.
        self.table = _table_of(machine)

    def write(self, data: Buffer, /) -> int:
        return self._target.write(data)

    def move_to(self, stream: StreamWriter) -> None:
        """Writes the whole snapshot, and lets go of it. Any thread may call this, once."""
        self._target = stream
        write_pinned, self._write_pinned = self._write_pinned, None
        with self._beginning:
            stream.write(self._beginning.getvalue())
        if write_pinned is not None:
            write_pinned()


def hold(machines: Mapping[int, StateMachine]) -> dict[int, HeldSnapshot]:
    """Takes the snapshots of a typed group, for :meth:`Writing.put`."""
    return {id_: HeldSnapshot(machine) for id_, machine in machines.items()}


class Writing:
    """Writes a checkpoint of state machines: call ``take()``, then ``commit()``.

    Call ``take`` on the thread that uses the state machines. At this time, the state machines must have applied exactly
    the instances below ``cut.instance``. They may apply more instances as soon as ``take`` returns. You may call
    the other methods on another thread. If the ``with`` block ends without ``commit``, everything that was written is removed.
    """

    def __init__(self, store: CheckpointStore, cut: Cut, copy: CopyMonitor | None = None) -> None:
        self._copy = copy or CopyMonitor()
        # The functions that state machines have returned, each with the stream that it writes to.
        self._functions: deque[tuple[Callable[[], object], StreamWriter]] = deque()
        self._writer = store.begin(cut.instance, cut.chain, cut.cluster_token, cut.membership, self._copy)

    @property
    def pinned(self) -> bool:
        """Whether a function returned by ``snapshot()`` has yet to finish. ``fill`` and ``abort`` call these functions."""
        return bool(self._functions)

    def take(self, machines: Mapping[int, StateMachine]) -> None:
        """Calls ``snapshot()`` of every state machine."""
        for id_, machine in machines.items():
            if not has_snapshot(machine):
                raise ConfigError(f"{type(machine).__name__} cannot be put into a checkpoint: it has no snapshot()")
            stream = self._writer.stream(id_)
            if callable(function := machine.snapshot(stream)):
                self._functions.append((function, stream))
            else:
                stream.close()
            self._add_table(_table_of(machine))

    def fill(self) -> None:
        """Calls the functions that the state machines have returned. ``commit`` does so, too."""
        while self._functions:
            function, stream = self._functions[0]
            try:
                function()
            finally:
                self._functions.popleft()
            self._copy.step()  # raises again after an abort, in case the function swallowed the error
            stream.close()

    def put(self, held: Mapping[int, HeldSnapshot]) -> None:
        """Writes snapshots that are held in memory. Call this instead of ``take``, on any thread."""
        for id_, snapshot in held.items():
            with self._writer.stream(id_) as stream:
                snapshot.move_to(stream)
            self._add_table(snapshot.table)

    def _add_table(self, table: bytes | None) -> None:
        if table is not None:
            with self._writer.stream(SYSTEM_ID, TABLE_FILE) as stream:
                stream.write(table)

    def commit(self) -> Manifest:
        """Completes the checkpoint, and makes it durable."""
        self.fill()
        return self._writer.commit()

    def abort(self) -> None:
        """Removes everything that was written. Does nothing after ``commit()``."""
        self._release()
        self._writer.abort()

    def _release(self) -> None:
        """Calls the remaining snapshot functions, because only they can release what their state machines have pinned."""
        while self._functions:
            self._copy.break_off("the checkpoint has failed")
            try:
                self.fill()
            except Exception as error:
                logger.debug("a snapshot of a checkpoint that has failed has ended with %r", error)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.abort()


def restore_machines(
    store: CheckpointStore,
    manifest: Manifest,
    machines: Mapping[int, StateMachine],
    only: Container[int] | None = None,
) -> None:
    """Restores state machines from a checkpoint. With ``only``, restores only the state machines with these ids.

    After an error, do not use any of the state machines.

    :raises CorruptCheckpoint: the checkpoint is corrupt.
    :raises ConfigError: the checkpoint does not fit these state machines.
    """
    inside = {entry.machine for entry in manifest.entries}
    streams = {entry.machine for entry in manifest.entries if not entry.path}
    if unknown := sorted(inside - set(machines)):
        raise ConfigError(
            f"checkpoint {manifest.instance} has the state of state machine {unknown[0]}, which this node does not "
            f"have; it has {sorted(set(machines) - {SYSTEM_ID})}"
        )
    wanted = [id_ for id_ in machines if only is None or id_ in only]
    for id_ in sorted(wanted, key=lambda id_: id_ != SYSTEM_ID):  # SYSTEM_ID first: it has the snapshots' version
        machine = machines[id_]
        name = type(machine).__name__
        if id_ not in streams:
            raise ConfigError(
                f"checkpoint {manifest.instance} has no state of {name}, the state machine {id_} of this node"
            )
        if not has_snapshot(machine):
            raise ConfigError(f"{name} has no restore(), but checkpoint {manifest.instance} has its state")
        with store.open_stream(manifest, id_) as stream:
            restore_whole(machine, stream)
        if isinstance(machine, SystemMachine):
            machine.agreed.check_restored(wanted)
            if machine.table is not None:
                with store.open_stream(manifest, SYSTEM_ID, TABLE_FILE) as stream:
                    machine.table.restore(stream, manifest.instance - 1)
    if isinstance(system := machines.get(SYSTEM_ID), SystemMachine):
        system.agreed.end()
        system.replication.end_restore()


def table_in(store: CheckpointStore, manifest: Manifest) -> GroupTable:
    """Returns the table of groups in a checkpoint. The table is empty if the checkpoint has none."""
    table = GroupTable()
    if any((entry.machine, entry.path) == (SYSTEM_ID, TABLE_FILE) for entry in manifest.entries):
        with store.open_stream(manifest, SYSTEM_ID, TABLE_FILE) as stream:
            table.restore(stream)
    return table


def position_of(store: CheckpointStore, manifest: Manifest) -> tuple[int, int]:
    """Returns the version in force in a checkpoint, and the wall time of its last timestamp in ns. Reads only a header.

    The version is 0 before the first instance. The time is 0 if the group has had no timestamp.
    """
    with store.open_stream(manifest, SYSTEM_ID) as stream:
        return position_in(stream)


def bytes_below(directory: Path) -> int:
    """Returns the size of all files below a directory. Another thread may change them meanwhile."""
    size = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                size += os.lstat(os.path.join(folder, name)).st_size
    return size
