"""Rebuilds an on-disk state after corruption (rule 58), and reopens it after the disk was full.

Such a state stores *marks*, which record its applied position; see :mod:`paxos.group.system.marked_machines`. A repair only
empties or reopens the files, and moves the applied position back. group_recovery.py then restores a checkpoint and replays the
log. The *table of groups* is the first group's list of all groups.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from paxos.alarm import Alarms
from paxos.errors import CorruptState, NotAvailable, caught_corruption, error_text
from paxos.group.applying.applier import Applier
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.scrub import StateScrub
from paxos.group.life_cycle.group_state import State, StateChange
from paxos.group.system.folders import is_full_disk
from paxos.group.system.marked_machines import MOST_REPAIRS, computed
from paxos.group.tasks.runner import Task, Tasks
from paxos.machine.statemachine import StateMachine, scrub_hook
from paxos.native.engine._node_engine import GroupEngine

#: Seconds between checks for free disk space, and between retries. A retry may fail because the freed space is still too small.
SPACE_CHECK_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 5.0


class Repair:
    """Repairs the state machines of one group with marks. Use it on the applying thread only."""

    def __init__(
        self, engine: GroupEngine, tasks: Tasks, applier: Applier, checkpoints: CheckpointManager, alarms: Alarms
    ) -> None:
        assert applier.marked is not None
        self._engine = engine
        self._tasks = tasks
        self._applier, self._marked, self._state = applier, applier.marked, applier.state
        self._checkpoints = checkpoints
        self._alarms = alarms
        self._waiting: Task | None = None  # the task that waits for disk space

    def begin(self, then: Callable[[], object]) -> None:
        """Rewinds the group to before instance 0, so that the replay rebuilds the state (rule 58).

        After a full disk, the group goes back only as far as its marks require. Calls ``then`` after success.
        """
        applier, marked, error = self._applier, self._marked, self._marked.corruption
        has_checkpoint = self._checkpoints.newest > 0
        assert error is not None
        if isinstance(error, CorruptState) and len(marked.repairs) > MOST_REPAIRS:
            self._give_up(
                error, f"It was built again {MOST_REPAIRS} times within an hour. Check the disk and the state machine"
            )
            return

        # The table of groups advances even while the group is stopped, and must not be rewound. So use the last chosen instance.
        seen = max(applier.applied, self._engine.chosen() - 1)

        def work() -> BaseException | None:
            try:
                if isinstance(error, CorruptState):
                    marked.empty_folders(error)
                else:
                    marked.reopen(seen)
            except Exception as failure:
                return failure
            return None

        def done(failure: BaseException | None, no_thread: BaseException | None) -> None:
            failure = failure or no_thread
            if failure is not None and (is_full_disk(failure) or not isinstance(error, CorruptState)):
                applier.fail(failure)
            elif failure is not None:
                # The repr of an OSError omits the file name.
                raised = f"{type(failure).__name__}: {error_text(failure)}"
                self._give_up(error, f"The repair has raised {raised}. Remove the cause")
            elif marked.has_state_in_memory and not has_checkpoint:
                self._give_up(
                    error, "Other state machines of the group are in memory, and have no checkpoint to go back to"
                )
            else:
                if isinstance(error, CorruptState):
                    marked.rewind_to_start(seen)
                applier.set_position_from_marks()
                then()

        applier.run_on_worker(work, done, marked.deletion_progress)

    def _give_up(self, error: BaseException, why: str) -> None:
        text = f"the stored state is corrupt: {error}. {why}"
        self._alarms.sound("state-corrupt", "%s. This node applies no values until its restart, but still votes", text)
        self._state.set_table_at(self._marked.table_reached(self._applier.applied))
        self._state.fail(error, text)

    def follow_failure(self) -> None:
        """Call this after the group has failed. If the cause is a full disk, waits for free space; no checkpoint is needed."""
        if (self._waiting is None or self._waiting.done()) and self._lacks_space():
            self._waiting = self._tasks.start(self._wait_for_space())

    def _lacks_space(self) -> bool:
        return self._state.value is State.FAILED and is_full_disk(self._state.error)

    async def _wait_for_space(self) -> None:
        pause = SPACE_CHECK_SECONDS
        while True:
            await self._tasks.sleep(pause)
            if not self._lacks_space():
                return
            pause = SPACE_CHECK_SECONDS
            if self._marked.has_state_in_memory and not self._checkpoints.newest:
                continue  # only a checkpoint can rewind a state in memory
            if await self._tasks.submit(self._marked.has_space) and self._lacks_space():
                assert self._state.error is not None
                self._alarms.log(logging.WARNING, "the disk has space again, so this node applies values again")
                self._marked.require_repair(self._state.error)
                self._applier.suspend()  # the recovery opens the files again, and continues after their last commit
                self._state.change(StateChange.RETRY)
                pause = RETRY_SECONDS


def state_scrubs(tasks: Tasks, appliers: Iterable[Applier]) -> Iterator[StateScrub]:
    """Yields a scrub function for each state on disk. If a scrub finds corruption, a repair starts."""

    async def scrub(applier: Applier, machine: StateMachine, piece: int) -> int:
        def current() -> bool:
            works = applier.state.serves and not applier.applying and applier.readable() >= 0
            return works and applier.machines.openings() == openings

        openings = applier.machines.openings()
        try:
            verify = scrub_hook(machine)(piece) if current() else None
            return 0 if verify is None else await tasks.run(verify)
        except CorruptState as error:
            # Ignore corruption in files that may have been replaced since.
            if current() and applier.repair_if_corrupt(error):
                raise
            return 0

    for applier in [each for each in appliers if each.marked is not None]:
        for machine in applier.machines.machines.values():
            yield partial(scrub, applier, machine)


class ReadGuard(StateMachine):
    """Wraps a state machine for the reads of a group with marks, and starts a repair if a read finds the state corrupt."""

    def __init__(self, machine: StateMachine, applier: Applier) -> None:
        self._paxos_wrapped, self._applier = machine, applier

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        applier = self._applier
        if applier.machines.corruption is None:
            try:
                caught_corruption()
                answers = computed(self._paxos_wrapped.read_batch, queries)
                if (caught := caught_corruption()) is None:
                    return answers
                applier.repair_if_corrupt(caught)  # the query caught CorruptState and returned an answer anyway
            except CorruptState as error:
                applier.repair_if_corrupt(error)
        raise applier.state.explain(
            NotAvailable(
                f"the stored state of this node is corrupt ({applier.machines.corruption}), and the node builds it again; "
                "nothing was read. Try again, or try another node"
            )
        )
