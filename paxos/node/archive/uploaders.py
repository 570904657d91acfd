"""Decides which node uploads which group to the *archive*, the continuous backup in an object store (rule 74).

archiver.py and checkpoint_uploads.py ask :meth:`Uploaders.uploads`. Once a second, each node sends an ``ArchiveUpdate`` to its
peers. From these messages, each node works out the answer by itself. No agreement is needed: two uploaders only repeat each
other's work, and if a group has no uploader for a while, its values wait in the log.

**The queue.** The nodes that use the same archive form a queue, in the order of (rank, node id). A node takes a higher rank than
all others when it starts, and when its requests fail. A silent node leaves the queue. For each group, the nodes are sorted thus:

    1. nodes that hold the group, in the order of the queue      the first of all these nodes is the uploader
    2. nodes that have *declined* it, in the order of the queue  for example after a failed upload; this ends after 30 s
    -  nodes that are *unable*: the others pass over them        they have diverged, or have none of the missing values

**Progress.** After an upload, a node sends the group's *coverage*, which says what the archive has. The others then release that
part of their logs. If a node's chosen values wait too long, it reports their watermark as *overdue*. A receiver then checks:

    the archive has these values       --> the sender has missed an update, so send the coverage again
    this node has not got them either  --> decline the group, and report it as unable, so that the sender's turn comes

**The steady time of the archive** is the second job of these messages. It counts the time for which nodes have run with this
archive. Pruning uses it beside the wall clock, so that a wrong wall clock deletes nothing early (rule 76). Each node advances it
with its monotonic clock, and jumps forward to any higher time that it finds in the archive or in an update.
"""

from collections.abc import Callable, Mapping
from itertools import chain, islice
from typing import Final, NamedTuple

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
#: The highest steady time in ms that a node adopts. An object in the archive may have any time,
#: but the time must fit into an ``ArchiveUpdate``.
LATEST_TIME_MS: Final = 1 << 47


class _PeerUpdate(NamedTuple):
    """The newest update of a peer. At the time ``expires`` (ns), the peer counts as silent."""

    update: ArchiveUpdate
    expires: int


