"""Finds common mistakes in the source of a typed state machine that would make the nodes diverge.

A false positive is worse than a false negative, because the nodes also compare their states at run time. So this module does not
check all the code that a class reaches, only the code that a command obviously runs.
"""

from __future__ import annotations

import ast
import datetime
import inspect
import os
import random
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from paxos.errors import ConfigError
from paxos.logger import logger
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import class_constants, describe, own_classes
from paxos.machine.codec.hints import annotated_names
from paxos.machine.codec.ordered_set import OrderedSet
from paxos.machine.declarations import rules_of
from paxos.machine.deploy.constants import Constants, Variable, is_settings_class
from paxos.machine.deploy.flow import ALLOW, Flow, Storage, called
from paxos.machine.deploy.program import is_instrument
from paxos.machine.deploy.source import outline_of, reached
from paxos.machine.deploy.syntax import has_allow, path_of, text_of

_CLOCK: Final = "reads the clock of one node. Use self.paxos.now for a date, or self.paxos.steady for a duration"
_DATE: Final = "reads the clock of one node. Use datetime.fromtimestamp(self.paxos.now, UTC)"
_ZONE: Final = "uses the time zone of one node. Name a zone, as in datetime.fromtimestamp(seconds, UTC)"
_RANDOM: Final = "gives each node other numbers. Use self.paxos.random"
_ID: Final = "gives each node another id. Use self.paxos.uuid4()"
_LOCAL: Final = "differs between the nodes. Let the caller pass the value as an argument"
_HASH: Final = "differs between processes. Use zlib.crc32 or hashlib"
_SET: Final = "is a built-in set, which a checkpoint cannot hold. Use paxos.OrderedSet"
_ORDER: Final = "is a built-in set, which has another order on each node. Use sorted() or paxos.OrderedSet"
_CODE: Final = "cannot be a part of the state, because a checkpoint holds only data. Store plain values, such as a list"
_SHARED: Final = (
    "changes a global or a class, which no checkpoint has. Keep the value in an attribute of the state machine"
)
_QUERY: Final = "changes the state in a query, which runs on one node only. Use a command or a copy"
_CACHE: Final = "keeps results, which would be out of date on some nodes. Remove the cache"
_DEFAULT: Final = "changes the default of a parameter, which no checkpoint has. Use None as the default"
_NO_CONSTANT: Final = (
    "is not a constant, because {}. Pass the value as an argument, or keep it in the state and set it with a command"
)
_IMPORT: Final = "hides code from the checksum and the frozen copy. Write an import statement at the top of the file"
_STOPS: Final = "is an OSError, which stops the nodes. Name its class in raises= of the command"

#: Why each function is refused. The key is its name, qualified by the module that really defines it.
_FUNCTIONS: Final = {
    name: why
    for why, names in {
        _CLOCK: "time.time time.time_ns time.monotonic time.monotonic_ns time.clock_gettime",
        _DATE: "datetime.now datetime.utcnow datetime.today django.utils.timezone.now",
        _ZONE: "time.localtime time.ctime time.mktime",
        _RANDOM: "random.SystemRandom",
        _ID: "uuid.uuid1 uuid.uuid4 uuid.uuid6 uuid.uuid7",
        _HASH: "builtins.hash",
        _IMPORT: "builtins.__import__ importlib.import_module pkgutil.resolve_name",
        _LOCAL: "os.getenv posix.getpid posix.getcwd posix.getlogin posix.uname posix.urandom _socket.gethostname socket.getfqdn "
        "platform.node getpass.getuser uuid.getnode _thread.get_ident secrets.token_bytes secrets.token_hex "
        "secrets.token_urlsafe secrets.randbelow",
        "runs at another moment on each node. Use wake_at() and wake()": "threading.Timer",
    }.items()
    for name in names.split()
}
#: These functions are deterministic when called with at least this many arguments.
_NEED_ARGUMENTS: Final = {
    "random.Random": (1, _RANDOM),
    "time.gmtime": (1, _CLOCK),
    "time.asctime": (1, _CLOCK),
    "time.strftime": (2, _CLOCK),
    "datetime.fromtimestamp": (2, _ZONE),
}
#: These functions are harmless unless their result goes into the state.
_NOT_STORED: Final = {
    "time.perf_counter": _CLOCK,
    "builtins.id": _ID,
    **dict.fromkeys(["builtins.map", "builtins.filter", "builtins.iter", "builtins.zip", "builtins.reversed"], _CODE),
    **dict.fromkeys(["itertools.count", "itertools.cycle", "_thread.allocate_lock"], _CODE),
}
#: Installed libraries are allowed, except for these objects, which hold the program's settings.
_SETTINGS: Final = "django.conf.settings", "flask.current_app.config", "decouple.config", "dynaconf.settings"
#: Users often raise these subclasses of OSError as errors of their own domain.
_OS_ERRORS: Final = PermissionError, TimeoutError, FileExistsError, FileNotFoundError, ConnectionError
_CONSTRUCTORS: Final = "__new__", "__init__", "__post_init__", "__attrs_post_init__", "model_post_init"
#: These methods of pydantic build an object from data, and run the factories of the fields that the data lack.
_FROM_DATA: Final = "model_validate", "model_validate_json", "model_validate_strings", "model_construct", "parse_obj"
_OF_OWN_CLASS: Final = ("cls",), *(("cls", name) for name in _FROM_DATA)
_CONTAINERS: Final = dict, list, set, deque, bytearray, OrderedSet


