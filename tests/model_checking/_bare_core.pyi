"""A replica and a bootstrap for tests, without a running node. Python calls each step."""

from collections.abc import Buffer, Iterable, Sequence
from typing import Any, Self, final

type _Effect = tuple[Any, ...]

def highest_common_version(one: tuple[int, int], other: tuple[int, int]) -> int:
    """Returns the highest version that two nodes both speak, or 0 if there is none. Each argument is
    ``(oldest, newest)``."""

def check_frame(data: Buffer, max_frame: int = 0xFFFFFFFF, version: int = 1) -> tuple[int, int]:
    """Checks the frame at the start of ``data`` and returns ``(code, need)``.

    Code 0: the first ``need`` bytes are a complete and valid frame. Code 1: the frame needs more bytes, at least
    ``need`` in total. Any other code: the frame is invalid.
    """

@final
class Core:
    """The replica of one group.

    ``members`` has a row (node, incarnation high, low[, role]) for each member, or is an encoded membership.
    Pass ``incarnation`` (high, low) only if this node has another incarnation than the one in ``members``. Every step
    returns its effects as tuples, in order. All times are in ns. Not thread-safe.
    """

    def __new__(
        cls,
        node: int,
        members: Iterable[tuple[int, int, int]] | Iterable[tuple[int, int, int, int]] | bytes,
        *,
        group: int = 0,
        cluster_token: int = 1,
        restart_count: int = 1,
        seed: int = 1,
        window: int = 8,
        batch_bytes: int = ...,
        batch_values: int = 4096,
        heartbeat: int = 50_000_000,
        election_min: int = 300_000_000,
        election_max: int = 600_000_000,
        resend: int = 100_000_000,
        queue_bytes: int = ...,
        priority: int = 1,
        incarnation: tuple[int, int] | None = None,
        follow: Sequence[int] = (),
        seq: int = 1,
        notice_wait: int = 0,
    ) -> Self: ...
    def restore(self, type: int, instance: int, body: bytes) -> bool: ...
    def restore_base(self, first: int, body: bytes) -> bool: ...
    def start(self, now: int) -> list[_Effect]: ...
    def receive(self, now: int, frame: bytes) -> list[_Effect]: ...
    def link(self, index: int, **fields: int | Sequence[int]) -> None: ...
    def submit(self, now: int, seq: int, values: Sequence[bytes], deadline: int, machine: int = 0) -> list[_Effect]: ...
    def pump(self, now: int) -> list[_Effect]: ...
    def read(self, now: int, token: int) -> list[_Effect]:
        """Asks the leader for the read index of a read. ``token`` is the number of the read, and must not be 0.

        The next call of pump() sends the request.
        """
    def durable(self, now: int, logged: int) -> list[_Effect]: ...
    def tick(self, now: int) -> list[_Effect]: ...
    def deadline(self) -> int: ...
    def peer(self, now: int, index: int, up: bool) -> list[_Effect]: ...
    def transfer(self, now: int, node: int = 0) -> tuple[bool, list[_Effect]]:
        """Hands the leadership over to ``node``, or to the most suitable node if ``node`` is 0.

        Returns (whether the handover has begun, effects).
        """
    def lease(self, now: int, lease: int) -> tuple[bool, list[_Effect]]:
        """Proposes ``lease`` ns as the length of leases. Returns (whether this node can propose it, effects)."""
    def resign(self, now: int, may_lead: bool) -> list[_Effect]: ...
    def change(
        self, now: int, table: Sequence[tuple[Any, ...]], version: int | None = None
    ) -> tuple[bool, list[_Effect]]:
        """Proposes a new table of members. Returns (whether this node can propose it, effects).

        Each row of the table is (node, incarnation high, incarnation low, role[, instead[, address]]). Node 0 marks a
        free place.
        """
    def replace(self, now: int, node: int, incarnation: tuple[int, int]) -> list[_Effect]: ...
    def told(self, now: int, membership: bytes) -> list[tuple[object, ...]]:
        """Handles a newer membership that another node has sent."""
    def base(self, now: int, first: int, chain: int) -> list[_Effect]: ...
    def install(
        self,
        now: int,
        instance: int,
        chain: int,
        members: Iterable[tuple[int, int, int, int]] | None = None,
        version: int = 0,
        leadership: tuple[int, int, int, int] | None = None,
        as_of: int = 0,
    ) -> list[_Effect]: ...
    def seal(self) -> list[_Effect]: ...
    def state(self) -> dict[str, Any]: ...
    def membership(self) -> bytes: ...

@final
class BootstrapCore:
    """Runs the bootstrap of one node, one step with each call. Times are in ns. Not thread-safe."""

    def __new__(
        cls,
        node: int,
        nodes: Iterable[int],
        incarnation: tuple[int, int],
        fresh: tuple[int, int],
        *,
        restart_count: int = 1,
        lost: bool = False,
    ) -> Self: ...
    def restore(self, type: int, body: bytes) -> bool: ...
    def start(self, now: int) -> list[_Effect]: ...
    def hello(self, index: int) -> bytes: ...
    def receive(self, now: int, frame: bytes, *, answers: bool = True) -> tuple[int, list[_Effect]]: ...
    def admits(self, frame: bytes) -> bool: ...
    def durable(self, now: int, logged: int) -> list[_Effect]: ...
    def tick(self, now: int) -> list[_Effect]: ...
    def state(self) -> tuple[int, tuple[int, int], tuple[tuple[int, tuple[int, int]], ...], int]: ...

@final
class KnownStarts:
    """What a node knows about the starts of node 2. A start is (restart count, number, began, position)."""

    def learn(self, restart_count: int, number: int, began: int, position: int) -> None:
        """Takes what another node has told about a start."""
    def heard(self, position: int) -> None:
        """Takes the log position in the header of a frame from the newest known start."""
    def known(self) -> tuple[int, int, int, int]: ...
