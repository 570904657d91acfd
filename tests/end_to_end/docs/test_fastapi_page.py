"""Follows the pages that build a service with FastAPI, in an empty folder: fastapi.md, and the tutorial with run.md."""

import asyncio
import contextlib
import functools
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
from ports import free_port, on_free_ports
from scraping import get
from sources import TOP

pytestmark = pytest.mark.slow

PAGE = "docs/how-to/fastapi.md"
_, DEVELOP, SIGN_UP, *PARTS, TESTS, PRODUCTION = (each.code for each in parse((TOP / PAGE).read_text(), PAGE))
ACCOUNTS, APP = ((TOP / "examples/signup" / name).read_text() for name in ("accounts.py", "app.py"))
TUTORIAL, RUN = "docs/tutorial.md", "docs/how-to/run.md"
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


def test_the_page_shows_parts_of_the_example() -> None:
    assert [part in APP for part in PARTS] == [True] * 3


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
        project.run("paxos admin purge --at unix:data.sock")
        assert "its answer is gone" in project.sign_up()["detail"]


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


# -- The first service: the tutorial, and then run.md


def guide_block(quote: str, page: str = TUTORIAL) -> str:
    (found,) = [each.code for each in parse((TOP / page).read_text(), page) if quote in each.code]
    return found


class BankProject(Project):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (folder / "bank.py").write_text(guide_block("class Bank"))
        (folder / "app.py").write_text(guide_block("lifespan"))

    def python(self, code: str) -> list[str]:
        (self.folder / "program.py").write_text(code)
        return self.run("python program.py").split()

    def request(self, method: str, path: str, key: str = "") -> tuple[int, object]:
        with contextlib.closing(HTTPConnection("127.0.0.1", int(self.port), timeout=DEADLINE)) as connection:
            connection.request(method, path, headers={"Idempotency-Key": key})
            response = connection.getresponse()
            return response.status, json.load(response)

    def deposit(self, amount: int, key: str) -> tuple[int, object]:
        """Repeats the request after the status 503, as the app asks."""
        for _ in range(10):
            if (answer := self.request("POST", f"/accounts/bob?amount={amount}", key))[0] != 503:
                break
        return answer


@pytest.mark.processes
def test_the_bank_of_the_tutorial_survives_the_loss_of_a_node(tmp_path: Path) -> None:
    project, client = BankProject(tmp_path), guide_block("connect_sync")
    (tmp_path / "node.toml").write_text(on_free_ports(guide_block("state_machine = ")))
    assert [project.python(on_free_ports(guide_block("SyncNode"))) for _ in range(2)] == [["10"], ["20"]]
    with project.running(guide_block("paxos run") + "jobs -p > pids; wait"):
        assert project.python(client) == re.findall(r"# (\d+)", client)
        first, second, _ = map(int, (tmp_path / "pids").read_text().split())
        with project.running(guide_block("uvicorn")):
            wait_for(lambda: project.has_started(2), "both workers run")
            assert re.findall(r":8000([^'\s]+)", guide_block("curl")) == ["/accounts/bob?amount=5", "/accounts"]
            assert project.deposit(5, "a") == project.deposit(5, "a") == (200, 5)
            assert project.request("GET", "/accounts") == (200, {"alice": 10, "bob": 5})
            assert project.request("GET", "/accounts/eve")[0] == 404
            assert [project.deposit(6, "a")[0], project.deposit(-6, "b")[0]] == [422, 409]

            os.kill(first, signal.SIGKILL)
            assert project.deposit(5, "c") == (200, 10)
            os.kill(second, signal.SIGKILL)
            assert project.request("POST", "/accounts/bob?amount=5", "d")[0] == 503
            with project.running("exec paxos run node.toml --node-id 1"):
                assert project.deposit(5, "d") == (200, 15)
                assert project.request("GET", "/accounts/bob") == (200, {"bob": 15})


