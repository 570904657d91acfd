"""Decides whether an exception of a command or a timer is a result, fails its call, or stops the node (rule 64)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Self
from weakref import WeakValueDictionary

from paxos.errors import DamagedState
from paxos.machine.codec.errors import MissingResource

#: These exceptions come from the host, not from the call. Even if all nodes raise one now, a replay might not.
_LOCAL: Final = MemoryError, RecursionError, ImportError, OSError, SystemError, DamagedState, MissingResource

#: Maps id(state machine) to its group's callback, which gets ``name``, ``index`` and ``error`` from :func:`fails_call`.
REPORTS: Final[WeakValueDictionary[int, Callable[[str, int | None, Exception], object]]] = WeakValueDictionary()


class CallUndone(Exception):
    """A command has failed for a reason that another node might not have, and has left no trace. The nodes vote (rule 78).

    ``outcomes`` belong to the earlier calls of its batch. The caller gets ``outcome`` if the call fails. ``what`` names the
    method and the kind of the error, as in "Bank.pay has raised OSError".
    """

    def __init__(self, outcomes: list[bytes], outcome: bytes, what: str) -> None:
        super().__init__(what)
        self.outcomes, self.outcome, self.what = outcomes, outcome, what


class Decided(bytes):
    """A call in a batch that must not run, because its ``outcome`` is known."""

    outcome: bytes

    def __new__(cls, call: bytes, outcome: bytes) -> Self:
        self = super().__new__(cls, call)
        self.outcome = outcome
        return self


class Unlimited(bytes):
    """A call in a batch that runs without a time limit."""


def is_local(error: BaseException) -> bool:
    """Returns whether an exception comes from the host."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_local, error.exceptions))
    return isinstance(error, _LOCAL)


def is_declared(error: BaseException, raises: tuple[type[BaseException], ...]) -> bool:
    """Returns whether an exception is a plain result of a command that declares ``raises``."""
    if not isinstance(error, raises) or isinstance(error, DamagedState):  # only this node has the damage (rule 58)
        return False
    return not is_local(error) or any([each is not Exception and isinstance(error, each) for each in raises])


def goes_on(root: object) -> bool:
    """Returns whether a state machine survives undeclared exceptions."""
    return id(root) in REPORTS


def fails_call(root: object, name: str, index: int | None, error: BaseException) -> bool:
    """Reports an undeclared exception of the method ``name`` to the group. Returns False if the node must stop instead.

    ``index`` is the position of the call in the values for ``apply_batch``. It is None for a timer.
    """
    if not goes_on(root) or not isinstance(error, Exception) or is_local(error):
        return False
    REPORTS[id(root)](name, index, error)
    return True
