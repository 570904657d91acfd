"""Reads annotations and signatures in the same way on each Python.

Python 3.14 evaluates annotations when somebody asks for them. By then the body of the class is complete, so a method ``list``
hides the class ``list`` even in the lines above it. Older Pythons evaluate each annotation in its line.
"""

from __future__ import annotations

import builtins
import functools
import inspect
import sys
import types
import typing
from collections.abc import Callable
from typing import Any, Final

__all__ = ["annotated_names", "signature_of", "written_annotations"]

_BODY: Final = "__classdict__"  # through this cell, late annotations see the body of their class


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Returns the signature of a user's function, even if its annotations cannot be evaluated."""
    if sys.version_info >= (3, 14):
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


@functools.lru_cache(maxsize=1024)
def annotated_names(kind: type) -> frozenset[str]:
    """Returns the names that the body of one class annotates, even if their types cannot be evaluated."""
    if sys.version_info >= (3, 14):  # annotations are no longer in the dict of the class
        import annotationlib

        return frozenset(annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF))
    found = vars(kind).get("__annotations__")
    return frozenset(found if isinstance(found, dict) else ())


def written_annotations(annotated: Any, owner: type) -> dict[str, Any]:
    """Returns the own annotations of a class, or of a method of ``owner``. No method or default hides a class in them.

    Raises NameError, or TypeError if Python has lost the class already.
    """
    if (annotate := _without_hiding(annotated)) is not None:
        return annotate(1)  # the format VALUE
    written = inspect.get_annotations(annotated)
    for name, hint in written.items():
        if isinstance(hint, str) or (_is_type(hint) and hint is not type(None)):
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


def _is_type(value: object) -> bool:
    """Whether a value is a class, or something like ``list[int]`` or a type variable."""
    special = type(value).__module__ in ("typing", "typing_extensions") or type(value).__name__ == "InitVar"
    return special or isinstance(value, type) or typing.get_origin(value) is not None


def _names_type(name: str, annotated: Any) -> bool:
    """Whether a name stands for a type, or for a module with types, outside the class."""
    space = getattr(sys.modules.get(getattr(annotated, "__module__", "")), "__dict__", {})
    found = space.get(name, vars(builtins).get(name))
    return _is_type(found) or isinstance(found, types.ModuleType)


def _without_hiding(annotated: Any) -> Callable[[int], dict[str, Any]] | None:
    """Returns a copy of the function that evaluates late annotations, if the body of the class hides a type from it."""
    annotate = getattr(annotated, "__annotate__", None)
    if not inspect.isfunction(annotate) or _BODY not in annotate.__code__.co_freevars:
        return None
    code = annotate.__code__
    cells = dict(zip(code.co_freevars, annotate.__closure__ or (), strict=True))
    body = cells[_BODY].cell_contents
    # A dataclass removes `field()` from the body, but only after Python has cached the annotations.
    members = {*body, *getattr(annotated, "__dataclass_fields__", ())}.intersection(code.co_names)
    hiding = {name for name in members if not _is_type(body.get(name)) and _names_type(name, annotated)}
    if not hiding:
        return None
    cells[_BODY] = types.CellType({name: each for name, each in body.items() if name not in hiding})
    return types.FunctionType(code, annotate.__globals__, closure=tuple(cells.values()))
