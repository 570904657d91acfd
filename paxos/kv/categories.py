"""The ACL categories of all commands. The commands that Redis has, too, are in the same categories as in Redis 7.

The rights of a user are always a part of :data:`CATEGORIES`. So nobody can run a command or subcommand that is missing
here, not even a user with ``+@all``.
"""

from __future__ import annotations

from typing import Final

_TABLE: Final = {
    "read string fast": b"GET MGET STRLEN",
    "read string slow": b"GETRANGE",
    "write string fast": b"APPEND DECR DECRBY INCR INCRBY",
    "write string slow": b"SET",
    "read list fast": b"LLEN",
    "read list slow": b"LRANGE",
    "write list fast": b"RPUSH",
    "keyspace read fast": b"DBSIZE EXISTS",
    "keyspace read slow dangerous": b"KEYS",
    "keyspace write slow": b"DEL",
    "keyspace write slow dangerous": b"FLUSHALL FLUSHDB",
    "fast transaction": b"DISCARD MULTI UNWATCH WATCH",
    "slow transaction": b"EXEC",
    "fast connection": b"AUTH ECHO HELLO PING QUIT READONLY READWRITE RESET SELECT",
    "slow connection": b"""
        CLIENT|GETNAME CLIENT|ID CLIENT|INFO CLIENT|NO-TOUCH CLIENT|SETINFO CLIENT|SETNAME
        COMMAND COMMAND|COUNT COMMAND|DOCS COMMAND|INFO COMMAND|LIST
    """,
    "slow": b"""
        ACL|CAT ACL|WHOAMI CLUSTER|INFO CLUSTER|KEYSLOT CLUSTER|MYID CLUSTER|NODES CLUSTER|SHARDS CLUSTER|SLOTS
    """,
    "slow dangerous": b"INFO PAXOS.MEMBERS",
    "admin slow dangerous connection": b"CLIENT|LIST CLIENT|NO-EVICT",
    "admin slow dangerous": b"""
        ACL|LOAD ACL|USERS CONFIG|GET CONFIG|SET BACKUP PAXOS.CHECKPOINT PAXOS.MEMBER PAXOS.SKIP PAXOS.UPGRADE
    """,
}

#: The categories of each command. The name of a subcommand is ``COMMAND|SUBCOMMAND``.
CATEGORIES: Final = {name: tuple(kinds.split()) for kinds, names in _TABLE.items() for name in names.split()}

#: The commands in each category of Redis. Some categories are empty, so that a rule such as ``-@scripting`` is valid.
IN_CATEGORY: Final = {
    kind.encode(): frozenset(name for name, kinds in CATEGORIES.items() if kind in kinds)
    for kind in (
        "keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap", "hyperloglog", "geo",
        "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous", "connection", "transaction", "scripting",
    )
}  # fmt: skip

#: The commands that have subcommands.
CONTAINERS: Final = frozenset(name.partition(b"|")[0] for name in CATEGORIES if b"|" in name)

#: The commands that need no authentication. The last two only disconnect an HTTP client.
FOR_EVERYBODY: Final = frozenset({b"AUTH", b"HELLO", b"QUIT", b"RESET", b"POST", b"HOST:"})
