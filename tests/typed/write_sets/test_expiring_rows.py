"""Rows end once and never early, and a row that cannot end stops no other (rule 103)."""

import math
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar, NamedTuple, NotRequired, TypedDict, override

import msgspec
import pydantic
import pytest

import paxos
from marks import long_cases
from paxos.node.status.overview import take_overview
from paxos.recipes import Dict
from paxos.testing import SimCluster
from paxos.testing.loop import take_time
from releases import named


@dataclass
class Hold:
    until: float | None
    how: str = ""


@dataclass
class Login:
    until: datetime | None


@named("Shop")
class PlainShop(paxos.Replicated):
    """The release before the first Expiry."""

    time_limit = 0.01
    emits = int
    holds: paxos.Table[int, Hold]
    logins: paxos.Table[int, Login]
    ends: paxos.Table[int, tuple[float, ...]]  # how late each end of a hold came
    is_broken: bool = True

    @paxos.command
    def hold(self, keys: list[int], seconds: float, how: str = "", by_date: bool = False) -> None:
        for key in keys:
            self.holds[key] = Hold((self.paxos.now if by_date else self.paxos.steady) + seconds, how)

    @paxos.command
    def log_in(self, key: int, seconds: float, has_zone: bool = True) -> None:
        until = datetime.fromtimestamp(self.paxos.now + seconds, UTC)
        self.logins[key] = Login(until if has_zone else until.replace(tzinfo=None))

    @paxos.command
    def add_zones(self) -> None:
        for login in self.logins.values():
            login.until = login.until and login.until.replace(tzinfo=UTC)

    @paxos.command
    def repair(self) -> None:
        self.is_broken = False

    @paxos.query
    def waiting(self) -> list[int]:
        return [key for table in (self.holds, self.logins) for key, row in table.items() if row.until is not None]

    @paxos.query
    def ended(self) -> dict[int, tuple[float, ...]]:
        return dict(self.ends)


class Shop(PlainShop):
    login_ends = paxos.Expiry("logins", "until")
    hold_ends = paxos.Expiry("holds", "until", then="release")
    runs: ClassVar[list[int]] = []

    def release(self, key: int, hold: Hold) -> None:
        assert hold.until is not None
        self.runs.append(key)
        late = (self.paxos.now if hold.until > 1e9 else self.paxos.steady) - hold.until
        self.ends[key] = *self.ends.get(key, ()), late
        self.emit("ended", key)
        if hold.how == "raises" and self.is_broken:
            raise KeyError(key)
        while hold.how == "hangs":
            pass
        if hold.how == "slow":
            take_time(0.002)
        elif hold.how == "repeats" and len(self.ends[key]) < 3:
            hold.until += 1
        elif hold.how == "deletes":
            del self.holds[key], self.holds[key + 1]
        elif hold.how == "renews":
            self.holds[key + 1].until = self.paxos.steady + 1000


class CorrectedShop(Shop):
    @override
    def release(self, key: int, hold: Hold) -> None:
        hold.how = ""
        super().release(key, hold)


def play(main: Callable[[SimCluster], Coroutine[Any, Any, None]], cls: type = Shop, **options: Any) -> list[str]:
    """Returns the texts of the alarms."""
    alarms: list[paxos.Alarm] = []
    Shop.runs.clear()
    with SimCluster(cls, on_alarm=alarms.append, **{"nodes": 1, "limit": 5000} | options) as sim:
        sim.run(main(sim))
    return [each.text for each in alarms if each.kind == "command-failed"]


async def waiting_after(sim: SimCluster, seconds: float) -> list[int]:
    await sim.sleep(seconds)
    return await sim.nodes[0].read(PlainShop.waiting())


def problems(sim: SimCluster) -> str:
    overview = take_overview(sim.cluster.replicas[0].runtime, 0)
    assert overview is not None
    return " ".join(each.text for each in overview.problems)


# -- without a node


@dataclass(frozen=True, slots=True)
class Frozen:
    until: float | None
    notes: list[str] = field(default_factory=list)


class Model(pydantic.BaseModel, frozen=True):
    until: float | None


