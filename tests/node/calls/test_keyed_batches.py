"""Calls with keys share batches, and each has its own outcome (rule 39)."""

import asyncio
import contextlib
from collections.abc import Awaitable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from banks import Bank, FeeBank
from marks import first_seeds
from nodes import book
from paxos.errors import ValueTooLarge
from paxos.group.system.answers import AnswerCode
from paxos.group.system.machines import Machines
from paxos.group.system.records import CALLS_ID, KeyedCalls
from paxos.group.system.skip_list import SkipList
from paxos.node.calls.execute import KEYED_HEAD_BYTES
from paxos.testing import SimCluster, simulate


class Journal(paxos.StateMachine):
    """Returns a tuple, which no table can keep. ``validate`` gives each value another ending."""

    def __init__(self) -> None:
        self.values: list[bytes] = []
        self.checked = 0

    def validate(self, value: bytes) -> bytes:
        if value == b"bad":
            raise ValueError("bad")
        self.checked += 1
        return b"%b %d" % (value, self.checked)

    def apply(self, instance: int, value: bytes) -> object:
        assert value != b"poison"
        self.values.append(value)
        return (len(self.values),) if value.startswith(b"tuple") else len(self.values)


async def outcomes(*calls: Awaitable[object]) -> list[object]:
    """Returns the result of each call, or the class of its error."""
    found = await asyncio.gather(*calls, return_exceptions=True)
    return [type(each) if isinstance(each, BaseException) else each for each in found]


async def begun(node: paxos.Node, *calls: tuple[Any, str]) -> list[asyncio.Task[Any]]:
    """Returns calls that are in flight in one batch."""
    node._calls.group.proposals.keyed.alone = False
    tasks = [asyncio.create_task(node.execute(value, key=key)) for value, key in calls]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    return tasks


def lose_answers(node: paxos.Node) -> None:
    node._calls.group.proposals.end_all(lambda: paxos.OutcomeUnknown("as after a change of the leader"))


@first_seeds(1)
@simulate(Bank, seeds=3, tuning=paxos.Tuning(checkpoint_instances=30, batch_bytes=1 << 12))
async def test_keys_that_share_batches_count_once_under_faults(world: SimCluster) -> None:
    async def deposit(key: int) -> int:
        while True:
            with contextlib.suppress(paxos.NotAvailable, paxos.NodeClosed, paxos.OutcomeUnknown, paxos.DiskFull):
                return await world.node(world.random.randint(1, 3)).execute(Bank.deposit(1), key=str(key), timeout=1)
            await world.sleep(0.05)

    count = 0
    while world.now < world.seconds:
        totals = await asyncio.gather(*[deposit(count + n % 6) for n in range(12)])
        assert totals[:6] == totals[6:]
        assert sorted(totals[:6]) == list(range(count + 1, count + 7))
        count += 6
        await world.sleep(0.3)


@simulate(Journal, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_each_call_of_a_batch_has_its_own_outcome(world: SimCluster) -> None:
    node = world.node(1)
    await node.admin.set_key_limit(4)
    await node.execute(b"x", key="old")
    await node.abandon("given up")
    calls = [(b"tuple", "a"), (b"x", "old"), (b"y", "old"), (b"bad", "b"), (b"tuple", "a"), (b"x", "given up")]
    tasks = await begun(node, *calls, (b"x", "b"), (b"x", "c"), (b"x", ""), (b"y", "b"))
    assert len(node._calls.group.proposals.waiting) == 1
    assert await outcomes(*tasks) == [
        (2,), 1, paxos.KeyReused, paxos.InvalidValue, (2,), paxos.Fenced, 3, paxos.Overloaded, paxos.ConfigError,
        paxos.KeyReused,
    ]  # fmt: skip
    assert await outcomes(*await begun(node, (b"tuple", "a"), (b"x", "b"))) == [paxos.ResultNotKept, 3]


def test_calls_that_need_no_validation_are_checked_one_by_one(tmp_path: Path) -> None:
    """The simulator validates each value, so this needs a real node. Its limit for values holds for the record, too."""
    calls: list[tuple[Any, Any]] = [(Bank.deposit(1), str(key)) for key in range(50)]
    calls[3:9] = [
        (Bank.deposit(1 << 8 * (700 - KEYED_HEAD_BYTES)), "long"), (Bank.deposit(1), "k" * 1025), (Bank.deposit(1), ""),
        (Bank.deposit(1), 5), (b"no command", "a"), (Bank.balance(), "b"),
    ]  # fmt: skip
    calls += [(Bank.deposit(1), b"0"), (Bank.deposit(1), "\ud800"), (Bank.deposit(1), "\ud800")]

    async def story() -> None:
        async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Bank, max_value=700) as node:
            await node.execute(Bank.deposit(0))
            found = await outcomes(*await begun(node, *calls))
            assert found[3:9] == [ValueTooLarge, *[paxos.ConfigError] * 3, paxos.InvalidValue, TypeError]
            assert found[:3] + found[9:] == [*range(1, 45), 1, 45, 45]

    asyncio.run(story())


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_a_full_table_says_nothing_about_an_attempt_in_doubt(world: SimCluster) -> None:
    node = world.node(1)
    await node.admin.set_key_limit(2)
    await node.execute(Bank.deposit(1), key="a")
    tasks = await begun(node, (Bank.deposit(1), "b"), (Bank.deposit(1), "c"), (Bank.deposit(2), "a"))
    lose_answers(node)
    assert await outcomes(*tasks) == [2, paxos.OutcomeUnknown, paxos.KeyReused]


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_a_call_that_is_cancelled_before_its_batch_has_an_expiry_is_left_out(world: SimCluster) -> None:
    """Its caller may have abandoned the key long ago."""
    node = world.node(1)
    world.partition([1], [2, 3])
    given_up, other = await begun(node, (Bank.deposit(100), "a"), (Bank.deposit(1), "b"))
    given_up.cancel()
    await world.sleep(1)
    world.heal()
    assert await other == 1
    assert not (await node.abandon("a")).applied


