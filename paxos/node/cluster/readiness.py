"""Decides whether the typed classes of a node are ready, for ``wait_ready``, ``/readyz`` and ``open`` (rule 89).

A deployment stops the next node when this one is ready. So a node that has just started waits for all its groups. Later it looks
only at the first group, because one broken group must not keep callers away from all others.

``wait_ready`` also waits until the node has caught up, with a typed class or without. ``/readyz`` has its own limit for the lag.
Both wait for the vote of the node; see :func:`lacks_vote`.

A *class* is the schema of this node's typed state machines for one *kind* of group. It is ready when the *first group*, which has
the cluster's metadata, has recorded it (known_schemas.py), and the groups can run it (typed/releases/eligibility.py).
"""

import sys
from typing import Final, NamedTuple

from paxos.errors import NotAvailable, SchemaDiffers, kind_title
from paxos.group.group_runtime import GroupRuntime
from paxos.group.leader_calls import has_majority
from paxos.group.leader_work import NO_LEADER_WORK
from paxos.group.members.leadership import no_leader
from paxos.group.members.member_table import Members
from paxos.group.tasks.completion import FOREVER_NS, Completion
from paxos.group.tasks.runner import Tasks
from paxos.native.engine.engine_status import EngineStatus
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.versions import Versions

#: The result of a search through the groups holds this many ns for each group. Otherwise polling would slow down the start.
SEARCH_NS: Final = 50_000
#: A node stops waiting for groups without a leader if none gets one for this many ns. They may have lost their majority.
ELECTION_NS: Final = 3 * 10**9
#: The same limit for a group in which this node lacks its vote, and reaches a majority. A node with a new disk learns of the
#: leader only when the group has admitted it, which may take longer than an election.
ADMISSION_NS: Final = 60 * 10**9
#: ``open`` of a lone node waits at most this many ns for the verdict of its groups on a new class.
OPEN_NS: Final = 60 * 10**9
#: The first and the longest pause of ``wait_ready``, in seconds.
PAUSE_SECONDS: Final = 0.001, 0.05


class UnreadyReason(NamedTuple):
    text: str
    """The reason. It quotes no stored data, so anybody may read it."""
    refusal: str = ""
    """The whole reason, if the class is refused."""


def why_group_unready(group: GroupRuntime) -> UnreadyReason | None:
    """Returns why the schema of this node is not ready in a group that serves."""
    leader_work, state = group.leader_work, group.state
    if state.stopped or state.outside is not None or not (text := leader_work.unready):
        return None
    name, refusal = f"group {group.name!r}: " if group.name else "", leader_work.refusal
    return UnreadyReason(name + text, refusal and name + refusal)


def lacks_vote(status: EngineStatus, members: Members) -> bool:
    """Returns whether this node should vote in a group, but does not yet. An observer needs no vote.

    A rolling restart stops the next node as soon as this one is ready. The majority then needs the vote of this node.
    """
    own = members.get(status.node_id)
    return not status.votes and (own is None or own.role != "observer")


def _known_chosen(group: GroupRuntime) -> int:
    """Returns the number of chosen instances that this node has, or knows of."""
    return group.engine.backlog()[0]


def _is_behind(group: GroupRuntime, chosen: int) -> bool:
    """Whether a stale read could miss one of the first ``chosen`` instances, in a group that serves."""
    state = group.state
    return state.serves and (state.needs_checkpoint or group.applier.visible_instances() < chosen)


