"""The machines of a cluster. Each has a node and processes with callers, which share its disk, network, clock and power."""

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import psutil

import netns
import paxos
import shim
from end_to_end.faults.history import Place
from end_to_end.faults.redis_callers import PASSWORD
from end_to_end.faults.sql_callers import MAX_VALUE_BYTES
from ports import free_port
from process_cluster import TOP, Cluster, Node, wait_until

#: Seconds for each wait. Only a cluster that is stuck needs them, also on a busy machine.
DEADLINE = 300.0
TYPED = ("", "tables", "lock")
GROUPS = (*TYPED, "sql", "redis")
#: With zones, these groups have one voter in each zone. The others are on all nodes.
PLACED = ("tables", "lock")
ZONES = "aabbcc"
#: The callers in a process of each role. See process.py.
CALLERS = {
    "embedded": ("objects at a node", "tables at a node"),
    "clients": (
        "sqlite3",
        "Redis",
        "RedisCluster",
        "objects by a client",
        "tables by a client",
        "tables by a sync client",
    ),
    "sqlalchemy": ("SQLAlchemy", "SQLAlchemy async"),
    "django": ("Django",),
    "workers": (),  # they come and go; see workers.py
}
#: The roles on the first to the sixth machine. A machine without "embedded" has ``paxos run``.
ROLES = (
    ("clients", "sqlalchemy", "workers"),
    ("clients", "embedded", "django"),
    ("clients", "workers"),
    ("clients", "embedded"),
    ("clients", "workers"),
    ("clients",),
)
#: With these limits, the nodes make a checkpoint every few seconds, and a node that was away must often fetch one.
SETTINGS = f"""
path = "data"
secret = "secret"
auto_init = true
state_machine = "app:Objects"
kinds = {{ tables = "app:Tables", lock = "paxos.recipes:Lock" }}
databases = ["sql"]
max_value = {MAX_VALUE_BYTES}
log_budget = {4 << 20}
tuning = {{ segment_bytes = {1 << 18}, batch_bytes = {MAX_VALUE_BYTES}, log_hold = 50, checkpoint_instances = 400 }}
redis.password_file = "password"
redis.timeout = 1.5
"""
RENAME = '@paxos.stored_as(renamed="lists")\n'
INDEX = '    by_id = paxos.Index[Ticket]("tickets", "id", unique=True)\n'


def make_releases(folder: Path) -> None:
    """The second release renames the tables, and adds an index. The data must survive each deployment and each rollback."""
    first = Path(__file__).with_name("app.py").read_text()
    second = re.sub(r"(?=class \w+\(paxos.Replicated)", RENAME, first.replace("lists", "renamed"))
    second = second.replace("Table[str, Ticket]\n", "Table[str, Ticket]\n" + INDEX)
    for number, text in enumerate([first, second], 1):
        (release := folder / f"release{number}").mkdir()
        (release / "app.py").write_text(text)


def end(processes: Iterable[subprocess.Popen[bytes]]) -> None:
    """Kills them at once, with their children, and waits until none can write any more."""
    parents = [process for process in processes if process.poll() is None]
    stopped = [psutil.Process(process.pid) for process in parents]
    for process in stopped:
        process.suspend()
    children = [child for process in stopped for child in process.children(recursive=True)]
    for process in stopped + children:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    for process in parents:
        process.wait(DEADLINE)
    for child in children:
        with contextlib.suppress(psutil.NoSuchProcess):
            wait_until(lambda child=child: child.status() == psutil.STATUS_ZOMBIE, "a killed process ends", DEADLINE)


