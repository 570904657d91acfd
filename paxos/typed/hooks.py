"""Refuses a method or an attribute that would replace a hook by accident (rule 46).

A *hook* is a plain public method that a typed state machine inherits from the library, such as ``validate``.
"""

import inspect
from typing import Final

from paxos.machine.inspection import annotated_names
from paxos.machine.statemachine import StateMachine
from paxos.typed.methods import Declaration

#: These methods run the commands and the queries, and compare the rows. So no class may replace them.
_FINAL: Final = frozenset({"apply", "apply_batch", "digest", "read", "read_batch"})
#: A class that defines both methods needs no ``@override``, because nobody defines both by accident.
_TIMER: Final = frozenset({"wake", "wake_at"})


def hooks_of(cls: type) -> dict[str, type]:
    """Maps the name of each hook of a class to the base class that introduced the hook."""
    return {
        name: base
        for base in cls.__mro__
        if base.__module__.startswith("paxos.")
        for name, found in vars(base).items()
        if inspect.isfunction(found) and not name.startswith("_")
    }


def check_hooks(cls: type[StateMachine], root: type) -> None:
    """Raises TypeError if a class or a mixin uses the name of a hook without ``@override``. ``root`` is ``Replicated``."""
    hooks = hooks_of(cls)
    for base in cls.__mro__:
        if base.__module__.startswith("paxos."):
            continue
        body = vars(base)
        for name in sorted({*body, *annotated_names(base)}):
            found = body.get(name)
            if isinstance(found, Declaration):
                taken = name in hooks or hasattr(root, name)
                if taken and (name != "wake" or cls.wake_at is not StateMachine.wake_at):
                    raise TypeError(_taken(base, name, hooks.get(name, root)))
            elif name in hooks and not (name in _TIMER and all(inspect.isfunction(body.get(each)) for each in _TIMER)):
                _check_override(base, name, hooks[name])


def _check_override(base: type, name: str, origin: type) -> None:
    found = vars(base).get(name)
    function = getattr(found, "__func__", found)  # of a static method or a class method
    if not callable(function):
        raise TypeError(_taken(base, name, origin))
    elif name in _FINAL:
        raise TypeError(
            f"{base.__name__} defines {name}(), which a paxos.Replicated has already: use another name, or methods with "
            "@paxos.command and @paxos.query, or derive the class from paxos.StateMachine"
        )
    elif not (getattr(found, "__override__", False) or getattr(function, "__override__", False)):
        raise TypeError(
            f"{_taken(base, name, origin)} for a helper. If you mean to replace that method, write @override above yours "
            "(`from typing import override`)"
        )


def _taken(base: type, name: str, origin: type) -> str:
    owner = (
        "paxos.Replicated"
        if origin.__module__.startswith(("paxos.machine.", "paxos.typed."))
        else "class with this recipe"
    )
    return f"{base.__name__}.{name}: every {owner} has a method {name}(). Use another name"
