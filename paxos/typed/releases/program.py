"""Finds the user's own modules for a class, the origin of each name, and the statements that fill global registries."""

from __future__ import annotations

import ast
import contextlib
import importlib
import importlib.machinery
import importlib.util
import inspect
import itertools
import json
import re
import sys
import urllib.parse
import warnings
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, Final, NamedTuple

from paxos.errors import ConfigError, error_text
from paxos.kernel import process_start
from paxos.machine.codec.caching import cached
from paxos.machine.codec.hints import parsed
from paxos.typed.methods import Declaration
from paxos.typed.releases.imported import (
    FROZEN,
    ModuleFile,
    defining_file,
    file_of,
    files_at,
    is_installed,
    is_standard,
    loaded_files,
    original,
    own_packages,
)
from paxos.typed.releases.syntax import FUNCTIONS, Import, Use, bindings, effects_of, lines_of

_CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__", "__call__")
TABLES: Final = dict, MappingProxyType, list, tuple, set, frozenset, deque
_INSTRUMENTS: Final = {"logging", "loguru", "opentelemetry", "prometheus_client", "structlog"}


class Module:
    """The source of a module."""

    def __init__(self, file: ModuleFile) -> None:
        self.file, self.name, self.names = file, file.name, file.names
        data = file.data()
        #: A package without ``__init__.py`` has an empty source.
        self.has_source = data is not None or (not file.path and "__path__" in file.names)
        try:
            self.text = importlib.util.decode_source(data or b"")
            with warnings.catch_warnings(action="ignore"):  # the import already showed these warnings
                self.body = parsed(self.text, file.path).body
        except (SyntaxError, ValueError):
            raise file.replaced() from None
        #: The statements that bind each global name.
        self.bound: dict[str, list[tuple[ast.stmt, Import | None]]] = {}
        for statement in self.body:
            for name, how in bindings(statement):
                self.bound.setdefault(name, []).append((statement, how))
        is_plain = type(self.names.get("__loader__")) is importlib.machinery.SourceFileLoader
        if is_plain and data and file.noted_late and _is_young(Path(file.path)) and not self._fits_process():
            raise file.replaced()

    def _fits_process(self) -> bool:
        """Whether the source matches the imported module: its cached bytecode, its functions and its plain constants."""
        with contextlib.suppress(OSError):  # there may be no cached bytecode
            head = Path(importlib.util.cache_from_source(self.file.path)).read_bytes()[4:12]
            has_time = head[:4] == bytes(4) and not sys.dont_write_bytecode
            if has_time and int.from_bytes(head[4:], "little") != int(Path(self.file.path).stat().st_mtime):
                return False
        codes = [compile(ast.Module(self.body, []), self.file.path, "exec", dont_inherit=True)]
        for code in codes:
            codes += [each for each in code.co_consts if isinstance(each, CodeType)]
        for name, value in [*self.names.items()]:
            if any(
                each.__code__.co_filename == self.file.path and each.__code__ not in codes
                for each in functions_in(value)
            ):
                return False
            match self.defining(name):
                case [ast.Assign([ast.Name()], ast.Constant(written)) | ast.AnnAssign(value=ast.Constant(written))]:
                    is_constant = len(self.bound[name]) == 1 and not re.search(rf"\bglobal\b.*\b{name}\b", self.text)
                    if is_constant and type(written) is type(value) and written != value:
                        return False
        return True

    def defining(self, name: str) -> list[ast.stmt]:
        """Returns the statements that bind a name, without plain imports."""
        return [*{each: None for each, how in self.bound.get(name, ()) if how is None or how.statement is not each}]

    def location(self, node: ast.AST) -> str:
        return f"{self.file.path}:{lines_of(node).start}"

    def origin(self, statement: ast.ImportFrom) -> str:
        """Returns the full name of the module after ``from``."""
        package = self.name.split(".") + ["__init__"] * ("__path__" in self.names)
        return ".".join([*package[: -statement.level], *filter(None, [statement.module])]) or "."

    def find(self, qualified: str) -> list[tuple[ast.AST, ...]]:
        """Returns a path for each definition with this ``__qualname__``: the enclosing definitions, then the definition."""
        first, *others = qualified.replace(".<locals>", "").split(".")
        found: list[tuple[ast.AST, ...]] = [(each,) for top in self.body for each in _named(top, first)]
        for name in others:
            found = [
                (*way, each) for way in found for part in ast.iter_child_nodes(way[-1]) for each in _named(part, name)
            ]
        return found


