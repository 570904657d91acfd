"""The metrics say what ``paxos status`` says, for as long as the cause lasts.

``tests/end_to_end/deployment/test_monitoring.py`` shows that the rules of Prometheus fire for these two metrics.
"""

import inspect
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import paxos
from marks import long_cases
from paxos.alarm import HELP
from paxos.group.tasks.messages import AlarmFact, AskFacts, LinkFact
from paxos.metrics import Collector
from paxos.native.network.connect_failures import OTHER_CLUSTER_CODE
from paxos.node.node_runtime import NodeRuntime
from paxos.node.status import overview
from paxos.node.status.survey import FAILED, MAX_LAG_INSTANCES, NO_VOTE
from paxos.sql import session
from paxos.testing import SimCluster
from process_cluster import wait_until
from scraping import figure
from sql_site import Site

pytestmark = pytest.mark.slow

SCRAPE_SECONDS = 4  # longer than an answer stays fresh for `paxos status`


class Tank(paxos.StateMachine):
    report: Callable[[], str | None] = staticmethod(lambda: None)

    def apply(self, instance: int, value: bytes) -> None:
        pass

    def local_status(self) -> tuple[dict[str, float], str | None]:
        return {}, self.report()


class Changed:
    """An object in which the attribute at a dotted path has another value."""

    def __init__(self, real: object, path: str, value: object) -> None:
        self._real, (first, _, rest) = real, path.partition(".")
        setattr(self, first, Changed(getattr(real, first), rest, value) if rest else value)

    def __getattr__(self, name: str) -> object:
        return getattr(self._real, name)


class Watched:
    """A simulated cluster whose node 1 is scraped."""

    def __init__(self, sim: SimCluster, patch: pytest.MonkeyPatch) -> None:
        self.sim, self.patch = sim, patch
        self.collector = Collector(1)
        self.down: list[int] = []

    def runtime(self, node: int) -> NodeRuntime:
        return self.sim.node(node)._local.runtime

    def forge(self, *nodes: int, **facts: Any) -> None:
        """Changes what nodes say about themselves, until ``patch.undo()``."""
        for node in nodes:
            own = (survey := self.runtime(node).survey).own_facts
            self.patch.setattr(survey, "own_facts", lambda asked, own=own: replace(own(asked), **facts))

    def pretend(self, path: str, value: object) -> None:
        """Changes what an overview finds in the runtime of node 1, until ``patch.undo()``."""
        take = overview._take
        self.patch.setattr(overview, "_take", lambda runtime, *more: take(Changed(runtime, path, value), *more))

    async def crash(self, *nodes: int) -> None:
        self.down += nodes
        for node in nodes:
            await self.sim.crash(node)

    async def scraped(self) -> tuple[bool, set[str]]:
        """Returns whether the cluster is healthy, and the kinds of the active alarms of node 1."""
        for _ in range(2):
            await self.sim.sleep(SCRAPE_SECONDS)
            samples = {family.name: family.samples for family in self.collector.collect()}
        active = {each.labels["kind"] for each in samples["paxos_alarm_active"] if each.value}
        return bool(samples["paxos_cluster_healthy"][0].value), active

    async def status(self) -> str:
        """Returns the texts of all problems."""
        for seconds in 1, 0.4:
            await self.sim.sleep(seconds)
            seen = overview.take_overview(self.runtime(1), 0)
        assert seen is not None
        return "\n".join([each.text for each in seen.problems] + [text for g in seen.groups for text in g.problems])


def watch(story: Callable[[Watched], Awaitable[None]]) -> None:
    async def main() -> None:
        await sim.node(1).create_group("g", kind="k", voters=[1, 2])
        always.setattr("paxos.remote.metrics.collector.RUNTIMES", {1: sim.node(1)._local.runtime})
        always.setattr("paxos.node.status.survey.EVENT_LASTS_NS", 15 * 10**9)
        watched = Watched(sim, patch)
        assert await watched.scraped() == (True, set())
        await story(watched)

    with (
        pytest.MonkeyPatch.context() as always,
        pytest.MonkeyPatch.context() as patch,
        SimCluster(Tank, kinds={"k": Tank}, seed=1, faults="none", limit=1000) as sim,
    ):
        sim.run(main())


@pytest.mark.long
def test_each_kind_of_alarm_is_exported_while_it_is_active() -> None:
    async def story(watched: Watched) -> None:
        watched.sim.set_clock(1, 100)  # otherwise the overview would end the alarm clock-wrong
        for kind in HELP:
            watched.forge(1, alarms=[AlarmFact(each, "g", "text", 1e6, each == kind) for each in HELP])
            assert await watched.scraped() == (kind == "insecure", {kind})
            watched.patch.undo()

    watch(story)


def answer_late(watched: Watched) -> None:
    handlers = watched.runtime(3).first.peers._handlers
    answer = handlers[AskFacts]
    later = watched.runtime(3).tasks.background.later
    watched.patch.setitem(handlers, AskFacts, lambda *asked: later(3.5, lambda: answer(*asked)))


