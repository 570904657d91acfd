"""The logger ``paxos``, to which all parts of a node write. Each record names the node."""

import contextlib
import logging
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

from paxos.errors import printable

#: The node that the present thread or callback works for. 0: not known.
NODE_ID: Final = ContextVar("paxos-node", default=0)
_ids: Final[set[int]] = set()  # the nodes that this process has opened


@contextlib.contextmanager
def logs_as(node_id: int) -> Iterator[None]:
    """Tags log records with the node id within this context, including records of callbacks registered in it."""
    before = NODE_ID.get()
    _ids.add(node_id)
    NODE_ID.set(node_id)
    try:
        yield
    finally:
        NODE_ID.set(before)


def indented(text: str) -> str:
    """Returns a text without control characters, and with no further line at the margin, where it could pass for a record."""
    first, *others = map(printable, text.split("\n"))
    return "\n".join([first, *(line if line.startswith(" ") else f"  {line}" for line in others)])


class _Records:
    """A mixin patched into the class of the existing logger, because compiled modules and other programs use that object too."""

    @property
    def disabled(self) -> bool:
        """Always False. Otherwise ``dictConfig``, which disables all unlisted loggers, would silence the alarms."""
        return False

    @disabled.setter
    def disabled(self, value: bool) -> None: ...

    def makeRecord(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        """Adds the node to the record, as ``node_id`` and at the beginning of the message. Users' texts stay texts."""
        record: logging.LogRecord = super().makeRecord(*args, **kwargs)  # type: ignore[misc]
        node: int = getattr(record, "node_id", 0) or NODE_ID.get() or (min(_ids) if len(_ids) == 1 else 0)
        record.node_id = node
        if node:
            record.msg = f"node {node}: {record.msg}"
        with contextlib.suppress(Exception):  # of a user's __str__; the handler will meet and report it
            if not (message := record.getMessage()).isprintable():
                record.msg, record.args = indented(message), ()
        if record.exc_info:
            record.exc_text = indented(logging.Formatter().formatException(record.exc_info))
        return record


logger = logging.getLogger("paxos")
if not isinstance(logger, _Records):
    logger.__class__ = type("PaxosLogger", (_Records, type(logger)), {})
