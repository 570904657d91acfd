"""Reads a piece of source: its normal form, and the names that it uses and changes. Nothing here looks at a running program.

The normal form is a list of tokens, from which the checksums of code are computed. So any change to how tokens are generated
invalidates all frozen copies.
"""

from __future__ import annotations

import ast
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple, TypeGuard, cast

from paxos.machine.codec.caching import cached
from paxos.machine.codec.hints import parsed

FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
DEFINITIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_ALLOW: Final = re.compile(r"#\s*paxos:\s*allow\b")
_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_WITHOUT_MEANING: Final = frozenset({"ctx", "kind", "type_comment", "simple", "str"})
_NAME: Final = re.compile(r"\w+")
_ORDINARY_DECORATORS: Final = frozenset({
    "abstractmethod", "cache", "cached_property", "classmethod", "command", "contextmanager", "deleter", "final",
    "lru_cache", "overload", "override", "property", "query", "setter", "staticmethod",
})  # fmt: skip
#: Reflection: these names let code access attributes without naming them.
_REFLECTION: Final = frozenset({
    "getattr", "hasattr", "dir", "vars", "eval", "exec", "attrgetter", "methodcaller", "getmembers",
    "__getattribute__", "__dict__",
})  # fmt: skip
#: Methods that change their object even when their result is used, and functions that change their first argument.
_CHANGING_METHODS: Final = frozenset({"add", "append", "pop", "popitem", "popleft", "register", "setdefault", "update"})
_WRITING_METHODS: Final = _CHANGING_METHODS | {"clear", "discard", "extend", "insert", "remove"}
_CHANGING_FUNCTIONS: Final = frozenset(
    {"delattr", "heapify", "heappush", "insort", "next", "setattr", "setitem", "shuffle"}
)


class Import(NamedTuple):
    """One name of an import statement."""

    statement: ast.Import | ast.ImportFrom
    alias: ast.alias


#: The local names of a function, each with the imports that bind it.
Scope = Mapping[str, tuple[Import, ...]]


class Use(NamedTuple):
    """A name that is not a local variable, with the attributes after it, as in ``fees.TABLE.get``."""

    path: tuple[str, ...]
    imports: tuple[Import, ...] = ()
    """The imports in a function that bind the name."""
    at_import: bool = False


def path_of(node: ast.AST) -> tuple[str, ...]:
    """Returns the names in an expression such as ``a.b.c``, or () for any other."""
    if isinstance(node, ast.Attribute):
        return (*start, node.attr) if (start := path_of(node.value)) else ()
    return (node.id,) if isinstance(node, ast.Name) else ()


def lines_of(node: Any) -> range:
    """Returns the numbers of the lines of a statement, with its decorators."""
    return range(min(each.lineno for each in (node, *getattr(node, "decorator_list", ()))), node.end_lineno + 1)


def has_allow(text: str, node: Any) -> bool:
    """Whether a statement has a ``# paxos: allow`` comment (in its header, if it has a body). ``text`` is the file's source."""
    body = getattr(node, "body", None)
    last = max(node.lineno, body[0].lineno - 1) if isinstance(body, list) else node.end_lineno
    return any(map(_ALLOW.search, text.split("\n", last)[node.lineno - 1 : last]))


def _use(path: tuple[str, ...], scope: Scope, at_import: bool = False) -> Use | None:
    return Use(path, scope.get(path[0], ()), at_import) if path and scope.get(path[0]) != () else None


def _is_skipped(node: ast.If) -> bool:
    """Whether the body of an ``if`` is skipped when the module is imported."""
    if isinstance(node.test, ast.Compare) and isinstance(node.test.ops[0], ast.Eq | ast.In):
        return ("__name__",) in map(path_of, (node.test.left, *node.test.comparators))
    return path_of(node.test)[-1:] == ("TYPE_CHECKING",)


