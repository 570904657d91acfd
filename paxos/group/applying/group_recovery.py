"""Brings the state machines of a group to the instance from which the log of the node continues.

``GroupRuntime`` calls this module at startup and while the group is suspended. ``Fetcher`` calls it for a fetched checkpoint.

**At startup,** the state machines restore a checkpoint (Raft: snapshot) if this is necessary, or faster than a replay of the log.
A *stored* state, which a state machine keeps on disk itself, usually needs no restore. It may have *marks*: records that it
stores with each instance, and that bind it to the log. A flag on the disk is set during the restore of such a state, so that a
half-restored state is never trusted after a crash.

**Suspension.** The values of a group may be trimmed from the log before its state machines have applied them, for example while
a method hangs. The values are then in a fetched checkpoint, or in the files of :mod:`paxos.group.checkpoints.unapplied`. Such a
group is *suspended*: it applies nothing that the engine delivers. A group is also suspended before a corrupt state is rebuilt.
Each call of ``advance`` does the first of these steps that applies::

    1. a stored state is corrupt               --> begin its repair
    2. a checkpoint is ahead of the state      --> restore it
    3. the files have the next instance        --> apply some instances
    4. otherwise                               --> end the suspension; the engine delivers the later instances again

A *stopped* group has failed, and applies no more values. It leaves out steps 1 and 2, and in step 3 it reads only the records of
the cluster, such as the decision to skip a value.
"""

import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

from paxos.alarm import Alarms, ends_process
from paxos.errors import ConfigError, CorruptCheckpoint, WrongDirectory
from paxos.group.applying.applier import Applier
from paxos.group.applying.repair import Repair
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.progress import FolderWatch
from paxos.group.checkpoints.snapshot import bytes_below
from paxos.group.life_cycle.group_state import StateChange
from paxos.group.system.answers import Runs
from paxos.group.system.folders import STATE, Folders, is_full_disk
from paxos.group.system.records import SYSTEM_ID
from paxos.group.system.wrong_state import refuse_if_wrong, why_wrong
from paxos.group.tasks.background import Background
from paxos.machine.statemachine import has_last_applied
from paxos.native.engine._node_engine import GroupEngine
from paxos.status import id_of

#: A callback that sees each instance from the files of unapplied values before it is applied, even if the group has stopped.
ReadRecords = Callable[[int, Runs], object]


