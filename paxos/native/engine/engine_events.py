"""The events that the engine reports to Python. ``NodeEngine.drain`` returns them.

A *chunk* holds the values of one call of ``submit``. In a typed group, a *request* carries calls to the leader, which runs them
and proposes their changes as a write set. A *receipt* in the same instance tells the sender that its request was executed. The
*chain checksum* after an instance covers all values up to that instance.
"""

import enum
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

#: One tuple (number, run, start, count) for each chunk that this process has submitted. ``number`` is the result of
#: ``submit``. The values of the chunk are ``runs[run][1][start : start + count]``.
Settled = Sequence[tuple[int, int, int, int]]
NOT_AVAILABLE_CODE, UNKNOWN_CODE = 1, 3  # codes of ChunkFailed


class RequestEnd(Struct, frozen=True):
    """The result of a receipt whose request has several ``results``, or has failed with a ``code`` of ChunkFailed."""

    code: int = 0
    results: Sequence[object] = ()


class EngineEvent(Struct, gc=False):
    """No event is part of a reference cycle. So the garbage collector need not track the many events of a busy node."""


class GroupEvent(EngineEvent):
    """An event of the group with the id ``group``. All other events concern the whole node."""

    group: int


class Chosen(GroupEvent):
    """An instance was chosen."""

    instance: int
    #: The chain checksum after the instance.
    chain: int
    #: One tuple (machine, values) for each series of adjacent chunks of one state machine. The list may be empty.
    runs: list[tuple[int, list[bytes]]]
    settled: Settled


class ChunkFailed(GroupEvent):
    """A chunk that this process has submitted has ended without results."""

    #: The result of ``submit``.
    number: int
    #: 1 (not available), 2 (overloaded) or 4 (disks full): the chunk was not executed. 3: the outcome is unknown.
    code: int


class GivenRequest(GroupEvent):
    """A node has called ``submit_request``, and this node leads. The next LeaderChanged ends the request (rule 87)."""

    into: int
    values: list[bytes]
    #: Give this to ``submit_write_set``, with the record by which the calls take effect.
    receipt: bytes
    #: The instances below this one were chosen when the engine gave out the request.
    after: int
    #: The wall clock of a majority of the voters minus ``engine.now()``, in ns. None before ``set_wall_clock``.
    wall_offset: int | None
    #: After this time of ``engine.now()``, no caller waits for the calls any more.
    deadline: int
    #: The id of the node that has sent the request.
    origin: int = 0
    #: The time of ``engine.now()`` at which Python got the request.
    arrived_at: int = 0


class LeaderBusy(GroupEvent):
    """Requests have waited too long at the leader, which looks for a voter that could run them (rule 78)."""

    leader: int
    #: The time at which the question reached the engine of this node.
    asked_at: int


class LeaderChanged(GroupEvent):
    """The leader or its ballot has changed, or the leader has become established."""

    #: The id of the leader. 0: this node knows no leader.
    leader: int
    #: The round of the leader's ballot.
    round: int
    #: True after the leader has taken over.
    established: bool


class LeadershipChosen(GroupEvent):
    """A leadership record was chosen in the group's log."""

    leader: int
    version: int
    lease_ns: int


class MembershipChanged(GroupEvent):
    """The membership has changed. One change may cause several of these events."""

    version: int


class ChainsDiffer(GroupEvent):
    """The chain checksums of this node and of another node differ at an instance."""

    instance: int
    node: int


class ChainAnswer(GroupEvent):
    """The answer to ``ask_chain``."""

    instance: int
    #: The chain checksum after the instance. 0: this node does not know the checksum.
    chain: int
    #: Like ``chain``, but includes values that this node has only accepted. 0: the log lacks a value.
    logged: int


class ReadAnswer(GroupEvent):
    """The answer to ``ask_read``. The read may be answered after all instances below ``index`` are applied."""

    index: int
    token: int


class AppliedAhead(GroupEvent):
    """The state machine claims that it has applied an instance before this process started.

    The claim is wrong, because the instance contains a chunk that this process has submitted.
    """

    instance: int


class FellBehind(GroupEvent):
    """This node needs instances below ``first_instance``, but ``node`` has deleted them. ``node`` is 0 for this node."""

    first_instance: int
    node: int


class PeerMessage(GroupEvent):
    """The Python side of another node has called ``send``."""

    node: int
    data: bytes


class ClusterBootstrapped(EngineEvent):
    """The cluster was bootstrapped."""


class LogMessage(EngineEvent):
    """A message for the logger, or an alarm."""

    #: A level of the logging module.
    level: int
    text: str
    #: The kind of the alarm to raise, or None.
    alarm: (
        Literal[
            "disk-full", "log-lost", "value-too-large", "old-copy", "newer-members", "clock-wrong", "no-live-member"
        ]
        | None
    )


class Intake(enum.Enum):
    """The state of an applier: how it takes the chosen instances that the engine delivers."""

    #: Compiled code applies them, without any event.
    FAST = enum.auto()
    #: They arrive as events, because other work is due between them.
    GENERAL = enum.auto()
    #: It passes over them, while it restores a state or replays files. REWINDING comes next.
    SUSPENDED = enum.auto()
    #: The engine delivers again from an earlier instance. Later ones may still come first, and are passed over.
    REWINDING = enum.auto()
