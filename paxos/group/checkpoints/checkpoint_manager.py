"""Log compaction for one group: makes checkpoints when they are due, so that the log stays within its budget.

A *checkpoint* is what Raft calls a snapshot (Ongaro, "Consensus: Bridging Theory and Practice", 2014, chapter 5). Checkpoint n
is the state after the instances below n. Each node makes its own. All groups of a node share one log, so a group that makes no
checkpoint keeps the log of all groups from being trimmed.

The node's ``CheckpointScheduler`` calls ``start_if_due``. Operators, backups and the scrub call ``make``. The manager
coordinates the parts that do the work:

- ``Schedule`` says when a checkpoint is due.
- ``Maker`` writes and verifies it, in this process or in a *mirror*: a child process with its own copy of the state machines.
- ``Retention`` knows the checkpoints on the disk, deletes old ones, and trims the log.

A group makes one checkpoint at a time. All callers that wait for it get the same result::

    idle -- make() --> _begin() -- must wait ----> postponed -- start_postponed() --> _begin() again
                          |------- impossible ---> idle; the callers get an error
                          |------- nothing new --> idle; the callers get the newest checkpoint
                          v
                       running --- durable and verified --> idle; the log is trimmed
                          |------- failed ----------------> idle; an alarm, and automatic checkpoints pause
                          |------- the mirror is unusable -> _begin() again, in this process
                          v  no progress for STALL_SECONDS
                       stalled: still running, but another node should lead
                          v  no progress for HANG_SECONDS
                       given up: the callers get an error; it counts as running until the maker has ended

**Why no value is lost.** The log below an instance is trimmed only after durable files have all earlier instances, and this
process has read these files back (rule 26). A checkpoint that seems corrupt is not deleted before it has been replaced, because
it may be the last copy.

**If the group cannot make a checkpoint,** it still has to release the shared log. It fetches a checkpoint from another node
(:mod:`paxos.group.applying.fetcher`), or it copies its values from the log to files (``Unapplied``).

The manager reads these conditions of the group:

- *stopped*: the group has failed on this node, and applies no more values.
- *hangs*: a method of a state machine does not return.
- *suspended*: the state machines catch up from files instead of the log (:mod:`paxos.group.applying.group_recovery`).
- *unverified*: a comparison of checksums is still outstanding, and may show that the state is wrong.
- *differs*: this node has diverged from other nodes.
"""

import errno
import logging
import os
from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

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
#: A checkpoint that has failed is retried early once its size plus this many bytes have been freed.
MORE_SPACE_BYTES: Final = 8 << 20

# Reasons why a group makes no checkpoint, for alarms and errors.
UNABLE: Final = "no checkpoint is possible: a state machine of this group has no snapshot() and restore()"
BLOCKED: Final = f"snapshot() has not returned for {HANG_SECONDS:g} s. This node applies no values until it returns"
HUNG: Final = "a method of its state machine has not returned"
SUSPENDED: Final = "its state machine still applies values that are not in the log any more"

#: The cost of a checkpoint, in ns: this fixed part, and ``Replication.checkpoint_byte_ns`` for each byte. The numbers are about
#: four times the work of writing and restoring. The cost is estimated rather than measured, because a measurement would include
#: the replay in a mirror and the waits for the disk.
FIXED_COST_NS: Final = 20_000_000


class MakeWhere(Enum):
    """Which process may make a requested checkpoint."""

    ANYWHERE = auto()  # a mirror, if the maker finds that worthwhile; otherwise this process
    IN_PROCESS = auto()  # only this process, for example because a mirror would have to read a corrupt log


class _Attempt(NamedTuple):
    """A checkpoint that this process has begun."""

    instance: int
    state_bytes: int  # the size of the states on disk at that time


_NO_ATTEMPT: Final = _Attempt(0, 0)


