"""Tells whether a default is the same at each start, so that another value means an edit by the programmer (rule 84).

A schema has only the value of a default, and ``10`` looks like the result of ``randrange(100)``. So this module reads the source.
A *literal* is made of constants, enum members and classes, as ``2 * Decimal("0.25")`` is. It may use the name of another literal.
"""

import ast
import builtins
import datetime
import enum
import importlib.util
import inspect
import math
import sys
import textwrap
import uuid
from types import ModuleType
from typing import Final

from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe, is_foreign, is_value, own_classes
from paxos.typed.codec.texts import parts_of

#: ``time.time()`` has been larger since 2001.
_EARLIEST_CLOCK_SECONDS: Final = 10**9


def differs_at_each_start(default: object, levels: int = 4) -> bool:
    """Whether a default has a time with a fraction of a second, or a generated UUID. Any other value may be a correction."""
    if isinstance(default, datetime.datetime | datetime.time):
        return default.microsecond not in (0, datetime.time.max.microsecond)
    if isinstance(default, float):
        return _EARLIEST_CLOCK_SECONDS < default < math.inf and not default.is_integer()
    if isinstance(default, uuid.UUID):
        return default.version is not None
    return levels > 0 and any(differs_at_each_start(part, levels - 1) for _, part in parts_of(default))


def has_literal(cls: type, name: str) -> bool | None:
    """Whether the default of a field is a literal. None: no source shows a default."""
    for base in reversed(own_classes(cls)):
        if not _source(base):
            return None
        if values := _values(_source(base)[0].body, name):  # type: ignore[attr-defined]
            return all(_is_literal(each, sys.modules[base.__module__]) for each in values)
    return None


def is_assigned(cls: type, name: str) -> bool:
    """Whether a method may assign an attribute of ``self``. True in doubt."""
    sources = [*map(_source, own_classes(cls))]
    for node in [node for source in sources for each in source for node in ast.walk(each)]:
        match node:
            case ast.Attribute(ast.Name("self"), attr, ast.Store() | ast.Del()) if attr == name:
                return True
            case ast.Call(ast.Name("setattr" | "vars"), [ast.Name("self"), *_]) | ast.Attribute(
                ast.Name("self"), "__dict__"
            ):
                return True
    return not all(sources)


@cached
def _source(code: type | ModuleType) -> list[ast.stmt]:
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(code))).body
    except OSError, SyntaxError, TypeError:  # for example, the code has come from exec()
        return []


def _values(body: list[ast.stmt], name: str) -> list[ast.AST]:
    """Returns the expressions that a body assigns to a name. Any other statement that binds the name stands for itself."""
    found: list[ast.AST] = []
    for statement in body:
        match statement:
            case ast.Assign([ast.Name(target)], value) | ast.AnnAssign(ast.Name(target), _, value):
                found += [value] if target == name and value else []
            case ast.ImportFrom(module, names, level):
                found += [ast.ImportFrom(module, [each], level) for each in names if (each.asname or each.name) == name]
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                pass
            case _:
                stored = [each for each in ast.walk(statement) if isinstance(each, ast.Name) and each.id == name]
                found += [statement for each in stored if isinstance(each.ctx, ast.Store)]
    return found


def _named(node: ast.AST, module: ModuleType) -> object:
    """Returns the object with a name such as ``datetime.date``, or None."""
    if isinstance(node, ast.Attribute):
        return getattr(_named(node.value, module), node.attr, None)
    return getattr(module, node.id, getattr(builtins, node.id, None)) if isinstance(node, ast.Name) else None


def _is_literal(node: ast.AST, module: ModuleType, levels: int = 16) -> bool:
    def all_literal(nodes: list[ast.AST], where: ModuleType = module) -> bool:
        return levels > 0 and all(_is_literal(each, where, levels - 1) for each in nodes)

    match node:
        case ast.Constant() | ast.Tuple() | ast.List() | ast.Set() | ast.Dict() | ast.UnaryOp() | ast.BinOp():
            return all_literal([each for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr)])
        case ast.Name() | ast.Attribute() if isinstance(_named(node, module), type):
            return True
        case ast.Name(name):
            return bool(values := _values(_source(module), name)) and all_literal(values)
        case ast.Attribute(value, name):
            if isinstance(base := _named(value, module), ModuleType):
                return all_literal([ast.Name(name)], base)
            return isinstance(base, enum.EnumType)
        case ast.ImportFrom(path, [alias], level):
            package = module.__spec__.parent if module.__spec__ else None
            origin = sys.modules.get(importlib.util.resolve_name("." * level + (path or ""), package))
            return origin is not None and all_literal([ast.Name(alias.name)], origin)
        case ast.Call(function, arguments, keywords):
            called = _named(function, module)
            if not isinstance(called, type):  # of all functions, only those that declare a field pass their value on
                is_plain = getattr(called, "__name__", "") in ("field", "Field")
            elif not is_foreign(called) and is_value(called):
                omitted = {*[*describe(called).fields][len(arguments) :]} - {each.arg for each in keywords}
                is_plain = all(has_literal(called, each) for each in omitted)
            else:
                is_plain = is_foreign(called)
            return is_plain and all_literal([*arguments, *(each.value for each in keywords)])
    return False
