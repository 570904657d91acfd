"""Leases count the time in which the machine was suspended. Timers and the monotonic clock do not."""

import asyncio
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import paxos
from nodes import DEADLINE, book, cluster
from paxos.recipes import Lock, LockLost, run_on_leader

BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC_RAW)  # on Linux, and on macOS
LEASE = 3600.0


@pytest.fixture
def suspend(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Returns a function that advances only the clock that counts a suspend."""
    slept: list[float] = []
    real = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: real(clock) + sum(slept) * (clock == BOOT_CLOCK))
    return slept.append


def test_a_thread_loses_its_lock(tmp_path: Path, suspend: Callable[[float], None]) -> None:
    held = []
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Lock) as node:
        lock = Lock.on(node, "a", lease=LEASE)
        with pytest.raises(LockLost), lock:  # noqa: PT012
            for seconds in LEASE / 2, LEASE / 2:
                suspend(seconds)
                held.append(lock.is_held())
    assert held == [True, False]


def test_a_task_loses_its_lock_and_is_cancelled(tmp_path: Path, suspend: Callable[[float], None]) -> None:
    held: list[object] = []

    async def hold(node: paxos.Node) -> None:
        async with (lock := Lock.on(node, "a", lease=LEASE)):
            for seconds in LEASE / 2, LEASE / 2:
                suspend(seconds)
                held.append(lock.is_held())
            await asyncio.sleep(DEADLINE)
            held.append("not cancelled")

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Lock) as nodes:
            with pytest.raises(LockLost):
                await hold(nodes[1])

    asyncio.run(main())
    assert held == [True, False]


def test_the_job_of_a_leader_is_stopped(tmp_path: Path, suspend: Callable[[float], None]) -> None:
    stopped: list[bool] = []

    def job(_token: int, stop: threading.Event) -> None:
        if not stopped:
            time.sleep(0.05)  # lets the watch begin its wait
            suspend(LEASE)
            stopped.append(stop.wait(DEADLINE))

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Lock) as node:
        run_on_leader(node, job, lease=LEASE)
    assert stopped == [True]
