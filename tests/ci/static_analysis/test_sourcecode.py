"""Rules for the source files: the handling of errors, and portability."""

import ast
import io
import os
import re
import subprocess
import sys
import tokenize
from collections.abc import Iterator
from pathlib import Path

import pytest

from sources import TOP, imports, parsed, statements

FOLDERS = ("paxos", "tests", "benchmarks", "wheels", ".ci", "docs")
SUFFIXES = {".py", ".pyx", ".pxd", ".pyi", ".c", ".h", ".sh", ".md", ""}
MADE = {"build", "__pycache__", ".venv", "dist", "wheelhouse"}


def files(*suffixes: str) -> Iterator[Path]:
    for folder in FOLDERS:
        for path in sorted((TOP / folder).rglob("*")):
            if (
                path.is_file()
                and path.suffix in (suffixes or SUFFIXES)
                and not MADE & set(path.parts[len(TOP.parts) :])
            ):
                yield path
    if not suffixes or ".py" in suffixes:
        yield from (TOP / name for name in ("setup.py", "conftest.py"))


def name_of(path: Path) -> str:
    return path.relative_to(TOP).as_posix()


def test_the_checks_see_all_kinds_of_files() -> None:
    found = [name_of(path) for path in files()]
    assert {
        "paxos/native/protocol/_types.pxd",
        "setup.py",
        "tests/ci/static_analysis/test_sourcecode.py",
        "tests/support/shim/shim.h",
        ".ci/run",
    } <= set(found)


def swallowing(tree: ast.AST) -> Iterator[int]:
    """The lines of handlers that catch everything, or that ignore an error silently."""
    for node in statements(tree):
        if isinstance(node, ast.ExceptHandler):
            silent = all(
                isinstance(part, ast.Pass) or (isinstance(part, ast.Expr) and isinstance(part.value, ast.Constant))
                for part in node.body
            )
            broad = node.type is None or (
                isinstance(node.type, ast.Name) and node.type.id in ("Exception", "BaseException")
            )
            if node.type is None or (broad and silent):
                yield node.lineno


def test_no_error_is_swallowed() -> None:
    found = []
    for path in files(".py"):
        if re.search(r"except\W*(:|(Base)?Exception)", text := path.read_text()):  # parsing all files takes seconds
            found += [f"{name_of(path)}:{line}" for line in swallowing(parsed(text))]
    for path in files(".pyx", ".pxd"):
        lines = path.read_text().splitlines()
        for number, line in enumerate(lines, 1):
            if re.match(r"\s*except\s*:", line):
                found.append(f"{name_of(path)}:{number}")
    assert not found, found


@pytest.mark.parametrize("code", ["try: f()\nexcept: g()", "try: f()\nexcept Exception: pass"])
def test_the_check_for_swallowed_errors_finds_them(code: str) -> None:
    assert list(swallowing(ast.parse(code)))


# The parts are joined here, so that this file does not break its own rule.
ABSOLUTE = re.compile("(?<![\\w.:/$}])/(" + "|".join(["home", "root", "work", "Users", "tmp/[a-z]"]) + ")[/\\w]")


@pytest.mark.long
def test_no_source_names_a_path_of_one_machine() -> None:
    found = [
        f"{name_of(path)}:{number}: {line.strip()}"
        for path in [*files(), *TOP.glob("*.md"), TOP / "Makefile", TOP / "pyproject.toml"]
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1)
        if ABSOLUTE.search(line)
    ]
    assert not found, found


def test_no_enum_computes_a_value() -> None:
    """With checks of overflow, Cython crashes at such a line, and does not name it. Only `make nightly` has that build."""
    computed = [
        f"{name_of(path)}: {line.strip()}"
        for path in files(".pyx", ".pxd")
        for members in re.findall(r"^c\w*def enum.*\n((?: .*\n|\n)+)", path.read_text(), re.MULTILINE)
        for line in members.splitlines()
        if re.search(r"= .* ([-+*]|<<) ", line.partition("#")[0])
    ]
    assert not computed


#: The only code that does without a check of Cython. `make instructions` asks for each entry. The text says why it is safe.
UNCHECKED = {
    ("_keystore.pyx", "KeyStore", "nonecheck"): "it uses only the attributes of self",
    ("_objects.pyx", "gather", "boundscheck"): "it compares the index with the length first",
    ("_objects.pyx", "_with_name", "boundscheck"): "it compares the index with the length first",
    ("_values.pyx", "Writer", "nonecheck"): "it gets its codec, layouts and accesses from functions that never return None",
    ("_values.pyx", "_is_factory", "nonecheck"): "each caller has used the layout before",
    ("_values.pyx", "byte", "nonecheck"): "it uses only the attributes of self",
    ("_values.pyx", "length", "nonecheck"): "it uses only the attributes of self",
    ("_values.pyx", "attribute", "nonecheck"): "its caller has used the layout before",
    ("_values.pyx", "attribute", "boundscheck"): "the index counts the names of a Layout, which has checked its lengths",
    ("_values.pyx", "is_omitted", "boundscheck"): "the index counts the names of a Layout, which has checked its lengths",
}  # fmt: skip
#: Finds each use of the two directives that does not turn them on. For a decorator, it also finds the name below.
TURNED_OFF = re.compile(
    r"\b(boundscheck|nonecheck)\b(?!\W+True\b)(?:\(False\)\n(?: *@.*\n)*? *cdef (?:class )?[^(:\n]*?(\w+)[(:])?"
)


