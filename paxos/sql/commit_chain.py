"""Group commit: autocommit writes of one process that build on each other, and are sent as one commit (rule 70)."""

import sqlite3
from collections.abc import Sequence

from paxos.sql.errors import NotCommitted
from paxos.sql.protocol import Change


class CommitChain:
    """The pending pages. The connection with the write lock invites others (guests) to add writes, then commits all."""

    def __init__(self, base: bytes, size: int, changes: Sequence[Change], names: set[str]) -> None:
        self.base, self.size, self.pages = base, size, {change[0]: change for change in changes}
        #: The combined summary of all writes in the chain.
        self.names = names
        #: The connection that may add its changes now.
        self.guest: object = None
        #: The new base, or the error that every guest raises.
        self.outcome: bytes | sqlite3.Error = NotCommitted("not committed: the write before this one was interrupted")

    def invite(self, guest: object) -> None:
        self.guest = guest

    def note(self, outcome: bytes | sqlite3.Error) -> None:
        self.outcome = outcome

    def add(self, size: int, changes: Sequence[Change], names: set[str]) -> None:
        self.names |= names
        pages = self.pages.copy()
        for number, old, new in changes:
            pages[number] = number, pages[number][1] if number in pages else old, new
        self.size, self.pages, self.guest = size, pages, None  # in one step, so a signal cannot leave half a write
