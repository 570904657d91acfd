"""The programs in examples/ run without errors, and no value stops a state machine of the documentation."""

from __future__ import annotations

import ast
import contextlib
import inspect
import io
import os
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from marks import proofs
from paxos.cli import main
from paxos.machine.statemachine import has_snapshot

TOP = Path(__file__).resolve().parent.parent
EXAMPLES = sorted((TOP / "examples").glob("*.py"))
DEMOS = [path for path in EXAMPLES if "--demo" in path.read_text()]
#: The examples for the web: the command and the ports of the machines, the path and the body of a POST, the path of a GET,
#: and its answer after four POSTs.
WEB = {
    "web.py": (
        [str(TOP / "examples" / "web.py")], 27180, "/votes", b'{"choice":"tea"}', "/votes",
        b'{"tea":{"count":4,"last":{"choice":"tea","comment":""}}}',
    ),
    "wsgi.py": (["-m", "gunicorn", "-c", "python:wsgi", "wsgi:app"], 27190, "/", b"Ada", "/", b"Ada\nAda\nAda\nAda\n"),
}  # fmt: skip


@pytest.mark.processes
def test_the_example_programs_exist() -> None:
    assert {path.name for path in DEMOS} >= {"echo.py", "election.py"}
    assert {path.name for path in EXAMPLES} == {path.name for path in DEMOS} | set(WEB)


@pytest.mark.processes
@pytest.mark.parametrize("path", DEMOS, ids=lambda path: path.name)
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


def ask(server: subprocess.Popen[bytes], port: int, path: str, body: bytes | None = None) -> bytes:
    """Sends a request, again and again until the server has started."""
    until = time.monotonic() + 60
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"Content-Type": "application/json"})
    while True:
        assert server.poll() is None, "the server has ended: see its output. `make build` installs what it needs"
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return bytes(answer.read())
        except urllib.error.URLError as error:
            if not isinstance(error.reason, ConnectionRefusedError) or time.monotonic() > until:
                raise
            time.sleep(0.02)


@pytest.mark.processes
@pytest.mark.parametrize("name", [pytest.param("web.py", marks=pytest.mark.programs), *proofs("wsgi.py")])
def test_web_workers_use_the_node_of_their_machine(
    name: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    command, port, post, body, get, expected = WEB[name]
    search = os.pathsep.join(filter(None, [str(TOP), str(TOP / "examples"), os.environ.get("PYTHONPATH", "")]))
    machines: list[subprocess.Popen[bytes]] = []

    def start(me: int) -> None:
        environment = {**os.environ, "PYTHONPATH": search, "ME": str(me), "XDG_RUNTIME_DIR": str(tmp_path)}
        machines.append(
            subprocess.Popen([sys.executable, *command], cwd=tmp_path, env=environment, start_new_session=True)
        )

    try:
        for me in (1, 2, 3):
            start(me)
        for me in (1, 2, 3):
            ask(machines[me - 1], port + me, post, body)
        if name == "web.py":
            assert main(["checkpoint", f"unix:{tmp_path}/web-1.sock"]) == 0
        machines[0].terminate()
        assert machines[0].wait(60) == 0, "the service ends in order"
        ask(machines[1], port + 2, post, body)
        assert ask(machines[2], port + 3, get) == expected
        if name == "web.py":
            assert " INFO node 2: the cluster is formed\n" in capfd.readouterr().err, (
                "uvicorn leaves the log of the node on"
            )
            start(1)
            assert ask(machines[3], port + 1, get) == expected, "the node has started from its checkpoint"
    finally:
        for machine in machines:
            machine.terminate()
        for machine in machines:
            try:
                machine.wait(30)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(machine.pid, signal.SIGKILL)  # its workers, if there are any left


#: Values that no example expects.
UNEXPECTED = [b"", b"five", b"\xff", b"a b c", b"a five", b"add a five", b"9" * 5000, b"a " + b"9" * 5000, b"a 1e999"]
ON_PURPOSE = {"docs/how-to/monitor.md"}  # shows what happens after an exception


def state_machines() -> list[Any]:
    """The state machines in examples/, README.md and docs/, each with the imports of its program."""
    programs = [(path.relative_to(TOP).as_posix(), path.read_text()) for path in EXAMPLES]
    for path in [TOP / "README.md", *sorted((TOP / "docs").rglob("*.md"))]:
        name = path.relative_to(TOP).as_posix()
        programs += [(name, code) for code in re.findall(r"^```python\n(.*?)^```", path.read_text(), re.M | re.S)]
    found = []
    for name, code in programs:
        tree = ast.parse(code)
        imports = [each for each in tree.body if isinstance(each, ast.Import | ast.ImportFrom)]
        classes = [each for each in tree.body if isinstance(each, ast.ClassDef) and name not in ON_PURPOSE]
        for each in classes:
            if "StateMachine" in "".join(map(ast.unparse, each.bases)):
                found.append(pytest.param([*imports, each], id=f"{name}:{each.name}"))
    return found


@pytest.mark.parametrize("body", state_machines())
def test_no_value_makes_the_state_machine_of_an_example_raise(body: list[ast.stmt], tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(compile(ast.Module(body, []), "example", "exec"), names)
    kind = names[body[-1].name]  # type: ignore[attr-defined]
    given = {"int": 1, "str": str(tmp_path / "state")}
    machine = kind(*[given[each.annotation] for each in inspect.signature(kind).parameters.values()])
    for instance, value in enumerate(UNEXPECTED):
        machine.apply_batch(instance, [value, value])
    if has_snapshot(machine):
        state = io.BytesIO()
        machine.snapshot(state)
        kind().restore(io.BytesIO(state.getvalue()))
