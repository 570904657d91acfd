"""``paxos backup create``, ``paxos backup restore``, and the call ``BACKUP``."""

import asyncio
import io
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import redis.asyncio

import paxos
from backups import SMALL, bodies, framed
from commands import complaint, printed, session, shows
from mirror_machines import Bare, Journal
from nodes import DEADLINE, book, story, until
from paxos.cli import main
from paxos.kv import KvServer, KvStateMachine
from paxos.offline import restore
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.server.backups import BackupSender

pytestmark = pytest.mark.slow

PAXOS = [sys.executable, "-m", "paxos"]
DATA = {f"key {number}": os.urandom(50_000) for number in range(30)}


@asynccontextmanager
async def service(path: Path) -> AsyncIterator[tuple[str, redis.asyncio.Redis]]:
    """Yields the address for operators, and a Redis client."""
    at, kinds = book(1)[1], {"redis": KvStateMachine}
    async with paxos.Node.open(path, node_id=1, cluster=book(1), kinds=kinds, serve=at, **SMALL) as node:
        keys = await node.create_group("redis", kind="redis", timeout=DEADLINE)
        server = KvServer(node, group=lambda: keys, timeout=DEADLINE)
        await server.start("127.0.0.1", 0)
        try:
            async with redis.asyncio.Redis(host="127.0.0.1", port=server.address[1]) as client:
                yield at, client
        finally:
            await server.close()


@asynccontextmanager
async def large_node(path: Path) -> AsyncIterator[tuple[paxos.Node, ClientLink]]:
    """Yields a node whose backup has several parts, and a link to it."""
    at = book(1)[1]
    async with paxos.Node.open(path, node_id=1, cluster=book(1), state_machine=Journal, serve=at, **SMALL) as node:
        await node.execute_many(list(DATA.values()), timeout=DEADLINE)
        async with paxos.connect(at) as client:
            yield node, client._link


async def backup(link: ClientLink, words: str) -> bytes:
    link.begin(Call(part := asyncio.Future(), TargetGroup(), "BACKUP", DEADLINE, (DEADLINE, *words.split()), Kind.ONCE))
    return await backup(link, "NEXT") if isinstance(await part, list) else part.result()


def piped(*arguments: str, data: bytes = b"") -> bytes:
    return subprocess.run([*PAXOS, *arguments], input=data, stdout=subprocess.PIPE, check=True, timeout=DEADLINE).stdout


@pytest.mark.long
@pytest.mark.processes
@story
async def test_the_service_is_saved_and_restored_through_pipes(tmp_path: Path) -> None:
    async with service(tmp_path / "old") as (at, client):
        for key, value in DATA.items():
            await client.execute_command("SET", key, value)
        await client.execute_command("EXPIREAT", "key 0", "4000000000")
        await client.execute_command("SET", "expires", "v", "PX", "1500")
        due = time.monotonic() + 1.5
        data = await asyncio.to_thread(piped, "backup", "create", "--at", at, "-")
    piped(
        "backup",
        "restore",
        "--replace",
        "-",
        "--cluster",
        "1=127.0.0.1:7101",
        "--to",
        str(tmp_path / "new"),
        data=data,
    )
    async with service(tmp_path / "new/1") as (at, client):
        assert {key: await client.execute_command("GET", key) for key in DATA} == DATA
        await asyncio.sleep(due + 0.01 - time.monotonic())
        assert (
            await client.execute_command("EXPIRETIME", "key 0"),
            await client.execute_command("GET", "expires"),
        ) == (4000000000, None)


def test_a_node_with_serve_is_saved_to_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    at, file = book(1)[1], str(tmp_path / "backup")
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal, kinds={"bare": Bare}, serve=at, **SMALL
    ) as node:
        node.create_group("a", kind="bare", timeout=DEADLINE)
        assert "use --partial" in complaint(1, "backup", "create", "--at", at, file)
        assert main(["backup", "create", "--at", at, file, "--partial"]) == 0
        assert "MISSING 'a'" in capsys.readouterr().err
        assert main(["backup", "create", "--at", at, f"{file}2", "--partial", "--json"]) == 0
        out, err = capsys.readouterr()
        assert list(json.loads(out)["missing"]) == ["a"]
        assert "MISSING 'a'" in err
    assert list(json.loads(printed(0, "inspect", "verify", file, "--json"))["missing"]) == ["a"]


def test_the_copy_is_never_faster_than_its_rate(tmp_path: Path) -> None:
    at, file = book(1)[1], tmp_path / "backup"
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal, serve=at, **SMALL
    ) as node:
        node.execute(DATA["key 0"])
        began = time.monotonic()
        assert main(["backup", "create", "--at", at, str(file), "--rate", "0.1"]) == 0
        assert time.monotonic() - began >= file.stat().st_size / 100_000


