"""Says who votes on checksums and skips, and how many make a majority (rules 19 and 33)."""

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple, TypeVar

from paxos.group.members.member_table import MembershipTable
from paxos.native.engine._node_engine import GroupEngine

T = TypeVar("T")


class Voters(NamedTuple):
    """The voters of a group, as the node ``own`` knows them. Observers, learners and leaving voters are not among them."""

    own: int
    nodes: frozenset[int]

    @property
    def majority(self) -> int:
        return len(self.nodes) // 2 + 1

    def votes(self, own: T, answers: Mapping[int, T]) -> list[T]:
        """Returns the answers of the voters. ``own`` is the answer of this node, and ``answers`` has the others by node."""
        return [answer for node, answer in {**answers, self.own: own}.items() if node in self.nodes]


@lru_cache(maxsize=256)  # each busy group asks several times in a second, and most groups have the same members
def _voters(own: int, membership: bytes) -> Voters:
    return Voters(own, MembershipTable.decode(membership).voters)


def electorate(engine: GroupEngine) -> Voters:
    """Returns the voters that the engine knows at this moment."""
    return _voters(engine.node.node_id, engine.membership())