REASONS: dict[str, Callable[[Watched], object]] = {
    "node 3 has a connection, but does not answer": answer_late,
    "node 3 is down or cut off": lambda w: w.crash(3),
    "node 1 reaches no majority": lambda w: w.crash(2, 3),
    "has no majority without node 2": lambda w: w.crash(2),
    "node 1 knows no leader": lambda w: w.sim.partition([1], [2, 3]),
    "no majority can vote": lambda w: (w.forge(1, troubles={0: NO_VOTE}), w.sim.partition([1], [2]), w.crash(3))[-1],
    "node 1 is not a member": lambda w: w.pretend("first.state.outside", "removed"),
    "node 1 does not belong to a cluster": lambda w: w.pretend("first.members.now.voters", ()),
    "but another node can": lambda w: (w.forge(2, links=[LinkFact(3, None, 0)]), w.crash(3))[-1],
    "gets no writes of": lambda w: [w.forge(node, archive_lag=0.0, archive_id=node) for node in (1, 2, 3)],
    "the loss of zone a would stop": lambda w: (w.forge(1, 2, zone="a"), w.forge(3, zone="b")),
    "native thread of node 1 stands still": lambda w: w.pretend("engine.stuck", lambda: (True, False)),
    "apply() of node 1 is blocked": lambda w: w.pretend("engine.stuck", lambda: (False, True)),
    "the cluster takes no writes": lambda w: w.forge(2, 3, disk_full=True),
    "no voter applies": lambda w: w.forge(1, 2, 3, troubles={0: FAILED}),
    "main state machine has failed on node 3": lambda w: w.forge(3, troubles={0: FAILED}),
    "has failed on node 2": lambda w: w.forge(2, troubles={1: FAILED}),
    "node 3 cannot connect to node 2": lambda w: w.forge(3, connect_failures={2: OTHER_CLUSTER_CODE}),
    "node 3 cannot reach node 2": lambda w: w.forge(3, unreached=[2]),
    "has only 1 MiB free": lambda w: w.forge(3, disk_free=1 << 20),
    "the disk of node 3 is slow": lambda w: w.forge(3, log_write=1.0),
    "instances behind": lambda w: w.forge(3, lag=MAX_LAG_INSTANCES + 1),
}


@pytest.mark.parametrize("reason", [*[*REASONS][:1], *long_cases(*[*REASONS][1:])])
def test_the_cluster_is_not_healthy_for_as_long_as_status_has_a_problem(reason: str) -> None:
    async def story(watched: Watched) -> None:
        if inspect.isawaitable(begun := REASONS[reason](watched)):
            await begun
        await watched.sim.sleep(16)  # longer than an event lasts
        assert reason in await watched.status()
        assert not (await watched.scraped())[0]
        watched.patch.undo()
        watched.sim.heal()
        for node in watched.down:
            await watched.sim.start(node)
        await watched.sim.sleep(8)
        assert (await watched.scraped(), await watched.status()) == ((True, set()), "")

    watch(story)


@pytest.mark.long
def test_an_alarm_of_another_node_makes_the_cluster_unhealthy_but_is_not_exported_twice() -> None:
    async def story(watched: Watched) -> None:
        watched.runtime(2).first.alarms.sound("mirror-differs", "this lasts until a restart")
        await watched.sim.sleep(16)
        assert await watched.scraped() == (False, set())

    watch(story)


@pytest.mark.long
def test_the_alarm_about_a_report_that_keeps_raising_lasts() -> None:
    async def story(watched: Watched) -> None:
        watched.patch.setattr(watched.sim.machine(1), "report", lambda: 1 / 0)
        await watched.sim.sleep(40)
        assert await watched.scraped() == (False, {"callback-failed"})
        watched.patch.undo()
        await watched.sim.sleep(16)
        assert await watched.scraped() == (True, set())

    watch(story)


def test_one_cause_in_many_groups_hides_no_active_alarm() -> None:
    async def story(watched: Watched) -> None:
        runtime = watched.runtime(1)
        runtime.groups.get("g").alarms.sound("log-too-long", "a lot", level=0)
        await watched.sim.sleep(1)
        for number in range(1100):
            runtime.first.alarms.of_group(str(number), 0).sound("callback-failed", "it has raised", level=0)
        assert await watched.scraped() == (False, {"checkpoint-failed", "callback-failed"})

    watch(story)


@pytest.mark.long
def test_the_alarm_of_a_full_database_outlasts_a_restart_and_ends_when_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_active() -> bool:
        return figure(Collector(site.node), "alarm_active", kind="state-warning") == 1

    monkeypatch.setattr("paxos.node.status.survey.EVENT_LASTS_NS", 0)
    site = Site(tmp_path)
    with site.stack:
        site.stack.callback(lambda: site.node.close())
        site.stack.callback(session.disconnect)
        site.node.group("shop").admin.set_quota(1 << 20)
        (db := site.connect()).execute("create table t (x)")
        with suppress(sqlite3.OperationalError):
            for _ in range(100):
                db.execute("insert into t values (zeroblob(50000))")
        assert db.execute("select count(*) from t").fetchone()[0] < 100
        wait_until(is_active, "the alarm is active")
        site.node.close()
        site.start()
        wait_until(is_active, "the idle database has its alarm again")
        db.executescript("delete from t; vacuum")
        wait_until(lambda: not is_active(), "the alarm ends")


def test_a_node_exports_only_its_own_alarms_that_are_active() -> None:
    async def story(watched: Watched) -> None:
        watched.forge(1, alarms=[AlarmFact("disk-full", None, "was full", 1.0, False)])
        watched.forge(2, alarms=[AlarmFact("disk-full", None, "is full", 1.0, True)])
        assert (await watched.scraped())[1] == set()

    watch(story)


def test_a_group_whose_voters_are_all_down_has_no_leader_at_the_other_nodes() -> None:
    async def story(watched: Watched) -> None:
        async def leaderless() -> float:
            await watched.sim.sleep(SCRAPE_SECONDS)
            return figure(watched.collector, "groups", state="no_leader")

        await watched.sim.node(1).create_group("far", kind="k", voters=[3])
        await watched.crash(3)
        assert await leaderless() == 1
        await watched.sim.start(3)
        assert await leaderless() == 0

    watch(story)
