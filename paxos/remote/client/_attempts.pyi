"""The steps of each attempt of a write at a client. :mod:`paxos.remote.client.write_attempts` has the retries."""

from collections.abc import Collection
from typing import Any, Final

from typing_extensions import disjoint_base

from paxos.group.tasks.completion import Completion
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future
from paxos.remote.client.link import Arg, Call, ClientLink, ReportedLimits, TargetGroup
from paxos.remote.rpc.replies import Limits

__test__: dict[str, str]

FIRST_ATTEMPT_SECONDS: Final[float]
BAD_REPLY: Final[str]

@disjoint_base
class AttemptState:
    """The shared state of a write's attempts. ``until`` and each ``now`` are times of the link's loop.

    A ``keyed`` write must expire within the lifetime of keys. With ``moves``, the write goes only to the cluster that the
    client used after that many cluster moves. ``is_rest``: the write continues a batch that was split.
    """

    link: Final[ClientLink]
    group: Final[TargetGroup]
    retry: Final[Retry]
    moves: int | None
    expiry: int | None
    """None: no attempt can have an effect, and the next one needs an expiry."""
    mixed: bool
    """Whether the calls have different deadlines, and no attempt is in doubt. Each refusal is then raised at once."""
    _keyed: Final[bool]
    _is_rest: Final[bool]
    _cut_short: Final[bool]
    _begun: Final[float]
    _renewed: bool
    _length: float
    _made: Future[list[Any]] | None

    def __init__(
        self,
        link: ClientLink,
        group: TargetGroup,
        until: float,
        keyed: bool,
        moves: int | None = None,
        is_rest: bool = False,
    ) -> None: ...
    def span(self, deadlines: Collection[float]) -> None:
        """Sets the deadlines of the calls that share this write. Call this before the first attempt."""

    def _is_current(self, reported: ReportedLimits, now: float) -> bool: ...
    def _set_expiry(self, reported: ReportedLimits, now: float) -> Limits: ...
    def call(self, reply: Completion, name: str, args: tuple[Arg, ...], changes: bool, now: float) -> Call:
        """Returns the call of an attempt that begins now."""

    def _note_limits(self, reply: list[Any]) -> ReportedLimits: ...
    def name(self) -> bytes:
        """Returns the name of a batch without keys, with the present watermark. The batch then needs ``close``."""

    def close(self) -> None:
        """Call this when no more attempts follow. The group may then drop the results."""
