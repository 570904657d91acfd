"""All nodes have the same events (rule 48), and a cursor means one position (rule 49): after restarts, upgrades and repairs."""

import contextlib
import itertools
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from emitting import (
    MIB,
    Board,
    ByteBoard,
    Said,
    ThreadBoard,
    cursor_of,
    everywhere,
    flood,
    handles,
    name_at,
    numbers,
    simulated,
    taken,
)
from nodes import DEADLINE, book, until
from paxos.offline import Recovery, make_cluster, restore
from paxos.testing import SimCluster
from paxos.typed.releases.schema import Schema
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.names import names_of
from releases import named, roll

pytestmark = pytest.mark.slow


def at_node(sim: SimCluster, node: int, where: str) -> paxos.Group:
    return sim.node(node).group("g") if name_at(where) else sim.node(node)


async def listed(group: paxos.Group, after: str, count: int, **options: Any) -> list[tuple[str, object, str]]:
    return [(each.topic, each.value, each.cursor) for each in await taken(group.events(after=after, **options), count)]


class Other(Board):
    pass


@pytest.mark.parametrize("where", ["node", "named client"])
def test_the_events_of_several_state_machines_have_one_order(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        backwards: Any = {5: Other, 0: Board}
        await sim.deploy(3, backwards, kinds={"board": backwards})
        writer, group = await handles(sim, where)
        first = await cursor_of(group)
        for calls in ([Other.say("5"), Board.say("0")] * 5, [Other.say_later(1), Board.say_later(1)]):
            for done in [writer.propose(call, machine=0 if call.method.owner is Board else 5) for call in calls]:
                await done
        events = await listed(group, first, 12)
        assert events == await listed(writer, first, 12)
        await sim.sleep(5)
        for machine in (5, Other):
            own = await listed(group, first, 6, machine=machine)
            assert [topic for topic, *_ in own] == [*"55555", "woken"]
        async with group.events(machine=Other) as live:
            await writer.execute(Board.say(), machine=0)
            await writer.execute(Other.say("5"), machine=5)
            assert (await anext(live)).topic == "5"

    simulated(story, {0: Board, 5: Other}, tuning=paxos.Tuning(batch_bytes=1 << 16, window=1))


@pytest.mark.parametrize("where", ["client", "named client"])
def test_cursors_and_the_limit_survive_restarts(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        first = await cursor_of(writer)
        await writer.admin.set_event_limit(2 * MIB)
        await writer.execute(Board.say(size=MIB // 8, times=10))
        await at_node(sim, 2, where).read(Board.said())
        await at_node(sim, 2, where).admin.checkpoint()
        await writer.execute(Board.say())
        events, kept = await listed(group, first, 11), (await writer.status()).event_bytes
        for action, node in itertools.product((sim.crash, sim.start), (1, 2, 3)):
            await action(node)
        for node in (1, 2, 3):
            assert await listed(at_node(sim, node, where), first, 11) == events
            status = await at_node(sim, node, where).status()
            assert (status.event_bytes, status.event_limit) == (kept, 2 * MIB)

    simulated(story)


@pytest.mark.parametrize("machine", [Board, ThreadBoard])
@pytest.mark.parametrize("where", ["node", "named node"])
@pytest.mark.parametrize("too_late", [False, True])
def test_a_fetched_checkpoint_leaves_no_gap(where: str, too_late: bool, machine: Any) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        await writer.admin.set_event_limit(MIB)
        async with group.events("a", timeout=1000) as events:
            sim.partition([1, 2], [3])
            await sim.sleep(3)
            await writer.execute(machine.say("a", 2), timeout=30)
            await flood(writer, 2 * too_late, board=machine)
            for node in (1, 2):
                while not (await at_node(sim, node, where).status()).first_instance:
                    await writer.execute_many([machine.pad(60_000)] * 5, timeout=30)
                    for each in (sim.node(node), at_node(sim, node, where)):
                        await each.admin.checkpoint()
            sim.heal()
            if too_late:
                with pytest.raises(paxos.EventsLost, match="no longer has"):
                    await events.get(60)
            else:
                assert await numbers(events, 2) == [1, 2]
                await writer.execute(machine.say())
                assert await numbers(events, 1) == [3]
            assert (await group.status()).installed

    simulated(story, machine)


@pytest.mark.parametrize("differs", ["topic", "value"])
def test_the_checks_find_a_node_with_other_events(differs: str) -> None:
    class Fickle(ByteBoard):
        is_odd = False

        def apply(self, instance: int, value: bytes) -> int:
            self.emit("ab"[self.is_odd and differs == "topic"], bytes(self.is_odd and differs == "value"))
            return super().apply(instance, value)

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (paxos.Diverged,)
        sim.machine(3).is_odd = True
        async with sim.node(3).events("z") as events:
            await sim.node(1).execute(Fickle.say(times=0))
            with pytest.raises(paxos.NotAvailable, match="differs from others"):
                await events.get(30)
        assert await sim.node(1).execute(Fickle.say(), timeout=30) == 1

    simulated(story, Fickle)


# -- failed values


class Cured(ByteBoard):
    """Only an odd node can apply the topic "fail"."""

    is_odd = False

    def apply(self, instance: int, value: bytes) -> int:
        count = super().apply(instance, value)
        if value == self.say("fail") and not self.is_odd:
            raise SystemError
        return count


@everywhere
def test_no_subscriber_gets_a_part_of_a_failed_instance(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (SystemError,)
        writer, group = await handles(sim, where)
        async with group.events() as events:
            with pytest.raises(paxos.OutcomeUnknown):
                await writer.propose(Cured.say("fail"))
            for _ in range(2):
                with pytest.raises(paxos.NotAvailable, match="has failed"):
                    await events.get(30)

    simulated(story, Cured)


@pytest.mark.usefixtures("silent_witnesses")
def test_a_skipped_value_ends_all_cursors() -> None:
    """One node has applied the value, so its subscriber has an event whose number then goes to another event."""

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (SystemError, paxos.StateMachineFailed, paxos.Diverged)
        sim.cluster.compare = lambda *_: None  # type: ignore[method-assign, assignment]
        sim.machine(3).is_odd = True
        events = await sim.node(3).events().__aenter__()
        with contextlib.suppress(paxos.OutcomeUnknown):
            await sim.node(1).propose(Cured.say("fail"))
        (event,) = await taken(events, 1)
        value = await until(lambda: sim.node(1)._calls.group.applier.machines.failed, "node 1 has failed")
        await sim.sleep(1)
        await sim.node(1).admin.skip(value.instance, value.index, value.checksum, timeout=30)
        await sim.sleep(1)
        for node in (1, 2):
            await sim.deploy(node)
        assert await sim.node(1).execute(Cured.say(times=2), timeout=30) == 2
        with pytest.raises(paxos.EventsLost, match="a skipped value"):
            await sim.node(1).events(after=event.cursor).get(30)
        with pytest.raises(paxos.NotAvailable):
            await events.get(30)
        assert await cursor_of(sim.node(1)) == await cursor_of(sim.node(2))

    simulated(story, Cured)


# -- other code


@named("Named")
@dataclass
class OldNamed:
    name: str


@dataclass
class Named:
    name: str
    last: str = ""


class OldRoll(paxos.Replicated):
    emits = OldNamed

    @paxos.command
    def add(self, name: str) -> None:
        self.emit("a", OldNamed(name))


@paxos.stored_as("OldRoll")
class Roll(paxos.Replicated):
    emits = Named

    @paxos.command
    def add(self, name: str) -> None:
        self.emit("a", Named(*name.split()))


@pytest.mark.parametrize("where", ["client", "named client"])
def test_a_new_class_reads_old_events(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where, 3, 2, 1)
        first = await cursor_of(writer)
        live = group.events(after=first, machine=Roll)
        await group.execute(OldRoll.add("a a"))
        await writer.admin.checkpoint()
        for node in (1, 2, 3):
            await roll(sim, Roll, kinds={"board": Roll}, nodes=[node])
            await at_node(sim, node, where).execute(Roll.add(f"b {node}"), timeout=30)
        await group.execute(Roll.add("c c"))
        expected = [Named("a a"), *(Named("b", node) for node in "123"), Named("c", "c")]
        for events in (live, at_node(sim, 1, where).events(after=first)):
            assert [event.value for event in await taken(events, 5)] == expected

    simulated(story, OldRoll)


def test_a_new_field_of_an_event_needs_a_default() -> None:
    @named("Named")
    @dataclass
    class Strict:
        name: str
        last: str

    with pytest.raises(TypeError, match=r"Strict\.last is new, so the kept events lack it"):
        Changes(names_of(OldRoll), type("Roll", (paxos.Replicated,), {"emits": Strict})).check_release()


@pytest.mark.parametrize("emits", [(), Named, OldNamed | int])
def test_the_events_belong_to_the_schema(emits: object) -> None:
    changed = type(
        "OldRoll", (paxos.Replicated,), {"emits": emits, "add": paxos.command(vars(OldRoll)["add"].function)}
    )
    assert Schema({0: OldRoll}).checksum != Schema({0: changed}).checksum


# -- real disks


@contextlib.contextmanager
def opened(path: Path, **options: Any) -> Any:
    kinds = {"board": Board}
    with paxos.SyncNode.open(
        path, node_id=1, cluster=book(1), state_machine=Board, kinds=kinds, **SMALL | options
    ) as node:
        yield node, node.create_group("g", kind="board", timeout=DEADLINE)


@pytest.mark.parametrize("how", ["restore", "recover"])
def test_a_new_cluster_ends_all_cursors(how: str, tmp_path: Path) -> None:
    with opened(tmp_path / "old") as groups:
        for group in groups:
            group.admin.set_event_limit(MIB, timeout=DEADLINE)
            group.execute(Board.say(), timeout=DEADLINE)
        cursors = [group.read(Board.said(), with_cursor=True, timeout=DEADLINE)[1] for group in groups]
        if how == "restore":
            groups[0].admin.backup(tmp_path / "backup")
    if how == "restore":
        restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    else:
        with Recovery([tmp_path / "old"], copies=True) as recovery:
            make_cluster(recovery, tmp_path / "new", [1])
    with opened(tmp_path / "new" / "1") as groups:
        for group, cursor in zip(groups, cursors, strict=True):
            with pytest.raises(paxos.EventsLost, match="another epoch"):
                group.events(after=cursor, timeout=DEADLINE)
            with group.events(timeout=DEADLINE) as events:
                group.execute(Board.say(), timeout=DEADLINE)
                assert (events.get(DEADLINE).value, group.status().event_limit) == (Said(2), MIB)


@pytest.mark.processes
def test_the_checkpoint_of_a_mirror_has_the_events(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with opened(tmp_path, mirror=True) as (node, _):
        _, cursor = node.read(Board.said(), with_cursor=True, timeout=DEADLINE)
        node.admin.set_event_limit(2 * MIB, timeout=DEADLINE)
        node.execute(Board.say(times=10, size=MIB // 8), timeout=DEADLINE)
        node.admin.checkpoint()
    assert "mirror" not in caplog.text
    with opened(tmp_path) as (node, _), node.events(after=cursor, timeout=DEADLINE) as events:
        assert [event.value.number for event in itertools.islice(events, 10)] == [*range(1, 11)]
        assert node.status().event_limit == 2 * MIB
