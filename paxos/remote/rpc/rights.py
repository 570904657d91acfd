"""The rights that calls need at the port ``serve=``."""

from typing import Final

#: The rights that a call may need, besides those of an operator. ``EVERYBODY`` includes clients that have not authenticated.
READ: Final = b"READ"
WRITE: Final = b"WRITE"
ANY_USER: Final = b"any user"
EVERYBODY: Final = b"everybody"
#: Programs create groups like any other data, so this right is in ``@write``. A drop deletes all data, so it is in ``@admin``.
CREATE: Final = b"PAXOS.CREATE"
#: The overview changes nothing, but it describes the whole cluster. So this right is in ``@dangerous``.
STATUS: Final = b"PAXOS.STATUS"
#: Rows may hold secrets that no query returns. So reading them through ``tables`` needs the same right as a backup.
BACKUP: Final = b"BACKUP"
#: A change through ``tables`` passes by the rules of the class, so this right is in ``@admin``.
CHANGE: Final = b"PAXOS.CHANGE"

#: The rights for programs. All others are in ``@admin``. The node logs each call that needs those, except for reads of rows.
FOR_PROGRAMS: Final = frozenset({READ, WRITE, CREATE, STATUS, ANY_USER, EVERYBODY})
