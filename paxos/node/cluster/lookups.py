"""Finds the group for a call that names it, although the table of groups on this node may be out of date (rule 42).

A call that finds a running group uses it. This is safe: if the group was already dropped, its tombstone makes the call fail.
Only a call that finds its group unknown or dropped asks the first group, with a linearizable read. Afterwards the table has
every create and drop that returned before the call.

The *first group* holds the table of groups. A *tombstone* is the last record in the log of a dropped group; see drops.py.
"""

from typing import Any

from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, StateMachineFailed, UnknownGroup
from paxos.group.calls._reads import MAX_WAITING_READS
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.leadership import no_leader
from paxos.group.system.group_names import checked_name
from paxos.group.system.records import EMPTY
from paxos.group.tasks.completion import NOBODY
from paxos.group.tasks.runner import Future, Tasks, run_call
from paxos.node.cluster._lookups import FastLookups, NamedCall, Reference
from paxos.node.cluster.groups import Groups

__all__ = ["Absent", "Lookups", "Reference"]


class Absent:
    """Takes the place of a group that did not run on this node when its handle was made. It asks no other node."""

    def __init__(self, groups: Groups, reference: Reference) -> None:
        self._groups = groups
        self._reference = reference

    def __getattr__(self, what: str) -> Any:
        group = self._groups.get(self._reference.name, self._reference.id)
        self._reference.bind(group.id)
        return getattr(group, what)


class Lookups(FastLookups):
    """Runs the calls for named groups at one node. ``tasks`` are those of the node. May be used on any thread."""

    def __init__(self, groups: Groups, tasks: Tasks) -> None:
        super().__init__(groups, tasks.now)
        self._tasks = tasks

    def _group_for(self, name: str, id_: int) -> GroupRuntime | None:
        """Returns the group for a new handle, or None if this node cannot identify the group yet."""
        try:
            return self._groups.find(checked_name("group", name), id_)
        except NotAvailable, UnknownGroup:
            return None  # as with a client, creating the handle succeeds, and only its calls fail

    def find(self, name: str, id_: int) -> GroupRuntime | None:
        """Like :meth:`Groups.find`. Also returns None while calls wait for this name, so that no call overtakes them."""
        if self._waits and any(call.reference.name == name for call in self._waits.copy().values()):
            return None
        return self._groups.find(name, id_)

    def _ask_first_group(self, call: NamedCall) -> None:
        if len(self._waits) >= MAX_WAITING_READS:
            call.set_exception(Overloaded(f"{MAX_WAITING_READS} calls are waiting for unknown groups: try again later"))
        else:
            run_call(self._wait(call), NOBODY)

    async def _wait(self, call: NamedCall) -> None:
        """Keeps a call queued until a task has begun it. That may be the task of another call."""
        begun: Future[None] = Future()
        self._waits[begun] = call
        self._tasks.start(self._find_and_begin(call), begun)
        try:
            await begun
        except Exception as error:
            call.set_exception(error.with_traceback(None))
        finally:
            del self._waits[begun]

    async def _find_and_begin(self, call: NamedCall) -> None:
        reference = call.reference
        await self._catch_up(call)
        call.confirm()
        async for _ in self._tasks.attempts(call.deadline):
            if self._groups.has_tried_to_start(reference.name):
                break
        group = self._groups.get(reference.name, reference.id)
        alive = not group.state.tombstoned
        # Begin all calls queued for this group now. Otherwise a call that finds the group at once could overtake them.
        for begun, other in self._waits.copy().items():
            if begun.done():
                continue  # the thread of that call is about to take it out of the queue
            if other is call or (alive and other.reference.name == group.name and other.reference.id in (0, group.id)):
                try:
                    if not other.done():
                        other.attempt(group, self._left(other))
                except Exception as error:  # the group has refused the call
                    other.set_exception(error)
                begun.set_result(None)

    async def _catch_up(self, call: NamedCall) -> None:
        """Waits until this node has applied everything that the first group had chosen when this call began."""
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
            error.__traceback__ = None  # its frames refer to `answer`, which holds the error: a cycle
            refusal = None if first.state.follows_cluster else first.state.refusal(None, "call")
            why = refusal or "no leader has answered in time. Try again, or try another node"
            if not refusal and not first.engine.node.bootstrapped():
                why = f"there was {no_leader(round(seconds, 1), first.engine.node)}"
            raise NotAvailable(
                f"this node must ask the first group which group has the name {call.reference.name!r}, but {why}"
            ) from refusal or error

    def _left(self, call: NamedCall) -> float:
        return max(call.deadline - self._tasks.now(), 0) / 1e9
