"""Keeps a copy of the table of members outside the log. If the log is lost, the next start needs the copy (rule 9)."""

from __future__ import annotations

import logging
from typing import Final

from paxos.engine._node_base import NodeBase
from paxos.engine.known_members import keep
from paxos.members.membership_changes import MembershipChanges
from paxos.tasks.background import Background, Serial

__all__ = ["keep_copy"]

logger = logging.getLogger("paxos")

AGAIN: Final = 10.0  # seconds until the node tries again after a failure


def keep_copy(engine: NodeBase, changes: MembershipChanges, background: Background) -> None:
    """Copies the members now and after each change. Call this after ``changes.begin``."""
    files = engine.files()
    writes = Serial(background)

    def copy() -> None:
        status = engine.status()
        if status["outsider"] and not status["replaced"]:
            return  # this log was never that of a member, so nobody relies on it
        if changes.members.members:
            table = engine.membership()
            writes.run(lambda: keep(files, table), copied)

    def copied(result: None, error: BaseException | None) -> None:
        if error is not None:
            logger.warning("the copy of the members in %s was not written: %s", files.path, error)
            background.later(AGAIN, copy)

    copy()
    changes.watch(lambda members: copy())
