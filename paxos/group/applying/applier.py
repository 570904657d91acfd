"""The apply loop of a group: applies the chosen instances in order, and answers the callers whose proposals they contain.

``applied`` is what Raft calls the applied index. The native engine delivers the chosen instances on one of two paths:

- The *fast path*: the compiled base class ``Receiver`` calls the only state machine itself. Only simple instances can take it.
- The *general path*: ``GroupRuntime`` gets an event and calls :meth:`Applier.apply`, which uses
  :mod:`paxos.group.system.machines`.

``intake`` says what happens to a delivered instance:

    GENERAL <-- close_fast_path / open_fast_path --> FAST
       | suspend: a restore, a repair or a hang begins (also from FAST)
       v
    SUSPENDED    Delivered instances are dropped. group_recovery.py brings the state up to the log.
       | continue_from: the engine delivers again from an earlier instance
       v
    REWINDING    Later instances that were already queued are dropped. When the next one is applied: GENERAL.

**Invariant** (rule 16). Only the instance ``applied + 1`` is ever applied. A dropped instance comes again, or a checkpoint
replaces it. With each instance, the engine passes ``settled``: the proposals of this process in it. It does so only in the first
delivery, so the applier saves them when it drops an instance. ``chain`` is the *chain checksum* of all values so far.

If a state machine raises an exception, the group stops applying but still votes (rule 17); see
:mod:`paxos.group.life_cycle.failure_handler`. A corrupt state on disk is rebuilt instead (rule 58). Such a state has *marks*,
which record its applied position; see :mod:`paxos.group.system.marked_machines`.
"""

import logging
import math
import threading
from collections.abc import Callable, MutableMapping, Sequence
from functools import partial
from types import MethodType
from typing import ClassVar, Final, NamedTuple

from paxos.alarm import Alarms
from paxos.errors import CorruptState
from paxos.group.calls.proposals import SKIPPED_CODE, Proposals
from paxos.group.calls.reads import LEADER_WAIT_SECONDS
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.life_cycle.failure_handler import FailureHandler
from paxos.group.life_cycle.group_state import GroupState, StateChange
from paxos.group.system.answers import AnswerCode, Runs
from paxos.group.system.machines import Machines
from paxos.group.system.marked_machines import MarkedMachines, apply_watched, watched
from paxos.group.system.records import NO_STATE, Check
from paxos.machine.statemachine import StateMachine
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import Receiver
from paxos.native.engine.engine_events import UNKNOWN_CODE, EngineEvent, Intake, Settled

#: After this many ns of applying, the event loop gets its turn, between two instances.
TURN_NS: Final = 10_000_000
#: Take the digests for a mirror only if that costs less than this many ns: the purpose of a mirror is to avoid pauses.
QUICK_DIGEST_NS: Final = 25_000_000

_IN_ORDER: Final = Intake.GENERAL, Intake.FAST

LEFT_BEHIND: Final = (
    "the node closes, but %s has not returned within %g s. It still runs in its thread: do not use this state "
    "machine again"
)


class _Verification(NamedTuple):
    """How far the replay after a restart must get before the state counts as verified; see :meth:`Applier.unverified`."""

    own_end: int
    """The number of chosen instances in this node's log at startup."""
    cluster_end: float
    """The number of chosen instances in the cluster. After a crash, it is infinite until a leader is found."""
    deadline: int
    """After this time, in ns on the engine's clock, reaching ``own_end`` is enough."""


