"""Converts the state of an old class for the class of the next version."""

from __future__ import annotations

import types
from typing import Any

from paxos.codec._objects import attributes
from paxos.codec.errors import Undeclared
from paxos.codec.texts import path_to
from paxos.machine.rules import CONVERT
from paxos.machine.state import State

__all__ = ["convert", "rehearse"]


class _Nowhere:
    write = staticmethod(len)


def _carried(old: State, new: State) -> set[str]:
    """Returns the attributes that both classes have, with the same annotation or with none."""
    before, after = old.rules.hints, new.rules.hints
    same = {name for name, hint in before.items() if name in after and after[name] == hint}
    return same | (set(old.unannotated) & set(new.unannotated))


def _carry(old: object, machine: object, names: set[str]) -> None:
    for name in sorted(names):
        if hasattr(old, name):  # the value may be the default in the class body
            object.__setattr__(machine, name, getattr(old, name))


def convert(old: object, before: State, machine: Any, after: State) -> None:
    """Gives a new object the state of an old one. Raises an error if the hook does, or if its result cannot be stored."""
    named = {*before.rules.hints, *before.unannotated}
    # No schema has the attributes that only a command has set, so the author of the hook may not know them.
    _carry(old, machine, _carried(before, after) | (attributes(old).keys() - named))
    getattr(machine, CONVERT)(old)
    try:
        after.write(machine, _Nowhere())
    except TypeError as error:
        # The schema is bound by now, so the usual advice to change an annotation would not work.
        cause = error.__context__
        found = str(error)
        if isinstance(cause, Undeclared):
            found = f"{type(machine).__name__}{path_to(cause.value, machine)} needs the class {cause.kind.__name__}"
            found += ", which the new version does not have"
        raise TypeError(
            f"after {type(machine).__name__}.{CONVERT}, {found}. Convert this value in {CONVERT}, and restart the nodes. Do "
            "not change the annotations, because the new version is in force"
        ) from None


def rehearse(old: object, before: State, machine: Any, after: State) -> None:
    """Converts the state of a new object of the old class. Raises TypeError if the hook fails, or forgets an attribute."""
    hook, kind = f"{type(machine).__name__}.{CONVERT}", type(old)
    carried = _carried(before, after)
    unused = {name: None for name in (*before.rules.hints, *before.unannotated) if name not in carried}

    def read(self: object, name: str) -> object:
        for each in list(unused) if name == "__dict__" else [name]:
            unused.pop(each, None)
        return kind.__getattribute__(self, name)

    _carry(old, machine, carried)
    body = {"__slots__": (), "__getattribute__": read, "__module__": kind.__module__}
    object.__setattr__(
        old, "__class__", types.new_class(kind.__name__, (kind,), exec_body=lambda space: space.update(body))
    )
    try:
        getattr(machine, CONVERT)(old)
    except Exception as error:
        raise TypeError(
            f"{hook} fails for a new {kind.__name__}: {type(error).__name__}: {error}. It must work for each state of the old "
            "class"
        ) from error
    for name in unused:
        why = "has another annotation" if name in after.rules.hints else "does not have it"
        raise TypeError(
            f"{hook} does not use old.{name}, and {type(machine).__name__} {why}. So the upgrade would lose its value. "
            f"Convert it in {CONVERT}, or write `_ = old.{name}` there to give it up"
        )
