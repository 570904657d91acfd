"""Real processes of this release and of the next one share a cluster."""

import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import next_release
import paxos
from paxos.offline import verify
from paxos.recipes import Counter
from ports import free_ports
from process_cluster import DEADLINE, wait_until
from sources import TOP

NODES = 1, 2, 3
#: A user's class. Its own ``reset`` must not collide with that of the next release.
APP = """
import paxos
from paxos.recipes import Counter

class Visits(Counter):
    @paxos.command
    def reset(self) -> str:
        return "mine"
"""
SETTINGS = """
cluster = {{ 1 = "127.0.0.1:{0}", 2 = "127.0.0.1:{1}", 3 = "127.0.0.1:{2}" }}
path = "{{node_id}}"
state_machine = "paxos.recipes:Counter"
kinds = {{ visits = "app:Visits" }}
"""


class Nodes:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.addresses = [f"unix:{folder}/{node}.sock" for node in NODES]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.releases: dict[int, Path] = {}

    def start(self, node: int, release: Path) -> None:
        self.releases[node] = release
        self.processes[node] = subprocess.Popen(
            [sys.executable, "-m", "paxos", "run", "node.toml", "--node-id", str(node)],
            cwd=self.folder, env={**os.environ, "PYTHONPATH": str(release)},
        )  # fmt: skip

    @contextlib.contextmanager
    def client(self, node: int) -> Iterator[paxos.SyncClient]:
        def connect() -> paxos.SyncClient | None:
            assert self.processes[node].poll() is None, f"node {node} has ended"
            with contextlib.suppress(paxos.NotAvailable):
                return paxos.connect_sync(self.addresses[node - 1])

        with wait_until(connect, f"node {node} listens") as client:
            yield client

    def install(self, node: int, release: Path) -> None:
        """A killed node replays the log that the other release has written. A stopped one reads its checkpoint."""
        (self.processes[node].kill if node == 2 else self.processes[node].terminate)()
        self.processes[node].wait(DEADLINE)
        self.start(node, release)


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        Path(folder, "app.py").write_text(APP)
        Path(folder, "node.toml").write_text(SETTINGS.format(*free_ports(3)))
        nodes = Nodes(Path(folder))
        try:
            for node in NODES:
                nodes.start(node, TOP)
            yield nodes
        finally:
            for process in nodes.processes.values():
                process.kill()
                process.wait()


def groups(client: paxos.SyncClient) -> list[Any]:
    return [client, client.group("visits")]


def reset(counter: Any, key: str) -> int | None:
    with contextlib.suppress(paxos.VersionRefused, paxos.OutcomeUnknown):
        return int(counter.reset(key=key))
    return None


class Load:
    """A caller of this release. It adds 1 again and again."""

    def __init__(self, group: paxos.SyncGroup, stop: threading.Event) -> None:
        self._group, self._stop = group, stop
        self.acknowledged = 0

    def _add(self, name: str, amount: int, key: str) -> int:
        while True:
            with contextlib.suppress(paxos.NotAvailable, paxos.OutcomeUnknown):
                return Counter.on(self._group, name).add(amount, key=key)
            assert not self._stop.is_set(), "the cluster does not answer"

    def run(self) -> None:
        for number in itertools.takewhile(lambda _: not self._stop.is_set(), itertools.count(1)):
            assert self._add("load", 1, f"load {number}") == number
            self.acknowledged = number


@pytest.mark.long
@pytest.mark.processes
def test_the_next_release_rolls_in_and_out_under_load(nodes: Nodes, tmp_path: Path) -> None:
    newer, new_counter, stop = next_release.build(tmp_path), next_release.next_counter(), threading.Event()
    with nodes.client(1) as client:
        client.create_group("visits", kind="visits", timeout=DEADLINE)
        for group in groups(client):
            Counter.on(group, "kept", timeout=DEADLINE).add(5)

    def totals(name: str) -> list[set[int]]:
        found: list[set[int]] = [set(), set()]
        for node in NODES:
            with nodes.client(node) as client:
                for each, group in zip(found, groups(client), strict=True):
                    each.add(Counter.on(group, name, timeout=DEADLINE).total())
        return found

    resets = 0

    def try_the_new_command(client: paxos.SyncClient) -> None:
        """It works while any node has the new release. A refusal changes nothing, and leaves the key unused."""
        nonlocal resets
        counters = [new_counter.on(group, "kept", timeout=DEADLINE) for group in groups(client)]
        for counter in counters:
            if newer in nodes.releases.values():
                assert wait_until(partial(reset, counter, f"reset {resets}"), "the new release leads") == 5
                counter.add(5)
            else:
                with pytest.raises(paxos.VersionRefused, match="no command"):
                    counter.reset(key=f"reset {resets}")
        resets += newer in nodes.releases.values()

    with paxos.connect_sync(nodes.addresses) as caller, ThreadPoolExecutor() as threads:
        loads = [Load(group, stop) for group in groups(caller)]
        running = [threads.submit(load.run) for load in loads]

        def let_calls_pass() -> None:
            for load, future in zip(loads, running, strict=True):
                goal = load.acknowledged + 10
                wait_until(lambda: load.acknowledged >= goal or (future.done() and future.result()), "calls pass")  # noqa: B023

        try:
            for release, node in itertools.product([newer, TOP, newer], NODES):
                nodes.install(node, release)
                with nodes.client(node) as client:
                    try_the_new_command(client)
                assert totals("kept") == [{5}, {5}]
                let_calls_pass()
        finally:
            stop.set()
        for future in running:
            future.result()
    assert totals("load") == [{load.acknowledged} for load in loads]
    for process in nodes.processes.values():
        process.terminate()
    assert [process.wait(DEADLINE) for process in nodes.processes.values()] == [0, 0, 0]
    assert all(verify(nodes.folder / str(node)).good for node in NODES)
    for more in [], ["--group", "visits"]:  # the new table has outlasted the old release
        words = [
            sys.executable,
            "-m",
            "paxos",
            "inspect",
            "state",
            "_paxos_resets",
            "kept",
            "-c",
            "node.toml",
            "--path",
            "1",
        ]
        shown = subprocess.check_output(words + more, cwd=nodes.folder, env={**os.environ, "PYTHONPATH": str(newer)})
        assert int(shown) == resets
