"""The layout of the package: a folder imports only from itself and from the folders above it in ``LAYERS``."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import paxos
from ci.static_analysis.interfaces import INTERFACES
from sources import TOP, imports

#: From the top down. A module belongs to the longest name that fits it. "" has the modules of ``paxos/`` itself.
LAYERS = (
    "",
    "machine",
    "native",
    "native.protocol",
    "_core",
    "native.log",
    "native.engine",
    "native.network",
    "group.tasks",
    "group.events",
    "group.members",
    "group.system",
    "group.checkpoints",
    "group.backups",
    "group.life_cycle",
    "group.calls",
    "group.applying",
    "group.checks",
    "group.events.publisher",
    "group",
    "node.cluster",
    "node.archive",
    "node",
    "node.backups",
    "node.calls",
    "typed.codec",
    "typed",
    "remote",
    "remote.rpc",
    "remote.client",
    "remote.server",
    "remote.metrics",
    "metrics",
    "api",
    "recipes",
    "sql",
    "kv",
    "offline",
    "testing",
    "cli",
    "__main__",
)
#: The layers that a folder must not import, although they are above it. Both are patterns.
FORBIDDEN = {
    "group.*|node.cluster|node.archive": "native.network",
    "remote.rpc": "native.*|_core|node.*|group(?!.tasks|.events$|.members).*",
    "remote.client": "native.*|_core|node.*|group.checkpoints",
    "remote.server": "remote.client",
    "typed.codec": "native.*|_core|group.*|node.*",
}
#: Modules for the operating system, time and random numbers, which pure functions do not use.
IMPURE = {"posix", "os", "time", "socket", "random", "threading"}
PURE = ("native/protocol/*", "_core", "native/log/_log_format", "native/log/_recovery")


def layer(module: str) -> str:
    """The layer of a dotted module name, or of a name inside such a module."""
    name = module.partition(".")[2]
    if fitting := [each for each in LAYERS if each and f"{name}.".startswith(f"{each}.")]:
        return max(fitting, key=len)
    return "" if (TOP / "paxos" / f"{name}.py").exists() else "api"


def may_import(user: str, used: str) -> bool:
    forbidden = any(re.fullmatch(users, user) and re.fullmatch(others, used) for users, others in FORBIDDEN.items())
    return LAYERS.index(used) <= LAYERS.index(user) and not forbidden


def sources() -> list[Path]:
    return [path for path in sorted((TOP / "paxos").rglob("*")) if path.suffix in (".py", ".pyx", ".pxd")]


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(TOP).with_suffix("").parts).removesuffix(".__init__")


def against_the_rule(path: Path, text: str) -> list[str]:
    """The imports of a file from a lower layer, or from one that is forbidden."""
    own = module_of(path)
    return [
        f"{path.relative_to(TOP)}:{line}: {layer(own)} imports {module}, which is in {layer(module)}"
        for line, module in imports(path, text)
        if module.split(".")[0] == "paxos"
        if (own, module) != ("paxos", "paxos.sql")  # for type checkers: the package loads it at its first use
        if not may_import(layer(own), layer(module))
    ]


def test_folders_import_only_from_folders_above_them() -> None:
    wrong = [line for path in sources() for line in against_the_rule(path, path.read_text())]
    assert not wrong, "\n".join(wrong)


def test_no_stub_of_the_kernel_imports_typed_classes() -> None:
    stubs = [path for name in ("machine", "native", "group", "node") for path in (TOP / "paxos" / name).rglob("*.pyi")]
    assert not [
        path for path in stubs for _, module in imports(path, path.read_text()) if within(module, "paxos.typed")
    ]


def test_few_lines_of_the_kernel_ask_whether_a_group_is_typed() -> None:
    """The others call the objects that these lines choose."""
    asks = re.compile(
        r"is_typed|extension is (not )?None|is (not )?NO_LEADER_WORK|isinstance\(.*(Replication|ByWriteSets)"
    )
    files = [path for path in sources() if path.relative_to(TOP).parts[1] in ("machine", "native", "group", "node")]
    found = [f"{path.name}: {line}" for path in files for line in path.read_text().splitlines() if asks.search(line)]
    assert len(found) <= 5, "\n".join(found)


def test_every_folder_of_the_package_is_a_layer() -> None:
    folders = {path.parent.name for path in (TOP / "paxos").glob("*/__init__.py")}
    assert folders <= set(LAYERS)
    assert len(folders) <= 13


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("native/log/_log_writer.pyx", "from paxos.native.engine._state cimport Host"),
        ("native/protocol/_codec.pyx", "    import paxos.native.log._python_files"),
        ("group/group_runtime.py", "def f():\n    from paxos.node import groups"),
        ("group/group_runtime.py", "from ..api.node import Node"),
        ("remote/server/backups.py", "from paxos.remote.client.link import ClientLink"),
        ("testing/cluster.py", "from paxos import cli"),
        ("machine/choice.py", "from paxos.typed.codec.classes import type_name"),
        ("native/engine/_running.pyx", "from paxos.typed._call_limit cimport CallLimit"),
        ("node/cluster/extension.py", "if TYPE_CHECKING:\n    from paxos.typed.tentative import Tentative"),
        ("node/calls/local_group.py", "def f():\n    from paxos import Replicated"),
    ],
)
def test_an_import_from_below_is_found(file: str, text: str) -> None:
    assert against_the_rule(TOP / "paxos" / file, text)


def test_pure_modules_use_no_file_socket_or_clock() -> None:
    """The protocol and the layout and recovery of the log must be pure. The model checker and the simulator run them
    unchanged."""
    wrong = [
        f"{path.relative_to(TOP)}:{line}: {module}"
        for pattern in PURE
        for path in (TOP / "paxos").glob(f"{pattern}.p*")
        if path.suffix in (".pyx", ".pxd")
        for line, module in imports(path, path.read_text())
        if (path.stem, module) != ("_codec", "os")  # once, at import, to find the C library behind crc32c
        if module.split(".")[0] in IMPURE or module == "libc.time"
    ]
    assert not wrong, wrong


def test_roles_of_the_protocol_do_not_import_each_other() -> None:
    """A role writes its messages to the output box. ``_core`` decides which roles learn of an event."""
    roles = {"_acceptor", "_proposer", "_learner", "_election", "_read_index", "_bootstrap"}
    wrong = [
        f"{role} imports {module}"
        for role in sorted(roles)
        for path in (TOP / "paxos/native/protocol").glob(f"{role}.p*")
        if path.suffix != ".pyi"
        for _, module in imports(path, path.read_text())
        if module.split(".")[-1] in roles - {role}
    ]
    assert not wrong, wrong


# -- what is built on top

#: An import of Python or Cython, which may have several lines.
IMPORT = re.compile(
    r"^ *((?:from +[\w.]+ +c?import|c?import(?= .*\bpaxos\b)) +(?:\([^)]*\)|(?:.*\\\n)*.*))", re.MULTILINE
)


def within(name: str, outer: str) -> bool:
    return f"{name}.".startswith(f"{outer}.")


@cache
def hooks() -> set[str]:
    """The private names by which the rest of the package may reach a state machine."""
    found = {name for name in dir(paxos.Replicated) if re.match(r"_(?!_|abc_)", name)}
    for path in sources():
        if LAYERS.index(layer(module_of(path))) <= LAYERS.index("api"):
            found.update(re.findall(r"\b_paxos_\w+", text := path.read_text()))
            found.update(re.findall(r'(?:get|has)attr\(.*machine.*, "(_[a-z]\w*)"', text))
    return found


def names_in(path: Path, text: str) -> Iterator[str]:
    """The dotted names that a file imports or cimports, or reaches after ``import paxos``."""
    package = path.relative_to(TOP).parent.parts
    for statement in IMPORT.findall(re.sub(r"#.*", "", text)):
        node = ast.parse(statement.replace("cimport", "import")).body[0]
        if isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            yield from (".".join(filter(None, [*base, node.module, alias.name])) for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
    code = re.sub(r'(?s:""".*?""")|".*?"|#.*', "", IMPORT.sub("", text))
    yield from re.findall(r"(?<![\w.])paxos(?:\.\w+)+", code)


def private_uses(path: Path, text: str) -> set[str]:
    """The hooks that a file names, and the private names of other folders that it uses."""
    free = [f"paxos.{name}" for name in (path.relative_to(TOP).parts[1], *paxos.__all__)]
    free += [f"paxos.errors.{name}" for name in paxos.errors.__all__]
    names = {name for name in names_in(path, text) if name.startswith("paxos.")}
    if path.is_relative_to(TOP / "paxos/sql"):  # `paxos` imports it for type checkers, so it cannot import `paxos`
        free += [f"{getattr(getattr(paxos, name), '__module__', '')}.{name}" for name in paxos.__all__]
    private = {name for name in names if not any(within(name, each) for each in free)}
    if path.is_relative_to(TOP / "paxos/typed"):  # its other hooks are those that it offers to the recipes
        return private | hooks().intersection(dir(paxos.StateMachine), re.findall(r"\b_\w+", text))
    return private | hooks().intersection(re.findall(r"\b_\w+", text))


def beyond(used: set[str], folder: str) -> set[str]:
    return {name for name in used if not any(within(name, each) for each in INTERFACES[folder])}


@pytest.mark.parametrize("folder", INTERFACES)
def test_folders_on_top_use_only_public_names_and_their_interface(folder: str) -> None:
    files = [path for path in sources() if path.is_relative_to(TOP / "paxos" / folder)]
    used = {name for path in files for name in private_uses(path, path.read_text())}
    assert not beyond(used, folder), "use public names, or extend interfaces.py beside this test"
    unused = {each for each in INTERFACES[folder] if not any(within(name, each) for name in used)}
    assert folder == "cli" or not unused, "delete these from interfaces.py"


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("kv/server.py", "from paxos.remote.server.tls_transport import Tunnel"),
        (
            "kv/server.py",
            "from paxos.remote.server.budgets import (\n    SECONDS_PER_BYTE,  # (allowed)\n    Account,\n)",
        ),
        ("kv/server.py", "from paxos.sql import Database"),
        ("kv/machine.py", "    def _paxos_scrub(self, piece): ..."),
        ("sql/file.py", "def f():\n    from paxos.remote.server.port import PortClients"),
        ("sql/file.py", "import paxos\npaxos.node.node_runtime.RUNTIMES.clear()"),
        ("sql/_vfs.pyx", "from paxos.native.protocol._codec cimport crc32c, decode"),
        ("sql/_tree.pxd", "cimport paxos.native.engine._state as state"),
        ("recipes/lock.py", "from ..machine import replicated"),
        ("recipes/lock.py", "self._paxos_refuse(value)"),
        ("cli/run.py", "from paxos.group.tasks.runner import run_call"),
        ("cli/run.py", "from paxos import machine"),
        ("typed/write_sets/write_set_maker.py", "from paxos.group.applying.fetcher import Fetcher"),
    ],
)
def test_a_use_beyond_the_interface_is_found(file: str, text: str) -> None:
    assert len(beyond(private_uses(TOP / "paxos" / file, text), file.partition("/")[0])) == 1