class Record(msgspec.Struct, frozen=True):
    until: int | None


class Pair(NamedTuple):
    until: float | None


class Entry(TypedDict):
    until: float | None
    note: NotRequired[str]


def class_with(row: Any, **body: Any) -> Any:
    body = {"ends": paxos.Expiry("rows", "until", then="end"), "end": lambda self, key, row: self.emit("", key)} | body
    hints = {"rows": paxos.Table[int, row]}
    return type("Mine", (paxos.Replicated,), {"__annotations__": hints, "__module__": __name__, "emits": int, **body})


@pytest.mark.parametrize("row", [Hold, Frozen, Model, Record, Pair, Entry])
def test_a_unit_test_ends_each_kind_of_row_once(row: Any) -> None:
    machine = class_with(row)()
    machine.rows.update({1: row(until=10), 2: row(until=None), 3: row(until=11)})
    for machine.paxos.steady, ended in (9.99, []), (10, [1]), (10.5, [1]), (99, [1, 3]):
        machine.wake()
        assert [key for _, key in machine.paxos.emitted] == ended
        assert machine.wake_at() == [10, 11, None][len(ended)]
    assert [*machine.rows.values()] == [row(until=None)] * 3


@dataclass
class Strict:
    until: float


def test_a_method_must_delete_or_renew_a_row_whose_field_cannot_be_none() -> None:
    machine = class_with(Strict)()
    machine.rows[1] = Strict(0)
    with pytest.raises(TypeError, match="until cannot be None"):
        machine.wake()
    assert (machine.rows, machine.paxos.emitted) == ({1: Strict(0)}, [])


def test_a_method_must_not_return_its_change() -> None:
    machine = class_with(Frozen, end=lambda self, key, row: replace(row, notes=["gone"]) if key else row)()
    machine.rows.update({0: Frozen(0), 1: Frozen(1)})
    machine.wake()
    machine.paxos.steady = 1
    with pytest.raises(TypeError, match="nothing stores"):
        machine.wake()
    assert machine.rows == {0: Frozen(None), 1: Frozen(1)}


def test_a_duration_is_no_deadline() -> None:
    with pytest.raises(TypeError, match="a float, an int or a datetime"):
        class_with(NamedTuple("Span", [("until", timedelta)]))


def test_a_time_without_a_place_in_the_order_is_refused() -> None:
    shop = Shop()
    with pytest.raises(TypeError, match="no time zone"):
        shop.log_in(1, 60, has_zone=False)
    with pytest.raises(ValueError, match="NaN"):
        shop.hold([1], math.nan)
    for far in 9e9, 1.8e12:
        with pytest.raises(ValueError, match=r"holds\[1\].until.*milliseconds"):
            shop.hold([1], far)
    with pytest.raises(ValueError, match="milliseconds"):
        class_with(Record)().rows[1] = Record(10**400)
    shop.hold([2], math.inf)
    assert (shop.waiting(), shop.wake_at()) == ([2], None)


