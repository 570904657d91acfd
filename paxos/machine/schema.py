"""The schema of a state machine: its commands, parameters, results and state, down to the fields of nested types."""

from __future__ import annotations

import inspect
from collections.abc import Mapping

from paxos.machine.inspection import known_versions
from paxos.machine.statemachine import StateMachine

__all__ = ["Schema", "differences", "schemas_of"]

#: By place, such as ``the field Order.note``: its type as text. It is the same on every Python.
Schema = Mapping[str, str]


def schemas_of(machine: StateMachine) -> Mapping[int, Schema]:
    """Returns the schema of each version that a state machine knows. A state machine for bytes has no schemas."""
    kind = machine.commands_of
    if kind is None:
        return {}
    hints = {name: hint for each in kind.__mro__ for name, hint in inspect.get_annotations(each).items()}
    schema = {f"the attribute {name}": str(hint) for name, hint in hints.items() if name != "versions"}
    low, high = known_versions(kind)
    return dict.fromkeys(range(low, high + 1), schema)


def differences(stored: Schema, own: Schema) -> list[str]:
    """Returns a sentence for each place in which the code differs from a stored schema. No sentence: the code fits."""
    return [
        f"{place} is {stored.get(place)} in the cluster, but {own.get(place)} in this code"
        for place in sorted({*stored, *own})
        if stored.get(place) != own.get(place)
    ]
