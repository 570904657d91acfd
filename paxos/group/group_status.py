"""Collects the status of a group and its node, and tells callers in which group an error has happened."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, TypeVar

from paxos.errors import NodeClosed, NotAvailable, PaxosError
from paxos.status import GroupInfo, NodeStatus
from paxos.system.group_table import GroupTable

if TYPE_CHECKING:
    from paxos.group.group import Group
    from paxos.group.proposing import Proposing

__all__ = ["group_infos", "in_group", "status_of"]

E = TypeVar("E", bound=PaxosError)


def in_group(group: Proposing, error: E) -> E:
    """Adds the name of the group to the text of an error, unless it is the first group. If the group has lost its majority,
    also adds which nodes do not answer."""
    if group.name:
        error.args = (f"group {group.name!r}: {error}{_silent(group) if type(error) is NotAvailable else ''}",)
    return error


def _silent(group: Proposing) -> str:
    voters, up = group.changes.present().voters, group._engine.status()["peers"]
    silent = [node for node in voters if node != group.node_id and not up.get(node)]
    if 2 * len(silent) < len(voters):
        return ""
    return f". The group needs a majority of its nodes {list(voters)}, but the nodes {silent} do not answer: start them"


def status_of(group: Group) -> NodeStatus:
    """Returns the present state and the counters of a group and its node."""
    try:
        s = group._engine.status()
    except NodeClosed:
        raise group.gone() from None  # the group was dropped
    return NodeStatus(
        node_id=s["node_id"], role=s["role"], master_id=s["master_id"], mastership=s["mastership"][1],
        lease=s["lease_ns"] / 1e9, formed=s["formed"], chosen=s["chosen"],
        members_version=group.changes.members.version, member_role=group.changes.role,
        applied=group.applied + 1, commits=s["commits"], checksum=group.checksum,
        log_writes=s["log_writes"], log_bytes=s["log_bytes"],
        log_records=s["log_records"], log_seconds=s["log_ns"] / 1e9,
        log_mode=s["log_mode"], first_kept=s["first_kept"], log_segments=s["log_segments"],
        disk_full=s["disk_full"], groups=len(group.table.rows) if group.table is not None else 0,
        checkpoint=group.manager.newest, checkpoint_error=group.manager.failures.last,
        installed=group.manager.installed, votes=s["votes"],
        compared=group._divergence.compared, scrubbed_bytes=group._scrub.scrubbed_bytes if group._scrub else 0,
        scrub_damage=group._scrub.damage if group._scrub else 0,
        elections=s["elections"], rounds=s["rounds"], proposed_values=s["proposed_values"],
        frames_sent=s["frames_sent"], frames_received=s["frames_received"], bytes_sent=s["bytes_sent"],
        bytes_received=s["bytes_received"], frames_refused=s["frames_refused"], pending=s["pending_chunks"],
        reads=group.reads.answered, read_rounds=s["read_rounds"],
        peers=s["peers"], state_machine_error=repr(group.error) if group.error is not None else None,
        alarms=group.alarms.counts, version=group.agreed.in_force, format=group.versions.first.agreed.format,
        held_back_by=tuple(group.versions.held_back([group.kind] if group.kind else group.versions.known)),
        time=group.agreed.time / 1e9, keys=len(group.agreed.keys), key_lifetime=group.agreed.keys.lifetime / 1e9,
        certificate_expires=s.get("certificate_expires", 0),
    )  # fmt: skip


def group_infos(table: GroupTable, here: Mapping[int, Group], voters: Iterable[int]) -> Iterator[GroupInfo]:
    """Describes all groups of the table. ``here`` are those that run on this node. ``voters`` are those of the cluster."""
    staying = set(voters).difference(table.leaving.copy())
    for id_, row in sorted(table.rows.copy().items()):
        master = instance = size = None
        if (group := here.get(id_)) is not None:
            master, instance, size = group.mastership.now, group.applied + 1, group.manager.size
        wanted = staying if row.everywhere else staying.intersection(row.hosts)
        joining = tuple(sorted(wanted.difference(row.voters)))
        leaving = tuple(sorted({*row.voters, *table.joining.get(id_, ())} - wanted))
        yield GroupInfo(row.name, row.kind, id_, row.voters, master, instance, size, joining, leaving)
