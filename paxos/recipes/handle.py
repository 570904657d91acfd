"""The base class of the handles that call a recipe's state machine: at a node or at a client, with asyncio or with threads."""

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Any, Final, cast

import msgspec

from paxos import Command, Group, Query, Replicated, Subscription, SyncGroup, SyncSubscription
from paxos.errors import ConfigError, DiskFull, NotAvailable, OutcomeUnknown, Overloaded, PartialOutcome, PaxosError
from paxos.recipes.loop_or_thread import runner_for

logger: Final = logging.getLogger("paxos")
type AnyGroup = Group | SyncGroup
type AnySubscription = Subscription | SyncSubscription
Seconds = Annotated[float, msgspec.Meta(ge=0.1, le=365 * 86400)]
#: The errors after which a waiting recipe retries.
TEMPORARY_ERRORS: Final = DiskFull, NotAvailable, OutcomeUnknown, Overloaded
#: A client leaves a hung node after two seconds, or at the timeout of its call. A shorter lease cannot wait for the former.
LONG_LEASE_SECONDS: Final = 5.0


def renewal_timeout(lease: float, certain: float) -> float:
    """Returns the timeout of a renewal, if its lease is ``certain`` for so many more seconds. A retry would wait anew."""
    return certain if lease >= LONG_LEASE_SECONDS else lease / 4


def is_number(value: object) -> bool:
    """Returns whether a value can be a number of seconds."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def wait_limit(timeout: float | None) -> float:
    """Returns the seconds that a ``get`` may wait. Raises ConfigError."""
    if timeout is not None and not (is_number(timeout) and timeout >= 0):
        raise ConfigError(f"timeout={timeout!r:.80} must be a number of seconds from 0 on, or None")
    return math.inf if timeout is None or timeout >= 1e9 else timeout


@dataclass(frozen=True)
class Callee[M: Replicated = Any]:
    """The state machine that a handle calls, and the timeout of each call. Raises ConfigError or TypeError."""

    machine_class: type[M]
    group: AnyGroup
    machine: int | None
    timeout: float
    name: str = ""  # of a counter, a lock or a queue

    def __post_init__(self) -> None:
        if not isinstance(self.group, Group | SyncGroup):
            raise TypeError(f"a recipe takes a node, a client or one of their groups, not {self.group!r:.80}")
        if not (is_number(self.timeout) and self.timeout > 0):
            raise ConfigError(f"timeout={self.timeout!r:.80} must be a number of seconds above 0")
        if not isinstance(self.machine, int | None):
            raise TypeError(f"machine={self.machine!r:.80} must be the id of a state machine, or None")


class Handle[M: Replicated = Any]:
    """Calls a state machine. Its coroutines also work on threads; see :mod:`paxos.recipes.loop_or_thread`."""

    def __init__(self, callee: Callee[M]) -> None:
        self._callee, self._machine_class, self._name = callee, callee.machine_class, callee.name
        self._group, self._machine, self._timeout = callee.group, callee.machine, callee.timeout
        self._runner = runner_for(callee.group)

    async def _execute[R](self, call: Command[R], key: str | bytes | None = None, timeout: float | None = None) -> R:
        timeout = self._timeout if timeout is None else timeout
        called = self._group.execute(call, key=key, timeout=timeout, machine=self._machine)
        return cast("R", await self._runner.result(called))

    async def _insist(self, attempt: Callable[[], Awaitable[object]], seconds: float) -> None:
        """Repeats a clean-up in the background, for the ``seconds`` in which it can still have an effect."""
        give_up = self._runner.now() + seconds
        while self._runner.now() < give_up:
            try:
                await attempt()
                return
            except (PartialOutcome, *TEMPORARY_ERRORS):
                await self._runner.sleep(0.1)
            except (PaxosError, TypeError) as error:  # such as NodeClosed; the lease ends by itself
                return logger.debug("%r has failed: %s", attempt, error)

    async def _read[R](self, call: Query[R]) -> R:
        called = self._group.read(call, timeout=self._timeout, machine=self._machine)
        return cast("R", await self._runner.result(called))

    async def _read_with_cursor[R](self, call: Query[R]) -> tuple[R, str]:
        called: Any = self._group.read(call, timeout=self._timeout, machine=self._machine, with_cursor=True)
        return cast("tuple[R, str]", await self._runner.result(called))

    def _subscribe(self, prefix: str, after: str) -> AnySubscription:
        """Subscribes to the events of the state machine. With threads, this waits for a node."""
        machine = self._machine_class if self._machine is None else self._machine
        return self._group.events(prefix, after=after, timeout=self._timeout, machine=machine)
