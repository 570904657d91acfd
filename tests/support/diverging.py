"""Nodes whose chain checksums or results differ."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from nodes import table
from paxos.alarm import Alarms
from paxos.engine._node_base import NodeBase
from paxos.errors import Diverged
from paxos.group.divergence import Divergence
from paxos.tasks.peers import Peers
from virtual_time import VirtualTime


class Net:
    """The Python sides of several nodes and the network between them. Time passes in ``tick``."""

    def __init__(self, chains: dict[int, list[int]], followers: Sequence[int] = ()) -> None:
        self.followers = followers
        self.time = VirtualTime()
        self.nodes = {id_: Stub(self, id_, own) for id_, own in chains.items()}
        self.lost: Callable[[int, int, bytes], bool] = lambda source, target, data: False

    def tick(self, seconds: int = 1) -> None:
        self.time.advance(seconds)

    @property
    def stopped(self) -> dict[int, int]:
        return {id_: node.stopped for id_, node in self.nodes.items() if node.stopped is not None}


RIGHT = list(range(1, 101))


def wrong_from(instance: int, by: int = 1000) -> list[int]:
    return [chain + by * (number >= instance) for number, chain in enumerate(RIGHT)]


class Stub:
    """The parts of an engine that a Divergence needs."""

    def __init__(self, net: Net, id_: int, chains: list[int]) -> None:
        self.net, self.id, self.chains = net, id_, chains
        self.stopped: int | None = None
        self.left = False
        self.marks: list[int] = []
        self.peers = Peers(self)
        self.divergence = Divergence(cast(NodeBase, self), self.peers, net.time.tasks(), Alarms(id_), self.stop)

    def stop(self, instance: int, error: Diverged) -> None:
        self.stopped = instance

    def now(self) -> int:
        return self.net.time.now

    def status(self) -> dict[str, Any]:
        peers = {id_: True for id_ in self.net.nodes if id_ != self.id}
        return {"node_id": self.id, "formed": True, "chosen": len(self.chains), "first_kept": 0, "peers": peers}

    def membership(self) -> bytes:
        return table(*((id_, 2 if id_ in self.net.followers else 0) for id_ in self.net.nodes))

    def send(self, node: int, data: bytes) -> bool:
        if not self.net.lost(self.id, node, data):
            self.net.time.soon(lambda: self.net.nodes[node].peers.receive(self.id, bytes(data)))
        return True

    def ask_chain(self, instance: int) -> None:
        chain = self.chains[instance] if instance < len(self.chains) else 0
        self.net.time.soon(lambda: self.divergence.known(instance, chain))

    def part(self) -> None:
        self.left = True

    def distrust(self, first: int, why: str) -> None:
        self.marks.append(first)
