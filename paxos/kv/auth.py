"""Authenticates sessions, and words the refusals. The replies are those of Redis 7."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from .categories import IN_CATEGORY
from .cluster import WITH_KEYS
from .replies import OK, ErrorReply, Reply
from .users import DEFAULT, NOBODY, digest_of

if TYPE_CHECKING:
    from .commands import Session

logger = logging.getLogger("paxos")

HELLO_NEEDS_AUTH: Final = ErrorReply(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> "
    "option can be used to authenticate the client and select the RESP protocol version at the same time"
)


def refusal(session: Session, name: bytes) -> ErrorReply | None:
    """Returns the error if the session must not run a command. ``name``: as in ``CATEGORIES``."""
    user = session.user
    if user is NOBODY:
        return ErrorReply("NOAUTH Authentication required.")
    if name not in user.commands:
        return ErrorReply(
            f"NOPERM User {user.name.decode()} has no permissions to run the '{name.decode().lower()}' command"
        )
    if name in WITH_KEYS and not user.keys:
        return ErrorReply("NOPERM No permissions to access a key")
    return None


def log_in(session: Session, name: bytes, password: bytes) -> ErrorReply | None:
    """Changes the user of a session, or returns an error and keeps the user."""
    user, digest = session.server.access.users.get(name, NOBODY), digest_of(password)
    if not user.accepts(digest):
        # The log does not get the name, because people type passwords in its place.
        session.server.warn(f"{session.address} has sent a wrong user name or password")
        return ErrorReply("WRONGPASS invalid username-password pair or user is disabled.")
    session.user, session.digest = user, digest
    return None


def auth(session: Session, words: list[bytes]) -> Reply:
    """Answers ``AUTH [user] password``."""
    if len(words) > 3:
        return ErrorReply("ERR syntax error")
    if len(words) == 2 and session.server.access.users.get(DEFAULT, NOBODY).nopass:
        return ErrorReply(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your "
            "configuration is correct?"
        )
    return log_in(session, words[1] if len(words) == 3 else DEFAULT, words[-1]) or OK


def list_category(category: bytes | None = None) -> Reply:
    """Answers ``ACL CAT [category]``."""
    if category is None:
        return [*IN_CATEGORY]
    if category.lower() not in IN_CATEGORY:
        return ErrorReply(f"ERR Unknown category '{category[:128].decode('latin-1')}'")
    return [name.lower() for name in sorted(IN_CATEGORY[category.lower()])]


async def load_users(asker: Session) -> Reply:
    """Answers ``ACL LOAD``. A connection ends if it has lost its password or a right."""
    server = asker.server
    await server.access.reload()
    logger.info("the users were loaded again, at the request of %s", asker.address)
    for connection in list(server.connections):
        session = connection.session
        old = session.user
        if old is NOBODY:
            continue
        new = server.access.users.get(old.name, NOBODY)
        if new.accepts(session.digest) and old.commands <= new.commands and old.keys <= new.keys:
            session.user = new
        elif session is asker:
            connection.finish()
        else:  # its queue and its transaction may hold commands that were checked against the old rights
            connection.drop("the password or the rights of this user have changed: connect again")
    return OK
