"""A call sees no ``ContextVar`` of other code, and has its own copy of the ``decimal`` context."""

import _pydecimal
import decimal
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from dataclasses import dataclass
from decimal import ROUND_DOWN, ROUND_HALF_UP, Decimal
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book, story
from paxos.logger import NODE_ID, logger
from paxos.testing import SimCluster
from paxos.typed import _call_context

user = ContextVar("user", default="nobody")
CLEAN = "nobody 2.67"


def look() -> str:
    return f"{user.get()} {Decimal('2.665').quantize(Decimal('0.01'))}"


def become(name: str, rounding: str = ROUND_DOWN) -> None:
    user.set(name)
    decimal.getcontext().rounding = rounding


def look_and_spoil() -> str:
    seen = look()
    become("eve")
    return seen


@pytest.fixture(autouse=True)
def ada() -> Iterator[None]:
    token = user.set("ada")
    with decimal.localcontext(decimal.Context(rounding=ROUND_HALF_UP, flags=[])):
        yield
    user.reset(token)


class Notes(paxos.Replicated):
    seen: paxos.Table[str, str]

    def __init__(self) -> None:
        self.seen["__init__"] = look_and_spoil()

    @paxos.command
    def write(self) -> str:
        seen = self.seen["write"] = look_and_spoil()
        return seen

    @paxos.command(raises=KeyError)
    def fail(self) -> None:
        raise KeyError(look_and_spoil())

    @paxos.command
    def nest(self) -> list[str]:
        become("cy")
        return [self.ask(), self.write(), Notes().ask()]

    @paxos.query
    def ask(self) -> str:
        return look_and_spoil()

    @paxos.query
    def ask_and_fail(self) -> None:
        raise KeyError(look_and_spoil())

    @paxos.query
    def lazily(self) -> Iterator[str]:
        return (look_and_spoil() for _ in range(2))

    @paxos.query
    def all(self) -> dict[str, str]:
        return dict(self.seen)

    @paxos.query
    def node_in_logs(self) -> int:
        return logger.makeRecord("paxos", 0, "", 0, "", (), None).node_id

    def wake_at(self) -> float | None:
        assert look_and_spoil() == CLEAN
        return 0.0 if "write" in self.seen and "wake" not in self.seen else None

    def wake(self) -> None:
        self.seen["wake"] = look_and_spoil()


ALL_CLEAN = {"__init__": CLEAN, "write": CLEAN, "wake": CLEAN}
NESTED = ["cy 2.66", "eve 2.66", "eve 2.66"]


async def check_calls(group: Any) -> None:
    become("bob")
    assert await group.execute_many([Notes.write()] * 2, timeout=DEADLINE) == [CLEAN] * 2
    with pytest.raises(KeyError, match=CLEAN):
        await group.execute(Notes.fail(), timeout=DEADLINE)
    assert await group.execute(Notes.nest(), timeout=DEADLINE) == NESTED
    assert await group.execute(Notes.write(), key="key", timeout=DEADLINE) == CLEAN
    for consistency in "linearizable", "lease", "stale":
        options = {"consistency": consistency, "timeout": DEADLINE}
        assert await group.read_many([Notes.ask()] * 2, **options) == [CLEAN] * 2
        with pytest.raises(KeyError, match=CLEAN):
            await group.read(Notes.ask_and_fail(), **options)
        assert [*await group.read(Notes.lazily(), **options)] == [CLEAN, "eve 2.66"]
    assert await group.read(Notes.all(), timeout=DEADLINE) == ALL_CLEAN
    assert look() == "bob 2.66"


