"""Reads annotations in the same way, whether they are lazy or, with ``from __future__ import annotations``, strings.

Python evaluates annotations on first access. By then the body of the class is complete, so a method ``list`` would hide the class
``list`` even in the lines above it.
"""

import inspect
import sys
import types
import typing
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from paxos.typed.codec.caching import cached
from paxos.typed.codec.sentinels import is_sentinel

_TYPING: Final = ("typing", "typing_extensions", "annotationlib")
_BODY: Final = "__classdict__"  # the cell through which lazy annotations access their class namespace


def resolved(hint: Any, module: str, names: Mapping[str, Any], what: str, advice: str = "") -> Any:
    """Returns an annotation with its strings evaluated. Raises TypeError if it names something that does not exist."""
    if isinstance(hint, type):
        return hint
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
    except (NameError, AttributeError, ImportError) as error:
        raise TypeError(
            f"an annotation of {what} cannot be read: {error}. Define or import it at the top of {where}, also outside "
            f"`if TYPE_CHECKING:`, or write typing.Any{advice}"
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
    with _reading(annotated.__qualname__):  # this call evaluates the annotations
        written = _written(annotated, owner)
    return _resolved_in(annotated, owner, written)


def _resolved_in(annotated: Any, owner: type, written: Mapping[str, Any]) -> dict[str, Any]:
    """Evaluates the strings in some annotations of a class or a function that is in the body of ``owner``."""
    members = [member for cls in owner.__mro__[-2::-1] for member in vars(cls).items()] if written else []
    names = {name: each for name, each in members if _may_be_type(type(each)) and _defines_type(name, each)}
    what = annotated.__qualname__
    defining_class = next((cls for cls in owner.__mro__ if cls.__qualname__ == what.rpartition(".")[0]), owner)
    for each in (owner, *_type_parameters(defining_class), *getattr(annotated, "__type_params__", ())):
        names[each.__name__] = each
    module = _defining_module(annotated)
    advice = "" if module else f". If another module defines {what}, set {what}.__module__ to the name of that module"
    if module and module != annotated.__module__:
        names = {**_visible_names(annotated), **names}
    return {name: resolved(hint, module or annotated.__module__, names, what, advice) for name, hint in written.items()}


def base_arguments(cls: type) -> list[Any]:
    """Returns the type arguments that a class gives its bases, such as ``Mail`` in ``Queue[Mail]``. Raises TypeError."""
    hints = [each for base in vars(cls).get("__orig_bases__", ()) for each in typing.get_args(base)]
    hints = [each for each in hints if not isinstance(each, tuple) and each is not ...]
    return [*_resolved_in(cls, cls, {str(at): each for at, each in enumerate(hints)}).values()] if hints else []


def extra_items_of(cls: Any) -> Any:
    """Returns the ``extra_items`` of a TypedDict, which it may inherit. Never: it has no other keys. Raises TypeError."""
    hint = vars(cls).get("__extra_items__", typing.Never)
    if getattr(cls, "__closed__", None):
        return typing.Never
    if "__extra_items__" in vars(cls) and repr(hint).rpartition(".")[2] != "NoExtraItems":
        return _resolved_in(cls, cls, {"": hint})[""]
    bases = [typing.get_origin(each) or each for each in vars(cls).get("__orig_bases__", ())]
    inherited = [extra_items_of(each) for each in bases if is_typed_dict(each)]
    return next((each for each in inherited if each is not typing.Never), typing.Never)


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
    return [_resolved_for(variable, each) for each in bounds]


def default_of(variable: Any) -> Any:
    """Returns the default of a type parameter, or else the parameter itself. Raises TypeError."""
    if not isinstance(variable, typing.TypeVar) or not variable.has_default():
        return variable
    with _reading(variable.__name__):
        return _resolved_for(variable, variable.__default__)


def _resolved_for(variable: Any, hint: Any) -> Any:
    """A parameter in brackets does not record its module, but the functions that evaluate its parts have its globals."""
    functions = variable.evaluate_bound, variable.evaluate_constraints, variable.evaluate_default
    module = next((each.__globals__["__name__"] for each in functions if inspect.isfunction(each)), variable.__module__)
    return resolved(hint, module, {}, variable.__name__)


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
    """Returns the annotation for which a ``type`` alias stands, with its arguments or their defaults. Raises TypeError."""
    alias = typing.get_origin(hint) or hint
    arguments, parameters = [*typing.get_args(hint)], alias.__type_params__
    given: dict[Any, list[Any]] = {}
    for at, each in enumerate(parameters, 1):
        count = max(len(arguments) - len(parameters) + at, 0) if isinstance(each, typing.TypeVarTuple) else 1
        if hint is not alias and len(arguments) >= count:
            given[each], arguments = arguments[:count], arguments[count:]
        elif isinstance(each, typing.TypeVar):
            given[each] = _substituted(default_of(each), given, None)
    if arguments:
        raise TypeError(
            f"{hint} has more arguments than the alias {alias.__name__} has parameters. Remove the last ones"
        )
    return _substituted(written_value(alias), given, alias)[0]


def written_value(alias: Any) -> Any:
    """Returns the right side of a ``type`` statement. Raises TypeError."""
    with _reading(alias.__name__):
        names = {each.__name__: each for each in alias.__type_params__}
        return resolved(alias.__value__, alias.__module__, names, alias.__name__)


def _substituted(hint: Any, given: Mapping[Any, list[Any]], alias: object) -> list[Any]:
    """Replaces the type parameters in the value of an alias. Returns a list, because ``*Ts`` may stand for several arguments."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if model := getattr(hint, "__pydantic_generic_metadata__", None):  # pydantic makes a class for Page[T]
        origin, arguments = model["origin"], model["args"]
    if isinstance(hint, typing.TypeVar):
        return given.get(hint, [hint])
    if is_unpacked(hint) and isinstance(arguments[0], typing.TypeVarTuple):
        return given.get(arguments[0], [hint])
    if origin is None or origin is typing.Literal or not given:
        return [hint]
    types_given = arguments[:1] if origin is typing.Annotated else arguments
    new = [each for argument in types_given for each in _substituted(argument, given, alias)]
    # In `type Nest[T] = T | Nest[list[T]]`, the arguments would grow without end.
    grows = origin is alias and any(typing.get_origin(each) and not is_unpacked(each) for each in arguments)
    if grows or new == [*types_given]:
        return [hint]
    new += arguments[len(types_given) :]
    made = origin[new[0] if len(new) == 1 else tuple(new)]
    return [*made] if getattr(hint, "__unpacked__", False) is True else [made]


def choices_of(hint: Any) -> tuple[Any, ...]:
    """Returns the members of a union or a tuple, looking through aliases. Any other annotation is returned as a 1-tuple."""
    if isinstance(hint, type):
        return (hint,)
    if is_alias(hint):
        return choices_of(alias_value(hint))
    if typing.get_origin(hint) is typing.Union:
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
    return (special and not is_sentinel(value)) or isinstance(value, type) or typing.get_origin(value) is not None


@cached
def _may_be_type(cls: type) -> bool:
    """Quickly excludes methods and other descriptors, because the annotations of each method look at all members."""
    return issubclass(cls, type) or not hasattr(cls, "__get__")


def _defines_type(name: str, member: Any) -> bool:
    """Whether annotations may use a member of a class. A sentinel under another name than its own is a default."""
    return getattr(member, "__name__", name).rpartition(".")[2] == name if is_sentinel(member) else is_type(member)


def _names_type(name: str, annotated: Any) -> bool:
    """Whether a name stands for a type, or for a module with types, outside the class."""
    found = _visible_names(annotated).get(name)
    if isinstance(found, getattr(types, "LazyImportType", ())):  # `lazy import uuid`, before its first use
        found = found.resolve()  # type: ignore[union-attr]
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
    hiding = {name for name in members if not _defines_type(name, body.get(name)) and _names_type(name, annotated)}
    if not hiding:
        return None
    cells[_BODY] = types.CellType({name: each for name, each in body.items() if name not in hiding})
    return types.FunctionType(code, annotate.__globals__, closure=tuple(cells.values()))
