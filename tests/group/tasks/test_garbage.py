"""Only a process that the library owns freezes objects, and their memory still comes back."""

import gc
import weakref
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from paxos import cli
from paxos.group.calls.slow_calls import SlowCalls
from paxos.group.tasks import garbage
from paxos.native.engine._meter import Meter
from paxos.recipes import Counter, Lock
from paxos.testing import SimCluster


class Cycle:
    def __init__(self) -> None:
        self.me = self


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Takes the place of the module ``gc`` in the library."""
    fake = Mock(callbacks=[])
    for module in ("group.tasks.garbage", "cli", "group.calls.slow_calls"):
        monkeypatch.setattr(f"paxos.{module}.gc", fake)
    return fake


@pytest.fixture
def freezing(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(garbage, "SLOW_GC_SECONDS", 0)
    monkeypatch.setattr(garbage, "SCARCE_MEMORY_SHARE", 1)
    monkeypatch.setattr(garbage, "_freezes_at", 0)
    frozen = gc.get_freeze_count()
    gc.callbacks.append(garbage.freeze_if_slow)
    yield
    gc.callbacks.remove(garbage.freeze_if_slow)
    if not frozen:
        gc.unfreeze()


@pytest.mark.long
@pytest.mark.usefixtures("freezing")
def test_a_frozen_cycle_is_freed_when_the_objects_have_doubled(monkeypatch: pytest.MonkeyPatch) -> None:
    cycles = [Cycle()]
    gc.collect()
    left = weakref.ref(cycles.pop())
    for scarce, blocks, freed in (1, 1, False), (0, 1 << 40, False), (0, 1, True):
        monkeypatch.setattr(garbage, "SCARCE_MEMORY_SHARE", scarce)
        monkeypatch.setattr(garbage, "_blocks", blocks)
        gc.collect()
        assert (left() is None) == freed


@pytest.mark.slow
@pytest.mark.usefixtures("freezing")
def test_a_dropped_group_is_freed_despite_a_checkpoint_and_an_early_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        node = sim.node(1)
        handle = await node.create_group("a", kind="k")
        await handle.admin.checkpoint()
        left = weakref.ref(handle._calls.group)
        cycle: list[object] = [handle]
        cycle.append(cycle)
        gc.collect()
        await node.drop_group("a")
        await sim.sleep(3)
        gc.collect()
        del handle, cycle
        gc.collect()
        assert left() is None

    monkeypatch.setattr(garbage, "CLEAN_UP_SECONDS", 1e9)
    with SimCluster(Counter, kinds={"k": Counter}, seed=1) as sim:
        sim.run(story())


@pytest.mark.slow
def test_a_dropped_group_is_freed_although_its_timer_is_far_away() -> None:
    async def story() -> None:
        handle = await sim.node(1).create_group("a", kind="k", voters=[1])
        await handle.execute(Lock.acquire("lock", b"claim", 86_400))
        await sim.sleep(3)
        left = weakref.ref(handle._calls.group)
        await sim.node(1).drop_group("a")
        del handle
        await sim.sleep(20)
        gc.collect()
        assert left() is None

    with SimCluster(Counter, kinds={"k": Lock}, seed=1) as sim:
        sim.run(story())


def test_scarce_memory_costs_one_scan_for_each_doubling(collector: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SLOW_GC_SECONDS", "SCARCE_MEMORY_SHARE", "_blocks", "_freezes_at"):
        monkeypatch.setattr(garbage, name, 0)
    for blocks, scans in (100, 1), (199, 1), (200, 2), (399, 2):
        monkeypatch.setattr("sys.getallocatedblocks", Mock(return_value=blocks))
        for phase in ("start", "stop"):
            garbage.freeze_if_slow(phase, {"generation": 2})
        assert collector.unfreeze.call_count == scans


@pytest.mark.parametrize("command", ["run", "status"])
def test_only_paxos_run_unfreezes_after_a_drop_or_restore(
    command: str, collector: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        node = sim.node(1)
        await node.create_group("a", kind="k")
        await node.admin.checkpoint()
        assert not collector.unfreeze.called
        await node.drop_group("a")
        await sim.sleep(2)
        assert collector.unfreeze.called == (command == "run")
        collector.reset_mock()
        checkpoints = node._local.runtime.first.checkpoints
        assert checkpoints.retention.newest is not None
        checkpoints.restore(checkpoints.retention.newest, [0])
        assert collector.unfreeze.called == (command == "run")

    monkeypatch.setattr("sys.argv", ["paxos", command])
    cli._import_command()
    with SimCluster(Counter, kinds={"k": Counter}, seed=1) as sim:
        sim.run(story())


@pytest.mark.parametrize("simulated", [False, True])
def test_a_slow_call_names_a_recent_full_collection(collector: Mock, simulated: bool) -> None:
    collector.get_stats.return_value = [{"collections": 7}] * 3
    slow = SlowCalls(Mock(new_meter=Meter, now=int), 0.2, Mock(), simulated)

    def is_named(part: str, took: int = 10**7) -> bool:
        slow._report("", "write", took, {part: took}, 0, failed=False, calls=())
        return "garbage collector" in str(slow.recent().calls[0])

    assert not is_named("apply")
    collector.get_stats.return_value = [{"collections": 8}] * 3
    slow.end_quiet(0)  # the regular work may come between the collection and the answer
    assert is_named("apply") == is_named("event loop") == (not simulated)
    assert not is_named("log write")
    assert not is_named("apply", 10**12)
    slow.end_quiet(0)
    assert not is_named("apply")
