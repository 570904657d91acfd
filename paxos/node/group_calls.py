"""Calls that make or drop a group, and wait for the answer of the table of groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from paxos.errors import GroupRefused, NotAvailable, OutcomeUnknown, PaxosError, UnknownGroup
from paxos.system.group_table import GroupAnswer, GroupRow
from paxos.system.records import CreateGroup
from paxos.tasks.completion import Completion, complete, complete_with

if TYPE_CHECKING:
    from paxos.node.groups import Groups

__all__ = ["Answered", "Away", "Creating"]

#: Seconds until the second attempt to make a group, and the longest time between later ones.
FIRST_AGAIN: Final = 0.02
AGAIN: Final = 0.25


class Answered:
    """Turns the answer of the table into the result or the error of a call."""

    def __init__(self, completion: Completion, name: str) -> None:
        self._completion = completion
        self._name = name

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, result: Any, /) -> None:
        answer: GroupAnswer = result
        if answer.refusal:
            complete_with(self._completion, GroupRefused(f"group {self._name!r}: {answer.refusal}"))
        else:
            complete(self._completion, answer.group)

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, NotAvailable | OutcomeUnknown):
            error.args = (f"group {self._name!r}: {error}. You may repeat this call",)
        complete_with(self._completion, error)


class Creating(Answered):
    """A call that makes a group."""

    def __init__(
        self,
        groups: Groups,
        completion: Completion,
        name: str,
        kind: str,
        voters: tuple[int, ...] | None,
        until: int,
    ) -> None:
        super().__init__(completion, name)
        self._groups = groups
        self._kind = kind
        self._voters = voters
        self._until = until
        self._pause = FIRST_AGAIN

    def attempt(self) -> None:
        """Proposes the record. If the cluster is not formed yet, waits for it."""
        first = self._groups.first
        if not first.changes.present().voters:
            if not self._wait():
                down = [node for node, connected in first.status().peers.items() if not connected]
                self.set_exception(
                    NotAvailable(
                        "this node has not formed or joined a cluster in time. To form one, all nodes must run, but there "
                        f"is no connection to the nodes {down}"
                    )
                )
            return
        seen = first.applied
        early = self._groups.table.newest == 0 and first.master_id not in self._groups.table.kinds
        members = self._groups.first_voters(self._name, self._voters)
        if goes := self._groups.going(members):
            # This change began before there were groups, so the new group would not follow it.
            self.set_result(GroupAnswer(refusal=f"the nodes {list(goes)} are leaving the cluster", missing=goes))
            return
        if early:
            # Until the master has reported its kinds, it may begin such a change at any moment.
            if not self._wait():
                self.set_exception(NotAvailable("no master has answered in time"))
            return
        record = CreateGroup(self._name, self._kind, members, self._voters is None, seen).encode()
        self._groups.propose(self, record, max(self._until - self._groups.now(), 0) / 1e9)

    def set_result(self, result: Any, /) -> None:
        answer: GroupAnswer = result
        if not answer.missing or not self._wait():
            super().set_result(result)

    def _wait(self) -> bool:
        """Tries again soon. Returns False if the time limit has passed."""
        if self._groups.now() >= self._until or self.done():
            return False
        pause, self._pause = self._pause, min(2 * self._pause, AGAIN)
        self._groups.first.retry(self, pause)
        return True

    def go(self) -> None:
        try:
            self.attempt()
        except PaxosError as error:
            self.end(error)

    def end(self, error: PaxosError, /) -> None:
        self.set_exception(error)


class Away:
    """Takes the place of a group that this node does not hold. If the node gets the group later, it can be used."""

    def __init__(self, groups: Groups, row: GroupRow) -> None:
        self._groups = groups
        self._row = row

    def __getattr__(self, what: str) -> Any:
        name = self._row.name
        if self._groups.row(name).id != self._row.id:
            raise UnknownGroup(f"group {name!r} has been dropped, and another group has its name")
        return getattr(self._groups.get(name), what)
