"""The cluster of a client, and the clusters to which the client may move (rule 47).

A client pins the first cluster that it sees. It moves only to a cluster that was restored or recovered from that one, and has a
higher *epoch*. A *copy* is also made from a backup, but is meant to run beside the original, so no client moves to it.
"""

import hashlib
from dataclasses import dataclass, field
from typing import Any

import msgspec

from paxos.errors import PaxosError, error_repr
from paxos.logger import logger
from paxos.status import id_of


def node_tag(cluster_token: str, node_id: int) -> bytes:
    """Returns the bytes by which a client recognizes a node before authentication. They tell others nothing (rule 82)."""
    return hashlib.sha256(f"node {node_id} of {cluster_token}".encode()).digest()


def no_node(reply: Any) -> str:
    """Returns the message for a reply that no node sends. The reply may be nested too deeply for ``repr``."""
    return f"this is not a node that was opened with serve=; its answer is {error_repr(reply):.200}"


class Identity(msgspec.Struct, frozen=True):
    """The identity of a cluster, which a node sends to a client."""

    cluster_token: str
    """Empty while the node belongs to no cluster."""
    epoch: int = 0
    ancestors: tuple[str, ...] = ()
    """The tokens of the clusters from which this one was restored or recovered, directly or not. A copy has none.

    A node that has not caught up may report a lower epoch and fewer ancestors than its cluster has, but never more.
    """
    node_id: int = 0
    """0 while the node belongs to no cluster."""
    crowded: bool = False
    """Whether the node has no capacity for a client's optional direct connection."""
    offer: str = ""
    """Empty unless the node lets the workers of its machine map its rows; see :mod:`paxos.remote.server.seats`."""

    @classmethod
    def of(cls, reply: Any) -> Identity:
        """Decodes the answer to HELLO. Raises PaxosError if it is not valid."""
        try:
            return msgspec.json.decode(reply, type=cls)
        except (TypeError, ValueError, RecursionError, msgspec.DecodeError) as error:
            raise PaxosError(no_node(reply)) from error


@dataclass(slots=True)
class ClusterIdentity:
    """The cluster of a client. The client adopts the first cluster that a node reports."""

    cluster_token: str = ""
    epoch: int = 0
    moves: int = 0
    """How often the client has moved to another cluster."""
    offers: dict[str, str] = field(default_factory=dict)
    """The last offer at each address that has one."""

    def refusal(self, node: Identity) -> str:
        """Returns why the client must not use this node. Returns "" if the client may use it."""
        if not self.cluster_token or node.cluster_token == self.cluster_token:
            return ""
        if not node.cluster_token:
            return "the node belongs to no cluster yet"
        if self.cluster_token in node.ancestors and node.epoch > self.epoch:
            return ""
        return (
            f"the node belongs to another cluster (cluster id {id_of(node.cluster_token)}, epoch {node.epoch}), which "
            "is not known to be restored or recovered from the cluster of this client (cluster id "
            f"{id_of(self.cluster_token)}, epoch {self.epoch}), or is only a copy. Correct the address, or make a new "
            "client if you want to use that cluster"
        )

    def enter(self, node: Identity, address: str) -> None:
        """Notes the cluster of a node that ``refusal`` allows."""
        if self.cluster_token and node.cluster_token != self.cluster_token:
            logger.warning(
                "a client moves from its cluster (cluster id %s, epoch %d) to another one (cluster id %s, epoch %d) at "
                "%s, which was restored or recovered from it. Acknowledged values may be missing there",
                id_of(self.cluster_token), self.epoch, id_of(node.cluster_token), node.epoch, address,
            )  # fmt: skip
            self.moves += 1
        self.cluster_token, self.epoch = node.cluster_token, max(self.epoch, node.epoch)
        if node.offer:
            self.offers[address] = node.offer
        else:
            self.offers.pop(address, None)
