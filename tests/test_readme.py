"""The README tells the truth: its examples do what it says, its commands exist, and its figures are the measured ones."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from ports import free_port
from process_cluster import TOP
from sql_nodes import environment

README = (TOP / "README.md").read_text()
EXAMPLE, DATABASE = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)

#: Gives the lines about the database a node and a table.
AROUND = """
import sqlalchemy
import paxos

kinds = {{"sql": paxos.sql.Database}}
with paxos.SyncNode.open("data", node_id=1, cluster={{1: "127.0.0.1:1"}}, kinds=kinds, serve="unix:app.sock") as node:
    node.create_group("shop", kind="sql")
    first = paxos.sql.connect("unix:app.sock", "shop")
    first.execute("create table orders (id, item)")
    first.close()
    exec({lines!r})
    with engine.connect() as connection:
        print(connection.scalar(sqlalchemy.text("select item from orders")))
    engine.dispose()
    db.close()
"""


def output(code: str, folder: Path) -> list[str]:
    """Runs a program on free ports, because test_docs.py may run it on its own ports at the same time."""
    (folder / "example.py").write_text(re.sub(r"127\.0\.0\.1:\d+", lambda _: f"127.0.0.1:{free_port()}", code))
    command = [sys.executable, "example.py"]
    run = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    return run.stdout.splitlines()


def test_the_examples_are_short() -> None:
    assert len(EXAMPLE.splitlines()) <= 30
    assert len(DATABASE.splitlines()) <= 5


@pytest.mark.proof
@pytest.mark.processes
def test_the_example_prints_what_its_comments_say(tmp_path: Path) -> None:
    assert output(EXAMPLE, tmp_path) == re.findall(r"print\(.*# (.*)", EXAMPLE)


@pytest.mark.proof
@pytest.mark.processes
def test_the_lines_about_the_database_work(tmp_path: Path) -> None:
    assert output(AROUND.format(lines=DATABASE), tmp_path) == ["tea"]


def test_the_named_commands_and_files_exist() -> None:
    targets = re.findall(r"^([\w-]+):", (TOP / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"(?:^|`)make ([\w-]+)", README, re.MULTILINE)) <= set(targets)
    assert [
        name for name in re.findall(r"\b(?:tests|benchmarks)/[\w/]+\.py", README) if not (TOP / name).exists()
    ] == []


@pytest.mark.parametrize("page", ["README.md", "docs/explanation/comparison.md"])
def test_quoted_figures_are_on_the_pages_of_the_benchmarks(page: str) -> None:
    """``make peers ARGS=--publish`` renews only the tables. This test names the figures that it has left behind."""
    figure = r"\b\d+(?:,\d{3})+\b|\b\d+\.\d{2,3}(?= ms| \N{MULTIPLICATION SIGN})"
    measured = "".join((TOP / f"docs/explanation/{name}.md").read_text() for name in ("peers", "benchmarks"))
    assert set(re.findall(figure, (TOP / page).read_text())) <= set(re.findall(r"\d+(?:[.,]\d+)*", measured))