class CheckpointManager:
    """Manages the checkpoints of one group. Use the manager only on the thread that applies values. Slow work runs in
    the background.

    - ``state`` has the state machines, and says how far they have applied the log.
    - ``may_begin(mirror)`` asks the node's scheduler whether a checkpoint with or without a mirror may begin now. If not, the
      checkpoint is postponed in favor of other groups.
    - ``free()`` returns the free bytes on the volume.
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
        self._rank = 1  # see `set_rank`
        self._free = free
        self._tasks = tasks
        self._state = state
        self._may_begin = may_begin
        self._schedule = Schedule(engine, policy, directory, sizes, bool(self._state.machines.stored()))
        self._maker = maker
        self._alarms = alarms
        sender = CheckpointSender(peers, tasks.background, store, engine.now, self.on_corruption)
        self.retention = Retention(engine, store, sender, tasks, self._schedule, alarms)
        #: The values that are neither in a checkpoint nor in the log, because no checkpoint was possible.
        self.unapplied = Unapplied(engine, store.files, tasks.background, alarms, self.retention.trim_log)
        self._progress = Progress()  # of the checkpoint that is being made
        self.failures = FailureAlarms(alarms)
        self._waiting: list[Made] = []  # the callers that wait for the running or the postponed checkpoint
        self._postponed: MakeWhere | None = None  # the request that waits for its begin, if there is one
        self._check_at = 0  # time of the next check whether a checkpoint is due
        self._last_attempt = _NO_ATTEMPT
        self._covered_apply_ns = 0  # the part of `state.busy` that was spent on values that a checkpoint covers
        self._fetching = False
        self._fetch_instead: Callable[[bool], bool] = lambda applies: False  # see `set_fetch_fallback`
        self.closed = False
        #: Whether all state machines have ``snapshot`` and ``restore``.
        self.supported = has_checkpoints(state.by_id)
        #: How many fetched checkpoints were installed since the start.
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
    def has_timed_policy(self) -> bool:
        """Whether the policy also triggers checkpoints by time or by instance count, regardless of the size of the log."""
        return bool(self._schedule.policy.instances or self._schedule.policy.seconds)

    @property
    def running(self) -> bool:
        """Whether a checkpoint is being made."""
        return self._progress.running

    @property
    def running_or_postponed(self) -> bool:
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

    def try_unpin_state(self, then: Callable[[], object]) -> bool:
        """Returns whether the state may be closed or replaced now (rule 61).

        ``snapshot()`` may *pin* the state, and return a function that writes it later. If such a function has not ended, this
        method aborts that checkpoint and returns False. ``then`` is called once the function has ended, even after ``close``.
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
        return self._schedule.extra_budget()

    def write_progress(self) -> tuple[int, int] | None:
        """Returns the bytes written so far and the estimated total for the running checkpoint. Safe on any thread.

        Returns None if no checkpoint is making progress. The count omits the bytes that a mirror writes.
        """
        newest, taken = self.retention.newest, self._maker.taken
        if not self._progress.running or self.stalls:
            return None
        return taken, max(taken + 1, 0 if newest is None else newest.raw_size)

    def why_impossible(self, *, retry: bool = False) -> str | None:
        """Returns why this group cannot make a checkpoint. None: it can, though it may have to wait for other groups.

        With ``retry``, an earlier failure counts only until the next attempt is allowed.
        """
        if self._state.suspended:
            return HUNG if self._state.hangs else SUSPENDED
        failure = None if retry and self.may_make() else self.failures.last
        if (why := self._why_state_is_unfit()) is not None:
            return why
        if failure:
            return failure
        if not self.supported:
            return UNABLE
        if self.stalls:
            return "its checkpoint makes no progress"
        if self._postponed is not None and true_from(self._engine.membership()) > self._state.applied + 1:
            return "the checkpoint waits for a change of the members, which needs a majority of the group"
        return None

    # -- at the start

    def open(self, last: Mapping[int, int], restore: bool) -> int:
        """Finds and verifies the files. Returns the first instance available in the log or in ``unapplied``.

        ``last`` maps each state machine to its last applied instance. ``restore``: whether they are restored right at startup.

        Reading gigabytes would delay the start. So large data that the start does not need is verified in the background.
        """
        log = self._engine.recovered()
        first_instance = self.unapplied.open(log.first_instance)
        on_disk = self._state.machines.stored()
        large = on_disk if restore else self._state.machines.large()

        def not_restored_now(manifest: Manifest) -> set[int]:
            if not log.bootstrapped or manifest.instance > log.chosen:
                return set()  # the log will continue after this checkpoint, so all of it must be verified first
            return {id_ for id_ in large if not restore or last[id_] >= manifest.instance - 1}

        self.retention.open(log.cluster_token if log.bootstrapped else None, not_restored_now if large else None)
        if self.retention.unverified:
            self._tasks.start(self.retention.verify_rest(self._on_late_verify_failed))
        # A checkpoint should reach the beginning of the log, and be as new as each corrupt checkpoint.
        expected = max([first_instance, *self.retention.corrupt])
        if on_disk and self.newest < expected:
            self._tasks.start(self._replace_lost(expected))
        return first_instance

    def _on_late_verify_failed(self, manifest: Manifest, why: str) -> None:
        """Handles corruption in the data that ``open`` has left to the background."""
        if self._state.applied + 1 >= manifest.instance:
            # A new checkpoint of the current state can replace the corrupt one.
            self.on_corruption(manifest.instance, why)
        else:
            self.retention.mark_corrupt(manifest, why)

    def restore(self, manifest: Manifest, machines: list[int]) -> None:
        """Reads a checkpoint into these state machines. Call this on their thread."""
        with self._state.machines.restoring(machines, manifest.instance - 1, manifest.chain, manifest.cluster_token):
            restore_machines(self.store, manifest, self._state.by_id, machines)
        if self._state.applied >= 0:
            unfreeze()  # the garbage collector must be able to free the objects of the replaced state
        self._covered_apply_ns = self._state.busy

    # -- making

    def start_if_due(self) -> bool:
        """Does the periodic work: watches the running checkpoint, frees the log, and requests a checkpoint if one is due.

        Returns whether it requested one. Call this method often; most calls return at once.
        """
        now = self._engine.now()
        if now < self._check_at or self.closed:
            return False
        self._check_at = now + int(CHECK_EVERY_SECONDS * 1e9)
        if self._progress.running and self._progress.due(now / 1e9):
            self._progress.measure(now / 1e9, self._maker.progress())
            self._give_up_if_hanging()
        self.start_postponed()
        archive_keeps_log = self.retention.run_deferred_trim()  # another checkpoint would not shorten the log then
        long_log = not archive_keeps_log and self._schedule.must_free_log()
        if long_log:
            self._free_log_without_checkpoint()
        new_instances = self._state.applied + 1 - self.newest
        if new_instances <= 0:
            return False
        is_due = long_log or self.unapplied.size > 0 or self._schedule.timed_is_due(new_instances)
        if not is_due or not self.may_make():
            return False
        if self.supported:
            self.make(lambda manifest, error: None)
            return True
        if self.failures.last is None:  # the alarm is raised once
            names = {type(m).__name__ for m in self._state.by_id.values() if not has_snapshot(m)}
            self.failures.add(f"{UNABLE}: {', '.join(sorted(names))}")
        return False

    def replay_ns_saved(self) -> float:
        """Returns the ns that a checkpoint would save at a restart: replay time minus the checkpoint's cost, at least 0.

        The result is scaled down on a node whose turn for checkpoints comes later, so that the nodes do not all begin at once.
        """
        state, newest = self._state, self.retention.newest
        saving = state.busy - self._covered_apply_ns - FIXED_COST_NS
        if saving > 0 and newest is not None:
            saving -= newest.raw_size * state.machines.replication.checkpoint_byte_ns
        if saving <= 0 or not self.supported or state.applied < self.newest:
            return 0
        # A state on disk survives a restart, so a checkpoint would not shorten its replay.
        on_disk = all([stores_state(each) for id_, each in state.by_id.items() if id_ < FIRST_RESERVED_ID])
        return 0 if on_disk else saving / self._schedule.stagger_factor()

    def stored_bytes(self) -> int:
        """Returns the size of the states on disk, as reported by the state machines. Safe on any thread."""
        return sum([unwrapped(each).stored_bytes() for each in self._state.by_id.values()])

    def replace_if_state_shrank(self) -> None:
        """Replaces the checkpoints of an on-disk state after the state has shrunk a lot. Call this periodically."""
        newest = self.retention.newest
        if newest is None or self.closed:
            return
        size_now = self.stored_bytes()
        if not size_now or not self.may_make():
            return
        # Snapshots can be larger than their state, so `raw_size` is only a guess. A wrong guess costs at most one checkpoint.
        attempt = self._last_attempt
        size_then = attempt.state_bytes if attempt.instance == newest.instance else newest.raw_size
        if self._state.applied >= newest.instance and is_oversized(newest, size_then, size_now):
            self.make(lambda manifest, error: None)
        else:
            self.retention.remove_oversized()

    def start_postponed(self) -> None:
        """Tries again to begin the postponed checkpoint, if there is one."""
        if self._postponed is not None and not self._progress.running:
            self._begin(self._postponed)

    def may_make(self) -> bool:
        """Returns whether an automatic checkpoint is possible now."""
        return (
            not self._schedule.paused
            and not self._progress.running
            and self._postponed is None
            and not self.retention.doubted
            and self.retention.newest_is_verified
            and not self._fetching
            and not self._state.suspended
            and not self._state.unverified()
            and self._why_state_is_unfit() is None
        )

    def make(self, done: Made, *, in_process: bool = False) -> None:
        """Makes a checkpoint of the present state, or waits for the one that is in progress.

        When the checkpoint is durable, ``done`` is called with the manifest. If the checkpoint cannot be made, ``done``
        is called with the error. A checkpoint that was already running may lack the newest instances.

        Set ``in_process`` if the log on the disk is corrupt, because a mirror has to read the log. If a mirror is running, it
        is aborted, and ``done`` gets that error.
        """
        self._waiting.append(done)
        if self._progress.running:
            if in_process and self._maker.in_child:
                # The child process may wait forever for corrupt data.
                self._progress.give_up()
                self._maker.break_off(
                    "the log is corrupt, so the node makes another checkpoint without a child process"
                )
            return
        self._begin(MakeWhere.IN_PROCESS if in_process else MakeWhere.ANYWHERE)

    def make_after_other_groups(self, done: Made) -> None:
        """Like ``make``, but waiting groups get their turn first. Call this only when a checkpoint has just ended."""
        self._waiting.append(done)
        if self._postponed is None:
            self._postponed = MakeWhere.ANYWHERE

    def trim_covered_log(self, manifest: Manifest) -> None:
        """Lets the engine delete the log that a checkpoint covers."""
        if not self.closed:  # the group may have been dropped since the checkpoint was made
            self._engine.trim_log_below(manifest.instance)

    def _begin(self, where: MakeWhere) -> None:
        """Starts a checkpoint, postpones it, or answers the waiting callers at once. No checkpoint may be running."""
        if self._postponed is MakeWhere.IN_PROCESS:
            where = MakeWhere.IN_PROCESS  # this request merges with the postponed one, and the stricter one counts
        self._postponed = None
        state = self._state
        if state.applying or state.suspended or not self.retention.newest_is_verified:
            self._postponed = where
            return
        instance = state.applied + 1  # of the new checkpoint
        chain = state.chain
        if self.retention.newest is not None and instance == self.newest and not state.stopped:
            self._answer_callers(self.retention.newest, None)  # nothing was applied since the newest checkpoint
            return
        if self.supported and not state.stopped and state.unverified():
            self._postponed = where
            return
        why = self._why_state_is_unfit() if self.supported else UNABLE
        if why is not None:
            self._alarms.log(logging.ERROR, "no checkpoint could be made: %s", why)
            self._answer_callers(None, StorageError(why))
            return
        assert chain is not None
        membership = self._engine.membership()
        if true_from(membership) > instance:
            # The membership is newer than the applied instances, so this checkpoint must wait. Otherwise a node that
            # installs the checkpoint could not vote until it has learned the missing instances, and there might be no voter
            # that can send them.
            self._postponed = where
            return
        # A corrupt checkpoint of the same instance occupies the file names that the new one needs, so deal with it first.
        if self.retention.reconsider_corrupt(instance):
            self._tasks.start(self._replace_if_corrupt(instance, after=0))
        if instance in self.retention.doubted:
            self._postponed = where
            return
        mirror = where is MakeWhere.ANYWHERE and self._maker.needs_mirror(self.retention.newest)
        if not self._may_begin(mirror):
            self._postponed = where
            return
        self._start_maker(instance, chain, membership, mirror=mirror)

    def _start_maker(self, instance: int, chain: int, membership: bytes, *, mirror: bool) -> None:
        """Lets the maker write the checkpoint. Success and failure both end in ``_on_attempt_ended``."""
        self._schedule.record_begin()
        self._progress.begin(self._engine.now() / 1e9)
        on_end = partial(self._on_attempt_ended, self._state.machines.openings(), self._state.busy)
        # snapshot() may run on this thread and hang, so another thread must report that.
        stop_watchdog = self._tasks.background.watch(HANG_SECONDS, lambda: self.failures.add(BLOCKED))
        try:
            self._last_attempt = _Attempt(instance, self.stored_bytes())
            self._state.machines.skips.store()  # the list of skipped values must be durable before the checkpoint is
            self._report_to_engine(starts_in_process=not mirror)
            cut = Cut(instance, chain, bytes.fromhex(self._engine.node.cluster_token()), membership)
            self._maker.make(cut, on_end, self.retention.newest, in_process=not mirror)
        except BaseException as error:  # snapshot() of the state machine may raise any exception
            on_end(None, error)
            if ends_process(error):
                raise
        finally:
            stop_watchdog()

    def _why_state_is_unfit(self) -> str | None:
        """Returns why the present state must not go into a checkpoint, or None if it may."""
        if self._state.stopped:
            return "the state machine of this node has failed, perhaps in the middle of an instance"
        applied, chain = self._state.applied, self._state.chain
        if applied < 0 or chain is None or not self._engine.node.bootstrapped():
            return "nothing has been applied since the start, so there is no state for a checkpoint"
        # The cluster can decide to skip a value that makes a state machine fail. This state may still include its effects.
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

    def _on_attempt_ended(
        self, openings: int, busy: int, manifest: Manifest | None, error: BaseException | None
    ) -> None:
        """Handles the result of the maker: either ``manifest`` or ``error`` is None.

        The first two arguments are from the begin of the checkpoint. ``openings`` counts how often the states on disk had been
        opened; a repair opens them again. ``busy`` is the time that the group had spent on applying values, in ns.
        """
        self._progress.end()
        self._schedule.record_end(manifest is not None)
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
            self._report_to_engine()
            self._begin(MakeWhere.IN_PROCESS)
            return
        if isinstance(error, CorruptState) and self._ensure_repair(error, openings):
            self._alarms.log(logging.WARNING, "no checkpoint was made, because the stored state is corrupt: %s", error)
        elif manifest is None:
            self._pause_after_failure(error)
        else:
            self._alarms.log(
                logging.INFO, "a checkpoint of instance %d is durable (%d bytes)", manifest.instance, manifest.stored
            )
            self.failures.clear()
            self._register(manifest)
            self._covered_apply_ns = busy
        self._report_to_engine()
        self._answer_callers(manifest, error)

    def _ensure_repair(self, error: CorruptState, openings: int) -> bool:
        """Has a corrupt state on disk rebuilt. Returns False if no repair takes care of the error."""
        # Another method may have found the corruption, too. Then the node has replaced the state already.
        already_replaced = openings != self._state.machines.openings()
        return already_replaced or self._state.repair_if_corrupt(error)

    def _pause_after_failure(self, error: BaseException | None) -> None:
        assert error is not None
        if self._progress.given_up:  # the error says nothing new, and the hang was a part of the pause
            self._schedule.pause(MAKE_AGAIN_SECONDS - HANG_SECONDS)
        else:
            self._schedule.pause(MAKE_AGAIN_SECONDS)
            self.failures.add(error_text(error) or error_repr(error), error)
        lacked_space = is_full_disk(error) or os.strerror(errno.ENOSPC) in error_text(error)  # a mirror sends only text
        self._tasks.start(self._retry(self._last_attempt, lacked_space))

    async def _retry(self, attempt: _Attempt, lacked_space: bool) -> None:
        """Repeats a checkpoint that has failed. The next one may be due only in weeks, and until then this node would not lead.

        The task ends as soon as another attempt begins. If that one fails, too, it starts a new task.
        """
        await self._tasks.sleep(READ_AGAIN_SECONDS)  # the space of the unfinished files must not count as newly freed
        enough = self._free() + self.size + MORE_SPACE_BYTES
        while self._last_attempt is attempt and self.failures.last is not None and not self.closed:
            if self._free() >= enough:
                self._schedule.pause(0)  # ends the pause early
            if lacked_space and self.newest >= attempt.instance:  # a checkpoint of another node did fit on the disk
                self.failures.clear()
                self._report_to_engine()
            elif self.may_make():
                self.make(lambda manifest, error: None)
            await self._tasks.sleep(READ_AGAIN_SECONDS)

    def _give_up_if_hanging(self) -> None:
        """Gives up the running checkpoint if it hangs. In any case, updates the report to the engine."""
        if self._progress.still >= HANG_SECONDS:
            # Do not wait for the end of the child process. While it waits for a broken disk, it cannot even be killed.
            why = f"the checkpoint has made no progress for {HANG_SECONDS:g} s, so it was given up"
            if not self._progress.given_up:
                self._progress.give_up()
                self.failures.add(why)
                self._maker.break_off(why)
            self._answer_callers(None, CheckpointFailed(why))
        self._report_to_engine()

    def set_rank(self, rank: int) -> None:
        """Sets how much this node wants to lead the group; a higher rank is preferred (rule 89).

        The manager passes the rank on, because it reports rank 0 instead while the checkpoints are in trouble.
        """
        self._rank = rank
        self._report_to_engine()

    def _report_to_engine(self, *, starts_in_process: bool = False) -> None:
        """Reports to the engine whether it must apply back pressure, and whether another node should lead.

        With back pressure, a leader proposes no new values while the log is at its budget. Without it, the log may exceed the
        budget. A running checkpoint asks for back pressure in two cases:

        - The disk lacks space for another log budget plus a checkpoint of the current size. A stalled checkpoint is exempt,
          because the writes might wait forever.
        - The checkpoint ``starts_in_process`` now, and a log of several groups is far above its budget. Otherwise the
          checkpoints of many small groups could not keep up with the writes. The next report ends this case, within a second.
        """
        node = self._engine.node
        stalls = self.stalls
        budget = self._schedule.budget()
        needed_space = self._schedule.policy.budget + self.size
        disk_is_tight = self._progress.running and not stalls and self._free() < needed_space
        writes_will_wait = disk_is_tight and node.log_used() * 4 >= budget * 3
        lags_behind_writes = (
            starts_in_process and node.log_used() * 2 >= budget * 3 and node.oldest_log_user() is not None
        )
        should_not_lead = writes_will_wait or stalls or self.failures.last is not None
        self._engine.report_checkpoint(
            disk_is_tight or lags_behind_writes, 0 if should_not_lead else self._rank, budget
        )

    def _answer_callers(self, manifest: Manifest | None, error: BaseException | None) -> None:
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(manifest, error)

    def adopt(self, manifest: Manifest) -> None:
        """Registers a fetched checkpoint, and lets the log continue after it."""
        self.installed += 1
        self._state.machines.agreed.suspect_resume(manifest.instance)
        self._schedule.record_log_freed()
        self._engine.install(manifest.instance, manifest.chain, manifest.membership)
        self._register(manifest)
        self._alarms.log(logging.WARNING, "installed the checkpoint of instance %d", manifest.instance)

    def _register(self, manifest: Manifest) -> None:
        """Registers a new checkpoint that is durable and verified."""
        self.unapplied.remove_covered(manifest.instance)
        self._state.machines.note_checkpoint(manifest.instance)
        self.retention.add(manifest)

    # -- corruption

    def on_corruption(self, instance: int, why: str) -> bool:
        """Handles a checkpoint that was found to be corrupt. Returns False if the corruption was already known.

        This node stops offering the checkpoint to other nodes, and reads it again later.
        """
        if self.closed or not self.retention.mark_doubted(instance, why):
            return False
        self._tasks.start(self._replace_if_corrupt(instance, after=READ_AGAIN_SECONDS))
        return True

    async def _replace_if_corrupt(self, instance: int, after: float) -> None:
        """Reads a doubted checkpoint again ``after`` some seconds. Makes a new one if it is corrupt and no newer one exists."""
        # The checkpoint is not set aside at once, because the disk may have failed only for a moment. The checkpoint may
        # also be the last copy of values that were deleted from the log.
        await self._tasks.sleep(after)
        await self.retention.read_again(instance)
        if self.newest < instance and not self._state.stopped:
            self.make(lambda manifest, error: None, in_process=True)
        else:
            self.start_postponed()

    async def _replace_lost(self, instance: int) -> None:
        """Replaces a checkpoint that was missing at startup. Without one, an on-disk state works, but cannot be repaired."""
        while self.supported and self.newest < instance and not self._state.stopped:
            if self._state.applied + 1 >= instance and self.may_make():
                self.make(lambda manifest, error: None)
            await self._tasks.sleep(READ_AGAIN_SECONDS)

    # -- if the group cannot make a checkpoint

    def set_fetch_fallback(self, fetch: Callable[[bool], bool]) -> None:
        """Sets the function that fetches a checkpoint from another node if this node cannot make one.

        ``fetch(applies)`` only starts the fetch. ``applies`` says whether the group still applies values. The function returns
        False if the last fetch found no useful checkpoint.
        """
        self._fetch_instead = fetch

    def set_fetching(self, fetching: bool) -> None:
        """Records whether a checkpoint is being fetched. No automatic checkpoint begins during a fetch."""
        self._fetching = fetching

    def _free_log_without_checkpoint(self) -> None:
        """Lets the engine delete old log when a new checkpoint is either unnecessary or impossible."""
        engine, state = self._engine, self._state
        if not self.retention.newest_is_verified:
            return  # the checkpoint is not verified, so the log may be the only copy (rule 26)
        if self.running and not self.hangs and (state.applying or not self.stalls):
            # The running checkpoint will probably free the log. A stalled mirror is not awaited: if it resumes, it can read the
            # copied values.
            return
        # If the group disagrees with other nodes, all its values may be needed to find out which node is right.
        newest = 0 if state.differs else self.newest
        first_instance = engine.first_instance()
        # The log is not needed below this instance, because the checkpoint and the copied values reach up to it.
        covered = self.unapplied.first_missing(max(newest, first_instance))
        all_covered = covered >= engine.chosen()
        if first_instance < covered and (all_covered or covered > newest):
            # Trim again: the engine forgets a trim at a restart, and may also have kept these instances for other nodes.
            self.retention.trim_log(covered)
        used = engine.node.log_used()
        budget = self._schedule.budget()
        if all_covered:
            self._schedule.record_log_freed()
            return
        if state.suspended and used * 4 < budget * 3:
            return  # the state machine's method may be slow rather than hung
        # The only group of a node delays no others, so it keeps its log. A hung group is the exception: it still accepts
        # values, so they must be limited to its share of the disk.
        shares_log = engine.node.oldest_log_user() is not None
        if state.hangs or (shares_log and self.why_impossible() is not None):
            self._fetch_or_copy_values(newest, log_is_full=used >= budget)

    def _fetch_or_copy_values(self, newest: int, *, log_is_full: bool) -> None:
        """Fetches a checkpoint if that may help. Otherwise copies the values from instance ``newest`` on out of a full log."""
        state = self._state
        applies = not (state.stopped or state.suspended)
        own_attempt_failed = self.supported and self.failures.last is not None
        fetch_may_help = not state.differs and (not applies or own_attempt_failed)
        if fetch_may_help and self._fetch_instead(applies):
            return
        if log_is_full:
            # A running group copies only applied values. Unapplied values are still recent, and may take the fast path.
            self.unapplied.start_copy(newest, state.applied + 1 if applies else None)

    # -- the end

    def on_group_moved_away(self) -> None:
        """Call this before the state is deleted because the group has moved to other nodes.

        The simulator overrides this method to check that the new voters have verified checkpoints (rule 80).
        """
        self._alarms.log(logging.INFO, "the new voters have checkpoints, so this node deletes its state of the group")
        self.failures.clear()
        self._report_to_engine()

    def close(self) -> None:
        """Stops making checkpoints, and sending them to other nodes."""
        self.closed = True
        self._maker.close()
        self.store.reading.break_off(CLOSED)
        self._schedule.record_newest(None)
        self._fetch_instead = lambda applies: False  # breaks the reference cycle with the fetcher
        self.retention.checkpoint_sender.close()

    def fail_waiting_callers(self) -> None:
        """Ends all waiting requests for a checkpoint with NodeClosed."""
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(None, NodeClosed("the node was closed before the checkpoint was made"))
