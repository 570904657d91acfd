"""A running node. It takes the events of the engine, hands them to the groups, and does the regular work of all groups.

The *engine* is the native code that runs Paxos, the log and the network on its own thread. All groups of a node share it, and
they share the *applying thread*, which runs their state machines. That thread may also run the program's own event loop, the
*host*. So the node works in *turns* of limited time. One call of ``drain`` is one turn:

    engine.drain_groups --+--> the *fast path*: native code applies chosen values at once, and makes no event
                          `--> all other events --> the queue ``_unhandled`` --> GroupRuntime.handle, group by group
    then, if that queue is empty --> the ``RunQueue`` runs slow queries, and commands of the typed groups that this node leads

If the time runs out, the rest stays in the queue, and the node *pokes* the engine, which makes its descriptor readable again.
The node takes no new events until the queue is empty. So each group gets its events in order, and the backlog stays in the
engine, which limits its size.

Group 0 is the *first group*, which holds the members of the cluster and the table of all other groups. ``group.guard(f)`` calls
``f``, and turns an unexpected exception into an alarm.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from functools import cached_property, partial
from mmap import mmap
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary, ref

from paxos.errors import IF_MAJORITY_LOST, NodeClosed, error_repr
from paxos.group.applying.applier import LEFT_BEHIND, TURN_NS
from paxos.group.calls.slow_calls import SlowCalls
from paxos.group.checkpoints.scrub import Scrub
from paxos.group.group_runtime import REST, GroupRuntime
from paxos.group.life_cycle.group_state import node_closed
from paxos.group.members.leadership import LEASE_SHARED, lease_seconds
from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.runner import Tasks
from paxos.native.engine.engine_events import EngineEvent, ReadAnswer
from paxos.node.checkpoints.checkpoint_scheduler import CheckpointScheduler
from paxos.node.checkpoints.log_budget import LogBudget
from paxos.node.checks.comparisons import Comparisons
from paxos.node.checks.shutdown_checksums import ShutdownChecksums
from paxos.node.closing import Closing
from paxos.node.cluster.balancer import Balancer
from paxos.node.cluster.cluster_runtime import ClusterRuntime
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.lookups import Lookups
from paxos.node.hangs import Hangs
from paxos.node.maintenance import Maintenance
from paxos.node.platform import Platform
from paxos.node.purger import Purger
from paxos.node.status.limit_watcher import LimitWatcher
from paxos.node.status.state_machine_statistics import Reports
from paxos.node.status.survey import Survey
from paxos.node.watches import NodeWatches
from paxos.status import NodeStatus

if TYPE_CHECKING:
    from paxos.node.archive.archiver import Archiver

#: The largest number of values that a single group applies in one turn of the event loop. ``TURN_NS`` limits the time.
VALUES_OF_ONE: Final = 2048
#: The same limit on a node with several groups. With more values, a group's state would be evicted from the CPU caches before its
#: callers resume.
VALUES_OF_MANY: Final = 256
#: While the node is behind, its turn lasts as long as that of its host, up to this many ns. Else a busy host would starve it.
LONGEST_TURN_NS: Final = 100_000_000
#: The largest number of events of one group that are handled at once. Each event of the first group may make groups.
EVENTS_AT_ONCE: Final = 64
#: ns between two checks for a group that should make a checkpoint.
CHECK_EVERY_NS: Final = 50_000_000
#: After this many seconds, a closing node logs what it is waiting for.
LONG_CLOSE_SECONDS: Final = 1.0

PINNING: Final = "the function that snapshot() has returned"


class _Registry:
    """Finds the runtime of each ``Node`` and ``SyncNode`` that has an engine in this process. A simulated node is not listed.

    The references to the runtimes are weak, too. Otherwise a callback that refers to its node would keep the node alive for ever.
    """

    def __init__(self) -> None:
        self._runtimes: WeakKeyDictionary[object, tuple[ref[NodeRuntime], ProcessBound]] = WeakKeyDictionary()

    def add(self, node: object, runtime: NodeRuntime) -> None:
        self._runtimes[node] = ref(runtime), ProcessBound()

    def get(self, node: object) -> NodeRuntime | None:
        """Returns the runtime of a node. Returns None for all other objects, and for a node of the parent process."""
        found = self._runtimes.get(node) if isinstance(node, Hashable) and node in self._runtimes else None
        return None if found is None or found[1].forked else found[0]()

    def take_all(self) -> list[object]:
        """Forgets all nodes, and returns them."""
        nodes = list(self._runtimes)
        self._runtimes.clear()
        return nodes


RUNTIMES: Final = _Registry()


class _Unhandled(deque[tuple[int, list[EngineEvent] | None]]):
    """The events that their groups have not handled yet. None: the group has no event, but must check its timeouts."""

    #: When the last turn ran out of time. None: that turn has finished its work.
    paused_at: int | None = None

    def pause(self, now: int) -> None:
        self.paused_at = now

    def resume(self, now: int) -> int:
        """Returns the ns that the turn after ``pause`` may take: as long as the host has had, within limits."""
        host_ns = now - self.paused_at if self.paused_at else 0
        self.paused_at = None
        return min(max(host_ns, TURN_NS), LONGEST_TURN_NS)


class NodeRuntime:
    """The parts that exist once in a node. Use it on the applying thread only, except where a method says otherwise.

    Its owner calls ``drain`` whenever the descriptor of the engine is readable, and ``do_regular_work`` once a second.
    """

    def __init__(
        self,
        platform: Platform,
        tasks: Tasks,
        groups: Groups,
        cluster: ClusterRuntime,
        survey: Survey,
        maintenance: Maintenance,
        comparisons: Comparisons,
        scheduler: CheckpointScheduler,
        balancer: Balancer,
        scrub: Scrub,
        log_budget: LogBudget,
        hangs: Hangs,
        shutdown_checksums: ShutdownChecksums,
        closing: Closing,
        archiver: Archiver | None,
    ) -> None:
        self.archiver = archiver
        self.engine, self.unprotected = platform.engine, platform.unprotected
        self._platform = platform
        #: The tasks of the node. Their steps also run while the state machine of a group runs on its own thread.
        self.tasks = tasks
        self.groups = groups
        self.first = groups.first
        self.lookups = Lookups(groups, tasks)
        self.cluster = cluster
        self.survey = survey
        self._maintenance = maintenance
        self._scheduler = scheduler
        self.balancer = balancer
        self._scrub = scrub
        self._log_budget = log_budget
        self.hangs = hangs
        self._shutdown_checksums = shutdown_checksums
        self._closing = closing
        self._comparisons = comparisons
        self._limits = LimitWatcher(groups, survey.capacity, None if platform.simulated else platform.directory)
        self.reports = Reports(maintenance)
        self._unhandled = _Unhandled()
        # These have the ids of groups as keys. An idle group is in neither of them, so the regular work costs nothing for it.
        self._active: dict[int, None] = {}  # groups with events in this second, except on the fast path
        self._written: dict[int, None] = {}  # groups that have applied values on the fast path in this second
        self._check_at = 0
        self._after_turn: Callable[[Iterable[int]], object] | None = None
        self._ended = False  # True: nobody waits for the applying thread any more, so that thread must handle no events

    @cached_property
    def watches(self) -> NodeWatches:
        """The watched queries. Any thread may read this."""
        return NodeWatches(self.tasks, self.groups.run_queue, self.first.proposals.slow.meter)

    def start(self) -> None:
        """Restores the state of the first group, and starts the engine. May be called on any thread."""
        status = self.engine.group(0).status()
        if status.quarantined is not None:
            self.first.alarms.sound(
                "log-set-aside",
                "%s. The log was moved to %s; nothing was deleted. If a majority of the voters runs without this node, it "
                "fetches its data from them, and then votes again. %s",
                status.corruption, status.quarantined, IF_MAJORITY_LOST, path=status.quarantined,
            )  # fmt: skip
        self.cluster.start()

    # -- events

    def call_after_turns(self, call: Callable[[Iterable[int]], object]) -> None:
        """Lets ``call`` learn the ids of the groups that have applied instances or handled events, before commands run."""
        self._after_turn = call

    def drain(self) -> int:
        """Takes events from the engine, and hands them to their groups. If more are left, the descriptor stays readable.

        Returns the number of groups that have applied values on the fast path.
        """
        engine, appliers, unhandled = self.engine, self.groups.appliers, self._unhandled
        applied: dict[int, None] = {}
        now = engine.now()
        until = now + (TURN_NS if unhandled.paused_at is None else unhandled.resume(now))
        if not unhandled:
            events: dict[int, list[EngineEvent]] = {}
            limit = VALUES_OF_ONE if len(appliers) == 1 else VALUES_OF_MANY
            try:
                engine.drain_groups(limit, events, appliers, applied, until)
            except MemoryError as error:
                for group in self.groups.running.values():
                    group.out_of_memory(error)
            except BaseException:
                engine.group(0).poke()  # so that a later call handles the remaining events
                raise
            finally:
                self._written |= applied
                other_work_is_due = False
                if events or engine.poked or self.cluster.versions.starting:
                    other_work_is_due = self._queue(events)
            if self._after_turn is not None:
                self._after_turn(applied)
            if with_timers := self.cluster.versions.timestamps.with_timers:
                for id_ in applied:  # the fast path brings no event, but it may have set a timer
                    if (timed := with_timers.get(id_)) is not None:
                        timed.guard(self.cluster.versions.notice, timed)
            if len(unhandled) == 1 and not other_work_is_due:
                self._answer_lone_read()
        else:
            engine.note_turn()
        if unhandled:
            self._handle_in_turn(until, has_applied=bool(applied))
        if self.groups.queued and not (unhandled or self._ended):
            try:
                # The commands get their own time. Else the events of other groups could starve them.
                run = self.groups.run_queue.run
                if self._in_burst(run, until - now) if len(self.groups.queued) > 1 else run(until - now):
                    self._end_turn_early()
            except BaseException as error:
                self._end_turn_early()
                self.first.guard.report(error, "the run queue")
        if now >= self._check_at and not self.first.closed:
            self._check_at = now + CHECK_EVERY_NS
            self.first.guard(self._scheduler.start_if_due)
            if self.survey.capacity.has_states and not self.first.applier.applying:
                self.first.guard(self._limits.check, self.first)  # a bulk import can fill a small volume within seconds
        return len(applied)

    def _handle_in_turn(self, until: int, *, has_applied: bool) -> None:
        if has_applied and self.engine.now() >= until:
            self._end_turn_early()
        elif len(self._unhandled) > 1:
            self._in_burst(self._handle_events, until)
        else:
            self._handle_events(until)

    @property
    def behind(self) -> bool:
        """Whether the last turn has run out of time. The descriptor of the engine is then readable."""
        return self._unhandled.paused_at is not None

    def _end_turn_early(self) -> None:
        """Ends a turn that has run out of time. The next call of ``drain`` handles the remaining events."""
        self._unhandled.pause(self.engine.now())
        self.engine.group(0).poke()

    def _in_burst[T](self, work: Callable[[int], T], limit: int) -> T:
        """Does work for several groups. Their messages then share packets, and their records share log writes."""
        self.engine.gather(True)
        try:
            return work(limit)
        finally:
            self.engine.gather(False)

    def _queue(self, events: dict[int, list[EngineEvent]]) -> bool:
        """Queues the events for their groups. Returns whether other work is due as well."""
        poked, due = self.engine.poked, self.cluster.versions.starting
        while poked:
            events.setdefault(poked.pop(), [])
            due = True
        # Handle the first group first, because it may create the others. A starting node always polls it, to track its catch-up.
        if 0 in events or self.cluster.versions.starting:
            self._unhandled.append((0, events.pop(0, [])))
        self._unhandled += events.items()
        return due

    def _answer_lone_read(self) -> None:
        """Skips the general handling of events if the only queued event is a read index that its group has reached."""
        id_, events = self._unhandled[0]
        if events and len(events) == 1 and type(event := events[0]) is ReadAnswer and not self._ended:
            group = self.groups.running.get(id_)
            if group is not None and group.is_up_to(event.index):
                self._unhandled.clear()
                self._active[id_] = None
                group.answer_reads(event)

    def _handle_events(self, until: int) -> None:
        """Hands the queued events to their groups, up to the time ``until``. Then runs the callbacks and tasks that are due."""
        engine, running, first = self.engine, self.groups.running, self.first
        self.groups.claim_thread()
        while self._unhandled and not self._ended:
            # Take one group at a time. If an exception such as Ctrl-C ends this method, the next call handles the rest.
            id_, events = self._unhandled.popleft()
            if events is not None:
                self._active[id_] = None
                if len(events) > EVENTS_AT_ONCE and len(running) > 1:
                    self._unhandled.appendleft((id_, events[EVENTS_AT_ONCE:]))
                    events = events[:EVENTS_AT_ONCE]
            if (group := running.get(id_)) is not None:  # else it was dropped, or could not be made
                notice = self.cluster.versions.notice if id_ else self.cluster.notice
                if group.handle(() if events is None else events, notice, until):
                    # New events stay with the engine, which limits their memory.
                    self._unhandled.appendleft((id_, REST))
                if self._after_turn is not None:
                    self._after_turn((id_,))
                if events is None and group.checkpoints.running_or_postponed:
                    group.guard(group.checkpoints.start_if_due)
            if self._unhandled:
                engine.report_alive()
                if engine.now() >= until:
                    self._end_turn_early()
                    break
        first.guard(self._platform.background.deliver)
        first.guard(self._scheduler.start_waiting)

    @property
    def salt(self) -> bytes:
        """See ``Platform.salt``."""
        return self._platform.salt

    @property
    def slow(self) -> SlowCalls:
        """The slow calls of this node. All groups share them."""
        return self.groups.first.proposals.slow

    @cached_property
    def purger(self) -> Purger:
        return Purger(self._platform, self.groups, self.cluster.versions, self.tasks, self.archiver)

    def do_regular_work(self) -> None:
        """Does the regular work. Even a group without events may have calls to time out, for example if the disk hangs."""
        self.hangs.note_progress()
        self.slow.end_quiet(self.first.peers.stretch(0))
        # This loop over all groups takes about 2 ms for 10,000 idle groups.
        late: list[tuple[int, None]] = [
            (id_, None)
            for id_, group in self.groups.running.items()
            if group.waits() or (group.checkpoints.running_or_postponed and id_ not in self._scheduler.waiting)
        ]
        checks_are_queued = any([events is None for _, events in self._unhandled])
        if not checks_are_queued:
            self._unhandled += late or [(0, None)]  # if no group waits, check the first group
        if not self.behind:
            self._handle_events(self.engine.now() + TURN_NS)
        if self.groups.queued:
            self.engine.group(0).poke()  # only `drain` runs commands
        if not self.first.closed:
            for group in [group for group in self.groups.running.values() if group.publisher.feeds]:
                group.guard(group.publisher.check)
            changed = self._active | self._written
            self.cluster.versions.timestamps.check_clocks(changed)
            # Other programs can fill the volume of an idle node.
            self._maintenance.add(self._limits.check, [0], urgent=True)
            self._maintenance.add(self._limits.check, filter(None, changed))
            self.reports.check(changed)
            self._comparisons.continue_with(changed)
            if self.archiver is not None:
                self.first.guard(self.archiver.step, changed)
            self.survey.sample_log_writes()
            self.survey.check_other_clusters()
            self.survey.check_pauses(changed)
            self.first.guard(self.survey.capacity.report)
            self._scheduler.start_timed(changed)
            self.first.guard(self._scheduler.start_if_due)  # the log may be long although no values arrive
            self.first.guard(self._log_budget.check)
            self.first.applier.when_idle(self._tend_groups)  # the table of groups is a state machine of the first group
            self._maintenance.tick()

    def _tend_groups(self) -> None:
        """Adapts the members of the named groups. Then places the leaders of all groups."""
        self._written = self.groups.take_changed()  # these groups get their maintenance in the next second
        active = self._active | self._written
        self._active = {}
        active.pop(0, None)
        self.cluster.tend_members(active)
        if (order := self.first.agreed.purge) and not self.cluster.versions.starting and not self.first.state.outside:
            self.purger.follow(order)
        self.balancer.tick(bool(active))
        self._maintenance.add(self.balancer.balance, [0])

    # -- any thread

    def status(self, group: GroupRuntime) -> NodeStatus:
        """Returns the present state and the counters of a group and of this node."""
        try:
            s = group.engine.status()
            grow, change = self.survey.capacity.of(group)
        except NodeClosed:
            raise group.state.gone() from None  # the group was dropped
        members, checkpoints, agreed = group.members.now, group.checkpoints, group.agreed
        own, events = members.get(group.node_id), group.applier.machines.system.events
        return NodeStatus(
            node_id=s.node_id, role=s.role, leader_id=s.leader_id, leadership=s.leadership[1],
            lease=lease_seconds(s.lease_ns), lease_shared=s.lease_ns > LEASE_SHARED,
            bootstrapped=s.bootstrapped, chosen=s.chosen or group.recovery.chosen_at_start,
            members_version=members.version,
            member_role=own.role if own is not None and group.state.outside is None else "none",
            applied=group.applied + 1, commits=s.commits, checksum=group.applier.chain or 0,
            log_writes=s.log_writes, log_bytes=s.log_bytes,
            log_records=s.log_records, log_seconds=s.log_ns / 1e9,
            log_mode=s.log_mode, first_instance=s.first_instance, log_segments=s.log_segments,
            disk_full=s.disk_full, groups=len(self.groups.table.rows),
            checkpoint=checkpoints.newest, checkpoint_error=checkpoints.failures.last,
            installed=checkpoints.installed, votes=s.votes, compared=group.divergence.compared,
            scrubbed_bytes=self._scrub.scrubbed_bytes, scrub_corruptions=self._scrub.corruptions,
            elections=s.elections, rounds=s.rounds, proposed_values=s.proposed_values,
            frames_sent=s.frames_sent, frames_received=s.frames_received, bytes_sent=s.bytes_sent,
            bytes_received=s.bytes_received, frames_refused=s.frames_refused, pending=s.pending_chunks,
            reads=group.reads.answered, read_rounds=s.read_rounds,
            peers=s.peers, state_machine_error=error_repr(group.error) if group.error is not None else None,
            alarms=group.alarms.counts, version=agreed.in_force, format=self.first.agreed.format,
            kind_versions={} if group.id else self.cluster.versions.of_kinds(),
            held_back_by=tuple(self.cluster.versions.held_back([group.kind] if group.id else self.cluster.versions.known)),
            time=agreed.times.time / 1e9, steady_time=agreed.times.steady / 1e9,
            keys=len(agreed.keys), key_lifetime=agreed.keys.lifetime / 1e9, key_limit=agreed.keys.limit,
            event_bytes=events.size, event_limit=events.limit, quota=agreed.context.quota,
            stored_bytes=checkpoints.stored_bytes(), growable_bytes=grow, rewritable_bytes=change,
            subscribers=len(group.publisher.feeds), epoch=agreed.epoch, hangs=group.state.hangs,
            certificate_expires=0 if group.id else self.survey.certificates.expires,
            archive_lag=self.survey.archive_lag(), paused=agreed.context.paused, comparison_lag=self._comparisons.lag,
            local_reads=self.survey.local_reads.copy(),
        )  # fmt: skip

    # -- the end: `settle`, `refuse_calls`, `note_shutdown_checksums`, `stop`, then the owner stops the engine, then `close`

    def settle(self) -> bool:
        """Refuses new proposals. Call this on the applying thread, between calls of ``drain``, until it returns True."""
        if self.first.closed:
            return True
        settled = self._closing.settle(self.first, self.groups.running.values(), self.cluster.versions.timestamps)
        return settled and (self.archiver is None or self.archiver.flushed())

    def refuse_calls(self) -> None:
        """Makes all groups refuse new calls, and hands over the typed ones. May be called on any thread."""
        for group in self.groups.snapshot().values():
            group.state.close()
            group.leader_work.step_down()  # the calls of other nodes must not wait until `stop` has ended

    def note_shutdown_checksums(self) -> None:
        """Call this on the applying thread, after the last ``drain``. ``stop`` then stores the newest checksums."""
        if not self._ended:
            self._shutdown_checksums.take_final_checksums(
                self.groups.snapshot(), self.groups.table.was_dropped, self.engine.now
            )

    def leave_behind(self, seconds: float) -> None:
        """Call this before ``stop`` if the applying thread has not ended within ``seconds``."""
        groups = self.groups.snapshot().values()
        stuck = (group for group in groups if group.applier.applying and group.applier.thread is None)
        self._ended = True
        for group in groups:
            if group.applier.marked is not None:
                group.applier.marked.leave_open()
        next(stuck, self.first).leave_behind(seconds)

    def stop(self, seconds: float = 30.0) -> None:
        """Ends all background work, and waits until it has ended. May be called on any thread after ``refuse_calls``.

        Waits up to ``seconds`` for the state machines that run on their own threads.
        """
        self.first.checkpoints.store.files.hurry()  # hurry, because a leader hands over only after this method returns
        groups = self.groups.snapshot().values()
        for group in groups:
            group.stop()
        ended = self._platform.background.watch(LONG_CLOSE_SECONDS, partial(self._report_wait, seconds))
        self._platform.workers.close(seconds)
        ended()
        for group in groups:
            if group.applier.thread is not None:
                group.leave_behind(seconds)
            if group.checkpoints.pinned:
                group.alarms.log(logging.ERROR, LEFT_BEHIND, PINNING, seconds)
        self._platform.background.close()
        self._shutdown_checksums.write()

    def _report_wait(self, seconds: float) -> None:
        awaited = [
            (group, PINNING if group.checkpoints.pinned else "a method of the state machine")
            for group in self.groups.snapshot().values()
            if group.checkpoints.pinned or group.applier.thread is not None
        ]
        for group, what in awaited or [(self.first, "a state machine of a group that has left this node")]:
            group.alarms.log(logging.WARNING, "the close of the node waits up to %.0f s for %s", seconds, what)

    def close_files(self) -> None:
        """Closes the stored states of several groups at once, because each mostly waits for the disk.

        May be called on any thread between ``stop`` and ``close``. ``close`` closes any remaining files.
        """
        stored = [group.applier.marked for group in self.groups.snapshot().values() if not group.checkpoints.pinned]
        self._platform.workers.run_all([marked.close for marked in stored if marked is not None], math.inf)

    def close(self) -> None:
        """Ends all groups and all waiting calls."""
        self._ended = True
        for group in self.groups.snapshot().values():
            group.close()
        self.tasks.close(node_closed)
        self.hangs.slots.close()  # a call that still hangs counts as a death
        if isinstance(self._platform.call_slots, mmap):
            self._platform.call_slots.close()

    def abandon(self) -> None:
        """Ends a simulated node whose process was killed. Waiting calls get no answer."""
        self._ended = True
        self._platform.background.close()
        self.tasks.abandon()
        for group in self.groups.running.values():
            group.state.close()
            group.stop()
            group.tasks.abandon()
            group.maintenance.abandon()
