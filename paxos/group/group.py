"""The layer between the engine and the state machines. It applies chosen values and completes proposals.

One call to the engine returns all events since the previous call. So each single value causes little work: the user's
``apply``, and the completion of the proposal.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from paxos.alarm import Alarms, ends_process
from paxos.engine._node_base import NodeBase
from paxos.errors import (
    ConfigError,
    Diverged,
    NodeClosed,
    OutcomeUnknown,
    PaxosError,
    StateMachineFailed,
    UnknownVersion,
)
from paxos.group.divergence import Divergence
from paxos.group.events import UNKNOWN, Event, Settled
from paxos.group.group_status import in_group, status_of
from paxos.group.large_values import LargeValues
from paxos.group.proposing import LATE, Proposing
from paxos.group.reads import Reads
from paxos.group.skip_vote import Skipping
from paxos.machine.inspection import UNVERSIONED
from paxos.machine.statemachine import StateMachine, StateMachineFactory, make_machines, validates
from paxos.members.mastership import Master, Mastership
from paxos.members.members_copy import keep_copy
from paxos.members.membership_changes import MembershipChanges
from paxos.status import NodeStatus
from paxos.system.agreed import FIRST
from paxos.system.answers import Runs
from paxos.system.group_table import GroupTable
from paxos.system.machines import Machines
from paxos.system.records import SKIPS
from paxos.system.skip_list import SkipList, ValueId, advice
from paxos.tasks.completion import Completion, complete, complete_with
from paxos.tasks.peers import Peers
from paxos.tasks.runner import Tasks

if TYPE_CHECKING:
    from paxos.checkpoints.manager import CheckpointManager
    from paxos.checkpoints.manifest import Manifest
    from paxos.checkpoints.scrub import Scrub
    from paxos.engine._node_base import _Event
    from paxos.tasks.background import Background

__all__ = ["Group"]

logger = logging.getLogger("paxos")

DRAIN_VALUES = 2048  # maximum number of values to apply before the event loop can run other tasks
CHOSEN: Final = Event.CHOSEN  # a name of this module is found faster


class _Ahead(ConfigError):
    """The state machine has applied instances that were never chosen. Its state may be the last copy of some values."""


class Group(Proposing):
    """The Python side of one group: its state machines, proposals and reads.

    The first group of a node has the ``table`` of all other groups.

    The ``submit`` methods and ``checkpoint`` may be called on any thread. ``drain`` must always be called on the same
    thread, the applying thread.
    """

    # A node may have thousands of groups. With slots, the attributes of a group share few cache lines.
    __slots__ = (
        "__weakref__",
        "_applier",
        "_background",
        "_claimed",
        "_divergence",
        "_events",
        "_last",
        "_late_at",
        "_scrub",
        "_unready",
        "_wanted",
        "alarms",
        "hollow",
        "kind",
        "manager",
        "master_id",
        "mastership",
        "peers",
        "reads",
        "restored",
        "settled",
        "skipping",
        "stamped",
        "strict",
        "table",
        "tasks",
        "thread",
        "timer",
    )  # fmt: skip

    def __init__(
        self,
        engine: NodeBase,
        factory: StateMachineFactory,
        alarms: Alarms,
        *,
        max_value: int,
        batch_bytes: int,
        batch_values: int,
        addresses: Mapping[int, str] | None = None,
        table: GroupTable | None = None,
    ) -> None:
        self._machines = make_machines(factory)
        self._last = {id_: machine.last_applied() for id_, machine in self._machines.items()}
        self.machine = next(iter(self._machines))
        if self._machines[self.machine].commands_of is None:
            self.submit_one = engine.submit_one
        self.gather = engine.gather
        self._validating = {id_ for id_, machine in self._machines.items() if validates(machine)}
        # The highest instance that a state machine claims to have applied before this process started.
        self._claimed = max(self._last.values())
        self._applier = Machines(self._machines, self._last, SkipList(engine.files()), table=table)
        self.table = table
        self.agreed = self._applier.agreed
        self.kind = FIRST
        self.stamped = False, 0, False  # the newest arguments of `stamp`
        self.timer: int | None = None  # time when Stamps looks at this group again
        self.retrying = {}
        self.peers = Peers(engine)
        self._engine = engine
        self.alarms = alarms
        self.max_value = max_value
        self._batch_bytes = batch_bytes
        self._batch_values = batch_values
        # A thread holds the lock from the submission of a proposal until the proposal is in `waiting`. So the applying
        # thread always finds the proposal there.
        self.lock = threading.Lock()
        self._late_at = 0  # time of the next search for proposals that are late
        self.thread: threading.Thread | None = None  # the thread that `apply` runs on, if it is not this one
        self.reads = Reads(engine, self._machines, lambda: self.applied + 1, partial(self.refusal, do="read"))
        self.reads.explained = partial(in_group, self)
        self._events: deque[_Event] = deque()  # events that the engine has delivered, but that are not handled yet
        self.applied = min(self._last.values())
        self.error: BaseException | None = None
        self.closed = False
        #: Returns the error for calls after the group was closed.
        self.gone: Callable[[], PaxosError] = lambda: NodeClosed("the node has been closed")
        self.hollow = False  # True while the log lacks the next instance that the state machines need
        self.name = ""  # the name of the group; the first group has none
        self.strict = False  # True in simulations: unexpected exceptions are raised, and not only reported
        self.master_id = 0
        self.settled = False
        self.mastership = Mastership(alarms)
        status = engine.status()
        self.node_id = status["node_id"]
        self._start, self._numbers = f"{status['incarnation']} {status['restart_count']}", itertools.count()
        self.large = LargeValues(self, engine, self._start)
        self.changes = MembershipChanges(engine, self.peers, alarms, self.mastership, addresses or {}, self.reads.end)
        self.skipping = Skipping(self, engine, self.peers, self._applier)
        # `start` sets these five.
        self.tasks: Tasks
        self.manager: CheckpointManager
        self._background: Background
        self._scrub: Scrub | None
        self._divergence: Divergence
        self._unready: list[Completion] = []  # callers that wait for a master
        self._wanted: list[Completion] = []  # callers that wait for a checkpoint
        #: Called with the last instance in a checkpoint after the state machines were restored from it.
        self.restored: Callable[[int], object] | None = None

    # -- checkpoints

    @property
    def machines(self) -> dict[int, StateMachine]:
        """The state machines by id, including those of the library."""
        return self._applier.machines

    def state_machine(self, id_: int) -> StateMachine | None:
        """Returns one of the user's state machines. May be called on any thread."""
        return self._machines.get(id_)

    def start(
        self,
        manager: CheckpointManager,
        scrub: Scrub | None,
        divergence: Divergence,
        tasks: Tasks,
        start: Callable[[int], int],
    ) -> None:
        """Restores a checkpoint if the log no longer holds all needed instances. Then starts the engine.

        ``start(applied)`` must start the engine, and return the chain checksum after instance ``applied``. It returns 0
        if this checksum is not known.
        """
        self.tasks, background = tasks, tasks.background
        self.manager, self._scrub, self._divergence, self._background = manager, scrub, divergence, background
        self._applier.results = divergence.results
        if len(self._machines) == 1 and divergence.results is None:
            self.apply_batch = self._machines[self.machine].apply_batch
        self.later = background.later
        self.reads.later = self.changes.later = self.skipping.later = self.large.later = background.later
        self.changes.begin()
        if self.table is not None:
            tasks.start(keep_copy(self._engine, self.changes, tasks))
        manager.applied = lambda: (self.applied, self.checksum if self.chained else None)
        manager.last = lambda: {id_: max(instance, self.applied) for id_, instance in self._last.items()}
        manager.stopped = lambda: self.error is not None
        manager.differs = lambda: isinstance(self.error, Diverged | _Ahead)
        manager.restored = self._restored
        manager.failed = lambda error: self._fail(self.applied + 1, error)
        status = self._engine.status()
        if status["quarantined"] is not None and self.table is not None:
            self.alarms.sound(
                "log-set-aside",
                "%s. The log was moved to %s; nothing was deleted. This node fetches its data from the other nodes. "
                "It votes again after the other nodes have accepted it as a new incarnation and it has caught up",
                status["damage"], status["quarantined"], path=status["quarantined"],
            )  # fmt: skip
        skips = self._applier.skips
        skips.begin(self._last)
        manager.spoilt = skips.contains_skipped
        formed, _, first_kept, chosen = self._engine.found()
        manifest = manager.open(self._last)
        if manifest is not None:
            self._restored(manifest)
        if self.applied + 1 < first_kept:
            for instance, chain, runs in manager.unapplied.values(self.applied + 1):
                if self.error is None:
                    Group._apply(self, instance, chain, runs, ())
        if self.applied + 1 < first_kept:
            self._engine.resign(False)  # this node must not lead until it has a checkpoint from another node
            self.hollow = True
        if self.table is not None:
            self.versions.begin(formed)
        elif self.agreed.timed or self.agreed.known != UNVERSIONED:
            self.stamp(False, 0, True)  # until Versions.add
        checksum = start(self.applied)
        if checksum:
            self.checksum, self.chained = checksum, True
        if manifest is not None and formed and manifest.instance > chosen:
            # An earlier process of this node has installed this checkpoint, but ended before the log recorded the
            # installation.
            self._engine.install(manifest.instance, manifest.chain, manifest.membership)

    def _restored(self, manifest: Manifest) -> None:
        """Call this after the state machines have restored a checkpoint. Updates the last applied instance."""
        last = manifest.instance - 1
        self._last.update({id_: max(instance, last) for id_, instance in self._last.items()})
        self.short_way = False
        if min(self._last.values()) == last:
            self.applied, self.checksum, self.chained = last, manifest.chain, True
        if self.hollow:
            self.hollow = False
            self._engine.resign(True)
        if self.restored is not None:
            self.restored(last)

    # -- stamps

    def stamp(self, timed: bool, version: int, wait: bool) -> None:
        """Says what this node adds to new batches while it leads; see ``NodeBase.stamps``."""
        if (timed, version, wait) != self.stamped:
            self.stamped = timed, version, wait
            self._engine.stamps(timed, version, wait)

    def _tell_news(self) -> None:
        if self.agreed.news and not self.applying:
            self.agreed.clear_news()
            self._guarded(self.versions.look, self)

    # -- events of the engine

    def drain(self) -> None:
        """Takes events from the engine and handles them. If more are left, the engine's descriptor stays readable."""
        try:
            self.handle(self._engine.drain(DRAIN_VALUES))
        except MemoryError as error:
            self.out_of_memory(error)

    def drain_short(self) -> None:
        """Does the same as ``drain`` while the short way is open. Usually no other Python code of this class runs."""
        engine, before = self._engine, self.applied
        parts: dict[int, list[_Event]] = {}
        try:
            engine.drain_groups(DRAIN_VALUES, parts, {0: self}, {})
        except MemoryError as error:
            self.out_of_memory(error)
            return
        except BaseException:
            self.short_way = False
            self._events += parts.get(0, ())
            engine.poke()  # so that a later call handles these events
            raise
        if self.closed and not self.short_way:
            return  # `close` may have left this thread behind in `apply`
        if (
            parts
            or engine.poked
            or self.applied == before
            or not self.short_way
            or engine.now() >= self.manager.look_at
        ):
            engine.poked.discard(0)
            self.handle(parts.get(0, ()))

    def out_of_memory(self, error: MemoryError) -> None:
        """Call this after events may have been lost. The group must not apply later ones."""
        if self.error is None:
            self._fail(self.applied + 1, error)

    def handle(self, new: Sequence[_Event]) -> None:
        """Handles events of this group: applies values, and completes proposals and reads."""
        self.short_way = False  # until all these events are handled
        try:
            for event in new:
                if event[0] == CHOSEN and (runs := event[4]) and (len(runs) > 1 or runs[0][0] == SKIPS):
                    self._guarded(self.skipping.learn, event[2], runs)
            more = False
            if len(new) == 1 and new[0][0] == CHOSEN and not self._events:  # the usual case in a node with many groups
                if self.error is None:
                    self._apply(*new[0][2:])
                else:
                    self.manager.unapplied.take(*new[0][2:5])
            else:
                self._events += new
                more = self._handle_events()
            if more or not new or self.table is not None or self.reads.ready():
                self._go_on()
            if self.agreed.news:
                self._tell_news()
            self._open_short_way()
        except MemoryError as error:
            self.out_of_memory(error)
        except BaseException:
            self._engine.poke()  # so that a later call handles the remaining events
            raise

    def _open_short_way(self) -> None:
        """Lets proposals and chosen values avoid this class, if nothing else has to happen with them; see Receiver."""
        usual = self.error is None and self.changes.outside is None and not self.closed
        long = not usual or self.machine in self._validating
        self.proposes = -1 if long else min(self.max_value, self.large.above)
        if usual and self.apply_batch is not None and self.agreed.plain:
            self.since = max(self._last.values())
            self.short_way = not (self._events or self._applier.skips.instances or self.reads.ready())
            if self.table is not None and (self.versions.starting or self.changes.members.pending):
                self.short_way = False  # `_go_on` waits for a certain instance

    def raised(self, instance: int, values: list[bytes], place: int | None, error: BaseException) -> None:
        if place is not None:
            self._applier.blame(instance, place, values[place])
        self._fail(instance, error, self._applier.failed)
        if ends_process(error):
            raise error

    def _handle_events(self) -> bool:
        """Returns whether an event may have changed more than the state machines."""
        events = self._events
        more = False
        while events and not self.applying:  # `apply` may still run on its own thread
            # Take one event at a time. If an exception such as Ctrl-C ends this method, later events must not be lost.
            event = events.popleft()
            if event[0] == CHOSEN:
                if self.error is None:
                    self._apply(*event[2:])
                else:
                    self.manager.unapplied.take(*event[2:5])
                continue
            if event[0] == Event.SETTLED:
                self._settle(event[2], event[3])
                continue
            more = True
            if event[0] == Event.MASTER:
                self._on_master(event[2], event[4])
            elif event[0] == Event.LOG:
                if event[3] is not None:
                    self.alarms.sound(event[3], "%s", event[2], level=event[1])
                    if event[3] == "old-copy":
                        self._divergence.old_copy(event[2])
                else:
                    logger.log(event[1], "%s", event[2])
            elif event[0] == Event.FORMED:
                logger.info("the cluster is formed")
                self.changes.changed()
                self.reads.again()
                self._guarded(self.manager.formed)
            elif event[0] == Event.AHEAD:
                self._ahead(event[2])
            elif event[0] == Event.BEHIND:
                if self.error is None:
                    self._guarded(self.manager.behind)
            elif event[0] == Event.CARRY:
                self._tell_news()  # an answer must not report instances whose stamps the engine does not know
                self._guarded(self.peers.receive, event[2], event[3])
            elif event[0] == Event.MEMBERSHIP:
                self.changes.changed()
            elif event[0] == Event.DIVERGED:
                self.alarms.sound(
                    "values-differ",
                    "values differ between nodes: the chain checksum at instance %d is not that of node %d",
                    event[2], event[3], instance=event[2],
                )  # fmt: skip
                self._divergence.compare()
            elif event[0] == Event.MASTERSHIP:
                self.mastership.chosen(Master(event[2], event[3]), event[4])
            elif event[0] == Event.READ_INDEX:
                if event[2] <= self._claimed:
                    self._ahead(event[2])  # this new read index proves that the claimed instance was not chosen
                self.reads.readable(event[2], event[3])
            elif event[0] == Event.CHAIN:
                self._divergence.known(event[2], event[3])
        return more

    def _go_on(self) -> None:
        """Does all work that does not belong to a single event."""
        self._tell_news()
        self._guarded(self.changes.turn)
        if self.table is not None and self.versions.starting:
            self._guarded(self.versions.turn)
        self._guarded(self.skipping.turn)
        self.reads.answer()
        self._guarded(self._background.deliver)
        self.reads.answer()  # answer again: `deliver` may have restored a checkpoint that reads need
        while self._unready and (self.settled or self.error is not None):
            complete(self._unready.pop(0), None)
        if self._wanted:
            self._guarded(self._make_wanted)
        if self.table is not None:  # for other groups, `Groups` decides when
            self._guarded(self.manager.look)
        now = self._engine.now()
        if now >= self._late_at:
            self._late_at = now + LATE
            self._end_late(now)

    def leads(self) -> bool:
        """Returns whether this node is the master of the group, as far as it knows."""
        return self.mastership.now is not None and self.mastership.now.node_id == self.node_id

    def give_to(self, node_id: int, any_priority: bool = False) -> None:
        """Hands the mastership over to another node, if that node can take over now, and has no lower priority."""
        self._engine.transfer(node_id, any_priority)

    def change_members(self, table: bytes) -> None:
        """Proposes a new table of members. If it is not chosen, nothing changes."""
        self._engine.change(table)

    def compare(self) -> bool:
        """Compares the newest values with those of other nodes. Returns False if nothing is new."""
        return self._divergence.catch_up(self.applied + 1)

    def waits(self) -> bool:
        """Returns whether calls wait, so that time limits must be watched although there are no events."""
        return bool(self.waiting or self._unready or self._wanted)

    def _guarded(self, call: Callable[..., object], *arguments: object) -> None:
        """Calls a function. Reports its exceptions as alarms, so that the applying thread continues."""
        try:
            call(*arguments)
        except BaseException as error:
            if self.strict or ends_process(error):
                raise
            self.alarms.sound("bug", "a bug, please report it: %s raised %r", call.__name__, error, error=error)

    def report(self, error: BaseException) -> None:
        """Reports an unexpected exception of a task."""
        if self.strict:
            raise error
        self.alarms.sound("bug", "a bug, please report it: a task raised %r", error, error=error)

    def _apply(self, instance: int, chain: int, runs: Runs, settled: Settled) -> None:
        if instance <= self.applied:
            # The state machines have restored a checkpoint that contains this instance. So this node never learns the
            # results of the proposals in this instance.
            for seq, *_ in settled:
                self._settle(seq, UNKNOWN)
            return
        self.applying = True
        try:
            if instance != self.applied + 1:
                raise RuntimeError(f"instance {instance} was delivered after instance {self.applied}")
            results = self.timed(self._applier.apply, instance, runs)
        except BaseException as error:
            # Ctrl-C counts as a failure, too, because only a part of the instance may have been applied.
            self._fail(instance, error, self._applier.failed)
            if ends_process(error):
                raise
            return
        finally:
            self.applying = False
        self._applied(instance, chain, results, settled)

    def _applied(self, instance: int, chain: int, results: Sequence[Sequence[object]], settled: Settled) -> None:
        self.applied = instance
        self.checksum, self.chained = chain, True
        if not settled:
            return
        if instance <= self._claimed:
            # This instance contains a proposal of this process. So a state machine that claims to have applied it
            # before the process started is wrong.
            self._ahead(instance)
        self.answer_all(results, settled)

    def _fail(self, instance: int, error: BaseException, value: ValueId | None = None) -> None:
        """Call this after a state machine has failed. ``value`` is the value that it could not apply, if it is known.

        The node applies no more values, and gives up the mastership. It still votes (rule 17).
        """
        if isinstance(error, UnknownVersion):
            self.alarms.sound("unknown-version", "%s. Until then it applies nothing", error, instance=instance)
            self.halt(error, str(error))
            return
        which, way_out = advice(value)
        self.alarms.sound(
            "apply-failed",
            "the state machine raised at instance %d%s. This node stops applying and gives up the mastership, but "
            "still votes. Correct the state machine (or after a MemoryError, give the node more memory), and restart the "
            "node: it continues with instance %d%s",
            instance, which, self.applied + 1, way_out, instance=instance, place=value.place if value else None,
            checksum=value.checksum if value else None, error=error,
        )  # fmt: skip
        self.halt(error, f"the state machine of this node raised at instance {instance}: {error!r}")
        if value is not None and self._applier.skips.undecided(value.instance) is not None:
            self._engine.resign(True)  # if all nodes have failed, one of them must lead to decide about this value

    def diverged(self, instance: int, error: Diverged) -> None:
        """Call this if the values or results of this node differ from those of the majority (rule 19).

        The node applies no more values, and offers no more checkpoints to other nodes.
        """
        self.alarms.sound("diverged", "%s", error, instance=instance)
        if self.error is None:
            self.halt(
                error, f"this node differs from other nodes at instance {instance} and has stopped applying: {error}"
            )
        self.manager.withdraw()

    def halt(self, error: BaseException, text: str) -> None:
        """Stops applying values, and gives up the mastership. Ends all waiting proposals and reads with an error."""
        self.short_way, self.proposes = False, -1
        with self.lock:  # new proposals are refused from now on; _settle_all ends the earlier proposals
            self.error = error
        self._engine.resign(False)

        def failed() -> PaxosError:
            outcome = in_group(self, StateMachineFailed(text))
            outcome.__cause__ = error
            return outcome

        self._settle_all(failed)
        self.reads.end()

    def _on_master(self, master_id: int, settled: bool) -> None:
        if master_id != self.master_id:
            where = f"group {self.name!r}: " if self.name else ""
            logger.info("%smaster is node %d", where, master_id) if master_id else logger.info(
                "%sno master is known", where
            )
        self.master_id = master_id
        self.settled = settled
        self.mastership.heard(master_id if settled else 0)
        if settled:
            status = self._engine.status()
            # A node that has taken over as master knows all instances that were chosen before it took over. So if this
            # node is the master, its watermark can prove the claims of the state machine wrong. The watermark of
            # another master proves nothing, because that master may have been replaced in the meantime.
            if master_id == status["node_id"] and max(self.applied, self._claimed) >= status["heard_chosen"]:
                self._ahead(status["heard_chosen"])

    def _ahead(self, chosen: int) -> None:
        """Stops applying values, because the state machine has applied instances that were never chosen (rule 16)."""
        if self.error is None:
            self._fail(
                self.applied,
                _Ahead(
                    f"the state machine has applied instance {max(self.applied, self._claimed)}, but the cluster is "
                    f"only at instance {chosen}: the state belongs to another cluster, or the cluster has lost its log"
                ),
            )

    def ready(self, completion: Completion) -> None:
        """``completion`` gets its result when this node knows a master that has taken over, or when its state machine
        has failed. May be called on any thread."""
        self._call(completion, self._unready)

    def checkpoint(self, completion: Completion) -> None:
        """Makes a checkpoint. ``completion`` receives the number of instances that the checkpoint holds. May be called
        on any thread."""
        self._call(completion, self._wanted)

    def _call(self, completion: Completion, calls: list[Completion]) -> None:
        """Adds a call to ``calls``, which the applying thread handles."""
        self.status()  # raises an error in a forked child process, because the node does not run there
        calls.append(completion)
        self._engine.poke()
        if self.closed:  # `close` may have ended all calls before this one was added
            complete_with(completion, self.gone())

    def _make_wanted(self) -> None:
        while self._wanted:
            completion = self._wanted.pop(0)

            def done(
                manifest: Manifest | None, error: BaseException | None, completion: Completion = completion
            ) -> None:
                if manifest is not None:
                    complete(completion, manifest.instance)
                elif error is not None:
                    complete_with(completion, error)

            self.manager.make(done)

    def leave_behind(self, seconds: float) -> None:
        """Call this before ``stop`` if the applying thread has not ended within ``seconds``."""
        self._events.clear()
        self.short_way = False
        what = f"apply() of instance {self.applied + 1}" if self.applying else "a call of a function of this program"
        logger.error(
            "the node closes, but %s has not returned within %g s. It still runs in its thread: do not use this state "
            "machine again", what, seconds,
        )  # fmt: skip

    def stop(self) -> None:
        """Ends all background work, and waits until it has ended. A second call does nothing."""
        if self._scrub is not None:
            self._scrub.close()
        self._divergence.close()
        self.manager.close()
        self.peers.close()
        self.tasks.close(self.gone)
        self._background.close()

    def close(self) -> None:
        """Stops the group, and ends all waiting calls with an error. The caller must stop the engine first."""
        self.closed = True
        self.short_way, self.proposes = False, -1
        self.stop()
        self.manager.abandon()
        self.mastership.end()
        self.changes.close()
        self.skipping.close()
        for calls in (self._unready, self._wanted):
            while calls:
                complete_with(calls.pop(0), self.gone())
        self._settle_all(lambda: OutcomeUnknown("the node was closed while the proposal was under way"))
        for call in list(self.retrying):
            call.end(self.gone())
        self.retrying.clear()
        self.reads.close(self.gone)

    def status(self) -> NodeStatus:
        """Returns the present state and the counters of this group and its node."""
        return status_of(self)
