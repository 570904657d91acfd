"""Replays a group from an archive, and compares its values, its results and its state with what the nodes have applied."""

import io
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from msgspec import ValidationError, msgpack

from paxos.errors import PaxosError, StateMachineFailed
from paxos.group.system.machines import Machines, ValueBlocked
from paxos.group.system.records import WriteSet
from paxos.machine.statemachine import StateMachine
from paxos.offline.backups.archive_reader import ArchiveSource
from paxos.offline.replay import replica
from paxos.testing.cluster import Cluster, Violation
from paxos.typed.bookkeeping import applied_state
from paxos.typed.write_sets._write_set_applier import write_sets_of
from simulation.disk_ledgers import DiskLedger
from simulation.ledgers import AnyLedger, Entry, Ledger, Stumble
from simulation.poisoned_values import POISON, Poisoned
from simulation.restarts import copy_as
from simulation.sql_writers import SimDatabase
from simulation.workload import Registers

__all__ = ["RestoredRegisters", "check_state", "entries_in", "length_of"]

History = Sequence[tuple[Sequence[bytes], Sequence[object]]]


class RestoredRegisters(Registers):
    """A replay refuses a state machine that stores its state itself."""

    last_applied = StateMachine.last_applied


def length_of(cluster: Cluster, group: int) -> int:
    """Returns the number of instances of a group that some node has applied."""
    recorded = min((len(history) for (id_, _), history in cluster.histories.items() if id_ == group), default=0)
    # The history of a typed group ends with its last write set.
    sides = [
        side for each in cluster.replicas if (side := each.side(group)) and side.applier.machines.agreed.typed_ids()
    ]
    return max([recorded, *(side.applied + 1 for side in sides)])


def entries_in(results: Sequence[Any], *, on_disk: bool) -> Iterator[Entry]:
    """Yields the entries among the encoded results of a ledger."""
    decode = partial(msgpack.decode, type=Entry) if on_disk else AnyLedger.decline("", b"").method.result
    for data in results:
        with suppress(ValidationError, PaxosError, Stumble):  # the result is no entry
            if isinstance(entry := decode(data), Entry):
                yield entry


def check_state(cluster: Cluster, source: ArchiveSource, code: Any, settled: bool) -> Counter[str]:
    """Returns what was compared. ``settled``: the operator has skipped all poisoned values. Raises Violation."""
    hits: Counter[str] = Counter()

    def apply_one(id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        results, history = Machines._apply_to_machine(copy.state, id_, instance, values), histories[id_]
        if instance < len(history):  # a group may be dropped before any node has applied its last values
            hits["instances compared"] += 1
            old_values, old = history[instance]
            if [*values] != [*old_values] or results != old:
                raise Violation(f"instance {instance} gives {results!r}, but the nodes had {old!r}")
        return results

    def compare_write_set(instance: int, write_set: WriteSet, is_valid: bool) -> None:
        states = write_sets_of(copy.state.system).states
        checksums = {id_: state.checksum() for id_, state in states.items()} if is_valid else None
        key = source.id, instance, write_set.id
        hits["write sets compared"] += key in cluster.write_sets
        if (old := cluster.write_sets.get(key, checksums)) != checksums:
            raise Violation(f"a write set of instance {instance} gives {checksums}, but the nodes had {old}")

    # With a revision, the replay also compares the checksums of results and states that the nodes have put into the log.
    with replica(code, source, revision=0) as copy:
        histories = {id_: cluster.histories.get((source.id, id_), []) for id_ in copy.machines}
        for manifest in source.checkpoints:
            copy.restore(source.store, manifest)
        version = max(copy.state.agreed.in_force, 1)
        if copy.state.agreed.typed_ids():
            write_sets_of(copy.state.system).watchers.append(compare_write_set)
        else:
            copy.state._apply_to_machine = apply_one  # type: ignore[method-assign]
        try:
            for instance, runs in source.instances(copy.next):
                copy.apply(instance, runs)
        except StateMachineFailed as error:
            if settled or not isinstance(error.__cause__, Poisoned | ValueBlocked):
                raise Violation(str(error)) from error
            return hits
        if copy.next != source.end:
            raise Violation(f"the values end before instance {copy.next}, and not {source.end}")
        for machine, history in zip(copy.machines.values(), histories.values(), strict=True):
            if 0 < source.end <= length_of(cluster, source.id) and not _has_state(machine, history, source.end):
                raise Violation(f"{type(machine).__name__} has a wrong state before instance {source.end}")
    hits["restores"] += 1
    hits["restores from a checkpoint"] += len(source.checkpoints)
    hits["restores across an upgrade"] += copy.state.agreed.in_force > version
    hits["restores across a skip"] += any(source.first <= each < source.end for each in source.skips.instances)
    return hits


def _has_state(machine: StateMachine, history: History, end: int) -> bool:
    if isinstance(machine, Registers):
        model = Registers()
        for instance, (values, _) in enumerate(history[:end]):
            model.apply_batch(instance, values)
        return (machine.instance, machine.state) == (model.instance, model.state)
    if isinstance(machine, AnyLedger):  # the simplest class fits the state of each release
        machine = copy_as(Ledger, machine) if applied_state(machine).has_layout else Ledger()
    if isinstance(machine, AnyLedger | DiskLedger):
        entries, on_disk = set(machine.entries()), isinstance(machine, DiskLedger)
        made = [(at, each) for at, (_, results) in enumerate(history) for each in entries_in(results, on_disk=on_disk)]
        return all((each in entries) == (at < end) for at, each in made) and all(e.request != POISON for e in entries)
    if isinstance(machine, SimDatabase):
        machine.snapshot(cast("Any", io.BytesIO()))()  # it compares its pages with those of the writers
    return True
