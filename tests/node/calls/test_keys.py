"""``execute``: a value with a key is applied once (rule 39)."""

import asyncio
import contextlib
import io
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from banks import Bank
from marks import first_seeds
from nodes import DEADLINE, Cluster, Journal, book, run, until
from paxos.group.system.answers import AnswerCode
from paxos.group.system.machines import Machines
from paxos.group.system.records import SYSTEM_ID, KeyedCalls, Stamp
from paxos.group.system.skip_list import SkipList
from paxos.testing import SimCluster, simulate
from replies import change_replies
from support.alarm_causes import causes

pytestmark = pytest.mark.slow


@pytest.mark.long
@simulate(Bank, seeds=10, tuning=paxos.Tuning(checkpoint_instances=30))
async def test_each_key_counts_once_under_faults(world: SimCluster) -> None:
    async def deposit(key: str) -> int:
        while True:
            with contextlib.suppress(paxos.NotAvailable, paxos.NodeClosed, paxos.OutcomeUnknown, paxos.DiskFull):
                return await world.node(world.random.randint(1, 3)).execute(Bank.deposit(1), key=key, timeout=1)
            await world.sleep(0.05)

    count = 0
    while world.now < world.seconds:
        count += 1
        assert await asyncio.gather(deposit(f"r{count}"), deposit(f"r{count}")) == [count, count]
        await world.sleep(0.05)


@first_seeds(1)
@simulate(Bank, seeds=6, faults="network,partition,election,leadership")
async def test_a_call_outlasts_changes_of_the_leader(world: SimCluster) -> None:
    count = 0
    while world.now < world.seconds:
        count += 1
        assert await world.node(1).execute(Bank.deposit(1), timeout=60) == count
        await world.sleep(0.02)


@simulate(Bank, seeds=1, faults="none")
async def test_keys_are_kept_for_their_lifetime(world: SimCluster) -> None:
    one, two, _ = world.nodes
    await one.admin.set_key_lifetime(60)
    assert await one.execute(Bank.deposit(1), key="a", timeout=1) == 1
    await world.sleep(55)
    with pytest.raises(paxos.KeyReused, match="key 'a'") as reused:
        await two.execute(Bank.deposit(2), key="a", timeout=1)
    assert "new key" not in str(reused.value)
    assert await two.execute(Bank.deposit(1), key=b"a", timeout=1) == 1
    await world.sleep(20)
    assert await two.execute(Bank.deposit(1), key="b") == 2
    assert ((await two.status()).keys, (await two.status()).key_lifetime) == (1, 60)
    for bad in ("", 5):
        with pytest.raises(paxos.ConfigError, match="must be a str or bytes"):
            await one.execute(Bank.deposit(1), key=bad)  # type: ignore[call-overload]


@simulate(Bank, seeds=1, faults="none")
async def test_a_call_that_may_have_been_executed_is_never_called_refused(world: SimCluster) -> None:
    leader = world.leader()
    assert leader is not None
    await leader.execute(Bank.deposit(1))
    me = (await leader.status()).node_id
    world.partition([me], [node for node in (1, 2, 3) if node != me])
    call = asyncio.create_task(leader.execute(Bank.deposit(1), timeout=5))
    await world.sleep(2)
    leader._calls.group.proposals.end_all(lambda: paxos.OutcomeUnknown("as after a change of the leader"))
    with pytest.raises(paxos.OutcomeUnknown, match="NotAvailable"):
        await call


@simulate(Bank, seeds=1, faults="none")
async def test_the_limit_is_replicated_and_an_alarm_comes_before_it(world: SimCluster) -> None:
    one, two, _ = world.nodes
    assert (await one.status()).key_limit * 0.8 >= 500 * (await one.status()).key_lifetime, (
        "500 keys a second raise no alarm"
    )
    await one.admin.set_key_lifetime(60)
    await one.admin.set_key_limit(8)
    for turn in (1, 2):
        for count in range(1, 9):
            await two.execute(Bank.deposit(1), key=f"{turn} {count}")
            await world.sleep(2.5)
            assert causes(one).get("keys", 0) == turn - (count < 7)
        for call in (two.execute(Bank.deposit(1), key="new"), two.abandon("new")):
            with pytest.raises(paxos.Overloaded, match="set_key_limit"):
                await call
        assert await one.execute(Bank.deposit(1), key=f"{turn} 8") == 8 * turn
        await world.sleep(100)
    for bad in (0, 1.5, True, 10**10):
        with pytest.raises(paxos.ConfigError, match="limit of keys"):
            await one.admin.set_key_limit(bad)  # type: ignore[arg-type]


