"""A Python thread that holds the GIL does not harm its node, up to the option stuck_limit. Beyond that a leader steps
down."""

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
    """Three nodes in processes of their own: yields the leader and the two others."""
    cluster = {i: f"127.0.0.1:{free_port()}" for i in (1, 2, 3)}
    started = {i: Worker(path / str(i), i, cluster, **options) for i in cluster}
    try:
        for worker in started.values():
            worker.call("ready", 60)
        leader = started[1].call("status")["leader_id"]
        yield started[leader], [w for i, w in started.items() if i != leader]
    finally:
        for worker in started.values():
            worker.close()


def elections(all_of: list[Worker]) -> int:
    return sum(worker.call("status")["elections"] for worker in all_of)


@pytest.mark.long
def test_a_follower_with_a_blocked_gil_still_votes(tmp_path: Path) -> None:
    with workers(tmp_path) as (leader, others):
        hogged, stopped = others
        before = elections([leader, hogged])
        stopped.process.kill()  # from now on the quorum needs the follower with the blocked GIL
        stopped.process.wait()
        hogged.send("hog", HOG)
        assert hogged.answer() == "hogging"
        writes = 0
        for _ in range(200):
            assert leader.call("propose", 60) == 100
            writes += 1
        # That follower accepted all of these values while its Python threads stood still.
        assert hogged.answer() is None
        assert hogged.call("status")["chosen"] >= writes
        assert elections([leader, hogged]) == before


@pytest.mark.long
def test_a_leader_with_a_blocked_gil_stays_leader_below_stuck_limit(tmp_path: Path) -> None:
    with workers(tmp_path) as (leader, others):
        before = elections([leader, *others])
        leader.send("hog", HOG)
        assert leader.answer() == "hogging"
        assert leader.answer() is None
        assert elections([leader, *others]) == before
        assert others[0].call("propose", 60) == 100
        assert leader.call("status")["role"] == "leader"


@pytest.mark.long
def test_a_leader_blocked_beyond_stuck_limit_loses_the_leadership(tmp_path: Path) -> None:
    with workers(tmp_path, stuck_limit=1.0) as (leader, others):
        old = leader.call("status")["node_id"]
        leader.send("hog", HOG)
        assert leader.answer() == "hogging"
        wait_until(lambda: others[0].call("status")["leader_id"] not in (0, old), "the leadership moves")
        assert others[0].call("propose", 60) == 100, "writes continue"
        assert leader.answer() is None
        wait_until(lambda: leader.call("status")["leader_id"] not in (0, old), "the old leader learns of the new one")