def _body(node: Any) -> list[ast.AST]:
    return node.body if isinstance(node.body, list) else [node.body]


def _running(nodes: Iterable[ast.AST], *, classes: bool) -> Iterator[ast.AST]:
    """Yields the nodes that run when the given nodes run. That excludes the bodies of functions."""
    waiting = [*nodes][::-1]
    while waiting:
        yield (node := waiting.pop())
        if isinstance(node, ast.If) and _is_skipped(node):
            waiting += node.orelse[::-1]
        elif isinstance(node, ast.comprehension):
            waiting += [node.iter, *node.ifs]
        elif not isinstance(node, FUNCTIONS) and (classes or not isinstance(node, ast.ClassDef)):
            waiting += [*ast.iter_child_nodes(node)][::-1]


@cached
def bindings(statement: ast.AST) -> list[tuple[str, Import | None]]:
    """Returns the names that a statement binds in its scope."""
    found: list[tuple[str, Import | None]] = []
    for node in _running([statement], classes=False):
        if isinstance(node, ast.Import | ast.ImportFrom):
            found += [(each.asname or each.name.partition(".")[0], Import(node, each)) for each in node.names]
        elif isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            found.append((node.id, None))
        elif not isinstance(node, ast.alias) and isinstance(
            name := getattr(node, "name", getattr(node, "rest", 0)), str
        ):
            found.append((name, None))  # def, class, except, case
    return found


def _declared_global(function: ast.AST) -> set[str]:
    nodes = _running(_body(function), classes=False)
    return {name for node in nodes if isinstance(node, ast.Global) for name in node.names}


def locals_of(function: Any, outer: Scope) -> Scope:
    """Returns the scope inside a function."""
    own: dict[str, tuple[Import, ...]] = {
        each.arg: () for each in ast.iter_child_nodes(function.args) if isinstance(each, ast.arg)
    }
    for name, how in itertools.chain(*map(bindings, _body(function))):
        own[name] = own.get(name, ()) + ((how,) if how else ())
    declared = _declared_global(function)
    return {name: how for name, how in {**outer, **own}.items() if how or name not in declared}


# -- the tokens


class _NameContext(NamedTuple):
    scope: Scope
    at_import: bool = True
    in_annotation: bool = False


def says_nothing(node: object) -> bool:
    """Whether a statement adds no tokens. An import adds tokens only where its names are used."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or isinstance(node, ast.Pass | ast.Import | ast.ImportFrom)


def in_order(body: Iterable[ast.stmt]) -> list[ast.stmt]:
    """Sorts the methods of a class. Fields keep their order, and so do methods that a decorator may register."""
    members = [each for each in body if not says_nothing(each)]
    assigned = {name for each in members if not is_ordinary_method(each) for name, _ in bindings(each)}
    return sorted(members, key=lambda each: each.name if is_ordinary_method(each) and each.name not in assigned else "")


def is_ordinary_method(node: ast.AST) -> TypeGuard[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Whether a statement defines a function that is reachable only by its name, because no decorator can register it."""
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and all(
        "".join(path_of(getattr(each, "func", each))[-1:]) in _ORDINARY_DECORATORS for each in node.decorator_list
    )


def _quoted(text: str) -> ast.expr | None:
    try:
        return cast("ast.expr", parsed(text.strip(), mode="eval").body)
    except (SyntaxError, ValueError):
        return None


