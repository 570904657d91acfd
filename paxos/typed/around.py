"""The hooks that watch the calls of a typed class, for traces and error reports (rule 104).

A hook runs outside the transaction of its call. So it also sees an error of the commit, and cannot reach the outcome.
"""

import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Final

from paxos.alarm import is_from_handler, is_from_signal
from paxos.logger import logger
from paxos.machine.calls import context_in
from paxos.machine.inspection import signature_of
from paxos.typed._calls import as_query

HOOK: Final = "the hook "  # the text about its failure begins like this
_failures: Final = Counter[str]()


def around[F: Callable[[Any, str, dict[str, str]], Iterator[object] | AbstractContextManager[Any]]](method: F, /) -> F:
    """Makes a method of a :class:`Replicated` wrap each command, query and timer, for example with a tracing span.

    The method gets a name such as ``"Bank.deposit"``, and the ``context`` of the caller; see :func:`connect`. It yields once, or
    returns a context manager. The call runs at the ``yield``, and its exception appears there. The hooks of all bases run.
    A hook cannot change the state, refuse a call or swallow an exception. Its own exception raises the alarm
    ``command-failed``. It must not wait for I/O.
    """
    is_async = inspect.iscoroutinefunction(plain := inspect.unwrap(method)) or inspect.isasyncgenfunction(plain)
    if not inspect.isfunction(method) or is_async or len(signature_of(method).parameters) != 3:
        raise TypeError(f"@paxos.around needs a method (self, name, context), and no `async def`, but got {method!r}")
    vars(method)["_paxos_hook"] = contextmanager(method) if inspect.isgeneratorfunction(method) else method
    return method


def observer_of(owner: type) -> Callable[..., Observation] | None:
    """Returns what begins the hooks of a class, or None. A subclass replaces a hook by its name, but another mixin does not."""
    hooks = [
        vars(method)["_paxos_hook"]
        for base in owner.__mro__
        for name, method in vars(base).items()
        if inspect.isfunction(method) and hasattr(method, "_paxos_hook")
        if not any(base in other.__mro__[1:] and name in vars(other) for other in owner.__mro__)
    ]
    return partial(Observation, hooks) if hooks else None


class Observation:
    """The hooks around one call. They begin at once. Each of their steps runs like a query. Only a node gives ``failed``."""

    def __init__(
        self, hooks: list[Any], transaction: Any, machine: object, name: str, call: bytes, failed: Any
    ) -> None:
        def enter(hook: Any) -> None:
            (manager := hook(machine, name, context_in(call))).__enter__()
            self._exits.append((hook.__qualname__, manager.__exit__))

        self._as_query, self._failed, self._exits = partial(as_query, transaction, machine), failed or _log, list[Any]()
        for hook in hooks:
            self._run(hook.__qualname__, partial(enter, hook), None)

    def end(self, error: BaseException | None) -> None:
        frames = None if error is None else error.__traceback__
        for hook, leave in reversed(self._exits):
            self._run(hook, partial(leave, None if error is None else type(error), error, frames), error)
            if error is not None:
                BaseException.with_traceback(error, frames)  # without the frames of the hook

    def _run(self, hook: str, step: Callable[[], object], of_call: BaseException | None) -> None:
        try:
            self._as_query(hook, step)
        except BaseException as error:
            if error is of_call:
                return
            if is_from_signal(error) or is_from_handler(error):
                raise
            self._failed(f"{HOOK}{hook} has raised {type(error).__name__}", error)


def _log(what: str, error: BaseException) -> None:
    _failures[what] += 1
    if _failures[what].bit_count() == 1:  # ever more rarely
        logger.error("%s, and the call goes on. Correct the hook", what, exc_info=error)
