"""Lets the workers of this machine map the rows of typed groups (rule 99).

A *seat* is what one thread of a worker has in one group: a connection to this node, and a page with its pin. The worker
authenticates, and sends ``SEAT name id``. The reply describes the group, and carries four descriptors: the arena, the page, the
board of marks, and a socket to the engine. The seat lasts until the worker closes the connection.

                  the first seat                     no seat for a minute, a bound, a revoked right, a failure
    in the heap ------------------> in an arena ------------------------------------------------------------> in the heap

Rows move in steps. An arena that has ended is *retired*: it gets no more data, and its seats are told to leave. A new seat then
brings a new arena. All of this runs on the applying thread.
"""

import asyncio
import os
import socket
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple
from weakref import WeakSet

from paxos.errors import AccessDenied, NotAvailable, PaxosError, group_title
from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks._forks import ProcessBound
from paxos.logger import logger
from paxos.native.engine._sharing import BOARD_BYTES, SharedGroup
from paxos.node.node_runtime import NodeRuntime
from paxos.remote.rpc.addresses import give_up
from paxos.remote.rpc.replies import encode
from paxos.remote.rpc.rights import BACKUP, READ
from paxos.remote.server.access import Gate
from paxos.remote.server.budgets import Budget, Share, budgets_of
from paxos.remote.server.port import PortConnection
from paxos.remote.server.users import User
from paxos.syscalls import available_memory, memory_file, network_name, seal, trim_heap
from paxos.typed.local_classes import describe, read_sources
from paxos.typed.tables._arena import Arena, SharedMemory
from paxos.typed.tables._versions import PAGE_BYTES, RowVersions, move_rows
from paxos.typed.write_sets._write_set_applier import write_sets_of
from paxos.typed.write_sets.write_set_maker import WriteSetMaker

#: Of a node. A low limit of open files lowers it.
MOST_SEAT_COUNT: Final = 4096
#: For all arenas of a node. A sealed file cannot shrink, so rows that leave an arena need their memory twice for a moment.
MOST_BYTES: Final = available_memory() // 4
#: An arena reserves at least so many addresses. When it is full, a larger one replaces it.
RESERVED_BYTES: Final = 4 << 30
#: An arena is replaced if its free space exceeds its used space by this much.
SPARE_BYTES: Final = 64 << 20
#: One step of a move takes a few milliseconds.
STEP_BYTES: Final = 4 << 20
#: The changes of one turn move at once, so that workers always have a version. More than this many bytes move in steps.
TURN_BYTES: Final = 64 << 20
#: After so many steps, the memory that the rows have left goes back to the system.
TRIM_STEPS: Final = 4
IDLE_SECONDS: Final = 60


class _Seat(NamedTuple):
    share: Share
    rows: SharedRows
    arena: Arena
    """Its memory counts until the worker leaves."""
    line: socket.socket
    """The worker's end of the socket to the engine."""


