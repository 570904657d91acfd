"""Opens the TCP ports of a node: those for other nodes, for clients, for metrics and for Redis."""

import errno
import socket
from typing import Final

from paxos.config import address_text, own_addresses, reachable_from
from paxos.errors import ConfigError
from paxos.logger import logger

#: How many connections may wait until they are accepted, as during a long write to the log. net.core.somaxconn may lower it.
BACKLOG_CONNECTIONS: Final = 4096


def only_loopback(option: str, host: str, listening: str) -> str | None:
    """Returns a warning if a name that is meant for other machines has resolved to loopback, as on Debian and Ubuntu."""
    if reachable_from(host) != "anywhere" or reachable_from(listening) != "this machine":
        return None
    return (
        f"{option}: {host} resolves to {listening} here, so other machines cannot connect. Name an IP address of this "
        "machine, or [::] for all of them"
    )


def listening_socket(host: str, port: int, option: str | None) -> socket.socket:
    """Opens each TCP port of a node. ``::`` takes IPv6 and IPv4. Raises OSError. Without ``option``, it logs no warning."""
    errors = []
    for family, address in own_addresses(host, port):
        both = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
        try:
            sock = socket.create_server(address, family=family, backlog=BACKLOG_CONNECTIONS, dualstack_ipv6=both)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):  # this machine may have only one family
                raise
            errors.append(error)
            continue
        if option is not None and (warning := only_loopback(option, host, address[0])):
            logger.warning("%s", warning)
        return sock
    raise errors[0]


def listen(address: tuple[str, int], option: str, *, warn: bool = True) -> socket.socket:
    """Like :func:`listening_socket`, but raises a ConfigError that says how to correct ``option``."""
    try:
        return listening_socket(*address, option if warn else None)
    except (OSError, ValueError) as error:
        why = {
            errno.EADDRINUSE: "the port is in use. Stop the process that has it, or give another port in",
            errno.EADDRNOTAVAIL: "this machine has no such address. Give one of its own in",
            errno.EACCES: "this user may not use the port. Give one above 1023 in",
        }.get(getattr(error, "errno", 0), f"{getattr(error, 'strerror', None) or error}. Correct the address in")
        raise ConfigError(f"this node cannot listen on {address_text(*address)}: {why} {option}") from error
