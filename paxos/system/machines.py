"""Applies the values of an instance to the state machines. If this fails, finds the value that caused the failure.

Nodes and mirrors use the same code, so that they get the same state.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, Sequence

from paxos.engine._receiver import Batch
from paxos.errors import ConfigError, StateMachineFailed
from paxos.machine.statemachine import StateMachine
from paxos.protocol._codec import checksum
from paxos.system.agreed import Agreed
from paxos.system.group_table import GROUPS, GroupTable
from paxos.system.results import Results
from paxos.system.sessions import AGREED, SESSIONS, SessionTable, Step
from paxos.system.skip_list import SKIPS, Runs, SkipList, ValueId

__all__ = ["Machines"]


class Machines:
    """All state machines of a group in a node or a mirror, including those of the library. Applies whole instances.

    ``last`` has the last instance that each state machine has applied. The state machine gets no earlier instances. Only the
    first group has a ``table`` of groups.
    """

    def __init__(
        self,
        machines: Mapping[int, StateMachine],
        last: MutableMapping[int, int],
        skips: SkipList,
        results: Results | None = None,
        table: GroupTable | None = None,
    ) -> None:
        self._machines = machines
        #: The id of the state machine, if there is only one.
        self._only = next(iter(machines)) if len(machines) == 1 else None
        self._sessions = SessionTable()
        self._last = last
        #: Compares the results with those of other nodes. None: the results are not compared.
        self.results = results
        #: More state machines of the library, by id. They get only the values that are meant for them.
        self.hidden: Mapping[int, StateMachine] = {} if table is None else {GROUPS: table}
        self.agreed = Agreed(machines, last)
        if table is not None:
            table.first_of_kind = self.agreed.first_of_kind
        for id_ in self.machines:
            last.setdefault(id_, -1)
        #: The values to leave out (rule 33).
        self.skips = skips
        #: The value that a state machine could not apply. None: there is none, or it is not known.
        self.failed: ValueId | None = None
        self._failed_at: tuple[int, int] | None = None  # the same value as (state machine, index in its batch)

    @property
    def machines(self) -> dict[int, StateMachine]:
        """The state machines by id, including those of the library."""
        return {**self._machines, SESSIONS: self._sessions, AGREED: self.agreed, **self.hidden}

    def apply(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Applies all values of an instance. Returns the results for each entry of ``runs``."""
        if instance in self.skips.instances:
            if (value := self.skips.undecided(instance)) is not None:
                self.failed = value
                raise StateMachineFailed("this node has agreed to skip the value, but the cluster has not decided yet")
            runs = self.skips.leave_out(instance, runs)
        step, agreed = None, self.agreed
        try:
            if agreed.plain:
                if len(runs) == 1 and runs[0][0] == self._only:  # in a node with many groups, this is the usual case
                    return [self._apply_one(self._only, instance, runs[0][1])]
                if not any([id_ in (SESSIONS, AGREED) for id_, _ in runs]):
                    return self._apply_runs(instance, runs)
            agreed.begin(instance, runs)
            if any([id_ in (SESSIONS, AGREED) for id_, _ in runs]):
                step = self._sessions.unwrap(instance, runs, agreed.take)
            values = runs if step is None else step.runs
            agreed.check_values([id_ for id_, _ in values])
            results = self._apply_runs(instance, values)
            agreed.end()
            return results if step is None else step.wrap(results, self._machines)
        except BaseException:
            if self._failed_at is not None:
                place = (step or Step.of(runs)).place(*self._failed_at)
                self.blame(instance, place, [value for _, values in runs for value in values][place])
            raise

    def blame(self, instance: int, place: int, value: bytes) -> None:
        """Notes the value that a state machine could not apply."""
        self.failed = ValueId(instance, place, f"{checksum(value):08x}")

    def _apply_runs(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Calls ``apply_batch`` once per state machine. Returns the results for each entry of ``runs``."""
        values: dict[int, list[bytes]] = {id_: [] for id_ in self._machines}
        spans = []
        for id_, run in runs:
            if id_ not in values and id_ not in self.hidden and id_ != SKIPS:
                raise ConfigError(
                    f"instance {instance} has values for state machine {id_}, which this node does not have"
                )
            batch = values.setdefault(id_, [])
            spans.append((id_, len(batch), len(run)))
            batch += run
        skipped = values.pop(SKIPS, [])
        results = {id_: self._apply_one(id_, instance, batch) for id_, batch in values.items()}
        results[SKIPS] = [None] * len(skipped)
        return [results[id_][start : start + count] for id_, start, count in spans]

    def _apply_one(self, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        if instance <= self._last[id_]:
            return [None] * len(values)  # this state machine has applied the instance already
        batch = Batch(values) if len(values) != 1 else values.copy()
        try:
            machine = self._machines[id_] if id_ in self._machines else self.hidden[id_]
            results = machine.apply_batch(instance, batch)
        except BaseException:
            if (index := batch.last_taken() if isinstance(batch, Batch) else 0) is not None:
                self._failed_at = id_, index
            raise
        if len(results) != len(values):
            name = type(self._machines.get(id_)).__name__
            raise TypeError(
                f"{name}.apply_batch returned {len(results)} results for {len(values)} values of instance {instance}"
            )
        if self.results is not None and id_ in self._machines:
            self.results.note(id_, instance, results)
        # Copy other sequence types into a list here, because a type with errors could raise exceptions in later code.
        return results if type(results) is list else list(results)