class Readiness:
    """Any thread may call the methods."""

    def __init__(self, groups: Groups, versions: Versions, tasks: Tasks) -> None:
        self._groups, self._first, self._versions, self._tasks = groups, groups.first, versions, tasks
        self._was_ready = self._groups_caught_up = False
        self._opened_at = tasks.now()
        self._found: UnreadyReason | None = None
        self._search_at = self._elected_at = self._opened_at
        self._fewest_leaderless = sys.maxsize
        # The time for which calls of `wait_ready` have waited for a leader of a group of bytes, since the last election. All
        # calls share it. Otherwise calls with a timeout below ELECTION_NS would never pass a group without a majority.
        self._leaderless_ns = 0
        self._counted_until = 0  # so that concurrent calls count the same time only once

    def why_unready(self, group: GroupRuntime) -> UnreadyReason | None:
        """Like :func:`why_group_unready`, but the first group stands for the node."""
        found = why_group_unready(group)
        if found is None and group is self._first and not self._was_ready:
            is_starting = self._is_starting()  # a refusal or a failure may come until then
            found = self._why_node_unready()
            self._was_ready = found is None and not is_starting
        return found

    def _is_starting(self) -> bool:
        return self._versions.starting or self._groups.starting

    def _why_node_unready(self) -> UnreadyReason | None:
        classes = self._versions.classes
        checksums = {kind: own.checksum for kind, own in classes.own.items() if own is not None}
        if not self._first.state.serves:
            return None
        for kind, refusal in classes.refusals.items():
            return UnreadyReason(f"the cluster refuses the class of {kind_title(kind)}: see the log", str(refusal))
        for kind, checksum in checksums.items():
            # As long as the kind lists this node with its previous class, the names and indexes of that class stay in use.
            listed = classes.of(kind).members.get(self._first.node_id, checksum)
            if classes.is_new(kind) or listed != checksum:
                return UnreadyReason(f"the first group has not recorded the schema of {kind_title(kind)}")
        broken = classes.checksums().keys() - classes.own.keys()  # the kinds whose factories have raised
        for row in filter(None, map(self._groups.table.rows.get, [*self._groups.failed])):
            if row.kind in broken or row.id in self._groups.unmade:  # a factory may raise for only some of its groups
                text = f"this node cannot make the class of {kind_title(row.kind)}: see the log"
                return UnreadyReason(text, text)
        if not any(checksums) and not broken:  # at most the first group is typed: its kind is the empty string
            return None
        if self._is_starting():
            return UnreadyReason("this node is catching up with the list of groups")
        if (now := self._tasks.now()) >= self._search_at:
            self._found = self._search(now)
            self._search_at = now + SEARCH_NS * len(self._groups.running)
        return self._found

    def _search(self, now: int) -> UnreadyReason | None:
        """Returns the reason of a group that is not ready. Groups without a leader count only while elections make progress."""
        led: list[UnreadyReason] = []
        leaderless: list[UnreadyReason] = []
        for group in self._groups.snapshot().values():
            if (unready := why_group_unready(group)) is None:
                continue
            if unready.refusal:
                return unready
            (led if group.leadership.leader_id else leaderless).append(unready)
        if len(leaderless) < self._fewest_leaderless:
            self._fewest_leaderless, self._elected_at = len(leaderless), now
        awaited = led + leaderless if now - self._elected_at < ELECTION_NS else led
        return awaited[0] if awaited else None

    def wait(self, group: GroupRuntime, completion: Completion) -> None:
        """Begins ``wait_ready``."""
        group.maintenance.start(self._wait(group), completion)

    def _awaits_groups(self, group: GroupRuntime) -> bool:
        return group is self._first and group.state.serves and not self._groups_caught_up

    def _awaits_vote(self, group: GroupRuntime) -> bool:
        stays = group.state.serves and not self._groups.has_moved(group.id)
        return stays and lacks_vote(group.engine.status(), group.members.now)

    async def _wait(self, group: GroupRuntime) -> None:
        chosen = sys.maxsize
        async for _ in self._tasks.attempts(FOREVER_NS, *PAUSE_SECONDS):
            await group.await_leader()
            chosen = min(chosen, _known_chosen(group))  # a busy group would never reach a goal that moves
            if self._has_ready_class(group) and not _is_behind(group, chosen) and not self._awaits_vote(group):
                break
        if self._awaits_groups(group):
            await self._catch_up_groups()

    def _has_ready_class(self, group: GroupRuntime) -> bool:
        """Raises SchemaDiffers if the class is refused."""
        if isinstance(group.error, SchemaDiffers):
            raise SchemaDiffers(str(group.error))
        is_starting = self._awaits_groups(group) and self._is_starting()
        if (unready := self.why_unready(group)) is not None and unready.refusal:
            raise SchemaDiffers(unready.refusal)
        return unready is None and not is_starting

    async def _catch_up_groups(self) -> None:
        """Waits for the named groups. ``why_unready`` has covered the typed ones, apart from their votes."""
        for group in self._groups.snapshot().values():
            if group is not self._first and (group.leader_work is NO_LEADER_WORK or self._awaits_vote(group)):
                had_leader = group.leadership.settled
                await self._catch_up(group)
                if group.leadership.settled and not had_leader:
                    self._leaderless_ns = 0
        self._groups_caught_up = True

    async def _catch_up(self, group: GroupRuntime) -> None:
        """Gives up if the group hangs, or if the calls have waited too long for a leader."""
        chosen, checked_at = sys.maxsize, self._tasks.now()
        async for _ in self._tasks.attempts(FOREVER_NS, *PAUSE_SECONDS):
            now, awaits_vote = self._tasks.now(), self._awaits_vote(group)
            if group.leadership.settled:
                chosen = min(chosen, _known_chosen(group))
            else:
                self._leaderless_ns += now - max(checked_at, self._counted_until)
                self._counted_until = now
                if self._leaderless_ns >= (ADMISSION_NS if awaits_vote and has_majority(group) else ELECTION_NS):
                    return
            checked_at = now
            if group.state.hangs or not (awaits_vote or _is_behind(group, chosen)):
                return

    def late(self, group: GroupRuntime, timeout: float) -> NotAvailable:
        """Returns the error of ``wait_ready`` after its timeout."""
        if not group.leadership.settled:
            return no_leader(timeout, group.engine.node)
        awaited = self._groups.snapshot().values() if self._awaits_groups(group) else [group]
        text = "this node is catching up"
        if (voteless := next(filter(self._awaits_vote, awaited), None)) is not None:
            text += ", and has no vote yet" + (f" in the group {voteless.name!r}" if voteless.name else "")
        unready = self.why_unready(group) or UnreadyReason(text)
        return NotAvailable(f"not ready within {timeout} s: {unready.text}")

    def is_opening(self) -> bool:
        """Whether ``open`` must wait. Raises SchemaDiffers if the node is alone, and the stored data refuse its class."""
        classes = self._versions.classes
        has_changed = any(len(known.schemas) > 1 or classes.is_new(kind) for kind, known in classes.by_kind.items())
        if not has_changed or len(self._first.members.present().members) > 1:
            return False
        if (unready := self.why_unready(self._first)) is not None and unready.refusal:
            if classes.refusals or "the backfill " in unready.refusal:  # no row is the cause
                raise SchemaDiffers(unready.refusal)
            command = "paxos admin drop-data TABLE --path DATA_DIRECTORY"
            raise SchemaDiffers(f"{unready.refusal}.\nWhile you develop, you can DELETE all rows instead: {command}")
        limit = OPEN_NS if self._first.leadership.settled else ELECTION_NS
        return unready is not None and self._tasks.now() - self._opened_at < limit