class Seats:
    """The seats of a node, for the clients of one gate."""

    def __init__(self, runtime: NodeRuntime, gate: Gate) -> None:
        self._runtime, self._gate, self._loop = runtime, gate, asyncio.get_running_loop()
        self._budget = Budget("seats", min(MOST_SEAT_COUNT, budgets_of(runtime).connections.total // 16))
        self._seats: dict[socket.socket, _Seat] = {}
        self._groups: dict[int, SharedRows] = {}  # those for which a worker has asked
        self._arenas: WeakSet[Arena] = WeakSet()
        self._process, self._steps, self._seconds_since_step = ProcessBound(), 0, 0
        #: For workers that have reached this node by TCP, ``bind_beside`` makes this the name of a socket, and its key.
        self.offer, self.key = "at its own socket", os.urandom(16).hex().encode()
        self._offered: socket.socket | None = None
        read_sources()
        runtime.call_after_turns(self._publish)
        self._tick()

    def bind_beside(self, serve: socket.socket) -> socket.socket | None:
        """Returns the socket of ``offer``, if ``serve`` cannot pass descriptors. The caller listens there, and closes it."""
        if serve.family != socket.AF_UNIX:
            try:
                name = f"paxos {network_name()} {os.urandom(8).hex()}"
                self._offered = socket.create_server(f"\0{name}", family=socket.AF_UNIX)
                self.offer = f"{name} {self.key.decode()}"
            except OSError as error:  # a sandbox may forbid it
                logger.warning("this node runs all queries itself, because it cannot open a Unix socket: %s", error)
                self.offer = ""
        return self._offered

    def take(self, client: PortConnection, user: User, digest: bytes, name: bytes, id_: bytes) -> None:
        """Takes over the socket of a client that has sent SEAT. The reply bypasses TLS, which cannot carry descriptors."""
        with ExitStack() as undo, suppress(OSError):
            undo.callback(client.transport.abort)
            sock = undo.enter_context(socket.socket(fileno=os.dup(client.transport.get_extra_info("socket").fileno())))
            try:
                group = self._admit(client, user, sock, name.decode(), int(id_))
                self._seat(sock, client.account.share, self._shared(group), user, digest)
            except (PaxosError, OSError, ValueError, MemoryError) as error:
                sock.send(encode(error if isinstance(error, PaxosError) else NotAvailable(f"no seat: {error!r}")))
            else:
                undo.pop_all()
                client.transport.abort()

    def _admit(self, client: PortConnection, user: User, sock: socket.socket, name: str, id_: int) -> GroupRuntime:
        if client.gate is not self._gate or not ({READ, BACKUP} <= user.unchecked and user.reaches(name)):
            raise AccessDenied(
                "a worker maps the rows of a group only if its user has the rights +read and +backup there"
            )
        if sock.family != socket.AF_UNIX:
            raise NotAvailable("only a Unix socket can pass the rows")
        if refusal := client.account.assign_user(user):
            raise refusal
        if self._budget.available(client.account.share) < 1:
            raise self._budget.refusal(client.account.share)
        groups = self._runtime.groups
        group = groups.get(name, id_) if name else groups.first
        if not isinstance(group.leader_work, WriteSetMaker) or group.applier.own_thread:
            raise NotAvailable(f"this node shares no rows of {group_title(name)}")
        if not _answers_queries(group) or (name and groups.is_arriving(groups.table.rows[group.id])):
            raise NotAvailable(f"this node answers no queries of {group_title(name)} now")
        return group

    def _shared(self, group: GroupRuntime) -> SharedRows:
        """Gives a group an arena, unless it has one."""
        rows = self._groups.get(group.id)
        if rows is None or rows.group is not group:
            rows = self._groups[group.id] = SharedRows(group, self._note_step)
        if rows.versions is None:
            size = sum(state.size() for state in rows.states.values())
            if self._mapped_bytes() + size * 5 // 4 > MOST_BYTES:
                raise NotAvailable(f"this node shares at most {MOST_BYTES:,} bytes of rows, a quarter of its memory")
            self._arenas.add(rows.open(min(max(RESERVED_BYTES, 8 * size), MOST_BYTES)))
        return rows

    def _seat(self, sock: socket.socket, share: Share, rows: SharedRows, user: User, digest: bytes) -> None:
        assert rows.versions is not None
        assert rows.arena is not None
        with memory_file(PAGE_BYTES) as file, ExitStack() as undo:
            seal(file, writes=False)
            page, line = SharedMemory(file.fileno(), PAGE_BYTES, False), undo.enter_context(rows.board.add_seat())
            rows.users.add((user, b"" if user.nopass else digest))  # or each new password would add an entry
            arena, board = rows.files
            reply = encode(self._describe(rows.group))
            sent = socket.send_fds(sock, [reply], [each.fileno() for each in (arena, file, board, line)])
            undo.pop_all()
        if sent < len(reply):  # the description names each imported module
            self._loop.add_writer(sock, self._send_rest, sock, memoryview(reply)[sent:])
        rows.versions.add(page)
        rows.seats[sock] = page
        self._seats[sock] = _Seat(share, rows, rows.arena, line)
        self._budget.add(share, 1)
        self._loop.add_reader(sock, self._leave, sock)

    def _send_rest(self, sock: socket.socket, data: memoryview) -> None:
        self._loop.remove_writer(sock)
        with suppress(OSError):  # the worker has left, or the seat has ended
            if rest := data[sock.send(data) :]:
                self._loop.add_writer(sock, self._send_rest, sock, rest)

    def _describe(self, group: GroupRuntime) -> bytes:
        token = self._runtime.first.engine.node.cluster_token()
        return describe(token, group.id, group.agreed.machines, self._runtime.survey.named_build)

    def _leave(self, sock: socket.socket) -> None:
        """Frees a seat whose worker has closed its socket, or has sent anything."""
        seat = self._seats.pop(sock)
        self._loop.remove_reader(sock)
        self._loop.remove_writer(sock)
        self._budget.add(seat.share, -1)
        seat.rows.leave(sock)
        with sock, seat.line, suppress(OSError):
            seat.line.shutdown(socket.SHUT_RDWR)  # or a worker could keep any number of them

    def check_rights(self) -> None:
        """Call this after the users have changed. Nobody can take a mapping back, so the group leaves its arena."""
        for rows in self._groups.values():
            if not all(self._gate.renewed(user, digest) for user, digest in rows.users):
                rows.retire()

    def close(self) -> None:
        """Call this after the groups have closed, which has retired their arenas."""
        self._groups.clear()
        for sock in [*self._seats]:
            self._leave(sock)

    def after_fork(self) -> None:
        give_up([*self._seats, self._offered])

    def _publish(self, ids: Iterable[int]) -> None:
        for id_ in ids if self._groups else ():
            if (rows := self._groups.get(id_)) is not None:
                rows.group.guard(rows.publish)

    def _mapped_bytes(self) -> int:
        return sum(arena.size for arena in self._arenas)

    def _note_step(self) -> None:
        self._steps, self._seconds_since_step = self._steps + 1, 0
        if self._steps % TRIM_STEPS == 0:
            trim_heap()

    def _tick(self) -> None:
        if self._process.forked or self._runtime.first.closed:
            return
        self._loop.call_later(1, self._tick)
        self._groups = {id_: rows for id_, rows in self._groups.items() if not rows.group.closed}
        for rows in self._groups.values():
            rows.group.guard(rows.tick)
        sizes = {rows: rows.arena.size for rows in self._groups.values() if rows.arena is not None}
        # A group that moves to the heap is about to free its arena.
        if sizes and all(rows.versions is not None for rows in sizes) and self._mapped_bytes() > MOST_BYTES:
            largest = max(sizes, key=sizes.__getitem__)
            logger.warning(
                "the rows that workers map or pin exceed %s bytes, so this node runs the queries of %s itself",
                f"{MOST_BYTES:,}", group_title(largest.group.name),
            )  # fmt: skip
            largest.retire()
        if self._steps:
            # A checkpoint or a check of the rows may keep the old ones for long. So trim after 1, 2, 4, 8, ... seconds.
            self._seconds_since_step += 1
            if self._seconds_since_step.bit_count() == 1:
                trim_heap()


def _answers_queries(group: GroupRuntime) -> bool:
    applier = group.applier
    is_behind = group.state.needs_checkpoint or applier.suspended or applier.applying
    return group.state.serves and not (is_behind or applier.stale_reads_must_wait())


class SharedRows:
    """The rows of one group. ``arena`` is where they move to, or None. ``versions`` is None unless workers may map them."""

    def __init__(self, group: GroupRuntime, on_step: Callable[[], object]) -> None:
        assert isinstance(group.leader_work, WriteSetMaker)
        self.group, self._maker, self._on_step = group, group.leader_work, on_step
        self.states = write_sets_of(group.applier.machines.system).states
        self.arena: Arena | None = None
        self.versions: RowVersions | None = None
        self.seats: dict[socket.socket, SharedMemory] = {}
        #: Everybody who has got the arena, with the digest of the password.
        self.users: set[tuple[User, bytes]] = set()
        self._published: tuple[int, int, bytes] | None = None
        self._is_moving, self._idle_seconds = False, 0
        self._answered, self._is_unread = -1, False  # the node's count of queries, and whether a second has added none
        self._delays = False
        group.state.watch(lambda _: self.retire())
        group.publisher.watch_feeds(self._update_delay)

    def open(self, capacity: int) -> Arena:
        with ExitStack() as undo:
            self.files = rows, board = [undo.enter_context(memory_file(size)) for size in (capacity, BOARD_BYTES)]
            arena = Arena(SharedMemory(rows.fileno(), capacity, True))
            self.board = SharedGroup(self.group.engine, board.fileno())
            undo.callback(self.board.close)
            seal(rows, writes=True)
            seal(board, writes=True)
            self.arena, self.versions, self._close = arena, RowVersions(arena, self.states), undo.pop_all().close
        self._is_moving, self._idle_seconds, self._delays = True, 0, False
        self.group.engine.poke()
        return arena

    def leave(self, sock: socket.socket) -> None:
        if self.versions is not None and sock in self.seats:
            self.versions.remove(self.seats.pop(sock))

    def retire(self) -> None:
        """Ends all seats, and begins to move the rows to the heap."""
        if self.versions is not None:
            self.versions.retire()
            self._close()
            for sock in self.seats:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_WR)
            self.arena, self.versions, self.seats, self.users = Arena(), None, {}, set()
            self._is_moving, self._published = True, None

    def publish(self) -> None:
        """Moves the changed rows, and makes them the newest version. Call this between two instances."""
        applier, versions = self.group.applier, self.versions
        try:
            if versions is None:
                if self.arena is not None and not applier.applying and self._move(self.arena):
                    self.arena = None
                return
            now = (applier.applied + 1, applier.restores, self._maker.query_facts()) if self._may_show() else None
            if now is not None and now != self._published:
                assert self.arena is not None
                if self._move(self.arena):
                    versions.publish(now[0], now[2])
                    self.board.published(now[0])
                    self._published = now
                else:
                    now = None
            if now is None and self._published is not None:
                versions.withdraw()
                self.board.published(None)
                self._is_moving, self._published = True, None
        except MemoryError:
            self.retire()

    def _may_show(self) -> bool:
        """Workers use the stored entries of an index, so these must fit the time zone rules of this node."""
        for state in self.states.values():
            for own in state.own_entries.values():
                if own.cursor is not None or own.entries() is not own.source.entries:
                    return False
        return _answers_queries(self.group)

    def _move(self, arena: Arena) -> bool:
        """Does one step. In a long move, the copies of the rows must follow, or they would keep the old memory."""
        is_done = move_rows(self.states, arena, STEP_BYTES if self._is_moving else TURN_BYTES)
        if self._is_moving or not is_done:
            self._is_moving = not is_done
            self._maker.renew_branch()
            for state in self.states.values():
                for own in state.own_entries.values() if state.is_shown else ():
                    own.follow()
            self._on_step()
            self.group.engine.poke()  # for the next step
        return is_done

    def _update_delay(self) -> None:
        """A run of instances costs far less than the same ones singly. Workers heed the marks, so they need not wait for it."""
        delays = self._is_unread and bool(self.seats) and not self.group.publisher.feeds
        if self.versions is not None and delays != self._delays:
            self._delays = delays
            self.board.allow_delay(delays)

    def tick(self) -> None:
        self._is_unread, self._answered = self._answered == self.group.reads.answered, self.group.reads.answered
        self._update_delay()
        if self.versions is not None and self.arena is not None:
            self.versions.beat()
            self._idle_seconds = 0 if self.seats else self._idle_seconds + 1
            if self._idle_seconds >= IDLE_SECONDS or self.arena.size > 2 * self.arena.used + SPARE_BYTES:
                self.retire()
        self.publish()
