"""The context of a call reaches the hooks of its class, and neither of them changes an outcome (rule 104)."""

import asyncio
import contextlib
import itertools
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, override

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.machine.calls import MOST_CONTEXT_BYTES, encoded_context, with_context
from paxos.recipes import Counter, Lock
from paxos.testing import SimCluster, Violation
from process_cluster import wait_until

TRACE = ContextVar("trace", default="none")
#: The name, the context and the exception of each call that has ended.
SEEN: list[tuple[str, dict[str, str], BaseException | None]] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    SEEN.clear()


def trace() -> dict[str, str]:
    return {"trace": TRACE.get()}


def numbering() -> Callable[[], dict[str, str]]:
    numbers = itertools.count()
    return lambda: {"trace": str(next(numbers))}


def traces() -> list[str]:
    return [context["trace"] for _, context, _ in SEEN]


class Overdrawn(Exception):
    pass


@dataclass
class Card:
    number: int


@dataclass
class Hold:
    until: float | None


class Plain(paxos.Replicated):
    time_limit: ClassVar[float | None] = 0.01
    total: int = 0
    cards: paxos.Table[str, Card]
    by_number = paxos.Index[Card]("cards", "number", unique=True)

    @paxos.command(raises=Overdrawn)
    def add(self, amount: int, note: str = "") -> int:
        self.total += amount
        if self.total < 0:
            raise Overdrawn
        return self.total

    @paxos.command
    def add_twice(self) -> int:
        return self.add(1) and self.add(1) and self.balance()

    @paxos.command
    def issue(self, name: str, number: int) -> None:
        self.cards[name] = Card(number)
        self.total += 1 // number

    @paxos.command
    def spin(self) -> None:
        while True:
            pass

    @paxos.query
    def balance(self) -> int:
        return self.total

    @paxos.query
    def number(self, name: str) -> int:
        return self.cards[name].number


class Recording:
    @paxos.around
    def record(self, name: str, context: dict[str, str]) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            SEEN.append((name, context, error))
            raise
        SEEN.append((name, context, None))


class Bank(Recording, Plain):
    pass


def play(story: Callable[[SimCluster], Awaitable[None]], cls: type = Bank, **options: Any) -> list[str]:
    """Returns the texts of the alarms about failed calls."""

    async def main() -> None:
        await story(cluster)

    alarms: list[paxos.Alarm] = []
    with SimCluster(cls, seed=1, on_alarm=alarms.append, **options) as cluster:
        cluster.run(main())
    return [each.text for each in alarms if each.kind == "command-failed"]


# -- the way of a context


@pytest.mark.parametrize("at_client", [False, True])
@pytest.mark.parametrize("node", [1, 2, 3])
def test_each_way_to_call_takes_the_context_once(node: int, at_client: bool) -> None:
    async def story(sim: SimCluster) -> None:
        first = await sim.connect(node, context=numbering()) if at_client else sim.node(node)
        for group in first, await first.create_group("a", kind="bank"), first.group("a"):
            await group.execute(Bank.add(1))
            await group.execute_many(iter([Bank.add(1), Bank.add_twice()]))
            await group.propose(Bank.add(amount=1, note=")"))
            await group.propose_many([Bank.add(1)] * 2)
            await group.read(Bank.balance())
            assert await group.read_many([Bank.balance()] * 2) in ([7, 7], [14, 14])
        assert traces() == [str(6 * turn + call) for turn in range(3) for call in (0, 1, 1, 2, 3, 3, 4, 5, 5)]
        assert [name for name, _, _ in SEEN[1:3] + SEEN[-1:]] == ["Bank.add", "Bank.add_twice", "Bank.balance"]

    play(story, kinds={"bank": Bank}, context=(lambda: {"trace": "of the node"}) if at_client else numbering())


def test_the_callers_in_one_batch_keep_their_contexts() -> None:
    async def add(group: paxos.Group, number: int) -> tuple[int, str]:
        TRACE.set(f"caller {number}")
        return await group.execute(Bank.add(1)), TRACE.get()

    async def story(sim: SimCluster) -> None:
        groups = itertools.cycle([sim.node(1), await sim.connect(2, context=trace)])
        await add(sim.node(1), -1)
        before = (await sim.node(1).status()).applied
        answers = await asyncio.gather(*(add(next(groups), number) for number in range(100)))
        assert traces()[1:] == [caller for _, caller in sorted(answers)]
        assert (await sim.node(1).status()).applied - before < 20

    play(story, context=trace)


