"""The steps of a leader for each write set (rule 86)."""

from collections import deque
from typing import Final

from typing_extensions import disjoint_base

from paxos.group.applying.applier import Applier
from paxos.group.calls._run_queue import QueuedWork, RunQueue
from paxos.group.system.records import Work, WriteSet
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.engine_events import GivenRequest
from paxos.typed.releases.eligibility import Eligibility
from paxos.typed.write_sets._branch import Branch
from paxos.typed.write_sets.write_set_sender import WriteSetSender

__test__: dict[str, str]

WRITE_SET_BYTES: Final[int]
SLICE_NS: Final[int]
MISSED_NS: Final[int]

@disjoint_base
class WriteSetLoop(QueuedWork):
    """The base of ``WriteSetMaker``, which has the methods for rare steps. The ids of the write sets count from ``first_id``."""

    inbox: deque[GivenRequest]
    slice_ns: int
    _branch: Branch | None
    _sender: WriteSetSender
    _since: int
    """When the applied time was known to have passed, in ns."""
    _restores: int
    _timers_until: int
    _runs_leases: bool

    def __init__(
        self, engine: GroupEngine, applier: Applier, sender: WriteSetSender, eligibility: Eligibility,
        run_queue: RunQueue, urgent: tuple[bytes, ...], first_id: int,
    ) -> None: ...  # fmt: skip
    @property
    def _run_queue(self) -> RunQueue: ...
    @property
    def _urgent(self) -> tuple[bytes, ...]: ...
    @property
    def eligibility(self) -> Eligibility: ...
    @property
    def _engine(self) -> GroupEngine: ...
    @property
    def _applier(self) -> Applier: ...
    @property
    def _work(self) -> Work:
        """Of the last write set."""
    def ask_for_turn(self) -> None: ...
    def run(self, until: int) -> bool:
        """Makes write sets for the waiting requests, up to the time ``until`` in ns. Returns whether it could go on."""
    def drop_branch(self) -> None:
        """Forgets the tentative state. Its pending write sets may still turn out valid."""
    def renew_branch(self) -> None:
        """Replaces the tentative state when its write sets are applied. It may keep rows alive that have moved."""
    def _has_state(self) -> bool: ...
    def _note_applied(self, instance: int, write_set: WriteSet, is_valid: bool) -> None: ...
