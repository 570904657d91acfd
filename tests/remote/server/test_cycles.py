"""A call or a connection leaves no cycle of references. ``paxos run`` would freeze such garbage, and the node would grow."""

import asyncio
import contextlib
import gc
import io
import json
import logging
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import hiredis
import pytest

import paxos
from kv_certificates import certificate
from nodes import DEADLINE, Journal, book
from paxos.config import parse_address
from paxos.kv import KvServer, KvStateMachine
from paxos.recipes import Dict, Lock, LockBusy, Queue
from paxos.remote.rpc.replies import VERSION
from paxos.remote.rpc.rpcs import RPCS
from paxos.remote.server import handlers
from paxos.remote.server.budgets import budgets_of
from process_cluster import wait_until

#: The arguments of all RPCs, by their names. An RPC with a new argument fails until it is here.
ARGUMENTS = {
    "known": [], "name": "g", "kind": "dict", "voters": None, "force": False, "node_id": 1, "other": 0, "address": "",
    "give_up": [], "size": 1 << 22, "keys": 10_000, "seconds": 5, "instance": 1, "index": 0, "checksum": "", "before": 0,
    "replicas": 0, "unpin": [], "moves": [], "tickets": [], "every_group": True, "ticket": "", "start": 0, "epoch": 0,
    "data": "", "entry": 0, "piece": 0, "group": 0, "since": 0, "counts": {"local": 1},
    "shared": False,
}  # fmt: skip
OTHER_ARGUMENTS: dict[str, dict[str, object]] = {
    "CHANGEMEMBERS": {"kind": "ADD"},
    "DROPGROUP": {"name": "none"},  # a group that ends is no call: it has cycles, and the node unfreezes them
    "SETKEYLIFETIME": {"seconds": 3600},
}


class Failing(paxos.Replicated):
    @paxos.command(raises=KeyError)
    def fail(self, declared: bool) -> None:
        raise KeyError if declared else IndexError

    @paxos.query
    def ask(self) -> None:
        raise KeyError


