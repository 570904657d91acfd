"""Binds the handles of a client to their groups (rule 41).

A *handle* is the user's object for a group, and has a :class:`TargetGroup`. A new one knows only the name. The first result
*binds* it to the group's id, so it never reaches a later group of the same name. The fields named ``moves`` hold the client's
count of moves to a restored cluster, and so identify a cluster (rule 47).
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from paxos.errors import UnknownGroup
from paxos.remote.rpc._packing import Limits
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import type_name

_MOST_NAMES: Final = 10_000  # the maximum number of group names that a link caches

#: An argument of a call.
Arg = str | bytes | int | float


class LeaseClasses(str):
    """The class names of commands that may renew leases. These stay at the own node, where a silent leader delays them least."""


@cached
def class_argument(owner: type | None) -> str:
    """Returns the argument that names the class of a command. ``owner`` is None for bytes."""
    if owner is None:
        return ""
    return LeaseClasses(type_name(owner)) if getattr(owner, "_paxos_urgent", None) else type_name(owner)


@dataclass(slots=True, eq=False)
class TargetGroup:
    """The group that a handle addresses. The cluster's first group has no name."""

    name: str = ""
    id: int = 0
    """0 until the target is bound."""
    moves: int = 0
    """The cluster of the last call. In a restored cluster, the id may name another group."""
    reported: Limits | None = None

    def pass_on(self, handles: Sequence[TargetGroup]) -> None:
        """Binds the unbound ``handles`` to this group, which has answered their calls."""
        for handle in handles:
            if self.id and not handle.id:
                handle.id, handle.moves, handle.reported = self.id, self.moves, self.reported

    def fits(self, handles: Sequence[TargetGroup]) -> bool:
        """Returns whether none of the handles is bound to another group."""
        return all([(each.id, each.moves) == (self.id, self.moves) for each in handles if each.id])

    def enter_cluster(self, moves: int) -> UnknownGroup | None:
        """Records that the next call goes to another cluster. Returns an error instead if the target is bound."""
        if self.id:
            text = "this handle is out of date: the client has moved, because the cluster was restored or recovered"
            return UnknownGroup(f"{text}. Call group({self.name!r}) for a new handle")
        self.moves = moves
        return None


class KnownGroups:
    """A cache of the targets of recent writes. New handles share them, and so need not ask for their group's id and limits.

    A remembered group may have been dropped since. That is safe, because each write carries the group's id (rule 41).
    """

    def __init__(self) -> None:
        self._targets: OrderedDict[str, TargetGroup] = OrderedDict()

    def of_name(self, name: str) -> TargetGroup:
        """Returns the target for the writes of new handles. The first reply binds it."""
        target = self._targets.setdefault(name, TargetGroup(name))
        self._targets.move_to_end(name)
        if len(self._targets) > _MOST_NAMES:
            self._targets.popitem(last=False)
        return target

    def of_handle(self, handle: TargetGroup) -> TargetGroup:
        """Returns a target for the group of a bound handle. Prefers a cached target, which may already have the limits."""
        name = handle.name
        if name not in self._targets or not self._targets[name].fits([handle]):
            self._targets[name] = handle
        target = self.of_name(name)
        handle.reported = target.reported  # the handle needs the limits for calls on the direct connection
        return target

    def forget(self, name: str, target: TargetGroup) -> None:
        """Removes a target from the cache. Call this after an UnknownGroup error for that target."""
        if self._targets.get(name) is target:
            del self._targets[name]
