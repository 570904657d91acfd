"""Indexes and readiness on machines whose time zones differ (rules 79 and 89).

All simulated nodes have the rules of this process. So a command imitates a leader with other rules: it uses a zone object that
has the name of Berlin and the rules of Lagos. The index gets the moment of that object, and the row only its name.
"""

import contextlib
import io
import random
import zoneinfo
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from importlib.resources import files
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import paxos
from alarm_causes import causes
from lone_leader import LoneLeader
from paxos.testing import SimCluster
from paxos.typed.tables import own_entries

LAGOS = files("tzdata").joinpath("zoneinfo/Africa/Lagos").read_bytes()  # the offset of Berlin, without summer time
BERLIN = ZoneInfo("Europe/Berlin")
ZONES = {
    "own": BERLIN,
    "other": ZoneInfo.from_file(io.BytesIO(LAGOS), key="Europe/Berlin"),
    "missing": ZoneInfo.from_file(io.BytesIO(LAGOS), key="Nowhere/Town"),
    "utc": UTC,
}
SUMMER = datetime(2040, 7, 2)


def at(hour: float, zone: str = "own") -> datetime:
    return (SUMMER + timedelta(hours=hour)).replace(tzinfo=ZONES[zone])


@dataclass
class Visit:
    start: datetime
    room: str = "a"


class Agenda(paxos.Replicated):
    visits: paxos.Table[int, Visit]
    by_start = paxos.Index[Visit]("visits", "start", unique=True)
    drafts: paxos.Table[int, Visit]
    by_room = paxos.Index[Visit]("drafts", "room", "start")
    notes: paxos.Table[int, Any]
    zone: ZoneInfo | None = None

    @paxos.command
    def book(self, hours: dict[int, float], zone: str) -> None:
        self.visits.update({number: Visit(at(hour, zone)) for number, hour in hours.items()})

    @paxos.command
    def draft(self, number: int, hour: int | None, zone: str) -> None:
        if hour is None:
            self.drafts.pop(number, None)
        else:
            self.drafts[number] = Visit(at(hour, zone), "ab"[number % 2])

    @paxos.command
    def note(self, form: str) -> None:
        zone = ZONES["missing"]
        self.notes[0] = {"datetime": at(9, "missing"), "time": time(9, tzinfo=zone), "zone": [zone], "": None}[form]

    @paxos.command
    def move(self, zone: str) -> None:
        self.zone = ZoneInfo(zone)

    @paxos.query
    def hours(self, start: datetime, stop: datetime) -> list[int]:
        return [each.start.hour for each in self.by_start.values(start=start, stop=stop)]

    @paxos.query
    def unfound(self) -> list[int]:
        return [number for number, each in self.visits.items() if self.by_start.get(each.start) != each]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_entries, "PAGE_ENTRIES", 3)
    monkeypatch.setattr(own_entries, "CORRECTED_BYTES", 50)


@pytest.mark.parametrize("seed", range(20))
def test_an_index_equals_a_sort_of_its_rows_whatever_rules_wrote_them(seed: int) -> None:
    dice, leader = random.Random(seed), LoneLeader(Agenda())
    for _ in range(150):
        if dice.random() < 0.2:
            leader.applied.show_in(None)  # as during a schema change
        leader.execute(
            Agenda.draft(dice.randrange(12), dice.choice([None, 7, 8, 9]), dice.choice(["own", "other", "utc"]))
        )
        if dice.random() < 0.1:
            leader.root.snapshot(saved := io.BytesIO())()
            leader.root.restore(io.BytesIO(saved.getvalue()))
            leader.lead(Agenda)
        if dice.random() < 0.3:
            rows = [(each.room, each.start.astimezone(UTC), number) for number, each in leader.root.drafts.items()]
            assert list(leader.root.by_room) == sorted(rows)


def test_an_object_without_a_node_restores_an_index_under_its_own_rules() -> None:
    old, new = Agenda(), Agenda()
    old.book({1: 9}, "other")
    old.snapshot(saved := io.BytesIO())
    new.restore(io.BytesIO(saved.getvalue()))
    assert new.hours(at(9), at(9.5)) == [9]


async def fail_over(world: SimCluster) -> None:
    leader = await world.node(1).leader()
    assert leader is not None
    await world.crash(leader.node_id)


