"""The steady time, computed from logs in which the stamps of several leaders are in any order (rule 45)."""

import random

import pytest

from paxos.group.system.records import Stamp
from paxos.machine.context import Context
from paxos.native.engine._timeline import Timeline

pytestmark = pytest.mark.slow

SECOND = 10**9


def random_log(dice: random.Random) -> list[tuple[int, Stamp]]:
    """Returns the stamps of a log, each with the real time at which it was made. Clocks are up to 0.09 % fast."""
    clocks = {clock: (dice.randrange(10**15), 1 + dice.uniform(-9e-4, 9e-4)) for clock in (1, 2, 3)}
    chosen_at, log, clock = [0], [], 1  # chosen_at[n]: when all instances below n were chosen
    for instance in range(30):
        clock = dice.choice(list(clocks)) if dice.random() < 0.4 else clock
        learned = max(instance - dice.choice([0, 0, 1, 2, 5]), 0)
        learned_at = chosen_at[learned] + dice.randrange(SECOND)
        made = learned_at + dice.randrange(10 * SECOND)
        base, rate = clocks[clock]
        log.append((made, Stamp(0, made, clock, base + int(made * rate), learned, base + int(learned_at * rate))))
        chosen_at.append(max(chosen_at[-1], made) + dice.randrange(SECOND))
    return log


def test_the_steady_time_never_advances_more_than_real_time_between_any_two_instances() -> None:
    counted = 0
    for seed in range(200):
        log, steady, saved = random_log(random.Random(seed)), [], Timeline(Context()).save()
        for instance, (_, stamp) in enumerate(log):
            times = Timeline(Context())
            times.restore(saved)
            times.take(instance, stamp.encode())
            saved = times.save()
            steady.append(times.steady)
        for first, (begun, _) in enumerate(log):
            latest = begun
            for last in range(first, len(log)):
                latest = max(latest, log[last][0])  # no node can apply the last instance earlier
                assert 0 <= steady[last] - steady[first] <= latest - begun, (seed, first, last)
        counted += steady[-1] > max(made for made, _ in log) / 2
    assert counted > 100, "the steady time does not keep its promise by standing still"
