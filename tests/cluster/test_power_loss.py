"""Power loss of real processes: all are killed, and their disks keep only what was synced.

A kill alone cannot show that a sync is missing, since the page cache survives it. ``shim`` undoes all writes that were
not durable.
"""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

import shim
from marks import proofs
from process_cluster import Load, MakeCluster

pytestmark = pytest.mark.processes

ROUNDS = int(os.environ.get("PAXOS_POWER_ROUNDS", "2"))


@pytest.mark.parametrize(
    ("direct", "rounds"), [(True, 1), *proofs((True, ROUNDS), (False, ROUNDS))], ids=["once", "direct", "fdatasync"]
)
def test_acknowledged_writes_survive_a_power_loss_of_all_nodes(
    make_cluster: MakeCluster, shim_library: Path, direct: bool, rounds: int
) -> None:
    """Holds whether unsynced writes vanish or reach the disk in part."""
    cluster = make_cluster(library=shim_library, direct=direct)
    cluster.wait_ready()
    load = Load(cluster)
    records = 0
    for number in range(rounds):
        load.start()
        load.wait(random.randint(1, 150))
        cluster.kill_all()
        load.stop()
        seed = None if number % 2 == 0 else random.randrange(2**32)
        records += sum(loss.records for loss in cluster.power_loss(seed))
        cluster.start()
        cluster.wait_ready()
        try:
            load.check()
        except AssertionError as error:
            raise AssertionError(f"round {number}, seed {seed}: {error}") from None
        cluster.wait_level()
    assert records > 0, "the shim saw no write, so nothing was tested"


@pytest.mark.proof
def test_a_node_recovers_from_a_power_loss_while_others_work(make_cluster: MakeCluster, shim_library: Path) -> None:
    cluster = make_cluster(library=shim_library)
    leader = cluster.wait_ready()
    load = Load(cluster)
    load.start()
    load.wait(50)
    leader.kill()
    shim.power_loss(leader.data, leader.state)
    load.wait(50)
    leader.start()
    cluster.wait_ready()
    load.stop()
    cluster.wait_level()
    load.check(leader)


@pytest.mark.proof
def test_a_disk_that_lies_loses_acknowledged_writes(make_cluster: MakeCluster, shim_library: Path) -> None:
    """The counter-check: if syncs keep nothing, the same check must fail."""
    cluster = make_cluster(library=shim_library, lie=True)
    cluster.wait_ready()
    load = Load(cluster)
    load.start()
    load.wait(50)
    cluster.kill_all()
    load.stop()
    cluster.power_loss()
    cluster.start()
    cluster.wait_ready()
    with pytest.raises(AssertionError, match=r"^lost: "):
        load.check()
