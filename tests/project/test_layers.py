"""The layout of the package: a folder imports only from itself and from the folders above it in ``LAYERS``."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from sources import TOP, imports

#: From the top down. A module belongs to the longest name that fits it. "" has the modules of ``paxos/`` itself.
LAYERS = (
    "",
    "machine.codec",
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
APART = {
    "group.*|node.cluster|node.archive": "native.network",
    "remote.rpc": "native.*|_core|node.*|group(?!.tasks|.events$|.members).*",
    "remote.client": "native.*|_core|node.*|group.checkpoints",
    "remote.server": "remote.client",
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
    apart = any(re.fullmatch(users, user) and re.fullmatch(others, used) for users, others in APART.items())
    return LAYERS.index(used) <= LAYERS.index(user) and not apart


def sources() -> list[Path]:
    return [path for path in sorted((TOP / "paxos").rglob("*")) if path.suffix in (".py", ".pyx", ".pxd")]


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(TOP).with_suffix("").parts).removesuffix(".__init__")


def against_the_rule(path: Path, text: str) -> list[str]:
    """The imports of a file from a lower layer, or from one that is apart."""
    own = module_of(path)
    return [
        f"{path.relative_to(TOP)}:{line}: {layer(own)} imports {module}, which is in {layer(module)}"
        for line, module in imports(path, text)
        if module.split(".")[0] == "paxos"
        if not may_import(layer(own), layer(module))
    ]


def test_folders_import_only_from_folders_above_them() -> None:
    wrong = [line for path in sources() for line in against_the_rule(path, path.read_text())]
    assert not wrong, "\n".join(wrong)


def test_every_folder_of_the_package_is_a_layer() -> None:
    folders = {path.parent.name for path in (TOP / "paxos").glob("*/__init__.py")}
    assert folders <= set(LAYERS)
    assert len(folders) <= 12


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("native/log/_log_writer.pyx", "from paxos.native.engine._state cimport Host"),
        ("native/protocol/_codec.pyx", "    import paxos.native.log._python_files"),
        ("group/group.py", "def f():\n    from paxos.node import groups"),
        ("group/group.py", "from ..api.node import Node"),
        ("remote/server/backups.py", "from paxos.remote.client.link import Link"),
        ("testing/cluster.py", "from paxos import cli"),
    ],
)
def test_an_import_from_below_is_found(file: str, text: str) -> None:
    assert against_the_rule(TOP / "paxos" / file, text)


def test_pure_modules_use_no_file_socket_or_clock() -> None:
    """The protocol and the layout and recovery of the log must be pure. The explorer and the simulator run them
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
    roles = {"_acceptor", "_proposer", "_learner", "_election", "_read_index", "_formation"}
    wrong = [
        f"{role} imports {module}"
        for role in sorted(roles)
        for path in (TOP / "paxos/native/protocol").glob(f"{role}.p*")
        if path.suffix != ".pyi"
        for _, module in imports(path, path.read_text())
        if module.split(".")[-1] in roles - {role}
    ]
    assert not wrong, wrong


@pytest.mark.parametrize("package", ["kv", "cli", "recipes", "sql"])
def test_recipes_service_and_command_line_use_the_public_api(package: str) -> None:
    """Like other users, they may import ``paxos`` and its public modules only."""
    public = {
        "errors",
        "config",
        "remote",
        "group",
        "machine",
        "metrics",
        "kv",
        "cli",
        "testing",
        "offline",
        "recipes",
        "sql",
    }
    public.add("kernel")  # not for users, but no other module may make these system calls
    public.add("hints")  # not for users; it only hides the differences between Pythons
    if package == "cli":
        public.add("client")  # for the calls of VERBS that the public classes do not offer
        public.add("garbage")  # only the command line owns its process
    modules = {path.stem for path in (TOP / "paxos").glob("*")}
    wrong = [
        f"{path.relative_to(TOP)}:{line}: {module}"
        for path in (TOP / "paxos" / package).rglob("*.py")
        for line, module in imports(path, path.read_text())
        if module.split(".")[0] == "paxos" and module.partition(".")[2].partition(".")[0] in modules - public
    ]
    assert not wrong, wrong
