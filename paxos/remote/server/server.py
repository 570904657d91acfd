"""Serves the clients of other processes: runs their calls at the node, and sends the results.

A client sends commands of the Redis protocol::

    CALL number group name timeout argument...

An empty group name means the first group. The reply is a list of the number and the result, or the error. For a named group, the
group's id comes after the result. The client sends this id in its next calls, after the name and a zero byte. The server replies
as soon as a result is ready. So a read need not wait for a proposal that was sent before it, and the replies may arrive out of
order.

Each connection has a budget for its calls in flight, and one for the replies that its client has not read. While a budget is used
up, the connection starts no calls. Reads that are already in flight are deferred and restarted later. A write cannot be
restarted, so its result has a larger budget. These budgets keep one client from using its user's whole share; see
:mod:`paxos.remote.server.budgets`.

The first call is HELLO, and its result names the cluster. If the node has no cluster yet, it names the cluster later, in a reply
with the number 0. That reply comes before all results from the cluster.

:mod:`paxos.remote.rpc.rpcs` describes the calls that carry no values, :mod:`paxos.remote.server.backups` the call BACKUP, and
:mod:`paxos.remote.rpc.events` the call EVENTS. :mod:`paxos.remote.server.life_signs` describes the replies that are only a
number.

An interactive client may also send ``AUTH``, ``PING`` and ``ACL LOAD``. Each call and each command needs one of the rights in
:mod:`paxos.remote.rpc.rights`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple
from weakref import ref

import msgspec

from paxos.errors import (
    AccessDenied,
    Applied,
    ConfigError,
    InvalidValue,
    NodeClosed,
    NotAvailable,
    NotHere,
    PartialOutcome,
    PaxosError,
    ValueTooLarge,
    VersionRefused,
    error_repr,
)
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.tasks.completion import Completion, Then, nanoseconds
from paxos.group.tasks.runner import run_call
from paxos.logger import logger
from paxos.machine.calls import NOT_AS_BYTES, Permitted, has_built_in, with_user
from paxos.node.calls.local_group import LocalNode
from paxos.node.calls.proposing import Proposing
from paxos.node.cluster.lookups import Reference
from paxos.remote.rpc.addresses import give_up
from paxos.remote.rpc.cluster_identity import Identity, node_tag
from paxos.remote.rpc.replies import BEGUN, MAX_VALUE_BYTES, VERSION, Outcomes, Raised, encode, final, size_of, unsent
from paxos.remote.rpc.rights import ANY_USER, BACKUP, CHANGE, CREATE, EVERYBODY, FOR_PROGRAMS, READ, WRITE
from paxos.remote.rpc.rpcs import RPCS, Rpc, Scope
from paxos.remote.server import repeated_writes
from paxos.remote.server._outbox import CALL_OVERHEAD_BYTES, FEW_BYTES, ReplyOutbox, size_of_call
from paxos.remote.server._resp_parser import ProtocolError
from paxos.remote.server.access import Gate
from paxos.remote.server.backups import BackupSender
from paxos.remote.server.budgets import MANY_COMMANDS, SECONDS_PER_BYTE, Share
from paxos.remote.server.endpoint import Endpoint, ShareGate
from paxos.remote.server.events import Channels
from paxos.remote.server.life_signs import LifeSigns
from paxos.remote.server.new_groups import NewGroups
from paxos.remote.server.permits import error_without_data, hidden, lacking_group
from paxos.remote.server.port import PortClients, PortConnection
from paxos.remote.server.rpc_handlers import serve_rpc
from paxos.remote.server.users import DEFAULT, NOBODY, digest_of
from paxos.remote.server.waves import FEW_GROUPS, WAVE_GROUPS, pause_after

_RECEIVE_BYTES: Final = 1 << 18  # bytes that a connection receives at once
_CALLS_AT_ONCE: Final = 1024  # the most calls that one connection starts before it yields to the event loop
#: The budgets of one connection, in bytes: for its calls in flight, and for replies that wait for the client.
_CALL_BYTES: Final = 64 << 20
_REPLY_BYTES: Final = 4 << 20
#: The most bytes in one reply, and in all waiting results of the writes of one connection.
_RESULT_BYTES: Final = 2 * MAX_VALUE_BYTES


class Server(PortClients["_Connection"]):
    """Serves one node. ``here`` says whether the event loop runs on the applying thread of the node.

    The clients of ``endpoints`` wait until ``start`` is called, in the event loop that will serve them.
    """

    def __init__(self, endpoints: Sequence[Endpoint], calls: LocalNode, here: bool) -> None:
        super().__init__(calls.runtime)
        self.calls = calls
        self.runtime = calls.runtime
        self.here = here
        self.new_groups = NewGroups(self.runtime)
        # All connections receive into one buffer. A new buffer for each call would take longer than the call itself.
        self.buffer = memoryview(bytearray(_RECEIVE_BYTES))
        self._endpoints = endpoints

    async def start(self) -> None:
        """Begins to accept clients."""
        self.loop = asyncio.get_running_loop()
        self._now = self.loop.time  # the loop may be simulated
        for endpoint in self._endpoints:
            self.listen(endpoint.socket, endpoint.gate, partial(self.new_connection, endpoint.gate))

    def new_connection(self, gate: Gate) -> _Connection:
        """Returns the protocol for a new client. The simulator calls this without a socket."""
        return _Connection(self, gate)

    def end_wave(self, share: Share) -> None:
        """Begins a user's next wave of writes. The user may first have to pause, so that other users get their turn."""
        writes = [ended for ended in share.wave.values() if not ended()]
        share.wave.clear()
        if len(writes) > FEW_GROUPS and share.paused is None and self.budgets.has_rival(share):
            share.pause()
            wave = self.spawn(pause_after(writes, self.runtime.tasks.background.soon))
            wave.add_done_callback(
                lambda _: self.budgets.give_way(share, 0 if wave.cancelled() else wave.result(), share.go_on)
            )

    async def stop(self) -> None:
        """Accepts no more clients. Calls in flight still get their results."""
        for endpoint in self._endpoints:
            endpoint.remove()  # first, because another process may replace a socket that does not listen
        self.stop_listening()
        for endpoint in self._endpoints:
            endpoint.socket.close()

    async def close(self) -> None:
        """Sends the last replies, and ends all connections. Call this after the node has ended all calls."""
        if self.working:
            _, hanging = await asyncio.wait(self.working, timeout=1)
            for task in hanging:
                task.cancel()
        for connection in list(self.connections):
            connection.end()
        self.handshakes.close()
        until = asyncio.get_running_loop().time() + 1
        while self.connections and asyncio.get_running_loop().time() < until:
            await asyncio.sleep(0.001)
        for connection in list(self.connections):  # these clients do not read their replies
            connection.transport.abort()
        await asyncio.sleep(0)

    def after_fork(self) -> None:
        """Releases all sockets in a forked child process. Otherwise clients would not notice when the parent exits."""
        give_up([endpoint.socket for endpoint in self._endpoints])
        give_up([one.transport.get_extra_info("socket") for one in self.connections])


