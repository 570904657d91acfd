"""Measures what a password and TLS cost on the Redis port.

The server has a node in memory, so no disk hides the cost. The figures are processor time of the server's thread.
"""

import asyncio
import statistics
import time
from pathlib import Path

import pytest
import redis

from harness.report import Report
from kv_certificates import certificate
from kv_fakes import FakeNode
from paxos import Access
from paxos.kv import KvServer

pytestmark = pytest.mark.long


def load(client: redis.Redis, calls: int, depth: int) -> None:
    for _ in range(calls):
        pipeline = client.pipeline(transaction=False)
        for _ in range(depth):
            pipeline.set("key", bytes(100))
        pipeline.execute()


async def measure(access: Access, url: str, calls: int, depth: int) -> float:
    """Returns the microseconds for one SET."""
    server = KvServer(FakeNode(), access=access)
    await server.start()
    with redis.Redis.from_url(url.format(f"127.0.0.1:{server.address[1]}")) as client:
        await asyncio.to_thread(client.ping)
        start = time.thread_time()
        await asyncio.to_thread(load, client, calls, depth)
        used = time.thread_time() - start
    await server.close()
    return used / calls / depth * 1e6


@pytest.mark.parametrize(("calls", "depth"), [(1000, 1), (100, 100)], ids=["no_pipeline", "pipeline_of_100"])
def test_redis_access(report: Report, tmp_path: Path, tiny: bool, calls: int, depth: int) -> None:
    """The reported time is that of one SET with a password and TLS."""
    authority, _ = certificate(tmp_path)
    password = tmp_path / "password"
    password.write_text("p")
    ways = {
        "open": (Access(), "redis://{}"),
        "password": (Access(password_file=password), "redis://:p@{}"),
        "TLS": (Access(password_file=password, tls=tmp_path), "rediss://:p@{}?ssl_ca_certs=" + authority),
    }
    calls, count = (2, 1) if tiny else (calls, 9)
    rounds = [{name: asyncio.run(measure(*way, calls, depth)) for name, way in ways.items()} for _ in range(count)]
    figures = {f"{name}: µs for a SET": statistics.median(one[name] for one in rounds) for name in ways}
    report.times("Redis port", (one["TLS"] / 1e6 for one in rounds), figures)
