"""Tells whether a variable of the user's modules and classes is a constant: a value that the source alone determines (rule 38).

A constant is defined by one statement that uses only known constructs. Messages never show values, which may be secrets.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import functools
import inspect
import re
import sys
from collections.abc import Collection
from types import ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import is_immutable, type_name
from paxos.machine.codec.leaves import leaf_of
from paxos.typed.releases.imported import original
from paxos.typed.releases.program import TABLES, Module, NameTarget, Program, is_instrument, parts_of
from paxos.typed.releases.syntax import (
    DEFINITIONS,
    bindings,
    has_allow,
    import_uses,
    is_cached_result,
    path_of,
    writes_of,
)

#: The definition of a constant may call these names and their members.
_PURE: Final = re.compile(
    r"(abc|annotated_types|attrs?|base64|bisect|builtins|collections|contextlib|copy|dataclasses|datetime|decimal|enum|errno"
    r"|fractions|functools|hashlib|http\.HTTPStatus|ipaddress|itertools|json|math|msgspec|operator|pathlib\.Pure\w+|paxos"
    r"|pydantic|re|string|struct|textwrap|types|typing|typing_extensions|uuid\.(UUID|uuid3|uuid5)|zlib|zoneinfo)\b"
)
#: The definition of a constant must not even mention these names.
_OF_PROCESS: Final = re.compile(
    r"(os|sys(?!\.maxsize)|platform)\b|time\.(tzname|timezone)|datetime\..*\b(now|utcnow|today)$"
    r"|decimal\.getcontext|.*\.BaseSettings$"
    r"|builtins\.(open|input|print|hash|id|eval|exec|globals|__import__|__debug__)$"
)
#: But it may pass on these functions without calling them, as in ``default_factory=datetime.now``.
_FACTORIES: Final = re.compile(r"datetime\..*\b(now|utcnow|today)|os\.urandom")


class Variable(NamedTuple):
    """A name in a module, or in the body of the class ``holder``. It may also name a function or a class."""

    module: Module
    name: str
    holder: type | None = None

    @property
    def title(self) -> str:
        return f"{self.holder.__qualname__}.{self.name}" if self.holder else self.name

    @property
    def value(self) -> Any:
        return (vars(self.holder) if self.holder else self.module.names).get(self.name)

    @property
    def statements(self) -> list[ast.stmt]:
        """The statements that bind the name."""
        return _members(self.module, self.holder).get(self.name, []) if self.holder else self.module.defining(self.name)

    @property
    def is_allowed(self) -> bool:
        return any(has_allow(self.module.text, each) for each in self.statements)

    @property
    def is_code(self) -> bool:
        found = self.statements
        return bool(found) and all(isinstance(each, DEFINITIONS) and not is_cached_result(each) for each in found)


@cached
def _members(module: Module, kind: type) -> dict[str, list[ast.stmt]]:
    found: dict[str, list[ast.stmt]] = {}
    for way in module.find(kind.__qualname__)[-1:]:
        for statement in vars(way[-1])["body"]:
            for name in dict(bindings(statement)):
                found.setdefault(name, []).append(statement)
    return found


class Constants:
    """The variables of a program. ``reached`` holds the statements that the state machine reaches."""

    def __init__(self, program: Program, reached: Collection[ast.AST] = ()) -> None:
        self.program, self._reached = program, reached
        #: The answers of :meth:`flaw`, by its arguments.
        self.flaws: dict[tuple[Variable, bool], str | None] = {}

    def member(self, kind: type, name: str) -> list[Variable]:
        """Returns the variable behind an attribute of a class, if the user has written it."""
        for base in kind.__mro__:
            module = self.program.module(base.__module__) if base.__module__ in sys.modules else None
            if module and module.has_source and not name.endswith(("__", "model_config")):
                variable = Variable(module, name, base)
                is_data = (
                    isinstance(variable.value, (str, int, float, *TABLES)) or leaf_of(type(variable.value)) is not None
                )
                is_added = is_data and not name.startswith("_")
                if variable.statements or (is_added and module.find(base.__qualname__)):
                    return [variable]
        return []

    def named(self, target: NameTarget) -> list[Variable]:
        """Returns the variables on a path such as ``Fees.CARD.real``. For a bare module, returns all its variables."""
        module, path = target
        if module is not None and not path:
            return [Variable(module, name) for name in module.bound if module.defining(name)]
        if module is None or not path or not module.has_source or path[0] == "__name__":
            return []
        found = [Variable(module, path[0])] if path[0] in module.names or path[0] in module.bound else []
        for name, before in zip(path[1:], found, strict=False):  # the loop appends to `found`
            found += self.member(before.value, name) if isinstance(before.value, type) else []
        return found

    def flaw(self, variable: Variable, called: bool = False) -> str | None:
        """Returns why a variable is not a constant, or None. ``called``: the statement of another variable calls it."""
        if (key := (variable, called)) not in self.flaws:
            self.flaws[key] = None  # a placeholder that stops the recursion if a function calls itself
            self.flaws[key] = (
                None if is_instrument(variable.value) or variable.is_allowed else self._flaw(variable, called)
            )
        return self.flaws[key]

    def _flaw(self, variable: Variable, called: bool) -> str | None:
        module = variable.module
        statements = [each for each in variable.statements if getattr(each, "value", True)]  # skip a bare `fee: int`
        if variable.is_code and not called:
            return None
        for each in variable.statements:
            if why := self.flaw_in(module, each, variable.holder, called or is_cached_result(each)):
                return why
        if variable.is_code:
            return None
        target = NameTarget(module, (variable.title,))
        changes = {
            each: at
            for at in self._users(variable)
            for each in self.program.changes(at).get(target, ())
            if each in self._reached
        }
        registers = (
            all(isinstance(each, DEFINITIONS) for each in changes) if changes else _tracks_subclasses(variable.holder)
        )
        if registers and any(map(callable, parts_of(variable.value))):
            return None  # a registry: the checksum and the frozen copy cover all code that adds entries
        if locations := [
            *self._writes(variable),
            *map(module.location, statements[1:]),
            *(at.location(each) for each, at in changes.items()),
        ]:
            return f"{locations[0]} may change {variable.title} after its one statement"
        value = variable.value() if any(map(is_cached_result, statements)) else variable.value
        if self.program.is_own(type(value).__module__) and not (hasattr(type(value), "__get__") or is_immutable(value)):
            return f"{variable.title} is an object that the program can change, because its class is not frozen"
        return f"{variable.title} does not have the value that its source gives it" if self._differs(variable) else None

    def flaw_in(self, module: Module, node: ast.AST, holder: type | None = None, called: bool = False) -> str | None:
        """Returns why the import-time part of a statement is not constant. With ``called``, it checks function bodies, too."""
        for at, use, calls in import_uses(node, called):
            beside = holder and use.at_import and use.path[0] in _members(module, holder)
            if beside and (why := self.flaw(Variable(module, use.path[0], holder), calls)):
                return why
            for target in self.program.resolve(module, use, set()):
                variables = self.named(target)
                if why := next(filter(None, (self.flaw(each, calls) for each in variables)), None):
                    return why
                if not (variables or beside or _is_pure(("builtins",) * bool(target.module) + target.path, calls)):
                    return f"{module.location(at)} uses `{'.'.join(use.path)}`"
        return None

    def _users(self, variable: Variable) -> list[Module]:
        return [variable.module, *self.program.importers(variable.module, variable.title.partition(".")[0])]

    def _writes(self, variable: Variable) -> list[str]:
        """Returns the locations that obviously change a variable, even if they have not run yet."""
        body = _members(variable.module, variable.holder).values() if variable.holder else ()
        nodes = [node for statements in body for node in ast.walk(statements[0]) if isinstance(node, ast.Attribute)]
        own = [node for node in nodes if isinstance(node.ctx, ast.Store) and path_of(node) == ("cls", variable.name)]
        return [*map(variable.module.location, own)] + [
            module.location(node)
            for module in self._users(variable)
            for statement in module.body
            for node, use in writes_of(statement)
            if variable.name in use.path and self.program.is_imported(module, use)
            for target in self.program.resolve(module, use, set())
            if variable in self.named(target)
        ]

    def is_filled(self, variable: Variable) -> bool:
        """Whether a variable gets its value at run time rather than at import time."""
        module, statements = variable.module, variable.statements
        if len(statements) > 1 or NameTarget(module, (variable.name,)) in self.program.changes(module):
            return False
        is_constant = not any(self.flaw_in(module, each, variable.holder) for each in statements)
        return bool(self._writes(variable)) or (is_constant and self._differs(variable))

    def _differs(self, variable: Variable) -> bool:
        """Whether re-running a variable's statement gives a different value. Call this only if the statement has no flaw."""
        module, name, holder = variable
        live, statements = variable.value, variable.statements
        is_field = (
            name not in vars(holder or object) or hasattr(type(live), "__get__") or isinstance(holder, enum.EnumType)
        )
        if holder and (is_field or "<locals>" in holder.__qualname__):
            return False
        if isinstance(live, type) or any(isinstance(each, DEFINITIONS) for top in statements for each in ast.walk(top)):
            return False  # running a class statement again would give its bases an extra subclass
        if any(each.is_allowed for each in self.behind(variable)[1:]):
            return False  # code marked "paxos: allow" may do anything, so do not run it again
        names = module.names | {key: each for key, each in vars(holder or object).items() if holder and key != name}
        names["__annotations__"] = {}
        if not holder:
            names.pop(name, None)
        try:
            exec(compile(ast.Module(statements, []), module.file.path, "exec"), names)
        except Exception:  # drop the error, whose text may reveal a value. The caller refuses the variable
            return True
        return not isinstance(names.get(name), dataclasses.Field) and self.content(names.get(name)) != self.content(
            live
        )

    def behind(self, variable: Variable) -> list[Variable]:
        """Returns a variable, and all variables that its statements name, directly or indirectly."""
        found = [variable]
        for each in found:
            for statement in self.makers(each):
                for _, use, _ in import_uses(statement, True):
                    named = self.member(each.holder, use.path[0]) if each.holder else []
                    named += [one for to in self.program.resolve(each.module, use, set()) for one in self.named(to)]
                    found += [one for one in named if one not in found]
        return found

    def makers(self, variable: Variable) -> list[ast.stmt]:
        """Returns the statements that bind or change a variable in the module that defines it."""
        changes = self.program.changes(variable.module).get(NameTarget(variable.module, (variable.title,)), [])
        return [*variable.statements, *changes]

    def content(self, value: Any, depth: int = 12) -> object:
        """Returns a comparable summary of a value, which must be equal for two runs of the same statement."""
        kind = type(value)
        if (
            isinstance(value, str | bytes | bytearray | int | float | enum.Enum | re.Pattern | None)
            or leaf_of(kind) is not None
        ):
            return repr(value)
        if depth and isinstance(value, TABLES):
            parts = [self.content(each, depth - 1) for each in (value.items() if hasattr(value, "items") else value)]
            return sorted(parts, key=repr) if isinstance(value, set | frozenset) else parts
        if isinstance(value, type) or inspect.isroutine(value):
            return getattr(value, "__name__", "")
        if depth and (self.program.is_own(original(kind.__module__)) or kind is SimpleNamespace):
            names = [*getattr(value, "__dict__", ()), *getattr(kind, "__slots__", ())]
            names = [name for name in names if not isinstance(getattr(kind, name, None), functools.cached_property)]
            return [(name, self.content(getattr(value, name, None), depth - 1)) for name in names if name[:2] != "__"]
        return type_name(kind)


def is_settings_class(value: object) -> bool:
    """Whether a value is a class of pydantic-settings, whose objects read the environment."""
    return isinstance(value, type) and "BaseSettings" in [base.__name__ for base in value.__mro__]


def _tracks_subclasses(kind: type | None) -> bool:
    return kind is not None and "__init_subclass__" in vars(kind)


def _is_pure(path: tuple[str, ...], called: bool) -> bool:
    """Whether the statement of a constant may use this name from a library."""
    name, holder = ".".join(path), sys.modules.get(path[0])
    for each in path[1:-1]:
        holder = inspect.getattr_static(holder, each, None)
    # This excludes attributes of ordinary objects, such as Django's `settings.FEE`.
    is_name = not called and issubclass(type(holder), type | ModuleType | enum.Enum | None)
    if is_name and _FACTORIES.fullmatch(name):
        return True
    return not _OF_PROCESS.match(name) and (is_name or bool(_PURE.match(name)))
