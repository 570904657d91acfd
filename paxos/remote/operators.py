"""The commands for people and for the command line ``paxos``. Any Redis client can send them, one at a time::

    INFO
    PAXOS.MEMBERS
    PAXOS.MEMBER ...                        see paxos.remote.members
    PAXOS.CHECKPOINT
    PAXOS.SKIP instance place checksum
    PAXOS.UPGRADE

They work as in the key-value service.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from paxos.members.membership import ChangeKind, Members, MembershipChange
from paxos.node.upgrading import Upgrading
from paxos.remote.members import Change, members_fields, parse_change
from paxos.remote.status_fields import status_fields
from paxos.system.skip_list import value_id
from paxos.tasks.completion import Completion

if TYPE_CHECKING:
    from paxos.group.group import Group

__all__ = ["COMMANDS"]

_LIMIT: Final = 30.0  # seconds


class _Reply(Completion, Protocol):
    form: Callable[[Any], object] | None


def _info(group: Group, reply: _Reply, *sections: bytes) -> None:
    lines = [f"{name}:{value}" for name, value in status_fields(group.status()).items()]
    reply.set_result("\r\n".join(["# Paxos", *lines, ""]).encode())


def _flat(fields: dict[bytes, Any]) -> list[Any]:
    """Returns names and values in turn, as Redis clients expect them."""
    return [each for pair in fields.items() for each in pair]


def _told(group: Group, members: Members) -> list[Any]:
    others = group.changes.groups
    return members_fields(members, () if others is None else others.all(), _flat)


def _members(group: Group, reply: _Reply) -> None:
    reply.set_result(_told(group, group.changes.present()))


def _checked(change: Change) -> MembershipChange:
    """Returns the change that the method of a node would make."""
    kind = ChangeKind[change.method.upper()]
    if change.options.get("follower"):
        kind = ChangeKind.ADD_FOLLOWER
    elif change.options.get("force"):
        kind = ChangeKind.REMOVE_FORCED
    *others, node_id = [each for each in change.arguments if isinstance(each, int)]
    address = next((each for each in change.arguments if isinstance(each, str)), "")
    return MembershipChange.checked(kind, node_id, others[0] if others else 0, address)


def _member(group: Group, reply: _Reply, *words: bytes) -> None:
    change = parse_change(list(words))
    reply.form = lambda members: _told(group, members)
    group.changes.wish(reply, _checked(change), change.options["timeout"])


def _checkpoint(group: Group, reply: _Reply) -> None:
    group.checkpoint(reply)


def _skip(group: Group, reply: _Reply, instance: bytes, place: bytes, checksum: bytes) -> None:
    group.skipping.begin(reply, value_id(int(instance), int(place), checksum.decode("ascii", "replace")), _LIMIT)


def _upgrade(group: Group, reply: _Reply) -> None:
    Upgrading(group.versions, reply, _LIMIT)


#: By name: the smallest and the largest number of words after it, and the function that runs the command.
COMMANDS: Final[dict[bytes, tuple[int, int, Callable[..., None]]]] = {
    b"INFO": (0, 99, _info),
    b"PAXOS.CHECKPOINT": (0, 0, _checkpoint),
    b"PAXOS.MEMBER": (1, 99, _member),
    b"PAXOS.MEMBERS": (0, 0, _members),
    b"PAXOS.SKIP": (3, 3, _skip),
    b"PAXOS.UPGRADE": (0, 0, _upgrade),
}
