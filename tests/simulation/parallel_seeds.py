"""A campaign over many seeds, on all cores of this machine or on a Ray cluster.

The seeds are divided into small groups, called lots. The result of a lot is a sum of counts and a list of findings. So
the total does not depend on the order in which the lots finish.
"""

import contextlib
import logging
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from paxos.errors import ConfigError
from paxos.syscalls import PORTABLE
from simulation.runner import Outcome, Plan, run

__all__ = ["Lot", "cores", "local", "lots", "on_ray"]

SEEDS_PER_LOT: Final = 8


@dataclass(slots=True)
class Lot:
    """The result of one lot of seeds."""

    seeds: int
    total: Outcome
    findings: list[Outcome]
    """The runs that found a violation."""


def lots(first: int, end: int) -> list[range]:
    """Divides the seeds from ``first`` to ``end`` - 1 into lots."""
    return [range(start, min(start + SEEDS_PER_LOT, end)) for start in range(first, end, SEEDS_PER_LOT)]


def play(plan: Plan, seeds: range) -> Lot:
    """Runs the seeds of one lot in this process."""
    total = Outcome()
    findings = []
    for seed in seeds:
        outcome = run(plan, seed)
        total.add(outcome)
        if outcome.violation is not None:
            findings.append(outcome)
    return Lot(len(seeds), total, findings)


def _quiet_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # only the parent process handles Ctrl-C


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Delays Ctrl-C while workers start. An interrupted start would print errors to stderr."""
    came: list[int] = []
    here = threading.current_thread() is threading.main_thread()
    handler = signal.signal(signal.SIGINT, lambda number, frame: came.append(number)) if here else None
    try:
        # The server process from which all workers are forked inherits this signal mask.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    finally:
        if here:
            signal.signal(signal.SIGINT, handler)
        if came:
            signal.raise_signal(signal.SIGINT)


def local(plan: Plan, first: int, end: int, jobs: int) -> Iterator[Lot]:
    """Runs the seeds in ``jobs`` processes, and yields the result of each lot as soon as it is complete.

    If the generator ends early, it kills the workers, because their lots may take minutes.
    """
    todo = lots(first, end)
    if jobs == 1:
        for seeds in todo:
            yield play(plan, seeds)
        return
    context = multiprocessing.get_context("forkserver")
    with _undisturbed():
        pool = ProcessPoolExecutor(jobs, mp_context=context, initializer=_quiet_worker)
    waiting: set[Future[Lot]] = set()
    try:
        left = iter(todo)
        while True:
            # Submit only a few lots in advance, so that the generator can end early.
            with _undisturbed():
                while len(waiting) < 2 * jobs and (some := next(left, None)) is not None:
                    waiting.add(pool.submit(play, plan, some))
            if not waiting:
                return
            done, waiting = wait(waiting, return_when=FIRST_COMPLETED)
            for future in done:
                yield future.result()
    finally:
        for worker in [*pool._processes.values()] if waiting else ():
            worker.kill()
        pool.shutdown()


def _reach(address: str) -> None:
    """Checks that the address can be reached, because Ray itself would try for many minutes."""
    host, _, port = address.removeprefix("ray://").rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=5).close()
    except (OSError, ValueError) as error:
        raise ConfigError(f"no Ray cluster at {address} ({error}); give HOST:PORT of its head, or auto") from error


def on_ray(plan: Plan, first: int, end: int, address: str | None) -> Iterator[Lot]:
    """Runs the seeds on the workers of a Ray cluster, and yields the result of each lot as soon as it is complete.

    Without an address, Ray is started on this machine. Raises ConfigError if Ray is not installed or cannot be reached.
    """
    try:
        import ray
    except ImportError as error:
        raise ConfigError("--ray needs Ray: pip install ray") from error
    if address is not None and address not in ("auto", "local"):
        _reach(address)
    try:
        # Ray's workers import modules from the directory that is current during this call.
        with contextlib.chdir(Path(__file__).parent.parent):
            ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR, include_dashboard=False)
    except (ConnectionError, RuntimeError, ValueError) as error:
        raise ConfigError(f"no Ray cluster at {address}: {error}") from error
    try:
        task: Any = ray.remote(play)
        resources: Any = ray.cluster_resources
        left = iter(lots(first, end))
        ahead = 2 * max(int(resources().get("CPU", 1)), 1)
        waiting: list[Any] = []
        while True:
            while len(waiting) < ahead and (seeds := next(left, None)) is not None:
                waiting.append(task.remote(plan, seeds))
            if not waiting:
                return
            done, waiting = ray.wait(waiting)
            yield from ray.get(done)
    finally:
        ray.shutdown()


def cores() -> int:
    """Returns the number of processors that this process may use."""
    return (os.cpu_count() or 1) if PORTABLE else len(os.sched_getaffinity(0))
