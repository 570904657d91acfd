"""The campaign of the database must fail if the disks have a bug."""

from __future__ import annotations

from pathlib import Path

import pytest

from proof.sql_campaign import campaign


@pytest.mark.mutants
@pytest.mark.processes
def test_the_campaign_fails_on_disks_that_only_pretend_to_sync(tmp_path: Path, shim_library: Path) -> None:
    with campaign(tmp_path / "run", shim_library, 1, partitions=False, processes=1) as running:
        running.begin()
        with running.blackout(running.machines):
            running.cluster.lie = True
        running.heal()
        with running.blackout(running.machines):
            running.cluster.lie = False
        running.heal()
        with pytest.raises(AssertionError, match=r"^lost: "):
            running.finish()
