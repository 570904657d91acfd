"""Handles requests to change the members of the cluster.

A program may make a request at any node. The node sends the request to the leader. The Python side of the leader then
takes these steps:

1. It checks the request against the present table, see :func:`paxos.group.members.member_table.validate_change`.
2. It gives the next table to the engine, which proposes the table.
3. After each change of the table, it checks the request again, until the table contains the requested change.

So requests are idempotent. A node retries a request until it gets an answer, or until the request times out. A leader that steps
down forgets all requests.
"""

from __future__ import annotations

import dataclasses
import itertools
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

from paxos.alarm import text_of_peer
from paxos.errors import (
    ChangeRefused,
    ConfigError,
    NodeClosed,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PaxosError,
)
from paxos.group.members.known_members import KnownMembers
from paxos.group.members.leadership import Leader, Leadership
from paxos.group.members.member_table import (
    ChangeKind,
    ClusterView,
    Members,
    MembershipChange,
    MembershipTable,
    true_from,
    validate_change,
)
from paxos.group.members.own_membership import OwnMembership
from paxos.group.tasks.completion import Completion, nanoseconds
from paxos.group.tasks.messages import AskToJoin, ChangeDenied, ChangeDone, JoinAnswer, RequestChange
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Signal, Task, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine

#: Seconds between two checks of the leader's requests. The leader must poll, because the other groups report no progress.
POLL_SECONDS: Final = 0.05
#: Seconds until a node resends an unanswered request, or resubmits a change that is not chosen yet to the engine.
RESEND_SECONDS: Final = 0.25
SECOND: Final = 1_000_000_000
#: Maximum number of unfinished requests made at this node. Further requests are refused. A leader also stores at most
#: this many requests. It ignores further requests from other nodes, and these nodes send them again.
MAX_CHANGES: Final = 1024
MOST_SECONDS: Final = 4_294_967  # maximum timeout of a request: a message has 32 bits for the milliseconds
#: Seconds for which a member waits for the leader. The joining node waits a little longer, and then retries.
LEADER_WAIT_SECONDS: Final = 3.0
#: A pseudo node id. The engine sends messages with this destination to all nodes that are asking to join.
ASKING_ID: Final = 0


@dataclass(slots=True)
class _OwnRequest:
    """A request that was made at this node."""

    completion: Completion
    change: MembershipChange
    timeout: float
    deadline: int
    answer: Members | ChangeRefused | None = None  # the first answer of a leader
    changed: Signal = field(default_factory=Signal)  # notified after an answer, new members, or a new leader


@dataclass(slots=True)
class _AcceptedRequest:
    """A request that this node must carry out, because it is the leader."""

    change: MembershipChange
    deadline: int
    seen: bool  # whether the node to be removed is known to have been a member


class OtherGroups(Protocol):
    """The state of all other groups. The first group asks for it before a node leaves the cluster."""

    def any(self) -> bool:
        """Whether there are other groups, or may be soon."""

    def waits_for(self, node: int, given_up: Collection[str]) -> list[str]:
        """Returns sentences that explain what membership changes are waiting for. ``node`` is the leaving node, or 0."""

    def hold(self, node: int, given_up: Collection[str]) -> bool:
        """Whether ``node`` still votes in any group that is not in ``given_up``. If so, asks the groups to remove it."""

    def overdue(self, node: int) -> bool:
        """Whether the first group has waited long enough for the other groups to remove ``node``."""

    def successor(self, node: int) -> int | None:
        """Returns the node that takes the place of ``node``. 0: none does. None: ``node`` is not leaving."""

    def leave(self, node: int, instead: int) -> bool:
        """Records in the log that ``instead`` replaces ``node`` in all groups. Returns whether the record is chosen yet."""

    def removed(self, as_of: int) -> Collection[int] | None:
        """Returns the ids that were removed, or None if this node has not applied all instances below ``as_of``."""

    def note_removal(self, node: int) -> bool:
        """Records in the log that ``node`` is removed. Returns whether the record is chosen yet."""

    def forgotten(self, node: int) -> bool:
        """Whether the groups have forgotten an earlier member with this id. If not, asks them to forget it."""


