"""Tracks which node is the leader, as far as this node knows.

A node counts as the leader only if two sources name it: the newest chosen leadership, and the heartbeats that arrive at
this node.

A new leader writes its *leadership* into the log: its node id, with a version that rises at each change.
"""

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from paxos.alarm import Alarms
from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError, no_cluster_advice
from paxos.group.tasks.completion import Completion, complete, complete_with
from paxos.group.tasks.subscriptions import Subscriptions
from paxos.status import Leader as Leader

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.native.engine._node_engine import NodeEngine

LEASE_MAX_SECONDS: Final = 60.0  # maximum length of a lease in seconds; the core refuses longer leases
#: The flag in a ``lease_ns`` which says that the voters share the lease, and the format of the cluster that it needs (rule 96).
LEASE_SHARED: Final = 1 << 62
SHARED_LEASE_FORMAT: Final = 7


class _Wait(Struct, frozen=True):
    """A caller of ``Leadership.wait``."""

    completion: Completion
    leader: Leader
    reached: Callable[[Leadership], bool]
    ended: Callable[[Leader], PaxosError]


class Leadership:
    """The present leader, and the callers that wait for a change of the leadership.

    ``now`` is the present leader, or None if no leader is known. ``watch`` and ``wait`` may be called on any thread.
    Use all other methods on the applying thread only.
    """

    def __init__(self, alarms: Alarms) -> None:
        self.now: Leader | None = None
        self.lease_ns = 0
        self._chosen: Leader | None = None
        #: The node whose heartbeats arrive here; 0: none.
        self.leader_id = 0
        #: Whether the node ``leader_id`` has completed its takeover.
        self.settled = False
        self._lock = threading.Lock()
        self._subscriptions: Subscriptions[Leader | None] = Subscriptions("leader", alarms)
        self._waits: list[_Wait] = []

    def chosen(self, leader: Leader, lease_ns: int) -> None:
        """Call this after a leadership was chosen. ``lease_ns`` is the length of leases in ns, perhaps with LEASE_SHARED."""
        self._chosen = leader
        self.lease_ns = lease_ns
        self._update()

    def observe(self, node_id: int, settled: bool) -> None:
        """Sets the leader that sends heartbeats to this node, and whether it has taken over. ``node_id`` 0: none."""
        self.leader_id, self.settled = node_id, settled
        self._update()

    def _update(self) -> None:
        # The chosen leadership and the heartbeats must name the same node. Otherwise the leadership version could belong to
        # another leader.
        sender = self.leader_id if self.settled else 0
        sources_agree = sender != 0 and self._chosen is not None and self._chosen.node_id == sender
        now = self._chosen if sources_agree else None
        changed = now != self.now
        self.now = now
        with self._lock:
            waits, self._waits = self._waits, []
        left = [wait for wait in waits if not self._answer(wait)]
        with self._lock:
            self._waits += left
        if changed:
            self._subscriptions.tell(now)

    def watch(self, call: Callable[[Leader | None], object], ended: Callable[[], object] = bool) -> Callable[[], None]:
        """Calls ``call`` with the new leader after every change; see :meth:`Subscriptions.add`."""
        return self._subscriptions.add(call, ended)

    def _answer(self, wait: _Wait) -> bool:
        """Completes a wait if its outcome is known. Returns whether the wait is over, which includes cancellation."""
        if wait.reached(self):
            complete(wait.completion, self.now)
        elif self.now is not None and self.now != wait.leader:
            complete_with(wait.completion, wait.ended(self.now))
        return wait.completion.done()

    def wait(
        self,
        completion: Completion,
        leader: Leader,
        reached: Callable[[Leadership], bool],
        ended: Callable[[Leader], PaxosError],
    ) -> None:
        """Calls ``reached`` after every change of the leadership, until it returns True. ``completion`` then receives the
        present leader.

        Only ``leader`` can fulfill the caller's request. So if the leader changes before ``reached`` returns True, ``completion``
        receives the error that ``ended`` returns for the new leader.
        """
        wait = _Wait(completion, leader, reached, ended)
        with self._lock:
            self._waits = [entry for entry in self._waits if not entry.completion.done()]
            self._waits.append(wait)
        if self.now not in (None, leader):  # another thread has handled the change before this call
            self._answer(wait)

    def end(self) -> None:
        """Gives all waiting callers an error, and drops all callbacks, because the node is closed."""
        self._subscriptions.clear()
        with self._lock:
            waits, self._waits = self._waits, []
        for wait in waits:
            complete_with(wait.completion, OutcomeUnknown("the node was closed; the change may still happen"))


def lease_seconds(lease_ns: int) -> float:
    """Returns the length of leases, without the flag."""
    return (lease_ns & ~LEASE_SHARED) / 1e9


def lease_text(seconds: float, shared: bool) -> str:
    """Describes the leases of a group to an operator."""
    return f"{'shared ' if shared else ''}leases of {seconds:g} s" if seconds else "no leases"


def ask(now: Leader, before: Leader) -> str:
    """Returns advice on where to repeat a call that failed because the leader changed from ``before`` to ``now``."""
    if now.node_id == before.node_id:
        return "This node has lost the leadership in the meantime, and is the leader again: call this again"
    return f"Node {now.node_id} has become the leader: call this on node {now.node_id}"


def not_taken_over(node_id: int, timeout: float) -> NotAvailable:
    """Returns the error for a handover that did not happen in time."""
    who = f"node {node_id} has not" if node_id else "no other node has"
    return NotAvailable(
        f"{who} taken over within {timeout} s. The new leader must be connected and must have caught up. It cannot "
        "lead with option priority=0, a full disk or a failed state machine"
    )


def lease_not_chosen(timeout: float) -> OutcomeUnknown:
    """Returns the error for a new lease duration that was not chosen in time."""
    return OutcomeUnknown(
        f"the length of leases was not chosen within {timeout} s, but may still be chosen. Check that a majority is up"
    )


def no_leader(timeout: float, engine: NodeEngine) -> NotAvailable:
    """Returns the error that ``wait_ready()`` raises after its timeout."""
    missing = sorted(node for node, up in engine.peers().items() if not up)
    if engine.bootstrapped():
        advice = "Check that a majority of the nodes is running, and that they reach each other"
    else:
        advice = f"This node does not belong to a cluster yet. {no_cluster_advice(engine.knows_cluster())}"
    who = f". This node has no connection to the nodes {missing}" if missing else ""
    return NotAvailable(f"no leader within {timeout} s. {advice}{who}")
