import asyncio
import socket
from typing import Any, final

from typing_extensions import disjoint_base

from paxos.group.tasks.completion import Completion

@final
class LocalReader:
    """Owns what ``attach`` has returned, for the group ``id`` of the cluster ``moves``. One read at a time takes a reader."""

    socket: socket.socket
    id: int
    moves: int
    def __init__(self, path: LocalReadPath, seat: Any, board: int, socket: Any, node: Any, classes: Any) -> None: ...
    def is_of_use(self, seconds: float, most_idle: float) -> bool:
        """Adds ``seconds`` to the time since the last read."""
    def retire(self) -> None:
        """Closes the reader, now or when it is given back. Any thread may call this."""

@disjoint_base
class LocalReadPath:
    """The compiled base of ``LocalReads``, which defines ``without_reader`` and ``begin_ticks``."""

    link: Any
    loop: asyncio.AbstractEventLoop | None
    """None: the callers are threads, which block."""
    clock: Any
    groups: dict[str, Any]
    counts: dict[str, int]
    is_ticking: bool
    def read(
        self, calls: Any, done: Completion, queries: tuple[Any, ...], single: bool,
        consistency: str, max_staleness: float | None, timeout: float, machine: int | None, with_cursor: bool,
    ) -> bool:  # fmt: skip
        """Returns whether it has taken a read of the ``RemoteGroup``. It may give it back, now or later, with ``at_node``."""
