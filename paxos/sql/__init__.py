"""A replicated SQLite database for the module ``sqlite3``. Begin with :func:`connect`; see ``paxos help sqlite``."""

# connection, orm, dialect, redirection   the entry points for sqlite3, ORMs and unchanged programs
# _vfs, file                              the file system layer below SQLite, in the caller's process
# session, write_lock, protocol           how a connection takes the write lock, and sends its changed pages
# database, page_store, _tree             the state machine on each node, and its file of pages

from paxos.sql.connection import Connection, connect, uri
from paxos.sql.database import Database
from paxos.sql.errors import MayBeCommitted, NotCommitted, Unavailable
from paxos.sql.file import last_error
from paxos.sql.orm import django_settings, sqlalchemy_url
from paxos.sql.redirection import redirect
from paxos.sql.request_block import request
from paxos.sql.session import disconnect

__all__ = [
    "Connection",
    "Database",
    "MayBeCommitted",
    "NotCommitted",
    "Unavailable",
    "connect",
    "disconnect",
    "django_settings",
    "last_error",
    "redirect",
    "request",
    "sqlalchemy_url",
    "uri",
]
