"""The server: it manages the connections, and passes the commands of many connections to the node in one call.

The server keeps the commands of each connection in order, and gives them to the node in batches. A connection has only
one batch under way. Commands that arrive meanwhile form the next batch. So the pipelined commands of a connection take
effect in the order in which they were sent, and a busy connection makes larger batches.

If several connections have a batch ready in the same iteration of the event loop, their batches go to the node in one
call. :class:`_Calls` makes these calls. A :class:`Lane` has one object for writes and one for reads.

A batch of read-only commands writes nothing to the log. If a batch has both reads and writes, it becomes a transaction
(see :mod:`paxos.kv.transactions`). Splitting the batch would cost additional round trips.

If the keys are in several groups, each group has a :class:`Lane`, and a batch is split into one for each group; see
:mod:`paxos.kv.groups`.

What clients have sent, and answers that they have not taken, need memory. The server counts these bytes. If all clients
together hold too many, it disconnects the client that holds the most.

All objects belong to one event loop, and none of them is thread-safe.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from paxos import ConfigError, Consistency, OutcomeUnknown, PartialOutcome, PaxosError, Refused, ValueTooLarge
from paxos.remote._requests import ProtocolError, RequestReader
from paxos.remote.listener import Listener

from .access import Access
from .commands import Entry, Local, Session, Work, dispatch
from .groups import Caller, Parts, group_of
from .info import info_text
from .memory import available_memory
from .replies import ErrorReply, Reply, encode, size_of
from .strangers import Stranger
from .tls import Handshakes, Tunnel, reason_of
from .transactions import Transaction
from .users import NOBODY
from .values import OP_MEMORY, READ_ONLY, encode_bare

if TYPE_CHECKING:  # a process that only makes snapshots of the state machine needs no nodes
    from paxos import Node, NodeGroup

logger = logging.getLogger("paxos")

#: Default limit for the encoded size of one command, in bytes. The node's own ``max_value`` must not be smaller.
MAX_VALUE: Final = 10 * 1024 * 1024

#: Default limit for the number of clients.
MAX_CLIENTS: Final = 10_000

#: Limits for the unanswered commands of one connection: their number, and their size in bytes. Above a limit, the
#: server stops reading from the connection. It reads again when both have fallen to half of their limits.
_PAUSE_COMMANDS: Final = 1024
_PAUSE_BYTES: Final = 4 * 1024 * 1024
#: Limits for one batch of a connection, and for one call of the node.
_BATCH_VALUES: Final = 512
_BATCH_BYTES: Final = 256 * 1024
#: Approximate size of one write to a client, in bytes.
_WRITE_BYTES: Final = 256 * 1024
#: A connection that holds fewer bytes is not counted.
_FEW_BYTES: Final = 4096
#: Seconds between two warnings about clients.
_WARN_PERIOD: Final = 60.0


def error_reply(error: BaseException) -> ErrorReply:
    """Returns the reply for an error of the library.

    The code of the reply is ``ERR`` if the value is too large, ``UNAVAILABLE`` if the command was certainly not
    executed, and ``UNKNOWN`` if the command may have been executed.
    """
    text = str(error) or type(error).__name__
    if isinstance(error, ValueTooLarge):
        return ErrorReply(f"ERR {text}")
    if isinstance(error, Refused):
        return ErrorReply(f"UNAVAILABLE {text}")
    return ErrorReply(f"UNKNOWN {text}")


class KvServer:
    """Gives Redis clients access to one node.

    Not thread-safe: use it in the event loop that it was started in.

    :param timeout: seconds after which a command is answered with an error.
    :param max_value: size limit of one command, in bytes. A larger command is answered with an error. If a command
        exceeds the limit by more than 512 KiB, the server closes the connection.
    :param max_clients: largest number of connections at the same time.
    :param client_memory: largest number of bytes that all clients hold together, in unfinished and unanswered commands
        and in answers that they have not taken. Default: an eighth of the memory of this machine or container.
    :param reads: the consistency of read-only commands.
    :param groups: the groups that have the keys, from :func:`key_groups`. Default: the state machine of the node.
    :param access: users and certificates. Default: all clients have all rights, but only on a loopback address.
    """

    def __init__(
        self,
        node: Node,
        *,
        timeout: float = 5.0,
        max_value: int = MAX_VALUE,
        max_clients: int = MAX_CLIENTS,
        client_memory: int | None = None,
        reads: Consistency = "linearizable",
        groups: Sequence[NodeGroup] = (),
        access: Access | None = None,
    ) -> None:
        self.access = access or Access()
        self.strangers: dict[Stranger, None] = {}
        self.handshakes = Handshakes()
        self._renewing: asyncio.Task[None] | None = None
        self.node: Node = node
        self.max_value = max_value
        self.max_clients = max_clients
        self.connections: set[_Connection] = set()
        self._client_memory = client_memory or max(available_memory() // 8, 4 * max_value)
        self._held = 0
        self._warned = -_WARN_PERIOD
        self.commands = 0
        self._timeout = timeout
        self.lanes = [Lane(group, timeout, reads) for group in groups or (node,)]
        self.working: set[asyncio.Task[None]] = set()
        self.client_ids = itertools.count(1)
        self._started = time.monotonic()
        self._listener: Listener | None = None

    async def start(self, host: str = "127.0.0.1", port: int = 0, *, sock: socket.socket | None = None) -> None:
        """Listens on ``host:port``, or on ``sock``, which must be bound already. Raises ``OSError`` if that fails.

        If ``host`` is a name, its first address counts. If it is empty, the server listens on all IPv4 addresses.
        Raises ConfigError, and closes the socket, if other machines could connect without a password or certificate.
        """
        if sock is None:
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(host or "0.0.0.0", port, type=socket.SOCK_STREAM)
            sock = socket.create_server(found[0][4], family=found[0][0])
        try:
            self.access.protect(sock)
        except ConfigError:
            sock.close()
            raise
        if self.access.certificates is not None:
            self._renewing = asyncio.create_task(self.access.certificates.watch())
        elif self.access.public:
            logger.warning(
                "Redis clients send passwords and data to %s unencrypted: use --resp-tls", self.access.public
            )
        self._listener = Listener(
            sock,
            lambda: _Connection(self),
            lambda starting: len(self.connections) + starting >= self.max_clients,
            self.warn,
        )

    @property
    def address(self) -> tuple[str, int]:
        """Host and port on which the server listens. Raises ``RuntimeError`` if it does not listen."""
        if self._listener is None:
            raise RuntimeError("the server is not listening")
        return self._listener.address

    async def close(self, grace: float = 2.0) -> None:
        """Stops listening, waits up to ``grace`` seconds for commands under way, and ends all connections."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        if self._renewing is not None:
            self._renewing.cancel()
        for connection in list(self.connections):
            connection.finish()
        self.handshakes.close()
        under_way: list[asyncio.Future[Any]] = [*self.working]
        for lane in self.lanes:
            under_way += [*lane.proposer.under_way, *lane.reader.under_way]
        if under_way:
            await asyncio.wait(under_way, timeout=grace)
            # Callbacks write the replies, and they may run after this task. So this task waits for one more iteration
            # of the event loop.
            await asyncio.sleep(0)
        for connection in list(self.connections):
            connection.end()
        for work in self.working:
            work.cancel()
        await asyncio.gather(*self.working, return_exceptions=True)

    @property
    def spread(self) -> bool:
        """Whether the keys are in several groups."""
        return len(self.lanes) > 1

    def group_of(self, slot: int) -> int:
        """Returns the place of the group that has the keys of a slot."""
        return group_of(slot, len(self.lanes))

    def info(self, sections: Collection[str], memory: Sequence[int] | None = None) -> str:
        """The text of ``INFO``. ``memory``: the result of :meth:`memory`, for the section of this name."""
        uptime = time.monotonic() - self._started
        groups = [lane.group.status() for lane in self.lanes] if self.spread and "groups" in sections else []
        return info_text(
            self.node.status(), sections, len(self.connections), uptime, self.commands, memory, groups, self.spread
        )

    async def checkpoint(self) -> int:
        """Makes a checkpoint of all data of this node. Returns the number of instances that it covers."""
        covered = await self.node.checkpoint()
        for lane in self.lanes if self.spread else ():
            covered += await lane.group.checkpoint()
        return covered

    async def skip(self, instance: int, place: int, checksum: str) -> None:
        """Skips a value at which this node has failed; see :meth:`paxos.Node.skip`."""
        failed = [lane.group for lane in self.lanes if lane.group.status().state_machine_error is not None]
        for group in failed[:-1]:
            try:
                await group.skip(instance, place, checksum)
            except ConfigError:  # it has failed at another value
                continue
            return
        await (failed[-1] if failed else self.node).skip(instance, place, checksum)

    async def memory(self) -> Sequence[int] | None:
        """Returns the bytes that the data needs, their limit or 0, and 1 if an operator has chosen the limit. Returns
        None if the state machine has failed."""
        query = [encode_bare(OP_MEMORY)]
        try:
            found = [
                cast(
                    "Sequence[int]", (await lane.group.read_many(query, consistency="stale", timeout=self._timeout))[0]
                )
                for lane in self.lanes
            ]
        except PaxosError as error:
            logger.info("the memory of the data is not known: %s", error)
            return None
        used, limits, fixed = zip(*found, strict=True)
        return sum(used), sum(limits) if all(limits) else 0, max(fixed)

    async def log(self, value: bytes, group: int = 0) -> Reply:
        """Writes a command to the log of a group. Returns its result, or an error reply."""
        try:
            return cast("Reply", (await self.lanes[group].group.propose_many([value], timeout=self._timeout))[0])
        except PaxosError as error:
            return error_reply(error)

    def warn(self, text: str) -> None:
        """Logs a warning about a client, at most one a minute. So clients cannot fill the log."""
        now = time.monotonic()
        if now - self._warned >= _WARN_PERIOD:
            self._warned = now
            logger.warning("%s. Further warnings about clients are suppressed for %d s", text, _WARN_PERIOD)

    def release(self, connection: _Connection) -> None:
        """Forgets a connection that has ended."""
        self._held -= connection.held
        connection.held = 0
        self.connections.discard(connection)
        if connection.session.backup is not None:
            connection.session.backup.close()

    def hold(self, connection: _Connection, held: int) -> None:
        """Counts the bytes that a connection holds now. Disconnects the clients that hold the most if all together hold
        too many."""
        self._held += held - connection.held
        connection.held = held
        while self._held > self._client_memory:
            largest = max(self.connections, key=lambda one: one.held)
            self.warn(
                f"the clients hold {self._held} bytes, and the limit is {self._client_memory}. The one that holds the "
                f"most was disconnected: {largest.session.address} with {largest.held} bytes"
            )
            largest.drop("the commands and answers of all clients need too much memory, and those of this one the most")

    def sessions(self) -> list[Session]:
        """The sessions of all connections, oldest first."""
        return sorted((connection.session for connection in self.connections), key=lambda s: s.client_id)

    def work(self, connection: _Connection, work: Work) -> None:
        """Starts an action of this node. Its result becomes the reply to the connection."""
        task = asyncio.get_running_loop().create_task(self._work(connection, work))
        self.working.add(task)
        task.add_done_callback(self.working.discard)

    async def _work(self, connection: _Connection, work: Work) -> None:
        reply: Reply
        try:
            reply = await work.start()
        except PaxosError as error:
            reply = ErrorReply(f"ERR {error}")
        except Exception as error:  # for example, snapshot() of the state machine may raise any exception
            logger.exception("an action that a client asked this node for has failed")
            reply = ErrorReply(f"ERR {type(error).__name__}: {error}")
        connection.complete([reply])


