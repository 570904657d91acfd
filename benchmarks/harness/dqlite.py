"""Three nodes of dqlite, and a small client for its wire protocol. As a program, this file runs one node.

It needs the library of dqlite. Debian: ``apt-get install libdqlite0``.
"""

import contextlib
import ctypes
import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

LIBRARY = "libdqlite.so.0"
LEADER, OPEN, PREPARE, EXEC, EXEC_SQL, ADD, ASSIGN, CLUSTER = 0, 3, 4, 5, 8, 12, 13, 16
FAILURE, VOTER, TEXT, BUSY = 0, 0, 3, 5
STEP_SECONDS = 60.0


def missing() -> bool:
    try:
        ctypes.CDLL(LIBRARY)
    except OSError:
        return True
    return False


def _text(string: str) -> bytes:
    data = string.encode() + b"\0"
    return data + bytes(-len(data) % 8)


def _word(number: int) -> bytes:
    return number.to_bytes(8, "little")


class Client:
    """A connection to node 1, which is the leader. Only the leader of dqlite runs statements."""

    def __init__(self, connection: socket.socket, pids: Sequence[int]) -> None:
        self.pids = pids
        self._socket = connection
        self._statements: dict[str, bytes] = {}
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(_word(1))  # the version of the protocol

    def call(self, kind: int, body: bytes) -> bytes:
        self._socket.sendall(struct.pack("<IB3x", len(body) // 8, kind) + body)
        answer = b""
        while len(answer) < 8 or len(answer) < 8 + 8 * int.from_bytes(answer[:4], "little"):
            answer += (more := self._socket.recv(1 << 16))
            assert more, "dqlite has closed the connection"
        if answer[4] == FAILURE and answer[8] == BUSY:
            raise BlockingIOError
        assert answer[4] != FAILURE, answer[16:]
        return answer[8:]

    def execute(self, statement: str, texts: Sequence[str] = ()) -> int:
        """Runs a statement as a transaction, and returns the number of changed rows. It is prepared only once."""
        if statement not in self._statements:
            self._statements[statement] = self.call(PREPARE, _word(0) + _text(statement))[:8]
        types = bytes([len(texts)] + [TEXT] * len(texts)) if texts else b""
        values = types + bytes(-len(types) % 8) + b"".join(map(_text, texts))
        while True:
            try:
                return int.from_bytes(self.call(EXEC, self._statements[statement] + values)[8:16], "little")
            except BlockingIOError:  # dqlite has no queue for writers
                time.sleep(0.001)

    def close(self) -> None:
        self._socket.close()


def connect(port: int) -> Client:
    """Makes another client of a running cluster."""
    client = Client(socket.create_connection(("127.0.0.1", port), STEP_SECONDS), ())
    client.call(OPEN, _text("bench") + _word(0) + _text("volatile"))
    return client


@contextlib.contextmanager
def running(folder: Path, ports: Sequence[int]) -> Iterator[Client]:
    """Starts three voters with the default settings."""
    addresses = {number: f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    with contextlib.ExitStack() as stack:
        pids = []
        for number, address in addresses.items():
            command = [sys.executable, "-P", __file__, str(folder / str(number)), str(number), address]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            assert process.stdout.readline(), f"node {number} of dqlite has not started"
            pids.append(process.pid)
        client = Client(stack.enter_context(socket.create_connection(("127.0.0.1", ports[0]), STEP_SECONDS)), pids)
        end = time.monotonic() + STEP_SECONDS
        while not client.call(LEADER, _word(0)).startswith(_word(1)):
            assert time.monotonic() < end, f"dqlite has no leader after {STEP_SECONDS:.0f} s"
            time.sleep(0.01)
        for number in list(addresses)[1:]:
            client.call(ADD, _word(number) + _text(addresses[number]))
            client.call(ASSIGN, _word(number) + _word(VOTER))
        members = client.call(CLUSTER, _word(1))
        assert all(_word(number) + _text(address) + _word(VOTER) in members for number, address in addresses.items())
        client.call(OPEN, _text("bench") + _word(0) + _text("volatile"))
        yield client


def _serve(directory: str, number: str, address: str) -> None:
    os.makedirs(directory)
    library, node = ctypes.CDLL(LIBRARY), ctypes.c_void_p()
    given = ctypes.c_uint64(int(number)), address.encode(), directory.encode()
    assert not library.dqlite_node_create(*given, ctypes.byref(node))
    assert not library.dqlite_node_set_bind_address(node, address.encode())
    assert not library.dqlite_node_start(node)
    print("ready", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    _serve(*sys.argv[1:])
