"""Serves the clients of other processes: runs their calls at the node, and sends the results.

A client sends commands of the Redis protocol::

    CALL number group name timeout argument...

The client chooses the number, to match the reply. The timeout is in seconds. For a write, a space and a second number may
follow: the seconds by which the write may exceed its timeout while it makes progress.

An empty group name means the *first group*, which every cluster has. The reply is a list of the number and the result, or the
error. For a named group, the group's id comes after the result. The client sends this id in its next calls, after the name and a
zero byte. The server replies as soon as a result is ready. So a read need not wait for a proposal that was sent before it, and
the replies may arrive out of order.

A client that has left its own node for the leader sends LEADERCALL in place of CALL. The reply then ends with the group's id and
the number of its applied instances. A later stale read names both. If its node lacks them, it becomes linearizable (rule 94).

The way of a call through one connection:

    socket --> _reader --> _todo --> _run --> handler in _CALLS --> the group --> _Reply --> outbox --> socket
               parses      waits     checks   parses the arguments                encodes    batches
                             ^       rights                                          |
                             +--------- defer_read: too many replies are unread -----+

The connection runs in an event loop. The group completes a ``_Reply`` on the *applying thread*, which applies the log to the
state machines. That may be the thread of the event loop, or another one.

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
:mod:`paxos.remote.rpc.rights`. :mod:`paxos.remote.server.seats` describes the command ``SEAT``.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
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
from paxos.group.tasks.completion import Completion, Then
from paxos.logger import logger
from paxos.machine.calls import NOT_AS_BYTES, Permitted, has_built_in, with_user
from paxos.node.calls.local_group import LocalNode
from paxos.node.cluster.lookups import Reference
from paxos.remote.rpc.addresses import give_up
from paxos.remote.rpc.cluster_identity import Identity, node_tag
from paxos.remote.rpc.replies import MAX_VALUE_BYTES, VERSION, Outcomes, Raised, encode, final, size_of, unsent
from paxos.remote.rpc.rights import ANY_USER, BACKUP, CHANGE, CREATE, EVERYBODY, FOR_PROGRAMS, READ, WRITE
from paxos.remote.rpc.rpcs import RPCS, Rpc, Scope
from paxos.remote.server import repeated_writes
from paxos.remote.server._outbox import CALL_OVERHEAD_BYTES, FEW_BYTES, ReplyOutbox, size_of_call
from paxos.remote.server._resp_parser import ProtocolError
from paxos.remote.server.access import Gate
from paxos.remote.server.backups import BackupSender
from paxos.remote.server.budgets import MANY_COMMANDS, SECONDS_PER_BYTE, Share
from paxos.remote.server.bursts import BURST_GROUPS, FEW_GROUPS, pause_after
from paxos.remote.server.endpoint import SHARES_ROWS, Endpoint, ShareGate
from paxos.remote.server.events import Channels
from paxos.remote.server.life_signs import LifeSigns
from paxos.remote.server.listener import Listener
from paxos.remote.server.new_groups import NewGroups
from paxos.remote.server.permits import error_without_data, hidden, lacking_group
from paxos.remote.server.port import PortClients, PortConnection
from paxos.remote.server.rpc_handlers import serve_rpc
from paxos.remote.server.users import DEFAULT, NOBODY, digest_of
from paxos.syscalls import network_name
from paxos.typed.outcomes import without_frames

if TYPE_CHECKING:
    from paxos.remote.server.seats import Seats

# The positions of the words in a CALL. The arguments come after them.
_NUMBER, _GROUP, _NAME, _TIMEOUT, _ARGUMENTS = range(1, 6)
_RECEIVE_BYTES: Final = 1 << 18  # bytes that a connection receives at once
_CALLS_AT_ONCE: Final = 1024  # the most calls that one connection starts before it yields to the event loop
#: The budgets of one connection, in bytes: for its calls in flight, and for replies that wait for the client.
_CALL_BYTES: Final = 64 << 20
_REPLY_BYTES: Final = 4 << 20
#: The most bytes in one reply, and in all waiting results of the writes of one connection.
_RESULT_BYTES: Final = 2 * MAX_VALUE_BYTES
#: The argument ``shape`` of READ. ``read_many`` without a cursor sends b"0". A batch consists of separate calls of ``read``.
_ONE_QUERY, _BATCH_OF_READS, _MANY_WITH_CURSOR = b"1", b"2", b"3"
_WORDS: Final = b"CALL", b"LEADERCALL"  # the first word of a call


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
        self.seats: Seats | None = None

    async def start(self) -> None:
        """Begins to accept clients."""
        self.loop = asyncio.get_running_loop()
        self._now = self.loop.time  # the loop may be simulated
        for endpoint in self._endpoints:
            self.listen(endpoint.socket, endpoint.gate, partial(self.new_connection, endpoint.gate))
        if SHARES_ROWS.get() and self.here and network_name() and self.runtime.cluster.versions.classes.checksums():
            from paxos.remote.server.seats import Seats  # lazy: only typed classes have rows

            gate = self._endpoints[0].gate  # that of `serve`
            self.seats = Seats(self.runtime, gate)
            if (sock := self.seats.bind_beside(self._endpoints[0].socket)) is not None:
                self.listeners.append(Listener(sock, partial(self.new_connection, gate), self._full, self.warn))

    def new_connection(self, gate: Gate) -> _Connection:
        """Returns the protocol for a new client. The simulator calls this without a socket."""
        return _Connection(self, gate)

    def end_burst(self, share: Share) -> None:
        """Begins a user's next burst of writes. The user may first have to pause, so that other users get their turn."""
        writes = [ended for ended in share.burst.values() if not ended()]
        share.burst.clear()
        if len(writes) > FEW_GROUPS and share.paused_writers is None and self.budgets.has_rival(share):
            share.pause_writes()
            burst = self.spawn(pause_after(writes, self.runtime.tasks.background.soon))
            burst.add_done_callback(
                lambda _: self.budgets.call_after_rivals(
                    share, 0 if burst.cancelled() else burst.result(), share.resume_writes
                )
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
        if self.seats is not None:
            self.seats.close()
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
        if self.seats is not None:
            self.seats.after_fork()


class _Connection(PortConnection, asyncio.BufferedProtocol):
    """The connection to one client. ``defer_read`` may be used on any thread."""

    def __init__(self, server: Server, gate: Gate) -> None:
        super().__init__(server, gate, MAX_VALUE_BYTES)
        self.server = server
        self.owes_cluster = False  # whether HELLO named no cluster, so the node must name it later
        self._todo: deque[list[bytes]] = deque()  # new or deferred calls that wait to start
        self.backup = BackupSender(server.calls.open_backup)
        self.signs = LifeSigns(server.loop, server.runtime, self._send_life_sign)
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
            server.runtime.tasks.background,
            server.here,
            server.budgets.subscriptions,
            self.account,
            self._report_bytes_soon,
        )
        self._limit_unauthenticated(self.user, 0)

    def connection_lost(self, exc: Exception | None) -> None:
        self.backup.close()
        self.signs.close()
        self.channels.close()
        self._todo.clear()
        self.account.report_left_behind(self.outbox.asked)
        super().connection_lost(exc)
        self.outbox.close(_RESULT_BYTES)  # so that calls in flight build no more replies

    def resume_writing(self) -> None:
        self.server.loop.call_soon(self.outbox.flush)  # not directly: the transport is still in its write callback

    def get_buffer(self, sizehint: int) -> memoryview:
        unauthenticated = self.account.unauthenticated
        return self.server.buffer if unauthenticated is None else self.server.buffer[: unauthenticated.bytes_left]

    def buffer_updated(self, nbytes: int) -> None:
        known = self.account.unauthenticated is None
        if known and nbytes > FEW_BYTES:
            self.account.add_estimated_work(nbytes * SECONDS_PER_BYTE)
        if known and self._tunnel is None:  # this fast path saves a copy and two calls
            self._reader.feed(self.server.buffer[:nbytes])
            self._take_commands()
        else:
            self.data_received(bytes(self.server.buffer[:nbytes]))

    def _receive(self, data: bytes) -> None:
        self._reader.feed(data)
        self._take_commands()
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
        return self._log_refusal(f"the right {rule}")

    def _log_refusal(self, what: str) -> str:
        """Logs that the user lacks a right. Returns the text for the client."""
        why = f"the user {self.user.name.decode()} lacks {what} {self.gate.source}"
        self.server.warn(f"{self.address} was refused: {why}")
        return why

    def _authorize(self, right: bytes, args: list[bytes]) -> None:
        """Raises AccessDenied unless the user may make this call for this group (rule 65). Logs operator calls."""
        if (why := self._denial(right)) is not None:
            raise AccessDenied(why + (": give connect() user= and password=" if self.user is NOBODY else ""))
        if right == EVERYBODY:
            return
        name, group = args[_NAME].decode(), args[_GROUP].partition(b"\0")[0]
        arguments = RPCS[name].parse(args[_ARGUMENTS]) if name in RPCS and args[_ARGUMENTS:] else {}
        if not self.user.keys and (what := lacking_group(self.user, name, group.decode(), arguments)):
            raise AccessDenied(self._log_refusal(what))
        if arguments.get("voters") is not None:  # a group on one node keeps the operator from removing that node
            right = RPCS["SETVOTERS"].right
            if (why := self._denial(right)) is not None:
                raise AccessDenied(f"{why}. Only an operator chooses voters: leave out voters=")
        if "data" in arguments:  # do not log this call: it contains the state of a group
            return
        if right not in FOR_PROGRAMS and (name, args[_ARGUMENTS + 1 :]) != ("BACKUP", [b"NEXT"]):
            # Re-encode the arguments, because the log line is truncated and padding could hide one.
            logged = [msgspec.json.encode(arguments)] if name in RPCS else args[_ARGUMENTS:]
            self._log_operator_call(args[_NAME], *([b"GROUP", group] if group else []), *logged)

    def authorize_built_in(self, right: bytes, group: GroupRuntime, classes: bytes) -> None:
        """Raises an error unless the user may make a built-in call, which reads or changes rows through ``tables`` (rule 65).

        ``classes`` names the client's state machine classes. It is empty if the client sends plain bytes.
        """
        if not classes:  # a program with all rights may pass on the bytes of an untrusted caller
            raise InvalidValue(NOT_AS_BYTES)
        if (why := self._denial(right)) is not None:
            raise AccessDenied(why)
        if what := lacking_group(self.user, "READ", group.name, {}):  # the user may have changed since the call began
            raise AccessDenied(self._log_refusal(what))

    def admit(self, group: GroupRuntime, machine: int, classes: bytes, value: bytes) -> bytes:
        """Returns the bytes to propose for a value of this client, or raises its refusal."""
        if not has_built_in(group.proposals.machines.get(machine), (value,)):
            group.proposals.check_commands((value,), machine)
            return value
        self.authorize_built_in(CHANGE, group, classes)
        self._log_operator_call(CHANGE, *([b"GROUP", group.name.encode()] if group.id else []))
        return with_user(value, self.user.name)

    def shown(self, error: BaseException) -> BaseException:
        """Returns the error without any data that the user may not read. May be called on any thread."""
        return error if self.user.reads_all else error_without_data(error)

    def _log_operator_call(self, *args: bytes) -> None:
        """Logs an operator call and who made it. ``repr`` keeps a client from forging log lines."""
        text = b" ".join(arg[:1000] for arg in args[:16]).decode("utf-8", "backslashreplace")
        logger.info("the user %s at %s asks for %r", self.user.name.decode(), self.address, text)

    async def _load_users(self) -> None:
        """Runs ``ACL LOAD``. Closes the other connections whose password is no longer valid or whose user has lost a right."""
        self._log_operator_call(b"ACL", b"LOAD")
        await self.gate.reload()
        if self.server.seats is not None:
            self.server.seats.check_rights()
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
        """Whether the next call may start. If it is a write that must wait for the next burst, also registers for that burst."""
        paused_writers = self.account.share.paused_writers
        if paused_writers is not None and self._todo and _is_write(self._todo[0]):
            paused_writers[self._take_commands_soon] = None
            return False
        return self.outbox.held < _REPLY_BYTES and self.outbox.asked < _CALL_BYTES and not self._loading_users

    def _take_commands(self) -> None:
        """Runs one step of the connection: parses commands, starts them, charges the user, and pauses or resumes the socket.

        This runs for every request. So it is one function, and it calls the budgets only if they have something to do.
        """
        todo, is_closing, account = self._todo, self.transport.is_closing, self.account
        self._taking = True

        # 1. Ask for a time slice. A user that has the node to itself needs none. `most` is 0 if the connection must wait.
        is_sole_user = self.server.budgets.sole_user is account.share
        paced = (not is_sole_user or account.step_is_heavy) and account.unauthenticated is None
        most = account.begin_step(_CALLS_AT_ONCE) if paced else _CALLS_AT_ONCE

        # 2. Parse the commands that have arrived.
        arrived: list[list[bytes]] = []
        unparsed_bytes = self._reader.held if todo or not most else 0
        try:
            if len(todo) < most:
                arrived = self._reader.commands(
                    account.unauthenticated.commands_left if account.unauthenticated else most
                )
                todo += arrived
                unparsed_bytes = self._reader.held
                if unparsed_bytes or not arrived:
                    self.signs.arriving()
        except ProtocolError as error:
            self._refuse(str(error))

        # 3. Start them. They are already in memory, so they wait only for a time slice, not for the user's byte budget.
        waits_for_time = not most and account in account.share.waiting_for_time
        count = 0 if waits_for_time else len(todo)
        # The step ends after a call that makes it heavy. A long pipeline is heavy from the start, and is not split.
        stops_when_heavy = most > 0 and not account.step_is_heavy
        for _ in range(count if count < _CALLS_AT_ONCE else _CALLS_AT_ONCE):
            if is_closing() or not self._has_capacity() or (stops_when_heavy and account.step_is_heavy):
                break
            self._run(todo.popleft())
        self._taking = False

        # 4. Charge the user.
        if account.unauthenticated is not None:
            self._limit_unauthenticated(self.user, len(arrived))
        if paced:
            account.end_step(len(arrived))
        elif count > MANY_COMMANDS:
            self.server.budgets.begin_rounds()
        if account.charged_bytes or todo or unparsed_bytes + self.outbox.asked > FEW_BYTES:
            self._report_bytes()
        if is_closing():
            return

        # 5. Keep reading unless a call has to wait, so that the node notices when the client has gone.
        reading = not (todo or self._reader.more or account.is_waiting)
        if reading is not self._reading:
            self._pause(not reading)
        if not reading:
            self._take_commands_soon()

    def _report_bytes(self) -> None:
        """Charges this connection's buffered bytes to its account, which may close the connection as a result."""
        todo_bytes = sum(map(size_of_call, self._todo.copy()))
        arriving, calls = self._reader.held, self.outbox.asked + todo_bytes
        unread, events = self.outbox.held, self.channels.memory_bytes
        if arriving + calls + unread + events > FEW_BYTES:
            self.account.report_bytes(arriving, calls, unread, events)
        else:
            self.account.report_bytes(0, 0, 0, 0)
        if todo_bytes and self.account.share.must_defer_reads:  # restarted reads would only be deferred again
            self.account.wait_for_bytes()

    def _report_bytes_soon(self) -> None:
        self.server.loop.call_soon_threadsafe(self._report_bytes)

    def _take_commands_soon(self) -> None:
        if not (self._taking or self.account.is_waiting) and self._has_capacity():
            self._taking = True
            self.server.loop.call_soon(self._take_commands)

    def _send_life_sign(self, number: bytes) -> None:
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
        """Starts one command. For a CALL, it checks the user's limits and rights first. An error becomes the reply."""
        if len(args) < _ARGUMENTS or args[0] not in _WORDS or args[_NAME] not in _CALLS or not args[_NUMBER].isdigit():
            self._run_plain_command(args)
            return
        right, run = _CALLS[args[_NAME]]
        cost = self.outbox.charge(args)
        reply_class = _CancellableReply if right in (WRITE, ANY_USER, CREATE) else _Reply
        reply = _ReadReply(self, args, cost) if args[_NAME] == b"READ" else reply_class(self, args[_NUMBER], cost)
        try:
            # The connection does not count for its user yet, or that user had too many connections at the last call.
            if self.user is not self.account.user and right != EVERYBODY:
                refusal = self.account.assign_user(self.user)
                if refusal is not None:
                    raise refusal
            if self.account.share.left_behind_bytes:
                self._check_left_behind(right, args)
            # A read or a write needs no further checks if the user has that right for all groups.
            if not (self.user.keys and right in (READ, WRITE) and right in self.user.unchecked):
                self._authorize(right, args)
            reply.names_position = args[0] != b"CALL" and right in (READ, WRITE)
            args[_TIMEOUT], _, more = args[_TIMEOUT].partition(b" ")
            timeout = float(args[_TIMEOUT])
            if right == WRITE:
                if more:
                    self.signs.watch(reply, args[_NUMBER], timeout, float(more))
                share = self.account.share
                # A share outlasts its connections. It must not hold a huge name, or a reply, which keeps the node alive.
                share.burst[args[_GROUP][:300]] = partial(_has_ended, ref(reply))
                if len(share.burst) >= BURST_GROUPS:
                    self.server.end_burst(share)
            if args[_GROUP] and right != EVERYBODY:  # an unauthenticated client must not learn which groups exist
                self._run_in_named_group(reply, args)
            else:
                run(self, self.server.runtime.first, reply, timeout, *args[_ARGUMENTS:])
        except Exception as error:
            reply.set_exception(error)

    def _check_left_behind(self, right: bytes, args: list[bytes]) -> None:
        """Raises Overloaded if the user's closed connections have left too many calls behind, unless this call is exempt."""
        refusal = self.account.left_behind_refusal(small=self.outbox.asked <= FEW_BYTES)
        if refusal is None:
            return
        answered_at_once = args[_NAME] in (b"AUTH", b"HELLO", b"PING", b"STATUS") and not args[_GROUP]
        may_repair = self.user.operator and right not in (READ, WRITE)
        if self.outbox.asked > FEW_BYTES or not (may_repair or answered_at_once):
            raise refusal

    def _run_in_named_group(self, reply: _Reply, args: list[bytes]) -> None:
        """Runs a call for a named group; see :mod:`paxos.node.cluster.lookups`."""
        runtime, call, timeout = self.server.runtime, _CALLS[args[_NAME]].run, float(args[_TIMEOUT])
        name, _, number = args[_GROUP].decode().partition("\0")
        id_, row = int(number or 0), runtime.groups.table.find(name)
        if row and row.placement and runtime.groups.is_arriving(row) and args[_NAME].decode() not in RPCS:
            raise NotHere(f"group {name!r} is still moving to this node: call the nodes {list(row.voters)}")
        # The third and the fourth argument of READ are its consistency and its limit of staleness.
        accepts_any_state = args[_NAME] == b"READ" and args[_ARGUMENTS + 2 : _ARGUMENTS + 4] == [b"stale", b""]
        if args[_NAME] in _LOCAL or accepts_any_state:
            local = runtime.groups.get(name, id_)
            reply.include_group_id(Reference(name, local.id))
            call(self, local, reply, timeout, *args[_ARGUMENTS:])
        elif id_ and (found := runtime.lookups.find(name, id_)) is not None:
            if reply.names_position:
                reply.include_group_id(Reference(name, id_))
            call(self, found, reply, timeout, *args[_ARGUMENTS:])
        else:

            def begin(group: GroupRuntime, completion: Completion, left: float) -> None:
                call(self, group, completion, left, *args[_ARGUMENTS:])

            runtime.lookups.call(reply.include_group_id(Reference(name, id_)), reply, timeout, begin)

    def _run_plain_command(self, args: list[bytes]) -> None:
        """Starts a command other than CALL. The connection's next command or call starts only after the reply."""
        name = args[0].upper()
        if name == b"AUTH" and 2 <= len(args) <= 3:
            known = self.authenticate(args[1] if len(args) == 3 else DEFAULT, args[-1])
            self.outbox.answer(
                b"+OK\r\n" if known else b"-WRONGPASS invalid username-password pair or user is disabled.\r\n", 0
            )
            return
        if name == b"SEAT" and len(args) == 3 and self.server.seats is not None:
            self.server.seats.take(self, self.user, self._digest, args[1], args[2])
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

    def defer_read(self, args: list[bytes], cost: int) -> None:
        """Defers a read without replying. The read restarts when the client has consumed its pending replies."""
        if not self.gone:
            self._todo.append(args)
        self.outbox.answer(b"", cost)

    def _after_flush(self) -> None:
        """The outbox calls this after it has written replies. That may have freed capacity for the calls that wait."""
        if self.account.charged_bytes or self.outbox.buffered or self._todo:
            self._report_bytes()
        if self._todo or not self._reading:
            self._take_commands_soon()

    def end(self) -> None:
        """Ends the connection after the last reply."""
        self.outbox.flush()
        super().end()