def _name_of(value: Any) -> str:
    """Returns the module and the name of a function or a class, or ""."""
    if not (
        inspect.isfunction(value) or inspect.isbuiltin(value) or inspect.ismethod(value) or isinstance(value, type)
    ):
        return ""
    is_of_date = any(getattr(value, "__self__", None) is each for each in (datetime.date, datetime.datetime))
    return f"{'datetime' if is_of_date else value.__module__}.{value.__name__}"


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
                    flow = Flow(definition, node, holder, self._storage, self._rules.hints)
                    self._named.setdefault(flow.name, []).append(flow)
                    if flow.is_function and not holder and definition.name != flow.name:  # added to a registry
                        self._named.setdefault(definition.name, []).append(flow)

    def mistakes(self) -> Iterator[tuple[Flow, Any, str]]:
        """Yields each offending AST node, with its flow and the reason."""
        rules = self._rules
        first = [*_CONSTRUCTORS, *rules.hints]
        for names, check, callees in [
            (
                [*first, *rules.commands.methods, "wake", "wake_at"],
                self._in_command,
                self._callees,
            ),
            ([*rules.queries.methods], self._in_query, self._callees_with_state),
        ]:
            running = self._members(self._owner.__mro__, names)
            for flow in running:
                running += [each for each in self._wrappers(flow) if each.node not in [other.node for other in running]]
                for node in flow.parents:
                    why, new = check(flow, node), [each for each in callees(flow, node) if each not in running]
                    if (why or new) and not flow.is_allowed(node):
                        running += new
                        if why:
                            yield flow, flow.call_of(node) or node, why
            if check == self._in_command:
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

    def _storage(self, flow: Flow, path: list[str]) -> Storage:
        if self._tables.intersection(path):
            return "table"
        if flow.holder not in self._stored or path[:1] == ["paxos"]:
            return ""
        if path and path[0] in class_constants(self._stored[flow.holder]):
            return "shared"
        # A property or a method may return a copy.
        is_computed = self._members(self._bases(flow), path[:1], functions=True) or any(map(self._methods, path[1:]))
        return "" if is_computed else "state"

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
                        yield Flow(outer.definition, node, flow.holder, self._storage, self._rules.hints)

    def _callees(self, flow: Flow, node: ast.AST) -> list[Flow]:
        if flow.definition.is_global(node):
            found = self._globals(flow, node)
        elif path_of(node) in _OF_OWN_CLASS and flow.call_of(node) and flow.holder in self._stored:
            found = self._constructors(flow, self._stored[flow.holder], flow.call_of(node))
        else:
            found = self._attributes(flow, node)
        return found if found and not flow.is_only_shown(node) else []

    def _callees_with_state(self, flow: Flow, node: ast.AST) -> list[Flow]:
        if not isinstance(node, ast.Attribute) or _is_optional(flow, node):
            return []
        if called(node.value) != "super" and flow.storage(node.value) != "state":
            return []
        commands = self._rules.commands.methods  # a query that calls a command gets TypeError
        return [
            each for each in self._attributes(flow, node) if not (each.definition.member_of and each.name in commands)
        ]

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
        return self._at_top({name, _name_of(value).rpartition(".")[2]})

    def _at_top(self, names: Iterable[str]) -> list[Flow]:
        return [each for name in names for each in self._named.get(name, ()) if not each.holder]

    def _may_give(self, flow: Flow, call: ast.Call, kind: type, field: str) -> bool:
        """Whether a call that builds an object may give a value for one of its fields."""

        def in_parameter(name: str) -> bool:
            words = re.findall(r"\w+", flow.parameters[name])
            if classes := [fields for each, fields in self._rules.known.fields.items() if each.__name__ in words]:
                return any(field in fields for fields in classes)
            # Nothing makes the caller of a command put the field into a dict or a text.
            return not (flow.definition.member_of and flow.name in self._rules.commands.methods)

        data = call.args[:1] if called(call) in _FROM_DATA else []
        alias = getattr(getattr(kind, "model_fields", {}).get(field), "validation_alias", None) or field
        return (
            (not data and field in getattr(kind, "__match_args__", ())[: len(call.args)])
            or any(isinstance(each, ast.Starred) for each in call.args)
            or any(flow.may_have(each, key, in_parameter) for each in [*data, *call.keywords] for key in (field, alias))
        )

    def _constructors(self, flow: Flow, kind: type, call: ast.Call | None) -> list[Flow]:
        """Returns the code that builds an object, including the defaults of the fields that the call leaves out."""
        fields = [name for base in kind.__mro__[::-1] for name in annotated_names(base)]
        if call is not None:
            fields = [name for name in fields if not self._may_give(flow, call, kind, name)]
        fields += [
            each.name
            for flows in self._named.values()
            for each in flows
            if any("validator" in ast.unparse(one) for one in each.decorators)
        ]
        return self._members(kind.__mro__, [*_CONSTRUCTORS, *fields])

    # -- finding mistakes

    def _in_query(self, flow: Flow, node: ast.AST) -> str | None:
        changed = flow.changed_by(node)
        return _QUERY if changed and flow.storage(changed) == "state" and not _is_optional(flow, node) else None

    def _in_command(self, flow: Flow, node: ast.AST) -> str | None:
        if not isinstance(node, ast.expr):
            return None
        if not _is_at_import(flow, node) and self._changes_shared(flow, node):
            return _SHARED
        if flow.name not in self._rules.commands.methods and flow.changes_default(node):  # a command gets copies
            return _DEFAULT
        if not isinstance(getattr(node, "ctx", None), ast.Load | None):
            return None
        why = self._of_value(flow, node) or (self._of_global(flow, node) if flow.definition.is_global(node) else None)
        return why if why and not flow.is_only_shown(node) else None

    def _changes_shared(self, flow: Flow, node: ast.AST) -> bool:
        changed = flow.changed_by(node)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and flow.definition.is_global(node.func):
            holder = flow.definition.resolve(node.func, -1)
            if methods := self._members(type(holder).__mro__, [node.func.attr]):  # such as a generator of ids
                counts = any(
                    isinstance(each, ast.AugAssign) and "self" in path_of(each.target) for each in methods[0].parents
                )
                return counts and not isinstance(flow.parents[node], ast.Expr)
            if changed is node.func:
                return isinstance(holder, _CONTAINERS)  # a metric has add(), too
        return changed is not None and flow.storage(changed) == "shared"

    def _of_value(self, flow: Flow, node: ast.expr) -> str | None:
        if flow.is_set(node):
            if flow.is_stored(node):
                return _SET
            return _ORDER if flow.shows_order(node) and not flow.has_only_ints(node) else None
        match node:
            case ast.Call(func=ast.Attribute(attr="astimezone"), args=[], keywords=[]):
                return _ZONE
            case ast.Attribute(attr="__next__") if _is_at_import(flow, node):
                return _SHARED
            case ast.Attribute() if any(map(self._has_cache, self._attributes(flow, node))):
                return _CACHE
            case ast.Call(func=ast.Attribute(attr="keys" | "values" | "items" as name)) if not self._named.get(name):
                return _CODE if flow.is_stored(node) else None
        return _CODE if isinstance(node, ast.Lambda | ast.GeneratorExp) and flow.is_stored(node) else None

    def _has_cache(self, method: Flow) -> bool:
        """Whether a method caches its results by object identity, although the object may change."""
        kind: Any = self._stored.get(method.holder)
        has_cache = hasattr(type(inspect.getattr_static(kind, method.name, None)), "cache_clear")
        return has_cache and kind.__hash__ is object.__hash__

    def _expects(self, raiser: Flow, error: type) -> bool:
        """Whether ``error`` is declared by a command that may run ``raiser``, or may be caught by any code."""
        nodes = [node for flows in self._named.values() for flow in flows for node in flow.parents]
        commands = self._rules.commands.methods
        is_nested = any(isinstance(node, ast.Attribute) and node.attr == raiser.name for node in nodes)
        is_alone = raiser.definition.member_of and raiser.name in commands and not is_nested
        declared = {each for name in ([raiser.name] if is_alone else commands) for each in commands[name].raises}
        heads = [node.type or ast.Name("Exception") for node in nodes if isinstance(node, ast.ExceptHandler)]
        heads += [node for node in nodes if isinstance(node, ast.Call) and called(node) == "suppress"]
        caught = {name for head in heads for each in ast.walk(head) for name in path_of(each)}
        return any(base.__name__ in caught or base in declared - {Exception} for base in error.__mro__)

    def _of_global(self, flow: Flow, node: ast.expr) -> str | None:
        value, holder, call = flow.definition.resolve(node), flow.definition.resolve(node, -1), flow.call_of(node)
        name, arguments = _name_of(value), [*call.args, *call.keywords] if call else []
        if value is os.environ or holder is os.environ or name == "os.getenv":
            return None if _is_at_import(flow, node) else _LOCAL  # `_reads` names the place that reads the variable
        if value is sys.modules or holder is sys.modules:
            return _IMPORT
        if call and is_settings_class(value):
            return None if _is_at_import(flow, node) else _LOCAL
        generator = getattr(value, "__self__", None) if name else None
        if isinstance(generator, random.Random) or (
            isinstance(holder, random.Random) and not _is_at_import(flow, node)
        ):
            return _LOCAL if isinstance(generator or holder, random.SystemRandom) else _RANDOM
        is_factory = "factory" in str(getattr(flow.parents[node], "arg", ""))
        if value is set and (flow.is_stored(node) or (is_factory and flow.holder in self._stored)):
            return _SET
        if hasattr(type(value), "cache_clear") and ("self",) in map(path_of, arguments) and flow.definition.member_of:
            return _CACHE
        is_at_start = flow.definition.member_of and flow.name in _CONSTRUCTORS  # no command could declare its errors
        if isinstance(value, type) and issubclass(value, _OS_ERRORS) and not is_at_start:
            is_raised = isinstance(flow.parents[call or node], ast.Raise)
            return _STOPS if is_raised and not self._expects(flow, value) else None
        if name in _NEED_ARGUMENTS:
            least, why = _NEED_ARGUMENTS[name]
            return why if (call or is_factory) and len(arguments) < least else None
        if name in _NOT_STORED:
            return _NOT_STORED[name] if call and flow.is_stored(call) else None
        if value is hash and arguments and flow.has_only_ints(arguments[0]):
            return None
        return _FUNCTIONS.get(name)