def test_nodes_and_clients_pass_the_context_and_no_file_has_it(tmp_path: Path) -> None:
    served = f"unix:{tmp_path}/s"
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": Bank, "serve": served, "context": trace}

    async def with_asyncio() -> None:
        async with paxos.Node.open(tmp_path / "d", **options) as node, paxos.connect(served, context=trace) as client:
            for group in node, client:
                with TRACE.set(f"secret {type(group).__name__}"):
                    await group.execute(Bank.issue("plain text", 1), key=TRACE.get()[7:], timeout=DEADLINE)
                    await group.read(Bank.balance(), timeout=DEADLINE)

    asyncio.run(with_asyncio())
    with paxos.SyncNode.open(tmp_path / "d", **options) as node, paxos.connect_sync(served, context=trace) as client:
        for group in node, client:
            with TRACE.set(f"secret {type(group).__name__}"), paxos.request():
                group.execute(Bank.add(1, "x" * 100_000), timeout=DEADLINE)
                group.read(Bank.balance(), timeout=DEADLINE)
    assert traces() == [f"secret {name}" for name in ("Node", "Client", "SyncNode", "SyncClient") for _ in range(2)]
    stored = b"".join(each.read_bytes() for each in (tmp_path / "d").rglob("*") if each.is_file())
    assert (b"plain text" in stored, b"secret" in stored) == (True, False)


def test_a_lock_is_renewed_although_no_request_runs_in_the_background(tmp_path: Path) -> None:
    def of_request() -> dict[str, str]:
        asked.append(request.get(None))
        return {"request": request.get()}

    request, asked = ContextVar[str]("request"), list[str | None]()
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": Lock, "context": of_request}
    with paxos.SyncNode.open(tmp_path, **options) as node, request.set("r-42"):
        node.wait_ready(DEADLINE)
        with Lock.on(node, "door", lease=3, wait=DEADLINE):
            wait_until(lambda: asked.count(None) >= 2, "a second renewal")


def test_a_retry_with_another_context_gets_the_first_answer_and_runs_no_hook() -> None:
    async def story(sim: SimCluster) -> None:
        groups = [await sim.connect(1, context=numbering()), sim.node(2), await sim.connect(3)]
        assert [await group.execute(Bank.add(5), key="k") for group in groups * 2] == [5] * 6
        assert traces() == ["0"]
        with pytest.raises(paxos.KeyReused):
            await groups[0].execute(Bank.add(6), key="k")

    play(story, context=trace)