def _has_ended(reply: ref[_Reply]) -> bool:
    """Like ``done``, but without side effects. The ``done`` of a subclass may end the call."""
    return (alive := reply()) is None or alive._ended


class _Reply:
    """Acts as the future of a call, and sends the result to the client."""

    __slots__ = ("__weakref__", "_connection", "_cost", "_ended", "_number", "_reference", "names_position")

    def __init__(self, connection: _Connection, number: bytes, cost: int) -> None:
        self._connection = connection
        self._cost = cost
        self._number = number
        self._ended = False
        self._reference: Reference | None = None
        self.names_position = False

    def include_group_id(self, reference: Reference) -> Reference:
        """Makes the reply include the id of the group that answers the call. Returns ``reference``."""
        self._reference = reference
        return reference

    def done(self) -> bool:
        return self._ended

    def set_result(self, result: object, /) -> None:
        if READ not in self._connection.user.commands:
            result = without_frames(result)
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
        """Sends an exception that the state machine has raised."""
        if type(self) is _ReadReply and type(error) is VersionRefused:  # the client will ask a node with another class
            self.set_exception(error)
            return
        may_see = type(self) is _ReadReply or self._connection.user.reads_all
        self._send(encode(Raised.of(error) if may_see else hidden(PaxosError, error)))

    def _send(self, data: bytes) -> None:
        self._ended = True
        cost, self._cost = self._cost, 0
        if self._connection.owes_cluster:
            self._connection.name_cluster()
        if self.names_position:
            id_ = 0 if self._reference is None else self._reference.id
            group = self._connection.server.runtime.groups.running.get(id_)
            instances = 0 if group is None else group.applier.visible_instances()
            data = b"*4\r\n:%b\r\n%b:%d\r\n:%d\r\n" % (self._number, data, id_, instances)
        elif self._reference is None:
            data = b"*2\r\n:%b\r\n%b" % (self._number, data)
        else:
            data = b"*3\r\n:%b\r\n%b:%d\r\n" % (self._number, data, self._reference.id)
        self._connection.outbox.answer(data, cost)


