"""The commands as a user runs them, with real processes, sockets and files."""

import asyncio
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import redis

import paxos
from commands import DEADLINE, one_line, run
from marks import long_cases
from nodes import book, cluster, story, until
from paxos.cli import demo_app, main
from paxos.cli.demo_app import Shop
from paxos.cli.run import serve
from paxos.cli.run_redis_port import _set_lease
from paxos.cli.run_settings import load
from paxos.kv import KvServer, KvStateMachine
from paxos.kv.resp_replies import OK
from paxos.kv.values import OP_GET, encode_exec, encode_key, encode_set
from paxos.remote.server.users import NOBODY
from ports import free_ports
from releases import named
from support.failing import Bug, Sum

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Served:
    """A cluster of one node, served until the end of the block."""

    def __init__(self, data: Path) -> None:
        peer, self.resp = free_ports(2)
        self.arguments = ["run", "--node-id", "1", "--cluster", f"1=127.0.0.1:{peer}", "--path", str(data)]
        self.arguments += [f"--set=redis.bind=127.0.0.1:{self.resp}"]

    def __enter__(self) -> Served:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "paxos", *self.arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        assert self.process.stdout is not None
        self.ready = self.process.stdout.readline()
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        self.process.wait()
        assert self.process.stdout is not None
        self.process.stdout.close()

    def client(self) -> redis.Redis:
        return redis.Redis(port=self.resp, socket_timeout=DEADLINE)


def set_until_ready(client: redis.Redis, key: str, value: str) -> None:
    """Sets a key, and repeats that while the node has no leader yet."""
    deadline = time.monotonic() + DEADLINE
    while time.monotonic() < deadline:
        try:
            client.set(key, value)
        except redis.ConnectionError:
            time.sleep(0.01)
        except redis.ResponseError as error:
            if not str(error).startswith(("UNAVAILABLE", "UNKNOWN")):
                raise
        else:
            return
    raise AssertionError("the node never became available")


@pytest.mark.parametrize("number", [signal.SIGTERM, *long_cases(signal.SIGINT)])
def test_run_stops_at_a_signal_and_starts_again(tmp_path: Path, number: signal.Signals) -> None:
    with Served(tmp_path / "data") as served:
        assert f"127.0.0.1:{served.resp}" in served.ready
        with served.client() as client:
            set_until_ready(client, "k", "v")
        served.process.send_signal(number)
        assert served.process.wait(DEADLINE) == 0
    with served, served.client() as client:
        set_until_ready(client, "other", "w")
        assert client.get("k") == b"v"


@pytest.mark.long
def test_one_node_runs_a_class_a_kind_a_database_and_redis(tmp_path: Path) -> None:
    """The module is beside the file of settings, and not in the current folder."""
    (tmp_path / "beside.py").write_text(Path(demo_app.__file__).read_text())
    (tmp_path / "node.toml").write_text('kinds.tenant = "beside:Shop"\ndatabases = ["orders"]')
    served = Served(tmp_path / "new/data")
    served.arguments += [str(tmp_path / "node.toml"), "--app", "beside:Shop"]
    with served, served.client() as keys, paxos.connect_sync(f"unix:{tmp_path}/new/data.sock") as client:
        assert {group.name: group.kind for group in client.groups()} == {"orders": "sql", "redis": "redis"}
        for group in client, client.create_group("ada", kind="tenant", timeout=DEADLINE):
            group.execute(Shop.order("tea"), timeout=DEADLINE)
            assert group.read(Shop.counts(["tea"]), timeout=DEADLINE) == [1]
        set_until_ready(keys, "k", "v")
        assert client.group("redis").read(encode_key(OP_GET, b"k"), timeout=DEADLINE) == b"v"


