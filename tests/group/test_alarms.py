"""Alarms: each is a line in the log, a count in the status and a call of `on_alarm`, even if that call fails."""

import asyncio
import concurrent.futures
import dataclasses
import logging
import re
import threading
import typing
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest

import paxos
from calls import leader_of
from diverging import RIGHT, Net, wrong_from
from handles import leads, submit
from nodes import DEADLINE, Cluster, Journal, book, cluster, flip, run, table, until
from paxos.alarm import HELP, Alarms, Kind, kind_of
from paxos.cli.run_process import opened
from paxos.errors import WAS_REMOVED, CorruptCheckpoint
from paxos.group.checkpoints.scrub import Scrub
from paxos.group.checks.divergence import MARK_AGAIN_SECONDS
from paxos.native.engine.engine_events import (
    ChainsDiffer,
    LeaderChanged,
    LeadershipChosen,
    LogMessage,
    MembershipChanged,
)
from paxos.native.protocol._codec import checksum
from paxos.testing.cluster import Cluster as SimulatedNodes
from paxos.testing.simcluster import SimCluster
from recycled import Recycled
from scripted_engine import AGAIN, MEMBERS, OutsiderEngine, Script, chosen, drain, group
from simulated_disk import fill, work
from simulation.workload import Registers
from sources import TOP
from support.alarm_causes import causes
from virtual_time import VirtualTime

pytestmark = pytest.mark.slow


@pytest.fixture
def quiet(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.ERROR, "paxos")
    return caplog


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """The messages of level CRITICAL, without the node."""
    return [
        record.getMessage().removeprefix(f"node {record.__dict__['node_id']}: ")
        for record in caplog.records
        if record.levelno == logging.CRITICAL
    ]


# ---- raising an alarm ----


def test_an_alarm_is_logged_counted_and_passed_to_the_callback(quiet: pytest.LogCaptureFixture) -> None:
    heard: list[paxos.Alarm] = []
    alarms = Alarms(7, heard.append)
    error = ValueError("of it")
    alarms.sound("apply-failed", "at %d: %s", 5, "100 %", instance=5, error=error)
    alarms.sound("disk-full", "100 % full", level=logging.ERROR, path="here")
    alarms.sound("disk-full", "again")
    assert alarms.counts == {"apply-failed": 1, "disk-full": 2}
    assert heard == [
        paxos.Alarm("apply-failed", "at 5: 100 %", 7, instance=5, error=error),
        paxos.Alarm("disk-full", "100 % full", 7, path="here"),
        paxos.Alarm("disk-full", "again", 7),
    ]
    assert [record.getMessage() for record in quiet.records] == [f"node 7: {alarm.text}" for alarm in heard]
    first, second, _ = quiet.records
    assert (first.levelno, second.levelno) == (logging.CRITICAL, logging.ERROR)
    assert first.exc_info is not None
    assert first.exc_info[1] is error
    assert first.funcName == "test_an_alarm_is_logged_counted_and_passed_to_the_callback", (
        "the log names the function that raised it"
    )


@pytest.mark.parametrize("error", [ValueError("no"), SystemExit(1), asyncio.CancelledError()])
def test_exceptions_of_the_callback_are_logged(quiet: pytest.LogCaptureFixture, error: BaseException) -> None:
    def broken(alarm: paxos.Alarm) -> None:
        raise error

    alarms = Alarms(1, broken)
    alarms.sound("bug", "one")
    record = quiet.records[-1]
    assert "on_alarm raised an exception for an alarm of the kind bug" in record.getMessage()
    assert record.exc_info is not None
    assert record.exc_info[1] is error
    assert alarms.counts == {"bug": 1}


def test_ctrl_c_in_the_callback_reaches_the_process(quiet: pytest.LogCaptureFixture) -> None:
    def interrupted(alarm: paxos.Alarm) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Alarms(1, interrupted).sound("bug", "one")


def test_a_node_replaced_while_it_runs_keeps_its_log(quiet: pytest.LogCaptureFixture) -> None:
    """Two processes may use one id by mistake. If each set its log aside, they would take the place in turns."""
    heard: list[paxos.Alarm] = []
    engine = OutsiderEngine(table(*MEMBERS), False)
    g = group(engine, alarms=Alarms(1, heard.append))
    engine.events = [[MembershipChanged(0, 1), LeadershipChosen(0, 2, 5, 0), LeaderChanged(0, 2, 5, True)]]
    for _ in range(3):
        drain(g)
        engine.at += 1_000_000_000
    engine.is_replaced = True
    engine.members = table(*MEMBERS)[:64] + b"\x09" * 16 + table(*MEMBERS)[80:]
    engine.events = [[MembershipChanged(0, 1)]]
    drain(g)
    assert [alarm.cause for alarm in heard] == ["replaced"]
    assert not engine.distrusted


