"""Decides whether a batch is applied, and keeps its results (rule 39). See :mod:`paxos.group.system.caller_table`."""

from collections.abc import Sequence
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.group.system.answers import Answer, AnswerCode

__test__: dict[str, str]

#: The number of a batch is less than this far above the watermark.
WINDOW_BATCHES: Final[int]
#: The names of the nodes begin with these bytes. In the name of a client, as many bytes stand for its user. The id follows.
NODES: Final[bytes]

def client_name(user: bytes, operator: bool, secret: bytes) -> bytes:
    """Returns the name of a client in records. Its id is a hash of what the client sends, so no client can choose an id."""

@final
class CallerBatch:
    """A batch that was applied, or is applied in the present instance."""

    #: The answer to a second copy until the batch has its results, or None.
    given: Any
    #: If the leader has split the batch: the lengths of its prefix and of its rest. Else 0. They are never evicted.
    ran: int
    not_run: int
    @property
    def stored(self) -> list[Any] | None:
        """For each result: itself if it is bytes or None, else a list with its MessagePack, or an answer code as an int."""

@final
class Caller:
    @property
    def name(self) -> bytes:
        """The name in its first batch. The caller counts for that user."""
    @property
    def until(self) -> int:
        """The latest expiry of its batches."""
    @property
    def due(self) -> int:
        """After this time, the table looks at ``until`` again."""
    @property
    def watermark(self) -> int: ...
    @property
    def batches(self) -> dict[int, CallerBatch]: ...

@disjoint_base
class CallerStore:
    """The native part of ``CallerTable``. Its method ``repeat(batch, count)`` returns the answer to a late copy of a batch."""

    batches: Final[int]
    most_callers: Final[int]
    most_batches: Final[int]
    def __init__(self, budget: int, most_callers: int, most_batches: int) -> None: ...
    @property
    def callers(self) -> dict[bytes, Caller]: ...
    @property
    def size(self) -> int:
        """The bytes of all kept results."""
    def admit(self, name: bytes, number: int, watermark: int, expiry: int, count: int, time: int) -> Any:
        """Takes a record. Returns a :class:`CallerBatch` if its values must be applied. Then set ``given`` and call :meth:`keep`.

        Otherwise returns the answer, or ``given`` of the first copy.
        """
    def refusal(self, data: bytes, time: int, pending: int) -> AnswerCode | None:
        """Tells the leader of a typed group why it must not run a batch. Changes nothing.

        ``data`` begins with the record of the batch. ``pending`` batches count against the limit, too.
        """
    def take_outcomes(self, data: bytes, time: int, outcomes: Sequence[object]) -> Answer:
        """Keeps the outcomes of a batch in a write set, and returns the answer."""
    def keep(self, batch: CallerBatch, results: list[object]) -> None:
        """Keeps copies of the results of a batch."""
    def add_caller(self, name: bytes, until: int, due: int, watermark: int) -> Caller: ...
    def add_batch(self, caller: Caller, number: int) -> CallerBatch: ...
    def store(self, batch: CallerBatch, stored: list[Any]) -> None:
        """Like :meth:`keep` for results that have the form of ``CallerBatch.stored``."""
    def drop_all_results(self) -> None:
        """Drops the results of all batches. A repeated batch is still not applied again."""
    def enter(self, record: bytes, start: int, time: int) -> bool:
        """Takes a record on the fast path. Returns whether its values must be applied, from the index ``start`` on."""
    def leave(self, results: list[object]) -> list[Answer]:
        """Takes the results of an instance on the fast path. Returns an answer for each call of :meth:`enter`."""
