"""What pyright, and an editor that uses it, make of the public types. `make lint` gives the same program to mypy."""

import inspect
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.recipes
from sources import TOP

pytestmark = pytest.mark.programs

SETTINGS = {"typeCheckingMode": "strict", "reportUnnecessaryTypeIgnoreComment": "error"}
#: pyright must see the package as a library. Then it also applies its rules for the names that a library exports.
ENVIRONMENT = {"PYTHONPATH": str(TOP), "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath])}


def test_pyright_finds_each_mistake_and_accepts_all_other_lines(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("typed_program.py"), tmp_path)
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(SETTINGS))
    command = [
        sys.executable,
        "-m",
        "pyright",
        "--outputjson",
    ]  # with this option, it does not ask PyPI for a newer version
    run = subprocess.run(command, cwd=tmp_path, env=os.environ | ENVIRONMENT, stdout=subprocess.PIPE, check=False)
    report = json.loads(run.stdout)
    assert [
        f"line {each['range']['start']['line'] + 1}: {each['message']}" for each in report["generalDiagnostics"]
    ] == []
    assert report["summary"]["filesAnalyzed"] == 1


class Editor:
    """Speaks the Language Server Protocol with pyright."""

    def __init__(self, server: subprocess.Popen[bytes], folder: Path) -> None:
        self._server, self._file = server, (folder / "program.py").as_uri()
        self._ask("initialize", rootUri=folder.as_uri(), capabilities={})
        self._send(method="initialized", params={})
        self._send(method="workspace/didChangeConfiguration", params={"settings": {}})

    def hover_texts(self, lines: list[str]) -> list[str]:
        """Opens a program, and returns the text that an editor shows at the end of each line."""
        document = {"uri": self._file, "languageId": "python", "version": 1, "text": "\n".join(lines)}
        self._send(method="textDocument/didOpen", params={"textDocument": document})
        places = [{"line": number, "character": len(line) - 1} for number, line in enumerate(lines)]
        answers = [self._ask("textDocument/hover", textDocument={"uri": self._file}, position=at) for at in places]
        return [answer["contents"]["value"] if answer else "" for answer in answers]

    def _send(self, **message: object) -> None:
        data = json.dumps({"jsonrpc": "2.0", **message}).encode()
        self._server.stdin.write(b"Content-Length: %d\r\n\r\n%s" % (len(data), data))
        self._server.stdin.flush()

    def _ask(self, method: str, **params: object) -> Any:
        self._send(id=1, method=method, params=params)
        while True:
            size = int(self._server.stdout.readline().removeprefix(b"Content-Length:"))
            self._server.stdout.readline()
            if "method" not in (message := json.loads(self._server.stdout.read(size))):
                return message["result"]


@pytest.fixture
def editor(tmp_path: Path) -> Iterator[Editor]:
    command = [sys.executable, "-m", "pyright.langserver", "--stdio"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | ENVIRONMENT, **pipes) as server:
        yield Editor(server, tmp_path)
        server.communicate()  # the server ends with its input


def test_an_editor_shows_the_docstring_of_each_method_for_threads(editor: Editor) -> None:
    lines, docstrings = ["import paxos.recipes"], {}
    for module in (paxos, paxos.recipes):
        for class_name in [name for name in module.__all__ if name.startswith("Sync")]:
            lines.append(f"def use_{class_name}(a_{class_name}: {module.__name__}.{class_name}):")
            for name, method in inspect.getmembers(getattr(module, class_name), inspect.isroutine):
                if not name.startswith("_"):
                    lines.append(f"    a_{class_name}.{name}")
                    docstrings[lines[-1]] = inspect.getdoc(method).splitlines()[0]
    assert "    a_SyncNode.read" in docstrings
    shown = dict(zip(lines, editor.hover_texts(lines), strict=True))
    assert {line: shown[line] for line, docstring in docstrings.items() if docstring not in shown[line]} == {}
