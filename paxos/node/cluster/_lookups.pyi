"""Resolves the name of a group for a new handle from this node's table of groups. _lookups.pyx has a chart of the flow.

The subclass :class:`paxos.node.cluster.lookups.Lookups` adds the slow path, which first brings that table up to date.
"""

from collections.abc import Callable
from typing import final

from typing_extensions import disjoint_base

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.completion import Completion
from paxos.group.tasks.runner import Future
from paxos.node.cluster.groups import Groups

__test__: dict[str, str]

@final
class Reference:
    """The group of a handle. A new handle may know only the name. The first answer binds the handle to one group."""

    name: str
    id: int
    """The id of the group to which the handle is bound for good. 0: no group has answered yet."""
    seen: int
    """The id of the group that had the name when the handle was made. 0: this node may have been out of date then.

    If that group ends before the first call, the handle is bound to it, and not to a later group with the same name.
    """
    group: GroupRuntime | None
    """The local group that was found last. It is only a guess while ``id`` is 0."""

    def __init__(self, name: str, id_: int = 0) -> None: ...
    def bind(self, id_: int) -> None:
        """Notes the group that the handle has used. Only the first call counts."""

@final
class NamedCall:
    """A call for a group, and the completion of its attempts. A coroutine would cost more than the rest of ``execute``."""

    reference: Reference
    passes_to: Completion
    deadline: int
    get_loop: Callable[[], object]

    def confirm(self) -> None:
        """Notes that the table has all changes from before this call. So UnknownGroup causes no further retry."""
    def attempt(self, group: GroupRuntime, timeout: float) -> None:
        """Begins the call in this group. Raises the errors with which the group refuses the call at once."""
    def done(self) -> bool: ...
    def set_result(self, result: object, /) -> None: ...
    def set_raised(self, error: BaseException, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...

@disjoint_base
class FastLookups:
    """The base of ``Lookups``. It cannot be used alone: it calls ``find``, ``_group_for`` and ``_ask_first_group`` there."""

    _groups: Groups
    _waits: dict[Future[None], NamedCall]
    """The calls that wait for their groups, in order."""

    def __init__(self, groups: Groups, now: Callable[[], int]) -> None: ...
    def reference(self, name: str, id_: int) -> Reference:
        """Returns the reference for a new handle. Raises ConfigError if the name is not valid."""
    def first_attempt(
        self,
        reference: Reference,
        group: GroupRuntime,
        completion: Completion,
        timeout: float,
        begin: tuple[object, ...],
    ) -> NamedCall | None:
        """Returns the completion with which a new handle may take a fast path of ``group``. None: it must use ``call``.

        ``begin`` has a function and its first arguments. It is used as in ``call`` if the group turns out to be dropped.
        """
    def call(
        self,
        reference: Reference,
        completion: Completion,
        timeout: float,
        begin: Callable[[GroupRuntime, Completion, float], object],
    ) -> None:
        """Finds the group, and begins a call there. Raises the errors that are certain at once.

        ``timeout`` is in seconds. ``begin`` gets the group, the completion of the attempt, and the seconds that are left.
        """