class _CancellableReply(_Reply):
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


class _ReadReply(_Reply):
    """Acts as the future of a read. The node calls ``done`` before it runs a query, and skips a read that is done.

    So ``done`` is the place for back-pressure: if too many replies are unread, it ends this attempt and queues the read again.
    """

    __slots__ = ("_args",)

    def __init__(self, connection: _Connection, args: list[bytes], cost: int) -> None:
        super().__init__(connection, args[_NUMBER], cost)
        self._args = args

    def done(self) -> bool:
        if not self._ended and (
            self._connection.outbox.held >= _REPLY_BYTES or self._connection.account.share.must_defer_reads
        ):
            self._ended = True
            cost, self._cost = self._cost, 0
            self._connection.defer_read(self._args, cost)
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
    return len(args) > _NAME and args[_NAME] in _CALLS and _CALLS[args[_NAME]].right == WRITE


def _identity(server: Server) -> Identity:
    first, connections = server.runtime.first, server.budgets.connections
    if not (node := first.engine.node).bootstrapped():
        return Identity("")
    crowded = connections.used > connections.total // 8
    cluster_token = node.cluster_token()
    return Identity(cluster_token, first.agreed.epoch, first.agreed.ancestors(cluster_token), first.node_id, crowded)


# ---- the calls ----
# `_CALLS` has a handler for each name. It gets the connection, the group, the reply, the timeout, and the words of the call's
# arguments. It completes the reply, now or later, or it raises the error. `_limits`, `_batch`, `_keyed` and `_abandon` serve the
# exactly-once writes of repeated_writes.py.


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


