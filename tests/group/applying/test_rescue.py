"""The ways out for a node that cannot apply an instance: a skip, and a later checkpoint of another node."""

import errno
from typing import Any

import pytest

import paxos
from paxos.errors import CorruptCheckpoint
from paxos.group.system.records import SKIPS_ID, Skip
from paxos.group.system.skip_list import UNDECIDED
from paxos.native.log import quarantine_mark
from paxos.testing import SimCluster
from support.alarm_causes import causes
from support.failing import Bug, Failing, Fussy, Sum, ThreadFussy, knowing, no_machine

pytestmark = pytest.mark.slow

#: The first group, a named group, and a named group on its own thread.
GROUPS = pytest.mark.parametrize(("name", "code"), [("", Fussy), ("g", Fussy), ("g", ThreadFussy)])


async def move_on(sim: Failing, name: str, *nodes: int) -> int:
    """Adds 1, and makes checkpoints on these nodes. Returns the instance of the checkpoints."""
    await sim.total(nodes[0], name)
    await sim.at(nodes[0], name).execute(b"1")
    for node in nodes:
        await sim.total(node, name)
        instance: int = await sim.at(node, name).admin.checkpoint()
    return instance


def test_a_second_record_does_not_stop_a_node_whose_checkpoint_has_the_first() -> None:
    """Rule 34. A repeated call can propose the record again. The node has never seen the first record in its log."""

    async def story() -> None:
        await sim.make("")
        value = await sim.poison("", 1, 2, 3)
        await sim.node(1).admin.skip(*value, timeout=20)
        await sim.sleep(1)
        await sim.restart(1, 2)
        await sim.wipe(3)
        await move_on(sim, "", 1, 2)
        await sim.start(3)
        assert await sim.total(3, "") == 101
        group = sim.cluster.replicas[0].group
        assert group is not None
        group.engine.submit(SKIPS_ID, (Skip(*value).encode(),), group.engine.now() + 10**10)
        await sim.node(1).execute(b"1")
        assert await sim.total(3, "") == 102
        assert "diverged" not in (await sim.node(3).status()).alarms

    with Failing() as sim:
        sim.run(story())


