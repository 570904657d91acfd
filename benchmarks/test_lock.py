"""1,000 waiters for one lock. Three nodes and a client of a follower run in four processes."""

import contextlib
import time
from collections.abc import Iterator

import pytest

from harness import locks, probes
from harness.nodes import NODES, Member, Nodes
from harness.report import Report
from paxos.recipes import Lock
from paxos.recipes.lock import RECENT_SECONDS


@pytest.fixture(scope="module")
def places(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Member]]:
    folder = tmp_path_factory.mktemp("lock")
    serve = {number: {"serve": f"unix:{folder}/{number}.sock"} for number in range(1, NODES + 1)}
    with Nodes(folder, Lock, each=serve) as nodes:
        follower = nodes.members[nodes.follower()]
        with contextlib.closing(follower.client(serve[follower.node_id]["serve"])) as client:
            yield {"leader": nodes.members[nodes.leader()], "follower": follower, "client": client}


def values(places: dict[str, Member]) -> int:
    return places["leader"].status("commits")["commits"]


@pytest.mark.parametrize("place", ["leader", "follower", "client"])
@pytest.mark.parametrize("waited", ["briefly", pytest.param("long", marks=pytest.mark.long)])
def test_hand_overs(report: Report, places: dict[str, Member], place: str, waited: str, tiny: bool) -> None:
    """The blocks are empty. After a long wait, each waiter must confirm its turn. The reported time is that of one hand-over."""
    count, before = 5 if tiny else 1000, values(places)
    places[place].call(locks.line_up, count=count, in_order=waited == "long")
    time.sleep(0 if tiny or waited == "briefly" else RECENT_SECONDS)
    ended = places[place].call(locks.hand_over)
    assert ended["in order"] or waited == "briefly"  # calls that begin together have no order
    figures = {
        "hand-overs/s": count / ended["seconds"],
        "writes each, with renewals": (values(places) - before) / (count + 1),
    }
    figures["plain writes/s, one at a time"] = 1 / places[place].call(locks.write_alone, count=count)
    report.times("lock", [ended["seconds"] / count], figures)


@pytest.mark.long
@pytest.mark.parametrize("place", ["follower", "client"])
def test_idle_waiters(report: Report, places: dict[str, Member], place: str, tiny: bool) -> None:
    """A holder has no waiters, or 1,000. The reported time is the processor time of the follower and its client in a second."""
    members, figures = [places["follower"], places["client"]], {}
    for count in 0, 5 if tiny else 1000:
        places[place].call(locks.line_up, count=count, in_order=False)
        time.sleep(0 if tiny else 2)
        written, before = values(places), [member.call(probes.usage) for member in members]
        time.sleep(0.02 if tiny else 10)
        pairs = zip(before, [member.call(probes.usage) for member in members], strict=True)
        used = sum((b["cpu"] - a["cpu"]) / (b["at"] - a["at"]) for a, b in pairs)
        figures |= {f"{count} waiters: % of a core": 100 * used, f"{count} waiters: writes": values(places) - written}
        places[place].call(locks.hand_over)
    report.times("lock", [used], figures)
