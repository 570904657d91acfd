"""The rights that calls need at the port ``serve=``."""

from __future__ import annotations

from typing import Final

__all__ = [
    "ANY_USER",
    "CREATE",
    "EVENT_LIMIT",
    "EVERYBODY",
    "FOR_PROGRAMS",
    "KEYS",
    "LEASE",
    "READ",
    "TRANSFER",
    "WRITE",
]

#: The rights that a call may need, besides the right for a command of an operator. ``EVERYBODY`` includes strangers.
READ: Final = b"READ"
WRITE: Final = b"WRITE"
ANY_USER: Final = b"any user"
EVERYBODY: Final = b"everybody"
#: Programs make groups as they make other data, so this right is in ``@write``. A drop deletes all data, and is in ``@admin``.
CREATE: Final = b"PAXOS.CREATE"
#: The rights for the calls of ``admin`` that the command line does not have.
EVENT_LIMIT: Final = b"PAXOS.EVENTLIMIT"
KEYS: Final = b"PAXOS.KEYS"
LEASE: Final = b"PAXOS.LEASE"
TRANSFER: Final = b"PAXOS.TRANSFER"

#: All other rights of calls are in ``@admin``. The node logs each call that needs one of those.
FOR_PROGRAMS: Final = frozenset({READ, WRITE, CREATE, ANY_USER, EVERYBODY})
