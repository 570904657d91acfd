"""One Paxos group on one node. The group dispatches the events of the native engine to its components.

This is the counterpart of the loop over ``Ready`` in etcd, without the log and the network, which the engine handles itself.
``NodeRuntime`` calls ``start``, then ``handle`` whenever the engine has events, and at last ``close``. Most chosen values never
reach this module: they take the *fast path* in ``native/engine/_receiver.pyx``. That path is closed while events are queued here,
so no instance overtakes another one.

    handle:   _handle_urgent_parts --> _queue_events --> _handle_events --> _finish_batch
              at once, for each event                    in log order       answers reads, reopens the fast path

- The *applying thread* runs ``handle``. With ``own_thread``, the state machines run on another thread, and events stay queued
  while ``applier.applying``. If such a method *hangs*, the group handles only the events that need no state machine.
- While the applier is *suspended*, it drops chosen instances, and ``recovery`` brings the state up to the log.
- *Files of unapplied values* hold the instances that were cut from the log before a checkpoint covered them.
- A *tombstone* ends the log of a dropped group. A *skip* record makes all nodes leave out a value that they cannot apply.
- ``applier.marked`` is set if a state machine keeps its state on disk. ``leader_work`` runs the calls of a *typed* group, in
  which only the leader runs code. ``guard(f)`` calls ``f``, and turns an unexpected exception into an alarm.
"""

import logging
import sys
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from paxos.alarm import Alarms
from paxos.errors import OutcomeUnknown, PaxosError
from paxos.group.applying.applier import TURN_NS, Applier
from paxos.group.applying.fetcher import Fetcher
from paxos.group.applying.group_recovery import GroupRecovery
from paxos.group.calls.proposals import Proposals, give_back
from paxos.group.calls.reads import Reads
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checks.checksum_vote import ChecksumVote
from paxos.group.checks.divergence import Divergence
from paxos.group.checks.skip_vote import SkipVote
from paxos.group.events.publisher import Publisher
from paxos.group.leader_work import NO_LEADER_WORK, LeaderWork
from paxos.group.life_cycle.group_state import GroupState, StateChange, dropped, node_closed
from paxos.group.life_cycle.last_resort import LastResort
from paxos.group.members.busy_leaders import BusyLeaders
from paxos.group.members.known_members import KnownMembers
from paxos.group.members.leadership import Leader, Leadership
from paxos.group.system.agreed import Agreed
from paxos.group.system.answers import Runs
from paxos.group.system.records import SKIPS_ID, Tombstone
from paxos.group.tasks.background import Guard
from paxos.group.tasks.completion import Completion, complete, complete_with
from paxos.group.tasks.garbage import unfreeze
from paxos.group.tasks.messages import WITHOUT_STATE
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Signal, Tasks
from paxos.logger import logger
from paxos.machine.statemachine import start_hook
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.engine_events import (
    AppliedAhead,
    ChainAnswer,
    ChainsDiffer,
    Chosen,
    ChunkFailed,
    ClusterBootstrapped,
    EngineEvent,
    FellBehind,
    GivenRequest,
    LeaderBusy,
    LeaderChanged,
    LeadershipChosen,
    LogMessage,
    MembershipChanged,
    PeerMessage,
    ReadAnswer,
)

#: A checkpoint of a new group waits this many ns for the first instance.
FIRST_STATE_WAIT_NS = 5 * 10**9
#: Pass this to ``handle`` after it has run out of time. It then continues with its queue, and adds no events to it.
REST: list[EngineEvent] = []

#: Tells the owner of a group that the group has handled events. The owner may then read the state machines.
Notify = Callable[["GroupRuntime"], object]


