"""Helpers for the tests of leadership, leases and hand-overs."""

from typing import Any

from frames import (
    ACCEPT,
    ACCEPTED,
    BATCH,
    HEARTBEAT,
    HEARTBEAT_REPLY,
    LEADER,
    PREPARE,
    ballot,
    chain,
    frame,
    lasting,
    short,
    takeover,
)
from model_checking._bare_core import Core
from steps import MS, Effects, T, kinds, leader, node

LEASE_NS = 2000 * MS
LEASE_MARGIN_NS = LEASE_NS // 64  # the share by which the lease is shorter for its holder
HEARTBEAT_NS, ELECTION_NS = 50 * MS, 600 * MS


def sent_at(effects: Effects) -> int:
    """The time of the last heartbeat in these effects. The answer must repeat it."""
    found = [e[4]["sent_at"] for e in short(effects) if e[1] == "heartbeat"]  # type: ignore[index]
    assert found, effects
    number: int = found[-1]
    return number


def reply(core: Core, now: int, peer: int, asked: int, lease: int = 0, priority: int = 1, **more: Any) -> Effects:
    state = core.state()
    at = {"chosen": state["chosen"], "chain": state["chain"]} | more
    body = {"ballot": state["ballot"], "sent_at": asked, "lease": lease, "priority": priority}
    return core.receive(now, frame(HEARTBEAT_REPLY, peer, **at, **body))


def beat(core: Core, now: int) -> int:
    """Sends the next heartbeat of the leader, and returns its time."""
    return sent_at(core.tick(now))


def choose(core: Core, now: int, values: int = 1) -> Effects:
    """The proposed values become durable at the leader and are accepted by node 2 (of five nodes: also by node 3)."""
    core.durable(now, core.state()["logged"])
    state = core.state()
    found: Effects = []
    for peer in range(2, len(state["members"]) // 2 + 2):
        found = core.receive(
            now, frame(ACCEPTED, peer, ballot=state["ballot"], first=state["chosen"], last=state["next"] - 1)
        )
    return found


def leased(count: int = 3, lease: int = LEASE_NS, **options: Any) -> Core:
    """A leader that has had the length of leases chosen at time T in instance 1, but has no grant yet."""
    core = leader(count, **options)
    assert core.lease(T, lease) == (True, [])
    core.pump(T)
    choose(core, T)
    core.durable(T, core.state()["logged"])
    assert core.state()["leadership"] == (1, 1, lease)
    return core


VALUES: list[tuple[int, bytes]] = [(LEADER, takeover(2)), (LEADER, lasting(2, LEASE_NS))]


def told(values: list[tuple[int, bytes]] = VALUES, **options: Any) -> Core:
    """Node 1 as a follower of node 2 under ballot (1, 2). It has accepted these values, but knows none of them to be
    chosen."""
    core = node(1, **options)
    for instance, (kind, data) in enumerate(values):
        core.receive(
            T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=instance, value=(int(kind == BATCH), kind), data=data)
        )
    core.durable(T, len(values))
    return core


def heart(
    core: Core, now: int, asked: int = 0, of: int = 2, values: list[tuple[int, bytes]] = VALUES, round_: int = 1
) -> Effects:
    return core.receive(
        now,
        frame(
            HEARTBEAT, of, chosen=len(values), chain=chain(values), ballot=ballot(round_, of), settled=1, sent_at=asked
        ),
    )


def bound(**options: Any) -> Core:
    """A follower that has granted node 2 a lease at time T. The grant counts from T + 1 ms on."""
    core = told(**options)
    heart(core, T)
    core.durable(T, 3)
    assert granted(heart(core, T, 77)) == LEASE_NS
    core.tick(T + MS)
    return core


def granted(effects: Effects) -> int:
    """The length of the lease that the answer to a heartbeat in these effects grants."""
    [fields] = [e[4] for e in short(effects) if e[1] == "heartbeat_reply"]
    assert isinstance(fields, dict)
    length: int = fields.get("lease", 0)
    return length


GRANT_END_NS = T + MS + LEASE_NS  # the end of the grant in bound()
PROMISED = ["log", "promise"]


def prepare(core: Core, now: int, by: int = 3, **fields: Any) -> list[object]:
    return kinds(
        core.receive(now, frame(PREPARE, by, ballot=ballot(5, by), chosen=2, chain=chain(VALUES), first=2, **fields))
    )