class _Connection(PortConnection, asyncio.BufferedProtocol):
    """The connection to one client. ``put_off`` may be used on any thread."""

    def __init__(self, server: Server, gate: Gate) -> None:
        super().__init__(server, gate, MAX_VALUE_BYTES)
        self.server = server
        self.owes_cluster = False  # whether HELLO named no cluster, so the node must name it later
        self._todo: deque[list[bytes]] = deque()  # new or deferred calls that wait to start
        self.backup = BackupSender(server.calls.open_backup)
        self.signs = LifeSigns(server.loop, server.runtime, self._send_sign)
        self._loading_users = False  # whether ACL LOAD is in progress
        self.user = gate.first_user()
        self._digest = b""  # the hash of the password with which the client has authenticated

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        server, writer = self.server, self._tunnel or self.transport
        self.outbox = ReplyOutbox(
            server.loop, server.here, self._todo, self.transport, writer, self.account, self._after_flush
        )
        self.channels = Channels(
            server.runtime.tasks.background, server.here, server.budgets.subscriptions, self.account, self._count_soon
        )
        self._limit_unauthenticated(self.user, 0)

    def connection_lost(self, exc: Exception | None) -> None:
        self.backup.close()
        self.signs.close()
        self.channels.close()
        self._todo.clear()
        self.account.leave_behind(self.outbox.asked)
        super().connection_lost(exc)
        self.outbox.exhaust(_RESULT_BYTES)  # so that calls in flight build no more replies

    def resume_writing(self) -> None:
        self.server.loop.call_soon(self.outbox.flush)  # not directly: the transport is still in its write callback

    def get_buffer(self, sizehint: int) -> memoryview:
        unauthenticated = self.account.unauthenticated
        return self.server.buffer if unauthenticated is None else self.server.buffer[: unauthenticated.bytes_left]

    def buffer_updated(self, nbytes: int) -> None:
        known = self.account.unauthenticated is None
        if known and nbytes > FEW_BYTES:
            self.account.owe(nbytes * SECONDS_PER_BYTE)
        if known and self._tunnel is None:  # this fast path saves a copy and two calls
            self._reader.feed(self.server.buffer[:nbytes])
            self._take()
        else:
            self.data_received(bytes(self.server.buffer[:nbytes]))

    def _receive(self, data: bytes) -> None:
        self._reader.feed(data)
        self._take()
        if self._tunnel is not None and self._tunnel.ended:
            self.end()

    def _last_reply(self, why: str | PaxosError) -> bytes:
        return encode(AccessDenied(why) if isinstance(why, str) else why)

    # -- the user

    def authenticate(self, name: bytes, password: bytes) -> bool:
        """Switches to this user. If authentication fails, returns False and keeps the current user."""
        digest = digest_of(password)
        if (user := self.gate.authenticate(name, digest)) is None:
            # Do not log the name, because people sometimes type their password there.
            self.server.warn(f"{self.address} has sent a wrong user name or password")
            return False
        if self.user is not NOBODY and user is not self.user:
            self.channels.end_all()
        self.user, self._digest = user, digest
        return True

    def _denial(self, right: bytes) -> str | None:
        """Returns why the client lacks a right, or None if it has the right."""
        user = self.user
        if right in user.unchecked or right == EVERYBODY or (right == ANY_USER and user is not NOBODY):
            return None
        if user is NOBODY:
            return "this node needs a password"
        rule = "~*" if right in user.commands else f"+{right.decode().lower()}"
        return self._lacks(f"the right {rule}")

    def _lacks(self, what: str) -> str:
        why = f"the user {self.user.name.decode()} lacks {what} {self.gate.source}"
        self.server.warn(f"{self.address} was refused: {why}")
        return why

    def _authorize(self, right: bytes, args: list[bytes]) -> None:
        """Raises AccessDenied unless the user may make this call for this group (rule 65). Logs operator calls."""
        if (why := self._denial(right)) is not None:
            raise AccessDenied(why + (": give connect() user= and password=" if self.user is NOBODY else ""))
        if right == EVERYBODY:
            return
        name, group = args[3].decode(), args[2].partition(b"\0")[0]
        arguments = RPCS[name].parse(args[5]) if name in RPCS and args[5:] else {}
        if not self.user.keys and (what := lacking_group(self.user, name, group.decode(), arguments)):
            raise AccessDenied(self._lacks(what))
        if arguments.get("voters") is not None:  # a group on one node keeps the operator from removing that node
            right = RPCS["SETVOTERS"].right
            if (why := self._denial(right)) is not None:
                raise AccessDenied(f"{why}. Only an operator chooses voters: leave out voters=")
        if "data" in arguments:  # do not log this call: it contains the state of a group
            return
        if right not in FOR_PROGRAMS and (name, args[6:]) != ("BACKUP", [b"NEXT"]):
            # Re-encode the arguments, because the log line is truncated and padding could hide one.
            told = [msgspec.json.encode(arguments)] if name in RPCS else args[5:]
            self._log(args[3], *([b"GROUP", group] if group else []), *told)

    def authorize_built_in(self, right: bytes, group: GroupRuntime, classes: bytes) -> None:
        """Raises an error unless the user may make a call of ``tables`` (rule 65). Plain bytes come without ``classes``."""
        if not classes:  # a program with all rights may pass on the bytes of an untrusted caller
            raise InvalidValue(NOT_AS_BYTES)
        if (why := self._denial(right)) is not None:
            raise AccessDenied(why)
        if what := lacking_group(self.user, "READ", group.name, {}):  # the user may have changed since the call began
            raise AccessDenied(self._lacks(what))

    def admit(self, group: GroupRuntime, machine: int, classes: bytes, value: bytes) -> bytes:
        """Returns the bytes to propose for a value of this client, or raises its refusal."""
        if not has_built_in(group.proposals.machines.get(machine), (value,)):
            group.proposals.check_commands((value,), machine)
            return value
        self.authorize_built_in(CHANGE, group, classes)
        self._log(CHANGE, *([b"GROUP", group.name.encode()] if group.id else []))
        return with_user(value, self.user.name)

    def shown(self, error: BaseException) -> BaseException:
        """Returns the error without any data that the user may not read. May be called on any thread."""
        return error if self.user.reads_all else error_without_data(error)

    def _log(self, *args: bytes) -> None:
        """Logs an operator call and who made it. ``repr`` keeps a client from forging log lines."""
        text = b" ".join(arg[:1000] for arg in args[:16]).decode("utf-8", "backslashreplace")
        logger.info("the user %s at %s asks for %r", self.user.name.decode(), self.address, text)

    async def _load_users(self) -> None:
        """Runs ``ACL LOAD``. Closes the other connections whose password is no longer valid or whose user has lost a right."""
        self._log(b"ACL", b"LOAD")
        await self.gate.reload()
        for one in [one for one in self.server.connections if one.gate is self.gate]:
            one.user = self.gate.renewed(one.user, one._digest) or NOBODY
            if one is self:  # keep this connection open for the reply
                if self.user is NOBODY:
                    self.channels.end_all()
                self._limit_unauthenticated(self.user, 0)
            elif one.user is NOBODY and one.account.unauthenticated is None:
                one.drop("the password or the rights of this user have changed: connect again")

    # -- calls and commands

    def _has_capacity(self) -> bool:
        if (paused := self.account.share.paused) is not None and self._todo and _is_write(self._todo[0]):
            paused[self._take_soon] = None
            return False
        return self.outbox.held < _REPLY_BYTES and self.outbox.asked < _CALL_BYTES and not self._loading_users

    def _take(self) -> None:
        """Starts calls while the budgets allow it, and decides whether to read from the client."""
        todo, closing, account = self._todo, self.transport.is_closing, self.account
        self._taking = True
        arrived: list[list[bytes]] = []
        paced = (self.server.budgets.alone is not account.share or account.heavy) and account.unauthenticated is None
        most = account.time_slice(_CALLS_AT_ONCE) if paced else _CALLS_AT_ONCE
        partial = self._reader.held if todo or not most else 0
        try:
            if len(todo) < most:
                arrived = self._reader.commands(
                    account.unauthenticated.commands_left if account.unauthenticated else most
                )
                todo += arrived
                partial = self._reader.held
                if partial or not arrived:
                    self.signs.arriving()
        except ProtocolError as error:
            self._refuse(str(error))
        # The calls in `todo` are already in memory, so they wait only for a time slice, not for the user's byte budget.
        count = len(todo) if most or account not in account.share.for_time_slice else 0
        light = not account.heavy  # a long pipeline is already heavy here, so the loop does not split it
        for _ in range(count if count < _CALLS_AT_ONCE else _CALLS_AT_ONCE):
            if closing() or not self._has_capacity() or (light and account.heavy and most):
                break
            self._run(todo.popleft())
        self._taking = False
        if account.unauthenticated is not None:
            self._limit_unauthenticated(self.user, len(arrived))
        if paced:
            account.spend(len(arrived))
        elif count > MANY_COMMANDS:
            self.server.budgets.begin_rounds()
        if account.held or todo or partial + self.outbox.asked > FEW_BYTES:
            self._count()
        if closing():
            return
        # Keep reading unless a call has to wait, so that the node notices when the client has gone.
        reading = not (todo or self._reader.more or account.waits)
        if reading is not self._reading:
            self._pause(not reading)
        if not reading:
            self._take_soon()

    def _count(self) -> None:
        """Charges this connection's buffered bytes to its account, which may close the connection as a result."""
        waiting = sum(map(size_of_call, self._todo.copy()))
        sizes = self._reader.held, self.outbox.asked + waiting, self.outbox.held, self.channels.held
        self.account.hold(*(sizes if sum(sizes) > FEW_BYTES else (0, 0, 0, 0)))
        if waiting and self.account.share.clogged:  # restarted reads would only be deferred again
            self.account.wait_for_capacity()

    def _count_soon(self) -> None:
        self.server.loop.call_soon_threadsafe(self._count)

    def _take_soon(self) -> None:
        if not (self._taking or self.account.waits) and self._has_capacity():
            self._taking = True
            self.server.loop.call_soon(self._take)

    def _send_sign(self, number: bytes) -> None:
        if not self.gone and (number != b"0" or self.outbox.held < _REPLY_BYTES):
            self.outbox.answer(b":%b\r\n" % number, 0)

    def greet(self) -> bytes:
        """Returns the result of HELLO."""
        self.signs.greeted()
        identity = _identity(self.server)
        self.owes_cluster = not identity.cluster_token
        return msgspec.json.encode(identity)

    def name_cluster(self) -> None:
        """Sends the cluster's identity as reply number 0, if the node has a cluster now. May be called on any thread."""
        try:
            identity = _identity(self.server)
        except NodeClosed:  # a simulated engine has no status after it has stopped
            return
        if identity.cluster_token:
            self.outbox.answer(b"*2\r\n:0\r\n%b" % encode(msgspec.json.encode(identity)), 0)
            self.owes_cluster = False  # last, so that no reply of another thread comes first

    def _refuse(self, why: str) -> None:
        if not self.transport.is_closing():
            self.outbox.answer(encode(PaxosError(why)), 0)
            self.end()

    def _run(self, args: list[bytes]) -> None:
        if len(args) < 5 or args[0] != b"CALL" or args[3] not in _CALLS or not args[1].isdigit():
            self._start_command(args)
            return
        right, run = _CALLS[args[3]]
        cost = self.outbox.charge(args)
        reply_class = _Ordinary if right in (WRITE, ANY_USER, CREATE) else _Reply
        reply = _Read(self, args, cost) if args[3] == b"READ" else reply_class(self, args[1], cost)
        try:
            if self.user is not self.account.user and right != EVERYBODY and (full := self.account.enter(self.user)):
                raise full
            if self.account.share.left_behind and (full := self.account.left_too_much(self.outbox.asked <= FEW_BYTES)):
                prompt = args[3] in (b"AUTH", b"HELLO", b"PING", b"STATUS") and not args[2]
                repairs = self.user.operator and right not in (READ, WRITE)
                if self.outbox.asked > FEW_BYTES or not (repairs or prompt):
                    raise full
            if not (self.user.keys and right in (READ, WRITE) and right in self.user.unchecked):
                self._authorize(right, args)
            args[4], _, more = args[4].partition(b" ")
            timeout = float(args[4])
            if right == WRITE:
                if more:
                    self.signs.watch(reply, args[1], timeout, float(more))
                share = self.account.share
                # A share outlasts its connections. It must not hold a huge name, or a reply, which keeps the node alive.
                share.wave[args[2][:300]] = partial(_has_ended, ref(reply))
                if len(share.wave) >= WAVE_GROUPS:
                    self.server.end_wave(share)
            if args[2] and right != EVERYBODY:  # an unauthenticated client must not learn which groups exist
                self._call_named(reply, args)
            else:
                run(self, self.server.runtime.first, reply, timeout, *args[5:])
        except Exception as error:
            reply.set_exception(error)

    def _call_named(self, reply: _Reply, args: list[bytes]) -> None:
        """Runs a call for a named group; see :mod:`paxos.node.cluster.lookups`."""
        runtime, call, timeout = self.server.runtime, _CALLS[args[3]].run, float(args[4])
        name, _, number = args[2].decode().partition("\0")
        id_, row = int(number or 0), runtime.groups.table.find(name)
        if row and row.placement and runtime.groups.is_arriving(row) and args[3].decode() not in RPCS:
            raise NotHere(f"group {name!r} is still moving to this node: call the nodes {list(row.voters)}")
        if args[3] in _LOCAL or (args[3] == b"READ" and args[7:9] == [b"stale", b""]):
            local = runtime.groups.get(name, id_)
            reply.tell(Reference(name, local.id))
            call(self, local, reply, timeout, *args[5:])
        elif id_ and (found := runtime.lookups.find(name, id_)) is not None:
            call(self, found, reply, timeout, *args[5:])
        else:

            def begin(group: GroupRuntime, completion: Completion, left: float) -> None:
                call(self, group, completion, left, *args[5:])

            runtime.lookups.call(reply.tell(Reference(name, id_)), reply, timeout, begin)

    def _start_command(self, args: list[bytes]) -> None:
        """Starts a command other than CALL. The connection's next command or call starts only after the reply."""
        name = args[0].upper()
        if name == b"AUTH" and 2 <= len(args) <= 3:
            known = self.authenticate(args[1] if len(args) == 3 else DEFAULT, args[-1])
            self.outbox.answer(
                b"+OK\r\n" if known else b"-WRONGPASS invalid username-password pair or user is disabled.\r\n", 0
            )
            return
        if name == b"ACL" and len(args) == 2 and args[1].upper() == b"LOAD":
            name = b"ACL|LOAD"
        elif name != b"PING":
            # Close the connection: the client may be a web page that smuggles commands in the body of an HTTP request.
            self._refuse("this is a node for paxos.connect(), and it knows no such command")
            return
        if (why := self._denial(name)) is not None:
            self.outbox.answer(f"-{'NOAUTH' if self.user is NOBODY else 'NOPERM'} {why}\r\n".encode(), 0)
            return
        if name == b"PING":
            self.outbox.answer(b"+PONG\r\n", 0)
            return
        self._loading_users = True
        self.server.spawn(self._answer_load())

    async def _answer_load(self) -> None:
        try:
            await self._load_users()
            data = b"+OK\r\n"
        except Exception as error:
            data = b"-ERR " + encode(error).partition(b" ")[2]  # a person does not need the name of the class
        self._loading_users = False
        self.outbox.answer(data, 0)

    def put_off(self, args: list[bytes], cost: int) -> None:
        """Defers a read without replying. The read restarts when the client has consumed its pending replies."""
        if not self.gone:
            self._todo.append(args)
        self.outbox.answer(b"", cost)

    def _after_flush(self, is_open: bool) -> None:
        if not is_open:
            if self.gone:
                self.account.leave_behind(self.outbox.asked)
            return
        if self.account.held or self.outbox.buffered or self._todo:
            self._count()
        if self._todo or not self._reading:
            self._take_soon()

    def end(self) -> None:
        """Ends the connection after the last reply."""
        self.outbox.flush()
        super().end()