async def _awaits(self: object, key: int, row: Hold) -> None: ...
def _takes_nothing(self: object) -> None: ...


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"ends": paxos.Expiry("row", "until")}, "table 'row'"),
        ({"ends": paxos.Expiry("rows", "till")}, "field 'till'"),
        ({"ends": paxos.Expiry("rows", "how")}, "how is `str`"),
        ({"ends": paxos.Expiry("rows", "until", then="ned")}, "calls 'ned'"),
        ({"end": _awaits}, "calls 'end'"),
        ({"end": _takes_nothing}, "calls 'end'"),
        ({"twin": paxos.Expiry("rows", "until")}, "same field"),
        ({"wake": paxos.command(_takes_nothing)}, "Use another name"),
        ({"wake_at": _takes_nothing, "wake": _awaits}, "async def"),
    ],
)
def test_a_mistake_is_refused_when_the_class_is_defined(body: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        class_with(Hold, **body)


# -- with nodes


def test_rows_end_by_their_own_clocks() -> None:
    async def main(sim: SimCluster) -> None:
        for command in Shop.hold([1], 60), Shop.hold([2], 60, by_date=True), Shop.log_in(3, 60), Shop.log_in(4, 9999):
            await sim.execute(command)
        assert await waiting_after(sim, 5) == [1, 2, 3, 4]
        await sim.crash(1)
        await sim.sleep(30)
        await sim.start(1)
        assert await waiting_after(sim, 23) == [1, 2, 3, 4]
        assert await waiting_after(sim, 3) == [1, 4], "an outage postpones only steady times"
        sim.set_clock(1, 10_000)
        assert await waiting_after(sim, 5) == [1], "the wall clock ends only dates"
        assert await waiting_after(sim, 35) == []
        assert [0 <= late < 1 for (late,) in (await sim.node(1).read(Shop.ended())).values()] == [True, True]
        assert not sim.machine(1).logins

    assert not play(main)


def test_a_method_may_change_the_rows_that_are_due() -> None:
    async def main(sim: SimCluster) -> None:
        async with sim.node(1).events("ended") as events:
            hows = ["deletes", "", "renews", "", "repeats"]
            await sim.node(1).execute_many([Shop.hold([key], 1, how) for key, how in enumerate(hows)])
            assert await waiting_after(sim, 10) == [3]
            assert [(await events.get()).value for _ in Shop.runs] == [0, 2, 4, 4, 4]

    assert not play(main)


@pytest.mark.parametrize("how", ["raises", "hangs"])
@pytest.mark.parametrize("remedy", ["renewal", "release"])
def test_a_bad_row_is_set_aside_until_it_is_corrected(how: str, remedy: str) -> None:
    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([Shop.hold([7], 1, how), Shop.hold([8], 1), Shop.log_in(9, 1)])
        assert await waiting_after(sim, 10) == [7]
        await sim.execute(Shop.hold([6], -100))
        assert await waiting_after(sim, 0.5) == [7], "a row with an earlier time does not wait either"
        assert [*await sim.node(1).read(Shop.ended())] == [6, 8]
        assert Shop.runs.count(7) <= 4
        assert "Shop.holds[7]" in problems(sim)
        await (sim.execute(Shop.hold([7], 1)) if remedy == "renewal" else sim.deploy(1, CorrectedShop))
        assert await waiting_after(sim, 1.5) == []
        assert len((await sim.node(1).read(Shop.ended()))[7]) == 1
        assert not problems(sim)

    assert ["Shop.holds[7]" in text for text in play(main)] == [True]


def test_a_row_behind_a_bad_one_ends_on_time() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([Shop.hold([1], 1, "raises"), Shop.hold([2], 20)])
        assert await waiting_after(sim, 20.5) == [1]

    assert len(play(main)) == 1


def test_many_bad_rows_stop_no_other_and_keep_the_write_sets_small() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([Shop.hold([*range(300)], 1, "raises"), Shop.hold([1000], 2)])
        await sim.execute(Shop.hold([1001], 20))
        assert await waiting_after(sim, 22) == [*range(300)]
        assert Shop.runs.count(299) == 1
        assert "all rows up to Shop.holds[299]" in problems(sim)
        await sim.execute(Shop.repair())
        assert sum(map(len, sim.history[-1])) < 2000
        assert await waiting_after(sim, 310) == []
        assert {len(each) for each in (await sim.node(1).read(Shop.ended())).values()} == {1}
        assert not problems(sim)

    assert len(play(main)) == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_row_below_many_bad_ones_gets_its_turn_at_once(restarts: bool) -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Shop.hold([*range(50)], 1, "raises"))
        await sim.sleep(5)
        if restarts:
            await sim.crash(1)
            await sim.start(1)
        for key in 100, 200:
            await sim.execute(Shop.hold([key], -1000, "raises"))
            await sim.node(1).execute_many(
                [Shop.hold([key + 1], -2000), Shop.hold([*range(key + 2, key + 9)], -500, "slow")]
            )
            assert [each for each in await waiting_after(sim, 1) if each >= key] == [key]
        assert [Shop.runs.count(key) for key in (49, 100, 200)] == [1 + restarts, 1, 1]
        assert "all rows up to Shop.holds[49]" in problems(sim)

    assert play(main)


