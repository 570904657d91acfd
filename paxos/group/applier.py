"""Applies the chosen instances of a group in order, and knows how far its state machines are."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import MethodType
from typing import Any, ClassVar, Final, TypeVar

from paxos.alarm import Alarms, ends_process
from paxos.checkpoints.manifest import Manifest
from paxos.engine._node_engine import GroupEngine
from paxos.engine._receiver import Receiver
from paxos.engine.engine_events import UNKNOWN, Event, Settled
from paxos.errors import (
    ConfigError,
    DamagedState,
    Diverged,
    NotAvailable,
    SchemaDiffers,
    UnknownVersion,
    WrongDirectory,
    caught_damage,
    error_repr,
)
from paxos.group.proposals import SKIPPED, Proposals
from paxos.group.reads import GRACE
from paxos.group.state import GroupState
from paxos.machine.statemachine import StateMachine, stores_state
from paxos.system.answers import Runs
from paxos.system.folders import SET_ASIDE, is_full_disk
from paxos.system.machines import Machines
from paxos.system.marks import REPAIRS, MarkedMachines, watched
from paxos.system.records import Check
from paxos.system.results import OtherResults, ways_on
from paxos.system.schemas import NodeCode, SchemaPending
from paxos.system.skip_list import ValueId, advice
from paxos.system.wrong_state import note_wrong, refuse_if_wrong, why_wrong

__all__ = ["LEFT_BEHIND", "Applier", "Reader"]


T = TypeVar("T")

#: A group logs a warning after it has waited for a schema for this many ns.
LONG_WAIT: Final = 5 * 10**9

#: A mirror exists so that the node does not pause. So the node takes a sample for it only if this takes fewer ns.
QUICK_SAMPLE: Final = 25_000_000

LEFT_BEHIND: Final = (
    "the node closes, but %s has not returned within %g s. It still runs in its thread: do not use this state "
    "machine again"
)


class Applier(Receiver):
    """Runs the state machines of one group on the applying thread. Use it on that thread only.

    ``last`` has the last instance that each state machine had applied at its start. :mod:`paxos.group.own_thread` has the
    other kinds of appliers.
    """

    #: Whether the methods of the state machines run on other threads.
    own_thread: ClassVar[bool] = False
    #: Whether ``run_apart`` uses another thread.
    restores_apart: ClassVar[bool] = False

    # A node may have thousands of groups. With slots, the attributes share few cache lines.
    __slots__ = (
        "_alarms", "_claimed", "_engine", "_proof", "_proposals", "_rewinding", "_unanswered",
        "_warns_at", "awaited", "machines", "marked", "restores", "resumes_from", "state", "suspended", "thread",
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
        typed = proposals.machines[proposals.machine].commands_of is not None
        agreed = machines.agreed
        marked = machines if isinstance(machines, MarkedMachines) else None
        after_values = self._commit if marked is not None else agreed.plan_wake if agreed.has_timers else None
        super().__init__(proposals, agreed.times, machines.results.tally, typed, after_values)
        self._engine = engine
        self.state = state
        self.machines = machines
        self._proposals = proposals
        self._alarms = alarms
        # The highest instance that a state machine claims to have applied before this process started.
        self._claimed = max(last.values())
        self.applied = min(last.values())
        # None after the replay has passed all checksums; see `unproven`. Else: the instances that the log had at the start,
        # those that the first leader has reported, and the time until which the group waits for the latter.
        self._proof: tuple[int, float, int] | None = None
        #: How often the state machines were restored from a checkpoint.
        self.restores = 0
        #: After a failure: the lowest instance of a checkpoint with which the group can continue. None: no checkpoint helps.
        self.resumes_from: int | None = None
        self._rewinding = False  # whether the engine may still deliver instances from before the order to go back
        self._unanswered: dict[int, Settled] = {}  # the proposals of this node in the instances that were passed over
        #: Whether the group applies nothing that the engine delivers; see :mod:`paxos.group.replay`.
        self.suspended = False
        #: The version whose schema this named group waits for, because it is ahead of the first group. 0: none.
        self.awaited = 0
        self._warns_at: int | None = None
        #: The other thread on which a method of the state machines runs now, or None.
        self.thread: threading.Thread | None = None
        #: The same object as ``machines`` if a state machine has marks, else None.
        self.marked = marked
        if len(proposals.machines) == 1:
            machine = proposals.machines[self.machine]
            self.apply_batch = machine.apply_batch if marked is None else MethodType(_apply_watched, machine)

    # -- the thread of the state machines

    def run(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Calls ``work``, which uses the state machines, and then ``done``. An error of ``work`` is raised here."""
        done(work(), None)

    def run_apart(
        self,
        work: Callable[[], T],
        done: Callable[[T | None, BaseException | None], object],
        progress: Callable[[], int] = int,
    ) -> None:
        """Like ``run``, for work that replaces the whole state. It does not hang as long as ``progress()`` changes."""
        self.run(work, done)

    def begin_restore(self) -> None:
        """Call this before a restore. It may take minutes on another thread, so another node should lead."""
        if self.restores_apart:
            self.state.need_checkpoint(True)

    def when_idle(self, call: Callable[[], object]) -> None:
        """Runs ``call`` as soon as no method of the state machines runs. This kind of applier runs it now."""
        call()

    def before_next_instance(self, first: Callable[[], object], last: Callable[[], object]) -> None:
        """Like ``when_idle``, but ``first`` comes before all calls of that method, and ``last`` comes after them."""
        first()
        last()

    def admit(self, events: Sequence[Event]) -> Sequence[Event]:
        """Takes new events. Returns the events that the group must handle now."""
        return events

    def keep(self, event: Event) -> None:
        """Takes back an event that must wait for the end of a hang. ``admit`` returns it then."""
        raise NotImplementedError("only a method on its own thread can hang while the group handles events")

    def suspend(self) -> None:
        """Stops applying what the engine delivers, because the next instances may leave the log, or have left it."""
        self.suspended, self.fast_path = True, False
        self._engine.poke()

    def await_schema(self, version: int) -> None:
        """Suspends the group until this node has heard of the schema of a version, and has checked its code (rule 38)."""
        self.awaited, self._warns_at = version, self._engine.now() + LONG_WAIT
        self.state.note_waiting(
            f"this node applies no values of the group until it has the schema of version {version} from the first group. If "
            "`paxos recover` has made this cluster, the first group may have lost the upgrade: call admin.upgrade() again"
        )
        self.suspend()

    def awaits_schema(self, runs: Runs = ()) -> bool:
        """Returns whether the group waits for a schema. Begins to wait if its next instance, ``runs``, needs one."""
        agreed = self.machines.agreed
        if agreed.heard is None or self.stopped:
            return False
        if self.awaited and self.awaited <= agreed.heard():
            self.awaited = 0
            self.state.note_waiting(None)
        if version := agreed.unheard(runs):
            self.await_schema(version)
        elif self.awaited and self._warns_at is not None and self._engine.now() >= self._warns_at:
            self._warns_at = None
            self._alarms.log(logging.WARNING, "%s", self.state.waits_for)
        return self.awaited > 0

    def pass_over(self, instance: int, settled: Settled) -> None:
        """Remembers the callers of an instance that is applied later. The engine names them only in its first delivery."""
        if settled:
            self._unanswered[instance] = settled
            waiting = self._proposals.waiting
            if len(self._unanswered) > 2 * len(waiting):  # most time limits end during a long hang
                entries = self._unanswered.items()
                self._unanswered = {at: each for at, each in entries if any([seq in waiting for seq, *_ in each])}

    def continue_from(self, instance: int) -> None:
        """Ends a suspension. The engine delivers the values again from ``instance`` on."""
        self.suspended, self._rewinding = False, True
        self._engine.deliver_after(instance - 1)

    # -- a state on disk

    def open_files(self) -> None:
        """Opens the stored states, and finds out how far they are. Raises StorageError if one must not be used.

        Call this first, at the start of the group.
        """
        if self.marked is not None:
            self.marked.open_all(why_wrong(self._engine.files()))
            self.applied, self._claimed = min(self.marked.last.values()), max(self.marked.last.values())
            self.marked.results.jump_to(self.applied + 1)
            self.load_system()
        self.machines.skips.begin(self.last())
        if self._stores():
            refuse_if_wrong(self._engine.files(), self.machines.last)

    def _stores(self) -> bool:
        return any([stores_state(each) for each in self._proposals.machines.values()])

    def load_system(self) -> None:
        """Prepares the system state for a replay from marks. The group may have to wait for a schema first."""
        try:
            if self.marked is not None and self.marked.load_system():
                self.restores += 1
        except SchemaPending as pending:
            self.await_schema(pending.version)

    def close_files(self) -> None:
        """Closes the stored states, as soon as no other thread uses them."""
        if self.marked is not None:
            self.marked.close()

    def held(self) -> AbstractContextManager[None]:
        """Keeps the stored states open while another thread uses them."""
        return nullcontext() if self.marked is None else self.marked.held()

    def restoring(self, manifest: Manifest, machines: list[int]) -> AbstractContextManager[None]:
        """Surrounds the restore of these state machines, on the thread of the restore."""
        if self.marked is None:
            return nullcontext()
        return self.marked.restoring(machines, manifest.instance - 1, manifest.chain, manifest.signature)

    def freeing_steps(self) -> int:
        """Returns a number that grows while the node empties a large folder."""
        return 0 if self.marked is None else self.marked.freeing_steps()

    def covered(self, instance: int) -> None:
        """Notes that this node has a checkpoint of the instances below this one."""
        if self.marked is not None:
            self.marked.covered(instance)

    @property
    def damage(self) -> BaseException | None:
        """Why the stored state must be built again, or opened again. None: no repair waits for its begin."""
        return None if self.marked is None else self.marked.damage

    @property
    def openings(self) -> int:
        """How often stored states were opened. It rises whenever one is replaced."""
        return 0 if self.marked is None else self.marked.openings()

    def can_replay(self) -> bool:
        """Returns whether the marks reach back to the system state. Otherwise the start needs a checkpoint."""
        return self.marked is None or self.marked.reach_back()

    def readable(self) -> int:
        """Returns the number of instances that a read of a group with marks may count on. -1: it must wait."""
        return -1 if self._lacks_goal() or self.machines.agreed.waits else self.applied + 1

    def _lacks_goal(self) -> bool:
        return self.marked is not None and (self.damage is not None or self.marked.goal >= 0)

    def _note_progress(self, marked: MarkedMachines) -> None:
        if 0 <= marked.goal <= self.applied and marked.reach_goal():
            self.restores += 1

    def damaged(self, error: BaseException) -> bool:
        """Takes an error of a state machine. Returns whether it says that the state is damaged, and a repair follows."""
        if self.marked is None or not isinstance(error, DamagedState) or self.stopped:
            return False
        if self.damage is None:
            self.marked.note_damage(error)
            self.state.need_checkpoint(True)
            self.suspend()
        return True

    def repair(self, has_checkpoint: bool) -> None:
        """Takes the group back to the time before instance 0, so that the replay builds the state again (rule 58).

        After a full disk, the group goes back only as far as its marks require.
        """
        marked, error = self.marked, self.damage
        assert marked is not None
        assert error is not None
        if isinstance(error, DamagedState) and len(marked.repairs) > REPAIRS:
            self._give_up(
                error, f"It was built again {REPAIRS} times within an hour. Check the disk and the state machine"
            )
            return

        # The table of groups goes on while the group is stopped, and must not go back.
        seen = max(self.applied, self._engine.chosen() - 1)

        def work() -> BaseException | None:
            try:
                if isinstance(error, DamagedState):
                    marked.empty_folders(error)
                else:
                    marked.reopen(seen)
            except Exception as failure:
                return failure
            return None

        def done(failure: BaseException | None, no_thread: BaseException | None) -> None:
            failure = failure or no_thread
            if failure is not None and (is_full_disk(failure) or not isinstance(error, DamagedState)):
                self.fail(failure)
            elif failure is not None:
                self._give_up(error, f"The repair has raised {error_repr(failure)}. Remove the cause")
            elif marked.has_memory and not has_checkpoint:
                self._give_up(
                    error, "Other state machines of the group are in memory, and have no checkpoint to go back to"
                )
            else:
                if isinstance(error, DamagedState):
                    marked.start_again(seen)
                self.applied, self.chained = min(marked.last.values()), False
                marked.results.jump_to(self.applied + 1)
                self._claimed = min(self._claimed, max(marked.last.values()))
                self.load_system()

        self.run_apart(work, done, self.freeing_steps)

    @property
    def lacks_room(self) -> bool:
        """Whether a full disk has stopped a group with marks."""
        state = self.state
        return self.marked is not None and is_full_disk(state.error) and not (state.differs or state.tombstoned)

    def use_room(self) -> None:
        """Ends the stop after a full disk. The replay opens the files again, and continues after their last commit."""
        assert self.marked is not None
        assert self.state.error is not None
        self._alarms.log(logging.WARNING, "the disk has room again, so this node applies values again")
        self.marked.note_broken_off(self.state.error)
        self.state.need_checkpoint(True)
        self.suspend()
        self.state.resume()

    def _give_up(self, error: BaseException, why: str) -> None:
        text = f"the stored state is damaged: {error}. {why}"
        self._alarms.sound("state-damaged", "%s. This node applies no values until its restart, but still votes", text)
        self.state.set_table_at(None if self.marked is None else self.marked.table_reached(self.applied))
        self.state.fail(error, text)

    # -- the fast path

    def open_fast_path(self) -> None:
        """Lets the engine apply the next instances itself, if they need no work of the library; see Receiver."""
        if (
            self.apply_batch is not None
            and self.state.serves
            and self.machines.agreed.fast_path
            and not self._rewinding
        ):
            if self.suspended or self._unanswered or (self.marked is not None and not self.marked.fast_path):
                return
            self.since = max(self.machines.last.values())
            system = self.machines.system
            self.calls = None if system.parts else system.callers  # on the general path, a batch lets old parts expire
            agreed = system.agreed
            if agreed.has_timers:
                pass_time = agreed.pass_time
                self.after_stamp = pass_time if self.marked is None else partial(watched, pass_time)
            else:
                self.after_stamp = agreed.keys.forget if agreed.keys else None  # only the general path adds keys
            self.fast_path = not self.machines.skips.instances

    def close_fast_path(self) -> None:
        """Makes the next instances arrive as events."""
        self.fast_path = False

    def _commit(self, instance: int, chain: int, values: list[bytes], results: list[object]) -> None:
        """Ends an instance of a state machine with marks on the fast path."""
        assert self.marked is not None
        if not self.marked.commit_applied(instance, chain, values, results):
            self.fast_path = False

    def raised(
        self, instance: int, values: list[bytes], index: int | None, error: BaseException, settled: Settled
    ) -> None:
        if index is not None:
            self.machines.blame(instance, index, values[index])
        if self.marked is not None:
            self.marked.note_begun(instance)
        self.machines.complete_table(instance, ())  # an instance on the fast path has no records about the cluster
        self._engine.poke()  # the fast path brings no event, but the group must do its due work after a failure
        self._not_applied(instance, error, settled)

    # -- the general path

    def apply(self, instance: int, chain: int, runs: Runs, settled: Settled) -> None:
        """Applies an instance, and answers the callers whose proposals it contains."""
        if instance <= self.applied:
            self._end_without_results(settled)
            return
        if self._rewinding and instance > self.applied + 1:
            self.pass_over(instance, settled)  # the engine delivers this instance again
            return
        self.applying = True
        try:
            if instance != self.applied + 1:
                raise RuntimeError(f"instance {instance} was delivered after instance {self.applied}")
            apply = self.machines.apply if self.marked is None else partial(self.marked.apply_marked, chain)
            results = self.timed(apply, instance, runs)
        except BaseException as error:
            self._not_applied(instance, error, settled)
            return
        finally:
            self.applying = False
        self._applied(instance, chain, results, settled)

    def _end_without_results(self, settled: Settled, code: int = UNKNOWN) -> None:
        """Ends the proposals in an instance whose results this node never learns, such as one in a restored checkpoint."""
        for seq, *_ in settled:
            self._proposals.settle(seq, code)

    def _applied(self, instance: int, chain: int, results: Sequence[Sequence[object]], settled: Settled) -> None:
        self.applied = instance
        self._rewinding = False
        self.checksum, self.chained = chain, True
        if self.marked is not None:
            self._note_progress(self.marked)
        if self._unanswered:
            settled = self._unanswered.pop(instance, settled)
        if not settled:
            return
        # This instance contains a proposal of this process. So no state machine can have applied it before the process
        # started.
        self.check_claim(instance)
        if instance in self.machines.skips.instances:
            # A skipped value has no result, and `results` does not have the places that `settled` names (rule 34).
            self._end_without_results(settled, SKIPPED)
        else:
            self._proposals.answer_all(results, settled, self)

    # -- failures

    def apply_cluster_records(self, instance: int, runs: Runs, settled: Settled) -> None:
        """Takes an instance while the group is stopped. The table of groups goes on, so that the other groups can change."""
        state, system = self.state, self.machines.system
        if state.table_at is None or state.differs or instance <= state.table_at:
            return
        is_next = instance == state.table_at + 1  # not if the log continues after a checkpoint that was not restored
        state.set_table_at(None)
        if is_next:
            results = system.apply_cluster_records(instance, runs)
            if not system.torn:
                state.set_table_at(instance)
                self._proposals.answer_all(results, self._unanswered.pop(instance, settled))

    @property
    def table_applied(self) -> int:
        """The last instance whose records the table of groups has."""
        return self.applied if self.state.table_at is None else self.state.table_at

    def _not_applied(self, instance: int, error: BaseException, settled: Settled) -> None:
        if self.damaged(error):
            self.pass_over(instance, settled)
        else:
            self._apply_failed(instance, error)

    def _apply_failed(self, instance: int, error: BaseException) -> None:
        if isinstance(error, OtherResults):
            self.diverge(error.instance, self.explain(error), own=error.own)
            return
        # Ctrl-C counts as a failure, too, because only a part of the instance may have been applied.
        self.resumes_from = None if self._is_too_old(error) else instance + 1
        self.state.set_table_at(self.machines.table_at)
        self._fail(instance, error, self.machines.failed)
        if ends_process(error):
            raise error

    def explain(self, error: OtherResults) -> Diverged:
        """Returns the error for a node whose checksums are not the expected ones, with the ways on."""
        ways = ways_on(self.machines.results.revision or 0)
        if error.own:
            return Diverged(
                f"{error.what} are not those that this node has computed before its restart. This node stops applying, but "
                f"still votes. {ways}. If the code before the restart was the wrong one, stop the node, and delete only the "
                "file checkpoints/shutdown_checksums. Keep all other files of its data directory"
            )
        return Diverged(
            f"{error.what} are not those of the majority. This node stops applying, but still votes. {ways}. If this node "
            "stops with the old code, too, the state machine is not deterministic, or a query or other code has changed its "
            "state. Then keep the node running, and let a node with a new id take its place: `paxos member replace`. Keep "
            "its data directory until the new node votes"
        )

    def diverge(self, instance: int, error: Diverged, *, own: bool = False) -> None:
        """Stops a group whose values or results differ from those of the majority (rule 19).

        ``own``: they only differ from those that this node has computed before its restart.
        """
        if self._stores() and (self.marked is not None or not own):
            self._note_wrong(f"this node was found to differ from others at instance {instance}")
        self._alarms.sound("diverged", "%s", error, instance=instance)
        text = f"this node differs from other nodes at instance {instance} and has stopped applying: {error}"
        self.state.fail(error, text, differs=True)

    def _note_wrong(self, why: str) -> None:
        """Keeps the next start from using the stored states. Call this before the alarm, after which the program may end."""
        try:
            note_wrong(self._engine.files(), why)
        except OSError as failure:
            self._alarms.sound(
                "heal-failed",
                "this node cannot note that its stored state is wrong: %s. Before you restart the node, move the files of "
                "its state machines to another place", failure,
            )  # fmt: skip

    def _is_too_old(self, error: BaseException) -> bool:
        """Returns whether the code of this node lacks newer rules or formats. Then it can use no later checkpoint either."""
        agreed = self.machines.agreed
        return isinstance(error, SchemaDiffers) or (isinstance(error, UnknownVersion) and agreed.too_old)

    def restore_failed(self, manifest: Manifest, error: BaseException) -> None:
        """Stops applying values, because the state machines could not restore a fetched checkpoint."""
        self.state.set_table_at(None)  # the table may be restored in part
        retired = isinstance(error, UnknownVersion) and not self._is_too_old(error)
        self.resumes_from = manifest.instance + 1 if retired else None
        if self.stopped and isinstance(error, UnknownVersion):
            self._alarms.log(
                logging.WARNING, "the checkpoint of instance %d does not help this node: %s", manifest.instance, error
            )
        else:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Stops applying values, because the state machines cannot continue with the next instance."""
        self._fail(self.applied + 1, error, differs=isinstance(error, WrongDirectory))

    def _fail(self, instance: int, error: BaseException, value: ValueId | None = None, differs: bool = False) -> None:
        """Raises the alarm, and stops applying. ``value`` is the value that could not be applied, if it is known."""
        if isinstance(error, SchemaDiffers):
            self._alarms.sound(
                "schema-differs", "%s. This node applies no values, but still votes", error, instance=instance
            )
            self.state.fail(error, str(error))
            return
        if isinstance(error, UnknownVersion):
            self._alarms.sound(
                "unknown-version",
                "%s. Until then it applies nothing. If that version is an old one, and another node has a later checkpoint, this "
                "node continues with that checkpoint by itself",
                error, instance=instance,
            )  # fmt: skip
            self.state.fail(error, str(error))
            return
        if differs:  # no method has raised, and no checkpoint may replace this state
            self._alarms.sound(
                "apply-failed",
                "%s. This node applies no values, but still votes",
                error,
                instance=instance,
                error=error,
            )
            self.state.fail(error, str(error), differs=True)
            return
        if self.marked is not None and is_full_disk(error):
            # A checkpoint would need more room. And a replay uses another table of groups, which must not pass for the real one.
            self.resumes_from = None
            if self.state.table_at is not None:
                self.state.set_table_at(self.marked.table_reached(self.applied))
            text = f"the disk is full, so the state machine cannot store instance {instance}: {error_repr(error)}"
            self._alarms.sound(
                "disk-full", "%s. This node applies no values, but still votes. Free some space: it then continues by itself",
                text, instance=instance, error=error,
            )  # fmt: skip
            self.state.fail(error, text)
            return
        which, way_out = advice(value, self.state.name)
        self._alarms.sound(
            "apply-failed",
            "the state machine raised at instance %d%s. This node stops applying and gives up the leadership, but "
            "still votes. Correct the state machine (or give the node the memory or disk space that it lacks), and restart the "
            "node: it continues with instance %d. If another node has a later checkpoint, this node continues with that "
            "checkpoint by itself%s",
            instance, which, self.applied + 1, way_out, instance=instance, index=value.index if value else None,
            checksum=value.checksum if value else None, error=error,
        )  # fmt: skip
        text = f"the state machine of this node raised at instance {instance}: {error_repr(error)}"
        self.state.fail(error, text)

    def check_claim(self, instance: int) -> None:
        """Stops applying if a state machine claims this instance, which was not chosen when this process started."""
        if instance <= self._claimed:
            self.fail_ahead(instance)

    def check_watermark(self, chosen: int) -> None:
        """Stops applying if the state machines have instances from ``chosen`` on, although none of those was chosen."""
        if max(self.applied, self._claimed) >= chosen:
            self.fail_ahead(chosen)

    def fail_ahead(self, chosen: int) -> None:
        """Stops applying values, because the state machine has applied instances that were never chosen (rule 16).

        Its state may be the last copy of some values. So no checkpoint of another node may replace it.
        """
        if self.state.error is None:
            why = (
                f"the state machine has applied instance {max(self.applied, self._claimed)}, but the cluster is "
                f"only at instance {chosen}: the state belongs to another cluster, or the cluster has lost its log"
            )
            text = f"{why}. Keep the state, because it may be the last copy of some values"
            if self.marked is not None:
                # Otherwise the next start would stop here again.
                self._note_wrong(why)
                text += f". The next start moves it to {SET_ASIDE}/, and goes on without these values"
            self._fail(self.applied, ConfigError(text), differs=True)

    def report_left_behind(self, seconds: float) -> None:
        """Logs that the node closes although the applying thread has not ended within ``seconds``."""
        what = f"apply() of instance {self.applied + 1}" if self.applying else "a call of a function of this program"
        self._alarms.log(logging.ERROR, LEFT_BEHIND, what, seconds)

    # -- the applied state, as checkpoints see it

    @property
    def by_id(self) -> dict[int, StateMachine]:
        """The state machines, including those of the library."""
        return self.machines.machines

    @property
    def code(self) -> NodeCode:
        """The schemas of the state machines. Those of a mirror must fit them."""
        return self.machines.agreed.for_mirror()

    @property
    def first_epoch(self) -> int:
        """The epoch at instance 0, for a mirror that has no checkpoint to begin with."""
        return self.machines.first_epoch

    @property
    def chain(self) -> int | None:
        """The chain checksum after the last applied instance. None: the checksum is not known."""
        return self.checksum if self.chained else None

    def unproven(self) -> bool:
        """Returns whether the replay may still reach checksums that prove its state wrong (rule 19). Any thread may ask.

        After a crash, the log may not say that its last record was chosen. A leader knows. But stale reads and checkpoints need
        no other node, so they wait for a leader only for ``GRACE``.
        """
        if self.marked is not None and self._lacks_goal():
            return True
        if self.machines.agreed.waits:  # for its code to come into force
            return True
        if (proof := self._proof) is None:
            return False
        (own, heard, until), end = proof, self.applied + 1
        if end < own or (end < heard and self._engine.now() < until and self.machines.results.unrecorded):
            return True
        self._proof = None
        return False

    def own_check(self) -> Check | None:
        """Returns the checksums of the present state, for a mirror. None: this node computes none."""
        results, end = self.machines.results, self.applied + 1
        if results.revision is None:
            return None
        return self.machines.own_check(end, results.choose(self.checksum) if results.cost < QUICK_SAMPLE else [])

    @property
    def stopped(self) -> bool:
        """Whether the group applies no more values."""
        return self.state.error is not None or self.state.tombstoned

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
        return {id_: max(instance, self.applied) for id_, instance in self.machines.last.items()}

    def contains_skipped(self, instance: int) -> bool:
        """Returns whether a checkpoint of this instance may contain the effects of a skipped value (rule 34)."""
        return self.machines.skips.contains_skipped(instance)

    def begin_replay(self, chosen: int) -> None:
        """Notes the number of instances that the log has at the start."""
        results = self.machines.results
        if chosen and results.revision is not None:
            orderly = results.tail_end == chosen
            self._proof = chosen, chosen if orderly else math.inf, self._engine.now() + int(GRACE * 1e9)

    def leader_found(self) -> None:
        """Call this when a leader has taken over."""
        if (proof := self._proof) is not None and proof[1] == math.inf:
            self._proof = proof[0], max(self._engine.chosen(), self._engine.backlog()[0]), proof[2]

    def started(self, chain: int) -> None:
        """Takes the chain checksum after the last applied instance from the log. 0: the log does not know it."""
        if chain:
            self.checksum, self.chained = chain, True

    def restored(self, manifest: Manifest) -> None:
        """Call this after the state machines have restored a checkpoint."""
        last = manifest.instance - 1
        self.machines.last.update({id_: max(instance, last) for id_, instance in self.machines.last.items()})
        self.fast_path = False
        if min(self.machines.last.values()) == last:
            self.applied, self.checksum, self.chained = last, manifest.chain, True
        for instance in [instance for instance in self._unanswered if instance <= self.applied]:
            self._end_without_results(self._unanswered.pop(instance))
        self.machines.results.jump_to(self.applied + 1)
        self.restores += 1
        self.state.need_checkpoint(False)
        if self.resumes_from is not None:
            self._alarms.log(
                logging.WARNING, "a checkpoint has replaced the failed state, so this node applies values again"
            )
            self.resumes_from, self._rewinding = None, True
            self.machines.forget_failure()
            self.state.resume()
            self._engine.deliver_after(self.applied)  # the failed group has dropped the later instances
        self._engine.poke()  # reads may wait for these instances
        if self.marked is not None:
            try:
                self.marked.check_chain(last, manifest.chain)
            except DamagedState as error:
                self.damaged(error)
            else:
                self._note_progress(self.marked)


def _apply_watched(machine: StateMachine, instance: int, values: Sequence[bytes]) -> Sequence[object]:
    return watched(_computed, machine.apply_batch, instance, values)


def _computed(method: Callable[..., Sequence[object]], *arguments: object) -> list[object]:
    """Returns the results of a method as a list. Another sequence, or a generator, may run code of the state machine later."""
    results = method(*arguments)
    return results if type(results) is list else list(results)


class Reader(StateMachine):
    """Takes the place of a state machine in the reads of a group with marks. A read may find the state damaged."""

    def __init__(self, machine: StateMachine, applier: Applier) -> None:
        self._machine, self._applier = machine, applier

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        applier = self._applier
        if applier.damage is None:
            try:
                caught_damage()
                answers = _computed(self._machine.read_batch, queries)
                if (caught := caught_damage()) is None:
                    return answers
                applier.damaged(caught)  # a query has made an answer of it
            except DamagedState as error:
                applier.damaged(error)
        raise applier.state.explain(
            NotAvailable(
                f"the stored state of this node is damaged ({applier.damage}), and the node builds it again; nothing was "
                "read. Try again, or try another node"
            )
        )
