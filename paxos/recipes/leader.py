"""A job that runs on one node only."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from paxos import ConfigError, Context, Group, Master, NodeClosed, Refused

__all__ = ["run_on_master"]

T = TypeVar("T")


async def run_on_master(node: Group, job: Callable[[int], Coroutine[Any, Any, T]], *, lease: float = 2.0) -> T | None:
    """Runs a coroutine while this node is the master. Call this function on every node.

    The node confirms with a majority that it is still the master, several times in each ``lease``. If it learns of another
    master, it cancels the job at once. If no majority answers, it cancels the job after half of ``lease``. The job begins
    again as soon as the node is confirmed as master.

    A new master waits for ``lease`` before it begins. So the jobs of two nodes never overlap, on these conditions: all nodes
    use the same ``lease``, the job ends within half of ``lease`` after it was cancelled, and neither the process nor its
    event loop stands still in between. If you cannot be sure of that, let the job send its fencing token with each request.

    Returns what the job returns, or None after the node was closed. If the job raises an exception, so does this function.
    Then the job does not run on any other node until there is another master.

    :param job: an ``async def`` function. Its argument is a fencing token: a number that is higher for each new master, also
        after a restore, and in a new group with the same name.
    :param lease: a time in seconds, which must be the same on all nodes.
    """
    if not isinstance(node, Group) or not node.in_process:
        raise TypeError(f"run_on_master() takes a paxos.Node or one of its groups, not {node!r:.80}")
    if not callable(job):
        if inspect.iscoroutine(job):
            job.close()
        raise TypeError(
            f"run_on_master() calls an `async def` function itself, so give it the function, not {job!r:.80}"
        )
    if isinstance(lease, bool) or not isinstance(lease, int | float) or not 0 < lease < float("inf"):
        raise ConfigError(f"lease={lease!r} must be a number of seconds above 0")
    waited_for: Master | None = None
    try:
        await node.wait_ready()  # another node may have made the group just now
        while (master := await _wait_until_master(node)) is not None:
            if master.version > 1 and master != waited_for:
                await asyncio.sleep(lease)  # the job of an earlier master may not have ended yet
            waited_for = master
            if (ended := await _lead(node, master, job, lease)) is not None:
                return ended[0]
    except NodeClosed:
        return None
    return None


async def _wait_until_master(node: Group) -> Master | None:
    """Waits until this node is the master. Returns None if the node was closed."""
    own = (await node.status()).node_id
    async for master in node.masters():
        if master is not None and master.node_id == own:
            return master
    return None


async def _confirm(node: Group, master: Master, timeout: float) -> float | None:
    """Returns a time of the event loop at which there was no later master than ``master``. None: a majority did not answer,
    or there is a later master."""
    asked = asyncio.get_running_loop().time()
    try:
        await node.read_many((), timeout=timeout)  # the read ends only after a majority has confirmed the master
    except NodeClosed:
        raise
    except Refused:
        await asyncio.sleep(timeout)
        return None
    return asked if await node.master() == master else None


async def _lead(
    node: Group, master: Master, job: Callable[[int], Coroutine[Any, Any, T]], lease: float
) -> tuple[T] | None:
    """Runs the job, and returns its result. Returns None if the job had to be cancelled, or did not begin."""
    confirmed_at = await _confirm(node, master, lease / 8)
    if confirmed_at is None:
        return None
    # After the confirmation, this node knows the epoch. Versions of the mastership begin again in a new group.
    token = Context(epoch=(await node.status()).epoch).next_number(0) + master.version - 1
    loop = asyncio.get_running_loop()
    task = loop.create_task(job(token))
    cancelled = False

    def cancel() -> None:
        nonlocal cancelled
        if not cancelled:  # a second cancellation would interrupt the clean-up of the job
            cancelled = task.cancel()

    forget = node.on_master_change(lambda now: cancel() if now != master else None)
    try:
        while not task.done():
            timer = loop.call_at(confirmed_at + lease / 2, cancel)
            await asyncio.wait([task], timeout=lease / 8)
            if not task.done():
                confirmed_at = await _confirm(node, master, lease / 8) or confirmed_at
            timer.cancel()
    finally:
        forget()
        if not task.done():
            cancel()
            await asyncio.wait([task])
    if cancelled and (task.cancelled() or task.exception() is None):
        return None
    return (task.result(),)