def _is_young(path: Path) -> bool:
    """Whether a file, or a symlink on its path, has changed since this process started."""
    try:
        return (
            max(each.lstat().st_ctime_ns for each in (path, *filter(Path.is_symlink, path.parents))) > process_start()
        )
    except OSError:
        return True


def functions_in(value: Any) -> Iterator[FunctionType]:
    """Yields the functions in a class body, or a single function, along with the functions that they wrap."""
    # Avoid isinstance(): it would make a lazy proxy load its target.
    for each in [*vars(value).values()] if issubclass(type(value), type) else [value]:
        while issubclass(type(each), Declaration | FunctionType | staticmethod | classmethod | property):
            if isinstance(each, FunctionType):
                yield each
            each = each.fget if isinstance(each, property) else getattr(each, "__wrapped__", None)


def _named(node: ast.AST, name: str) -> list[ast.AST]:
    if isinstance(node, (*FUNCTIONS, ast.ClassDef)):
        return [node] if getattr(node, "name", "<lambda>") == name else []
    if isinstance(node, ast.expr) and name != "<lambda>":
        return []
    return [each for part in ast.iter_child_nodes(node) for each in _named(part, name)]


_module: Final = cached(Module)


class NameTarget(NamedTuple):
    """A resolved name: a module and a path (a global name, then attributes). An empty path means the module itself.

    Without a module, the path is the full name of something in a library.
    """

    module: Module | None
    path: tuple[str, ...]


#: The imports through which names were found.
Trail = set[tuple[Module, Import]]