@simulate(Bank, seeds=1, faults="none")
async def test_a_first_attempt_expires_within_a_lifetime_after_the_present_time(world: SimCluster) -> None:
    """Otherwise it could outlast the key that ``abandon`` leaves."""
    node = world.node(1)
    await node.admin.set_key_lifetime(60)
    await node.execute(Bank.deposit(1), key="a")
    await world.sleep(20)
    seen = node._calls.group.agreed.times.steady
    with patch("paxos.node.calls.attempts.KeyedCalls", wraps=KeyedCalls) as record:
        await node.execute(Bank.deposit(1), key="b", timeout=600)
    kept, expiry = record.call_args.args[3:5]
    assert kept + 30 * 10**9 <= expiry <= seen + 60 * 10**9


@simulate(Journal, seeds=1, faults="none", check_results=False)
async def test_other_values_keep_their_fast_path_and_let_keys_expire(world: SimCluster) -> None:
    node = world.node(1)
    await node.admin.set_key_lifetime(60)
    await node.execute(b"value", key="a", timeout=1)
    for wait, keys in ((50, 1), (20, 0)):
        await world.sleep(wait)
        with patch.object(Machines, "apply", side_effect=AssertionError("the general path")):
            await node.propose(b"value")
            await world.sleep(0.1)
        assert [(await each.status()).keys for each in world.nodes] == [keys] * 3


async def as_a_client(world: SimCluster, values: list[Any]) -> list[object]:
    """Returns the result of each value, or the class of its error. The client believes in the largest limits."""
    client: Any = await world.connect(1)
    await client.abandon("learns the limits")
    limits = client._calls._target.reported
    limits.size, limits.values, limits.advised_values = 1 << 16, 1024, 1024
    return await outcomes(*[client.execute(value, key=str(number)) for number, value in enumerate(values)])


@simulate(Journal, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16), max_value=600)
async def test_a_value_of_a_client_is_refused_alone(world: SimCluster) -> None:
    assert await as_a_client(world, [b"bad"]) == [paxos.InvalidValue]
    assert await as_a_client(world, [b"bad", b"a", bytes(600), b"b"]) == [paxos.InvalidValue, 1, ValueTooLarge, 2]
    assert await world.node(1).execute(b"b", key="3") == 2
    too_many = await as_a_client(world, [b"bad", b"a", b"c", b"b", *[b"d"] * 60])
    assert (too_many[:2], too_many[3]) == ([paxos.InvalidValue, 1], 2)
    assert {too_many[2], *too_many[4:]} == set(range(3, 64)), "the record of all keys would be too long"


@simulate(Journal, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_an_unexpected_error_is_never_a_result(world: SimCluster) -> None:
    with patch("paxos.node.calls.attempts.fingerprints", side_effect=MemoryError):
        assert await as_a_client(world, [b"bad", b"a"]) == [paxos.InvalidValue, paxos.OutcomeUnknown]
    assert await world.node(1).execute(b"a", key="1") == 1


@simulate(Bank, seeds=1, faults="none", tuning=paxos.Tuning(batch_bytes=1 << 16))
async def test_a_command_that_does_not_fit_leaves_its_key_unused(world: SimCluster) -> None:
    found = await as_a_client(world, [b"", FeeBank.collect().data, Bank.deposit(1).data, b"no command"])
    assert found[:2] + found[3:] == [paxos.InvalidValue, paxos.VersionRefused, paxos.InvalidValue]
    assert [await world.node(1).execute(Bank.deposit(1), key=key) for key in "0123"] == [2, 3, 1, 4]


def test_a_skip_fences_only_its_key_of_a_batch() -> None:
    digests = b"".join(key * 32 for key in (b"a", b"b", b"a", b"c", b"b", b"d"))
    run = [KeyedCalls(0, 0, 6, 1, 9, 0, digests).encode(), b"a", b"b", b"a", b"poison", b"b", b"d"]
    failing = Machines({0: Journal()}, {0: -1}, SkipList())
    with pytest.raises(AssertionError):
        failing.apply(0, [(CALLS_ID, run)])
    assert failing.failed is not None
    assert failing.failed.index == 4
    (skips := SkipList()).add(failing.failed, 1)
    machines = Machines({0: Journal()}, {0: -1}, skips)
    for instance in (0, 1):
        answer: Any = machines.apply(instance, [(CALLS_ID, run)])[0][0]
        assert answer.result == [1, 2, 1, AnswerCode.FENCED, 2, 3]
