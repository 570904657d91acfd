"""Proposes the records of an operator's call in the first group, until their outcome is known."""

from typing import TYPE_CHECKING, Any

from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, PaxosError
from paxos.group.system.records import EMPTY
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Tasks

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.group.group_runtime import GroupRuntime


async def commit(first: GroupRuntime, tasks: Tasks, record: bytes, retry: Retry, *, repeatable: bool) -> Any:
    """Returns the answer to a record. Waits out an overload, because an overloaded cluster is the one that needs its operator.

    A ``repeatable`` record is also proposed again after a change of the leader. A late copy of it must undo nothing (rule 92).
    """
    transient = (Overloaded, OutcomeUnknown) if repeatable else (Overloaded,)
    while True:
        try:
            return await first.proposals.commit(record, int(retry.until * 1e9))
        except PaxosError as error:
            pause = retry.after(error, tasks.now() / 1e9, final=not isinstance(error, transient))
        try:
            await tasks.sleep(pause)
        except PaxosError as closing:
            raise retry.for_caller(closing) from None


async def catch_up(first: GroupRuntime, tasks: Tasks, deadline: int) -> None:
    """Waits until this node knows the newest members and groups. Unlike a read, this also works in a failed first group."""
    try:
        await commit(first, tasks, EMPTY, Retry(deadline / 1e9), repeatable=True)
    except OutcomeUnknown as error:  # the record changes nothing
        raise NotAvailable("no leader has answered in time, or this node is closing") from error
