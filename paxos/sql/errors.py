"""The errors of a replicated database. Code that catches the errors of ``sqlite3`` catches these, too."""

import re
import sqlite3


def reason(error: Exception) -> str:
    """Returns the text of a client's error, reworded for a program that uses only one node."""
    text = re.sub(r"the thread that applies values did not answer.*", "the node is down or hangs", str(error))
    return re.sub(r"no node could be reached in time(?=.*(No such file|Connection refused))", "the node is down", text)


class _Explained(sqlite3.OperationalError):
    # Exception handlers may expect these attributes in each error that SQLite has reported.
    sqlite_errorcode = sqlite3.SQLITE_IOERR
    sqlite_errorname = "SQLITE_IOERR"


class NotCommitted(_Explained):
    """The transaction was not committed, and never will be. You may run it again. The message says why."""


class MayBeCommitted(_Explained):
    """The transaction may have been committed, or may be committed later. Read the data before you run it again.

    The message says why the outcome is not known.
    """


class Unavailable(_Explained):
    """The database cannot be opened or read now. The statement has changed nothing. The message says why.

    If the library has raised an error, such as :exc:`paxos.NotAvailable` or :exc:`paxos.UnknownGroup`, it is ``__cause__``.
    """
