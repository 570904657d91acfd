"""Power loss of real processes: all are killed, and their disks keep only what was synced.

A kill alone cannot show that a sync is missing, since the page cache survives it. ``shim`` undoes all writes that were
not durable. ``make faults`` has many rounds, and also tears writes.
"""

import contextlib
import random
from pathlib import Path

import pytest

from marks import long_cases
from process_cluster import Load, MakeCluster

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("slow", [False, *long_cases(True)])
@pytest.mark.parametrize("lie", [False, *long_cases(True)])
def test_acknowledged_writes_survive_a_power_loss(
    make_cluster: MakeCluster, shim_library: Path, lie: bool, slow: bool
) -> None:
    """The counter-check: if the disks only pretend to sync, the same check must fail."""
    cluster = make_cluster(library=shim_library, lie=lie, slow=slow)
    cluster.wait_ready()
    load = Load(cluster)
    load.start()
    load.wait(random.randint(1, 150))
    cluster.kill_all()
    load.stop()
    assert sum(loss.records for loss in cluster.power_loss()), "the shim saw no write, so nothing was tested"
    cluster.start()
    cluster.wait_ready()
    with pytest.raises(AssertionError, match=r"^lost: ") if lie else contextlib.nullcontext():
        load.check()
    cluster.wait_level()
