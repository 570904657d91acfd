"""Measures what one hostile, authenticated user takes from a node, from an operator, and from another user.

The node and the hostile user have their own processes. The other user makes one write at a time.
"""

import asyncio
import contextlib
import itertools
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hiredis
import msgspec
import pytest

import paxos
from harness.report import Report
from nodes import DEADLINE, book
from paxos.config import parse_address
from paxos.kv import KvServer, KvStateMachine
from paxos.remote.rpc.events import Added, Request

pytestmark = pytest.mark.long

ATTACKS = [
    *itertools.product(["serve", "redis"], ["halves", "unread", "connections", "flood"]),
    ("serve", "large_writes"),
    ("serve", "subscriptions"),
]


class Plain(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        return None

    def read(self, query: bytes) -> bytes:
        return b"x" * 1_000_000

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"nothing")

    def restore(self, reader: paxos.SnapshotReader) -> None:
        reader.read()


class Quiet(paxos.Replicated):
    @paxos.command
    def nothing(self) -> None:
        return None


async def node(folder: str, own: str, serve: str, redis: str) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
    access = paxos.Access(acl_file=f"{folder}/acl")
    given: Any = {"state_machine": Plain, "kinds": {"keys": KvStateMachine, "quiet": Quiet}, "mirror": False}
    opened = await paxos.Node.open(f"{folder}/1", node_id=1, cluster={1: own}, serve=serve, access=access, **given)
    for kind in given["kinds"]:
        await opened.create_group(kind, kind=kind, timeout=DEADLINE)
    await KvServer(opened, group=lambda: opened.group("keys"), access=access).start(*parse_address(redis))
    print(flush=True)
    await asyncio.Event().wait()


def requests(port: str, attack: str) -> Iterator[bytes]:
    def pack(*words: Any) -> bytes:
        return hiredis.pack_command(("CALL", 1, *words) if port == "serve" else words)

    write = ("", "PROPOSE", 60, 0, "") if port == "serve" else ("SET", "k")
    if attack == "halves":
        yield b"*2\r\n$4\r\nPING\r\n$10000001\r\n"
        yield from [bytes(100_000)] * 100
    elif attack == "unread":
        yield pack(*write, bytes(1_000_000))
        yield 100 * (pack("", "READ", 60, 0, "", "stale", "", 1, "") if port == "serve" else pack("GET", "k"))
    elif attack == "subscriptions":
        added = [Added(id_, b"", None, None, ()) for id_ in range(1000)]
        for channel in range(2):
            yield pack("quiet", "EVENTS", 60, msgspec.msgpack.encode(Request(channel, True, added, [])))
    elif attack != "connections":
        yield from itertools.repeat(pack(*write, "v") * 1000 if attack == "flood" else pack(*write, bytes(1_000_000)))


async def hostile(port: str, attack: str, address: str, count: str) -> None:
    async def one() -> None:
        with contextlib.suppress(OSError):  # the node may end the connection
            reader, writer = await asyncio.open_connection(
                *parse_address(address), limit=1 << (16 if attack == "unread" else 30)
            )
            writer.write(b"AUTH hostile p\r\n")
            await reader.readline()
            for data in requests(port, attack):
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(0)
            await asyncio.Event().wait()

    print(flush=True)
    await asyncio.gather(*[one() for _ in range(int(count))])


@contextlib.contextmanager
def running(function: str, *words: object) -> Iterator[int]:
    code = f"import sys; sys.path[:] = {sys.path}; import {__name__} as m; m.asyncio.run(m.{function}(*sys.argv[1:]))"
    with subprocess.Popen([sys.executable, "-c", code, *map(str, words)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield process.pid
        finally:
            process.kill()


def peak(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) // 1024


def rate(client: paxos.SyncClient, seconds: float) -> float:
    begun, count = time.monotonic(), 0
    while time.monotonic() < begun + seconds:
        client.execute(b"v", timeout=DEADLINE)
        count += 1
    return count / (time.monotonic() - begun)


@pytest.mark.parametrize(("port", "attack"), ATTACKS)
def test_hostile_user(report: Report, tmp_path: Path, tiny: bool, port: str, attack: str) -> None:
    """The reported time is that in which an operator connects and gets a status."""
    users = {"operator": "", "other": "-@admin", "hostile": "-@admin"}
    (tmp_path / "acl").write_text("".join(f"user {name} on >p ~* +@all {less}\n" for name, less in users.items()))
    own, serve, redis = book(3).values()
    seconds, count = (0.01, 2) if tiny else (1, 900 if attack == "connections" else 128)
    with (
        running("node", tmp_path, own, serve, redis) as pid,
        paxos.connect_sync(serve, user="other", password="p") as other,
    ):
        alone, before, rates, waits = rate(other, seconds), peak(pid), [], []
        with running("hostile", port, attack, serve if port == "serve" else redis, count):
            for _ in range(3):
                time.sleep(seconds / 4)  # the hostile user has the node to itself
                begun = time.monotonic()
                with paxos.connect_sync(serve, user="operator", password="p", timeout=DEADLINE) as operator:
                    operator.status(timeout=DEADLINE)
                waits.append(time.monotonic() - begun)
                rates.append(rate(other, seconds * 0.75) / alone)
            figures = {"MiB more": peak(pid) - before, "part of the other user's rate": sum(rates) / 3}
    report.times("One hostile user", waits, figures)
