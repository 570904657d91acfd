"""The state of one connection that its commands read and change: the user, the settings, and the transaction."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from paxos.kv.batcher import Batcher
from paxos.kv.info import Usage
from paxos.kv.resp_replies import ErrorReply, Local, Reply
from paxos.kv.values import OP_SCAN
from paxos.remote.server.access import Gate
from paxos.remote.server.users import User, digest_of

if TYPE_CHECKING:  # a process that only makes snapshots of the state machine needs no nodes
    from paxos import Node


class Service(Protocol):
    """The part of :class:`paxos.kv.KvServer` that sessions and their commands use."""

    node: Node
    batcher: Batcher
    max_value: int

    @property
    def gate(self) -> Gate: ...
    @property
    def address(self) -> tuple[str, int]: ...
    def info(self, sections: Collection[str], user: User, usage: Usage | None = None) -> str: ...
    async def usage(self) -> Usage | None: ...
    async def log(self, value: bytes) -> Reply: ...
    async def load_users(self, asker: Session) -> Reply: ...
    def sessions(self) -> list[Session]: ...
    def warn(self, text: str) -> None: ...


@dataclass(slots=True)
class Work:
    """An action of this node, such as ``ACL LOAD``. The action starts after the earlier commands of the connection have
    ended. Its result is the reply."""

    start: Callable[[], Awaitable[Reply]]


@dataclass(slots=True)
class Multi:
    """The commands after ``MULTI``."""

    entries: list[bytes | Local] = field(default_factory=list)
    size: int = 0
    """The memory that the commands need, in bytes."""
    refused: bool = False
    """Whether a command was refused. ``EXEC`` then executes none."""
    scans: int = 0
    """The number of ``SCAN`` commands among the entries."""

    def add(self, entry: bytes | Local, size: int) -> None:
        """Queues a command for ``EXEC``. The command occupies ``size`` bytes."""
        if not self.refused:
            self.entries.append(entry)
            self.size += size
            self.scans += isinstance(entry, bytes) and entry[1] == OP_SCAN


class Session:
    """The state of one connection."""

    def __init__(self, server: Service, client_id: int, address: str) -> None:
        self.server = server
        self.client_id = client_id
        self.address = address
        self.reset()

    def reset(self) -> None:
        """Returns to the state of a new connection."""
        self.name = b""
        self.protocol = 2
        self.user = self.server.gate.first_user()
        self._digest = b""  # the hash of the password with which the client has authenticated
        self.end_transaction()

    def set_name(self, name: bytes) -> None:
        self.name = name

    def set_protocol(self, protocol: int) -> None:
        self.protocol = protocol

    def line(self) -> bytes:
        """The connection's line in ``CLIENT LIST``."""
        return b"id=%d addr=%b name=%b db=0 user=%b resp=%d" % (
            self.client_id,
            self.address.encode(),
            self.name,
            self.user.name,
            self.protocol,
        )

    # -- the user

    def authenticate(self, name: bytes, password: bytes) -> ErrorReply | None:
        """Changes the user, or returns an error and keeps the user."""
        digest = digest_of(password)
        if (user := self.server.gate.authenticate(name, digest)) is None:
            # Do not log the user name, because people sometimes type their password there.
            self.server.warn(f"{self.address} has sent a wrong user name or password")
            return ErrorReply("WRONGPASS invalid username-password pair or user is disabled.")
        self.user, self._digest = user, digest
        return None

    def renew_user(self) -> bool:
        """Call this after reloading the users. Returns False if the session's password or one of its rights was revoked."""
        if (new := self.server.gate.renewed(self.user, self._digest)) is None:
            return False
        self.user = new
        return True

    # -- the transaction

    def end_transaction(self) -> None:
        """Forgets the commands after ``MULTI``, and the watched keys."""
        self.multi: Multi | None = None
        #: The versions of the keys that the next transaction watches, by ``values.watched_name``.
        self.watched: dict[bytes, int] = {}

    def begin_transaction(self) -> None:
        self.multi = Multi()

    def refuse_transaction(self) -> None:
        """Makes ``EXEC`` fail, if a transaction has begun."""
        if self.multi is not None:
            self.multi = Multi(refused=True)
