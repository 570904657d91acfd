"""Decides who may use a port for clients: the one for Redis clients, or the one of ``serve=``."""

import asyncio
import socket
from pathlib import Path
from typing import ClassVar

from paxos.config import Access, Options, address_text, reachable_from
from paxos.errors import ConfigError
from paxos.group.tasks.background import in_thread
from paxos.logger import logger
from paxos.native.network.credentials import Sources, refuse_shared_authority
from paxos.remote.server.acl_file import default_user, read_password, read_users
from paxos.remote.server.tls_transport import Certificates
from paxos.remote.server.users import DEFAULT, NOBODY, Port, User


class Gate:
    """The users and certificates of one server. Each port has a subclass. Raises ConfigError if a file is unusable.

    Give ``options`` if the node is not open yet. An authority that it shares with the clients is then refused before it starts.
    """

    port: ClassVar[Port]
    #: Where the users' rights are defined, for error messages.
    source = "in the ACL file of the node"

    def __init__(self, access: Access | None = None, options: Options | None = None) -> None:
        access = access or Access()
        self._password_file, self._acl_file, tls, self._client_ca = (
            None if path is None else Path(path)
            for path in (access.password_file, access.acl_file, access.tls, access.client_ca)
        )
        self._loading = asyncio.Lock()
        self.public = ""  # the address of the server, if other machines may reach it
        self.danger: str | None = None  # the alarm text, if other machines can connect without authentication
        self.users = self._read()
        self.certificates = None if tls is None else Certificates(tls, self._client_ca, self.port.clients)
        if options is not None and self.certificates is not None:
            refuse_shared_authority(Sources(options).read(), self.certificates.used)

    def _read(self) -> dict[bytes, User]:
        if self._acl_file is not None:
            return read_users(self._acl_file, self.port)
        password = None if self._password_file is None else read_password(self._password_file)
        return {DEFAULT: default_user(password, self.port)}

    def first_user(self) -> User:
        """Returns the user of a new connection."""
        user = self.users.get(DEFAULT, NOBODY)
        return user if user.enabled and user.nopass else NOBODY

    def authenticate(self, name: bytes, digest: bytes) -> User | None:
        """Returns the user with this name, or None if the password with this digest is not valid."""
        user = self.users.get(name, NOBODY)
        return user if user.accepts(digest) else None

    def renewed(self, old: User, digest: bytes) -> User | None:
        """Returns the user of a connection after :meth:`reload`, or None if it has lost its password or a right."""
        if old is NOBODY:
            return old
        new = self.authenticate(old.name, digest)
        if new is None or not old.commands <= new.commands:
            return None
        return new if new.keys or (not old.keys and old.patterns <= new.patterns) else None

    def protect(self, sock: socket.socket, insecure: bool = False) -> None:
        """Raises ConfigError if other machines could use this bound socket without a password or certificate.

        With ``insecure``, sets ``danger`` instead. The caller must raise the alarm.
        """
        local = sock.family == socket.AF_UNIX or reachable_from(sock.getsockname()[0]) == "this machine"
        self.public = "" if local else address_text(*sock.getsockname()[:2])
        if insecure:
            self.danger = self._exposure(self.users)
        self._check(self.users)

    def _check(self, users: dict[bytes, User]) -> None:
        if self.danger is None and (exposure := self._exposure(users)) is not None:
            port = self.port
            raise ConfigError(f"{exposure}. An address such as 127.0.0.1 needs neither. {port.waiver}See {port.page}")

    def _exposure(self, users: dict[bytes, User]) -> str | None:
        free, port = [user.name.decode() for user in users.values() if user.enabled and user.nopass], self.port
        if not (self.public and free and self._client_ca is None):
            return None
        if self._acl_file is None:
            who, how = f"{port.clients} need", f"{port.password_file}, or users with {port.acl_file}"
        else:
            who, how = f"the user {free[0]} needs", f"replace nopass in {self._acl_file}"
        return (
            f"other machines may reach {self.public}, and {who} no password. Either set a password ({how}), or require "
            f"client certificates ({port.tls} and {port.client_ca})"
        )

    def watch(self, node: object) -> asyncio.Task[None] | None:
        """Call this when the server starts. Returns the task that renews the certificates, which the server must cancel."""
        if self.certificates is not None:
            return self.certificates.watch(node)
        if self.public:
            logger.warning(
                "%s send passwords and data to %s unencrypted: use %s", self.port.clients, self.public, self.port.tls
            )
        return None

    async def reload(self) -> None:
        """Reads the password file or the ACL file again. After a ConfigError, the old users remain."""
        if self._acl_file is None and self._password_file is None:
            raise ConfigError(f"this node has no ACL file and no password file. Start it with {self.port.acl_file}")
        async with self._loading:  # a slow reload must not overwrite the result of a later reload
            users = await in_thread(self._read)
            self._check(users)
            self.users = users
