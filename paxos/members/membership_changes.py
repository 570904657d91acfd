"""Handles requests to change the members of the cluster.

A program may make a request at any node. The code calls such a request a wish. The node sends the request to the
master. The Python side of the master then takes these steps:

1. It checks the request against the present table, see :func:`paxos.members.membership.judge`.
2. It gives the next table to the engine, which proposes the table.
3. After each change of the table, it checks the request again, until the table contains the requested change.

So a repeated request does no harm. A node repeats a request until it gets an answer, or until the time limit has
passed. A master that steps down forgets all requests.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from paxos.alarm import text_of_peer
from paxos.engine._node_engine import GroupEngine
from paxos.errors import (
    ConfigError,
    MembershipRefused,
    NodeClosed,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
)
from paxos.members.known import KnownMembers
from paxos.members.mastership import Master, Mastership
from paxos.members.membership import (
    ChangeKind,
    ClusterView,
    Members,
    MembershipChange,
    Table,
    judge,
)
from paxos.members.own_place import OwnPlace
from paxos.tasks.completion import Completion, complete, complete_with
from paxos.tasks.messages import ChangeDone, ChangeRefused, RequestChange
from paxos.tasks.peers import Peers
from paxos.tasks.runner import Tasks

__all__ = ["MembershipChanges"]

logger = logging.getLogger("paxos")

#: Seconds between two attempts to continue the unfinished requests.
EVERY: Final = 0.05
#: Seconds after which a node sends an unanswered request again, or gives the engine an unchosen change again.
AGAIN: Final = 0.25
SECOND: Final = 1_000_000_000
#: Maximum number of unfinished requests made at this node. Further requests are refused. A master also stores at most
#: this many requests. It ignores further requests from other nodes, and these nodes send them again.
MOST: Final = 1024
LONGEST: Final = 4_294_967  # maximum timeout of a request in seconds: a message has 32 bits for the milliseconds


@dataclass(slots=True)
class _Wish:
    """A request that was made at this node."""

    completion: Completion
    change: MembershipChange
    deadline: int
    timeout: float
    seen: bool = False  # true after this node has seen the node to be removed among the members
    sent: tuple[Master, int] | None = None  # the master that last got the request, and the time when it was sent
    # The new members in the master's answer. The caller gets them after this node has also learned of the change.
    answer: Members | None = None

    def shows(self, members: Members) -> bool:
        """Returns whether ``members`` contains the change.

        This is true if ``members`` is at least as new as the answer of the master, and does not contain a node that the
        change removes.
        """
        gone = not self.change.removes or members.get(self.change.node_id) is None
        return self.answer is not None and members.version >= self.answer.version and gone


@dataclass(slots=True)
class _Kept:
    """A request that this node must carry out, because it is the master."""

    change: MembershipChange
    deadline: int
    seen: bool


class OtherGroups(Protocol):
    """The state of all other groups. The first group asks for it before a node leaves the cluster."""

    def any(self) -> bool:
        """Whether there are other groups, or may be soon."""

    def held(self, node: int) -> list[str]:
        """Returns the names of the groups in which a node votes, or may have got a vote."""

    def hold(self, node: int) -> bool:
        """Whether a node votes in other groups. If so, asks these groups to do without it."""

    def leave(self, node: int, instead: int) -> bool:
        """Notes that ``instead`` takes the place of ``node`` in all groups. Returns whether this is chosen."""

    def forgotten(self, node: int) -> bool:
        """Whether the groups have forgotten an earlier member with this id. If not, asks them to forget it."""


class MembershipChanges:
    """The requests to change the ``members`` of the cluster.

    ``wish`` may be called on any thread. Use all other methods on the applying thread only. ``addresses`` are the addresses
    in ``cluster=``, by node.
    """

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        tasks: Tasks,
        mastership: Mastership,
        members: KnownMembers,
        place: OwnPlace,
        groups: OtherGroups,
        addresses: Mapping[int, str],
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._tasks = tasks
        self._mastership = mastership
        self._members = members
        self._place = place
        self._groups = groups
        self._addresses = addresses
        self.node_id = engine.node.node_id
        self._number = engine.node.restart_count << 32
        self._lock = threading.Lock()  # protects `_new` and `_closed`, which other threads use as well
        self._new: list[_Wish] = []
        self._closed = False
        self._come = False  # whether there are new members, or the master has got a new request to keep
        self._ticking = False
        self._wishes: dict[int, _Wish] = {}
        self._kept: dict[tuple[int, int], _Kept] = {}
        self._master: Master | None = None
        self._ordered: tuple[bytes, int] | None = None  # newest change given to the engine, and when
        self._handing = 0  # time when this node last asked the engine to hand over the mastership
        members.after_each_read(self._members_read)
        peers.on(RequestChange, self._on_request)
        peers.on(ChangeDone, self._answered)
        peers.on(ChangeRefused, self._answered)

    def _members_read(self) -> None:
        self._come = True

    def turn(self) -> None:
        """Handles new requests and new members."""
        master = self._mastership.now
        if not (self._new or self._come or master != self._master):
            return
        self._come = False
        with self._lock:
            new, self._new = self._new, []
        for wish in new:
            self._number += 1
            self._wishes[self._number] = wish
        self._master = master
        self._go_on()

    # -- requests made at this node

    def wish(self, completion: Completion, change: MembershipChange, timeout: float) -> None:
        """Requests a change. ``completion`` receives the new members, or an error.

        ``timeout`` is in seconds. May be called on any thread. Raises an error if the request is refused at once.
        """
        if change.kind is ChangeKind.REPLACE and change.node_id == change.other:
            raise ConfigError(
                f"node {change.node_id} cannot replace itself. If its machine has lost its disk, start the node with "
                "its old id and an empty directory: that needs no change of the members"
            )
        deadline = self._engine.now() + int(min(timeout, LONGEST) * SECOND)
        with self._lock:
            if self._closed:
                raise NodeClosed("the node has been closed")
            if self._place.outside is not None:
                raise NotAvailable(f"{self._place.outside}, so it is not a member: ask at another node")
            if len(self._new) + len(self._wishes) >= MOST:
                raise Overloaded(f"{MOST} changes of the members are under way at this node, which is the limit")
            self._new.append(_Wish(completion, change, deadline, timeout))
        self._engine.poke()

    def _go_on(self) -> None:
        """Does the next step of every request."""
        now = self._engine.now()
        master = self._master
        for number, wish in list(self._wishes.items()):
            wish.seen = wish.seen or self._members.now.get(wish.change.goes) is not None
            if wish.completion.done():
                del self._wishes[number]
            elif self._place.outside is not None:
                self._end_outside(number, wish)
            elif wish.answer is not None:
                if now >= wish.deadline or wish.shows(self._members.now):
                    del self._wishes[number]
                    complete(wish.completion, wish.answer)
            elif now >= wish.deadline:
                del self._wishes[number]
                complete_with(wish.completion, self._late(wish))
            elif master is not None and master.node_id == self.node_id:
                self._keep(self.node_id, number, wish.change, wish.deadline, wish.seen)
            elif master is not None and (
                wish.sent is None or wish.sent[0] != master or now - wish.sent[1] >= AGAIN * SECOND
            ):
                wish.sent = (master, now)
                self._send(master.node_id, number, wish, now)
        self._work(now)
        if (self._wishes or self._kept) and not self._ticking:
            self._ticking = True
            self._tasks.background.later(EVERY, self._tick)

    def _tick(self) -> None:
        self._ticking = False
        if not self._closed:
            self._go_on()

    def _send(self, node: int, number: int, wish: _Wish, now: int) -> None:
        change = wish.change
        left = min((wish.deadline - now) // 1_000_000, 0xFFFFFFFF)
        request = RequestChange(number, left, change.kind, wish.seen, change.node_id, change.other, change.address)
        self._peers.send(node, request)

    def _end_outside(self, number: int, wish: _Wish) -> None:
        """Ends a request after this node has left the cluster, because no answer will come.

        If the request was to remove this node, it has succeeded.
        """
        del self._wishes[number]
        if self._place.removed and wish.change.removes and wish.change.node_id == self.node_id:
            left = tuple(member for member in self._members.now.members if member.node_id != self.node_id)
            complete(wish.completion, dataclasses.replace(self._members.now, members=left))
        else:
            complete_with(
                wish.completion,
                OutcomeUnknown(f"{self._place.outside}: ask another node for the outcome of {wish.change}"),
            )

    def _late(self, wish: _Wish) -> OutcomeUnknown:
        where = "no master is known" if self._master is None else f"the master is node {self._master.node_id}"
        if self._members.now.pending:
            where += ", and a change is chosen but not in force yet"
        if wish.change.removes and (names := self._groups.held(wish.change.node_id)):
            where += f", and the node still votes in {len(names)} groups, such as {', '.join(map(repr, names[:10]))}"
        return OutcomeUnknown(
            f"{wish.change} was not finished within {wish.timeout:g} s, but may still happen ({where}). Check that a "
            "majority of the voters is up, and look at the members before you ask again"
        )

    # -- the work of the master

    def remove_as_master(self, node: int) -> None:
        """Tries for a second to remove a node, as long as this node is the master.

        Unlike a wish, this never goes to the next master. There it could remove a new member with the same id.
        """
        change = MembershipChange.checked(ChangeKind.REMOVE, node, 0, "")
        self._keep(self.node_id, 0, change, self._engine.now() + SECOND, True)  # no wish has the number 0
        self._come = True
        self._engine.poke()

    def _keep(self, node: int, number: int, change: MembershipChange, deadline: int, seen: bool) -> None:
        there = self._kept.get((node, number))
        seen = seen or (there is not None and there.seen)
        self._kept[node, number] = _Kept(change, deadline, seen)

    def _work(self, now: int) -> None:
        if not self._kept:
            return
        if self._master is None or self._master.node_id != self.node_id or self._place.outside is not None:
            self._kept.clear()  # the nodes send their requests again, to the next master
            return
        chosen = self._engine.chosen()  # read this first, so that the table is never older
        data = self._engine.membership()
        table = Table.decode(data)
        reached = {self.node_id, *(node for node, up in self._engine.node.peers().items() if up)}
        busy = table.pending(chosen)
        for (node, number), kept in list(self._kept.items()):
            if now >= kept.deadline:
                del self._kept[node, number]
                continue
            kept.seen = kept.seen or table.find(kept.change.goes) is not None
            change = kept.change
            comes = change.kind is not ChangeKind.REMOVE and table.find(change.node_id) is None
            if comes and not self._groups.forgotten(change.node_id):
                continue  # otherwise the groups would also let the new member go
            if change.kind is ChangeKind.REPLACE and change.other in table.voters and self._groups.any():
                # The old node still votes in the other groups. So the new one is added, and the old one goes later.
                if table.find(change.node_id) is not None:
                    if self._groups.leave(change.other, change.node_id):
                        self._answer(node, ChangeDone(number, chosen, data))
                    continue
                change = MembershipChange(ChangeKind.ADD, change.node_id, 0, change.address)
            try:
                wanted = judge(table, change, ClusterView(self._addresses, reached, kept.seen))
            except MembershipRefused as error:
                self._answer(node, ChangeRefused(number, str(error).encode()))
                continue
            if wanted is None:
                if kept.change.done(table):
                    self._answer(node, ChangeDone(number, chosen, data))
            elif change.kind is ChangeKind.REMOVE and self._groups.hold(change.node_id):
                continue
            elif not busy:
                busy = True
                self._order(wanted, change, now)

    def _order(self, wanted: Table, change: MembershipChange, now: int) -> None:
        """Gives a change to the engine, and repeats this every ``AGAIN`` seconds until the change is chosen.

        The repetition is necessary because the engine may ignore a change without a report.
        """
        if change.removes and change.node_id == self.node_id:
            if now - self._handing >= SECOND:
                self._handing = now
                logger.info("this node is the master and will be removed: it first hands over the mastership")
                self._engine.transfer(0)
            return
        table = wanted.change()
        if self._ordered is None or self._ordered[0] != table or now - self._ordered[1] >= AGAIN * SECOND:
            self._ordered = (table, now)
            self._engine.change_members(table)

    def _answer(self, node: int, answer: ChangeDone | ChangeRefused) -> None:
        del self._kept[node, answer.number]
        if node == self.node_id:
            self._answered(node, answer)
        else:
            self._peers.send(node, answer)

    def _answered(self, node: int, answer: ChangeDone | ChangeRefused) -> None:
        wish = self._wishes.get(answer.number)
        if wish is None or wish.answer is not None:
            return
        if isinstance(answer, ChangeDone):
            try:
                wish.answer = Table.decode(answer.table).members(answer.chosen)
            except ValueError as error:
                logger.warning("an answer to %s cannot be read: %s", wish.change, error)
                return
            if wish.shows(self._members.now):
                complete(wish.completion, wish.answer)
            else:
                return  # `_go_on` completes the request after this node has learned of the change
        else:
            complete_with(wish.completion, MembershipRefused(text_of_peer(answer.reason)))
        del self._wishes[answer.number]

    # -- messages

    def _on_request(self, node: int, request: RequestChange) -> None:
        try:
            change = MembershipChange.checked(ChangeKind(request.kind), request.node, request.other, request.address)
        except ValueError as error:  # ConfigError is a ValueError, too
            logger.warning(
                "node %d asks for a change of the members that this node does not understand: %s", node, error
            )
            return
        if len(self._kept) < MOST or (node, request.number) in self._kept:
            self._keep(node, request.number, change, self._engine.now() + request.left * 1_000_000, request.seen)
            self._come = True

    # -- the end

    def close(self) -> None:
        """Ends all requests with the error OutcomeUnknown, because the node is closed."""
        with self._lock:
            self._closed = True
            new, self._new = self._new, []
        wishes: Iterable[_Wish] = [*self._wishes.values(), *new]
        self._wishes, self._kept = {}, {}
        for wish in wishes:
            complete_with(wish.completion, OutcomeUnknown(f"the node was closed; {wish.change} may still happen"))
