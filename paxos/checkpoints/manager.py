"""Manages the checkpoints of a group, so that an operator does not have to.

- When the node starts, the manager restores the state machines from a checkpoint, if this is necessary or faster than
  replaying the log.
- The manager makes checkpoints before the log exceeds its budget. Log is deleted only after a durable and verified
  checkpoint covers it (rule 26).
- The manager offers its checkpoints to other nodes.
- If the log no longer has the instances that the state machines need, the manager fetches a checkpoint from another
  node. The node need not restart.
- If a state machine has failed, the manager fetches a checkpoint from another node, so that the log of the other groups
  can be deleted. The next start uses this checkpoint. If it has failed on all nodes, see ``unapplied``.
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
from paxos.checkpoints.maker import AppliedState, Made, Maker
from paxos.checkpoints.manifest import Manifest
from paxos.checkpoints.mirror import OtherCode
from paxos.checkpoints.policy import CheckpointPolicy
from paxos.checkpoints.progress import HANGS, STALLS, Failures, Progress
from paxos.checkpoints.snapshot import Cut, has_checkpoints, restore_machines
from paxos.checkpoints.transfer import Fetch, Server
from paxos.checkpoints.unapplied import Unapplied
from paxos.engine._node_engine import GroupEngine
from paxos.errors import (
    CheckpointFailed,
    DamagedCheckpoint,
    NodeClosed,
    StorageError,
    WrongDirectory,
)
from paxos.machine.statemachine import has_files, has_snapshot
from paxos.members.membership import true_from
from paxos.tasks.messages import AskOffer, Offer
from paxos.tasks.peers import Peers
from paxos.tasks.runner import Task, Tasks

__all__ = ["CheckpointManager"]

logger = logging.getLogger("paxos")

DAMAGED: Final = "the checkpoint of instance %d does not verify, so the node uses or fetches another one: %s"
#: Seconds between two checks whether a checkpoint is due.
LOOK_EVERY: Final = 0.05
#: Seconds until the node tries again to fetch a checkpoint, if no other node had a useful one.
FETCH_AGAIN: Final = 2.0
#: Seconds until a checkpoint that seems damaged is read again.
READ_AGAIN: Final = 2.0
#: A node that needs a checkpoint asks all other nodes repeatedly. The master ignores the first requests, so that
#: another node can make a new checkpoint. This is the number of ignored requests.
MASTER_WAITS: Final = 2
#: Seconds until the next attempt, if a checkpoint could not be made.
MAKE_AGAIN: Final = 60.0

UNABLE: Final = (
    "no checkpoint is possible: a state machine of this group has neither snapshot() and restore() nor "
    "snapshot_files() and restore_files()"
)

BLOCKED: Final = (
    f"snapshot() or snapshot_files() has not returned for {HANGS:g} s. This node applies no values until it returns"
)


class CheckpointManager:
    """Manages the checkpoints of one group. Use the manager only on the thread that applies values. Slow work runs in
    the background.

    ``may_begin()`` says whether a checkpoint may begin now. If not, it waits for those of other groups, until ``go_on``.
    ``free()`` returns the free bytes on the volume.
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
        may_begin: Callable[[], bool],
        free: Callable[[], int],
    ) -> None:
        self._engine = engine
        self._free = free
        self.store = store
        self._peers = peers
        self._tasks = tasks
        self._background = background = tasks.background
        self._state = state
        self._may_begin = may_begin
        self._policy = policy
        self._maker = maker
        self._alarms = alarms
        self._directory = directory
        self._server = Server(peers, background, store, engine.now, self.spoiled)
        self._fetch: Task | None = None
        #: The values that no checkpoint covers, because the state machine has failed.
        self.unapplied = Unapplied(engine, store.files, background, alarms)
        self._foreign: Manifest | None = None  # checkpoint that was restored before the cluster was formed
        self._making = False
        self._given_up = False  # True if the checkpoint that is being made was given up
        self._progress = Progress()
        self.failures = Failures(alarms)
        self._damaged: list[int] = []  # instances of damaged checkpoints
        self._doubted: set[int] = set()  # instances of checkpoints that seem damaged and will be read again
        self._waiting: list[Made] = []
        # None if no checkpoint is postponed. Otherwise the argument `here` for the postponed checkpoint.
        self._put_off: bool | None = None
        self._made_at = engine.now()
        self._made_at_bytes = 0  # total bytes written to the log when the last checkpoint began
        self._look_at = 0
        self._make_again_at = 0  # earliest time of the next automatic checkpoint after a failure
        self._in_vain = 0  # number of consecutive fetches that found no useful checkpoint
        self._behind = False  # True while a timer delays the next fetch
        self._closed = False
        self.able = has_checkpoints(state.by_id)
        self._told_unable = False
        self._told_small = False
        self._newest: Manifest | None = None
        self.installed = 0
        peers.on(AskOffer, self._offer)

    @property
    def stopped(self) -> bool:
        """Whether the group applies no more values, so that this node cannot make a checkpoint."""
        return self._state.stopped

    @property
    def timed(self) -> bool:
        """Whether a checkpoint may be due although the log is short."""
        return bool(self._policy.instances or self._policy.seconds)

    @property
    def under_way(self) -> bool:
        """Whether ``look`` must be called, because a checkpoint is being made or has to wait."""
        return self._making or self._put_off is not None

    @property
    def hangs(self) -> bool:
        """Whether the checkpoint that is being made was given up."""
        return self._making and self._given_up

    @property
    def newest(self) -> int:
        """The instance of this node's newest checkpoint, or 0 if the node has no checkpoint."""
        return self._newest.instance if self._newest is not None else 0

    @property
    def size(self) -> int:
        return self._newest.stored if self._newest is not None else 0

    # -- at the start

    def open(self, last: Mapping[int, int]) -> Manifest | None:
        """Finds the newest undamaged checkpoint. Restores the state machines from it if this is necessary or saves
        time.

        ``last`` contains the result of ``last_applied()`` for each state machine. This method returns the manifest of
        the restored checkpoint, or None.
        """
        log = self._engine.recovered()
        first_kept = self.unapplied.open(log.first_kept)
        self.store.clean()
        needed = min(last.values()) + 1 < first_kept
        chosen: Manifest | None = None
        damaged: list[tuple[int, str]] = []
        for manifest in self.store.list():
            if log.formed and manifest.signature.hex() != log.signature:
                raise WrongDirectory(
                    f"the checkpoint of instance {manifest.instance} belongs to another cluster (signature "
                    f"{manifest.signature.hex()}) than the log (signature {log.signature}): give this node its own "
                    "data directory"
                )
            try:
                self.store.verify_data(manifest)
            except DamagedCheckpoint as error:
                damaged.append((manifest.instance, str(error)))
                continue
            self._server.offer(manifest)
            if chosen is None:
                chosen = self._newest = manifest
        for instance, why in damaged + self.store.damaged:
            self._alarms.sound("checkpoint-damaged", DAMAGED, instance, why, instance=instance)
            self._damaged.append(instance)
        if chosen is None or chosen.instance < first_kept:
            if needed and self._engine.alone:
                raise DamagedCheckpoint(
                    f"the log begins at instance {first_kept}, but no checkpoint with the earlier instances verifies "
                    f"({'damaged: ' + ', '.join(map(str, self._damaged)) if self._damaged else 'none is damaged'}). No "
                    "other node has the data: restore a backup, or repair the disk"
                )
            return None
        # Restoring a checkpoint is faster than replaying the whole log. But the restore is unnecessary if a state
        # machine stores its own state, and the log has all instances after that state.
        if (
            not needed
            and log.formed
            and chosen.instance <= log.chosen
            and any(instance >= 0 for instance in last.values())
        ):
            return None
        self._restore(chosen, [id_ for id_, instance in last.items() if instance < chosen.instance - 1])
        if not log.formed:
            self._foreign = chosen
        return chosen

    def _restore(self, manifest: Manifest, machines: list[int]) -> None:
        restore_machines(self.store, manifest, self._state.by_id, self._directory / "restored", machines)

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

    def look(self) -> bool:
        """Makes a checkpoint if one is due, and returns whether it began one. Call this method often; it takes little
        time."""
        now = self._engine.now()
        if now < self._look_at or self._closed:
            return False
        self._look_at = now + int(LOOK_EVERY * 1e9)
        if self._making and self._progress.due(now / 1e9):
            self._progress.look(now / 1e9, self._maker.progress())
            self._watch()
        self.go_on()
        if self._state.stopped:
            self._relieve(now)
            return False
        new = self._state.applied + 1 - self.newest
        if new <= 0 or not self._due(now, new) or not self.may_make():
            return False
        if self.able:
            self.make(lambda manifest, error: None)
            return True
        if not self._told_unable:
            self._told_unable = True
            names = {type(m).__name__ for m in self._state.by_id.values() if not has_snapshot(m) and not has_files(m)}
            self.failures.add(f"{UNABLE}: {', '.join(sorted(names))}")
        return False

    def go_on(self) -> None:
        """Makes the checkpoint that had to wait, if there is one."""
        if self._put_off is not None and not self._making:
            self._begin(self._put_off)

    def may_make(self) -> bool:
        """Returns whether an automatic checkpoint is possible now."""
        return (
            self._engine.now() >= self._make_again_at
            and not self._making
            and self._put_off is None
            and not self._doubted
            and self._fetch is None
            and self._refusal() is None
        )

    def _budget(self) -> int:
        """Returns the largest desired size of the log: ``log_budget``, or less if the volume has little room.

        The log may take half of the room that it shares with new checkpoints. So a checkpoint is made, and old log is
        deleted, before the volume is full.
        """
        try:
            room = self._engine.node.log_room() // 2
        except OSError:
            return self._policy.budget  # the next write to the volume reports the problem
        if room < self._policy.budget and not self._told_small:
            self._told_small = True
            logger.warning(
                "the volume of %s is small for log_budget=%d: the log will take at most about %d bytes, half of the "
                "room that is left. The node makes checkpoints more often", self._directory, self._policy.budget, room,
            )  # fmt: skip
        return min(self._policy.budget, max(room, 1))

    def _due(self, now: int, new: int) -> bool:
        """Returns whether a checkpoint is due on this node. The limits differ slightly between the nodes.

        ``new`` is the number of instances that were applied after the last checkpoint.
        """
        policy, node = self._policy, self._engine.node
        # The nodes make their checkpoints one after another, so that not all nodes are busy at once. The master is the
        # last, because a busy master delays all nodes.
        nodes = sorted([node.node_id, *node.peers()])
        rank = len(nodes) if self._engine.master_id() == node.node_id else nodes.index(node.node_id)
        late = 1 + rank / (2 * len(nodes))
        # The size of the log matters only if the log has grown since the last checkpoint. Otherwise a large log that is
        # kept for other nodes would cause one checkpoint after the other.
        grown = node.log_written() - self._made_at_bytes
        budget = self._budget()
        # All groups of a node share the log. The one that needs the oldest part of it makes its checkpoint next.
        holds = node.oldest_log_user() in (None, self._engine.id)
        return (
            (holds and node.log_used() * 2 >= budget * late and grown * 8 >= budget)
            or 0 < policy.instances * late <= new
            or 0 < policy.seconds * late * 1e9 <= now - self._made_at
        )

    def _relieve(self, now: int) -> None:
        """Fetches a checkpoint if this group has stopped, but its old log takes the room that other groups need."""
        # If the group differs from other nodes, its log may be needed to find out who is right.
        if (
            self._engine.node.oldest_log_user() == self._engine.id
            and now >= self._make_again_at
            and not self._state.differs
            and self._due(now, 0)
        ):
            self._make_again_at = now + int(FETCH_AGAIN * 1e9)
            chosen = self._engine.chosen()
            self._get(lambda: chosen)

    def make(self, done: Made, *, here: bool = False) -> None:
        """Makes a checkpoint of the present state.

        When the checkpoint is durable, ``done`` is called with the manifest. If the checkpoint cannot be made, ``done``
        is called with the error. Set ``here`` if the log on the disk is damaged. The checkpoint is then made from the
        state machines of this process.
        """
        self._waiting.append(done)
        if self._making:
            if here:
                # The child process may wait forever for damaged data.
                self._given_up = True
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
        here = here or bool(self._put_off)
        self._put_off = None
        if self._state.applying:
            self._put_off = here
            return
        applied, chain = self._state.applied, self._state.chain
        if self._newest is not None and applied + 1 == self.newest and not self._state.stopped:
            self._settle(self._newest, None)  # nothing was applied since the newest checkpoint
            return
        if (why := UNABLE if not self.able else self._refusal()) is not None:
            logger.error("no checkpoint could be made: %s", why)
            self._settle(None, StorageError(why))
            return
        assert chain is not None
        membership = self._engine.membership()
        if true_from(membership) > applied + 1:
            # The membership is newer than the applied instances, so this checkpoint must wait. Otherwise a node that
            # installs the checkpoint could not vote until it has learned the missing instances. Perhaps no voter could
            # send these instances.
            self._put_off = here
            return
        if not self._may_begin():
            self._put_off = here
            return
        self._making = True
        self._given_up = False
        self._made_at_bytes = self._engine.node.log_written()
        self._progress.begin(self._engine.now() / 1e9)
        # snapshot() may run on this thread and hang, so another thread must report that.
        returned = self._background.watch(HANGS, lambda: self.failures.add(BLOCKED))
        try:
            self._tell_engine()
            cut = Cut(applied + 1, chain, bytes.fromhex(self._engine.node.signature()), membership)
            self._maker.make(cut, self._is_made, self._newest, here=here)
        except BaseException as error:  # snapshot() of the state machine may raise any exception
            self._is_made(None, error)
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

    def _is_made(self, manifest: Manifest | None, error: BaseException | None) -> None:
        self._making = False
        self._made_at = self._engine.now()
        if self._closed:
            return
        if isinstance(error, OtherCode):
            self._tell_engine()
            self._begin(here=True)
            return
        if manifest is None:
            self._make_again_at = self._made_at + int(MAKE_AGAIN * 1e9)
            if not self._given_up:  # otherwise the reason was reported already
                self.failures.add(str(error) or repr(error), error)
        else:
            logger.info("a checkpoint of instance %d is durable (%d bytes)", manifest.instance, manifest.stored)
            self.failures.clear()
            self._have(manifest)
        self._tell_engine()
        self._settle(manifest, error)

    def _watch(self) -> None:
        """Gives up the checkpoint that is being made if it hangs."""
        if self._progress.still >= HANGS:
            # Do not wait for the end of the child process. While it waits for a broken disk, it cannot even be killed.
            why = f"the checkpoint has made no progress for {HANGS:g} s, so it was given up"
            if not self._given_up:
                self._given_up = True
                self.failures.add(why)
                self._maker.break_off(why)
            self._settle(None, CheckpointFailed(why))
        self._tell_engine()

    def _tell_engine(self) -> None:
        """Tells the engine whether new values must wait for the checkpoint, and whether another node should lead.

        The log may exceed its budget as long as the disk has room for that, and for a checkpoint of the present size.
        A checkpoint that makes no progress holds up nothing.
        """
        stalls = self._making and self._progress.still >= STALLS
        budget = self._budget()
        needed = self._policy.budget + self.size
        wait = self._making and not stalls and self._free() < needed
        short = wait and self._engine.node.log_used() * 4 >= budget * 3  # values will soon have to wait
        self._engine.report_checkpoint(wait, short or stalls or self.failures.last is not None, budget)

    def _settle(self, manifest: Manifest | None, error: BaseException | None) -> None:
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(manifest, error)

    def _have(self, manifest: Manifest) -> None:
        """Registers a new checkpoint that is durable and verified. Deletes old checkpoints, and the part of the log
        that is no longer needed."""
        if manifest.instance > self.newest:
            self._newest = manifest
        self._server.offer(manifest)
        self.unapplied.covered(manifest.instance)
        # Another node may be fetching an older checkpoint. That node will also need the instances after the older
        # checkpoint. So these instances stay in the log while the log is smaller than its budget.
        fetched = self._server.under_way(self._engine.now())
        if fetched and self._engine.node.log_used() < self._budget():
            self._engine.trim_log_below(min(*fetched, manifest.instance))
        else:
            self._engine.trim_log_below(manifest.instance)
        # The new checkpoint may come from another node, and replace a damaged checkpoint of the same instance.
        damaged, self._damaged = [instance for instance in self._damaged if instance != manifest.instance], []

        gone: list[int] = []

        def remove() -> None:
            for instance in self.store.surplus(self._policy.kept, damaged, fetched):
                self.store.remove(instance)
                gone.append(instance)

        def removed(_: None, error: BaseException | None) -> None:
            for instance in gone:
                self._server.forget(instance)
            if error is not None:
                logger.error("an old checkpoint could not be removed: %s", error)

        self._background.run(remove, removed)

    def spoiled(self, instance: int, why: str) -> bool:
        """Handles a checkpoint that was found to be damaged. Returns False if the damage was already known.

        This node stops offering the checkpoint to other nodes, and reads it again later.
        """
        if self._closed or instance in self._damaged or instance in self._doubted:
            return False
        self._alarms.sound("checkpoint-damaged", DAMAGED, instance, why, instance=instance)
        self._server.forget(instance)
        self._doubted.add(instance)
        if instance == self.newest:
            self._newest = self._server.best
        # The checkpoint is not removed at once, because the disk may have failed only for a moment. The checkpoint may
        # also be the last copy of values that were deleted from the log.
        self._background.later(READ_AGAIN, lambda: self._read_again(instance))
        return True

    def _read_again(self, instance: int) -> None:
        """Verifies a checkpoint again, because it seemed damaged. If the damage is real, removes the checkpoint and
        makes a new one."""
        if self._closed:
            return

        def read() -> Manifest | None:
            there = [manifest for manifest in self.store.list() if manifest.instance == instance]
            try:
                for manifest in there:
                    self.store.verify(manifest)
                    return manifest
            except DamagedCheckpoint:
                pass
            if there or any(instance == damaged for damaged, _ in self.store.damaged):
                self.store.remove(instance)
            return None

        def done(manifest: Manifest | None, error: BaseException | None) -> None:
            self._doubted.discard(instance)
            if self._closed:
                return
            if manifest is not None:
                logger.warning("the checkpoint of instance %d was read again and verifies, so it is kept", instance)
                self._server.offer(manifest)
                if instance > self.newest:
                    self._newest = manifest
                return
            if error is not None:
                logger.error("the damaged checkpoint of instance %d could not be removed: %s", instance, error)
            if self.newest < instance and not self._state.stopped:
                self.make(lambda manifest, error: None, here=True)

        self._background.run(read, done)

    # -- fetching

    def behind(self) -> None:
        """Fetches a checkpoint from another node, because this node needs instances that no log has any more."""
        if self._fetch is not None or self._behind or self._closed or self._state.stopped:
            return

        def needed() -> int:
            return self._engine.first_kept() if self._needs_checkpoint() else self._engine.chosen() + 1

        self._get(needed)

    def _get(self, needed: Callable[[], int]) -> None:
        """Begins to fetch a checkpoint, unless a transfer is under way."""
        if self._fetch is not None:
            return

        def free() -> int:
            return self._engine.node.log_room() - self._engine.node.log_used()

        async def fetch() -> None:
            transfer = Fetch(self._peers, self._tasks, self.store, needed, free, self._policy.fetch_rate)
            self._fetched(await transfer.run(sorted(self._engine.node.peers()), self._in_vain))

        self._fetch = self._tasks.start(fetch())

    def _needs_checkpoint(self) -> bool:
        """Returns whether the next instance that the state machines need is missing in the log of this node."""
        return self._state.applied + 1 < self._engine.first_kept()

    def _fetched(self, manifest: Manifest | None) -> None:
        self._fetch = None
        if self._closed or self._state.differs:
            return
        if manifest is not None and self._state.contains_skipped(manifest.instance):
            logger.warning("refused a checkpoint with the effects of a skipped value (instance %d)", manifest.instance)
            self._background.run(partial(self.store.remove, manifest.instance), self._refused)
            manifest = None
        if manifest is None:
            self._in_vain += 1
            if self._state.stopped:
                if self._engine.node.log_used() >= self._budget():
                    self.unapplied.begin(self.newest)
                return
            # No node has a useful checkpoint now. Ask the other nodes again later, if this node still needs a
            # checkpoint.
            self._behind = True
            self._background.later(FETCH_AGAIN, self._again)
            return
        self._in_vain = 0
        signature = self._engine.node.signature()
        if manifest.signature.hex() != signature:
            self._alarms.sound(
                "checkpoint-foreign", "refused a fetched checkpoint of another cluster (instance %d)",
                manifest.instance, instance=manifest.instance,
            )  # fmt: skip
            self._background.run(lambda: self.store.remove(manifest.instance), self._refused)
            return
        # A state machine that stores its own state may be newer than the checkpoint. Such a state machine keeps its
        # state.
        behind = [id_ for id_, instance in self._state.last().items() if instance < manifest.instance - 1]
        if self._state.stopped:  # the next start restores the checkpoint
            self._made_at, self._made_at_bytes = self._engine.now(), self._engine.node.log_written()
            self.failures.clear()
        elif behind:
            try:
                self._restore(manifest, behind)
            except BaseException as error:  # the state machine may be restored only in part
                self._state.fail(error)
                if ends_process(error):
                    raise
                return
            self._state.restored(manifest)
        self.installed += 1
        self._engine.install(manifest.instance, manifest.chain, manifest.membership)
        self._have(manifest)
        logger.warning("installed the checkpoint of instance %d", manifest.instance)

    def _refused(self, _: None, error: BaseException | None) -> None:
        if error is not None:
            logger.error("a checkpoint that was refused could not be removed: %s", error)

    def _again(self) -> None:
        self._behind = False
        if not self._closed and self._needs_checkpoint():
            self.behind()

    # -- messages of other nodes

    def withdraw(self) -> None:
        """Stops offering checkpoints to other nodes, because the values of this node are wrong."""
        self._server.withdraw()

    def _offer(self, node: int, question: AskOffer) -> None:
        master = self._engine.master_id() == self._engine.node.node_id
        others = master and any(up for peer, up in self._engine.node.peers().items() if peer != node)
        if (
            self._server.newest < question.needed <= self._state.applied + 1
            and (not others or question.number > MASTER_WAITS)
            and self.able
            and self.may_make()
        ):
            # Perhaps no node has a useful checkpoint. In an idle cluster no checkpoint becomes due, so the asking node
            # would wait forever. So this node makes a checkpoint now.
            self.make(lambda manifest, error: None)
        self._peers.send(node, Offer(question, master, self._server.newest))

    def close(self) -> None:
        """Stops making checkpoints, fetching them, and sending them to other nodes."""
        self._closed = True
        self._maker.break_off("the node was closed")
        if self._fetch is not None:
            self._fetch.cancel()
            self._fetch = None
        self._server.close()

    def abandon(self) -> None:
        """Ends all waiting requests for a checkpoint with NodeClosed."""
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(None, NodeClosed("the node was closed before the checkpoint was made"))