@simulate(Bank, seeds=1, faults="none")
async def test_abandon_settles_a_call_that_is_in_flight(world: SimCluster) -> None:
    one, two, _ = world.nodes
    await one.execute(Bank.deposit(1), key="done")
    world.partition([1], [2, 3])
    call = asyncio.create_task(one.execute(Bank.deposit(1), key="given up"))
    assert await two.abandon("given up") == await two.abandon(b"given up") == paxos.Outcome(applied=False)
    world.heal()
    with pytest.raises(paxos.Fenced, match="key 'given up': this key was abandoned"):
        await call
    assert (await two.abandon("done")).applied
    assert await two.execute(Bank.deposit(1), key="done") == 1
    assert await two.execute(Bank.deposit(1)) == 2
    with pytest.raises(paxos.ConfigError, match="must be a str or bytes"):
        await one.abandon(None)  # type: ignore[arg-type]


@simulate(Bank, seeds=1, faults="none")
async def test_no_call_expires_later_than_a_lifetime_after_the_present_time(world: SimCluster) -> None:
    """Otherwise a late attempt could outlast the key that ``abandon`` leaves."""
    node = world.node(1)
    await node.admin.set_key_lifetime(60)
    await node.execute(Bank.deposit(1))
    for quiet in (20, 100):
        await world.sleep(quiet)
        seen = node._calls.group.agreed.times.steady
        with patch("paxos.node.calls.attempts.KeyedCalls", wraps=KeyedCalls) as record:
            node._calls.group.proposals.batch_limit = -1  # the compiled first attempt has a test of its own
            await node.execute(Bank.deposit(1), key=str(quiet), timeout=600)
        kept, expiry = record.call_args.args[3:5]
        seen = seen if quiet < 30 else node._calls.group.agreed.times.steady  # after a long pause, it asks for the time
        assert kept + 30 * 10**9 <= expiry <= seen + 60 * 10**9


class Echo(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value


def test_clients_abandon_keys(tmp_path: Path) -> None:
    socket = f"unix:{tmp_path}/node.sock"
    applied, never = paxos.Outcome(applied=True), paxos.Outcome(applied=False)

    async def story() -> None:
        async with paxos.connect(socket) as client:
            assert (await client.abandon("a"), await client.abandon("c")) == (applied, never)
            with pytest.raises(paxos.Fenced):
                await client.execute(b"late", key="b")

    with (
        paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Echo, serve=socket) as node,
        paxos.connect_sync(socket) as client,
    ):
        node.execute(b"result", key="a")
        assert (client.abandon("a"), client.abandon("b")) == (applied, never)
        asyncio.run(story())


class Table:
    """The keys of one node, without a cluster. It is restored from a checkpoint before each instance."""

    def __init__(self, stored: int = -1) -> None:
        self.journal, self.instance, self.reading = Journal(), -1, 0
        self.applier = Machines({0: self.journal}, {0: stored}, SkipList())
        self.applier.agreed.keys.lifetime = 100

    def take(self, time: int, key: bytes, expiry: int) -> Any:
        state = io.BytesIO()
        self.applier.system.snapshot(state)
        self.applier.system.restore(io.BytesIO(state.getvalue()))
        self.instance += 1
        # The steady time leaves out a thousandth of each interval, rounded up.
        passed = time - self.applier.agreed.times.steady
        self.reading += passed + (passed > 0)
        record = KeyedCalls(0, 0, 0, 1, expiry, 0, key * 32 + b"x")
        records = [record.encode(), Stamp(clock=1, reading=self.reading).encode()]
        return self.applier.apply(self.instance, [(SYSTEM_ID, records)])[0][0].result[0]  # type: ignore[attr-defined]