class Text:
    """The tokens of a definition. They depend neither on its comments and its layout, nor on the release of Python."""

    def __init__(self, node: ast.AST) -> None:
        self.tokens: list[str | Use] = []
        #: The Use for each expression that refers to a non-local name.
        self.uses: dict[ast.AST, Use] = {}
        #: All attribute names, and all strings that could be attribute names.
        self.attributes: set[str] = set()
        #: The names in strings that may be types, as in ``Tree = list["Leaf"]``.
        self.quoted: list[str] = []
        #: The imports inside the definition.
        self.imports: list[Import] = []
        #: Whether the definition looks up attributes by computed names.
        self.reflects = False
        #: For a method: the attributes of ``self`` that it uses, and whether ``self`` escapes to other code.
        self.of_self: set[str] = set()
        self.gives_self = False
        self._self = ""
        if isinstance(node, FUNCTIONS) and ("staticmethod",) not in map(path_of, getattr(node, "decorator_list", ())):
            first = [*node.args.posonlyargs, *node.args.args, node.args.vararg][0]
            self._self = first.arg if first else ""
        # Use an explicit stack: a long `elif` chain would exceed the recursion limit.
        waiting: list[tuple[object, _NameContext]] = [(node, _NameContext({}))]
        while waiting:
            value, context = waiting.pop()
            if isinstance(value, ast.AST):
                waiting += [*self._parts(value, context)][::-1]
            else:
                self.tokens.append(value if isinstance(value, Use) else str(value))

    def _parts(self, node: ast.AST, context: _NameContext) -> Iterator[tuple[object, _NameContext]]:
        if path := path_of(node):
            yield self._name(node, path, context), context
        elif isinstance(node, ast.Constant):
            yield self._constant(node.value, context), context
        elif isinstance(node, ast.JoinedStr):  # Python versions split the text differently
            for is_text, parts in itertools.groupby(node.values, lambda each: isinstance(each, ast.Constant)):
                if not is_text:
                    yield from ((each, context) for each in parts)
                elif text := "".join(vars(each)["value"] for each in parts):
                    yield ascii(text), context
        else:
            self._note(node, context)
            yield f"({type(node).__name__}", context
            for field, value, inner in _fields(node, context):
                # Empty fields yield no tokens, because newer Pythons add AST fields that are empty for older syntax.
                values = value if isinstance(value, list) else [] if value is None else [value]
                for each in values:
                    if isinstance(each, ast.Import | ast.ImportFrom):
                        self.imports += [Import(each, alias) for alias in each.names]
                for each in itertools.filterfalse(says_nothing, values):
                    yield f"{field}=", context
                    yield each, inner
            yield ")", context

    def _name(self, node: ast.AST, path: tuple[str, ...], context: _NameContext) -> str | Use:
        self.attributes.update(path[1:])
        self.reflects |= not _REFLECTION.isdisjoint(path)
        if context.at_import:  # in a class body, a bare name may refer to a member
            self.of_self.add(path[0])
        elif path[0] == self._self:
            self.of_self.update(path[1:2])
            self.gives_self |= len(path) == 1 or path[1] in ("__class__", "__getattribute__")
        if use := _use(path, context.scope, context.at_import):
            self.uses[node] = use
        return use or ".".join(path)

    def _constant(self, value: object, context: _NameContext) -> object:
        if isinstance(value, str):
            if context.in_annotation and (meant := _quoted(value)):
                return meant
            self.attributes.update(_NAME.findall(value) if "{" in value else [value])  # "{0.total}".format(self)
        return hex(value) if type(value) is int else ascii(value)

    def _note(self, node: ast.AST, context: _NameContext) -> None:
        if isinstance(node, ast.Attribute):
            self.attributes.add(node.attr)
            self.reflects |= node.attr in _REFLECTION
            if isinstance(node.value, ast.Call) and path_of(node.value.func) == ("super",):
                self.of_self.add(node.attr)
        elif isinstance(node, ast.MatchClass):
            self.attributes.update(node.kwd_attrs)
        elif context.at_import and (isinstance(node, ast.Subscript) or getattr(node, "arg", "") == "bound"):
            texts = [each.value for each in ast.walk(node) if isinstance(each, ast.Constant)]
            self.quoted += [name for each in texts if isinstance(each, str) for name in _NAME.findall(each)]


