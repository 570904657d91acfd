"""Calls of nodes and clients in forms that only tests need."""

from concurrent.futures import Future
from typing import Any

import paxos
from paxos.group.tasks.completion import ThreadFuture


def leads(group: paxos.Group | paxos.SyncGroup) -> bool:
    """Whether a node in this process believes that it is the leader of the group."""
    local = group._calls.group
    leader = local.leadership.now
    return leader is not None and leader.node_id == local.node_id


def submit(
    group: paxos.SyncGroup, value: bytes | paxos.Command[Any], *, timeout: float = 5.0, machine: int | None = None
) -> Future[Any]:
    """Begins ``propose`` without waiting for it, so that a test needs no thread for each call."""
    future: Future[Any] = ThreadFuture()
    group._calls.propose(future, value, timeout, machine)
    return future