def test_only_alarms_log_critical_messages() -> None:
    """Otherwise the log would hold critical messages that neither the count nor the callback knows."""
    found = [
        path.name
        for path in (TOP / "paxos").rglob("*.py")
        if path.name != "alarm.py" and re.search(r"\.critical\(|log\((logging\.)?CRITICAL", path.read_text())
    ]
    assert not found


def test_each_cause_in_the_sources_has_a_kind() -> None:
    text = "".join(path.read_text() for path in (TOP / "paxos").rglob("*.py"))
    used = re.findall(r'alarms\.end\("([a-z-]+)"', text) + re.findall(r'\.sound\(\s*"([a-z-]+)"', text)
    of_engine = re.findall(r"ALARMS = .*", (TOP / "paxos/native/engine/_pending_proposals.pyx").read_text())[0]
    assert {kind_of(cause) for cause in used + re.findall('"(.*?)"', of_engine)} == set(typing.get_args(Kind))


def test_the_documentation_lists_every_kind_of_alarm() -> None:
    section = (TOP / "docs" / "how-to" / "monitor.md").read_text().split("## Alarms")[1].split("\n## ")[0]
    assert "```{alarms}" in section
    assert list(HELP) == sorted(typing.get_args(Kind))


@pytest.mark.parametrize("wrong", ["loud", asyncio.sleep])
def test_an_async_or_uncallable_callback_is_refused(wrong: Any) -> None:
    with pytest.raises(paxos.ConfigError, match="on_alarm"):
        paxos.Options(on_alarm=wrong)


# ---- alarms from events of the engine ----


class Poisoned(Journal):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if b"poison" in values:
            raise ValueError("cannot digest this")
        return super().apply_batch(instance, values)


@pytest.mark.parametrize(
    ("event", "alarm"),
    [
        (LogMessage(logging.ERROR, "no room", "disk-full"), paxos.Alarm("disk-full", "no room", 1)),
        (LogMessage(logging.CRITICAL, "it is empty", "log-lost"), paxos.Alarm("log-lost", "it is empty", 1)),
        (ChainsDiffer(0, 40, 2), paxos.Alarm("values-differ", "values differ between nodes", 1, instance=40)),
        (
            chosen(0, b"poison"),
            paxos.Alarm(
                "apply-failed",
                "the state machine raised at instance 0: it could not apply the value at index 0",
                1,
                instance=0,
                index=0,
                checksum=f"{checksum(b'poison'):08x}",
            ),
        ),
        (LogMessage(logging.ERROR, "only a line of the log", None), None),
    ],
)
def test_each_engine_event_raises_the_right_alarm(
    quiet: pytest.LogCaptureFixture, event: tuple[Any, ...], alarm: paxos.Alarm | None
) -> None:
    heard: list[paxos.Alarm] = []
    script = Script()
    g = group(script, Poisoned, alarms=Alarms(1, heard.append))
    script.events = [[event]]
    drain(g)
    if alarm is None:
        assert not heard
        return
    (told,) = heard
    assert told.text.startswith(alarm.text)
    assert dataclasses.replace(told, text=alarm.text, error=None) == alarm
    assert (told.error is not None) == (alarm.kind == "apply-failed")
    assert quiet.messages == [f"node 1: {told.text}"]
    assert quiet.records[0].levelno == (logging.ERROR if alarm.kind == "disk-full" else logging.CRITICAL)


