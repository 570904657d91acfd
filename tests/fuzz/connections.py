"""The targets ``serve``, ``redis``, ``metrics`` and ``peers``. Each input is one TCP connection to a real node.

The node serves many inputs, because a start takes as long as hundreds of them. So a failure may need earlier inputs, too.
"""

import asyncio
import logging
import shutil
import socket
import struct
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import paxos
from frames import resealed
from fuzz.app import CUT, Box, Shop
from paxos.kv import KvServer, KvStateMachine
from ports import free_port

#: Separates the words of a command. ``CUT`` separates commands and frames.
SPACE = b"\xfe "
#: In a frame, these stand for the halves of the cluster token and of the incarnation of node 2.
SECRETS = b"SIG-HIGH", b"SIG--LOW", b"INC-HIGH", b"INC--LOW"
DEADLINE_SECONDS = 120.0
#: After so many inputs or bytes, a new node begins. Otherwise a short input could ask for a large state.
NODE_INPUTS, NODE_BYTES = 1000, 4 << 20
TUNING = paxos.Tuning(segment_bytes=4 << 20, batch_bytes=1 << 16)
OPTIONS = {"mirror": False, "max_value": 1 << 20, "tuning": TUNING}


def commands(data: bytes) -> bytes:
    """Adds the lengths of the Redis protocol to each part that has several words. Other parts stay as they are."""
    sent = bytearray()
    for part in data.split(CUT):
        if SPACE not in part:
            sent += part
            continue
        # After an unfinished line, the server would read each word as two commands. They would exceed the time limit.
        if sent and not sent.endswith(b"\n"):
            sent += b"\r\n"
        words = [b"$%d\r\n%b\r\n" % (len(word), word) for word in part.split(SPACE)]
        sent += b"*%d\r\n" % len(words) + b"".join(words)
    return bytes(sent)


class Tracebacks(logging.Handler):
    """Collects the exceptions that the node or its event loop only logs."""

    def __init__(self, ignored: tuple[type[BaseException], ...] = (paxos.PaxosError,)) -> None:
        super().__init__(logging.ERROR)
        self._ignored = ignored
        self.found: list[BaseException] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and not isinstance(record.exc_info[1], self._ignored):
            self.found.append(record.exc_info[1])


