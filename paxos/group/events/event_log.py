"""The newest events of a group (rule 48). They are a part of the system state machine, so each checkpoint contains them.

State machines emit events while they apply values. An entry is ``(number, instance, state machine, topic, data)``.
"""

import struct
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from paxos.group.events.feed import EVENT_OVERHEAD_BYTES, Entry, size_of
from paxos.machine._checksums import Tally
from paxos.machine.context import Context

#: The bytes of events that a group keeps.
DEFAULT_LIMIT_BYTES: Final = 4 << 20
_HEAD: Final = struct.Struct("<QQqQ")  # `limit`, `end`, `dropped_at`, the count of kept events
_SIZE: Final = struct.Struct("<I")  # the size prefix of a piece
_PIECE_BYTES: Final = 1 << 20  # a piece ends with the event that passes this size
_LARGEST_PIECE_BYTES: Final = 2 * _PIECE_BYTES
_read_piece: Final = msgspec.msgpack.Decoder(list[Entry]).decode


class EventLog:
    """Numbers the events of a group from 1 on, and keeps the newest ones. Use it only while no other thread applies values.

    ``context`` supplies the current instance. Each event is also added to the checksum in ``tally``.
    """

    __slots__ = (
        "_context",
        "_entries",
        "_first",
        "_listener",
        "_size",
        "_tally",
        "_unpublished",
        "dropped_at",
        "end",
        "limit",
    )  # fmt: skip

    def __init__(self, context: Context, tally: Tally) -> None:
        self._context = context
        self._tally = tally
        #: The limit for ``size``, in bytes.
        self.limit = DEFAULT_LIMIT_BYTES
        #: The number of the newest event. 0: there was none.
        self.end = 0
        #: The instance of the newest event that is not kept any more.
        self.dropped_at = -1
        # The kept events begin at the index `_first`. Unlike a deque, a list allows an O(1) lookup by event number.
        self._entries: list[Entry] = []
        self._first = self._size = 0
        self._listener: Callable[[], object] | None = None
        self._unpublished: list[Entry] | None = []

    @property
    def begin(self) -> int:
        """The number just before the oldest kept event. All events with higher numbers are kept."""
        return self.end - (len(self._entries) - self._first)

    @property
    def size(self) -> int:
        """The size of the kept events in bytes, including their overhead."""
        return self._size

    def set_limit(self, limit: int) -> None:
        """Sets ``limit``, and drops the events that no longer fit."""
        self.limit = limit
        self.drop_oldest(limit)

    def add(self, machine: int, topic: bytes, data: bytes) -> None:
        """Adds an event of the state machine ``machine``."""
        self.end = number = self.end + 1
        entry = number, self._context.instance, machine, topic, data
        self._tally.add(max(entry[1], 0), machine, [topic, data], number)
        self._entries.append(entry)
        self._size += len(topic) + len(data) + EVENT_OVERHEAD_BYTES
        if self._size > self.limit:
            self.drop_oldest(self.limit)
        # Read each field once. With own_thread, the last subscriber may leave at any moment.
        listener, unpublished = self._listener, self._unpublished
        if listener is not None and unpublished is not None:
            unpublished.append(entry)
            if len(unpublished) == 1:
                listener()

    def drop_oldest(self, size: int) -> None:
        """Keeps at most ``size`` bytes of events. Live subscribers still get those that are not published yet."""
        entries = self._entries
        while self._size > size:
            _, self.dropped_at, _, topic, data = entries[self._first]
            self._size -= len(topic) + len(data) + EVENT_OVERHEAD_BYTES
            entries[self._first] = _DROPPED
            self._first += 1
        if 2 * self._first > len(entries):
            del entries[: self._first]
            self._first = 0

    def after(self, number: int) -> Iterator[Entry]:
        """Yields the events with higher numbers. ``number`` must be between ``begin`` and ``end``."""
        count = len(self._entries)
        return map(self._entries.__getitem__, range(count - (self.end - number), count))

    def end_before(self, instance: int) -> int | None:
        """Returns the value that ``end`` had before an instance. None: some events since then were already dropped."""
        at = len(self._entries)
        while at > self._first and self._entries[at - 1][1] >= instance:
            at -= 1
        return None if self.dropped_at >= instance else self.end - (len(self._entries) - at)

    # -- new events, for the publisher

    def listen(self, listener: Callable[[], object] | None) -> None:
        """Collects the new events from now on, and calls ``listener`` after the first one. None: stops collecting."""
        self._listener, self._unpublished = listener, []

    def take_unpublished(self) -> list[Entry] | None:
        """Returns the events since the last call, even those already dropped. None: a checkpoint has replaced the event log."""
        unpublished, self._unpublished = self._unpublished, []
        return unpublished

    # -- checkpoints

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the state to a checkpoint."""
        write(_HEAD.pack(self.limit, self.end, self.dropped_at, self.end - self.begin))
        piece: list[Entry] = []
        size = 0
        for entry in self.after(self.begin):
            piece.append(entry)
            size += len(entry[3]) + len(entry[4]) + EVENT_OVERHEAD_BYTES
            if size >= _PIECE_BYTES or entry[0] == self.end:
                data = msgspec.msgpack.encode(piece)
                write(_SIZE.pack(len(data)) + data)
                piece, size = [], 0

    def restore(self, take: Callable[[int], bytes]) -> None:
        """Reads the state. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        limit, end, dropped_at, count = _HEAD.unpack(take(_HEAD.size))
        entries: list[Entry] = []
        while len(entries) < count:
            (size,) = _SIZE.unpack(take(_SIZE.size))
            if size > _LARGEST_PIECE_BYTES:
                raise ValueError(
                    f"the events in the checkpoint have a piece of {size} bytes; the limit is {_LARGEST_PIECE_BYTES}"
                )
            entries += _read_piece(take(size))
        if [entry[0] for entry in entries] != [*range(end - count + 1, end + 1)]:
            raise ValueError(f"the events in the checkpoint do not have the {count} numbers up to {end}")
        self.limit, self.end, self.dropped_at = limit, end, dropped_at
        self._entries, self._first, self._size = entries, 0, size_of(entries)
        self.withdraw_unpublished()

    def withdraw_unpublished(self) -> None:
        """Discards the events that are not published yet, and makes the subscribers reattach."""
        self._unpublished = None
        if (listener := self._listener) is not None:
            listener()


_DROPPED: Final[Entry] = 0, 0, 0, b"", b""
