"""Clients that are dropped, closed beside calls, used in the wrong event loop, or used under gevent."""

import asyncio
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import uvloop

import paxos
from fake_node import Fake, done
from handles import submit
from kv_certificates import certificate
from nodes import DEADLINE, book, until
from paxos.recipes import Counter
from ports import free_port

pytestmark = pytest.mark.slow

ADD, TOTAL = Counter.add("a", 1), Counter.total("a")


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    serve = f"127.0.0.1:{free_port()}"
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Counter, serve=serve) as node:
        node.wait_ready(DEADLINE)
        yield serve


def descriptors() -> set[str]:
    """The sockets and the pollers of this process. Their names differ, also if their numbers are used again."""
    found = set()
    for entry in list(os.scandir("/proc/self/fd")):
        try:
            found.add(f"{entry.name} {os.readlink(entry.path)}")
        except FileNotFoundError:
            continue  # it was closed meanwhile
    return {name for name in found if "socket:" in name or "eventpoll" in name}


def test_a_dropped_client_frees_its_thread_and_descriptors_after_its_last_call(address: str) -> None:
    async def main() -> None:
        before, threads = descriptors(), set(threading.enumerate())
        client = paxos.connect_sync(address, timeout=DEADLINE)
        assert client.execute(ADD) == 1
        group = client.group("none")
        del client
        with pytest.raises(paxos.UnknownGroup):
            group.status()
        del group
        last = submit(paxos.connect_sync(address, timeout=DEADLINE), ADD, timeout=DEADLINE)
        assert last.result(DEADLINE) == 2
        gc.collect()  # the traceback of the error may refer to the group
        await until(lambda: descriptors() <= before, "the end of the sockets")
        await until(lambda: set(threading.enumerate()) <= threads, "the end of the threads")

    asyncio.run(main())


@pytest.mark.parametrize("connect", ["paxos.connect_sync(at)", "loop.run_until_complete(paxos.connect(at))"])
def test_an_open_client_prints_nothing_at_the_exit(address: str, connect: str) -> None:
    """The interpreter clears the module ``os`` after asyncio."""
    program = f"import asyncio, os, paxos; at, loop = {address!r}, asyncio.new_event_loop(); os.client = {connect}"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE)
    assert ended.returncode == 0
    assert "paxos/api" not in ended.stderr


def test_connect_needs_no_answer_after_the_greeting(tmp_path: Path) -> None:
    """A node that fell silent then would take the whole time limit, although other nodes work."""

    async def main() -> None:
        async with Fake(tmp_path / "1", done) as node, paxos.connect(node.address):
            assert node.calls == [b"HELLO"]

    asyncio.run(main())


def test_a_dropped_client_of_asyncio_ends_its_connection_after_its_last_call(tmp_path: Path) -> None:
    async def main() -> None:
        async with Fake(tmp_path / "1", done) as node:
            group = (await paxos.connect(node.address)).group("a")
            assert [await group.propose(b"a") for _ in range(2)] == [b"done"] * 2
            last = group.propose(b"a")
            del group
            assert await last == b"done"
            await until(lambda: not node.transports, "the end of the connection")

    asyncio.run(main())


CALLS: list[Callable[[paxos.Client], Any]] = [
    lambda client: client.propose(b"a"),
    lambda client: client.propose_many([b"a"]),
    lambda client: client.execute(b"a"),
    lambda client: client.read(b"a"),
    lambda client: client.group("a").propose(b"a"),
    lambda client: client.wait_ready(),
    lambda client: client.close(),
]


def test_a_call_in_another_loop_or_thread_is_refused_before_it_is_sent(tmp_path: Path) -> None:
    async def refused(client: paxos.Client, calls: list[Any] = CALLS) -> None:
        for call in calls:
            with pytest.raises(RuntimeError, match="belongs to another event loop"):
                await call(client)

    async def main() -> paxos.Client:
        async with Fake(tmp_path / "1", done) as node, paxos.connect(node.address) as client:
            await asyncio.to_thread(asyncio.run, refused(client))
            with pytest.raises(RuntimeError, match="belongs to another event loop"):
                await asyncio.to_thread(CALLS[0], client)
            assert await client.read(b"a") == b"done"
            assert set(node.calls) == {b"HELLO", b"READ"}
        return client

    client = asyncio.run(main())
    asyncio.run(refused(client, CALLS[:-1]))
    asyncio.run(client.close())  # the only call that is allowed after the end of its loop


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_cannot_use_the_connection_of_its_parent(tmp_path: Path) -> None:
    """The child's thread has the same id as that of the parent's loop."""

    def is_refused(client: paxos.Client) -> bool:
        try:
            client.propose(b"a")
        except paxos.NodeClosed as error:
            return "belongs to the parent process" in str(error)
        return False

    async def main() -> None:
        async with Fake(tmp_path / "1", done) as node, paxos.connect(node.address) as client:
            if not (child := os.fork()):
                os._exit(not is_refused(client))
            assert os.waitpid(child, 0)[1] == 0

    asyncio.run(main())


