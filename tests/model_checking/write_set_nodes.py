"""The class and the nodes for ``explore_write_sets``.

A node has the real code of write sets, between a fake engine and a fake log.
"""

import io
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace
from typing import Any

import paxos
from paxos.group.calls._run_queue import RunQueue
from paxos.group.calls.large_values import LargeValueBudget
from paxos.group.system.caller_table import RESULT_BUDGET_BYTES
from paxos.group.system.group_table import GroupTable
from paxos.group.system.machines import Machines
from paxos.group.system.recorded_schemas import RecordedSchema, RecordedSchemas
from paxos.group.system.records import ValuePart, WriteSet
from paxos.group.system.skip_list import SkipList
from paxos.group.tasks.completion import fail
from paxos.native.engine.engine_events import GivenRequest
from paxos.node.cluster.extension import schema_of
from paxos.typed.write_sets.write_set_maker import WriteSetMaker
from paxos.typed.write_sets.write_set_sender import WriteSetSender

SECOND = 10**9
#: The length of a lease, and the delay of a timer.
LEASE_SECONDS = 10
#: A larger write set travels in parts. A call may change twice as much.
PART_BYTES = 3000
#: These replace the limits in ``paxos.typed.write_sets._branch``.
FULL_BYTES = 1000
FULL_OF_TIMERS_BYTES = 2000
#: The size of the row that a verb writes. "bulky" fills a write set, and "huge" exceeds the limit of a call.
ROW_BYTES = {"bulky": FULL_BYTES, "large": PART_BYTES, "huge": 2 * PART_BYTES}
#: The size of the result of "loud". It is just within the limit of a call, and too large for a key.
LOUD_BYTES = 5600
#: These verbs give the timer an endless backlog with pages of this size, or end it. "flood" leaves no room for "loud".
PAGE_BYTES = {"trickle": 1500, "flood": 4000, "drain": 0}
#: A page takes this long. No other code takes time.
PAGE_NS = SECOND // 10
#: The ns that pages have taken since the last reading of the clock.
time_taken: list[int] = []


class Overdrawn(Exception):
    pass


@dataclass(frozen=True)
class Row:
    at: datetime
    text: str
    mark: int = 0


def act(state: Any, verb: str, draw: int) -> str:
    """Runs a call on a ``Desk``, or on the plain objects of the checker. The result shows all that the call has seen."""
    facts = state.paxos
    seen = f"{state.last} {state.money} {sorted(state.rows)} {facts.epoch} {facts.quota} {facts.paused} {facts.steady}"
    state.last = draw
    text = str(draw).ljust(ROW_BYTES.get(verb, 0))
    state.rows[draw % 4] = Row(datetime.fromtimestamp(draw % 1000, UTC), text)
    state.emit("draws", draw)
    if verb == "add":
        state.money += 1
    elif verb == "pay":
        state.money -= 1
        if state.money < 0:
            raise Overdrawn
    elif verb == "gamble" and draw % 2:
        raise OSError("bad luck")
    elif verb == "clear":
        state.rows.clear()
    elif verb == "lock" and state.lease_end is None:
        state.lease_end = facts.steady + LEASE_SECONDS
    elif verb == "jam":
        state.is_jammed = not state.is_jammed
    elif verb in PAGE_BYTES:
        state.page_bytes = PAGE_BYTES[verb]
    return seen.ljust(LOUD_BYTES if verb == "loud" else 0)


def timer_due(state: Any) -> float | None:
    return 0.0 if state.page_bytes else state.lease_end


def run_timer(state: Any) -> None:
    if state.lease_end is not None and state.lease_end <= state.paxos.steady:
        state.lease_end = None
    if state.page_bytes:
        state.last += 1
        state.rows[4] = Row(datetime.fromtimestamp(0, UTC), str(state.last).ljust(state.page_bytes))


