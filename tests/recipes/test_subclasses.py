"""Classes that are derived from recipes, as somebody writes them who has not read the page."""

import enum
import math
from dataclasses import dataclass
from typing import Any, Union

import pytest

import paxos
from paxos.recipes import Dict, Lock, Outbox, Queue
from paxos.testing import SimCluster, simulate


@dataclass
class Mail:
    to: str


@dataclass
class Sent:
    to: str


class Name(enum.StrEnum):
    MAILS = "mails"


class Settings(Dict[Mail]):
    emits = Sent  # mypy must accept this

    def __init__(self) -> None:
        super().__init__()

    @paxos.command
    def remember(self, key: str, ttl: float) -> None:
        self.set(key, 1, ttl)


class Shop(Outbox[Mail]):
    emits = Union[Sent, str]  # noqa: UP007

    @paxos.query
    def remind(self) -> None:
        self.add_effect(Mail("ada"), delay=1)


def test_a_subclass_that_calls_its_recipe_is_taken() -> None:
    class Seats(Outbox[Mail], Dict):
        pass

    Settings()._paxos_check()
    Seats()._paxos_check()


@pytest.mark.parametrize("seconds", [math.nan, -math.inf, math.inf, 10**400], ids=["nan", "-inf", "inf", "huge"])
def test_a_command_of_a_subclass_may_pass_on_any_number_of_seconds(seconds: float) -> None:
    settings, queue = Settings(), Queue[Any]()
    settings.remember("odd", seconds)
    settings.remember("usual", 1)
    settings.paxos.steady = 2
    settings.wake()
    assert [topic for topic, event in settings.paxos.emitted if event.kind == "expired"][-1] == "dict/usual"
    assert settings.get("odd") == (1 if seconds > 0 else None)
    queue.put("mails", 1, seconds)
    assert math.isfinite(queue.wake_at() or 0)


@simulate(Shop, seeds=1, faults="none")
async def test_a_query_cannot_add_an_effect(world: SimCluster) -> None:
    node = world.node(1)
    assert not await Shop.outbox(node).delete(1)
    with pytest.raises(TypeError, match=r"the query Shop\.remind .*add_effect"):
        await node.read(Shop.remind())
    assert (await Shop.outbox(node).counts()).delayed == 0


def test_the_advice_about_an_event_names_no_class_of_the_recipe() -> None:
    with pytest.raises(TypeError, match=r"`emits = Sent \| int`"):
        Settings().emit("topic", 1)


def test_the_advice_about_an_argument_needs_no_change_of_the_recipe() -> None:
    with pytest.raises(paxos.InvalidValue, match=r"`class Mine\(Dict\[Sent\]\)`"):
        Dict.set("key", Sent("ada"))
    with pytest.raises(paxos.InvalidValue, match=r"`class Mine\(Queue\[Sent\]\)`"):
        Queue.put("mails", Sent("ada"))
    with pytest.raises(paxos.InvalidValue, match=r"give the `\.value`"):
        Lock.holder(Name.MAILS)
