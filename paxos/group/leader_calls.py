"""Calls that only the leader of a group can answer: the hand-over of its leadership, timestamps, and the length of leases."""

import contextlib
from functools import partial

from paxos.errors import ConfigError, NotAvailable, OutcomeUnknown, PaxosError
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.known_members import electorate
from paxos.group.members.leadership import LEASE_MAX_SECONDS, LEASE_SHARED, Leader, Leadership, ask
from paxos.group.tasks.completion import Completion


def hand_over(group: GroupRuntime, node_id: int, completion: Completion) -> Leader:
    """Hands the leadership over to node ``node_id``, or to any suitable node if ``node_id`` is 0. Returns the old leader.

    ``completion`` receives the new leader. May be called on any thread. Raises ``NotAvailable`` if this node is not
    the leader or no suitable node answers, and ``ConfigError`` if the given node can never become the leader.
    """
    leader = _as_leader(group, "hand over")
    others = [voter for voter in group.members.present().voters if voter != group.node_id]
    if type(node_id) is bool or not isinstance(node_id, int) or node_id not in (0, *others):
        raise ConfigError(f"node_id={node_id!r}: the leadership can be handed over to the nodes {others}")
    up = group.engine.node.peers()
    if not any(up.get(node) for node in ([node_id] if node_id else others)):
        silent = f"node {node_id} does not answer" if node_id else "no other voter answers"
        raise group.state.explain(NotAvailable(f"{silent}, so this node stays the leader"))

    def taken_over(leadership: Leadership) -> bool:
        now = leadership.now
        return now is not None and now.node_id != group.node_id and node_id in (0, now.node_id)

    text = f"node {node_id} has not taken over" if node_id else "no other node has taken over"
    group.leadership.wait(completion, leader, taken_over, lambda now: NotAvailable(f"{text}. {ask(now, leader)}"))

    def ask_core(pause: float) -> None:
        # The core ignores the request until a heartbeat has shown that the other node has caught up, for example after a
        # checkpoint. Each attempt blocks new values, so retry with exponential backoff.
        if not (completion.done() or group.closed) and group.leadership.now == leader:
            group.engine.transfer(node_id)
            group.tasks.background.later(pause, partial(ask_core, 2 * pause))

    if group.agreed.due is None:
        ask_core(0.05)
    else:  # a timer is pending and the new leader may have just started, so first log the elapsed time in a timestamp
        propose_timestamp(group)
        group.maintenance.background.later(0.05, partial(ask_core, 0.05))
    return leader


def has_majority(group: GroupRuntime) -> bool:
    """Returns whether this node is connected to a majority of the voters."""
    if not group.engine.node.bootstrapped():
        return False
    voters, up = electorate(group.engine), group.engine.node.peers()
    return sum(voters.votes(True, up)) >= voters.majority


def propose_timestamp(group: GroupRuntime) -> None:
    """Proposes an empty batch if this node leads. Its timestamp records the time measured by the leader."""
    if group.leads() and not group.applier.suspended:  # else the timestamp would not be applied
        with contextlib.suppress(PaxosError):  # the next timer tries again
            group.proposals.propose_timestamp(group.peers.stretch(1))


def set_lease(group: GroupRuntime, seconds: float, completion: Completion, shared: bool = False) -> None:
    """Proposes a new lease duration. ``completion`` gets its result after the duration is chosen.

    With ``shared``, the cluster must have SHARED_LEASE_FORMAT.

    May be called on any thread. Raises ``NotAvailable`` if this node is not the leader, and ``ConfigError`` if the
    duration is not valid.
    """
    leader = _as_leader(group, "change the lease")
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds <= LEASE_MAX_SECONDS:
        raise ConfigError(f"a lease of {seconds!r} s: give a number of seconds from 0 (none) to {LEASE_MAX_SECONDS}")
    lease = int(seconds * 1e9)
    lease |= LEASE_SHARED if shared and lease else 0
    text = "the new length of leases may or may not be chosen"
    group.leadership.wait(
        completion, leader, lambda m: m.lease_ns == lease, lambda now: OutcomeUnknown(f"{text}. {ask(now, leader)}")
    )
    group.engine.set_lease(lease)


def _as_leader(group: GroupRuntime, do: str) -> Leader:
    if group.closed:
        raise group.state.gone()
    leader = group.leadership.now
    if leader is None or leader.node_id != group.node_id:
        there = f"call this on node {leader.node_id}, which is" if leader else "none is known; try again later"
        raise group.state.explain(NotAvailable(f"this node cannot {do}, because it is not the leader; {there}"))
    return leader