class Program:
    """The modules that are deployed together with a class. All other modules are libraries."""

    def __init__(self, owner: type) -> None:
        self._noted = files_at(owner)
        self._root_file = defining_file(owner)
        self._own = {owner.__module__.partition(".")[0]: not is_standard(owner.__module__)}  # it may be __main__
        self._packages = own_packages(owner)
        self._own |= {top: not is_standard(top) for top in self._packages}
        self._changes: dict[Module, dict[NameTarget, list[ast.stmt]]] = {}
        self._loaded: list[ModuleFile] = []
        self._fillers: dict[tuple[Module, str], list[Module]] = {}

    def is_own(self, name: str) -> bool:
        """Whether a module is the user's. The answer is the same in a checkout and after an installation."""
        top, definer = name.partition(".")[0], self._root_file.name.partition(".")[0]
        if top not in self._own:
            if not top or is_standard(top):
                self._own[top] = False
            elif top == definer or top.startswith(FROZEN) or definer.startswith(FROZEN):
                self._own[top] = top == definer
            else:
                path, beside = self._path(top), self._path(definer)
                self._own[top] = path is not None and _belongs(path, beside or Path())
        return self._own[top]

    def _file(self, name: str) -> ModuleFile | None:
        if name == self._root_file.name:
            return self._root_file
        if name not in sys.modules and (script := file_of("__main__")).name == name:
            return script  # importing the script would run it again
        return self._noted.get(name) or (file_of(name) if name in sys.modules else None)

    def _path(self, top: str) -> Path | None:
        """Returns the file or folder of a top-level module, without importing it."""
        if file := self._file(top):
            paths = [*file.names.get("__path__", ()), file.path]
        else:
            spec = importlib.util.find_spec(top)
            paths = [*(spec.submodule_search_locations or ()), spec.origin] if spec else [None]
        return Path(paths[0]).absolute() if paths[0] else None

    def module(self, name: str) -> Module | None:
        """Returns a module of the user, or None. It imports the module now, because its file may be replaced later."""
        if not self.is_own(name):
            return None
        if self._file(name) is None:
            try:
                importlib.import_module(name)
                self._loaded, self._fillers = [], {}
            except ImportError:  # the user's code may treat the module as optional
                return None
            except Exception as error:
                raise ConfigError(f"the state machine uses {name}, whose import fails: {error_text(error)}") from error
        return _module(self._file(name) or file_of(name))

    def run_import(self, module: Module, how: Import) -> None:
        """Imports now a user module that a function imports lazily, because the import may fill a registry."""
        if isinstance(how.statement, ast.Import):
            self.module(how.alias.name)
        elif how.alias.name != "*":
            self._imported(module, how, ("",), set(), ())

    # -- names

    def all_names(self, module: Module) -> list[str]:
        """Returns the global names that the source of a module binds."""
        stars = [how for _, how in module.bound.get("*", ()) if how]
        brought = {name for name in [*module.names] for star in stars if self._brings(module, star, name)}
        return sorted(module.bound.keys() - {"*"} | brought)

    def resolve(self, module: Module, use: Use, trail: Trail) -> list[NameTarget]:
        """Returns every target that a name may refer to. Adds the imports that lead there to ``trail``."""
        if use.imports:
            return [each for how in use.imports for each in self._imported(module, how, use.path, trail, ())]
        return self._global(module, use.path, trail, ()) or [NameTarget(module, use.path)]

    def _global(self, module: Module, path: tuple[str, ...], trail: Trail, way: tuple[Import, ...]) -> list[NameTarget]:
        found = [NameTarget(module, path)] if module.defining(path[0]) else []
        stars = [each for each in module.bound.get("*", ()) if each[1] and self._brings(module, each[1], path[0])]
        for _, how in sorted([*module.bound.get(path[0], ()), *stars], key=lambda each: each[0].lineno):
            if how is not None and how not in way:
                found += self._imported(module, _for_name(how, path[0]), path, trail, (*way, how))
        return found

    def _brings(self, module: Module, star: Import, name: str) -> bool:
        assert isinstance(star.statement, ast.ImportFrom)
        names = file.names if (file := self._file(module.origin(star.statement))) else {}
        return name in names["__all__"] if "__all__" in names else name in names and not name.startswith("_")

    def _imported(
        self, module: Module, how: Import, path: tuple[str, ...], trail: Trail, way: tuple[Import, ...]
    ) -> list[NameTarget]:
        trail.add((module, how))
        if isinstance(how.statement, ast.ImportFrom):
            name, path = module.origin(how.statement), (how.alias.name, *path[1:])
        else:
            name, path = how.alias.name if how.alias.asname else path[0], path[1:]
        if (inner := self.module(name)) is None:
            return [NameTarget(None, (*filter(None, original(name).split(".")), *path))]
        while path:
            if found := self._global(inner, path, trail, way):
                return found
            if "__path__" not in inner.names or (below := self.module(f"{inner.name}.{path[0]}")) is None:
                break
            inner, path = below, path[1:]
        lazy = self._global(inner, ("__getattr__",), trail, way) if path else []
        return [NameTarget(inner, path), *lazy]

    # -- statements that mutate globals defined elsewhere

    def changes(self, module: Module) -> dict[NameTarget, list[ast.stmt]]:
        """Maps each global that a module changes at import time to the statements that change it."""
        if module not in self._changes:
            found: dict[NameTarget, list[ast.stmt]] = {}
            for statement in module.body:
                for target in {*self.changed_by(module, statement, 0, set())}:
                    found.setdefault(target, []).append(statement)
            self._changes[module] = found
        return self._changes[module]

    def changed_by(self, module: Module, node: ast.AST, calls: int, seen: set[object]) -> Iterator[NameTarget]:
        """Yields the globals that a statement or a function call changes; see :func:`effects_of`."""
        if (node, calls) in seen:
            return
        seen.add((node, calls))
        for verb, use, arguments in effects_of(node, calls):
            for definer, path in self._globals(module, use):
                value = definer.names.get(path[0])
                if verb != "assigns" and isinstance(inspect.getattr_static(value, path[-1], None), Declaration):
                    continue  # `Counter.add(1)` only makes a command
                if (
                    any(map(is_instrument, (value, inspect.getattr_static(value, "".join(path[1:2]), None))))
                    and path[1:]
                ):
                    continue  # configuring a logger or a metric is not a relevant change
                if verb == "assigns" or (verb == "may change" and _can_change(value, path[1:])):
                    yield NameTarget(definer, path[:1])
                elif verb != "may change":
                    for function in _called(definer, path):
                        yield from self.changed_by(definer, function, 1 if verb == "calls" else 2, seen)
                        given = [each for argument in arguments for each in self._globals(module, argument)]
                        yield from (NameTarget(at, name) for at, name in given if _is_table(at.names.get(name[0])))

    def is_imported(self, module: Module, use: Use) -> bool:
        """Whether the modules that a function imports locally for this name are already loaded."""
        return all(
            (module.origin(statement) if isinstance(statement, ast.ImportFrom) else alias.name) in sys.modules
            for statement, alias in use.imports
        )

    def _globals(self, module: Module, use: Use) -> list[tuple[Module, tuple[str, ...]]]:
        """Like :meth:`resolve`, but skips local imports that have not run, because the class may never reach this code."""
        found = self.resolve(module, use, set()) if self.is_imported(module, use) else []
        return [(definer, path) for definer, path in found if definer and path]

    def loaded(self) -> list[ModuleFile]:
        """Returns the loaded files that may be the user's, in the order in which their imports end."""
        if not self._loaded:
            files = {**loaded_files(self._root_file, self._packages), **self._noted}
            self._loaded = [files[name] for name in sorted(files, key=lambda name: name.endswith("main__"))]
        return self._loaded

    def may_fill(self, module: Module, name: str) -> list[Module]:
        """Returns the modules that may add entries to a global, if that global is a registry."""
        value = module.names.get(name)
        return (
            self.importers(module, name) if _is_table(value) or (isinstance(value, type) and _has_table(value)) else []
        )

    def importers(self, module: Module, name: str) -> list[Module]:
        """Returns the modules that import a global or one of its mutators. This filter avoids parsing every module."""
        if (module, name) in self._fillers:
            return self._fillers[module, name]
        value = module.names.get(name)
        ways = [
            None if type(value) in (bool, int, str, bytes, tuple) else value,
            *map(sys.modules.get, itertools.accumulate(module.name.split("."), "{}.{}".format)),
        ]
        ways += [module.names.get(each) for each in _mentioning(module, name)]
        wanted = {id(each) for each in ways if each is not None}
        files = [each for each in self.loaded() if not wanted.isdisjoint(map(id, [*each.names.values()]))]
        return self._fillers.setdefault((module, name), [found for each in files if (found := self.module(each.name))])


