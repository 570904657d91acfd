"""State machines with typed commands."""

from __future__ import annotations

import asyncio
import contextlib
import io
from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any, Generic, TypeVar

import pytest

import paxos
from nodes import DEADLINE, Journal, book, cluster
from paxos.testing import SimCluster, simulate
from paxos.testing.determinism import Nondeterministic, check_determinism
from typed_commands import Bank, Entry, Poor, VeryPoor

T = TypeVar("T")


def applied(machine: paxos.Replicated, call: paxos.Command[Any]) -> Any:
    return call.method.result(machine.apply_batch(0, [call.data])[0])


def test_nodes_take_typed_commands_and_queries(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=Bank) as nodes:
            assert await nodes[1].propose(Bank.deposit("alice", 10), timeout=DEADLINE) == Entry("alice", 10)
            assert await nodes[2].propose(Bank.transfer("alice", "bob", amount=4), timeout=DEADLINE) == 6
            assert await nodes[3].read(Bank.balance("bob"), timeout=DEADLINE) == 4
            with pytest.raises(Poor) as caught:
                await nodes[3].propose(Bank.transfer("alice", "bob", 100), timeout=DEADLINE)
            assert caught.value.missing == 94
            many = [Bank.deposit("carol", 1), Bank.deposit("carol", 2)]
            assert await nodes[1].propose_many(many, timeout=DEADLINE) == [Entry("carol", 1), Entry("carol", 2)]
            with pytest.raises(paxos.PartialOutcome) as partial:
                await nodes[1].propose_many(
                    [Bank.transfer("carol", "bob"), Bank.transfer("x", "bob")], timeout=DEADLINE
                )
            assert partial.value.outcomes[0] == 2
            assert isinstance(partial.value.outcomes[1], Poor)
            session = await nodes[2].open_session(timeout=DEADLINE)
            token = session.token()
            for node in (nodes[2], nodes[3]):
                assert await node.propose(Bank.deposit("dave", 5), token=token, timeout=DEADLINE) == Entry("dave", 5)
            assert await nodes[1].read(Bank.balance("dave"), timeout=DEADLINE) == 5

    asyncio.run(main())


