"""Hands the write sets of a leader to the engine: a small one at once, and a large one in parts (rule 36).

Each request in a write set has a *receipt*, by which the node that sent it finds the caller. The receipts go into the log with
the write set, or with its last part.
"""

from collections.abc import Callable, Sequence

from paxos.errors import PaxosError
from paxos.group.calls.large_values import LargeValues
from paxos.group.calls.proposals import WRITE_SET_DEADLINE_NS, Proposals, give_back
from paxos.group.system.records import WRITE_SETS_ID, JoinParts
from paxos.group.tasks.completion import NOBODY, ChunkCompletion, Completion
from paxos.group.tasks.runner import Future, run_call
from paxos.native.engine._node_engine import GroupEngine


class WriteSetSender:
    """The write sets of one group on their way into the log. Use it on the applying thread only."""

    def __init__(self, engine: GroupEngine, proposals: Proposals, node_id: int) -> None:
        self._engine, self.proposals, self.node_id = engine, proposals, node_id
        self._receipts: list[bytes] = []  # of the large write set, until its last part takes them along
        #: Whether a write set travels in parts. The next one must wait, or it would overtake its base.
        self.is_busy = False
        self.now = engine.now
        budget = proposals.large.budget.for_write_sets()
        self.large = LargeValues(self, self, node_id, proposals.unique(), budget, proposals.background)

    def send(self, write_set: bytes, receipts: list[bytes], lost: Callable[[], object]) -> None:
        """Proposes a write set. Calls ``lost`` if its parts did not reach the log."""
        if len(write_set) <= self.large.above:
            self._engine.submit_write_set(write_set, receipts, WRITE_SET_DEADLINE_NS)
        else:
            self.is_busy, self._receipts = True, receipts
            run_call(self._send_parts(write_set, lost), NOBODY)

    async def _send_parts(self, write_set: bytes, lost: Callable[[], object]) -> None:
        joined: Future[object] = Future()
        try:
            self.large.add(joined, write_set, WRITE_SET_DEADLINE_NS, WRITE_SETS_ID)
            await joined
        except PaxosError:
            lost()
            give_back(self._engine, self._receipts, has_run=True)
        finally:
            self.is_busy, self._receipts = False, []
            self._engine.poke()

    # -- for LargeValues

    def admit(self) -> None:
        """Limits refuse calls, and never write sets."""

    def counted(self, error: PaxosError) -> PaxosError:
        return error

    def hand_over(self, entry: Completion | ChunkCompletion, values: Sequence[bytes], deadline: int, into: int) -> None:
        (record,) = values
        is_last = record.startswith(JoinParts.PREFIX)
        self.proposals.add_waiting(
            self._engine.submit_write_set(record, self._receipts if is_last else [], deadline), entry, deadline
        )
        if is_last:
            self._receipts = []
