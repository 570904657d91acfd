"""Buffers the parts of large values until a ``JoinParts`` record joins them.

A large value travels in parts, so that a log write of one group never delays the other groups for long; see
:mod:`paxos.group.calls.large_values`. All nodes apply the whole value at the position of its ``JoinParts`` record, which also
contains the beginning of the value. If parts are missing there, no node applies the value (rule 36).

Each node proposes one large value at a time in a group. So the first record of another value replaces the parts of a value
that was never joined.
"""

import io
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from paxos.group.system.records import JoinParts, ValuePart

#: The largest size in bytes of the parts of a value, and the number of instances after which they are dropped. Both are
#: part of the format, because all nodes must use the same limits.
MOST_BYTES: Final = 1 << 27
LIFETIME_INSTANCES: Final = 1 << 20

_COUNT: Final = struct.Struct("<I")
_ENTRY: Final = struct.Struct("<IQQI")  # node, number of the value, instance of the newest part, parts
_PIECE: Final = struct.Struct("<II")  # index, size


@dataclass(slots=True)
class _Waiting:
    """The parts of one value. ``size`` includes the headers of their records.

    Copying a whole value at its ``JoinParts`` record would hold up all groups for milliseconds. So each part is copied when it
    arrives, to the offset that it most likely has in the value.
    """

    number: int
    used: int  # the instance of the newest part
    parts: dict[int, slice] = field(default_factory=dict)  # the spans in `data`, by index
    data: io.BytesIO = field(default_factory=io.BytesIO)
    size: int = 0

    def put(self, index: int, part: bytes | memoryview) -> None:
        # Leave space for the beginning of the value, which arrives last and is usually as long as the first part.
        start = self.data.tell() if self.parts else self.data.seek(len(part))
        self.parts[index] = slice(start, start + self.data.write(part))

    def joined(self, beginning: bytes | memoryview) -> bytes:
        spans = [self.parts[index] for index in sorted(self.parts)]
        starts = [*(span.start for span in spans), self.data.tell()]
        if starts == [len(beginning), *(span.stop for span in spans)]:
            self.data.seek(0)
            self.data.write(beginning)
            return self.data.getvalue()  # this makes no copy
        data = memoryview(self.data.getvalue())
        return b"".join((beginning, *(data[span] for span in spans)))


class PartTable:
    """The parts that wait for their ``JoinParts`` records. The table is equal on all nodes at the same instance."""

    def __init__(self) -> None:
        self._waiting: dict[int, _Waiting] = {}
        self.clear = self._waiting.clear  # each write set calls it, so it runs no Python code

    def __len__(self) -> int:
        """The number of values with waiting parts."""
        return len(self._waiting)

    def expire(self, instance: int) -> None:
        """Drops the parts of values that nobody will join any more, because their node has failed."""
        if not self._waiting:  # the usual case; this method runs for every call with a key
            return
        for node in [node for node, waiting in self._waiting.items() if instance - waiting.used > LIFETIME_INSTANCES]:
            del self._waiting[node]

    def add(self, instance: int, record: ValuePart) -> bool:
        """Stores a part. Returns False if its value is too large."""
        node, number = record.node, record.number
        waiting = self._waiting.get(node)
        if waiting is None or waiting.number != number:
            waiting = self._waiting[node] = _Waiting(number, instance)
        waiting.used = instance
        waiting.size += ValuePart.LAYOUT.size + len(record.data)
        if waiting.size > MOST_BYTES:
            del self._waiting[node]
            return False
        waiting.put(record.index, record.data)
        return True

    def join(self, record: JoinParts) -> bytes | None:
        """Returns the whole value, or None if parts are missing.

        In both cases, the table forgets the parts.
        """
        node, number = record.node, record.number
        waiting = self._waiting.get(node)
        if waiting is None or waiting.number != number:
            return None
        del self._waiting[node]
        if len(waiting.parts) != record.count:
            return None
        return waiting.joined(record.beginning)

    def decided(self) -> list[tuple[int, int, list[int]]]:
        """Returns the node, the number and the indexes of the parts for each waiting value. This is for tests."""
        return [(node, waiting.number, sorted(waiting.parts)) for node, waiting in sorted(self._waiting.items())]

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the table to a checkpoint."""
        write(_COUNT.pack(len(self._waiting)))
        for node, waiting in sorted(self._waiting.items()):
            write(_ENTRY.pack(node, waiting.number, waiting.used, len(waiting.parts)))
            for index in sorted(waiting.parts):
                part = waiting.data.getvalue()[waiting.parts[index]]
                write(_PIECE.pack(index, len(part)))
                write(part)

    @classmethod
    def restored(cls, take: Callable[[int], bytes]) -> PartTable:
        """Reads a table. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        table = cls()
        (count,) = _COUNT.unpack(take(_COUNT.size))
        for _ in range(count):
            node, number, used, parts = _ENTRY.unpack(take(_ENTRY.size))
            waiting = table._waiting[node] = _Waiting(number, used)
            for _ in range(parts):
                index, size = _PIECE.unpack(take(_PIECE.size))
                waiting.size += ValuePart.LAYOUT.size + size
                if waiting.size > MOST_BYTES:
                    raise ValueError(f"the checkpoint has parts of more than {MOST_BYTES} bytes for one value")
                waiting.put(index, take(size) if size else b"")
        return table
