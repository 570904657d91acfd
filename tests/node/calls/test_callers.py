"""``execute`` without a key, and ``execute_many``: a batch is applied once (rule 39)."""

import asyncio
import io
import itertools
import math
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import pytest

import paxos
from banks import Bank
from fake_node import Fake, told
from marks import first_seeds, long_cases
from nodes import Cluster, Journal, book, run, until
from paxos.errors import ValueTooLarge
from paxos.group.calls._caller import Numbers
from paxos.group.system import caller_table as callers
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.machines import Machines
from paxos.group.system.records import CALLS_ID, SYSTEM_ID, Calls, Stamp
from paxos.group.system.skip_list import SkipList
from paxos.remote.rpc.replies import encode
from paxos.testing import SimCluster, simulate
from replies import change_replies

pytestmark = pytest.mark.slow

SECOND = 10**9


def batch(number: int, watermark: int, expiry: int, *values: bytes, caller: bytes = b"a") -> list[bytes]:
    return [Calls(0, 0, len(values), caller * 16, number, watermark, expiry * SECOND, b"").encode(), *values]


class Table:
    """The callers of one node, without a cluster. With ``restores``, it reads a checkpoint before each instance."""

    def __init__(self, stored: int = -1, machine: Any = None, *, restores: bool = True) -> None:
        self.restores = restores
        self.journal, self.instance = machine or Journal(), -1
        self.applier = Machines({0: self.journal}, {0: stored}, SkipList())

    @property
    def callers(self) -> callers.CallerTable:
        return self.applier.system.callers

    def take(self, seconds: int, run: list[bytes]) -> list[Any]:
        """Returns the answers to the records in ``run``."""
        state, size = io.BytesIO(), self.callers.size
        self.applier.system.snapshot(state)
        if self.restores:
            self.applier.system.restore(io.BytesIO(state.getvalue()))
        assert self.callers.size in (size, 0)
        self.instance += 1
        stamp = Stamp(clock=1, reading=seconds * SECOND).encode()
        answers = self.applier.apply(self.instance, [(CALLS_ID, run), (SYSTEM_ID, [stamp])])[0]
        return [answer for answer in answers if answer is not None]


def done(*results: object) -> Answer:
    return Answer(AnswerCode.DONE, list(results))


def test_copies_of_a_batch_get_the_first_results() -> None:
    table, first, second = Table(), batch(0, 0, 50, b"x", b"y"), batch(1, 0, 50, b"x", b"y")
    assert table.take(0, second + first + second) == [done(0, 1), done(2, 3), done(0, 1)]
    assert table.take(1, first + batch(0, 0, 50, b"z", caller=b"b")) == [done(2, 3), done(4)]


def test_an_acknowledged_batch_is_never_applied_again() -> None:
    table, first = Table(), batch(0, 0, 50, b"x")
    assert table.take(0, first + batch(1, 1, 50, b"y")) == [done(0), done(1)]
    assert table.take(1, first) == [Answer(AnswerCode.ACKNOWLEDGED)]
    table.take(2, batch(9000, 9000, 50, b"z"))
    assert [row[2:] for row in table.callers.decided()] == [(9000, [9000])]


def test_a_late_copy_does_not_look_like_a_new_caller() -> None:
    table, long = Table(), batch(0, 0, 100, b"x")
    table.take(0, batch(1, 0, 10, b"y") + long + batch(2, 0, 10, b"z"))
    assert table.take(50, long) == [done(1)], "the shorter calls of the same caller have expired"
    assert table.take(102, long) == [Answer(AnswerCode.EXPIRED)]
    assert (len(table.journal.values), len(table.callers), table.callers.size) == (3, 0, 0)


