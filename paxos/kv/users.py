"""A user of the service, with passwords and rights. :mod:`paxos.kv.acl_file` reads the users from files."""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import dataclass, field
from typing import Final

DEFAULT: Final = b"default"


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
    """Whether the user may use keys."""
    unchecked: frozenset[bytes] = frozenset()
    """The commands that the user may run with any arguments. For these commands, the server needs only one look-up."""

    def accepts(self, digest: bytes) -> bool:
        """Whether the password with this digest is valid. The time does not depend on how much of it is right."""
        # A user without passwords takes as long as a user with one, so the time does not tell which users exist.
        matches = [hmac.compare_digest(digest, known) for known in self.digests or (bytes(32),)]
        return self.enabled & (self.nopass | any(matches))


#: The user of a connection that has not authenticated.
NOBODY: Final = User(b"")


def digest_of(password: bytes) -> bytes:
    """Returns the hash of a password, as ACL files have it."""
    return hashlib.sha256(password).digest()
