"""Calls ``validate`` of a state machine, which may refuse a value or replace it."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from paxos.alarm import ends_process
from paxos.errors import InvalidValue, error_text
from paxos.machine.agreed_random import VALIDATING
from paxos.machine.statemachine import StateMachine, command_check, unwrapped
from paxos.typed.commands import Command
from paxos.typed.methods import name_in


def validated(machine: StateMachine, values: Sequence[bytes]) -> list[bytes]:
    """Calls ``validate`` once for each value, and returns the values to propose.

    Raises InvalidValue for the first value that is refused, or whose replacement is not valid.
    """
    VALIDATING.add(thread := threading.get_ident())
    try:
        return _validated(machine, values)
    finally:
        VALIDATING.discard(thread)


def _validated(machine: StateMachine, values: Sequence[bytes]) -> list[bytes]:
    found = []
    for i, value in enumerate(values):
        value = value if type(value) is bytes else memoryview(value).tobytes()
        try:
            other = machine.validate(value)
        except BaseException as error:  # an escaping CancelledError would end the caller's task or connection
            if ends_process(error):
                raise
            why = f"{type(error).__name__}: {error_text(error)}"
            raise _invalid(machine, "refused", i, len(values), value, why) from error
        if other is not None:
            if isinstance(other, Command) and machine.commands_of is not None:
                other = other.data
            if not isinstance(other, bytes):
                why = f"its result has the type {type(other).__name__}. Return None to keep the value, or bytes to replace it"
                raise _invalid(machine, "not accepted", i, len(values), value, why)
            other = bytes(memoryview(other))
            if (wrong := _misfit(machine, value, other)) is not None:
                raise _invalid(machine, "replaced", i, len(values), value, wrong)
            value = other
        found.append(value)
    return found


def _misfit(machine: StateMachine, value: bytes, other: bytes) -> str | None:
    """Returns why ``other`` cannot take the place of a command, or None."""
    if machine.commands_of is None:
        return None
    command_check(machine)([value])  # name_in() below requires a call
    try:
        Command.decode(machine.commands_of, other)
    except InvalidValue as error:
        return str(error)
    if (old := name_in(value)) != (new := name_in(other)):
        return (
            f"it has returned the command {new}, but the caller waits for a result of {old}. Change only the arguments"
        )
    return None


def _invalid(machine: StateMachine, did: str, index: int, count: int, value: bytes, why: str) -> InvalidValue:
    which = f"value {index} of {count}" if count > 1 else "the value"
    shown = f"{value[:40]!r}" + (f"... ({len(value)} bytes)" if len(value) > 40 else "")
    name = type(unwrapped(machine)).__name__
    return InvalidValue(f"{name}.validate has {did} {which}, {shown}: {why}. Nothing was written")
