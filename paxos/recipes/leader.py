"""A job that runs on one node only."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, overload

from paxos import Context, Group, Leader, SyncGroup
from paxos.api.waiting import finish
from paxos.errors import ConfigError, NodeClosed, OutcomeUnknown, PartialOutcome, PaxosError, Refused
from paxos.group.calls.retry import LEASES
from paxos.machine.inspection import signature_of
from paxos.recipes.handle import AnyGroup
from paxos.recipes.loop_or_thread import WATCH_SECONDS, Runner, runner_for

if TYPE_CHECKING:
    from paxos.api.leading import Tenure


@overload
def run_on_leader[T](
    node: Group,
    job: Callable[[int], Coroutine[Any, Any, T]] | Callable[[int, Group], Coroutine[Any, Any, T]],
    *,
    lease: float = 2.0,
) -> Coroutine[Any, Any, T | None]: ...
@overload
def run_on_leader[T](
    node: SyncGroup,
    job: Callable[[int, threading.Event], T] | Callable[[int, threading.Event, SyncGroup], T],
    *,
    lease: float = 2.0,
) -> T | None: ...
def run_on_leader(node: AnyGroup, job: Callable[..., Any], *, lease: float = 2.0) -> Any:
    """Runs a job while this node is the leader. Call this function on every node. With asyncio, await it.

    The node confirms with a majority that it is still the leader, several times in each ``lease``. If it learns of another
    leader, it stops the job at once. If no majority answers, it stops the job after half of ``lease``. The job begins
    again as soon as the node is confirmed as leader.

    A new leader waits for ``lease`` before it begins. So the jobs of two nodes never overlap, on these conditions: all nodes
    use the same ``lease``, the job ends within half of ``lease`` after it was stopped, and neither the process nor its
    event loop stalls in the meantime. If you cannot be sure of that, let the job send its fencing token with each request.

    A job with a further parameter ``group`` gets a handle of the group for its writes. None of them is applied after the next
    job has begun, whatever the clocks and the threads do. If this node no longer leads, they raise :exc:`~paxos.Fenced`. A write
    that is not chosen within ``lease`` expires. The job may let these errors pass: after a lost leadership, they only stop it.

    Returns the job's result if the job ends by itself, or None after the node was closed. If the job raises an exception, so
    does this function. Then the job does not run on any other node until there is another leader.

    :param job: with asyncio, ``async def job(token)``, which is stopped by cancelling it. With threads, ``def job(token, stop)``,
        which runs on the calling thread. It must return when the ``threading.Event`` ``stop`` is set. ``token`` is a fencing
        token: a number that is higher for each new leader, even after a restore, and in a new group with the same name.
    :param lease: a time in seconds, which must be the same on all nodes, and at least three times as long as a read takes.
    """
    if not isinstance(node, Group | SyncGroup) or not node.in_process:
        raise TypeError(
            f"run_on_leader() takes a paxos.Node, a paxos.SyncNode or one of their groups, not {node!r:.80}"
        )
    writes = _takes_group(job, isinstance(node, SyncGroup))
    if isinstance(lease, bool) or not isinstance(lease, int | float) or not 0 < lease <= 86400:
        raise ConfigError(f"lease={lease!r:.80} must be a number of seconds above 0, and at most a day")
    work = _run(node, job, lease, writes)
    return work if isinstance(node, Group) else finish(work)


def _takes_group(job: object, threads: bool) -> bool:
    """Checks the job's signature early. A wrong job would otherwise fail only when this node becomes the leader."""
    wanted = "def job(token, stop)" if threads else "async def job(token)"
    if not callable(job):
        if inspect.iscoroutine(job):
            job.close()
        raise TypeError(f"run_on_leader() calls `{wanted}` itself, so give it the function, not {job!r:.80}")
    try:
        signature = signature_of(job)
    except ValueError:  # a compiled function may have no signature
        return False
    if not (threads and inspect.iscoroutinefunction(job)):
        for more in {}, {"group": None}:
            with suppress(TypeError):
                signature.bind(*range(2 if threads else 1), **more)
                return bool(more)
    raise TypeError(
        f"with {'threads' if threads else 'asyncio'}, run_on_leader() takes `{wanted}`, which may also have the parameter "
        f"`group`, not {job!r:.80}"
    )


async def _run(node: AnyGroup, job: Callable[..., Any], lease: float, writes: bool) -> Any:
    from paxos.api.leading import Tenure  # lazy: a client loads no code of a node

    runner = runner_for(node)
    waited_for: Leader | None = None
    try:
        await runner.result(node.wait_ready())  # another node may have made the group just now
        while (leader := await _wait_until_leader(node)) is not None:
            tenure = Tenure(node, leader, lease) if writes else None
            if tenure is not None and (leader.version > 1 or waited_for is not None):
                if not await _outlast_writes(tenure, runner, lease):
                    continue
            elif leader.version > 1 and leader != waited_for:
                await runner.sleep(lease)  # the job of an earlier leader may not have ended yet
            waited_for = leader
            if (ended := await _Term(node, leader, lease, tenure).lead(job)) is not None:
                return ended[0]
    except NodeClosed:
        return None
    return None


