"""A group whose state machine has failed on all its nodes still has a leader for the records of the library."""

from typing import Any

import pytest

import paxos
from support.failing import Failing, Fussy, Sum, ThreadFussy, no_machine

pytestmark = pytest.mark.slow


def leaders(sim: Failing, group: int) -> set[int]:
    """Returns the leaders that the running nodes know. 0 stands for no leader."""
    sides = [replica.side(group) for replica in sim.cluster.replicas]
    return {side.leadership.now.node_id if side.leadership.now else 0 for side in sides if side is not None}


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
        await sim.until(lambda: sim.node(1).leader().result() and sim.node(1).leader().result().node_id != 3)  # type: ignore[union-attr]
        await sim.node(1).admin.replace(3, 4, "node4:1", timeout=30)
        await sim.start(4)
        await sim.until(lambda: sim.node(1).members().result().voters == (1, 2, 4))
        assert [group.voters for group in await sim.node(1).groups()] == [(1, 2, 4)] * bool(name)

    with Failing(Fussy if code is no_machine else code, nodes=4) as sim:
        sim.run(story())


@pytest.mark.parametrize("name", ["", "g"])
def test_the_leader_of_a_group_that_has_failed_everywhere_can_be_removed(name: str) -> None:
    """No other node would take over, because all of them have failed."""

    async def story() -> None:
        await sim.make(name)
        await sim.poison(name, 1, 2, 3)
        await sim.sleep(10)
        (leader,) = leaders(sim, int(bool(name)))
        assert leader not in (await sim.node(leader % 3 + 1).admin.remove(leader, timeout=30)).ids

    with Failing() as sim:
        sim.run(story())


@pytest.mark.long
@pytest.mark.parametrize("code", [Fussy, ThreadFussy])
def test_a_first_group_that_has_failed_everywhere_holds_up_no_other_group(code: Any) -> None:
    """Rule 17. The table of groups is state of the first group, but it depends on no state machine of the user."""

    def groups(node: int) -> list[tuple[str, tuple[int, ...]]]:
        return [(group.name, group.voters) for group in sim.node(node).groups().result()]

    async def story() -> None:
        await sim.crash(4)
        await sim.make("old", busy=True)
        await sim.make("")
        value = await sim.poison("", 1, 2, 3)
        await sim.node(1).drop_group("old", timeout=30)
        await sim.node(1).create_group("new", kind="sum", timeout=30)
        assert await sim.at(2, "new").execute(b"5") == 5
        with pytest.raises(paxos.UnknownGroup):
            await sim.at(3, "old").read(None)
        with pytest.raises(paxos.NotAvailable, match="has failed"):
            await sim.node(1).execute(b"1")
        await sim.cut_log("", value[0], 1, 2, 3)
        await sim.restart(1, 2)
        await sim.crash(3)
        await sim.node(1).admin.replace(3, 4, "node4:1", timeout=30)
        await sim.start(4)
        await sim.until(lambda: sim.node(1).members().result().ids == (1, 2, 4))
        await sim.node(4).admin.set_voters("new", [2, 4])
        await sim.node(1).create_group("old", kind="sum", timeout=30)
        wanted = [("busy", (1, 2, 4)), ("new", (2, 4)), ("old", (1, 2, 4))]
        await sim.until(lambda: groups(1) == groups(2) == groups(4) == wanted)
        await sim.node(1).admin.skip(*value, timeout=20)
        await sim.sleep(1)
        await sim.restart(1, 2, 4)
        assert [await sim.total(node, "") for node in (1, 2, 4)] == [100] * 3
        assert groups(1) == groups(2) == groups(4) == wanted
        assert await sim.total(4, "new") == 5

    with Failing(code, nodes=4) as sim:
        sim.run(story())