def test_a_node_that_has_agreed_to_a_skip_asks_for_the_record_that_it_has_missed() -> None:
    """Rule 34. The others have deleted the record. Without it, the node would refuse all their checkpoints.

    The next process fails at an earlier value. If it reached the skipped value, it would ask for the record there.
    """

    class Fussier(Sum):
        def apply(self, instance: int, value: bytes) -> int:
            raise Bug

    async def story() -> None:
        await sim.make("", busy=True)
        value = await sim.poison("", 1, 2, 3)
        group = sim.cluster.replicas[2].group
        assert group is not None
        assert group.applier.machines.failed is not None
        group.applier.machines.skips.add(group.applier.machines.failed)
        await sim.crash(3)
        await sim.until(lambda: sim.node(1).status().result().leader_id in (1, 2))
        await sim.node(1).admin.skip(*value, timeout=20)
        await sim.sleep(1)
        await sim.restart(1, 2)
        await sim.cut_log("", await move_on(sim, "", 1, 2) - 1, 1, 2)
        await sim.install(3, Fussy, Fussier)
        await sim.until(lambda: sim.machine(3).total == 101)

    with Failing() as sim:
        sim.run(story())


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Until this list is cleared, the disks have room for the agreement to a skip, but not for its decision."""
    replace, full = quarantine_mark.replace, [True]

    def replace_with_room(files: Any, file: str, data: bytes) -> None:
        if full and file == "skipped" and str(UNDECIDED).encode() not in data:
            raise OSError(errno.ENOSPC, "full")
        replace(files, file, data)

    monkeypatch.setattr(quarantine_mark, "replace", replace_with_room)
    return full


def distrusted_checkpoints(sim: SimCluster) -> list[str]:
    files = [each.groups.first.engine.files().names() for each in sim.cluster.replicas]
    return [file for names in files for file in names if "contains-skipped" in file]


@pytest.mark.parametrize("name", ["", "g"])
@pytest.mark.parametrize("fetches", [False, True])
def test_a_skip_is_stored_before_a_checkpoint_replaces_its_record(name: str, fetches: bool, full: list[bool]) -> None:
    """Rule 34."""

    async def story() -> None:
        await sim.make(name, busy=True)
        value = await sim.poison(name, 1, 2, 3)
        await sim.at(1, name).admin.skip(*value, timeout=20)
        await sim.sleep(1)
        await sim.restart(1, 2, 3)
        total = await sim.total(3, name)
        full.clear()
        if fetches:
            sim.partition([1, 2], [3])
            await sim.sleep(3)
            await sim.cut_log(name, await move_on(sim, name, 1, 2) - 1, 1, 2)
            sim.heal()
        else:
            await move_on(sim, name, 1, 2, 3)
        assert await sim.total(3, name) == total + 1
        await sim.cut_log(name, value[0], 1, 2, 3)
        await sim.restart(1, 2, 3)
        assert await sim.total(3, name) == total + 1
        assert not distrusted_checkpoints(sim)

    with Failing() as sim:
        sim.run(story())


@pytest.mark.parametrize("name", ["", "g"])
def test_a_wiped_node_joins_after_the_old_rules_were_removed(name: str) -> None:
    """Rules 17 and 38. The logs of the others still have the instances of version 1."""

    async def story() -> None:
        await sim.make(name)
        for node in (1, 2, 3):
            await sim.install(node, knowing(1, 2))
        await sim.node(1).wait_ready()
        assert await sim.node(1).admin.upgrade(timeout=30) == 2
        await move_on(sim, name, 1, 2, 3)
        await move_on(sim, "", 1, 2, 3)
        await sim.sleep(2)  # a node cuts its log at the start if the log has not noted the instances of its checkpoint
        for node in (1, 2, 3):
            await sim.install(node, knowing(2))
        total = await sim.total(1, name)
        await sim.wipe(3)
        await sim.start(3)
        assert await sim.total(3, name) == total
        assert "unknown-version" in causes(sim.node(3))
        await sim.until(
            lambda: sim.at(3, name).status().result().votes and not sim.node(1).status().result().held_back_by
        )

    with Failing(Sum, tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(story())


@GROUPS
def test_a_failed_node_continues_under_writes_with_a_checkpoint_of_another_node(name: str, code: Any) -> None:
    """Rule 17. The node has dropped the instances after the checkpoint, so the engine must deliver them again."""

    async def story() -> None:
        await sim.make(name)
        for node in (1, 2):
            await sim.install(node, Sum)
        await sim.total(3, name)
        await sim.poison(name, 3)
        await sim.sleep(10)
        assert sim.failed(3, name), "no node makes a checkpoint only for this"
        await move_on(sim, name, 1)
        while sim.failed(3, name):
            await sim.at(1, name).execute(b"1")
            await sim.sleep(0.05)
        assert await sim.total(3, name) == await sim.total(1, name)
        assert (await sim.node(3).status()).alarms == {"apply-failed": 1}

    with Failing(code, tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(story(), limit=100)


@pytest.mark.parametrize("why", ["agreed", "version", "results"])
def test_a_failed_node_takes_no_checkpoint_that_it_must_not_use(why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rules 19, 34 and 38. The node has agreed to skip the value, does not know the version, or has given other results."""

    async def story() -> None:
        await sim.make("")
        for node in (1, 2):
            await sim.install(node, knowing(1, 2))
        await sim.install(3, knowing(1, 2) if why == "version" else Fussy)
        await sim.total(3, "")
        if why == "version":
            await sim.node(1).execute(b"13")
            await sim.node(1).admin.upgrade(timeout=30)
            await sim.install(3, Fussy)
            await sim.until(lambda: sim.failed(3, ""))
        else:
            await sim.poison("", 3)
        group = sim.cluster.replicas[2].group
        assert group is not None
        value = group.applier.machines.failed
        if why == "agreed":
            assert value is not None
            group.applier.machines.skips.add(value)
        elif why == "results":
            group.divergence._stop(group.applied, paxos.Diverged("other results"))
        await move_on(sim, "", 1, 2)
        await sim.sleep(10)
        assert sim.failed(3, "")
        assert (await sim.node(3).status()).installed == 0
        await sim.restart(3)  # no refused checkpoint keeps the node from starting

    with Failing(tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(story())


def test_a_node_whose_kind_has_failed_keeps_voting_after_it_fell_behind() -> None:
    """Rule 17. Its own checkpoint has a version that the state machine that stands in does not know."""

    async def story() -> None:
        await sim.make("g", busy=True)
        await move_on(sim, "g", 3)
        await sim.crash(3)
        await sim.cut_log("g", await move_on(sim, "g", 1, 2) - 1, 1, 2)
        await sim.install(3, no_machine, knowing(1, 2))
        await sim.until(lambda: (side := sim.cluster.replicas[2].side(2)) and side.checkpoints.installed)
        await sim.install(3, knowing(1, 2))
        assert await sim.total(3, "g") == 102

    with Failing(knowing(1, 2)) as sim:
        sim.run(story())


@GROUPS
def test_a_node_is_rescued_each_time_that_it_fails(name: str, code: Any) -> None:
    """Rule 17. All failures happen in one process, and each alarm names its own value."""

    async def story() -> None:
        await sim.make(name)
        for node in (1, 2):
            await sim.install(node, Sum)
        values = set()
        for _ in range(2):
            await sim.total(3, name)
            values.add(await sim.poison(name, 3))
            await move_on(sim, name, 1)
            assert await sim.total(3, name) == await sim.total(1, name)
            await sim.sleep(5)  # the search for a checkpoint has ended
        assert len(values) == 2
        # Otherwise the alarm of a later failure in `wake` or `restore` would advise to skip an old value.
        group = sim.cluster.replicas[2].side(int(bool(name)))
        assert group is not None
        assert group.applier.machines.failed is None

    with Failing(code, tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(story())


@pytest.mark.parametrize("reads_that_fail", [1, 3])
@pytest.mark.parametrize(("name", "own_thread"), [("", False), ("g", False), ("g", True)])
def test_a_restore_that_the_disk_breaks_off_is_repeated(name: str, own_thread: bool, reads_that_fail: int) -> None:
    """Rule 17. The cluster is idle, so no node makes a later checkpoint."""
    left = [reads_that_fail]

    class Unlucky(Sum):
        def restore(self, reader: paxos.SnapshotReader) -> None:
            self.total = -1
            if left[0]:
                left[0] -= 1
                sim.cluster.world.disk(2, read_fails=True)
            super().restore(reader)

    async def story() -> None:
        await sim.make(name, busy=True)
        await sim.install(3, Unlucky)
        await sim.total(3, name)
        await sim.crash(3)
        await sim.cut_log(name, await move_on(sim, name, 1, 2) - 1, 1, 2)
        await sim.start(3)
        assert await sim.total(3, name) == 101
        assert left == [0]
        assert {type(alarm.error) for alarm in sim.alarms if alarm.kind == "apply-failed"} == {CorruptCheckpoint}
        assert all("could not read its checkpoint" in each.text for each in sim.alarms if each.kind == "apply-failed")
        await sim.at(1, name).execute(b"1")
        await sim.restart(3)
        assert await sim.total(3, name) == 102

    Unlucky.own_thread = own_thread
    with Failing(Sum) as sim:
        sim.cluster.tolerate(CorruptCheckpoint)
        sim.run(story())


@pytest.mark.parametrize(("error", "by_itself"), [(CorruptCheckpoint("unreadable"), True), (Bug(), False)])
def test_an_alarm_promises_a_rescue_only_if_the_node_looks_for_one(error: Exception, by_itself: bool) -> None:
    class Broken(Sum):
        def restore(self, reader: paxos.SnapshotReader) -> None:
            raise error

    async def story() -> None:
        await sim.make("", busy=True)
        await sim.crash(3)
        await sim.cut_log("", await move_on(sim, "", 1, 2) - 1, 1, 2)
        await sim.install(3, Sum, Broken)
        await sim.until(lambda: sim.failed(3, ""))
        assert {"by itself" in alarm.text for alarm in sim.alarms if alarm.kind == "apply-failed"} == {by_itself}

    with Failing(Sum) as sim:
        sim.cluster.tolerate(CorruptCheckpoint)
        sim.run(story())


def test_a_checkpoint_under_removed_rules_does_not_end_the_search() -> None:
    """Rules 17 and 38. At first, the other nodes have only checkpoints from before the upgrade."""

    async def story() -> None:
        await sim.make("")
        await move_on(sim, "", 1, 2)
        await sim.sleep(2)  # otherwise the restarts cut the logs, and node 3 asks for a new checkpoint at once
        for node in (1, 2, 3):
            await sim.install(node, knowing(1, 2))
        assert await sim.node(1).admin.upgrade(timeout=30) == 2
        await sim.wipe(3)
        await sim.install(3, knowing(2))
        await sim.sleep(10)
        assert sim.failed(3, "")
        await move_on(sim, "", 1)
        assert await sim.total(3, "") == 102

    with Failing(Sum, tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(story())


def test_a_fetch_for_a_long_log_also_rescues() -> None:
    """The other nodes have a checkpoint after the failed instance, but cannot make a later one."""

    async def story() -> None:
        await sim.make("g")
        for node in (1, 2):
            await sim.install(node, Sum)
        await sim.total(3, "g")
        await sim.poison("g", 3)
        fetcher: Any = sim.node(3)._runtime.groups.running[1].fetcher
        fetcher._rescue_task.cancel()  # it gets no turn while the other fetch repeats
        await move_on(sim, "g", 1, 2)
        total = await sim.at(1, "g").execute(b"1")
        for node in (1, 2):
            sim.node(node)._runtime.groups.running[1].checkpoints.supported = False
        await sim.sleep(1)
        fetcher._start_fallback_fetch(False)  # as the manager does while the log is long
        assert await sim.total(3, "g") == total

    with Failing(tuning=paxos.Tuning(log_hold=1000)) as sim:
        sim.run(story())


def test_a_fetched_checkpoint_leaves_a_newer_stored_state_alone() -> None:
    """Rule 16. A node has lost its log, but not the database of its state machine."""

    class Stored(Sum):
        def __init__(self) -> None:
            self.total = 102

        def last_applied(self) -> int:
            return last

        def apply_batch(self, instance: int, values: Any) -> Any:
            return super().apply_batch(instance, values)

    async def story() -> None:
        nonlocal last
        await sim.make("", busy=True)
        await sim.cut_log("", await move_on(sim, "", 1, 2) - 1, 1, 2)
        for node in (1, 2):
            sim.node(node)._runtime.first.checkpoints.supported = False
        await sim.sleep(1)
        assert await sim.node(1).propose(b"1") == 102
        last = (await sim.node(1).status()).applied - 1
        await sim.wipe(3)
        await sim.install(3, Sum, Stored)
        assert await sim.total(3, "") == 102
        assert 0 < sim.node(3)._runtime.first.checkpoints.newest < last + 1

    last = -1
    with Failing(Sum) as sim:
        sim.run(story())
