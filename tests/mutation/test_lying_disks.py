"""``make faults`` must fail if the disks have a bug."""

from collections import Counter, defaultdict
from pathlib import Path

import pytest

from end_to_end.faults.__main__ import living, prepare
from end_to_end.faults.rounds import power_loss


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_porcupine_rejects_the_histories_of_disks_that_only_pretend_to_sync(tmp_path: Path) -> None:
    prepare(tmp_path)
    with living(tmp_path / "1", 1, defaultdict(Counter)) as life:
        life.begin(3)
        for lie in True, False:
            list(power_loss(life, life.machines))
            life.cluster.lie = lie
            life.heal()
        with pytest.raises(AssertionError, match=r"^Porcupine finds no order"):
            life.finish()
    assert list(tmp_path.glob("1/sql-*.html"))
