"""The port ``serve=`` of a node: its socket, and the gate that the options describe. Clients do not load this module.

A *gate* has the users and the certificates of a port; see access.py. The rights use the ACL categories of Redis, such as
``admin`` and ``slow``. The option ``share`` opens further sockets, each for one group.
"""

import errno
import fcntl
import os
import socket
import stat
import threading
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from paxos.errors import ConfigError, NotAvailable
from paxos.listening import listen
from paxos.native.log._data_dir import make_directories
from paxos.node.mounts import check_mount
from paxos.remote.rpc.addresses import parse_endpoint
from paxos.remote.rpc.replies import encode
from paxos.remote.rpc.rights import BACKUP, CHANGE, CREATE, FOR_PROGRAMS, READ, STATUS, WRITE
from paxos.remote.rpc.rpcs import RPCS
from paxos.remote.server.access import Gate
from paxos.remote.server.users import DEFAULT, Port, Right, User

#: Whether a node that opens now lets workers map its rows. ``paxos run`` sets it: no program reads its state after a fork.
SHARES_ROWS: Final = ContextVar("SHARES_ROWS", default=False)
#: While a node turns clients away, it waits this long for the next client, and for each step of a client.
_ACCEPT_SECONDS, _CLIENT_SECONDS = 0.01, 1.0
_FOR_ADMINS: Final = sorted({BACKUP, CHANGE, *(rpc.right for rpc in RPCS.values())} - FOR_PROGRAMS)
_PORT: Final = Port(
    rights={
        READ: Right("read"),
        WRITE: Right("write"),
        CREATE: Right("write slow"),
        b"PING": Right("fast connection"),
        **dict.fromkeys(_FOR_ADMINS, Right("admin slow dangerous")),
        b"ACL|LOAD": Right("admin slow dangerous", keys=True),
        STATUS: Right("slow dangerous"),
    },
    read=READ,
    has_groups=True,
    clients="clients of serve=",
    password_file="access.password_file",
    acl_file="access.acl_file",
    tls="access.tls",
    client_ca="access.client_ca",
    page="`paxos help other-processes`",
    commands_page="`paxos help other-processes`",
    waiver="If you trust everybody who reaches it, add insecure=True. ",
)


class ServeGate(Gate):
    """The users and certificates of the port ``serve=``."""

    port = _PORT


class ShareGate(ServeGate):
    """The gate of a socket of the option ``share``. Its only user may read and write one group."""

    def __init__(self, group: str) -> None:
        super().__init__()
        rights = frozenset({READ, WRITE, b"PING"})
        name = f"of share.{group}".encode()  # names in ACL files have no space, so this user has its own budgets
        self.users = {
            DEFAULT: User(
                name, enabled=True, nopass=True, commands=rights, unchecked=rights, patterns=frozenset({group})
            )
        }
        self.source = f"at this socket, which is only for the data of {group!r}"


class Endpoint:
    """A socket that listens at an address. Clients can connect at once, and wait until they are accepted.

    Raises ConfigError if the address is not usable, if another process listens there, or if ``gate`` would let other
    machines in without a proof of identity. ``insecure`` allows the latter. The members of the Unix group ``gid`` may use a
    socket in the file system, too.
    """

    def __init__(self, address: str, gate: Gate, insecure: bool, gid: int | None = None) -> None:
        endpoint = parse_endpoint(address)
        self.gate = gate
        self._path = ""
        self._file: tuple[int, int] | None = None
        if isinstance(endpoint, str):
            self._path = os.path.abspath(endpoint)
            try:
                self.socket = self._bind_path(address, endpoint, gid)
            except OSError as error:
                raise ConfigError(f"serve={address!r}: {_advice(error, self._path)}") from error
        else:
            self.socket = listen(endpoint, "serve=")
        try:
            gate.protect(self.socket, insecure)
        except ConfigError:
            self.close()
            raise

    def _bind_path(self, address: str, path: str, gid: int | None) -> socket.socket:
        # Processes that start at the same time take turns here. Otherwise a process could remove another's new socket.
        folder = os.open(os.path.dirname(self._path), os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            with suppress(FileNotFoundError):
                if not stat.S_ISSOCK(os.lstat(path).st_mode):
                    raise ConfigError(f"serve={address!r}: this is a file, and no socket: choose another path")
                if _answers(path):
                    raise ConfigError(
                        f"serve={address!r}: another process serves there. Give each node a path of its own, and let "
                        "other processes use paxos.connect()"
                    )
                os.unlink(path)  # the process that made it has died
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                sock.bind(path)
                if gid is not None:
                    os.chown(path, -1, gid)
                os.chmod(path, 0o600 if gid is None else 0o660)  # nobody can connect before listen()
                sock.listen()
                made = os.lstat(path)
                self._file = made.st_dev, made.st_ino
            except BaseException:
                sock.close()
                raise
            return sock
        finally:
            os.close(folder)

    def turn_away(self, why: str, stop: threading.Event) -> None:
        """Answers each client with ``why``, one at a time, until ``stop`` is set. Anybody may connect, so name no secret."""
        self.socket.settimeout(_ACCEPT_SECONDS)
        while not stop.wait(_ACCEPT_SECONDS):
            with suppress(OSError), self.socket.accept()[0] as plain:  # no client has come, or it has failed
                plain.settimeout(_CLIENT_SECONDS)
                tls = self.gate.certificates
                with tls.context.wrap_socket(plain, server_side=True) if tls else plain as client:
                    client.recv(4096)  # a close with unread bytes would reset the connection before the answer is read
                    client.sendall(encode(NotAvailable(why)))

    def close(self) -> None:
        """Stops listening."""
        self.remove()  # remove before closing: another process may replace a socket that no longer listens
        self.socket.close()

    def remove(self) -> None:
        """Removes the socket from the file system."""
        if self._file is not None:
            with suppress(FileNotFoundError):
                found = os.lstat(self._path)
                if self._file == (found.st_dev, found.st_ino):  # the file is still our socket, not a replacement
                    os.unlink(self._path)
            self._file = None


def make_folder_above(data: str, mount: str | None) -> None:
    """Makes the folder for a socket beside a data directory. A node listens before it makes that directory."""
    if mount is not None:
        check_mount(mount, data)
    make_directories(os.path.dirname(data))


def _answers(path: str) -> bool:
    """Whether a process listens on a socket in the file system."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except BlockingIOError:  # the listener's backlog is full
            return True
        except ConnectionRefusedError:
            return False
        return True


def _advice(error: OSError, path: str) -> str:
    reason = error.strerror or str(error)
    if error.errno == errno.ENOENT:
        return f"{reason}: create the folder {os.path.dirname(path)} first"
    if error.errno in (errno.EACCES, errno.EROFS):
        return f"{reason}: set serve to a path in a folder in which this user may write"
    return reason