class MembershipChanges:
    """The requests to change the ``members`` of the cluster.

    ``request`` may be called on any thread. Use all other methods on the applying thread only. ``addresses`` are the addresses
    in ``cluster=``, by node. ``failed()`` says whether the state machine of the first group has failed on this node.
    """

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        tasks: Tasks,
        node_tasks: Tasks,
        leadership: Leadership,
        members: KnownMembers,
        own_membership: OwnMembership,
        groups: OtherGroups,
        addresses: Mapping[int, str],
        failed: Callable[[], bool],
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._tasks = tasks
        self._node_tasks = node_tasks  # these tasks enforce the timeouts, even while `apply` runs on its own thread
        self._leadership = leadership
        self._members = members
        self._own_membership = own_membership
        self._groups = groups
        self._addresses = addresses
        self._failed = failed
        self._node_id = engine.node.node_id
        # An answer to an earlier process of this node must not match a request of this process.
        self._numbers = itertools.count((engine.node.restart_count << 32) + 1)
        self._lock = threading.Lock()  # protects `_numbers` and `_own`, which other threads use as well
        self._own: dict[int, _OwnRequest] = {}
        self._accepted: dict[tuple[int, int], _AcceptedRequest] = {}  # by node and number
        self._carrying_out: Task | None = None
        self._changed = Signal()  # notified after an accepted request, new members, or a new leader
        self._ordered: tuple[bytes, int] | None = None  # newest change given to the engine, and when
        self._handing = 0  # time when this node last asked the engine to hand over the leadership
        members.after_each_read(self._wake_tasks)
        leadership.watch(lambda leader: self._wake_tasks())
        peers.on(RequestChange, self._on_request)
        peers.on(ChangeDone, self._on_answer)
        peers.on(ChangeDenied, self._on_answer)

    def _wake_tasks(self) -> None:
        with self._lock:
            for request in self._own.values():
                request.changed.notify()
        self._changed.notify()

    # -- requests made at this node

    def request(self, completion: Completion, change: MembershipChange, timeout: float) -> None:
        """Requests a change. ``completion`` receives the new members, or an error.

        ``timeout`` is in seconds. May be called on any thread. Raises an error if the request is refused at once.
        """
        if change.kind is ChangeKind.REPLACE and change.node_id == change.other:
            raise ConfigError(
                f"node {change.node_id} cannot replace itself. If its machine has lost its disk, start the node with "
                "its old id and an empty directory: that needs no change of the members"
            )
        request = _OwnRequest(completion, change, timeout, self._engine.now() + nanoseconds(min(timeout, MOST_SECONDS)))
        if self._tasks.closed:
            raise NodeClosed("the node has been closed")
        if self._own_membership.outside is not None:
            raise NotAvailable(f"{self._own_membership.outside}, so it is not a member: ask at another node")
        with self._lock:
            # Purge finished requests: a task that is cancelled before its first step never removes its own request.
            self._own = {number: each for number, each in self._own.items() if not each.completion.done()}
            if len(self._own) >= MAX_CHANGES:
                raise Overloaded(
                    f"{MAX_CHANGES} changes of the members are in progress at this node, which is the limit"
                )
            number = next(self._numbers)
            self._own[number] = request
        self._node_tasks.start(self._change(number, request), completion)

    async def _change(self, number: int, request: _OwnRequest) -> Members:
        change, own_membership = request.change, self._own_membership
        try:
            self._refuse_voter_as_replacement(change)
            await self._ask_leader(number, request)
            answer = request.answer
            if isinstance(answer, ChangeRefused):
                raise answer
            if answer is not None:
                # Wait until `members()` on this node shows the change, so that the caller can read its own write.
                await request.changed.until(
                    lambda: self._knows(change, answer) or own_membership.outside, request.deadline
                )
                if self._knows(change, answer) or own_membership.outside is None:
                    return answer
            if own_membership.outside is not None:
                return self._outcome_outside(change)
            raise self._timeout_error(request)
        except NodeClosed:
            raise OutcomeUnknown(f"the node was closed; {change} may still happen") from None
        finally:
            with self._lock:
                self._own.pop(number, None)

    def _refuse_voter_as_replacement(self, change: MembershipChange) -> None:
        """Refuses to replace a voter with a node that is already a voter.

        The leader cannot check this: if there are other groups, both nodes vote for a while during any replacement.
        """
        old, new = change.other, change.node_id
        both_vote = change.kind is ChangeKind.REPLACE and {old, new} <= {*self._members.now.voters}
        if both_vote and self._groups.successor(old) != new:
            raise ChangeRefused(f"node {new} is a voter already: remove node {old}")

    async def _ask_leader(self, number: int, request: _OwnRequest) -> None:
        """Sends a request to each new leader, and repeats it. Returns when the request has an answer, when its time limit
        has passed, or when this node has left the cluster."""
        change, seen = request.change, False
        asked: Leader | None = None
        ask_at = 0
        while (
            request.answer is None
            and self._own_membership.outside is None
            and (now := self._engine.now()) < request.deadline
        ):
            seen = seen or self._members.now.get(change.goes) is not None
            leader = self._leadership.now
            if leader != asked or now >= ask_at:
                asked, ask_at = leader, self._peers.deadline(RESEND_SECONDS)
                if self._leads():
                    self._accept(self._node_id, number, change, request.deadline, seen)
                elif leader is not None:
                    left = (request.deadline - now) // 1_000_000
                    message = RequestChange(
                        number, left, change.kind, seen, change.node_id, change.other, change.address,
                        sorted(change.given_up),
                    )  # fmt: skip
                    self._peers.send(leader.node_id, message)
            await request.changed.wait(min(ask_at, request.deadline))

    def _on_answer(self, node: int, answer: ChangeDone | ChangeDenied) -> None:
        request = self._own.get(answer.number)
        if request is None or request.answer is not None:
            return
        if isinstance(answer, ChangeDenied):
            request.answer = ChangeRefused(text_of_peer(answer.reason))
        else:
            try:
                request.answer = MembershipTable.decode(answer.table).members(answer.chosen)
            except ValueError as error:
                logger.warning("an answer to %s cannot be read: %s", request.change, error)
        request.changed.notify()

    def _knows(self, change: MembershipChange, answer: Members) -> bool:
        """Returns whether this node's member list has caught up with the leader's answer, including a requested removal."""
        members = self._members.now
        gone = not change.removes or members.get(change.node_id) is None
        return members.version >= answer.version and gone

    def _outcome_outside(self, change: MembershipChange) -> Members:
        """Ends a request after this node has left the cluster. The outcome is known only if the request removed this node."""
        if self._own_membership.removed and change.removes and change.node_id == self._node_id:
            left = tuple(member for member in self._members.now.members if member.node_id != self._node_id)
            return dataclasses.replace(self._members.now, members=left)
        raise OutcomeUnknown(f"{self._own_membership.outside}: ask another node for the outcome of {change}")

    def _timeout_error(self, request: _OwnRequest) -> OutcomeUnknown:
        change, leader = request.change, self._leadership.now
        where = "no leader is known" if leader is None else f"the leader is node {leader.node_id}"
        reasons = "; ".join([where, *self._groups.waits_for(change.goes, change.given_up)])
        return OutcomeUnknown(
            f"{change} was not finished within {request.timeout:g} s, but may still happen: {reasons}. Look at the "
            "members before you ask again"
        )

    # -- the work of the leader

    def remove_as_leader(self, node: int) -> None:
        """Tries for a second to remove a node, as long as this node is the leader.

        The request is never forwarded to the next leader, where it could remove a new member with the same id.
        """
        change = MembershipChange.checked(ChangeKind.REMOVE, node, 0, "")
        self._accept(self._node_id, 0, change, self._peers.deadline(1), True)  # no program's request has the number 0

    def _on_request(self, node: int, request: RequestChange) -> None:
        try:
            change = MembershipChange.checked(
                ChangeKind(request.kind), request.node, request.other, request.address, request.given_up
            )
        except ValueError as error:  # ConfigError is a ValueError, too
            logger.warning(
                "node %d asks for a change of the members that this node does not understand: %s", node, error
            )
            return
        if len(self._accepted) < MAX_CHANGES or (node, request.number) in self._accepted:
            self._accept(node, request.number, change, self._engine.now() + request.left * 1_000_000, request.seen)

    def _accept(self, node: int, number: int, change: MembershipChange, deadline: int, seen: bool) -> None:
        """Registers a new or retried request from ``node``."""
        earlier = self._accepted.get((node, number))
        self._accepted[node, number] = _AcceptedRequest(
            change, deadline, seen or (earlier is not None and earlier.seen)
        )
        self._changed.notify()
        if self._carrying_out is None or self._carrying_out.done():
            self._carrying_out = self._tasks.start(self._carry_out_requests())

    def _leads(self) -> bool:
        leader = self._leadership.now
        return leader is not None and leader.node_id == self._node_id and self._own_membership.outside is None

    async def _carry_out_requests(self) -> None:
        while self._accepted and self._leads():
            self._check_requests(self._engine.now())
            await self._changed.wait(self._engine.now() + nanoseconds(POLL_SECONDS))
        self._accepted.clear()  # the nodes send their requests again, to the next leader

    def _check_requests(self, now: int) -> None:
        """Answers the requests that are done or refused. Gives the first possible change to the engine."""
        chosen = self._engine.chosen()  # read the watermark first, so that the table is at least as new
        data = self._engine.membership()
        table = MembershipTable.decode(data)
        reached = {self._node_id, *(node for node, up in self._engine.node.peers().items() if up)}
        busy = table.pending(chosen)
        for (node, number), request in list(self._accepted.items()):
            if now >= request.deadline:
                del self._accepted[node, number]
                continue
            request.seen = request.seen or table.find(request.change.goes) is not None
            change = request.change
            row = table.find(change.node_id)
            unknown = row is None if change.kind is ChangeKind.JOIN else change.goes and not request.seen
            removed = self._groups.removed(true_from(data)) if unknown else ()
            if removed is None:
                continue  # the engine may know of a removal whose record is not applied yet
            request.seen |= change.goes in removed  # the request may be a retry of a finished removal
            comes = not change.removes if row is None else row.departing and change.kind is ChangeKind.PROMOTE
            if comes and not self._groups.forgotten(change.node_id):
                continue  # otherwise the groups would remove the new member, too
            in_steps = change.kind is ChangeKind.REPLACE and change.other in table.voters and self._groups.any()
            if in_steps:
                # The old node still votes in the other groups. So add the new node now, and remove the old node later.
                change = MembershipChange(ChangeKind.ADD, change.node_id, 0, change.address)
            try:
                wanted = validate_change(table, change, ClusterView(self._addresses, reached, request.seen, removed))
            except ChangeRefused as error:
                self._answer(node, ChangeDenied(number, str(error).encode()))
                continue
            if wanted is None:
                if self._groups.leave(request.change.other, change.node_id) if in_steps else change.done(table):
                    self._answer(node, ChangeDone(number, chosen, data))
                continue
            # A group may still need this node for its majority (rule 44).
            if change.removes and self._groups.hold(change.node_id, change.given_up):
                assert row is not None
                if change.kind is ChangeKind.REMOVE_FORCED or row.departing or not self._groups.overdue(row.node):
                    continue
                wanted = table.with_departing(row)  # a stuck group must not delay the first group
            if change.goes and not self._groups.note_removal(change.goes):
                continue  # otherwise the node could join again by itself
            if not busy:
                busy = True
                self._order(wanted, change, now)

    def _order(self, wanted: MembershipTable, change: MembershipChange, now: int) -> None:
        """Gives a change to the engine, and repeats this every ``RESEND_SECONDS`` until the change is chosen.

        The retries are necessary because the engine may silently ignore a change.
        """
        # A failed node leads only because no other node can take over (rule 17). So it removes itself without a hand-over.
        if change.removes and change.node_id == self._node_id and not self._failed():
            if now - self._handing >= self._peers.stretch(1) * SECOND:
                self._handing = now
                logger.info("this node is the leader and will be removed: it first hands over the leadership")
                self._engine.transfer(0)
            return
        table = wanted.change()
        if self._ordered is None or self._ordered[0] != table or now - self._ordered[1] >= RESEND_SECONDS * SECOND:
            self._ordered = (table, now)
            self._engine.change_members(table)

    def _answer(self, node: int, answer: ChangeDone | ChangeDenied) -> None:
        del self._accepted[node, answer.number]
        if node == self._node_id:
            self._on_answer(node, answer)
        else:
            self._peers.send(node, answer)


