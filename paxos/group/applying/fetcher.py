"""Decides when a group gets a checkpoint (Raft: snapshot) from another node, installs it, and answers such requests of others.

Unlike Raft's InstallSnapshot, the node that needs a checkpoint pulls it, from any node. One fetch runs at a time::

    ask all nodes for offers --> transfer the best one --> restore the state machines --> the log continues after it
              | no useful checkpoint
              +--> fetch the values that a node has copied out of its log (``unapplied_transfer``), or try again later

:mod:`paxos.group.checkpoints.transfer` moves the bytes. A group fetches in three cases:

- ``catch_up``: no log has the instances that the group needs.
- ``_start_fallback_fetch``: the group cannot make a checkpoint, so the log, which all groups of the node share, cannot be
  trimmed. For example, ``snapshot`` raises, or a method hangs.
- ``rescue``: the group has failed on this node, and applies no more values. A checkpoint beyond the failed instance lets it
  resume (rule 17). The other nodes may have agreed to *skip* the value that fails while this node was down. Or the instance needs
  old rules that the code of this node no longer has. The node does not ask the others to make a checkpoint for this. A failed
  group also fetches if it has fallen behind the other logs, because it could not vote otherwise.

A group that has diverged from other nodes (``differs``) fetches nothing, because its files are the evidence. A checkpoint is
refused if it is from another cluster, or may contain the effects of a skipped value. For *suspended* groups, see
:mod:`paxos.group.applying.group_recovery`.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import StorageError, UnknownVersion
from paxos.group.applying.applier import Applier
from paxos.group.applying.group_recovery import GroupRecovery
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.transfer import Fetch
from paxos.group.checkpoints.unapplied_transfer import fetch_copy, send_copy
from paxos.group.members.member_table import true_from
from paxos.group.system.folders import is_full_disk
from paxos.group.tasks.messages import AskCopy, AskOffer, Offer
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Signal, Task, Tasks
from paxos.native.engine._node_engine import GroupEngine

#: Seconds until the node tries again to fetch a checkpoint, if no other node had a useful one.
FETCH_AGAIN_SECONDS: Final = 2.0
#: A node that needs a checkpoint asks all other nodes repeatedly. The leader ignores the first requests, so that
#: another node can make a new checkpoint. This is the number of ignored requests.
REQUESTS_LEADER_IGNORES: Final = 2
#: Seconds before a failed group first searches for a checkpoint. The delay then doubles, up to ``LONGEST_PAUSE_SECONDS``.
FIRST_PAUSE_SECONDS: Final = 0.5
LONGEST_PAUSE_SECONDS: Final = 4.0


class Fetcher:
    """Fetches the checkpoints of one group, with ``rate`` bytes per second. Use it on the applying thread only.

    Steps of ``group_tasks`` wait until the state machines are idle. Steps of ``tasks`` do not wait.
    """

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        tasks: Tasks,
        group_tasks: Tasks,
        applier: Applier,
        checkpoints: CheckpointManager,
        recovery: GroupRecovery,
        rate: float,
        alarms: Alarms,
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._tasks, self._group_tasks = tasks, group_tasks
        self._applier, self._skips = applier, applier.machines.skips
        self._checkpoints, self._retention = checkpoints, checkpoints.retention
        self._recovery = recovery
        self._rate = rate
        self._alarms = alarms
        self._fetch_task: Task | None = None  # fetches a checkpoint, or waits for the next attempt
        self._fruitless_fetches = 0  # number of consecutive fetches that found no useful checkpoint
        self._first_of_others = 0  # the logs of the other nodes begin here
        self._changed = Signal()
        self._rescue_task: Task | None = None
        peers.on(AskOffer, self._send_offer)
        peers.on(AskCopy, self._send_copy)
        checkpoints.set_fetch_fallback(self._start_fallback_fetch)

    def close(self) -> None:
        """Ends the fetch that is in progress. Close the manager first, so that no new fetch begins."""
        if self._fetch_task is not None:
            self._fetch_task.cancel()

    # -- the three cases

    def catch_up(self) -> None:
        """Fetches a checkpoint from another node, because this node needs instances that no log has any more."""
        applier = self._applier
        if self._may_fetch() and (not applier.stopped or (applier.hangs and not applier.differs)):
            self._fetch_task = self._tasks.start(self._fetch_while_needed())

    def _may_fetch(self) -> bool:
        return not self._checkpoints.closed and (self._fetch_task is None or self._fetch_task.done())

    async def _fetch_while_needed(self) -> None:
        def needed() -> int:
            return self._engine.first_instance() if self._log_lacks_next_instance() else self._engine.chosen() + 1

        # Retry only while the next instance to apply is missing. If only newer ones are missing, the engine reports them again.
        while not await self._fetch(needed):
            await self._tasks.sleep(FETCH_AGAIN_SECONDS)
            if self._applier.stopped or not self._log_lacks_next_instance():
                return

    def _log_lacks_next_instance(self) -> bool:
        """Returns whether the next instance that the state machines need is missing in the log of this node.

        Always False for a suspended group, which reads that instance from its files instead of the log.
        """
        return not self._applier.suspended and self._applier.applied + 1 < self._engine.first_instance()

    def _start_fallback_fetch(self, applies: bool) -> bool:
        """The fallback of the checkpoint manager. Returns False if the last fetch found no useful checkpoint."""
        if self._may_fetch():
            self._fetch_task = self._tasks.start(self._fetch_instead_of_making(applies))
        return self._fruitless_fetches == 0

    async def _fetch_instead_of_making(self, applies: bool) -> None:
        # Another node makes a checkpoint on request. The target is fixed: if it rose with the writes, no node could meet it.
        needed = self._applier.applied + 1 if applies else self._engine.chosen()
        rescue = self._needed_for_rescue()
        if rescue is not None and rescue > self._checkpoints.newest:
            # This fetch replaces that of `rescue`, so use its target: the other nodes may be unable to make a later checkpoint.
            needed = rescue
        if self._checkpoints.running and (self._applier.hangs or self._checkpoints.pinned):
            needed = max(needed, self._applier.applied + 2)  # go past the instance whose files a hung snapshot occupies
        for _ in range(REQUESTS_LEADER_IGNORES + 2):  # enough for the leader to make a checkpoint, and then to offer it
            if self._checkpoints.newest >= needed or await self._fetch(lambda: needed):
                break
            await self._tasks.sleep(FETCH_AGAIN_SECONDS)

    def rescue(self) -> None:
        """Starts searching for a checkpoint that lets the group resume. Call this after the group has failed."""
        if (self._rescue_task is None or self._rescue_task.done()) and not self._applier.differs:
            self._rescue_task = self._group_tasks.start(self._search_for_rescue())
        self._changed.notify()

    def fell_behind(self, first_instance: int) -> None:
        """Call this if the engine reports that a log begins only at ``first_instance``."""
        self._first_of_others = max(self._first_of_others, first_instance)
        self._changed.notify()

    def _is_behind(self) -> bool:
        return self._engine.chosen() < self._first_of_others

    async def _search_for_rescue(self) -> None:
        """Asks for a checkpoint, with growing pauses, as long as the group is stopped and a checkpoint could help."""
        state = self._applier.state
        pause = FIRST_PAUSE_SECONDS
        # A diverged node fetches nothing: its log and checkpoints are needed to find out which node is right (rule 19).
        while state.stopped and not state.differs:
            await self._changed.until(lambda: state.cause.resumes_from is not None or self._is_behind())
            await self._group_tasks.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
            if (needed := self._needed_for_rescue()) is not None and self._may_fetch():
                await self._fetch_once(needed)

    def _needed_for_rescue(self) -> int | None:
        """Returns the lowest instance of a checkpoint that lets a failed group apply or vote again. None: there is none."""
        state = self._applier.state
        behind = self._is_behind()
        if not state.stopped or state.differs or (state.cause.resumes_from is None and not behind):
            return None
        first = self._first_of_others if behind else self._engine.first_instance()
        return self._skips.first_without_skipped(max(state.cause.resumes_from or 0, first))

    async def _fetch_once(self, needed: int) -> None:
        ended: Future[bool] = Future()
        self._fetch_task = self._tasks.start(self._fetch(lambda: needed, urgent=self._is_behind()), ended)
        await ended

    # -- a group that is being restored (rule 73), or returns to this node (rule 80)

    def fetch_at_least(self, start: int, *, urgent: bool = False) -> None:
        """Fetches a checkpoint of instance ``start`` or later, if another node has one. For ``urgent``, see ``_fetch``."""
        if self._may_fetch():
            self._fetch_task = self._tasks.start(self._fetch(lambda: start, urgent))

    def install_initial(self, initial: Manifest) -> None:
        """Installs the initial checkpoint that a tool has sent."""
        self._install_if_new(initial)

    # -- one fetch

    async def _fetch(self, needed: Callable[[], int], urgent: bool = True) -> bool:
        """Fetches and installs a checkpoint of instance ``needed()`` or later. Returns False if no node has a useful one.

        True means only that the caller need not try again: the restore may still run, or the group may have diverged.
        If ``urgent``, another node may make a checkpoint for this request.
        """
        transfer = self._transfer(needed)
        self._checkpoints.set_fetching(True)
        try:
            manifest = await transfer.run(
                sorted(self._engine.node.peers()), self._fruitless_fetches if urgent else None
            )
            if manifest is None:
                for source, offer in sorted(transfer.offers.items()):
                    if await self._fetch_copies(source, offer):
                        return True
        finally:
            self._checkpoints.set_fetching(False)
        if self._applier.differs:
            return True
        manifest = self._refuse_if_skipped(manifest)
        if manifest is None:
            if urgent:
                self._fruitless_fetches += 1
            return False
        self._fruitless_fetches = 0
        self._install(manifest)
        return True

    def _free_space(self) -> int:
        return self._engine.node.log_capacity() - self._engine.node.log_used()

    def _transfer(self, needed: Callable[[], int]) -> Fetch:
        return Fetch(self._peers, self._tasks, self._checkpoints.store, needed, self._free_space, self._rate)

    def _refuse_if_skipped(self, manifest: Manifest | None) -> Manifest | None:
        """Returns a fetched checkpoint, unless it may contain the effects of a skipped value (rule 34)."""
        if manifest is None:
            return None
        if self._skips.contains_skipped(manifest.instance):
            self._alarms.log(
                logging.WARNING,
                "refused a checkpoint with the effects of a skipped value (instance %d)",
                manifest.instance,
            )
            self._retention.discard(manifest)
            return None
        try:
            self._skips.store()
        except OSError as error:
            self._alarms.log(logging.WARNING, "a fetched checkpoint must wait until a skip is stored: %s", error)
            return None
        return manifest

    async def _fetch_copies(self, source: int, offer: Offer) -> bool:
        """Fetches values that another node has copied out of its log, if this node lacks them. Returns whether it did.

        The source has a checkpoint of ``offer.instance``, and files with the values from there up to ``offer.copied``.
        """
        engine, applier, unapplied = self._engine, self._applier, self._checkpoints.unapplied

        def covered() -> int:
            # Ignore this node's log, because the installation will replace it.
            return unapplied.first_missing(self._checkpoints.newest)

        if applier.differs:
            return False
        source_is_ahead = offer.copied > engine.chosen()
        closes_gap_before_log = covered() < engine.first_instance() <= offer.copied
        if not (source_is_ahead or closes_gap_before_log):
            return False
        if covered() < offer.instance:
            manifest = self._refuse_if_skipped(await self._transfer(lambda: offer.instance).run([source], None))
            if manifest is None or applier.differs:
                return False
            applier.suspend()  # so that the checkpoint is adopted at once, however long its restore takes
            self._install(manifest)
        try:
            while (first := covered()) < offer.copied:
                await fetch_copy(self._peers, self._tasks, unapplied, source, first, self._free_space, self._rate)
            if self._checkpoints.newest >= offer.copied:
                return True
            chain = await self._tasks.submit(unapplied.chain_reader(offer.copied - 1))
            if applier.differs or covered() < offer.copied:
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
        applier.suspend()
        self._alarms.log(
            logging.WARNING,
            "fetched the values below instance %d, which no checkpoint has, from node %d",
            offer.copied,
            source,
        )
        return True

    def _install(self, manifest: Manifest) -> None:
        """Restores the state machines from a fetched checkpoint, and lets the log continue after it."""
        cluster_token = self._engine.node.cluster_token()
        if manifest.cluster_token.hex() != cluster_token:
            self._alarms.sound(
                "other-cluster", "refused a fetched checkpoint of another cluster (instance %d)",
                manifest.instance, instance=manifest.instance,
            )  # fmt: skip
            self._retention.discard(manifest)
            return
        applier = self._applier
        resumes_from = applier.state.cause.resumes_from  # the lowest checkpoint with which a failed group can continue
        resumes = resumes_from is not None and manifest.instance >= resumes_from
        if self._checkpoints.pinned and not applier.stopped:
            applier.suspend()  # the running snapshot function may hang, and the log must keep advancing
        # A suspended or stopped group restores the checkpoint later: in the replay, or at the next start.
        if applier.suspended or (applier.stopped and not resumes):
            self._checkpoints.failures.clear()
            self._continue_after(manifest, None)
        elif applier.applying:
            applier.when_idle(partial(self._install_if_new, manifest))
        elif not self._checkpoints.try_unpin_state(partial(self._install_if_new, manifest)):
            return  # a snapshot function still reads the state; the installation is repeated when it has ended
        elif self._recovery.machines_behind(manifest):
            self._recovery.restore(manifest, partial(self._continue_after, manifest))
        else:
            self._continue_after(manifest, None)

    def _install_if_new(self, manifest: Manifest) -> None:
        """Installs a checkpoint that had to wait. The checks are repeated, because the group may have changed meanwhile."""
        if manifest.instance <= self._checkpoints.newest or self._checkpoints.closed or self._applier.differs:
            return
        if not self._skips.contains_skipped(manifest.instance):
            self._install(manifest)

    def _continue_after(self, manifest: Manifest, error: BaseException | None) -> None:
        """Lets the log continue after a fetched checkpoint, unless its restore has ended with ``error``."""
        if isinstance(error, UnknownVersion) and manifest.instance != self._checkpoints.newest:
            self._retention.discard(manifest)  # otherwise the node could not start again with the same code
        if error is not None and not is_full_disk(error):  # while it waits for space, the group must still vote
            return
        if self._applier.suspended and manifest.instance < self._checkpoints.newest:
            return
        self._checkpoints.adopt(manifest)

    # -- requests of other nodes

    def _send_offer(self, node: int, question: AskOffer) -> None:
        """Answers with the newest checkpoint and the copied values of this node. May also begin a new checkpoint."""
        leader = self._engine.leader_id() == self._engine.node.node_id
        leaves_it_to_followers = leader and any(up for peer, up in self._engine.node.peers().items() if peer != node)
        ignored_requests = REQUESTS_LEADER_IGNORES if leaves_it_to_followers else 0
        only_new_one_helps = self._retention.checkpoint_sender.newest < question.needed <= self._applier.applied + 1
        if (
            only_new_one_helps
            and question.number > ignored_requests  # never true for number 0, which asks for no new checkpoint
            and self._checkpoints.supported
            and self._checkpoints.may_make()
        ):
            # Perhaps no node has a useful checkpoint. In an idle cluster no checkpoint becomes due, so the asking node
            # would wait forever. So this node makes a checkpoint now.
            self._checkpoints.make(lambda manifest, error: None)
        newest = self._retention.checkpoint_sender.newest
        chosen = self._engine.chosen()
        copied = min(self._checkpoints.unapplied.first_missing(newest), chosen)
        table = self._engine.membership() if copied > newest and not self._applier.differs else b""
        proven = self._retention.newest_is_verified and not self._applier.state.awaits_checkpoint
        # The requester can vote only once it has all instances up to this membership. So offer it only if they are chosen here.
        if table and true_from(table) <= chosen:
            self._peers.send(node, Offer(question, leader, newest, copied, table, proven))
        else:
            self._peers.send(node, Offer(question, leader, newest, proven=proven))

    def _send_copy(self, node: int, question: AskCopy) -> None:
        if not self._applier.differs:
            send_copy(self._peers, self._tasks.background, self._checkpoints.unapplied, node, question)
