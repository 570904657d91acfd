"""Threads that insert one row in each transaction. The functions run in a process beside a node."""

import contextlib
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import paxos
import paxos.sql
from harness import dqlite

INSERT = "insert into rows (text) values (?)"


def _write(connect: Callable[[], Any], seconds: float) -> dict[str, float]:
    with contextlib.closing(connect()) as db:
        calls, longest, began = 0, 0.0, time.monotonic()
        while (now := time.monotonic()) < began + seconds or not calls:
            db.execute(INSERT, [os.urandom(50).hex()])
            calls, longest = calls + 1, max(longest, time.monotonic() - now)
    return {"calls": calls, "longest": longest, "began": began, "ended": now}


async def write(
    client: paxos.Client, at: str | int, group: str, threads: int, seconds: float
) -> list[dict[str, float]]:
    """``at`` is the address of a node, or the port of dqlite's leader."""
    ours = partial(paxos.sql.connect, at, group, isolation_level=None, timeout=dqlite.STEP_SECONDS)
    connect = partial(dqlite.connect, at) if isinstance(at, int) else ours
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(_write, [connect] * threads, [seconds] * threads))