@pytest.mark.parametrize("seed", range(5))
def test_a_running_table_decides_like_a_restored_one(seed: int) -> None:
    """A running table remembers its last caller and its first expiry. A checkpoint has neither."""
    draw, running, restored = random.Random(seed), Table(restores=False), Table()
    for now in range(200):
        number, expiry = draw.randrange(6), now + draw.choice([0, 1, 3, 20])
        run = batch(number, draw.randint(0, number), expiry, b"x", caller=draw.choice([b"a", b"a", b"b", b"c"]))
        run += batch(number, 0, now, b"y", caller=b"d") * draw.randrange(2)
        assert running.take(4 * (now // 4), run) == restored.take(4 * (now // 4), run)
        assert running.callers.decided() == restored.callers.decided()


def test_values_in_a_batch_are_never_taken_for_records() -> None:
    table, values = Table(), [Stamp(version=9).encode(), batch(7, 7, 50, b"x")[0], b""]
    assert table.take(0, batch(0, 0, 50, *values)) == [done(0, 1, 2)]
    for bad in (batch(1, 2, 50, b"x"), batch(callers.WINDOW_BATCHES, 0, 50, b"x"), batch(1, 0, 50, b"x")[:1], [b"x"]):
        assert table.take(0, bad) == [Answer(AnswerCode.MALFORMED)]
    assert len(table.journal.values) == 3


def test_a_state_machine_that_has_stored_the_effect_invents_no_result() -> None:
    table = Table(stored=0)
    table.take(0, batch(0, 0, 50, b"x"))
    assert table.take(1, batch(0, 0, 50, b"x")) == [Answer(AnswerCode.NOT_KEPT, [AnswerCode.NOT_KEPT])]


class Echo(paxos.StateMachine):
    """Returns its state itself for ``state``, which later values change."""

    def __init__(self) -> None:
        self.values: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> object:
        assert not value.startswith(b"poison")
        self.values.append(value[:10])
        return {b"state": self.values, b"tuple": (), b"none": None, b"true": True}.get(value, value[:5000])


def test_kept_results_are_copies_and_have_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "RESULT_BUDGET_BYTES", 3000)
    table, odd = Table(machine=Echo()), batch(0, 0, 50, b"tuple", bytes(5000), b"none", b"true", b"state")
    table.take(0, odd)
    seen = table.journal.values.copy()
    large = [batch(number, 0, 50, bytes(1000), caller=b"b") for number in range(3)]
    assert [table.take(0, each) for each in large] == [[done(bytes(1000))]] * 3
    assert table.take(0, large[0])[0].result == [AnswerCode.NOT_KEPT]
    assert table.take(0, odd)[0].result == [AnswerCode.NOT_KEPT, AnswerCode.NOT_KEPT, None, True, seen]
    assert len(table.journal.values) == 8


def test_a_straggler_holds_the_watermark_but_no_other_batch() -> None:
    numbers, ids = Numbers(), iter([b"a", b"b"])
    straggler = numbers.open(ids.__next__)
    for number in range(1, callers.WINDOW_BATCHES + 2):
        ticket = numbers.open(ids.__next__)
        later = number - callers.WINDOW_BATCHES
        assert numbers.name(ticket) == ((b"a", number, 0) if later < 0 else (b"b", later, later))
        numbers.close(ticket)
    assert numbers.name(straggler) == (b"a", 0, 0)


@first_seeds(1)
@simulate(Bank, seeds=4, faults="network,partition,election,leadership", tuning=paxos.Tuning(checkpoint_instances=30))
async def test_calls_that_share_batches_count_once_under_faults(world: SimCluster) -> None:
    node, balances = world.node(1), []

    async def one_by_one(pause: float) -> None:
        while world.now < world.seconds:
            balances.extend(await asyncio.gather(*[node.execute(Bank.deposit(1), timeout=60) for _ in range(3)]))
            await world.sleep(pause)

    async def many() -> None:
        while world.now < world.seconds:
            results = await node.execute_many([Bank.deposit(1)] * 3, timeout=60)
            assert results == sorted(results)
            balances.extend(results)
            await world.sleep(0.11)

    await asyncio.gather(one_by_one(0.05), one_by_one(0.07), many())
    assert sorted(balances) == list(range(1, len(balances) + 1))


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_many_tasks_keep_several_batches_in_flight(world: SimCluster) -> None:
    node = world.node(1)
    await asyncio.gather(*[node.execute(Bank.deposit(0)) for _ in range(3)])
    assert sorted(await asyncio.gather(*[node.execute(Bank.deposit(1)) for _ in range(1000)])) == [*range(1, 1001)]
    ((*_, unacknowledged),) = node._calls.group.applier.machines.system.callers.decided()
    assert len(unacknowledged) >= 3


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_calls_of_one_iteration_share_a_batch_and_leave_nothing_behind(world: SimCluster) -> None:
    node = world.node(1)
    await asyncio.gather(*[node.execute(Bank.deposit(0)) for _ in range(3)])
    table = node._calls.group.applier.machines.system.callers
    before = table.decided()[0][3][-1]
    calls = [asyncio.create_task(node.execute(Bank.deposit(1))) for _ in range(100)]
    await asyncio.sleep(0)
    calls.pop(0).cancel()
    assert await asyncio.gather(*calls) == list(range(1, 100)), "the cancelled call was not sent yet"
    assert table.decided()[0][3][-1] <= before + 2
    world.partition([1], [2, 3])
    calls = [asyncio.create_task(node.execute(Bank.deposit(0), timeout=seconds)) for seconds in (1, 1, 1, 3)]
    await world.sleep(0.1)
    calls.pop().cancel()
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(error, paxos.OutcomeUnknown | paxos.NotAvailable) for error in errors)
    assert len(set(map(id, errors))) == 3
    await world.sleep(5)
    world.heal()
    assert await node.execute(Bank.deposit(0)) == 99
    ((_, _, watermark, batches),) = table.decided()
    assert (batches, (await node.status()).keys) == ([watermark], 0)


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_a_batch_in_doubt_is_repeated_under_its_name(world: SimCluster) -> None:
    node = world.node(1)
    assert await node.execute(Bank.deposit(0)) == 0
    calls = asyncio.gather(node.execute(Bank.deposit(1)), node.execute_many([Bank.deposit(1)] * 2))
    await asyncio.sleep(0)
    assert len(node._calls.group.proposals.waiting) >= 2
    node._calls.group.proposals.end_all(lambda: paxos.OutcomeUnknown("as after a change of the leader"))
    assert await calls == [1, [2, 3]]
    assert await node.execute(Bank.deposit(0)) == 3


