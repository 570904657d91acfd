"""Every example in README.md and docs/ is run, so it works.

Each block runs in an empty directory: Python blocks in a new interpreter, and shell blocks with bash. Of a ``console``
block the lines that begin with ``$`` run.

A block that does not end, or that installs something, has ``<!-- no-run: reason -->`` before it. ``<!-- continued -->``
joins a block with the one before it.
"""

import ast
import doctest
import fcntl
import functools
import importlib
import inspect
import os
import re
import subprocess
import sys
from dataclasses import fields, replace
from pathlib import Path

import click
import pytest

import paxos
from fences import Block, parse
from marks import long_cases
from paxos.cli.app import SUBCOMMANDS, cli
from paxos.remote.metrics import catalog
from paxos.testing.plugin import sim_cluster
from sources import TOP

pytestmark = pytest.mark.slow

RUN = {"python", "py", "sh", "bash", "shell", "console"}
LIMIT = 120  # seconds for one block; a block that hangs is a failure
# Examples that measure or search do so for a shorter time here.
SHORTER = {
    "--seconds 1 ": "--seconds 0.1 --warmup 0 ",
    "seeds=50,": "seeds=2,",
    "--paxos-seeds 5 ": "--paxos-seeds 1 ",
}
# Each example starts processes. So `make test-all` runs only those of these pages, and `make test-long` all others.
FIRST_PAGES = {"README.md", "docs/tutorial.md"}


def shell(block: Block) -> str:
    if block.language != "console":
        return block.code
    return "\n".join(line[2:] for line in block.code.splitlines() if line.startswith("$ ")) + "\n"


def documents() -> list[Path]:
    return [path for path in [TOP / "README.md", *sorted((TOP / "docs").rglob("*.md"))] if path.exists()]


def sources() -> list[Path]:
    return [path for path in sorted((TOP / "paxos").rglob("*")) if path.suffix in (".py", ".pyx", ".pxd")]


def examples() -> list[Block]:
    """The blocks to run. A continued block begins with the code of the blocks before it."""
    runnable: list[Block] = []
    for path in documents():
        before: Block | None = None
        for block in parse(path.read_text(), path.relative_to(TOP).as_posix()):
            if block.language not in RUN or block.reason is not None:
                continue
            if block.continued and before is not None:
                assert before.language == block.language, f"{block}: continues a block of another language"
                block = Block(block.file, block.line, block.language, before.code + block.code, None, True)
            runnable.append(block)
            before = block
    return runnable


def shorter(block: Block) -> Block:
    code = block.code
    for long, short in SHORTER.items():
        code = code.replace(long, short)
    return replace(block, code=code)


def execute(block: Block, folder: Path) -> subprocess.CompletedProcess[str]:
    environment = dict(os.environ)
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TOP), os.environ.get("PYTHONPATH", "")]))
    # `paxos` and `python` are those that run this test.
    environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    environment["PYTHONWARNINGS"] = "error"
    if block.language in ("python", "py"):
        script = folder / "example.py"
        script.write_text(block.code)
        command = [sys.executable, str(script)]
    else:
        command = ["bash", "-euo", "pipefail", "-c", shell(block)]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=LIMIT
    )


def test_the_readme_has_python_examples() -> None:
    readme = TOP / "README.md"
    languages = {block.language for block in parse(readme.read_text(), "README.md")}
    assert "python" in languages


def test_the_path_to_a_first_service_is_short() -> None:
    """The three guides lead to a service in production. With the README and the page on backups, they also restore it."""
    guides = "docs/tutorial.md", "docs/how-to/state-machine.md", "docs/how-to/run.md"
    words = {page: len((TOP / page).read_text().split()) for page in (*guides, "README.md", "docs/how-to/backup.md")}
    assert sum(words[page] for page in guides) <= 5_000, words
    assert sum(words.values()) <= 12_000, words


@pytest.mark.processes
@pytest.mark.parametrize(
    "block", [block if block.file in FIRST_PAGES else long_cases(block)[0] for block in examples()], ids=str
)
def test_each_documented_example_works(block: Block, tmp_path: Path) -> None:
    with (TOP / block.file).open() as page:
        fcntl.flock(page, fcntl.LOCK_EX)  # the blocks of a page share their ports, so two workers must take turns
        run = execute(shorter(block), tmp_path)
    assert run.returncode == 0, f"{block}\n{run.stdout}\n{run.stderr}"


def test_long_examples_are_shortened() -> None:
    code = "".join(block.code for block in examples())
    assert [long for long in SHORTER if long not in code] == []


def test_links_between_documents_point_to_existing_files() -> None:
    """Relative links in the documents must name existing files."""
    broken = []
    for path in [*documents(), TOP / "CHANGELOG.md", TOP / "CONTRIBUTING.md"]:
        text = re.sub(r"```.*?```", "", path.read_text(), flags=re.DOTALL)
        for target in re.findall(r"\]\(([^)#\s]+)[^)]*\)", text):
            if "://" not in target and not target.startswith("mailto:") and not (path.parent / target).exists():
                broken.append(f"{path.relative_to(TOP)}: {target}")
    assert not broken, broken


