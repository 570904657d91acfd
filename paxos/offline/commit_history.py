"""Lists the calls of a typed group, with their outcomes and their rows. It needs no class of the user.

Only the state before a commit tells whether the commit is void, and how its rows are encoded. So the commits are replayed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from paxos.group.system.agreed import wall_of
from paxos.group.system.answers import Runs
from paxos.group.system.records import Commit
from paxos.machine.calls import split_user
from paxos.offline.moments import Gap, Moment, between, has_reached
from paxos.offline.replay import GroupSource, OfflineReplica, replica
from paxos.typed.codec.class_codec import BareResults
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.commits.commit_applier import commits_of
from paxos.typed.outcomes import for_people
from paxos.typed.tables._keys import decode_key
from paxos.typed.tables.applied_state import LoggedChange, read_changes
from paxos.typed.tables.enum_keys import KeyEnum, with_enums
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import NO_STATE, StoredState
from paxos.typed.tables.view import Recorded

#: Stands for a row that the log lacks, because a later call of its commit has replaced it.
OVERWRITTEN: Final = "<overwritten>"


class RowChange(NamedTuple):
    """One change, by stored names. ``kind`` is put, delete or clear. An attribute has the table "", and its name as the key."""

    kind: str
    table: str
    key: object = None
    row: object = None


@dataclass(slots=True)
class CommittedCall:
    """A command or a timer that has run. It may also be the first state or a change of the schema, with a name in brackets."""

    machine: int
    command: str
    result: object = None
    error: str | None = None
    """Why the command has changed nothing, as in "raised KeyError: 7". None: it has a result."""
    changes: list[RowChange] = field(default_factory=list)
    user: str | None = None
    """The sender of a built-in command. None for other calls, and for those from the process of a node."""


def committed_calls(
    source: GroupSource, since: Moment, before: Moment, gap: Gap
) -> Iterator[tuple[int, int, float | None, CommittedCall]]:
    """Yields each call of a valid commit, after its instance, its index there, and its time. See :func:`between`."""
    with replica(source.without_code(), source) as copy:
        reader = _Reader(copy)
        for instance, time, _ in between(reader.replay(source, since, before), since, before, source, gap):
            for index, call in enumerate(reader.calls()):
                yield instance, index, time, call


class _Layout:
    """Decodes the changes of one state machine."""

    def __init__(self, state: StoredState) -> None:
        self._key_types = {name: with_enums(each.key_type, KeyEnum.with_texts) for name, each in state.tables.items()}
        self._codec = BareCodec(Recorded.decode(state.recorded).forms if state.recorded else {})

    def decode(self, table: str, change: LoggedChange) -> RowChange:
        if change.kind == "clear":
            return RowChange(change.kind, table)
        key = _read(partial(decode_key, self._key_types[table]) if table else bytes.decode, change.key)
        if change.kind == "delete":
            return RowChange(change.kind, table, key)
        row = _read(self._codec.decode_row, change.value) if change.value else OVERWRITTEN
        return RowChange(change.kind, table, key, row)


def _read(decode: Callable[[bytes], object], data: bytes) -> object:
    try:
        return decode(data)
    except (Malformed, MissingResource, ValueError) as error:  # such as a time zone that this machine lacks
        return f"<{len(data)} bytes that this process cannot read: {error}>"


class _Reader:
    """Replays a group, and decodes the valid commits of the last instance on demand."""

    def __init__(self, copy: OfflineReplica) -> None:
        self._copy, self._chain = copy, commits_of(copy.state.system)
        self._chain.watchers.append(self._note)
        self._results = BareResults()
        self._layouts: dict[int, _Layout] = {}
        # For each commit and state machine: its id, the commit, its layout, and the name for changes before the first call.
        self._found: list[tuple[int, Commit, _Layout, str]] = []

    def replay(self, source: GroupSource, since: Moment, before: Moment) -> Iterable[tuple[int, Runs]]:
        """Applies and yields the instances. It leaves out those for which the source has no state."""
        copy, latest = self._copy, since if isinstance(since, int) else 0
        start = max([source.first, *(each.instance for each in source.checkpoints if each.instance <= latest)])
        for instance, runs in source.instances(start):
            if instance != copy.next:
                if (manifest := source.checkpoint_at(instance)) is None:
                    continue
                copy.restore(source.store, manifest)
                states = self._chain.states.items()
                self._layouts = {id_: _Layout(state.pinned()) for id_, state in states if state.has_layout}
            self._found.clear()
            if not has_reached(before, instance, wall_of(runs)):  # the group may have failed at that moment
                copy.apply(instance, runs)
            yield instance, runs

    def _note(self, instance: int, commit: Commit, is_valid: bool) -> None:
        for id_, changes in commit.changes.items() if is_valid else ():
            name = "(schema)" if id_ in self._layouts else "(start)"
            first = next(read_changes(changes), None)
            if first is not None and first.kind == "layout":
                self._layouts[id_] = _Layout(NO_STATE.laid_out(first.value))
            self._found.append((id_, commit, self._layouts[id_], name))

    def calls(self) -> Iterator[CommittedCall]:
        for each in self._found:
            yield from self._calls_of(*each)

    def _calls_of(self, machine: int, commit: Commit, layout: _Layout, first_name: str) -> list[CommittedCall]:
        requests = [each for each in commit.requests if each.machine == machine]
        outcomes = (outcome for each in requests for outcome in each.outcomes if isinstance(outcome, bytes))
        calls: list[CommittedCall] = []
        for change in read_changes(commit.changes[machine]):
            if change.kind == "call":
                result, error = for_people(next(outcomes, b""), self._results)
                name, user = split_user(change.key.decode(errors="replace"))
                calls.append(CommittedCall(machine, name, result, error, user=user))
            elif change.kind == "timer":
                calls.append(CommittedCall(machine, change.key.decode(errors="replace")))
            elif not calls:
                calls.append(CommittedCall(machine, first_name))
            if change.table is not None and not change.in_index:
                calls[-1].changes.append(layout.decode(change.table, change))
        return calls
