"""Decides who may use the port for Redis clients."""

from __future__ import annotations

from typing import Final

from paxos.kv.command_table import RIGHTS
from paxos.kv.lacking import LACKING, LACKING_SUBCOMMANDS
from paxos.server.access import Gate
from paxos.server.users import Port, Right

_PORT: Final = Port(
    rights={name: Right(row.categories, bool(row.last_key), bool(row.subcommands)) for name, row in RIGHTS.items()},
    clients="Redis clients",
    password_file="--resp-password-file FILE",
    acl_file="--resp-acl-file FILE",
    tls="--resp-tls DIR",
    client_ca="--resp-client-ca FILE",
    page="docs/how-to/redis-security.md",
    commands_page="docs/reference/redis-commands.md",
    lacking=LACKING | LACKING_SUBCOMMANDS,
)


class Access(Gate):
    """The users and certificates of a :class:`KvServer`. See docs/how-to/redis-security.md.

    Without arguments, every client has all rights, and the server listens only on a loopback address.

    Not thread-safe: give it to one server at a time.

    :param password_file: a file with the password of the user ``default``, who has all rights.
    :param acl_file: a file with users, in the syntax of ``aclfile`` of Redis. It excludes ``password_file``.
    :param tls: a directory with ``tls.crt`` and ``tls.key``. All clients must then use TLS.
    :param client_ca: a file with certificates of authorities. Each client needs a certificate from one of them.
    :raises ConfigError: a file is unusable, or the arguments do not fit together.
    """

    port = _PORT
