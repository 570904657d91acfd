"""Addresses at which a node serves other processes: sockets in the file system, and TCP ports."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import socket
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from paxos.config import parse_address
from paxos.errors import ConfigError
from paxos.remote.access import Gate
from paxos.remote.listener import Listener

__all__ = ["Endpoint", "give_up", "parse_endpoint"]

_UNIX: Final = "unix:"
_LONGEST: Final = 107  # bytes in the path of a socket


def parse_endpoint(text: str) -> str | tuple[str, int]:
    """Returns the path in ``unix:PATH``, or host and port in ``HOST:PORT``. Raises ConfigError if the text is neither."""
    if not isinstance(text, str):
        raise ConfigError(f'address {text!r} is no text such as "unix:/run/app/paxos.sock" or "127.0.0.1:7201"')
    if not text.startswith(_UNIX):
        if "://" in text:
            raise ConfigError(
                f"address {text!r} is a URL: write HOST:PORT or unix:PATH, as in serve= or --resp of the node"
            )
        if "/" in text:
            raise ConfigError(
                f"address {text!r}: write unix: before the path of a socket, as in unix:/run/app/paxos.sock"
            )
        return parse_address(text)
    path = text.removeprefix(_UNIX)
    if not path or "\0" in path:
        raise ConfigError(f"address {text!r} has no path: write, for example, unix:/run/app/paxos.sock")
    if len(os.fsencode(path)) > _LONGEST:
        raise ConfigError(f"address {text!r}: the path of a socket has at most {_LONGEST} bytes: choose a shorter one")
    return path


class Endpoint:
    """A socket that listens at an address. Clients can connect at once, and wait until they are accepted.

    Raises ConfigError if the address is not usable, if another process listens there, or if ``gate`` would let other
    machines in without a proof of identity. ``insecure`` allows the latter.
    """

    def __init__(self, address: str, gate: Gate, insecure: bool) -> None:
        place = parse_endpoint(address)
        self.gate = gate
        self._path = ""
        self._file: tuple[int, int] | None = None
        try:
            if isinstance(place, str):
                self._path = os.path.abspath(place)
                self.socket = self._bind_path(address, place)
            else:
                found = socket.getaddrinfo(*place, type=socket.SOCK_STREAM)[0]
                self.socket = socket.create_server(found[4][:2], family=found[0])
        except OSError as error:
            raise ConfigError(f"serve={address!r}: {_advice(error, self._path)}") from error
        try:
            gate.protect(self.socket, insecure)
        except ConfigError:
            self.close()
            raise

    def _bind_path(self, address: str, path: str) -> socket.socket:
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
                os.chmod(path, 0o600)  # nobody can connect before listen()
                sock.listen()
                made = os.lstat(path)
                self._file = made.st_dev, made.st_ino
            except BaseException:
                sock.close()
                raise
            return sock
        finally:
            os.close(folder)

    def listen(
        self, make: Callable[[], asyncio.BaseProtocol], full: Callable[[int], bool], warn: Callable[[str], object]
    ) -> Listener | None:
        """Begins to accept clients; see :class:`Listener`. A simulated endpoint needs no listener, and returns None."""
        return Listener(self.socket, make, full, warn)

    def close(self) -> None:
        """Stops listening."""
        self.remove()  # first, because another process may replace a socket that does not listen
        self.socket.close()

    def remove(self) -> None:
        """Removes the socket from the file system."""
        if self._file is not None:
            with suppress(FileNotFoundError):
                found = os.lstat(self._path)
                if self._file == (found.st_dev, found.st_ino):  # nobody has deleted it and made another one
                    os.unlink(self._path)
            self._file = None


def _answers(path: str) -> bool:
    """Whether a process listens on a socket in the file system."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except BlockingIOError:  # many clients are waiting
            return True
        except ConnectionRefusedError:
            return False
        return True


def _advice(error: OSError, path: str) -> str:
    reason = error.strerror or str(error)
    if path and error.errno == errno.ENOENT:
        return f"{reason}: create the folder {os.path.dirname(path)} first"
    if error.errno == errno.EADDRINUSE:
        return f"{reason}: another process listens there"
    return reason


def give_up(sockets: Iterable[Any]) -> None:
    """Ends the use of sockets in a forked child process. They stay open in the parent.

    The socket objects may still exist, and will close their descriptors later. So each descriptor stays open, but refers to
    /dev/null.
    """
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for sock in sockets:
        if sock.fileno() >= 0:
            os.dup2(null, sock.fileno(), inheritable=False)
    os.close(null)
