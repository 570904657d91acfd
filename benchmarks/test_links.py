"""Three nodes with distance and thin links between them. ``harness/situations.py`` has the situations.

A TCP proxy between the nodes delays the bytes, and limits the rate of each link in each direction. It loses no packets,
and TCP itself sees no delay. It ignores packet headers, so real links carry more idle traffic and fewer values.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from harness import situations
from harness.report import Report
from harness.sites import LibrarySites

SHORT = (situations.distance,)
LONG = (
    situations.full_link,
    situations.one_value,
    situations.burst,
    situations.large_values,
    situations.catch_up,
    situations.checkpoint,
    situations.upload,
    situations.failover,
    situations.new_node,
    situations.far_leader,
    situations.slow_leader,
    situations.equal_nodes,
    situations.idle,
    situations.idle_groups,
)


@pytest.mark.parametrize("column", ["plain", pytest.param("TLS", marks=pytest.mark.long)])
@pytest.mark.parametrize("situation", [*SHORT, *(pytest.param(each, marks=pytest.mark.long) for each in LONG)])
def test_links(
    report: Report, tmp_path: Path, tiny: bool, situation: Callable[..., situations.Found], column: str
) -> None:
    with LibrarySites(tmp_path, tls=column == "TLS") as sites:
        found = situation(sites, 0.03 if tiny else 1)
    report.times("links", [found.seconds], {"situation": found.title, "column": column, "rows": found.rows})