def _has_ended(reply: ref[_Reply]) -> bool:
    """Like ``done``, but without side effects. The ``done`` of a subclass may end the call."""
    return (alive := reply()) is None or alive._ended


class _Reply:
    """Acts as the future of a call, and sends the result to the client."""

    __slots__ = ("__weakref__", "_connection", "_cost", "_ended", "_number", "_reference")

    def __init__(self, connection: _Connection, number: bytes, cost: int) -> None:
        self._connection = connection
        self._cost = cost
        self._number = number
        self._ended = False
        self._reference: Reference | None = None

    def tell(self, reference: Reference) -> Reference:
        """Makes the reply include the id of the group that answers the call. Returns ``reference``."""
        self._reference = reference
        return reference

    def done(self) -> bool:
        return self._ended

    def set_result(self, result: object, /) -> None:
        if type(result) is Outcomes:
            self._send(result.encode(_RESULT_BYTES - self._connection.outbox.held, self._connection.shown))
            return
        if type(result) is not bytes:
            result = final(result)
        try:
            size = size_of(result)
            if size > CALL_OVERHEAD_BYTES and size + self._connection.outbox.held > _RESULT_BYTES:
                result = self._too_large(size)
            data = encode(result)
        except (Applied, RecursionError) as error:
            data = encode(unsent(error))
        self._send(data)

    def _too_large(self, size: int) -> PaxosError:
        return Applied(
            f"the node has a result of {size} bytes, but does not send it: at most {_RESULT_BYTES} bytes may wait for one "
            "client. Have fewer such calls in flight, or let them return less"
        )

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, PartialOutcome):
            self.set_result(Outcomes.of_partial(error))
            return
        if not isinstance(error, PaxosError | TypeError):
            self._connection.server.warn(f"a call of {self._connection.address} has failed with {error_repr(error)}")
        self._send(encode(self._connection.shown(error)))

    def set_raised(self, error: BaseException, /) -> None:
        if type(self) is _Read and type(error) is VersionRefused:  # the client will ask a node with another class
            self.set_exception(error)
            return
        may_see = type(self) is _Read or self._connection.user.reads_all
        self._send(encode(Raised.of(error) if may_see else hidden(PaxosError, error)))

    def _send(self, data: bytes) -> None:
        self._ended = True
        cost, self._cost = self._cost, 0
        if self._connection.owes_cluster:
            self._connection.name_cluster()
        if self._reference is None:
            self._connection.outbox.answer(b"*2\r\n:%b\r\n%b" % (self._number, data), cost)
        else:
            self._connection.outbox.answer(b"*3\r\n:%b\r\n%b:%d\r\n" % (self._number, data, self._reference.id), cost)


