"""Runs a frozen copy without the user's startup code. The copy *borrows* the variables set at startup from the live program.

The copy keeps each variable's statement, because a later release may drop or redefine the variable. The statement then runs
when the copy first reads the variable. The statement of a logger, a metric or a tracer never runs.
"""

from __future__ import annotations

import ast
import builtins
import functools
import importlib
import pkgutil
import threading
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from paxos.typed.releases.constants import Constants, Variable
from paxos.typed.releases.imported import original
from paxos.typed.releases.program import Program, Silent, instrument_form, is_instrument
from paxos.typed.releases.source import checksum_of
from paxos.typed.releases.syntax import Use, assignments, says_nothing, unresolved_tokens


class Borrowed(msgspec.Struct, frozen=True):
    """A variable that a frozen copy borrows from the live program."""

    module: str
    title: str
    sort: str
    """One of "instrument", "variable" and "setting". A setting is not constant, and only queries and logs read it."""
    definition: str
    """See :func:`definition_of`."""
    attributes: list[str]
    """The attributes of the variable that the copy reads."""
    statements: list[tuple[str, int]]
    """The module and the index of each statement that binds or changes the variable. Imports are not numbered."""


def definition_of(constants: Constants, variable: Variable) -> str:
    """Returns a checksum of the source of a variable. Renaming an instrument does not change its checksum."""
    if is_instrument(variable.value):
        calls = [each.value for name, each in assignments(variable.statements) if name == variable.name]
        tokens = [token for each in calls or variable.statements for token in unresolved_tokens(each)]
        return checksum_of([instrument_form(variable.value), "" if calls else variable.name, *tokens])
    statements = [statement for each in constants.behind(variable) for statement in constants.makers(each)]
    return checksum_of(token for each in statements for token in unresolved_tokens(each))


class _Builtins(dict[str, Any]):
    """Resolves missing globals of a frozen module on each access, so the copy sees values that the program assigns later."""

    def __init__(self) -> None:
        super().__init__(vars(builtins))
        self.readers: dict[str, Callable[[], object]] = {}

    def __missing__(self, name: str) -> object:
        return self.readers[name]()


class Borrower:
    """Runs the modules of the frozen copy in the package ``top``. ``live`` is the program's current class."""

    def __init__(self, top: str, borrowed: Sequence[Borrowed], live: type) -> None:
        self._top, self._borrowed, self._constants = top, borrowed, Constants(Program(live))
        self._lenders = {(each.module, each.title): self._lender(each) for each in borrowed}
        self._put_off: dict[tuple[str, int], ast.stmt] = {}
        self._lock = threading.RLock()  # groups may have their own threads

    def _lender(self, wanted: Borrowed) -> Variable | None:
        """Returns the variable of the live program that has the same meaning. The search imports nothing."""
        constants, program = self._constants, self._constants.program
        locations = [(file, wanted.title) for file in program.loaded() if file.name == wanted.module]
        if wanted.sort == "instrument":  # the instrument may have been renamed or moved
            files = sorted(program.loaded(), key=lambda file: file.name != wanted.module)
            files = [file for file in files if program.is_own(file.name)]
            locations += [(file, name) for file in files for name, each in [*file.names.items()] if is_instrument(each)]
        for file, title in locations:
            module, path = program.module(file.name), tuple(title.split("."))
            for target in program.resolve(module, Use(path), set()) if module else ():
                for each in constants.named(target)[len(path) - 1 :]:
                    if definition_of(constants, each) == wanted.definition:
                        return each
                    fits = wanted.sort != "instrument" and all(hasattr(each.value, name) for name in wanted.attributes)
                    if fits and (wanted.sort == "setting" or constants.is_filled(each)):
                        return each
        return None

    def run(self, names: dict[str, Any], tree: ast.Module, live_file: str) -> None:
        """Runs a module of the copy. ``names`` are its globals."""
        module, missing = original(names["__name__"]), _Builtins()
        file = next((each.path for each in self._constants.program.loaded() if each.name == module), live_file)
        values = names["__borrowed__"] = {"__name__": module, "__file__": file}
        for each in [each for each in self._borrowed if each.module == module]:
            lender = self._lenders[module, each.title]
            if each.statements:
                missing.readers[each.title] = functools.partial(self._read, each, names)
            elif lender or each.sort == "instrument":
                values[each.title] = lender.value if lender else Silent()
        for title, assignment in assignments(tree.body):
            if title in values:
                assignment.value = _borrowed(title, assignment.value)
        _LiveLocation().visit(tree)

        for number, statement in enumerate([each for each in tree.body if not says_nothing(each)]):
            if any((module, number) in each.statements for each in self._borrowed):
                self._put_off[module, number] = statement
                tree.body.remove(statement)
        late = {each.title for each in self._borrowed if each.statements}
        for statement in [
            each for each in tree.body if isinstance(each, ast.ImportFrom) and each.level and each.module
        ]:
            for alias in [each for each in statement.names if each.name in late]:  # the import would read the variable
                name = f"{self._top}.{statement.module}:{alias.name}"
                missing.readers[alias.asname or alias.name] = functools.partial(pkgutil.resolve_name, name)
                statement.names.remove(alias)
            if not statement.names:
                tree.body.remove(statement)
        if missing.readers:
            other = names["__getattr__"]
            names["__getattr__"] = lambda name: missing[name] if name in missing.readers else other(name)
            names["__builtins__"] = missing
        exec(compile(tree, names["__file__"], "exec", dont_inherit=True), names)

    def _read(self, variable: Borrowed, names: dict[str, Any]) -> object:
        if lender := self._lenders[variable.module, variable.title]:
            return lender.value
        if variable.sort == "instrument":
            return Silent()
        with self._lock:
            for location in () if variable.title in names else variable.statements:
                its = vars(importlib.import_module(f"{self._top}.{location[0]}"))
                try:
                    exec(compile(ast.Module([self._put_off[location]], []), its["__file__"], "exec"), its)
                except Exception as error:
                    names.pop(variable.title, None)
                    raise ImportError(
                        f"a frozen copy needs {variable.module}.{variable.title}, but its old definition raises "
                        f"{type(error).__name__}. Keep that variable as it was until the upgrade"
                    ) from None
        return names[variable.title]


def _borrowed(title: str, old: ast.expr) -> ast.expr:
    new = ast.Subscript(ast.Name("__borrowed__", ast.Load()), ast.Constant(title), ast.Load())
    return ast.fix_missing_locations(ast.copy_location(new, old))


class _LiveLocation(ast.NodeTransformer):
    """Lets a copy find the loggers and the data files of the live module."""

    def visit_Name(self, node: ast.Name) -> ast.expr:
        is_location = node.id in ("__name__", "__file__") and isinstance(node.ctx, ast.Load)
        return _borrowed(node.id, node) if is_location else node