@pytest.mark.parametrize(
    ("engine", "kind"),
    [
        (OutsiderEngine(table(*MEMBERS), False), None),
        (OutsiderEngine(table(*MEMBERS), True, incarnation=9), "place-taken"),
        (OutsiderEngine(table(*MEMBERS[1:]), True), "removed"),
        (OutsiderEngine(AGAIN, True), "removed"),  # removed, and added again with another data directory
        (OutsiderEngine(AGAIN, False), None),
        (OutsiderEngine(table(*MEMBERS[1:]), False), None),  # it was not a member yet
        (OutsiderEngine(table((1, 3), (2, 0), (3, 0)), False), None),
        (OutsiderEngine(table(*MEMBERS), False, incarnation=9), None),  # it waits for its place
    ],
)
def test_a_removed_or_replaced_node_raises_one_alarm(
    quiet: pytest.LogCaptureFixture, engine: OutsiderEngine, kind: str
) -> None:
    heard: list[paxos.Alarm] = []
    g = group(engine, alarms=Alarms(1, heard.append))
    for _ in range(3):
        engine.events = [[MembershipChanged(0, 1)]]
        drain(g)
        engine.at += 2_000_000_000
    assert [alarm.cause for alarm in heard] == ([] if kind is None else [kind])
    if kind is None:
        assert g.proposals.submit(concurrent.futures.Future(), b"x", 1.0, 0) is None
        return
    assert heard[0].text.startswith("node 1 has been removed" if kind == "removed" else "another data directory")
    assert engine.distrusted == (kind == "place-taken")
    with pytest.raises(paxos.NotAvailable, match="so it is not a member: propose at another node"):
        g.proposals.submit(concurrent.futures.Future(), b"x", 1.0, 0)


def test_an_unexpected_exception_raises_an_alarm(quiet: pytest.LogCaptureFixture) -> None:
    heard: list[paxos.Alarm] = []
    g = group(Script(), alarms=Alarms(1, heard.append))

    def broken() -> None:
        raise ZeroDivisionError

    g.guard(broken)
    assert [(alarm.kind, type(alarm.error)) for alarm in heard] == [("bug", ZeroDivisionError)]
    assert lines(quiet) == [heard[0].text]


@pytest.mark.parametrize(
    ("cause", "repairs", "restarts"),
    [
        ("old-copy", True, 1),
        ("old-copy", False, 0),
        ("place-taken", True, 1),
        ("value-skipped", False, 1),
        ("replaced", True, 0),
    ],
)
def test_paxos_run_restarts_once_for_a_problem(
    quiet: pytest.LogCaptureFixture, cause: str, repairs: bool, restarts: int
) -> None:
    tried: set[object] = set()

    async def opens_again() -> bool:
        settings, again = Mock(options={"self_repair": repairs}), asyncio.Event()
        with patch.object(paxos.Node, "open", AsyncMock()) as opening:
            async with opened(settings, print, asyncio.Event(), again, tried):
                Alarms(1, opening.call_args.kwargs["on_alarm"]).sound(cause, "a text")
        return again.is_set()

    assert [asyncio.run(opens_again()) for _ in range(2)] == [restarts, False]


@pytest.mark.parametrize("then", ["exit", "idle"])
@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize("refusals", [0, 2])
def test_paxos_run_after_a_removal(quiet: pytest.LogCaptureFixture, then: str, joins: bool, refusals: int) -> None:
    stop, again, say = asyncio.Event(), asyncio.Event(), Mock()
    opening = AsyncMock(side_effect=[*[paxos.ChangeRefused(WAS_REMOVED)] * refusals, AsyncMock()])

    async def story() -> None:
        async with opened(
            Mock(options={"join": "a"} if joins else {}, when_removed=then), say, stop, again, set()
        ) as node:
            if node:
                opening.call_args.kwargs["on_alarm"](Mock(kind="removed"))

    with patch.object(paxos.Node, "open", opening), patch("paxos.cli.run_process._REJOIN_SECONDS", 0):
        asyncio.run(story())
    ends = then == "exit" and (refusals > 0 or not joins)
    assert (stop.is_set(), say.call_count, again.is_set()) == (ends, ends, joins and not ends)
    assert quiet.text.count(WAS_REMOVED) == bool(refusals)


# ---- alarms of the comparison and of the scrub ----


def test_an_old_copy_asks_for_a_restart_only_after_its_log_is_marked(quiet: pytest.LogCaptureFixture) -> None:
    net = Net({1: RIGHT, 2: RIGHT, 3: RIGHT})
    alarms = net.nodes[2].divergence._alarms = Alarms(2)
    with patch.object(net.time, "run", lambda work, done: done(None, OSError("a read-only file system"))):
        net.nodes[2].divergence.old_copy("an old copy")
        net.advance(4)
    assert alarms.by_cause.keys() == {"heal-failed"}
    net.advance(2 * MARK_AGAIN_SECONDS)
    assert alarms.counts["restart-needed"] == 1


