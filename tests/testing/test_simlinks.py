"""The links of the simulator: they cost the time that a user has asked for, and they behave like TCP."""

from __future__ import annotations

from typing import Any

import pytest

from campaign.workload import Registers
from paxos import ConfigError
from paxos.testing import Link, SimCluster, simulate
from paxos.testing.simlinks import each_direction


async def seconds_of_a_write(sim: SimCluster, size: int) -> float:
    await sim.sleep(3)
    leader, begun = sim.leader(), sim.now
    assert leader is not None
    await leader.propose(b"set:k:v:" + bytes(size))
    return sim.now - begun


@pytest.mark.parametrize(
    ("link", "size", "seconds"),
    [(Link(), 0, 0), (Link(round_trip=0.08), 0, 0.08), (Link(rate=1_000_000), 60_000, 0.06)],
)
def test_a_write_takes_a_round_trip_and_its_time_on_the_wire(link: Link, size: int, seconds: float) -> None:
    @simulate(Registers, seeds=1, faults="none", links=link)
    async def write(sim: SimCluster) -> None:
        assert seconds < await seconds_of_a_write(sim, size) < seconds + 0.005
        assert size < max(sim.cluster.carried().values()) < size + 30_000

    write()


def test_a_pair_holds_for_both_directions_unless_both_are_named() -> None:
    far, thin = Link(round_trip=0.1), Link(rate=10_000)
    assert each_direction({(1, 2): far, (1, 3): far, (3, 1): thin}, 3) == {
        (1, 2): far, (2, 1): far, (1, 3): far, (3, 1): thin, (2, 3): Link(), (3, 2): Link(),
    }  # fmt: skip


@pytest.mark.parametrize("links", [0.04, {(1, 4): Link()}, {(1, 1): Link()}, {1: Link()}, {(1, 2): 0.04}])
def test_wrong_links_are_refused_before_the_test_runs(links: Any) -> None:
    with pytest.raises(ConfigError, match="pairs of the nodes 1 to 3"):
        simulate(Registers, links=links)


@pytest.mark.parametrize(("name", "value"), [("round_trip", 40), ("rate", 10), ("loss", 2), ("rate", "1M")])
def test_numbers_in_other_units_are_refused(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f"{name}={value!r}"):
        Link(**{name: value})
