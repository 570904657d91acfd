"""The budget of time for the maintenance of a node."""

from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.node.maintenance import BUDGET_NS, LONGEST_STEP_NS, SLICE_NS, Maintenance

pytestmark = pytest.mark.slow

MS, SECOND = 10**6, 10**9


class Host:
    """Stands for the engine and the background of a node with 100 groups."""

    def __init__(self) -> None:
        self.time, self.timers, self.longest = 0, [], 0
        self.steps: dict[str, Counter[int]] = {}
        self.applier = SimpleNamespace(when_idle=lambda call: call())
        parts = {"closed": False, "applier": self.applier, "guard": lambda call, *values: call(*values)}
        self.maintenance = Maintenance(self, {id_: SimpleNamespace(id=id_, **parts) for id_ in range(100)}, self)

    def now(self) -> int:
        return self.time

    def gather(self, begin: bool) -> None:
        if begin:
            self.begun = self.time
        self.longest = max(self.longest, self.time - self.begun)

    def later(self, seconds: float, call: Callable[[], None]) -> None:
        self.timers.append((seconds, call))

    def work(self, name: str, cost: int) -> Any:
        def step(group: Any) -> bool:
            self.time += cost
            self.steps.setdefault(name, Counter())[group.id] += 1
            return True

        return step

    def second(self) -> None:
        end = self.time + SECOND
        self.maintenance.tick()
        while self.timers and self.time < end:
            seconds, call = self.timers.pop()
            self.time += int(seconds * SECOND)
            call()
        self.time = max(self.time, end)


@pytest.mark.parametrize("urgent", [0, 100])
def test_all_kinds_and_groups_share_one_budget_even_beside_urgent_work(urgent: int) -> None:
    host, costs = Host(), {"digests": 5 * MS, "figures": MS // 2}
    for name, cost in costs.items():
        host.maintenance.add(host.work(name, cost), range(100))
    hurry = host.work("urgent", MS)
    for _ in range(200):
        host.maintenance.add(hurry, range(urgent), urgent=True)
        host.second()
    assert host.steps.pop("urgent", Counter()).total() == 200 * urgent
    assert 0.98 < sum(cost * host.steps[name].total() for name, cost in costs.items()) / 200 / BUDGET_NS < 1.02
    assert all(len(each) == 100 and max(each.values()) - min(each.values()) <= 1 for each in host.steps.values())
    assert host.longest <= SLICE_NS + costs["digests"]


def test_cheap_work_does_not_wait_for_expensive_work_and_leaves_it_the_rest() -> None:
    host = Host()
    host.maintenance.add(host.work("digests", 40 * MS), range(100))
    host.maintenance.add(host.work("balancing", 2 * MS), [0])
    for _ in range(100):
        host.second()
    assert (host.steps["balancing"].total(), host.steps["digests"].total()) == (100, 21)


def test_a_pause_of_the_process_within_a_step_is_soon_forgiven() -> None:
    host = Host()
    host.maintenance.add(host.work("paused", 60 * SECOND), [0])
    for _ in range(LONGEST_STEP_NS // BUDGET_NS + 1):
        host.second()
    assert host.steps["paused"] == {0: 2}


def test_the_steps_for_a_busy_state_machine_are_equal_calls() -> None:
    host, calls = Host(), []
    host.applier.when_idle, work = calls.append, host.work("any", 0)
    for _ in range(2):
        host.maintenance.add(work, [0])
        host.second()
    assert calls[0] == calls[1]
