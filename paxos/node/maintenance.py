"""A shared time budget for background work: checks, balancing and statistics."""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec import Struct

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.background import Background
from paxos.native.engine._node_engine import NodeEngine

#: The ns per second for the maintenance that a node begins itself. Answering the checks of other nodes may cost as much again.
BUDGET_NS: Final = 10_000_000
#: After this many ns, maintenance yields to the event loop, and the next kind of work gets its turn.
SLICE_NS: Final = 2_000_000
#: A step is charged at most this many ns, because the process may have been paused.
LONGEST_STEP_NS: Final = 5 * BUDGET_NS

#: A kind of work. It does one step for a group, and returns whether the group needs another one, a second or more later.
type Work = Callable[[GroupRuntime], bool | None]


class _Step(Struct, frozen=True):
    """A callback that compares by value. So repeated steps do not pile up while a method of a state machine hangs."""

    do: Callable[[Work, GroupRuntime, bool], None]
    work: Work
    group: GroupRuntime
    urgent: bool

    def __call__(self) -> None:
        self.group.guard(self.do, self.work, self.group, self.urgent)


class Maintenance:
    """Has a queue of ``running`` groups for each kind of work. Use it on the applying thread only.

    The kinds have equal shares of the budget, so cheap work never waits for expensive work. An unused share goes to the others.

    Time comes from the engine's clock, so simulations are repeatable. In a simulation, only :meth:`charge` uses up budget.
    """

    def __init__(self, engine: NodeEngine, running: Mapping[int, GroupRuntime], background: Background) -> None:
        self._engine, self._running, self._background = engine, running, background
        # By work and urgency: the ids of the waiting groups.
        self._queues: defaultdict[tuple[Work, bool], OrderedDict[int, None]] = defaultdict(OrderedDict)
        self._again: defaultdict[Work, list[int]] = defaultdict(list)  # the groups that the next `tick` queues again
        self._debts: defaultdict[Work, int] = defaultdict(int)  # ns spent beyond the budget granted so far
        self._charged = 0  # ns in the present step
        self._run_scheduled = False

    def add(self, work: Work, groups: Iterable[int], *, urgent: bool = False) -> None:
        """Queues a step for some groups. A waiting group keeps its place. An ``urgent`` step is exempt from the budget."""
        self._queues[work, urgent].update(dict.fromkeys(groups))

    def charge(self, ns: int) -> None:
        """Adds the estimated ns of follow-up work to the cost of the present step, such as the answers to its messages."""
        self._charged += ns

    def tick(self) -> None:
        """Call this once a second, after ``add``."""
        # Pay off the debts, the smallest first. The unused part of a share goes to the remaining kinds of work.
        left = BUDGET_NS
        for rank, work in enumerate(sorted(self._debts, key=self._debts.__getitem__)):
            paid = min(self._debts[work], left // (len(self._debts) - rank))
            self._debts[work] -= paid
            left -= paid
        while self._again:
            self.add(*self._again.popitem())
        if not self._run_scheduled:
            self.run()

    def run(self) -> None:
        """Does steps for one slice. Their messages share packets, and their records share log writes."""
        until, self._run_scheduled = self._engine.now() + SLICE_NS, False
        self._engine.gather(True)
        try:
            for key in list(self._queues):
                if self._engine.now() < until and self._may_run(key):
                    self._run_queue(key, until)
        finally:
            self._engine.gather(False)
        if any(map(self._may_run, self._queues)):
            self._run_scheduled = True
            self._background.later(SLICE_NS / 1e9, self.run)

    def _may_run(self, key: tuple[Work, bool]) -> bool:
        work, urgent = key
        return bool(self._queues[key]) and (urgent or self._debts[work] < BUDGET_NS)

    def _run_queue(self, key: tuple[Work, bool], until: int) -> None:
        queue = self._queues[key] = self._queues.pop(key)  # the other kinds come first the next time
        while self._may_run(key):
            group = self._running.get(queue.popitem(last=False)[0])
            if group is not None and not group.closed:
                group.applier.when_idle(_Step(self._do, key[0], group, key[1]))
            if self._engine.now() >= until:
                return

    def _do(self, work: Work, group: GroupRuntime, urgent: bool) -> None:
        begun, self._charged = self._engine.now(), 0
        goes_on = work(group)
        if not urgent:
            self._debts[work] += min(self._engine.now() - begun + self._charged, LONGEST_STEP_NS)
            if goes_on:
                self._again[work].append(group.id)
