"""The README tells the truth: its examples do what it says, its commands exist, and its figures are the measured ones."""

import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from ports import on_free_ports
from process_cluster import TOP
from sql_nodes import environment

README = (TOP / "README.md").read_text()
(EXAMPLE,) = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)
PICTURES = sorted((TOP / "docs/pictures").glob("*.svg"))


def output(code: str, folder: Path) -> list[str]:
    (folder / "example.py").write_text(on_free_ports(code))
    command = [sys.executable, "example.py"]
    variables = environment() | {"TMPDIR": str(folder)}  # so that a forgotten temporary folder shows, too
    run = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    return run.stdout.splitlines()


@pytest.mark.parametrize("path", PICTURES, ids=lambda path: path.name)
def test_a_picture_describes_itself_and_has_the_common_style(path: Path) -> None:
    """An image cannot load a style sheet, so each picture has a copy. Its own background keeps it readable on any page."""
    picture, first = ElementTree.parse(path), ElementTree.parse(PICTURES[0])
    assert picture.findtext("{*}title")
    assert picture.findtext("{*}desc")
    assert picture.findtext("{*}style") == first.findtext("{*}style")
    assert picture.find("{*}rect[@class='paper']") is not None


@pytest.mark.processes
def test_the_example_prints_what_its_comments_say(tmp_path: Path) -> None:
    assert output(EXAMPLE, tmp_path) == re.findall(r"print\(.*# (.*)", EXAMPLE)
    assert [path.name for path in tmp_path.iterdir()] == ["example.py"], "the example has left files behind"


def test_the_named_commands_and_files_exist() -> None:
    targets = re.findall(r"^## make ([\w-]+)", (TOP / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"(?:^|`)make ([\w-]+)", README, re.MULTILINE)) <= set(targets)
    assert [
        name for name in re.findall(r"\b(?:tests|benchmarks)/[\w/]+\.py", README) if not (TOP / name).exists()
    ] == []


@pytest.mark.parametrize("page", ["README.md", "docs/explanation/comparison.md"])
def test_quoted_figures_are_on_the_page_of_the_benchmarks(page: str) -> None:
    """``make peers ARGS=--publish`` renews only the tables. This test names the figures that it has left behind."""
    figure = r"\b\d+(?:,\d{3})+\b|\b\d+\.\d+(?= ms)|\b\d+\.\d{2,3}(?= \N{MULTIPLICATION SIGN})"
    measured = (TOP / "docs/internals/benchmarks.md").read_text()
    written = re.sub(r"<!-- peers: .*?<!-- end -->", "", (TOP / page).read_text(), flags=re.DOTALL)
    assert set(re.findall(figure, written)) <= set(re.findall(r"\d+(?:[.,]\d+)*", measured))
