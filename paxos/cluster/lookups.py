"""Finds the group for a call that names it, although the table of groups on this node may be out of date (rule 42).

A call that finds a working group uses it: if that group is dropped already, its log has a tombstone, and the call cannot succeed.
Only a call that finds its group unknown or dropped asks the first group, with a linearizable read. Afterwards the table has
every create and drop that returned before the call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paxos.cluster.groups import Groups
from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, StateMachineFailed, UnknownGroup
from paxos.group._reads import MAX_WAITING
from paxos.group.group import Group
from paxos.members.known_leader import no_leader
from paxos.system.records import EMPTY
from paxos.tasks.completion import NOBODY, Completion, complete, complete_raised, complete_with, nanoseconds
from paxos.tasks.runner import Future, Tasks, run_call

__all__ = ["Absent", "Begin", "Lookups", "Reference"]

#: Begins a call in the group that was found. Gets the completion of the call, and the seconds that are left.
Begin = Callable[[Group, Completion, float], object]


class Reference:
    """The group of a handle. A new handle may know only the name. The first answer binds the handle to one group."""

    __slots__ = ("id", "name", "seen")

    def __init__(self, name: str, id_: int = 0) -> None:
        self.name = name
        #: The id of the group. 0: no group has answered yet.
        self.id = id_
        #: The id of the group that had the name when the handle was made. 0: this node may have been out of date then.
        self.seen = 0

    def see(self, id_: int) -> None:
        """Sets ``seen``."""
        self.seen = id_

    def bind(self, id_: int) -> None:
        """Notes the group that the handle has used. Only the first call counts."""
        self.id = self.id or id_


class Absent:
    """Takes the place of a group that did not run on this node when its handle was made. It asks no other node."""

    def __init__(self, groups: Groups, reference: Reference) -> None:
        self._groups = groups
        self._reference = reference

    def __getattr__(self, what: str) -> Any:
        group = self._groups.get(self._reference.name, self._reference.id)
        self._reference.bind(group.id)
        return getattr(group, what)


class _Call:
    """A call for a group. It is the completion of its own attempts."""

    __slots__ = ("_ask", "_begin", "_completion", "_group", "confirmed", "deadline", "reference")

    def __init__(
        self, reference: Reference, completion: Completion, deadline: int, begin: Begin, ask: Callable[[_Call], object]
    ) -> None:
        self.reference = reference
        self._completion = completion
        self.deadline = deadline
        self._begin = begin
        self._ask = ask
        self._group = 0  # the id of the group of the present attempt
        #: Whether the table has all changes from before this call.
        self.confirmed = False

    def attempt(self, group: Group, timeout: float) -> None:
        """Begins the call in this group. Raises the errors with which the group refuses the call at once."""
        self._group = group.id
        try:
            self._begin(group, self, timeout)
        except UnknownGroup as error:
            self.set_exception(error)

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, result: object, /) -> None:
        self.reference.bind(self._group)
        complete(self._completion, result)

    def set_raised(self, error: BaseException, /) -> None:
        self.reference.bind(self._group)
        complete_raised(self._completion, error)

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, UnknownGroup) and not self.confirmed and not self.reference.id:
            self.reference.see(0)
            self._ask(self)  # the group was dropped, and a new one may have its name
        else:
            complete_with(self._completion, error)


class Lookups:
    """Runs the calls for named groups at one node. ``tasks`` are those of the node. May be used on any thread."""

    def __init__(self, groups: Groups, tasks: Tasks) -> None:
        self._groups = groups
        self._tasks = tasks
        self._waits: dict[Future[None], _Call] = {}  # the calls that wait for their groups, in order

    def find(self, name: str, id_: int) -> Group | None:
        """Like :meth:`Groups.find`. Also returns None while calls wait for this name, so that no call overtakes them."""
        if self._waits and any(call.reference.name == name for call in self._waits.copy().values()):
            return None
        return self._groups.find(name, id_)

    def call(self, reference: Reference, completion: Completion, timeout: float, begin: Begin) -> None:
        """Finds the group, and begins a call there. ``timeout`` is in seconds. Raises the errors that are certain at once."""
        call = _Call(reference, completion, self._tasks.now() + nanoseconds(timeout), begin, self._ask_first_group)
        if (group := self.find(reference.name, reference.id)) is None:
            self._ask_first_group(call)
        else:
            call.attempt(group, timeout)

    def _ask_first_group(self, call: _Call) -> None:
        if len(self._waits) >= MAX_WAITING:
            call.set_exception(Overloaded(f"{MAX_WAITING} calls are waiting for unknown groups: try again later"))
        else:
            run_call(self._wait(call), NOBODY)

    async def _wait(self, call: _Call) -> None:
        """Keeps a call in line until its own task has begun it, or that of another call."""
        begun: Future[None] = Future()
        self._waits[begun] = call
        self._tasks.start(self._find_and_begin(call), begun)
        try:
            await begun
        except Exception as error:
            call.set_exception(error.with_traceback(None))
        finally:
            del self._waits[begun]

    async def _find_and_begin(self, call: _Call) -> None:
        reference = call.reference
        await self._catch_up(call)
        call.confirmed = True
        async for _ in self._tasks.attempts(call.deadline):
            if self._groups.has_followed(reference.name):
                break
        group = self._groups.get(reference.name, reference.id)
        alive = not group.state.tombstoned
        # Later calls go with this one. Otherwise a call that finds the group at once could overtake them.
        for begun, other in self._waits.copy().items():
            if begun.done():
                continue  # the thread of that call is about to take it out of the line
            if other is call or (alive and other.reference.name == group.name and other.reference.id in (0, group.id)):
                try:
                    if not other.done():
                        other.attempt(group, self._left(other))
                except Exception as error:  # the group has refused the call
                    other.set_exception(error)
                begun.set_result(None)

    async def _catch_up(self, call: _Call) -> None:
        """Waits until this node has applied all that the first group has chosen before now."""
        first = self._groups.first
        answer: Future[object] = Future()
        seconds = self._left(call)
        try:
            if first.state.follows_cluster:  # a failed group answers no reads, so a record takes the place of the read
                first.proposals.submit_cluster_record(answer, EMPTY, seconds)
            else:
                first.reads.submit(answer, (), False, first.proposals.machine, "linearizable", None, seconds)
            await answer
        except (NotAvailable, OutcomeUnknown, StateMachineFailed) as error:
            refusal = None if first.state.follows_cluster else first.state.refusal(None, "call")
            why = refusal or "no leader has answered in time. Try again, or try another node"
            if not refusal and not first.engine.node.formed():
                why = f"there was {no_leader(round(seconds, 1), False, first.engine.node.peers())}"
            raise NotAvailable(
                f"this node must ask the first group which group has the name {call.reference.name!r}, but {why}"
            ) from error

    def _left(self, call: _Call) -> float:
        return max(call.deadline - self._tasks.now(), 0) / 1e9
