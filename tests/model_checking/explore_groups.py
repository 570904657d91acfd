"""Explores two groups on one log: every fault of a list, at every moment of a short scenario.

    python -m model_checking.explore groups-write groups-prune

The groups of a node share the engine and the log, but no part of the core. So these scopes run three whole engines in the
simulator. Nobody can copy the state of an engine. But the simulator is deterministic, so each run begins anew and reaches
the same moments again.

A run without faults finds the moments: a node handles a frame, begins a log write, or ends one. Then there is one run
for each fault at each moment, and for a crash in each call that changes a disk. In a scope with two faults, each of these
runs finds the moments for the second fault.

The search is exhaustive only in the faults. One seed decides on the delays, and on the sectors that a torn write keeps.

The safety checker checks each group after every event, and no restart may set a log aside. At the end, each node must vote in
each group, and apply a new value there. All processes must have applied the same values in the same order, each once, and none
of the other group. docs/internals/simulation.md lists what is left out.
"""

import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from itertools import combinations, count, product
from typing import Any, Protocol

from model_checking.bare_nodes import SECOND, Nodes
from paxos.errors import PaxosError
from paxos.testing._sim import Violation

NODES = (1, 2, 3)
FRAME, WRITTEN = 0, 3  # kinds of entries in the timeline
FAULT_WINDOW_NS = SECOND // 200  # faults happen for this long. Without a fault, each scenario ends earlier
PATIENCE_NS = 20 * SECOND


class Kind(Enum):
    POWER = "the power fails at node {nodes}"
    WIPE = "node {nodes} loses its disk"
    CUT = "node {nodes} is cut off"
    STAND = "node {nodes} stands for election in group {number}"
    KILL_IN_CALL = "node {nodes} changes its disk {number} more times, and is killed in the next change"
    POWER_IN_CALL = "node {nodes} changes its disk {number} more times, and loses power in the next change"


IN_CALL = (Kind.KILL_IN_CALL, Kind.POWER_IN_CALL)


@dataclass(frozen=True, slots=True)
class Fault:
    at: int
    """The time since the scenario began, in ns."""
    kind: Kind
    nodes: tuple[int, ...]
    number: int = 0

    def __str__(self) -> str:
        return f"at {self.at:,} ns, " + self.kind.value.format(
            nodes=" and ".join(map(str, self.nodes)), number=self.number
        )


