"""Each fault of the simulator must have its effect. A campaign would also pass with faults that do nothing."""

from contextlib import closing
from fnmatch import fnmatchcase
from functools import partial
from itertools import combinations
from random import Random
from unittest.mock import Mock

import pytest

from calls import Call, leader_of
from model_checking import _sim_access
from paxos.errors import ConfigError
from paxos.testing.cluster import MS, SECOND, Cluster
from paxos.testing.faults import CAMPAIGN_ONLY, GROUPS, KINDS, LENGTHS, MAX_RUNS, Fault, Faults, draw, fewest
from paxos.testing.simcluster import fault_kinds, schedule_for
from simulation.all_faults import AllFaults
from simulation.workload import Registers

#: A kind and a number: the calls to the world or the nodes that end, at the beginning | at the end. Node 2 has the index 1.
EFFECTS = {
    "loss 1": "network(loss=0.[1-9]) | network(loss=0.0)",
    "duplicate 5": "network(duplicate=0.[1-9]) | network(duplicate=0.0)",
    "late 14": "network(late=(0.[1-9], ?000000)) | network(late=(0.0, 0))",
    "corrupt 1": "network(corrupt=0.0[1-9]) | network(corrupt=0.0)",
    "slow 3": "network(delay=(??0000, ?000000)) | network(delay=(?0000, ?00000))",
    "picky 23": "picky({16: 0.*, 18: 0.??}) | picky({})",
    "reset 2051": "reset(0, 1) reset(2, 1) |",
    "forged 1": "forge(<*, 1, 2, *) |",
    "isolate 0": "| heal()",
    "kill 0": "crash(2, power=False) |",
    "power-in-call 15": "crash(2, power=True, within=3) |",
    "power-all 0": "crash(1, power=True) crash(2, power=True) crash(3, power=True) |",
    "pause 0": "pause(1, 50000000) |",
    "pause-python 0": "pause_python(1, True) | pause_python(1, False)",
    "sleepy 5": "sleepy(0.[1-9], ?000000) | sleepy(0.0, 0)",
    "disk-slow 3": "disk(1, low=?00000, high=?000000) | disk(1, low=?00000, high=?00000)",
    "disk-hang 0": "disk(1, hang=50000000) |",
    "disk-full 4": "disk(1, full=True, free_bytes=0) | disk(1, full=False)",
    "sync-fails 3": "disk(1, fails=False, directory_fails=True) |",
    "sync-fails 4": "disk(1, fails=True, directory_fails=False) |",
    "read-fails 0": "disk(1, read_fails=True) tolerate(*CorruptCheckpoint*) |",
    "spare 0": "spare(1) |",
    "drift 411": "clock(1, ppm=-190) |",
    "jump 23": "clock(1, jump=1000000000) |",
    "stand 0": "stand(1, 0) |",
    "flip 0": "flip(1) |",
    "wipe 0": "crash(2) wipe(2) |",
    "contradict 0": "crash(2) folder(1) |",
    "rollback 1": "snapshot(1) | crash(2) known_position(1, (1, 2, 3))",  # nobody has heard more, so the disk stays
    "clone 1": "clone(?2, 1], together=False) | end_copies()",
    "clone 256": "clone(?2, 3], together=True) | end_copies()",
    "addresses 4": "addresses(1, {3: 0, 1: 2}, members=False) crash(2) | addresses(1) crash(2)",
    "addresses 3": "addresses(1, {1: 2}, members=True) crash(2) | addresses(1) crash(2)",
    "release 4": "release(1, newer=True, only=True) crash(2) | release(1, newer=True, only=False) crash(2)",
    "release 3": "release(1, newer=True, only=False) crash(2) | release(1, newer=False, only=False) crash(2)",
}


class Spy:
    """Notes the calls that change an object."""

    def __init__(self, inner: object, calls: list[str]) -> None:
        self.inner, self.calls = inner, calls

    def __getattr__(self, name: str) -> object:
        def call(*args: object, **named: object) -> object:
            words = [str(getattr(each, "id", each))[:40] for each in args] + [f"{key}={named[key]}" for key in named]
            self.calls.append(f"{name}({', '.join(words)})")
            return found(*args, **named)

        found = getattr(self.inner, name)
        if name == "world":
            return Spy(found, self.calls)
        return (
            call
            if callable(found) and name not in ("call_at", "cut", "end", "run_number", "incarnation", "rows")
            else found
        )


