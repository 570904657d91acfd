"""The first numbers of a cluster, and three connected cores that begin with them.

A log can begin at any instance, with a BASE record. So a test need not choose four billion values to see what happens
when a counter no longer fits into 32 bits.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from frames import (
    LEARNED,
    RECORD_BASE,
    VALUE,
    chunks,
    frame,
    members,
    membership,
    peers,
    record,
    row,
)
from model_checking._bare_core import Core
from steps import MS, Effects, T


@dataclass(frozen=True)
class First:
    """The first number of each counter."""

    instance: int = 100
    round: int = 10
    """The highest round that all nodes have promised before."""
    seq: int = 1
    """The number of the first proposal of each node."""
    restart: int = 1
    version: int = 1
    """The version of the membership."""
    leadership: int = 1
    token: int = 1
    """The number of the first read of each node."""

    def base(self) -> bytes:
        """The body of the BASE record."""
        table = membership(
            [row(node) for node in (1, 2, 3)], self.version, leadership=self.leadership, leader_as_of=self.instance,
            in_force=self.instance - 1, as_of=self.instance,
        )  # fmt: skip
        return record(RECORD_BASE, promised=(self.round, 0, 0, 0), chain=77, was_member=1)[:40] + table


class Cores:
    """Three cores. Each record is durable at once. A frame arrives unless its receiver is down, or ``lost`` says so."""

    def __init__(self, first: First) -> None:
        self.first = first
        self.now = T
        self.lost: Callable[[], bool] = lambda: False
        self.disks: dict[int, list[tuple[int, int, bytes]]] = {}
        self.values: dict[int, tuple[int, int, bytes]] = {}
        """The chosen values as (kind, count, bytes), by instance."""
        self.cores: dict[int, Core] = {}
        self.told: dict[int, list[tuple[object, ...]]] = {node: [] for node in (1, 2, 3)}
        """What each core has reported, without frames and records."""
        self.frames: deque[tuple[int, bytes]] = deque()
        for node in self.told:
            self.disks[node] = [(RECORD_BASE, first.instance, first.base())]
            self.start(node, first.restart)

    def start(self, node: int, restart: int) -> None:
        core = Core(node, members(3), restart_count=restart, seq=self.first.seq, seed=node)
        at = max(i for i, (kind, _, _) in enumerate(self.disks[node]) if kind == RECORD_BASE)
        assert core.restore_base(*self.disks[node][at][1:])
        for each in self.disks[node]:
            assert core.restore(*each)
        self.cores[node] = core
        self.take(node, core.start(self.now))

    def take(self, node: int, effects: Effects) -> None:
        """Carries out the effects of a step."""
        core = self.cores[node]
        logged = 0
        for effect in effects:
            body: Any = effect[-1]
            if effect[0] == "log":
                logged, _, instance = effect[1:4]  # type: ignore[assignment]
                self.disks[node].append((effect[2], instance, body))  # type: ignore[arg-type]
            elif effect[0] == "send":
                self.frames += [(peer, body) for peer in peers(effect[1])]  # type: ignore[arg-type]
            elif effect[0] == "read":
                self.answer(core, node, *effect[1:4])  # type: ignore[arg-type]
            else:
                self.told[node].append(effect)
                if effect[0] == "chosen":
                    _, at, kind, count, _ = effect
                    known = self.values.setdefault(at, (kind, count, body))  # type: ignore[arg-type]
                    assert known == (kind, count, body), "two nodes know different values"
        if logged:
            self.take(node, core.durable(self.now, logged))
        for source in [self.cores.get(effect[2]) for effect in effects if effect[0] == "behind"]:  # type: ignore[call-overload]
            if source is not None:
                # The other node has deleted the values, so this node installs a checkpoint.
                state = source.state()
                leadership = (*state["leadership"], state["chosen"])
                self.take(node, core.install(self.now, state["chosen"], state["chain"], leadership=leadership))

    def answer(self, core: Core, node: int, to: int, first: int, end: int) -> None:
        """Sends chosen values, as the host of a core does."""
        found = [self.values[instance] for instance in range(first, end)]
        data = b"".join(VALUE.pack(len(value), count, kind, 0) + value for kind, count, value in found)
        state = core.state()
        raw = frame(
            LEARNED, node, chosen=state["chosen"], chain=state["chain"], first=first, count=end - first, data=data
        )
        self.frames += [(peer, raw) for peer in peers(to)]

    def settle(self) -> None:
        """Delivers frames until no core has anything more to send."""
        while True:
            for node, core in self.cores.items():
                self.take(node, core.pump(self.now))
            if not self.frames:
                return
            while self.frames:
                node, raw = self.frames.popleft()
                if node in self.cores and not self.lost():
                    self.take(node, self.cores[node].receive(self.now, raw))

    def run(self, milliseconds: int) -> None:
        end = self.now + milliseconds * MS
        while (due := min(core.deadline() for core in self.cores.values())) <= end:
            self.now = max(self.now, due)
            for node, core in self.cores.items():
                if core.deadline() <= self.now:
                    self.take(node, core.tick(self.now))
            self.settle()
        self.now = end

    def leader(self) -> int:
        """The established leader."""
        (node,) = [
            node for node, core in self.cores.items() if core.state()["settled"] and core.state()["role"] == "leader"
        ]
        return node

    def proposed(self) -> list[tuple[int, int, int]]:
        """The chosen proposals in order: node, start and number, each counted from the first one."""
        found = [each for _, (kind, _, data) in sorted(self.values.items()) if kind == 1 for each in chunks(data)]
        return [(node, restart - self.first.restart, seq - self.first.seq) for node, restart, seq in found]
