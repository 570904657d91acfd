"""The overview names the cause of each kind of trouble at any node, and is healthy again when the trouble has ended."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import get_args
from unittest.mock import patch

import msgspec
import pytest

import paxos
from paxos.alarm import HELP, Kind
from paxos.group.tasks.messages import MOST_FACTS, AlarmFact, AskFacts, encode
from paxos.node.node_runtime import NodeRuntime
from paxos.node.status import survey
from paxos.node.status.overview import Overview, take_overview
from paxos.testing import SimCluster, simulate
from support.failing import knowing

pytestmark = pytest.mark.slow


class Quiet(paxos.StateMachine):
    warning: str | None = None

    def apply(self, instance: int, value: bytes) -> None:
        pass

    def local_status(self) -> tuple[dict[str, float], str | None]:
        return {}, self.warning


def simulated(story: Callable[[SimCluster], Awaitable[None]]) -> Callable[[], None]:
    def test() -> None:
        async def run() -> None:
            await sim.propose(b"one")
            await story(sim)

        with SimCluster(Quiet, kinds={"k": Quiet}, seed=1, limit=1000) as sim:
            sim.run(run())

    return test


def runtime(sim: SimCluster, node: int) -> NodeRuntime:
    return sim.node(node)._local.runtime


async def look(sim: SimCluster, node: int = 2) -> Overview:
    await sim.sleep(0.5)
    take_overview(runtime(sim, node), 0)
    await sim.sleep(0.4)
    overview = take_overview(runtime(sim, node), 0)
    assert overview is not None
    return overview


def problems(overview: Overview) -> list[str]:
    return [problem.text for problem in overview.problems]


def alarms(overview: Overview) -> list[tuple[int, str, bool]]:
    return [(alarm.node_id, alarm.kind, alarm.active) for alarm in overview.alarms]


@simulated
async def test_one_node_knows_the_facts_of_all_and_names_those_that_are_gone(sim: SimCluster) -> None:
    await sim.node(1).create_group("pair", kind="k", voters=[2, 3])
    await sim.node(1).create_group("all", kind="k")
    await sim.sleep(3)
    seen = await look(sim)
    assert (seen.health, seen.problems, seen.alarms, seen.groups, seen.group_count) == ("healthy", [], [], [], 2)
    assert [(member.release, member.lag) for member in seen.members] == [(paxos.__version__, 0)] * 3
    assert sum(member.leads or 0 for member in seen.members) == 2
    await sim.crash(3)
    await sim.sleep(10)
    seen = await look(sim, 1)
    assert (seen.health, [member.answers for member in seen.members]) == ("degraded", [True, True, False])
    assert problems(seen) == ["node 3 is down or cut off: nodes 1, 2 cannot reach it"]
    assert "`paxos member replace`" in seen.problems[0].advice
    assert [(group.name, group.problems[-1]) for group in seen.groups] == [("pair", "has no majority without node 3")]
    await sim.crash(1)
    await sim.sleep(10)
    seen = await look(sim)
    assert (seen.health, problems(seen)[0]) == ("down", "node 2 reaches no majority of the voters")


@simulated
async def test_a_member_that_is_cut_off_does_not_keep_its_old_facts(sim: SimCluster) -> None:
    assert (await look(sim)).health == "healthy"
    sim.partition([3], [1, 2])
    await sim.sleep(5)
    seen = await look(sim)
    assert (seen.health, seen.members[2].answers, seen.members[2].release) == ("degraded", False, None)
    assert [text[:6] for text in problems(seen)] == ["node 3"]
    assert (await look(sim, 3)).health == "down"
    sim.heal()
    await sim.sleep(10)
    assert (await look(sim)).health == "healthy"


@simulated
async def test_a_disk_that_has_just_become_slow_is_named_for_a_minute(sim: SimCluster) -> None:
    written = [100_000, 10.0]  # a simulated write has no measured time
    runtime(sim, 3).survey._all_writes = lambda: (int(written[0]), written[1])  # type: ignore[method-assign]
    for _ in range(12):
        await sim.sleep(1)
        written = [written[0] + 5, written[1] + 0.4]
    assert problems(await look(sim)) == ["the disk of node 3 is slow: a log write takes 80 ms"]
    await sim.sleep(61)
    assert (await look(sim)).health == "healthy"


@simulated
async def test_a_disk_is_slow_sooner_if_another_one_is_ten_times_as_fast(sim: SimCluster) -> None:
    for times, slow in ((0.001, 0.009, 0.02), [3]), ((0.003, 0.02, 0.02), []), ((0.06, 0.06, 0.06), [1, 2, 3]):
        for node, seconds in enumerate(times, 1):
            runtime(sim, node).survey._log_write = partial(float, seconds)  # type: ignore[method-assign]
        assert [text.split(":")[0] for text in problems(await look(sim))] == [
            f"the disk of node {node} is slow" for node in slow
        ]


@simulated
async def test_alarms_end_with_their_causes(sim: SimCluster) -> None:
    sim.set_clock(3, 100)
    sim.machine(1).warning = "the cellar is wet"
    await sim.propose(b"two")
    await sim.sleep(10)
    seen = await look(sim)
    assert (seen.health, sorted(alarms(seen))) == ("degraded", [(1, "state-warning", True), (3, "clock-wrong", True)])
    sim.set_clock(3, 0)
    sim.machine(1).warning = None
    await sim.sleep(15)
    seen = await look(sim)
    assert (seen.health, sorted(alarms(seen))) == ("healthy", [(1, "state-warning", False), (3, "clock-wrong", False)])


@simulated
async def test_a_new_group_does_not_inherit_the_alarms_of_its_name(sim: SimCluster) -> None:
    group = await sim.node(1).create_group("shop", kind="k")
    await group.propose(b"two")
    runtime(sim, 1).groups.running[max(runtime(sim, 1).groups.running)].alarms.sound("log-too-long", "a lot", level=0)
    assert alarms(await look(sim)) == [(1, "checkpoint-failed", True)]
    await sim.node(1).drop_group("shop")
    await sim.sleep(3)
    await sim.node(1).create_group("shop", kind="k")
    await sim.sleep(3)
    seen = await look(sim)
    assert (seen.health, alarms(seen)) == ("healthy", [(1, "checkpoint-failed", False)])


@simulated
async def test_full_disks_of_a_majority_are_an_outage_although_there_is_a_leader(sim: SimCluster) -> None:
    await sim.node(1).create_group("shop", kind="k")
    await sim.sleep(3)
    leader = (await look(sim)).leader
    assert leader is not None
    full = [node for node in (1, 2, 3) if node != leader]
    for node in full:
        sim.cluster.world.disk(node - 1, full=True, free_bytes=0)
    for _ in range(400):
        with suppress(paxos.DiskFull):
            await sim.node(leader).propose(bytes(3000))
    await sim.sleep(5)
    with pytest.raises(paxos.DiskFull):
        await sim.node(leader).group("shop").propose(b"two")
    seen, why = await look(sim, leader), f"takes no writes, because the log cannot grow on nodes {full[0]}, {full[1]}"
    assert (seen.health, seen.leader, problems(seen)) == ("down", leader, [f"the cluster {why}"])
    assert [group.problems for group in seen.groups] == [[why]]
    for node in full:
        sim.cluster.world.disk(node - 1, full=False)
    await sim.sleep(5)
    seen = await look(sim)
    assert (seen.problems, seen.groups) == ([], [])


@simulated
async def test_a_node_whose_disks_hang_does_not_say_that_the_cluster_takes_writes(sim: SimCluster) -> None:
    for index in range(3):
        sim.cluster.world.disk(index, hang=25 * 10**9)
    with pytest.raises(paxos.OutcomeUnknown):
        await sim.node(2).propose(b"two", timeout=17)
    seen = await look(sim)
    assert (seen.health, problems(seen)) == ("down", ["the native thread of node 2 stands still"])


def test_an_alarm_about_one_event_ends_after_some_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey, "EVENT_LASTS_NS", 3 * 10**9)
    monkeypatch.setattr(survey, "ALARM_SHOWN_NS", 8 * 10**9)

    @simulated
    async def story(sim: SimCluster) -> None:
        runtime(sim, 1).first.alarms.sound("log-corrupt", "a scratch")
        for expected in (
            ("degraded", [(1, "data-corrupt", True)]),
            ("healthy", [(1, "data-corrupt", False)]),
            ("healthy", []),
        ):
            seen = await look(sim)
            assert (seen.health, alarms(seen)) == expected
            await sim.sleep(4)

    story()


@simulated
async def test_many_callers_cause_one_question_and_no_write(sim: SimCluster) -> None:
    asked: list[int] = []
    runtime(sim, 1).first.peers._handlers[AskFacts] = lambda node, _: asked.append(node)
    await sim.sleep(10)
    assert asked == []
    before = await sim.node(2).status()
    for _ in range(100):
        take_overview(runtime(sim, 2), 0)
    await sim.sleep(0.1)
    after = await sim.node(2).status()
    assert (after.chosen, after.log_writes) == (before.chosen, before.log_writes)
    assert asked == [2]


@simulated
async def test_the_texts_of_another_node_cannot_change_a_terminal(sim: SimCluster) -> None:
    await look(sim)
    own = runtime(sim, 2).survey
    evil = "\x1b[2J"
    forged = msgspec.structs.replace(
        own.ask(0)[1],
        release=evil,
        build=evil,
        alarms=[AlarmFact(evil, evil, evil, 1.0, True)],
        troubles={0: evil, 7: evil},
    )
    runtime(sim, 2).first.peers.receive(1, encode(forged))
    shown = msgspec.json.encode(take_overview(runtime(sim, 2), 0))
    assert (rb"\\x1b[2J" in shown, b"\\u001b" in shown) == (True, False)


@simulated
async def test_the_alarms_of_many_groups_hide_no_alarm_of_the_node_and_fit_into_a_message(sim: SimCluster) -> None:
    own = runtime(sim, 1).first.alarms
    own.sound("certificate", "soon", level=0)
    for number in range(1500):
        own.of_group(str(number), number + 1).sound("apply-failed", "%s", "\U0001f600" * 3000, level=0)
    assert len(own.raised) == 1000
    seen = await look(sim)
    assert (len(seen.alarms), alarms(seen)[0]) == (MOST_FACTS, (1, "certificate", True))


@simulated
async def test_a_cause_neither_hides_nor_ends_another_of_its_kind(sim: SimCluster) -> None:
    await sim.sleep(3)  # the keys are counted after each write
    own = runtime(sim, 1).first.alarms
    own.sound("keys", "keys")
    own.sound("state-warning", "memory")
    own.end("state-warning")
    shown = [(alarm.kind, alarm.text, alarm.active) for alarm in (await look(sim)).alarms]
    assert shown == [("state-warning", "keys", True), ("state-warning", "memory", False)]
    assert (await sim.node(1).status()).alarms == {"state-warning": 2}


def test_each_kind_of_alarm_has_advice() -> None:
    assert HELP.keys() == set(get_args(Kind))


@simulate(knowing(1), seeds=1, faults="none")
async def test_each_node_says_what_a_new_version_waits_for(sim: SimCluster) -> None:
    async def waiting() -> list[str]:
        await sim.sleep(3)
        views = [await look(sim, node) for node in (1, 2, 3)]
        assert all((view.health, view.waiting) == ("healthy", views[0].waiting) for view in views)
        return views[0].waiting

    await sim.node(1).execute(b"10")
    assert await waiting() == []
    await sim.deploy(1, knowing(1, 2))
    assert await waiting() == [
        "the new version of the main state machine is not in force: it needs the new code on nodes 2, 3"
    ]
    await sim.deploy(2, knowing(1, 2))
    await sim.deploy(3, knowing(1, 2))
    assert await waiting() == [
        "the new version of the main state machine is not in force: all members have it, and "
        "`paxos admin upgrade` puts it in force"
    ]
    await sim.node(1).admin.upgrade()
    assert await waiting() == []


def test_a_member_that_has_not_reported_its_code_is_no_upgrade() -> None:
    async def run() -> None:
        await sim.node(1).execute(b"10")
        await sim.sleep(3)
        agreed = runtime(sim, 2).first.agreed
        assert agreed.in_force == 2
        with patch.dict(agreed.versions.entries):
            del agreed.versions.entries[3]  # as for a new member
            assert list(runtime(sim, 2).cluster.versions.waits_for([])) == []

    with SimCluster(knowing(1, 2), seed=1) as sim:
        sim.run(run())


@simulate(Quiet, seeds=1, faults="none", kinds={"used": knowing(1), "unused": knowing(1, 2)})
async def test_only_a_kind_with_groups_waits_for_an_upgrade(sim: SimCluster) -> None:
    await sim.propose(b"one")
    await sim.node(1).create_group("a", kind="used")
    await sim.deploy(1, Quiet, kinds={"used": knowing(1, 2), "unused": knowing(1, 2)})
    await sim.sleep(3)
    assert (await look(sim)).waiting == [
        "the new version of kind 'used' is not in force: it needs the new code on nodes 2, 3"
    ]


@simulated
async def test_a_majority_without_its_disks_is_named_also_after_a_restart(sim: SimCluster) -> None:
    for loses_disks in (True, False):  # the second start forgets the alarms
        for node in (1, 2):
            await sim.crash(node)
            if loses_disks:
                sim.cluster.world.wipe(node - 1)
        for node in (1, 2):
            await sim.start(node)
        await sim.sleep(10)
        for node in (1, 3):
            seen = await look(sim, node)
            assert (seen.health, problems(seen)) == (
                "down",
                ["no majority can vote: nodes 1, 2 lost data or must catch up"],
            )
            assert "`paxos recover`" in seen.problems[0].advice


@simulated
async def test_a_node_without_its_disk_waits_for_the_voter_that_is_down(sim: SimCluster) -> None:
    await sim.crash(1)
    await sim.crash(2)
    sim.cluster.world.wipe(0)
    await sim.start(1)
    await sim.sleep(10)
    first = (await look(sim, 3)).problems[0]
    assert first.text == "no majority can vote: node 1 lost data or must catch up"
    assert first.advice.startswith("Bring back node 2")
    await sim.start(2)
    await sim.sleep(20)
    assert (await look(sim, 3)).health == "healthy"


@simulated
async def test_the_advice_of_a_kind_fits_each_of_its_causes(sim: SimCluster) -> None:
    for cause in ("replaced", "log-set-aside"):
        runtime(sim, 3).first.alarms.sound(cause, "staged")
    advice = {alarm.cause: alarm.advice for alarm in (await look(sim)).alarms}
    assert "older data" in advice["replaced"], "the other process is the voter"
    assert "old data directory" in advice["log-set-aside"], "its disk is sound"
