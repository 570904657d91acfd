"""The links of the seeds whose nodes are at different sites. They stay for the whole life, also after the last fault."""

import random
from itertools import combinations
from typing import Final

from paxos.testing import Link
from paxos.testing.cluster import Cluster

__all__ = ["MBIT", "has_links", "links_of", "round_trips"]

#: Bytes per second.
MBIT: Final = 125_000


def has_links(seed: int) -> bool:
    """Whether a seed has links, if the seed decides it."""
    return random.Random(f"has links {seed}").random() < 0.2


def links_of(seed: int, nodes: int, *, harsh: bool) -> dict[tuple[int, int], Link]:
    """Draws equal links, or one remote node, or a link for each pair and a rate for each direction.

    Only ``harsh`` links are so long and thin that calls with short time limits would get nothing done.
    """
    dice = random.Random(f"links {seed}")
    trips = (0.002, 0.04, 0.04, 0.1, 0.3, 0.6) if harsh else (0.002, 0.01, 0.04, 0.08)
    rates = (2, 2, 5, 10, 100) if harsh else (5, 10, 100)
    shape, remote = dice.choice(["equal", "remote", "each"]), dice.randint(1, nodes)
    common = Link(round_trip=dice.choice(trips), rate=dice.choice(rates) * MBIT)
    links = {}
    for a, b in combinations(range(1, nodes + 1), 2):
        if shape == "each":
            trip = dice.choice(trips)
            links[a, b], links[b, a] = (Link(round_trip=trip, rate=dice.choice(rates) * MBIT) for _ in range(2))
        elif shape == "equal" or remote in (a, b):
            links[a, b] = common
    return links


def round_trips(cluster: Cluster, count: float) -> float:
    """The seconds of so many round trips with a few small frames on the worst link. 0 in a cluster without links."""
    return count * max((link.round_trip + 2000 / link.rate for link in cluster.links.values()), default=0)
