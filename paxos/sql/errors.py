"""The errors of a commit. Code that catches the errors of ``sqlite3`` catches these, too."""

from __future__ import annotations

import sqlite3

__all__ = ["MayBeCommitted", "NotCommitted"]


class NotCommitted(sqlite3.OperationalError):
    """The transaction was not committed, and never will be. You may run it again. The message says why."""


class MayBeCommitted(sqlite3.OperationalError):
    """The transaction may have been committed, or may be committed later. Read the data before you run it again.

    The message says why the outcome is not known.
    """
