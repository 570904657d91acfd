"""Applies the commits of a typed group, each only on the state from which it was computed (rule 86).

Nodes, replays and tools share this code. It runs no code of the user. :mod:`paxos.typed.commits.committer` makes the commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import repeat
from typing import Final

from paxos.errors import ConfigError
from paxos.group.system import records as r
from paxos.group.system.answers import DONE, FULL, LOST, TAKEN, AnswerCode
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import StateMachine
from paxos.native.engine.engine_events import NOT_AVAILABLE_CODE, UNKNOWN_CODE, RequestEnd
from paxos.typed.releases.class_view import ClassView
from paxos.typed.replicated import join_node
from paxos.typed.tables.stored import tables_in

#: The answer to the requests of a void commit. Another attempt of their calls may be in a valid one.
VOID: Final = RequestEnd(UNKNOWN_CODE)
#: The answer to requests that the leader has given back.
NOT_RUN: Final = RequestEnd(NOT_AVAILABLE_CODE)


class CommitApplier:
    """Takes the values for ``COMMITS_ID``, as a state machine would. Use it on the applying thread only."""

    __slots__ = ("_emit", "_system", "calls", "large", "states", "view", "waits", "watchers")

    def __init__(self, machines: Mapping[int, StateMachine], system: SystemMachine) -> None:
        self._system = system
        for machine in machines.values():
            join_node(machine)
        own = system.agreed.own_class
        self.view = ClassView(machines, "" if own is None else own.checksum)
        self.states = self.view.states
        #: Whether reads must wait, because the class of this process does not show the state.
        self.waits = True
        self.large = {id_ for id_, machine in machines.items() if tables_in(machine)}
        self._emit = {id_: partial(system.events.add, id_) for id_ in machines}
        #: The number of calls in the valid commits of the last instance.
        self.calls = 0
        #: Called after each commit with its instance, the commit, and whether it was valid.
        self.watchers: list[Callable[[int, r.Commit, bool], object]] = []

    def hide(self) -> None:
        """Lets reads wait until :meth:`show`. Call this before a restore."""
        self.waits = True

    def show(self) -> None:
        """Call this after a restore."""
        self.waits = not self.view.show()

    def apply_batch(self, instance: int, values: Iterable[bytes]) -> list[object]:
        """Applies records, each followed by its receipts. The result of a receipt is the answer to its request."""
        results: list[object] = []
        answers: Iterator[object] = iter(())
        self.calls = 0
        for value in values:
            if value.startswith(r.RECEIPT):
                results.append(next(answers, VOID))  # also the receipts of a skipped commit end here
            else:
                result, found = self._apply(instance, r.decode(value))
                results.append(result)
                answers = iter(found)
        return results

    def _apply(self, instance: int, record: r.Record | None) -> tuple[object, Iterable[object]]:
        """Returns the result of a record, and the answers for its receipts."""
        if type(record) is r.Commit:
            is_valid = record.base == self._system.commit_base
            answers = self._apply_commit(instance, record) if is_valid else []
            for watcher in self.watchers:
                watcher(instance, record, is_valid)
            return DONE, answers
        match record:
            case r.ValuePart():
                return TAKEN if self._system.parts.add(instance, record) else LOST, ()
            case r.JoinParts():
                whole = self._system.parts.join(record)
                return (LOST, ()) if whole is None else self._apply(instance, r.decode(whole))
            case r.GiveBack():
                return DONE, repeat(NOT_RUN, record.not_run)
        raise ValueError(f"instance {instance} has a commit that cannot be read")

    def _apply_commit(self, instance: int, commit: r.Commit) -> list[object]:
        system = self._system
        for id_, changes in commit.changes.items():
            if id_ not in self.states:
                raise ConfigError(f"instance {instance} changes state machine {id_}, which this node does not have")
            self.states[id_].apply_changes(changes, self._emit[id_])
        system.commit_base = commit.id
        system.agreed.take_commit(commit)
        system.parts.clear()  # they are from earlier leaders, which can no longer remove them
        if commit.changes:
            for id_, state in self.states.items():
                # Nodes compare results sooner than digests (rule 19). 63-bit numbers are the fastest to checksum.
                system.results.tally.add(instance, id_, [state.checksum() >> 1])
                if not state.is_shown:
                    self.show()
        return [self._answer(request, commit.steady) for request in commit.requests]

    def _answer(self, request: r.Answered, time: int) -> object:
        outcomes = request.outcomes
        self.calls += len(outcomes)
        if outcomes and type(outcomes[-1]) is int:
            not_run = outcomes.count(AnswerCode.NOT_RUN)
            self.calls -= not_run
            if not request.record:
                prefix = outcomes[:-not_run]
                return RequestEnd(results=[*prefix, *[AnswerCode.NOT_RUN] * not_run]) if prefix else NOT_RUN
        if not request.record:
            return outcomes[0] if len(outcomes) == 1 else RequestEnd(results=outcomes) if outcomes else DONE
        # The leader does not foresee what its commit lets the tables forget. If that has made room, the caller tries again.
        record, callers, keys = r.decode(request.record), self._system.callers, self._system.agreed.keys
        if type(record) is r.Calls:
            answer = callers.take_outcomes(record, time, outcomes)
            return NOT_RUN if answer is FULL and callers.refusal(record, time, 0) is None else answer
        if not isinstance(record, (r.KeyedCalls, r.AbandonKey)) or not outcomes:
            raise ValueError(f"a commit answers the record {request.record[:20]!r}, which is no request")
        if all(each == AnswerCode.FULL for each in outcomes) and keys.room(record.user):
            return NOT_RUN
        if isinstance(record, r.KeyedCalls):
            return keys.take_outcomes(record, time, outcomes)
        return keys.take_abandoned(record, time, outcomes[0])


def commits_of(system: SystemMachine) -> CommitApplier:
    """Returns the typed state of a typed group. The kernel knows only a part of its attributes."""
    assert isinstance(system.commits, CommitApplier)
    return system.commits