def test_a_shared_pause_forgets_the_key_of_a_deleted_row() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Shop.hold([*range(50)], 1, "raises"))
        await sim.sleep(5)
        tables = sim.node(1).tables(Shop)
        await tables.change((await tables.get("holds", 49)).to_delete())
        await sim.sleep(5)
        assert "all rows up to Shop.holds[48]" in problems(sim)
        assert Shop.runs.count(48) == 1
        await tables.change(*[(await tables.get("holds", key)).to_delete() for key in range(49)])
        assert not problems(sim)

    assert play(main)


def test_a_few_bad_rows_keep_pauses_of_their_own_on_either_clock() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([Shop.hold([1, 2], 1, "raises"), Shop.hold([3, 4], 1, "raises", by_date=True)])
        await sim.sleep(10)
        await sim.execute(Shop.hold([2, 4], 1000))
        assert "up to" not in problems(sim)
        assert [Shop.runs.count(key) for key in range(1, 5)] == [4] * 4

    assert play(main)


def test_a_shared_pause_holds_back_no_row_of_another_clock() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Shop.hold([*range(50)], 1, "raises", by_date=True))
        await sim.node(1).execute_many([Shop.hold([100], 5), Shop.log_in(101, 5)])
        await sim.sleep(3)
        await sim.execute(Shop.hold([49], 1000, by_date=True))
        assert await waiting_after(sim, 3) == [*range(50)]
        assert "all rows up to Shop.holds[48]" in problems(sim)

    assert play(main)


def test_a_stored_deadline_in_milliseconds_is_reported() -> None:
    async def main(sim: SimCluster) -> None:
        for key, seconds in enumerate([1.8e12, 8e9, math.inf]):
            await sim.execute(PlainShop.hold([key], seconds))
        await sim.deploy(1, Shop)
        await sim.execute(Shop.hold([3], 2, by_date=True))
        assert await waiting_after(sim, 5) == [0, 1, 2]
        assert "Shop.holds[0]" in problems(sim)
        await sim.execute(Shop.hold([0], 1))
        assert await waiting_after(sim, 2) == [1, 2]
        assert not problems(sim)

    assert ["Shop.holds[0]" in text for text in play(main, PlainShop)] == [True]


def test_calls_run_between_the_pages_of_a_backlog() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([Shop.hold([*range(200)], 0, "slow"), Shop.log_in(1000, 0.05)])
        for _ in range(10):
            begun = sim.now
            await sim.execute(Shop.repair())
            assert sim.now - begun < 0.05
        assert (await waiting_after(sim, 0.1))[-1] == 199, "each Expiry gets its turn"
        assert await waiting_after(sim, 3) == []

    assert not play(main)


def test_rows_of_a_release_without_the_expiry_end_and_stay_with_it() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([PlainShop.hold([*range(50)], 1), PlainShop.log_in(100, 9999)])
        assert len(await waiting_after(sim, 5)) == 51
        await sim.deploy(1, Shop)
        assert await waiting_after(sim, 5) == [100]
        await sim.execute(Shop.hold([1], 30))
        await sim.deploy(1, PlainShop)
        assert await waiting_after(sim, 60) == [1, 100]
        assert not problems(sim)
        await sim.execute(PlainShop.repair())  # a crash would lose the steady time since the last write
        await sim.deploy(1, Shop)
        assert await waiting_after(sim, 5) == [100]

    assert not play(main, PlainShop)


def test_a_release_is_refused_while_its_deadlines_have_no_zone() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(PlainShop.log_in(1, 9999, has_zone=False))
        with pytest.raises(paxos.SchemaDiffers, match="no time zone in 1 rows"):
            await (await sim.deploy(1, Shop)).wait_ready(30)
        await sim.deploy(1, PlainShop)
        await sim.execute(PlainShop.log_in(2, 9999, has_zone=False))
        await sim.execute(PlainShop.add_zones())
        await (await sim.deploy(1, Shop)).wait_ready(30)

    assert not play(main, PlainShop)


