"""Several groups on one log in the simulation. Rules 7 to 10, 15, 20 and 21 must hold for each of them."""

from collections import Counter

import pytest

from many_groups import ManyGroups

pytestmark = pytest.mark.slow


def play(seeds: range, seconds: int) -> Counter[str]:
    total: Counter[str] = Counter()
    for seed in seeds:
        groups = ManyGroups(seed)
        try:
            total += groups.run(seconds)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        finally:
            groups.close()
    return total


def test_groups_lose_no_value_whatever_happens_to_their_nodes() -> None:
    total = play(range(8), 12)
    assert all(total[what] for what in ("acknowledged", "crashes", "dropped", "fetched checkpoints", "lost disks"))


@pytest.mark.long
def test_groups_lose_no_value_in_many_runs() -> None:
    total = play(range(1000, 1150), 15)
    assert all(total[what] for what in ("leases", "reads", "changes of voters", "old copies"))
