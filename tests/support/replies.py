"""Changes what a node sends on one connection."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any


def change_replies(connection: Any, change: Callable[[bytes], bytes]) -> None:
    """Sends ``change(replies)`` in place of the replies of each later write."""
    writer = connection.outbox.writer
    connection.outbox.writer = SimpleNamespace(write=lambda data: writer.write(change(data)))
