"""Makes the checkpoints of a group when they are due, so that its log stays within the budget.

A part of the log is deleted only after a durable and verified checkpoint covers it (rule 26). A corrupt checkpoint is replaced.
If the group cannot make a checkpoint, it fetches one (:mod:`paxos.group.applying.fetcher`), or copies its values out of the log
(``unapplied``).
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from paxos.alarm import Alarms, ends_process
from paxos.errors import CheckpointFailed, CorruptState, NodeClosed, StorageError, error_repr, error_text
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.maker import CLOSED, AppliedMachines, Made, Maker
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.mirror import MirrorDiffers, OtherCode
from paxos.group.checkpoints.progress import HANG_SECONDS, STALL_SECONDS, FailureAlarms, Progress
from paxos.group.checkpoints.retention import Retention, is_oversized
from paxos.group.checkpoints.schedule import CheckpointPolicy, Schedule, StoredSizes
from paxos.group.checkpoints.snapshot import Cut, has_checkpoints, restore_machines
from paxos.group.checkpoints.transfer import CheckpointSender
from paxos.group.checkpoints.unapplied import Unapplied
from paxos.group.members.member_table import MembershipTable, true_from
from paxos.group.system.folders import is_full_disk
from paxos.group.tasks.garbage import unfreeze
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Tasks
from paxos.machine.statemachine import FIRST_RESERVED_ID, has_snapshot, stores_state, unwrapped
from paxos.native.engine._node_engine import GroupEngine

#: Seconds between two checks whether a checkpoint is due.
CHECK_EVERY_SECONDS: Final = 0.05
#: Seconds until a checkpoint that seems corrupt is read again.
READ_AGAIN_SECONDS: Final = 2.0
#: Seconds until the next attempt, if a checkpoint could not be made.
MAKE_AGAIN_SECONDS: Final = 60.0
#: A checkpoint that failed on a full disk is retried early once its size plus this many bytes have been freed.
MORE_SPACE_BYTES: Final = 8 << 20

UNABLE: Final = "no checkpoint is possible: a state machine of this group has no snapshot() and restore()"

BLOCKED: Final = f"snapshot() has not returned for {HANG_SECONDS:g} s. This node applies no values until it returns"

HUNG: Final = "a method of its state machine has not returned"
SUSPENDED: Final = "its state machine still applies values that are not in the log any more"
#: The cost of a checkpoint, in ns: a fixed part, and a part for each byte of objects or of tables. The numbers are about four
#: times the work of writing and restoring. The cost is estimated rather than measured, because a measurement would include the
#: replay in a mirror and the waits for the disk.
FIXED_COST_NS, OBJECT_BYTE_NS, TABLE_BYTE_NS = 20_000_000, 200, 20


class CheckpointManager:
    """Manages the checkpoints of one group. Use the manager only on the thread that applies values. Slow work runs in
    the background.

    ``may_begin(mirror)`` says whether a checkpoint with or without a mirror may begin now. If not, the checkpoint is postponed
    in favor of other groups, and ``start_postponed`` retries it. ``free()`` returns the free bytes on the volume.
    """

    def __init__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        peers: Peers,
        tasks: Tasks,
        state: AppliedMachines,
        policy: CheckpointPolicy,
        maker: Maker,
        directory: Path,
        alarms: Alarms,
        may_begin: Callable[[bool], bool],
        free: Callable[[], int],
        sizes: StoredSizes,
    ) -> None:
        self._engine = engine
        self._rank = 1
        self._free = free
        self._tasks = tasks
        self._state = state
        self._may_begin = may_begin
        self._schedule = Schedule(engine, policy, directory, sizes, bool(self._state.machines.stored()))
        self._maker = maker
        self._alarms = alarms
        server = CheckpointSender(peers, tasks.background, store, engine.now, self.on_corruption)
        self.retention = Retention(engine, store, server, tasks, self._schedule, alarms)
        #: The values that are neither in a checkpoint nor in the log, because no checkpoint was possible.
        self.unapplied = Unapplied(engine, store.files, tasks.background, alarms, self.retention.trim_log)
        self._progress = Progress()  # of the checkpoint that is being made
        self.failures = FailureAlarms(alarms)
        self._waiting: list[Made] = []
        # None if no checkpoint is postponed. Otherwise the argument `here` for the postponed checkpoint.
        self._postponed: bool | None = None
        self._check_at = 0  # time of the next check whether a checkpoint is due
        self._begun = 0, 0  # the instance and `stored_bytes()` when this process last began a checkpoint
        self._saved = 0  # how much of `state.busy` was spent on values that a checkpoint covers
        self._fetching = False
        self._fetch_instead: Callable[[bool], bool] = lambda applies: False
        self.closed = False
        self.supported = has_checkpoints(state.by_id)
        self.installed = 0

    @property
    def stopped(self) -> bool:
        """Whether the group applies no more values, so that this node cannot make a checkpoint."""
        return self._state.stopped

    @property
    def store(self) -> CheckpointStore:
        """The files of the checkpoints."""
        return self.retention.store

    @property
    def timed(self) -> bool:
        """Whether the policy also triggers checkpoints by time or by instance count, regardless of the size of the log."""
        return bool(self._schedule.policy.instances or self._schedule.policy.seconds)

    @property
    def running(self) -> bool:
        """Whether a checkpoint is being made."""
        return self._progress.running

    @property
    def in_progress(self) -> bool:
        """Whether ``start_if_due`` must be called, because a checkpoint is being made or has to wait."""
        return self._progress.running or self._postponed is not None

    @property
    def hangs(self) -> bool:
        """Whether the checkpoint that is being made was given up, or its state machine hangs."""
        return self._progress.running and (self._progress.given_up or self._state.hangs)

    @property
    def stalls(self) -> bool:
        """Whether the checkpoint that is being made has made no progress for some time. It may still succeed."""
        return self._progress.running and self._progress.still >= STALL_SECONDS

    @property
    def newest(self) -> int:
        """The instance of this node's newest checkpoint, or 0 if the node has no checkpoint."""
        return self.retention.newest_instance

    @property
    def size(self) -> int:
        """The bytes of this node's newest checkpoint on the disk, or 0 if the node has no checkpoint."""
        return self.retention.newest.stored if self.retention.newest is not None else 0

    @property
    def pinned(self) -> bool:
        """Whether a function returned by ``snapshot()`` is still copying the state. Safe on any thread."""
        return self._maker.pinned

    def release(self, then: Callable[[], object]) -> bool:
        """Returns whether the state may be closed or replaced now (rule 61).

        If a function returned by ``snapshot()`` is still copying the state, this method aborts that checkpoint and returns
        False. ``then`` is called once the function has ended, even after ``close``.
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
        """Returns the bytes written so far and the estimated total for the running checkpoint. Safe on any thread.

        Returns None if no checkpoint is making progress. The count omits the bytes that a mirror writes.
        """
        newest, taken = self.retention.newest, self._maker.taken
        if not self._progress.running or self.stalls:
            return None
        return taken, max(taken + 1, 0 if newest is None else newest.raw_size)

    def oldest(self) -> int:
        """Returns the instance of the oldest checkpoint on the disk, or 0."""
        return min([each.instance for each in CheckpointStore(self._engine.files()).list()], default=0)

    def why_impossible(self, *, retry: bool = False) -> str | None:
        """Returns why this group cannot make a checkpoint. None: it can, though it may have to wait for other groups.

        With ``retry``, an earlier failure counts only until the next attempt is allowed.
        """
        if self._state.suspended:
            return HUNG if self._state.hangs else SUSPENDED
        failure = None if retry and self.may_make() else self.failures.last
        if (why := self.refusal() or failure or (None if self.supported else UNABLE)) is not None:
            return why
        if self.stalls:
            return "its checkpoint makes no progress"
        if self._postponed is not None and true_from(self._engine.membership()) > self._state.applied + 1:
            return "the checkpoint waits for a change of the members, which needs a majority of the group"
        return None

    # -- at the start

    def open(self, last: Mapping[int, int], restore: bool) -> int:
        """Finds and verifies the files. Returns the first instance available in the log or in ``unapplied``.

        ``last`` maps each state machine to its last applied instance. ``restore``: whether they are restored right at startup.
        """
        log = self._engine.recovered()
        first_instance = self.unapplied.open(log.first_instance)
        stored = self._state.machines.stored()
        large = stored if restore else self._state.machines.large()

        def unneeded(manifest: Manifest) -> set[int]:
            if not log.bootstrapped or manifest.instance > log.chosen:
                return set()  # the log will continue after this checkpoint
            return {id_ for id_ in large if not restore or last[id_] >= manifest.instance - 1}

        self.retention.open(log.cluster_token if log.bootstrapped else None, unneeded if large else None)
        if self.retention.unverified:
            self._tasks.start(self.retention.verify_rest(self._found_corruption))
        if stored and self.newest < (lost := max([first_instance, *self.retention.corrupt])):
            self._tasks.start(self._replace_lost(lost))
        return first_instance

    def _found_corruption(self, manifest: Manifest, why: str) -> None:
        """Handles corruption in a checkpoint that was not read at startup."""
        if self._state.applied + 1 >= manifest.instance:
            # A new checkpoint of the current state can replace the corrupt one.
            self.on_corruption(manifest.instance, why)
        else:
            self.retention.refuse(manifest, why)

    def restore(self, manifest: Manifest, machines: list[int]) -> None:
        """Reads a checkpoint into these state machines. Call this on their thread."""
        with self._state.machines.restoring(machines, manifest.instance - 1, manifest.chain, manifest.cluster_token):
            restore_machines(self.store, manifest, self._state.by_id, machines)
        if self._state.applied >= 0:
            unfreeze()
        self._saved = self._state.busy

    # -- making

    def start_if_due(self) -> bool:
        """Makes a checkpoint if one is due, and returns whether it began one. Call this method often; it takes little
        time."""
        now = self._engine.now()
        if now < self._check_at or self.closed:
            return False
        self._check_at = now + int(CHECK_EVERY_SECONDS * 1e9)
        if self._progress.running and self._progress.due(now / 1e9):
            self._progress.measure(now / 1e9, self._maker.progress())
            self._give_up_if_hanging()
        self.start_postponed()
        if long_log := not self.retention.holds_log() and self._schedule.must_free_log():
            self._free_log_without_checkpoint()
        new = self._state.applied + 1 - self.newest
        if new <= 0 or not (long_log or self.unapplied.size or self._schedule.timed_is_due(new)) or not self.may_make():
            return False
        if self.supported:
            self.make(lambda manifest, error: None)
            return True
        if self.failures.last is None:  # the alarm is raised once
            names = {type(m).__name__ for m in self._state.by_id.values() if not has_snapshot(m)}
            self.failures.add(f"{UNABLE}: {', '.join(sorted(names))}")
        return False

    def saving(self) -> float:
        """Returns the ns that a checkpoint would save: replay time minus the checkpoint's cost, at least 0.

        The result is scaled down on a node whose turn for checkpoints comes later, so that the nodes do not all begin at once.
        """
        state, newest = self._state, self.retention.newest
        saving = state.busy - self._saved - FIXED_COST_NS
        if saving > 0 and newest is not None:
            saving -= newest.raw_size * (TABLE_BYTE_NS if state.machines.is_typed else OBJECT_BYTE_NS)
        if saving <= 0 or not self.supported or state.applied < self.newest:
            return 0
        on_disk = all([stores_state(each) for id_, each in state.by_id.items() if id_ < FIRST_RESERVED_ID])
        return 0 if on_disk else saving / self._schedule.lateness()

    def stored_bytes(self) -> int:
        """Returns the size of the states on disk, as reported by the state machines. Safe on any thread."""
        return sum([unwrapped(each).stored_bytes() for each in self._state.by_id.values()])

    def follow_shrinking(self) -> None:
        """Replaces the checkpoints of an on-disk state after the state has shrunk a lot. Call this periodically."""
        newest = self.retention.newest
        if newest is None or self.closed or not (size := self.stored_bytes()) or not self.may_make():
            return
        # Snapshots can be larger than their state, so `raw_size` is only a guess. A wrong guess costs at most one checkpoint.
        then = self._begun[1] if self._begun[0] == newest.instance else newest.raw_size
        if self._state.applied >= newest.instance and is_oversized(newest, then, size):
            self.make(lambda manifest, error: None)
        else:
            self.retention.remove_oversized()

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
            and not self.retention.doubted
            and self.retention.proven
            and not self._fetching
            and not self._state.suspended
            and not self._state.unproven()
            and self.refusal() is None
        )

    def make(self, done: Made, *, here: bool = False) -> None:
        """Makes a checkpoint of the present state, or waits for the one that is in progress.

        When the checkpoint is durable, ``done`` is called with the manifest. If the checkpoint cannot be made, ``done``
        is called with the error. Set ``here`` if the log on the disk is corrupt. The checkpoint is then made from the
        state machines of this process.
        """
        self._waiting.append(done)
        if self._progress.running:
            if here and self._maker.in_child:
                # The child process may wait forever for corrupt data.
                self._progress.give_up()
                self._maker.break_off(
                    "the log is corrupt, so the node makes another checkpoint without a child process"
                )
            return
        self._begin(here)

    def make_later(self, done: Made) -> None:
        """Like ``make``, but waiting groups get their turn first. Call this only when a checkpoint has just ended."""
        self._waiting.append(done)
        self._postponed = bool(self._postponed)  # any value but None postpones a checkpoint

    def cover(self, manifest: Manifest) -> None:
        """Lets the engine delete the log that a checkpoint covers."""
        if not self.closed:  # the group may have been dropped since the checkpoint was made
            self._engine.trim_log_below(manifest.instance)

    def _begin(self, here: bool) -> None:
        here = here or bool(self._postponed)
        self._postponed = None
        if self._state.applying or self._state.suspended or not self.retention.proven:
            self._postponed = here
            return
        applied, chain = self._state.applied, self._state.chain
        if self.retention.newest is not None and applied + 1 == self.newest and not self._state.stopped:
            self._answer_callers(self.retention.newest, None)  # nothing was applied since the newest checkpoint
            return
        if self.supported and not self._state.stopped and self._state.unproven():
            self._postponed = here
            return
        if (why := UNABLE if not self.supported else self.refusal()) is not None:
            self._alarms.log(logging.ERROR, "no checkpoint could be made: %s", why)
            self._answer_callers(None, StorageError(why))
            return
        assert chain is not None
        membership = self._engine.membership()
        if true_from(membership) > applied + 1:
            # The membership is newer than the applied instances, so this checkpoint must wait. Otherwise a node that
            # installs the checkpoint could not vote until it has learned the missing instances, and there might be no voter
            # that can send them.
            self._postponed = here
            return
        # A corrupt checkpoint of the same instance occupies the file names that the new one needs, so deal with it first.
        if self.retention.doubt_again(applied + 1):
            self._tasks.start(self._replace_if_corrupt(applied + 1, after=0))
        if applied + 1 in self.retention.doubted:
            self._postponed = here
            return
        mirror = not here and self._maker.needs_mirror(self.retention.newest)
        if not self._may_begin(mirror):
            self._postponed = here
            return
        self._schedule.note_begin()
        self._progress.begin(self._engine.now() / 1e9)
        made = partial(self._is_made, self._state.machines.openings(), self._state.busy)
        # snapshot() may run on this thread and hang, so another thread must report that.
        returned = self._tasks.background.watch(HANG_SECONDS, lambda: self.failures.add(BLOCKED))
        try:
            self._begun = applied + 1, self.stored_bytes()
            self._state.machines.skips.store()
            self._tell_engine(brief=not mirror)
            cut = Cut(applied + 1, chain, bytes.fromhex(self._engine.node.cluster_token()), membership)
            self._maker.make(cut, made, self.retention.newest, here=not mirror)
        except BaseException as error:  # snapshot() of the state machine may raise any exception
            made(None, error)
            if ends_process(error):
                raise
        finally:
            returned()

    def refusal(self) -> str | None:
        """Returns the reason why no checkpoint is possible now, or None if a checkpoint is possible."""
        if self._state.stopped:
            return "the state machine of this node has failed, perhaps in the middle of an instance"
        applied, chain = self._state.applied, self._state.chain
        if applied < 0 or chain is None or not self._engine.node.bootstrapped():
            return "nothing has been applied since the start, so there is no state for a checkpoint"
        if self._state.machines.skips.contains_skipped(applied + 1):
            return "the node has not yet applied the instance that has decided to skip a value"
        membership = self._engine.membership()
        if (
            true_from(membership) > applied + 1
            and MembershipTable.decode(membership).find(self._engine.node.node_id) is None
        ):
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

    def _is_made(self, openings: int, busy: int, manifest: Manifest | None, error: BaseException | None) -> None:
        self._progress.end()
        self._schedule.note_end(manifest is not None)
        if self.closed:
            return
        if isinstance(error, MirrorDiffers):
            self._alarms.sound(
                "mirror-differs",
                "%s are other ones in the child process that makes checkpoints, so its checkpoint was discarded. Until its "
                "restart, this node makes checkpoints itself, and applies nothing meanwhile. Perhaps the state machine depends "
                "on a setting that only main() makes, or restore() does not give back the whole state. See "
                "`paxos help repair`",
                error, level=logging.ERROR,
            )  # fmt: skip
        if isinstance(error, OtherCode | MirrorDiffers):
            self._tell_engine()
            self._begin(here=True)
            return
        # The node may have replaced the corrupt state already, if another method has found the corruption, too.
        if isinstance(error, CorruptState) and (
            openings != self._state.machines.openings() or self._state.repair_if_corrupt(error)
        ):
            self._alarms.log(logging.WARNING, "no checkpoint was made, because the stored state is corrupt: %s", error)
        elif manifest is None:
            self._schedule.pause(MAKE_AGAIN_SECONDS)
            if not self._progress.given_up:  # otherwise the reason was reported already
                assert error is not None
                self.failures.add(error_text(error) or error_repr(error), error)
                if is_full_disk(error) or os.strerror(errno.ENOSPC) in error_text(error):  # a mirror sends only text
                    self._tasks.start(self._repeat_with_space(self._begun))
        else:
            self._alarms.log(
                logging.INFO, "a checkpoint of instance %d is durable (%d bytes)", manifest.instance, manifest.stored
            )
            self.failures.clear()
            self._keep(manifest)
            self._saved = busy
        self._tell_engine()
        self._answer_callers(manifest, error)

    async def _repeat_with_space(self, attempt: tuple[int, int]) -> None:
        """Retries a checkpoint that failed on a full disk. Otherwise the alarm could last for weeks, until the next is due."""
        await self._tasks.sleep(READ_AGAIN_SECONDS)  # the space of the unfinished files must not count as newly freed
        enough = self._free() + self.size + MORE_SPACE_BYTES
        while self._begun is attempt and self.failures.last is not None and not self.closed:
            if self._free() >= enough:
                self._schedule.pause(0)
            if self.newest >= attempt[0]:  # a checkpoint fetched from another node did fit on the disk
                self.failures.clear()
                self._tell_engine()
            elif self.may_make():
                self.make(lambda manifest, error: None)
            await self._tasks.sleep(READ_AGAIN_SECONDS)

    def _give_up_if_hanging(self) -> None:
        """Gives up the checkpoint that is being made if it hangs."""
        if self._progress.still >= HANG_SECONDS:
            # Do not wait for the end of the child process. While it waits for a broken disk, it cannot even be killed.
            why = f"the checkpoint has made no progress for {HANG_SECONDS:g} s, so it was given up"
            if not self._progress.given_up:
                self._progress.give_up()
                self.failures.add(why)
                self._maker.break_off(why)
            self._answer_callers(None, CheckpointFailed(why))
        self._tell_engine()

    def set_rank(self, rank: int) -> None:
        """Sets the rank with which this node wants to lead, as long as its checkpoints work (rule 89)."""
        self._rank = rank
        self._tell_engine()

    def _tell_engine(self, *, brief: bool = False) -> None:
        """Tells the engine whether new values must wait for the checkpoint, and whether another node should lead.

        The log may exceed its budget as long as the disk has space for the excess, and for a checkpoint of the current size.
        A stalled checkpoint never makes new values wait.

        The checkpoints of many small groups must keep up with the writes. So values also wait for a ``brief`` checkpoint if
        the log is far above its budget. The next call of this method ends this wait, within a second.
        """
        stalls = self.stalls
        budget = self._schedule.budget()
        needed = self._schedule.policy.budget + self.size
        wait = self._progress.running and not stalls and self._free() < needed
        short = wait and self._engine.node.log_used() * 4 >= budget * 3  # values will soon have to wait
        node = self._engine.node
        wait = wait or (brief and node.log_used() * 2 >= budget * 3 and node.oldest_log_user() is not None)
        is_troubled = short or stalls or self.failures.last is not None
        self._engine.report_checkpoint(wait, 0 if is_troubled else self._rank, budget)

    def _answer_callers(self, manifest: Manifest | None, error: BaseException | None) -> None:
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(manifest, error)

    def adopt(self, manifest: Manifest) -> None:
        """Registers a fetched checkpoint, and lets the log continue after it."""
        self.installed += 1
        self._schedule.note_freed()
        self._engine.install(manifest.instance, manifest.chain, manifest.membership)
        self._keep(manifest)
        self._alarms.log(logging.WARNING, "installed the checkpoint of instance %d", manifest.instance)

    def _keep(self, manifest: Manifest) -> None:
        """Registers a new checkpoint that is durable and verified."""
        self.unapplied.covered(manifest.instance)
        self._state.machines.covered(manifest.instance)
        self.retention.add(manifest)

    # -- corruption

    def on_corruption(self, instance: int, why: str) -> bool:
        """Handles a checkpoint that was found to be corrupt. Returns False if the corruption was already known.

        This node stops offering the checkpoint to other nodes, and reads it again later.
        """
        if self.closed or not self.retention.doubt(instance, why):
            return False
        self._tasks.start(self._replace_if_corrupt(instance, after=READ_AGAIN_SECONDS))
        return True

    async def _replace_if_corrupt(self, instance: int, after: float) -> None:
        # The checkpoint is not set aside at once, because the disk may have failed only for a moment. The checkpoint may
        # also be the last copy of values that were deleted from the log.
        await self._tasks.sleep(after)
        await self.retention.read_again(instance)
        if self.newest < instance and not self._state.stopped:
            self.make(lambda manifest, error: None, here=True)
        else:
            self.start_postponed()

    async def _replace_lost(self, instance: int) -> None:
        """Replaces a checkpoint that was missing at startup. Without one, an on-disk state works, but cannot be repaired."""
        while self.supported and self.newest < instance and not self._state.stopped:
            if self._state.applied + 1 >= instance and self.may_make():
                self.make(lambda manifest, error: None)
            await self._tasks.sleep(READ_AGAIN_SECONDS)

    # -- if the group cannot make a checkpoint

    def when_unable(self, fetch: Callable[[bool], bool]) -> None:
        """Sets the fallback ``fetch(applies)``. It returns False after a failure. ``applies``: the group is applying values."""
        self._fetch_instead = fetch

    def note_fetching(self, fetching: bool) -> None:
        """Records whether a checkpoint is being fetched. No automatic checkpoint begins during a fetch."""
        self._fetching = fetching

    def _free_log_without_checkpoint(self) -> None:
        """Lets the engine delete old log when a new checkpoint is either unnecessary or impossible."""
        engine, state = self._engine, self._state
        if not self.retention.proven:
            return  # the checkpoint is not verified, so the log may be the only copy (rule 26)
        # Do not wait for a stalled mirror: if it resumes, it can read the copied values.
        if self.running and not self.hangs and (state.applying or not self.stalls):
            return
        # If the group disagrees with other nodes, all its values may be needed to find out which node is right.
        newest, first_instance = 0 if state.differs else self.newest, engine.first_instance()
        covered = self.unapplied.end(max(newest, first_instance))
        complete = covered >= engine.chosen()
        if first_instance < covered and (complete or covered > newest):
            # Trim again: the engine forgets a trim at a restart, and may also have kept these instances for other nodes.
            self.retention.trim_log(covered)
        used, budget = engine.node.log_used(), self._schedule.budget()
        if complete:
            self._schedule.note_freed()
        elif state.suspended and used * 4 < budget * 3:
            return  # the state machine's method may be slow rather than hung
        elif state.hangs or (engine.node.oldest_log_user() is not None and self.why_impossible() is not None):
            # `oldest_log_user` is None if the node has only one group. That group delays no others, so it keeps its log. A hung
            # group is the exception: it still accepts values, so they must be limited to its share of the disk.
            applies = not (state.stopped or state.suspended)
            fetches = not state.differs and (not applies or (self.supported and self.failures.last is not None))
            if not (fetches and self._fetch_instead(applies)) and used >= budget:
                # A running group copies only applied values. Unapplied values are still recent, and may take the fast path.
                self.unapplied.begin(newest, state.applied + 1 if applies else None)

    # -- the end

    def hand_over(self) -> None:
        """Call this before the state is deleted because the group has moved away. The simulator checks rule 80 here."""
        self._alarms.log(logging.INFO, "the new voters have checkpoints, so this node deletes its state of the group")
        self.failures.clear()
        self._tell_engine()

    def close(self) -> None:
        """Stops making checkpoints, and sending them to other nodes."""
        self.closed = True
        self._maker.close()
        self.store.reading.break_off(CLOSED)
        self._schedule.note_newest(None)
        self._fetch_instead = lambda applies: False  # breaks the reference cycle with the fetcher
        self.retention.server.close()

    def abandon(self) -> None:
        """Ends all waiting requests for a checkpoint with NodeClosed."""
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(None, NodeClosed("the node was closed before the checkpoint was made"))
