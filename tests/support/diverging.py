"""Nodes whose chain checksums or results differ."""

from collections.abc import Callable, Sequence
from typing import cast

from nodes import table
from paxos.alarm import Alarms
from paxos.errors import Diverged
from paxos.group.checks.divergence import Divergence
from paxos.group.tasks.peers import Peers
from paxos.native.engine._node_engine import GroupEngine
from stub_engine import StubEngine
from virtual_time import VirtualTime


class Net:
    """The Python sides of several nodes and the network between them. Time passes in ``advance``."""

    def __init__(self, chains: dict[int, list[int]], observers: Sequence[int] = ()) -> None:
        self.observers = observers
        self.time = VirtualTime()
        self.nodes = {id_: Stub(self, id_, own) for id_, own in chains.items()}
        self.lost: Callable[[int, int, bytes], bool] = lambda source, target, data: False

    def advance(self, seconds: int = 1) -> None:
        self.time.advance(seconds)

    @property
    def stopped(self) -> dict[int, int]:
        return {id_: node.stopped for id_, node in self.nodes.items() if node.stopped is not None}


RIGHT = list(range(1, 101))


def wrong_from(instance: int, by: int = 1000) -> list[int]:
    return [chain + by * (number >= instance) for number, chain in enumerate(RIGHT)]


class Stub(StubEngine):
    """The parts of an engine that a Divergence needs."""

    def __init__(self, net: Net, id_: int, chains: list[int]) -> None:
        self.net, self.node_id, self.chains = net, id_, chains
        self.stopped: int | None = None
        self.left = False
        self.marks: list[int] = []
        self.messages = Peers(self)
        self.divergence = Divergence(cast(GroupEngine, self), self.messages, net.time.tasks(), Alarms(id_), self.stop)

    def stop(self, instance: int, error: Diverged) -> None:
        self.stopped = instance

    def now(self) -> int:
        return self.net.time.now

    def peers(self) -> dict[int, bool]:
        return {id_: True for id_ in self.net.nodes if id_ != self.node_id}

    def chosen(self) -> int:
        return len(self.chains)

    def membership(self) -> bytes:
        return table(*((id_, 2 if id_ in self.net.observers else 0) for id_ in self.net.nodes))

    def send(self, node: int, data: bytes) -> bool:
        if not self.net.lost(self.node_id, node, data):
            self.net.time.soon(lambda: self.net.nodes[node].messages.receive(self.node_id, bytes(data)))
        return True

    def ask_chain(self, instance: int) -> None:
        chain = self.chains[instance] if instance < len(self.chains) else 0
        self.net.time.soon(lambda: self.divergence.known(instance, chain))

    def stop_voting(self) -> None:
        self.left = True

    def distrust(self, first: int, why: str) -> None:
        self.marks.append(first)
