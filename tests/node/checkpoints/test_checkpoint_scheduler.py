"""The turns for checkpoints, against a model in which checkpoints begin, end, hang and lose their groups in any order."""

import random
from types import SimpleNamespace
from typing import Any

from paxos.node.checkpoints.checkpoint_scheduler import GROUPS_AT_ONCE, CheckpointScheduler


class Checkpoints:
    """Stands for a group, and for the manager of its checkpoints. A ``large`` group needs a mirror."""

    def __init__(self, scheduler: CheckpointScheduler, id_: int, large: bool) -> None:
        self._scheduler, self.id, self.large = scheduler, id_, large
        self.checkpoints = self.applier = self
        self.running = self.hangs = self.closed = self.postponed = self.stalls = self.applying = False

    def make(self) -> None:
        if not self.running:
            self.running = self._scheduler.may_begin(self.id, self.large)
            self.postponed = not self.running

    def start_postponed(self) -> None:
        if self.postponed:
            self.make()


def play(dice: random.Random) -> None:
    pokes: list[None] = []
    first = SimpleNamespace(poke=lambda: pokes.append(None))
    engine: Any = SimpleNamespace(oldest_log_user=lambda: None, group=lambda id_: first)
    groups: dict[int, Any] = {}
    scheduler = CheckpointScheduler(engine, groups, None)
    groups |= {id_: Checkpoints(scheduler, id_, dice.random() < 0.4) for id_ in range(16)}
    for _ in range(100):
        group, event = dice.choice(list(groups.values())[1:]), dice.random()  # the first group never waits for a turn
        if event < 0.6:
            group.make()
        elif event < 0.9:
            group.running = group.hangs = False
        elif event < 0.96:
            group.hangs = group.running
        else:
            groups.pop(group.id).closed = True
        scheduler.start_waiting()
        while pokes:
            pokes.pop()
            scheduler.start_waiting()
        working = [each for each in groups.values() if each.running and not each.hangs]
        hanging = any(each.hangs for each in groups.values())
        mirrors = sum(each.large for each in working)
        assert mirrors <= 1
        for each in groups.values():
            assert not each.postponed or (each.large and mirrors) or (len(working) >= GROUPS_AT_ONCE and not hanging)


def test_a_checkpoint_waits_only_for_checkpoints_that_work() -> None:
    """No group waits for a checkpoint that hangs or whose group is gone, and no wake-up is lost."""
    for seed in range(40):
        play(random.Random(seed))