def _is_at_import(flow: Flow, node: ast.AST) -> bool:
    return not flow.is_function and not any(isinstance(each, ast.Lambda) for each in flow.around(node))


def _is_optional(flow: Flow, node: ast.AST) -> bool:
    """Whether a helper tests a flag, as in ``find(name, create=False)``, that may keep queries from reaching ``node``."""
    tests = [each.test for each in flow.parents if isinstance(each, ast.If) and each.lineno <= vars(node)["lineno"]]
    flags = [getattr(each, "operand", each) for test in tests for each in getattr(test, "values", [test])]
    return not flow.decorators and any(getattr(each, "id", "") in flow.parameters for each in flags)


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
            "%s has no source file, so the node has not checked its commands, and will not notice a change of them. Define "
            "the class and its bases in a .py file before you keep real data", owner.__name__,
        )  # fmt: skip


@cached
def mistakes_in(owner: type) -> Sequence[str]:
    """Returns the mistakes of a class, each with its file, its line and a remedy. Raises the errors of ``reached``."""
    found: dict[tuple[str, int, str], str] = {}
    for flow, node, why in _scan(owner).mistakes():
        advice = ". Pass the value in from the command" if "self.paxos" in why and not flow.definition.member_of else ""
        found.setdefault((flow.definition.file, node.lineno, why + advice), ast.unparse(node))
    return [f"{file}:{line}: `{code:.60}` {why}" for (file, line, why), code in sorted(found.items())]


def refusal_of(owners: Iterable[type]) -> ConfigError | None:
    """Returns the error for the mistakes of some classes, or None if they have none."""
    wrong = [owner for owner in owners if mistakes_in(owner)]
    lines = [
        f"the code of {' and '.join(owner.__name__ for owner in wrong)} would not keep the same state on all nodes:",
        *(f"  {mistake}" for owner in wrong for mistake in mistakes_in(owner)),
        f"If such a line is right, end it with the comment `{ALLOW}`",
    ]
    return ConfigError("\n".join(lines)) if wrong else None