def _takes_values(node: ast.AST) -> bool:
    """Whether the strings in this part of an annotation are values rather than types."""
    if isinstance(node, ast.Subscript):
        return path_of(node.value)[-1:] in (("Literal",), ("Annotated",))
    return isinstance(node, ast.Call)


def _fields(node: ast.AST, context: _NameContext) -> Iterator[tuple[str, object, _NameContext]]:
    """Yields the fields of a node, each with the context in which its names are looked up."""
    if isinstance(node, _COMPREHENSIONS):
        yield "over", node.generators[0].iter, context
        names = {name: () for each in node.generators for name, _ in bindings(each.target)}
        context = context._replace(scope={**context.scope, **names})
    for field in sorted({*node._fields} - _WITHOUT_MEANING):
        value, inner = getattr(node, field, None), context
        if field == "body" and isinstance(node, FUNCTIONS):
            inner = _NameContext(locals_of(node, context.scope), at_import=False)
        elif field == "body" and isinstance(node, ast.ClassDef):
            value = in_order(node.body)
        elif field == "body" and isinstance(node, ast.If) and context.at_import and _is_skipped(node):
            continue
        elif field in ("annotation", "returns"):
            inner = context._replace(in_annotation=True)
        elif context.in_annotation and _takes_values(node):
            inner = context._replace(in_annotation=False)
        elif isinstance(node, ast.Delete):  # formatters add and remove brackets
            value = [each for target in node.targets for each in getattr(target, "elts", [target])]
        yield field, value, inner


text_of: Final = cached(Text)


def unresolved_tokens(node: ast.AST) -> list[str]:
    """Returns the tokens of a definition, with the names as they are written."""
    return [each if isinstance(each, str) else ".".join(each.path) for each in text_of(node).tokens]


@cached
def import_uses(node: ast.AST, called: bool) -> list[tuple[ast.AST, Use, bool]]:
    """Returns the names that a statement reads at import time, and whether it calls each. ``called`` includes nested bodies."""
    nodes, uses = [*(ast.walk(node) if called else _running([node], classes=False))], text_of(node).uses
    hints = [getattr(each, field, None) for each in nodes for field in ("annotation", "returns")]
    idle = {part for each in hints if each for part in ast.walk(each)}
    idle -= {part for each in idle if isinstance(each, ast.keyword) for part in ast.walk(each)}  # Field(le=LIMIT)
    calls = {each.func for each in nodes if isinstance(each, ast.Call)}
    reads = [each for each in nodes if each in uses and each not in idle and isinstance(vars(each)["ctx"], ast.Load)]
    return [(each, uses[each], called or each in calls) for each in reads]


def is_cached_result(node: ast.AST) -> bool:
    """Whether a function acts as a lazily computed variable, such as ``@cache def get_settings()``."""
    if not isinstance(node, ast.FunctionDef) or any(ast.iter_child_nodes(node.args)):
        return False
    return any(
        path_of(getattr(each, "func", each))[-1:] in (("cache",), ("lru_cache",)) for each in node.decorator_list
    )


def assignments(body: Iterable[ast.AST]) -> Iterator[tuple[str, Any]]:
    """Yields the plain assignments outside of functions, each paired with a name such as ``FEE`` or ``Fees.CARD``."""
    for node in _running(body, classes=False):
        match node:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name), value=ast.expr()):
                yield name, node
            case ast.ClassDef():
                yield from ((f"{node.name}.{name}", each) for name, each in assignments(node.body))


# -- what a statement changes


class NameEffect(NamedTuple):
    """Something that a statement does to a global name."""

    verb: Literal["assigns", "may change", "calls", "calls the result of"]
    use: Use
    arguments: tuple[Use, ...] = ()
    """The globals passed to a call whose result is unused. The call may fill them."""


def _holder(node: ast.AST) -> tuple[str, ...]:
    """Returns ``a.b`` for an expression such as ``a.b[c].get(d).e``."""
    while not path_of(node) and isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        node = node.func if isinstance(node, ast.Call) else node.value
    return path_of(node)


