"""Finds the attributes and the objects that a function names. It needs no source, so all nodes get the same result."""

from __future__ import annotations

import dis
import functools
import inspect
import sys
import types
from collections.abc import Iterator
from typing import Any, Final

from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import is_foreign, own_classes, written_defaults

_CONSTRUCTORS: Final = ("__init__", "__post_init__", "__attrs_post_init__", "model_post_init")


def _codes(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from _codes(each)


def _assigned_by(method: Any) -> Iterator[str]:
    """Yields each attribute of a method's first parameter that the method assigns."""
    outer = method.__code__
    parameter = outer.co_varnames[0] if outer.co_argcount else None
    for code in _codes(outer):
        if code is not outer and parameter not in code.co_freevars:  # such as a method of a local class
            continue
        load = "LOAD_DEREF" if parameter in (*code.co_cellvars, *code.co_freevars) else "LOAD_FAST"
        on_top = copied = False
        for step in dis.get_instructions(code):
            names = step.argval if type(step.argval) is tuple else (step.argval,)  # one step may load two variables
            if (on_top and step.opname == "STORE_ATTR") or (copied and step.opname == "LOAD_ATTR"):
                yield step.argval
            if step.opname != "EXTENDED_ARG":
                copied = on_top and step.opname == "COPY"  # as in `self.count += 1`
                on_top = load in step.opname and names[-1] == parameter


def assigned_by_methods(kind: type) -> list[str]:
    """Returns the attributes of ``self`` that the methods in the body of a class assign."""
    members = [each for each in vars(kind).values() if inspect.isfunction(each) or hasattr(each, "is_query")]
    methods = filter(inspect.isfunction, map(inspect.unwrap, members))
    return [name for each in methods for name in _assigned_by(each)]


def _constructors(kind: type) -> list[Any]:
    """Returns the methods that the user has written to set up an object. Generated ones differ between releases."""
    found = [
        inspect.unwrap(vars(base)[name]) for base in own_classes(kind) for name in _CONSTRUCTORS if name in vars(base)
    ]
    return [
        each
        for each in found
        if inspect.isfunction(each) and each.__code__.co_qualname.rpartition("<locals>.")[2].count(".")
    ]


@cached
def set_by_constructor(kind: type) -> list[str]:
    """Returns the attributes that the constructor of a class assigns."""
    names = {name for each in _constructors(kind) for name in _assigned_by(each)}
    return sorted(name for name in names if not isinstance(inspect.getattr_static(kind, name, None), property))


def _is_own_function(value: Any) -> bool:
    """Whether a value is a user's function. Those of Python and of known libraries are excluded: they may differ by node."""
    package = str(getattr(value, "__module__", "")).partition(".")[0] if inspect.isfunction(value) else "builtins"
    return package not in sys.stdlib_module_names and package not in ("paxos", "pydantic", "msgspec", "attr")


def _named(value: Any, owner: type) -> list[Any]:
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *value.keywords.values()]
    if isinstance(value, type) and not is_foreign(value):
        factories = [factory for _, _, factory, _ in written_defaults(value, {}) if callable(factory)]
        return _constructors(value) + factories
    if not _is_own_function(value):
        return []
    names = sorted({name for code in _codes(value.__code__) for name in code.co_names})
    found = [value.__globals__[name] for name in names if name in value.__globals__]
    found += [cell.cell_contents for cell in value.__closure__ or () if cell != types.CellType()]
    spaces = [each for each in (*owner.__mro__, *found) if isinstance(each, type | types.ModuleType)]
    found += [inspect.getattr_static(space, name, None) for space in spaces for name in names]
    return [inspect.unwrap(each) if hasattr(type(each), "__get__") else each for each in found]


def named_by(value: object, owner: type = object) -> list[Any]:
    """Returns a function or a class with everything it names, directly or through other functions and methods of ``owner``."""
    found, seen = [value], {id(value)}
    for each in found:
        new = {id(other): other for other in _named(each, owner) if id(other) not in seen}
        seen.update(new)
        found += new.values()
    return found
