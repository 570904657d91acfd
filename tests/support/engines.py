"""Several engines in one process, driven by one thread, for the tests of the engine."""

import select
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

from paxos.group.members.member_table import HEAD, ROW, VOTER
from paxos.native.engine.engine_events import Chosen, ChunkFailed, EngineEvent, LogMessage
from paxos.native.network._engine import Engine
from ports import free_ports

T = TypeVar("T")

# Seconds until a test stops waiting. No result depends on it.
PATIENCE_SECONDS = 30.0
HOUR_NS = 3600 * 10**9
SMALL: dict[str, Any] = {"segment_size": 1 << 18, "max_value": 1 << 17, "batch_bytes": 1 << 17}


class Engines:
    """Engines by node id, and all events that each of them has delivered since it was opened."""

    def __init__(self, directory: Path, count: int = 3, **options: Any) -> None:
        self.directory = directory
        self.options = SMALL | options
        self.addresses = {i + 1: ("127.0.0.1", port) for i, port in enumerate(free_ports(count))}
        self.running: dict[int, Engine] = {}
        self.events: dict[int, list[EngineEvent]] = {}
        self.incarnations: dict[int, int] = {}  # of the first start of each node

    def open(self, node: int, **options: Any) -> Engine:
        engine = Engine(str(self.directory / str(node)), node, self.addresses, **(self.options | options))
        self.running[node] = engine
        self.incarnations.setdefault(node, int(engine.group(0).status().incarnation, 16))
        self.events[node] = []
        return engine

    def start(self, *nodes: int, applied: int = -1, **options: Any) -> None:
        for node in nodes or tuple(self.addresses):
            self.open(node, **options).start(applied)

    def stop(self, *nodes: int) -> None:
        for node in nodes or tuple(self.running):
            self.running.pop(node).stop()

    def __enter__(self) -> Engines:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def pump(self, timeout: float = 0.02, silent: Iterable[int] = ()) -> None:
        """Waits until an engine has events, and takes them. ``silent`` engines are left alone."""
        nodes = {e.fileno(): n for n, e in self.running.items() if n not in set(silent)}
        readable, _, _ = select.select(list(nodes), [], [], timeout)
        for fd in readable:
            node = nodes[fd]
            self.events[node] += self.running[node].drain(10000)

    def until(self, what: Callable[[], T], silent: Iterable[int] = ()) -> T:
        """Takes events until ``what`` returns a true value, and returns that value."""
        end = time.monotonic() + PATIENCE_SECONDS
        while not (result := what()):
            if time.monotonic() > end:
                raise AssertionError(
                    f"not within {PATIENCE_SECONDS} s; {[e.group(0).status() for e in self.running.values()]}"
                )
            self.pump(silent=silent)
        return result

    # -- groups
    def members(self, *nodes: int) -> bytes:
        """The first membership of a group whose voters are these nodes. Without arguments: all nodes."""
        rows = b""
        for node in nodes or tuple(self.addresses):
            incarnation = self.incarnations[node]
            rows += ROW.pack(node, VOTER, incarnation >> 64, incarnation & (1 << 64) - 1, 0, 0, 0)
        count = len(rows) // ROW.size
        return HEAD.pack(1, count, 0, 0, 0, 0, 0, 0, 0, (1 << count) - 1) + rows

    def make_groups(self, *groups: int, nodes: Iterable[int] = (), applied: int = -1) -> None:
        """Makes groups with all nodes as voters, on the named nodes or on all running ones."""
        for node in nodes or tuple(self.running):
            for group in groups:
                self.running[node].make_group(group, self.members())
                self.running[node].group(group).start(applied)

    # -- conditions to wait for
    def leader(self, among: Iterable[int] | None = None, group: int = 0) -> int:
        """The established leader on which all running nodes, or the named ones, agree, or 0.

        The engines run on their own threads, so a second call may give another answer. Use this method only in the
        conditions of ``until``.
        """
        seen = {self.running[n].group(group).status().leader_id for n in (among or self.running)}
        node = seen.pop()
        if seen or node not in self.running or not self.running[node].group(group).status().established:
            return 0
        return node

    def wait_leader(
        self, among: Iterable[int] | None = None, silent: Iterable[int] = (), *, group: int = 0, but: int = 0
    ) -> int:
        """Waits for a leader that is not the node ``but``, and returns the leader that ended the wait."""
        return self.until(lambda: leader if (leader := self.leader(among, group)) != but else 0, silent)

    def lead(self, node: int, *groups: int) -> None:
        """Makes a node the leader of these groups."""
        for group in groups:
            if (leader := self.wait_leader(group=group)) != node:
                self.running[leader].group(group).transfer(node)
            self.until(lambda group=group: self.leader(group=group) == node)  # type: ignore[misc]

    def chosen(self, node: int, group: int = 0) -> list[tuple[int, list[tuple[int, list[bytes]]]]]:
        return [(e.instance, e.runs) for e in self.events[node] if isinstance(e, Chosen) and e.group == group]

    def values(self, node: int, group: int = 0) -> list[bytes]:
        return [value for _, runs in self.chosen(node, group) for _, values in runs for value in values]

    def settled(self, node: int, group: int = 0) -> dict[int, list[bytes] | int]:
        """For each submission the values as they were delivered, or the code of the refusal."""
        result: dict[int, list[bytes] | int] = {}
        for event in self.events[node]:
            if isinstance(event, ChunkFailed) and event.group == group:
                assert event.number not in result
                result[event.number] = event.code
            elif isinstance(event, Chosen) and event.group == group:
                for seq, run, start, count in event.settled:
                    assert seq not in result
                    result[seq] = event.runs[run][1][start : start + count]
        return result

    def logs(self, node: int) -> str:
        return "\n".join(e.text for e in self.events[node] if isinstance(e, LogMessage))

    def propose(self, node: int, *values: bytes, machine: int = 0, silent: Iterable[int] = (), group: int = 0) -> None:
        """Submits the values, and waits until this node has delivered them."""
        engine = self.running[node].group(group)
        seq = engine.submit(machine, values, engine.now() + HOUR_NS)
        self.until(lambda: seq in self.settled(node, group), silent)
        assert self.settled(node, group)[seq] == list(values)

    def wait_level(self, *nodes: int, group: int = 0) -> None:
        """Waits until these nodes, or all running ones, have the same chain checksum at the same watermark and have
        delivered everything."""
        which = nodes or tuple(self.running)

        def level() -> bool:
            states = [self.running[n].group(group).status() for n in which]
            return len({(s.chosen, s.chain, s.delivered) for s in states}) == 1 and all(
                s.chosen == s.delivered and self.last(n, group) == s.chosen - 1
                for n, s in zip(which, states, strict=True)
            )

        self.until(level)

    def last(self, node: int, group: int = 0) -> int:
        return next((e.instance for e in reversed(self.events[node]) if isinstance(e, Chosen) and e.group == group), -1)


MakeEngines = Callable[..., Engines]
