"""A group whose state machine has failed on all its nodes still has a master for the records of the library."""

from __future__ import annotations

from typing import Any

import pytest

from support.failing import Failing, Fussy, Sum, ThreadFussy, no_machine


def leaders(sim: Failing, group: int) -> set[int]:
    """Returns the masters that the running nodes know. 0 stands for no master."""
    sides = [replica.side(group) for replica in sim.cluster.replicas]
    return {side.mastership.now.node_id if side.mastership.now else 0 for side in sides if side is not None}


@pytest.mark.parametrize(("name", "code"), [("", Fussy), ("g", Fussy), ("g", ThreadFussy), ("g", no_machine)])
def test_a_group_that_has_failed_everywhere_follows_a_change_of_the_members(name: str, code: Any) -> None:
    """Rule 17."""

    async def story() -> None:
        await sim.crash(4)
        await sim.make(name)
        if code is no_machine:
            for node in (1, 2, 3, 4):
                await sim.install(node, no_machine, Sum)
            await sim.crash(4)
        else:
            await sim.poison(name, 1, 2, 3)
        await sim.crash(3)
        await sim.until(lambda: sim.node(1).master() and sim.node(1).master().node_id != 3)  # type: ignore[union-attr]
        await sim.node(1).replace(3, 4, "node4:1", timeout=30)
        await sim.start(4)
        await sim.until(lambda: sim.node(1).members().voters == (1, 2, 4))
        assert [group.voters for group in sim.node(1).groups()] == [(1, 2, 4)] * bool(name)

    with Failing(Fussy if code is no_machine else code, nodes=4) as sim:
        sim.run(story())


@pytest.mark.parametrize("name", ["", "g"])
def test_a_failed_node_leads_only_while_no_other_node_can(name: str) -> None:
    """Rule 17. The working node gets the mastership when it comes back, and the others take it again when it is gone."""
    group = int(bool(name))

    async def story() -> None:
        await sim.make(name)
        await sim.poison(name, 1, 2, 3)
        for _ in range(2):
            await sim.crash(3)
            await sim.until(lambda: leaders(sim, group) in ({1}, {2}))
            await sim.install(3, Sum)
            await sim.until(lambda: leaders(sim, group) == {3})
            version = sim.at(3, name).master().version
            await sim.sleep(5)
            assert sim.at(3, name).master().version == version
            assert await sim.total(3, name) == 113
        await sim.restart(1, 2, 3)
        await sim.until(lambda: sim.failed(1, name) and sim.failed(2, name) and leaders(sim, group) == {3})
        version = sim.at(3, name).master().version
        await sim.crash(3)
        await sim.sleep(2)
        await sim.start(3)
        await sim.until(lambda: leaders(sim, group) == {3} and sim.at(1, name).master().version > version)
        assert sim.at(1, name).master().version == version + 1, "no failed node has led in between"

    with Failing(election_timeout=1) as sim:
        sim.run(story())


@pytest.mark.parametrize(
    ("name", "code", "wiped", "checkpoint"),
    [
        ("g", Fussy, False, True),
        pytest.param("g", ThreadFussy, True, False, marks=pytest.mark.proof),
        pytest.param("", Fussy, True, False, marks=pytest.mark.proof),
        pytest.param("", ThreadFussy, True, True, marks=pytest.mark.proof),
    ],
)
def test_a_new_node_joins_a_group_that_has_failed_everywhere_after_its_log_was_cut(
    name: str, code: Any, wiped: bool, checkpoint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rules 17 and 26. The new node gets all values: with corrected code, it serves the group alone."""
    monkeypatch.setattr("paxos.checkpoints.unapplied_transfer.PART", 50)
    new = 3 if wiped else 4

    async def story() -> None:
        await sim.crash(4)
        await sim.make(name, busy=True)
        for node in (1, 2) if checkpoint else ():
            await sim.total(node, name)
            await sim.at(node, name).checkpoint()
        await sim.at(1, name).propose(b"1000")
        instance, _, _ = await sim.poison(name, 1, 2, 3)
        await sim.cut_log(name, instance, 1, 2, 3)
        await (sim.wipe if wiped else sim.crash)(3)
        await sim.until(lambda: sim.node(1).master() and sim.node(1).master().node_id != 3)  # type: ignore[union-attr]
        if not wiped:
            await sim.node(1).replace(3, 4, "node4:1", timeout=30)
        await sim.start(new)
        await sim.until(lambda: sim.at(new, name).status().votes and sim.failed(new, name))
        await sim.until(
            lambda: {sim.node(1).members().voters, *(g.voters for g in sim.node(1).groups())} == {(1, 2, new)}
        )
        await sim.crash(2)
        await sim.install(new, Sum)
        assert await sim.total(new, name) == 1113

    with Failing(code, nodes=4) as sim:
        sim.run(story(), limit=200)
