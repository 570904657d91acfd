"""The text of ``INFO``: the sections that Redis clients read, and a section ``paxos`` about this node."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from paxos.kv.groups import slots_of
from paxos.server.operators import status_fields

if TYPE_CHECKING:
    from paxos import NodeStatus

#: The version of Redis that this server reports. Clients use it to decide which features they enable.
REDIS_VERSION: Final = "7.0.0"

SECTIONS: Final = (
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cluster",
    "keyspace",
    "paxos",
    "groups",
)
#: The sections that need an answer of the state machine.
WITH_USAGE: Final = frozenset({"memory", "stats", "keyspace"})


class Usage(NamedTuple):
    """The figures of the state machines that have the keys."""

    used: int
    """The bytes that the data needs."""
    limit: int
    """The memory limit in bytes, or 0."""
    fixed: int
    """Not 0 if an operator has chosen the limit."""
    keys: int
    deadlines: int
    expired: int
    """The expired keys that this process has freed."""
    written: int
    """The values that this process has applied, without those that only read."""


def wanted_sections(words: Collection[str]) -> Collection[str]:
    """Returns the sections that a client wants. ``words``: the arguments of its ``INFO`` in lower case."""
    return words if words and not {"all", "everything", "default"} & set(words) else SECTIONS


def _line(group: NodeStatus, slots: range) -> str:
    fields = {name: int(getattr(group, name)) for name in ("leader_id", "chosen", "applied", "checksum", "votes")}
    return ",".join([*(f"{name}={value}" for name, value in fields.items()), f"slots={slots[0]}-{slots[-1]}"])


def info_text(
    status: NodeStatus,
    sections: Collection[str],
    clients: int,
    uptime: float,
    commands: int,
    usage: Usage | None,
    groups: Sequence[NodeStatus] = (),
    spread: bool = False,
) -> str:
    """Returns the reply to ``INFO``.

    ``clients``: open connections. ``uptime``: seconds. ``commands``: commands processed so far. ``usage``: None if
    the node cannot tell. ``groups``: the states of the groups that have the
    keys, if there are several. ``spread``: whether the keys are in several groups.
    """
    everything: dict[str, dict[str, object]] = {
        "server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "cluster" if spread else "standalone",
            "process_id": os.getpid(),
            "uptime_in_seconds": int(uptime),
        },
        "clients": {"connected_clients": clients},
        "memory": {
            **({"used_memory": usage.used, "maxmemory": usage.limit} if usage else {}),
            "maxmemory_policy": "noeviction",
        },
        # Some clients wait until "loading" is 0. This node can always answer, so clients need not wait.
        "persistence": {"loading": 0, "aof_enabled": 1},
        "stats": {
            "total_commands_processed": commands,
            **({"expired_keys": usage.expired, "applied_writes": usage.written} if usage else {}),
        },
        # Redis clients write only to a "master". Here every node accepts writes, so every node reports this role.
        "replication": {"role": "master", "connected_slaves": 0},
        "cluster": {"cluster_enabled": int(spread)},
        "keyspace": {"db0": f"keys={usage.keys},expires={usage.deadlines},avg_ttl=0"} if usage and usage.keys else {},
        "paxos": status_fields(status),
    }
    if groups:
        everything["groups"] = {
            f"keys-{place + 1}": _line(group, slots_of(place, len(groups))) for place, group in enumerate(groups)
        }
    parts = []
    for title, fields in everything.items():
        if title in sections:
            lines = [f"# {title.capitalize()}", *(f"{name}:{value}" for name, value in fields.items())]
            parts.append("\r\n".join(lines) + "\r\n")
    return "\r\n".join(parts)
