"""What ``paxos run`` tells systemd. ``make test-pages`` tries the same with the real one."""

import asyncio
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from commands import DEADLINE
from marks import long_cases
from paxos.cli.run import serve
from paxos.cli.run_settings import load
from paxos.cli.run_systemd import notify_started, with_level
from paxos.errors import WAS_REMOVED
from ports import free_ports


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("notify")
        listener.settimeout(DEADLINE)
        yield listener


def command(setting: str) -> list[str]:
    own, other = free_ports(2)
    settings = [f"cluster=1=127.0.0.1:{own},2=127.0.0.1:{other}", "databases=shop", setting.format(other=other)]
    return [sys.executable, "-m", "paxos", "run", "--node-id=1", "--path=data", *(f"--set={each}" for each in settings)]


@pytest.mark.processes
@pytest.mark.parametrize(
    "setting",
    long_cases("auto_init=false", "join=127.0.0.1:{other}", "bind=nowhere.invalid:1", "redis.bind=nowhere.invalid:1"),
)
def test_a_node_that_waits_for_others_has_started(systemd: socket.socket, setting: str) -> None:
    with subprocess.Popen(command(setting)) as node:
        try:
            assert systemd.recv(100) == b"READY=1"
            assert node.poll() is None
        finally:
            node.kill()


@pytest.mark.processes
@pytest.mark.parametrize(
    "setting", long_cases("tls=missing", "databases=" + "long" * 99, "archive=s3://b?credentials=missing")
)
def test_a_node_with_a_wrong_setting_has_not_started(systemd: socket.socket, setting: str) -> None:
    assert subprocess.run(command(setting), timeout=DEADLINE, check=False).returncode
    systemd.setblocking(False)
    with pytest.raises(BlockingIOError):
        systemd.recv(100)


def test_systemd_gets_one_notice_and_a_failure_is_logged(
    systemd: socket.socket, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    notify_started()
    assert systemd.recv(100) == b"READY=1"
    assert "NOTIFY_SOCKET" not in os.environ
    monkeypatch.setenv("NOTIFY_SOCKET", "missing")
    notify_started()
    assert "NOTIFY_SOCKET=missing" in caplog.text


def test_only_the_journal_gets_a_level_before_each_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with open(tmp_path / "journal", "w") as journal, open(tmp_path / "other", "w") as other:
        file = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{file.st_dev}:{file.st_ino}")
        for level, prefix in (logging.INFO, "<6>"), (logging.WARNING, "<4>"), (logging.ERROR, "<3>"):
            assert with_level(journal.fileno(), level, "a\nb") == f"{prefix}a\n{prefix}b"
            assert with_level(other.fileno(), level, "a\nb") == "a\nb"


def test_a_removed_node_that_ends_at_once_has_started(systemd: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise systemd would start it again and again."""

    async def refuse(*arguments: object, **options: object) -> None:
        raise paxos.ChangeRefused(WAS_REMOVED)

    monkeypatch.setattr(paxos.Node, "open", refuse)
    settings = load(None, {"node_id": "1", "cluster": "1=127.0.0.1:1", "path": "data"})
    asyncio.run(serve(settings, {}, print, asyncio.Event()))
    assert systemd.recv(100) == b"READY=1"