# A node may have thousands of groups. With slots, the attributes of a group share few cache lines.
@dataclass(slots=True, eq=False, repr=False, weakref_slot=True)
class GroupRuntime:
    """The parts of one group. The first group of a node has the id 0, and no kind.

    ``ready`` and ``checkpoint`` may be called on any thread. Use all other methods on the applying thread only.
    """

    id: int
    kind: str
    engine: GroupEngine
    state: GroupState
    guard: Guard
    tasks: Tasks
    #: The tasks whose steps do not wait for the state machines. Same as ``tasks`` if no method runs on another thread.
    maintenance: Tasks
    peers: Peers
    proposals: Proposals
    applier: Applier
    reads: Reads
    leadership: Leadership
    members: KnownMembers
    checkpoints: CheckpointManager
    divergence: Divergence
    checks: ChecksumVote
    skip_vote: SkipVote
    last_resort: LastResort
    fetcher: Fetcher
    recovery: GroupRecovery
    publisher: Publisher
    busy_leaders: BusyLeaders
    leader_work: LeaderWork = field(default=NO_LEADER_WORK, init=False)
    #: The events that the engine has delivered, but that are not handled yet.
    _events: deque[EngineEvent] = field(default_factory=deque, init=False)
    #: Notified when a leader has taken over, or the group has failed.
    _readiness: Signal = field(default_factory=Signal, init=False)

    def __post_init__(self) -> None:
        self.state.watch(self._on_state_change)
        self.reads.on_turn = self._use_turn_of_reads

    @property
    def name(self) -> str:
        """The name of the group. The first group has none."""
        return self.state.name

    @property
    def alarms(self) -> Alarms:
        return self.guard.alarms

    @property
    def node_id(self) -> int:
        return self.state.node_id

    @property
    def applied(self) -> int:
        """The last instance that all state machines have applied."""
        return self.applier.applied

    @property
    def agreed(self) -> Agreed:
        """The time, the version of the rules and the keys."""
        return self.applier.machines.agreed

    @property
    def error(self) -> BaseException | None:
        """Why the group has stopped applying values, or None."""
        return self.state.cause.error

    @property
    def closed(self) -> bool:
        return self.state.closed

    def leads(self) -> bool:
        """Returns whether this node is the leader of the group, as far as it knows."""
        return self.leadership.now is not None and self.leadership.now.node_id == self.state.node_id

    def waits(self) -> bool:
        """Returns whether the group needs timeout checks even if no events arrive."""
        return bool(self.proposals.waiting) or self.applier.applying or self.applier.suspended

    # -- startup

    def lead_with(self, leader_work: LeaderWork) -> None:
        """Gives a typed group the part that runs its calls at the leader. That part needs the others, so it is made last."""
        self.leader_work = leader_work

    def start(self, recovered: Notify) -> None:
        """Restores a checkpoint if the log lacks needed instances. Then calls ``recovered``, and starts the engine.

        A group with ``own_thread`` restores and applies after this method has returned, because its methods may hang. A
        state on disk or in large tables restores later, too. The first group always restores at once, on the thread that opens
        the node: the node needs its table of groups.
        """
        self.recovery.open_files()
        log = self.engine.recovered()
        self.applier.begin_replay(log.chosen)
        at_once = self.id == 0 or not self.applier.restores_on_worker
        manifest = self.recovery.open_checkpoints(restore=at_once)
        if manifest is None or at_once or self.applier.restores_here(manifest):
            self._recover_then_start(manifest, log.first_instance, recovered)
        else:
            self._start_then_recover(manifest, log.first_instance, recovered)
        self.skip_vote.await_decisions()
        for id_, machine in self.applier.by_id.items():
            start_hook(machine)(self.tasks.background.later, partial(self._propose_for, id_))
        if manifest is not None and log.bootstrapped and manifest.instance > log.chosen:
            # An earlier process of this node has installed this checkpoint, but ended before the log recorded the
            # installation.
            self.engine.install(manifest.instance, manifest.chain, manifest.membership)

    def _recover_then_start(self, restored: Manifest | None, first_logged: int, recovered: Notify) -> None:
        """Recovers, then starts the engine. The group is RUNNING, or RECOVERING if it lacks instances and needs a checkpoint."""
        applier = self.applier
        if restored is not None:
            applier.restored(restored)
        # Instances before the log may be in files of unapplied values. A named group gets one time slice for them here.
        is_deferred = applier.own_thread
        until = self.engine.now() + TURN_NS if self.id else sys.maxsize
        if applier.applied + 1 < first_logged:
            while not (is_deferred or applier.suspended) and self.recovery.apply_piece(
                self._learn_skips_and_tombstone, until
            ):
                is_deferred = self.engine.now() >= until
        first = max(applier.applied + 1, 0 if restored is None else restored.instance)
        from_files = (is_deferred or applier.suspended) and self._files_fill_gap(first, first_logged)
        can_reach_log = first >= first_logged or from_files
        self.state.change(StateChange.RECOVER if can_reach_log else StateChange.LOSE_STATE)
        self._start_engine(first, first_logged, recovered, from_files=from_files)

    def _start_then_recover(self, manifest: Manifest, first_logged: int, recovered: Notify) -> None:
        """Starts the engine first, so that the node can vote. The group is RECOVERING until it has restored the checkpoint."""
        first = max(self.applier.applied + 1, manifest.instance)
        self.state.change(StateChange.LOSE_STATE)
        self._start_engine(first, first_logged, recovered, from_files=self._files_fill_gap(first, first_logged))
        self.recovery.restore_newest()

    def _files_fill_gap(self, first: int, first_logged: int) -> bool:
        """Whether the log begins after the instance ``first``, and the files of unapplied values cover the whole gap."""
        return first < first_logged <= self.checkpoints.unapplied.first_missing(first)

    def _start_engine(self, first: int, first_logged: int, recovered: Notify, *, from_files: bool) -> None:
        """Starts the engine. ``first`` is the next instance to apply. ``from_files``: suspend until the log is reached."""
        recovered(self)
        self.applier.set_chain_from_log(self.engine.start(first - 1))
        if self.applier.marked is not None:
            self.applier.marked.request_log_chains(first_logged)
            self.publisher.update_wakeup_delay()
        if from_files:
            self.applier.suspend()
        if from_files or (self.error is not None and first < first_logged):
            # The group must still see a tombstone, and the records that skip values.
            self.engine.deliver_after(first_logged - 1)

    def _propose_for(self, machine: int, value: bytes) -> Callable[[], bool]:
        """Proposes a value once. Returns a function that tells whether the proposal has ended. Only the state shows success."""
        ended: Future[object] = Future()
        try:
            self.proposals.submit(ended, value, 1.0, machine)
        except PaxosError as error:
            ended.set_exception(error)
        return ended.done

    # -- events of the engine

    def handle(self, new: Sequence[EngineEvent], notify: Notify, until: int = sys.maxsize) -> bool:
        """Applies values, and completes proposals and reads. Without events, does only the work that is due.

        Calls ``notify`` between two instances, after the events were handled. If an instance ends at the time ``until`` or
        later, the remaining events wait for the next call, and the result is True.
        """
        applier, unfinished = self.applier, False
        applier.close_fast_path()  # until all these events are handled
        try:
            queued = new is not REST and self._queue_events(applier.admit(self._handle_urgent_parts(new)))
            only_values, unfinished = self._handle_events(until)
            # A batch of nothing but chosen values needs less follow-up work.
            only_values = only_values and queued and not applier.suspended
            if applier.suspended and not applier.applying:
                self.recovery.advance(self._learn_skips_and_tombstone, until)
                if not (applier.suspended or applier.applying):
                    self.guard(self.checkpoints.start_postponed)
            if applier.applying:  # on another thread
                self._wait_for_running_method(notify)
            else:
                self._finish_batch(notify, only_values)
                self.guard(self.leader_work.ask_for_turn)
        except MemoryError as error:
            self.out_of_memory(error)
        except BaseException:
            self.engine.poke()  # so that a later call handles the remaining events
            raise
        return unfinished

    def is_up_to(self, read_index: int) -> bool:
        """Whether the group has reached a read index, and no other work is due, such as a call that the leader must run."""
        has_requests = bool(self.leader_work.inbox)
        return self.applier.fast_path and read_index <= self.applier.applied + 1 and not has_requests

    def answer_reads(self, event: ReadAnswer) -> None:
        """A shortcut for ``handle`` if the only event is a read index for which ``is_up_to`` holds."""
        try:
            self._handle_event(event)
            self.checks.evaluate_objections()
            self.reads.answer_in_turn()
        except MemoryError as error:
            self.out_of_memory(error)
        finally:
            if self.reads.ready():  # some reads still wait for an instance, and the fast path answers no reads
                self.applier.close_fast_path()
                self.engine.poke()

    def _handle_urgent_parts(self, new: Sequence[EngineEvent]) -> Sequence[EngineEvent]:
        """Does the urgent part of handling events, even while a state machine is busy. Returns events that need more work."""
        for event in new:
            if type(event) is Chosen:
                if self.id and self._find_tombstone(event.runs):
                    self.state.note_tombstone(event.instance, event.chain)
                self.checkpoints.unapplied.append_delivered(event.instance, event.chain, event.runs)
                if self.applier.suspended:
                    self.applier.save_waiting_proposals(event.instance, event.settled)
            elif type(event) is ChainAnswer and self.applier.marked is not None:
                self.applier.marked.on_log_chain(event.instance, event.logged)
        return [event for event in new if type(event) is not Chosen] if self.applier.suspended else new

    def _queue_events(self, new: Sequence[EngineEvent]) -> bool:
        """Queues events for ``_handle_events``, unless a method hangs. Returns whether it has queued any."""
        if self.state.hangs:
            self._handle_during_hang(new)
            return False
        for event in new:
            if type(event) is Chosen:
                self.guard(self.skip_vote.learn, event.instance, event.runs)
        self._events += new
        return bool(new)

    def _handle_during_hang(self, new: Sequence[EngineEvent]) -> None:
        """Handles the events that need no state machine. So the group keeps a leader, and tracks membership changes."""
        self._events += new
        while self._events:
            event = self._events.popleft()
            if type(event) is Chosen:
                self.applier.save_waiting_proposals(event.instance, event.settled)
            elif type(event) is ChunkFailed:
                self.proposals.settle(event.number, event.code)
            elif type(event) is PeerMessage:  # the other nodes resend the messages that are dropped here
                self.guard(self.peers.receive, event.node, event.data, WITHOUT_STATE)
            elif type(event) in (LeaderChanged, LeadershipChosen, MembershipChanged, FellBehind, LogMessage):
                self._handle_event(event)
            else:
                self.applier.defer_event(event)
        self.guard(self.members.refresh)

    def _learn_skips_and_tombstone(self, instance: int, runs: Runs) -> None:
        """Handles the skip records and the tombstone in an instance that comes from a file of unapplied values."""
        self.skip_vote.learn(instance, runs)
        self._find_tombstone(runs)

    def _find_tombstone(self, runs: Runs) -> bool:
        """Stops the group and returns True on a tombstone (rule 41). Tombstones are never applied, so no checkpoint hides one."""
        for id_, records in runs:
            if id_ == SKIPS_ID and Tombstone(self.id).encode() in records:
                self.state.change(StateChange.DROP)
                return True
        return False

    def _finish_batch(self, notify: Notify, only_values: bool) -> None:
        """Does the follow-up work after a batch of events. Opens the fast path if nothing waits for a later instance."""
        if not only_values or self.reads.ready() or self.members.now.pending:
            self._do_due_work()
        self.guard(notify, self)
        # A pending change of the members takes effect at a certain instance, which `_do_due_work` must see.
        if not (self._events or self.reads.ready() or self.members.now.pending):
            self.applier.open_fast_path()

    def _wait_for_running_method(self, notify: Notify) -> None:
        """Only times out overdue calls. All other work waits until the running method of a state machine has returned."""
        self._time_out_overdue_calls()
        self.applier.before_next_instance(
            partial(self.guard, notify, self), partial(self._continue_after_method, notify)
        )

    def _continue_after_method(self, notify: Notify) -> None:
        """Continues after a method of the state machines has returned on another thread."""
        self._do_due_work()
        self.guard(notify, self)
        self.guard(self.checkpoints.start_postponed)
        self.handle((), notify, self.engine.now() + TURN_NS)
        if self.leader_work.inbox or self.reads.is_queued:
            self.engine.poke()  # only a turn of the node runs them

    def out_of_memory(self, error: MemoryError) -> None:
        """Fails the group after a MemoryError. Events may have been lost, so the group must not apply later instances."""
        if self.state.error is None:
            self.applier.fail(error)

    def _handle_events(self, until: int) -> tuple[bool, bool]:
        """Handles the queued events. Returns whether all were chosen values or failed chunks, and whether time ran out."""
        events, applier, only_values = self._events, self.applier, True
        # A long read that spans several time slices must see one state, so it may hold back the chosen values.
        if (paused := self.reads.paused()) and not applier.suspended and self.reads.holds_back(paused, events):
            return False, False
        # Take one event at a time. If an exception such as Ctrl-C ends this method, later events must not be lost.
        # `apply` may still run on its own thread.
        while events and not applier.applying:
            event = events.popleft()
            if type(event) is Chosen:
                if applier.suspended:
                    applier.save_waiting_proposals(event.instance, event.settled)
                elif not self.state.stopped:
                    applier.apply(event.instance, event.chain, event.runs, event.settled)
                    can_apply_more = events and not (applier.applying or applier.suspended)
                    if can_apply_more and self.engine.now() >= until:
                        self.engine.poke()
                        return only_values, True
                else:  # a failed first group still applies the records about the cluster
                    applier.apply_cluster_records(event.instance, event.runs, event.settled)
            elif type(event) is ChunkFailed:
                self.proposals.settle(event.number, event.code)
            else:
                only_values = False
                self._handle_event(event)
        return only_values, False

    def _handle_event(self, event: EngineEvent) -> None:
        if type(event) is ReadAnswer:
            # A new read index bounds what was chosen before this node started. A state on disk must not be beyond it.
            self.applier.check_claim(event.index)
            self.skip_vote.note_read_index(event.index)
            self.reads.readable(event.index, event.token)
        elif type(event) is PeerMessage:
            self.guard(self.peers.receive, event.node, event.data)
        elif type(event) is GivenRequest:
            if not self.leader_work.take_request(event):
                # This node has other state machines than its group, or could not make them.
                give_back(self.engine, [event.receipt], has_run=False)
        elif type(event) is LeaderBusy:
            self.busy_leaders.answer(self.engine, event, self.leader_work.is_eligible)
        elif type(event) is LeaderChanged:
            self.leader_work.follow_leader(event.leader, event.round)
            self._on_leader(event.leader, event.established)
        elif type(event) is LeadershipChosen:
            self.leadership.chosen(Leader(event.leader, event.version), event.lease_ns)
            if event.lease_ns and self.applier.marked is not None:
                self.applier.marked.share_lease()
        elif type(event) is MembershipChanged:
            self.members.mark_changed()
        elif type(event) is LogMessage:
            if event.alarm is None:
                self.alarms.log(event.level, "%s", event.text)
            elif event.alarm == "old-copy":
                self.divergence.old_copy(event.text)
            else:
                self.alarms.sound(event.alarm, "%s", event.text, level=event.level)
        elif type(event) is ClusterBootstrapped:
            logger.info("this node belongs to a cluster")  # also after a join or a restart
            self.members.mark_changed()
            self.reads.again()
            self.guard(self.recovery.bootstrapped)
        elif type(event) is AppliedAhead:
            self.applier.fail_ahead(event.instance)
        elif type(event) is FellBehind:
            if self.applier.suspended and event.first_instance <= self.engine.chosen():
                return  # only the state machines are behind, and the files of unapplied values may fill the gap
            if self.checkpoints.installed and event.first_instance <= min(self.checkpoints.newest, self.applied + 1):
                return  # the event became stale during a long restore. Acting on it would cause fetch after fetch
            if self.state.error is None or self.state.hangs:
                self.guard(self.fetcher.catch_up)
            else:
                self.fetcher.fell_behind(event.first_instance)
        elif type(event) is ChainsDiffer:
            self.alarms.sound(
                "values-differ",
                "values differ between nodes: the chain checksum at instance %d is not that of node %d",
                event.instance, event.node, instance=event.instance,
            )  # fmt: skip
            self.divergence.compare()
        elif type(event) is ChainAnswer:
            self.divergence.known(event.instance, event.chain)

    def _on_leader(self, leader_id: int, settled: bool) -> None:
        """Handles a change of the leader. ``leader_id`` 0: none is known. ``settled``: it has completed its takeover."""
        if leader_id != self.leadership.leader_id:
            self.alarms.log(logging.INFO, "%s", f"leader is node {leader_id}" if leader_id else "no leader is known")
        self.leadership.observe(leader_id, settled)
        self.last_resort.follow_changes()
        if not settled:
            return
        self.applier.leader_found()
        self.divergence.leader_found()
        self.checks.send_objection()
        # A node that has taken over as leader knows all instances that were chosen before it took over. So if this node
        # is the leader, its watermark can disprove a state machine's last applied instance. Another leader's watermark
        # proves nothing, because that leader may have been replaced in the meantime.
        if leader_id == self.node_id:
            reported_chosen, _, _ = self.engine.backlog()
            # The instances of a checkpoint are chosen, too. The engine learns of a fetched checkpoint only in its next round.
            self.applier.check_watermark(max(reported_chosen, self.checkpoints.newest))
        self._readiness.notify()

    def _do_due_work(self) -> None:
        """Does the work that belongs to no single event."""
        self.guard(self.members.refresh)
        if not self.applier.own_thread:  # on another thread, the digest of the state would run during the reads below
            self.checks.evaluate_objections()
        if not (self._events and self.reads.gives_way(self._events)):
            self.reads.answer_in_turn()
        self._time_out_overdue_calls()

    def _use_turn_of_reads(self) -> None:
        try:
            if not self.applier.applying:
                self._do_due_work()
        except MemoryError as error:
            self.out_of_memory(error)

    def _time_out_overdue_calls(self) -> None:
        now = self.engine.now()
        if self.proposals.begin_scan_if_due(now):
            self.proposals.end_late(now)
            if self.applier.applying:
                self.reads.end_late(now)

    def _on_state_change(self, change: StateChange) -> None:
        """Closes the fast paths after a life-cycle change of the group. Fails the calls that can no longer succeed."""
        self.applier.close_fast_path()
        self.proposals.follow_state()
        failed = change in (StateChange.FAIL, StateChange.DIVERGE)
        if change not in (StateChange.LOSE_STATE, StateChange.DROP, StateChange.LEAVE, StateChange.CLOSE):
            self.maintenance.background.soon(self._follow_failure)
        if failed:
            if self.state.cause.compared:
                self.checkpoints.retention.checkpoint_sender.withdraw()
            self.proposals.end_all(self.state.failure)
            self._readiness.notify()
        if change is StateChange.DROP:
            self.proposals.end_all(lambda: OutcomeUnknown(f"{dropped(self.name)} while the proposal was in flight"))
        if failed or change in (StateChange.LEAVE, StateChange.DROP):
            self.reads.end()
            self.publisher.end()

    def _follow_failure(self) -> None:
        """Notifies the components that handle a failure. Runs deferred: the group may fail on the thread that opens the node."""
        self.last_resort.follow_changes()
        if self.state.error is not None:
            if self.applier.machines.results.contradicts_own_tail:
                self.tasks.start(self._repeat_objection())
            self.fetcher.rescue()
            self.skip_vote.start_witness_search()
            if self.recovery.repair is not None:
                self.recovery.repair.follow_failure()

    async def _repeat_objection(self) -> None:
        """Tells the others that a replay has given other results than this node had before its restart (an *objection*).

        Repeats it for two seconds, so that nodes that are also starting get it before they elect a leader.
        """
        async for _ in self.tasks.attempts(self.engine.now() + 2 * 10**9, first=0.005, most=0.1):
            self.checks.send_objection()

    # -- calls of the program

    async def await_leader(self) -> None:
        """Waits until this node knows a leader that has taken over, or the group has failed."""
        # Wake up every second, because a sleeping task does not notice that its caller has cancelled.
        while not self.leadership.settled and self.state.error is None:
            await self._readiness.wait(self.engine.now() + 10**9)

    def checkpoint(self, completion: Completion, *, for_backup: bool = False) -> None:
        """Makes a checkpoint. ``completion`` receives the number of instances that the checkpoint holds.

        The checkpoint covers all applied values. A group that was refusing proposals then accepts them again, so that a write
        can correct its state. With ``for_backup``, the checkpoint may be older, and such a group keeps refusing proposals.
        """
        ended: Future[None] = Future()
        needed = 0 if for_backup else self.applied + 1

        def repeat_if_old(manifest: Manifest | None, error: BaseException | None) -> None:
            if manifest is not None and manifest.instance < needed:  # that checkpoint began before this call
                self.checkpoints.make_after_other_groups(done)
            else:
                done(manifest, error)

        def done(manifest: Manifest | None, error: BaseException | None) -> None:
            if not for_backup:
                self.checkpoints.unapplied.excuse()
                self.proposals.refuse_values(None)
            # The error may be a Ctrl-C from `snapshot`. If the task raised that error, the program would get it twice.
            if manifest is not None:
                complete(completion, manifest.instance)
            elif error is not None:
                complete_with(completion, error)
            ended.set_result(None)

        async def make() -> None:
            # A named group may be new. It has no state until its first leader has taken over.
            until = self.engine.now() + FIRST_STATE_WAIT_NS
            while self.name and self.applied < 0 and self.state.serves and (now := self.engine.now()) < until:
                await self._readiness.wait(min(now + FIRST_STATE_WAIT_NS // 100, until))
            self.checkpoints.make(repeat_if_old)
            await ended

        self.tasks.start(make(), completion)

    # -- the end

    def leave_behind(self, seconds: float) -> None:
        """Call this if a thread of the group has not ended within ``seconds``. That thread applies no further instances."""
        self._events.clear()
        self.applier.report_left_behind(seconds)

    def stop(self) -> None:
        """Ends the background work. A second call does nothing."""
        self.peers.close()
        self.checkpoints.close()
        self.fetcher.close()
        self.tasks.background.close()
        self.maintenance.background.close()

    def close(self, gone: Callable[[], PaxosError] = node_closed) -> None:
        """Stops the group, and ends all waiting calls with an error. Later calls raise ``gone()``."""
        self.state.close(gone)
        self.stop()
        self._events.clear()
        self.proposals.close()
        self.leader_work.follow_leader(0, 0)
        self.reads.end()
        self.reads.on_turn = None
        self.publisher.end()
        if gone is not node_closed:  # the node keeps running, so nothing else wakes callers that await a leader
            self.leadership.observe(0, False)
            unfreeze()
        self.leadership.end()
        self.members.close()
        self.tasks.close(self.state.gone)
        self.maintenance.close(self.state.gone)
        self.checkpoints.fail_waiting_callers()
        if self.applier.marked is not None and self.checkpoints.try_unpin_state(self.applier.marked.close):
            self.applier.marked.close()
