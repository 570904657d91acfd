"""The links between simulated nodes, as a test describes them."""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import permutations

from paxos.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A link between two simulated nodes that behaves like TCP. The defaults are those of a LAN.

    :raises ConfigError: a number is out of range.
    """

    round_trip: float = 0.0
    """Seconds that the distance adds to each round trip."""
    rate: float = 125_000_000
    """Bytes per second in each direction. 10 Mbit/s are 1,250,000."""
    loss: float = 0.0
    """The share of packets that are lost. Each loss holds up all later bytes for a round trip and 0.2 seconds."""

    def __post_init__(self) -> None:
        for name, low, high, unit in (
            ("round_trip", 0, 10, "seconds"), ("rate", 1000, 10**12, "bytes per second"), ("loss", 0, 1, "(a share)"),
        ):  # fmt: skip
            if not isinstance(value := getattr(self, name), int | float) or not low <= value <= high:
                raise ConfigError(f"Link({name}={value!r}) must be from {low:,} to {high:,} {unit}")


#: One link for all pairs of nodes, or links by pairs of node ids.
type Links = Link | Mapping[tuple[int, int], Link]


def each_direction(links: Links, nodes: int) -> dict[tuple[int, int], Link]:
    """Returns the link for each (sender, receiver). Raises ConfigError."""
    pairs = list(permutations(range(1, nodes + 1), 2))
    if isinstance(links, Link):
        return dict.fromkeys(pairs, links)
    if not isinstance(links, Mapping) or not all(pair in pairs and isinstance(links[pair], Link) for pair in links):
        raise ConfigError(
            f"links={links!r} must be a Link, or have a Link for pairs of the nodes 1 to {nodes}, as in {{(1, 2): Link()}}"
        )
    return {(a, b): links.get((a, b)) or links.get((b, a)) or Link() for a, b in pairs}
