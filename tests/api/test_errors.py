"""The type of an error tells the outcome, at a node and at a client. Errors can go to other processes."""

import asyncio
import binascii
import copy
import dataclasses
import inspect
import pickle
import sys
from pathlib import Path
from typing import Any

import hiredis
import pytest

import paxos
import paxos.recipes
import paxos.testing
from nodes import DEADLINE, book
from paxos.errors import ValueTooLarge
from paxos.group.tasks.retry import in_doubt
from paxos.remote.rpc.replies import Outcomes, Raised, decode_error, encode
from paxos.typed import outcomes
from paxos.typed.codec.class_codec import ClassCodec

PUBLIC = {
    cls
    for module in (paxos, paxos.recipes, paxos.testing)
    for name in module.__all__
    if isinstance(cls := getattr(module, name), type) and issubclass(cls, BaseException)
}


@pytest.mark.parametrize("error_type", sorted(PUBLIC, key=repr))
def test_each_error_can_be_pickled_and_copied(error_type: type[BaseException]) -> None:
    if inspect.isfunction(error_type.__init__):
        error = error_type(**{name: name for name in inspect.signature(error_type).parameters})
    else:
        error = error_type("text")
    error.add_note("a note")
    pickled = [pickle.loads(pickle.dumps(error, protocol)) for protocol in range(pickle.HIGHEST_PROTOCOL + 1)]
    for twin in (copy.copy(error), copy.deepcopy(error), *pickled):
        assert (type(twin), twin.args, str(twin), vars(twin)) == (error_type, error.args, str(error), vars(error))


def test_a_client_gets_each_result_of_a_batch_or_learns_that_it_was_applied() -> None:
    def received(results: list[object], room: int) -> list[object]:
        reader = hiredis.Reader(replyError=decode_error)
        reader.feed(Outcomes.of_results(results).encode(room, lambda error: error))
        return [... if type(each) is paxos.errors.Applied else each for each in reader.gets()]

    good = [b"", None, True, False, 0, -(2**63), 2**63 - 1, [], [b"a"], [[1], b"a"]]
    bad = [2**63, -(2**63) - 1, 1.0, "a", (1,), [1.0], paxos.NotAvailable("the state machine has returned this")]
    assert repr(received([*bad, *good], 0)) == repr([...] * len(bad) + good), "short results need no room"
    for large in bytes(1000), [b"ab"] * 100, [[bytes(500)], *[10**4] * 62]:
        for count in range(1, 4):
            assert received([large] * 3, 1000 * count + 99) == [large] * count + [...] * (3 - count)


def test_a_client_gets_a_private_error_as_it_is() -> None:
    """Clients split a batch that is too large. Their callers catch the public base."""
    error = decode_error(encode(ValueTooLarge("text"))[1:].decode())
    assert type(error) is ValueTooLarge
    assert isinstance(error, paxos.InvalidValue)


def test_no_error_tells_two_outcomes() -> None:
    refused = paxos.Refused | TypeError | ValueError
    for cls in PUBLIC:
        bases = refused, paxos.Applied, paxos.CommandFailed, paxos.OutcomeUnknown, paxos.PartialOutcome
        assert sum(issubclass(cls, base) for base in bases) <= 1, cls


@pytest.mark.parametrize("cls", [paxos.Applied, paxos.CommandFailed, paxos.KeyReused, paxos.Fenced])
def test_an_earlier_attempt_casts_no_doubt_on_the_outcome_of_a_call(cls: type[paxos.PaxosError]) -> None:
    error = cls("text")
    assert in_doubt(error) is error


@dataclasses.dataclass
class Account:
    name: str


class Closed(LookupError):
    def __init__(self, account: Account, *, since: int) -> None:
        super().__init__(f"{account.name} is closed")
        self.account, self.since = account, since


class Bank(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self) -> int:
        self.total += 1
        return object()  # type: ignore[return-value]

    @paxos.query
    def count(self) -> int:
        return self.total

    @paxos.query
    def odd(self) -> int:
        return object()  # type: ignore[return-value]

    @paxos.query
    def closed(self, account: Account) -> None:
        raise Closed(account, since=7)


