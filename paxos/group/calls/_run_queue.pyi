"""The groups of a node share its thread through one queue (rule 91)."""

from collections.abc import Callable

from typing_extensions import disjoint_base

__test__: dict[str, str]

@disjoint_base
class QueuedWork:
    @property
    def is_queued(self) -> bool: ...

@disjoint_base
class RunQueue:
    """Use it on the applying thread only. ``wake`` gives the node another turn."""

    def __init__(
        self, now: Callable[[], int], later: Callable[[float, Callable[[], object]], object], wake: Callable[[], object]
    ) -> None: ...
    @property
    def waiting(self) -> list[tuple[int, int, QueuedWork]]: ...
    @property
    def overrun_ns(self) -> int:
        """How long the last group has run that used up a turn."""
    @property
    def used_ns(self) -> int:
        """How long the commands of all groups have run."""
    def run(self, most_ns: int) -> bool:
        """Runs leases, and then at least one group, unless the queue pauses. Returns whether more can run at once."""
