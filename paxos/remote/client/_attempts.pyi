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

@disjoint_base
class AttemptState:
    """The shared state of a write's attempts. ``until`` and each ``now`` are seconds on the clock of the link's loop.

    ``until`` is the deadline of the write. The other arguments set the fields with the same names.
    """

    link: Final[ClientLink]
    group: Final[TargetGroup]
    retry: Final[Retry]
    moves: int | None
    """The cluster of the write, as the client's count of moves to restored clusters. None: the first expiry will set it."""
    expiry: int | None
    """None: no attempt can have an effect, and the next one needs an expiry."""
    mixed: bool
    """Whether the calls have different deadlines, and no attempt is in doubt. Each refusal is then raised at once."""
    _keyed: Final[bool]
    """Whether the calls have idempotency keys. The write must then expire within the time for which the group keeps a key."""
    _is_rest: Final[bool]
    """Whether the write continues a batch that was split, and whose first part was executed."""
    _cut_short: Final[bool]
    """Whether the last attempt had to end by the deadline of one of its calls, before the deadline of the whole write."""
    _begun: Final[float]
    """The time at which the last attempt began."""
    _renewed: bool
    """Whether the write may no longer exchange its expiry for a new one. ``choose_expiry`` then ignores cached limits."""
    _length: float
    """The timeout of an attempt in seconds, unless the deadline comes first. Progress at the node extends it."""
    _made: Future[list[Any]] | None
    """The outcome of an adopted attempt, until ``send`` handles it."""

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

    def _is_current(self, reported: ReportedLimits, now: float) -> bool:
        """Returns whether cached limits are usable.

        The client must be connected, and still in their cluster. With keys, they must be younger than half a key's lifetime.
        """

    def _set_expiry(self, reported: ReportedLimits, now: float) -> Limits:
        """Sets ``expiry`` to a little after the deadline, on the group's clock. Ties the write to the cluster of the limits."""

    def call(self, reply: Completion, name: str, args: tuple[Arg, ...], changes: bool, now: float) -> Call:
        """Returns the call of an attempt that begins now."""

    def _note_limits(self, reply: list[Any]) -> ReportedLimits:
        """Caches the limits at the head of a reply in ``group``, and returns them. Raises OutcomeUnknown at bad bytes."""

    def name(self) -> bytes:
        """Returns the name of a batch without keys: the client's id and a number. The batch then needs ``close``.

        The name also has the present watermark, which is the lowest number that the client may still retry.
        """

    def close(self) -> None:
        """Call this when no more attempts follow. The group may then drop the results."""
