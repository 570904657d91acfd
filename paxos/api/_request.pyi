from typing import Any, Final, final

from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.completion import Completion

#: A confirmation lasts at most so long, from the start of its read. So a block that polls sees the writes of others.
CONFIRMED_SECONDS: Final[float]

@final
class RequestBlock(ProcessBound):
    """A block of :func:`paxos.request`. One that is not ``for_all`` affects only the connections of SQL that ask for it."""

    def __init__(self, for_all: bool) -> None: ...
    def __enter__(self) -> None: ...
    def __exit__(self, *error: object) -> None: ...
    def end_confirmations(self, write: Completion | None = None) -> None:
        """Call this when a write begins, and when an event arrives."""
    def confirmations(self) -> dict[Any, Any] | None:
        """Returns the dict for the present confirmations, or None if a read can neither use nor make one."""
    def read(self, calls: Any, /, *arguments: Any) -> None:
        """Begins a read, as ``calls.read(*arguments)`` does."""
