"""Handles requests to change the members of the cluster: add, remove, replace, promote and move.

The members of the cluster are those of the *first group*, the Paxos group that every node runs. The other groups follow later,
see :mod:`paxos.node.cluster.member_steps`. A program may make a request at any node:

    requesting node                      the leader, in Python                         the engine (native Paxos)
      |-- RequestChange, repeated ------->| 1. checks the request against the table     |
      |                                   | 2. waits for the other groups, if a node    |
      |                                   |    leaves                                   |
      |                                   |-- 3. the next table of members ------------>| proposes it
      |<---- ChangeDone or ChangeDenied --| 4. begins again, until the table has the change

:func:`paxos.group.members.member_table.validate_change` does step 1. A request names a goal, and the leader computes each step
from the present table. So requests are idempotent. A node retries a request until it gets an answer, or until the request times
out. A leader that steps down forgets all requests. The leader begins no change while an earlier one is not in force.
"""

import dataclasses
import itertools
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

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
#: Within so many seconds, a proposal is chosen and applied, or a leader without a majority has stepped down.
DECIDED_SECONDS: Final = 2.0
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
    undecided_until: int  # until then, a step that this request has proposed may still be chosen


class _LeaderView(NamedTuple):
    """The state against which the leader checks all its requests in one pass."""

    chosen: int  # the chosen watermark
    encoded: bytes  # `table`, as the engine encodes it
    table: MembershipTable
    reached: set[int]  # the leader, and the nodes that are connected to it


class _Submitted(NamedTuple):
    """A change that the leader has given to the engine, and the time of that."""

    change: bytes
    at: int


