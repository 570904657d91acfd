"""Clusters of ``paxos run`` processes for databases."""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from ports import free_port
from process_cluster import DEADLINE, TOP, wait_until


def environment(*folders: Path, **more: str) -> dict[str, str]:
    """The environment of a process that imports the sources beside these tests, and modules in ``folders``."""
    search = os.pathsep.join(filter(None, [str(TOP), *map(str, folders), os.environ.get("PYTHONPATH", "")]))
    return {**os.environ, "PYTHONPATH": search, **more}


class SqlNodes:
    """The nodes 1 to ``size``, with their files in ``folder``. ``with`` starts them, and kills them at the end."""

    def __init__(
        self, folder: Path, *arguments: str, size: int = 3, each: Mapping[int, Sequence[str]] | None = None
    ) -> None:
        self.folder, self.arguments, self.each = folder, arguments, each or {}
        self.cluster = {node: f"127.0.0.1:{free_port()}" for node in range(1, size + 1)}
        self.running: dict[int, subprocess.Popen[bytes]] = {}

    def address(self, node: int) -> str:
        return f"unix:{self.folder}/shop-{node}.sock"

    def output(self, node: int) -> str:
        return (self.folder / f"{node}.log").read_text()

    def start(self, *nodes: int) -> None:
        """Starts nodes at the same time, and waits until they say that they are ready."""
        cluster = ",".join(f"{node}={address}" for node, address in self.cluster.items())
        for node in nodes:
            command = [
                sys.executable, "-m", "paxos", "run", "--node-id", str(node), "--cluster", cluster,
                "--path", str(self.folder / str(node)), f"--set=serve={self.address(node)}", "--set=databases=",
                *self.arguments, *self.each.get(node, ()),
            ]  # fmt: skip
            with (self.folder / f"{node}.log").open("wb") as log:
                self.running[node] = subprocess.Popen(command, stdout=log, stderr=log, env=environment())
        for node in nodes:
            wait_until(lambda node=node: self._ready(node), f"node {node} is ready")

    def _ready(self, node: int) -> bool:
        assert self.running[node].poll() is None, self.output(node)
        return "is ready at" in self.output(node)

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.running[node].kill()
            self.running.pop(node).wait(DEADLINE)

    def __enter__(self) -> Self:
        try:
            self.start(*self.cluster)
        except BaseException:
            self.kill(*self.running)
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.kill(*self.running)
