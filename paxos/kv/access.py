"""Decides who may use the port for Redis clients."""

from typing import Final

from paxos.kv.command_table import RIGHTS
from paxos.kv.lacking import LACKING, LACKING_SUBCOMMANDS
from paxos.remote.server.access import Gate
from paxos.remote.server.users import Port, Right

_PORT: Final = Port(
    rights={name: Right(row.categories, bool(row.last_key), bool(row.subcommands)) for name, row in RIGHTS.items()},
    read=b"GET",
    clients="Redis clients",
    password_file="redis.password_file",
    acl_file="redis.acl_file",
    tls="redis.tls",
    client_ca="redis.client_ca",
    page="`paxos help redis`",
    commands_page="`paxos help redis`",
    lacking=LACKING | LACKING_SUBCOMMANDS,
)


class RedisGate(Gate):
    """The users and certificates of a :class:`KvServer`."""

    port = _PORT
