"""Clusters of real node processes for tests: they are started, killed, paused and lose power, and always ended.

    cluster = Cluster(folder); cluster.start(); cluster.wait_ready()
    load = Load(cluster); load.wait(100); cluster.kill_all(); cluster.start(); cluster.wait_ready()
    load.check()
    cluster.close()

No code here sleeps for a fixed time. Every wait is for a condition, and only a broken node reaches the deadline.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import shim
from ports import free_port

DEADLINE = 60.0  # seconds; this is long, since a busy machine is not a failure
TOP = Path(__file__).resolve().parent.parent.parent


def wait_until(check: Callable[[], Any], what: str, deadline: float = DEADLINE) -> Any:
    """Calls ``check`` until it returns a true value, and returns that. Raises AssertionError after ``deadline``
    seconds."""
    end = time.monotonic() + deadline
    pause = threading.Event()
    while True:
        result = check()
        if result:
            return result
        if time.monotonic() > end:
            raise AssertionError(f"not within {deadline:.0f} s: {what}")
        pause.wait(0.02)


def parse_info(text: bytes | str) -> dict[str, str]:
    """The fields of an INFO reply as text. A checksum such as 12e45678 must not become a number."""
    lines = (text.decode() if isinstance(text, bytes) else text).splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line and not line.startswith("#"))


def connect(host: str, port: int, timeout: float, password: str | None = None) -> redis.Redis:
    """A new connection, which never sends a command twice."""
    client = redis.Redis(
        host=host,
        port=port,
        password=password,
        socket_timeout=timeout,
        socket_connect_timeout=timeout,
        retry=Retry(NoBackoff(), 0),
        single_connection_client=True,
    )
    client.set_response_callback("INFO", lambda reply, **_: parse_info(reply))
    return client


class Node:
    """One ``paxos run`` process and its directory. Only one thread may use it, except for ``client()``."""

    def __init__(self, cluster: Cluster, node_id: int, host: str, port: int, resp: int) -> None:
        self.cluster = cluster
        self.id = node_id
        self.host = host
        self.address = f"{host}:{port}"
        self.resp = resp
        self.password = None if host.startswith("127.") else "for-tests"  # other addresses are refused without one
        self.base = cluster.base / f"node{node_id}"
        self.data = self.base / "data"
        self.serve = f"unix:{self.data}.sock"  # for paxos.connect, and for the commands of operators
        self.state = self.base / "power"
        self.trace = self.base / "trace"
        self.output = self.base / "output"
        self.base.mkdir(parents=True)
        self.data.mkdir()
        self.state.mkdir()
        self.process: subprocess.Popen[bytes] | None = None
        self.pids: list[int] = []

    def arguments(self) -> list[str]:
        """The arguments of Python that run this node."""
        command = [
            "-m", "paxos", "run", "--node-id", str(self.id), "--cluster", self.cluster.addresses(),
            "--path", str(self.data), f"--set=redis.bind={self.host}:{self.resp}", *self.cluster.arguments,
        ]  # fmt: skip
        if self.password is not None:
            (self.base / "password").write_text(self.password)
            command += ["--set=redis.password_file=password"]
            (self.base / "secret").write_text("5e" * 32)  # so the tests in network namespaces run over TLS
            command += ["--set=secret=secret", "--set=auto_init=true"]
        return command

    def spawn(self, arguments: Sequence[str]) -> subprocess.Popen[bytes]:
        """Starts Python on the machine of this node: with its network, its disk and its output."""
        command = [*self.cluster.prefixes.get(self.id, ()), sys.executable, *arguments]
        environment = {**os.environ, **self.cluster.environment_of(self)}
        # The sources beside these tests come before an installed package.
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TOP), environment.get("PYTHONPATH", "")]))
        with self.output.open("ab") as output:
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=self.base, env=environment
            )

    def start(self) -> None:
        assert self.process is None, f"node {self.id} is already running"
        self.process = self.spawn(self.arguments())
        self.pids.append(self.process.pid)

    def kill(self) -> None:
        """Sends SIGKILL and waits for the end. Does nothing if the process is not running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait(DEADLINE)
            self.process = None

    def stop(self) -> int:
        """Sends SIGTERM, and returns the exit status."""
        assert self.process is not None, f"node {self.id} is not running"
        self.process.terminate()
        status = self.process.wait(DEADLINE)
        self.process = None
        return status

    def pause(self) -> None:
        assert self.process is not None, f"node {self.id} is not running"
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self.process is not None, f"node {self.id} is not running"
        self.process.send_signal(signal.SIGCONT)

    def client(self, timeout: float = 30.0) -> redis.Redis:
        """A new connection, which never sends a command twice."""
        return connect(self.host, self.resp, timeout, self.password)

    def info(self) -> dict[str, str] | None:
        """The fields of ``INFO paxos``, which are those of the group ``redis``, or None if the node does not answer now."""
        try:
            with contextlib.closing(self.client(timeout=5.0)) as client:
                fields: dict[str, str] = client.execute_command("INFO", "paxos")
                return fields
        except redis.RedisError, OSError:
            return None

    def last_words(self) -> str:
        text = self.output.read_text(errors="replace") if self.output.exists() else ""
        return f"--- node {self.id}, last lines:\n" + "\n".join(text.splitlines()[-12:])

    def check_alive(self) -> None:
        if self.process is not None and self.process.poll() is not None:
            raise AssertionError(f"node {self.id} ended by itself with {self.process.returncode}\n{self.last_words()}")