@pytest.mark.parametrize("call", ["propose", "execute", "read"])
def test_a_call_that_meets_close_ends_with_an_error_of_the_library(
    call: str, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The whole ``close`` runs after the call has found the client open."""
    client = paxos.connect_sync(address, timeout=DEADLINE)
    made = client._thread._made
    assert made is not None
    post = made._post

    def late(*arguments: Any) -> None:
        client.close()
        post(*arguments)

    monkeypatch.setattr(made, "_post", late)
    with pytest.raises(paxos.NodeClosed, match="this client was closed"):
        getattr(client, call)(TOTAL if call == "read" else ADD)


def test_close_ends_the_calls_of_other_threads(address: str) -> None:
    def work(call: Callable[[], object], begun: threading.Event) -> None:
        while True:
            try:
                call()
            except paxos.NodeClosed:
                return
            except paxos.OutcomeUnknown, paxos.NotAvailable:
                continue
            finally:
                begun.set()

    def once(pool: ThreadPoolExecutor) -> None:
        client = paxos.connect_sync(address, timeout=DEADLINE)
        calls = [lambda: client.propose(ADD), lambda: client.execute(ADD), lambda: client.read(TOTAL), client.leader]
        events = [threading.Event() for _ in calls]
        workers = [pool.submit(work, *pair) for pair in zip(calls, events, strict=True)]
        assert all(event.wait(DEADLINE) for event in events)
        for future in (pool.submit(client.close), pool.submit(client.close), *workers):
            future.result(DEADLINE)

    with ThreadPoolExecutor(6) as pool:
        for _ in range(10):
            once(pool)


PATCH = "from gevent import monkey; monkey.patch_all()\n"
HEAD = """
import asyncio, os, sys, threading, paxos
from paxos.recipes import Counter
address = sys.argv[1].replace("127.0.0.1", "localhost")  # asyncio resolves a name on a thread

def use(client, name):
    import gevent
    adds = [gevent.spawn(client.execute, Counter.add(name, 1)) for _ in range(20)]
    while not all(add.ready() for add in adds):
        assert asyncio._get_running_loop() is None  # otherwise Django refuses each query
        gevent.sleep(0.001)
    assert sorted(add.get() for add in adds) == list(range(1, 21))

def in_child(work):
    if (child := os.fork()) == 0:
        work()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""
PATCHED = """
import gevent
first, second = gevent.wait([gevent.spawn(paxos.connect_sync, address, timeout=30) for _ in range(2)])
first, second = first.get(), second.get()
use(first, "a")
use(second, "b")
in_child(lambda: use(first, "child"))
use(first, "parent")

async def own_loop():
    async with paxos.connect(address, timeout=30) as client:
        assert await client.read(Counter.total("a")) == first.read(Counter.total("a")) == 20
asyncio.run(own_loop())

first.close()
thread = second._thread._made.thread
del second
thread.join()
for opened in (paxos.SyncNode.open, lambda *a, **k: asyncio.run(paxos.Node.open(*a, **k))):
    try:
        opened("unused", node_id=1, cluster={1: "127.0.0.1:1"}, state_machine=Counter)
    except paxos.ConfigError as error:
        assert "Open the node in a process without gevent" in str(error)
    else:
        sys.exit("the node was opened")
assert not os.path.exists("unused")
"""
#: gunicorn --preload loads the program, forks, and then patches the worker.
PRELOADED = f"""
client = paxos.connect_sync(address, timeout=30)
def worker():
    {PATCH}
    use(client, "a")
in_child(worker)
assert client.read(Counter.total("a")) == 20
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("program", [PATCH + HEAD + PATCHED, HEAD + PRELOADED], ids=["patched", "preloaded"])
def test_a_client_works_under_gevent_and_a_node_is_refused(program: str, address: str, tmp_path: Path) -> None:
    run_program(program, tmp_path, address)


@pytest.mark.processes
def test_a_client_uses_tls_although_gevent_has_patched_ssl_after_its_import(tmp_path: Path) -> None:
    authority, _ = certificate(tmp_path / "tls")
    options: dict[str, Any] = {"serve": f"127.0.0.1:{free_port()}", "access": paxos.Access(tls=tmp_path / "tls")}
    with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Counter, **options):
        program = PRELOADED.replace("(address,", f"(sys.argv[1], tls_ca={authority!r},")
        run_program(HEAD + program, tmp_path, options["serve"])


def run_program(program: str, folder: Path, address: str) -> None:
    command = [sys.executable, "-W", "ignore", "-c", program, address]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=2 * DEADLINE, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_connect_ends_at_whichever_turn_it_is_cancelled(address, run):
    async def connect():
        async with paxos.connect(address, timeout=DEADLINE):
            await asyncio.Event().wait()

    async def main():
        for turns in range(20):
            task = asyncio.create_task(connect())
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await until(task.done, f"the client has ended after {turns} turns")
            assert task.cancelled()

    run(main())
