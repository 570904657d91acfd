"""Numbers and orders the batches of ``execute``, and delivers their results. Nodes and clients both use this module."""

from collections.abc import Callable
from typing import Any, final

from paxos.group.tasks.completion import Completion

__test__: dict[str, str]

#: Makes the result of a command from its bytes, or raises its exception. None: the result stays as it is.
type _Form = Callable[[Any], object] | None

@final
class Series:
    """The batches under one id."""

@final
class Ticket:
    """The name of a batch, which all its attempts share. A batch with keys needs no name, and makes its ticket itself."""

@final
class Numbers:
    """Gives each batch of a caller a name that no other batch has. All methods may be called on any thread."""

    def open(self, new_id: Callable[[], bytes]) -> Ticket:
        """Returns the ticket for a new batch. ``new_id()`` returns 16 bytes that no caller has had.

        If one slow batch has filled the window, later batches continue under a new id. So no batch waits for another one.
        """
    def name(self, ticket: Ticket) -> tuple[bytes, int, int]:
        """Returns the id of the caller, the number and the watermark for the next attempt of an open batch."""
    def retire(self) -> None:
        """Gives the next batch a new id. Otherwise the copies of a process would use the same names (rule 98)."""
    def keep_id(self, ticket: Ticket, until: float) -> None:
        """Prefers the id of a batch in doubt until this time of the wall clock. Only its watermark stops a late attempt."""
    def part_from_copies(self, wall: float, random_bytes: Callable[[int], bytes]) -> None:
        """Call this before ``open``, with the wall clock. A long pause retires the id, and a short one skips many numbers."""
    def hold(self, ticket: Ticket, completions: list[Completion], scope: str) -> bool:
        """Notes which calls a batch may execute in the group ``scope``. Returns whether one of them is cancelled."""
    def has_cancelled(self, scope: str) -> bool:
        """Returns whether a batch that is held has a cancelled call. New writes to that group must then wait (rule 97)."""
    def after_cancelled(self, scope: str, turn: Completion) -> None:
        """Completes ``turn`` when the batches that ``has_cancelled`` has found so far are closed, or have no such call."""
    def close(self, ticket: Ticket) -> None:
        """Call this when a batch makes no more attempts. The group may then drop its results."""

def has_cancelled(completions: list[Completion]) -> bool: ...
def deliver(
    completions: list[Completion], forms: list[_Form], results: list[object], gather: Callable[[bool], object] | None
) -> None:
    """Gives each completion its result, or the exception that its form raises. ``gather`` is that of the engine."""
