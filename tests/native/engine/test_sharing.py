"""Seats and boards at real nodes: the engine answers workers by itself, and trusts none of them (rule 95)."""

import asyncio
import os
import select
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import pytest

import paxos
from nodes import Cluster, book, story, until
from paxos.native.engine import _sharing
from paxos.native.engine._sharing import BOARD_BYTES, SharedGroup
from paxos.recipes import Counter
from paxos.remote.client import _seat_line
from paxos.remote.client._seat_line import HOLD_SECONDS, NO_INDEX, SeatLine
from paxos.typed.tables._tracker import BoardView, Tracker
from sql_site import in_child

LONG_SECONDS = 60


@pytest.fixture(autouse=True)
def patient_seats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_seat_line, "WAIT_SECONDS", LONG_SECONDS)


class Shared(NamedTuple):
    node: paxos.Node
    group: SharedGroup
    file: IO[bytes]

    def seat(self, loop: asyncio.AbstractEventLoop | None = None) -> closing[SeatLine]:
        return closing(SeatLine(os.dup(self.file.fileno()), self.group.add_seat(), loop))

    @property
    def applied(self) -> int:
        return self.node._runtime.first.applied + 1


@asynccontextmanager
async def sharing(node: paxos.Node) -> AsyncIterator[Shared]:
    await node.execute(Counter.add("a", 1))
    with tempfile.TemporaryFile() as file:
        file.truncate(BOARD_BYTES)
        with closing(SharedGroup(node._runtime.first.engine, file.fileno())) as group:
            yield Shared(node, group, file)


async def asked(seat: SeatLine) -> int:
    need: asyncio.Future[int] = asyncio.Future()
    return await need if seat.ask(need.set_result) else NO_INDEX


@story
async def test_the_engine_confirms_reads_while_no_python_of_a_node_runs(tmp_path: Path) -> None:
    async with Cluster(tmp_path, Counter) as cluster:
        for node in cluster.nodes.values():
            async with sharing(node) as shared:
                with shared.seat() as seat:
                    for other in cluster.nodes.values():
                        await other.execute(Counter.add("a", 1))
                        written = other._runtime.first.applied + 1
                        assert written <= seat.confirm(LONG_SECONDS) <= seat.board.chosen


@story
async def test_reads_of_the_node_and_of_workers_share_the_questions(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, Counter) as cluster,
        sharing(cluster.nodes[await cluster.other_than_leader()]) as shared,
    ):

        async def at_node() -> None:
            for _ in range(200):
                assert await shared.node.read(Counter.total("a"), timeout=LONG_SECONDS) == 1

        async def in_task(seat: SeatLine) -> None:
            for _ in range(100):
                assert await asked(seat) > 0

        def in_thread() -> None:
            with shared.seat() as seat:
                assert min(seat.confirm(LONG_SECONDS) for _ in range(300)) > 0

        with shared.seat(asyncio.get_running_loop()) as seat:
            await asyncio.gather(at_node(), asyncio.to_thread(in_thread), *(in_task(seat) for _ in range(5)))


@story
async def test_a_seat_waits_for_a_version(tmp_path: Path) -> None:
    async with Cluster(tmp_path, Counter, 1) as cluster, sharing(cluster.nodes[1]) as shared:
        with shared.seat(asyncio.get_running_loop()) as seat:
            shared.group.published(0)
            woken: list[int] = []
            last = await asked(seat)
            assert seat.ask(woken.append, last)
            assert seat.ask(woken.append, last - 1)
            await asked(seat)  # so the engine has read both
            assert woken == []
            shared.group.published(last - 1)
            assert await until(lambda: woken, "the first read goes on") == [last - 1]
            shared.group.published(None)
            await until(lambda: woken == [last - 1, last], "the second read finds that there is no version")


@story
async def test_an_idle_seat_gets_nothing_while_others_wait(tmp_path: Path) -> None:
    """It reads no messages, so they would fill its socket, and cost it the seat."""
    async with Cluster(tmp_path, Counter, 1) as cluster, sharing(cluster.nodes[1]) as shared:
        with shared.group.add_seat() as idle, shared.seat() as busy:
            need = busy.confirm(LONG_SECONDS)
            shared.group.published(need)
            idle.settimeout(LONG_SECONDS)
            idle.send(struct.pack("<2q", 0, need))
            assert struct.unpack("<2q", idle.recv(100)) == (0, need)
            for _ in range(3):
                assert busy.confirm(LONG_SECONDS, need) == need
            assert not select.select([idle], [], [], 0)[0]


@story
async def test_slow_reads_that_get_one_answer_let_the_loop_run_between_them(tmp_path: Path) -> None:
    steps, loop = list[str](), asyncio.get_running_loop()

    def slow_read(need: int) -> None:
        loop.call_soon(steps.append, "turn")
        time.sleep(2 * HOLD_SECONDS)
        steps.append("read")

    async with Cluster(tmp_path, Counter, 1) as cluster, sharing(cluster.nodes[1]) as shared:
        with shared.seat(loop) as seat:
            shared.group.published(0)
            need = await asked(seat)
            assert all(seat.ask(slow_read, need) for _ in range(3))
            shared.group.published(need)
            await until(lambda: len(steps) == 6, "all reads have run")
    assert steps == ["read", "turn"] * 3


