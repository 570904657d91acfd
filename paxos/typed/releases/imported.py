"""The files from which this process has imported its modules.

A deployment may replace a file between its import and ``open``, so the files are recorded when a state machine class is defined.
Clients define these classes too, so this module does no parsing.
"""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from paxos.errors import ConfigError

#: The prefix of every module name in a frozen copy. The module's original name follows the first dot.
FROZEN: Final = "_paxos_frozen_"


class ModuleFile:
    """The file of a loaded module."""

    def __init__(self, name: str, names: dict[str, Any]) -> None:
        #: The globals of the module.
        self.names = names
        self.spec = names.get("__spec__")
        self.path = str(names.get("__file__") or "")
        #: The name under which other modules would import this one, even if it runs as a script.
        self.name: str = name
        if name in ("__main__", "__mp_main__"):
            self.name = self.spec.name if self.spec else Path(self.path).stem or name
        #: Whether the module was already fully imported when its file was first noted.
        self.noted_late = self.spec is not None and name == self.name and not getattr(self.spec, "_initializing", True)
        self._stamp = self._present_stamp()
        self._data: bytes | None = None

    def _present_stamp(self) -> tuple[int, ...]:
        try:
            found = os.stat(self.path)
        except OSError:
            return ()
        return found.st_ino, found.st_size, found.st_mtime_ns

    def data(self) -> bytes | None:
        """Returns the source, or None if the module has none. Raises ConfigError if the file was replaced."""
        if self._data is None and self.path and Path(self.path).suffix in (".py", ""):
            read = getattr(self.names.get("__loader__"), "get_data", lambda path: Path(path).read_bytes())
            try:
                data = read(self.path)
            except OSError as error:
                if self._stamp and self._stamp == self._present_stamp():
                    raise ConfigError(f"the code of the state machine cannot be read: {error}") from None
                data = None
            if self._stamp != self._present_stamp() and not self.name.startswith(FROZEN):
                raise self.replaced()
            self._data = data
        return self._data

    def replaced(self) -> ConfigError:
        """Returns the error for a file that has changed since its module was imported."""
        return ConfigError(
            f"{self.path} has changed since this process imported it, so the node cannot tell which code it runs. Start the "
            "process again"
        )


_files: Final[dict[str, ModuleFile]] = {}
#: The modules that `loaded_files` skips, keyed by whether the program is installed. Saves rescanning thousands per class.
_left_out: Final[dict[bool, dict[str, object]]] = {False: {}, True: {}}
_noted: Final[weakref.WeakKeyDictionary[type, Mapping[str, ModuleFile]]] = weakref.WeakKeyDictionary()


def _globals(module: object) -> dict[str, Any]:
    # vars() would load a lazy module.
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def file_of(name: str) -> ModuleFile:
    """Returns the file of a module in ``sys.modules``."""
    names, file = _globals(sys.modules.get(name)), _files.get(name)
    if file is None or file.names is not names or file.spec is not names.get("__spec__"):  # a reload makes a new spec
        file = _files[name] = ModuleFile(name, names)
    return file


def original(module: str) -> str:
    """Returns the name that a module of a frozen copy had in the user's code. Other names are returned unchanged."""
    return module.partition(".")[2] if module.startswith(FROZEN) else module


def is_standard(module: str) -> bool:
    """Whether a module belongs to Python or to this library."""
    top = module.partition(".")[0]
    return top == "paxos" or top in sys.stdlib_module_names


def is_installed(path: str) -> bool:
    """Whether a path is in a folder for installed packages."""
    return "/site-packages/" in path or "/dist-packages/" in path


def own_packages(kind: type) -> tuple[str, ...]:
    """Returns the ``own_packages`` of a class and its bases. A frozen copy contains them, so it has none. Raises TypeError."""
    found: tuple[str, ...] = ()
    for base in kind.__mro__:
        names = vars(base).get("own_packages", ())
        if not isinstance(names, tuple) or not all(isinstance(each, str) and each.isidentifier() for each in names):
            raise TypeError(
                f"{base.__name__}.own_packages is {names!r}. Give a tuple of top-level names as `import` takes them, such "
                'as ("shop_models",)'
            )
        found += names
    return () if kind.__module__.startswith(FROZEN) else found


def loaded_files(beside: ModuleFile, packages: tuple[str, ...]) -> dict[str, ModuleFile]:
    """Returns the loaded modules that may be in the same program as ``beside``, in the order in which their imports ended."""
    everywhere = is_installed(beside.path) or bool(packages)
    files, left_out = {}, _left_out[everywhere]
    for name, module in sys.modules.copy().items():
        if left_out.get(name, False) is module:
            continue
        if is_standard(name) or (not everywhere and is_installed(str(_globals(module).get("__file__")))):
            left_out[name] = module
        else:
            files[name] = file_of(name)
    return files


def note_files(kind: type) -> None:
    """Records the files that a class may use. Call this while the class is being defined."""
    if not is_standard(kind.__module__):
        own = file_of(kind.__module__)
        with contextlib.suppress(ConfigError):  # `open` raises it again, and a client needs no source
            own.data()
        _noted[kind] = loaded_files(own, own_packages(kind))


def files_at(kind: type) -> Mapping[str, ModuleFile]:
    """Returns the files that :func:`note_files` recorded for a class, by module name."""
    return _noted.get(kind, {})


def defining_file(kind: type) -> ModuleFile:
    """Returns the file in which a class was defined."""
    return files_at(kind).get(kind.__module__) or file_of(kind.__module__)
