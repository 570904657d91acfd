"""Decides who may use the port for Redis clients."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path

from paxos import ConfigError
from paxos.config import address_text, reachable_from
from paxos.kv.acl_file import ANYBODY, default_user, read_password, read_users
from paxos.kv.tls import Certificates
from paxos.kv.users import DEFAULT, NOBODY, User


class Access:
    """The users and certificates of a :class:`KvServer`. See docs/how-to/redis-security.md.

    Without arguments, every client has all rights, and the server listens only on a loopback address.

    Not thread-safe: give it to one server at a time.

    :param password_file: a file with the password of the user ``default``, who has all rights.
    :param acl_file: a file with users, in the syntax of ``aclfile`` of Redis. It excludes ``password_file``.
    :param tls: a directory with ``tls.crt`` and ``tls.key``. All clients must then use TLS.
    :param client_ca: a file with certificates of authorities. Each client needs a certificate from one of them.
    :raises ConfigError: a file is unusable, or the arguments do not fit together.
    """

    def __init__(
        self,
        *,
        password_file: str | os.PathLike[str] | None = None,
        acl_file: str | os.PathLike[str] | None = None,
        tls: str | os.PathLike[str] | None = None,
        client_ca: str | os.PathLike[str] | None = None,
    ) -> None:
        if password_file is not None and acl_file is not None:
            raise ConfigError(
                "give a password file or an ACL file, not both. This line of an ACL file replaces the password file: "
                "user default on >PASSWORD ~* +@all"
            )
        if client_ca is not None and tls is None:
            raise ConfigError("client certificates need TLS: also give --resp-tls DIR (in Python: tls=)")
        self._password_file, self._acl_file, self._client_ca = (
            None if path is None else Path(path) for path in (password_file, acl_file, client_ca)
        )
        self._loading = asyncio.Lock()
        self.public = ""  # the address of the server, if other machines may reach it
        self.users = self._read()
        self.certificates = None if tls is None else Certificates(Path(tls), self._client_ca)

    def _read(self) -> dict[bytes, User]:
        if self._acl_file is not None:
            return read_users(self._acl_file)
        return {DEFAULT: ANYBODY if self._password_file is None else default_user(read_password(self._password_file))}

    def first_user(self) -> User:
        """Returns the user of a new connection."""
        user = self.users.get(DEFAULT, NOBODY)
        return user if user.enabled and user.nopass else NOBODY

    def protect(self, sock: socket.socket) -> None:
        """Raises ConfigError if other machines could use this bound socket without a password or certificate."""
        host, port = sock.getsockname()[:2]
        local = sock.family == socket.AF_UNIX or reachable_from(host) == "this machine"
        self.public = "" if local else address_text(host, port)
        self._check(self.users)

    def _check(self, users: dict[bytes, User]) -> None:
        free = [user.name.decode() for user in users.values() if user.enabled and user.nopass]
        if not (self.public and free and self._client_ca is None):
            return
        if self._acl_file is None:
            who, how = "Redis clients need", "--resp-password-file FILE, or users with --resp-acl-file FILE"
        else:
            who, how = f"the user {free[0]} needs", f"replace nopass in {self._acl_file}"
        raise ConfigError(
            f"other machines may reach {self.public}, and {who} no password. Either set a password ({how}), or require "
            "client certificates (--resp-tls DIR --resp-client-ca FILE). An address such as 127.0.0.1 needs neither. "
            "See docs/how-to/redis-security.md"
        )

    async def reload(self) -> None:
        """Reads the password file or the ACL file again. After a ConfigError, the old users remain."""
        if self._acl_file is None and self._password_file is None:
            raise ConfigError("this node has no ACL file and no password file. Start it with --resp-acl-file FILE")
        async with self._loading:  # a slow read must not replace the users of a later one
            users = await asyncio.to_thread(self._read)
            self._check(users)
            self.users = users
