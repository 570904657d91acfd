"""A new cluster from an archive has the state of the chosen moment (rule 74). The old cluster is simulated."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from hosts import host_of, set_host
from paxos.offline import NewCluster, restore
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode


def states(made: NewCluster, factory: Any = Notes) -> dict[str, list[Any]]:
    found = {}
    with StoppedNode(made.directories[1]) as node:
        for name in ["", *StoredGroup(node).kinds]:
            with replayed(StoredGroup(node, name), factory, 0, None, Rehearsal(name)) as copy:
                found[name] = copy.machines[0].all()
    return found


@scene(window=70)
async def test_all_groups_come_back_as_they_were(sim: Archiving, tmp_path: Path) -> None:
    await sim.nodes[0].create_group("early", kind="notes")
    await sim.add(1)
    await sim.add(2, group="early")
    await sim.until(lambda: len(sim.names("checkpoints")) > 1)
    await sim.add(3, pause=0.2)
    wrong = await sim.add(4, group="early", pause=0.2)
    time = sim.time()
    await sim.sleep(0.2)
    await sim.nodes[0].drop_group("early")
    await sim.nodes[0].create_group("late", kind="notes")
    await sim.add(5)
    await sim.caught_up()

    def restored(name: str, **moment: Any) -> dict[str, list[int]]:
        return states(restore(sim.archive, to=tmp_path / name, nodes=[1], copy=True, **moment))

    assert restored("newest") == {"": [1, 3, 5], "late": []}
    assert restored("time", before=time) == {"": [1, 3], "early": [2, 4]}
    assert restored("instance", before=wrong, group="early") == {"": [1, 3], "early": [2]}


@scene()
async def test_the_new_members_have_a_higher_version_than_all_old_ones(sim: Archiving, tmp_path: Path) -> None:
    await sim.add(1, pause=3)
    for id_ in 3, 2:
        await sim.node(1).admin.remove(id_)
    await sim.add(2, pause=3)
    made = restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True)
    with StoppedNode(made.directories[1]) as node:
        assert node.system().membership_version > (await sim.node(1).members()).version


class Picky(paxos.StateMachine):
    def __init__(self) -> None:
        self.items: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> None:
        if value == b"poison":
            raise LookupError(value)
        self.items.append(value)

    def all(self) -> list[bytes]:
        return self.items


@scene(factory=Picky, nodes=1)
async def test_a_skipped_value_stays_skipped(sim: Archiving, tmp_path: Path) -> None:
    sim.cluster.may_raise += (LookupError, paxos.StateMachineFailed)
    await sim.node(1).propose(b"good")
    with pytest.raises(paxos.PaxosError):
        await sim.node(1).propose(b"poison")
    await sim.caught_up()
    alarm = sim.alarms[0]
    await sim.node(1).admin.skip(alarm.instance, alarm.index, alarm.checksum)
    await sim.caught_up()
    made = restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, before=alarm.instance + 1)
    assert states(made, Picky)[""] == notes_in(sim.archive, "", alarm.instance + 1, Picky) == [b"good"]


class Roomy(paxos.Replicated):
    rows: paxos.Table[int, None]

    def __init__(self) -> None:
        set_host(self, "roomy")

    @paxos.command
    def add(self, item: int) -> None:
        self.rows[item] = None
        # AddressSanitizer would end the process at a real allocation of this size.
        if host_of(self) == "cramped" and item >= 1 << 40:
            raise MemoryError

    def all(self) -> list[int]:
        return list(self.rows)


def cramped() -> Roomy:
    set_host(machine := Roomy(), "cramped")
    return machine


@scene(factory=cramped)
async def test_a_failed_call_stays_out_where_it_would_succeed(sim: Archiving, tmp_path: Path) -> None:
    await sim.node(1).execute(Roomy.add(1))
    with pytest.raises(paxos.CommandFailed, match="MemoryError"):
        await sim.node(1).execute(Roomy.add(1 << 62))
    await sim.node(1).execute(Roomy.add(2))
    await sim.caught_up()
    made = restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True)
    assert states(made, Roomy)[""] == notes_in(sim.archive, "", None, Roomy) == [1, 2]


@scene(factory=Picky)
async def test_a_value_that_was_never_chosen_stays_out(sim: Archiving) -> None:
    await sim.caught_up()
    leader = sim.leader()
    others = [each for each in (1, 2, 3) if sim.node(each) is not leader]
    await leader.propose(b"chosen")
    sim.partition([*{1, 2, 3} - {*others}], others)
    sim.cut_off(*others)
    with contextlib.suppress(paxos.OutcomeUnknown):
        await leader.propose(b"only accepted", timeout=1)
    await asyncio.sleep(8)
    assert notes_in(sim.archive, factory=Picky) == [b"chosen"]
