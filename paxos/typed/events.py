"""The events of a typed state machine: their classes, and their bytes."""

import os
import sys
from collections.abc import Sequence
from typing import Final

from paxos.machine.statemachine import StateMachine
from paxos.machine.topics import Unfit, checked_data, checked_topic
from paxos.typed import outcomes
from paxos.typed.codec.classes import type_name
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.texts import path_to
from paxos.typed.declarations import ClassRules, own_events, rules_of, subclasses

#: The (module, name) of a state machine class, followed by those of its bases.
type ClassNames = Sequence[tuple[str, str]]

_SCRIPT: Final = "__main__", "__mp_main__"


def encoded(rules: ClassRules, topic: object, event: object) -> tuple[bytes, bytes]:
    """Returns the bytes of a topic and of an event. Raises Unfit."""
    name = checked_topic(topic)
    if type(event) not in rules.events:
        # A base, such as a recipe, may have classes that are not public.
        classes = *own_events(rules.owner), type(event)
        wanted = " | ".join(["None" if each is type(None) else each.__name__ for each in classes])
        raise Unfit(
            f"has a class that is not declared. Write `emits = {wanted}` into the body of {rules.owner.__name__}"
        )
    try:
        data = rules.results.encode_result(event)
    except Unstorable as error:
        raise Unfit(f"cannot be stored: event{path_to(error.value, event)} {error}") from None
    return name, checked_data(data)


def event_value(owner: type, data: bytes) -> object:
    """Returns the value of an event of a class. Raises VersionRefused or TypeError if it cannot be read."""
    return outcomes.of_event(data, rules_of(owner).readers)


def names_of(owner: type) -> ClassNames:
    """Returns the names by which a client finds a class, for :func:`loaded_class`."""
    return [(base.__module__, type_name(base)) for base in owner.__mro__ if "emits" in dir(base)]


def loaded_class(names: ClassNames) -> type:
    """Returns the first of these classes that this process has loaded. It imports nothing. Raises TypeError.

    Calls identify a class by its name alone. So the module matters only if several classes have the same name.
    """
    loaded: list[type] = [
        cls for cls in dict.fromkeys(subclasses(StateMachine)) if getattr(cls, "commands_of", None) is cls
    ]
    for module, name in names:
        named = [cls for cls in loaded if type_name(cls) == name]
        # Prefer an imported module to the same file run as a script: uvicorn imports the script again and runs that copy.
        imported = {_file(cls) for cls in named if cls.__module__ not in _SCRIPT} - {None}
        named = [cls for cls in named if cls.__module__ not in _SCRIPT or _file(cls) not in imported]
        near = [cls for cls in named if cls.__module__ == module]
        near = near or [cls for cls in named if module in _SCRIPT or cls.__module__ in _SCRIPT]
        named = near or named
        # Prefer the class that the module holds now: a reload, or a decorator that adds slots, leaves a stale class behind.
        named = [cls for cls in named if getattr(sys.modules.get(cls.__module__), cls.__name__, 0) is cls] or named
        if len(named) == 1:
            return named[0]
        if named:
            raise TypeError(f"this process has several classes {name}. Give the right one to events() as machine=")
    raise TypeError(
        f"this process has not loaded the class {names[0][1] if names else 'of the state machine'}, which declares the "
        "event. Import it"
    )


def _file(cls: type) -> str | None:
    path = getattr(sys.modules.get(cls.__module__), "__file__", None)
    return os.path.realpath(path) if isinstance(path, str) else None
