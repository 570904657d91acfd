"""Changes what a node sends on one connection."""

from collections.abc import Callable
from typing import Any


def change_replies(connection: Any, change: Callable[[bytes], bytes]) -> None:
    """Sends ``change(reply)`` in place of each later reply."""
    outbox = connection.outbox

    class Changing:
        def __getattr__(self, name: str) -> Any:
            return getattr(outbox, name)

        def answer(self, data: bytes, cost: int) -> None:
            outbox.answer(change(data), cost)

    connection.outbox = Changing()