def test_a_corrupt_file_is_refused_with_the_place(tmp_path: Path) -> None:
    file, good = tmp_path / "backup", framed(bodies(b"content"))
    file.write_bytes(good.replace(b"content", b"contend"))
    for command in (
        ["inspect", "verify"],
        ["backup", "restore", "--replace", "--cluster", "1=127.0.0.1:7101", "--to", str(tmp_path / "new")],
    ):
        assert f"{file}, offset {good.index(b'content') - 8} (the snapshot of state machine 0" in complaint(
            1, *command, file
        )
    source = io.BytesIO(good)
    broken = MagicMock(["read"], read=lambda size: source.read(size) if source.tell() < 20 else os.read(-1, size))
    with pytest.raises(paxos.PaxosError) as caught:
        restore(broken, to=tmp_path / "other", nodes=[1], copy=True)
    assert f"the backup, offset {source.tell()}: it cannot be read" in str(caught.value)


@story
async def test_a_backup_ends_with_its_connection(tmp_path: Path) -> None:
    async with large_node(tmp_path) as (node, link):
        pins = node._calls.group.checkpoints.store._pins
        for words in "NEXT", "LOG a 1", "STATE a -1", "":
            with pytest.raises(paxos.ConfigError, match="BEGIN"):
                await backup(link, words)
        for _ in range(2):
            assert (await backup(link, "BEGIN")).startswith(b"PXBACKUP")
        assert len(pins) == 1
        alive = [*node._server.connections]  # the collector must not help
        link.end()
        await until(lambda: not pins, "the node may remove the checkpoint")
        del alive


def test_a_backup_without_progress_is_given_up(tmp_path: Path) -> None:
    at = book(1)[1]
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(2), state_machine=Journal, serve=at, **SMALL):
        assert "no progress within 0.1 s" in complaint(
            1, "backup", "create", "--at", at, str(tmp_path / "backup"), "--timeout", "0.1"
        )
    assert os.listdir(tmp_path) == ["1"]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_backup_leaves_no_file(tmp_path: Path, number: signal.Signals) -> None:
    at = book(1)[1]
    with (
        paxos.SyncNode.open(
            tmp_path / "1", node_id=1, cluster=book(2), state_machine=Journal, serve=at, **SMALL
        ) as node,
        subprocess.Popen(
            [*PAXOS, "backup", "create", "--at", at, tmp_path / "backup"], stderr=subprocess.PIPE
        ) as process,
    ):
        asyncio.run(until(lambda: node._calls.group.reads._waiting, "the backup waits for a leader"))
        process.send_signal(number)
        assert b"Traceback" not in process.communicate(timeout=DEADLINE)[1]
    assert (process.returncode, os.listdir(tmp_path)) == (128 + number, ["1"])


@story
async def test_a_stalled_client_loses_its_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.remote.server.backups.IDLE_SECONDS", 0.0)
    monkeypatch.setattr("paxos.remote.server.backups.PROGRESS_EVERY_SECONDS", DEADLINE)
    async with large_node(tmp_path) as (node, link):
        for _ in range(2):
            # The time that the node needs for a reply does not count.
            assert (await backup(link, "BEGIN")).startswith(b"PXBACKUP")
            await until(lambda: not node._calls.group.checkpoints.store._pins, "the node may remove the checkpoint")
            with pytest.raises(paxos.PaxosError, match="asked for no data for 0 s"):
                await backup(link, "NEXT")


@story
async def test_each_request_ends_the_idle_time_of_a_backup() -> None:
    with closing(BackupSender(lambda partial, timeout: MagicMock())) as sender:
        await sender.run([b"BEGIN"], DEADLINE)
        first = sender._idle
        await sender.run([b"NEXT"], DEADLINE)
        assert first.cancelled()
    assert sender._idle.cancelled()


@story
async def test_only_a_far_client_gets_larger_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "time", clock := MagicMock(return_value=0.0))
    with closing(BackupSender(lambda partial, timeout: MagicMock(read=bytes))) as sender:
        await sender.run([b"BEGIN"], DEADLINE)
        for pause, kib in (0, 256), (0.1, 512), (1, 1024), (1, 2048), (1, 4096), (1, 4096), (9, 2048), (0, 1024):
            clock.return_value += pause
            assert len(await sender.run([b"NEXT"], DEADLINE)) == kib << 10


def test_a_restore_reminds_of_secret_and_tls(tmp_path: Path) -> None:
    (file := tmp_path / "backup").write_bytes(framed(bodies()))
    session(f"""
        $ inspect verify {file}
        ~/backup: a verified backup of 387 bytes
        begun 1970-01-01 00:00:00 UTC at node 1 of the cluster 0000000000000000
    """)
    out = printed(0, "backup", "restore", "--replace", file, "--cluster", "1=10.0.0.1:7101", "--to", tmp_path / "new")
    assert len(out.split("was made, id ")[1].split(":")[0]) == 16, "as in the status"
    shows(out, """
        A new cluster was made, id ~:
          node 1 at 10.0.0.1:7101: ~/new/1
        Move each directory to its machine. Never copy one twice. Then start your program on it, or:
          paxos run node.toml --node-id ID --cluster 1=10.0.0.1:7101 --path DIRECTORY
        On several machines, the nodes need the setting secret or tls. No backup has their files: `paxos certs` makes new ones.
    """)  # fmt: skip
