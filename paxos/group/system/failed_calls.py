"""Compares the calls that have raised an undeclared exception here with the verdicts in the log (rule 64).

A :class:`paxos.group.system.records.Verdict` names all failed calls in a range of instances. Only the first verdict on an
instance has an effect. :mod:`paxos.group.checks.failed_call_vote` writes these records. This module applies them, in a node, a
mirror and a replay alike.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from paxos.group.system.agreed import Agreed
from paxos.group.system.answers import Runs
from paxos.group.system.deploy.initial import initial_checksums, other_initial
from paxos.group.system.records import SYSTEM_ID, Check, Failure, GroupSchema, Verdict, decode, sized, take_sized
from paxos.group.system.results import OtherResults
from paxos.group.system.skip_list import ValueId
from paxos.machine.codec.classes import type_name
from paxos.machine.failed_calls import REPORTS
from paxos.machine.replicated import Replicated
from paxos.machine.statemachine import StateMachine, unwrapped
from paxos.native.engine._receiver import json_records
from paxos.native.protocol._codec import checksum

_BEGINNINGS: Final = Check.BEGINNING, Verdict.BEGINNING
_LONGEST_JSON_BYTES: Final = 1 << 28  # the maximum size of the JSON text in a snapshot, in bytes
_LONGEST_NAME_BYTES: Final = 100  # the maximum size of `Failure.what`, in bytes
_NO_FAILURE: Final = Failure(0, 0, "no call has failed")


class OtherOutcome(OtherResults):
    """The calls of ``instance`` that have failed on this node differ from those in the verdict."""


class OtherInitial(OtherOutcome):
    """``__init__`` has given an attribute a different value on this node than in the rest of the group."""


@dataclass(slots=True)
class LocalFailures:
    """The exceptions that this process has caught in one instance. Empty if no call has failed."""

    #: The first exception for each text such as "Bank.pay has raised KeyError".
    errors: dict[str, Exception] = field(default_factory=dict)
    #: The first failed command. ``position`` is (state machine, index in its batch). ``value`` is its id for an operator's skip.
    position: tuple[int, int] | None = None
    value: ValueId | None = None


def comparisons_in(runs: Runs) -> list[Check | Verdict]:
    """Returns the Check and Verdict records of an instance. Both refer to earlier instances."""
    found = []
    for id_, data in json_records(runs):
        if id_ == SYSTEM_ID and data.startswith(_BEGINNINGS) and isinstance(record := decode(data), Check | Verdict):
            found.append(record)
    return found


def as_verdict(record: Check | Verdict, judged: int) -> Verdict | None:
    """Returns the new verdict that a record implies, or None. The instances below ``judged`` already have their verdicts."""
    if isinstance(record, Verdict):
        return record if judged <= record.first < record.end else None
    # No node sends a checksum while it waits for a verdict. So a Check implies that no further call failed on a majority.
    end = max([each.end for each in record.checksums if each.results is not None], default=0)
    return Verdict(judged, end) if end > judged else None


def first_difference(ours: Iterable[tuple[int, int]], theirs: Iterable[tuple[int, int]], end: int) -> int:
    """Returns the first instance at which two lists of (instance, checksum) differ, but at most ``end``."""
    return min([end, *(instance for instance, _ in {*ours} ^ {*theirs})])


class FailedCalls:
    """The failed calls of one copy of the state of a group. It is a part of the system state machine.

    ``revision`` is that of :class:`paxos.group.system.results.Results`. Any thread may read ``doubt``.
    """

    __slots__ = ("_agreed", "_reports", "_revision", "_watcher", "doubt", "judged", "open", "raised", "unreported")

    def __init__(self, machines: Mapping[int, StateMachine], agreed: Agreed, revision: int | None) -> None:
        self._agreed = agreed
        self._revision = revision
        #: The verdicts applied so far cover all instances below this one.
        self.judged = 0
        #: The failures from instance ``judged`` on. A node may know their verdict already, because it reads ahead in the log.
        self.open: dict[int, Failure] = {}
        #: The instances in ``open`` whose verdict is not known.
        self.raised: dict[int, LocalFailures] = {}
        #: The first instance in ``raised``, or None. While it is set, the node must not reveal anything about its state.
        self.doubt: int | None = None
        #: (instance, exception) for each text of ``LocalFailures.errors`` that has a verdict. Removed when the node reports it.
        self.unreported: dict[str, tuple[int, Exception]] = {}
        self._watcher: Callable[[], object] = int
        self._reports = []
        agreed.typed.watch(partial(self._note_initial, machines))
        for id_, machine in machines.items():
            root = unwrapped(machine)
            if isinstance(root, Replicated):
                REPORTS[id(root)] = report = partial(self._note, id_, root)
                self._reports.append(report)

    def watch(self, call: Callable[[], object]) -> None:
        """Calls ``call`` whenever the node starts to wait for a verdict, on the thread of the state machine."""
        self._watcher = call

    def report(self, what: str, instance: int, error: Exception) -> None:
        """Lets the node report a failed call that needs no verdict (rule 78)."""
        self.unreported[what] = instance, error
        self._watcher()

    def _begin_doubt(self, instance: int) -> Failure:
        if instance not in self.raised:
            self.raised[instance] = LocalFailures()
            self.open[instance] = _NO_FAILURE._replace(instance=instance)
        if self.doubt is None:
            self.doubt = instance
            self._watcher()
        return self.open[instance]

    def _note_initial(self, machines: Mapping[int, StateMachine], schemas: GroupSchema) -> None:
        for id_, schema in schemas.items():
            if found := tuple(initial_checksums(id_, unwrapped(machines[id_]), schema)):
                before = self._begin_doubt(self._agreed.context.instance)
                self.open[before.instance] = before._replace(initial=before.initial + found)

    def _note(self, machine: int, root: Replicated, name: str, index: int | None, error: Exception) -> None:
        instance, kind = self._agreed.context.instance, type_name(type(error))
        what = f"{type(root).__name__}.{name} has raised {kind}"
        before, raised = self._begin_doubt(instance), self.raised[instance]
        first = before.what if raised.errors else what.encode()[:_LONGEST_NAME_BYTES].decode(errors="ignore")
        total = zlib.crc32(f"{machine} {index} {name} {kind};".encode(), before.checksum)
        self.open[instance] = Failure(instance, total, first, before.initial)
        raised.errors.setdefault(what, error)
        if raised.position is None and index is not None:
            raised.position = machine, index

    def locate(self, instance: int, values: list[bytes], index_of: Callable[[int, int], int]) -> None:
        """Sets ``LocalFailures.value`` after an instance. ``index_of`` turns a ``position`` into an index of ``values``."""
        if (raised := self.raised.get(instance)) is not None and raised.position is not None:
            index = index_of(*raised.position)
            raised.value = ValueId(instance, index, f"{checksum(values[index]):08x}")

    def first_error(self) -> tuple[int, str, Exception] | None:
        """Returns the instance, the text and the exception of the first failed call without a verdict."""
        return next(((at, *error) for at, each in self.raised.items() for error in each.errors.items()), None)

    def sure(self, end: int) -> int:
        """Returns the number of instances whose outcomes the node may reveal. ``end`` is the next instance."""
        return end if self.doubt is None else self.doubt

    def compare(self, verdict: Verdict, end: int) -> None:
        """Raises OtherOutcome if a verdict contradicts an instance below ``end``."""
        if self._agreed.typed.unchecked:
            return  # the operator has allowed other code, with any outcome
        named = {each.instance: each for each in verdict.failures}
        # The operator may have allowed other results. A failed call may then succeed in a replay.
        waived = None not in (verdict.revision, self._revision) and verdict.revision != self._revision
        # A failure from a checkpoint needs no verdict. A restored cluster has lost any verdict from after the checkpoint.
        for instance in sorted({*self.raised, *named}):
            ours, theirs = self.open.get(instance, _NO_FAILURE), named.get(instance, _NO_FAILURE)
            if instance >= min(end, verdict.end):
                continue
            if not waived and (why := other_initial(ours.initial, theirs.initial)):
                raise OtherInitial(why, instance)
            if ours.checksum != theirs.checksum and not (waived and theirs.checksum):
                what = f"the outcomes of instance {instance} (here {ours.what}; in the group {theirs.what})"
                raise OtherOutcome(what, instance)

    def confirm(self, end: int) -> None:
        """Marks the failures below instance ``end`` as settled. Their verdict must have passed :meth:`compare`."""
        for instance in [instance for instance in self.raised if instance < end]:
            for what, error in self.raised.pop(instance).errors.items():
                self.unreported[what] = instance, error
        self.doubt = next(iter(self.raised), None)

    def apply(self, instance: int, record: Check | Verdict) -> None:
        """Applies a record, before everything else in its instance. Raises OtherOutcome."""
        if (verdict := as_verdict(record, self.judged)) is not None and verdict.end <= instance:
            self.compare(verdict, instance)
            self.confirm(verdict.end)
            self.judged = verdict.end
            self.open = {at: each for at, each in self.open.items() if at >= verdict.end}

    def begin_at(self, first: int) -> None:
        """For a restored group: forgets the failures of the old log."""
        self.judged, self.open, self.raised, self.doubt = first, {}, {}, None

    # -- checkpoints

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the state to a checkpoint."""
        text = msgspec.json.encode((self.judged, list(self.open.values())))
        write(sized(text))

    def restore(self, take: Callable[[int], bytes]) -> None:
        """Reads the state. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        text = take_sized(take, _LONGEST_JSON_BYTES, "failed calls")
        self.judged, failures = msgspec.json.decode(text, type=tuple[int, list[Failure]])
        self.open = {each.instance: each for each in failures}
        self.raised, self.doubt = {}, None  # no node makes a checkpoint while it waits for a verdict