class Cluster:
    """Nodes 1 to ``size`` on loopback ports, with their files below ``base``, which must not exist.

    - ``library``: the nodes run under the power-loss library (``shim.build``).
    - ``lie``, ``direct``, ``slow``, ``trace``: see ``shim``.
    - ``arguments``: more arguments of ``paxos run``.
    - ``hosts``: the address of each node, if it is not the loopback address.
    - ``prefixes``: words before the command of each node (see ``netns``).
    """

    node_class = Node

    def __init__(
        self,
        base: Path,
        *,
        size: int = 3,
        library: Path | None = None,
        lie: bool = False,
        direct: bool = True,
        slow: bool = False,
        trace: bool = False,
        undo: bool = True,
        arguments: Sequence[str] = (),
        hosts: Mapping[int, str] | None = None,
        prefixes: Mapping[int, Sequence[str]] | None = None,
    ) -> None:
        self.base = base
        self.library = library
        self.lie = lie
        self.direct = direct
        self.slow = slow
        self.trace = trace
        self.undo = undo
        self.arguments = list(arguments)
        self.prefixes = prefixes or {}
        self.nodes: dict[int, Node] = {
            i: self.node_class(self, i, (hosts or {}).get(i, "127.0.0.1"), free_port(), free_port())
            for i in range(1, size + 1)
        }

    def __iter__(self):  # type: ignore[no-untyped-def]
        return iter(self.nodes.values())

    def addresses(self) -> str:
        return ",".join(f"{node.id}={node.address}" for node in self.nodes.values())

    def environment_of(self, node: Node) -> Mapping[str, str]:
        if self.library is None:
            return {}
        return shim.environment(
            self.library,
            node.data,
            state=node.state if self.undo else None,
            trace=node.trace if self.trace else None,
            lie=self.lie,
            direct=self.direct,
            slow=self.slow,
        )

    def running(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.process is not None]

    def start(self) -> None:
        for node in self.nodes.values():
            if node.process is None:
                node.start()

    def kill_all(self) -> None:
        """Kills all nodes at once: all signals are sent before any process is waited for."""
        for node in self.running():
            assert node.process is not None
            node.process.kill()
        for node in self.running():
            node.kill()

    def power_loss(self) -> list[shim.Loss]:
        """Removes from every directory what was not durable (see ``shim.power_loss``). Call it after ``kill_all``."""
        assert not self.running(), "end all processes before power_loss"
        return [shim.power_loss(node.data, node.state) for node in self]

    def close(self) -> None:
        self.kill_all()

    def info(self) -> dict[int, dict[str, str]]:
        return {node.id: fields for node in self.running() if (fields := node.info()) is not None}

    def wait_ready(self, deadline: float = DEADLINE) -> Node:
        """Waits until the running nodes answer, agree on a running leader, and take a write. Returns the leader."""

        def agreed() -> Node | None:
            for node in self.running():
                node.check_alive()
            infos = self.info()
            leaders = {fields["paxos_leader_id"] for fields in infos.values()}
            if len(infos) != len(self.running()) or len(leaders) != 1:
                return None
            leader = self.nodes.get(int(leaders.pop()))
            return leader if leader is not None and leader.process is not None and self.writes(leader) else None

        try:
            node: Node = wait_until(agreed, "the nodes agree on a leader and take a write", deadline)
            return node
        except AssertionError as error:
            raise AssertionError(f"{error}\n" + "\n".join(node.last_words() for node in self)) from None

    def writes(self, node: Node) -> bool:
        """Whether a write through this node succeeds now."""
        try:
            with contextlib.closing(node.client()) as client:
                return bool(client.set("ready", str(time.monotonic_ns())))
        except redis.RedisError, OSError:
            return False

    def wait_level(self, deadline: float = DEADLINE) -> dict[int, dict[str, str]]:
        """Waits until all running nodes have applied the same number of instances with the same chain checksum.

        Equal numbers with different checksums fail at once, because the nodes have diverged.
        """

        def level() -> dict[int, dict[str, str]] | None:
            infos = self.info()
            states = {(fields["paxos_applied"], fields["paxos_checksum"]) for fields in infos.values()}
            assert len(states) == len({applied for applied, _ in states}), f"the nodes have diverged: {states}"
            return infos if len(infos) == len(self.running()) and len(states) == 1 else None

        infos: dict[int, dict[str, str]] = wait_until(level, f"the nodes have caught up: {self.info()}", deadline)
        return infos


