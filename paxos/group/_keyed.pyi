"""Collects calls of ``execute`` with a key into batches; see :mod:`paxos.node.keyed`."""

from collections.abc import Callable
from typing import Any, final

from paxos.machine.fingerprints import Request
from paxos.tasks.completion import Completion

__test__: dict[str, str]

@final
class KeyedCollector:
    """The batch of a group that still takes calls with keys. All methods may be called on any thread."""

    alone: bool
    """Whether the next call is likely to be the only one, so that it must not wait for others."""

    def add(self, completion: Completion, value: object, key: object, timeout: float, machine: int) -> bool:
        """Adds a call to the open batch, if it fits and needs no checks. Returns whether it was added."""
    def add_checked(
        self,
        request: Request,
        value: bytes,
        completion: Completion,
        form: Callable[[Any], object] | None,
        timeout: float,
        machine: int,
    ) -> bool:
        """Is :meth:`add` for a call that was checked. The first four arguments go to the lists of the batch."""
    def open(
        self, batch: Any, timeout: float, machine: int, owner: object, free_values: int, free_bytes: int, longest: int
    ) -> Any:
        """Opens ``batch``, which has the lists ``requests``, ``values``, ``completions`` and ``forms``.

        Returns the batch that was open, or None. The caller must send it. :meth:`add` takes only the commands of the class
        ``owner``, or only bytes if it is None. No value has more than ``longest`` bytes.
        """
    def send(self) -> None:
        """Closes the open batch, if there is one, and calls its method ``send``."""
