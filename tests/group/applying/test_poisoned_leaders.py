"""A typed command or timer ends the process of one leader after the other, but the group comes back (rule 64)."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, override
from unittest.mock import Mock

import pytest

import paxos
from failing import LARGE, Failing
from marks import long_cases
from paxos.alarm import kind_of
from paxos.node.status.overview import take_overview
from paxos.recipes import Dict

pytestmark = pytest.mark.slow

#: The classes call this with the name of each place that they pass.
meet = Mock()


class Timed(Dict[int]):
    count: int = 0
    due: float | None = None

    @paxos.command
    def bump(self, place: str = "") -> int:
        meet(place)
        self.count += 1
        return self.count

    @paxos.command
    def remind(self) -> None:
        self.due = self.paxos.steady + 5

    @override
    def wake_at(self) -> float | None:
        meet("wake_at after wake" if self.count >= 100 else "wake_at")
        return self.due

    @override
    def wake(self) -> None:
        meet("wake")
        self.count, self.due = self.count + 100, None


class Fixed(Timed):
    is_fixed: bool = True  # another body alone makes no new class

    @override
    def wake(self) -> None:
        self.count, self.due = self.count + 50, None


class Hold(NamedTuple):
    until: float | None
    place: str


class Expiring(Timed):
    holds: paxos.Table[int, Hold]
    hold_ends = paxos.Expiry("holds", "until", then="release")

    @paxos.command
    def hold(self, places: list[str]) -> None:
        self.holds.update({key: Hold(self.paxos.steady + 5, place) for key, place in enumerate(places)})

    def release(self, key: int, hold: Hold) -> None:
        meet(hold.place)
        self.count += 10


class Supervised(Failing):
    """A node dies at the place ``poison``, and starts again. Node 4 may join as an observer, for callers that survive."""

    def __init__(self, name: str = "") -> None:
        super().__init__(Timed, nodes=4)
        self.name, self.poison, self.most_deaths = name, "nowhere", 100
        self.deaths: list[float] = []
        self.dead: list[int] = []
        self._restarts: list[asyncio.Task[None]] = []
        meet.side_effect = self._meet

    def _meet(self, place: str) -> None:
        if place != self.poison or len(self.deaths) >= self.most_deaths:
            return
        for replica in self.cluster.replicas:
            if replica.up and self._runs_group(replica) and not self._is_dead(replica):
                self.deaths.append(self.now)
                self.dead.append(replica.id)
                replica.runtime.hangs.slots.close()
                groups: Any = replica.groups.running.values()
                for group in groups:
                    group.leader_work._sender = Mock(is_busy=True)  # nothing leaves a dead process
                    if (inquiry := group.applier.running.inquiry) is not None:
                        inquiry.deaths = Mock()
                self._restarts.append(self.loop.create_task(self.restart(replica.id)))

    def _runs_group(self, replica: Any) -> bool:
        """The first group has the same class, and each of its new leaders asks its timer, too."""
        return any(replica.groups.running[id_].name == self.name for _, id_, _ in replica.runtime.hangs.slots.calls())

    @staticmethod
    def _is_dead(replica: Any) -> bool:
        return isinstance(replica.groups.first.leader_work._sender, Mock)

    def __getitem__(self, node: int) -> Any:
        return self.at(node, self.name)

    def play(self, story: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            await self.node(1).admin.add(4, "node4:7000", observer=True)
            if self.name:
                await self.node(1).create_group(self.name, kind="shop")
            await self.sleep(5)
            assert await self[4].execute(Timed.bump()) == 1
            await story()
            await asyncio.gather(*self._restarts)

        try:
            with self:
                self.run(main(), limit=900)
        finally:
            meet.reset_mock(side_effect=True)
        assert not {"apply-failed", "bug"} & {each.kind for each in self.alarms}

    async def count_after_a_while(self) -> int:
        await self.sleep(60)
        return int(await self[4].execute(Timed.bump()))

    async def problems(self) -> str:
        runtime = self.cluster.replicas[0].runtime
        take_overview(runtime, 0)  # asks the others
        await self.sleep(0.4)
        overview = take_overview(runtime, 0)
        assert overview is not None
        return " ".join(f"{each.text}. {each.advice}" for each in overview.problems)

    async def poison_the_timer(self) -> None:
        await self[4].execute(Timed.remind())
        self.poison = "wake"
        await self.sleep(60)

    async def repair_the_timer(self) -> None:
        self.poison = "nowhere"
        await self[4].admin.resume()
        await self.sleep(10)

    async def cut_off(self, node: int) -> None:
        self.partition([node], [each for each in range(1, 5) if each != node])
        await self.sleep(10)

    async def let_lead(self, node: int) -> None:
        await self.sleep(10)
        await self[(await self[4].leader()).node_id].admin.transfer(node)
        await self.sleep(2)

    def active_alarms(self) -> set[str]:
        facts = [replica.runtime.survey.own_facts(0) for replica in self.cluster.replicas]
        return {kind_of(alarm.cause) for each in facts for alarm in each.alarms if alarm.active}

    async def install_all(self, code: Any) -> None:
        for node in range(1, 5):
            await self.install(node, code)
        await self.sleep(10)


@pytest.mark.parametrize("keys", [False, True])
@pytest.mark.parametrize("remote", [False, True])
def test_a_poison_command_ends_with_its_timeout_and_its_neighbour_succeeds(remote: bool, keys: bool) -> None:
    sim = Supervised()

    async def story() -> None:
        handle = await sim.connect() if remote else sim[4]

        def call(place: str, timeout: float) -> Any:
            return handle.execute(Timed.bump(place), key=place if keys else None, timeout=timeout)

        await asyncio.gather(call("a", 5), call("b", 5), call("c", 5))  # so the next calls share a batch
        sim.poison, until = "bad", sim.now + 20
        bad, good = await asyncio.gather(call("bad", 20), call("good", 300), return_exceptions=True)
        assert (type(bad), good) == (paxos.OutcomeUnknown, 5)
        await sim.restart(1, 2, 3)
        assert await sim.count_after_a_while() == 6
        assert len(sim.deaths) > 6, "no node holds a command against its class"
        assert sim.deaths[-2] < until, "only the attempt that was in flight goes on"
        assert not sim.alarms

    sim.play(story)


@pytest.mark.parametrize("name", ["", *long_cases("shop")])
@pytest.mark.parametrize("place", ["wake", "wake_at", "wake_at after wake"])
def test_a_poison_timer_pauses_until_it_is_resumed(place: str, name: str) -> None:
    sim = Supervised(name)

    async def story() -> None:
        await sim[4].execute(Timed.remind())
        sim.poison = place
        assert await sim.count_after_a_while() == 2
        assert 2 <= (deaths := len(sim.deaths)) <= 6
        advice = f"paxos admin resume --group {name or repr('')}"
        assert any(each.kind == "command-failed" and advice in each.text for each in sim.alarms)
        await Timed.on(sim[4]).set("key", 1, ttl=1)
        await sim[1].admin.checkpoint()
        await sim.restart(1, 2, 3, 4)
        assert await sim.count_after_a_while() == 3
        assert sim[4]._calls.group.agreed.due is None, "the timer of the recipe has run"
        assert len(sim.deaths) == deaths
        assert advice in await sim.problems()
        sim.poison = "nowhere"
        await sim[2].admin.resume()
        meet.reset_mock()
        await sim.sleep(10)
        meet.assert_any_call("wake")
        assert await sim.count_after_a_while() == 104
        assert not await sim.problems()

    sim.play(story)


@pytest.mark.parametrize("name", ["", *long_cases("shop")])
@pytest.mark.parametrize("restarts", [False, True])
def test_the_alarm_of_a_poison_timer_lasts_as_long_as_its_pause(
    name: str, restarts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.node.status.survey.EVENT_LASTS_NS", 10**9)
    sim = Supervised(name)

    async def story() -> None:
        await sim.poison_the_timer()
        if restarts:
            sim.alarms.clear()
            await sim.restart(1, 2, 3, 4)
            await sim.sleep(10)
        assert [each.group or "" for each in sim.alarms if each.kind == "command-failed"] == [name]
        assert "command-failed" in sim.active_alarms()
        await sim.repair_the_timer()
        assert "command-failed" not in sim.active_alarms()

    sim.play(story)


@pytest.mark.parametrize("is_new_group", [False, *long_cases(True)])
def test_a_leader_that_has_reported_one_pause_reports_the_next(is_new_group: bool) -> None:
    sim = Supervised("shop")

    async def story() -> None:
        await sim.poison_the_timer()
        reporter = sim.alarms[0].node_id
        await sim.repair_the_timer()
        if is_new_group:
            await sim.node(4).drop_group("shop")
            await sim.node(4).create_group("shop", kind="shop")
        await sim.cut_off(reporter)
        await sim.poison_the_timer()
        sim.alarms.clear()
        sim.heal()
        await sim.let_lead(reporter)
        assert [each.node_id for each in sim.alarms if each.kind == "command-failed"] == [reporter]

    sim.play(story)


@pytest.mark.parametrize("name", ["", *long_cases("shop")])
def test_a_poison_timer_pauses_again_after_an_early_resume(name: str) -> None:
    sim = Supervised(name)

    async def story() -> None:
        await sim.poison_the_timer()
        sim.deaths.clear()
        await sim[4].admin.resume()
        assert await sim.count_after_a_while() == 2
        assert 2 <= len(sim.deaths) <= 6
        assert "paxos admin resume" in await sim.problems()

    sim.play(story)


@pytest.mark.parametrize(
    ("way", "name"), [("log", ""), ("own checkpoint", ""), *long_cases(("log", "shop"), ("fetched checkpoint", ""))]
)
def test_one_resume_is_enough_whichever_node_leads_afterwards(way: str, name: str) -> None:
    """Several nodes die twice, but only one of them pauses the timer. Another one learns of the resume in this ``way``."""
    sim = Supervised(name)

    async def story() -> None:
        await sim.node(1).create_group("busy", kind="sum")
        await sim.poison_the_timer()
        node = next(each for each in (1, 2, 3) if sim.dead.count(each) == 2 and each != sim.alarms[0].node_id)
        if way == "fetched checkpoint":
            await sim.cut_off(node)
        await sim.repair_the_timer()
        if way == "fetched checkpoint":
            for _ in range(80):
                await sim[4].execute(Timed.bump())
                await sim.node(4).group("busy").propose(LARGE, timeout=20)
                await sim.sleep(0.2)
            sim.heal()
            await sim.until(lambda: sim.cluster.replicas[node - 1].group.checkpoints.installed)
        await sim.let_lead(node)
        if way == "own checkpoint":
            await sim[node].admin.checkpoint()
            sim.poison, sim.most_deaths = "command", len(sim.deaths) + 1
            await sim[4].execute(Timed.bump("command"), timeout=30)
            await sim.let_lead(node)
        await sim[4].execute(Timed.remind())
        await sim.sleep(10)
        assert not await sim.problems()

    sim.play(story)


def test_poison_rows_are_set_aside_and_the_others_end() -> None:
    """Rule 103."""
    sim = Supervised()

    async def story() -> None:
        await sim.install_all(Expiring)
        await sim[4].execute(Expiring.hold(["good", "bad", "bad", "good"]))
        sim.poison = "bad"
        assert await sim.count_after_a_while() == 22
        assert 4 <= len(sim.deaths) <= 12
        assert "Expiring.holds[1], Expiring.holds[2]" in await sim.problems()
        sim.poison = "nowhere"
        await sim[2].admin.resume()
        assert await sim.count_after_a_while() == 43
        assert not await sim.problems()

    sim.play(story)


def test_a_new_class_ends_the_pause_of_a_poison_timer() -> None:
    sim = Supervised()

    async def story() -> None:
        await sim[4].execute(Timed.remind())
        sim.poison = "wake"
        assert await sim.count_after_a_while() == 2
        await sim.install_all(Fixed)
        assert await sim.count_after_a_while() == 53

    sim.play(story)


def test_a_timer_that_has_run_meanwhile_is_not_blamed_for_a_second_death() -> None:
    sim = Supervised()

    async def story() -> None:
        for node in 2, 3:
            await sim.node(1).admin.remove(node)
        sim.poison = "wake"
        for sim.most_deaths in 1, 2, 3:
            await sim[4].execute(Timed.remind(), timeout=30)
            assert await sim.count_after_a_while() == 1 + 101 * sim.most_deaths
        assert len(sim.deaths) == 3

    sim.play(story)