def turned_off(text: str) -> set[tuple[str, str]]:
    """The checks that a file turns off, each with its function or class. "" stands for any other place."""
    starts = [found.start() for found in re.finditer("boundscheck|nonecheck", text)]
    return {(found[2] or "", found[1]) for start in starts if (found := TURNED_OFF.match(text, start))}


def test_compiled_code_checks_indexes_and_none() -> None:
    found = {
        (path.name, *each)
        for path in files(".py", ".pyx", ".pxd", ".sh")
        if path != Path(__file__).resolve()
        for each in turned_off(path.read_text())
    }
    assert found == UNCHECKED.keys()
    # The default of Cython is not to check for None. So each tool that compiles the package must name both checks.
    for name in ("setup.py", ".ci/performance_hints.py", "tests/support/tsan.py", "tests/mutation/mutating.py"):
        assert {*re.findall(r"(bounds|none)check\W+True", (TOP / name).read_text())} == {"bounds", "none"}, name


@pytest.mark.parametrize(
    "code", ['"boundscheck": DEBUG,', "# cython: nonecheck=False", "with cython.boundscheck(False):\n    cdef f():"]
)
def test_the_check_for_checks_finds_each_way_to_turn_them_off(code: str) -> None:
    assert [name for name, _ in turned_off(code)] == [""]


def test_the_package_unpickles_nothing() -> None:
    wrong = [
        f"{name_of(path)}:{line}: {module}"
        for path in files(".py", ".pyx")
        if path.is_relative_to(TOP / "paxos")
        for line, module in imports(path, path.read_text())
        if module.split(".")[0] in ("pickle", "marshal", "shelve", "dill")
    ]
    assert not wrong, wrong


ADVICE = re.compile(
    r"\b(start|open|begin)\b[^.;]*\b(an empty|a new)( data)? (one|directory)"
    r"|\b(delete|remove|erase|wipe|destroy) (the|this|its|all)\b[^.:;]*\b(directory|file|log)\b"
    r"|\b(set|move) (the|this|its)\b[^.;]*\baside|of no use",
    re.IGNORECASE,
)
#: These words say that the old data is safe, that there is none, or that the operator wants it gone.
SAFE = re.compile(
    "keep|lost its disk|each lost node|was verified|node {new}|Add a node|Replace the voter|erased data", re.IGNORECASE
)


def messages(path: Path) -> Iterator[str]:
    """The texts of a file, joined from their parts. Docstrings count only if they are help texts of commands."""
    parts: list[str] = []
    only = True  # whether the statement consists of one text
    depth = 0  # since Python 3.12, an f-string consists of several tokens
    for token in tokenize.generate_tokens(io.StringIO(path.read_text()).readline):
        kind = tokenize.tok_name[token.type]
        depth += (kind == "FSTRING_START") - (kind == "FSTRING_END")
        if kind in ("STRING", "FSTRING_MIDDLE"):
            parts.append(token.string.strip("frb").strip('"') if kind == "STRING" else token.string)
        elif depth and kind != "FSTRING_START":
            parts.append(token.string)  # such as {new}
        elif kind == "NEWLINE" or token.string == ",":
            if parts and (not only or "cli" in path.parts):
                yield re.sub(r"\s+", " ", "".join(parts))
            parts, only = [], kind == "NEWLINE"
        elif kind not in ("NL", "COMMENT", "INDENT", "DEDENT"):
            only = False


@pytest.mark.long
def test_no_message_advises_to_give_up_old_data() -> None:
    """A directory may hold the last copy of the data, whatever its own node knows."""
    wrong = [
        f"{name_of(path)}: {text}"
        for path in files(".py", ".pyx")
        if path.is_relative_to(TOP / "paxos")
        for text in messages(path)
        if ADVICE.search(text) and not SAFE.search(text)
    ]
    assert not wrong, "say how to keep the old data:\n" + "\n".join(wrong)


def test_no_tests_are_skipped() -> None:
    # Joined from parts, for the same reason as above.
    marks = re.compile("pytest" + r"\.(skip|importorskip|xfail)|mark\.(" + "skip|skipif|xfail)")
    wrong = [
        f"{name_of(path)}:{number}"
        for path in files(".py")
        if path.is_relative_to(TOP / "tests")
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if marks.search(line)
    ]
    assert not wrong, wrong


def test_importing_paxos_loads_no_command_line_packages() -> None:
    """``import paxos`` works without the extra "cli", and from this tree."""
    code = (
        "import sys, paxos\n"
        "print(paxos.__file__)\n"
        "print([name for name in ('click', 'rich', 'redis', 'hiredis') if name in sys.modules])\n"
    )
    environment = {**os.environ, "PYTHONPATH": str(TOP)}
    run = subprocess.run(
        [sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, check=False, env=environment
    )
    assert run.returncode == 0, run.stderr
    where, loaded = run.stdout.splitlines()
    assert Path(where).resolve() == TOP / "paxos" / "__init__.py"
    assert loaded == "[]"
