"""Creates groups for users who are not operators: within their share, and at a pace that leaves time for other work.

A user's *share* is its part of the node's budgets, and its *rivals* are the other users; see budgets.py. The table of groups also
limits the number of groups that one user owns.
"""

import asyncio
from collections import defaultdict
from concurrent.futures import Future
from typing import Any, Final

import msgspec

from paxos.errors import ChangeRefused, Overloaded
from paxos.group.system.group_table import GroupRow
from paxos.group.tasks.completion import Completion, complete, complete_with
from paxos.node.node_runtime import NodeRuntime
from paxos.remote.rpc.rpcs import Created
from paxos.remote.server.budgets import Share, budgets_of

#: After creating a group, a user yields to others for _PAUSE_FACTOR times the call's duration, but at most
#: _LONGEST_PAUSE_SECONDS.
_PAUSE_FACTOR, _LONGEST_PAUSE_SECONDS = 3, 0.1


def created(outcome: GroupRow | int) -> Created:
    """Returns the result of CREATEGROUP, for an outcome of ``ClusterRuntime.create_group``."""
    return Created(0, outcome) if isinstance(outcome, int) else Created(outcome.id, 0)


class NewGroups:
    """Runs the calls of each user one at a time. Creating a group occupies the applying thread of every node for a while."""

    def __init__(self, runtime: NodeRuntime) -> None:
        self._runtime = runtime
        self._locks: Final[defaultdict[str, asyncio.Lock]] = defaultdict(asyncio.Lock)

    async def create(
        self, done: Completion, share: Share, timeout: float, name: str, kind: str, voters: list[int] | None, since: int
    ) -> None:
        """Creates a group. Completes ``done`` with the reply to CREATEGROUP, or with the error."""
        loop, owner, lock = asyncio.get_running_loop(), share.name, self._locks[share.name]
        first, table, deadline = self._runtime.first, self._runtime.groups.table, loop.time() + timeout
        try:
            async with asyncio.timeout(timeout * 0.9):
                await lock.acquire()
        except TimeoutError:
            complete_with(done, Overloaded(f"group {name!r}: the user {owner} is making other groups. Try again later"))
            return
        if done.done():  # the client has gone
            lock.release()
            return
        began, new = loop.time(), table.find(name) is None
        try:
            step: Future[Any]
            if new and table.why_full(owner):  # read first: this node may not have applied a drop yet
                machine = first.proposals.machine
                first.reads.submit(
                    step := Future(), (), False, machine, "linearizable", None, max(deadline - began, 0.001)
                )
                await asyncio.wrap_future(step)
                if table.find(name) is None and (why := table.why_full(owner)):
                    raise ChangeRefused(f"group {name!r}: {why}")
            left = max(deadline - loop.time(), 0.001)
            self._runtime.cluster.create_group(step := Future(), name, kind, voters, left, owner, since)
            made = asyncio.wrap_future(step)
            while not (made.done() or done.done()):  # the creation may wait for ever for a node that lacks the kind
                await asyncio.wait([made], timeout=_LONGEST_PAUSE_SECONDS)
            if not made.cancel():
                complete(done, msgspec.json.encode(created(made.result())))
        except Exception as error:
            complete_with(done, error)
        finally:
            pause = min(_PAUSE_FACTOR * (loop.time() - began), _LONGEST_PAUSE_SECONDS) if new else 0
            budgets_of(self._runtime).call_after_rivals(share, pause, lock.release)