def _limits(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float) -> None:
    repeated_writes.limits(client.server.runtime, group, reply, timeout, client.signs.begin(reply, group))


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
    keys, values = [*args[: len(args) // 2]], [*args[len(args) // 2 :]]
    into = _machine(group, machine, classes, values)
    more, admit = client.signs.begin(reply, group), partial(client.admit, group, into, classes)
    repeated_writes.begin_batch(
        client.server.runtime, group, reply, timeout, more, client.user, expiry, into, keys, values, admit
    )


def _abandon(
    client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, expiry: bytes, key: bytes
) -> None:
    more = client.signs.begin(reply, group)
    repeated_writes.abandon(client.server.runtime, group, reply, timeout, more, client.user, int(expiry), key)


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
    if len(shape) > 1:  # the position of a stale read follows
        shape, id_, instances = shape.split()
        if int(id_) > group.id:
            if isinstance(reply, _Reply):  # or the refusal would bind a new handle to the old group
                reply.include_group_id(Reference("", 0))
            raise NotAvailable("this node has not yet learned that the group was made again, so ask another one")
        if int(id_) == group.id and group.applier.visible_instances() < int(instances):
            # This shows all that the leader has shown, and it also ends if a client has forged the number.
            consistency, staleness = b"linearizable", b""
            timeout /= 2  # if this node is cut off or its disk hangs, the client still has time for another one
    into = _machine(group, machine, classes, queries)
    if has_built_in(group.proposals.machines.get(into), queries):
        client.authorize_built_in(BACKUP, group, classes)
        queries = tuple(map(Permitted, queries))
    if group.state.waits_for is not None and group.agreed.has_begun and group.applier.readable() < 0:
        raise group.state.explain(NotAvailable("this node answers no queries now, so ask another one"))
    # If a batch's answers are too large, the client retries each call alone, and the retries wait for buffer space.
    most = _REPLY_BYTES if shape == _BATCH_OF_READS else _RESULT_BYTES
    done = reply
    if shape == _MANY_WITH_CURSOR:
        done = Then(reply, lambda answers: [final(answers), group.publisher.cursor().encode()])
    group.reads.submit(
        done, queries, shape == _ONE_QUERY, into, consistency.decode(), float(staleness) if staleness else None,
        timeout, client.server.here and not group.applier.applying,
        partial(_add_answers, most) if len(queries) > 1 else None, shape != _BATCH_OF_READS,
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


def _ping(client: _Connection, group: GroupRuntime, reply: Completion, timeout: float, asks: bytes = b"") -> None:
    if asks == b"LEADER":  # before the bootstrap, no other node has a leader either
        reply.set_result(int(group.leadership.now is not None or not group.engine.node.bootstrapped()))
    else:
        reply.set_result(node_tag(_identity(client.server).cluster_token, group.node_id) if asks else None)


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