class Desk(paxos.Replicated):
    """Its timer ends a lease, and writes a page of its backlog. That fails while the desk is jammed."""

    emits = int
    rows: paxos.Table[int, Row]
    by_time = paxos.Index[Row]("rows", "at")
    unused: paxos.Table[int, int]
    money: int = 0
    last: int = 0
    lease_end: float | None = None
    is_jammed: bool = False
    page_bytes: int = 0

    def __init__(self) -> None:
        self.last = 1

    @paxos.command(raises=Overdrawn)
    def call(self, verb: str) -> tuple[int, str]:
        draw = self.paxos.random.getrandbits(60)
        return draw, act(self, verb, draw)

    def wake_at(self) -> float | None:
        return timer_due(self)

    def wake(self) -> None:
        run_timer(self)
        if self.page_bytes:
            time_taken.append(PAGE_NS)
        if self.is_jammed:
            raise OSError("bad luck")

    @paxos.query
    def show(self) -> str:
        return shown(self, [*self.by_time.values()])


class SortedDesk(Desk):
    """A release with another index, through which it reads."""

    by_time_and_mark = paxos.Index[Row]("rows", "at", "mark")
    drawers: paxos.Table[int, int]

    @paxos.query
    def show(self) -> str:
        return shown(self, [*self.by_time_and_mark.values()])


class WideDesk(Desk):
    shelves: paxos.Table[int, int]


RELEASES = {"first": Desk, "sorted": SortedDesk, "wide": WideDesk}
_SCHEMAS = {name: schema_of({0: cls()}) for name, cls in RELEASES.items()}
CHECKSUMS = {name: each.checksum for name, each in _SCHEMAS.items()}
_RECORDED = RecordedSchemas(
    schemas={each.checksum: RecordedSchema(at, each.description) for at, each in enumerate(_SCHEMAS.values(), 1)}
)


def shown(state: Any, by_time: list[Row]) -> str:
    rows = sorted((key, int(row.text), len(row.text)) for key, row in state.rows.items())
    return f"{state.money} {state.last} {state.lease_end} {state.is_jammed} {rows} {[row.at.second for row in by_time]}"


def machines_of(root: paxos.StateMachine) -> Machines:
    return Machines({0: root}, {}, SkipList(), table=GroupTable())


def saved(machines: Machines) -> bytes:
    """Returns a checkpoint."""
    machines.system.snapshot(file := io.BytesIO())
    machines.machines[0].snapshot(file)()
    return file.getvalue()


def restore(machines: Machines, checkpoint: bytes) -> None:
    machines.system.restore(file := io.BytesIO(checkpoint))
    machines.machines[0].restore(file)
    machines.system.replication.end_restore()


def evict_results(machines: Machines) -> None:
    """Gives each caller a result beyond the budget, so that the table evicts all results."""
    table = machines.system.callers
    for caller in table.callers.values():
        for batch in caller.batches.values():
            table.store(batch, [bytes(RESULT_BUDGET_BYTES)])


@dataclass(slots=True, eq=False)
class Proposal:
    """A record on its way into the log. Only those for ``WRITE_SETS_ID`` have a ``node``."""

    record: bytes
    receipts: list[bytes]
    node: Node | None = None
    seq: int = 0