class _Ordinary(_Reply):
    """Acts as the future of a call that is cancelled when its connection closes. Operator calls are not cancelled.

    Without the cancellation, each new connection could leave behind a full budget of calls that have no time limit.
    """

    __slots__ = ()

    def done(self) -> bool:
        if self._connection.gone and not self._ended:  # the node drops the call when this returns True
            self._ended = True
            cost, self._cost = self._cost, 0
            self._connection.outbox.answer(b"", cost)
        return self._ended


class _Read(_Reply):
    """Acts as the future of a read. The node calls ``done`` before it runs a query, and skips a read that is done."""

    __slots__ = ("_args",)

    def __init__(self, connection: _Connection, args: list[bytes], cost: int) -> None:
        super().__init__(connection, args[1], cost)
        self._args = args

    def done(self) -> bool:
        if not self._ended and (self._connection.outbox.held >= _REPLY_BYTES or self._connection.account.share.clogged):
            self._ended = True
            cost, self._cost = self._cost, 0
            self._connection.put_off(self._args, cost)
        return self._ended

    def _too_large(self, size: int) -> PaxosError:
        return _large_answers(size)


def _large_answers(size: int) -> ValueTooLarge:
    return ValueTooLarge(
        f"the answers to this read have at least {size} bytes, and at most {_RESULT_BYTES} bytes may wait for one client. "
        "Read less in one call"
    )