class Machine(Node):
    def __init__(self, cluster: Machines, node_id: int, roles: tuple[str, ...], zone: str) -> None:
        host = cluster.network.hosts[node_id] if cluster.network else "127.0.0.1"
        super().__init__(cluster, node_id, host, free_port(), free_port())
        self.roles, self.zone, self.release = roles, zone, cluster.release
        self.full, self.clock = self.base / "full", self.base / "clock"
        #: By their roles: the processes beside the node, and the names of all processes with callers.
        self.callers: dict[str, subprocess.Popen[bytes]] = {}
        self.names: dict[str, str] = {}
        #: The release with which the process of each role was started.
        self.releases: dict[str, int] = {}
        #: The groups that were on other nodes at the last call of ``statuses``.
        self.lacks: set[str] = set()
        self.clock.write_bytes(bytes(8))
        (self.base / "secret").write_text("5e" * 32)
        (self.base / "password").write_text(PASSWORD)

    def program(self, role: str) -> list[str]:
        self.names[role] = name = f"{self.id}-{next(self.cluster.numbers)}"
        nodes = sorted(self.cluster, key=lambda node: node is not self)
        sockets, redis = [node.serve for node in nodes], [(node.host, node.resp) for node in nodes]
        return [
            "-m",
            "end_to_end.faults.process",
            role,
            json.dumps(vars(Place(name, str(self.cluster.base), self.cluster.seed, sockets, redis))),
        ]

    def arguments(self) -> list[str]:
        members = ", ".join(f'{node.id} = "{node.address}"' for node in self.cluster)
        own = f'node_id = {self.id}\ncluster = {{ {members} }}\nserve = "{self.serve}"\nredis.bind = "{self.host}:{self.resp}"\n'
        (self.base / "node.toml").write_text(SETTINGS + own + (self.zone and f'zone = "{self.zone}"\n'))
        return self.program("embedded") if "embedded" in self.roles else ["-m", "paxos", "run", "node.toml"]

    def start_callers(self) -> None:
        for role in self.roles:
            if role != "embedded" and role not in self.callers:
                self.callers[role], self.releases[role] = self.spawn(self.program(role)), self.release

    def deploy_workers(self) -> None:
        """Ends workers that have another release than their node. They cannot read its rows."""
        if "workers" in self.callers and self.releases["workers"] != self.release:
            self.check_alive()
            end([self.callers.pop("workers")])

    def processes(self, *, node: bool = True, callers: bool = True) -> list[subprocess.Popen[bytes]]:
        return [*([self.process] if node and self.process else []), *(self.callers.values() if callers else [])]

    def check_alive(self) -> None:
        super().check_alive()
        for role, process in self.callers.items():
            assert process.poll() is None, (
                f"the process {role} has ended with {process.returncode}\n{self.last_words()}"
            )

    def set_clock(self, seconds: float) -> None:
        with self.clock.open("r+b") as file:
            file.write(int(seconds * 1e9).to_bytes(8, sys.byteorder, signed=True))

    def stores(self) -> list[Path]:
        folders = [(Path(folder), names) for folder, _, names in os.walk(self.data)]
        return sorted(
            at / name for at, names in folders if at.match("group-*/state/*") for name in names if name.endswith(".db")
        )

    def ask(self, question: Callable[[paxos.SyncClient], Any]) -> Any:
        """Returns the answer, or True if there is none. Returns False after an error, which the report of a failure shows."""
        try:
            with paxos.connect_sync(self.serve, timeout=2) as client:
                return True if (answer := question(client)) is None else answer
        except paxos.PaxosError as error:
            self.cluster.last_error = f"node {self.id}: {error!r}"
            return False

    def statuses(self) -> dict[str, paxos.NodeStatus]:
        """Returns the statuses of the groups that this node must hold, or nothing."""

        def ask_all(client: paxos.SyncClient) -> dict[str, paxos.NodeStatus]:
            placed = [each for each in client.groups() if each.name in PLACED] if self.zone else []
            self.lacks = {each.name for each in placed if self.id not in (*each.voters, *each.joining)}
            return {name: group_of(client, name).status() for name in GROUPS if name not in self.lacks}

        found = self.ask(ask_all) or {}
        return found if all(each.node_id == self.id for each in found.values()) else {}


def group_of(client: paxos.SyncClient, name: str) -> Any:
    return client.group(name) if name else client


def kill(machines: Iterable[Machine], *, node: bool = True, callers: bool = False) -> None:
    for machine in machines:
        machine.check_alive()  # the kill must not hide a crash
    end(process for machine in machines for process in machine.processes(node=node, callers=callers))
    for machine in machines:
        if node:
            machine.process = None
        if callers:
            machine.callers.clear()


class Machines(Cluster):
    """The folder above ``base`` has the releases and the shim."""

    def __init__(self, base: Path, network: netns.Network | None, seed: int, direct: bool, slow: bool) -> None:
        super().__init__(
            base,
            size=0,
            library=base.parent / shim.LIBRARY,
            direct=direct,
            slow=slow,
            prefixes=network and network.prefixes,
        )
        self.network, self.seed, self.release, self.last_error = network, seed, 1, ""
        self.numbers = itertools.count()
        #: Also those that are no members any more.
        self.made: list[Machine] = []

    def add(self, roles: tuple[str, ...], zone: str = "") -> Machine:
        self.made.append(machine := Machine(self, len(self.made) + 1, roles, zone))
        self.nodes[machine.id] = machine
        return machine

    def environment_of(self, node: Machine) -> Mapping[str, str]:
        path = os.pathsep.join(
            map(str, [self.base.parent / f"release{node.release}", TOP / "tests", TOP / "tests/support"])
        )
        return {
            **super().environment_of(node),
            "SHIM_FULL": str(node.full),
            "SHIM_CLOCK": str(node.clock),
            "PYTHONPATH": path,
        }

    def close(self) -> None:
        end(process for machine in self.made for process in machine.processes())
