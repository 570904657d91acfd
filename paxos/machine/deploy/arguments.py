"""Makes an object of a frozen class from the arguments of a live object."""

from __future__ import annotations

import contextlib
import enum
import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from paxos.machine.codec._objects import attributes
from paxos.machine.codec.annotations import AnnotationSite
from paxos.machine.codec.class_codec import resets_of
from paxos.machine.codec.classes import describe, is_foreign, type_name
from paxos.machine.codec.hints import annotations_of, signature_of
from paxos.machine.codec.ordered_set import FrozenOrderedSet, OrderedSet
from paxos.machine.declarations import rules_of
from paxos.machine.deploy.bytecode import named_by
from paxos.machine.deploy.old_state import can_hold, fill
from paxos.machine.deploy.schema_changes import defaults_of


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
    if kind in (dict, list, tuple, set, frozenset, OrderedSet, FrozenOrderedSet):
        if any(inner(each) is not each for each in ([*value, *value.values()] if kind is dict else value)):
            made = {inner(key): inner(each) for key, each in value.items()} if kind is dict else kind(map(inner, value))
    elif kind is type(value):
        return value
    elif isinstance(value, enum.Enum):
        if not isinstance(value, enum.Flag) and value.name not in kind.__members__:
            raise TypeError(
                f"the old code has no {kind.__name__}.{value.name}. Use it only when the new code is in force"
            )
        made = kind(value.value) if isinstance(value, enum.Flag) else kind[value.name]
    elif issubclass(kind, msgspec.Struct) or hasattr(kind, "_fields"):
        names = getattr(kind, "_fields", describe(kind).fields)
        made = kind(**{name: inner(getattr(value, name)) for name in names if hasattr(value, name)})
    elif describe(kind).container is None:
        done[id(value)] = made = object.__new__(kind)
        new = describe(type(value)).fields.keys() - describe(kind).fields.keys()
        values = {
            name: inner(each) for name, each in attributes(value).items() if name not in new and can_hold(kind, name)
        }
        for name in [each for each in describe(kind).fields if each not in values]:
            if name not in defaults_of(kind):
                raise TypeError(
                    f"the old code needs {kind.__name__}.{name}. Keep this field until the new code is in force"
                )
            values[name] = defaults_of(kind)[name]()
        fill(made, values | dict.fromkeys(resets_of(describe(kind))))
    done[id(value)] = made
    return made
