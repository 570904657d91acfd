"""The connections to clients.

The server keeps the commands of each connection in order, and gives them to the node in batches. A connection has only
one batch in flight. Commands that arrive meanwhile form the next batch. So the pipelined commands of a connection take
effect in the order in which they were sent, and a busy connection makes larger batches.

Requests and unread replies both occupy memory. The server charges these bytes to a budget; see
:mod:`paxos.remote.server.budgets`.

A connection's *account* is its entry in that budget, and its user's *share* is the sum for all connections of that user. A
*paced* connection asks its account how many commands it may start in one step, so that the users take turns. Bytes are *left
behind* if their commands are still in flight after their connection has ended. The *tunnel* is the TLS layer, if there is one.
"""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Sequence
from typing import Final

from paxos import PaxosError
from paxos.kv._fast_path import fast_path_commands, fast_path_replies
from paxos.kv.batcher import BATCH_BYTES, BATCH_VALUES, error_reply
from paxos.kv.client_state import Service, Session, Work
from paxos.kv.command_table import Entry, dispatch
from paxos.kv.resp_replies import ErrorReply, Local, Reply, encode, size_of
from paxos.kv.transactions import Transaction
from paxos.kv.values import OP_SCAN
from paxos.remote.server._resp_parser import ProtocolError
from paxos.remote.server.budgets import FEW_BYTES, MANY_COMMANDS, SECONDS_PER_BYTE
from paxos.remote.server.permits import error_without_data
from paxos.remote.server.port import PortClients, PortConnection
from paxos.remote.server.users import NOBODY

logger = logging.getLogger("paxos")

#: Limits for the unanswered commands of one connection: their number, and their size in bytes. Above a limit, the
#: server stops reading from the connection. It reads again when both have fallen to half of their limits.
_PAUSE_COMMANDS: Final = 1024
_PAUSE_BYTES: Final = 4 * 1024 * 1024
#: Approximate size of one write to a client, in bytes.
_WRITE_BYTES: Final = 256 * 1024
#: A connection that buffers fewer bytes than this is not charged to the memory budget.
_FEW_BYTES: Final = 4096


class Clients(PortClients["KvConnection"]):
    """All connections of a server."""

    def __init__(self, node: object, most: int) -> None:
        super().__init__(node, most)
        self.ids = itertools.count(1)
        self._past_commands = 0  # of the connections that have ended

    def keep_count(self, connection: KvConnection) -> None:
        """Adds the command count of a closing connection to the total. Has no effect once the connection has been removed."""
        if connection in self.connections:
            self._past_commands += connection.commands

    def count_commands(self) -> int:
        """Returns the number of commands that all clients have sent since startup."""
        return self._past_commands + sum([connection.commands for connection in self.connections])

    async def work(self, connection: KvConnection, work: Work) -> None:
        """Runs an action of this node. Its result becomes the reply to the connection."""
        reply: Reply
        try:
            reply = await work.start()
        except PaxosError as error:
            reply = ErrorReply(f"ERR {error_without_data(error)}")
        except Exception as error:  # the client must get a reply in any case
            logger.exception("an action that a client asked this node for has failed")
            reply = ErrorReply(f"ERR {type(error).__name__}: {error}")
        connection.complete([reply])


