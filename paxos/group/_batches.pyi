"""Collects calls of ``execute`` without a key into batches, and hands out their results."""

from collections.abc import Callable
from typing import Any, TypeAlias, final

from paxos.tasks.completion import Completion

__test__: dict[str, str]

#: Makes the result of a command from its bytes, or raises its exception. None: the result stays as it is.
_Form: TypeAlias = Callable[[Any], object] | None

@final
class Collector:
    """The batch of a group that still takes calls. All methods may be called on any thread."""

    alone: bool
    """Whether the next call is likely to be the only one, so that it must not wait for others."""

    def add(self, completion: Completion, value: object, timeout: float, machine: int) -> bool:
        """Adds a call to the open batch, if it fits and needs no checks. Returns whether it was added."""
    def add_checked(self, completion: Completion, value: bytes, form: _Form, timeout: float, machine: int) -> bool:
        """Is :meth:`add` for a value that was checked."""
    def open(
        self,
        batch: object,
        values: list[bytes],
        completions: list[Completion],
        forms: list[_Form],
        timeout: float,
        machine: int,
        owner: object,
        free_values: int,
        free_bytes: int,
    ) -> Any:
        """Opens ``batch``, which has these three lists. Returns the batch that was open, or None. The caller must send it.

        :meth:`add` takes only the commands of the class ``owner``, or only bytes if it is None.
        """
    def take(self) -> Any:
        """Closes the open batch, and returns it. None: there is none."""

def deliver(
    completions: list[Completion],
    forms: list[_Form],
    results: list[object],
    gather: Callable[[bool], object] | None,
    raised: Callable[[Completion, BaseException], object],
) -> None:
    """Gives each completion its result. If its form raises an exception, calls ``raised`` instead."""
