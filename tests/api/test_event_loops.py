"""A node among the neighbours in its process: a busy thread pool, other event loops, and other nodes."""

import asyncio
import gc
import io
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.errors import DirectoryInUse
from paxos.kv import KvServer, KvStateMachine
from paxos.recipes import Counter
from paxos.remote.metrics.server import MetricsServer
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


async def ready(path: Path, given: dict[str, Any]) -> paxos.Node:
    node = await paxos.Node.open(path, **given)
    await node.wait_ready(DEADLINE)
    await Counter.on(node, "visits").add(5)
    return node


def total_after_a_new_open(path: Path, given: dict[str, Any]) -> int:
    with paxos.SyncNode.open(path, **given) as node:
        return Counter.on(node, "visits", timeout=DEADLINE).total()


def with_ports() -> dict[str, Any]:
    return options(serve=f"127.0.0.1:{free_port()}", metrics=f"127.0.0.1:{free_port()}")


def test_another_loop_closes_the_node_of_a_closed_loop(tmp_path: Path) -> None:
    node = asyncio.run(ready(tmp_path, given := with_ports()))
    for _ in range(2):
        asyncio.run(node.close())
    assert total_after_a_new_open(tmp_path, given) == 5


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_tasks_and_clients_that_wait_in_a_closed_loop_do_not_hold_its_node(tmp_path: Path) -> None:
    given, loop = with_ports(), asyncio.new_event_loop()
    node = loop.run_until_complete(ready(tmp_path, given))
    host, _, port = given["serve"].partition(":")

    async def follow() -> None:
        async for _ in node.leaders():
            pass

    with socket.create_connection((host, int(port)), DEADLINE) as client:
        waiting = loop.create_task(follow())
        client.sendall(b"*1\r\n$4\r\nPING\r\n")
        assert loop.run_until_complete(loop.run_in_executor(None, client.recv, 100)) == b"+PONG\r\n"
        loop.close()
        asyncio.run(node.close())
        assert client.recv(100) == b""
    assert not waiting.done()
    assert total_after_a_new_open(tmp_path, given) == 5
    node = waiting = loop = None  # type: ignore[assignment]
    gc.collect()  # asyncio warns of its open transport


@pytest.mark.parametrize("turns", range(1, 12, 2))
def test_a_close_goes_on_after_the_end_of_its_loop(tmp_path: Path, turns: int) -> None:
    given = with_ports()

    async def main() -> paxos.Node:
        node = await ready(tmp_path, given)
        closing = asyncio.create_task(node.close())
        for _ in range(turns):
            await asyncio.wait([closing], timeout=0.001)
        return node

    asyncio.run(asyncio.run(main()).close())
    assert total_after_a_new_open(tmp_path, given) == 5


def test_a_second_close_waits_for_the_last_step_of_the_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given, begun, close = with_ports(), threading.Event(), MetricsServer.close

    def close_slowly(server: MetricsServer) -> None:
        begun.set()
        time.sleep(0.5)  # long enough for a second close that does not wait
        close(server)

    async def main() -> paxos.Node:
        node = await ready(tmp_path, given)
        closing = asyncio.create_task(node.close())
        while not begun.is_set():
            await asyncio.wait([closing], timeout=0.001)
        return node

    monkeypatch.setattr(MetricsServer, "close", close_slowly)
    asyncio.run(asyncio.run(main()).close())
    assert total_after_a_new_open(tmp_path, given) == 5


def test_a_close_in_a_foreign_loop_is_refused_and_does_nothing(tmp_path: Path) -> None:
    with asyncio.Runner() as own:
        node = own.run(ready(tmp_path, options()))
        with pytest.raises(RuntimeError, match="another event loop"):
            asyncio.run(node.close())
        assert own.run(Counter.on(node, "visits").add(1)) == 6
        own.run(node.close())
        asyncio.run(node.close())


@pytest.mark.parametrize("first", ["asyncio", "threads"])
def test_a_second_open_names_this_process(tmp_path: Path, first: str) -> None:
    given, path, link = with_ports(), tmp_path / "data", tmp_path / "link"
    link.symlink_to(path)

    async def main() -> None:
        async with await paxos.Node.open(link, **given):
            pass

    node = asyncio.run(ready(path, given)) if first == "asyncio" else paxos.SyncNode.open(path, **given)
    for second in (lambda: paxos.SyncNode.open(path, **given), lambda: asyncio.run(main())):
        with pytest.raises(DirectoryInUse, match="this process"):
            second()
    if isinstance(node, paxos.Node):
        asyncio.run(node.close())
    else:
        node.close()
    asyncio.run(main())


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_another_loop_closes_the_client_of_a_closed_loop(tmp_path: Path) -> None:
    async def connected() -> paxos.Client:
        return await paxos.connect(given["serve"])

    def sockets() -> int:
        gc.collect()
        return sum([each.is_socket() for each in Path("/dev/fd").iterdir()])

    with paxos.SyncNode.open(tmp_path, **(given := with_ports())) as node:
        node.wait_ready(DEADLINE)
        client = asyncio.run(connected())
    before = sockets()
    for _ in range(2):
        asyncio.run(client.close())
    assert sockets() == before - 1
    del client
    gc.collect()  # asyncio warns of its open transport
