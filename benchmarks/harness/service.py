"""Three processes of the key-value service."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from paxos.cli.demo_processes import NodeProcess, write_settings
from ports import free_ports

from .nodes import NODES, STEP_SECONDS
from .redis_client import ReplyError, RespClient


class Service:
    """``ports`` has the Redis port of each node, and ``addresses`` its address for operators."""

    def __init__(self, ports: dict[int, int]) -> None:
        self.ports = ports
        self.addresses: dict[int, str] = {}

    async def call(self, node: int, *words: str | bytes) -> Any:
        with contextlib.closing(await RespClient.connect(self.ports[node])) as client:
            return await client.call(*words, timeout=10 * STEP_SECONDS)

    async def info(self) -> dict[int, dict[str, str]]:
        found = {}
        for node, port in self.ports.items():
            with contextlib.closing(await RespClient.connect(port)) as client:
                found[node] = await client.info()
        return found

    async def leader(self) -> int:
        """Waits until all nodes name the same leader, and that leader takes a write. Returns its id."""
        async with asyncio.timeout(STEP_SECONDS):
            while True:
                with contextlib.suppress(OSError, ReplyError):  # a node does not listen yet, or is not ready
                    named = {int(fields["paxos_leader_id"]) for fields in (await self.info()).values()}
                    if len(named) == 1 and (leader := named.pop()):
                        await self.call(leader, "SET", "ready", "yes")
                        return leader
                await asyncio.sleep(0.05)

    async def follower(self) -> int:
        return min(self.ports.keys() - {await self.leader()})


@contextlib.contextmanager
def running_service(directory: Path) -> Iterator[Service]:
    file = write_settings(directory, NODES)
    service = Service(dict(enumerate(free_ports(NODES), 1)))
    with contextlib.ExitStack() as stack:
        for number, port in service.ports.items():
            node = NodeProcess(file, number, f"--set=redis.bind=127.0.0.1:{port}")
            service.addresses[number] = node.address
            stack.callback(node.kill)
            node.start(detached=False)
        yield service
