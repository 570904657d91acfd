"""Reads annotations and signatures in the same way on every Python version.

Python 3.14 evaluates annotations lazily, on first access. By then the body of the class is complete, so a method ``list``
hides the class ``list`` even in the lines above it. Older Pythons evaluate each annotation where it is written.
"""

import inspect
import sys
import types
import typing
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

_TYPING: Final = ("typing", "typing_extensions", "annotationlib")
_BODY: Final = "__classdict__"  # the cell through which lazy annotations access their class namespace


def resolved(hint: Any, module: str, names: Mapping[str, Any], what: str, advice: str = "") -> Any:
    """Returns an annotation with its strings evaluated. Raises TypeError if it names something that does not exist."""
    if isinstance(hint, typing.ForwardRef):  # of a TypedDict; Python 3.14 would resolve nested strings without a module
        hint, module = hint.__forward_arg__, hint.__forward_module__ or module
    if isinstance(hint, str) and hint.isidentifier():
        hint = f"({hint})"  # typing does not expand the same string twice, so a recursive alias would lose one level
    holder = type("Holder", (), {"__annotations__": {"hint": hint}})
    with _reading(what, f"the module {module}", advice):
        space = getattr(sys.modules.get(module), "__dict__", {})
        return typing.get_type_hints(holder, space, dict(names), include_extras=True)["hint"]


@contextmanager
def _reading(what: str, where: str = "its module", advice: str = "") -> Iterator[None]:
    try:
        yield
    except (NameError, AttributeError) as error:
        raise TypeError(
            f"an annotation of {what} cannot be read: {error}. Define or import it at the top of {where}, also outside "
            f"`if TYPE_CHECKING:`{advice}"
        ) from None


def _defining_module(annotated: Any) -> str | None:
    """Returns the module in which a class or a function was written, or None if no function shows that.

    A package may rewrite ``__module__`` to hide its private modules, but a function keeps its globals.
    """
    if not isinstance(annotated, type):
        function = inspect.unwrap(annotated)
        # A decorator's wrapper may have copied the name and the annotations, but its code keeps its own name.
        is_original = hasattr(function, "__code__") and function.__code__.co_name == function.__name__
        return getattr(function, "__globals__", {}).get("__name__") if is_original else None
    for name, member in vars(annotated).items():
        is_method = isinstance(member, types.FunctionType | classmethod | staticmethod)
        if is_method and getattr(member, "__qualname__", "") == f"{annotated.__qualname__}.{name}":
            module = _defining_module(member)  # a generated method may come from the module of its generator
            if getattr(sys.modules.get(module or ""), annotated.__qualname__, None) is annotated:
                return module
    return None


def annotations_of(annotated: Any, owner: type) -> dict[str, Any]:
    """Returns the own annotations of a class or a function that is in the body of ``owner``. Raises TypeError."""
    names = {name: each for cls in owner.__mro__[::-1] for name, each in vars(cls).items() if is_type(each)}
    what = annotated.__qualname__
    defining_class = next((cls for cls in owner.__mro__ if cls.__qualname__ == what.rpartition(".")[0]), owner)
    for each in (owner, *_type_parameters(defining_class), *getattr(annotated, "__type_params__", ())):
        names[each.__name__] = each
    with _reading(what):  # from Python 3.14 on, this call evaluates the annotations
        written = _written(annotated, owner)
    module = _defining_module(annotated)
    advice = "" if module else f". If another module defines {what}, set {what}.__module__ to the name of that module"
    if module and module != annotated.__module__:
        names = {**_visible_names(annotated), **names}
    return {name: resolved(hint, module or annotated.__module__, names, what, advice) for name, hint in written.items()}


def _visible_names(annotated: Any) -> Mapping[str, Any]:
    """The names outside a class or a function. A package that presents it as its own only adds to those of its source."""
    presented = getattr(annotated, "__module__", "")
    modules = _defining_module(annotated) or presented, "builtins", presented
    return ChainMap(*(getattr(sys.modules.get(module), "__dict__", {}) for module in modules))


def _type_parameters(cls: Any) -> list[Any]:
    """Returns the type parameters of a class. For a TypedDict, adds those of its bases, whose annotations it copies."""
    bases = vars(cls).get("__orig_bases__", ()) if is_typed_dict(cls) else ()
    inherited = [each for base in bases for each in _type_parameters(typing.get_origin(base) or base)]
    return [*inherited, *getattr(cls, "__type_params__", ())]