def files_named(name: str) -> list[Path]:
    """A page may leave out the first folders of a path."""
    return [path for path in code_files() if path.as_posix().endswith(f"/{name}")]


@functools.cache
def code_files() -> list[Path]:
    folders = ("paxos", "tests", "benchmarks", "examples", "wheels", ".ci", "docs")
    return [*TOP.glob("*.py"), *(path for folder in folders for path in (TOP / folder).rglob("*.p[yx]*"))]


def test_the_files_that_the_internals_name_exist_and_have_their_names() -> None:
    """A page writes "`name` (`file`)", "`name` in `file`", or "`file` (`name`, `name`)"."""
    file, wrong = r"`([\w/]+\.p(?:y|yx|yi|xd))`", []
    for page in sorted((TOP / "docs/internals").rglob("*.md")):
        text = " ".join(page.read_text().split())
        wrong += [f"{page.name}: {path}" for path in re.findall(file, text) if not files_named(path)]
        pairs = re.findall(rf"`(?:\w+\.)?(?!py|pxd)(\w+)` (?:\(|in ){file}", text)
        for path, names in re.findall(rf"{file} \(((?:`\w+`(?:, )?)+)\)", text):
            pairs += [(name, path) for name in re.findall(r"\w+", names)]
        for name, path in pairs:
            if not any(re.search(rf"\b{name}\b", each.read_text()) for each in files_named(path)):
                wrong.append(f"{page.name}: {name} in {path}")
    assert wrong == []


def test_the_first_file_of_each_folder_exists() -> None:
    page = (TOP / "docs/internals/architecture.md").read_text()
    paths = ["".join(row) for row in re.findall(r"^(\w+/) .* (\S+\.pyx?)$", page, re.MULTILINE)]
    assert len(paths) == len([*(TOP / "paxos").glob("*/__init__.py")])
    assert [path for path in paths if not (TOP / "paxos" / path).exists()] == []


def test_the_version_of_each_format_is_set_where_the_page_says() -> None:
    page = (TOP / "CONTRIBUTING.md").read_text()
    rows = re.findall(r"  ([A-Z_]+) +(paxos/\S+)$", page, re.MULTILINE)
    assert rows
    assert [row for row in rows if not re.search(rf"\b{row[0]}\b.*=", (TOP / row[1]).read_text())] == []


def test_failing_and_excluded_examples_are_recognised(tmp_path: Path) -> None:
    """Checks the parser itself: which blocks it finds and leaves out, and that a wrong example fails."""
    text = (
        "```python\nx = 1\n```\n"
        "<!-- continued -->\n```python\nassert x == 1\n```\n"
        "<!-- no-run: starts a server -->\n\n```sh\nexit 3\n```\n"
        "```console\n$ echo out\nout\n```\n```\nplain\n```\n"
    )
    first, second, third, fourth, fifth = parse(text, "t.md")
    assert [block.reason for block in (first, second, third, fourth)] == [None, None, "starts a server", None]
    assert second.continued
    assert shell(fourth) == "echo out\n"
    assert fifth.language == ""
    assert execute(first, tmp_path).returncode == 0
    assert execute(second, tmp_path).returncode != 0, "a failing example is noticed"
    assert execute(third, tmp_path).returncode == 3
    with pytest.raises(AssertionError, match="not closed"):
        parse("```python\n", "t.md")
    with pytest.raises(AssertionError, match="reason"):
        parse("<!-- no-run -->\n```sh\ntrue\n```\n", "t.md")


# -- The reference. `make site` builds it from the code, and checks its links. These tests need no Sphinx.


def test_the_list_of_pages_has_each_page() -> None:
    """The navigation of the site comes from this list."""
    listed = re.findall(r"\]\(docs/([^)#]+)\)", (TOP / "README.md").read_text().partition("\n## Documentation\n")[2])
    pages = {path.relative_to(TOP / "docs").as_posix() for path in (TOP / "docs").rglob("*.md")}
    assert {page for page in pages if not page.startswith("internals/rules/")} == set(listed)


def test_no_message_names_a_file_that_a_wheel_lacks() -> None:
    """Only comments and docstrings for maintainers may name a file. Users get ``paxos help``."""
    for path in [path for path in sources() if path.suffix == ".py"]:
        tree = ast.parse(path.read_text())
        docstrings = [node.value for node in ast.walk(tree) if isinstance(node, ast.Expr) and path.parent.name != "cli"]
        texts = [
            str(node.value) for node in ast.walk(tree) if isinstance(node, ast.Constant) and node not in docstrings
        ]
        assert not [text for text in texts if re.search(r"docs/[\w/-]+\.md", text)], path


def test_each_page_that_the_code_names_exists() -> None:
    named = {page for path in sources() for page in re.findall(r"docs/[\w/-]+\.md", path.read_text())}
    assert "docs/internals/log-format.md" in named
    assert [page for page in sorted(named) if not (TOP / page).exists()] == []


