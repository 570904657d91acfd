"""Manages the checkpoints of a group, so that an operator does not have to.

- When the node starts, the manager restores the state machines from a checkpoint, if this is necessary or faster than
  replaying the log.
- The manager makes checkpoints before the log exceeds its budget. Log is deleted only after a durable and verified
  checkpoint covers it (rule 26).
- The manager offers its checkpoints to other nodes.
- If the log no longer has the instances that the state machines need, the manager fetches a checkpoint from another
  node. The node need not restart. If no checkpoint has them either, see ``unapplied_transfer``.
- If a state machine has failed, the manager fetches a checkpoint from another node, so that the log of the other groups
  can be deleted. The group continues with this checkpoint, at once or after the next start: see
  :mod:`paxos.group.rescue`. If it has failed on all nodes, see ``unapplied``.
- The same happens if the group cannot make a checkpoint for another reason, for example because ``snapshot`` raises, or
  because a method hangs on its own thread. A group that differs from other nodes fetches nothing, but copies its values.
- If a checkpoint is damaged, the manager uses an older checkpoint, or fetches one from another node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from paxos.alarm import Alarms, ends_process
from paxos.checkpoints.checkpoint import CheckpointStore
from paxos.checkpoints.maker import CLOSED, AppliedState, Made, Maker
from paxos.checkpoints.manifest import Manifest
from paxos.checkpoints.mirror import MirrorDiffers, OtherCode
from paxos.checkpoints.policy import CheckpointPolicy, Schedule, StoredSizes
from paxos.checkpoints.progress import HANGS, STALLS, Failures, FolderWatch, Progress
from paxos.checkpoints.retention import Retention
from paxos.checkpoints.snapshot import Cut, bytes_below, has_checkpoints, restore_machines
from paxos.checkpoints.transfer import Fetch, Server
from paxos.checkpoints.unapplied import Unapplied
from paxos.checkpoints.unapplied_transfer import fetch_copy, send_copy
from paxos.engine._node_engine import GroupEngine
from paxos.errors import (
    CheckpointFailed,
    DamagedCheckpoint,
    DamagedState,
    NodeClosed,
    StorageError,
    UnknownVersion,
    WrongDirectory,
    error_repr,
    error_text,
)
from paxos.machine.statemachine import has_snapshot, stores_state
from paxos.members.member_table import Table, true_from
from paxos.system.folders import STATE
from paxos.system.records import SYSTEM
from paxos.system.schemas import SchemaPending
from paxos.tasks.messages import AskCopy, AskOffer, Offer
from paxos.tasks.peers import Peers
from paxos.tasks.runner import Future, Task, Tasks

__all__ = ["CheckpointManager"]


#: Seconds between two checks whether a checkpoint is due.
CHECK_EVERY: Final = 0.05
#: Seconds until the node tries again to fetch a checkpoint, if no other node had a useful one.
FETCH_AGAIN: Final = 2.0
#: Seconds until a checkpoint that seems damaged is read again.
READ_AGAIN: Final = 2.0
#: A node that needs a checkpoint asks all other nodes repeatedly. The leader ignores the first requests, so that
#: another node can make a new checkpoint. This is the number of ignored requests.
LEADER_WAITS: Final = 2
#: Seconds until the next attempt, if a checkpoint could not be made.
MAKE_AGAIN: Final = 60.0

UNABLE: Final = "no checkpoint is possible: a state machine of this group has no snapshot() and restore()"

BLOCKED: Final = f"snapshot() has not returned for {HANGS:g} s. This node applies no values until it returns"

HUNG: Final = "a method of its state machine has not returned"
SUSPENDED: Final = "its state machine still applies values that are not in the log any more"


class CheckpointManager:
    """Manages the checkpoints of one group. Use the manager only on the thread that applies values. Slow work runs in
    the background.

    ``may_begin(mirror)`` says whether a checkpoint with or without a mirror may begin now. If not, the checkpoint waits for
    those of other groups, until ``start_postponed``. ``free()`` returns the free bytes on the volume.
    """

    def __init__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        peers: Peers,
        tasks: Tasks,
        state: AppliedState,
        policy: CheckpointPolicy,
        maker: Maker,
        directory: Path,
        alarms: Alarms,
        may_begin: Callable[[bool], bool],
        free: Callable[[], int],
        sizes: StoredSizes,
    ) -> None:
        self._engine = engine
        self._free = free
        self._peers = peers
        self._tasks = tasks
        self._state = state
        self._may_begin = may_begin
        self._schedule = Schedule(engine, policy, directory, sizes, bool(self._stored()))
        self._maker = maker
        self._alarms = alarms
        self._directory = directory
        server = Server(peers, tasks.background, store, engine.now, self.on_damage)
        self._retention = Retention(engine, store, server, tasks, self._schedule, alarms)
        #: The values that are neither in a checkpoint nor in the log, because no checkpoint was possible.
        self.unapplied = Unapplied(engine, store.files, tasks.background, alarms)
        self._foreign: Manifest | None = None  # checkpoint that was restored before the cluster was formed
        self._progress = Progress()  # of the checkpoint that is being made
        self.failures = Failures(alarms)
        self._waiting: list[Made] = []
        # None if no checkpoint is postponed. Otherwise the argument `here` for the postponed checkpoint.
        self._postponed: bool | None = None
        self._check_at = 0  # time of the next check whether a checkpoint is due
        self._catching_up: Task | None = None  # fetches a checkpoint, or waits for the next attempt
        self._fetching = False
        self._in_vain = 0  # number of consecutive fetches that found no useful checkpoint
        self._closed = False
        self.able = has_checkpoints(state.by_id)
        self.installed = 0
        peers.on(AskOffer, self._offer)
        peers.on(AskCopy, self._send_copy)

    @property
    def stopped(self) -> bool:
        """Whether the group applies no more values, so that this node cannot make a checkpoint."""
        return self._state.stopped

    @property
    def store(self) -> CheckpointStore:
        """The files of the checkpoints."""
        return self._retention.store

    @property
    def timed(self) -> bool:
        """Whether a checkpoint may be due although the log is short."""
        return bool(self._schedule.policy.instances or self._schedule.policy.seconds)

    @property
    def running(self) -> bool:
        """Whether a checkpoint is being made."""
        return self._progress.running

    @property
    def under_way(self) -> bool:
        """Whether ``start_if_due`` must be called, because a checkpoint is being made or has to wait."""
        return self._progress.running or self._postponed is not None

    @property
    def hangs(self) -> bool:
        """Whether the checkpoint that is being made was given up, or its state machine hangs."""
        return self._progress.running and (self._progress.given_up or self._state.hangs)

    @property
    def stalls(self) -> bool:
        """Whether the checkpoint that is being made has made no progress for some time. It may still succeed."""
        return self._progress.running and self._progress.still >= STALLS

    @property
    def newest(self) -> int:
        """The instance of this node's newest checkpoint, or 0 if the node has no checkpoint."""
        return self._retention.newest_instance

    @property
    def size(self) -> int:
        """The bytes of this node's newest checkpoint on the disk, or 0 if the node has no checkpoint."""
        return self._retention.newest.stored if self._retention.newest is not None else 0

    @property
    def pinned(self) -> bool:
        """Whether a function of a state machine still copies the state. Any thread may ask."""
        return self._maker.pinned

    def release(self, then: Callable[[], object]) -> bool:
        """Returns whether the state may be closed or replaced now (rule 61).

        If a function of a state machine still copies the state, gives that checkpoint up, and returns False. Then calls
        ``then`` when the function has ended, also after ``close``.
        """
        if not self._maker.pinned:
            return True
        self._progress.give_up()
        self._maker.break_off("the checkpoint was given up, because this node replaces its state")
        self._maker.when_released(then)
        return False

    def budget(self) -> int:
        """Returns the largest desired size of the log of this node, in bytes."""
        return self._schedule.budget()

    def extra_budget(self) -> int:
        """Returns the part of ``budget`` that large states on disk have added."""
        return self._schedule.extra()

    def advance(self) -> tuple[int, int] | None:
        """Returns the bytes in the checkpoint that is being made, and about how many it will have. Any thread may ask.

        None: no checkpoint advances. The bytes of a mirror are not known.
        """
        newest, taken = self._retention.newest, self._maker.taken
        if not self._progress.running or self.stalls:
            return None
        return taken, max(taken + 1, 0 if newest is None else newest.raw_size)

    def _stored(self) -> set[int]:
        """Returns the ids of the state machines that keep their state on disk."""
        return {id_ for id_, machine in self._state.by_id.items() if stores_state(machine)}

    def obstacle(self) -> str | None:
        """Returns why this group cannot make a checkpoint. None: the group can, perhaps after other groups."""
        if self._state.suspended:
            return HUNG if self._state.hangs else SUSPENDED
        if (why := self._refusal() or self.failures.last or (None if self.able else UNABLE)) is not None:
            return why
        if self.stalls:
            return "its checkpoint makes no progress"
        if self._postponed is not None and true_from(self._engine.membership()) > self._state.applied + 1:
            return "the checkpoint waits for a change of the members, which needs a majority of the group"
        return None

    # -- at the start

    def open(self, last: Mapping[int, int], *, restore: bool = True) -> Manifest | None:
        """Finds the newest undamaged checkpoint. Restores the state machines from it if this is necessary or saves
        time.

        ``last`` contains the result of ``last_applied()`` for each state machine. This method returns the manifest of
        the restored checkpoint, or None. Without ``restore``, or if the group now waits for a schema, the caller must then
        call ``restore_newest``.
        """
        log = self._engine.recovered()
        first_instance = self.unapplied.open(log.first_instance)
        needed = min(last.values()) + 1 < first_instance
        stored = self._stored()

        def unneeded(manifest: Manifest) -> set[int]:
            if not log.formed or manifest.instance > log.chosen:
                return set()  # the log will continue after this checkpoint
            return {id_ for id_ in stored if not restore or last[id_] >= manifest.instance - 1}

        self._retention.open(log.signature if log.formed else None, unneeded if stored else None)
        if self._retention.unverified:
            self._tasks.start(self._retention.verify_rest(self._found_damaged))
        chosen = self._retention.newest
        if stored and self.newest < (lost := max([first_instance, *self._retention.damaged])):
            self._tasks.start(self._replace_lost(lost))
        if chosen is None or chosen.instance < first_instance:
            if needed and self._engine.alone and not self._state.stopped:
                raise self._no_checkpoint(first_instance)
            return None
        if self._state.stopped:
            return None  # these state machines only stand in for those that could not be made, or restored
        # Restoring a checkpoint is faster than replaying the whole log. But the restore is unnecessary if a state
        # machine stores its own state, and the log has all instances after that state.
        # If all such states are as new as the checkpoint, only the state in memory is restored.
        older = [id_ for id_, instance in last.items() if instance < chosen.instance - 1]
        if (
            not needed
            and log.formed
            and chosen.instance <= log.chosen
            and (not older or (any(last[id_] >= 0 for id_ in older if id_ != SYSTEM) and self._state.can_replay()))
        ):
            return None
        if restore:
            try:
                self._restore(chosen, older)
            except SchemaPending as pending:
                self._state.await_schema(pending.version)
        if not log.formed:
            self._foreign = chosen
        return chosen

    def _no_checkpoint(self, first_instance: int) -> DamagedCheckpoint:
        damaged = self._retention.damaged
        return DamagedCheckpoint(
            f"the log begins at instance {first_instance}, but no checkpoint with the earlier instances verifies "
            f"({'damaged: ' + ', '.join(map(str, damaged)) if damaged else 'none is damaged'}). No "
            "other node has the data: restore a backup, or repair the disk"
            + (". Keep this directory: its stored state may be newer than the backup" if self._stored() else "")
        )

    def _found_damaged(self, manifest: Manifest, why: str) -> None:
        """Handles damage in a checkpoint that the start has not read."""
        if self._state.applied + 1 >= manifest.instance:
            self.on_damage(manifest.instance, why)  # the state can replace it
        else:
            self._retention.refuse(manifest, why)

    def _restore(self, manifest: Manifest, machines: list[int]) -> None:
        with self._state.restoring(manifest, machines):
            restore_machines(self.store, manifest, self._state.by_id, machines)

    def restore_newest(self) -> None:
        """Restores the state machines from the newest checkpoint of this node. They may do so on their own thread."""
        assert self._retention.newest is not None
        self._run_restore(self._retention.newest, lambda error: None)

    def _older(self, manifest: Manifest) -> list[int]:
        """Returns the state machines that need a checkpoint. One that stores its own state may be newer, and keeps it."""
        return [id_ for id_, instance in self._state.last().items() if instance < manifest.instance - 1]

    def _run_restore(self, manifest: Manifest, then: Callable[[BaseException | None], object]) -> None:
        """Restores the state machines. Afterwards, calls ``then`` with the error or with None."""
        older = self._older(manifest)
        unread = manifest in self._retention.unverified and not self._stored().isdisjoint(older)
        folders = FolderWatch(self._tasks.background)

        def progress() -> int:
            grown = folders.changes(partial(bytes_below, self._directory / STATE))
            return self.store.reading.steps + grown + self._state.freeing_steps()

        def work() -> BaseException | None:
            nonlocal unread
            try:
                if unread:  # the state machines must stay as they are if the checkpoint is damaged
                    self.store.verify_data(manifest)
                    unread = False
                self._restore(manifest, older)
            except BaseException as error:  # the state machine may be restored only in part
                return error
            return None

        def done(raised: BaseException | None, no_thread: BaseException | None) -> None:
            if (error := raised or no_thread) is None:
                self._state.restored(manifest)
            elif unread and isinstance(error, DamagedCheckpoint):
                self._restore_another(manifest, str(error))
            elif isinstance(error, SchemaPending):
                self._state.await_schema(error.version)  # afterwards the replay restores the checkpoint
                error = None
            elif self._state.suspended and self.newest > manifest.instance:
                # The node has fetched a newer checkpoint during a hang, and may have deleted this one.
                self._alarms.log(
                    logging.WARNING, "the checkpoint of instance %d could not be restored: %r", manifest.instance, error
                )
                self.restore_newest()
                return
            else:
                self._state.restore_failed(manifest, error)
            then(error)
            if error is not None and ends_process(error):
                raise error

        self._state.begin_restore()
        self._state.run_apart(work, done, progress)

    def _restore_another(self, damaged: Manifest, why: str) -> None:
        """Lets the replay go on with an older checkpoint, with the log, or with a checkpoint of another node."""
        self._retention.refuse(damaged, why)
        first_instance = self._engine.first_instance()
        if self._engine.alone and self.unapplied.end(max(self.newest, self._state.applied + 1)) < first_instance:
            self._state.fail(self._no_checkpoint(first_instance))
        self._state.suspend()

    def formed(self) -> None:
        """Checks that a restored checkpoint belongs to this cluster.

        Call this method after the cluster was formed, or after this node has joined.
        """
        signature = self._engine.node.signature()
        manifest, self._foreign = self._foreign, None
        if manifest is None:
            return
        if manifest.signature.hex() != signature:
            self._state.fail(
                WrongDirectory(
                    f"the checkpoint of instance {manifest.instance} in this data directory belongs to another cluster "
                    f"(signature {manifest.signature.hex()}) than this node (signature {signature}). Start the node "
                    "with its own data directory. Keep this one, because it may hold the last data of the other cluster: "
                    "`paxos recover` shows what can be read"
                )
            )
            return
        self._engine.install(manifest.instance, manifest.chain, manifest.membership)

    # -- making

    def start_if_due(self) -> bool:
        """Makes a checkpoint if one is due, and returns whether it began one. Call this method often; it takes little
        time."""
        now = self._engine.now()
        if now < self._check_at or self._closed:
            return False
        self._check_at = now + int(CHECK_EVERY * 1e9)
        if self._progress.running and self._progress.due(now / 1e9):
            self._progress.measure(now / 1e9, self._maker.progress())
            self._give_up_if_hanging()
        self.start_postponed()
        if long_log := self._schedule.must_free_log():
            self._free_log_without_checkpoint()
        new = self._state.applied + 1 - self.newest
        if new <= 0 or not (long_log or self.unapplied.size or self._schedule.timed_is_due(new)) or not self.may_make():
            return False
        if self.able:
            self.make(lambda manifest, error: None)
            return True
        if self.failures.last is None:  # the alarm is raised once
            names = {type(m).__name__ for m in self._state.by_id.values() if not has_snapshot(m)}
            self.failures.add(f"{UNABLE}: {', '.join(sorted(names))}")
        return False

    def start_postponed(self) -> None:
        """Makes the checkpoint that had to wait, if there is one."""
        if self._postponed is not None and not self._progress.running:
            self._begin(self._postponed)

    def may_make(self) -> bool:
        """Returns whether an automatic checkpoint is possible now."""
        return (
            not self._schedule.paused
            and not self._progress.running
            and self._postponed is None
            and not self._retention.doubted
            and self._retention.proven
            and not self._fetching
            and not self._state.suspended
            and not self._state.unproven()
            and self._refusal() is None
        )

    def make(self, done: Made, *, here: bool = False) -> None:
        """Makes a checkpoint of the present state.

        When the checkpoint is durable, ``done`` is called with the manifest. If the checkpoint cannot be made, ``done``
        is called with the error. Set ``here`` if the log on the disk is damaged. The checkpoint is then made from the
        state machines of this process.
        """
        self._waiting.append(done)
        if self._progress.running:
            if here and self._maker.in_child:
                # The child process may wait forever for damaged data.
                self._progress.give_up()
                self._maker.break_off(
                    "the log is damaged, so the node makes another checkpoint without a child process"
                )
            return
        self._begin(here)

    def cover(self, manifest: Manifest) -> None:
        """Lets the engine delete the log that a checkpoint covers."""
        if not self._closed:  # the group may have been dropped since the checkpoint was made
            self._engine.trim_log_below(manifest.instance)

    def _begin(self, here: bool) -> None:
        here = here or bool(self._postponed)
        self._postponed = None
        if self._state.applying or self._state.suspended or not self._retention.proven:
            self._postponed = here
            return
        applied, chain = self._state.applied, self._state.chain
        if self._retention.newest is not None and applied + 1 == self.newest and not self._state.stopped:
            self._answer_callers(self._retention.newest, None)  # nothing was applied since the newest checkpoint
            return
        if self.able and not self._state.stopped and self._state.unproven():
            self._postponed = here
            return
        if (why := UNABLE if not self.able else self._refusal()) is not None:
            self._alarms.log(logging.ERROR, "no checkpoint could be made: %s", why)
            self._answer_callers(None, StorageError(why))
            return
        assert chain is not None
        membership = self._engine.membership()
        if true_from(membership) > applied + 1:
            # The membership is newer than the applied instances, so this checkpoint must wait. Otherwise a node that
            # installs the checkpoint could not vote until it has learned the missing instances. Perhaps no voter could
            # send these instances.
            self._postponed = here
            return
        # A damaged checkpoint of the same instance has the name that the new one needs. The state can replace it.
        if self._retention.doubt_again(applied + 1):
            self._tasks.start(self._replace_if_damaged(applied + 1, after=0))
        if applied + 1 in self._retention.doubted:
            self._postponed = here
            return
        mirror = not here and self._maker.needs_mirror(self._retention.newest)
        if not self._may_begin(mirror):
            self._postponed = here
            return
        self._schedule.note_begin()
        self._progress.begin(self._engine.now() / 1e9)
        made = partial(self._is_made, self._state.openings)
        # snapshot() may run on this thread and hang, so another thread must report that.
        returned = self._tasks.background.watch(HANGS, lambda: self.failures.add(BLOCKED))
        try:
            self._tell_engine(brief=not mirror)
            cut = Cut(applied + 1, chain, bytes.fromhex(self._engine.node.signature()), membership)
            self._maker.make(cut, made, self._retention.newest, here=not mirror)
        except BaseException as error:  # snapshot() of the state machine may raise any exception
            made(None, error)
            if ends_process(error):
                raise
        finally:
            returned()

    def _refusal(self) -> str | None:
        """Returns the reason why no checkpoint is possible now, or None if a checkpoint is possible."""
        if self._state.stopped:
            return "the state machine of this node has failed, perhaps in the middle of an instance"
        applied, chain = self._state.applied, self._state.chain
        if applied < 0 or chain is None or not self._engine.node.formed():
            return "nothing has been applied since the start, so there is no state for a checkpoint"
        if self._state.contains_skipped(applied + 1):
            return "the node has not yet applied the instance that has decided to skip a value"
        membership = self._engine.membership()
        if true_from(membership) > applied + 1 and Table.decode(membership).find(self._engine.node.node_id) is None:
            # A member would wait for the missing instances. But no node sends them to a node that has left.
            return "this node is not a member of the group, and lacks its newest instances. Use a node of the group"
        for id_, instance in self._state.last().items():
            if instance > applied:
                # After a crash, a state machine that stores its own state may have lost fewer instances than others. A
                # checkpoint of them all would be wrong: after a restore, the node would apply some instances to the
                # newer state machine for a second time (rule 16).
                return (
                    f"state machine {id_} has already applied instance {instance}, but the others of this group are at "
                    f"{applied}, so they have no common state yet. Try again after they have caught up"
                )
        return None

    def _is_made(self, openings: int, manifest: Manifest | None, error: BaseException | None) -> None:
        self._progress.end()
        self._schedule.note_end(manifest is not None)
        if self._closed:
            return
        if isinstance(error, MirrorDiffers):
            self._alarms.sound(
                "mirror-differs",
                "%s are other ones in the child process that makes checkpoints, so its checkpoint was discarded. Until its "
                "restart, this node makes checkpoints itself, and applies nothing meanwhile. Perhaps the state machine depends "
                "on a setting that only main() makes, or restore() does not give back the whole state. See "
                "docs/how-to/checks.md",
                error, level=logging.ERROR,
            )  # fmt: skip
        if isinstance(error, OtherCode | MirrorDiffers):
            self._tell_engine()
            self._begin(here=True)
            return
        # The node may have replaced the damaged state already, if another method has found the damage, too.
        if isinstance(error, DamagedState) and (openings != self._state.openings or self._state.damaged(error)):
            self._alarms.log(logging.WARNING, "no checkpoint was made, because the stored state is damaged: %s", error)
        elif manifest is None:
            self._schedule.pause(MAKE_AGAIN)
            if not self._progress.given_up:  # otherwise the reason was reported already
                assert error is not None
                self.failures.add(error_text(error) or error_repr(error), error)
        else:
            self._alarms.log(
                logging.INFO, "a checkpoint of instance %d is durable (%d bytes)", manifest.instance, manifest.stored
            )
            self.failures.clear()
            self._keep(manifest)
        self._tell_engine()
        self._answer_callers(manifest, error)

    def _give_up_if_hanging(self) -> None:
        """Gives up the checkpoint that is being made if it hangs."""
        if self._progress.still >= HANGS:
            # Do not wait for the end of the child process. While it waits for a broken disk, it cannot even be killed.
            why = f"the checkpoint has made no progress for {HANGS:g} s, so it was given up"
            if not self._progress.given_up:
                self._progress.give_up()
                self.failures.add(why)
                self._maker.break_off(why)
            self._answer_callers(None, CheckpointFailed(why))
        self._tell_engine()

    def _tell_engine(self, *, brief: bool = False) -> None:
        """Tells the engine whether new values must wait for the checkpoint, and whether another node should lead.

        The log may exceed its budget as long as the disk has room for that, and for a checkpoint of the present size.
        A checkpoint that makes no progress holds up nothing.

        The checkpoints of many small groups must keep up with the writes. So values also wait for a ``brief`` checkpoint if
        the log is far above its budget. The next call of this method ends that, at the latest after a second.
        """
        stalls = self.stalls
        budget = self._schedule.budget()
        needed = self._schedule.policy.budget + self.size
        wait = self._progress.running and not stalls and self._free() < needed
        short = wait and self._engine.node.log_used() * 4 >= budget * 3  # values will soon have to wait
        node = self._engine.node
        wait = wait or (brief and node.log_used() * 2 >= budget * 3 and node.oldest_log_user() is not None)
        self._engine.report_checkpoint(wait, short or stalls or self.failures.last is not None, budget)

    def _answer_callers(self, manifest: Manifest | None, error: BaseException | None) -> None:
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(manifest, error)

    def _keep(self, manifest: Manifest) -> None:
        """Registers a new checkpoint that is durable and verified."""
        self.unapplied.covered(manifest.instance)
        self._state.covered(manifest.instance)
        self._retention.add(manifest)

    # -- damage

    def on_damage(self, instance: int, why: str) -> bool:
        """Handles a checkpoint that was found to be damaged. Returns False if the damage was already known.

        This node stops offering the checkpoint to other nodes, and reads it again later.
        """
        if self._closed or not self._retention.doubt(instance, why):
            return False
        self._tasks.start(self._replace_if_damaged(instance, after=READ_AGAIN))
        return True

    async def _replace_if_damaged(self, instance: int, after: float) -> None:
        # The checkpoint is not removed at once, because the disk may have failed only for a moment. The checkpoint may
        # also be the last copy of values that were deleted from the log.
        await self._tasks.sleep(after)
        await self._retention.read_again(instance)
        if self.newest < instance and not self._state.stopped:
            self.make(lambda manifest, error: None, here=True)
        else:
            self.start_postponed()

    async def _replace_lost(self, instance: int) -> None:
        """Makes a checkpoint in place of one that the start has missed. A stored state runs without it, but has no repair."""
        while self.able and self.newest < instance and not self._state.stopped:
            if self._state.applied + 1 >= instance and self.may_make():
                self.make(lambda manifest, error: None)
            await self._tasks.sleep(READ_AGAIN)

    # -- fetching

    def catch_up(self) -> None:
        """Fetches a checkpoint from another node, because this node needs instances that no log has any more."""
        state = self._state
        if self._may_fetch() and (not state.stopped or (state.hangs and not state.differs)):
            self._catching_up = self._tasks.start(self._fetch_while_needed())

    async def fetch_for_stopped_group(self, needed: int, *, urgent: bool) -> None:
        """Tries once to fetch a checkpoint of instance ``needed`` or later. If ``urgent``, another node may make one."""
        if self._may_fetch() and self._state.stopped:
            ended: Future[bool] = Future()
            self._catching_up = self._tasks.start(self._fetch(lambda: needed, urgent), ended)
            await ended

    def _may_fetch(self) -> bool:
        return not self._closed and (self._catching_up is None or self._catching_up.done())

    async def _fetch_while_needed(self) -> None:
        def needed() -> int:
            return self._engine.first_instance() if self._log_lacks_next_instance() else self._engine.chosen() + 1

        # If the log only lacks newer instances, the engine reports that again. So the loop need not repeat for them.
        while not await self._fetch(needed):
            await self._tasks.sleep(FETCH_AGAIN)
            if self._state.stopped or not self._log_lacks_next_instance():
                return

    def _log_lacks_next_instance(self) -> bool:
        """Returns whether the next instance that the state machines need is missing in the log of this node.

        A suspended group gets this instance from its files.
        """
        return not self._state.suspended and self._state.applied + 1 < self._engine.first_instance()

    def _free_log_without_checkpoint(self) -> None:
        """Lets the engine delete old log if no new checkpoint of this node is needed for that, or none is possible."""
        engine, state = self._engine, self._state
        if not self._retention.proven:
            return  # rule 26
        # A mirror that stalls reads the copied values if it continues later.
        if self.running and not self.hangs and (state.applying or not self.stalls):
            return
        # If the group differs from other nodes, all its values may be needed to find out who is right.
        newest, first_instance = 0 if state.differs else self.newest, engine.first_instance()
        covered = self.unapplied.end(max(newest, first_instance))
        complete = covered >= engine.chosen()
        if first_instance < covered and (complete or covered > newest):
            # The engine forgets this at a restart. It may also have kept these instances for other nodes.
            self._retention.trim_log(covered)
        used, budget = engine.node.log_used(), self._schedule.budget()
        if complete:
            self._schedule.note_freed()
        elif state.suspended and used * 4 < budget * 3:
            return  # the method may only be slow
        elif state.hangs or (engine.node.oldest_log_user() is not None and self.obstacle() is not None):
            # The engine names no group if the node has only one. Such a group holds up nobody, and keeps its log. But a group
            # that hangs still takes values, so its share must limit them.
            applies = not (state.stopped or state.suspended)
            fetches = not state.differs and (not applies or (self.able and self.failures.last is not None))
            if fetches and self._may_fetch():
                self._catching_up = self._tasks.start(self._fetch_instead_of_making(applies))
            if (self._in_vain or not fetches) and used >= budget:
                # The values that a running group has not applied yet are not old. They may also take the fast path.
                self.unapplied.begin(newest, state.applied + 1 if applies else None)

    async def _fetch_instead_of_making(self, applies: bool) -> None:
        # Another node makes a checkpoint when it is asked. Under writes, it could never meet a demand that rises each time.
        needed = self._state.applied + 1 if applies else self._engine.chosen()
        if self._progress.running and (self._state.hangs or self._maker.pinned):
            needed = max(needed, self._state.applied + 2)  # a snapshot that hangs occupies the files of its instance
        for _ in range(LEADER_WAITS + 2):
            if self.newest >= needed or await self._fetch(lambda: needed):
                break
            await self._tasks.sleep(FETCH_AGAIN)

    async def _fetch(self, needed: Callable[[], int], urgent: bool = True) -> bool:
        """Fetches and installs a checkpoint of instance ``needed()`` or later. Returns False if no node has a useful one."""
        transfer = self._transfer(needed)
        self._fetching = True
        try:
            manifest = await transfer.run(sorted(self._engine.node.peers()), self._in_vain if urgent else None)
            for source, offer in sorted(transfer.offers.items()) if manifest is None else ():
                if await self._fetch_copies(source, offer):
                    return True
        finally:
            self._fetching = False
        if self._state.differs:
            return True
        manifest = self._unless_skipped(manifest)
        if manifest is None and not urgent:
            return False
        if manifest is None:
            self._in_vain += 1
            return False
        self._in_vain = 0
        self._install(manifest)
        return True

    def _room(self) -> int:
        return self._engine.node.log_room() - self._engine.node.log_used()

    def _transfer(self, needed: Callable[[], int]) -> Fetch:
        return Fetch(self._peers, self._tasks, self.store, needed, self._room, self._schedule.policy.fetch_rate)

    def _unless_skipped(self, manifest: Manifest | None) -> Manifest | None:
        """Returns a fetched checkpoint, unless it may contain the effects of a skipped value (rule 34)."""
        if manifest is not None and self._state.contains_skipped(manifest.instance):
            self._alarms.log(
                logging.WARNING,
                "refused a checkpoint with the effects of a skipped value (instance %d)",
                manifest.instance,
            )
            self._retention.discard(manifest)
            return None
        return manifest

    async def _fetch_copies(self, source: int, offer: Offer) -> bool:
        """Fetches values that another node has copied out of its log, if this node lacks them. Returns whether it did."""
        engine, state, unapplied = self._engine, self._state, self.unapplied

        def covered() -> int:
            return unapplied.end(self.newest)  # the own log does not count, because the installation replaces it

        if state.differs or not (offer.copied > engine.chosen() or covered() < engine.first_instance() <= offer.copied):
            return False
        if covered() < offer.instance:
            manifest = self._unless_skipped(await self._transfer(lambda: offer.instance).run([source], None))
            if manifest is None or state.differs:
                return False
            state.suspend()  # so the checkpoint counts at once, however long its restore takes
            self._install(manifest)
        try:
            while (first := covered()) < offer.copied:
                rate = self._schedule.policy.fetch_rate
                await fetch_copy(self._peers, self._tasks, unapplied, source, first, self._room, rate)
            if self.newest >= offer.copied:
                return True
            chain = await self._tasks.submit(unapplied.chain_reader(offer.copied - 1))
            if state.differs or covered() < offer.copied:
                return False
            engine.install(offer.copied, chain, offer.table)
        except (OSError, StorageError) as error:
            self._alarms.log(
                logging.WARNING,
                "the values that node %d has copied out of its log cannot be fetched: %s",
                source,
                error,
            )
            return False
        state.suspend()
        self._alarms.log(
            logging.WARNING,
            "fetched the values below instance %d, which no checkpoint has, from node %d",
            offer.copied,
            source,
        )
        return True

    def _install(self, manifest: Manifest) -> None:
        """Restores the state machines from a fetched checkpoint, and lets the log continue after it."""
        signature = self._engine.node.signature()
        if manifest.signature.hex() != signature:
            self._alarms.sound(
                "checkpoint-foreign", "refused a fetched checkpoint of another cluster (instance %d)",
                manifest.instance, instance=manifest.instance,
            )  # fmt: skip
            self._retention.discard(manifest)
            return
        state = self._state
        resumes = state.resumes_from is not None and manifest.instance >= state.resumes_from
        if self._maker.pinned and not state.stopped:
            state.suspend()  # the function may hang, and the log must go on meanwhile
        if state.suspended or (state.stopped and not resumes):  # the replay or the next start restores the checkpoint
            self.failures.clear()
            self._continue_after(manifest, None)
        elif state.applying:
            state.when_idle(partial(self._install_if_new, manifest))
        elif not self.release(partial(self._install_if_new, manifest)):
            return
        elif self._older(manifest):
            self._run_restore(manifest, partial(self._continue_after, manifest))
        else:
            self._continue_after(manifest, None)

    def _install_if_new(self, manifest: Manifest) -> None:
        if manifest.instance > self.newest and not (
            self._closed or self._state.differs or self._state.contains_skipped(manifest.instance)
        ):
            self._install(manifest)

    def _continue_after(self, manifest: Manifest, error: BaseException | None) -> None:
        """Lets the log continue after a fetched checkpoint, unless its restore has ended with ``error``."""
        if isinstance(error, UnknownVersion) and manifest.instance != self.newest:
            self._retention.discard(manifest)  # otherwise the node could not start again with the same code
        if error is not None or (self._state.suspended and manifest.instance < self.newest):
            return
        self.installed += 1
        self._schedule.note_freed()
        self._engine.install(manifest.instance, manifest.chain, manifest.membership)
        self._keep(manifest)
        self._alarms.log(logging.WARNING, "installed the checkpoint of instance %d", manifest.instance)

    # -- messages of other nodes

    def withdraw(self) -> None:
        """Stops offering checkpoints to other nodes, because the values of this node are wrong."""
        self._retention.server.withdraw()

    def _offer(self, node: int, question: AskOffer) -> None:
        leader = self._engine.leader_id() == self._engine.node.node_id
        others = leader and any(up for peer, up in self._engine.node.peers().items() if peer != node)
        if (
            self._retention.server.newest < question.needed <= self._state.applied + 1
            and question.number > (LEADER_WAITS if others else 0)
            and self.able
            and self.may_make()
        ):
            # Perhaps no node has a useful checkpoint. In an idle cluster no checkpoint becomes due, so the asking node
            # would wait forever. So this node makes a checkpoint now.
            self.make(lambda manifest, error: None)
        newest, chosen = self._retention.server.newest, self._engine.chosen()
        copied = min(self.unapplied.end(newest), chosen)
        table = self._engine.membership() if copied > newest and not self._state.differs else b""
        # The other node votes only when it has all instances up to these members. So this node must be able to send them.
        if table and true_from(table) <= chosen:
            self._peers.send(node, Offer(question, leader, newest, copied, table))
        else:
            self._peers.send(node, Offer(question, leader, newest))

    def _send_copy(self, node: int, question: AskCopy) -> None:
        if not self._state.differs:
            send_copy(self._peers, self._tasks.background, self.unapplied, node, question)

    def close(self) -> None:
        """Stops making checkpoints, fetching them, and sending them to other nodes."""
        self._closed = True
        self._maker.close()
        self.store.reading.break_off(CLOSED)
        self._schedule.note_newest(None)
        if self._catching_up is not None:
            self._catching_up.cancel()
        self._retention.server.close()

    def abandon(self) -> None:
        """Ends all waiting requests for a checkpoint with NodeClosed."""
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(None, NodeClosed("the node was closed before the checkpoint was made"))
