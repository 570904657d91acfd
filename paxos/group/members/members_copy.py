"""Keeps a copy of the table of members outside the log. If the log is lost, the next start needs the copy (rule 9)."""

from __future__ import annotations

from functools import partial
from typing import Final

from paxos.group.members.current_members import KnownMembers
from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.runner import Signal, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.known_members import keep

RETRY_SECONDS: Final = 10.0  # seconds until the node tries again after a failure


async def keep_copy(engine: GroupEngine, known: KnownMembers, tasks: Tasks) -> None:
    """Copies the members now and after each change, until the node closes."""
    files, changed = engine.files(), Signal()
    known.watch(lambda members: changed.notify())
    while True:
        members, status, again = known.now, engine.status(), None
        # Skip the copy if this node has never been a member with this log, because no other node relies on the log then.
        if members.members and (status.replaced or not status.outsider):
            error = await tasks.submit(partial(keep, files, engine.membership())).error()
            if error is not None:
                logger.warning("the copy of the members in %s was not written: %s", files.path, error)
                again = tasks.now() + nanoseconds(RETRY_SECONDS)
        if known.now is members:
            await changed.wait(again)
