"""``execute``: a value with a key is applied once (rule 39)."""

from __future__ import annotations

import asyncio
import contextlib
import io
from pathlib import Path
from typing import Any

import pytest

import paxos
from banks import Bank
from nodes import DEADLINE, Cluster, Journal, book, run, until
from paxos.system import keys
from paxos.system.answers import Answer, Verdict
from paxos.system.keys import keyed_value
from paxos.system.machines import Machines
from paxos.system.records import SYSTEM, Stamp
from paxos.system.skip_list import SkipList
from paxos.testing import SimCluster, simulate


@simulate(Bank, seeds=10, checkpoint_instances=30)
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


@simulate(Bank, seeds=6, faults="network,partition,election,mastership")
async def test_a_call_outlasts_changes_of_the_master(world: SimCluster) -> None:
    count = 0
    while world.now < world.seconds:
        count += 1
        assert await world.node(1).execute(Bank.deposit(1), timeout=60) == count
        await world.sleep(0.02)


@simulate(Bank, seeds=1, faults="none")
async def test_keys_are_kept_for_their_lifetime(world: SimCluster) -> None:
    one, two, _ = world.nodes
    await one.set_key_lifetime(60)
    assert await one.execute(Bank.deposit(1), key="a", timeout=1) == 1
    await world.sleep(55)
    with pytest.raises(paxos.KeyReused, match="key 'a'"):
        await two.execute(Bank.deposit(2), key="a")
    assert await two.execute(Bank.deposit(1), key=b"a", timeout=1) == 1
    await world.sleep(20)
    assert await two.execute(Bank.deposit(1), key="b") == 2
    assert (two.status().keys, two.status().key_lifetime) == (1, 60)
    for bad in ("", 5):
        with pytest.raises(paxos.ConfigError, match="must be a str or bytes"):
            await one.execute(Bank.deposit(1), key=bad)  # type: ignore[call-overload]


@simulate(Bank, seeds=1, faults="none")
async def test_a_call_that_may_have_been_executed_is_never_called_refused(world: SimCluster) -> None:
    master = world.master()
    assert master is not None
    await master.execute(Bank.deposit(1))
    me = master.status().node_id
    world.partition([me], [node for node in (1, 2, 3) if node != me])
    call = asyncio.create_task(master.execute(Bank.deposit(1), timeout=5))
    await world.sleep(2)
    master._group.proposals.end_all(lambda: paxos.OutcomeUnknown("as after a change of the master"))
    with pytest.raises(paxos.OutcomeUnknown, match="NotAvailable"):
        await call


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
        records = [keyed_value(key, 1, expiry, 0, b"x").encode(), Stamp(clock=1, reading=self.reading).encode()]
        return self.applier.apply(self.instance, [(SYSTEM, records)])[0][0]


def test_a_late_copy_does_not_look_like_a_new_key() -> None:
    table = Table()
    assert table.take(10, b"a", 50) == Answer(Verdict.DONE, 0)
    assert table.take(110, b"a", 200) == Answer(Verdict.DONE, 0), "a second call, just in time"
    assert table.take(200, b"a", 200) == Answer(Verdict.DONE, 0), "its next attempt"
    assert table.take(201, b"a", 200).verdict is Verdict.EXPIRED
    assert (len(table.journal.values), len(table.applier.agreed.keys)) == (1, 0)


def test_a_full_table_refuses_new_keys_and_forgets_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "MAX_KEYS", 2)
    table = Table()
    assert [table.take(10, key, 50).verdict.name for key in (b"a", b"b", b"c", b"a")] == [
        "DONE",
        "DONE",
        "FULL",
        "DONE",
    ]
    assert table.take(111, b"c", 150) == Answer(Verdict.DONE, 2)


def test_a_state_machine_that_has_stored_the_effect_invents_no_result() -> None:
    table = Table(stored=0)
    table.take(10, b"a", 50)
    assert table.take(11, b"a", 50).verdict is Verdict.NOT_KEPT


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
        with pytest.raises(paxos.StateMachineFailed):
            node.execute(b"poison" + bytes(size), key="c")
        node.skip(alarms[0].instance, alarms[0].place, alarms[0].checksum)  # type: ignore[arg-type]
    with paxos.SyncNode.open(tmp_path, **options) as node, pytest.raises(paxos.Fenced, match="skipped"):
        node.execute(b"poison" + bytes(size), key="c")


def test_a_client_goes_on_at_another_node(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.stop()
        sockets = [f"unix:{tmp_path}/{node}.sock" for node in (1, 2, 3)]
        for node in (1, 2, 3):
            await c.start(node, serve=sockets[node - 1])
        async with paxos.connect(sockets) as client:
            assert await client.execute(Bank.deposit(1), key="a") == await c.nodes[2].execute(Bank.deposit(1), key="a")
            with pytest.raises(paxos.InvalidValue, match="no command of Bank"):
                await client.propose(b"this would stop all nodes")
            (connection,) = c.nodes[1]._server.connections  # type: ignore[union-attr]
            answer = connection.answer
            connection.answer = lambda data, cost: answer(b"" if b"$" in data else data, cost)  # results are lost
            calls = asyncio.gather(*[client.execute(Bank.deposit(1)) for _ in range(20)])
            await until(lambda: c.nodes[2].status().keys == 21, "the values are applied")
            await c.stop(1)
            assert sorted(await calls) == list(range(2, 22))
            session = await client.open_session(timeout=DEADLINE)
            many = [client.propose(Bank.deposit(1), token=session.token(), timeout=DEADLINE) for _ in range(1000)]
            assert max(await asyncio.gather(*many)) == 1021, "a session takes 1,000 requests at once"

    run(tmp_path, story, machine=Bank, max_wait=0)