@simulate(Echo, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16), check_results=False)
async def test_a_first_attempt_has_the_same_record_on_both_paths(world: SimCluster) -> None:
    node = world.node(1)
    proposals, applier = node._calls.group.proposals, node._calls.group.applier
    await node.execute(b"a")
    limit, table = proposals.batch_limit, applier.machines.system.callers
    for values, timeout in itertools.product(([b"a"], [b"a", b"b"]), (1, 30.0, math.inf)):
        calls: list[asyncio.Future[Any]] = []
        applier.calls = spy = MagicMock(wraps=table)
        for fast in (True, False):  # both at the same simulated time
            proposals.batch_limit, proposals.collector.alone = limit if fast else -1, False
            with patch("paxos.node.calls.attempts.Calls", wraps=Calls) as made_in_python:
                for value in values:
                    calls.append(asyncio.get_running_loop().create_future())
                    node._calls.execute(calls[-1], value, None, timeout, None)
                proposals.collector.send()
            assert made_in_python.called != fast
        proposals.batch_limit = limit
        assert await asyncio.gather(*calls) == values * 2
        compiled, general = (call.args[0] for call in spy.enter.call_args_list)
        *head, number, watermark, expiry = Calls.LAYOUT.unpack_from(compiled)
        assert general == Calls.LAYOUT.pack(*head, number + 1, watermark, expiry) + compiled[Calls.LAYOUT.size :]


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_values=4, batch_bytes=1 << 16))
async def test_a_list_that_fits_one_batch_needs_no_retry_loop(world: SimCluster) -> None:
    node = world.node(1)
    total = await node.execute(Bank.deposit(0))
    for count, is_compiled in (1, True), (3, True), (4, False):
        with patch("paxos.node.calls.attempts.Calls", wraps=Calls) as made_in_python:
            assert await node.execute_many([Bank.deposit(1)] * count) == [total + 1 + at for at in range(count)]
        assert made_in_python.called != is_compiled
        total += count


