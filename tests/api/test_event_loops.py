"""A node among the neighbours in its process: a busy thread pool, other event loops, and other nodes."""

import asyncio
import io
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.kv import KvServer, KvStateMachine
from paxos.recipes import Counter
from ports import free_port

pytestmark = pytest.mark.slow


def options(**more: Any) -> dict[str, Any]:
    return {"node_id": 1, "cluster": book(1), "state_machine": Counter, "mirror": False} | more


class Taken(ThreadPoolExecutor):
    def submit(self, *arguments: object, **named: object) -> NoReturn:
        raise AssertionError("the application needs all threads of its pool")


def test_a_node_needs_no_thread_of_the_application(tmp_path: Path) -> None:
    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(Taken())
        given = options(state_machine=KvStateMachine, metrics=f"127.0.0.1:{free_port()}")
        async with paxos.Node.open(tmp_path, **given) as node:
            await node.wait_ready(DEADLINE)
            await node.admin.backup(backup := io.BytesIO())
            assert backup.getvalue()
            await (server := KvServer(node)).start("localhost")
            await server.close()

    asyncio.run(main())
