"""Lists the calls of a typed group, with their outcomes and their rows. It needs no class of the user.

Only the state before a write set tells whether it is void, and how its rows are encoded. So the write sets are replayed.

A *typed* group runs a ``Replicated`` class. Its leader runs the calls, and proposes a *write set*: their outcomes, and the rows
that they have changed. A chosen write set is *void*, and has no effect, if it was computed from another state than the one that
it follows. The *layout* is the schema in a state, which says how rows are encoded.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from paxos.group.system.agreed import wall_of
from paxos.group.system.answers import Runs
from paxos.group.system.records import Answered, KeyedCalls, Refusal, WriteSet
from paxos.machine.calls import split_user
from paxos.offline.moments import Gap, Moment, between, has_reached
from paxos.offline.replay import GroupSource, OfflineReplica, replica
from paxos.typed.codec.class_codec import BareResults
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.outcomes import for_people, reason_in
from paxos.typed.tables._journal import INIT_MARK, split_changes
from paxos.typed.tables._keys import decode_key
from paxos.typed.tables.applied_state import LoggedChange, read_changes
from paxos.typed.tables.enum_keys import KeyEnum, with_enums
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import NO_STATE, StoredState
from paxos.typed.tables.view import Recorded
from paxos.typed.write_sets._admission import KEY_BYTES
from paxos.typed.write_sets._write_set_applier import write_sets_of

#: Stands for a row that the log lacks, because a later call of its write set has replaced it.
OVERWRITTEN: Final = "<overwritten>"


class RowChange(NamedTuple):
    """One change, by stored names. ``kind`` is put, delete or clear. An attribute has the table "", and its name as the key."""

    kind: str
    table: str
    key: object = None
    row: object = None


@dataclass(slots=True)
class LoggedCall:
    """A command or a timer that has run. It may also be the first state or a change of the schema, with a name in brackets."""

    machine: int
    command: str
    result: object = None
    error: str | None = None
    """Why the command has changed nothing, as in "raised KeyError: 7". None: it has a result."""
    changes: list[RowChange] = field(default_factory=list)
    user: str | None = None
    """The sender of a built-in command. None for other calls, and for those from the process of a node."""


def logged_calls(
    source: GroupSource, since: Moment, before: Moment, gap: Gap
) -> Iterator[tuple[int, int, float | None, LoggedCall]]:
    """Yields each call of a valid write set, after its instance, its index there, and its time. See :func:`between`."""
    with replica(source.without_code(), source) as copy:
        reader = CallReader()
        for instance, time, _ in between(_replay(copy, reader, source, since, before), since, before, source, gap):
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


def _replay(
    copy: OfflineReplica, reader: CallReader, source: GroupSource, since: Moment, before: Moment
) -> Iterable[tuple[int, Runs]]:
    """Applies and yields the instances, each while ``reader`` has its calls. It leaves out those without a state."""
    chain, latest = write_sets_of(copy.state.system), since if isinstance(since, int) else 0
    chain.watchers.append(lambda _, write_set, is_valid: reader.add(write_set) if is_valid else None)
    start = max([source.first, *(each.instance for each in source.checkpoints if each.instance <= latest)])
    for instance, runs in source.instances(start):
        if instance != copy.next:
            if (manifest := source.checkpoint_at(instance)) is None:
                continue
            copy.restore(source.store, manifest)
            reader.start_from({id_: state.pinned() for id_, state in chain.states.items() if state.has_layout})
        reader.clear()
        if not has_reached(before, instance, wall_of(runs)):  # the group may have failed at that moment
            copy.apply(instance, runs)
        yield instance, runs


class CallReader:
    """Takes the valid write sets of a group in their order, and decodes their calls on demand."""

    def __init__(self) -> None:
        self._results = BareResults()
        self._layouts: dict[int, _Layout] = {}
        # For each write set and state machine: its id, the write set, and the layout before it. None: it has the first state.
        self._found: list[tuple[int, WriteSet, _Layout | None]] = []

    def start_from(self, states: Mapping[int, StoredState]) -> None:
        """Takes the states of a checkpoint, which the next write set follows."""
        self._layouts = {id_: _Layout(state) for id_, state in states.items()}

    def add(self, write_set: WriteSet) -> None:
        for id_, changes in write_set.changes.items():
            self._found.append((id_, write_set, self._layouts.get(id_)))
            for kind, _, value in split_changes(changes):
                if kind == "layout":  # it may follow calls
                    self._layouts[id_] = _Layout(NO_STATE.laid_out(value))

    def clear(self) -> None:
        """Forgets the calls so far."""
        self._found.clear()

    def calls(self) -> Iterator[LoggedCall]:
        for each in self._found:
            yield from self._calls_of(*each)

    def _calls_of(self, machine: int, write_set: WriteSet, layout: _Layout | None) -> list[LoggedCall]:
        requests = [each for each in write_set.requests if each.machine == machine]
        outcomes = (outcome for each in requests for outcome in self._outcomes_of(each))
        calls: list[LoggedCall] = []
        for change in read_changes(write_set.changes[machine]):
            if change.kind == "call":
                result, error = next(outcomes, (None, "has no outcome in the log"))
                name, user = split_user(change.key.decode(errors="replace"))
                calls.append(LoggedCall(machine, name, result, error, user=user))
            elif change.kind == "timer":
                calls.append(LoggedCall(machine, change.key.decode(errors="replace")))
            elif change.kind == "layout":
                calls.append(LoggedCall(machine, "(start)" if layout is None else "(schema)"))
                layout = _Layout(NO_STATE.laid_out(change.value))
            elif not calls:  # a later step of a schema change
                calls.append(LoggedCall(machine, "(schema)"))
            is_init_mark = change.table == "" and change.key.startswith(INIT_MARK.encode())
            if change.table is not None and not change.in_index and not is_init_mark:
                assert layout is not None
                calls[-1].changes.append(layout.decode(change.table, change))
        return calls

    def _outcomes_of(self, request: Answered) -> Iterator[tuple[object, str | None]]:
        """Yields the result and the error of each call that the leader has tried. Only these have a mark in the changes."""
        refused: set[bytes] = set()
        for at, outcome in enumerate(request.outcomes):
            if isinstance(outcome, bytes):
                yield for_people(outcome, self._results)
            elif isinstance(outcome, Refusal):
                start = KeyedCalls.LAYOUT.size + KeyedCalls.CALL_BYTES * at
                key = request.record[start : start + KEY_BYTES]
                if key not in refused:  # a repetition within the batch has only got a copy of the refusal
                    refused.add(key)
                    yield None, reason_in(outcome.why)
