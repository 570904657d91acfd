"""The leader decides which calls run (rule 88)."""

from typing import Final, final

from paxos.group.system.answers import AnswerCode
from paxos.group.system.records import AbandonKey, KeyedCalls, Refusal
from paxos.group.system.system_machine import SystemMachine

__test__: dict[str, str]

KEY_BYTES: Final[int]

@final
class Claims:
    """The entries that write sets add to the tables of callers and keys."""

    def __bool__(self) -> bool: ...

@final
class Admission:
    """The callers and keys of one tentative state. Times are steady times in ns."""

    def __init__(self, system: SystemMachine) -> None: ...
    @property
    def _all(self) -> Claims: ...
    def end_write_set(self) -> Claims:
        """Returns the claims since the last call, for :meth:`release`."""

    def release(self, claims: Claims) -> None:
        """Forgets the claims of an applied write set, unless a later write set has renewed them."""

    def batch(self, data: bytes, time: int) -> AnswerCode | None:
        """Returns why the batch whose record begins ``data`` must not run. After None, the caller must run it."""

    def keyed(self, record: KeyedCalls, time: int, count: int) -> dict[int, AnswerCode]:
        """Returns why calls must not run, by their rising indexes. The caller must run or free all others."""

    def free_unused(self, record: KeyedCalls, outcomes: list[bytes | int | Refusal]) -> None:
        """Frees the keys of the calls that were refused or not run. A repetition within the batch gets the same outcome."""

    def abandon(self, record: AbandonKey, time: int) -> AnswerCode:
        """Returns ABANDONED if the key has had no outcome, and no call with it may run from now on."""