def test_a_node_whose_first_group_has_failed_serves_new_groups_before_and_after_its_rescue() -> None:
    """The checkpoint that rescues the node is older than the table of groups on this node."""

    async def story() -> None:
        for node in (2, 3):
            await sim.install(node, Sum)
        await sim.make("a")
        await sim.poison("", 1)
        await sim.crash(1)
        await sim.node(2).execute(b"1")
        await sim.node(2).admin.checkpoint()
        await sim.node(2).drop_group("a")
        await sim.node(2).create_group("a", kind="sum", voters=[1, 2])
        await sim.start(1)
        await sim.until(lambda: [group.voters for group in sim.node(1).groups().result()] == [(1, 2)])
        assert sim.failed(1, "")
        group = sim.at(1, "a")
        assert await group.execute(b"5") == 5
        await sim.total(1, "")
        assert await group.execute(b"1") == 6
        assert await sim.at(1, "a").read(None) == 6

    with Failing(tuning=paxos.Tuning(log_hold=1 << 20)) as sim:
        sim.run(story())


@pytest.mark.parametrize("name", ["", "g"])
def test_a_failed_node_leads_only_while_no_other_node_can(name: str) -> None:
    """Rule 17. The working node gets the leadership when it comes back, and the others take it again when it is gone."""
    group = int(bool(name))

    async def story() -> None:
        await sim.make(name)
        await sim.poison(name, 1, 2, 3)
        for _ in range(2):
            await sim.crash(3)
            await sim.until(lambda: leaders(sim, group) in ({1}, {2}))
            await sim.install(3, Sum)
            await sim.until(lambda: leaders(sim, group) == {3})
            version = (await sim.at(3, name).leader()).version
            await sim.sleep(5)
            assert (await sim.at(3, name).leader()).version == version
            assert await sim.total(3, name) == 113
        await sim.restart(1, 2, 3)
        await sim.until(lambda: sim.failed(1, name) and sim.failed(2, name) and leaders(sim, group) == {3})
        version = (await sim.at(3, name).leader()).version
        await sim.crash(3)
        await sim.sleep(2)
        await sim.start(3)
        await sim.until(lambda: leaders(sim, group) == {3} and sim.at(1, name).leader().result().version > version)
        assert (await sim.at(1, name).leader()).version == version + 1, "no failed node has led in between"

    with Failing(election_timeout=1) as sim:
        sim.run(story())


@pytest.mark.parametrize(
    ("name", "code", "wiped", "checkpoint"),
    [
        ("g", Fussy, False, True),
        pytest.param("g", ThreadFussy, True, False, marks=pytest.mark.long),
        pytest.param("", Fussy, True, False, marks=pytest.mark.long),
        pytest.param("", ThreadFussy, True, True, marks=pytest.mark.long),
    ],
)
def test_a_new_node_joins_a_group_that_has_failed_everywhere_after_its_log_was_cut(
    name: str, code: Any, wiped: bool, checkpoint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rules 17 and 26. The new node gets all values: with corrected code, it serves the group alone."""
    monkeypatch.setattr("paxos.group.checkpoints.unapplied_transfer.PART_BYTES", 50)
    new = 3 if wiped else 4

    async def story() -> None:
        await sim.crash(4)
        await sim.make(name, busy=True)
        for node in (1, 2) if checkpoint else ():
            await sim.total(node, name)
            await sim.at(node, name).admin.checkpoint()
        await sim.at(1, name).propose(b"1000")
        instance, _, _ = await sim.poison(name, 1, 2, 3)
        await sim.cut_log(name, instance, 1, 2, 3)
        await (sim.wipe if wiped else sim.crash)(3)
        await sim.until(lambda: sim.node(1).leader().result() and sim.node(1).leader().result().node_id != 3)  # type: ignore[union-attr]
        if not wiped:
            await sim.node(1).admin.replace(3, 4, "node4:1", timeout=30)
        await sim.start(new)
        await sim.until(lambda: sim.at(new, name).status().result().votes and sim.failed(new, name))
        await sim.until(
            lambda: (
                {sim.node(1).members().result().voters, *(g.voters for g in sim.node(1).groups().result())}
                == {(1, 2, new)}
            )
        )
        await sim.crash(2)
        await sim.install(new, Sum)
        assert await sim.total(new, name) == 1113

    with Failing(code, nodes=4) as sim:
        sim.run(story(), limit=200)