@simulate(Echo, seeds=1, faults="none", tuning=paxos.Tuning(batch_values=4, batch_bytes=1 << 16))
async def test_many_values_travel_in_order_in_several_batches(world: SimCluster) -> None:
    node, values = world.node(2), [b"%d" % number for number in range(20)]
    values[7] = bytes(60_000)
    assert await node.execute_many([]) == []
    assert await node.execute_many(values) == [value[:5000] for value in values]
    assert await node.execute(b"state") == [*[value[:10] for value in values], b"state"]
    world.partition([2], [1, 3])
    with pytest.raises((paxos.PartialOutcome, paxos.NotAvailable)) as raised:
        await node.execute_many(values, timeout=1)
    if isinstance(raised.value, paxos.PartialOutcome):
        assert list(map(type, raised.value.outcomes)) == [paxos.OutcomeUnknown] * 3 + [paxos.NotAvailable] * 17
    world.heal()


class Checked(Echo):
    calls = 0

    def validate(self, value: bytes) -> bytes:
        Checked.calls += 1
        assert value != b"bad"
        return value.upper()


@simulate(Checked, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_validate_sees_each_call_once_and_refuses_only_its_own(world: SimCluster) -> None:
    node, Checked.calls = world.node(1), 0
    calls = [node.execute(value) for value in (b"a", b"b", b"bad", b"c")]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(results.pop(2), paxos.InvalidValue)
    assert (results, Checked.calls) == ([b"A", b"B", b"C"], 4)
    with pytest.raises(paxos.InvalidValue, match="value 1 of 2"):
        await node.execute_many([b"d", b"bad"])


def test_a_skip_leaves_out_only_its_value_of_a_batch() -> None:
    skips, run = SkipList(), batch(0, 0, 50, b"a") + batch(1, 0, 50, b"b", b"poison 1", b"c", b"poison 2")
    for place in (5, 7, None):
        table = Table(machine=Echo())
        table.applier.skips = skips
        try:
            answers = table.applier.apply(0, [(0, [b"first"]), (CALLS_ID, run)])
        except AssertionError:
            assert table.applier.failed is not None
            assert table.applier.failed.index == place
            skips.add(table.applier.failed, 1)
    table.instance = 0
    expected = Answer(AnswerCode.NOT_KEPT, [b"b", AnswerCode.FENCED, b"c", AnswerCode.FENCED])
    assert [answers[1][2], table.take(0, run)[1]] == [expected, expected]
    assert table.journal.values == [b"first", b"a", b"b", b"c"]


@pytest.mark.parametrize("values", [[b"poison"], [b"poison" + bytes(3 << 19)], [b"a", b"poison", b"b"]], ids=len)
def test_a_node_starts_without_a_skipped_value(tmp_path: Path, values: list[bytes]) -> None:
    alarms: list[paxos.Alarm] = []
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": Echo, "max_value": 2 << 20}
    with paxos.SyncNode.open(tmp_path, on_alarm=alarms.append, **options) as node:
        with pytest.raises(paxos.StateMachineFailed):
            node.execute_many(values)
        node.admin.skip(alarms[0].instance, alarms[0].index, alarms[0].checksum)  # type: ignore[arg-type]
    with paxos.SyncNode.open(tmp_path, **options) as node:
        assert node.execute(b"state") == [*values[:-1:2], *values[2:], b"state"]


class OnOwnThread(Echo):
    own_thread = True


@pytest.mark.parametrize("machine", [Echo, *long_cases(OnOwnThread)])
def test_threads_and_their_clients_get_their_own_results(tmp_path: Path, machine: type[Echo]) -> None:
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": machine, "tuning": paxos.Tuning(batch_values=8)}
    socket, values = f"unix:{tmp_path}/node.sock", [b"%d" % number for number in range(1100)]
    with paxos.SyncNode.open(tmp_path / "data", serve=socket, **options) as node, ThreadPoolExecutor(8) as pool:
        assert list(pool.map(node.execute, values[:200])) == values[:200]
        assert node.execute_many(values[:20]) == values[:20]
        with paxos.connect_sync(socket) as client:
            assert list(pool.map(client.execute, values[:20])) == values[:20]
            assert client.execute_many(values) == values
            assert client.execute_many([]) == []
        assert (len(node.execute(b"state")), node.status().keys) == (1341, 0)


class Till(paxos.Replicated):
    total: int = 0

    @paxos.command(raises=ValueError)
    def add(self, amount: int) -> int:
        if amount < 0:
            raise ValueError(amount)
        self.total += amount
        return self.total


def test_each_call_of_a_batch_is_checked_and_gets_its_own_outcome(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        assert await node.execute_many([Till.add(0)] * 2) == [0, 0]
        meter = node._calls.group.proposals.meter
        meter.counts = True
        values: list[Any] = [Till.add(1), Till.add(-1), b"no command", Bank.deposit(1), "text", Till.add(2)]
        calls = [*map(node.execute, values), node.execute(Till.add(4), machine=9)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        found = [type(each) if isinstance(each, Exception) else each for each in outcomes]
        assert found == [1, ValueError, paxos.InvalidValue, TypeError, TypeError, 3, paxos.ConfigError]
        assert await node.execute_many([Till.add(0)] * 50) == [3] * 50
        assert 53 <= meter.values < 70, "the other values are records of the library"
        with pytest.raises(paxos.PartialOutcome) as raised:
            await node.execute_many([Till.add(-1), Till.add(1)])
        assert (type(raised.value.outcomes[0]), raised.value.outcomes[1]) == (ValueError, 4)

    run(tmp_path, story, machine=Till)


def test_a_call_in_an_open_batch_ends_when_the_node_closes(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        node._calls.group.proposals.collector.alone = False
        call = asyncio.get_running_loop().create_future()
        with patch.object(call.get_loop(), "call_soon"):  # as if the node were closed before the next iteration
            node._calls.execute(call, b"x", None, 60, 0)
        await c.stop(1)
        assert isinstance(call.exception(), paxos.NodeClosed)

    run(tmp_path, story)


def test_a_client_repeats_its_batch_at_another_node(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.stop()
        sockets = [f"unix:{tmp_path}/{node}.sock" for node in (1, 2, 3)]
        for node in (1, 2, 3):
            await c.start(node, serve=sockets[node - 1])
        async with paxos.connect(sockets) as client:
            assert await client.execute(Bank.deposit(1)) == 1
            (connection,) = c.nodes[1]._server.connections  # type: ignore[union-attr]
            change_replies(connection, lambda data: b"" if b"$" in data else data)  # results are lost
            call = asyncio.create_task(client.execute_many([Bank.deposit(1)] * 3))
            table = c.nodes[2]._calls.group.applier.machines.system.callers
            await until(lambda: [row[3] for row in table.decided()] == [[1]], "the batch is applied")
            await c.stop(1)
            assert await call == [2, 3, 4]
            assert await client.execute(Bank.deposit(1)) == 5

    run(tmp_path, story, machine=Bank, max_wait=0)


def test_a_value_that_is_too_large_fails_alone(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        values = [b"a", b"b", bytes(1000), bytes(5000), b"c"]
        outcomes = await asyncio.gather(*map(c.nodes[1].execute, values), return_exceptions=True)
        found = [type(each) if isinstance(each, Exception) else each for each in outcomes]
        assert found == [b"a", b"b", ValueTooLarge, ValueTooLarge, b"c"]

    run(tmp_path, story, machine=Echo, max_value=1024, tuning=paxos.Tuning(batch_bytes=1 << 16))


@simulate(Echo, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_a_time_limit_may_be_infinite_or_in_the_past(world: SimCluster) -> None:
    node = world.node(1)
    await node.execute(b"a")
    assert await asyncio.gather(*[node.execute(b"a", timeout=math.inf) for _ in range(3)]) == [b"a"] * 3
    calls = [node.execute(b"a", key=key, timeout=-1e6) for key in (None, None, None, "key")]
    for outcome in await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 20):
        assert outcome == b"a" or isinstance(outcome, paxos.NotAvailable | paxos.OutcomeUnknown)


@simulate(Echo, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_any_error_of_an_attempt_ends_the_calls_and_frees_the_watermark(world: SimCluster) -> None:
    node, lock = world.node(1), MagicMock()
    lock.__enter__.side_effect = MemoryError
    await node.execute(b"a")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(node._calls.group.proposals, "lock", lock)
        calls = asyncio.gather(*[node.execute(b"a") for _ in range(3)], return_exceptions=True)
        assert list(map(type, await asyncio.wait_for(calls, 20))) == [MemoryError] * 3
    await node.execute(b"a")
    ((_, _, watermark, batches),) = node._calls.group.applier.machines.system.callers.decided()
    assert batches == [watermark]


@simulate(Echo, seeds=1, faults="none")
async def test_a_slow_clock_does_not_make_a_call_expire(world: SimCluster) -> None:
    node = world.node(1)
    await node.execute(b"a")
    await world.sleep(12)
    await world.node(2).execute(b"b")
    await node.read_many([])
    node._runtime.cluster.versions.timestamps.bounds[0] -= 12 * SECOND  # as if the clock of this node had stood still
    assert await node.execute(b"c", timeout=1) == b"c"


def test_a_client_divides_a_batch_that_is_too_large_for_its_node(tmp_path: Path) -> None:
    options: Any = {
        "node_id": 1,
        "cluster": book(1),
        "state_machine": Echo,
        "max_value": 4096,
        "tuning": paxos.Tuning(batch_bytes=4096),
    }
    socket, values = f"unix:{tmp_path}/node.sock", [b"%1000d" % number for number in range(11)]
    with paxos.SyncNode.open(tmp_path / "data", serve=socket, **options), paxos.connect_sync(socket) as client:
        assert client.execute_many(values) == values
        with pytest.raises(paxos.PartialOutcome) as raised:
            client.execute_many([b"a", bytes(5000), b"b"])
        assert list(map(type, raised.value.outcomes)) == [bytes, ValueTooLarge, paxos.NotAvailable]
        assert len(client.execute(b"state")) == 13


@pytest.mark.parametrize("key", [None, "key"])
@pytest.mark.parametrize("refusal", [TypeError, paxos.ConfigError, paxos.PaxosError, paxos.InvalidValue])
def test_a_node_with_other_code_does_not_settle_a_call_in_doubt(
    tmp_path: Path, refusal: type[Exception], key: str | None
) -> None:
    replies = [b"", encode(refusal("Nothing was written"))]  # the first attempt loses its connection

    async def story() -> None:
        fake = Fake(tmp_path / "node", lambda words: told() if words[3] == b"LIMITS" else replies.pop(0))
        async with fake, paxos.connect(fake.address) as client:
            with pytest.raises(paxos.OutcomeUnknown, match="Nothing was written"):
                await client.execute(b"x", key=key)

    asyncio.run(story())
