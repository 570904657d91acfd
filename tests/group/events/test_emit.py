"""The declaration of events, and the arguments of ``emit``."""

import dataclasses
import datetime
import decimal
import enum
import typing
from dataclasses import dataclass
from typing import Any, override

import pydantic
import pytest

import paxos
from emitting import Board, Said, everywhere, handles, numbers, simulated, taken
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class Colour(enum.StrEnum):
    RED = "red"


@dataclass
class Rich:
    day: datetime.date
    price: decimal.Decimal
    colour: Colour
    tags: frozenset[str]
    items: list[int]


class Model(pydantic.BaseModel):
    name: str


@dataclass
class Louder(Said):
    pass


def rich() -> Rich:
    return Rich(datetime.date(2026, 1, 2), decimal.Decimal("1.10"), Colour.RED, frozenset("abc"), [1])


#: Topics and events that are refused, and a part of the reason.
BAD: dict[str, tuple[Any, Any, str]] = {
    "class": ("a", 5, r"event 5 .*emits = Model \| None \| int"),
    "subclass": ("a", Louder(1), "<Louder>.*not declared"),
    "no data": ("a", object(), "<object>.*not declared"),
    "content": ("a", Said(1, print), r"event\.text"),  # type: ignore[arg-type]
    "size": ("a", Said(1, "x" * (256 << 10)), "the limit is 262,144"),
    "long topic": ("aé" * 3000, Said(1), "9,000 bytes"),
    "no topic": (b"a", Said(1), "b'a', which is not a str"),
}


class Careless(Board):
    emits = Model | None  # type: ignore[assignment]

    @paxos.command
    def bad(self, name: str) -> None:
        self.say()
        self.emit(*BAD[name][:2])
        self.say()

    @paxos.query
    def in_query(self) -> None:
        self.emit("a", Said(77))

    @override
    def wake(self) -> None:
        self.due = None
        self.bad("class")


@pytest.mark.parametrize("where", ["node", "named client"])
def test_events_come_back_with_their_types_as_they_were_at_the_call(where: str) -> None:
    class Shop(Careless):
        emits = Rich  # type: ignore[assignment]

        @paxos.command
        def all_kinds(self) -> None:
            for event in (first := rich(), Model(name="m"), None, Said(1)):
                self.emit(Colour.RED, event)
            first.items.append(2)

    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        async with group.events("red", machine=Shop) as events:
            await writer.execute(Shop.all_kinds())
            assert repr([event.value for event in await taken(events, 4)]) == repr(
                [rich(), Model(name="m"), None, Said(1)]
            )

    simulated(story, Shop)


@everywhere
def test_a_bad_event_undoes_its_command_and_stops_no_node(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        _, group = await handles(sim, where)
        async with group.events() as events:
            for name, (_, _, why) in BAD.items():
                with pytest.raises(paxos.CommandFailed, match=why):
                    await group.execute(Careless.bad(name))
            with pytest.raises(paxos.PartialOutcome) as raised:
                await group.execute_many([Careless.bad("size"), Careless.say("b")])
            assert raised.value.outcomes[1] == 1, "the refusal concerns only its own command"
            assert (await anext(events)).topic == "b"
        await sim.sleep(5)  # the nodes compare their checksums
        await sim.settle()

    simulated(story, Careless, on_alarm=lambda alarm: None)


def test_a_bad_event_undoes_wake_and_raises_an_alarm() -> None:
    alarms: list[paxos.Alarm] = []

    async def story(sim: SimCluster) -> None:
        await sim.node(1).execute(Careless.say_later(1))
        await sim.sleep(2)
        assert await sim.node(1).execute(Careless.say()) == 1

    simulated(story, Careless, nodes=1, on_alarm=alarms.append)
    assert any("Careless.wake" in alarm.text and "not declared" in str(alarm.error) for alarm in alarms)


@everywhere
def test_only_a_command_or_wake_may_emit(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        _, group = await handles(sim, where)
        async with group.events() as events:
            await group.execute(Careless.say())
            with pytest.raises(TypeError, match=r"the query .*in_query emits <Said>"):
                await group.read(Careless.in_query())
            with pytest.raises(TypeError, match="code outside the commands of Careless"):
                sim.machine(3, group="g" if "named" in where else "").emit("a", Said(78))
            await group.execute(Careless.say())
            assert await numbers(events, 2) == [1, 2]

    simulated(story, Careless)


def test_a_unit_test_finds_the_events_in_the_context() -> None:
    board = Careless()
    board.say("a/1")
    assert board.paxos.emitted == [("a/1", Said(1))]
    for name, (_, _, why) in BAD.items():
        with pytest.raises(TypeError, match=why):
            board.bad(name)
    assert len(board.paxos.emitted) == 1
    assert Careless().paxos.emitted == []


class Plain(paxos.Replicated):
    emits = Said

    @paxos.command
    def say(self) -> None:
        self.emit("a", Said(1))


@dataclasses.dataclass
class Fields(Plain):
    emits = Said
    count: int = 0


class WithUnion(Plain):
    emits = typing.Union[Said, Model]  # type: ignore[assignment]  # noqa: UP007


@pytest.mark.parametrize("machine", [Fields, WithUnion])
def test_ordinary_classes_emit(machine: type[Plain]) -> None:
    async def story(sim: SimCluster) -> None:
        events = sim.node(1).events()
        await sim.node(1).execute(machine.say())
        assert await numbers(events, 1) == [1]

    simulated(story, machine, nodes=1)


@pytest.mark.parametrize("declared", ["Said", [Said], list[int], Said(1), object, Any, typing.TypedDict("Keys", {})])  # type: ignore[operator]
def test_a_bad_declaration_is_refused_at_once(declared: object) -> None:
    with pytest.raises((paxos.ConfigError, TypeError), match=r"Wrong\.emits must name the classes"):
        type("Wrong", (Board,), {"emits": declared})()._paxos_check()
