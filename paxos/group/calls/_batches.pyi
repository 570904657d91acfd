"""The usual path of a call of ``execute``: its batch is applied at the first attempt.

:mod:`paxos.node.calls.execute` has the rest.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.group.tasks.completion import Completion
from paxos.machine.calls import Request

__test__: dict[str, str]

#: Makes the result of a command from its bytes, or raises its exception. None: the result stays as it is.
type _Form = Callable[[Any], object] | None

@disjoint_base
class FastSender:
    """Makes the first attempts of the batches of one group. A subclass does all other work, in these methods:

    - ``send(batch)`` makes all attempts of a batch whose first attempt needs more than the usual work.
    - ``keyed_chunk(machine, lifetime_start, expiry, user, requests, values)`` returns what to propose for a batch with keys.
    - ``resume(batch, ticket, lifetime_start, expiry, proposed_at)`` returns the completion for a first attempt that did not
      return all results.

    It also has a ``watcher``, a :class:`paxos.group.calls.deadlines.Deadlines`.
    """

    def __init__(
        self,
        group: Any,
        bounds: dict[int, int],
        owners: dict[int, type | None],
        sizes: tuple[int, int, int, int],
        margin: int,
        longest: int,
    ) -> None:
        """``bounds`` are those of ``Timestamps``. ``owners`` has ``commands_of`` of each state machine without ``validate``.

        ``sizes`` are the most bytes and values of a batch, the most bytes of a value, and the bytes that each call adds to the
        record. A batch expires ``margin`` ns after its time limit, but after ``longest`` ns at most.
        """
    def attempt_list(self, completion: Completion, values: list[bytes], timeout: float, machine: int) -> bool:
        """Submits the checked values of ``execute_many`` as one batch. Returns False, and does nothing, if they need more."""

@disjoint_base
class ClientBatch:
    """A batch that a client has collected and named, and the completion of its first attempt. A subclass has these methods:

    - ``finish(results)`` answers the client, if the first attempt has returned all results.
    - ``resume()`` returns the completion for each other outcome of that attempt.

    ``name`` is the id of the caller, the number and the watermark. A batch with ``keys`` has none, and counts against the quota
    of ``user``. The attempt may exceed its timeout by ``more`` seconds. ``has_begun``: load must not refuse it.
    """

    sender: Final[Any]
    reply: Final[Completion]
    values: Final[list[bytes]]
    machine: Final[int]
    keys: Final[list[Request] | None]
    name: Final[tuple[bytes, int, int] | None]
    user: Final[int]
    expiry: Final[int]
    timeout: Final[float]
    more: Final[float]
    has_begun: Final[bool]
    arrived_at: Final[int]
    """On the engine's clock, in ns."""
    lifetime_start: Final[int]
    key_expiry: Final[int]
    """After the first attempt has begun, these two are the ``CallExpiry`` of a call without a time limit."""

    def __init__(
        self,
        sender: FastSender,
        reply: Completion,
        values: list[bytes],
        keys: list[Request] | None,
        machine: int,
        name: tuple[bytes, int, int] | None,
        user: int,
        expiry: int,
        timeout: float,
        more: float,
        has_begun: bool,
    ) -> None: ...
    def attempt(self, furthest_ns: int) -> bool:
        """Submits the first attempt. Returns False, and does nothing, if the batch needs the
        general path. So does a batch that expires in more than ``furthest_ns``."""
    def done(self) -> bool: ...
    def set_result(self, answer: object, /) -> None: ...
    def set_results(self, results: list[object], /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...

@final
class Together:
    """The calls of ``execute`` that share a batch."""

    is_list: Final[bool]
    """Whether the values are those of one call of ``execute_many``. Its completion gets all their results."""

    @property
    def values(self) -> list[bytes]: ...
    @property
    def completions(self) -> list[Completion]: ...
    @property
    def keys(self) -> list[Request] | None:
        """The key and the original value of each call."""
    @property
    def deadlines(self) -> list[float]: ...
    @property
    def machine(self) -> int: ...
    def done(self) -> bool:
        """Whether no caller waits for the first attempt."""
    def set_result(self, results: list[object]) -> None: ...
    def set_results_at(self, indexes: Sequence[int], results: list[object], /) -> None: ...

@final
class CallCollector:
    """Collects the calls of a group into batches. Calls with keys need a collector of their own.

    Calls whose completions have ``get_loop``, as asyncio futures do, share a batch if they begin in the same iteration of that
    loop. Other calls may begin on any thread. If many threads have got results, the next caller pauses, so that
    their next calls can join its batch.
    """

    sender: FastSender | None
    """None before the first call, and after ``close``."""
    alone: bool
    """Whether the next call is likely to be the only one, so that it must not wait for others."""

    def __init__(self, shared: bool) -> None:
        """``shared``: threads may share a batch. This needs a Python that keeps the GIL while it changes a list."""
    def add(self, completion: Completion, value: object, timeout: float, machine: int) -> bool:
        """Begins a call, if it needs no checks in Python. Returns whether it has begun."""
    def add_keyed(self, completion: Completion, value: object, key: object, timeout: float, machine: int) -> bool:
        """Like :meth:`add` for a call with a key."""
    def add_checked(
        self,
        sender: FastSender,
        completion: Completion,
        value: bytes,
        form: _Form,
        request: Request | None,
        timeout: float,
        machine: int,
    ) -> None:
        """Begins a call whose value was checked."""
    def send(self) -> None:
        """Sends the open batch, if there is one."""
    def close(self) -> None:
        """Call this after the group was closed. The group then refuses the open batch."""
