"""A new cluster from an archive has the state of the chosen moment (rule 74). The old cluster is simulated."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import paxos
from archives import Archiving, Notes, notes_in, scene
from paxos.errors import RecoveryRefused
from paxos.group.system.group_table import GroupAnswer, GroupTable
from paxos.offline import NewCluster, restore
from paxos.offline.backups.archive_origin import ArchivedCluster
from paxos.offline.backups.archive_reader import HistoryLimit, group_in_archive
from paxos.offline.moments import Moment
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from paxos.offline.write_set_history import logged_calls

pytestmark = pytest.mark.slow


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


@scene(window=70)
async def test_a_replay_that_would_shift_the_ids_of_groups_is_refused(sim: Archiving, tmp_path: Path) -> None:
    """The nodes refuse a name, as those of format 5 did with a character that their Python lacked."""
    with patch.object(GroupTable, "_create", return_value=GroupAnswer(refusal="no")):
        with pytest.raises(paxos.PaxosError):
            await sim.nodes[0].create_group("refused", kind="notes")
        await sim.sleep(1)  # until all nodes have applied the record
    await sim.nodes[0].create_group("acme", kind="notes")
    await sim.add(1, group="acme")
    await sim.caught_up()
    with pytest.raises(RecoveryRefused, match=r"'acme'.*'refused'"):
        restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True, accept_loss=True)
    assert not (tmp_path / "new").exists()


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


class Cramped(Notes):
    @paxos.command
    def grow(self) -> None:
        self.items[-1] = 0
        raise MemoryError


@scene(factory=Cramped)
async def test_a_failed_call_stays_out(sim: Archiving, tmp_path: Path) -> None:
    await sim.add(1)
    with pytest.raises(paxos.CommandFailed, match="MemoryError"):
        await sim.node(1).execute(Cramped.grow())
    await sim.add(2)
    await sim.caught_up()
    assert states(restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True), Cramped)[""] == [1, 2]


@scene(nodes=1, log_budget=1 << 20, tuning=paxos.Tuning(segment_bytes=1 << 16))
async def test_the_history_goes_on_with_the_checkpoint_after_a_gap(sim: Archiving) -> None:
    def items_and_gaps(since: Moment) -> tuple[list[object], int]:
        gap = Mock()
        with group_in_archive(sim.archive, "", since=since) as source:
            calls = [call for *_, call in logged_calls(source, since, source.end, gap)]
        return [
            each.row for call in calls for each in call.changes if each.table == "items" and each.row
        ], gap.call_count

    await sim.add(1)
    await sim.caught_up()
    sim.cut_off(1)
    await sim.add(*[0] * 80, ballast=30_000, pause=0.2)
    sim.cut_off()
    await sim.caught_up()
    await sim.add(2, pause=1)
    time = sim.time()
    await sim.sleep(1)
    instance = await sim.add(3)
    await sim.caught_up()
    assert items_and_gaps(0) == ([1, 2, 3], 1)
    assert items_and_gaps(instance) == items_and_gaps(time) == ([3], 0)


class Titled(Notes):
    title: str = ""


@scene(nodes=1)
async def test_a_group_may_have_a_class_that_the_first_group_lacks(sim: Archiving, tmp_path: Path) -> None:
    """Wrong clocks can cut the first group at an earlier point than another group."""
    await sim.node(1).create_group("acme", kind="notes")
    await sim.add(1, group="acme")
    before = await sim.add(0) + 1
    await sim.deploy(1, Titled, kinds={"notes": Titled})
    await sim.add(2, group="acme")
    await sim.caught_up()
    fetch = ArchivedCluster._fetch_needed
    with patch.object(ArchivedCluster, "_fetch_needed", lambda self, id_, _: fetch(self, id_, HistoryLimit(before))):
        assert states(restore(sim.archive, to=tmp_path / "new", nodes=[1], copy=True)) == {"": [0], "acme": [1, 2]}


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