class Machines:
    """The machines of run.md as folders, on loopback, and with an archive in a folder. `make test-pages` has real ones."""

    def __init__(self, project: BankProject, stack: contextlib.ExitStack) -> None:
        self._project = project
        self._port = functools.cache(lambda machine, port: free_port())
        self._running = {machine: stack.enter_context(contextlib.ExitStack()) for machine in (1, 2, 3)}
        project.run(guide_block("paxos certs", RUN).replace("10.0.0.$id", "127.0.0.1") + "mkdir archive")
        for machine in self._running:
            project.run(f"mkdir {machine}; cp -p password {machine}; cp -pr certs/node-{machine} {machine}/tls")
            settings = guide_block("node_id = 1", RUN).replace("node_id = 1", f"node_id = {machine}")
            settings = re.sub(r's3://[^"]+', "../archive", settings).replace("/var/lib/paxos/", "")
            (project.folder / f"{machine}/node.toml").write_text(self.local(settings, machine) + "auto_init = false")

    def local(self, text: str, machine: int = 0) -> str:
        address = r"(?:10\.0\.0\.(\d)|0\.0\.0\.0):(\d+)"
        return re.sub(address, lambda at: f"127.0.0.1:{self._port(int(at[1] or machine), at[2])}", text)

    def start(self, machine: int) -> None:
        script = f"cp bank.py {machine}; cd {machine}; exec paxos run node.toml"
        self._running[machine].enter_context(self._project.running(script))

    def stop(self, machine: int) -> None:
        self._running[machine].close()

    def wait_until(self, machine: int, status: int) -> None:
        """``/readyz`` answers with 503 before the bootstrap, and with 200 when the node is ready."""
        address = self.local("0.0.0.0:9464", machine)
        wait_for(lambda: get(address, "/readyz")[0] == status, f"node {machine} answers with {status}")

    def deploy(self, code: str) -> None:
        (self._project.folder / "bank.py").write_text(code)
        remote = self.local(guide_block("--password-file", RUN))
        self._project.run(remote.replace("paxos status", "paxos inspect rehearse --app bank:Bank"))
        for machine in self._running:
            self.stop(machine)
            assert self._project.deposit(1, f"{machine} {len(code)}")[0] == 200
            self.start(machine)
            self.wait_until(machine, 200)


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.nightly
def test_the_bank_is_deployed_twice_taken_back_and_restored(tmp_path: Path) -> None:
    project, first = BankProject(tmp_path), guide_block("class Bank")
    field, index = re.findall(r".*# new\n", guide_block("# new", RUN))
    second = first.replace("    balance: int = 0\n", f"    balance: int = 0\n{field}")
    third = second.replace("\n    @paxos.command", f"{index}\n    @paxos.command")
    with contextlib.ExitStack() as stack:
        machines = Machines(project, stack)
        connect = machines.local(guide_block("connect_sync", RUN).partition("    client.execute")[0])
        for machine in 1, 2, 3:
            machines.start(machine)
        for machine in 1, 2, 3:
            machines.wait_until(machine, 503)
        project.run("paxos init -c 1/node.toml")
        stack.enter_context(project.running(machines.local(guide_block("uvicorn", RUN))))
        wait_for(lambda: project.has_started(2), "both workers run")
        assert project.deposit(100, "first") == (200, 100)

        machines.deploy(second)
        change = "tables = client.tables(Bank); tables.change(tables.get('accounts', 'bob').to_update(email='b@c'))"
        project.python(f"{connect}    {change}")
        machines.deploy(third)
        assert project.python(f"{connect}    print(client.tables(Bank).get('by_email', 'b@c').key)") == ["bob"]
        machines.deploy(first)
        assert project.request("GET", "/accounts") == (200, {"bob": 109})

        project.run("paxos inspect verify --trial -c 1/node.toml")
        for machine in 1, 2, 3:
            machines.stop(machine)
        project.run("rm -r ?/data; paxos backup restore -c 1/node.toml --replace --to new")
        (tmp_path / "bank.py").write_text(third)
        for machine in 1, 2, 3:
            project.run(f"mv new/{machine} {machine}/data")
            machines.start(machine)
        assert project.deposit(100, "first") == (200, 100)  # the cluster still knows the key
        assert project.deposit(1, "last") == (200, 110)
        machines.wait_until(1, 200)
        assert project.python(f"{connect}    print(client.tables(Bank).get('by_email', 'b@c').key)") == ["bob"]
