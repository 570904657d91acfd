"""Clients that use a node of another process. The node was opened with the option ``serve``."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Sequence
from types import TracebackType
from typing import Any, Final, Self, TypeVar, overload

import msgspec

from paxos.api.opening import Opening
from paxos.codec.classes import plain_name
from paxos.errors import NodeClosed, PartialOutcome, PaxosError, ValueTooLarge
from paxos.machine.commands import Command, Query, method_for
from paxos.machine.statemachine import Consistency
from paxos.members.mastership import Master, no_master
from paxos.members.membership import Members
from paxos.remote.addresses import give_up
from paxos.remote.calling import execute_many, execute_one
from paxos.remote.executing import execute
from paxos.remote.home import Home
from paxos.remote.link import Call, Link, Target
from paxos.remote.link_thread import LinkThread
from paxos.remote.login import File, Login
from paxos.remote.replies import LARGEST, VERSION
from paxos.status import NodeStatus
from paxos.system.group_table import checked_name
from paxos.system.keys import Outcome, checked_key, required_key
from paxos.tasks._pending import Pending, pending
from paxos.tasks.completion import Completion, Then, ThenEach, ThreadFuture

__all__ = ["Client", "ClientGroup", "SyncClient", "SyncClientGroup", "connect", "connect_sync"]

T = TypeVar("T")
R = TypeVar("R")

_MOST: Final = 90_000  # values in one call
_FOREVER: Final = 1e7  # seconds
_EXPLAIN_WITHIN: Final = 0.5  # seconds for which a late wait_ready() asks the node for the reason

_status: Final = msgspec.json.Decoder(NodeStatus).decode
_master: Final = msgspec.json.Decoder(Master | None).decode
_members: Final = msgspec.json.Decoder(Members).decode


def _outcomes(outcomes: list[object]) -> list[object]:
    """Returns the results of ``propose_many``. Raises PartialOutcome if there are errors among them."""
    failed = sum([isinstance(outcome, Exception) for outcome in outcomes])
    if failed:
        text = f"{failed} of {len(outcomes)} values are not known to be applied; .outcomes has each result"
        raise PartialOutcome(text, outcomes)
    return outcomes


def _encoded(value: object, what: str) -> bytes:
    """Returns the bytes of a value. Raises TypeError if the value cannot be sent to another process."""
    if type(value) is bytes:
        return value
    if isinstance(value, Command | Query):
        return value.data
    if isinstance(value, bytearray | memoryview | bytes):
        return bytes(value)
    raise TypeError(
        f"{what} of a client takes bytes or a call of a paxos.Replicated, not {value!r:.80}: nothing else is sent to "
        "another process"
    )


def _form(value: object) -> Callable[[Any], object]:
    """Returns the function that decodes the result of a proposal. Raises TypeError for a query."""
    return method_for(value, None).result if isinstance(value, Command | Query) else lambda result: result


def _classes(values: Sequence[object]) -> str:
    """The names of the classes whose commands or queries are among ``values``. The node checks that it takes them."""
    return " ".join({plain_name(value.method.owner) for value in values if isinstance(value, Command | Query)})


def _sized(values: Sequence[bytes]) -> Sequence[bytes]:
    # Each value after the first one also needs some bytes for its length.
    if len(values) > _MOST or sum(map(len, values)) + 16 * (len(values) - 1) > LARGEST:
        raise ValueTooLarge(
            f"{len(values)} values with {sum(map(len, values))} bytes are too much for one call of another process: the "
            f"limits are {_MOST} values and {LARGEST} bytes"
        )
    return values


class _Calls:
    """Makes the calls of both clients. ``_begin`` sends a call."""

    _target: Target

    def _begin(self, call: Call) -> None:
        raise NotImplementedError

    def _propose(self, future: Completion, value: bytes | Command[Any], timeout: float, machine: int) -> None:
        classes = ""
        if type(value) is bytes:  # the fast path
            data = value
        else:
            data = _encoded(value, "propose()")
            if isinstance(value, Command | Query):
                future, classes = Then(future, _form(value)), plain_name(value.method.owner)
        if len(data) > LARGEST:
            _sized((data,))
        self._begin(Call(future, self._target, "PROPOSE", timeout, (machine, classes, data), True))

    def _execute(
        self, value: bytes | Command[Any], key: str | bytes | None, timeout: float, machine: int
    ) -> Callable[[Link], Coroutine[Any, Any, object]]:
        """Checks the arguments of ``execute``. Returns a function that makes the call in the event loop of a link.

        The caller must decode the result, because some exceptions of commands cannot leave a coroutine.
        """
        (data,) = _sized((_encoded(value, "execute()"),))
        checked, words = checked_key(key), (machine, _classes([value]), data)
        if checked is None:
            return lambda link: execute_one(link, self._target, timeout, words)
        return lambda link: execute(link, self._target, checked, timeout, words)

    def _execute_many(
        self, values: Sequence[bytes | Command[Any]], timeout: float, machine: int
    ) -> tuple[Callable[[Link], Coroutine[Any, Any, object]], Callable[[Completion, object], None]]:
        """Is ``_execute`` for several values. The second function gives the decoded results to a completion."""
        values = list(values)  # the checks would use up an iterator
        data = [_sized((_encoded(value, "execute_many()"),))[0] for value in values]
        forms, words = [_form(value) for value in values], (machine, _classes(values))
        return (
            lambda link: execute_many(link, self._target, timeout, words, data),
            lambda future, outcomes: Then(ThenEach(future, forms), _outcomes).set_result(outcomes),
        )

    def _abandon(self, key: str | bytes, timeout: float) -> Callable[[Link], Coroutine[Any, Any, Outcome]]:
        """Checks the key. Returns a function that makes the call in the event loop of a link."""
        checked = required_key(key)

        async def abandon(link: Link) -> Outcome:
            reply: Any = await execute(link, self._target, checked, timeout, (), "ABANDON")
            return Outcome(*reply)

        return abandon

    def _propose_many(
        self, future: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int
    ) -> None:
        values = list(values)  # the checks would use up an iterator
        classes = _classes(values)
        data = [_encoded(value, "propose_many()") for value in values]
        if classes:
            future = ThenEach(future, [_form(value) for value in values])
        words: tuple[Any, ...] = machine, classes, *_sized(data)
        self._begin(Call(Then(future, _outcomes), self._target, "PROPOSEMANY", timeout, words, True))

    def _read(
        self,
        future: Completion,
        queries: Sequence[Any],
        single: bool,
        consistency: Consistency,
        max_staleness: float | None,
        timeout: float,
        machine: int,
    ) -> None:
        staleness = "" if max_staleness is None else max_staleness
        if single and type(query := queries[0]) is bytes and len(query) <= LARGEST:  # the fast path
            self._begin(
                Call(future, self._target, "READ", timeout, (machine, "", consistency, staleness, 1, query), False)
            )
            return
        for query in queries:
            if isinstance(query, Command):
                raise TypeError(f"{query!r} is a command: give it to propose(), not to read()")
        data = _sized([_encoded(query, "read()") for query in queries])
        forms = [query.method.result if isinstance(query, Query) else None for query in queries]

        def formed(results: Any) -> object:
            pairs = zip(forms, [results] if single else results, strict=True)
            answers = [result if form is None else form(result) for form, result in pairs]
            return answers[0] if single else answers

        words = machine, _classes(queries), consistency, staleness, int(single), *data
        self._begin(Call(Then(future, formed), self._target, "READ", timeout, words, False))

    def _reset_time(self, future: Completion, timeout: float) -> None:
        self._begin(Call(future, self._target, "RESETTIME", timeout, (), True))

    def _ready(self, future: Completion, timeout: float | None) -> None:
        self._begin(Call(future, self._target, "READY", _FOREVER if timeout is None else timeout, (), False))

    def _fact(self, future: Completion, name: str, decode: Callable[[Any], object], timeout: float) -> None:
        self._begin(Call(Then(future, decode), self._target, name, timeout, (), False))


class ClientGroup(_Calls):
    """Uses a group of a node in another process, for asyncio. :meth:`Client.group` returns it.

    Its methods are those of :class:`NodeGroup`, with the same errors.
    """

    def __init__(self, link: Link, name: str, client: Client | None = None) -> None:
        self._link = link
        self._client = client  # the link ends when its client is gone
        self._loop = link.loop
        self._target = Target(name)
        self._begin = link.begin  # type: ignore[method-assign]  # saves a call

    def _start(self, begin: Callable[[asyncio.Future[T]], object]) -> asyncio.Future[T]:
        future: asyncio.Future[T] = self._loop.create_future()
        begin(future)
        return future

    @overload
    def propose(self, value: Command[R], *, timeout: float = 5.0, machine: int = 0) -> Pending[R]: ...
    @overload
    def propose(self, value: bytes, *, timeout: float = 5.0, machine: int = 0) -> Pending[Any]: ...
    def propose(self, value: bytes | Command[Any], *, timeout: float = 5.0, machine: int = 0) -> Pending[Any]:
        """Proposes a value or a command; see :meth:`Node.propose`. All errors come from the returned future, except
        TypeError and ValueTooLarge for values that cannot be sent."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self._propose(future, value, timeout, machine)
        return pending(future)

    @overload
    def propose_many(
        self, values: Sequence[Command[R]], *, timeout: float = 5.0, machine: int = 0
    ) -> Pending[list[R]]: ...
    @overload
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> Pending[list[Any]]: ...
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> Pending[list[Any]]:
        """Proposes values in order; see :meth:`Node.propose_many`. One call takes up to 64 MiB."""
        return pending(self._start(lambda future: self._propose_many(future, values, timeout, machine)))

    @overload
    def read(
        self, query: Query[R], *, consistency: Consistency = "linearizable", max_staleness: float | None = None,
        timeout: float = 5.0, machine: int = 0,
    ) -> Pending[R]: ...  # fmt: skip
    @overload
    def read(
        self, query: bytes, *, consistency: Consistency = "linearizable", max_staleness: float | None = None,
        timeout: float = 5.0, machine: int = 0,
    ) -> Pending[Any]: ...  # fmt: skip
    def read(
        self, query: bytes | Query[Any], *, consistency: Consistency = "linearizable",
        max_staleness: float | None = None, timeout: float = 5.0, machine: int = 0,
    ) -> Pending[Any]:  # fmt: skip
        """Reads from the state machine of the node; see :meth:`Node.read`. If the state machine raises an exception, the
        future ends with a copy of it. If this process has not loaded its class, the copy has the nearest base class."""
        return pending(
            self._start(lambda future: self._read(future, (query,), True, consistency, max_staleness, timeout, machine))
        )

    def read_many(
        self, queries: Sequence[bytes | Query[Any]], *, consistency: Consistency = "linearizable",
        max_staleness: float | None = None, timeout: float = 5.0, machine: int = 0,
    ) -> Pending[list[Any]]:  # fmt: skip
        """Answers several queries from the same state; see :meth:`read`."""
        return pending(
            self._start(lambda future: self._read(future, queries, False, consistency, max_staleness, timeout, machine))
        )

    @overload
    async def execute(
        self, value: Command[R], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> R: ...
    @overload
    async def execute(
        self, value: bytes, *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any: ...
    async def execute(
        self, value: bytes | Command[Any], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any:
        """Proposes a value until its outcome is known, and applies it only once; see :meth:`paxos.Node.execute`.

        If the node is gone, the call continues at the next node.
        """
        form = _form(value)
        result = await self._execute(value, key, timeout, machine)(self._link)
        return await self._start(lambda future: Then(future, form).set_result(result))

    @overload
    async def execute_many(
        self, values: Sequence[Command[R]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[R]: ...
    @overload
    async def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]: ...
    async def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]:
        """Executes values in order, each only once; see :meth:`paxos.Node.execute_many`.

        The node checks each batch when it arrives. So it may refuse a value after it has executed earlier batches.
        """
        call, finish = self._execute_many(values, timeout, machine)
        outcomes = await call(self._link)
        return await self._start(lambda future: finish(future, outcomes))

    async def abandon(self, key: str | bytes, *, timeout: float = 30.0) -> Outcome:
        """Settles the calls of ``execute`` with this key; see :meth:`paxos.Node.abandon`."""
        return await self._abandon(key, timeout)(self._link)

    async def reset_time(self, *, timeout: float = 5.0) -> None:
        """Sets the agreed time of this group back to the wall clocks; see :meth:`paxos.Node.reset_time`."""
        await self._start(lambda future: self._reset_time(future, timeout))

    async def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until the node knows a master that has taken over; see :meth:`Node.wait_ready`."""
        try:
            async with asyncio.timeout(timeout):
                await self._start(lambda future: self._ready(future, timeout))
        except TimeoutError:
            try:
                status = await self.status(timeout=_EXPLAIN_WITHIN)
            except PaxosError as error:
                raise no_master(timeout) from error
            raise no_master(timeout, status.formed, status.peers) from None

    async def status(self, *, timeout: float = 5.0) -> NodeStatus:
        """Returns the present state and the counters of the node."""
        return await self._start(lambda future: self._fact(future, "STATUS", _status, timeout))

    async def master(self, *, timeout: float = 5.0) -> Master | None:
        """Returns the present master, or None if the node knows none; see :meth:`Node.master`."""
        return await self._start(lambda future: self._fact(future, "MASTER", _master, timeout))


class Client(ClientGroup):
    """Uses a node of another process, for asyncio. :func:`connect` returns it.

    Its methods are those of :class:`Node`, with the same errors. Values and queries are ``bytes``, or calls of a
    :class:`Replicated`. Results are ``bytes``, an ``int``, a ``bool``, ``None`` or a list of these, or what a call of a
    :class:`Replicated` returns.

    If the node is gone, the client continues at the next address. A proposal that was under way then ends with
    :exc:`OutcomeUnknown`, and reads are repeated. The client stays in the cluster that it has reached first. It moves only to a
    cluster that was restored or recovered from that one, and repeats no call there.

    A client belongs to the event loop that has connected it. A call in another loop or thread raises RuntimeError, and sends
    nothing. If the program drops the client and its groups, the connection ends after the last call.
    """

    def __del__(self) -> None:
        if not self._link.closed:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so asyncio closes the sockets
                self._loop.call_soon_threadsafe(self._link.when_idle, self._link.end)

    def group(self, name: str) -> ClientGroup:
        """Returns a group of the node. Its calls end with UnknownGroup if there is none; see :meth:`Node.group`."""
        return ClientGroup(self._link, checked_name("group", name), self)

    async def members(self, *, timeout: float = 5.0) -> Members:
        """Returns the members of the cluster that the node knows; see :meth:`Node.members`."""
        return await self._start(lambda future: self._fact(future, "MEMBERS", _members, timeout))

    async def close(self) -> None:
        """Ends the connection. Proposals under way end with OutcomeUnknown. The node stays open."""
        await self._link.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


async def _linked(addresses: str | Sequence[str], timeout: float, home: Home, login: Login) -> Link:
    """Returns a link that has reached a node."""
    link = Link(addresses, home, login)
    try:
        reached: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        link.begin(Call(reached, Target(), "HELLO", timeout, (VERSION,), False))
        await reached
    except BaseException:
        await link.close()
        raise
    return link


def connect(
    address: str | Sequence[str],
    *,
    timeout: float = 5.0,
    user: str | None = None,
    password: str | bytes | None = None,
    tls_ca: File = None,
    tls_cert: File = None,
    tls_key: File = None,
) -> Opening[Client]:
    """Connects to a node of another process. Await the call, or write ``async with paxos.connect(...) as client:``.

    The node must have been opened with the option ``serve``.

    :param address: ``unix:PATH`` or ``HOST:PORT``, as in the option ``serve`` of the node. With a list of addresses, the
        client uses the first node that answers. If that node is gone later, the client continues at the next address.
    :param timeout: time in seconds for the first connection. A node that is starting may need some.
    :param user: the user to log in as, if it is not ``default``. This and the next arguments count only at TCP addresses.
    :param password: the password of the user.
    :param tls_ca: a file with the authorities to trust. With it, the client uses TLS. The certificate of a node must name the
        host in its address. The client reads the files again for each new connection.
    :param tls_cert: a file with the certificate of this client, if the nodes require one.
    :param tls_key: the key of this certificate, if it has a file of its own.
    :raises ConfigError: an address is not valid, or a file is unusable.
    :raises AccessDenied: all nodes refuse the user and the password, or they need TLS.
    :raises NotAvailable: no node could be reached in time. The message has the reason for each address.
    """

    async def connected() -> Client:
        return Client(await _linked(address, timeout, Home(), Login(user, password, tls_ca, tls_cert, tls_key)), "")

    return Opening(connected())


_threads: weakref.WeakSet[_ClientThread] = weakref.WeakSet()
_inherited: list[object] = []


def _after_fork() -> None:
    """Lets clients connect again in a forked child process, because threads do not survive a fork."""
    for thread in list(_threads):
        thread.forked()


os.register_at_fork(after_in_child=_after_fork)


class _ClientThread:
    """The thread and the link of a :class:`SyncClient`. In a forked child process, the next call makes new ones.

    Only the client and its groups refer to this object. When they are gone, the thread ends after the last call.
    """

    _made: LinkThread | None = None

    def __init__(self, addresses: str | Sequence[str], timeout: float, login: Login) -> None:
        self._addresses = addresses
        self._login = login
        self._timeout = timeout
        self._home = Home()  # a forked child stays in the cluster of its parent
        self._locks: dict[str, threading.Lock] = {}  # `setdefault` lets all threads get the same new lock
        self._closed = False
        self._make()
        _threads.add(self)

    def __del__(self) -> None:
        if self._made is not None:
            self._made.release()

    def _lock(self) -> threading.Lock:
        """Returns the lock for ``_made``. It is made late, because a worker of gunicorn loads gevent after its fork."""
        return self._locks.setdefault("made", threading.Lock())

    def _make(self) -> LinkThread:
        with self._lock():
            if self._closed:
                raise NodeClosed("this client was closed")
            if self._made is None:
                self._made = LinkThread(_linked(self._addresses, self._timeout, self._home, self._login))
            return self._made

    def forked(self) -> None:
        self._locks.clear()
        made, self._made = self._made, None
        if made is not None:
            _inherited.append(made)
            give_up(made.link.sockets())

    def begin(self, call: Call) -> None:
        (self._made or self._make()).begin(call)

    def run(self, call: Callable[[Link], Coroutine[Any, Any, T]]) -> T:
        """Runs a coroutine on the thread of the link, and returns its result."""
        self.refuse_own_thread()
        return (self._made or self._make()).run(call)

    def refuse_own_thread(self) -> None:
        """Raises RuntimeError on the thread of the link."""
        if (made := self._made) is not None and threading.current_thread() is made.thread:
            raise RuntimeError(
                "a call in the callback of a future would wait for its own thread for ever. Use submit(), or call it on "
                "another thread"
            )

    def close(self) -> None:
        with self._lock():
            made, self._made, self._closed = self._made, None, True
        if made is not None:
            made.close()


class SyncClientGroup(_Calls):
    """Uses a group of a node in another process, for programs with threads. :meth:`SyncClient.group` returns it.

    It works like :class:`ClientGroup`, but its methods wait for their result. All methods may be called on any thread.
    """

    def __init__(self, thread: _ClientThread, name: str) -> None:
        self._thread = thread
        self._target = Target(name)
        self._begin = thread.begin  # type: ignore[method-assign]  # saves a call

    def _ask(self, begin: Callable[[concurrent.futures.Future[T]], object]) -> T:
        self._thread.refuse_own_thread()
        future: concurrent.futures.Future[T] = ThreadFuture()
        begin(future)
        return future.result()

    @overload
    def submit(self, value: Command[R], *, timeout: float = 5.0, machine: int = 0) -> concurrent.futures.Future[R]: ...
    @overload
    def submit(self, value: bytes, *, timeout: float = 5.0, machine: int = 0) -> concurrent.futures.Future[Any]: ...
    def submit(
        self, value: bytes | Command[Any], *, timeout: float = 5.0, machine: int = 0
    ) -> concurrent.futures.Future[Any]:
        """Proposes a value or a command, and returns at once with a future for the result; see
        :meth:`Client.propose`."""
        future: concurrent.futures.Future[Any] = ThreadFuture()
        self._propose(future, value, timeout, machine)
        return future

    @overload
    def propose(self, value: Command[R], *, timeout: float = 5.0, machine: int = 0) -> R: ...
    @overload
    def propose(self, value: bytes, *, timeout: float = 5.0, machine: int = 0) -> Any: ...
    def propose(self, value: bytes | Command[Any], *, timeout: float = 5.0, machine: int = 0) -> Any:
        """Proposes a value or a command, and returns its result; see :meth:`Client.propose`."""
        return self._ask(lambda future: self._propose(future, value, timeout, machine))

    @overload
    def propose_many(self, values: Sequence[Command[R]], *, timeout: float = 5.0, machine: int = 0) -> list[R]: ...
    @overload
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> list[Any]: ...
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> list[Any]:
        """Proposes values in order, and returns one result for each; see :meth:`Client.propose_many`."""
        return self._ask(lambda future: self._propose_many(future, values, timeout, machine))

    @overload
    def read(
        self, query: Query[R], *, consistency: Consistency = "linearizable", max_staleness: float | None = None,
        timeout: float = 5.0, machine: int = 0,
    ) -> R: ...  # fmt: skip
    @overload
    def read(
        self, query: bytes, *, consistency: Consistency = "linearizable", max_staleness: float | None = None,
        timeout: float = 5.0, machine: int = 0,
    ) -> Any: ...  # fmt: skip
    def read(
        self, query: bytes | Query[Any], *, consistency: Consistency = "linearizable",
        max_staleness: float | None = None, timeout: float = 5.0, machine: int = 0,
    ) -> Any:  # fmt: skip
        """Reads from the state machine of the node, and returns the answer; see :meth:`Client.read`."""
        return self._ask(
            lambda future: self._read(future, (query,), True, consistency, max_staleness, timeout, machine)
        )

    def read_many(
        self, queries: Sequence[bytes | Query[Any]], *, consistency: Consistency = "linearizable",
        max_staleness: float | None = None, timeout: float = 5.0, machine: int = 0,
    ) -> list[Any]:  # fmt: skip
        """Answers several queries from the same state; see :meth:`Client.read`."""
        return self._ask(
            lambda future: self._read(future, queries, False, consistency, max_staleness, timeout, machine)
        )

    @overload
    def execute(
        self, value: Command[R], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> R: ...
    @overload
    def execute(
        self, value: bytes, *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any: ...
    def execute(
        self, value: bytes | Command[Any], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any:
        """Proposes a value until its outcome is known, and applies it only once; see :meth:`paxos.Node.execute`."""
        form = _form(value)
        return form(self._thread.run(self._execute(value, key, timeout, machine)))

    @overload
    def execute_many(self, values: Sequence[Command[R]], *, timeout: float = 30.0, machine: int = 0) -> list[R]: ...
    @overload
    def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]: ...
    def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]:
        """Executes values in order, each only once; see :meth:`Client.execute_many`."""
        call, finish = self._execute_many(values, timeout, machine)
        future: ThreadFuture[list[Any]] = ThreadFuture()
        finish(future, self._thread.run(call))
        return future.result()

    def abandon(self, key: str | bytes, *, timeout: float = 30.0) -> Outcome:
        """Settles the calls of ``execute`` with this key; see :meth:`paxos.Node.abandon`."""
        return self._thread.run(self._abandon(key, timeout))

    def reset_time(self, *, timeout: float = 5.0) -> None:
        """Sets the agreed time of this group back to the wall clocks; see :meth:`paxos.Node.reset_time`."""
        self._ask(lambda future: self._reset_time(future, timeout))

    def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until the node knows a master that has taken over; see :meth:`Node.wait_ready`."""
        future: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._ready(future, timeout)
        try:
            future.result(timeout)
        except TimeoutError:
            try:
                status = self.status(timeout=_EXPLAIN_WITHIN)
            except PaxosError as error:
                raise no_master(timeout) from error
            raise no_master(timeout, status.formed, status.peers) from None

    def status(self, *, timeout: float = 5.0) -> NodeStatus:
        """Returns the present state and the counters of the node."""
        return self._ask(lambda future: self._fact(future, "STATUS", _status, timeout))

    def master(self, *, timeout: float = 5.0) -> Master | None:
        """Returns the present master, or None if the node knows none; see :meth:`Node.master`."""
        return self._ask(lambda future: self._fact(future, "MASTER", _master, timeout))


class SyncClient(SyncClientGroup):
    """Uses a node of another process, for programs with threads. :func:`connect_sync` returns it.

    It works like :class:`Client`, but its methods wait for their result. All methods may be called on any thread. In a
    forked child process, the client connects again by itself. It also works under gevent. If the program drops the client
    and its groups, the thread and the connection end after the last call.
    """

    def group(self, name: str) -> SyncClientGroup:
        """Returns a group of the node; see :meth:`Client.group`."""
        return SyncClientGroup(self._thread, checked_name("group", name))

    def members(self, *, timeout: float = 5.0) -> Members:
        """Returns the members of the cluster that the node knows; see :meth:`Node.members`."""
        return self._ask(lambda future: self._fact(future, "MEMBERS", _members, timeout))

    def close(self) -> None:
        """Ends the connection. Proposals under way end with OutcomeUnknown. The node stays open.

        Other threads may make calls meanwhile. A call that was not sent ends with NodeClosed.
        """
        self._thread.refuse_own_thread()
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def connect_sync(
    address: str | Sequence[str],
    *,
    timeout: float = 5.0,
    user: str | None = None,
    password: str | bytes | None = None,
    tls_ca: File = None,
    tls_cert: File = None,
    tls_key: File = None,
) -> SyncClient:
    """Connects to a node of another process, for programs with threads. Parameters and errors are those of
    :func:`connect`."""
    return SyncClient(_ClientThread(address, timeout, Login(user, password, tls_ca, tls_cert, tls_key)), "")
