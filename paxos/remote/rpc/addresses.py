"""Addresses at which a node serves other processes: sockets in the file system, and TCP ports."""

import os
from collections.abc import Iterable
from typing import Any, Final

from paxos.config import given_address, reachable_from, refuse_password
from paxos.errors import ConfigError
from paxos.syscalls import SOCKET_PATH_BYTES

_UNIX: Final = "unix:"


def parse_endpoint(text: str) -> str | tuple[str, int]:
    """Returns the path in ``unix:PATH``, or host and port in ``HOST:PORT``. Raises ConfigError if the text is neither."""
    refuse_password(text)
    if not isinstance(text, str):
        raise ConfigError(f'address {text!r} is not a string such as "unix:/run/app/paxos.sock" or "127.0.0.1:7201"')
    if not text.startswith(_UNIX):
        if "://" in text:
            raise ConfigError(f"address {text!r} is a URL: write HOST:PORT or unix:PATH, as in serve= of the node")
        if "/" in text:
            raise ConfigError(
                f"address {text!r}: write unix: before the path of a socket, as in unix:/run/app/paxos.sock"
            )
        return given_address(text)
    path = text.removeprefix(_UNIX)
    if not path or "\0" in path:
        raise ConfigError(f"address {text!r} has no path: write, for example, unix:/run/app/paxos.sock")
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES:
        raise ConfigError(
            f"address {text!r}: the path of a socket has at most {SOCKET_PATH_BYTES} bytes: choose a shorter one"
        )
    return path


def objection_to(learned: str, given: Iterable[str], tls: bool) -> str:
    """Returns why a client with the addresses ``given`` must not use one that a node has named, or "" (rule 82)."""

    def kind(address: str) -> str:
        return _UNIX if isinstance(endpoint := parse_endpoint(address), str) else reachable_from(endpoint[0])

    try:
        if kind(learned) in map(kind, given):
            return ""
    except ConfigError as error:
        return str(error) if learned else "it was opened without serve="
    if kind(learned) == _UNIX:
        return "a Unix socket has no authentication, and this client was given no Unix socket"
    return "" if tls else "without TLS, a client uses only addresses of the kind that it was given"


def break_cycles(transport: object) -> None:
    """Lets a transport that has ended go without the garbage collector. One of asyncio refers to itself."""
    for name in "_read_ready_cb", "_write_ready":
        getattr(transport, "__dict__", {}).pop(name, None)


def give_up(sockets: Iterable[Any]) -> None:
    """Releases sockets in a forked child process. They stay open in the parent.

    The socket objects may still exist, and will close their descriptors later. So each descriptor stays open, but refers to
    /dev/null.
    """
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for sock in sockets:
        if sock is not None and sock.fileno() >= 0:  # a simulated connection has no socket
            os.dup2(null, sock.fileno(), inheritable=False)
    os.close(null)