def _add_answers(most: int, size: int, answers: Sequence[object]) -> int:
    """Adds the bytes of further answers of one read to ``size``. Raises ValueTooLarge above ``most`` bytes."""
    size += size_of(list(answers))
    if size > most:
        raise _large_answers(size)
    return size


def _is_write(args: list[bytes]) -> bool:
    return len(args) > 3 and args[3] in _CALLS and _CALLS[args[3]].right == WRITE


def _identity(server: Server) -> Identity:
    first, connections = server.runtime.first, server.budgets.connections
    if not (node := first.engine.node).bootstrapped():
        return Identity("")
    crowded = connections.used > connections.total // 8
    cluster_token = node.cluster_token()
    return Identity(cluster_token, first.agreed.epoch, first.agreed.ancestors(cluster_token), first.node_id, crowded)


# ---- the calls ----


def _machine(group: GroupRuntime, machine: bytes, classes: bytes, values: Sequence[bytes]) -> int:
    """Returns the id of the state machine for a call. Raises TypeError if that machine does not accept ``classes``."""
    into = group.proposals.choice.of_request(classes, bool(values), machine)
    if check := getattr(group.proposals.machines.get(into), "_paxos_check_client", None):  # see KvStateMachine
        check(values)
    return into


def _propose(
    client: _Connection,
    group: GroupRuntime,
    reply: Completion,
    timeout: float,
    machine: bytes,
    classes: bytes,
    value: bytes,
) -> None:
    into = _machine(group, machine, classes, (value,))
    group.proposals.check_commands((value,), into)
    group.proposals.submit(reply, value, timeout, into)