class Lane:
    """The way of all commands to one group."""

    def __init__(self, group: NodeGroup, timeout: float, reads: Consistency) -> None:
        self.group = group
        self.proposer = _Calls(lambda values: group.propose_many(values, timeout=timeout), OutcomeUnknown)
        # A failed read changes nothing. So its outcome is never unknown, and the client gets a plain error.
        self.reader = _Calls(
            lambda queries: group.read_many(queries, consistency=reads, timeout=timeout),
            lambda words: ErrorReply(f"ERR {words}"),
        )

    def submit(self, caller: Caller, commands: list[bytes], size: int) -> Transaction | None:
        """Takes a batch. If it has both reads and writes, returns the transaction that they became."""
        reads = sum([command[1] in READ_ONLY for command in commands])
        if 0 < reads < len(commands):
            return self.submit_transaction(caller, Transaction(commands, size))
        (self.reader if reads else self.proposer).submit(caller, commands, size)
        return None

    def submit_transaction(self, caller: Caller, transaction: Transaction) -> Transaction:
        """Takes a transaction, and returns it."""
        if transaction.reads:
            self.reader.submit(caller, [transaction], transaction.size)
        else:
            self.proposer.submit(caller, [transaction.encode()], transaction.size)
        return transaction


class _Calls:
    """Collects the batches of all connections, passes them to the node in one call, and distributes the outcomes.

    ``start`` calls the node, which returns one outcome for each value or raises an error. ``doubt`` makes the outcome
    of a value after an unexpected error.
    """

    def __init__(self, start: Callable[[list[Any]], asyncio.Future[list[Any]]], doubt: Callable[[str], object]) -> None:
        self._start = start
        self._doubt = doubt
        self._waiting: list[tuple[Caller, list[Any], int]] = []
        self.under_way: set[asyncio.Future[list[Any]]] = set()

    def submit(self, caller: Caller, values: list[Any], size: int) -> None:
        """Takes a batch of a connection. ``size``: the number of bytes in it."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._flush)
        self._waiting.append((caller, values, size))

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        group: list[tuple[Caller, int]] = []
        values: list[Any] = []
        size = 0
        for caller, own, own_size in waiting:
            # Begin a new call, so that a small command need not wait for a large command of another connection.
            if group and (size + own_size > _BATCH_BYTES or len(values) + len(own) > _BATCH_VALUES):
                self._call(group, values)
                group, values, size = [], [], 0
            group.append((caller, len(own)))
            values += own
            size += own_size
        self._call(group, values)

    def _call(self, group: list[tuple[Caller, int]], values: list[Any]) -> None:
        try:
            call = asyncio.ensure_future(self._start(values))
        except Exception as error:  # the node may also raise an error at once
            call = asyncio.get_running_loop().create_future()
            call.set_exception(error)
        self.under_way.add(call)
        call.add_done_callback(lambda done: self._done(group, len(values), done))

    def _done(self, group: list[tuple[Caller, int]], count: int, done: asyncio.Future[list[Any]]) -> None:
        self.under_way.discard(done)
        outcomes: Sequence[object]
        try:
            outcomes = done.result()
        except PartialOutcome as error:
            outcomes = error.outcomes
        except PaxosError as error:
            outcomes = [error] * count
        except (Exception, asyncio.CancelledError) as error:  # the node has a bug, but the clients need an answer
            logger.exception("a call of the node failed in an unexpected way")
            outcomes = [self._doubt(f"internal error: {type(error).__name__}")] * count
        at = 0
        for caller, size in group:
            caller.complete(outcomes[at : at + size])
            at += size


class _Connection(asyncio.Protocol):
    """The connection to one client.

    New commands wait in ``_queue``. The commands that the node is working on are in ``_batch``. Replies wait in
    ``_ready`` until the client reads them. The next batch starts only after the client has taken these replies.

    ``_queue`` and ``_batch`` contain encoded commands for the node. They also contain :class:`Local` replies, so that
    all replies are sent in the right order. :class:`Work` and :class:`Transaction` are always alone in a batch.
    """

    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._reader = RequestReader(server.max_value)
        self._queue: deque[Entry] = deque()
        self._unanswered = 0  # size of the commands in `_queue` and `_batch`
        self._batch: list[Entry] = []
        self._batch_size = 0
        self._transaction: Transaction | None = None  # the one that the batch was sent as
        self._ready: deque[object] = deque()
        self._transport: asyncio.Transport | None = None
        self._tunnel: Tunnel | None = None
        self._stranger: Stranger | None = None
        self._protocol = 2  # RESP version of the next reply to send; session.protocol is that of the newest command
        self._reading = True
        self._writable = True
        self._taking = False  # whether `_take` will be called soon
        self._closing = False  # True: take no more commands, and close after the last reply
        self.held = 0  # what the server has counted for this connection

    def connection_made(self, base: asyncio.BaseTransport) -> None:
        # Do not use isinstance() here, because the transports of uvloop are not subclasses of asyncio.Transport.
        transport = cast("asyncio.Transport", base)
        server = self._server
        peer = transport.get_extra_info("peername")
        address = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else "?"
        self.session = Session(server, next(server.client_ids), address)
        self._transport = transport
        server.connections.add(self)
        if server.access.certificates is not None:
            self._tunnel = Tunnel(server.access.certificates.context, transport)
        self._review(0)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._closing = True
        self._queue.clear()
        self._ready.clear()
        self._server.release(self)
        self._server.handshakes.discard(self)
        self._review(0)

    def eof_received(self) -> bool:
        # The client has closed its side of the connection. Its commands still get their replies.
        self.finish()
        return self._transport is not None

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._go_on()

    def data_received(self, data: bytes) -> None:
        if (tunnel := self._tunnel) is None or tunnel.open:
            self._receive(data)
        elif not self._closing:
            self._pause(True)
            self._server.handshakes.add(self, lambda: tunnel.shake(data), lambda: self._receive(data))
            self._server.hold(self, len(data))

    def _receive(self, data: bytes) -> None:
        if self._closing:
            return
        if (stranger := self._stranger) is not None:
            if len(data) > (left := stranger.bytes_left):  # the rest is taken only if the first part authenticates
                self._receive(data[:left])
                self._receive(data[left:])
                return
            stranger.bytes_left -= len(data)
        if self._tunnel is not None:
            try:
                data = self._tunnel.receive(data)
            except OSError as error:
                self._reject(f"TLS has failed: {reason_of(error)}")
                return
        self._reader.feed(data)
        self._take()

    def _review(self, commands: int) -> None:
        """Begins, enforces or ends the limits for a stranger. ``commands``: how many the client has just sent."""
        server, stranger = self._server, self._stranger
        known = self.session.user is not NOBODY and (self._tunnel is None or self._tunnel.open)
        if known or self._transport is None:
            if stranger is not None:
                stranger.leave()
                self._stranger = None
        elif stranger is None:
            self._stranger = Stranger(server.strangers, len(server.connections) >= server.max_clients, self._reject)
        else:
            stranger.commands_left -= commands
            stranger.check()

    def _reject(self, why: str) -> None:
        self._server.warn(f"{self.session.address} was disconnected: {why}")
        self.drop(why)

    def _take(self) -> None:
        """Queues commands that have arrived. If there are many, the others wait as bytes, which need less memory."""
        self._taking = False
        if self._closing:
            return
        server = self._server
        session = self.session
        max_value = server.max_value
        queue = self._queue
        try:
            commands = self._reader.commands(self._stranger.commands_left if self._stranger else _PAUSE_COMMANDS)
        except ProtocolError as error:
            commands = []
            queue.append(Local(ErrorReply(f"ERR {error}"), close=True))
            self._closing = True
        for words in commands:
            server.commands += 1
            entry = dispatch(session, words)
            if type(entry) is bytes:
                size = len(entry)
                if size > max_value:
                    entry = Local(ErrorReply(f"ERR command of {size} bytes exceeds the maximum of {max_value}"))
                else:
                    self._unanswered += size
            elif type(entry) is Transaction:
                self._unanswered += entry.size
            elif type(entry) is Local and entry.close:
                queue.append(entry)
                self._closing = True
                break
            queue.append(entry)
        self._go_on()
        if self._stranger is not None or session.user is NOBODY:
            self._review(len(commands))
        if self._tunnel is not None and self._tunnel.ended and not self._reader.more:
            self.finish()

    def complete(self, outcomes: Sequence[object]) -> None:
        """Receives the outcomes of the values in the batch, in order. If the batch consists of an action, ``outcomes``
        contains only its result."""
        batch, self._batch = self._batch, []
        transaction, self._transaction = self._transaction, None
        self._unanswered -= self._batch_size
        if self._transport is None:
            return
        if transaction is not None:
            outcomes = transaction.replies(outcomes[0])
        at = 0
        ready = self._ready
        for entry in batch:
            if type(entry) is Local:
                ready.append(entry)
            else:
                ready.append(outcomes[at])
                at += 1
        self._go_on()

    def finish(self) -> None:
        """Takes no more commands, and closes the connection after the last reply."""
        self._closing = True
        self._pause(True)
        self._go_on()

    def end(self) -> None:
        """Closes the connection now. Replies that the transport has accepted are still sent."""
        if self._transport is not None:
            if self._tunnel is not None:
                self._tunnel.close()
            self._transport.close()

    def drop(self, why: str) -> None:
        """Ends the connection at once, and frees its memory. The client gets an error if it takes its replies."""
        transport = self._transport
        assert transport is not None, "a connection that has ended holds nothing"
        if not transport.get_write_buffer_size():
            code = "UNKNOWN" if self._batch else "ERR"  # the node may still execute a batch that is under way
            (self._tunnel or transport).write(f"-{code} {why}\r\n".encode())
        transport.abort()
        self.connection_lost(None)

    def _go_on(self) -> None:
        """Sends replies, starts the next batch, and decides whether to read from the client. Call this after each
        event."""
        transport = self._transport
        if transport is None:
            return
        queue = self._queue
        ready = self._ready
        if not self._batch:
            while queue and type(queue[0]) is Local:
                ready.append(queue.popleft())
        if ready:
            self._send(transport)
        if queue and not self._batch and self._writable:
            self._start()
        held = self._unanswered + self._reader.held
        if self.session.multi is not None:
            held += self.session.multi.size
        if not self._writable:
            held += transport.get_write_buffer_size() + sum(map(size_of, ready))
        if held > _FEW_BYTES or self.held:
            self._server.hold(self, held)
        waiting = len(queue) + len(self._batch) + len(ready)
        if self._closing:
            if not waiting:
                self.end()
            return
        # After a pause, go on when half of the limits is free again.
        share = 1 if self._reading else 2
        if waiting * share > _PAUSE_COMMANDS or self._unanswered * share > _PAUSE_BYTES or not self._writable:
            self._pause(True)
        elif self._reader.more:
            self._pause(True)
            if not self._taking:
                self._taking = True
                asyncio.get_running_loop().call_soon(self._take)
        elif not self._reading and self not in self._server.handshakes:
            self._pause(False)

    def _start(self) -> None:
        """Makes the next batch from the first commands in the queue, and gives it to the node."""
        queue = self._queue
        batch = self._batch
        first = queue[0]
        self._batch_size = 0
        if type(first) is Work:
            batch.append(queue.popleft())
            self._server.work(self, first)
            return
        lanes = self._server.lanes
        if type(first) is Transaction:
            batch.append(queue.popleft())
            self._batch_size = first.size
            self._transaction = lanes[first.group].submit_transaction(self, first)
            return
        values: list[bytes] = []
        limit = min(_BATCH_BYTES, self._server.max_value)
        size = 0
        while queue:
            entry = queue[0]
            if type(entry) is bytes:
                # A transaction needs 4 bytes for each command, and some for its header.
                if values and (len(values) >= _BATCH_VALUES or size + len(entry) + 4 * len(values) + 64 > limit):
                    break
                values.append(entry)
                size += len(entry)
            elif type(entry) is not Local:
                break
            batch.append(queue.popleft())
        self._batch_size = size
        if len(lanes) == 1:
            self._transaction = lanes[0].submit(self, values, size)
        else:
            Parts(lanes, self, values)

    def _send(self, transport: asyncio.Transport) -> None:
        """Writes replies while the transport accepts them."""
        ready = self._ready
        while ready and self._writable:
            out = bytearray()
            while ready and len(out) < _WRITE_BYTES:
                self._encode(ready.popleft(), out)
            (self._tunnel or transport).write(out)

    def _encode(self, reply: object, out: bytearray) -> None:
        if type(reply) is Local:
            self._protocol = reply.protocol or self._protocol
            reply = reply.reply
        size = len(out)
        try:
            encode(reply, self._protocol, out)
        except TypeError:
            del out[size:]
            if isinstance(reply, PaxosError):
                encode(error_reply(reply), self._protocol, out)
            else:
                logger.error("no reply for a result of type %s", type(reply).__name__)
                encode(ErrorReply("UNKNOWN the command was executed, but its result cannot be sent"), 2, out)

    def _pause(self, pause: bool) -> None:
        transport = self._transport
        if transport is not None and pause is self._reading and not transport.is_closing():
            self._reading = not pause
            if pause:
                transport.pause_reading()
            else:
                transport.resume_reading()
