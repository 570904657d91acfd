"""Makes an object of a frozen class from the arguments of a live object."""

from __future__ import annotations

import contextlib
import enum
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec

from paxos.machine.codec._objects import attributes
from paxos.machine.codec._values import set_attribute
from paxos.machine.codec.annotations import AnnotationSite
from paxos.machine.codec.bytecode import named_by
from paxos.machine.codec.class_codec import completion_of, resets_of, setter_of
from paxos.machine.codec.classes import describe, is_foreign, model_slots, name_of_member, tuple_fields, type_name
from paxos.machine.codec.hints import annotations_of, signature_of
from paxos.machine.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.tables.row_codec import attributes_of


def new_like(kind: type, live: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    """Creates an object of a frozen class from a ``live`` object's arguments, leaving out unknown ones. Raises TypeError."""
    if kind is live:
        return kind(*args, **kwargs)
    init, known = inspect.getattr_static(kind, "__init__"), rules_of(kind).known.copy()
    signature, new = _parameters(kind), _parameters(live).parameters
    given = [name for name, each in new.items() if each.kind is each.POSITIONAL_OR_KEYWORD][: len(args)]
    # Match by name, as a new parameter may precede the old ones. But a renamed parameter can only be matched by position.
    renames = signature.parameters.keys() - new.keys() and {*given} - signature.parameters.keys()
    if given == [*new][: len(args)] and len(given) == len(args) and not renames:
        args, kwargs = (), dict(zip(given, args, strict=True)) | kwargs
    sorts = [each.kind for each in signature.parameters.values()]
    if inspect.Parameter.VAR_POSITIONAL not in sorts:
        args = args[: sum(each <= inspect.Parameter.POSITIONAL_OR_KEYWORD for each in sorts)]
    if inspect.Parameter.VAR_KEYWORD not in sorts:
        kwargs = {name: value for name, value in kwargs.items() if name in signature.parameters}
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"the old code of {kind.__name__} cannot start with the arguments of the new object: {error}. Keep this "
            "parameter until the new code is in force"
        ) from None
    with contextlib.suppress(TypeError):  # an annotation may exist only for type checkers
        for hint in annotations_of(init, kind).values() if args or kwargs else ():
            with contextlib.suppress(TypeError):  # for example, the annotation of a callback
                known.shape(hint, AnnotationSite(kind.__name__, False))
    found = [
        each for each in (*named_by(init, kind), *known.classes) if isinstance(each, type) and not is_foreign(each)
    ]
    args, kwargs = _translated((args, kwargs), {type_name(each): each for each in found}, {})
    return kind(*args, **kwargs)


def _parameters(kind: type) -> inspect.Signature:
    init = inspect.getattr_static(kind, "__init__")
    return signature_of(partial(init, None) if inspect.isfunction(init) else lambda: None)


def _translated(value: Any, classes: Mapping[str, Any], done: dict[int, Any]) -> Any:
    """Rebuilds a value with the same-named classes from ``classes``. Returns the value itself if no class needs replacing."""
    if id(value) in done or callable(value):
        return done.get(id(value), value)
    done[id(value)] = made = value
    kind, inner = classes.get(type_name(type(value)), type(value)), partial(_translated, classes=classes, done=done)
    if kind in (dict, list, tuple, set, frozenset):
        if any(inner(each) is not each for each in ([*value, *value.values()] if kind is dict else value)):
            made = {inner(key): inner(each) for key, each in value.items()} if kind is dict else kind(map(inner, value))
    elif kind is type(value):
        return value
    elif isinstance(value, enum.Flag):
        made = kind(value.value)
    elif isinstance(value, enum.Enum):
        if (made := {name_of_member(each): each for each in kind}.get(name_of_member(value))) is None:
            raise TypeError(
                f"the old code has no {kind.__name__}.{value.name}. Use it only when the new code is in force"
            )
    elif issubclass(kind, msgspec.Struct) or tuple_fields(kind):
        made = kind(**_fields_for(kind, value, inner))
    elif describe(kind).container is None:
        done[id(value)] = made = object.__new__(kind)
        empty = dict.fromkeys([*model_slots(kind), *resets_of(describe(kind))])
        for name, each in (empty | _fields_for(kind, value, inner)).items():
            set_attribute(made, name, setter_of(describe(kind), name), each)
        if (complete := completion_of(kind)) is not None:
            complete(made)
    done[id(value)] = made
    return made


def _fields_for(kind: type, value: Any, translate: Callable[[object], object]) -> dict[str, object]:
    """Returns the attributes of an object for the class that another release has in its place."""
    given = dict(zip(tuple_fields(type(value)), value, strict=True)) if tuple_fields(type(value)) else attributes(value)
    names, values = {stored_name(kind, each): each for each in attributes_of(kind)}, {}
    for name, each in given.items():
        if (stored := stored_name(type(value), name)) in names or name not in attributes_of(type(value)):
            values[names.get(stored, name)] = translate(each)
    for name in [each for each in describe(kind).fields if each not in values]:
        if name not in describe(kind).defaults:
            raise TypeError(
                f"the old code needs {kind.__name__}.{name}. Keep this field until the new code is in force"
            )
        values[name] = describe(kind).defaults[name]()
    return values