def test_a_class_without_hooks_recipes_and_bytes_ignore_a_context() -> None:
    class Echo(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> bytes:
            return value

    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        counters = await node.create_group("c", kind="counter")
        assert await Counter.on(counters, "visits").add(2) == await node.execute(Plain.add_twice()) == 2
        assert await node.tables(Plain).get("cards", "none") is None
        assert await (await node.create_group("e", kind="echo")).execute(b"f(a)") == b"f(a)"

    play(story, Plain, kinds={"echo": Echo, "counter": Counter}, context=trace)


def test_a_command_that_validate_replaces_keeps_its_context() -> None:
    class Doubling(Bank):
        @override
        def validate(self, value: bytes) -> bytes:
            return Doubling.add(2 * paxos.Command.decode(Doubling, value).arguments["amount"]).data

    async def story(sim: SimCluster) -> None:
        assert await (await sim.connect(context=numbering())).execute(Doubling.add(4)) == 8
        assert traces() == ["0"]

    play(story, Doubling)


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize(
    "context",
    [None, {}, {"": "\0)ü\n"}, {"a": Text("b")}, {"a": "b" * (MOST_CONTEXT_BYTES - 8)}],
    ids="{!r:.20}".format,
)
def test_a_context_arrives_as_it_was(context: dict[str, str] | None) -> None:
    async def story(sim: SimCluster) -> None:
        assert await sim.node(1).execute(Bank.add(1, "\0{}"), key="k") == 1
        assert [("Bank.add", context or {}, None)] == SEEN

    play(story, context=lambda: context)


def test_a_bad_context_sends_nothing() -> None:
    bad: list[Any] = [[], {"a": 1}, {1: "a"}, {"a": None}, {"a": "\ud800"}, {"a": "b" * (MOST_CONTEXT_BYTES - 7)}]

    async def story(sim: SimCluster) -> None:
        client = await sim.connect(context=bad.pop)
        while bad:
            with pytest.raises(paxos.InvalidValue, match="context="):
                await client.execute(Bank.add(1))
        assert await sim.node(1).read(Bank.balance()) == 0
        await client.execute(Bank.add(1))  # now the function raises, which changes no outcome
        assert await client.read(Bank.balance()) == 1
        for function in {"a": "b"}, story:
            with pytest.raises(paxos.ConfigError, match="context="):
                await sim.connect(context=function)
            with pytest.raises(paxos.ConfigError, match="context="):
                paxos.Options(context=function)

    play(story)


@pytest.mark.parametrize("forged", [b'{"a":123}', b"[[[[[[[[[", b'{"a":"\xff"}'])
def test_a_forged_context_counts_as_empty(forged: bytes) -> None:
    call = with_context(Bank.add(1).data, encoded_context({"a": "b"})).removesuffix(b'{"a":"b"}') + forged
    (outcome,) = Bank().apply_batch(0, [call])
    assert (Bank.add(1).method.result(outcome), SEEN) == (1, [("Bank.add", {}, None)])


# -- hooks


def test_a_hook_sees_each_exception_with_its_frames() -> None:
    async def story(sim: SimCluster) -> None:
        client = await sim.connect()
        await client.execute(Bank.issue("a", 2))
        for call in Bank.add(-1), Bank.issue("b", 0), Bank.issue("b", 2), Bank.spin():
            with pytest.raises((Overdrawn, paxos.PaxosError)):
                await client.execute(call)
        for group in client, sim.node(1):
            with pytest.raises(KeyError):
                await group.read(Bank.number("b"))

    play(story)
    errors = [error for _, _, error in SEEN if error is not None]
    assert [*map(type, errors)] == [Overdrawn, ZeroDivisionError, paxos.DuplicateKey, TimeoutError, KeyError, KeyError]
    assert "in issue" in (frames := "".join(traceback.format_exception(errors[1])))
    assert "in record" not in frames
    assert all("in number" in "".join(traceback.format_exception(each)) for each in errors[4:])


def test_a_hook_sees_a_timer_that_fails() -> None:
    class Timed(Bank):
        def wake_at(self) -> float | None:
            return 0 if self.total else None

        def wake(self) -> None:
            raise LookupError

    async def story(sim: SimCluster) -> None:
        await sim.node(1).execute(Timed.add(1))
        await sim.sleep(0.5)
        assert [(name, context, type(error)) for name, context, error in SEEN[1:2]] == [("Timed.wake", {}, LookupError)]

    play(story, Timed, context=trace)


def test_watched_queries_and_expiring_rows_have_an_empty_context() -> None:
    class Expiring(Bank):
        holds: paxos.Table[str, Hold]
        hold_ends = paxos.Expiry("holds", "until", then="release")

        @paxos.command
        def hold(self) -> None:
            self.holds["a"] = Hold(self.paxos.steady + 1)

        def release(self, key: str, row: Hold) -> None:
            self.total += 1

    async def story(sim: SimCluster) -> None:
        client = await sim.connect(context=trace)
        await client.execute(Expiring.hold())
        async for total in client.watch(Expiring.balance()):
            if total:
                break
        assert {name: context for name, context, _ in SEEN[1:]} == {"Expiring.balance": {}, "Expiring.hold_ends": {}}

    play(story, Expiring)


def _raise(bank: Plain) -> None:
    raise SystemExit


def _spin(bank: Plain) -> None:
    while True:
        pass


MISDEEDS: dict[str, Callable[[Plain], object]] = {
    "raises": _raise,
    "spins": _spin,
    "assigns": lambda bank: setattr(bank, "total", 100),
    "stores": lambda bank: bank.cards.update(hook=Card(9)),
    "commands": lambda bank: bank.add(100),
}


@pytest.mark.parametrize("is_before", [True, False])
@pytest.mark.parametrize("misdeed", MISDEEDS)
def test_a_hook_changes_no_outcome(misdeed: str, is_before: bool) -> None:
    class Unruly(Bank):
        @paxos.around
        def meddle(self, name: str, context: dict[str, str]) -> Iterator[None]:
            context.clear()
            if is_before:
                MISDEEDS[misdeed](self)
            with contextlib.suppress(Exception):
                yield
            MISDEEDS[misdeed](self)

    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        assert await node.execute(Unruly.add(3)) == 3
        with pytest.raises(Overdrawn):
            await node.execute(Unruly.add(-5))
        with pytest.raises(paxos.CommandFailed):
            await node.execute(Unruly.issue("half", 0))
        for name in "half", "hook":
            with pytest.raises(KeyError):
                await node.read(Unruly.number(name))
        assert [await node.read(Unruly.balance()), await node.execute(Unruly.add(1))] == [3, 4]
        await sim.settle()

    alarms = play(story, Unruly, context=trace)
    assert traces() == ["none"] * 7, "the other hook goes on"
    assert 1 <= sum("meddle" in text for text in alarms) <= 2, "one for each node that has run it"


class Careless(Plain):
    @paxos.around
    def audit(self, name: str, context: dict[str, str]) -> Iterator[None]:
        TRACE.set(context["user"])
        yield


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("is_query", [False, True])
def test_a_broken_hook_fails_a_simulation(is_query: bool, node: int) -> None:
    async def main() -> None:
        await (sim.node(node).read(Careless.balance()) if is_query else sim.node(node).execute(Careless.add(1)))
        await sim.sleep(1)

    with pytest.raises(Violation, match="KeyError"), SimCluster(Careless, seed=1) as sim:
        sim.run(main())


def test_without_a_node_a_broken_hook_is_logged_ever_more_rarely(caplog: pytest.LogCaptureFixture) -> None:
    Careless().apply_batch(0, [Careless.add(1).data] * 20)
    assert 0 < sum("audit" in line for line in caplog.messages) <= 5


def test_a_backfill_passes_through_the_hooks() -> None:
    def renumber(self: Bank, key: str, card: Card) -> None:
        card.number = abs(card.number)

    later = type("Bank", (Bank,), {"renumber": paxos.backfill("cards")(renumber), "__module__": __name__})

    async def story(sim: SimCluster) -> None:
        await sim.execute(Bank.issue("a", -1))
        await sim.deploy(1, later)
        await sim.sleep(5)
        assert SEEN[1:] == [("Bank.renumber", {}, None)]
        assert await sim.node(1).read(Bank.number("a")) == 1

    assert not play(story, nodes=1, context=trace)


def test_the_hooks_of_all_bases_nest_and_a_subclass_replaces_one() -> None:
    steps: list[str] = []

    @contextlib.contextmanager
    def noting(who: str) -> Iterator[None]:
        steps.append(f"{who} in")
        TRACE.set(who)
        yield
        steps.append(f"{who} out")

    class First:
        @paxos.around
        def watch(self, name: str, context: dict[str, str]) -> contextlib.AbstractContextManager[None]:
            return noting("first")

    class Second:
        @paxos.around
        @contextlib.contextmanager
        def watch(self, name: str, context: dict[str, str]) -> Iterator[None]:
            with noting("second"):
                yield

    class Both(First, Second, Bank):
        record = None

        @paxos.command
        def innermost(self) -> str:
            return TRACE.get()

    async def story(sim: SimCluster) -> None:
        assert await sim.node(1).execute(Both.innermost()) == "second"

    play(story, Both)
    assert (steps, SEEN) == (["first in", "second in", "second out", "first out"], [])


def test_the_direct_subclass_of_a_hook_replaces_it_too() -> None:
    class Trusting(Careless):
        audit = Recording.record

    assert not play(lambda sim: sim.execute(Trusting.add(1)), Trusting)
    assert SEEN == [("Trusting.add", {}, None)]


def test_a_wrong_hook_is_refused_at_its_definition() -> None:
    async def waits(self: object, name: str, context: dict[str, str]) -> None: ...

    for method in waits, lambda name, context: None, Plain.__dict__["add"], print:
        with pytest.raises(TypeError, match="around"):
            paxos.around(method)
