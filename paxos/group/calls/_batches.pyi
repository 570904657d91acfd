"""The usual path of a call of ``execute``: its batch is applied at the first attempt.

:mod:`paxos.node.calls.execute` has the rest.
"""

from collections.abc import Callable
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
    - ``keyed_chunk(batch, lifetime_start, expiry)`` returns the values to propose for a batch with keys.
      The first one is the record.
    - ``resume(batch, ticket, lifetime_start, expiry, proposed_at)`` returns the completion for a first attempt that did not
      return all results. A batch with keys has no ticket.
    - ``fail(batch, error)`` ends the calls of a batch.
    - ``watch(batch, first, last)`` is that of :class:`paxos.group.calls.deadlines.Deadlines`.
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

@disjoint_base
class ClientBatch:
    """A batch that a client has collected and named, and the completion of its first attempt. A subclass has these methods:

    - ``finish(results)`` answers the client, if the first attempt has returned all results.
    - ``resume()`` returns the completion for each other outcome of that attempt.

    ``name`` is the id of the caller, the number and the watermark. For ``more`` and ``has_begun``, see ``Proposing``.
    """

    sender: Final[Any]
    reply: Final[Completion]
    values: Final[list[bytes]]
    machine: Final[int]
    name: Final[tuple[bytes, int, int]]
    expiry: Final[int]
    timeout: Final[float]
    more: Final[float]
    has_begun: Final[bool]
    arrived_at: Final[int]
    """On the engine's clock, in ns."""
    lifetime_start: Final[int]
    key_expiry: Final[int]
    """After the first attempt has begun, these two are the ``Expiry`` of a call without a time limit."""

    def __init__(
        self,
        sender: FastSender,
        reply: Completion,
        values: list[bytes],
        machine: int,
        name: tuple[bytes, int, int],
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
    """The calls of ``execute`` that share a batch, and the completion of this batch."""

    is_sent: bool
    """Whether an attempt is in flight. Even cancelled calls need its answer, because the leader may not have run them."""

    @property
    def values(self) -> list[bytes]: ...
    @property
    def completions(self) -> list[Completion]: ...
    @property
    def forms(self) -> list[_Form]: ...
    @property
    def requests(self) -> list[Request]:
        """The key and the value of each call. Only a batch with keys has requests."""
    @property
    def timeout(self) -> float: ...
    @property
    def deadlines(self) -> list[float]: ...
    @property
    def machine(self) -> int: ...
    def move_out(self, indexes: list[int]) -> Together:
        """Moves calls to a new batch. They keep their deadlines."""
    def done(self) -> bool: ...
    def set_result(self, results: list[object]) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...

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
