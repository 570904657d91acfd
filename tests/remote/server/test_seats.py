"""A node hands the rows of a group only to workers that may read them all, and only while it answers queries (rule 99)."""

import asyncio
import errno
import gc
import os
import socket
import warnings
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import paxos
from kv_certificates import certificate
from nodes import DEADLINE, book, story, until
from paxos.config import parse_address
from paxos.remote.client.seats import attach, is_near
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.remote.server import seats
from paxos.remote.server.endpoint import SHARES_ROWS
from paxos.typed.tables._versions import RowSeat
from paxos.typed.tables.stored import Stored
from paxos.typed.write_sets._write_set_applier import write_sets_of

pytestmark = pytest.mark.linux_calls

USERS = """
user default on >pw ~* +@all
user worker on >pw ~* +@read +backup
user program on >pw ~* +@read +@write
user archivist on >pw ~* +backup
user tenant on >pw ~acme +@all
"""


@dataclass
class Note:
    text: str
    at: datetime


class Notes(paxos.Replicated):
    notes: paxos.Table[int, Note]
    by_time = paxos.Index[Note]("notes", "at")

    @paxos.command
    def write(self, count: int, text: str) -> None:
        for number in range(count):
            self.notes[number] = Note(text, datetime.fromtimestamp(number, UTC))

    @paxos.command
    def write_in_zone(self) -> None:
        self.notes[0] = Note("first", datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")))

    @paxos.command
    def clear(self) -> None:
        self.notes.clear()


class Served:
    def __init__(self, node: paxos.Node, address: str, stack: AsyncExitStack) -> None:
        assert node._server is not None
        assert node._server.seats is not None
        self.node, self.address, self.offer, self._stack = node, address, node._server.seats.offer, stack

    async def seat(self, user: str = "worker", group: str = "", password: str = "pw", **tls: Any) -> RowSeat:
        credentials = UserCredentials(user, password, **tls)
        seat, _, board, line = await asyncio.to_thread(
            attach, self.address, self.offer, credentials, group, 0, DEADLINE
        )
        os.close(board)
        self._stack.enter_context(line)
        self._stack.callback(seat.close)
        self._stack.callback(seat.unpin)
        return seat

    async def write(self, count: int, text: str) -> None:
        await self.node.execute(Notes.write(count, text), timeout=DEADLINE)

    async def load_users(self) -> None:
        reader, writer = await asyncio.open_connection(*parse_address(self.address))
        writer.write(b"*2\r\n$4\r\nAUTH\r\n$2\r\npw\r\n*2\r\n$3\r\nACL\r\n$4\r\nLOAD\r\n")
        assert await reader.readexactly(10) == b"+OK\r\n+OK\r\n"
        writer.close()
        await writer.wait_closed()


@asynccontextmanager
async def served(folder: Path, address: str = "", **access: Any) -> AsyncIterator[Served]:
    (folder / "acl").write_text(USERS)
    SHARES_ROWS.set(True)
    gc.collect()  # so the arenas of earlier tests are not counted
    options: dict[str, Any] = {} if address else {"access": paxos.Access(acl_file=folder / "acl", **access)}
    address = address or book(1)[1]
    async with AsyncExitStack() as stack, paxos.Node.open(
        folder / "data", node_id=1, cluster=book(1), state_machine=Notes, kinds={"notes": Notes}, serve=address,
        **options,
    ) as node:  # fmt: skip
        await node.execute(Notes.write(3, "first"), timeout=DEADLINE)
        yield Served(node, address, stack)


def rows_of(seat: RowSeat) -> list[bytes]:
    (sections,) = seat.sections.values()
    return [row for _, row in Stored(None, sections[b"notes"]).encoded()]


def shows(seat: RowSeat, count: int, text: str) -> bool:
    if not seat.pin():
        return False
    rows = rows_of(seat)
    seat.unpin()
    return len(rows) == count and all(text.encode() in row for row in rows)


def mapped(mode: str) -> list[int]:
    """Returns the addresses of the arenas in this process: those of nodes are "rw-s", and those of workers "r--s"."""
    lines = [line.split() for line in Path("/proc/self/maps").read_text().splitlines() if "memfd:paxos" in line]
    spans = [[int(each, 16) for each in words[0].split("-")] for words in lines if words[1] == mode]
    return [start for start, end in spans if end - start >= 1 << 21]


def arenas() -> int:
    return len(mapped("rw-s"))


@story
async def test_a_seat_follows_the_writes_of_its_group(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        acme = await at.node.create_group("acme", kind="notes", timeout=DEADLINE)
        await acme.execute(Notes.write(2, "acme"), timeout=DEADLINE)
        before = arenas()
        seat = await at.seat()
        assert arenas() == before + 1  # the other group costs nothing
        await until(lambda: shows(seat, 3, "first"), "the first version")
        for count in range(4, 10):
            await at.write(count, f"text {count}")
            assert shows(seat, count, f"text {count}")
        assert seat.applied == (await at.node.status()).applied
        (state,) = seat.states.values()
        assert [index.entries.zones for index in state.tables["notes"].indexes.values()] == [(0, 9)]
        other = await at.seat("tenant", "acme")
        await until(lambda: shows(other, 2, "acme"), "the rows of the named group")
        await at.node.drop_group("acme", timeout=DEADLINE)
        await until(lambda: other.is_over, "the end of the dropped group's seat")
        assert not seat.is_over
        await at.node.close()
        assert (seat.is_over, seat.pin()) == (True, False)


@pytest.mark.slow
@story
async def test_a_worker_does_not_take_an_idle_node_for_a_frozen_one(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        seat = await at.seat()
        for _ in range(2):
            await until(lambda: shows(seat, 3, "first"), "the first version")
            await asyncio.sleep(0.2)  # a worker looks at its node only so often
        await asyncio.sleep(3)  # a node that is silent for so long counts as frozen
        await until(lambda: shows(seat, 3, "first"), "the same version")


@pytest.mark.slow
@story
async def test_a_node_gives_memory_back_also_long_after_its_rows_have_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A checkpoint may keep the old rows until then."""
    trims = []
    monkeypatch.setattr("paxos.remote.server.seats.trim_heap", lambda: trims.append(None))
    async with served(tmp_path) as at:
        seat = await at.seat()
        await until(lambda: shows(seat, 3, "first"), "the first version")
        await until(lambda: len(trims) >= 2, "a second trim")


@story
async def test_a_description_may_exceed_the_buffer_of_the_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    modules = {f"package.of.the.user.module_{number}": "0" * 32 for number in range(40_000)}
    monkeypatch.setattr("paxos.typed.local_classes.modules_of_node", lambda: modules)
    async with served(tmp_path) as at:
        seat = await at.seat()
        await until(lambda: shows(seat, 3, "first"), "the first version")


@story
async def test_a_seat_needs_only_the_socket_of_its_node(tmp_path: Path) -> None:
    async with served(tmp_path, f"unix:{tmp_path}/s") as at:
        assert at.offer not in Path("/proc/net/unix").read_text()  # that socket would pass by the mode of the file
        assert not is_near("127.0.0.1:7201", at.offer)  # behind a tunnel: any process could have that socket
        assert not is_near(at.address, "")  # a node that shares no rows
        at.offer = "paxos in another network namespace"
        seat = await at.seat("default")
        await until(lambda: shows(seat, 3, "first"), "the first version")


@story
async def test_a_port_with_tls_gives_seats_to_its_users_on_this_machine(tmp_path: Path) -> None:
    authority, _ = certificate(tmp_path / "tls")
    async with served(tmp_path, tls=tmp_path / "tls") as at:
        seat = await at.seat(tls_ca=authority)
        await until(lambda: shows(seat, 3, "first"), "the first version")
        with pytest.raises(paxos.AccessDenied):
            await at.seat("program", tls_ca=authority)
        with pytest.raises((paxos.PaxosError, OSError)):
            await at.seat()
        assert not is_near(at.address, "paxos on another machine")


@story
async def test_the_abstract_socket_is_no_way_around_the_port(tmp_path: Path) -> None:
    """A firewall may guard the port, but each process sees the name of the socket."""
    async with served(tmp_path) as at:
        (name,) = [name for line in Path("/proc/net/unix").read_text().splitlines()
                   if (name := line.partition(" @")[2]) and at.offer.startswith(name)]  # fmt: skip
        reader, writer = await asyncio.open_unix_connection(f"\0{name}")
        writer.write(b"*2\r\n$4\r\nAUTH\r\n$2\r\npw\r\n")
        assert (await reader.readline()).startswith(b"-")
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()
        await at.seat()


@story
async def test_a_connection_that_has_become_a_seat_serves_no_commands(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        seat, loop = await at.seat(), asyncio.get_running_loop()
        with socket.socket(fileno=os.dup(seat.fileno())) as sock, suppress(ConnectionResetError):
            sock.setblocking(False)
            sock.send(b"*1\r\n$4\r\nPING\r\n")
            assert await asyncio.wait_for(loop.sock_recv(sock, 100), DEADLINE) == b""


@story
async def test_a_forked_child_of_a_node_keeps_no_worker_waiting_for_a_seat(tmp_path: Path) -> None:
    parent_end, child_end = socket.socketpair()
    with parent_end, child_end:
        async with served(tmp_path) as at:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # this process has threads
                child = os.fork()
            if not child:
                parent_end.close()
                child_end.send(b".")
                os._exit(len(child_end.recv(1)))
            parent_end.recv(1)
        with socket.socket(socket.AF_UNIX) as sock:
            error = sock.connect_ex(f"\0{at.offer.rpartition(' ')[0]}")
    os.waitpid(child, 0)
    assert error == errno.ECONNREFUSED


@story
async def test_only_a_user_that_may_read_all_rows_gets_them(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        before = arenas()
        for user, password in ("program", "pw"), ("archivist", "pw"), ("tenant", "pw"), ("worker", "wrong"):
            with pytest.raises(paxos.AccessDenied):
                await at.seat(user, password=password)
        with pytest.raises(paxos.AccessDenied):
            await at.seat("tenant", "missing")
        with pytest.raises(paxos.UnknownGroup):
            await at.seat("worker", "missing")
        assert arenas() == before


@story
async def test_a_revoked_user_sees_no_later_write(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        revoked, other = await at.seat(), await at.seat("default")
        await until(revoked.pin, "the first version")
        await at.load_users()
        assert not revoked.is_over
        (tmp_path / "acl").write_text(USERS.replace("+@read +backup", "+@read"))
        await at.load_users()
        assert (revoked.is_over, other.is_over) == (True, True)
        with pytest.raises(paxos.AccessDenied):
            await at.seat()
        again = await at.seat("default")
        await at.write(3, "later")
        await until(lambda: shows(again, 3, "later"), "a version in the new arena")
        assert all(b"first" in row for row in rows_of(revoked))
        with Path("/proc/self/mem").open("rb", buffering=0) as memory:
            found = [b"later" in os.pread(memory.fileno(), 1 << 18, start) for start in mapped("r--s")]
        assert sorted(found) == [False, False, True]


@story
async def test_a_user_has_a_limit_of_seats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seats, "MOST_SEAT_COUNT", 16)
    async with served(tmp_path) as at:
        taken = [await at.seat() for _ in range(14)]
        with pytest.raises(paxos.Overloaded, match="seats"):
            await at.seat()
        await at.seat("default")
        for seat in taken:
            seat.close()
        await at.seat()


@story
async def test_many_rows_move_in_steps_and_leave_when_nobody_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(seats, "STEP_BYTES", 20_000)
    monkeypatch.setattr(seats, "IDLE_SECONDS", 1)
    async with served(tmp_path) as at:
        await at.write(2000, "x" * 200)
        before, seat = arenas(), await at.seat()
        await at.write(1, "x" * 201)
        await until(lambda: shows(seat, 2000, "x" * 200), "all rows")
        await at.write(2000, "y" * 200)
        assert shows(seat, 2000, "y" * 200)  # a large write set leaves no gap
        seat.close()
        async with asyncio.timeout(DEADLINE):
            while arenas() > before:  # the leader's branch is busy, and must let go of the arena
                await at.write(1, "x" * 202)
                await asyncio.sleep(0.02)
        assert await at.node.tables(Notes).count("notes") == 2000


@story
async def test_sharing_ends_at_the_bound_of_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seats, "MOST_BYTES", 2 << 20)
    async with served(tmp_path) as at:
        hanging: list[RowSeat] = []
        while not (hanging and hanging[0].is_over):
            assert len(hanging) < 10
            hanging.append(seat := await at.seat())
            await until(seat.pin, "a version")
            await at.write(500, f"{len(hanging)}" * 1000)
        assert all(b"1" * 1000 in row for row in rows_of(hanging[1]))
        with pytest.raises(paxos.NotAvailable, match="at most"):
            await at.seat()
        for seat in hanging:
            seat.unpin()
            seat.close()
        await at.write(500, "last")
        seat = await at.seat()
        await until(lambda: shows(seat, 500, "last"), "a new arena")


@story
async def test_an_arena_that_is_mostly_empty_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seats, "SPARE_BYTES", 200_000)
    async with served(tmp_path) as at:
        seat = await at.seat()
        await at.write(500, "x" * 1000)
        await at.node.execute(Notes.clear(), timeout=DEADLINE)
        await until(lambda: seat.is_over, "the end of the arena")
        with socket.socket(fileno=os.dup(seat.fileno())) as sock:
            assert sock.recv(1) == b""


@story
async def test_a_node_that_answers_no_queries_shows_no_version(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        seat, group = await at.seat(), at.node._runtime.first
        await until(lambda: shows(seat, 3, "first"), "the first version")
        replication = group.applier.machines.replication
        replication.begin_restore()
        group.engine.poke()
        await until(lambda: not shows(seat, 3, "first"), "no version")
        with pytest.raises(paxos.NotAvailable):
            await at.seat()
        replication.end_restore()
        group.engine.poke()
        await until(lambda: shows(seat, 3, "first"), "the version is back")
        group.applier.fail(RuntimeError("bad memory"))
        assert (seat.pin(), seat.is_over) == (False, True)


@story
async def test_an_index_that_this_node_sorts_differently_is_not_shown(tmp_path: Path) -> None:
    async with served(tmp_path) as at:
        seat, group = await at.seat(), at.node._runtime.first
        await at.node.execute(Notes.write_in_zone(), timeout=DEADLINE)
        await until(lambda: shows(seat, 3, "first"), "entries that fit the rules of this machine")
        (state,) = write_sets_of(group.applier.machines.system).states.values()
        (own,) = state.own_entries.values()
        own._own.swap(b"an entry at another moment", b"\1")
        group.engine.poke()
        await until(lambda: not shows(seat, 3, "first"), "no version")


@story
async def test_a_node_inside_a_program_shares_nothing(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/s"
    async with paxos.Node.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Notes, serve=address):
        with pytest.raises(paxos.PaxosError):
            await asyncio.to_thread(attach, address, "an offer", UserCredentials(), "", 0, DEADLINE)
