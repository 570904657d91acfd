"""Power loss of real processes: all are killed, and their disks keep only what was synced.

A kill alone cannot show that a sync is missing, since the page cache survives it. ``shim`` undoes all writes that were
not durable. ``make faults`` has many rounds, and also tears writes.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from process_cluster import Load, MakeCluster

pytestmark = pytest.mark.processes


def test_acknowledged_writes_survive_a_power_loss_of_all_nodes(make_cluster: MakeCluster, shim_library: Path) -> None:
    cluster = make_cluster(library=shim_library)
    cluster.wait_ready()
    load = Load(cluster)
    load.start()
    load.wait(random.randint(1, 150))
    cluster.kill_all()
    load.stop()
    assert sum(loss.records for loss in cluster.power_loss()), "the shim saw no write, so nothing was tested"
    cluster.start()
    cluster.wait_ready()
    load.check()
    cluster.wait_level()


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
