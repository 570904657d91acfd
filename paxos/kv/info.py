"""The text of ``INFO``: the sections that Redis clients read, and a section ``paxos`` about this node."""

import os
from collections.abc import Collection
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from paxos import NodeStatus

#: The version of Redis that this server reports. Clients use it to decide which features they enable.
REDIS_VERSION: Final = "7.0.0"

SECTIONS: Final = ("server", "clients", "memory", "persistence", "stats", "replication", "cluster", "keyspace", "paxos")
#: The sections that require a query to the state machine.
WITH_USAGE: Final = frozenset({"memory", "stats", "keyspace"})


class Usage(NamedTuple):
    """Usage statistics of the key-value state machine."""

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


def wanted_sections(args: Collection[str]) -> Collection[str]:
    """Returns the sections that a client wants. ``args``: the arguments of its ``INFO`` in lower case."""
    return args if args and not {"all", "everything", "default"} & set(args) else SECTIONS


#: The fields of :class:`paxos.NodeStatus` that ``INFO`` shows as they are, with the prefix ``paxos_``.
_SHOWN: Final = (
    "node_id", "role", "leader_id", "members_version", "member_role", "bootstrapped", "chosen", "applied", "commits",
    "log_writes", "log_bytes", "log_records", "log_mode", "log_segments", "first_instance", "checkpoint",
    "votes", "disk_full", "checksum", "elections", "reads", "read_rounds", "pending", "version", "format",
)  # fmt: skip


def _status_fields(status: NodeStatus) -> dict[str, object]:
    """Returns the fields of the section ``paxos`` of ``INFO``, by name."""
    shown = {f"paxos_{name}": getattr(status, name) for name in _SHOWN}
    return {
        **{name: int(value) if isinstance(value, bool) else value for name, value in shown.items()},
        **({"paxos_groups": status.groups} if status.groups else {}),
        "paxos_held_back_by": ",".join(map(str, status.held_back_by)),
        "paxos_peers": ",".join(f"{peer}={'up' if up else 'down'}" for peer, up in sorted(status.peers.items())),
        "paxos_state_machine_error": " ".join((status.state_machine_error or "").split()),
        "paxos_checkpoint_error": " ".join((status.checkpoint_error or "").split()),
        "paxos_alarms": ",".join(f"{kind}={count}" for kind, count in sorted(status.alarms.items())),
    }


def info_text(
    status: NodeStatus, sections: Collection[str], clients: int, uptime: float, commands: int, usage: Usage | None
) -> str:
    """Returns the reply to ``INFO``.

    ``clients``: open connections. ``uptime``: seconds. ``commands``: commands processed so far. ``usage``: None if
    the node cannot tell.
    """
    everything: dict[str, dict[str, object]] = {
        "server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",  # otherwise some clients refuse commands with keys of several slots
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
            **({"expired_keys": usage.expired} if usage else {}),
        },
        # Redis clients write only to a "master". Here every node accepts writes, so every node reports this role.
        "replication": {"role": "master", "connected_slaves": 0},
        "cluster": {"cluster_enabled": 1},  # clients of Redis Cluster look at this
        "keyspace": {"db0": f"keys={usage.keys},expires={usage.deadlines},avg_ttl=0"} if usage and usage.keys else {},
        "paxos": _status_fields(status),
    }
    parts = []
    for title, fields in everything.items():
        if title in sections:
            lines = [f"# {title.capitalize()}", *(f"{name}:{value}" for name, value in fields.items())]
            parts.append("\r\n".join(lines) + "\r\n")
    return "\r\n".join(parts)
