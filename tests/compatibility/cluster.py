"""Three processes of ledger.py, each on the release that a test chooses. A release is the top of a built checkout."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import paxos
import paxos.sql
from compatibility import ledger
from compatibility.ledger import DEADLINE, FILES, NOTES, Ledger, Note, acknowledged, serve_address
from compatibility.versions import numbers_of
from paxos.offline import restore, verify
from ports import free_port, free_ports
from process_cluster import wait_until

NODES = 1, 2, 3
#: A node computes its ``comparison_lag`` about once a second.
LAG_SECONDS = 2.0
#: These alarms say that a node has misread or repaired something.
HARM = {
    "apply-failed", "bug", "checkpoint-failed", "data-corrupt", "diverged", "log-lost", "values-differ",
    "wrong-code",
}  # fmt: skip


def writers(*nodes: int) -> list[str]:
    return [f"{name}-{node}" for node in nodes for name in ("keyed", "client", "journal")] + ["sql-1"] * (1 in nodes)


def writers_of_workers(*nodes: int) -> list[str]:
    return [f"{name}-{node}" for node in nodes for name in ("typed", "bytes")] + ["sql-2"] * (2 in nodes)


def holds_object(recorded: Path) -> bool:
    """Whether the release of a format has stored the object that ledger.py tries to put under ``Any``."""
    return numbers_of(recorded) < (12,)


def check_ledger(group: Any, *, has_object: bool) -> dict[str, int]:
    """Checks that the first group is whole in itself. Returns the count of each writer."""
    counts, entries, total = group.read(Ledger.books(), timeout=DEADLINE)
    assert entries == {(writer, n): Decimal(n) / 4 for writer, count in counts.items() for n in range(1, count + 1)}
    assert total == len(entries) > 0
    files, notes = group.read(Ledger.fixed(), timeout=DEADLINE)
    assert notes == NOTES | ({"object": Note("kept")} if has_object else {})
    assert repr(files) == repr(FILES)  # equal values may differ in their classes and digits
    assert {type(file.thumbnail) for file in files.values()} == {ledger.Blob}
    return dict(counts)


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        #: By their node. 0: a remote worker, which has all addresses.
        self.workers: dict[int, subprocess.Popen[bytes]] = {}
        addresses = {node: f"127.0.0.1:{port}" for node, port in zip(NODES, free_ports(3), strict=True)}
        (folder / "cluster.json").write_text(json.dumps(addresses))

    def start(self, release: Path, *nodes: int) -> None:
        for node in nodes:
            words = [sys.executable, "-P", ledger.__file__, str(self.folder), str(node)]
            self.processes[node] = subprocess.Popen(words, env=os.environ | {"PYTHONPATH": str(release)})

    def serve_at_ports(self) -> None:
        addresses = {node: f"127.0.0.1:{port}" for node, port in zip(NODES, free_ports(3), strict=True)}
        (self.folder / "serve.json").write_text(json.dumps(addresses))

    def start_worker(self, release: Path, node: int) -> None:
        words = [sys.executable, "-P", ledger.__file__, str(self.folder), str(node), "worker"]
        self.workers[node] = subprocess.Popen(words, env=os.environ | {"PYTHONPATH": str(release)})

    def stop_worker(self, node: int) -> None:
        self.workers[node].terminate()
        assert self.workers.pop(node).wait(DEADLINE) == 0

    def command(self, release: Path, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs the command line of a release."""
        command, environment = [sys.executable, "-P", "-m", "paxos", *words], os.environ | {"PYTHONPATH": str(release)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes.pop(node).wait()

    def stop(self, *nodes: int) -> None:
        for node in nodes:
            self.processes[node].terminate()
        assert [self.processes.pop(node).wait(DEADLINE) for node in nodes] == [0] * len(nodes)

    def wait(self, check: Any, what: str) -> Any:
        def checked() -> Any:
            for running in self.processes, self.workers:
                assert {node: each.poll() for node, each in running.items()} == dict.fromkeys(running)
            return check()

        return wait_until(checked, what, 3 * DEADLINE)

    def _writers(self) -> list[str]:
        return writers(*self.processes) + writers_of_workers(*self.workers)

    def let_write(self, more: int) -> None:
        """Waits until each writer of the running nodes has this many further acknowledgements."""
        for writer, before in {each: acknowledged(self.folder, each) for each in self._writers()}.items():
            self.wait(lambda: acknowledged(self.folder, writer) >= before + more, f"{writer} writes")  # noqa: B023

    def lead_at(self, node: int) -> None:
        """Makes a node the leader, and lets the writers meet it."""
        (asked := self.folder / f"lead-{node}").touch()
        self.wait(lambda: not asked.exists(), f"node {node} leads")
        self.let_write(20)

    def crash(self, release: Path) -> None:
        """Runs a new cluster, and kills it under load. Node 3 dies first, so it lacks more than the others' logs have."""
        self.start(release, *NODES)
        self.let_write(10)
        self.kill(3)
        self.let_write(70)
        self.kill(1, 2)

    def client(self, node: int) -> paxos.SyncClient:
        def connect() -> paxos.SyncClient | None:
            with suppress(paxos.NotAvailable):
                return paxos.connect_sync(serve_address(self.folder, node))
            return None

        return self.wait(connect, f"node {node} listens")

    def check_alarms(self) -> None:
        for node in self.processes:
            assert not HARM.intersection((self.folder / f"alarms-{node}").read_text().split()), node

    def finish(self, *, has_object: bool) -> None:
        """Checks that each node and the archive have exactly the acknowledged writes. Stops the nodes."""
        self._wait_until_compared()
        (self.folder / "pause").touch()
        self.wait(lambda: all((self.folder / f"paused-{each}").exists() for each in self._writers()), "the load ends")
        self._expected = {writer: acknowledged(self.folder, writer) for writer in self._writers()}
        for node in list(self.workers):
            self.stop_worker(node)
        for node in NODES:
            with self.client(node) as client:
                self._check_data(client, serve_address(self.folder, node), has_object)
                self.wait(lambda: client.status().archive_lag == 0, "the archive has all writes")
        self.check_alarms()
        self.stop(*NODES)
        assert [verify(self.folder / str(node)).good for node in NODES] == [True] * 3
        restore(self.folder / "archive", to=self.folder / "restored", nodes=[7], copy=False)
        options = ledger.OPTIONS | {"cluster": {7: f"127.0.0.1:{free_port()}"}, "serve": serve_address(self.folder, 7)}
        with paxos.SyncNode.open(self.folder / "restored/7", node_id=7, **options) as restored:
            restored.wait_ready(DEADLINE)
            self._check_data(restored, options["serve"], has_object)

    def _wait_until_compared(self) -> None:
        """Waits until the nodes have compared the results and the states that they have now."""
        begun = time.monotonic() + LAG_SECONDS
        for node in NODES:
            with self.client(node) as client:
                self.wait(lambda: time.monotonic() - begun > client.status().comparison_lag, "the nodes compare")

    def _check_data(self, node: Any, serve: str, has_object: bool) -> None:
        counts = check_ledger(node, has_object=has_object)
        counts |= json.loads(node.group("journal").read(b"", timeout=DEADLINE))
        try:
            with closing(paxos.sql.connect(serve, "sql", timeout=DEADLINE)) as db:
                (counts["sql-1"],) = db.execute("select count(*) from entries").fetchone()
                if "sql-2" in self._expected:
                    (counts["sql-2"],) = db.execute("select count(*) from others").fetchone()
        finally:
            paxos.sql.disconnect()
        assert counts == self._expected


@contextmanager
def new_cluster() -> Iterator[Cluster]:
    with TemporaryDirectory() as folder:  # the path of a socket must be short
        cluster = Cluster(Path(folder))
        try:
            yield cluster
        finally:
            cluster.kill(*cluster.processes)
            for worker in cluster.workers.values():
                worker.kill()
                worker.wait()
