"""An older release and this one in one cluster of real processes, under writes: ``make mixed-releases OLD=REVISION``.

The nodes go forth, back and forth again, and make checkpoints in between. No write may fail, and all nodes must end with the
same data. ``paxos upgrade`` must be refused until the last node has this release (rule 38).
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from ports import free_port

NEW = Path(__file__).resolve().parent.parent.parent
NODES = (1, 2, 3)
LARGE = 3 << 19  # format 2 sends a value of this size in parts


class Mixed:
    """Three processes of ``paxos serve``."""

    def __init__(self, data: str) -> None:
        self.data = data
        self.cluster = ",".join(f"{node}=127.0.0.1:{free_port()}" for node in NODES)
        self.ports = {node: free_port() for node in NODES}
        self.clients = {node: redis.Redis(port=port, retry=Retry(NoBackoff(), 0)) for node, port in self.ports.items()}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.written = 0

    def start(self, node: int, release: Path) -> None:
        options = f"--id {node} --cluster {self.cluster} --data {self.data}/{node} --resp 127.0.0.1:{self.ports[node]}"
        command = [sys.executable, "-m", "paxos", "serve", *options.split()]
        self.processes[node] = subprocess.Popen(command, cwd=release, env={**os.environ, "PYTHONPATH": str(release)})

    def wait(self, node: int) -> None:
        until = time.monotonic() + 60
        while True:
            try:
                self.clients[node].get("count")
                return
            except redis.RedisError:
                if time.monotonic() > until:
                    raise
                time.sleep(0.05)

    def deploy(self, node: int, release: Path) -> None:
        """Restarts a node while a client writes at another one."""
        done = threading.Event()

        def write() -> None:
            while not done.is_set():
                self.written += 1
                assert self.clients[node % 3 + 1].incr("count") == self.written

        with ThreadPoolExecutor() as pool:
            writing = pool.submit(write)
            try:
                self.clients[node].execute_command("PAXOS.CHECKPOINT")
                self.processes[node].terminate()
                assert self.processes[node].wait(60) == 0
                self.start(node, release)
                self.wait(node)
            finally:
                done.set()
            writing.result()
        size = self.clients[node].append("large", bytes(LARGE))
        for client in self.clients.values():
            assert (client.get("count"), client.strlen("large")) == (b"%d" % self.written, size)
            assert not client.info("paxos")["paxos_alarms"]

    def upgrade(self) -> bool:
        command = [sys.executable, "-m", "paxos", "upgrade", "--at", f"127.0.0.1:{self.ports[1]}"]
        return subprocess.run(command, check=False).returncode == 0


def main(old: Path) -> None:
    with tempfile.TemporaryDirectory() as data:
        mixed = Mixed(data)
        try:
            for node in NODES:
                mixed.start(node, old)
            for node in NODES:
                mixed.wait(node)
            for release in (NEW, old):
                for node in NODES:
                    mixed.deploy(node, release)
            for node in NODES:
                mixed.deploy(node, NEW)
                assert mixed.upgrade() == (node == 3)
            mixed.deploy(1, NEW)
            print(f"{mixed.written} writes during 10 restarts; none has failed, and all nodes have the same data")
        finally:
            for process in mixed.processes.values():
                process.kill()
                process.wait()


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
