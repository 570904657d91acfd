"""Serves the clients of other processes: their connections, their users and their rights.

A client sends each call as a command of the Redis protocol, and gets a list::

    CALL number group name header argument...
    [number, result or error, verdict, id of the group, its applied instances]

The client chooses the number, because replies may come in any order. An empty group name means the *first group*, which every
cluster has. :class:`RequestHeader` has the options. A reply leaves out its last numbers if they say nothing.

    socket --> _reader --> _todo --> run --> a handler --> the group --> ServedCall --> outbox --> socket
               parses      waits     checks  parses the arguments        encodes        batches
                             ^       rights                                  |
                             +---- a read waits while replies are unread ----+

``_dispatch.pyx`` has these steps, and :mod:`paxos.remote.server.handlers` the calls. The connection runs in an event loop. The
group completes a call on the *applying thread*, which may be the thread of the event loop, or another one.

Each connection has a budget for its calls in flight, and one for the replies that its client has not read. While a budget is used
up, the connection starts no calls. Reads that are already in flight are deferred and restarted later. A write cannot be
restarted, so its result has a larger budget. These budgets keep one client from using its user's whole share; see
:mod:`paxos.remote.server.budgets`.

The first call is HELLO, and its result names the cluster. If the node has no cluster yet, it names the cluster later, in a reply
with the number 0. That reply comes before all results from the cluster. :mod:`paxos.remote.server.life_signs` describes the
replies that are only a number. An interactive client may also send ``AUTH``, ``PING`` and ``ACL LOAD``.
:mod:`paxos.remote.server.seats` describes the command ``SEAT``.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from hmac import compare_digest
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import msgspec

from paxos.errors import AccessDenied, InvalidValue, NodeClosed, NotHere, PaxosError
from paxos.group.group_runtime import GroupRuntime
from paxos.logger import logger
from paxos.machine.calls import NOT_AS_BYTES, has_built_in, with_user
from paxos.node.calls.local_group import LocalNode
from paxos.node.cluster.lookups import Reference
from paxos.remote.rpc.addresses import give_up
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.replies import MAX_VALUE_BYTES, encode, with_frames
from paxos.remote.rpc.rights import ANY_USER, CHANGE, EVERYBODY, FOR_PROGRAMS, READ, WRITE
from paxos.remote.rpc.rpcs import RPCS, Scope
from paxos.remote.server._dispatch import FEW_BYTES, Dispatcher, GroupCommit, ReplyOutbox, ServedCall, size_of_call
from paxos.remote.server.access import Gate
from paxos.remote.server.backups import BackupSender
from paxos.remote.server.budgets import Share
from paxos.remote.server.bursts import FEW_GROUPS, pause_after
from paxos.remote.server.endpoint import SHARES_ROWS, Endpoint
from paxos.remote.server.events import Channels
from paxos.remote.server.handlers import CALLS
from paxos.remote.server.life_signs import LifeSigns
from paxos.remote.server.listener import Listener
from paxos.remote.server.new_groups import NewGroups
from paxos.remote.server.permits import error_without_data, lacking_group
from paxos.remote.server.port import PortClients, PortConnection
from paxos.remote.server.users import DEFAULT, NOBODY, digest_of
from paxos.syscalls import network_name

if TYPE_CHECKING:
    from paxos.remote.server.seats import Seats

_GROUP, _NAME, _HEADER, _ARGUMENTS = range(2, 6)  # the positions of the words in a CALL
_RECEIVE_BYTES: Final = 1 << 18  # bytes that a connection receives at once
#: The calls whose group is looked up locally, without asking another node.
_LOCAL: Final = frozenset({b"BACKUP", *(name.encode() for name, rpc in RPCS.items() if rpc.scope is not Scope.GROUP)})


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
        self.group_commit = GroupCommit(self.loop)
        for endpoint in self._endpoints:
            self.listen(endpoint.socket, endpoint.gate, partial(self.new_connection, endpoint.gate))
        if SHARES_ROWS.get() and self.here and network_name() and self.runtime.cluster.versions.classes.checksums():
            from paxos.remote.server.seats import Seats  # lazy: only typed classes have rows

            gate = self._endpoints[0].gate  # that of `serve`
            self.seats = Seats(self.runtime, gate)
            if (sock := self.seats.bind_beside(self._endpoints[0].socket)) is not None:
                make = partial(_Connection, self, gate, self.seats.key)
                self.listeners.append(Listener(sock, make, self._full, self.warn))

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


class _Connection(Dispatcher, PortConnection, asyncio.BufferedProtocol):
    """The connection to one client.

    No firewall guards an abstract socket. So a client there must begin with the ``key`` that it has got at the port.
    """

    def __init__(self, server: Server, gate: Gate, key: bytes = b"") -> None:
        Dispatcher.__init__(self, server, CALLS)
        PortConnection.__init__(self, server, gate, MAX_VALUE_BYTES)
        self.backup = BackupSender(server.calls.open_backup)
        self.signs = LifeSigns(server.loop, server.runtime, self._send_life_sign)
        #: The waiting calls of watched queries, by the names that the client has given them.
        self.polls: WeakValueDictionary[bytes, ServedCall] = WeakValueDictionary()
        self.user, self._key = NOBODY if key else gate.first_user(), key
        self._digest = b""  # the hash of the password with which the client has authenticated

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        server, writer = self.server, self._tunnel or self.transport
        self.outbox = ReplyOutbox(self, server.loop, server.here, writer)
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
        self.outbox.close()  # so that calls in flight build no more replies

    def resume_writing(self) -> None:
        self.server.loop.call_soon(self.outbox.flush)  # not directly: the transport is still in its write callback

    def _receive(self, data: bytes) -> None:
        if (key := self._key) and data:
            if not compare_digest(data[: len(key)], key):
                self._reject("this socket is only for the clients of serve= that map rows")
                return
            self.user, self._key, data = self.gate.first_user(), b"", data[len(key) :]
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
            self._end_subscriptions()
        self.user, self._digest = user, digest
        return True

    def _end_subscriptions(self) -> None:
        """Subscriptions and watches must not outlast the authentication that has begun them."""
        self.channels.end_all()
        for call in self.polls.values():
            call.is_withdrawn = True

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
        error = error if self.user.reads_all else error_without_data(error)
        return with_frames(error) if READ in self.user.commands else error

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
                    self._end_subscriptions()
                self._limit_unauthenticated(self.user, 0)
            elif one.user is NOBODY and one.account.unauthenticated is None:
                one.drop("the password or the rights of this user have changed: connect again")

    # -- calls and commands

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

    def identity(self) -> Identity:
        first, connections = self.server.runtime.first, self.server.budgets.connections
        if not (node := first.engine.node).bootstrapped():
            return Identity("")
        token, crowded = node.cluster_token(), connections.used > connections.total // 8
        offer = "" if self.server.seats is None else self.server.seats.offer
        return Identity(token, first.agreed.epoch, first.agreed.ancestors(token), first.node_id, crowded, offer)

    def greet(self) -> bytes:
        """Returns the result of HELLO."""
        self.signs.greeted()
        identity = self.identity()
        self.owes_cluster = not identity.cluster_token
        return msgspec.json.encode(identity)

    def name_cluster(self) -> None:
        """Sends the cluster's identity as reply number 0, if the node has a cluster now. May be called on any thread."""
        try:
            identity = self.identity()
        except NodeClosed:  # a simulated engine has no status after it has stopped
            return
        if identity.cluster_token:
            self.outbox.answer(b"*2\r\n:0\r\n%b" % encode(msgspec.json.encode(identity)), 0)
            self.owes_cluster = False  # last, so that no reply of another thread comes first

    def _refuse(self, why: str) -> None:
        if not self.transport.is_closing():
            self.outbox.answer(encode(PaxosError(why)), 0)
            self.end()

    def _check_left_behind(self, right: bytes, args: list[bytes]) -> None:
        """Raises Overloaded if the user's closed connections have left too many calls behind, unless this call is exempt."""
        refusal = self.account.left_behind_refusal(small=self.outbox.asked <= FEW_BYTES)
        if refusal is None:
            return
        answered_at_once = args[_NAME] in (b"AUTH", b"HELLO", b"PING", b"STATUS") and not args[_GROUP]
        may_repair = self.user.operator and right not in (READ, WRITE)
        if self.outbox.asked > FEW_BYTES or not (may_repair or answered_at_once):
            raise refusal

    def _run_in_named_group(self, call: ServedCall, args: list[bytes]) -> None:
        """Runs a call for a named group; see :mod:`paxos.node.cluster.lookups`."""
        runtime, name, id_, timeout = (
            self.server.runtime,
            args[_GROUP].decode(),
            call.header.group_id,
            call.header.timeout,
        )
        row = runtime.groups.table.find(name)
        if row and row.placement and runtime.groups.is_arriving(row) and args[_NAME].decode() not in RPCS:
            raise NotHere(f"group {name!r} is still moving to this node: call the nodes {list(row.voters)}")
        # The third and the fourth argument of READ are its consistency and its limit of staleness.
        accepts_any_state = args[_NAME] == b"READ" and args[_ARGUMENTS + 2 : _ARGUMENTS + 4] == [b"stale", b""]
        if args[_NAME] in _LOCAL or accepts_any_state:
            call.start(runtime.groups.get(name, id_), call, timeout)
        elif id_ and (found := runtime.lookups.find(name, id_)) is not None:
            call.start(found, call, timeout)
        else:
            runtime.lookups.call(call.refer_to(Reference(name, id_)), call, timeout, call.start)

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

    def end(self) -> None:
        """Ends the connection after the last reply."""
        self.outbox.flush()
        super().end()