@story
async def test_redis_clients_get_answers_before_the_group_of_the_keys_exists(tmp_path: Path) -> None:
    options = {"node_id": 1, "cluster": book(1), "kinds": {"redis": KvStateMachine}}
    async with paxos.Node.open(tmp_path, **options) as node:
        await node.wait_ready(DEADLINE)
        server = KvServer(node, group=lambda: node.group("redis"), timeout=DEADLINE)
        assert "paxos_leader_id:0" in server.info(["paxos"], NOBODY)
        assert "UNAVAILABLE" in str(await server.log(encode_set(b"k", b"v", 0)))
        await (await node.create_group("redis", kind="redis", timeout=DEADLINE)).wait_ready(DEADLINE)
        assert await server.log(encode_set(b"k", b"v", 0)) == OK
        assert "paxos_leader_id:1" in server.info(["paxos"], NOBODY)


@pytest.mark.parametrize("in_checkpoint", [False, True])
def test_a_forgotten_state_machine_loses_no_data(tmp_path: Path, in_checkpoint: bool) -> None:
    """``paxos run`` always gives kinds, so the node starts. Only a typed class has a schema that prevents this."""
    options = {"node_id": 1, "cluster": book(1), "kinds": {"redis": KvStateMachine}, "mirror": False}
    with paxos.SyncNode.open(tmp_path, state_machine=KvStateMachine, **options) as node:
        node.execute(encode_set(b"k", b"v", 0), timeout=DEADLINE)
        if in_checkpoint:
            node.admin.checkpoint()
    with paxos.SyncNode.open(tmp_path, check_results=False, **options) as node:
        node.create_group("redis", kind="redis", timeout=DEADLINE)
        with pytest.raises(paxos.PaxosError, match="with its state_machine="):
            node.admin.checkpoint()
    with paxos.SyncNode.open(tmp_path, state_machine=KvStateMachine, **options) as node:
        node.wait_ready(DEADLINE)
        assert node.read(encode_key(OP_GET, b"k"), timeout=DEADLINE) == b"v"


def test_run_makes_no_folder_on_a_volume_that_is_missing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*Served(tmp_path / "new/data").arguments, f"--set=require_mount={tmp_path}"]) == 1
    assert "nothing is mounted there" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


