"""The base class of the handles that call a recipe's state machine: at a node or at a client, with asyncio or with threads."""

import math
from typing import Annotated, Any, Final, cast

import msgspec

from paxos import (
    Command,
    ConfigError,
    DiskFull,
    Event,
    Group,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    Query,
    Replicated,
    Subscription,
    SyncGroup,
    SyncSubscription,
)
from paxos.recipes.loop_or_thread import runner_for

type AnyGroup = Group | SyncGroup
type AnySubscription = Subscription | SyncSubscription
Seconds = Annotated[float, msgspec.Meta(ge=0.1, le=365 * 86400)]
#: The errors after which a waiting recipe retries.
TEMPORARY_ERRORS: Final = DiskFull, NotAvailable, OutcomeUnknown, Overloaded
OVERLOAD_PAUSE_SECONDS: Final = 0.25
#: A client leaves a hung node after two seconds, or at the timeout of its call. A shorter lease cannot wait for the former.
LONG_LEASE_SECONDS: Final = 5.0


def renewal_timeout(lease: float, certain: float) -> float:
    """Returns the timeout of a renewal, if its lease is ``certain`` for so many more seconds. A retry would wait anew."""
    return certain if lease >= LONG_LEASE_SECONDS else lease / 4


def is_number(value: object) -> bool:
    """Returns whether a value can be a number of seconds."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def check_options(machine: int | None, timeout: float) -> None:
    """Validates the options common to all ``on`` methods now, rather than in a later call. Raises ConfigError or TypeError."""
    if not (is_number(timeout) and timeout > 0):
        raise ConfigError(f"timeout={timeout!r:.80} must be a number of seconds above 0")
    if not isinstance(machine, int | None):
        raise TypeError(f"machine={machine!r:.80} must be the id of a state machine, or None")


def wait_limit(timeout: float | None) -> float:
    """Returns the seconds that a ``get`` may wait. Raises ConfigError."""
    if timeout is not None and not (is_number(timeout) and timeout >= 0):
        raise ConfigError(f"timeout={timeout!r:.80} must be a number of seconds from 0 on, or None")
    return math.inf if timeout is None or timeout >= 1e9 else timeout


class Handle:
    """Calls the state machine ``machine`` in ``group``. Each call times out after ``timeout`` seconds.

    Its coroutines also work on threads; see :mod:`paxos.recipes.loop_or_thread`.
    """

    def __init__(self, group: AnyGroup, machine: int | None, timeout: float) -> None:
        self._runner = runner_for(group)
        check_options(machine, timeout)
        self._group = group
        self._machine = machine
        self._timeout = timeout

    async def _execute[R](self, call: Command[R], key: str | bytes | None = None) -> R:
        called = self._group.execute(call, key=key, timeout=self._timeout, machine=self._machine)
        return cast("R", await self._runner.result(called))

    async def _execute_patiently[R](self, call: Command[R]) -> R:
        """For a caller that has come to wait, such as a worker. Overload ends it only at its timeout, with NotAvailable."""
        left, until = self._timeout, self._runner.now() + self._timeout
        while True:
            try:
                return cast(
                    "R", await self._runner.result(self._group.execute(call, timeout=left, machine=self._machine))
                )
            except Overloaded as error:
                if (left := until - self._runner.now() - OVERLOAD_PAUSE_SECONDS) <= 0:
                    raise NotAvailable(f"the group has had no capacity for {self._timeout:g} s: {error}") from error
            await self._runner.sleep(OVERLOAD_PAUSE_SECONDS)

    async def _read[R](self, call: Query[R]) -> R:
        called = self._group.read(call, timeout=self._timeout, machine=self._machine)
        return cast("R", await self._runner.result(called))

    async def _read_with_cursor[R](self, call: Query[R]) -> tuple[R, str]:
        called: Any = self._group.read(call, timeout=self._timeout, machine=self._machine, with_cursor=True)
        return cast("tuple[R, str]", await self._runner.result(called))

    def _subscribe(self, machine_class: type[Replicated], prefix: str, after: str) -> AnySubscription:
        """Subscribes to the events of the state machine of ``machine_class``. With threads, this waits for a node."""
        machine = machine_class if self._machine is None else self._machine
        return self._group.events(prefix, after=after, timeout=self._timeout, machine=machine)

    async def _next_event(self, events: AnySubscription, seconds: float = math.inf) -> Event | None:
        """Returns the next event. None: the wait timed out, or another task or thread has closed the subscription."""
        return cast("Event | None", await self._runner.result(events.get(seconds)))