class KvConnection(PortConnection, asyncio.Protocol):
    """The connection to one client.

    New commands wait in ``_queue``. The commands that the node is working on are in ``_batch``. Replies wait in
    ``_ready`` until the client reads them. The next batch starts only after the client has read these replies.

    ``_queue`` and ``_batch`` contain encoded commands for the node. They also contain :class:`Local` replies, so that
    all replies are sent in the right order. :class:`Work` and :class:`Transaction` are always alone in a batch.

    Most clients wait for their replies before they send more. Their plain commands and replies take a fast path, which
    skips ``_queue`` and ``_ready``; see :mod:`paxos.kv._fast_path`.
    """

    no_address = "?"  # CLIENT LIST allows no spaces
    _clients: Clients

    def __init__(self, server: Service, clients: Clients) -> None:
        super().__init__(clients, server.gate, server.max_value)
        self._server = server
        self._queue: deque[Entry] = deque()
        self._unanswered = 0  # size of the commands in `_queue` and `_batch`, and of the Local replies that wait
        self._batch: Sequence[Entry] = ()
        self._batch_size = 0
        self._transaction: Transaction | None = None  # the batch, if it was sent as a transaction
        self._ready: deque[object] = deque()
        self._protocol = 2  # RESP version of the next reply to send; session.protocol is that of the newest command
        self._writable = True
        self._idle = False  # True: `_send_and_start` has nothing to do, even after the batch
        self._batch_limit = min(BATCH_BYTES, server.max_value)
        self.commands = 0  # number of commands that the client has sent

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.session = Session(self._server, next(self._clients.ids), self.address)
        self._limit_unauthenticated(self.session.user, 0)

    def connection_lost(self, exc: Exception | None) -> None:
        self._queue.clear()
        self._ready.clear()
        self.session.end_transaction()
        self.account.report_left_behind(self._batch_size + _FEW_BYTES if self._batch else 0)
        self._clients.keep_count(self)
        super().connection_lost(exc)

    def eof_received(self) -> bool:
        # The client has closed its side of the connection. Its commands still get their replies.
        self.finish()
        return not self.gone

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._send_and_start()

    def _receive(self, data: bytes) -> None:
        if self._tunnel is not None and self._tunnel.ended:
            self._idle = False
        # The fast path needs an idle, authenticated connection, and data that is only plain SETs or only plain GETs.
        paced = self._clients.budgets.sole_user is not self.account.share
        if (
            self._idle
            and not self._batch
            and self.account.unauthenticated is None
            and not self.account.share.left_behind_bytes
            and (most := self.account.begin_step(BATCH_VALUES) if paced else BATCH_VALUES)
            and (fast_path := fast_path_commands(data, self.session.user.unchecked, most, self._batch_limit))
        ):
            values, size, writes = fast_path
            self._batch = values
            self._batch_size = self._unanswered = size
            self.commands += len(values)
            batcher = self._server.batcher
            (batcher.proposer if writes else batcher.reader).submit(self, values, size)
            if paced:
                self.account.end_step(len(values))
            if size > _FEW_BYTES:
                self._send_and_start()
        else:
            if len(data) > FEW_BYTES:
                self.account.add_estimated_work(len(data) * SECONDS_PER_BYTE)
            self._reader.feed(data)
            self._take_commands()

    def _take_commands(self) -> None:
        """Parses and queues received commands, up to a limit. The rest stay buffered as bytes, which need less memory."""
        self._taking = False
        if self._closing:
            return
        session = self.session
        max_value = self._server.max_value
        queue = self._queue
        account, unauthenticated = self.account, self.account.unauthenticated
        paced = (
            self._clients.budgets.sole_user is not account.share or account.step_is_heavy
        ) and unauthenticated is None
        if paced:
            most = account.begin_step(_PAUSE_COMMANDS)
        else:
            most = unauthenticated.commands_left if unauthenticated else _PAUSE_COMMANDS
        try:
            commands = self._reader.commands(most) if most else []
        except ProtocolError as error:
            commands = []
            queue.append(Local(ErrorReply(f"ERR {error}"), close=True))
            self._closing = True
        for args in commands:
            self.commands += 1
            entry = dispatch(session, args) if session.user is account.user else self._enter(args)
            if account.share.left_behind_bytes and type(entry) in (bytes, Transaction):
                entry = Local(error_reply(full)) if (full := account.left_behind_refusal(small=True)) else entry
            if type(entry) is bytes:
                size = len(entry)
                if size > max_value:
                    entry = Local(ErrorReply(f"ERR command of {size} bytes exceeds the maximum of {max_value}"))
                else:
                    self._unanswered += size
            elif type(entry) is Transaction:
                self._unanswered += entry.size
            queue.append(entry)
            if type(entry) is Local:
                if entry.close:
                    self._closing = True
                    break
                self._unanswered += size_of(entry.reply)
        self._send_and_start()
        if paced:
            account.end_step(len(commands))
        elif len(commands) > MANY_COMMANDS:
            self._clients.budgets.begin_rounds()
        if unauthenticated is not None or session.user is not account.user or session.user is NOBODY:
            self._limit_unauthenticated(session.user, len(commands))
            if not self._closing:
                self._send_and_start()  # charges the buffered bytes to the new user
        if self._tunnel is not None and self._tunnel.ended and not (self._reader.more or account.is_waiting):
            self.finish()

    def _enter(self, args: list[bytes]) -> Entry:
        """Like ``dispatch``, for a connection that does not yet count toward its user's connection limit."""
        if args[0].upper() not in (b"AUTH", b"HELLO") and (full := self.account.assign_user(self.session.user)):
            return Local(ErrorReply(f"ERR max number of clients reached: {full}"), close=True)
        return dispatch(self.session, args)

    def complete(self, outcomes: Sequence[object]) -> None:
        """Receives the outcomes of the values in the batch, in order. If the batch consists of an action, ``outcomes``
        contains only its result."""
        batch, self._batch = self._batch, ()
        transaction, self._transaction = self._transaction, None
        self._unanswered -= self._batch_size
        if self.gone:
            self.account.report_left_behind(0)
            return
        if transaction is not None:
            outcomes = transaction.replies(outcomes[0])
        if (
            len(outcomes) == len(batch)  # so the batch has no Local replies
            and self._writable  # so no earlier replies wait
            and (out := fast_path_replies(outcomes, self._protocol, _WRITE_BYTES))
        ):
            (self._tunnel or self.transport).write(out)
            if not (self._idle and self._writable):
                self._send_and_start()
            return
        at = 0
        ready = self._ready
        for entry in batch:
            if type(entry) is Local:
                ready.append(entry)
            else:
                ready.append(outcomes[at])
                at += 1
        self._send_and_start()

    def finish(self) -> None:
        """Stops accepting commands, and closes the connection after the last reply."""
        self._closing = True
        self._pause(True)
        self._send_and_start()

    def _last_reply(self, why: str | PaxosError) -> bytes:
        code = "UNKNOWN" if self._batch else "ERR"  # the node may still execute a batch that is in flight
        return f"-{code} {why}\r\n".encode()

    def _send_and_start(self) -> None:
        """Sends replies, starts the next batch, and decides whether to read from the client. Call this after each
        event."""
        if self.gone:
            return
        queue = self._queue
        ready = self._ready
        if not self._batch:
            while queue and type(queue[0]) is Local:
                ready.append(queue.popleft())
        if ready:
            self._send()
        if queue and not self._batch and self._writable:
            self._start()
        arriving = self._reader.held
        if self.session.multi is not None:
            arriving += self.session.multi.size
        unread = 0 if self._writable else self.transport.get_write_buffer_size() + sum(map(size_of, ready))
        buffered = arriving + self._unanswered + unread
        if buffered > _FEW_BYTES or self.account.charged_bytes:
            self.account.report_bytes(arriving, self._unanswered, unread)
        waiting = len(queue) + len(self._batch) + len(ready)
        self._idle = not (waiting or buffered or self._closing) and self._writable and self.session.multi is None
        if self._closing:
            if not waiting:
                self.end()
            return
        # After a pause, reading resumes only when usage has fallen to half of the limits.
        factor = 1 if self._reading else 2
        if waiting * factor > _PAUSE_COMMANDS or self._unanswered * factor > _PAUSE_BYTES or not self._writable:
            self._pause(True)
        elif self._reader.more or self.account.is_waiting:
            self._pause(True)
            if not (self._taking or self.account.is_waiting):
                self._taking = True
                asyncio.get_running_loop().call_soon(self._take_commands)
        elif not self._reading and self not in self._clients.handshakes:
            self._pause(False)

    def _start(self) -> None:
        """Makes the next batch from the first commands in the queue, and gives it to the node."""
        queue = self._queue
        batch: list[Entry] = []
        self._batch = batch
        first = queue[0]
        self._batch_size = 0
        if type(first) is Work:
            batch.append(queue.popleft())
            self._clients.spawn(self._clients.work(self, first))
            return
        if type(first) is Transaction:
            batch.append(queue.popleft())
            self._batch_size = first.size
            self._transaction = self._server.batcher.submit_transaction(self, first)
            return
        values: list[bytes] = []
        limit = self._batch_limit
        size = 0
        while queue:
            entry = queue[0]
            if type(entry) is bytes:
                # A transaction needs 4 bytes for each command, and some for its header.
                if values and (len(values) >= BATCH_VALUES or size + len(entry) + 4 * len(values) + 64 > limit):
                    break
                values.append(entry)
                size += len(entry)
            elif type(entry) is not Local:
                break
            batch.append(queue.popleft())
            if type(entry) is bytes and entry[1] == OP_SCAN:
                break  # a SCAN may take milliseconds, so let other clients run before the next command
        self._batch_size = size
        self._transaction = self._server.batcher.submit(self, values, size)

    def _send(self) -> None:
        """Writes replies while the transport accepts them."""
        ready = self._ready
        while ready and self._writable:
            out = bytearray()
            while ready and len(out) < _WRITE_BYTES:
                self._encode(ready.popleft(), out)
            (self._tunnel or self.transport).write(out)

    def _encode(self, reply: object, out: bytearray) -> None:
        if type(reply) is Local:
            self._unanswered -= 0 if reply.close else size_of(reply.reply)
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