def garbage_of(action: Callable[[], object], settle: Callable[[], object]) -> Counter[str]:
    """Returns what only the collector frees after an action, by type. The first run may fill caches."""
    action()
    settle()
    while gc.collect():  # a node of an earlier test may need several passes
        continue
    gc.disable()
    try:
        action()
        settle()
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        return Counter(getattr(each, "__qualname__", type(each).__qualname__) for each in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


class Site(NamedTuple):
    node: paxos.SyncNode
    at: str
    authority: str | None

    def settle(self) -> None:
        """Waits until the node has let go of all connections and their calls."""
        budgets = budgets_of(self.node._runtime)
        wait_until(lambda: not budgets._accounts, "all connections have ended")
        self.node.read(Dict.get("k"), timeout=DEADLINE)


@contextlib.contextmanager
def wire(at: str, authority: str | None = None) -> Iterator[Callable[..., Any]]:
    """Yields a function that sends a command, and returns its reply."""
    sock, parser = socket.create_connection(parse_address(at), DEADLINE), hiredis.Reader()
    if authority:
        sock = ssl.create_default_context(cafile=authority).wrap_socket(sock, server_hostname="127.0.0.1")

    def ask(*words: Any, waits: bool = True) -> Any:
        sock.sendall(hiredis.pack_command(words))
        while waits and (reply := parser.gets()) is False:
            parser.feed(data := sock.recv(1 << 16))
            assert data
        return waits and reply

    with sock:
        yield ask


@contextlib.contextmanager
def opened(folder: Path, *, tls: bool = False) -> Iterator[Site]:
    cluster = book(2)
    at, authority = cluster.pop(2), certificate(folder / "tls")[0] if tls else None
    access = paxos.Access(tls=folder / "tls") if tls else paxos.Access()
    with paxos.SyncNode.open(
        folder / "data", node_id=1, cluster=cluster, state_machine={0: Dict, 1: Lock, 2: Queue, 3: Failing}, mirror=False,
        serve=at, access=access, kinds={"dict": Dict, "bytes": Journal},
    ) as node:  # fmt: skip
        node.create_group("g", kind="dict", timeout=DEADLINE).wait_ready(DEADLINE)
        node.create_group("b", kind="bytes", timeout=DEADLINE).wait_ready(DEADLINE)
        yield Site(node, at, authority)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    # pytest keeps the records of the log, and with them their errors.
    monkeypatch.setattr(logging.getLogger("paxos"), "propagate", False)
    monkeypatch.setattr("paxos.remote.server.rpc_handlers.HOLD_SECONDS", 0.01)
    with opened(tmp_path) as made:
        yield made


@pytest.mark.parametrize("name", RPCS)
def test_an_rpc_leaves_no_cycle(site: Site, name: str) -> None:
    known = ARGUMENTS | OTHER_ARGUMENTS.get(name, {})
    arguments = {each: known[each] for each in RPCS[name].arguments}

    def call() -> None:
        with wire(site.at, site.authority) as ask:
            _, reply, *_ = ask("CALL", 1, "", name, DEADLINE, json.dumps(arguments))
            if "known" in arguments:  # the node holds this call
                ask("CALL", 2, "", name, DEADLINE, b'{"known":[%b]}' % reply)
            ask("CALL", 3, "none", name, 0.01, json.dumps(arguments))
            ask("CALL", 4, "", name, DEADLINE, "{")

    assert not garbage_of(call, site.settle)


def test_a_late_lookup_of_a_group_leaves_no_cycle(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(self: object, answer: Any, *arguments: object) -> None:
        answer.set_exception(paxos.NotAvailable("late"))

    def call() -> None:
        with monkeypatch.context() as patched, wire(site.at) as ask:
            patched.setattr(type(site.node._runtime.first.reads), "submit", refuse)
            assert "must ask the first group" in str(ask("CALL", 1, "none", "SETQUOTA", DEADLINE, '{"size": 0}')[1])

    assert not garbage_of(call, site.settle)


def _subscribe(group: Any) -> None:
    with Dict.on(group).watch("w") as watch:
        while watch.get(0):
            continue
        group.execute(Dict.set("w", 1))
        assert watch.get(DEADLINE)


def _lock(group: Any) -> None:
    with Lock.on(group, "a"), contextlib.suppress(LockBusy), Lock.on(group, "a", wait=0.01):
        pytest.fail("the block has begun")


def _job(group: Any) -> None:
    Queue.on(group, "q").put(1)
    with Queue.on(group, "q").job():
        pass


def _fail(group: Any) -> None:
    for call in (
        lambda: group.group("none").execute(Dict.set("k", 1)),
        lambda: group.group("none").read(Dict.get("k")),
        lambda: group.execute(Dict.set("k", 2), key="used") or group.execute(Dict.set("k", 3), key="used"),
        lambda: group.execute(Failing.fail(True)),
        lambda: group.execute(Failing.fail(False)),
        lambda: group.read(Failing.ask()),
    ):
        with contextlib.suppress(paxos.PaxosError, LookupError):
            call()


#: What a user does, by the calls of the server that it makes.
USES: dict[str, Callable[[Any], object]] = {
    "HELLO PING AUTH": lambda group: group.wait_ready(DEADLINE),
    "PROPOSE": lambda group: group.group("b").propose(b"a"),
    "PROPOSEMANY": lambda group: group.group("b").propose_many([b"a", b"b"]),
    "LIMITS BATCH": lambda group: [group.execute(Dict.set("k", 1)), group.execute_many([Dict.set("k", 1)] * 3)],
    "KEYED": lambda group: group.execute(Dict.set("k", 1), key="key"),
    "ABANDON": lambda group: group.abandon("other"),
    "READ": lambda group: [group.read(Dict.get("k")), group.read_many([Dict.get("k")] * 2)],
    "EVENTS": _subscribe,
    "BACKUP": lambda group: group.admin.backup(io.BytesIO(), partial=True),
    "callback": lambda group: group.on_leader_change(bool)(),
    "lock": _lock,
    "job": _job,
    "errors": _fail,
}


def test_each_call_of_the_server_is_tried() -> None:
    assert {name.decode() for name in handlers.CALLS} <= {*RPCS, *" ".join(USES).split()}


@pytest.mark.parametrize("use", USES)
def test_a_call_at_a_node_leaves_no_cycle(site: Site, use: str) -> None:
    assert not garbage_of(lambda: USES[use](site.node), site.settle)


@pytest.mark.parametrize("use", sorted({*USES} - {"BACKUP"}))  # that one opens a second client; see the next test
def test_a_call_of_a_client_leaves_no_cycle(site: Site, use: str) -> None:
    with paxos.connect_sync(site.at, timeout=DEADLINE) as client:
        assert not garbage_of(lambda: USES[use](client), lambda: client.read(Dict.get("k")))


@pytest.mark.parametrize("words", [("BEGIN", "PARTIAL"), ("BEGIN",)], ids=["complete", "failed"])
def test_a_backup_for_a_client_leaves_no_cycle(site: Site, words: tuple[str, ...]) -> None:
    def back_up() -> None:
        with wire(site.at) as ask:
            _, part, *_ = ask("CALL", 1, "", "BACKUP", DEADLINE, DEADLINE, *words)
            while part and not isinstance(part, hiredis.ReplyError):
                _, part, *_ = ask("CALL", 1, "", "BACKUP", DEADLINE, DEADLINE, "NEXT")
            assert bool(part) == (words == ("BEGIN",)), "the group of bytes has no checkpoints"
        wait_until(
            lambda: not any(each.name.startswith("paxos-backup") for each in threading.enumerate()),
            "the backup has ended",
        )

    assert not garbage_of(back_up, site.settle)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "TLS"])
