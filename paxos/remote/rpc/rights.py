"""The rights that calls need at the port ``serve=``."""

from __future__ import annotations

from typing import Final

#: The rights that a call may need, besides those of an operator. ``EVERYBODY`` includes clients that have not logged in.
READ: Final = b"READ"
WRITE: Final = b"WRITE"
ANY_USER: Final = b"any user"
EVERYBODY: Final = b"everybody"
#: Programs create groups like any other data, so this right is in ``@write``. A drop deletes all data, so it is in ``@admin``.
CREATE: Final = b"PAXOS.CREATE"
#: The overview changes nothing, but it describes the whole cluster. So this right is in ``@dangerous``.
STATUS: Final = b"PAXOS.STATUS"

#: The rights for programs. ``VERBS`` names the others, which are all in ``@admin``. The node logs each call that needs those.
FOR_PROGRAMS: Final = frozenset({READ, WRITE, CREATE, STATUS, ANY_USER, EVERYBODY})
