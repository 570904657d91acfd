"""``validate`` may replace a value, on each path. Each path also checks a command against the class of the node."""

import asyncio
import itertools
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar, override

import pytest

import paxos
from handles import submit
from nodes import DEADLINE, book
from paxos.errors import ValueTooLarge
from paxos.testing import SimCluster
from releases import named

pytestmark = pytest.mark.slow

LIMIT = 3 << 20
Body = Callable[[Any], Awaitable[None]]


class Rewriting(paxos.StateMachine):
    """The value names what ``validate`` returns. The result shows what ``apply`` has got."""

    numbers: ClassVar[Any] = itertools.count()

    def validate(self, value: bytes) -> object:
        if value.isdigit():
            return b"x" * int(value)
        if value == b"number":
            return b"n%d" % next(self.numbers)
        return {b"true": True, b"text": "a", b"command": Bank.deposit(1)}.get(value)

    def apply(self, instance: int, value: bytes) -> bytes:
        return b"%d:%b" % (len(value), value[:10])


class Bank(paxos.Replicated):
    @paxos.command
    def deposit(self, amount: int) -> int:
        return amount

    @paxos.command
    def withdraw(self, amount: int) -> str:
        return "other"

    @override
    def validate(self, value: bytes) -> object:
        others = Bank.deposit(100), Bank.deposit(101).data, Bank.withdraw(1), Bank.withdraw(1).data, b"junk"
        return {Bank.deposit(amount).data: other for amount, other in enumerate(others)}.get(value)


@named("Bank")
class OldBank(paxos.Replicated):
    @paxos.command
    def deposit(self, amount: int) -> int:
        return amount


class Shop(OldBank):
    pass


def paths(at: Any) -> list[Callable[[Any], Awaitable[Any]]]:
    async def many(value: Any) -> Any:
        first, second = await at.propose_many([value, value], timeout=DEADLINE)
        assert first == second
        return first

    async def single(value: Any) -> Any:
        return await at.propose(value, timeout=DEADLINE)

    return [single, many, lambda value: at.execute(value, key=uuid.uuid4().hex), at.execute]


def at_node_and_client(path: Path, machine: type[paxos.StateMachine], body: Body) -> None:
    async def story() -> None:
        serve = f"unix:{path}/node.sock"
        async with (
            paxos.Node.open(
                path / "1", node_id=1, cluster=book(1), state_machine=machine, serve=serve, max_value=LIMIT
            ) as node,
            paxos.connect(serve) as client,
        ):
            await node.wait_ready(DEADLINE)
            await body(node)
            await body(client)

    asyncio.run(story())


async def replaces_bytes(at: Any, limit: int = LIMIT) -> None:
    for index, call in enumerate(paths(at)):
        assert await call(b"kept") == b"4:kept"
        for size in 0, 3, limit // 2:  # at a real node, the last one travels in parts
            assert await call(b"%d" % size) == b"%d:%b" % (size, b"x" * min(size, 10))
        with pytest.raises(ValueTooLarge, match=r"validate\(\) has returned a value of"):
            await call(b"%d" % (limit + 1 if index < 2 else limit))  # the record of execute needs room, too
        for value, kind in (b"true", "bool"), (b"text", "str"), (b"command", "Command"):
            with pytest.raises(paxos.InvalidValue, match=f"Rewriting.validate .* has the type {kind}. Return None"):
                await call(value)
    key = str(type(at))
    first = await at.execute(b"number", key=key)
    assert await at.execute(b"number", key=key) == first
    with pytest.raises(paxos.KeyReused):
        await at.execute(first.partition(b":")[2], key=key)


async def replaces_commands(at: Any) -> None:
    for call in paths(at):
        assert [await call(Bank.deposit(amount)) for amount in (0, 1, 7)] == [100, 101, 7]
        for amount in 2, 3:
            with pytest.raises(
                paxos.InvalidValue, match="the command withdraw, but the caller waits for a result of deposit"
            ):
                await call(Bank.deposit(amount))
        with pytest.raises(paxos.InvalidValue, match=r"Bank\.validate has replaced .*junk"):
            await call(Bank.deposit(4))
        with pytest.raises(paxos.InvalidValue, match="junk"):
            await call(b"junk")
        with pytest.raises(TypeError, match="the state machine is a Bank"):
            await call(Shop.deposit(7))


def test_bytes_are_replaced(tmp_path: Path) -> None:
    at_node_and_client(tmp_path, Rewriting, replaces_bytes)


def test_commands_are_replaced_only_by_the_same_command(tmp_path: Path) -> None:
    at_node_and_client(tmp_path, Bank, replaces_commands)


def test_threads_replace_values(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Rewriting) as node:
        node.wait_ready(DEADLINE)
        assert node.propose(b"1") == submit(node, b"1").result() == node.execute(b"1") == b"1:x"
        assert node.propose_many([b"1", b"kept"]) == [b"1:x", b"4:kept"]


def test_the_simulator_replaces_values_once_for_all_attempts() -> None:
    async def story(world: SimCluster) -> None:
        await world.settle()
        await replaces_bytes(world.node(1), 1 << 16)
        number = next(Rewriting.numbers)
        world.partition([1], [2, 3])
        call = asyncio.ensure_future(world.node(1).execute(b"number"))
        await world.sleep(5)
        world.heal()
        assert (await call).endswith(b":n%d" % (number + 1))
        assert next(Rewriting.numbers) == number + 2

    with SimCluster(Rewriting, max_value=1 << 16) as world:
        world.run(story(world))


def test_a_client_may_have_another_release_of_the_class(tmp_path: Path) -> None:
    async def body(at: Any) -> None:
        if isinstance(at, paxos.Client):
            for call in paths(at):
                assert await call(OldBank.deposit(7)) == await call(Bank.deposit(7)) == 7

    at_node_and_client(tmp_path, type("Bank", (OldBank,), {}), body)


def test_validate_can_read_a_command() -> None:
    class Capped(OldBank):
        @override
        def validate(self, value: bytes) -> object:
            command = paxos.Command.decode(Capped, value)
            assert command.name == "deposit"
            return Capped.deposit(min(command.arguments["amount"], 10))

    with SimCluster(Capped) as cluster:

        async def deposit() -> list[int]:
            return [await cluster.node(1).execute(Capped.deposit(amount)) for amount in (3, 30)]

        assert cluster.run(deposit()) == [3, 10]
    with pytest.raises(paxos.InvalidValue, match="not a command of OldBank: there is no command withdraw"):
        paxos.Command.decode(OldBank, Bank.withdraw(1).data)