@pytest.mark.parametrize("marks", [True, False])
def test_a_node_in_the_minority_raises_alarms(quiet: pytest.LogCaptureFixture, marks: bool) -> None:
    net = Net({1: RIGHT, 2: wrong_from(37), 3: RIGHT})
    heard: list[paxos.Alarm] = []
    stub = net.nodes[2]
    stub.divergence._alarms = Alarms(2, heard.append)
    if not marks:
        net.time.run = lambda work, done: done(None, OSError("a read-only file system"))  # type: ignore[method-assign]
    net.advance(4)
    assert "restart this node" in str(stub.divergence.diverged), "the group raises an alarm with this text"
    assert {alarm.cause for alarm in heard} == (set() if marks else {"heal-failed"})
    assert all("Do not restart the node before" in alarm.text for alarm in heard)
    assert lines(quiet) == [alarm.text for alarm in heard]
    net.time.run = lambda work, done: done(work(), None)  # type: ignore[method-assign]
    net.advance(3 * MARK_AGAIN_SECONDS)
    assert len(stub.marks) == 1, "the mark is written once, as soon as the disk takes it"


def test_a_diverged_group_raises_an_alarm(quiet: pytest.LogCaptureFixture) -> None:
    heard: list[paxos.Alarm] = []
    g = group(Script(), alarms=Alarms(1, heard.append))
    g.divergence._stop(12, paxos.Diverged("it differs"))
    assert heard == [paxos.Alarm("diverged", "it differs", 1, instance=12)]


class Unhealed(Recycled):
    """A corrupt segment that stays, because no checkpoint can be made."""

    stopped = False

    def make(self, done: Callable[[None, BaseException], object], *, in_process: bool) -> None:
        done(None, paxos.StorageError("no room"))


def test_a_corrupt_segment_that_cannot_be_deleted_raises_one_alarm(quiet: pytest.LogCaptureFixture) -> None:
    heard: list[paxos.Alarm] = []
    stub: Any = Unhealed(1)
    time = VirtualTime()
    clock = Mock(return_value=0)
    Scrub(stub, time.tasks(), stub, 1000, alarms := Alarms(1, heard.append, now=clock))
    time.advance(10)
    clock.return_value = 7
    time.advance(10)
    assert alarms.raised[0].at == 7, "the alarm stays active while the segment is there"
    assert [alarm.cause for alarm in heard] == ["log-corrupt", "heal-failed"]
    assert heard[1].text == "the corrupt segment 1 cannot be deleted yet: no room"
    assert lines(quiet) == [alarm.text for alarm in heard]


# ---- whole nodes ----


@pytest.fixture
def simulated() -> Iterator[SimulatedNodes]:
    heard: list[paxos.Alarm] = []
    made = SimulatedNodes(
        lambda node, before: Registers(), seed=1, segment_size=1 << 17, max_value=1 << 12, batch_bytes=1 << 12,
        log_budget=1 << 24, node_options=paxos.Options(tuning=paxos.Tuning(scrub_rate=1 << 22)), on_alarm=heard.append,
    )  # fmt: skip
    made.heard = heard  # type: ignore[attr-defined]
    yield made
    made.close()


def test_a_full_disk_raises_an_alarm(simulated: SimulatedNodes, quiet: pytest.LogCaptureFixture) -> None:
    full = leader_of(simulated)
    heard: list[paxos.Alarm] = simulated.heard  # type: ignore[attr-defined]
    assert heard == []
    fill(simulated, full)
    assert simulated.run_until(lambda: bool(heard), 5)
    assert [(alarm.kind, alarm.node_id) for alarm in heard] == [("disk-full", full.id)]
    assert full.group is not None
    assert full.runtime.status(full.group).alarms == {"disk-full": 1}
    other = next(each for each in simulated.replicas if each is not full)
    work(simulated, other, lambda: full.group is not None and full.runtime.status(full.group).alarms["disk-full"] == 2)
    assert "does not even vote" in [alarm.text for alarm in heard if alarm.kind == "disk-full"][1]
    simulated.world.disk(full.index, full=False)
    assert simulated.run_until(lambda: not full.status().disk_full, 5)
    simulated.run(1)
    assert full.runtime.status(full.group).alarms["disk-full"] == 2, "free room raises no alarm"


