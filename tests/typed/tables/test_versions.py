"""Rows in an arena equal those in the heap, and memory under a pin is never reused (rule 99)."""

import mmap
import os
import random
import signal
import socket
import struct
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import islice

import pytest

from paxos.errors import NotAvailable
from paxos.syscalls import memory_file, seal
from paxos.typed.tables._arena import Arena, SharedMemory
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._versions import PAGE_BYTES, RowSeat, RowVersions, move_rows
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.declared import key_type
from paxos.typed.tables.stored import NO_STATE, Stored

pytestmark = [pytest.mark.linux_calls, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]
DEADLINE = 30


class Host(ExitStack):
    """A node's side of a shared group with one table."""

    def __init__(self, capacity: int = 1 << 30) -> None:
        super().__init__()
        table = Stored(key_type(bytes), Rows())
        self.states = {1: AppliedState(NO_STATE._replace(recorded=b"schema", tables={"t": table}, backfills=Rows()))}
        self.rows, self.applied = table.rows, 0
        self.open(capacity)

    def open(self, capacity: int = 1 << 30) -> None:
        self.file = self.enter_context(memory_file(capacity))
        self.arena = Arena(SharedMemory(self.file.fileno(), capacity, True))
        self.versions = RowVersions(self.arena, self.states)
        self.callback(self.versions.retire)
        seal(self.file, writes=True)

    def publish(self) -> None:
        assert move_rows(self.states, self.arena, 1 << 40)
        self.applied += 1
        self.versions.publish(self.applied, b"facts %d" % self.applied)

    def offer(self) -> Callable[[], RowSeat]:
        """Makes a seat, and returns the function with which a worker takes it."""
        self.page_file = page = self.enter_context(memory_file(PAGE_BYTES))
        seal(page, writes=False)
        self.page = SharedMemory(page.fileno(), PAGE_BYTES, False)
        self.versions.add(self.page)
        self.socket, theirs = map(self.enter_context, socket.socketpair())
        return partial(RowSeat, theirs, self.file.fileno(), page.fileno())


@pytest.fixture
def host() -> Iterator[Host]:
    with Host() as made:
        yield made


def table(seat: RowSeat) -> Rows:
    return seat.sections[1][b"t"]


def forwards(rows: Rows) -> list[tuple[bytes, bytes]]:
    return [*islice(Stored(None, rows).encoded(), rows.count + 1)]  # corrupt rows may form a loop


def backwards(rows: Rows) -> list[tuple[bytes, bytes]]:
    found, key = list[tuple[bytes, bytes]](), None
    while len(found) <= rows.count and (last := rows.before(key)):
        found.append(last)
        key = last[0]
    return found[::-1]


def fill(rows: Rows, count: int, row: bytes = bytes(100)) -> None:
    for number in range(count):
        rows.swap(number.to_bytes(4), row)


@pytest.mark.parametrize("seed", range(6))
def test_pinned_versions_and_copies_follow_their_dicts(host: Host, seed: int) -> None:
    dice, model, published = random.Random(seed), dict[bytes, bytes](), dict[int, dict[bytes, bytes]]()
    head, arenas = dice.choice([b"", b"a long common head "]), [host.arena]
    seats, pinned, copies = [host.offer()() for _ in range(3)], list[RowSeat](), list[tuple[Rows, dict[bytes, bytes]]]()

    def check_and_unpin(seat: RowSeat) -> None:
        expected, rows = published[seat.applied], table(seat)
        assert forwards(rows) == backwards(rows) == sorted(expected.items())
        assert (rows.count, seat.facts) == (len(expected), b"facts %d" % seat.applied)
        assert all(rows.get(key) == expected.get(key) for key in model)
        assert Rows(rows.pieces()).checksum == rows.checksum
        seat.unpin()

    for step in range(300):
        deletes = 0.8 if step // 100 == 1 else 0.1
        for _ in range(dice.choice([1, 1, 5, 60])):
            key = head + dice.randrange(600).to_bytes(2)
            row = None if dice.random() < deletes else dice.randbytes(dice.choice([1, 20, 20, 300, 1500, 9000]))
            assert host.rows.swap(key, row) == model.pop(key, None)
            model.update({} if row is None else {key: row})
        match dice.randrange(20):
            case 0:
                copies = [*copies[-2:], (host.rows.copy(), model.copy())]
            case 1 if copies:  # like a leader's branch
                copies[-1][0].swap(head, b"own")
                copies[-1][1][head] = b"own"
            case 2:
                host.versions.retire()
                move_rows(host.states, Arena(), dice.choice([1, 50_000, 1 << 30]))
                host.open()
                arenas.append(host.arena)
                seats = [host.offer()() for _ in range(3)]
            case 3:
                host.versions.withdraw()
            case 4 | 5 if pinned:
                check_and_unpin(pinned.pop(dice.randrange(len(pinned))))
            case 6 | 7 | 8:
                move_rows(host.states, host.arena, dice.choice([1, 5000]))
            case _:
                host.publish()
                published[host.applied] = model.copy()
                if (seat := dice.choice(seats)) not in pinned:
                    assert seat.pin()
                    assert seat.applied == host.applied
                    pinned.append(seat)
    for seat in pinned:
        check_and_unpin(seat)
    while copies:
        rows, expected = copies.pop()
        assert forwards(rows) == sorted(expected.items())
        changes = {key: model.get(key) for key in {*model, *expected} if model.get(key) != expected.get(key)}
        assert dict(host.rows.changes_since(rows)) == changes
        del rows
    host.versions.retire()
    assert move_rows(host.states, Arena(), 1 << 40)
    assert forwards(host.rows) == sorted(model.items())
    assert {arena.used for arena in arenas} == {0}


