"""The programs in examples/ run without errors, and no value stops a state machine of the documentation."""

import ast
import asyncio
import contextlib
import importlib
import inspect
import io
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any, Self

import pytest

import paxos
from marks import long_cases
from nodes import until
from paxos.machine.statemachine import has_snapshot, restore_whole
from sources import TOP

EXAMPLES = sorted((TOP / "examples").glob("*.py"))
DEMOS = [path for path in EXAMPLES if "--demo" in path.read_text()]


@pytest.mark.processes
def test_the_example_programs_exist() -> None:
    assert {path.name for path in DEMOS} >= {"echo.py", "election.py"}
    assert {path.name for path in EXAMPLES} == {path.name for path in DEMOS} | {"web.py", "wsgi.py"}


@pytest.mark.processes
@pytest.mark.parametrize(
    "path", [path if path.name == "echo.py" else long_cases(path)[0] for path in DEMOS], ids=lambda path: path.name
)
def test_each_example_program_works(path: Path, tmp_path: Path) -> None:
    environment = dict(os.environ, PYTHONWARNINGS="error")
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TOP), os.environ.get("PYTHONPATH", "")]))
    run = subprocess.run(
        [sys.executable, str(path), "--demo"], cwd=tmp_path, env=environment, capture_output=True, text=True,
        check=False, timeout=120,
    )  # fmt: skip
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout, "the program prints what it does"
    assert not list(tmp_path.iterdir()), "the program leaves no files"


