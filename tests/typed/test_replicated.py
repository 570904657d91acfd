"""State machines with typed commands."""

import asyncio
import contextlib
import inspect
import io
import pydoc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Journal, book, cluster
from paxos.testing import SimCluster, simulate
from typed_commands import Bank, Entry, Poor, VeryPoor

pytestmark = pytest.mark.slow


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
            for node in (nodes[2], nodes[3]):
                assert await node.execute(Bank.deposit("dave", 5), key="k", timeout=DEADLINE) == Entry("dave", 5)
            assert await nodes[1].read(Bank.balance("dave"), timeout=DEADLINE) == 5

    asyncio.run(main())


def test_threads_take_typed_commands(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Bank) as node:
        node.wait_ready(DEADLINE)
        assert node.propose(Bank.deposit("alice", 10), timeout=DEADLINE) == Entry("alice", 10)
        assert node.read(Bank.all(), timeout=DEADLINE) == {"alice": 10}


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: Bank.transfer("a"), "Bank.transfer: missing a required argument: 'target'"),
        (lambda: Bank.transfer("a", "b", much=3), "Bank.transfer: got an unexpected keyword argument 'much'"),
        (lambda: Bank.transfer("a", "b", 1, 2), "Bank.transfer: too many positional arguments"),
        (lambda: Bank.transfer("a", "b", source="c"), "Bank.transfer: multiple values for argument 'source'"),
        (lambda: Bank.odd("function"), "Bank.odd: too many positional arguments"),
    ],
)
def test_a_wrong_call_is_refused_where_it_is_made(call: Callable[[], object], words: str) -> None:
    with pytest.raises(TypeError, match=words):
        call()


@pytest.mark.parametrize("what", ["function", "generator"])
def test_a_result_that_cannot_be_sent_fails_its_command(what: str) -> None:
    with pytest.raises(TypeError, match=r"its result is .* cannot be stored"):
        applied(Bank(), Bank.odd(what=what))


def test_bytes_that_are_no_command_are_not_proposed(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Bank) as nodes:
            with pytest.raises(paxos.InvalidValue, match=r"b'add 5' is not a command of Bank"):
                nodes[1].propose(b"add 5")
            with pytest.raises(paxos.InvalidValue, match=r"b'add 6' is not a command of Bank"):
                await nodes[1].propose_many([Bank.deposit("a", 1).data, b"add 6"])
            assert await nodes[1].propose(Bank.deposit("a", 1).data, timeout=DEADLINE)

    asyncio.run(main())


def test_a_command_that_the_class_does_not_know_changes_nothing() -> None:
    """All nodes have the same schema in one version, so all of them refuse it alike."""

    class NewBank(Bank):
        @paxos.command
        def close(self, account: str) -> None: ...

    bank = Bank()
    with pytest.raises(
        paxos.VersionRefused, match=r"NewBank\.close does not fit the leader's class.* no command close"
    ):
        applied(bank, NewBank.close("a"))
    assert vars(bank) == vars(Bank())


def test_a_subclass_of_a_declared_exception_reaches_the_caller() -> None:
    with pytest.raises(VeryPoor) as caught:
        applied(Bank(), Bank.transfer("nobody", "b", 1000))
    assert caught.value.missing == 1000


def test_commands_for_another_state_machine_are_refused(tmp_path: Path) -> None:
    class Shop(paxos.Replicated):
        @paxos.command
        def deposit(self, account: str, amount: int) -> None: ...

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Bank, kinds={"bytes": Journal}) as nodes:
            journal = await nodes[1].create_group("a", kind="bytes", timeout=DEADLINE)
            for group, call, machine, words in (
                (nodes[1], Shop.deposit("a", 1), 0, "the state machine is a Bank"),
                (journal, Bank.deposit("a", 1), 0, "the state machine takes bytes"),
                (nodes[1], Bank.deposit("a", 1), 2, "there is no state machine 2"),
            ):
                with pytest.raises((TypeError, paxos.ConfigError), match=words):
                    group.propose(call, machine=machine)
                with pytest.raises((TypeError, paxos.ConfigError), match=words):
                    await group.propose_many([call], machine=machine)
            with pytest.raises(TypeError, match="is a query: give it to read"):
                nodes[1].propose(Bank.balance("a"))
            with pytest.raises(TypeError, match=r"Bank answers queries such as Bank\.method\(\.\.\.\), not a str"):
                await nodes[1].read("balance", machine=0, timeout=DEADLINE)

    asyncio.run(main())


