"""Decides which node uploads which group. No agreement is needed, because two uploaders only repeat each other's work.

The nodes with the same archive form a queue. The first one that holds a group uploads it, and sends its progress to the others.
A node goes to the end of the queue when it starts, and when its requests fail.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, islice
from typing import Final

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.messages import MOST_ARCHIVED_GROUPS, ArchiveUpdate
from paxos.node.archive.archive_format import Date
from paxos.node.archive.backlog import Backlog, Coverage, Tracked

#: Seconds after which a silent node leaves the queue.
SILENT_SECONDS: Final = 3.5
#: After this many ns, a node reports a group as overdue. The others' updates may have been lost, or they may lack the values.
OVERDUE_NS: Final = 4 * 10**9
#: After failing to upload a group, a node leaves that group to the other nodes for this many ns.
DECLINED_NS: Final = 30 * 10**9
#: The highest steady time in ms that a node adopts. The time may come from any object, and must fit into ``ArchiveUpdate``.
LATEST_TIME_MS: Final = 1 << 47


class Uploaders:
    """The queue of uploaders, as one node sees it. ``wall()`` reads the wall clock in ns. Use it on the applying thread."""

    def __init__(self, first: GroupRuntime, backlog: Backlog, wall: Callable[[], int], window: float) -> None:
        self._peers, self._engine = first.peers, first.engine.node
        self._backlog, self._wall = backlog, wall
        #: The number that identifies this node's archive. A path cannot: it may be a different folder on each machine.
        self.archive: int | None = None
        self._rank = 0
        #: The retention in seconds of each node that shares this archive. The entry stays while the node is down.
        self.windows = {self._engine.node_id: window}
        self._updates: dict[int, tuple[ArchiveUpdate, int]] = {}  # by node: its last message, and the expiry time
        self._declined: dict[int, int] = {}  # by group: until when
        self._lacking: dict[int, None] = {}  # the declined groups of which this node has no further values
        self._untold: dict[int, None] = {}  # the groups whose coverage goes into the next `ArchiveUpdate`
        self._offset = -self._engine.now()  # from the clock of the node to the steady time of the archive
        first.peers.on(ArchiveUpdate, self._receive)

    def date(self) -> Date:
        """Reads both clocks. Thread-safe."""
        return Date((self._engine.now() + self._offset) // 10**6, max(self._wall(), 0) // 10**6)

    def enter(self, archive: int, steady: int) -> None:
        """Joins the queue of an archive and advances the steady time to at least ``steady``."""
        if self.archive is None:  # the other nodes may not have counted the time for which this one has waited
            self._offset = -self._engine.now()
        self.archive = archive
        self._advance(max([steady, *(update.steady for update in self._others().values())]))
        self.step_back()

    def _advance(self, steady: int) -> None:
        self._offset = max(self._offset, min(steady, LATEST_TIME_MS) * 10**6 - self._engine.now())

    def _others(self) -> dict[int, ArchiveUpdate]:
        return {node: update for node, (update, _) in self._updates.copy().items() if update.archive == self.archive}

    def step_back(self) -> None:
        """Goes to the end of the queue."""
        self._rank = max([self._rank, *(update.rank + 1 for update in self._others().values())])

    def decline(self, id_: int) -> None:
        """Leaves a group to the other nodes for a while, unless they decline it, too."""
        self._declined[id_] = self._engine.now() + DECLINED_NS

    def accept(self, id_: int) -> None:
        """Takes :meth:`decline` back."""
        self._declined.pop(id_, None)

    def uploads(self, id_: int) -> bool:
        """Returns whether this node is the uploader of a group. Thread-safe."""
        tracked = self._backlog.groups.get(id_)
        if tracked is None or self.archive is None or tracked.group.state.differs:
            return False
        row, own = tracked.row, (id_ in self._declined, self._rank, self._engine.node_id)
        # After a move, any node may have the values that this one lacks. Those that lack them, too, decline them when overdue.
        seeks = row is not None and row.placement and id_ in self._declined
        return not (row and row.restoring) and not any(
            (id_ in update.declined, update.rank, node) < own
            for node, update in self._others().items()
            if (row is None or row.is_on(node) or (seeks and id_ not in update.declined)) and id_ not in update.unable
        )

    def uploaded(self, id_: int, coverage: Coverage) -> None:
        """Call this after an upload of this node."""
        self._backlog.note(id_, coverage)
        self._untold[id_] = None

    def tell(self) -> None:
        """Sends this node's ``ArchiveUpdate`` to its peers. Call this at least once a second."""
        now, up = self._engine.now(), self._engine.peers()
        self._updates = {node: entry for node, entry in self._updates.items() if now < entry[1] and up.get(node)}
        self._declined = {id_: until for id_, until in self._declined.items() if now < until}
        pending = self._backlog.pending.items()
        overdue = ((id_, self._awaited(each)) for id_, each in pending if now - each.waiting[0][1] > OVERDUE_NS)
        self._lacking = {
            id_: None for id_ in self._lacking if id_ in self._declined and id_ not in self._backlog.pending
        }
        unable = chain(self._lacking, (id_ for id_, each in pending if each.group.state.differs))
        told = {id_: self._backlog.of(id_) for id_ in islice(self._untold, MOST_ARCHIVED_GROUPS)}
        self._untold = {id_: None for id_ in self._untold if id_ not in told}
        update = ArchiveUpdate(
            self.archive or 0, self._rank, self.date().steady, {**told}, dict(islice(overdue, MOST_ARCHIVED_GROUPS)),
            frozenset(islice(self._declined, MOST_ARCHIVED_GROUPS)), frozenset(islice(unable, MOST_ARCHIVED_GROUPS)),
            self.windows[self._engine.node_id],
        )  # fmt: skip
        self._peers.tell([node for node in up if up[node]], update)

    def _awaited(self, tracked: Tracked) -> int:
        """Returns the oldest waiting watermark, or the newest if older ones may still be listed after their upload."""
        return tracked.waiting[-1 if self.archive is None or tracked.group.closed else 0][0]

    def _receive(self, node: int, update: ArchiveUpdate) -> None:
        self._updates[node] = update, self._peers.deadline(SILENT_SECONDS)
        for id_, chosen in [*update.overdue.items(), *((id_, has[1]) for id_, has in update.coverage.items())]:
            self._backlog.note_chosen(id_, chosen)
        if update.archive != self.archive:
            return
        self.windows[node] = update.window
        self._advance(update.steady)
        for id_, coverage in update.coverage.items():
            self._backlog.note(id_, Coverage(*coverage))
        for id_, chosen in update.overdue.items():
            has = self._backlog.of(id_)
            if has.end >= chosen:
                self._untold[id_] = None
            # Archived values may still lack their checkpoint. The nodes of a moved group then wait until this one declines.
            if has.restorable >= chosen or self._backlog.hands_over(id_):
                continue
            if (tracked := self._backlog.groups.get(id_)) is None or tracked.chosen() < chosen:
                self.decline(id_)
                self._lacking[id_] = None
