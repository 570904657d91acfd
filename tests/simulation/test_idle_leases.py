"""An idle cluster with leases, for a long time. Clocks outside the allowed drift must be found."""

import pytest

from paxos.testing.cluster import Violation
from simulation import idle_leases
from simulation.idle_leases import idle


@pytest.mark.long
def test_a_thousand_idle_seconds_violate_no_lease() -> None:
    found = idle(1000)
    assert found["leaders"] > 3, "leases have moved between nodes"
    assert found["events with a lease held"] > found["events"] // 2
    assert all(found[kind] for kind in ("changes", "pauses", "cuts", "kills", "sieges", "late cuts", "transfers")), (
        found
    )
    assert idle(50) == idle(50), "the seed determines the figures"


@pytest.mark.long
def test_clocks_outside_the_allowed_drift_are_found() -> None:
    """The check works: with such clocks, the violation does occur."""

    def far() -> None:
        for seed in range(20):
            idle(1000, seed=seed, drift=100_000)

    with pytest.raises(Violation, match="rule 21"):
        far()


def test_the_lease_command_prints_its_figures(capsys: pytest.CaptureFixture[str]) -> None:
    assert idle_leases.main(["20", "3"]) == 0
    assert capsys.readouterr().out.startswith("20 idle seconds in ")