@pytest.mark.parametrize("part", ["api", "metrics", "offline", "recipes", "sql", "testing"])
def test_each_public_name_has_a_docstring_and_a_place_in_the_reference(part: str) -> None:
    module = importlib.import_module("paxos" if part == "api" else f"paxos.{part}")
    page = (TOP / f"docs/reference/{part}.md").read_text()
    if part == "api":
        page += (TOP / "docs/reference/options.md").read_text().replace(":: paxos.", ":: ")
    listed = set(re.findall(r"^\.\. auto\w+:: (\w+)", page, re.MULTILINE))
    whole = re.search(rf"automodule:: {module.__name__}\n(?! +:no-members:)", page)
    for name in module.__all__:
        value = getattr(module, name)
        defined = inspect.isclass(value) or inspect.isroutine(value)
        assert not defined or value.__doc__, f"{name} has no docstring"
        assert name in listed or (whole and defined), f"add {name} to docs/reference/{part}.md"


def expected_in_terminal(part: str) -> list[str]:
    """The texts that the commands at the top of a page must show."""
    if part == "command-line":
        return [*(f"\n  {name} " for name in SUBCOMMANDS), "Usage: paxos member add", "--config"]
    if part == "options":
        return [f"{each.name}`" for cls in (paxos.Options, paxos.Access, paxos.Tuning) for each in fields(cls)]
    module = importlib.import_module("paxos" if part == "api" else f"paxos.{part}")
    values = [getattr(module, name) for name in module.__all__]
    texts = [each.__doc__.partition("\n")[0] for each in values if inspect.isclass(each) or inspect.isroutine(each)]
    if part == "metrics":
        for name, text in (catalog.OF_NODE | catalog.OF_GROUP).items():
            texts.append(f"`paxos_{name}` ({catalog.type_of(name)}): {text}")
    return texts + {
        "api": ["paxos.Node.execute = ", inspect.getsource(paxos.NodeStatus)],
        "recipes": ["key: Annotated[str, msgspec.Meta(max_length=1000)],", ") -> Command[None]"],
        "testing": [sim_cluster.__doc__.partition("\n")[0]],
    }.get(part, [])


def filled_pages() -> list[str]:
    return [path.stem for path in sorted((TOP / "docs/reference").glob("*.md")) if "```{" in path.read_text()]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("part", filled_pages())
def test_the_commands_at_the_top_of_a_reference_show_its_content(part: str, tmp_path: Path) -> None:
    block = parse((TOP / f"docs/reference/{part}.md").read_text(), part)[0]
    assert (block.language, block.line < 8) == ("sh", True)
    run = execute(block, tmp_path)
    assert (run.returncode, run.stderr) == (0, "")
    assert [text for text in expected_in_terminal(part) if text not in run.stdout] == []
    assert "(*values, **named)" not in run.stdout


def test_the_help_of_the_package_begins_with_an_example_and_a_map_of_the_names() -> None:
    """Another test runs the example."""
    _, example, _, names = paxos.__doc__.split("\n\n")
    assert example.startswith(">>> ")
    listed = {name for line in names.splitlines() for name in re.findall(r"[\w.]+", line[25:])}
    errors = set(paxos.errors.__all__)
    assert set(paxos.__all__) - errors - listed == set()
    assert {name for name in listed if name[0].isupper()} <= set(paxos.__all__)
    assert all(importlib.import_module(name) for name in listed if "." in name)


@pytest.mark.parametrize("options", [paxos.Options, paxos.Access, paxos.Tuning])
def test_each_option_has_a_docstring(options: type) -> None:
    source = inspect.getsource(options)
    explained = re.findall(r'^    (\w+): .*\n(?:(?: {8}|    \)).*\n)*    """', source, re.MULTILINE)
    assert explained == [field.name for field in fields(options)]


def test_each_metric_has_a_text_and_a_place_in_the_reference() -> None:
    page = (TOP / "docs/reference/metrics.md").read_text()
    tables = {name: table for name, table in vars(catalog).items() if name.startswith("OF_")}
    assert re.findall(r"^```\{metrics\} (\w+)", page, re.MULTILINE) == list(tables)
    assert all(text for table in tables.values() for text in table.values())


def test_each_command_and_each_of_its_options_has_a_help_text() -> None:
    waiting: list[click.Command] = [cli]
    while waiting:
        command = waiting.pop()
        assert command.help, command.name
        options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
        assert [option.name for option in options if not option.help] == [], command.name
        if isinstance(command, click.Group):
            context = click.Context(command)
            waiting += [command.get_command(context, name) for name in command.list_commands(context)]


def test_the_examples_in_docstrings_work() -> None:
    paths = [path.relative_to(TOP).with_suffix("") for path in sources() if ">>> " in path.read_text()]
    assert paths
    for path in paths:
        prompt = {"__name__": "__main__", "annotations": None}  # a reader's class is not in the module of the docstring
        module = importlib.import_module(".".join(path.parts).removesuffix(".__init__"))
        failed, tried = doctest.testmod(module, verbose=False, extraglobs=prompt)
        assert (failed, tried > 0) == (0, True), path
