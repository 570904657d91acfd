"""A service on three machines, as its operator sees it. Each machine has a disk, a node and a web server.

The nodes run a booking class for tenants, and the database of the Django site in examples/shop. They use TLS and an
archive, and a proxy puts distance between them. This needs what ``mounts`` needs.
"""

import contextlib
import http.client
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mounts
from benchmarks.harness.proxy import Proxy
from ports import free_ports
from process_cluster import DEADLINE, TOP, wait_until

SETTINGS = """
node_id = {machine.id}
bind = "127.0.0.1:{machine.node_port}"
auto_init = false
path = "disk/data"
require_mount = "disk"
serve = "{machine.serve}"
metrics = "127.0.0.1:{machine.metrics_port}"
tls = "tls"
archive = "{machine.folder.parent}/archive"
kinds = {{ tenant = "booking:Bookings" }}
databases = ["shop"]
{machine.more_settings}
"""


def request(port: int, method: str, path: str) -> bytes | None:
    """The body of the answer, or None if the server is down or says that it cannot serve now."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE)) as connection:
        try:
            connection.request(method, path)
            answer = connection.getresponse()
            body = answer.read()
        except ConnectionError, http.client.IncompleteRead:
            return None
    assert answer.status in (200, 503), f"{method} {path}: {answer.status} {body!r}"
    return body if answer.status == 200 and body else None


class Computer:
    """A folder in which commands run. The first word of a command is a module of Python."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.prefix: list[str] = []
        self.environment = {**os.environ, "PYTHONPATH": str(TOP), "DJANGO_SETTINGS_MODULE": "shop.settings"}

    def words(self, command: str) -> list[str]:
        return [*self.prefix, sys.executable, "-m", *shlex.split(command)]

    def run(self, command: str, statuses: tuple[int, ...] = (0,)) -> str:
        """Returns the output. It also prints it, so the report of a failed test has the operator's whole terminal."""
        done = subprocess.run(
            self.words(command), cwd=self.folder, env=self.environment, capture_output=True, text=True,
            timeout=2 * DEADLINE, check=False,
        )  # fmt: skip
        print(f"{self.folder.name}$ {command}\n{done.stdout}{done.stderr}")
        assert done.returncode in statuses, f"{command}: status {done.returncode}\n{done.stderr}"
        return done.stdout


class Machine(Computer):
    """Only the processes of the machine see its disk. Their logs lie beside the folder, and outlive the machine."""

    def __init__(self, base: Path, node_id: int) -> None:
        super().__init__(base / f"machine{node_id}")
        self.id = node_id
        self.node_port, self.metrics_port, self.web_port = free_ports(3)
        self.serve = f"unix:{self.folder}/shop-{node_id}.sock"  # where the settings of the site look for it
        self.environment |= {"ME": str(node_id), "HOME": str(self.folder)}
        self.more_settings = ""
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def set_up(self) -> None:
        """Mounts an empty disk, and writes the settings."""
        (self.folder / "disk").mkdir(parents=True)
        self._spawn("disk", [*mounts.prefix("320m", self.folder / "disk"), "sleep", "infinity"])
        holder = self.processes["disk"].pid
        self.disk = mounts.inside(holder, self.folder / "disk")
        wait_until(lambda: self.disk.stat().st_dev != self.folder.stat().st_dev, "the disk is mounted")
        self.prefix = ["nsenter", f"--target={holder}", "--mount", "--wd"]
        (self.folder / "node.toml").write_text(SETTINGS.format(machine=self))

    def log(self, name: str = "node") -> Path:
        return self.folder.with_suffix(f".{name}.log")

    def _spawn(self, name: str, words: list[str]) -> None:
        with self.log(name).open("ab") as log:
            self.processes[name] = subprocess.Popen(
                words, cwd=self.folder, env=self.environment, stdout=log, stderr=log, process_group=0
            )

    def start_node(self) -> None:
        self._spawn("node", self.words("paxos run node.toml"))

    def start_web(self) -> None:
        site = "django.core.wsgi:get_wsgi_application()"
        self._spawn("web", self.words(f"gunicorn --preload --bind 127.0.0.1:{self.web_port} {site}"))

    def stop(self, name: str) -> None:
        self.processes[name].terminate()
        assert self.processes[name].wait(DEADLINE) == 0, self.log(name).read_text()
        del self.processes[name]

    def wait_ready(self) -> None:
        def ready() -> bytes | None:
            assert self.processes["node"].poll() is None, self.log().read_text()
            return request(self.metrics_port, "GET", "/readyz")

        wait_until(ready, f"node {self.id} is ready, see {self.log()}")

    def status(self) -> dict[str, Any]:
        return json.loads(self.run("paxos status -c node.toml --json", statuses=(0, 3, 4)))

    def alarms(self, kind: str) -> list[dict[str, Any]]:
        """The active alarms of this kind in the whole cluster."""
        return [each for each in self.status()["alarms"] if each["kind"] == kind and each["active"]]


def destroy(*machines: Machine) -> None:
    """Kills all processes of these machines at once. Their disks and all their files are gone afterwards."""
    processes = [each.processes.pop(name) for each in machines for name in list(each.processes)]
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    for process in processes:
        process.wait(DEADLINE)
    for machine in machines:
        shutil.rmtree(machine.folder, ignore_errors=True)


@contextlib.contextmanager
def three_machines(base: Path, round_trip: float, more_settings: str) -> Iterator[list[Machine]]:
    machines = [Machine(base, node_id) for node_id in (1, 2, 3)]

    def pids() -> dict[int, int]:
        return {each.id: node.pid for each in machines if (node := each.processes.get("node"))}

    with Proxy([each.id for each in machines], pids) as proxy:
        proxy.shape(round_trip)
        cluster = ", ".join(f'{each.id} = "{proxy.front(each.id, each.node_port)}"' for each in machines)
        for machine in machines:
            machine.more_settings = f"cluster = {{ {cluster} }}\n{more_settings}"
        try:
            yield machines
        finally:
            destroy(*machines)