def test_in_a_unit_test() -> None:
    notes = Notes()
    assert notes.nest() == NESTED
    assert [notes.write(), notes.ask(), Notes.write(notes), notes.read(Notes.ask())] == [CLEAN] * 4
    assert [*notes.lazily()] == [CLEAN, "eve 2.66"]
    assert notes.wake_at() == 0
    notes.wake()
    with pytest.raises(KeyError, match=CLEAN):
        notes.fail()
    notes.apply_batch(0, [Notes.write().data] * 2)
    assert notes.all() == ALL_CLEAN
    assert look() == "ada 2.67"
    become("bob")
    assert [notes.write(), notes.read(Notes.ask())] == ["nobody 2.66"] * 2


@story
async def test_at_a_node(tmp_path: Path) -> None:
    async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Notes, kinds={"a": Notes}) as node:
        await check_calls(node)
        await check_calls(await node.create_group("later", kind="a", timeout=DEADLINE))


def test_at_a_node_for_threads(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Notes) as node:
        become("bob")
        assert [node.execute(Notes.write(), timeout=DEADLINE) for _ in range(2)] == [CLEAN] * 2
        assert node.read(Notes.ask(), consistency="stale", timeout=DEADLINE) == CLEAN
        assert node.read(Notes.all(), timeout=DEADLINE) == ALL_CLEAN


def test_in_the_simulator_also_for_clients_and_after_restarts() -> None:
    async def main() -> None:
        await check_calls(sim.node(1))
        for node in 1, 2, 3:
            await sim.crash(node)
            await sim.start(node)
            assert await sim.node(node).read(Notes.node_in_logs()) == node
            assert sim.machine(node).ask() == CLEAN
        await sim.node(1).create_group("later", kind="a")
        await check_calls((await sim.connect()).group("later"))

    with SimCluster(Notes, kinds={"a": Notes}) as sim:
        sim.run(main())


CHANGES: list[Callable[[Any], object]] = [
    lambda context: setattr(context, "prec", 3),
    lambda context: setattr(context, "capitals", 0),
    lambda context: setattr(context, "clamp", 1),
    lambda context: setattr(context, "Emax", 9),
    lambda context: context.clear_traps(),
    lambda context: context.divide(1, 3),  # sets flags
    lambda context: _call_context.decimal.setcontext(type(context)(prec=3)),
    lambda context: user.set("eve"),
]


class Changer(paxos.Replicated):
    @paxos.command
    def change(self, at: int) -> str:
        context = _call_context.decimal.getcontext()
        before = f"{user.get()} {context}"
        CHANGES[at](context)
        return before


@pytest.mark.parametrize("module", [decimal, _pydecimal])  # some builds of Python have only the second
def test_no_single_change_reaches_the_next_call(monkeypatch: pytest.MonkeyPatch, module: Any) -> None:
    monkeypatch.setattr("paxos.testing.cluster.copy_decimal_context", module.Context)
    monkeypatch.setattr(_call_context, "decimal", module)

    async def main() -> list[str]:
        return await sim.node(1).execute_many([Changer.change(at) for at in range(len(CHANGES))] * 2)

    with SimCluster(Changer, nodes=1) as sim:
        assert set(sim.run(main())) == {f"nobody {module.Context()}"}


@dataclass(frozen=True)
class Tag:
    def __hash__(self) -> int:
        user.set("eve")
        return 0


class Tagger(paxos.Replicated):
    @paxos.command
    def tag(self, tags: set[Tag]) -> None: ...


def test_the_code_of_arguments_belongs_to_the_call_and_a_refused_call_ends_too() -> None:
    call = Context().run(lambda: Tagger.tag({Tag()}))
    outcome, _ = Tagger().apply_batch(0, [call.data, b"unknown()"])
    assert (call.method.result(outcome), user.get()) == (None, "ada")


def test_a_call_leaves_no_variable_with_its_caller() -> None:
    context = Context()
    context.run(Notes().write)
    assert not context


def test_without_a_node_each_call_follows_its_caller() -> None:
    notes, context = Notes(), Context()
    for node in 71, 72:
        context.run(NODE_ID.set, node)
        assert context.run(notes.read, Notes.node_in_logs()) == node
    assert notes.read(Notes.ask()) == CLEAN
