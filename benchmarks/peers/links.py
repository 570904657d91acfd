"""``make peers ARGS=--links``: the library and etcd in the same situations, behind the same proxy."""

import json
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from harness import situations
from harness.nodes import STEP_SECONDS, Process
from harness.paced import Call
from harness.report import links_table
from harness.sites import FIRST, LibrarySites, Sites

from .programs import Missing
from .rounds import console
from .systems import PEERS

SITUATIONS = (
    situations.distance,
    situations.full_link,
    situations.one_value,
    situations.burst,
    situations.failover,
    situations.idle,
)


class EtcdSites(Sites):
    """Nodes of ``go/etcd``, with its default timers and without TLS."""

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        self._command = command
        self._nodes: dict[int, Process] = {}
        super().__init__(directory)

    def spawn(self) -> None:
        for number in FIRST:
            data = str(self.directory / str(number))
            told = {"node_id": number, "cluster": self.cluster, "bind": self.binds[number], "data": data}
            node = self._nodes[number] = Process(number, [*self._command, json.dumps(told)])
            self.callback(node.kill)
            node.spawn()
        for node in self._nodes.values():
            node.result()

    def _tell(self, node: int, **message: object) -> None:
        self._nodes[node].send(json.dumps(message).encode() + b"\n")

    def _status(self, name: str) -> set[int]:
        for node in self._nodes:
            self._tell(node, do="status")
        return {node.result()["status"][name] for node in self._nodes.values()}

    def pids(self) -> dict[int, int]:
        return {number: pid for number, node in self._nodes.copy().items() if (pid := node.pid)}

    def leader(self) -> int:
        end = time.monotonic() + STEP_SECONDS
        while len(named := self._status("leader_id")) > 1 or not named <= self._nodes.keys():
            assert time.monotonic() < end, f"no leader within {STEP_SECONDS:.0f} s"
            time.sleep(0.01)
        return named.pop()

    def term(self) -> int:
        return max(self._status("term"))

    def kill(self, node: int) -> None:
        self._nodes.pop(node).kill()

    def begin(self, node: int, *loads: Mapping[str, float]) -> None:
        self._tell(node, do="paced", loads=loads)

    def result(self, node: int) -> list[list[Call]]:
        return [[Call(*call) for call in calls] for calls in self._nodes[node].result()["calls"]]


def compare(data: Path) -> tuple[str, list[str]]:
    """Returns the table, and the problems."""
    systems = {"plain": partial(LibrarySites, tls=False), "TLS": partial(LibrarySites, tls=True)}
    results, problems = [], []
    try:
        with console.status("Preparing etcd. The first build takes some minutes."):
            command, version = PEERS["etcd"].program()
        systems[f"etcd {version}"] = partial(EtcdSites, command)
    except Missing as error:
        problems.append(f"etcd is left out: {error}")
    for situation in SITUATIONS:
        for column, system in systems.items():
            console.print(f"{situation.__name__}: {column}")
            try:
                with (
                    tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=data) as folder,
                    system(Path(folder)) as sites,
                ):
                    found = situation(sites, 1)
                results.append({"situation": found.title, "column": column, "rows": found.rows})
            except (AssertionError, OSError) as error:
                problems.append(f"{column} failed at {situation.__name__}: {error}")
    return "\n".join(links_table(results)), problems
