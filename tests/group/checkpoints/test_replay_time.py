"""The time that a start would replay makes checkpoints due. Values let simulated time pass."""

from collections.abc import Callable, Iterator

import pytest

import paxos
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

PASS: list[Callable[[float], object]] = []


class Worker(paxos.StateMachine):
    data = b""

    def apply(self, instance: int, value: bytes) -> None:
        PASS[0](float(value))

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.data)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.data = reader.read(1 << 20)


class Threaded(Worker):
    own_thread = True


class Large(Worker):
    def __init__(self) -> None:
        self.data = bytes(50_000)


KINDS = {"worker": Worker, "threaded": Threaded, "large": Large}


@pytest.fixture
def sim() -> Iterator[SimCluster]:
    with SimCluster(Worker, kinds=KINDS, nodes=1, seed=1) as sim:
        PASS[:] = [lambda seconds: sim.cluster.world.clock(0, jump=int(seconds * 1e9))]
        yield sim


async def work(sim: SimCluster, name: str, seconds: int, kind: str = "worker") -> str:
    """Lets a group work. Returns the names of the groups that have then made a checkpoint."""
    group = await sim.node(1).create_group(name, kind=kind)
    running = {each.state.name: each.checkpoints for each in sim.node(1)._local.runtime.groups.running.values()}
    before = {key: each.newest for key, each in running.items()}
    for _ in range(seconds):
        await group.execute(b"1.0")
    await sim.sleep(3)
    return "".join(key for key, each in running.items() if each.newest != before[key])


@pytest.mark.parametrize("kind", ["worker", "threaded"])
def test_a_checkpoint_is_due_after_seconds_of_work(sim: SimCluster, kind: str) -> None:
    assert [sim.run(work(sim, "a", seconds, kind)) for seconds in (4, 1, 4, 1)] == ["", "a", "", "a"]


def test_the_work_of_idle_groups_counts(sim: SimCluster) -> None:
    assert [sim.run(work(sim, name, 2)) for name in "abcdef"] == ["", "", "abc", "", "", "def"]


def test_these_checkpoints_do_not_wait_for_the_budget(sim: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Worker, "snapshot", lambda self, writer: PASS[0](0.05))
    assert [sim.run(work(sim, name, 1)) for name in "abcde"][-1] == "abcde"


def test_a_large_state_waits_for_more_work(sim: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.group.system.replication.Replication.checkpoint_byte_ns", 40_000)
    assert [sim.run(work(sim, "a", seconds, "large")) for seconds in (5, 6, 1)] == ["a", "", "a"]