def test_a_corrected_row_ends_in_an_idle_group() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Shop.hold([1], math.inf))
        await sim.sleep(30)
        tables = sim.node(1).tables(Shop)
        await tables.change((await tables.get("holds", 1)).to_update(until=40.0))
        assert await waiting_after(sim, 5) == [1]
        assert await waiting_after(sim, 10) == []

    assert not play(main)


@pytest.mark.parametrize("seed", [1, *long_cases(*range(2, 30))])
def test_under_faults_each_row_ends_once_and_never_early(seed: int) -> None:
    async def main(sim: SimCluster) -> None:
        for key in range(24):
            how = "raises" if key % 5 == 0 else ""
            command = Shop.hold([key], chance.uniform(-1, 8), how, chance.random() < 0.5)
            await sim.execute(command, key=f"hold {key}", timeout=60)
            node, fault = chance.randint(1, 3), chance.randrange(6)
            if fault == 0:
                await sim.crash(node, power=True)
                await sim.sleep(chance.uniform(0, 3))
                await sim.start(node)
            elif fault == 1:
                sim.partition([node], [each for each in (1, 2, 3) if each != node])
                await sim.sleep(chance.uniform(0, 3))
                sim.heal()
            elif fault == 2:
                sim.set_clock(node, chance.uniform(-1, 1))
        assert await waiting_after(sim, 20) == [*range(0, 24, 5)]
        await sim.execute(Shop.repair(), key="repair", timeout=60)
        assert await waiting_after(sim, 130) == []
        ends = await sim.node(1).read(Shop.ended())
        assert {key: [late >= 0 for late in ends[key]] for key in ends} == {key: [True] for key in range(24)}

    chance = random.Random(seed)
    assert play(main, nodes=3, seed=seed)


# -- the timers of bases


class Bell(PlainShop):
    bell: float | None = 1.0
    rung: tuple[str, ...] = ()

    def wake_at(self) -> float | None:
        return self.bell

    def wake(self) -> None:
        self.bell, self.rung = None, (*self.rung, "bell")


class Gong:
    gong: float | None = 2.0
    rung: tuple[str, ...]

    def wake_at(self) -> float | None:
        return self.gong

    def wake(self) -> None:
        self.gong, self.rung = None, (*self.rung, "gong")


class Both(Bell, Gong):
    pass


class Crowded(Dict[int], Shop, Bell, Gong):
    pass


class Cooperative(Both):
    def wake_at(self) -> float | None:
        return super().wake_at()

    def wake(self) -> None:
        super().wake()


class Wrapping(Bell, Gong):
    @override
    def wake(self) -> None:
        super().wake()


class Explicit(Bell, Gong):
    def wake_at(self) -> float | None:
        return self.gong

    def wake(self) -> None:
        Bell.wake(self)
        Gong.wake(self)


class Muted(Bell, Gong):
    def wake_at(self) -> None:
        return None

    def wake(self) -> None: ...


class Broken(Bell, Gong):
    @override
    def wake(self) -> None:
        raise KeyError


@pytest.mark.parametrize("cls", [Both, Crowded, Cooperative, Wrapping, Explicit, Muted, Broken])
def test_the_timer_of_each_base_runs_once_unless_a_subclass_replaces_it(cls: type[Bell]) -> None:
    async def main(sim: SimCluster) -> None:
        await sim.sleep(5)
        assert sim.machine(1).rung == expected

    expected = ("gong",) if cls in (Muted, Broken) else ("bell", "gong")
    assert len(play(main, cls)) == (cls is Broken)
    if cls is not Broken:
        (machine := cls()).paxos.steady = 5
        machine.wake()
        assert (machine.rung, machine.wake_at()) == (expected, None)


def test_a_wake_that_calls_its_bases_gives_each_row_its_own_transaction_too() -> None:
    class Calling(Shop):
        def wake_at(self) -> Any:
            return super().wake_at()

        def wake(self) -> None:
            super().wake()

    async def main(sim: SimCluster) -> None:
        await sim.node(1).execute_many([Shop.hold([1], 1, "raises"), Shop.hold([2], 1)])
        assert await waiting_after(sim, 5) == [1]

    assert len(play(main, Calling)) == 1
