"""Nodes whose chain checksums or results differ."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, cast

from nodes import table
from paxos.alarm import Alarms
from paxos.engine._node_base import NodeBase
from paxos.errors import Diverged
from paxos.group.divergence import Reconcile


class Net:
    """The Python sides of several nodes and the network between them. Time passes in ``tick``."""

    def __init__(self, chains: dict[int, list[int]], followers: Sequence[int] = ()) -> None:
        self.followers = followers
        self.nodes = {id_: Stub(self, id_, own) for id_, own in chains.items()}
        self.lost: Callable[[int, int, bytes], bool] = lambda source, target, data: False
        self.due: deque[Callable[[], object]] = deque()

    def tick(self, seconds: int = 1) -> None:
        for _ in range(seconds):
            for node in self.nodes.values():
                node.calls, calls = [], node.calls
                for call in calls:
                    call()
            while self.due:
                self.due.popleft()()

    @property
    def stopped(self) -> dict[int, int]:
        return {id_: node.stopped for id_, node in self.nodes.items() if node.stopped is not None}


RIGHT = list(range(1, 101))


def wrong_from(instance: int, by: int = 1000) -> list[int]:
    return [chain + by * (number >= instance) for number, chain in enumerate(RIGHT)]


class Stub:
    """The parts of an engine and of a background that a Reconcile needs."""

    def __init__(self, net: Net, id_: int, chains: list[int]) -> None:
        self.net, self.id, self.chains = net, id_, chains
        self.calls: list[Callable[[], object]] = []
        self.stopped: int | None = None
        self.left = False
        self.marks: list[int] = []
        self.reconcile = Reconcile(cast(NodeBase, self), cast(Any, self), Alarms(id_))
        self.reconcile.stop = self.stop

    def stop(self, instance: int, error: Diverged) -> None:
        self.stopped = instance

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.calls.append(call)

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        done(work(), None)

    def status(self) -> dict[str, Any]:
        peers = {id_: True for id_ in self.net.nodes if id_ != self.id}
        return {"node_id": self.id, "formed": True, "chosen": len(self.chains), "first_kept": 0, "peers": peers}

    def membership(self) -> bytes:
        return table(*((id_, 2 if id_ in self.net.followers else 0) for id_ in self.net.nodes))

    def send(self, node: int, data: bytes) -> bool:
        if not self.net.lost(self.id, node, data):
            self.net.due.append(lambda: self.net.nodes[node].reconcile.receive(self.id, bytes(data)))
        return True

    def ask_chain(self, instance: int) -> None:
        chain = self.chains[instance] if instance < len(self.chains) else 0
        self.net.due.append(lambda: self.reconcile.known(instance, chain))

    def part(self) -> None:
        self.left = True

    def distrust(self, first: int, why: str) -> None:
        self.marks.append(first)