def bounds_of(variable: typing.TypeVar) -> list[Any]:
    """Returns the annotations for which a type variable may stand. Raises TypeError."""
    with _reading(variable.__name__):
        bounds = variable.__constraints__ or [variable.__bound__ or Any]
    if variable.__module__ in _TYPING:  # a PEP 695 type parameter does not record its defining module
        return list(bounds)
    return [resolved(each, variable.__module__, {}, variable.__name__) for each in bounds]


def is_unpacked(hint: object) -> bool:
    """Whether an annotation has a star, or ``Unpack``."""
    return getattr(typing.get_origin(hint), "_name", None) == "Unpack" or getattr(hint, "__unpacked__", False) is True


def is_typed_dict(hint: object) -> bool:
    """Like ``typing.is_typeddict``, which rejects the TypedDict of typing_extensions."""
    return isinstance(hint, type) and issubclass(hint, dict) and hasattr(hint, "__required_keys__")


def is_alias(hint: Any) -> bool:
    """Whether an annotation is the name from a ``type`` statement, with or without arguments."""
    return type(typing.get_origin(hint) or hint).__name__ == "TypeAliasType"


def alias_value(hint: Any) -> Any:
    """Returns the annotation for which a ``type`` alias stands. Raises TypeError."""
    alias = typing.get_origin(hint) or hint
    with _reading(alias.__name__):
        return resolved(alias.__value__, alias.__module__, {}, alias.__name__)


def choices_of(hint: Any) -> tuple[Any, ...]:
    """Returns the members of a union or a tuple, looking through aliases. Any other annotation is returned as a 1-tuple."""
    if isinstance(hint, type):
        return (hint,)
    if is_alias(hint):
        return choices_of(alias_value(hint))
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        hint = typing.get_args(hint)
    return tuple(choice for each in hint for choice in choices_of(each)) if isinstance(hint, tuple) else (hint,)


def _written(annotated: Any, owner: type) -> dict[str, Any]:
    """Returns the own annotations of a class, or of a method of ``owner``. Methods and defaults do not shadow types.

    Raises NameError, or TypeError if Python has already evaluated a shadowed name.
    """
    if (annotate := _without_hiding(annotated)) is not None:
        return annotate(1)  # the format VALUE
    written = inspect.get_annotations(annotated)
    for name, hint in written.items():
        if isinstance(hint, str) or (is_type(hint) and hint is not type(None)):
            continue
        suspects = [name] if isinstance(annotated, type) else []
        if hint is not None:
            suspects += [key for base in owner.__mro__ for key, each in vars(base).items() if each is hint]
        if hidden := [each for each in suspects if _names_type(each, annotated)]:
            raise TypeError(
                f"{owner.__name__}.{hidden[0]} hides the class {hidden[0]} in an annotation of {annotated.__qualname__}. "
                "Write `from __future__ import annotations` at the top of the module"
            )
    return written


def is_type(value: object) -> bool:
    """Whether a value is a class, or something like ``list[int]`` or a type variable."""
    special = type(value).__module__ in _TYPING or type(value).__name__ == "InitVar"
    return special or isinstance(value, type) or typing.get_origin(value) is not None


def _names_type(name: str, annotated: Any) -> bool:
    """Whether a name stands for a type, or for a module with types, outside the class."""
    found = _visible_names(annotated).get(name)
    return is_type(found) or isinstance(found, types.ModuleType)


def _without_hiding(annotated: Any) -> Callable[[int], dict[str, Any]] | None:
    """If class members shadow types, returns a copy of ``__annotate__`` that ignores those members. Otherwise returns None."""
    annotate = getattr(annotated, "__annotate__", None)
    if not inspect.isfunction(annotate) or _BODY not in annotate.__code__.co_freevars:
        return None
    code = annotate.__code__
    cells = dict(zip(code.co_freevars, annotate.__closure__ or (), strict=True))
    body = cells[_BODY].cell_contents
    # A dataclass removes `field()` from the body, but only after Python has cached the annotations.
    members = {*body, *getattr(annotated, "__dataclass_fields__", ())}.intersection(code.co_names)
    hiding = {name for name in members if not is_type(body.get(name)) and _names_type(name, annotated)}
    if not hiding:
        return None
    cells[_BODY] = types.CellType({name: each for name, each in body.items() if name not in hiding})
    return types.FunctionType(code, annotate.__globals__, closure=tuple(cells.values()))