def test_a_connection_leaves_no_cycle(tmp_path: Path, tls: bool) -> None:
    def connect() -> None:
        with socket.create_connection(parse_address(site.at), DEADLINE) as silent:
            silent.sendall(b"*2\r\nnonsense\r\n")
            with contextlib.suppress(ConnectionError):
                silent.recv(100)
        with wire(site.at, site.authority) as ask:
            ask("CALL", 1, "", "HELLO", DEADLINE, VERSION)
            ask("CALL", 2, "", "AUTH", DEADLINE, "nobody", "wrong")
            ask("CALL", 3, "g", "PROPOSE", DEADLINE, "", "", "no command")
            ask("CALL", 4, "b", "PROPOSE", DEADLINE, "", "", "value", waits=False)

    with opened(tmp_path, tls=tls) as site:
        assert not garbage_of(connect, site.settle)


@pytest.mark.parametrize("remote", [False, True], ids=["node", "client"])
def test_a_call_without_a_majority_leaves_no_cycle(tmp_path: Path, remote: bool) -> None:
    def fail() -> None:
        for call in (
            lambda: group.execute(Dict.set("k", 1), timeout=0.02),
            lambda: group.execute(Dict.set("k", 1), key="key", timeout=0.02),
            lambda: group.execute_many([Dict.set("k", 1)] * 2, timeout=0.02),
            lambda: group.propose(Dict.set("k", 1), timeout=0.02),
            lambda: group.read(Dict.get("k"), timeout=0.02),
            lambda: group.abandon("key", timeout=0.02),
            lambda: group.create_group("g", kind="dict", timeout=0.02),
            lambda: group.admin.set_quota(1 << 30, timeout=0.02),
            lambda: group.wait_ready(0.02),
        ):
            with contextlib.suppress(paxos.PaxosError, TimeoutError):
                call()

    cluster = book(3)
    at = cluster.pop(3)
    options: dict[str, Any] = {"cluster": cluster, "state_machine": Dict, "kinds": {"dict": Dict}, "mirror": False}
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, serve=at, **options) as node,
        paxos.connect_sync(at, timeout=DEADLINE) as client,
    ):
        group = client if remote else node
        with paxos.SyncNode.open(tmp_path / "2", node_id=2, **options):
            group.execute(Dict.set("k", 0), timeout=DEADLINE)
        assert not garbage_of(fail, group.status)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "TLS"])
def test_a_redis_client_leaves_no_cycle(tmp_path: Path, tls: bool) -> None:
    commands = (
        "HELLO 2",
        "SET k 1",
        "GET k",
        "INCR k",
        "LPUSH k a",
        "NONSENSE",
        "INFO",
        "CLIENT LIST",
        "SCAN 0",
        "WATCH k",
    )
    transaction = "MULTI", "SET k 2", "EXEC", "WATCH k", "MULTI", "GET k"
    authority = certificate(tmp_path / "tls")[0] if tls else None

    def measure(kv: KvServer) -> Counter[str]:
        def connect() -> None:
            with wire(f"127.0.0.1:{kv.address[1]}", authority) as ask:
                for command in (*commands, *transaction):
                    ask(*command.split())

        def settle() -> None:
            wait_until(lambda: not kv.clients.connections, "the connection has ended")
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(DEADLINE)

        return garbage_of(connect, settle)

    async def main() -> Counter[str]:
        async with paxos.Node.open(
            tmp_path / "data", node_id=1, cluster=book(1), state_machine=KvStateMachine, mirror=False
        ) as node:
            await node.wait_ready(DEADLINE)
            kv = KvServer(node, timeout=DEADLINE, access=paxos.Access(tls=tmp_path / "tls") if tls else None)
            await kv.start()
            try:
                return await asyncio.to_thread(measure, kv)
            finally:
                await kv.close()

    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        assert not runner.run(main())