class GroupRecovery:
    """Restores the state machines of one group, and ends its suspensions. Use it on the applying thread only."""

    def __init__(
        self,
        engine: GroupEngine,
        background: Background,
        applier: Applier,
        checkpoints: CheckpointManager,
        repair: Repair | None,
        directory: Path,
        folders: Folders,
        alarms: Alarms,
    ) -> None:
        self._engine = engine
        self._background = background
        self._applier = applier
        self._machines = applier.machines
        self._state = applier.state
        self._checkpoints = checkpoints
        self._retention = checkpoints.retention
        self.repair = repair  # None unless the group has marks
        self._directory = directory
        self._folders = folders
        self._alarms = alarms
        # A checkpoint that was restored before the node knew its cluster; see `bootstrapped`.
        self._unchecked_checkpoint: Manifest | None = None
        self._values: deque[tuple[int, int, Runs]] | None = None  # instances that were read from a file
        self._next = 0  # the instance after the last one that was taken from `_values`
        #: The chosen watermark of the log at the start. The engine's status reports it only after the engine's first step.
        self.chosen_at_start = 0
        self._awaits_checkpoint = False
        self._unopened_at: int | None = None  # where the log began when a full disk interrupted the startup

    # -- startup

    def open_files(self) -> None:
        """Opens the stored states, and reads their applied positions. Raises StorageError if a state must not be used."""
        self._find_half_restored()
        if (marked := self._applier.marked) is not None:
            wrong = why_wrong(self._engine.files())
            try:
                marked.open_all(wrong)
            except Exception as error:
                # A wrong state is set aside only at startup. So if the state is suspect, fail instead of waiting for disk space.
                suspect = wrong is not None or marked.skips.stored_in(sys.maxsize) is not None
                if not is_full_disk(error) or suspect or marked.has_state_in_memory:
                    raise
                self._unopened_at = self._engine.recovered().first_instance
                self._applier.fail(error)  # the repair will retry when the disk has space
            else:
                self._applier.set_position_from_marks(at_start=True)
                self._applier.load_system()
        self.chosen_at_start = self._engine.recovered().chosen
        self._machines.skips.begin(self._applier.last())
        if self._machines.stored():
            refuse_if_wrong(self._engine.files(), self._machines.last_loaded)

    def _flag_folders(self, ids: Iterable[int]) -> dict[int, Path]:
        """Returns, for each state machine with ``last_applied``, the folder that carries its "restoring" flag."""
        machines = self._machines.machines
        return {id_: self._folders.of(self._engine.id, id_) for id_ in ids if has_last_applied(machines[id_])}

    def _find_half_restored(self) -> None:
        """Distrusts ``last_applied`` after a restore that has not ended, so that the restore is repeated (rule 56)."""
        last = self._machines.last_loaded
        for id_, folder in self._flag_folders(last).items():
            if not self._folders.is_restoring(folder):
                continue
            if last[id_] < 0:  # the state is empty
                self._folders.note_restoring(folder, False)
            else:
                last[id_] = -1
                self._machines.half_restored.add(id_)

    @property
    def unopened(self) -> bool:
        """Whether the stored states are still unopened because the disk was full at startup."""
        return self._unopened_at is not None

    def _reopened(self) -> None:
        """Continues after a repair has opened the files. Runs the checks that startup skipped because the disk was full."""
        first_instance, self._unopened_at = self._unopened_at, None
        if first_instance is not None and (marked := self._applier.marked) is not None:
            self._applier.set_position_from_marks(at_start=True)
            marked.assume_ahead_of_log(range(first_instance, self._checkpoints.newest))
            marked.request_log_chains(first_instance)
        self._applier.load_system()

    def open_checkpoints(self, *, restore: bool) -> Manifest | None:
        """Restores the newest intact checkpoint if this is necessary or saves time. Returns its manifest, or None.

        Without ``restore``, a restore that needs another thread is left out. The caller must then call ``restore_newest``.
        """
        log = self._engine.recovered()
        last = self._applier.last()
        first_instance = self._checkpoints.open(last, restore)
        log_has_gap = min(last.values()) + 1 < first_instance  # a state machine needs instances that were trimmed
        newest = self._retention.newest
        if newest is None or newest.instance < first_instance:
            if log_has_gap and self._engine.alone and not self._applier.stopped:
                raise self._no_checkpoint(first_instance)
            return None
        if self._applier.stopped:
            return None  # the state machines are placeholders: the real ones could not be created or restored
        # If all stored states are as new as the checkpoint, only the state in memory is restored.
        behind = [id_ for id_, instance in last.items() if instance < newest.instance - 1]
        log_reaches_checkpoint = log.bootstrapped and newest.instance <= log.chosen
        can_replay = not log_has_gap and not self._machines.half_restored and log_reaches_checkpoint
        if can_replay and self._prefers_replay(behind, last):
            return None
        if restore or self._applier.restores_here(newest):
            self._read_checkpoint(newest, behind)
        if not log.bootstrapped:
            self._unchecked_checkpoint = newest
        return newest

    def _prefers_replay(self, behind: list[int], last: Mapping[int, int]) -> bool:
        """Returns whether to leave out an optional restore of the state machines that are ``behind`` the checkpoint.

        Restoring a checkpoint is faster than replaying the whole log. But a stored state needs only the instances after it.
        """
        if not behind:
            return True
        has_stored_state = any(last[id_] >= 0 for id_ in behind if id_ != SYSTEM_ID)
        return has_stored_state and self._machines.marks_allow_replay()

    def _no_checkpoint(self, first_instance: int) -> CorruptCheckpoint:
        corrupt, stored = self._retention.corrupt, self._machines.stored()
        return CorruptCheckpoint(
            f"the log begins at instance {first_instance}, but no checkpoint with the earlier instances verifies "
            f"({'corrupt: ' + ', '.join(map(str, corrupt)) if corrupt else 'none is corrupt'}). No "
            "other node has the data: restore a backup, or repair the disk"
            + (". Keep this directory: its stored state may be newer than the backup" if stored else "")
        )

    def bootstrapped(self) -> None:
        """Checks that a restored checkpoint belongs to this cluster.

        Call this method after the cluster was bootstrapped, or after this node has joined.
        """
        cluster_token = self._engine.node.cluster_token()
        manifest, self._unchecked_checkpoint = self._unchecked_checkpoint, None
        if manifest is None:
            return
        if manifest.cluster_token.hex() != cluster_token:
            self._applier.fail(
                WrongDirectory(
                    f"the checkpoint of instance {manifest.instance} in this data directory belongs to another cluster "
                    f"(cluster id {id_of(manifest.cluster_token.hex())}) than this node (cluster id "
                    f"{id_of(cluster_token)}). Start the node with its own data directory. Keep this one, because it "
                    "may hold the last data of the other cluster: `paxos recover` shows what can be read"
                )
            )
            return
        self._engine.install(manifest.instance, manifest.chain, manifest.membership)

    # -- a restore

    def _read_checkpoint(self, manifest: Manifest, ids: list[int]) -> None:
        """Restores these state machines, on their thread."""
        flags = self._flag_folders(ids)
        for id_, folder in flags.items():
            self._folders.note_restoring(folder, True)
            self._machines.half_restored.add(id_)
        self._checkpoints.restore(manifest, ids)
        for id_, folder in flags.items():
            if (last := self._machines.machines[id_].last_applied()) != manifest.instance - 1:
                raise ConfigError(
                    f"last_applied() of state machine {id_} returns {last} after a restore up to instance "
                    f"{manifest.instance - 1}. Let restore() store self.paxos.instance, and start the node again"
                )
            self._folders.note_restoring(folder, False)
            self._machines.half_restored.remove(id_)

    def restore_newest(self) -> None:
        """Restores the state machines from the newest checkpoint of this node. They may do so on their own thread."""
        assert self._retention.newest is not None
        self.restore(self._retention.newest, lambda error: None)

    def machines_behind(self, manifest: Manifest) -> list[int]:
        """Returns the ids of the state machines that are behind this checkpoint. A stored state at least as new is kept."""
        return [id_ for id_, instance in self._applier.last().items() if instance < manifest.instance - 1]

    def restore(self, manifest: Manifest, then: Callable[[BaseException | None], object]) -> None:
        """Restores the state machines. Afterwards, calls ``then`` with the error or with None."""
        behind = self.machines_behind(manifest)
        # The start may have skipped the data that this restore needs.
        unread = manifest in self._retention.unverified and not self._machines.large().isdisjoint(behind)
        folders = FolderWatch(self._background)

        def progress() -> int:
            grown = folders.changes(partial(bytes_below, self._directory / STATE))
            return self._checkpoints.store.reading.steps + grown + self._machines.deletion_progress()

        def work() -> BaseException | None:
            nonlocal unread
            try:
                if unread:  # verify first, so that a corrupt checkpoint leaves the state machines untouched
                    self._checkpoints.store.verify_data(manifest)
                    unread = False
                self._read_checkpoint(manifest, behind)
            except BaseException as error:  # the state machine may be restored only in part
                return error
            return None

        def done(raised: BaseException | None, no_thread: BaseException | None) -> None:
            error = raised or no_thread  # `work` returns its error; `no_thread` says that it could not run
            if error is None:
                self._applier.restored(manifest)
            elif unread and isinstance(error, CorruptCheckpoint):
                self._restore_another(manifest, str(error))
            elif self._applier.repair_if_corrupt(error):  # the new files are corrupt, not the checkpoint (rule 58)
                self._machines.system.note_partial_restore()
                error = None  # after the repair, the replay restores the checkpoint
            elif self._applier.suspended and self._checkpoints.newest > manifest.instance:
                # The node has fetched a newer checkpoint during a hang, and may have deleted this one.
                self._alarms.log(
                    logging.WARNING, "the checkpoint of instance %d could not be restored: %r", manifest.instance, error
                )
                self.restore_newest()
                return
            else:
                self._applier.failures.restore_failed(self._applier.applied, manifest.instance, error)
            then(error)
            if error is not None and ends_process(error):
                raise error

        if self._applier.restores_here(manifest):
            self._applier.run(work, done)
        else:  # the restore may take minutes, so another node should lead
            self._state.change(StateChange.LOSE_STATE)
            self._applier.run_on_worker(work, done, progress)

    def _restore_another(self, corrupt: Manifest, why: str) -> None:
        """Rejects a corrupt checkpoint. The replay falls back on an older one, on the log, or on another node's checkpoint."""
        self._retention.mark_corrupt(corrupt, why)
        first_instance = self._engine.first_instance()
        covered = self._checkpoints.unapplied.first_missing(max(self._checkpoints.newest, self._applier.applied + 1))
        if self._engine.alone and covered < first_instance:
            self._applier.fail(self._no_checkpoint(first_instance))
        self._applier.suspend()

    # -- a suspension

    def await_checkpoint(self) -> None:
        """Suspends the group until it has a checkpoint. Call this before it has applied anything."""
        self._awaits_checkpoint = True
        self._applier.suspend()

    def advance(self, read_records: ReadRecords, until: int) -> None:
        """Runs the next recovery step of a suspended group. Call this only while its state machines are idle."""
        applier = self._applier
        if self._awaits_checkpoint and not self._checkpoints.newest:
            return
        if not applier.stopped and self._machines.corruption is None:
            self._applier.load_system()
        if not applier.stopped and self._machines.corruption is not None:
            if not self._checkpoints.try_unpin_state(self._wake):
                return
            assert self.repair is not None
            self.repair.begin(self._reopened)
        elif not applier.stopped and self._checkpoints.newest > applier.applied + 1:
            if not self._checkpoints.try_unpin_state(self._wake):
                return
            self.restore_newest()
        elif not self.apply_piece(read_records, until):
            # A file that is being verified or fetched will replace a part of the log. Stay suspended until it is done.
            if self._checkpoints.unapplied.stop_copying():
                self._end_suspension()
            return
        if not applier.applying:
            self._engine.poke()  # yield to the other groups before the next step

    def _wake(self) -> None:
        if not self._state.closed:
            self._engine.poke()

    def apply_piece(self, read_records: ReadRecords, until: int) -> bool:
        """Applies instances from the files of unapplied values, up to the time ``until``. False: they lack the next one."""
        applier = self._applier
        first = self._next_to_read()
        if self._first_buffered() != first:
            self._values = deque(self._checkpoints.unapplied.read_values(first))
        if not self._values:
            self._values = None
            return False
        while self._values and not applier.applying:
            if self._machines.corruption is not None and not applier.stopped:
                break
            instance, chain, runs = self._values.popleft()
            self._next = instance + 1
            read_records(instance, runs)
            if not applier.stopped:
                applier.apply(instance, chain, runs, ())
            else:
                applier.apply_cluster_records(instance, runs, ())
            if self._engine.now() >= until:
                break
        return True

    def _first_buffered(self) -> int | None:
        """Returns the first instance in ``_values``, or None if there is none."""
        if not self._values:
            return None
        instance, _, _ = self._values[0]
        return instance

    def _next_to_read(self) -> int:
        """Returns the next instance to read. A stopped group applies nothing, but must keep reading to see skip records."""
        after = self._applier.applied + 1
        return max(after, self._next, self._checkpoints.newest) if self._applier.stopped else after

    def _end_suspension(self) -> None:
        """Lets the engine deliver instances again. If the log lacks the next one, the group waits for a checkpoint."""
        applier = self._applier
        first_instance = self._engine.first_instance()
        self._state.change(StateChange.LOSE_STATE if applier.applied + 1 < first_instance else StateChange.RECOVER)
        applier.continue_from(max(self._next_to_read(), first_instance if applier.stopped else 0))
