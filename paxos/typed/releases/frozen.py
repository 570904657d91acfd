"""Finds and loads the frozen copies of a class, which ``paxos freeze`` has written into the user's source tree.

A copy is a package such as ``shop/paxos_frozen/shop_0003``. Its ``__init__.py`` has the :class:`CopyFacts`. Below it are the
user's modules under their own names, with relative imports. The copies whose names differ only in the number are a *series*.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import importlib.abc
import importlib.util
import os
import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Final, cast

import msgspec

from paxos.errors import ConfigError, error_text
from paxos.machine.codec.caching import cached
from paxos.machine.codec.hints import parsed
from paxos.typed.declarations import rules_of
from paxos.typed.releases.borrowed import Borrowed, Borrower
from paxos.typed.releases.imported import FROZEN, defining_file, is_standard, original
from paxos.typed.releases.source import STATED, checksum_of, source_of
from paxos.typed.releases.syntax import says_nothing, unresolved_tokens

#: Maps a class to in-memory classes that are treated as its frozen copies, oldest first. The simulator and tests fill it.
EARLIER_CLASSES: Final[dict[type, tuple[type, ...]]] = {}
INIT: Final = "__init__.py"
#: The advice for the user if two branches have each added copies.
JOIN: Final = (
    "To join them, keep the folder paxos_frozen of the branch that was deployed: remove the folder, and run `git checkout "
    "BRANCH -- FOLDER`. Then run `paxos freeze`"
)
_FOLDER: Final = "paxos_frozen"
_RESTORE: Final = "Restore it from your version control. Or delete it, and make it again with `paxos freeze --from`"


@dataclass(frozen=True)
class FrozenCopy:
    """The code that a class had at some time. ``checksum`` is that of its :class:`ClassSource`."""

    name: str
    checksum: str
    load: Callable[[], type]
    """Returns the class, and always the same one. Raises ConfigError."""
    class_name: str
    commands: Collection[str]


class CopyFacts(msgspec.Struct, frozen=True, rename="upper"):
    """The facts about a copy that a node needs before it loads the copy."""

    module: str
    name: str
    commands: list[str]
    imports: list[str]
    """The modules that add entries to registries in other modules, in import order."""
    checksum: str
    text: str
    """See :func:`text_checksum`."""
    borrowed: list[Borrowed]


def text_checksum(files: Mapping[str, bytes], checksum: str, borrowed: list[Borrowed]) -> str:
    """Returns a checksum of a copy's statements (queries too), ``checksum`` and ``borrowed``. Formatting has no effect."""
    found = {checksum, msgspec.json.encode(borrowed).decode()}
    for path in files.keys() - {INIT}:
        tree = parsed(files[path], path)
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                origin = getattr(node, "level", 0), getattr(node, "module", "")
                found |= {ascii((path, origin, each.name, each.asname)) for each in node.names}
        tokens = [token for node in tree.body if not says_nothing(node) for token in unresolved_tokens(node)]
        found.add(checksum_of([path, *tokens]))
    return checksum_of(sorted(found))


class Package(importlib.abc.SourceLoader):
    """The ``files`` of a copy, by their paths in its ``folder``. Raises ConfigError.

    This loader imports the files from memory, because a deployment may replace the folder while the node runs.
    """

    def __init__(self, folder: Path, files: Mapping[str, bytes]) -> None:
        self.folder, self.files = folder, files
        self.series, _, number = folder.name.rpartition("_")
        self.number = int(number)
        self._top = FROZEN + checksum_of([ascii((folder, sorted(files.items())))])
        if b"\n<<<<<<< " in files.get(INIT, b""):
            raise ConfigError(f"two branches have each frozen a copy as {folder}. {JOIN}")
        try:
            lines = [each for each in parsed(files[INIT]).body if isinstance(each, ast.Assign)]
            self.facts = msgspec.convert(
                {ast.unparse(each.targets[0]): ast.literal_eval(each.value) for each in lines}, CopyFacts
            )
        except (KeyError, SyntaxError, ValueError) as error:
            raise ConfigError(f"the frozen copy {folder} has no valid {INIT}: {error}. {_RESTORE}") from None

    def run(self, live: type) -> type:
        """Imports the copy without any check, and returns its class. Raises whatever its code raises."""
        if self._top not in sys.modules:
            self._borrower = Borrower(self._top, self.facts.borrowed, live)
            sys.meta_path.insert(0, self)
        modules = [importlib.import_module(f"{self._top}.{name}") for name in (*self.facts.imports, self.facts.module)]
        return cast("type", getattr(modules[-1], self.facts.name))

    def check_text(self) -> None:
        """Raises ConfigError if the copy was edited. It imports nothing."""
        with contextlib.suppress(SyntaxError, ValueError):
            if text_checksum(self.files, self.facts.checksum, self.facts.borrowed) == self.facts.text:
                return
        raise ConfigError(f"the frozen copy {self.folder} was edited, or lacks a file. {_RESTORE}")

    @cached
    def load(self, live: type) -> type:
        """Returns the copy's class, which takes its borrowed names from the program of ``live``. Raises ConfigError."""
        self.check_text()
        try:
            source_of(kind := self.run(live))  # finds the mistakes of the class
        except Exception as error:
            advice = "Install the libraries that it needs" if isinstance(error, ImportError) else _RESTORE
            raise ConfigError(
                f"the frozen copy {self.folder} cannot be loaded: {error_text(error)}. {advice}"
            ) from error
        return kind

    # -- importlib calls these methods

    def _path(self, module: str) -> str | None:
        top, *parts = module.split(".")
        paths = ("/".join([*parts, INIT]), "/".join(parts) + ".py") if top == self._top else ()
        return next((each for each in paths if each in self.files), None)

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        spec = importlib.util.spec_from_loader(fullname, self) if self._path(fullname) else None
        if spec is not None and spec.submodule_search_locations:
            spec.submodule_search_locations.clear()  # no other finder may add a file from the disk
        return spec

    def get_filename(self, fullname: str) -> str:
        return f"{self.folder}/{self._path(fullname)}"

    def get_data(self, path: str) -> bytes:
        return self.files[path.removeprefix(f"{self.folder}/")]

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = functools.partial(self._submodule, module.__name__)
        if original(module.__name__) == self.facts.module:
            vars(module)[STATED] = {self.facts.name: self.facts.checksum}
        path = self._path(module.__name__) or INIT
        live_file = self.folder.parent.parent / (".." if "." in self.facts.module else "") / path
        self._borrower.run(vars(module), parsed(self.files[path], path), os.path.normpath(live_file))

    def _submodule(self, package: str, name: str) -> ModuleType:
        """Imports a submodule on first use: ``import shop.fees`` has no relative form, so a copy imports only ``shop``."""
        if not self._path(f"{package}.{name}"):
            raise AttributeError(f"{self.get_filename(package)} has no {name}")
        return importlib.import_module(f"{package}.{name}")