def test_each_node_finds_the_rows_of_a_leader_with_other_rules(sim_cluster: Any) -> None:
    world = sim_cluster(Agenda)

    async def story() -> None:
        await world.execute(Agenda.book({hour: hour for hour in range(0, 24, 3)}, "other"))
        for node in world.nodes:
            assert await node.read(Agenda.unfound()) == []
            assert await node.read(Agenda.hours(at(9), at(9.5))) == [9]
            assert await node.read(Agenda.hours(at(7, "utc"), at(7.5, "utc"))) == [9]
            assert await node.read(Agenda.hours(at(10), at(10.5))) == []

    world.run(story())


@pytest.mark.parametrize("restarts", [False, True])
def test_the_next_leader_refuses_a_double_booking(sim_cluster: Any, restarts: bool) -> None:
    world = sim_cluster(Agenda)

    async def story() -> None:
        await world.execute(Agenda.book({hour: hour for hour in range(0, 90, 3)}, "other"))
        await world.settle()
        if restarts:
            for node in world.nodes:
                await node.admin.checkpoint()
            for id_ in 1, 2, 3:
                await world.crash(id_)
            for id_ in 1, 2, 3:
                await world.start(id_)
        else:
            await fail_over(world)
        for hour in 87, 0:
            with pytest.raises(paxos.DuplicateKey):
                await world.execute(Agenda.book({-1: hour}, "own"), timeout=30)
        await world.execute(Agenda.book({-1: 10}, "own"))
        await world.settle()
        for node in world.nodes:
            assert await node.read(Agenda.unfound()) == []

    world.run(story())


def test_rows_that_new_rules_bring_to_one_moment_both_stay(sim_cluster: Any) -> None:
    world = sim_cluster(Agenda)

    async def story() -> None:
        await world.execute(Agenda.book({1: 7}, "utc"))
        await world.execute(Agenda.book({2: 9}, "other"))
        await fail_over(world)
        await world.execute(Agenda.book({3: 12}, "own"), timeout=30)
        assert await world.nodes[0].read(Agenda.hours(at(0), at(23))) == [7, 9, 12]
        for reverse, keys in (False, [1, 2, 3]), (True, [3, 2, 1]):
            tables, rows = world.nodes[0].tables(Agenda), list[paxos.Row]()
            while page := await tables.page("by_start", after=rows[-1] if rows else None, limit=1, reverse=reverse):
                rows += page
            assert [row.key for row in rows] == keys
        await world.execute(Agenda.book({2: 10}, "own"))
        assert await world.nodes[0].read(Agenda.unfound()) == []

    world.run(story())


@pytest.mark.parametrize("form", ["datetime", "time", "zone"])
def test_a_node_that_lacks_the_zone_of_a_row_does_not_get_ready(sim_cluster: Any, form: str) -> None:
    world = sim_cluster(Agenda)

    async def story() -> None:
        await world.execute(Agenda.note(form))
        await world.settle()
        node = await world.deploy(2)
        with pytest.raises(paxos.NotAvailable, match="cannot read"):
            await node.wait_ready(10)
        assert "rows-do-not-fit" in causes(node)
        await world.execute(Agenda.note(""))
        await node.wait_ready(10)

    world.run(story())


def test_a_node_neither_is_ready_nor_leads_while_it_cannot_read_an_attribute(sim_cluster: Any, tmp_path: Path) -> None:
    world = sim_cluster(Agenda)
    (file := tmp_path / "Town").write_bytes(LAGOS)

    async def story() -> None:
        await world.execute(Agenda.move("UTC"))
        await world.sleep(10)
        leader = world.leader()
        lacking = next(each for each in (1, 2, 3) if world.node(each) is not leader)
        world.partition([lacking], [each for each in (1, 2, 3) if each != lacking])
        await leader.execute(Agenda.move("Town"))
        await world.sleep(0.1)
        file.unlink()
        ZoneInfo.clear_cache(only_keys=["Town"])
        world.heal()
        await world.sleep(2)
        with pytest.raises(paxos.NotAvailable, match="cannot read"):
            await world.node(lacking).wait_ready(1)
        assert "rows-do-not-fit" in causes(world.node(lacking))
        file.write_bytes(LAGOS)  # for the other nodes
        with contextlib.suppress(paxos.PaxosError):
            await leader.admin.transfer(lacking)
        await world.sleep(5)
        assert world.leader() is not world.node(lacking)
        await world.execute(Agenda.move("UTC"))
        await world.node(lacking).wait_ready(10)

    zoneinfo.reset_tzpath([tmp_path])
    try:
        world.run(story())
    finally:
        zoneinfo.reset_tzpath()
