"""A replicated SQLite database for the module ``sqlite3``, on the public API alone."""

from __future__ import annotations

from paxos.sql.database import Database
from paxos.sql.errors import MayBeCommitted, NotCommitted

__all__ = ["Database", "MayBeCommitted", "NotCommitted"]