def test_threads_take_typed_commands(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Bank) as node:
        node.wait_ready(DEADLINE)
        assert node.propose(Bank.deposit("alice", 10), timeout=DEADLINE) == Entry("alice", 10)
        assert node.read(Bank.all(), timeout=DEADLINE) == {"alice": 10}


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda: Bank.transfer("a", "b", "3"), paxos.InvalidValue, "Bank.transfer: argument 'amount': Expected `int`"),
        (lambda: Bank.deposit(Entry("a", 1), 1), paxos.InvalidValue, "argument 'account': Expected `str`"),
        (lambda: Bank.transfer("a"), TypeError, "Bank.transfer: Missing required argument 'target'"),
        (lambda: Bank.transfer("a", "b", much=3), TypeError, "Bank.transfer: Unexpected keyword argument 'much'"),
        (lambda: Bank.deposit("a", 1 << 80), TypeError, "Bank.deposit"),
        (lambda: Bank.deposit("a", 1j), TypeError, "Bank.deposit: Encoding objects of type complex is unsupported"),
    ],
)
def test_a_wrong_call_is_refused_where_it_is_made(
    call: Callable[[], object], error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        call()


@pytest.mark.parametrize("what", ["int", "generator"])
def test_a_result_that_cannot_be_sent_stops_no_node(what: str) -> None:
    with pytest.raises(TypeError, match=r"Bank\.odd was applied, but its result cannot be sent"):
        applied(Bank(), Bank.odd(what=what))


def test_bytes_that_are_no_command_are_not_proposed(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Bank) as nodes:
            with pytest.raises(paxos.InvalidValue, match=r"b'add 5' is no command of Bank"):
                nodes[1].propose(b"add 5")
            with pytest.raises(paxos.InvalidValue, match=r"b'add 6' is no command of Bank"):
                await nodes[1].propose_many([Bank.deposit("a", 1).data, b"add 6"])
            assert await nodes[1].propose(Bank.deposit("a", 1).data, timeout=DEADLINE)

    asyncio.run(main())


def test_a_node_with_older_code_stops_at_a_new_command() -> None:
    """If it left the command out, its state would differ from then on."""

    class NewBank(Bank):
        @paxos.command
        def close(self, account: str) -> None: ...

    with pytest.raises(ValueError, match=r"this node runs code of Bank that does not know the command .*close"):
        Bank().apply_batch(0, [NewBank.close("a").data])


def test_a_subclass_of_a_declared_exception_reaches_the_caller() -> None:
    with pytest.raises(VeryPoor) as caught:
        applied(Bank(), Bank.transfer("nobody", "b", 1000))
    assert caught.value.missing == 1000


def test_commands_for_another_state_machine_are_refused(tmp_path: Path) -> None:
    class Shop(paxos.Replicated):
        @paxos.command
        def deposit(self, account: str, amount: int) -> None: ...

    async def main() -> None:
        async with cluster(tmp_path, 1, machine={0: Bank, 1: Journal}) as nodes:
            for call, machine, words in (
                (Shop.deposit("a", 1), 0, "the state machine is a Bank"),
                (Bank.deposit("a", 1), 1, "the state machine takes bytes"),
                (Bank.deposit("a", 1), 2, "there is no state machine 2"),
            ):
                with pytest.raises((TypeError, paxos.ConfigError), match=words):
                    nodes[1].propose(call, machine=machine)
                with pytest.raises((TypeError, paxos.ConfigError), match=words):
                    await nodes[1].propose_many([call], machine=machine)
            with pytest.raises(TypeError, match="is a query: give it to read"):
                nodes[1].propose(Bank.balance("a"))
            with pytest.raises(TypeError, match=r"Bank answers queries such as Bank\.method\(\.\.\.\), not a str"):
                await nodes[1].read("balance", timeout=DEADLINE)

    asyncio.run(main())


def test_a_query_returns_a_copy() -> None:
    bank = Bank()
    bank.deposit("a", 1)
    found: Any = bank.read(Bank.all())
    found["a"] = 99
    assert bank.balance("a") == 1


def test_the_annotated_state_is_restored_in_the_same_order() -> None:
    bank, copy = Bank(), Bank()
    for i in range(10_000):
        bank.deposit(f"{i * 7919 % 10_007}", i)
    file = io.BytesIO()
    bank.snapshot(file)
    file.seek(0)
    copy.restore(file)
    assert vars(copy) == vars(bank)
    assert list(copy.accounts) == list(bank.accounts), "commands may depend on the order of a dict"
    assert copy.digest() == bank.digest()


def test_the_same_state_has_the_same_digest() -> None:
    banks = [Bank(), Bank()]
    for bank, names in zip(banks, ("abc", "cab"), strict=True):
        bank.frozen = set()
        for name in names:
            bank.frozen.add(name * 9)
    assert banks[0].digest() == banks[1].digest()


class _Undeclared(Bank):
    def __init__(self) -> None:
        super().__init__()
        self.cache = 1


class _Cached(Bank):
    def __init__(self) -> None:
        super().__init__()
        assert self.size == 0

    @cached_property
    def size(self) -> int:
        return len(self.accounts)


class _Unset(Bank):
    more: int


class _Shared(Bank):
    more: dict[str, int] = {}  # noqa: RUF012


class _Default(Bank):
    accounts: dict[str, int]

    def __init__(self) -> None:
        super().__init__()
        self.accounts = defaultdict(int)


class _Sets(Bank):
    groups: dict[str, set[str]]

    def __init__(self) -> None:
        super().__init__()
        self.groups = {}


class _NoTypes(paxos.Replicated):
    @paxos.command
    def add(self, number) -> None: ...  # type: ignore[no-untyped-def]


class _NoCommands(paxos.Replicated):
    pass


class _Async(paxos.Replicated):
    @paxos.command
    async def add(self, number: int) -> None: ...


class _Unknown(paxos.Replicated):
    @paxos.command
    def add(self, number: Missing) -> None: ...  # type: ignore[name-defined]  # noqa: F821


class _Generic(paxos.Replicated, Generic[T]):
    @paxos.command
    def add(self, item: list[T]) -> None: ...


@pytest.mark.parametrize(
    ("machine", "words"),
    [
        (_Undeclared, "_Undeclared.cache is not annotated, so checkpoints would lose it"),
        (_Cached, "_Cached.size is a cached_property"),
        (_Unset, "_Unset.more is annotated, but has no value of its own: set it in __init__"),
        (_Shared, "_Shared.more is annotated, but has no value of its own: set it in __init__"),
        (_Default, "_Default.accounts is a defaultdict, but annotated as dict"),
        (_Sets, "_Sets.groups contains sets, whose order differs between the nodes"),
        (_NoTypes, "_NoTypes.add: annotate the parameter 'number'"),
        (_NoCommands, "_NoCommands has no commands"),
        (_Async, "_Async.add must be a plain method, not `async def`"),
        (_Unknown, "an annotation of _Unknown.add cannot be read: name 'Missing' is not defined"),
        (_Generic, "the annotation of 'item' in _Generic.add has a type variable"),
    ],
)
def test_a_mistake_in_the_class_is_found_when_the_node_opens(machine: Any, words: str, tmp_path: Path) -> None:
    with pytest.raises(paxos.ConfigError, match=words):
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=machine)


