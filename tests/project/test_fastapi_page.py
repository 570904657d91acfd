"""Follows docs/how-to/fastapi.md in an empty folder."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from fences import parse
from nodes import until
from ports import free_port
from sources import TOP

PAGE = "docs/how-to/fastapi.md"
_, ACCOUNTS, APP, DEVELOP, SIGN_UP, TESTS, PRODUCTION = (each.code for each in parse((TOP / PAGE).read_text(), PAGE))
DEADLINE = 90


class Project:
    """The folder of a reader. Its job runs each second, and its lock has a shorter lease."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, str(free_port())
        (folder / "accounts.py").write_text(ACCOUNTS)
        (folder / "app.py").write_text(APP.replace("*/10", "*").replace('"scheduler"', '"scheduler", lease=3'))
        (folder / "test_app.py").write_text(TESTS)
        self.environment = os.environ | {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(TOP), os.environ.get("PYTHONPATH")])),
        }

    def _words(self, script: str) -> list[str]:
        return ["bash", "-ec", re.sub(r"\b8000\b", self.port, script)]

    def run(self, script: str) -> str:
        run = subprocess.run(
            self._words(script), cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=DEADLINE
        )
        assert run.returncode == 0, run.stdout + run.stderr
        return run.stdout

    @contextlib.contextmanager
    def running(self, script: str) -> Iterator[None]:
        with (self.folder / "output").open("a") as output:
            server = subprocess.Popen(
                self._words(script), cwd=self.folder, env=self.environment, stdout=output, stderr=output,
                start_new_session=True,
            )  # fmt: skip
        try:
            yield
        finally:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()
            print((self.folder / "output").read_text())

    def printed(self, pattern: str) -> list[str]:
        return re.findall(pattern, (self.folder / "output").read_text())

    def has_started(self, workers: int) -> bool:
        with socket.socket() as probe:  # uvicorn listens only after it has printed the line
            listens = probe.connect_ex(("127.0.0.1", int(self.port))) == 0
        return listens and len(self.printed("Application startup complete")) >= workers

    def reporters(self) -> list[str]:
        return self.printed(r"worker (\d+): sign-ups in the last day: 1")

    def sign_up(self, key: str = "5f0c1e7a") -> dict[str, str]:
        """Sends the request of the page, without needing curl."""
        _, address, *words = shlex.split(SIGN_UP.replace("5f0c1e7a", key).replace("\\\n", ""))
        assert words[::2] == ["-H", "-H", "-d"]
        *headers, body = words[1::2]
        with contextlib.closing(HTTPConnection("127.0.0.1", int(self.port), timeout=DEADLINE)) as connection:
            connection.request(
                "POST", address.removeprefix("127.0.0.1:8000"), body, dict(each.split(": ") for each in headers)
            )
            return json.load(connection.getresponse())


def wait_for(condition: Callable[[], object], what: str) -> None:
    asyncio.run(until(condition, what, DEADLINE))


def test_the_page_shows_the_files_of_the_example() -> None:
    assert [(TOP / "examples/signup" / name).read_text() for name in ("accounts.py", "app.py")] == [ACCOUNTS, APP]


@pytest.mark.processes
@pytest.mark.long
def test_the_tests_of_the_page_pass(tmp_path: Path) -> None:
    project = Project(tmp_path)
    (tmp_path / "app.py").write_text(APP)
    assert "2 passed" in project.run("pytest --disable-plugin-autoload")


@pytest.mark.processes
@pytest.mark.long
def test_a_reload_keeps_the_data_and_the_keys(tmp_path: Path) -> None:
    project = Project(tmp_path)
    with project.running(DEVELOP):
        wait_for(lambda: project.has_started(1), "the worker runs")
        first = project.sign_up()
        assert "joined" in first
        wait_for(project.reporters, "the job runs")
        (tmp_path / "new").write_text(ACCOUNTS.replace("joined: datetime\n", 'joined: datetime\n    name: str = ""\n'))
        (tmp_path / "new").replace(tmp_path / "accounts.py")
        wait_for(lambda: len(set(project.reporters())) > 1, "the job runs after the reload")
        assert project.sign_up() == first
        assert project.sign_up("another") == {"detail": "ada@example.com already has an account"}


@pytest.mark.processes
@pytest.mark.long
def test_the_job_moves_to_another_worker_and_survives_an_outage(tmp_path: Path) -> None:
    project, address = Project(tmp_path), f"127.0.0.1:{free_port()}"
    project.run("paxos certs certs --nodes 1 --host 127.0.0.1; umask 077; echo 0123456789abcdef0123456789 > password")
    (tmp_path / "node.toml").write_text(f"""
        node_id = 1
        cluster = {{ 1 = "127.0.0.1:{free_port()}" }}
        path = "data"
        state_machine = "accounts:Accounts"
        serve = "{address}"
        access = {{ password_file = "password", tls = "certs/node-1" }}
    """)
    node = "exec paxos run node.toml"
    with project.running(re.sub(r"STORE=\S+", f"STORE=127.0.0.1:{free_port()},{address}", PRODUCTION)):
        with project.running(node):
            wait_for(lambda: project.has_started(2), "both workers run")
            first = project.sign_up()
            wait_for(lambda: len(project.reporters()) >= 3, "the job runs")
            # On a busy machine, a worker may lose its lease.
            wait_for(lambda: len(set(project.reporters()[-3:])) == 1, "only one worker runs the job")
            os.kill(int(killed := project.reporters()[-1]), signal.SIGKILL)
            wait_for(lambda: project.reporters()[-1] != killed, "another worker runs the job")
        wait_for(lambda: project.printed("runs no jobs for now"), "the holder loses the lock")
        runs = len(project.reporters())
        with project.running(node):
            wait_for(lambda: len(project.reporters()) > runs, "the job runs again")
            assert project.sign_up() == first