@cached
def _for_name(how: Import, name: str) -> Import:
    return Import(how.statement, ast.alias(name)) if how.alias.name == "*" else how


def _called(module: Module, path: tuple[str, ...]) -> Iterator[ast.AST]:
    """Yields the functions that run directly when a global, or one of its methods, is called."""
    for each in [*module.defining(path[0]), *module.defining(type(module.names.get(path[0])).__name__)]:
        if isinstance(each, ast.FunctionDef):
            yield each
        elif isinstance(each, ast.ClassDef):
            names = path[1:] or _CONSTRUCTORS
            yield from (part for part in each.body if isinstance(part, ast.FunctionDef) and part.name in names)


@cached
def _mentioning(module: Module, name: str) -> set[str]:
    """Returns the globals of a module that affect its global ``name`` when called, directly or indirectly."""
    effects = {
        each: {use.path[0] for node in _called(module, (each,)) for _, one, more in effects_of(node, 2) for use in (one, *more)}
        for each in module.bound
    }  # fmt: skip
    found = {name}
    while more := {each for each, names in effects.items() if names & found} - found:
        found |= more
    return found


def _can_change(value: object, attributes: tuple[str, ...]) -> bool:
    if isinstance(value, type) or inspect.isfunction(value):
        return bool(attributes)  # not `Order().save()`
    return not isinstance(value, str | bytes | int | float | None) and not is_instrument(value)


