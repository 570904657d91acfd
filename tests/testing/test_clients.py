"""Clients in the simulator: their connections, the workload ``clients``, and its checker."""

import asyncio
from dataclasses import replace

import pytest

import paxos
from paxos.errors import ConfigError, Fenced, NotAvailable, OutcomeUnknown, ResultNotKept
from paxos.recipes import Counter
from paxos.testing import NotSimulated, SimCluster, Violation
from simulation.client_calls import Declined, Notes, Request, check
from simulation.runner import Outcome, Plan, run

#: A campaign in which one of these never happens has not tested it.
FEATURES = (
    "connections broken", "connections half open", "connections stalled", "connections silent", "fail-overs",
    "batches repeated", "clients killed", "clients closed during calls", "keys taken up again", "keys abandoned",
    "keys abandoned too late", "full tables ended with Overloaded", "full tables ended with OutcomeUnknown",
    *(f"ended with {name}" for name in ("CancelledError", "Fenced", "KeyReused", "NotAvailable", "OutcomeUnknown")),
    *(f"ended with {name}" for name in ("InvalidValue", "NodeClosed", "ResultNotKept", "ValueTooLarge", "VersionRefused")),
    "requests to the leader", "stale reads after a write", "holds of writes", "holds run out",
    "histories checked", "slow timers", "batches split", "batches not begun",
    *(
        f"bursts of {call} at {where}"
        for call in ("execute", "execute with a key", "execute_many", "propose", "propose_many")
        for where in ("clients", "nodes")
    ),
    *(
        f"{call} at {where}"
        for call in ("execute", "execute with a key", "execute_many", "propose", "propose_many", "abandon", "read")
        for where in ("clients", "nodes")
    ),
)  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize(
    ("spares", "first", "seeds"),
    [(0, 0, 2), pytest.param(0, 100, 150, marks=pytest.mark.long), pytest.param(2, 300, 20, marks=pytest.mark.long)],
)
def test_every_call_keeps_its_promises_while_connections_break(spares: int, first: int, seeds: int) -> None:
    total = Outcome()
    for seed in range(first, first + seeds):
        outcome = run(Plan(seconds=3, spares=spares, groups=None, workload="clients"), seed)
        command = f"make simulate ARGS='--seeds {seed} --minutes 0.05 --spares {spares} --workload clients'"
        assert outcome.violation is None, f"{command}: {outcome.violation}"
        total.add(outcome)
    assert total.operations["connections broken"] > seeds
    if seeds > 100:
        assert [name for name in FEATURES if not total.operations[name]] == []


@pytest.mark.long
def test_a_seed_with_clients_gives_the_same_run_twice() -> None:
    plan = Plan(seconds=1, groups=1, workload="clients")
    first, second = run(plan, 1), run(plan, 1)
    assert (first.hash, first.operations) == (second.hash, second.operations)


def test_a_client_goes_on_at_the_next_simulated_node() -> None:
    async def story(cluster: SimCluster) -> None:
        client, stuck = await cluster.connect(), await cluster.connect(1)
        assert await client.execute(Counter.add("a", 1)) == 1
        await cluster.crash(1)
        assert await client.execute(Counter.add("a", 1)) == 2
        assert (await client.status()).node_id == 2
        with pytest.raises(NotAvailable, match="refused"):
            await stuck.execute(Counter.add("a", 1), timeout=1)
        await cluster.start(1)
        assert await stuck.execute(Counter.add("a", 1)) == 3
        await cluster.node(2).close()
        assert await client.execute(Counter.add("a", 1)) == 4
        assert cluster.connections.hits == {"connections": 5, "fail-overs": 2}

    with SimCluster(Counter) as cluster:
        cluster.run(story(cluster))


