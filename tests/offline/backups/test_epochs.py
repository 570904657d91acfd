"""Tokens, ids and cursors never repeat: after a restore, a recovery, or in a new group with an old name (rule 43)."""

import shutil
import time
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from mirror_machines import EpochJournal
from paxos.machine.context import epoch_at
from paxos.offline import Recovery, make_cluster, restore
from paxos.recipes import Dict, Lock, Queue, run_on_leader
from paxos.testing import SimCluster
from ports import free_port

pytestmark = pytest.mark.slow

LIMIT = 60.0


class Epochs(paxos.Replicated):
    """Remembers the epoch of each command."""

    seen: tuple[int, ...] = ()

    @paxos.command
    def note(self) -> list[int]:
        self.seen += (self.paxos.epoch,)
        return list(self.seen)


class EpochsOfBytes(paxos.StateMachine):
    """Remembers the epoch of each value. Unlike a command, ``apply`` runs again in a replay."""

    def __init__(self) -> None:
        self.seen: list[int] = []

    def apply(self, instance: int, value: bytes) -> list[int]:
        self.seen.append(self.paxos.epoch)
        return list(self.seen)


MACHINES: dict[int, Any] = {0: Epochs, 1: Lock, 2: Queue, 3: Dict}


def opened(path: Path, **options: Any) -> paxos.SyncNode:
    cluster = {1: f"127.0.0.1:{free_port()}"}
    return paxos.SyncNode.open(
        path, node_id=1, cluster=cluster, state_machine=MACHINES, kinds={"all": MACHINES}, **SMALL | options
    )


def use(node: paxos.SyncNode) -> list[tuple[list[int], list[int]]]:
    """Returns for the first group and a named one: the epochs of all its uses, and a new number of each recipe."""
    found = []
    for group in (node, node.create_group("a", kind="all", timeout=LIMIT)):
        epochs = group.execute(Epochs.note(), timeout=LIMIT)
        token = group.execute(Lock.acquire(f"lock {time.time_ns()}", b"me", 60), machine=1, timeout=LIMIT)
        assert token is not None
        job = group.execute(Queue.put("q", 0), machine=2, timeout=LIMIT)
        group.execute(Dict.set("k", 0), machine=3, timeout=LIMIT)
        leads = run_on_leader(group, lambda token, stop: token, lease=0.3)
        assert leads is not None
        assert group.status().epoch == epochs[-1]
        found.append((epochs, [token, job, leads, group.read(Dict.page(""), machine=3, timeout=LIMIT).newest]))
    return found


@pytest.mark.parametrize("how", ["restore", "recover", "restore with a clock that is behind"])
def test_numbers_do_not_repeat_in_a_new_cluster(how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "old") as node:
        kept = use(node)
        if how != "recover":  # a recovery must replay the log from instance 0, without a checkpoint
            node.admin.backup(tmp_path / "backup")
    shutil.copytree(tmp_path / "old", tmp_path / "copy")
    with opened(tmp_path / "old") as node:
        lost = use(node)
    for to in ("one",) if "behind" in how else ("one", "two"):
        with monkeypatch.context() as patch:
            if "behind" in how:
                patch.setattr(time, "time_ns", lambda: 0)
            if how == "recover":
                with Recovery([tmp_path / "copy"], copies=True) as recovery:
                    make_cluster(recovery, tmp_path / to, [1])
            else:
                restore(tmp_path / "backup", to=tmp_path / to, nodes=[1], copy=False)
        with opened(tmp_path / to / "1") as node:
            new = use(node)
            for group in (node, node.group("a")):
                group.admin.checkpoint()
        for (first, _), (before, old), (epochs, numbers) in zip(kept, lost, new, strict=True):
            assert epochs[:-1] == first
            assert epochs[-1] > before[-1]
            assert all(earlier < later < 1 << 63 for earlier, later in zip(old, numbers, strict=True))
        lost = new
    with opened(tmp_path / to / "1") as node:  # the checkpoint has the epoch
        assert [epochs[-1] for epochs, _ in use(node)] == [epochs[-1] for epochs, _ in new]