def test_corruption_in_the_log_raises_an_alarm(simulated: SimulatedNodes, quiet: pytest.LogCaptureFixture) -> None:
    hurt = next(each for each in simulated.replicas if each is not leader_of(simulated))
    heard: list[paxos.Alarm] = simulated.heard  # type: ignore[attr-defined]
    assert simulated.world.flip(hurt.index) is not None
    assert simulated.run_until(lambda: bool(heard), 10)
    assert [(alarm.cause, alarm.node_id) for alarm in heard] == [("log-corrupt", hurt.id)]
    assert "0000000000000001.seg, offset" in heard[0].text
    assert lines(quiet) == [heard[0].text]


@pytest.mark.parametrize(("suffix", "raises"), [("-0.data", False), (".manifest", True)])
def test_alarms_during_open_are_raised_before_it_returns(
    tmp_path: Path, quiet: pytest.LogCaptureFixture, suffix: str, raises: bool
) -> None:
    """The callback runs on the thread of the event loop, although another thread opens the node. The node recovers,
    whatever the callback does."""

    async def story(c: Cluster) -> None:
        await c.write(700)
        await c.level()
        hurt = await c.other_than_leader()
        made = await c.nodes[hurt].admin.checkpoint()
        await c.stop(hurt)
        directory = tmp_path / str(hurt)
        flip(min((directory / "log").glob("*.seg")), 9000)
        file = directory / "checkpoints" / f"{made:016x}{suffix}"  # the stop may leave files of an unfinished one
        flip(file, file.stat().st_size // 2)
        quiet.clear()
        heard: list[tuple[paxos.Alarm, threading.Thread]] = []

        def on_alarm(alarm: paxos.Alarm) -> None:
            heard.append((alarm, threading.current_thread()))
            if raises:
                raise ValueError("not today")

        await c.start(hurt, on_alarm=on_alarm)
        assert [alarm.cause for alarm, _ in heard[:2]] == ["log-set-aside", "checkpoint-corrupt"]
        first, second = (alarm for alarm, _ in heard[:2])
        assert first.path == str(directory / "quarantine" / "001")
        assert first.path in first.text
        assert second.instance == made
        await c.write(10)
        await c.level()
        assert "log-lost" in [alarm.kind for alarm, _ in heard], "as for a node with an empty directory"
        assert {thread for _, thread in heard} == {threading.current_thread()}
        assert {alarm.node_id for alarm, _ in heard} == {hurt}
        assert lines(quiet) == [alarm.text for alarm, _ in heard]
        counts = causes(c.nodes[hurt])
        assert counts["log-set-aside"] == counts["checkpoint-corrupt"] == 1
        assert sum(counts.values()) == len(heard)
        assert sum("not today" in str(r.exc_info) for r in quiet.records) == (len(heard) if raises else 0)
        assert all(node.status().result().alarms == {} for id_, node in c.nodes.items() if id_ != hurt)

    run(tmp_path, story)


def test_a_failed_open_still_raises_its_alarms(tmp_path: Path, quiet: pytest.LogCaptureFixture) -> None:
    """All checkpoints of a single node are corrupt, and its log does not reach back to the first instance."""

    async def main() -> None:
        heard: list[str] = []
        addresses = book(1)
        async with Cluster(tmp_path, count=1) as c:
            addresses = c.addresses
            await c.deleted()
        for data in (tmp_path / "1" / "checkpoints").glob("*.data"):
            flip(data, data.stat().st_size // 2)
        with pytest.raises(CorruptCheckpoint):
            await paxos.Node.open(
                tmp_path / "1", node_id=1, cluster=addresses, state_machine=c.machine, **c.options,
                on_alarm=lambda alarm: heard.append(alarm.cause),
            )  # fmt: skip
        assert set(heard) == {"checkpoint-corrupt"}

    asyncio.run(main())


def test_a_node_with_a_failed_state_machine_alarms_and_still_votes(
    tmp_path: Path, quiet: pytest.LogCaptureFixture
) -> None:
    """Rule 17."""
    heard: list[paxos.Alarm] = []

    def broken(alarm: paxos.Alarm) -> None:
        heard.append(alarm)
        raise RuntimeError("the pager is broken")

    made = 0

    def make() -> Journal:
        nonlocal made
        made += 1
        return Poisoned() if made == 1 else Journal()

    async def main() -> None:
        async with cluster(tmp_path, machine=make, on_alarm=broken) as nodes:
            with pytest.raises(paxos.StateMachineFailed):
                await nodes[1].propose(b"poison", timeout=DEADLINE)
            await until(lambda: any(alarm.error for alarm in heard), "the callback has been called")
            (alarm,) = heard
            assert (alarm.kind, alarm.node_id, type(alarm.error)) == ("apply-failed", 1, ValueError)
            assert "the pager is broken" in quiet.text
            assert (await nodes[1].status()).alarms["apply-failed"] == 1
            chosen_before = (await nodes[1].status()).chosen
            await until(lambda: any(leads(nodes[i]) for i in (2, 3)), "another node is leader")
            await nodes[2].propose(b"goes on", timeout=DEADLINE)
            await until(lambda: nodes[1].status().result().chosen > chosen_before, "the node still votes and learns")

    asyncio.run(main())


def test_a_checkpoint_of_another_cluster_raises_an_alarm(tmp_path: Path, quiet: pytest.LogCaptureFixture) -> None:
    heard: list[paxos.Alarm] = []

    async def story(c: Cluster) -> None:
        await c.write(10)
        await c.nodes[1].admin.checkpoint()
        manager = c.nodes[1]._calls.group.checkpoints
        newest = manager.retention.newest
        assert newest is not None
        c.nodes[1]._calls.group.fetcher._install(
            msgspec.structs.replace(newest, cluster_token=bytes(len(newest.cluster_token)))
        )
        await until(lambda: bool(heard), "the callback has been called")
        assert [(alarm.kind, alarm.instance) for alarm in heard] == [("other-cluster", newest.instance)]
        assert lines(quiet) == [heard[0].text]

    run(tmp_path, story, count=1, on_alarm=heard.append)


def test_a_sync_node_raises_alarms_on_its_applying_thread(tmp_path: Path, quiet: pytest.LogCaptureFixture) -> None:
    heard: list[tuple[str, str]] = []
    told = threading.Event()

    def on_alarm(alarm: paxos.Alarm) -> None:
        heard.append((alarm.kind, threading.current_thread().name))
        told.set()
        raise SystemExit  # this would end the thread, and all callers would wait for ever

    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Poisoned, on_alarm=on_alarm
    ) as node:
        node.wait_ready(DEADLINE)
        future = submit(node, b"poison", timeout=DEADLINE)
        assert isinstance(future.exception(DEADLINE), paxos.StateMachineFailed)
        assert told.wait(DEADLINE)
        assert heard == [("apply-failed", "paxos-apply-1")]
        assert node.status().alarms == {"apply-failed": 1}
        assert node._thread.is_alive()


# ---- a user's own simulation ----


def test_a_simulated_node_passes_alarms_to_the_test(quiet: pytest.LogCaptureFixture) -> None:
    heard: list[tuple[str, int, bool]] = []

    def on_alarm(alarm: paxos.Alarm) -> None:
        heard.append((alarm.kind, alarm.node_id, asyncio.get_running_loop() is simulation.loop))

    async def fill_one() -> None:
        simulation.cluster.world.disk(0, full=True)
        while not any(kind == "disk-full" for kind, _, _ in heard):
            await simulation.propose(bytes(1 << 12))

    with SimCluster(
        Journal, tuning=paxos.Tuning(segment_bytes=1 << 18), max_value=1 << 16, on_alarm=on_alarm
    ) as simulation:
        simulation.run(fill_one())
        # The full disk fails the node's next checkpoint as well, if one is due. Either alarm may come first.
        assert {*heard} - {("checkpoint-failed", 1, True)} == {("disk-full", 1, True)}
        assert simulation.node(1).status().result().alarms["disk-full"] == 1


def test_a_callback_that_raises_fails_the_simulation() -> None:
    def on_alarm(alarm: paxos.Alarm) -> None:
        raise AssertionError("this must not happen")

    async def fill_one() -> None:
        simulation.cluster.world.disk(0, full=True)
        while True:
            await simulation.propose(bytes(1 << 12))

    with (
        SimCluster(
            Journal, tuning=paxos.Tuning(segment_bytes=1 << 18), max_value=1 << 16, on_alarm=on_alarm
        ) as simulation,
        pytest.raises(AssertionError, match="this must not happen"),
    ):
        simulation.run(fill_one())
