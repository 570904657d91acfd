import asyncio
from typing import Any, final

from typing_extensions import disjoint_base

from paxos.group.tasks.completion import Completion

@disjoint_base
class ReaderUse:
    """The compiled base of ``LocalReader``, which defines ``close``. One read at a time takes a reader."""

    seat: Any
    line: Any
    key_tracker: Any
    facts: Any
    machines: dict[tuple[str, int | None], Any]
    """By the name of a query's class, and the argument ``machine``."""
    is_taken: bool
    is_used: bool
    def retire(self) -> None:
        """Closes the reader, now or when it is given back. Any thread may call this."""
    def give_back(self) -> None: ...

@final
class ScanPin:
    """Keeps the version of a reader pinned, for as long as a scan refers to this object."""

    def __del__(self) -> None: ...
    @property
    def is_over(self) -> bool: ...

@disjoint_base
class LocalReadPath:
    """The compiled base of ``LocalReads``, which defines ``new_group``, ``without_reader`` and ``begin_ticks``."""

    link: Any
    loop: asyncio.AbstractEventLoop | None
    """None: the callers are threads, which block."""
    clock: Any
    groups: dict[str, Any]
    counts: dict[str, int]
    is_ticking: bool
    def drain(self) -> None: ...
    def read(
        self, calls: Any, done: Completion, queries: tuple[Any, ...], single: bool,
        consistency: str, max_staleness: float | None, timeout: float, machine: int | None, with_cursor: bool,
    ) -> bool:  # fmt: skip
        """Returns whether it has taken a read of the ``RemoteGroup``. It may give it back, now or later, with ``at_node``."""

@final
class LocalRead:
    """One read that the path has taken. Only compiled code makes it."""

    def resume(self, need: int) -> None:
        """Goes on after a wait, with the node's read index or ``NO_INDEX``."""
    def answer(self, outcomes: list[Any]) -> None:
        """Decodes the outcomes in place, and ends the read."""