class Port:
    """A target. Call ``prepare`` before each input, and ``close`` at the end."""

    def __init__(self) -> None:
        self._runner, self._stack, self._tracebacks = asyncio.Runner(), AsyncExitStack(), Tracebacks()
        self._inputs_left = self._bytes_left = 0

    def prepare(self) -> None:
        if min(self._inputs_left, self._bytes_left) <= 0:
            self._runner.run(self._renew())

    def close(self) -> None:
        self._runner.run(self._stack.aclose())
        self._runner.close()

    def run(self, talk: Awaitable[bytes]) -> bytes:
        return self._runner.get_loop().run_until_complete(asyncio.wait_for(talk, DEADLINE_SECONDS))

    def __call__(self, data: bytes) -> bytes:
        """Returns what the node has sent."""
        self._inputs_left -= 1
        self._bytes_left -= len(data)
        said = self.run(self.attack(data))
        if self._tracebacks.found:
            raise self._tracebacks.found[0]
        return said

    async def _renew(self) -> None:
        await self._stack.aclose()
        logging.root.addHandler(self._tracebacks)
        self._stack.callback(logging.root.removeHandler, self._tracebacks)
        # A TemporaryDirectory would vanish after a failure. The node would then end the process before the input is saved.
        self.folder = Path(tempfile.mkdtemp())
        self._stack.callback(shutil.rmtree, self.folder)
        self._inputs_left, self._bytes_left, self.port = NODE_INPUTS, NODE_BYTES, free_port()
        await self.start(f"127.0.0.1:{self.port}")

    async def open(self, **options: object) -> None:
        options = {"state_machine": Box, "cluster": {1: f"127.0.0.1:{free_port()}"}, **OPTIONS, **options}
        self.node = await self._stack.enter_async_context(paxos.Node.open(self.folder / "1", node_id=1, **options))
        await self.node.wait_ready(DEADLINE_SECONDS)

    async def start(self, address: str) -> None:
        raise NotImplementedError

    async def attack(self, data: bytes) -> bytes:
        """Sends an input, and checks that the node still works."""
        raise NotImplementedError

    async def talk(
        self, data: bytes, linger: Callable[[], Awaitable[None]] | None = None, stays: bool = False
    ) -> bytes:
        """Sends bytes in two parts, and reads until the node ends the connection. Returns the first replies.

        A node drops the requests of a client that has left. So the client waits for ``linger``, or ``stays`` to the end.
        """
        loop, said = asyncio.get_running_loop(), bytearray()

        async def send() -> None:
            with suppress(OSError):
                for part in data[: len(data) // 2], data[len(data) // 2 :]:
                    await loop.sock_sendall(client, part)
                    await asyncio.sleep(0)
            if linger:
                await linger()
            if not stays:
                with suppress(OSError):
                    client.shutdown(socket.SHUT_WR)

        async def receive() -> None:
            with suppress(ConnectionError):
                while part := await loop.sock_recv(client, 1 << 14):
                    said.extend(part[: (1 << 16) - len(said)])

        with socket.create_connection(("127.0.0.1", self.port)) as client:
            client.setblocking(False)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.gather(send(), receive())
        return bytes(said)

    def access(self, rules: str) -> paxos.Access:
        (file := self.folder / "users").write_text(f"user default off\nuser u on >password ~* +@all {rules}\n")
        file.chmod(0o600)
        return paxos.Access(acl_file=file)


class Serve(Port):
    async def start(self, address: str) -> None:
        # With the right to add members, the fuzzer would make the node dial other machines.
        await self.open(serve=address, access=self.access("-paxos.member"), kinds={"shop": Shop})
        await self.node.create_group("shop", kind="shop", timeout=DEADLINE_SECONDS)

    async def _write(self) -> None:
        assert await self.node.execute(Box.put(1), timeout=DEADLINE_SECONDS) == 1

    async def attack(self, data: bytes) -> bytes:
        said = await self.talk(commands(data), self._write)
        await self._write()
        return said


class Redis(Port):
    async def start(self, address: str) -> None:
        await self.open(state_machine=KvStateMachine)
        server = KvServer(self.node, access=self.access(""), timeout=DEADLINE_SECONDS, max_value=1 << 20)
        await server.start(port=self.port)
        self._stack.push_async_callback(server.close)

    async def attack(self, data: bytes) -> bytes:
        said = await self.talk(commands(data))
        assert await self.talk(b"AUTH u password\nFLUSHALL\n") == b"+OK\r\n" * 2, "the node serves the next client"
        return said


class Metrics(Port):
    async def start(self, address: str) -> None:
        await self.open(metrics=address)

    async def attack(self, data: bytes) -> bytes:
        said = await self.talk(data, stays=b"\n\n" in data or b"\n\r\n" in data)  # a whole request must get an answer
        assert (await self.talk(b"GET /healthz HTTP/1.1\n\n")).startswith(b"HTTP/1.1 "), (
            "the node serves the next client"
        )
        return said


class Peers(Port):
    """The fuzzer plays an unauthenticated peer, or node 2. That is an observer which has stopped."""

    async def start(self, address: str) -> None:
        cluster = {1: address, 2: f"127.0.0.1:{free_port()}"}
        await self.open(cluster={1: address})
        async with paxos.Node.open(
            self.folder / "2", node_id=2, cluster=cluster, state_machine=Box, **OPTIONS
        ) as other:
            await self.node.admin.add(2, cluster[2], observer=True, timeout=DEADLINE_SECONDS)
            await other.execute(Box.put(1), timeout=DEADLINE_SECONDS)
            status = other._runtime.first.engine.status()
        await self.node.admin.checkpoint()
        self._secrets = struct.unpack(">4Q", bytes.fromhex(status.cluster_token + status.incarnation))

    async def attack(self, data: bytes) -> bytes:
        is_member = SECRETS[1] in data
        for word, secret in zip(SECRETS, self._secrets, strict=True):
            data = data.replace(word, struct.pack("<Q", secret))
        frames = [resealed(bytearray(each)) if each[11:] and each[8] % 2 == 0 else each for each in data.split(CUT)]
        said = await self.talk(b"".join(frames))
        try:
            await self.node.execute(Box.put(1), timeout=2 if is_member else DEADLINE_SECONDS)
        except paxos.PaxosError:
            if not is_member:
                raise
            self._inputs_left = 0  # a member that lies may stop a node
        return said


TARGETS = {"serve": Serve(), "redis": Redis(), "metrics": Metrics(), "peers": Peers()}
