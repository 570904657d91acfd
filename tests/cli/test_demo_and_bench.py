"""The parts of demo and bench that need no processes."""

import asyncio
import socket
import time
from collections.abc import Sequence
from contextlib import nullcontext
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from rich.console import Console

import paxos
from kv_fakes import FakeStatus
from paxos.cli import demo, main
from paxos.cli.bench import BenchFailed, summarise
from paxos.cli.bench_load import TIMED_CLIENTS, LoadOptions, percentile, run_load
from paxos.cli.demo_processes import free_ports


def test_percentiles_are_taken_from_ordered_values() -> None:
    ordered = [float(number) for number in range(1, 101)]
    assert percentile(ordered, 0.5) == 50
    assert percentile(ordered, 0.99) == 99
    assert percentile(ordered, 1.0) == 100
    assert percentile([7.0], 0.5) == 7
    assert percentile([], 0.5) == 0


def status(**counts: int) -> dict[str, object]:
    names = ("commits", "log_writes", "frames_sent", "bytes_sent", "log_bytes", "rounds", "proposed_values")
    return {"elections": 1, "log_mode": "direct", **dict.fromkeys(names, 0), **counts}


def test_figures_are_differences_per_value_and_node() -> None:
    before = {number: status(commits=10, log_writes=100, frames_sent=5) for number in (1, 2, 3)}
    after = {
        1: status(commits=110, log_writes=200, frames_sent=205, bytes_sent=20_000, log_bytes=4096,
                  rounds=50, proposed_values=100),
        2: status(commits=110, log_writes=200, frames_sent=105, bytes_sent=10_000, log_bytes=4096),
        # This node was asked later and has seen twice as much.
        3: status(commits=210, log_writes=300, frames_sent=205, bytes_sent=20_000, log_bytes=8192),
    }  # fmt: skip
    measured = {"values": 100, "seconds": 2.0, "p50_ms": 1.0, "p99_ms": 2.0, "max_ms": 3.0, "refused": 0}
    result = summarise(measured, before, after, leader=1)
    wanted = {
        "values_per_s": 50.0,
        "p50_ms": 1.0,
        "p99_ms": 2.0,
        "rtts_per_value": 0.5,
        "messages_per_value": 4.0,
        "log_writes_per_value_per_node": 1.0,
        "bytes_per_value": 400.0,
        "elections": 0,
    }
    assert {name: result[name] for name in wanted} == wanted
    assert summarise(measured, before, after, leader=2) == result, (
        "the leader of the first group may lead no other group"
    )
    with pytest.raises(BenchFailed, match="node 2 committed nothing"):
        summarise(measured, before, {**after, 2: before[2]}, leader=1)


class EchoNode:
    """Answers after one turn of the event loop."""

    def __init__(self) -> None:
        self.calls = 0
        self.error: Exception | None = None

    async def status(self) -> FakeStatus:
        return FakeStatus()

    async def groups(self) -> Sequence[str]:
        return ()

    async def propose(self, value: bytes, *, timeout: float = 5.0) -> object:
        return (await self.propose_many([value], timeout=timeout))[0]

    async def propose_many(self, values: Sequence[bytes], *, timeout: float = 5.0) -> Sequence[object]:
        self.calls += 1
        await asyncio.sleep(0)
        if self.error is not None and self.calls > 10:
            raise self.error
        return [len(value) for value in values]


@pytest.mark.parametrize("batch", [1, 7])
def test_the_load_counts_calls_that_ended_in_the_window(batch: int) -> None:
    events: list[tuple[str, int]] = []
    node = EchoNode()

    async def opened_now() -> None:
        events.append(("opened", node.calls))

    result = asyncio.run(
        run_load(
            node,
            LoadOptions(clients=3, value_size=10, batch=batch, seconds=0.1, warmup=0.05),
            opened=opened_now,
            closed=lambda: events.append(("closed", node.calls)),
        )
    )
    (first, opened), (second, closed) = events
    assert (first, second) == ("opened", "closed")
    assert opened > 0
    assert result.values % batch == 0
    calls = result.values // batch
    assert abs(calls - (closed - opened)) <= 3, "a call in progress at an end of the window may or may not count"
    assert result.seconds >= 0.1
    assert 0 < result.p50_ms <= result.p99_ms <= result.max_ms


