"""An object of the old class serves until the upgrade. Then ``upgrade_from_1`` converts its state, once (rule 38)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from typing_extensions import override

import paxos
from marks import first_seeds
from nodes import DEADLINE, Cluster, book, run
from paxos.group.checkpoints import maker
from paxos.machine.deploy.frozen import EARLIER_CLASSES
from paxos.machine.replicated import serve_with, serving
from paxos.offline import restore
from paxos.testing import SimCluster, simulate
from releases import follows, named


@named("Guest")
@dataclass
class OldGuest:
    email: str


class OldVenue(paxos.Replicated):
    bookings: dict[str, OldGuest]
    trace: list[str]
    due: float | None = None

    def __init__(self) -> None:
        self.bookings, self.trace = {}, []

    @paxos.command
    def book(self, seat: str, email: str) -> int:
        self.bookings[seat] = OldGuest(email)
        return self.paxos.instance

    @paxos.command
    def remind(self, after: float) -> None:
        self.due = self.paxos.steady + after

    @paxos.command
    def clear(self) -> None:
        self.bookings.clear()

    @paxos.query
    def emails(self) -> dict[str, str]:
        return {seat: guest.email for seat, guest in self.bookings.items()}

    @paxos.query
    def guest(self, seat: str) -> OldGuest:
        return self.bookings[seat]

    @paxos.query
    def traced(self) -> list[str]:
        return self.trace

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.due = None
        self.trace.append("woken in 1")


@dataclass
class Guest:
    mail: str
    vip: bool = False


@follows(OldVenue)
class Venue(paxos.Replicated):
    """Renames two attributes and a field. Adds a parameter and a command, and removes a command."""

    guests: dict[str, Guest]
    trace: list[str]
    timers: list[float]
    converted_at: int = -1
    seats: paxos.Transient[dict[str, str]]

    def __init__(self) -> None:
        self.guests, self.trace, self.timers, self.seats = {}, [], [], {}

    @paxos.conversion(changes=["trace"], drops=["bookings", "due"])
    def upgrade_from_1(self, old: Any) -> None:
        self.guests = {seat: Guest(guest.email) for seat, guest in old.bookings.items()}
        self.timers = [] if old.due is None else [old.due]
        self.converted_at = self.paxos.instance
        self.trace.append("1 to 2")

    @override
    def after_restore(self) -> None:
        self.seats = {guest.mail: seat for seat, guest in self.guests.items()}

    @paxos.command
    def book(self, seat: str, email: str, vip: bool = False) -> int:
        self.guests[seat], self.seats[email] = Guest(email, vip), seat
        return self.paxos.instance

    @paxos.command
    def remind(self, after: float) -> None:
        self.timers = [self.paxos.steady + after]

    @paxos.command
    def cancel(self, email: str) -> str:
        del self.guests[seat := self.seats.pop(email)]
        return seat

    @paxos.query
    def emails(self) -> dict[str, str]:
        return {seat: guest.mail for seat, guest in self.guests.items()}

    @paxos.query
    def guest(self, seat: str) -> Guest:
        return self.guests[seat]

    @paxos.query
    def traced(self) -> list[str]:
        return self.trace

    def wake_at(self) -> float | None:
        return min(self.timers, default=None)

    def wake(self) -> None:
        self.timers = []
        self.trace.append("woken in 2")


class ThirdVenue(Venue):
    count: int = 0

    @paxos.conversion(changes=["trace"])
    def upgrade_from_2(self, old: Any) -> None:
        self.count = len(old.guests)
        self.trace.append("2 to 3")


class OldThreadVenue(OldVenue):
    own_thread = True


class ThreadVenue(Venue):
    own_thread = True


ADA = {"1A": "ada"}


def play(story: Callable[[SimCluster], Coroutine[Any, Any, None]], machine: Any = OldVenue, **options: Any) -> None:
    with SimCluster(machine, **options) as world:
        world.run(story(world))
        world.run(world.settle())
        assert [node.status().result().alarms for node in world.nodes] == [{}] * len(world.nodes)


async def install(world: SimCluster, machine: Any, *nodes: int) -> None:
    for node in nodes or (1, 2, 3):
        await world.deploy(node, machine, kinds={"venue": machine})
    await world.settle()


@pytest.mark.parametrize("group", ["", "named"])
@pytest.mark.parametrize(
    ("old", "new"), [(OldVenue, Venue), (OldThreadVenue, ThreadVenue)], ids=["plain", "own_thread"]
)
def test_the_state_is_converted_once_at_the_instance_of_the_upgrade(old: Any, new: Any, group: str) -> None:
    async def story(world: SimCluster) -> None:
        def at(node: int) -> Any:
            return world.node(node).group(group) if group else world.node(node)

        await world.node(1).create_group("named", kind="venue")
        await at(1).execute(OldVenue.book("1A", "ada"))
        await install(world, new)
        before = await at(1).execute(Venue.book("1B", "bob"))
        assert type(world.machine(1, group=group)) is old
        await at(1).admin.checkpoint()
        await world.node(1).admin.upgrade()
        await world.sleep(3)
        assert await at(2).read(Venue.emails()) == ADA | {"1B": "bob"}  # only this node has a query before the command
        await at(2).admin.checkpoint()
        after = await at(3).execute(Venue.book("1C", "eve", vip=True))
        assert await at(3).execute(Venue.cancel("ada")) == "1A", "the index was built"
        for _ in ("live", "from a checkpoint before the upgrade, one after it, and the log"):
            await world.settle()
            machines = [world.machine(node, group=group) for node in (1, 2, 3)]
            assert [each.trace for each in machines] == [["1 to 2"]] * 3
            (instance,) = {each.converted_at for each in machines}
            assert before < instance < after
            await install(world, new)

    play(story, old, kinds={"venue": old})


@pytest.mark.parametrize("fetches", [False, True])
def test_a_node_that_has_missed_the_upgrade_gets_the_converted_state(fetches: bool) -> None:
    converted: list[object] = []

    class Counted(Venue):
        @paxos.conversion(changes=["trace"], drops=["bookings", "due"])
        def upgrade_from_1(self, old: Any) -> None:
            super().upgrade_from_1(old)
            converted.append(self)

    async def story(world: SimCluster) -> None:
        await world.node(1).execute(OldVenue.book("1A", "ada"))
        await install(world, Counted)
        restored = world.cluster.replicas[2].restored
        world.partition([1, 2], [3])
        await world.sleep(3)
        await world.node(1).admin.upgrade(timeout=30)
        for _ in range(60 if fetches else 1):
            await world.node(1).execute(Venue.book("1B", "b" * 20_000))
        await world.sleep(3 if fetches else 0)  # a checkpoint follows soon after each upgrade
        world.heal()
        await world.settle()
        assert (world.cluster.replicas[2].restored > restored) == fetches
        assert (world.machine(3) in converted) != fetches, "an old state that a checkpoint replaces is not converted"
        assert await world.node(3).execute(Venue.cancel("ada")) == "1A"
        assert await world.node(3).read(Venue.traced()) == ["1 to 2"]

    play(story, tuning=paxos.Tuning(checkpoint_instances=10 if fetches else 0))


def test_a_replay_converts_step_by_step() -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).execute(OldVenue.book("1A", "ada"))
        await install(world, Venue)
        assert await world.node(1).admin.upgrade() == 2
        await world.settle()
        await install(world, ThirdVenue)
        assert await world.node(1).admin.upgrade() == 3
        await install(world, ThirdVenue, 2)
        assert await world.node(2).read(ThirdVenue.traced()) == ["1 to 2", "2 to 3"]
        assert (world.machine(2).count, await world.node(2).execute(ThirdVenue.cancel("ada"))) == (1, "1A")

    play(story)


def test_a_new_state_has_nothing_of_the_one_that_the_live_object_has_held() -> None:
    serve_with(root := OldVenue(), OldVenue, new=True)
    assert serving(root) is root
    root.trace.append("before")
    serve_with(root, OldVenue, new=True)
    assert serving(root).trace == []


def test_timers_of_the_old_and_the_new_class_fire() -> None:
    async def story(world: SimCluster) -> None:
        await install(world, Venue)
        await world.node(1).execute(Venue.remind(1))
        await world.sleep(3)
        await world.node(1).execute(Venue.remind(5))
        await world.node(1).admin.upgrade()
        await world.sleep(10)  # no command and no query reaches the new class
        assert [world.machine(node).trace for node in (1, 2, 3)] == [["woken in 1", "1 to 2", "woken in 2"]] * 3

    play(story)


def test_execute_names_the_part_that_does_not_fit_the_version_in_force() -> None:
    async def story(world: SimCluster) -> None:
        await install(world, Venue)
        with pytest.raises(paxos.VersionRefused, match=r"book does not fit the code in force: .* no parameter vip"):
            await world.node(1).execute(Venue.book("1A", "ada", vip=True), key="a")
        with pytest.raises(paxos.VersionRefused, match=r"Venue.book does not fit the code in force.* no parameter vip"):
            await world.node(1).execute(Venue.book("1A", "ada", vip=True))
        await world.node(1).admin.upgrade()
        with pytest.raises(paxos.VersionRefused, match=r"does not fit the code .*no command clear"):
            await world.node(1).execute(OldVenue.clear(), key="a")
        with pytest.raises(paxos.VersionRefused, match=r"does not fit the code .*no command clear"):
            await world.node(1).execute(OldVenue.clear())

    play(story)


def test_a_node_can_go_back_before_the_upgrade() -> None:
    async def story(world: SimCluster) -> None:
        await install(world, Venue)
        await world.node(1).execute(Venue.book("1A", "ada", vip=False))
        await world.node(1).admin.checkpoint()
        await world.node(1).execute(Venue.book("1B", "bob"))
        await install(world, OldVenue)
        for node in world.nodes:
            assert await node.read(OldVenue.emails()) == ADA | {"1B": "bob"}

    play(story)


@first_seeds(1)
@simulate(OldVenue, seeds=3, tuning=paxos.Tuning(checkpoint_instances=15))
async def test_a_changed_layout_is_rolled_out_under_faults(world: SimCluster) -> None:
    booked: dict[str, str] = {}

    async def write() -> None:
        for number in range(100):
            with contextlib.suppress(paxos.PaxosError):
                await world.propose(OldVenue.book(f"{number}", "ada").data, timeout=1)
                booked[f"{number}"] = "ada"
            await world.sleep(0.1)

    writing = asyncio.create_task(write())
    for node in (1, 2, 3):
        await world.sleep(1)
        await world.deploy(node, Venue)
    while not writing.done():
        with contextlib.suppress(paxos.PaxosError):
            await world.node(world.random.randint(1, 3)).admin.upgrade(timeout=1)
        await world.sleep(0.2)
    await world.settle()
    await world.node(1).admin.upgrade(timeout=30)
    assert (await world.node(2).read(Venue.emails())).items() >= booked.items() > {}.items()
    assert await world.node(3).read(Venue.traced()) == ["1 to 2"]


def test_clients_with_the_old_and_the_new_class(tmp_path: Path) -> None:
    serve = f"unix:{tmp_path}/s"

    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(OldVenue.book("1A", "ada"))
        await c.stop()
        await c.start(machine=Venue)
        await c.ready()
        async with paxos.connect(serve, timeout=DEADLINE) as client:
            await client.execute(Venue.book("1B", "bob", vip=False))
            for early in (Venue.book("1C", "eve", vip=True), Venue.cancel("ada")):
                with pytest.raises(paxos.VersionRefused, match="does not fit the code in force"):
                    await client.execute(early)
            with pytest.raises(
                paxos.VersionRefused, match=r"cannot read its result.*Guest"
            ):  # a field has been renamed
                await client.read(Venue.guest("1A"))
            await c.nodes[1].admin.upgrade(timeout=DEADLINE)
            await client.execute(OldVenue.book("1C", "eve"))
            with pytest.raises(paxos.VersionRefused, match=r"does not fit the code .*no command clear"):
                await client.execute(OldVenue.clear())
            assert await client.read(OldVenue.emails()) == ADA | {"1B": "bob", "1C": "eve"}
            assert await client.read(Venue.guest("1C")) == Guest("eve", vip=False)
            with pytest.raises(
                paxos.VersionRefused, match=r"cannot read its result.*Guest.*Run the code of the cluster's version"
            ):
                await client.read(OldVenue.guest("1C"))

    run(tmp_path, story, machine=OldVenue, count=1, serve=serve)


def without_copies() -> Any:
    return mock.patch.dict(EARLIER_CLASSES, {Venue: ()})


def opened(path: Path, machine: Any, **options: Any) -> paxos.SyncNode:
    node = paxos.SyncNode.open(path, node_id=1, cluster=book(1), state_machine=machine, **options)
    node.wait_ready(DEADLINE)
    return node


@pytest.mark.parametrize("upgraded", [False, True])
def test_a_backup_has_the_layout_of_its_version(tmp_path: Path, upgraded: bool) -> None:
    with opened(tmp_path / "old", OldVenue) as node:
        node.execute(OldVenue.book("1A", "ada"))
    with opened(tmp_path / "old", Venue) as node:
        if upgraded:
            node.admin.upgrade(timeout=DEADLINE)
        node.admin.backup(tmp_path / "backup")
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    only: Any = Venue if upgraded else OldVenue
    with without_copies(), opened(tmp_path / "new" / "1", only) as node:
        assert node.read(only.emails()) == ADA
    with opened(tmp_path / "new" / "1", Venue) as node:
        assert node.admin.upgrade(timeout=DEADLINE) == 2
        assert (node.execute(Venue.cancel("ada")), node.read(Venue.traced())) == ("1A", ["1 to 2"])


@pytest.mark.proof
@pytest.mark.processes
@pytest.mark.usefixtures("replay_after_close")
def test_a_mirror_converts_the_state_as_its_node_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path, OldVenue) as node:
        node.execute(OldVenue.book("1A", "ada"))
        node.admin.checkpoint()
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    with opened(tmp_path, Venue) as node, monkeypatch.context() as here:
        here.setattr(Venue, "snapshot", lambda *_: pytest.fail("the node has made the checkpoint itself"))
        node.admin.upgrade(timeout=DEADLINE)
        node.execute(Venue.book("1B", "bob", vip=True))
        node.admin.checkpoint()
        assert node.status().alarms == {}
    with without_copies(), opened(tmp_path, Venue) as node:
        assert (node.execute(Venue.cancel("ada")), node.read(Venue.traced())) == ("1A", ["1 to 2"])