@pytest.mark.long
def test_run_refuses_a_directory_of_another_node_or_in_use(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with Served(data) as served:
        other = Served(data)
        second = run(*other.arguments)
        assert second.returncode == 1
        assert str(data) in one_line(second.stderr)
        served.process.terminate()
        assert served.process.wait(DEADLINE) == 0
    peer, resp = free_ports(2)
    third = run("run", "--node-id", "2", "--cluster", f"2=127.0.0.1:{peer}", "--path", str(data),
                f"--set=redis.bind=127.0.0.1:{resp}")  # fmt: skip
    assert third.returncode == 1
    assert str(data) in one_line(third.stderr)


@pytest.mark.long
def test_run_waits_for_the_name_of_its_address_for_clients(tmp_path: Path) -> None:
    served = Served(tmp_path / "data")
    arguments = [*served.arguments[:-1], f"--set=redis.bind=not-yet.invalid:{served.resp}"]
    with subprocess.Popen([sys.executable, "-m", "paxos", *arguments], stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert "own name 'not-yet.invalid' does not resolve" in process.stderr.readline()
        process.terminate()
        assert process.wait(DEADLINE) == 0


@pytest.mark.long
def test_run_ends_without_its_directory_but_not_at_sighup(tmp_path: Path) -> None:
    with Served(tmp_path / "data") as served, served.client() as client:
        set_until_ready(client, "k", "v")
        served.process.send_signal(signal.SIGHUP)
        assert client.get("k") == b"v"
        # The node may make files meanwhile, so some directories may stay.
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
        assert served.process.wait(DEADLINE) == 74


class Poisoned(KvStateMachine):
    """A state machine with a bug."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        for value in values:
            if b"poison" in value:
                raise ZeroDivisionError
        return super().apply_batch(instance, values)


def test_run_builds_its_state_again_after_a_value_was_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    peer, resp = free_ports(2)
    flags = {
        "node_id": "1",
        "cluster": f"1=127.0.0.1:{peer}",
        "path": f"{tmp_path}/1",
        "redis.bind": f"127.0.0.1:{resp}",
    }
    settings = load(None, flags)
    said: list[str] = []

    async def body() -> None:
        stop = asyncio.Event()
        running = asyncio.create_task(serve(settings, {"kinds": {"redis": Poisoned}}, said.append, stop))
        await until(lambda: bool(said), "the node is ready")
        with redis.Redis(port=resp, socket_timeout=DEADLINE) as client:
            await asyncio.to_thread(set_until_ready, client, "a", "1")
            with pytest.raises(redis.ResponseError):
                await asyncio.to_thread(client.set, "b", "poison")
        found = re.search(r"paxos (admin skip \d+ \d+ \w+ --group redis)", caplog.text)
        assert found is not None
        assert await asyncio.to_thread(main, [*found[1].split(), "--at", settings.serve]) == 0
        await until(lambda: len(said) == 2, "the node is ready again")
        with redis.Redis(port=resp, socket_timeout=DEADLINE) as client:
            await asyncio.to_thread(set_until_ready, client, "c", "2")
            assert await asyncio.to_thread(client.mget, ["a", "b", "c"]) == [b"1", None, b"2"]
        stop.set()
        await running

    asyncio.run(body())


@contextlib.asynccontextmanager
async def running(tmp_path: Path, **flags: str) -> AsyncIterator[paxos.Client]:
    """Runs the service of one node in this process, and yields a client."""
    settings = load(None, {"node_id": "1", "cluster": f"1={book(1)[1]}", "path": f"{tmp_path}/1", **flags})
    stop = asyncio.Event()
    task = asyncio.create_task(serve(settings, {"kinds": {"redis": Poisoned, "sql": Shop}}, print, stop))
    try:
        async with await paxos.connect(settings.serve, timeout=DEADLINE) as client:
            yield client
    finally:
        stop.set()
        await task


async def until_in_thread(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(0.01)


def test_the_redis_port_outlives_its_group_and_a_database_that_cannot_be_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with running(tmp_path) as client:
            await client.create_group("taken", kind="redis", timeout=DEADLINE)
        (port,) = free_ports(1)
        async with running(tmp_path, databases="taken", **{"redis.bind": f"127.0.0.1:{port}"}) as client:
            with redis.Redis(port=port, socket_timeout=DEADLINE) as keys:
                await asyncio.to_thread(set_until_ready, keys, "old", "1")
                await client.drop_group("redis", timeout=DEADLINE)
                await client.create_group("redis", kind="redis", timeout=DEADLINE)  # as the start of another node does
                await asyncio.to_thread(set_until_ready, keys, "new", "2")
                assert await asyncio.to_thread(keys.mget, ["old", "new"]) == [None, b"2"]
                await until_in_thread(lambda: keys.info("memory")["maxmemory"])

    monkeypatch.setattr("paxos.cli.run_redis_port.WATCH_EVERY_SECONDS", 0.01)
    asyncio.run(body())


@pytest.mark.parametrize(("databases", "status"), [("", 503), ("orders", 200)])
def test_a_node_with_nothing_but_keys_is_not_ready_without_them(tmp_path: Path, databases: str, status: int) -> None:
    port, metrics = free_ports(2)

    def readyz() -> int:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", metrics, timeout=DEADLINE)) as page:
            page.request("GET", "/readyz")
            return page.getresponse().status

    async def body() -> None:
        flags = {"redis.bind": f"127.0.0.1:{port}", "metrics": f"127.0.0.1:{metrics}", "databases": databases}
        async with running(tmp_path, **flags) as client:
            group = await client.create_group("redis", kind="redis", timeout=DEADLINE)
            await until_in_thread(lambda: readyz() == 200)
            with pytest.raises(paxos.OutcomeUnknown):
                await group.propose(encode_set(b"k", b"poison", 0), timeout=DEADLINE)
            assert await asyncio.to_thread(readyz) == status
            await client.drop_group("redis", force=True, timeout=DEADLINE)
            assert await asyncio.to_thread(readyz) == status

    asyncio.run(body())


@story
async def test_the_redis_port_leaves_a_group_of_another_kind_alone(tmp_path: Path) -> None:
    async with running(tmp_path) as client:
        await client.create_group("redis", kind="sql", timeout=DEADLINE)
    (port,) = free_ports(1)
    async with running(tmp_path, **{"redis.bind": f"127.0.0.1:{port}"}) as client:
        await client.group("redis").wait_ready(DEADLINE)
        with redis.Redis(port=port, socket_timeout=DEADLINE) as keys:
            for command in "SET k v", "GET k", "CLUSTER SLOTS", "CONFIG SET maxmemory 1gb":
                with pytest.raises(redis.ResponseError, match="no group 'redis' of the kind 'redis'"):
                    await asyncio.to_thread(keys.execute_command, *command.split())
            assert (await asyncio.to_thread(keys.info))["paxos_leader_id"] == 0
            await client.drop_group("redis", timeout=DEADLINE)
            await asyncio.to_thread(set_until_ready, keys, "k", "v")


def test_a_client_cannot_stop_the_keys_with_a_value_of_a_later_release(tmp_path: Path) -> None:
    good = encode_set(b"k", b"v", 0)

    async def body() -> None:
        async with running(tmp_path) as client:
            group = await client.create_group("redis", kind="redis", timeout=DEADLINE)
            for call in (
                lambda value: group.execute(value, timeout=DEADLINE),
                lambda value: group.execute(value, key="key", timeout=DEADLINE),
                lambda value: group.propose(value, timeout=DEADLINE),
                lambda value: group.propose_many([good, value], timeout=DEADLINE),
            ):
                for value in b"\xffgarbage", good[:1] + b"\xff", encode_exec(b"", True, {}, [good, b"\xff"]):
                    with pytest.raises(paxos.InvalidValue, match="this release knows"):
                        await call(value)
            await group.execute(encode_exec(b"", True, {}, [good]), key="key", timeout=DEADLINE)
            assert await group.read(encode_key(OP_GET, b"k"), timeout=DEADLINE) == b"v"

    asyncio.run(body())


@pytest.mark.parametrize(("more", "words"), [({}, "is not ready"), ({"auto_init": "false"}, "waits for its cluster")])
def test_the_first_node_says_whether_it_waits_for_an_operator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: dict[str, str], words: str
) -> None:
    monkeypatch.setattr("paxos.cli.run._WARN_EVERY_SECONDS", 0.01)
    cluster = ",".join(f"{node}={address}" for node, address in book(3).items())
    settings = load(None, {"node_id": "1", "cluster": cluster, "path": f"{tmp_path}/1", **more})
    said: list[str] = []
    stop = asyncio.Event()
    asyncio.run(serve(settings, {"state_machine": Shop}, lambda line: (said.append(line), stop.set()), stop))
    assert words in said[0]


def test_a_node_without_auto_init_is_ready_when_its_cluster_exists(tmp_path: Path) -> None:
    options = {"node_id": "1", "cluster": f"1={book(1)[1]}", "path": f"{tmp_path}/1"}

    def first_line(auto_init: str) -> str:
        said: list[str] = []
        stop, settings = asyncio.Event(), load(None, {**options, "auto_init": auto_init})
        asyncio.run(serve(settings, {"state_machine": Shop}, lambda line: (said.append(line), stop.set()), stop))
        return said[0]

    assert "is ready" in first_line("true")
    assert "is ready" in first_line("false")


@story
async def test_a_node_whose_class_applies_nothing_does_not_say_that_it_is_ready(tmp_path: Path) -> None:
    async with running(tmp_path) as client:
        await client.create_group("db", kind="redis", timeout=DEADLINE)
    settings = load(None, {"node_id": "1", "cluster": f"1={book(1)[1]}", "path": f"{tmp_path}/1"})
    said: list[str] = []
    stop = asyncio.Event()
    machines = {"state_machine": Shop, "kinds": {"redis": Poisoned}}
    task = asyncio.create_task(serve(settings, machines, said.append, stop))
    await until(lambda: bool(said), "the node has started")
    stop.set()
    await task
    assert "is ready" not in said[0]
    assert "its class is refused" in said[0]


@named("Stock")
class Loose(paxos.Replicated):
    counts: paxos.Table[str, int | None]

    @paxos.command
    def put(self, count: int | None) -> None:
        self.counts["a"] = count


@named("Stock")
class Strict(paxos.Replicated):
    counts: paxos.Table[str, int]

    @paxos.command
    def put(self, count: int) -> None:
        self.counts["a"] = count


@pytest.mark.parametrize("group", ["", "named"])
def test_a_refused_node_says_so_and_is_ready_only_after_the_repair(tmp_path: Path, group: str) -> None:
    addresses, said = book(2), list[str]()

    def machines(cls: type) -> dict[str, Any]:
        return {"kinds": {"stock": cls}} if group else {"state_machine": cls}

    async def body() -> None:
        async with paxos.Node.open(tmp_path / "1", node_id=1, cluster=addresses, **machines(Loose)) as node:
            async with paxos.Node.open(tmp_path / "2", node_id=2, cluster=addresses, **machines(Loose)):
                stock = await node.create_group(group, kind="stock", timeout=DEADLINE) if group else node
                await stock.execute(Loose.put(None), timeout=DEADLINE)
            both = ",".join(f"{id_}={address}" for id_, address in addresses.items())
            settings, stop = load(None, {"node_id": "2", "cluster": both, "path": f"{tmp_path}/2"}), asyncio.Event()
            task = asyncio.create_task(serve(settings, machines(Strict), said.append, stop))
            try:
                await until(lambda: any(re.search("is ready|is refused", line) for line in said), "the verdict")
                assert "node 2 is not ready: its class is refused, or cannot be made (see its log)" in said[-1]
                await stock.execute(Loose.put(1), timeout=DEADLINE)
                await until(lambda: "node 2 is ready at" in said[-1], "the node is ready")
            finally:
                stop.set()
                await task

    asyncio.run(body())
    assert sum("is refused" in line for line in said) == 1


def test_a_node_is_not_ready_before_its_replay_has_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked, said, status = threading.Event(), list[str](), paxos.Node.status

    class Late(Sum):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> int:
            assert asked.wait(DEADLINE)
            raise Bug

    async def status_before_failure(node: paxos.Node) -> paxos.NodeStatus:
        found = await status(node)
        asked.set()
        return found

    async def body() -> None:
        addresses, stop = book(1), asyncio.Event()
        async with paxos.Node.open(tmp_path / "1", node_id=1, cluster=addresses, state_machine=Sum) as node:
            await node.execute(b"1", timeout=DEADLINE)
        monkeypatch.setattr(paxos.Node, "status", status_before_failure)
        settings = load(None, {"node_id": "1", "cluster": f"1={addresses[1]}", "path": f"{tmp_path}/1"})
        task = asyncio.create_task(serve(settings, {"state_machine": Late}, said.append, stop))
        await until(lambda: bool(said), "the node has started")
        stop.set()
        await task

    asyncio.run(body())
    assert "applies no values" in said[0]


def test_run_ends_if_its_maintenance_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise ZeroDivisionError

    async def body() -> None:
        settings = load(None, {"node_id": "1", "cluster": f"1={book(1)[1]}", "path": f"{tmp_path}/1"})
        task = asyncio.create_task(serve(settings, {"state_machine": Shop}, print, asyncio.Event()))
        await until(task.done, "the service ends")
        assert isinstance(task.exception(), ZeroDivisionError)

    monkeypatch.setattr("paxos.cli.run._get_ready", fail)
    asyncio.run(body())


@pytest.mark.long
def test_demo_proves_that_nothing_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAXOS_PATH", "/dev/null/data-of-a-real-node")
    done = run("demo", "--json", "--seconds", "0.5")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["ok"]
    assert report["acknowledged"] > 0
    assert report["missing"] == report["repeated"] == 0
    assert report["killed_node"] != report["new_leader"]
    assert len(set(report["checksums"].values())) == 1
    assert len(report["checksums"]) == 3


@pytest.mark.long
def test_demo_with_keep_leaves_a_running_cluster(tmp_path: Path) -> None:
    done = run("demo", "--json", "--keep", "--seconds", "0.5", "--data", str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    nodes = json.loads(done.stdout)["nodes"]
    try:
        for node in nodes.values():
            with paxos.connect_sync(node["address"], timeout=DEADLINE) as client:
                client.execute(Shop.order("after all"), timeout=DEADLINE)
    finally:
        for node in nodes.values():
            os.kill(node["pid"], signal.SIGKILL)


def processes_that_name(path: Path) -> list[int]:
    """The running processes with ``path`` in their command line."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and str(path).encode() in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
        except FileNotFoundError, ProcessLookupError:
            continue  # it has ended since it was listed
    return found


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("command", ["demo", "bench"])
def test_an_interrupted_demo_or_bench_ends_its_nodes(tmp_path: Path, command: str, number: signal.Signals) -> None:
    with subprocess.Popen(
        [sys.executable, "-m", "paxos", command, "--data", str(tmp_path)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        # A test runner in the background may ignore Ctrl-C, and child processes inherit that.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    ) as process:
        deadline = time.monotonic() + DEADLINE
        while len(processes_that_name(tmp_path)) < 4 and time.monotonic() < deadline:
            time.sleep(0.005)
        process.send_signal(number)
        assert process.wait(DEADLINE) == (143 if number == signal.SIGTERM else 130)
        assert processes_that_name(tmp_path) == []
        assert process.stderr is not None
        assert "Traceback" not in process.stderr.read()


@pytest.mark.parametrize(
    "extra",
    [
        [],
        *long_cases(
            ["--remote", "--batch", "5", "--clients", "4", "--loop", "uvloop"], ["--groups", "2", "--clients", "4"]
        ),
    ],
)
def test_bench_counts_the_costs_of_a_value(extra: list[str]) -> None:
    done = run("bench", "--json", "--seconds", "0.3", "--warmup", "0.1", *extra)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    keys = "values_per_s p50_ms p99_ms rtts_per_value messages_per_value log_writes_per_value_per_node bytes_per_value"
    for key in keys.split():
        assert result[key] > 0, key
    assert result["loop"] == ("uvloop" if "uvloop" in extra else "asyncio")
    assert result["groups"] == (2 if "--groups" in extra else 0)
    if not extra:
        assert result["rtts_per_value"] == 1


@story
async def test_a_leader_without_leases_ends_a_lease_of_earlier_options(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as nodes:
        await nodes[1].admin.set_lease(20)
        assert (await nodes[1].status()).lease == 20
        task = asyncio.create_task(_set_lease(nodes[1], 0.0))
        await until(lambda: nodes[1].status().result().lease == 0, "the options of the leader apply")
        task.cancel()


@pytest.mark.long
def test_a_node_serves_and_ends_although_nobody_reads_its_output(tmp_path: Path) -> None:
    """A hanging log collector must not stop a node. The node must also end if its log fails."""
    served = Served(tmp_path / "data")
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    while True:
        try:
            os.write(writer, bytes(4096))
        except BlockingIOError:
            break
    os.set_blocking(writer, True)
    command = [sys.executable, "-m", "paxos", *served.arguments]
    with subprocess.Popen(command, stdout=writer, stderr=writer) as process, served.client() as client:
        try:
            set_until_ready(client, "k", "v")
            process.send_signal(signal.SIGHUP)  # the node logs a message
            assert client.get("k") == b"v"
            shutil.rmtree(tmp_path / "data", ignore_errors=True)
            assert process.wait(DEADLINE) == -signal.SIGALRM
        finally:
            process.kill()
    os.close(reader)
    os.close(writer)


@pytest.mark.long
def test_no_file_of_a_node_takes_the_place_of_a_closed_stream(tmp_path: Path) -> None:
    served = Served(tmp_path / "data")
    command = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "-", sys.executable, "-m", "paxos", *served.arguments]
    with subprocess.Popen(command) as process, served.client() as client:
        try:
            set_until_ready(client, "k", "v")
            assert {os.readlink(f"/proc/{process.pid}/fd/{stream}") for stream in range(3)} == {"/dev/null"}
        finally:
            process.kill()
