"""Measures what a password and TLS cost on the Redis port: ``python benchmarks/bench_redis_access.py``.

The server has a node in memory, so no disk hides the cost. The figures are processor time of the server's thread.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import time
import timeit
from pathlib import Path

import redis

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests" / "support"))

from kv_certificates import certificate
from kv_fakes import FakeNode
from paxos.kv import Access, KvServer
from paxos.kv.session import Session

ROUNDS = 9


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


def main(folder: Path) -> None:
    authority, _ = certificate(folder)
    password = folder / "password"
    password.write_text("p")
    ways = {
        "open": (Access(), "redis://{}"),
        "password": (Access(password_file=password), "redis://:p@{}"),
        "TLS": (Access(password_file=password, tls=folder), "rediss://:p@{}?ssl_ca_certs=" + authority),
    }
    for calls, depth in ((1000, 1), (100, 100)):
        rounds = [{name: asyncio.run(measure(*way, calls, depth)) for name, way in ways.items()} for _ in range(ROUNDS)]
        for name in ways:
            print(f"pipeline of {depth}, {name}: {statistics.median(one[name] for one in rounds):.2f} µs for a SET")
    # An open server makes this check, too.
    names = {"session": Session(KvServer(FakeNode()), 1, "")}
    seconds = min(timeit.repeat("b'SET' not in session.user.unchecked", globals=names, timer=time.thread_time))
    print(f"the check of rights: {seconds * 1000:.0f} ns")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        main(Path(made))
