"""The README tells the truth: its examples do what it says, its commands exist, and its figures are the measured ones."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from ports import on_free_ports
from process_cluster import TOP
from sql_nodes import environment

README = (TOP / "README.md").read_text()
EXAMPLE, OF_BYTES = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)


def output(code: str, folder: Path) -> list[str]:
    (folder / "example.py").write_text(on_free_ports(code))
    command = [sys.executable, "example.py"]
    run = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    return run.stdout.splitlines()


def test_the_first_screen_has_the_example_and_the_two_commands() -> None:
    screen = "\n".join(README.splitlines()[:45])
    assert [part for part in (EXAMPLE, "\nmake demo", "\nmake test") if part not in screen] == []


def test_the_examples_and_the_two_commands_fit_their_boxes_on_the_site() -> None:
    """A box of the site has room for 80 characters, in a window of 768 pixels or more. A longer line may need scrolling."""
    commands = re.findall(r"^make .*", README, re.MULTILINE)
    assert [line for line in [*EXAMPLE.splitlines(), *OF_BYTES.splitlines(), *commands] if len(line) > 80] == []


def test_the_times_of_the_build_and_of_the_tests_agree() -> None:
    pages = [(TOP / name).read_text() for name in ("README.md", "CONTRIBUTING.md", "Makefile")]
    readme, guide, makefile = [set(re.findall(r"\d+ to \d+ minutes", page)) for page in pages]
    assert len(readme) == 2
    assert readme < guide == makefile  # these two also have the time of `make test-all`


def test_the_readme_is_short() -> None:
    assert len(README.split()) <= 900


@pytest.mark.processes
@pytest.mark.parametrize("example", [EXAMPLE, OF_BYTES], ids=["typed", "bytes"])
def test_the_example_prints_what_its_comments_say(tmp_path: Path, example: str) -> None:
    assert output(example, tmp_path) == re.findall(r"print\(.*# (.*)", example)


def test_the_named_commands_and_files_exist() -> None:
    targets = re.findall(r"^## make ([\w-]+)", (TOP / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"(?:^|`)make ([\w-]+)", README, re.MULTILINE)) <= set(targets)
    assert [
        name for name in re.findall(r"\b(?:tests|benchmarks)/[\w/]+\.py", README) if not (TOP / name).exists()
    ] == []


@pytest.mark.parametrize("page", ["README.md", "docs/explanation/comparison.md"])
def test_quoted_figures_are_on_the_pages_of_the_benchmarks(page: str) -> None:
    """``make peers ARGS=--publish`` renews only the tables. This test names the figures that it has left behind."""
    figure = r"\b\d+(?:,\d{3})+\b|\b\d+\.\d+(?= ms)|\b\d+\.\d{2,3}(?= \N{MULTIPLICATION SIGN})"
    measured = "".join((TOP / f"docs/{name}.md").read_text() for name in ("explanation/peers", "internals/benchmarks"))
    assert set(re.findall(figure, (TOP / page).read_text())) <= set(re.findall(r"\d+(?:[.,]\d+)*", measured))