async def _outlast_writes(tenure: Tenure, runner: Runner, lease: float) -> bool:
    """Waits until the log shows that all writes of earlier jobs have expired (rule 52). False: a majority did not answer."""
    try:
        expiry = await runner.result(tenure.logged_time()) + int(lease * 1e9)
        await runner.sleep(lease)
        while await runner.result(tenure.logged_time()) <= expiry:
            await runner.sleep(lease / 64)
    except NodeClosed:
        raise
    except Refused, OutcomeUnknown:
        await runner.sleep(lease / 8)
        return False
    return True


async def _wait_until_leader(node: AnyGroup) -> Leader | None:
    """Waits until this node is the leader. Returns None if the node was closed."""
    own = (await runner_for(node).result(node.status())).node_id
    if isinstance(node, SyncGroup):
        return next((leader for leader in node.leaders() if leader is not None and leader.node_id == own), None)
    async for leader in node.leaders():
        if leader is not None and leader.node_id == own:
            return leader
    return None


class _Term:
    """One run of the job, while this node is ``leader``."""

    def __init__(self, node: AnyGroup, leader: Leader, lease: float, tenure: Tenure | None) -> None:
        self._node, self._leader, self._lease, self._tenure = node, leader, lease, tenure
        self._runner = runner_for(node)
        self._until = 0.0  # the job may run until this time
        self._over = self._runner.flag()
        self._stopped = False
        self._stop_job: Callable[[], object] = lambda: None

    async def lead(self, job: Callable[..., Any]) -> tuple[Any] | None:
        """Runs the job, and returns ``(result,)``. Returns None if the job had to be stopped, or did not begin."""
        runner, node, tenure = self._runner, self._node, self._tenure
        forget = node.on_leader_change(lambda now: self._stop() if now != self._leader else None)
        try:
            runner.spawn(self._keep_confirming(), "paxos-leader")
            # Confirm twice, because a node overlaps its reads only after it has timed one read.
            if not (await self._confirm() and await self._confirm()):
                await runner.sleep(self._lease / 8)
                return None
            # After the confirmation, this node knows the epoch. The token needs it: leadership versions restart in a new group.
            epoch = (await runner.result(node.status())).epoch
            token = Context(epoch=epoch).next_number(0) + self._leader.version - 1
            stop = threading.Event()
            self._stop_job = stop.set  # before the check, so that no stop is missed
            if self._stopped or runner.now() >= self._until:
                return None
            runner.spawn(self._watch(), "paxos-leader")
            more = {} if tenure is None else {"group": tenure.handle()}
            result = (
                job(token, stop, **more) if isinstance(node, SyncGroup) else await self._in_task(job(token, **more))
            )
            return None if self._stopped else (result,)
        except Refused, OutcomeUnknown, PartialOutcome:
            if tenure is None or (not self._stopped and tenure.leads()):
                raise
            return None  # a write has noticed the lost leadership first
        finally:
            if tenure is not None:
                tenure.end()
            self._over.set()
            forget()

    async def _in_task(self, work: Coroutine[Any, Any, Any]) -> Any:
        context = copy_context()
        context.run(LEASES.set, (*LEASES.get(), lambda: self._stopped))
        task = asyncio.get_running_loop().create_task(work, context=context)
        self._stop_job = task.cancel
        try:
            await asyncio.wait([task])
        finally:
            if not task.done():
                self._stop()
                await asyncio.wait([task])
        return None if self._stopped and task.cancelled() else task.result()

    def _stop(self) -> None:
        if not self._stopped:  # a second cancellation would interrupt the clean-up of the job
            self._stopped = True
            if self._stop_job() is False:  # the job had already finished, so keep its result
                self._stopped = False

    async def _confirm(self) -> bool:
        """Extends the term. Returns False if a majority did not answer, or if there is a later leader."""
        runner, node = self._runner, self._node
        asked = runner.now()
        try:
            # The read ends only after a majority has confirmed the leader.
            await runner.result(node.read_many((), timeout=self._lease / 2))
        except NodeClosed:
            raise
        except Refused:
            return False
        if await runner.result(node.leader()) != self._leader:
            return False
        self._until = max(self._until, asked + self._lease / 2)
        return True

    async def _keep_confirming(self) -> None:
        """Sends overlapping confirmations. Between distant nodes, one confirmation would expire before the next had returned."""
        while not await self._over.wait_for(self._lease / 8) and not self._stopped:
            self._runner.spawn(self._confirm_or_stop(), "paxos-leader")

    async def _confirm_or_stop(self) -> None:
        try:
            await self._confirm()
        except PaxosError:  # not re-raised: the next term will hit the same error
            self._stop()

    async def _watch(self) -> None:
        """Stops the job in time, even if a confirmation hangs."""
        while (left := self._until - self._runner.now()) > 0:
            if await self._over.wait_for(min(left, WATCH_SECONDS)):
                return
        self._stop()