@pytest.mark.parametrize("case", EFFECTS)
def test_a_fault_acts_at_its_time_and_is_undone(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (kind, number), calls = case.split(), []
    monkeypatch.setattr(
        "simulation.all_faults.forge", lambda world, *args: Spy(_sim_access, calls).forge(world.inner, *args)
    )
    with closing(Cluster(lambda node, before: Registers())) as cluster:
        assert cluster.run_until(Call(leader_of(cluster), b"set:k:v:").done, 10)
        faults, begin = AllFaults(Spy(cluster, calls)), cluster.now + 10 * MS
        cluster.when_ended(faults.ended)
        faults.play([Fault(at * MS, kind, 2, 50 * MS, int(number)) for at in (10, 80)])
        cluster.run(0.059)
        assert cluster.replicas[1].up == (kind not in ("kill", "power-all"))
        calls.append("|")
        cluster.run(0.01)
        assert fnmatchcase(" ".join(calls), EFFECTS[case]), " ".join(calls)
        assert all(replica.up for replica in cluster.replicas)
        assert [*faults.rotten] == [2] * (kind in ("flip", "wipe", "contradict"))
        faults.stop()
        cluster.run(0.02)
        assert (faults.hits, faults.log, faults.during_bootstrap) == ({kind: 1}, [(begin, begin + 50 * MS, kind, 2)], 0)


@pytest.mark.parametrize(
    ("kind", "unreachable"),
    [
        ("isolate", "2345 1 1 1 1"),
        ("minority", "245 13 245 13 13"),
        ("split", "25 134 25 25 134"),
        ("one-way", "34 - - - -"),
        ("quorum-loss", "- 345 245 235 234"),
        ("constrained", "2345 - - - -"),
        ("chained", "245 134 25 12 13"),
        ("flap", "34 - 1 1 -"),
    ],
)
def test_whom_each_of_five_nodes_cannot_reach(kind: str, unreachable: str) -> None:
    cluster = Mock(replicas=[Mock(index=node) for node in "12345"], **{"world.now": 0})
    cluster.cut = partial(Cluster.cut, cluster)
    (faults := Faults(cluster))._begin(Fault(0, kind, 1, SECOND, 9))
    cuts = sorted({call.args for call in cluster.world.cut.mock_calls})
    assert ["".join(b for a, b in cuts if a == node) or "-" for node in "12345"] == unreachable.split()
    assert [call.args[0] // SECOND for call in cluster.world.call_at.mock_calls] == [1] * (1 + (kind == "flap"))
    for number in 2, 3, 4, 6:
        faults._begin(Fault(0, kind, 1, MS, number))
    for call, heals in zip(cluster.world.call_at.mock_calls[-4:], (0, 1, 1, 2), strict=True):
        call.args[1]()
        assert cluster.world.heal.call_count == heals, "the newest partition heals all, and so does an odd one"


@pytest.mark.parametrize("kinds", [KINDS, *GROUPS.values()], ids=["all", *GROUPS])
def test_schedules_have_the_requested_kinds_and_density(kinds: tuple[str, ...]) -> None:
    schedules = [draw(Random(seed), 3, 50 * SECOND, kinds, SECOND) for seed in range(20)]
    faults = [fault for schedule in schedules for fault in schedule]
    assert 900 < len(faults) < 1500
    assert {fault.kind for fault in faults} == set(kinds)
    assert {fault.target for fault in faults} == ({0} if kinds == ("transfer",) else {0, 1, 2, 3})
    assert max(fault.number for fault in faults).bit_length() == 16
    for fault in faults:
        low, high = LENGTHS.get(fault.kind, (1, 2500))
        assert 0 < fault.at < 50 * SECOND
        assert low * MS <= fault.length <= high * MS
    for group in GROUPS.values():
        assert kinds == group or not all(any(fault.kind in group for fault in each) for each in schedules)


def test_users_get_all_faults_but_those_of_the_campaign() -> None:
    drawn = {fault.kind for seed in range(40) for fault in schedule_for(seed, 3, 50, fault_kinds("all"))}
    assert drawn == {*KINDS} - {*CAMPAIGN_ONLY}
    with pytest.raises(ConfigError, match="unknown fault 'forged'"):
        fault_kinds("forged")
    with pytest.raises(ConfigError, match="'forged': remove it from the schedule"):
        Faults(Mock(replicas=[Mock()]))._begin(Fault(0, "forged", 1, MS))


def test_the_search_finds_the_faults_that_matter_or_gives_up() -> None:
    for needed in (each for size in range(7) for each in combinations(range(7), size)):
        assert fewest(range(7), lambda some, needed=needed: some if {*needed} <= {*some} else None) == [*needed]
    passes = Mock(return_value=None)
    assert (fewest(range(MAX_RUNS), passes), passes.call_count) == (None, MAX_RUNS)
