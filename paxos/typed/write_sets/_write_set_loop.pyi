"""The steps of a leader for each write set (rule 86)."""

from collections import deque
from typing import Final

from typing_extensions import disjoint_base

from paxos.group.applying.applier import Applier
from paxos.group.system.records import Work, WriteSet
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.engine_events import GivenRequest
from paxos.typed.releases.eligibility import Eligibility
from paxos.typed.write_sets._branch import Branch
from paxos.typed.write_sets.write_set_sender import WriteSetSender

__test__: dict[str, str]

WRITE_SET_BYTES: Final[int]
SLICE_NS: Final[int]

@disjoint_base
class WriteSetLoop:
    """The base of ``WriteSetMaker``, which has the methods for rare steps. The ids of the write sets count from ``first_id``."""

    inbox: deque[GivenRequest]
    slice_ns: int
    _branch: Branch | None
    _sender: WriteSetSender
    _since: int
    """When the applied time was known to have passed, in ns."""
    _restores: int

    def __init__(
        self, engine: GroupEngine, applier: Applier, sender: WriteSetSender, eligibility: Eligibility, first_id: int
    ) -> None: ...
    @property
    def eligibility(self) -> Eligibility: ...
    @property
    def _engine(self) -> GroupEngine: ...
    @property
    def _applier(self) -> Applier: ...
    @property
    def _work(self) -> Work:
        """Of the last write set."""
    def run(self, until: int) -> None:
        """Makes write sets for the waiting requests, up to the time ``until`` in ns. Call this after each event of the group."""
    def drop_branch(self) -> None:
        """Forgets the tentative state. Its pending write sets may still turn out valid."""
    def _has_state(self) -> bool: ...
    def _note_applied(self, instance: int, write_set: WriteSet, is_valid: bool) -> None: ...