class MakeCluster(Protocol):
    """The fixture ``make_cluster``. It takes the options of ``Cluster``. With ``start=False`` the test starts the
    nodes."""

    def __call__(self, *, start: bool = True, **options: Any) -> Cluster: ...


class Load:
    """Writers, each in a thread of its own, that send every write to a random node.

    A write is a SET of a new key or an RPUSH of a new token to one list. Acknowledged writes are remembered. A write
    that ended in an error may or may not have been executed. Nothing is sent twice.

    The writers run at full speed during :meth:`wait` and for ``AHEAD`` more writes, so the next fault meets the full
    load. After that they slow down, and leave the processors to the nodes that start or catch up.
    """

    LIST = "load:list"
    AHEAD = 200
    count = 0

    def __init__(self, cluster: Cluster, writers: int = 4) -> None:
        self.cluster = cluster
        Load.count += 1
        self.name = f"load{Load.count}"
        self.keys: dict[str, str] = {}
        self.tokens: dict[int, list[str]] = {writer: [] for writer in range(writers)}
        self.errors: Counter[str] = Counter()
        self._numbers = dict.fromkeys(range(writers), 0)
        self._ended = threading.Event()
        self._changed = threading.Condition()
        self._acknowledged = 0
        self._wanted = 0
        self._threads: list[threading.Thread] = []
        self.broken: list[BaseException] = []

    def start(self) -> None:
        self._ended.clear()
        self._threads = [threading.Thread(target=self._run, args=(writer,), daemon=True) for writer in self._numbers]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join(DEADLINE)
            assert not thread.is_alive(), "a writer hangs: a node neither answered nor closed the connection"
        self._threads = []
        if self.broken:
            raise AssertionError(f"a writer broke: {self.broken[0]!r}") from self.broken[0]

    def wait(self, more: int, deadline: float = DEADLINE) -> None:
        """Waits until ``more`` further writes are acknowledged."""
        with self._changed:
            wanted = self._wanted = self._acknowledged + more
            done = self._changed.wait_for(lambda: self._acknowledged >= wanted or bool(self.broken), deadline)
        if not done:
            words = "\n".join(node.last_words() for node in self.cluster)
            raise AssertionError(f"{more} writes not acknowledged within {deadline:.0f} s; {self.errors}\n{words}")

    def _run(self, writer: int) -> None:
        clients: dict[int, redis.Redis] = {}
        choose = random.Random()
        try:
            while not self._ended.is_set():
                number = self._numbers[writer] = self._numbers[writer] + 1
                node = choose.choice(list(self.cluster.nodes.values()))
                token = f"{self.name}:{writer}:{number}"
                try:
                    client = clients.get(node.id)
                    if client is None:
                        client = clients[node.id] = node.client()
                    if number % 2:
                        value = token.ljust(20, ".")
                        client.set(token, value)
                        self.keys[token] = value
                    else:
                        client.rpush(self.LIST, token)
                        self.tokens[writer].append(token)
                except (redis.RedisError, OSError) as error:
                    self.errors[f"{type(error).__name__}: {str(error).split(' ')[0]}"] += 1
                    if not isinstance(error, redis.ResponseError):
                        if (broken := clients.pop(node.id, None)) is not None:
                            broken.close()
                        self._ended.wait(0.01)  # a node that is down refuses at once, so this avoids a tight loop
                else:
                    with self._changed:
                        self._acknowledged += 1
                        self._changed.notify_all()
                    if self._acknowledged > self._wanted + self.AHEAD:
                        self._ended.wait(0.02)
        except BaseException as error:
            self.broken.append(error)
            with self._changed:
                self._changed.notify_all()
            raise
        finally:
            for client in clients.values():
                client.close()

    def check(self, node: Node | None = None) -> None:
        """Checks that the node holds every acknowledged write once, and that the writes of each writer are in order.

        The AssertionError names a lost write.
        """
        node = node or random.choice(self.cluster.running())
        with contextlib.closing(node.client()) as client:
            keys = list(self.keys)
            for start in range(0, len(keys), 500):
                part = keys[start : start + 500]
                found = [None if value is None else value.decode() for value in client.mget(part)]
                lost = [key for key, value in zip(part, found, strict=True) if value != self.keys[key]]
                assert not lost, f"lost: {len(lost)} acknowledged writes, the first is {lost[0]}"
            present = [token.decode() for token in client.lrange(self.LIST, 0, -1)]
        twice = [token for token, times in Counter(present).items() if times > 1]
        assert not twice, f"applied more than once: {twice[:5]}"
        place = {token: index for index, token in enumerate(present)}
        for tokens in self.tokens.values():
            lost = [token for token in tokens if token not in place]
            assert not lost, f"lost: {len(lost)} acknowledged tokens, the first is {lost[0]}"
            places = [place[token] for token in tokens]
            assert places == sorted(places), "acknowledged writes of one writer are in another order"
