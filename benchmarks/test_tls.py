"""What TLS costs, and what a stranger at the port of the master costs. The figures are in ``extra_info``."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import statistics
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

import stranger
from paxos.children import environment
from paxos.cli.bench import Worker, find_master, run_window
from paxos.cli.bench_load import LoadOptions
from paxos.cli.certs import Authority
from paxos.cli.processes import free_ports


@contextlib.asynccontextmanager
async def cluster(directory: Path, authority: Authority | None) -> AsyncIterator[tuple[dict[int, Worker], int, int]]:
    """Yields three nodes, the master, and its port."""
    ports = dict(enumerate(free_ports(3), 1))
    book = {node: f"127.0.0.1:{port}" for node, port in ports.items()}
    workers = {}
    try:
        for node in book:
            tls = None if authority is None else str(authority.issue(node, 1))
            workers[node] = await Worker.start(node, book, directory, tls=tls, election_timeout=1.5)
        for worker in workers.values():
            await worker.hear("open")
        master = await find_master(workers)
        yield workers, master, ports[master]
    finally:
        await asyncio.gather(*(worker.stop() for worker in workers.values()))


async def window(workers: dict[int, Worker], master: int, clients: int, seconds: float) -> dict[str, Any]:
    result = (await run_window(workers, master, LoadOptions(clients, 100, 1, seconds, seconds / 4)))[0]
    return {"values/s": result["values"] / result["seconds"], "p50 µs": 1000 * result["p50_ms"]}


def test_cost(benchmark: BenchmarkFixture, tmp_path: Path, tiny: bool) -> None:
    async def main() -> None:
        found: dict[str, list[float]] = {}
        async with (
            cluster(tmp_path / "a", None) as plain,
            cluster(tmp_path / "b", Authority(tmp_path / "certs")) as tls,
        ):
            for _ in range(1 if tiny else 11):
                for clients, figure in ((1, "p50 µs"), (1000, "values/s")):
                    for name, (workers, master, _) in (("plain", plain), ("TLS", tls)):
                        result = await window(workers, master, clients, 0.1 if tiny else 1)
                        found.setdefault(f"{figure}, {clients} under way, {name}", []).append(result[figure])
        benchmark.extra_info.update({name: statistics.median(each) for name, each in found.items()})

    benchmark.pedantic(lambda: asyncio.run(main()), rounds=1)


@pytest.mark.parametrize("source", ["127.0.0.2", "127.0.0.1"], ids=["elsewhere", "at_the_address_of_a_member"])
def test_stranger(benchmark: BenchmarkFixture, tmp_path: Path, tiny: bool, source: str) -> None:
    """Both cases together take ten minutes of attack. The stranger has a valid certificate for a node that is no member.

    The stranger pauses for every third window. He gets only the processor time that the nodes leave over, as if he had a
    machine of his own.
    """

    async def main() -> None:
        authority = Authority(tmp_path / "certs")
        rates: dict[bool, list[float]] = {True: [], False: []}
        async with cluster(tmp_path, authority) as (workers, master, port):
            before = await workers[master].status()
            command = ["chrt", "--idle", "0", sys.executable, stranger.__file__, str(port), source]
            command.append(str(authority.issue(9, 1)))
            with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment(), start_new_session=True) as him:
                try:
                    # Most kernels first share the processor between sessions, and each node has a session of its own.
                    if (share := Path(f"/proc/{him.pid}/autogroup")).exists():
                        share.write_text("19")
                    assert him.stdout is not None
                    assert him.stdout.readline() == b"ready\n"
                    for attacks in (True, True, False) * (1 if tiny else 30):
                        him.send_signal(signal.SIGCONT if attacks else signal.SIGSTOP)
                        rates[attacks].append((await window(workers, master, 10, 0.1 if tiny else 4))["values/s"])
                    assert him.poll() is None
                finally:
                    him.kill()
            after = await workers[master].status()
        for name in ("members_version", "mastership", "alarms"):
            assert after[name] == before[name]
        benchmark.extra_info.update({
            "values/s with the stranger": statistics.median(rates[True]),
            "values/s without": statistics.median(rates[False]),
            "refused connections": sum(after["frames_refused"].values()),
        })  # fmt: skip

    benchmark.pedantic(lambda: asyncio.run(main()), rounds=1)