class Cluster(Nodes):
    """Three nodes. Their state machines restart from a checkpoint, so they get all later values from the log again."""

    def __init__(self, *, direct: bool) -> None:
        super().__init__(len(NODES), direct=direct)
        self.groups = [0, 1]
        self.checkpoints = {0: (0, 0), 1: (0, 0)}  # by group: how many instances and values the checkpoint covers
        self.histories: list[tuple[int, list[bytes]]] = []  # (group, what an ended process had applied)
        self.numbers = count()
        self.cut: set[int] = set()

    def propose(self, node: int, group: int, size: int = 600) -> bytes:
        """Submits a new value that names its group. It is longer than a sector, so that its write can be torn."""
        value = (b"%d:%d" % (group, next(self.numbers))).ljust(size)
        self.submit(node, group, value)
        return value

    def restart(self, node: int) -> None:
        for group, (instances, values) in self.checkpoints.items():
            self.histories.append((group, self.values[node, group]))
            self.values[node, group] = self.values[node, group][:values]
            self.applied[node, group] = instances
        self.start(node)
        if self.handles[node].group(0).status().quarantined:
            raise Violation(f"node {node} sets its log aside, although no fault has corrupted it")
        self.expect(f"node {node} does not find its cluster", lambda: self.handles[node].group(0).status().bootstrapped)
        if 1 in self.groups:
            self.make(1, node)
        else:
            self.handles[node].drop_group(1)

    def strike(self, fault: Fault, end: int) -> bool:
        """Injects a fault, and restarts the nodes that it ends. Returns False if its disk call does not come until ``end``."""
        world, index = self.world, fault.nodes[0] - 1
        if fault.kind is Kind.STAND:
            world.stand(index, fault.number)
            return True
        if fault.kind is Kind.CUT:
            self.cut.update(fault.nodes)
            for other in set(range(len(NODES))) - {index}:
                world.cut(index, other)
                world.cut(other, index)
            return True
        if fault.kind in IN_CALL:
            world.crash(index, power=fault.kind is Kind.POWER_IN_CALL, within=fault.number)
            if not world.run(end, lambda: index + 1 not in self.handles):
                return False
        else:
            for node in fault.nodes:
                world.crash(node - 1, power=True)
        if fault.kind is Kind.WIPE:
            world.wipe(index)
        for node in fault.nodes:
            self.restart(node)
        return True

    def expect(self, complaint: str, what: Callable[[], bool], again: Callable[[], None] = lambda: None) -> None:
        """Runs until ``what`` is true. Calls ``again`` before every half second of this."""
        deadline = self.world.now + PATIENCE_NS
        while True:
            for node in NODES:
                why, troubles = self.world.end(node - 1)
                if why and "kill" not in troubles:
                    raise Violation(f"node {node} has ended itself: {why}")
            if what():
                return
            if self.world.now > deadline:
                raise Violation(complaint)
            again()
            self.world.run(self.world.now + SECOND // 2, what)

    def apply_new_value(self, nodes: list[int], group: int) -> None:
        """Proposes values until these nodes have applied a new one. A change of the leader may lose a proposal."""
        new: set[bytes] = set()
        self.expect(
            f"group {group} does not go on at the nodes {nodes}",
            lambda: all(new.intersection(self.values[node, group]) for node in nodes),
            lambda: new.add(self.propose(nodes[-1], group)),
        )

    def check(self) -> None:
        """Ends the faults. Checks that the groups recover, and that all processes have applied the same values."""
        if len(self.cut) == 1:
            for group in self.groups:
                self.apply_new_value(sorted(set(NODES) - self.cut), group)
        self.world.heal()
        for group in self.groups:
            self.apply_new_value(list(NODES), group)
        views = [self.handles[node].group(group) for node, group in product(NODES, self.groups)]
        self.expect("a node does not vote in all groups", lambda: all(view.status().votes for view in views))
        self.histories += [(group, values) for (_, group), values in self.values.items()]
        for group, values in self.histories:
            longest = max((other for of, other in self.histories if of == group), key=len)
            if values != longest[: len(values)] or len(set(values)) != len(values):
                raise Violation(f"group {group} has lost, changed or repeated an applied value")
            if not all(value.startswith(b"%d:" % group) for value in values):
                raise Violation(f"group {group} has applied a value of the other group")


# ---- scenarios: each prepares the cluster, and then begins the work that the faults disturb ----


def _settle(cluster: Cluster, second_leader: int) -> None:
    """Node 1 leads the first group. The groups get different numbers of records and instances, so that a mix-up shows."""
    cluster.make(1, *NODES)
    for group, leader in enumerate((1, second_leader)):
        cluster.apply_new_value(list(NODES), group)  # a leader hands over only to a node that has answered it
        cluster.lead(leader, group)
    for group in (1, 0, 0):
        cluster.apply_new_value(list(NODES), group)


def _write(cluster: Cluster) -> None:
    _settle(cluster, 1)
    cluster.propose(1, 0)
    cluster.propose(1, 1)


def _swap(cluster: Cluster) -> None:
    _settle(cluster, 2)
    for group, old, new in ((0, 1, 2), (1, 2, 1)):
        cluster.propose(old, group)
        cluster.handles[old].group(group).transfer(new)


def _make(cluster: Cluster) -> None:
    cluster.apply_new_value(list(NODES), 0)
    cluster.make(1, *NODES)
    cluster.propose(1, 0)
    cluster.propose(2, 1)
    # The election timeout of the new group would pass only after the last fault.
    cluster.world.call_at(cluster.world.now + FAULT_WINDOW_NS // 5, lambda: cluster.world.stand(1, 1))


def _drop(cluster: Cluster) -> None:
    _settle(cluster, 2)
    cluster.propose(2, 1)
    cluster.run(0.0001)
    cluster.propose(1, 0)
    cluster.groups.remove(1)
    for handle in cluster.handles.values():
        handle.drop_group(1)


def _prune(cluster: Cluster) -> None:
    _settle(cluster, 2)
    _checkpoint(cluster, 1)
    while any(handle.log_span()[1] < 2 for handle in cluster.handles.values()):
        cluster.propose(1, 0, 50_000)
        cluster.run(0.02)
    _checkpoint(cluster, 0)
    cluster.propose(2, 1)


def _checkpoint(cluster: Cluster, group: int) -> None:
    cluster.run(0.5)  # all logs must know that these instances are chosen, because no node can fetch a checkpoint here
    cluster.checkpoints[group] = cluster.applied[1, group], len(cluster.values[1, group])
    for handle in cluster.handles.values():
        handle.group(group).trim_log_below(cluster.applied[1, group])


@dataclass(frozen=True, slots=True)
class Scope:
    name: str
    about: str
    scenario: Callable[[Cluster], None]
    faults: int = 1
    """The maximum number of faults in one run."""
    wipes: bool = True
    direct: bool = True
    """Whether a write is durable at once. Otherwise it needs a sync."""

    def run(self, faults: Schedule, result: Result) -> list[Schedule]:
        if (played := play(self, faults)) is None:
            return []
        moments, torn = played
        result.runs += 1
        result.torn += torn
        further = [(*faults, fault) for fault in _faults(self, moments)] if len(faults) < self.faults else []
        if faults and (last := faults[-1]).kind in IN_CALL:
            further.append((*faults[:-1], Fault(last.at, last.kind, last.nodes, last.number + 1)))
        return further


CI = (
    Scope("groups-write", "one node leads both groups, and one log write has a value of each", _write),
    Scope("groups-make", "the second group is made and elects a leader, and both choose a value", _make, direct=False),
    Scope("groups-drop", "the second group is dropped while both choose a value", _drop),
    # A node without a log would need a checkpoint of another node.
    Scope(
        "groups-prune",
        "a segment with records of both groups is deleted while one chooses a value",
        _prune,
        wipes=False,
    ),
)
LARGE = (
    Scope("groups-swap", "two leaders propose a value each, and hand their groups to each other", _swap, direct=False),
    # A node without a log and a node that is cut off would leave no majority.
    Scope("groups-twice", "as groups-write, with two faults", _write, faults=2, wipes=False, direct=False),
)
SCOPES = {scope.name: scope for scope in CI + LARGE}


# ---- the search, which ``explore_votes`` uses too ----

Schedule = tuple[Any, ...]


class Searchable(Protocol):
    name: str
    about: str

    def run(self, schedule: Schedule, result: Result, /) -> list[Schedule]:
        """Plays a schedule, counts the run, and returns the schedules that follow from it. The first schedule is empty."""


@dataclass(slots=True)
class Result:
    scope: Searchable
    runs: int = 0
    torn: int = 0
    """The number of runs in which a crash has left a part of a write on a disk."""
    reached: Counter[str] = field(default_factory=Counter)
    """The number of runs that have reached each rare state."""
    complete: bool = False
    seconds: float = 0.0
    violation: str | None = None
    schedule: tuple[str, ...] = ()

    def __str__(self) -> str:
        state = "VIOLATION" if self.violation else "complete" if self.complete else "not complete"
        torn = f" {self.torn:,} of them with a torn write," if self.torn else ""
        reached = "".join(f"\n{runs:>9,} with {name}" for name, runs in sorted(self.reached.items()))
        return f"{self.scope.name}: {state}, {self.runs:,} runs,{torn} {self.seconds:.1f} s{reached}"


def play(scope: Scope, faults: tuple[Fault, ...]) -> tuple[list[int], bool] | None:
    """Plays one run, and raises Violation if it breaks a rule.

    Returns the moments from the last fault on, and whether a write was torn. Returns None if a fault waits for a disk call
    that does not come.
    """
    cluster = Cluster(direct=scope.direct)
    with closing(cluster.world) as world:
        scope.scenario(cluster)
        begin, end = world.now, world.now + FAULT_WINDOW_NS
        for fault in faults:
            world.run(begin + fault.at)
            if not cluster.strike(fault, end):
                return None
        last = world.now
        world.record()
        world.run(max(last, end))
        times = {last}
        for since, at, kind, *_ in world.timeline():
            times.update({FRAME: [at], WRITTEN: [since, at]}.get(kind, []))
        cluster.check()
        return sorted(at - begin for at in times if last <= at < end), world.counts()["torn"] > 0


def _faults(scope: Scope, moments: list[int]) -> Iterator[Fault]:
    """All faults that may come next. Of the crashes in disk calls, these are only the ones in the first call."""
    for at, kind, node in product(moments[:1], IN_CALL, NODES):
        yield Fault(at, kind, (node,))
    for at in moments:
        for size in range(1, len(NODES) + 1):
            yield from (Fault(at, Kind.POWER, nodes) for nodes in combinations(NODES, size))
        for node in NODES:
            yield Fault(at, Kind.CUT, (node,))
            yield from (Fault(at, Kind.STAND, (node,), group) for group in (0, 1))
            if scope.wipes:
                yield Fault(at, Kind.WIPE, (node,))


def explore(scope: Searchable, max_runs: int = 0, *, progress: bool = False) -> Result:
    """Searches a scope until its end, the first violation, or ``max_runs`` runs (0: no limit)."""
    begun = time.monotonic()
    result = Result(scope)
    waiting: deque[Schedule] = deque([()])
    while waiting and (max_runs == 0 or result.runs < max_runs):
        faults = waiting.popleft()
        try:
            waiting += scope.run(faults, result)
        except (Violation, PaxosError) as error:  # a PaxosError is, for example, a node that refuses its log
            result.runs += 1
            result.violation, result.schedule = str(error), (scope.about, *map(str, faults))
            break
        except Exception as error:
            error.add_note("; ".join([f"in scope {scope.name}", *map(str, faults)]))
            raise
        if progress and result.runs % 20 == 0:
            print(
                f"\r{scope.name}: {result.runs:,} runs, {len(waiting):,} waiting",
                end="\x1b[K",
                file=sys.stderr,
                flush=True,
            )
    if progress:
        print("\r", end="\x1b[K", file=sys.stderr, flush=True)
    result.complete = not waiting and result.violation is None
    result.seconds = time.monotonic() - begun
    return result
