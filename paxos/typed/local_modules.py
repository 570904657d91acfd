"""The modules that the queries of a node may use. A client runs queries itself only if it has no other version of one."""

import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import Final

from paxos.machine.build import NOT_THE_USERS, contents_of, of_user, short_hash
from paxos.typed.codec.caching import cached
from paxos.typed.declarations import subclasses
from paxos.typed.replicated import Replicated

#: Parsing would slow the start of a node. A false match only adds a module.
_IMPORT: Final = re.compile(
    r"(?:^|[:;])[ \t]*(?:lazy +)?(?:from +([.\w]+) +)?import +(\([^)]*\)|[^#\n]*)", re.MULTILINE
)


def _spec_of(name: str) -> ModuleSpec | None:
    """Finds a module, but imports neither it nor its package."""
    package, _, last = name.rpartition(".")
    with suppress(ImportError, ValueError):  # a library has made the module itself
        if name in sys.modules or not package:
            return find_spec(name)
        if (parent := _spec_of(package)) and parent.submodule_search_locations:
            return PathFinder.find_spec(last, list(parent.submodule_search_locations))
    return None


@cached
def _module(name: str) -> tuple[Path | None, str | None]:
    """Returns the file of a module if there is one, and its hash if that is known."""
    if (spec := _spec_of(name)) is None or not (spec.has_location and spec.origin):
        return None, None
    contents = contents_of(file := Path(spec.origin))
    return file, None if contents is None else short_hash([contents])


def _named_in(file: Path, name: str) -> Iterator[str]:
    """Yields all that the import statements of a module name, also those that have not run yet."""
    package = name if file.stem == "__init__" else name.rpartition(".")[0]
    yield name.rpartition(".")[0]
    with suppress(OSError):
        for base, names in _IMPORT.findall(file.read_text("utf-8", "replace")):
            with suppress(ImportError):
                if base:
                    yield (base := resolve_name(base, package))
                yield from (f"{base}.{each}".lstrip(".") for each in re.findall(r"(?:^|[(,\n])\s*([\w.]+)", names))


@cached
def modules_of_node() -> dict[str, str | None]:
    """Returns the hashes of the imported modules, and of those that the user's files may import later. None: it is unknown."""
    own = {base.__module__.split(".")[0] for cls in subclasses(Replicated) for base in cls.__mro__ if of_user(base)}
    # The main program and the hooks of an installation differ between processes, and no query calls them.
    names = [name for name in [*sys.modules] if not name.startswith(("_", "sitecustomize", "usercustomize"))]
    hashes: dict[str, str | None] = {}
    while names:
        top = (name := names.pop()).split(".")[0]
        if name in hashes or top in NOT_THE_USERS or top == "__main__" or (file := _module(name)[0]) is None:
            continue
        hashes[name] = _module(name)[1]
        if file.suffix == ".py" and (top in own or {"site-packages", "dist-packages"}.isdisjoint(file.parts)):
            names += filter(None, _named_in(file, name))
    return hashes


def differing_module(of_node: dict[str, str | None]) -> str | None:
    """Returns a module of which this process may have another version. It may lack one: an ImportError goes to the node."""
    for name, expected in of_node.items():
        file, own = _module(name)
        if file is not None and (own is None or own != expected):
            return name
    return None