def _is_table(value: object) -> bool:
    """Whether a value may be a registry, to which other code adds entries."""
    if inspect.isfunction(value):
        return hasattr(value, "register")  # singledispatch
    is_users = not isinstance(value, type) and not is_standard(type(value).__module__)
    return (is_users or isinstance(value, dict | list | set)) and not is_instrument(value)


def parts_of(value: Any, depth: int = 6) -> Iterator[object]:
    """Yields a value and, recursively, the contents of its containers."""
    yield value
    if depth and issubclass(type(value), TABLES):
        for each in [*value.items()] if hasattr(value, "items") else [*value]:
            yield from parts_of(each, depth - 1)


def _has_table(kind: type) -> bool:
    own = [each for name, each in vars(kind).items() if not name.endswith(("_", "model_config", "_field_defaults"))]
    return any(isinstance(each, dict | list | set) for each in own)


# -- instruments: loggers, metrics and tracers


class Silent(contextlib.nullcontext[Any]):
    """In a frozen copy, replaces an instrument that the live program no longer has."""

    def __init__(self) -> None:
        super().__init__(self)

    def __getattr__(self, name: str) -> Any:
        return object.__getattribute__(self, name) if name.startswith("_") else self

    def __getitem__(self, key: object) -> Silent:
        return self

    def __call__(self, /, *args: object, **kwargs: object) -> object:
        return args[0] if len(args) == 1 and hasattr(type(args[0]), "__get__") else self  # it may decorate a function


def instrument_form(value: Any, depth: int = 1) -> str:
    """Returns the library and the labels of an instrument, or of a dict or an object full of them. Else returns ""."""
    if libraries := _INSTRUMENTS & {str(each.__module__).partition(".")[0] for each in type(value).__mro__}:
        return " ".join([min(libraries), *inspect.getattr_static(value, "_labelnames", ())])
    has_parts = type(value).__dictoffset__ and not callable(value) and not issubclass(type(value), ModuleType)
    parts = value if type(value) is dict else getattr(value, "__dict__", {}) if has_parts else {}
    if not depth or not all(instrument_form(each, 0) for each in [*parts.values()]):
        return ""
    return ", ".join(f"{name}: {instrument_form(each, 0)}" for name, each in parts.items())


def is_instrument(value: object) -> bool:
    return type(value) is Silent or bool(instrument_form(value))


# -- distributions


def _belongs(path: Path, definer: Path) -> bool:
    """Whether the module at ``path`` belongs to the same distribution as the module at ``definer``, or to none."""
    if is_installed(str(path)) and path.parent != definer.parent:
        return False
    own = _distributions(path)
    return bool(own & _distributions(definer)) if own else not is_installed(str(path))


@cached
def _distributions(path: Path) -> set[Path]:
    if installed := {record for record, names in _records(path.parent).items() if path.name in names}:
        return installed
    return {*sorted(folder for folder in _editable() if path.resolve().is_relative_to(folder))[-1:]}


@cached
def _records(folder: Path) -> dict[Path, set[str]]:
    """Returns the files and folders that each distribution has installed in a folder."""
    return {
        record: {line.partition(",")[0].partition("/")[0] for line in record.read_text("utf-8").splitlines()}
        for record in folder.glob("*.dist-info/RECORD")
    }


@cached
def _editable() -> list[Path]:
    """Returns the folders of the projects that ``pip install -e`` has installed."""
    found = [json.loads(each.read_bytes()) for at in sys.path for each in Path(at).glob("*.dist-info/direct_url.json")]
    urls = [each["url"] for each in found if each.get("dir_info", {}).get("editable")]
    return [Path(urllib.parse.unquote(urllib.parse.urlsplit(each).path)).resolve() for each in urls]
