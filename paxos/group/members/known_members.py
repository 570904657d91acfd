"""The members of one group, as far as this node knows them."""

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Final, NamedTuple

from paxos.alarm import Alarms
from paxos.errors import ConfigError
from paxos.group.members.member_table import Member, Members, MembershipTable, called
from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.messages import AskMembers, MemberTable
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Signal, Tasks
from paxos.group.tasks.subscriptions import Subscriptions
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.known_members import keep

NO_MEMBERS = Members(0, (), False)
RETRY_SECONDS: Final = 10.0  # seconds until the node writes its copy again after a failure


@lru_cache(maxsize=256)
def _members(table: MembershipTable, pending: bool) -> Members:
    """Returns the members in a table. Cached, because periodic work reads them for each active group, and they seldom change."""
    # `members` uses the watermark only to decide `pending`. The real one would defeat the cache.
    return table.members(0 if pending else table.in_force + 1)


class KnownMembers:
    """Reads the members of a group from the engine, and calls subscribers after every change.

    ``watch``, ``read`` and ``present`` may be called on any thread. Use all other methods on the applying thread only.
    ``own`` is the id and the incarnation of this node. ``now`` is as old as the last ``refresh``; ``present()`` asks the engine.
    """

    __slots__ = ("_alarms", "_changed", "_checks", "_engine", "_in_force", "_own", "_peers", "_subscriptions", "now")

    def __init__(self, engine: GroupEngine, peers: Peers, alarms: Alarms, own: tuple[int, str]) -> None:
        self._engine = engine
        self._peers = peers
        self._alarms = alarms
        self._own = own
        self._subscriptions: Subscriptions[Members] = Subscriptions("members", alarms)
        self._checks: tuple[Callable[[], object], ...] = ()
        self._changed = False  # whether the engine has reported a new table that `refresh` has not read yet
        self._in_force = 0  # the instance at which the pending change takes effect
        #: The members that were last reported to the subscribers. At first, these are the members in the log.
        self.now = self.present() if engine.recovered().bootstrapped else NO_MEMBERS
        peers.on(AskMembers, self._send_table)
        peers.on(MemberTable, self._learn_table)

    def read(self) -> tuple[MembershipTable, int]:
        """Returns the table of members and the chosen watermark."""
        chosen = self._engine.chosen()  # read the watermark first, so that the table is at least as new
        data = self._engine.membership()
        # A newly created group has no table yet.
        return MembershipTable.decode(data) if data else MembershipTable(), chosen

    def present(self) -> Members:
        """Returns the members that the engine knows at this moment."""
        table, chosen = self.read()
        return _members(table, table.pending(chosen))

    def watch(self, call: Callable[[Members], object], ended: Callable[[], object] = bool) -> Callable[[], None]:
        """Calls ``call`` with the new members after every change; see :meth:`Subscriptions.add`."""
        return self._subscriptions.add(call, ended)

    def after_each_read(self, check: Callable[[], object]) -> None:
        """Calls ``check`` whenever ``refresh`` reads the table, before the subscribers, even if the members are unchanged.

        The engine reports the same table again when it learns that this node was replaced.
        """
        self._checks += (check,)

    def mark_changed(self) -> None:
        """Call this after the engine has reported a new table of members. The next ``refresh`` reads the table."""
        self._changed = True

    def refresh(self) -> None:
        """Reads the table if it is new, or if a pending change has taken effect."""
        if not (self._changed or (self.now.pending and self._engine.chosen() > self._in_force)):
            return
        self._changed = False
        before, (table, chosen) = self.now, self.read()
        now = table.members(chosen)
        self._in_force = table.in_force
        if now != before:
            self.now = now
            if before.members:
                self._log_changes(before, now)
        for check in self._checks:
            check()
        if now != before:
            self._subscriptions.tell(now)

    def _log_changes(self, before: Members, now: Members) -> None:
        for id_ in sorted({*before.ids, *now.ids}):
            old, new = before.get(id_), now.get(id_)
            if old is None and new is not None:
                self._alarms.log(
                    logging.INFO,
                    "node %d is a member now, as %s%s (change %d)",
                    id_,
                    called(new.role),
                    new.address and f", at {new.address}",  # only the first group has addresses
                    now.version,
                )
            elif new is None:
                self._alarms.log(logging.INFO, "node %d is not a member any more (change %d)", id_, now.version)
            elif old is not None:
                self._log_difference(old, new, now.version)

    def _log_difference(self, old: Member, new: Member, version: int) -> None:
        id_, (own_id, own_incarnation) = new.node_id, self._own
        if old.role != new.role:
            self._alarms.log(
                logging.INFO,
                "node %d is %s now, and was %s (change %d)",
                id_,
                called(new.role),
                called(old.role),
                version,
            )
        if old.address != new.address and old.address:
            self._alarms.log(
                logging.INFO, "node %d is at %s now, and was at %s (change %d)", id_, _at(new), old.address, version
            )
        if old.incarnation != new.incarnation and not old.incarnation:
            self._alarms.log(logging.INFO, "node %d has joined (change %d)", id_, version)
        elif old.incarnation != new.incarnation and (id_ != own_id or new.incarnation == own_incarnation):
            self._alarms.log(
                logging.WARNING,
                "node %d has a new data directory, which has replaced the old one (change %d)",
                id_,
                version,
            )

    # -- messages

    def ask(self, node: int) -> None:
        """Asks a node for the members of this group. This helps if all members that this node knows have left the group."""
        self._peers.send(node, AskMembers())

    def _send_table(self, node: int, question: AskMembers) -> None:
        self._peers.send(node, MemberTable(self._engine.membership()))

    def _learn_table(self, node: int, message: MemberTable) -> None:
        try:
            self._engine.learn_members(message.table)  # the engine ignores a table that is not newer than its own
        except ConfigError as error:
            self._alarms.log(logging.WARNING, "node %d has sent members that cannot be read: %s", node, error)

    def close(self) -> None:
        """Drops all callbacks."""
        self._subscriptions.clear()
        self._checks = ()