def test_an_arena_reuses_its_space(host: Host) -> None:
    dice = random.Random(1)
    for _ in range(600):  # the blocks grow and split in waves
        for _ in range(60):
            host.rows.swap(dice.randrange(20_000).to_bytes(4), bytes(dice.randrange(50, 250)))
        host.publish()
    assert host.rows.size < host.arena.size < 1.2 * host.rows.size
    size = host.arena.size
    host.rows.become(Rows())
    host.publish()
    host.rows.swap(b"large", bytes(size * 3 // 4))  # fits only if the holes have merged
    host.publish()
    assert host.arena.size < 1.8 * size
    for _ in range(3):
        host.rows.swap(b"large", None)
        host.publish()
        host.rows.swap(b"large", bytes(size // 4))
        host.publish()
    assert host.arena.size < 1.8 * size


def test_a_move_takes_steps_of_limited_size(host: Host) -> None:
    fill(host.rows, 10_000)
    sizes = [0]
    while not move_rows(host.states, host.arena, 100_000):
        sizes.append(host.arena.used)
        assert 0 < sizes[-1] - sizes[-2] < 105_000
    assert len(sizes) >= 10


def test_a_pin_holds_at_most_one_copy_until_it_ends(host: Host) -> None:
    fill(host.rows, 2000)
    host.publish()
    one, seat = host.arena.used, host.offer()()
    assert seat.pin()
    assert not seat.pin()
    for round_ in range(1, 6):
        fill(host.rows, 2000, bytes([round_]) * 100)
        host.publish()
    assert 1.9 * one < host.arena.used < 2.1 * one
    assert {row for _, row in forwards(table(seat))} == {bytes(100)}
    seat.unpin()
    host.versions.beat()
    assert host.arena.used == one


def test_a_pin_outlasts_its_arena(host: Host) -> None:
    fill(host.rows, 2000)
    host.publish()
    seat, before = host.offer()(), forwards(host.rows)
    assert seat.pin()
    host.versions.retire()
    assert move_rows(host.states, Arena(), 1 << 40)
    assert host.arena.used == 0
    assert forwards(table(seat)) == before


def test_a_full_arena_loses_no_row() -> None:
    with Host(1 << 19) as small:
        fill(small.rows, 10_000)
        with pytest.raises(MemoryError):
            small.publish()
        small.open()
        small.publish()
        assert Rows(small.rows.pieces()).count == 10_000


def test_nothing_reads_without_its_pin(host: Host) -> None:
    fill(host.rows, 1000)
    host.publish()
    seat = host.offer()()
    assert seat.pin()
    rows, copy = table(seat), table(seat).copy()
    walks = [rows.changes_since(Rows()), rows.shares()]
    share = [*map(next, walks)][1]
    with pytest.raises(TypeError):
        rows.swap(b"key", b"row")
    seat.unpin()

    def reads(each: Rows) -> list[Callable[[], object]]:
        calls = [partial(each.get, b""), partial(each.after, b"", True), partial(each.before, None)]
        return [*calls, each.counted, each.copy, lambda: [*each.pieces()]]

    def all_fail(*calls: Callable[[], object]) -> None:
        for call in calls:
            with pytest.raises(RuntimeError, match="has ended"):
                call()

    all_fail(*reads(rows))
    assert seat.pin()
    all_fail(*reads(copy), *[partial(next, each) for each in walks], partial(list, share))
    seat.unpin()
    host.states[1].apply_changes(struct.pack("BB", 9, 0) + _sized(host.states[1].present().layout()), print)
    host.publish()
    assert seat.pin()
    all_fail(*reads(rows))
    rows = table(seat)
    assert rows.counted() == 1000
    seat.close()
    assert len(forwards(rows)) == 1000  # the seat ends with its pin
    seat.unpin()
    all_fail(*reads(rows))
    assert host.socket.recv(1) == b""


def _sized(data: bytes) -> bytes:
    assert len(data) < 128
    return bytes([len(data)]) + data


def test_a_worker_notices_that_there_is_no_version(host: Host) -> None:
    seat = host.offer()()
    assert not seat.pin()
    host.publish()
    host.versions.withdraw()
    assert (seat.pin(), seat.is_over) == (False, False)
    host.publish()
    host.socket.close()  # as if the node had died
    time.sleep(0.11)
    assert (seat.pin(), seat.is_over) == (False, True)
    other = host.offer()()
    host.versions.retire()
    assert (other.is_over, other.pin()) == (True, False)


@pytest.mark.long
def test_a_worker_leaves_a_frozen_node_alone(host: Host) -> None:
    host.publish()
    seat, end = host.offer()(), time.monotonic() + DEADLINE
    while seat.pin():
        seat.unpin()
        assert time.monotonic() < end
        time.sleep(0.1)
    host.versions.beat()
    time.sleep(0.11)
    assert seat.pin()


def test_another_format_is_refused(host: Host) -> None:
    take = host.offer()
    with memory_file(1 << 20) as other, pytest.raises(NotAvailable, match="another release"):
        RowSeat(take.args[0], other.fileno(), host.page_file.fileno())  # type: ignore[attr-defined]


def test_a_worker_cannot_change_the_files(host: Host) -> None:
    host.offer()
    with open(f"/proc/self/fd/{host.file.fileno()}", "r+b", buffering=0) as again:
        changes: list[Callable[[], object]] = [partial(again.write, b"x"), partial(mmap.mmap, again.fileno(), 4096)]
        changes += [partial(file.truncate, size) for file in (again, host.page_file) for size in (0, 1 << 31)]
        for change in changes:
            with pytest.raises(PermissionError):
                change()


# -- real processes


def spawn(work: Callable[[], object]) -> int:
    """Runs a function in a child, whose status is 0 only if the function returns."""
    if pid := os.fork():
        return pid
    status = 1
    try:
        work()
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def status_of(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def test_a_child_of_the_node_cannot_touch_its_rows(host: Host) -> None:
    fill(host.rows, 5000)
    host.publish()
    host.rows.swap(b"in the heap", b"row")
    before, used, private = forwards(host.rows), host.arena.used, Rows(host.rows.pieces())

    def child() -> None:
        with open("/proc/self/maps", encoding="ascii", errors="replace") as maps:
            assert "memfd:paxos" not in maps.read()
        for use in partial(host.rows.get, b"\0"), partial(host.rows.swap, b"\0", b"row"), host.rows.copy:
            with pytest.raises(RuntimeError, match="forked"):
                use()
        host.rows.become(Rows())
        del host.versions, host.arena, host.states
        fill(host.rows, 10)
        assert forwards(private) == before

    assert status_of(spawn(child)) == 0
    assert (forwards(host.rows), host.arena.used) == (before, used)


ACCOUNTS = 300


def audit(seat: RowSeat) -> None:
    """Each row repeats one byte, and these bytes add up to the version's number of instances."""
    rows = [row for _, row in forwards(table(seat))]
    assert len(rows) == ACCOUNTS
    assert all(row == row[:1] * len(row) for row in rows)
    assert sum(row[0] for row in rows) % 256 == (seat.applied - 1) % 256


def misbehave(take: Callable[[], RowSeat], how: str, page: int) -> None:
    seat, versions = take(), set[int]()
    while len(versions) < 40:
        if not seat.pin():
            continue
        audit(seat)
        versions.add(seat.applied)
        if len(versions) == 20:
            if how == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
            elif how == "hangs":
                os.kill(os.getpid(), signal.SIGSTOP)
            elif how == "forks":
                assert status_of(spawn(partial(end_in_child, seat))) == 0
            audit(seat)
        seat.unpin()
        if how == "scribbles":
            os.pwrite(page, random.randbytes(PAGE_BYTES), 0)


def end_in_child(seat: RowSeat) -> None:
    with pytest.raises(RuntimeError, match="forked"):
        audit(seat)
    seat.unpin()
    assert seat.is_over
    assert not seat.pin()
    seat.close()


def test_workers_that_die_hang_fork_and_scribble_harm_nobody(host: Host) -> None:
    dice, end = random.Random(1), time.monotonic() + DEADLINE

    def write() -> None:
        key = dice.randrange(ACCOUNTS).to_bytes(4)
        host.rows.swap(key, bytes([((host.rows.get(key) or b"")[0] + 1) % 256]) * dice.randrange(1, 900))
        host.publish()
        host.versions.beat()
        assert time.monotonic() < end

    fill(host.rows, ACCOUNTS)
    host.publish()
    workers, statuses = {}, {}
    try:
        for how in "reads", "dies", "hangs", "forks", "scribbles":
            pid = spawn(partial(misbehave, host.offer(), how, host.page_file.fileno()))
            workers[pid] = how, host.page
        while workers:
            write()
            for pid in [*workers]:
                found, status = os.waitpid(pid, os.WNOHANG | os.WUNTRACED)
                if found and os.WIFSTOPPED(status):
                    for _ in range(2 * ACCOUNTS):
                        write()
                    os.kill(pid, signal.SIGCONT)
                elif found:
                    how, page = workers.pop(pid)
                    statuses[how] = os.waitstatus_to_exitcode(status)
                    host.versions.remove(page)
    finally:
        for pid in workers:
            os.kill(pid, signal.SIGKILL)
            status_of(pid)
    assert statuses == {"reads": 0, "dies": -signal.SIGKILL, "hangs": 0, "forks": 0, "scribbles": 0}
    assert host.arena.used < 1.2 * Rows(host.rows.pieces()).size
