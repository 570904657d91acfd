"""Follows examples/tickets/README.md: a live page while the leader dies, holds that expire, and two releases with a backfill."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import pytest

import paxos
from browser import chromium
from fences import parse
from ports import free_port, on_free_ports
from process_cluster import DEADLINE, wait_until
from sources import TOP

pytestmark = [pytest.mark.slow, pytest.mark.processes]

EXAMPLE = TOP / "examples/tickets"
_, NODES, WORKERS, ADD_SHOW = parse((EXAMPLE / "README.md").read_text(), "README.md")[0].code.splitlines()
SHOW = "/shows/tosca"


class Service:
    def __init__(self, folder):
        self.folder, self.port, self.processes = folder, free_port(), {}
        shutil.copytree(EXAMPLE, folder)
        (folder / "node.toml").write_text(on_free_ports((folder / "node.toml").read_text()))
        self.environment = os.environ | {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(TOP), os.environ.get("PYTHONPATH")])),
            "PYTHONDONTWRITEBYTECODE": "1",  # a patch may come in the same second as the import before it
        }

    def start(self, name, **variables):
        """``name`` is the id of a node, or "workers"."""
        node = NODES.partition("do ")[2].partition("&")[0].replace("$id", str(name))
        command = WORKERS.removesuffix("&").replace("8000", str(self.port)) if name == "workers" else node
        self.processes[name] = subprocess.Popen(
            ["sh", "-c", f"exec env {command}"],
            cwd=self.folder,
            env=self.environment | variables,
            start_new_session=True,
        )

    def kill(self, name):
        process = self.processes.pop(name)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        if name == "workers":
            self.port = free_port()  # the children of uvicorn may keep the old one for a moment

    def connect(self, *nodes):
        return paxos.connect_sync([f"unix:{self.folder}/data/{node}.sock" for node in nodes], timeout=DEADLINE)

    def kill_the_leader(self):
        with self.connect(1, 2, 3) as client:
            leader = wait_until(lambda: client.group("tosca").status().leader_id, "the show has a leader")
        self.kill(leader)

    @contextlib.contextmanager
    def open(self, method, path):
        def answer():
            with contextlib.suppress(ConnectionRefusedError):
                return connection.connect() is None

        with contextlib.closing(HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE)) as connection:
            wait_until(answer, "the workers listen")
            connection.request(method, path, headers={"Idempotency-Key": path})
            yield connection.getresponse()

    def ask(self, method, path):
        def answer():
            with self.open(method, path) as response:
                return response.status != 503 and (response.status, json.load(response))

        return wait_until(answer, f"{path} has an answer")

    def buy(self, seat, guest):
        assert self.ask("POST", f"{SHOW}/hold/{seat}?guest={guest}") == (200, None)
        return self.ask("POST", f"{SHOW}/buy/{seat}?guest={guest}")


@contextlib.contextmanager
def running(folder, hold_seconds):
    service = Service(folder / "tickets")
    try:
        for name in 1, 2, 3, "workers":
            service.start(name, HOLD_SECONDS=str(hold_seconds))
        assert service.ask("PUT", ADD_SHOW.split("'")[1].removeprefix("127.0.0.1:8000")) == (200, None)
        yield service
    finally:
        for name in [*service.processes]:
            service.kill(name)


def wait_for_seat(stream, seat, state):
    assert any(line.startswith(b"data:") and json.loads(line[5:])[str(seat)] == state for line in stream)


@pytest.mark.long
def test_a_hold_ends_although_the_leader_has_died(tmp_path):
    with running(tmp_path, hold_seconds=1) as service, service.open("GET", f"{SHOW}/live") as stream:
        wait_for_seat(stream, 7, "free")
        assert service.ask("POST", f"{SHOW}/hold/7?guest=ada") == (200, None)
        service.kill_the_leader()
        wait_until(lambda: service.ask("POST", f"{SHOW}/hold/7?guest={free_port()}")[0] == 200, "the seat is free")
        assert service.ask("POST", f"{SHOW}/buy/7?guest=ada")[0] == 409


@pytest.mark.long
def test_a_retry_after_a_purge_is_not_told_to_try_again(tmp_path):
    with running(tmp_path, hold_seconds=3600) as service, service.connect(1, 2, 3) as client:
        assert service.buy(7, "ada") == (200, {"cents": 2500})
        client.admin.purge()
        assert service.ask("POST", f"{SHOW}/buy/7?guest=ada")[0] == 410


@pytest.mark.long
def test_the_releases_keep_the_prices_of_old_seats(tmp_path):
    with running(tmp_path, hold_seconds=3600) as service:
        for release in 2, 3:
            subprocess.run(["git", "apply", f"release-{release}.patch"], cwd=service.folder, check=True)
            for node in 1, 2, 3:
                service.kill(node)
                service.start(node)
                with service.connect(node) as client:
                    client.wait_ready(DEADLINE)
                assert service.buy(10 * release + node, "ada") == (200, {"cents": 2500})
            service.kill("workers")
            service.start("workers", HOLD_SECONDS="3600")
            with service.open("GET", f"{SHOW}/live") as stream:
                assert service.buy(release, "bob") == (200, {"cents": 2500})
                wait_for_seat(stream, release, "sold")
        assert "return seat.cents" in (service.folder / "show.py").read_text()


@pytest.mark.programs
def test_a_browser_shows_the_last_state_while_the_leader_is_killed(tmp_path):
    with running(tmp_path, hold_seconds=3600) as service, chromium(tmp_path) as browser:
        browser.open(f"http://127.0.0.1:{service.port}{SHOW}/")
        browser.wait_for(".free", "40")
        browser.run("document.querySelector('.free').click()")
        browser.wait_for(".held", "1")
        service.kill_the_leader()
        for seat in range(20, 30):
            assert service.buy(seat, "bob")[0] == 200
        browser.wait_for(".sold", "29")
        browser.run("document.querySelector('.held').click()")
        wait_until(lambda: browser.text(".sold").count("sold") == 11, "the page shows all sold seats")
        assert not browser.text(".held")