class Node:
    """One process. For its ``WriteSetMaker`` and its ``WriteSetSender``, it plays the engine and the rest of a group."""

    applying = suspended = False
    max_wait = 0
    meter = SimpleNamespace(call_begins=int)
    state = SimpleNamespace(stopped=False, closed=False, needs_checkpoint=False)

    def __init__(self, id_: int, clock: Callable[[], int], proposed: list[Proposal], release: str = "first") -> None:
        self.id, self._clock, self._proposed, self._born = id_, clock, proposed, clock()
        self.release, self.machines = release, machines_of(RELEASES[release]())
        self.applied, self.restores = -1, 0
        #: The last instance of the checkpoint from which its state comes, or 0.
        self.restored = 0
        #: The receipts of the requests whose turn came after their deadlines.
        self.overdue: set[bytes] = set()
        #: The round of its ballot while the engine leads, or 0.
        self.round = 0
        #: The receipts that the engine has given out under this ballot, and has not proposed yet.
        self.taken: set[bytes] = set()
        #: The events of the engine, apart from the instances. A number is a new ``round``.
        self.events: deque[GivenRequest | int] = deque()
        self.awaited: dict[int, Any] = {}
        self.timers: list[tuple[float, Callable[[], object]]] = []
        self.alarms: list[tuple[str, BaseException | None]] = []
        self._seqs, self._refused = count(), []
        self.large = SimpleNamespace(budget=LargeValueBudget(0, (), (PART_BYTES, PART_BYTES // 2)))
        self.background, self.lacks_memory = self, False
        # This host is closed, so it starts no task. The story, and not the node, asks for schema steps.
        host = SimpleNamespace(
            id=0, state=SimpleNamespace(closed=True, serves=False, name="", watch=bool), agreed=self.machines.agreed,
            tasks=self, alarms=self, voters=(), watch=bool, transfer_leadership=self.poke,
        )  # fmt: skip
        sender = WriteSetSender(self, self, id_)
        self.leader_work = WriteSetMaker(
            host, self, self, sender, RunQueue(self.now, self.later, self.poke), self.unique().encode()
        )
        self.leader_work.eligibility._row_scan.fit = True  # no release allows less
        self.leader_work._has_run_calls = True  # the checker expects each pause of a timer to last
        self.leader_work.set_schemas(_RECORDED, None)
        self.leader_work.eligibility.update()

    def hear(self) -> None:
        """Gives the events of the engine to Python."""
        while self.events:
            if isinstance(event := self.events.popleft(), GivenRequest):
                self.leader_work.inbox.append(event)
            else:
                self.leader_work.follow_leader(self.id if event else 0, event)
        while self._refused:
            self.fail(self._refused.pop(), paxos.NotAvailable("this node does not lead"))

    def run(self) -> None:
        for timer in [each for each in self.timers if each[0] <= self.now()]:
            self.timers.remove(timer)
            timer[1]()
        self.leader_work.run(self.now() + PAGE_NS // 2)

    def fail(self, seq: int, error: paxos.PaxosError) -> None:
        if seq in self.awaited:
            fail(self.awaited.pop(seq), error)

    # -- the engine

    def now(self) -> int:
        """The clock of node 2 runs as fast as rule 37 allows."""
        passed = self._clock() - self._born
        return 1000 * self.id * SECOND + passed + (passed // 1000 if self.id == 2 else 0)

    def submit_write_set(self, record: bytes, receipts: list[bytes], deadline: int) -> int:
        if self.lacks_memory and record.startswith((WriteSet.PREFIX, ValuePart.PREFIX)):
            self.lacks_memory = False
            raise MemoryError
        seq = next(self._seqs)
        if self.round and self.taken.issuperset(receipts):
            self.taken.difference_update(receipts)
            self._proposed.append(Proposal(record, [*receipts], self, seq))
        else:
            self._refused.append(seq)
        return seq

    def poke(self, *_: object) -> None:
        """The schedule decides when a node runs."""

    set_working = give_requests_to = note_run = note_work = poke

    # -- the other parts

    def timed_calls(self, work: Callable[..., bool], *arguments: object) -> bool:
        waiting = [*self.leader_work.inbox]
        has_worked = work(*arguments)
        # Calls take no time, so the clock still shows when they began.
        self.overdue.update(each.receipt for each in waiting if each.deadline <= self.now())
        return has_worked

    def unique(self) -> str:
        return f"{self.id} {self._born}"

    def add_waiting(self, seq: int, entry: object, deadline: int) -> None:
        self.awaited[seq] = entry

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.timers.append((self.now() + seconds * SECOND, call))

    def sound(self, cause: str, *_: object, error: BaseException | None = None, **__: object) -> None:
        self.alarms.append((cause, error))
