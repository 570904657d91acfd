"""The events that the engine reports to Python. ``NodeEngine.drain`` returns them.

``group`` is the id of the group that an event concerns. An event without this field concerns the whole node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, TypeAlias, final

from msgspec import Struct


class _Event(Struct, gc=False):
    """No event is part of a reference cycle. So the garbage collector need not track the many events of a busy node."""


@final
class Chosen(_Event):
    """An instance was chosen."""

    group: int
    instance: int
    #: The chain checksum after the instance.
    chain: int
    #: One tuple (machine, values) for each series of adjacent chunks of one state machine. The list may be empty.
    runs: list[tuple[int, list[bytes]]]
    #: One tuple (number, run, start, count) for each chunk that this process has submitted. ``number`` is the result of
    #: ``submit``. The values of the chunk are ``runs[run][1][start : start + count]``.
    settled: Sequence[tuple[int, int, int, int]]


@final
class ChunkFailed(_Event):
    """A chunk that this process has submitted has ended without results."""

    group: int
    #: The result of ``submit``.
    number: int
    #: 1 (not available), 2 (overloaded) or 4 (disks full): the chunk was not executed. 3: the outcome is unknown.
    code: int


@final
class MasterChanged(_Event):
    """This node follows another master or another ballot, or the master has finished its takeover."""

    group: int
    #: The id of the master. 0: this node knows no master.
    master: int
    #: The round of the master's ballot.
    round: int
    #: True after the master has taken over.
    established: bool


@final
class MastershipChosen(_Event):
    """The group has chosen a mastership."""

    group: int
    master: int
    version: int
    lease_ns: int


@final
class MembershipChanged(_Event):
    """The membership has changed. One change may cause several of these events."""

    group: int
    version: int


@final
class ChainsDiffer(_Event):
    """The chain checksums of this node and of another node differ at an instance."""

    group: int
    instance: int
    node: int


@final
class ChainAnswer(_Event):
    """The answer to ``ask_chain``."""

    group: int
    instance: int
    #: The chain checksum after the instance. 0: this node does not know the checksum.
    chain: int


@final
class ReadAnswer(_Event):
    """The answer to ``ask_read``. The read may be answered after all instances below ``index`` are applied."""

    group: int
    index: int
    token: int


@final
class AppliedAhead(_Event):
    """The state machine claims that it has applied an instance before this process started.

    The claim is wrong, because the instance contains a chunk that this process has submitted.
    """

    group: int
    instance: int


@final
class FellBehind(_Event):
    """This node needs instances below ``first_kept``, but ``node`` has deleted them. 0 stands for this node."""

    group: int
    first_kept: int
    node: int


@final
class PeerMessage(_Event):
    """The Python side of another node has called ``send``."""

    group: int
    node: int
    data: bytes


@final
class ClusterFormed(_Event):
    """The cluster was formed."""


@final
class LogLine(_Event):
    """A line for the logger, or an alarm."""

    #: A level of the logging module.
    level: int
    text: str
    #: The kind of the alarm to raise, or None.
    alarm: Literal["disk-full", "log-lost", "value-too-large", "old-copy", "newer-members"] | None


Event: TypeAlias = (
    Chosen
    | ChunkFailed
    | MasterChanged
    | MastershipChosen
    | MembershipChanged
    | ChainsDiffer
    | ChainAnswer
    | ReadAnswer
    | AppliedAhead
    | FellBehind
    | PeerMessage
    | ClusterFormed
    | LogLine
)
