"""Calls that only the master of a group can answer: the hand-over of its mastership, and the length of leases."""

from __future__ import annotations

from functools import partial

from paxos.errors import ConfigError, NotAvailable, OutcomeUnknown
from paxos.group.group import Group
from paxos.members.known_leader import LEASE_MAX, Master, Mastership, ask
from paxos.tasks.completion import Completion

__all__ = ["hand_over", "set_lease"]


def hand_over(group: Group, node_id: int, completion: Completion) -> None:
    """Hands the mastership over to node ``node_id``, or to any suitable node if ``node_id`` is 0.

    ``completion`` receives the new master. May be called on any thread. Raises ``NotAvailable`` if this node is not
    the master or no suitable node answers, and ``ConfigError`` if the given node can never become the master.
    """
    master = _as_master(group, "hand over")
    others = [voter for voter in group.members.present().voters if voter != group.node_id]
    if type(node_id) is bool or not isinstance(node_id, int) or node_id not in (0, *others):
        raise ConfigError(f"node_id={node_id!r}: the mastership can be handed over to the nodes {others}")
    up = group.engine.node.peers()
    if not any(up.get(node) for node in ([node_id] if node_id else others)):
        silent = f"node {node_id} does not answer" if node_id else "no other voter answers"
        raise group.state.explain(NotAvailable(f"{silent}, so this node stays the master"))

    def taken_over(mastership: Mastership) -> bool:
        now = mastership.now
        return now is not None and now.node_id != group.node_id and node_id in (0, now.node_id)

    text = f"node {node_id} has not taken over" if node_id else "no other node has taken over"
    group.mastership.wait(completion, master, taken_over, lambda now: NotAvailable(f"{text}. {ask(now, master)}"))

    def ask_core(pause: float) -> None:
        # The core ignores the request until a heartbeat has shown that the other node has caught up, for example after a
        # checkpoint. New values wait during each attempt, so the pauses grow.
        if not (completion.done() or group.closed) and group.mastership.now == master:
            group.engine.transfer(node_id)
            group.tasks.background.later(pause, partial(ask_core, 2 * pause))

    ask_core(0.05)


def set_lease(group: Group, seconds: float, completion: Completion) -> None:
    """Proposes a new length of leases. ``completion`` gets its result after the length is chosen.

    May be called on any thread. Raises ``NotAvailable`` if this node is not the master, and ``ConfigError`` if the
    length is not valid.
    """
    master = _as_master(group, "change the lease")
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds <= LEASE_MAX:
        raise ConfigError(f"a lease of {seconds!r} s: give a number of seconds from 0 (none) to {LEASE_MAX}")
    lease = int(seconds * 1e9)
    text = "the new length of leases may or may not be chosen"
    group.mastership.wait(
        completion, master, lambda m: m.lease_ns == lease, lambda now: OutcomeUnknown(f"{text}. {ask(now, master)}")
    )
    group.engine.set_lease(lease)


def _as_master(group: Group, do: str) -> Master:
    if group.closed:
        raise group.state.gone()
    master = group.mastership.now
    if master is None or master.node_id != group.node_id:
        there = f"call this on node {master.node_id}, which is" if master else "none is known; try again later"
        raise group.state.explain(NotAvailable(f"this node cannot {do}, because it is not the master; {there}"))
    return master
