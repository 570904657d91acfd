"""The logger ``paxos``, to which all parts of a node write. Each record names the node."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final, TypeVar

T = TypeVar("T")

#: The node that the present thread or callback works for. 0: not known.
_NODE: Final = ContextVar("paxos-node", default=0)
_ids: Final[set[int]] = set()  # the nodes that this process has opened


@contextlib.contextmanager
def logs_as(node_id: int) -> Iterator[None]:
    """Records that are made in this context name the node, also those of callbacks that are registered here."""
    before = _NODE.get()
    _ids.add(node_id)
    _NODE.set(node_id)
    try:
        yield
    finally:
        _NODE.set(before)


class _ReplayFilter(threading.local):
    """Drops the records of the user's code while this thread repeats a command. The debug log keeps them."""

    active = False

    def install(self) -> None:
        """The filter of a logger would not see the records of its children, so each handler gets this one."""
        for each in logging.root, *logging.root.manager.loggerDict.copy().values():
            for handler in filter(None, [*getattr(each, "handlers", ()), logging.lastResort]):
                handler.addFilter(self)

    def run(self, call: Callable[..., T], *arguments: object) -> T:
        self.active = True
        try:
            return call(*arguments)
        finally:
            self.active = False

    def filter(self, record: logging.LogRecord) -> bool:
        return not self.active or record.name == logger.name or logger.isEnabledFor(logging.DEBUG)


replay_filter: Final = _ReplayFilter()


class _Records:
    """Changes the class of the logger, because compiled modules and other programs use it, too."""

    @property
    def disabled(self) -> bool:
        """Always False. ``dictConfig`` disables each logger that it does not name, and with it the alarms."""
        return False

    @disabled.setter
    def disabled(self, value: bool) -> None: ...

    def makeRecord(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        """Adds the node to the record, as ``node_id`` and at the beginning of the message."""
        record: logging.LogRecord = super().makeRecord(*args, **kwargs)  # type: ignore[misc]
        node: int = getattr(record, "node_id", 0) or _NODE.get() or (min(_ids) if len(_ids) == 1 else 0)
        record.node_id = node
        if node:
            record.msg = f"node {node}: {record.msg}"
        return record


logger = logging.getLogger("paxos")
if not isinstance(logger, _Records):
    logger.__class__ = type("PaxosLogger", (_Records, type(logger)), {})