class Machines:
    """Runs the commands in the docstring of an example for the web. The machine ``me`` listens on ``port + me``."""

    def __init__(self, folder: Path, port: int, example: str) -> None:
        self.folder, self.port = folder, port
        found = re.search(r"export ME=1 (.*)\n +(paxos run .*) &\n +(.*)", (TOP / "examples" / example).read_text())
        assert found is not None
        self.variables, self.node_command, self.server_command = found.groups()
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.running: dict[int, subprocess.Popen[bytes]] = {}  # the web servers

    def _spawn(self, me: int, command: str) -> subprocess.Popen[bytes]:
        search = os.pathsep.join(filter(None, [str(TOP), str(TOP / "examples"), os.environ.get("PYTHONPATH", "")]))
        settings = {"PYTHONPATH": search, "ME": str(me), "XDG_RUNTIME_DIR": str(self.folder), "KEEP_ALIVE": "0.2"}
        script = f"export {self.variables}; exec {shlex.quote(sys.executable)} -m {command}"
        return subprocess.Popen(
            ["sh", "-c", script], cwd=self.folder, env=os.environ | settings, start_new_session=True
        )

    def start(self, me: int) -> None:
        self.nodes[me] = self._spawn(me, self.node_command)
        self.running[me] = self._spawn(me, self.server_command)

    def stop(self, me: int) -> list[int]:
        """Returns the exit statuses of the web server and of the node."""
        processes = self.running.pop(me), self.nodes.pop(me)
        try:
            for process in processes:
                process.terminate()
                process.wait(60)
            return [process.returncode for process in processes]
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # its children, if there are any left

    @contextlib.contextmanager
    def all_running(self) -> Iterator[Self]:
        with contextlib.ExitStack() as stack:
            for me in (1, 2, 3):
                self.start(me)
                stack.callback(lambda me=me: me in self.running and self.stop(me))
            yield self

    def open(self, me: int, request: str, body: bytes | None = None, **headers: str) -> HTTPResponse:
        """Sends a request such as ``GET /``, again and again until the server has started."""
        end = time.monotonic() + 60
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers |= {"Content-Type": "application/json", "Connection": "close"}
        while True:
            assert self.running[me].poll() is None, "the server has ended. `make build` installs what it needs"
            with contextlib.closing(HTTPConnection("127.0.0.1", self.port + me, timeout=60)) as connection:
                try:
                    connection.request(*request.split(), body, headers)
                    return connection.getresponse()
                except ConnectionRefusedError:
                    assert time.monotonic() < end, "the server does not start"
                    time.sleep(0.02)

    def ask(self, me: int, request: str, body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
        with self.open(me, request, body, **headers) as answer:
            return answer.status, answer.read()

    def worker_of(self, me: int, answer: HTTPResponse) -> int:
        """Returns the process that has the other end of a connection."""
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        own = next(row for row in rows if row[9] == str(os.fstat(answer.fileno()).st_ino))
        other = next(f"socket:[{row[9]}]" for row in rows if (row[2], row[1]) == (own[1], own[2]))
        pid = self.running[me].pid
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            if any(Path(os.path.realpath(file)).name == other for file in Path(f"/proc/{child}/fd").iterdir()):
                return int(child)
        raise AssertionError("no worker has the connection")


@pytest.mark.processes
@pytest.mark.long
def test_wsgi_workers_use_the_node_of_their_machine(tmp_path: Path) -> None:
    with Machines(tmp_path, 27190, "wsgi.py").all_running() as machines:
        for me in (1, 2, 3):
            machines.ask(me, "POST /", b"Ada")
        assert machines.stop(1) == [0, 0], "the service ends in order"
        machines.ask(2, "POST /", b"Ada")
        assert machines.ask(3, "GET /") == (200, b"Ada\n" * 4)


def messages(stream: HTTPResponse) -> Iterator[dict[str, str]]:
    """Yields the fields of each server-sent event."""
    end = time.monotonic() + 60
    while lines := list(itertools.takewhile(str.strip, map(bytes.decode, stream))):
        assert time.monotonic() < end, "the expected event does not come"
        yield dict(line.strip().split(": ", 1) for line in lines)


def next_event(stream: HTTPResponse) -> tuple[str, Any, str | None]:
    found = next(each for each in messages(stream) if "event" in each)
    return found["event"], json.loads(found["data"]), found.get("id")


@pytest.mark.processes
@pytest.mark.programs
def test_the_booking_service(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(TOP / "examples")
    web = importlib.import_module("web")
    machines, events = Machines(tmp_path, 27180, "web.py"), "GET /opera/tosca/events"
    mails, output = tmp_path / "mails", ""

    def book(me: int, seat: str, venue: str = "opera", **headers: str) -> int:
        body = json.dumps({"seat": seat, "email": "ada@example.com"}).encode()
        return machines.ask(me, f"POST /{venue}/tosca/bookings", body, **headers)[0]

    def wait_for(condition: Callable[[], object], what: str) -> None:
        asyncio.run(until(condition, what, 60))

    def printed() -> str:
        nonlocal output
        return (output := output + capfd.readouterr().err)

    with machines.all_running(), paxos.connect_sync(f"unix:{tmp_path}/web-1.sock", timeout=60) as client:
        # Tenants are apart, and a repeated request counts once.
        for me, venue in ((1, "opera"), (2, "opera"), (3, "cinema")):
            assert machines.ask(me, f"PUT /{venue}")[0] == 204
        wait_for(lambda: printed().count("Application startup complete") == 6, "no worker will make the folder again")
        mails.rmdir()  # the provider of e-mail is down
        assert [book(me, "1", Idempotency_Key="a") for me in (1, 2)] == [204, 204]
        assert [book(3, "1"), book(3, "2", Idempotency_Key="a"), book(3, "1", "circus")] == [409, 422, 404]
        assert book(1, "1", "cinema") == 204
        with machines.open(2, "GET /circus/tosca/events") as stream:
            assert next_event(stream)[0] == "failed"
        wait_for(lambda: "FileNotFoundError" in printed(), "an e-mail fails")
        mails.mkdir()

        # A stream continues at another worker, after its own was killed.
        with machines.open(2, events) as stream:
            assert next_event(stream)[:2] == ("taken", ["1"])
            assert [book(1, "2", "cinema"), book(1, "2")] == [204, 204]
            *event, last = next_event(stream)
            assert event == ["booked", {"seat": "2"}]
            os.kill(machines.worker_of(2, stream), signal.SIGKILL)
        assert [book(1, "3"), book(3, "4")] == [204, 204]
        for me in (2, 3):
            with machines.open(me, events, Last_Event_ID=last) as stream:
                assert [next_event(stream)[:2] for _ in "34"] == [("booked", {"seat": seat}) for seat in "34"]

        # Each booking has one e-mail.
        sent = [("cinema", seat) for seat in "12"] + [("opera", seat) for seat in "1234"]
        texts = [f"From: {venue}\nTo: ada@example.com\n\nYou have the seat {seat} for tosca.\n" for venue, seat in sent]
        wait_for(lambda: sorted(path.read_text() for path in mails.iterdir()) == texts, "all e-mails are sent")

        # Another show pushes the old events out. A garbled or an old id begins again, but that of a keep-alive does not.
        def begins_again(last: str) -> bool:
            with machines.open(3, events, Last_Event_ID=last) as stream:
                first = next(messages(stream))
            assert first.get("data") in (None, '["1", "2", "3", "4"]')
            return "data" in first

        with machines.open(1, events, Last_Event_ID=last) as stream:
            *_, last = [next_event(stream) for _ in "34"][-1]
            assert [begins_again(each) for each in (last, last[:-1], "?")] == [False, True, True]
            for seat in range(75):
                booking = web.Booking.model_construct(seat=f"{seat:60000}", email="ada@example.com")
                client.group("opera").execute(web.Venue.book("aida", booking))
            assert begins_again(last)
            assert any(not begins_again(each["id"]) for each in messages(stream))

            # A machine ends in order, although it has a stream. It starts again from its checkpoint.
            client.group("opera").admin.checkpoint()
            assert machines.stop(1) == [0, 0]
        assert book(2, "5") == 204
        machines.start(1)
        assert machines.ask(1, "GET /opera/tosca/bookings") == (200, b'["1","2","3","4","5"]')

        assert book(1, "6", Idempotency_Key="b") == 204
        client.admin.purge()
        assert book(1, "6", Idempotency_Key="b") == 410


#: Values that no example expects.
UNEXPECTED = [b"", b"five", b"\xff", b"a b c", b"a five", b"add a five", b"9" * 5000, b"a " + b"9" * 5000, b"a 1e999"]


def _is_definition(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Assign):
        return ast.unparse(statement)[0].isupper()
    return isinstance(statement, ast.Import | ast.ImportFrom | ast.FunctionDef)


def state_machines() -> list[Any]:
    """The state machines in examples/, README.md and docs/, each with the imports, constants and functions of its program."""
    programs = [(path.relative_to(TOP).as_posix(), path.read_text()) for path in EXAMPLES]
    for path in [TOP / "README.md", *sorted((TOP / "docs").rglob("*.md"))]:
        name = path.relative_to(TOP).as_posix()
        programs += [(name, code) for code in re.findall(r"^```python\n(.*?)^```", path.read_text(), re.M | re.S)]
    found = []
    for name, code in programs:
        tree = ast.parse(code)
        imports = [each for each in tree.body if _is_definition(each)]
        constants = [each for each in tree.body if isinstance(each, ast.Assign) and type(each.value) is ast.Constant]
        classes = [each for each in tree.body if isinstance(each, ast.ClassDef)]
        for each in classes:
            if "StateMachine" in "".join(map(ast.unparse, each.bases)):
                found.append(pytest.param([*imports, *constants, each], id=f"{name}:{each.name}"))
    return found


@pytest.mark.parametrize("body", state_machines())
def test_no_value_makes_the_state_machine_of_an_example_raise(body: list[ast.stmt], tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(compile(ast.Module(body, []), "example", "exec"), names)
    cls = names[body[-1].name]  # type: ignore[attr-defined]
    given = {int: 1, str: str(tmp_path / "state")}
    machine = cls(*[given[each.annotation] for each in inspect.signature(cls, eval_str=True).parameters.values()])
    (tmp_path / "files").mkdir()  # as a node does
    machine.open_files(tmp_path / "files")
    for instance, value in enumerate(UNEXPECTED):
        machine.apply_batch(instance, [value, value])
    if has_snapshot(machine):
        if write := machine.snapshot(state := io.BytesIO()):
            write()
        restore_whole(machine, io.BytesIO(state.getvalue()))
    machine.close_files()
