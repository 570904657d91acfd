"""A Python thread that holds the GIL does not harm its node, up to the option stuck_limit. Beyond that a master steps
down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from ports import free_port
from process_cluster import wait_until
from worker import Worker

pytestmark = pytest.mark.processes

HOG = 5.0  # seconds, far above all election timeouts


@contextmanager
def workers(path: Path, **options: Any) -> Iterator[tuple[Worker, list[Worker]]]:
    """Three nodes in processes of their own: yields the master and the two others."""
    cluster = {i: f"127.0.0.1:{free_port()}" for i in (1, 2, 3)}
    started = {i: Worker(path / str(i), i, cluster, **options) for i in cluster}
    try:
        for worker in started.values():
            worker.call("ready", 60)
        master = started[1].call("status")["master_id"]
        yield started[master], [w for i, w in started.items() if i != master]
    finally:
        for worker in started.values():
            worker.close()


def elections(all_of: list[Worker]) -> int:
    return sum(worker.call("status")["elections"] for worker in all_of)


def test_a_follower_with_a_blocked_gil_still_votes(tmp_path: Path) -> None:
    with workers(tmp_path) as (master, others):
        hogged, stopped = others
        before = elections([master, hogged])
        stopped.process.kill()  # from now on the quorum needs the follower with the blocked GIL
        stopped.process.wait()
        hogged.send("hog", HOG)
        assert hogged.answer() == "hogging"
        writes = 0
        for _ in range(200):
            assert master.call("propose", 60) == 100
            writes += 1
        # That follower accepted all of these values while its Python threads stood still.
        assert hogged.answer() is None
        assert hogged.call("status")["chosen"] >= writes
        assert elections([master, hogged]) == before


def test_a_master_with_a_blocked_gil_stays_master_below_stuck_limit(tmp_path: Path) -> None:
    with workers(tmp_path) as (master, others):
        before = elections([master, *others])
        master.send("hog", HOG)
        assert master.answer() == "hogging"
        assert master.answer() is None
        assert elections([master, *others]) == before
        assert others[0].call("propose", 60) == 100
        assert master.call("status")["role"] == "master"


def test_a_master_blocked_beyond_stuck_limit_loses_the_mastership(tmp_path: Path) -> None:
    with workers(tmp_path, stuck_limit=1.0) as (master, others):
        old = master.call("status")["node_id"]
        master.send("hog", HOG)
        assert master.answer() == "hogging"
        wait_until(lambda: others[0].call("status")["master_id"] not in (0, old), "the mastership moves")
        assert others[0].call("propose", 60) == 100, "writes continue"
        assert master.answer() is None
        wait_until(lambda: master.call("status")["master_id"] not in (0, old), "the old master learns of the new one")
