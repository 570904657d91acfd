"""The scan refuses new code that reads settings, and nothing that works."""

from __future__ import annotations

import ast
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from nodes import DEADLINE, Journal, book
from paxos import recipes
from paxos.offline import Recovery, make_cluster
from paxos.typed.releases.variables import mistakes_in
from project.test_docs import TOP, examples

Load = Callable[[str], Any]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Imports a text as a new module."""
    names: list[str] = []

    def imported(text: str) -> Any:
        names.append(f"scanned_{len(names)}")
        (tmp_path / f"{names[-1]}.py").write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module(names[-1])

    monkeypatch.syspath_prepend(tmp_path)
    yield imported
    for name in names:
        sys.modules.pop(name, None)


def definitions(text: str) -> str:
    """Returns a program up to its last class with a base, without the statements that would run nodes."""
    body = ast.parse(text).body
    end = max((at + 1 for at, each in enumerate(body) if isinstance(each, ast.ClassDef) and each.bases), default=0)
    kept = ast.Import | ast.ImportFrom | ast.ClassDef | ast.FunctionDef
    read = {
        node.id
        for each in body[:end]
        if isinstance(each, ast.ClassDef)
        for node in ast.walk(each)
        if isinstance(node, ast.Name)
    }
    texts = {each: ast.unparse(each) for each in body[:end]}
    return "\n".join(
        text
        for each, text in texts.items()
        if isinstance(each, kept) or text[0].isupper() or text.partition(" = ")[0] in read
    )


@pytest.mark.proof
def test_no_class_of_the_pages_the_examples_and_the_recipes_is_refused(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = [block.code for block in examples() if block.language == "python"]
    texts += [file.read_text() for file in (TOP / "examples").rglob("*.py")]
    programs = {definitions(text) for text in texts if "Replicated" in text or "recipes" in text}
    found = [each for module in (recipes, *map(load, programs)) for each in vars(module).values()]
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    files = [file for file in (TOP / "benchmarks").rglob("*.py") if "Replicated)" in file.read_text()]
    names = [".".join(file.relative_to(TOP / "benchmarks").with_suffix("").parts) for file in files]
    found += [each for name in names for each in vars(importlib.import_module(name)).values()]
    classes = {each for each in found if isinstance(each, type) and issubclass(each, paxos.Replicated)}
    assert len(classes) > 20
    assert [mistake for each in classes for mistake in mistakes_in(each)] == []


CLOCK = """
import time, paxos
STARTED = time.time()
class Clock(paxos.Replicated):
    @paxos.command
    def tick(self) -> bool:
        return STARTED > 0
"""
REFUSAL = r"(?s)scanned_\d\.py:7: `STARTED` is not a constant.*# paxos: allow"


def opened(path: Path, node: int = 1, **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(path, node_id=node, **{"cluster": {node: book(1)[1]}} | SMALL | options)


def test_new_code_is_refused_but_code_in_force_gets_a_warning(
    load: Load, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    wrong, allowed = load(CLOCK).Clock, load(CLOCK.replace("> 0", "> 0  # paxos: allow")).Clock
    for given in {"state_machine": wrong}, {"kinds": {"clock": lambda: wrong()}}:
        with pytest.raises(paxos.ConfigError, match=REFUSAL):
            opened(tmp_path / "1", **given)
    with opened(tmp_path / "1", state_machine=allowed) as node:
        node.execute(allowed.tick(), timeout=DEADLINE)
    with pytest.raises(paxos.ConfigError, match=REFUSAL):
        opened(tmp_path / "1", state_machine=load(CLOCK.replace("> 0", "> 1")).Clock)
    with Recovery([tmp_path / "1"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [1])
    with opened(tmp_path / "new/1", state_machine=wrong) as node:
        assert node.execute(wrong.tick(), timeout=DEADLINE)
    with opened(tmp_path / "1", state_machine=wrong, cluster=(at := book(1)), insecure=True):
        opened(tmp_path / "2", 2, state_machine=wrong, join=at[1], insecure=True).close()
    assert caplog.text.count("is not a constant") == 3


def test_a_kind_that_open_could_not_refuse_gets_no_group(load: Load, tmp_path: Path) -> None:
    with opened(tmp_path / "1", state_machine=Journal) as node:
        for _ in range(2):
            node.execute(b"a", timeout=DEADLINE)
    with (
        opened(tmp_path / "1", state_machine=Journal, kinds={"clock": load(CLOCK).Clock}) as node,
        pytest.raises(paxos.ConfigError, match=REFUSAL),
    ):
        node.create_group("a", kind="clock", timeout=DEADLINE)