class OtherGroups(Protocol):
    """The state of all other groups. The first group asks for it before a node leaves the cluster."""

    def groups_in_use(self) -> bool:
        """Whether there are other groups, or may be soon."""

    def waits_for(self, node: int, given_up: Collection[str]) -> list[str]:
        """Returns sentences that explain what membership changes are waiting for. ``node`` is the leaving node, or 0."""

    def removal_must_wait(self, node: int, given_up: Collection[str]) -> bool:
        """Whether ``node`` may still vote in a group that is not in ``given_up``. Also asks the groups to remove it."""

    def grace_expired(self, node: int) -> bool:
        """Whether the first group has waited long enough for the other groups to remove ``node``."""

    def is_leaving(self, node: int, successor: int) -> bool:
        """Whether the log says that ``successor`` replaces ``node`` in all groups."""

    def ensure_leaving(self, node: int, successor: int) -> bool:
        """Like :meth:`is_leaving`. If the answer is no, proposes that record."""

    def ensure_not_leaving(self, node: int) -> bool:
        """Whether the groups have stopped removing an earlier member with this id. If not, proposes that they stop."""

    def ensure_removal_recorded(self, node: int) -> bool:
        """Whether the log lists this id as removed. If not, proposes that record."""

    def removed_ids(self, as_of: int) -> Collection[int] | None:
        """Returns the ids that were removed, or None if this node has not applied all instances below ``as_of``."""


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
        self._last_submitted: _Submitted | None = None
        self._transfer_asked_at = 0  # time when this node last asked the engine to hand over the leadership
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
                    lambda: self._has_caught_up_with(change, answer) or own_membership.outside, request.deadline
                )
                if self._has_caught_up_with(change, answer) or own_membership.outside is None:
                    return answer
            if own_membership.outside is not None:
                return self._outcome_after_leaving(change)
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
        both_vote = change.kind is ChangeKind.REPLACE and {old, new}.issubset(self._members.now.voters)
        if both_vote and not self._groups.is_leaving(old, new):
            raise ChangeRefused(f"node {new} is a voter already: remove node {old}")

    async def _ask_leader(self, number: int, request: _OwnRequest) -> None:
        """Sends a request to each new leader, and repeats it. Returns when the request has an answer, when its time limit
        has passed, or when this node has left the cluster."""
        change = request.change
        seen = False  # whether this node has seen the outgoing node as a member
        asked: Leader | None = None
        ask_at = 0
        while (
            request.answer is None
            and self._own_membership.outside is None
            and (now := self._engine.now()) < request.deadline
        ):
            seen = seen or self._members.now.get(change.outgoing_node) is not None
            leader = self._leadership.now
            if leader != asked or now >= ask_at:
                asked = leader
                ask_at = self._peers.deadline(RESEND_SECONDS)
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

    def _has_caught_up_with(self, change: MembershipChange, answer: Members) -> bool:
        """Returns whether this node's member list has caught up with the leader's answer, including a requested removal."""
        members = self._members.now
        gone = not change.removes or members.get(change.node_id) is None
        return members.version >= answer.version and gone

    def _outcome_after_leaving(self, change: MembershipChange) -> Members:
        """Ends a request after this node has left the cluster. The outcome is known only if the request removed this node."""
        if self._own_membership.removed and change.removes and change.node_id == self._node_id:
            left = tuple(member for member in self._members.now.members if member.node_id != self._node_id)
            return dataclasses.replace(self._members.now, members=left)
        raise OutcomeUnknown(f"{self._own_membership.outside}: ask another node for the outcome of {change}")

    def _timeout_error(self, request: _OwnRequest) -> OutcomeUnknown:
        change, leader = request.change, self._leadership.now
        where = "no leader is known" if leader is None else f"the leader is node {leader.node_id}"
        reasons = "; ".join([where, *self._groups.waits_for(change.outgoing_node, change.given_up)])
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
            change, deadline, seen or (earlier is not None and earlier.seen), earlier.undecided_until if earlier else 0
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
        encoded = self._engine.membership()
        table = MembershipTable.decode(encoded)
        reached = {self._node_id, *(node for node, up in self._engine.node.peers().items() if up)}
        view = _LeaderView(chosen, encoded, table, reached)
        may_submit = not table.pending(chosen)
        for (node, number), request in list(self._accepted.items()):
            if now >= request.deadline:
                del self._accepted[node, number]
                continue
            wanted = self._advance_request(node, number, request, view)
            if wanted is not None and may_submit:
                may_submit = False  # one change at a time
                self._submit_change(wanted, request.change, now)

    def _advance_request(
        self, node: int, number: int, request: _AcceptedRequest, view: _LeaderView
    ) -> MembershipTable | None:
        """Returns the table that a request from ``node`` needs next. None: the request was answered, or must wait."""
        change, table = request.change, view.table
        row = table.find(change.node_id)
        removed = self._look_up_removals(request, view)
        if removed is None:
            return None  # the engine may know of a removal whose record is not applied yet
        adds_node = row is None and not change.removes
        keeps_departing_node = row is not None and row.departing and change.kind is ChangeKind.PROMOTE
        if (adds_node or keeps_departing_node) and not self._groups.ensure_not_leaving(change.node_id):
            return None  # otherwise the groups would remove the new member, too
        replaces_in_steps = (
            change.kind is ChangeKind.REPLACE and change.other in table.voters and self._groups.groups_in_use()
        )
        if replaces_in_steps:
            # The old node still votes in the other groups. So add the new node now, and remove the old node later.
            change = MembershipChange(ChangeKind.ADD, change.node_id, 0, change.address)
        try:
            wanted = validate_change(table, change, ClusterView(self._addresses, view.reached, request.seen, removed))
        except ChangeRefused as error:
            # A refused change must not happen later. And the cluster finishes a drain by itself if it can.
            is_draining = change.removes and self._groups.is_leaving(change.node_id, 0)
            if not is_draining and self._engine.now() >= request.undecided_until:
                self._answer(node, ChangeDenied(number, str(error).encode()))
            return None
        request.undecided_until = self._peers.deadline(DECIDED_SECONDS, exchanges=4)

        if wanted is None:  # the table contains the change
            if replaces_in_steps:
                is_done = self._groups.ensure_leaving(request.change.other, change.node_id)
            else:
                is_done = change.done(table)
            if is_done:
                self._answer(node, ChangeDone(number, view.chosen, view.encoded))
            return None
        # A group may still need this node for its majority (rule 44).
        if change.removes and self._groups.removal_must_wait(change.node_id, change.given_up):
            assert row is not None
            if change.kind is ChangeKind.REMOVE_FORCED or row.departing or not self._groups.grace_expired(row.node):
                return None
            # A stuck group must not delay the first group. So the node loses its vote here, but stays a member.
            wanted = table.with_departing(row)
        if change.outgoing_node and not self._groups.ensure_removal_recorded(change.outgoing_node):
            return None  # otherwise the node could join again by itself (rule 62)
        return wanted

    def _look_up_removals(self, request: _AcceptedRequest, view: _LeaderView) -> Collection[int] | None:
        """Updates ``request.seen``. Returns the removed ids if the request depends on them, or None if they are not known yet."""
        change = request.change
        request.seen = request.seen or view.table.find(change.outgoing_node) is not None
        if change.kind is ChangeKind.JOIN:
            names_unknown_node = view.table.find(change.node_id) is None
        else:
            names_unknown_node = change.outgoing_node != 0 and not request.seen
        if not names_unknown_node:
            return ()
        removed = self._groups.removed_ids(true_from(view.encoded))
        if removed is not None and change.outgoing_node in removed:
            request.seen = True  # the request may be a retry of a finished removal
        return removed

    def _submit_change(self, wanted: MembershipTable, change: MembershipChange, now: int) -> None:
        """Gives a change to the engine, and repeats this every ``RESEND_SECONDS`` until the change is chosen.

        The retries are necessary because the engine may silently ignore a change.
        """
        # A failed node leads only because no other node can take over (rule 17). So it removes itself without a hand-over.
        if change.removes and change.node_id == self._node_id and not self._failed():
            if now - self._transfer_asked_at >= self._peers.stretch(1) * SECOND:
                self._transfer_asked_at = now
                logger.info("this node is the leader and will be removed: it first hands over the leadership")
                self._engine.transfer(0)
            return
        encoded, last = wanted.change(), self._last_submitted
        if last is None or last.change != encoded or now - last.at >= RESEND_SECONDS * SECOND:
            self._last_submitted = _Submitted(encoded, now)
            self._engine.change_members(encoded)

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
