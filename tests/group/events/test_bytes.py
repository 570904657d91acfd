"""The events of a state machine of bytes."""

import gc
import itertools
import weakref
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from disk_machines import OnDisk
from emitting import Crier, cursor_of, everywhere, handles, name_at, simulated, taken
from nodes import DEADLINE, book
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class ThreadCrier(Crier):
    own_thread = True


class DiskCrier(OnDisk):
    def apply(self, instance: int, value: bytes) -> None:
        self.insert(value)
        self.emit("a", value)


async def values(events: paxos.Subscription, count: int) -> list[bytes]:
    return [event.value for event in await taken(events, count)]


@everywhere
@pytest.mark.parametrize("machine", [Crier, ThreadCrier])
def test_subscribers_get_the_bytes_of_apply_and_wake(where: str, machine: type[Crier]) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        async with group.events() as events:
            await writer.propose(b"")
            await writer.execute_many([b"x", b"later"])
            got = await taken(events, 4)
        assert [(each.topic, each.value) for each in got] == [("a", b""), ("a", b"x"), ("a", b"later"), ("woken", b"!")]
        assert await values(writer.events("a", after=got[0].cursor), 2) == [b"x", b"later"]
        assert sim.machine(3, group=name_at(where)).paxos.emitted == []

    simulated(story, machine)


@pytest.mark.parametrize("where", ["node", "named node"])
@pytest.mark.parametrize("machines", [{7: DiskCrier}, {0: Crier, 7: DiskCrier}], ids=["alone", "second"])
def test_a_state_on_disk_keeps_the_events_that_it_does_not_apply_again(where: str, machines: Any) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        first = (await writer.read_many([], with_cursor=True))[1]
        for value, id_ in itertools.product([b"x", b"y"], machines):
            await writer.execute(value, machine=id_)
        before = await taken(group.events(after=first, machine=7), 2)
        node = await sim.deploy(3)
        group = node.group("g") if name_at(where) else node
        assert repr(await taken(group.events(after=first, machine=7), 2)) == repr(before)
        assert [event.value for event in before] == [b"x", b"y"]
        assert "insert" not in sim.machine(3, 7, group=name_at(where)).calls

    simulated(story, machines)


@pytest.mark.parametrize("machine", [Crier, DiskCrier])
def test_events_keep_no_dropped_state_machine_in_memory(machine: Any, tmp_path: Path) -> None:
    made: weakref.WeakSet[paxos.StateMachine] = weakref.WeakSet()

    def make() -> Any:
        made.add(new := machine())
        return new

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds={"crier": make}, **SMALL) as node:
        node.create_group("g", kind="crier", timeout=DEADLINE).execute(b"x", timeout=DEADLINE)
        node.drop_group("g", timeout=DEADLINE)
    del node
    gc.collect()
    assert not made


def test_only_apply_and_wake_may_emit() -> None:
    class Careless(Crier):
        def read(self, query: bytes) -> None:
            self.emit("a", query)

        def validate(self, value: bytes) -> None:
            if value == b"early":
                self.emit("a", value)

    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        first = await cursor_of(node)
        await node.execute(b"x")
        with pytest.raises(TypeError, match="of Careless comes from outside of apply"):
            sim.machine(1).emit("a", b"outside")
        with pytest.raises(TypeError, match="comes from outside of apply"):
            await node.read(b"query")
        with pytest.raises(paxos.InvalidValue, match="comes from validate"):
            await node.execute(b"early")
        await node.execute(b"y")
        assert await values(node.events(after=first), 2) == [b"x", b"y"]

    simulated(story, Careless, nodes=1)


def test_the_checks_find_a_node_with_other_bytes() -> None:
    class Fickle(Crier):
        end = b"a"

        def apply(self, instance: int, value: bytes) -> None:
            self.emit("a", value + self.end)

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (paxos.Diverged,)
        sim.machine(3).end = b"b"
        async with sim.node(3).events("z") as events:
            await sim.node(1).execute(b"\xc1" * 100)
            with pytest.raises(paxos.NotAvailable, match="differs from others"):
                await events.get(30)

    simulated(story, Fickle)


def test_a_unit_test_finds_the_good_events_and_a_bad_one_raises() -> None:
    crier = Crier()
    crier.apply(0, largest := bytes(256 << 10))
    bad: list[tuple[Any, Any, str]] = [
        ("a", largest + b"x", "the limit is 262,144"),
        ("a", "text", "has the type str"),
        ("a", bytearray(1), "has the type bytearray"),
        (b"a", b"", "not a str"),
        ("a" * 8193, b"", "the limit is 8,192"),
    ]
    for topic, data, why in bad:
        with pytest.raises(TypeError, match=why):
            crier.emit(topic, data)
    assert crier.paxos.emitted == [("a", largest)]


def test_a_state_without_marks_cannot_emit() -> None:
    class Outside(Crier):
        def last_applied(self) -> int:
            return -1

    with pytest.raises(TypeError, match=r"would be lost at a restart.*open_files"):
        Outside().apply(0, b"x")


@pytest.mark.processes
def test_the_checkpoint_of_a_mirror_has_the_bytes(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    options: Any = SMALL | {"node_id": 1, "cluster": book(1), "state_machine": Crier, "mirror": True}
    with paxos.SyncNode.open(tmp_path, **options) as node:
        _, cursor = node.read_many([], with_cursor=True, timeout=DEADLINE)
        node.execute(b"x", timeout=DEADLINE)
        node.admin.checkpoint()
    assert "mirror" not in caplog.text
    with paxos.SyncNode.open(tmp_path, **options) as node, node.events(after=cursor, timeout=DEADLINE) as events:
        assert events.get(DEADLINE).value == b"x"
