"""Three nodes, each at a site of its own behind the proxy."""

import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import paxos
from paxos.offline.authority import Authority, host_name
from ports import free_port

from . import groups, paced
from .nodes import NODES, STEP_SECONDS, Member, Nodes
from .paced import Call
from .proxy import HOST, Proxy
from .store import Store

FIRST = range(1, NODES + 1)
#: The node that may join later.
NEW = NODES + 1


class Sites(contextlib.ExitStack, ABC):
    """The interface through which the situations drive a system. Use it as a context manager. Not thread-safe."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.proxy = self.enter_context(Proxy([*FIRST, NEW], self.pids))
        ports = {number: free_port() for number in (*FIRST, NEW)}
        self.binds = {number: f"{HOST}:{port}" for number, port in ports.items()}
        self.fronts = {number: self.proxy.front(number, port) for number, port in ports.items()}
        self.cluster = {number: self.fronts[number] for number in FIRST}

    @abstractmethod
    def spawn(self) -> None: ...

    @abstractmethod
    def pids(self) -> dict[int, int]: ...

    @abstractmethod
    def leader(self) -> int:
        """Waits until all running nodes name the same leader."""

    @abstractmethod
    def term(self) -> int:
        """Returns a number that rises with each election."""

    @abstractmethod
    def kill(self, node: int) -> None: ...

    @abstractmethod
    def begin(self, node: int, *loads: Mapping[str, float]) -> None:
        """Begins loads of :func:`paced.load` at a node. :meth:`result` waits for their calls."""

    @abstractmethod
    def result(self, node: int) -> list[list[Call]]: ...

    def calls(self, node: int, **load: Any) -> list[Call]:
        self.begin(node, paced.load(**load))
        return self.result(node)[0]

    def start(self, round_trip: float = 0.0, rate: float = math.inf, **settings: Any) -> tuple[int, int]:
        """Bootstraps the cluster on such links. Returns the leader and another node."""
        self.proxy.shape(round_trip, rate)
        self.spawn(**settings)
        for number in FIRST:  # the first write of a node takes longer
            self.calls(number, size=1)
        leader = self.leader()
        return leader, leader % NODES + 1


class LibrarySites(Sites):
    """Nodes of this library. ``tls`` holds between the nodes, and for clients."""

    def __init__(self, directory: Path, *, tls: bool) -> None:
        self._authority = Authority(directory / "certs") if tls else None
        self._served: dict[int, str] = {}
        self._trusted: Path | None = None
        super().__init__(directory)

    def _settings(self, number: int) -> dict[str, Any]:
        port = free_port()
        self._served[number] = self.proxy.front(number, port)
        settings = {"bind": self.binds[number], "serve": f"{HOST}:{port}", "kinds": {groups.KIND: Store}}
        if self._authority is None:
            return settings | {"insecure": True}
        folder = self._authority.issue(number, 1, [host_name(HOST)])
        self._trusted = folder / "ca.crt"
        return settings | {"tls": str(folder), "access": paxos.Access(tls=str(folder))}

    def spawn(self, each: Mapping[int, dict[str, Any]] | None = None, **settings: Any) -> None:
        each = {number: self._settings(number) | (each or {}).get(number, {}) for number in FIRST}
        self.nodes = Nodes(self.directory, Store, cluster=self.cluster, each=each, **settings)
        self._members = dict(self.nodes.members)  # also the killed ones
        self.enter_context(self.nodes)

    def pids(self) -> dict[int, int]:
        return {number: pid for number, member in self._members.copy().items() if (pid := member.pid)}

    def leader(self) -> int:
        return self.nodes.leader()

    def term(self) -> int:
        return sum(int(counts["elections"]) for counts in self.nodes.counters().values())

    def kill(self, node: int) -> None:
        self.nodes.members.pop(node).kill()

    def begin(self, node: int, *loads: Mapping[str, float]) -> None:
        self._members[node].begin(paced.run, loads=loads)

    def result(self, node: int) -> list[list[Call]]:
        return [[Call(*call) for call in calls] for calls in self._members[node].result()]

    def status(self, node: int, name: str) -> Any:
        return self._members[node].status(name)[name]

    def open(self, node: int) -> None:
        """Starts a node that does not run, and waits until it is open."""
        member = self.nodes.members[node] = self._members[node]
        member.spawn()
        member.result()

    def prepare_new(self, **settings: Any) -> None:
        """The node ``NEW`` will join when it is opened."""
        settings |= self._settings(NEW)
        self._members[NEW] = Member(
            NEW, {NEW: self.fronts[NEW]}, self.directory, Store, join=self.fronts[1], **settings
        )

    def connect(self) -> paxos.SyncClient:
        return paxos.connect_sync(list(self._served.values()), timeout=STEP_SECONDS, tls_ca=self._trusted)
