"""``@simulate`` as users see it: seeds, faults, failures that are shrunk, and wrong use."""

import asyncio
import os
import random
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

import paxos
from paxos.errors import ConfigError
from paxos.testing import (
    Diverged,
    NothingChosen,
    SimCluster,
    SimulationFailed,
    Violation,
    simulate,
)
from sources import TOP
from user_machines import Counter, clients

MakeSimCluster = Callable[..., SimCluster]


# -- determinism of the simulation itself

SCRIPT = """
import sys
sys.path.insert(0, sys.argv[1])
from paxos.testing import simulate
from user_machines import Counter, clients
simulation = simulate(Counter, seeds=5, seconds=5)(clients)
print([simulation.run(seed).hashes[seed] for seed in range(5)])
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_seed_gives_the_same_run_in_every_process() -> None:
    simulation = simulate(Counter, seeds=5, seconds=5)(clients)
    here = [[simulation.run(seed).hashes[seed] for seed in range(5)] for _ in range(2)]
    assert here[0] == here[1]
    assert len(set(here[0])) == 5
    for hash_seed in ("0", "17"):
        run = subprocess.run(
            [sys.executable, "-c", SCRIPT, str(TOP / "tests" / "support")],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(TOP)},
            capture_output=True,
            text=True,
            check=True,
        )
        assert run.stdout.strip() == str(here[0])


def test_random_follows_the_seed_and_is_restored_afterwards() -> None:
    drawn: list[float] = []

    @simulate(Counter, seeds=[3], faults="none")
    async def draws(cluster: SimCluster) -> None:
        await cluster.propose(b"1")
        drawn.append(random.random())

    random.seed(5)
    expected = random.Random(5).random()
    draws()
    draws()
    assert drawn[0] == drawn[1]
    assert random.random() == expected


# -- @simulate


@pytest.mark.long
def test_a_correct_state_machine_passes() -> None:
    seen: set[int] = set()

    def invariant(cluster: SimCluster, node: int) -> bool:
        seen.add(node)
        return bool(cluster.machine(node).total >= 0)

    simulation = simulate(Counter, seeds=10, seconds=8, invariant=invariant)(clients)
    simulation()
    report = simulation.report
    assert report.seeds == 10
    assert report.seconds > 10 * 8
    assert report.faults.total() > 50
    assert len(report.faults) > 10
    assert report.values > 200
    assert seen == {1, 2, 3}
    assert re.fullmatch(r"10 seeds, [\d.,]+ simulated s, \d+ faults, [\d,]+ values chosen", str(report))


def planted(seeds: int = 40) -> Any:
    """A client that repeats a proposal whose outcome is unknown."""

    @simulate(Counter, seeds=seeds, faults="crash,partition", seconds=5)
    async def pays_twice(cluster: SimCluster) -> None:
        paid = 0
        while cluster.now < cluster.seconds:
            while True:
                try:
                    await cluster.propose(b"1", timeout=1)
                    break
                except paxos.PaxosError:
                    await cluster.sleep(0.1)
            paid += 1
            await cluster.sleep(0.05)
        await cluster.settle()
        assert cluster.machine(1).total == paid, "paid twice"

    return pays_twice


@pytest.mark.long
def test_a_planted_bug_is_found_shrunk_and_repeated() -> None:
    pays_twice = planted()
    with pytest.raises(SimulationFailed, match="paid twice") as caught:
        pays_twice()
    failure = caught.value
    assert isinstance(failure.__cause__, AssertionError)
    whole = pays_twice.schedule(failure.seed)
    assert 1 <= len(failure.schedule) <= len(whole) // 2, "a few faults are enough"
    assert [whole[number] for number in failure.keep] == failure.schedule
    text = str(failure)
    assert f"pays_twice fails with seed {failure.seed}" in text
    assert all(str(fault) in text for fault in failure.schedule)
    assert f"--paxos-seed {failure.seed} --paxos-keep {','.join(map(str, failure.keep))}" in text.splitlines()[-1]
    with pytest.raises(SimulationFailed, match="paid twice") as again:
        pays_twice.run(failure.seed, keep=failure.keep)
    assert again.value.keep == failure.keep
    assert f"pays_twice.run({failure.seed}, keep={failure.keep})" in str(again.value)
    assert pays_twice.run(failure.seed, keep=[]).faults.total() == 0


def test_a_broken_invariant_is_reported() -> None:
    def small(cluster: SimCluster, node: int) -> bool:
        return bool(cluster.machine(node).total < 10)

    with pytest.raises(SimulationFailed, match=r"the invariant does not hold on node [123]") as caught:
        simulate(Counter, seeds=3, invariant=small)(clients)()
    assert caught.value.keep == []
    assert "It needs no faults." in str(caught.value)


class Local(Counter):
    """Its answers depend on state outside the replica."""

    def apply(self, instance: int, value: bytes) -> int:
        return super().apply(instance, value) + id(self)


class Shared(paxos.StateMachine):
    """The state belongs to the class by mistake, so all replicas in a process share it."""

    totals: list[int] = []  # noqa: RUF012  # that is the mistake

    def apply(self, instance: int, value: bytes) -> int:
        self.totals.append(int(value))
        return len(self.totals)


class Silent(Local):
    """The same mistake, but the answers do not show it."""

    def apply(self, instance: int, value: bytes) -> int:
        self.total += id(self)
        return 0


class Raises(Counter):
    def apply(self, instance: int, value: bytes) -> int:
        raise KeyError("no such account")


@pytest.mark.parametrize(
    ("machine", "voters", "told"),
    [
        (Local, None, "Diverged: Local: replicas differ at instance"),
        (Local, [1, 2, 3], "Local of group 1: replicas differ"),
        (Shared, None, "Diverged: Shared"),
        (Silent, None, r"Diverged: Silent: .*digest \d+ on node"),
        (Silent, [1, 2], "Silent of group 'shop': replicas differ"),
        (Raises, None, "the state machine of node [123] raised: KeyError"),
    ],
)
def test_a_wrong_state_machine_is_found_in_any_group(machine: type, voters: list[int] | None, told: str) -> None:
    @simulate(None if voters else machine, kinds={"k": machine}, seeds=1, faults="none", seconds=0)
    async def story(cluster: SimCluster) -> None:
        group = await cluster.node(1).create_group("shop", kind="k", voters=voters) if voters else cluster
        await group.propose(b"1")

    with pytest.raises(SimulationFailed, match=told) as caught:
        story()
    assert isinstance(caught.value.__cause__, Diverged) or machine is Raises


def test_a_failure_that_does_not_repeat_is_reported_as_such() -> None:
    runs: list[int] = []

    @simulate(Counter, seeds=1)
    async def only_once(cluster: SimCluster) -> None:
        await cluster.propose(b"1")
        runs.append(1)
        assert len(runs) != 1

    with pytest.raises(SimulationFailed, match="did not fail in this way"):
        only_once()


def test_pytest_fail_counts_as_a_failure() -> None:
    @simulate(Counter, seeds=1, faults="none")
    async def fails(cluster: SimCluster) -> None:
        pytest.fail("by hand")

    with pytest.raises(SimulationFailed, match="Failed: by hand"):
        fails()


def test_another_outcome_of_the_test_runner_is_not_a_failure() -> None:
    class Skipped(BaseException): ...

    @simulate(Counter, seeds=1, faults="none")
    async def skips(cluster: SimCluster) -> None:
        raise Skipped

    with pytest.raises(Skipped):
        skips()


def test_a_test_that_chooses_no_value_fails() -> None:
    @simulate(Counter, seeds=3, faults="none")
    async def idle(cluster: SimCluster) -> None:
        await cluster.sleep(1)

    with pytest.raises(NothingChosen, match="idle: no value was chosen"):
        idle()


def test_a_test_body_that_hangs_fails() -> None:
    @simulate(Counter, seeds=1, faults="none", limit=5)
    async def hangs(cluster: SimCluster) -> None:
        await asyncio.Event().wait()

    with pytest.raises(SimulationFailed, match=r"NotEnded: not ended within 5 simulated seconds; it waits in .*hangs"):
        hangs()


def test_settle_fails_after_its_time_limit(sim_cluster: MakeSimCluster) -> None:
    cluster = sim_cluster(Counter)

    async def story() -> None:
        await cluster.propose(b"1")
        cluster.cluster.world.pause(0, 50_000_000_000)
        await cluster.node(2).propose(b"1", timeout=30)
        await cluster.settle(within=5)

    with pytest.raises(Violation, match="the nodes have not caught up 5 s after the last fault: node 1"):
        cluster.run(story())


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ({"seeds": 0}, "seeds=0: give at least one seed"),
        ({"seeds": []}, "at least one seed"),
        ({"seeds": [-1]}, "none below 0"),
        ({"seeds": True}, "must be a number of seeds"),
        ({"seeds": "12"}, "must be a number of seeds"),
        ({"faults": "crush"}, "unknown fault 'crush'; there are: all, none, the groups network, .*kill-in-call"),
        ({"faults": ["crash", "x"]}, "unknown fault 'x'"),
        ({"nodes": 0}, "1 to 31 nodes"),
        ({"seconds": -1}, "seconds=-1"),
        ({"window": 4}, "write tuning=paxos.Tuning"),
        ({"tuning": {"window": 4}}, "must be a paxos.Tuning"),
        ({"windows": 1}, "unknown option 'windows'"),
    ],
)
def test_wrong_parameters_of_simulate_are_refused_at_once(parameters: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        simulate(Counter, **parameters)


def test_other_misuse_of_the_simulation_is_refused(sim_cluster: MakeSimCluster) -> None:
    with pytest.raises(ConfigError, match="must be a class"):
        simulate(Counter())  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="async def"):
        simulate(Counter)(lambda cluster: None)  # type: ignore[arg-type, return-value]

    async def lonely() -> None: ...

    with pytest.raises(TypeError, match="the cluster as its first parameter"):
        simulate(Counter)(lonely)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="no fault 9999"):
        simulate(Counter)(clients).run(1, keep=[9999])
    with pytest.raises(ConfigError, match="seed=-1"):
        sim_cluster(Counter, seed=-1)
    with pytest.raises(ConfigError, match="made a int for id 0"):
        sim_cluster(int)
    cluster = sim_cluster(Counter)
    with pytest.raises(ConfigError, match="there is no node 4; there are 1 to 3"):
        cluster.node(4)
    for groups in ([[1]], [[1, 2], [2, 3]]):
        with pytest.raises(ConfigError, match="partition"):
            cluster.partition(*groups)


@pytest.mark.long
def test_the_simulator_is_imported_only_on_demand() -> None:
    code = (
        "import sys, paxos\n"
        "assert 'paxos.testing' not in sys.modules\n"
        "import paxos.testing, paxos.testing.plugin\n"
        "assert 'paxos.testing._sim' not in sys.modules\n"
        "from paxos.testing import *\n"
        "assert callable(simulate) and callable(check_determinism)\n"
        "assert set(paxos.testing.__all__) <= set(dir(paxos.testing))\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, env={**os.environ, "PYTHONPATH": str(TOP)})
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        paxos.testing.nonsense  # noqa: B018


def test_a_test_sees_the_state_and_the_values_of_a_tenant() -> None:
    class Last(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> None:
            self.value = value

    async def story(cluster: SimCluster) -> None:
        for name in ("bank", "shop"):
            await (await cluster.node(1).create_group(name, kind="last")).propose(name.encode())
        await cluster.settle()
        assert cluster.machine(3, group="shop").value == b"shop"
        assert [values for values in cluster.history_of("shop") if values] == [[b"shop"]]
        with pytest.raises(paxos.ConfigError, match="name a group"):
            cluster.machine(1)
        with pytest.raises(paxos.ConfigError, match="no state machine 1"):
            cluster.machine(1, 1, group="shop")
        with pytest.raises(paxos.InvalidValue, match="without state_machine="):
            await cluster.propose(b"1")

    with SimCluster(kinds={"last": Last}) as cluster:
        cluster.run(story(cluster))
    with pytest.raises(paxos.ConfigError, match="must give each state machine a name"):
        SimCluster(kinds=[Last])  # type: ignore[arg-type]