class Applier(Receiver):
    """Runs the state machines of one group on the applying thread. Use it on that thread only.

    ``last`` maps each state machine to the last instance that it had applied at startup. For the other kinds of appliers, see
    :mod:`paxos.group.applying.own_thread`.
    """

    #: Whether the methods of the state machines run on other threads.
    own_thread: ClassVar[bool] = False
    #: Whether ``run_on_worker``, and thus a restore, uses a worker thread.
    restores_on_worker: ClassVar[bool] = False

    # A node may have thousands of groups. Slots pack the attributes into few cache lines.
    __slots__ = (
        "_alarms",
        "_claimed",
        "_engine",
        "_proposals",
        "_saved_proposals",
        "_verification",
        "failures",
        "machines",
        "marked",
        "restores",
        "state",
        "thread",
    )  # fmt: skip

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Machines,
        last: MutableMapping[int, int],
        proposals: Proposals,
        alarms: Alarms,
    ) -> None:
        replication = machines.replication
        agreed = machines.agreed
        marked = machines if isinstance(machines, MarkedMachines) else None
        # The fast path calls this after each instance: to commit the mark, or to schedule the next timer.
        after_values = self._commit if marked is not None else agreed.plan_wake if agreed.runs_timers else None
        first_id, consumer = next(iter(replication.consumers.items()))
        super().__init__(
            proposals, agreed.times, machines.results.tally, replication, first_id, after_values, machines.running
        )
        self._engine = engine
        self.state = state
        self.machines = machines
        self._proposals = proposals
        self._alarms = alarms
        self.failures = FailureHandler(engine, state, machines, alarms)
        # The highest instance that a state machine claims to have applied before this process started.
        self._claimed = max(last.values())
        self.applied = min(last.values())
        self._verification: _Verification | None = None  # None: the replay is verified, or needs no verification
        #: How often the state machines were restored from a checkpoint.
        self.restores = 0
        # By instance: the proposals of this process in instances that were dropped, and will be applied later.
        self._saved_proposals: dict[int, Settled] = {}
        #: The worker thread that is currently running a state machine method, or None.
        self.thread: threading.Thread | None = None
        #: The same object as ``machines`` if a state machine has marks, else None.
        self.marked = marked
        if len(replication.consumers) == 1:
            self.apply_batch = consumer.apply_batch if marked is None else MethodType(apply_watched, consumer)

    # -- the thread of the state machines

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Calls ``work``, which uses the state machines, and then ``done``. An error of ``work`` is raised here."""
        done(work(), None)

    def run_on_worker[T](
        self,
        work: Callable[[], T],
        done: Callable[[T | None, BaseException | None], object],
        progress: Callable[[], int] = int,
    ) -> None:
        """Like ``run``, for work that replaces the whole state. Subclasses run it on a worker thread.

        The work does not count as hung while ``progress()`` keeps changing. The default always returns 0.
        """
        self.run(work, done)

    def restores_here(self, manifest: Manifest) -> bool:
        """Whether this checkpoint is restored without ``run_on_worker``, on the thread that asks for it."""
        return not self.restores_on_worker

    def when_idle(self, call: Callable[[], object]) -> None:
        """Runs ``call`` as soon as no method of the state machines runs. This kind of applier runs it now."""
        call()

    def before_next_instance(self, first: Callable[[], object], last: Callable[[], object]) -> None:
        """Like ``when_idle``, but ``first`` runs before all callbacks of ``when_idle``, and ``last`` runs after them."""
        first()
        last()

    def admit(self, events: Sequence[EngineEvent]) -> Sequence[EngineEvent]:
        """Receives new events, and returns those that the group must handle now. Subclasses may buffer the rest."""
        return events

    def defer_event(self, event: EngineEvent) -> None:
        """Buffers an event until a hung method returns. ``admit`` then returns the event again."""
        raise NotImplementedError("only a method on its own thread can hang while the group handles events")

    # -- instances that are applied later

    def suspend(self) -> None:
        """Stops applying delivered instances, because the next ones to apply are, or may soon be, trimmed from the log."""
        self.intake = Intake.SUSPENDED
        self._engine.poke()

    def visible_instances(self) -> int:
        """Returns the number of instances that a stale read will see at least, if it begins now."""
        return self.applied + 1

    def save_waiting_proposals(self, instance: int, settled: Settled) -> None:
        """Saves the proposals of an instance that is dropped for now, because the engine lists them only once."""
        if not settled:
            return
        self._saved_proposals[instance] = settled
        waiting = self._proposals.waiting
        if len(self._saved_proposals) > 2 * len(waiting):  # prune: during a long hang, most proposals time out
            self._saved_proposals = {
                at: proposals
                for at, proposals in self._saved_proposals.items()
                if any([seq in waiting for seq, *_ in proposals])
            }

    def continue_from(self, instance: int) -> None:
        """Ends a suspension. The engine delivers the values again from ``instance`` on."""
        self.intake = Intake.REWINDING
        self._engine.deliver_after(instance - 1)

    # -- a state on disk

    def set_position_from_marks(self, *, at_start: bool = False) -> None:
        """Sets the applied position to the marks of the stored states. Call this after opening them."""
        last = self.machines.last_loaded.values()
        self.applied = min(last)
        self.chain = None
        self._claimed = max(last) if at_start else min(self._claimed, max(last))
        self.machines.results.jump_to(self.applied + 1)

    def load_system(self) -> None:
        """Prepares the system state for a replay from marks."""
        if self.marked is not None and self.marked.load_system():
            self.restores += 1

    def readable(self) -> int:
        """Returns the number of instances that are visible to a read. -1: the read must wait."""
        waits = self.machines.replication.reads_wait
        if waits or (self.marked is not None and self.marked.is_catching_up()):
            return -1
        return self.applied + 1

    def _finish_replay_at_target(self, marked: MarkedMachines) -> None:
        if 0 <= marked.replay_target <= self.applied:
            table_has_changed = marked.finish_replay()
            if table_has_changed:
                self.restores += 1

    def repair_if_corrupt(self, error: BaseException) -> bool:
        """Handles an error of a state machine. Returns True if the error reports a corrupt state; a repair then follows."""
        if self.marked is None or not isinstance(error, CorruptState) or self.stopped:
            return False
        if self.marked.corruption is None:
            self.marked.note_corruption(error)
            self.state.change(StateChange.LOSE_STATE)
            self.suspend()
        return True

    # -- the fast path

    def open_fast_path(self) -> None:
        """Lets the engine apply the next instances itself, if they need no extra bookkeeping; see Receiver."""
        if (
            self.apply_batch is not None
            and self.state.serves
            and self.machines.agreed.fast_path
            and self.intake in _IN_ORDER
            and not self.machines.half_restored
        ):
            if self._saved_proposals or (self.marked is not None and not self.marked.fast_path):
                return
            self.since = max(self.machines.last_loaded.values())
            # The fast path knows nothing of skipped values, so it stays closed until all skip records are applied.
            self.intake = Intake.FAST if self.machines.skips.last <= self.applied else Intake.GENERAL
            system = self.machines.system
            # Only the general path expires old parts.
            self.calls = None if system.parts else system.replication.for_fast_path(system.callers)
            self.after_stamp = after_stamp = system.agreed.after_stamp()
            if self.marked is not None and system.agreed.has_timers and after_stamp is not None:
                self.after_stamp = partial(watched, after_stamp)

    def _commit(self, instance: int, chain: int, values: list[bytes], results: list[object]) -> None:
        """Commits an instance that the fast path has applied to a state machine with marks."""
        assert self.marked is not None
        if not self.marked.commit_applied(instance, chain, values, results):
            self.close_fast_path()

    def raised(
        self, instance: int, values: list[bytes], index: int | None, error: BaseException, settled: Settled
    ) -> None:
        """Receives an exception from the fast path. ``index`` is the position of the value that caused it, if known."""
        if index is not None:
            self.machines.record_failed_value(instance, index, values[index])
        if self.marked is not None:
            self.marked.note_failed_instance(instance)
        self.machines.results.note_failure(instance, self.machines.results.tally.total)
        # An instance on the fast path has no records about the cluster.
        self.machines.finish_table_records(instance, ())
        self._engine.poke()  # wake the group to handle the failure, because the fast path produces no event
        self._handle_apply_error(instance, error, settled)

    # -- the general path

    def apply(self, instance: int, chain: int, runs: Runs, settled: Settled) -> None:
        """Applies an instance, and answers the callers whose proposals it contains."""
        if instance <= self.applied:
            self._end_without_results(settled)
            return
        if instance > self.applied + 1 and self.intake not in _IN_ORDER:
            # The instance comes again, from the engine or from the files of unapplied values.
            self.save_waiting_proposals(instance, settled)
            return
        self.applying = True
        try:
            if instance != self.applied + 1:
                raise RuntimeError(f"instance {instance} was delivered after instance {self.applied}")
            apply = self.machines.apply if self.marked is None else partial(self.marked.apply_marked, chain)
            results = self.timed(apply, instance, runs)
        except BaseException as error:
            self._handle_apply_error(instance, error, settled)
            return
        finally:
            self.applying = False
        self._finish_instance(instance, chain, results, settled)

    def _end_without_results(self, settled: Settled) -> None:
        """Ends the proposals in an instance whose results this node never learns, such as one in a restored checkpoint."""
        for seq, *_ in settled:
            self._proposals.settle(seq, UNKNOWN_CODE)

    def _finish_instance(
        self, instance: int, chain: int, results: Sequence[Sequence[object]], settled: Settled
    ) -> None:
        """Advances the applied position, and answers the callers whose proposals the instance contains."""
        self.applied, self.chain = instance, chain
        if self.intake is Intake.REWINDING:
            self.intake = Intake.GENERAL
        if self.marked is not None:
            self._finish_replay_at_target(self.marked)
        if self._saved_proposals:
            settled = self._saved_proposals.pop(instance, settled)
        if not settled:
            return
        # This instance contains a proposal of this process. So no state machine can have applied it before the process
        # started.
        self.check_claim(instance)
        if instance in self.machines.skips.instances:
            for seq, run, start, count in settled:
                if any(each is AnswerCode.FENCED for each in results[run][start : start + count]):
                    self._proposals.settle(seq, SKIPPED_CODE)  # a plain proposal has no answer that could say so
        self._proposals.answer_all(results, settled, self)

    # -- failures

    def apply_cluster_records(self, instance: int, runs: Runs, settled: Settled) -> None:
        """Handles an instance in a stopped group. Only the table of groups is updated, so that other groups can change.

        The first group holds that table. ``state.table_at`` is the last instance in it, or None if it cannot advance.
        """
        state, system = self.state, self.machines.system
        if state.table_at is None or state.differs or instance <= state.table_at:
            return
        is_next = instance == state.table_at + 1  # False if the log resumes after a checkpoint that was not restored
        state.set_table_at(None)  # it stays None unless all records of the next instance are applied
        if is_next:
            results = system.apply_cluster_records(instance, runs)
            if not system.torn:
                state.set_table_at(instance)
                self._proposals.answer_all(results, self._saved_proposals.pop(instance, settled))

    @property
    def table_applied(self) -> int:
        """The last instance whose records were applied to the table of groups."""
        return self.applied if self.state.table_at is None else self.state.table_at

    def _handle_apply_error(self, instance: int, error: BaseException, settled: Settled) -> None:
        """Starts a repair, after which the instance comes again, or stops the group."""
        if self.repair_if_corrupt(error):
            self.save_waiting_proposals(instance, settled)
        else:
            self.failures.apply_failed(instance, error)

    def resume_after_skip(self, instance: int) -> None:
        """Applies values again, if the group has stopped only to wait for a skip in ``instance`` (rule 33)."""
        has_other_cause = self.state.tombstoned or self.state.cause.resumes_from != instance + 1
        if not has_other_cause and self.machines.rewind_blocked_instance():
            self.state.change(StateChange.RESUME)
            self.suspend()  # the instances that the group has dropped may have left the log

    def check_claim(self, instance: int) -> None:
        """Stops applying if a state machine claims to have applied ``instance``, which was not yet chosen at startup."""
        if instance <= self._claimed:
            self.fail_ahead(instance)

    def check_watermark(self, chosen: int) -> None:
        """Stops applying if the state machines claim to have applied instance ``chosen`` or later, which is not chosen yet."""
        if max(self.applied, self._claimed) >= chosen:
            self.fail_ahead(chosen)

    def fail_ahead(self, chosen: int) -> None:
        """Stops applying, because the state machines claim to have applied instances that were never chosen (rule 16)."""
        self.failures.ahead(chosen, self.applied, self._claimed)

    def fail(self, error: BaseException) -> None:
        """Stops applying values, because the state machines cannot continue with the next instance."""
        self.failures.fail(self.applied + 1, error)

    def report_left_behind(self, seconds: float) -> None:
        """Logs that the node closes although the applying thread has not ended within ``seconds``."""
        what = f"apply() of instance {self.applied + 1}" if self.applying else "a call of a function of this program"
        self._alarms.log(logging.ERROR, LEFT_BEHIND, what, seconds)

    # -- the applied state, as checkpoints see it

    @property
    def by_id(self) -> dict[int, StateMachine]:
        """The state machines, including those of the library."""
        return self.machines.machines

    def unverified(self) -> bool:
        """Returns whether the state is not verified yet, so that reads and checkpoints must wait. Any thread may call it.

        After a restart, the replay may give other results than the first execution, for example because the code has changed.
        Later records in the log carry the checksums of that execution (rule 19). So the replay must first reach these records.

        After a crash, the log may not say that its last record was chosen. A leader can confirm that. But stale reads and
        checkpoints must work without other nodes, so they wait at most ``LEADER_WAIT_SECONDS`` for a leader.
        """
        if self.marked is not None and self.marked.is_catching_up():
            return True
        verification = self._verification  # read only once, because another thread may reset it
        if verification is None:
            return False
        end = self.applied + 1
        if end < verification.own_end:
            return True
        waits_for_cluster = end < verification.cluster_end and self._engine.now() < verification.deadline
        if waits_for_cluster and self.machines.results.unrecorded:
            return True
        self._verification = None
        return False

    def stale_reads_must_wait(self) -> bool:
        """Returns whether even a stale read must wait. Any thread may call it."""
        return self.machines.replication.reads_wait or self.unverified()

    def own_check(self) -> Check | None:
        """Returns the checksums of the present state, for a mirror. None: this node computes none."""
        results, end = self.machines.results, self.applied + 1
        if results.revision is None:
            return None
        return self.machines.own_check(end, results.scope() if results.cost < QUICK_DIGEST_NS else NO_STATE)

    @property
    def stopped(self) -> bool:
        """Whether the group applies no more values."""
        return self.state.stopped

    @property
    def hangs(self) -> bool:
        """Whether a method of the state machines hangs on its own thread."""
        return self.state.hangs

    @property
    def differs(self) -> bool:
        """Whether the values or results of this node differ from those of other nodes (rule 19)."""
        return self.state.differs

    def last(self) -> dict[int, int]:
        """Returns the last instance that each state machine has applied."""
        return {id_: max(instance, self.applied) for id_, instance in self.machines.last_loaded.items()}

    def begin_replay(self, chosen: int) -> None:
        """Prepares for the replay. ``chosen`` is the number of chosen instances in the log at startup."""
        results = self.machines.results
        if chosen and results.revision is not None:
            # After a clean shutdown, the saved checksums reach the end of the log.
            closed_cleanly = results.tail_end == chosen
            self._verification = _Verification(
                own_end=chosen,
                cluster_end=chosen if closed_cleanly else math.inf,
                deadline=self._engine.now() + int(LEADER_WAIT_SECONDS * 1e9),
            )

    def leader_found(self) -> None:
        """Call this when a leader has taken over. The first leader tells how far the replay must get."""
        verification = self._verification
        if verification is not None and verification.cluster_end == math.inf:
            own_chosen = self._engine.chosen()
            reported_chosen, _, _ = self._engine.backlog()
            self._verification = verification._replace(cluster_end=max(own_chosen, reported_chosen))

    def set_chain_from_log(self, chain: int) -> None:
        """Sets the chain checksum after the last applied instance, as read from the log. 0: the log does not have it."""
        if chain:
            self.chain = chain

    def restored(self, manifest: Manifest) -> None:
        """Call this after the state machines have restored a checkpoint."""
        last = manifest.instance - 1
        loaded = self.machines.last_loaded  # a state on disk that is newer than the checkpoint was not restored
        loaded.update({id_: max(instance, last) for id_, instance in loaded.items()})
        self.close_fast_path()
        if min(loaded.values()) == last:
            self.applied, self.chain = last, manifest.chain
        for instance in [instance for instance in self._saved_proposals if instance <= self.applied]:
            self._end_without_results(self._saved_proposals.pop(instance))
        self.machines.results.jump_to(self.applied + 1)
        self.restores += 1
        self.state.change(StateChange.RECOVER)
        if self.state.cause.resumes_from is not None:  # the group has failed, and a checkpoint can end that
            self._alarms.log(
                logging.WARNING, "a checkpoint has replaced the failed state, so this node applies values again"
            )
            if not self.suspended:
                self.intake = Intake.REWINDING
            self.machines.forget_failure()
            self.state.change(StateChange.RESUME)
            self._engine.deliver_after(self.applied)  # the failed group has dropped the later instances
        self._engine.poke()  # reads may wait for these instances
        if self.marked is None:
            return
        try:
            self.marked.check_chain(last, manifest.chain)
        except CorruptState as error:
            self.repair_if_corrupt(error)
        else:
            self._finish_replay_at_target(self.marked)
