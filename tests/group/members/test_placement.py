"""The choice of nodes for groups (rule 81). tests/node/cluster/test_placing.py has whole clusters."""

import itertools
import random
from collections import Counter
from collections.abc import Collection, Mapping

import pytest

from paxos.group.members.placement import Movable, Placement

Places = dict[str, frozenset[int]]


def zoned(letters: str) -> dict[int, str]:
    return dict(enumerate(letters, 1))


def created(zones: Mapping[int, str], nodes: Collection[int], groups: int) -> Places:
    placement, places = Placement(zones, (), Counter()), {}
    for name in map(str, range(groups)):
        places[name] = placement.choose(name, 3, nodes)
        placement.load.update(places[name])
    return places


def rebalanced(zones: Mapping[int, str], places: Places, count: int = 3, never_lead: Collection[int] = ()) -> Places:
    groups = [Movable(name, hosts, frozenset(zones)) for name, hosts in places.items()]
    return Placement(zones, never_lead, Counter()).rebalance(groups, count)


def loads(places: Places) -> Counter[int]:
    return Counter(node for hosts in places.values() for node in hosts)


def test_zones_come_before_successors_and_those_before_the_load() -> None:
    choose = Placement(zoned("abccca"), (), Counter({3: 9, 4: 8, 5: 9})).choose
    assert choose("g", 3, range(1, 7), keep=[1, 2], prefer=[6]) == {1, 2, 4}
    assert choose("g", 3, range(1, 7), keep=[1, 2], prefer=[5]) == {1, 2, 5}


def test_only_a_minority_is_down_and_only_for_the_sake_of_a_zone() -> None:
    choose = Placement(zoned("aaabcc"), (), Counter({6: 9})).choose
    assert choose("g", 3, range(1, 7), keep=[1], down=[4, 5], may_be_down=1) == {1, 4, 6}
    assert len(choose("g", 3, range(1, 7), down=[4, 5, 6], may_be_down=1) - {1, 2, 3}) == 1
    assert choose("g", 3, range(1, 7), down=[4, 5, 6]) == {1, 2, 3}


def test_a_group_keeps_a_leader_after_a_loss() -> None:
    load = Counter({4: 9, 5: 9})
    assert Placement({}, {1, 2, 3}, load).choose("g", 3, range(1, 6)) > {4, 5}
    assert Placement(zoned("abca"), {1, 2, 3}, load).choose("g", 3, range(1, 5), keep=[1, 2]) == {1, 2, 4}


def test_nodes_that_choose_at_once_do_not_all_take_the_same() -> None:
    choose = Placement({}, (), Counter()).choose
    count = loads({name: choose(name, 3, range(1, 10)) for name in map(str, range(300))})
    assert all(70 < count[node] < 130 for node in range(1, 10)), count


@pytest.mark.parametrize(
    ("letters", "hosts", "fatal"),
    [("aabc", [1, 2, 3], "a"), ("aabc", [1, 3, 4], None), ("aabb", [1, 2, 3], None), ("aaab", [1, 2, 3], "a"),
     ("aaaa", [1, 2, 3], None), ("abc", [1], None), ("aabbcde", [1, 2, 3, 4, 5], None), ("aabcd", [1, 2, 3, 4], "a")],
)  # fmt: skip
def test_a_zone_is_fatal_only_if_there_is_a_better_placement(letters: str, hosts: list[int], fatal: str | None) -> None:
    assert Placement(zoned(letters), (), Counter()).fatal_zone(hosts, zoned(letters), len(hosts)) == fatal


@pytest.mark.parametrize("letters", ["abc" * 4, "aaabbbcccddd", "abcdefghijkl", "a" * 12])
def test_a_cluster_grows_with_few_moves(letters: str) -> None:
    before = created(zoned(letters), range(1, 10), 120)
    after = rebalanced(zoned(letters), before)
    assert set(loads(before).values()) == {40}
    assert set(loads(after).values()) == {30}
    assert sum(len(after[name] - before[name]) for name in after) <= 1.05 * 90


def test_any_placement_becomes_the_safest_and_then_stays() -> None:
    def crowds(hosts: Collection[int]) -> list[int]:
        return sorted(Counter(zones[node] for node in hosts).values(), reverse=True)

    for seed in range(150):
        dice = random.Random(seed)
        zones = zoned("".join(dice.choices("abcd", k=dice.randint(2, 8))))
        count, never_lead = dice.randint(1, len(zones)), dice.sample([*zones], seed % 2 * dice.randrange(len(zones)))
        before = {str(name): frozenset(dice.sample([*zones], dice.randint(1, len(zones)))) for name in range(12)}
        after = rebalanced(zones, before, count, never_lead)
        best = min(map(crowds, itertools.combinations(zones, count)))
        assert all(crowds(hosts) == best and hosts.difference(never_lead) for hosts in after.values()), seed
        assert rebalanced(zones, after, count, never_lead) == after, seed
        for one, other in itertools.permutations(zones.keys() - never_lead, 2):
            assert zones[one] != zones[other] or loads(after)[one] - loads(after)[other] <= 1, seed