@pytest.mark.parametrize("name", ["snapshot", "validate", "digest"])
def test_a_command_cannot_replace_a_method_of_every_state_machine(name: str) -> None:
    with pytest.raises(TypeError, match=f"every paxos.Replicated has a method {name}"):
        type("Wrong", (paxos.Replicated,), {name: Bank.__dict__["deposit"]})


def test_a_state_that_would_be_restored_differently_is_in_no_checkpoint() -> None:
    class Special(Entry):
        """Not what the annotation says."""

    bank = Bank()
    bank.entries.append(Special("a", 1))
    with pytest.raises(
        TypeError, match=r"Bank.entries cannot be in a checkpoint, because it would be restored differently"
    ):
        bank.snapshot(io.BytesIO())
    bank.entries.clear()
    bank.accounts["a"] = True
    with pytest.raises(TypeError, match=r"Bank.accounts cannot be in a checkpoint.*Expected `int`, got `bool`"):
        bank.snapshot(io.BytesIO())


class Aliasing(paxos.Replicated):
    """Keeps the same list in two places."""

    lists: dict[str, list[int]]

    def __init__(self) -> None:
        same: list[int] = []
        self.lists = {"a": same, "b": same}

    @paxos.command
    def add(self, number: int) -> int:
        self.lists["a"].append(number)
        return len(self.lists["b"])


def test_a_state_that_changes_when_it_is_restored_is_found() -> None:
    with pytest.raises(Nondeterministic, match="one that was restored from snapshots"):
        check_determinism(Aliasing, [Aliasing.add(1)], hash_seeds=())


def test_apply_cannot_be_defined_beside_commands() -> None:
    with pytest.raises(TypeError, match="Wrong defines apply"):

        class Wrong(paxos.Replicated):
            def apply(self, instance: int, value: bytes) -> object: ...


@simulate(Bank, seeds=3)
async def test_simulated_banks_keep_equal_states(cluster: SimCluster) -> None:
    for i in range(50):
        with contextlib.suppress(paxos.Refused, paxos.OutcomeUnknown):
            await cluster.node(i % 3 + 1).propose(Bank.deposit(f"{i % 7}", i), timeout=1)


class Anything(paxos.Replicated):
    stored: list[Any]

    def __init__(self) -> None:
        self.stored = []

    @paxos.command
    def store(self, value: Any) -> Any:
        self.stored = [value]
        return value


def test_a_deeply_nested_value_is_refused_before_it_stops_the_nodes(tmp_path: Path) -> None:
    """The recursion limit of Python counts from the bottom of the stack, and `apply` may run higher up than the caller."""

    def nested(levels: int) -> list[Any]:
        value: list[Any] = []
        for _ in range(levels):
            value = [value]
        return value

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Anything) as nodes:
            await nodes[1].propose(Anything.store(nested(600)), timeout=DEADLINE)
            for levels in range(700, 1000, 3):
                with contextlib.suppress(paxos.InvalidValue):
                    await nodes[1].propose(Anything.store(nested(levels)), timeout=DEADLINE)
            with pytest.raises(paxos.InvalidValue, match=r"Anything.store: an argument is nested too deeply"):
                Anything.store(nested(20_000))

    asyncio.run(main())
