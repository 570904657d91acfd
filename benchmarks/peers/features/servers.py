"""The processes of the library and of the peers."""

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import paxos
from harness import probes, worker
from paxos.cli.bench import STEP_SECONDS, BenchFailed
from paxos.cli.run_settings import is_setting
from paxos.kv import KvStateMachine

from .. import programs
from ..clusters import NODES, Cluster, Redis, addresses
from . import caller
from .catalog import BLOCKING, SQLITE
from .meter import Meter
from .shop import Shop
from .with_library import ADDRESS, LONG_SECONDS

#: The other nodes never lead, so each interface calls the leader.
LEADER_ID = 1
PAXOS = (sys.executable, "-m", "paxos")


class Side(Cluster):
    """The processes of one system. ``caller`` is the one that makes the calls."""

    caller: asyncio.subprocess.Process

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        super().__init__([sys.executable], directory)
        self.environment = {name: value for name, value in self.environment.items() if not is_setting(name)}
        self.environment["PYTHONPATH"] = f"{programs.TOP}:{programs.HERE.parent}"

    async def ask(self, function: Callable[..., object], **arguments: object) -> Any:
        return await self.call(self.caller, LONG_SECONDS, function, **arguments)

    async def counters(self, groups: Sequence[str]) -> Counter[str]:
        return Counter()

    async def run(self, meter: Meter, *command: object) -> None:
        """Runs a program to its end."""
        with self._output.open("ab") as output:
            program = await asyncio.create_subprocess_exec(
                *map(str, command), stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, env=self.environment
            )
        self._processes.append(program)
        await meter.watch(program)
        self._processes.remove(program)
        if program.returncode:
            raise BenchFailed(f"`{' '.join(map(str, command))}` has failed")


class Peer(Side):
    """A folder for SQLite, or a server of Redis. ``name`` is that of ``Feature.peer_of``."""

    def __init__(self, directory: Path, name: str, redis: Redis | None) -> None:
        super().__init__(directory)
        self.name, self.redis = name, redis

    def pids(self) -> list[int]:
        return super().pids() + (self.redis.pids() if self.redis else [])

    async def start_caller(self) -> None:
        place = self.directory if self.name == SQLITE else self.redis.socket
        self.caller = await self.spawn("-m", caller.__name__, self.name, str(place))
        await self.result(self.caller, STEP_SECONDS)


class Nodes(Side):
    """Three nodes of ``paxos run``. For the interfaces of a node, the process of the callers takes the place of the leader."""

    def __init__(self, directory: Path, kinds: Mapping[str, type]) -> None:
        super().__init__(directory)
        self._cluster, self._kinds = addresses(), kinds
        self._nodes: dict[int, asyncio.subprocess.Process] = {}
        self._clients: dict[int, paxos.Client] = {}
        self.environment[ADDRESS] = self.address()

    def _socket(self, number: int) -> Path:
        return Path(self._sockets.name, str(number))

    def address(self, number: int = LEADER_ID) -> str:
        return f"unix:{self._socket(number)}"

    def settings(self, number: int = LEADER_ID) -> Path:
        def table(pairs: Mapping[Any, str]) -> str:
            return "{" + ", ".join(f'{key} = "{value}"' for key, value in pairs.items()) + "}"

        (file := self.directory / f"{number}.toml").write_text(f"""
            node_id = {number}
            cluster = {table(self._cluster)}
            path = "{number}"
            serve = "{self.address(number)}"
            priority = {int(number == LEADER_ID)}
            state_machine = "{worker.full_name(Shop)}"
            kinds = {table({kind: worker.full_name(each) for kind, each in self._kinds.items()})}
        """)
        return file

    async def start_node(self, number: int) -> int:
        """Returns the id of its process."""
        self._nodes[number] = await self.spawn("run", str(self.settings(number)), "--until-stdin-ends", command=PAXOS)
        return self._nodes[number].pid

    async def stop_node(self, number: int) -> None:
        await self._clients.pop(number).close()
        await self.end(self._nodes.pop(number))
        self._socket(number).unlink()

    async def wait_ready(self, number: int) -> paxos.Client:
        """Returns a client of the node."""
        while not self._socket(number).exists():
            if self._nodes[number].returncode is not None:
                raise BenchFailed(f"node {number} has ended")
            await asyncio.sleep(0.01)
        client = self._clients[number] = await paxos.connect(self.address(number), timeout=LONG_SECONDS)
        await client.wait_ready(LONG_SECONDS)
        return client

    async def start(self) -> None:
        for number in self._cluster:
            await self.start_node(number)
        for number in self._cluster:
            await self.wait_ready(number)

    @property
    def client(self) -> paxos.Client:
        return self._clients[LEADER_ID]

    async def checkpoint(self) -> None:
        for client in self._clients.values():
            await client.read(Shop.get(0), timeout=LONG_SECONDS)
            await client.admin.checkpoint()

    @contextlib.asynccontextmanager
    async def calls_through(self, interface: str) -> AsyncIterator[None]:
        """The interfaces of a client must come first, because nothing brings back the leader of ``paxos run``."""
        threads = interface in BLOCKING
        if is_client := interface.endswith("client"):
            told = worker.client_settings(self.address(), threads, timeout=STEP_SECONDS)
        else:
            await self.stop_node(LEADER_ID)
            kinds = {"sql": paxos.sql.Database, "redis": KvStateMachine, **self._kinds}  # as `paxos run` has them
            data = self.directory / str(LEADER_ID)
            told = worker.settings(
                LEADER_ID, self._cluster, data, Shop, threads=threads, kinds=kinds, serve=self.address()
            )
        self.caller = await self.spawn("-m", worker.__name__, told)
        await self.result(self.caller, LONG_SECONDS)
        if not is_client:
            self._nodes[LEADER_ID] = self.caller
            await self.wait_ready(LEADER_ID)
        yield
        if is_client:
            await self.end(self.caller)

    async def counters(self, groups: Sequence[str]) -> Counter[str]:
        """All groups have their leader at one node. So only the syncs need the others. Empty: the leader is stopped."""
        if LEADER_ID not in self._clients:
            return Counter()
        found = {
            number: Counter(await probes.counters(client, groups if number == LEADER_ID else []))
            for number, client in self._clients.items()
        }
        return found[LEADER_ID] + Counter(syncs=sum(each["log_writes"] for each in found.values()) / NODES)

    async def stop(self) -> None:
        for client in self._clients.values():
            await client.close()
        await super().stop()
