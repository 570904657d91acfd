"""Real nodes whose log begins at a high instance, and a node that passes all places of its rings."""

import shutil
import struct
from pathlib import Path

import pytest

import paxos
from engines import HOUR_NS, Engines
from frames import membership, row
from leftovers import BASE, Leftovers, add_system_state
from nodes import DEADLINE, Cluster, run
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.native.engine.engine_events import Chosen

pytestmark = pytest.mark.slow


def begin(path: Path, instance: int) -> None:
    """Writes the directories of three nodes. They have a checkpoint of all instances below this one, and no others."""
    old = Leftovers(path, 3, segment=1 << 18)
    cluster_token = b"".join(part.to_bytes(8, "big") for part in old[1].cluster_token)
    rows = [row(node, inc=log.incarnation) for node, log in sorted(old.logs.items())]
    table = membership(rows, 1, leadership=instance, leader_as_of=instance, in_force=instance - 1, as_of=instance)
    for log in old.logs.values():
        with CheckpointStore(log.store.files()).begin(instance, 77, cluster_token, table) as writer:
            with writer.stream(0) as stream:
                stream.write(b"")
            add_system_state(writer)
            writer.commit()
        log.store.append(BASE, 0, instance, struct.pack("<QQQIIII", instance, 0, 0, 0, 0, 77, 1) + table)
    old.close()


@pytest.mark.long
def test_nodes_work_at_instances_above_32_bits(tmp_path: Path) -> None:
    instance = (1 << 32) - 2
    begin(tmp_path, instance)

    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        answer = await node.execute(b"once", key="k", timeout=DEADLINE)
        assert await c.nodes[2].execute(b"once", key="k", timeout=DEADLINE) == answer
        while any(each.status().result().first_instance == instance for each in c.nodes.values()):
            await c.write(500)
        # Node 3 loses everything, and fetches a checkpoint from the others.
        await c.stop(3)
        shutil.rmtree(tmp_path / "3")
        await c.start(3)
        await c.level()
        assert (await c.nodes[3].status()).first_instance > instance
        assert c.of(3).values[0] == b"once"
        assert await c.nodes[3].abandon("k", timeout=DEADLINE) == paxos.Outcome(applied=True)

    run(tmp_path, story)


def test_a_node_takes_more_than_65536_proposals(tmp_path: Path) -> None:
    """Each ring of the queues has 65,536 places, so this test uses some of them again."""
    c = Engines(tmp_path, 1)
    c.start()
    try:
        c.wait_leader()
        engine = c.running[1]
        answered: list[int] = []

        def all_answered() -> bool:
            answered.extend(
                settled[0] for event in c.events[1] if isinstance(event, Chosen) for settled in event.settled
            )
            c.events[1].clear()
            return len(answered) == tokens[-1]

        for _ in range(14):
            tokens = [engine.group(0).submit(0, [b"v"], engine.now() + HOUR_NS) for _ in range(5000)]
            c.until(all_answered)
        assert answered == list(range(1, 70_001))
        assert engine.group(0).status().commits == len(answered)
    finally:
        c.stop()
