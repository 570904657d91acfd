"""The section ``paxos`` in the reply to ``INFO``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from paxos.status import NodeStatus

__all__ = ["status_fields"]

#: The fields of :class:`paxos.NodeStatus` that ``INFO`` shows as they are, with the prefix ``paxos_``.
_SHOWN: Final = (
    "node_id", "role", "master_id", "members_version", "member_role", "formed", "chosen", "applied", "commits",
    "log_writes", "log_bytes", "log_records", "log_mode", "log_segments", "first_kept", "checkpoint",
    "votes", "disk_full", "checksum", "elections", "reads", "read_rounds", "pending", "version", "format",
)  # fmt: skip


def status_fields(status: NodeStatus) -> dict[str, object]:
    """Returns the fields of the section, by name."""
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