def _propose_many(
    client: _Connection,
    group: GroupRuntime,
    reply: Completion,
    timeout: float,
    machine: bytes,
    classes: bytes,
    *values: bytes,
) -> None:
    if len(values) > MOST_VALUES:
        raise ValueTooLarge(f"a request may have {MOST_VALUES} values, but this one has {len(values)}: send several")
    into = _machine(group, machine, classes, values)
    group.proposals.check_commands(values, into)
    group.proposals.submit_many(Then(reply, Outcomes.of_results), values, timeout, into)


def _proposing(
    client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, expiry: bytes = b""
) -> Proposing:
    deadline = group.engine.now() + nanoseconds(timeout)
    more = client.signs.begin(reply, group)
    return Proposing(client.server.runtime, group, deadline, 0, more, not timeout, expiry.endswith(BEGUN))


def _limits(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float) -> None:
    run_call(repeated_writes.limits(_proposing(client, group, reply, timeout)), reply)


def _batch(
    client: _Connection,
    group: GroupRuntime,
    reply: Completion,
    timeout: float,
    expiry: bytes,
    machine: bytes,
    classes: bytes,
    name: bytes,
    *values: bytes,
) -> None:
    into = _machine(group, machine, classes, values)
    more, admit = client.signs.begin(reply, group), partial(client.admit, group, into, classes)
    repeated_writes.begin_batch(
        client.server.runtime, group, reply, timeout, more, client.user, expiry, into, name, [*values], admit
    )


