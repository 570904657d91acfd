"""Helpers for the tests of single steps: messages bring a replica into a role."""

from typing import Any

from frames import (
    ACCEPTED,
    HEARTBEAT,
    LEARNED,
    NOOP,
    OTHER_INCARNATION,
    PREVOTE_REPLY,
    PROMISE,
    VALUE,
    VOTER,
    ballot,
    chunk,
    frame,
    members,
    row,
    short,
    table,
)
from model_checking._bare_core import Core

MS = 1_000_000
T = 1000 * MS
ALPHA, RING = 64, 1024

Effects = list[tuple[object, ...]]


def node(number: int = 1, count: int = 3, **options: Any) -> Core:
    core = Core(number, members(count), **options)
    assert core.start(T) == []
    return core


def candidate(count: int = 3, core: Core | None = None) -> Core:
    """Node 1 with ballot (1, 1) durable and Prepare sent."""
    core = core or node(count=count)
    core.tick(core.deadline())
    for peer in range(2, count // 2 + 2):
        core.receive(T, frame(PREVOTE_REPLY, peer, ballot=ballot(1, 1), granted=1))
    assert core.state()["role"] == "preparing"
    core.durable(T, core.state()["logged"])
    return core


def leader(count: int = 3, takeover: bool = True, **options: Any) -> Core:
    """Node 1 as leader under ballot (1, 1). With ``takeover`` its first no-op is chosen."""
    core = candidate(count, node(count=count, **options))
    for peer in range(2, count // 2 + 2):
        core.receive(T, frame(PROMISE, peer, ballot=ballot(1, 1), attempt=1))
    assert core.state()["role"] == "leader"
    core.pump(T)
    if takeover:
        core.durable(T, core.state()["logged"])
        for peer in range(2, count // 2 + 2):
            core.receive(T, frame(ACCEPTED, peer, ballot=ballot(1, 1), first=0, last=0))
        assert core.state()["settled"]
        assert core.state()["chosen"] == 1
        core.pump(T)
        core.tick(core.deadline())
    return core


def follower(number: int = 1, of: int = 2, settled: int = 1, **options: Any) -> Core:
    """A follower of the leader with ballot (1, of)."""
    core = node(number, **options)
    core.receive(T, frame(HEARTBEAT, of, ballot=ballot(1, of), settled=settled))
    return core


X, Y, Z = chunk(2, 1, [b"x"]), chunk(2, 2, [b"y"]), chunk(3, 1, [b"z"])


def kinds(effects: Effects) -> list[object]:
    return [effect[1] if effect[0] in ("send",) else effect[0] for effect in short(effects)]


NEW = OTHER_INCARNATION


def change(of: int, version: int = 0, new: tuple[int, int] = NEW, core: Core | None = None, count: int = 3) -> bytes:
    """A member table with another incarnation for one member. The other rows are as that core knows them."""
    rows = [(*m, 0) for m in members(count)] if core is None else core.state()["members"]
    return table([row(n, inc=new if n == of else (hi, lo), since=since) for n, hi, lo, since in rows], version)


def learned(first: int, values: list[tuple[int, bytes]], sender: int = 2, inc: tuple[int, int] | None = None) -> bytes:
    """A LEARNED frame with these values, (kind, bytes) each, from instance ``first`` on."""
    data = b"".join(VALUE.pack(len(v), 1 if kind == 1 else 0, kind, 0) + v for kind, v in values)
    return frame(LEARNED, sender, chosen=first + len(values), first=first, count=len(values), data=data, inc=inc)


def noops(count: int) -> list[tuple[int, bytes]]:
    return [(NOOP, b"")] * count


def proposed(effects: Effects) -> list[tuple[int, bytes]]:
    """(instance, value) of each Accept."""
    return [(e[4].get("instance", 0), e[5]) for e in short(effects) if e[0] == "send" and e[1] == "accept"]  # type: ignore[attr-defined,misc]


def asked(core: Core, now: int, of: int, new: tuple[int, int] = NEW) -> list[tuple[int, bytes]]:
    """The proposals that follow when another incarnation asks for the place of a member."""
    return proposed([*core.replace(now, of, new), *core.pump(now)])


def agree(core: Core, at: int, now: int, peers: tuple[int, ...] = (2,)) -> Effects:
    """The leader's own write becomes durable, and the peers accept the instance."""
    effects = list(core.durable(now, core.state()["logged"]))
    for peer in peers:
        effects += core.receive(now, frame(ACCEPTED, peer, ballot=ballot(1, 1), first=at, last=at))
    return effects


def replace_voter(core: Core, of: int) -> Effects:
    """A leader of three nodes gets the new incarnation of node ``of`` chosen. Returns the effects of the last step."""
    assert core.change(T, [(number, *(NEW if number == of else own), VOTER) for number, *own in members(3)])[0]
    ((instance, _),) = proposed(core.pump(T))
    return agree(core, instance, T)