@story
async def test_a_board_allows_nothing_in_a_forked_child(tmp_path: Path) -> None:
    def child() -> None:
        assert (board.chosen, board.leased(), board.clocks()) == (0, -1, None)
        assert not board.allows(Tracker(), 0, 1, True)

    async with Cluster(tmp_path, Counter, 1) as cluster, sharing(cluster.nodes[1]) as shared:
        with shared.seat() as seat:
            board = seat.board
            in_child(child)
            assert 0 < seat.confirm(LONG_SECONDS) <= board.chosen


@story
async def test_a_faulty_worker_loses_only_its_own_seat(tmp_path: Path) -> None:
    def is_closed(line: socket.socket, message: bytes) -> bool:
        try:
            line.send(message, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return False

    def ask_without_reading(line: socket.socket) -> None:
        with suppress(ConnectionError):
            while True:
                line.send(struct.pack("<4q", 1, 0, 0, 1), socket.MSG_NOSIGNAL)

    async with Cluster(tmp_path, Counter, 1) as cluster, sharing(cluster.nodes[1]) as shared:
        with shared.seat() as seat, shared.group.add_seat() as torn, shared.group.add_seat() as deaf:
            torn.send(struct.pack("<6q", -1, -1, 0, -1, 0, 2**63 - 1))
            await until(lambda: is_closed(torn, b"odd"), "a part of a message ends the seat")
            flood = asyncio.create_task(asyncio.to_thread(ask_without_reading, deaf))
            assert await shared.node.execute(Counter.add("a", 1)) == 2
            await flood
            assert seat.confirm(LONG_SECONDS) >= shared.applied


@story
async def test_the_end_of_sharing_ends_the_seats_and_the_lease(tmp_path: Path) -> None:
    async with Cluster(tmp_path, Counter, 1) as cluster:
        await cluster.nodes[1].admin.set_lease(LONG_SECONDS)
        async with sharing(cluster.nodes[1]) as first:
            with first.seat() as seat:
                await until(lambda: seat.board.leased() >= first.applied, "the board shows the lease")
                async with sharing(first.node) as second:
                    assert seat.confirm(LONG_SECONDS) == NO_INDEX
                    assert (seat.is_closed, seat.board.leased()) == (True, -1)
                    with first.seat() as late, second.seat() as new:
                        assert late.confirm(LONG_SECONDS) == NO_INDEX
                        assert new.confirm(LONG_SECONDS) > 0
                        await cluster.stop()
                        assert (new.confirm(LONG_SECONDS), new.board.leased()) == (NO_INDEX, -1)


@story
async def test_a_worker_with_another_clock_gets_no_lease_and_no_time(tmp_path: Path, monkeypatch: Any) -> None:
    async with Cluster(tmp_path, Counter, 1) as cluster:
        await cluster.nodes[1].admin.set_lease(LONG_SECONDS)
        monkeypatch.setattr(_sharing, "clock_name", lambda: b"another time namespace")
        async with sharing(cluster.nodes[1]) as shared:
            with shared.seat() as seat:
                await until(lambda: shared.node._runtime.first.engine.lease() > 0, "the node holds the lease")
                assert seat.confirm(LONG_SECONDS) > 0
                assert (seat.board.leased(), seat.board.clocks()) == (-1, None)


LEASE_HOLDER = """
import asyncio, os, sys, paxos
from paxos.native.engine._sharing import SharedGroup
from paxos.recipes import Counter

async def main():
    node = await paxos.Node.open(sys.argv[1], node_id=1, cluster={1: sys.argv[2]}, state_machine=Counter)
    await node.wait_ready()
    await node.admin.set_lease(60)
    SharedGroup(node._runtime.first.engine, int(sys.argv[3]))
    if os.fork():
        print(flush=True)
    sys.stdin.read()
    os._exit(0)

asyncio.run(main())
"""


@story
async def test_a_lease_ends_with_its_process_although_a_child_lives_on(tmp_path: Path) -> None:
    with tempfile.TemporaryFile() as file:
        file.truncate(BOARD_BYTES)
        command = [sys.executable, "-W", "ignore", "-c", LEASE_HOLDER, str(tmp_path), book(1)[1], str(file.fileno())]
        with subprocess.Popen(command, pass_fds=[file.fileno()], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
            assert node.stdout is not None
            assert node.stdout.readline()
            board = BoardView(os.dup(file.fileno()))
            await until(lambda: board.leased() > 0, "the board shows the lease")
            node.kill()
            node.wait()
            assert board.leased() == -1
            node.communicate()  # ends the child