def _at(member: Member) -> str:
    return member.address or "the address in cluster="


async def keep_copy(engine: GroupEngine, known: KnownMembers, tasks: Tasks) -> None:
    """Keeps a copy of the members outside the log, because a start after the loss of the log needs it (rule 9)."""
    files, changed = engine.files(), Signal()
    known.watch(lambda members: changed.notify())
    while True:
        members, status, again = known.now, engine.status(), None
        # Skip the copy if this node has never been a member with this log, because no other node relies on the log then.
        is_or_was_member = status.replaced or not status.outsider
        if members.members and is_or_was_member:
            error = await tasks.submit(partial(keep, files, engine.membership())).error()
            if error is not None:
                logger.warning("the copy of the members in %s was not written: %s", files.path, error)
                again = tasks.now() + nanoseconds(RETRY_SECONDS)
        if known.now is members:
            await changed.wait(again)


class Voters(NamedTuple):
    """The voters of a group, as the node ``own`` knows them. Observers, learners and leaving voters are not among them."""

    own: int
    nodes: frozenset[int]

    @property
    def majority(self) -> int:
        return len(self.nodes) // 2 + 1

    def votes[T](self, own: T, answers: Mapping[int, T]) -> list[T]:
        """Returns the answers of the voters. ``own`` is the answer of this node, and ``answers`` has the others by node."""
        return [answer for node, answer in {**answers, self.own: own}.items() if node in self.nodes]


@lru_cache(maxsize=256)  # each busy group asks several times in a second, and most groups have the same members
def _voters(own: int, membership: bytes) -> Voters:
    return Voters(own, MembershipTable.decode(membership).voters)


def electorate(engine: GroupEngine) -> Voters:
    """Returns the voters that the engine knows at this moment."""
    return _voters(engine.node.node_id, engine.membership())
