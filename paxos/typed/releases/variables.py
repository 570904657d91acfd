"""Finds the variables that commands read, and that are not constants. A frozen copy could not keep their values (rule 38).

This module does not check all the code that a class reaches, only the code that a command obviously runs.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from paxos.errors import ConfigError
from paxos.logger import logger
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import class_constants, describe, own_classes
from paxos.machine.codec.hints import annotated_names
from paxos.typed.declarations import rules_of
from paxos.typed.releases.constants import Constants, Variable
from paxos.typed.releases.flow import ALLOW, Flow, called
from paxos.typed.releases.program import is_instrument
from paxos.typed.releases.source import outline_of, reached
from paxos.typed.releases.syntax import has_allow, path_of, text_of

_NO_CONSTANT: Final = (
    "is not a constant, because {}. Pass the value as an argument, or keep it in the state and set it with a command"
)
_IMPORT: Final = "hides code from the checksum and the frozen copy. Write an import statement at the top of the file"
_IMPORTERS: Final = __import__, importlib.import_module, pkgutil.resolve_name, sys.modules
#: Installed libraries are allowed, except for these objects, which hold the program's settings.
_SETTINGS: Final = "django.conf.settings", "flask.current_app.config", "decouple.config", "dynaconf.settings"
_CONSTRUCTORS: Final = "__new__", "__init__", "__post_init__", "__attrs_post_init__", "model_post_init"
#: These methods of pydantic build an object from data, and run the factories of the fields that the data lack.
_FROM_DATA: Final = "model_validate", "model_validate_json", "model_validate_strings", "model_construct", "parse_obj"
_OF_OWN_CLASS: Final = ("cls",), *(("cls", name) for name in _FROM_DATA)
_CONTAINERS: Final = dict, list, set, deque, bytearray


class _Scan:
    """The functions and statements that a class reaches, and the calls between them."""

    def __init__(self, owner: type) -> None:
        self._owner, self._rules = owner, rules_of(owner)
        in_state = [owner, *self._rules.stored.in_state]
        #: The classes whose attributes are state, by name.
        self._stored = {base.__name__: kind for kind in in_state for base in own_classes(kind)}
        self._tables = describe(owner).tables
        self.constants = Constants(outline_of(owner).program, {each.node for each in reached(owner)})
        self._named: dict[str, list[Flow]] = {}
        for definition in reached(owner):
            waiting: list[tuple[Any, str]] = [(definition.node, getattr(definition.member_of, "__name__", ""))]
            for node, holder in waiting:
                if isinstance(node, ast.ClassDef):
                    waiting += [(each, node.name) for each in node.body]
                else:
                    flow = Flow(definition, node, holder)
                    self._named.setdefault(flow.name, []).append(flow)
                    if flow.is_function and not holder and definition.name != flow.name:  # added to a registry
                        self._named.setdefault(definition.name, []).append(flow)

    def mistakes(self) -> Iterator[tuple[Flow, Any, str]]:
        """Yields each offending AST node, with its flow and the reason."""
        names = [*_CONSTRUCTORS, *self._rules.hints, *self._rules.commands.methods, "wake", "wake_at"]
        running = self._members(self._owner.__mro__, names)
        for flow in running:  # the list grows
            running += [each for each in self._wrappers(flow) if each.node not in [other.node for other in running]]
            for node in flow.parents:
                new = [each for each in self._callees(flow, node) if each not in running]
                if new and not flow.is_allowed(node):
                    running += new
                if _imports_by_name(flow, node) and not flow.is_allowed(node):
                    yield flow, flow.call_of(node) or node, _IMPORT
        yield from ((flow, node, _NO_CONSTANT.format(why)) for flow, node, why in self._reads(running) if why)

    def _reads(self, running: list[Flow]) -> Iterator[tuple[Flow, ast.AST, str | None]]:
        """Yields each place where running code reads a variable, with the reason why the variable is not a constant."""
        constants, program = self.constants, self.constants.program
        values = [flow.definition.resolve(node, end) for flow in running for node in flow.parents for end in (None, -1)]
        named = [each if isinstance(each, type) else type(each) for each in values]
        classes = [
            each
            for each in dict.fromkeys([self._owner, *self._rules.stored.classes, *named])
            if program.is_own(each.__module__)
        ]
        # Also check operators and the import-time part of decorators: no call names them, but they may read a setting.
        operators = [
            name for name in self._named if name.endswith("__") and name not in (*_CONSTRUCTORS, "__repr__", "__str__")
        ]
        unnamed = [each for kind in classes for each in self._members(kind.__mro__, operators, functions=True)]
        unnamed += self._at_top(name for flow in running for each in flow.decorators for name in path_of(each)[-1:])
        for flow in dict.fromkeys(running + unnamed):
            module, uses = flow.definition.module, text_of(flow.definition.node).uses
            selves = [kind for kind in classes if flow.holder in [base.__name__ for base in kind.__mro__]]
            # Ignore the registries that a decorator only fills: it is possible that no command reads them.
            changed = [each for node in flow.parents if flow not in running and (each := flow.changed_by(node))]
            filled = {*changed, *(getattr(each, "value", None) for each in changed)}
            for node in [each for each in flow.parents if each not in filled]:
                by_text = isinstance(node, ast.Constant) and called(flow.parents[node]) == "getattr"
                if not (by_text or isinstance(getattr(node, "ctx", None), ast.Load)) or _is_at_import(flow, node):
                    continue
                found: list[Variable] = []
                settings: list[str] = []
                if isinstance(node, ast.Constant):
                    found = [each for kind in classes for each in constants.member(kind, str(node.value))]
                elif flow.definition.is_global(node):
                    targets = program.resolve(module, uses[node], set())
                    found = [each for to in targets for each in constants.named(to)]
                    paths = [".".join(to.path) for to in targets if to.module is None]
                    known = _SETTINGS if flow in running else (*_SETTINGS, "os.environ", "os.getenv")
                    settings = [each for each in paths if each.startswith(known)]
                elif isinstance(node, ast.Attribute) and node.attr not in self._tables:
                    kinds = selves if path_of(node.value) in (("self",), ("cls",)) else classes
                    found = [each for kind in kinds for each in constants.member(kind, node.attr)]
                if (found or settings) and not flow.is_allowed(node) and not flow.is_only_shown(node):
                    yield from ((flow, node, f"{each} is a setting") for each in settings)
                    yield from ((flow, node, constants.flaw(each)) for each in found)
            for node in flow.given_at_import():
                if not flow.is_allowed(node) and not has_allow(module.text, node):
                    yield flow, node, constants.flaw_in(module, node, flow.definition.member_of)
        # Always check field defaults and enum members: they are part of the schema even if no command reads them.
        for kind in classes:
            fields = self._rules.attributes if kind is self._owner else self._rules.stored.fields.get(kind, ())
            used = [each for each in self._members(kind.__mro__, annotated_names(kind)) if each in running]
            names = {*fields, *(each.name for each in used), *getattr(kind, "__members__", ())}
            for flow in self._members(kind.__mro__, names - self._tables - class_constants(kind)):
                yield from (
                    (flow, ast.copy_location(ast.Name(each.title), flow.node), constants.flaw(each))
                    for each in constants.member(kind, flow.name)
                )

    # -- finding the code that runs

    def _bases(self, flow: Flow) -> Sequence[type]:
        kind = self._owner if flow.definition.member_of else self._stored.get(flow.holder)
        return kind.__mro__ if kind else ()

    def _members(self, bases: Sequence[type], names: Iterable[str], *, functions: bool = False) -> list[Flow]:
        """Returns the definition of each name in the first of the ``bases`` that has one."""
        found = []
        for name in names:
            by_class = {each.holder: each for each in self._named.get(name, ())}
            found += [by_class[base.__name__] for base in bases if base.__name__ in by_class][:1]
        return [each for each in found if each.is_function or not functions]

    def _methods(self, name: str) -> list[Flow]:
        """Returns the methods that an attribute of an unknown object may run: none if a field has the same name."""
        found = [each for each in self._named.get(name, ()) if each.holder and not each.definition.member_of]
        return found if all(each.is_function for each in found) else []

    def _wrappers(self, flow: Flow) -> Iterator[Flow]:
        """Yields the functions that decorators put around a function. The rest of a decorator runs at the import."""
        for decorator in flow.decorators:
            for outer in self._named.get("".join(path_of(decorator)[-1:]), ()):
                for node in outer.parents:
                    if isinstance(node, ast.FunctionDef) and (node.args.vararg or node.decorator_list):
                        yield Flow(outer.definition, node, flow.holder)

    def _callees(self, flow: Flow, node: ast.AST) -> list[Flow]:
        if flow.definition.is_global(node):
            found = self._globals(flow, node)
        elif path_of(node) in _OF_OWN_CLASS and flow.call_of(node) and flow.holder in self._stored:
            found = self._constructors(flow, self._stored[flow.holder], flow.call_of(node))
        else:
            found = self._attributes(flow, node)
        return found if found and not flow.is_only_shown(node) else []

    def _attributes(self, flow: Flow, node: ast.AST) -> list[Flow]:
        if not isinstance(node, ast.Attribute) or not isinstance(node.ctx, ast.Load) or node.attr not in self._named:
            return []
        bases, path = self._bases(flow), path_of(node.value)
        if called(node.value) == "super":
            at = next((at for at, base in enumerate(bases) if base.__name__ == flow.holder), len(bases))
            return self._members(bases[at + 1 :], [node.attr])
        if path == ("self",) and bases:
            return self._members(bases, [node.attr], functions=not flow.definition.member_of)
        hint = self._rules.hints.get(path[-1]) if path[:-1] == ("self",) and flow.definition.member_of else None
        if isinstance(kind := getattr(hint, "__origin__", hint), type):
            return self._members(kind.__mro__, [node.attr], functions=True)
        if node.attr in ("get", "keys", "values", "items") or node.attr[:2] == "__":
            return []
        is_usual = any(hasattr(each, node.attr) for each in (str, *_CONTAINERS))
        return [each for each in self._methods(node.attr) if each.holder in self._stored or not is_usual]

    def _globals(self, flow: Flow, node: ast.AST) -> list[Flow]:
        value, call, parent = flow.definition.resolve(node), flow.call_of(node), flow.parents[node]
        if call and _is_at_import(flow, node):
            return []
        if isinstance(value, type):
            is_factory = "factory" in str(getattr(parent, "arg", "")) or called(parent) == "defaultdict"
            return self._constructors(flow, value, call) if call or is_factory else []
        holder, name = flow.definition.resolve(node, -1), path_of(node)[-1]
        if holder is not None and not inspect.ismodule(holder):
            kind = holder if isinstance(holder, type) else type(holder)
            found = self._members(kind.__mro__, [name], functions=kind is not holder)
            built = self._constructors(flow, kind, call) if call and name in _FROM_DATA else []
            return found + built + self._at_top(path_of(node)[-2:-1])
        return self._at_top({name, value.__name__ if inspect.isfunction(value) else name})

    def _at_top(self, names: Iterable[str]) -> list[Flow]:
        return [each for name in names for each in self._named.get(name, ()) if not each.holder]

    def _constructors(self, flow: Flow, kind: type, call: ast.Call | None) -> list[Flow]:
        """Returns the code that builds an object, including the defaults of the fields that the call leaves out."""
        fields = [name for base in kind.__mro__[::-1] for name in annotated_names(base)]
        if call is not None:
            given = [*getattr(kind, "__match_args__", ())[: len(call.args)], *(each.arg for each in call.keywords)]
            fields = [name for name in fields if name not in given]
        fields += [
            each.name
            for flows in self._named.values()
            for each in flows
            if any("validator" in ast.unparse(one) for one in each.decorators)
        ]
        return self._members(kind.__mro__, [*_CONSTRUCTORS, *fields])


def _imports_by_name(flow: Flow, node: ast.AST) -> bool:
    values = flow.definition.resolve(node), flow.definition.resolve(node, -1)
    return any(value is each for value in values for each in _IMPORTERS)


def _is_at_import(flow: Flow, node: ast.AST) -> bool:
    return not flow.is_function and not any(isinstance(each, ast.Lambda) for each in flow.around(node))


_scan: Final = cached(_Scan)


@cached
def checked_constants(owner: type) -> set[Variable]:
    """Returns the variables that the commands of a class read, and that pass as constants without an ``allow`` comment."""
    mistakes_in(owner)
    passed = {each for (each, _), why in _scan(owner).constants.flaws.items() if not why}
    return {each for each in passed if not (each.is_code or each.is_allowed or is_instrument(each.value))}


@cached
def warn_if_unchecked(owner: type) -> None:
    """Warns once if a class, or one of its bases, has no source."""
    outline = outline_of(owner)
    if any(outline.program.is_own(each.__module__) for each in outline.others):
        logger.warning(
            "%s has no source file, so the node will not notice a change of its commands. Define "
            "the class and its bases in a .py file before you keep real data", owner.__name__,
        )  # fmt: skip


@cached
def mistakes_in(owner: type) -> Sequence[str]:
    """Returns the mistakes of a class, each with its file, its line and a remedy. Raises the errors of ``reached``."""
    found: dict[tuple[str, int, str], str] = {}
    for flow, node, why in _scan(owner).mistakes():
        found.setdefault((flow.definition.file, node.lineno, why), ast.unparse(node))
    return [f"{file}:{line}: `{code:.60}` {why}" for (file, line, why), code in sorted(found.items())]


def refusal_of(owners: Iterable[type]) -> ConfigError | None:
    """Returns the error for the mistakes of some classes, or None if they have none."""
    wrong = [owner for owner in owners if mistakes_in(owner)]
    lines = [
        f"the code of {' and '.join(owner.__name__ for owner in wrong)} uses values that a frozen copy could not keep:",
        *(f"  {mistake}" for owner in wrong for mistake in mistakes_in(owner)),
        f"If such a line is right, end it with the comment `{ALLOW}`",
    ]
    return ConfigError("\n".join(lines)) if wrong else None
