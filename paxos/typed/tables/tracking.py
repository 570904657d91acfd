"""Lets a tracker see all that a query can read: rows, entries of indexes, single attributes, and ``self.paxos`` (rule 95)."""

import os
import struct
import weakref
from collections.abc import Mapping
from typing import Any, Final

from paxos.machine.context import Context, QueryContext
from paxos.native.engine._timeline import times_after
from paxos.typed.codec.caching import cached
from paxos.typed.tables._journal import ATTRIBUTES
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._tracker import BoardView, Tracker, section_id
from paxos.typed.tables.attributes import attribute_names

#: The steady and the agreed time of the last write set in ns, the node's clock at that time, and then the ``_OTHER_FACTS``.
_FACTS: Final = struct.Struct("<3qqqQq?7x")
_OTHER_FACTS: Final = "instance", "epoch", "quota", "version", "paused"
#: In place of the node's clock: only the node can tell how the time has run on.
_UNKNOWN_NS: Final = -1
#: The names through which code gets all attributes of an object at once.
_ALL_ATTRIBUTES: Final = "__dict__", "__getstate__", "__reduce__", "__reduce_ex__"
_TRACKERS: Final[dict[int, Tracker]] = {}  # by the id of the state machine


def track(machine: object, sections: Mapping[bytes, Rows], tracker: Tracker) -> None:
    """Reports the reads of a state machine that shows these ``sections``. Call this again after each layout."""
    for name, rows in sections.items():
        rows.tracker, rows.section = None if name == ATTRIBUTES else tracker, section_id(name)
    if id(machine) not in _TRACKERS:
        weakref.finalize(machine, _TRACKERS.pop, id(machine)).atexit = False
    _TRACKERS[id(machine)] = tracker
    _track_attributes(type(machine))


@cached
def _track_attributes(owner: Any) -> None:
    keys: dict[str, bytes | None] = {name: stored.encode() for stored, name in attribute_names(owner).items()}
    if not keys:
        return
    keys |= dict.fromkeys(_ALL_ATTRIBUTES)
    plain, section = owner.__getattribute__, section_id(ATTRIBUTES)

    def read(machine: object, name: str) -> object:
        if name in keys and (tracker := _TRACKERS.get(id(machine))) is not None:
            tracker.note_range(section, keys[name], keys[name])
        return plain(machine, name)

    owner.__getattribute__ = read


def pack_facts(context: Context, steady: int, time: int, since: int | None) -> bytes:
    """Returns the ``data`` of :class:`VersionFacts`. ``since`` is the time on the node's clock from which the times run on."""
    others = [getattr(context, name) for name in _OTHER_FACTS]
    return _FACTS.pack(steady, time, _UNKNOWN_NS if since is None else since, *others)


class VersionFacts:
    """Stands for the context of a group in a worker."""

    is_random = True

    def __init__(self, tracker: Tracker, board: BoardView) -> None:
        self._tracker, self._board = tracker, board
        #: Those of the pinned version; see :func:`pack_facts`.
        self.data = bytes(_FACTS.size)
        self.emitted: list[tuple[str, Any]] = []
        self.context = QueryContext(self, self._present_times, os.urandom(8))  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> object:
        steady, time, _, *others = _FACTS.unpack(self.data)
        facts = dict(zip(_OTHER_FACTS, others, strict=True), steady=steady / 1e9, now=time / 1e9)
        if name not in facts:
            raise AttributeError(name)
        self._tracker.note_context()
        return facts[name]

    def _present_times(self) -> tuple[int, int]:
        """Computes the times as ``WriteSetMaker.present_times`` does. They stand still until the tracker begins again."""
        if (times := self._tracker.times) is None:
            steady, time, since, *_ = _FACTS.unpack(self.data)
            clocks = None if since == _UNKNOWN_NS else self._board.clocks()
            times = (steady, time) if clocks is None else times_after(steady, time, clocks[0] - since, clocks[1])
            self._tracker.note_context(times, clocks is None)
        return times
