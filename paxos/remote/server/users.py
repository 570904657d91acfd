"""The users of a port, with passwords and rights. :mod:`paxos.remote.server.acl_file` reads the users from files."""

import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from msgspec import Struct

DEFAULT: Final = b"default"
#: The categories of Redis. Some are empty, so that a rule such as ``-@scripting`` is valid.
CATEGORIES: Final = (
    "keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap", "hyperloglog", "geo",
    "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous", "connection", "transaction", "scripting",
)  # fmt: skip


class Right(NamedTuple):
    """A command that a user may get the right to run."""

    categories: str
    keys: bool = False
    """Whether the user also needs the right to use keys."""
    subcommands: bool = False


class Port(Struct, frozen=True):
    """The differences between the port for Redis clients and the port ``serve=``. The strings appear in messages."""

    rights: Mapping[bytes, Right]
    """Keyed by command name. The name of a subcommand is ``COMMAND|SUBCOMMAND``."""
    read: bytes
    """The right that also lets a user see data in statuses and errors."""
    clients: str
    password_file: str
    acl_file: str
    tls: str
    client_ca: str
    page: str
    commands_page: str
    waiver: str = ""
    has_groups: bool = False
    """Whether a rule such as ``~acme-*`` names groups. Otherwise only ``~*`` is valid."""
    lacking: frozenset[bytes] = frozenset()
    """Unsupported commands that an ACL rule may still name. The port ``serve=`` allows none, because a rule such as ``-set``
    would wrongly appear to forbid writes there."""


@dataclass(frozen=True, slots=True)
class User:
    """A user. As in Redis, a new user is disabled and has no rights."""

    name: bytes
    enabled: bool = False
    nopass: bool = False
    digests: frozenset[bytes] = field(default=frozenset(), repr=False)
    """The SHA-256 of each password."""
    commands: frozenset[bytes] = frozenset()
    keys: bool = False
    """Whether the user has ``~*``: all keys, or all groups."""
    patterns: frozenset[str] = frozenset()
    """The name patterns of the groups that a user without ``~*`` may use. The name of the first group is empty."""
    reads_all: bool = False
    """Whether the user may read all data of the port."""
    operator: bool = False
    """Whether the user has ``~*`` and a right of ``@admin``. Only such a user may use the reserves of nodes and groups."""
    unchecked: frozenset[bytes] = frozenset()
    """The commands that the user may run with any arguments. For these commands, the server needs only one look-up."""

    def reaches(self, group: str) -> bool:
        """Whether the rights of the user apply to the group with this name."""
        return self.keys or any(fnmatchcase(group, pattern) for pattern in self.patterns)

    def accepts(self, digest: bytes) -> bool:
        """Whether the password with this digest is valid. The comparison takes constant time."""
        # A user without passwords takes as long as a user with one, so the time does not reveal which users exist.
        matches = [hmac.compare_digest(digest, known) for known in self.digests or (bytes(32),)]
        return self.enabled & (self.nopass | any(matches))


#: The user of a connection that has not authenticated.
NOBODY: Final = User(b"")


def digest_of(password: bytes) -> bytes:
    """Returns the hash of a password, as ACL files store it."""
    return hashlib.sha256(password).digest()