class Plain(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> object:
        nested: list[object] = []
        nested.append(nested)
        return {b"dict": {}, b"refusal": paxos.NotAvailable(), b"nested": nested}[value]

    def read(self, query: bytes) -> object:
        return {} if query == b"dict" else Path("/no/such/file").read_bytes()


def test_a_node_and_its_client_tell_the_outcome(tmp_path: Path) -> None:
    async def ends_with(error_type: type[Exception], at: Any, value: object) -> None:
        for call in (at.propose, at.execute):
            with pytest.raises(error_type):
                await call(value)
        with pytest.raises((paxos.PartialOutcome, error_type)) as caught:
            await at.propose_many([value])
        assert [*map(type, getattr(caught.value, "outcomes", [caught.value]))] == [error_type]

    async def story() -> None:
        given: dict[str, Any] = {"state_machine": Bank, "kinds": {"plain": Plain}, "serve": f"unix:{tmp_path}/s"}
        async with (
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(1), **given) as node,
            paxos.connect(given["serve"]) as client,
        ):
            await node.wait_ready(DEADLINE)
            await node.create_group("plain", kind="plain", timeout=DEADLINE)
            for at in (node, client):
                await ends_with(paxos.CommandFailed, at, Bank.add())
                assert await at.read(Bank.count()) == 0
                with pytest.raises(TypeError, match="has run"):
                    await at.read(Bank.odd())
                with pytest.raises(Closed, match="ann is closed") as closed:
                    await at.read_many([Bank.count(), Bank.closed(Account("ann"))])
                assert vars(closed.value) == {"account": Account("ann"), "since": 7}
                with pytest.raises(FileNotFoundError) as missing:
                    await at.group("plain").read(b"file")
                assert (missing.value.errno, missing.value.filename) == (2, "/no/such/file")
            for value in (b"dict", b"refusal", b"nested"):
                await ends_with(paxos.Applied, client.group("plain"), value)
            with pytest.raises(TypeError, match="dict objects are not sent"):
                await client.group("plain").read(b"dict")

    asyncio.run(story())


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("builtins", "SystemExit"),
        ("builtins", "KeyboardInterrupt"),
        ("builtins", "eval"),
        ("this", "Error"),
        ("another_module", "Closed"),
        ("__main__", "binascii.Error"),
    ],
)
def test_a_node_chooses_only_among_loaded_exceptions(module: str, name: str) -> None:
    data = bytes.fromhex(str(Raised.of(binascii.Error("text"))))
    table = ClassCodec((), {})
    parts = ([(module, name), ("builtins", "ArithmeticError")], "text", [], {}, None)
    loaded = set(sys.modules)
    error = Raised((data[:2] + table.encode_result(parts)).hex()).unpacked()
    assert (type(error), error.args) == (ArithmeticError, ("text",))
    assert set(sys.modules) == loaded


def test_the_script_of_a_node_may_be_a_module_of_its_client() -> None:
    table = ClassCodec((), {})
    head = outcomes.raised_by_query(KeyError(), table)[:2]
    data = head + table.encode_result(([("__main__", "Closed")], "", [], {}, None))
    assert type(Raised(data.hex()).unpacked()).__name__ == "Closed"


def test_an_exception_does_not_carry_the_state_away() -> None:
    state = {"secret": bytes(2 << 20)}
    huge = Raised.of(KeyError(state))
    assert len(str(huge)) < 10_000
    assert type(huge.unpacked()) is KeyError
    assert b"secret".hex() not in str(Raised.of(AttributeError("text", name="x", obj={"secret": 1})))


@pytest.mark.parametrize("text", ["", "00", "ff" * 9])
def test_a_corrupt_exception_is_an_error(text: str) -> None:
    raised = decode_error(f"Raised {text}")
    assert isinstance(raised, Raised)
    assert isinstance(raised.unpacked(), TypeError)


@pytest.mark.parametrize("text", ["Raised zz", "Overloaded expected_wait=soon"])
def test_a_garbled_error_counts_as_an_unknown_one(text: str) -> None:
    assert type(decode_error(text)) is paxos.PaxosError
