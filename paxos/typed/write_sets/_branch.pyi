"""The tentative state of a leader, and the write sets that lead to it from the applied state (rules 86 and 88)."""

from collections.abc import Callable, Mapping
from typing import Final, final

from typing_extensions import disjoint_base

from paxos.group.system.machines import Machines
from paxos.group.system.records import SchemasSeen
from paxos.typed.tentative import Tentative

__test__: dict[str, str]

DIVERGED_BYTES: Final[int]
FULL_BYTES: Final[int]
FULL_OF_TIMERS_BYTES: Final[int]

@final
class PendingWriteSet:
    """The leader keeps these facts about a write set until it is applied."""

    @property
    def id(self) -> bytes: ...
    @property
    def made_at(self) -> int:
        """The reading of the leader's clock from which the times of the write set come, in ns."""
    @property
    def ended_at(self) -> int: ...
    @property
    def failures(self) -> dict[str, BaseException]:
        """The first undeclared exception for each text such as "Bank.pay has raised KeyError"."""

@disjoint_base
class Branch:
    """Runs the class of this node on a copy of the applied state. Raises TypeError if its first state is too large.

    ``since`` is a reading of this node's clock in ns, from when it made or applied the last write set. Without ``runs_calls``,
    the branch takes only schema steps. A write set needs one call of ``begin``, any number of ``run``, and one of ``end``.
    """

    def __init__(self, machines: Machines, since: int, now: Callable[[], int], *, runs_calls: bool) -> None: ...
    @property
    def states(self) -> dict[int, Tentative]: ...
    @property
    def pending(self) -> list[PendingWriteSet]:
        """The write sets that are made, but not applied yet."""
    @property
    def pending_bytes(self) -> int: ...
    @property
    def calls_run(self) -> int:
        """The number of calls that this branch has run."""
    @property
    def timers_bytes(self) -> int:
        """The bytes that the open write set had before its first call."""
    @property
    def has_backlog(self) -> bool: ...
    @property
    def is_over(self) -> bool:
        """Whether the open write set is the last one. It then takes no further request."""
    @property
    def runs_calls(self) -> bool: ...
    def end_with(self, seen: SchemasSeen, layouts: Mapping[int, bytes]) -> None:
        """Puts these into the open write set. The classes must then be loaded anew, so it is the last one."""
    def retry_timers(self) -> None: ...
    def run(self, into: int, values: list[bytes], until: int | None) -> None:
        """Runs a prefix of a request, as far as its callers and keys allow. Raises ValueError if it is not valid.

        Only its first call may begin after the time ``until`` in ns. None: its deadline has passed, so no call runs.
        """