def folder_of(owner: type) -> Path | None:
    """Returns the folder for the copies of a class: in its top package, or else beside its module."""
    file = defining_file(owner)
    if not file.path or is_standard(owner.__module__) or file.name.startswith(FROZEN):
        return None
    # Also look at the folders, not just the module name: a file inside a package may be run as a script.
    folders = Path(file.path).absolute().parents
    depth = max(0, file.name.count(".") + ("__path__" in file.names) - 1)
    while file.spec is None and all((each / INIT).exists() for each in folders[depth : depth + 2]):
        depth += 1
    return folders[min(depth, len(folders) - 1)] / _FOLDER


def packages_in(folder: Path) -> list[Package]:
    """Reads the copies of all classes in a folder, the oldest first. Raises ConfigError."""
    found = []
    for each in sorted(folder.glob("*_[0-9][0-9][0-9][0-9]")):
        try:
            files = {path.relative_to(each).as_posix(): path.read_bytes() for path in each.rglob("[!.]*.py")}
        except OSError as error:
            raise ConfigError(f"the frozen copy {each} cannot be read: {error}") from None
        if files:  # git leaves a __pycache__ behind
            found.append(Package(each, files))
    return found


def series_of(owner: type, packages: Sequence[Package]) -> list[Package]:
    """Returns the copies of a class. After a rename or a move, uses those of the most similar class that no longer exists.

    A wrong guess cannot run the wrong code, because a node selects a copy only by its checksum.
    """
    file, commands = defining_file(owner), rules_of(owner).commands.methods.keys()

    def likeness(package: Package) -> float:
        facts = package.facts
        stem = package.folder.parent.parent.joinpath(*facts.module.split(".")[1:])
        paths = [stem / INIT, stem.with_suffix(".py") if "." in facts.module else stem / f"{facts.module}.py"]
        if facts.name == owner.__name__ and (facts.module == file.name or Path(file.path).absolute() in paths):
            return 3
        if any(
            each.is_file() and re.search(rf"(?m)^class {facts.name}\b".encode(), each.read_bytes()) for each in paths
        ):
            return 0
        return (facts.name == owner.__name__) + len(commands & facts.commands) / max(1, len(facts.commands))

    best = max({each.series: each for each in packages}.values(), key=likeness, default=None)
    return [each for each in packages if each.series == best.series] if best and likeness(best) >= 0.5 else []


@cached
def _on_disk(owner: type) -> list[FrozenCopy]:
    packages = packages_in(folder) if (folder := folder_of(owner)) else []
    # Include the copies of base classes: an earlier deployment may have used a base class as its state machine.
    bases = {(defining_file(base).name, base.__name__) for base in owner.__mro__[1:]} if packages else set()
    own = series_of(owner, packages) if packages else []
    found = [each for each in packages if (each.facts.module, each.facts.name) in bases and each not in own] + own
    return [
        FrozenCopy(
            each.folder.name,
            each.facts.checksum,
            functools.partial(each.load, owner),
            each.facts.name,
            each.facts.commands,
        )
        for each in found
    ]


def _in_memory(kind: type) -> FrozenCopy:
    return FrozenCopy(
        kind.__name__, source_of(kind).checksum, lambda: kind, kind.__name__, rules_of(kind).commands.methods
    )


def copies_of(owner: type) -> Sequence[FrozenCopy]:
    """Returns the copies of a class, the oldest first. The first call reads their files, but imports none. Raises ConfigError."""
    return [*_on_disk(owner), *map(_in_memory, EARLIER_CLASSES.get(owner, ()))]


def lacks_own_copy(owner: type) -> bool:
    """Returns whether the source tree has copies of a class, but none with its present code."""
    return bool(copies := _on_disk(owner)) and all(each.checksum != source_of(owner).checksum for each in copies)