def test_a_query_returns_a_copy() -> None:
    bank = Bank()
    bank.deposit("a", 1)
    found: Any = bank.read(Bank.all())
    found["a"] = 99
    assert bank.balance("a") == 1


def test_the_annotated_state_is_restored() -> None:
    bank, copy = Bank(), Bank()
    for i in range(1000):
        bank.deposit(f"{i * 7919 % 10_007}", i)
    file = io.BytesIO()
    bank.snapshot(file)
    file.seek(0)
    copy.restore(file)
    assert vars(copy) == vars(bank)
    assert copy.digest() == bank.digest()


def test_the_digest_follows_the_state() -> None:
    banks = [Bank(), Bank(), Bank()]
    for bank, amount in zip(banks, (1, 1, 2), strict=True):
        bank.deposit("".join(["a", "b"]), amount)
    assert banks[0].digest() == banks[1].digest() != banks[2].digest()


@pytest.mark.parametrize("name", ["validate", "digest", "emit"])
def test_a_command_cannot_replace_a_method_of_every_state_machine(name: str) -> None:
    with pytest.raises(TypeError, match=f"every paxos.Replicated has a method {name}"):
        type("Wrong", (paxos.Replicated,), {name: Bank.__dict__["deposit"]})


def test_a_state_that_would_be_restored_differently_is_refused() -> None:
    class Special(Entry):
        """No other node surely has this class."""

    bank = Bank()
    with pytest.raises(TypeError, match=r"Bank\.entries\[0\] needs the class Special, which no annotation names"):
        bank.entries[0] = Special("a", 1)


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
    stored: paxos.Table[int, Any]

    @paxos.command
    def store(self, value: Any) -> Any:
        self.stored[0] = value
        return value


def test_a_deeply_nested_value_is_refused_before_it_stops_the_nodes(tmp_path: Path) -> None:
    """The limit is a fixed number. That of Python differs between its versions, and counts from the bottom of the stack."""

    def nested(levels: int) -> list[Any]:
        value: list[Any] = []
        for _ in range(levels - 1):
            value = [value]
        return value

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Anything) as nodes:
            assert await nodes[1].propose(Anything.store(nested(64)), timeout=DEADLINE) == nested(64)
            await nodes[1].admin.checkpoint()
            for levels in (65, 600, 2000, 20_000):
                with pytest.raises(paxos.InvalidValue, match="the argument value is nested more than 64 levels deep"):
                    Anything.store(nested(levels))

    asyncio.run(main())


def test_help_shows_the_signature_and_the_docstring_of_a_command_and_of_a_query() -> None:
    class Shelf(paxos.Replicated):
        @paxos.command
        def put(self, title: str, *tags: str, copies: int = 1) -> int | None:
            """Adds a book."""

        @paxos.query
        def titles(self) -> list[str]:
            """Lists the books."""
            return []

    put = "put(title: str, *tags: str, copies: int = 1) -> 'Command[int | None]'"
    assert f"put{inspect.signature(Shelf.put)}" == put
    assert inspect.signature(Shelf().put).parameters == inspect.signature(Shelf.put).parameters
    for thing, texts in (
        (Shelf, [put, "Adds a book.", "titles() -> 'Query[list[str]]'", "Lists the books."]),
        (Shelf.put, [put, "Adds a book.", f"in module {__name__}"]),
    ):
        shown = pydoc.plain(pydoc.render_doc(thing)).replace("'", "")  # newer Pythons do not quote annotations
        assert [text for text in texts if text.replace("'", "") not in shown] == []
