"""The way out for a state machine that was not deterministic, and whose checkpoints differ (docs/how-to/repair.md)."""

import itertools
import json
import shutil
from pathlib import Path

import pytest

import paxos
from nodes import DEADLINE, Cluster, run, until
from paxos.offline import Recovery, make_cluster

CLOCK = itertools.count()


class Timestamps(paxos.StateMachine):
    def __init__(self) -> None:
        self.timestamps: list[float] = []

    def now(self) -> float:
        return next(CLOCK)

    def apply(self, instance: int, value: bytes) -> None:
        self.timestamps.append(self.now())

    def read(self, query: object) -> list[float]:
        return [*self.timestamps]

    def digest(self) -> str:
        return json.dumps(self.timestamps)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.digest().encode())

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.timestamps = json.loads(reader.read(1000))


class CorrectedStamps(Timestamps):
    def now(self) -> float:
        return self.paxos.instance


@pytest.mark.long
def test_a_new_cluster_from_all_directories_agrees_again(tmp_path: Path) -> None:
    async def restart(c: Cluster) -> None:
        for node in (1, 2, 3):
            await c.start(node, check_results=True)
        await c.nodes[1].wait_ready(DEADLINE)

    async def stop(c: Cluster) -> None:
        for node in (1, 2, 3):
            await c.stop(node)

    async def story(c: Cluster) -> None:
        for node in (1, 2, 3):  # the checks are off, so the checkpoints surely come before the alarm
            await c.nodes[node].execute(b"stamp")
            await c.nodes[node].admin.checkpoint()
        await stop(c)
        c.machine = CorrectedStamps
        await restart(c)
        await c.nodes[1].execute(b"stamp")
        await until(
            lambda: all("diverged" in each.status().result().alarms for each in c.nodes.values()), "all nodes stop"
        )
        await stop(c)

        with Recovery([str(tmp_path / str(node)) for node in (1, 2, 3)], copies=True) as recovery:
            make_cluster(recovery, str(tmp_path / "new"), nodes=[1, 2, 3])
        for name in "123":
            shutil.rmtree(tmp_path / name)
            (tmp_path / "new" / name).rename(tmp_path / name)
        await restart(c)
        await c.nodes[1].execute(b"stamp")
        first, *others = [await each.read(None, timeout=DEADLINE) for each in c.nodes.values()]
        assert len(first) == 5
        assert others == [first, first]

    run(tmp_path, story, machine=Timestamps, check_results=False)