class Uploaders:
    """The queue of uploaders, as one node sees it. Use it on the applying thread, except where a method says otherwise.

    ``first`` is the group with the id 0, which carries the updates. ``wall()`` reads the wall clock in ns. ``window`` is the
    retention in seconds that this node wants.
    """

    def __init__(self, first: GroupRuntime, backlog: Backlog, wall: Callable[[], int], window: float) -> None:
        self._peers, self._engine = first.peers, first.engine.node
        self._backlog, self._wall = backlog, wall
        #: The number that identifies this node's archive, or None until the node has reached it. A path cannot identify an
        #: archive: it may be a different folder on each machine.
        self.archive: int | None = None
        self._rank = 0
        #: The retention in seconds of each node that shares this archive. The entry stays while the node is down.
        self.windows = {self._engine.node_id: window}
        self._updates: dict[int, _PeerUpdate] = {}  # by node, including the nodes of other archives
        self._declined_until: dict[int, int] = {}  # by group, in ns
        # The next two are ordered sets of groups.
        self._lacking_values: dict[int, None] = {}  # declined because this node lacks a peer's overdue values
        self._coverage_to_send: dict[int, None] = {}
        self._steady_offset = -self._engine.now()  # ns from the clock of the node to the steady time of the archive
        first.peers.on(ArchiveUpdate, self._receive)

    # -- the steady time of the archive

    def date(self) -> Date:
        """Returns the steady time of the archive, and the wall time. Thread-safe."""
        return Date((self._engine.now() + self._steady_offset) // 10**6, max(self._wall(), 0) // 10**6)

    def _advance_steady_time(self, steady: int) -> None:
        """Jumps forward to the time ``steady`` in ms. An earlier time has no effect."""
        self._steady_offset = max(self._steady_offset, min(steady, LATEST_TIME_MS) * 10**6 - self._engine.now())

    # -- the queue

    def enter(self, archive: int, steady: int) -> None:
        """Joins the queue of an archive at its end. ``steady`` is the newest steady time in its objects, in ms."""
        if (
            self.archive is None
        ):  # begin at 0: the other nodes may not have counted the time for which this one has waited
            self._steady_offset = -self._engine.now()
        self.archive = archive
        self._advance_steady_time(max([steady, *(update.steady for update in self._others_in_queue().values())]))
        self.step_back()

    def leave(self) -> None:
        self.archive = None

    def _others_in_queue(self) -> dict[int, ArchiveUpdate]:
        """Returns the newest update of each peer that uses the same archive. Thread-safe."""
        return {node: update for node, (update, _) in self._updates.copy().items() if update.archive == self.archive}

    def step_back(self) -> None:
        """Goes to the end of the queue."""
        self._rank = max([self._rank, *(update.rank + 1 for update in self._others_in_queue().values())])

    def decline(self, id_: int) -> None:
        """Leaves a group to the other nodes for a while, unless they decline it, too."""
        self._declined_until[id_] = self._engine.now() + DECLINED_NS

    def accept(self, id_: int) -> None:
        """Takes :meth:`decline` back."""
        self._declined_until.pop(id_, None)

    def uploads(self, id_: int) -> bool:
        """Returns whether this node is the uploader of a group: it can upload, and no candidate comes before it. Thread-safe."""
        tracked = self._backlog.groups.get(id_)
        if (
            tracked is None or self.archive is None or tracked.group.state.differs
        ):  # `differs`: this replica has diverged
            return False
        row = tracked.row  # None for the group 0, which is on all nodes
        if id_ in self._backlog.unchecked or (row is not None and row.restoring):
            return False
        declines = id_ in self._declined_until
        own_place = declines, self._rank, self._engine.node_id  # the lowest place wins, and False sorts before True
        # After a move, a former host may have the values that this node lacks. So a node that declines a moved group gives way
        # to all nodes, not only to the hosts. Those that lack the values, too, decline the group when it is overdue.
        has_moved = row is not None and row.placement > 0
        gives_way_to_all = has_moved and declines
        for node, update in self._others_in_queue().items():
            other_declines = id_ in update.declined
            is_host = row is None or row.is_on(node)
            is_candidate = is_host or (gives_way_to_all and not other_declines)
            if is_candidate and id_ not in update.unable and (other_declines, update.rank, node) < own_place:
                return False
        return True

    # -- the updates

    def uploaded(self, id_: int, coverage: Coverage) -> None:
        """Records an upload of this node. The next update reports it to the peers."""
        self._backlog.add_coverage(id_, coverage)
        self._coverage_to_send[id_] = None

    def send_update(self) -> None:
        """Sends this node's ``ArchiveUpdate`` to its peers. Call this at least once a second."""
        now, connected = self._engine.now(), self._engine.peers()
        self._forget_expired(now, connected)
        pending = self._backlog.pending.items()
        overdue = (
            (id_, self._overdue_watermark(each)) for id_, each in pending if now - each.waiting[0].since > OVERDUE_NS
        )
        diverged = (id_ for id_, each in pending if each.group.state.differs or id_ in self._backlog.unchecked)
        coverage = {id_: self._backlog.of(id_) for id_ in islice(self._coverage_to_send, MOST_ARCHIVED_GROUPS)}
        self._coverage_to_send = {id_: None for id_ in self._coverage_to_send if id_ not in coverage}
        update = ArchiveUpdate(
            archive=self.archive or 0,
            rank=self._rank,
            steady=self.date().steady,
            coverage={**coverage},
            overdue=dict(islice(overdue, MOST_ARCHIVED_GROUPS)),
            declined=frozenset(islice(self._declined_until, MOST_ARCHIVED_GROUPS)),
            unable=frozenset(islice(chain(self._lacking_values, diverged), MOST_ARCHIVED_GROUPS)),
            window=self.windows[self._engine.node_id],
        )
        self._peers.tell([node for node in connected if connected[node]], update)

    def _forget_expired(self, now: int, connected: Mapping[int, bool]) -> None:
        self._updates = {
            node: last for node, last in self._updates.items() if now < last.expires and connected.get(node)
        }
        self._declined_until = {id_: until for id_, until in self._declined_until.items() if now < until}
        # A pending group has values at this node that wait for the archive, so this node has something to upload again.
        self._lacking_values = {
            id_: None
            for id_ in self._lacking_values
            if id_ in self._declined_until and id_ not in self._backlog.pending
        }

    def _overdue_watermark(self, tracked: Tracked) -> int:
        """Returns the watermark to report for an overdue group. Usually that is the one that has waited longest."""
        # In these two cases, an old entry may stay in `waiting` although its values were uploaded.
        if self.archive is None or tracked.group.closed:
            return tracked.waiting[-1].watermark
        return tracked.waiting[0].watermark

    def _receive(self, node: int, update: ArchiveUpdate) -> None:
        self._updates[node] = _PeerUpdate(update, self._peers.deadline(SILENT_SECONDS))
        coverages = {id_: Coverage(*fields) for id_, fields in update.coverage.items()}
        # Even a node with another archive shows how far a group has got, and so which values this archive lacks.
        for id_, chosen in update.overdue.items():
            self._backlog.note_chosen(id_, chosen)
        for id_, coverage in coverages.items():
            self._backlog.note_chosen(id_, coverage.end)
        if update.archive != self.archive:
            return
        self.windows[node] = update.window
        self._advance_steady_time(update.steady)
        for id_, coverage in coverages.items():
            self._backlog.add_coverage(id_, coverage)
        for id_, chosen in update.overdue.items():
            self._answer_overdue(id_, chosen)

    def _answer_overdue(self, id_: int, chosen: int) -> None:
        """Handles a peer's report that the values of a group below the watermark ``chosen`` still wait for the archive."""
        archived = self._backlog.of(id_)
        if archived.end >= chosen:
            self._coverage_to_send[id_] = None  # the peer may have missed this coverage
        # `end` is not enough here: after a gap, the values are useless until a checkpoint is uploaded. The new hosts of a moved
        # group have that checkpoint, but they may wait until this node declines.
        if archived.restorable >= chosen:
            return
        if self._backlog.must_upload_before_leaving(id_):
            return
        tracked = self._backlog.groups.get(id_)
        if tracked is None or tracked.chosen() < chosen:
            self.decline(id_)
            self._lacking_values[id_] = None