def test_a_late_copy_does_not_look_like_a_new_key() -> None:
    table = Table()
    assert table.take(10, b"a", 50) == 0
    assert table.take(110, b"a", 200) == 0, "a second call, just in time"
    assert table.take(200, b"a", 200) == 0, "its next attempt"
    assert table.take(201, b"a", 200) is AnswerCode.EXPIRED
    assert (len(table.journal.values), len(table.applier.agreed.keys)) == (1, 0)


def test_a_full_table_refuses_new_keys_and_forgets_none() -> None:
    table = Table()
    table.applier.agreed.keys.set_limit(2)
    assert [table.take(10, key, 50) for key in (b"a", b"b", b"c", b"a")] == [0, 1, AnswerCode.FULL, 0]
    assert table.take(10, b"c", 50) is AnswerCode.FULL
    assert table.take(111, b"c", 150) == 2


def test_a_state_machine_that_has_stored_the_effect_invents_no_result() -> None:
    table = Table(stored=0)
    table.take(10, b"a", 50)
    assert table.take(11, b"a", 50) is AnswerCode.NOT_KEPT


class Sizes(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> object:
        assert not value.startswith(b"poison")
        return (instance,) if value == b"tuple" else [instance, len(value)]


@pytest.mark.parametrize("size", [0, 3 << 19], ids=["small", "in parts"])
def test_threads_results_and_skipped_values(tmp_path: Path, size: int) -> None:
    alarms: list[paxos.Alarm] = []
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": Sizes, "max_value": 2 << 20}
    with paxos.SyncNode.open(tmp_path, on_alarm=alarms.append, **options) as node:
        assert node.execute(bytes(size), key="a") == node.execute(bytes(size), key="a")
        assert type(node.execute(b"tuple", key="b")) is tuple
        with pytest.raises(paxos.ResultNotKept):
            node.execute(b"tuple", key="b")
        node.admin.set_key_limit(1000)
        assert (node.abandon("b"), node.abandon("d")) == (paxos.Outcome(applied=True), paxos.Outcome(applied=False))
        with pytest.raises(paxos.StateMachineFailed):
            node.execute(b"poison" + bytes(size), key="c")
        node.admin.skip(alarms[0].instance, alarms[0].index, alarms[0].checksum)  # type: ignore[arg-type]
    with paxos.SyncNode.open(tmp_path, **options) as node:
        with pytest.raises(paxos.Fenced, match="skipped"):
            node.execute(b"poison" + bytes(size), key="c")
        with pytest.raises(paxos.Fenced, match="abandoned"):
            node.execute(bytes(size), key="d")
        assert (node.abandon("c").applied, node.status().key_limit) == (False, 1000)


def test_a_client_goes_on_at_another_node(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.stop()
        sockets = [f"unix:{tmp_path}/{node}.sock" for node in (1, 2, 3)]
        for node in (1, 2, 3):
            await c.start(node, serve=sockets[node - 1])
        async with paxos.connect(sockets) as client:
            assert await client.execute(Bank.deposit(1), key="a") == await c.nodes[2].execute(Bank.deposit(1), key="a")
            with pytest.raises(paxos.InvalidValue, match="not a command of Bank"):
                await client.propose(b"this would stop all nodes")
            (connection,) = c.nodes[1]._server.connections  # type: ignore[union-attr]
            change_replies(connection, lambda data: b"" if b"$" in data else data)  # results are lost
            calls = asyncio.gather(*[client.execute(Bank.deposit(1), key=f"k{n}") for n in range(20)])
            await until(lambda: c.nodes[2].status().result().keys == 21, "the values are applied")
            await c.stop(1)
            assert sorted(await calls) == list(range(2, 22))
            many = [client.execute(Bank.deposit(1), key=f"m{n}", timeout=DEADLINE) for n in range(1000)]
            assert max(await asyncio.gather(*many)) == 1021, "a client takes 1,000 requests at once"

    run(tmp_path, story, machine=Bank, max_wait=0)