def test_all_clients_count_but_few_read_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    node, readers, calls = EchoNode(), set(), []

    def clock() -> float:
        readers.add(asyncio.current_task())
        return time.monotonic()

    def note() -> None:
        calls.append(node.calls)

    async def main() -> None:
        options = LoadOptions(clients=3 * TIMED_CLIENTS, value_size=1, batch=1, seconds=0.01, warmup=0)
        with monkeypatch.context() as patched:
            patched.setattr(time, "perf_counter", clock)
            result = await run_load(node, options, opened=AsyncMock(side_effect=note), closed=note)
        assert result.values == calls[1] - calls[0]
        assert len(readers - {asyncio.current_task()}) == TIMED_CLIENTS

    asyncio.run(main())


def test_slow_status_calls_have_no_effect_on_the_figures() -> None:
    """With many groups, the status calls before and after the measurement take long."""
    times = []

    async def opened() -> None:
        times.append(time.perf_counter())

    def closed() -> None:
        times.append(time.perf_counter())

    options = LoadOptions(clients=3, value_size=1, batch=1, seconds=0.01, warmup=0)
    result = asyncio.run(run_load(EchoNode(), options, opened=opened, closed=closed))
    assert result.seconds <= times[1] - times[0]
    assert result.max_ms <= 1000 * (times[1] - times[0])


def test_an_error_ends_the_load_and_is_raised() -> None:
    node = EchoNode()
    node.error = paxos.OutcomeUnknown("lost")
    options = LoadOptions(clients=3, value_size=1, batch=1, seconds=600, warmup=0)
    with pytest.raises(paxos.OutcomeUnknown, match="lost"):
        asyncio.run(run_load(node, options, opened=AsyncMock(), closed=lambda: None))


def test_refused_calls_are_counted_and_repeated() -> None:
    node = EchoNode()
    node.error = paxos.Overloaded("full")
    options = LoadOptions(clients=1, value_size=1, batch=1, seconds=0.2, warmup=0)
    result = asyncio.run(run_load(node, options, opened=AsyncMock(), closed=lambda: None))
    assert result.refused > 0
    assert 0 < result.values <= 10, "the first call may have ended before the window opened"


STORY = """class Shop*# node.toml*  0.0 s  starting three nodes: *
  0.2 s  node 2 is leader; 4 clients call *
  0.? s  killed the leader, node 2, after 2? writes
  1.? s  writes continue after 0.400 s
  1.[6-9] s  node 3 is leader; restarting node 2
  ?.? s  node 2 has caught up with 1,0?? instances after 0.2?? s
  2.[3-9] s  reading {all} acknowledged writes back at node 2
*acknowledged writes: {all}: all were applied exactly once
checksums of the log over 1,0{all} instances on three nodes: equal (9, 9, 9)
no writes for 0.400 s after the leader was killed
passed in 2.? s"""


class Staged:
    """A process of the demo, and a client of it. A start takes 0.2 s, a write 0.1 s, and an election 0.4 s."""

    def __init__(self, stage: SimpleNamespace, file: Path, node: int) -> None:
        self.stage, self.address, self.process = stage, node, SimpleNamespace(pid=70 + node)
        self.close, self.tail, stage.nodes[node] = AsyncMock(), lambda: "its last words", self

    def start(self, detached: bool) -> None:
        self.running, self.ready = self.stage.fault != "ends", self.stage.now() + 0.2

    def kill(self) -> None:
        self.running, self.stage.leader, self.stage.elected = False, 3, self.stage.now() + 0.4

    async def status(self, timeout: float) -> object:
        assert self.running or self.stage.fault == "ends"
        if self.stage.now() < self.ready:
            raise paxos.NotAvailable("starts")
        leader = self.address if self.stage.fault == "split" else self.stage.leader
        checksum = self.address if self.stage.fault == "differ" else 9
        counts = dict.fromkeys(("chosen", "applied", "commits", "log_writes"), 1000 + len(self.stage.orders))
        return SimpleNamespace(role="", leader_id=leader, checksum=checksum, **counts)

    async def execute(self, name: str, timeout: float) -> None:
        await asyncio.sleep(max(0.1, self.stage.elected - self.stage.now()))
        self.stage.orders.append(name)

    async def read(self, names: list[str], timeout: float) -> list[int]:
        return [{"loses": 0, "repeats": 2}.get(self.stage.fault, self.stage.orders.count(name)) for name in names]


