"""The steps of each attempt of a write at a client. :mod:`paxos.remote.client.writes` explains them.

Times are seconds on the clock of the link's loop. ``moves`` is the cluster of a write, as the client's count of moves to restored
clusters. It is None until the write has its first expiry.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from typing_extensions import disjoint_base

from paxos.errors import OutcomeUnknown
from paxos.group.calls._caller import Numbers, Ticket
from paxos.group.tasks.completion import Completion
from paxos.remote.client._collector import CallList
from paxos.remote.client._session import Call
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc._packing import Limits

__test__: dict[str, str]

#: The first attempt times out after this many seconds without progress, so a hung node leaves time to try the others.
FIRST_ATTEMPT_SECONDS: Final[float]

def bad_reply(why: str) -> OutcomeUnknown: ...
def usable_limits(link: ClientLink, group: TargetGroup, has_keys: bool, moves: int | None, now: float) -> Limits | None:
    """Returns the cached limits if the client is still in their cluster. Keys need them younger than half a lifetime."""

def note_limits(link: ClientLink, group: TargetGroup, reply: object, begun: float, moves: int | None) -> Limits:
    """Caches the limits at the head of a reply in ``group``, and returns them. Raises OutcomeUnknown at bad bytes."""

def expiry_for(limits: Limits, has_keys: bool, until: float, now: float) -> int:
    """Returns a time a little after the deadline ``until``, on the group's clock."""

def batch_limits(limits: Limits, has_keys: bool, waiting: int) -> tuple[int, int]:
    """Returns the most bytes and values of one batch, if so many calls are ``waiting``."""

def open_ticket(numbers: Numbers, loop: asyncio.AbstractEventLoop, has_keys: bool, now: float) -> Ticket: ...
def batch_call(
    completion: Completion, group: TargetGroup, args: tuple[Arg, ...], ticket: Ticket | None, keys: list[bytes] | None,
    values: list[bytes], expiry: int, moves: int | None, timeout: float, left: float, least: float, is_mixed: bool,
    has_begun: bool,
) -> Call:  # fmt: skip
    """Returns the call of an attempt. ``args`` name the state machine and the classes.

    Progress extends the ``timeout``, up to the seconds that are ``left``. The first call is due in ``least`` seconds.
    """

@disjoint_base
class FirstWrite:
    """The first attempt of a batch of ``execute``, and its completion. More calls may join ``calls`` before it is sent.

    It handles only success. A subclass has ``start()``, which makes all attempts of a batch that needs more than the usual
    work, and ``resume()``, which returns the completion for any other outcome. Both run in the loop of the link.
    """

    link: Final[ClientLink]
    calls: Final[CallList]
    owner: Final[type | None]
    args: Final[tuple[Arg, ...]]
    moves: Final[int | None]
    expiry: Final[int | None]
    ticket: Final[Ticket | None]
    begun: Final[float]

    def __init__(
        self, link: ClientLink, completion: Completion, group: TargetGroup, value: bytes, key: bytes | None,
        form: Callable[[Any], object] | None, owner: type | None, timeout: float, machine: Arg,
    ) -> None: ...  # fmt: skip
    def call(self) -> Call | None:
        """Returns the call of the attempt, on any thread. None: the batch needs more than the usual work."""

    def send(self) -> None:
        """Sends the batch, at once after its first call has begun. Without a connection, ``start`` takes over."""

    def send_collected(self) -> None:
        """Like ``send``, at a later time."""

    def close(self) -> None:
        """Call this if the call of the attempt is not sent."""

    def ends_with(self, reply: object) -> bool:
        """If the reply has all results, gives them to the callers and returns True."""

    def done(self) -> bool: ...
    def is_cancelled(self) -> bool: ...
    def set_result(self, reply: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