@cached
def effects_of(node: ast.AST, calls: int = 0) -> list[NameEffect]:
    """Returns the effects of running a statement, of calling a function (``calls=1``), or of also calling its result (2)."""
    return [*(_of_call(node, {}, calls) if calls else _effects([node], {}))]


@cached
def writes_of(statement: ast.AST) -> list[tuple[ast.AST, Use]]:
    """Returns a statement's direct writes to globals, including those in its functions and under a ``__main__`` guard."""
    script = (
        statement.body
        if isinstance(statement, ast.If) and _is_skipped(statement) and "__main__" in ast.unparse(statement.test)
        else []
    )
    uses = {node: use for each in (statement, *script) for node, use in text_of(each).uses.items()}
    found = []
    for node in ast.walk(statement):
        changes = isinstance(node, ast.Call) and getattr(node.func, "attr", "") in _WRITING_METHODS
        if changes or isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
            start = node.func if isinstance(node, ast.Call) else node
            while start not in uses and isinstance(start, ast.Attribute | ast.Subscript):
                start = start.value
            if start in uses and (script or not (isinstance(node, ast.Name) and uses[start].at_import)):
                found.append((node, uses[start]))
    return found


def _of_call(function: ast.AST, outer: Scope, calls: int) -> Iterator[NameEffect]:
    scope = locals_of(function, outer)
    yield from (NameEffect("assigns", Use((name,))) for name in sorted(_declared_global(function)))
    yield from _effects(_body(function), scope)
    nodes = [*_running(_body(function), classes=True)]
    called = {path_of(each.func) for each in nodes if isinstance(each, ast.Call)}
    for node in nodes:
        if isinstance(node, FUNCTIONS) and (calls > 1 or (getattr(node, "name", ""),) in called):
            yield from _of_call(node, scope, 1)
        elif calls > 1 and (use := _use(path_of(node), scope)):  # return partial(add, name)
            yield NameEffect("calls", use)


def _effects(statements: Iterable[ast.AST], scope: Scope) -> Iterator[NameEffect]:
    def effect(verb: Any, target: ast.AST, arguments: Iterable[ast.AST] = ()) -> Iterator[NameEffect]:
        if use := _use(_holder(target), scope):
            yield NameEffect(verb, use, tuple(filter(None, [_use(path_of(each), scope) for each in arguments])))

    def call(function: ast.AST, arguments: list[ast.expr], for_effect: bool) -> Iterator[NameEffect]:
        verb = "calls"
        if isinstance(function, ast.Call):
            arguments = [*_arguments(function), *arguments]
            verb, function = "calls the result of", function.func
        yield from effect(verb, function, arguments if for_effect else ())
        if isinstance(function, ast.Attribute) and (for_effect or function.attr in _CHANGING_METHODS):
            yield from effect("may change", function)
        if arguments and _CHANGING_FUNCTIONS.intersection(path_of(function)[-1:]):
            yield from effect("assigns", arguments[0])

    for node in _running(statements, classes=True):
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            yield from effect("assigns", node)
        elif isinstance(node, ast.AugAssign):
            yield from effect("may change", node.target)
        elif isinstance(node, ast.For):  # for row in TABLE.values(): row.fee = 1
            changed = {use.path[:1] for verb, use, _ in _effects(node.body, {}) if verb == "assigns"}
            if changed.intersection(map(path_of, ast.walk(node.target))):
                yield from effect("may change", node.iter)
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            yield from call(node.value.func, _arguments(node.value), True)
        elif isinstance(node, ast.Call):
            yield from call(node.func, _arguments(node), False)
        for decorator in getattr(node, "decorator_list", ()):
            yield from call(decorator, [], True)


def _arguments(call: ast.Call) -> list[ast.expr]:
    return [*call.args, *(each.value for each in call.keywords)]
