"""A replicated SQLite database for the module ``sqlite3``, on the public API alone."""

from __future__ import annotations

from paxos.sql.errors import MayBeCommitted, NotCommitted

__all__ = ["MayBeCommitted", "NotCommitted"]