def _keyed(
    client: _Connection,
    group: GroupRuntime,
    reply: Completion,
    timeout: float,
    expiry: bytes,
    machine: bytes,
    classes: bytes,
    *args: bytes,
) -> None:
    into = _machine(group, machine, classes, args[len(args) // 2 :])  # the keys come first
    call = _proposing(client, group, reply, timeout, expiry)
    admit = partial(client.admit, group, into, classes)
    run_call(repeated_writes.keyed(call, client.user, int(expiry.removesuffix(BEGUN)), into, args, admit), reply)


def _abandon(
    client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, expiry: bytes, key: bytes
) -> None:
    run_call(repeated_writes.abandon(_proposing(client, group, reply, timeout), client.user, int(expiry), key), reply)


def _read(
    client: _Connection,
    group: GroupRuntime,
    reply: Completion,
    timeout: float,
    machine: bytes,
    classes: bytes,
    consistency: bytes,
    staleness: bytes,
    shape: bytes,
    *queries: bytes,
) -> None:
    into = _machine(group, machine, classes, queries)
    if has_built_in(group.proposals.machines.get(into), queries):
        client.authorize_built_in(BACKUP, group, classes)
        queries = tuple(map(Permitted, queries))
    if group.state.waits_for is not None and group.agreed.has_begun and group.applier.readable() < 0:
        raise group.state.explain(NotAvailable("this node answers no queries now, so ask another one"))
    # `shape` is 1 for one query, 0 for `read_many`, 3 for `read_many` plus a cursor, and 2 for a batch of separate calls. If a
    # batch's answers are too large, the client retries each call alone, and the retries wait for buffer space.
    most = _REPLY_BYTES if shape == b"2" else _RESULT_BYTES
    done = Then(reply, lambda answers: [final(answers), group.publisher.cursor().encode()]) if shape == b"3" else reply
    group.reads.submit(
        done, queries, shape == b"1", into, consistency.decode(), float(staleness) if staleness else None,
        timeout, client.server.here and not group.applier.applying,
        partial(_add_answers, most) if len(queries) > 1 else None, shape != b"2",
    )  # fmt: skip


def _events(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, request: bytes) -> None:
    client.channels.call(group, reply, request)


def _rpc(rpc: Rpc) -> _Call:
    """Returns the call for an entry of :mod:`paxos.remote.rpc.rpcs`."""

    def run(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, arguments: bytes) -> None:
        if rpc.right == CREATE and not group.id and not client.user.operator:
            share = client.account.share
            client.server.spawn(client.server.new_groups.create(reply, share, timeout, **rpc.parse(arguments)))
            return
        if rpc.method == "locate" and isinstance(client.gate, ShareGate):
            raise AccessDenied("a shared socket does not lead to other sockets, which would give more rights")
        serve_rpc(rpc, client.user, client.server.calls.of(group), reply, timeout, arguments)

    return _Call(rpc.right, run)


def _backup(
    client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, catch_up: bytes, *args: bytes
) -> None:
    if group is not client.server.runtime.first:
        raise ConfigError("a backup has all groups, so the call must name none")

    async def send() -> None:
        try:
            reply.set_result(await client.backup.run(args, float(catch_up)))
        except Exception as error:
            reply.set_exception(error)

    client.server.spawn(send())


def _hello(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, version: bytes) -> None:
    if int(version) != VERSION:
        raise PaxosError(f"the client speaks version {int(version)}, and the node speaks version {VERSION}")
    if group.closed:
        raise group.state.gone()
    reply.set_result(client.greet())


def _ping(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, tag: bytes = b"") -> None:
    reply.set_result(node_tag(_identity(client.server).cluster_token, group.node_id) if tag else None)


def _auth(
    client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, name: bytes, password: bytes
) -> None:
    if not client.authenticate(name, password):
        raise AccessDenied("the user name or the password is wrong, or the user is disabled")
    reply.set_result(None)


class _Call(NamedTuple):
    """A call, and the right that it needs; see :mod:`paxos.remote.rpc.rights`."""

    right: bytes
    run: Callable[..., None]


#: The calls whose group is looked up locally, without asking another node.
_LOCAL: Final = frozenset({b"BACKUP", *(name.encode() for name, rpc in RPCS.items() if rpc.scope is not Scope.GROUP)})
_CALLS: Final[dict[bytes, _Call]] = {
    b"PING": _Call(EVERYBODY, _ping),
    b"AUTH": _Call(EVERYBODY, _auth),
    b"HELLO": _Call(ANY_USER, _hello),
    b"PROPOSE": _Call(WRITE, _propose),
    b"PROPOSEMANY": _Call(WRITE, _propose_many),
    b"LIMITS": _Call(WRITE, _limits),
    b"KEYED": _Call(WRITE, _keyed),
    b"ABANDON": _Call(WRITE, _abandon),
    b"BATCH": _Call(WRITE, _batch),
    b"READ": _Call(READ, _read),
    b"EVENTS": _Call(READ, _events),
    b"BACKUP": _Call(BACKUP, _backup),
    **{name.encode(): _rpc(rpc) for name, rpc in RPCS.items()},
}
