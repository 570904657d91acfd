"""The rights at the port ``serve=``, and the gate that the options of a node describe."""

from __future__ import annotations

from typing import Final

from paxos.config import Options
from paxos.remote.access import Gate
from paxos.remote.operators import COMMANDS
from paxos.remote.users import Port, Right

__all__ = [
    "ANY_USER",
    "CREATE",
    "EVENT_LIMIT",
    "EVERYBODY",
    "FOR_OPERATORS",
    "KEYS",
    "LEASE",
    "READ",
    "TRANSFER",
    "WRITE",
    "ServeGate",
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

_PORT: Final = Port(
    rights={
        READ: Right("read", keys=True),
        WRITE: Right("write", keys=True),
        CREATE: Right("write slow", keys=True),
        b"PING": Right("fast connection"),
        **dict.fromkeys((b"ACL|LOAD", EVENT_LIMIT, KEYS, LEASE, TRANSFER), Right("admin slow dangerous")),
        **{name: Right(row.categories) for name, row in COMMANDS.items()},
    },
    clients="clients of serve=",
    password_file="serve_password_file=",
    acl_file="serve_acl_file=",
    tls="serve_tls=",
    client_ca="serve_client_ca=",
    page="docs/how-to/other-processes.md",
    commands_page="docs/how-to/other-processes.md",
    waiver="If you trust everybody who reaches it, add insecure=True. ",
)
#: The rights in ``@admin``. The node logs each call that needs one of them.
FOR_OPERATORS: Final = frozenset(name for name, right in _PORT.rights.items() if "admin" in right.categories.split())


class ServeGate(Gate):
    """The users and certificates of the port ``serve=``. Raises ConfigError if a file is unusable."""

    port = _PORT

    def __init__(self, options: Options) -> None:
        super().__init__(
            password_file=options.serve_password_file,
            acl_file=options.serve_acl_file,
            tls=options.serve_tls,
            client_ca=options.serve_client_ca,
        )