def test_a_recovered_group_replays_its_values_under_their_old_epoch(tmp_path: Path) -> None:
    def journal(path: Path) -> paxos.SyncNode:
        cluster = {1: f"127.0.0.1:{free_port()}"}
        return paxos.SyncNode.open(path, node_id=1, cluster=cluster, kinds={"epochs": EpochsOfBytes}, **SMALL)

    with journal(tmp_path / "old") as node:
        [old] = node.create_group("a", kind="epochs", timeout=LIMIT).execute(b"", timeout=LIMIT)
    with Recovery([tmp_path / "old"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [1])
    with journal(tmp_path / "new" / "1") as node:
        replayed, new = node.group("a").execute(b"", timeout=LIMIT)
    assert replayed == old < new


def test_numbers_do_not_repeat_in_a_new_group_although_clocks_are_wrong() -> None:
    async def job(token: int) -> int:
        return token

    async def story(sim: SimCluster) -> None:
        node, old = sim.node(1), [0, 0, 0]
        cursor = None
        for ahead in (0, -3600, 4e9, 0):
            for each in (1, 2, 3):
                sim.set_clock(each, ahead)
            await sim.sleep(2)
            group = await node.create_group("a", kind="all", voters=[1])
            token = await group.execute(Lock.acquire("db", b"me", 60), machine=1)
            await group.execute(Dict.set("k", 0), machine=3)
            async with Dict.on(group, machine=3).watch() as changes:
                change = await anext(changes)
            new = [token or 0, (await group.read(Dict.page(""))).newest, await run_on_leader(group, job) or 0]
            assert all(earlier < later < 1 << 63 for earlier, later in zip(old, new, strict=True))
            if cursor is not None:
                with pytest.raises(paxos.EventsLost):
                    await anext(Dict.on(group, machine=3).watch(after=cursor))
            old, cursor = new, change.cursor
            await node.drop_group("a")
            await node.admin.checkpoint()
            await sim.crash(1)
            node = await sim.start(1)

    with SimCluster(Epochs, kinds={"all": MACHINES}) as sim:
        sim.run(story(sim))


@pytest.mark.parametrize("wrong", [3e7, -3e7])
def test_one_wrong_clock_does_not_decide_the_epoch_of_a_new_group(wrong: float) -> None:
    """An epoch that is a year ahead would give two restores of one backup the same tokens."""

    async def story(sim: SimCluster) -> None:
        sim.set_clock(1, wrong)
        await sim.sleep(2)
        epochs = []
        for node in (2, 1, 3):
            group = await sim.node(node).create_group(f"made at {node}", kind="all")
            epochs += await group.execute(Epochs.note())
            await sim.sleep(1)
        assert epochs[0] < epochs[1] < epochs[2] < epochs[0] + 10_000

    with SimCluster(Epochs, kinds={"all": MACHINES}) as sim:
        sim.run(story(sim))


def test_an_epoch_counts_milliseconds() -> None:
    assert epoch_at(1_800_000_000_001_000_000) - epoch_at(1_800_000_000_000_000_000) == 1


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
def test_a_mirror_begins_with_the_first_epoch_of_its_group(tmp_path: Path) -> None:
    options: Any = {"node_id": 1, "cluster": {1: f"127.0.0.1:{free_port()}"}, "kinds": {"journal": EpochJournal}}
    alarms: list[paxos.Alarm] = []
    with paxos.SyncNode.open(tmp_path, on_alarm=alarms.append, **options) as node:
        group = node.create_group("a", kind="journal", timeout=LIMIT)
        assert int(group.execute(b"", timeout=LIMIT)) > 0
        group.admin.checkpoint()
        assert node._runtime.groups.get("a").checkpoints._maker.in_child
    assert "mirror-differs" not in [each.kind for each in alarms]
