"""``paxos backup create``, ``paxos backup restore``, and the command ``BACKUP`` of both kinds of servers."""

from __future__ import annotations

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
from typing import Any

import pytest

import paxos
from backups import SMALL, bodies, framed
from commands import run
from kv_certificates import certificate
from mirror_machines import Bare, Journal
from nodes import DEADLINE, book, until
from paxos import Access
from paxos.cli import main
from paxos.cli.resp_client import ReplyError, RespClient
from paxos.config import parse_address
from paxos.kv import KvServer, KvStateMachine
from paxos.server.backups import BackupSender

PAXOS = [sys.executable, "-m", "paxos"]
DATA = {f"key {number}": os.urandom(50_000) for number in range(30)}


@asynccontextmanager
async def service(
    path: Path, access: Access | None = None, **options: Any
) -> AsyncIterator[tuple[KvServer, RespClient]]:
    options |= SMALL | {"state_machine": KvStateMachine, "kinds": {"redis": KvStateMachine}}
    async with paxos.Node.open(path, node_id=1, cluster=book(1), **options) as node:
        server = KvServer(node, group=await node.create_group("redis", kind="redis"), timeout=DEADLINE, access=access)
        await server.start("127.0.0.1", 0)
        try:
            with closing(await RespClient.connect(server.address[1])) as client:
                yield server, client
        finally:
            await server.close()


def piped(*arguments: str, data: bytes = b"") -> bytes:
    return subprocess.run([*PAXOS, *arguments], input=data, stdout=subprocess.PIPE, check=True, timeout=DEADLINE).stdout


@pytest.mark.processes
def test_the_service_is_saved_and_restored_through_pipes(tmp_path: Path) -> None:
    async def body() -> None:
        async with service(tmp_path / "old") as (server, client):
            for key, value in DATA.items():
                await client.call("SET", key, value)
            await client.call("EXPIREAT", "key 0", "4000000000")
            await client.call("SET", "expires", "v", "PX", "1500")
            due = time.monotonic() + 1.5
            data = await asyncio.to_thread(piped, "backup", "create", "--at", f"127.0.0.1:{server.address[1]}", "-")
        piped("backup", "restore", "-", "--cluster", "1=127.0.0.1:7101", "--to", str(tmp_path / "new"), data=data)
        async with service(tmp_path / "new/1") as (server, client):
            assert {key: await client.call("GET", key) for key in DATA} == DATA
            await asyncio.sleep(due + 0.01 - time.monotonic())
            assert (await client.call("EXPIRETIME", "key 0"), await client.call("GET", "expires")) == (4000000000, None)

    asyncio.run(body())


@pytest.mark.processes
def test_only_an_admin_gets_a_backup_over_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAXOS_PASSWORD", "hunter2")
    certificate(Path("tls"))
    Path("acl").write_text("user saver on >hunter2 ~* +backup +info\nuser app on >hunter2 ~* +@all -@admin")

    async def body() -> None:
        async with service(tmp_path / "1", Access(acl_file="acl", tls="tls")) as (server, _):
            command = f"backup create file --at 127.0.0.1:{server.address[1]} --tls-ca tls/tls.crt --user".split()
            assert "NOPERM" in (await asyncio.to_thread(run, *command, "app")).stderr
            assert "a verified backup" in (await asyncio.to_thread(run, *command, "saver")).stdout

    asyncio.run(body())


def test_a_node_with_serve_is_saved_to_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    at, file = book(1)[1], str(tmp_path / "backup")
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal, kinds={"bare": Bare}, serve=at, **SMALL
    ) as node:
        node.create_group("a", kind="bare", timeout=DEADLINE)
        assert main(["backup", "create", "--at", at, file]) == 1
        assert "use --partial" in capsys.readouterr().err
        assert main(["backup", "create", "--at", at, file, "--partial"]) == 0
        assert "MISSING 'a'" in capsys.readouterr().err
        assert main(["backup", "create", "--at", at, f"{file}2", "--partial", "--json"]) == 0
        out, err = capsys.readouterr()
        assert list(json.loads(out)["missing"]) == ["a"]
        assert "MISSING 'a'" in err
    assert main(["inspect", "verify", file, "--json"]) == 0
    assert list(json.loads(capsys.readouterr().out)["missing"]) == ["a"]


def test_the_copy_is_never_faster_than_its_rate(tmp_path: Path) -> None:
    at, file = book(1)[1], tmp_path / "backup"
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal, serve=at, **SMALL
    ) as node:
        node.execute(DATA["key 0"])
        began = time.monotonic()
        assert main(["backup", "create", "--at", at, str(file), "--rate", "0.1"]) == 0
        assert time.monotonic() - began >= file.stat().st_size / 100_000


def test_a_damaged_file_is_refused_with_the_place(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file, good = tmp_path / "backup", framed(bodies(b"content"))
    file.write_bytes(good.replace(b"content", b"contend"))
    for command in (
        ["inspect", "verify"],
        ["backup", "restore", "--cluster", "1=127.0.0.1:7101", "--to", str(tmp_path / "new")],
    ):
        assert main([*command, str(file)]) == 1
        assert (
            f"{file}, offset {good.index(b'content') - 8} (the snapshot of state machine 0" in capsys.readouterr().err
        )


def test_a_backup_ends_with_its_connection(tmp_path: Path) -> None:
    async def body() -> None:
        at = book(1)[1]
        async with service(tmp_path, serve=at) as (server, client):
            for key, value in DATA.items():
                await client.call("SET", key, value)
            pins = server.node._calls.group.checkpoints.store._pins
            for each in (client, await RespClient.connect(parse_address(at)[1])):
                with closing(each):
                    with pytest.raises(ReplyError, match="send BACKUP BEGIN"):
                        await each.call("BACKUP", "NEXT")
                    for _ in range(2):
                        assert (await each.call("backup", "begin", timeout=DEADLINE)).startswith(b"PXBACKUP")
                    assert len(pins) == 1
                    alive = [
                        *server.clients.connections,
                        *server.node._server.connections,
                    ]  # the collector must not help
                await until(lambda: not pins, "the node may remove the checkpoint")
                del alive

    asyncio.run(body())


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


def test_a_stalled_client_loses_its_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.server.backups.IDLE", 0.0)

    async def body() -> None:
        async with service(tmp_path) as (server, client):
            for key, value in DATA.items():
                await client.call("SET", key, value)
            for _ in range(2):
                # The time that the node needs for a reply does not count.
                assert (await client.call("BACKUP", "BEGIN", timeout=DEADLINE)).startswith(b"PXBACKUP")
                await until(
                    lambda: not server.node._calls.group.checkpoints.store._pins, "the node may remove the checkpoint"
                )
                with pytest.raises(ReplyError, match="asked for no data for 0 s"):
                    await client.call("BACKUP", "NEXT")

    asyncio.run(body())


def test_each_request_ends_the_idle_time_of_a_backup() -> None:
    async def body() -> None:
        with closing(BackupSender(lambda partial, timeout: io.BytesIO())) as sender:
            await sender.run([b"BEGIN"])
            await asyncio.sleep(0)  # a future that is done at once has not run its callbacks yet
            first = sender._idle
            await sender.run([b"NEXT"])
            assert first.cancelled()
        assert sender._idle.cancelled()

    asyncio.run(body())


def test_a_restore_reminds_of_secret_and_tls(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "backup").write_bytes(framed(bodies()))
    assert main(["backup", "restore", str(file), "--cluster", "1=10.0.0.1:7101", "--to", str(tmp_path / "new")]) == 0
    assert "the setting secret or tls" in capsys.readouterr().out
