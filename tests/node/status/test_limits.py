"""Each limit shows its use, and raises an alarm before it refuses a write. ``tests/node/calls/test_keys.py`` has the keys."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

import paxos
from banks import Bank
from nodes import DEADLINE, book
from paxos.group.system.caller_table import client_name
from paxos.kv import values
from paxos.kv.machine import KvStateMachine
from paxos.metrics import Collector
from paxos.node.status.disk_capacity import DiskCapacity
from paxos.node.status.overview import take_overview
from paxos.testing import SimCluster
from process_cluster import wait_until


async def shown(sim: SimCluster, name: str) -> tuple[str, int, int, bool] | None:
    """Returns a limit of node 1, as node 2 shows it. Its alarm and the health must agree with it."""
    for seconds in 3, 0.4:
        await sim.sleep(seconds)
        seen = take_overview(sim.node(2)._local.runtime, 0)
    assert seen is not None
    limits = seen.members[0].limits or []
    near = {("state-warning", limit.name) for limit in limits if limit.near}
    assert {(alarm.kind, alarm.cause) for alarm in seen.alarms if alarm.active} == near
    assert seen.health == ("degraded" if near else "healthy")
    return next(((each.group, each.used, each.allowed, each.near) for each in limits if each.name == name), None)


class Sized(paxos.StateMachine):
    size = 0

    def apply(self, instance: int, value: bytes) -> None:
        self.size = int(value)

    def stored_bytes(self) -> int:
        return self.size


def test_the_alarm_of_the_fullest_group_lasts_as_long_as_its_cause() -> None:
    async def story() -> None:
        groups = [await sim.node(2).create_group(name, kind="k") for name in "abc"]
        for group, quota in zip(groups, (1000, 100, 1000), strict=True):
            await group.admin.set_quota(quota)
            await group.execute(b"%d" % (quota // 2))
        for size, near in (79, False), (80, True), (70, True), (69, False), (79, False), (90, True):
            await groups[1].execute(b"%d" % size)
            assert await shown(sim, "quota-bytes") == ("b", size, 100, near)
        assert (await sim.node(1).status()).alarms == {"state-warning": 2}
        await sim.crash(1)
        await sim.start(1)
        await sim.sleep(5)
        with patch("paxos.node.status.survey.EVENT_LASTS_NS", 0):
            assert await shown(sim, "quota-bytes") == ("b", 90, 100, True)
        await groups[1].admin.set_quota(0)
        assert await shown(sim, "quota-bytes") == ("a", 500, 1000, False)

    with SimCluster(kinds={"k": Sized}, seed=1) as sim:
        sim.run(story())


def test_a_fast_writer_does_not_outrun_the_alarm(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        sim.node(1)._local.runtime.survey.capacity.has_states = True
        monkeypatch.setattr(DiskCapacity, "_stored", lambda _: (1, 0))
        for count in range(1, 4):
            for used in 10, 90:
                monkeypatch.setattr(DiskCapacity, "limit", lambda _, used=used: (used, 100))
                await sim.sleep(0.1)
                await sim.propose(b"1")
            assert (await sim.node(1).status()).alarms == {"state-warning": count}

    with SimCluster(Sized, nodes=1, seed=1) as sim:
        sim.run(story())


def test_callers_and_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "caller_table.MOST_CALLERS": 5,
        "caller_table.MOST_BATCHES": 10,
        "group_table.MAX_GROUPS": 5,
    }.items():
        monkeypatch.setattr(f"paxos.group.system.{name}", value)

    async def story() -> None:
        for count in range(1, 5):
            await sim.node(1).create_group(f"g{count}", kind="k")
            assert await shown(sim, "groups") == ("", count, 5, count == 4)
        for count in range(1, 5):
            for node in sim.nodes:
                table = node._local.runtime.first.applier.machines.system.callers
                for batch in 0, 1:
                    table.admit(client_name(b"user", False, b"%d" % count), batch, 0, 1 << 62, 1, 0)
            assert await shown(sim, "callers") == ("", count, 5, count == 4)
            assert await shown(sim, "open-calls") == ("", 2 * count, 10, count == 4)

    with SimCluster(kinds={"k": Sized}, seed=1) as sim:
        sim.run(story())


def test_the_memory_of_the_redis_service() -> None:
    async def story() -> None:
        await sim.propose(values.encode_set(b"a", bytes(8500), 0))
        assert await shown(sim, "memory-bytes") is None
        await sim.propose(values.encode_maxmemory(10_000, fixed=True))
        assert await shown(sim, "memory-bytes") == ("", pytest.approx(9000, abs=500), 10_000, True)

    with SimCluster(KvStateMachine, seed=1) as sim:
        sim.run(story())


@pytest.mark.long
def test_the_metrics_have_the_inodes_and_each_group_near_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def series(limit: str) -> list[tuple[str, float]]:
        samples = [sample for family in collector.collect() for sample in family.samples]
        return [(each.labels["group"], each.value) for each in samples if each.labels.get("limit") == limit]

    alarms = list[paxos.Alarm]()
    volume = SimpleNamespace(
        f_frsize=4096, f_blocks=1 << 30, f_bfree=1 << 30, f_bavail=1 << 30, f_files=0, f_ffree=0, f_favail=0
    )
    monkeypatch.setattr(os, "statvfs", lambda path: volume)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds={"k": Bank}, on_alarm=alarms.append) as node:
        collector = Collector(node, max_groups=1)
        *_, last = [node.create_group(name, kind="k", timeout=DEADLINE) for name in "abc"]
        last.admin.set_key_limit(1, timeout=DEADLINE)
        last.execute(Bank.deposit(1), key="one", timeout=DEADLINE)
        wait_until(lambda: ("c", 1) in series("keys"), "the full group has series")
        assert series("inodes") == []
        vars(volume).update(f_files=110, f_ffree=30, f_favail=20)
        wait_until(lambda: "inodes" in [alarm.cause for alarm in alarms], "the idle node warns")
        assert series("inodes") == [("", 80), ("", 100)]