def admit_nodes(
    engine: GroupEngine, peers: Peers, tasks: Tasks, changes: MembershipChanges, configured: Mapping[int, str]
) -> None:
    """Forwards each join request to the leader as a membership change. ``configured`` are the addresses in ``cluster=``."""

    async def answer(node: int, address: str) -> None:
        changed: Future[Members] = Future()
        try:
            changes.request(changed, MembershipChange.checked(ChangeKind.JOIN, node, 0, address), LEADER_WAIT_SECONDS)
            await changed.wait()
            members = changed.result()
        except PaxosError as error:
            final = isinstance(error, ChangeRefused | ConfigError)
            peers.send(ASKING_ID, JoinAnswer(node, address, str(error).encode(), final))
            return
        if len(configured) == 1:
            logger.warning(
                "node %d joins, and cluster= names only this node. After the loss of its disk, it would not find the others, "
                "and with auto_init it would bootstrap a second cluster. Give it join= with the address of another member", node,
            )  # fmt: skip
        addresses = {m.node_id: at for m in members.members if (at := m.address or configured.get(m.node_id))}
        peers.send(
            ASKING_ID, JoinAnswer(node, address, b"", True, engine.node.cluster_token(), members.version, addresses)
        )

    peers.on(AskToJoin, lambda node, question: tasks.start(answer(node, question.address)))