@pytest.mark.parametrize(
    ("fault", "words", "told"),
    [
        ("", "", STORY),
        ("", "--json", '{"ok": true, *"killed_node": 2, "new_leader": 3, *"writes_per_s": [34]?, *"seconds": 2.?}'),
        ("", "--keep", "*passed*Try: paxos status --at 1\nto stop them: kill 71 72 73; then remove /*"),
        ("", "--keep --json", '{*"seconds": 2.?, "nodes": {"1": {"address": 1, "pid": 71}, *}}, "directory": "/*"}'),
        ("loses", "--keep", "*writes: {all}: {all} MISSING, 0 REPEATED*FAILED*a write is missing*-demo-????????"),
        ("repeats", "", "*: 0 MISSING, {all} REPEATED*equal*FAILED*"),
        ("differ", "", "*exactly once*DIFFERENT (1, 2, 3)*FAILED*the nodes differ*"),
        ("split", "", "*ID\npaxos demo: not within 1 s: a leader is elected *{1: 1, 2: 2, 3: 3}*"),
        ("ends", "--keep --json", '{"ok": false, *0.0, "error": "node 1 has ended: its last words", "directory": *'),
    ],
)
def test_the_demo_tells_what_has_happened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any, sim_cluster: Any, fault: str, words: str, told: str
) -> None:
    def connect(at: Any, timeout: float) -> object:
        return nullcontext(stage.nodes[at[0]]) if isinstance(at, list) else asyncio.sleep(0, stage.nodes[at])

    clock = sim_cluster(demo.Shop, nodes=1)
    stage = SimpleNamespace(now=clock.loop.time, fault=fault, nodes={}, orders=[], leader=2, elected=0)
    parts = {
        "NodeProcess": partial(Staged, stage),
        "time": SimpleNamespace(monotonic=stage.now),
        "_ORDERS_PER_QUERY": 7,
        "_STEP_SECONDS": 1,
    }
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(demo, "Shop", SimpleNamespace(order=str, counts=list, __wrapped__=demo.Shop))
    monkeypatch.setattr(paxos, "connect", connect)
    monkeypatch.setattr(asyncio, "run", clock.run)
    with patch.multiple(demo, cancel_on_sigterm=lambda: None, nodes_table=lambda status: "", **parts):
        assert main(["demo", "--seconds", "0.5", "--writers", "4", *words.split()]) == bool(fault)
    out = "".join(capsys.readouterr())
    assert fnmatchcase(out, told.replace("{all}", str(len(stage.orders))) + "\n"), out
    assert {node.running for node in stage.nodes.values()} == {"keep" in words and not fault}
    assert {node.close.await_count for node in stage.nodes.values()} == {1}
    assert any(tmp_path.glob("paxos-demo-*")) == bool(fault or "keep" in words)


def test_the_table_of_the_demo_shows_which_nodes_are_up() -> None:
    fields = SimpleNamespace(role="leader", leader_id=2, chosen=1234, applied=1233, commits=9876, log_writes=987)
    console = Console(width=100)
    with console.capture() as capture:
        console.print(demo.nodes_table({2: fields}))
    rows = [line.replace("│", " ").split() for line in capture.get().splitlines()]
    assert rows[3:6] == [["1", "down"], ["2", "leader", "2", "1,234", "1,233", "9,876", "987"], ["3", "down"]]


def test_a_free_port_stays_reserved_for_its_node() -> None:
    (port,) = free_ports(1)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))
    socket.create_server(("127.0.0.1", port)).close()