def test_connections_do_not_break_after_the_faults() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.sleep(1)
        client = await cluster.connect(breaks=1)
        assert await client.propose(Counter.add("a", 1)) == 1
        assert cluster.connections.hits.total() == 1
        assert 0 < cluster.loop.time() - cluster.connections.quiet_at < 0.5

    with SimCluster(Counter, seconds=1) as cluster:
        cluster.run(story(cluster))


def test_wrong_ways_to_connect_are_refused() -> None:
    with SimCluster(Counter) as cluster:
        with pytest.raises(ConfigError, match="there is no node 4"):
            cluster.run(cluster.connect(4))
        with pytest.raises(ConfigError, match="breaks=20 must be a chance"):
            cluster.run(cluster.connect(breaks=20))
        with pytest.raises(NotSimulated, match=r"cluster\.connect\(\)"):
            cluster.run(paxos.connect("unix:/run/app.sock"))


ONE = Request(1, b"<1>s", "execute", outcomes=[b"1 0"])
TWO = Request(2, b"<2>s", "execute", outcomes=[b"2 1"])
OVERLOADED = Request(3, b"<3>s", "execute_many", after=TWO, outcomes=[paxos.Overloaded()])
LONG = replace(ONE, value=b"<1>l", outcomes=[ResultNotKept()])
DECLINED = replace(ONE, value=b"<1>d", key="k", outcomes=[Declined("1 0")])
KEYED = replace(ONE, key="k", outcomes=[OutcomeUnknown()])


@pytest.mark.parametrize(
    ("notes", "entries", "words"),
    [
        (Notes([ONE]), [1, 1], "applied twice"),
        (Notes([ONE]), [1, 2], "wrong group"),
        (Notes([ONE]), [], "not that of the execution"),
        (Notes([ONE, TWO]), [2, 1], "not that of the execution"),
        (Notes([replace(ONE, outcomes=[b"2 0"])]), [1], "the result of request 2"),
        (Notes([replace(ONE, outcomes=[NotAvailable()])]), [1], "never applied, but it was"),
        (Notes([replace(KEYED, outcomes=[OutcomeUnknown(), Fenced()])]), [1], "never applied, but it was"),
        (Notes([replace(ONE, outcomes=[paxos.PaxosError()])]), [], "does not tell"),
        (Notes([LONG]), [], "was applied, but it was not"),
        (Notes([replace(LONG, value=b"<1>s")]), [1], "lost a short result"),
        (Notes([LONG]), [1], "lost the result of a call without a key"),
        (Notes([replace(ONE, least=1)]), [1], "began after 1 entries"),
        (Notes([replace(ONE, after=TWO), TWO]), [1, 2], "another order"),
        (Notes([replace(ONE, after=OVERLOADED), OVERLOADED, TWO]), [1, 2], "another order"),
        (Notes([OVERLOADED]), [3], "never applied, but it was"),
        (Notes([KEYED, replace(TWO, key="k")]), [1, 2], "two values with one key"),
        (Notes([KEYED], [("k", False)]), [1], "applied=False"),
        (Notes([KEYED], [("k", True)]), [], "applied=True"),
        (Notes([DECLINED]), [1], "not undone"),
        (Notes([DECLINED], [("k", False)]), [], "applied=False"),
        (
            Notes([replace(DECLINED, outcomes=[Declined("1 0"), Declined("1 1")]), TWO]),
            [2],
            "not that of the execution",
        ),
        (Notes([replace(DECLINED, outcomes=[Declined("1 1")])]), [], "shows 1 entries"),
    ],
)
def test_the_checker_finds_each_broken_promise(notes: Notes, entries: list[int], words: str) -> None:
    with pytest.raises(Violation, match=words):
        check(notes, entries)


@pytest.mark.parametrize("entries", [[], [1]])
def test_the_checker_allows_both_ends_of_an_unknown_outcome(entries: list[int]) -> None:
    check(Notes([replace(KEYED, outcomes=[NotAvailable(), OutcomeUnknown()])]), entries)
    check(Notes([replace(ONE, outcomes=[asyncio.CancelledError()])]), entries)
